//! The table of named producers, and its encoding in the `producers` file (F-19).

use std::collections::BTreeMap;
use std::path::Path;

use crate::broker::partition::producer_state::state::{DELETED_EPOCH, NAMED_PRODUCER_ID_MIN};
use crate::common::error::{Error, Result};
use crate::common::line_file::{self, Extent};
use crate::common::sorted::SortedMap;
use crate::common::types::{TopicId, check_name};

/// The name of the file in the data directory that stores the allocated producer IDs and epochs (format rule F-19).
pub(crate) const PRODUCERS: &str = "producers";
const FIRST_LINE: &str = "headwater producers "; // F-19: followed by the version
/// A file of version 1 has no edits after the table's checksum.
const VERSION: u32 = 2; // F-18
const FORMAT: line_file::Format =
    line_file::Format { name: PRODUCERS, first_line: FIRST_LINE, version: VERSION, remedy: "restore it from a backup" };
/// The maximum number of names under which applications can open idempotent producers for one topic.
const NAMES_MAX: usize = 10_000;

/// The producer IDs and current epoch of an idempotent producer that the application identifies by a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ProducerIdAndEpoch {
    /// All producer IDs that this producer name has had, ending with the current one. The name gets a new ID after
    /// 32,767 epochs.
    pub(crate) ids: Vec<i64>,
    pub(crate) epoch: i16,
}

impl ProducerIdAndEpoch {
    /// Returns the producer's current ID.
    pub(crate) fn id(&self) -> i64 {
        *self.ids.last().expect("a producer name has at least one ID")
    }
}

/// The producer ID table: the next free ID, and the ID and epoch of every producer name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Table {
    /// The ID that the next new named producer gets. The next ID for an unnamed producer is this value minus
    /// [`NAMED_PRODUCER_ID_MIN`].
    pub(crate) next: i64,
    topics: SortedMap<TopicId, BTreeMap<String, ProducerIdAndEpoch>>,
    len: usize,
}

/// A change of the table.
#[derive(Clone, Debug)]
pub(crate) struct Edit {
    pub(crate) next: i64,
    pub(crate) name: Option<NameEdit>,
}

#[derive(Clone, Debug)]
pub(crate) enum NameEdit {
    Put(TopicId, String, ProducerIdAndEpoch),
    Delete(TopicId, String),
}

impl Table {
    /// Creates a producer ID table without names, whose first ID is derived from `random`.
    pub(crate) fn new(random: u64) -> Self {
        Self { next: NAMED_PRODUCER_ID_MIN + (random >> 3).cast_signed(), topics: SortedMap::new(), len: 0 }
    }

    /// Returns the number of names.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, topic: TopicId, name: &str) -> Option<&ProducerIdAndEpoch> {
        self.topics.get(&topic)?.get(name)
    }

    pub(super) fn names_of(&self, topic: TopicId) -> impl Iterator<Item = (&String, &ProducerIdAndEpoch)> {
        self.topics.get(&topic).into_iter().flatten()
    }

    /// Returns the edits that add all names, sorted by topic and name.
    pub(crate) fn puts(&self) -> impl Iterator<Item = NameEdit> {
        self.topics.iter().flat_map(|(topic, names)| {
            names.iter().map(|(name, identity)| NameEdit::Put(*topic, name.clone(), identity.clone()))
        })
    }

    pub(crate) fn retain_topics(&mut self, is_kept: impl Fn(TopicId) -> bool) {
        self.topics.retain(|topic, _| is_kept(*topic));
        self.len = self.topics.values().map(BTreeMap::len).sum();
    }

    pub(crate) fn apply(&mut self, edit: Edit) {
        self.next = edit.next;
        match edit.name {
            Some(NameEdit::Put(topic, name, identity)) => {
                self.len += usize::from(self.topics.entry(topic).or_default().insert(name, identity).is_none());
            }
            Some(NameEdit::Delete(topic, name)) => {
                self.len -= usize::from(self.topics.get_mut(&topic).and_then(|names| names.remove(&name)).is_some());
            }
            None => {}
        }
    }

    /// Returns the next epoch of `name`, and the edit that stores it. `next` is the first free ID.
    pub(super) fn open(&self, topic: TopicId, name: &str, next: i64) -> Result<(Edit, ProducerIdAndEpoch)> {
        let identity = match self.get(topic, name) {
            None if self.topics.get(&topic).is_some_and(|names| names.len() >= NAMES_MAX) => {
                let limit = format!(
                    "a topic has at most {NAMES_MAX} producer names; reuse one, or call `Topic::delete_producer_name`"
                );
                return Err(Error::InvalidConfig { setting: "producer name", value: name.into(), limit });
            }
            None => ProducerIdAndEpoch { ids: vec![next], epoch: 0 },
            Some(known) if known.epoch < DELETED_EPOCH - 1 => {
                ProducerIdAndEpoch { epoch: known.epoch + 1, ..known.clone() }
            }
            Some(known) => ProducerIdAndEpoch { ids: [&known.ids[..], &[next]].concat(), epoch: 0 },
        };
        let put = NameEdit::Put(topic, name.into(), identity.clone());
        Ok((Edit { next: next.max(identity.id() + 1), name: Some(put) }, identity))
    }
}

impl Edit {
    /// Returns the line that is appended to the file.
    pub(super) fn print(&self) -> String {
        match &self.name {
            Some(name) => format!("next {} {}", self.next, name.print()),
            None => format!("next {}", self.next),
        }
    }

