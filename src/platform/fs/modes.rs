//! The Unix permissions of the files and directories of a broker.
//!
//! There is one rule. The owner has all access, and other users have none. The group may read, but only inside a directory that
//! the operator has *shared* with it, by giving it the set-group-ID bit and the group's read and search bits. Subdirectories
//! inherit that. The umask applies on top.

use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

const PRIVATE_FILE: u32 = 0o600;
pub(super) const PRIVATE_DIR: u32 = 0o700;
/// The bits with which an operator shares a directory: set-group-ID, and read and search for the group.
const SHARED: u32 = 0o2050;
const GROUP_READ: u32 = 0o040;
const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const STICKY: u32 = 0o1000;

fn is_shared(dir: &Metadata) -> bool {
    dir.mode() & SHARED == SHARED
}

fn is_in_shared_dir(path: &Path) -> bool {
    // The parent of a bare name is the empty path.
    path.parent().is_some_and(|dir| fs::metadata(dir.join(".")).is_ok_and(|dir| is_shared(&dir)))
}

/// Returns the mode for a new file at `path`.
pub(super) fn for_file(path: &Path) -> u32 {
    if is_in_shared_dir(path) { PRIVATE_FILE | GROUP_READ } else { PRIVATE_FILE }
}

/// Returns the mode for a new directory at `path`, inside a data directory.
pub(super) fn for_subdir(path: &Path) -> u32 {
    // On Linux the directory inherits the set-group-ID bit, and systemd's `RestrictSUIDSGID` refuses a mode that has it.
    let shared = if cfg!(target_os = "linux") { SHARED & GROUP } else { SHARED };
    if is_in_shared_dir(path) { PRIVATE_DIR | shared } else { PRIVATE_DIR }
}

/// Implements [`Fs::restrict_access`](super::Fs::restrict_access). A closed subdirectory protects all that is below it, so the
/// work does not grow with the number of partitions.
pub(super) fn restrict(dir: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
    let found = fs::metadata(dir)?;
    let forbidden = if is_shared(&found) { OTHERS } else { GROUP | OTHERS };
    let close = |path: &Path, found: &Metadata| match found.mode() & forbidden {
        0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(found.mode() & 0o7777 & !forbidden)),
    };
    // A sticky directory, such as /tmp, is there for all users.
    let mut may_close_dir = found.mode() & STICKY == 0;
    let mut entries_closed = Ok(());
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().to_str().is_some_and(is_own) {
            continue;
        }
        // The file of a request to `serve` can go at any time, and a link may lead to anything.
        if let Some(own) = entry.metadata().ok().filter(|own| !own.is_symlink()) {
            // If the directory is a volume of root's, a command that root runs must not lock out the broker's user.
            may_close_dir &= own.uid() == found.uid();
            entries_closed = entries_closed.and(close(&entry.path(), &own));
        }
    }
    let is_dir_closed = found.mode() & forbidden == 0 || may_close_dir && close(dir, &found).is_ok();
    if is_dir_closed { Ok(()) } else { entries_closed }
}
