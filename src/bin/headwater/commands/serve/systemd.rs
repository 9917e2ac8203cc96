//! Notifications to the service manager, in the protocol of sd_notify(3). Without `NOTIFY_SOCKET` nothing is sent.

use std::env;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::{self, Builder, sleep};
use std::time::{Duration, Instant};

use crate::exit::{escape_control_chars, print_stderr};

/// How long, and at what interval, a change of state is sent again while the manager's queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// The time that each request for an extension asks for, and the interval between the requests.
const EXTENSION: Duration = Duration::from_secs(30);
const EXTENSION_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum length of a status. systemd discards a message of more than 4,096 bytes.
const STATUS_CHARS_MAX: usize = 500;

#[derive(Clone)]
pub(super) struct ServiceManager {
    socket: Option<Arc<Socket>>,
    /// The time after which the manager considers the process hung, if it watches this process.
    watchdog: Option<Duration>,
}

impl ServiceManager {
    pub(super) fn from_environment() -> Self {
        let socket = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()).and_then(|name| {
            let warn = |error: &io::Error| print_stderr(format_args!("cannot use NOTIFY_SOCKET {name:?}: {error}"));
            Socket::open(&name).inspect_err(warn).ok().map(Arc::new)
        });
        let is_watched = env::var("WATCHDOG_PID").ok().is_none_or(|pid| pid.parse() == Ok(std::process::id()));
        let micros = env::var("WATCHDOG_USEC").ok().and_then(|micros| micros.parse().ok());
        Self { socket, watchdog: micros.filter(|micros| is_watched && *micros > 0).map(Duration::from_micros) }
    }

    /// Returns how often [`keep_alive`](Self::keep_alive) must be called. The protocol recommends half of the timeout,
    /// and a quarter leaves room for the work between the calls.
    pub(super) fn keep_alive_interval(&self) -> Duration {
        self.watchdog.map_or(Duration::MAX, |timeout| (timeout / 4).max(Duration::from_millis(1)))
    }

    pub(super) fn keep_alive(&self) {
        if self.watchdog.is_some() {
            self.send("WATCHDOG=1", Duration::ZERO);
        }
    }

    pub(super) fn status(&self, status: &str) {
        self.send(&status_line(status), Duration::ZERO);
    }

    pub(super) fn ready(&self, status: &str) {
        self.send(&format!("READY=1\n{}", status_line(status)), SEND_TIMEOUT);
    }

    /// Announces a reload, which [`ready`](Self::ready) ends. `Type=notify-reload` needs the time to tell that this
    /// message answers its signal.
    pub(super) fn reloading(&self) {
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={}", monotonic_time().as_micros()), SEND_TIMEOUT);
    }

    /// Announces the shutdown, and asks for `time` to complete it.
    pub(super) fn stopping(&self, time: Duration) {
        self.send("STOPPING=1\nSTATUS=stopping", Duration::ZERO);
        self.extend_timeout(time.saturating_add(EXTENSION));
    }

    /// Runs `work`, and keeps the manager from timing out until it returns or `limit` has passed.
    pub(super) fn extend_during<T>(&self, limit: Duration, work: impl FnOnce() -> T) -> T {
        if self.socket.is_none() {
            return work();
        }
        let (working, done) = channel::<()>();
        thread::scope(|scope| {
            // Dropping the sender ends the thread.
            let _working = working;
            // Without the thread, the unit's own timeouts apply.
            let _ = Builder::new().name("notify".into()).spawn_scoped(scope, move || {
                let since = Instant::now();
                while since.elapsed() < limit {
                    self.extend_timeout(EXTENSION);
                    self.keep_alive();
                    let interval = EXTENSION_INTERVAL.min(self.keep_alive_interval());
                    if done.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                }
            });
            work()
        })
    }

    fn extend_timeout(&self, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        self.send(&format!("EXTEND_TIMEOUT_USEC={micros}"), Duration::ZERO);
    }

    /// Sends `message`, and ignores a failure: the manager reports a missing notification itself.
    fn send(&self, message: &str, timeout: Duration) {
        let Some(socket) = &self.socket else { return };
        let since = Instant::now();
        while socket.send(message).is_err_and(|it| it.kind() == ErrorKind::WouldBlock) && since.elapsed() < timeout {
            sleep(SEND_INTERVAL);
        }
    }
}

/// Formats a status as one line, so that a name in it cannot add a field to the message.
fn status_line(status: &str) -> String {
    format!("STATUS={}", escape_control_chars(status).chars().take(STATUS_CHARS_MAX).collect::<String>())
}

/// A non-blocking socket and the manager's address. It is not connected, so it outlives a restart of the manager.
#[cfg(unix)]
struct Socket(std::os::unix::net::UnixDatagram, std::os::unix::net::SocketAddr);

#[cfg(unix)]
impl Socket {
    fn open(name: &std::ffi::OsStr) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr, UnixDatagram};

        let address = match name.as_encoded_bytes() {
            #[cfg(target_os = "linux")]
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            _ => SocketAddr::from_pathname(name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Self(socket, address))
    }

    fn send(&self, message: &str) -> io::Result<usize> {
        self.0.send_to_addr(message.as_bytes(), &self.1)
    }
}

#[cfg(unix)]
fn monotonic_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Monotonic)).unwrap_or_default()
}

#[cfg(not(unix))]
struct Socket;

#[cfg(not(unix))]
impl Socket {
    fn open(_: &std::ffi::OsStr) -> io::Result<Self> {
        Err(ErrorKind::Unsupported.into())
    }

    fn send(&self, _: &str) -> io::Result<usize> {
        Err(ErrorKind::Unsupported.into())
    }
}

#[cfg(not(unix))]
fn monotonic_time() -> Duration {
    Duration::ZERO
}
