//! The live list of a data directory's topics, and which of their partitions the directory holds.
//!
//! The broker either replaces `meta` by a rename or appends a line with its own checksum (F-3), so a read at any moment
//! gives a list that was current. The catalog parses the file again only if its last bytes, a checksum, have changed.
//!
//! A cluster node lists every topic, but stores only the partitions of its own shards. It writes a partition only from
//! committed Raft entries, or copies those from another replica, so a follower never reads a record that an election
//! takes back. The node names a shard as remote in `cluster/identity` before it deletes the first of its files, and
//! until it has copied the last record (F-27). A catalog that is refreshed *after* a read of a partition's files
//! therefore tells whether those files were a replica.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::broker::topic::context::CLUSTER;
use crate::broker::topic::data_dir::{self, BACKUP_UNFINISHED};
use crate::broker::topic::metadata::{Entry, META, MetadataStore};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{TopicName, TopicPartition};
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::storage::control_file::Owner;

/// A read-only view of a data directory's topics, which is brought up to date on request.
#[derive(Debug)]
pub(super) struct Catalog {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The state of the files when `topics` was read. The lock is held during a refresh, so that an older list never
    /// replaces a newer one. Lock order: this lock, then `topics`.
    version: Mutex<Version>,
    topics: Mutex<Arc<Topics>>,
}

/// The topics of a data directory at one moment.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Topics {
    entries: SortedMap<TopicName, Entry>,
    /// The identity of the cluster node that owns the directory, if one does.
    node: Option<Identity>,
}

impl Catalog {
    /// Reads the topics of the data directory `dir`. An empty directory has none yet. A later change of the working
    /// directory has no effect.
    ///
    /// # Errors
    /// - [`Error::NotADataDirectory`] if `dir` has only unrelated files, if it is an unfinished backup, or if its list
    ///   of topics or its node identity is missing or corrupt.
    /// - [`Error::Io`] if `dir` does not exist or cannot be read.
    /// - [`Error::UnsupportedVersion`].
    pub(super) fn open(fs: Arc<dyn Fs>, dir: &Path) -> Result<Self> {
        data_dir::check_not_foreign(&*fs, dir)?;
        let dir = fs.resolve(dir).map_err(|e| Error::io("resolve", dir, e))?;
        let version = Version::read(&*fs, &dir)?;
        let topics = Arc::new(Topics::read(&fs, &dir, &version)?);
        Ok(Self { fs, dir, version: Mutex::new(version), topics: Mutex::new(topics) })
    }

    /// Looks at the directory and returns its topics. The result is the same `Arc` as before if nothing has changed,
    /// and finding that out costs the same for any number of topics.
    ///
    /// # Errors
    /// Those of [`open`](Self::open). The previous list stays [current](Self::current).
    pub(super) fn refresh(&self) -> Result<Arc<Topics>> {
        let mut known = self.version.lock();
        // The version is read first, so a change during the read of the list is found by the next call.
        let version = Version::read(&*self.fs, &self.dir)?;
        if version != *known {
            let topics = Topics::read(&self.fs, &self.dir, &version)?;
            if topics != *self.current() {
                *self.topics.lock() = Arc::new(topics);
            }
            *known = version;
        }
        Ok(self.current())
    }

    /// Returns the topics as of the last refresh, without I/O.
    pub(super) fn current(&self) -> Arc<Topics> {
        Arc::clone(&self.topics.lock())
    }

    /// Returns the absolute path of the data directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn fs(&self) -> &Arc<dyn Fs> {
        &self.fs
    }
}

impl Topics {
    fn read(fs: &Arc<dyn Fs>, dir: &Path, version: &Version) -> Result<Self> {
        let has = |name: &str| version.names.iter().any(|found| found == name);
        // Each of these is either a new directory or one that a broker would refuse. The broker's check tells which.
        let is_suspect = version.meta.is_none() || has(BACKUP_UNFINISHED) || has(CLUSTER) && version.identity.is_none();
        let meta =
            if is_suspect { data_dir::check(fs, dir)? } else { MetadataStore::open(Arc::clone(fs), dir.into())? };
        Ok(Self { entries: meta.topics().into_iter().collect(), node: version.identity.clone() })
    }

