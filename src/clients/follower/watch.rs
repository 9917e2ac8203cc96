//! Tells a follower which partitions may have changed, and waits for such a change.
//!
//! The hints come from the `activity` file (format rule F-46). It may be missing, outdated or without slots, and the broker
//! omits some wakes. So every sleep has a timeout, which is as long as the partitions have been quiet, and a *recheck*
//! looks at everything from time to time.

use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::common::config::WaitStrategy;
use crate::common::sorted::CompactSort;
use crate::common::types::{PartitionId, Timestamp};
use crate::platform::blocking::{BlockingTask, Threads};
use crate::platform::fs::Fs;
use crate::platform::sync::{spin, thread, yield_now};
use crate::platform::time::{Clock, Deadline, Stopwatch};
use crate::storage::activity::layout::{Channels, Slot};
use crate::storage::activity::reader::{ActivityHeader, ActivityReader};
use crate::storage::activity::words::SleepEnd;
use crate::storage::activity::writer::{UNMUTED_NS, WAKE_GAP_NS};

/// How long [`WaitStrategy::Park`] spins after records. It covers the appends that follow a wake too closely for another.
const PARK_SPIN_NS: u64 = WAKE_GAP_NS + 5_000;
/// How long [`WaitStrategy::Yield`] spins after records.
const YIELD_SPIN_NS: u64 = 4_000;
/// The number of slots that a spinning thread reads between two readings of the clock.
const SLOTS_PER_CLOCK_READ: usize = 16;

/// The first timeout after activity if the broker may omit the next wake.
const SLEEP_MIN: Duration = Duration::from_millis(1);
/// The first timeout if the broker is known to make the next wake. It lies beyond the kernel's next tick: cancelling an
/// earlier timer reprograms the hardware, which doubles the latency of a wake in a virtual machine.
const SLEEP_WHILE_WOKEN: Duration = Duration::from_millis(25);
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// The longest sleep per partition if there are no slots, so that each timeout makes the follower look at all of them.
const SLEEP_PER_PARTITION: Duration = Duration::from_micros(200);

/// The time between rechecks while a broker announces its changes, and while none does, in milliseconds. With many
/// partitions it is one millisecond for each.
const RECHECK_MS: u64 = 1_000;
const UNANNOUNCED_RECHECK_MS: u64 = 100;

/// A follower that is woken this often without finding records shares its channel with a partition that it does not read.
const FUTILE_WAKES_MAX: u32 = 8;
/// If two such wakes in a row each end a sleep within this time, the follower ignores wakes for [`PAUSE`]. That spares its
/// CPU and the broker's. One is not enough, because a single append can cause two wakes.
const HASTY_WAKE_NS: u64 = 200_000;
const PAUSE: Duration = Duration::from_millis(2);

/// One consumer's watch over a set of partitions.
///
/// The caller alternates between [`take_changes`](Self::take_changes), reading the reported partitions, and waiting.
pub(super) struct Watch {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    strategy: WaitStrategy,
    snapshot: Snapshot,
    /// The value of each of the snapshot's slots at the last `take_changes`.
    values: Vec<u32>,
    /// The slot and the index of each partition, sorted.
    partitions: Vec<(Slot, usize)>,
    /// The time of the last recheck on the coarse clock, or `None` if one is due at once.
    rechecked: Option<Timestamp>,
    /// Whether the caller has found records since the last wait.
    has_found_records: bool,
    /// The time since the first wait after the last records.
    since_records: Stopwatch,
    /// The time since the last records, change or wake.
    since_activity: Stopwatch,
    /// The time since the broker ended the last sleep, or `None` if something else did.
    since_wake: Option<Stopwatch>,
    /// The number of wakes since the last records.
    futile_wakes: u32,
    /// Whether the last wake came within [`HASTY_WAKE_NS`].
    was_hasty: bool,
    is_pause_due: bool,
    /// The sleep that a pool thread makes for a task, and its end. It outlives a cancelled wait, and serves the next.
    sleeping: Option<(BlockingTask<Wakeup>, Deadline)>,
}

