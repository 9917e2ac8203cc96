//! Handlers for ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use std::borrow::Cow;
use std::collections::HashSet;

use crate::broker::auth::resource::Operation;
use crate::broker::topic::handle::Topic;
use crate::common::error::Result;
use crate::common::types::{Offset, Timestamp};
use crate::kafka::context::RequestContext;
use crate::kafka::leader_view::LEADER_EPOCH;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult, EpochEndOffset, ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopicResponse, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartition, OffsetForLeaderTopicResult,
};
use crate::kafka::resolve::{VISIBILITY, check_leader, open_topic};
use crate::kafka::txn::coordinator::Transactions;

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

/// Handles ListOffsets. A search by timestamp reads the log and may block on disk I/O.
pub(crate) async fn list_offsets(
    session: &RequestContext,
    request: ListOffsetsRequest<'_>,
    _version: i16,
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
    // As in Kafka, reject duplicate partitions, because each one may cost a search of the log.
    let mut named = HashSet::new();
    for asked in request.topics {
        let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition_index).collect();
        let topic = open_topic(session, Operation::Describe, &asked.name, [0; 16], indexes).await;
        let place = |partition: &ListOffsetsPartition<'_>| {
            let found = topic.as_ref().map_err(|code| *code).and_then(|topic| {
                let transactions = transactions.as_ref().map_err(|code| *code)?;
                if !named.insert((topic.id(), partition.partition_index)) {
                    return Err(error_code::INVALID_REQUEST);
                }
                find(session, topic, partition, transactions.as_deref())
            });
            let partition_index = partition.partition_index;
            match found {
                Err(error_code) => ListOffsetsPartitionResponse { partition_index, error_code, ..Default::default() },
                Ok(None) => ListOffsetsPartitionResponse { partition_index, ..Default::default() },
                Ok(Some((offset, timestamp))) => ListOffsetsPartitionResponse {
                    partition_index,
                    offset: offset.cast_signed(),
                    timestamp: timestamp.map_or(-1, |time| time.0),
                    leader_epoch: LEADER_EPOCH,
                    ..Default::default()
                },
            }
        };
        let partitions = session.blocking(|| asked.partitions.iter().map(place).collect()).await;
        let name = Cow::Owned(asked.name.into_owned());
        topics.push(ListOffsetsTopicResponse { name, partitions, ..Default::default() });
    }
    Some(ListOffsetsResponse { topics, ..Default::default() })
}

/// The result of a ListOffsets lookup in one partition: the offset, if there is one, with its record's timestamp if the
/// lookup was by timestamp.
type Found = Option<(Offset, Option<Timestamp>)>;

fn find(
    session: &RequestContext,
    topic: &Topic,
    asked: &ListOffsetsPartition<'_>,
    transactions: Option<&Transactions>,
) -> Result<Found, i16> {
    let code = |error| error_code::code(&error);
    topic.check_open().map_err(code)?;
    let log = topic.partition(asked.partition_index.cast_unsigned()).map_err(code)?.log();
    check_leader(session, topic, asked.partition_index, asked.current_leader_epoch)?;
    let visible = log.visible_end(VISIBILITY);
    let book = transactions.map_or(Ok(None), Transactions::coordinator).map_err(code)?;
    let visible = book.map_or(visible, |book| book.stable_end(log.partition_key(), visible));
    let with_time = |found: Option<(Offset, Timestamp)>| found.map(|(offset, time)| (offset, Some(time)));
    match asked.timestamp {
        LATEST => Ok(Some((visible, None))),
        EARLIEST | EARLIEST_LOCAL => Ok(Some((log.start(), None))),
        MAX_TIMESTAMP => log.latest_record(visible).map(with_time).map_err(code),
        LATEST_TIERED | EARLIEST_PENDING_UPLOAD => Ok(None),
        time @ 0.. => log.first_since(Timestamp(time), visible).map(with_time).map_err(code),
        _ => Err(error_code::UNSUPPORTED_VERSION),
    }
}

// ── OffsetForLeaderEpoch ──

/// Handles OffsetForLeaderEpoch. Every batch is written with the same leader epoch, [`LEADER_EPOCH`], so the end offset
/// of that epoch is always the high watermark.
pub(crate) async fn offset_for_leader_epoch(
    session: &RequestContext,
    request: OffsetForLeaderEpochRequest<'_>,
    _version: i16,
) -> Option<OffsetForLeaderEpochResponse<'static>> {
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in request.topics {
        let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition).collect();
        let topic = open_topic(session, Operation::Describe, &asked.topic, [0; 16], indexes).await;
        let place = |partition: OffsetForLeaderPartition<'_>| {
            let ended = topic.as_ref().map_err(|code| *code).and_then(|topic| epoch_end(session, topic, &partition));
            let partition = partition.partition;
            match ended {
                Err(error_code) => EpochEndOffset { partition, error_code, ..Default::default() },
                Ok(None) => EpochEndOffset { partition, ..Default::default() },
                Ok(Some(end)) => EpochEndOffset {
                    partition,
                    leader_epoch: LEADER_EPOCH,
                    end_offset: end.cast_signed(),
                    ..Default::default()
                },
            }
        };
        topics.push(OffsetForLeaderTopicResult {
            partitions: asked.partitions.into_iter().map(place).collect(),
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
) -> Result<Option<Offset>, i16> {
    let code = |error| error_code::code(&error);
    topic.check_open().map_err(code)?;
    let log = topic.partition(asked.partition.cast_unsigned()).map_err(code)?.log();
    check_leader(session, topic, asked.partition, asked.current_leader_epoch)?;
    Ok((asked.leader_epoch == LEADER_EPOCH).then(|| log.visible_end(VISIBILITY)))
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
        let topic = open_topic(session, Operation::Delete, &asked.name, [0; 16], indexes).await;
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
    check_leader(session, topic, asked.partition_index, -1)?;
    let offset = match asked.offset {
        ALL => partition.log().visible_end(VISIBILITY),
        offset => Offset::try_from(offset).map_err(|_| error_code::OFFSET_OUT_OF_RANGE)?,
    };
    topic.delete_records_before(partition.name().partition, offset).map_err(code)
}
