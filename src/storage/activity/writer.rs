//! The broker's side of the `activity` file (format rule F-46).
//!
//! Followers cannot write, so the broker learns of them only from the result of a wake, which is a system call. Each
//! wake channel therefore limits its calls:
//!
//! - Without a recent sleeper, the first append in each tick of the coarse clock makes one call. If that finds nobody, the
//!   channel is *muted* for the rest of the tick, and an append only compares two times.
//! - With a recent sleeper, every append makes a call, unless the previous call was less than [`WAKE_GAP_NS`] ago.
//!   The first call that finds nobody does not count for that limit.
//! - After [`MISSES_MAX`] calls in a row that found nobody, the followers are busy reading, and the channel is muted too.
//!
//! A thread on an idle core takes longer to wake than an append takes. So if the last wake has found a sleeper and the
//! channel has been quiet since, a direct send to a standalone broker makes another call *before* its append. A follower
//! that arrives too early sleeps again, and the call after the append wakes it. It must not spin instead, because it may be on
//! the writer's core.
//!
//! A follower covers the appends that made no call by sleeping only briefly after it has seen activity.

use std::io;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

use crossbeam::utils::CachePadded;

use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::platform::fs::fork::Process;
use crate::platform::fs::{File, Fs, is_zeros};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::{Clock, Stopwatch};
use crate::storage::activity::layout::{
    ACTIVITY, CHANNELS, Channels, EVENT_AT, FILE_LEN, FLAGS_AT, FUTEX_AT, HAS_SLOTS, HEADER_LEN, IS_OPEN, MAGIC, Slot,
    VERSION, VERSION_AT, channel_of,
};
use crate::storage::activity::words::{HAS_FUTEX, SharedWord, Words};

/// The shortest time between two wakes of a channel, in nanoseconds.
pub(crate) const WAKE_GAP_NS: u64 = 20_000;
/// The time without a wake after which an append is also preceded by one, in nanoseconds.
const QUIET_NS: u64 = 100_000;
/// The number of wakes in a row, within one tick, that may find no sleeper.
const MISSES_MAX: u64 = 16;
/// The time after a wake has found a sleeper before which its channel cannot be muted, in nanoseconds. The first
/// two wakes that find no sleeper may come at once, and only the others are [`WAKE_GAP_NS`] apart.
#[cfg(feature = "queues")]
pub(crate) const UNMUTED_NS: u64 = (MISSES_MAX - 2) * WAKE_GAP_NS;
/// How long all channels expect sleepers after a wake on any of them has found one, in nanoseconds.
const SLEEPER_MEMORY_NS: u64 = 1_000_000_000;
/// The free space above the broker's minimum without which the file gets no blocks. The last bytes of a disk are better
/// spent on the writes that free space.
const SPARE_BYTES: u64 = 4 * FILE_LEN as u64;

/// A tick that no clock reaches.
const NO_TICK: u64 = i64::MIN.cast_unsigned();

/// The `activity` file of an open broker.
#[derive(Debug)]
pub(crate) struct ActivityWriter {
    fs: Arc<dyn Fs>,
    /// The map, which is writable only if `has_slots`.
    words: Words,
    /// Whether a store through the map cannot run out of disk space.
    has_slots: bool,
    /// The file, or `None` after the close. Its header is written with system calls, which can fail without SIGBUS. No
    /// other lock is taken while this one is held.
    file: Mutex<Option<Arc<dyn File>>>,
    process: Process,
    started: Stopwatch,
    limiters: [CachePadded<WakeLimiter>; CHANNELS],
    /// The time until which sleepers are expected. The channels share it, because a follower of two topics may always be
    /// awake, due to the first, when the second is appended to.
    expected_until_ns: CachePadded<AtomicU64>,
}

