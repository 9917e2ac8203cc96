//! Handlers for OffsetCommit, OffsetFetch and OffsetDelete.
//!
//! Kafka clients and in-process consumers share the same committed offsets, with the same guarantee: the records are
//! synced to disk before the offset that marks them as consumed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::membership_record::Clients;
use crate::broker::group::offsets::{Commit, Committed, OffsetAndMetadata, Offsets, is_metadata_too_long};
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::log::Log;
use crate::log::until_durable::until_all_durable;
use crate::queue::builder::table_if_any;

use super::commit_check::CommitCheck;
use crate::kafka::authorize;
use crate::kafka::context::RequestContext;
use crate::kafka::group::classic::Caller;
use crate::kafka::group::registry::{ClientGroup, ClientGroups};
use crate::kafka::resolve::open_topic;
use crate::kafka::share::groups::ShareGroups;
use crate::kafka::txn::coordinator::{TransactionCoordinator, Transactions};
use crate::wire::protocol::error_code::{self, coordinator_code as code};
use crate::wire::protocol::messages::group_offsets::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
    OffsetFetchResponse, OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};

/// One partition's validated offset from an OffsetCommit request, with the topic and partition index of its entry in
/// the response.
struct ValidatedCommit<'a> {
    at: (usize, usize),
    note: OffsetAndMetadata<'a>,
    partition: Arc<Partition>,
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
            && self.note.negative.is_none()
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
    let is_allowed = authorize::check(session, Operation::Read, &Resource::group(&*request.group_id));
    let mut topics = Vec::with_capacity(request.topics.len());
    let (mut wanted, mut too_long) = (Vec::new(), Vec::new());
    for (at, asked) in request.topics.iter().enumerate() {
        if is_allowed.is_ok() {
            // `find` reports the errors, with the codes of this API.
            let indexes: Vec<_> = asked.partitions.iter().map(|commit| commit.partition_index).collect();
            let _ = open_topic(session, Operation::Read, &asked.name, asked.topic_id, indexes).await;
        }
        let topic = is_allowed.and_then(|()| find(session, &asked.name, asked.topic_id, version >= 10));
        let mut partitions = Vec::with_capacity(asked.partitions.len());
        for (place, commit) in asked.partitions.iter().enumerate() {
            let (at, partition_index) = ((at, place), commit.partition_index);
            let metadata = commit.committed_metadata.as_deref().unwrap_or_default();
            let found = partition_of(&topic, partition_index);
            match &found {
                Ok(_) if is_metadata_too_long(metadata) => too_long.push(at),
                Ok(partition) => {
                    let (log, epoch) = (Arc::clone(partition.log()), leader_epoch(commit.committed_leader_epoch));
                    let note = OffsetAndMetadata::signed(log.partition_key(), commit.committed_offset, epoch, metadata);
                    wanted.push(ValidatedCommit { at, note, partition: Arc::clone(partition), log });
                }
                Err(_) => {}
            }
            let error_code = found.err().unwrap_or(0);
            partitions.push(OffsetCommitResponsePartition { partition_index, error_code, ..Default::default() });
        }
        let name = asked.name.to_string().into();
        topics.push(OffsetCommitResponseTopic { name, topic_id: asked.topic_id, partitions, ..Default::default() });
    }
    if !wanted.is_empty() || !too_long.is_empty() {
        // An error of the group takes precedence over the length of the metadata.
        let (codes, if_too_long) = match store(session, &request, &wanted, version).await {
            Ok(codes) => (codes, error_code::OFFSET_METADATA_TOO_LARGE),
            Err(code) => (vec![code; wanted.len()], code),
        };
        let stored = wanted.iter().map(|wanted| wanted.at).zip(codes);
        for ((topic, partition), code) in stored.chain(too_long.into_iter().map(|at| (at, if_too_long))) {
            topics[topic].partitions[partition].error_code = code;
        }
    }
    Some(OffsetCommitResponse { topics, ..Default::default() })
}

