//! Group membership with the KIP-848 consumer protocol: the member sends heartbeats and receives its assignment. If the
//! broker or the group does not accept that protocol, the member falls back to the classic one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use super::Client;
use super::classic_member::{ClassicMember, HEARTBEAT_INTERVAL};
use super::error::ClientError;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

/// The rebalance timeout: how long the coordinator waits for this member to revoke partitions, in milliseconds.
const REBALANCE_MS: i32 = 60_000;
/// The member epoch that tells the coordinator that the member is leaving.
const LEAVES: i32 = -1;

/// The state of one consumer group member. The caller must send a [heartbeat](Client::beat) at every
/// [interval](Self::interval).
#[derive(Clone, Debug)]
pub struct Member {
    group: String,
    topics: Vec<TopicName>,
    id: String,
    /// The member epoch, or 0 before the member has joined.
    epoch: i32,
    /// The partitions assigned to this member.
    owned: Vec<TopicPartition>,
    /// Whether this member has confirmed its current partition assignment to the group coordinator in a heartbeat.
    is_acknowledged: bool,
    /// The heartbeat interval that the coordinator has set.
    interval: Duration,
    /// The member's state in the classic protocol, if it has fallen back to that.
    classic: Option<ClassicMember>,
}

impl Member {
    /// Creates a member that joins the group with its first heartbeat.
    pub fn new(group: &str, topics: Vec<TopicName>) -> Self {
        let (id, owned, interval) = (String::new(), Vec::new(), Duration::ZERO);
        Self { group: group.into(), topics, id, epoch: 0, owned, is_acknowledged: false, interval, classic: None }
    }

    /// Returns the maximum time to wait before the next heartbeat.
    pub fn interval(&self) -> Duration {
        self.interval
    }
}

