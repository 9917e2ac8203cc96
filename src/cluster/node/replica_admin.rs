//! The operator's changes to the number of replicas: removing a member, the replication factor, and what topics require.
//!
//! The state machine decides whether a change leaves each topic its replicas. This file explains a refusal.

use std::time::Duration;

use crate::cluster::config::check_replication_factor;
use crate::cluster::node::Node;
use crate::cluster::raft::NodeId;
use crate::cluster::raft::command::Item;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::TopicId;
use crate::platform::time::Deadline;

/// How long a change waits for a cluster that has just started to find that all members have this release.
const PLACEMENT_WAIT: Duration = Duration::from_secs(5);

/// The changes, as calls that block until they are committed.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaAdmin<'a>(pub(crate) &'a Node);

impl ReplicaAdmin<'_> {
    /// Starts removing a member. Returns `false` if it is not a member, or the last one.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if a topic requires more replicas than the others can keep, or [`Error::Timeout`].
    pub(crate) fn remove(self, node: NodeId) -> Result<bool> {
        if self.commit(Item::BeginRemoval { node })? {
            return Ok(true);
        }
        let left = self.0.shard(0).state.count_staying(Some(node));
        let Some(member) = self.0.members().remove(&node).filter(|_| left > 0) else { return Ok(false) };
        self.check_topics(left, "node", member.name, "add another node first").map(|()| false)
    }

    pub(crate) fn set_factor(self, replicas: u32) -> Result<()> {
        check_replication_factor(replicas)?;
        self.wait_for_placement(replicas)?;
        while !self.commit(Item::SetReplicas { replicas })? {
            self.check_topics(replicas, "replication_factor", replicas.to_string(), "keep the replication factor")?;
        }
        Ok(())
    }

    pub(crate) fn require(self, topic: TopicId, replicas: u32) -> Result<()> {
        self.wait_for_placement(replicas)?;
        if self.commit(Item::RequireReplicas { topic: topic.0, replicas })? {
            return Ok(());
        }
        let state = &self.0.shard(0).state;
        state.catalog().name_of(topic).ok_or_else(|| Error::TopicDeleted { topic: topic.to_string() })?;
        let kept = state.count_staying(None).min(state.placement().replication_factor);
        Err(refusal(replicas, format!("the cluster keeps {kept} replica(s) of each partition")))
    }

    fn commit(self, item: Item) -> Result<bool> {
        Ok(self.0.proposals().propose(ShardKey::METADATA, item).wait_blocking()? != 0)
    }

    fn wait_for_placement(self, replicas: u32) -> Result<()> {
        let is_placed = || self.0.metadata_state().filter(|state| state.has_roster()).map(drop);
        self.0.shard_changes().wait(Deadline::after(PLACEMENT_WAIT), is_placed).ok_or_else(|| {
            refusal(replicas, "the cluster has not placed its shards yet; try again once it has a quorum".into())
        })
    }

    /// Fails if a topic requires more than `replicas` replicas.
    fn check_topics(self, replicas: u32, setting: &'static str, value: String, remedy: &str) -> Result<()> {
        let Some((topic, required)) = self.0.shard(0).state.topic_requiring_more(replicas) else { return Ok(()) };
        let limit = format!(
            "topic {topic} requires {required} replicas, and would have {replicas}; {remedy}, or lower the requirement with \
             `headwater cluster replicas {replicas} --topic {topic}`"
        );
        Err(Error::InvalidConfig { setting, value, limit })
    }
}

fn refusal(replicas: u32, limit: String) -> Error {
    Error::InvalidConfig { setting: "replication_factor", value: replicas.to_string(), limit }
}