impl ActivityWriter {
    /// Creates or reuses the file in `dir`, which the caller has locked. Returns `None` if the platform or the file system
    /// has no use for it, if it would take more than a sixteenth of the disk `budget`, or if anything fails.
    pub(crate) fn open(fs: &Arc<dyn Fs>, dir: &Path, min_free: u64, budget: Option<u64>) -> Option<Arc<Self>> {
        if !HAS_FUTEX || !fs.is_native() {
            return None;
        }
        let path = dir.join(ACTIVITY);
        let has_space = fs.free_space(dir).is_ok_and(|free| free >= min_free.saturating_add(SPARE_BYTES));
        let file = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && has_space => fs.create(&path).ok()?,
            opened => opened.ok().filter(|file| is_reusable(&**file))?,
        };
        let is_affordable = budget.is_none_or(|budget| FILE_LEN as u64 <= budget / 16);
        let writer = is_affordable.then(|| Self::take_over(fs, &path, file, has_space)).flatten();
        if writer.is_none() {
            // Followers must not rely on the header that a crashed broker has left.
            let _ = fs.remove(&path);
        }
        writer.map(Arc::new)
    }

    fn take_over(fs: &Arc<dyn Fs>, path: &Path, file: Arc<dyn File>, has_space: bool) -> Option<Self> {
        let len = FILE_LEN as u64;
        let old_len = file.len().ok()?;
        if fs.file_size_limit().is_some_and(|limit| limit < old_len.max(len)) {
            return None;
        }
        // A newer release may have left a longer file, and a store needs blocks for all of its unit.
        let has_slots = file.mapped_write_unit().filter(|_| fs.has_unified_cache()).is_some_and(|unit| {
            let end = old_len.clamp(len, len.next_multiple_of(unit));
            (has_space || fs.allocated(path).is_ok_and(|bytes| bytes >= end)) && file.allocate(0..end).is_ok()
        });
        if !has_slots && old_len < len {
            file.set_len(len).ok()?;
        }
        // A futex call on a writable map dirties the page, which a copy-on-write file system may have to wait for.
        let mapped = if has_slots { Arc::clone(&file) } else { fs.open_read(path).ok()? };
        let writer = Self {
            fs: Arc::clone(fs),
            words: Words::map(&*mapped, FILE_LEN).filter(|words| words.is_writable() || !has_slots)?,
            has_slots,
            file: Mutex::new(Some(file)),
            process: Process::current(),
            started: Stopwatch::start(),
            limiters: std::array::from_fn(|_| CachePadded::default()),
            expected_until_ns: CachePadded::default(),
        };
        writer.write_header(true).ok().map(|()| writer)
    }

    /// Tells all followers to check their topics and files. Call this after a change other than an append or a roll.
    pub(crate) fn announce(&self) {
        let _ = self.write_header(true);
    }

    /// Tells followers that the broker has stopped, and closes the file. Call this before the directory is unlocked.
    pub(crate) fn close(&self) {
        let _ = self.write_header(false);
    }

    /// Writes the header with a new event number and futex word, and wakes all followers.
    fn write_header(&self, stays_open: bool) -> io::Result<()> {
        if !self.process.is_current() {
            return Ok(());
        }
        let flags = match (stays_open, self.has_slots) {
            (false, _) => 0,
            (true, false) => IS_OPEN,
            (true, true) => IS_OPEN | HAS_SLOTS,
        };
        let mut header = [0; HEADER_LEN];
        header[..VERSION_AT].copy_from_slice(&MAGIC);
        header[VERSION_AT..FLAGS_AT].copy_from_slice(&VERSION.to_le_bytes());
        header[FLAGS_AT..EVENT_AT].copy_from_slice(&flags.to_le_bytes());
        header[EVENT_AT..].copy_from_slice(&self.fs.random().to_le_bytes());
        let mut file = self.file.lock();
        let written = file.as_ref().map_or(Ok(()), |file| file.write_at(&header, 0));
        file.take_if(|_| !stays_open);
        drop(file);
        self.words.wake(FUTEX_AT, NonZeroU32::MAX);
        written
    }

    /// Wakes the followers that sleep on `channel`, unless it is muted during `tick` or was woken a moment ago. Returns
    /// whether it woke any.
    fn wake(&self, channel: usize, tick: Timestamp) -> bool {
        let limiter = &self.limiters[channel];
        if limiter.is_muted(tick) {
            return false;
        }
        let now_ns = self.started.elapsed_ns();
        if !limiter.begin(now_ns) {
            return false;
        }
        let found_sleeper = self.wake_now(channel);
        limiter.finish(found_sleeper, now_ns, tick, &self.expected_until_ns);
        found_sleeper
    }

    /// Wakes the followers on `channel` ahead of an append, if the channel has been quiet. Returns whether it woke any. This
    /// never keeps the append from making its own call.
    fn wake_early(&self, channel: usize, tick: Timestamp) -> bool {
        let limiter = &self.limiters[channel];
        let now_ns = self.started.elapsed_ns();
        // Without slots, a follower that arrives too early cannot see the append before it sleeps, and would miss its wake.
        let is_quiet = self.has_slots && now_ns >= get(&limiter.next_wake_ns) + QUIET_NS && !limiter.is_muted(tick);
        let found_sleeper = is_quiet && self.wake_now(channel);
        if found_sleeper {
            limiter.finish(true, now_ns, tick, &self.expected_until_ns);
        }
        found_sleeper
    }

    fn wake_now(&self, channel: usize) -> bool {
        if self.has_slots {
            // This stops a follower that has checked its slots and is about to sleep.
            self.words.increment(FUTEX_AT);
        }
        self.words.wake(FUTEX_AT, Channels::only(channel).bits())
    }
}

