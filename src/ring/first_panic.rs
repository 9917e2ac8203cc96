//! Defers a panic until a sequence of mandatory steps has finished.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The first panic in a sequence of steps that must all run. It is stored until the last step has finished.
#[derive(Default)]
pub(crate) struct FirstPanic(Option<Box<dyn Any + Send>>);

impl FirstPanic {
    /// Runs `step` and returns its result, or `None` if it panicked. The first such panic is stored for `resume`.
    #[inline(always)]
    pub(crate) fn run<R>(&mut self, step: impl FnOnce() -> R) -> Option<R> {
        // The caller is responsible for unwind safety: later steps see any state that this step leaves half updated.
        match catch_unwind(AssertUnwindSafe(step)) {
            Ok(result) => Some(result),
            Err(panic) => {
                match &self.0 {
                    None => self.0 = Some(panic),
                    // Leak later payloads: their destructors are user code and could panic too. The panic hook has
                    // already reported them.
                    Some(_) => std::mem::forget(panic),
                }
                None
            }
        }
    }

    /// Resumes the stored panic, if any. If the thread is already unwinding, the payload is leaked instead, because a
    /// second panic would abort the process.
    #[inline(always)]
    pub(crate) fn resume(self) {
        if let Some(panic) = self.0 {
            resume_or_leak(panic);
        }
    }
}

/// Drops every value, even if a destructor panics, and then resumes the first panic.
pub(super) fn drop_all<T>(values: impl IntoIterator<Item = T>) {
    let mut panics = FirstPanic::default();
    for value in values {
        panics.run(|| drop(value));
    }
    panics.resume();
}

#[cold]
fn resume_or_leak(panic: Box<dyn Any + Send>) {
    if std::thread::panicking() { std::mem::forget(panic) } else { resume_unwind(panic) }
}

#[cfg(all(test, not(loom), not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn all_steps_run_and_first_panic_is_resumed() {
        let mut steps = 0;
        let mut first = FirstPanic::default();
        assert_eq!(first.run(|| 7), Some(7));
        for name in ["one", "two"] {
            let outcome = first.run(|| {
                steps += 1;
                resume_unwind(Box::new(name));
            });
            assert_eq!(outcome, None::<()>);
        }
        let panic = catch_unwind(AssertUnwindSafe(|| first.resume())).expect_err("the first panic should be resumed");
        assert_eq!((steps, panic.downcast_ref::<&str>()), (2, Some(&"one")));
    }
}
