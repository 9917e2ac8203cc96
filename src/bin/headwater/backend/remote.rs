//! The `--broker` backend: talks to a running broker over the Kafka protocol.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use headwater::client::{Client, ClientError, Member, Positions, Sending, ShareOffset, TransactionDescription};
use headwater::{
    Acks, Acl, GroupListing, GroupMember, IsolationLevel, Offset, PartitionId, Quota, QuotaEntity, Record,
    RecordMetadata, RecordView, Start, TopicConfig, TopicName, TopicPartition, User,
};

use crate::backend::{Backend, PartialSend, Reader, RecordCallback, Settings};
use crate::exit::Failure;
use crate::signal;

/// The delay before a failed broker request is retried, and between polls of a consumer group member that has no
/// partitions.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time for which retriable errors are retried before the command fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Retry state: the time of the first in a series of retriable errors, such as those during a node failure or leader
/// election.
#[derive(Default)]
struct Retry(Option<Instant>);

impl Retry {
    /// Prepares a retry after `error`: sleeps briefly, then makes the client look for a reachable node.
    ///
    /// # Errors
    /// Returns `error` if it is not retriable or the retry timeout has expired. Also fails if a termination signal has
    /// arrived.
    fn back_off(&mut self, client: &mut Client, error: ClientError) -> Result<(), Failure> {
        if !error.may_pass() || self.0.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT {
            return Err(error.into());
        }
        sleep(RETRY_DELAY);
        if signal::is_stop_requested() {
            return Err(Failure::interrupted());
        }
        client.look_elsewhere();
        Ok(())
    }
}

/// The `--broker` implementation of the commands' operations: it sends Kafka requests to a running broker.
pub(crate) struct Remote(pub(crate) Client);

impl Remote {
    /// Calls `attempt` until it succeeds, or fails with an error that is not retriable or has lasted too long.
    fn retrying<T>(&mut self, mut attempt: impl FnMut(&mut Client) -> Result<T, ClientError>) -> Result<T, Failure> {
        let mut retry = Retry::default();
        loop {
            match attempt(&mut self.0) {
                Ok(value) => return Ok(value),
                Err(error) => retry.back_off(&mut self.0, error)?,
            }
        }
    }
}

impl Backend for Remote {
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure> {
        Ok(self.0.topics()?)
    }

    fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        self.retrying(|client| client.partitions(topic))
    }

    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure> {
        Ok(self.0.topic_config(topic)?)
    }

    fn create(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
    ) -> Result<(), Failure> {
        // Find out first whether the topic exists, because the response to a retry cannot tell who created it.
        let mut retry = Retry::default();
        while let Err(error) = self.0.validate_topic(topic.as_str(), partitions, settings) {
            retry.back_off(&mut self.0, error)?;
        }
        let mut retry = Retry::default();
        loop {
            match self.0.create_topic(topic.as_str(), partitions, settings) {
                Err(error) if error.may_pass() => retry.back_off(&mut self.0, error)?,
                made => match made.map_err(Failure::from) {
                    // Assume that an earlier attempt created the topic and its response was lost.
                    Err(Failure::Error { kind: "topic_exists", .. }) if retry.0.is_some() => return Ok(()),
                    made => return made,
                },
            }
        }
    }

    fn alter(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
        unset: &[String],
    ) -> Result<(), Failure> {
        // The change takes two requests, so validate the second before sending the first.
        let current = partitions.map(|_| self.0.partitions(topic)).transpose()?;
        let partitions = partitions.filter(|_| partitions != current);
        if let Some(partitions) = partitions {
            self.0.validate_partitions(topic.as_str(), partitions)?;
        }
        let has_settings = !settings.is_empty() || !unset.is_empty();
        if has_settings {
            self.0.change_settings(topic.as_str(), settings, unset)?;
        }
        match partitions.map_or(Ok(()), |partitions| self.0.add_partitions(topic.as_str(), partitions)) {
            Err(error) if has_settings => Err(Failure::from(error).with_detail("the settings were changed")),
            added => Ok(added?),
        }
    }

    fn delete(&mut self, topic: &TopicName) -> Result<(), Failure> {
        Ok(self.0.delete_topic(topic.as_str())?)
    }

    fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, Failure> {
        Ok(self.0.offsets(topic, place)?)
    }

    fn send_tracked(
        &mut self,
        topic: &TopicName,
        acks: Acks,
        records: &[Record<'_>],
    ) -> Result<Vec<RecordMetadata>, PartialSend> {
        let (mut sending, mut retry) = (Sending::new(topic, acks, records), Retry::default());
        while let Err(error) = self.0.send(&mut sending) {
            let partial = |failure| PartialSend { failure, stored: vec![false; records.len()], is_certain: false };
            retry.back_off(&mut self.0, error).map_err(partial)?;
        }
        Ok(sending.into_metadata())
    }

    fn set_isolation_level(&mut self, level: IsolationLevel) {
        self.0.set_isolation_level(level);
    }

    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        let patience = Retry::default();
        Ok(Box::new(RemoteReader { client: &mut self.0, positions: from, membership: None, retry: patience }))
    }

    fn join(&mut self, group: &str, topics: &[TopicName], start: Start) -> Result<Box<dyn Reader + '_>, Failure> {
        let (group, member) = (group.into(), Member::new(group, topics.to_vec()));
        let membership =
            Some(Membership { group, member, start, next_heartbeat: Instant::now(), pending_assignment: None });
        let (positions, patience) = Default::default();
        Ok(Box::new(RemoteReader { client: &mut self.0, positions, membership, retry: patience }))
    }

    fn groups(&mut self) -> Result<Vec<GroupListing>, Failure> {
        self.retrying(Client::groups)
    }

    fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, Failure> {
        Ok(self.0.members(group)?)
    }

    fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, Failure> {
        Ok(self.0.committed(group)?)
    }

    fn count_unreadable(&mut self, group: &str) -> Result<BTreeMap<TopicPartition, u64>, Failure> {
        let committed = self.0.committed(group)?.into_iter();
        // Counting needs the Read permission, which describing a group does not, so skip partitions that fail.
        let count = |(place, offset)| self.0.count_unreadable(&place, offset).ok().map(|count| (place, count));
        Ok(committed.filter_map(count).collect())
    }

    fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, Failure> {
        Ok(self.0.share_offsets(group)?)
    }

    fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), Failure> {
        if self.0.share_offsets(group)?.is_some() {
            return Ok(self.0.set_share_offsets(group, places)?);
        }
        Ok(self.0.set_offsets(group, places)?)
    }

    fn delete_group(&mut self, group: &str) -> Result<(), Failure> {
        Ok(self.0.delete_group(group)?)
    }

    fn transactions(&mut self) -> Result<Vec<TransactionDescription>, Failure> {
        self.retrying(Client::transactions)
    }

    fn transaction(&mut self, id: &str) -> Result<Option<TransactionDescription>, Failure> {
        self.retrying(|client| client.transaction(id))
    }

    fn abort_transaction(&mut self, open: &TransactionDescription) -> Result<bool, Failure> {
        self.retrying(|client| client.abort_transaction(open))
    }

    fn acls(&mut self) -> Result<Vec<Acl>, Failure> {
        Ok(self.0.acls()?)
    }

    fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        Ok(self.0.add_acls(acls)?)
    }

    fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Failure> {
        Ok(self.0.remove_acls(acls)?)
    }

    fn users(&mut self) -> Result<Vec<User>, Failure> {
        Ok(self.0.users()?)
    }

    fn set_password(&mut self, user: &str, password: &str) -> Result<(), Failure> {
        Ok(self.0.set_password(user, password)?)
    }

    fn remove_user(&mut self, user: &str) -> Result<bool, Failure> {
        Ok(self.0.remove_user(user)?)
    }

    fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, Failure> {
        Ok(self.0.quotas()?)
    }

    fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), Failure> {
        Ok(self.0.set_quota(entity, quota)?)
    }

    fn close(self: Box<Self>) -> Result<(), Failure> {
        Ok(())
    }
}

