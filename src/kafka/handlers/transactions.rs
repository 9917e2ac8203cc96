//! Handlers for AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn.
//!
//! The broker announces version 1 of the transaction protocol, in which a client adds each partition itself. As in
//! Kafka, EndTxn and TxnOffsetCommit nevertheless follow version 2 (KIP-890) if a client sends them in version 5.

use std::borrow::Cow;
use std::sync::Arc;

use crate::batch::txn_marker::Outcome;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::is_metadata_too_long;
use crate::broker::partition::Partition;
use crate::common::sorted::SortedMap;
use crate::common::types::TopicIdPartition;

use super::commit_check::CommitCheck;
use super::offset_commit::{
    check_not_share_group, find, group_exists, leader_epoch, lookup_code, partition_of, with_clients,
};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Caller;
use crate::kafka::resolve::open_topic;
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions, failed};
use crate::kafka::txn::metadata::{PendingCommit, ProducerIdAndEpoch};
use crate::wire::protocol::error_code::{self, coordinator_code};
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
    EndTxnRequest, EndTxnResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
};

/// Kafka's internal topics, which no client may add to a transaction.
const KAFKA_INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Checks that the client may use the transactional ID `name`.
fn authorize(session: &RequestContext, name: &str) -> Result<(), i16> {
    check(session, Operation::Write, &Resource::transactional_id(name))
}

/// Calls `act`, which may block, with the coordinator of the transactional ID `name`.
async fn with<R: Send>(
    session: &RequestContext,
    name: &str,
    act: impl FnOnce(&TransactionCoordinator) -> Result<R, i16> + Send,
) -> Result<R, i16> {
    if name.is_empty() {
        return Err(error_code::INVALID_REQUEST);
    }
    let done = session.blocking(|| match Transactions::if_any(session.broker()) {
        Ok(Some(coordinator)) => {
            coordinator.expire(session.broker());
            act(&coordinator).map_err(|code| coordinator.refuse(code))
        }
        // This broker has never had a transactional producer.
        Ok(None) => Err(error_code::INVALID_PRODUCER_ID_MAPPING),
        Err(error) => Err(failed(error)),
    });
    done.await
}

/// Maps `PRODUCER_FENCED` to `INVALID_PRODUCER_EPOCH` for request versions before 2, whose clients do not know it.
fn code_for_version(code: i16, version: i16) -> i16 {
    if code == error_code::PRODUCER_FENCED && version < 2 { error_code::INVALID_PRODUCER_EPOCH } else { code }
}

/// Handles AddPartitionsToTxn. Either all partitions of a transaction are added, or none. Versions from 4 are for brokers,
/// and need only the ClusterAction permission.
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
        let results_by_topic_v3_and_below = add(session, claim, &request.v3_and_below_topics, false, version).await;
        return Some(AddPartitionsToTxnResponse { results_by_topic_v3_and_below, ..Default::default() });
    }
    if let Err(error_code) = check(session, Operation::ClusterAction, &Resource::CLUSTER) {
        return Some(AddPartitionsToTxnResponse { error_code, ..Default::default() });
    }
    let mut results_by_transaction = Vec::with_capacity(request.transactions.len());
    for asked in &request.transactions {
        let claim =
            ProducerIdAndEpoch { name: &asked.transactional_id, id: asked.producer_id, epoch: asked.producer_epoch };
        let topic_results = add(session, claim, &asked.topics, asked.verify_only, version).await;
        let transactional_id = Cow::Owned(asked.transactional_id.to_string());
        results_by_transaction.push(AddPartitionsToTxnResult { transactional_id, topic_results, ..Default::default() });
    }
    Some(AddPartitionsToTxnResponse { results_by_transaction, ..Default::default() })
}

