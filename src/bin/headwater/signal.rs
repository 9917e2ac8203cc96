//! Ctrl-C, for commands that would go on for ever: the first one ends them in good order, the second at once.

use std::process::exit;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{Builder, sleep};
use std::time::Duration;

use crate::exit::{Exit, Failure, note};

/// How long a command may take to end in good order.
const GRACE: Duration = Duration::from_secs(5);

/// For whoever waits deep within something, and has no [`Stop`].
static TOLD: OnceLock<()> = OnceLock::new();

/// Whether somebody has said that it is enough.
pub(crate) fn is_told() -> bool {
    TOLD.get().is_some()
}

/// Whether somebody has said that it is enough: then the receiver is gone, and the next signal ends the program.
pub(crate) struct Stop(Option<Receiver<()>>);

impl Stop {
    /// Listens from now on, for a command that may wait for a broker: told to stop, it does within a few seconds.
    pub(crate) fn listen_briefly() -> Result<Self, Failure> {
        Self::listen_and(|| {
            let end = || {
                sleep(GRACE);
                note("stopped while it waited: what was on its way may be done or not");
                exit(130)
            };
            // Without a thread the second signal does it.
            let _ = Builder::new().spawn(end);
        })
    }

    /// Listens from now on.
    pub(crate) fn listen() -> Result<Self, Failure> {
        Self::listen_and(|| {})
    }

    fn listen_and(then: impl Fn() + Send + 'static) -> Result<Self, Failure> {
        let (tell, told) = sync_channel(1);
        let handler = move || {
            TOLD.get_or_init(|| ());
            if tell.try_send(()).is_err() {
                exit(130);
            }
            then();
        };
        ctrlc::set_handler(handler).map_err(|error| Failure::new(Exit::Failed, "io", error.to_string()))?;
        Ok(Self(Some(told)))
    }

    pub(crate) fn is_told(&mut self) -> bool {
        if self.0.as_ref().is_some_and(|told| told.try_recv().is_ok()) {
            self.0 = None;
        }
        self.0.is_none()
    }

    /// Waits until somebody does, for at most so long; true if somebody did.
    pub(crate) fn wait(&mut self, wait: Duration) -> bool {
        // Any other error says that the handler is gone, and with it the way to be told.
        if self.0.as_ref().is_none_or(|told| told.recv_timeout(wait) != Err(RecvTimeoutError::Timeout)) {
            self.0 = None;
        }
        self.0.is_none()
    }
}
