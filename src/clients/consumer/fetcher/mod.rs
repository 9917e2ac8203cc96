//! The fetcher: reads record batches at a consumer's positions and indexes the records in them.

mod lag;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::locate::RecordLocation;
use crate::broker::auth::quota::{Meter, QuotaManager, QuotaType};
use crate::broker::partition::Partition;
use crate::broker::partition::offset_lookups::{OffsetLookups, Position};
use crate::broker::topic::handle::Topic;
use crate::broker::topic::knowledge::{Freshness, Knowledge};
use crate::clients::consumer::commit::PartitionOffset;
use crate::clients::consumer::dropped::DroppedBatches;
use crate::clients::reader::active::ActivePartitions;
use crate::clients::reader::runs::{MAPPED_MAX, READ_AHEAD_MAX, Run, RunBuffer};
use crate::clients::reader::{Limits, PartitionReader};
use crate::common::config::{Start, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::RecordView;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicPartition};
use crate::log::epoch_history::EpochHistory;
use crate::log::isolation::IsolationLevel;
use crate::log::isolation::TransactionCoordinator;
use crate::log::isolation::log_markers::LogMarkers;
use crate::log::prefetch_budget::Demand;
use crate::log::proxy::ReadContext;
use crate::log::sync_many::sync_all;
use crate::log::{Cursor, Fetched, skipped};
use crate::ring::Notify;

/// One consumer's assigned partitions, and the result of its last fetch.
pub(crate) struct Fetcher {
    assigned: Vec<Assigned>,
    /// The indexes in `assigned` that a fetch visits.
    active: ActivePartitions,
    /// The version of the quotas when all partitions were last active.
    quotas_seen: u64,
    /// Each partition's index in `assigned`.
    indexes: SortedMap<TopicPartition, usize>,
    /// The number of assigned partitions that have `keeps_map` set.
    mapped: usize,
    /// [`MAPPED_MAX`], except in tests.
    mapped_max: usize,
    visibility: Visibility,
    isolation_level: IsolationLevel,
    /// The transaction coordinator, for a `read_committed` consumer. The fetcher stores it when the consumer is built
    /// and uses it for each partition that is assigned later.
    coordinator: Option<Arc<dyn TransactionCoordinator>>,
    /// Index in `assigned` of the next partition to read (round-robin).
    next_partition: usize,
    fetched: RunBuffer<LogMarkers>,
    /// The limits of an ordinary fetch. A larger one is read in steps of this size, and no run is longer than a step.
    limits: Limits,
    skipped: Vec<Corruption>,
    /// Indexes in `assigned` of the partitions in which the last fetch returned or skipped records.
    touched: Vec<usize>,
    /// The demand of the partitions on a remote broker, from the first one on.
    demand: Option<Arc<Demand>>,
    rewound: Vec<(Arc<Partition>, Range<Offset>)>,
    /// Whether the last fetch is a batch of a group's consumer that the application has neither finished nor rewound.
    pub(super) is_unsettled: bool,
    dropped: DroppedBatches,
    /// Whether nothing is read, because the group may have given the partitions to another member.
    pub(super) is_suspended: bool,
}

/// An assigned partition and the consumer's read state in it.
struct Assigned {
    topic: Topic,
    meter: Meter,
    partition: Arc<Partition>,
    reader: PartitionReader<LogMarkers>,
    /// Whether the partition may keep a segment mapped until it is read again.
    keeps_map: bool,
    is_paused: bool,
    /// For a group member, the lost offsets at the start of the log. A position inside this range is out of range. The
    /// first offset is not: a reader there skips the loss and reports it.
    lost_start: Range<Offset>,
    /// Makes a remote broker keep the log end current.
    _interest: Option<Arc<()>>,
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

    /// Moves the position past offsets that retention has deleted, provided that they held only transaction markers and
    /// aborted records, so the consumer has missed nothing. Returns whether the position moved.
    #[cold]
    fn skip_released(&mut self) -> bool {
        let next = self.partition.transactions().skip_released(self.reader.position());
        let has_moved = next > self.reader.position();
        if has_moved {
            self.reader.seek(next);
        }
        has_moved
    }

