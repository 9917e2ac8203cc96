//! The state that all handles of a memory topic or queue share.

use std::sync::{Arc, Weak};

use crate::common::config::WaitStrategy;
use crate::common::types::TopicName;
use crate::ring::multicast::{Ring, RingConfig};

/// The shared state of a memory topic or queue: its ring buffer, name and wait strategy. Cloning it is cheap.
#[derive(Debug)]
pub(super) struct Channel<T> {
    pub(super) name: TopicName,
    pub(super) ring: Arc<Ring<T>>,
    pub(super) config: RingConfig,
    pub(super) wait: WaitStrategy,
    pub(super) close_guard: Arc<CloseGuard<T>>,
    /// The list of topics that keeps this one open.
    list: Weak<dyn ChannelList>,
}

/// A list that keeps open channels alive.
pub(super) trait ChannelList: Send + Sync {
    /// Removes the channel `name` if it is closed.
    fn remove_closed(&self, name: &TopicName);
}

impl<T> Channel<T> {
    /// Creates the shared state of a new memory topic or queue. Returns `None` if its ring buffer cannot be allocated.
    pub(super) fn new(
        name: TopicName,
        policy: RingConfig,
        wait: WaitStrategy,
        list: Weak<dyn ChannelList>,
    ) -> Option<Self> {
        let ring = Arc::new(Ring::new(policy)?);
        let source = Arc::new(CloseGuard(Arc::clone(&ring)));
        Some(Self { name, ring, config: policy, wait, close_guard: source, list })
    }

    /// Takes a closed channel off its list, so that its slots and values are freed with its last handle.
    pub(super) fn unlist_if_closed(&self) {
        if self.ring.is_closed() {
            self.list.upgrade().iter().for_each(|list| list.remove_closed(&self.name));
        }
    }

    pub(super) fn capacity(&self) -> usize {
        usize::try_from(self.ring.capacity()).expect("the capacity of an allocated ring fits in usize")
    }
}

impl<T> Clone for Channel<T> {
    fn clone(&self) -> Self {
        let (ring, source) = (Arc::clone(&self.ring), Arc::clone(&self.close_guard));
        Self {
            name: self.name.clone(),
            ring,
            config: self.config,
            wait: self.wait,
            close_guard: source,
            list: Weak::clone(&self.list),
        }
    }
}

/// A guard that closes a memory topic's ring buffer when dropped. Topic handles, producers and the broker share one
/// guard, so the topic closes once none of them is left. Consumers therefore never wait for a value that cannot be
/// sent.
#[derive(Debug)]
pub(super) struct CloseGuard<T>(Arc<Ring<T>>);

impl<T> Drop for CloseGuard<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}
