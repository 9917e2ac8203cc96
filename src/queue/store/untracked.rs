//! Decodes which letters stand for dead jobs in a row that has not been [migrated](crate::queue::migrate).
//!
//! Releases up to 0.1.3 stored no entries for dead jobs. Such an *untracked* letter counts until the row marks it as done. Besides
//! the migration, only the views of a queue need this, because they must not write.

use std::ops::Range;

use crate::common::types::Offset;
use crate::queue::store::stored_state::Row;

impl Row {
    /// Returns whether a letter of the queue at this offset stands for a dead job.
    pub(crate) fn is_dead(&self, letter: Offset) -> bool {
        self.dead.has(letter) || self.is_untracked(letter)
    }

    /// Returns whether it does so without an entry.
    pub(crate) fn is_untracked(&self, letter: Offset) -> bool {
        self.dead.untracked.contains(&letter) && !self.saved.is_done(letter)
    }

    /// Returns the offsets at which such letters can be.
    pub(crate) fn untracked(&self) -> Range<Offset> {
        self.saved.base().max(self.dead.untracked.start)..self.dead.untracked.end
    }

    /// Returns the first parts of `offsets` in which letters can stand for dead jobs: the untracked range, or the letters of up
    /// to `max` entries. The result is empty if there are none.
    pub(crate) fn letters_in(&self, offsets: &Range<Offset>, max: usize) -> Vec<Range<Offset>> {
        let untracked = self.untracked().start.max(offsets.start)..self.untracked().end.min(offsets.end);
        let end = if untracked.is_empty() { offsets.end } else { untracked.start };
        let mut ranges = self.dead.letters_in(&(offsets.start..end), max);
        if ranges.is_empty() && !untracked.is_empty() {
            ranges.push(untracked);
        }
        ranges
    }
}
