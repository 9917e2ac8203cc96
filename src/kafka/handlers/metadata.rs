//! Handlers for ApiVersions, Metadata, DescribeCluster and DescribeTopicPartitions.
//!
//! Responses are built from the topic metadata alone, without opening any topic.

use std::borrow::Cow;
use std::ops::Range;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::metadata::Entry;
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicName};
use crate::kafka::context::connection_state::ClientKind;

use super::APIS;
use crate::kafka::authorize::operations;
use crate::kafka::cluster_view::{Leadership, Node};
use crate::kafka::context::RequestContext;
use crate::wire::native;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::api_versions::{
    ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
};
use crate::wire::protocol::messages::header::response_frame;
use crate::wire::protocol::messages::metadata::{
    Cursor, DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker, MetadataResponsePartition,
    MetadataResponseTopic,
};
use crate::wire::protocol::messages::native::NATIVE;
use crate::wire::protocol::messages::queue_admin::{CLI_CLIENT_ID, QUEUE_ADMIN};
use crate::wire::protocol::wire::Pieces;

/// Maximum number of partitions in a DescribeTopicPartitions response. Kafka's `max.request.partition.size.limit`.
const PARTITIONS_MAX: i32 = 2000;
/// The range that selects all partitions of a topic.
const ALL: Range<i32> = 0..i32::MAX;

/// Kafka's features, each with the only level that the broker supports. Level 0 means that the feature is off.
pub(super) const FEATURES: [(&str, i16); 7] = [
    ("eligible.leader.replicas.version", 0),
    ("group.version", 1),
    ("kraft.version", 0),
    // Kafka 4.3-IV0.
    ("metadata.version", 30),
    ("share.version", 1),
    ("streams.version", 0),
    // At level 2, producers would no longer send AddPartitionsToTxn.
    ("transaction.version", 1),
];

/// Handles ApiVersions, listing the supported APIs and features.
pub(crate) async fn api_versions(
    session: &RequestContext,
    request: ApiVersionsRequest<'_>,
    version: i16,
) -> Option<ApiVersionsResponse<'static>> {
    if version >= 3
        && !(is_software_name(&request.client_software_name) && is_software_name(&request.client_software_version))
    {
        return Some(ApiVersionsResponse { error_code: error_code::INVALID_REQUEST, ..Default::default() });
    }
    let features =
        || FEATURES.into_iter().filter(|(_, level)| *level > 0).map(|(name, level)| (Cow::Borrowed(name), level));
    let supported = features().map(|(name, level)| SupportedFeatureKey {
        name,
        min_version: level,
        max_version: level,
        ..Default::default()
    });
    let finalized = features().map(|(name, level)| FinalizedFeatureKey {
        name,
        max_version_level: level,
        min_version_level: level,
        ..Default::default()
    });
    let own =
        [QUEUE_ADMIN, NATIVE].map(|api_key| ApiVersion { api_key, max_version: native::VERSION, ..Default::default() });
    let limit = ApiVersion::of_request_limit(session.limits().request_bytes);
    let own = own.into_iter().chain([limit]).filter(|_| session.client_id() == CLI_CLIENT_ID);
    Some(ApiVersionsResponse {
        api_keys: api_keys().into_iter().chain(own).collect(),
        supported_features: supported.collect(),
        finalized_features_epoch: 0,
        finalized_features: finalized.collect(),
        ..Default::default()
    })
}

/// Returns whether Kafka accepts `text` as the name or version of a client library (KIP-511).
fn is_software_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || matches!(c, '-' | '.'))
}

/// Builds the response to an unsupported version of ApiVersions. It is encoded as version 0, which every client can
/// read. The client then retries with a supported version.
pub(crate) fn unknown_api_versions(correlation_id: i32) -> Pieces {
    let error_code = error_code::UNSUPPORTED_VERSION;
    let response = ApiVersionsResponse { error_code, api_keys: api_keys(), ..Default::default() };
    response_frame(correlation_id, &response, 0)
}

fn api_keys() -> Vec<ApiVersion<'static>> {
    let listed = APIS.iter().map(|api| ApiVersion {
        api_key: api.key,
        min_version: api.min_version,
        max_version: api.max_version,
        ..Default::default()
    });
    listed.collect()
}

