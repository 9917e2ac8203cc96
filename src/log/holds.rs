//! Holds keep the newest batches of a log from being deleted or compacted, because recovery may have to look for them.
//!
//! Each hold belongs to an entry of another log, the redo log. It ends when a later record of the redo log, which says
//! that the entry is finished, is durable. Nobody waits for that record, so whoever finds a hold in its way fsyncs it.

use std::any::Any;
use std::sync::{Arc, OnceLock, Weak};

use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::log::Log;
use crate::platform::sync::plain::Mutex;

/// The owner of the redo log.
pub(crate) trait HoldOwner: Any + Send + Sync {
    /// Finishes the entries that have holds, and [releases](Holds::release) them.
    fn finish_entries(&self) -> Result<()>;
}

/// The holds on all logs of a broker.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    pub(crate) owner: OnceLock<Weak<dyn HoldOwner>>,
    pub(crate) redo_log: OnceLock<Weak<Log>>,
    /// No other lock is taken while this one is held.
    list: Mutex<Vec<Hold>>,
}

#[derive(Debug)]
struct Hold {
    /// The offset of the entry in the redo log.
    entry: Offset,
    partition: (TopicId, PartitionId),
    from: Offset,
    /// The offset up to which the redo log must be durable for the hold to end.
    released_at: Option<Offset>,
}

impl Holds {
    /// Keeps the batches of `partition` from the offset `from` on. Call this before they are appended.
    pub(crate) fn add(&self, entry: Offset, partition: (TopicId, PartitionId), from: Offset) {
        self.list.lock().push(Hold { entry, partition, from, released_at: None });
    }

    /// Ends the holds of `entry` on a partition to which it has appended nothing.
    pub(crate) fn cancel(&self, entry: Offset, partition: (TopicId, PartitionId)) {
        self.list.lock().retain(|hold| (hold.entry, hold.partition) != (entry, partition));
    }

    /// Lets the holds of `entries`, which is sorted, end once the redo log is durable up to `end`.
    pub(crate) fn release(&self, entries: &[Offset], end: Offset) {
        let mut list = self.list.lock();
        let theirs = list.iter_mut().filter(|hold| entries.binary_search(&hold.entry).is_ok());
        theirs.for_each(|hold| hold.released_at = Some(end));
        drop(list);
        self.remove_ended();
    }

    /// Fsyncs the redo log if that ends a hold. After a failure, the holds stay.
    pub(crate) fn end_released(&self) {
        let end = self.list.lock().iter().filter_map(|hold| hold.released_at).max();
        if let Some((log, end)) = self.redo_log.get().and_then(Weak::upgrade).zip(end) {
            let _ = log.sync_local(end);
            self.remove_ended();
        }
    }

    fn remove_ended(&self) {
        let durable = self.redo_log.get().and_then(Weak::upgrade).map_or(0, |log| log.durable_end());
        self.list.lock().retain(|hold| hold.released_at.is_none_or(|end| end > durable));
    }

    /// Returns the lowest offset of `log` that is held, or `Offset::MAX`.
    pub(crate) fn lowest(&self, log: &Log) -> Offset {
        let list = self.list.lock();
        let theirs = list.iter().filter(|hold| hold.partition == log.partition_key());
        theirs.map(|hold| hold.from).min().unwrap_or(Offset::MAX)
    }

    /// Returns the offset, at most `wanted`, before which the batches of `log` may be deleted or compacted. `wanted` must
    /// not exceed the log end. This may fsync the redo log, but takes no append lock.
    pub(super) fn limit(&self, log: &Log, wanted: Offset) -> Offset {
        if seeded_bug!("atomic_output_not_held") || self.lowest(log) >= wanted {
            return wanted;
        }
        self.end_released();
        self.lowest(log).min(wanted)
    }

    /// Ends the holds on the batches of `log` before `wanted`. The caller must hold no lock.
    ///
    /// # Errors
    /// The error that keeps an entry from finishing.
    pub(super) fn clear(&self, log: &Log, wanted: Offset) -> Result<()> {
        if self.limit(log, wanted) < wanted {
            let owner = self.owner.get().and_then(Weak::upgrade);
            owner.map_or(Ok(()), |owner: Arc<dyn HoldOwner>| owner.finish_entries())?;
            self.redo_log.get().and_then(Weak::upgrade).map_or(Ok(()), |redo| redo.sync_local(redo.end()))?;
        }
        Ok(())
    }
}
