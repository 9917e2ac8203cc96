//! The [`Follower`] handle: opens a data directory for reading, and answers questions about its topics.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use crate::broker::topic::metadata::Entry;
use crate::clients::follower::catalog::{Catalog, Topics};
use crate::clients::follower::cursor::files::{DataFiles, PartitionFiles};
use crate::common::config::{Start, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::platform::fs::Fs;
use crate::platform::fs::adapter::for_reading;
use crate::platform::fs::disk::Disk;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::pause_between_polls;
use crate::storage::control_file::Owner;

/// The time between two attempts of [`Follower::open_timeout`].
const OPEN_RETRY: Duration = Duration::from_millis(20);

/// Read-only access to a data directory, whether or not a broker in this or another process is writing to it.
///
/// A follower reads the segment files directly. It takes no lock and writes nothing, so it cannot delay the broker, and
/// it keeps working when the broker stops, crashes or restarts. Clones are cheap. See
/// [`docs::followers`](crate::docs::followers) for an introduction.
///
/// ```
/// use headwater::{Broker, Follower, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// # let dir = dir.path();
/// let broker = Broker::open(dir)?;
/// broker.topic("orders").create()?.producer()?.produce(Record::new("paid"))?;
///
/// // Usually in another process:
/// let follower = Follower::open(dir)?;
/// assert_eq!(follower.topics()?[0].as_str(), "orders");
/// assert_eq!(follower.offsets("orders", 0)?, 0..1);
///
/// let mut orders = follower.consumer(Start::Earliest).topics(["orders"]).build()?;
/// for record in &orders.poll(Duration::from_secs(1))?.expect("one record") {
///     assert_eq!(record.value(), b"paid");
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Cluster nodes
///
/// A follower on a node's directory reads the partitions of which that node has a replica. The node writes only records
/// that a quorum has committed, so an election takes nothing back. The replica may be behind the leader, and the
/// guarantee about acknowledged records holds only for those that this node has applied. If the node is stopped, cut
/// off or removed, its follower sees no new records and no error. A log that is shorter than the position gives
/// `OffsetOutOfRange` until the node has caught up.
///
/// [`Follower::topics`] lists all topics of the cluster. Subscribing by name fails with [`Error::NotOnThisNode`] if a
/// partition is missing; use `assign` for the others. With a pattern, the consumer reads what the node has, and lists
/// the rest in [`FollowerConsumer::unavailable_partitions`](crate::FollowerConsumer::unavailable_partitions). It reads
/// such a partition once the node has it, and `Start::Latest` then means the log start.
///
/// If a node has fallen behind the retention of the others, its follower gets `OffsetOutOfRange` at the gap. Offsets
/// that an unsafe recovery has lost remain a gap, which followers pass without an error, as all consumers do.
/// On a replica that was just copied,
/// `Start::Latest` may lie after the start of a transaction that was open during the copy.
///
/// # Limits
///
/// - A consumer keeps at most 4,096 partitions mapped between polls, and opens the others again when it reads them.
///   While a broker announces changes, it also checks every partition's files about once a second, and less often if it
///   has more than 1,000 partitions.
/// - A deleted segment keeps its disk space while a follower has it mapped. A consumer releases it in a later poll, and
///   until then may still return its records.
/// - Truncating a segment that a follower has mapped kills the follower with `SIGBUS`. To restore a backup, delete or
///   rename the directory first; do not copy over its files.
/// - A follower also works with a broker of a release without followers. If such a broker starts after a crash of a
///   newer one, the file `activity` is outdated, and a follower finds changes only about once a second. Delete the file
///   before that start.
#[derive(Clone)]
pub struct Follower(Arc<Shared>);

struct Shared {
    catalog: Arc<Catalog>,
    files: Arc<DataFiles>,
    partitions: Mutex<KnownPartitions>,
}

/// The partitions that have been looked at. Each remembers its end, so that the next look scans only what is new.
struct KnownPartitions {
    /// The topics against which `files` was last pruned.
    topics: Arc<Topics>,
    files: SortedMap<(TopicId, PartitionId), Arc<PartitionFiles>>,
}

impl Follower {
    /// Opens the data directory `dir` of a broker or a cluster node for reading. An empty directory counts as one
    /// without topics.
    ///
    /// # Errors
    /// - [`Error::Io`] if the directory does not exist, or the process may not read it.
    /// - [`Error::NotADataDirectory`] if it holds other files.
    /// - [`Error::UnsupportedVersion`] if a later release wrote it.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self> {
        Self::open_on(Arc::new(Disk), dir.as_ref())
    }

    /// Opens a data directory on the file system `fs`.
    #[doc(hidden)]
    pub fn open_on(fs: Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        let fs = for_reading(fs);
        let catalog = Arc::new(Catalog::open(Arc::clone(&fs), dir).map_err(explain_permissions)?);
        let partitions = Mutex::new(KnownPartitions { topics: catalog.current(), files: SortedMap::new() });
        Ok(Self(Arc::new(Shared { files: DataFiles::new(fs, catalog.dir()), catalog, partitions })))
    }

    /// Opens `dir` like [`open`](Self::open), but blocks for up to `timeout` while it does not exist. Use this in a
    /// process that may start before the broker has run for the first time.
    ///
    /// The topics may not exist yet either. A consumer with a
    /// [pattern](crate::FollowerConsumerBuilder::topics_matching) waits for them.
    ///
    /// ```
    /// # use headwater::{Error, Follower};
    /// # use std::time::Duration;
    /// # let parent = tempfile::tempdir().expect("a directory");
    /// let missing = Follower::open_timeout(parent.path().join("data"), Duration::from_millis(10));
    /// assert!(matches!(missing, Err(Error::Io { .. })));
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`open`](Self::open): that for a missing directory after `timeout`, and the others at once.
    pub fn open_timeout(dir: impl AsRef<Path>, timeout: Duration) -> Result<Self> {
        let deadline = Deadline::after(timeout);
        loop {
            match Self::open(&dir) {
                Err(Error::Io { source, .. })
                    if source.kind() == io::ErrorKind::NotFound && deadline.left().is_some() =>
                {
                    pause_between_polls(deadline.left().unwrap_or_default().min(OPEN_RETRY));
                }
                opened => return opened,
            }
        }
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        self.0.catalog.dir()
    }

    /// Returns whether the directory belongs to a cluster node, which may store only some of the partitions.
    pub fn is_cluster_node(&self) -> bool {
        self.0.catalog.current().is_cluster_node()
    }

    /// Returns the names of the topics that exist now, sorted, without the [internal](TopicName::is_internal) ones.
    ///
    /// # Errors
    /// Returns the errors of [`open`](Self::open).
    pub fn topics(&self) -> Result<Vec<TopicName>> {
        Ok(self.read_topics()?.iter().map(|(name, _)| name).filter(|name| !name.is_internal()).cloned().collect())
    }

    /// Returns a topic's current settings, which include its number of partitions.
    ///
    /// # Errors
    /// - [`Error::UnknownTopic`] if the topic does not exist.
    /// - [`Error::InvalidName`] if the name is invalid or that of an internal topic.
    /// - The errors of [`open`](Self::open).
    pub fn topic_config(&self, topic: &str) -> Result<Arc<TopicConfig>> {
        self.entry(topic).map(|entry| entry.config)
    }

    /// Returns a topic's ID. A topic that is deleted and created again gets a new one.
    ///
    /// # Errors
    /// Returns the errors of [`topic_config`](Self::topic_config).
    pub fn topic_id(&self, topic: &str) -> Result<TopicId> {
        self.entry(topic).map(|entry| entry.id)
    }

    /// Returns a partition's offset range, from the log start offset to the offset after the last record.
    ///
    /// # Errors
    /// - [`Error::UnknownPartition`] if the topic has no such partition.
    /// - [`Error::NotOnThisNode`] if the directory is that of a cluster node without a replica of the partition.
    /// - [`Error::TopicDeleted`] if the topic is deleted during the call.
    /// - [`Error::Damaged`] or [`Error::Io`] if the partition's files cannot be read.
    /// - The errors of [`topic_config`](Self::topic_config).
    pub fn offsets(&self, topic: &str, partition: PartitionId) -> Result<Range<Offset>> {
        self.query(topic, partition, |files| files.offsets())
    }

    /// Returns the offset at which a `read_uncommitted` consumer would begin in a partition, given `start`.
    ///
    /// # Errors
    /// Returns [`Error::OffsetOutOfRange`] for an offset outside the log, and the errors of [`offsets`](Self::offsets).
    #[doc(alias = "offsetsForTimes")]
    pub fn offset_at(&self, topic: &str, partition: PartitionId, start: Start) -> Result<Offset> {
        self.query(topic, partition, |files| files.offset_of(start))
    }

    /// Returns all topics, including the internal ones, sorted by name.
    #[cfg(feature = "cli")]
    pub(crate) fn all_topics(&self) -> Result<Vec<(TopicName, Entry)>> {
        Ok(self.read_topics()?.iter().map(|(name, entry)| (name.clone(), entry.clone())).collect())
    }

    /// Returns the [`offsets`](Self::offsets) of a partition, which may belong to an internal topic.
    #[cfg(feature = "cli")]
    pub(crate) fn offsets_of(&self, partition: &TopicPartition) -> Result<Range<Offset>> {
        self.query_any(partition, |files| files.offsets())
    }

    fn entry(&self, topic: &str) -> Result<Entry> {
        let name = TopicName::new_for_users(topic)?;
        Ok(self.read_topics()?.get(name.as_str())?.1.clone())
    }

    fn query<T>(
        &self,
        topic: &str,
        partition: PartitionId,
        query: impl FnOnce(&Arc<PartitionFiles>) -> Result<T>,
    ) -> Result<T> {
        self.query_any(&TopicPartition { topic: TopicName::new_for_users(topic)?, partition }, query)
    }

    fn query_any<T>(&self, name: &TopicPartition, query: impl FnOnce(&Arc<PartitionFiles>) -> Result<T>) -> Result<T> {
        let topics = self.read_topics()?;
        let files = self.partition_files(&topics, name, topics.owner(name)?.topic);
        self.confirm(&files, query(&files))
    }

    pub(super) fn catalog(&self) -> &Arc<Catalog> {
        &self.0.catalog
    }

    /// Reads the topic list from the disk. Returns the same `Arc` as before if it has not changed.
    pub(super) fn read_topics(&self) -> Result<Arc<Topics>> {
        self.0.catalog.refresh().map_err(explain_permissions)
    }

    /// Returns the files of a partition in `topics`. Does no I/O.
    pub(super) fn partition_files(
        &self,
        topics: &Arc<Topics>,
        name: &TopicPartition,
        id: TopicId,
    ) -> Arc<PartitionFiles> {
        let mut known = self.0.partitions.lock();
        if !Arc::ptr_eq(&known.topics, topics) {
            known.files.retain(|_, files| check_listed(topics, files).is_ok());
            known.topics = Arc::clone(topics);
        }
        let create = || PartitionFiles::new(&self.0.files, name.clone(), id);
        Arc::clone(known.files.entry((id, name.partition)).or_insert_with(create))
    }

    /// Returns `read`, the result of reading `files`, unless the topic or the replica has been removed. Files that are
    /// being removed can give any result, and the removal is recorded before it starts.
    pub(super) fn confirm<T>(&self, files: &PartitionFiles, read: Result<T>) -> Result<T> {
        check_listed(&*self.read_topics()?, files)?;
        read.map_err(explain_permissions)
    }
}

impl fmt::Debug for Follower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Follower").field("path", &self.path()).finish_non_exhaustive()
    }
}

/// Checks that `topics` still has the partition, and that it is stored in this directory.
pub(super) fn check_listed(topics: &Topics, files: &PartitionFiles) -> Result<()> {
    topics.check(files.name(), Owner { topic: files.topic_id(), partition: files.name().partition })
}

/// Adds the usual cause and its remedy to an error about permissions.
pub(super) fn explain_permissions(error: Error) -> Error {
    match error {
        Error::Io { what, path, source } if source.kind() == io::ErrorKind::PermissionDenied => {
            let text = format!(
                "{source}; run the follower as the broker's user, or give the data directory mode 2750 and the \
                 follower's group before the broker first starts"
            );
            Error::Io { what, path, source: Arc::new(io::Error::new(source.kind(), text)) }
        }
        error => error,
    }
}
