//! Carries the offsets of consumer groups from a topic to its copy.
//!
//! A copy has other offsets than its original. Each copied record has its original's offset in a header, so a binary
//! search of the copy finds the group's place. No table is stored, and the result is exact after any restart. Where the
//! search is in doubt, it errs towards an earlier offset: a consumer may repeat copied records, but skips none.
//! It does skip what other producers have written to the copy before that place.

use std::ops::Range;
use std::time::Duration;

use crate::broker::Broker;
use crate::clients::consumer::subscription::glob_matches;
use crate::common::config::Start;
use crate::common::error::Error;
use crate::common::record::RecordView;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicName, TopicPartition};
use crate::connect::kafka::remote::Remote;
use crate::connect::kafka::via::Hop;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::reader::read_range;
use crate::remote::client::error::ClientError;
use crate::remote::client::fetched::VisitError;
use crate::remote::client::place::Place;
use crate::wire::protocol::error_code;

/// The number of offsets in one read of a local log.
const LOCAL_READ: u64 = 64;

type Outcome<T> = Result<T, ConnectorError>;

/// One of the two brokers.
pub(super) trait Side {
    /// Returns the names of the consumer groups.
    fn groups(&mut self) -> Outcome<Vec<String>>;

    fn committed(&mut self, group: &str) -> Outcome<Vec<(TopicPartition, Offset)>>;

    /// Commits offsets. Returns `false` if the group has members, which then own its offsets.
    fn commit(&mut self, group: &str, offsets: &[(TopicPartition, Offset)]) -> Outcome<bool>;

    fn offsets(&mut self, partition: &TopicPartition) -> Outcome<Range<Offset>>;

    /// Visits some records from the start of `range` on, and returns the offset after them.
    fn read(
        &mut self,
        partition: &TopicPartition,
        range: Range<Offset>,
        visit: &mut dyn FnMut(RecordView<'_>),
    ) -> Outcome<Offset>;
}

impl Side for Broker {
    fn groups(&mut self) -> Outcome<Vec<String>> {
        Ok(Broker::groups(self)?.into_iter().filter(|it| !it.is_share_group).map(|it| it.group).collect())
    }

    fn committed(&mut self, group: &str) -> Outcome<Vec<(TopicPartition, Offset)>> {
        Ok(self.group(group).offsets()?.into_iter().map(|it| (it.partition, it.offset)).collect())
    }

    fn commit(&mut self, group: &str, offsets: &[(TopicPartition, Offset)]) -> Outcome<bool> {
        match self.group(group).set_offsets(offsets, "") {
            Err(Error::GroupInUse { .. } | Error::GroupNotEmpty { .. }) => Ok(false),
            committed => Ok(committed.map(|()| true)?),
        }
    }

    fn offsets(&mut self, partition: &TopicPartition) -> Outcome<Range<Offset>> {
        Ok(self.topic(partition.topic.as_str()).open()?.offsets(partition.partition)?)
    }

    fn read(
        &mut self,
        partition: &TopicPartition,
        range: Range<Offset>,
        visit: &mut dyn FnMut(RecordView<'_>),
    ) -> Outcome<Offset> {
        let end = range.end.min(range.start + LOCAL_READ);
        read_range(&self.topic(partition.topic.as_str()).open()?, partition.partition, range.start..end, visit)?;
        Ok(end)
    }
}

impl Side for Remote {
    fn groups(&mut self) -> Outcome<Vec<String>> {
        Ok(self.client.group_summaries()?.into_iter().filter(|it| it.kind == "consumer").map(|it| it.group).collect())
    }

    fn committed(&mut self, group: &str) -> Outcome<Vec<(TopicPartition, Offset)>> {
        Ok(self.retry(|client| client.committed(group))?)
    }

    fn commit(&mut self, group: &str, offsets: &[(TopicPartition, Offset)]) -> Outcome<bool> {
        match self.retry(|client| client.set_offsets(group, offsets)) {
            Err(error) if error.code() == Some(error_code::NON_EMPTY_GROUP) => Ok(false),
            committed => Ok(committed.map(|()| true)?),
        }
    }

