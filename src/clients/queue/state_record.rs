//! The persisted delivery state of one queue partition, and its encoding (F-21).
//!
//! Each changelog record holds updates that are merged into the state. The merge does not depend on their order, except
//! for a reset (kind 0). A full copy of the state can therefore appear anywhere among the updates that it summarizes.
//!
//! ```text
//! key    0  2  version = 1              value  0  2  version = 1
//!        2 16  topic id                        2     updates, back to back:
//!       18  4  partition                          kind  then
//!       22     queue, UTF-8, to the end            0    8 offset          reset: discard all earlier state
//!                                                  1    8 offset          all before it is done
//!                                                  2    8 from, 8 to      done, `to` exclusive
//!                                                  3    8 offset, 4 deliveries
//!                                                  4    8 offset, 4 deliveries, 8 not before, 8 delay (both ms)
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use crate::broker::state_store::changelog::{RecordDecodeError, after_version};
use crate::common::byte_reader::ByteReader;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId};

const KEY_VERSION: u16 = 1; // F-21
const VALUE_VERSION: u16 = 1; // F-21

const KIND_BEGIN: u8 = 0; // F-21
const KIND_BASE: u8 = 1; // F-21
const KIND_DONE: u8 = 2; // F-21
const KIND_TAKEN: u8 = 3; // F-21
const KIND_DELAYED: u8 = 4; // F-21

/// Size in bytes of the largest encoded `StateUpdate`: a delivery count with a retry delay.
const UPDATE_LEN_MAX: usize = 29;

const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("it is not a valid queue state record");

/// Maximum number of `StateUpdate`s in one stored record, which keeps the record far below the message size limit.
const UPDATES_PER_RECORD: usize = 1024;

/// The record key in the internal topic that stores queue state. It identifies one partition of one queue.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Key {
    pub(crate) queue: String,
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
}

/// One update to the persisted state of a queue partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum StateUpdate {
    /// Discards the partition's earlier acks and delivery counts, and restarts delivery at this offset.
    Begin(Offset),
    /// All jobs before this offset are finished.
    Base(Offset),
    /// The jobs in this range are finished.
    Done(Range<Offset>),
    /// The job at this offset was delivered, with this delivery count and retry delay.
    Tried(Offset, Attempts),
}

/// A job's delivery count and its pending retry delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Attempts {
    pub(crate) deliveries: u32,
    pub(crate) retry_delay: Option<RetryDelay>,
}

/// A retry deadline in wall-clock time. The delay's length is stored too, so that a clock change cannot lengthen the
/// wait.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RetryDelay {
    pub(crate) not_before: Timestamp,
    pub(crate) delay_ms: u64,
}

impl RetryDelay {
    pub(crate) fn new(now: Timestamp, delay: Duration) -> Self {
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let not_before = now.0.saturating_add(i64::try_from(delay_ms).unwrap_or(i64::MAX));
        Self { not_before: Timestamp(not_before), delay_ms }
    }

    /// Returns how much of the retry delay remains at `now`: zero after the deadline, and never more than the original
    /// delay.
    pub(crate) fn left(self, now: Timestamp) -> Duration {
        let left = self.not_before.0.saturating_sub(now.0).max(0).unsigned_abs();
        Duration::from_millis(left.min(self.delay_ms))
    }
}

/// The stored acks and delivery counts of one queue partition: the result of merging all its `StateUpdate`s.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PersistedState {
    /// All jobs before this offset are finished.
    base: Offset,
    /// The offsets of jobs that finished out of order, while an earlier job is still unfinished.
    done: Ranges,
    /// The jobs that were delivered but are not finished.
    attempts: BTreeMap<Offset, Attempts>,
}

impl PersistedState {
    /// Returns the offset before which all jobs are finished.
    pub(crate) fn base(&self) -> Offset {
        self.base
    }

    pub(crate) fn is_done(&self, offset: Offset) -> bool {
        offset < self.base || self.done.contains(offset)
    }

    /// Returns a job's delivery count and retry delay, or `None` if it was never delivered or is finished.
    pub(crate) fn attempts(&self, offset: Offset) -> Option<Attempts> {
        self.attempts.get(&offset).copied()
    }

    /// Returns the number of jobs that finished out of order, that is, whose offset is after the first unfinished one.
    pub(crate) fn done_beyond(&self) -> u64 {
        self.done.len()
    }

    /// Counts the offsets in `offsets` whose jobs are not recorded as finished.
    pub(crate) fn undone_in(&self, offsets: &Range<Offset>) -> u64 {
        let (start, end) = (offsets.start.max(self.base), offsets.end);
        let done: u64 = self.done.iter().map(|done| done.end.min(end).saturating_sub(done.start.max(start))).sum();
        end.saturating_sub(start) - done
    }

