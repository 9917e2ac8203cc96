//! Group membership with the classic protocol (JoinGroup, SyncGroup and Heartbeat), for the brokers and groups that do
//! not accept KIP-848.

use std::time::Duration;

use super::Client;
use super::assignor::{ASSIGNORS, Partitions, ROUND_ROBIN, Subscription, assign};
use super::error::ClientError;
use super::groups::{CONSUMER, assigned_partitions, read_payload};
use crate::broker::group::remote::kafka_member::{Beat, MemberSettings};
use crate::common::config::Assignor;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::consumer_protocol::{
    self, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
};
use crate::wire::protocol::messages::groups::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
    JoinGroupResponseMember, LeaveGroupRequest, LeaveGroupResponse, SyncGroupRequest, SyncGroupRequestAssignment,
    SyncGroupResponse,
};
use crate::wire::protocol::wire::{Field, Writer};

/// The session and rebalance timeout in milliseconds. A rebalance that waits this long for a dead member still ends
/// before the client's response timeout.
const TIMEOUT_MS: i32 = 30_000;
/// Kafka's default `heartbeat.interval.ms`.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The range of session timeouts that Kafka accepts by default.
const SESSION_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(6), Duration::from_mins(30));

/// Converts a timeout to the milliseconds of a request.
pub(super) fn millis(timeout: Duration) -> i32 {
    i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX)
}

/// The state of a member of a classic group.
#[derive(Clone, Debug, Default)]
pub(super) struct ClassicMember {
    /// The member ID, which is empty until the coordinator has given one.
    pub(super) id: String,
    /// The generation in which the member has got its assignment, or `None` if it must join.
    pub(super) generation: Option<i32>,
    /// Whether a rebalance is due. The member can commit in its generation until it joins again.
    pub(super) must_rejoin: bool,
    /// If this member is the leader: the partition counts of the group's topics when it assigned them.
    assigned_counts: SortedMap<String, usize>,
}

impl Client {
    /// Sends a heartbeat, or joins the group and blocks until the rebalance is over. A member that has to join again
    /// loses all its partitions, and joins in the first later call with `may_join`.
    pub(super) fn classic_beat(
        &mut self,
        node: i32,
        group: &str,
        topics: &[TopicName],
        settings: Option<&MemberSettings>,
        may_join: bool,
        member: &mut ClassicMember,
    ) -> Result<Beat, ClientError> {
        use error_code::{ILLEGAL_GENERATION, MEMBER_ID_REQUIRED, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID};
        if member.must_rejoin && may_join {
            (member.generation, member.must_rejoin) = (None, false);
        }
        let instance = settings.and_then(|settings| settings.instance.as_deref());
        let (outcome, if_removed) = match member.generation {
            Some(generation) => (
                self.classic_heartbeat(node, group, generation, instance, member).map(|()| Beat::Unchanged),
                Beat::Lost,
            ),
            None => (self.join(node, group, topics, settings, member).map(Beat::Assigned), Beat::Joining),
        };
        match outcome.as_ref().err().and_then(ClientError::code) {
            Some(REBALANCE_IN_PROGRESS) if member.generation.is_some() => {
                member.must_rejoin = true;
                return Ok(Beat::Assigned(Vec::new()));
            }
            Some(UNKNOWN_MEMBER_ID) => *member = ClassicMember::default(),
            Some(REBALANCE_IN_PROGRESS | ILLEGAL_GENERATION | MEMBER_ID_REQUIRED) => member.generation = None,
            _ => return outcome.map(|beat| if member.must_rejoin { Beat::Assigned(Vec::new()) } else { beat }),
        }
        Ok(if_removed)
    }

