//! Handler for DescribeProducers, which lists the idempotent and transactional producers of partitions.

use std::borrow::Cow;

use crate::broker::auth::resource::Operation;
use crate::broker::partition::active_producers::ActiveProducer;
use crate::broker::topic::handle::Topic;
use crate::common::error::Error;
use crate::common::sorted::SortedSet;
use crate::common::types::TopicName;
use crate::kafka::context::RequestContext;
use crate::kafka::resolve::open_topic;
use crate::wire::protocol::api_error::ApiError;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState, TopicResponse,
};

/// Handles DescribeProducers. As in Kafka, every replica answers, not only the leader.
///
/// A partition that the request repeats is answered once, so that a small request cannot cause a huge response.
pub(crate) async fn describe_producers(
    session: &RequestContext,
    request: DescribeProducersRequest<'_>,
    _version: i16,
) -> Option<DescribeProducersResponse<'static>> {
    let (mut topics, mut answered) = (Vec::new(), SortedSet::new());
    for asked in &request.topics {
        let (name, indexes) = (&*asked.name, asked.partition_indexes.iter().copied());
        let topic = match TopicName::new(name) {
            Ok(_) => open_topic(session, Operation::Read, name, [0; 16], indexes.clone()).await,
            Err(_) => Err(error_code::INVALID_TOPIC_EXCEPTION),
        };
        let describe = |partition_index| {
            let topic = topic.as_ref().map_err(|code| (*code, None));
            match topic.and_then(|topic| producers_of(topic, partition_index)) {
                Ok(active_producers) => PartitionResponse { partition_index, active_producers, ..Default::default() },
                Err((error_code, message)) => {
                    let error_message = message.map(Cow::Owned);
                    PartitionResponse { partition_index, error_code, error_message, ..Default::default() }
                }
            }
        };
        let indexes: Vec<_> = indexes.filter(|index| answered.insert((name, *index))).collect();
        let partitions = session.blocking(|| indexes.into_iter().map(describe).collect()).await;
        topics.push(TopicResponse { name: Cow::Owned(name.into()), partitions, ..Default::default() });
    }
    Some(DescribeProducersResponse { topics, throttle_time_ms: session.throttle_time_ms(), ..Default::default() })
}

/// Returns the producers of a partition, or an error code and message.
fn producers_of(topic: &Topic, index: i32) -> Result<Vec<ProducerState<'static>>, (i16, Option<String>)> {
    let partition = topic.partition(index.cast_unsigned()).map_err(|error: Error| {
        let ApiError { code, message } = error.into();
        (code, Some(message))
    })?;
    if partition.log().remote().is_some() {
        return Err((error_code::NOT_LEADER_OR_FOLLOWER, None));
    }
    let state = |producer: ActiveProducer| ProducerState {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        last_sequence: producer.last_sequence,
        last_timestamp: producer.last_timestamp.0,
        coordinator_epoch: producer.coordinator_epoch,
        current_txn_start_offset: producer.transaction_start.map_or(-1, u64::cast_signed),
        ..Default::default()
    };
    Ok(partition.active_producers().into_iter().map(state).collect())
}
