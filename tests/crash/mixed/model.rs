//! The oracle of rows 16 and 17: what the broker has promised for several topics, a group, a queue and an idempotent
//! producer. It knows offsets and record IDs, and nothing about files.
//!
//! A failed call may or may not have stored its records, so offsets are not predicted. A record is *in doubt* from the
//! moment it is sent until its ack or a recovery gives it an offset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use headwater::Acks;

/// The topics of a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Kind {
    /// Has retention, and is deleted and created again.
    Wide,
    /// Is compacted.
    Table,
    /// Is read by the group and by the queue.
    Jobs,
    /// Is written by the idempotent producer.
    Loaded,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Wide => "wide",
            Self::Table => "table",
            Self::Jobs => "jobs",
            Self::Loaded => "loaded",
        }
    }
}

/// The number of records that retention keeps in each partition of [`Kind::Wide`].
pub(super) const RETAINED: u64 = 6;

/// A record. Its key and value follow from these two numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Sent {
    /// A number that increases over the whole run.
    pub(super) id: u64,
    /// The length of the value in units of 8 bytes; at least 1.
    pub(super) words: usize,
}

/// Mixed into the ID, so that a value has no zero bytes that could pass for an unwritten sector.
const MASK: u64 = 0xA5A5_A5A5_A5A5_A5A5;

impl Sent {
    pub(super) fn key(self) -> [u8; 1] {
        [(self.id % 5) as u8]
    }

    pub(super) fn value(self) -> Vec<u8> {
        (self.id ^ MASK).to_le_bytes().repeat(self.words)
    }

    /// Identifies a record that was read.
    pub(super) fn of(key: Option<&[u8]>, value: &[u8]) -> Result<Self, String> {
        let id = value.first_chunk().map_or(0, |word| u64::from_le_bytes(*word) ^ MASK);
        let sent = Self { id, words: value.len() / 8 };
        if key == Some(&sent.key()) && value == sent.value() {
            return Ok(sent);
        }
        Err(format!("a record of {} bytes was never sent like this", value.len()))
    }
}

/// What a reader found in one partition.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Found {
    pub(super) offsets: Range<u64>,
    pub(super) records: BTreeMap<u64, Sent>,
}

/// The promises about one partition.
#[derive(Clone, Default, Debug)]
pub(super) struct Log {
    /// The records whose offset is known, including deleted and compacted ones.
    known: BTreeMap<u64, Sent>,
    in_doubt: BTreeSet<Sent>,
    /// Records that were acked as duplicates, without an offset.
    pub(super) duplicates: BTreeSet<Sent>,
    /// The end of the records that must survive a kill.
    appended: u64,
    /// The end of the records that must survive a power cut.
    durable: u64,
    /// The log start offset that the last successful deletion left.
    pub(super) start_acked: u64,
    /// The highest log start offset that a deletion has asked for.
    pub(super) start_tried: u64,
    /// The highest log end offset that the log may have had.
    end_max: u64,
    pub(super) commit_acked: Option<u64>,
    pub(super) commit_tried: Option<u64>,
}

impl Log {
    pub(super) fn send(&mut self, sent: Sent) {
        self.in_doubt.insert(sent);
        self.end_max += 1;
    }

    pub(super) fn ack(&mut self, sent: Sent, offset: u64, acks: Acks) -> Result<(), String> {
        if offset < self.appended {
            return Err(format!("{sent:?} was acked at offset {offset}, but the log had reached {}", self.appended));
        }
        self.in_doubt.remove(&sent);
        self.known.insert(offset, sent);
        self.appended = offset + 1;
        if acks == Acks::Synced {
            self.promise_durable(offset + 1);
        }
        Ok(())
    }

    pub(super) fn promise_durable(&mut self, end: u64) {
        self.durable = self.durable.max(end);
    }

