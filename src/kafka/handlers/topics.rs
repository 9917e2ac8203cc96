//! Handlers for CreateTopics, DeleteTopics and CreatePartitions.

use std::collections::HashSet;
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::topic::PARTITIONS_MAX_IN_CLUSTER;
use crate::common::config::{OpenMode, PARTITIONS_MAX, TopicConfig};
use crate::common::error::Error;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{TopicId, TopicName};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::handlers::configs;
use crate::kafka::handlers::configs::change::{Change, changed, repeated};
use crate::wire::protocol::api_error::{ApiError, denied, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::topics::{
    CreatableTopic, CreatableTopicResult, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreatePartitionsTopicResult, CreateTopicsRequest, CreateTopicsResponse, DeletableTopicResult, DeleteTopicState,
    DeleteTopicsRequest, DeleteTopicsResponse,
};

/// The name of Kafka's metadata log, which no topic may have.
const METADATA_LOG: &str = "__cluster_metadata";

/// Handles CreateTopics. Each topic succeeds or fails independently.
pub(crate) async fn create_topics(
    session: &RequestContext,
    request: CreateTopicsRequest<'_>,
    _version: i16,
) -> Option<CreateTopicsResponse<'static>> {
    let twice = repeated(request.topics.iter().map(|topic| topic.name.as_ref()));
    let mut seen = HashSet::new();
    let admit = |topic: &CreatableTopic<'_>| match topic.name.as_ref() {
        name if twice.contains(name) => Err(duplicate("topic name")),
        METADATA_LOG => Err(invalid_request(format!("The name {METADATA_LOG} is reserved for Kafka's metadata log."))),
        _ if session.caller().may(Operation::Create, &Resource::CLUSTER) => Ok(()),
        name => check(session, Operation::Create, &Resource::topic(name)).map_err(denied),
    };
    let wanted = request.topics.iter().filter(|topic| seen.insert(topic.name.as_ref()));
    let wanted: Vec<_> = wanted.map(|topic| (topic, admit(topic))).collect();
    let fits = check_total(session, wanted.iter().filter(|(_, admitted)| admitted.is_ok()).map(|(topic, _)| *topic));
    let mut topics = Vec::with_capacity(wanted.len());
    for (topic, admitted) in wanted {
        let made = if let Err(refused) = fits.clone().and(admitted) {
            Err(refused)
        } else {
            until_known(session, topic.replication_factor).await;
            session.blocking(|| create(session, topic, request.validate_only)).await
        };
        let name = topic.name.clone().into_owned().into();
        // `configs` is empty rather than null, even on errors, because Java's admin client fails on null.
        topics.push(match made {
            // Omit the settings if the client lacks the DescribeConfigs permission.
            Ok((id, _)) if !session.caller().may(Operation::DescribeConfigs, &Resource::topic(&*topic.name)) => {
                CreatableTopicResult {
                    name,
                    topic_id: id.0.to_be_bytes(),
                    topic_config_error_code: error_code::TOPIC_AUTHORIZATION_FAILED,
                    configs: Some(Vec::new()),
                    ..Default::default()
                }
            }
            Ok((id, config)) => CreatableTopicResult {
                name,
                topic_id: id.0.to_be_bytes(),
                num_partitions: i32::try_from(config.partitions).unwrap_or(i32::MAX),
                replication_factor: i16::try_from(session.replicas()).unwrap_or(i16::MAX),
                configs: Some(configs::created(&config)),
                ..Default::default()
            },
            Err(ApiError { code, message }) => CreatableTopicResult {
                name,
                error_code: code,
                error_message: Some(message.into()),
                configs: Some(Vec::new()),
                ..Default::default()
            },
        });
    }
    Some(CreateTopicsResponse { topics, ..Default::default() })
}

/// Returns the most partitions that a topic can have, and that one request can create.
fn partitions_max(session: &RequestContext) -> u32 {
    if session.cluster().is_some() { PARTITIONS_MAX_IN_CLUSTER } else { PARTITIONS_MAX }
}

