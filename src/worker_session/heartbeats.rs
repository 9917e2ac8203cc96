//! The thread that keeps a worker session alive, and waits for jobs.
//!
//! The broker ends a session when this thread's connection closes, unless a heartbeat of a later generation has reached it.

use std::sync::Weak;

use crate::platform::time::{Deadline, LeaseAge};
use crate::queue::open_queue::WorkerStatus;
use crate::wire::native::queue::{
    Beat, HEARTBEAT_INTERVAL, RunningWorker, SESSION_TIMEOUT, WORKERS_MAX, WorkerOperation, WorkerReply,
};
use crate::worker_session::call::{Answer, DeliveryKey};
use crate::worker_session::state::{Session, Stage, State};
use crate::worker_session::transport::{Channel, Failure, RETRY_DELAY, RETRY_DELAY_MAX, Transport};

/// Returns a channel that gives up on a node early enough to keep the session alive through another.
pub(super) fn channel_for_heartbeats(transport: &Transport) -> Channel {
    (transport.channel)(SESSION_TIMEOUT * 2 / 3)
}

/// Runs until the session is lost or the link closes. `channel` has opened the session.
pub(super) fn run(session: &Session, mut channel: Channel) {
    let (mut delay, mut generation) = (RETRY_DELAY, 0);
    loop {
        let is_due = |it: &State| {
            it.stage > Stage::Open || it.is_lost || it.is_failing || it.has_new_worker || !it.watches.is_empty()
        };
        let state = session.wait(Deadline::after(HEARTBEAT_INTERVAL), is_due);
        let (stage, is_lost) = (state.stage, state.is_lost);
        drop(state);
        if is_lost {
            end_watches(session);
            // If this fails, the session ends with this connection, or times out.
            let _ = channel(&session.request(WorkerOperation::End { session: session.id, is_orderly: false }));
            return;
        }
        if stage > Stage::Open {
            // Closing the connection before the orderly end would count the deliveries.
            drop(session.wait(Deadline::never(), |it| it.stage == Stage::Closed));
            return;
        }
        let cause = match beat(session, &mut channel, generation) {
            Ok(true) => {
                delay = RETRY_DELAY;
                session.state.lock().is_failing = false;
                continue;
            }
            Ok(false) => return,
            Err(Failure::Final(error)) => {
                session.give_up(&format!("the broker has refused a heartbeat: {error}"));
                continue;
            }
            Err(Failure::Passing { cause, .. }) => cause,
        };
        generation += 1;
        let mut state = session.state.lock();
        let is_news = !std::mem::replace(&mut state.is_failing, true) && state.stage == Stage::Open;
        let has_expired = state.has_expired();
        drop(state);
        session.changed.notify_all();
        if is_news {
            session.report(format!("this process cannot reach the queue, and keeps trying: {cause}"));
        }
        if has_expired {
            session.give_up(&format!("its session has timed out: {cause}"));
        }
        // A take that only waited would never fail.
        end_watches(session);
        drop(session.wait(Deadline::after(delay), |it| it.stage > Stage::Open || it.is_lost));
        delay = RETRY_DELAY_MAX.min(delay * 2);
    }
}

/// Sends one heartbeat, and returns whether the session is alive.
fn beat(session: &Session, channel: &mut Channel, generation: u64) -> Result<bool, Failure> {
    let id = session.id;
    let describe = |worker: &Weak<WorkerStatus>| {
        let worker = worker.upgrade()?;
        Some(RunningWorker { name: worker.name.clone(), concurrency: worker.concurrency, running: worker.running() })
    };
    let mut state = session.state.lock();
    state.has_new_worker = false;
    state.workers.retain(|worker| worker.strong_count() > 0);
    let workers = state.workers.iter().filter_map(describe).take(WORKERS_MAX).collect();
    let (waits, received) = (!state.watches.is_empty() && !state.is_failing, state.received);
    drop(state);
    let beat = Beat { waits, workers, received };
    let request = session.request(WorkerOperation::Heartbeat { session: id, generation, beat });
    let sent = LeaseAge::default();
    let mut reply = channel(&request)?;
    if let WorkerReply::Cancelled { has_work, numbers } = reply {
        let signal =
            |number| session.state.lock().cancellations.remove(&DeliveryKey { session: id, number, part: None });
        numbers.into_iter().filter_map(signal).for_each(|signal| signal.stop());
        reply = WorkerReply::Alive { has_work };
    }
    let is_alive = matches!(reply, WorkerReply::Alive { .. });
    if is_alive {
        session.state.lock().confirmed = sent;
    } else {
        session.give_up("its session has ended: the broker has restarted, the queue has moved, or a connection broke");
    }
    if !matches!(reply, WorkerReply::Alive { has_work: false }) {
        end_watches(session);
    }
    Ok(is_alive)
}

/// Makes the waiting takes try again.
pub(super) fn end_watches(session: &Session) {
    let watches = std::mem::take(&mut session.state.lock().watches);
    watches.iter().for_each(|watch| watch.complete(Ok(Answer::Done)));
}
