//! Handlers for DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.
//!
//! Setting names, parsing and limits come from [`TopicConfig`]. This module adds the Kafka-specific parts: the values
//! for "no limit", the type of each setting, and the Kafka settings that are accepted but have no effect.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::registry::Registry;
use crate::common::config::{SEGMENT_BYTES_MIN, TopicConfig};
use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::handlers::api_error::{ApiError, denied, outcome};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, DescribeConfigsRequest,
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use crate::kafka::protocol::messages::topics::CreatableTopicConfigs;

/// Kafka's codes for the resource types in config requests, such as DescribeConfigs.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

/// Kafka's codes for the source of a config value.
const SET_FOR_THE_TOPIC: i8 = 1;
const SET_AT_START: i8 = 4;
const DEFAULT: i8 = 5;

/// Kafka's codes for the operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The type of a setting, with Kafka's wire code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Boolean = 1,
    Text = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

impl Kind {
    /// Returns whether `text` is a valid value of this type.
    fn allows(self, text: &str) -> bool {
        match self {
            Self::Boolean => matches!(text, "true" | "false"),
            Self::Int | Self::Long => text.parse::<i64>().is_ok(),
            Self::Double => text.parse::<f64>().is_ok(),
            Self::Text | Self::List => true,
        }
    }
}

/// A Kafka topic setting that has no effect on this broker. It is accepted because clients and test suites routinely
/// send it. DescribeConfigs always reports one fixed value for it.
struct IgnoredConfig {
    name: &'static str,
    kind: Kind,
    value: &'static str,
    /// Whether this ignored topic setting accepts only its fixed `value`. Accepting another value would imply a feature
    /// that is not implemented.
    is_only_value: bool,
    why: &'static str,
}

const fn ignored(name: &'static str, kind: Kind, value: &'static str, why: &'static str) -> IgnoredConfig {
    IgnoredConfig { name, kind, value, is_only_value: false, why }
}

const fn only(name: &'static str, kind: Kind, value: &'static str, why: &'static str) -> IgnoredConfig {
    IgnoredConfig { name, kind, value, is_only_value: true, why }
}

/// Kafka's value for "no limit" in some settings. Other settings use -1.
const LONG_MAX: &str = "9223372036854775807";

const IGNORED_CONFIGS: [IgnoredConfig; 21] = [
    ignored("compression.type", Kind::Text, "producer", "Batches are stored as the producer compressed them."),
    ignored("compression.gzip.level", Kind::Int, "-1", "Batches are stored as the producer compressed them."),
    ignored("compression.lz4.level", Kind::Int, "9", "Batches are stored as the producer compressed them."),
    ignored("compression.zstd.level", Kind::Int, "3", "Batches are stored as the producer compressed them."),
    ignored("min.insync.replicas", Kind::Int, "1", "A cluster commits every write on a quorum of replicas."),
    ignored("unclean.leader.election.enable", Kind::Boolean, "false", "A leader must have all committed data."),
    ignored("leader.replication.throttled.replicas", Kind::List, "", "Replication is not throttled per topic."),
    ignored("follower.replication.throttled.replicas", Kind::List, "", "Replication is not throttled per topic."),
    ignored("index.interval.bytes", Kind::Int, "4096", "Indexes are managed automatically."),
    ignored("segment.index.bytes", Kind::Int, "10485760", "Indexes are managed automatically."),
    ignored("segment.jitter.ms", Kind::Long, "0", "Segments roll without jitter."),
    ignored("preallocate", Kind::Boolean, "true", "Segments are always preallocated."),
    ignored("file.delete.delay.ms", Kind::Long, "0", "Segment files are deleted without a delay."),
    ignored("message.format.version", Kind::Text, "3.0-IV1", "Only record format v2 is supported."),
    ignored("message.downconversion.enable", Kind::Boolean, "false", "Only record format v2 is supported."),
    only("message.timestamp.type", Kind::Text, "CreateTime", "Records keep the producer's timestamps."),
    only("remote.storage.enable", Kind::Boolean, "false", "Tiered storage is not supported."),
    ignored("remote.copy.disable", Kind::Boolean, "false", "Tiered storage is not supported."),
    ignored("remote.log.delete.on.disable", Kind::Boolean, "false", "Tiered storage is not supported."),
    ignored("local.retention.bytes", Kind::Long, "-2", "Tiered storage is not supported."),
    ignored("local.retention.ms", Kind::Long, "-2", "Tiered storage is not supported."),
];

