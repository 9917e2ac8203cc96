//! The part of housekeeping that concerns queues, whether or not one is open. It deletes the job store's copies of finished jobs
//! and of deleted topics. On a standalone broker it also frees the rows of deleted
//! queues, and finishes a compaction of their state. In a cluster it deletes their topics.
//!
//! A broker with a job store has committed offsets, so its housekeeping passes run anyway. A standalone broker has one store,
//! which any thread may collect. In a cluster only the node that has a queue open may write to its store, so the coordinator
//! briefly opens a queue that nobody has used for a while, if its store needs that.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::partition::Partition;
use crate::broker::partition::replication::Releases;
use crate::broker::state_store::changelog::{Changelog, look_up_offsets};
use crate::broker::topic::maintenance::erasure::{Eraser, Pass};
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{JOB_STORE_TOPIC, Offset, QUEUE_TOPIC, TopicName};
use crate::log::Log;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::queue::builder::{QueueRegistry, table_if_any};
use crate::queue::store::state_store::Table;
use crate::queue::store::stored_state::StoredState;

/// How long the state of a queue must stay unchanged before the coordinator opens it. An application that opens the queue
/// on another node at that moment is refused, so this must not happen at each restart of a worker.
const UNUSED_FOR: Duration = Duration::from_secs(600);

/// The size of a state from which replaying it would noticeably delay a program that has opened no queue.
const SLOW_REPLAY_BYTES: u64 = 8 << 20;

/// The service that does this work. It stops when the last `Broker` handle is dropped.
struct QueueHousekeeping {
    /// A detached handle.
    broker: Broker,
    is_node: bool,
    /// What the coordinator knows about the queues that are not open on it, by the suffix of their topics.
    watched: Mutex<SortedMap<String, Watch>>,
    /// The queues that seemed to have no committed offsets, but whose state was needed, by the same suffix.
    needed: Mutex<SortedMap<String, Needed>>,
    is_ended: AtomicBool,
}

/// The last change that the coordinator has seen in the state of a queue.
struct Watch {
    changelog_end: Offset,
    /// The uptime of that change, or of the last check.
    since: Duration,
    /// The version of the topic list with which this state was found to need every copy.
    checked_with: Option<u64>,
}

/// The last look at the state of a queue that may have been deleted.
#[derive(Clone)]
struct Needed {
    /// The queue's name, of which its topics may have only a hash.
    name: String,
    changelog_end: Offset,
    uptime: Duration,
}

impl Broker {
    /// Registers the eraser of the queues with a newly opened broker.
    pub(crate) fn start_queue_housekeeping(&self, is_node: bool) {
        let broker = self.detached();
        let watched = Mutex::default();
        let needed = Mutex::default();
        let is_ended = AtomicBool::new(false);
        let eraser: Weak<QueueHousekeeping> =
            Arc::downgrade(&self.service(|| QueueHousekeeping { broker, is_node, watched, needed, is_ended }));
        self.registry().context().maintenance.add_eraser(eraser);
    }
}

impl QueueHousekeeping {
    fn is_ended(&self) -> bool {
        // Relaxed: it only shortens the wait in `wait_ended`, whose lock orders everything else.
        self.is_ended.load(Ordering::Relaxed)
    }

    fn erase_in(&self, table: &Table) -> Result<()> {
        table.erase_copies(self.broker.registry().context(), &|| self.is_ended())
    }

    fn queues(&self) -> Arc<QueueRegistry> {
        self.broker.extension(QueueRegistry::default)
    }

    fn keep_standalone(&self, pass: Pass) -> Result<()> {
        let table = match self.queues().standalone_table() {
            None if self.partition_if_used(JOB_STORE_TOPIC)?.is_none() => None,
            // The programs that open a queue do this work instead.
            None if pass == Pass::Overdue
                && self.partition_if_used(QUEUE_TOPIC)?.is_some_and(|it| is_slow(it.log())) =>
            {
                None
            }
            _ => table_if_any(&self.broker, "")?,
        };
        let Some(table) = table else { return Ok(()) };
        table.forget_deleted_letters(self.broker.registry());
        table.remove_unused_rows(self.broker.registry());
        table.finish_compaction(&|| self.is_ended());
        self.erase_in(&table)
    }

    /// Opens the partition of the internal topic `name`, if that exists and has records.
    fn partition_if_used(&self, name: &str) -> Result<Option<Arc<Partition>>> {
        let registry = self.broker.registry();
        if self.is_ended() || !Changelog::exists(registry, name) {
            return Ok(None);
        }
        let topic = registry.topic(&TopicName::new(name)?, OpenMode::Open, &TopicConfig::default())?;
        look_up_offsets(topic.partition(0)?)?;
        Ok(Some(Arc::clone(topic.partition(0)?)).filter(|partition| partition.log().start() < partition.log().end()))
    }