/// Checks the number of partitions that a request creates in all.
fn check_total<'a>(
    session: &RequestContext,
    topics: impl Iterator<Item = &'a CreatableTopic<'a>>,
) -> Result<(), ApiError> {
    let default = session.registry().policy().topic_defaults.partitions;
    let count = |topic: &CreatableTopic<'_>| match topic.num_partitions {
        _ if !topic.assignments.is_empty() => topic.assignments.len() as u64,
        -1 => default.into(),
        count => u64::try_from(count).unwrap_or(0),
    };
    let (total, limit) = (topics.map(count).sum::<u64>(), partitions_max(session));
    if total <= u64::from(limit) {
        return Ok(());
    }
    let message = format!("One request can create 1 to {limit} partitions, not {total}.");
    Err(ApiError::new(error_code::POLICY_VIOLATION, message))
}

/// Creates one topic. If `is_trial` is set, only validates the request, and returns an ID that no topic has.
fn create(
    session: &RequestContext,
    wanted: &CreatableTopic<'_>,
    is_trial: bool,
) -> Result<(TopicId, TopicConfig), ApiError> {
    let (registry, context) = (session.registry(), session.registry().context());
    let name = TopicName::new_for_users(&wanted.name).map_err(Error::from)?;
    if context.meta.find(&name).is_some() {
        return Err(ApiError::new(error_code::TOPIC_ALREADY_EXISTS, format!("Topic '{name}' already exists.")));
    }
    if let Some(other) = context.meta.colliding(&name) {
        let message = format!("Topic '{name}' collides with existing topic: {other}");
        return Err(ApiError::new(error_code::INVALID_TOPIC_EXCEPTION, message));
    }
    // The last value of a setting counts.
    let mut changes = SortedMap::new();
    for config in &wanted.configs {
        let null = || format!("Null value not supported for topic configs: {:.100}", config.name);
        let value = config.value.as_deref().ok_or_else(|| ApiError::new(error_code::INVALID_CONFIG, null()))?;
        changes.insert(&*config.name, Change::set(&config.name, value));
    }
    let default = &registry.policy().topic_defaults;
    let mut config = changed(default, &Vec::from_iter(changes.into_values()), default)?;
    config.partitions = partitions(session, wanted, default.partitions)?;
    if is_trial {
        return Ok((config.id_from((u128::from(context.fs.random()) << 64) | u128::from(context.fs.random())), config));
    }
    let topic = registry.topic(&name, OpenMode::Create, &config)?;
    let asked = wanted.assignments.first().map_or(wanted.replication_factor.max(0) as usize, |it| it.broker_ids.len());
    let is_required = asked > 1 && !session.limits().any_replication_factor;
    if let Some(cluster) = session.cluster().filter(|_| is_required) {
        cluster.set_replicas(Some(topic.id()), asked as u32)?;
    }
    Ok((topic.id(), config))
}

/// Waits up to half a second until this node knows of at least `nodes` cluster nodes. A client may learn of a newly
/// joined node first, and request a replication factor that counts on it.
async fn until_known(session: &RequestContext, nodes: i16) {
    const PAUSE: Duration = Duration::from_millis(20);
    const PAUSES: u32 = 25;
    for _ in 0..PAUSES {
        if session.cluster().is_none() || usize::try_from(nodes).ok().is_none_or(|nodes| nodes <= session.nodes().len())
        {
            return;
        }
        session.sleep(PAUSE).await;
    }
}

/// Returns the partition count for a topic in a CreateTopics request, or `default` if the request says -1. Also
/// validates the topic's replication factor or manual replica assignment.
fn partitions(session: &RequestContext, wanted: &CreatableTopic<'_>, default: u32) -> Result<u32, ApiError> {
    if !wanted.assignments.is_empty() {
        return assigned(session, wanted);
    }
    if wanted.replication_factor < -1 || wanted.replication_factor == 0 {
        let message = "The replication factor must be positive, or -1 for the default.";
        return Err(ApiError::new(error_code::INVALID_REPLICATION_FACTOR, message));
    }
    let count = if wanted.num_partitions == -1 { default } else { check_count(session, wanted.num_partitions)? };
    check_replicas(session, wanted.replication_factor).map(|()| count)
}

