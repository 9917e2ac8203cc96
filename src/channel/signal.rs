//! Two adapters for a [`StopHandle`] that serves as a signal.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::platform::sync::plain::Mutex;
use crate::platform::timer::{Timed, Timer};
use crate::ring::Notify;
use crate::ring::stop::StopHandle;

/// A timer target that uses a signal.
#[derive(Default)]
pub(super) struct DelayedSignal(Mutex<Option<StopHandle>>);

impl DelayedSignal {
    /// Uses `signal` after `delay`, in place of an earlier one, or when the broker closes.
    pub(super) fn set(self: &Arc<Self>, timer: &Timer, delay: Duration, signal: &StopHandle) {
        *self.0.lock() = Some(signal.clone());
        timer.after(delay, self);
    }
}

impl Timed for DelayedSignal {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let signal = self.0.lock().take();
        signal.inspect(|signal| signal.stop());
        None
    }
}

/// An owning pointer to the notifier of a handle.
pub(super) struct StopNotifier(pub(super) StopHandle);

impl Deref for StopNotifier {
    type Target = Notify;

    fn deref(&self) -> &Notify {
        self.0.notifier()
    }
}
