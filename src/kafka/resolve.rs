//! Resolves the topic (by name or ID) and checks the leader epoch that a request specifies.

use crate::batch::{HEADER_LEN, has_producer};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::topic::handle::Topic;
use crate::broker::topic::partitions::FirstAppend;
use crate::common::config::Visibility;
use crate::common::error::Error;
use crate::common::types::{TopicId, TopicName};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::wire::protocol::error_code;

/// The point at which Kafka clients can read a record: once it has met its acks. In-process consumers have the same default.
pub(crate) const VISIBILITY: Visibility = Visibility::Committed;

/// Returns the topic that a request names, after authorizing `operation` on it. An empty `name` selects the topic by
/// `id`.
///
/// A name is authorized before the lookup, so that an unauthorized client cannot learn whether the topic exists. Topic
/// IDs are not secret.
///
/// # Errors
/// The Kafka error code if the client is not authorized, or the topic is unknown or cannot be opened.
pub(crate) fn topic_of(session: &RequestContext, operation: Operation, name: &str, id: [u8; 16]) -> Result<Topic, i16> {
    if !name.is_empty() {
        check(session, operation, &Resource::topic(name))?;
        return session.topic(name).map_err(|error| error_code::code(&error));
    }
    let topic = session.topic_by_id(TopicId(u128::from_be_bytes(id)));
    let topic = topic.map_err(|error| match error {
        Error::UnknownTopic { .. } | Error::TopicDeleted { .. } => error_code::UNKNOWN_TOPIC_ID,
        error => error_code::code(&error),
    })?;
    check(session, operation, &topic.resource())?;
    Ok(topic)
}

/// Returns the topic that a request names, like [`topic_of`], with its `partitions` recovered. Opening a topic or a
/// partition reads the disk, so it runs where it delays no other request. If all is open, this does not yield.
///
/// # Errors
/// As [`topic_of`]. A partition that cannot be opened returns its error when the handler asks for it.
pub(crate) async fn open_topic(
    session: &RequestContext,
    operation: Operation,
    name: &str,
    id: [u8; 16],
    partitions: impl IntoIterator<Item = i32>,
) -> Result<Topic, i16> {
    let registry = session.registry();
    let named = match name {
        "" => registry.context().meta.name_of(TopicId(u128::from_be_bytes(id))),
        name => TopicName::new(name).ok(),
    };
    let find = || topic_of(session, operation, name, id);
    let topic =
        if named.is_some_and(|name| registry.is_pending(&name)) { session.blocking(find).await } else { find() }?;
    let pending: Vec<_> = partitions.into_iter().map(i32::cast_unsigned).filter(|at| topic.is_pending(*at)).collect();
    if !pending.is_empty() {
        let _ = session.blocking(|| topic.recover(&pending)).await;
    }
    Ok(topic)
}

/// Returns the topic of a Produce request like [`open_topic`], ready for `batches`, each with its partition. The first
/// append to a partition needs fsyncs, which run in parallel here and delay no other request.
///
/// # Errors
/// As [`topic_of`].
pub(crate) async fn open_for_appends<'a>(
    session: &RequestContext,
    name: &str,
    id: [u8; 16],
    batches: impl IntoIterator<Item = (i32, &'a [u8])>,
) -> Result<Topic, i16> {
    let topic = open_topic(session, Operation::Write, name, id, []).await?;
    let batches = batches.into_iter().filter(|(_, batch)| batch.len() >= HEADER_LEN);
    let kind = |batch| if has_producer(batch) { FirstAppend::Idempotent } else { FirstAppend::Plain };
    let unprepared = topic.unprepared(batches.map(|(index, batch)| (index.cast_unsigned(), kind(batch))));
    if !unprepared.is_empty() {
        session.blocking(|| topic.prepare(&unprepared)).await;
    }
    Ok(topic)
}

/// Checks that this node leads the partition and that `epoch` is the current leader epoch. An epoch of -1 always
/// matches.
///
/// # Errors
/// `NOT_LEADER_OR_FOLLOWER`, `FENCED_LEADER_EPOCH` or `UNKNOWN_LEADER_EPOCH`.
pub(crate) fn check_leader(session: &RequestContext, topic: &Topic, partition: i32, epoch: i32) -> Result<(), i16> {
    session.leader_epoch((topic.id(), partition.cast_unsigned()), epoch).map(drop)
}
