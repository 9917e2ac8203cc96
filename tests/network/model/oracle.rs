//! The allowed contents of one partition, according to Kafka's rules for retention, compaction and transactions, and to
//! the guarantees page.
//!
//! The oracle knows nothing about segments or the broker's code. It remembers every acked record. When a reader no
//! longer gets a record, the oracle checks that some rule allowed its removal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

pub(super) const MINUTE: i64 = 60_000;
pub(super) const DELETE_RETENTION: i64 = 21 * MINUTE;
/// Upper bound on the bytes that a record or marker occupies in the log, excluding its value.
const OVERHEAD: u64 = 256;

/// A record as its sender wrote it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Content {
    pub(super) key: Vec<u8>,
    pub(super) value: Option<Vec<u8>>,
    /// The value of the header `trace`.
    pub(super) trace: Option<Vec<u8>>,
    pub(super) timestamp: i64,
}

/// The records that a reader got, by offset.
pub(super) type Records = BTreeMap<u64, Content>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// Committed, or sent outside a transaction.
    Committed,
    /// In the open transaction of this producer.
    Open(usize),
    Aborted,
}

#[derive(Debug)]
pub(super) struct Acked {
    pub(super) content: Content,
    pub(super) outcome: Outcome,
    pub(super) is_compressed: bool,
    pub(super) appended_at: i64,
}

/// The topic's settings that allow or require removing a record.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub(super) compacts: bool,
    pub(super) deletes: bool,
    pub(super) retention_ms: Option<i64>,
    pub(super) retention_bytes: Option<u64>,
    pub(super) retention_records: Option<u64>,
    pub(super) until_consumed: bool,
    pub(super) min_compaction_lag: i64,
    /// The maximum compaction lag. If it is set, the minimum dirty ratio is 1, so that only the lag can trigger a
    /// compaction. Otherwise the ratio is 0.
    pub(super) max_compaction_lag: Option<i64>,
}

#[derive(Debug)]
pub(super) struct Oracle {
    pub(super) rules: Rules,
    pub(super) acked: BTreeMap<u64, Acked>,
    removed: BTreeSet<u64>,
    /// The consumer group's committed offset.
    pub(super) group_offset: Option<u64>,
    /// The jobs that the queue has acked.
    pub(super) jobs_done: BTreeSet<u64>,
}

impl Oracle {
    pub(super) fn new(rules: Rules) -> Self {
        Self { rules, acked: BTreeMap::new(), removed: BTreeSet::new(), group_offset: None, jobs_done: BTreeSet::new() }
    }

    pub(super) fn ack(&mut self, offset: u64, record: Acked) {
        let last = self.acked.keys().next_back().copied();
        assert!(last < Some(offset), "offset {offset} was assigned after {last:?}");
        self.acked.insert(offset, record);
    }

    pub(super) fn end_transaction(&mut self, producer: usize, outcome: Outcome) {
        let open = self.acked.values_mut().filter(|record| record.outcome == Outcome::Open(producer));
        open.for_each(|record| record.outcome = outcome);
    }

    /// Returns the last stable offset, which is the first offset of the oldest open transaction.
    pub(super) fn stable_end(&self) -> u64 {
        let mut open = self.acked.iter().filter(|(_, record)| matches!(record.outcome, Outcome::Open(_)));
        open.next().map_or(u64::MAX, |(offset, _)| *offset)
    }

    /// Returns the records that a `read_committed` reader must get, starting at offset `from`.
    pub(super) fn committed(&self, from: u64) -> Records {
        let stable = self.acked.range(from..self.stable_end().max(from));
        stable
            .filter(|(offset, record)| record.outcome == Outcome::Committed && !self.removed.contains(offset))
            .map(|(offset, record)| (*offset, record.content.clone()))
            .collect()
    }

    /// Returns whether retention has deleted a committed record in `offsets`, in which case a reader must get an error.
    pub(super) fn has_lost(&self, offsets: Range<u64>, now: i64) -> bool {
        let is_lost = |offset: u64, record: &Acked| {
            record.outcome == Outcome::Committed && !self.may_compact(offset, now, &Records::new())
        };
        !offsets.is_empty() && self.acked.range(offsets).any(|(offset, record)| is_lost(*offset, record))
    }

