//! Members that use the KIP-848 consumer protocol, in which the broker assigns and each member reconciles on its own.
//!
//! In-process consumers work in the same way, so each client is a [`LocalMember`], and its heartbeats take the place of
//! polls. A member's epoch is the generation that it has reached plus one, because epoch 0 is a request to join.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::GroupCoordinator;
use crate::broker::group::active::LocalMember;
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::membership_record::ConsumerMember;
use crate::broker::group::remote::member_messages::JoinKind;
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::registry::Registry;
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};

use super::classic::{Client, ENTRY_BYTES, MEMBERS_MAX};

/// The KIP-848 members of one group, by member ID.
#[derive(Debug, Default)]
pub(crate) struct ConsumerProtocolGroup {
    members: BTreeMap<String, Member>,
    /// Whether the members may have changed, and need to be persisted, since the last
    /// [`take_changed`](Self::take_changed).
    is_changed: bool,
}

/// A KIP-848 member and the assignment that it was last sent.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) membership: Arc<LocalMember>,
    pub(crate) instance: Option<String>,
    pub(crate) client: Client,
    pub(crate) topics: BTreeSet<String>,
    /// The topic registry's change counter when the member's subscribed topic names were last resolved to IDs.
    topics_version: Option<u64>,
    pub(crate) epoch: i32,
    /// The member's previous epoch. It stays valid because the client may have missed the heartbeat response with the
    /// new one.
    last_epoch: i32,
    /// The partitions that the member owns and is not asked to revoke.
    share: BTreeSet<TopicIdPartition>,
    /// The assignment last sent to the client, which may be processing these partitions.
    sent: BTreeSet<TopicIdPartition>,
    /// Revoked partitions that the client has not released yet.
    leaving: BTreeSet<TopicIdPartition>,
    /// Whether the client may have missed its last partition assignment, which the next heartbeat response then
    /// repeats.
    needs_assignment: bool,
}

/// The contents of a ConsumerGroupHeartbeat request. A client may omit fields that have not changed.
#[derive(Clone, Debug)]
pub(crate) struct MemberHeartbeat {
    pub(crate) member: String,
    /// The member epoch, or 0 to join.
    pub(crate) epoch: i32,
    pub(crate) instance: Option<String>,
    pub(crate) client: Client,
    pub(crate) rebalance_timeout: Option<Duration>,
    pub(crate) topics: Option<BTreeSet<String>>,
    pub(crate) assignor: Option<Assignor>,
    pub(crate) owned: Option<BTreeSet<TopicIdPartition>>,
}

/// The response to a member's heartbeat.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HeartbeatResult {
    pub(crate) epoch: i32,
    /// The member's full assignment, or `None` if the client already has it.
    pub(crate) share: Option<BTreeSet<TopicIdPartition>>,
}

/// The reason for rejecting a KIP-848 member's request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MemberError {
    /// The member ID is unknown. The client must rejoin.
    UnknownMember,
    /// The member epoch is stale, or another client uses the member ID. The client must rejoin.
    Epoch,
    /// Another member has this `group.instance.id` and has not left.
    InstanceInUse,
    /// The heartbeat that joins the group lacks the topic subscription or the rebalance timeout.
    Incomplete,
    /// The group already has [`MEMBERS_MAX`] members.
    Full,
}

/// Time without a heartbeat after which a KIP-848 member is evicted. Kafka's `group.consumer.session.timeout.ms`.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

impl ConsumerProtocolGroup {
    /// Restores the persisted members, except those whose sessions have expired. Each member's entry is removed from
    /// `owners`, the restored members of the [`GroupCoordinator`].
    pub(crate) fn restore(
        stored: BTreeMap<String, ConsumerMember>,
        owners: &mut BTreeMap<MemberId, Arc<LocalMember>>,
    ) -> Self {
        let restore = |(id, stored): (String, ConsumerMember)| {
            let membership = owners.remove(&stored.owner)?;
            let heard = membership.resume().ok()?;
            let mut member = Member {
                membership,
                instance: stored.instance,
                client: Client { id: stored.client_id, host: stored.client_host },
                topics: stored.topics,
                topics_version: None,
                epoch: stored.epoch,
                last_epoch: stored.previous_epoch,
                share: BTreeSet::new(),
                sent: stored.in_use,
                leaving: BTreeSet::new(),
                needs_assignment: true,
            };
            member.apply(heard);
            Some((id, member))
        };
        Self { members: stored.into_iter().filter_map(restore).collect(), is_changed: true }
    }

