//! The size limit of a durable channel, at which its senders wait in line.
//!
//! Senders measure what retention has to keep, for the queue or for another group, so the limit has no state that a restart
//! or another producer could outdate. A send is admitted while the backlog is below the limit, whatever its own size. A large
//! value therefore never waits for ever.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::broker::topic::context::BrokerContext;
use crate::channel::error::SendError;
use crate::channel::transport::rejected;
use crate::common::config::{OnFull, PAGE, Retention, SEGMENT_BYTES_DEFAULT, TopicConfig};
use crate::common::error::Error;
use crate::common::types::Offset;
use crate::log::Log;
use crate::platform::time::Deadline;
use crate::queue::backlog::{Backlog, GroupProgress, Measurement, Usage};
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::Shared;
use crate::ring::stop::StopHandle;
use crate::ring::{Line, Notify, Turn, Waiting, thread_waker};

/// The interval at which the waiting senders look for rare changes, such as a purge or a deleted topic.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest such interval, while an fsync is running or another group is reading the values that fill the channel.
const RECHECK_MIN: Duration = Duration::from_millis(2);
/// The number of segments that may wait for a background fsync before the senders do.
const UNSYNCED_SEGMENTS_MAX: u64 = 4;
/// The time without a commit after which another group counts as stopped. Kafka's clients commit every 5 s by default.
const STALL: Duration = Duration::from_secs(10);
/// The lowest size limit. It is also the lowest segment size, which has room for a value of the default maximum size.
pub(super) const MAX_BYTES_MIN: u64 = 2 << 20;

/// Returns the largest segment size for a channel with this `limit`, or for a smaller disk or budget. Space is freed in whole segments.
pub(super) fn segment_bytes(limit: u64, context: &BrokerContext) -> u64 {
    let space = context.maintenance.budget().sizer().space().unwrap_or(u64::MAX);
    (limit.min(space) / 8).clamp(MAX_BYTES_MIN, SEGMENT_BYTES_DEFAULT)
}

/// Checks that a topic deletes exactly the acked values. Any other setting either deletes values before the senders wait, or
/// keeps the acked ones on disk.
pub(super) fn check_topic(config: &TopicConfig, limit: u64) -> Result<(), Error> {
    if config.retention == Retention::UNTIL_CONSUMED && config.has_retention() {
        return Ok(());
    }
    Err(Error::InvalidConfig {
        setting: "max_bytes",
        value: limit.to_string(),
        limit: "the channel's topic needs `Retention::UNTIL_CONSUMED` and a cleanup policy that deletes".into(),
    })
}

#[derive(Clone)]
pub(super) struct SizeLimit {
    bytes: u64,
    segment_bytes: u64,
    queue: Arc<Shared>,
    stop: StopHandle,
    on_full: OnFull,
}

/// The admission of one send, whose bytes count against the limit until this is dropped.
pub(super) struct Admission<'a> {
    backlog: &'a Backlog,
    bytes: u64,
}

/// The slowest other group in a partition, and the size of the acked values that it keeps there.
struct Laggard {
    group: Arc<str>,
    offset: Offset,
    acked_bytes: u64,
}

type Admitted<'a> = Result<Admission<'a>, SendError<()>>;

impl SizeLimit {
    pub(super) fn new(bytes: u64, queue: Arc<Shared>, stop: StopHandle, on_full: OnFull) -> Self {
        queue.queue.backlog.has_limit.get_or_init(|| ());
        Self { bytes, segment_bytes: segment_bytes(bytes, &queue.queue.context), queue, stop, on_full }
    }

    /// Returns the size of the parts in which a batch is admitted, and so by which it can exceed the limit.
    pub(super) fn admitted_bytes_max(&self) -> usize {
        self.segment_bytes as usize
    }

