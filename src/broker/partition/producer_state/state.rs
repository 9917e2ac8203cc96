//! The last batches of each producer, and the verdict on the next one.
//!
//! The rules are Kafka's (`ProducerAppendInfo`, `ProducerStateEntry`), in this order:
//! 1. a producer's batch has an epoch and a sequence, and a number for each offset;
//! 2. it is a duplicate if it has the epoch and the sequences of one of the last five: nothing is appended;
//! 3. an epoch older than the last one is refused: another has taken the producer's place;
//! 4. a new epoch begins with sequence 0;
//! 5. otherwise it follows the last batch, where 0 follows `i32::MAX`;
//! 6. of a producer that is not known, any sequence is accepted: what was known of it may have expired.
//!
//! One rule is ours: the records of a *named* producer carry its user's own numbers, which only rise (see
//! [`SEQUENCE_HEADER`]). They outlive epochs, and are never forgotten.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

pub use crate::batch::numbering::SEQUENCE_HEADER;
use crate::batch::numbering::numbers;
pub(crate) use crate::batch::numbering::{NAMED, number_of};
use crate::batch::{BatchError, BatchView};
use crate::broker::partition::producer_state::transactions::OpenTransactions;
use crate::common::error::Error;
use crate::common::types::{Offset, Timestamp, TopicPartition};

/// Batches of a producer that are known again when they come again: as many as Kafka's clients have on their way.
pub(crate) const BATCHES_KEPT: usize = 5;
/// How long a producer without a name is remembered after its last batch (Kafka's `producer.id.expiration.ms`).
const EXPIRATION: Duration = Duration::from_secs(86_400);
/// Producers without a name that a partition remembers. With more, those that were silent longest are forgotten.
const ANONYMOUS_MAX: usize = 10_000;
/// How many are forgotten at once, so that looking for them is seldom.
const FORGOTTEN_AT_ONCE: usize = ANONYMOUS_MAX / 10;

/// What a batch says of its producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Claim {
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    /// The sequences of its first and last record.
    pub(crate) first: i32,
    pub(crate) last: i32,
    /// The numbers that a named producer's user gave to its first and last record.
    pub(crate) numbers: Option<(u64, u64)>,
}

/// What is to be done with a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// It is new, and follows.
    Append,
    /// It is in the log already, from this offset on.
    Duplicate { base_offset: Offset },
}

/// Why a batch is not appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refusal {
    /// It does not follow.
    OutOfOrder { expected: u64, found: u64 },
    /// Its producer was replaced.
    Fenced { current: i16 },
    /// It contradicts itself.
    Invalid(&'static str),
}

/// How a producer stands in a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Standing {
    /// The sequence of its next batch.
    pub(crate) next: i32,
    /// The highest of the numbers that its user gave.
    pub(crate) last_number: Option<u64>,
    /// The offset behind its last batch.
    pub(crate) end: Offset,
    /// Where the last batches of its epoch begin, in order.
    pub(crate) recent: Vec<Offset>,
}

/// All producers of one partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProducerStates {
    pub(crate) entries: BTreeMap<i64, Entry>,
    /// Where other hosts have the partition too.
    pub(crate) transactions: OpenTransactions,
}

/// One producer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) epoch: i16,
    /// The last batches of the epoch, in order: no more than [`BATCHES_KEPT`].
    pub(crate) batches: Vec<KnownBatch>,
    /// When the last one came.
    pub(crate) seen: Timestamp,
    /// The offset behind the last one, whatever its epoch.
    pub(crate) end: Offset,
    /// The highest number that the user of a named producer gave, whatever the epoch.
    pub(crate) last_number: Option<u64>,
}

/// A batch that would be known again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KnownBatch {
    pub(crate) first: i32,
    pub(crate) last: i32,
    pub(crate) base_offset: Offset,
}

