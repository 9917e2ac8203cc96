//! Builds an error response to a request without executing it, for injected faults and for `NOT_COORDINATOR`.
//!
//! Each API has its own fields for the error code. If a request names topics, the topics that a fault applies to are
//! removed from it, and the rest are handled normally.

use std::borrow::Cow;

use crate::common::types::{TopicId, TopicName};

use super::metadata;
use crate::kafka::context::RequestContext;
use crate::kafka::fetch_session::is_full;
use crate::wire::protocol::error_code::FETCH_SESSION_ID_NOT_FOUND;
use crate::wire::protocol::fetch_session::FINAL_EPOCH;
use crate::wire::protocol::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use crate::wire::protocol::messages::consumer_groups::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup as DescribedConsumerGroup,
};
use crate::wire::protocol::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use crate::wire::protocol::messages::group_admin::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse,
    DescribedGroup,
};
use crate::wire::protocol::messages::group_offsets::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
};
use crate::wire::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, Coordinator, FindCoordinatorRequest,
    FindCoordinatorResponse, HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest, SyncGroupResponse,
};
use crate::wire::protocol::messages::metadata::{
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseTopic,
};
use crate::wire::protocol::messages::offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopicResponse,
};
use crate::wire::protocol::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceResponse,
};
use crate::wire::protocol::messages::producers::{InitProducerIdRequest, InitProducerIdResponse};
use crate::wire::protocol::messages::topics::{CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse};
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
    EndTxnRequest, EndTxnResponse, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use crate::wire::protocol::wire::Message;

/// The topics that an injected fault applies to.
#[derive(Debug)]
pub(crate) enum TopicFilter<'a> {
    All,
    /// A single topic. `id` is `None` if the topic does not exist.
    One {
        name: &'a str,
        id: Option<TopicId>,
    },
}

impl<'a> TopicFilter<'a> {
    pub(crate) fn new(session: &RequestContext, topic: Option<&'a str>) -> Self {
        let Some(name) = topic else { return Self::All };
        let known = TopicName::new_for_users(name).ok();
        let entry = known.and_then(|known| session.registry().context().meta.find(&known));
        Self::One { name, id: entry.map(|entry| entry.id) }
    }

    /// Returns whether the filter matches a topic given by name or by ID.
    fn has(&self, name: &str, id: [u8; 16]) -> bool {
        match self {
            Self::All => true,
            Self::One { name: one, id: known } => {
                name == *one || (name.is_empty() && *known == Some(TopicId(u128::from_be_bytes(id))))
            }
        }
    }
}

/// A Kafka request for which an error response can be built without running its handler, for example to inject a fault.
pub(crate) trait Refuse<'a>: Message<'a> {
    type Response: Message<'static>;
    /// Whether an error can be returned for some topics of the request while its other topics are handled normally.
    const NAMES_TOPICS: bool = false;

    /// Replaces an implicit "all topics" in the request with the list of topics, so that each topic can get its own
    /// error.
    fn spell_out(&mut self, _: &RequestContext) {}

    /// Takes the request out of any session, in which it would not name all its topics. Returns a response if the client
    /// must send the request again in full.
    fn leave_session(&mut self) -> Option<Self::Response> {
        None
    }

    /// Returns the topics in the request, each by name or by ID.
    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        Vec::new()
    }

    /// Returns whether this request matches `concerned`, the topics that an injected fault applies to.
    fn is_concerned(&self, concerned: &TopicFilter<'_>) -> bool {
        matches!(concerned, TopicFilter::All) || self.topics().into_iter().any(|(name, id)| concerned.has(name, id))
    }

    /// Removes the topics that match `concerned` from the request, and returns a response that reports `error_code` for
    /// them.
    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response;

    /// Returns whether part of the request remains to be handled after [`refuse`](Self::refuse).
    fn has_rest(&self) -> bool {
        !self.topics().is_empty()
    }

    /// Merges `_refused`, the error response for a request's rejected topics, into `_served`, the response for its
    /// other topics.
    fn join(_served: &mut Self::Response, _refused: Self::Response) {}

    /// Returns whether the client expects a response.
    fn wants_answer(&self) -> bool {
        true
    }
}

/// Implements [`Refuse`] for requests that are rejected as a whole, with a top-level error code.
macro_rules! refused_as_a_whole {
    ($($request:ident => $response:ident { $($field:ident: $value:expr)? };)*) => {$(
        impl<'a> Refuse<'a> for $request<'a> {
            type Response = $response<'static>;

            fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
                $response { error_code, $($field: $value,)? ..Default::default() }
            }
        }
    )*};
}

