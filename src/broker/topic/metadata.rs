//! The `meta` file, which stores the names, IDs and configurations of a broker's topics, and the IDs of deleted topics.
//!
//! `meta` is a text file with one topic per line. An update writes a temporary file and renames it, so a reader sees
//! either the old list or the new one (F-3). That would make creating many topics quadratic, so a long list gets each
//! change appended as one line, and is rewritten only when it has doubled in size.
//!
//! Two kinds of empty files go with it. `initialized` shows that `meta` has existed, so that its loss is noticed. A
//! tombstone, `deleted-<topic id>`, deletes a topic when the disk is too full to rewrite `meta`.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use crate::broker::topic::leader_epoch;
use crate::broker::topic::meta_format::{self, Change, List};
use crate::common::error::{Error, Result, is_full};
use crate::common::line_file::{APPENDED_FROM, Extent};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{LeaderEpoch, PartitionId, Timestamp, TopicId, TopicName};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::StagedFile;
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::Notify;
use crate::storage::activity::layout::ACTIVITY;
use crate::storage::activity::writer::has_activity_file;

pub(crate) use crate::broker::topic::meta_format::{Entry, META};

pub(super) const META_NEW: &str = "meta.new";
/// Name of an empty file that is created once the `meta` file (the topic list) is durable, so that a later loss of
/// `meta` is detected.
pub(crate) const INITIALIZED: &str = "initialized";
/// Name prefix of a tombstone: an empty file that marks a topic as deleted even if `meta` lists it. The topic ID
/// follows the prefix.
const TOMBSTONE: &str = "deleted-";

/// The in-memory list of a broker's topics, persisted in the `meta` file.
#[derive(Debug)]
pub(crate) struct MetadataStore {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The topic list. This lock is never held during I/O, and a change becomes visible only once it is durable.
    list: RwLock<List>,
    /// Held by the thread that changes the list, also during I/O. Lock order: this lock, then `list`.
    files: Mutex<Files>,
    has_file: bool,
    /// The leader epoch of this run, unless it is 0.
    leader_epoch: OnceLock<LeaderEpoch>,
    version: AtomicU64,
    revision: AtomicU64,
    changed: Notify,
}

/// The state of `meta` and its marker files.
#[derive(Debug)]
struct Files {
    /// The layout of `meta`, if its version allows appended changes.
    extent: Option<Extent>,
    /// Whether this store has written `meta` and no write has failed since, so that `extent` is where the file ends.
    may_append: bool,
    /// Deleted topics that have a tombstone file (`deleted-<ID>`), because the `meta` file may still list them.
    tombstones: SortedSet<TopicId>,
    /// Whether the data directory has the empty file `initialized`, which shows that a `meta` file has been written.
    is_initialized: bool,
}

/// Returns whether `name` is a file that the broker creates only after the `meta` file. Finding such a file without
/// `meta` means that `meta` was lost.
pub(crate) fn proves_meta_existed(name: &str) -> bool {
    name == INITIALIZED || parse_tombstone(name).is_some()
}

fn parse_tombstone(name: &str) -> Option<TopicId> {
    let id = name.strip_prefix(TOMBSTONE).filter(|id| id.len() == 32)?;
    u128::from_str_radix(id, 16).ok().map(TopicId)
}

/// The outcome of a topic deletion.
#[derive(Debug)]
pub(crate) enum Deletion {
    /// The topic was durably removed from the broker's topic list.
    Done,
    /// An I/O error left it unknown whether the topic list on disk still contains the topic. That is decided when the
    /// data directory is next opened. Until then the topic must reject writes, because they could be lost.
    Unknown(Error),
}

/// A failure to write the `meta` file.
#[derive(Debug)]
pub(crate) struct MetadataWriteError {
    pub(crate) error: Error,
    /// Whether the `meta` file is known to be unchanged. If false, the broker may find either the old or the new topic
    /// list after a restart.
    pub(crate) is_unchanged: bool,
}