fn check_count(session: &RequestContext, count: i32) -> Result<u32, ApiError> {
    let limit = partitions_max(session);
    let allowed = u32::try_from(count).ok().filter(|count| (1..=limit).contains(count));
    let message = || format!("A topic has 1 to {limit} partitions, not {count}.");
    allowed.ok_or_else(|| ApiError::new(error_code::INVALID_PARTITIONS, message()))
}

/// Checks a requested replication factor. Every topic gets the cluster's replica count, so any factor up to that count
/// is accepted.
///
/// A higher factor is rejected unless the listener is configured to accept it. That option exists because many tools
/// request 3 by default.
fn check_replicas(session: &RequestContext, factor: i16) -> Result<(), ApiError> {
    let (nodes, replicas) = (session.nodes().len(), session.replicas());
    let message = match factor {
        -1 | 1 => return Ok(()),
        _ if session.limits().any_replication_factor || factor.unsigned_abs() as usize <= replicas => return Ok(()),
        _ if replicas < nodes => format!("This cluster keeps {replicas} replicas of each partition, not {factor}."),
        _ => format!(
            "Unable to replicate the partition {factor} time(s): The target replication factor of {factor} cannot be \
             reached because only {nodes} broker(s) are registered."
        ),
    };
    Err(ApiError::new(error_code::INVALID_REPLICATION_FACTOR, message))
}

/// Validates a manual replica assignment, and returns its partition count.
fn assigned(session: &RequestContext, wanted: &CreatableTopic<'_>) -> Result<u32, ApiError> {
    let invalid = |message: String| Err(ApiError::new(error_code::INVALID_REPLICA_ASSIGNMENT, message));
    for (what, number) in
        [("numPartitions", wanted.num_partitions), ("replicationFactor", i32::from(wanted.replication_factor))]
    {
        if number != -1 {
            let message = format!("A manual partition assignment was specified, but {what} was not set to -1.");
            return Err(ApiError::new(error_code::INVALID_REQUEST, message));
        }
    }
    let mut numbers: Vec<i32> = wanted.assignments.iter().map(|partition| partition.partition_index).collect();
    numbers.compact_sort();
    if !(0..).zip(&numbers).all(|(place, number)| place == *number) {
        return invalid("Partitions should be a consecutive 0-based integer sequence".into());
    }
    check_assignments(session, wanted.assignments.iter().map(|partition| &partition.broker_ids[..]))?;
    check_count(session, i32::try_from(numbers.len()).unwrap_or(i32::MAX))
}

/// Validates the replica lists of a manual assignment. The cluster places the partitions itself, whatever they say.
fn check_assignments<'a>(session: &RequestContext, lists: impl Iterator<Item = &'a [i32]>) -> Result<(), ApiError> {
    let known: HashSet<i32> = session.nodes().iter().map(|node| node.id).collect();
    let mut first_len = None;
    for brokers in lists {
        let is_excused = session.limits().any_replication_factor && brokers.iter().any(|id| known.contains(id));
        let problem = if brokers.is_empty() {
            "an empty replica list".into()
        } else if let Some(id) = brokers.iter().find(|id| !is_excused && !known.contains(id)) {
            format!("broker {id}, but no such broker is registered")
        } else if let Some(id) = repeated(brokers.iter()).into_iter().min() {
            format!("the broker {id} more than once")
        } else if !is_excused && brokers.len() > session.replicas() {
            format!("{} replicas, but this cluster keeps {} of each partition", brokers.len(), session.replicas())
        } else if *first_len.get_or_insert(brokers.len()) != brokers.len() {
            "partitions with different numbers of replicas".into()
        } else {
            continue;
        };
        let message = format!("The manual partition assignment includes {problem}.");
        return Err(ApiError::new(error_code::INVALID_REPLICA_ASSIGNMENT, message));
    }
    Ok(())
}

