//! The state that all topics of a broker share.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::broker::auth::authorizer::AccessControl;
use crate::broker::auth::quota::QuotaManager;
use crate::broker::partition::producer_state::ids::ProducerIds;
use crate::broker::partition::replication::Role;
use crate::broker::topic::knowledge::Knowledge;
use crate::broker::topic::maintenance::Maintenance;
use crate::broker::topic::metadata::MetadataStore;
use crate::broker::topic::refused::RefusedPartitions;
use crate::broker::unseen_errors::UnseenErrors;
use crate::common::config::{Acks, OnCorruption, PARTITIONS_MAX};
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId};
use crate::log::Workers;
use crate::log::isolation::TransactionCoordinator;
use crate::log::progress::Work;
use crate::platform::blocking::Threads;
use crate::platform::fs::Fs;
use crate::platform::parallel::Parallel;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Clock;
use crate::platform::timer::{Timer, Timers};
use crate::platform::worker::Worker;
use crate::storage::control_file::Owner;
use crate::storage::file_name::{CONTROL, FileName, partition_dir};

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

/// Returns the error for a call that a remote broker cannot serve.
pub(crate) fn needs_the_data() -> Error {
    let what = "this broker is connected to a listener; make this call on the broker that has the \
                data, or on one of the cluster's nodes";
    Error::Unsupported { what: what.into() }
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
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) queue_state_limit: usize,
    /// Memory limit for requests from network clients, in bytes, if the application has set one.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) request_memory: Option<usize>,
    /// The ACLs, super users and custom authorizer that decide which operations a principal may perform.
    pub(crate) guard: Arc<AccessControl>,
    /// Enforces quotas.
    pub(crate) limiter: Arc<QuotaManager>,
    /// The list of topics.
    pub(crate) meta: MetadataStore,
    pub(crate) maintenance: Arc<Maintenance>,
    pub(crate) alerts: Arc<Alerts>,
    pub(crate) workers: Workers,
    /// Sends producers' batches when their linger time ends, in real time.
    pub(crate) linger_timer: Arc<Timer>,
    pub(crate) unseen_errors: Arc<UnseenErrors>,
    /// Wakes async tasks that wait for a time on the broker's clock. Its targets do no I/O.
    pub(crate) wake_timer: Arc<Timer>,
    /// The source of the broker's timers, whose threads end when it closes.
    pub(crate) timers: Timers,
    pub(crate) producer_ids: ProducerIds,
    /// Unset on a standalone broker. It is set before any topic is opened.
    pub(crate) role: OnceLock<Role>,
    pub(crate) knowledge: Knowledge,
    /// The uptime at which a worker of another process first asked for a queue.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) first_remote_worker: OnceLock<Duration>,
    /// The transaction coordinator. It is set while the broker opens, and only if the `listener` feature is enabled.
    pub(crate) transaction_coordinator: OnceLock<Weak<dyn TransactionCoordinator>>,
    /// Background thread that closes the broker, because the final disk I/O can take arbitrarily long.
    pub(crate) closer: Worker<Box<dyn FnOnce() + Send>>,
    /// Background thread that recovers the partitions of wide topics.
    pub(crate) opener: Worker<Box<dyn FnOnce() + Send>>,
    pub(crate) parallel: Arc<Parallel>,
    /// The mutex protects only this field.
    pub(crate) dirs: Mutex<PartitionDirs>,
    pub(crate) refused: RefusedPartitions,
    pub(crate) is_closed: AtomicBool,
    /// The data directory lock, or `None` after closing has released it. The mutex protects only this field.
    pub(crate) lock: Mutex<Option<Arc<dyn crate::platform::fs::File>>>,
    /// The ID of the lock's file.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) lock_id: Option<(u64, u64)>,
}

#[cfg(feature = "listener")]
impl BrokerContext {
    /// Returns the memory limit for requests from network clients, in bytes. Kafka has no limit by default.
    pub(crate) fn request_memory(&self) -> usize {
        self.request_memory.unwrap_or_else(|| crate::platform::memory_limit::fitted(512 << 20, 4))
    }
}

impl Drop for BrokerContext {
    /// Stops the shared write-ahead log and the hints for followers before the directory lock is released.
    fn drop(&mut self) {
        self.workers.wal.iter().for_each(|wal| wal.abandon());
        self.workers.close_activity();
    }
}

/// What the broker knows about the directories in `topics/`, so that deleting a topic need not list them all.
#[derive(Debug, Default)]
pub(crate) struct PartitionDirs {
    /// For each topic, a number above those of all its directories. An unfinished partition increase leaves more
    /// directories than the topic has partitions.
    ends: SortedMap<TopicId, PartitionId>,
    /// Whether `ends` includes the directories of earlier runs.
    is_listed: bool,
    /// Deleted topics whose directories no thread is removing, because an earlier attempt failed or was interrupted.
    leftovers: SortedSet<TopicId>,
    /// The leftovers that the topic list lacks for certain, so that housekeeping may remove them at any time.
    unremoved: SortedSet<TopicId>,
}

