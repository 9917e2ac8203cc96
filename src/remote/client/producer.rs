//! An idempotent or transactional producer that pipelines its requests.
//!
//! The producer has no thread and no connections: it works only within [`Producer::send`], with the caller's client. It
//! can thus outlive a client, and send its unacknowledged batches again after an outage without duplicating them.

use std::collections::VecDeque;

use super::connection::RawResponse;
use super::error::ClientError;
use super::record_queue::{BATCH_BYTES, Batch, RecordQueue};
use super::request_size::{RequestSize, Sent, share_of};
use super::send_queue::Queued;
use super::transaction::{ProducerId, Transactions};
use super::{Client, Ticket};
use crate::batch::Compression;
use crate::common::error::Error;
use crate::common::record::Record;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceData,
};

/// The largest batch for a topic whose `max.message.bytes` is unknown. A broker with Kafka's default
/// `socket.request.max.bytes` closes the connection without an error code if a request exceeds 100 MiB.
pub(crate) const BATCH_BYTES_MAX: usize = 98 << 20;
/// The first version of Produce that has the error `INVALID_RECORD`. Earlier brokers answer `CORRUPT_MESSAGE` to a record
/// without a key for a compacted topic.
const INVALID_RECORD_FROM: i16 = 8;

/// How many responses in a row must be free of throttling before a [paced](Producer::paced) producer pipelines: at its
/// start, and after it was throttled.
const CALM_RESPONSES: (u32, u32) = (1, 64);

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
pub(crate) type OnStored<'a, T> = &'a mut dyn FnMut(PartitionId, Offset, &[T]);

/// The batches of one request, each with the index of its queue.
type Batches<T> = Vec<(usize, Queued<Batch<T>>)>;

/// A producer that keeps the order of each partition. `T` is the tag by which the caller recognises a record.
#[derive(Debug)]
pub(crate) struct Producer<T> {
    /// The `acks` of Produce requests: -1 for all in-sync replicas, or 1 for the leader.
    pub(super) acks: i16,
    /// Whether the producer goes on without idempotence if the broker denies it a producer ID. Before Kafka 2.8, that
    /// needs the `IdempotentWrite` permission on the cluster. A batch whose outcome is unknown is then not sent again.
    pub(super) is_idempotence_optional: bool,
    codec: Compression,
    pub(crate) transactions: Option<Transactions>,
    /// The producer ID for the partitions that have none. No such partition has used it before.
    fresh: Option<ProducerId>,
    queues: Vec<RecordQueue<T>>,
    queue_ids: SortedMap<TopicPartition, QueueId>,
    /// The requests in flight, oldest first. One that could not be written waits for its turn too.
    in_flight: VecDeque<(Result<Ticket, ClientError>, Sent, Batches<T>)>,
    size: RequestSize,
    /// The records that the broker will never accept. Nothing more is sent until the caller has removed them.
    pub(crate) rejected: VecDeque<(T, ClientError)>,
    /// The topic of the last batch that the broker has refused for a reason other than its records.
    pub(crate) refused_topic: Option<TopicName>,
    /// For a paced producer, the number of responses that it still awaits one at a time.
    lockstep: Option<u32>,
}

impl<T: Copy> Producer<T> {
    pub(crate) fn new(codec: Compression, transactions: Option<Transactions>) -> Self {
        Self {
            acks: -1,
            is_idempotence_optional: false,
            codec,
            fresh: transactions.as_ref().map(|transactions| transactions.producer),
            transactions,
            queues: Vec::new(),
            queue_ids: SortedMap::new(),
            in_flight: VecDeque::new(),
            size: RequestSize::default(),
            rejected: VecDeque::new(),
            refused_topic: None,
            lockstep: None,
        }
    }

    /// Makes the producer send one request at a time while the broker throttles it. A broker reads nothing during the
    /// throttle time (KIP-219), so a second request could time out while it is being written.
    #[cfg(feature = "kafka")]
    pub(crate) fn paced(self) -> Self {
        Self { lockstep: Some(CALM_RESPONSES.0), ..self }
    }

