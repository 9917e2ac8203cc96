//! The wakers of the tasks that wait for a log's durable offset.

use std::collections::BTreeMap;
use std::task::Waker;

use crate::common::types::Offset;
use crate::platform::sync::plain::Mutex;
use crate::ring::wake_each;

/// The tasks that wait for one log's durable offset. An fsync wakes only those whose records it covers.
#[derive(Debug, Default)]
pub(super) struct WaitingTasks {
    /// The wakers, and the number of registrations so far. No waker code runs while this lock is held.
    wakers: Mutex<(BTreeMap<TaskKey, Waker>, u64)>,
}

/// The offset for which a task waits, and the number of its registration.
pub(super) type TaskKey = (Offset, u64);

impl WaitingTasks {
    /// Registers `waker` for the offset `end`. The caller must then check again whether its wait is over.
    pub(super) fn register(&self, end: Offset, waker: Waker) -> TaskKey {
        let (wakers, count) = &mut *self.wakers.lock();
        *count += 1;
        wakers.insert((end, *count), waker);
        (end, *count)
    }

    /// Removes a registration, and returns its waker unless that has been woken.
    pub(super) fn remove(&self, key: TaskKey) -> Option<Waker> {
        self.wakers.lock().0.remove(&key)
    }

    /// Wakes the tasks that wait for an offset up to `end`.
    pub(super) fn wake_up_to(&self, end: Offset) {
        let mut wakers = self.wakers.lock();
        let due = Vec::from_iter(wakers.0.extract_if(..=(end, u64::MAX), |_, _| true).map(|(_, waker)| waker));
        drop(wakers);
        wake_each(due);
    }
}
