//! The fetcher: reads record batches at a consumer's positions and indexes the records in them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::batch::decode::{Progress, Wanted};
use crate::batch::locate::RecordLocation;
use crate::broker::auth::quota::{Meter, QuotaManager, QuotaType};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::commit::PartitionOffset;
use crate::clients::consumer::locate::{FastPath, Limits, Located, locate_following, locate_in_batch};
use crate::common::config::{Start, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, PartitionId, TopicId, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::filter::ReadCommittedFilter;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::log::{Cursor, Fetched};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The maximum number of partitions that one poll returns records from, and that keep their segment mapped between polls.
/// Linux allows a process about 65,000 memory maps.
pub(crate) const MAPPED_MAX: usize = 4096;
/// The number of partitions with a backlog up to which a consumer reads ahead. With more, the pages that are read ahead
/// could leave the page cache before their turn.
pub(crate) const READ_AHEAD_MAX: usize = 64;

/// One consumer's assigned partitions, and the result of its last fetch.
pub(crate) struct Fetcher {
    assigned: Vec<Assigned>,
    /// Each partition's index in `assigned`.
    indexes: BTreeMap<TopicPartition, usize>,
    /// The number of assigned partitions that have `keeps_map` set.
    mapped: usize,
    /// [`MAPPED_MAX`], except in tests.
    mapped_max: usize,
    visibility: Visibility,
    limits: Limits,
    isolation_level: IsolationLevel,
    /// The transaction coordinator, for a `read_committed` consumer. The fetcher stores it when the consumer is built
    /// and uses it for each partition that is assigned later.
    coordinator: Option<Arc<dyn TransactionCoordinator>>,
    /// Index in `assigned` of the next partition to read (round-robin).
    next_partition: usize,
    runs: Vec<Run>,
    /// The records of the last fetch, each located in the buffer of its run.
    records: Vec<RecordLocation>,
    /// The total size of the batches in the last fetch.
    bytes: usize,
    skipped: Vec<Corruption>,
    /// Indexes in `assigned` of the partitions in which the last fetch returned or skipped records.
    touched: Vec<usize>,
}

/// An assigned partition and the consumer's read state in it.
struct Assigned {
    topic: Topic,
    meter: Meter,
    partition: Arc<Partition>,
    cursor: Cursor,
    /// Filter for aborted and open transactions. `None` for `read_uncommitted`.
    filter: Option<Box<ReadCommittedFilter>>,
    /// The offset of the next record to return.
    position: Offset,
    /// A fetched batch whose remaining records did not fit in the previous poll, and where those records start.
    rest: Option<(Fetched, Progress)>,
    /// Whether the partition may keep a segment mapped until it is read again.
    keeps_map: bool,
    is_paused: bool,
    /// Bytes read that have not been added to the partition's metrics yet.
    read: usize,
}

/// Consecutive record batches in one buffer, kept alive because the records of the current poll point into it.
struct Run {
    /// The first batch. The others follow it in its [`buffer`](Fetched::buffer).
    first: Fetched,
    /// Index of the run's partition in `assigned`.
    from: usize,
    /// Index in `records` after the run's last record. A run has at least one record.
    end: usize,
}

/// Consecutive records of one partition in the last fetch.
#[derive(Clone, Copy)]
pub(crate) struct RunView<'a> {
    pub(crate) topic: &'a Topic,
    pub(crate) partition: &'a Arc<Partition>,
    pub(crate) records: &'a [RecordLocation],
    /// The buffer in which the records are located.
    pub(crate) buffer: &'a [u8],
    first: &'a Fetched,
}

impl RunView<'_> {
    /// Returns an owned handle to one of the run's records. The handle stays valid after the next fetch.
    pub(crate) fn pin(&self, location: RecordLocation) -> PinnedRecord {
        PinnedRecord { first: self.first.clone(), location }
    }
}

/// A record that stays valid after the next poll. It keeps its log segment memory-mapped until the record is dropped.
pub(crate) struct PinnedRecord {
    first: Fetched,
    location: RecordLocation,
}

