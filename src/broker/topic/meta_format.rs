//! The topic list, and its encoding in the `meta` file (format rule F-3).
//!
//! The file has a version line, one line per topic and per deleted topic, and a line with the CRC-32 of all that. In
//! version 3, changes follow, each as one line with a checksum of its own.

use std::path::Path;
use std::sync::Arc;

use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::line_file::{self, Extent};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicName};

/// Name of the file in the data directory that lists the topics with their IDs and configurations.
pub(crate) const META: &str = "meta";
const FIRST_LINE: &str = "headwater meta "; // F-3: followed by the version
/// The version of a file that ends with the list's checksum. Version 1, which is still read, has fewer topic settings
/// and no lines for deleted topics.
const VERSION_PLAIN: u32 = 2;
/// The version of a file to which changes may have been appended.
const VERSION: u32 = 3; // F-18

/// The ID and configuration of a topic in the topic list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) id: TopicId,
    pub(crate) config: Arc<TopicConfig>,
}

/// A broker's topics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct List {
    /// The cluster ID reported to network clients, or `None` until it is first requested.
    pub(super) cluster: Option<u128>,
    /// Deleted topics whose directories may still exist.
    pub(super) deleted: SortedSet<TopicId>,
    topics: SortedMap<TopicName, Entry>,
    // The remaining fields are derived from `topics`.
    names: SortedMap<TopicId, TopicName>,
    user_topics: usize,
    partitions_with_cleanup: u64,
}

/// A change to the topic list, which is also one line of the file.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Cluster(u128),
    /// Adds a topic or replaces its configuration.
    Put(TopicName, Entry),
    Delete(TopicId),
}

impl List {
    pub(super) fn topics(&self) -> &SortedMap<TopicName, Entry> {
        &self.topics
    }

    pub(super) fn name_of(&self, id: TopicId) -> Option<&TopicName> {
        self.names.get(&id)
    }

    /// Returns the number of topics that are not internal.
    pub(super) fn user_topics(&self) -> usize {
        self.user_topics
    }

    /// Returns the number of partitions in the topics with retention or compaction.
    pub(super) fn partitions_with_cleanup(&self) -> u64 {
        self.partitions_with_cleanup
    }

    #[cfg(feature = "client")]
    pub(super) fn replace_topics(&mut self, topics: SortedMap<TopicName, Entry>) {
        *self = Self { cluster: self.cluster, deleted: std::mem::take(&mut self.deleted), ..Self::default() };
        topics.into_iter().for_each(|(name, entry)| self.apply(Change::Put(name, entry)));
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Cluster(id) => self.cluster = Some(id),
            Change::Put(name, entry) => {
                self.remove(&name);
                // A node creates a topic again, with the same ID, after a failed attempt.
                self.deleted.remove(&entry.id);
                self.user_topics += usize::from(!name.is_internal());
                self.partitions_with_cleanup += entry.partitions_with_cleanup();
                self.names.insert(entry.id, name.clone());
                self.topics.insert(name, entry);
            }
            Change::Delete(id) => {
                if let Some(name) = self.names.get(&id).cloned() {
                    self.remove(&name);
                }
                self.deleted.insert(id);
            }
        }
    }

    fn remove(&mut self, name: &TopicName) {
        let Some(entry) = self.topics.remove(name) else { return };
        self.user_topics -= usize::from(!name.is_internal());
        self.partitions_with_cleanup -= entry.partitions_with_cleanup();
        self.names.remove(&entry.id);
    }
}

impl Entry {
    fn partitions_with_cleanup(&self) -> u64 {
        if self.config.has_cleanup() { self.config.partitions.into() } else { 0 }
    }
}

/// Encodes `list` as a whole file. If changes are going to be appended to it (`is_open`), also returns its layout.
pub(super) fn print(list: &List, is_open: bool) -> (String, Option<Extent>) {
    let mut text = format!("{FIRST_LINE}{}\n", if is_open { VERSION } else { VERSION_PLAIN });
    let topics = list.topics.iter().map(|(name, entry)| Change::Put(name.clone(), entry.clone()));
    let deleted = list.deleted.iter().map(|id| Change::Delete(*id));
    for change in list.cluster.map(Change::Cluster).into_iter().chain(topics).chain(deleted) {
        text += &print_change(&change);
        text.push('\n');
    }
    let extent = line_file::seal(&mut text);
    (text, is_open.then_some(extent))
}

pub(super) fn print_change(change: &Change) -> String {
    match change {
        Change::Cluster(id) => format!("cluster id={id:032x}"),
        Change::Put(name, Entry { id, config }) => {
            let mut line = format!("topic {name} id={id}");
            config.stored().iter().for_each(|(setting, value)| line.extend([" ", setting, "=", value]));
            line
        }
        Change::Delete(id) => format!("deleted id={id}"),
    }
}

