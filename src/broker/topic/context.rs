//! The state that all topics of a broker share.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::auth::authorizer::Guard;
use crate::broker::auth::quota::Limiter;
use crate::broker::partition::linger::Lingerer;
use crate::broker::partition::producer_state::ids::ProducerIds;
use crate::broker::partition::replication::Replication;
use crate::broker::topic::maintenance::Housekeeper;
use crate::broker::topic::metadata::Meta;
use crate::common::config::{Acks, OnDamage};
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

/// The part of the directory that a node of a cluster has, and the file in it that makes it a member (F-27).
pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const IDENTITY: &str = "identity";

/// Whether a directory is that of a cluster's member.
///
/// # Errors
/// [`Error::Io`].
pub(crate) fn is_members(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    let dir = dir.join(CLUSTER);
    match fs.list(&dir) {
        Ok(names) => Ok(names.iter().any(|name| name == IDENTITY)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io("list", dir, error)),
    }
}

/// What all topics of a broker share: the directory, and the lock on it for as long as anyone uses any of them.
#[derive(Debug)]
pub(crate) struct Home {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) clock: Clock,
    pub(crate) on_damage: OnDamage,
    pub(crate) min_free: u64,
    /// For requests of clients, in bytes.
    pub(crate) request_memory: usize,
    /// Who is asked before somebody may do something.
    pub(crate) guard: Arc<Guard>,
    /// Who may have how much.
    pub(crate) limiter: Arc<Limiter>,
    /// Which topics there are.
    pub(crate) meta: Meta,
    pub(crate) housekeeper: Arc<Housekeeper>,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) workers: Workers,
    pub(crate) lingerer: Arc<Lingerer>,
    pub(crate) producer_ids: ProducerIds,
    /// The other hosts of the cluster, if this is one of several; set before any topic is opened.
    pub(crate) replication: OnceLock<Arc<dyn Replication>>,
    /// Set when the broker is opened, with the feature `network`.
    pub(crate) transaction_coordinator: OnceLock<Weak<dyn TransactionCoordinator>>,
    /// Closes the broker, since the disk takes as long as it takes.
    pub(crate) closer: Worker<Box<dyn FnOnce() + Send>>,
    pub(crate) is_closed: AtomicBool,
    /// `None` once it was given back by closing. Guards only itself.
    pub(crate) lock: Mutex<Option<Arc<dyn crate::platform::fs::File>>>,
}

impl Home {
    /// Refuses once the broker was closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        // Acquire: pairs with the Release in `Broker::close`.
        if self.is_closed.load(Ordering::Acquire) { Err(Error::Closed { what: "the broker" }) } else { Ok(()) }
    }

    /// Refuses where all that is here is a cluster's, of which this broker is no member.
    ///
    /// # Errors
    /// [`Error::Unsupported`].
    pub(crate) fn check_keeps(&self) -> Result<()> {
        if !self.replication.get().is_some_and(|others| others.is_visitor()) {
            return Ok(());
        }
        let what = "this broker uses a cluster and is no member of it: queues, groups' administration, ACLs, quotas and \
                    ports for clients are to be had on its nodes";
        Err(Error::Unsupported { what: what.into() })
    }

    /// Refuses acks that would mean less here than they say.
    ///
    /// # Errors
    /// [`Error::NoCluster`].
    pub(crate) fn check_acks(&self, acks: Acks) -> Result<()> {
        if acks != Acks::Replicated || self.replication.get().is_some() {
            return Ok(());
        }
        Err(Error::NoCluster { what: "`Acks::Replicated`", way_out: "`Acks::Synced` is the most that one disk gives" })
    }

    /// Whether this is a node of a cluster, or has the directory of one.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub(crate) fn is_node(&self) -> Result<bool> {
        Ok(self.replication.get().is_some() || is_members(&*self.fs, &self.dir)?)
    }

    /// Returns the transaction coordinator, unless the build has none or its last holder was dropped.
    pub(crate) fn transaction_coordinator(&self) -> Option<Arc<dyn TransactionCoordinator>> {
        self.transaction_coordinator.get()?.upgrade()
    }

    pub(crate) fn topics_dir(&self) -> PathBuf {
        self.dir.join("topics")
    }

    /// Removes what is left of topics that were deleted. What cannot be removed now is left to the next time.
    pub(crate) fn remove_deleted(&self) -> Result<()> {
        let deleted = self.meta.deleted();
        if deleted.is_empty() {
            return Ok(());
        }
        // One that cannot be removed keeps no other.
        let removed: Vec<_> = deleted.into_iter().map(|id| self.remove_left(id)).collect();
        self.housekeeper.measure();
        removed.into_iter().collect()
    }

    /// The same for one of them.
    pub(crate) fn remove_left(&self, id: TopicId) -> Result<()> {
        self.remove_dirs(id)?;
        self.producer_ids.forget(id);
        self.meta.forget(id);
        Ok(())
    }

    /// Makes a directory of the broker's own, with those above it.
    pub(crate) fn make_dir(&self, dir: &Path) -> Result<()> {
        let Some(above) = dir.parent().filter(|_| dir != self.dir) else { return Ok(()) };
        self.make_dir(above)?;
        self.fs.create_dir(dir).map_err(|e| Error::io("create", dir, e))?;
        self.fs.sync_dir(above).map_err(|e| Error::io("sync", above, e))
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        // The thread that prepares segments may be at its last one.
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

    /// Removes the directories of a topic, also those of partitions that were about to be added.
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