/// Authorizes reading a topic given by name or ID, and opens it.
pub(super) fn find(session: &RequestContext, name: &str, id: [u8; 16], is_by_id: bool) -> Result<Topic, i16> {
    let may_read = |name: &str| authorize::check(session, Operation::Read, &Resource::topic(name));
    if !is_by_id {
        may_read(name)?;
        return session.topic(name).map_err(|error| lookup_code(&error));
    }
    let found = session.topic_by_id(topic_id(id)).map_err(|error| match lookup_code(&error) {
        error_code::UNKNOWN_TOPIC_OR_PARTITION => error_code::UNKNOWN_TOPIC_ID,
        code => code,
    })?;
    may_read(found.name().as_str())?;
    Ok(found)
}

/// Returns a coordinator's error code for a topic or partition that it cannot open.
pub(super) fn lookup_code(error: &Error) -> i16 {
    match error {
        Error::UnknownTopic { .. } | Error::UnknownPartition { .. } | Error::InvalidName(_) => {
            error_code::UNKNOWN_TOPIC_OR_PARTITION
        }
        error => code(error),
    }
}

/// Returns a partition of a topic that has been looked up, or the error code of the lookup.
pub(super) fn partition_of(topic: &Result<Topic, i16>, index: i32) -> Result<Arc<Partition>, i16> {
    let topic = topic.as_ref().map_err(|code| *code)?;
    topic.partition(index.cast_unsigned()).cloned().map_err(|error| lookup_code(&error))
}

/// Converts a commit's leader epoch. Only -1 means that there is none.
pub(super) fn leader_epoch(epoch: i32) -> Option<i32> {
    (epoch != -1).then_some(epoch)
}

/// Returns whether a group exists in Kafka's sense: it has members or offsets, or has recently had Kafka clients.
///
/// # Errors
/// A retriable code if this node has lost the coordinator role, and with it the members.
pub(super) fn group_exists(session: &RequestContext, group: &str) -> Result<bool, i16> {
    let groups = session.groups();
    let is_known = groups.live(group).is_some()
        || groups.reserved_groups().contains(group)
        || groups.store_if_loaded().and_then(|store| store.read(group, |it| it.clients != Clients::default()))
            == Some(true);
    let offsets = groups.cached_offsets().map_err(|error| code(&error))?;
    Ok(is_known || offsets.has_group(group))
}

/// Rejects a share group, whose offsets have their own APIs. If the names of the share groups cannot be read, consumer
/// groups keep working. May block.
pub(super) fn check_not_share_group(session: &RequestContext, group: &str) -> Result<(), i16> {
    match ShareGroups::of(session.broker()).contains(group) {
        Ok(true) => Err(error_code::GROUP_ID_NOT_FOUND),
        Ok(false) | Err(_) => Ok(()),
    }
}

/// Returns the named group if it has Kafka clients as members. The offsets must have been loaded.
pub(super) fn with_clients(session: &RequestContext, group: &str) -> Option<Arc<ClientGroup>> {
    ClientGroups::of(session).find(group).filter(|group| !group.with(|state, _| state.is_empty()))
}

