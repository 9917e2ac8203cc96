//! Handlers for OffsetCommit, OffsetFetch and OffsetDelete.
//!
//! Kafka clients and in-process consumers share the same committed offsets, with the same guarantee: the records are
//! synced to disk before the offset that marks them as consumed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::{Commit, Committed, METADATA_BYTES_MAX, OffsetAndMetadata, Offsets};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId, TopicName};
use crate::log::Log;
use crate::log::sync_many::request_sync;
use crate::log::until_durable::until_durable;

use super::classic_group::code;
use crate::kafka::authorize;
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Caller;
use crate::kafka::group::registry::ClientGroups;
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::group_offsets::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic, OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic,
    OffsetFetchRequestTopics, OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition,
    OffsetFetchResponsePartitions, OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use crate::kafka::resolve::open_topic;
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions};

/// One partition's validated offset from an OffsetCommit request, with the topic and partition index of its entry in
/// the response.
struct ValidatedCommit<'a> {
    at: (usize, usize),
    note: OffsetAndMetadata<'a>,
    log: Arc<Log>,
}

impl<'a> ValidatedCommit<'a> {
    /// Returns the offset commit to store for `group`, raised to the partition's log start offset in one special case.
    ///
    /// With `until_consumed` retention, which deletes records once they are consumed, the broker may move a group's
    /// offset past transaction markers and then delete those markers. If the client repeats its last commit afterwards,
    /// the group would fall below the log start offset.
    fn keep_in_range(&self, offsets: &Offsets, group: &str) -> OffsetAndMetadata<'a> {
        let (Commit { topic, partition, offset }, start) = (self.note.commit, self.log.start());
        let was_moved = offset < start
            && self.log.settings().config().retention.until_consumed
            && offsets.committed(group, topic, partition) >= Some(start);
        OffsetAndMetadata {
            commit: Commit { offset: if was_moved { start } else { offset }, ..self.note.commit },
            ..self.note
        }
    }
}

/// Handles OffsetCommit.
pub(crate) async fn offset_commit(
    session: &RequestContext,
    request: OffsetCommitRequest<'_>,
    version: i16,
) -> Option<OffsetCommitResponse<'static>> {
    let mut topics = Vec::with_capacity(request.topics.len());
    let mut wanted = Vec::new();
    for (at, asked) in request.topics.iter().enumerate() {
        // `find` reports the errors, with the codes of this API.
        let indexes: Vec<_> = asked.partitions.iter().map(|commit| commit.partition_index).collect();
        let _ = open_topic(session, Operation::Read, &asked.name, asked.topic_id, indexes).await;
        let topic = find(session, &asked.name, asked.topic_id, version >= 10);
        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for (place, commit) in asked.partitions.iter().enumerate() {
            let checked = topic.as_ref().map_err(|code| *code).and_then(|topic| check(topic, commit));
            let error_code = match checked {
                Ok((note, log)) => {
                    wanted.push(ValidatedCommit { at: (at, place), note, log });
                    0
                }
                Err(code) => code,
            };
            let partition_index = commit.partition_index;
            partitions.push(OffsetCommitResponsePartition { partition_index, error_code, ..Default::default() });
        }
        let name = asked.name.to_string().into();
        topics.push(OffsetCommitResponseTopic { name, topic_id: asked.topic_id, partitions, ..Default::default() });
    }
    let codes = match note(session, &request, &wanted).await {
        Ok(codes) => codes,
        Err(code) => vec![code; wanted.len()],
    };
    for (wanted, code) in wanted.iter().zip(codes) {
        let (topic, partition) = wanted.at;
        topics[topic].partitions[partition].error_code = code;
    }
    Some(OffsetCommitResponse { topics, ..Default::default() })
}

