//! Handlers for ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use std::borrow::Cow;
use std::collections::HashMap;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::handle::Topic;
use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, Timestamp};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::resolve::{VISIBILITY, check_leader, open_topic};
use crate::kafka::txn::coordinator::Transactions;
use crate::log::skipped;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult, EpochEndOffset, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopicResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartition, OffsetForLeaderTopicResult,
};

/// Opens the topic `name` for `operation`. As in Kafka, a topic with an invalid name is merely unknown.
async fn open_named(
    session: &RequestContext,
    operation: Operation,
    name: &str,
    partitions: Vec<i32>,
) -> Result<Topic, i16> {
    open_topic(session, operation, name, [0; 16], partitions).await.map_err(|code| match code {
        error_code::INVALID_TOPIC_EXCEPTION | error_code::UNKNOWN_TOPIC_ID => error_code::UNKNOWN_TOPIC_OR_PARTITION,
        code => code,
    })
}

// ── ListOffsets ──

/// Special timestamp that requests the end of the log.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
/// Special timestamp that requests the record with the highest timestamp.
const MAX_TIMESTAMP: i64 = -3;
/// Special timestamp that requests the earliest local offset. Without tiered storage, this is the log start offset.
const EARLIEST_LOCAL: i64 = -4;
/// Special timestamps for the latest offset in tiered storage, and for the earliest offset that awaits upload.
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// Returns whether a request of this `version` may contain `timestamp`.
fn is_supported(timestamp: i64, version: i16) -> bool {
    match timestamp {
        EARLIEST.. => true,
        MAX_TIMESTAMP => version >= 7,
        EARLIEST_LOCAL => version >= 8,
        LATEST_TIERED => version >= 9,
        EARLIEST_PENDING_UPLOAD => version >= 11,
        _ => false,
    }
}

/// Handles ListOffsets. A search by timestamp reads the log and may block on disk I/O.
pub(crate) async fn list_offsets(
    session: &RequestContext,
    request: ListOffsetsRequest<'_>,
    version: i16,
) -> Option<ListOffsetsResponse<'static>> {
    let mut topics = Vec::with_capacity(request.topics.len());
    let transactions = match request.isolation_level {
        1 => session
            .blocking(|| Transactions::settle(session.broker()))
            .await
            .map(|()| Some(Transactions::of(session.broker()))),
        _ => Ok(None),
    };
    let transactions = transactions.map_err(|error| error_code::code(&error));
    // As in Kafka, a partition that is named more than once gets a single response, with an error.
    let mut times_named: HashMap<(&str, i32), u32> = HashMap::new();
    for asked in &request.topics {
        asked
            .partitions
            .iter()
            .for_each(|one| *times_named.entry((&asked.name, one.partition_index)).or_default() += 1);
    }
    for asked in &request.topics {
        let indexes = asked.partitions.iter().map(|partition| partition.partition_index).collect();
        let topic = open_named(session, Operation::Describe, &asked.name, indexes).await;
        let place = |partition: &ListOffsetsPartition<'_>| {
            let partition_index = partition.partition_index;
            let found = match (&topic, times_named.remove(&(&*asked.name, partition_index))?) {
                (Err(error_code::TOPIC_AUTHORIZATION_FAILED), _) => Err(error_code::TOPIC_AUTHORIZATION_FAILED),
                (_, 2..) => Err(error_code::INVALID_REQUEST),
                _ if !is_supported(partition.timestamp, version) => Err(error_code::UNSUPPORTED_VERSION),
                (Err(code), _) => Err(*code),
                (Ok(topic), _) => (transactions.as_ref().map_err(|code| *code))
                    .and_then(|transactions| find(session, topic, partition, transactions.as_deref())),
            };
            let found =
                found.unwrap_or_else(|error_code| ListOffsetsPartitionResponse { error_code, ..Default::default() });
            Some(ListOffsetsPartitionResponse { partition_index, ..found })
        };
        let partitions = session.blocking(|| asked.partitions.iter().filter_map(place).collect()).await;
        let name = Cow::Owned(asked.name.to_string());
        topics.push(ListOffsetsTopicResponse { name, partitions, ..Default::default() });
    }
    Some(ListOffsetsResponse { topics, ..Default::default() })
}

/// Looks up an offset in one partition, with its leader epoch, and with its record's timestamp if the lookup is by time.
fn find(
    session: &RequestContext,
    topic: &Topic,
    asked: &ListOffsetsPartition<'_>,
    transactions: Option<&Transactions>,
) -> Result<ListOffsetsPartitionResponse<'static>, i16> {
    let code = |error| error_code::code(&error);
    topic.check_open().map_err(code)?;
    let log = topic.partition(asked.partition_index.cast_unsigned()).map_err(code)?.log();
    let current = session.leader_epoch(log.partition_key(), asked.current_leader_epoch)?;
    let current = session.leaders().offset_epoch(current);
    let visible = log.visible_end(VISIBILITY);
    let coordinator = transactions.map_or(Ok(None), Transactions::coordinator).map_err(code)?;
    let visible = coordinator
        .map_or(visible, |coordinator| coordinator.stable_end(log.partition_key(), visible).max(log.start()));
    let found = match asked.timestamp {
        LATEST => Some((visible, Timestamp(-1))),
        EARLIEST | EARLIEST_LOCAL => Some((skipped::at_start(log).end, Timestamp(-1))),
        MAX_TIMESTAMP => log.latest_record(visible).map_err(code)?,
        time @ 0.. => log.first_since(Timestamp(time), visible).map_err(code)?,
        _ => None,
    };
    let Some((offset, Timestamp(timestamp))) = found else { return Ok(ListOffsetsPartitionResponse::default()) };
    let leader_epoch = match asked.timestamp == LATEST || current == 0 {
        true => current,
        // The epoch is optional, so a batch that cannot be read does not fail the lookup.
        false => log.first_epoch(offset..log.visible_end(VISIBILITY)).map_or(-1, |epoch| epoch.unwrap_or(current)),
    };
    Ok(ListOffsetsPartitionResponse { offset: offset.cast_signed(), timestamp, leader_epoch, ..Default::default() })
}