/// Returns the value type, such as boolean, long or list, that DescribeConfigs reports for the topic setting `name`.
fn kind(name: &str) -> Kind {
    match name {
        "segment.bytes" | "max.message.bytes" | "disk.priority" => Kind::Int,
        "cleanup.policy" => Kind::List,
        "min.cleanable.dirty.ratio" => Kind::Double,
        "retention.consumed" | "atomic.batches" => Kind::Boolean,
        _ => Kind::Long,
    }
}

/// Returns a topic's settings with values in Kafka's notation. Omits the partition count, which is not a setting in
/// Kafka.
fn entries(config: &TopicConfig) -> impl Iterator<Item = (&'static str, String)> + use<> {
    let settings = config.entries().into_iter().filter(|(name, _)| *name != PARTITIONS);
    settings.map(|(name, value)| match (value.as_str(), name) {
        ("never", "flush.ms" | "flush.messages") => (name, LONG_MAX.into()),
        ("never", _) => (name, "-1".into()),
        _ => (name, value),
    })
}

/// Names of the topic settings that are limits and that [`TopicConfig::entries`] lists only when they are set. Kafka
/// describes "no limit" as [`LONG_MAX`].
const OPTIONAL_LIMITS: [&str; 4] = [
    "max.compaction.lag.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.after.max.ms",
    "message.timestamp.difference.max.ms",
];

/// Returns every topic setting with its default, including those that [`TopicConfig::entries`] omits while they are
/// unset.
fn defaults() -> impl Iterator<Item = (&'static str, String)> {
    let limits = OPTIONAL_LIMITS.map(|name| (name, LONG_MAX.to_string()));
    entries(&TopicConfig::default()).chain(limits).chain([(ATOMIC_BATCHES, false.to_string())])
}

const ATOMIC_BATCHES: &str = "atomic.batches";
const PARTITIONS: &str = "partitions";

/// A change to one topic setting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Set(String),
    /// Resets the setting to its default.
    Reset,
    /// Adds an item to a list setting.
    Append(String),
    /// Removes an item from a list setting.
    Subtract(String),
}

/// Returns the configuration that results from applying `changes` to `before`, after validating it.
///
/// Kafka allows smaller segments than this broker does. A `segment.bytes` below the minimum is raised to the minimum.
pub(crate) fn changed<'a>(
    before: &TopicConfig,
    changes: impl IntoIterator<Item = (&'a str, Change)>,
) -> Result<TopicConfig, ApiError> {
    let mut config = before.clone();
    for (name, change) in changes {
        change_one(&mut config, name, change)?;
    }
    config.segment_bytes = config.segment_bytes.max(SEGMENT_BYTES_MIN);
    config.check()?;
    Ok(config)
}

fn change_one(config: &mut TopicConfig, name: &str, change: Change) -> Result<(), ApiError> {
    let refuse = |message: String| Err(ApiError::new(error_code::INVALID_CONFIG, message));
    if let Some(idle) = IGNORED_CONFIGS.iter().find(|idle| idle.name == name) {
        return match change {
            Change::Set(value) if idle.is_only_value && value != idle.value => refuse(format!(
                "Invalid value {value} for configuration {name}: it can only be {}. {}",
                idle.value, idle.why
            )),
            Change::Set(value) if !idle.kind.allows(&value) => {
                refuse(format!("Invalid value {value} for configuration {name}: Not a value of type {:?}", idle.kind))
            }
            _ => Ok(()),
        };
    }
    let Some((_, default)) = defaults().find(|(known, _)| *known == name) else {
        return refuse(format!("Unknown topic config name: {name}"));
    };
    let value = match change {
        Change::Set(value) => value,
        Change::Reset => default,
        Change::Append(_) | Change::Subtract(_) if kind(name) != Kind::List => {
            return refuse(format!("Can't append to or subtract from {name}: its type is not LIST."));
        }
        Change::Append(more) => {
            let now = current(config, name);
            let more = more.split(',').filter(|more| !now.split(',').any(|has| has == *more));
            std::iter::once(now.as_str()).chain(more).collect::<Vec<_>>().join(",")
        }
        Change::Subtract(less) => {
            let now = current(config, name);
            now.split(',').filter(|has| !less.split(',').any(|less| less == *has)).collect::<Vec<_>>().join(",")
        }
    };
    match config.set(name, &value) {
        Ok(()) => Ok(()),
        Err(error) => refuse(format!("Invalid value {value} for configuration {name}: {error}")),
    }
}