    /// Keeps the partition's segment mapped if the next poll needs it and `may_keep` is set, and otherwise releases it.
    fn keep_or_release_map(&mut self, may_keep: bool) {
        let reader = &mut self.reader;
        let is_needed =
            reader.cursor.holds_segment() || reader.rest().is_some() && self.partition.log().remote().is_none();
        // A paused partition may stay unread until retention has deleted its segment.
        self.keeps_map = is_needed && may_keep && !self.is_paused;
        if self.keeps_map {
            return;
        }
        if is_needed {
            reader.release_rest();
        }
        reader.cursor.park();
    }
}

impl Fetcher {
    pub(crate) fn new(visibility: Visibility, limits: Limits) -> Self {
        Self {
            assigned: Vec::new(),
            active: ActivePartitions::new(0),
            quotas_seen: 0,
            indexes: SortedMap::new(),
            mapped: 0,
            mapped_max: MAPPED_MAX,
            visibility,
            isolation_level: IsolationLevel::ReadUncommitted,
            coordinator: None,
            next_partition: 0,
            fetched: RunBuffer::new(limits),
            limits,
            skipped: Vec::new(),
            touched: Vec::new(),
            demand: None,
            rewound: Vec::new(),
            is_unsettled: false,
            dropped: DroppedBatches::default(),
            is_suspended: false,
        }
    }

    /// Switches the fetcher to `read_committed`. Must be called before any partition is assigned.
    pub(crate) fn read_committed(&mut self, coordinator: Option<Arc<dyn TransactionCoordinator>>) {
        self.isolation_level = IsolationLevel::ReadCommitted;
        self.coordinator = coordinator;
    }

    /// Returns a fetcher with the same settings and no partitions.
    pub(crate) fn without_partitions(&self) -> Self {
        let isolation_level = self.isolation_level;
        let coordinator = self.coordinator.clone();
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
        if let Some(budget) = partition.log().remote().and_then(|remote| remote.budget()) {
            self.demand.get_or_insert_with(|| Demand::new(budget));
        }
        let reader = self.reader_at(&partition, position, ReadContext { epochs: None, demand: self.demand.clone() });
        let (topic, meter) = (topic.clone(), topic.meter(QuotaType::Fetch));
        self.indexes.entry(partition.name().clone()).or_insert(self.assigned.len());
        let keeps_map = false;
        let is_paused = false;
        let lost_start = 0..0;
        let _interest = partition.log().remote().map(|remote| Arc::clone(&remote.consumers));
        self.active.push();
        self.assigned.push(Assigned { topic, meter, partition, reader, keeps_map, is_paused, lost_start, _interest });
        Ok(())
    }

    fn reader_at(&self, partition: &Partition, position: Offset, context: ReadContext) -> PartitionReader<LogMarkers> {
        let mut cursor = Cursor::mapped(Arc::clone(partition.log()), position);
        cursor.context = context;
        let is_filtered = self.isolation_level == IsolationLevel::ReadCommitted;
        PartitionReader::new(cursor, is_filtered.then(|| LogMarkers::filter(self.coordinator.as_ref())))
    }

    /// Makes the last assigned partition, which is on a remote broker, check its position against the leader's epochs.
    pub(crate) fn track_epochs(&mut self, epochs: Arc<EpochHistory>) {
        self.assigned.last_mut().expect("the partition was just assigned").reader.cursor.context.epochs = Some(epochs);
    }

    /// Starts the partition at index `at` again where its log differs from the records that were read.
    #[cold]
    fn rewind_diverged(&mut self, at: usize, offset: Offset) {
        let Assigned { partition, reader, .. } = &self.assigned[at];
        let offsets = offset.min(reader.position())..reader.position();
        let reader = self.reader_at(partition, offsets.start, reader.cursor.context.clone());
        if let Some(first) = self.dropped.remove(partition.name()).filter(|first| *first < offsets.start) {
            self.dropped.add(partition.name(), first);
        }
        if !offsets.is_empty() {
            self.rewound.push((Arc::clone(partition), offsets));
        }
        self.assigned[at].reader = reader;
    }

