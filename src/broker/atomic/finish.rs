//! Finishes the committed atomic batches: after their commit, after a failure, and when the broker opens.

use std::sync::{Arc, OnceLock};

use crate::alert::Alert;
use crate::broker::atomic::record::{RedoRecord, Target, has_tag, tag};
use crate::broker::atomic::redo_log::{Entry, REDO_TOPIC, RedoLog};
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::topic::maintenance::{HousekeepingReport, MaintenanceTask};
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{Offset, Timestamp, TopicName};
use crate::log::holds::HoldOwner;
use crate::log::sync_many::sync_all;
use crate::log::writer::EncodedBatch;
use crate::log::{Cursor, Log};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};

impl RedoLog {
    /// Opens the redo log of a standalone broker, and holds the partitions of the batches that were interrupted. It also
    /// opens if the redo log is corrupt, but then stays stalled.
    ///
    /// # Errors
    /// Any other error from reading the redo log.
    pub(crate) fn open(registry: &Arc<Registry>) -> Result<Arc<Self>> {
        let this = Arc::new(Self {
            registry: Arc::clone(registry),
            partition: OnceLock::new(),
            unfinished: Mutex::default(),
            committed: Mutex::default(),
            interrupted: Mutex::new(0),
            is_stalled: AtomicBool::new(false),
            corruption: OnceLock::new(),
        });
        this.holds().owner.get_or_init(|| Arc::<Self>::downgrade(&this));
        if registry.context().meta.find(&TopicName::new(REDO_TOPIC)?).is_some() {
            match this.replay() {
                Ok(()) => {}
                Err(error) if error.is_corrupt() => {
                    let alert = Alert::AtomicBatchStalled { reason: error.to_string() };
                    this.corruption.get_or_init(|| error);
                    registry.context().alerts.raise_and_retain(alert);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(this)
    }

    /// Finishes the batches that were interrupted. If that fails, as on a full disk, housekeeping tries again.
    pub(crate) fn finish_interrupted(self: &Arc<Self>) {
        if self.corruption.get().is_none() {
            let _ = self.finish_or_retry(None);
        }
    }

    /// Finishes the committed batches, unless another thread has finished the batch `own` meanwhile. After a failure,
    /// housekeeping tries again.
    pub(super) fn finish_or_retry(self: &Arc<Self>, own: Option<Offset>) -> Result<()> {
        let maintenance = &self.registry.context().maintenance;
        self.finish(own).inspect_err(|_| maintenance.add_task(Arc::<Self>::downgrade(self)))
    }

    /// Stops the retries of housekeeping, and waits for one that is running. It would keep the directory locked.
    pub(crate) fn stop_retrying(&self) {
        if self.partition.get().is_some() {
            self.registry.context().maintenance.remove_task(self);
        }
    }

    pub(super) fn check_not_corrupt(&self) -> Result<()> {
        self.corruption.get().cloned().map_or(Ok(()), Err)
    }

    fn finish(&self, own: Option<Offset>) -> Result<()> {
        self.check_not_corrupt()?;
        let mut interrupted = self.interrupted.lock();
        let entries = Vec::from_iter(self.committed.lock().iter().cloned());
        if !entries.iter().any(|entry| own.is_none_or(|own| own == entry.id)) {
            return Ok(());
        }
        let unknown = std::mem::replace(&mut *interrupted, entries.len());
        let applied = self.apply(&entries, unknown);
        // Relaxed: written under the lock. A batch that misses the change is queued behind the others.
        let was_stalled = self.is_stalled.swap(applied.is_err(), Ordering::Relaxed);
        if let Err(error) = applied {
            drop(interrupted);
            if !was_stalled && !error.is_closed() {
                let alert = Alert::AtomicBatchStalled { reason: error.to_string() };
                self.registry.context().alerts.raise_and_retain(alert);
            }
            return Err(error);
        }
        *interrupted = 0;
        self.committed.lock().drain(..entries.len());
        drop(interrupted);
        self.forget(&entries)
    }

    /// Stores the outputs of `entries` durably, and records that. The first `unknown` of them may be partly stored, or
    /// not committed.
    fn apply(&self, entries: &[Arc<Entry>], unknown: usize) -> Result<()> {
        let mut commits = SortedMap::new();
        let mut committed = Vec::new();
        for (entry, is_unknown) in entries.iter().zip((0..).map(|at| at < unknown)) {
            let partition = match entry.plan.changelog {
                Some(target) => self.registry.partition(target.partition)?,
                None => Arc::clone(self.open_partition()?),
            };
            let log = partition.log();
            // After a failed write, only the next open can tell whether the commit is in the log.
            log.failure().map_or(Ok(()), |failure| Err(failure.error(log.partition())))?;
            let search = entry.plan.changelog.filter(|_| is_unknown);
            if search.map_or(Ok(1), |target| count_tagged(log, target, entry.id))? > 0 {
                committed.push((entry, is_unknown));
                commits.insert(log.partition_key(), partition);
            }
        }
        if !seeded_bug!("atomic_output_before_commit") {
            sync(commits.values())?; // REDO-1
        }
        let (mut written, mut is_announced) = (SortedMap::new(), false);
        for (entry, is_unknown) in committed {
            for (target, batches) in &entry.plan.outputs {
                let partition = self.registry.partition(target.partition);
                let appended = partition.and_then(|it| {
                    self.append_output(entry.id, *target, &it, batches, is_unknown, &mut is_announced).map(|()| it)
                });
                written.extend(unless_deleted(appended)?.map(|partition| (target.partition, partition)));
            }
        }
        sync(written.values())?;
        let mut ids = Vec::from_iter(entries.iter().map(|entry| entry.id));
        ids.compact_sort();
        let end = self.append(&RedoRecord::Finished(ids.clone()))? + 1;
        self.holds().release(&ids, end);
        Ok(())
    }

    /// Appends those of `batches` that the partition does not have yet (REDO-2). `is_announced` says whether this
    /// attempt has appended its `Applying` record.
    fn append_output(
        &self,
        id: Offset,
        target: Target,
        partition: &Partition,
        batches: &[PartitionBatch],
        is_unknown: bool,
        is_announced: &mut bool,
    ) -> Result<()> {
        let log = partition.log();
        let must_search = is_unknown && !seeded_bug!("atomic_output_redone_blindly");
        let stored = if must_search { count_tagged(log, target, id)? } else { 0 };
        if stored == 0 {
            self.holds().cancel(id, target.partition);
            self.holds().add(id, target.partition, log.end()); // REDO-3
        }
        for (at, PartitionBatch { count, max_timestamp, batch, .. }) in batches.iter().enumerate().skip(stored) {
            let bytes = &mut batch.to_vec()[..];
            tag(bytes, id);
            let batch = EncodedBatch { bytes, count: *count, max_timestamp: Timestamp(*max_timestamp) };
            let announced = self.announce(partition, batch.bytes.len(), is_announced);
            if let Err(error) = announced.and_then(|()| partition.append_committed(batch)) {
                // The hold could keep retention from freeing the space that the batch lacks.
                if at == 0 && log.failure().is_none() {
                    self.holds().cancel(id, target.partition);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Appends the `Applying` record that must precede the first output of an attempt, which has `len` bytes. Its space is
    /// reserved first, so that attempts that fail for lack of space do not lengthen the redo log.
    fn announce(&self, partition: &Partition, len: usize, is_announced: &mut bool) -> Result<()> {
        if !*is_announced {
            partition.reserve_committed(len)?;
            self.append(&RedoRecord::Applying)?;
            *is_announced = true;
        }
        Ok(())
    }

    /// Deletes the segments of the redo log that have no unfinished batch any more.
    fn forget(&self, finished: &[Arc<Entry>]) -> Result<()> {
        let partition = self.open_partition()?;
        let mut unfinished = self.unfinished.lock();
        finished.iter().for_each(|entry| _ = unfinished.remove(&entry.id));
        let needed = unfinished.first().copied().unwrap_or_else(|| partition.log().end());
        drop(unfinished);
        // If this fails, the log is only longer.
        let freed = partition.trim_to(needed).unwrap_or_default();
        self.registry.context().maintenance.budget().release(freed.bytes);
        Ok(())
    }

    /// Moves the start of the redo log to its first unfinished batch, so that housekeeping erases the copies of records
    /// before it.
    ///
    /// # Errors
    /// As [`Log::delete_before`].
    pub(crate) fn delete_finished(&self) -> Result<()> {
        // After corruption, nobody knows which batches are finished.
        let Some(partition) = self.partition.get().filter(|_| self.corruption.get().is_none()) else { return Ok(()) };
        let log = partition.log();
        if log.failure().is_some() {
            return Ok(());
        }
        let unfinished = self.unfinished.lock();
        let (first, end) = (unfinished.first().copied(), log.end());
        drop(unfinished);
        if first.is_some() {
            self.registry.context().maintenance.expect_erasure();
        }
        let needed = first.unwrap_or(end);
        if needed > log.start() { log.delete_before(needed).map(drop) } else { Ok(()) }
    }
}

impl HoldOwner for RedoLog {
    fn finish_entries(&self) -> Result<()> {
        self.finish(None)
    }
}

impl MaintenanceTask for RedoLog {
    fn run_maintenance(&self, _: &mut HousekeepingReport) -> Result<()> {
        self.finish(None)
    }
}

/// Returns the number of record batches in `log` that belong to the atomic batch `id`.
fn count_tagged(log: &Arc<Log>, target: Target, id: Offset) -> Result<usize> {
    let end = log.end();
    let (mut cursor, mut count) = (Cursor::new(Arc::clone(log), target.from.min(end)), 0);
    loop {
        match cursor.next(end) {
            Ok(Some(fetched)) => count += usize::from(has_tag(fetched.batch()?.header(), id)),
            Ok(None) => return Ok(count),
            // Retention has deleted the records before the tagged ones.
            Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first => cursor.seek(first.min(end)),
            Err(error) => return Err(error),
        }
    }
}

fn sync<'a>(partitions: impl Iterator<Item = &'a Arc<Partition>>) -> Result<()> {
    let ends = Vec::from_iter(partitions.map(|partition| (partition.log(), partition.log().end())));
    sync_all(&ends).into_iter().try_for_each(|synced| unless_deleted(synced).map(drop))
}

/// Turns the error for a deleted topic into `None`. Its outputs count as stored and then deleted with it.
fn unless_deleted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => Ok(None),
        result => result.map(Some),
    }
}