    /// Sets whether the batches for `topic` are kept back. No request may be in flight when that begins.
    #[cfg(feature = "kafka")]
    pub(crate) fn hold(&mut self, topic: &TopicName, is_held: bool) {
        self.queues.iter_mut().filter(|queue| queue.place.topic == *topic).for_each(|queue| queue.is_held = is_held);
    }

    fn must_await_response(&self) -> bool {
        self.lockstep > Some(0) && !self.in_flight.is_empty()
    }

    /// Returns the queue of a partition.
    pub(crate) fn queue(&mut self, topic: &TopicName, partition: PartitionId) -> QueueId {
        *self.queue_ids.entry(TopicPartition { topic: topic.clone(), partition }).or_insert_with_key(|place| {
            self.queues.push(RecordQueue::new(place.clone(), self.codec));
            QueueId(self.queues.len() - 1)
        })
    }

    /// Adds a record to a queue, without I/O. A record without a timestamp gets `now`.
    #[inline]
    pub(crate) fn push(&mut self, queue: QueueId, record: &Record<'_>, now: Timestamp, tag: T) {
        if let Err(error) = self.queues[queue.0].push(record, now, tag) {
            let (reason, what) = (error.to_string(), "a record cannot be sent".into());
            self.rejected.push_back((tag, ClientError::refused(error_code::MESSAGE_TOO_LARGE, Some(&reason), what)));
        }
    }

