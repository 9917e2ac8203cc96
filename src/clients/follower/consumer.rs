//! The consumer of a [`Follower`]: polls, waits and seeks.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::clients::follower::assignment::Assignment;
use crate::clients::follower::batch::FollowerBatch;
use crate::clients::follower::bookmark::Bookmark;
use crate::clients::follower::fetcher::{Assigned, Fetcher};
use crate::clients::follower::handle::Follower;
use crate::clients::follower::subscription::Subscription;
use crate::clients::follower::watch::Watch;
use crate::clients::reader::Limits;
use crate::common::config::{Start, WaitStrategy};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::platform::cooperative::{Pacer, charge_fetch};
use crate::platform::time::Deadline;

/// The settings that a builder collects.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) start: Start,
    pub(super) subscription: Subscription,
    pub(super) bookmark: Option<Bookmark>,
    pub(super) isolation_level: IsolationLevel,
    pub(super) limits: Limits,
    pub(super) wait_strategy: WaitStrategy,
}

/// Reads records from the files of a data directory, created by [`Follower::consumer`].
///
/// It works like a [`Consumer`](crate::Consumer) without a group: it has a position in each partition, which
/// [`poll`](Self::poll) advances. The broker does not know of it, so retention does not wait for it. To continue after a
/// restart, store a [`Bookmark`].
///
/// ```
/// use headwater::{Broker, Error, Follower, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let dir = tempfile::tempdir().expect("a directory");
/// let ticks = Broker::open(dir.path())?.topic("ticks").create()?;
/// let mut consumer = Follower::open(dir.path())?.consumer(Start::Earliest).topics(["ticks"]).build()?;
/// ticks.producer()?.send_batch(&[Record::new("101.5"), Record::new("101.7")])?;
/// ticks.delete_records_before(0, 1)?;
///
/// let mut offsets = Vec::new();
/// loop {
///     match consumer.poll(Duration::ZERO) {
///         Ok(Some(batch)) => offsets.extend(batch.iter().map(|record| record.offset())),
///         Ok(None) => break,
///         // Records were deleted before this consumer read them.
///         Err(Error::OffsetOutOfRange { partition, .. }) => _ = consumer.seek_to(&partition, Start::Earliest)?,
///         Err(error) => return Err(error),
///     }
/// }
/// assert_eq!(offsets, [1]);
/// # Ok(())
/// # }
/// ```
///
/// # Differences from a consumer
///
/// | | `Consumer` | `FollowerConsumer` |
/// |---|---|---|
/// | Stored position | The group's committed offsets | A bookmark that the application stores |
/// | Sharing a topic | The group assigns partitions | [`FollowerConsumerBuilder::assign`](crate::FollowerConsumerBuilder::assign) |
/// | Retention of consumed records | Waits for the group | Does not know of the follower |
/// | Access control | ACLs and quotas | File permissions |
/// | The broker closes | `Error::Closed` | Waits for the next broker |
/// | One of several topics is deleted | `Event::Lost` | `Error::TopicDeleted`, once |
/// | Waiting for the fsync | [`Visibility`](crate::Visibility) | Not available |
/// | Corruption | The broker's [`OnCorruption`](crate::OnCorruption) | Always an error |
/// | `lag` | Counts records | Counts offsets, including those of markers and aborted records |
///
/// # What it cannot detect
///
/// - To detect [`Error::Diverged`], the consumer checks that the last batch that it read is still in the log. It cannot
///   once retention or compaction has removed that batch.
/// - In a compacted topic, a follower that is more than `delete.retention.ms` behind can miss tombstones without an
///   error, as any consumer can.
/// - A pattern sees the topics that exist at a poll, so it misses a topic that is created and deleted between two
///   polls.
pub struct FollowerConsumer {
    assignment: Assignment,
    pub(super) fetcher: Fetcher,
    /// Reports changes by the partitions' indexes in `fetcher`.
    watch: Watch,
    /// Whether the next fetch must look at the topics and at each partition's directory, which costs system calls.
    must_recheck: bool,
    pacer: Pacer,
}

impl FollowerConsumer {
    pub(super) fn new(follower: Follower, settings: Settings) -> Result<Self> {
        let Settings { start, subscription, bookmark, isolation_level, limits, wait_strategy } = settings;
        let watch = Watch::new(Arc::clone(follower.catalog().fs()), follower.path(), wait_strategy);
        let mut fetcher = Fetcher::new(limits);
        let assignment = Assignment::new(follower, subscription, (start, bookmark), isolation_level, &mut fetcher)?;
        let mut consumer = Self { assignment, fetcher, watch, must_recheck: true, pacer: Pacer::for_stream() };
        consumer.watch_partitions();
        Ok(consumer)
    }