/// The state of the `activity` file at the last [`Watch::take_changes`]. A clone lets another thread wait for a change.
#[derive(Clone, Default)]
struct Snapshot {
    file: Option<Arc<ActivityReader>>,
    header: ActivityHeader,
    /// The slots of the watched partitions, sorted and distinct.
    slots: Arc<[Slot]>,
    /// The wrapping sum of the slots' values.
    sum: u32,
    channels: Channels,
}

/// The way in which a sleep ended.
#[derive(Clone, Copy)]
enum Wakeup {
    TimedOut,
    /// The thread saw a change without being woken.
    Changed,
    /// The broker woke the thread, within [`HASTY_WAKE_NS`] if `is_hasty`.
    Woken {
        at: Stopwatch,
        is_hasty: bool,
    },
}

impl Snapshot {
    /// Returns whether the header or a slot has changed.
    #[inline]
    fn is_outdated(&self) -> bool {
        let Some(file) = &self.file else { return false };
        file.header() != self.header
            || self.header.has_slots()
                && self.slots.iter().fold(0, |sum: u32, slot| sum.wrapping_add(file.slot(*slot))) != self.sum
    }

    /// Blocks until a change, a wake or `end`. With `is_pause`, or without a file, only `end` counts.
    fn sleep(&self, end: Deadline, is_pause: bool) -> Wakeup {
        let asleep = Stopwatch::start();
        let mut file = self.file.as_ref().filter(|_| !is_pause);
        while let Some(left) = end.left() {
            let Some(mapped) = file else {
                thread::park_timeout(left);
                continue;
            };
            match mapped.sleep(self.channels, left, || self.is_outdated()) {
                None => return Wakeup::Changed,
                Some(SleepEnd::Woken) => {
                    return Wakeup::Woken { at: Stopwatch::start(), is_hasty: asleep.elapsed_ns() < HASTY_WAKE_NS };
                }
                Some(SleepEnd::Interrupted) => {}
                Some(SleepEnd::TimedOut) => break,
                Some(SleepEnd::Failed) => file = None,
            }
        }
        Wakeup::TimedOut
    }
}

impl Watch {
    /// Creates a watch over no partitions of the data directory `dir`.
    pub(super) fn new(fs: Arc<dyn Fs>, dir: &Path, strategy: WaitStrategy) -> Self {
        Self {
            fs,
            dir: dir.into(),
            strategy,
            snapshot: Snapshot::default(),
            values: Vec::new(),
            partitions: Vec::new(),
            rechecked: None,
            has_found_records: false,
            since_records: Stopwatch::start(),
            since_activity: Stopwatch::start(),
            since_wake: None,
            futile_wakes: 0,
            was_hasty: false,
            is_pause_due: false,
            sleeping: None,
        }
    }

