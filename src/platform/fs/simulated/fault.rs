//! The operations of the simulated file system, and the faults that can be injected into them.

use std::io;
use std::path::Path;

#[cfg(doc)]
use crate::platform::fs::simulated::Simulated;
#[cfg(doc)]
use crate::platform::fs::{File, Fs};

/// The kind of a file system operation. Queries such as `len` and `free_space` have no kind, and faults never affect
/// them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum OpKind {
    /// [`Fs::create`]
    Create,
    /// [`Fs::lock`]
    Lock,
    /// [`Fs::rename`]
    Rename,
    /// [`Fs::remove`]
    Remove,
    /// [`Fs::create_dir`]
    CreateDir,
    /// [`Fs::remove_dir`]
    RemoveDir,
    /// [`Fs::sync_dir`]
    SyncDir,
    /// [`File::set_len`]
    SetLen,
    /// [`File::write_at`]
    WriteAt,
    /// [`File::allocate`]
    Allocate,
    /// [`File::zero`]
    Zero,
    /// [`File::sync_data`]
    SyncData,
    /// [`Fs::open`]
    Open,
    /// [`Fs::open_read`]
    OpenRead,
    /// [`Fs::list`]
    List,
    /// [`File::read_at`]
    ReadAt,
    /// [`File::map`]
    Map,
}

impl OpKind {
    /// All operation kinds.
    pub const ALL: [Self; 17] = [
        Self::Create,
        Self::Lock,
        Self::Rename,
        Self::Remove,
        Self::CreateDir,
        Self::RemoveDir,
        Self::SyncDir,
        Self::SetLen,
        Self::WriteAt,
        Self::Allocate,
        Self::Zero,
        Self::SyncData,
        Self::Open,
        Self::OpenRead,
        Self::List,
        Self::ReadAt,
        Self::Map,
    ];

    /// Returns whether the operation can change the state that a crash leaves on disk.
    pub fn is_mutating(self) -> bool {
        !matches!(self, Self::Open | Self::OpenRead | Self::List | Self::ReadAt | Self::Map)
    }

    /// Returns whether the operation opens a file or a directory.
    pub(super) fn needs_descriptor(self) -> bool {
        matches!(self, Self::Create | Self::Lock | Self::Open | Self::OpenRead)
            || matches!(self, Self::List | Self::SyncDir | Self::RemoveDir)
    }
}

/// A mutating operation that the simulated file system is about to perform, as passed to an `on_operation` hook.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Operation<'a> {
    /// The number of mutating operations that the simulated file system performed before this one.
    pub number: u64,
    /// The kind of the operation.
    pub kind: OpKind,
    /// The path of the file or directory. For a rename, this is the old path.
    pub path: &'a Path,
}

/// A rule that makes file system operations fail. Inject it with [`Simulated::fail`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The error with which the operation fails.
    pub kind: FaultKind,
    /// Whether the fault fires once or repeatedly.
    pub times: Times,
    /// The kind of operation to fail, or `None` for all mutating operations.
    pub only: Option<OpKind>,
    /// The zero-based index of the first operation that can fail. It is compared with
    /// [`operations_of`](Simulated::operations_of) if `only` is set, and with [`operations`](Simulated::operations)
    /// otherwise.
    pub from: u64,
}

/// The error that an injected fault causes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultKind {
    /// An I/O error (`EIO`). After an fsync fails this way, it is unknown which data reached the disk.
    Eio,
    /// The disk is full (`ENOSPC`).
    Enospc,
    /// The process is out of file descriptors (`EMFILE`).
    Emfile,
    /// A write stores only a prefix of its bytes and fails with `ENOSPC`. This affects only [`OpKind::WriteAt`].
    ShortWrite,
}

/// The number of times that an injected fault fires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Times {
    /// The fault fires once and is then removed.
    Once,
    /// The fault fires on every matching operation until [`heal`](Simulated::heal) is called.
    Forever,
}

impl Fault {
    /// Creates a fault that fails the next mutating operation.
    pub fn once(kind: FaultKind) -> Self {
        Self { kind, times: Times::Once, only: None, from: 0 }
    }

    /// Creates a fault that fails every mutating operation.
    pub fn forever(kind: FaultKind) -> Self {
        Self { kind, times: Times::Forever, only: None, from: 0 }
    }

    /// Restricts the fault to one kind of operation, which may be a read.
    #[must_use]
    pub fn only(self, kind: OpKind) -> Self {
        Self { only: Some(kind), ..self }
    }

    /// Lets the first `passed` matching operations succeed before the fault fires. Operations are counted from the
    /// creation of the simulated file system, not from this call.
    #[must_use]
    pub fn after(self, passed: u64) -> Self {
        Self { from: passed, ..self }
    }

    pub(super) fn hits(&self, kind: OpKind, number: u64, number_of_kind: u64) -> bool {
        let is_due = match self.only {
            Some(only) => only == kind && number_of_kind >= self.from,
            None => kind.is_mutating() && number >= self.from,
        };
        is_due && (self.kind != FaultKind::ShortWrite || kind == OpKind::WriteAt)
    }
}

impl FaultKind {
    /// Returns the error that the operating system would report for this fault.
    pub(super) fn error(self) -> io::Error {
        match self {
            Self::Eio => system_error(5, io::ErrorKind::Other),
            Self::Enospc | Self::ShortWrite => system_error(28, io::ErrorKind::StorageFull),
            // ERROR_TOO_MANY_OPEN_FILES.
            Self::Emfile if cfg!(windows) => io::Error::from_raw_os_error(4),
            Self::Emfile => system_error(24, io::ErrorKind::Other),
        }
    }
}

/// Returns an error with the given errno on Unix. Windows uses other codes, so there the error has only its `kind`.
fn system_error(unix_number: i32, kind: io::ErrorKind) -> io::Error {
    if cfg!(unix) { io::Error::from_raw_os_error(unix_number) } else { kind.into() }
}