    /// Makes fetches from the last assigned partition fail inside a skipped loss with which its log starts, as those of
    /// Kafka clients do.
    pub(crate) fn reject_lost_start(&mut self) {
        let assigned = self.assigned.last_mut().expect("the partition was just assigned");
        assigned.lost_start = skipped::at_start(assigned.partition.log());
    }

    /// Starts reading a partition at `position`, an offset that the consumer group has stored. Unlike
    /// [`assign`](Self::assign), this tolerates an offset that the local replica has not reached yet, because another
    /// node may have stored it.
    pub(crate) fn resume(&mut self, topic: &Topic, partition: PartitionId, position: Offset) -> Result<()> {
        self.assign(topic, partition, position)?;
        self.assigned.last_mut().expect("the partition was just assigned").reader.cursor.resume();
        Ok(())
    }

    /// Removes the partitions selected by `is_theirs` and returns their positions. The last fetch must have been
    /// released with [`release_fetched`](Self::release_fetched).
    pub(crate) fn unassign(&mut self, is_theirs: impl Fn(TopicId, PartitionId) -> bool) -> Vec<PartitionOffset> {
        self.unassign_with_dropped(is_theirs).0
    }

    /// Removes partitions like [`unassign`](Self::unassign), and also returns their dropped batches.
    pub(super) fn unassign_with_dropped(
        &mut self,
        is_theirs: impl Fn(TopicId, PartitionId) -> bool,
    ) -> (Vec<PartitionOffset>, DroppedBatches) {
        debug_assert!(
            self.fetched.runs.is_empty(),
            "partitions unassigned while {} runs are still held",
            self.fetched.runs.len()
        );
        let place = |assigned: &Assigned| (assigned.topic.id(), assigned.partition.name().partition);
        let (gone, kept) = std::mem::take(&mut self.assigned).into_iter().partition(|assigned| {
            let (topic, partition) = place(assigned);
            is_theirs(topic, partition)
        });
        self.assigned = kept;
        self.active = ActivePartitions::new(self.assigned.len());
        let names = self.assigned.iter().map(|assigned| assigned.partition.name().clone());
        self.indexes = names.zip(0..).collect();
        self.mapped = self.assigned.iter().filter(|assigned| assigned.keeps_map).count();
        self.next_partition = 0;
        let left = |Assigned { topic, partition, reader, .. }: Assigned| PartitionOffset {
            topic: topic.id(),
            partition,
            offset: reader.position(),
        };
        let left: Vec<_> = Vec::into_iter(gone).map(left).collect();
        let mut dropped = DroppedBatches::default();
        for name in left.iter().map(|left| left.partition.name()) {
            if let Some(first) = self.dropped.remove(name) {
                dropped.add(name, first);
            }
        }
        (left, dropped)
    }

    /// Drops the record batches and corruption reports that the previous `fetch` call kept for the consumer to read.
    pub(crate) fn release_fetched(&mut self) {
        self.note_dropped();
        self.fetched.clear();
        self.skipped.clear();
        self.touched.clear();
    }

    /// Counts the last fetch as dropped if the application has not settled it. The application no longer has the batch.
    fn note_dropped(&mut self) {
        if std::mem::take(&mut self.is_unsettled) {
            for (at, offset) in self.fetched.starts_of_last(self.len()) {
                self.dropped.add(self.assigned[at].partition.name(), offset);
            }
        }
    }

    /// Returns the batches that the application has dropped.
    pub(super) fn dropped(&mut self) -> &DroppedBatches {
        self.note_dropped();
        &self.dropped
    }

    /// Moves back to the first dropped batch of each partition, so that its records are fetched again. Returns those batches.
    pub(super) fn return_to_dropped(&mut self) -> DroppedBatches {
        self.note_dropped();
        let dropped = std::mem::take(&mut self.dropped);
        dropped.iter().for_each(|(partition, offset)| self.rewind_to(partition, offset));
        dropped
    }

    /// Stops keeping any segment mapped. Call it when a poll fails, because the caller may not poll again.
    pub(crate) fn release_maps(&mut self) {
        self.assigned.iter_mut().for_each(|assigned| assigned.keep_or_release_map(false));
        self.mapped = 0;
    }

