//! From positions to records: which batches are next, and where in them the records lie.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::auth::quota::{Limiter, Measure, Meter};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::commit::Done;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Damage, Error, Result};
use crate::common::record::{RawHeaders, RecordView};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::filter::ReadCommittedFilter;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::log::{Cursor, Fetched};
use crate::platform::time::Deadline;

/// How much one poll lends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

/// The partitions of one consumer, and what was fetched last.
pub(crate) struct Fetcher {
    assigned: Vec<Assigned>,
    visibility: Visibility,
    limits: Limits,
    isolation_level: IsolationLevel,
    /// Held from the start by a `read_committed` consumer, for the partitions that it gets later too.
    coordinator: Option<Arc<dyn TransactionCoordinator>>,
    /// The partition whose turn it is.
    turn: usize,
    batches: Vec<Lent>,
    entries: Vec<Entry>,
    skipped: Vec<Damage>,
    /// The partitions whose positions the last fetch has moved, by place in `assigned`.
    touched: BTreeSet<usize>,
}

/// A partition and the place in it.
struct Assigned {
    topic: Topic,
    meter: Meter,
    partition: Arc<Partition>,
    cursor: Cursor,
    /// `None` for `read_uncommitted`.
    filter: Option<Box<ReadCommittedFilter>>,
    /// The next offset to be lent.
    position: Offset,
    /// A batch that was fetched and is not yet lent to its end.
    rest: Option<Fetched>,
    /// Left out for now.
    is_paused: bool,
    /// Bytes read that the partition has not heard of.
    read: usize,
}

/// A batch of which records are lent.
struct Lent {
    fetched: Fetched,
    /// Its place in `assigned`.
    from: usize,
}

/// Where a record lies in its batch: numbers, so that it can be kept beside the batch that it borrows from.
#[derive(Clone, Copy)]
struct Entry {
    offset: Offset,
    timestamp: Timestamp,
    batch: u32,
    headers_count: u32,
    key: Place,
    value: Place,
    headers: Place,
}

/// A record that is held beyond what is lent: its segment stays mapped for as long.
pub(crate) struct Held {
    fetched: Fetched,
    entry: Entry,
}

impl Held {
    pub(crate) fn record(&self) -> RecordView<'_> {
        self.entry.view(self.fetched.bytes())
    }
}

impl Entry {
    /// The record in the bytes of its batch.
    fn view(self, whole: &[u8]) -> RecordView<'_> {
        RecordView {
            offset: self.offset,
            timestamp: self.timestamp,
            key: self.key.get(whole),
            value: self.value.get(whole),
            headers: RawHeaders { count: self.headers_count, bytes: self.headers.get(whole).unwrap_or_default() },
        }
    }
}

/// A slice of a batch.
#[derive(Clone, Copy)]
struct Place {
    start: u32,
    len: u32,
}

/// The slice that is not there: a null key or value.
const NULL: Place = Place { start: u32::MAX, len: 0 };

impl Place {
    fn of(part: Option<&[u8]>, whole: &[u8]) -> Self {
        let Some(part) = part else { return NULL };
        // Both are addresses within one batch, which is at most 1 GiB.
        let start = part.as_ptr().addr().saturating_sub(whole.as_ptr().addr()) as u32;
        Self { start, len: part.len() as u32 }
    }

    fn get(self, whole: &[u8]) -> Option<&[u8]> {
        let Range { start, end } = self.start as usize..self.start as usize + self.len as usize;
        whole.get(start..end)
    }
}

impl Assigned {
    /// Whether it is to be read now: nobody has paused it, and no quota holds it back.
    fn is_due(&mut self) -> Result<bool> {
        self.topic.check_open()?;
        Ok(!self.is_paused && self.meter.left()?.is_zero())
    }

