//! The result of a poll: records that borrow from the log, and the methods that commit them.

use std::fmt;
use std::ops::Deref;

use crate::batch::locate::RecordLocation;
use crate::broker::group::membership::Membership;
use crate::clients::consumer::Consumer;
use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::dropped::DroppedBatches;
use crate::clients::consumer::poll_size::PollSize;
use crate::common::error::{Corruption, Result};
use crate::common::record::RecordView;
use crate::common::types::{PartitionId, TopicName};

/// The records returned by one poll, borrowed from the log.
///
/// Call [`commit`](Self::commit) after processing them, [`mark_processed`](Self::mark_processed) to commit them later, or
/// [`rewind`](Self::rewind) to receive them again. Iteration is zero-copy and cannot fail, because the poll has already validated
/// the data.
///
/// After a batch is dropped, as by a `?`, polls go on with the records that follow, so a loop that never commits still ends. No
/// commit covers the dropped records. The next one fails with [`Error::BatchDropped`](crate::Error::BatchDropped), and the
/// consumer returns to them.
#[must_use = "the consumer has advanced past these records; call `commit`, `mark_processed` or `rewind`"]
pub struct Batch<'a> {
    pub(super) consumer: &'a mut Consumer,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(consumer: &'a mut Consumer) -> Self {
        consumer.fetcher.is_unsettled = consumer.joined.is_some();
        Self { consumer }
    }

    /// Returns the number of records. This is 0 only if the poll skipped corrupt data and found no records after it.
    #[inline]
    pub fn len(&self) -> usize {
        self.consumer.fetcher.len()
    }

    /// Returns `true` if the batch has no records; see [`len`](Self::len).
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns an iterator over the records, grouped by partition and in offset order within each partition.
    #[inline]
    pub fn iter(&self) -> Records<'_> {
        Records(RunRecords::new(self.consumer, self.len()))
    }

    /// Returns the corrupt ranges that this poll skipped, each with its file and the exact offsets lost.
    ///
    /// A poll skips corruption only if the broker was opened with [`OnCorruption::Skip`](crate::OnCorruption::Skip) or
    /// `Quarantine`.
    pub fn skipped(&self) -> &[Corruption] {
        self.consumer.fetcher.skipped()
    }

    /// Moves the consumer back to the start of this batch, so that later polls return its records again. Call this if
    /// processing fails. It commits nothing and does not block.
    ///
    /// With several partitions, the next poll may return the records of other partitions first. If the group reassigns
    /// a partition in the meantime, its next owner starts at the committed offset. If retention deletes the records in
    /// the meantime, the next poll fails with [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange).
    ///
    /// ```
    /// # use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # let orders = Broker::in_memory()?.topic("orders").create()?;
    /// # orders.producer()?.produce(Record::new("paid 19.90"))?;
    /// let mut reader = orders.consumer(Start::Earliest).build()?;
    /// reader.poll(Duration::ZERO)?.expect("one record").rewind();
    /// assert_eq!(reader.poll(Duration::ZERO)?.expect("the same record").len(), 1);
    /// # Ok::<(), headwater::Error>(())
    /// ```
    pub fn rewind(self) {
        self.consumer.fetcher.rewind_fetched();
    }

    /// Marks the records as processed without committing them, so that a later commit may cover them. That is the commit of a
    /// later batch of their partition, [`Consumer::commit_offsets`], or one of [`Revoked`](crate::Revoked). Until then, a restart
    /// or a rebalance delivers them again.
    ///
    /// Call this too if you hand the records to other threads, and commit the offsets that they have finished.
    ///
    /// ```
    /// # use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # let broker = Broker::in_memory()?;
    /// # broker.topic("orders").create()?.producer()?.produce(Record::new("paid 19.90"))?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// while let Some(batch) = billing.poll(Duration::ZERO)? {
    ///     batch.iter().for_each(|order| println!("{}", order.offset()));
    ///     batch.mark_processed();
    /// }
    /// billing.commit_offsets(billing.positions())?; // one commit for all batches
    /// # assert_eq!(broker.group("billing").describe()?.lag(), 0);
    /// # Ok::<(), headwater::Error>(())
    /// ```
    #[doc(alias = "store_offset")]
    pub fn mark_processed(self) {
        self.consumer.fetcher.is_unsettled = false;
    }

    /// Commits the offsets after this batch. That covers its records, and the earlier batches of their partitions that were
    /// [marked as processed](Self::mark_processed).
    ///
    /// Blocks until the commit is as durable as [`commit_acks`](crate::ConsumerBuilder::commit_acks) requires. The
    /// records themselves are made durable first.
    ///
    /// # Errors
    /// - [`Error::NoGroup`](crate::Error::NoGroup) if the consumer has no group.
    /// - [`Error::BatchDropped`](crate::Error::BatchDropped) if an earlier batch was dropped. The commit has stopped before the
    ///   dropped records, and the next polls return them and all records that follow them in their partitions.
    /// - [`Error::Evicted`](crate::Error::Evicted) if the consumer is no longer a member. Nothing was committed.
    /// - [`Error::Revoked`](crate::Error::Revoked) if a partition now belongs to another member. The other partitions
    ///   were committed.
    /// - Any error from storing the commit. The committed offsets are then unchanged, unless only the fsync failed, in
    ///   which case the commit may have taken effect.
    pub fn commit(self) -> Result<()> {
        let (committer, done, dropped) = self.prepare_commit()?;
        committer.commit(&done).and_then(|()| dropped.check_none())
    }

    /// Commits the batch asynchronously; see [`commit`](Self::commit). If the future is cancelled, the commit may or
    /// may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<()> {
        let (committer, done, dropped) = self.prepare_commit()?;
        committer.commit_async(&done).await.and_then(|()| dropped.check_none())
    }

    /// Returns the offsets that the commit may store, and the dropped batches to which the consumer has returned.
    fn prepare_commit(self) -> Result<(&'a Committer, Vec<PartitionOffset>, DroppedBatches)> {
        let consumer = self.consumer;
        consumer.poll_size.iter_mut().for_each(PollSize::record_commit);
        consumer.fetcher.is_unsettled = false;
        let dropped = consumer.fetcher.return_to_dropped();
        // These are the positions, so they stop before the dropped batches.
        let (committer, done) = consumer.committer()?;
        Ok((committer, done, dropped))
    }
}

