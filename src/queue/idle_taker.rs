//! How a call of `take` waits for a job.
//!
//! The takers of equal handles wait in line for appends, so a new job wakes one of them. When that one leaves, it wakes the
//! next. That taker looks for further jobs, and also learns when the delivery that has just begun times out. All other changes
//! of a queue wake every taker.

use std::ops::Deref;
use std::sync::Arc;
use std::task::Waker;

use crate::platform::time::Deadline;
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::{Lines, Shared};
use crate::ring::{Line, Notify, Turn, Waiting, arm_all, park, thread_waker};

/// Whether a taker can be trusted with the only wake-up for a job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wake {
    InTurn,
    /// Every job wakes the taker. This is for a stream, which keeps its pending take while its task does other work.
    #[cfg_attr(not(feature = "stream"), allow(dead_code))]
    Always,
}

/// A taker's places in the lines of a queue's partitions. It keeps them until it is dropped.
pub(super) struct IdleTaker<'a> {
    shared: &'a Shared,
    wake: Wake,
    /// The partitions to which `turns` belong.
    partitions: Option<Lines>,
    turns: Vec<Turn<Appends>>,
}

impl<'a> IdleTaker<'a> {
    pub(super) fn new(shared: &'a Shared, wake: Wake) -> Self {
        Self { shared, wake, partitions: None, turns: Vec::new() }
    }

    /// Returns the registrations that the taker needs besides its places in line.
    pub(super) fn other_waits<'b>(&self, partitions: &'b Lines) -> Vec<Waiting<&'b Notify>>
    where
        'a: 'b,
    {
        match self.wake {
            Wake::InTurn => self.shared.changes().map(Waiting::new).into(),
            Wake::Always => self.shared.notifications(partitions).into_iter().map(Waiting::new).collect(),
        }
    }

    /// Registers a task in the lines of `partitions`, and with `others`. The caller must then look for work again, and keep the
    /// result until it is polled again.
    pub(super) fn arm(&mut self, partitions: &Lines, others: &mut [Waiting<&Notify>], task: &Waker) -> Waker {
        let watched = self.shared.watchdog.watch(task);
        self.join_lines(partitions, &watched);
        arm_all(others, task);
        watched
    }

    fn join_lines(&mut self, partitions: &Lines, waker: &Waker) {
        if self.wake == Wake::InTurn && !self.partitions.as_ref().is_some_and(|known| Arc::ptr_eq(known, partitions)) {
            let turn = |partition: &Arc<_>| Turn::new(Appends(Arc::clone(partition)), Line::of(self.shared));
            self.turns = partitions.iter().map(turn).collect();
            self.partitions = Some(Arc::clone(partitions));
        }
        self.turns.iter_mut().for_each(|turn| turn.arm(waker));
    }

    /// Blocks until `has_news` returns `true`, or the deadline passes.
    pub(super) fn wait(
        &mut self,
        partitions: &Lines,
        others: &mut [Waiting<&Notify>],
        deadline: Deadline,
        has_news: impl Fn() -> bool,
    ) {
        let backoff = &self.shared.idle_backoff;
        let sleep = |_| {
            let waker = thread_waker();
            loop {
                self.join_lines(partitions, &waker);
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

    /// Gives up the places in line, because the taker cannot take a job for now.
    pub(super) fn step_aside(&mut self) {
        self.partitions = None;
        self.turns.clear();
    }
}

/// An owning pointer to the `Notify` of a partition's appends.
struct Appends(Arc<QueuePartition>);

impl Deref for Appends {
    type Target = Notify;

    fn deref(&self) -> &Notify {
        self.0.partition().visibility_notify(Default::default())
    }
}