/// Handles Metadata. A missing topic is created if the client allows that and the broker was opened with
/// `create_topics_on_demand`.
pub(crate) async fn metadata(
    session: &RequestContext,
    request: MetadataRequest<'_>,
    version: i16,
) -> Option<MetadataResponse<'static>> {
    // Versions 10 and 11 have fields for topic IDs, but Kafka has never implemented them.
    let has_id = |topic: &MetadataRequestTopic<'_>| topic.name.is_none() || topic.topic_id != [0; 16];
    if version < 12 && request.topics.iter().flatten().any(has_id) {
        let topics = request.topics.into_iter().flatten().map(|topic| MetadataResponseTopic {
            error_code: error_code::INVALID_REQUEST,
            name: Some(Cow::Owned(topic.name.unwrap_or_default().into_owned())),
            topic_id: topic.topic_id,
            ..Default::default()
        });
        return Some(MetadataResponse { topics: topics.collect(), ..Default::default() });
    }
    // Only Headwater's clients get this far on such a node. They retry after a response with topics and no brokers.
    if session.is_joining() && request.topics.as_ref().is_none_or(|asked| version == 0 || !asked.is_empty()) {
        let unknown = |name: Option<Cow<'_, str>>| MetadataResponseTopic {
            error_code: error_code::LEADER_NOT_AVAILABLE,
            name: Some(Cow::Owned(name.unwrap_or_default().into_owned())),
            ..Default::default()
        };
        let topics = request.topics.map_or(vec![None], |asked| asked.into_iter().map(|topic| topic.name).collect());
        return Some(MetadataResponse {
            topics: topics.into_iter().map(unknown).collect(),
            controller_id: -1,
            ..Default::default()
        });
    }
    let mut topics: Vec<_> = match request.topics {
        Some(asked) if version > 0 || !asked.is_empty() => {
            // Without a controller, topic creation would block and delay the metadata of the other topics.
            let may_create =
                request.allow_auto_topic_creation && session.coordinator().is_some() && !session.is_cut_off();
            // Creating topics may block.
            session.blocking(|| asked_for(session, asked, may_create)).await
        }
        _ => listed(session).into_iter().map(|(name, entry)| found(session, &name, &entry, ALL)).collect(),
    };
    let nodes = session.nodes();
    topics
        .iter_mut()
        .flat_map(|topic| &mut topic.partitions)
        .for_each(|partition| mark_offline(partition, &nodes, version));
    let is_asked = request.include_topic_authorized_operations;
    let topics = topics.into_iter().map(|topic| MetadataResponseTopic {
        topic_authorized_operations: of_topic(session, is_asked, topic.error_code, topic.name.as_deref()),
        ..topic
    });
    let controller_id = controller(session, &nodes).or_else(|| stand_in(session, &nodes)).unwrap_or(-1);
    let topics: Vec<_> = topics.collect();
    let avoided = avoid_unhealthy(session, controller_id, &topics);
    let nodes = nodes.into_iter().filter(|node| !node.is_fenced && !avoided.contains(&node.id));
    let brokers = nodes.map(|node| MetadataResponseBroker {
        node_id: node.id,
        host: Cow::Owned(node.host),
        port: i32::from(node.port),
        ..Default::default()
    });
    Some(MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(Cow::Owned(session.cluster_id().into_owned())),
        controller_id,
        topics,
        cluster_authorized_operations: operations(
            session,
            request.include_cluster_authorized_operations,
            &Resource::CLUSTER,
        ),
        ..Default::default()
    })
}

/// Returns the nodes to leave out of a Metadata response: those that cannot store data and that the response does not
/// refer to. If this node is such a node or is cut off, its metadata may be stale for long. It then closes the connection after a
/// response with an error, so that the client asks another node.
fn avoid_unhealthy(session: &RequestContext, controller: i32, topics: &[MetadataResponseTopic<'_>]) -> Vec<i32> {
    let mut avoided = session.cluster().map(|cluster| cluster.avoided()).unwrap_or_default();
    let leaders = || topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.leader_id);
    // The CLI goes on to ask this node what is wrong.
    let is_cut_off = session.is_cut_off() && session.client_kind() == ClientKind::Kafka;
    if (is_cut_off || avoided.contains(&session.node_id()))
        && (topics.iter().any(|topic| topic.error_code != 0) || leaders().any(|leader| leader < 0))
    {
        session.hang_up();
    }
    avoided.retain(|id| *id != controller && leaders().all(|leader| leader != *id));
    avoided
}

