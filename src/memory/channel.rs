//! The state that all handles of a memory topic share.

use std::sync::{Arc, LazyLock, Weak};
use std::task::Waker;

use crate::common::config::WaitStrategy;
use crate::common::types::TopicName;
use crate::platform::blocking::Threads;
use crate::platform::time::Clock;
use crate::platform::timer::Timer;
use crate::platform::watchdog::Watchdog;
use crate::ring::multicast::{ReadError, Reader, Ring, RingConfig};

/// The timer of all watchdogs. It has a thread only while tasks that compete with others are being woken.
static TIMER: LazyLock<Arc<Timer>> =
    LazyLock::new(|| Arc::new(Timer::new("headwater-wake", &Clock::system(), Threads::ALLOWED)));

/// The shared state of a memory topic: its ring buffer, name and wait strategy. Cloning it is cheap.
#[derive(Debug)]
pub(super) struct Channel<T> {
    pub(super) name: TopicName,
    pub(super) ring: Arc<Ring<T>>,
    pub(super) config: RingConfig,
    pub(super) wait: WaitStrategy,
    watchdog: Arc<Watchdog>,
    /// The guard that closes the ring once nothing can send. Only a consumer has none.
    send_guard: Option<Arc<CloseGuard<T>>>,
    /// The guard that closes the ring once nothing can receive, if that ends the channel. A producer has none.
    receive_guard: Option<Arc<CloseGuard<T>>>,
    /// The list of topics that keeps this one open.
    list: Weak<dyn ChannelList>,
}

/// A list that keeps open channels alive.
pub(super) trait ChannelList: Send + Sync {
    /// Removes the channel `name` if it is closed.
    fn remove_closed(&self, name: &TopicName);
}

impl<T> Channel<T> {
    /// Creates the shared state of a new memory topic. Returns `None` if its ring buffer cannot be allocated.
    pub(super) fn new(
        name: TopicName,
        policy: RingConfig,
        wait: WaitStrategy,
        list: Weak<dyn ChannelList>,
    ) -> Option<Self>
    where
        T: Send + 'static,
    {
        let ring = Arc::new(Ring::new(policy)?);
        let guard = || Arc::new(CloseGuard(Arc::clone(&ring)));
        let send_guard = Some(guard());
        let receive_guard = policy.closes_after_readers.then(guard);
        let watched = Arc::downgrade(&ring);
        let watchdog = Watchdog::new(&TIMER, move || {
            if let Some(ring) = watched.upgrade() {
                ring.wake_all_that_can_proceed();
            }
        });
        Some(Self { name, ring, config: policy, wait, watchdog, send_guard, receive_guard, list })
    }

    pub(super) fn for_producer(&self) -> Endpoint<T> {
        Endpoint(Self { receive_guard: None, ..self.clone() })
    }

    pub(super) fn for_consumer(&self) -> Endpoint<T> {
        Endpoint(Self { send_guard: None, ..self.clone() })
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
        Self {
            name: self.name.clone(),
            ring: Arc::clone(&self.ring),
            config: self.config,
            wait: self.wait,
            watchdog: Arc::clone(&self.watchdog),
            send_guard: self.send_guard.clone(),
            receive_guard: self.receive_guard.clone(),
            list: Weak::clone(&self.list),
        }
    }
}

/// A producer's or consumer's share of the channel. Drop it after the writer or reader, whose drop may close the channel.
pub(super) struct Endpoint<T>(pub(super) Channel<T>);

impl<T> Endpoint<T> {
    /// Waits asynchronously until `reader` has a value, and lets it claim up to `max`.
    #[inline]
    pub(super) fn until_ready(&self, reader: &mut Reader<T>, max: u64) -> impl Future<Output = Result<(), ReadError>> {
        let watchdog = &self.0.watchdog;
        reader.wait_async(max, move |task| watchdog.watch(task))
    }

    /// Returns the function that makes the waker with which a producer waits for a slot.
    #[inline]
    pub(super) fn producer_waker(&self) -> impl Fn(&Waker) -> Waker + Copy {
        // A ring has at least two slots, so one producer alone cannot hold up those that come later.
        |task| if self.0.ring.writer_count() > 1 { self.0.watchdog.watch(task) } else { task.clone() }
    }
}

impl<T> Drop for Endpoint<T> {
    fn drop(&mut self) {
        self.0.unlist_if_closed();
    }
}

/// A guard that closes a memory topic's ring buffer when dropped. The broker and the topic's handles share one with the
/// producers, and another with the consumers. So neither side waits for one that can never come.
#[derive(Debug)]
struct CloseGuard<T>(Arc<Ring<T>>);

impl<T> Drop for CloseGuard<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}