    /// Returns the members in the form that is persisted, by member ID.
    pub(crate) fn snapshot(&self) -> BTreeMap<String, ConsumerMember> {
        let snapshot = |member: &Member| ConsumerMember {
            owner: member.membership.id(),
            instance: member.instance.clone(),
            client_id: member.client.id.clone(),
            client_host: member.client.host.clone(),
            topics: member.topics.clone(),
            epoch: member.epoch,
            previous_epoch: member.last_epoch,
            in_use: &member.sent | &member.leaving,
        };
        self.members.iter().map(|(id, member)| (id.clone(), snapshot(member))).collect()
    }

    /// Returns whether the members may have changed since the last call, and so need to be persisted.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.is_changed)
    }

    /// Makes the member's next heartbeat response include its full assignment. Call it when the client got an error
    /// instead of a response with that assignment.
    pub(crate) fn repeat_assignment(&mut self, id: &str) {
        self.members.get_mut(id).into_iter().for_each(|member| member.needs_assignment = true);
    }

    /// Returns whether the group has no KIP-848 members.
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the approximate memory use of the members, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let topics = |member: &Member| member.topics.iter().map(|topic| topic.len() + ENTRY_BYTES).sum::<usize>();
        let names =
            |member: &Member| member.client.id.len() + member.instance.as_ref().map_or(0, |name| 2 * name.len());
        self.members.iter().map(|(id, member)| id.len() + names(member) + topics(member) + ENTRY_BYTES).sum()
    }

    /// Returns the members with their member IDs.
    pub(crate) fn members(&self) -> impl ExactSizeIterator<Item = (&str, &Member)> {
        self.members.iter().map(|(id, member)| (&**id, member))
    }

    /// Handles a heartbeat and returns the member's assignment. A joining member is added first. Revoked partitions
    /// that the client no longer lists as owned are released to other members.
    ///
    /// # Errors
    /// The outer error means that the group is unavailable to Kafka clients. The inner error rejects only this member.
    pub(crate) fn heartbeat(
        &mut self,
        groups: &Arc<GroupCoordinator>,
        registry: &Registry,
        group: &str,
        beat: MemberHeartbeat,
    ) -> Result<Result<HeartbeatResult, MemberError>> {
        if !self.members.contains_key(&beat.member) {
            if beat.epoch != 0 {
                return Ok(Err(MemberError::UnknownMember));
            }
            let (Some(topics), Some(rebalance_timeout)) = (beat.topics.clone(), beat.rebalance_timeout) else {
                return Ok(Err(MemberError::Incomplete));
            };
            if beat.instance.is_some() && self.members.values().any(|member| member.instance == beat.instance) {
                return Ok(Err(MemberError::InstanceInUse));
            }
            if self.members.len() >= MEMBERS_MAX {
                return Ok(Err(MemberError::Full));
            }
            let spec = JoinSpec {
                instance: beat.instance.clone(),
                // `handle_heartbeat` resolves the topics below.
                topics: BTreeSet::new(),
                poll_timeout: SESSION_TIMEOUT,
                session_timeout: SESSION_TIMEOUT,
                rebalance_timeout,
                assignor: beat.assignor.unwrap_or_default(),
                is_kafka_client: true,
            };
            let member = Member {
                membership: groups.admit(group, spec, JoinKind::First)?,
                instance: beat.instance.clone(),
                client: beat.client.clone(),
                topics,
                topics_version: None,
                epoch: 0,
                last_epoch: 0,
                share: BTreeSet::new(),
                sent: BTreeSet::new(),
                leaving: BTreeSet::new(),
                needs_assignment: false,
            };
            self.members.insert(beat.member.clone(), member);
        }
        let member = self.members.get_mut(&beat.member).expect("the member exists or was just inserted");
        if ![0, member.epoch, member.last_epoch].contains(&beat.epoch) {
            return Ok(Err(MemberError::Epoch));
        }
        let (id, epoch, is_update) = (beat.member.clone(), beat.epoch, beat.is_update());
        let heard = member.handle_heartbeat(registry, beat);
        self.is_changed |= is_update || !heard.as_ref().is_ok_and(|heard| heard.is_unchanged(epoch));
        match heard {
            Ok(heard) => Ok(Ok(heard)),
            Err(Error::Evicted { .. }) => {
                self.members.remove(&id);
                Ok(Err(MemberError::UnknownMember))
            }
            Err(error) => Err(error),
        }
    }

    /// Removes a member. Unless `is_for_good` is set, a static member's assignment is kept for its return.
    ///
    /// # Errors
    /// [`MemberError::UnknownMember`].
    pub(crate) fn leave(&mut self, id: &str, is_for_good: bool) -> Result<(), MemberError> {
        let member = self.members.remove(id).ok_or(MemberError::UnknownMember)?;
        self.is_changed = true;
        if is_for_good {
            member.membership.dismiss();
        }
        Ok(())
    }

    /// Returns the member with this ID, after checking its epoch.
    ///
    /// # Errors
    /// [`MemberError`] if the member is unknown or has another epoch.
    pub(crate) fn check(&self, id: &str, epoch: i32) -> Result<&Member, MemberError> {
        let member = self.members.get(id).ok_or(MemberError::UnknownMember)?;
        if member.epoch == epoch { Ok(member) } else { Err(MemberError::Epoch) }
    }

    /// Evicts timed-out members, even if no member is polling.
    pub(crate) fn tick(&mut self) {
        if let Some(member) = self.members.values().next() {
            member.membership.tick();
        }
        let before = self.members.len();
        self.members.retain(|_, member| member.membership.is_active());
        self.is_changed |= self.members.len() != before;
    }
}