    /// Applies one update, such as an ack or a new delivery count, to this queue partition's state.
    pub(crate) fn add(&mut self, note: &StateUpdate) {
        match note {
            StateUpdate::Begin(offset) => *self = Self { base: *offset, ..Self::default() },
            StateUpdate::Base(offset) => self.base = self.base.max(*offset),
            StateUpdate::Done(range) => self.done.insert(range.clone()),
            StateUpdate::Tried(offset, tries) => self.add_tries(*offset, *tries),
        }
        self.forget_done(note);
    }

    fn add_tries(&mut self, offset: Offset, tries: Attempts) {
        let known = self.attempts.entry(offset).or_insert(tries);
        // The higher delivery count wins. For equal counts, the later retry deadline wins.
        *known = match known.deliveries.cmp(&tries.deliveries) {
            std::cmp::Ordering::Less => tries,
            std::cmp::Ordering::Equal => Attempts { retry_delay: known.retry_delay.max(tries.retry_delay), ..tries },
            std::cmp::Ordering::Greater => *known,
        };
    }

    /// Drops the delivery counts of the jobs that are finished after the update `note`, and advances `base` to the
    /// first unfinished offset.
    fn forget_done(&mut self, note: &StateUpdate) {
        match note {
            StateUpdate::Tried(offset, _) => {
                if self.is_done(*offset) {
                    self.attempts.remove(offset);
                }
                return;
            }
            StateUpdate::Done(range) => {
                let tried: Vec<_> = self.attempts.range(range.clone()).map(|(offset, _)| *offset).collect();
                for offset in tried {
                    self.attempts.remove(&offset);
                }
            }
            StateUpdate::Begin(_) | StateUpdate::Base(_) => {}
        }
        let base = self.done.end_of(self.base).unwrap_or(self.base);
        self.base = base;
        self.done.remove_below(base);
        while let Some(first) = self.attempts.first_entry().filter(|first| *first.key() < base) {
            first.remove();
        }
    }

    /// Returns updates that rebuild this queue partition's acks and delivery counts when they are replayed.
    pub(crate) fn to_updates(&self) -> Vec<StateUpdate> {
        let base = std::iter::once(StateUpdate::Base(self.base));
        let done = self.done.iter().map(StateUpdate::Done);
        let tries = self.attempts.iter().map(|(offset, tries)| StateUpdate::Tried(*offset, *tries));
        if seeded_bug!("queue_forgets_sparse_acks") {
            return base.chain(tries).collect();
        }
        base.chain(done).chain(tries).collect()
    }
}

/// A set of offsets, stored as ranges.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Ranges {
    /// Maps each range's start to its exclusive end. Ranges are non-empty and never touch.
    by_start: BTreeMap<Offset, Offset>,
}

impl Ranges {
    fn insert(&mut self, range: Range<Offset>) {
        let Range { mut start, mut end } = range;
        if start >= end {
            return;
        }
        if let Some((before, before_end)) = self.by_start.range(..=start).next_back()
            && *before_end >= start
        {
            (start, end) = (*before, end.max(*before_end));
        }
        while let Some((next, next_end)) = self.by_start.range(start..=end).next().map(|(s, e)| (*s, *e)) {
            self.by_start.remove(&next);
            end = end.max(next_end);
        }
        self.by_start.insert(start, end);
    }

    fn contains(&self, offset: Offset) -> bool {
        self.end_of(offset).is_some()
    }

    /// Returns the exclusive end of the stored range that contains `offset`, or `None` if `offset` is not in this set.
    fn end_of(&self, offset: Offset) -> Option<Offset> {
        self.by_start.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset)
    }

    fn remove_below(&mut self, offset: Offset) {
        while let Some(first) = self.by_start.first_entry().filter(|first| *first.key() < offset) {
            let end = first.remove();
            if end > offset {
                self.by_start.insert(offset, end);
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = Range<Offset>> {
        self.by_start.iter().map(|(start, end)| *start..*end)
    }

    fn len(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }
}

pub(crate) fn encode_key(key: &Key) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(22 + key.queue.len());
    bytes.extend_from_slice(&KEY_VERSION.to_le_bytes());
    bytes.extend_from_slice(&key.topic.0.to_le_bytes());
    bytes.extend_from_slice(&key.partition.to_le_bytes());
    bytes.extend_from_slice(key.queue.as_bytes());
    bytes
}

/// Encodes the updates in `notes` as record values for the internal topic that stores queue state. Each value holds a
/// version and up to `UPDATES_PER_RECORD` updates.
pub(crate) fn encode_values(notes: &[StateUpdate]) -> impl Iterator<Item = Vec<u8>> {
    notes.chunks(UPDATES_PER_RECORD).map(|notes| {
        let mut bytes = Vec::with_capacity(2 + UPDATE_LEN_MAX * notes.len());
        bytes.extend_from_slice(&VALUE_VERSION.to_le_bytes());
        notes.iter().for_each(|note| encode_note(note, &mut bytes));
        bytes
    })
}

fn encode_note(note: &StateUpdate, bytes: &mut Vec<u8>) {
    match note {
        StateUpdate::Begin(offset) => {
            bytes.push(KIND_BEGIN);
            bytes.extend_from_slice(&offset.to_le_bytes());
        }
        StateUpdate::Base(offset) => {
            bytes.push(KIND_BASE);
            bytes.extend_from_slice(&offset.to_le_bytes());
        }
        StateUpdate::Done(range) => {
            bytes.push(KIND_DONE);
            bytes.extend_from_slice(&range.start.to_le_bytes());
            bytes.extend_from_slice(&range.end.to_le_bytes());
        }
        StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: rest }) => {
            bytes.push(if rest.is_some() { KIND_DELAYED } else { KIND_TAKEN });
            bytes.extend_from_slice(&offset.to_le_bytes());
            bytes.extend_from_slice(&deliveries.to_le_bytes());
            if let Some(RetryDelay { not_before, delay_ms }) = rest {
                bytes.extend_from_slice(&not_before.0.to_le_bytes());
                bytes.extend_from_slice(&delay_ms.to_le_bytes());
            }
        }
    }
}

