//! One log in place of another: a partition of a cluster leaves this host, or comes to it, while it is read.
//!
//! A log is local or [remote](crate::log::proxy) for its whole life. Where that changes it gets a successor, and
//! [cursors](crate::log::Cursor) go on there at the same offset.

use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::proxy::Remote;
use crate::log::writer::LogWriter;
use crate::log::{Log, LogSpec};
use crate::platform::fs::{Fs, Simulated};
use crate::storage::file_name::CONTROL;

impl Log {
    /// The log that is read now: this one, or the last of its successors.
    #[inline]
    pub(crate) fn current(self: &Arc<Self>) -> &Arc<Self> {
        let mut log = self;
        while let Some(successor) = log.successor.get() {
            log = successor;
        }
        log
    }

    /// Whether another log is read in its place.
    pub(crate) fn is_superseded(&self) -> bool {
        self.successor.get().is_some()
    }

    /// The furthest end that anybody on this host was told. For a moment that may be a remote predecessor's.
    pub(crate) fn known_end(&self) -> Offset {
        self.end().max(self.predecessor.get().map_or(0, |remote| remote.end()))
    }

    /// A log of the same partition that is read from other hosts, and has no files here.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn remote_twin(&self, remote: Remote) -> Result<Arc<Self>> {
        let (fs, dir) = (Simulated::memory(), std::path::PathBuf::from("/remote"));
        fs.create_dir(&dir).map_err(|e| Error::io("create", &dir, e))?;
        remote.note(self.start()..self.known_end());
        let spec = LogSpec { fs: Arc::new(fs), dir, is_new: true, remote: Some(Arc::new(remote)), ..self.spec.clone() };
        Ok(Self::open(spec)?.0)
    }

    /// Has readers go on in another log, which nobody has read yet.
    pub(crate) fn give_way_to(&self, successor: Arc<Self>) {
        let is_unread = self.remote().is_none_or(|remote| successor.predecessor.set(Arc::clone(remote)).is_ok());
        assert!(
            is_unread && self.successor.set(successor).is_ok(),
            "the logs of {} do not form a row",
            self.partition()
        );
    }

    /// Ends this log and removes its files; gives an empty one in its directory. What is lent stays readable.
    ///
    /// # Errors
    /// [`Error::Io`], and as [`open`](Self::open). It may be tried again.
    pub(crate) fn discard(&self) -> Result<(Arc<Self>, LogWriter)> {
        self.end_deleted();
        // A file takes room as long as it is mapped, and this value stays.
        self.flush.release_segments();
        self.segments.release_spares();
        let LogSpec { fs, dir, .. } = &self.spec;
        let mut names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
        names.sort_unstable_by_key(|name| name == CONTROL);
        let sync = || fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e));
        for name in names {
            // Last: while it is there, segments that are missing are missed.
            if name == CONTROL {
                sync()?;
            }
            let path = dir.join(name);
            match fs.remove(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed.map_err(|e| Error::io("remove", &path, e))?,
            }
        }
        sync()?;
        Self::open(LogSpec { is_new: true, ..self.spec.clone() })
    }
}
