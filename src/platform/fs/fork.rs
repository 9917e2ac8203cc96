//! Protection of a data directory from a child that the host process forks without an exec.
//!
//! The child gets copies of the broker's state, descriptors and shared maps, but none of its threads. If it wrote, two
//! processes would append at the same position. So what it inherits is read-only, and it does not share the
//! directory's lock: it can neither release it nor keep it after the parent has died.
//!
//! The broker registers [`after_fork_in_child`] with `pthread_atfork`.
#![allow(clippy::disallowed_types, reason = "holds the descriptors of the disk's locks")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

/// The fork depth of this process: 0 in the original process, 1 in its forked child, and so on.
static FORKS: AtomicU64 = AtomicU64::new(0);
/// The data directory locks that this process holds, or that a parent process held when it forked. The mutex protects
/// only this list.
static LOCKS: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

struct Entry {
    /// The path of the locked file or subdirectory of a data directory.
    path: PathBuf,
    /// A unique ID of this lock. Two locks can have the same path if the directory was replaced after the first was
    /// taken.
    id: u64,
    /// The open lock file whose descriptor holds the lock, or `None` if a parent process took the lock and then forked
    /// this one.
    file: Option<std::fs::File>,
}

/// Runs in the child after a fork. Increments `FORKS`, so that files opened by the parent are recognized as inherited,
/// and closes the child's copies of the lock file descriptors.
#[cfg_attr(not(unix), allow(dead_code, reason = "only Unix forks"))]
pub(crate) extern "C" fn after_fork_in_child() {
    // Relaxed: the child has one thread.
    FORKS.fetch_add(1, Ordering::Relaxed);
    if let Some(mut locks) = LOCKS.try_lock() {
        locks.iter_mut().for_each(|entry| entry.file = None);
    }
}

/// A token that identifies a process by its fork depth, used to detect forks. Checking it costs one atomic load,
/// whereas `getpid` would cost a system call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Process(u64);

impl Process {
    /// The process that has not been forked from one with a broker.
    pub(super) const ORIGINAL: Self = Self(0);

    pub(crate) fn current() -> Self {
        // Relaxed: it changes only while the process has one thread.
        Self(FORKS.load(Ordering::Relaxed))
    }

    /// Returns the number of forks between the original process and this one.
    pub(super) fn depth(self) -> u64 {
        self.0
    }

    /// Returns whether the caller runs in the process that created this token, and not in a forked child.
    pub(crate) fn is_current(self) -> bool {
        self == Self::current()
    }

    /// Fails with `PermissionDenied` if the caller runs in a forked child of the process that created this token.
    pub(crate) fn check_current(self) -> io::Result<()> {
        if self.is_current() { Ok(()) } else { Err(inherited()) }
    }
}

/// Fails if `path` is inside a data directory that the parent process had locked when it forked this process.
pub(super) fn check_not_inherited(path: &Path) -> io::Result<()> {
    let covers = |entry: &Entry| entry.file.is_none() && entry.path.parent().is_some_and(|dir| path.starts_with(dir));
    if Process::ORIGINAL.is_current() || !locks()?.iter().any(covers) { Ok(()) } else { Err(inherited()) }
}

/// Returns whether this process holds the lock at `path`.
pub(super) fn is_locked_here(path: &Path) -> bool {
    locks().is_ok_and(|locks| locks.iter().any(|entry| entry.file.is_some() && entry.path == path))
}

fn inherited() -> io::Error {
    let message = "the broker belongs to the process that this one was forked from; open a broker after the fork";
    io::Error::new(io::ErrorKind::PermissionDenied, message)
}

fn locks() -> io::Result<MutexGuard<'static, Vec<Entry>>> {
    if Process::ORIGINAL.is_current() {
        return Ok(LOCKS.lock());
    }
    // A thread that held the mutex during the fork does not exist here, and never releases it.
    LOCKS.try_lock_for(Duration::from_secs(5)).ok_or_else(inherited)
}

/// A file lock that only this process holds. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct HeldLock {
    id: u64,
    owner: Process,
}

impl HeldLock {
    /// Takes over `file`, which was opened at `path` and is locked, so that a forked child closes its copy of the descriptor.
    pub(super) fn register(file: std::fs::File, path: &Path) -> io::Result<Self> {
        let mut locks = locks()?;
        // An ancestor that had the data directory has released it.
        locks.retain(|entry| entry.file.is_some() || entry.path.parent() != path.parent());
        let id = locks.last().map_or(0, |last| last.id + 1);
        locks.push(Entry { path: path.into(), id, file: Some(file) });
        Ok(Self { id, owner: Process::current() })
    }

    /// Locks the directory `file`, which was opened at `path`. Fails with `WouldBlock` if another broker has locked it, and
    /// returns `None` if it cannot be locked for another reason.
    #[cfg(unix)]
    pub(super) fn lock_dir(file: std::fs::File, path: &Path) -> io::Result<Option<Self>> {
        // A broker keeps a shared lock. An exclusive one is that of a program such as systemd-tmpfiles, and refuses nobody.
        let is_locked = matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock));
        if file.try_lock_shared().is_err() {
            return Ok(None);
        }
        let lock = Self::register(file, path)?;
        if is_locked { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(Some(lock)) }
    }
}

impl Drop for HeldLock {
    fn drop(&mut self) {
        let Ok(mut locks) = self.owner.check_current().and_then(|()| locks()) else { return };
        let at = locks.iter().position(|entry| entry.id == self.id);
        let file = at.and_then(|at| locks.remove(at).file);
        // Closing is not enough: a child that is being spawned shares the descriptor until its exec.
        let _ = file.map(|file| file.unlock());
    }
}
