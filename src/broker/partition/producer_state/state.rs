//! The last batches of each idempotent producer, and the sequence check for its next batch.
//!
//! The rules are Kafka's (`ProducerAppendInfo`, `ProducerStateEntry`), in this order:
//! 1. A producer's batch has an epoch, a base sequence and one record per offset.
//! 2. A batch with the epoch and sequences of one of the last five is a duplicate and is not appended.
//! 3. A batch with an older epoch is rejected, because a newer instance has fenced its producer.
//! 4. A new epoch starts at sequence 0.
//! 5. Otherwise the sequence must follow that of the last batch. It wraps from `i32::MAX` to 0.
//! 6. Any sequence is accepted from an unknown producer, because its state may have expired.
//!
//! Headwater adds one rule: the records of a *named* producer carry the application's own sequence numbers, which must
//! increase (see [`SEQUENCE_HEADER`]). These numbers persist across epochs, until the name is deleted.

use std::ops::Range;
use std::time::Duration;

use crate::common::sorted::SortedMap;

pub use crate::batch::numbering::SEQUENCE_HEADER;
use crate::batch::numbering::numbers;
pub(crate) use crate::batch::numbering::{NAMED_PRODUCER_ID_MIN, number_of};
use crate::batch::{BatchError, BatchView};
use crate::broker::partition::producer_state::transactions::OpenTransactions;
use crate::common::error::Error;
use crate::common::types::{Offset, Timestamp, TopicPartition};

/// The number of batches per producer that are remembered to detect duplicates. It equals the in-flight limit of
/// Kafka's idempotent producers.
pub(crate) const BATCHES_KEPT: usize = 5;
/// How long the state of a producer without a name, such as a Kafka client, is kept after its last batch (Kafka's
/// `producer.id.expiration.ms`).
const EXPIRATION: Duration = Duration::from_secs(86_400);
/// The maximum number of producers without an application-assigned name, such as Kafka clients, whose state a partition
/// keeps. Beyond it, those that have been idle longest are evicted.
const ANONYMOUS_MAX: usize = 10_000;
/// The number of idle producers whose state is evicted together when a partition tracks too many, so that the scan for
/// the longest-idle ones runs rarely.
const FORGOTTEN_AT_ONCE: usize = ANONYMOUS_MAX / 10;
/// The epoch of a named producer whose name has been deleted. It fences every instance, until the entry expires.
pub(crate) const DELETED_EPOCH: i16 = i16::MAX;
/// The argument of [`ProducerStates::raise`] that deletes a named producer (F-19).
pub(crate) const DELETION: i16 = -1;

/// The producer ID, epoch and sequence range of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchSequence {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    /// The sequence of the batch's first record; `last` is that of its last record.
    pub(crate) first: i32,
    pub(crate) last: i32,
    /// The sequence numbers that the application gave to the first and last record. Only producers with an
    /// application-assigned name have them.
    pub(crate) numbers: Option<(u64, u64)>,
    pub(crate) is_transactional: bool,
}

/// The verdict on an idempotent producer's batch whose epoch and sequence are valid: it is new or a duplicate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SequenceCheck {
    /// The batch is new and in sequence, so it should be appended.
    Append,
    /// The batch is already in the log at `base_offset`.
    Duplicate { base_offset: Offset },
}

/// The reason why an idempotent producer's batch is rejected when its epoch and sequence are checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SequenceError {
    /// The batch's sequence does not follow that of the producer's last batch.
    OutOfOrder { expected: u64, found: u64 },
    /// A newer epoch has fenced the batch's producer.
    Fenced { current: i16 },
    /// The batch's producer fields are inconsistent.
    Invalid(&'static str),
}

/// The sequence state with which an idempotent producer that the application has named resumes writing to a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct ProducerEntry {
    /// The base sequence that the producer's next batch must have.
    pub(crate) next: i32,
    /// The highest of the sequence numbers that the application assigned to this producer's stored records.
    pub(crate) last_number: Option<u64>,
    /// The offset after the producer's last batch.
    pub(crate) end: Offset,
    /// The base offsets of the producer's last batches (at most five) in its current epoch, oldest first.
    pub(crate) recent: Vec<Offset>,
}

/// The state of all idempotent producers of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProducerStates {
    pub(crate) entries: SortedMap<i64, Entry>,
    /// The open transactions. They are tracked only for replicated partitions.
    pub(crate) transactions: OpenTransactions,
}