fn is_online(nodes: &[Node], id: i32) -> bool {
    nodes.iter().any(|node| node.id == id && !node.is_fenced)
}

/// Returns the controller's ID if it is one of the `nodes` that clients can reach.
fn controller(session: &RequestContext, nodes: &[Node]) -> Option<i32> {
    session.coordinator().filter(|id| is_online(nodes, *id))
}

/// Returns the node that a Kafka client is given as the controller while that is unknown. Every node accepts admin requests.
///
/// Kafka always names a live broker (`getRandomAliveBrokerId`). After a -1, librdkafka does not ask again, so its admin call times out.
/// Headwater's clients get the -1, which tells them of an outage.
fn stand_in(session: &RequestContext, nodes: &[Node]) -> Option<i32> {
    if session.client_kind() != ClientKind::Kafka {
        return None;
    }
    let online = || nodes.iter().filter(|node| !node.is_fenced).map(|node| node.id);
    let own = online().find(|id| *id == session.node_id());
    let other = online().find(|id| *id != session.node_id());
    if session.is_cut_off() { other.or(own) } else { own.or(other) }
}

/// Lists the replicas that are down or have no listener as offline, and removes the leader if it is one of them.
fn mark_offline(partition: &mut MetadataResponsePartition<'_>, nodes: &[Node], version: i16) {
    let is_online = |id: &i32| is_online(nodes, *id);
    partition.offline_replicas = partition.replica_nodes.iter().copied().filter(|id| !is_online(id)).collect();
    if partition.leader_id >= 0 && !is_online(&partition.leader_id) {
        let lacks_listener = version >= 6 && nodes.iter().all(|node| node.id != partition.leader_id);
        partition.error_code =
            if lacks_listener { error_code::LISTENER_NOT_FOUND } else { error_code::LEADER_NOT_AVAILABLE };
        partition.leader_id = -1;
    }
    // Clients of version 0 expect an address for every replica.
    if version == 0 && !partition.offline_replicas.is_empty() {
        partition.replica_nodes.retain(is_online);
        partition.isr_nodes.retain(is_online);
        if partition.error_code == 0 {
            partition.error_code = error_code::REPLICA_NOT_AVAILABLE;
        }
    }
}

/// Returns Kafka's `authorized_operations` bit field for the topic `name` in a metadata response. Returns the "not
/// requested" value if the client did not ask for the field (`is_asked`), or may not describe the topic.
fn of_topic(session: &RequestContext, is_asked: bool, error_code: i16, name: Option<&str>) -> i32 {
    let name = name.filter(|_| error_code != error_code::TOPIC_AUTHORIZATION_FAILED);
    operations(session, is_asked && name.is_some(), &Resource::topic(name.unwrap_or_default()))
}

/// Returns all non-internal topics that the client may describe.
pub(crate) fn listed(session: &RequestContext) -> Vec<(TopicName, Entry)> {
    let mut topics = session.registry().context().meta.topics();
    topics.retain(|(name, _)| !name.is_internal() && may_describe(session, name.as_str()));
    topics
}

/// Returns the names, by topic ID, of the topics that the client may describe.
pub(crate) fn names(session: &RequestContext) -> SortedMap<TopicId, String> {
    let mut names = session.registry().names_with_ids();
    names.retain(|(name, _)| may_describe(session, name.as_str()));
    names.into_iter().map(|(name, id)| (id, name.to_string())).collect()
}

pub(crate) fn may_describe(session: &RequestContext, name: &str) -> bool {
    session.caller().may(Operation::Describe, &Resource::topic(name))
}