    fn classic_heartbeat(
        &mut self,
        node: i32,
        group: &str,
        generation_id: i32,
        instance: Option<&str>,
        member: &ClassicMember,
    ) -> Result<(), ClientError> {
        let (group_id, member_id) = (group.into(), member.id.as_str().into());
        let group_instance_id = instance.map(Into::into);
        let request = HeartbeatRequest { group_id, generation_id, member_id, group_instance_id, ..Default::default() };
        let answer = self.request(Some(node), &request, 3)?;
        let mut code = answer.read::<HeartbeatResponse<'_>>()?.error_code;
        // The coordinator does not watch the topics of a classic group, so the leader must notice new partitions.
        if code == error_code::NONE
            && self.partition_counts(member.assigned_counts.keys(), &member.assigned_counts)? != member.assigned_counts
        {
            code = error_code::REBALANCE_IN_PROGRESS;
        }
        ClientError::check(code, None, || format!("group {group}"))
    }

    fn join(
        &mut self,
        node: i32,
        group: &str,
        topics: &[TopicName],
        settings: Option<&MemberSettings>,
        member: &mut ClassicMember,
    ) -> Result<Vec<TopicPartition>, ClientError> {
        let topics = topics.iter().map(|topic| topic.as_str().into()).collect();
        let subscription = payload(&ConsumerProtocolSubscription { topics, ..Default::default() });
        let protocol = |name: &'static str| JoinGroupRequestProtocol {
            name: name.into(),
            metadata: subscription.clone().into(),
            ..Default::default()
        };
        let mut assignors = ASSIGNORS;
        if settings.is_some_and(|settings| settings.assignor != Assignor::Range) {
            assignors.compact_sort_by_key(|name| *name != ROUND_ROBIN);
        }
        let instance = settings.and_then(|settings| settings.instance.as_deref());
        let session_timeout = settings.map(|it| it.session_timeout.clamp(SESSION_TIMEOUTS.0, SESSION_TIMEOUTS.1));
        let request = JoinGroupRequest {
            group_id: group.into(),
            session_timeout_ms: session_timeout.map_or(TIMEOUT_MS, millis),
            rebalance_timeout_ms: settings.map_or(TIMEOUT_MS, |settings| millis(settings.rebalance_timeout)),
            group_instance_id: instance.map(Into::into),
            member_id: member.id.clone().into(),
            protocol_type: CONSUMER.into(),
            protocols: assignors.map(protocol).into(),
            ..Default::default()
        };
        // Before version 9, a static leader that returns to a stable group is not told that it leads (KIP-814).
        let answer = self.request(Some(node), &request, if instance.is_some() { 9 } else { 5 })?;
        let mut joined: JoinGroupResponse<'_> = answer.read()?;
        if matches!(joined.error_code, error_code::NONE | error_code::MEMBER_ID_REQUIRED) {
            member.id = joined.member_id.to_string();
        }
        ClientError::check(joined.error_code, None, || format!("group {group}"))?;

