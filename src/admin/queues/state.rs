//! Finds the stored state of a queue, without opening the queue or fencing the node that writes it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::admin::outage::{no_leader, unreachable_shards};
use crate::broker::Broker;
use crate::broker::state_store::changelog::{Changelog, Replay};
use crate::broker::topic::maintenance::{HousekeepingReport, MaintenanceTask};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedMap;
use crate::common::types::{QUEUE_TOPIC, TopicName};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::builder::{QueueRegistry, table_if_any};
use crate::queue::store::state_store::{Table, topic_of};
use crate::queue::store::stored_state::StoredState;

/// How long a node keeps an unused copy of the state of a queue. It outlasts the usual interval between two scrapes.
const COPY_IDLE_MAX: Duration = Duration::from_secs(300);
/// How often a replay from another node starts again, because the owner has compacted the state meanwhile.
const REPLAY_RETRIES: usize = 3;

/// Read access to the stored state of a queue, and possibly of others.
#[derive(Clone)]
pub(crate) enum StateHandle {
    /// The table that queues of this broker write to.
    Table(Arc<Table>),
    /// A copy that was replayed from the changelog.
    Copy(Arc<Mutex<StoredState>>),
}

impl StateHandle {
    /// Returns the state of `queue`. In a cluster it may trail the node that has the queue open by a moment.
    ///
    /// # Errors
    /// Any error from reading the changelog.
    pub(crate) fn of(broker: &Broker, queue: &str) -> Result<Self> {
        let queues = broker.extension(QueueRegistry::default);
        if let Some(table) = queues.open_table(queue) {
            queues.show_pending_acks(queue);
            return Ok(Self::Table(table));
        }
        if !Table::exists(broker.registry(), queue) {
            return Ok(Self::Copy(Arc::default()));
        }
        if broker.registry().context().role().is_standalone() {
            return Ok(table_if_any(broker, queue)?.map_or_else(|| Self::Copy(Arc::default()), Self::Table));
        }
        let copies = broker.extension(Copies::default);
        let task: Weak<Copies> = Arc::downgrade(&copies);
        broker.registry().context().maintenance.add_task(task);
        for _ in 0..REPLAY_RETRIES {
            match copies.current(broker.registry(), queue) {
                Err(Error::Timeout { after: Duration::ZERO, .. }) => {}
                copy => return copy.map(Self::Copy),
            }
        }
        copies.current(broker.registry(), queue).map(Self::Copy)
    }

    /// Returns the state like [`of`](Self::of), but does not wait for the election of a leader that could send it.
    ///
    /// # Errors
    /// [`Error::Timeout`] if there is no such leader, and the errors of [`of`](Self::of).
    pub(crate) fn if_reachable(broker: &Broker, queue: &str) -> Result<Self> {
        let is_open_here = broker.extension(QueueRegistry::default).open_table(queue).is_some();
        if !is_open_here && !unreachable_shards(broker, state_shard(broker.registry(), queue)).is_empty() {
            return Err(no_leader("reading the state of a queue"));
        }
        Self::of(broker, queue)
    }

    /// Calls `read` under the lock that the queue's acks need, so it must be quick and do no I/O.
    pub(crate) fn read<R>(&self, read: impl FnOnce(&StoredState) -> R) -> R {
        match self {
            Self::Table(table) => table.read(read),
            Self::Copy(state) => read(&state.lock()),
        }
    }
}

/// Returns the shard that stores the state of `queue`, if that has any.
pub(super) fn state_shard(registry: &Registry, queue: &str) -> Option<ShardKey> {
    let topic = TopicName::new(&topic_of(registry, QUEUE_TOPIC, queue)).ok()?;
    let entry = registry.context().meta.find(&topic)?;
    Some(ShardKey::of(topic.as_str(), (entry.id, 0)))
}

/// A node's copies of the state of queues that are not open on it. They are kept, so that the next use replays only what
/// is new. The lock is held during a replay, and is taken before that of a copy.
#[derive(Default)]
struct Copies(Mutex<SortedMap<String, StateCopy>>);

struct StateCopy {
    changelog: Changelog,
    state: Arc<Mutex<StoredState>>,
    expires: Deadline,
}

impl Copies {
    fn current(&self, registry: &Registry, queue: &str) -> Result<Arc<Mutex<StoredState>>> {
        let mut copies = self.0.lock();
        // A copy that has missed records may hold jobs that are finished, so it is replaced.
        let is_current = |copy: &StateCopy| {
            let mut state = copy.state.lock();
            copy.changelog.read_to() >= copy.changelog.log().start()
                && matches!(
                    copy.changelog.catch_up(|key, value| state.apply(key, value).map(drop)),
                    Ok(Replay::Incremental)
                )
        };
        let (changelog, state) = match copies.remove(queue).filter(is_current) {
            Some(StateCopy { changelog, state, .. }) => (changelog, state),
            None => {
                let (mut state, topic) = (StoredState::default(), topic_of(registry, QUEUE_TOPIC, queue));
                let changelog = Changelog::follow(registry, &topic, Duration::ZERO, |key, value| {
                    state.apply(key, value).map(drop)
                })?;
                (changelog, Arc::new(Mutex::new(state)))
            }
        };
        let copy = StateCopy { changelog, state: Arc::clone(&state), expires: Deadline::after(COPY_IDLE_MAX) };
        copies.insert(queue.into(), copy);
        Ok(state)
    }
}

impl MaintenanceTask for Copies {
    fn run_maintenance(&self, _: &mut HousekeepingReport) -> Result<()> {
        if let Some(mut copies) = self.0.try_lock() {
            copies.retain(|_, copy| copy.expires.left().is_some());
        }
        Ok(())
    }
}