/// Stores `wanted`, the validated offsets of an OffsetCommit request, and waits until they are durable. Returns a Kafka
/// error code per offset, or one error code for the whole request.
async fn store(
    session: &RequestContext,
    request: &OffsetCommitRequest<'_>,
    wanted: &[ValidatedCommit<'_>],
    version: i16,
) -> Result<Vec<i16>, i16> {
    let failed = |error: Error| code(&error);
    // Clients may commit an offset beyond the end of the log.
    let ends = wanted.iter().map(|wanted| (&wanted.log, wanted.note.commit.offset.min(wanted.log.end())));
    until_all_durable(&Vec::from_iter(ends)).await.map_err(failed)?;
    let name = &*request.group_id;
    let opened = session.blocking(|| {
        // Loading the transactions ranks the pending offsets that have no rank, so that this commit supersedes them.
        let offsets = transactions(session).and_then(|_| session.groups().offsets()).map_err(|error| code(&error))?;
        check_not_share_group(session, name).map(|()| offsets)
    });
    let offsets = opened.await?;
    let notes: Vec<OffsetAndMetadata<'_>> = wanted.iter().map(|wanted| wanted.keep_in_range(&offsets, name)).collect();
    let checks: Vec<_> =
        wanted.iter().map(|it| CommitCheck::new(&offsets, name, &it.partition, it.note.commit.offset)).collect();
    let (member, instance) = (&*request.member_id, request.group_instance_id.as_deref());
    let caller = Caller { member, instance, generation: request.generation_id_or_member_epoch };
    let as_member = || match ClientGroups::of(session).find(name) {
        Some(group) => group.commit(caller, &notes).map_err(failed)?,
        None if group_exists(session, name)? => Err(error_code::UNKNOWN_MEMBER_ID),
        None if version >= 9 => Err(error_code::GROUP_ID_NOT_FOUND),
        None => Err(error_code::ILLEGAL_GENERATION),
    };
    let (end, codes) = if caller.generation < 0 {
        // A consumer with manually assigned partitions may commit only while the group has no members.
        match session.groups().while_empty(name, || offsets.commit_with_metadata(name, &notes)) {
            Ok(end) => (end, vec![0; notes.len()]),
            Err(Error::GroupNotEmpty { .. }) if member.is_empty() && instance.is_none() => {
                return Err(error_code::UNKNOWN_MEMBER_ID);
            }
            Err(Error::GroupNotEmpty { .. }) => as_member()?,
            Err(error) => return Err(failed(error)),
        }
    } else {
        as_member()?
    };
    for (check, _) in checks.into_iter().zip(&codes).filter(|(_, code)| **code == 0) {
        check.raise_alerts(session, &offsets);
    }
    offsets.schedule_rewrite_if_due();
    offsets.changelog().until_synced(end).await.map_err(failed)?;
    Ok(codes)
}

/// Loads the transaction state, and returns `None` if no transaction can commit offsets. That includes a changelog that
/// is permanently unreadable, because its transactions will never complete.
fn transactions(session: &RequestContext) -> Result<Option<Arc<TransactionCoordinator>>> {
    match Transactions::if_any(session.broker()) {
        // In a cluster, another node may have an intact copy.
        Err(error @ Error::Damaged(_)) if !session.registry().context().role().is_standalone() => Err(error),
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
    let coordinator = match request.require_stable {
        true => {
            let coordinator = || Ok(transactions(session)?.inspect(|coordinator| coordinator.expire(session.broker())));
            session.blocking(coordinator).await
        }
        false => Ok(None),
    };
    let (offsets, coordinator) = match coordinator {
        Ok(coordinator) => (offsets, coordinator),
        Err(error) => (Err(error), None),
    };
    let unstable =
        |group: &str| coordinator.as_ref().map(|coordinator| coordinator.unstable(group)).unwrap_or_default();
    // List the topics once, because a request may name many groups.
    let listed = Listed::new(session.registry().names_with_ids());
    let reader = Reader { session, listed: &listed, unstable: &unstable, is_by_id: version >= 10 };
    let offsets = offsets.as_ref().map(|offsets| offsets.as_deref()).map_err(code);
    let answer = |mut group: OffsetFetchRequestGroup<'_>| {
        let (topics, error_code) = match reader.fetch_group(offsets, &mut group) {
            Ok(topics) => (topics, 0),
            // Version 1 has no error code for the group.
            Err(code) if version < 2 => {
                (group.topics.into_iter().flatten().map(|it| refused(it, code)).collect(), code)
            }
            Err(code) => (Vec::new(), code),
        };
        OffsetFetchResponseGroup {
            group_id: group.group_id.into_owned().into(),
            topics,
            error_code,
            ..Default::default()
        }
    };
    if version >= 8 {
        let groups = without_repeated_groups(request.groups).into_iter().map(answer).collect();
        return Some(OffsetFetchResponse { groups, ..Default::default() });
    }
    let topics = request.topics.map(|topics| {
        let topic = |topic: OffsetFetchRequestTopic<'_>| OffsetFetchRequestTopics {
            name: topic.name.into_owned().into(),
            partition_indexes: topic.partition_indexes,
            ..Default::default()
        };
        topics.into_iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup { group_id: request.group_id, topics, ..Default::default() };
    let fetched = answer(group);
    let topic = |topic: OffsetFetchResponseTopics<'static>| OffsetFetchResponseTopic {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(Into::into).collect(),
        ..Default::default()
    };
    let topics = fetched.topics.into_iter().map(topic).collect();
    Some(OffsetFetchResponse { topics, error_code: fetched.error_code, ..Default::default() })
}

/// Keeps the last entry of each group. Clients look up a response's groups by name, so they see only the last.
fn without_repeated_groups(mut groups: Vec<OffsetFetchRequestGroup<'_>>) -> Vec<OffsetFetchRequestGroup<'_>> {
    let mut seen = HashSet::new();
    groups.reverse();
    groups.retain(|group| seen.insert(group.group_id.clone()));
    groups.reverse();
    groups
}

/// A snapshot of all topics, indexed by name and by ID.
struct Listed {
    ids: HashMap<String, TopicId>,
    names: SortedMap<TopicId, TopicName>,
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
    unstable: &'a dyn Fn(&str) -> SortedSet<TopicIdPartition>,
    is_by_id: bool,
}

impl Reader<'_> {
    /// Returns a group's offsets, or its error code. `offsets` is the result of loading the offsets of all groups.
    fn fetch_group(
        &self,
        offsets: Result<Option<&Offsets>, i16>,
        asked: &mut OffsetFetchRequestGroup<'_>,
    ) -> Result<Vec<OffsetFetchResponseTopics<'static>>, i16> {
        let Self { session, listed, unstable, is_by_id } = *self;
        let group = &*asked.group_id;
        authorize::check(session, Operation::Describe, &Resource::group(group))?;
        let offsets = offsets?;
        if let Some(clients) = ClientGroups::of(session).find(group) {
            clients
                .check_offset_fetch(asked.member_id.as_deref(), asked.member_epoch)
                .map_err(|error| code(&error))??;
        }
        let may_describe = |name: &str| session.caller().may(Operation::Describe, &Resource::topic(name));
        // Read this first: a transaction stores its offsets before they become stable.
        let unstable = unstable(group);
        let if_stable = |place: TopicIdPartition, committed| match unstable.contains(&place) {
            true => failed_partition(place.1.cast_signed(), error_code::UNSTABLE_OFFSET_COMMIT),
            false => fetched(place.1.cast_signed(), committed),
        };
        let Some(topics) = asked.topics.take() else {
            let all = offsets.map(|offsets| offsets.of_group_with_negative(group)).unwrap_or_default();
            let partition = |(id, partition, committed): &(TopicId, PartitionId, Committed)| {
                if_stable((*id, *partition), Some(committed.clone()))
            };
            // The offsets are sorted, so the partitions of a topic are adjacent.
            let topic = |theirs: &[(TopicId, PartitionId, Committed)]| {
                let (id, _, _) = theirs.first()?;
                let name = listed.names.get(id).filter(|name| may_describe(name.as_str()))?;
                Some(OffsetFetchResponseTopics {
                    name: name.to_string().into(),
                    topic_id: id.0.to_be_bytes(),
                    partitions: theirs.iter().map(partition).collect(),
                    ..Default::default()
                })
            };
            return Ok(all.chunk_by(|one, next| one.0 == next.0).filter_map(topic).collect());
        };
        let (mut found, mut rejected) = (Vec::with_capacity(topics.len()), Vec::new());
        let mut answered = HashSet::new();
        for mut asked in topics {
            let (id, name) = match is_by_id {
                true => {
                    (Some(topic_id(asked.topic_id)), listed.names.get(&topic_id(asked.topic_id)).map(TopicName::as_str))
                }
                false => (listed.ids.get(&*asked.name).copied(), Some(&*asked.name)),
            };
            if let Some(id) = id {
                // An offset has up to 4 KiB of metadata.
                asked.partition_indexes.retain(|index| answered.insert((id, *index)));
            }
            match name.map(may_describe) {
                None => rejected.push(refused(asked, error_code::UNKNOWN_TOPIC_ID)),
                Some(false) => rejected.push(refused(asked, error_code::TOPIC_AUTHORIZATION_FAILED)),
                Some(true) => found.push(answer_topic(asked, |index| match id.map(|id| (id, index.cast_unsigned())) {
                    Some(place) => if_stable(place, offsets.and_then(|it| it.committed_or_negative(group, place))),
                    None => fetched(index, None),
                })),
            }
        }
        found.append(&mut rejected);
        Ok(found)
    }
}