    /// Replaces the watched partitions, given as topic name and number. A partition's index is its place in this list. The
    /// next [`take_changes`](Self::take_changes) asks for a recheck.
    pub(super) fn set_partitions<'a>(&mut self, partitions: impl IntoIterator<Item = (&'a str, PartitionId)>) {
        self.partitions.clear();
        self.snapshot.channels = Channels::default();
        for (index, (topic, partition)) in partitions.into_iter().enumerate() {
            self.partitions.push((Slot::of(topic, partition), index));
            self.snapshot.channels.add(topic);
        }
        self.partitions.compact_sort();
        self.snapshot.slots = self.partitions.chunk_by(|one, next| one.0 == next.0).map(|same| same[0].0).collect();
        self.values = vec![0; self.snapshot.slots.len()];
        self.rechecked = None;
        self.sleeping = None;
        self.since_activity = Stopwatch::start();
    }

    /// Calls `changed` with the index of each partition that may have been appended to or rolled since the last call. That
    /// includes every append that was acknowledged before this call, unless the broker is of a release without followers
    /// and was started after a crash.
    ///
    /// Returns whether a recheck is due: the caller must then also look for changes of the topics, log start offsets and
    /// files. All partitions have been reported in that case. Only a recheck makes system calls.
    pub(super) fn take_changes(&mut self, mut changed: impl FnMut(usize)) -> bool {
        self.read_header();
        let now = Clock::system().now();
        let is_recheck = self.until_recheck(now).is_zero();
        if is_recheck {
            self.snapshot.file = ActivityReader::open(&*self.fs, &self.dir, self.snapshot.file.as_ref());
            self.read_header();
            self.rechecked = Some(now);
            self.since_wake = None;
        }
        let Snapshot { file, header, slots, sum, .. } = &mut self.snapshot;
        if let Some(file) = file.as_ref().filter(|_| header.has_slots()) {
            *sum = 0;
            for (slot, known) in slots.iter().zip(&mut self.values) {
                let value = file.slot(*slot);
                *sum = sum.wrapping_add(value);
                if std::mem::replace(known, value) != value && !is_recheck {
                    let first = self.partitions.partition_point(|(other, _)| other < slot);
                    let sharing = self.partitions[first..].iter().take_while(|(other, _)| other == slot);
                    sharing.for_each(|(_, index)| changed(*index));
                }
            }
        }
        if is_recheck || !header.has_slots() {
            (0..self.partitions.len()).for_each(changed);
        }
        is_recheck
    }

    fn read_header(&mut self) {
        let header = self.snapshot.file.as_ref().map(|file| file.header()).unwrap_or_default();
        if std::mem::replace(&mut self.snapshot.header, header) != header {
            self.rechecked = None;
        }
    }

    /// Returns whether the last [`take_changes`](Self::take_changes) covered all appends and other changes that the broker
    /// had acknowledged before it. If not, a change other than an append shows only at the next recheck.
    pub(super) fn is_exact(&self) -> bool {
        self.snapshot.header.is_open()
    }

    /// Returns the time until the next recheck. A jump of the clock causes at most one early recheck.
    fn until_recheck(&self, now: Timestamp) -> Duration {
        let interval = if self.snapshot.header.is_open() { RECHECK_MS } else { UNANNOUNCED_RECHECK_MS };
        let interval = interval.max(self.partitions.len() as u64);
        Duration::from_millis(self.rechecked.map_or(0, |last| interval.saturating_sub(now.0.abs_diff(last.0))))
    }

    /// Records that the caller has found records, which keeps the next sleeps short.
    pub(super) fn found_records(&mut self) {
        self.has_found_records = true;
    }

    /// Blocks until something may have changed since the last [`take_changes`](Self::take_changes), a recheck is due or
    /// `deadline` has passed. May return earlier.
    pub(super) fn wait(&mut self, deadline: Deadline) {
        self.begin_wait();
        let looks = (SLOTS_PER_CLOCK_READ / self.snapshot.slots.len().max(1)).max(1);
        loop {
            match (self.strategy, self.since_records.elapsed_ns()) {
                (WaitStrategy::Park, PARK_SPIN_NS..) => break,
                (WaitStrategy::Yield, YIELD_SPIN_NS..) => yield_now(),
                _ => {}
            }
            for _ in 0..looks {
                spin(1);
                // Without slots, only the caller can see an append.
                if !self.snapshot.header.has_slots() || self.snapshot.is_outdated() {
                    return;
                }
            }
            if deadline.left().is_none() || self.until_recheck(Clock::system().now()).is_zero() {
                return;
            }
        }
        let end = Deadline::after(self.timeout(deadline, self.expects_wake()));
        let wakeup = self.snapshot.sleep(end, self.is_pause_due);
        self.end_sleep(wakeup);
    }

    /// Waits like [`wait`](Self::wait), but for a task, which never spins. A thread of the blocking pool sleeps in its place,
    /// and also wakes it at the deadline. The wait can be abandoned at any time.
    pub(super) fn poll_wait(&mut self, context: &mut Context<'_>, deadline: Deadline) -> Poll<()> {
        self.begin_wait();
        if self.snapshot.is_outdated() || deadline.left().is_none() {
            return Poll::Ready(());
        }
        // Without slots, the pool thread cannot see an append that follows a wake too closely for another.
        let timeout = self.timeout(deadline, self.snapshot.header.has_slots() && self.expects_wake());
        // The tolerance keeps a task that is polled often from occupying one thread after another.
        self.sleeping.take_if(|(_, end)| end.left().is_some_and(|left| left > timeout + SLEEP_MIN));
        let (task, _) = self.sleeping.get_or_insert_with(|| {
            let snapshot = self.snapshot.clone();
            let since_records = self.since_records;
            let is_pause = self.is_pause_due;
            let end = Deadline::after(timeout);
            let sleep = move || {
                while timeout > SLEEP_MIN && since_records.elapsed_ns() < PARK_SPIN_NS && !snapshot.is_outdated() {
                    spin(1);
                }
                snapshot.sleep(end, is_pause)
            };
            (Threads::ALLOWED.spawn(sleep), end)
        });
        let wakeup = ready!(Pin::new(task).poll(context));
        self.sleeping = None;
        self.end_sleep(wakeup);
        Poll::Ready(())
    }

    fn begin_wait(&mut self) {
        if std::mem::take(&mut self.has_found_records) {
            self.since_records = Stopwatch::start();
            self.since_activity = self.since_records;
            self.futile_wakes = 0;
            self.is_pause_due = false;
        }
    }

    /// Returns whether the broker will wake the next sleep: its last wake led to records, and was too recent for it to have
    /// given up on sleepers.
    fn expects_wake(&self) -> bool {
        self.futile_wakes == 0 && self.since_wake.is_some_and(|wake| wake.elapsed_ns() < UNMUTED_NS)
    }

    /// Returns the timeout of a sleep that begins now.
    fn timeout(&self, deadline: Deadline, expects_wake: bool) -> Duration {
        let looked_at = if self.snapshot.header.has_slots() { 0 } else { self.partitions.len() };
        let longest = SLEEP_MAX.max(SLEEP_PER_PARTITION.saturating_mul(u32::try_from(looked_at).unwrap_or(u32::MAX)));
        let timeout = match () {
            () if self.is_pause_due => PAUSE,
            () if expects_wake => SLEEP_WHILE_WOKEN,
            () => Duration::from_nanos(self.since_activity.elapsed_ns()).clamp(SLEEP_MIN, longest),
        };
        timeout.min(self.until_recheck(Clock::system().now())).min(deadline.left().unwrap_or_default())
    }

    fn end_sleep(&mut self, wakeup: Wakeup) {
        self.since_wake = None;
        self.is_pause_due = false;
        match wakeup {
            Wakeup::TimedOut => {}
            Wakeup::Changed => self.since_activity = Stopwatch::start(),
            Wakeup::Woken { at, is_hasty } => {
                self.since_activity = at;
                self.since_wake = Some(at);
                self.futile_wakes = self.futile_wakes.saturating_add(1);
                self.is_pause_due = is_hasty && self.was_hasty && self.futile_wakes > FUTILE_WAKES_MAX;
                self.was_hasty = is_hasty;
            }
        }
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("dir", &self.dir).field("header", &self.snapshot.header).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    #[test]
    fn only_a_series_of_hasty_futile_wakes_causes_a_pause() {
        let mut watch = Watch::new(Arc::new(Simulated::memory()), Path::new("/d"), WaitStrategy::Park);
        let mut pauses_after = |is_hasty| {
            watch.end_sleep(Wakeup::Woken { at: Stopwatch::start(), is_hasty });
            watch.is_pause_due
        };
        for _ in 0..2 * FUTILE_WAKES_MAX {
            assert!(!pauses_after(false) && !pauses_after(true), "the two wakes of an occasional append");
        }
        assert!(pauses_after(true));
    }
}
