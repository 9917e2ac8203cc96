//! The order in which the parked jobs of one partition are delivered.

use std::collections::VecDeque;
use std::time::Duration;

use crate::common::types::{Offset, Timestamp};
use crate::queue::store::paged_set::{Paged, PagedSet, Unsorted};

/// The longest sleep until a job that follows the wall clock is due. The clock may be set, or the machine suspended.
const WALL_CLOCK_CHECK: Duration = Duration::from_secs(1);
/// The largest due time that keeps its order. It is a million years away.
const DUE_MAX: i64 = i64::MAX >> 8;

/// A ready job's place in the order of delivery: the highest priority comes first, then the earliest due time, and then
/// the lowest offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Rank {
    /// The inverted priority in the highest byte, and the due time in the others.
    order: i64,
    pub(crate) offset: Offset,
}

impl Rank {
    pub(crate) fn new(priority: i8, due: Timestamp, offset: Offset) -> Self {
        Self { order: (i64::from(!priority) << 56) + (due.0.clamp(-DUE_MAX, DUE_MAX) + DUE_MAX), offset }
    }

    pub(crate) fn with_offset(self, offset: Offset) -> Self {
        Self { offset, ..self }
    }

    pub(crate) fn priority(self) -> i8 {
        !((self.order >> 56) as i8)
    }

    pub(crate) fn due(self) -> Timestamp {
        Timestamp((self.order & ((1 << 56) - 1)) - DUE_MAX)
    }

    /// Returns the rank that puts this job before all others of its priority.
    pub(crate) fn foremost(self) -> Self {
        Self::new(self.priority(), Timestamp(i64::MIN), self.offset)
    }
}

impl Paged for Rank {
    type Key = Self;
    type Fields = [u64; 2];

    fn key(&self) -> Self {
        *self
    }

    fn to_fields(self) -> Self::Fields {
        [self.order.cast_unsigned(), self.offset]
    }

    fn from_fields([order, offset]: Self::Fields) -> Self {
        Self { order: order.cast_signed(), offset }
    }
}

/// The time at which a parked job becomes ready.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Due {
    Now,
    Uptime(Duration),
    /// The due time in the job's rank.
    WallClock,
}

/// A waiting job, ordered by the time at which it becomes ready.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Timer {
    /// For a retry, the uptime in milliseconds. Otherwise the due time, with the priority in its lowest byte.
    time: i64,
    offset: Offset,
}

impl Timer {
    fn by_wall_clock(rank: Rank) -> Self {
        Self { time: rank.due().0 << 8 | i64::from(rank.priority().cast_unsigned()), offset: rank.offset }
    }

    fn rank(self) -> Rank {
        Rank::new(self.time as i8, Timestamp(self.time >> 8), self.offset)
    }
}

impl Paged for Timer {
    type Key = Self;
    type Fields = [u64; 2];

    fn key(&self) -> Self {
        *self
    }

    fn to_fields(self) -> Self::Fields {
        [self.time.cast_unsigned(), self.offset]
    }

    fn from_fields([time, offset]: Self::Fields) -> Self {
        Self { time: time.cast_signed(), offset }
    }
}

/// A job that waits for an uptime.
#[derive(Clone, Copy, Debug)]
struct Retry {
    rank: Rank,
    due_ms: i64,
}

impl Paged for Retry {
    type Key = Offset;
    type Fields = [u64; 3];

    fn key(&self) -> Offset {
        self.rank.offset
    }

    fn to_fields(self) -> Self::Fields {
        let [order, offset] = self.rank.to_fields();
        [order, offset, self.due_ms.cast_unsigned()]
    }

    fn from_fields([order, offset, due_ms]: Self::Fields) -> Self {
        Self { rank: Rank::from_fields([order, offset]), due_ms: due_ms.cast_signed() }
    }
}