/// Returns the metadata of the requested topics, with duplicates removed. As in Kafka, a request that has any topic ID
/// is by ID alone: Java's admin client sends an empty name with each.
fn asked_for(
    session: &RequestContext,
    asked: Vec<MetadataRequestTopic<'_>>,
    may_create: bool,
) -> Vec<MetadataResponseTopic<'static>> {
    let is_by_id = asked.iter().any(|topic| topic.topic_id != [0; 16]);
    let (mut listed, mut told_ids) = (SortedSet::new(), SortedSet::new());
    let mut topics = Vec::new();
    for topic in asked {
        let id = TopicId(u128::from_be_bytes(topic.topic_id));
        if is_by_id && (id.0 == 0 || !told_ids.insert(id)) {
            continue;
        }
        let name = match topic.name.filter(|_| !is_by_id) {
            Some(name) => name,
            None => match session.name_of(id).ok().filter(|name| !name.is_internal()) {
                Some(name) if may_describe(session, name.as_str()) => Cow::Owned(name.to_string()),
                found => {
                    // Topic IDs are not secret, but the name must not be revealed.
                    let denied = found.map(|_| error_code::TOPIC_AUTHORIZATION_FAILED);
                    let error_code = denied.unwrap_or(error_code::UNKNOWN_TOPIC_ID);
                    topics.push(MetadataResponseTopic { error_code, topic_id: topic.topic_id, ..nameless() });
                    continue;
                }
            },
        };
        if listed.insert(name.to_string()) {
            topics.push(find(session, &name, may_create && !is_by_id, ALL));
        }
    }
    topics
}

/// Returns the metadata of the topic `name`, with those of its partitions that are `wanted`.
fn find(session: &RequestContext, name: &str, may_create: bool, wanted: Range<i32>) -> MetadataResponseTopic<'static> {
    let refused =
        |error_code| MetadataResponseTopic { error_code, name: Some(Cow::Owned(name.into())), ..Default::default() };
    // Authorize before the lookup, so that the error does not reveal whether the topic exists.
    if !may_describe(session, name) {
        return refused(error_code::TOPIC_AUTHORIZATION_FAILED);
    }
    let meta = &session.registry().context().meta;
    let entry = TopicName::new_for_users(name).map_err(Error::from).and_then(|valid| {
        if let Some(entry) = meta.find(&valid) {
            return Ok((valid, entry));
        }
        // As in Kafka, a topic whose name collides with another stays unknown.
        if may_create && meta.colliding(&valid).is_none() {
            session.registry().topic_on_demand(session.caller(), name)?;
        }
        let entry = meta.find(&valid).ok_or_else(|| Error::UnknownTopic { topic: name.into() })?;
        Ok((valid, entry))
    });
    let is_behind = || session.registry().context().knowledge.freshness([]) > Freshness::Stale;
    match entry {
        Ok((name, entry)) => found(session, &name, &entry, wanted),
        Err(Error::Denied { .. }) => refused(error_code::TOPIC_AUTHORIZATION_FAILED),
        // The topic may have been created since this node last heard of the others.
        Err(Error::UnknownTopic { .. }) if session.is_cut_off() || is_behind() => {
            refused(error_code::LEADER_NOT_AVAILABLE)
        }
        Err(error) => refused(error_code::code(&error)),
    }
}

fn nameless() -> MetadataResponseTopic<'static> {
    MetadataResponseTopic { name: None, ..Default::default() }
}

fn found(
    session: &RequestContext,
    name: &TopicName,
    entry: &Entry,
    wanted: Range<i32>,
) -> MetadataResponseTopic<'static> {
    let count = i32::try_from(entry.config.partitions).expect("a topic has at most 100,000 partitions");
    let partitions = (wanted.start..wanted.end.min(count)).map(|partition_index| {
        let place = (entry.id, partition_index.cast_unsigned());
        let Leadership { leader, epoch, replicas, in_sync } =
            session.leaders().leadership_for(place, session.client_id(), session.node_id());
        MetadataResponsePartition {
            error_code: if leader.is_some() { error_code::NONE } else { error_code::LEADER_NOT_AVAILABLE },
            partition_index,
            leader_id: leader.unwrap_or(-1),
            leader_epoch: epoch,
            isr_nodes: in_sync,
            replica_nodes: replicas,
            ..Default::default()
        }
    });
    MetadataResponseTopic {
        name: Some(Cow::Owned(name.to_string())),
        topic_id: entry.id.0.to_be_bytes(),
        partitions: partitions.collect(),
        ..Default::default()
    }
}