    /// Checks a partition of the topic `kind`. `has_cache` means that unsynced records must have survived too.
    pub(super) fn check(&self, kind: Kind, found: &Found, has_cache: bool) -> Result<(), String> {
        let Found { offsets, records } = found;
        let required = if has_cache { self.appended.max(self.durable) } else { self.durable };
        if !(required..=self.end_max).contains(&offsets.end) {
            return Err(format!("the log ends at {}; expected {required} to {}", offsets.end, self.end_max));
        }
        let expired = if kind == Kind::Wide { offsets.end.saturating_sub(RETAINED) } else { 0 };
        let start_max = self.start_tried.max(expired);
        if !(self.start_acked..=start_max).contains(&offsets.start) {
            return Err(format!("the log starts at {}; expected {} to {start_max}", offsets.start, self.start_acked));
        }
        let mut last_id = 0;
        for (offset, sent) in records {
            let is_expected =
                self.known.get(offset).map_or_else(|| self.in_doubt.contains(sent), |known| known == sent);
            if !is_expected || !offsets.contains(offset) || sent.id <= last_id {
                return Err(format!("offset {offset} holds {sent:?}, but {:?} was there", self.known.get(offset)));
            }
            last_id = sent.id;
        }
        for offset in offsets.clone().filter(|offset| !records.contains_key(offset)) {
            let is_superseded = |gone: &Sent| records.range(offset..).any(|(_, later)| later.key() == gone.key());
            if kind != Kind::Table || !self.known.get(&offset).is_none_or(is_superseded) {
                return Err(format!("offset {offset} is missing from {offsets:?}"));
            }
        }
        match self.duplicates.iter().find(|sent| !records.values().any(|found| found == *sent)) {
            Some(lost) => Err(format!("{lost:?} was acked as a duplicate, but is not in the log")),
            None => Ok(()),
        }
    }

    /// Checks the group's committed offset in a log that ends at `end`.
    pub(super) fn check_commit(&self, found: Option<u64>, end: u64) -> Result<(), String> {
        let Self { commit_acked, commit_tried, .. } = *self;
        if (commit_acked..=commit_tried).contains(&found) && found <= Some(end) {
            return Ok(());
        }
        Err(format!("the commit is {found:?}; expected {commit_acked:?} to {commit_tried:?}, and at most {end}"))
    }

    /// Takes what recovery found as the new state. A record that it did not find must never reappear.
    pub(super) fn adopt(&mut self, found: &Found) {
        self.known.split_off(&found.offsets.end);
        self.known.extend(&found.records);
        self.in_doubt.clear();
        (self.appended, self.end_max) = (found.offsets.end, found.offsets.end);
    }
}

/// The promises about one topic.
#[derive(Clone, Debug)]
pub(super) struct TopicModel {
    /// Whether a creation or deletion has started and was not acked, so that the topic may be absent.
    pub(super) is_in_doubt: bool,
    pub(super) logs: Vec<Log>,
}

/// The promises about the whole broker.
#[derive(Clone, Default, Debug)]
pub(super) struct Model {
    pub(super) topics: BTreeMap<Kind, TopicModel>,
    /// The IDs of the jobs whose ack has returned.
    pub(super) jobs_acked: BTreeSet<u64>,
    /// The IDs of the jobs whose ack was attempted.
    pub(super) jobs_tried: BTreeSet<u64>,
    /// The idempotent producer's last batch, with the partition of each record.
    pub(super) last_load: Vec<(u32, Sent)>,
    /// Whether unsynced records may be gone, because the page cache was lost or an fsync may have failed.
    pub(super) has_lost_cache: bool,
    /// Whether the page cache was lost without a reboot. To recovery that looks like damage after a kill.
    pub(super) has_lost_cache_in_boot: bool,
    /// Whether a crash other than a kill has ever hit the disk.
    pub(super) has_lost_writes: bool,
    pub(super) last_id: u64,
    /// The number of sessions that have begun. Each has a later clock than the one before.
    pub(super) sessions: i64,
}

impl Model {
    pub(super) fn log(&mut self, kind: Kind, partition: u32) -> &mut Log {
        &mut self.topics.get_mut(&kind).expect("the topic was created").logs[partition as usize]
    }
}
