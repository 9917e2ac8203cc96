//! The [`Fs`] implementation for the operating system's file system. Other modules use the trait instead of `std::fs`.
//!
//! The implementation is tuned for Linux. Other platforms give the same guarantees with slower fallbacks: they allocate
//! and zero a range by writing zeros, do not rely on sparse files, and use memory maps only for reading
//! ([`has_unified_cache`](Fs::has_unified_cache) is false). Errors from the operating system keep their error code.

use std::fs::OpenOptions;
use std::io;
use std::ops::Range;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::platform::fs::checked::{Origin, vouch};
use crate::platform::fs::file_system::{FileSystem, file_system};
use crate::platform::fs::fork::{HeldLock, is_locked_here};
use crate::platform::fs::identifiers::{boot_id, random_u64};
use crate::platform::fs::lease::{HeldLease, Permit};
#[cfg(unix)]
use crate::platform::fs::modes;
use crate::platform::fs::volume::{
    free_space, has_sparse_files, link_count, or_plain_fsync, retry_for, retry_interrupted, sync_dir, when_unshared,
};
use crate::platform::fs::{File, Fs, Region};

/// How long to wait for a lock that may be about to be released.
const LOCK_WAIT: Duration = Duration::from_secs(1);
/// The address space that a map must leave free. A map can fail with an error, but a failed allocation aborts the process.
const HEAP_RESERVE: usize = 16 << 20;

/// The operating system's file system.
#[derive(Clone, Copy, Default, Debug)]
pub struct Disk;

