//! Handlers for AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn.

use std::borrow::Cow;
use std::sync::Arc;

use crate::batch::txn_marker::Outcome;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::METADATA_BYTES_MAX;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;

use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Caller;
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
    EndTxnRequest, EndTxnResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use crate::kafka::resolve::{open_topic, topic_of};
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions, failed};
use crate::kafka::txn::metadata::{PendingCommit, ProducerIdAndEpoch};

/// Kafka's error code for a partition that was not added to a transaction because another partition in the same
/// AddPartitionsToTxn request failed.
const OPERATION_NOT_ATTEMPTED: i16 = 55;

/// Checks that the client may use the transactional ID `name`, and then calls `act` with the transaction coordinator.
/// `act` may block. Returns the Kafka error code, or 0 on success.
async fn with(
    session: &RequestContext,
    name: &str,
    act: impl FnOnce(&TransactionCoordinator) -> Result<(), i16> + Send,
) -> i16 {
    if let Err(code) = check(session, Operation::Write, &Resource::transactional_id(name)) {
        return code;
    }
    let done = session.blocking(|| match Transactions::if_any(session.broker()) {
        Ok(Some(book)) => {
            book.expire(session.broker());
            act(&book).map_err(|code| book.refuse(code))
        }
        // This broker has never had a transactional producer.
        Ok(None) => Err(error_code::INVALID_PRODUCER_ID_MAPPING),
        Err(error) => Err(failed(error)),
    });
    done.await.err().unwrap_or(0)
}

/// Maps `PRODUCER_FENCED` to `INVALID_PRODUCER_EPOCH` for request versions before 2, whose clients do not know it.
fn code_for_version(code: i16, version: i16) -> i16 {
    if code == error_code::PRODUCER_FENCED && version < 2 { error_code::INVALID_PRODUCER_EPOCH } else { code }
}

/// Handles AddPartitionsToTxn. Either all partitions of a transaction are added, or none.
pub(crate) async fn add_partitions_to_txn(
    session: &RequestContext,
    request: AddPartitionsToTxnRequest<'_>,
    version: i16,
) -> Option<AddPartitionsToTxnResponse<'static>> {
    if version < 4 {
        let claim = ProducerIdAndEpoch {
            name: &request.v3_and_below_transactional_id,
            id: request.v3_and_below_producer_id,
            epoch: request.v3_and_below_producer_epoch,
        };
        let results_by_topic_v3_and_below = add(session, claim, &request.v3_and_below_topics, version).await;
        return Some(AddPartitionsToTxnResponse { results_by_topic_v3_and_below, ..Default::default() });
    }
    let mut results_by_transaction = Vec::with_capacity(request.transactions.len());
    for asked in &request.transactions {
        let claim =
            ProducerIdAndEpoch { name: &asked.transactional_id, id: asked.producer_id, epoch: asked.producer_epoch };
        let topic_results = add(session, claim, &asked.topics, version).await;
        let transactional_id = Cow::Owned(asked.transactional_id.to_string());
        results_by_transaction.push(AddPartitionsToTxnResult { transactional_id, topic_results, ..Default::default() });
    }
    Some(AddPartitionsToTxnResponse { results_by_transaction, ..Default::default() })
}

async fn add(
    session: &RequestContext,
    claim: ProducerIdAndEpoch<'_>,
    topics: &[AddPartitionsToTxnTopic<'_>],
    version: i16,
) -> Vec<AddPartitionsToTxnTopicResult<'static>> {
    for topic in topics {
        // `find` reports the errors.
        let _ = open_topic(session, Operation::Write, &topic.name, [0; 16], topic.partitions.clone()).await;
    }
    let find = |name: &str, index: i32| -> Result<Arc<Partition>, i16> {
        let topic = topic_of(session, Operation::Write, name, [0; 16])?;
        topic.partition(index.cast_unsigned()).cloned().map_err(|error| error_code::code(&error))
    };
    let mut found = Vec::new();
    let mut results: Vec<_> = topics
        .iter()
        .map(|topic| {
            let result = |index: &i32| {
                let partition = find(&topic.name, *index);
                let partition_error_code = partition.as_ref().err().copied().unwrap_or(0);
                found.extend(partition);
                AddPartitionsToTxnPartitionResult {
                    partition_index: *index,
                    partition_error_code,
                    ..Default::default()
                }
            };
            let results_by_partition = topic.partitions.iter().map(result).collect();
            let name = Cow::Owned(topic.name.to_string());
            AddPartitionsToTxnTopicResult { name, results_by_partition, ..Default::default() }
        })
        .collect();
    let all = || topics.iter().map(|topic| topic.partitions.len()).sum::<usize>();
    let code = match found.len() == all() {
        true => {
            code_for_version(with(session, claim.name, |book| book.add(session.broker(), claim, &found)).await, version)
        }
        false => OPERATION_NOT_ATTEMPTED,
    };
    for partition in results.iter_mut().flat_map(|topic| &mut topic.results_by_partition) {
        if partition.partition_error_code == 0 {
            partition.partition_error_code = code;
        }
    }
    results
}