    pub(crate) fn has_partitions(&self) -> bool {
        !self.assigned.is_empty()
    }

    pub(crate) fn visibility(&self) -> Visibility {
        self.visibility
    }

    /// Returns the notifiers that signal new records in the assigned partitions.
    pub(crate) fn notifiers(&self) -> impl Iterator<Item = &Notify> {
        self.active()
            .map(|assigned| assigned.partition.visibility_notify(self.visibility))
            .chain(self.active.notifier())
    }

    fn active(&self) -> impl Iterator<Item = &Assigned> {
        self.active.iter().map(|at| &self.assigned[at])
    }

    /// Activates the quiet partitions that have changed, or all of them if a new quota or a close may make them fail.
    fn activate_changed(&mut self) {
        self.active.activate_marked();
        let Some(context) = self.assigned.first().map(|assigned| assigned.topic.context()) else { return };
        let quotas = context.limiter.version();
        if std::mem::replace(&mut self.quotas_seen, quotas) != quotas || context.check_open().is_err() {
            self.active = ActivePartitions::new(self.assigned.len());
        }
    }

    /// Returns whether a fetch may find records or report that a topic is closed.
    pub(crate) fn is_ready(&self) -> bool {
        if self.is_suspended {
            return false;
        }
        let has_next = |assigned: &Assigned| match assigned.partition.log() {
            _ if let Some(has_news) = assigned.reader.can_unblock() => has_news,
            log if log.remote().is_some() => assigned.reader.rest().is_some() || assigned.reader.cursor.has_received(),
            log => {
                assigned.reader.position() < log.visible_end(self.visibility) && !assigned.reader.cursor.awaits_repair()
            }
        };
        let is_ready = self.active.has_marks()
            || self.active().any(|assigned| {
                let is_closed = || assigned.topic.check_open().is_err();
                let may_be_read = || !assigned.is_paused && assigned.meter.cached_throttle_time().is_zero();
                (has_next(assigned) && may_be_read()) || is_closed()
            });
        if !is_ready {
            self.starve();
        }
        is_ready
    }

    /// Returns whether records of a readable partition on another node may be on their way.
    pub(crate) fn expects_more(&self) -> bool {
        let expects_more = |Assigned { reader, .. }: &Assigned| match &reader.filter {
            Some(filter) if reader.can_unblock().is_some() => filter.source.expects_more(),
            _ => reader.cursor.expects_more(),
        };
        let remote = self.active().filter(|assigned| assigned.partition.log().remote().is_some());
        remote.filter(|it| !it.is_paused && it.meter.cached_throttle_time().is_zero()).any(expects_more)
    }

    /// Returns the partitions that have gone back because their log has lost records, with the offsets to read again.
    pub(crate) fn take_rewound(&mut self) -> Vec<(Arc<Partition>, Range<Offset>)> {
        std::mem::take(&mut self.rewound)
    }

    /// Lets the partitions on another host fetch beyond the memory budget, because none of them has anything to read.
    fn starve(&self) {
        self.demand.iter().for_each(|demand| demand.starve());
    }

    /// Schedules a timer that wakes the tasks waiting on the quota manager `limiter` when the remaining throttle time,
    /// `left`, has passed. Without the timer, nothing would wake a throttled async consumer.
    pub(crate) fn wake_after(&self, left: Duration, limiter: &Arc<QuotaManager>) {
        let Some(context) = self.assigned.first().map(|assigned| assigned.topic.context()) else { return };
        // Without a timer, the next notification wakes the task instead.
        context.wake_timer.after(left, limiter);
    }

    /// Finds the unpaused partition whose throttling ends first, and returns its quota manager and remaining throttle
    /// time. Returns `None` if no partition is throttled.
    pub(crate) fn throttled(&self) -> Option<(&Arc<QuotaManager>, Duration)> {
        let left = |assigned: &Assigned| assigned.meter.cached_throttle_time();
        let throttled = self.active().filter(|assigned| !assigned.is_paused && !left(assigned).is_zero());
        throttled.map(|assigned| (assigned.meter.limiter(), left(assigned))).min_by_key(|(_, left)| *left)
    }

