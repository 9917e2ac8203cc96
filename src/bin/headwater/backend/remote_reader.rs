//! Reads records from a running broker, alone or in a consumer group.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use headwater::client::{Client, ClientError, Member, Positions};
use headwater::fault::ErrorCode;
use headwater::{Error, Offset, PartitionId, RecordView, Start, TopicName, TopicPartition};

use crate::backend::retry::Retry;
use crate::backend::{Reader, RecordCallback};
use crate::exit::{Failure, print_stderr};

/// The interval at which a reader of whole topics looks for added partitions.
const METADATA_INTERVAL: Duration = Duration::from_secs(2);

type PartitionCounts = BTreeMap<TopicName, PartitionId>;

/// A [`Reader`] that fetches from a running broker, optionally as a member of a consumer group.
pub(crate) struct RemoteReader<'a> {
    client: &'a mut Client,
    positions: Positions,
    membership: Option<Membership>,
    /// The topics of which a reader without a group reads all partitions, and when it next looks for added ones.
    whole_topics: PartitionCounts,
    next_metadata: Instant,
    retry: Retry,
}

struct Membership {
    group: String,
    member: Member,
    /// The start position for partitions without a committed offset.
    start: Start,
    /// The topics as they were when the member joined. Partitions that are added later are read from their beginning.
    topics: PartitionCounts,
    /// The time at which the next heartbeat to the group coordinator is due.
    next_heartbeat: Instant,
    /// Partitions that the group coordinator has just assigned to this member, whose start offsets have not been looked
    /// up yet.
    pending_assignment: Option<Vec<TopicPartition>>,
    /// The group's offsets as this member has last read or committed them.
    committed: Positions,
}

impl<'a> RemoteReader<'a> {
    /// Creates a reader without a group.
    pub(crate) fn new(client: &'a mut Client, positions: Positions) -> Self {
        let (whole_topics, next_metadata) = (PartitionCounts::new(), Instant::now() + METADATA_INTERVAL);
        Self { client, positions, membership: None, whole_topics, next_metadata, retry: Retry::default() }
    }

    /// Creates a reader without a group that also reads the partitions which are added to its topics later.
    pub(crate) fn of_topics(client: &'a mut Client, positions: Positions) -> Self {
        // The positions are sorted, so each topic's last partition determines its count.
        let whole_topics = positions.keys().map(|place| (place.topic.clone(), place.partition + 1)).collect();
        Self { whole_topics, ..Self::new(client, positions) }
    }

    /// Creates a reader that joins `group` in its first poll.
    pub(crate) fn in_group(client: &'a mut Client, group: &str, topics: PartitionCounts, start: Start) -> Self {
        let (member, next_heartbeat) = (Member::new(group, topics.keys().cloned().collect()), Instant::now());
        let (group, committed) = (group.into(), Positions::new());
        let membership =
            Membership { group, member, start, topics, next_heartbeat, pending_assignment: None, committed };
        Self { membership: Some(membership), ..Self::new(client, Positions::new()) }
    }

    /// Sends a consumer group heartbeat if one is due. If the member has a new partition assignment, looks up the
    /// offsets at which to start reading. Does nothing for a reader without a group.
    fn heartbeat(&mut self) -> Result<(), ClientError> {
        let Some(Membership {
            group,
            member,
            start,
            topics,
            next_heartbeat: due,
            pending_assignment: share,
            committed,
        }) = &mut self.membership
        else {
            return Ok(());
        };
        if Instant::now() >= *due {
            *share = self.client.beat(member)?.or(share.take());
            *due = Instant::now() + member.interval();
        }
        let Some(places) = &share else { return Ok(()) };
        self.positions.retain(|place, _| places.contains(place));
        let mut positions = self.positions.clone();
        let new: Vec<_> = places.iter().filter(|place| !positions.contains_key(place)).cloned().collect();
        if !new.is_empty() {
            let found = self.client.committed_in(group, &new)?;
            committed.retain(|place, _| !new.contains(place));
            committed.extend(found.iter().cloned());
            positions.extend(found);
        }
        let uncommitted: Vec<_> = new.into_iter().filter(|place| !positions.contains_key(place)).collect();
        for places in uncommitted.chunk_by(|one, next| one.topic == next.topic) {
            let topic = &places[0].topic;
            // The assignment can have partitions that were added after the client cached the topic's metadata.
            self.client.partitions(topic)?;
            let mut starts = clamped_offsets(self.client, topic, *start)?;
            let known = topics.get(topic).map_or(0, |count| *count as usize);
            if known < starts.len() && !matches!(start, Start::Timestamp(_)) {
                starts.splice(known.., self.client.offsets(topic, Start::Earliest)?.into_iter().skip(known));
            }
            let start_of = |place: &TopicPartition| starts.get(place.partition as usize).copied().unwrap_or(0);
            positions.extend(places.iter().map(|place| (place.clone(), start_of(place))));
        }
        (self.positions, *share) = (positions, None);
        Ok(())
    }