/// Handles DescribeCluster, listing the nodes.
pub(crate) async fn describe_cluster(
    session: &RequestContext,
    request: DescribeClusterRequest<'_>,
    _version: i16,
) -> Option<DescribeClusterResponse<'static>> {
    const BROKERS: i8 = 1;
    const CONTROLLERS: i8 = 2;
    let rejection = match request.endpoint_type {
        BROKERS => None,
        CONTROLLERS => {
            Some((error_code::MISMATCHED_ENDPOINT_TYPE, "this is a broker endpoint, not a controller endpoint"))
        }
        _ => Some((error_code::UNSUPPORTED_ENDPOINT_TYPE, "only the broker endpoint type is supported")),
    };
    if let Some((error_code, message)) = rejection {
        let error_message = Some(Cow::Borrowed(message));
        return Some(DescribeClusterResponse { error_code, error_message, ..Default::default() });
    }
    let nodes = session.nodes();
    let controller_id = controller(session, &nodes).unwrap_or(-1);
    let nodes = nodes.into_iter().filter(|node| request.include_fenced_brokers || !node.is_fenced);
    let brokers = nodes.map(|node| DescribeClusterBroker {
        broker_id: node.id,
        host: Cow::Owned(node.host),
        port: i32::from(node.port),
        // Report the node's name as its rack, because the response has no field for a name.
        rack: node.name.map(Cow::Owned),
        is_fenced: node.is_fenced,
        ..Default::default()
    });
    let is_wanted = request.include_cluster_authorized_operations;
    Some(DescribeClusterResponse {
        endpoint_type: BROKERS,
        cluster_id: Cow::Owned(session.cluster_id().into_owned()),
        controller_id,
        brokers: brokers.collect(),
        cluster_authorized_operations: operations(session, is_wanted, &Resource::CLUSTER),
        ..Default::default()
    })
}

/// Handles DescribeTopicPartitions, paginated in topic name order. An empty topic list selects all topics.
pub(crate) async fn describe_topic_partitions(
    session: &RequestContext,
    request: DescribeTopicPartitionsRequest<'_>,
    _version: i16,
) -> Option<DescribeTopicPartitionsResponse<'static>> {
    let mut left = request.response_partition_limit.clamp(1, PARTITIONS_MAX);
    let mut names: SortedSet<Cow<'_, str>> = request.topics.into_iter().map(|topic| topic.name).collect();
    let is_for_all = names.is_empty();
    if request
        .cursor
        .as_ref()
        .is_some_and(|cursor| cursor.partition_index < 0 || !(is_for_all || names.contains(&cursor.topic_name)))
    {
        let topics = names.into_iter().map(|name| DescribeTopicPartitionsResponseTopic {
            error_code: error_code::INVALID_REQUEST,
            name: Some(Cow::Owned(name.into_owned())),
            ..Default::default()
        });
        return Some(DescribeTopicPartitionsResponse { topics: topics.collect(), ..Default::default() });
    }
    if is_for_all {
        names = listed(session).into_iter().map(|(name, _)| Cow::Owned(name.to_string())).collect();
    }
    let (from_topic, from_partition) =
        request.cursor.map_or_else(Default::default, |cursor| (cursor.topic_name, cursor.partition_index));
    let (mut response, nodes) = (DescribeTopicPartitionsResponse::default(), session.nodes());
    for name in names.range(from_topic.clone()..) {
        let from = if *name == from_topic { from_partition } else { 0 };
        if left == 0 {
            let topic_name = Cow::Owned(name.to_string());
            response.next_cursor = Some(Cursor { topic_name, partition_index: from, ..Default::default() });
            break;
        }
        // One partition more than fits shows whether another page follows.
        let mut topic = find(session, name, false, from..from.saturating_add(left + 1));
        // The topic was deleted after it was listed.
        if is_for_all && topic.error_code != 0 {
            continue;
        }
        let next = topic.partitions.get(left as usize).map(|next| next.partition_index);
        topic.partitions.truncate(left as usize);
        let partitions: Vec<_> = topic.partitions.into_iter().map(|partition| described(partition, &nodes)).collect();
        left -= partitions.len() as i32;
        response.topics.push(DescribeTopicPartitionsResponseTopic {
            topic_authorized_operations: of_topic(session, true, topic.error_code, topic.name.as_deref()),
            error_code: topic.error_code,
            name: topic.name,
            topic_id: topic.topic_id,
            partitions,
            ..Default::default()
        });
        if let Some(next) = next {
            let topic_name = Cow::Owned(name.to_string());
            response.next_cursor = Some(Cursor { topic_name, partition_index: next, ..Default::default() });
            break;
        }
    }
    Some(response)
}

