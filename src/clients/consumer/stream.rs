//! A consumer as a `Stream` of owned records, and the commits of what that stream has returned.

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use futures_core::stream::{FusedStream, Stream};
use futures_util::future::{Either, select};

use crate::clients::consumer::Consumer;
use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::event::Event;
use crate::clients::consumer::owned_record::OwnedConsumerRecord;
use crate::clients::consumer::stream_progress::Progress;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;
use crate::platform::blocking::Threads;
use crate::platform::cooperative::Pacer;
use crate::platform::sync::plain::Mutex;
use crate::ring::Notify;

/// A [`Stream`] of a consumer's records, created by [`Consumer::into_stream`]. Requires the `stream` feature.
///
/// The stream polls one batch at a time and returns copies of its records. Waiting for the next item is cancel-safe.
/// Nothing is committed automatically, and a record that the stream has only buffered is never committed.
///
/// - *Commits.* Pass each record that you have processed to [`commit_async`](Self::commit_async). To commit less often, pass it to
///   [`mark_processed`](Self::mark_processed), and call [`commit_processed_async`](Self::commit_processed_async) later. No commit covers
///   a record that got neither call, as after a `?`: it fails with [`Error::BatchDropped`], and the stream returns to that record. If a
///   combinator or another task has the stream, use a [`StreamCommitter`].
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
/// let record = records.next().await.expect("a record")?;
/// assert_eq!(record.value(), b"paid");
/// records.commit_async(&record).await?; // does not cover the second record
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
    shared: Arc<Shared>,
    has_group: bool,
    threads: Threads,
    pacer: Pacer,
}

type NextPoll = Pin<Box<dyn Future<Output = (Consumer, Result<Vec<OwnedConsumerRecord>>)> + Send>>;

/// The state that a stream shares with its pending poll and its committers.
struct Shared {
    progress: Mutex<Progress>,
    /// Ends the wait for records when a commit has found a dropped one.
    rewound: Notify,
}

impl Shared {
    fn mark_processed(&self, record: &OwnedConsumerRecord) {
        self.progress.lock().mark_processed(record.topic_partition(), record.offset());
    }
}

impl Consumer {
    /// Converts this consumer into a stream of owned records that starts at the current positions, or at a dropped batch; see
    /// [`ConsumerStream`]. Requires the `stream` feature.
    pub fn into_stream(mut self) -> ConsumerStream {
        self.fetcher.return_to_dropped();
        let committer = self.joined.as_ref().map(|joined| joined.committer.clone());
        let has_group = committer.is_some();
        let threads = self.threads;
        let shared = Arc::new(Shared { progress: Mutex::default(), rewound: Notify::new() });
        shared.progress.lock().committer = committer;
        let next_poll = Some(next_poll(self, Arc::clone(&shared)));
        ConsumerStream {
            buffered: Vec::new().into_iter(),
            next_poll,
            shared,
            has_group,
            threads,
            pacer: Pacer::for_stream(),
        }
    }
}

fn next_poll(mut consumer: Consumer, shared: Arc<Shared>) -> Mutex<NextPoll> {
    Mutex::new(Box::pin(async move {
        let records = fetch(&mut consumer, &shared).await;
        (consumer, records)
    }))
}