    /// Checks the records that a `read_uncommitted` reader got, and records which ones were removed since the last
    /// check.
    pub(super) fn check(&mut self, read: &Records, log: &Range<u64>, now: i64) {
        for (offset, content) in read {
            let sent = self.acked.get(offset).map(|record| &record.content);
            assert_eq!(Some(content), sent, "the record at offset {offset} differs from the one sent");
            assert!(!self.removed.contains(offset), "removed offset {offset} has reappeared");
        }
        let is_new_gap = |offset: &u64| !read.contains_key(offset) && !self.removed.contains(offset);
        let missing: Vec<u64> = self.acked.keys().copied().filter(is_new_gap).collect();
        for offset in missing {
            let is_allowed = self.may_compact(offset, now, read) || self.may_delete(offset, log, now);
            assert!(
                is_allowed,
                "no rule allows the removal of offset {offset} from the log {log:?}: {:?}",
                self.acked[&offset].outcome
            );
            self.removed.insert(offset);
        }
    }

    fn may_compact(&self, offset: u64, now: i64, left: &Records) -> bool {
        let (record, stable_end) = (&self.acked[&offset], self.stable_end());
        let age = now - record.appended_at;
        // Kafka applies the minimum lag to timestamps, which a record with -1 does not have.
        let is_young = age < self.rules.min_compaction_lag && record.content.timestamp >= 0;
        if !self.rules.compacts || offset >= stable_end || is_young {
            return false;
        }
        let has_key = |content: &Content| content.key == record.content.key;
        let mut later = self.acked.range(offset + 1..stable_end).map(|(_, later)| later);
        let is_superseded = later.any(|later| later.outcome == Outcome::Committed && has_key(&later.content));
        let mut earlier = left.range(..offset).filter(|(at, _)| self.acked[*at].outcome == Outcome::Committed);
        let is_due_tombstone =
            record.content.value.is_none() && age >= DELETE_RETENTION && !earlier.any(|(_, content)| has_key(content));
        record.outcome == Outcome::Aborted || is_superseded || is_due_tombstone
    }

    fn may_delete(&self, offset: u64, log: &Range<u64>, now: i64) -> bool {
        let (rules, record) = (&self.rules, &self.acked[&offset]);
        let values = self.acked.range(log.start..).filter_map(|(_, record)| record.content.value.as_ref());
        let bytes_left = values.map(|value| value.len() as u64).sum::<u64>() + (log.end - log.start) * OVERHEAD;
        // Each reader that has ever committed must be past the record.
        let group = self.group_offset.map(|committed| offset < committed);
        let queue = (!self.jobs_done.is_empty()).then(|| self.jobs_done.contains(&offset));
        let is_consumed = match record.outcome {
            Outcome::Committed => group.or(queue).is_some() && group != Some(false) && queue != Some(false),
            Outcome::Open(_) => false,
            Outcome::Aborted => true,
        };
        rules.deletes
            && offset < log.start
            && (rules.retention_ms.is_some_and(|limit| now - record.appended_at > limit)
                || rules.retention_bytes.is_some_and(|limit| bytes_left >= limit)
                || rules.retention_records.is_some_and(|limit| log.end - log.start >= limit)
                || rules.until_consumed && is_consumed)
    }

    /// Checks that every record that must be removed is gone. Call it once no transaction is open and all time limits
    /// have passed.
    pub(super) fn check_settled(&self, read: &Records) {
        if self.rules.deletes && self.rules.retention_ms.is_some() {
            assert_eq!(read.keys().next(), None, "a record has outlived retention.ms");
        }
        let mut keys = BTreeSet::new();
        for (offset, content) in read.iter().filter(|_| self.rules.compacts) {
            assert_eq!(self.acked[offset].outcome, Outcome::Committed, "offset {offset} has outlived compaction");
            assert!(content.value.is_some(), "the tombstone at {offset} has outlived delete.retention.ms");
            assert!(keys.insert(&content.key), "offset {offset} has not superseded an older record of its key");
        }
    }
}