    /// Returns the next batch of records, blocking for up to `timeout` if none are available. Returns `None` on
    /// timeout, and then every record that was acknowledged before the call has been returned, unless it is in a paused
    /// partition or the isolation level withholds it.
    ///
    /// The positions advance past the returned records. Records of one partition arrive in order, and partitions are
    /// read round-robin. It is no error if the broker is not running.
    ///
    /// # Errors
    /// These errors concern one partition. Its position does not move, and the error repeats until its cause is gone or
    /// you [`seek`](Self::seek) or [`pause`](Self::pause). The polls in between return the other partitions' records.
    ///
    /// - [`Error::OffsetOutOfRange`] if the position is outside the log, usually because of retention.
    /// - [`Error::Diverged`] if records before the position were taken back, for example by a power loss.
    /// - [`Error::Damaged`] if the log is corrupt at the position. Seek to [`Corruption::to`](crate::Corruption::to) to
    ///   skip the corrupt range.
    /// - [`Error::Unsupported`] if this build cannot decompress a batch.
    /// - [`Error::Io`] if a file cannot be read.
    ///
    /// These are returned once, and the next poll continues with the other partitions:
    ///
    /// - [`Error::TopicDeleted`] for each of the consumer's topics that is deleted. When no topic is left and the consumer
    ///   has no pattern, every poll returns it.
    /// - [`Error::NotOnThisNode`] for each partition whose replica leaves the node; see
    ///   [`unavailable_partitions`](Self::unavailable_partitions).
    ///
    /// While the list of topics cannot be read, polls return the errors of [`Follower::open`].
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<FollowerBatch<'_>>> {
        let deadline = Deadline::after(timeout);
        let mut is_last_look = false;
        while !self.fetch()? {
            if deadline.left().is_some() {
                self.watch.wait(deadline);
            } else if is_last_look || self.watch.is_exact() {
                return Ok(None);
            } else {
                // Without hints from the broker, only the directory shows a new topic or segment.
                self.must_recheck = true;
                is_last_look = true;
            }
        }
        Ok(Some(self.batch()))
    }

    /// Waits asynchronously for the next batch of records. This is [`poll`](Self::poll) without a timeout, and it works
    /// on any async runtime. It reads the files on the calling thread.
    ///
    /// This method is cancel-safe: the positions advance only when a batch is returned. During a backlog it yields to
    /// the executor about once per millisecond, so timers and other tasks keep running.
    ///
    /// # Errors
    /// Returns the same errors as [`poll`](Self::poll).
    pub async fn poll_async(&mut self) -> Result<FollowerBatch<'_>> {
        poll_fn(|cx| self.poll_fetch(cx)).await?;
        Ok(self.batch())
    }

    /// Fetches records, or registers the task to be woken when there may be some.
    pub(super) fn poll_fetch(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        loop {
            ready!(self.pacer.poll_proceed(cx));
            if self.fetch()? {
                charge_fetch();
                return Poll::Ready(Ok(()));
            }
            ready!(self.watch.poll_wait(cx, Deadline::never()));
        }
    }

    /// Returns the records of the last fetch.
    pub(super) fn batch(&mut self) -> FollowerBatch<'_> {
        FollowerBatch { fetcher: &mut self.fetcher }
    }

    /// Returns whether no poll can return records again, and the reason has been reported.
    #[cfg(feature = "stream")]
    pub(super) fn has_ended(&self) -> bool {
        self.assignment.has_ended()
    }

    /// Fetches the next records without waiting. Returns whether there were any.
    fn fetch(&mut self) -> Result<bool> {
        // The changes are taken before the files are read, so one that the read misses ends the next wait.
        self.must_recheck |= self.watch.take_changes(|at| self.fetcher.enqueue(at));
        if self.must_recheck {
            self.recheck()?;
        }
        self.assignment.check()?;
        let fetched = self.fetcher.fetch();
        match fetched {
            Ok(true) => self.watch.found_records(),
            Ok(false) => {}
            Err(_) => {
                // Files that are being removed can cause any error, so a deletion takes precedence.
                self.update_assignment()?;
                self.assignment.check()?;
            }
        }
        fetched
    }

    #[cold]
    fn recheck(&mut self) -> Result<()> {
        self.update_assignment()?;
        self.fetcher.refresh();
        self.must_recheck = false;
        Ok(())
    }

    fn update_assignment(&mut self) -> Result<()> {
        if self.assignment.update(&mut self.fetcher)? {
            self.watch_partitions();
        }
        Ok(())
    }

    fn watch_partitions(&mut self) {
        let names = self.fetcher.assigned().iter().map(|assigned| assigned.reader.name());
        self.watch.set_partitions(names.map(|name| (name.topic.as_str(), name.partition)));
    }

    /// Sets the position in a partition, so that the next poll starts at `offset`.
    ///
    /// # Errors
    /// - [`Error::NotAssigned`] if the partition is not one of this consumer's.
    /// - The errors of [`Follower::offset_at`], such as [`Error::OffsetOutOfRange`]. The position is then unchanged.
    pub fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.seek_to(partition, Start::Offset(offset)).map(drop)
    }

    /// Seeks to the first record whose timestamp is `time` or later, or to the end of the log if there is none. Returns
    /// the new position.
    ///
    /// # Errors
    /// Returns the errors of [`seek`](Self::seek).
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset> {
        self.seek_to(partition, Start::Timestamp(time))
    }

    /// Resolves `start` to an offset and seeks to it. Returns the new position. With
    /// [`IsolationLevel::ReadCommitted`], `Latest` and a timestamp give at most the last stable offset.
    ///
    /// # Errors
    /// Returns the errors of [`seek`](Self::seek).
    pub fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        let reader = &mut self.fetcher.update(partition)?.reader;
        let offset = self.assignment.follower.confirm(reader.files(), reader.offset_of(start))?;
        reader.seek(offset);
        Ok(offset)
    }

    /// Stops returning records and errors from a partition until you call [`resume`](Self::resume). The partition keeps
    /// its position.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not one of this consumer's.
    pub fn pause(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.update(partition)?.is_paused = true;
        Ok(())
    }

    /// Resumes reading a paused partition. Does nothing if the partition is not paused.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not one of this consumer's.
    pub fn resume(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.update(partition)?.is_paused = false;
        Ok(())
    }

    /// Returns the paused partitions.
    pub fn paused(&self) -> Vec<TopicPartition> {
        let paused = self.fetcher.assigned().iter().filter(|assigned| assigned.is_paused);
        paused.map(|assigned| assigned.reader.name().clone()).collect()
    }

    /// Returns the offset of the next record to read from a partition. Returns `None` if the partition is not one of this
    /// consumer's, or its start offset could not be determined yet.
    ///
    /// A poll also moves the position past transaction markers, aborted records and the gaps that compaction leaves.
    pub fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.fetcher.find(partition)?.reader.position()
    }

    /// Returns the partitions that have a [position](Self::position), each with it.
    pub fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        let position = |Assigned { reader, .. }: &Assigned| Some((reader.name().clone(), reader.position()?));
        self.fetcher.assigned().iter().filter_map(position).collect()
    }

    /// Returns the positions in a form that can be stored, and from which a later consumer can
    /// [resume](crate::FollowerConsumerBuilder::resume_from). The cost grows with the number of partitions.
    ///
    /// # Errors
    /// In a partition where the consumer has read nothing since it started or moved, this call reads the files, and can
    /// fail like [`poll`](Self::poll).
    pub fn bookmark(&self) -> Result<Bookmark> {
        self.fetcher.bookmark()
    }

    /// Returns the sum of the [lags](Self::partition_lag) in the partitions that are not
    /// [unavailable](Self::unavailable_partitions). This call looks at the files of each.
    ///
    /// # Errors
    /// Returns the errors of [`Follower::offsets`].
    pub fn lag(&self) -> Result<u64> {
        let lag = |Assigned { reader, .. }: &Assigned| {
            reader.lag().or_else(|error| self.assignment.follower.confirm(reader.files(), Err(error)))
        };
        self.fetcher.assigned().iter().filter(|assigned| assigned.unavailable.is_none()).map(lag).sum()
    }

    /// Returns the number of offsets from the position in a partition to the end of its log, or to the last stable offset
    /// with [`IsolationLevel::ReadCommitted`]. Transaction markers, aborted records and compacted offsets count too.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not one of this consumer's, and the errors of
    /// [`Follower::offsets`].
    pub fn partition_lag(&self, partition: &TopicPartition) -> Result<u64> {
        let assigned =
            self.fetcher.find(partition).ok_or_else(|| Error::NotAssigned { partition: partition.clone() })?;
        self.assignment.follower.confirm(assigned.reader.files(), assigned.reader.lag())
    }

    /// Returns the subscribed partitions of which the cluster node had no replica at the last poll, each with its
    /// [`Error::NotOnThisNode`]. The consumer reads such a partition as soon as the node has it.
    pub fn unavailable_partitions(&self) -> impl Iterator<Item = (&TopicPartition, &Error)> {
        self.fetcher.assigned().iter().filter_map(|it| Some((it.reader.name(), it.unavailable.as_ref()?)))
    }
}

impl fmt::Debug for FollowerConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FollowerConsumer")
            .field("path", &self.assignment.follower.path())
            .field("positions", &self.positions())
            .finish_non_exhaustive()
    }
}
