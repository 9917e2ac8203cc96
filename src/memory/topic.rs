//! The handle of a memory topic.

use std::fmt;

use crate::common::types::TopicName;
use crate::memory::channel::Channel;
use crate::memory::metrics::Metrics;

/// A handle to a memory topic. It is cheap to clone and usable from any thread. The [module
/// documentation](crate::memory) describes its guarantees.
///
/// Create one with [`Broker::memory_topic`](crate::Broker::memory_topic). Unless it is closed, the topic stays open as
/// long as its broker, a handle or a producer exists.
pub struct Topic<T>(pub(super) Channel<T>);

impl<T> Topic<T> {
    /// Returns the name of the topic.
    pub fn name(&self) -> &TopicName {
        &self.0.name
    }

    /// Returns the number of values that the topic can hold, which is a power of two.
    pub fn capacity(&self) -> usize {
        self.0.capacity()
    }

    /// Closes the topic. Later sends fail, but consumers can still read the remaining values. Blocked producers and
    /// consumers wake up, and the name can be reused.
    pub fn close(&self) {
        self.0.ring.close();
        self.0.unlist_if_closed();
    }

    /// Returns whether the topic is closed.
    pub fn is_closed(&self) -> bool {
        self.0.ring.is_closed()
    }

    /// Returns the current metrics of the topic. This briefly takes an internal lock, so it can delay consumers that join
    /// or leave, and producers that find the topic full.
    pub fn metrics(&self) -> Metrics {
        self.0.metrics()
    }
}

impl<T> Clone for Topic<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> fmt::Debug for Topic<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("memory::Topic").field("name", self.name()).field("ring", &self.0.ring).finish()
    }
}
