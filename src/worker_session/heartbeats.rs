//! The thread that keeps a worker session alive, waits for jobs, and opens a new session after a loss.
//!
//! The broker ends a session when this thread's connection closes.

use std::sync::Weak;
use std::time::Duration;

use crate::common::error::Error;
use crate::platform::time::Deadline;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::remote::call::{Answer, DeliveryKey};
use crate::wire::native::queue::{
    HEARTBEAT_INTERVAL, RunningWorker, SESSION_TIMEOUT, SessionId, WORKERS_MAX, WorkerOperation, WorkerReply,
};
use crate::worker_session::state::{Session, Stage, State};
use crate::worker_session::transport::{Channel, Failure, RETRY_DELAY};

/// How long the broker has to refuse a new session before calls fail with that error. A node that has just started may
/// not know a topic or an ACL yet, and the sessions of a previous process may not have ended.
const REFUSAL_GRACE: Duration = Duration::from_secs(5);
/// The longest pause between two attempts to reach the broker.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Returns a channel that gives up on a node early enough to keep the session alive through another.
pub(super) fn channel_for_heartbeats(session: &Session) -> Channel {
    (session.transport.channel)(SESSION_TIMEOUT * 2 / 3)
}

/// Asks the broker for a new session, once.
pub(super) fn open(session: &Session, channel: &mut Channel) -> Result<SessionId, Failure> {
    session.state.lock().expires = Some(Deadline::after(SESSION_TIMEOUT));
    match channel(&session.request(WorkerOperation::Open { client: session.transport.client }))? {
        WorkerReply::Opened(id) => Ok(id),
        _ => Err(Failure::Passing { cause: "the broker is closing".into(), may_have_arrived: true }),
    }
}

/// Runs until the link closes. `channel` has opened the session `id`.
pub(super) fn run(session: &Session, mut channel: Channel, id: SessionId) {
    let (mut own, mut delay, mut refused_until) = (Some(id), RETRY_DELAY, None);
    loop {
        let is_due = |it: &State| {
            it.stage > Stage::Open || it.id.is_none() || it.is_failing || it.has_new_worker || !it.watches.is_empty()
        };
        let state = session.wait(Deadline::after(HEARTBEAT_INTERVAL), is_due);
        let (stage, id) = (state.stage, state.id);
        drop(state);
        if stage > Stage::Open {
            // Closing the connection before the orderly end would count the deliveries.
            drop(session.wait(Deadline::never(), |it| it.stage == Stage::Closed));
            return;
        }
        if id.is_none() && !session.transport.reconnects {
            end_watches(session);
            if let Some(id) = own {
                // If this fails, the session times out.
                let _ = channel(&session.request(WorkerOperation::End { session: id, is_orderly: false }));
            }
            return;
        }
        if id.is_none() && own.take().is_some() {
            // A lane has given up the session, so end it on the broker too.
            channel = channel_for_heartbeats(session);
        }
        let result = match id {
            Some(id) => beat(session, &mut channel, id).map(|is_alive| own = is_alive.then_some(id)),
            None => open(session, &mut channel).map(|id| (own, session.state.lock().id) = (Some(id), Some(id))),
        };
        let (cause, refusal): (String, Option<Error>) = match result {
            Ok(()) => {
                (delay, refused_until) = (RETRY_DELAY, None);
                let mut state = session.state.lock();
                (state.is_failing, state.refusal) = (false, None);
                drop(state);
                session.changed.notify_all();
                continue;
            }
            Err(Failure::Passing { cause, .. }) => (cause, None),
            Err(Failure::Final(error)) => (error.to_string(), Some(error)),
        };
        if let (Some(id), Some(_)) = (id, &refusal) {
            session.give_up(id, &format!("the broker has refused a heartbeat: {cause}"));
        } else if let Some(id) = id.filter(|_| session.state.lock().has_expired()) {
            session.give_up(id, &format!("its session has timed out: {cause}"));
        }
        refused_until = refusal.as_ref().map(|_| refused_until.unwrap_or_else(|| Deadline::after(REFUSAL_GRACE)));
        let mut state = session.state.lock();
        state.refusal = refusal.filter(|_| refused_until.is_some_and(|until| until.left().is_none()));
        let is_news = !std::mem::replace(&mut state.is_failing, true) && state.stage == Stage::Open;
        drop(state);
        session.changed.notify_all();
        if is_news {
            session.report(format!("this process cannot reach the queue, and keeps trying: {cause}"));
        }
        // A take that only waited would never fail.
        end_watches(session);
        drop(session.wait(Deadline::after(delay), |it| it.stage > Stage::Open));
        delay = RETRY_DELAY_MAX.min(delay * 2);
    }
}

/// Sends one heartbeat, and returns whether the session is alive.
fn beat(session: &Session, channel: &mut Channel, id: SessionId) -> Result<bool, Failure> {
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
    let request = session.request(WorkerOperation::Heartbeat { session: id, waits, workers, received });
    let expires = Deadline::after(SESSION_TIMEOUT);
    let mut reply = channel(&request)?;
    if let WorkerReply::Cancelled { has_work, numbers } = reply {
        let signal = |number| session.state.lock().cancellations.remove(&DeliveryKey { session: id, number });
        numbers.into_iter().filter_map(signal).for_each(|signal| signal.stop());
        reply = WorkerReply::Alive { has_work };
    }
    let is_alive = matches!(reply, WorkerReply::Alive { .. });
    if is_alive {
        session.state.lock().expires = Some(expires);
    } else {
        session
            .give_up(id, "its session has ended: the broker has restarted, the queue has moved, or a connection broke");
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
