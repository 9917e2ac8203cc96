//! The commit metadata from which a group on Kafka tells the partitions that are new to it. Headwater's coordinator knows them.

use std::fmt::Write;

use crate::common::sorted::SortedMap;
use crate::common::types::{PartitionId, Timestamp, TopicId, TopicName};

const PREFIX: &str = "headwater: partitions=";
/// The prefix for a commit that only stores where a consumer has started.
const START_PREFIX: &str = "headwater: start offset, partitions=";
/// The number of subscribed topics that a note names. It keeps as many again that are no longer subscribed.
const NEIGHBOURS: usize = 4;

/// The checksums of a topic's name and of its ID.
pub(super) type Fingerprint = (u32, u32);

pub(super) fn fingerprint(name: &TopicName, id: TopicId) -> Fingerprint {
    (crc32fast::hash(name.as_str().as_bytes()), crc32fast::hash(&id.0.to_be_bytes()))
}

/// What a group knew at its first commit in a partition. Later commits repeat it, because newer values would hide a new
/// partition from a member that has not started to read it yet.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct CommitNote {
    pub(super) partitions: PartitionId,
    /// Some other topics of the group. Kafka deletes a topic's commits with it, so only these show that it was replaced.
    pub(super) neighbours: Vec<Fingerprint>,
    /// Whether the commit only stores a start.
    pub(super) is_start: bool,
    /// The time of the commit, which Kafka does not tell.
    pub(super) time: Option<Timestamp>,
}

impl CommitNote {
    pub(super) fn parse(metadata: &str) -> Option<Self> {
        let mut words = metadata.strip_prefix(PREFIX).or(metadata.strip_prefix(START_PREFIX))?.split(' ');
        let is_start = metadata.starts_with(START_PREFIX);
        let mut note = Self { partitions: words.next()?.parse().ok()?, is_start, ..Self::default() };
        for (key, value) in words.filter_map(|word| word.split_once('=')) {
            if key == "time" {
                note.time = value.parse().ok().map(Timestamp);
            } else if let (Ok(name), Ok(id)) = (u32::from_str_radix(key, 16), u32::from_str_radix(value, 16)) {
                note.neighbours.push((name, id));
            }
        }
        Some(note)
    }

    /// Adds the `subscribed` topics that follow the note's `own` one. A name that the note has keeps its earlier ID.
    pub(super) fn add_neighbours(&mut self, subscribed: &SortedMap<u32, u32>, own: u32) {
        let mut earlier = SortedMap::from_iter(self.neighbours.drain(..));
        let others = subscribed.range(own..).chain(subscribed.range(..own)).filter(|(name, _)| **name != own);
        for (name, id) in others.take(NEIGHBOURS) {
            self.neighbours.push((*name, earlier.remove(name).unwrap_or(*id)));
        }
        self.neighbours.extend(earlier.into_iter().take(NEIGHBOURS));
    }

    /// Returns the metadata for a commit. Without a `time`, it has only the partition count.
    pub(super) fn text(&self, is_start: bool, time: Option<Timestamp>) -> String {
        let mut text = format!("{}{}", if is_start { START_PREFIX } else { PREFIX }, self.partitions);
        if let Some(Timestamp(time)) = time {
            write!(text, " time={time}").expect("a string takes any text");
            for (name, id) in &self.neighbours {
                write!(text, " {name:x}={id:x}").expect("a string takes any text");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_keeps_the_first_id_of_a_name_and_stays_short() {
        let mut note = CommitNote::parse("headwater: partitions=3 time=5 63=aa ff=bb later=field").unwrap();
        note.add_neighbours(&(0..100).map(|name| (name, 1)).collect(), 97);
        assert_eq!(note.text(false, Some(Timestamp(6))), "headwater: partitions=3 time=6 62=1 63=aa 0=1 1=1 ff=bb");
        assert_eq!(note.text(true, None), "headwater: start offset, partitions=3");
    }
}