    /// Reads the next records of the assigned partitions into this fetcher, up to the poll limits, and advances the
    /// consumer's positions. Returns whether it found records or skipped corruption.
    pub(crate) fn fetch(&mut self) -> Result<bool> {
        self.fetch_up_to(self.limits)
    }

    /// Fetches like [`fetch`](Self::fetch), but no more than `records` records.
    pub(crate) fn fetch_at_most(&mut self, records: usize) -> Result<bool> {
        self.fetch_up_to(Limits { records: self.limits.records.min(records), ..self.limits })
    }

    /// Fetches like [`fetch`](Self::fetch), with other limits.
    pub(crate) fn fetch_up_to(&mut self, limits: Limits) -> Result<bool> {
        self.release_fetched();
        if self.is_suspended {
            return Ok(false);
        }
        self.fetched.limits = limits;
        self.activate_changed();
        let first = self.next_partition;
        let count = self.active.iter().len();
        let mut is_whole_round = true;
        for _ in 0..count {
            let Some(at) = self.active.next_from(self.next_partition) else { break };
            self.next_partition = (at + 1) % self.assigned.len();
            is_whole_round = false;
            let is_due = self.assigned[at].is_readable();
            let fetched = is_due.and_then(|is_due| if is_due { self.fetch_from(at) } else { Ok(()) });
            let assigned = &mut self.assigned[at];
            self.mapped -= usize::from(assigned.keeps_map);
            assigned.keep_or_release_map(self.mapped < self.mapped_max);
            self.mapped += usize::from(assigned.keeps_map);
            if let Err(error) = fetched {
                // Return the records of other partitions first. The next fetch starts at this partition and hits the
                // error again.
                if self.fetched.records.is_empty() && self.skipped.is_empty() {
                    self.release_maps();
                    return Err(error);
                }
                self.next_partition = at;
                break;
            }
            if self.assigned[at].reader.exceeds_budget()
                && !self.assigned[at].is_paused
                && self.touched.last() == Some(&at)
            {
                self.next_partition = at;
                break;
            }
            if self.fetched.is_full() || self.touched.len() >= self.mapped_max {
                break;
            }
            let Assigned { topic, partition, reader, keeps_map, .. } = &self.assigned[at];
            // A partition that has just had records is likely to have more at the next fetch.
            if self.touched.last() != Some(&at) && !keeps_map && reader.can_unblock().is_none() {
                self.active.rest(at, topic, partition, reader.position());
            }
            is_whole_round = true;
        }
        if is_whole_round {
            self.next_partition = first;
        }
        let has_found = !self.fetched.records.is_empty() || !self.skipped.is_empty();
        if !has_found {
            self.starve();
        }
        Ok(has_found)
    }

    fn fetch_from(&mut self, at: usize) -> Result<()> {
        let assigned = &mut self.assigned[at];
        let offset = assigned.reader.position();
        let log = assigned.partition.log();
        if offset < assigned.lost_start.end && offset > assigned.lost_start.start.max(log.start()) {
            let (first, end) = (assigned.lost_start.end.max(log.start()), log.end());
            return Err(Error::OffsetOutOfRange { partition: log.partition().clone(), offset, first, end });
        }
        let visible = assigned.partition.log().visible_end(self.visibility);
        let before = self.fetched.records.len();
        let filled = loop {
            if self.mapped <= READ_AHEAD_MAX {
                assigned.reader.cursor.read_ahead(self.fetched.records.len() == before);
            }
            match self.fetched.fill_step(&mut assigned.reader, at, visible, self.limits) {
                Err(Error::OffsetOutOfRange { .. }) if assigned.skip_released() => {}
                Ok(true) if !self.fetched.is_full() => {}
                filled => break filled.map(drop),
            }
        };
        let skipped = assigned.reader.take_skipped(&assigned.partition);
        let bytes = assigned.reader.take_bytes_read();
        if bytes > 0 || !skipped.is_empty() || self.fetched.records.len() > before {
            self.touched.push(at);
            self.skipped.extend(skipped);
        }
        // This is done once per poll instead of once per batch, because all consumers of the partition contend for its
        // counter.
        if bytes > 0 {
            assigned.meter.charge(bytes);
            assigned.partition.count_read(bytes);
        }
        match filled {
            // The records of this fetch go first. The next one meets the divergence again.
            Err(Error::Diverged { .. }) if self.fetched.records.len() > before => Ok(()),
            Err(Error::Diverged { offset, .. }) => {
                self.rewind_diverged(at, offset);
                Ok(())
            }
            filled => filled,
        }
    }