impl Fs for Disk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let permit = Permit::to_change(path)?;
        let file = create_file(path)?;
        Ok(Arc::new(DiskFile { permit, ..DiskFile::new(file, Access::ReadWrite) }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let permit = Permit::to_change(path)?;
        let file = open(OpenOptions::new().read(true).write(true), path)?;
        Ok(Arc::new(DiskFile { permit, ..DiskFile::new(file, Access::ReadWrite) }))
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile::new(open(OpenOptions::new().read(true), path)?, Access::ReadOnly)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Permit::to_change(to)?;
        when_unshared(|| std::fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Permit::to_change(path)?;
        when_unshared(|| std::fs::remove_file(path))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        // Allow an existing directory, so that a forked child that opens its own broker gets as far as taking the lock.
        Permit::to_change(path).map(drop).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })?;
        let mut builder = std::fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, modes::PRIVATE_DIR);
        builder.recursive(true);
        when_unshared(|| builder.create(path)).map_err(|error| {
            let dangling = path.ancestors().filter(|path| !path.exists()).find_map(|path| path.read_link().ok());
            let explain = |to: PathBuf| format!("it links to {}, which does not exist", to.display());
            dangling.map_or(error, |to| io::Error::new(io::ErrorKind::NotFound, explain(to)))
        })
    }

    #[cfg(unix)]
    fn create_subdir(&self, path: &Path) -> io::Result<()> {
        use std::os::unix::fs::DirBuilderExt;
        let mode = modes::for_subdir(path);
        if mode == modes::PRIVATE_DIR || path.is_dir() {
            return self.create_dir(path);
        }
        Permit::to_change(path)?;
        when_unshared(|| std::fs::DirBuilder::new().mode(mode).recursive(true).create(path))
    }

    #[cfg(unix)]
    fn restrict_access(&self, dir: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
        Permit::to_change(dir)?;
        modes::restrict(dir, is_own)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        Permit::to_change(path)?;
        when_unshared(|| std::fs::remove_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        // Headwater never creates a name that is not Unicode. Such a name is still listed, lossily, so that a directory
        // with unrelated files is not mistaken for an empty one.
        let is_in_file = || cfg!(windows) && path.ancestors().any(Path::is_file);
        let name = |entry: io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        // Windows has several codes for that, one of which means that the directory does not exist.
        when_unshared(|| std::fs::read_dir(path)?.map(name).collect())
            .map_err(|error| if is_in_file() { io::ErrorKind::NotADirectory.into() } else { error })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        sync_dir(path)?;
        Permit::of(path).confirm()
    }

    fn can_sync_dir(&self, path: &Path) -> bool {
        !matches!(sync_dir(path), Ok(false))
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        // Do not truncate: until this process has the lock, the file's content belongs to the current holder.
        let mut options = options_to_create(path);
        options.create(true).truncate(false);
        // Windows cannot lock a directory as well. Without FILE_SHARE_DELETE, it lets nobody delete or replace this file.
        #[cfg(windows)]
        {
            const FILE_SHARE_READ_AND_WRITE: u32 = 0x1 | 0x2;
            std::os::windows::fs::OpenOptionsExt::share_mode(&mut options, FILE_SHARE_READ_AND_WRITE);
        }
        let open = || open(&options, path);
        let locked = open()?;
        // The lock has an open file to itself, which a forked child closes. On Windows only that file may write.
        let file = if cfg!(unix) { open()? } else { locked.try_clone()? };
        // A dropped broker keeps its lock until its threads have finished their steps. Windows releases the lock of a process
        // only some time after the exit.
        let wait = if cfg!(windows) || is_locked_here(path) { LOCK_WAIT } else { Duration::ZERO };
        retry_for(wait, io::ErrorKind::WouldBlock, || Ok(locked.try_lock()?))?;
        let lock = HeldLock::register(locked, path)?;
        Ok(Arc::new(DiskFile { _lock: Some(lock), ..DiskFile::new(file, Access::ReadWrite) }))
    }

    #[cfg(unix)]
    fn is_dir_locked(&self, dir: &Path) -> bool {
        let lock = open(OpenOptions::new().read(true), dir).and_then(|file| HeldLock::lock_dir(file, dir));
        lock.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    fn free_space(&self, path: &Path) -> io::Result<u64> {
        free_space(path)
    }

    #[cfg(unix)]
    fn total_space(&self, path: &Path) -> Option<u64> {
        let stat = std::path::absolute(path).ok()?.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
        // A tmpfs without a size limit reports no blocks at all.
        Some(stat.f_blocks.saturating_mul(stat.f_frsize)).filter(|size| *size > 0)
    }

    #[cfg(windows)]
    fn total_space(&self, path: &Path) -> Option<u64> {
        std::path::absolute(path).ok()?.ancestors().find_map(|path| fs4::total_space(path).ok())
    }

    #[cfg(unix)]
    fn allocated(&self, path: &Path) -> io::Result<u64> {
        // `st_blocks` counts 512-byte units, regardless of the file system's block size.
        Ok(std::os::unix::fs::MetadataExt::blocks(&std::fs::metadata(path)?) * 512)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        let mut resolved = PathBuf::new();
        for component in std::path::absolute(path)?.components() {
            match component {
                Component::ParentDir => _ = resolved.pop(),
                Component::Normal(name) => {
                    resolved.push(name);
                    // If the path does not exist or is unreadable, the later operation on the path reports the error.
                    resolved = std::fs::canonicalize(&resolved).unwrap_or(resolved);
                }
                root => resolved.push(root),
            }
        }
        Ok(resolved)
    }

    #[cfg(unix)]
    fn descriptor_limit(&self) -> Option<u64> {
        rustix::process::getrlimit(rustix::process::Resource::Nofile).current
    }

    #[cfg(target_os = "linux")]
    fn address_space_limit(&self) -> Option<u64> {
        rustix::process::getrlimit(rustix::process::Resource::As).current
    }

    #[cfg(target_os = "linux")]
    fn file_size_limit(&self) -> Option<u64> {
        rustix::process::getrlimit(rustix::process::Resource::Fsize).current
    }

    fn is_native(&self) -> bool {
        true
    }

    fn boot_id(&self) -> io::Result<u128> {
        Ok(boot_id())
    }

    fn random(&self) -> u64 {
        random_u64()
    }

    fn has_unified_cache(&self) -> bool {
        cfg!(target_os = "linux")
    }

    fn allows_threads(&self) -> bool {
        true
    }

    fn has_sparse_files(&self, dir: &Path) -> bool {
        has_sparse_files(dir)
    }

    fn keeps_mapped_files(&self) -> bool {
        cfg!(windows)
    }
}

#[derive(Debug)]
struct DiskFile {
    file: std::fs::File,
    access: Access,
    /// A forked child and a fenced broker have the descriptor too, but may not modify the file.
    permit: Permit,
    /// Whether the file is open for direct I/O.
    is_direct: AtomicBool,
    /// The lease of a lock file. It is dropped before the locks.
    lease: OnceLock<HeldLease>,
    #[cfg_attr(not(unix), allow(dead_code, reason = "only Unix locks a directory"))]
    sibling_lock: OnceLock<HeldLock>,
    _lock: Option<HeldLock>,
}

/// The mode in which a file was opened. A memory map of the file cannot have more access than this.
#[derive(Clone, Copy, Debug)]
enum Access {
    ReadWrite,
    ReadOnly,
}

/// Makes the content and the metadata of a file durable, also on a Mac's volumes that lack `F_FULLFSYNC`.
#[doc(hidden)]
pub fn sync_file(file: &std::fs::File) -> io::Result<()> {
    or_plain_fsync(file, file.sync_all())
}

/// Creates a file as [`Fs::create`] does, for the files that the command line keeps in a data directory.
#[doc(hidden)]
pub fn create_file(path: &Path) -> io::Result<std::fs::File> {
    open(options_to_create(path).create_new(true), path)
}

/// Returns the options to read and write `path`, with the mode that it gets if it is created.
#[cfg_attr(not(unix), allow(unused_variables, reason = "only Unix has modes"))]
fn options_to_create(path: &Path) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, modes::for_file(path));
    options
}

