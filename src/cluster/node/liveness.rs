//! What a node knows about the other members from its periodic checks: who is down, and how far each has come.
//!
//! The result shapes the placement, and what Kafka clients and operators are told. Acks and elections do not depend on it.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::protocol::node::{NodeReport, StorageReport};
use crate::cluster::raft::NodeId;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::Timestamp;

/// The number of checks in a row that a member must miss to be fenced. A check takes one to two seconds. Counting checks
/// instead of time keeps a node that was itself stalled from fencing the others.
const MISSED_CHECKS_MAX: u32 = 3;

/// How long a member must have responded without a break to get its leadership back: after its first recent outage, its
/// second, and any later one. Each change of leader pauses the sends.
const LEADERSHIP_DELAYS: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(15), Duration::from_secs(45)];
/// The time without an outage after which the earlier ones are forgotten.
const OUTAGES_KEPT: Duration = Duration::from_secs(300);

/// The state of each member at the last check.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    members: SortedMap<NodeId, MemberProgress>,
    fenced: SortedSet<NodeId>,
    /// The last report of each member that has sent one.
    pub(crate) reports: SortedMap<NodeId, StorageReport>,
    /// The time since which each fenced member has been fenced.
    fenced_since: SortedMap<NodeId, Instant>,
    /// The last report of each member that has sent one.
    pub(crate) node_reports: SortedMap<NodeId, NodeReport>,
    /// The members that have not responded to the last check, which may be an extra one.
    pub(crate) silent: SortedSet<NodeId>,
    outages: SortedMap<NodeId, Outages>,
}

/// The recent times at which a member has stopped responding, or has restarted.
#[derive(Debug, Default)]
struct Outages {
    count: usize,
    /// The last check that found the member silent or restarted.
    last: Option<Instant>,
    /// The member's start counter, if it has responded to the last check.
    incarnation: Option<u64>,
}

/// The progress of one member in the metadata shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemberProgress {
    missed_checks: u32,
    /// The applied index that the member last reported.
    pub(crate) applied: Option<u64>,
    pub(crate) responded_at: Option<Timestamp>,
    pub(crate) in_sync_at: Option<Timestamp>,
}

impl MemberProgress {
    /// Returns whether the member does not respond to this node, which may itself be the one that is cut off.
    pub(crate) fn is_down(&self) -> bool {
        self.missed_checks >= MISSED_CHECKS_MAX
    }
}

/// The result of one check of one member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Check {
    /// Whether the member has responded to the check, or has recently exchanged Raft messages with this node.
    pub(crate) is_up: bool,
    /// The member's applied index in the metadata shard, if it has reported one.
    pub(crate) applied: Option<u64>,
    pub(crate) is_in_sync: bool,
}

impl Liveness {
    /// Records a check of all members.
    pub(crate) fn record(&mut self, checks: &SortedMap<NodeId, Check>, now: Timestamp) {
        self.members.retain(|id, _| checks.contains_key(id));
        self.outages.retain(|id, _| checks.contains_key(id));
        for (id, check) in checks {
            let member = self.members.entry(*id).or_default();
            *member = MemberProgress {
                missed_checks: if check.is_up { 0 } else { member.missed_checks.saturating_add(1) },
                applied: check.applied.or(member.applied),
                responded_at: check.is_up.then_some(now).or(member.responded_at),
                in_sync_at: check.is_in_sync.then_some(now).or(member.in_sync_at),
            };
        }
        let down = self.members.iter().filter(|(_, member)| member.is_down());
        self.fenced = down.map(|(id, _)| *id).collect();
        // A node that reaches no majority may be the one that is cut off. Its clients must not forget the other nodes.
        if 2 * self.fenced.len() >= self.members.len() {
            self.fenced.clear();
        }
        let since = |id: &NodeId| (*id, self.fenced_since.get(id).copied().unwrap_or_else(Instant::now));
        self.fenced_since = self.fenced.iter().map(since).collect();
    }

    /// Records a member's start counter at a regular check, or `None` if it has not responded.
    pub(crate) fn record_response(&mut self, member: NodeId, incarnation: Option<u64>) {
        let outages = self.outages.entry(member).or_default();
        let before = std::mem::replace(&mut outages.incarnation, incarnation);
        let is_new = before.is_some() && before != incarnation;
        if is_new {
            let is_recent = outages.last.is_some_and(|last| last.elapsed() < OUTAGES_KEPT);
            outages.count = if is_recent { outages.count + 1 } else { 1 };
        }
        if is_new || incarnation.is_none() && outages.count > 0 {
            outages.last = Some(Instant::now());
        }
    }

    /// Returns whether a member has been up for long enough to get its leadership back.
    pub(crate) fn is_steady(&self, member: NodeId) -> bool {
        let Some(Outages { count, last: Some(last), .. }) = self.outages.get(&member) else { return true };
        last.elapsed() >= LEADERSHIP_DELAYS[(count - 1).min(LEADERSHIP_DELAYS.len() - 1)]
    }

    /// Returns the members that the cluster should count as down, given those that it does. One of these stays until it has
    /// responded, so that a node that has just started does not declare it up.
    pub(crate) fn down_after(&self, committed: &SortedSet<NodeId>) -> SortedSet<NodeId> {
        if self.members.is_empty() {
            return committed.clone();
        }
        let is_down =
            |(id, it): &(&NodeId, &MemberProgress)| it.is_down() || committed.contains(id) && it.missed_checks > 0;
        self.members.iter().filter(is_down).map(|(id, _)| *id).collect()
    }

    /// Returns for how long a member has counted as down, if it does.
    pub(crate) fn down_for(&self, member: NodeId) -> Option<Duration> {
        self.fenced_since.get(&member).map(Instant::elapsed)
    }

    /// Returns the members that count as down.
    pub(crate) fn fenced(&self) -> &SortedSet<NodeId> {
        &self.fenced
    }

    pub(crate) fn progress(&self, member: NodeId) -> MemberProgress {
        self.members.get(&member).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_is_fenced_after_three_missed_checks_unless_majority_is_missing() {
        let mut liveness = Liveness::default();
        let mut check = |up: &[NodeId]| {
            let checks = (1..=3).map(|id| (id, Check { is_up: up.contains(&id), ..Check::default() }));
            liveness.record(&checks.collect(), Timestamp(0));
            liveness.fenced().iter().copied().collect::<Vec<_>>()
        };
        let rounds: [&[NodeId]; 10] =
            [&[1, 2], &[1, 2], &[1, 2, 3], &[1, 2], &[1, 2], &[1, 2], &[1], &[1], &[1], &[1, 3]];
        let expected: [&[NodeId]; 10] = [&[], &[], &[], &[], &[], &[3], &[3], &[3], &[], &[2]];
        assert_eq!(rounds.map(&mut check), expected);
    }
}