pub(crate) fn decode_key(bytes: &[u8]) -> Result<Key, RecordDecodeError> {
    let mut reader = after_version(bytes, KEY_VERSION, MALFORMED)?;
    let (topic, partition) = reader.u128().map(TopicId).zip(reader.u32()).ok_or(MALFORMED)?;
    Ok(Key { queue: reader.rest_text().ok_or(MALFORMED)?.to_owned(), topic, partition })
}

pub(crate) fn decode_value(bytes: &[u8]) -> Result<Vec<StateUpdate>, RecordDecodeError> {
    let mut reader = after_version(bytes, VALUE_VERSION, MALFORMED)?;
    let mut notes = Vec::new();
    while !reader.is_empty() {
        notes.push(decode_note(&mut reader).ok_or(MALFORMED)?);
    }
    Ok(notes)
}

fn decode_note(reader: &mut ByteReader<'_>) -> Option<StateUpdate> {
    let (kind, offset) = (reader.u8()?, reader.u64()?);
    Some(match kind {
        KIND_BEGIN => StateUpdate::Begin(offset),
        KIND_BASE => StateUpdate::Base(offset),
        KIND_DONE => StateUpdate::Done(offset..reader.u64().filter(|end| offset < *end)?),
        KIND_TAKEN => StateUpdate::Tried(offset, Attempts { deliveries: reader.u32()?, retry_delay: None }),
        KIND_DELAYED => {
            let (deliveries, not_before, delay_ms) = (reader.u32()?, Timestamp(reader.i64()?), reader.u64()?);
            StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: Some(RetryDelay { not_before, delay_ms }) })
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// Reference model of `PersistedState` that stores each offset separately.
    #[derive(Default)]
    struct Naive {
        base: Offset,
        done: BTreeSet<Offset>,
        tries: BTreeMap<Offset, Attempts>,
    }

    impl Naive {
        fn of(notes: &[StateUpdate]) -> Self {
            let mut naive = Self::default();
            for note in notes {
                match note {
                    StateUpdate::Begin(offset) => naive = Self { base: *offset, ..Self::default() },
                    StateUpdate::Base(offset) => naive.base = naive.base.max(*offset),
                    StateUpdate::Done(range) => naive.done.extend(range.clone()),
                    StateUpdate::Tried(offset, tries) => {
                        let rank = |tries: &Attempts| (tries.deliveries, tries.retry_delay);
                        let known = naive.tries.entry(*offset).or_insert(*tries);
                        *known = if rank(known) < rank(tries) { *tries } else { *known };
                    }
                }
            }
            naive
        }

        fn is_done(&self, offset: Offset) -> bool {
            offset < self.base || self.done.contains(&offset)
        }
    }

    fn rests() -> impl Strategy<Value = Option<RetryDelay>> {
        proptest::option::of(
            (any::<i8>(), any::<u8>())
                .prop_map(|(at, delay)| RetryDelay { not_before: Timestamp(at.into()), delay_ms: delay.into() }),
        )
    }

    fn notes() -> impl Strategy<Value = StateUpdate> {
        let tries = (0..4_u32, rests()).prop_map(|(deliveries, rest)| Attempts { deliveries, retry_delay: rest });
        prop_oneof![
            1 => (0..40_u64).prop_map(StateUpdate::Begin),
            2 => (0..40_u64).prop_map(StateUpdate::Base),
            8 => (0..40_u64, 1..6_u64).prop_map(|(start, len)| StateUpdate::Done(start..start + len)),
            8 => (0..40_u64, tries).prop_map(|(offset, tries)| StateUpdate::Tried(offset, tries)),
        ]
    }

    fn saved(notes: &[StateUpdate]) -> PersistedState {
        let mut saved = PersistedState::default();
        notes.iter().for_each(|note| saved.add(note));
        saved
    }

    proptest! {
        #[test]
        fn merged_updates_match_per_offset_model(notes in vec(notes(), 0..40)) {
            let (saved, naive) = (saved(&notes), Naive::of(&notes));
            for offset in 0..60 {
                prop_assert_eq!(saved.is_done(offset), naive.is_done(offset), "offset {}", offset);
                let tries = naive.tries.get(&offset).copied().filter(|_| !naive.is_done(offset));
                prop_assert_eq!(saved.attempts(offset), tries, "offset {}", offset);
            }
            prop_assert!(!saved.is_done(saved.base()), "{:?}", saved);
        }

        #[test]
        fn state_copy_can_appear_anywhere_after_its_updates(notes in vec(notes(), 0..40), at in 0..40_usize) {
            // A reset is always written before any copy, so leave resets out.
            let notes: Vec<StateUpdate> = notes.into_iter().filter(|note| !matches!(note, StateUpdate::Begin(_))).collect();
            let at = at.min(notes.len());
            let copy = saved(&notes[..at]).to_updates();
            let whole = saved(&notes);
            let behind: Vec<StateUpdate> = notes.iter().chain(&copy).cloned().collect();
            prop_assert_eq!(&saved(&behind), &whole);
            let instead: Vec<StateUpdate> = copy.iter().chain(&notes[at..]).cloned().collect();
            prop_assert_eq!(&saved(&instead), &whole);
        }

        #[test]
        fn updates_round_trip_and_truncation_yields_a_prefix(notes in vec(notes(), 0..40), cut in 0..2000_usize) {
            let bytes: Vec<Vec<u8>> = encode_values(&notes).collect();
            let read: Vec<StateUpdate> = bytes.iter().flat_map(|bytes| decode_value(bytes).expect("as written")).collect();
            prop_assert_eq!(&read, &notes);
            for value in bytes {
                let cut = &value[..cut % value.len()];
                // A truncated value decodes to complete updates or fails.
                if let Ok(read) = decode_value(cut) {
                    prop_assert!(notes.starts_with(&read), "{:?}", read);
                }
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in vec(any::<u8>(), 0..60)) {
            let _ = decode_value(&bytes);
            let _ = decode_key(&bytes);
        }
    }

    #[test]
    fn encoding_matches_documented_format() {
        // F-21
        let key = Key { queue: "mailers".into(), topic: TopicId(0x0102), partition: 3 };
        let bytes = encode_key(&key);
        assert_eq!(bytes, [&[1, 0, 2, 1][..], &[0; 14], &[3, 0, 0, 0], b"mailers"].concat());
        assert_eq!(decode_key(&bytes), Ok(key));

        let rest = Some(RetryDelay { not_before: Timestamp(-2), delay_ms: 300 });
        let notes = [
            StateUpdate::Begin(1),
            StateUpdate::Base(2),
            StateUpdate::Done(3..5),
            StateUpdate::Tried(6, Attempts { deliveries: 7, retry_delay: None }),
            StateUpdate::Tried(8, Attempts { deliveries: 9, retry_delay: rest }),
        ];
        let number = |n: u64| n.to_le_bytes();
        let expected = [
            &[1, 0][..],
            &[0],
            &number(1),
            &[1],
            &number(2),
            &[2],
            &number(3),
            &number(5),
            &[3],
            &number(6),
            &[7, 0, 0, 0],
            &[4],
            &number(8),
            &[9, 0, 0, 0],
            &(-2_i64).to_le_bytes(),
            &number(300),
        ]
        .concat();
        let written: Vec<Vec<u8>> = encode_values(&notes).collect();
        assert_eq!(written, [expected]);
        assert_eq!(decode_value(&[2, 0]), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        assert_eq!(decode_value(&[1, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0]), Err(MALFORMED));
    }

    #[test]
    fn clock_change_never_lengthens_retry_delay() {
        let rest = RetryDelay::new(Timestamp(1_000_000), Duration::from_secs(10));
        for (now, left) in [(1_000_000, 10_000), (1_004_000, 6_000), (1_010_000, 0), (9_999_999, 0), (-5, 10_000)] {
            assert_eq!(rest.left(Timestamp(now)), Duration::from_millis(left), "at {now}");
        }
        let for_ever = RetryDelay::new(Timestamp(i64::MAX), Duration::MAX);
        assert_eq!(for_ever.left(Timestamp(i64::MIN)), Duration::from_millis(i64::MAX.unsigned_abs()));
    }
}
