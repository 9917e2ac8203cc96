//! Identifies the file system that stores a file, which decides how the file may be written.

#[cfg(target_os = "linux")]
use crate::platform::fs::volume::retry_interrupted;

/// The magic number of overlayfs.
#[cfg(target_os = "linux")]
const OVERLAY: u32 = 0x794C_7630;

/// The type of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "the file system type is detected only on Linux"))]
pub(super) enum FileSystem {
    /// ext2, ext3 or ext4, which overwrite blocks in place, also as the upper layer of overlayfs.
    Ext,
    /// tmpfs, where an allocated page is the storage itself.
    Tmpfs,
    /// XFS, which copies a block that is shared with another file. A plain `cp` can cause that at any time.
    Xfs,
    /// btrfs, which copies every block that is overwritten.
    Btrfs,
    /// Any type that is not known to be local, such as FUSE, gVisor's 9P, Docker Desktop's mounts or NFS. It may show files that
    /// other mounts can reach too, and keep its locks and its cache to itself.
    Shared,
    /// Another local file system. ZFS, bcachefs and F2FS are copy-on-write, and ZFS keeps mapped pages apart from its own cache.
    /// With other overlays, the underlying file system is unknown.
    Other,
}

impl FileSystem {
    /// Returns whether a write to allocated space never needs more space.
    pub(super) fn reserves_blocks(self) -> bool {
        matches!(self, Self::Ext | Self::Tmpfs)
    }

    /// Returns the bytes for which one store through a memory map can need blocks, or `None` if files are not written that way.
    pub(super) fn store_unit(self) -> Option<u64> {
        // Linux caches files in large folios, those of ext4 since 6.16, and the first store into a folio needs blocks for all
        // of it. A folio is at most a huge page, and at most 2,048 blocks.
        const LARGEST_FOLIO: u64 = if cfg!(target_arch = "x86_64") { 2 << 20 } else { 8 << 20 };
        match self {
            Self::Ext | Self::Xfs | Self::Btrfs => Some(LARGEST_FOLIO),
            Self::Tmpfs => Some(1),
            Self::Shared | Self::Other => None,
        }
    }
}

#[cfg(target_os = "linux")]
pub(super) fn file_system(file: &std::fs::File) -> FileSystem {
    // The field is signed on some targets.
    match retry_interrupted(|| rustix::fs::fstatfs(file)).map(|stat| stat.f_type as u32) {
        Ok(OVERLAY) if has_size_limit_of_ext4(file) => FileSystem::Ext,
        Ok(magic) => with_magic(magic),
        Err(_) => FileSystem::Shared,
    }
}

/// Returns the file system that has this magic number in statfs(2).
#[cfg(target_os = "linux")]
fn with_magic(magic: u32) -> FileSystem {
    match magic {
        0xEF53 => FileSystem::Ext,
        0x0102_1994 => FileSystem::Tmpfs,
        0x5846_5342 => FileSystem::Xfs,
        0x9123_683E => FileSystem::Btrfs,
        // ZFS, bcachefs, F2FS and overlays.
        0x2FC1_2FC1 | 0xCA45_1A4E | 0xF2F5_2010 | OVERLAY => FileSystem::Other,
        // FAT, exFAT, NTFS, ramfs, UBIFS, JFFS2 and eCryptfs.
        0x4D44 | 0x2011_BAB0 | 0x7366_746E | 0x8584_58F6 | 0x2405_1905 | 0x72B6 | 0xF15F => FileSystem::Other,
        _ => FileSystem::Shared,
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn file_system(_: &std::fs::File) -> FileSystem {
    FileSystem::Other
}

/// Returns whether `file` is on overlayfs, whatever stores it.
#[cfg(target_os = "linux")]
pub(super) fn is_on_overlay(file: &std::fs::File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|stat| stat.f_type as u32 == OVERLAY)
}

/// Returns whether the largest possible size of `file` is that of ext4 with its usual blocks of 4 KiB.
///
/// overlayfs hides the type of the file system that stores a file, and a container cannot see its upper directory.
/// But it passes a seek on to that file system. The others that it can use have other limits: XFS, btrfs, ZFS and tmpfs
/// allow 8 EiB, and F2FS less than 4 TiB.
#[cfg(target_os = "linux")]
fn has_size_limit_of_ext4(file: &std::fs::File) -> bool {
    use rustix::fs::{SeekFrom, seek};
    const LIMIT: u64 = (1 << 44) - 4096;
    // A 32-bit kernel has this limit for every file system. Moving the cursor is harmless, because all I/O is positional.
    cfg!(target_pointer_width = "64")
        && seek(file, SeekFrom::Start(LIMIT)).is_ok()
        && seek(file, SeekFrom::Start(LIMIT + 1)) == Err(rustix::io::Errno::INVAL)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn file_system_that_is_not_known_to_be_local_is_shared() {
        // FUSE, NFS, 9P, CephFS, Lustre, and a type that does not exist.
        for magic in [0x6573_5546, 0x6969, 0x0102_1997, 0x00C3_6400, 0x0BD0_0BD0, 1] {
            assert_eq!(with_magic(magic), FileSystem::Shared, "{magic:#x}");
        }
    }
}