    /// Admits a send of `bytes`, and blocks for up to `timeout` while the channel is full.
    pub(super) fn admit(&self, bytes: u64, timeout: Duration) -> Admitted<'_> {
        match self.wait_for_room(bytes, timeout).ok_or(SendError::Full(()))? {
            Err(SendError::Full(())) if self.on_full == OnFull::DropOldest => {
                self.admit_after(self.drop_oldest(), bytes)
            }
            admitted => admitted,
        }
    }

    /// Waits asynchronously until it can admit a send of `bytes`. This is cancel-safe.
    pub(super) async fn admit_async(&self, bytes: u64) -> Admitted<'_> {
        match self.until_room(bytes).await {
            Err(SendError::Full(())) if self.on_full == OnFull::DropOldest => {
                let dropped = self.queue.queue.context.threads().unblock_with(self, Self::drop_oldest).await;
                self.admit_after(dropped, bytes)
            }
            admitted => admitted,
        }
    }

    /// Admits a send for which values have been `dropped`, even if the channel is still full, as it can be of dead values.
    fn admit_after(&self, dropped: Result<(), Error>, bytes: u64) -> Admitted<'_> {
        dropped.map_err(rejected)?;
        self.backlog().usage.lock().sending += bytes;
        Ok(Admission { backlog: self.backlog(), bytes })
    }

    /// Drops the oldest values until a sixteenth of the limit is free, so that the next sends need not. Blocks.
    fn drop_oldest(&self) -> Result<(), Error> {
        let bytes = self.bytes - self.bytes / 16;
        let partitions = self.queue.partitions();
        let size = |log: &Log| log.stored_bytes_from(log.start());
        let total: u64 = partitions.iter().map(|partition| size(partition.source().log())).sum();
        for partition in partitions.iter().filter(|_| total > bytes) {
            let log = partition.source().log();
            let share = (u128::from(size(log)) * u128::from(bytes) / u128::from(total)) as u64;
            let (mut too_early, mut first_kept) = (log.start(), log.end());
            while first_kept - too_early > 1 {
                let middle = too_early.midpoint(first_kept);
                if log.stored_bytes_from(middle) > share {
                    too_early = middle;
                } else {
                    first_kept = middle;
                }
            }
            partition.drop_before(first_kept)?;
        }
        self.backlog().usage.lock().measured = None;
        Ok(())
    }

    /// Admits a send of `bytes` like [`admit`](Self::admit), but drops no values. Returns `None` at the timeout.
    pub(super) fn wait_for_room(&self, bytes: u64, timeout: Duration) -> Option<Admitted<'_>> {
        let deadline = Deadline::after(timeout);
        let mut turn = self.turn();
        let mut admitted = self.try_admit(bytes, &turn);
        // A thread does not rely on the timer, which a manual clock or a simulated disk can stop.
        while admitted.is_none() && deadline.left().is_some() {
            let mut stop = Waiting::new(self.stop.notifier());
            stop.arm(&thread_waker());
            admitted =
                turn.sleep(deadline.earlier(Deadline::after(RECHECK_INTERVAL)), |turn| self.try_admit(bytes, turn));
        }
        turn.leave(|| true);
        admitted
    }

    /// Async form of [`wait_for_room`](Self::wait_for_room).
    async fn until_room(&self, bytes: u64) -> Admitted<'_> {
        let mut turn = self.turn();
        let mut stop = Waiting::new(self.stop.notifier());
        let admitted = poll_fn(|cx| {
            let admitted = self.try_admit(bytes, &turn).or_else(|| {
                stop.arm(cx.waker());
                turn.arm(cx.waker());
                self.try_admit(bytes, &turn)
            });
            admitted.map_or(Poll::Pending, Poll::Ready)
        })
        .await;
        turn.leave(|| true);
        admitted
    }

    fn backlog(&self) -> &Arc<Backlog> {
        &self.queue.queue.backlog
    }

    fn turn(&self) -> Turn<&Notify> {
        Turn::new(&self.backlog().shrunk, Line::of(&**self.backlog()))
    }

    /// Returns `None` if the sender has to wait.
    fn try_admit(&self, bytes: u64, turn: &Turn<&Notify>) -> Option<Admitted<'_>> {
        let mut usage = self.backlog().usage.lock();
        // A sender that gives way must not be the one that fills the channel.
        let left_to_others = if turn.must_give_way() { bytes } else { 0 };
        let segments = self.segments_appended(&usage);
        let has_room = self.is_backlog_below(self.bytes.saturating_sub(usage.sending + left_to_others), &mut usage);
        let must_check_disk = usage.is_disk_behind || self.segments_appended(&usage) != segments;
        let is_disk_behind = must_check_disk && self.is_disk_behind();
        usage.is_disk_behind = is_disk_behind;
        if matches!(has_room, Ok(true)) && !is_disk_behind {
            usage.sending += bytes;
        }
        drop(usage);
        // Otherwise the acked values of a whole housekeeping interval would stay on disk.
        if must_check_disk {
            self.roll_large_segments();
            self.queue.hurry_retention();
        }
        match has_room {
            Ok(true) if is_disk_behind => {
                self.queue.queue.context.wake_timer.after(RECHECK_MIN, self.backlog());
                None
            }
            Ok(true) => Some(Ok(Admission { backlog: self.backlog(), bytes })),
            Ok(false) if self.on_full != OnFull::Block => Some(Err(SendError::Full(()))),
            Ok(false) => {
                self.queue.hurry_copies();
                let recheck = self.watch_other_groups().unwrap_or(RECHECK_INTERVAL);
                self.queue.queue.context.wake_timer.after(recheck, self.backlog());
                self.stop.is_stopped().then_some(Err(SendError::Closed(())))
            }
            Err(error) => Some(Err(rejected(error))),
        }
    }

    /// Returns whether too many values wait for their background fsync. Retention keeps those even if they are acked.
    fn is_disk_behind(&self) -> bool {
        let max = UNSYNCED_SEGMENTS_MAX * self.segment_bytes;
        let is_behind = |log: &Log| log.failure().is_none() && log.stored_bytes_from(log.durable_end()) > max;
        self.queue.partitions().iter().any(|partition| is_behind(partition.source().log()))
    }

    fn segments_appended(&self, usage: &Usage) -> Option<u64> {
        usage.measured.map(|last| last.appended / self.segment_bytes)
    }

    /// Measures the backlog unless it is far below `bytes`, because that competes with the receivers for their locks.
    fn is_backlog_below(&self, bytes: u64, usage: &mut Usage) -> Result<bool, Error> {
        let partitions = self.queue.partitions();
        let appended = partitions.iter().map(|partition| partition.source().bytes_appended()).sum();
        if usage.measured.and_then(|last| last.upper_bound(appended)).is_some_and(|bound| bound < bytes) {
            return Ok(true);
        }
        // The topic's settings can change while the channel is open.
        partitions
            .iter()
            .try_for_each(|partition| check_topic(&partition.source().log().settings().config(), self.bytes))?;
        let kept = |partition: &QueuePartition| self.slowest_other(partition).map_or(Offset::MAX, |(_, offset)| offset);
        let stored =
            partitions.iter().map(|partition| partition.backlog_bytes(kept(partition))).sum::<Result<_, _>>()?;
        usage.measured = Some(Measurement { stored, appended });
        Ok(stored < bytes)
    }

    fn slowest_other(&self, partition: &QueuePartition) -> Option<(Arc<str>, Offset)> {
        self.queue.queue.membership.local_offsets()?.slowest_other(partition.source(), self.queue.name())
    }

    /// Notes how far the other groups are, if they keep acked values in a full channel. Returns the time after which to look
    /// again, because their commits wake no sender. Raises an alert if they have stopped.
    fn watch_other_groups(&self) -> Option<Duration> {
        let partitions = self.queue.partitions();
        let laggard = |partition: &Arc<QueuePartition>| {
            let (group, offset) = self.slowest_other(partition)?;
            let bytes = |kept| partition.backlog_bytes(kept).unwrap_or(0);
            let acked_bytes = bytes(offset).saturating_sub(bytes(Offset::MAX));
            (acked_bytes > 0).then_some(Laggard { group, offset, acked_bytes })
        };
        let laggards = Vec::from_iter(partitions.iter().filter_map(laggard));
        let Laggard { group, .. } = laggards.iter().max_by_key(|it| it.acked_bytes)?;
        let acked_bytes: u64 = laggards.iter().map(|it| it.acked_bytes).sum();
        let offsets = laggards.iter().map(|it| it.offset).sum();

        let now = self.queue.queue.context.clock.uptime();
        let mut usage = self.backlog().usage.lock();
        usage.other_groups.take_if(|known| known.offsets != offsets);
        let progress = usage.other_groups.get_or_insert(GroupProgress { offsets, since: now, is_reported: false });
        let stalled_for = now.saturating_sub(progress.since);
        let is_stalled = stalled_for >= STALL && acked_bytes >= self.bytes / 2;
        let is_news = is_stalled && !std::mem::replace(&mut progress.is_reported, true);
        drop(usage);
        if is_news {
            self.queue.queue.report_problem(format!(
                "its senders wait at `max_bytes`, because the group {group:?} has stopped reading its topic, and {acked_bytes} \
                 bytes of acked values stay on disk; let that group catch up, or delete it"
            ));
        }
        Some((stalled_for / 4).clamp(RECHECK_MIN, RECHECK_INTERVAL))
    }

    /// Seals the segments that were started under a higher limit, or without one.
    fn roll_large_segments(&self) {
        let max = self.segment_bytes.next_multiple_of(PAGE);
        for partition in self.queue.partitions().iter().map(|partition| partition.source()) {
            if partition.log().flush().last_segment().is_some_and(|active| active.header().bytes > max) {
                // After a failure, the next segment's worth of values tries again.
                let _ = partition.roll_without_sync(self.queue.queue.context.clock.now(), Some(Offset::MAX));
            }
        }
    }
}

/// An upper bound on the bytes that the log adds to a value: the headers of its frame, batch and record.
const RECORD_OVERHEAD: usize = 128;

/// Returns an upper bound on the bytes that `values` take in the log. A permit, which has no value yet, counts as an empty one.
pub(super) fn stored_size(values: &[&[u8]]) -> u64 {
    (values.iter().map(|value| value.len()).sum::<usize>() + values.len().max(1) * RECORD_OVERHEAD) as u64
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.backlog.usage.lock().sending -= self.bytes;
        self.backlog.shrunk.notify(1);
    }
}