/// Handles AddOffsetsToTxn. It only starts the transaction if needed; the group requires no preparation.
pub(crate) async fn add_offsets_to_txn(
    session: &RequestContext,
    request: AddOffsetsToTxnRequest<'_>,
    version: i16,
) -> Option<AddOffsetsToTxnResponse<'static>> {
    let claim =
        ProducerIdAndEpoch { name: &request.transactional_id, id: request.producer_id, epoch: request.producer_epoch };
    let code = match check(session, Operation::Read, &Resource::group(&*request.group_id)) {
        Ok(()) => with(session, claim.name, |book| book.add(session.broker(), claim, &[])).await,
        Err(code) => code,
    };
    Some(AddOffsetsToTxnResponse { error_code: code_for_version(code, version), ..Default::default() })
}

/// Handles TxnOffsetCommit. The offsets take effect if the transaction commits.
pub(crate) async fn txn_offset_commit(
    session: &RequestContext,
    request: TxnOffsetCommitRequest<'_>,
    version: i16,
) -> Option<TxnOffsetCommitResponse<'static>> {
    let claim =
        ProducerIdAndEpoch { name: &request.transactional_id, id: request.producer_id, epoch: request.producer_epoch };
    let mut commits = Vec::new();
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in &request.topics {
        let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition_index).collect();
        let topic = open_topic(session, Operation::Read, &asked.name, [0; 16], indexes).await;
        topics.push(note(&topic, asked, &mut commits));
    }
    let code = match may_commit(session, &request).await {
        Ok(()) => {
            with(session, claim.name, |book| book.commit_later(session.broker(), claim, &request.group_id, commits))
                .await
        }
        Err(code) => code,
    };
    for partition in topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if partition.error_code == 0 {
            partition.error_code = code_for_version(code, version);
        }
    }
    Some(TxnOffsetCommitResponse { topics, ..Default::default() })
}

fn note(
    topic: &Result<Topic, i16>,
    asked: &TxnOffsetCommitRequestTopic<'_>,
    commits: &mut Vec<((crate::common::types::TopicId, u32), PendingCommit)>,
) -> TxnOffsetCommitResponseTopic<'static> {
    let mut partitions = Vec::with_capacity(asked.partitions.len());
    for partition in &asked.partitions {
        let metadata = partition.committed_metadata.as_deref().unwrap_or_default();
        let checked = topic.as_ref().map_err(|code| *code).and_then(|topic| {
            let index = partition.partition_index.cast_unsigned();
            topic.partition(index).map_err(|error| error_code::code(&error))?;
            let offset = u64::try_from(partition.committed_offset).map_err(|_| error_code::INVALID_REQUEST)?;
            let is_too_long = metadata.len() > METADATA_BYTES_MAX;
            if is_too_long { Err(error_code::OFFSET_METADATA_TOO_LARGE) } else { Ok(((topic.id(), index), offset)) }
        });
        let error_code = checked.err().unwrap_or(0);
        if let Ok((place, offset)) = checked {
            let leader_epoch = Some(partition.committed_leader_epoch).filter(|epoch| *epoch >= 0);
            commits.push((place, PendingCommit { offset, leader_epoch, metadata: metadata.into() }));
        }
        let partition_index = partition.partition_index;
        partitions.push(TxnOffsetCommitResponsePartition { partition_index, error_code, ..Default::default() });
    }
    TxnOffsetCommitResponseTopic { name: Cow::Owned(asked.name.to_string()), partitions, ..Default::default() }
}

/// Checks that the client may commit offsets for the consumer group in a TxnOffsetCommit request. Group membership is
/// checked only if the request names a member or generation.
async fn may_commit(session: &RequestContext, request: &TxnOffsetCommitRequest<'_>) -> Result<(), i16> {
    check(session, Operation::Read, &Resource::group(&*request.group_id))?;
    if request.group_id.is_empty() {
        return Err(error_code::INVALID_GROUP_ID);
    }
    if request.generation_id < 0 && request.member_id.is_empty() {
        return Ok(());
    }
    let groups = ClientGroups::loaded(session).await.map_err(|error| super::classic_group::code(&error))?;
    let group = groups.find(&request.group_id).ok_or(error_code::ILLEGAL_GENERATION)?;
    let instance = request.group_instance_id.as_deref();
    let caller = Caller { member: &request.member_id, instance, generation: request.generation_id };
    // An empty commit runs the membership checks without storing anything.
    group.commit(caller, &[]).map_err(|error| error_code::coordinator_code(&error))?.map(drop)
}

/// Handles EndTxn, which commits or aborts a transaction.
pub(crate) async fn end_txn(
    session: &RequestContext,
    request: EndTxnRequest<'_>,
    version: i16,
) -> Option<EndTxnResponse<'static>> {
    let claim =
        ProducerIdAndEpoch { name: &request.transactional_id, id: request.producer_id, epoch: request.producer_epoch };
    let outcome = if request.committed { Outcome::Committed } else { Outcome::Aborted };
    let code = with(session, claim.name, |book| book.end(session.broker(), claim, outcome)).await;
    let (producer_id, producer_epoch) = (request.producer_id, request.producer_epoch);
    Some(EndTxnResponse {
        error_code: code_for_version(code, version),
        producer_id,
        producer_epoch,
        ..Default::default()
    })
}
