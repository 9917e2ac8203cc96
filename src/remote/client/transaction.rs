//! Producer IDs, and the requests of a transactional producer to its coordinators.

use std::time::Duration;

use super::Client;
use super::connection::RawResponse;
use super::error::ClientError;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{Offset, TopicPartition};
use crate::wire::protocol::error_code::OPERATION_NOT_ATTEMPTED;
use crate::wire::protocol::messages::producers::{InitProducerIdRequest, InitProducerIdResponse};
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnTopic, EndTxnRequest, EndTxnResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
};
use crate::wire::protocol::wire::Message;

/// The last version of the transaction APIs before KIP-890, in which the client adds the partitions itself.
const VERSION: i16 = 3;

/// A producer ID and its epoch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerId {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

impl ProducerId {
    /// What a producer without idempotence writes into its batches.
    pub(crate) const NONE: Self = Self { id: -1, epoch: -1 };

    pub(crate) fn is_none(self) -> bool {
        self.id < 0
    }
}

impl Client {
    /// Requests a new ID for a producer that is only idempotent.
    pub(crate) fn new_producer_id(&mut self) -> Result<ProducerId, ClientError> {
        let request =
            InitProducerIdRequest { transactional_id: None, transaction_timeout_ms: i32::MAX, ..Default::default() };
        read_producer_id(&self.request(None, &request, 4)?, || "requesting a producer ID".into())
    }
}

fn read_producer_id(answer: &RawResponse, what: impl FnOnce() -> String) -> Result<ProducerId, ClientError> {
    let given: InitProducerIdResponse<'_> = answer.read()?;
    ClientError::check(given.error_code, None, what)?;
    Ok(ProducerId { id: given.producer_id, epoch: given.producer_epoch })
}

/// The transactions of one instance of a transactional producer. Every call can be repeated after a retriable error.
#[derive(Debug)]
pub(crate) struct Transactions {
    pub(super) transactional_id: String,
    pub(super) producer: ProducerId,
    /// The coordinators of the transactional ID and of groups, as far as they are known. An error clears them.
    coordinator: Option<i32>,
    group_coordinators: SortedMap<String, i32>,
    /// The partitions of the open transaction.
    added: SortedSet<TopicPartition>,
}