/// Adds partitions to a transaction. With `verify_only`, it reports whether they have been added instead.
async fn add(
    session: &RequestContext,
    claim: ProducerIdAndEpoch<'_>,
    topics: &[AddPartitionsToTxnTopic<'_>],
    verify_only: bool,
    version: i16,
) -> Vec<AddPartitionsToTxnTopicResult<'static>> {
    let is_allowed = if version < 4 { authorize(session, claim.name) } else { Ok(()) };
    let mut found = Vec::new();
    for AddPartitionsToTxnTopic { name, partitions, .. } in topics {
        let look_up = || {
            let topic = session.topic(name).map_err(|error| lookup_code(&error));
            partitions.iter().map(|index| partition_of(&topic, *index)).collect::<Vec<_>>()
        };
        let may_write = is_allowed.and_then(|()| match version {
            4.. => Ok(()),
            _ if KAFKA_INTERNAL_TOPICS.contains(&&**name) => Err(error_code::TOPIC_AUTHORIZATION_FAILED),
            _ => check(session, Operation::Write, &Resource::topic(&**name)),
        });
        match may_write {
            Err(code) => found.extend(partitions.iter().map(|_| Err(code))),
            Ok(()) if version >= 4 => found.extend(session.blocking(look_up).await),
            Ok(()) => {
                // `look_up` reports the errors.
                let _ = open_topic(session, Operation::Write, name, [0; 16], partitions.clone()).await;
                found.extend(look_up());
            }
        }
    }
    let codes: Vec<i16> = match found.iter().cloned().collect::<Result<Vec<_>, i16>>() {
        Err(_) => found.into_iter().map(|found| found.err().unwrap_or(error_code::OPERATION_NOT_ATTEMPTED)).collect(),
        Ok(_) if is_allowed.is_err() => Vec::new(),
        Ok(partitions) => {
            let codes = with(session, claim.name, |coordinator| match verify_only {
                true => {
                    let verified =
                        partitions.iter().map(|it| coordinator.verify(claim, Some(it.log().partition_key())));
                    Ok(verified.map(|verified| verified.err().unwrap_or(0)).collect())
                }
                false => coordinator.add(session.broker(), claim, &partitions).map(|()| vec![0; partitions.len()]),
            });
            codes.await.unwrap_or_else(|code| vec![code_for_version(code, version); partitions.len()])
        }
    };
    let mut codes = codes.into_iter();
    let result = |topic: &AddPartitionsToTxnTopic<'_>| {
        let results = topic.partitions.iter().zip(&mut codes).map(|(index, code)| AddPartitionsToTxnPartitionResult {
            partition_index: *index,
            partition_error_code: code,
            ..Default::default()
        });
        let name = Cow::Owned(topic.name.to_string());
        AddPartitionsToTxnTopicResult { name, results_by_partition: results.collect(), ..Default::default() }
    };
    topics.iter().map(result).collect()
}

/// Handles AddOffsetsToTxn. It only starts the transaction if needed; the group requires no preparation.
pub(crate) async fn add_offsets_to_txn(
    session: &RequestContext,
    request: AddOffsetsToTxnRequest<'_>,
    version: i16,
) -> Option<AddOffsetsToTxnResponse<'static>> {
    let claim =
        ProducerIdAndEpoch { name: &request.transactional_id, id: request.producer_id, epoch: request.producer_epoch };
    let added = match authorize_offsets(session, claim.name, &request.group_id) {
        Ok(()) => with(session, claim.name, |coordinator| coordinator.add(session.broker(), claim, &[])).await,
        denied => denied,
    };
    let error_code = code_for_version(added.err().unwrap_or(0), version);
    Some(AddOffsetsToTxnResponse { error_code, ..Default::default() })
}

/// Checks that the client may commit offsets of `group` with the transactional ID `name`.
fn authorize_offsets(session: &RequestContext, name: &str, group: &str) -> Result<(), i16> {
    authorize(session, name)?;
    check(session, Operation::Read, &Resource::group(group))
}

/// Handles TxnOffsetCommit. The offsets take effect if the transaction commits.
pub(crate) async fn txn_offset_commit(
    session: &RequestContext,
    request: TxnOffsetCommitRequest<'_>,
    version: i16,
) -> Option<TxnOffsetCommitResponse<'static>> {
    let is_allowed = authorize_offsets(session, &request.transactional_id, &request.group_id);
    // Keep only the last offset of a repeated partition, because each one is stored with a copy of the group's name.
    let (mut commits, mut has_partition) = (SortedMap::new(), false);
    let mut topics = Vec::with_capacity(request.topics.len());
    for asked in &request.topics {
        if is_allowed.is_ok() {
            // `find` reports the errors, with the codes of this API.
            let indexes: Vec<_> = asked.partitions.iter().map(|partition| partition.partition_index).collect();
            let _ = open_topic(session, Operation::Read, &asked.name, [0; 16], indexes).await;
        }
        let topic = is_allowed.and_then(|()| find(session, &asked.name, [0; 16], false));
        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for commit in &asked.partitions {
            let (partition_index, metadata) =
                (commit.partition_index, commit.committed_metadata.as_deref().unwrap_or_default());
            let found = partition_of(&topic, partition_index);
            has_partition |= found.is_ok();
            let error_code = match found {
                Ok(_) if is_metadata_too_long(metadata) => error_code::OFFSET_METADATA_TOO_LARGE,
                Ok(partition) => {
                    let (offset, leader_epoch) = (commit.committed_offset, leader_epoch(commit.committed_leader_epoch));
                    let pending = PendingCommit { offset, leader_epoch, metadata: metadata.into() };
                    commits.insert(partition.log().partition_key(), (pending, partition));
                    0
                }
                Err(code) => code,
            };
            partitions.push(TxnOffsetCommitResponsePartition { partition_index, error_code, ..Default::default() });
        }
        let name = Cow::Owned(asked.name.to_string());
        topics.push(TxnOffsetCommitResponseTopic { name, partitions, ..Default::default() });
    }
    if has_partition && let Err(code) = add_commits(session, &request, commits, version).await {
        let code = match code {
            // Kafka's group coordinator verifies the transaction as it does for Produce, and has the same codes.
            error_code::PRODUCER_FENCED => error_code::INVALID_PRODUCER_EPOCH,
            error_code::TRANSACTION_ABORTABLE if version < 4 => error_code::INVALID_TXN_STATE,
            code => code,
        };
        let partitions = topics.iter_mut().flat_map(|topic| &mut topic.partitions);
        let known = partitions.filter(|it| matches!(it.error_code, 0 | error_code::OFFSET_METADATA_TOO_LARGE));
        known.for_each(|partition| partition.error_code = code);
    }
    Some(TxnOffsetCommitResponse { topics, ..Default::default() })
}