refused_as_a_whole! {
    ApiVersionsRequest => ApiVersionsResponse {};
    JoinGroupRequest => JoinGroupResponse {};
    SyncGroupRequest => SyncGroupResponse {};
    HeartbeatRequest => HeartbeatResponse {};
    LeaveGroupRequest => LeaveGroupResponse {};
    ConsumerGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse {};
    OffsetDeleteRequest => OffsetDeleteResponse {};
    InitProducerIdRequest => InitProducerIdResponse { producer_epoch: -1 };
    AddOffsetsToTxnRequest => AddOffsetsToTxnResponse {};
    EndTxnRequest => EndTxnResponse {};
}

impl<'a> Refuse<'a> for ProduceRequest<'a> {
    type Response = ProduceResponse<'static>;
    const NAMES_TOPICS: bool = true;

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        self.topic_data.iter().map(|topic| (&*topic.name, topic.topic_id)).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let refused = self.topic_data.extract_if(.., |topic| concerned.has(&topic.name, topic.topic_id));
        let partition = |data: &PartitionProduceData<'_>| PartitionProduceResponse {
            index: data.index,
            error_code,
            base_offset: -1,
            ..Default::default()
        };
        let responses = refused.map(|topic| TopicProduceResponse {
            name: owned(topic.name),
            topic_id: topic.topic_id,
            partition_responses: topic.partition_data.iter().map(partition).collect(),
            ..Default::default()
        });
        ProduceResponse { responses: responses.collect(), ..Default::default() }
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.responses.extend(refused.responses);
    }

    fn wants_answer(&self) -> bool {
        self.acks != 0
    }
}

impl<'a> Refuse<'a> for FetchRequest<'a> {
    type Response = FetchResponse<'static>;
    const NAMES_TOPICS: bool = true;

    fn leave_session(&mut self) -> Option<Self::Response> {
        let was_full = is_full(self);
        self.session_epoch = FINAL_EPOCH;
        (!was_full).then(|| FetchResponse { error_code: FETCH_SESSION_ID_NOT_FOUND, ..Default::default() })
    }

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        self.topics.iter().map(|topic| (&*topic.topic, topic.topic_id)).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        // Return the error immediately instead of waiting for records of the other topics.
        self.max_wait_ms = 0;
        let refused = self.topics.extract_if(.., |topic| concerned.has(&topic.topic, topic.topic_id));
        let partition = |asked: &FetchPartition<'_>| PartitionData {
            partition_index: asked.partition,
            error_code,
            high_watermark: -1,
            ..Default::default()
        };
        let responses = refused.map(|topic| FetchableTopicResponse {
            topic: owned(topic.topic),
            topic_id: topic.topic_id,
            partitions: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        });
        FetchResponse { responses: responses.collect(), ..Default::default() }
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.responses.extend(refused.responses);
    }
}

impl<'a> Refuse<'a> for ListOffsetsRequest<'a> {
    type Response = ListOffsetsResponse<'static>;
    const NAMES_TOPICS: bool = true;

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        self.topics.iter().map(|topic| (&*topic.name, [0; 16])).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let refused = self.topics.extract_if(.., |topic| concerned.has(&topic.name, [0; 16]));
        let partition = |asked: &ListOffsetsPartition<'_>| ListOffsetsPartitionResponse {
            partition_index: asked.partition_index,
            error_code,
            ..Default::default()
        };
        let topics = refused.map(|topic| ListOffsetsTopicResponse {
            name: owned(topic.name),
            partitions: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        });
        ListOffsetsResponse { topics: topics.collect(), ..Default::default() }
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.topics.extend(refused.topics);
    }
}

impl<'a> Refuse<'a> for MetadataRequest<'a> {
    type Response = MetadataResponse<'static>;
    const NAMES_TOPICS: bool = true;

    /// Replaces a Metadata request's "all topics" with the list of topics, because the response reports errors per
    /// topic.
    fn spell_out(&mut self, session: &RequestContext) {
        if self.topics.is_none() {
            let named = |name: TopicName| MetadataRequestTopic {
                name: Some(Cow::Owned(name.to_string())),
                ..Default::default()
            };
            self.topics = Some(metadata::listed(session).into_iter().map(|(name, _)| named(name)).collect());
            self.allow_auto_topic_creation = false;
        }
    }

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        let topics = self.topics.iter().flatten();
        topics.map(|topic| (topic.name.as_deref().unwrap_or_default(), topic.topic_id)).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let is_refused = |topic: &mut MetadataRequestTopic<'_>| {
            concerned.has(topic.name.as_deref().unwrap_or_default(), topic.topic_id)
        };
        let refused = self.topics.iter_mut().flat_map(|topics| topics.extract_if(.., is_refused));
        let topics = refused.map(|topic| MetadataResponseTopic {
            error_code,
            // Older versions do not allow a null name.
            name: Some(owned(topic.name.unwrap_or_default())),
            topic_id: topic.topic_id,
            ..Default::default()
        });
        MetadataResponse { topics: topics.collect(), ..Default::default() }
    }

    /// Always returns true: even if every topic was rejected, the Metadata handler must run to list the brokers.
    fn has_rest(&self) -> bool {
        true
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.topics.extend(refused.topics);
    }
}

