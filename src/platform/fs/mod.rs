//! The file system abstraction. All file access goes through the [`Fs`] trait, which has two implementations: the real
//! [`Disk`], and a simulator that can inject a power loss between any two operations.
//!
//! The module is public so that applications can run their own crash tests, by passing [`Simulated`] to
//! `Broker::builder().fs(..)`. The trait follows the needs of the storage layer and may change in any release.
//!
//! The storage layer assumes only the following, and the simulator guarantees no more:
//! - Written bytes are durable only after [`File::sync_data`] returns. Until then, any subset of the 512-byte sectors
//!   may have reached the disk, in any order.
//! - A create, rename or remove is durable only after [`Fs::sync_dir`] returns for its directory.
//! - After a failed fsync, it is unknown which bytes reached the disk, even if a later fsync succeeds.
//! - An fsync reports the errors only of writes that were made while its [`File`] was open.
//! - A 512-byte sector is written atomically.

pub(crate) mod words;
pub(crate) mod checked;
pub(crate) mod fork;
#[allow(clippy::disallowed_methods, reason = "nothing can signal a wait for a process that shares only a file")]
pub(crate) mod lease;
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module wraps `std::fs`")]
mod volume;
#[allow(clippy::disallowed_types, reason = "this module wraps `std::fs`")]
mod file_system;
#[cfg(unix)]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module wraps `std::fs`")]
mod modes;
#[allow(clippy::disallowed_methods, reason = "this module reads the kernel's boot ID")]
mod identifiers;
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this module wraps `std::fs`")]
pub mod disk;
pub mod simulated;
pub(crate) mod adapter;
pub(crate) mod replace;
pub(crate) mod pool;
pub(crate) mod cache;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

pub use disk::Disk;
pub use simulated::Simulated;