/// Authorizes reading a topic given by name or ID, and opens it.
fn find(session: &RequestContext, name: &str, id: [u8; 16], is_by_id: bool) -> Result<Topic, i16> {
    let may_read = |name: &str| authorize::check(session, Operation::Read, &Resource::topic(name));
    if !is_by_id {
        may_read(name)?;
    }
    let found = if is_by_id { session.topic_by_id(topic_id(id)) } else { session.topic(name) };
    let found = found.map_err(|error| match error {
        Error::UnknownTopic { .. } if is_by_id => error_code::UNKNOWN_TOPIC_ID,
        Error::UnknownTopic { .. } | Error::InvalidName(_) => error_code::UNKNOWN_TOPIC_OR_PARTITION,
        error => code(&error),
    })?;
    may_read(found.name().as_str())?;
    Ok(found)
}

fn check<'a>(
    topic: &Topic,
    commit: &'a OffsetCommitRequestPartition<'_>,
) -> Result<(OffsetAndMetadata<'a>, Arc<Log>), i16> {
    let partition = u32::try_from(commit.partition_index).map_err(|_| error_code::UNKNOWN_TOPIC_OR_PARTITION)?;
    let open = topic.partition(partition).map_err(|error| match error {
        Error::UnknownPartition { .. } => error_code::UNKNOWN_TOPIC_OR_PARTITION,
        error => code(&error),
    })?;
    let offset = Offset::try_from(commit.committed_offset).map_err(|_| error_code::INVALID_REQUEST)?;
    let metadata = commit.committed_metadata.as_deref().unwrap_or_default();
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(error_code::OFFSET_METADATA_TOO_LARGE);
    }
    let leader_epoch = Some(commit.committed_leader_epoch).filter(|epoch| *epoch >= 0);
    let commit = Commit { topic: topic.id(), partition, offset };
    Ok((OffsetAndMetadata { commit, leader_epoch, metadata }, Arc::clone(open.log())))
}

