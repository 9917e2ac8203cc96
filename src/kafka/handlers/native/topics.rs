//! Native requests for the topic list.

use std::collections::VecDeque;
use std::time::Duration;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::metadata::Entry;
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::{TopicId, TopicName};
use crate::kafka::context::RequestContext;
use crate::platform::sync::plain::Mutex;
use crate::wire::native::encode;
use crate::wire::native::topics::{ListVersion, StoredConfig, TopicList, TopicRequest};

/// The longest wait of a `Watch`. It is short, because a listener that closes waits for its requests.
const WATCH_WAIT: Duration = Duration::from_millis(500);
const CREATIONS_KEPT: usize = 1024;

pub(super) async fn run(session: &RequestContext, request: TopicRequest) -> Result<Vec<u8>> {
    let done = match request {
        TopicRequest::Watch { seen } => return Ok(encode(&watch(session, seen).await)),
        TopicRequest::SetReplicas { topic, replicas } => {
            session.blocking(|| set_replicas(session, topic, replicas)).await
        }
        _ if !session.coordinates() => Err(Error::NotCoordinator { what: "the topic list".into() }),
        TopicRequest::List { names, all } => return session.blocking(|| Ok(encode(&list(session, names, all)?))).await,
        TopicRequest::Create { name, token, config } => {
            session.blocking(|| create(session, &name, token, &config)).await
        }
        TopicRequest::Alter { id, before, after } => session.blocking(|| alter(session, id, &before, &after)).await,
        TopicRequest::Delete { name, id } => session.blocking(|| delete(session, &name, id)).await,
    };
    done.map(|()| encode(&()))
}

fn set_replicas(session: &RequestContext, topic: Option<String>, replicas: u32) -> Result<()> {
    session.caller().check(Operation::Alter, &Resource::CLUSTER)?;
    let what = "the broker is not a cluster node, so it keeps one replica of each partition";
    let cluster = session.cluster().ok_or_else(|| Error::Unsupported { what: what.into() })?;
    let id_of = |topic: String| {
        let entry = session.registry().context().meta.find(&TopicName::new(&topic)?);
        entry.map(|entry| entry.id).ok_or(Error::UnknownTopic { topic })
    };
    cluster.set_replicas(topic.map(id_of).transpose()?, replicas)
}

async fn watch(session: &RequestContext, seen: Option<ListVersion>) -> ListVersion {
    let version = || (session.registry().version(), session.caller().version());
    let changed = session.registry().changed().until(|| (Some(version()) != seen).then_some(()));
    session.timeout(WATCH_WAIT, changed).await;
    version()
}

fn list(session: &RequestContext, names: Vec<String>, all: bool) -> Result<TopicList> {
    let context = session.registry().context();
    context.check_open()?;
    let may = |operation, name: &str| session.caller().may(operation, &Resource::topic(name));
    let (allowed, denied): (SortedSet<_>, SortedSet<_>) =
        names.into_iter().partition(|name| may(Operation::Describe, name));
    let find =
        |name: &String| TopicName::new(name).ok().and_then(|name| Some((name.clone(), context.meta.find(&name)?)));
    let mut found = if all { context.meta.topics() } else { allowed.iter().filter_map(find).collect() };
    found.retain(|(name, _)| !name.is_internal() && may(Operation::Describe, name.as_str()));
    let describe = |(name, Entry { id, config }): (TopicName, Entry)| {
        let config = match may(Operation::DescribeConfigs, name.as_str()) {
            true => StoredConfig::of(&config),
            false => StoredConfig::of(&for_producers(&config)),
        };
        (name.to_string(), id, config)
    };
    let topics = found.into_iter().map(describe).collect();
    Ok(TopicList { is_cluster: session.cluster().is_some(), topics, denied: denied.into_iter().collect() })
}

/// Returns the settings that a producer must obey, which its errors would reveal anyway.
fn for_producers(config: &TopicConfig) -> TopicConfig {
    TopicConfig {
        partitions: config.partitions,
        max_message_bytes: config.max_message_bytes,
        cleanup_policy: config.cleanup_policy,
        atomic_batches: config.atomic_batches,
        ..TopicConfig::default()
    }
}

fn create(session: &RequestContext, name: &str, token: u128, config: &StoredConfig) -> Result<()> {
    let name = TopicName::new_for_users(name)?;
    if !session.caller().may(Operation::Create, &Resource::CLUSTER) {
        session.caller().check(Operation::Create, &Resource::topic(name.as_str()))?;
    }
    let config = config.load()?;
    let created = session.of_broker(RecentCreations::default);
    let listed = session.registry().context().meta.find(&name).map(|entry| entry.id);
    if listed.is_some_and(|listed| created.0.lock().contains(&(token, listed))) {
        return Ok(());
    }
    let topic = session.registry().topic(&name, OpenMode::Create, &config)?;
    let mut recent = created.0.lock();
    recent.truncate(CREATIONS_KEPT - 1);
    recent.push_front((token, topic.id()));
    Ok(())
}

/// The tokens and topic IDs of the last creations, newest first, by which a repeated request is recognized.
#[derive(Default)]
struct RecentCreations(Mutex<VecDeque<(u128, TopicId)>>);

fn alter(session: &RequestContext, id: TopicId, before: &StoredConfig, after: &StoredConfig) -> Result<()> {
    let (before, after) = (before.load()?, after.load()?);
    let topic = session.topic_by_id(id)?.for_caller(session.caller());
    session.caller().check(Operation::Describe, &topic.resource())?;
    // A change that has no effect needs no further permission, so it must not write anything.
    let (current, mut wanted) = (topic.known_config(), TopicConfig::clone(&topic.known_config()));
    wanted.apply_difference(&before, &after);
    if wanted.is_identical(&current) {
        return Ok(());
    }
    topic.alter(|config| config.apply_difference(&before, &after))
}

fn delete(session: &RequestContext, name: &str, id: TopicId) -> Result<()> {
    if !session.caller().may(Operation::Delete, &Resource::CLUSTER) {
        session.caller().check(Operation::Delete, &Resource::topic(name))?;
    }
    let name = TopicName::new_for_users(name)?;
    match session.registry().context().meta.find(&name) {
        Some(entry) if entry.id == id => session.registry().delete(&name),
        _ => Err(Error::UnknownTopic { topic: name.to_string() }),
    }
}