    /// Returns whether the directory belongs to a cluster node.
    pub(super) fn is_cluster_node(&self) -> bool {
        self.node.is_some()
    }

    /// Returns all topics, including the internal ones, sorted by name.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&TopicName, &Entry)> {
        self.entries.iter()
    }

    /// Looks up a topic by name.
    ///
    /// # Errors
    /// [`Error::InvalidName`], [`Error::UnknownTopic`].
    pub(super) fn get(&self, name: &str) -> Result<(&TopicName, &Entry)> {
        self.entries.get_key_value(&TopicName::new(name)?).ok_or_else(|| Error::UnknownTopic { topic: name.into() })
    }

    /// Returns the topic ID and number of a partition that the directory holds.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::UnknownPartition`], [`Error::NotOnThisNode`].
    pub(super) fn owner(&self, name: &TopicPartition) -> Result<Owner> {
        let (topic, entry) = self.get(name.topic.as_str())?;
        let partition = name.partition;
        let partitions = entry.config.partitions;
        if partition >= partitions {
            return Err(Error::UnknownPartition { topic: topic.to_string(), partition, partitions });
        }
        let owner = Owner { topic: entry.id, partition };
        self.check(name, owner).map(|()| owner)
    }

    /// Checks that the directory still holds a partition that is being read.
    ///
    /// The partition count is not compared: a node that replays its Raft log may list fewer partitions than it has.
    ///
    /// # Errors
    /// [`Error::TopicDeleted`], also if the topic has been created again; [`Error::NotOnThisNode`].
    pub(super) fn check(&self, name: &TopicPartition, owner: Owner) -> Result<()> {
        if self.entries.get(&name.topic).is_none_or(|entry| entry.id != owner.topic) {
            return Err(Error::TopicDeleted { topic: name.topic.to_string() });
        }
        let Some(node) = &self.node else { return Ok(()) };
        let shard = node.layout.shard_of(ShardKey::of(name.topic.as_str(), (owner.topic, owner.partition)));
        if node.remote.contains(&shard) {
            return Err(Error::NotOnThisNode { partition: name.clone(), shard, node: node.node });
        }
        Ok(())
    }
}

/// A summary of the files from which [`Topics`] is read, which changes whenever they do.
#[derive(PartialEq, Eq, Debug)]
struct Version {
    /// The relevant names in the data directory, such as the markers of deleted topics, sorted.
    names: Vec<String>,
    meta: Option<MetaVersion>,
    /// The contents of `cluster/identity`.
    identity: Option<Identity>,
}

#[derive(PartialEq, Eq, Debug)]
struct MetaVersion {
    file: Option<(u64, u64)>,
    len: u64,
    /// The last bytes, which hold a checksum. A file system may give a replaced file's inode to a later one.
    tail: [u8; 16],
}

impl Version {
    fn read(fs: &dyn Fs, dir: &Path) -> Result<Self> {
        let mut names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
        names.retain(|name| name == CLUSTER || data_dir::is_broker_name(name));
        names.compact_sort();
        let meta = dir.join(META);
        let has_cluster = names.iter().any(|name| name == CLUSTER);
        let identity = if has_cluster { data_dir::read_identity(fs, dir)? } else { None };
        Ok(Self { names, meta: if_found(&meta, MetaVersion::read(fs, &meta))?, identity })
    }
}

impl MetaVersion {
    fn read(fs: &dyn Fs, path: &Path) -> io::Result<Self> {
        let file = fs.open_read(path)?;
        let len = file.len()?;
        let mut tail = [0; 16];
        let from = len.saturating_sub(tail.len() as u64);
        file.read_at(&mut tail, from)?;
        Ok(Self { file: file.id(), len, tail })
    }
}

/// Turns the result of reading the file at `path` into `None` if there is no such file.
fn if_found<T>(path: &Path, read: io::Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| Error::io("read", path, error)),
    }
}