/// Waits for the next batch and copies its records. Keeps the progress in step with the consumer's assignment and positions.
async fn fetch(consumer: &mut Consumer, shared: &Shared) -> Result<Vec<OwnedConsumerRecord>> {
    let forget = |partition: &TopicPartition| {
        let removed = shared.progress.lock().remove_partition(partition);
        drop(removed);
    };
    let records = loop {
        let rewinds = std::mem::take(&mut shared.progress.lock().rewinds);
        rewinds.iter().for_each(|(partition, offset)| consumer.fetcher.rewind_to(partition, offset));
        let rewound = pin!(shared.rewound.until(|| shared.progress.lock().rewinds.check_none().err()));
        let polled = pin!(consumer.poll_event_async());
        let Either::Left((event, _)) = select(polled, rewound).await else { continue };
        match event? {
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
        let mut progress = shared.progress.lock();
        fetched.into_iter().for_each(|fetched| progress.add_partition(fetched));
        // The consumer is a new member after an eviction. Dropping the old one takes the group's lock.
        let _previous = progress.committer.replace(committer.clone());
        drop(progress);
    }
    Ok(records)
}

impl ConsumerStream {
    /// Commits `record`, so call this after processing each one. It is short for [`StreamCommitter::commit_async`].
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn commit_async(&self, record: &OwnedConsumerRecord) -> Result<()> {
        self.committer().commit_async(record).await
    }

    /// Commits the records that are [marked as processed](Self::mark_processed), as on a timer or at a stop. It covers only the
    /// partitions that the stream still owns. If the future is cancelled, the commit may or may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`Batch::commit`](crate::Batch::commit). [`Error::BatchDropped`] means that a record was
    /// neither committed nor marked. The stream returns it again, with the later records of its partition.
    pub async fn commit_processed_async(&self) -> Result<()> {
        let (committer, (offsets, dropped)) = {
            let mut progress = self.shared.progress.lock();
            (progress.committer.clone().ok_or(Error::NoGroup)?, progress.commit_all())
        };
        self.shared.rewound.notify_all();
        commit_forward(&committer, offsets).await.and_then(|()| dropped.check_none())
    }

    /// Marks a record of this stream as processed without committing it, so that a later commit may cover it.
    pub fn mark_processed(&self, record: &OwnedConsumerRecord) {
        self.shared.mark_processed(record);
    }

    /// Returns a handle that commits single records, and can be used while a combinator or another task has the stream.
    pub fn committer(&self) -> StreamCommitter {
        StreamCommitter { shared: Arc::downgrade(&self.shared) }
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
            if let Some(record) = this.buffered.find(|it| !this.has_group || this.shared.progress.lock().try_return(it))
            {
                return Poll::Ready(Some(Ok(record)));
            }
            let Some(polling) = &mut this.next_poll else { return Poll::Ready(None) };
            let (consumer, fetched) = ready!(polling.get_mut().as_mut().poll(cx));
            let has_ended = matches!(fetched, Err(Error::Closed { .. } | Error::TopicDeleted { .. }));
            this.next_poll = (!has_ended).then(|| next_poll(consumer, Arc::clone(&this.shared)));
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
    shared: Weak<Shared>,
}

impl StreamCommitter {
    /// Commits `record`, and the earlier records of its partition that are [marked as processed](Self::mark_processed), so call this
    /// in the stream's order. Does nothing if the group has already committed past the record. If the future is cancelled, the commit
    /// may or may not take effect.
    ///
    /// # Errors
    /// - [`Error::BatchDropped`] if an earlier record of the partition was neither committed nor marked. The stream returns it again,
    ///   with the records after it.
    /// - [`Error::NotAssigned`] if the stream has been dropped, or has released the partition in a rebalance. The
    ///   partition's next owner receives the record again.
    /// - [`Error::CommitAhead`] if the stream has not returned the record since it was last assigned the partition, or went back in it.
    /// - The errors of [`Batch::commit`](crate::Batch::commit).
    pub async fn commit_async(&self, record: &OwnedConsumerRecord) -> Result<()> {
        let (committer, offset) = {
            let not_assigned = || Error::NotAssigned { partition: record.topic_partition().clone() };
            let shared = self.shared.upgrade().ok_or_else(not_assigned)?;
            let mut progress = shared.progress.lock();
            let committer = progress.committer.clone().ok_or(Error::NoGroup)?;
            let offset = progress.commit_one(record);
            drop(progress);
            (committer, offset.inspect_err(|_| shared.rewound.notify_all())?)
        };
        commit_forward(&committer, vec![offset]).await
    }

    /// Marks a record as processed without committing it, so that the commit of a later record may cover it.
    pub fn mark_processed(&self, record: &OwnedConsumerRecord) {
        if let Some(shared) = self.shared.upgrade() {
            shared.mark_processed(record);
        }
    }
}