impl BrokerContext {
    /// Returns the time against which to measure the age of data, as [`Role::deletion_time`] does.
    pub(crate) fn deletion_time(&self) -> Option<crate::common::types::Timestamp> {
        self.role().deletion_time(self.clock.own_time())
    }

    /// Returns the handle for the blocking parts of async calls.
    pub(crate) fn threads(&self) -> Threads {
        self.workers.threads.on(&*self.fs)
    }

    /// Returns the handle for calls that use the pool even in a simulation.
    pub(crate) fn admin_threads(&self) -> Threads {
        self.workers.threads
    }

    /// Returns whether no call of the broker waits for a device or another host.
    pub(crate) fn never_blocks(&self) -> bool {
        !self.workers.threads.uses_pool()
    }

    pub(crate) fn role(&self) -> &Role {
        static STANDALONE: Role = Role::Standalone;
        self.role.get().unwrap_or(&STANDALONE)
    }

    /// Lets the threads of a closed broker exit, although some of its handles may still exist.
    pub(crate) fn end_threads(&self) {
        self.timers.close();
        self.workers.stop();
        self.opener.stop();
        self.closer.stop();
    }

    /// Returns [`Error::Closed`] if the broker has been closed.
    pub(crate) fn check_open(&self) -> Result<()> {
        // Acquire: pairs with the Release in `Broker::close`.
        if self.is_closed.load(Ordering::Acquire) { Err(Error::Closed { what: "the broker" }) } else { Ok(()) }
    }

    /// Returns an error if this broker is remote, and so stores no data of its own.
    ///
    /// # Errors
    /// [`Error::Unsupported`].
    pub(crate) fn check_has_data(&self) -> Result<()> {
        if self.role().is_remote() { Err(needs_the_data()) } else { Ok(()) }
    }

    /// Checks the `acks` of a new producer of `topic`, and tells a remote broker's sender about them.
    ///
    /// # Errors
    /// The errors of [`check_acks`](Self::check_acks).
    pub(crate) fn admit_producer(&self, topic: TopicId, acks: Acks) -> Result<()> {
        self.check_acks(acks)?;
        self.role().remote().inspect(|remote| remote.expect_acks(topic, acks));
        Ok(())
    }

