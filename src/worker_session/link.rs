//! The link of a handle to a Headwater broker: opens its worker session, starts the threads, and closes it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::admin::queues::messages::QueueReply;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Deadline, LeaseAge};
use crate::queue::job_info::{JobInfo, Steering};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::settlement::Settlement;
use crate::queue::shared::Settings;
use crate::queue::store::offers::TakeId;
use crate::wire::native::previous;
use crate::wire::native::queue::{WorkerOperation, WorkerReply, WorkerRequest, WorkerSettings};
use crate::worker_session::call::{Call, Pending, QueueLink, RemoteJob};
use crate::worker_session::state::{Kind, Session, Stage, State, Submitted};
use crate::worker_session::transport::{CLOSE_WAIT, CLOSED, Failure, THREAD, Transport, spawn};
use crate::worker_session::{heartbeats, lanes};

/// Runs a steering call on the broker, and blocks. It uses a request of its own, because in the session, a broker that does not
/// know it would cost the handle its jobs.
pub(crate) type Steer = Box<dyn Fn(Steering) -> Result<QueueReply> + Send + Sync>;

pub(crate) struct SessionLink {
    session: Arc<Session>,
    steer: Steer,
}

impl SessionLink {
    /// Makes one attempt to open a session. Blocks.
    pub(crate) fn open(
        transport: Transport,
        steer: Steer,
        context: &BrokerContext,
        queue: &str,
        settings: &Settings,
    ) -> Result<Self, Failure> {
        let (mut channel, sent) = (heartbeats::channel_for_heartbeats(&transport), LeaseAge::default());
        let operation = WorkerOperation::Open {
            client: transport.client,
            is_node: context.knowledge.is_of_node(),
            is_channel: settings.is_channel,
            handle: Some(transport.handle),
        };
        let request = WorkerRequest { queue: queue.into(), settings: WorkerSettings::new(settings), operation };
        let WorkerReply::Opened(id) = channel(&request)? else {
            return Err(Failure::Passing { cause: "the broker is closing".into(), may_have_arrived: true });
        };
        previous::check_session(id).map_err(Failure::Final)?;
        let session = Arc::new(Session {
            id,
            transport,
            alerts: Arc::clone(&context.alerts),
            queue: request.queue,
            topics: settings.topics.clone(),
            settings: request.settings,
            state: Mutex::new(State { confirmed: sent, ..State::default() }),
            submitted: Default::default(),
            changed: Default::default(),
        });
        let link = Self { session: Arc::clone(&session), steer };
        // The quick lane also ends the session.
        link.add_lane(&mut session.state.lock(), Kind::Quick).map_err(Failure::Final)?;
        spawn(THREAD, move || heartbeats::run(&session, channel))
            .inspect_err(|_| link.close())
            .map_err(Failure::Final)?;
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
            let session = Arc::clone(&self.session);
            match spawn(THREAD, move || lanes::run(&session, kind, index)) {
                Ok(()) => backlog.threads += 1,
                Err(error) if backlog.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn set_stage(&self, stage: Stage) {
        let mut state = self.session.state.lock();
        state.stage = stage.max(state.stage);
        drop(state);
        self.session.changed.notify_all();
        self.session.submitted.iter().for_each(|lanes| _ = lanes.notify_all());
    }
}

impl QueueLink for SessionLink {
    fn submit(&self, calls: Vec<(Call, Arc<Pending>)>) {
        let (session, mut failed) = (&self.session, Vec::new());
        let deadline = Deadline::after(session.transport.request_timeout);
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
            } else if matches!(call, Call::Watch) && state.is_lost {
                failed.push((pending, session.no_owner()));
            } else if matches!(call, Call::Watch) {
                state.watches.push(pending);
                session.changed.notify_all();
            } else if let Err(error) = self.add_lane(&mut state, kind) {
                // No caller will settle the job.
                state.is_lost = true;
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

    fn is_lost(&self) -> bool {
        self.session.state.lock().is_lost
    }

    fn silence(&self) -> Duration {
        self.session.state.lock().confirmed.elapsed()
    }

    fn missed_take(&self) -> Option<TakeId> {
        let state = self.session.state.lock();
        state.unanswered_take.filter(|_| state.is_lost)
    }

    fn can_resume(&self) -> bool {
        true
    }

    fn steer(&self, steering: Steering) -> Result<Vec<JobInfo>> {
        (self.steer)(steering)?.into_found_jobs()
    }

    fn redrive_as_new(&self, max: u64) -> Result<u64> {
        let topics = Vec::from_iter(self.session.topics.iter().map(|topic| topic.as_str())).join(",");
        match (self.steer)(Steering::RedriveAsNew(max, topics))? {
            QueueReply::Changed(count) => Ok(count),
            _ => Err(Error::Unsupported { what: "the broker has not said how many jobs it has redriven".into() }),
        }
    }

    fn give_back(&self, jobs: Vec<RemoteJob>) {
        self.submit(
            jobs.iter().map(|job| (Call::Settle(job.key, Settlement::ReleaseInPlace), Pending::new())).collect(),
        );
    }

    fn add_worker(&self, worker: Weak<WorkerStatus>) {
        let mut state = self.session.state.lock();
        state.workers.push(worker);
        state.has_new_worker = true;
        self.session.changed.notify_all();
    }

    fn close(&self) {
        let (session, deadline) =
            (&self.session, Deadline::after(CLOSE_WAIT.min(self.session.transport.request_timeout)));
        self.set_stage(Stage::Draining);
        heartbeats::end_watches(session);
        let running = std::mem::take(&mut session.state.lock().cancellations);
        running.values().for_each(|signal| signal.stop());
        let is_idle = |state: &State| state.backlogs.iter().all(|it| it.calls.is_empty() && it.busy == 0);
        drop(session.wait(deadline, |state| is_idle(state) || state.is_failing || state.stage > Stage::Draining));
        self.set_stage(Stage::Ending);
        drop(session.wait(deadline, |state| state.stage == Stage::Closed || state.is_failing));
        self.set_stage(Stage::Closed);
        let unsent = Vec::from_iter(session.state.lock().backlogs.iter_mut().flat_map(|it| it.calls.drain(..)));
        unsent.into_iter().for_each(|it| it.pending.complete(Err(CLOSED)));
    }
}
