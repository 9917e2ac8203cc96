//! Replacement of a log that is being read, when a partition moves to or from this cluster node.
//!
//! A log is either local or a [proxy](crate::log::proxy) for its whole lifetime. When the partition moves, the log gets
//! a successor, and [cursors](crate::log::Cursor) continue in the successor at the same offset.

use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::sorted::CompactSort;
use crate::common::types::Offset;
use crate::log::proxy::ProxyLog;
use crate::log::writer::LogWriter;
use crate::log::{Log, LogSpec};
use crate::platform::fs::{Fs, Simulated};
use crate::storage::file_name::CONTROL;

impl Log {
    /// Returns the log that readers should use: this one, or its latest replacement if the partition has moved to or
    /// from this node.
    #[inline]
    pub(crate) fn current(self: &Arc<Self>) -> &Arc<Self> {
        let mut log = self;
        while let Some(successor) = log.successor.get() {
            log = successor;
        }
        log
    }

    /// Returns whether another log has replaced this one for readers, because the partition has moved to or from this
    /// node.
    pub(crate) fn is_superseded(&self) -> bool {
        self.successor.get().is_some()
    }

    /// Returns the highest log end offset that any reader on this node may have seen. Just after the partition has
    /// moved to this node, the local log may still end before the offset that readers saw through the proxy.
    pub(crate) fn known_end(&self) -> Offset {
        self.end().max(self.predecessor.get().map_or(0, |remote| remote.end()))
    }

    /// Creates a proxy log for the same partition, which reads from other nodes and has no local files.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open).
    pub(crate) fn open_proxy(&self, remote: ProxyLog) -> Result<Arc<Self>> {
        let fs = Simulated::memory();
        let dir = std::path::PathBuf::from("/remote");
        fs.create_dir(&dir).map_err(|e| Error::io("create", &dir, e))?;
        remote.advance_offsets(self.start()..self.known_end());
        let spec = LogSpec { fs: Arc::new(fs), dir, is_new: true, remote: Some(Arc::new(remote)), ..self.spec.clone() };
        Ok(Self::open(spec)?.0)
    }

    /// Redirects this log's readers to `successor`, after the partition has moved to or from this node. `successor`
    /// must not have been read yet.
    pub(crate) fn replace_with(&self, successor: Arc<Self>) {
        let is_unread = self.remote().is_none_or(|remote| successor.predecessor.set(Arc::clone(remote)).is_ok());
        assert!(
            is_unread && self.successor.set(successor).is_ok(),
            "a log of {} already has a successor or predecessor",
            self.partition()
        );
    }

    /// Shuts this log down, deletes its files, and opens an empty log in the same directory. Batches that readers still
    /// hold stay readable.
    ///
    /// # Errors
    /// [`Error::Io`], or an error of [`open`](Self::open). The call can be retried.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn discard(&self) -> Result<(Arc<Self>, LogWriter)> {
        self.mark_deleted();
        // A deleted file keeps its disk space while it is mapped, and this `Log` outlives its files.
        self.flush.release_segments();
        let LogSpec { fs, dir, .. } = &self.spec;
        let mut names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
        names.compact_sort_by_key(|name| name == CONTROL);
        let sync = || fs.sync_dir(dir).map_err(|e| Error::io("sync", dir, e));
        for name in names {
            // Remove the control file last: while it exists, recovery can detect that segments are missing.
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
