//! The persisted delivery state of one queue partition, and its encoding (F-21, F-51, F-74, F-81, F-87, F-88).
//!
//! Each changelog record holds updates that are applied to the state in order. A full copy of the state can appear
//! anywhere after the updates that it summarizes. `format.md` gives the bytes.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::broker::state_store::changelog::{RecordDecodeError, after_version};
use crate::common::byte_reader::ByteReader;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId};
use crate::queue::store::dead_jobs::{DeadJob, LetterPlace};
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::job_ids::{Claim, JobId};
use crate::queue::store::offers::{Offer, TakeId};
use crate::queue::store::parked::{ParkedJob, RetryDelay, StoredCopy};
use crate::queue::store::ranges::Ranges;

const KEY_VERSION: u16 = 1; // F-21
/// Each earlier version has fewer kinds of updates.
const VALUE_VERSION: u16 = 5; // F-21
/// The version of a value without the kinds of the newest one, which a node of the previous release can read.
const VALUE_VERSION_PLAIN: u16 = 4; // F-87

/// The partition in the key of a row that holds the settings of workers.
pub(super) const SETTINGS_PARTITION: PartitionId = PartitionId::MAX; // F-21

const KIND_BEGIN: u8 = 0; // F-21
const KIND_BASE: u8 = 1; // F-21
const KIND_DONE: u8 = 2; // F-21
const KIND_TAKEN: u8 = 3; // F-21
const KIND_DELAYED: u8 = 4; // F-21
const KIND_PARKED: u8 = 5; // F-51
const KIND_UNPARKED: u8 = 6; // F-51
const KIND_SCANNED: u8 = 7; // F-51
const KIND_CLAIMED: u8 = 8; // F-51
const KIND_REWIND: u8 = 9; // F-51
const KIND_UNCLAIMED: u8 = 10; // F-51
const KIND_NAMED: u8 = 11; // F-74
const KIND_FAILED: u8 = 12; // F-74
const KIND_PAUSED: u8 = 13; // F-74
const KIND_DYING: u8 = 14; // F-81
const KIND_ENDED: u8 = 15; // F-81
const KIND_FORMER_ID: u8 = 16; // F-81
const KIND_DEAD: u8 = 17; // F-81
const KIND_NOT_DEAD: u8 = 18; // F-81
const KIND_UNTRACKED: u8 = 19; // F-81
const KIND_OFFERED: u8 = 20; // F-87
const KIND_RETIRED: u8 = 21; // F-88

/// Size in bytes of the largest encoded `StateUpdate` without a text: a parked job.
const UPDATE_LEN_MAX: usize = 41;
/// The size at which a stored record ends although it has room for more updates. Only texts make it that large.
const VALUE_BYTES_MAX: usize = 48 << 10;

/// The most jobs in one `StateUpdate::Offered`, each of which takes memory.
const OFFERED_MAX: u64 = 1 << 16; // F-87

const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("it is not a valid queue state record");

/// Maximum number of `StateUpdate`s in one stored record, which keeps the record far below the message size limit.
pub(in crate::queue) const UPDATES_PER_RECORD: usize = 1024;

/// The record key in the internal topic that stores queue state. It identifies one partition of one queue.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Key {
    pub(crate) queue: String,
    pub(crate) topic: TopicId,
    pub(crate) partition: PartitionId,
}

impl Key {
    /// Returns the key of the row that describes the queue as a whole (F-74).
    pub(crate) fn of_queue(queue: &str) -> Self {
        Self { queue: queue.into(), topic: TopicId(0), partition: 0 }
    }

    pub(crate) fn is_of_queue(&self) -> bool {
        self.topic == TopicId(0)
    }

    pub(crate) fn is_of_settings(&self) -> bool {
        self.partition == SETTINGS_PARTITION
    }