    /// Returns the next batch that the isolation level allows.
    #[inline]
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        match &mut self.filter {
            None => self.cursor.next_when_repaired(visible),
            Some(filter) => filter.next(self.partition.log(), &mut self.cursor, visible),
        }
    }

    /// Returns `None` unless an open transaction holds the reader back, and then whether it may have ended.
    fn blocked_has_news(&self) -> Option<bool> {
        self.filter.as_ref()?.blocked_has_news(self.partition.log(), &self.cursor)
    }

    /// Moves on if retention deleted nothing but markers and aborted records at the position. Returns whether it did.
    #[cold]
    fn pass_released(&mut self) -> bool {
        let next = self.partition.transactions().skip_released(self.position);
        let has_moved = next > self.position;
        if has_moved {
            self.position = next;
            self.cursor.seek(next);
        }
        has_moved
    }

    /// Counts what was read: once for all batches of a poll, since others count there too.
    fn tell_read(&mut self) {
        if self.read > 0 {
            self.partition.count_read(std::mem::take(&mut self.read));
        }
    }
}

impl Fetcher {
    pub(crate) fn new(visibility: Visibility, limits: Limits) -> Self {
        Self {
            assigned: Vec::new(),
            visibility,
            limits,
            isolation_level: IsolationLevel::ReadUncommitted,
            coordinator: None,
            turn: 0,
            batches: Vec::new(),
            entries: Vec::new(),
            skipped: Vec::new(),
            touched: BTreeSet::new(),
        }
    }

    /// Makes it a `read_committed` fetcher. Call this before any partition is assigned.
    pub(crate) fn read_committed(&mut self, coordinator: Option<Arc<dyn TransactionCoordinator>>) {
        (self.isolation_level, self.coordinator) = (IsolationLevel::ReadCommitted, coordinator);
    }

    /// Returns the offset that `start` is now. For `read_committed` the end and times stop at the last stable offset.
    pub(crate) fn offset_of(&self, partition: &Partition, start: Start) -> Result<Offset> {
        let log = partition.log();
        let offset = log.offset_of(start, self.visibility)?;
        match (&self.coordinator, start) {
            (Some(coordinator), Start::Latest | Start::Timestamp(_)) => {
                Ok(coordinator.last_stable_offset(log.place(), offset)?.max(log.start()))
            }
            _ => Ok(offset),
        }
    }

    /// Adds a partition, to be read from `position` on. Whether the log has it shows at the next fetch.
    pub(crate) fn assign(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        let partition = Arc::clone(topic.partition(partition)?);
        let cursor = Cursor::new(Arc::clone(partition.log()), position);
        let (topic, meter) = (topic.clone(), topic.meter(Measure::Fetch));
        let filter = (self.isolation_level == IsolationLevel::ReadCommitted)
            .then(|| Box::new(ReadCommittedFilter::new(self.coordinator.clone())));
        let assigned =
            Assigned { topic, meter, partition, cursor, filter, position, rest: None, is_paused: false, read: 0 };
        self.assigned.push(assigned);
        Ok(())
    }

    /// The same for a position that a group has come to, perhaps on a host that is further than this one.
    pub(crate) fn resume(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        self.assign(topic, partition, position)?;
        self.assigned.last_mut().expect("it was just assigned").cursor.resume();
        Ok(())
    }

    /// Reads partitions no more; says how far each of them was lent. Nothing may be on loan: see
    /// [`take_back`](Self::take_back).
    pub(crate) fn unassign(&mut self, is_theirs: impl Fn(TopicId, PartitionId) -> bool) -> Vec<Done> {
        debug_assert!(
            self.batches.is_empty(),
            "partitions are taken away while {} batches are lent",
            self.batches.len()
        );
        let place = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        let (gone, kept) = std::mem::take(&mut self.assigned).into_iter().partition(|assigned| {
            let (topic, partition) = place(assigned);
            is_theirs(topic, partition)
        });
        self.assigned = kept;
        self.turn = 0;
        let left = |Assigned { topic, partition, position, .. }: Assigned| Done {
            topic: topic.id(),
            partition,
            offset: position,
        };
        Vec::into_iter(gone).map(left).collect()
    }