/// The state of one producer in one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) epoch: i16,
    /// The last batches of the current epoch, oldest first and at most [`BATCHES_KEPT`].
    pub(crate) batches: Vec<KnownBatch>,
    /// The time at which the producer's last batch was appended.
    pub(crate) seen: Timestamp,
    /// The offset after the producer's last batch, in any epoch.
    pub(crate) end: Offset,
    /// The highest sequence number that the application assigned to a record of this producer, in any epoch. `None` if
    /// the producer has no name or has written nothing.
    pub(crate) last_number: Option<u64>,
    /// The first offset of the producer's open transaction.
    ///
    /// A snapshot can lack this field and the next (F-45), so the verdict on a replicated batch must not depend on
    /// them.
    pub(crate) transaction_start: Option<Offset>,
    /// The epoch of the producer's last transaction marker, or of its last batch if that came later. `None` before its
    /// first marker.
    pub(crate) marker_epoch: Option<i16>,
}

/// The sequence range and base offset of a recent batch, kept to detect duplicates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KnownBatch {
    pub(crate) first: i32,
    pub(crate) last: i32,
    pub(crate) base_offset: Offset,
}

/// Returns `sequence + by`, wrapping from `i32::MAX` to 0.
pub(crate) fn sequence_after(sequence: i32, by: u32) -> i32 {
    let sum = i64::from(sequence) + i64::from(by);
    i32::try_from(sum % (i64::from(i32::MAX) + 1)).expect("the remainder is below 2^31")
}

impl BatchSequence {
    /// Reads the producer fields of a batch. Returns `None` for a control batch or a batch without a producer ID.
    ///
    /// # Errors
    /// [`BatchError`] if the batch's records cannot be decoded.
    pub(crate) fn of(batch: &BatchView<'_>) -> Result<Option<Self>, BatchError> {
        let header = batch.header();
        if header.producer_id < 0 || header.is_control() {
            return Ok(None);
        }
        Ok(Some(Self {
            producer_id: header.producer_id,
            epoch: header.producer_epoch,
            first: header.base_sequence,
            last: sequence_after(header.base_sequence.max(0), header.last_offset_delta.unsigned_abs()),
            numbers: numbers(batch)?,
            is_transactional: header.is_transactional(),
        }))
    }

    /// Validates the producer fields of a client's batch before the sequence check. Compaction can produce batches with
    /// missing records, but a client may not send them.
    pub(crate) fn check(&self, batch: &BatchView<'_>) -> Result<(), SequenceError> {
        let header = batch.header();
        if self.epoch < 0 || self.first < 0 {
            return Err(SequenceError::Invalid(
                "it has a producer id, so its epoch and base sequence must not be negative",
            ));
        }
        if u64::from(header.records_count) != u64::from(header.last_offset_delta.unsigned_abs()) + 1 {
            return Err(SequenceError::Invalid("it must have as many records as offsets"));
        }
        if self.producer_id >= NAMED_PRODUCER_ID_MIN && self.numbers.is_none() {
            return Err(SequenceError::Invalid("a named producer's records must be numbered"));
        }
        Ok(())
    }
}

impl SequenceError {
    /// Converts the failure into an [`Error`] that names the partition and the producer.
    pub(crate) fn into_error(self, partition: &TopicPartition, claim: &BatchSequence) -> Error {
        let BatchSequence { producer_id, epoch, .. } = *claim;
        match self {
            Self::OutOfOrder { expected, found } => {
                Error::OutOfOrderSequence { partition: partition.clone(), producer_id, expected, found }
            }
            Self::Fenced { current } => Error::ProducerFenced { producer_id, epoch, current },
            Self::Invalid(reason) => {
                let what = format!("a batch of producer {producer_id} for {partition} was rejected: {reason}");
                Error::InvalidRecord { what }
            }
        }
    }
}

