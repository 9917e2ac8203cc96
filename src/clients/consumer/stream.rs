//! A consumer as a `Stream` of owned records, and the commits of what that stream has returned.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures_core::stream::{FusedStream, Stream};

use crate::clients::consumer::Consumer;
use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::event::Event;
use crate::clients::consumer::owned_record::OwnedConsumerRecord;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicPartition;
use crate::platform::blocking::Threads;
use crate::platform::cooperative::Pacer;
use crate::platform::sync::plain::Mutex;

/// A [`Stream`] of a consumer's records, created by [`Consumer::into_stream`]. Requires the `stream` feature.
///
/// The stream polls one batch at a time and returns copies of its records. Waiting for the next item is cancel-safe.
/// Nothing is committed automatically, and a record that the stream has only buffered is never committed.
///
/// - *Commits.* [`commit_async`](Self::commit_async) commits every record returned so far. If combinators or other tasks
///   hold records that are not processed yet, commit record by record with a [`StreamCommitter`].
/// - *Rebalances.* The stream releases revoked partitions when it needs the next batch. Their next owner receives the
///   uncommitted records again. Process each batch within the group's
///   [`max_poll_interval`](crate::ConsumerBuilder::max_poll_interval). A stream that is waiting for records counts as
///   polling even after `next()` is cancelled, so keep polling it or drop it: it holds its partitions until then.
/// - *Errors.* An error of [`Consumer::poll`] is an item. It skips no record, and the next item tries again. A topic
///   that matches a pattern but cannot be opened is reported once in the same way.
/// - *End.* The stream ends when the broker is closed, and after [`Error::TopicDeleted`]. Dropping it leaves the group.
///
/// ```
/// use futures_util::StreamExt;
/// use headwater::{Broker, Record, Start};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> anyhow::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").create_async().await?;
/// orders.producer()?.send_batch_async(&[Record::new("paid"), Record::new("refunded")]).await?;
///
/// let billing = || broker.consumer("billing", Start::Earliest).topics(["orders"]).build_async();
/// let mut records = billing().await?.into_stream();
/// assert_eq!(records.next().await.expect("a record")?.value(), b"paid");
/// records.commit_async().await?; // does not cover the second record
/// drop(records);
///
/// let mut records = billing().await?.into_stream();
/// assert_eq!(records.next().await.expect("a record")?.offset(), 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "a stream does nothing unless it is polled"]
pub struct ConsumerStream {
    buffered: std::vec::IntoIter<OwnedConsumerRecord>,
    /// The next poll, which owns the consumer and starts once `buffered` is empty. `None` after the stream has ended.
    /// The mutex is never locked: it makes the stream `Sync`.
    next_poll: Option<Mutex<NextPoll>>,
    progress: Arc<Mutex<Progress>>,
    has_group: bool,
    threads: Threads,
    pacer: Pacer,
}

type NextPoll = Pin<Box<dyn Future<Output = (Consumer, Result<Vec<OwnedConsumerRecord>>)> + Send>>;

/// What a stream may commit. No other lock is taken while the lock around this is held.
#[derive(Default)]
struct Progress {
    committer: Option<Committer>,
    /// The assigned partitions from which the stream has fetched records, each with the offset after the last record
    /// that it has returned, or 0 if it has returned none.
    returned: SortedMap<TopicPartition, PartitionOffset>,
}

impl Consumer {
    /// Converts this consumer into a stream of owned records that starts at the current positions, or at a dropped batch; see
    /// [`ConsumerStream`]. Requires the `stream` feature.
    pub fn into_stream(mut self) -> ConsumerStream {
        self.fetcher.return_to_dropped();
        let committer = self.joined.as_ref().map(|joined| joined.committer.clone());
        let has_group = committer.is_some();
        let threads = self.threads;
        let progress = Arc::new(Mutex::new(Progress { committer, ..Progress::default() }));
        let next_poll = Some(next_poll(self, Arc::clone(&progress)));
        ConsumerStream {
            buffered: Vec::new().into_iter(),
            next_poll,
            progress,
            has_group,
            threads,
            pacer: Pacer::for_stream(),
        }
    }
}

fn next_poll(mut consumer: Consumer, progress: Arc<Mutex<Progress>>) -> Mutex<NextPoll> {
    Mutex::new(Box::pin(async move {
        let records = fetch(&mut consumer, &progress).await;
        (consumer, records)
    }))
}

