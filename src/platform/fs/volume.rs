//! What differs between the volumes of Linux, macOS and Windows: sharing, free space, fsyncs and sparse files.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::platform::fs::Fs;
use crate::platform::time::Deadline;

/// How long an operation waits for a file that another program has opened.
const SHARING_WAIT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// How often an interrupted call is repeated. A FUSE daemon can answer every call with EINTR.
const INTERRUPTS_MAX: usize = 1000;

/// Repeats `operation` while a signal interrupts it, at most [`INTERRUPTS_MAX`] times.
pub(super) fn retry_interrupted<T, E: Into<io::Error>>(mut operation: impl FnMut() -> Result<T, E>) -> io::Result<T> {
    let mut interrupts = 0;
    loop {
        match operation().map_err(Into::into) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted && interrupts < INTERRUPTS_MAX => interrupts += 1,
            result => return result,
        }
    }
}

/// Repeats `operation` for at most `wait` while it fails with the error `busy`, and if a signal interrupts it.
pub(super) fn retry_for<T>(
    wait: Duration,
    busy: io::ErrorKind,
    operation: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    let deadline = Deadline::after(wait);
    loop {
        match retry_interrupted(&operation) {
            Err(error) if error.kind() == busy && deadline.left().is_some() => std::thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// Runs `operation` on a path, and waits if another program has opened its file exclusively, as Windows allows. Fails with
/// `ResourceBusy` if that lasts.
pub(super) fn when_unshared<T>(operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
    const ERROR_SHARING_VIOLATION: i32 = 32;
    if !cfg!(windows) {
        return retry_for(Duration::ZERO, io::ErrorKind::ResourceBusy, operation);
    }
    let explain = |error: io::Error| match error.raw_os_error() {
        Some(ERROR_SHARING_VIOLATION) => io::Error::new(
            io::ErrorKind::ResourceBusy,
            "another program has the file open; exclude the directory from virus scans and from indexing",
        ),
        _ => error,
    };
    retry_for(SHARING_WAIT, io::ErrorKind::ResourceBusy, || operation().map_err(explain))
}

/// Returns the [ID](super::File::id) of the file at `path`. On Unix, the native file system needs no descriptor for that.
pub(super) fn file_id_at(fs: &dyn Fs, path: &Path) -> io::Result<Option<(u64, u64)>> {
    #[cfg(unix)]
    if fs.is_native() {
        use std::os::unix::fs::MetadataExt;
        return retry_interrupted(|| std::fs::metadata(path)).map(|file| Some((file.dev(), file.ino())));
    }
    Ok(fs.open_read(path)?.id())
}

#[cfg(unix)]
pub(super) fn free_space(path: &Path) -> io::Result<u64> {
    let stat = retry_interrupted(|| rustix::fs::statvfs(path))?;
    // A ramfs, a tmpfs without a size limit and some FUSE file systems report no blocks at all.
    Ok(if stat.f_blocks == 0 { u64::MAX } else { stat.f_bavail.saturating_mul(stat.f_frsize) })
}

#[cfg(windows)]
pub(super) fn free_space(path: &Path) -> io::Result<u64> {
    fs4::available_space(path)
}

/// Fsyncs a directory. Returns `false` if it has no such operation.
#[cfg(unix)]
pub(super) fn sync_dir(path: &Path) -> io::Result<bool> {
    let dir = std::fs::File::open(path)?;
    match or_plain_fsync(&dir, dir.sync_all()) {
        // The file system has no fsync for directories, as some network shares and read-only images.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(false),
        synced => synced.map(|()| true),
    }
}

/// Flushes a directory. NTFS keeps its entries consistent by itself, but writes its journal lazily.
#[cfg(windows)]
pub(super) fn sync_dir(path: &Path) -> io::Result<bool> {
    use std::fs::OpenOptions;
    use std::os::windows::fs::OpenOptionsExt;
    // `CreateFileW` opens a directory only with this flag, and `FlushFileBuffers` needs write access.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
    // ERROR_INVALID_FUNCTION, ERROR_ACCESS_DENIED, ERROR_NOT_SUPPORTED and ERROR_INVALID_PARAMETER: the directory is one of
    // the parents that the user cannot change, or its file system has no such flush.
    const CANNOT_FLUSH: [i32; 4] = [1, 5, 50, 87];
    let open = |writes| OpenOptions::new().read(true).write(writes).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path);
    match open(true).and_then(|dir| dir.sync_all()) {
        Err(error) if error.raw_os_error().is_some_and(|code| CANNOT_FLUSH.contains(&code)) => Ok(false),
        flushed => flushed.map(|()| true),
    }
}

/// Falls back to `fsync` on the volumes that lack `F_FULLFSYNC`, such as network shares. Any other error must not be retried.
#[cfg(target_vendor = "apple")]
pub(super) fn or_plain_fsync(file: &std::fs::File, synced: io::Result<()>) -> io::Result<()> {
    use rustix::io::Errno;
    match synced.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
        _ => synced,
    }
}

#[cfg(not(target_vendor = "apple"))]
pub(super) fn or_plain_fsync(_: &std::fs::File, synced: io::Result<()>) -> io::Result<()> {
    synced
}

#[cfg(target_os = "linux")]
pub(super) fn has_sparse_files(dir: &Path) -> bool {
    // The magic numbers of FAT and exFAT, as on memory cards, and of 9P, FUSE, SMB and Docker Desktop's mounts, through which a
    // container sees the directories of a Mac or of Windows.
    const DENSE: [u32; 7] = [0x4D44, 0x2011_BAB0, 0x0102_1997, 0x6573_5546, 0xFF53_4D42, 0xFE53_4D42, 0x6A65_6A63];
    !rustix::fs::statfs(dir).is_ok_and(|stat| DENSE.contains(&(stat.f_type as u32)))
}

#[cfg(not(target_os = "linux"))]
pub(super) fn has_sparse_files(_: &Path) -> bool {
    false
}

/// Returns the number of names that an open file has, if that is known.
#[cfg(unix)]
pub(super) fn link_count(file: &std::fs::File) -> Option<u64> {
    // From Linux 6.13 on, a query of the timestamps makes the next write update the inode. This call does not ask for them.
    #[cfg(target_os = "linux")]
    if let Ok(stat) = rustix::fs::statx(file, c"", rustix::fs::AtFlags::EMPTY_PATH, rustix::fs::StatxFlags::NLINK) {
        return Some(stat.stx_nlink.into());
    }
    file.metadata().ok().map(|file| std::os::unix::fs::MetadataExt::nlink(&file))
}

#[cfg(windows)]
pub(super) fn link_count(_: &std::fs::File) -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_that_is_always_interrupted_fails() {
        let calls = std::cell::Cell::new(0);
        let call = || match calls.replace(calls.get() + 1) {
            ..1_000_000 => Err(io::ErrorKind::Interrupted.into()),
            _ => Ok(()),
        };
        assert_eq!(when_unshared(call).map_err(|error| error.kind()), Err(io::ErrorKind::Interrupted));
    }

    /// The kernel's `proc_dir_operations` have no `fsync`.
    #[test]
    #[cfg(target_os = "linux")]
    fn missing_fsync_for_directories_is_detected() {
        let synced = ["/proc".into(), std::env::temp_dir()].map(|dir| sync_dir(&dir).ok());
        assert_eq!(synced, [Some(false), Some(true)]);
    }

    #[test]
    fn interrupted_call_is_repeated() {
        let calls = std::cell::Cell::new(0);
        let call = || if calls.replace(calls.get() + 1) < 2 { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) };
        assert_eq!((when_unshared(call).ok(), calls.get()), (Some(()), 3));
    }
}
