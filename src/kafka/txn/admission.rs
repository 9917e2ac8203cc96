//! Lets a partition's leader admit a producer with the first batch of its transaction, so that both share an fsync (TXN-3).
//!
//! The leader looks the transaction up in its own copy of the coordinator's state. That copy may be stale. If it shows a
//! transaction that has ended, the [replicas](crate::broker::partition::producer_state::transactions) ignore the admission. If it
//! shows none, the leader catches up before it rejects the batch.

use crate::broker::Broker;
use crate::broker::partition::Partition;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicIdPartition};
use crate::kafka::txn::coordinator::Transactions;
use crate::kafka::txn::metadata::ProducerIdAndEpoch;
use crate::wire::protocol::error_code;

/// Returns whether this node's replica has admitted the producer.
pub(crate) fn is_admitted(partition: &Partition, claim: ProducerIdAndEpoch<'_>) -> bool {
    partition.with_transactions(|transactions, _| transactions.open.get(&claim.id) == Some(&claim.epoch))
}

/// Returns an offset of `partition` at which the producer's transaction was open, or the Kafka error code with which to reject
/// its batch. Blocks.
///
/// # Errors
/// The state of the transactions cannot be read, or no quorum confirms that it is current.
pub(crate) fn open_since(
    broker: &Broker,
    claim: ProducerIdAndEpoch<'_>,
    partition: &Partition,
) -> Result<Result<Offset, i16>> {
    let place = partition.log().partition_key();
    let end_if_open = |start: Offset| {
        partition.with_transactions(|open, end| {
            (start <= end && open.has_no_marker_since(claim.id, start, end)).then_some(end)
        })
    };
    if let Some(end) = start_in(broker, claim, place)?.ok().and_then(end_if_open) {
        return Ok(Ok(end));
    }
    // A transaction that is open after this read gets its marker behind this offset.
    let end = partition.log().end();
    catch_up(broker)?;
    Ok(start_in(broker, claim, place)?.map(|_| end))
}

/// Queues the admission of the producer, which its next batch takes along. `since` comes from [`open_since`].
pub(crate) fn admit(partition: &Partition, claim: ProducerIdAndEpoch<'_>, since: Offset) {
    if let Some(replicated) = partition.replicated()
        && let Some(node) = replicated.role.node()
    {
        node.admit_since(replicated.shard, replicated.place, (claim.id, claim.epoch), since);
    }
}

/// Looks up where the producer's open transaction starts in the partition `place`, by this node's copy of the state.
fn start_in(broker: &Broker, claim: ProducerIdAndEpoch<'_>, place: TopicIdPartition) -> Result<Result<Offset, i16>> {
    let Some(coordinator) = Transactions::if_any(broker)? else { return Ok(Err(error_code::INVALID_TXN_STATE)) };
    let (start, changelog) = (coordinator.open_in(claim, place).map(|(_, start)| start), &coordinator.store.changelog);
    if !changelog.follows() {
        // The coordinator's own table is ahead of its changelog (TXN-1).
        changelog.sync_to(changelog.end())?;
    }
    Ok(start)
}

/// Blocks until this node has every change of a transaction that was committed before the call.
fn catch_up(broker: &Broker) -> Result<()> {
    let role = broker.registry().context().role();
    match (Transactions::if_any(broker)?, role.node()) {
        (Some(coordinator), _) => coordinator.store.changelog.wait_until_current(),
        (None, Some(node)) => node.sync_metadata(),
        (None, None) => Ok(()),
    }
}
