//! The `meta` file, which stores the names, IDs and configurations of a broker's topics, and the IDs of deleted topics.
//!
//! `meta` is a text file with one topic per line. Each update writes a temporary file and renames it, so a reader sees
//! either the old list or the new one (F-3).
//!
//! Two kinds of empty files go with it. `initialized` shows that `meta` has existed, so that its loss is noticed. A
//! tombstone, `deleted-<topic id>`, deletes a topic when the disk is too full to rewrite `meta`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::StagedFile;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::ring::Notify;

/// Name of the file in the data directory that lists the topics with their IDs and configurations (format rule F-3).
pub(crate) const META: &str = "meta";
const META_NEW: &str = "meta.new";
/// Name of an empty file that is created once the `meta` file (the topic list) is durable, so that a later loss of
/// `meta` is detected.
pub(crate) const INITIALIZED: &str = "initialized";
/// Name prefix of a tombstone: an empty file that marks a topic as deleted even if `meta` lists it. The topic ID
/// follows the prefix.
const TOMBSTONE: &str = "deleted-";
const FIRST_LINE: &str = "headwater meta "; // F-3: followed by the version
const VERSION: u32 = 2; // F-18
/// The previous format version of the `meta` file, which is still read. It has fewer topic settings and no lines for
/// deleted topics.
const VERSION_1: u32 = 1;

