//! The interface that lets a command work on either a data directory (`--dir`) or a running broker (`--broker`).

pub(crate) mod connection;
mod retry;
pub(crate) mod reader;
pub(crate) mod embedded;
mod follower;
pub(crate) mod remote;
pub(crate) mod target;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use headwater::client::{
    GroupSummary, Positions, QueueReply, QueueRequest, Replicas, ShareOffset, TopicSetting, TransactionDescription,
};
use headwater::{
    Acks, Acl, GroupMember, IsolationLevel, Offset, PartitionId, Quota, QuotaEntity, Record, RecordMetadata,
    RecordView, Start, TopicConfig, TopicName, TopicPartition, User,
};

use crate::exit::{Exit, Failure};

/// Topic settings as pairs of Kafka's setting name and a value.
pub(crate) type Settings = [(String, String)];

/// The callback that receives each record from [`Reader::poll`].
pub(crate) type RecordCallback<'a> = dyn FnMut(&TopicName, PartitionId, RecordView<'_>) -> Result<(), Failure> + 'a;

/// A send that failed, with the records that it has stored.
pub(crate) struct PartialSend {
    pub(crate) failure: Failure,
    /// Whether each record was acknowledged, in input order.
    pub(crate) stored: Vec<bool>,
    /// Whether the other records are known not to be stored.
    pub(crate) is_certain: bool,
}

/// A partition's range from log start offset to log end offset, or the reason why it is unknown.
pub(crate) type KnownRange = Result<Range<Offset>, UnknownRange>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownRange {
    /// The directory is that of a cluster node without a replica.
    NotStored,
    /// The partition has no leader that responds.
    NoLeader,
}