impl ProducerStates {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.transactions == OpenTransactions::default()
    }

    /// Checks a batch's epoch and sequence, and returns whether it is new or a duplicate.
    ///
    /// # Errors
    /// [`SequenceError`] if the batch breaks one of the rules in the module documentation.
    pub(crate) fn check(&self, claim: &BatchSequence, now: Timestamp) -> Result<SequenceCheck, SequenceError> {
        let Some(entry) = self.known(claim.producer_id, now) else { return Ok(SequenceCheck::Append) };
        if seeded_bug!("idempotence_no_dedup") {
            return Ok(SequenceCheck::Append);
        }
        if let Some(base_offset) = entry.find(claim) {
            return Ok(SequenceCheck::Duplicate { base_offset });
        }
        if claim.epoch < entry.epoch {
            return Err(SequenceError::Fenced { current: entry.epoch });
        }
        let expected = if claim.epoch == entry.epoch { entry.next() } else { 0 };
        if claim.first != expected {
            let word = |sequence: i32| u64::from(sequence.unsigned_abs());
            return Err(SequenceError::OutOfOrder { expected: word(expected), found: word(claim.first) });
        }
        match (claim.numbers, entry.last_number) {
            (Some((first, _)), Some(last)) if first <= last => {
                Err(SequenceError::OutOfOrder { expected: last.saturating_add(1), found: first })
            }
            _ => Ok(SequenceCheck::Append),
        }
    }

    /// Updates a producer's state for the batch `claim`, which is in the log at `offsets`. No check is done here: a new
    /// batch was checked before its append, and a batch found during recovery is trusted.
    pub(crate) fn apply(&mut self, claim: &BatchSequence, offsets: Range<Offset>, now: Timestamp) {
        let is_new = !self.entries.contains_key(&claim.producer_id);
        if is_new && claim.producer_id < NAMED_PRODUCER_ID_MIN && self.entries.len() >= ANONYMOUS_MAX {
            self.evict_idle(now);
        }
        let entry = self.entries.entry(claim.producer_id).or_default();
        if is_expired(claim.producer_id, entry, now) {
            *entry = Entry::default();
        }
        if entry.epoch != claim.epoch {
            entry.batches.clear();
        }
        if entry.batches.len() == BATCHES_KEPT {
            entry.batches.remove(0);
        }
        entry.epoch = claim.epoch;
        entry.batches.push(KnownBatch { first: claim.first, last: claim.last, base_offset: offsets.start });
        entry.seen = now;
        entry.end = offsets.end;
        entry.last_number = entry.last_number.max(claim.numbers.map(|(_, last)| last));
        entry.marker_epoch = entry.marker_epoch.map(|_| claim.epoch);
        if claim.is_transactional {
            entry.transaction_start.get_or_insert(offsets.start);
        }
    }

    /// Updates a producer's state for its transaction marker with `epoch`.
    pub(crate) fn end_transaction(&mut self, producer_id: i64, epoch: i16) {
        if let Some(entry) = self.entries.get_mut(&producer_id) {
            (entry.transaction_start, entry.marker_epoch) = (None, Some(epoch));
        }
    }

    /// Returns whether any producer has written a transaction.
    pub(crate) fn has_transactions(&self) -> bool {
        self.entries.values().any(|entry| entry.transaction_start.is_some() || entry.marker_epoch.is_some())
    }

    /// Returns the producers that have written a batch and have not expired.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn active(&self, now: Timestamp) -> Vec<(i64, Entry)> {
        let active = self.entries.iter().filter(|(id, entry)| entry.end > 0 && !is_expired(**id, entry, now));
        active.map(|(id, entry)| (*id, entry.clone())).collect()
    }

    /// Fences all epochs of a producer before `epoch`.
    pub(crate) fn raise(&mut self, producer_id: i64, epoch: i16, now: Timestamp) {
        if epoch == DELETION && producer_id >= NAMED_PRODUCER_ID_MIN {
            // A quiet partition rolls no segment, and would keep every deleted name.
            self.expire(now);
            self.entries.insert(producer_id, Entry { epoch: DELETED_EPOCH, seen: now, ..Entry::default() });
            return;
        }
        let entry = self.entries.entry(producer_id).or_insert_with(|| Entry { epoch, seen: now, ..Entry::default() });
        if entry.epoch < epoch {
            entry.epoch = epoch;
            entry.batches.clear();
        }
    }

    /// Returns the sequence state with which a named idempotent producer resumes writing. `ids` lists all producer IDs
    /// that the name has had, ending with the current one.
    ///
    /// # Errors
    /// Returns the current epoch if it is newer than `epoch`.
    pub(crate) fn producer_entry(&self, ids: &[i64], epoch: i16) -> Result<ProducerEntry, i16> {
        let mut standing = ProducerEntry::default();
        for entry in ids.iter().filter_map(|id| self.entries.get(id)) {
            standing.last_number = standing.last_number.max(entry.last_number);
            standing.end = standing.end.max(entry.end);
        }
        let Some(entry) = ids.last().and_then(|id| self.entries.get(id)) else { return Ok(standing) };
        if entry.epoch > epoch {
            return Err(entry.epoch);
        }
        if entry.epoch == epoch {
            standing.next = entry.next();
            standing.recent = entry.batches.iter().map(|batch| batch.base_offset).collect();
        }
        if seeded_bug!("idempotence_no_dedup") {
            standing.last_number = None;
        }
        Ok(standing)
    }

    /// Removes the state of producers that have been idle for a day. Producers with an application-assigned name never
    /// expire. Returns their IDs.
    pub(crate) fn expire(&mut self, now: Timestamp) -> Vec<i64> {
        self.entries.extract_if(.., |id, entry| is_expired(*id, entry, now)).map(|(id, _)| id).collect()
    }

    /// Evicts expired producers and then, if the limit on unnamed producers is still reached, those idle longest.
    fn evict_idle(&mut self, now: Timestamp) {
        self.expire(now);
        let mut oldest: Vec<_> =
            self.entries.range(..NAMED_PRODUCER_ID_MIN).map(|(id, entry)| (entry.seen, *id)).collect();
        if oldest.len() < ANONYMOUS_MAX {
            return;
        }
        oldest.sort_unstable();
        for (_, id) in &oldest[..FORGOTTEN_AT_ONCE] {
            self.entries.remove(id);
        }
    }

    /// Returns the state of a producer, unless it has expired.
    pub(crate) fn known(&self, producer_id: i64, now: Timestamp) -> Option<&Entry> {
        self.entries.get(&producer_id).filter(|entry| !is_expired(producer_id, entry, now))
    }
}