        // Only the leader gets the members. Kafka's assignors put the static ones first.
        joined.members.compact_sort_by_key(|it| {
            (it.group_instance_id.is_none(), it.group_instance_id.clone(), it.member_id.clone())
        });
        let subscriptions: Vec<Subscription> = joined.members.iter().map(subscription_of).collect();
        let subscribed: SortedSet<&String> = subscriptions.iter().flat_map(|it| &it.topics).collect();
        if joined.skip_assignment {
            // Partitions may have been added since the predecessor assigned them.
            member.assigned_counts = self.counts_in_assignment(node, group, subscribed.into_iter())?;
            joined.members.clear();
        } else {
            let mut known = settings.map(|settings| settings.partition_counts.clone()).unwrap_or_default();
            known.extend(member.assigned_counts.clone());
            member.assigned_counts = self.partition_counts(subscribed.into_iter(), &known)?;
        }
        let assignor = joined.protocol_name.as_deref().unwrap_or_default();
        let assigned = joined.members.iter().zip(assign(assignor, &subscriptions, &member.assigned_counts));
        let request = SyncGroupRequest {
            group_id: group.into(),
            generation_id: joined.generation_id,
            member_id: member.id.as_str().into(),
            group_instance_id: instance.map(Into::into),
            assignments: assigned.map(|(member, partitions)| assignment_of(&member.member_id, partitions)).collect(),
            ..Default::default()
        };
        let answer = self.request(Some(node), &request, 3)?;
        let synced: SyncGroupResponse<'_> = answer.read()?;
        ClientError::check(synced.error_code, None, || format!("group {group}"))?;
        member.generation = Some(joined.generation_id);
        Ok(assigned_partitions(&synced.assignment))
    }

    /// Returns the current partition count of each topic. It is 0 for a topic that does not exist, and the `known` one for a topic
    /// that this client may no longer describe.
    ///
    /// # Errors
    /// As in Kafka's consumer, also if another member reads a topic that this client may not describe. Leaving that
    /// topic out would stop the other member.
    fn partition_counts<'a>(
        &mut self,
        topics: impl Iterator<Item = &'a String>,
        known: &SortedMap<String, usize>,
    ) -> Result<SortedMap<String, usize>, ClientError> {
        let count = |name: &String| match TopicName::new(name).map_or(Ok(0), |topic| self.partitions(&topic)) {
            Err(error) if error.is_unknown_topic() => Ok((name.clone(), 0)),
            Err(error) if error.is_denied_topic() => known.get(name).map(|count| (name.clone(), *count)).ok_or(error),
            count => Ok((name.clone(), count? as usize)),
        };
        topics.map(count).collect()
    }

    /// Returns how many partitions of each topic the group's members have been assigned.
    fn counts_in_assignment<'a>(
        &mut self,
        node: i32,
        group: &str,
        topics: impl Iterator<Item = &'a String>,
    ) -> Result<SortedMap<String, usize>, ClientError> {
        let members = self.classic_group(node, group)?.map(|(_, members)| members).unwrap_or_default();
        let mut counts: SortedMap<String, usize> = topics.map(|name| (name.clone(), 0)).collect();
        for place in members.iter().flat_map(|member| &member.partitions) {
            if let Some(count) = counts.get_mut(place.topic.as_str()) {
                *count += 1;
            }
        }
        Ok(counts)
    }

    pub(super) fn classic_leave(&mut self, group: &str, member: &ClassicMember) -> Result<(), ClientError> {
        let node = self.coordinator(group)?;
        let (group_id, member_id) = (group.into(), member.id.as_str().into());
        // Version 2 is the last with a single member.
        let answer = self.request(Some(node), &LeaveGroupRequest { group_id, member_id, ..Default::default() }, 2)?;
        ClientError::check(answer.read::<LeaveGroupResponse<'_>>()?.error_code, None, || format!("group {group}"))
    }
}

/// Encodes a subscription or an assignment in version 0.
fn payload<'a>(fields: &impl Field<'a>) -> Vec<u8> {
    let mut writer = Writer::new();
    writer.i16(0);
    fields.write_field(&mut writer, 0);
    writer.finish().to_vec()
}

/// Decodes a member's subscription. A member whose subscription is malformed gets no partitions.
fn subscription_of(member: &JoinGroupResponseMember<'_>) -> Subscription {
    let parsed: ConsumerProtocolSubscription<'_> = read_payload(&member.metadata).unwrap_or_default();
    Subscription {
        topics: parsed.topics.into_iter().map(Into::into).collect(),
        owned: parsed.owned_partitions.into_iter().map(|it| (it.topic.into(), it.partitions)).collect(),
    }
}

fn assignment_of(member_id: &str, partitions: Partitions) -> SyncGroupRequestAssignment<'_> {
    let topic = |(topic, partitions): (String, Vec<i32>)| consumer_protocol::TopicPartition {
        topic: topic.into(),
        partitions,
        ..Default::default()
    };
    let assigned_partitions = partitions.into_iter().map(topic).collect();
    let assignment = payload(&ConsumerProtocolAssignment { assigned_partitions, ..Default::default() }).into();
    SyncGroupRequestAssignment { member_id: member_id.into(), assignment, ..Default::default() }
}
