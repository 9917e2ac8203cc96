//! Handlers for DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.
//!
//! The names, syntax and limits of the settings come from the tables in [`common::config`](crate::common::config).

mod entries;
pub(super) mod change;
mod broker;

use std::borrow::Cow;
use std::sync::Arc;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::state_store::config_table::ConfigTable;
use crate::broker::state_store::table::StateStore;
use crate::common::config::TopicConfig;
use crate::common::config::resource::{BrokerConfig, Overrides, ResourceConfig};
use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::kafka::handlers::configs::change::{Change, change_overrides, changed, repeated};
use crate::kafka::handlers::configs::entries::Entry;
use crate::wire::protocol::api_error::{ApiError, denied, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::configs::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, DescribeConfigsRequest,
    DescribeConfigsResponse, DescribeConfigsResult, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use crate::wire::protocol::messages::topics::CreatableTopicConfigs;

/// Kafka's codes for the types of config resources.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(crate) const BROKER_LOGGER: i8 = 8;
pub(crate) const CLIENT_METRICS: i8 = 16;
pub(crate) const GROUP: i8 = 32;
pub(crate) const RESOURCE_TYPES: [i8; 5] = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];

/// The number of resources that one request can describe in addition to all topics. A few bytes of a request ask for
/// kilobytes of response.
const EXTRA_RESOURCES_MAX: usize = 10_000;

/// Returns a new topic's settings for the CreateTopics response.
pub(super) fn created(config: &TopicConfig) -> Vec<CreatableTopicConfigs<'static>> {
    let to_config = |entry: Entry| CreatableTopicConfigs {
        name: entry.name,
        value: entry.value,
        read_only: entry.read_only,
        config_source: entry.config_source,
        ..Default::default()
    };
    entries::of_topic(config).into_iter().map(to_config).collect()
}

/// Handles DescribeConfigs.
pub(crate) async fn describe_configs(
    session: &RequestContext,
    request: DescribeConfigsRequest<'_>,
    _version: i16,
) -> Option<DescribeConfigsResponse<'static>> {
    let limit = session.registry().context().meta.count() + EXTRA_RESOURCES_MAX;
    // As in Kafka, one unknown type fails the whole request.
    let refusal = match request.resources.iter().find(|it| !RESOURCE_TYPES.contains(&it.resource_type)) {
        Some(unknown) => Some(unknown_type(unknown.resource_type)),
        None => {
            (request.resources.len() > limit).then(|| invalid(format!("Describe at most {limit} resources at once.")))
        }
    };
    let mut results = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let (resource_type, name) = (resource.resource_type, resource.resource_name.into_owned());
        let described = refusal.clone().map_or_else(|| describe(session, resource_type, &name), Err);
        let (mut configs, refused) = described.map_or_else(|refused| (Vec::new(), Err(refused)), |all| (all, Ok(())));
        // A null or empty key list selects all settings.
        let keys = resource.configuration_keys.unwrap_or_default();
        configs.retain(|entry| keys.is_empty() || keys.contains(&entry.name));
        for entry in &mut configs {
            if !request.include_synonyms {
                entry.synonyms = Vec::new();
            }
            if !request.include_documentation {
                entry.documentation = None;
            }
        }
        let ((error_code, error_message), resource_name) = (outcome(refused), name.into());
        results.push(DescribeConfigsResult {
            error_code,
            error_message,
            resource_type,
            resource_name,
            configs,
            ..Default::default()
        });
        if results.len() % 64 == 0 {
            session.yield_now().await;
        }
    }
    Some(DescribeConfigsResponse { results, ..Default::default() })
}

fn describe(session: &RequestContext, resource_type: i8, name: &str) -> Result<Vec<Entry>, ApiError> {
    authorize(session, Operation::DescribeConfigs, resource_type, name)?;
    match resource_type {
        TOPIC => Ok(entries::of_topic(&*topic_config(session, &TopicName::new(name).map_err(Error::from)?)?)),
        BROKER if name.is_empty() => Ok(broker::cluster_defaults(session)),
        BROKER => check_node(session, name).map(|()| broker::settings(session)),
        // Logging is not configured through Log4j loggers, so there are none.
        BROKER_LOGGER => check_node(session, name).map(|()| Vec::new()),
        _ if name.is_empty() => Err(invalid("The resource name must not be empty.")),
        GROUP => Ok(entries::of_group(&session.broker().group_configs().table().overrides(name))),
        _ => Ok(entries::of_client_metrics()),
    }
}

