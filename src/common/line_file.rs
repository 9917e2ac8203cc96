//! The checksums of a text file that has a list and may have appended changes, such as `meta` (F-3) and `producers` (F-19).
//!
//! The list ends with a line that has its CRC-32. Each change is one line with a checksum of its own.

use std::path::{Path, PathBuf};

use crate::common::error::{Error, Result};

/// The number of entries from which changes are appended. A shorter list costs no more to rewrite than to fsync.
pub(crate) const APPENDED_FROM: usize = 128;

/// The layout of a file to which changes may be appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Extent {
    /// The length of the list with its checksum line, in bytes.
    pub(crate) list_len: u64,
    /// The length of the list and the valid changes after it.
    pub(crate) len: u64,
    /// The list's checksum. The checksum of each change starts from it, so a line of another file is not valid here.
    crc: u32,
}

/// The verified parts of a file.
pub(crate) struct Content<'a> {
    /// The list without its checksum line.
    pub(crate) list: &'a str,
    /// The changes without their checksums.
    pub(crate) changes: Vec<&'a str>,
    pub(crate) extent: Extent,
}

/// A kind of file. Its versions start at 1, and only the newest allows appended changes.
pub(crate) struct Format {
    pub(crate) name: &'static str,
    /// The first line up to the version.
    pub(crate) first_line: &'static str,
    pub(crate) version: u32,
    /// What an operator can do about a corrupt file.
    pub(crate) remedy: &'static str,
}

impl Format {
    pub(crate) fn allows_changes(&self, file: &[u8]) -> bool {
        file.starts_with(format!("{}{}\n", self.first_line, self.version).as_bytes())
    }

    /// Checks the version and the checksums of the file at `path`.
    pub(crate) fn read<'a>(&self, path: &Path, file: &'a [u8]) -> Result<Content<'a>> {
        let corrupt = |reason: &str| self.refuse(path, &format!("{reason}; {}", self.remedy));
        let (sealed, appended) = split(file, self.allows_changes(file));
        let sealed = std::str::from_utf8(sealed).map_err(|_| corrupt("is not valid UTF-8 text"))?;
        let version = sealed.lines().next().and_then(|line| line.strip_prefix(self.first_line));
        let version = version.ok_or_else(|| corrupt("has an invalid first line"))?;
        let found = version.parse().map_err(|_| corrupt("has no valid version number"))?;
        if !(1..=self.version).contains(&found) {
            return Err(Error::UnsupportedVersion { path: path.into(), found, supported: self.version });
        }
        verify(sealed, appended).ok_or_else(|| corrupt("is corrupt (checksum mismatch)"))
    }

    /// Returns the error for a file at `path` that cannot be used.
    pub(crate) fn refuse(&self, path: &Path, reason: &str) -> Error {
        let path = path.parent().map(PathBuf::from).unwrap_or_default();
        Error::NotADataDirectory { path, reason: format!("`{}` {reason}", self.name) }
    }
}

impl Extent {
    /// Returns whether the next change should be appended. A file is rewritten once it has doubled in size.
    pub(crate) fn has_room(self) -> bool {
        self.len < 2 * self.list_len
    }

    /// Returns the line that appends `change`, and the layout of the file with that line.
    pub(crate) fn append(self, change: &str) -> (String, Self) {
        let line = format!("{change}{}", checksum_suffix(change, self.crc));
        let len = self.len + line.len() as u64;
        (line, Self { len, ..self })
    }
}

/// Adds the checksum line to `list`.
pub(crate) fn seal(list: &mut String) -> Extent {
    let crc = crc32fast::hash(list.as_bytes());
    *list += &format!("crc32 {crc:08x}\n");
    Extent { list_len: list.len() as u64, len: list.len() as u64, crc }
}

/// Splits a file after its checksum line, if it has one and its version allows changes (`is_open`).
fn split(bytes: &[u8], is_open: bool) -> (&[u8], &[u8]) {
    let mut len = 0;
    for line in lines(bytes) {
        len += line.len();
        if is_open && line.starts_with(b"crc32 ") {
            break;
        }
    }
    bytes.split_at(len)
}

/// Checks the two parts of a file. Returns `None` if they are corrupt.
fn verify<'a>(sealed: &'a str, appended: &'a [u8]) -> Option<Content<'a>> {
    let (list, last) = sealed.split_at(sealed.strip_suffix('\n')?.rfind('\n')? + 1);
    let crc = crc32fast::hash(list.as_bytes());
    let mut extent = Extent { list_len: sealed.len() as u64, len: sealed.len() as u64, crc };
    let mut rest = lines(appended);
    let mut changes = Vec::new();
    for line in rest.by_ref() {
        let Some(change) = checked(line, crc) else { break };
        extent.len += line.len() as u64;
        changes.push(change);
    }
    // A crash can tear only the last change, because each is fsynced before the next is written.
    let is_intact = last == format!("crc32 {crc:08x}\n") && rest.all(|line| checked(line, crc).is_none());
    is_intact.then_some(Content { list, changes, extent })
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

fn checksum_suffix(change: &str, list_crc: u32) -> String {
    let mut crc = crc32fast::Hasher::new_with_initial(list_crc);
    crc.update(change.as_bytes());
    format!(" crc32={:08x}\n", crc.finalize())
}

/// Returns an appended line without its checksum, or `None` if the checksum is wrong.
fn checked(line: &[u8], list_crc: u32) -> Option<&str> {
    let line = std::str::from_utf8(line).ok()?;
    let (change, suffix) = line.split_at(line.rfind(' ')?);
    (suffix == checksum_suffix(change, list_crc)).then_some(change)
}