/// The operations that read topics without changing anything. A data directory offers them even while it is in use.
pub(crate) trait ReadBackend {
    /// Lists the topics, excluding internal ones.
    fn topics(&mut self) -> Result<Vec<TopicName>, Failure>;
    /// Returns the number of partitions. Any permission on the topic is enough for this.
    fn partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure>;
    /// Returns the number of partitions, without asking a broker that has told it already.
    fn cached_partitions(&mut self, topic: &TopicName) -> Result<PartitionId, Failure> {
        self.partitions(topic)
    }
    /// Returns the topic's settings, which needs the `DescribeConfigs` permission.
    fn config(&mut self, topic: &TopicName) -> Result<TopicConfig, Failure>;
    /// Returns the topic's settings, or `None` if the broker does not tell them to this user.
    fn config_if_permitted(&mut self, topic: &TopicName) -> Result<Option<TopicConfig>, Failure> {
        self.partitions(topic)?;
        if_permitted(self.config(topic))
    }
    /// Returns all of the topic's settings in Kafka's notation, which needs the `DescribeConfigs` permission.
    fn settings(&mut self, topic: &TopicName) -> Result<Vec<TopicSetting>, Failure>;
    /// Returns the leader and the replicas of each partition.
    fn replicas(&mut self, topic: &TopicName) -> Result<Vec<Replicas>, Failure>;
    /// Resolves a start position (earliest, latest, a time or an offset) to one offset per partition. An explicit
    /// offset is returned unchanged, even if it is out of range.
    fn offsets(&mut self, topic: &TopicName, place: Start) -> Result<Vec<Offset>, Failure>;
    /// Sets Kafka's `isolation.level` for the readers and offset lookups that follow this call. Before the first call it is
    /// `read_uncommitted`, because the commands that read no records need the log end offset.
    fn set_isolation_level(&mut self, level: IsolationLevel);
    /// Returns a reader of the partitions in `from`, each starting at its offset in that map. The reader joins no
    /// consumer group.
    fn reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure>;
    /// Returns a [`reader`](Self::reader) of whole topics, all of whose partitions are in `from`. If the backend can, it
    /// also reads the partitions that are added later.
    fn topic_reader(&mut self, from: Positions) -> Result<Box<dyn Reader + '_>, Failure> {
        self.reader(from)
    }
    /// Closes the in-process broker or the connection to the remote one. Dropping `self` without this call also loses
    /// no acknowledged records.
    fn close(self: Box<Self>) -> Result<(), Failure>;

    /// Returns the range from log start offset to log end offset for each partition.
    fn ranges(&mut self, topic: &TopicName) -> Result<Vec<Range<Offset>>, Failure> {
        let all = self.select_partitions(topic, &[])?;
        self.ranges_in(topic, &all)
    }

    /// Returns the [`ranges`](Self::ranges) of the sorted `partitions`.
    fn ranges_in(&mut self, topic: &TopicName, partitions: &[PartitionId]) -> Result<Vec<Range<Offset>>, Failure> {
        let starts = self.offsets_in(topic, partitions, Start::Earliest)?;
        let ends = self.offsets_in(topic, partitions, Start::Latest)?;
        Ok(starts.into_iter().zip(ends).map(|(start, end)| start..end.max(start)).collect())
    }

    /// Returns those of the [`ranges`](Self::ranges) that can be found out, and for the others why they cannot.
    fn known_ranges(&mut self, topic: &TopicName) -> Result<Vec<KnownRange>, Failure> {
        Ok(self.ranges(topic)?.into_iter().map(Ok).collect())
    }

    /// Declares that the command only shows something. During an outage of a cluster, it then gives up on what needs a quorum
    /// instead of retrying, and [`close`](Self::close) warns if the rest may be outdated.
    fn begin_view(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Fails in a [view](Self::begin_view) if the quorum is down. A coordinator that has just lost it would hold a request.
    fn check_quorum(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns why the answers in a [view](Self::begin_view) may be outdated, if there is a reason.
    fn staleness(&mut self) -> Option<String> {
        None
    }

    /// Resolves `place` (earliest, latest, a time or an offset) to an offset for each partition of `topic`. An explicit
    /// offset is clamped between each partition's log start offset and log end offset.
    fn positions(&mut self, topic: &TopicName, place: Start) -> Result<Positions, Failure> {
        let all = self.select_partitions(topic, &[])?;
        self.positions_in(topic, &all, place)
    }

    /// Returns the [`positions`](Self::positions) in the sorted `partitions`. The others need no leader.
    fn positions_in(
        &mut self,
        topic: &TopicName,
        partitions: &[PartitionId],
        place: Start,
    ) -> Result<Positions, Failure> {
        let offsets = match place {
            Start::Offset(offset) => {
                self.ranges_in(topic, partitions)?.iter().map(|log| offset.clamp(log.start, log.end)).collect()
            }
            place => self.offsets_in(topic, partitions, place)?,
        };
        let named = |&partition| TopicPartition { topic: topic.clone(), partition };
        Ok(partitions.iter().map(named).zip(offsets).collect())
    }

    /// Returns the [`offsets`](Self::offsets) in the sorted `partitions`.
    fn offsets_in(
        &mut self,
        topic: &TopicName,
        partitions: &[PartitionId],
        place: Start,
    ) -> Result<Vec<Offset>, Failure> {
        let all = self.offsets(topic, place)?;
        Ok(partitions.iter().filter_map(|partition| all.get(*partition as usize).copied()).collect())
    }

    /// Returns the `chosen` partitions in order, or all if there are none. Fails if one does not exist.
    fn select_partitions(&mut self, topic: &TopicName, chosen: &[PartitionId]) -> Result<Vec<PartitionId>, Failure> {
        let count = self.cached_partitions(topic)?;
        if let Some(partition) = chosen.iter().find(|partition| **partition >= count) {
            let last = count.saturating_sub(1);
            let message = format!("partition {partition} does not exist; topic {topic} has partitions 0 to {last}");
            return Err(Failure::new(Exit::NotFound, "unknown_partition", message));
        }
        Ok((0..count).filter(|partition| chosen.is_empty() || chosen.contains(partition)).collect())
    }

    /// Selects partitions like [`select_partitions`](Self::select_partitions), but skips those that stay without a leader, with a
    /// warning. [`close`](Self::close) then fails, so the command does the rest of its work and still reports the outage.
    fn select_reachable(&mut self, topic: &TopicName, chosen: &[PartitionId]) -> Result<Vec<PartitionId>, Failure> {
        self.select_partitions(topic, chosen)
    }
}

/// The operations that need a broker, implemented by an in-process one (`--dir`) and by a Kafka client (`--broker`).
pub(crate) trait Backend: ReadBackend {
    fn create(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
    ) -> Result<(), Failure> {
        self.create_replicated(topic, partitions, None, settings)
    }
    /// Creates a topic with the replication factor `replicas`, or with the broker's default.
    fn create_replicated(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        replicas: Option<i16>,
        settings: &Settings,
    ) -> Result<(), Failure>;
    /// Adds partitions, changes `settings`, and returns the settings named in `unset` to their defaults.
    fn alter(
        &mut self,
        topic: &TopicName,
        partitions: Option<PartitionId>,
        settings: &Settings,
        unset: &[String],
    ) -> Result<(), Failure>;
    fn delete(&mut self, topic: &TopicName) -> Result<(), Failure>;
    /// Deletes the records of a partition before `offset`, which must not be beyond its end.
    fn delete_records(&mut self, partition: &TopicPartition, offset: Offset) -> Result<(), Failure>;
    /// Sends records, and returns the partition and offset of each. A failure tells which of them were stored.
    fn send_tracked(
        &mut self,
        topic: &TopicName,
        acks: Acks,
        records: &[Record<'_>],
    ) -> Result<Vec<RecordMetadata>, PartialSend>;
    fn send(&mut self, topic: &TopicName, acks: Acks, records: &[Record<'_>]) -> Result<Vec<RecordMetadata>, Failure> {
        self.send_tracked(topic, acks, records).map_err(|partial| partial.failure)
    }
    /// Joins `group` and returns a reader that starts at the group's committed offsets, or at `start` where there are
    /// none. An explicit offset is clamped to each partition's range.
    fn join(&mut self, group: &str, topics: &[TopicName], start: Start) -> Result<Box<dyn Reader + '_>, Failure>;

    fn groups(&mut self) -> Result<Vec<GroupSummary>, Failure>;
    /// Returns the members of `group`, or an empty list if the group does not exist.
    fn members(&mut self, group: &str) -> Result<Vec<GroupMember>, Failure>;
    fn committed(&mut self, group: &str) -> Result<Vec<(TopicPartition, Offset)>, Failure>;
    /// Counts the transaction markers and aborted records after each committed offset of `group`, so that the lag can
    /// exclude them. Scans at most 16 MiB per partition, and omits partitions that the user may not read.
    ///
    /// A broker in this process counts nothing, because the lag that it reports already excludes them.
    fn count_unreadable(&mut self, _group: &str) -> Result<BTreeMap<TopicPartition, u64>, Failure> {
        Ok(BTreeMap::new())
    }
    /// Returns the positions of a share group, or `None` if `group` is not one.
    fn share_offsets(&mut self, group: &str) -> Result<Option<Vec<ShareOffset>>, Failure>;
    fn set_offsets(&mut self, group: &str, places: &[(TopicPartition, Offset)]) -> Result<(), Failure>;
    fn delete_group(&mut self, group: &str) -> Result<(), Failure>;
    fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Result<(), Failure>;
    /// Shows or changes work queues, which only Headwater supports.
    fn queue_admin(&mut self, request: &QueueRequest) -> Result<QueueReply, Failure>;

    /// Describes all transactional IDs, sorted.
    fn transactions(&mut self) -> Result<Vec<TransactionDescription>, Failure>;
    /// Describes a transactional ID, or returns `None` if it does not exist.
    fn transaction(&mut self, id: &str) -> Result<Option<TransactionDescription>, Failure>;
    /// Aborts a transaction and fences its producer. Returns false if the transaction has ended since it was described.
    fn abort_transaction(&mut self, open: &TransactionDescription) -> Result<bool, Failure>;

    /// Lists all ACLs, ordered by resource.
    fn acls(&mut self) -> Result<Vec<Acl>, Failure>;
    fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Failure>;
    fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Failure>;
    /// Lists the SASL users, ordered by name.
    fn users(&mut self) -> Result<Vec<User>, Failure>;
    /// Adds a user, or changes the password of an existing user.
    fn set_password(&mut self, user: &str, password: &str) -> Result<(), Failure>;
    /// Removes a user. Returns false if the user does not exist.
    fn remove_user(&mut self, user: &str) -> Result<bool, Failure>;
    fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Quota)>, Failure>;
    /// Replaces the quota of `entity`, which is a principal, client ID or topic. Passing a quota with no limits removes
    /// the entity's quota.
    fn set_quota(&mut self, entity: &QuotaEntity, quota: Quota) -> Result<(), Failure>;
}

/// Returns `None` in place of the failure if the broker does not permit or support a request.
pub(crate) fn if_permitted<T>(outcome: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match outcome {
        Err(Failure::Error { kind: "denied" | "unsupported", .. }) => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// Returns the failure for a replication factor that the broker cannot provide.
fn invalid_replicas(replicas: i16) -> Failure {
    let words = format!(
        "cannot keep {replicas} replicas of each partition, because the broker has fewer nodes or a lower replication factor; \
         pass a lower --replicas, or omit it"
    );
    Failure::new(Exit::Usage, "invalid_config", words)
}

/// A source of records, which are in offset order within each partition. Dropping it leaves its consumer group.
pub(crate) trait Reader {
    /// Makes the reader fail, instead of waiting or going back, if a log loses records before its offset in `ends`.
    fn set_ends(&mut self, _ends: &Positions) {}
    /// Calls `see` on each newly fetched record. Blocks for up to `wait` if none are available.
    fn poll(&mut self, wait: Duration, see: &mut RecordCallback<'_>) -> Result<(), Failure>;
    /// Returns the next offset to read in each partition that is assigned to this reader.
    fn positions(&self) -> Positions;
    /// Commits the offsets in `done` for this reader's consumer group. Each is the offset of the next record to
    /// process.
    fn commit(&mut self, done: &Positions) -> Result<(), Failure>;
}