/// Handles DeleteTopics, which names topics by name or, from version 6, also by ID.
pub(crate) async fn delete_topics(
    session: &RequestContext,
    request: DeleteTopicsRequest<'_>,
    _version: i16,
) -> Option<DeleteTopicsResponse<'static>> {
    let by_name = |name| DeleteTopicState { name: Some(name), ..Default::default() };
    // Depending on the version, one of the two lists is empty.
    let wanted: Vec<_> = request.topics.into_iter().chain(request.topic_names.into_iter().map(by_name)).collect();
    let twice = repeated(wanted.iter().map(identity));
    let mut seen = HashSet::new();
    let mut responses: Vec<DeletableTopicResult<'static>> = Vec::with_capacity(wanted.len());
    let mut targets = Vec::new();
    for topic in wanted.iter().filter(|topic| seen.insert(identity(topic))) {
        let mut name = topic.name.as_ref().map(ToString::to_string);
        let found = match twice.contains(&identity(topic)) {
            true => Err(duplicate(if name.is_some() { "topic name" } else { "topic id" })),
            false => find_deletable(session, &mut name, TopicId(u128::from_be_bytes(topic.topic_id))),
        };
        match found {
            Ok((name, id)) => targets.push((name, id, topic.name.is_some())),
            Err(refused) => responses.push(deleted(name, topic.topic_id, Err(refused))),
        }
    }
    // A topic that the request gives both by name and by ID is not deleted, and gets one result.
    let twice = repeated(targets.iter().map(|(_, id, _)| *id));
    for (name, id, is_by_name) in targets {
        let done = match (twice.contains(&id), is_by_name) {
            (true, false) => continue,
            (true, true) => Err(invalid_request("The request also gives this topic by its ID.")),
            (false, _) => session.blocking(|| delete(session, &name, id)).await,
        };
        responses.push(deleted(Some(name.to_string()), id.0.to_be_bytes(), done));
    }
    Some(DeleteTopicsResponse { responses, ..Default::default() })
}

fn deleted(name: Option<String>, topic_id: [u8; 16], done: Result<(), ApiError>) -> DeletableTopicResult<'static> {
    let (error_code, error_message) = outcome(done);
    DeletableTopicResult { name: name.map(Into::into), topic_id, error_code, error_message, ..Default::default() }
}

/// Returns the name and ID by which a DeleteTopics request identifies a topic.
fn identity<'a>(topic: &'a DeleteTopicState<'_>) -> (Option<&'a str>, [u8; 16]) {
    (topic.name.as_deref(), topic.topic_id)
}

/// Finds the topic that a request gives by `name` or by `id`, and checks that the client may delete it. Fills in `name`
/// if the client may know it.
fn find_deletable(
    session: &RequestContext,
    name: &mut Option<String>,
    id: TopicId,
) -> Result<(TopicName, TopicId), ApiError> {
    let may = |operation, name: &str| match session.caller().may(Operation::Delete, &Resource::CLUSTER) {
        true => Ok(()),
        false => check(session, operation, &Resource::topic(name)).map_err(denied),
    };
    let (topic, id) = match (name.as_deref(), id) {
        (Some(name), TopicId(0)) => {
            // Authorize before the lookup, so that the error does not reveal whether the topic exists.
            may(Operation::Describe, name)?;
            find(session, name)?
        }
        (Some(_), _) => return Err(invalid_request("You may not specify both topic name and topic id.")),
        (None, TopicId(0)) => return Err(invalid_request("Neither topic name nor id were specified.")),
        (None, id) => {
            let topic = session.name_of(id).map_err(|_| unknown_id())?;
            *name = may(Operation::Describe, topic.as_str()).ok().map(|()| topic.to_string());
            (topic, id)
        }
    };
    may(Operation::Delete, topic.as_str())?;
    Ok((TopicName::new_for_users(topic.as_str()).map_err(Error::from)?, id))
}

/// Looks up a topic. As in Kafka, an invalid name is only an unknown one here.
fn find(session: &RequestContext, name: &str) -> Result<(TopicName, TopicId), ApiError> {
    let meta = &session.registry().context().meta;
    let found = TopicName::new(name).ok().and_then(|name| meta.find(&name).map(|entry| (name, entry.id)));
    let message = "This server does not host this topic-partition.";
    found.ok_or_else(|| ApiError::new(error_code::UNKNOWN_TOPIC_OR_PARTITION, message))
}