    /// Ends the loan of what was fetched last.
    pub(crate) fn take_back(&mut self) {
        self.batches.clear();
        self.entries.clear();
        self.skipped.clear();
        self.touched.clear();
    }

    pub(crate) fn visibility(&self) -> Visibility {
        self.visibility
    }

    /// The partitions whose news are to be waited for.
    pub(crate) fn news(&self) -> Vec<Arc<Partition>> {
        self.assigned.iter().map(|assigned| Arc::clone(&assigned.partition)).collect()
    }

    /// Whether a fetch would find something, or say that there never will be.
    pub(crate) fn has_news(&self) -> bool {
        let has_next = |assigned: &Assigned| match assigned.partition.log() {
            _ if let Some(has_news) = assigned.blocked_has_news() => has_news,
            log if log.remote().is_some() => assigned.rest.is_some() || assigned.cursor.has_received(),
            log => assigned.position < log.visible_end(self.visibility) && !assigned.cursor.awaits_repair(),
        };
        self.assigned.iter().any(|assigned| {
            let is_closed = || assigned.topic.check_open().is_err();
            let may_be_read = || !assigned.is_paused && assigned.meter.left_as_seen().is_zero();
            (has_next(assigned) && may_be_read()) || is_closed()
        })
    }

    /// Has the limiter give news when that time is over: a task has no other way to wait for it.
    pub(crate) fn wake_after(&self, left: Duration, limiter: &Arc<Limiter>) {
        let Some(home) = self.assigned.first().map(|assigned| assigned.topic.home()) else { return };
        let limiter: Weak<Limiter> = Arc::downgrade(limiter);
        if home.fs.allows_threads() {
            // Without a thread a task is woken by the next news.
            let _ = home.lingerer.submit_at(Deadline::after(left), limiter);
        }
    }

    /// Whom to listen to, and for how long at most, where a quota holds back what there is to read.
    pub(crate) fn throttled(&self) -> Option<(&Arc<Limiter>, Duration)> {
        let left = |assigned: &Assigned| assigned.meter.left_as_seen();
        let throttled = self.assigned.iter().filter(|assigned| !assigned.is_paused && !left(assigned).is_zero());
        throttled.map(|assigned| (assigned.meter.limiter(), left(assigned))).min_by_key(|(_, left)| *left)
    }

    /// Fetches what is next into `batches` and `entries`, and moves the positions on. Whether there was anything.
    pub(crate) fn fetch(&mut self) -> Result<bool> {
        self.take_back();
        let mut bytes = 0;
        for _ in 0..self.assigned.len() {
            let at = self.turn;
            self.turn = (self.turn + 1) % self.assigned.len();
            let is_due = self.assigned[at].is_due();
            let fetched = is_due.and_then(|is_due| if is_due { self.fetch_from(at, &mut bytes) } else { Ok(()) });
            self.assigned[at].tell_read();
            if let Err(error) = fetched {
                // What other partitions gave is lent first; this one says it again when it is alone in saying.
                if self.entries.is_empty() && self.skipped.is_empty() {
                    return Err(error);
                }
                self.turn = at;
                break;
            }
            if self.entries.len() >= self.limits.records || bytes >= self.limits.bytes {
                break;
            }
        }
        Ok(!self.entries.is_empty() || !self.skipped.is_empty())
    }

    /// As [`fetch`](Self::fetch), of at most so many records.
    pub(crate) fn fetch_at_most(&mut self, records: usize) -> Result<bool> {
        let records_max = self.limits.records;
        self.limits.records = records_max.min(records);
        let fetched = self.fetch();
        self.limits.records = records_max;
        fetched
    }