fn authorize(session: &RequestContext, operation: Operation, resource_type: i8, name: &str) -> Result<(), ApiError> {
    let resource = match resource_type {
        TOPIC => Resource::topic(name),
        GROUP => Resource::group(name),
        _ => Resource::CLUSTER,
    };
    check(session, operation, &resource).map_err(denied)
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(error_code::INVALID_REQUEST, message)
}

fn unknown_type(resource_type: i8) -> ApiError {
    invalid(format!("Unknown resource type {resource_type}"))
}

/// Checks that `name` is the ID of this node.
fn check_node(session: &RequestContext, name: &str) -> Result<(), ApiError> {
    let node = session.node_id();
    if name.parse() == Ok(node) {
        return Ok(());
    }
    Err(invalid(format!("Unexpected broker id, expected {node}, but received {name:.100}")))
}

fn topic_config(session: &RequestContext, name: &TopicName) -> Result<Arc<TopicConfig>, ApiError> {
    let unknown = || ApiError::new(error_code::UNKNOWN_TOPIC_OR_PARTITION, format!("Topic {name} does not exist."));
    session.registry().context().meta.find(name).map(|entry| entry.config).ok_or_else(unknown)
}

/// The changes that a request makes to one resource.
struct Alteration<'a> {
    resource_type: i8,
    name: Cow<'a, str>,
    /// Each setting's name, Kafka's code for the operation, and the operand.
    configs: Vec<(Cow<'a, str>, i8, Option<Cow<'a, str>>)>,
}

/// How a request treats the resources that it alters.
#[derive(Clone, Copy)]
struct Mode {
    /// Whether the settings that the request does not list are reset.
    replaces: bool,
    validate_only: bool,
}

/// Handles AlterConfigs, which replaces a resource's configuration. Omitted settings are reset to their defaults.
pub(crate) async fn alter_configs(
    session: &RequestContext,
    request: AlterConfigsRequest<'_>,
    _version: i16,
) -> Option<AlterConfigsResponse<'static>> {
    let alterations = request.resources.into_iter().map(|resource| Alteration {
        resource_type: resource.resource_type,
        name: resource.resource_name,
        configs: resource.configs.into_iter().map(|config| (config.name, change::SET, config.value)).collect(),
    });
    let (alterations, mode): (Vec<_>, _) =
        (alterations.collect(), Mode { replaces: true, validate_only: request.validate_only });
    let responses = session.blocking(|| alter_all(session, &alterations, mode)).await;
    Some(AlterConfigsResponse { responses, ..Default::default() })
}

/// Handles IncrementalAlterConfigs, which changes only the listed settings.
pub(crate) async fn incremental_alter_configs(
    session: &RequestContext,
    request: IncrementalAlterConfigsRequest<'_>,
    _version: i16,
) -> Option<IncrementalAlterConfigsResponse<'static>> {
    let alterations = request.resources.into_iter().map(|resource| Alteration {
        resource_type: resource.resource_type,
        name: resource.resource_name,
        configs: resource.configs.into_iter().map(|it| (it.name, it.config_operation, it.value)).collect(),
    });
    let (alterations, mode): (Vec<_>, _) =
        (alterations.collect(), Mode { replaces: false, validate_only: request.validate_only });
    let responses = session.blocking(|| alter_all(session, &alterations, mode)).await;
    Some(IncrementalAlterConfigsResponse { responses, ..Default::default() })
}

fn alter_all(
    session: &RequestContext,
    alterations: &[Alteration<'_>],
    mode: Mode,
) -> Vec<AlterConfigsResourceResponse<'static>> {
    let twice = repeated(alterations.iter().map(|it| (it.resource_type, &*it.name)));
    let respond = |alteration: &Alteration<'_>| {
        let (resource_type, name) = (alteration.resource_type, &*alteration.name);
        let (error_code, error_message) = outcome(match twice.contains(&(resource_type, name)) {
            true => Err(invalid("Each resource must appear at most once.")),
            false => alter(session, alteration, mode),
        });
        let resource_name = name.to_owned().into();
        AlterConfigsResourceResponse { error_code, error_message, resource_type, resource_name, ..Default::default() }
    };
    alterations.iter().map(respond).collect()
}