fn unknown_id() -> ApiError {
    ApiError::new(error_code::UNKNOWN_TOPIC_ID, "This server does not host this topic ID.")
}

fn delete(session: &RequestContext, name: &TopicName, id: TopicId) -> Result<(), ApiError> {
    // The name may have passed to a new topic while the request's earlier topics were deleted.
    if find(session, name.as_str())?.1 != id {
        return Err(unknown_id());
    }
    Ok(session.registry().delete(name)?)
}

/// Handles CreatePartitions, which increases a topic's partition count.
pub(crate) async fn create_partitions(
    session: &RequestContext,
    request: CreatePartitionsRequest<'_>,
    _version: i16,
) -> Option<CreatePartitionsResponse<'static>> {
    let twice = repeated(request.topics.iter().map(|topic| topic.name.as_ref()));
    let mut seen = HashSet::new();
    let mut results = Vec::with_capacity(request.topics.len());
    for topic in request.topics.iter().filter(|topic| seen.insert(topic.name.as_ref())) {
        let grown = if twice.contains(topic.name.as_ref()) {
            Err(duplicate("topic name"))
        } else {
            session.blocking(|| grow(session, topic, request.validate_only)).await
        };
        let (error_code, error_message) = outcome(grown);
        let name = topic.name.clone().into_owned().into();
        results.push(CreatePartitionsTopicResult { name, error_code, error_message, ..Default::default() });
    }
    Some(CreatePartitionsResponse { results, ..Default::default() })
}

fn grow(session: &RequestContext, wanted: &CreatePartitionsTopic<'_>, is_trial: bool) -> Result<(), ApiError> {
    check(session, Operation::Alter, &Resource::topic(&*wanted.name)).map_err(denied)?;
    let topic = session.topic(find(session, &wanted.name)?.0.as_str())?;
    let has = topic.known_config().partitions;
    let invalid = |message| Err(ApiError::new(error_code::INVALID_PARTITIONS, message));
    let count = check_count(session, wanted.count)?;
    if count == has {
        return invalid(format!("Topic already has {has} partition(s)."));
    }
    if count < has {
        let name = topic.name();
        return invalid(format!(
            "The topic {name} currently has {has} partition(s); {count} would not be an increase."
        ));
    }
    if let Some(assignments) = &wanted.assignments {
        let (more, given) = (count - has, assignments.len());
        if given != more as usize {
            let message = format!(
                "Attempted to add {more} additional partition(s), but only {given} assignment(s) were specified."
            );
            return Err(ApiError::new(error_code::INVALID_REPLICA_ASSIGNMENT, message));
        }
        check_assignments(session, assignments.iter().map(|partition| &partition.broker_ids[..]))?;
    }
    if !is_trial {
        topic.alter(|config| config.partitions = config.partitions.max(count))?;
    }
    Ok(())
}

fn invalid_request(message: impl Into<String>) -> ApiError {
    ApiError::new(error_code::INVALID_REQUEST, message)
}