impl PinnedRecord {
    pub(crate) fn record(&self) -> RecordView<'_> {
        self.location.view(self.first.buffer())
    }
}

impl Assigned {
    /// Returns whether the partition can be read now, that is, it is neither paused nor throttled.
    fn is_readable(&mut self) -> Result<bool> {
        self.topic.check_open()?;
        Ok(!self.is_paused && self.meter.throttle_time()?.is_zero())
    }

    /// Returns the partition's next record batch before offset `visible` that the consumer's isolation level allows.
    #[inline]
    fn next_batch(&mut self, visible: Offset) -> Result<Option<Fetched>> {
        match &mut self.filter {
            None => self.cursor.next_when_repaired(visible),
            Some(filter) => filter.next(self.partition.log(), &mut self.cursor, visible),
        }
    }

    /// Returns whether the open transaction that blocks this `read_committed` reader may have ended, or `None` if no
    /// transaction blocks the reader.
    fn can_unblock(&self) -> Option<bool> {
        self.filter.as_ref()?.can_unblock(self.partition.log(), &self.cursor)
    }

    /// Moves the position past offsets that retention has deleted, provided that they held only transaction markers and
    /// aborted records, so the consumer has missed nothing. Returns whether the position moved.
    #[cold]
    fn skip_released(&mut self) -> bool {
        let next = self.partition.transactions().skip_released(self.position);
        let has_moved = next > self.position;
        if has_moved {
            self.position = next;
            self.cursor.seek(next);
        }
        has_moved
    }

    /// Appends to `records` the locations of up to `room` records of `fetched`, from the consumer's position on, and
    /// advances the position past them. `progress` is where an earlier poll stopped in this batch.
    fn locate(
        &mut self,
        fetched: &mut Fetched,
        progress: Option<Progress>,
        room: usize,
        records: &mut Vec<RecordLocation>,
    ) -> Result<()> {
        let log = self.partition.log();
        fetched.inflate().map_err(|error| log.unreadable(fetched, error))?;
        let wanted = Wanted { from: self.position, max: room, shift: 0 };
        let located = locate_in_batch(&fetched.batch()?, progress, wanted, fetched.buffer().len(), records);
        let progress = located.map_err(|error| log.unreadable(fetched, error))?;
        match records.last().filter(|_| !progress.is_done()) {
            Some(last) => (self.position, self.rest) = (last.offset + 1, Some((fetched.clone(), progress))),
            // After compaction, the batch's end offset can be well past its last record.
            None => self.position = fetched.end_offset(),
        }
        Ok(())
    }

    /// Appends to `records` the locations of the records in the batches that follow `last`, for as long as whole batches
    /// fit in `room` and need no special handling. Advances the position past them, and returns the size of the batches.
    #[inline(never)]
    fn locate_following(
        &mut self,
        last: &Fetched,
        visible: Offset,
        room: Limits,
        records: &mut Vec<RecordLocation>,
    ) -> usize {
        if self.filter.as_ref().is_some_and(|filter| !filter.is_clear()) {
            return 0;
        }
        let Some(mut following) = self.cursor.following(last, visible) else { return 0 };
        let next = |fast_path: FastPath| following.next_if(|header| fast_path.accepts(header));
        let Located { bytes, is_malformed } =
            locate_following(next, last.buffer().len(), self.filter.is_some(), room, &mut self.position, records);
        if is_malformed {
            self.cursor.seek(self.position);
        }
        if let Some(filter) = &mut self.filter {
            filter.passed_to(self.cursor.position());
        }
        self.meter.charge(bytes);
        self.read += bytes;
        bytes
    }

    /// Keeps the partition's segment mapped if the next poll needs it and `may_keep` is set, and otherwise releases it.
    fn keep_or_release_map(&mut self, may_keep: bool) {
        let is_needed = self.cursor.holds_segment() || self.rest.is_some() && self.partition.log().remote().is_none();
        self.keeps_map = is_needed && may_keep;
        if self.keeps_map {
            return;
        }
        if is_needed && self.rest.take().is_some() {
            self.cursor.seek(self.position);
        }
        self.cursor.park();
    }

