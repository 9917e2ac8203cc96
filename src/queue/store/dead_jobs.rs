//! The dead jobs of a queue whose letters are in one partition of a dead-letter topic (F-81).
//!
//! A job is dead because it has an entry here. Its letter is only the copy of its record, and a letter without an entry means
//! nothing to the queue.

use std::ops::Range;

use crate::common::types::{Offset, PartitionId, TopicId};
use crate::queue::store::paged_set::{Paged, PagedSet};

/// An offset in a dead-letter topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct LetterPlace {
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// The entry of a dead job. Hashes can collide, so only the letter tells which job it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeadJob {
    pub(crate) letter: Offset,
    /// The hashes of the job's position and ID. Without an ID, both are that of the position.
    pub(crate) hashes: [u32; 2],
    /// The [tag](topic_tag) of the job's topic, or 0 if the entry was made from a letter, which has only the topic's name.
    pub(crate) topic: u32,
}

impl DeadJob {
    pub(crate) fn new(letter: Offset, position: (&str, PartitionId, Offset), id: Option<&[u8]>) -> Self {
        let position = position_hash(position);
        Self { letter, hashes: [position, id.map_or(position, id_hash)], topic: 0 }
    }
}

pub(crate) fn position_hash((topic, partition, offset): (&str, PartitionId, Offset)) -> u32 {
    id_hash(format!("{topic}:{partition}:{offset}").as_bytes()) // F-81
}

/// Returns a number other than 0 that tells a topic from its predecessors of the same name.
pub(crate) fn topic_tag(topic: TopicId) -> u32 {
    crc32fast::hash(&topic.0.to_le_bytes()).max(1) // F-81
}

pub(crate) fn id_hash(id: &[u8]) -> u32 {
    crc32fast::hash(id) // F-81
}

impl Paged for [u64; 3] {
    type Key = Self;
    type Fields = Self;

    fn key(&self) -> Self {
        *self
    }

    fn to_fields(self) -> Self {
        self
    }

    fn from_fields(fields: Self) -> Self {
        fields
    }
}

#[derive(Debug)]
pub(crate) struct DeadJobs {
    /// Each letter's offset with both hashes and the topic.
    by_letter: PagedSet<[u64; 3]>,
    /// Each hash with its letter's offset, and a zero that takes no memory.
    by_hash: PagedSet<[u64; 3]>,
    /// The offsets whose letters have not been [migrated](crate::queue::migrate) yet. The range only ever shrinks.
    pub(crate) untracked: Range<Offset>,
}

impl Default for DeadJobs {
    fn default() -> Self {
        Self { by_letter: PagedSet::default(), by_hash: PagedSet::default(), untracked: 0..Offset::MAX }
    }
}

impl DeadJobs {
    pub(crate) fn len(&self) -> usize {
        self.by_letter.len()
    }

    /// Returns whether the migration of the letters has begun, so that the row says which of them count.
    pub(crate) fn is_tracking(&self) -> bool {
        self.untracked.end < Offset::MAX
    }

    pub(crate) fn has(&self, letter: Offset) -> bool {
        self.get(letter).is_some()
    }

    pub(crate) fn get(&self, letter: Offset) -> Option<DeadJob> {
        self.iter_from(letter).next().filter(|job| job.letter == letter)
    }

    /// Returns the letters of the first `max` entries in `offsets`, as ranges.
    pub(crate) fn letters_in(&self, offsets: &Range<Offset>, max: usize) -> Vec<Range<Offset>> {
        let mut ranges: Vec<Range<Offset>> = Vec::new();
        for letter in self.iter_from(offsets.start).map(|job| job.letter).take_while(|at| *at < offsets.end).take(max) {
            match ranges.last_mut().filter(|last| last.end == letter) {
                Some(last) => last.end += 1,
                None => ranges.push(letter..letter + 1),
            }
        }
        ranges
    }

    /// Counts the entries whose letters are in `offsets`.
    pub(crate) fn count_in(&self, offsets: &Range<Offset>) -> u64 {
        let from = |letter| self.by_letter.count_from([letter, 0, 0]);
        from(offsets.start).saturating_sub(from(offsets.end)) as u64
    }

    pub(crate) fn iter_from(&self, letter: Offset) -> impl Iterator<Item = DeadJob> {
        let entries = self.by_letter.iter_from([letter, 0, 0]);
        entries.map(|[letter, both, topic]| DeadJob {
            letter,
            hashes: [(both >> 32) as u32, both as u32],
            topic: topic as u32,
        })
    }

    /// Returns the offsets of the letters whose job may have the position or ID with this `hash`.
    pub(crate) fn with_hash(&self, hash: u32) -> impl Iterator<Item = Offset> {
        let hash = u64::from(hash);
        self.by_hash.iter_from([hash, 0, 0]).map_while(move |[other, letter, _]| (other == hash).then_some(letter))
    }

    pub(super) fn insert(&mut self, DeadJob { letter, hashes, topic }: DeadJob) {
        let [position, id] = hashes.map(u64::from);
        self.by_letter.insert([letter, position << 32 | id, topic.into()]);
        self.by_hash.insert([position, letter, 0]);
        self.by_hash.insert([id, letter, 0]);
    }

    pub(super) fn remove(&mut self, letters: &Range<Offset>) {
        let gone = self.by_letter.iter_from([letters.start, 0, 0]).take_while(|[letter, ..]| *letter < letters.end);
        for [letter, both, topic] in Vec::from_iter(gone) {
            self.by_letter.remove([letter, both, topic]);
            self.by_hash.remove([both >> 32, letter, 0]);
            self.by_hash.remove([both & u64::from(u32::MAX), letter, 0]);
        }
    }
}