/// Opens a file. std sets close-on-exec, and retries when a signal interrupts the call.
fn open(options: &OpenOptions, path: &Path) -> io::Result<std::fs::File> {
    let file = when_unshared(|| options.open(path))?;
    // If the application has closed a standard stream, the file gets that number, and the next log line overwrites its header.
    #[cfg(unix)]
    let file = renumber_from(file, 3)?;
    Ok(file)
}

/// Gives an open file a new descriptor number that is at least `lowest`.
#[cfg(unix)]
fn renumber_from(file: std::fs::File, lowest: i32) -> io::Result<std::fs::File> {
    if std::os::fd::AsRawFd::as_raw_fd(&file) >= lowest {
        return Ok(file);
    }
    Ok(rustix::io::fcntl_dupfd_cloexec(&file, lowest)?.into())
}

impl File for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.permit.check()?;
        self.file.set_len(len)
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match retry_interrupted(|| read_some(&self.file, &mut buf[done..], at.saturating_add(done as u64)))? {
                0 => break,
                read => done += read,
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.permit.check()?;
        // Relaxed: the file has one writer at a time.
        if self.is_direct.load(Ordering::Relaxed) { self.write_direct(bytes, at) } else { self.write_all_at(bytes, at) }
    }

    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        self.allocate_or(range, |range| self.allocate_by_writing(range))
    }

    fn preallocate(&self, range: Range<u64>) -> io::Result<()> {
        self.allocate_or(range, |range| match self.mapped_write_unit() {
            Some(_) => self.allocate_by_writing(range),
            None => Ok(()),
        })
    }

    fn zero(&self, range: Range<u64>) -> io::Result<()> {
        self.permit.check()?;
        let len = self.len()?;
        let range = range.start.min(len)..range.end.min(len);
        let block = BLOCK_BYTES as u64;
        let whole = range.start.next_multiple_of(block)..range.end / block * block;
        if whole.is_empty() || !punch_hole(&self.file, &whole)? {
            return self.zero_by_writing(range);
        }
        self.zero_by_writing(range.start..whole.start)?;
        self.zero_by_writing(whole.end..range.end)
    }

    fn sync_data(&self) -> io::Result<()> {
        // The kernel reports a write error once per open file, so a forked child must not consume its parent's error.
        self.permit.check()?;
        // fdatasync on Linux, F_FULLFSYNC on Apple's systems, FlushFileBuffers on Windows.
        or_plain_fsync(&self.file, self.file.sync_data())?;
        self.permit.confirm()
    }

    #[cfg(target_os = "linux")]
    fn start_write_back(&self, range: Range<u64>) {
        use crate::platform::write_back;
        if range.is_empty() {
            return;
        }
        let file = std::os::fd::AsFd::as_fd(&self.file);
        if super::file_system::is_on_overlay(&self.file) {
            write_back::start_on_overlay(file, range);
        } else {
            write_back::start(file, range);
        }
    }

    fn bypass_cache(&self) -> bool {
        // Other file systems emulate direct I/O, or have to do more work for it.
        file_system(&self.file) == FileSystem::Ext && self.set_direct(true)
    }

    #[cfg(target_os = "linux")]
    fn next_data(&self, at: u64) -> io::Result<Option<u64>> {
        // This moves the file cursor, which is harmless because all I/O is positional.
        match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(at)) {
            Ok(place) => Ok(Some(place)),
            Err(rustix::io::Errno::NXIO) => Ok(None),
            Err(_) => Ok(Some(at)),
        }
    }

    fn write_again(&self, range: Range<u64>) -> io::Result<()> {
        const PIECE: u64 = 1 << 20;
        let mut piece = vec![0; PIECE.min(range.end.saturating_sub(range.start)) as usize];
        let mut at = range.start;
        while at < range.end {
            let wanted = (range.end - at).min(PIECE) as usize;
            let read = self.read_at(&mut piece[..wanted], at)?;
            if read == 0 {
                break;
            }
            self.write_at(&piece[..read], at)?;
            at += read as u64;
        }
        Ok(())
    }

    fn forget_cache(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(())
    }

    fn map(&self, len: usize) -> io::Result<Region> {
        // Reading a mapped page beyond the end of the file raises SIGBUS, so reject such a map while an error is
        // possible.
        if self.len()? < len as u64 {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "cannot map beyond the end of the file"));
        }
        let origin = Origin::Disk { is_writable: matches!(self.access, Access::ReadWrite) };
        if matches!(self.access, Access::ReadOnly) && self.lacks_room_to_read_holes() {
            return Ok(vouch(self.copy_to_memory(len)?, origin));
        }
        let mut options = memmap2::MmapOptions::new();
        options.len(len);
        let map = match self.access {
            Access::ReadWrite => options.map_raw(&self.file)?,
            Access::ReadOnly => options.map_raw_read_only(&self.file)?,
        };
        if usize::BITS < 64 || Disk.address_space_limit().is_some() {
            memmap2::MmapMut::map_anon(HEAP_RESERVE)?;
        }
        Ok(vouch(Region::Mapped(Arc::new(map)), origin))
    }

    fn mapped_write_unit(&self) -> Option<u64> {
        let file_system = file_system(&self.file);
        file_system.store_unit().filter(|_| file_system.reserves_blocks())
    }

    fn guarded_write_unit(&self) -> Option<u64> {
        file_system(&self.file).store_unit()
    }

    #[cfg(unix)]
    fn id(&self) -> Option<(u64, u64)> {
        use std::os::unix::fs::MetadataExt;
        self.file.metadata().ok().map(|file| (file.dev(), file.ino()))
    }

    fn is_unlinked(&self) -> bool {
        link_count(&self.file) == Some(0)
    }

    fn take_lease(&self, dir: &Path, on_takeover: Option<&mut dyn FnMut()>) -> io::Result<()> {
        let is_shared = file_system(&self.file) == FileSystem::Shared;
        let file = self.file.try_clone()?;
        #[cfg(unix)]
        let file = renumber_from(file, 3)?;
        let file = Self::new(file, Access::ReadWrite);
        // The cache of such a mount would hide another broker's token. Not every one of them allows direct I/O of a few bytes.
        if is_shared && file.set_direct(true) && file.read_at(&mut [0], 1).is_err() {
            file.set_direct(false);
        }
        let token = random_u64() | 1;
        let lease = HeldLease::take(Box::new(file), dir, token, self.lock_scope(is_shared), on_takeover)?;
        self.lease.set(lease).map_err(|_| io::ErrorKind::AlreadyExists.into())
    }

    #[cfg(unix)]
    fn lock_sibling(&self, dir: &Path) -> io::Result<()> {
        if self.sibling_lock.get().is_some() {
            return Ok(());
        }
        let file = open(OpenOptions::new().read(true), dir)?;
        let Some(lock) = HeldLock::lock_dir(file, dir)? else { return Ok(()) };
        self.sibling_lock.set(lock).map_err(|_| io::ErrorKind::AlreadyExists.into())
    }
}

