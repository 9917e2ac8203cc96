//! Group commit: one fsync serves every thread that is waiting for it.
//!
//! The first waiter becomes the leader and fsyncs everything appended so far. Threads that arrive during the fsync form
//! the next group, and one of them leads it. No timer or background thread is needed. Before its fsync, a leader
//! briefly waits for the threads of the previous group to return. Otherwise the writers would split into two
//! alternating groups, each waiting for the other's fsync.

use std::time::Duration;

use crate::platform::sync::plain::{Condvar, Mutex};
use crate::platform::sync::yield_now;
use crate::platform::time::{Clock, Deadline};

/// The maximum time that a leader waits for other threads to join before it starts the fsync. This is enough for a
/// thread that was just woken to append again, so it need not grow on a slow disk.
const GATHERING_MAX: Duration = Duration::from_micros(500);

/// The election of one leader at a time among the threads that wait for an fsync.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The lock is never held during I/O.
    state: Mutex<State>,
    /// Wakes the threads that wait for the current leader.
    leader_done: Condvar,
}

#[derive(Debug, Default)]
struct State {
    has_leader: bool,
    /// The number of threads that have started to wait since the last fsync began.
    waiting: usize,
    /// The number of threads that the next leader waits for. It is the number that were waiting when the last fsync
    /// ended, including those whose records that fsync covered.
    expected_waiters: usize,
    /// How long the next leader waits for other threads to join: half the duration of the last fsync, up to
    /// `GATHERING_MAX`.
    gather_timeout: Duration,
}

/// The way in which a thread's [turn](GroupCommit::join) ended.
pub(super) enum Turn<T, L> {
    /// The wait is over, with this outcome.
    Done(T),
    /// The thread was the leader, and its fsync had this result.
    Led(L),
}

impl GroupCommit {
    /// Waits until `outcome` returns a value, or until no other thread is leading. In that case this thread becomes the
    /// leader and calls `lead`. `outcome` runs under the group's lock.
    pub(super) fn join<T, L>(
        &self,
        clock: &Clock,
        outcome: impl Fn() -> Option<T>,
        lead: impl FnOnce() -> L,
    ) -> Turn<T, L> {
        let mut state = self.state.lock();
        let mut is_counted = false;
        loop {
            if let Some(outcome) = outcome() {
                return Turn::Done(outcome);
            }
            state.waiting += usize::from(!std::mem::replace(&mut is_counted, true));
            if !state.has_leader {
                break;
            }
            self.leader_done.wait(&mut state);
        }
        state.has_leader = true;
        drop(state);
        let _leading = LeaderGuard(self);
        let served = self.gather();
        let begun = clock.uptime();
        let led = lead();
        let took = clock.uptime().saturating_sub(begun);
        let mut state = self.state.lock();
        (state.expected_waiters, state.gather_timeout) = (served + state.waiting, GATHERING_MAX.min(took / 2));
        Turn::Led(led)
    }

    /// Waits up to `gather_timeout` for the threads that shared the previous fsync to append and wait again. Returns
    /// the number of threads that are now waiting. The next fsync covers the records of all of them.
    fn gather(&self) -> usize {
        // Use the system clock, because the log's clock may be a manual one.
        let deadline = Deadline::after(self.state.lock().gather_timeout);
        loop {
            {
                let mut state = self.state.lock();
                if state.waiting >= state.expected_waiters || deadline.left().is_none() {
                    return std::mem::take(&mut state.waiting);
                }
            }
            yield_now();
        }
    }

    /// Makes all waiting threads check their outcome again.
    pub(super) fn wake_all(&self) {
        drop(self.state.lock());
        self.leader_done.notify_all();
    }

    /// Blocks until no thread is leading.
    pub(super) fn wait_for_leader(&self) {
        let mut state = self.state.lock();
        while state.has_leader {
            self.leader_done.wait(&mut state);
        }
    }
}

/// A guard that lets another thread lead when it is dropped, including during a panic.
struct LeaderGuard<'a>(&'a GroupCommit);

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().has_leader = false;
        self.0.leader_done.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::Timestamp;

    #[test]
    fn leader_waits_for_previous_group_to_return() {
        let (group, clock, syncs) = (GroupCommit::default(), Clock::manual(Timestamp(0)), Mutex::new(0));
        {
            // Simulate a previous group of two, with a timeout that the test never reaches.
            let mut state = group.state.lock();
            (state.expected_waiters, state.gather_timeout) = (2, Duration::from_secs(600));
        }
        let join = || group.join(&clock, || (*syncs.lock() > 0).then_some(()), || *syncs.lock() += 1);
        std::thread::scope(|scope| {
            scope.spawn(join);
            while group.state.lock().waiting == 0 && *syncs.lock() == 0 {
                yield_now();
            }
            assert_eq!(*syncs.lock(), 0, "the leader did not wait for the second thread");
            join();
        });
        assert_eq!((*syncs.lock(), group.state.lock().expected_waiters), (1, 2), "one sync for both");
    }
}