/// Checks the producer and the group member of a TxnOffsetCommit request, and adds `commits` to the transaction.
async fn add_commits(
    session: &RequestContext,
    request: &TxnOffsetCommitRequest<'_>,
    commits: SortedMap<TopicIdPartition, (PendingCommit, Arc<Partition>)>,
    version: i16,
) -> Result<(), i16> {
    let (group, instance) = (&*request.group_id, request.group_instance_id.as_deref());
    if group.is_empty() {
        return Err(error_code::INVALID_GROUP_ID);
    }
    let claim =
        ProducerIdAndEpoch { name: &request.transactional_id, id: request.producer_id, epoch: request.producer_epoch };
    let caller = Caller { member: &request.member_id, instance, generation: request.generation_id };
    let places: Vec<_> = commits.keys().copied().collect();
    let sent: Vec<_> = commits
        .values()
        .map(|(commit, partition)| (Arc::clone(partition), commit.offset.max(0).cast_unsigned()))
        .collect();
    let commits = commits.into_iter().map(|(place, (commit, _))| (place, commit)).collect();
    let added = with(session, claim.name, |coordinator| {
        match coordinator.verify(claim, None) {
            // From version 5, a client sends no AddOffsetsToTxn.
            Err(error_code::TRANSACTION_ABORTABLE) if version >= 5 => coordinator.add(session.broker(), claim, &[])?,
            verified => verified?,
        }
        session.groups().offsets().map_err(|error| coordinator_code(&error))?;
        check_not_share_group(session, group)?;
        // A producer that does not know its consumer's group metadata sends none of the three fields.
        let is_anonymous = caller.generation < 0 && caller.member.is_empty() && instance.is_none();
        let clients = if is_anonymous { None } else { with_clients(session, group) };
        if clients.is_none() && caller.generation >= 0 {
            let exists = group_exists(session, group)?;
            return Err(if exists { error_code::UNKNOWN_MEMBER_ID } else { error_code::ILLEGAL_GENERATION });
        }
        coordinator.commit_later(session.broker(), claim, group, commits, || match &clients {
            Some(clients) => clients.check_txn_commit(caller, &places).map_err(|error| coordinator_code(&error))?,
            None => Ok(()),
        })
    });
    added.await?;
    let offsets = session.groups().cached_offsets().map_err(|error| coordinator_code(&error))?;
    for (partition, offset) in &sent {
        CommitCheck::new(&offsets, group, partition, *offset).raise_alerts(session, &offsets);
    }
    Ok(())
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
    let end = |coordinator: &TransactionCoordinator| match version {
        5.. => coordinator.end_with_epoch_bump(session.broker(), claim, outcome),
        _ => coordinator.end(session.broker(), claim, outcome).map(|()| (-1, -1)),
    };
    let ended = match authorize(session, claim.name) {
        Ok(()) => with(session, claim.name, end).await,
        Err(code) => Err(code),
    };
    Some(match ended {
        Ok((producer_id, producer_epoch)) => EndTxnResponse { producer_id, producer_epoch, ..Default::default() },
        Err(code) => EndTxnResponse { error_code: code_for_version(code, version), ..Default::default() },
    })
}
