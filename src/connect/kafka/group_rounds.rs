//! Runs the rounds that [carry groups over](super::groups) on a thread and a connection of their own. A round takes a few
//! round trips for each group, and records must not wait for it.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::connect::kafka::config::KafkaConfig;
use crate::connect::kafka::groups::{CarriedGroups, Copies};
use crate::connect::kafka::remote::Remote;
use crate::connect::runtime::context::Context;
use crate::log::isolation::IsolationLevel;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;

/// The time between the end of a round and the start of the next.
const INTERVAL: Duration = Duration::from_secs(5);

/// The way that the offsets take.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    FromRemote,
    ToRemote,
}

/// Starts the rounds. Dropping it ends the running one after its present group.
pub(super) struct GroupCarrier {
    /// `None` if no groups are carried over.
    shared: Option<Arc<Shared>>,
    running: Option<JoinHandle<()>>,
}

struct Shared {
    config: KafkaConfig,
    direction: Direction,
    /// Held during a round.
    state: Mutex<State>,
    /// It orders no other memory.
    is_cancelled: AtomicBool,
}

struct State {
    groups: CarriedGroups,
    remote: Option<Remote>,
    due: Deadline,
}

impl GroupCarrier {
    pub(super) fn new(patterns: &[String], config: &KafkaConfig, direction: Direction) -> Self {
        let state = State { groups: CarriedGroups::new(patterns), remote: None, due: Deadline::after(Duration::ZERO) };
        let shared = Shared {
            config: config.clone(),
            direction,
            state: Mutex::new(state),
            is_cancelled: AtomicBool::new(false),
        };
        Self { shared: (!patterns.is_empty()).then(|| Arc::new(shared)), running: None }
    }

    /// Returns whether it is time for a round.
    pub(super) fn is_due(&self, context: &Context) -> bool {
        let is_idle = self.running.as_ref().is_none_or(JoinHandle::is_finished);
        self.shared.as_ref().is_some_and(|shared| {
            context.control.catch_up_request().is_some() || is_idle && shared.state.lock().due.left().is_none()
        })
    }

    /// Starts a round. Blocks until it has ended if someone waits for the pipeline to catch up.
    pub(super) fn start_round(&mut self, context: &Context, copies: Copies) {
        self.join();
        let Some(shared) = self.shared.clone() else { return };
        if context.control.catch_up_request().is_some() {
            return shared.run(context, &copies);
        }
        let (thread, own_context) = (std::thread::Builder::new().name("hw-groups".into()), context.clone());
        match thread.spawn(move || shared.run(&own_context, &copies)) {
            Ok(running) => self.running = Some(running),
            Err(error) => context.control.set_problems("groups", [format!("cannot carry offsets over: {error}")]),
        }
    }

    fn join(&mut self) {
        if let Some(Err(panic)) = self.running.take().map(JoinHandle::join)
            && !std::thread::panicking()
        {
            std::panic::resume_unwind(panic);
        }
    }
}

impl Drop for GroupCarrier {
    fn drop(&mut self) {
        // Relaxed: see `is_cancelled`.
        self.shared.iter().for_each(|shared| shared.is_cancelled.store(true, Ordering::Relaxed));
        self.join();
    }
}

impl Shared {
    fn run(&self, context: &Context, copies: &Copies) {
        let State { groups, remote, due } = &mut *self.state.lock();
        // Relaxed: see `is_cancelled`.
        let is_cancelled = || self.is_cancelled.load(Ordering::Relaxed) || context.is_stopping();
        let problems = match remote.take().map_or_else(|| Remote::connect(&self.config, Some(context)), Ok) {
            Ok(mut connected) => {
                connected.client.set_isolation_level(IsolationLevel::ReadCommitted);
                let local = &mut context.ownership.broker().clone();
                let problems = match self.direction {
                    Direction::FromRemote => groups.run((&mut connected, local), copies, &is_cancelled),
                    Direction::ToRemote => groups.run((local, &mut connected), copies, &is_cancelled),
                };
                // A new connection reads the secrets and the list of brokers again.
                *remote = problems.is_empty().then_some(connected);
                problems
            }
            Err(error) => vec![format!("cannot carry offsets over: {error}")],
        };
        if !is_cancelled() {
            context.control.set_problems("groups", problems);
        }
        *due = Deadline::after(INTERVAL);
    }
}
