//! Handler for InitProducerId.

use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource, ResourceKind};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::txn::coordinator::{Transactions, failed};
use crate::kafka::txn::metadata::{ProducerIdAndEpoch, TRANSACTION_TIMEOUT_MAX};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::producers::{InitProducerIdRequest, InitProducerIdResponse};

/// Handles InitProducerId. An idempotent producer gets an ID that was never used before. A transactional producer gets
/// the producer ID of its transactional ID, with a new epoch.
pub(crate) async fn init_producer_id(
    session: &RequestContext,
    request: InitProducerIdRequest<'_>,
    version: i16,
) -> Option<InitProducerIdResponse<'static>> {
    let refused = |error_code| Some(InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() });
    if let Err(code) = authorize(session, request.transactional_id.as_deref()) {
        return refused(code);
    }
    // An existing producer sends both its ID and its epoch, and a new one sends neither.
    if (request.producer_id == -1) != (request.producer_epoch == -1) {
        return refused(error_code::INVALID_REQUEST);
    }
    if let Some(name) = &request.transactional_id {
        if name.is_empty() {
            return refused(error_code::INVALID_REQUEST);
        }
        let timeout = Duration::from_millis(u64::try_from(request.transaction_timeout_ms).unwrap_or(0));
        if timeout.is_zero() || timeout > TRANSACTION_TIMEOUT_MAX {
            return refused(error_code::INVALID_TRANSACTION_TIMEOUT);
        }
        if !session.coordinates() {
            return refused(error_code::NOT_COORDINATOR);
        }
        let claim = ProducerIdAndEpoch { name, id: request.producer_id, epoch: request.producer_epoch };
        let begun = session.blocking(|| {
            let coordinator = Transactions::open(session.broker()).map_err(failed)?;
            coordinator.begin(session.broker(), claim, timeout).map_err(|code| coordinator.refuse(code))
        });
        return match begun.await {
            Ok((producer_id, producer_epoch)) => {
                Some(InitProducerIdResponse { producer_id, producer_epoch, ..Default::default() })
            }
            // Clients do not know `PRODUCER_FENCED` before version 4.
            Err(error_code::PRODUCER_FENCED) if version < 4 => refused(error_code::INVALID_PRODUCER_EPOCH),
            Err(code) => refused(code),
        };
    }
    // A cluster node cannot issue producer IDs until it has a node ID.
    if session.node_id() < 0 {
        return refused(error_code::COORDINATOR_LOAD_IN_PROGRESS);
    }
    // Reserving IDs needs this node to apply an entry. Clients choose any connection for the retry, so end this one.
    if session.is_cut_off() || session.cluster().is_some_and(|cluster| cluster.avoided().contains(&session.node_id())) {
        session.hang_up();
        return refused(error_code::COORDINATOR_LOAD_IN_PROGRESS);
    }
    let ids = &session.registry().context().producer_ids;
    match session.blocking(|| ids.unnamed()).await {
        Ok(producer_id) => Some(InitProducerIdResponse { producer_id, producer_epoch: 0, ..Default::default() }),
        // Kafka sends this code when it has no producer IDs ready to allocate, so every client retries it.
        Err(_) => refused(error_code::COORDINATOR_LOAD_IN_PROGRESS),
    }
}

fn authorize(session: &RequestContext, transactional_id: Option<&str>) -> Result<(), i16> {
    match transactional_id {
        Some(name) => check(session, Operation::Write, &Resource::transactional_id(name)),
        // Write permission on any topic is enough, because an idempotent producer needs an ID to write.
        None => check(session, Operation::IdempotentWrite, &Resource::CLUSTER).or_else(|code| {
            session.caller().may_with_any(Operation::Write, ResourceKind::Topic).then_some(()).ok_or(code)
        }),
    }
}