impl<'a> Refuse<'a> for CreateTopicsRequest<'a> {
    type Response = CreateTopicsResponse<'static>;
    const NAMES_TOPICS: bool = true;

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        self.topics.iter().map(|topic| (&*topic.name, [0; 16])).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let refused = self.topics.extract_if(.., |topic| concerned.has(&topic.name, [0; 16]));
        let topics = refused.map(|topic| CreatableTopicResult {
            name: owned(topic.name),
            error_code,
            configs: Some(Vec::new()),
            ..Default::default()
        });
        CreateTopicsResponse { topics: topics.collect(), ..Default::default() }
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.topics.extend(refused.topics);
    }
}

impl<'a> Refuse<'a> for OffsetCommitRequest<'a> {
    type Response = OffsetCommitResponse<'static>;
    const NAMES_TOPICS: bool = true;

    fn topics(&self) -> Vec<(&str, [u8; 16])> {
        self.topics.iter().map(|topic| (&*topic.name, topic.topic_id)).collect()
    }

    fn refuse(&mut self, concerned: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let refused = self.topics.extract_if(.., |topic| concerned.has(&topic.name, topic.topic_id));
        let partition = |commit: &OffsetCommitRequestPartition<'_>| OffsetCommitResponsePartition {
            partition_index: commit.partition_index,
            error_code,
            ..Default::default()
        };
        let topics = refused.map(|topic| OffsetCommitResponseTopic {
            name: owned(topic.name),
            topic_id: topic.topic_id,
            partitions: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        });
        OffsetCommitResponse { topics: topics.collect(), ..Default::default() }
    }

    fn join(served: &mut Self::Response, refused: Self::Response) {
        served.topics.extend(refused.topics);
    }
}

/// Rejects a whole OffsetFetch request. The error code is set in both the single-group and the multi-group fields of
/// the response, so every protocol version has it.
impl<'a> Refuse<'a> for OffsetFetchRequest<'a> {
    type Response = OffsetFetchResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let partition = |partition_index: &i32| OffsetFetchResponsePartition {
            partition_index: *partition_index,
            committed_offset: -1,
            error_code,
            ..Default::default()
        };
        let topics = self.topics.take().into_iter().flatten().map(|topic| OffsetFetchResponseTopic {
            name: owned(topic.name),
            partitions: topic.partition_indexes.iter().map(partition).collect(),
            ..Default::default()
        });
        let groups = self.groups.drain(..).map(|group| OffsetFetchResponseGroup {
            group_id: owned(group.group_id),
            error_code,
            ..Default::default()
        });
        OffsetFetchResponse { topics: topics.collect(), error_code, groups: groups.collect(), ..Default::default() }
    }
}

/// Rejects a whole FindCoordinator request. The error code is set in both the single-key and the multi-key fields of
/// the response, so every protocol version has it.
impl<'a> Refuse<'a> for FindCoordinatorRequest<'a> {
    type Response = FindCoordinatorResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let coordinators = self.coordinator_keys.drain(..).map(|key| Coordinator {
            key: owned(key),
            node_id: -1,
            port: -1,
            error_code,
            ..Default::default()
        });
        let coordinators = coordinators.collect();
        FindCoordinatorResponse { error_code, node_id: -1, port: -1, coordinators, ..Default::default() }
    }
}

/// Rejects an AddPartitionsToTxn request for all of its topics, because partitions are added to a transaction
/// atomically.
impl<'a> Refuse<'a> for AddPartitionsToTxnRequest<'a> {
    type Response = AddPartitionsToTxnResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let partition = |partition_index: &i32| AddPartitionsToTxnPartitionResult {
            partition_index: *partition_index,
            partition_error_code: error_code,
            ..Default::default()
        };
        let topic = |topic: AddPartitionsToTxnTopic<'_>| AddPartitionsToTxnTopicResult {
            name: owned(topic.name),
            results_by_partition: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        };
        let transactions = self.transactions.drain(..).map(|transaction| AddPartitionsToTxnResult {
            transactional_id: owned(transaction.transactional_id),
            topic_results: transaction.topics.into_iter().map(topic).collect(),
            ..Default::default()
        });
        AddPartitionsToTxnResponse {
            results_by_transaction: transactions.collect(),
            results_by_topic_v3_and_below: self.v3_and_below_topics.drain(..).map(topic).collect(),
            ..Default::default()
        }
    }
}

