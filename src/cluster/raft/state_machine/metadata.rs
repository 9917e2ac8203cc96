//! The part of the state machine that only the metadata shard has: the members, and the placement of the shards.

use crate::cluster::raft::command::Item;
use crate::cluster::raft::placement::{Placement, Roster};
use crate::cluster::raft::snapshot::{Member, MemberFacts, Members, ShardSnapshot};
use crate::cluster::raft::state_machine::ShardState;
use crate::cluster::raft::{NodeId, ShardId};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicName};

/// The placement, and what it has to respect.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) placement: Placement,
    pub(super) roster: Roster,
    pub(super) required_replicas: SortedMap<u128, u32>,
    facts: Option<MemberFacts>,
}

impl Assignment {
    pub(super) fn of(snapshot: &ShardSnapshot) -> Self {
        Self {
            placement: snapshot.placement.clone(),
            roster: snapshot.roster.clone(),
            required_replicas: snapshot.required_replicas.clone(),
            facts: snapshot.facts.clone(),
        }
    }
}

impl ShardState {
    /// Returns the member list. Only the metadata shard has one.
    pub(crate) fn members(&self) -> Members {
        self.members.lock().clone()
    }

    /// Returns the highest node ID that the cluster has assigned.
    pub(crate) fn last_node_id(&self) -> NodeId {
        self.members.lock().last_id
    }

    /// Returns the target replica assignment.
    pub(crate) fn placement(&self) -> Placement {
        self.assignment.lock().placement.clone()
    }

    /// Returns the members for which the placement was computed.
    pub(crate) fn roster(&self) -> Roster {
        self.assignment.lock().roster.clone()
    }

    /// Returns whether the cluster has committed a placement that only this and later releases know.
    pub(crate) fn has_roster(&self) -> bool {
        !self.assignment.lock().roster.profiles.is_empty()
    }

    /// Returns the committed facts about the members, or `None` before the first leader has committed any.
    pub(crate) fn facts(&self) -> Option<MemberFacts> {
        self.assignment.lock().facts.clone()
    }

    /// Returns the members that count as down, or `None` if there are no [facts](Self::facts).
    pub(crate) fn down(&self) -> Option<SortedSet<NodeId>> {
        Some(self.assignment.lock().facts.as_ref()?.down.clone())
    }

    /// Returns the voters assigned to `shard`, preferred leader first.
    pub(crate) fn voters_for(&self, shard: ShardId) -> Vec<NodeId> {
        self.assignment.lock().placement.of(shard).to_vec()
    }

    /// Returns a topic that requires more than `replicas` replicas, with the number that it requires.
    pub(crate) fn topic_requiring_more(&self, replicas: u32) -> Option<(TopicName, u32)> {
        let required = self.assignment.lock().required_replicas.clone();
        let mut larger = required.into_iter().filter(|(_, count)| *count > replicas);
        larger.find_map(|(topic, count)| Some((self.catalog.name_of(TopicId(topic))?, count)))
    }

    /// Returns the number of members that are not leaving and can have replicas, not counting `except`.
    pub(crate) fn count_staying(&self, except: Option<NodeId>) -> u32 {
        let absent = self.roster().absent;
        let members = self.members.lock();
        let staying = members.all.iter().filter(|(id, member)| !member.is_leaving && !absent.contains(id));
        staying.filter(|(id, _)| Some(**id) != except).count() as u32
    }

