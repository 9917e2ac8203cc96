//! Conversion between a classic group and its stored state.

use std::time::Duration;

use crate::broker::group::membership_record::{ClassicGroup, ClassicMember, StoredAdaptedMember};
use crate::common::sorted::SortedMap;

use super::{Classic, Client, Leader, Member, Phase};

impl Classic {
    /// Rebuilds a classic-protocol group from its persisted state, after a restart or a coordinator change. Every
    /// member gets a fresh session timeout. A rebalance that was in progress starts again.
    pub(crate) fn restore(now: Duration, group: &ClassicGroup, members: &SortedMap<String, ClassicMember>) -> Self {
        let leads = if group.leader.is_some() { Leader::Member } else { Leader::Server };
        let protocol_type = group.protocol_type.clone();
        let mut this = Self { generation: group.generation, protocol_type, ..Self::new(leads) };
        for (id, stored) in members {
            let ClassicMember { instance, client_id, client_host, protocols, topics, assignment, .. } = stored.clone();
            this.names.extend(instance.clone().map(|name| (name, id.clone())));
            let member = Member {
                number: this.next_number(),
                instance,
                client: Client { id: client_id, host: client_host },
                protocols,
                topics,
                assignment,
                session_timeout: stored.session_timeout,
                rebalance_timeout: stored.rebalance_timeout,
                alive_until: now.saturating_add(stored.session_timeout),
                joining: None,
                syncing: None,
                has_synced: true,
                is_new: false,
            };
            this.members.insert(id.clone(), member);
        }
        if !members.is_empty() {
            this.protocol.clone_from(&group.protocol);
            // If the leader is not among the members, a rebalance was in progress and chooses another.
            this.leader = group.leader.clone().or_else(|| members.keys().next().cloned());
            this.phase = Phase::Stable;
            if !group.is_stable {
                this.rebalance(now);
            }
        }
        this
    }

    /// Returns the group and its members in the form that is persisted. Members that are still waiting for their first
    /// JoinGroup response are omitted.
    pub(crate) fn snapshot(
        &self,
        guest: impl Fn(&Member) -> Option<StoredAdaptedMember>,
    ) -> (ClassicGroup, SortedMap<String, ClassicMember>) {
        let member = |(id, member): (&String, &Member)| {
            let stored = ClassicMember {
                instance: member.instance.clone(),
                client_id: member.client.id.clone(),
                client_host: member.client.host.clone(),
                session_timeout: member.session_timeout,
                rebalance_timeout: member.rebalance_timeout,
                protocols: member.protocols.clone(),
                topics: member.topics.clone(),
                assignment: member.assignment.clone(),
                adapted: guest(member),
            };
            (id.clone(), stored)
        };
        let members: SortedMap<_, _> = self.members.iter().filter(|(_, member)| !member.is_new).map(member).collect();
        if members.is_empty() {
            let protocol_type = self.protocol_type.clone();
            return (ClassicGroup { generation: self.generation, protocol_type, ..ClassicGroup::default() }, members);
        }
        let group = ClassicGroup {
            generation: self.generation,
            is_stable: self.phase == Phase::Stable,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            leader: self.leader().map(str::to_owned),
        };
        (group, members)
    }
}
