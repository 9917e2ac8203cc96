//! A list with one element per shard, which grows while other threads hold references to its elements.

use std::ops::Index;
use std::sync::OnceLock;

use crate::common::shard_layout::SHARDS_MAX;
use crate::platform::sync::{AtomicUsize, Ordering};

/// A list of at most [`SHARDS_MAX`] elements, to which one thread at a time appends.
#[derive(Debug)]
pub(crate) struct AppendOnly<T> {
    slots: Box<[OnceLock<Box<T>>]>,
    len: AtomicUsize,
}

impl<T> Default for AppendOnly<T> {
    fn default() -> Self {
        Self { slots: (0..SHARDS_MAX).map(|_| OnceLock::new()).collect(), len: AtomicUsize::new(0) }
    }
}

impl<T> AppendOnly<T> {
    /// Appends `values`. They count towards the length only once all of them are there.
    pub(crate) fn extend(&self, values: impl IntoIterator<Item = T>) {
        let mut len = self.len();
        for value in values {
            assert!(self.slots[len].set(Box::new(value)).is_ok(), "element {len} was appended twice");
            len += 1;
        }
        // Release: pairs with the Acquire in `len`.
        self.len.store(len, Ordering::Release);
    }

    pub(crate) fn len(&self) -> usize {
        // Acquire: pairs with the Release in `extend`, so the elements below the length are set.
        self.len.load(Ordering::Acquire)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        self.slots[..self.len()].get(index)?.get().map(Box::as_ref)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        (0..self.len()).map(|index| &self[index])
    }
}

impl<T> Index<usize> for AppendOnly<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        self.get(index).unwrap_or_else(|| panic!("index {index} is beyond the length {}", self.len()))
    }
}
