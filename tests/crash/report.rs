//! The test harness: runs seeds on two threads, counts the cases and prints a row of the fault table.

use std::any::Any;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::size::setting;

/// A running row of the fault table.
pub(crate) struct Row {
    number: u32,
    fault: &'static str,
    unit: &'static str,
    first_seed: u64,
    started: Instant,
    cases: AtomicU64,
    details: Mutex<Vec<(String, u64)>>,
    violation: Mutex<Option<String>>,
}

impl Row {
    /// Starts a row whose cases are numbered from `first_seed`.
    pub(crate) fn begin(number: u32, fault: &'static str, unit: &'static str, first_seed: u64) -> Self {
        Self {
            number,
            fault,
            unit,
            first_seed,
            started: Instant::now(),
            cases: AtomicU64::new(0),
            details: Mutex::new(Vec::new()),
            violation: Mutex::new(None),
        }
    }

    pub(crate) fn count(&self, cases: u64) {
        self.cases.fetch_add(cases, Ordering::Relaxed);
    }

    pub(crate) fn cases(&self) -> u64 {
        self.cases.load(Ordering::Relaxed)
    }

    /// Adds `n` to the counter named `what`, which is printed next to the number of cases.
    pub(crate) fn detail(&self, what: &str, n: u64) {
        let mut details = lock(&self.details);
        match details.iter_mut().find(|(name, _)| name == what) {
            Some((_, count)) => *count += n,
            None => details.push((what.into(), n)),
        }
    }

    /// Returns whether the row has found a violation, in which case the caller should stop.
    pub(crate) fn is_over(&self) -> bool {
        lock(&self.violation).is_some()
    }

    /// Runs `case` for one seed after the other on two threads, until `goes_on` returns false for the number of cases so
    /// far, or a violation is found. A panic also counts as a violation. `name` returns the label with which a failed case
    /// can be reproduced. `HEADWATER_CRASH_CASE` selects one case.
    pub(crate) fn run(
        &self,
        goes_on: impl Fn(u64) -> bool + Sync,
        name: impl Fn(u64) -> String + Sync,
        case: impl Fn(u64) -> Result<(), String> + Sync,
    ) {
        let only = setting("HEADWATER_CRASH_CASE");
        let goes_on = |number| only.map_or_else(|| goes_on(number - self.first_seed), |only| number == only);
        let next = AtomicU64::new(only.unwrap_or(self.first_seed));
        let work = || {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if self.is_over() || !goes_on(number) {
                    return;
                }
                let outcome = catch_unwind(AssertUnwindSafe(|| case(number)));
                let outcome = outcome.unwrap_or_else(|panic| Err(format!("a panic: {}", message(&*panic))));
                if let Err(problem) = outcome {
                    lock(&self.violation).get_or_insert(format!("{}: {problem}", name(number)));
                }
            }
        };
        std::thread::scope(|scope| {
            scope.spawn(work);
            scope.spawn(work);
        });
    }

    /// Prints the row.
    ///
    /// # Panics
    /// If the row found a violation.
    #[track_caller]
    pub(crate) fn end(self) {
        let violation = lock(&self.violation).take();
        let seconds = self.started.elapsed().as_secs_f64();
        let cases = self.cases();
        let details: Vec<String> = lock(&self.details).iter().map(|(name, n)| format!("{n} {name}")).collect();
        let text = format!(
            "{:>3}  {:<44} {:>8} {:<9} {:>6.1} s  {} violations{}{}",
            self.number,
            self.fault,
            cases,
            self.unit,
            seconds,
            u32::from(violation.is_some()),
            if details.is_empty() { "" } else { "  " },
            details.join(", "),
        );
        print_uncaptured(&text);
        if let Some(violation) = violation {
            panic!("row {}, {}: {violation}", self.number, self.fault);
        }
    }
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "(no message)".into())
}

/// Prints directly to stdout, bypassing the test harness's capture, so that passing rows are shown too.
fn print_uncaptured(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Locks a mutex and ignores poisoning. The thread that panicked reports its own panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