impl MemberHeartbeat {
    /// Returns whether the heartbeat joins the group, or carries a subscription or owned partitions.
    pub(crate) fn is_update(&self) -> bool {
        self.epoch == 0 || self.topics.is_some() || self.owned.is_some()
    }
}

impl HeartbeatResult {
    /// Returns whether this heartbeat response has no partition assignment and leaves the member's epoch at `epoch`.
    pub(crate) fn is_unchanged(&self, epoch: i32) -> bool {
        self.epoch == epoch && self.share.is_none()
    }
}

impl Member {
    /// Applies a heartbeat to this member and builds the response.
    fn handle_heartbeat(&mut self, registry: &Registry, beat: MemberHeartbeat) -> Result<HeartbeatResult> {
        let joins = beat.epoch == 0;
        // A client sends all fields after an error or a timeout, so it may have missed a response.
        let may_not_know = joins || beat.epoch != self.epoch || (beat.topics.is_some() && beat.owned.is_some());
        let may_not_know = std::mem::take(&mut self.needs_assignment) || may_not_know;
        // A joining member owns no partitions.
        if let Some(owned) = if joins { Some(BTreeSet::new()) } else { beat.owned } {
            let (stays, given_up) = self.leaving.iter().partition(|place| owned.contains(place));
            self.leaving = stays;
            self.membership.release(&Vec::from_iter::<BTreeSet<TopicIdPartition>>(given_up));
        }
        if joins {
            self.sent.clear();
        }
        let topics_version = Some(registry.version());
        if beat.topics.is_some() || self.topics_version != topics_version {
            self.topics = beat.topics.unwrap_or_else(|| std::mem::take(&mut self.topics));
            let listed = registry.names_with_ids().into_iter();
            let wanted = listed.filter(|(name, _)| self.topics.contains(name.as_str())).map(|(_, id)| id);
            self.membership.subscribe(wanted.collect())?;
            self.topics_version = topics_version;
        }
        let epoch = self.poll_assignment()?;
        if epoch != self.epoch {
            // The client's own epoch stays valid, however many responses it misses.
            (self.last_epoch, self.epoch) = (if joins { self.epoch } else { beat.epoch }, epoch);
        }
        let share = (may_not_know || self.sent != self.share).then(|| self.share.clone());
        self.sent.clone_from(&self.share);
        Ok(HeartbeatResult { epoch, share })
    }

    /// Fetches this member's newly assigned and revoked partitions from the [`GroupCoordinator`], and applies them.
    /// Returns the member's epoch.
    fn poll_assignment(&mut self) -> Result<i32> {
        loop {
            let heard = self.membership.sync()?;
            if heard.assigned.is_empty() && heard.revoke.is_empty() {
                return Ok(i32::try_from(heard.generation).unwrap_or(i32::MAX).saturating_add(1));
            }
            self.apply(heard);
        }
    }

    fn apply(&mut self, Heartbeat { assigned, revoke, .. }: Heartbeat) {
        self.share.extend(assigned);
        revoke.iter().for_each(|place| _ = self.share.remove(place));
        let (in_hand, unheard_of): (Vec<_>, Vec<_>) = revoke.into_iter().partition(|place| self.sent.contains(place));
        self.leaving.extend(in_hand);
        self.membership.release(&unheard_of);
    }
}