/// Decodes the file at `path`. Also returns its layout, if its version allows appended changes.
pub(super) fn parse(path: &Path, bytes: &[u8]) -> Result<(List, Option<Extent>)> {
    let remedy = "restore it from a backup, or start a cluster node with an empty directory";
    let format = line_file::Format { name: META, first_line: FIRST_LINE, version: VERSION, remedy };
    let is_open = format.allows_changes(bytes);
    let content = format.read(path, bytes)?;
    let mut list = List::default();
    let unreadable = || format.refuse(path, "contains a topic entry that cannot be parsed");
    for line in content.list.lines().skip(1) {
        match parse_change(line).ok_or_else(unreadable)? {
            // Earlier releases could write both lines for one topic, which then counts as listed.
            Change::Delete(id) if list.names.contains_key(&id) => {}
            change => list.apply(change),
        }
    }
    for line in content.changes {
        list.apply(parse_change(line).ok_or_else(unreadable)?);
    }
    Ok((list, is_open.then_some(content.extent)))
}

fn parse_change(line: &str) -> Option<Change> {
    let id = |word: &str| u128::from_str_radix(word.strip_prefix("id=")?, 16).ok().map(TopicId);
    if let Some(deleted) = line.strip_prefix("deleted ") {
        return Some(Change::Delete(id(deleted)?));
    }
    if let Some(cluster) = line.strip_prefix("cluster ") {
        return Some(Change::Cluster(id(cluster)?.0));
    }
    let mut words = line.strip_prefix("topic ")?.split(' ');
    let name = TopicName::new(words.next()?).ok()?;
    let id = id(words.next()?)?;
    let mut config = TopicConfig::default();
    for word in words {
        let (setting, value) = word.split_once('=')?;
        config.load(setting, value).ok()?;
    }
    config.check().ok()?;
    Some(Change::Put(name, Entry { id, config: Arc::new(config) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(name: &str, id: u128, partitions: u32) -> Change {
        let config = Arc::new(TopicConfig { partitions, ..TopicConfig::default() });
        Change::Put(TopicName::new(name).expect("valid name"), Entry { id: TopicId(id), config })
    }

    fn sample() -> List {
        let mut list = List::default();
        for change in [Change::Cluster(9), put("a", 1, 1), put("b.c", u128::MAX, 12), Change::Delete(TopicId(7))] {
            list.apply(change);
        }
        list
    }

    #[test]
    fn topic_list_round_trips() {
        for is_open in [false, true] {
            let (text, extent) = print(&sample(), is_open);
            assert_eq!(parse(Path::new("d/meta"), text.as_bytes()).expect("parse"), (sample(), extent));
        }
    }

    #[test]
    fn given_settings_match_format_spec() {
        // The expected text is taken from F-40, not from the encoder.
        let line = "topic t id=00000000000000000000000000000007 partitions=1 segment.bytes=1073741824 \
            max.message.bytes=1048576 flush.messages=never flush.ms=5000 retention.bytes=never retention.ms=never \
            retention.records=never retention.consumed=false cleanup.policy= segment.ms=9 min.cleanable.dirty.ratio=0.5 \
            min.compaction.lag.ms=0 delete.retention.ms=86400000 disk.priority=0 compression.type=zstd \
            given.segment.bytes=2000000000 given.retention.ms=-1 given.preallocate=true";
        let settings = [
            ("segment.bytes", "2000000000"),
            ("retention.ms", "-1"),
            ("cleanup.policy", ""),
            ("segment.ms", "9"),
            ("compression.type", "zstd"),
            ("preallocate", "true"),
        ];
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).expect("a valid setting"));
        let entry = Entry { id: TopicId(7), config: Arc::new(config) };
        assert_eq!(print_change(&Change::Put(TopicName::new("t").expect("valid name"), entry)), line);
        let Some(Change::Put(_, read)) = parse_change(line) else { panic!("the line should parse") };
        assert_eq!(read.config.overrides(), settings.map(|(name, value)| (name, value.to_owned())));
    }

    #[test]
    fn parse_rejects_any_changed_byte_and_newer_versions() {
        for (text, _) in [print(&sample(), false), print(&sample(), true)] {
            for at in 0..text.len() {
                let mut bytes = text.clone().into_bytes();
                bytes[at] ^= 1;
                parse(Path::new("d/meta"), &bytes).expect_err("a byte was changed");
            }
        }
        let later = print(&sample(), false).0.replacen("meta 2", "meta 4", 1);
        let rejection = parse(Path::new("d/meta"), later.as_bytes()).expect_err("version 4");
        assert!(matches!(rejection, crate::common::error::Error::UnsupportedVersion { found: 4, .. }), "{rejection}");
    }
}