fn current(config: &TopicConfig, name: &str) -> String {
    entries(config).find(|(entry, _)| *entry == name).map(|(_, value)| value).unwrap_or_default()
}

/// Returns a new topic's settings for the CreateTopics response.
pub(crate) fn created(config: &TopicConfig) -> Vec<CreatableTopicConfigs<'static>> {
    let told = |entry: DescribeConfigsResourceResult<'static>| CreatableTopicConfigs {
        name: entry.name,
        value: entry.value,
        read_only: entry.read_only,
        config_source: entry.config_source,
        ..Default::default()
    };
    topic_entries(config).map(told).collect()
}

/// Handles DescribeConfigs.
pub(crate) async fn describe_configs(
    session: &RequestContext,
    request: DescribeConfigsRequest<'_>,
    _version: i16,
) -> Option<DescribeConfigsResponse<'static>> {
    let results = request.resources.into_iter().map(|resource| {
        let name = resource.resource_name.into_owned();
        let allowed = check_allowed(session, Operation::DescribeConfigs, resource.resource_type, &name);
        let entries = allowed.and_then(|()| match resource.resource_type {
            TOPIC => topic_config(session.registry(), &name).map(|config| topic_entries(&config).collect()),
            BROKER => broker_entries(session, &name),
            other => Err(unsupported(other)),
        });
        let (entries, refused) = entries.map_or_else(|refused| (Vec::new(), Err(refused)), |entries| (entries, Ok(())));
        let (error_code, error_message) = outcome(refused);
        // A null or empty key list selects all settings.
        let keys = resource.configuration_keys.unwrap_or_default();
        let is_wanted = |name: &str| keys.is_empty() || keys.iter().any(|key| key == name);
        let mut configs: Vec<_> = entries.into_iter().filter(|entry| is_wanted(&entry.name)).collect();
        for entry in &mut configs {
            if !request.include_synonyms {
                entry.synonyms.clear();
            }
            if !request.include_documentation {
                entry.documentation = None;
            }
        }
        DescribeConfigsResult {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: name.into(),
            configs,
            ..Default::default()
        }
    });
    Some(DescribeConfigsResponse { results: results.collect(), ..Default::default() })
}

/// Authorizes a config operation: against the topic for topic settings, and against the cluster for broker settings.
fn check_allowed(
    session: &RequestContext,
    operation: Operation,
    resource_type: i8,
    name: &str,
) -> Result<(), ApiError> {
    let resource = match resource_type {
        TOPIC => Resource::topic(name),
        _ => Resource::CLUSTER,
    };
    check(session, operation, &resource).map_err(denied)
}

fn unsupported(resource_type: i8) -> ApiError {
    ApiError::new(error_code::INVALID_REQUEST, format!("Unsupported resource type {resource_type}"))
}

/// Returns the current configuration of a topic.
fn topic_config(registry: &Registry, name: &str) -> Result<Arc<TopicConfig>, ApiError> {
    let name =
        TopicName::new(name).map_err(|error| ApiError::new(error_code::INVALID_TOPIC_EXCEPTION, error.to_string()))?;
    let entry = registry.context().meta.find(&name);
    let unknown = || ApiError::new(error_code::UNKNOWN_TOPIC_OR_PARTITION, format!("Topic {name} does not exist."));
    entry.map(|entry| entry.config).ok_or_else(unknown)
}