    /// Sends heartbeats until the member has a current epoch or generation. If the coordinator has removed the member,
    /// this joins the group again.
    fn catch_up_with_group(&mut self, retry: &mut Retry) -> Result<(), Failure> {
        while let Some(membership) = &mut self.membership {
            membership.next_heartbeat = Instant::now();
            match self.heartbeat() {
                Err(error) => retry.back_off(self.client, error)?,
                Ok(()) if self.membership.as_ref().is_some_and(|it| it.member.interval().is_zero()) => {}
                Ok(()) => break,
            }
        }
        Ok(())
    }

    /// Starts to read the partitions that were added to `whole_topics`, if it is time to look for them. They are read from
    /// offset 0, so a fetch reports records that retention has deleted in the meantime.
    fn add_new_partitions(&mut self) -> Result<(), ClientError> {
        if Instant::now() < self.next_metadata {
            return Ok(());
        }
        for (topic, known) in &mut self.whole_topics {
            let count = self.client.partitions(topic)?.max(*known);
            let added = (*known..count).map(|partition| (TopicPartition { topic: topic.clone(), partition }, 0));
            self.positions.extend(added);
            *known = count;
        }
        self.next_metadata = Instant::now() + METADATA_INTERVAL;
        Ok(())
    }

    fn read(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), ReadError> {
        self.heartbeat()?;
        self.add_new_partitions()?;
        if self.positions.is_empty() {
            sleep(wait.min(Duration::from_millis(100)));
            return Ok(());
        }
        let see = &mut |place: &TopicPartition, record: RecordView<'_>| {
            see(&place.topic, place.partition, record).map_err(ReadError::Callback)
        };
        self.client.fetch(&mut self.positions, wait, see)
    }

    /// Finds a position that is outside its partition's log, and returns the error that `--dir` gives for it.
    fn out_of_range(&mut self) -> Option<Error> {
        self.positions.iter().find_map(|(place, &offset)| {
            let mut bound =
                |bound| self.client.offsets(&place.topic, bound).ok()?.get(place.partition as usize).copied();
            let (first, end) = (bound(Start::Earliest)?, bound(Start::Latest)?);
            let error = Error::OffsetOutOfRange { partition: place.clone(), offset, first, end };
            (!(first..=end).contains(&offset)).then_some(error)
        })
    }
}

/// Resolves `start` to an offset within each partition of `topic`.
fn clamped_offsets(client: &mut Client, topic: &TopicName, start: Start) -> Result<Vec<Offset>, ClientError> {
    let Start::Offset(offset) = start else { return client.offsets(topic, start) };
    let ranges = client.offsets(topic, Start::Earliest)?.into_iter().zip(client.offsets(topic, Start::Latest)?);
    Ok(ranges.map(|(first, end)| offset.min(end).max(first)).collect())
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
            Err(ReadError::Client(error @ ClientError::Refused { code: ErrorCode::OFFSET_OUT_OF_RANGE, .. })) => {
                Err(self.out_of_range().map_or_else(|| error.into(), Failure::from))
            }
            Err(ReadError::Client(error)) => self.retry.back_off(self.client, error),
            Err(ReadError::Callback(failure)) => Err(failure),
        }
    }

    fn positions(&self) -> Positions {
        self.positions.clone()
    }

    /// The member sends no heartbeats while its output blocks, so the coordinator may have removed it. It then joins
    /// again and repeats the commit. Otherwise a slow reader of the output would get the same records forever.
    fn commit(&mut self, done: &Positions) -> Result<(), Failure> {
        let Some(membership) = &self.membership else { return Ok(()) };
        let before = membership.committed.clone();
        let mut pending: Vec<_> = done.iter().map(|(place, offset)| (place.clone(), *offset)).collect();
        pending.retain(|(place, offset)| self.positions.contains_key(place) && before.get(place) != Some(offset));
        let mut retry = Retry::default();
        while let Some(membership) = self.membership.as_mut().filter(|_| !pending.is_empty()) {
            let Err(error) = self.client.commit(&membership.member, &pending) else {
                membership.committed.extend(pending);
                break;
            };
            retry.back_off(self.client, error)?;
            self.catch_up_with_group(&mut retry)?;
            pending.retain(|(place, offset)| {
                let now = self.membership.as_ref().and_then(|it| it.committed.get(place));
                match self.positions.get_mut(place) {
                    // The commit was stored, and only its response was lost.
                    _ if now == Some(offset) => false,
                    // The partition is this member's again, and nobody else has moved the group in the meantime.
                    Some(position) if now == before.get(place) => {
                        *position = *offset;
                        true
                    }
                    _ => {
                        print_stderr(format_args!(
                            "warning: the group rebalanced before offset {offset} of {place} was committed, so the \
                             latest records may be delivered again"
                        ));
                        false
                    }
                }
            });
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