/// Rejects a TxnOffsetCommit request for all of its topics.
impl<'a> Refuse<'a> for TxnOffsetCommitRequest<'a> {
    type Response = TxnOffsetCommitResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let partition = |commit: &TxnOffsetCommitRequestPartition<'_>| TxnOffsetCommitResponsePartition {
            partition_index: commit.partition_index,
            error_code,
            ..Default::default()
        };
        let topics = self.topics.drain(..).map(|topic| TxnOffsetCommitResponseTopic {
            name: owned(topic.name),
            partitions: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        });
        TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
    }
}

impl<'a> Refuse<'a> for DescribeGroupsRequest<'a> {
    type Response = DescribeGroupsResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let group = |group| DescribedGroup { error_code, group_id: owned(group), ..Default::default() };
        DescribeGroupsResponse { groups: self.groups.drain(..).map(group).collect(), ..Default::default() }
    }
}

impl<'a> Refuse<'a> for ConsumerGroupDescribeRequest<'a> {
    type Response = ConsumerGroupDescribeResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let group = |group| DescribedConsumerGroup { error_code, group_id: owned(group), ..Default::default() };
        ConsumerGroupDescribeResponse { groups: self.group_ids.drain(..).map(group).collect(), ..Default::default() }
    }
}

impl<'a> Refuse<'a> for DeleteGroupsRequest<'a> {
    type Response = DeleteGroupsResponse<'static>;

    fn refuse(&mut self, _: &TopicFilter<'_>, error_code: i16) -> Self::Response {
        let group = |group| DeletableGroupResult { error_code, group_id: owned(group), ..Default::default() };
        DeleteGroupsResponse { results: self.groups_names.drain(..).map(group).collect(), ..Default::default() }
    }
}

fn owned(name: Cow<'_, str>) -> Cow<'static, str> {
    Cow::Owned(name.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::protocol::messages::arbitrary::{Entropy, Sample};
    use crate::wire::protocol::messages::header::response_frame;

    /// Asserts that the error code is encoded in every supported version.
    fn check<'a, R: Refuse<'a> + Sample<'a>>(bytes: &'a [u8]) {
        for version in R::VERSIONS {
            let frame = |code| {
                let mut request = R::sample(&mut Entropy::new(bytes), version);
                response_frame(0, &request.refuse(&TopicFilter::All, code), version).to_vec()
            };
            assert_ne!(frame(6), frame(0), "API {} version {version} loses the code", R::KEY);
        }
    }

    #[test]
    fn error_code_is_encoded_in_every_api_version() {
        // These bytes give every array one element.
        let bytes = &[1; 4096];
        check::<ProduceRequest<'_>>(bytes);
        check::<FetchRequest<'_>>(bytes);
        check::<ListOffsetsRequest<'_>>(bytes);
        check::<MetadataRequest<'_>>(bytes);
        check::<OffsetCommitRequest<'_>>(bytes);
        check::<OffsetFetchRequest<'_>>(bytes);
        check::<FindCoordinatorRequest<'_>>(bytes);
        check::<JoinGroupRequest<'_>>(bytes);
        check::<HeartbeatRequest<'_>>(bytes);
        check::<LeaveGroupRequest<'_>>(bytes);
        check::<SyncGroupRequest<'_>>(bytes);
        check::<ApiVersionsRequest<'_>>(bytes);
        check::<CreateTopicsRequest<'_>>(bytes);
        check::<InitProducerIdRequest<'_>>(bytes);
        check::<AddPartitionsToTxnRequest<'_>>(bytes);
        check::<AddOffsetsToTxnRequest<'_>>(bytes);
        check::<EndTxnRequest<'_>>(bytes);
        check::<TxnOffsetCommitRequest<'_>>(bytes);
        check::<ConsumerGroupHeartbeatRequest<'_>>(bytes);
        check::<ConsumerGroupDescribeRequest<'_>>(bytes);
        check::<DescribeGroupsRequest<'_>>(bytes);
        check::<DeleteGroupsRequest<'_>>(bytes);
        check::<OffsetDeleteRequest<'_>>(bytes);
    }
}