/// A real or simulated file system.
pub trait Fs: Send + Sync + fmt::Debug + 'static {
    /// Creates an empty file for reading and writing. Fails with `AlreadyExists` if the path exists. The file is accessible only
    /// to its owner, and to the group of a [shared](Self::create_subdir) directory, if the platform supports that.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Opens an existing file for reading only. Memory maps of the file must not be written to.
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Renames a file within its directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. On Unix, existing memory maps of the file stay readable.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and any missing parents. New directories are accessible only to their owner, if the platform
    /// supports that. Existing directories are not an error, and keep their permissions.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory inside a data directory, like [`create_dir`](Self::create_dir). If its parent has the
    /// set-group-ID bit and is readable by its group, so is the new directory. The default calls `create_dir`.
    fn create_subdir(&self, path: &Path) -> io::Result<()> {
        self.create_dir(path)
    }
    /// Takes from the directory `dir`, and from its entries whose names match `is_own`, the access that new files would not give
    /// to other users. Fails if both the directory and such an entry stay open to them. The default does nothing.
    #[doc(hidden)]
    fn restrict_access(&self, _dir: &Path, _is_own: fn(&str) -> bool) -> io::Result<()> {
        Ok(())
    }
    /// Removes a directory and everything in it.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns the names of a directory's entries, in no particular order. Fails with `NotFound` if the directory is
    /// missing.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;
    /// Fsyncs a directory, which makes earlier creates, renames and removes in it durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Returns `false` if [`sync_dir`](Self::sync_dir) succeeds without any effect, because the file system has no such
    /// fsync. The default returns `true`.
    fn can_sync_dir(&self, _path: &Path) -> bool {
        true
    }
    /// Takes an exclusive lock on `path`, creating the file if necessary. Fails with `WouldBlock` if the lock is held,
    /// even by this process. The lock is released when the returned file is dropped or the process exits.
    fn lock(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Returns whether a broker has extended its lock to the directory `dir`: see [`File::lock_sibling`]. The default returns
    /// `false`.
    #[doc(hidden)]
    fn is_dir_locked(&self, _dir: &Path) -> bool {
        false
    }
    /// Returns the number of free bytes on the file system that contains `path`, or `u64::MAX` if it reports no size.
    fn free_space(&self, path: &Path) -> io::Result<u64>;
    /// Returns the size in bytes of the file system that contains `path`, which need not exist yet. The default returns
    /// `None`, meaning unknown.
    fn total_space(&self, _path: &Path) -> Option<u64> {
        None
    }
    /// Returns the disk space in bytes that a file uses: its allocated blocks if the platform reports them, or else its
    /// length.
    fn allocated(&self, path: &Path) -> io::Result<u64> {
        self.open_read(path)?.len()
    }
    /// Returns a nonzero ID that stays the same until the machine reboots.
    fn boot_id(&self) -> io::Result<u128>;
    /// Returns an unpredictable random number. The simulator derives it from its seed instead.
    fn random(&self) -> u64;
    /// Returns an absolute path for `path`, without symbolic links and `..`. Its last components need not exist. The
    /// default returns `path` unchanged, for file systems that have neither links nor a working directory.
    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(path.into())
    }
    /// Returns the maximum number of files that the process may have open. The default returns `None`, meaning no
    /// limit.
    fn descriptor_limit(&self) -> Option<u64> {
        None
    }
    /// Returns the maximum size of the process's address space in bytes. The default returns `None`, meaning no limit.
    fn address_space_limit(&self) -> Option<u64> {
        None
    }
    /// Returns the maximum size of a file in bytes, beyond which a write raises SIGXFSZ. The default returns `None`,
    /// meaning no limit.
    fn file_size_limit(&self) -> Option<u64> {
        None
    }
    /// Returns whether this is the operating system's file system with no layer in between. Its files and maps then
    /// count against the limits of the whole process, and the broker may fsync a file through one of its maps instead
    /// of calling [`File::sync_data`]. The default returns `false`.
    fn is_native(&self) -> bool {
        false
    }
    /// Reads a whole file into memory. Use this only for small files.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open_read(path)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(|_| io::ErrorKind::FileTooLarge)?];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    }
    /// Returns whether memory maps and [`File::write_at`] share one page cache. If so, both kinds of write may be
    /// mixed, and an fsync of the file covers both.
    fn has_unified_cache(&self) -> bool;
    /// Returns whether the broker may start background threads when it uses this file system. A deterministic
    /// simulation returns false, so that a seed always gives the same run; background work then runs inline.
    fn allows_threads(&self) -> bool;
    /// Returns whether the unwritten part of a file in `dir` takes no space, and [`File::next_data`] skips it. If not, segments
    /// start small and grow. The default returns `true`.
    fn has_sparse_files(&self, _dir: &Path) -> bool {
        true
    }
    /// Returns whether removing or replacing a mapped file fails with `PermissionDenied`, as on Windows. The default returns
    /// `false`.
    fn keeps_mapped_files(&self) -> bool {
        false
    }
    /// Returns whether no call waits for a device, so that async calls need no other thread. A broker asks once, when it opens.
    #[doc(hidden)]
    fn never_blocks(&self) -> bool {
        false
    }
    /// Deletes the files that were mapped when they were removed, and returns those that remain.
    #[doc(hidden)]
    fn finish_removals(&self) -> Vec<PathBuf> {
        Vec::new()
    }
}

impl dyn Fs {
    /// Returns the [free bytes](Fs::free_space), unless the call fails or the file system reports no size.
    pub(crate) fn known_free_space(&self, path: &Path) -> Option<u64> {
        self.free_space(path).ok().filter(|free| *free != u64::MAX)
    }
}