    /// Erases in the store of the cluster's queue whose topics end with `suffix`, if nobody has used that queue for a while.
    fn erase_if_unused(&self, suffix: &str) -> Result<()> {
        let registry = self.broker.registry();
        let store = self.partition_if_used(&format!("{JOB_STORE_TOPIC}{suffix}"))?;
        let Some(store) = store.filter(|store| store.is_coordinated_here()) else { return Ok(()) };
        let Some(changelog) = self.partition_if_used(&format!("{QUEUE_TOPIC}{suffix}"))? else { return Ok(()) };
        let changelog_end = changelog.log().end();
        let now = registry.context().clock.uptime();
        let mut watched = self.watched.lock();
        let version = registry.version();
        let changed = || Watch { changelog_end, since: now, checked_with: None };
        let watch = watched.entry(suffix.into()).or_insert_with(changed);
        if watch.changelog_end != changelog_end {
            *watch = changed();
        }
        let is_due = watch.checked_with != Some(version) && now.saturating_sub(watch.since) >= UNUSED_FOR;
        if !is_due {
            return Ok(());
        }
        watch.since = now;
        let (name, state) = self.replay(suffix)?;
        if store.log().end().saturating_sub(store.log().start()) <= state.chunks() {
            watch.checked_with = Some(version);
            return Ok(());
        }
        let queue = self.queues().find_or_open(&self.broker, &name)?;
        self.erase_in(&queue.table)
    }

    /// Deletes the topics that end with `suffix`, if their queue has been deleted.
    fn retire_if_deleted(&self, suffix: &str) -> Result<()> {
        let (registry, groups) = (self.broker.registry(), self.broker.all_groups());
        let changelog = self.partition_if_used(&format!("{QUEUE_TOPIC}{suffix}"))?;
        let Some(changelog) = changelog.filter(|changelog| changelog.is_coordinated_here()) else { return Ok(()) };
        let (end, now) = (changelog.log().end(), registry.context().clock.uptime());
        let last = self.needed.lock().get(suffix).cloned();
        let is_unchanged = |last: &Needed| last.changelog_end == end && now.saturating_sub(last.uptime) < UNUSED_FOR;
        let name = last.as_ref().map_or(&suffix[1..], |last| &last.name);
        let commits = groups.offsets_if_any()?.map(|offsets| offsets.of_group(name)).unwrap_or_default();
        let topics = registry.ids();
        if commits.iter().any(|(topic, ..)| topics.contains(topic)) || last.as_ref().is_some_and(is_unchanged) {
            return Ok(());
        }
        let (name, state) = self.replay(suffix)?;
        if !state.is_vacant(registry) {
            self.needed.lock().insert(suffix.into(), Needed { name, changelog_end: end, uptime: now });
            return Ok(());
        }
        match groups.take_any_name(&name) {
            Ok(_reservation) => Table::retire(registry, &name),
            Err(Error::GroupInUse { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the name and the state of the queue whose topics end with `suffix`, as far as this node has that.
    fn replay(&self, suffix: &str) -> Result<(String, StoredState)> {
        let registry = self.broker.registry();
        let mut state = StoredState::default();
        let topic = format!("{QUEUE_TOPIC}{suffix}");
        Changelog::follow(registry, &topic, Duration::ZERO, |key, value| state.apply(key, value).map(drop))?;
        // A name that does not fit into a topic name is hashed there, but the rows have it whole.
        let name = state.rows_from("").next().map_or(&suffix[1..], |(_, row)| row.key.queue_name()).to_owned();
        state.retain_topics(&registry.ids());
        Ok((name, state))
    }
}

fn is_slow(changelog: &Log) -> bool {
    changelog.stored_bytes() >= SLOW_REPLAY_BYTES
}

impl Eraser for QueueHousekeeping {
    fn is_overdue(&self) -> bool {
        let context = self.broker.registry().context();
        self.queues().standalone_table().is_some_and(|table| {
            table.is_large() && table.has_compaction()
                || table.is_erasure_overdue(context) && is_slow(table.changelog().log())
        })
    }

    fn erase(&self, pass: Pass) -> Result<()> {
        let registry = self.broker.registry();
        if !registry.context().may_erase(self.is_node) {
            return Ok(());
        }
        // Only a node opens queues here. A program that cannot be one, and uses no queue, thus links much less of them.
        if !(cfg!(feature = "listener") && self.is_node) {
            return self.keep_standalone(pass);
        }
        let tables = self.queues().open_tables();
        tables.iter().for_each(|table| table.forget_deleted_letters(registry));
        let mut results = Vec::from_iter(tables.into_iter().map(|table| self.erase_in(&table)));
        let names = registry.names();
        let suffixes = |base| {
            let suffixes = names.iter().filter_map(move |name| name.as_str().strip_prefix(base));
            suffixes.filter(|suffix: &&str| suffix.starts_with('.'))
        };
        let queues = SortedSet::from_iter(suffixes(QUEUE_TOPIC));
        self.watched.lock().retain(|suffix, _| queues.contains(&suffix.as_str()));
        self.needed.lock().retain(|suffix, _| queues.contains(&suffix.as_str()));
        // The previous release would go on using a retired changelog.
        if registry.context().role().releases() == Releases::Current {
            results.extend(queues.iter().map(|suffix| self.retire_if_deleted(suffix)));
        }
        results.extend(suffixes(JOB_STORE_TOPIC).map(|suffix| self.erase_if_unused(suffix)));
        results.into_iter().collect()
    }
}

impl BrokerService for QueueHousekeeping {
    fn end(&self) {
        // Relaxed: see `is_ended`.
        self.is_ended.store(true, Ordering::Relaxed);
    }

    fn wait_ended(&self) {
        self.broker.registry().context().maintenance.stop_erasers();
    }
}
