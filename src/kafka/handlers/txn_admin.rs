//! Handlers for WriteTxnMarkers, DescribeTransactions and ListTransactions.

use std::borrow::Cow;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::TopicPartition;
use crate::log::isolation::AbortResult;

use super::cost::distinct;
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::pattern::Pattern;
use crate::kafka::resolve::check_leader;
use crate::kafka::txn::admin::describe;
use crate::kafka::txn::coordinator::failed;
use crate::kafka::txn::metadata::TransactionState;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
    ListedTransactionState, TopicData, TransactionState as DescribedTransaction,
};
use crate::wire::protocol::messages::txn_markers::{
    WriteTxnMarkersRequest, WriteTxnMarkersRequestWritableTxnMarker as Marker, WriteTxnMarkersResponse,
    WriteTxnMarkersResponseWritableTxnMarkerPartitionResult as PartitionResult,
    WriteTxnMarkersResponseWritableTxnMarkerResult as MarkerResult,
    WriteTxnMarkersResponseWritableTxnMarkerTopicResult as TopicResult,
};
use crate::wire::protocol::transactions::TransactionDescription;

/// Handles WriteTxnMarkers, with which an operator aborts a transaction at the leader of one of its partitions.
pub(crate) async fn write_txn_markers(
    session: &RequestContext,
    request: WriteTxnMarkersRequest<'_>,
    _version: i16,
) -> Option<WriteTxnMarkersResponse<'static>> {
    let is_allowed = check(session, Operation::Alter, &Resource::CLUSTER)
        .or_else(|_| check(session, Operation::ClusterAction, &Resource::CLUSTER));
    let mut markers = Vec::with_capacity(request.markers.len());
    for marker in &request.markers {
        let mut topics = Vec::with_capacity(marker.topics.len());
        for topic in &marker.topics {
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for &partition_index in &topic.partition_indexes {
                let aborted = match is_allowed {
                    Ok(()) => session.blocking(|| abort(session, marker, &topic.name, partition_index)).await,
                    denied => denied,
                };
                let error_code = aborted.err().unwrap_or(0);
                partitions.push(PartitionResult { partition_index, error_code, ..Default::default() });
            }
            topics.push(TopicResult { name: topic.name.to_string().into(), partitions, ..Default::default() });
        }
        markers.push(MarkerResult { producer_id: marker.producer_id, topics, ..Default::default() });
    }
    Some(WriteTxnMarkersResponse { markers, ..Default::default() })
}

/// Checks a marker against a partition's producer state, and has the coordinator abort the transaction. Blocks.
fn abort(session: &RequestContext, marker: &Marker<'_>, topic: &str, index: i32) -> Result<(), i16> {
    let code = |error: Error| match error {
        Error::InvalidName(_) => error_code::UNKNOWN_TOPIC_OR_PARTITION,
        error => error_code::code(&error),
    };
    let topic = session.topic(topic).map_err(code)?;
    let partition = topic.partition(index.cast_unsigned()).map_err(code)?;
    check_leader(session, &topic, index, -1)?;
    // Only the coordinator may commit: it alone knows the transaction's other partitions.
    if marker.transaction_result {
        return Err(error_code::INVALID_REQUEST);
    }
    let (producer_id, epoch) = (marker.producer_id, marker.producer_epoch);
    let known = partition.active_producers().into_iter().find(|producer| producer.id == producer_id);
    // In version 2 of the transaction protocol, a marker has a higher epoch than the transaction that it ends.
    let needs_bump = marker.transaction_version >= 2 && epoch < i16::MAX;
    let is_stale = known.as_ref().is_some_and(|known| {
        epoch < known.epoch || (needs_bump && epoch == known.epoch && known.transaction_start.is_some())
    });
    if known.as_ref().is_some_and(|known| marker.coordinator_epoch < known.coordinator_epoch) && !is_stale {
        return Err(error_code::TRANSACTION_COORDINATOR_FENCED);
    }
    if is_stale && known.is_some_and(|known| known.transaction_start.is_some()) {
        return Err(error_code::INVALID_PRODUCER_EPOCH);
    }
    let request = GroupAdminRequest::AbortTransaction { place: partition.log().partition_key(), producer_id, epoch };
    match session.broker().send_group_admin(request) {
        Ok(GroupAdminResponse::AbortTransaction(result)) => match result {
            AbortResult::NotOpen if is_stale => Err(error_code::INVALID_PRODUCER_EPOCH),
            AbortResult::Aborted | AbortResult::NotOpen => Ok(()),
            AbortResult::StaleEpoch => Err(error_code::INVALID_PRODUCER_EPOCH),
            AbortResult::Committing => Err(error_code::INVALID_TXN_STATE),
        },
        // The admin client retries this code.
        Ok(_) | Err(_) => Err(error_code::NOT_LEADER_OR_FOLLOWER),
    }
}