/// Returns whether `dir` has an `activity` file that a broker has written, and not some other file of that name.
pub(crate) fn has_activity_file(fs: &dyn Fs, dir: &Path) -> bool {
    fs.open_read(&dir.join(ACTIVITY)).is_ok_and(|file| is_reusable(&*file))
}

/// Returns whether a file has the magic, or is what a crash leaves of a new one: empty, or of full length without a header.
fn is_reusable(file: &dyn File) -> bool {
    let mut header = [0; HEADER_LEN];
    file.read_at(&mut header, 0).is_ok()
        && (header.starts_with(&MAGIC)
            || is_zeros(&header) && file.len().is_ok_and(|len| len == 0 || len == FILE_LEN as u64))
}

/// The history of one wake channel, which decides whether an append makes a system call. Threads update it without a
/// lock: a lost update only adds or omits a wake.
#[derive(Default, Debug)]
struct WakeLimiter {
    /// The tick of the coarse clock during which appends wake nobody.
    muted_tick: AtomicU64,
    /// The earliest time of the next wake.
    next_wake_ns: AtomicU64,
    /// The number of wakes in a row that found no sleeper during `missed_tick`.
    misses: AtomicU64,
    missed_tick: AtomicU64,
}

impl WakeLimiter {
    fn is_muted(&self, tick: Timestamp) -> bool {
        get(&self.muted_tick) == tick.0.cast_unsigned()
    }

    /// Returns whether a wake may be made at `now_ns`.
    fn begin(&self, now_ns: u64) -> bool {
        let is_due = now_ns >= get(&self.next_wake_ns);
        if is_due {
            set(&self.next_wake_ns, now_ns + WAKE_GAP_NS);
        }
        is_due
    }

    /// Records the result of a wake.
    fn finish(&self, found_sleeper: bool, now_ns: u64, tick: Timestamp, expected_until_ns: &AtomicU64) {
        if found_sleeper {
            set(expected_until_ns, now_ns + SLEEPER_MEMORY_NS);
            set(&self.misses, 0);
            return;
        }
        let tick = tick.0.cast_unsigned();
        let misses = if get(&self.missed_tick) == tick { get(&self.misses) + 1 } else { 1 };
        set(&self.misses, misses);
        set(&self.missed_tick, tick);
        if misses == 1 {
            // Allow the next wake at once. After an early wake, the follower may have read the records before this call. It
            // then falls asleep less than `WAKE_GAP_NS` from now, and would sleep through an append that made no call.
            set(&self.next_wake_ns, now_ns);
        }
        if misses >= MISSES_MAX || now_ns >= get(expected_until_ns) {
            set(&self.muted_tick, tick);
        }
    }
}

#[inline]
fn get(cell: &AtomicU64) -> u64 {
    // Relaxed: these values are hints, and order no other memory.
    cell.load(Ordering::Relaxed)
}

fn set(cell: &AtomicU64, value: u64) {
    // Relaxed: see `get`.
    cell.store(value, Ordering::Relaxed);
}

/// The handle through which one partition's log signals its appends to followers.
#[derive(Debug)]
pub(crate) struct AppendSignal {
    activity: Arc<ActivityWriter>,
    /// The partition's slot, if the broker stores slots.
    slot: Option<SharedWord>,
    channel: usize,
    /// A random number that is added to the log end offset. The slot then also changes if another partition, or an earlier
    /// run of the broker, has stored the same offset in it.
    salt: u32,
    /// Whether the broker's clock is manual, so that its time never ends a tick.
    has_manual_clock: bool,
    /// A tick during which the channel is known to be muted, so that an append reads nothing outside this value. With a
    /// manual clock it stays [`NO_TICK`].
    muted_tick: AtomicU64,
    /// Whether an append has asked for a wake that nobody has made yet.
    is_wake_due: AtomicBool,
    /// Whether a wake for the last append has found a sleeper.
    has_sleeper: AtomicBool,
}

impl AppendSignal {
    pub(crate) fn new(activity: &Arc<ActivityWriter>, partition: &TopicPartition, clock: &Clock) -> Self {
        let topic = partition.topic.as_str();
        Self {
            activity: Arc::clone(activity),
            slot: activity.has_slots.then(|| activity.words.share(Slot::of(topic, partition.partition).0)),
            channel: channel_of(topic),
            salt: activity.fs.random() as u32,
            has_manual_clock: clock.is_manual(),
            muted_tick: AtomicU64::new(NO_TICK),
            is_wake_due: AtomicBool::new(false),
            has_sleeper: AtomicBool::new(false),
        }
    }

