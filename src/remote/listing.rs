//! Asks a remote broker for its topics and their settings.

use std::sync::Arc;

use super::connector::{Target, ask};
use crate::broker::topic::metadata::Entry;
use crate::common::config::topic_settings::Setting;
use crate::common::config::{Retention, TopicConfig};
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::substitute_id;
use crate::remote::client::send::blocking::BATCH_BYTES_MAX;
use crate::wire::native::NativeRequest;
use crate::wire::native::topics::{TopicList, TopicRequest};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse};

/// The topics that a broker has described.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) topics: SortedMap<TopicName, Entry>,
    /// The requested names that the client may not describe.
    pub(super) denied: SortedSet<TopicName>,
    /// The partitions without a leader, for each topic whose leaders the broker has told.
    pub(super) leaderless: Vec<(TopicId, Vec<PartitionId>)>,
    pub(super) is_standalone: bool,
}

/// Asks a Headwater broker for the topics `names` and, with `all`, for the others too.
pub(super) fn from_headwater(
    client: &mut Client,
    names: &[TopicName],
    all: bool,
) -> Result<Result<Listing>, ClientError> {
    let request = TopicRequest::List { names: names.iter().map(TopicName::to_string).collect(), all };
    let list = ask::<TopicList>(client, Target::Coordinator, &NativeRequest::Topic(request))?;
    Ok(list.map(|TopicList { is_cluster, topics, denied }| {
        let topics = topics.into_iter().filter_map(|(name, id, config)| {
            Some((TopicName::new_for_users(&name).ok()?, Entry { id, config: Arc::new(config.load_known()) }))
        });
        let denied = denied.iter().filter_map(|name| TopicName::new(name).ok()).collect();
        Listing { topics: topics.collect(), denied, leaderless: Vec::new(), is_standalone: !is_cluster }
    }))
}

/// Asks any Kafka broker for the topics `names`, or for all if that is `None`. Their settings are those that `known`
/// returns, or assumed ones.
pub(super) fn from_kafka(
    client: &mut Client,
    names: Option<&[TopicName]>,
    known: impl Fn(&TopicName) -> Option<Entry>,
) -> Result<Listing, ClientError> {
    let topic = |name: &TopicName| MetadataRequestTopic { name: Some(name.to_string().into()), ..Default::default() };
    let topics = names.map(|names| names.iter().map(topic).collect());
    let request = MetadataRequest { topics, allow_auto_topic_creation: false, ..Default::default() };
    let answer = client.request(None, &request, 12)?;
    let response: MetadataResponse<'_> = answer.read()?;
    if response.brokers.is_empty() {
        let reason = Some("the broker has no metadata yet");
        return Err(ClientError::refused(error_code::LEADER_NOT_AVAILABLE, reason, client.address_of(None).into()));
    }
    let mut listing = Listing::default();
    for topic in response.topics.iter().filter(|topic| !topic.is_internal) {
        let is_wanted = |name: &TopicName| names.is_some() || !name.is_internal();
        let Some(name) = TopicName::new(topic.name.as_deref().unwrap_or_default()).ok().filter(is_wanted) else {
            continue;
        };
        match topic.error_code {
            error_code::NONE if !topic.partitions.is_empty() => {
                let id = Some(TopicId(u128::from_be_bytes(topic.topic_id))).filter(|id| id.0 != 0);
                let id = id.unwrap_or_else(|| substitute_id(&name));
                let known = known(&name).filter(|known| known.id == id);
                let mut config = known.map_or_else(assumed_config, |known| TopicConfig::clone(&known.config));
                // A broker may not have heard of new partitions yet.
                config.partitions = config.partitions.max(topic.partitions.len().try_into().unwrap_or(u32::MAX));
                listing.topics.insert(name, Entry { id, config: Arc::new(config) });
                let leaderless = topic.partitions.iter().filter(|partition| partition.leader_id < 0);
                listing.leaderless.push((id, leaderless.map(|it| it.partition_index.cast_unsigned()).collect()));
            }
            error_code::NONE | error_code::UNKNOWN_TOPIC_OR_PARTITION | error_code::INVALID_TOPIC_EXCEPTION => {}
            error_code::TOPIC_AUTHORIZATION_FAILED => drop(listing.denied.insert(name)),
            code if names.is_some_and(|names| names.len() == 1) => {
                return Err(ClientError::refused(code, None, format!("topic {name}")));
            }
            _ => listing.topics.extend(known(&name).map(|known| (name, known))),
        }
    }
    Ok(listing)
}

/// Returns the settings of a topic whose broker has not told them. They promise no more than Kafka's default retention, and
/// leave it to the broker to refuse a large record.
fn assumed_config() -> TopicConfig {
    TopicConfig { retention: Retention::days(7), max_message_bytes: BATCH_BYTES_MAX as u32, ..TopicConfig::default() }
}

/// Replaces the settings of the listed topics `names` with those of the broker, where it tells them to this client.
pub(super) fn load_settings(
    client: &mut Client,
    listing: &mut Listing,
    names: &[TopicName],
) -> Result<(), ClientError> {
    let names = Vec::from_iter(names.iter().filter(|name| listing.topics.contains_key(name)));
    if names.is_empty() {
        return Ok(());
    }
    let described = match client.describe_each(&Vec::from_iter(names.iter().map(|name| name.as_str()))) {
        Err(error) if !error.may_pass() => return Ok(()),
        described => described?,
    };
    for (name, settings) in names.into_iter().zip(described) {
        let (Ok(settings), Some(entry)) = (settings, listing.topics.get_mut(name)) else { continue };
        let mut config = TopicConfig { partitions: entry.config.partitions, ..TopicConfig::default() };
        for described in settings {
            let differs = |setting: &&Setting| described.is_own || setting.default_value() != described.value;
            // Apache Kafka may report settings and values that Headwater does not know.
            let _ = Setting::find(&described.name).filter(differs).map(|it| it.set(&mut config, &described.value));
        }
        entry.config = Arc::new(config);
    }
    Ok(())
}
