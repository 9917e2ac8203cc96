//! The order in which the parked jobs of one partition are delivered. It takes 16 bytes per job.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use crate::common::types::{Offset, Timestamp};

/// The longest sleep until a job that follows the wall clock is due. The clock may be set, or the machine suspended.
const WALL_CLOCK_CHECK: Duration = Duration::from_secs(1);

/// A ready job's place in the order of delivery: the highest priority comes first, and then the lowest offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Rank {
    priority: Reverse<i8>,
    pub(crate) offset: Offset,
}

impl Rank {
    pub(crate) fn new(priority: i8, offset: Offset) -> Self {
        Self { priority: Reverse(priority), offset }
    }

    pub(crate) fn priority(self) -> i8 {
        self.priority.0
    }
}

/// The time at which a parked job becomes ready.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Due {
    Now,
    Uptime(Duration),
    WallClock(Timestamp),
}

/// Waiting jobs by due time. The first number is that time in milliseconds, with the priority in its lowest byte.
#[derive(Debug, Default)]
struct Timers(BinaryHeap<Reverse<(i64, Offset)>>);

impl Timers {
    fn push(&mut self, due_ms: i64, rank: Rank) {
        let packed = due_ms.clamp(i64::MIN >> 8, i64::MAX >> 8) << 8 | i64::from(rank.priority().cast_unsigned());
        push(&mut self.0, Reverse((packed, rank.offset)));
    }

    fn first(&self) -> Option<(i64, Rank)> {
        self.0.peek().map(|Reverse((packed, offset))| (packed >> 8, Rank::new(*packed as i8, *offset)))
    }

    fn pop_due(&mut self, now_ms: i64) -> Option<Rank> {
        let (_, rank) = self.first().filter(|(due_ms, _)| *due_ms <= now_ms)?;
        pop(&mut self.0);
        Some(rank)
    }
}

/// Pushes onto a heap that grows by an eighth instead of doubling.
fn push<T: Ord>(heap: &mut BinaryHeap<T>, value: T) {
    if heap.len() == heap.capacity() {
        heap.reserve_exact(heap.len() / 8 + 16);
    }
    heap.push(value);
}

/// Pops from a heap, and frees its memory as it empties.
fn pop<T: Ord>(heap: &mut BinaryHeap<T>) -> Option<T> {
    if heap.len() + 64 < heap.capacity() / 2 {
        heap.shrink_to_fit();
    }
    heap.pop()
}

/// The parked jobs of one partition that are not loaded: those that wait, and those that are ready.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    by_uptime: Timers,
    by_wall_clock: Timers,
    ready: BinaryHeap<Reverse<Rank>>,
    /// The ready jobs whose records are being read, without the partition's lock. They still count as ready.
    loading: VecDeque<Offset>,
}

impl Schedule {
    /// Adds a job, which must not be in the schedule.
    pub(crate) fn add(&mut self, rank: Rank, due: Due) {
        match due {
            Due::Now => push(&mut self.ready, Reverse(rank)),
            Due::Uptime(due) => self.by_uptime.push(saturate(due.as_nanos().div_ceil(1_000_000)), rank),
            Due::WallClock(due) => self.by_wall_clock.push(due.0, rank),
        }
    }

    /// Makes the jobs ready that are due at the uptime `now`. Calls `wall` only if a job follows the wall clock.
    pub(crate) fn tick(&mut self, now: Duration, wall: impl FnOnce() -> Timestamp) {
        let wall = if self.by_wall_clock.0.is_empty() { 0 } else { wall().0 };
        let now = saturate(now.as_millis());
        while let Some(rank) = self.by_uptime.pop_due(now).or_else(|| self.by_wall_clock.pop_due(wall)) {
            self.add(rank, Due::Now);
        }
    }

    /// Returns the uptime at which to call [`tick`](Self::tick) again.
    pub(crate) fn next_tick(&self, now: Duration, wall: impl FnOnce() -> Timestamp) -> Option<Duration> {
        let millis = |ms: i64| Duration::from_millis(ms.max(0).unsigned_abs());
        let by_wall_clock = self
            .by_wall_clock
            .first()
            .map(|(due_ms, _)| now.saturating_add(millis(due_ms.saturating_sub(wall().0)).min(WALL_CLOCK_CHECK)));
        self.by_uptime.first().map(|(due_ms, _)| millis(due_ms)).into_iter().chain(by_wall_clock).min()
    }

    pub(crate) fn first_ready(&self) -> Option<Rank> {
        self.ready.peek().map(|rank| rank.0)
    }

    /// Returns the job whose retry delay ends first.
    pub(crate) fn first_retry(&self) -> Option<Offset> {
        self.by_uptime.first().map(|(_, rank)| rank.offset)
    }

    /// Picks the first ready job. Call [`end_load`](Self::end_load) when its record has been read.
    pub(crate) fn begin_load(&mut self) -> Option<Rank> {
        let Reverse(rank) = pop(&mut self.ready)?;
        self.loading.push_back(rank.offset);
        Some(rank)
    }

    pub(crate) fn end_load(&mut self, offset: Offset) {
        // Jobs are loaded in the order in which they were picked.
        if self.loading.front() == Some(&offset) {
            self.loading.pop_front();
        }
    }

    pub(crate) fn loading_len(&self) -> usize {
        self.loading.len()
    }

    /// Returns the number of ready jobs that can be picked.
    pub(crate) fn ready_len(&self) -> usize {
        self.ready.len()
    }

    pub(crate) fn waiting_len(&self) -> usize {
        self.by_uptime.0.len() + self.by_wall_clock.0.len()
    }

    pub(crate) fn ready(&self) -> impl Iterator<Item = Offset> {
        self.ready.iter().map(|rank| rank.0.offset).chain(self.loading.iter().copied())
    }

    /// Returns the jobs that wait for a retry.
    pub(crate) fn retries(&self) -> impl Iterator<Item = Offset> {
        self.by_uptime.0.iter().map(|Reverse((_, offset))| *offset)
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = Offset> {
        self.by_uptime.0.iter().chain(&self.by_wall_clock.0).map(|Reverse((_, offset))| *offset)
    }

    /// Removes the jobs at `offsets`, which are sorted. Takes time linear in the size of the schedule.
    pub(crate) fn remove(&mut self, offsets: &[Offset]) {
        let is_kept = |offset| offsets.binary_search(&offset).is_err();
        self.ready.retain(|rank| is_kept(rank.0.offset));
        self.loading.retain(|offset| is_kept(*offset));
        for timers in [&mut self.by_uptime, &mut self.by_wall_clock] {
            timers.0.retain(|Reverse((_, offset))| is_kept(*offset));
        }
    }
}

fn saturate(millis: u128) -> i64 {
    i64::try_from(millis).unwrap_or(i64::MAX)
}