impl MetadataStore {
    /// Reads the topic list of a data directory.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if the file is corrupt, [`Error::UnsupportedVersion`] or [`Error::Io`].
    pub(crate) fn open(fs: Arc<dyn Fs>, dir: PathBuf) -> Result<Self> {
        let path = dir.join(META);
        // Tombstones first: a running broker removes one only after it has rewritten the file.
        let names = fs.list(&dir).map_err(|e| Error::io("list", &dir, e))?;
        let ((mut list, extent), has_file) = match fs.read(&path) {
            Ok(text) => (meta_format::parse(&path, &text)?, true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (Default::default(), false),
            Err(error) => return Err(Error::io("read", &path, error)),
        };
        let is_initialized = names.iter().any(|name| name == INITIALIZED);
        let tombstones: SortedSet<_> = names.iter().filter_map(|name| parse_tombstone(name)).collect();
        tombstones.iter().for_each(|id| list.apply(Change::Delete(*id)));
        let files = Mutex::new(Files { extent, may_append: false, tombstones, is_initialized });
        let (version, changed) = (AtomicU64::new(0), Notify::new());
        Ok(Self {
            fs,
            dir,
            list: RwLock::new(list),
            files,
            has_file,
            leader_epoch: OnceLock::new(),
            version,
            revision: AtomicU64::new(0),
            changed,
        })
    }

    /// Raises the leader epoch of a standalone broker that is opening, if it has ever had a Kafka listener. The caller
    /// must then fsync the data directory.
    pub(crate) fn begin_leader_epoch(&self, now: Timestamp) {
        let had_listener = self.list.read().cluster.is_some();
        if had_listener {
            self.leader_epoch.get_or_init(|| leader_epoch::advance(&*self.fs, &self.dir, now));
        }
    }

    /// Returns the leader epoch of a standalone broker's partitions.
    pub(crate) fn leader_epoch(&self) -> LeaderEpoch {
        self.leader_epoch.get().copied().unwrap_or(0)
    }

    /// Returns another topic whose name differs from `name` only in `.` against `_`. Kafka does not create such a pair,
    /// because their metric names would be the same.
    #[allow(dead_code, reason = "only the Kafka listener refuses such names")]
    pub(crate) fn colliding(&self, name: &TopicName) -> Option<TopicName> {
        let unified = |byte| if byte == b'.' { b'_' } else { byte };
        let wanted = || name.as_str().bytes().map(unified);
        let collides = |other: &&TopicName| {
            other.as_str().len() == name.as_str().len()
                && *other != name
                && other.as_str().bytes().map(unified).eq(wanted())
        };
        name.as_str().contains(['.', '_']).then(|| self.list.read().topics().keys().find(collides).cloned()).flatten()
    }

    /// Makes the appended changes durable. The process that wrote the last one may have died before its fsync, or seen
    /// that fsync fail. A broker calls this before it acts on the list.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub(crate) fn sync_appended(&self) -> Result<()> {
        let appended = self.files.lock().extent.map(|extent| extent.list_len..extent.len);
        let Some(appended) = appended.filter(|range: &Range<u64>| !range.is_empty()) else { return Ok(()) };
        let path = self.dir.join(META);
        let synced = self.fs.open(&path).and_then(|file| match file.write_again(appended) {
            // A full copy-on-write file system rejects overwrites, and the broker must open there.
            Err(error) if !is_full(&error) => Err(error),
            _ => file.sync_data(),
        });
        synced.map_err(|e| Error::io("sync", &path, e))
    }

    /// Rewrites a `meta` file that allows appended changes as a plain list, which one checksum covers and which earlier
    /// releases read. If that fails, the file is still valid.
    pub(crate) fn close(&self) {
        let mut files = self.files.lock();
        if files.extent.is_some() {
            let _ = self.rewrite(&mut files, None, false);
        }
    }

    /// Returns whether the data directory had a `meta` file when this store was opened.
    pub(crate) fn has_file(&self) -> bool {
        self.has_file
    }

    /// Returns the number of partitions of each topic.
    pub(crate) fn partition_counts(&self) -> SortedMap<TopicId, PartitionId> {
        self.list.read().topics().values().map(|entry| (entry.id, entry.config.partitions)).collect()
    }