    fn offsets(&mut self, partition: &TopicPartition) -> Outcome<Range<Offset>> {
        let mut offset = |at| {
            let all = self.retry(|client| client.offsets(&partition.topic, at))?;
            let missing = || ConnectorError::retry(format!("the remote partition {partition} does not exist"));
            all.get(partition.partition as usize).copied().ok_or_else(missing)
        };
        Ok(offset(Start::Earliest)?..offset(Start::Latest)?)
    }

    fn read(
        &mut self,
        partition: &TopicPartition,
        range: Range<Offset>,
        visit: &mut dyn FnMut(RecordView<'_>),
    ) -> Outcome<Offset> {
        let mut next = range.start;
        for fetched in self
            .client
            .fetch_partitions(&[(Place::named(partition.clone()), next)], Duration::ZERO)
            .into_iter()
            .flatten()
        {
            let mut fetched = fetched?;
            let mut visit = |record: RecordView<'_>, _| {
                range.contains(&record.offset()).then(|| visit(record));
                Ok(())
            };
            let explain = |(VisitError::Unreadable(error) | VisitError::Visitor(error))| error;
            while next < range.end && fetched.visit_batch::<ClientError>(&mut next, &mut visit).map_err(explain)? {}
        }
        match next > range.start {
            true => Ok(next),
            false => Err(ConnectorError::retry(format!("the remote partition {partition} has returned no records"))),
        }
    }
}

/// The place in a copy that corresponds to an offset in its original.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Translation {
    original: Offset,
    copy: Offset,
    /// The end of the copy, if more records could change the result.
    valid_up_to: Option<Offset>,
}

/// Finds the offset after the last copy of a record before `original`. `read` returns the offsets of some copies from
/// the start of a range on, each with that of its original, and the offset after what it has read.
fn translate(
    original: Offset,
    log: Range<Offset>,
    mut guess: Option<Offset>,
    mut read: impl FnMut(Range<Offset>) -> Outcome<(Vec<(Offset, Offset)>, Offset)>,
) -> Outcome<Translation> {
    let (mut rest, mut valid_up_to) = (log.clone(), Some(log.end));
    while !rest.is_empty() {
        let middle = guess.take().filter(|guess| rest.contains(guess)).unwrap_or(rest.start.midpoint(rest.end));
        // Other producers may have written to the topic too. Long runs of their records are crossed in growing strides.
        let (mut copies, mut at, mut stride) = (Vec::new(), middle, 0);
        while copies.is_empty() && at < rest.end {
            let next;
            (copies, next) = read(at..rest.end)?;
            (at, stride) = (next.saturating_add(stride), (2 * stride).max(1));
        }
        let earlier = copies.iter().take_while(|(_, offset)| *offset < original).count();
        let last = copies[..earlier].last();
        if earlier < copies.len() || last.is_some_and(|(_, offset)| offset + 1 == original) {
            valid_up_to = None;
        }
        rest = match last {
            None => rest.start..middle,
            Some((copy, offset)) if earlier < copies.len() || offset + 1 == original => copy + 1..copy + 1,
            Some((copy, _)) => copy + 1..rest.end,
        };
    }
    Ok(Translation { original, copy: rest.start, valid_up_to })
}

/// The copy of each topic, and the way to it.
pub(super) type Copies = SortedMap<TopicName, (TopicName, Hop)>;

/// The groups that a connector carries over, and what it has done for them.
pub(super) struct CarriedGroups {
    /// Names, or patterns with `*` and `?`.
    patterns: Vec<String>,
    /// The last translation for each group and partition of a copy, and the offset that the carrier has last committed.
    known: SortedMap<(String, TopicPartition), (Translation, Option<Offset>)>,
}

impl CarriedGroups {
    pub(super) fn new(patterns: &[String]) -> Self {
        Self { patterns: patterns.into(), known: SortedMap::new() }
    }

