//! Consecutive encoded values in one buffer.

use std::time::Duration;

/// The bytes that count against the limit for each value, besides its own.
const OVERHEAD: usize = 16;

/// Returns what `value` counts against the limit.
#[inline]
pub(super) fn size_of(value: &[u8]) -> usize {
    value.len() + OVERHEAD
}

#[derive(Default)]
pub(super) struct Values {
    bytes: Vec<u8>,
    /// A value has less than 2 GiB, and none is added to more than a batch of 32 MiB.
    ends: Vec<u32>,
    /// The uptime at which the first was sent.
    pub(super) since: Duration,
}

impl Values {
    /// Creates a buffer with room for `len` values that count with `size`.
    pub(super) fn with_capacity(len: usize, size: usize) -> Self {
        Self { bytes: Vec::with_capacity(size - len * OVERHEAD), ends: Vec::with_capacity(len), since: Duration::ZERO }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)?;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        Some(&self.bytes[start as usize..end as usize])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..).map_while(|index| self.get(index))
    }

    /// Returns what all values count against the limit.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.bytes.len() + self.len() * OVERHEAD
    }

    /// Adds a value. The buffer does not grow beyond `limit` unless it has to.
    #[inline]
    pub(super) fn push(&mut self, value: &[u8], limit: usize) {
        let needed = self.bytes.len() + value.len();
        if needed > self.bytes.capacity() {
            self.bytes.reserve_exact(needed.max(limit.min(2 * needed)) - self.bytes.len());
        }
        self.bytes.extend_from_slice(value);
        self.ends.push(needed as u32);
    }

    /// Frees the unused part of the buffer if that is large.
    pub(super) fn trim(&mut self) {
        if self.bytes.capacity() > self.size() + self.size() / 8 {
            self.bytes.shrink_to_fit();
        }
    }

    /// Removes all values, and keeps a buffer of up to `limit` bytes.
    pub(super) fn clear(&mut self, limit: usize) {
        self.bytes.clear();
        self.bytes.shrink_to(limit);
        self.ends.clear();
    }
}