/// Stores `wanted`, the validated offsets of an OffsetCommit request, and waits until they are durable. Returns a Kafka
/// error code per offset, or one error code for the whole request.
async fn note(
    session: &RequestContext,
    request: &OffsetCommitRequest<'_>,
    wanted: &[ValidatedCommit<'_>],
) -> Result<Vec<i16>, i16> {
    authorize::check(session, Operation::Read, &Resource::group(&*request.group_id))?;
    if request.group_id.is_empty() {
        return Err(error_code::INVALID_GROUP_ID);
    }
    let failed = |error: Error| code(&error);
    // Clients may commit an offset beyond the end of the log.
    let ends = wanted.iter().map(|wanted| (&wanted.log, wanted.note.commit.offset.min(wanted.log.end())));
    let unsynced: Vec<_> = ends.filter(|(log, end)| log.durable_end() < *end).collect();
    request_sync(unsynced.iter().map(|(log, _)| *log));
    for (log, end) in unsynced {
        until_durable(log, end).await.map_err(failed)?;
    }
    let opened = session.blocking(|| {
        // Complete decided transactions first, or their offsets would later overwrite this commit.
        transactions(session)?;
        session.groups().offsets()
    });
    let offsets = opened.await.map_err(failed)?;
    let group = &*request.group_id;
    let notes: Vec<OffsetAndMetadata<'_>> = wanted.iter().map(|wanted| wanted.keep_in_range(&offsets, group)).collect();
    let epoch = request.generation_id_or_member_epoch;
    let (end, codes) = if epoch < 0 {
        // A consumer with manually assigned partitions may commit only while the group has no members.
        let noted = session.groups().while_empty(group, || offsets.commit_with_metadata(group, &notes));
        let end = noted.map_err(|error| match error {
            Error::GroupNotEmpty { .. } => error_code::UNKNOWN_MEMBER_ID,
            error => code(&error),
        })?;
        (end, vec![0; notes.len()])
    } else {
        let group = ClientGroups::of(session).find(group).ok_or(error_code::ILLEGAL_GENERATION)?;
        let instance = request.group_instance_id.as_deref();
        let caller = Caller { member: &request.member_id, instance, generation: epoch };
        group.commit(caller, &notes).map_err(failed)??
    };
    offsets.schedule_rewrite_if_due();
    offsets.changelog().until_synced(end).await.map_err(failed)?;
    Ok(codes)
}

/// Loads the transaction state, and returns `None` if no transaction can commit offsets. That includes a changelog that
/// is permanently unreadable, because its transactions will never complete.
fn transactions(session: &RequestContext) -> Result<Option<Arc<TransactionCoordinator>>> {
    match Transactions::if_any(session.broker()) {
        // In a cluster, another node may have an intact copy.
        Err(error @ Error::Damaged(_)) if session.registry().context().replication.get().is_some() => Err(error),
        Err(Error::Damaged(_) | Error::UnsupportedVersion { .. }) => Ok(None),
        loaded => loaded,
    }
}

/// Handles OffsetFetch. A partition without a committed offset gets offset -1 and no error.
pub(crate) async fn offset_fetch(
    session: &RequestContext,
    request: OffsetFetchRequest<'_>,
    version: i16,
) -> Option<OffsetFetchResponse<'static>> {
    let offsets = session.blocking(|| session.groups().offsets_if_any()).await;
    // With `require_stable`, a consumer must not start from an offset that a pending transaction may replace.
    let book = match request.require_stable {
        true => {
            let book = || Ok(transactions(session)?.inspect(|book| book.expire(session.broker())));
            session.blocking(book).await
        }
        false => Ok(None),
    };
    let (offsets, book) = match book {
        Ok(book) => (offsets, book),
        Err(error) => (Err(error), None),
    };
    let unstable = |group: &str| book.as_ref().map(|book| book.unstable(group)).unwrap_or_default();
    // List the topics once, because a request may name many groups.
    let listed = Listed::new(session.registry().names_with_ids());
    let reader = Reader { session, listed: &listed, unstable: &unstable, is_by_id: version >= 10 };
    if version >= 8 {
        let answer = |group| match &offsets {
            Ok(offsets) => reader.fetch_group(offsets.as_deref(), group),
            Err(error) => OffsetFetchResponseGroup {
                group_id: group.group_id.into_owned().into(),
                error_code: code(error),
                ..Default::default()
            },
        };
        let groups = request.groups.into_iter().map(answer).collect();
        return Some(OffsetFetchResponse { groups, ..Default::default() });
    }
    let offsets = match offsets {
        Ok(offsets) => offsets,
        Err(error) => return Some(OffsetFetchResponse { error_code: code(&error), ..Default::default() }),
    };
    let topics = request.topics.map(|topics| {
        let topic = |topic: OffsetFetchRequestTopic<'_>| OffsetFetchRequestTopics {
            name: topic.name.into_owned().into(),
            partition_indexes: topic.partition_indexes,
            ..Default::default()
        };
        topics.into_iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup { group_id: request.group_id, topics, ..Default::default() };
    let fetched = reader.fetch_group(offsets.as_deref(), group);
    let topic = |topic: OffsetFetchResponseTopics<'static>| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(Into::into).collect(),
        ..Default::default()
    };
    let topics = fetched.topics.into_iter().map(topic).collect();
    Some(OffsetFetchResponse { topics, error_code: fetched.error_code, ..Default::default() })
}

/// A snapshot of all topics, indexed by name and by ID.
struct Listed {
    ids: HashMap<String, TopicId>,
    names: BTreeMap<TopicId, TopicName>,
}

impl Listed {
    fn new(topics: Vec<(TopicName, TopicId)>) -> Self {
        let ids = topics.iter().map(|(name, id)| (name.to_string(), *id)).collect();
        Self { ids, names: topics.into_iter().map(|(name, id)| (id, name)).collect() }
    }
}

