//! Handlers for DescribeLogDirs and AlterReplicaLogDirs. A broker has one log directory, its data directory.

use std::borrow::Cow;

use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicName};
use crate::kafka::authorize::check;
use crate::kafka::context::RequestContext;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::log_dirs::{
    AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse,
    AlterReplicaLogDirsResponseAlterReplicaLogDirPartitionResult as PartitionResult,
    AlterReplicaLogDirsResponseAlterReplicaLogDirTopicResult as TopicResult, DescribeLogDirsPartition,
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResult, DescribeLogDirsTopic,
};

/// Handles DescribeLogDirs, listing the size of the requested partitions that this node stores. Unlike Kafka, it
/// omits the topics that the client may not describe.
pub(crate) async fn describe_log_dirs(
    session: &RequestContext,
    request: DescribeLogDirsRequest<'_>,
    _version: i16,
) -> Option<DescribeLogDirsResponse<'static>> {
    if let Err(error_code) = check(session, Operation::Describe, &Resource::CLUSTER) {
        return Some(DescribeLogDirsResponse { error_code, ..Default::default() });
    }
    let requested = request.topics.as_ref().map(|topics| {
        let partitions = topics.iter().flat_map(|topic| topic.partitions.iter().map(|index| (&*topic.topic, *index)));
        partitions.collect::<SortedSet<_>>()
    });
    let describe = || {
        let context = session.registry().context();
        let is_shown = |name: &TopicName| {
            !name.is_internal() && session.caller().may(Operation::Describe, &Resource::topic(name.as_str()))
        };
        let topics = context.meta.topics().into_iter().filter(|(name, _)| is_shown(name)).map(|(name, entry)| {
            let is_requested =
                |index: &i32| requested.as_ref().is_none_or(|requested| requested.contains(&(name.as_str(), *index)));
            let indexes = (0..entry.config.partitions).map(PartitionId::cast_signed).filter(is_requested);
            let partitions = sizes(session, &name, indexes.collect());
            DescribeLogDirsTopic { name: Cow::Owned(name.to_string()), partitions, ..Default::default() }
        });
        let bytes = |bytes: Option<u64>| bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);
        DescribeLogDirsResult {
            log_dir: Cow::Owned(log_dir(session)),
            topics: topics.filter(|topic| !topic.partitions.is_empty()).collect(),
            total_bytes: bytes(context.fs.total_space(&context.dir)),
            usable_bytes: bytes(context.fs.free_space(&context.dir).ok()),
            ..Default::default()
        }
    };
    Some(DescribeLogDirsResponse { results: vec![session.blocking(describe).await], ..Default::default() })
}

fn log_dir(session: &RequestContext) -> String {
    session.registry().context().dir.display().to_string()
}

/// Returns the sizes of those partitions `indexes` that this node stores. A partition that cannot be opened is omitted,
/// like an offline replica in Kafka.
fn sizes(session: &RequestContext, name: &TopicName, indexes: Vec<i32>) -> Vec<DescribeLogDirsPartition<'static>> {
    let Some(Ok(topic)) = (!indexes.is_empty()).then(|| session.topic(name.as_str())) else { return Vec::new() };
    let size = |partition_index: i32| {
        let partition = topic.partition(partition_index.cast_unsigned()).ok()?;
        let log = Some(partition.log()).filter(|log| log.remote().is_none())?;
        let partition_size = log.stored_bytes().cast_signed();
        Some(DescribeLogDirsPartition { partition_index, partition_size, ..Default::default() })
    };
    indexes.into_iter().filter_map(size).collect()
}

/// Handles AlterReplicaLogDirs. It succeeds only for the directory that a partition is already in.
pub(crate) async fn alter_replica_log_dirs(
    session: &RequestContext,
    request: AlterReplicaLogDirsRequest<'_>,
    _version: i16,
) -> Option<AlterReplicaLogDirsResponse<'static>> {
    let (allowed, own_dir) = (check(session, Operation::Alter, &Resource::CLUSTER), log_dir(session));
    // As in Kafka, the last entry for a partition counts.
    let mut targets: SortedMap<&str, SortedMap<i32, &str>> = SortedMap::new();
    for dir in &request.dirs {
        for topic in &dir.topics {
            targets.entry(&topic.name).or_default().extend(topic.partitions.iter().map(|index| (*index, &*dir.path)));
        }
    }
    let alter = |name: &str, index: i32, target: &str| {
        allowed?;
        if target != own_dir {
            return Err(error_code::LOG_DIR_NOT_FOUND);
        }
        let code = |error| match error {
            Error::InvalidName(_) => error_code::UNKNOWN_TOPIC_OR_PARTITION,
            error => error_code::code(&error),
        };
        let topic = session.topic(name).map_err(code)?;
        let is_local = topic.partition(index.cast_unsigned()).map_err(code)?.log().remote().is_none();
        if is_local { Ok(()) } else { Err(error_code::REPLICA_NOT_AVAILABLE) }
    };
    let result = |(name, partitions): (&str, SortedMap<i32, &str>)| {
        let partitions = partitions.into_iter().map(|(partition_index, target)| PartitionResult {
            partition_index,
            error_code: alter(name, partition_index, target).err().unwrap_or(0),
            ..Default::default()
        });
        TopicResult { topic_name: Cow::Owned(name.into()), partitions: partitions.collect(), ..Default::default() }
    };
    let results = session.blocking(|| targets.into_iter().map(result).collect()).await;
    Some(AlterReplicaLogDirsResponse { results, ..Default::default() })
}