fn topic_entries(config: &TopicConfig) -> impl Iterator<Item = DescribeConfigsResourceResult<'static>> {
    let mut values: BTreeMap<_, _> = entries(config).collect();
    let is_atomic = config.atomic_batches;
    let settings =
        defaults().filter(move |(name, _)| is_atomic || *name != ATOMIC_BATCHES).map(move |(name, default)| {
            let value = values.remove(name).unwrap_or_else(|| default.clone());
            let source = if value == default { DEFAULT } else { SET_FOR_THE_TOPIC };
            let mut entry = entry(name, &value, source, kind(name));
            if source != DEFAULT {
                entry.synonyms.push(synonym(name, &default, DEFAULT));
            }
            entry
        });
    settings.chain(IGNORED_CONFIGS.iter().map(describe_idle))
}

fn describe_idle(idle: &IgnoredConfig) -> DescribeConfigsResourceResult<'static> {
    let mut entry = entry(idle.name, idle.value, DEFAULT, idle.kind);
    entry.read_only = true;
    entry.documentation = Some(format!("Has no effect here. {}", idle.why).into());
    entry
}

fn entry(name: &'static str, value: &str, source: i8, kind: Kind) -> DescribeConfigsResourceResult<'static> {
    DescribeConfigsResourceResult {
        name: name.into(),
        value: Some(value.to_owned().into()),
        config_source: source,
        config_type: kind as i8,
        synonyms: vec![synonym(name, value, source)],
        ..Default::default()
    }
}

fn synonym(name: &'static str, value: &str, source: i8) -> DescribeConfigsSynonym<'static> {
    DescribeConfigsSynonym { name: name.into(), value: Some(value.to_owned().into()), source, ..Default::default() }
}

/// Returns the broker settings that admin tools expect. They are read-only over the Kafka protocol.
fn broker_entries(
    session: &RequestContext,
    name: &str,
) -> Result<Vec<DescribeConfigsResourceResult<'static>>, ApiError> {
    let node = session.node_id().to_string();
    // An empty name selects the cluster-wide broker defaults, and there are none.
    if name.is_empty() {
        return Ok(Vec::new());
    }
    if name != node {
        let message = format!("Unexpected broker id, expected {node} or empty string, but received {name}");
        return Err(ApiError::new(error_code::INVALID_REQUEST, message));
    }
    let registry = session.registry();
    let on_demand = &registry.policy().on_demand;
    let is_auto = on_demand.is_some().to_string();
    let defaults = on_demand.clone().unwrap_or_default();
    let rows = [
        ("node.id", node.clone(), Kind::Int),
        ("broker.id", node, Kind::Int),
        ("num.partitions", defaults.partitions.to_string(), Kind::Int),
        ("default.replication.factor", "1".into(), Kind::Int),
        ("min.insync.replicas", "1".into(), Kind::Int),
        ("auto.create.topics.enable", is_auto, Kind::Boolean),
        ("delete.topic.enable", "true".into(), Kind::Boolean),
        ("message.max.bytes", defaults.max_message_bytes.to_string(), Kind::Int),
        ("log.segment.bytes", defaults.segment_bytes.to_string(), Kind::Int),
        ("log.dirs", registry.context().dir.display().to_string(), Kind::Text),
    ];
    let described = rows.into_iter().map(|(name, value, kind)| {
        let mut entry = entry(name, &value, SET_AT_START, kind);
        entry.read_only = true;
        entry
    });
    Ok(described.collect())
}

/// Handles AlterConfigs, which replaces a topic's configuration. Omitted settings are reset to their defaults.
pub(crate) async fn alter_configs(
    session: &RequestContext,
    request: AlterConfigsRequest<'_>,
    _version: i16,
) -> Option<AlterConfigsResponse<'static>> {
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let changes = resource.configs.into_iter().map(|config| {
            let set = |value: Cow<'_, str>| Change::Set(value.into_owned());
            Ok((config.name, config.value.map_or(Change::Reset, set)))
        });
        let place = (resource.resource_type, resource.resource_name.as_ref());
        responses.push(alter(session, place, true, request.validate_only, changes.collect()).await);
    }
    Some(AlterConfigsResponse { responses, ..Default::default() })
}

