//! Consecutive encoded values in one buffer.

use std::time::Duration;

/// The bytes that count against the limit for each value, besides its own.
const OVERHEAD: usize = 16;
/// The largest buffer that is kept for the next run.
const KEPT_BYTES: usize = 256 << 10;

/// Returns what `value` counts against the limit.
#[inline]
pub(super) fn size_of(value: &[u8]) -> usize {
    value.len() + OVERHEAD
}

#[derive(Default)]
pub(super) struct Values {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// The uptime at which the first was sent.
    pub(super) since: Duration,
}

impl Values {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    fn start_of(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.ends[before])
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)?;
        Some(&self.bytes[self.start_of(index)..end])
    }

    pub(super) fn iter_from(&self, index: usize) -> impl Iterator<Item = &[u8]> {
        (index..).map_while(|index| self.get(index))
    }

    /// Returns what all values count against the limit.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.bytes.len() + self.len() * OVERHEAD
    }

    pub(super) fn size_from(&self, index: usize) -> usize {
        self.size() - self.start_of(index) - index * OVERHEAD
    }

    /// Adds a value. The buffer does not grow beyond `limit` unless it has to.
    #[inline]
    pub(super) fn push(&mut self, value: &[u8], limit: usize) {
        let needed = self.bytes.len() + value.len();
        if needed > self.bytes.capacity() {
            self.bytes.reserve_exact(needed.max(limit.min(2 * needed)) - self.bytes.len());
        }
        self.bytes.extend_from_slice(value);
        self.ends.push(needed);
    }

    pub(super) fn remove_front(&mut self, count: usize) {
        let freed = self.start_of(count);
        self.bytes.drain(..freed);
        self.ends.drain(..count);
        self.ends.iter_mut().for_each(|end| *end -= freed);
    }

    /// Removes all values, and frees a buffer that a backlog has made large.
    pub(super) fn clear(&mut self) {
        if self.bytes.capacity() + self.ends.capacity() * OVERHEAD > KEPT_BYTES {
            *self = Self::default();
        }
        self.bytes.clear();
        self.ends.clear();
    }
}
