//! A ring with its topic's name: what the handles of a topic share.

use std::sync::Arc;

use crate::common::config::WaitStrategy;
use crate::common::types::TopicName;
use crate::ring::multicast::{Policy, Ring};

/// Cheap to clone.
#[derive(Debug)]
pub(super) struct Channel<T> {
    pub(super) name: TopicName,
    pub(super) ring: Arc<Ring<T>>,
    pub(super) wait: WaitStrategy,
    pub(super) source: Arc<Source<T>>,
}

impl<T> Channel<T> {
    /// `None` if there is not so much memory.
    pub(super) fn new(name: TopicName, policy: Policy, wait: WaitStrategy) -> Option<Self> {
        let ring = Arc::new(Ring::new(policy)?);
        let source = Arc::new(Source(Arc::clone(&ring)));
        Some(Self { name, ring, wait, source })
    }

    pub(super) fn capacity(&self) -> usize {
        usize::try_from(self.ring.capacity()).expect("a ring lies in memory")
    }
}

impl<T> Clone for Channel<T> {
    fn clone(&self) -> Self {
        let (ring, source) = (Arc::clone(&self.ring), Arc::clone(&self.source));
        Self { name: self.name.clone(), ring, wait: self.wait, source }
    }
}

/// Held by everybody through whom a value may still come: topics, producers, and the broker. The last one closes the
/// ring, so that nobody waits for what cannot come.
#[derive(Debug)]
pub(super) struct Source<T>(Arc<Ring<T>>);

impl<T> Drop for Source<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}