/// Handles IncrementalAlterConfigs, which changes only the listed settings.
pub(crate) async fn incremental_alter_configs(
    session: &RequestContext,
    request: IncrementalAlterConfigsRequest<'_>,
    _version: i16,
) -> Option<IncrementalAlterConfigsResponse<'static>> {
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let changes = resource.configs.into_iter().map(|config| {
            let invalid = |what| ApiError::new(error_code::INVALID_REQUEST, format!("{what} for {}", config.name));
            let value = config.value.map(Cow::into_owned);
            let value = || value.ok_or_else(|| invalid("Null value not supported"));
            let change = match config.config_operation {
                SET => Change::Set(value()?),
                DELETE => Change::Reset,
                APPEND => Change::Append(value()?),
                SUBTRACT => Change::Subtract(value()?),
                _ => return Err(invalid("Unknown operation")),
            };
            Ok((config.name, change))
        });
        let place = (resource.resource_type, resource.resource_name.as_ref());
        responses.push(alter(session, place, false, request.validate_only, changes.collect()).await);
    }
    Some(IncrementalAlterConfigsResponse { responses, ..Default::default() })
}

/// Applies `changes` to the settings of one resource in an AlterConfigs or IncrementalAlterConfigs request. `is_anew`
/// resets the settings that are not listed to their defaults. `is_trial` only validates the changes.
async fn alter(
    session: &RequestContext,
    (resource_type, resource_name): (i8, &str),
    is_anew: bool,
    is_trial: bool,
    changes: Result<Vec<(Cow<'_, str>, Change)>, ApiError>,
) -> AlterConfigsResourceResponse<'static> {
    let alter = || -> Result<(), ApiError> {
        check_allowed(session, Operation::AlterConfigs, resource_type, resource_name)?;
        match resource_type {
            TOPIC => {}
            BROKER => {
                let message = "Broker settings cannot be altered at run time. Set them when the broker is started.";
                return Err(ApiError::new(error_code::INVALID_REQUEST, message));
            }
            other => return Err(unsupported(other)),
        }
        let changes = changes?;
        let after = |before: &TopicConfig| {
            let TopicConfig { partitions, atomic_batches, .. } = *before;
            let default = TopicConfig { partitions, atomic_batches, ..TopicConfig::default() };
            let changes = changes.iter().map(|(name, change)| (name.as_ref(), change.clone()));
            changed(if is_anew { &default } else { before }, changes)
        };
        let before = topic_config(session.registry(), resource_name)?;
        after(&before)?;
        if is_trial {
            return Ok(());
        }
        // Validate again: a concurrent change may have made the combined settings invalid.
        let mut refused = None;
        session.topic(resource_name)?.alter(|config| match after(config) {
            Ok(after) => (*config, refused) = (after, None),
            Err(error) => refused = Some(error),
        })?;
        refused.map_or(Ok(()), Err)
    };
    let (error_code, error_message) = outcome(session.blocking(alter).await);
    AlterConfigsResourceResponse {
        error_code,
        error_message,
        resource_type,
        resource_name: resource_name.to_owned().into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::kafka::context::testing::run;
    use crate::kafka::protocol::messages::configs::{
        AlterConfigsResource, AlterableConfig, DescribeConfigsResource, IncrementalAlterConfigsResource,
        IncrementalAlterableConfig,
    };

    fn described(session: &RequestContext, resource_type: i8, name: &str) -> DescribeConfigsResult<'static> {
        let resource_name = name.to_owned().into();
        let resource = DescribeConfigsResource { resource_type, resource_name, ..Default::default() };
        let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };
        run(describe_configs(session, request, 4)).expect("an answer").results.remove(0)
    }

    fn value(session: &RequestContext, setting: &str) -> String {
        let configs = described(session, TOPIC, "a").configs;
        let entry = configs.into_iter().find(|entry| entry.name == setting).expect("it is described");
        entry.value.expect("it has a value").into_owned()
    }

    fn session() -> RequestContext {
        let broker = Broker::in_memory().unwrap();
        broker.topic("a").partitions(3).create().unwrap();
        RequestContext::for_test(&broker)
    }

    /// Replaces the whole configuration with AlterConfigs.
    fn replace_all(session: &RequestContext, configs: &[(&'static str, &'static str)], validate_only: bool) -> i16 {
        let config = |(name, value): &(&'static str, &'static str)| AlterableConfig {
            name: (*name).into(),
            value: Some((*value).into()),
            ..Default::default()
        };
        let configs = configs.iter().map(config).collect();
        let (resource_type, resource_name) = (TOPIC, "a".into());
        let resource = AlterConfigsResource { resource_type, resource_name, configs, ..Default::default() };
        let request = AlterConfigsRequest { resources: vec![resource], validate_only, ..Default::default() };
        run(alter_configs(session, request, 2)).expect("an answer").responses[0].error_code
    }

    /// Changes one setting.
    fn one(session: &RequestContext, name: &'static str, config_operation: i8, value: Option<&'static str>) -> i16 {
        let value = value.map(Into::into);
        let config = IncrementalAlterableConfig { name: name.into(), config_operation, value, ..Default::default() };
        let resource = IncrementalAlterConfigsResource {
            resource_type: TOPIC,
            resource_name: "a".into(),
            configs: vec![config],
            ..Default::default()
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        run(incremental_alter_configs(session, request, 1)).expect("an answer").responses[0].error_code
    }

    #[test]
    fn topic_settings_are_described_in_kafka_notation() {
        let session = session();
        assert_eq!(value(&session, "retention.ms"), "-1");
        assert_eq!(value(&session, "flush.messages"), LONG_MAX);
        assert_eq!(value(&session, "cleanup.policy"), "delete");
        assert_eq!(value(&session, "min.insync.replicas"), "1");
        let names = described(&session, TOPIC, "a").configs;
        assert!(names.iter().all(|entry| entry.name != "partitions" && entry.synonyms.is_empty()));
        assert_eq!(described(&session, TOPIC, "b").error_code, error_code::UNKNOWN_TOPIC_OR_PARTITION);
        assert_eq!(described(&session, TOPIC, "a/b").error_code, error_code::INVALID_TOPIC_EXCEPTION);
        assert_eq!(described(&session, BROKER, "7").error_code, error_code::INVALID_REQUEST);
        assert_eq!(described(&session, 99, "a").error_code, error_code::INVALID_REQUEST);
        assert!(described(&session, BROKER, "0").configs.iter().any(|entry| entry.name == "num.partitions"));
    }

    #[test]
    fn setting_described_values_again_changes_nothing() {
        let session = session();
        assert_eq!(one(&session, "retention.bytes", SET, Some("1000000")), 0);
        let before = session.topic("a").unwrap().config();
        for entry in described(&session, TOPIC, "a").configs {
            let (name, value) = (entry.name.into_owned(), entry.value.expect("it has a value").into_owned());
            let after = changed(&before, [(name.as_str(), Change::Set(value))]).expect("it was described");
            assert_eq!(after, *before, "{name}");
        }
    }

    #[test]
    fn optional_limits_are_described_always_and_stored_only_while_set() {
        let session = session();
        let is_stored = |name| session.topic("a").unwrap().config().entries().iter().any(|entry| entry.0 == name);
        for name in OPTIONAL_LIMITS {
            assert_eq!((value(&session, name), is_stored(name)), (LONG_MAX.into(), false), "{name}");
            for (operation, off) in [(DELETE, None), (SET, Some(LONG_MAX))] {
                assert_eq!(one(&session, name, SET, Some("5000")), 0);
                assert_eq!((value(&session, name), is_stored(name)), ("5000".into(), true), "{name}");
                assert_eq!(one(&session, name, operation, off), 0);
                assert_eq!((value(&session, name), is_stored(name)), (LONG_MAX.into(), false), "{name}");
            }
        }
    }

    /// Tools that copy topics from one cluster to another send all that were changed there.
    #[test]
    fn every_kafka_4_3_topic_setting_is_accepted() {
        let session = session();
        let settings = [
            "cleanup.policy=delete compression.gzip.level=-1 compression.lz4.level=9 compression.type=producer",
            "compression.zstd.level=3 delete.retention.ms=86400000 file.delete.delay.ms=60000 flush.messages=1",
            "flush.ms=1000 follower.replication.throttled.replicas= index.interval.bytes=4096",
            "leader.replication.throttled.replicas= local.retention.bytes=-2 local.retention.ms=-2",
            "max.compaction.lag.ms=9223372036854775807 max.message.bytes=1048588",
            "message.timestamp.after.max.ms=3600000 message.timestamp.before.max.ms=9223372036854775807",
            "message.timestamp.type=CreateTime min.cleanable.dirty.ratio=0.5 min.compaction.lag.ms=0",
            "min.insync.replicas=1 preallocate=false remote.copy.disable=false remote.log.delete.on.disable=false",
            "remote.storage.enable=false retention.bytes=-1 retention.ms=604800000 segment.bytes=1073741824",
            "segment.index.bytes=10485760 segment.jitter.ms=0 segment.ms=604800000",
            "unclean.leader.election.enable=false",
        ];
        for setting in settings.iter().flat_map(|line| line.split(' ')) {
            let (name, value) = setting.split_once('=').expect("a name and a value");
            assert_eq!(one(&session, name, SET, Some(value)), 0, "{setting}");
        }
    }

    #[test]
    fn alter_resets_omitted_settings_but_incremental_keeps_them() {
        let session = session();
        assert_eq!(replace_all(&session, &[("retention.ms", "1000"), ("cleanup.policy", "compact")], false), 0);
        assert_eq!(one(&session, "retention.bytes", SET, Some("5")), 0);
        assert_eq!((value(&session, "retention.ms"), value(&session, "retention.bytes")), ("1000".into(), "5".into()));
        assert_eq!(one(&session, "cleanup.policy", APPEND, Some("delete")), 0);
        assert_eq!(value(&session, "cleanup.policy"), "compact,delete");
        assert_eq!(one(&session, "cleanup.policy", SUBTRACT, Some("compact")), 0);
        assert_eq!(value(&session, "cleanup.policy"), "delete");
        assert_eq!(one(&session, "retention.bytes", DELETE, None), 0);
        assert_eq!(value(&session, "retention.bytes"), "-1");
        assert_eq!(replace_all(&session, &[], true), 0);
        assert_eq!(value(&session, "retention.ms"), "1000", "validate_only changes nothing");
        assert_eq!(replace_all(&session, &[], false), 0);
        assert_eq!(value(&session, "retention.ms"), "-1");
        assert_eq!(session.topic("a").unwrap().config().partitions, 3);
    }

    #[test]
    fn invalid_change_is_rejected_without_effect() {
        let session = session();
        let before = session.topic("a").unwrap().config();
        assert_eq!(one(&session, "retention.ms", SET, Some("soon")), error_code::INVALID_CONFIG);
        assert_eq!(one(&session, "retention.ms", APPEND, Some("1")), error_code::INVALID_CONFIG);
        assert_eq!(one(&session, "retention.ms", SET, None), error_code::INVALID_REQUEST);
        assert_eq!(one(&session, "retention.ms", 9, Some("1")), error_code::INVALID_REQUEST);
        assert_eq!(one(&session, "remote.storage.enable", SET, Some("true")), error_code::INVALID_CONFIG);
        assert_eq!(one(&session, "unclean.leader.election.enable", SET, Some("maybe")), error_code::INVALID_CONFIG);
        assert_eq!(replace_all(&session, &[("retention.ms", "1"), ("banana", "1")], false), error_code::INVALID_CONFIG);
        assert_eq!(session.topic("a").unwrap().config(), before);
    }

    #[test]
    fn segment_bytes_and_max_message_bytes_do_not_change_each_other() {
        let default = TopicConfig::default();
        let set = |settings: &[(&'static str, &str)]| {
            let settings = settings.iter().map(|(name, value)| (*name, Change::Set((*value).into())));
            changed(&default, settings).map(|config| (config.segment_bytes, config.max_message_bytes))
        };
        assert_eq!(set(&[("segment.bytes", "1000000")]), Ok((1_000_000, 1 << 20)));
        assert_eq!(set(&[("segment.bytes", "1024")]), Ok((SEGMENT_BYTES_MIN, 1 << 20)));
        assert_eq!(set(&[("max.message.bytes", "100000000")]), Ok((64 << 20, 100_000_000)));
        assert_eq!(
            set(&[("max.message.bytes", "4294967295")]).expect_err("too large").code,
            error_code::INVALID_CONFIG
        );
    }
}
