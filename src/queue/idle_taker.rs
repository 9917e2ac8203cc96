//! How a call of `take` waits for a job.
//!
//! The takers of equal handles wait in partition for appends, so a new job wakes one of them. When that one leaves, it wakes the
//! next. That taker looks for further jobs, and also learns when the delivery that has just begun times out. All other changes
//! of a queue wake every taker.

use std::task::Waker;

use crate::platform::time::Deadline;
use crate::queue::shared::Shared;
use crate::ring::{Line, Notify, Turn, Waiting, arm_all, park, thread_waker};

/// Whether a taker can be trusted with the only wake-up for a job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wake {
    InTurn,
    /// Every job wakes the taker. This is for a stream, which keeps its pending take while its task does other work.
    #[cfg_attr(not(feature = "stream"), allow(dead_code))]
    Always,
}

/// A taker's place in the partition of a queue. It keeps that until it is dropped.
pub(super) struct IdleTaker<'a> {
    shared: &'a Shared,
    wake: Wake,
    turn: Option<Turn<&'a Notify>>,
}

impl<'a> IdleTaker<'a> {
    pub(super) fn new(shared: &'a Shared, wake: Wake) -> Self {
        Self { shared, wake, turn: None }
    }

    /// Returns the registrations that the taker needs besides its place in partition.
    pub(super) fn other_waits(&self) -> Vec<Waiting<&'a Notify>> {
        match self.wake {
            Wake::InTurn => self.shared.changes().map(Waiting::new).into(),
            Wake::Always => self.shared.notifications().map(Waiting::new).collect(),
        }
    }

    /// Registers a task in the partition, and with `others`. The caller must then look for work again, and keep the result until it
    /// is polled again.
    pub(super) fn arm(&mut self, others: &mut [Waiting<&Notify>], task: &Waker) -> Waker {
        let watched = self.shared.watchdog.watch(task);
        self.join_waiters(&watched);
        arm_all(others, task);
        watched
    }

    fn join_waiters(&mut self, waker: &Waker) {
        if self.wake == Wake::InTurn {
            let join = || Turn::new(self.shared.partitions.appended(), Line::of(self.shared));
            self.turn.get_or_insert_with(join).arm(waker);
        }
    }

    /// Blocks until `has_news` returns `true`, or the deadline passes.
    pub(super) fn wait(&mut self, others: &mut [Waiting<&Notify>], deadline: Deadline, has_news: impl Fn() -> bool) {
        let backoff = &self.shared.idle_backoff;
        let sleep = |_| {
            let waker = thread_waker();
            loop {
                self.join_waiters(&waker);
                arm_all(others, &waker);
                if !has_news() {
                    park(deadline.left()?);
                }
                if has_news() {
                    return Some(());
                }
            }
        };
        backoff.with(|backoff| backoff.wait(deadline, || has_news().then_some(()), sleep));
    }

    /// Gives up the place in partition, because the taker cannot take a job for now.
    pub(super) fn step_aside(&mut self) {
        self.turn = None;
    }
}