    fn fetch_from(&mut self, at: usize, bytes: &mut usize) -> Result<()> {
        let assigned = &mut self.assigned[at];
        let visible = assigned.partition.log().visible_end(self.visibility);
        while self.entries.len() < self.limits.records && *bytes < self.limits.bytes {
            let mut fetched = match assigned.rest.take() {
                Some(rest) => rest,
                None => {
                    let fetched = assigned.next_batch(visible);
                    let mut skipped = assigned.cursor.take_skipped();
                    if let Some(filter) = &mut assigned.filter {
                        skipped.extend(filter.take_skipped());
                    }
                    for damage in skipped {
                        assigned.partition.count_skipped(damage.to - damage.from);
                        assigned.position = assigned.position.max(damage.to);
                        self.skipped.push(damage);
                        self.touched.insert(at);
                    }
                    if matches!(fetched, Err(Error::OffsetOutOfRange { .. })) && assigned.pass_released() {
                        continue;
                    }
                    match fetched? {
                        Some(fetched) => {
                            assigned.meter.charge(fetched.len());
                            assigned.read += fetched.len();
                            fetched
                        }
                        None => {
                            // Behind what compaction has let go at the end of a segment, too.
                            assigned.position = assigned.position.max(assigned.cursor.position());
                            return Ok(());
                        }
                    }
                }
            };
            let room = self.limits.records - self.entries.len();
            let (batch, lent) = (self.batches.len() as u32, self.entries.len());
            match lend(assigned, &mut fetched, batch, room, &mut self.entries) {
                Ok(()) => {}
                Err(error) => {
                    // The position has not moved: it is said again at the next poll.
                    assigned.cursor.seek(assigned.position);
                    return Err(error);
                }
            }
            self.touched.insert(at);
            if self.entries.len() == lent {
                // Compaction has left its header only: it is nobody's share of a poll.
                continue;
            }
            *bytes += fetched.len();
            if assigned.position < fetched.end_offset() {
                assigned.rest = Some(fetched.clone());
            }
            self.batches.push(Lent { fetched, from: at });
        }
        Ok(())
    }

    /// How many records are lent.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// How many bytes the batches have that are lent.
    #[cfg(feature = "dashboard")]
    pub(crate) fn lent_bytes(&self) -> usize {
        self.batches.iter().map(|lent| lent.fetched.len()).sum()
    }

    /// A record that is lent, and where it came from.
    pub(crate) fn record(&self, index: usize) -> Option<(RecordView<'_>, &Topic, PartitionId)> {
        let entry = self.entries.get(index)?;
        let lent = &self.batches[entry.batch as usize];
        let assigned = &self.assigned[lent.from];
        Some((entry.view(lent.fetched.bytes()), &assigned.topic, assigned.partition.name().partition))
    }

    /// A record that is lent, to be kept longer than that.
    pub(crate) fn hold(&self, index: usize) -> Option<Held> {
        let entry = *self.entries.get(index)?;
        Some(Held { fetched: self.batches[entry.batch as usize].fetched.clone(), entry })
    }

    /// Damage that was passed over on the way to what is lent.
    pub(crate) fn skipped(&self) -> &[Damage] {
        &self.skipped
    }

    /// How far the partitions have come of which something is lent, or was passed over.
    pub(crate) fn lent(&self) -> Vec<Done> {
        let lent = self.touched.iter().map(|at| {
            let Assigned { topic, partition, position, .. } = &self.assigned[*at];
            Done { topic: topic.id(), partition: Arc::clone(partition), offset: *position }
        });
        lent.collect()
    }

