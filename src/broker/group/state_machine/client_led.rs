//! Client-led groups: groups of classic Kafka clients only, whose leader computes the assignment.
//!
//! The state machine then assigns nothing. It records what the leader has assigned, so that descriptions show it, and so
//! that any other kind of member can join at any time. Such a join ends the mode under the group's lock. The state
//! machine then assigns again, starting from the recorded owners, and refuses an assignment that the leader sends later.

#[cfg(feature = "listener")]
use std::time::Duration;

use crate::broker::group::member::MemberId;
#[cfg(feature = "listener")]
use crate::common::sorted::SortedMap;
use crate::common::sorted::SortedSet;
use crate::common::types::TopicIdPartition;

use super::GroupStateMachine;
#[cfg(feature = "listener")]
use super::Heartbeat;

/// One member's part of the assignment that a leader client has computed.
#[derive(Debug)]
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) struct LeaderAssignment {
    pub(crate) member: MemberId,
    pub(crate) assigned: SortedSet<TopicIdPartition>,
    /// The partitions that the client was still processing when it joined the generation.
    pub(crate) in_use: SortedSet<TopicIdPartition>,
}

impl GroupStateMachine {
    /// Returns whether a leader client computes the assignment.
    #[cfg(feature = "listener")]
    pub(crate) fn is_client_led(&self) -> bool {
        self.is_client_led
    }

    /// Returns whether all members are classic Kafka clients. Static members that have left count as members.
    pub(crate) fn has_only_classic_clients(&self) -> bool {
        self.members.values().all(|member| member.spec.is_classic_client())
    }

    /// Leaves the next assignment to a leader client, if the group has no other kind of member.
    /// Returns whether it did.
    #[cfg(feature = "listener")]
    pub(crate) fn await_leader(&mut self, now: Duration) -> bool {
        let had_leader = self.is_client_led;
        self.is_client_led = self.has_only_classic_clients();
        if had_leader && !self.is_client_led {
            self.rebalance(now);
        }
        self.mark_unassigned();
        self.is_client_led
    }

    /// Makes a client-led group count as rebalancing until its leader has assigned the partitions again.
    pub(super) fn mark_unassigned(&mut self) {
        if self.is_client_led && self.members.values().any(|member| member.generation == self.generation) {
            self.next_generation();
        }
    }

    /// Replaces all ownership with a leader's assignment. Returns, for each entry of `assignments`, all partitions that
    /// the member owns and those that it must release. Returns `None`, and changes nothing, if the group is not
    /// client-led.
    ///
    /// A member keeps a partition that is in use and has no new owner, until it releases it. Partitions that do not
    /// exist are ignored. If the leader has assigned a partition twice, the first member owns it.
    #[cfg(feature = "listener")]
    pub(crate) fn follow_leader(&mut self, now: Duration, assignments: &[LeaderAssignment]) -> Option<Vec<Heartbeat>> {
        if !self.is_client_led {
            return None;
        }
        let counts: SortedMap<_, _> = self.topics.iter().map(|(id, shape)| (id, shape.partitions)).collect();
        let exists = |(topic, at): &&TopicIdPartition| counts.get(topic).is_some_and(|count| at < count);
        let assigned = assignments.iter().map(|it| (it.member, &it.assigned));
        let in_use = assignments.iter().map(|it| (it.member, &it.in_use));
        self.owners.clear();
        self.members.values_mut().for_each(|member| member.clear_partitions());
        for (is_target, (id, partitions)) in assigned.map(|it| (true, it)).chain(in_use.map(|it| (false, it))) {
            let Some(member) = self.members.get_mut(&id) else { continue };
            let is_its_own = |partition: &&TopicIdPartition| *self.owners.entry(**partition).or_insert(id) == id;
            member.owned.extend(partitions.iter().filter(exists).filter(is_its_own));
            if is_target {
                member.target = member.owned.iter().copied().collect();
            }
        }
        self.version += 1;
        let generation = self.generation;
        let notify = |assignment: &LeaderAssignment| {
            let Some(member) = self.members.get_mut(&assignment.member) else { return Heartbeat::default() };
            member.generation = generation;
            member.revoke_moved(now);
            let revoke = member.take_new_revocations(now);
            Heartbeat { generation, assigned: member.owned.iter().copied().collect(), revoke }
        };
        Some(assignments.iter().map(notify).collect())
    }
}
