//! Child processes: how the test starts, signals and hears from them, and how they end with it.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::Sender;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

const DIRECTORY: &str = "HEADWATER_FOLLOW_CHILD";
const ROLE: &str = "HEADWATER_FOLLOW_CHILD_ROLE";
const SEED: &str = "HEADWATER_FOLLOW_CHILD_SEED";
const BOOKMARK: &str = "HEADWATER_FOLLOW_CHILD_BOOKMARK";
/// The test that a child runs.
const TEST: &str = "processes::followers_see_every_record_while_processes_are_killed_and_stopped";
/// The start of a report, which tells it from the output of the test harness.
const PREFIX: &str = "report: ";

/// What a child process does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Role {
    Writer,
    /// A follower that blocks without a timeout. It is never killed, so a restart cannot hide that it is stuck.
    Sleeping,
    /// A follower that spins for short periods. It starts from the beginning after a kill.
    Spinning,
    /// A follower on tokio, whose polls are cancelled by short timeouts.
    Async,
    /// A follower that holds on to its batches while their segments are deleted and replaced.
    Slow,
    /// A `read_committed` follower that polls few records, rewinds batches, and often reopens from its bookmark.
    Reopening,
}

impl Role {
    pub(super) const FOLLOWERS: [Self; 5] = [Self::Sleeping, Self::Spinning, Self::Async, Self::Slow, Self::Reopening];
}

/// A place at which the writer is to hang until it is killed. The parent sends it as a byte on standard input.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trap {
    WithinWrite = 1,
    AfterRename,
    AfterRemoval,
}

/// The trap that is set in this process, or 0.
static TRAP: AtomicU8 = AtomicU8::new(0);

impl Trap {
    /// Returns whether this trap is set, and clears it.
    pub(super) fn take(self) -> bool {
        // Relaxed: the byte publishes no data.
        TRAP.compare_exchange(self as u8, 0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

/// The arguments of a child process.
pub(super) struct Task {
    pub(super) role: Role,
    pub(super) dir: PathBuf,
    pub(super) seed: u64,
    pub(super) bookmark: Option<String>,
}

impl Task {
    /// Returns the task of this process if it is a child, and makes sure that it ends when its parent does.
    pub(super) fn of_this_process() -> Option<Self> {
        let dir = std::env::var_os(DIRECTORY)?.into();
        // The signal also ends a stopped process. The thread covers a parent that has already gone, and other systems.
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).expect("set the signal");
        std::thread::spawn(|| {
            for trap in std::io::stdin().lock().bytes().map_while(Result::ok) {
                // Relaxed: the byte publishes no data.
                TRAP.store(trap, Ordering::Relaxed);
            }
            std::process::exit(1);
        });
        let name = std::env::var(ROLE).expect("a role");
        let role = Role::FOLLOWERS.into_iter().find(|role| format!("{role:?}") == name).unwrap_or(Role::Writer);
        let seed = std::env::var(SEED).expect("a seed").parse().expect("a number");
        Some(Self { role, dir, seed, bookmark: std::env::var(BOOKMARK).ok() })
    }
}

/// Sends one line to the parent.
pub(super) fn report(line: &str) {
    std::io::stdout().write_all(format!("{PREFIX}{line}\n").as_bytes()).expect("the parent is listening");
}

/// A report of a child, or `None` after its last one.
pub(super) type Message = (Role, Option<String>);

/// A child process, which is killed on drop.
pub(super) struct Child {
    process: std::process::Child,
    is_stopped: bool,
}

impl Child {
    pub(super) fn start(role: Role, dir: &Path, seed: u64, bookmark: Option<&str>, reports: Sender<Message>) -> Self {
        let mut process = Command::new(std::env::current_exe().expect("the path of the test binary"))
            .args(["--exact", TEST, "--nocapture"])
            .env(DIRECTORY, dir)
            .env(ROLE, format!("{role:?}"))
            .env(SEED, seed.to_string())
            .envs(bookmark.map(|bookmark| (BOOKMARK, bookmark)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the child starts");
        let mut output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        std::thread::spawn(move || {
            let mut line = String::new();
            // A line without a newline was cut short by a kill, and does not count.
            while output.read_line(&mut line).is_ok() && line.ends_with('\n') {
                if let Some((_, report)) = line.trim_end().split_once(PREFIX) {
                    let _ = reports.send((role, Some(report.to_owned())));
                }
                line.clear();
            }
            let _ = reports.send((role, None));
        });
        Self { process, is_stopped: false }
    }

    pub(super) fn set_trap(&mut self, trap: Trap) {
        self.process.stdin.as_mut().expect("stdin is piped").write_all(&[trap as u8]).expect("the child is listening");
    }

    /// Sends SIGSTOP, and waits until the process has stopped.
    pub(super) fn stop(&mut self) {
        if !std::mem::replace(&mut self.is_stopped, true) {
            let pid = Pid::from_child(&self.process);
            kill_process(pid, Signal::STOP).expect("stop the child");
            let (_, status) = waitpid(Some(pid), WaitOptions::UNTRACED).expect("wait for the child").expect("a status");
            assert!(status.stopped(), "a child ended by itself: {status:?}");
        }
    }

    /// Sends SIGCONT if the process is stopped.
    pub(super) fn resume(&mut self) {
        if std::mem::take(&mut self.is_stopped) {
            kill_process(Pid::from_child(&self.process), Signal::CONT).expect("continue the child");
        }
    }

    /// Sends SIGKILL and waits for the process. Returns false if it had already ended for another reason.
    pub(super) fn kill(mut self) -> bool {
        self.process.kill().expect("kill the child");
        let status = self.process.wait().expect("wait for the child");
        status.signal() == Some(Signal::KILL.as_raw())
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // `try_wait` fails if `stop` has reaped the process, whose ID may then belong to another one.
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}