/// A [`Reader`] that fetches from a running broker, optionally as a member of a consumer group.
struct RemoteReader<'a> {
    client: &'a mut Client,
    positions: Positions,
    membership: Option<Membership>,
    retry: Retry,
}

struct Membership {
    group: String,
    member: Member,
    /// The start position for partitions without a committed offset.
    start: Start,
    /// The time at which the next heartbeat to the group coordinator is due.
    next_heartbeat: Instant,
    /// Partitions that the group coordinator has just assigned to this member, whose start offsets have not been looked
    /// up yet.
    pending_assignment: Option<Vec<TopicPartition>>,
}

impl RemoteReader<'_> {
    /// Sends a consumer group heartbeat if one is due. If the member has a new partition assignment, looks up the
    /// offsets at which to start reading. Does nothing for a reader without a group.
    fn heartbeat(&mut self) -> Result<(), ClientError> {
        let Some(Membership { group, member, start, next_heartbeat: due, pending_assignment: share }) =
            &mut self.membership
        else {
            return Ok(());
        };
        if Instant::now() >= *due {
            *share = self.client.beat(member)?.or(share.take());
            *due = Instant::now() + member.interval();
        }
        let Some(places) = &share else { return Ok(()) };
        let committed: Positions = self.client.committed(group)?.into_iter().collect();
        let mut positions = Positions::new();
        for place in places {
            let position = match self.positions.get(place).or_else(|| committed.get(place)) {
                Some(position) => *position,
                None => self.client.offsets(&place.topic, *start)?[place.partition as usize],
            };
            positions.insert(place.clone(), position);
        }
        (self.positions, *share) = (positions, None);
        Ok(())
    }

    fn read(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), ReadError> {
        self.heartbeat()?;
        if self.positions.is_empty() {
            sleep(wait.min(RETRY_DELAY));
            return Ok(());
        }
        let see = &mut |place: &TopicPartition, record: RecordView<'_>| {
            see(&place.topic, place.partition, record).map_err(ReadError::Callback)
        };
        self.client.fetch(&mut self.positions, wait, see)
    }
}

/// A failure while fetching and processing records. It separates failed broker requests, which may be retried, from
/// errors of the caller's record callback, which are not.
enum ReadError {
    /// The request to the broker failed.
    Client(ClientError),
    /// The record callback failed, for example while writing the output.
    Callback(Failure),
}

impl From<ClientError> for ReadError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl Reader for RemoteReader<'_> {
    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure> {
        match self.read(wait, see) {
            Ok(()) => {
                self.retry = Retry::default();
                Ok(())
            }
            Err(ReadError::Client(error)) => self.retry.back_off(self.client, error),
            Err(ReadError::Callback(failure)) => Err(failure),
        }
    }

    fn positions(&self) -> Positions {
        self.positions.clone()
    }

    fn commit(&mut self, done: &Positions) -> Result<(), Failure> {
        let done: Vec<_> = done.iter().map(|(place, offset)| (place.clone(), *offset)).collect();
        let mut retry = Retry::default();
        while let Some(membership) = &mut self.membership {
            let Err(error) = self.client.commit(&membership.member, &done) else { break };
            retry.back_off(self.client, error)?;
            membership.next_heartbeat = Instant::now();
            while let Err(error) = self.heartbeat() {
                retry.back_off(self.client, error)?;
            }
            if self.positions.is_empty() {
                break; // The consumer rejoined as a new member, so the uncommitted records will be delivered again.
            }
        }
        Ok(())
    }

    fn leave(self: Box<Self>) -> Result<(), Failure> {
        match self.membership.map_or(Ok(()), |membership| self.client.leave(membership.member)) {
            // If the leave request cannot be delivered, the coordinator removes the member after the session timeout.
            Err(error) if error.may_pass() => Ok(()),
            left => Ok(left?),
        }
    }
}
