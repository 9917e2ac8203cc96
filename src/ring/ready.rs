//! A set of sources that have changed, so that a reader of many sources need not look at the quiet ones.
//!
//! The reader registers a [marking waker](ReadySet::marker) with a source's [`Notify`], checks the source once more, and then
//! ignores it until its number comes out of [`ReadySet::take`].

use std::sync::Arc;
use std::task::{Wake, Waker};

use crate::platform::sync::{AtomicBool, Mutex, Ordering};
use crate::ring::notify::Notify;

/// The numbers of the sources that have changed since the reader last asked.
pub(crate) struct ReadySet {
    /// No other lock is taken while this one is held.
    marked: Mutex<Vec<usize>>,
    /// Whether `marked` has a number. It is only stored with the lock.
    has_marks: AtomicBool,
    changed: Notify,
}

impl ReadySet {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { marked: Mutex::default(), has_marks: AtomicBool::new(false), changed: Notify::new() })
    }

    /// Returns a waker that marks `source` and wakes the reader.
    pub(crate) fn marker(self: &Arc<Self>, source: usize) -> Waker {
        Waker::from(Arc::new(Marker { set: Arc::clone(self), source, wakes_reader: true }))
    }

    /// Returns a waker that only marks `source`. It runs no user code, so it may be woken under a lock.
    pub(crate) fn silent_marker(self: &Arc<Self>, source: usize) -> Waker {
        Waker::from(Arc::new(Marker { set: Arc::clone(self), source, wakes_reader: false }))
    }

    /// Returns the notifier on which the reader waits until the set [has marks](Self::has_marks).
    pub(crate) fn changed(&self) -> &Notify {
        &self.changed
    }

    #[inline]
    pub(crate) fn has_marks(&self) -> bool {
        // Relaxed: a waiter is ordered by the fences of `changed`, and any other reader by its knowledge of the change.
        self.has_marks.load(Ordering::Relaxed)
    }

    /// Moves the marked numbers into `sources`. A number can occur more than once.
    pub(crate) fn take(&self, sources: &mut impl Extend<usize>) {
        if self.has_marks() {
            let mut marked = self.marked.lock();
            self.has_marks.store(false, Ordering::Relaxed); // Relaxed: ordered by the lock.
            sources.extend(marked.drain(..));
        }
    }
}

struct Marker {
    set: Arc<ReadySet>,
    source: usize,
    wakes_reader: bool,
}

impl Wake for Marker {
    fn wake(self: Arc<Self>) {
        let mut marked = self.set.marked.lock();
        marked.push(self.source);
        self.set.has_marks.store(true, Ordering::Relaxed); // Relaxed: see `ReadySet::has_marks`.
        drop(marked);
        if self.wakes_reader {
            self.set.changed.notify_all();
        }
    }
}