impl Client {
    /// Sends a heartbeat, and returns the member's new assignment if it has changed. The caller must stop reading all
    /// other partitions.
    ///
    /// With the classic protocol, a heartbeat that joins the group blocks until the rebalance is over.
    ///
    /// If the coordinator no longer knows the member, the assignment is empty and the next heartbeat rejoins the group.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn beat(&mut self, member: &mut Member) -> Result<Option<Vec<TopicPartition>>, ClientError> {
        use error_code::{GROUP_ID_NOT_FOUND, INCONSISTENT_GROUP_PROTOCOL, UNSUPPORTED_VERSION};
        if member.classic.is_none() {
            let outcome = self.consumer_beat(member);
            // Kafka answers GROUP_ID_NOT_FOUND if it cannot convert a group that has classic members.
            let code = outcome.as_ref().err().and_then(ClientError::code).filter(|_| member.epoch == 0);
            if !matches!(code, Some(UNSUPPORTED_VERSION | GROUP_ID_NOT_FOUND | INCONSISTENT_GROUP_PROTOCOL)) {
                return outcome;
            }
        }
        let classic = member.classic.get_or_insert_default();
        let assigned = self.classic_beat(&member.group, &member.topics, classic)?;
        member.interval = if classic.generation.is_some() { HEARTBEAT_INTERVAL } else { Duration::ZERO };
        Ok(assigned)
    }

    fn consumer_beat(&mut self, member: &mut Member) -> Result<Option<Vec<TopicPartition>>, ClientError> {
        let node = self.coordinator(&member.group)?;
        let mut names: BTreeMap<TopicId, TopicName> = BTreeMap::new();
        for topic in &member.topics {
            names.insert(self.topic_metadata(topic)?.id, topic.clone());
        }
        if names.contains_key(&TopicId(0)) {
            let reason = Some("the broker does not report topic IDs");
            return Err(ClientError::refused(
                error_code::UNSUPPORTED_VERSION,
                reason,
                format!("group {}", member.group),
            ));
        }
        let joins = member.epoch == 0;
        let request = ConsumerGroupHeartbeatRequest {
            group_id: member.group.as_str().into(),
            member_id: member.id.as_str().into(),
            member_epoch: member.epoch,
            rebalance_timeout_ms: if joins { REBALANCE_MS } else { -1 },
            subscribed_topic_names: joins.then(|| member.topics.iter().map(|name| name.as_str().into()).collect()),
            topic_partitions: (!member.is_acknowledged).then(|| by_topic(&member.owned, &names)),
            ..Default::default()
        };
        // If the response is lost, the coordinator accepts the old epoch only together with the owned partitions.
        member.is_acknowledged = false;
        let answer = self.request(Some(node), &request, 0)?;
        let response: ConsumerGroupHeartbeatResponse<'_> = answer.read()?;
        let must_rejoin =
            [error_code::UNKNOWN_MEMBER_ID, error_code::FENCED_MEMBER_EPOCH, error_code::GROUP_ID_NOT_FOUND];
        if !joins && must_rejoin.contains(&response.error_code) {
            // The session timed out, or a new coordinator does not know this member. Rejoin.
            *member = Member::new(&member.group, std::mem::take(&mut member.topics));
            return Ok(Some(Vec::new()));
        }
        let what = || format!("group {}", member.group);
        ClientError::check(response.error_code, response.error_message.as_deref(), what)?;
        member.is_acknowledged = true;
        member.epoch = response.member_epoch;
        member.interval = Duration::from_millis(response.heartbeat_interval_ms.max(1).unsigned_abs().into());
        if let Some(id) = response.member_id {
            member.id = id.into_owned();
        }
        let Some(assignment) = response.assignment else { return Ok(None) };
        let mut owned = Vec::new();
        for topic in assignment.topic_partitions {
            // Skip an unknown topic ID: the topic was deleted and recreated.
            let Some(name) = names.get(&TopicId(u128::from_be_bytes(topic.topic_id))) else { continue };
            let place = |partition: &i32| TopicPartition { topic: name.clone(), partition: partition.cast_unsigned() };
            owned.extend(topic.partitions.iter().map(place));
        }
        owned.sort();
        if owned == member.owned {
            return Ok(None);
        }
        (member.owned, member.is_acknowledged) = (owned.clone(), false);
        Ok(Some(owned))
    }

    /// Commits offsets for a group member.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn commit(&mut self, member: &Member, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        let identity = match &member.classic {
            // Generation 0 is never current, whereas -1 would commit as an admin tool does.
            Some(classic) => (&*classic.id, classic.generation.unwrap_or(0)),
            None => (&*member.id, member.epoch),
        };
        self.commit_as(&member.group, identity, places)
    }

    /// Leaves the group, so that the member's partitions are reassigned immediately.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn leave(&mut self, member: Member) -> Result<(), ClientError> {
        match &member.classic {
            Some(classic) if !classic.id.is_empty() => return self.classic_leave(&member.group, classic),
            _ if member.id.is_empty() => return Ok(()),
            _ => {}
        }
        let node = self.coordinator(&member.group)?;
        let (group_id, member_id) = (Cow::Borrowed(&*member.group), Cow::Borrowed(&*member.id));
        let request = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch: LEAVES, ..Default::default() };
        let answer = self.request(Some(node), &request, 0)?;
        let response: ConsumerGroupHeartbeatResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || format!("group {}", member.group))
    }
}

fn by_topic(owned: &[TopicPartition], names: &BTreeMap<TopicId, TopicName>) -> Vec<TopicPartitions<'static>> {
    let numbers = |topic: &TopicName| {
        let theirs = owned.iter().filter(|place| place.topic == *topic);
        theirs.map(|place| PartitionId::cast_signed(place.partition)).collect::<Vec<i32>>()
    };
    let topic = |(id, name): (&TopicId, &TopicName)| TopicPartitions {
        topic_id: id.0.to_be_bytes(),
        partitions: numbers(name),
        ..Default::default()
    };
    names.iter().map(topic).filter(|topic| !topic.partitions.is_empty()).collect()
}