/// Handles DescribeTransactions. A transactional ID that is repeated in the request is described once.
pub(crate) async fn describe_transactions(
    session: &RequestContext,
    request: DescribeTransactionsRequest<'_>,
    _version: i16,
) -> Option<DescribeTransactionsResponse<'static>> {
    let names: Vec<&str> = distinct(request.transactional_ids.iter().map(|name| &**name)).collect();
    let found = match session.coordinates() {
        true => session.blocking(|| describe(session.broker(), Some(&names))).await.map_err(failed),
        false => Err(error_code::NOT_COORDINATOR),
    };
    let by_name: SortedMap<_, _> = found.iter().flatten().map(|it| (it.transactional_id.as_str(), it)).collect();
    let find = |name: &str| {
        check(session, Operation::Describe, &Resource::transactional_id(name))?;
        match &found {
            _ if name.is_empty() => Err(error_code::INVALID_REQUEST),
            Ok(_) => by_name.get(name).copied().ok_or(error_code::TRANSACTIONAL_ID_NOT_FOUND),
            Err(code) => Err(*code),
        }
    };
    let state = |name: &&str| {
        let transactional_id = Cow::Owned((*name).to_owned());
        match find(name) {
            Ok(found) => DescribedTransaction { transactional_id, ..described(session, found) },
            Err(error_code) => DescribedTransaction { transactional_id, error_code, ..Default::default() },
        }
    };
    Some(DescribeTransactionsResponse { transaction_states: names.iter().map(state).collect(), ..Default::default() })
}

/// Converts a description, and omits the topics that the client may not describe.
fn described(session: &RequestContext, found: &TransactionDescription) -> DescribedTransaction<'static> {
    let topic = |theirs: &[TopicPartition]| {
        let name = theirs.first()?.topic.as_str();
        check(session, Operation::Describe, &Resource::topic(name)).ok()?;
        let partitions = theirs.iter().map(|it| it.partition.cast_signed()).collect();
        Some(TopicData { topic: name.to_owned().into(), partitions, ..Default::default() })
    };
    DescribedTransaction {
        transaction_state: found.state.clone().into(),
        transaction_timeout_ms: i32::try_from(found.timeout.as_millis()).unwrap_or(i32::MAX),
        transaction_start_time_ms: start_ms(found),
        producer_id: found.producer_id,
        producer_epoch: found.producer_epoch,
        topics: found.partitions.chunk_by(|one, next| one.topic == next.topic).filter_map(topic).collect(),
        ..Default::default()
    }
}

fn start_ms(described: &TransactionDescription) -> i64 {
    described.started.map_or(-1, |started| started.0)
}

/// Handles ListTransactions. Clients ask every node, and only the coordinator lists anything.
pub(crate) async fn list_transactions(
    session: &RequestContext,
    request: ListTransactionsRequest<'_>,
    _version: i16,
) -> Option<ListTransactionsResponse<'static>> {
    let refused = |error_code| Some(ListTransactionsResponse { error_code, ..Default::default() });
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    let Ok(pattern) = pattern.map(Pattern::new).transpose() else {
        return refused(error_code::INVALID_REGULAR_EXPRESSION);
    };
    let states: SortedSet<&str> = request.state_filters.iter().map(|state| &**state).collect();
    let producers: SortedSet<i64> = request.producer_id_filters.iter().copied().collect();
    let now = session.clock().now();
    let is_listed = |it: &TransactionDescription| {
        (producers.is_empty() || producers.contains(&it.producer_id))
            && (states.is_empty() || states.contains(it.state.as_str()))
            && (request.duration_filter < 0 || now.0.saturating_sub(start_ms(it)) > request.duration_filter)
            && pattern.as_ref().is_none_or(|pattern| pattern.matches(&it.transactional_id))
            && session.caller().may(Operation::Describe, &Resource::transactional_id(&*it.transactional_id))
    };
    let list = || describe(session.broker(), None).ok().map(|all| all.into_iter().filter(is_listed).collect());
    let listed: Option<Vec<_>> = match session.coordinates() {
        true => session.blocking(list).await,
        false => session.has_other_coordinator().then(Vec::new),
    };
    // Without a coordinator, an empty list would hide transactions. Clients retry only this code.
    let Some(listed) = listed else { return refused(error_code::COORDINATOR_LOAD_IN_PROGRESS) };
    let entry = |it: TransactionDescription| ListedTransactionState {
        transactional_id: it.transactional_id.into(),
        producer_id: it.producer_id,
        transaction_state: it.state.into(),
        ..Default::default()
    };
    let unknown = states.iter().filter(|state| !TransactionState::NAMES.contains(state));
    Some(ListTransactionsResponse {
        unknown_state_filters: unknown.map(|state| Cow::Owned((*state).to_owned())).collect(),
        transaction_states: listed.into_iter().map(entry).collect(),
        ..Default::default()
    })
}