    /// Returns the number of records in the last fetch.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.fetched.records.len()
    }

    /// Returns the number of records in the last fetch, and the total size of their batches.
    pub(crate) fn fetched_size(&self) -> Limits {
        Limits { records: self.len(), bytes: self.fetched.bytes }
    }

    /// Returns whether a fetch quota applied to any partition when it was last read.
    pub(crate) fn has_quota(&self) -> bool {
        self.assigned.iter().any(|assigned| assigned.meter.has_quota())
    }

    /// Returns whether the last fetch had larger limits than an ordinary one.
    pub(crate) fn is_grown(&self) -> bool {
        self.fetched.limits.records > self.limits.records || self.fetched.limits.bytes > self.limits.bytes
    }

    /// Returns the run of records at `index` in the last fetch.
    pub(crate) fn run(&self, index: usize) -> Option<RunView<'_>> {
        let (Run { first, from, .. }, records) = self.fetched.run(index)?;
        let Assigned { topic, partition, .. } = &self.assigned[*from];
        Some(RunView { topic, partition, records, buffer: first.buffer(), first })
    }

    /// Returns the record at `index` in the last fetch, with its topic and partition.
    #[cfg(feature = "dashboard")]
    pub(crate) fn record(&self, index: usize) -> Option<(RecordView<'_>, &Topic, PartitionId)> {
        let run = self.run(self.fetched.runs.partition_point(|run| run.end <= index))?;
        Some((self.fetched.records[index].view(run.buffer), run.topic, run.partition.name().partition))
    }

    /// Returns the corrupt ranges that the last fetch skipped.
    pub(crate) fn skipped(&self) -> &[Corruption] {
        &self.skipped
    }

    /// Returns the new position of each partition in which the last fetch returned or skipped records.
    pub(crate) fn fetched_offsets(&self) -> Vec<PartitionOffset> {
        let lent = self.touched.iter().map(|at| {
            let Assigned { topic, partition, reader, .. } = &self.assigned[*at];
            PartitionOffset { topic: topic.id(), partition: Arc::clone(partition), offset: reader.position() }
        });
        lent.collect()
    }

    pub(crate) fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        let assigned = self.find_mut(partition)?;
        assigned.topic.catch_up_for(partition.partition, Start::Offset(offset))?;
        let offset = assigned.partition.log().check_offset(offset)?;
        self.move_to(partition, (offset, None)).map(drop)
    }

    /// Rewinds a partition to an offset that was read earlier. If retention has deleted that offset, the next fetch
    /// fails.
    pub(crate) fn rewind_to(&mut self, partition: &TopicPartition, offset: Offset) {
        if let Ok(assigned) = self.find_mut(partition)
            && assigned.reader.position() != offset
        {
            assigned.reader.seek(offset);
        }
    }

    /// Resolves `start` to an offset, seeks to it and returns it.
    pub(crate) fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let position = self.resolve(partition, start)?;
        self.move_to(partition, position)
    }

    /// Resolves `start` to a position in an assigned partition's log.
    pub(crate) fn resolve(&self, partition: &TopicPartition, start: Start) -> Result<Position> {
        let Assigned { topic, partition, .. } = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        topic.catch_up_for(partition.name().partition, start)?;
        let role = topic.context().role();
        let log = partition.log();
        if !role.is_remote() || matches!(start, Start::Offset(_)) {
            return Ok((log.check_offset(self.offset_of(partition, start)?)?, None));
        }
        let lookups = OffsetLookups::new(start, self.isolation_level);
        role.look_up(&lookups, [log]);
        lookups.wait_for(log.partition_key())
    }

    /// Moves to a position that the application has chosen, and returns its offset. The application thereby answers for the
    /// batches that it has dropped in the partition.
    pub(crate) fn move_to(&mut self, partition: &TopicPartition, (offset, epoch): Position) -> Result<Offset> {
        self.note_dropped();
        self.dropped.remove(partition);
        let reader = &mut self.find_mut(partition)?.reader;
        reader.seek(offset);
        // The application may be answering a divergence, so the earlier epochs no longer count.
        if let Some(epochs) = reader.cursor.context.epochs.as_ref().filter(|it| it.epoch_at(offset) != epoch) {
            epochs.restart(offset, epoch);
            reader.cursor.stop_prefetch();
        }
        Ok(offset)
    }

    /// Returns a fetcher that has only `partition`, at the same position, for a lookup on another thread.
    pub(crate) fn copy_of(&self, partition: &TopicPartition) -> Result<Self> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let mut copy = self.without_partitions();
        copy.assign(&assigned.topic, partition.partition, assigned.reader.position())?;
        Ok(copy)
    }

    /// Pauses or resumes a partition.
    pub(crate) fn pause(&mut self, partition: &TopicPartition, is_paused: bool) -> Result<()> {
        let has_no_budget = self.demand.as_ref().is_some_and(|demand| demand.is_over_budget());
        let assigned = self.find_mut(partition)?;
        assigned.is_paused = is_paused;
        if is_paused && has_no_budget {
            assigned.reader.cursor.stop_prefetch();
        }
        Ok(())
    }

    /// Returns the paused partitions.
    pub(crate) fn paused(&self) -> Vec<TopicPartition> {
        let paused = self.assigned.iter().filter(|assigned| assigned.is_paused);
        paused.map(|assigned| assigned.partition.name().clone()).collect()
    }

    /// Returns whether [`prepare_commit`](Self::prepare_commit) may ask another host about `offset`.
    pub(crate) fn must_look_up(&self, partition: &TopicPartition, offset: Offset) -> bool {
        let log = self.find(partition).map(|assigned| assigned.partition.log());
        log.is_some_and(|log| !log.is_known_offset(offset))
    }

    /// Validates `offset` for a commit. It must be in the log and must not exceed the partition's position.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`], [`Error::CommitAhead`] or [`Error::OffsetOutOfRange`].
    pub(crate) fn prepare_commit(&self, partition: &TopicPartition, offset: Offset) -> Result<PartitionOffset> {
        let assigned = self.find(partition).ok_or_else(|| not_assigned(partition))?;
        let position = assigned.reader.position();
        if offset > position {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position });
        }
        assigned.topic.catch_up_for(partition.partition, Start::Offset(offset))?;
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
        meant.try_for_each(|assigned| assigned.partition.log().check_offset(assigned.reader.position()).map(drop))
    }

    /// Returns the topic ID and partition number of each assigned partition.
    pub(crate) fn partition_keys(&self) -> SortedSet<TopicIdPartition> {
        self.assigned.iter().map(|assigned| (assigned.topic.id(), assigned.partition.name().partition)).collect()
    }

    pub(crate) fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.find(partition).map(|assigned| assigned.reader.position())
    }

    pub(crate) fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        self.assigned.iter().map(|assigned| (assigned.partition.name().clone(), assigned.reader.position())).collect()
    }

    /// Returns the positions after making the records before them durable. Where that fails, the position is moved back
    /// to the durable end, because the later records may be lost.
    pub(crate) fn durable_positions(&self) -> Vec<(TopicPartition, Offset)> {
        let needs_sync = |it: &Assigned| {
            let log = it.partition.log();
            it.partition.replicated().is_none() && (log.durable_end() + 1..=log.end()).contains(&it.reader.position())
        };
        let unsynced = self.assigned.iter().filter(|it| needs_sync(it));
        sync_all(&Vec::from_iter(unsynced.map(|it| (it.partition.log(), it.reader.position()))));
        let position =
            |it: &Assigned| if needs_sync(it) { it.partition.log().durable_end() } else { it.reader.position() };
        self.assigned.iter().map(|it| (it.partition.name().clone(), position(it))).collect()
    }

    pub(crate) fn topic_of(&self, partition: &TopicPartition) -> Option<TopicId> {
        self.find(partition).map(|assigned| assigned.topic.id())
    }

    /// Returns whether a node may have yet to receive records of the partitions that are not paused, or to learn whether they
    /// are still the consumer's.
    pub(crate) fn is_catching_up(&self, knowledge: &Knowledge) -> bool {
        if !self.is_suspended && knowledge.is_current() {
            return false;
        }
        match knowledge.freshness(self.shards()) {
            Freshness::Current => self.is_suspended,
            Freshness::Stale => false,
            Freshness::Unknown | Freshness::CatchingUp => true,
        }
    }

    /// Returns the shard of each partition that is not paused.
    pub(crate) fn shards(&self) -> impl Iterator<Item = ShardKey> {
        self.assigned.iter().filter(|it| !it.is_paused).map(|it| it.partition.shard())
    }

    fn find(&self, partition: &TopicPartition) -> Option<&Assigned> {
        self.indexes.get(partition).map(|at| &self.assigned[*at])
    }

    fn find_mut(&mut self, partition: &TopicPartition) -> Result<&mut Assigned> {
        let at = *self.indexes.get(partition).ok_or_else(|| not_assigned(partition))?;
        self.active.activate(at);
        Ok(&mut self.assigned[at])
    }

    /// Rewinds the positions, so that the next poll returns the records of the last fetch again.
    pub(crate) fn rewind_fetched(&mut self) {
        self.is_unsettled = false;
        for (at, offset) in self.fetched.starts_of_last(self.len()) {
            self.assigned[at].reader.seek(offset);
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
            topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
            fetcher.assign(topic, 0, 0).expect("there");
        }
        topics[1].delete_with(|| Ok(())).expect("deleted");
        assert!(fetcher.fetch().expect("the remaining topic's records are returned first"));
        assert_eq!(fetcher.len(), 1);
        assert!(matches!(fetcher.fetch(), Err(Error::TopicDeleted { .. })));
    }

    #[test]
    #[cfg(feature = "compression")]
    fn decompressed_batches_of_many_partitions_stay_within_their_budget() {
        use crate::common::config::topic::TopicCompression;

        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").partitions(20).create().expect("a topic");
        topic.alter(|config| config.compression = TopicCompression::Lz4).expect("altered");
        let mut producer = topic.producer().expect("a producer");
        let mut fetcher = Fetcher::new(Visibility::default(), Limits { records: 100, bytes: 1 << 20 });
        for partition in 0..20 {
            let records = vec![Record::new(&[7; 1000]).partition(partition); 277];
            (0..3).for_each(|_| _ = producer.send_batch(&records).expect("sent"));
            fetcher.assign(&topic, partition, 0).expect("there");
        }
        let mut count = 0;
        while fetcher.fetch().expect("fetched") {
            // In this build, the budget is 1 MiB.
            assert!(fetcher.assigned.iter().filter(|it| it.reader.rest().is_some()).count() <= 5);
            let positions = || fetcher.assigned.iter().map(|it| it.reader.position());
            assert!(positions().max() < Some(3 * 277) || positions().min() > Some(0), "a partition has had no turn");
            count += fetcher.len();
        }
        assert_eq!(count, 20 * 3 * 277);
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
                fetcher
                    .assigned
                    .iter()
                    .filter(|it| it.reader.cursor.holds_segment() || it.reader.rest().is_some())
                    .count()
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
        (0..10).for_each(|_| _ = producer.produce(Record::new("v")).expect("sent"));
        for isolation_level in [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted] {
            let limits = Limits { records: 8, bytes: 1 << 20 };
            let mut fetcher = Fetcher { isolation_level, ..Fetcher::new(Visibility::default(), limits) };
            fetcher.assign(&topic, 0, 0).expect("there");
            for records in [8, 2] {
                assert!(fetcher.fetch().expect("fetched"));
                assert_eq!((fetcher.len(), fetcher.fetched.runs.len()), (records, 1));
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
