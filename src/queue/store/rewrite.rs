//! Compacts the changelog of the queues' state.
//!
//! A standalone broker notes after each chunk of a large state where its copy has begun, and which part comes next (F-85). A
//! later run continues that copy, so the changelog never holds more than one that is unfinished.

use crate::broker::state_store::owned::TableLock;
use crate::common::byte_reader::ByteReader;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::progress::{ProgressFile, Work};
use crate::queue::store::state_copy::CopyCursor;
use crate::queue::store::state_store::Table;
use crate::queue::store::stored_state::StoredState;

/// The number of updates that the changelog may hold beyond three per parked job or job ID. One record can have a
/// thousand updates, so a count of records alone would not bound the time of a replay.
const UPDATES_SLACK: usize = 512 << 10;
/// The number of parked jobs and job IDs that a rewrite copies within a few milliseconds.
const ENTRIES_QUICK: usize = 16 << 10;

impl Table {
    /// Compacts the changelog if most of its records are obsolete, unless another thread is doing so. Compaction waits for the
    /// disk, so call this without holding a lock.
    pub(crate) fn compact_if_needed(&self) {
        if let Some(_only_rewrite) = self.compacting.try_lock() {
            self.compact_until(&|| false);
        }
    }

    /// Waits for a running compaction, or does one that is due. That stops after a chunk if `is_ended`.
    pub(in crate::queue) fn finish_compaction(&self, is_ended: &dyn Fn() -> bool) {
        let _only_rewrite = self.compacting.lock();
        self.compact_until(is_ended);
    }

    /// Returns whether a compaction is due or running.
    pub(in crate::queue) fn has_compaction(&self) -> bool {
        self.needs_compaction() || self.compacting.try_lock().is_none()
    }

    /// Returns whether the state is so large that a compaction would hold up a worker noticeably.
    pub(crate) fn is_large(&self) -> bool {
        self.read(StoredState::size).1 > ENTRIES_QUICK
    }

    pub(crate) fn needs_compaction(&self) -> bool {
        let ((rows, entries), updates) = {
            let rows = self.store.table.lock();
            (rows.state.size(), rows.updates)
        };
        // Rewriting many entries must be rare beside the acks that cause it, unless that lets the log fill the budget.
        let weight = if entries > ENTRIES_QUICK && self.budget.is_below_mark(0) { entries / 2 } else { entries / 16 };
        updates > 3 * (rows + entries) + UPDATES_SLACK || self.changelog().needs_rewrite(rows + weight)
    }

    fn compact_until(&self, is_ended: &dyn Fn() -> bool) {
        if self.needs_compaction() {
            self.store.table.lock().updates = 0;
            // A failed rewrite is harmless, and a later call retries it.
            let _ = self.rewrite(is_ended);
        }
    }

    fn rewrite(&self, is_ended: &dyn Fn() -> bool) -> Result<()> {
        let changelog = self.changelog();
        let file = self.is_large().then(|| ProgressFile(changelog.log(), Work::Rewrite));
        let stored = file.and_then(|file| decode(&file.read()?.note));
        let stored = stored.filter(|(start, _)| *start > changelog.log().start());
        let (start, mut next) = stored.unwrap_or_else(|| (changelog.end(), Some(CopyCursor::default())));
        changelog.rewrite_from(start, || {
            if is_ended() {
                return Err(Error::Closed { what: "the broker" });
            }
            let (end, flow) = self.store.table.with(|rows| {
                let (changes, flow) = rows.copy_some(&mut next);
                changelog.append(changes).map(|end| (end, flow)) // CHANGELOG-2
            })?;
            if let Some(file) = file {
                // After the last chunk, a later run has only the old records left to delete.
                let cursor = next.as_ref().map(CopyCursor::encode).unwrap_or_default();
                file.write(end, &[&start.to_le_bytes()[..], &cursor].concat());
            }
            Ok(flow)
        })?;
        file.inspect(|file| file.remove());
        Ok(())
    }
}

/// Returns the offset at which a copy has begun, and its next part if it has one.
fn decode(note: &[u8]) -> Option<(Offset, Option<CopyCursor>)> {
    let mut note = ByteReader::new(note);
    let start = note.u64()?;
    Some((start, if note.is_empty() { None } else { Some(CopyCursor::decode(note)?) }))
}
