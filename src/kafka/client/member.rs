//! A member of a group, by the protocol of KIP-848: it says now and then that it lives, and hears what it is to read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use super::Client;
use super::connection::ClientError;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};

/// How long the group waits for this member to give something up, in ms.
const REBALANCE_MS: i32 = 60_000;
/// The epoch of a member that leaves.
const LEAVES: i32 = -1;

/// A consumer that reads for a group. It must [beat](Client::beat) as often as it is told to.
#[derive(Clone, Debug)]
pub struct Member {
    group: String,
    topics: Vec<TopicName>,
    id: String,
    /// 0 until it has joined.
    epoch: i32,
    /// What it reads.
    owned: Vec<TopicPartition>,
    /// Whether the group knows that.
    is_told: bool,
    /// How long until the next beat.
    interval: Duration,
}

impl Member {
    /// A member that has yet to join, with its first beat.
    pub fn new(group: &str, topics: Vec<TopicName>) -> Self {
        let (id, owned, interval) = (String::new(), Vec::new(), Duration::ZERO);
        Self { group: group.into(), topics, id, epoch: 0, owned, is_told: false, interval }
    }

    /// How long it may wait before it beats again.
    pub fn interval(&self) -> Duration {
        self.interval
    }
}

impl Client {
    /// Says that a member lives. What it is to read from now on, if that has changed: it gives up what is not among it.
    ///
    /// # Errors
    /// [`ClientError`]. A member that the group does not know any more is none: it has nothing to read, and joins anew with
    /// its next beat.
    pub fn beat(&mut self, member: &mut Member) -> Result<Option<Vec<TopicPartition>>, ClientError> {
        let node = self.coordinator(&member.group)?;
        let mut names: BTreeMap<TopicId, TopicName> = BTreeMap::new();
        for topic in &member.topics {
            names.insert(self.known(topic)?.id, topic.clone());
        }
        let joins = member.epoch == 0;
        let request = ConsumerGroupHeartbeatRequest {
            group_id: member.group.as_str().into(),
            member_id: member.id.as_str().into(),
            member_epoch: member.epoch,
            rebalance_timeout_ms: if joins { REBALANCE_MS } else { -1 },
            subscribed_topic_names: joins.then(|| member.topics.iter().map(|name| name.as_str().into()).collect()),
            topic_partitions: (!member.is_told).then(|| by_topic(&member.owned, &names)),
            ..Default::default()
        };
        let answer = self.ask(Some(node), &request, 0)?;
        let response: ConsumerGroupHeartbeatResponse<'_> = answer.read()?;
        if !joins && matches!(response.error_code, error_code::UNKNOWN_MEMBER_ID | error_code::FENCED_MEMBER_EPOCH) {
            // It was silent for too long, or a node coordinates now that has never heard of it: it joins anew.
            *member = Member::new(&member.group, std::mem::take(&mut member.topics));
            return Ok(Some(Vec::new()));
        }
        let what = || format!("group {}", member.group);
        ClientError::check(response.error_code, response.error_message.as_deref(), what)?;
        member.is_told = true;
        member.epoch = response.member_epoch;
        member.interval = Duration::from_millis(response.heartbeat_interval_ms.max(1).unsigned_abs().into());
        if let Some(id) = response.member_id {
            member.id = id.into_owned();
        }
        let Some(assignment) = response.assignment else { return Ok(None) };
        let mut owned = Vec::new();
        for topic in assignment.topic_partitions {
            // Of a topic that was made anew meanwhile nothing is read.
            let Some(name) = names.get(&TopicId(u128::from_be_bytes(topic.topic_id))) else { continue };
            let place = |partition: &i32| TopicPartition { topic: name.clone(), partition: partition.cast_unsigned() };
            owned.extend(topic.partitions.iter().map(place));
        }
        owned.sort();
        if owned == member.owned {
            return Ok(None);
        }
        (member.owned, member.is_told) = (owned.clone(), false);
        Ok(Some(owned))
    }

    /// Commits how far a member has come.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn commit(&mut self, member: &Member, places: &[(TopicPartition, Offset)]) -> Result<(), ClientError> {
        self.commit_as(&member.group, (&member.id, member.epoch), places)
    }

    /// Has a member leave its group, whose partitions then go to others at once.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn leave(&mut self, member: Member) -> Result<(), ClientError> {
        let node = self.coordinator(&member.group)?;
        let (group_id, member_id) = (Cow::Borrowed(&*member.group), Cow::Borrowed(&*member.id));
        let request = ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch: LEAVES, ..Default::default() };
        let answer = self.ask(Some(node), &request, 0)?;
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
