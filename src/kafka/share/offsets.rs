//! Reads, resets and deletes the positions of a share group, on the group coordinator.
//!
//! A position is the group's committed offset together with the stored state of its queue. Reading it needs no other
//! node. Changing it works as for a consumer group, once the queue is closed.

use std::time::Duration;

use crate::admin::queues::backlog::StoredQueue;
use crate::admin::queues::lag::PartitionLag;
use crate::broker::Broker;
use crate::broker::group::remote::admin_messages::GroupAdminRequest;
use crate::broker::topic::handle::Topic;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicIdPartition};
use crate::kafka::context::RequestContext;
use crate::kafka::share::groups::ShareGroups;
use crate::kafka::share::messages::Refusal;
use crate::kafka::share::service::ShareService;
use crate::platform::time::Deadline;
use crate::queue::builder::{QueueRegistry, pause};
use crate::wire::protocol::error_code;

/// How long a change waits for the group's queue to close. It covers the session timeout of a node that has died.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The finished jobs of a share group, in each partition that it has a position in.
#[derive(Default)]
pub(crate) struct Positions(Option<StoredQueue>);

impl Positions {
    /// Reads the positions of `group`. Blocks.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`], or any error from reading the committed offsets or the queue's state.
    pub(crate) fn read(broker: &Broker, group: &str) -> Result<Self> {
        broker.all_groups().check_coordinates()?;
        Ok(Self(Some(StoredQueue::read(broker, group)?)))
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = TopicIdPartition> {
        self.0.iter().flat_map(|queue| queue.commits.keys().copied())
    }

    fn queue_in(&self, place: TopicIdPartition) -> Option<&StoredQueue> {
        self.0.as_ref().filter(|queue| queue.commits.contains_key(&place))
    }

    /// Returns the offset from which the group still needs a partition, and the number of unfinished jobs, or `None` if
    /// the group has no position there. Blocks.
    ///
    /// # Errors
    /// Any error from opening the partition or finding its end.
    pub(crate) fn start_and_lag(
        &self,
        session: &RequestContext,
        place: TopicIdPartition,
    ) -> Result<Option<(Offset, u64)>> {
        if self.queue_in(place).is_some() { self.in_topic(&session.topic_by_id(place.0)?, place.1) } else { Ok(None) }
    }

    /// Returns the same as [`start_and_lag`](Self::start_and_lag), for a topic that is open.
    pub(crate) fn in_topic(&self, topic: &Topic, partition: PartitionId) -> Result<Option<(Offset, u64)>> {
        let Some(queue) = self.queue_in((topic.id(), partition)) else { return Ok(None) };
        let partition = topic.partition(partition)?;
        // This brings the offsets of a log on another node up to date.
        partition.log().offset_of(Start::Latest, Visibility::APPENDED)?;
        let jobs = PartitionLag::new(queue, partition);
        Ok(Some((jobs.start(), jobs.lag()?)))
    }
}

/// Checks that a share group has no members.
///
/// # Errors
/// `NON_EMPTY_GROUP` or `NOT_COORDINATOR`.
pub(crate) fn check_empty(session: &RequestContext, group: &str) -> Result<(), Refusal> {
    let members = ShareGroups::of(session.broker()).with_members(session.broker(), |members| {
        members.group(group, session.clock().uptime()).map_or(0, |group| group.members.len())
    })?;
    if members == 0 { Ok(()) } else { Err(not_empty(&Error::GroupNotEmpty { group: group.into(), members })) }
}

/// Closes the queue of a share group without members, and runs `change` on its committed offsets. Blocks.
///
/// # Errors
/// `NON_EMPTY_GROUP` if the group has members or in-process workers, or the coordinator's error.
pub(crate) fn change(session: &RequestContext, change: &GroupAdminRequest) -> Result<(), Refusal> {
    let (broker, group, deadline) = (session.broker(), change.group(), Deadline::after(CLOSE_TIMEOUT));
    loop {
        check_empty(session, group)?;
        if !broker.extension(QueueRegistry::default).has_workers(group) {
            ShareService::of(broker).host.close(group);
        }
        let error = match broker.handle_group_admin(change) {
            Ok(_) => return Ok(()),
            Err(error @ Error::GroupNotEmpty { .. }) => error,
            Err(error) => return Err(error.into()),
        };
        let is_closing = session.groups().live(group).is_none()
            && match session.cluster() {
                Some(_) => session.groups().request_handover(group),
                None => !broker.extension(QueueRegistry::default).has_workers(group),
            };
        if !is_closing || deadline.left().is_none() {
            return Err(not_empty(&error));
        }
        pause();
    }
}

fn not_empty(error: &Error) -> Refusal {
    Refusal::new(error_code::NON_EMPTY_GROUP, error.to_string())
}