    /// Adds the bytes that this consumer has read to the partition's metrics. Called once per poll instead of once per
    /// batch, because all consumers of the partition contend for that metric's counter.
    fn record_bytes_read(&mut self) {
        if self.read > 0 {
            self.partition.count_read(std::mem::take(&mut self.read));
        }
    }
}

impl Fetcher {
    pub(crate) fn new(visibility: Visibility, limits: Limits) -> Self {
        Self {
            assigned: Vec::new(),
            indexes: BTreeMap::new(),
            mapped: 0,
            mapped_max: MAPPED_MAX,
            visibility,
            limits,
            isolation_level: IsolationLevel::ReadUncommitted,
            coordinator: None,
            next_partition: 0,
            runs: Vec::new(),
            records: Vec::new(),
            bytes: 0,
            skipped: Vec::new(),
            touched: Vec::new(),
        }
    }

    /// Switches the fetcher to `read_committed`. Must be called before any partition is assigned.
    pub(crate) fn read_committed(&mut self, coordinator: Option<Arc<dyn TransactionCoordinator>>) {
        (self.isolation_level, self.coordinator) = (IsolationLevel::ReadCommitted, coordinator);
    }

    /// Returns a fetcher with the same settings and no partitions.
    pub(crate) fn without_partitions(&self) -> Self {
        let (isolation_level, coordinator) = (self.isolation_level, self.coordinator.clone());
        Self { isolation_level, coordinator, ..Self::new(self.visibility, self.limits) }
    }

    /// Resolves `start` to an offset. For `read_committed`, `Latest` and timestamps are capped at the last stable
    /// offset.
    pub(crate) fn offset_of(&self, partition: &Partition, start: Start) -> Result<Offset> {
        let log = partition.log();
        let offset = log.offset_of(start, self.visibility)?;
        match (&self.coordinator, start) {
            (Some(coordinator), Start::Latest | Start::Timestamp(_)) => {
                Ok(coordinator.last_stable_offset(log.partition_key(), offset)?.max(log.start()))
            }
            _ => Ok(offset),
        }
    }

    /// Adds a partition to read from `position`. The next fetch checks that the position is in range.
    pub(crate) fn assign(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        let partition = Arc::clone(topic.partition(partition)?);
        let cursor = Cursor::new(Arc::clone(partition.log()), position);
        let (topic, meter) = (topic.clone(), topic.meter(QuotaType::Fetch));
        let filter = (self.isolation_level == IsolationLevel::ReadCommitted)
            .then(|| Box::new(ReadCommittedFilter::new(self.coordinator.clone())));
        let (rest, keeps_map, is_paused, read) = Default::default();
        self.indexes.entry(partition.name().clone()).or_insert(self.assigned.len());
        self.assigned.push(Assigned {
            topic,
            meter,
            partition,
            cursor,
            filter,
            position,
            rest,
            keeps_map,
            is_paused,
            read,
        });
        Ok(())
    }

    /// Starts reading a partition at `position`, an offset that the consumer group has stored. Unlike
    /// [`assign`](Self::assign), this tolerates an offset that the local replica has not reached yet, because another
    /// node may have stored it.
    pub(crate) fn resume(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        self.assign(topic, partition, position)?;
        self.assigned.last_mut().expect("the partition was just assigned").cursor.resume();
        Ok(())
    }

    /// Removes the partitions selected by `is_theirs` and returns their positions. The last fetch must have been
    /// released with [`release_fetched`](Self::release_fetched).
    pub(crate) fn unassign(&mut self, is_theirs: impl Fn(TopicId, PartitionId) -> bool) -> Vec<PartitionOffset> {
        debug_assert!(self.runs.is_empty(), "partitions unassigned while {} runs are still held", self.runs.len());
        let place = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        let (gone, kept) = std::mem::take(&mut self.assigned).into_iter().partition(|assigned| {
            let (topic, partition) = place(assigned);
            is_theirs(topic, partition)
        });
        self.assigned = kept;
        let names = self.assigned.iter().map(|assigned| assigned.partition.name().clone());
        self.indexes = names.zip(0..).collect();
        self.mapped = self.assigned.iter().filter(|assigned| assigned.keeps_map).count();
        self.next_partition = 0;
        let left = |Assigned { topic, partition, position, .. }: Assigned| PartitionOffset {
            topic: topic.id(),
            partition,
            offset: position,
        };
        Vec::into_iter(gone).map(left).collect()
    }