impl DiskFile {
    fn new(file: std::fs::File, access: Access) -> Self {
        let permit = Permit::without_lease();
        Self {
            file,
            access,
            permit,
            is_direct: AtomicBool::new(false),
            lease: OnceLock::new(),
            sibling_lock: OnceLock::new(),
            _lock: None,
        }
    }

    /// Returns a number that another process also gets only if its lock of this file and ours exclude each other.
    fn lock_scope(&self, is_shared: bool) -> u64 {
        // Another open file has the lock, so this succeeds only where locks exclude nobody.
        if cfg!(unix) && self.file.try_lock().is_ok() {
            return random_u64() | 1;
        }
        // One kernel at a time mounts a local file system, and all of its processes see the lock. Those of a virtual machine on a
        // Mac or on Windows do not, whatever type the mount has there.
        if !is_shared {
            return if cfg!(target_os = "linux") { 0 } else { 2 };
        }
        self.id().map_or_else(random_u64, |(mount, _)| boot_id() as u64 ^ mount << 1) | 1
    }

    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            match retry_interrupted(|| write_some(&self.file, &bytes[done..], at.saturating_add(done as u64)))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => done += written,
            }
        }
        Ok(())
    }

    /// Writes `bytes`, or a copy unless they are aligned in memory as direct I/O requires. If the disk needs a coarser alignment, the
    /// file goes back to the page cache.
    fn write_direct(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        if bytes.len() > DIRECT_BYTES_MAX && self.set_direct(false) {
            let written = self.write_all_at(bytes, at);
            self.set_direct(true);
            return written;
        }
        let mut copy = Vec::<u8>::new();
        let mut aligned = bytes;
        if !bytes.as_ptr().addr().is_multiple_of(BLOCK_BYTES) {
            copy.reserve(BLOCK_BYTES + bytes.len());
            let start = copy.as_ptr().addr().wrapping_neg() % BLOCK_BYTES;
            copy.resize(start, 0);
            copy.extend_from_slice(bytes);
            aligned = &copy[start..];
        }
        match self.write_all_at(aligned, at) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && self.set_direct(false) => {
                self.write_all_at(bytes, at)
            }
            written => written,
        }
    }

    /// Turns direct I/O on or off, and returns whether that succeeded.
    #[cfg(target_os = "linux")]
    fn set_direct(&self, is_on: bool) -> bool {
        use rustix::fs::{OFlags, fcntl_setfl};
        // `open` sets none of the other flags that this call replaces.
        let flags = if is_on { OFlags::DIRECT } else { OFlags::empty() };
        // Relaxed: the file has one writer at a time.
        fcntl_setfl(&self.file, flags).inspect(|()| self.is_direct.store(is_on, Ordering::Relaxed)).is_ok()
    }

    #[cfg(not(target_os = "linux"))]
    fn set_direct(&self, _: bool) -> bool {
        false
    }

    /// Extends the file to cover `range`, and allocates its blocks. Calls `fallback` if there is no `fallocate`.
    fn allocate_or(&self, range: Range<u64>, fallback: impl FnOnce(Range<u64>) -> io::Result<()>) -> io::Result<()> {
        self.permit.check()?;
        if range.is_empty() {
            return Ok(());
        }
        // Allocate the blocks before extending the file, so that a full disk leaves the length unchanged.
        let has_blocks = try_allocate(&self.file, &range)?;
        let len = self.len()?;
        if len < range.end {
            self.set_len(range.end)?;
        }
        if has_blocks {
            return Ok(());
        }
        fallback(range.clone()).or_else(|full| {
            if len < range.end {
                self.set_len(len)?;
            }
            Err(full)
        })
    }

    /// Allocates blocks for a range within the file by writing, on systems that have no `fallocate`.
    ///
    /// A block with any nonzero byte is already allocated. A block that reads as zeros may be a hole, so it is
    /// overwritten with zeros. That loses no data, because the trait forbids concurrent writes to the range. The
    /// function does not query the file system for holes, since one that cannot allocate may not report them reliably
    /// either. It writes one block at a time: large writes create large page-cache folios, and each later small write
    /// would dirty a whole folio.
    fn allocate_by_writing(&self, range: Range<u64>) -> io::Result<()> {
        self.for_each_block(range, |at, block| {
            let read = self.read_at(block, at)?;
            if super::is_zeros(&block[..read]) { self.write_at(&block[..read], at) } else { Ok(()) }
        })
    }

    /// Zeroes a range by writing zeros over each block that contains nonzero data. Holes are skipped, so they stay
    /// unallocated.
    fn zero_by_writing(&self, range: Range<u64>) -> io::Result<()> {
        self.for_each_data_block(range, |at, block| self.write_at(&[0; BLOCK_BYTES][..block.len()], at))
    }

    /// Returns whether reading this sparse file through a memory map could run out of space. That is so on a tmpfs with
    /// less free space than the size of the file's holes. A tmpfs allocates a page even to read a hole through a map,
    /// and raises SIGBUS if it is full.
    #[cfg(target_os = "linux")]
    fn lacks_room_to_read_holes(&self) -> bool {
        use std::os::unix::fs::MetadataExt;
        if file_system(&self.file) != FileSystem::Tmpfs {
            return false;
        }
        let (Ok(file), Ok(space)) = (self.file.metadata(), rustix::fs::fstatvfs(&self.file)) else { return false };
        let holes = file.len().saturating_sub(file.blocks() * 512);
        // A tmpfs without a size limit reports no blocks at all.
        space.f_blocks > 0 && holes > space.f_bavail.saturating_mul(space.f_frsize)
    }

    #[cfg(not(target_os = "linux"))]
    fn lacks_room_to_read_holes(&self) -> bool {
        false
    }

    /// Reads the first `len` bytes into process memory, as a substitute for a memory map. Holes in the file use no
    /// memory.
    fn copy_to_memory(&self, len: usize) -> io::Result<Region> {
        let words: Box<[AtomicU64]> =
            bytemuck::allocation::try_zeroed_slice_box(len.div_ceil(8)).map_err(|()| io::ErrorKind::OutOfMemory)?;
        self.for_each_data_block(0..len as u64, |at, block| {
            for (word, bytes) in words[at as usize / 8..].iter().zip(block.chunks(8)) {
                let mut value = [0; 8];
                value[..bytes.len()].copy_from_slice(bytes);
                // Relaxed: the words are not shared yet.
                word.store(u64::from_ne_bytes(value), Ordering::Relaxed);
            }
            Ok(())
        })?;
        Ok(Region::Memory(Arc::new(words), len))
    }

    /// Calls `f` with the position and content of every block of the range that holds anything but zeros.
    fn for_each_data_block(
        &self,
        range: Range<u64>,
        mut f: impl FnMut(u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        const STEP: u64 = 256 << 10;
        let mut at = range.start;
        while let Some(data) = self.next_data(at)?.filter(|data| *data < range.end) {
            at = data.saturating_add(STEP).min(range.end);
            self.for_each_block(data..at, |at, block| {
                let read = self.read_at(block, at)?;
                if super::is_zeros(&block[..read]) { Ok(()) } else { f(at, &block[..read]) }
            })?;
        }
        Ok(())
    }

    /// Calls `f` for each block that overlaps the range, with the position of the overlap and a scratch buffer of its
    /// length.
    fn for_each_block(&self, range: Range<u64>, mut f: impl FnMut(u64, &mut [u8]) -> io::Result<()>) -> io::Result<()> {
        let mut buf = [0; BLOCK_BYTES];
        let mut at = range.start;
        while at < range.end {
            let end = (at - at % BLOCK_BYTES as u64).saturating_add(BLOCK_BYTES as u64).min(range.end);
            f(at, &mut buf[..(end - at) as usize])?;
            at = end;
        }
        Ok(())
    }
}