    /// Starts to wake a follower that is probably asleep, so that the wake-up overlaps the append that follows. The caller
    /// does not hold the append lock yet.
    #[inline]
    pub(crate) fn before_append(&self) {
        // Relaxed: the flag is only a hint.
        if self.has_sleeper.load(Ordering::Relaxed) {
            self.wake_early();
        }
    }

    #[cold]
    fn wake_early(&self) {
        // Relaxed: see `before_append`.
        self.has_sleeper.store(self.activity.wake_early(self.channel, Clock::system().now()), Ordering::Relaxed);
    }

    /// Records that the log now ends at `end`. `now` is the time on the broker's clock. The caller holds the append lock,
    /// and calls [`wake_if_due`](Self::wake_if_due) after releasing it.
    #[inline]
    pub(crate) fn appended(&self, end: Offset, now: Timestamp) {
        self.store(self.salt.wrapping_add(end as u32));
        if get(&self.muted_tick) != now.0.cast_unsigned() {
            // Release: pairs with the Acquire in `wake`, so another thread that takes the flag wakes after this append.
            self.is_wake_due.store(true, Ordering::Release);
        }
    }

    /// Records that the log has a new segment. That wakes nobody, because it adds no record.
    pub(crate) fn rolled(&self) {
        self.store(self.activity.fs.random() as u32);
    }

    #[inline]
    fn store(&self, value: u32) {
        if let Some(slot) = &self.slot {
            slot.store(value);
        }
    }

    /// Wakes the topic's followers if an append has asked for that.
    #[inline]
    pub(crate) fn wake_if_due(&self) {
        // Relaxed: the thread that has set the flag sees its own store, and `wake` checks again.
        if self.is_wake_due.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    #[cold]
    fn wake(&self) {
        // Acquire: pairs with the Release in `appended`.
        if !self.is_wake_due.swap(false, Ordering::Acquire) {
            return;
        }
        let tick = Clock::system().now();
        if self.activity.wake(self.channel, tick) {
            // Relaxed: see `before_append`.
            self.has_sleeper.store(true, Ordering::Relaxed);
        } else if !self.has_manual_clock && self.activity.limiters[self.channel].is_muted(tick) {
            set(&self.muted_tick, tick.0.cast_unsigned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK_NS: u64 = 4_000_000;

    /// Returns the number of wakes for appends that are `gap_ns` apart during ten ticks from `first_tick`.
    fn wakes((limiter, expected): &(WakeLimiter, AtomicU64), first_tick: u64, gap_ns: usize, has_sleeper: bool) -> u64 {
        let mut wakes = 0;
        for now_ns in (first_tick * TICK_NS..(first_tick + 10) * TICK_NS).step_by(gap_ns) {
            let tick = Timestamp((now_ns / TICK_NS).cast_signed());
            if !limiter.is_muted(tick) && limiter.begin(now_ns) {
                limiter.finish(has_sleeper, now_ns, tick, expected);
                wakes += 1;
            }
        }
        wakes
    }

    #[test]
    fn wakes_are_limited_by_what_earlier_ones_found() {
        let limiter = Default::default();
        assert_eq!(wakes(&limiter, 1, 400, false), 10, "without a follower: one in each tick");
        assert_eq!(wakes(&limiter, 11, 50_000, true), 10 * TICK_NS / 50_000, "a slow writer: every append");
        assert_eq!(wakes(&limiter, 21, 400, true), 10 * TICK_NS / WAKE_GAP_NS, "a fast writer");
        assert_eq!(wakes(&limiter, 31, 400, false), 10 * MISSES_MAX, "a follower that is busy");
        assert_eq!(wakes(&limiter, 1_000, 400, false), 10, "the follower has left");
    }

    #[test]
    fn only_the_first_miss_after_a_sleeper_starts_no_gap() {
        let limiter = WakeLimiter::default();
        let expected = AtomicU64::default();
        let mut made = Vec::new();
        limiter.finish(true, 0, Timestamp(1), &expected);
        for now_ns in [1_000, 2_000, 3_000, 2_000 + WAKE_GAP_NS].into_iter().filter(|now_ns| limiter.begin(*now_ns)) {
            limiter.finish(false, now_ns, Timestamp(1), &expected);
            made.push(now_ns);
        }
        assert_eq!(made, [1_000, 2_000, 2_000 + WAKE_GAP_NS]);
    }
}
