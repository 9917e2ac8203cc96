//! The delivery state of all queues, persisted in the changelog `__queue_state` (F-21).
//!
//! Each row holds the state of one queue in one partition. An update is appended and applied to its row under one lock,
//! as the changelog requires. Only the changelog's append lock is taken under that lock.
//!
//! The settings of a queue's workers for one topic are stored as a row too, which older releases keep and ignore:
//!
//! ```text
//! key    partition  0xffffffff
//!        queue      the queue's name, `/`, and the name of its dead-letter topic if it has one
//! base   bits 0-31  max_in_flight         bits 32-63  max_deliveries, or 0         A base of 0 withdraws the row.
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::broker::topic::registry::Registry;
use crate::clients::queue::state_record::{
    Key, PersistedState, StateUpdate, decode_key, decode_value, encode_key, encode_values,
};
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName};
use crate::platform::sync::plain::Mutex;

/// Name of the internal topic (the changelog) that stores the work queues' acks and delivery counts. In a cluster each
/// queue has its own topic, `__queue_state.<queue>`, because queues can be open on different nodes.
const QUEUE_TOPIC: &str = "__queue_state";
/// Number of queue partitions whose state is copied in one step of compaction, which rewrites the current state to the
/// internal topic that stores it.
const ROWS_AT_ONCE: usize = 16;
/// The partition in the key of a row that holds [`WorkerSettings`].
const SETTINGS_PARTITION: PartitionId = PartitionId::MAX; // F-21

/// The settings of in-process workers that also apply to share consumers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct WorkerSettings {
    pub(crate) max_in_flight: usize,
    /// The delivery limit, and the topic for the jobs that reach it.
    pub(crate) dead_letter: Option<(u32, TopicName)>,
}

/// The store for work queues' acks and delivery counts. It keeps one row in memory per queue partition, and appends
/// every update to an internal topic, the changelog.
#[derive(Debug)]
pub(crate) struct Table {
    changelog: Changelog,
    rows: Mutex<Rows>,
}

#[derive(Debug, Default)]
struct Rows {
    by_key: BTreeMap<Key, RowId>,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    key: Vec<u8>,
    saved: PersistedState,
}

/// Index of one queue partition's row (its acks and delivery counts) in the state store. It is valid while the store is
/// open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RowId(usize);

impl Rows {
    fn id(&mut self, key: &Key) -> RowId {
        if let Some(id) = self.by_key.get(key) {
            return *id;
        }
        let id = RowId(self.rows.len());
        self.rows.push(Row { key: encode_key(key), saved: PersistedState::default() });
        self.by_key.insert(key.clone(), id);
        id
    }

    /// Returns the rows that hold settings of the workers of `queue`, each with its key and base.
    fn settings(&self, queue: &str) -> Vec<(Key, RowId, Offset)> {
        let prefix = format!("{queue}/");
        let first = Key { queue: prefix.clone(), topic: TopicId(0), partition: 0 };
        let rows = self.by_key.range(first..).take_while(|(key, _)| key.queue.starts_with(&prefix));
        let rows = rows.map(|(key, row)| (key.clone(), *row, self.rows[row.0].saved.base()));
        rows.filter(|(key, _, base)| key.partition == SETTINGS_PARTITION && *base > 0).collect()
    }

    /// Keeps only the queue state of partitions in `topics`, and so discards the state for deleted topics. This is safe
    /// because topic IDs are never reused. The discarded state stays on disk until the next compaction.
    fn of_topics(self, topics: &BTreeSet<TopicId>) -> Self {
        let Self { by_key, rows } = self;
        let mut rows: Vec<Option<Row>> = rows.into_iter().map(Some).collect();
        let mut kept = Self::default();
        for (key, RowId(row)) in by_key.into_iter().filter(|(key, _)| topics.contains(&key.topic)) {
            kept.by_key.insert(key, RowId(kept.rows.len()));
            kept.rows.extend(rows[row].take());
        }
        kept
    }
}

impl Table {
    /// Opens the internal topic (changelog) that stores the state of `queue`, and replays it into memory.
    ///
    /// # Errors
    /// As [`Changelog::open`].
    pub(crate) fn open(registry: &Registry, queue: &str) -> Result<Self> {
        Self::replay(registry, |each| Changelog::open(registry, &topic_of(registry, queue), each))
    }

    /// Loads a read-only copy of this node's replica of the state of `queue`. It does not fence the node that writes it.
    ///
    /// # Errors
    /// As [`Changelog::follow`].
    pub(crate) fn follow(registry: &Registry, queue: &str) -> Result<Self> {
        Self::replay(registry, |each| Changelog::follow(registry, &topic_of(registry, queue), Duration::ZERO, each))
    }