/// The largest write that bypasses the page cache. A larger one reaches the disk sooner through the cache.
pub(crate) const DIRECT_BYTES_MAX: usize = 256 << 10;
/// The chunk size for allocating or zeroing a range by writing. It is the page size of most machines.
const BLOCK_BYTES: usize = 4096;

/// Allocates blocks without changing the file's length. Returns false if the platform or file system does not support
/// it.
#[cfg(target_os = "linux")]
fn try_allocate(file: &std::fs::File, range: &Range<u64>) -> io::Result<bool> {
    fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, range)
}

#[cfg(not(target_os = "linux"))]
fn try_allocate(_: &std::fs::File, _: &Range<u64>) -> io::Result<bool> {
    Ok(false)
}

/// Frees the blocks of a range, which then reads as zeros. Returns false if the file system cannot, or has no room for
/// the metadata. `FALLOC_FL_ZERO_RANGE` is no alternative: it allocates every hole in the range.
#[cfg(target_os = "linux")]
fn punch_hole(file: &std::fs::File, range: &Range<u64>) -> io::Result<bool> {
    use rustix::fs::FallocateFlags;
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range) {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Ok(false),
        punched => punched,
    }
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_: &std::fs::File, _: &Range<u64>) -> io::Result<bool> {
    Ok(false)
}

