//! The timer: calls its targets at their deadlines, on a thread that runs only while there are deadlines.
//!
//! Deadlines are uptimes of the timer's [`Clock`]. A thread cannot sleep until a manual clock reaches some time, so
//! [`Clock::advance`] fires every scheduled target instead, on the caller's thread. That also works in a simulation,
//! which allows no threads.
//!
//! The targets of one timer run one after another. A target that does I/O therefore needs a timer of its own.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::platform::blocking::Threads;
use crate::platform::fs::fork::Process;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, ClockObserver, Deadline};

/// How long a thread without deadlines waits for one before it exits.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The target of a [`Timer`].
pub(crate) trait Timed: Send + Sync {
    /// Does the work that is due, and returns the uptime at which to be called again, if any.
    ///
    /// The timer holds no lock during the call. The call may come before the deadline if the broker closes or the clock is
    /// manual. With a manual clock, it may also come on several threads at once.
    fn fire(self: Arc<Self>) -> Option<Duration>;
}

/// A set of deadlines, at most one per target. It keeps no target alive, and its thread exits when it is dropped.
pub(crate) struct Timer(Arc<Shared>);

/// The timers of one broker.
#[derive(Debug)]
pub(crate) struct Timers {
    threads: Threads,
    /// The timers, or `None` after the close.
    open: Mutex<Option<Vec<Weak<Shared>>>>,
}

impl Timers {
    pub(crate) fn new(threads: Threads) -> Self {
        Self { threads, open: Mutex::new(Some(Vec::new())) }
    }

    /// Creates a timer like [`Timer::new`].
    pub(crate) fn create(&self, name: &'static str, clock: &Clock) -> Timer {
        let timer = Timer::new(name, clock, self.threads);
        match &mut *self.open.lock() {
            Some(timers) => {
                timers.retain(|timer| timer.strong_count() > 0);
                timers.push(Arc::downgrade(&timer.0));
            }
            None => timer.0.schedule.lock().is_closed = true,
        }
        timer
    }

    /// Fires every scheduled target one last time, without waiting for it, so that no task is left asleep. From then on,
    /// a timer has a thread only while it has a deadline, and ignores the deadlines that its targets return.
    pub(crate) fn close(&self) {
        let timers = self.open.lock().take();
        for timer in timers.iter().flatten().filter_map(Weak::upgrade) {
            let mut schedule = timer.schedule.lock();
            schedule.is_closed = true;
            let targets = Vec::from_iter(schedule.targets.values().cloned());
            targets.into_iter().for_each(|target| _ = schedule.insert(Duration::ZERO, target));
            schedule.thread.iter().for_each(|(_, thread)| thread.unpark());
        }
    }
}

struct Shared {
    name: &'static str,
    clock: Clock,
    threads: Threads,
    /// No target is called and no other lock is taken while this lock is held.
    schedule: Mutex<Schedule>,
}

/// A deadline, and a serial number that keeps equal deadlines in the order in which they were set.
type Slot = (Duration, u64);

#[derive(Default)]
struct Schedule {
    targets: SortedMap<Slot, Weak<dyn Timed>>,
    /// The slot of each target, by address. The `Weak` in `targets` keeps the address from being reused.
    slots: SortedMap<usize, Slot>,
    serial: u64,
    /// The timer's thread and the process that started it. A forked child must start its own.
    thread: Option<(Process, Thread)>,
    /// Set by [`Timers::close`].
    is_closed: bool,
}

impl Timer {
    /// Creates a timer whose thread is called `name`. For deadlines in real time, pass [`Clock::system`].
    pub(crate) fn new(name: &'static str, clock: &Clock, threads: Threads) -> Self {
        let shared = Arc::new(Shared { name, clock: clock.clone(), threads, schedule: Mutex::default() });
        clock.watch(Arc::<Shared>::downgrade(&shared));
        Self(shared)
    }