/// Context shared by all groups in one OffsetFetch request.
struct Reader<'a> {
    session: &'a RequestContext,
    listed: &'a Listed,
    unstable: &'a dyn Fn(&str) -> BTreeSet<TopicIdPartition>,
    is_by_id: bool,
}

impl Reader<'_> {
    fn fetch_group(
        &self,
        offsets: Option<&Offsets>,
        asked: OffsetFetchRequestGroup<'_>,
    ) -> OffsetFetchResponseGroup<'static> {
        let Self { session, listed, unstable, is_by_id } = *self;
        let group = asked.group_id.into_owned();
        if let Err(error_code) = authorize::check(session, Operation::Describe, &Resource::group(&*group)) {
            return OffsetFetchResponseGroup { group_id: group.into(), error_code, ..Default::default() };
        }
        let may_describe = |name: &str| session.caller().may(Operation::Describe, &Resource::topic(name));
        let unstable = unstable(&group);
        let committed =
            |place: TopicIdPartition| offsets.and_then(|offsets| offsets.committed_with_metadata(&group, place));
        let topics = match asked.topics {
            Some(topics) => topics
                .into_iter()
                .map(|asked| {
                    let id = if is_by_id {
                        let id = topic_id(asked.topic_id);
                        listed.names.contains_key(&id).then_some(id)
                    } else {
                        listed.ids.get(&*asked.name).copied()
                    };
                    let name = match is_by_id {
                        true => id.and_then(|id| listed.names.get(&id)).map(TopicName::as_str),
                        false => Some(&*asked.name),
                    };
                    let is_allowed = name.is_none_or(may_describe);
                    let partition = |index: &i32| match (id, u32::try_from(*index)) {
                        _ if !is_allowed => OffsetFetchResponsePartitions {
                            error_code: error_code::TOPIC_AUTHORIZATION_FAILED,
                            ..fetched(*index, None)
                        },
                        (None, _) if is_by_id => OffsetFetchResponsePartitions {
                            error_code: error_code::UNKNOWN_TOPIC_ID,
                            ..fetched(*index, None)
                        },
                        (Some(id), Ok(partition)) if unstable.contains(&(id, partition)) => {
                            OffsetFetchResponsePartitions {
                                error_code: error_code::UNSTABLE_OFFSET_COMMIT,
                                ..fetched(*index, None)
                            }
                        }
                        (Some(id), Ok(partition)) => fetched(*index, committed((id, partition))),
                        _ => fetched(*index, None),
                    };
                    OffsetFetchResponseTopics {
                        name: asked.name.into_owned().into(),
                        topic_id: asked.topic_id,
                        partitions: asked.partition_indexes.iter().map(partition).collect(),
                        ..Default::default()
                    }
                })
                .collect(),
            None => {
                let all = offsets.map(|offsets| offsets.of_group(&group)).unwrap_or_default();
                let partition = |(_, partition, committed): &(TopicId, u32, Committed)| {
                    fetched(i32::try_from(*partition).unwrap_or(i32::MAX), Some(committed.clone()))
                };
                // The offsets are sorted, so the partitions of a topic are adjacent.
                let topic = |theirs: &[(TopicId, u32, Committed)]| {
                    let (id, _, _) = theirs.first()?;
                    let name = listed.names.get(id).filter(|name| may_describe(name.as_str()))?;
                    Some(OffsetFetchResponseTopics {
                        name: name.to_string().into(),
                        topic_id: id.0.to_be_bytes(),
                        partitions: theirs.iter().map(partition).collect(),
                        ..Default::default()
                    })
                };
                all.chunk_by(|one, next| one.0 == next.0).filter_map(topic).collect()
            }
        };
        OffsetFetchResponseGroup { group_id: group.into(), topics, ..Default::default() }
    }
}