    /// Rejects `Acks::Replicated` on a standalone broker, which cannot provide that guarantee.
    ///
    /// # Errors
    /// [`Error::NoCluster`].
    pub(crate) fn check_acks(&self, acks: Acks) -> Result<()> {
        let has_replicas = self.role().properties().has_replicas;
        if acks != Acks::Replicated || has_replicas {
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
        Ok(!self.role().is_standalone() || is_node_dir(&*self.fs, &self.dir)?)
    }

    /// Returns the transaction coordinator, or `None` if the `listener` feature is disabled or the coordinator has been
    /// dropped.
    pub(crate) fn transaction_coordinator(&self) -> Option<Arc<dyn TransactionCoordinator>> {
        self.transaction_coordinator.get()?.upgrade()
    }

    pub(crate) fn topics_dir(&self) -> PathBuf {
        self.dir.join("topics")
    }

    /// Adapts the segment size to the topic list, and wakes the tasks that wait for a change of that list. Call this with
    /// no lock held, because wakers run user code.
    pub(crate) fn notify_topics_changed(&self) {
        self.maintenance.budget().sizer().set_partitions(self.meta.partitions_with_cleanup());
        self.workers.announce_to_followers();
        self.meta.notify_changed();
    }

    /// Makes the entries of the partitions' directories durable.
    pub(crate) fn sync_topics_dir(&self) -> Result<()> {
        let topics = self.topics_dir();
        self.fs.sync_dir(&topics).map_err(|e| Error::io("sync", &topics, e))
    }

    /// Records that the topic `id` may have directories for the partitions below `end`.
    pub(crate) fn note_dirs(&self, id: TopicId, end: PartitionId) {
        let mut dirs = self.dirs.lock();
        let known = dirs.ends.entry(id).or_default();
        *known = end.max(*known);
    }

    /// Leaves the files of deleted topics for a later deletion to remove.
    pub(crate) fn add_leftovers(&self, ids: impl IntoIterator<Item = TopicId>) {
        self.dirs.lock().leftovers.extend(ids);
    }

    /// Returns the deleted topics that still have files. The caller must remove them or add them again.
    pub(crate) fn take_leftovers(&self) -> SortedSet<TopicId> {
        std::mem::take(&mut self.dirs.lock().leftovers)
    }

    /// Cleans up after deleted topics: removes their partition directories and their producers' names, and takes them off
    /// the list of deleted topics that still have files. A topic for which that fails becomes a leftover.
    pub(crate) fn remove_deleted(&self, ids: impl IntoIterator<Item = TopicId>) -> Result<()> {
        let remove = |id| {
            self.workers.wal.iter().for_each(|wal| wal.release_topic(id));
            self.remove_dirs(id).inspect_err(|error| {
                let reason = format!("a deleted topic still has files, and housekeeping tries again: {error}");
                self.alerts.raise_once(Alert::StorageWarning { path: self.topics_dir(), reason });
                self.add_leftovers([id]);
                self.dirs.lock().unremoved.insert(id);
                self.maintenance.expect_erasure();
            })?;
            self.producer_ids.forget(id);
            self.meta.forget(id);
            Ok(())
        };
        // Try every topic, even if one fails. A node may have created a leftover again, with the same ID.
        let removed: Vec<_> = ids.into_iter().filter(|id| self.meta.name_of(*id).is_none()).map(remove).collect();
        if !removed.is_empty() {
            self.maintenance.measure();
        }
        removed.into_iter().collect()
    }

    /// Tries again to remove the files of the deleted topics for which that has failed.
    pub(crate) fn retry_removals(&self) -> Result<()> {
        let deleted = self.meta.deleted();
        let mut dirs = self.dirs.lock();
        let mut ids = std::mem::take(&mut dirs.unremoved);
        // A deletion may have taken a leftover meanwhile.
        ids.retain(|id| deleted.contains(id) && dirs.leftovers.remove(id));
        drop(dirs);
        self.remove_deleted(ids)
    }

    /// Durably creates a directory inside the data directory, including missing parents.
    #[cfg(feature = "network")]
    pub(crate) fn make_dir(&self, dir: &Path) -> Result<()> {
        let Some(above) = dir.parent().filter(|_| dir != self.dir) else { return Ok(()) };
        self.make_dir(above)?;
        self.fs.create_subdir(dir).map_err(|e| Error::io("create", dir, e))?;
        self.fs.sync_dir(above).map_err(|e| Error::io("sync", above, e))
    }

    /// Removes a partition that an operator has moved to another disk. Removing the link alone would leave the records.
    ///
    /// The control file outlives the link. So a target without any file of a partition is not the result of an interrupted
    /// removal, and may be the mount point of a disk that is not mounted.
    fn remove_linked_dir(&self, link: &Path) -> io::Result<()> {
        const REMEDY: &str = "mount its disk, or delete the link";
        let target = self.fs.resolve(link)?;
        let list = || -> io::Result<Vec<String>> {
            let mut names = self.fs.list(&target)?;
            names.retain(|name| name == CONTROL || FileName::parse(name).is_some() || Work::FILES.contains(&&**name));
            Ok(names)
        };
        let names = list().map_err(|error| {
            io::Error::new(error.kind(), format!("the link's target cannot be listed: {error}; {REMEDY}"))
        })?;
        if names.is_empty() {
            let reason = format!("the link's target has no file of the partition; {REMEDY}");
            return Err(io::Error::new(io::ErrorKind::NotFound, reason));
        }
        let remove = |name: &String| self.fs.remove(&target.join(name));
        names.iter().filter(|name| *name != CONTROL).try_for_each(remove)?;
        self.fs.sync_dir(&target)?;
        self.fs.remove_dir(link)?;
        self.fs.sync_dir(&self.topics_dir())?;
        // Until the link was gone, the preallocation thread could create one last file through it.
        list()?.iter().try_for_each(remove)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        if self.fs.is_native() && dir.is_symlink() {
            return self.remove_linked_dir(dir);
        }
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
        if !self.dirs.lock().is_listed {
            for name in self.fs.list(&topics).map_err(|e| Error::io("list", &topics, e))? {
                if let Some(owner) = parse_partition_dir(&name).filter(|owner| owner.partition < PARTITIONS_MAX) {
                    self.note_dirs(owner.topic, owner.partition + 1);
                }
            }
            self.dirs.lock().is_listed = true;
        }
        let Some(end) = self.dirs.lock().ends.get(&id).copied() else { return Ok(()) };
        self.parallel.for_each(&Vec::from_iter(0..end), |number| {
            let dir = partition_dir(&topics, id, *number);
            self.remove_dir(&dir).map_err(|e| Error::io("remove", &dir, e))
        })?;
        self.sync_topics_dir()?;
        self.dirs.lock().ends.remove(&id);
        Ok(())
    }
}

/// Returns the partition that the directory `name` in `topics/` belongs to, if it has such a name (format rule F-4).
pub(crate) fn parse_partition_dir(name: &str) -> Option<Owner> {
    let (topic, partition) = name.split_once('-')?;
    let (topic, partition) = (TopicId(u128::from_str_radix(topic, 16).ok()?), partition.parse().ok()?);
    (name == format!("{topic}-{partition}")).then_some(Owner { topic, partition })
}