// ── OffsetForLeaderEpoch ──

/// Handles OffsetForLeaderEpoch, with which a consumer checks whether records that it has read were lost since.
pub(crate) async fn offset_for_leader_epoch(
    session: &RequestContext,
    request: OffsetForLeaderEpochRequest<'_>,
    _version: i16,
) -> Option<OffsetForLeaderEpochResponse<'static>> {
    let mut topics = Vec::with_capacity(request.topics.len());
    // Each entry can cost a search of the log, so a request may ask about a partition only once.
    let mut seen = SortedSet::new();
    for asked in request.topics {
        let indexes = asked.partitions.iter().map(|partition| partition.partition).collect();
        let topic = match open_named(session, Operation::Describe, &asked.topic, indexes).await {
            // Kafka's brokers send this request too, so their permission covers all topics.
            Err(error_code::TOPIC_AUTHORIZATION_FAILED)
                if check(session, Operation::ClusterAction, &Resource::CLUSTER).is_ok() =>
            {
                session.blocking(|| session.topic(&asked.topic)).await.map_err(|error| error_code::code(&error))
            }
            topic => topic,
        };
        let place = |partition: &OffsetForLeaderPartition<'_>| {
            let ended = match &topic {
                Err(code) => Err(*code),
                Ok(topic) if seen.insert((topic.id(), partition.partition)) => epoch_end(session, topic, partition),
                Ok(_) => Err(error_code::INVALID_REQUEST),
            };
            let partition = partition.partition;
            match ended {
                Err(error_code) => EpochEndOffset { partition, error_code, ..Default::default() },
                Ok(None) => EpochEndOffset { partition, ..Default::default() },
                Ok(Some((leader_epoch, end))) => {
                    EpochEndOffset { partition, leader_epoch, end_offset: end.cast_signed(), ..Default::default() }
                }
            }
        };
        topics.push(OffsetForLeaderTopicResult {
            partitions: session.blocking(|| asked.partitions.iter().map(place).collect()).await,
            topic: Cow::Owned(asked.topic.into_owned()),
            ..Default::default()
        });
    }
    Some(OffsetForLeaderEpochResponse { topics, ..Default::default() })
}

fn epoch_end(
    session: &RequestContext,
    topic: &Topic,
    asked: &OffsetForLeaderPartition<'_>,
) -> Result<Option<(i32, Offset)>, i16> {
    let code = |error| error_code::code(&error);
    topic.check_open().map_err(code)?;
    let log = topic.partition(asked.partition.cast_unsigned()).map_err(code)?.log();
    let current = session.leader_epoch(log.partition_key(), asked.current_leader_epoch)?;
    session.leaders().epoch_end(log, log.visible_end(Visibility::APPENDED), asked.leader_epoch, current)
}

// ── DeleteRecords ──

/// Special offset in a DeleteRecords request that deletes all records of a partition.
const ALL: i64 = -1;

/// Handles DeleteRecords, which durably advances log start offsets.
pub(crate) async fn delete_records(
    session: &RequestContext,
    request: DeleteRecordsRequest<'_>,
    _version: i16,
) -> Option<DeleteRecordsResponse<'static>> {
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition_index).collect();
        let topic = open_named(session, Operation::Delete, &asked.name, indexes).await;
        let place = |partition: &DeleteRecordsPartition<'_>| {
            let deleted = topic.as_ref().map_err(|code| *code).and_then(|topic| delete(session, topic, partition));
            let partition_index = partition.partition_index;
            let (error_code, low_watermark) = deleted.map_or_else(|code| (code, -1), |start| (0, start.cast_signed()));
            DeleteRecordsPartitionResult { partition_index, low_watermark, error_code, ..Default::default() }
        };
        let partitions = session.blocking(|| asked.partitions.iter().map(place).collect()).await;
        let name = Cow::Owned(asked.name.into_owned());
        topics.push(DeleteRecordsTopicResult { name, partitions, ..Default::default() });
    }
    Some(DeleteRecordsResponse { topics, ..Default::default() })
}

fn delete(session: &RequestContext, topic: &Topic, asked: &DeleteRecordsPartition<'_>) -> Result<Offset, i16> {
    let code = |error| error_code::code(&error);
    let partition = topic.partition(asked.partition_index.cast_unsigned()).map_err(code)?;
    let key = partition.log().partition_key();
    if !session.cluster().is_some_and(|cluster| cluster.leads_on_full_disk(cluster.shard_of(key))) {
        check_leader(session, topic, asked.partition_index, -1)?;
    }
    let policy = topic.known_config().cleanup_policy;
    if policy.compacts() && !policy.deletes() {
        return Err(error_code::POLICY_VIOLATION);
    }
    let offset = match asked.offset {
        ALL => partition.log().visible_end(VISIBILITY),
        offset => Offset::try_from(offset).map_err(|_| error_code::OFFSET_OUT_OF_RANGE)?,
    };
    topic.delete_records_before(partition.name().partition, offset).map_err(code)
}