impl Transactions {
    /// Fences the earlier instances of `transactional_id`, and completes or aborts their transaction. The coordinator will
    /// abort a transaction of this instance that stays open for `timeout`.
    pub(crate) fn init(client: &mut Client, transactional_id: &str, timeout: Duration) -> Result<Self, ClientError> {
        let coordinator = Some(client.transaction_coordinator(transactional_id)?);
        let request = InitProducerIdRequest {
            transactional_id: Some(transactional_id.into()),
            transaction_timeout_ms: i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX),
            ..Default::default()
        };
        let answer = client.request(coordinator, &request, 4)?;
        let producer = read_producer_id(&answer, || format!("transactional ID {transactional_id}"))?;
        let (transactional_id, group_coordinators, added) =
            (transactional_id.into(), SortedMap::new(), SortedSet::new());
        Ok(Self { transactional_id, producer, coordinator, group_coordinators, added })
    }

    /// Adds partitions to the open transaction, or begins one with them.
    pub(super) fn add<'a>(
        &mut self,
        client: &mut Client,
        places: impl Iterator<Item = &'a TopicPartition>,
    ) -> Result<(), ClientError> {
        let mut new: Vec<_> = places.filter(|place| !self.added.contains(place)).collect();
        if new.is_empty() {
            return Ok(());
        }
        new.compact_sort();
        let topic = |places: &[&'a TopicPartition]| AddPartitionsToTxnTopic {
            name: places[0].topic.as_str().into(),
            partitions: places.iter().map(|place| place.partition.cast_signed()).collect(),
            ..Default::default()
        };
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.transactional_id.clone().into(),
            v3_and_below_producer_id: self.producer.id,
            v3_and_below_producer_epoch: self.producer.epoch,
            v3_and_below_topics: new.chunk_by(|one, next| one.topic == next.topic).map(topic).collect(),
            ..Default::default()
        };
        self.request(client, &request, |answer| {
            let topics = answer.read::<AddPartitionsToTxnResponse<'_>>()?.results_by_topic_v3_and_below;
            let codes = topics.iter().flat_map(|topic| {
                topic.results_by_partition.iter().map(|partition| (partition.partition_error_code, &topic.name))
            });
            let cause = codes.filter(|(code, _)| *code != 0).min_by_key(|(code, _)| *code == OPERATION_NOT_ATTEMPTED);
            cause.map_or(Ok(()), |(code, topic)| {
                ClientError::check(code, None, || format!("adding topic {topic} to a transaction"))
            })
        })?;
        self.added.extend(new.into_iter().cloned());
        Ok(())
    }

    /// Commits one offset of `group`, with `metadata`, as part of the transaction.
    pub(crate) fn commit_offset(
        &mut self,
        client: &mut Client,
        group: &str,
        (place, offset): (&TopicPartition, Offset),
        metadata: &str,
    ) -> Result<(), ClientError> {
        let ProducerId { id: producer_id, epoch: producer_epoch } = self.producer;
        let name = self.transactional_id.clone();
        let request = AddOffsetsToTxnRequest {
            transactional_id: name.as_str().into(),
            producer_id,
            producer_epoch,
            group_id: group.into(),
            ..Default::default()
        };
        self.request(client, &request, |answer| {
            let code = answer.read::<AddOffsetsToTxnResponse<'_>>()?.error_code;
            ClientError::check(code, None, || format!("adding group {group} to a transaction"))
        })?;
        let partitions = vec![TxnOffsetCommitRequestPartition {
            partition_index: place.partition.cast_signed(),
            committed_offset: offset.cast_signed(),
            committed_metadata: Some(metadata.into()),
            ..Default::default()
        }];
        let topic = TxnOffsetCommitRequestTopic { name: place.topic.as_str().into(), partitions, ..Default::default() };
        let request = TxnOffsetCommitRequest {
            transactional_id: name.into(),
            group_id: group.into(),
            producer_id,
            producer_epoch,
            topics: vec![topic],
            ..Default::default()
        };
        let node = self.group_coordinators.remove(group).map_or_else(|| client.coordinator(group), Ok)?;
        let answer = client.request(Some(node), &request, VERSION)?;
        for partition in answer.read::<TxnOffsetCommitResponse<'_>>()?.topics.iter().flat_map(|it| &it.partitions) {
            ClientError::check(partition.error_code, None, || format!("group {group} at {place}"))?;
        }
        self.group_coordinators.insert(group.into(), node);
        Ok(())
    }

    /// Returns whether a transaction is open and has partitions.
    pub(crate) fn is_open(&self) -> bool {
        !self.added.is_empty()
    }

    /// Commits or aborts the open transaction.
    pub(crate) fn end(&mut self, client: &mut Client, committed: bool) -> Result<(), ClientError> {
        let name = self.transactional_id.clone();
        let request = EndTxnRequest {
            transactional_id: name.as_str().into(),
            producer_id: self.producer.id,
            producer_epoch: self.producer.epoch,
            committed,
            ..Default::default()
        };
        self.request(client, &request, |answer| {
            let code = answer.read::<EndTxnResponse<'_>>()?.error_code;
            ClientError::check(code, None, || format!("ending a transaction of {name}"))
        })?;
        self.added.clear();
        Ok(())
    }

    /// Sends a request to the transaction coordinator, and passes the response to `check`.
    fn request<'a, Q: Message<'a>>(
        &mut self,
        client: &mut Client,
        request: &Q,
        check: impl FnOnce(&RawResponse) -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        let node =
            self.coordinator.take().map_or_else(|| client.transaction_coordinator(&self.transactional_id), Ok)?;
        check(&client.request(Some(node), request, VERSION)?)?;
        self.coordinator = Some(node);
        Ok(())
    }
}
