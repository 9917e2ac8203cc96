//! Drives the engine on the caller's thread, for an idempotent or transactional producer that delivers at least once.
//!
//! The producer works only within [`Producer::send`], with the caller's client. It can thus outlive a client, and send its
//! unacknowledged batches again after an outage of any length without duplicating them.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::time::Duration;

use super::batch::{BATCH_BYTES, Batch, Tag};
use super::partition_queue::{PartitionQueue, Verdict};
use super::request::{BatchResult, Refusal};
use super::send_queue::Queued;
use super::window::RequestWindow;
use crate::batch::BatchView;
use crate::batch::{BatchBuilder, Compression, HEADER_LEN, encoded_len};
use crate::common::error::Error;
use crate::common::record::Record;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicName, TopicPartition};
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::transaction::{ProducerId, Transactions};
use crate::wire::protocol::error_code;

/// The largest batch for a topic whose `max.message.bytes` is unknown. A broker with Kafka's default
/// `socket.request.max.bytes` closes the connection without an error code if a request exceeds 100 MiB.
pub(crate) const BATCH_BYTES_MAX: usize = 98 << 20;

/// The point at which [`Producer::send`] returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Until {
    /// Every batch is at least in flight.
    Sent,
    /// Every batch is stored.
    Acknowledged,
}

/// The handle of a partition's queue in one producer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueId(usize);

/// A function that gets the partition, the base offset and the tags of each stored batch.
pub(crate) type OnStored<'a> = &'a mut dyn FnMut(PartitionId, Offset, &[Tag]);

/// A producer that keeps the order of each partition.
#[derive(Debug)]
pub(crate) struct Producer {
    /// Whether all in-sync replicas must acknowledge a batch, and not only the leader.
    pub(crate) is_durable: bool,
    /// Whether the producer goes on without idempotence if the broker denies it a producer ID. Before Kafka 2.8, that
    /// needs the `IdempotentWrite` permission on the cluster. A batch whose outcome is unknown is then not sent again.
    pub(crate) is_idempotence_optional: bool,
    /// Whether a batch that cannot be split gets the time that it needs on a slow link, beyond the client's timeout.
    pub(crate) is_patient: bool,
    codec: Compression,
    pub(crate) transactions: Option<Transactions>,
    /// The producer ID for the partitions that have none. No such partition has used it before.
    fresh: Option<ProducerId>,
    partitions: Vec<Partition>,
    queue_ids: SortedMap<TopicPartition, QueueId>,
    window: RequestWindow,
    /// The records that the broker will never accept. Nothing more is sent until the caller has removed them.
    pub(crate) rejected: VecDeque<(Tag, ClientError)>,
    /// The topic of the last batch that the broker has refused for a reason other than its records.
    pub(crate) refused_topic: Option<TopicName>,
    /// The partitions that seem to lack records which they have acknowledged, until the caller removes them.
    pub(crate) truncated: SortedSet<TopicPartition>,
}

#[derive(Debug)]
struct Partition {
    queue: PartitionQueue,
    /// The batch that takes new records.
    builder: BatchBuilder,
    tags: Vec<Tag>,
    /// Whether the batches are kept back, so that the other partitions need not wait for them.
    is_held: bool,
    /// Whether the broker has acknowledged a batch with the current producer ID.
    has_progressed: bool,
    acknowledged: LastBatch,
}

/// The last batch that a partition has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LastBatch {
    /// The offset after it, or 0 if there is none.
    pub(crate) end: Offset,
    pub(crate) producer_id: i64,
}

impl Partition {
    fn name(&self) -> &TopicPartition {
        &self.queue.place.name
    }

    fn ready(&self) -> Option<&Queued<Batch>> {
        self.queue.batches.ready().filter(|_| !self.is_held)
    }

    fn has_unsent(&self) -> bool {
        !self.is_held && (self.queue.batches.has_failed() || !self.queue.batches.waiting().is_empty())
    }

    /// Returns whether the `result` for `batch` shows that earlier, acknowledged records are gone.
    fn shows_truncation(&self, batch: &Queued<Batch>, result: &BatchResult) -> bool {
        let batches = &self.queue.batches;
        match result {
            _ if batches.has_failed() => false,
            // An old broker tells no offset for a duplicate.
            Ok(base) => *base < self.acknowledged.end && !(*base == 0 && batch.is_in_doubt),
            // A restarted Kafka also says this about a batch that it has stored, if another one follows that.
            Err(refusal) => {
                refusal.error.code() == Some(error_code::OUT_OF_ORDER_SEQUENCE_NUMBER)
                    && self.has_progressed
                    && !batches.is_in_doubt()
            }
        }
    }

