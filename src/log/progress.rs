//! The files in which long housekeeping notes how far it has come, so that the next run of a short program can go on (F-85).
//!
//! A note only saves work, so it is never fsynced, and errors are ignored. It is written after the steps that it describes.
//! It also names a batch of the log, and is void if the log no longer has that very batch.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::common::byte_reader::ByteReader;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;

const VERSION: u16 = 1; // F-85

/// The kinds of housekeeping that note their progress.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    /// A pass of compaction.
    Compaction,
    /// The rewrite of a changelog.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Rewrite,
    /// The erasure of finished jobs in the job store.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Erasure,
}

impl Work {
    /// The names of the files, in the order of the variants.
    pub(crate) const FILES: [&str; 3] = ["compaction-progress", "rewrite-progress", "erasure-progress"]; // F-85
}

/// What one kind of work has noted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Progress {
    /// The note holds only as long as the log has the same batch before this offset. Zero names no batch.
    pub(crate) end: Offset,
    pub(crate) note: Vec<u8>,
}

/// The progress file of one kind of work on a log. A replica has none, because its segments can be replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressFile<'a>(pub(crate) &'a Arc<Log>, pub(crate) Work);

impl ProgressFile<'_> {
    pub(crate) fn read(self) -> Option<Progress> {
        let bytes = self.0.spec.fs.read(&self.path()?).ok()?;
        let mut file = ByteReader::new(&bytes);
        let checksum = file.u32()?;
        let len = file.u32()?;
        let body = file.bytes(len as usize).filter(|body| crc32fast::hash(body) == checksum)?;
        let mut body = ByteReader::new(body);
        body.u16().filter(|version| *version == VERSION)?;
        let end = body.u64()?;
        (body.u32()? == self.fingerprint(end)?).then(|| Progress { end, note: body.rest().to_vec() })
    }

    pub(crate) fn write(self, end: Offset, note: &[u8]) {
        let Some(path) = self.path() else { return };
        let Some(fingerprint) = self.fingerprint(end) else { return };
        let body = [&VERSION.to_le_bytes()[..], &end.to_le_bytes(), &fingerprint.to_le_bytes(), note].concat();
        let bytes = [&crc32fast::hash(&body).to_le_bytes()[..], &(body.len() as u32).to_le_bytes(), &body].concat();
        let fs = &self.0.spec.fs;
        let _ = self.0.with_names(|| match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs.create(&path)?.write_at(&bytes, 0),
            file => file?.write_at(&bytes, 0),
        });
    }

    pub(crate) fn remove(self) {
        if let Some(path) = self.path() {
            let _ = self.0.with_names(|| self.0.spec.fs.remove(&path));
        }
    }

    fn path(self) -> Option<PathBuf> {
        let is_standalone = !self.0.is_replica() && self.0.remote().is_none();
        is_standalone.then(|| self.0.spec.dir.join(Work::FILES[self.1 as usize]))
    }

    /// Returns the checksum of the batch before `end`.
    fn fingerprint(self, end: Offset) -> Option<u32> {
        let Some(last) = end.checked_sub(1) else { return Some(0) };
        let fetched = Cursor::new(Arc::clone(self.0), last).next(self.0.end()).ok()??;
        Some(crc32fast::hash(fetched.batch().ok()?.bytes()))
    }
}