/// Returns whether a producer has been idle for so long that its state can be dropped. A producer with an
/// application-assigned name never expires, because its application may resume after any time.
fn is_expired(producer_id: i64, entry: &Entry, now: Timestamp) -> bool {
    // A clock that jumps back expires no producer.
    (producer_id < NAMED_PRODUCER_ID_MIN || entry.is_deleted())
        && now.0.saturating_sub(entry.seen.0) >= EXPIRATION.as_millis() as i64
}

impl Entry {
    /// Returns whether this is what the deletion of a name has left.
    pub(crate) fn is_deleted(&self) -> bool {
        self.epoch == DELETED_EPOCH && self.last_number.is_none()
    }

    /// Returns the base offset of the recent batch with the same epoch and sequences as `claim`, if there is one.
    fn find(&self, claim: &BatchSequence) -> Option<Offset> {
        let is_it = |batch: &&KnownBatch| (batch.first, batch.last) == (claim.first, claim.last);
        let found = self.batches.iter().find(is_it).filter(|_| claim.epoch == self.epoch)?;
        Some(found.base_offset)
    }

    /// Returns the next expected sequence in the current epoch.
    fn next(&self) -> i32 {
        self.batches.last().map_or(0, |batch| sequence_after(batch.last, 1))
    }
}

#[cfg(test)]
mod tests {
    // Appending a duplicate stores its records twice. Mistaking a new batch for a duplicate loses its records.

    use proptest::prelude::*;

    use super::*;
    use crate::batch::{BatchBuilder, ProducerStamp};
    use crate::common::record::{Header, Record};

    const NOW: Timestamp = Timestamp(1_000_000_000_000);
    const DAY: i64 = 86_400_000;

    fn claim(producer_id: i64, epoch: i16, first: i32, count: u32) -> BatchSequence {
        let last = sequence_after(first, count - 1);
        BatchSequence { producer_id, epoch, first, last, numbers: None, is_transactional: false }
    }

    /// Checks a batch, records it at `*end` if it is new, and returns the result of the check.
    fn send(
        states: &mut ProducerStates,
        end: &mut Offset,
        claim: BatchSequence,
        now: Timestamp,
    ) -> Result<SequenceCheck, SequenceError> {
        let verdict = states.check(&claim, now)?;
        if verdict == SequenceCheck::Append {
            let count = u64::from((claim.last.wrapping_sub(claim.first) & i32::MAX).unsigned_abs()) + 1;
            states.apply(&claim, *end..*end + count, now);
            *end += count;
        }
        Ok(verdict)
    }