    /// Drops the record batches and corruption reports that the previous `fetch` call kept for the consumer to read.
    pub(crate) fn release_fetched(&mut self) {
        self.runs.clear();
        self.records.clear();
        self.bytes = 0;
        self.skipped.clear();
        self.touched.clear();
    }

    pub(crate) fn visibility(&self) -> Visibility {
        self.visibility
    }

    /// Returns the notifiers that signal new records in the assigned partitions.
    pub(crate) fn notifiers(&self) -> impl Iterator<Item = &Notify> {
        self.assigned.iter().map(|assigned| assigned.partition.visibility_notify(self.visibility))
    }

    /// Returns whether a fetch may find records or report that a topic is closed.
    pub(crate) fn is_ready(&self) -> bool {
        let has_next = |assigned: &Assigned| match assigned.partition.log() {
            _ if let Some(has_news) = assigned.can_unblock() => has_news,
            log if log.remote().is_some() => assigned.rest.is_some() || assigned.cursor.has_received(),
            log => assigned.position < log.visible_end(self.visibility) && !assigned.cursor.awaits_repair(),
        };
        self.assigned.iter().any(|assigned| {
            let is_closed = || assigned.topic.check_open().is_err();
            let may_be_read = || !assigned.is_paused && assigned.meter.cached_throttle_time().is_zero();
            (has_next(assigned) && may_be_read()) || is_closed()
        })
    }

    /// Schedules a timer that wakes the tasks waiting on the quota manager `limiter` when the remaining throttle time,
    /// `left`, has passed. Without the timer, nothing would wake a throttled async consumer.
    pub(crate) fn wake_after(&self, left: Duration, limiter: &Arc<QuotaManager>) {
        let Some(context) = self.assigned.first().map(|assigned| assigned.topic.context()) else { return };
        let limiter: Weak<QuotaManager> = Arc::downgrade(limiter);
        if context.fs.allows_threads() {
            // If the timer thread cannot start, the next notification wakes the task instead.
            let _ = context.linger_timer.submit_at(Deadline::after(left), limiter);
        }
    }

    /// Finds the unpaused partition whose throttling ends first, and returns its quota manager and remaining throttle
    /// time. Returns `None` if no partition is throttled.
    pub(crate) fn throttled(&self) -> Option<(&Arc<QuotaManager>, Duration)> {
        let left = |assigned: &Assigned| assigned.meter.cached_throttle_time();
        let throttled = self.assigned.iter().filter(|assigned| !assigned.is_paused && !left(assigned).is_zero());
        throttled.map(|assigned| (assigned.meter.limiter(), left(assigned))).min_by_key(|(_, left)| *left)
    }

    /// Reads the next records of the assigned partitions into this fetcher, up to the poll limits, and advances the
    /// consumer's positions. Returns whether it found records or skipped corruption.
    pub(crate) fn fetch(&mut self) -> Result<bool> {
        self.release_fetched();
        for _ in 0..self.assigned.len() {
            let at = self.next_partition;
            self.next_partition = (self.next_partition + 1) % self.assigned.len();
            let is_due = self.assigned[at].is_readable();
            let fetched = is_due.and_then(|is_due| if is_due { self.fetch_from(at) } else { Ok(()) });
            let assigned = &mut self.assigned[at];
            assigned.record_bytes_read();
            self.mapped -= usize::from(assigned.keeps_map);
            assigned.keep_or_release_map(self.mapped < self.mapped_max);
            self.mapped += usize::from(assigned.keeps_map);
            if let Err(error) = fetched {
                // Return the records of other partitions first. The next fetch starts at this partition and hits the
                // error again.
                if self.records.is_empty() && self.skipped.is_empty() {
                    return Err(error);
                }
                self.next_partition = at;
                break;
            }
            if self.is_full() || self.touched.len() >= self.mapped_max {
                break;
            }
        }
        Ok(!self.records.is_empty() || !self.skipped.is_empty())
    }