/// An open file. Positions and lengths are in bytes.
#[expect(clippy::len_without_is_empty, reason = "`len` is fallible, and no caller needs `is_empty`")]
pub trait File: Send + Sync + fmt::Debug {
    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Truncates or extends the file. New bytes read as zeros and have no blocks allocated. The file must not be
    /// mapped; the simulator returns `ResourceBusy` if it is.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Fills `buf` from position `at` and returns the number of bytes read, which is short only at the end of the file.
    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize>;
    /// Writes all of `bytes` at `at`.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Allocates disk blocks for the range, so that later writes to it cannot run out of space. Existing content is
    /// unchanged, and a shorter file is extended with zeros. If space runs out, fails with `StorageFull` and leaves the
    /// content and length unchanged.
    ///
    /// The range must not be written concurrently, because platforms without `fallocate` overwrite zero blocks with
    /// zeros.
    fn allocate(&self, range: Range<u64>) -> io::Result<()>;
    /// Allocates like [`allocate`](Self::allocate), but may only extend the file if the blocks would have to be written and
    /// the file has no [`mapped_write_unit`](Self::mapped_write_unit). The default calls `allocate`.
    fn preallocate(&self, range: Range<u64>) -> io::Result<()> {
        self.allocate(range)
    }
    /// Makes the range read as zeros, without changing the file's length. Holes stay unallocated, and allocated blocks
    /// may be freed, so [`allocate`](Self::allocate) the range again before writing to it.
    ///
    /// This needs no free space, with one exception: a copy-on-write file system must copy a data block that the range
    /// covers only partly.
    fn zero(&self, range: Range<u64>) -> io::Result<()>;
    /// Makes all bytes written so far durable, with the metadata needed to read them (`fdatasync`). This includes
    /// writes through a memory map if [`Fs::has_unified_cache`] is true.
    fn sync_data(&self) -> io::Result<()>;
    /// Starts to write a range to the disk, so that the next fsync has less to do. This makes nothing durable, and leaves any
    /// error to that fsync. The default does nothing.
    fn start_write_back(&self, _range: Range<u64>) {}
    /// Asks that small writes go to the disk without passing through the page cache, and returns whether they will. That makes
    /// a write of whole 4 KiB pages and its fsync faster. The writes still need [`sync_data`](Self::sync_data). The default
    /// returns `false`.
    fn bypass_cache(&self) -> bool {
        false
    }
    /// Returns the first position at or after `at` that may hold nonzero data, or `None` if only holes follow. The
    /// result may be conservative: returning `at` is always correct.
    fn next_data(&self, at: u64) -> io::Result<Option<u64>> {
        Ok(Some(at))
    }
    /// Marks a range as dirty, so that the next fsync writes its current content even if the page cache considers it
    /// clean. Use this when an earlier fsync of the file may have failed. The range must not be written concurrently.
    fn write_again(&self, range: Range<u64>) -> io::Result<()>;
    /// Evicts the file's clean pages from the page cache, so that the next read comes from the disk. Use this after a
    /// failed fsync.
    fn forget_cache(&self) -> io::Result<()>;
    /// Creates a shared memory map of the first `len` bytes, which must be within the file. The map is aligned to at
    /// least eight bytes. Reads through the map see every write. Writes through the map reach the file only if
    /// [`Fs::has_unified_cache`] is true.
    ///
    /// The broker refuses a region that is too short or not aligned. It borrows records directly from a region that a file of
    /// [`Disk`] has returned during this call, unless a clone of it is kept. From any other it copies what it reads, which can
    /// take as much memory as the segment. It never writes through a region that the application has made.
    fn map(&self, len: usize) -> io::Result<Region>;
    /// Returns the granularity in bytes, a power of two, at which the file must be [allocated](Self::allocate) before
    /// it is written through a memory map.
    ///
    /// Before writing any byte through a map, allocate the whole aligned unit that contains the byte, or up to the end
    /// of the file. Otherwise a full disk kills the process with SIGBUS.
    ///
    /// The default is `None`, which means that allocating does not guarantee space, as on copy-on-write file systems.
    /// Any write or fsync of such a file may fail with `StorageFull`. Unless it has a
    /// [`guarded_write_unit`](Self::guarded_write_unit), it is written only with [`write_at`](Self::write_at).
    fn mapped_write_unit(&self) -> Option<u64> {
        None
    }
    /// Returns the [`mapped_write_unit`](Self::mapped_write_unit) for a writer that catches SIGBUS. Unlike that method, it
    /// does not promise that allocated blocks can be written. The default calls `mapped_write_unit`.
    fn guarded_write_unit(&self) -> Option<u64> {
        self.mapped_write_unit()
    }
    /// Returns two numbers that distinguish this file from all other existing ones, such as its device and inode. The
    /// default returns `None`, and a file that is reopened by its path is then assumed to be the same.
    fn id(&self) -> Option<(u64, u64)> {
        None
    }
    /// Returns whether the file system reports that no directory has the file any more. The default returns `false`.
    fn is_unlinked(&self) -> bool {
        false
    }
    /// Guards `dir` against a broker that this lock does not exclude, until the file is dropped. Call it once, on a file from
    /// [`Fs::lock`]. Fails with `WouldBlock` if such a broker is writing. If one may be running, fences it and calls
    /// `on_takeover`, or fails with `ResourceBusy` if that is `None`. The default does nothing.
    #[doc(hidden)]
    fn take_lease(&self, _dir: &Path, _on_takeover: Option<&mut dyn FnMut()>) -> io::Result<()> {
        Ok(())
    }
    /// Extends the lock of a file from [`Fs::lock`] to the directory `dir` beside it, so that it outlasts a deletion of the
    /// file. Fails with `WouldBlock` if another broker has done so. Does nothing if `dir` is locked already or cannot be
    /// locked, and by default.
    #[doc(hidden)]
    fn lock_sibling(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }
}

