//! Reads one partition for the web UI, forwards or backwards, in steps of bounded size.
//!
//! A log can only be read forwards, and the distance to the previous record is unknown, because compaction leaves gaps
//! and records may be large. A backward step therefore guesses a range of offsets. The range grows while it is cheap to
//! read, and shrinks when it exceeds the step's byte limit. A range of one offset always succeeds.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::quota::QuotaType;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::reader::Limits;
use crate::common::config::{OnThrottle, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::record::RecordView;
use crate::common::types::{Offset, Timestamp};
use crate::dashboard::record_json::{PREVIEW, Record};
use crate::dashboard::search::Search;
use crate::platform::time::Deadline;

/// How long one step waits for a partition that is stored only on other cluster nodes.
pub(super) const REMOTE_FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The bytes that are counted for a record in addition to its fields, so that empty records use up a limit too.
const RECORD_OVERHEAD: usize = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// The limits of one step.
#[derive(Clone, Copy)]
pub(super) struct StepLimits {
    /// The number of matching records to keep.
    pub(super) records: usize,
    /// The size after which no further batch is read. A compressed batch counts with its uncompressed size.
    pub(super) bytes: usize,
    /// When to stop waiting for other nodes.
    pub(super) deadline: Deadline,
}

/// The reason why a partition cannot be read at present.
pub(super) enum Obstacle {
    /// Another node has not answered in time, or a corrupt segment awaits repair.
    Stalled,
    Failed(Error),
}

/// One request's progress through a partition. Its positions lie between records: position `n` is just before offset `n`.
pub(super) struct Scan {
    partition: Arc<Partition>,
    direction: Direction,
    visible: Range<Offset>,
    origin: Offset,
    /// The position up to which the partition has been read.
    position: Offset,
    /// The matching records that have been read but not taken, in the scan's direction.
    matches: VecDeque<Record>,
    /// The timestamp of the record that was read last, in the scan's direction.
    reached: Option<Timestamp>,
    /// The number of offsets that the next backward step tries to read.
    stride: Offset,
    damage: Vec<(Range<Offset>, String)>,
    /// The size of the batches that have been read.
    pub(super) bytes: usize,
    pub(super) obstacle: Option<Obstacle>,
}

impl Scan {
    /// Starts at `origin`, or at the nearest position in `visible`.
    pub(super) fn new(partition: Arc<Partition>, visible: Range<Offset>, origin: Offset, direction: Direction) -> Self {
        let origin = origin.min(visible.end).max(visible.start);
        let (matches, reached, stride, damage, bytes, obstacle) = Default::default();
        Self {
            partition,
            direction,
            visible,
            origin,
            position: origin,
            matches,
            reached,
            stride,
            damage,
            bytes,
            obstacle,
        }
    }

    pub(super) fn visible(&self) -> Range<Offset> {
        self.visible.clone()
    }

    /// Returns the offsets whose matching records have all been taken.
    pub(super) fn covered(&self) -> Range<Offset> {
        let next = self.matches.front().map(|record| record.offset);
        match self.direction {
            Direction::Forward => self.origin..next.unwrap_or(self.position),
            Direction::Backward => next.map_or(self.position, |offset| offset + 1)..self.origin,
        }
    }

    /// Returns a message for each corrupt range among the covered offsets.
    pub(super) fn damage(&self) -> impl Iterator<Item = String> {
        let covered = self.covered();
        let within = self.damage.iter().filter(move |(it, _)| it.start.max(covered.start) < it.end.min(covered.end));
        within.map(|(_, message)| message.clone())
    }

    /// Returns a message if the partition could not be read.
    pub(super) fn unavailable(&self) -> Option<String> {
        let name = self.partition.name();
        Some(match self.obstacle.as_ref()? {
            Obstacle::Stalled => format!("{name} is left out: its node has not answered, or it is being repaired"),
            Obstacle::Failed(error) => format!("{name} is left out: {error}"),
        })
    }

    /// Returns whether there is a record to take or a step to make.
    pub(super) fn has_more(&self) -> bool {
        let last = if self.direction == Direction::Forward { self.visible.end } else { self.visible.start };
        !self.matches.is_empty() || self.position != last && self.obstacle.is_none()
    }

    /// Returns the timestamp of the next match. If there is none yet, returns the time that the scan has reached.
    pub(super) fn next_time(&self) -> Option<Timestamp> {
        self.matches.front().map(|record| record.timestamp).or(self.reached)
    }

    pub(super) fn take(&mut self) -> Option<Record> {
        self.matches.pop_front()
    }

    /// Reads further. The earlier matches must have been taken. After a failure the position is unchanged.
    pub(super) fn step(&mut self, topic: &Topic, search: &mut Search, limits: StepLimits) -> Result<(), Obstacle> {
        let range = match self.direction {
            Direction::Forward => self.position..self.visible.end,
            Direction::Backward => {
                if self.stride == 0 {
                    self.stride = limits.records as Offset;
                }
                self.position.saturating_sub(self.stride).max(self.visible.start)..self.position
            }
        };
        let before = self.bytes;
        let read = self.read(topic, range.clone(), search, limits)?;
        let position = match self.direction {
            Direction::Forward => read.end,
            Direction::Backward if read.end < range.end => {
                self.stride = ((read.end - range.start) / 2).max(1);
                return Ok(());
            }
            Direction::Backward => {
                if read.edge.is_none() {
                    self.stride = self.stride.saturating_mul(16);
                } else if read.batches == 1 || self.bytes - before < limits.bytes / 2 {
                    self.stride = self.stride.saturating_mul(2);
                }
                range.start
            }
        };
        // Matches beyond the limit were dropped, so the next step continues at the last one that was kept.
        (self.position, self.reached) = match read.matches.back().filter(|_| read.matches.len() == limits.records) {
            Some(last) => (last.offset + Offset::from(self.direction == Direction::Forward), Some(last.timestamp)),
            None => (position, read.edge.or(self.reached)),
        };
        self.matches = read.matches;
        Ok(())
    }

    /// Reads `range` from its start, one batch at a time, so that only one decompressed batch is in memory.
    fn read(
        &mut self,
        topic: &Topic,
        range: Range<Offset>,
        search: &mut Search,
        limits: StepLimits,
    ) -> Result<RangeRead, Obstacle> {
        let number = self.partition.name().partition;
        let mut fetcher = Fetcher::new(Visibility::APPENDED, Limits { records: usize::MAX, bytes: 1 });
        fetcher.assign(topic, number, range.start).map_err(Obstacle::Failed)?;
        let mut read = RangeRead { matches: VecDeque::new(), end: range.start, edge: None, batches: 0 };
        let bytes_max = self.bytes + limits.bytes;
        while read.end < range.end && self.bytes < bytes_max {
            match fetch_waiting(&mut fetcher, &self.partition, limits.deadline) {
                Ok(()) => fetcher.skipped().iter().for_each(|damage| self.note_damage(damage)),
                Err(Error::Damaged(damage)) if damage.to > read.end => {
                    self.note_damage(&damage);
                    read.end = damage.to.min(range.end);
                    fetcher.rewind_to(self.partition.name(), read.end);
                    continue;
                }
                Err(error) => return Err(Obstacle::Failed(error)),
            }
            let position = fetcher.position(self.partition.name()).unwrap_or(read.end);
            if position <= read.end {
                if self.direction == Direction::Forward && read.end > range.start {
                    break;
                }
                // An exhausted fetch quota also makes the fetch return nothing.
                let quota = topic.meter(QuotaType::Fetch).pass(|| 0, OnThrottle::Refuse, || Ok(()));
                return Err(quota.map_or_else(Obstacle::Failed, |_| Obstacle::Stalled));
            }
            (read.end, read.batches) = (position.min(range.end), read.batches + 1);

            let batch = || (0..fetcher.len()).filter_map(|index| fetcher.record(index)).map(|(record, ..)| record);
            self.bytes += fetcher.fetched_size().bytes.max(batch().map(|record| size_of_record(&record)).sum());
            let within = || batch().filter(|record| record.offset() < range.end);
            let preview = |record: RecordView<'_>| Record::new(number, &record, PREVIEW);
            if self.direction == Direction::Forward {
                read.edge = within().next_back().map(|record| record.timestamp()).or(read.edge);
                let room = limits.records - read.matches.len();
                read.matches.extend(within().filter(|record| search.matches(record)).take(room).map(preview));
                if read.matches.len() == limits.records {
                    break;
                }
            } else {
                read.edge = read.edge.or_else(|| within().next().map(|record| record.timestamp()));
                let newest = within().rev().filter(|record| search.matches(record)).take(limits.records);
                let mut matches: VecDeque<Record> = newest.map(preview).collect();
                matches.append(&mut read.matches);
                matches.truncate(limits.records);
                read.matches = matches;
            }
        }
        Ok(read)
    }

    fn note_damage(&mut self, damage: &Corruption) {
        let offsets = damage.from..damage.to;
        if self.damage.iter().all(|(known, _)| *known != offsets) {
            self.damage.push((offsets, damage.to_string()));
        }
    }
}

/// The result of reading a range of offsets.
struct RangeRead {
    /// The first matches in the scan's direction.
    matches: VecDeque<Record>,
    /// The offset at which reading stopped.
    end: Offset,
    /// The timestamp of the last record in the scan's direction, whether or not it matches.
    edge: Option<Timestamp>,
    batches: usize,
}

fn size_of_record(record: &RecordView<'_>) -> usize {
    let headers = record.headers().map(|header| 2 + header.name.len() + header.value.map_or(0, <[u8]>::len));
    RECORD_OVERHEAD + record.key().map_or(0, <[u8]>::len) + record.value().len() + headers.sum::<usize>()
}

/// Makes `fetcher` read the next records of `partition`. If the partition is stored only on other cluster nodes, waits
/// until the position moves or `deadline` has passed.
pub(super) fn fetch_waiting(fetcher: &mut Fetcher, partition: &Partition, deadline: Deadline) -> Result<()> {
    let before = fetcher.position(partition.name());
    let notify = partition.visibility_notify(Visibility::APPENDED);
    while !fetcher.fetch()?
        && partition.log().remote().is_some()
        && fetcher.position(partition.name()) == before
        && !deadline.has_passed()
    {
        notify.wait(deadline, || fetcher.is_ready().then_some(()));
    }
    Ok(())
}
