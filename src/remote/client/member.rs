//! Group membership with the KIP-848 consumer protocol: the member sends heartbeats and receives its assignment. If the
//! broker or the group does not accept that protocol, the member falls back to the classic one.

use std::borrow::Cow;
use std::time::Duration;

use super::Client;
use super::classic_member::{ClassicMember, HEARTBEAT_INTERVAL, millis};
use super::error::ClientError;
use super::group_offsets::CommittedOffset;
use crate::broker::group::remote::kafka_member::{Beat, MemberSettings};
use crate::common::config::Assignor;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

/// The rebalance timeout: how long the coordinator waits for this member to revoke partitions, in milliseconds.
const REBALANCE_MS: i32 = 60_000;
/// The member epoch that tells the coordinator that the member is leaving.
const LEAVES: i32 = -1;

/// The state of one consumer group member. The caller must send a heartbeat at every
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
    /// The settings of a `Consumer`. A member from [`new`](Self::new) has none.
    settings: Option<MemberSettings>,
    /// The partitions that the caller is still processing. The member does not give them up, even if they are revoked.
    in_use: Vec<TopicPartition>,
    /// Whether the coordinator has the member's subscription, and the member has had the response to its last heartbeat.
    is_current: bool,
}

impl Member {
    /// Creates a member that joins the group with its first heartbeat.
    pub fn new(group: &str, topics: Vec<TopicName>) -> Self {
        Self {
            group: group.into(),
            topics,
            id: String::new(),
            epoch: 0,
            owned: Vec::new(),
            is_acknowledged: false,
            interval: Duration::ZERO,
            classic: None,
            settings: None,
            in_use: Vec::new(),
            is_current: false,
        }
    }

    /// Creates the member for a `Consumer`. It chooses its own `id`, so that a repeated join adds no second member.
    ///
    /// KIP-848 has no round-robin assignor, and lets a static member neither choose its session timeout nor replace a
    /// running predecessor. Those members use the classic protocol.
    pub(crate) fn with_settings(group: &str, id: String, settings: MemberSettings) -> Self {
        let is_classic = settings.instance.is_some() || settings.assignor == Assignor::RoundRobin;
        let classic = is_classic.then(ClassicMember::default);
        Self { id, classic, settings: Some(settings), ..Self::new(group, Vec::new()) }
    }

    /// Replaces the subscription with the next heartbeat.
    pub(crate) fn subscribe(&mut self, topics: Vec<TopicName>, partition_counts: SortedMap<String, usize>) {
        if let Some(settings) = &mut self.settings {
            settings.partition_counts = partition_counts;
        }
        (self.topics, self.is_current) = (topics, false);
        self.classic.iter_mut().for_each(|classic| classic.must_rejoin = true);
    }

    /// Sets the partitions that the caller is still processing.
    pub(crate) fn set_in_use(&mut self, in_use: Vec<TopicPartition>) {
        if in_use != self.in_use {
            (self.in_use, self.is_acknowledged) = (in_use, false);
        }
    }

    /// Returns whether the member uses the classic protocol, in which a join waits for the other members.
    pub(crate) fn is_classic(&self) -> bool {
        self.classic.is_some()
    }

    /// Returns the member ID and the epoch or generation with which the member commits.
    pub(crate) fn identity(&self) -> (&str, i32) {
        match &self.classic {
            // Generation 0 is never current, whereas -1 would commit as an admin tool does.
            Some(classic) => (&classic.id, classic.generation.unwrap_or(0)),
            None => (&self.id, self.epoch),
        }
    }

