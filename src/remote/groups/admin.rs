//! Group administration with Kafka's admin APIs.

use std::ops::Range;
use std::sync::Arc;

use crate::admin::groups::{GroupDescription, GroupListing, GroupOffset, RemoteGroups};
use crate::admin::queues::messages::{PartitionProgress, QueueRequest};
use crate::broker::group::remote::mailboxes::Mailboxes;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicName, TopicPartition};
use crate::remote::client::group_offsets::CommittedOffset;
use crate::remote::client::{Client, ClientError};
use crate::remote::connector::Connector;
use crate::remote::groups::commit_note::CommitNote;
use crate::remote::topics::{Scope, TopicMirror};
use crate::wire::protocol::error_code;

type LogRanges = Vec<(TopicPartition, Range<Offset>)>;

/// The administration of a remote broker's groups.
pub(super) struct GroupAdmin {
    pub(super) connector: Connector,
    pub(super) mirror: Arc<TopicMirror>,
    pub(super) mailboxes: Arc<Mailboxes>,
}

impl GroupAdmin {
    /// Sends requests after this broker's dropped consumers have left their groups.
    fn call<T>(&self, what: &'static str, send: impl FnMut(&mut Client) -> Result<T, ClientError>) -> Result<T> {
        self.mailboxes.wait_for_leaving();
        self.connector.call(what, send)
    }

    /// Sends a change that needs an empty group. Returns `None` if the group does not exist.
    fn change<T>(
        &self,
        what: &'static str,
        group: &str,
        mut send: impl FnMut(&mut Client) -> Result<T, ClientError>,
    ) -> Result<Option<T>> {
        use error_code::{GROUP_ID_NOT_FOUND, GROUP_SUBSCRIBED_TO_TOPIC, NON_EMPTY_GROUP};
        self.call(what, |client| match send(client) {
            Err(error) if matches!(error.code(), Some(NON_EMPTY_GROUP | GROUP_SUBSCRIBED_TO_TOPIC)) => {
                let members = client.members(group).map_or(1, |members| members.len().max(1));
                Ok(Err(Error::GroupNotEmpty { group: group.into(), members }))
            }
            Err(error) if error.code() == Some(GROUP_ID_NOT_FOUND) => Ok(Ok(None)),
            changed => changed.map(|changed| Ok(Some(changed))),
        })?
    }

    /// Returns the group's offsets, and its lag in the partitions that have no commit.
    fn offsets_and_lag(&self, client: &mut Client, group: &str) -> Result<(Vec<GroupOffset>, u64), ClientError> {
        let committed: Vec<_> = match client.share_offsets(group).or_else(none_if_unsupported)? {
            Some(offsets) => offsets
                .into_iter()
                .map(|it| {
                    (
                        CommittedOffset {
                            partition: it.partition,
                            topic_id: None,
                            offset: it.start,
                            leader_epoch: None,
                            metadata: String::new(),
                        },
                        it.lag,
                    )
                })
                .collect(),
            None => client.fetch_offsets(group, None)?.into_iter().map(|committed| (committed, None)).collect(),
        };
        let mut logs = SortedMap::new();
        for offsets in committed.chunk_by(|one, next| one.0.partition.topic == next.0.partition.topic) {
            let highest = offsets.iter().map(|(it, _)| it.partition.partition).max().unwrap_or(0);
            logs.extend(self.committed_logs(client, &offsets[0].0.partition.topic, highest)?);
        }
        let mut counted = self.ask_for_lags(client, group)?;
        let offset = |(CommittedOffset { partition, offset, leader_epoch, metadata, .. }, lag): (_, Option<u64>)| {
            let log: Range<Offset> = logs.remove(&partition)?;
            let at = PartitionProgress::at_leader(&partition, Some(offset), log.clone(), counted.remove(&partition));
            let lag = lag.filter(|_| !at.is_beyond_end).unwrap_or(at.lag);
            let metadata = if CommitNote::parse(&metadata).is_some() { String::new() } else { metadata };
            Some(GroupOffset { partition, offset, leader_epoch, metadata, committed_at: Timestamp(0), log, lag })
        };
        let offsets = committed.into_iter().filter_map(offset).collect();
        let mut uncommitted = 0;
        for (partition, log) in logs {
            uncommitted += PartitionProgress::at_leader(&partition, None, log, counted.remove(&partition)).lag;
        }
        Ok((offsets, uncommitted + counted.values().map(|it| it.lag).sum::<u64>()))
    }

