//! The deadlines of a worker: the time limit of each job, and that of stopping.

use std::sync::Arc;
use std::time::Duration;

use crate::platform::time::Clock;
use crate::platform::timer::{Timed, Timer};
use crate::ring::stop::StopHandle;

/// A deadline on the broker's clock. Dropping it cancels it.
pub(super) struct Alarm<'a> {
    timer: &'a Timer,
    target: Arc<Target>,
}

struct Target {
    clock: Clock,
    due: Duration,
    rung: StopHandle,
    report: Box<dyn Fn() + Send + Sync>,
}

impl Timed for Target {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        // A manual clock fires every target whenever it moves.
        if self.clock.uptime() < self.due {
            return Some(self.due);
        }
        (self.report)();
        self.rung.stop();
        None
    }
}

impl<'a> Alarm<'a> {
    /// Sets an alarm that calls `report` after `delay`. `timer` must run on `clock`.
    pub(super) fn set(
        timer: &'a Timer,
        clock: &Clock,
        delay: Duration,
        report: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let due = timer.due_in(delay);
        let rung = StopHandle::new();
        let target = Arc::new(Target { clock: clock.clone(), due, rung, report: Box::new(report) });
        timer.at(due, &target);
        Self { timer, target }
    }

    /// Returns the signal that is used at the deadline.
    pub(super) fn signal(&self) -> &StopHandle {
        &self.target.rung
    }
}

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        self.timer.cancel(&self.target);
    }
}