    /// Queues the batch that takes new records.
    fn seal(&mut self, codec: Compression) {
        if self.builder.is_empty() {
            return;
        }
        let mut batch = Batch::tagged(self.builder.take(), std::mem::take(&mut self.tags));
        if batch.weight > BATCH_BYTES {
            // The topic's limit applies to the compressed size.
            batch.encode(codec);
        }
        self.queue.batches.push(batch);
    }
}

impl Producer {
    pub(crate) fn new(codec: Compression, transactions: Option<Transactions>) -> Self {
        Self {
            is_durable: true,
            is_idempotence_optional: false,
            is_patient: false,
            codec,
            fresh: transactions.as_ref().map(|transactions| transactions.producer),
            transactions,
            partitions: Vec::new(),
            queue_ids: SortedMap::new(),
            window: RequestWindow::new(),
            rejected: VecDeque::new(),
            refused_topic: None,
            truncated: SortedSet::new(),
        }
    }

    /// Takes over what an `earlier` producer has learned about the link.
    #[cfg(feature = "kafka")]
    pub(crate) fn keep_request_size_of(&mut self, earlier: Self) {
        self.window.size = earlier.window.size;
    }

    /// Sets whether the batches for `topic` are kept back. No request may be in flight when that begins.
    #[cfg(feature = "kafka")]
    pub(crate) fn hold(&mut self, topic: &TopicName, is_held: bool) {
        self.partitions.iter_mut().filter(|it| it.name().topic == *topic).for_each(|it| it.is_held = is_held);
    }

    /// Returns the queue of a partition.
    pub(crate) fn queue(&mut self, topic: &TopicName, partition: PartitionId) -> QueueId {
        *self.queue_ids.entry(TopicPartition { topic: topic.clone(), partition }).or_insert_with_key(|name| {
            let queue = PartitionQueue::new(Place::named(name.clone()), Duration::ZERO);
            let builder = BatchBuilder::new();
            self.partitions.push(Partition {
                queue,
                builder,
                tags: Vec::new(),
                is_held: false,
                has_progressed: false,
                acknowledged: LastBatch::default(),
            });
            QueueId(self.partitions.len() - 1)
        })
    }

    /// Adds a record to a queue, without I/O. A record without a timestamp gets `now`.
    #[inline]
    pub(crate) fn push(&mut self, queue: QueueId, record: &Record<'_>, now: Timestamp, tag: Tag) {
        let partition = &mut self.partitions[queue.0];
        if partition.builder.len().saturating_add(encoded_len(record) - HEADER_LEN) > BATCH_BYTES {
            partition.seal(self.codec);
        }
        if let Err(error) = partition.builder.push(record, now) {
            let refusal = Refusal::new(&partition.queue.place, error_code::MESSAGE_TOO_LARGE, Some(&error.to_string()));
            return self.rejected.push_back((tag, refusal.error));
        }
        partition.tags.push(tag);
    }