    /// Returns the node-to-node address of a member. Only the metadata shard knows it.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.members.lock().all.get(&node).map(|member| member.address.clone())
    }

    /// Applies an item that concerns the members or the placement.
    pub(super) fn apply_metadata(&self, item: Item) -> u64 {
        let is_done = match item {
            Item::Bootstrap { members } => self.members.lock().bootstrap(members),
            Item::ConfirmJoin { node } => self.members.lock().confirm_join(node),
            Item::RegisterNode { name, address, attempt } => {
                return self.members.lock().register(name, address, attempt);
            }
            Item::CompleteRemoval { node } => {
                self.assignment.lock().facts.iter_mut().for_each(|facts| _ = facts.listeners.remove(&node));
                self.members.lock().all.remove(&node).is_some()
            }
            Item::SetDown { nodes } => {
                self.assignment.lock().facts.get_or_insert_default().down = nodes;
                true
            }
            Item::SetListeners { node, listeners } => {
                self.assignment.lock().facts.get_or_insert_default().listeners.insert(node, listeners);
                true
            }
            Item::Barrier => true,
            Item::BeginRemoval { node } => {
                let left = self.count_staying(Some(node));
                let has_no_replicas = left == self.count_staying(None);
                (has_no_replicas || left > 0 && self.topic_requiring_more(left).is_none())
                    && self.members.lock().begin_removal(node)
            }
            Item::ForceSingleMember { node, name, address } => {
                self.members.lock().force_single_member(node, name, address);
                self.catalog.adopt_list();
                self.assignment.lock().placement.voters.fill(vec![node]);
                return node;
            }
            Item::Announce { node, address, clients } => {
                let mut members = self.members.lock();
                let member = members.all.get_mut(&node);
                member.map(|member| (member.address, member.clients) = (address, clients)).is_some()
            }
            Item::Place(placement) => {
                (!self.has_roster()).then(|| self.assignment.lock().placement = placement).is_some()
            }
            Item::Arrange { placement, roster } => {
                let mut now = self.assignment.lock();
                let is_current = placement.voters.len() >= now.placement.voters.len()
                    && [0, placement.replication_factor].contains(&now.placement.replication_factor);
                if is_current {
                    self.count.request(placement.voters.len() as u32);
                    (now.placement, now.roster) = (placement, roster);
                }
                is_current
            }
            Item::SetReplicas { replicas } => {
                let is_enough = self.topic_requiring_more(replicas).is_none();
                is_enough.then(|| self.assignment.lock().placement.replication_factor = replicas).is_some()
            }
            Item::RequireReplicas { topic, replicas } => {
                let (staying, is_listed) = (self.count_staying(None), self.catalog.name_of(TopicId(topic)).is_some());
                let mut now = self.assignment.lock();
                let is_met = is_listed && replicas <= staying.min(now.placement.replication_factor);
                is_met.then(|| now.required_replicas.insert(topic, replicas)).is_some()
            }
            _ => unreachable!("the caller applies the other items"),
        };
        is_done.into()
    }
}

impl Members {
    /// Registers the initial members. Returns `false` without any change if the cluster has had members before.
    pub(super) fn bootstrap(&mut self, members: Vec<(String, String)>) -> bool {
        let is_first = self.last_id == 0;
        if is_first {
            for (name, address) in members {
                let node = self.register(name, address, 0);
                self.confirm_join(node);
            }
        }
        is_first
    }

    /// Returns whether `node` once had an ID in this cluster and has been removed.
    pub(crate) fn was_removed(&self, node: NodeId) -> bool {
        (1..=self.last_id).contains(&node) && !self.all.contains_key(&node) && !self.expected.contains_key(&node)
    }

    /// Marks a member as leaving. Returns `false` if it is not a member, or if no other member would remain.
    pub(super) fn begin_removal(&mut self, node: NodeId) -> bool {
        let others_stay = self.all.iter().any(|(id, member)| *id != node && !member.is_leaving);
        let member = self.all.get_mut(&node).filter(|_| others_stay);
        member.map(|member| member.is_leaving = true).is_some()
    }

    /// Makes `node` the only member of the cluster, during an unsafe recovery (`force_new_cluster`).
    pub(super) fn force_single_member(&mut self, node: NodeId, name: String, address: String) {
        self.last_id = self.last_id.max(node);
        self.all = SortedMap::from([(node, Member { name, address, clients: None, is_leaving: false, attempt: 0 })]);
        self.expected.clear();
    }

    /// Makes a joining node that has already been assigned its ID a full member. Returns whether the node is now a
    /// member.
    pub(super) fn confirm_join(&mut self, node: NodeId) -> bool {
        if let Some(member) = self.expected.remove(&node) {
            // A new node replaces any member with the same name: it may be the same machine with an empty disk.
            self.all.values_mut().filter(|other| other.name == member.name).for_each(|other| other.is_leaving = true);
            self.expected.retain(|_, other| other.name != member.name);
            self.all.insert(node, member);
        }
        self.all.contains_key(&node)
    }

    /// Assigns a node ID to a joining node and returns it. `attempt` is the random ID of the join request, so a retry
    /// gets the same node ID.
    pub(super) fn register(&mut self, name: String, address: String, attempt: u64) -> u64 {
        let is_it = |member: &Member| attempt != 0 && member.attempt == attempt && member.name == name;
        if let Some((id, _)) = self.all.iter().chain(&self.expected).find(|(_, member)| is_it(member)) {
            return *id;
        }
        self.last_id += 1;
        self.expected.insert(self.last_id, Member { name, address, clients: None, is_leaving: false, attempt });
        self.last_id
    }
}