    /// Parses an appended line or a line of the table. One without a next ID keeps `next`.
    pub(crate) fn parse(line: &str, next: i64) -> Option<Self> {
        let Some(rest) = line.strip_prefix("next ") else {
            return Some(Self { next, name: Some(NameEdit::parse(line)?) });
        };
        Some(match rest.split_once(' ') {
            Some((next, name)) => Self { next: next.parse().ok()?, name: Some(NameEdit::parse(name)?) },
            None => Self { next: rest.parse().ok()?, name: None },
        })
    }
}

impl NameEdit {
    pub(crate) fn print(&self) -> String {
        match self {
            Self::Put(topic, name, ProducerIdAndEpoch { ids, epoch }) => {
                let ids: Vec<_> = ids.iter().map(i64::to_string).collect();
                format!("producer {topic} {name} epoch={epoch} ids={}", ids.join(","))
            }
            Self::Delete(topic, name) => format!("deleted {topic} {name}"),
        }
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let kind = words.next()?;
        let topic = TopicId(u128::from_str_radix(words.next()?, 16).ok()?);
        let name = words.next()?;
        check_name("producer name", name).ok()?;
        if kind != "producer" {
            return (kind == "deleted").then(|| Self::Delete(topic, name.into()));
        }
        let epoch = words.next()?.strip_prefix("epoch=")?.parse().ok()?;
        let ids = words.next()?.strip_prefix("ids=")?.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?;
        Some(Self::Put(topic, name.into(), ProducerIdAndEpoch { ids, epoch }))
    }
}

/// Encodes `table` as a whole file. Also returns its layout, so that edits can be appended.
pub(super) fn print(table: &Table) -> (String, Extent) {
    let mut text = format!("{FIRST_LINE}{VERSION}\nnext {}\n", table.next);
    for put in table.puts() {
        text += &put.print();
        text.push('\n');
    }
    let extent = line_file::seal(&mut text);
    (text, extent)
}

pub(super) fn parse(path: &Path, bytes: &[u8]) -> Result<Table> {
    let content = FORMAT.read(path, bytes)?;
    let malformed = || FORMAT.refuse(path, "contains a malformed line");
    let mut lines = content.list.lines().skip(1).chain(content.changes);
    let next = lines.next().and_then(|line| line.strip_prefix("next ")?.parse().ok()).ok_or_else(malformed)?;
    let mut table = Table { next, ..Table::new(0) };
    for line in lines {
        table.apply(Edit::parse(line, table.next).ok_or_else(malformed)?);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDERS: TopicId = TopicId(1);

    fn open(table: &mut Table, topic: TopicId, name: &str) -> Result<ProducerIdAndEpoch> {
        let (edit, identity) = table.open(topic, name, table.next)?;
        table.apply(edit);
        Ok(identity)
    }

    #[test]
    fn exhausted_epoch_allocates_new_id_and_keeps_old() {
        // Earlier releases have issued the highest epoch too.
        for epoch in [i16::MAX - 1, i16::MAX] {
            let mut table = Table::new(0);
            let first = open(&mut table, ORDERS, "loader").expect("opened").id();
            table.topics.values_mut().flatten().for_each(|(_, identity)| identity.epoch = epoch);
            let second = open(&mut table, ORDERS, "loader").expect("opened");
            assert_eq!(second, ProducerIdAndEpoch { ids: vec![first, first + 1], epoch: 0 });
        }
    }

    #[test]
    fn id_file_round_trips_and_detects_any_changed_byte() {
        let mut table = Table::new(72);
        open(&mut table, ORDERS, "a").expect("opened");
        open(&mut table, TopicId(u128::MAX), "b.c").expect("opened");
        let (text, _) = print(&table);
        assert_eq!(parse(Path::new("d/producers"), text.as_bytes()).expect("as written"), table);
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            parse(Path::new("d/producers"), &bytes).expect_err("a byte was changed");
        }
    }

    /// The checksums are those of zlib.
    #[test]
    fn golden_file_of_version_2_is_read_without_its_torn_line() {
        let table = parse(Path::new("d/producers"), GOLDEN.as_bytes()).expect("a valid file");
        assert_eq!((table.next, table.len()), (1009, 1));
        assert_eq!(table.get(ORDERS, "b"), Some(&ProducerIdAndEpoch { ids: vec![8], epoch: 0 }));
    }

    const GOLDEN: &str = "headwater producers 2
next 8
producer 00000000000000000000000000000001 a epoch=3 ids=7
crc32 728a820e
next 9 producer 00000000000000000000000000000001 b epoch=0 ids=8 crc32=89e7bb33
next 9 deleted 00000000000000000000000000000001 a crc32=202ea565
next 1009 crc32=3bb99a34
next 20";

    #[test]
    fn producer_names_per_topic_are_limited() {
        let mut table = Table::new(0);
        (0..NAMES_MAX).for_each(|number| drop(open(&mut table, ORDERS, &number.to_string()).expect("opened")));
        let rejection = open(&mut table, ORDERS, "more").expect_err("one too many");
        assert!(rejection.to_string().contains("10000 producer names"), "{rejection}");
        open(&mut table, ORDERS, "7").expect("a known one");
        open(&mut table, TopicId(2), "more").expect("another topic's");
        table.apply(Edit { next: table.next, name: Some(NameEdit::Delete(ORDERS, "7".into())) });
        open(&mut table, ORDERS, "more").expect("the place of a deleted one");
    }
}