    /// Fetches like [`fetch`](Self::fetch), but no more than `records` records.
    pub(crate) fn fetch_at_most(&mut self, records: usize) -> Result<bool> {
        let records_max = self.limits.records;
        self.limits.records = records_max.min(records);
        let fetched = self.fetch();
        self.limits.records = records_max;
        fetched
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.limits.records || self.bytes >= self.limits.bytes
    }

    fn fetch_from(&mut self, at: usize) -> Result<()> {
        if self.mapped <= READ_AHEAD_MAX {
            self.assigned[at].cursor.read_ahead();
        }
        let visible = self.assigned[at].partition.log().visible_end(self.visibility);
        let touch = |touched: &mut Vec<usize>| touched.extend((touched.last() != Some(&at)).then_some(at));
        while !self.is_full() {
            let assigned = &mut self.assigned[at];
            let (mut fetched, progress) = match assigned.rest.take() {
                Some((rest, progress)) => (rest, Some(progress)),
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
                        touch(&mut self.touched);
                    }
                    if matches!(fetched, Err(Error::OffsetOutOfRange { .. })) && assigned.skip_released() {
                        continue;
                    }
                    match fetched? {
                        Some(fetched) => {
                            assigned.meter.charge(fetched.len());
                            assigned.read += fetched.len();
                            (fetched, None)
                        }
                        None => {
                            // Also skip offsets that compaction removed at the end of a segment.
                            assigned.position = assigned.position.max(assigned.cursor.position());
                            return Ok(());
                        }
                    }
                }
            };
            let before = self.records.len();
            if let Err(error) = assigned.locate(&mut fetched, progress, self.limits.records - before, &mut self.records)
            {
                // The position has not moved, so the next poll reports the error again.
                assigned.cursor.seek(assigned.position);
                return Err(error);
            }
            touch(&mut self.touched);
            if self.records.len() == before {
                // Compaction left only the batch header, which does not count towards the poll's limits.
                continue;
            }
            self.bytes += fetched.len();
            if assigned.rest.is_none() {
                let records = self.limits.records - self.records.len();
                let room = Limits { records, bytes: self.limits.bytes.saturating_sub(self.bytes) };
                self.bytes += assigned.locate_following(&fetched, visible, room, &mut self.records);
            }
            self.runs.push(Run { first: fetched, from: at, end: self.records.len() });
        }
        Ok(())
    }

    /// Returns the number of records in the last fetch.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the total size of the batches in the last fetch.
    #[cfg(feature = "dashboard")]
    pub(crate) fn fetched_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the run of records at `index` in the last fetch.
    pub(crate) fn run(&self, index: usize) -> Option<RunView<'_>> {
        let Run { first, from, end } = self.runs.get(index)?;
        let start = index.checked_sub(1).map_or(0, |previous| self.runs[previous].end);
        let Assigned { topic, partition, .. } = &self.assigned[*from];
        Some(RunView { topic, partition, records: &self.records[start..*end], buffer: first.buffer(), first })
    }

    /// Returns the record at `index` in the last fetch, with its topic and partition.
    #[cfg(feature = "dashboard")]
    pub(crate) fn record(&self, index: usize) -> Option<(RecordView<'_>, &Topic, PartitionId)> {
        let run = self.run(self.runs.partition_point(|run| run.end <= index))?;
        Some((self.records[index].view(run.buffer), run.topic, run.partition.name().partition))
    }

    /// Returns the corrupt ranges that the last fetch skipped.
    pub(crate) fn skipped(&self) -> &[Corruption] {
        &self.skipped
    }

    /// Returns the new position of each partition in which the last fetch returned or skipped records.
    pub(crate) fn fetched_offsets(&self) -> Vec<PartitionOffset> {
        let lent = self.touched.iter().map(|at| {
            let Assigned { topic, partition, position, .. } = &self.assigned[*at];
            PartitionOffset { topic: topic.id(), partition: Arc::clone(partition), offset: *position }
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

    /// Rewinds a partition to an offset that was read earlier. If retention has deleted that offset, the next fetch
    /// fails.
    pub(crate) fn rewind_to(&mut self, partition: &TopicPartition, offset: Offset) {
        if let Ok(assigned) = self.find_mut(partition)
            && assigned.position != offset
        {
            assigned.position = offset;
            assigned.cursor.seek(offset);
            assigned.rest = None;
        }
    }

    /// Resolves `start` to an offset, seeks to it and returns it.
    pub(crate) fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = self.offset_of(&assigned.partition, start)?;
        self.seek(partition, position)?;
        Ok(position)
    }

    /// Pauses or resumes a partition.
    pub(crate) fn pause(&mut self, partition: &TopicPartition, is_paused: bool) -> Result<()> {
        self.find_mut(partition)?.is_paused = is_paused;
        Ok(())
    }

    /// Returns the paused partitions.
    pub(crate) fn paused(&self) -> Vec<TopicPartition> {
        let paused = self.assigned.iter().filter(|assigned| assigned.is_paused);
        paused.map(|assigned| assigned.partition.name().clone()).collect()
    }

    /// Returns the age of the next unread record in a partition, or `None` if there is none.
    pub(crate) fn age_of_next(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let log = assigned.partition.log();
        let position = match assigned.filter {
            Some(_) if log.remote().is_none() && self.lag_of(assigned) == 0 => return Ok(None),
            Some(_) => assigned.partition.transactions().next_readable(log, assigned.position, LAG_SCAN_BYTES),
            None => assigned.partition.transactions().skip_released(assigned.position),
        };
        let next = log.time_of_next(position, log.visible_end(self.visibility))?;
        Ok(next.map(|time| assigned.topic.context().clock.since(time)))
    }

    /// Validates `offset` for a commit. It must be in the log and must not exceed the partition's position.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`], [`Error::CommitAhead`] or [`Error::OffsetOutOfRange`].
    pub(crate) fn prepare_commit(&self, partition: &TopicPartition, offset: Offset) -> Result<PartitionOffset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = assigned.position;
        if offset > position {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position });
        }
        let log = assigned.partition.log();
        let is_deleted = offset < log.start();
        let offset = if is_deleted { assigned.partition.transactions().skip_released(offset) } else { offset };
        let offset = log.check_offset(offset)?;
        Ok(PartitionOffset { topic: assigned.topic.id(), partition: Arc::clone(&assigned.partition), offset })
    }

    /// Checks that the position of each partition selected by `is_meant` is within its log.
    ///
    /// # Errors
    /// Returns [`Error::OffsetOutOfRange`] for the first position that is not.
    pub(crate) fn check_positions(&self, is_meant: impl Fn(&TopicPartition) -> bool) -> Result<()> {
        let mut meant = self.assigned.iter().filter(|assigned| is_meant(assigned.partition.name()));
        meant.try_for_each(|assigned| assigned.partition.log().check_offset(assigned.position).map(drop))
    }

    /// Returns the topic ID and partition number of each assigned partition.
    pub(crate) fn partition_keys(&self) -> BTreeSet<TopicIdPartition> {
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
        if assigned.can_unblock() == Some(false) {
            return 0;
        }
        let log = assigned.partition.log();
        let counted = if assigned.filter.is_some() { Counted::Committed } else { Counted::All };
        assigned.partition.transactions().lag(log, assigned.position..log.visible_end(self.visibility), counted)
    }

    fn find(&self, partition: &TopicPartition) -> Option<&Assigned> {
        self.indexes.get(partition).map(|at| &self.assigned[*at])
    }

    fn find_mut(&mut self, partition: &TopicPartition) -> Result<&mut Assigned> {
        let found = self.indexes.get(partition).map(|at| &mut self.assigned[*at]);
        found.ok_or_else(|| not_assigned(partition))
    }

    /// Rewinds the positions, so that the next poll returns the records of the last fetch again.
    pub(crate) fn rewind_fetched(&mut self) {
        // Iterate in reverse, so that each partition ends up at the offset of its first record.
        for (index, run) in self.runs.iter().enumerate().rev() {
            let start = index.checked_sub(1).map_or(0, |previous| self.runs[previous].end);
            let assigned = &mut self.assigned[run.from];
            (assigned.position, assigned.rest) = (self.records[start].offset, None);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::common::record::Record;

    #[test]
    fn topic_deleted_during_fetch_keeps_other_topics_records() {
        let broker = Broker::in_memory().expect("a broker");
        let mut fetcher = Fetcher::new(Visibility::default(), Limits { records: 500, bytes: 1 << 20 });
        let topics = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
        for topic in &topics {
            topic.producer().expect("a producer").send(Record::new("v")).expect("sent");
            fetcher.assign(topic, 0, 0).expect("there");
        }
        topics[1].delete_with(|| Ok(())).expect("deleted");
        assert!(fetcher.fetch().expect("the remaining topic's records are returned first"));
        assert_eq!(fetcher.len(), 1);
        assert!(matches!(fetcher.fetch(), Err(Error::TopicDeleted { .. })));
    }

    #[test]
    fn fetcher_maps_a_bounded_number_of_segments_and_none_when_it_has_caught_up() {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").partitions(5).create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        for partition in (0..5).chain(0..5) {
            producer.send_batch(&vec![Record::new("v").partition(partition); 3]).expect("sent");
        }
        for records in [2, 3, 100] {
            let limits = Limits { records, bytes: 1 << 20 };
            let mut fetcher = Fetcher { mapped_max: 2, ..Fetcher::new(Visibility::default(), limits) };
            (0..5).for_each(|partition| fetcher.assign(&topic, partition, 0).expect("there"));
            let holding = |fetcher: &Fetcher| {
                fetcher.assigned.iter().filter(|it| it.cursor.holds_segment() || it.rest.is_some()).count()
            };
            let mut offsets = vec![Vec::new(); 5];
            while fetcher.fetch().expect("fetched") {
                assert!(holding(&fetcher) <= 2 && fetcher.touched.len() <= 2, "{records} records per poll");
                for run in (0..).map_while(|index| fetcher.run(index)) {
                    offsets[run.partition.name().partition as usize].extend(run.records.iter().map(|it| it.offset));
                }
            }
            assert_eq!((offsets, holding(&fetcher), fetcher.mapped), (vec![Vec::from_iter(0..6); 5], 0, 0));
        }
    }

    #[test]
    fn small_batches_of_one_segment_share_a_run() {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        (0..10).for_each(|_| _ = producer.send(Record::new("v")).expect("sent"));
        for isolation_level in [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted] {
            let limits = Limits { records: 8, bytes: 1 << 20 };
            let mut fetcher = Fetcher { isolation_level, ..Fetcher::new(Visibility::default(), limits) };
            fetcher.assign(&topic, 0, 0).expect("there");
            for records in [8, 2] {
                assert!(fetcher.fetch().expect("fetched"));
                assert_eq!((fetcher.len(), fetcher.runs.len()), (records, 1));
            }
        }
    }

    #[test]
    fn poll_succeeds_while_a_topic_is_being_deleted() {
        for is_in_group in [false, true] {
            let broker = Broker::in_memory().expect("a broker");
            let [_, gone] = ["a", "b"].map(|name| broker.topic(name).create().expect("a topic"));
            let start = Start::Earliest;
            let builder = if is_in_group { broker.consumer("g", start) } else { broker.reader(start) };
            let mut consumer = builder.topics(["a", "b"]).build().expect("a consumer");
            // Simulate a deletion that has closed the topic but not yet updated the registry.
            gone.delete_with(|| Ok(())).expect("deleted");
            for _ in 0..3 {
                assert!(consumer.poll(Duration::ZERO).expect("the other topic still exists").is_none());
            }
            assert_eq!(consumer.positions().len(), 1);
        }
    }
}
