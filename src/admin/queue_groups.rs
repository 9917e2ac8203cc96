//! What the administration and the metrics of groups need to know about a group that is a queue.

use std::sync::Arc;

pub(crate) use crate::admin::queues::backlog::StoredQueue;
use crate::admin::queues::backlog::{Commits, commits_of_queues, is_by_queue};
pub(crate) use crate::admin::queues::lag::PartitionLag;
use crate::admin::queues::state::StateHandle;
use crate::broker::Broker;
use crate::broker::group::offsets::Offsets;
use crate::broker::group::resume::ResumePoints;
use crate::common::config::Start;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, TopicIdPartition};
pub(crate) use crate::queue::builder::metrics as open_queues;
use crate::queue::builder::{QueueRegistry, table_if_any};

/// Returns the stored state of `group` if it is a work queue or share group.
pub(crate) fn stored(broker: &Broker, group: &str, offsets: &Offsets) -> Result<Option<StoredQueue>> {
    let commits: Commits = offsets.of_group(group).into_iter().map(|(id, at, it)| ((id, at), it)).collect();
    let is_queue = commits.values().any(is_by_queue);
    is_queue.then(|| StoredQueue::with_commits(broker, group, commits)).transpose()
}

/// The commits of all groups that are queues.
#[derive(Default)]
pub(crate) struct QueueCommits(SortedMap<Arc<str>, Commits>);

impl QueueCommits {
    pub(crate) fn new(offsets: &Offsets) -> Self {
        Self(commits_of_queues(offsets))
    }

    /// Does [`stored`] once for `group`, without waiting for another node.
    pub(crate) fn take(&mut self, broker: &Broker, group: &str) -> Result<Option<StoredQueue>> {
        let Some(commits) = self.0.remove(group) else { return Ok(None) };
        let state = StateHandle::if_reachable(broker, group)?;
        Ok(Some(StoredQueue::with_state(broker, group, commits, state)))
    }
}

/// Counts the workers of the queue `group` in this broker, and its share consumers if this broker is the coordinator.
pub(crate) fn count_workers(broker: &Broker, group: &str) -> usize {
    let groups = broker.all_groups();
    let share_consumers = groups.check_coordinates().map_or(0, |term| groups.share_groups.count_members(group, term));
    share_consumers + broker.extension(QueueRegistry::default).count_workers(group)
}

/// Deletes the delivery state of the queue `group` in `places`, or everywhere, and waits for the fsync. The group has had commits
/// in the partitions `meant`, and `resume_points` for those that had expired.
pub(crate) fn delete_state(
    broker: &Broker,
    group: &str,
    places: Option<&[TopicIdPartition]>,
    mut meant: Vec<TopicIdPartition>,
    resume_points: &ResumePoints,
) -> Result<()> {
    let Some(queues) = table_if_any(broker, group)? else { return Ok(()) };
    let groups = broker.all_groups();
    let is_meant = |key: &TopicIdPartition| places.is_none_or(|places| places.contains(key));
    // A queue also has state where its committed offset has expired, or where an earlier deletion has failed here.
    // Its other rows say how far it has redriven its dead letters, and stay.
    let has_expired = |key: &TopicIdPartition| matches!(resume_points.of(*key), Some(Start::Offset(_)));
    let has_jobs = |key: &TopicIdPartition| {
        queues.worker_settings(group, key.0).is_some()
            || (groups.share_groups.is_known(group) && !queues.has_worker_settings(group))
    };
    let is_left = |key: &TopicIdPartition| has_expired(key) || (places.is_none() && has_jobs(key));
    meant.extend(queues.partitions_of(group).into_iter().filter(is_meant).filter(is_left));
    // A queue that continues to exist keeps the waiting jobs that have left their topic.
    let kept_before = if places.is_none() { 0 } else { Offset::MAX };
    let end = groups.while_empty(group, || {
        let end = queues.rewind_partitions(group, meant.iter().map(|key| (*key, 0, kept_before)))?;
        Ok(end.max(if places.is_none() { queues.forget_worker_settings(group)? } else { 0 }))
    })?;
    queues.changelog().sync_to(end)
}

/// Clears the acks and delivery counts of the queue `group` from these offsets on, and waits for the fsync. Parked jobs before
/// them are not read again, so they stay.
#[cfg_attr(not(feature = "network"), allow(dead_code))]
pub(crate) fn rewind(broker: &Broker, group: &str, places: Vec<(TopicIdPartition, Offset)>) -> Result<()> {
    let Some(queues) = table_if_any(broker, group)? else { return Ok(()) };
    let end = queues.rewind_partitions(group, places.into_iter().map(|(key, at)| (key, at, at)))?;
    queues.changelog().sync_to(end)
}