    fn replay(
        registry: &Registry,
        open: impl FnOnce(&mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), RecordDecodeError>) -> Result<Changelog>,
    ) -> Result<Self> {
        let mut rows = Rows::default();
        let changelog = open(&mut |key, value| {
            let RowId(row) = rows.id(&decode_key(key)?);
            // Tombstones are never written to this changelog. Ignore any that appear.
            let notes = value.map_or(Ok(Vec::new()), decode_value)?;
            notes.iter().for_each(|note| rows.rows[row].saved.add(note));
            Ok(())
        })?;
        Ok(Self { changelog, rows: Mutex::new(rows.of_topics(&registry.ids())) })
    }

    /// Returns whether the internal topic that stores the state of `queue` exists. [`open`](Self::open) creates it
    /// otherwise.
    pub(crate) fn exists(registry: &Registry, queue: &str) -> bool {
        Changelog::exists(registry, &topic_of(registry, queue))
    }

    /// Discards the acks and delivery counts that `queue` has for the partitions in `places`. Returns the offset up to
    /// which the caller must fsync the [changelog](Self::changelog) to make that durable.
    ///
    /// # Errors
    /// As [`append`](Self::append). Some partitions may have been reset.
    pub(crate) fn reset_partitions(&self, queue: &str, places: &[TopicIdPartition]) -> Result<Offset> {
        let mut end = 0;
        for &(topic, partition) in places {
            let known = self.rows.lock().by_key.get(&Key { queue: queue.into(), topic, partition }).copied();
            if let Some(row) = known {
                end = self.append(row, &[StateUpdate::Begin(0)])?;
            }
        }
        Ok(end)
    }

    /// Returns the partitions for which `queue` has a row.
    pub(crate) fn partitions_of(&self, queue: &str) -> Vec<TopicIdPartition> {
        let rows = self.rows.lock();
        rows.by_key.keys().filter(|key| key.queue == queue).map(|key| (key.topic, key.partition)).collect()
    }

    /// Returns the settings with which workers of `queue` last opened `topic`.
    pub(crate) fn worker_settings(&self, queue: &str, topic: TopicId) -> Option<WorkerSettings> {
        let stored = self.rows.lock().settings(queue);
        let (key, _, base) = stored.into_iter().find(|(key, _, _)| key.topic == topic)?;
        let dead_letter = key.queue.rsplit_once('/').and_then(|(_, name)| TopicName::new(name).ok());
        Some(WorkerSettings {
            max_in_flight: usize::try_from(base & u64::from(u32::MAX)).ok()?,
            dead_letter: u32::try_from(base >> 32).ok().zip(dead_letter),
        })
    }

    /// Stores the settings with which workers of `queue` open `topic`, without an fsync, unless they are unchanged.
    /// Returns whether it has appended anything.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn store_worker_settings(&self, queue: &str, topic: TopicId, settings: &WorkerSettings) -> Result<bool> {
        let (deliveries, dead) = settings.dead_letter.as_ref().map_or((0, ""), |(max, name)| (*max, name.as_str()));
        let row = self.row(&Key { queue: format!("{queue}/{dead}"), topic, partition: SETTINGS_PARTITION });
        let base = (u64::from(deliveries) << 32) | settings.max_in_flight as u64;
        // The new row comes first, so that a crash cannot leave the topic without settings.
        let mut changes = if self.saved(row).base() == base { Vec::new() } else { vec![(row, base)] };
        let stored = self.rows.lock().settings(queue);
        let replaced = stored.into_iter().filter(|(key, other, _)| key.topic == topic && *other != row);
        changes.extend(replaced.map(|(_, other, _)| (other, 0)));
        for &(row, base) in &changes {
            self.append(row, &[StateUpdate::Begin(base)])?;
        }
        Ok(!changes.is_empty())
    }

    /// Discards the stored settings of the workers of `queue`. Returns the offset up to which the caller must fsync the
    /// [changelog](Self::changelog) to make that durable.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn forget_worker_settings(&self, queue: &str) -> Result<Offset> {
        let stored = self.rows.lock().settings(queue);
        stored.into_iter().try_fold(0, |_, (_, row, _)| self.append(row, &[StateUpdate::Begin(0)]))
    }

    /// Returns the ID of the row that holds the state of the queue partition `key`. Creates an empty row if needed.
    pub(crate) fn row(&self, key: &Key) -> RowId {
        self.rows.lock().id(key)
    }

    /// Returns a copy of the acks and delivery counts of the queue partition that `row` identifies.
    pub(crate) fn saved(&self, row: RowId) -> PersistedState {
        self.rows.lock().rows[row.0].saved.clone()
    }

    /// Appends the updates in `notes` to the [changelog](Self::changelog) without an fsync, and applies them to the
    /// queue partition's state in memory. Returns the offset up to which the caller must fsync the changelog.
    ///
    /// # Errors
    /// Any error from the append. The state in memory is unchanged then.
    pub(crate) fn append(&self, row: RowId, notes: &[StateUpdate]) -> Result<Offset> {
        let mut rows = self.rows.lock();
        let Row { key, saved } = &mut rows.rows[row.0];
        let changes = encode_values(notes).map(|value| Change { key: key.clone(), value: Some(value) });
        let end = self.changelog.append(changes)?;
        notes.iter().for_each(|note| saved.add(note));
        Ok(end)
    }

    /// Drops a queue partition's acks and delivery counts before `offset` from memory. The committed offset of the
    /// queue's consumer group already records those jobs as finished.
    pub(crate) fn advance_to(&self, row: RowId, offset: Offset) {
        self.rows.lock().rows[row.0].saved.add(&StateUpdate::Base(offset));
    }

    /// Compacts the internal topic that stores the queue state, if most of its records are obsolete. Compaction waits
    /// for the disk, so call this without holding a lock.
    pub(crate) fn compact_if_needed(&self) {
        if self.needs_compaction() {
            // A failed rewrite is harmless, and a later call retries it.
            let _ = self.rewrite();
        }
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        let live = self.rows.lock().rows.len();
        self.changelog.needs_rewrite(live)
    }

    fn rewrite(&self) -> Result<()> {
        let mut next = 0;
        self.changelog.rewrite(|| {
            let rows = self.rows.lock();
            let some = rows.rows.iter().skip(next).take(ROWS_AT_ONCE);
            let changes: Vec<Change> = some
                .flat_map(|Row { key, saved }| {
                    let values: Vec<_> = encode_values(&saved.to_updates()).collect();
                    values.into_iter().map(|value| Change { key: key.clone(), value: Some(value) })
                })
                .collect();
            self.changelog.append(changes)?;
            next += ROWS_AT_ONCE;
            Ok(if next < rows.rows.len() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })
    }

    /// Returns the internal topic to which this store appends its updates, so that callers can fsync it.
    pub(crate) fn changelog(&self) -> &Changelog {
        &self.changelog
    }
}

