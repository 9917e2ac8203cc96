//! The state that all topics of a broker share.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::auth::authorizer::AccessControl;
use crate::broker::auth::quota::QuotaManager;
use crate::broker::partition::linger::LingerTimer;
use crate::broker::partition::producer_state::ids::ProducerIds;
use crate::broker::partition::replication::Replication;
use crate::broker::topic::maintenance::Maintenance;
use crate::broker::topic::metadata::MetadataStore;
use crate::common::config::{Acks, OnCorruption};
use crate::common::error::{Error, Result};
use crate::common::types::TopicId;
use crate::log::Workers;
use crate::log::alert::Alerts;
use crate::log::isolation::TransactionCoordinator;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Clock;
use crate::platform::worker::Worker;

/// The subdirectory of the data directory that holds a node's cluster state. An `identity` file in it marks the node as
/// a cluster member (format rule F-27).
pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const IDENTITY: &str = "identity";

/// Returns whether `dir` is the data directory of a cluster node.
///
/// # Errors
/// [`Error::Io`].
pub(crate) fn is_node_dir(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let dir = dir.join(CLUSTER);
    match fs.list(&dir) {
        Ok(names) => Ok(names.iter().any(|name| name == IDENTITY)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("list", dir, error)),
    }
}

/// State shared by all topics of a broker. It holds the data directory lock until the broker is closed or the last
/// reference is dropped.
#[derive(Debug)]
pub(crate) struct BrokerContext {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) clock: Clock,
    pub(crate) on_damage: OnCorruption,
    pub(crate) min_free: u64,
    /// Memory limit for requests from network clients, in bytes.
    pub(crate) request_memory: usize,
    /// The ACLs, super users and custom authorizer that decide which operations a principal may perform.
    pub(crate) guard: Arc<AccessControl>,
    /// Enforces quotas.
    pub(crate) limiter: Arc<QuotaManager>,
    /// The list of topics.
    pub(crate) meta: MetadataStore,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) workers: Workers,
    pub(crate) linger_timer: Arc<LingerTimer>,
    pub(crate) producer_ids: ProducerIds,
    /// Interface to the cluster; unset on a standalone broker. Set before any topic is opened.
    pub(crate) replication: OnceLock<Arc<dyn Replication>>,
    /// The transaction coordinator. It is set while the broker opens, and only if the `network` feature is enabled.
    pub(crate) transaction_coordinator: OnceLock<Weak<dyn TransactionCoordinator>>,
    /// Background thread that closes the broker, because the final disk I/O can take arbitrarily long.
    pub(crate) closer: Worker<Box<dyn FnOnce() + Send>>,
    pub(crate) is_closed: AtomicBool,
    /// The data directory lock, or `None` after closing has released it. The mutex protects only this field.
    pub(crate) lock: Mutex<Option<Arc<dyn crate::platform::fs::File>>>,
}

impl Drop for BrokerContext {
    /// Stops the shared write-ahead log before the directory lock is released.
    fn drop(&mut self) {
        self.workers.wal.iter().for_each(|wal| wal.abandon());
    }
}

impl BrokerContext {
    /// Returns [`Error::Closed`] if the broker has been closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        // Acquire: pairs with the Release in `Broker::close`.
        if self.is_closed.load(Ordering::Acquire) { Err(Error::Closed { what: "the broker" }) } else { Ok(()) }
    }

    /// Returns an error if this broker is a cluster client, which stores no data of its own.
    ///
    /// # Errors
    /// [`Error::Unsupported`].
    pub(crate) fn check_not_cluster_client(&self) -> Result<()> {
        if !self.replication.get().is_some_and(|others| others.is_cluster_client()) {
            return Ok(());
        }
        let what = "this broker is a cluster client, not a cluster member; use one of the cluster's nodes for queues, \
                    group administration, ACLs, quotas and listeners";
        Err(Error::Unsupported { what: what.into() })
    }

    /// Rejects `Acks::Replicated` on a standalone broker, which cannot provide that guarantee.
    ///
    /// # Errors
    /// [`Error::NoCluster`].
    pub(crate) fn check_acks(&self, acks: Acks) -> Result<()> {
        if acks != Acks::Replicated || self.replication.get().is_some() {
            return Ok(());
        }
        Err(Error::NoCluster {
            what: "`Acks::Replicated`",
            way_out: "use `Acks::Synced`, the strongest guarantee of a standalone broker",
        })
    }

    /// Returns whether this broker runs in a cluster or has opened the data directory of a cluster node.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub(crate) fn is_node(&self) -> Result<bool> {
        Ok(self.replication.get().is_some() || is_node_dir(&*self.fs, &self.dir)?)
    }

    /// Returns the transaction coordinator, or `None` if the `network` feature is disabled or the coordinator has been
    /// dropped.
    pub(crate) fn transaction_coordinator(&self) -> Option<Arc<dyn TransactionCoordinator>> {
        self.transaction_coordinator.get()?.upgrade()
    }

    pub(crate) fn topics_dir(&self) -> PathBuf {
        self.dir.join("topics")
    }

    /// Removes the remaining files of deleted topics. Files that cannot be removed are retried on the next call.
    pub(crate) fn remove_deleted(&self) -> Result<()> {
        let deleted = self.meta.deleted();
        if deleted.is_empty() {
            return Ok(());
        }
        // Try every topic, even if one fails.
        let removed: Vec<_> = deleted.into_iter().map(|id| self.remove_deleted_topic(id)).collect();
        self.maintenance.measure();
        removed.into_iter().collect()
    }

    /// Cleans up after the deleted topic `id`: removes its partition directories and its producers' names, and takes it
    /// off the list of deleted topics that still have files.
    pub(crate) fn remove_deleted_topic(&self, id: TopicId) -> Result<()> {
        self.workers.wal.iter().for_each(|wal| wal.release_topic(id));
        self.remove_dirs(id)?;
        self.producer_ids.forget(id);
        self.meta.forget(id);
        Ok(())
    }

    /// Durably creates a directory inside the data directory, including missing parents.
    pub(crate) fn make_dir(&self, dir: &Path) -> Result<()> {
        let Some(above) = dir.parent().filter(|_| dir != self.dir) else { return Ok(()) };
        self.make_dir(above)?;
        self.fs.create_dir(dir).map_err(|e| Error::io("create", dir, e))?;
        self.fs.sync_dir(above).map_err(|e| Error::io("sync", above, e))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        // Retry, because the preallocation thread may still be creating one last segment file.
        const TRIES: usize = 16;
        for _ in 1..TRIES {
            match self.fs.remove_dir(dir) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                removed => return removed,
            }
        }
        self.fs.remove_dir(dir)
    }

    /// Removes all partition directories of a topic, including those left by an unfinished partition increase.
    pub(crate) fn remove_dirs(&self, id: TopicId) -> Result<()> {
        let topics = self.topics_dir();
        let names = self.fs.list(&topics).map_err(|e| Error::io("list", &topics, e))?;
        let prefix = format!("{id}-");
        for name in names.iter().filter(|name| name.starts_with(&prefix)) {
            let dir = topics.join(name);
            self.remove_dir(&dir).map_err(|e| Error::io("remove", &dir, e))?;
        }
        self.fs.sync_dir(&topics).map_err(|e| Error::io("sync", &topics, e))
    }
}