    /// Returns the partitions that have unacknowledged batches, unless those are held.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = &TopicPartition> {
        self.partitions.iter().filter(|it| !it.queue.batches.is_empty() && !it.is_held).map(Partition::name)
    }

    /// Returns the last batch of each partition that has acknowledged one.
    #[cfg(feature = "kafka")]
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (&TopicPartition, LastBatch)> {
        self.partitions.iter().map(|it| (it.name(), it.acknowledged)).filter(|(_, last)| last.end > 0)
    }

    /// Sends the queued records. Returns early if a record is [rejected](Self::rejected).
    ///
    /// # Errors
    /// The first error, once no request is in flight. The records stay queued, so the call can be repeated.
    pub(crate) fn send(&mut self, client: &mut Client, until: Until, stored: OnStored<'_>) -> Result<(), ClientError> {
        self.partitions.iter_mut().for_each(|partition| partition.seal(self.codec));
        let mut outcome = Ok(());
        loop {
            if outcome.is_ok() && self.rejected.is_empty() {
                outcome = self.send_ready(client);
                let is_sent = self.rejected.is_empty() && !self.partitions.iter().any(Partition::has_unsent);
                if until == Until::Sent && outcome.is_ok() && is_sent {
                    return outcome;
                }
            }
            match self.window.receive(client) {
                Ok(None) => return outcome,
                Ok(Some((outgoing, results))) => {
                    for ((place, batch), result) in outgoing.batches.into_iter().zip(results) {
                        outcome = outcome.and(self.settle(self.queue_ids[&place.name].0, batch, result, stored));
                    }
                }
                Err(error) => {
                    self.abandon_oldest(&error);
                    outcome = outcome.and(Err(error));
                }
            }
        }
    }

    /// Gives up the requests in flight, because their client is dropped. Their batches will be sent again.
    pub(crate) fn disconnect(&mut self) {
        while self.window.in_flight() > 0 {
            self.abandon_oldest(&ClientError::io("the broker", ErrorKind::ConnectionAborted.into()));
        }
    }

    fn abandon_oldest(&mut self, error: &ClientError) {
        for (place, batch) in self.window.abandon_oldest(error).into_iter().flat_map(|outgoing| outgoing.batches) {
            self.partitions[self.queue_ids[&place.name].0].queue.settle(batch, Verdict::Postponed, &mut Vec::new());
        }
    }

    /// Returns whether the outcome of every request is known, so that none can still reach a log.
    pub(crate) fn is_settled(&self) -> bool {
        self.window.in_flight() == 0 && !self.partitions.iter().any(|it| it.queue.batches.is_in_doubt())
    }

    /// Removes the rejected records, and the unacknowledged ones of `topic` or of all topics, and passes their tags to
    /// `see`. The broker may have stored some of them.
    pub(crate) fn discard(&mut self, topic: Option<&TopicName>, mut see: impl FnMut(Tag)) {
        self.disconnect();
        self.rejected.drain(..).for_each(|(tag, _)| see(tag));
        for partition in self.partitions.iter_mut().filter(|it| topic.is_none_or(|topic| *topic == it.name().topic)) {
            partition.seal(Compression::None);
            let batches = &mut partition.queue.batches;
            for batch in batches.remove(batches.waiting().len()) {
                batch.tags().iter().copied().for_each(&mut see);
            }
        }
    }

    /// Submits requests until no queue has a batch that may be sent now.
    fn send_ready(&mut self, client: &mut Client) -> Result<(), ClientError> {
        while !self.window.must_wait() {
            let ready = Vec::from_iter((0..self.partitions.len()).filter(|at| self.partitions[*at].ready().is_some()));
            // This comes first, so that one new ID serves all of these queues.
            ready.iter().try_for_each(|index| self.renew_producer(*index))?;
            let mut by_leader: SortedMap<i32, VecDeque<usize>> = SortedMap::new();
            for &index in &ready {
                self.assign_producer(client, index)?;
                self.check_size(client, index)?;
                by_leader.entry(client.leader(self.partitions[index].name())?).or_default().push_back(index);
            }
            if ready.is_empty() || !self.rejected.is_empty() {
                break;
            }
            if self.is_patient && self.window.in_flight() == 0 {
                let batches = self.partitions.iter().filter_map(Partition::ready);
                let largest = batches.filter(|it| !it.is_new() || !it.can_divide()).map(|it| it.bytes().len()).max();
                client.set_extra_time(self.window.size.extra_time(largest.unwrap_or(0)));
            }
            if let Some(transactions) = &mut self.transactions {
                transactions.add(client, ready.iter().map(|index| self.partitions[*index].name()))?;
            }
            let transactional_id = self.transactions.as_ref().map(|it| it.transactional_id.as_str());
            for (leader, mut indexes) in by_leader {
                while !indexes.is_empty() && !self.window.must_wait() {
                    let mut outgoing = self.window.new_request(client, Some(leader))?;
                    while indexes.front().is_some_and(|index| outgoing.take_from(&mut self.partitions[*index].queue)) {
                        indexes.pop_front();
                    }
                    // A queue stops pipelining when its last acknowledgement gets too old, which may have happened just now.
                    if !outgoing.batches.is_empty() {
                        outgoing.is_durable = self.is_durable;
                        outgoing.prepare(self.codec, transactional_id.is_some());
                        self.window.send(client, Some(leader), transactional_id, outgoing)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Makes a queue start again with a new producer ID, if it needs one.
    ///
    /// # Errors
    /// If the producer is transactional. Its transaction must be aborted.
    fn renew_producer(&mut self, index: usize) -> Result<(), ClientError> {
        let Partition { queue, has_progressed, .. } = &mut self.partitions[index];
        if !queue.batches.needs_new_producer() {
            return Ok(());
        }
        if self.transactions.is_some() {
            let reason = "it is unknown which of them the broker has stored, so the transaction is aborted";
            return Err(Refusal::new(&queue.place, error_code::OUT_OF_ORDER_SEQUENCE_NUMBER, Some(reason)).error);
        }
        queue.batches.restart(|batch, _| Some(batch));
        *has_progressed = false;
        self.fresh = None;
        Ok(())
    }

    fn assign_producer(&mut self, client: &mut Client, index: usize) -> Result<(), ClientError> {
        use error_code::CLUSTER_AUTHORIZATION_FAILED as DENIED;
        let PartitionQueue { batches, place, .. } = &mut self.partitions[index].queue;
        if batches.producer.is_none() {
            self.fresh = Some(match self.fresh.map_or_else(|| client.new_producer_id(), Ok) {
                Err(error) if self.is_idempotence_optional && error.code() == Some(DENIED) => ProducerId::NONE,
                producer => producer?,
            });
            batches.producer = self.fresh;
        }
        if batches.producer.is_some_and(ProducerId::is_none) && batches.is_in_doubt() {
            let what = format!("records for {} may be missing", place.name);
            let reason =
                "a request failed, and repeating it without the IdempotentWrite permission could store them twice";
            return Err(ClientError::refused(DENIED, Some(reason), what));
        }
        Ok(())
    }

    /// Rejects a record that exceeds its topic's limit, because it may be too large even for a request.
    fn check_size(&mut self, client: &mut Client, index: usize) -> Result<(), ClientError> {
        let PartitionQueue { batches, place, .. } = &mut self.partitions[index].queue;
        let topic = &place.name.topic;
        let size = batches.ready().filter(|batch| batch.count == 1).map_or(0, |batch| batch.bytes().len());
        if size <= BATCH_BYTES || size <= client.topic_metadata(topic)?.batch_bytes {
            return Ok(());
        }
        let limit = client.setting(topic, "max.message.bytes")?.and_then(|bytes| bytes.parse().ok());
        let limit = limit.unwrap_or(BATCH_BYTES_MAX);
        client.topic_metadata(topic)?.batch_bytes = limit;
        if size > limit
            && let Some(batch) = batches.take()
        {
            let reason = Error::RecordTooLarge { topic: topic.to_string(), size, limit }.to_string();
            let refusal = Refusal::new(place, error_code::MESSAGE_TOO_LARGE, Some(&reason));
            self.settle(index, batch, Err(refusal), &mut |_, _, _| ())?;
        }
        Ok(())
    }

    /// Applies the result for the oldest batch in flight of one partition.
    ///
    /// # Errors
    /// The refusal, if the caller must back off.
    fn settle(
        &mut self,
        index: usize,
        batch: Queued<Batch>,
        result: BatchResult,
        stored: OnStored<'_>,
    ) -> Result<(), ClientError> {
        use error_code::{CORRUPT_MESSAGE, TOPIC_AUTHORIZATION_FAILED};
        if self.partitions[index].shows_truncation(&batch, &result) {
            self.truncated.insert(self.partitions[index].name().clone());
            self.partitions[index].acknowledged = LastBatch::default();
        }
        let Partition { queue, has_progressed, acknowledged, .. } = &mut self.partitions[index];
        let error = result.as_ref().err().filter(|_| !queue.batches.has_failed()).map(|it| it.error.duplicate());
        let verdict = match result.map_or_else(Refusal::into_verdict, Verdict::Stored) {
            Verdict::OutOfSequence(_) if self.transactions.is_some() => Verdict::Postponed,
            Verdict::Failed(error) if matches!(error.code(), Some(CORRUPT_MESSAGE | TOPIC_AUTHORIZATION_FAILED)) => {
                Verdict::Postponed
            }
            verdict => verdict,
        };
        let must_back_off = match verdict {
            Verdict::OutOfSequence(_) => !*has_progressed,
            Verdict::Failed(_) | Verdict::Postponed => true,
            _ => false,
        };
        let mut finished = Vec::new();
        queue.settle(batch, verdict, &mut finished);
        for (batch, result) in finished {
            if let Ok(base) = result {
                *has_progressed = true;
                // An old broker tells no offset for a duplicate.
                if base >= acknowledged.end {
                    let producer_id = BatchView::parse(batch.bytes()).map_or(-1, |batch| batch.header().producer_id);
                    *acknowledged = LastBatch { end: base.saturating_add(batch.count.into()), producer_id };
                }
                stored(queue.place.name.partition, base, batch.tags());
            } else {
                let error = error.as_ref().expect("only its own refusal ends a tagged batch");
                self.rejected.extend(batch.tags().iter().map(|tag| (*tag, error.duplicate())));
            }
        }
        let Some(error) = error.filter(|_| must_back_off) else { return Ok(()) };
        self.refused_topic = Some(queue.place.name.topic.clone());
        Err(error)
    }
}