/// Returns whether `path` is known not to name the file with this [`id`](File::id) any more.
pub(crate) fn has_lost_name(fs: &dyn Fs, id: Option<(u64, u64)>, path: &Path) -> bool {
    match volume::file_id_at(fs, path) {
        Ok(found) => found.zip(id).is_some_and(|(found, own)| found != own),
        Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}

/// Fails if `file`, which was opened at `path`, has been deleted. Its fsyncs still succeed, but make nothing durable.
pub(crate) fn check_not_deleted(fs: &dyn Fs, file: &dyn File, path: impl FnOnce() -> PathBuf) -> io::Result<()> {
    // Some FUSE and SMB mounts report no links for any file.
    if let Some(path) = file.is_unlinked().then(path).filter(|path| has_lost_name(fs, file.id(), path)) {
        return Err(io::Error::other(format!("another program has deleted or replaced {}", path.display())));
    }
    Ok(())
}

/// The content of a file in shared memory: a memory map, or an in-process substitute for one. Only `storage::mmap`
/// accesses the memory.
#[derive(Clone, Debug)]
pub enum Region {
    /// A mapping of the page cache.
    Mapped(Arc<memmap2::MmapRaw>),
    /// A file that is held in process memory: its content as native-endian words, and its length in bytes. The words
    /// are boxed because a zeroed box can be allocated without touching its pages.
    Memory(Arc<Box<[AtomicU64]>>, usize),
}

impl Region {
    /// Returns a pointer to the start of the region.
    pub fn as_ptr(&self) -> *mut u8 {
        match self {
            Self::Mapped(map) => map.as_mut_ptr(),
            Self::Memory(words, _) => words.as_ptr().cast_mut().cast(),
        }
    }

    /// Returns the length of the region in bytes.
    pub fn len(&self) -> usize {
        match self {
            Self::Mapped(map) => map.len(),
            Self::Memory(_, len) => *len,
        }
    }

    /// Returns whether the region has a length of zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Returns whether all bytes are zero. It compares page-sized slices, which is many times faster than a loop over
/// bytes.
pub(crate) fn is_zeros(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; _];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}