fn answer_topic(
    asked: OffsetFetchRequestTopics<'_>,
    partition: impl Fn(i32) -> OffsetFetchResponsePartitions<'static>,
) -> OffsetFetchResponseTopics<'static> {
    OffsetFetchResponseTopics {
        name: asked.name.into_owned().into(),
        topic_id: asked.topic_id,
        partitions: asked.partition_indexes.into_iter().map(partition).collect(),
        ..Default::default()
    }
}

fn refused(asked: OffsetFetchRequestTopics<'_>, code: i16) -> OffsetFetchResponseTopics<'static> {
    answer_topic(asked, |index| failed_partition(index, code))
}

fn failed_partition(index: i32, error_code: i16) -> OffsetFetchResponsePartitions<'static> {
    OffsetFetchResponsePartitions { error_code, ..fetched(index, None) }
}

fn fetched(partition_index: i32, committed: Option<Committed>) -> OffsetFetchResponsePartitions<'static> {
    let Some(committed) = committed else {
        let metadata = Some("".into());
        return OffsetFetchResponsePartitions { partition_index, committed_offset: -1, metadata, ..Default::default() };
    };
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: committed.negative.unwrap_or(i64::try_from(committed.offset).unwrap_or(i64::MAX)),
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
    if group.is_empty() {
        return Err(error_code::INVALID_GROUP_ID);
    }
    check_not_share_group(session, group)?;
    let offsets = session.groups().offsets_if_any().map_err(failed)?;
    let offsets = offsets.ok_or(error_code::GROUP_ID_NOT_FOUND)?;
    if !group_exists(session, group)? {
        return Err(error_code::GROUP_ID_NOT_FOUND);
    }
    let subscribed_names = match with_clients(session, group) {
        Some(clients) => clients.subscribed_topics().ok_or(error_code::NON_EMPTY_GROUP)?,
        None if session.groups().reserved_groups().contains(group) => return Err(error_code::NON_EMPTY_GROUP),
        None => SortedSet::new(),
    };
    let members = session.groups().live(group).into_iter().flat_map(|live| live.describe().members);
    let subscribed: SortedSet<TopicId> = members.flat_map(|member| member.topics).collect();
    let (mut places, mut topics) = (Vec::new(), Vec::new());
    for asked in &request.topics {
        let topic = find(session, &asked.name, [0; 16], false);
        let mut partition = |index: i32| {
            let topic = topic.as_ref().map_err(|code| *code)?;
            let known = u32::try_from(index).ok().filter(|index| *index < topic.partition_count());
            let known = known.ok_or(error_code::UNKNOWN_TOPIC_OR_PARTITION)?;
            if subscribed.contains(&topic.id()) || subscribed_names.contains(&*asked.name) {
                return Err(error_code::GROUP_SUBSCRIBED_TO_TOPIC);
            }
            places.push((topic.id(), known));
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
    // A work queue's own state decides what it delivers, so that state must be reset too.
    let queues = table_if_any(session.broker(), group).map_err(failed)?;
    if queues.is_some_and(|queues| queues.partitions_of(group).iter().any(|key| places.contains(key))) {
        return match session.broker().delete_group_offsets(group, Some(&places)) {
            Ok(_) => Ok(topics),
            Err(Error::GroupNotEmpty { .. }) => Err(error_code::NON_EMPTY_GROUP),
            Err(error) => Err(failed(error)),
        };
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