    /// Carries the offsets over until `is_cancelled`, and returns the problems. A group's trouble stops nothing else.
    pub(super) fn run(
        &mut self,
        (from, to): (&mut dyn Side, &mut dyn Side),
        copies: &Copies,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Vec<String> {
        let (patterns, names): (Vec<_>, Vec<_>) = self.patterns.iter().cloned().partition(|it| it.contains(['*', '?']));
        let mut problems = Vec::new();
        let listed = if patterns.is_empty() { Ok(Vec::new()) } else { from.groups() };
        let mut groups = listed.unwrap_or_else(|error| {
            problems.push(format!("cannot list the groups whose offsets are carried over: {error}"));
            Vec::new()
        });
        groups.retain(|group| !group.starts_with("__") && patterns.iter().any(|pattern| glob_matches(pattern, group)));
        groups.extend(names);
        self.known.retain(|(group, _), _| groups.contains(group));
        for group in groups.iter().take_while(|_| !is_cancelled()) {
            if let Err(error) = self.carry(group, (from, to), copies) {
                problems.push(format!("cannot carry the offsets of the group {group:?} over: {error}"));
            }
        }
        problems
    }

    fn carry(&mut self, group: &str, (from, to): (&mut dyn Side, &mut dyn Side), copies: &Copies) -> Outcome<()> {
        let mut originals = from.committed(group)?;
        originals.retain(|(place, _)| copies.contains_key(&place.topic));
        if originals.is_empty() {
            return Ok(());
        }
        let (present, mut changes) = (SortedMap::from_iter(to.committed(group)?), Vec::new());
        for (place, original) in originals {
            let (topic, hop) = &copies[&place.topic];
            let key = (group.to_owned(), TopicPartition { topic: topic.clone(), ..place });
            let (earlier, own) = self.known.get(&key).map_or((None, None), |(earlier, own)| (Some(*earlier), *own));
            let (place, log) = (&key.1, to.offsets(&key.1)?);
            let is_valid =
                |it: &Translation| it.original == original && it.valid_up_to.is_none_or(|end| end == log.end);
            let translation = match earlier.filter(is_valid) {
                Some(earlier) => earlier,
                None => {
                    let guess = earlier.and_then(|it| it.copy.checked_add(original)?.checked_sub(it.original + 1));
                    translate(original, log.clone(), guess, |range| {
                        let mut copies = Vec::new();
                        let next = to.read(place, range, &mut |record| {
                            copies
                                .extend(hop.original_offset(record.headers()).map(|offset| (record.offset(), offset)));
                        })?;
                        Ok((copies, next))
                    })?
                }
            };
            // The group's own commit in the copy is never taken back.
            let (offset, present) = (translation.copy.max(log.start), present.get(place).copied());
            if present < Some(offset) || present == own && present != Some(offset) {
                changes.push((place.clone(), offset));
            }
            self.known.insert(key, (translation, own));
        }
        if !changes.is_empty() && to.commit(group, &changes)? {
            for (place, offset) in changes {
                self.known.entry((group.into(), place)).and_modify(|(_, own)| *own = Some(offset));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each step is the distance to the next original, or with 0 a record of another producer.
        #[test]
        fn translation_skips_no_copy_and_is_exact_without_other_producers(
            steps in prop_oneof![prop::collection::vec(0..4u64, 0..200), prop::collection::vec(1..4u64, 0..200)],
            (original, guess, width) in (0..500u64, prop::option::of(0..200u64), 1..9u64),
        ) {
            let mut next = 0;
            let log = Vec::from_iter(steps.iter().map(|step| (*step > 0).then(|| { next += step; next })));
            let found = translate(original, 0..log.len() as u64, guess, |range| {
                let end = range.end.min(range.start + width);
                Ok(((range.start..end).filter_map(|at| Some((at, log[at as usize]?))).collect(), end))
            });
            let exact = log.iter().rposition(|it| it.is_some_and(|it| it < original)).map_or(0, |at| at as u64 + 1);
            let found = found.unwrap().copy;
            prop_assert!(found == exact || found < exact && steps.contains(&0), "{found}, not {exact}");
        }
    }
}