    /// Returns the highest version of ConsumerGroupHeartbeat. In version 1, the member must choose its ID.
    fn version(&self) -> i16 {
        self.settings.is_some().into()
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
    /// If the coordinator no longer knows the member, the result is [`Beat::Lost`], and the next heartbeat rejoins the group.
    ///
    /// # Errors
    /// [`ClientError`].
    pub(crate) fn heartbeat(&mut self, member: &mut Member) -> Result<Beat, ClientError> {
        use error_code::{GROUP_ID_NOT_FOUND, INCONSISTENT_GROUP_PROTOCOL, UNSUPPORTED_VERSION};
        if member.classic.is_none() {
            let group = member.group.clone();
            let outcome = self.with_coordinator(&group, |client, node| client.consumer_beat(node, member));
            // Kafka answers GROUP_ID_NOT_FOUND if it cannot convert a group that has classic members.
            let code = outcome.as_ref().err().and_then(ClientError::code).filter(|_| member.epoch == 0);
            if !matches!(code, Some(UNSUPPORTED_VERSION | GROUP_ID_NOT_FOUND | INCONSISTENT_GROUP_PROTOCOL)) {
                return outcome;
            }
            if member.settings.is_some() {
                // Let the caller prepare for a join that blocks.
                member.classic = Some(ClassicMember::default());
                return Ok(Beat::Joining);
            }
        }
        let classic = member.classic.get_or_insert_default();
        let (settings, may_join) = (member.settings.as_ref(), member.in_use.is_empty());
        let beat = self.with_coordinator(&member.group, |client, node| {
            client.classic_beat(node, &member.group, &member.topics, settings, may_join, classic)
        })?;
        let is_due = may_join && (classic.generation.is_none() || classic.must_rejoin);
        member.interval = if is_due { Duration::ZERO } else { HEARTBEAT_INTERVAL };
        Ok(beat)
    }

    fn consumer_beat(&mut self, node: i32, member: &mut Member) -> Result<Beat, ClientError> {
        let mut names: SortedMap<TopicId, TopicName> = SortedMap::new();
        for topic in &member.topics {
            match self.topic_metadata(topic) {
                // A `Consumer` continues with its other topics.
                Err(error) if member.settings.is_some() && error.is_unknown_topic() => {}
                found => _ = names.insert(found?.id, topic.clone()),
            }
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
        // After a lost response, only a request with all fields makes the coordinator repeat the assignment.
        let is_full = joins || !member.is_current;
        let settings = member.settings.as_ref();
        let rebalance_ms = settings.map_or(REBALANCE_MS, |settings| millis(settings.rebalance_timeout));
        let assignor = settings.filter(|settings| is_full && settings.assignor == Assignor::Range);
        let mut owned = [&member.owned[..], &member.in_use].concat();
        owned.compact_sort();
        owned.dedup();
        let request = ConsumerGroupHeartbeatRequest {
            group_id: member.group.as_str().into(),
            member_id: member.id.as_str().into(),
            member_epoch: member.epoch,
            rebalance_timeout_ms: if is_full { rebalance_ms } else { -1 },
            subscribed_topic_names: is_full.then(|| member.topics.iter().map(|name| name.as_str().into()).collect()),
            // Like librdkafka, send the names together with an empty expression.
            subscribed_topic_regex: settings.filter(|_| is_full).map(|_| "".into()),
            server_assignor: assignor.map(|_| "range".into()),
            topic_partitions: (is_full || !member.is_acknowledged).then(|| by_topic(&owned, &names)),
            ..Default::default()
        };
        // If the response is lost, the coordinator accepts the old epoch only together with the owned partitions.
        member.is_current = false;
        let answer = self.request(Some(node), &request, member.version())?;
        let response: ConsumerGroupHeartbeatResponse<'_> = answer.read()?;
        let must_rejoin =
            [error_code::UNKNOWN_MEMBER_ID, error_code::FENCED_MEMBER_EPOCH, error_code::GROUP_ID_NOT_FOUND];
        if !joins && must_rejoin.contains(&response.error_code) {
            // The session timed out, or a new coordinator does not know this member. Rejoin.
            (member.epoch, member.interval) = (0, Duration::ZERO);
            (member.owned, member.in_use) = Default::default();
            if member.settings.is_none() {
                member.id.clear();
            }
            return Ok(Beat::Lost);
        }
        let what = || format!("group {}", member.group);
        ClientError::check(response.error_code, response.error_message.as_deref(), what)?;
        (member.is_acknowledged, member.is_current) = (true, true);
        member.epoch = response.member_epoch;
        member.interval = Duration::from_millis(response.heartbeat_interval_ms.max(1).unsigned_abs().into());
        if let Some(id) = response.member_id {
            member.id = id.into_owned();
        }
        let Some(assignment) = response.assignment else { return Ok(Beat::Unchanged) };
        let mut owned = Vec::new();
        for topic in assignment.topic_partitions {
            let Some(name) = names.get(&TopicId(u128::from_be_bytes(topic.topic_id))) else {
                // The topic was recreated, or the metadata lags. Have the assignment repeated, and look again.
                member.is_current = false;
                self.forget_leaders();
                continue;
            };
            let place = |partition: &i32| TopicPartition { topic: name.clone(), partition: partition.cast_unsigned() };
            owned.extend(topic.partitions.iter().map(place));
        }
        owned.compact_sort();
        if owned == member.owned {
            return Ok(Beat::Unchanged);
        }
        (member.owned, member.is_acknowledged) = (owned.clone(), false);
        Ok(Beat::Assigned(owned))
    }

    /// Commits offsets for a group member.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn commit(&mut self, member: &Member, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        self.commit_offsets(member, &CommittedOffset::all(places, ""))
    }

    /// Commits offsets like [`commit`](Self::commit), with their leader epochs and metadata.
    pub(crate) fn commit_offsets(&mut self, member: &Member, offsets: &[CommittedOffset]) -> Result<(), ClientError> {
        self.commit_as(&member.group, member.identity(), offsets)
    }

    /// Leaves the group, so that the member's partitions are reassigned immediately.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn leave(&mut self, member: Member) -> Result<(), ClientError> {
        match &member.classic {
            _ if member.identity().0.is_empty() => return Ok(()),
            Some(classic) => return self.classic_leave(&member.group, classic),
            None => {}
        }
        let node = self.coordinator(&member.group)?;
        let (group_id, member_id) = (Cow::Borrowed(&*member.group), Cow::Borrowed(&*member.id));
        let request = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch: LEAVES, ..Default::default() };
        let answer = self.request(Some(node), &request, member.version())?;
        let response: ConsumerGroupHeartbeatResponse<'_> = answer.read()?;
        ClientError::check(response.error_code, response.error_message.as_deref(), || format!("group {}", member.group))
    }
}

fn by_topic(owned: &[TopicPartition], names: &SortedMap<TopicId, TopicName>) -> Vec<TopicPartitions<'static>> {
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