    /// Returns the queue that the row belongs to. The key of a row with worker settings also names a dead-letter topic.
    pub(crate) fn queue_name(&self) -> &str {
        let of_settings = self.queue.rsplit_once('/').filter(|_| self.is_of_settings());
        of_settings.map_or(&self.queue, |(queue, _)| queue)
    }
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
    /// The job is parked with this entry, which replaces any earlier one.
    Parked(ParkedJob),
    /// The parked job at this offset is finished.
    Unparked(Offset),
    /// The job options of all records before this offset have been applied.
    Scanned(Offset),
    /// A job of this partition, whose offset is unknown, has this ID.
    Claimed(JobId),
    /// The job with this ID was purged or cancelled, so the ID is free again.
    Unclaimed(JobId),
    /// Discards the partition's state like `Begin(0)`, but keeps the parked jobs before this offset that have a copy.
    Rewind(Offset),
    /// As `Claimed`, with the job's offset.
    Named(Claim),
    /// The last delivery of the parked job at this offset has failed like this.
    Failed(Offset, Failure),
    /// The queue delivers no jobs, or delivers them again.
    Paused(bool),
    /// The jobs in this range, parked or not, have finished like this.
    Ended(Range<Offset>, Ending),
    /// A finished job had this ID, which is free again.
    FormerId(Claim),
    /// A job is dead, and has its letter in this partition.
    Dead(DeadJob),
    /// The entries of the dead jobs with these letters end.
    NotDead(Range<Offset>),
    /// No letter outside this range counts without an entry.
    Untracked(Range<Offset>),
    /// The running deliveries of the jobs in this range have gone to another process.
    Offered(Range<Offset>, Offer),
    /// The changelog is about to be deleted, and must not be written again.
    Retired,
}

impl StateUpdate {
    /// Returns the updates that store `offers`, with one for each run of equal ones.
    pub(crate) fn offered(offers: impl IntoIterator<Item = (Offset, Offer)>) -> Vec<Self> {
        let mut updates = Vec::new();
        for (offset, offer) in offers {
            match updates.last_mut() {
                Some(Self::Offered(jobs, last))
                    if (jobs.end, *last) == (offset, offer) && jobs.end - jobs.start < OFFERED_MAX =>
                {
                    jobs.end += 1;
                }
                _ => updates.push(Self::Offered(offset..offset + 1, offer)),
            }
        }
        updates
    }

    /// Returns the update that stores `claim`.
    pub(crate) fn claim(claim: Claim) -> Self {
        if claim.offset.is_some() { Self::Named(claim) } else { Self::Claimed(claim.id) }
    }

    /// Returns the update that finishes `jobs` that are not parked, with their `ending` unless they were lost.
    pub(crate) fn done(jobs: Range<Offset>, ending: Option<Ending>) -> Self {
        match ending {
            Some(ending) => Self::Ended(jobs, ending),
            None => Self::Done(jobs),
        }
    }
}

/// A job's delivery count and its pending retry delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Attempts {
    pub(crate) deliveries: u32,
    pub(crate) retry_delay: Option<RetryDelay>,
}

/// The stored acks and delivery counts of one queue partition: the result of merging all its `StateUpdate`s.
/// It does not know the parked jobs, which may also be before `base`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PersistedState {
    /// All jobs before this offset are finished or parked.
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

    /// Returns whether no job from `offset` on is known to be delivered or finished.
    pub(crate) fn is_fresh_from(&self, offset: Offset) -> bool {
        offset >= self.base && self.done.first_from(offset).is_none() && self.attempts.range(offset..).next().is_none()
    }

    /// Returns a job's delivery count and retry delay, or `None` if it was never delivered or is finished.
    pub(crate) fn attempts(&self, offset: Offset) -> Option<Attempts> {
        self.attempts.get(&offset).copied()
    }

    /// Returns the jobs at `offsets` that have a delivery count, each with that count.
    pub(crate) fn deliveries_in(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Offset, u32)> {
        self.attempts.range(offsets).map(|(offset, attempts)| (*offset, attempts.deliveries))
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
            StateUpdate::Rewind(_) => *self = Self::default(),
            StateUpdate::Base(offset) => self.advance_base(*offset),
            StateUpdate::Done(range) | StateUpdate::Ended(range, _) => self.add_done(range.clone()),
            StateUpdate::Unparked(offset) => self.add_done(*offset..offset.saturating_add(1)),
            StateUpdate::Tried(offset, tries) if !self.is_done(*offset) => self.add_tries(*offset, *tries),
            StateUpdate::Parked(job) => {
                self.attempts.remove(&job.offset);
                // A redrive brings back a finished job.
                self.done.remove(job.offset);
            }
            _ => {}
        }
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

    fn add_done(&mut self, range: Range<Offset>) {
        if range.start <= self.base {
            return self.advance_base(range.end);
        }
        self.attempts.extract_if(range.clone(), |_, _| true).for_each(drop);
        self.done.insert(range);
    }

    /// Advances `base` to the first unfinished offset from `offset` on, and drops what is stored about earlier jobs.
    fn advance_base(&mut self, offset: Offset) {
        let base = self.base.max(offset);
        let base = self.done.end_of(base).unwrap_or(base);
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
    let mut notes = notes.iter();
    std::iter::from_fn(move || {
        let mut bytes = Vec::with_capacity(2 + UPDATE_LEN_MAX * notes.len().min(UPDATES_PER_RECORD));
        bytes.extend_from_slice(&VALUE_VERSION_PLAIN.to_le_bytes());
        for note in notes.by_ref().take(UPDATES_PER_RECORD) {
            if matches!(note, StateUpdate::Offered(..) | StateUpdate::Retired) {
                bytes[..2].copy_from_slice(&VALUE_VERSION.to_le_bytes());
            }
            encode_note(note, &mut bytes);
            if bytes.len() >= VALUE_BYTES_MAX {
                break;
            }
        }
        (bytes.len() > 2).then_some(bytes)
    })
}

