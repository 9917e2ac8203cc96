//! The link of a handle to a Headwater broker: opens its worker session, starts the threads, and closes it.

use std::sync::{Arc, Weak};

use crate::admin::queues::messages::QueueReply;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::remote::call::{Call, Pending, QueueLink, RemoteJob, Settlement};
use crate::queue::shared::Settings;
use crate::remote::connector::{Connector, Target, ask};
use crate::remote::queues::channel::{CLOSE_WAIT, CLOSED, Failure, RETRY_DELAY, THREAD};
use crate::remote::queues::session::{Kind, Session, Stage, State, Submitted};
use crate::remote::queues::{heartbeats, lanes};
use crate::remote::spawn;
use crate::wire::native::NativeRequest;
use crate::wire::native::queue::WorkerSettings;

pub(super) struct SessionLink(Arc<Session>);

impl SessionLink {
    /// Opens a session. Blocks.
    ///
    /// # Errors
    /// The broker's refusal, or [`Error::Timeout`](crate::Error::Timeout).
    pub(super) fn open(
        connector: &Connector,
        context: &Arc<BrokerContext>,
        client: u64,
        queue: &str,
        settings: &Settings,
    ) -> Result<Self> {
        let session = Arc::new(Session {
            connector: connector.clone(),
            context: Arc::clone(context),
            client,
            queue: queue.into(),
            topics: settings.topics.clone(),
            settings: WorkerSettings::new(settings),
            state: Default::default(),
            submitted: Default::default(),
            changed: Default::default(),
        });
        let (mut channel, deadline) =
            (heartbeats::channel_for_heartbeats(), Deadline::after(connector.request_timeout()));
        let id = loop {
            match heartbeats::open(&session, &mut channel) {
                Ok(id) => break id,
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Passing { cause, .. }) if deadline.left().is_none() => {
                    session.report(format!("this process cannot open the queue: {cause}"));
                    return Err(session.timed_out());
                }
                Err(Failure::Passing { .. }) => _ = connector.pause(RETRY_DELAY),
            }
        };
        session.state.lock().id = Some(id);
        let link = Self(Arc::clone(&session));
        // The quick lane also ends the session.
        link.add_lane(&mut session.state.lock(), Kind::Quick)?;
        spawn(THREAD, move || heartbeats::run(&session, channel, id)).inspect_err(|_| link.close())?;
        Ok(link)
    }

    /// Starts the thread of another lane for `kind`, if one is left and the others are occupied.
    ///
    /// # Errors
    /// The error from starting the first thread.
    fn add_lane(&self, state: &mut State, kind: Kind) -> Result<()> {
        let backlog = &mut state.backlogs[kind as usize];
        let is_needed = backlog.threads <= backlog.busy + backlog.calls.len();
        if let Some(index) = kind.lanes().nth(backlog.threads).filter(|_| is_needed) {
            let session = Arc::clone(&self.0);
            match spawn(THREAD, move || lanes::run(&session, kind, index)) {
                Ok(()) => backlog.threads += 1,
                Err(error) if backlog.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn set_stage(&self, stage: Stage) {
        let mut state = self.0.state.lock();
        state.stage = stage.max(state.stage);
        drop(state);
        self.0.changed.notify_all();
        self.0.submitted.iter().for_each(|lanes| _ = lanes.notify_all());
    }
}

impl QueueLink for SessionLink {
    fn submit(&self, calls: Vec<(Call, Arc<Pending>)>) {
        let (session, mut failed) = (&self.0, Vec::new());
        let deadline = Deadline::after(session.connector.request_timeout());
        let mut state = session.state.lock();
        for (call, pending) in calls {
            let kind = Kind::of(&call);
            if let Call::Settle(key, settlement) = &call
                && !matches!(settlement, Settlement::Extend(_))
            {
                state.cancellations.remove(key);
            }
            if state.stage > Stage::Open {
                failed.push((pending, CLOSED));
            } else if matches!(call, Call::Watch) {
                state.watches.push(pending);
                session.changed.notify_all();
            } else if let Err(error) = self.add_lane(&mut state, kind) {
                // No caller will settle the job.
                state.id = None;
                session.changed.notify_all();
                failed.push((pending, error));
            } else {
                state.backlogs[kind as usize].calls.push_back(Submitted { call, pending, deadline });
                session.submitted[kind as usize].notify_one();
            }
        }
        drop(state);
        failed.into_iter().for_each(|(pending, error)| pending.complete(Err(error)));
    }

    /// Uses a request of its own. In the session, a broker that does not know it would cost the handle its jobs.
    fn steer(&self, steering: Steering) -> Result<Vec<JobInfo>> {
        steer(&self.0, steering)?.into_found_jobs()
    }

    fn redrive_as_new(&self, max: u64) -> Result<u64> {
        match steer(&self.0, Steering::RedriveAsNew(max))? {
            QueueReply::Changed(count) => Ok(count),
            _ => Err(Error::Unsupported { what: "the broker has not said how many jobs it has redriven".into() }),
        }
    }

    fn give_back(&self, jobs: Vec<RemoteJob>) {
        self.submit(
            jobs.iter()
                .map(|job| (Call::Settle(job.key, Settlement::Release(Settlement::IN_PLACE)), Pending::new()))
                .collect(),
        );
    }

    fn add_worker(&self, worker: Weak<WorkerStatus>) {
        let mut state = self.0.state.lock();
        state.workers.push(worker);
        state.has_new_worker = true;
        self.0.changed.notify_all();
    }

    fn close(&self) {
        let (session, deadline) = (&self.0, Deadline::after(CLOSE_WAIT.min(self.0.connector.request_timeout())));
        self.set_stage(Stage::Draining);
        heartbeats::end_watches(session);
        let is_idle = |state: &State| state.backlogs.iter().all(|it| it.calls.is_empty() && it.busy == 0);
        drop(session.wait(deadline, |state| is_idle(state) || state.is_failing || state.stage > Stage::Draining));
        self.set_stage(Stage::Ending);
        drop(session.wait(deadline, |state| state.stage == Stage::Closed || state.is_failing));
        self.set_stage(Stage::Closed);
        let unsent = Vec::from_iter(session.state.lock().backlogs.iter_mut().flat_map(|it| it.calls.drain(..)));
        unsent.into_iter().for_each(|it| it.pending.complete(Err(CLOSED)));
    }
}

/// Runs `steering` on the broker. Blocks.
fn steer(session: &Session, steering: Steering) -> Result<QueueReply> {
    session.context.check_open()?;
    let may_repeat = steering.may_repeat();
    let request = NativeRequest::Steer(session.queue.clone(), steering);
    let mut is_sent = false;
    let what = "steering a job";
    let timeout = session.connector.request_timeout();
    let deadline = Deadline::after(timeout);
    session.connector.call(what, |client| {
        if std::mem::replace(&mut is_sent, true) && !may_repeat {
            let way_out = "the connection to the broker was lost; the call may have taken effect, so look the job up";
            return Ok(Err(Error::Timeout {
                what,
                after: timeout.saturating_sub(deadline.left().unwrap_or_default()),
                way_out,
            }));
        }
        ask(client, Target::Any, &request)
    })?
}