fn topic_of(registry: &Registry, queue: &str) -> String {
    match registry.context().replication.get() {
        None => QUEUE_TOPIC.into(),
        Some(_) => replicated_topic_of(queue),
    }
}

/// Returns the name of the topic that stores the state of `queue` in a cluster. A share group can have any name, so a
/// name that does not fit into a topic name is replaced by its 128-bit FNV-1a hash (F-42).
fn replicated_topic_of(queue: &str) -> String {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = (1 << 88) + 0x13b;
    let plain = format!("{QUEUE_TOPIC}.{queue}");
    if TopicName::new(&plain).is_ok() {
        return plain;
    }
    let hash = queue.bytes().fold(BASIS, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(PRIME));
    format!("{QUEUE_TOPIC}.{hash:032x}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::platform::fs::Simulated;

    #[test]
    fn name_that_is_no_topic_name_is_hashed() {
        // F-42
        assert_eq!(replicated_topic_of("mailers"), "__queue_state.mailers");
        assert_eq!(replicated_topic_of("my group"), "__queue_state.0886d54feb659b11008972c765cec4b0");
    }

    #[test]
    fn reopening_drops_rows_of_deleted_topics() {
        let fs = Simulated::new(1);
        let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("it opens");
        let broker = open();
        for name in ["a", "b"] {
            broker.topic(name).create().expect("a topic");
        }
        for topic in ["a", "b"] {
            let record = crate::common::record::Record::new("v");
            broker.topic(topic).open().expect("there").producer().expect("a producer").send(record).expect("sent");
        }
        let queue = broker.queue("q").topic("a").topic("b").build().expect("a queue");
        queue.ack_all(queue.take_batch(2, std::time::Duration::ZERO).expect("two jobs")).expect("done");
        drop(queue);
        broker.delete_topic("a").expect("deleted");
        drop(broker);
        let table = Table::open(open().registry(), "q").expect("the changelog exists");
        assert_eq!(table.rows.lock().rows.len(), 2, "the partition of b, and the settings for b");
    }

    #[test]
    fn worker_settings_match_documented_format() {
        // F-21
        let broker = Broker::in_memory().unwrap();
        let (table, topic) = (Table::open(broker.registry(), "q").unwrap(), TopicId(7));
        let base =
            |queue: &str| table.saved(table.row(&Key { queue: queue.into(), topic, partition: u32::MAX })).base();
        let limited = WorkerSettings { max_in_flight: 3, dead_letter: Some((5, TopicName::new("dead").unwrap())) };
        assert!(table.store_worker_settings("q", topic, &limited).unwrap());
        assert!(!table.store_worker_settings("q", topic, &limited).unwrap());
        assert_eq!((base("q/dead"), table.worker_settings("q", topic)), (0x5_0000_0003, Some(limited)));
        let unlimited = WorkerSettings { max_in_flight: 4, dead_letter: None };
        assert!(table.store_worker_settings("q", topic, &unlimited).unwrap());
        assert_eq!((base("q/dead"), base("q/"), table.worker_settings("q", topic)), (0, 4, Some(unlimited)));
        table.forget_worker_settings("q").unwrap();
        assert_eq!(table.worker_settings("q", topic), None);
    }
}