/// Converts a partition's metadata for DescribeTopicPartitions, in which a missing leader is not an error.
fn described(
    mut partition: MetadataResponsePartition<'_>,
    nodes: &[Node],
) -> DescribeTopicPartitionsResponsePartition<'static> {
    mark_offline(&mut partition, nodes, i16::MAX);
    DescribeTopicPartitionsResponsePartition {
        offline_replicas: partition.offline_replicas,
        partition_index: partition.partition_index,
        leader_id: partition.leader_id,
        leader_epoch: partition.leader_epoch,
        replica_nodes: partition.replica_nodes,
        isr_nodes: partition.isr_nodes,
        // Java's admin client fails on null.
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::common::config::{Start, TopicConfig};
    use crate::kafka::context::testing::run;
    use crate::platform::fs::Simulated;
    use crate::wire::protocol::messages::metadata::TopicRequest;

    fn broker(topics: &[(&str, u32)]) -> Broker {
        let broker = Broker::in_memory().unwrap();
        for (name, partitions) in topics {
            broker.topic(name).partitions(*partitions).segment_bytes(64 << 10).create().unwrap();
        }
        broker
    }

    fn named(name: &str) -> MetadataRequestTopic<'_> {
        MetadataRequestTopic { name: Some(name.into()), ..Default::default() }
    }

    fn ask(broker: &Broker, topics: Option<Vec<MetadataRequestTopic<'_>>>, version: i16) -> MetadataResponse<'static> {
        let request = MetadataRequest { topics, ..Default::default() };
        run(metadata(&RequestContext::for_test(broker), request, version)).unwrap()
    }

    fn names(response: &MetadataResponse<'_>) -> Vec<String> {
        response.topics.iter().map(|topic| topic.name.as_deref().unwrap_or_default().into()).collect()
    }

    #[test]
    fn empty_topic_list_means_all_only_in_version_0() {
        let broker = broker(&[("a", 1), ("b", 1)]);
        // Creates an internal topic, which must not be listed.
        broker.consumer("g", Start::Earliest).topics(["a"]).build().unwrap();
        assert!(broker.topics().expect("known").len() > 2);
        assert_eq!(names(&ask(&broker, Some(Vec::new()), 0)), ["a", "b"]);
        assert_eq!(names(&ask(&broker, Some(Vec::new()), 1)), [""; 0]);
        assert_eq!(names(&ask(&broker, None, 13)), ["a", "b"]);
    }

    #[test]
    fn duplicate_topics_are_reported_once() {
        let broker = broker(&[("wide", 100)]);
        let id = MetadataRequestTopic {
            topic_id: broker.topic("wide").open().unwrap().id().0.to_be_bytes(),
            name: None,
            ..Default::default()
        };
        let response = ask(&broker, Some(vec![named("wide"), id.clone(), named("wide"), id]), 13);
        assert_eq!(names(&response), ["wide"]);
        let partitions = &response.topics[0].partitions;
        assert!((0..100).eq(partitions.iter().map(|partition| partition.partition_index)));
        assert!(partitions.iter().all(|partition| partition.leader_id == response.brokers[0].node_id));
    }

    #[test]
    fn unknown_topic_is_reported_and_not_created() {
        let broker = broker(&[]);
        let unknown = MetadataRequestTopic { topic_id: [7; 16], name: None, ..Default::default() };
        let response = ask(&broker, Some(vec![named("orders"), named("or/ders"), named("__acls")]), 12);
        let listed: Vec<_> = response.topics.iter().map(|topic| (topic.error_code, topic.name.as_deref())).collect();
        assert_eq!(listed, [(3, Some("orders")), (17, Some("or/ders")), (17, Some("__acls"))]);
        let by_id = ask(&broker, Some(vec![unknown]), 12).topics.remove(0);
        assert_eq!((by_id.error_code, by_id.name, by_id.topic_id), (100, None, [7; 16]));
        assert!(broker.topics().expect("known").is_empty());
    }

    #[test]
    fn colliding_topic_is_not_auto_created() {
        let broker = Broker::builder().in_memory().create_topics_on_demand(TopicConfig::default()).open().unwrap();
        let response = ask(&broker, Some(vec![named("a.b"), named("a_b")]), 12);
        assert_eq!(response.topics.iter().map(|topic| topic.error_code).collect::<Vec<_>>(), [0, 3]);
    }

    #[test]
    fn auto_created_topic_appears_in_first_response() {
        let builder = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0);
        let config = TopicConfig { partitions: 3, ..TopicConfig::default() };
        let broker = builder.create_topics_on_demand(config).open().unwrap();
        let response = ask(&broker, Some(vec![named("orders"), named("or/ders")]), 4);
        assert_eq!((response.topics[0].error_code, response.topics[0].partitions.len()), (0, 3));
        assert_eq!(response.topics[1].error_code, 17);
        assert_eq!(broker.topics().expect("known").len(), 1);
    }

    #[test]
    fn pagination_returns_all_partitions_in_order() {
        let topics = [("a", 5), ("b", 1), ("c", 7), ("d", 2)];
        let broker = broker(&topics);
        let all = topics.iter().flat_map(|(name, count)| (0..*count as i32).map(|index| (name.to_string(), index)));
        let all: Vec<_> = all.collect();
        for limit in 1..=16 {
            let (mut listed, mut cursor) = (Vec::new(), None);
            loop {
                let asked =
                    ["d", "a", "c", "b", "a"].map(|name| TopicRequest { name: name.into(), ..Default::default() });
                let request = DescribeTopicPartitionsRequest {
                    // An empty list selects all topics.
                    topics: if limit % 2 == 0 { asked.into() } else { Vec::new() },
                    response_partition_limit: limit,
                    cursor,
                    ..Default::default()
                };
                let page = run(describe_topic_partitions(&RequestContext::for_test(&broker), request, 0)).unwrap();
                let before = listed.len();
                for topic in &page.topics {
                    let name = topic.name.as_deref().unwrap();
                    listed
                        .extend(topic.partitions.iter().map(|partition| (name.to_string(), partition.partition_index)));
                    // Java's admin client fails on null.
                    assert!(topic.partitions.iter().all(|partition| partition.eligible_leader_replicas.is_some()));
                }
                assert!((1..=limit as usize).contains(&(listed.len() - before)), "a page of {}", listed.len() - before);
                cursor = page.next_cursor;
                if cursor.is_none() {
                    break;
                }
            }
            assert_eq!(listed, all, "{limit} a page");
        }
    }

    #[test]
    fn standalone_broker_is_only_node_without_controller_endpoint() {
        let session = RequestContext::for_test(&broker(&[]));
        let ask = |endpoint_type| {
            let request = DescribeClusterRequest { endpoint_type, ..Default::default() };
            run(describe_cluster(&session, request, 1)).unwrap()
        };
        let cluster = ask(1);
        assert_eq!((cluster.error_code, cluster.brokers.len(), &*cluster.brokers[0].host), (0, 1, "127.0.0.1"));
        assert_eq!(cluster.cluster_id, session.cluster_id());
        assert_eq!((ask(2).error_code, ask(3).error_code), (114, 115));
    }

    /// Every client fails on an API that is listed twice.
    #[test]
    fn api_versions_response_matches_api_table() {
        let session = RequestContext::for_test(&broker(&[]));
        let response = run(api_versions(&session, ApiVersionsRequest::default(), 2)).unwrap();
        let keys: SortedSet<i16> = response.api_keys.iter().map(|api| api.api_key).collect();
        assert_eq!((keys.len(), response.api_keys.len()), (APIS.len(), APIS.len()));
        assert!(response.api_keys.iter().all(|api| api.min_version <= api.max_version));
    }
}