    pub(crate) fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let assigned = self.find_mut(partition)?;
        assigned.position = assigned.partition.log().check_offset(offset)?;
        assigned.cursor.seek(offset);
        assigned.rest = None;
        Ok(())
    }

    /// Goes back to an offset that it has come by. If the log has let go of it, the next fetch says so.
    pub(crate) fn turn_back(&mut self, place: TopicIdPartition, offset: Offset) {
        let place_of = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        if let Some(assigned) = self.assigned.iter_mut().find(|assigned| place_of(assigned) == place)
            && assigned.position != offset
        {
            assigned.position = offset;
            assigned.cursor.seek(offset);
            assigned.rest = None;
        }
    }

    /// Goes to where `start` is now.
    pub(crate) fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = self.offset_of(&assigned.partition, start)?;
        self.seek(partition, position)?;
        Ok(position)
    }

    /// Leaves a partition out, or no longer does.
    pub(crate) fn pause(&mut self, partition: &TopicPartition, is_paused: bool) -> Result<()> {
        self.find_mut(partition)?.is_paused = is_paused;
        Ok(())
    }

    /// Those that are left out.
    pub(crate) fn paused(&self) -> Vec<TopicPartition> {
        let paused = self.assigned.iter().filter(|assigned| assigned.is_paused);
        paused.map(|assigned| assigned.partition.name().clone()).collect()
    }

    /// How old the next record to be lent from a partition is; `None` where there is none.
    pub(crate) fn age_of_next(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let log = assigned.partition.log();
        let position = match assigned.filter {
            Some(_) if log.remote().is_none() && self.lag_of(assigned) == 0 => return Ok(None),
            Some(_) => assigned.partition.transactions().next_readable(log, assigned.position, LAG_SCAN_BYTES),
            None => assigned.partition.transactions().skip_released(assigned.position),
        };
        let next = log.time_of_next(position, log.visible_end(self.visibility))?;
        Ok(next.map(|time| assigned.topic.home().clock.since(time)))
    }

    /// A commit of what lies before `offset`, which the partition was lent up to at least.
    ///
    /// # Errors
    /// [`Error::NotAssigned`], [`Error::CommitAhead`], [`Error::OffsetOutOfRange`].
    pub(crate) fn done(&self, partition: &TopicPartition, offset: Offset) -> Result<Done> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = assigned.position;
        if offset > position {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position });
        }
        let log = assigned.partition.log();
        let is_deleted = offset < log.start();
        let offset = if is_deleted { assigned.partition.transactions().skip_released(offset) } else { offset };
        let offset = log.check_offset(offset)?;
        Ok(Done { topic: assigned.topic.id(), partition: Arc::clone(&assigned.partition), offset })
    }

    /// Whether every log of those that are meant has the position that it is to be read from.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`].
    pub(crate) fn check_begun(&self, is_meant: impl Fn(&TopicPartition) -> bool) -> Result<()> {
        let mut meant = self.assigned.iter().filter(|assigned| is_meant(assigned.partition.name()));
        meant.try_for_each(|assigned| assigned.partition.log().check_offset(assigned.position).map(drop))
    }

    /// The partitions that are read.
    pub(crate) fn places(&self) -> BTreeSet<TopicIdPartition> {
        self.assigned.iter().map(|assigned| (assigned.topic.id(), assigned.partition.name().partition)).collect()
    }

    pub(crate) fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.find(partition).map(|assigned| assigned.position)
    }

    pub(crate) fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        self.assigned.iter().map(|assigned| (assigned.partition.name().clone(), assigned.position)).collect()
    }

    pub(crate) fn topic_of(&self, partition: &TopicPartition) -> Option<TopicId> {
        self.find(partition).map(|assigned| assigned.topic.id())
    }

    pub(crate) fn lag(&self) -> u64 {
        self.assigned.iter().map(|assigned| self.lag_of(assigned)).sum()
    }

    pub(crate) fn partition_lag(&self, partition: &TopicPartition) -> Option<u64> {
        self.find(partition).map(|assigned| self.lag_of(assigned))
    }

    fn lag_of(&self, assigned: &Assigned) -> u64 {
        if assigned.blocked_has_news() == Some(false) {
            return 0;
        }
        let log = assigned.partition.log();
        let counted = if assigned.filter.is_some() { Counted::Committed } else { Counted::All };
        assigned.partition.transactions().lag(log, assigned.position..log.visible_end(self.visibility), counted)
    }

    fn find(&self, partition: &TopicPartition) -> Option<&Assigned> {
        self.assigned.iter().find(|assigned| assigned.partition.name() == partition)
    }

    fn find_mut(&mut self, partition: &TopicPartition) -> Result<&mut Assigned> {
        let found = self.assigned.iter_mut().find(|assigned| assigned.partition.name() == partition);
        found.ok_or_else(|| not_assigned(partition))
    }

    /// Has the next poll lend again what is on loan.
    pub(crate) fn lend_again(&mut self) {
        // Backwards: the first record of each partition has the last word.
        for entry in self.entries.iter().rev() {
            let assigned = &mut self.assigned[self.batches[entry.batch as usize].from];
            (assigned.position, assigned.rest) = (entry.offset, None);
        }
        for at in &self.touched {
            let assigned = &mut self.assigned[*at];
            assigned.cursor.seek(assigned.position);
        }
    }
}