    /// Returns the text of a `meta` file that lists only the topics for which `keep` is true.
    pub(crate) fn print_only(&self, keep: impl Fn(TopicId) -> bool) -> String {
        let mut list = self.list.read().clone();
        let dropped: Vec<_> = list.topics().values().map(|entry| entry.id).filter(|id| !keep(*id)).collect();
        dropped.into_iter().for_each(|id| list.apply(Change::Delete(id)));
        list.deleted.clear();
        meta_format::print(&list, false).0
    }

    /// Returns a counter that increases whenever a topic is created, deleted or altered.
    pub(crate) fn version(&self) -> u64 {
        // Acquire: pairs with the Release in `notify_changed`, which runs after the list has changed.
        self.version.load(Ordering::Acquire)
    }

    /// Returns a counter of the changes to the topics. Unlike the [version](Self::version), it increases before the change
    /// becomes visible, so it can validate a cache.
    pub(crate) fn revision(&self) -> u64 {
        // Acquire: pairs with the Release in `edit_topics`, so a later read of the list waits for that edit.
        self.revision.load(Ordering::Acquire)
    }

    fn edit_topics(&self, edit: impl FnOnce(&mut List)) {
        let mut list = self.list.write();
        // Release: pairs with the Acquire in `revision`.
        self.revision.fetch_add(1, Ordering::Release);
        edit(&mut list);
    }

    /// Returns the notifier that fires whenever the [version](Self::version) changes.
    pub(crate) fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Increments the counter of topic changes and wakes the tasks that wait for a topic to be created, deleted or
    /// altered. Call this after the change is visible and with no lock held, because wakers run user code.
    pub(crate) fn notify_changed(&self) {
        // Release: pairs with the Acquire in `version`.
        self.version.fetch_add(1, Ordering::Release);
        self.changed.notify_all();
    }

    /// Returns all topics, sorted by name.
    pub(crate) fn topics(&self) -> Vec<(TopicName, Entry)> {
        self.list.read().topics().iter().map(|(name, entry)| (name.clone(), entry.clone())).collect()
    }