fn encode_note(note: &StateUpdate, bytes: &mut Vec<u8>) {
    let mut put = |kind: u8, first: u64, rest: &[&[u8]]| {
        bytes.push(kind);
        bytes.extend_from_slice(&first.to_le_bytes());
        rest.iter().for_each(|field| bytes.extend_from_slice(field));
    };
    match note {
        StateUpdate::Begin(offset) => put(KIND_BEGIN, *offset, &[]),
        StateUpdate::Base(offset) => put(KIND_BASE, *offset, &[]),
        StateUpdate::Done(range) => put(KIND_DONE, range.start, &[&range.end.to_le_bytes()]),
        StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: None }) => {
            put(KIND_TAKEN, *offset, &[&deliveries.to_le_bytes()]);
        }
        StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: Some(RetryDelay { not_before, delay_ms }) }) => {
            let rest: [&[u8]; _] = [&deliveries.to_le_bytes(), &not_before.0.to_le_bytes(), &delay_ms.to_le_bytes()];
            put(KIND_DELAYED, *offset, &rest);
        }
        StateUpdate::Parked(job) => {
            let (position, chunks) = job.copy().map_or((0, 0), |copy| (copy.position, copy.chunks));
            let rest: [&[u8]; _] = [
                &job.deliveries.to_le_bytes(),
                &job.wait.not_before.0.to_le_bytes(),
                &job.wait.delay_ms.to_le_bytes(),
                &[job.priority.cast_unsigned(), u8::from(job.is_delivered)],
                &position.to_le_bytes(),
                &chunks.to_le_bytes(),
            ];
            put(KIND_PARKED, job.offset, &rest);
        }
        StateUpdate::Unparked(offset) => put(KIND_UNPARKED, *offset, &[]),
        StateUpdate::Scanned(offset) => put(KIND_SCANNED, *offset, &[]),
        StateUpdate::Claimed(JobId { hash, sent, until }) | StateUpdate::Unclaimed(JobId { hash, sent, until }) => {
            let kind = if matches!(note, StateUpdate::Claimed(_)) { KIND_CLAIMED } else { KIND_UNCLAIMED };
            put(kind, hash.0, &[&hash.1.to_le_bytes(), &sent.0.to_le_bytes(), &until.0.to_le_bytes()]);
        }
        StateUpdate::Rewind(offset) => put(KIND_REWIND, *offset, &[]),
        StateUpdate::Named(claim) | StateUpdate::FormerId(claim) => {
            let Claim { id: JobId { hash, sent, until }, offset, until_finished } = claim;
            let kind = if matches!(note, StateUpdate::Named(_)) { KIND_NAMED } else { KIND_FORMER_ID };
            let id: [&[u8]; _] =
                [&hash.0.to_le_bytes(), &hash.1.to_le_bytes(), &sent.0.to_le_bytes(), &until.0.to_le_bytes()];
            put(kind, offset.unwrap_or(Offset::MAX), &id);
            bytes.push(u8::from(*until_finished));
        }
        StateUpdate::Failed(offset, Failure { verdict, error, letter_from }) => {
            let verdict = verdict.map_or(0, |reason| reason as u8);
            let text = error.as_deref().unwrap_or_default();
            let len = if error.is_some() { text.len() as u16 } else { u16::MAX };
            let kind = if letter_from.is_some() { KIND_DYING } else { KIND_FAILED };
            put(kind, *offset, &[&[verdict], &len.to_le_bytes(), text.as_bytes()]);
            if let Some(LetterPlace { topic, partition, offset }) = letter_from {
                bytes.extend([&topic.0.to_le_bytes()[..], &partition.to_le_bytes(), &offset.to_le_bytes()].concat());
            }
        }
        StateUpdate::Paused(is_paused) => put(KIND_PAUSED, u64::from(*is_paused), &[]),
        StateUpdate::Ended(jobs, Ending { outcome, minute }) => {
            put(KIND_ENDED, jobs.start, &[&jobs.end.to_le_bytes(), &[*outcome as u8], &minute.to_le_bytes()]);
        }
        StateUpdate::Dead(job) => {
            put(KIND_DEAD, job.letter, &[job.hashes.map(u32::to_le_bytes).as_flattened(), &job.topic.to_le_bytes()])
        }
        StateUpdate::NotDead(letters) => put(KIND_NOT_DEAD, letters.start, &[&letters.end.to_le_bytes()]),
        StateUpdate::Untracked(letters) => put(KIND_UNTRACKED, letters.start, &[&letters.end.to_le_bytes()]),
        StateUpdate::Retired => put(KIND_RETIRED, 0, &[]),
        StateUpdate::Offered(jobs, Offer { take, delivery }) => {
            put(KIND_OFFERED, jobs.start, &[&jobs.end.to_le_bytes(), &take.0.to_le_bytes(), &delivery.to_le_bytes()]);
        }
    }
}