/// Waits for the next batch and copies its records. Keeps `progress` in step with the consumer's assignment.
async fn fetch(consumer: &mut Consumer, progress: &Mutex<Progress>) -> Result<Vec<OwnedConsumerRecord>> {
    let forget = |partition: &TopicPartition| {
        let removed = progress.lock().returned.remove(partition);
        drop(removed);
    };
    let records = loop {
        match consumer.poll_event_async().await? {
            Event::Records(batch) => {
                let records = batch.iter().map(OwnedConsumerRecord::from).collect();
                // `Progress` decides what may be committed.
                batch.mark_processed();
                break records;
            }
            Event::Assigned(_) => {}
            Event::Revoked(revoked) => revoked.positions().for_each(|(partition, _)| forget(partition)),
            Event::Lost(partitions) => partitions.iter().for_each(forget),
            Event::Unopened { error, .. } => return Err(error),
        }
    };
    if let Ok((committer, fetched)) = consumer.committer() {
        let mut progress = progress.lock();
        for fetched in fetched {
            let name = fetched.partition.name().clone();
            progress.returned.entry(name).or_insert(PartitionOffset { offset: 0, ..fetched });
        }
        // The consumer is a new member after an eviction. Dropping the old one takes the group's lock.
        let _previous = progress.committer.replace(committer.clone());
        drop(progress);
    }
    Ok(records)
}

impl ConsumerStream {
    /// Commits every record that the stream has returned as processed, in the partitions that it still owns. If the future
    /// is cancelled, the commit may or may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`Batch::commit`](crate::Batch::commit).
    pub async fn commit_async(&self) -> Result<()> {
        let (committer, returned) = {
            let progress = self.progress.lock();
            (progress.committer.clone().ok_or(Error::NoGroup)?, progress.returned.values().cloned().collect())
        };
        commit_forward(&committer, returned).await
    }

    /// Returns a handle that commits single records, and can be used while a combinator or another task has the stream.
    pub fn committer(&self) -> StreamCommitter {
        StreamCommitter { progress: Arc::downgrade(&self.progress) }
    }
}

/// Commits those of `offsets` that are not behind the group's committed offsets.
async fn commit_forward(committer: &Committer, mut offsets: Vec<PartitionOffset>) -> Result<()> {
    // With `Acks::Synced`, an equal offset may come from a cancelled commit that is not durable yet, so it is repeated.
    offsets.retain(|done| done.offset >= committer.member.committed(done.partition_key()).unwrap_or(0).max(1));
    committer.commit_async(&offsets).await
}

impl Stream for ConsumerStream {
    type Item = Result<OwnedConsumerRecord>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.threads.are_allowed() && this.buffered.len() > 0 {
            ready!(this.pacer.poll_proceed(cx));
        }
        loop {
            if let Some(record) = this.buffered.next() {
                if this.has_group
                    && let Some(returned) = this.progress.lock().returned.get_mut(record.topic_partition())
                {
                    returned.offset = record.offset() + 1;
                }
                return Poll::Ready(Some(Ok(record)));
            }
            let Some(polling) = &mut this.next_poll else { return Poll::Ready(None) };
            let (consumer, fetched) = ready!(polling.get_mut().as_mut().poll(cx));
            let has_ended = matches!(fetched, Err(Error::Closed { .. } | Error::TopicDeleted { .. }));
            this.next_poll = (!has_ended).then(|| next_poll(consumer, Arc::clone(&this.progress)));
            match fetched {
                Ok(records) => this.buffered = records.into_iter(),
                Err(Error::Closed { .. }) => {}
                Err(error) => return Poll::Ready(Some(Err(error))),
            }
        }
    }
}

impl FusedStream for ConsumerStream {
    fn is_terminated(&self) -> bool {
        self.next_poll.is_none()
    }
}

impl fmt::Debug for ConsumerStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerStream").field("buffered", &self.buffered.len()).finish_non_exhaustive()
    }
}

/// A handle that commits the records of a [`ConsumerStream`], created by [`ConsumerStream::committer`]. It does not keep
/// the stream in its group. Requires the `stream` feature.
#[derive(Clone, Debug)]
pub struct StreamCommitter {
    progress: Weak<Mutex<Progress>>,
}

impl StreamCommitter {
    /// Commits `record` and all earlier records of its partition as processed, so call this in the stream's order. Does
    /// nothing if the group has already committed past the record. If the future is cancelled, the commit may or may not
    /// take effect.
    ///
    /// # Errors
    /// - [`Error::NotAssigned`] if the stream has been dropped, or has released the partition in a rebalance. The
    ///   partition's next owner receives the record again.
    /// - [`Error::CommitAhead`] if the stream has not returned the record since it was last assigned the partition.
    /// - The errors of [`Batch::commit`](crate::Batch::commit).
    pub async fn commit_async(&self, record: &OwnedConsumerRecord) -> Result<()> {
        let (partition, offset) = (record.topic_partition(), record.offset() + 1);
        let not_assigned = || Error::NotAssigned { partition: partition.clone() };
        let (committer, returned) = {
            let progress = self.progress.upgrade().ok_or_else(not_assigned)?;
            let progress = progress.lock();
            let committer = progress.committer.clone().ok_or(Error::NoGroup)?;
            (committer, progress.returned.get(partition).cloned().ok_or_else(not_assigned)?)
        };
        if offset > returned.offset {
            return Err(Error::CommitAhead { partition: partition.clone(), offset, position: returned.offset });
        }
        commit_forward(&committer, vec![PartitionOffset { offset, ..returned }]).await
    }
}