    /// Fires `target` once the clock's uptime has reached `due`. If the target already has a deadline, the earlier one
    /// counts. The target is never called from within this method, so the caller may hold locks.
    ///
    /// Returns `false` if nothing will fire the target, because a thread is not allowed or cannot be started.
    pub(crate) fn at<T: Timed + 'static>(&self, due: Duration, target: &Arc<T>) -> bool {
        self.0.set(due, Arc::<T>::downgrade(target))
    }

    /// Fires `target` after `delay`; see [`at`](Self::at).
    pub(crate) fn after<T: Timed + 'static>(&self, delay: Duration, target: &Arc<T>) -> bool {
        self.at(self.due_in(delay), target)
    }

    /// Removes the deadline of `target`, if it has one.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn cancel<T: Timed>(&self, target: &Arc<T>) {
        let mut schedule = self.0.schedule.lock();
        if let Some(slot) = schedule.slots.remove(&Arc::as_ptr(target).addr()) {
            schedule.targets.remove(&slot);
        }
    }

    /// Returns the uptime of the timer's clock.
    pub(crate) fn now(&self) -> Duration {
        self.0.clock.uptime()
    }

    /// Returns the deadline that is `delay` from now.
    pub(crate) fn due_in(&self, delay: Duration) -> Duration {
        self.now().saturating_add(delay)
    }

    /// Cancels all deadlines and lets the thread exit, without waiting for it. A new deadline starts a new thread.
    pub(crate) fn stop(&self) {
        let stopped = std::mem::take(&mut *self.0.schedule.lock());
        stopped.thread.iter().for_each(|(_, thread)| thread.unpark());
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn set(self: &Arc<Self>, due: Duration, target: Weak<dyn Timed>) -> bool {
        let mut schedule = self.schedule.lock();
        // A manual clock may have passed the deadline since the caller read it, and may never advance again.
        let needs_thread = !self.clock.is_manual() || due <= self.clock.uptime();
        if needs_thread && !self.start_thread(&mut schedule) && !self.clock.is_manual() {
            return false;
        }
        let is_first = schedule.insert(due, target);
        let sleeper = schedule.thread.as_ref().filter(|_| is_first && needs_thread).map(|(_, thread)| thread.clone());
        drop(schedule);
        sleeper.iter().for_each(Thread::unpark);
        true
    }

    /// Starts the thread unless it is running. Returns whether it is running now.
    fn start_thread(self: &Arc<Self>, schedule: &mut Schedule) -> bool {
        if self.threads.are_allowed() && schedule.thread.as_ref().is_none_or(|(process, _)| !process.is_current()) {
            let this = Arc::clone(self);
            let started = thread::Builder::new().name(self.name.into()).spawn(move || this.run());
            schedule.thread = started.ok().map(|handle| (Process::current(), handle.thread().clone()));
        }
        schedule.thread.is_some()
    }

    fn run(self: &Arc<Self>) {
        let (id, mut idle_until) = (thread::current().id(), None);
        loop {
            let mut schedule = self.schedule.lock();
            if schedule.thread.as_ref().is_none_or(|(_, thread)| thread.id() != id) {
                return;
            }
            idle_until = schedule.targets.is_empty().then(|| idle_until.unwrap_or_else(|| Deadline::after(IDLE_MAX)));
            if idle_until.is_some_and(|until| schedule.is_closed || until.left().is_none()) {
                schedule.thread = None;
                return;
            }
            let left = schedule.targets.keys().next().map(|(due, _)| due.saturating_sub(self.clock.uptime()));
            let target = if left == Some(Duration::ZERO) { schedule.pop() } else { None };
            drop(schedule);
            match (target, left) {
                // The panic hook has reported a panic, and the other targets must still be called.
                (Some(target), _) => _ = catch_unwind(AssertUnwindSafe(|| self.fire(target))),
                (None, Some(left)) if !self.clock.is_manual() => thread::park_timeout(left),
                (None, Some(_)) => thread::park(),
                (None, None) => thread::park_timeout(IDLE_MAX),
            }
        }
    }

    fn fire(self: &Arc<Self>, target: Weak<dyn Timed>) {
        // This reference keeps the target, and so a timer that it owns, alive until the new deadline is set.
        let Some(alive) = target.upgrade() else { return };
        if let Some(due) = Arc::clone(&alive).fire().filter(|_| !self.schedule.lock().is_closed) {
            self.set(due, target);
        }
    }
}

impl ClockObserver for Shared {
    fn on_advance(&self) {
        let targets: Vec<_> = {
            let mut schedule = self.schedule.lock();
            std::iter::from_fn(|| schedule.pop()).collect()
        };
        for target in targets {
            if let Some(due) = target.upgrade().and_then(Timed::fire) {
                self.schedule.lock().insert(due, target);
            }
        }
    }
}

