//! The members of all share groups. This module takes no lock and gets the time as an argument.
//!
//! Every member is assigned all partitions of its topics. Members do not own partitions, so there is nothing to revoke,
//! and no job waits for a dead member's session to time out. Members are not stored: after a restart or a change of
//! coordinator they get `UNKNOWN_MEMBER_ID` and join again.

use std::time::Duration;

use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId};
use crate::kafka::share::messages::Refusal;
use crate::wire::protocol::error_code;

/// The maximum number of members of a group. Kafka's `group.share.max.size`.
const MEMBERS_MAX: usize = 200;
/// The approximate memory limit for the members of all groups together.
const BYTES_MAX: usize = 64 << 20;
/// The approximate memory use of a member or a subscribed topic, without its strings.
const ENTRY_BYTES: usize = 128;

/// The number of partitions of each assigned topic.
pub(crate) type Assignment = SortedMap<TopicId, PartitionId>;

#[derive(Debug, Default)]
pub(crate) struct Members {
    groups: SortedMap<String, Group>,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) epoch: i32,
    pub(crate) members: SortedMap<String, Member>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    pub(crate) epoch: i32,
    /// The epoch before `epoch`, which stays valid because the response that raised it may have been lost.
    previous_epoch: i32,
    pub(crate) rack: Option<String>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) topics: SortedSet<String>,
    pub(crate) assignment: Assignment,
    expires_at: Duration,
}

/// A heartbeat with which a member joins or stays. A field that is `None` is unchanged.
#[derive(Debug)]
pub(crate) struct Heartbeat<'a> {
    pub(crate) member: &'a str,
    /// The member's epoch, or 0 to join.
    pub(crate) epoch: i32,
    pub(crate) rack: Option<String>,
    pub(crate) topics: Option<SortedSet<String>>,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) session_timeout: Duration,
}

impl Default for Group {
    fn default() -> Self {
        Self { epoch: 1, members: SortedMap::new() }
    }
}

impl Group {
    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        if self.members.is_empty() { "Empty" } else { "Stable" }
    }

    fn raise_epoch(&mut self) {
        self.epoch = self.epoch.checked_add(1).unwrap_or(1);
    }

    /// Removes the members whose session has timed out, and returns their memory use.
    fn expire(&mut self, now: Duration) -> usize {
        let expired: Vec<_> = self.members.extract_if(.., |_, member| member.expires_at <= now).collect();
        expired.iter().for_each(|_| self.raise_epoch());
        expired.iter().map(|(_, member)| member.bytes()).sum()
    }
}

impl Member {
    fn bytes(&self) -> usize {
        let topics: usize = self.topics.iter().map(|topic| topic.len() + ENTRY_BYTES).sum();
        ENTRY_BYTES + self.client_id.len() + self.rack.as_ref().map_or(0, String::len) + topics
    }
}

impl Members {
    /// Returns a group without its timed-out members, or `None` if nobody has joined it at this coordinator.
    pub(crate) fn group(&mut self, name: &str, now: Duration) -> Option<&Group> {
        let group = self.groups.get_mut(name)?;
        self.bytes -= group.expire(now);
        Some(group)
    }

    /// Forgets a group and its epoch.
    pub(crate) fn remove(&mut self, name: &str) {
        self.bytes -= self.groups.remove(name).map_or(0, |mut group| group.expire(Duration::MAX));
    }

    /// Handles a heartbeat. Returns the member's epoch, and its assignment unless the member knows it. `find` returns
    /// the ID and the partition count of a topic.
    ///
    /// # Errors
    /// `GROUP_MAX_SIZE_REACHED`, `UNKNOWN_MEMBER_ID`, `FENCED_MEMBER_EPOCH`, or `COORDINATOR_NOT_AVAILABLE` at the memory
    /// limit.
    pub(crate) fn heartbeat(
        &mut self,
        name: &str,
        beat: Heartbeat<'_>,
        now: Duration,
        find: impl Fn(&str) -> Option<(TopicId, PartitionId)>,
    ) -> Result<(i32, Option<Assignment>), Refusal> {
        if self.bytes > BYTES_MAX / 2 && beat.topics.is_some() {
            self.bytes -= self.groups.values_mut().map(|group| group.expire(now)).sum::<usize>();
        }
        let group = self.groups.entry(name.into()).or_default();
        self.bytes -= group.expire(now);
        let known = group.members.get(beat.member);
        match known {
            None if group.members.len() >= MEMBERS_MAX => {
                let message = format!("the share group has its maximum of {MEMBERS_MAX} members");
                return Err(Refusal::new(error_code::GROUP_MAX_SIZE_REACHED, message));
            }
            None if beat.epoch != 0 => return Err(unknown_member(name, beat.member)),
            Some(known) if ![0, known.epoch, known.previous_epoch].contains(&beat.epoch) => {
                let message = format!("the member's epoch is {}, not {}; rejoin the group", known.epoch, beat.epoch);
                return Err(Refusal::new(error_code::FENCED_MEMBER_EPOCH, message));
            }
            _ => {}
        }
        let wants_assignment = beat.topics.is_some() || known.is_none_or(|known| known.epoch != beat.epoch);
        let mut member = known.cloned().unwrap_or_default();
        (member.client_id, member.client_host) = (beat.client_id, beat.client_host);
        member.rack = beat.rack.or(member.rack);
        member.topics = beat.topics.unwrap_or(member.topics);
        member.assignment = member.topics.iter().filter_map(|topic| find(topic)).collect();
        member.expires_at = now.saturating_add(beat.session_timeout);
        let bytes = self.bytes - known.map_or(0, Member::bytes) + member.bytes();
        if bytes > BYTES_MAX {
            let message = format!("the members of all share groups may use at most {BYTES_MAX} bytes; retry later");
            return Err(Refusal::new(error_code::COORDINATOR_NOT_AVAILABLE, message));
        }
        let is_reassigned = known.is_none_or(|known| known.assignment != member.assignment);
        if is_reassigned || known.is_some_and(|known| known.topics != member.topics) {
            group.raise_epoch();
        }
        if member.epoch != group.epoch {
            // Keep the epoch that the member has, in case several responses in a row are lost.
            (member.previous_epoch, member.epoch) = (beat.epoch, group.epoch);
        }
        let response = (member.epoch, (wants_assignment || is_reassigned).then(|| member.assignment.clone()));
        group.members.insert(beat.member.into(), member);
        self.bytes = bytes;
        Ok(response)
    }

    /// Removes a member from its group.
    ///
    /// # Errors
    /// `UNKNOWN_MEMBER_ID`.
    pub(crate) fn leave(&mut self, name: &str, member: &str, now: Duration) -> Result<(), Refusal> {
        let group = self.groups.get_mut(name).ok_or_else(|| unknown_member(name, member))?;
        self.bytes -= group.expire(now);
        self.bytes -= group.members.remove(member).ok_or_else(|| unknown_member(name, member))?.bytes();
        group.raise_epoch();
        Ok(())
    }
}

fn unknown_member(group: &str, member: &str) -> Refusal {
    Refusal::new(error_code::UNKNOWN_MEMBER_ID, format!("{member} is not a member of group {group}"))
}