pub(crate) fn decode_key(bytes: &[u8]) -> Result<Key, RecordDecodeError> {
    let mut reader = after_version(bytes, KEY_VERSION, MALFORMED)?;
    let (topic, partition) = reader.u128().map(TopicId).zip(reader.u32()).ok_or(MALFORMED)?;
    Ok(Key { queue: reader.rest_text().ok_or(MALFORMED)?.to_owned(), topic, partition })
}

pub(crate) fn decode_value(bytes: &[u8]) -> Result<Vec<StateUpdate>, RecordDecodeError> {
    let earlier = (1..VALUE_VERSION).find_map(|version| after_version(bytes, version, MALFORMED).ok());
    let mut reader = earlier.map_or_else(|| after_version(bytes, VALUE_VERSION, MALFORMED), Ok)?;
    let mut notes = Vec::new();
    while !reader.is_empty() {
        notes.push(decode_note(&mut reader).ok_or(MALFORMED)?);
    }
    Ok(notes)
}

fn decode_note(reader: &mut ByteReader<'_>) -> Option<StateUpdate> {
    let kind = reader.u8()?;
    let offset = reader.u64()?;
    Some(match kind {
        KIND_BEGIN => StateUpdate::Begin(offset),
        KIND_BASE => StateUpdate::Base(offset),
        KIND_DONE => StateUpdate::Done(offset..reader.u64().filter(|end| offset < *end)?),
        KIND_TAKEN => StateUpdate::Tried(offset, Attempts { deliveries: reader.u32()?, retry_delay: None }),
        KIND_DELAYED => {
            let deliveries = reader.u32()?;
            let not_before = Timestamp(reader.i64()?);
            let delay_ms = reader.u64()?;
            StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: Some(RetryDelay { not_before, delay_ms }) })
        }
        KIND_PARKED => {
            let deliveries = reader.u32()?;
            let not_before = Timestamp(reader.i64()?);
            let delay_ms = reader.u64()?;
            let mut job = ParkedJob::new(offset, reader.u8()?.cast_signed(), RetryDelay { not_before, delay_ms });
            (job.deliveries, job.is_delivered) = (deliveries, reader.u8()? != 0);
            StateUpdate::Parked(job.with_copy(StoredCopy { position: reader.u64()?, chunks: reader.u16()? }))
        }
        KIND_UNPARKED => StateUpdate::Unparked(offset),
        KIND_SCANNED => StateUpdate::Scanned(offset),
        KIND_CLAIMED | KIND_UNCLAIMED => {
            let hash = (offset, reader.u32()?);
            let id = JobId { hash, sent: Timestamp(reader.i64()?), until: Timestamp(reader.i64()?) };
            if kind == KIND_CLAIMED { StateUpdate::Claimed(id) } else { StateUpdate::Unclaimed(id) }
        }
        KIND_REWIND => StateUpdate::Rewind(offset),
        KIND_NAMED | KIND_FORMER_ID => {
            let id = JobId {
                hash: (reader.u64()?, reader.u32()?),
                sent: Timestamp(reader.i64()?),
                until: Timestamp(reader.i64()?),
            };
            let claim = Claim { id, offset: Some(offset), until_finished: reader.u8()? != 0 };
            if kind == KIND_NAMED { StateUpdate::Named(claim) } else { StateUpdate::FormerId(claim) }
        }
        KIND_FAILED | KIND_DYING => {
            let verdict = match reader.u8()? {
                0 => None,
                number => Some(Reason::from_number(number)?),
            };
            let error = match reader.u16()? {
                u16::MAX => None,
                len => Some(reader.text(len.into())?.into()),
            };
            let letter_from = match kind {
                KIND_FAILED => None,
                _ => Some(LetterPlace {
                    topic: TopicId(reader.u128()?),
                    partition: reader.u32()?,
                    offset: reader.u64()?,
                }),
            };
            StateUpdate::Failed(offset, Failure { verdict, error, letter_from })
        }
        KIND_PAUSED => StateUpdate::Paused(offset != 0),
        KIND_ENDED => {
            let jobs = offset..reader.u64().filter(|end| offset < *end)?;
            let outcome = *JobOutcome::ALL.get(usize::from(reader.u8()?.checked_sub(1)?))?;
            StateUpdate::Ended(jobs, Ending { outcome, minute: reader.u32()? })
        }
        KIND_DEAD => {
            StateUpdate::Dead(DeadJob { letter: offset, hashes: [reader.u32()?, reader.u32()?], topic: reader.u32()? })
        }
        KIND_NOT_DEAD => StateUpdate::NotDead(offset..reader.u64()?),
        KIND_UNTRACKED => StateUpdate::Untracked(offset..reader.u64()?),
        KIND_RETIRED => StateUpdate::Retired,
        KIND_OFFERED => {
            let end = reader.u64().filter(|end| offset < *end && end - offset <= OFFERED_MAX)?;
            StateUpdate::Offered(offset..end, Offer { take: TakeId(reader.u64()?), delivery: reader.u32()? })
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::time::Duration;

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
                    other => unreachable!("{other:?} is not generated"),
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
            let saved = saved(&notes);
            let naive = Naive::of(&notes);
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
            &[4, 0][..],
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
        assert_eq!(decode_value(&[6, 0]), Err(RecordDecodeError::Version { found: 6, supported: 5 }));
        assert_eq!(decode_value(&[1, 0, 20, 0, 0, 0, 0, 0, 0, 0, 0]), Err(MALFORMED));
    }

    #[test]
    fn parking_updates_match_documented_format() {
        // F-51
        let mut job = ParkedJob::new(1, -2, RetryDelay { not_before: Timestamp(3), delay_ms: 4 });
        job.deliveries = 5;
        job.is_delivered = true;
        let notes = [
            StateUpdate::Parked(job.with_copy(StoredCopy { position: 6, chunks: 7 })),
            StateUpdate::Unparked(8),
            StateUpdate::Scanned(9),
            StateUpdate::Claimed(JobId { hash: (10, 11), sent: Timestamp(12), until: Timestamp(13) }),
            StateUpdate::Rewind(14),
            StateUpdate::Unclaimed(JobId { hash: (10, 11), sent: Timestamp(12), until: Timestamp(13) }),
        ];
        let number = |n: u64| n.to_le_bytes();
        let parked = [&[5][..], &number(1), &[5, 0, 0, 0], &number(3), &number(4), &[0xfe, 1], &number(6), &[7, 0]];
        let id = [&number(10)[..], &[11, 0, 0, 0], &number(12), &number(13)].concat();
        let expected = [
            &[4, 0][..],
            &parked.concat(),
            &[6],
            &number(8),
            &[7],
            &number(9),
            &[8],
            &id,
            &[9],
            &number(14),
            &[10],
            &id,
        ];
        assert_eq!(Vec::from_iter(encode_values(&notes)), [expected.concat()]);
        assert_eq!(decode_value(&expected.concat()), Ok(notes.to_vec()));
    }

    #[test]
    fn steering_updates_match_documented_format() {
        // F-74
        let id = JobId { hash: (2, 3), sent: Timestamp(4), until: Timestamp(5) };
        let notes = [
            StateUpdate::Named(Claim { id, offset: Some(1), until_finished: true }),
            StateUpdate::Failed(6, Failure::new(Some(Reason::StateLimit), Some("é"), 2)),
            StateUpdate::Failed(7, Failure::new(None, Some("too long"), 2)),
            StateUpdate::Failed(8, Failure::default()),
            StateUpdate::Paused(true),
        ];
        let number = |n: u64| n.to_le_bytes();
        let named = [&[11][..], &number(1), &number(2), &[3, 0, 0, 0], &number(4), &number(5), &[1]].concat();
        let failed = [(6, &[8, 2, 0, 0xc3, 0xa9][..]), (7, &[0, 0, 0]), (8, &[0, 0xff, 0xff])];
        let failed = failed.map(|(offset, rest)| [&[12][..], &number(offset), rest].concat()).concat();
        let expected = [&[4, 0][..], &named, &failed, &[13], &number(1)].concat();
        assert_eq!(decode_value(&expected), Ok(notes.to_vec()));
        assert_eq!(Vec::from_iter(encode_values(&notes)), [expected]);
    }

    #[test]
    fn updates_of_version_5_match_documented_format() {
        // F-87
        let offer = |take| Offer { take: TakeId(take), delivery: 3 };
        let notes = StateUpdate::offered([(1, offer(7)), (2, offer(7)), (3, offer(8))]);
        let entry =
            |numbers: [u64; 3]| [&[20][..], numbers.map(u64::to_le_bytes).as_flattened(), &[3, 0, 0, 0]].concat();
        let expected = [vec![5, 0], entry([1, 3, 7]), entry([3, 4, 8])].concat();
        assert_eq!(decode_value(&expected), Ok(notes.clone()));
        assert_eq!(Vec::from_iter(encode_values(&notes)), [expected]);
        assert_eq!(decode_value(&[vec![5, 0], entry([0, 65_537, 7])].concat()), Err(MALFORMED));
        // F-88
        let retired = [&[5, 0, 21][..], &[0; 8]].concat();
        assert_eq!(decode_value(&retired), Ok(vec![StateUpdate::Retired]));
        assert_eq!(Vec::from_iter(encode_values(&[StateUpdate::Retired])), [retired]);
    }

    #[test]
    fn outcome_updates_match_documented_format() {
        // F-81. The hashes are zlib's CRC-32 of "t:1:2", and the standard check value.
        let letter_from = Some(LetterPlace { topic: TopicId(2), partition: 3, offset: 4 });
        let id = JobId { hash: (2, 3), sent: Timestamp(4), until: Timestamp(5) };
        let notes = [
            StateUpdate::Failed(1, Failure { verdict: Some(Reason::Rejected), error: None, letter_from }),
            StateUpdate::Ended(1..2, Ending::new(JobOutcome::Duplicate, Timestamp(240_000))),
            StateUpdate::FormerId(Claim { id, offset: Some(1), until_finished: true }),
            StateUpdate::Dead(DeadJob { topic: 7, ..DeadJob::new(1, ("t", 1, 2), Some(b"123456789")) }),
            StateUpdate::NotDead(1..2),
            StateUpdate::Untracked(1..2),
        ];
        let number = |n: u64| n.to_le_bytes();
        let rests = [
            [&[1, 0xff, 0xff][..], &2_u128.to_le_bytes(), &[3, 0, 0, 0], &number(4)].concat(),
            [&number(2)[..], &[3, 4, 0, 0, 0]].concat(),
            [&number(2)[..], &[3, 0, 0, 0], &number(4), &number(5), &[1]].concat(),
            [0x9d31_a989, 0xcbf4_3926, 7].map(u32::to_le_bytes).concat(),
            number(2).into(),
            number(2).into(),
        ];
        for ((note, rest), kind) in notes.into_iter().zip(rests).zip(14..) {
            let expected = [&[4, 0, kind][..], &number(1), &rest].concat();
            assert_eq!(decode_value(&expected), Ok(vec![note.clone()]));
            assert_eq!(Vec::from_iter(encode_values(&[note])), [expected]);
        }
    }

    #[test]
    fn long_errors_are_spread_over_records() {
        let notes = vec![StateUpdate::Failed(0, Failure::new(None, Some(&"x".repeat(5000)), usize::MAX)); 1000];
        let values = Vec::from_iter(encode_values(&notes));
        assert!(values.iter().all(|value| value.len() < 50 << 10));
        assert_eq!(Vec::from_iter(values.iter().flat_map(|value| decode_value(value).expect("as written"))), notes);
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
