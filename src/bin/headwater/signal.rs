//! Handling of Ctrl-C and termination signals. The first signal requests a graceful stop; the second exits immediately.
//!
//! A signal that was ignored when the process started stays ignored. `nohup` relies on that for SIGHUP, and a shell's
//! background jobs rely on it for SIGINT.

use std::io;
use std::process::exit;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, sync_channel};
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

/// What SIGHUP does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnHangUp {
    Stop,
    /// Reload, even if the signal was ignored at the start.
    Reload,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Signal {
    Terminate,
    HangUp,
}

/// The receiver of termination signals, and of requests to reload.
pub(crate) struct StopSignal {
    /// Receives a message after each signal. Signals that arrive together may share one.
    wakeups: Receiver<()>,
    wants_reload: bool,
}

impl StopSignal {
    /// Installs the signal handler, and exits the process if the command is still running [`GRACE`] after a signal.
    /// Commands that can block on a broker use this.
    pub(crate) fn install_with_deadline() -> Result<Self, Failure> {
        Self::install_with(OnHangUp::Stop, || {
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
        Self::install_with(OnHangUp::Stop, || {})
    }

    /// Installs the signal handler. The first termination signal calls `on_stop` on the handler's thread.
    pub(crate) fn install_with(on_hang_up: OnHangUp, on_stop: impl Fn() + Send + 'static) -> Result<Self, Failure> {
        let (sender, wakeups) = sync_channel(1);
        let handler = move |signal| {
            let is_reload = signal == Signal::HangUp && on_hang_up == OnHangUp::Reload;
            if !is_reload && !is_stop_requested() {
                // The command cannot see the request, and exit, before `on_stop` has returned.
                STOP_REQUESTED.get_or_init(&on_stop);
            } else if signal == Signal::Terminate {
                // SIGHUP never cuts a stop short: when a terminal closes, both the kernel and the shell may send it.
                exit(130);
            }
            let _ = sender.try_send(());
        };
        listen(on_hang_up, handler)
            .map_err(|error| Failure::new(Exit::Failed, "io", format!("cannot install the signal handler: {error}")))?;
        Ok(Self { wakeups, wants_reload: false })
    }

    pub(crate) fn is_requested(&mut self) -> bool {
        is_stop_requested()
    }

    /// Blocks until a signal arrives or `wait` has passed, and returns whether a termination signal has arrived.
    pub(crate) fn wait(&mut self, wait: Duration) -> bool {
        if !is_stop_requested() && self.wakeups.recv_timeout(wait).is_ok() {
            self.wants_reload = !is_stop_requested();
        }
        is_stop_requested()
    }

    /// Returns whether [`wait`](Self::wait) has seen a request to reload since the last call.
    pub(crate) fn take_reload(&mut self) -> bool {
        std::mem::take(&mut self.wants_reload)
    }
}

/// Starts a thread that calls `handler` for each termination signal that is not ignored.
#[cfg(unix)]
fn listen(on_hang_up: OnHangUp, handler: impl Fn(Signal) + Send + 'static) -> io::Result<()> {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

    let ignored = ignored_signals();
    let is_wanted =
        |signal: &i32| ignored & (1 << (signal - 1)) == 0 || *signal == SIGHUP && on_hang_up == OnHangUp::Reload;
    let mut signals = signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM].into_iter().filter(is_wanted))?;
    let kind = |signal| if signal == SIGHUP { Signal::HangUp } else { Signal::Terminate };
    Builder::new().name("signals".into()).spawn(move || signals.forever().map(kind).for_each(handler)).map(drop)
}

#[cfg(not(unix))]
fn listen(_: OnHangUp, handler: impl Fn(Signal) + Send + 'static) -> io::Result<()> {
    ctrlc::set_handler(move || handler(Signal::Terminate)).map_err(io::Error::other)
}

/// Returns the signals that must be left as they are, with bit `n - 1` for signal `n`. Asking `sigaction` would need
/// `unsafe`.
#[cfg(unix)]
fn ignored_signals() -> u128 {
    use signal_hook::consts::{SIGHUP, SIGINT};

    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    // Without /proc, `ctrlc` reveals whether one of the three signals is ignored, but not which.
    mask.unwrap_or_else(
        || if ctrlc::try_set_handler(|| {}).is_ok() { 0 } else { 1 << (SIGHUP - 1) | 1 << (SIGINT - 1) },
    )
}

/// Makes a write beyond the file size limit (`ulimit -f`) fail with an error. By default SIGXFSZ would kill the process.
pub(crate) fn catch_file_size_limit() {
    #[cfg(unix)]
    let _ = signal_hook::flag::register(
        signal_hook::consts::SIGXFSZ,
        std::sync::Arc::<std::sync::atomic::AtomicBool>::default(),
    );
}
