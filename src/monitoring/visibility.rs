//! The part of the metrics that a principal may see.

use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::types::TopicName;
use crate::monitoring::{MetricsSnapshot, NotReadyReason};

/// What a caller that may describe the cluster may not see of it.
///
/// It sees the topics and groups that it may describe. Whatever can concern any of them is hidden from it: internal topics,
/// pipelines, totals that cannot be split, and the clients of other principals.
#[derive(Clone, Copy)]
pub(crate) struct Restriction<'a>(&'a Caller);

impl<'a> Restriction<'a> {
    /// Returns `None` if the caller may describe every topic and every group. A custom authorizer is also asked about each one in
    /// `snapshot`.
    pub(crate) fn of(caller: &'a Caller, snapshot: &MetricsSnapshot) -> Option<Self> {
        let this = Self(caller);
        let topics =
            snapshot.topics.iter().map(|it| &it.topic).chain(snapshot.memory_topics.iter().map(|it| &it.topic));
        let sees_all = caller.check_describe_all().is_ok()
            && topics.filter(|topic| !topic.is_internal()).all(|topic| this.shows_topic(topic))
            && snapshot.groups.iter().all(|group| this.shows_group(&group.group));
        (!sees_all).then_some(this)
    }

    pub(crate) fn shows_topic(self, topic: &TopicName) -> bool {
        !topic.is_internal() && self.0.may(Operation::Describe, &Resource::topic(topic.as_str()))
    }

    pub(crate) fn shows_group(self, group: &str) -> bool {
        self.0.may(Operation::Describe, &Resource::group(group))
    }

    /// Removes from `snapshot` what the caller may not see.
    pub(crate) fn apply(self, snapshot: &mut MetricsSnapshot) {
        // Every field is named, so that a new one needs a decision.
        let MetricsSnapshot {
            at: _,
            unready,
            disk,
            topics,
            groups,
            queues,
            memory_topics,
            pipelines,
            ports,
            members_evicted,
            records_skipped,
            cluster: _,
        } = snapshot;
        retain_visible_reasons(self.0, unready);
        topics.retain(|topic| self.shows_topic(&topic.topic));
        memory_topics.retain(|topic| self.shows_topic(&topic.topic));
        groups.retain(|group| self.shows_group(&group.group));
        // A queue's counts cover all of its topics.
        queues.retain(|queue| {
            let group = groups.iter().find(|group| group.group == queue.queue);
            group.is_some_and(|group| group.partitions.iter().all(|it| self.shows_topic(&it.partition.topic)))
        });
        for group in groups {
            group.partitions.retain(|it| self.shows_topic(&it.partition.topic));
            for member in &mut group.members {
                member.partitions.retain(|partition| self.shows_topic(&partition.topic));
            }
        }
        for port in ports {
            port.clients.retain(|client| Some(&client.principal) == self.0.principal());
        }
        pipelines.clear();
        disk.used_bytes = None;
        *members_evicted = 0;
        *records_skipped = 0;
    }
}

/// Removes the reasons that name a topic which `caller` may not describe.
pub(super) fn retain_visible_reasons(caller: &Caller, reasons: &mut Vec<NotReadyReason>) {
    let sees_all = caller.check_describe_all().is_ok();
    let shows = |topic: &TopicName| if topic.is_internal() { sees_all } else { Restriction(caller).shows_topic(topic) };
    reasons.retain(|reason| match reason {
        NotReadyReason::Opening(topic) => shows(topic),
        NotReadyReason::Fenced(partition) | NotReadyReason::Refused { partition, .. } => shows(&partition.topic),
        _ => true,
    });
}