/// The in-memory list of a broker's topics, persisted in the `meta` file.
#[derive(Debug)]
pub(crate) struct MetadataStore {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The topic list. The lock also protects the `meta` file, and is held while that file is written. A thread that
    /// holds this lock must not take another.
    list: Mutex<List>,
    has_file: bool,
    version: AtomicU64,
    changed: Notify,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct List {
    /// The cluster ID reported to network clients, or `None` until it is first requested.
    cluster: Option<u128>,
    topics: BTreeMap<TopicName, Entry>,
    /// Deleted topics whose directories may still exist.
    deleted: BTreeSet<TopicId>,
    /// Deleted topics that have a tombstone file (`deleted-<ID>`), because the `meta` file may still list them.
    tombstones: BTreeSet<TopicId>,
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

/// The ID and configuration of a topic in the topic list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) id: TopicId,
    pub(crate) config: Arc<TopicConfig>,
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
        let (mut list, has_file) = match fs.read(&path) {
            Ok(text) => (parse(&path, &text)?, true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => (List::default(), false),
            Err(error) => return Err(Error::io("read", &path, error)),
        };
        list.is_initialized = names.iter().any(|name| name == INITIALIZED);
        list.tombstones = names.iter().filter_map(|name| parse_tombstone(name)).collect();
        list.topics.retain(|_, entry| !list.tombstones.contains(&entry.id));
        list.deleted.extend(&list.tombstones);
        Ok(Self { fs, dir, list: Mutex::new(list), has_file, version: AtomicU64::new(0), changed: Notify::new() })
    }

    /// Returns whether the data directory had a `meta` file when this store was opened.
    pub(crate) fn has_file(&self) -> bool {
        self.has_file
    }

    /// Returns the number of partitions of each topic.
    pub(crate) fn partition_counts(&self) -> BTreeMap<TopicId, PartitionId> {
        self.list.lock().topics.values().map(|entry| (entry.id, entry.config.partitions)).collect()
    }

    /// Returns the text of a `meta` file that lists only the topics for which `keep` is true.
    pub(crate) fn print_only(&self, keep: impl Fn(TopicId) -> bool) -> String {
        let mut list = self.list.lock().clone();
        list.topics.retain(|_, entry| keep(entry.id));
        list.deleted.clear();
        print(&list)
    }

    /// Returns a counter that increases whenever a topic is created, deleted or altered.
    pub(crate) fn version(&self) -> u64 {
        // Acquire: pairs with the Release in `notify_changed`, which runs after the list has changed.
        self.version.load(Ordering::Acquire)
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
        self.list.lock().topics.iter().map(|(name, entry)| (name.clone(), entry.clone())).collect()
    }

    /// Returns the number of topics, excluding internal topics.
    pub(crate) fn count(&self) -> usize {
        self.list.lock().topics.keys().filter(|name| !name.is_internal()).count()
    }

    /// Looks up a topic by name.
    pub(crate) fn find(&self, name: &TopicName) -> Option<Entry> {
        self.list.lock().topics.get(name).cloned()
    }

    /// Returns the name of the topic with this ID.
    pub(crate) fn name_of(&self, id: TopicId) -> Option<TopicName> {
        let list = self.list.lock();
        list.topics.iter().find(|(_, entry)| entry.id == id).map(|(name, _)| name.clone())
    }

    /// Returns whether the topic with this ID is an internal topic.
    pub(crate) fn is_internal(&self, id: TopicId) -> bool {
        let first = TopicName::new("__").expect("`__` is a valid topic name");
        let list = self.list.lock();
        let mut own = list.topics.range(first..).take_while(|(name, _)| name.is_internal());
        own.any(|(_, entry)| entry.id == id)
    }

    /// Replaces the in-memory topic list with the topics of the cluster that this broker is a client of. Does not write
    /// the `meta` file.
    pub(crate) fn mirror(&self, topics: BTreeMap<TopicName, Entry>) {
        self.list.lock().topics = topics;
    }

    /// Durably adds a new topic to the `meta` file. The topic's directories must already exist.
    pub(crate) fn add(&self, name: &TopicName, entry: Entry) -> Result<(), MetadataWriteError> {
        let mut list = self.list.lock();
        list.topics.insert(name.clone(), entry);
        let Err(unwritten) = self.write(&mut list) else { return Ok(()) };
        list.topics.remove(name);
        let is_unchanged = unwritten.is_unchanged || self.write(&mut list).is_ok();
        Err(MetadataWriteError { is_unchanged, ..unwritten })
    }

    /// Marks the files of a topic whose creation failed for removal, like those of a deleted topic.
    pub(crate) fn mark_for_removal(&self, id: TopicId) {
        self.list.lock().deleted.insert(id);
    }

    /// Returns the cluster ID. The first call generates and persists the ID, which then never changes for this
    /// directory.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::StorageFull`] if a new ID cannot be persisted.
    pub(crate) fn cluster_id(&self) -> Result<u128> {
        let mut list = self.list.lock();
        if let Some(id) = list.cluster {
            return Ok(id);
        }
        let id = (u128::from(self.fs.random()) << 64) | u128::from(self.fs.random());
        list.cluster = Some(id);
        self.write(&mut list).map_err(|unwritten| {
            list.cluster = None;
            unwritten.error
        })?;
        Ok(id)
    }

    /// Durably replaces a topic's configuration.
    ///
    /// # Errors
    /// [`Error::TopicDeleted`], [`Error::Io`] or [`Error::StorageFull`]. The old configuration stays in effect, but the
    /// next open may find the new one if only the last step of the write failed.
    pub(crate) fn change(&self, name: &TopicName, entry: Entry) -> Result<()> {
        let mut list = self.list.lock();
        let is_there = |before: &&mut Entry| before.id == entry.id;
        let deleted = || Error::TopicDeleted { topic: name.to_string() };
        let before = list.topics.get_mut(name).filter(is_there).ok_or_else(deleted)?;
        let before = std::mem::replace(before, entry);
        self.write(&mut list).map_err(|unwritten| {
            list.topics.insert(name.clone(), before);
            unwritten.error
        })
    }

    /// Durably removes a topic from the broker's topic list and marks its directories for removal. Works on a full
    /// disk.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::Io`] or [`Error::StorageFull`]. The list is unchanged.
    pub(crate) fn delete(&self, name: &TopicName) -> Result<(TopicId, Deletion)> {
        let mut list = self.list.lock();
        let entry = list.topics.remove(name).ok_or_else(|| Error::UnknownTopic { topic: name.to_string() })?;
        let id = entry.id;
        list.deleted.insert(id);
        let Err(unwritten) = self.write(&mut list) else { return Ok((id, Deletion::Done)) };
        if unwritten.error.is_full() && self.create_tombstone(&mut list, id).is_ok() {
            let synced = self.fs.sync_dir(&self.dir).map_err(|e| Error::io("sync", &self.dir, e));
            return Ok((id, synced.map_or_else(Deletion::Unknown, |()| Deletion::Done)));
        }
        let new = list.clone();
        list.deleted.remove(&id);
        list.topics.insert(name.clone(), entry);
        // The new list may be on disk. Restore the old list durably before the topic acknowledges any more writes.
        if unwritten.is_unchanged || self.write(&mut list).is_ok() {
            return Err(unwritten.error);
        }
        *list = new;
        Ok((id, Deletion::Unknown(unwritten.error)))
    }

    fn create_tombstone(&self, list: &mut List, id: TopicId) -> io::Result<()> {
        let path = self.tombstone(id);
        if self.fs.create(&path).is_err() {
            // Even an empty file needs an inode, and on XFS free blocks too. A rename needs neither.
            self.fs.rename(&self.dir.join(INITIALIZED), &path)?;
            list.is_initialized = false;
        }
        list.tombstones.insert(id);
        Ok(())
    }

    fn tombstone(&self, id: TopicId) -> PathBuf {
        self.dir.join(format!("{TOMBSTONE}{id}"))
    }

    /// Returns the IDs of deleted topics whose files may still exist.
    pub(crate) fn deleted(&self) -> BTreeSet<TopicId> {
        self.list.lock().deleted.clone()
    }

    /// Records that all files of a deleted topic have been removed. This is persisted with the next write of the `meta`
    /// file.
    pub(crate) fn forget(&self, id: TopicId) {
        let mut list = self.list.lock();
        list.deleted.remove(&id);
        if list.tombstones.contains(&id) {
            // There may be space now. If not, the tombstone stays until the next write.
            let _ = self.write(&mut list);
        }
    }

    fn write(&self, list: &mut List) -> Result<(), MetadataWriteError> {
        let path = self.dir.join(META);
        let unwritten = |is_unchanged| {
            let path = path.clone();
            move |e| MetadataWriteError { error: Error::io("write", &path, e), is_unchanged }
        };
        let staged = StagedFile::write(&*self.fs, &self.dir, META_NEW, print(list).as_bytes());
        staged.map_err(unwritten(true))?.commit(&path).map_err(unwritten(false))?;
        self.update_markers(list);
        Ok(())
    }

    /// Creates the `initialized` marker file and removes the tombstone files of deleted topics. Call this after `meta`
    /// has been written durably. Steps that fail are retried after the next write.
    fn update_markers(&self, list: &mut List) {
        let initialized = self.dir.join(INITIALIZED);
        for id in list.tombstones.clone() {
            if self.fs.rename(&self.tombstone(id), &initialized).is_ok() {
                list.tombstones.remove(&id);
                list.is_initialized = true;
            }
        }
        list.is_initialized = list.is_initialized || self.fs.create(&initialized).is_ok();
    }
}

/// Encodes the contents of the `meta` file (format rule F-3): a version line, the cluster ID if there is one, one line
/// per topic, one line per deleted topic, and a final line with the CRC-32 of all preceding bytes.
fn print(list: &List) -> String {
    let mut text = format!("{FIRST_LINE}{VERSION}\n");
    if let Some(id) = list.cluster {
        text += &format!("cluster id={id:032x}\n");
    }
    for (name, Entry { id, config }) in &list.topics {
        text += &format!("topic {name} id={id}");
        for (setting, value) in config.entries() {
            text += &format!(" {setting}={value}");
        }
        text.push('\n');
    }
    for id in &list.deleted {
        text += &format!("deleted id={id}\n");
    }
    let crc = crc32fast::hash(text.as_bytes());
    text + &format!("crc32 {crc:08x}\n")
}

fn parse(path: &Path, bytes: &[u8]) -> Result<List> {
    let no_meta = |reason: &str| Error::NotADataDirectory {
        path: path.parent().map(PathBuf::from).unwrap_or_default(),
        reason: format!("`{META}` {reason}"),
    };
    let text = std::str::from_utf8(bytes).map_err(|_| no_meta("is not valid UTF-8 text; restore it from a backup"))?;
    let version = text.lines().next().and_then(|line| line.strip_prefix(FIRST_LINE));
    let version = version.ok_or_else(|| no_meta("has an invalid first line; restore it from a backup"))?;
    match version.parse::<u32>() {
        Ok(VERSION_1 | VERSION) => {}
        Ok(found) => return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION }),
        Err(_) => return Err(no_meta("has no valid version number; restore it from a backup")),
    }
    let end = text.strip_suffix('\n').and_then(|text| text.rfind('\n')).map_or(0, |end| end + 1);
    let (body, last) = text.split_at(end);
    if last != format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err(no_meta("is corrupt (checksum mismatch); restore it from a backup"));
    }
    let mut list = List::default();
    for line in body.lines().skip(1) {
        parse_line(line, &mut list).ok_or_else(|| no_meta("contains a topic entry that cannot be parsed"))?;
    }
    Ok(list)
}