impl Schedule {
    /// Sets the deadline of `target`, unless it has one that is no later. Returns whether the earliest deadline changed.
    fn insert(&mut self, due: Duration, target: Weak<dyn Timed>) -> bool {
        let address = target.as_ptr().addr();
        match self.slots.get(&address) {
            Some((set, _)) if *set <= due => return false,
            Some(later) => drop(self.targets.remove(later)),
            None => {}
        }
        self.serial += 1;
        let slot = (due, self.serial);
        self.slots.insert(address, slot);
        self.targets.insert(slot, target);
        self.targets.keys().next() == Some(&slot)
    }

    /// Removes and returns the target with the earliest deadline.
    fn pop(&mut self) -> Option<Weak<dyn Timed>> {
        let (_, target) = self.targets.pop_first()?;
        self.slots.remove(&target.as_ptr().addr());
        Some(target)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timer").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Timer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use crossbeam::channel::{self, Receiver, Sender};

    use super::*;
    use crate::common::types::Timestamp;

    const HOUR: Duration = Duration::from_secs(3600);
    const PATIENCE: Duration = Duration::from_secs(30);

    /// A target that reports its name at each call, and then asks for the next of its deadlines.
    struct Target {
        name: &'static str,
        fired: Sender<&'static str>,
        deadlines: Mutex<Vec<Duration>>,
    }

    impl Timed for Target {
        fn fire(self: Arc<Self>) -> Option<Duration> {
            assert!(self.name != "panics", "deliberate panic in a target");
            self.fired.send(self.name).expect("the receiver should exist");
            self.deadlines.lock().pop()
        }
    }

    fn targets<const N: usize>(names: [&'static str; N]) -> ([Arc<Target>; N], Receiver<&'static str>) {
        let (fired, seen) = channel::unbounded();
        (names.map(|name| Arc::new(Target { name, fired: fired.clone(), deadlines: Mutex::default() })), seen)
    }

    #[test]
    fn earlier_deadline_replaces_later_one_and_fire_sets_the_next() {
        let timer = Timer::new("headwater-test", &Clock::system(), Threads::ALLOWED);
        let ([panics, repeats, distant], seen) = targets(["panics", "repeats", "distant"]);
        repeats.deadlines.lock().push(Duration::ZERO);
        assert!(timer.after(HOUR, &distant) && timer.after(HOUR, &repeats) && timer.after(Duration::ZERO, &panics));
        assert!(timer.after(Duration::from_millis(1), &repeats));
        assert_eq!([(); 2].map(|()| seen.recv_timeout(PATIENCE)), [Ok("repeats"); 2]);
        assert_eq!(timer.0.schedule.lock().targets.len(), 1, "only the distant deadline should be left");
    }

    #[test]
    fn manual_clock_fires_live_targets_in_deadline_order_without_a_thread() {
        let clock = Clock::manual(Timestamp(0));
        let timer = Timer::new("headwater-test", &clock, Threads::FORBIDDEN);
        let ([first, second, dropped], seen) = targets(["first", "second", "dropped"]);
        second.deadlines.lock().push(3 * HOUR);
        for (due, target) in [(2 * HOUR, &second), (HOUR, &first), (3 * HOUR, &first), (HOUR, &dropped)] {
            assert!(timer.at(due, target));
        }
        drop(dropped);
        for expected in [&["first", "second"][..], &["second"], &[]] {
            clock.advance(2 * HOUR);
            assert_eq!(seen.try_iter().collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn deadline_that_a_manual_clock_has_passed_needs_no_further_advance() {
        let clock = Clock::manual(Timestamp(0));
        let timer = Timer::new("headwater-test", &clock, Threads::ALLOWED);
        let ([late], seen) = targets(["late"]);
        clock.advance(HOUR);
        assert!(timer.at(HOUR, &late));
        assert_eq!(seen.recv_timeout(PATIENCE), Ok("late"));
    }

    #[test]
    fn real_time_deadline_is_refused_without_threads() {
        let ([target], _seen) = targets(["target"]);
        assert!(!Timer::new("headwater-test", &Clock::system(), Threads::FORBIDDEN).after(HOUR, &target));
    }
}