    /// Returns the partitions that have unacknowledged batches, unless those are held.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = &TopicPartition> {
        self.queues.iter().filter(|queue| !queue.batches.is_empty() && !queue.is_held).map(|queue| &queue.place)
    }

    /// Sends the queued records. Returns early if a record is [rejected](Self::rejected).
    ///
    /// # Errors
    /// The first error, once no request is in flight. The records stay queued, so the call can be repeated.
    pub(crate) fn send(
        &mut self,
        client: &mut Client,
        until: Until,
        stored: OnStored<'_, T>,
    ) -> Result<(), ClientError> {
        self.queues.iter_mut().for_each(RecordQueue::seal);
        let mut outcome = Ok(());
        loop {
            if outcome.is_ok() && self.rejected.is_empty() {
                outcome = self.send_ready(client);
                let is_sent = self.rejected.is_empty() && !self.queues.iter().any(RecordQueue::has_unsent);
                if until == Until::Sent && outcome.is_ok() && is_sent {
                    return outcome;
                }
            }
            let Some((ticket, sent, batches)) = self.in_flight.pop_front() else { return outcome };
            let answer = ticket.and_then(|ticket| client.collect(ticket));
            match &answer {
                Ok(_) => self.size.note_response(sent),
                Err(error) => self.size.note_failure(sent, error),
            }
            outcome = outcome.and(self.receive(answer, batches, stored));
        }
    }

    /// Gives up the requests in flight, because their client is dropped. Their batches will be sent again.
    pub(crate) fn disconnect(&mut self) {
        while let Some((.., batches)) = self.in_flight.pop_front() {
            self.lose(batches);
        }
    }

    /// Returns whether the outcome of every request is known, so that none can still reach a log.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight.is_empty() && !self.queues.iter().any(|queue| queue.batches.is_in_doubt())
    }

    /// Removes the rejected records, and the unacknowledged ones of `topic` or of all topics, and passes their tags to
    /// `see`. The broker may have stored some of them.
    pub(crate) fn discard(&mut self, topic: Option<&TopicName>, mut see: impl FnMut(T)) {
        self.disconnect();
        self.rejected.drain(..).for_each(|(tag, _)| see(tag));
        let queues = self.queues.iter_mut().filter(|queue| topic.is_none_or(|topic| *topic == queue.place.topic));
        queues.for_each(|queue| queue.discard(&mut see));
    }

    /// Submits requests until no queue has a batch that may be sent now.
    fn send_ready(&mut self, client: &mut Client) -> Result<(), ClientError> {
        loop {
            // This comes first, so that one new ID serves all of these queues.
            for index in 0..self.queues.len() {
                if self.queues[index].batches.needs_new_producer() && self.queues[index].ready().is_some() {
                    self.renew_producer(index)?;
                }
            }
            let mut by_leader: SortedMap<i32, Vec<usize>> = SortedMap::new();
            for index in 0..self.queues.len() {
                if self.queues[index].ready().is_some() {
                    self.prepare(client, index)?;
                    by_leader.entry(client.leader(&self.queues[index].place)?).or_default().push(index);
                }
            }
            if by_leader.is_empty() || !self.rejected.is_empty() || self.must_await_response() {
                return Ok(());
            }
            // Only a pipeline retries for ever. Other callers have promised to give up in time.
            if self.lockstep.is_some() && self.in_flight.is_empty() {
                let largest = self.queues.iter().filter_map(RecordQueue::ready).map(|batch| batch.bytes.len()).max();
                client.set_extra_time(self.size.extra_time(largest.unwrap_or(0)));
            }
            if let Some(transactions) = &mut self.transactions {
                transactions.add(client, by_leader.values().flatten().map(|index| &self.queues[*index].place))?;
            }
            for (leader, mut queues) in by_leader {
                queues.sort_by_key(|index| &self.queues[*index].place);
                let bytes_max = self.size.shared_max(client.request_limit(Some(leader))?);
                let (mut request, mut bytes) = (Vec::new(), 0);
                for index in queues {
                    let Some(batch) = self.queues[index].ready() else { continue };
                    let len = share_of(&self.queues[index].place.topic, batch.bytes.len());
                    if bytes > 0 && bytes + len > bytes_max {
                        self.submit(client, leader, std::mem::take(&mut request))?;
                        bytes = 0;
                    }
                    request.push(index);
                    bytes += len;
                }
                self.submit(client, leader, request)?;
            }
        }
    }

    /// Gives a queue with a ready batch a producer ID, and rejects a record that is too large even for a request.
    fn prepare(&mut self, client: &mut Client, index: usize) -> Result<(), ClientError> {
        use error_code::CLUSTER_AUTHORIZATION_FAILED as DENIED;
        let queue = &mut self.queues[index];
        if queue.batches.producer.is_none() {
            self.fresh = Some(match self.fresh.map_or_else(|| client.new_producer_id(), Ok) {
                Err(error) if self.is_idempotence_optional && error.code() == Some(DENIED) => ProducerId::NONE,
                producer => producer?,
            });
            queue.batches.producer = self.fresh;
        }
        if queue.batches.producer.is_some_and(ProducerId::is_none) && queue.batches.is_in_doubt() {
            let reason =
                "a request failed, and repeating it without the IdempotentWrite permission could store them twice";
            return Err(ClientError::refused(
                DENIED,
                Some(reason),
                format!("records for {} may be missing", queue.place),
            ));
        }
        queue.split_if_too_large(self.size.batch_max());
        let (topic, size) = (&queue.place.topic, queue.ready().map_or(0, |batch| batch.bytes.len()));
        if size > BATCH_BYTES && size > client.topic_metadata(topic)?.batch_bytes {
            let limit = client.setting(topic, "max.message.bytes")?.and_then(|bytes| bytes.parse().ok());
            let limit = limit.unwrap_or(BATCH_BYTES_MAX);
            client.topic_metadata(topic)?.batch_bytes = limit;
            if size > limit
                && let Some(batch) = queue.batches.take()
            {
                let reason = Error::RecordTooLarge { topic: topic.to_string(), size, limit }.to_string();
                let error = refusal(&queue.place, error_code::MESSAGE_TOO_LARGE, Some(&reason));
                self.reject(index, batch, &error, &[]);
            }
        }
        Ok(())
    }

    /// Makes a queue start again with a new producer ID.
    ///
    /// # Errors
    /// If the producer is transactional. Its transaction must be aborted.
    fn renew_producer(&mut self, index: usize) -> Result<(), ClientError> {
        let queue = &mut self.queues[index];
        if self.transactions.is_some() {
            let reason = "it is unknown which of them the broker has stored, so the transaction is aborted";
            return Err(refusal(&queue.place, error_code::OUT_OF_ORDER_SEQUENCE_NUMBER, Some(reason)));
        }
        // The callers deliver at least once, so a batch in doubt is sent again.
        queue.batches.restart(|batch, _| Some(batch));
        (self.fresh, queue.has_progressed) = (None, false);
        Ok(())
    }

    /// Sends one request with the ready batches of `queues`, which are sorted by topic.
    fn submit(&mut self, client: &mut Client, leader: i32, queues: Vec<usize>) -> Result<(), ClientError> {
        if self.must_await_response() {
            return Ok(());
        }
        // A queue stops pipelining when its last acknowledgement gets too old, which may have happened just now.
        let take = |index: usize| Some((index, self.queues[index].take(self.transactions.is_some())?));
        let batches: Batches<T> = queues.into_iter().filter_map(take).collect();
        if batches.is_empty() {
            return Ok(());
        }
        let name = |(index, _): &(usize, _)| self.queues[*index].place.topic.as_str();
        let topics = batches.chunk_by(|one, next| name(one) == name(next)).map(|batches| {
            let partitions = batches.iter().map(|(index, batch)| PartitionProduceData {
                index: self.queues[*index].place.partition.cast_signed(),
                records: Some(&batch.bytes),
                ..Default::default()
            });
            TopicProduceData {
                name: name(&batches[0]).into(),
                partition_data: partitions.collect(),
                ..Default::default()
            }
        });
        let request = ProduceRequest {
            transactional_id: self.transactions.as_ref().map(|it| it.transactional_id.as_str().into()),
            acks: self.acks,
            timeout_ms: client.broker_timeout_ms(),
            topic_data: topics.collect(),
            ..Default::default()
        };
        let sent = Sent::now(batches.iter().map(|(_, batch)| batch.bytes.len()).sum());
        let ticket = client.submit(leader, &request, 9);
        let outcome =
            ticket.as_ref().err().filter(|error| !error.is_too_large()).map_or(Ok(()), |error| Err(error.duplicate()));
        self.in_flight.push_back((ticket, sent, batches));
        outcome
    }

    /// Notes that `batches` will get no response.
    fn lose(&mut self, batches: Batches<T>) {
        self.lockstep = self.lockstep.map(|_| CALM_RESPONSES.1);
        for (index, batch) in batches {
            self.queues[index].batches.retry(Queued { is_in_doubt: true, ..batch });
            self.queues[index].is_recovering = true;
        }
    }

    /// Applies the response to a request with `batches`, and returns its first error.
    fn receive(
        &mut self,
        answer: Result<RawResponse, ClientError>,
        mut batches: Batches<T>,
        stored: OnStored<'_, T>,
    ) -> Result<(), ClientError> {
        if let Some(error) = answer.as_ref().err().filter(|error| error.is_too_large()) {
            let (error_code, error_message) = (error_code::MESSAGE_TOO_LARGE, Some(error.to_string().into()));
            let result = PartitionProduceResponse { error_code, error_message, ..Default::default() };
            return batches
                .into_iter()
                .try_for_each(|(index, batch)| self.apply(index, batch, &result, INVALID_RECORD_FROM, stored));
        }
        let answer = answer.inspect_err(|_| self.lose(std::mem::take(&mut batches)))?;
        let response: ProduceResponse<'_> = answer.read().inspect_err(|_| self.lose(std::mem::take(&mut batches)))?;
        let is_throttled = response.throttle_time_ms > 0;
        self.lockstep = self.lockstep.map(|left| if is_throttled { CALM_RESPONSES.1 } else { left.saturating_sub(1) });
        let mut results = SortedMap::new();
        for topic in &response.responses {
            results.extend(topic.partition_responses.iter().map(|it| ((&*topic.name, it.index.cast_unsigned()), it)));
        }
        let mut outcome = Ok(());
        for (index, batch) in batches {
            let place = &self.queues[index].place;
            outcome = outcome.and(match results.get(&(place.topic.as_str(), place.partition)) {
                Some(result) => self.apply(index, batch, result, answer.version, stored),
                None => {
                    let error = answer.unexpected(format!("no result for {place}"));
                    self.lose(vec![(index, batch)]);
                    Err(error)
                }
            });
        }
        outcome
    }

    /// Applies the result for the oldest batch in flight of one queue.
    fn apply(
        &mut self,
        index: usize,
        mut batch: Queued<Batch<T>>,
        result: &PartitionProduceResponse<'_>,
        version: i16,
        stored: OnStored<'_, T>,
    ) -> Result<(), ClientError> {
        use error_code::{
            CORRUPT_MESSAGE, DUPLICATE_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH, INVALID_RECORD, INVALID_TIMESTAMP,
            MESSAGE_TOO_LARGE, NONE, OUT_OF_ORDER_SEQUENCE_NUMBER, RECORD_LIST_TOO_LARGE, UNKNOWN_PRODUCER_ID,
        };
        let (queue, code) = (&mut self.queues[index], result.error_code);
        let is_out_of_sequence =
            matches!(code, OUT_OF_ORDER_SEQUENCE_NUMBER | UNKNOWN_PRODUCER_ID | INVALID_PRODUCER_EPOCH);
        let is_invalid = matches!(code, MESSAGE_TOO_LARGE | RECORD_LIST_TOO_LARGE | INVALID_TIMESTAMP | INVALID_RECORD);
        let is_refused = is_out_of_sequence
            || is_invalid
            || matches!(code, CORRUPT_MESSAGE | error_code::TOPIC_AUTHORIZATION_FAILED);
        batch.is_in_doubt |= !is_refused;
        // A stored batch that follows a failed one is sent again too, because the callers need the acknowledgements in order.
        if queue.batches.has_failed() {
            queue.batches.retry(batch);
            return Ok(());
        }
        if matches!(code, NONE | DUPLICATE_SEQUENCE_NUMBER) {
            stored(queue.place.partition, result.base_offset.try_into().unwrap_or(0), &queue.acknowledge(batch));
            return Ok(());
        }
        queue.is_recovering = true;
        let mut lacks_key = false;
        if code == CORRUPT_MESSAGE && version < INVALID_RECORD_FROM {
            batch.visit(|record| lacks_key |= record.key.is_none());
        }
        let hint = lacks_key
            .then_some("CORRUPT_MESSAGE, with which this broker refuses a record without a key for a compacted topic");
        let error = refusal(&queue.place, code, result.error_message.as_deref().or(hint));
        if is_invalid || lacks_key {
            let named: Vec<i32> = result.record_errors.iter().map(|record| record.batch_index).collect();
            self.reject(index, batch, &error, &named);
            return Ok(());
        }
        self.refused_topic = Some(queue.place.topic.clone());
        if is_out_of_sequence && self.transactions.is_none() {
            // The broker has lost the producer's state, for example with a deleted topic. If it refuses a new producer
            // too, the caller must back off. The callers deliver at least once, so they need not know whether it has the batch.
            queue.batches.renumber(Queued { is_in_doubt: false, ..batch });
            return if queue.has_progressed { Ok(()) } else { Err(error) };
        }
        queue.batches.retry(batch);
        Err(error)
    }

    fn reject(&mut self, index: usize, batch: Queued<Batch<T>>, error: &ClientError, named: &[i32]) {
        let tags = self.queues[index].reject(batch, error, named);
        self.rejected.extend(tags.into_iter().map(|tag| (tag, error.duplicate())));
    }
}

fn refusal(place: &TopicPartition, code: i16, reason: Option<&str>) -> ClientError {
    ClientError::refused(code, reason, format!("records for {place} were rejected"))
}