fn not_assigned(partition: &TopicPartition) -> Error {
    Error::NotAssigned { partition: partition.clone() }
}

/// Notes where the batch's records lie, from the position on, and moves the position behind them.
fn lend(
    assigned: &mut Assigned,
    fetched: &mut Fetched,
    batch: u32,
    room: usize,
    entries: &mut Vec<Entry>,
) -> Result<()> {
    let log = assigned.partition.log();
    fetched.inflate().map_err(|error| log.unreadable(fetched, error))?;
    let before = (entries.len(), assigned.position);
    let whole = fetched.bytes();
    for record in fetched.batch()?.records_from(assigned.position).take(room) {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                (_, assigned.position) = before;
                entries.truncate(before.0);
                return Err(log.unreadable(fetched, error));
            }
        };
        entries.push(Entry {
            offset: record.offset,
            timestamp: record.timestamp,
            batch,
            headers_count: record.headers.count,
            key: Place::of(record.key, whole),
            value: Place::of(record.value, whole),
            headers: Place::of(Some(record.headers.bytes), whole),
        });
        assigned.position = record.offset + 1;
    }
    if entries.len() - before.0 < room {
        // Read to its end, which may lie behind its last record.
        assigned.position = fetched.end_offset();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;

    #[test]
    fn a_topic_that_is_deleted_in_the_middle_of_a_fetch_takes_no_record_of_others_with_it() {
        let broker = Broker::in_memory().expect("a broker");
        let mut fetcher = Fetcher::new(Visibility::default(), Limits { records: 500, bytes: 1 << 20 });
        let topics = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
        for topic in &topics {
            topic.producer().expect("a producer").send(Record::new("v")).expect("sent");
            fetcher.assign(topic, 0, 0).expect("there");
        }
        topics[1].delete_with(|| Ok(())).expect("deleted");
        assert!(fetcher.fetch().expect("those of the other one first"));
        assert_eq!(fetcher.len(), 1);
        assert!(matches!(fetcher.fetch(), Err(Error::TopicDeleted { .. })));
    }

    #[test]
    fn a_poll_does_not_fail_for_a_topic_that_is_just_being_deleted() {
        for is_in_group in [false, true] {
            let broker = Broker::in_memory().expect("a broker");
            let [_, gone] = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
            let start = Start::Earliest;
            let builder = if is_in_group { broker.consumer("g", start) } else { broker.reader(start) };
            let mut consumer = builder.topics(["a", "b"]).build().expect("a consumer");
            // Whoever deletes it has come no further, and told nobody.
            gone.delete_with(|| Ok(())).expect("deleted");
            for _ in 0..3 {
                assert!(consumer.poll(Duration::ZERO).expect("the other one is there").is_none());
            }
            assert_eq!(consumer.positions().len(), 1);
        }
    }
}