#[cfg(target_os = "linux")]
fn fallocate(file: &std::fs::File, mode: rustix::fs::FallocateFlags, range: &Range<u64>) -> io::Result<bool> {
    use rustix::io::Errno;
    // The file system lacks the call or its mode, or a sandbox forbids it. If the file may not be written, the fallback fails.
    const REFUSALS: [Errno; 5] = [Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL, Errno::PERM, Errno::ACCESS];
    match retry_interrupted(|| rustix::fs::fallocate(file, mode, range.start, range.end - range.start)) {
        Ok(()) => Ok(true),
        Err(error) if Errno::from_io_error(&error).is_some_and(|code| REFUSALS.contains(&code)) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(unix)]
fn read_some(file: &std::fs::File, buf: &mut [u8], at: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::read_at(file, buf, at)
}

#[cfg(unix)]
fn write_some(file: &std::fs::File, bytes: &[u8], at: u64) -> io::Result<usize> {
    std::os::unix::fs::FileExt::write_at(file, bytes, at)
}

#[cfg(windows)]
fn read_some(file: &std::fs::File, buf: &mut [u8], at: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_read(file, buf, at)
}

#[cfg(windows)]
fn write_some(file: &std::fs::File, bytes: &[u8], at: u64) -> io::Result<usize> {
    std::os::windows::fs::FileExt::seek_write(file, bytes, at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::tests;

    fn scratch() -> tempfile::TempDir {
        tempfile::tempdir().expect("the machine has a directory for temporary files")
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn file_system_without_a_size_or_an_fsync_for_directories_is_usable() {
        assert_eq!(Disk.free_space("/proc".as_ref()).expect("queried"), u64::MAX);
        Disk.sync_dir("/proc".as_ref()).expect("there is nothing to do");
    }

    #[cfg(unix)]
    fn create(path: &Path) -> DiskFile {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path).expect("a new file");
        DiskFile::new(file, Access::ReadWrite)
    }

    #[test]
    fn disk_passes_the_conformance_checks() {
        let dir = scratch();
        tests::check(&Disk, dir.path());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn kernel_allocates_blocks_like_the_simulator() {
        for dir in [Some(scratch()), tempfile::tempdir_in("/dev/shm").ok()].into_iter().flatten() {
            tests::check_allocation(&Disk, dir.path());
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn zeroing_without_hole_punching_leaves_holes_alone() {
        let dir = scratch();
        let path = dir.path().join("file");
        let file = create(&path);
        file.set_len(8 << 20).expect("set_len");
        file.write_at(b"kept, not kept", 100).expect("write");
        file.write_at(b"far behind", 5 << 20).expect("write");
        file.zero_by_writing(104..8 << 20).expect("zero");
        file.sync_data().expect("sync");
        let content = Disk.read(&path).expect("read");
        assert!(&content[100..104] == b"kept" && crate::platform::fs::is_zeros(&content[104..]));
        assert!(Disk.allocated(&path).expect("stat") < 1 << 20);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn tmpfs_holes_beyond_free_space_are_not_mapped() {
        let dir = tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs");
        let path = dir.path().join("file");
        let file = create(&path);
        file.write_at(b"somedata+", 8192).expect("write");
        let map = || Disk.open_read(&path).expect("open").map(8201).expect("map");
        assert!(matches!(map(), Region::Mapped(_)));
        file.set_len(1 << 50).expect("more holes than any tmpfs has room for");
        let Region::Memory(words, 8201) = map() else { panic!("the holes are mapped") };
        // Relaxed: one thread.
        let word = |index: usize| words[index].load(Ordering::Relaxed).to_ne_bytes();
        assert_eq!([word(0), word(1024), word(1025)], [[0; 8], *b"somedata", *b"+\0\0\0\0\0\0\0"]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn kernel_limits_descriptors_like_the_simulator() {
        use rustix::process::{Resource, Rlimit, setrlimit};
        // The limit applies to the whole process, so the test runs again in a process of its own.
        const DIR: &str = "HEADWATER_TEST_LIMITED_DIR";
        if let Some(dir) = std::env::var_os(DIR) {
            setrlimit(Resource::Nofile, Rlimit { current: Some(32), maximum: Some(32) }).expect("a lower limit");
            return tests::check_descriptor_limit(&Disk, dir.as_ref());
        }
        let dir = scratch();
        let mut child = std::process::Command::new(std::env::current_exe().expect("this test program"));
        let output =
            child.arg("kernel_limits_descriptors_like_the_simulator").env(DIR, dir.path()).output().expect("it starts");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && report.contains("1 passed"), "{report}");
    }

    #[test]
    fn maps_and_writes_share_a_unified_cache() {
        let dir = scratch();
        if Disk.has_unified_cache() {
            tests::check_unified_cache(&Disk, dir.path());
        }
    }

    #[test]
    #[cfg(unix)]
    fn renumbered_descriptor_stays_close_on_exec() {
        use std::os::fd::AsRawFd;
        let dir = scratch();
        let file = create(&dir.path().join("file")).file;
        let lowest = file.as_raw_fd() + 1;
        let moved = renumber_from(file, lowest).expect("a free descriptor");
        assert!(moved.as_raw_fd() >= lowest);
        assert_eq!(rustix::io::fcntl_getfd(&moved), Ok(rustix::io::FdFlags::CLOEXEC));
    }

    #[test]
    fn lock_is_released_despite_an_inherited_descriptor() {
        let dir = scratch();
        let path = dir.path().join("lock");
        let file = OpenOptions::new().write(true).create_new(true).open(&path).expect("create");
        let inherited = file.try_clone().expect("a second descriptor of one open file, as after a fork");
        file.try_lock().expect("free");
        let held = HeldLock::register(file, &path).expect("registered");
        assert_eq!(Disk.lock(&path).expect_err("the lock is held").kind(), io::ErrorKind::WouldBlock);
        drop(held);
        Disk.lock(&path).expect("the lock was released");
        drop(inherited);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn allocate_reserves_real_blocks() {
        use std::os::unix::fs::MetadataExt;
        let dir = scratch();
        let file = create(&dir.path().join("file"));
        file.set_len(1 << 20).expect("set_len");
        assert_eq!(file.file.metadata().expect("metadata").blocks(), 0, "a hole has blocks");
        file.allocate(0..1 << 20).expect("allocate");
        let blocks = file.file.metadata().expect("metadata").blocks();
        assert!(blocks * 512 >= 1 << 20, "1 MiB was allocated and the file has {blocks} sectors");
        file.allocate(1 << 20..3 << 20).expect("allocate beyond the end");
        let blocks = file.file.metadata().expect("metadata").blocks();
        assert!(blocks * 512 >= 3 << 20, "3 MiB were allocated and the file has {blocks} sectors");
    }

    #[test]
    #[cfg(unix)]
    fn allocate_by_writing_reserves_blocks_and_keeps_data() {
        use std::os::unix::fs::MetadataExt;
        let dir = scratch();
        let file = create(&dir.path().join("file"));
        file.set_len(100_000).expect("set_len");
        file.write_at(b"kept", 50_001).expect("write");
        file.allocate_by_writing(1..100_000).expect("allocate");
        let mut found = vec![0; 100_000];
        assert_eq!(file.read_at(&mut found, 0).expect("read"), 100_000);
        assert_eq!(&found[50_001..50_005], b"kept");
        assert!(found[..50_001].iter().chain(&found[50_005..]).all(|byte| *byte == 0));
        let blocks = file.file.metadata().expect("metadata").blocks();
        assert!(blocks * 512 >= 100_000, "100,000 bytes were allocated and the file has {blocks} sectors");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn oversized_allocation_returns_storage_full_and_changes_nothing() {
        // A tmpfs fails immediately. A real disk would fill up first, which would affect its other users.
        let dir = tempfile::tempdir_in("/dev/shm").expect("a directory on tmpfs");
        let file = create(&dir.path().join("file"));
        file.write_at(b"here", 0).expect("write");
        let rejection = file.allocate(0..1 << 60).expect_err("the allocation exceeds the free space");
        assert_eq!(rejection.kind(), io::ErrorKind::StorageFull, "{rejection}");
        assert!(rejection.raw_os_error().is_some(), "{rejection} has lost its OS error code");
        assert_eq!(file.len().expect("len"), 4, "the failed allocation changed the file's length");
    }

    #[test]
    fn boot_id_is_stable_and_nonzero() {
        let first = Disk.boot_id().expect("boot_id");
        assert_eq!(first, Disk.boot_id().expect("boot_id"));
        assert_ne!(first, 0);
    }

    #[test]
    fn direct_and_cached_writes_overwrite_each_other() {
        let dir = scratch();
        let (path, mut expected) = (dir.path().join("file"), vec![0; 4 * DIRECT_BYTES_MAX]);
        let file = Disk.create(&path).expect("created");
        file.bypass_cache();
        let (large, small) = (2 * DIRECT_BYTES_MAX, BLOCK_BYTES);
        for (byte, (at, len)) in (1..).zip([(0, 2 * large), (small, small), (0, large), (large - small, 2 * small)]) {
            expected[at..at + len].fill(byte);
            file.write_at(&expected[at..at + len], at as u64).expect("written");
            assert!(Disk.read(&path).expect("read") == expected, "write {byte}");
        }
    }

    #[test]
    fn random_numbers_differ_from_call_to_call() {
        let mut numbers: Vec<u64> = (0..1_000).map(|_| Disk.random()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), 1_000);
    }
}