    /// Returns the [ranges](log_ranges) of a topic that has commits up to the partition `highest`, or nothing if it is deleted.
    fn committed_logs(
        &self,
        client: &mut Client,
        topic: &TopicName,
        highest: PartitionId,
    ) -> Result<LogRanges, ClientError> {
        let ranges = match log_ranges(client, topic) {
            Err(error) if error.is_unknown_topic() => Vec::new(),
            ranges => ranges?,
        };
        let is_listed = || self.mirror.find(topic).is_some_and(|listed| listed.config.partitions > highest);
        if ranges.len() <= highest as usize && self.mirror.reload(client, Scope::One(topic))?.is_ok() && is_listed() {
            let reason = Some("a node has not heard of it yet");
            return Err(ClientError::refused(error_code::LEADER_NOT_AVAILABLE, reason, format!("{topic}-{highest}")));
        }
        Ok(ranges)
    }

    /// Asks a Headwater broker for the lag, which offsets alone do not show. Other brokers count none.
    fn ask_for_lags(
        &self,
        client: &mut Client,
        group: &str,
    ) -> Result<SortedMap<TopicPartition, PartitionProgress>, ClientError> {
        match self.connector.is_headwater().then(|| client.queue_admin(&QueueRequest::GroupLag(group.into()))) {
            Some(Ok(reply)) => Ok(reply.counted_lags().collect()),
            Some(Err(error)) if error.may_pass() => Err(error),
            _ => Ok(SortedMap::new()),
        }
    }
}

/// Treats a broker that cannot describe groups as one that has no share groups.
fn none_if_unsupported<T>(error: ClientError) -> Result<Option<T>, ClientError> {
    if error.code() == Some(error_code::UNSUPPORTED_VERSION) { Ok(None) } else { Err(error) }
}

/// Returns the offset range of each partition of a topic.
fn log_ranges(client: &mut Client, topic: &TopicName) -> Result<LogRanges, ClientError> {
    // This also refreshes the client's cached partitions.
    client.partitions(topic)?;
    let ranges = client.offsets(topic, Start::Earliest)?.into_iter().zip(client.offsets(topic, Start::Latest)?);
    let range = |(partition, (start, end)): (_, (Offset, Offset))| {
        (TopicPartition { topic: topic.clone(), partition }, start..end.max(start))
    };
    Ok((0..).zip(ranges).map(range).collect())
}

impl RemoteGroups for GroupAdmin {
    fn list(&self) -> Result<Vec<GroupListing>> {
        self.call("listing the groups", |client| client.refresh_metadata(Some(&[])).and_then(|()| client.groups()))
    }

    fn describe(&self, group: &str) -> Result<GroupDescription> {
        self.call("describing the group", |client| {
            let status = client.group_status(group)?;
            let (state, generation, assignor, members) =
                (status.state, status.generation, status.assignor, status.members);
            let (offsets, uncommitted_lag) = self.offsets_and_lag(client, group)?;
            Ok(GroupDescription { group: group.into(), state, generation, assignor, members, offsets, uncommitted_lag })
        })
    }

    fn offsets(&self, group: &str) -> Result<Vec<GroupOffset>> {
        self.call("fetching the group's offsets", |client| Ok(self.offsets_and_lag(client, group)?.0))
    }

    fn set_offsets(&self, group: &str, offsets: &[(TopicPartition, Offset)], metadata: &str) -> Result<()> {
        let set = self.change("setting the group's offsets", group, |client| {
            match client.set_offsets_with_metadata(group, offsets, metadata) {
                // The name belongs to a group of another type.
                Err(error) if error.code() == Some(error_code::GROUP_ID_NOT_FOUND) => {
                    client.set_share_offsets(group, offsets)
                }
                set => set,
            }
        });
        set?.ok_or_else(|| Error::UnknownGroup { group: group.into() })
    }

    fn delete(&self, group: &str) -> Result<()> {
        let deleted = self.change("deleting the group", group, |client| client.delete_group(group));
        deleted?.ok_or_else(|| Error::UnknownGroup { group: group.into() })
    }

    fn delete_offsets(&self, group: &str, partitions: &[TopicPartition]) -> Result<usize> {
        let committed = self.call("fetching the group's offsets", |client| client.committed(group))?;
        let meant = SortedSet::from_iter(partitions);
        let deleted =
            self.change("deleting the group's offsets", group, |client| client.delete_offsets(group, partitions));
        Ok(deleted?.map_or(0, |()| committed.iter().filter(|(partition, _)| meant.contains(partition)).count()))
    }
}