/// The parked jobs of one partition that are not loaded: those that wait, and those that are ready.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    by_uptime: PagedSet<Timer>,
    /// The jobs of `by_uptime`, by offset.
    retries: PagedSet<Retry>,
    by_wall_clock: PagedSet<Timer>,
    ready: PagedSet<Rank>,
    /// The ready jobs whose records are being read, without the partition's lock. They still count as ready.
    loading: VecDeque<Offset>,
    /// The jobs that are not in their sets yet, while a stored schedule is restored.
    restored: Option<Restored>,
    /// Whether a job that becomes ready ranks by its offset and not by its due time, as the values of a channel do.
    pub(super) is_by_offset: bool,
}

#[derive(Debug, Default)]
struct Restored {
    by_uptime: Unsorted<Timer>,
    by_wall_clock: Unsorted<Timer>,
    ready: Unsorted<Rank>,
}

/// Adds `value` to `set`, through `unsorted` if there is one.
fn add_to<T: Paged>(set: &mut PagedSet<T>, unsorted: Option<&mut Unsorted<T>>, value: T) {
    match unsorted {
        Some(unsorted) => unsorted.add(set, value),
        None => _ = set.insert(value),
    }
}

impl Schedule {
    /// Creates a schedule to which many jobs are added. Call [`end_restore`](Self::end_restore) before any other method.
    pub(crate) fn begin_restore() -> Self {
        Self { restored: Some(Restored::default()), ..Self::default() }
    }

    pub(crate) fn end_restore(&mut self) {
        if let Some(mut restored) = self.restored.take() {
            restored.by_uptime.merge_into(&mut self.by_uptime);
            restored.by_wall_clock.merge_into(&mut self.by_wall_clock);
            restored.ready.merge_into(&mut self.ready);
        }
    }

    /// Adds a job, which must not be in the schedule.
    pub(crate) fn add(&mut self, rank: Rank, due: Due) {
        let ready_rank = self.when_ready(rank);
        let restored = self.restored.as_mut();
        match due {
            Due::Now => add_to(&mut self.ready, restored.map(|it| &mut it.ready), ready_rank),
            Due::Uptime(due) => {
                let due_ms = saturate(due.as_nanos().div_ceil(1_000_000));
                let timer = Timer { time: due_ms, offset: rank.offset };
                add_to(&mut self.by_uptime, restored.map(|it| &mut it.by_uptime), timer);
                self.retries.insert(Retry { rank: ready_rank, due_ms });
            }
            Due::WallClock => {
                add_to(&mut self.by_wall_clock, restored.map(|it| &mut it.by_wall_clock), Timer::by_wall_clock(rank))
            }
        }
    }

    fn when_ready(&self, rank: Rank) -> Rank {
        if self.is_by_offset { rank.foremost() } else { rank }
    }

    /// Removes the job that was added with `rank` or its [foremost](Rank::foremost) form, if it is in the schedule.
    pub(crate) fn remove(&mut self, rank: Rank) {
        let is_removed = self.by_wall_clock.remove(Timer::by_wall_clock(rank)).is_some()
            || self.remove_retry(rank.offset).is_some()
            || self.ready.remove(rank).or_else(|| self.ready.remove(rank.foremost())).is_some();
        if !is_removed {
            self.loading.retain(|offset| *offset != rank.offset);
        }
    }

    fn remove_retry(&mut self, offset: Offset) -> Option<Rank> {
        let Retry { rank, due_ms } = self.retries.remove(offset)?;
        self.by_uptime.remove(Timer { time: due_ms, offset });
        Some(rank)
    }

    /// Returns whether the job that was added with `rank`, and is still in the schedule, has yet to become ready.
    pub(crate) fn is_waiting(&self, rank: Rank) -> bool {
        // Ready jobs are usually few, so that their set is in the processor's cache.
        self.ready.get(rank).or_else(|| self.ready.get(rank.foremost())).is_none()
            && !self.loading.contains(&rank.offset)
    }

    /// Returns the uptime at which the retry delay of the job at `offset` ends, if it has one.
    pub(crate) fn retry_at(&self, offset: Offset) -> Option<Duration> {
        self.retries.get(offset).map(|retry| millis(retry.due_ms))
    }