/// Alters one resource. The checks run in Kafka's order: the request's form, authorization, the values, existence.
fn alter(session: &RequestContext, alteration: &Alteration<'_>, mode: Mode) -> Result<(), ApiError> {
    let (resource_type, name) = (alteration.resource_type, &*alteration.name);
    if !repeated(alteration.configs.iter().map(|(setting, ..)| &**setting)).is_empty() {
        return Err(invalid("A setting must appear at most once."));
    }
    let changes = alteration.configs.iter().map(|(setting, code, value)| Change::new(setting, *code, value.as_deref()));
    let changes = changes.collect::<Result<Vec<_>, _>>()?;
    match resource_type {
        BROKER if !name.is_empty() => check_node(session, name)?,
        TOPIC | BROKER | CLIENT_METRICS | GROUP => {}
        BROKER_LOGGER if !mode.replaces => {}
        other => return Err(unknown_type(other)),
    }
    authorize(session, Operation::AlterConfigs, resource_type, name)?;
    match resource_type {
        BROKER => {
            let is_fixed = |change: &&Change<'_>| !change.is_reset() && BrokerConfig::setting(change.name).is_none();
            if let Some(Change { name, .. }) = changes.iter().find(is_fixed) {
                let advice = "It is read-only; use its topic setting or start-up option, if it has one";
                return Err(invalid(format!("Cannot update {name:.100} dynamically. {advice}.")));
            }
            let key = if name.is_empty() { String::new() } else { session.node_id().to_string() };
            // Kafka reports an invalid broker setting as an invalid request.
            alter_stored(session.broker().broker_configs(), &key, &changes, mode).map_err(|error| match error.code {
                error_code::INVALID_CONFIG => invalid(error.message),
                _ => error,
            })
        }
        BROKER_LOGGER => {
            check_node(session, name)?;
            let unknown = |change: &Change<'_>| format!("Logger {:.100} does not exist!", change.name);
            changes.first().map_or(Ok(()), |change| Err(ApiError::new(error_code::INVALID_CONFIG, unknown(change))))
        }
        CLIENT_METRICS => Err(invalid("Client telemetry is not supported, so no subscription can be stored.")),
        _ if name.is_empty() => Err(invalid("The resource name must not be empty.")),
        GROUP => alter_stored(session.broker().group_configs(), name, &changes, mode),
        _ => alter_topic(session, &TopicName::new(name).map_err(Error::from)?, &changes, mode),
    }
}

/// Alters the settings of a group or broker.
fn alter_stored<C: ResourceConfig>(
    store: &StateStore<ConfigTable<C>>,
    name: &str,
    changes: &[Change<'_>],
    mode: Mode,
) -> Result<(), ApiError> {
    let change = |overrides: &mut Overrides| {
        if mode.replaces {
            overrides.clear();
        }
        change_overrides::<C>(overrides, changes)
    };
    Ok(if mode.validate_only { store.table().changed(name, change).map(drop) } else { store.alter(name, change) }?)
}

fn alter_topic(session: &RequestContext, name: &TopicName, changes: &[Change<'_>], mode: Mode) -> Result<(), ApiError> {
    let defaults = &session.registry().policy().topic_defaults;
    let after = |before: &TopicConfig| {
        let TopicConfig { partitions, atomic_batches, .. } = *before;
        // A topic that was not created from the defaults must not get their retention unasked.
        let base = if before.inherited.is_whole { defaults.clone() } else { TopicConfig::default() };
        let empty = TopicConfig { partitions, atomic_batches, ..base };
        changed(if mode.replaces { &empty } else { before }, changes, defaults)
    };
    let before = topic_config(session, name);
    let wanted = after(before.as_deref().unwrap_or(&TopicConfig::default()))?;
    wanted.check_after(&*before?, name)?;
    let topic = session.topic(name.as_str())?;
    if mode.validate_only {
        return Ok(());
    }
    // Validate again: a concurrent change may have made the combined settings invalid.
    let mut refused = None;
    topic.alter(|config| match after(config) {
        Ok(after) => (*config, refused) = (after, None),
        Err(error) => refused = Some(error),
    })?;
    refused.map_or(Ok(()), Err)
}
