//! Group commit: one fsync serves every thread that is waiting for it.
//!
//! One waiter becomes the leader and fsyncs everything appended so far. Threads that arrive during the fsync form the next
//! group.
//!
//! The next fsync starts once the threads of the previous group have returned. Otherwise the writers would split into two
//! alternating groups, each waiting for the other's fsync. The last thread to return leads, because it is already running.
//! The first one is the *timekeeper*: it leads if the others do not return in time.
//!
//! A task cannot lead. It is counted like a thread, and a background thread joins the group on its behalf.

use std::time::Duration;

use crate::platform::broadcast::Broadcast;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::platform::sync::{AtomicUsize, Ordering, yield_now};
use crate::platform::time::{Clock, Deadline};

/// The maximum time for which an fsync waits for threads to join. This is enough for a thread that was just woken to append
/// again, so it need not grow on a slow disk.
const GATHERING_MAX: Duration = Duration::from_micros(500);
/// The number of threads from which a group is large. The timekeeper of a smaller one yields instead of sleeping, because a
/// timer is less precise than its wait is long.
const LARGE_FROM: usize = 5;
/// The shortest wait for which tasks are gathered. Waking their leader takes about this long, so on a faster disk two alternating
/// groups of tasks do better.
const TASKS_GATHERING_MIN: Duration = Duration::from_micros(150);

/// The election of one leader at a time among the threads that wait for an fsync.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    /// The lock is never held during I/O.
    state: Mutex<State>,
    /// Wakes the sleeping threads when a leader or a timekeeper steps down.
    stepped_down: Broadcast,
    /// The number of threads that have been woken and have not run yet.
    waking: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    has_leader: bool,
    /// Whether a thread will start the next fsync if the expected ones do not arrive.
    has_timekeeper: bool,
    /// The number of fsyncs that have begun.
    round: u64,
    /// The number of threads that sleep in `stepped_down`.
    sleeping: usize,
    /// The number of threads and tasks that have started to wait since the last fsync began.
    waiting: usize,
    /// The number of threads and tasks that the next fsync waits for. It is the number that were waiting when the last fsync
    /// ended, including those whose records that fsync covered.
    expected_waiters: usize,
    /// How long the next fsync waits for threads that may not return: half the duration of the last one.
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
    /// Waits until `outcome` returns a value, or until this thread becomes the leader, and then calls `lead`. `outcome` may run
    /// under the group's lock.
    pub(super) fn join<T, L>(
        &self,
        clock: &Clock,
        outcome: impl Fn() -> Option<T>,
        lead: impl FnOnce() -> L,
    ) -> Turn<T, L> {
        let mut done = None;
        let mut is_done = || {
            done = outcome();
            done.is_some()
        };
        let Some(served) = self.wait_to_lead(&mut is_done) else {
            return Turn::Done(done.expect("only an outcome ends the wait of a follower"));
        };
        let _leading = LeaderGuard(self);
        let begun = clock.uptime();
        let led = lead();
        self.note_round(served, clock.uptime().saturating_sub(begun));
        Turn::Led(led)
    }

    /// Returns the number of waiters that this thread serves as their leader, or `None` once `is_done`. With `dyn`, all callers
    /// share one copy.
    fn wait_to_lead(&self, is_done: &mut dyn FnMut() -> bool) -> Option<usize> {
        let mut state = self.state.lock();
        let mut is_counted = false;
        let mut is_due = false;
        loop {
            if is_done() {
                if is_due {
                    // The others rely on this timekeeper, so one of them must take over.
                    state.has_timekeeper = false;
                    self.wake(state);
                }
                return None;
            }
            state.waiting += usize::from(!std::mem::replace(&mut is_counted, true));
            if !state.has_leader && (is_due || state.waiting >= state.expected_waiters) {
                break;
            }
            if !state.has_leader && !state.has_timekeeper {
                (state, is_due) = self.keep_time(state);
                continue;
            }
            self.sleep(state, None);
            // Usually the wait is over, and all woken threads would contend for the lock.
            if is_done() {
                return None;
            }
            state = self.state.lock();
        }
        state.has_leader = true;
        state.has_timekeeper = false;
        state.round += 1;
        Some(std::mem::take(&mut state.waiting))
    }

    /// Sets how many waiters the next leader expects, and how long it waits for them.
    fn note_round(&self, served: usize, took: Duration) {
        let mut state = self.state.lock();
        state.expected_waiters = served + state.waiting;
        state.gather_timeout = GATHERING_MAX.min(took / 2);
    }

    /// Counts a task that waits for the next fsync. The caller must make sure that a thread joins the group.
    pub(super) fn add_task(&self) {
        let mut state = self.state.lock();
        if state.gather_timeout >= TASKS_GATHERING_MIN {
            state.waiting += 1;
            if state.has_timekeeper && state.waiting == state.expected_waiters {
                self.wake(state);
            }
        }
    }

    /// Waits until another thread has started the next fsync, or until it is due. Returns whether it is due.
    ///
    /// It is due when the last task has returned. It is also due after `gather_timeout`, but not while threads of the
    /// previous group are still waiting for a core.
    fn keep_time<'a>(&'a self, mut state: MutexGuard<'a, State>) -> (MutexGuard<'a, State>, bool) {
        let round = state.round;
        let timeout = state.gather_timeout;
        // Use the system clock, because the log's clock may be a manual one.
        let soon = Deadline::after(timeout);
        let latest = Deadline::after(GATHERING_MAX.max(timeout));
        state.has_timekeeper = true;
        while state.round == round {
            // Relaxed: only a hint.
            let deadline = if self.waking.load(Ordering::Relaxed) > 0 && !timeout.is_zero() { latest } else { soon };
            if deadline.left().is_none() || state.waiting >= state.expected_waiters {
                return (state, true);
            }
            if state.expected_waiters >= LARGE_FROM {
                self.sleep(state, Some(timeout));
            } else {
                drop(state);
                yield_now();
            }
            state = self.state.lock();
        }
        (state, false)
    }

    /// Releases the lock, and blocks until [`wake`](Self::wake) is called or `timeout` passes. It may also return earlier.
    fn sleep(&self, mut state: MutexGuard<'_, State>, timeout: Option<Duration>) {
        state.sleeping += 1;
        let seen = self.stepped_down.count();
        drop(state);
        self.stepped_down.wait(seen, timeout);
        if self.stepped_down.count() == seen {
            let mut state = self.state.lock();
            if self.stepped_down.count() == seen {
                state.sleeping -= 1;
                return;
            }
        }
        // Relaxed: `wake` has added this thread before it changed the count.
        self.waking.fetch_sub(1, Ordering::Relaxed);
    }

    fn wake(&self, mut state: MutexGuard<'_, State>) {
        if state.sleeping > 0 {
            // Relaxed: published by the change of the count.
            self.waking.fetch_add(std::mem::take(&mut state.sleeping), Ordering::Relaxed);
            self.stepped_down.advance();
            drop(state);
            self.stepped_down.wake_all();
        }
    }

    /// Makes the waiting threads check their outcome again.
    pub(super) fn wake_all(&self) {
        self.wake(self.state.lock());
    }

    /// Blocks until no thread is leading.
    pub(super) fn wait_for_leader(&self) {
        while let state = self.state.lock()
            && state.has_leader
        {
            self.sleep(state, None);
        }
    }
}

