//! Helpers for the tests of memory topics: topics that outlive their broker, values that count their drops, manual
//! polling of futures, and a check that a thread is asleep.

use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use headwater::Broker;
use headwater::memory::{Builder, Consumer, Topic};

use crate::support::{TEST_TIMEOUT, wait_until};

pub(crate) fn broker() -> Broker {
    Broker::in_memory().expect("a broker")
}

/// Returns a builder for a topic on a new broker.
pub(crate) fn new_topic<T: Send + Sync + 'static>() -> Builder<T> {
    broker().memory_topic("t")
}

pub(crate) fn topic<T: Send + Sync + 'static>(capacity: usize) -> Topic<T> {
    new_topic().capacity(capacity).create().expect("a topic")
}

/// Returns the values that the consumer can receive without waiting.
#[track_caller]
pub(crate) fn drain<T: Clone + Sync>(consumer: &mut Consumer<T>) -> Vec<T> {
    consumer.try_iter().map(|value| value.expect("nothing was missed")).collect()
}

/// Reads until the topic is closed. Returns the values, and the number of values missed.
pub(crate) fn read_to_end<T: Clone + Sync>(consumer: &mut Consumer<T>) -> (Vec<T>, u64) {
    let (mut values, mut missed) = (Vec::new(), 0);
    for value in consumer.iter() {
        match value {
            Ok(value) => values.push(value),
            Err(lagged) => missed += lagged.missed,
        }
    }
    (values, missed)
}

/// Polls a future once, and drops it.
pub(crate) fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Factory of `TrackedValue`s. It counts the live ones, and can make their `drop` or `clone` panic.
#[derive(Clone, Default)]
pub(crate) struct DropTracker(Arc<TrackerState>);

#[derive(Default)]
struct TrackerState {
    alive: AtomicI64,
    clones_panic: AtomicBool,
}

/// A value that its `DropTracker` counts while it is alive.
pub(crate) struct TrackedValue {
    pub(crate) number: u64,
    panics_on_drop: bool,
    tracker: DropTracker,
}

impl DropTracker {
    pub(crate) fn value(&self, number: u64) -> TrackedValue {
        self.0.alive.fetch_add(1, Ordering::SeqCst);
        TrackedValue { number, panics_on_drop: false, tracker: self.clone() }
    }

    /// Returns a value whose `drop` panics.
    pub(crate) fn panicking_value(&self, number: u64) -> TrackedValue {
        let mut load = self.value(number);
        load.panics_on_drop = true;
        load
    }

    /// Returns the number of values that were created and not dropped. A double drop can make it negative.
    pub(crate) fn alive(&self) -> i64 {
        self.0.alive.load(Ordering::SeqCst)
    }

    /// Makes the next `clone` of a value panic.
    pub(crate) fn panic_on_next_clone(&self) {
        self.0.clones_panic.store(true, Ordering::SeqCst);
    }
}

impl Clone for TrackedValue {
    /// Returns a clone that does not panic on drop, even if the original does.
    fn clone(&self) -> Self {
        assert!(!self.tracker.0.clones_panic.swap(false, Ordering::SeqCst), "a clone that panics");
        self.tracker.value(self.number)
    }
}

impl Drop for TrackedValue {
    fn drop(&mut self) {
        self.tracker.0.alive.fetch_sub(1, Ordering::SeqCst);
        assert!(!self.panics_on_drop, "a drop that panics");
    }
}

/// Asserts that `act` panics with a message that contains `words`.
#[track_caller]
pub(crate) fn expect_panic<R>(words: &str, act: impl FnOnce() -> R) {
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(act())));
    let panic = outcome.expect_err("it panics");
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned()).expect("a string payload");
    assert!(text.contains(words), "it panicked with {text:?}");
}

/// Runs `act` on a new thread and returns when that thread is asleep. Without `/proc`, waits for `SHORT_TIMEOUT`
/// instead.
#[track_caller]
pub(crate) fn spawn_asleep<R: Send + 'static>(act: impl FnOnce() -> R + Send + 'static) -> JoinHandle<R> {
    let (tell, told) = mpsc::channel();
    let thread = thread::spawn(move || {
        tell.send(std::fs::read_link("/proc/thread-self").ok()).expect("the test is receiving");
        act()
    });
    let own = told.recv_timeout(TEST_TIMEOUT).expect("the thread starts");
    match own {
        Some(own) => {
            let stat = Path::new("/proc").join(own).join("stat");
            wait_until("the thread sleeps", || {
                let stat = std::fs::read_to_string(&stat).unwrap_or_default();
                // The state follows the thread name, which is in parentheses and may contain parentheses itself.
                stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('S'))
            });
        }
        None => thread::sleep(SHORT_TIMEOUT),
    }
    thread
}

/// Timeout for waits that are expected to time out.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_millis(5);