/// The sequence `by` behind another. 0 comes after `i32::MAX`.
pub(crate) fn sequence_after(sequence: i32, by: u32) -> i32 {
    let sum = i64::from(sequence) + i64::from(by);
    i32::try_from(sum % (i64::from(i32::MAX) + 1)).expect("the remainder is below 2^31")
}

impl Claim {
    /// What a batch says; `None` for one without a producer.
    ///
    /// # Errors
    /// [`BatchError`] for bytes that are no batch.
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
        }))
    }

    /// A batch of a client, before anything else: what compaction may make of a batch a client may not send.
    pub(crate) fn check(&self, batch: &BatchView<'_>) -> Result<(), Refusal> {
        let header = batch.header();
        if self.epoch < 0 || self.first < 0 {
            return Err(Refusal::Invalid("it has a producer id, so its epoch and base sequence must not be negative"));
        }
        if u64::from(header.records_count) != u64::from(header.last_offset_delta.unsigned_abs()) + 1 {
            return Err(Refusal::Invalid("it must have as many records as offsets"));
        }
        if self.producer_id >= NAMED && self.numbers.is_none() {
            return Err(Refusal::Invalid("it is a named producer's, so its records must be numbered"));
        }
        Ok(())
    }
}

impl Refusal {
    /// In words, with the place.
    pub(crate) fn into_error(self, partition: &TopicPartition, claim: &Claim) -> Error {
        let Claim { producer_id, epoch, .. } = *claim;
        match self {
            Self::OutOfOrder { expected, found } => {
                Error::OutOfOrderSequence { partition: partition.clone(), producer_id, expected, found }
            }
            Self::Fenced { current } => Error::ProducerFenced { producer_id, epoch, current },
            Self::Invalid(reason) => {
                let what = format!("a batch of producer {producer_id} for {partition} is refused: {reason}");
                Error::InvalidRecord { what }
            }
        }
    }
}