fn parse_line(line: &str, list: &mut List) -> Option<()> {
    let id = |word: &str| u128::from_str_radix(word.strip_prefix("id=")?, 16).ok().map(TopicId);
    if let Some(deleted) = line.strip_prefix("deleted ") {
        list.deleted.insert(id(deleted)?);
        return Some(());
    }
    if let Some(cluster) = line.strip_prefix("cluster ") {
        list.cluster = Some(id(cluster)?.0);
        return Some(());
    }
    let mut words = line.strip_prefix("topic ")?.split(' ');
    let name = TopicName::new(words.next()?).ok()?;
    let id = id(words.next()?)?;
    let mut config = TopicConfig::default();
    for word in words {
        let (setting, value) = word.split_once('=')?;
        config.set(setting, value).ok()?;
    }
    config.check().ok()?;
    list.topics.insert(name, Entry { id, config: Arc::new(config) });
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> List {
        let entry = |id, partitions| {
            let config = Arc::new(TopicConfig { partitions, ..TopicConfig::default() });
            Entry { id: TopicId(id), config }
        };
        let name = |name| TopicName::new(name).expect("valid name");
        List {
            cluster: Some(9),
            topics: [(name("a"), entry(1, 1)), (name("b.c"), entry(u128::MAX, 12))].into(),
            deleted: [TopicId(7)].into(),
            ..List::default()
        }
    }

    #[test]
    fn topic_list_round_trips() {
        let text = print(&sample());
        assert_eq!(parse(Path::new("d/meta"), text.as_bytes()).expect("parse"), sample());
    }

    #[test]
    fn parse_rejects_any_changed_byte_and_newer_versions() {
        let text = print(&sample());
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            parse(Path::new("d/meta"), &bytes).expect_err("a byte was changed");
        }
        let later = text.replacen("meta 2", "meta 3", 1);
        let rejection = parse(Path::new("d/meta"), later.as_bytes()).expect_err("version 3");
        assert!(matches!(rejection, Error::UnsupportedVersion { found: 3, .. }), "{rejection}");
    }
}