    /// Makes the jobs ready that are due at the uptime `now`. Calls `wall` only if a job follows the wall clock.
    pub(crate) fn tick(&mut self, now: Duration, wall: impl FnOnce() -> Timestamp) {
        while let Some(timer) = self.by_uptime.first().filter(|timer| timer.time <= saturate(now.as_millis())) {
            let rank = self.remove_retry(timer.offset).expect("a timer has its retry");
            self.ready.insert(rank);
        }
        let wall = self.by_wall_clock.first().map(|_| wall());
        while let Some(timer) = self.by_wall_clock.first().filter(|timer| Some(timer.rank().due()) <= wall) {
            self.by_wall_clock.remove(timer);
            self.ready.insert(self.when_ready(timer.rank()));
        }
    }

    /// Returns the uptime at which to call [`tick`](Self::tick) again.
    pub(crate) fn next_tick(&self, now: Duration, wall: impl FnOnce() -> Timestamp) -> Option<Duration> {
        let left = self.by_wall_clock.first().map(|timer| millis(timer.rank().due().0.saturating_sub(wall().0)));
        let by_wall_clock = left.map(|left| now.saturating_add(left.min(WALL_CLOCK_CHECK)));
        self.by_uptime.first().map(|timer| millis(timer.time)).into_iter().chain(by_wall_clock).min()
    }

    pub(crate) fn first_ready(&self) -> Option<Rank> {
        self.ready.first()
    }

    /// Returns the job whose retry delay ends first.
    pub(crate) fn first_retry(&self) -> Option<Offset> {
        self.by_uptime.first().map(|timer| timer.offset)
    }

    /// Picks the first ready job. Call [`end_load`](Self::end_load) when its record has been read.
    pub(crate) fn begin_load(&mut self) -> Option<Rank> {
        let rank = self.ready.remove(self.first_ready()?)?;
        self.loading.push_back(rank.offset);
        Some(rank)
    }

    /// Returns whether the job is still wanted, and has not been removed meanwhile.
    pub(crate) fn end_load(&mut self, offset: Offset) -> bool {
        // Jobs are loaded in the order in which they were picked.
        self.loading.pop_front_if(|first| *first == offset).is_some()
    }

    pub(crate) fn loading_len(&self) -> usize {
        self.loading.len()
    }

    /// Returns the number of ready jobs that can be picked.
    pub(crate) fn ready_len(&self) -> usize {
        self.ready.len()
    }

    pub(crate) fn retry_len(&self) -> usize {
        self.retries.len()
    }

    pub(crate) fn waiting_len(&self) -> usize {
        self.retries.len() + self.by_wall_clock.len()
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn ready(&self) -> impl Iterator<Item = Offset> {
        self.ready.iter().map(|rank| rank.offset).chain(self.loading.iter().copied())
    }

    /// Returns the jobs that wait for a retry.
    pub(crate) fn retries(&self) -> impl Iterator<Item = Offset> {
        self.by_uptime.iter().map(|timer| timer.offset)
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn waiting(&self) -> impl Iterator<Item = Offset> {
        self.by_uptime.iter().chain(self.by_wall_clock.iter()).map(|timer| timer.offset)
    }
}

fn saturate(millis: u128) -> i64 {
    i64::try_from(millis).unwrap_or(i64::MAX)
}

fn millis(millis: i64) -> Duration {
    Duration::from_millis(millis.max(0).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranks_compare_by_priority_due_time_and_offset(jobs in [(i8::MIN..=i8::MAX, -DUE_MAX..=DUE_MAX, 0..2_u64), (-1..=1_i8, -DUE_MAX..=DUE_MAX, 0..2_u64)]) {
            let [one, other] = jobs.map(|(priority, due, offset)| Rank::new(priority, Timestamp(due), offset));
            let [first, second] = jobs.map(|(priority, due, offset)| (Reverse(priority), due, offset));
            prop_assert_eq!(one.cmp(&other), first.cmp(&second));
            prop_assert_eq!((one.priority(), one.due().0, one.offset), jobs[0]);
            prop_assert_eq!(Timer::by_wall_clock(one).rank(), one);
        }
    }
}
