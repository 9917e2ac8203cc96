//! Handling of Ctrl-C and termination signals. The first signal requests a graceful stop; the second exits immediately.

use std::process::exit;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{Builder, sleep};
use std::time::Duration;

use crate::exit::{Exit, Failure, print_stderr};

/// The time that a command has to stop after a termination signal before the process exits. It applies with
/// [`StopSignal::install_with_deadline`].
const GRACE: Duration = Duration::from_secs(5);

/// A flag that the first termination signal sets. Retry loops that have no access to the [`StopSignal`] check this
/// flag.
static STOP_REQUESTED: OnceLock<()> = OnceLock::new();

/// Returns whether a termination signal has arrived.
pub(crate) fn is_stop_requested() -> bool {
    STOP_REQUESTED.get().is_some()
}

/// The receiver of termination signals. The inner channel is dropped after the first signal, so that a second signal
/// exits the process immediately.
pub(crate) struct StopSignal(Option<Receiver<()>>);

impl StopSignal {
    /// Installs the signal handler, and exits the process if the command is still running [`GRACE`] after a signal.
    /// Commands that can block on a broker use this.
    pub(crate) fn install_with_deadline() -> Result<Self, Failure> {
        Self::install_with(|| {
            let end = || {
                sleep(GRACE);
                print_stderr("stopped by a signal while waiting; requests in flight may or may not have completed");
                exit(130)
            };
            // If the thread cannot be spawned, a second signal still exits the process.
            let _ = Builder::new().spawn(end);
        })
    }

    /// Installs the signal handler, with no time limit for the graceful stop.
    pub(crate) fn install() -> Result<Self, Failure> {
        Self::install_with(|| {})
    }

    fn install_with(then: impl Fn() + Send + 'static) -> Result<Self, Failure> {
        let (sender, receiver) = sync_channel(1);
        let handler = move || {
            STOP_REQUESTED.get_or_init(|| ());
            if sender.try_send(()).is_err() {
                exit(130);
            }
            then();
        };
        ctrlc::set_handler(handler).map_err(|error| Failure::new(Exit::Failed, "io", error.to_string()))?;
        Ok(Self(Some(receiver)))
    }

    pub(crate) fn is_requested(&mut self) -> bool {
        if self.0.as_ref().is_some_and(|told| told.try_recv().is_ok()) {
            self.0 = None;
        }
        self.0.is_none()
    }

    /// Blocks until a termination signal arrives or `wait` has passed, and returns whether a signal has arrived.
    pub(crate) fn wait(&mut self, wait: Duration) -> bool {
        // A disconnected channel means that the handler is gone and no signal can arrive, so treat it as a stop
        // request.
        if self.0.as_ref().is_none_or(|told| told.recv_timeout(wait) != Err(RecvTimeoutError::Timeout)) {
            self.0 = None;
        }
        self.0.is_none()
    }
}
