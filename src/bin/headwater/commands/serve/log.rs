//! The output of `headwater serve`, which never blocks the broker and never fails.
//!
//! Each of stdout and stderr has a bounded queue and a thread that writes it. If the reader stops reading, further lines
//! are dropped and counted. A line that cannot be written is lost, and the next one is tried again.

use std::fmt::Display;
use std::io::{self, ErrorKind, IsTerminal};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{LazyLock, Mutex, OnceLock, PoisonError};
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant, SystemTime};

use indicatif::MultiProgress;
use serde::Serialize;
use serde_json::json;

use crate::args::position::format_time;
use crate::exit::{Exit, Failure, STDERR_HOOK};

/// The number of lines that can wait for a slow reader. It exceeds the number of alerts that recovery can raise at once.
const QUEUE_LINES: usize = 8192;
/// How long the process waits at its end for a reader to take the remaining lines of a stream.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between attempts to write to a full non-blocking descriptor, and between checks of a draining queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The progress bars on the terminal. They are hidden while a line is written.
pub(super) static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);
static LOG: OnceLock<Log> = OnceLock::new();
/// Set when `serve` has returned. The only message that can follow is its error.
static HAS_ENDED: OnceLock<()> = OnceLock::new();

/// The syslog priority of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    Error = 3,
    Warning = 4,
    Info = 6,
}

struct Log {
    stdout: Queue,
    stderr: Queue,
    is_json: bool,
}

/// Starts the threads, and redirects `print_stderr` to them.
pub(super) fn start(is_json: bool) -> Result<(), Failure> {
    let spawn = |stream| {
        Queue::spawn(stream, is_json && stream == Stream::Stdout).map_err(|error| {
            Failure::new(Exit::Failed, "io", format!("cannot start the thread that writes the output: {error}"))
        })
    };
    let _ = LOG.set(Log { stdout: spawn(Stream::Stdout)?, stderr: spawn(Stream::Stderr)?, is_json });
    let _ = STDERR_HOOK.set(|text| {
        let Some(Log { stderr, .. }) = LOG.get() else { return };
        if HAS_ENDED.get().is_some() {
            stderr.push(Priority::Error, text);
            stderr.drain();
        } else {
            stderr.push(Priority::Warning, text);
        }
    });
    Ok(())
}

/// Queues one line for stdout: `object` with `--json`, and `text` otherwise.
pub(super) fn print(priority: Priority, object: &impl Serialize, text: impl Display) {
    let Some(log) = LOG.get() else { return };
    let line = if log.is_json { serde_json::to_string(object).ok() } else { None };
    log.stdout.push(priority, &line.unwrap_or_else(|| text.to_string()));
}

/// Waits a limited time for the queued lines to be written.
pub(super) fn finish() {
    if let Some(log) = LOG.get() {
        log.stdout.drain();
        log.stderr.drain();
    }
    let _ = HAS_ENDED.set(());
}

struct Queue {
    sender: SyncSender<String>,
    /// Whether the stream is connected to systemd's journal, which reads a priority at the start of a line.
    is_journal: bool,
    is_json: bool,
    /// The number of lines that were dropped since the last one that was queued.
    dropped: Mutex<u64>,
    /// Receives a message when the thread has reached the empty string that [`drain`](Self::drain) queues.
    drained: Mutex<Receiver<()>>,
}

impl Queue {
    fn spawn(stream: Stream, is_json: bool) -> io::Result<Self> {
        let ((sender, lines), (confirm, drained)) = (sync_channel::<String>(QUEUE_LINES), sync_channel(1));
        let is_terminal = stream.is_terminal();
        Builder::new().name("output".into()).spawn(move || {
            for line in lines {
                match line.as_bytes() {
                    [] => _ = confirm.try_send(()),
                    line if is_terminal => BARS.suspend(|| stream.write_all(line)),
                    line => stream.write_all(line),
                }
            }
        })?;
        Ok(Self { sender, is_journal: stream.is_journal(), is_json, dropped: Mutex::new(0), drained: drained.into() })
    }

    fn push(&self, priority: Priority, text: &str) {
        let mut dropped = self.dropped.lock().unwrap_or_else(PoisonError::into_inner);
        let notice = if *dropped > 0 { self.format(Priority::Warning, &self.missed(*dropped)) } else { String::new() };
        let is_queued = self.sender.try_send(notice + &self.format(priority, text)).is_ok();
        *dropped = if is_queued { 0 } else { *dropped + 1 };
    }

    /// Ends each line of `text` with a line feed, and prefixes its priority for the journal. `Info` is the journal's
    /// default.
    fn format(&self, priority: Priority, text: &str) -> String {
        let has_prefix = self.is_journal && priority != Priority::Info;
        let prefix = if has_prefix { format!("<{}>", priority as u8) } else { String::new() };
        text.split('\n').flat_map(|line| [&*prefix, line, "\n"]).collect()
    }

    fn missed(&self, lines: u64) -> String {
        let message = format!("{lines} lines were dropped because the output was not being read");
        if !self.is_json {
            return format!("alert {message}");
        }
        json!({ "alert": "missed", "time": format_time(SystemTime::now().into()), "message": message }).to_string()
    }

    fn drain(&self) {
        let since = Instant::now();
        while self.sender.try_send(String::new()).is_err() && since.elapsed() < DRAIN_TIMEOUT {
            sleep(RETRY_INTERVAL);
        }
        let drained = self.drained.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = drained.recv_timeout(DRAIN_TIMEOUT.saturating_sub(since.elapsed()));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    fn is_terminal(self) -> bool {
        if self == Self::Stdout { io::stdout().is_terminal() } else { io::stderr().is_terminal() }
    }

    fn write_all(self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match self.write(bytes) {
                Ok(written @ 1..) => bytes = &bytes[written..],
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    sleep(RETRY_INTERVAL);
                }
                _ => return,
            }
        }
    }
}

#[cfg(unix)]
impl Stream {
    /// Writes without taking the lock of `std`'s stream, which the main thread needs when the process exits.
    fn write(self, bytes: &[u8]) -> io::Result<usize> {
        use rustix::io::write;
        Ok(if self == Self::Stdout { write(io::stdout(), bytes) } else { write(io::stderr(), bytes) }?)
    }

    /// Compares the stream's device and inode with `JOURNAL_STREAM`. A process inherits the variable even if its output
    /// is redirected.
    fn is_journal(self) -> bool {
        use rustix::fs::fstat;
        let stat = if self == Self::Stdout { fstat(io::stdout()) } else { fstat(io::stderr()) };
        stat.is_ok_and(|it| std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", it.st_dev, it.st_ino)))
    }
}

#[cfg(not(unix))]
impl Stream {
    fn write(self, bytes: &[u8]) -> io::Result<usize> {
        use std::io::Write;
        if self == Self::Stdout { io::stdout().write(bytes) } else { io::stderr().write(bytes) }
    }

    fn is_journal(self) -> bool {
        false
    }
}
