//! The state that the threads of one worker session share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use crate::alert::{Alert, Alerts};
use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::platform::sync::plain::{Condvar, Mutex, MutexGuard};
use crate::platform::time::{Deadline, LeaseAge};
use crate::queue::open_queue::WorkerStatus;
use crate::queue::settlement::Settlement;
use crate::queue::store::offers::TakeId;
use crate::ring::stop::StopHandle;
use crate::wire::native::queue::{LANES, SESSION_TIMEOUT, SessionId, WorkerOperation, WorkerRequest, WorkerSettings};
use crate::worker_session::call::{Call, DeliveryKey, Pending};
use crate::worker_session::transport::Transport;

/// The kinds of calls. Each kind has lanes of its own, so a take is not queued behind an ack.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Calls that usually need no fsync, except for a take in a cluster. They have one lane, so they keep their order.
    Quick,
    /// Acks. They have one lane, so those that arrive during an fsync share the next one.
    Ack,
    /// Calls that need fsyncs of their own. They have the remaining lanes, and a request has one of them.
    Slow,
}

impl Kind {
    pub(super) fn of(call: &Call) -> Self {
        match call {
            Call::Settle(_, Settlement::Ack) => Self::Ack,
            Call::Settle(_, settlement) if settlement.rejects() => Self::Slow,
            Call::Settle(_, Settlement::AckWith(_)) | Call::Redrive(_) => Self::Slow,
            Call::CatchUp | Call::Resume(_) | Call::UndoTake(_) => Self::Slow,
            _ => Self::Quick,
        }
    }

    pub(super) fn lanes(self) -> std::ops::Range<usize> {
        match self {
            Self::Quick => 0..1,
            Self::Ack => 1..2,
            Self::Slow => 2..LANES,
        }
    }
}

/// A call that has no answer yet.
pub(super) struct Submitted {
    pub(super) call: Call,
    pub(super) pending: Arc<Pending>,
    pub(super) deadline: Deadline,
}

/// The calls of one kind.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) calls: VecDeque<Submitted>,
    /// The number of lanes that have a thread, and how many of those are sending.
    pub(super) threads: usize,
    pub(super) busy: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Stage {
    #[default]
    Open,
    /// No further call is accepted.
    Draining,
    /// The calls are answered, and the quick lane ends the session.
    Ending,
    Closed,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) stage: Stage,
    /// Whether the session has ended, or this side has given it up. It is never replaced.
    pub(super) is_lost: bool,
    /// The time since the sending of the last request that the broker has confirmed the session for.
    pub(super) confirmed: LeaseAge,
    /// Whether the last heartbeat has failed.
    pub(super) is_failing: bool,
    /// The backlog of each [`Kind`].
    pub(super) backlogs: [Backlog; 3],
    /// The signals of the deliveries that have not been settled, which are used when their jobs are cancelled.
    pub(super) cancellations: BTreeMap<DeliveryKey, StopHandle>,
    /// The number of those signals at which the ones of settled leases are removed.
    pub(super) prune_at: usize,
    pub(super) watches: Vec<Arc<Pending>>,
    pub(super) workers: Vec<Weak<WorkerStatus>>,
    /// Whether a worker was added since the last heartbeat.
    pub(super) has_new_worker: bool,
    /// The last sequence number in each lane whose answers have arrived.
    pub(super) received: [u64; LANES],
    /// The request with takes that is in flight. It stays once the session is lost.
    pub(super) unanswered_take: Option<TakeId>,
}

impl State {
    /// Returns whether the broker may have ended the session.
    pub(super) fn has_expired(&self) -> bool {
        self.confirmed.elapsed() >= SESSION_TIMEOUT
    }
}

pub(super) struct Session {
    pub(super) id: SessionId,
    pub(super) transport: Transport,
    pub(super) alerts: Arc<Alerts>,
    pub(super) queue: String,
    pub(super) topics: Vec<TopicName>,
    pub(super) settings: WorkerSettings,
    /// No call is answered and no other lock is taken while this one is held.
    pub(super) state: Mutex<State>,
    /// Wakes the threads of each [`Kind`] for their calls.
    pub(super) submitted: [Condvar; 3],
    /// Wakes the threads that wait for any other change of the state.
    pub(super) changed: Condvar,
}

impl Session {
    pub(super) fn request(&self, operation: WorkerOperation) -> WorkerRequest {
        WorkerRequest { queue: self.queue.clone(), settings: self.settings.clone(), operation }
    }

    /// Waits until `is_done` or `deadline`, and returns the locked state.
    pub(super) fn wait(&self, deadline: Deadline, is_done: impl Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        while let Some(left) = deadline.left().filter(|_| !is_done(&state)) {
            self.changed.wait_for(&mut state, left);
        }
        state
    }

    /// Returns the error of a call that was not sent, because the session is lost.
    pub(super) fn no_owner(&self) -> Error {
        Error::GroupInUse { group: self.queue.clone() }
    }

    pub(super) fn timed_out(&self) -> Error {
        let way_out = "the broker that has the queue open does not respond, and `Alert::QueueProblem` gives the cause; \
                       the call may have taken effect, and any job that is not finished is delivered again";
        Error::Timeout { what: "a call to a remote queue", after: self.transport.request_timeout, way_out }
    }

    /// Gives up the session. The handle then opens another, and asks for its jobs again.
    pub(super) fn give_up(&self, cause: &str) {
        let mut state = self.state.lock();
        let is_news = !std::mem::replace(&mut state.is_lost, true) && state.stage == Stage::Open;
        state.cancellations.clear();
        drop(state);
        self.changed.notify_all();
        if is_news {
            self.report(format!("this process has to open a new session, because {cause}"));
        }
    }

    pub(super) fn report(&self, problem: String) {
        self.alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
    }
}