    #[test]
    fn last_five_batches_are_duplicates_and_older_out_of_order() {
        let (mut states, mut end) = (ProducerStates::default(), 100);
        for first in [0, 10, 20, 30, 40, 50] {
            assert_eq!(send(&mut states, &mut end, claim(7, 0, first, 10), NOW), Ok(SequenceCheck::Append));
        }
        for (first, base_offset) in [(10, 110), (20, 120), (30, 130), (40, 140), (50, 150)] {
            assert_eq!(states.check(&claim(7, 0, first, 10), NOW), Ok(SequenceCheck::Duplicate { base_offset }));
        }
        for (first, count) in [(0, 10), (50, 9), (51, 9), (61, 1), (70, 1)] {
            let found = first as u64;
            let rejection = SequenceError::OutOfOrder { expected: 60, found };
            assert_eq!(states.check(&claim(7, 0, first, count), NOW), Err(rejection), "{first} and {count}");
        }
    }

    #[test]
    fn old_epoch_is_fenced_and_new_starts_at_zero() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        send(&mut states, &mut end, claim(7, 3, 0, 5), NOW).expect("the first");
        assert_eq!(states.check(&claim(7, 2, 5, 1), NOW), Err(SequenceError::Fenced { current: 3 }));
        assert_eq!(states.check(&claim(7, 4, 5, 1), NOW), Err(SequenceError::OutOfOrder { expected: 0, found: 5 }));
        assert_eq!(send(&mut states, &mut end, claim(7, 4, 0, 5), NOW), Ok(SequenceCheck::Append));
        // These sequences match a batch of the previous epoch, which is now fenced.
        assert_eq!(states.check(&claim(7, 3, 0, 5), NOW), Err(SequenceError::Fenced { current: 4 }));
        states.raise(7, 6, NOW);
        assert_eq!(states.check(&claim(7, 4, 5, 1), NOW), Err(SequenceError::Fenced { current: 6 }));
        assert_eq!(states.check(&claim(7, 6, 0, 1), NOW), Ok(SequenceCheck::Append));
    }

    #[test]
    fn sequence_wraps_to_zero_after_maximum() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        assert_eq!(sequence_after(i32::MAX, 1), 0);
        assert_eq!(sequence_after(i32::MAX - 1, 5), 3);
        send(&mut states, &mut end, claim(7, 0, i32::MAX - 2, 2), NOW).expect("any first sequence is valid");
        let over = claim(7, 0, i32::MAX, 3);
        assert_eq!((over.last, send(&mut states, &mut end, over, NOW)), (1, Ok(SequenceCheck::Append)));
        assert_eq!(states.check(&over, NOW), Ok(SequenceCheck::Duplicate { base_offset: 2 }));
        assert_eq!(send(&mut states, &mut end, claim(7, 0, 2, 1), NOW), Ok(SequenceCheck::Append));
    }

    #[test]
    fn idle_producer_expires_after_a_day_unless_named() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        for id in [7, NAMED_PRODUCER_ID_MIN] {
            send(&mut states, &mut end, claim(id, 0, 0, 5), NOW).expect("the first");
        }
        let later = |ms| Timestamp(NOW.0 + ms);
        assert!(matches!(states.check(&claim(7, 0, 9, 1), later(DAY - 1)), Err(SequenceError::OutOfOrder { .. })));
        assert_eq!(states.check(&claim(7, 0, 9, 1), later(DAY)), Ok(SequenceCheck::Append));
        assert!(states.check(&claim(7, 0, 9, 1), later(-DAY)).is_err(), "the clock was set back");
        assert!(matches!(
            states.check(&claim(NAMED_PRODUCER_ID_MIN, 0, 9, 1), later(100 * DAY)),
            Err(SequenceError::OutOfOrder { .. })
        ));
        states.expire(later(DAY));
        assert_eq!(states.entries.keys().copied().collect::<Vec<_>>(), [NAMED_PRODUCER_ID_MIN]);
    }

    #[test]
    fn producer_limit_evicts_longest_idle_producers() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        send(&mut states, &mut end, claim(NAMED_PRODUCER_ID_MIN, 0, 0, 1), NOW).expect("a named one");
        for id in 0..=ANONYMOUS_MAX as i64 {
            send(&mut states, &mut end, claim(id, 0, 0, 1), Timestamp(NOW.0 + id)).expect("the first");
        }
        assert!(states.entries.len() <= ANONYMOUS_MAX + 1, "{} are remembered", states.entries.len());
        let is_known = |id| states.entries.contains_key(&id);
        assert!(is_known(NAMED_PRODUCER_ID_MIN) && !is_known(0) && is_known(ANONYMOUS_MAX as i64));
    }

    #[test]
    fn deleted_names_expire_without_a_roll() {
        let mut states = ProducerStates::default();
        states.raise(NAMED_PRODUCER_ID_MIN, DELETION, NOW);
        states.raise(NAMED_PRODUCER_ID_MIN + 1, DELETION, Timestamp(NOW.0 + 86_400_000));
        assert_eq!(states.entries.len(), 1);
    }

    #[test]
    fn named_producer_numbers_must_increase_across_epochs() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        let numbered = |epoch, first, numbers| BatchSequence {
            numbers: Some(numbers),
            ..claim(NAMED_PRODUCER_ID_MIN, epoch, first, 2)
        };
        assert_eq!(send(&mut states, &mut end, numbered(0, 0, (4, 9)), NOW), Ok(SequenceCheck::Append));
        states.raise(NAMED_PRODUCER_ID_MIN, 1, NOW);
        let standing = states.producer_entry(&[NAMED_PRODUCER_ID_MIN], 1).expect("the epoch is current");
        assert_eq!((standing.next, standing.last_number, standing.end), (0, Some(9), 2));
        assert_eq!(states.producer_entry(&[NAMED_PRODUCER_ID_MIN], 0), Err(1));
        assert_eq!(
            states
                .producer_entry(&[NAMED_PRODUCER_ID_MIN, NAMED_PRODUCER_ID_MIN + 1], 0)
                .expect("a second id")
                .last_number,
            Some(9)
        );
        let rejection = SequenceError::OutOfOrder { expected: 10, found: 9 };
        assert_eq!(states.check(&numbered(1, 0, (9, 11)), NOW), Err(rejection));
        assert_eq!(states.check(&numbered(1, 0, (10, 11)), NOW), Ok(SequenceCheck::Append));
    }

    #[test]
    fn producer_fields_are_parsed_and_inconsistent_ones_rejected() {
        let batch = |stamp: ProducerStamp, is_numbered: bool| {
            let mut builder = BatchBuilder::new();
            builder.stamp(stamp);
            for number in [7_u64, 40] {
                let number = number.to_be_bytes();
                let mut record = Record::new(b"value").header("other", b"12345678");
                if is_numbered {
                    record.headers.push(Header { name: SEQUENCE_HEADER, value: Some(&number) });
                }
                builder.push(&record, NOW).expect("it fits");
            }
            builder.take()
        };
        let of = |bytes: &[u8]| {
            let batch = BatchView::parse(bytes).expect("a batch");
            let claim = BatchSequence::of(&batch).expect("readable");
            (claim, claim.map(|claim| claim.check(&batch)))
        };
        let stamp = ProducerStamp { id: 5, epoch: 2, base_sequence: i32::MAX };
        assert_eq!(of(&batch(ProducerStamp::NONE, false)), (None, None));
        let expected = BatchSequence { last: 0, ..claim(5, 2, i32::MAX, 1) };
        assert_eq!(of(&batch(stamp, true)), (Some(expected), Some(Ok(()))));
        let named = ProducerStamp { id: NAMED_PRODUCER_ID_MIN, ..stamp };
        assert_eq!(of(&batch(named, true)).0.and_then(|claim| claim.numbers), Some((7, 40)));
        for bytes in [
            batch(named, false),
            batch(ProducerStamp { epoch: -1, ..stamp }, true),
            batch(ProducerStamp { base_sequence: -1, ..stamp }, true),
        ] {
            assert!(matches!(of(&bytes).1, Some(Err(SequenceError::Invalid(_)))), "{:?}", of(&bytes));
        }
    }

    /// Checks a batch with a reference model of Kafka's rules, which uses the full list of one producer's batches.
    fn judge(
        appended: &[(BatchSequence, Offset)],
        raised: Option<i16>,
        next: &BatchSequence,
    ) -> Result<SequenceCheck, ()> {
        let last_epoch = appended.iter().map(|(claim, _)| claim.epoch).chain(raised).max();
        let Some(current) = last_epoch else { return Ok(SequenceCheck::Append) };
        let of_epoch: Vec<_> = appended.iter().filter(|(claim, _)| claim.epoch == current).collect();
        let cached = &of_epoch[of_epoch.len().saturating_sub(5)..];
        if let Some((_, base_offset)) = cached.iter().find(|(claim, _)| claim == next) {
            return Ok(SequenceCheck::Duplicate { base_offset: *base_offset });
        }
        if next.epoch < current {
            return Err(());
        }
        let follows = match of_epoch.last() {
            Some((last, _)) if next.epoch == current => {
                i64::from(next.first) == i64::from(last.last) + 1 || next.first == 0 && last.last == i32::MAX
            }
            _ => next.first == 0,
        };
        if follows { Ok(SequenceCheck::Append) } else { Err(()) }
    }

    /// A producer's appended batches, and the epoch that it was raised to.
    type List = (Vec<(BatchSequence, Offset)>, Option<i16>);

    #[derive(Clone, Debug)]
    enum Step {
        /// Sends a batch whose sequence and epoch differ from the expected ones by `off` and `epoch`.
        Send {
            producer: i64,
            off: i32,
            epoch: i16,
            count: u32,
        },
        /// Resends the batch that was appended `ago` batches before the last one.
        Again {
            producer: i64,
            ago: usize,
        },
        Raise {
            producer: i64,
            by: i16,
        },
    }

    fn step() -> impl Strategy<Value = Step> {
        let off = prop_oneof![6 => Just(0), 1 => -3..3_i32];
        let epoch = prop_oneof![8 => Just(0_i16), 1 => -1..2_i16];
        prop_oneof![
            6 => (0..2_i64, off, epoch, 1..4_u32)
                .prop_map(|(producer, off, epoch, count)| Step::Send { producer, off, epoch, count }),
            3 => (0..2_i64, 0..9_usize).prop_map(|(producer, ago)| Step::Again { producer, ago }),
            1 => (0..2_i64, 0..2_i16).prop_map(|(producer, by)| Step::Raise { producer, by }),
        ]
    }

    proptest! {
        #[test]
        fn sequence_check_matches_reference_model(
            steps in prop::collection::vec(step(), 1..60),
            start in prop_oneof![Just(0), (i32::MAX - 20)..=i32::MAX],
        ) {
            let (mut states, mut end) = (ProducerStates::default(), 0);
            let mut lists: [List; 2] = Default::default();
            for step in steps {
                let (next, producer) = match step {
                    Step::Send { producer, off, epoch, count } => {
                        let (list, raised) = &lists[producer as usize];
                        let current = list.iter().map(|(claim, _)| claim.epoch).chain(*raised).max();
                        let last = list.last().filter(|(claim, _)| Some(claim.epoch) == current).map(|(claim, _)| claim.last);
                        let epoch = (current.unwrap_or(1) + epoch).max(0);
                        let follows = match (current, last) {
                            (None, _) => start,
                            (Some(current), Some(last)) if current == epoch => sequence_after(last, 1),
                            _ => 0,
                        };
                        (claim(producer, epoch, follows.saturating_add(off).max(0), count), producer)
                    }
                    Step::Again { producer, ago } => {
                        let list = &lists[producer as usize].0;
                        let Some(at) = list.len().checked_sub(1 + ago) else { continue };
                        (list[at].0, producer)
                    }
                    Step::Raise { producer, by } => {
                        let (list, raised) = &mut lists[producer as usize];
                        let current = list.iter().map(|(claim, _)| claim.epoch).chain(*raised).max().unwrap_or(0);
                        *raised = Some(current + by);
                        states.raise(producer, current + by, NOW);
                        continue;
                    }
                };
                let (list, raised) = &mut lists[producer as usize];
                let base = end;
                let expected = judge(list, *raised, &next);
                let verdict = send(&mut states, &mut end, next, NOW);
                prop_assert_eq!(&verdict.clone().map_err(drop), &expected, "{:?} after {:?}", next, list);
                if verdict == Ok(SequenceCheck::Append) {
                    list.push((next, base));
                }
            }
            // The state must equal that of a log replay, apart from epochs that have no batches.
            let mut walked = ProducerStates::default();
            let mut log: Vec<_> = lists.iter().flat_map(|(list, _)| list).collect();
            log.sort_by_key(|(_, base)| *base);
            for (claim, base) in log {
                let count = u64::from((claim.last.wrapping_sub(claim.first) & i32::MAX).unsigned_abs()) + 1;
                walked.apply(claim, *base..*base + count, NOW);
            }
            for (id, (_, raised)) in lists.iter().enumerate().filter(|(_, (_, raised))| raised.is_some()) {
                walked.raise(id as i64, raised.expect("filtered"), NOW);
            }
            prop_assert_eq!(walked, states);
        }
    }
}