/// A guard that lets another thread lead when it is dropped, including during a panic.
struct LeaderGuard<'a>(&'a GroupCommit);

impl Drop for LeaderGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.has_leader = false;
        self.0.wake(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::Timestamp;

    #[test]
    fn leader_waits_for_previous_group_to_return() {
        let group = GroupCommit::default();
        let clock = Clock::manual(Timestamp(0));
        let syncs = Mutex::new(0);
        {
            // Simulate a previous group of two, with a timeout that the test never reaches.
            let mut state = group.state.lock();
            state.expected_waiters = 2;
            state.gather_timeout = Duration::from_secs(600);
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

    #[test]
    fn leader_waits_for_tasks_only_on_a_slow_disk() {
        let group = GroupCommit::default();
        let clock = Clock::manual(Timestamp(0));
        group.add_task();
        let mut state = group.state.lock();
        assert_eq!(state.waiting, 0);
        state.expected_waiters = 8;
        state.gather_timeout = Duration::from_secs(600);
        drop(state);
        std::thread::scope(|scope| {
            scope.spawn(|| group.join(&clock, || None::<()>, || ()));
            while !group.state.lock().has_timekeeper {
                yield_now();
            }
            (0..6).for_each(|_| group.add_task());
            assert_eq!(group.state.lock().round, 0, "the leader did not wait for the last task");
            group.add_task();
        });
        assert_eq!(group.state.lock().expected_waiters, 8);
    }

    #[test]
    fn waiter_leads_if_the_timekeeper_needs_no_fsync_any_more() {
        for expected in [3, LARGE_FROM] {
            let group = GroupCommit::default();
            let clock = Clock::manual(Timestamp(0));
            let is_served = Mutex::new(false);
            let mut state = group.state.lock();
            state.expected_waiters = expected;
            state.gather_timeout = Duration::from_millis(200);
            drop(state);
            let (sender, led) = std::sync::mpsc::channel();
            std::thread::scope(|scope| {
                scope.spawn(|| group.join(&clock, || is_served.lock().then_some(()), || ()));
                while group.state.lock().round == 0 && !group.state.lock().has_timekeeper {
                    yield_now();
                }
                *is_served.lock() = true;
                scope.spawn(|| group.join(&clock, || None::<()>, || sender.send(())));
                let led = led.recv_timeout(Duration::from_secs(60));
                // Ends the thread if it is stuck.
                group.state.lock().expected_waiters = 0;
                group.wake_all();
                assert!(led.is_ok(), "the second thread never led");
            });
            assert_eq!((group.state.lock().sleeping, group.waking.load(Ordering::Relaxed)), (0, 0));
        }
    }
}