impl ProducerStates {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.transactions == OpenTransactions::default()
    }

    /// What is to be done with the next batch.
    ///
    /// # Errors
    /// [`Refusal`], by the rules above.
    pub(crate) fn check(&self, claim: &Claim, now: Timestamp) -> Result<Verdict, Refusal> {
        let Some(entry) = self.known(claim.producer_id, now) else { return Ok(Verdict::Append) };
        if seeded_bug!("idempotence_no_dedup") {
            return Ok(Verdict::Append);
        }
        if let Some(base_offset) = entry.find(claim) {
            return Ok(Verdict::Duplicate { base_offset });
        }
        if claim.epoch < entry.epoch {
            return Err(Refusal::Fenced { current: entry.epoch });
        }
        let expected = if claim.epoch == entry.epoch { entry.next() } else { 0 };
        if claim.first != expected {
            let word = |sequence: i32| u64::from(sequence.unsigned_abs());
            return Err(Refusal::OutOfOrder { expected: word(expected), found: word(claim.first) });
        }
        match (claim.numbers, entry.last_number) {
            (Some((first, _)), Some(last)) if first <= last => {
                Err(Refusal::OutOfOrder { expected: last.saturating_add(1), found: first })
            }
            _ => Ok(Verdict::Append),
        }
    }

    /// A batch is in the log: checked before if it was sent here, taken as it is if it was found there.
    pub(crate) fn apply(&mut self, claim: &Claim, offsets: Range<Offset>, now: Timestamp) {
        let is_new = !self.entries.contains_key(&claim.producer_id);
        if is_new && claim.producer_id < NAMED && self.entries.len() >= ANONYMOUS_MAX {
            self.make_room(now);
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
    }

    /// From now on only this epoch of a producer is taken, or a later one.
    pub(crate) fn raise(&mut self, producer_id: i64, epoch: i16, now: Timestamp) {
        let entry = self.entries.entry(producer_id).or_insert_with(|| Entry { epoch, seen: now, ..Entry::default() });
        if entry.epoch < epoch {
            entry.epoch = epoch;
            entry.batches.clear();
        }
    }

    /// How a named producer stands that has had these ids, the last of them now.
    ///
    /// # Errors
    /// The present epoch, if its own has passed.
    pub(crate) fn standing(&self, ids: &[i64], epoch: i16) -> Result<Standing, i16> {
        let mut standing = Standing::default();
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

    /// Forgets those whose time is up.
    pub(crate) fn expire(&mut self, now: Timestamp) {
        self.entries.retain(|id, entry| !is_expired(*id, entry, now));
    }

    /// Forgets producers without a name, if there are as many as there may be.
    fn make_room(&mut self, now: Timestamp) {
        self.expire(now);
        let mut oldest: Vec<_> = self.entries.range(..NAMED).map(|(id, entry)| (entry.seen, *id)).collect();
        if oldest.len() < ANONYMOUS_MAX {
            return;
        }
        oldest.sort_unstable();
        for (_, id) in &oldest[..FORGOTTEN_AT_ONCE] {
            self.entries.remove(id);
        }
    }

    fn known(&self, producer_id: i64, now: Timestamp) -> Option<&Entry> {
        self.entries.get(&producer_id).filter(|entry| !is_expired(producer_id, entry, now))
    }
}

/// Whether a producer was silent for too long. One with a name is not forgotten: its user may come back after a year.
fn is_expired(producer_id: i64, entry: &Entry, now: Timestamp) -> bool {
    // A clock that jumps back makes nobody older.
    producer_id < NAMED && now.0.saturating_sub(entry.seen.0) >= EXPIRATION.as_millis() as i64
}

impl Entry {
    /// The batch among the last that has the same epoch and sequences.
    fn find(&self, claim: &Claim) -> Option<Offset> {
        let is_it = |batch: &&KnownBatch| (batch.first, batch.last) == (claim.first, claim.last);
        let found = self.batches.iter().find(is_it).filter(|_| claim.epoch == self.epoch)?;
        Some(found.base_offset)
    }

    /// The sequence that follows in this epoch.
    fn next(&self) -> i32 {
        self.batches.last().map_or(0, |batch| sequence_after(batch.last, 1))
    }
}

#[cfg(test)]
mod tests {
    // A duplicate that is appended, or a new batch that is taken for one: the one is charged twice, the other lost.

    use proptest::prelude::*;

    use super::*;
    use crate::batch::{BatchBuilder, ProducerStamp};
    use crate::common::record::{Header, Record};

    const NOW: Timestamp = Timestamp(1_000_000_000_000);
    const DAY: i64 = 86_400_000;

    fn claim(producer_id: i64, epoch: i16, first: i32, count: u32) -> Claim {
        Claim { producer_id, epoch, first, last: sequence_after(first, count - 1), numbers: None }
    }

    /// Checks a batch, appends it at `*end` if that is the verdict, and says the verdict.
    fn send(states: &mut ProducerStates, end: &mut Offset, claim: Claim, now: Timestamp) -> Result<Verdict, Refusal> {
        let verdict = states.check(&claim, now)?;
        if verdict == Verdict::Append {
            let count = u64::from((claim.last.wrapping_sub(claim.first) & i32::MAX).unsigned_abs()) + 1;
            states.apply(&claim, *end..*end + count, now);
            *end += count;
        }
        Ok(verdict)
    }

    #[test]
    fn the_last_five_batches_are_known_again_with_their_first_offset_and_the_sixth_is_out_of_order() {
        let (mut states, mut end) = (ProducerStates::default(), 100);
        for first in [0, 10, 20, 30, 40, 50] {
            assert_eq!(send(&mut states, &mut end, claim(7, 0, first, 10), NOW), Ok(Verdict::Append));
        }
        for (first, base_offset) in [(10, 110), (20, 120), (30, 130), (40, 140), (50, 150)] {
            assert_eq!(states.check(&claim(7, 0, first, 10), NOW), Ok(Verdict::Duplicate { base_offset }));
        }
        for (first, count) in [(0, 10), (50, 9), (51, 9), (61, 1), (70, 1)] {
            let found = first as u64;
            let refusal = Refusal::OutOfOrder { expected: 60, found };
            assert_eq!(states.check(&claim(7, 0, first, count), NOW), Err(refusal), "{first} and {count}");
        }
    }

    #[test]
    fn an_old_epoch_is_fenced_and_a_new_one_begins_at_zero() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        send(&mut states, &mut end, claim(7, 3, 0, 5), NOW).expect("the first");
        assert_eq!(states.check(&claim(7, 2, 5, 1), NOW), Err(Refusal::Fenced { current: 3 }));
        assert_eq!(states.check(&claim(7, 4, 5, 1), NOW), Err(Refusal::OutOfOrder { expected: 0, found: 5 }));
        assert_eq!(send(&mut states, &mut end, claim(7, 4, 0, 5), NOW), Ok(Verdict::Append));
        // The same sequences as a batch of the epoch before, which is over.
        assert_eq!(states.check(&claim(7, 3, 0, 5), NOW), Err(Refusal::Fenced { current: 4 }));
        states.raise(7, 6, NOW);
        assert_eq!(states.check(&claim(7, 4, 5, 1), NOW), Err(Refusal::Fenced { current: 6 }));
        assert_eq!(states.check(&claim(7, 6, 0, 1), NOW), Ok(Verdict::Append));
    }

    #[test]
    fn zero_comes_after_the_last_sequence() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        assert_eq!(sequence_after(i32::MAX, 1), 0);
        assert_eq!(sequence_after(i32::MAX - 1, 5), 3);
        send(&mut states, &mut end, claim(7, 0, i32::MAX - 2, 2), NOW).expect("of an unknown producer any");
        let over = claim(7, 0, i32::MAX, 3);
        assert_eq!((over.last, send(&mut states, &mut end, over, NOW)), (1, Ok(Verdict::Append)));
        assert_eq!(states.check(&over, NOW), Ok(Verdict::Duplicate { base_offset: 2 }));
        assert_eq!(send(&mut states, &mut end, claim(7, 0, 2, 1), NOW), Ok(Verdict::Append));
    }

    #[test]
    fn a_silent_producer_is_forgotten_after_a_day_but_not_one_with_a_name() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        for id in [7, NAMED] {
            send(&mut states, &mut end, claim(id, 0, 0, 5), NOW).expect("the first");
        }
        let later = |ms| Timestamp(NOW.0 + ms);
        assert!(matches!(states.check(&claim(7, 0, 9, 1), later(DAY - 1)), Err(Refusal::OutOfOrder { .. })));
        assert_eq!(states.check(&claim(7, 0, 9, 1), later(DAY)), Ok(Verdict::Append));
        assert!(states.check(&claim(7, 0, 9, 1), later(-DAY)).is_err(), "the clock was set back");
        assert!(matches!(states.check(&claim(NAMED, 0, 9, 1), later(100 * DAY)), Err(Refusal::OutOfOrder { .. })));
        states.expire(later(DAY));
        assert_eq!(states.entries.keys().copied().collect::<Vec<_>>(), [NAMED]);
    }

    #[test]
    fn with_too_many_producers_those_that_were_silent_longest_are_forgotten() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        send(&mut states, &mut end, claim(NAMED, 0, 0, 1), NOW).expect("a named one");
        for id in 0..=ANONYMOUS_MAX as i64 {
            send(&mut states, &mut end, claim(id, 0, 0, 1), Timestamp(NOW.0 + id)).expect("the first");
        }
        assert!(states.entries.len() <= ANONYMOUS_MAX + 1, "{} are remembered", states.entries.len());
        let is_known = |id| states.entries.contains_key(&id);
        assert!(is_known(NAMED) && !is_known(0) && is_known(ANONYMOUS_MAX as i64));
    }

    #[test]
    fn numbers_of_a_named_producer_rise_over_epochs_and_are_read_out_of_its_batches() {
        let (mut states, mut end) = (ProducerStates::default(), 0);
        let numbered = |epoch, first, numbers| Claim { numbers: Some(numbers), ..claim(NAMED, epoch, first, 2) };
        assert_eq!(send(&mut states, &mut end, numbered(0, 0, (4, 9)), NOW), Ok(Verdict::Append));
        states.raise(NAMED, 1, NOW);
        let standing = states.standing(&[NAMED], 1).expect("it is the present one");
        assert_eq!((standing.next, standing.last_number, standing.end), (0, Some(9), 2));
        assert_eq!(states.standing(&[NAMED], 0), Err(1));
        assert_eq!(states.standing(&[NAMED, NAMED + 1], 0).expect("a second id").last_number, Some(9));
        let refusal = Refusal::OutOfOrder { expected: 10, found: 9 };
        assert_eq!(states.check(&numbered(1, 0, (9, 11)), NOW), Err(refusal));
        assert_eq!(states.check(&numbered(1, 0, (10, 11)), NOW), Ok(Verdict::Append));
    }

    #[test]
    fn a_batch_says_who_sent_it_and_one_that_contradicts_itself_is_refused() {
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
            let claim = Claim::of(&batch).expect("readable");
            (claim, claim.map(|claim| claim.check(&batch)))
        };
        let stamp = ProducerStamp { id: 5, epoch: 2, base_sequence: i32::MAX };
        assert_eq!(of(&batch(ProducerStamp::NONE, false)), (None, None));
        let expected = Claim { producer_id: 5, epoch: 2, first: i32::MAX, last: 0, numbers: None };
        assert_eq!(of(&batch(stamp, true)), (Some(expected), Some(Ok(()))));
        let named = ProducerStamp { id: NAMED, ..stamp };
        assert_eq!(of(&batch(named, true)).0.and_then(|claim| claim.numbers), Some((7, 40)));
        for bytes in [
            batch(named, false),
            batch(ProducerStamp { epoch: -1, ..stamp }, true),
            batch(ProducerStamp { base_sequence: -1, ..stamp }, true),
        ] {
            assert!(matches!(of(&bytes).1, Some(Err(Refusal::Invalid(_)))), "{:?}", of(&bytes));
        }
    }

    /// Kafka's rules once more, on the plain list of all that was appended for one producer.
    fn judge(appended: &[(Claim, Offset)], raised: Option<i16>, next: &Claim) -> Result<Verdict, ()> {
        let last_epoch = appended.iter().map(|(claim, _)| claim.epoch).chain(raised).max();
        let Some(current) = last_epoch else { return Ok(Verdict::Append) };
        let of_epoch: Vec<_> = appended.iter().filter(|(claim, _)| claim.epoch == current).collect();
        let cached = &of_epoch[of_epoch.len().saturating_sub(5)..];
        if let Some((_, base_offset)) = cached.iter().find(|(claim, _)| claim == next) {
            return Ok(Verdict::Duplicate { base_offset: *base_offset });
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
        if follows { Ok(Verdict::Append) } else { Err(()) }
    }

    /// What was appended for a producer, and the epoch it was raised to.
    type List = (Vec<(Claim, Offset)>, Option<i16>);

    #[derive(Clone, Debug)]
    enum Step {
        /// What follows, or as far off as said; in the present epoch, or as far from it as said.
        Send {
            producer: i64,
            off: i32,
            epoch: i16,
            count: u32,
        },
        /// A batch that was sent before, that many ago.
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
        fn every_verdict_is_that_of_a_plain_list_of_all_batches(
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
                if verdict == Ok(Verdict::Append) {
                    list.push((next, base));
                }
            }
            // What is kept is what a walk over the log would find, but for epochs without batches.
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