fn duplicate(what: &str) -> ApiError {
    invalid_request(format!("Duplicate {what}."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::borrow::Cow;

    use crate::broker::Broker;
    use crate::broker::auth::acl::Acl;
    use crate::broker::auth::principal::Principal;
    use crate::kafka::context::settings::Limits;
    use crate::kafka::context::testing::run;
    use crate::wire::protocol::messages::topics::{
        CreatableReplicaAssignment, CreatableTopicConfig, CreatePartitionsAssignment,
    };

    fn wanted(name: &'static str) -> CreatableTopic<'static> {
        CreatableTopic { name: name.into(), num_partitions: 1, replication_factor: 1, ..Default::default() }
    }

    fn make(session: &RequestContext, topics: Vec<CreatableTopic<'_>>) -> Vec<CreatableTopicResult<'static>> {
        let request = CreateTopicsRequest { topics, ..Default::default() };
        run(create_topics(session, request, 7)).expect("an answer").topics
    }

    fn make_one(session: &RequestContext, topic: CreatableTopic<'_>) -> CreatableTopicResult<'static> {
        make(session, vec![topic]).remove(0)
    }

    fn with(mut topic: CreatableTopic<'static>, name: &'static str, value: &'static str) -> CreatableTopic<'static> {
        let config = CreatableTopicConfig { name: name.into(), value: Some(value.into()), ..Default::default() };
        topic.configs.push(config);
        topic
    }

    fn delete_all(session: &RequestContext, topics: Vec<DeleteTopicState<'_>>) -> Vec<(i16, Option<String>)> {
        let request = DeleteTopicsRequest { topics, ..Default::default() };
        let responses = run(delete_topics(session, request, 6)).expect("an answer").responses;
        responses.into_iter().map(|topic| (topic.error_code, topic.name.map(Cow::into_owned))).collect()
    }

    #[test]
    fn created_topic_matches_request_and_response() {
        let broker = Broker::in_memory().unwrap();
        let session = RequestContext::for_test(&broker);
        let orders = CreatableTopic { num_partitions: 3, ..with(wanted("orders"), "retention.ms", "60000") };
        let made = make_one(&session, orders);
        let topic = broker.topic("orders").open().unwrap();
        assert_eq!((made.error_code, made.num_partitions, made.replication_factor), (0, 3, 1));
        assert_eq!(made.topic_id, topic.id().0.to_be_bytes());
        assert_eq!(topic.config().expect("known").retention.age, Some(std::time::Duration::from_secs(60)));
        let returned = made.configs.expect("never null");
        let retention = returned.iter().find(|config| config.name == "retention.ms").expect("it is told");
        assert_eq!((retention.value.as_deref(), retention.config_source), (Some("60000"), 1));
    }

    #[test]
    fn invalid_topic_gets_kafka_code_and_empty_configs() {
        let session = RequestContext::for_test(&Broker::in_memory().unwrap());
        assert_eq!(make_one(&session, wanted("is.there")).error_code, 0);
        let null = CreatableTopicConfig { name: "retention.ms".into(), value: None, ..Default::default() };
        let cases = [
            (wanted("is.there"), error_code::TOPIC_ALREADY_EXISTS),
            (wanted("no/name"), error_code::INVALID_TOPIC_EXCEPTION),
            (wanted("__headwater_own"), error_code::INVALID_TOPIC_EXCEPTION),
            (CreatableTopic { num_partitions: 0, ..wanted("a") }, error_code::INVALID_PARTITIONS),
            (CreatableTopic { num_partitions: 100_001, ..wanted("a") }, error_code::POLICY_VIOLATION),
            (
                CreatableTopic { num_partitions: 0, replication_factor: 3, ..wanted("a") },
                error_code::INVALID_PARTITIONS,
            ),
            (CreatableTopic { num_partitions: 0, ..with(wanted("a"), "flush.ms", "x") }, error_code::INVALID_CONFIG),
            (CreatableTopic { configs: vec![null], ..wanted("a") }, error_code::INVALID_CONFIG),
            (wanted("is_there"), error_code::INVALID_TOPIC_EXCEPTION),
            (wanted("__cluster_metadata"), error_code::INVALID_REQUEST),
            (CreatableTopic { replication_factor: 0, ..wanted("a") }, error_code::INVALID_REPLICATION_FACTOR),
            (CreatableTopic { replication_factor: 3, ..wanted("a") }, error_code::INVALID_REPLICATION_FACTOR),
            (with(wanted("a"), "no.such.setting", "1"), error_code::INVALID_CONFIG),
            (with(wanted("a"), "partitions", "7"), error_code::INVALID_CONFIG),
            (with(wanted("a"), "retention.ms", "soon"), error_code::INVALID_CONFIG),
            (with(wanted("a"), "segment.bytes", "18446744073709551615"), error_code::INVALID_CONFIG),
            (with(wanted("a"), "message.timestamp.type", "logappendtime"), error_code::INVALID_CONFIG),
        ];
        for (topic, code) in cases {
            let refused = make_one(&session, topic.clone());
            assert_eq!(refused.error_code, code, "{topic:?}");
            assert!(refused.error_message.is_some_and(|message| !message.is_empty()), "{topic:?}");
            // Java's admin client throws on null.
            assert_eq!(refused.configs, Some(Vec::new()), "{topic:?}");
        }
        assert_eq!(session.registry().names().len(), 1, "nothing else was made");
    }

    #[test]
    fn excess_replication_factor_is_accepted_when_configured() {
        let limits = Limits { any_replication_factor: true, ..Limits::default() };
        let session = RequestContext::with_limits(&Broker::in_memory().unwrap(), limits);
        let made = make_one(&session, CreatableTopic { replication_factor: 3, ..wanted("a") });
        assert_eq!((made.error_code, made.replication_factor), (0, 1));
        let refused = make_one(&session, CreatableTopic { replication_factor: 0, ..wanted("b") });
        assert_eq!(refused.error_code, error_code::INVALID_REPLICATION_FACTOR);
    }

    #[test]
    fn validate_only_and_duplicate_names_create_nothing() {
        let session = RequestContext::for_test(&Broker::in_memory().unwrap());
        let request = CreateTopicsRequest { topics: vec![wanted("a")], validate_only: true, ..Default::default() };
        let tried = run(create_topics(&session, request, 7)).expect("an answer").topics.remove(0);
        assert!(tried.error_code == 0 && tried.topic_id != [0; 16], "{tried:?}");
        let made = make(&session, vec![wanted("b"), wanted("c"), wanted("b")]);
        let codes: Vec<_> = made.iter().map(|topic| (topic.name.as_ref(), topic.error_code)).collect();
        assert_eq!(codes, [("b", error_code::INVALID_REQUEST), ("c", 0)]);
        assert_eq!(session.registry().names().len(), 1);
    }

    #[test]
    fn manual_assignment_accepts_only_this_broker() {
        let session = RequestContext::for_test(&Broker::in_memory().unwrap());
        let assigned = |name, partitions: &[(i32, i32)]| CreatableTopic {
            name,
            num_partitions: -1,
            replication_factor: -1,
            assignments: partitions
                .iter()
                .map(|(partition_index, broker)| CreatableReplicaAssignment {
                    partition_index: *partition_index,
                    broker_ids: vec![*broker],
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let made = make_one(&session, assigned("a".into(), &[(1, 0), (0, 0)]));
        assert_eq!((made.error_code, made.num_partitions), (0, 2));
        for strange in [&[(0, 1)][..], &[(0, 0), (2, 0)], &[(0, 0), (0, 0)]] {
            let refused = make_one(&session, assigned("b".into(), strange));
            assert_eq!(refused.error_code, error_code::INVALID_REPLICA_ASSIGNMENT, "{strange:?}");
        }
        let mut doubled = assigned("b".into(), &[(0, 0)]);
        doubled.assignments[0].broker_ids.push(0);
        assert!(make_one(&session, doubled).error_message.is_some_and(|message| message.contains("more than once")));
        let both = CreatableTopic { num_partitions: 1, ..assigned("b".into(), &[(0, 0)]) };
        assert_eq!(make_one(&session, both).error_code, error_code::INVALID_REQUEST);
    }

    #[test]
    fn topic_deletes_by_name_or_id_and_recreates_with_new_id() {
        let session = RequestContext::for_test(&Broker::in_memory().unwrap());
        let by_name = |name| DeleteTopicState { name: Some(Cow::Borrowed(name)), ..Default::default() };
        let by_id = |topic_id| DeleteTopicState { topic_id, ..Default::default() };
        let first = make_one(&session, wanted("a")).topic_id;
        assert_eq!(delete_all(&session, vec![by_name("a")]), [(0, Some("a".into()))]);
        let second = make_one(&session, wanted("a")).topic_id;
        assert!(first != second && first != [0; 16], "{first:?} {second:?}");
        assert_eq!(delete_all(&session, vec![by_id(first)]), [(error_code::UNKNOWN_TOPIC_ID, None)]);
        assert_eq!(delete_all(&session, vec![by_id(second)]), [(0, Some("a".into()))]);

        let gone = delete_all(&session, vec![by_name("a"), by_name("b"), by_name("b"), by_id([0; 16])]);
        let unknown = (error_code::UNKNOWN_TOPIC_OR_PARTITION, Some("a".into()));
        let twice = (error_code::INVALID_REQUEST, Some("b".into()));
        assert_eq!(gone, [unknown, twice, (error_code::INVALID_REQUEST, None)]);

        let old = make_one(&session, wanted("old")).topic_id;
        let refused = delete_all(&session, vec![by_name("no/name"), by_id(old), by_name("old")]);
        let unknown = (error_code::UNKNOWN_TOPIC_OR_PARTITION, Some("no/name".into()));
        assert_eq!(refused, [unknown, (error_code::INVALID_REQUEST, Some("old".into()))]);
        let request = DeleteTopicsRequest { topic_names: vec!["old".into()], ..Default::default() };
        let deleted = run(delete_topics(&session, request, 1)).expect("an answer").responses;
        assert_eq!((deleted[0].name.as_deref(), deleted[0].error_code), (Some("old"), 0));
    }

    /// The expected results follow `ControllerApis.deleteTopics`.
    #[test]
    fn deletion_reveals_only_what_the_client_may_describe() {
        let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
        let [seen, hidden] = ["seen", "hidden"].map(|name| broker.topic(name).create().unwrap().id().0.to_be_bytes());
        let allow = |operation, resource| broker.acls().add([Acl::allow(Principal::anonymous(), operation, resource)]);
        allow(Operation::Describe, Resource::topic("seen")).unwrap();
        allow(Operation::Describe, Resource::topic("missing")).unwrap();
        let session = RequestContext::for_test(&broker);
        let by_name = |name| DeleteTopicState { name: Some(Cow::Borrowed(name)), ..Default::default() };
        let by_id = |topic_id| DeleteTopicState { topic_id, ..Default::default() };
        let results = delete_all(&session, vec![by_id(seen), by_id(hidden), by_name("missing"), by_name("other")]);
        let named = |code, name: &str| (code, Some(name.to_owned()));
        assert_eq!(results, [named(29, "seen"), (29, None), named(3, "missing"), named(29, "other")]);
        allow(Operation::Delete, Resource::CLUSTER).unwrap();
        assert_eq!(delete_all(&session, vec![by_id(hidden)]), [named(0, "hidden")]);
    }

    #[test]
    fn partition_count_grows_but_never_shrinks() {
        let session = RequestContext::for_test(&Broker::in_memory().unwrap());
        make_one(&session, wanted("a"));
        let grow = |name: &'static str, count, assignments, validate_only| {
            let topic = CreatePartitionsTopic { name: name.into(), count, assignments, ..Default::default() };
            let request = CreatePartitionsRequest { topics: vec![topic], validate_only, ..Default::default() };
            let grown = run(create_partitions(&session, request, 3)).expect("an answer").results.remove(0);
            (grown.error_code, session.topic("a").unwrap().config().expect("known").partitions)
        };
        let on = |brokers: &[i32]| {
            let one = |broker: &i32| CreatePartitionsAssignment { broker_ids: vec![*broker], ..Default::default() };
            Some(brokers.iter().map(one).collect())
        };
        assert_eq!(grow("a", 3, None, true), (0, 1));
        assert_eq!(grow("a", 3, None, false), (0, 3));
        assert_eq!(grow("a", 3, None, false), (error_code::INVALID_PARTITIONS, 3));
        assert_eq!(grow("a", 2, None, false), (error_code::INVALID_PARTITIONS, 3));
        assert_eq!(grow("a", -1, None, false), (error_code::INVALID_PARTITIONS, 3));
        assert_eq!(grow("b", 2, None, false), (error_code::UNKNOWN_TOPIC_OR_PARTITION, 3));
        assert_eq!(grow("a", 5, on(&[0]), false), (error_code::INVALID_REPLICA_ASSIGNMENT, 3));
        assert_eq!(grow("a", 5, on(&[0, 1]), false), (error_code::INVALID_REPLICA_ASSIGNMENT, 3));
        assert_eq!(grow("a", 5, on(&[0, 0]), false), (0, 5));
    }
}
