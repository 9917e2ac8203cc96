//! The redo log of a broker, and the atomic batches in it that are not finished.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};

use crate::batch::BatchBuilder;
use crate::broker::atomic::record::{Plan, RedoRecord, VERSION};
use crate::broker::partition::Partition;
use crate::broker::partition::append::Appendable;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::Record;
use crate::common::sorted::{SortedMap, SortedSet};
pub(crate) use crate::common::types::REDO_TOPIC;
use crate::common::types::{Offset, TopicName};
use crate::log::Cursor;
use crate::log::holds::Holds;
use crate::platform::blocking::Threads;
use crate::platform::sync::AtomicBool;
use crate::platform::sync::plain::Mutex;

/// Small, because a busy log deletes finished batches one segment at a time. A larger batch gets a segment of its own.
const SEGMENT_BYTES: u64 = 1 << 20;

/// An atomic batch that is in the redo log.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: Offset,
    pub(super) plan: Plan,
}

/// The redo log of a standalone broker.
#[derive(Debug)]
pub(crate) struct RedoLog {
    pub(super) registry: Arc<Registry>,
    pub(super) partition: OnceLock<Arc<Partition>>,
    /// The IDs of the batches that are neither finished nor given up. Locked while a new one is appended.
    pub(super) unfinished: Mutex<SortedSet<Offset>>,
    /// The batches to finish, in the order of their commits. No other lock is taken while this one is held.
    pub(super) committed: Mutex<VecDeque<Arc<Entry>>>,
    /// The number of batches at the front of `committed` whose progress only the tags can tell. Locked while batches are
    /// finished. Lock order: this lock, `unfinished`, then an append lock.
    pub(super) interrupted: Mutex<usize>,
    /// Whether the last attempt to finish the batches failed.
    pub(super) is_stalled: AtomicBool,
    /// The corruption that has kept the replay from telling which batches are finished. No batch is finished or accepted
    /// then, and the holds stay.
    pub(super) corruption: OnceLock<Error>,
}

impl RedoLog {
    /// Returns the redo log of a broker, unless it is not standalone or has been dropped.
    pub(crate) fn of(context: &BrokerContext) -> Option<Arc<Self>> {
        let owner: Arc<dyn Any + Send + Sync> = context.workers.holds.owner.get().and_then(Weak::upgrade)?;
        owner.downcast().ok()
    }

    pub(crate) fn holds(&self) -> &Holds {
        &self.registry.context().workers.holds
    }

    pub(crate) fn threads(&self) -> Threads {
        self.registry.context().threads()
    }

    /// Blocks until no batch is being finished, and keeps further ones waiting until the guard is dropped.
    pub(crate) fn pause(&self) -> impl Sized + '_ {
        self.interrupted.lock()
    }

    /// Opens the redo log's topic, and creates it if necessary.
    pub(super) fn open_partition(&self) -> Result<&Arc<Partition>> {
        if let Some(partition) = self.partition.get() {
            return Ok(partition);
        }
        let max_message_bytes = TopicConfig::batch_bytes_limit(SEGMENT_BYTES);
        let config = TopicConfig { segment_bytes: SEGMENT_BYTES, max_message_bytes, ..TopicConfig::default() };
        let topic = self.registry.topic(&TopicName::new(REDO_TOPIC)?, OpenMode::OpenOrCreate, &config)?;
        let partition = topic.partition(0)?;
        self.holds().redo_log.get_or_init(|| Arc::downgrade(partition.log()));
        Ok(self.partition.get_or_init(|| Arc::clone(partition)))
    }

    /// Appends a record without an fsync, and returns its offset.
    pub(super) fn append(&self, record: &RedoRecord) -> Result<Offset> {
        let ((key, value), mut builder) = (record.encode(), BatchBuilder::new());
        let pushed = builder.push(&Record::new(&value).key(&key), self.registry.context().clock.now());
        pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        self.open_partition()?.append((&mut builder).encoded())
    }

    /// Reads the stored redo log, restores its holds, and queues the unfinished batches.
    ///
    /// # Errors
    /// The errors of opening a topic, [`Error::UnsupportedVersion`], or [`Error::Damaged`] unless the corrupt records are
    /// the plans of finished batches.
    pub(super) fn replay(&self) -> Result<()> {
        let log = self.open_partition()?.log();
        let (mut cursor, mut plans) = (Cursor::new(Arc::clone(log), log.start()), SortedMap::new());
        // The corrupt ranges, each with the number of its offsets that no `Finished` record has named.
        let mut corrupt: Vec<(Arc<Corruption>, u64)> = Vec::new();
        loop {
            let fetched = match cursor.next(log.end()) {
                Ok(Some(fetched)) => fetched,
                Ok(None) => break,
                Err(Error::Damaged(damage)) => {
                    let after = corrupt.last().map_or(0, |(last, _)| last.to).max(damage.from);
                    if damage.to <= after || damage.to >= log.end() {
                        return Err(Error::Damaged(damage));
                    }
                    cursor.seek(damage.to);
                    corrupt.push((Arc::clone(&damage), damage.to - damage.from));
                    continue;
                }
                Err(error) => return Err(error),
            };
            for record in fetched.batch()?.records() {
                let record = record.map_err(|error| log.unreadable(&fetched, error))?;
                let mut key = ByteReader::new(record.key().unwrap_or_default());
                if let Some(found) = key.u16().filter(|version| *version != VERSION) {
                    let path = fetched.path().to_path_buf();
                    return Err(Error::UnsupportedVersion { path, found: found.into(), supported: VERSION.into() });
                }
                let malformed = || log.malformed(&fetched, "a record of an atomic batch is malformed");
                match RedoRecord::decode(key.rest(), record.value()).ok_or_else(malformed)? {
                    RedoRecord::Prepared(plan) => {
                        plan.targets()
                            .for_each(|target| self.holds().add(record.offset(), target.partition, target.from));
                        plans.insert(record.offset(), plan);
                    }
                    RedoRecord::Applying => {}
                    RedoRecord::Finished(ids) => {
                        ids.iter().for_each(|id| drop(plans.remove(id)));
                        for (damage, unnamed) in &mut corrupt {
                            let named = ids.iter().filter(|id| (damage.from..damage.to).contains(*id)).count();
                            *unnamed = unnamed.saturating_sub(named as u64);
                        }
                        // After a process crash, this record may be in the page cache only.
                        self.holds().release(&ids, record.offset() + 1);
                    }
                }
            }
        }
        // A lost `Finished` record would make a batch store its outputs again, and a lost plan would lose them.
        if let Some((damage, _)) = corrupt.into_iter().find(|(_, unnamed)| *unnamed > 0) {
            return Err(Error::Damaged(damage));
        }
        *self.interrupted.lock() = plans.len();
        self.unfinished.lock().extend(plans.keys());
        self.committed.lock().extend(plans.into_iter().map(|(id, plan)| Arc::new(Entry { id, plan })));
        Ok(())
    }
}

impl Drop for RedoLog {
    /// Ends the holds of finished batches, because the topics and their retention can outlive the broker handle.
    fn drop(&mut self) {
        self.holds().end_released();
    }
}