fn fetched(partition_index: i32, committed: Option<Committed>) -> OffsetFetchResponsePartitions<'static> {
    let Some(committed) = committed else {
        let metadata = Some("".into());
        return OffsetFetchResponsePartitions { partition_index, committed_offset: -1, metadata, ..Default::default() };
    };
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: i64::try_from(committed.offset).unwrap_or(i64::MAX),
        committed_leader_epoch: committed.leader_epoch.unwrap_or(-1),
        metadata: Some(committed.metadata.into()),
        ..Default::default()
    }
}

impl From<OffsetFetchResponsePartitions<'static>> for OffsetFetchResponsePartition<'static> {
    fn from(partition: OffsetFetchResponsePartitions<'static>) -> Self {
        Self {
            partition_index: partition.partition_index,
            committed_offset: partition.committed_offset,
            committed_leader_epoch: partition.committed_leader_epoch,
            metadata: partition.metadata,
            error_code: partition.error_code,
            ..Default::default()
        }
    }
}

/// Handles OffsetDelete, which deletes a group's offsets for partitions that the group is not consuming.
pub(crate) async fn offset_delete(
    session: &RequestContext,
    request: OffsetDeleteRequest<'_>,
    _: i16,
) -> Option<OffsetDeleteResponse<'static>> {
    Some(match session.blocking(|| delete(session, &request)).await {
        Ok(topics) => OffsetDeleteResponse { topics, ..Default::default() },
        Err(error_code) => OffsetDeleteResponse { error_code, ..Default::default() },
    })
}

fn delete(
    session: &RequestContext,
    request: &OffsetDeleteRequest<'_>,
) -> Result<Vec<OffsetDeleteResponseTopic<'static>>, i16> {
    let failed = |error: Error| code(&error);
    let group = &*request.group_id;
    authorize::check(session, Operation::Delete, &Resource::group(group))?;
    let live = session.groups().live(group).map(|live| live.describe());
    let has_group_for_itself = session.groups().reserved_groups().contains(group);
    let offsets = session.groups().offsets_if_any().map_err(failed)?;
    let is_known = live.as_ref().is_some_and(|live| !live.members.is_empty())
        || offsets.as_ref().is_some_and(|offsets| !offsets.of_group(group).is_empty());
    if has_group_for_itself {
        return Err(error_code::NON_EMPTY_GROUP);
    }
    let Some(offsets) = offsets.filter(|_| is_known) else { return Err(error_code::GROUP_ID_NOT_FOUND) };
    let subscribed: BTreeSet<TopicId> =
        live.into_iter().flat_map(|live| live.members).flat_map(|member| member.topics).collect();
    let (mut places, mut topics) = (Vec::new(), Vec::new());
    for asked in &request.topics {
        let topic = find(session, &asked.name, [0; 16], false);
        let mut partition = |index: i32| {
            let topic = topic.as_ref().map_err(|code| *code)?;
            if subscribed.contains(&topic.id()) {
                return Err(error_code::GROUP_SUBSCRIBED_TO_TOPIC);
            }
            let known = u32::try_from(index).ok().filter(|index| *index < topic.partition_count());
            places.push((topic.id(), known.ok_or(error_code::UNKNOWN_TOPIC_OR_PARTITION)?));
            Ok(())
        };
        let partitions = asked.partitions.iter().map(|asked| OffsetDeleteResponsePartition {
            partition_index: asked.partition_index,
            error_code: partition(asked.partition_index).err().unwrap_or(0),
            ..Default::default()
        });
        let partitions = partitions.collect();
        let name = asked.name.to_string().into();
        topics.push(OffsetDeleteResponseTopic { name, partitions, ..Default::default() });
    }
    let removed = offsets.remove(group, &places).map_err(failed)?;
    offsets.rewrite_if_due();
    offsets.changelog().sync_to(removed.end).map_err(failed)?;
    Ok(topics)
}

/// Converts a wire UUID to a topic ID.
fn topic_id(bytes: [u8; 16]) -> TopicId {
    TopicId(u128::from_be_bytes(bytes))
}