impl<'b> IntoIterator for &'b Batch<'_> {
    type Item = ConsumerRecord<'b>;
    type IntoIter = Records<'b>;

    #[inline]
    fn into_iter(self) -> Records<'b> {
        self.iter()
    }
}

impl fmt::Debug for Batch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batch").field("len", &self.len()).field("skipped", &self.skipped()).finish_non_exhaustive()
    }
}

/// A consumed record with its topic and partition. Dereferences to [`RecordView`].
#[derive(Clone, Copy, Debug)]
pub struct ConsumerRecord<'a> {
    record: RecordView<'a>,
    topic: &'a TopicName,
    partition: PartitionId,
}

impl<'a> ConsumerRecord<'a> {
    pub(crate) fn new(record: RecordView<'a>, topic: &'a TopicName, partition: PartitionId) -> Self {
        Self { record, topic, partition }
    }

    /// Returns the name of the record's topic.
    #[inline]
    pub fn topic(&self) -> &'a TopicName {
        self.topic
    }

    /// Returns the record's partition.
    #[inline]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }
}

impl<'a> Deref for ConsumerRecord<'a> {
    type Target = RecordView<'a>;

    #[inline]
    fn deref(&self) -> &RecordView<'a> {
        &self.record
    }
}

/// An iterator over the records of a [`Batch`].
#[derive(Clone)]
pub struct Records<'a>(RunRecords<'a, Consumer>);

impl<'a> Iterator for Records<'a> {
    type Item = ConsumerRecord<'a>;

    #[inline]
    fn next(&mut self) -> Option<ConsumerRecord<'a>> {
        self.0.next()
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }

    #[inline]
    fn fold<B, F: FnMut(B, ConsumerRecord<'a>) -> B>(self, init: B, add: F) -> B {
        self.0.fold(init, add)
    }
}

impl ExactSizeIterator for Records<'_> {}

impl fmt::Debug for Records<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Records").field("left", &self.len()).finish_non_exhaustive()
    }
}

/// A fetcher whose last fetch consists of runs: consecutive records of one partition in one buffer.
pub(crate) trait Runs {
    /// Returns the run at `index`, or `None` after the last.
    fn run_at(&self, index: usize) -> Option<CurrentRun<'_>>;
}

impl Runs for Consumer {
    fn run_at(&self, index: usize) -> Option<CurrentRun<'_>> {
        let run = self.fetcher.run(index)?;
        if index > 0
            && self.fetcher.is_grown()
            && let Some(Membership::Local(member)) = self.joined.as_ref().map(|joined| &**joined.member())
        {
            // With smaller batches, the application would have polled by now.
            member.renew();
        }
        let (topic, partition) = (run.topic.name(), run.partition.name().partition);
        Some(CurrentRun { records: run.records.iter(), buffer: run.buffer, topic, partition })
    }
}

/// The unread records of one run of a fetch, with what they have in common.
#[derive(Clone)]
pub(crate) struct CurrentRun<'a> {
    pub(crate) records: std::slice::Iter<'a, RecordLocation>,
    pub(crate) buffer: &'a [u8],
    pub(crate) topic: &'a TopicName,
    pub(crate) partition: PartitionId,
}

/// An iterator over the records of all runs of a fetch.
pub(crate) struct RunRecords<'a, F> {
    fetcher: &'a F,
    next_run: usize,
    /// The run that is being read, or `None` before the first record.
    run: Option<CurrentRun<'a>>,
    left: usize,
}

impl<'a, F> RunRecords<'a, F> {
    /// Creates an iterator over the last fetch of `fetcher`, which has `len` records.
    #[inline]
    pub(crate) fn new(fetcher: &'a F, len: usize) -> Self {
        Self { fetcher, next_run: 0, run: None, left: len }
    }
}

impl<F> Clone for RunRecords<'_, F> {
    fn clone(&self) -> Self {
        Self { run: self.run.clone(), ..*self }
    }
}

impl<'a, F: Runs> Iterator for RunRecords<'a, F> {
    type Item = ConsumerRecord<'a>;

    // This is inlined into the caller's loop, which then loads only the fields that it uses.
    #[inline]
    fn next(&mut self) -> Option<ConsumerRecord<'a>> {
        loop {
            if let Some(CurrentRun { records, buffer, topic, partition }) = &mut self.run
                && let Some(location) = records.next()
            {
                self.left -= 1;
                return Some(ConsumerRecord { record: location.view(buffer), topic, partition: *partition });
            }
            self.run = Some(self.fetcher.run_at(self.next_run)?);
            self.next_run += 1;
        }
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }

    // With a loop for each run, `for_each` and `sum` keep nothing but a pointer from one record to the next.
    #[inline]
    fn fold<B, G: FnMut(B, ConsumerRecord<'a>) -> B>(self, init: B, mut add: G) -> B {
        let later = (self.next_run..).map_while(|index| self.fetcher.run_at(index));
        let mut sum = init;
        for CurrentRun { records, buffer, topic, partition } in self.run.into_iter().chain(later) {
            for location in records {
                sum = add(sum, ConsumerRecord { record: location.view(buffer), topic, partition });
            }
        }
        sum
    }
}