    /// Returns the number of topics, excluding internal topics.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn count(&self) -> usize {
        self.count_with([])
    }

    /// Returns the number of topics, excluding internal topics, once the topics `coming` are listed too.
    pub(crate) fn count_with<'a>(&self, coming: impl IntoIterator<Item = &'a TopicName>) -> usize {
        let list = self.list.read();
        list.user_topics()
            + coming.into_iter().filter(|it| !it.is_internal() && !list.topics().contains_key(*it)).count()
    }

    /// Returns the number of partitions in the topics with retention or compaction.
    pub(crate) fn partitions_with_cleanup(&self) -> u64 {
        self.list.read().partitions_with_cleanup()
    }

    /// Looks up a topic by name.
    pub(crate) fn find(&self, name: &TopicName) -> Option<Entry> {
        self.list.read().topics().get(name).cloned()
    }

    /// Returns the name of the topic with this ID.
    pub(crate) fn name_of(&self, id: TopicId) -> Option<TopicName> {
        self.list.read().name_of(id).cloned()
    }

    /// Returns whether the topic with this ID is an internal topic.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn is_internal(&self, id: TopicId) -> bool {
        self.list.read().name_of(id).is_some_and(TopicName::is_internal)
    }

    /// Replaces the in-memory topic list with the topics of the cluster that this broker is a client of. Does not write
    /// the `meta` file.
    #[cfg(feature = "client")]
    pub(crate) fn mirror(&self, topics: SortedMap<TopicName, Entry>) {
        let _files = self.files.lock();
        self.edit_topics(|list| list.replace_topics(topics));
    }

    /// Durably adds a new topic to the `meta` file. The topic's directories must already exist.
    pub(crate) fn add(&self, name: &TopicName, entry: Entry) -> Result<(), MetadataWriteError> {
        let mut files = self.files.lock();
        let Err(unwritten) = self.commit(&mut files, Change::Put(name.clone(), entry)) else { return Ok(()) };
        let is_unchanged = unwritten.is_unchanged || self.rewrite(&mut files, None, true).is_ok();
        Err(MetadataWriteError { is_unchanged, ..unwritten })
    }

    /// Marks the files of a topic whose creation failed for removal, like those of a deleted topic.
    pub(crate) fn mark_for_removal(&self, id: TopicId) {
        let _files = self.files.lock();
        self.list.write().deleted.insert(id);
    }

    /// Returns the cluster ID. The first call generates and persists the ID, which then never changes for this
    /// directory.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::StorageFull`] if a new ID cannot be persisted.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn cluster_id(&self) -> Result<u128> {
        if let Some(id) = self.list.read().cluster {
            return Ok(id);
        }
        let mut files = self.files.lock();
        if let Some(id) = self.list.read().cluster {
            return Ok(id);
        }
        let id = (u128::from(self.fs.random()) << 64) | u128::from(self.fs.random());
        self.commit(&mut files, Change::Cluster(id)).map_err(|unwritten| unwritten.error)?;
        Ok(id)
    }

    /// Durably sets the cluster ID of a new directory, which continues the data of another.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::StorageFull`].
    #[cfg(feature = "network")]
    pub(crate) fn set_cluster_id(&self, id: u128) -> Result<()> {
        self.commit(&mut self.files.lock(), Change::Cluster(id)).map_err(|unwritten| unwritten.error)
    }

    /// Durably replaces a topic's configuration.
    ///
    /// # Errors
    /// [`Error::TopicDeleted`], [`Error::Io`] or [`Error::StorageFull`]. The old configuration stays in effect, but the
    /// next open may find the new one if only the last step of the write failed.
    pub(crate) fn change(&self, name: &TopicName, entry: Entry) -> Result<()> {
        let mut files = self.files.lock();
        if self.find(name).is_none_or(|before| before.id != entry.id) {
            return Err(Error::TopicDeleted { topic: name.to_string() });
        }
        self.commit(&mut files, Change::Put(name.clone(), entry)).map_err(|unwritten| unwritten.error)
    }

    /// Durably removes a topic from the broker's topic list and marks its directories for removal. Works on a full
    /// disk.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::Io`] or [`Error::StorageFull`]. The list is unchanged.
    pub(crate) fn delete(&self, name: &TopicName) -> Result<(TopicId, Deletion)> {
        let mut files = self.files.lock();
        let id = self.find(name).ok_or_else(|| Error::UnknownTopic { topic: name.to_string() })?.id;
        let Err(unwritten) = self.commit(&mut files, Change::Delete(id)) else { return Ok((id, Deletion::Done)) };
        let deletion = if unwritten.error.is_full() && self.create_tombstone(&mut files, id).is_ok() {
            let synced = self.fs.sync_dir(&self.dir).map_err(|e| Error::io("sync", &self.dir, e));
            synced.map_or_else(Deletion::Unknown, |()| Deletion::Done)
        } else if unwritten.is_unchanged || self.rewrite(&mut files, None, true).is_ok() {
            // The old list is durable, so the topic may acknowledge more writes.
            return Err(unwritten.error);
        } else {
            Deletion::Unknown(unwritten.error)
        };
        self.edit_topics(|list| list.apply(Change::Delete(id)));
        Ok((id, deletion))
    }

    fn create_tombstone(&self, files: &mut Files, id: TopicId) -> io::Result<()> {
        let path = self.tombstone(id);
        if self.fs.create(&path).is_err() {
            // Even an empty file needs an inode, and on XFS free blocks too. A rename needs neither.
            let rename = || self.fs.rename(&self.dir.join(INITIALIZED), &path);
            rename().or_else(|error| {
                // XFS keeps the names of a small directory in its inode, and needs a block if the longer name does not fit
                // there. The activity file is optional (F-46), so its name makes room.
                if !is_full(&error) || !has_activity_file(&*self.fs, &self.dir) {
                    return Err(error);
                }
                self.fs.remove(&self.dir.join(ACTIVITY)).and_then(|()| rename())
            })?;
            files.is_initialized = false;
        }
        files.tombstones.insert(id);
        Ok(())
    }

    fn tombstone(&self, id: TopicId) -> PathBuf {
        self.dir.join(format!("{TOMBSTONE}{id}"))
    }

    /// Returns the IDs of deleted topics whose files may still exist.
    pub(crate) fn deleted(&self) -> SortedSet<TopicId> {
        self.list.read().deleted.clone()
    }

    /// Records that all files of a deleted topic have been removed. This is persisted with the next rewrite of the `meta`
    /// file.
    pub(crate) fn forget(&self, id: TopicId) {
        let mut files = self.files.lock();
        self.list.write().deleted.remove(&id);
        if files.tombstones.contains(&id) {
            // There may be space now. If not, the tombstone stays until the next write.
            let _ = self.rewrite(&mut files, None, true);
        }
    }

    /// Makes `change` durable, and then visible.
    fn commit(&self, files: &mut Files, change: Change) -> Result<(), MetadataWriteError> {
        match files.extent.filter(|extent| files.may_append && extent.has_room()) {
            Some(extent) => self.append(files, extent, &change)?,
            None => self.rewrite(files, Some(&change), true)?,
        }
        self.edit_topics(|list| list.apply(change));
        Ok(())
    }

    fn append(&self, files: &mut Files, extent: Extent, change: &Change) -> Result<(), MetadataWriteError> {
        let path = self.dir.join(META);
        let (line, longer) = extent.append(&meta_format::print_change(change));
        let unwritten = |e, is_unchanged| MetadataWriteError { error: Error::io("write", &path, e), is_unchanged };
        files.may_append = false;
        let file = self.fs.open(&path).map_err(|e| unwritten(e, true))?;
        file.write_at(line.as_bytes(), extent.len).map_err(|e| {
            // A write that ran out of space has left less than a line, which readers ignore.
            let is_cut = is_full(&e);
            unwritten(e, is_cut)
        })?;
        file.sync_data().map_err(|e| unwritten(e, false))?;
        files.extent = Some(longer);
        files.may_append = true;
        Ok(())
    }

    /// Replaces `meta` with the current list and `change`. With `expects_more`, a long list is written in the version that
    /// allows appended changes.
    fn rewrite(
        &self,
        files: &mut Files,
        change: Option<&Change>,
        expects_more: bool,
    ) -> Result<(), MetadataWriteError> {
        let mut list = self.list.read().clone();
        change.into_iter().for_each(|change| list.apply(change.clone()));
        let (text, extent) = meta_format::print(&list, expects_more && list.topics().len() >= APPENDED_FROM);
        let path = self.dir.join(META);
        let unwritten = |e, is_unchanged| MetadataWriteError { error: Error::io("write", &path, e), is_unchanged };
        files.may_append = false;
        let staged = StagedFile::write(&*self.fs, &self.dir, META_NEW, text.as_bytes());
        staged.map_err(|e| unwritten(e, true))?.commit(&path).map_err(|e| {
            // A rename that is refused has had no effect, unlike one that a failing disk interrupts.
            let is_refused = matches!(e.kind(), io::ErrorKind::ResourceBusy | io::ErrorKind::PermissionDenied);
            let is_unchanged = is_refused && self.fs.open_read(&self.dir.join(META_NEW)).is_ok();
            unwritten(e, is_unchanged)
        })?;
        self.update_markers(files);
        (files.extent, files.may_append) = (extent, files.is_initialized && files.tombstones.is_empty());
        Ok(())
    }

    /// Creates the `initialized` marker file and removes the tombstone files of deleted topics. Call this after `meta`
    /// has been written durably. Steps that fail are retried after the next write.
    fn update_markers(&self, files: &mut Files) {
        let initialized = self.dir.join(INITIALIZED);
        for id in files.tombstones.clone() {
            if self.fs.rename(&self.tombstone(id), &initialized).is_ok() {
                files.tombstones.remove(&id);
                files.is_initialized = true;
            }
        }
        files.is_initialized = files.is_initialized || self.fs.create(&initialized).is_ok();
    }
}
