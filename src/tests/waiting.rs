//! The one way in which tests wait for a state that has no event. The integration tests include this file too.

use std::thread;
use std::time::{Duration, Instant};

/// The deadline of a wait. A test reaches it only when it fails.
const PATIENCE: Duration = Duration::from_secs(120);

/// Calls `probe` until it returns a value.
#[track_caller]
pub(crate) fn until_some<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(since.elapsed() < PATIENCE, "timed out waiting for {what}");
        // The pause grows with the wait, to leave the cores to the work that the test waits for.
        thread::sleep((since.elapsed() / 20).min(Duration::from_millis(10)));
    }
}

/// Blocks until `is_so` returns `true`.
#[track_caller]
pub(crate) fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    until_some(what, || is_so().then_some(()));
}
