//! Consumer group administration: listing, describing and deleting groups, and resetting their offsets.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::admin::group_lag::OpenPosition;
use crate::admin::group_members::{GroupMembers, count_client_led};
use crate::admin::position::{self, Position, Reading};
use crate::admin::queue_groups;
#[cfg(feature = "listener")]
use crate::admin::queues::messages::PartitionProgress;
use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::{Commit, Committed, OffsetAndMetadata};
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::state_machine::GroupState;
use crate::broker::partition::offset_lookups::OffsetLookups;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::knowledge::Freshness;
use crate::common::config::OpenMode;
use crate::common::config::{Assignor, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{
    LeaderEpoch, Offset, PartitionId, Timestamp, TopicId, TopicIdPartition, TopicName, TopicPartition, check_group_name,
};
use crate::log::Log;
use crate::log::isolation::IsolationLevel;
use crate::platform::blocking::Threads;
#[cfg(feature = "network")]
use crate::queue::layout::commits_to_roll_back;
#[cfg(feature = "network")]
use crate::queue::partition::commit::BY_QUEUE;

pub use crate::admin::group_members::GroupMember;

/// A summary of a consumer group, returned by [`Broker::groups`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupListing {
    /// The group's name.
    pub group: String,
    /// The group's state; `Empty` if it has no members.
    pub state: GroupState,
    /// The number of members. A work queue counts as one member.
    pub members: usize,
    /// Whether the group is a share group: a queue that Kafka's share consumers have joined.
    pub is_share_group: bool,
}

/// A consumer group's members and committed offsets, returned by [`GroupHandle::describe`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The group's name.
    pub group: String,
    /// The group's state; `Empty` if it has no members.
    pub state: GroupState,
    /// The group's generation, which increases with each rebalance. 0 if the group has no members.
    pub generation: u32,
    /// The partition assignment strategy. `None` if the group has no members.
    pub assignor: Option<Assignor>,
    /// The group's members. The workers of a queue are not listed.
    pub members: Vec<GroupMember>,
    /// The committed offsets, sorted by topic and partition.
    pub offsets: Vec<GroupOffset>,
    /// The lag in the partitions that have no committed offset.
    pub(crate) uncommitted_lag: u64,
}

impl GroupDescription {
    /// Returns the group's total lag: the number of records between its committed offsets and the ends of the logs.
    /// It includes the unread records in those partitions of the same topics that have no commit, such as added ones,
    /// and in the partitions that members read and have not committed in.
    /// For a work queue or share group, it is the number of unfinished jobs.
    ///
    /// Metrics, alerts, the dashboard and the CLI count in the same way. Transaction markers and aborted records are
    /// excluded, because the broker does not know the members' isolation level.
    ///
    /// | In a partition | The lag counts |
    /// |---|---|
    /// | With a commit | The offsets from it to the log end. As in Kafka, that includes those whose records retention or compaction has removed, except those that compaction has removed after the last record |
    /// | Without a commit, if the group has one in the topic or a member reads the partition | From where the group would continue. For a Kafka client, whose start is unknown, from the log start |
    /// | With a commit beyond the log end ([`Alert::CommitBeyondEnd`](crate::Alert::CommitBeyondEnd)) | The whole log, and at least 1, until the log reaches that offset. `until_consumed` keeps the records until the group commits again, or the broker or coordinator restarts with the offset within the log |
    pub fn lag(&self) -> u64 {
        self.offsets.iter().map(GroupOffset::lag).sum::<u64>() + self.uncommitted_lag
    }
}

/// A group's committed offset for one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The topic and partition.
    pub partition: TopicPartition,
    /// The committed offset: the next record that the group will process.
    pub offset: Offset,
    /// The leader epoch of the last consumed record, if the commit included one.
    pub leader_epoch: Option<LeaderEpoch>,
    /// The metadata string stored with the commit. Usually empty.
    pub metadata: String,
    /// The time of the commit. Commit times never decrease, even if the system clock is set back. It is 0 on a broker that is
    /// connected to a Kafka listener, because the protocol does not report it.
    pub committed_at: Timestamp,
    /// The offset range of the partition's log. If retention has deleted records that the group had not read, the range
    /// starts after the committed `offset`.
    pub log: Range<Offset>,
    pub(crate) lag: u64,
}

impl GroupOffset {
    /// Returns the number of records between the committed offset and the end of the log, excluding transaction markers
    /// and aborted records. For a work queue or share group, returns the number of unfinished jobs.
    ///
    /// If the offset is [beyond the log end](crate::Alert::CommitBeyondEnd), all records count, and the lag is at least 1.
    pub fn lag(&self) -> u64 {
        self.lag
    }
}

/// A handle for inspecting and administering a consumer group, returned by [`Broker::group`].
///
/// # How long offsets are kept
///
/// Commits are stored in the internal topic `__consumer_offsets`, and are deleted with the topic that they refer to.
/// They expire only if you set [`BrokerBuilder::offsets_retention`](crate::BrokerBuilder::offsets_retention). Other brokers apply
/// their own expiry: Apache Kafka's is 7 days.
///
/// # Through a listener
///
/// On a broker from `Broker::connect`, descriptions lack commit times, leader epochs and idle times, and
/// [`Broker::groups`] also lists empty groups without offsets. The first ACL must be added on the broker itself, unless
/// it denies by default.
#[derive(Clone)]
pub struct GroupHandle {
    broker: Broker,
    name: String,
}

/// The groups of a broker on another host. The methods are those of [`GroupHandle`], after its checks.
pub(crate) trait RemoteGroups: Send + Sync {
    fn list(&self) -> Result<Vec<GroupListing>>;
    /// Describes a group. An unknown group is empty and has no offsets.
    fn describe(&self, group: &str) -> Result<GroupDescription>;
    fn offsets(&self, group: &str) -> Result<Vec<GroupOffset>>;
    fn set_offsets(&self, group: &str, offsets: &[(TopicPartition, Offset)], metadata: &str) -> Result<()>;
    fn delete(&self, group: &str) -> Result<()>;
    fn delete_offsets(&self, group: &str, partitions: &[TopicPartition]) -> Result<usize>;
}

impl Broker {
    /// Lists the groups that have members or a committed offset for an existing topic, sorted by name.
    ///
    /// A work queue appears as a group with one member, however many workers it has. Groups that the caller may not
    /// `Describe` are omitted. This call scans all committed offsets.
    ///
    /// ```
    /// # use headwater::{Broker, GroupState, Record, Start};
    /// # use std::time::Duration;
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").create()?;
    /// # orders.producer()?.produce(Record::new(b"paid 19.90"))?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// billing.poll(Duration::ZERO)?.expect("a record").commit()?;
    /// let listed = |broker: &Broker| broker.groups().map(|groups| groups[0].state);
    /// assert_ne!(listed(&broker)?, GroupState::Empty);
    /// drop(billing);
    /// assert_eq!(listed(&broker)?, GroupState::Empty);
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::Closed`] if the broker is closed.
    /// - [`Error::Timeout`] in a cluster, if the group coordinator does not respond.
    /// - Any error from reading the committed offsets.
    #[doc(alias = "listGroups")]
    pub fn groups(&self) -> Result<Vec<GroupListing>> {
        self.registry().context().check_open()?;
        if let Some(remote) = self.role().service::<dyn RemoteGroups>()? {
            return remote.list();
        }
        let GroupAdminResponse::Listed(mut listed) = self.send_group_admin(GroupAdminRequest::List)? else {
            return Err(unexpected_response());
        };
        if !self.caller().may(Operation::Describe, &Resource::CLUSTER) {
            listed.retain(|group, _| self.caller().may(Operation::Describe, &Resource::group(group.as_str())));
        }
        let listing = |(group, (state, members)): (String, _)| {
            let is_share_group = self.all_groups().share_groups.is_known(&group);
            GroupListing { group, state, members, is_share_group }
        };
        Ok(listed.into_iter().map(listing).collect())
    }

    /// Runs an admin request on the group coordinator, which is either this broker or another node.
    pub(crate) fn send_group_admin(&self, request: GroupAdminRequest) -> Result<GroupAdminResponse> {
        self.registry().context().check_has_data()?;
        self.all_groups().wait_for_leaving(request.group());
        match self.handle_group_admin(&request) {
            Err(Error::NotCoordinator { .. }) if !self.role().is_standalone() => self.all_groups().ask(request),
            found => found,
        }
    }

    /// Commits what [`commits_to_roll_back`] returns for `queue`.
    #[cfg(feature = "network")]
    pub(crate) fn roll_back_queue_commits(&self, queue: &str) -> Result<()> {
        let commits = commits_to_roll_back(self, queue)?;
        if !commits.is_empty() {
            self.send_group_admin(GroupAdminRequest::Set { group: queue.into(), commits, metadata: BY_QUEUE.into() })?;
        }
        Ok(())
    }

    /// Handles a group admin request on the coordinator. The node that received the call has already authorized it.
    ///
    /// # Errors
    /// Returns [`Error::NotCoordinator`] if another node coordinates the groups, and the errors of the [`GroupHandle`]
    /// methods.
    pub(crate) fn handle_group_admin(&self, request: &GroupAdminRequest) -> Result<GroupAdminResponse> {
        let groups = self.all_groups();
        groups.check_coordinates()?;
        Ok(match request {
            GroupAdminRequest::List => GroupAdminResponse::Listed(groups.with_members(|| self.list_groups())?),
            GroupAdminRequest::Describe(group) => groups.with_members(|| {
                Ok(GroupAdminResponse::Described {
                    live: groups.live(group).map(|live| live.describe()).filter(|live| !live.members.is_empty()),
                    now: self.registry().context().clock.uptime(),
                    is_reserved: groups.reserved_groups().contains(group),
                })
            })?,
            GroupAdminRequest::DeleteOffsets { group, places } => {
                GroupAdminResponse::OffsetsDeleted(match places.is_none() && groups.share_groups.is_known(group) {
                    true => self.delete_share_group(group)?,
                    false => self.delete_group_offsets(group, places.as_deref())?,
                })
            }
            GroupAdminRequest::Set { group, commits, metadata } => {
                let offsets = groups.offsets()?;
                let note = |commit: &Commit| OffsetAndMetadata { metadata, ..OffsetAndMetadata::from(*commit) };
                let notes: Vec<OffsetAndMetadata<'_>> = commits.iter().map(note).collect();
                let end = groups.while_empty(group, || offsets.commit_with_metadata(group, &notes))?;
                offsets.rewrite_if_due();
                offsets.changelog().sync_to(end)?;
                GroupAdminResponse::Set
            }
            GroupAdminRequest::AbortTransaction { place, producer_id, epoch } => {
                let coordinator = self.registry().context().transaction_coordinator();
                let coordinator = coordinator.ok_or(Error::Closed { what: "the broker" })?;
                GroupAdminResponse::AbortTransaction(coordinator.abort(*place, *producer_id, *epoch)?)
            }
        })
    }

    fn list_groups(&self) -> Result<SortedMap<String, (GroupState, usize)>> {
        let mut listed = SortedMap::new();
        if let Some(offsets) = self.all_groups().offsets_if_any()? {
            let names = offsets.groups(&self.registry().ids());
            listed.extend(names.into_iter().map(|group| (group.to_string(), (GroupState::Empty, 0))));
        }
        for (group, live) in self.all_groups().all_live() {
            let live = live.describe();
            if !live.members.is_empty() {
                listed.insert(group, (live.state, live.members.len()));
            }
        }
        for group in self.all_groups().reserved_groups() {
            let members = count_client_led(self, &group).max(1);
            listed.insert(group, (GroupState::Stable, members));
        }
        Ok(listed)
    }

    /// Deletes a share group and frees its name. Returns the number of deleted offsets, but at least 1, because a share
    /// group exists even without offsets.
    fn delete_share_group(&self, group: &str) -> Result<usize> {
        let groups = self.all_groups();
        let members = groups.share_groups.count_members(group, groups.check_coordinates()?);
        if members > 0 {
            return Err(Error::GroupNotEmpty { group: group.into(), members });
        }
        let offsets = self.delete_group_offsets(group, None)?;
        groups.share_groups.remove(group).map(|()| offsets.max(1))
    }

    /// Deletes the group's committed offsets for the given partitions, or for all partitions if `None`. Waits for the
    /// fsync and returns the number of offsets deleted.
    pub(crate) fn delete_group_offsets(&self, group: &str, places: Option<&[TopicIdPartition]>) -> Result<usize> {
        let groups = self.all_groups();
        let Some(offsets) = groups.offsets_if_any()? else { return Ok(0) };
        let committed = offsets.of_group(group).into_iter().map(|(topic, partition, _)| (topic, partition));
        let is_meant = |key: &TopicIdPartition| places.is_none_or(|places| places.contains(key));
        let meant: Vec<_> = committed.filter(is_meant).collect();
        let resume_points = offsets.resume_points(group);
        let removed = groups.while_empty(group, || match places {
            None => offsets.remove_group(group),
            Some(places) => offsets.remove(group, places),
        })?;
        offsets.rewrite_if_due();
        offsets.changelog().sync_to(removed.end)?;
        if places.is_none() {
            groups.delete_stored(group)?;
        }
        // Delete a queue's delivery state only after the fsync. Until then, a power failure could restore the offsets
        // without that state.
        queue_groups::delete_state(self, group, places, meant, &resume_points)?;
        Ok(removed.offsets)
    }

    /// Returns a handle for the group with this name. The group does not have to exist yet.
    pub fn group(&self, name: &str) -> GroupHandle {
        GroupHandle { broker: self.clone(), name: name.into() }
    }
}

/// Builds the error for a group coordinator's response whose type does not match the admin request. A coordinator that
/// runs another Headwater version may send one.
fn unexpected_response() -> Error {
    Error::Unsupported {
        what: "the group coordinator sent an unexpected response; check that all nodes run the same release".into(),
    }
}

/// A partition and the offset that an admin call, such as an offset reset, will commit for it.
struct Target {
    commit: Commit,
    partition: TopicPartition,
    log: Arc<Log>,
}

impl GroupHandle {
    pub(super) fn admin_threads(&self) -> Threads {
        self.broker.admin_threads()
    }

    /// Returns the group's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the group's members and committed offsets.
    ///
    /// Deleted topics and topics that the caller may not `Describe` are omitted. This call opens the other topics for
    /// which the group has offsets.
    ///
    /// ```
    /// # use headwater::{Broker, Record, Start};
    /// # let broker = Broker::in_memory()?;
    /// let orders = broker.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// let billing = broker.group("billing");
    /// assert_eq!(billing.describe().unwrap_err().kind(), "unknown_group");
    ///
    /// billing.reset(Start::Earliest, ["orders"])?;
    /// let description = billing.describe()?;
    /// assert_eq!((description.members.len(), description.lag()), (0, 2));
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// - [`Error::UnknownGroup`] if the group has neither members nor committed offsets.
    /// - [`Error::Denied`] if the caller may not `Describe` the group.
    /// - [`Error::Closed`] if the broker is closed.
    /// - [`Error::Timeout`] in a cluster, if the group coordinator does not respond.
    /// - Any error from reading the offsets or opening the topics.
    pub fn describe(&self) -> Result<GroupDescription> {
        if let Some(remote) = self.remote(Operation::Describe)? {
            let found = remote.describe(&self.name)?;
            let is_known = found.state != GroupState::Empty || !found.offsets.is_empty();
            return if is_known { Ok(found) } else { Err(self.unknown()) };
        }
        let found = self.broker.send_group_admin(GroupAdminRequest::Describe(self.name.clone()))?;
        let GroupAdminResponse::Described { live, now, is_reserved: is_taken } = found else {
            return Err(unexpected_response());
        };
        self.broker.registry().context().knowledge.catch_up(live.is_none().then_some(ShardKey::METADATA))?;
        let GroupMembers { members, assigned } =
            GroupMembers::new(&self.broker, &self.name, live.as_ref(), is_taken, &self.topic_names(), now);
        let (mut offsets, mut uncommitted_lag) = (Vec::new(), 0);
        self.visit_positions(Some(assigned), |at, committed| {
            match committed {
                Some(committed) => offsets.push(GroupOffset::new(at, committed)?),
                None => uncommitted_lag += at.lag()?.0,
            }
            Ok(())
        })?;
        if live.is_none() && !is_taken && offsets.is_empty() && !self.has_negative_commit()? {
            return Err(self.unknown());
        }
        offsets.compact_sort_by(|a, b| a.partition.cmp(&b.partition));
        let (state, generation, assignor) = match live {
            Some(live) => (live.state, live.generation, live.assignor),
            None => (if is_taken { GroupState::Stable } else { GroupState::Empty }, 0, None),
        };
        Ok(GroupDescription {
            group: self.name.clone(),
            state,
            generation,
            assignor,
            members,
            offsets,
            uncommitted_lag,
        })
    }

    /// Returns the group's position and lag in the partitions that the caller may `Describe`. Only the coordinator
    /// knows the partitions that members read and have not committed in.
    ///
    /// # Errors
    /// As [`offsets`](Self::offsets).
    #[cfg(feature = "listener")]
    pub(crate) fn progress(&self) -> Result<Vec<PartitionProgress>> {
        self.check(Operation::Describe)?;
        let (groups, mut all) = (self.broker.all_groups(), Vec::new());
        groups.read_only_offsets()?;
        let live = groups.live(&self.name).map(|live| live.view().group).filter(|it| !it.members.is_empty());
        let (is_reserved, now) =
            (groups.reserved_groups().contains(&self.name), self.broker.registry().context().clock.uptime());
        let members = GroupMembers::new(&self.broker, &self.name, live.as_ref(), is_reserved, &self.topic_names(), now);
        let owned = members.members.iter().flat_map(|member| member.partitions.iter().map(|it| (it, member.idle)));
        let idle_times: SortedMap<_, _> = owned.collect();
        self.visit_positions(Some(members.assigned), |at, committed| {
            let (lag, log) = at.lag()?;
            all.push(PartitionProgress {
                topic: at.partition.name().topic.to_string(),
                partition: at.partition.name().partition,
                committed: committed.map(|it| it.offset),
                offset: at.offset(),
                end: log.end,
                lag,
                is_beyond_end: at.position.is_beyond_end(),
                is_upper_bound: at.partition.log().remote().is_some() && !at.is_queue(),
                oldest_unread_age: at.oldest_unread_age(&self.broker),
                member_idle: idle_times.get(at.partition.name()).copied().flatten(),
            });
            Ok(())
        })?;
        Ok(all)
    }

    /// Calls `visit` with the group's position and commit in each partition that the caller may `Describe`. Partitions
    /// without a commit are included if the partitions that are `assigned` to Kafka clients are given.
    pub(crate) fn visit_positions(
        &self,
        assigned: Option<Vec<TopicIdPartition>>,
        mut visit: impl FnMut(&OpenPosition<'_>, Option<Committed>) -> Result<()>,
    ) -> Result<()> {
        let knowledge = &self.broker.registry().context().knowledge;
        knowledge.wait_for(ShardKey::METADATA, Freshness::Stale)?;
        let (groups, names) = (self.broker.all_groups(), self.topic_names());
        let Some(offsets) = groups.read_only_offsets()? else { return Ok(()) };
        let with_uncommitted = assigned.is_some();
        let started = groups.live(&self.name).map(|live| live.view().start_offsets).unwrap_or_default();
        let reading =
            SortedMap::from([(self.name.clone(), Reading { started, assigned: assigned.unwrap_or_default() })]);
        let partition_counts = self.broker.registry().context().meta.partition_counts();
        let positions = position::positions(Some(&offsets), &partition_counts, reading, |group| group == self.name);
        let (queue, mut open) =
            (queue_groups::stored(&self.broker, &self.name, &offsets)?, SortedMap::<TopicId, Option<Topic>>::new());
        for (place, position) in positions.into_values().flatten() {
            let committed = offsets.committed_with_metadata(&self.name, place);
            let position = match &committed {
                Some(committed) => Position::Committed(committed.offset),
                None if with_uncommitted && matches!(position, Position::Uncommitted(_)) => position,
                None => continue,
            };
            let topic = match open.get(&place.0) {
                Some(topic) => topic,
                None => open.entry(place.0).or_insert(self.open(place.0, &names)?),
            };
            // A partition that is being added is listed shortly before its topic has it.
            let Some(topic) = topic.as_ref().filter(|topic| place.1 < topic.partition_count()) else { continue };
            let (partition, check) = (topic.partition(place.1)?, offsets.end_check());
            knowledge.wait_for(partition.shard(), Freshness::Unknown)?;
            // Only the coordinator checks commits in the background.
            let position = position.checked(|offset| match groups.check_coordinates() {
                Ok(_) => check.is_beyond_end(&self.name, partition, offset),
                Err(_) => check.ask_end_below(partition, offset).is_some(),
            });
            visit(&OpenPosition::new(position, partition, queue.as_ref()), committed)?;
        }
        Ok(())
    }

    /// Returns the group's committed offsets, sorted by topic and partition. The list is empty for an unknown group.
    /// Deleted topics and topics that the caller may not `Describe` are omitted.
    ///
    /// # Errors
    /// Returns [`Error::Denied`], [`Error::Closed`], or any error from reading the offsets or opening the topics.
    #[doc(alias = "listConsumerGroupOffsets")]
    pub fn offsets(&self) -> Result<Vec<GroupOffset>> {
        if let Some(remote) = self.remote(Operation::Describe)? {
            return remote.offsets(&self.name);
        }
        let caught_up = self.broker.registry().context().knowledge.catch_up_if_connected([ShardKey::METADATA]);
        let mut found = Vec::new();
        self.visit_positions(None, |at, committed| {
            found.extend(committed.map(|committed| GroupOffset::new(at, committed)).transpose()?);
            Ok(())
        })?;
        // A node without a quorum returns the offsets that it has, but cannot say that there are none.
        if found.is_empty() || !self.broker.role().is_cut_off() {
            caught_up?;
        }
        found.compact_sort_by(|a, b| a.partition.cmp(&b.partition));
        Ok(found)
    }

    /// Deletes the group and its committed offsets, and blocks until the deletion is on disk.
    ///
    /// The next consumer of the group begins at its configured [`Start`]. A work queue with this name delivers all
    /// retained jobs again. Its waiting jobs are deleted with it if their topic no longer has their records.
    ///
    /// # Errors
    /// - [`Error::GroupNotEmpty`] if the group has members.
    /// - [`Error::UnknownGroup`] if the group has no committed offsets.
    /// - [`Error::Denied`], [`Error::Closed`], or any error from storing the deletion. The group is then unchanged.
    #[doc(alias = "deleteConsumerGroups")]
    pub fn delete(&self) -> Result<()> {
        if let Some(remote) = self.remote(Operation::Delete)? {
            return remote.delete(&self.name);
        }
        let removed = self.remove(None)?;
        if removed > 0 { Ok(()) } else { Err(self.unknown()) }
    }

    /// Evicts Kafka clients that are left over in the group from the broker's previous run, if this broker has no
    /// listener through which they could reconnect.
    ///
    /// After a restart, the group normally reserves the partitions of those clients for one session timeout. A
    /// short-lived tool that joins the group would exit before it is assigned any partition. Does nothing in a cluster.
    ///
    /// # Errors
    /// Returns [`Error::Denied`], [`Error::Closed`], or any error from storing the eviction.
    pub fn evict_unreachable_members(&self) -> Result<()> {
        self.check(Operation::Read)?;
        self.broker.all_groups().offsets_if_any()?;
        self.broker.all_groups().evict_unreachable_clients(self.name.as_str())
    }

    /// Deletes the group's committed offsets for the given partitions, and blocks until the deletion is on disk.
    /// Returns the number of offsets deleted. A work queue with this name delivers the retained jobs of those partitions
    /// again, and keeps its waiting jobs.
    ///
    /// # Errors
    /// Returns [`Error::UnknownTopic`] or [`Error::UnknownPartition`] without changing anything. Also returns the
    /// errors of [`delete`](Self::delete), except [`Error::UnknownGroup`].
    #[doc(alias = "deleteConsumerGroupOffsets")]
    pub fn delete_offsets(&self, partitions: &[TopicPartition]) -> Result<usize> {
        self.check(Operation::Delete)?;
        let places: Vec<TopicIdPartition> =
            partitions.iter().map(|place| self.partition_key(place)).collect::<Result<_>>()?;
        match self.remote(Operation::Delete)? {
            Some(remote) => remote.delete_offsets(&self.name, partitions),
            None => self.remove(Some(&places)),
        }
    }

    /// Resets the group's committed offsets to `to` in every partition of `topics`, and blocks until they are on disk.
    /// Returns the new offsets. The group need not have committed in these partitions before.
    ///
    /// ```
    /// # use headwater::{Broker, Record, Start};
    /// # let broker = Broker::in_memory()?;
    /// let orders = broker.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// let billing = broker.group("billing");
    /// assert_eq!(billing.reset(Start::Latest, ["orders"])?[0].1, 2);
    ///
    /// let beyond = billing.reset(Start::Offset(3), ["orders"]).unwrap_err();
    /// assert_eq!((beyond.kind(), billing.offsets()?[0].offset), ("offset_out_of_range", 2));
    /// let reader = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// assert_eq!(billing.reset(Start::Earliest, ["orders"]).unwrap_err().kind(), "group_not_empty");
    /// # Ok::<(), headwater::Error>(())
    /// ```
    ///
    /// # Errors
    /// Nothing changes after any of these errors:
    ///
    /// - [`Error::GroupNotEmpty`] if the group has members.
    /// - [`Error::UnknownTopic`] or [`Error::InvalidName`] for a bad topic or group name.
    /// - [`Error::OffsetOutOfRange`] if the offset is outside a partition's log.
    /// - [`Error::Denied`] if the caller may not `Read` the topics and the group.
    /// - [`Error::Closed`] if the broker is closed.
    ///
    /// After a storage error the offsets are unchanged, unless only the fsync failed, in which case the reset may have
    /// taken effect.
    #[doc(alias = "resetOffsets")]
    pub fn reset<I: IntoIterator<Item: AsRef<str>>>(
        &self,
        to: Start,
        topics: I,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        self.check(Operation::Read)?;
        let mut wanted = Vec::new();
        for name in topics {
            let topic = self.topic(&TopicName::new_for_users(name.as_ref())?)?;
            wanted.extend((0..topic.known_config().partitions).map(|partition| (topic.clone(), partition, to)));
        }
        let targets = Target::all(&self.broker, to, &wanted)?;
        self.set(&targets, "")?;
        Ok(targets.into_iter().map(|target| (target.partition, target.commit.offset)).collect())
    }

    /// Sets the group's committed offsets for the given partitions, and blocks until they are on disk. Other partitions
    /// are unchanged.
    ///
    /// `note` is stored as each offset's [`metadata`](GroupOffset::metadata) and can be up to 4096 characters long.
    ///
    /// # Errors
    /// Returns [`Error::InvalidConfig`] if `note` is too long, and the errors of [`reset`](Self::reset).
    #[doc(alias = "alterConsumerGroupOffsets")]
    pub fn set_offsets(&self, offsets: &[(TopicPartition, Offset)], note: &str) -> Result<()> {
        self.check(Operation::Read)?;
        let target = |(partition, offset): &(TopicPartition, Offset)| {
            Ok((self.topic(&partition.topic)?, partition.partition, Start::Offset(*offset)))
        };
        let wanted: Vec<_> = offsets.iter().map(target).collect::<Result<_>>()?;
        self.set(&Target::all(&self.broker, Start::Earliest, &wanted)?, note)
    }

    /// Adjusts the group after logs have been truncated, so that it does not skip new records that reuse the truncated
    /// offsets. A committed offset past the log end offset is moved back to the log end offset. For a work queue, the
    /// acks and delivery counts after the committed offsets are also cleared.
    ///
    /// # Errors
    /// Returns the same errors as [`set_offsets`](Self::set_offsets).
    #[cfg(feature = "network")]
    pub(crate) fn rewind_to_ends(&self) -> Result<()> {
        let offsets = self.offsets()?;
        let places = offsets.iter().map(|at| Ok((self.partition_key(&at.partition)?, at.offset.min(at.log.end))));
        queue_groups::rewind(&self.broker, &self.name, places.collect::<Result<_>>()?)?;
        for at in offsets.into_iter().filter(|at| at.offset > at.log.end) {
            let (topic, partition) = self.partition_key(&at.partition)?;
            let commits = vec![Commit { topic, partition, offset: at.log.end }];
            self.broker.send_group_admin(GroupAdminRequest::Set {
                group: self.name.clone(),
                commits,
                metadata: at.metadata,
            })?;
        }
        Ok(())
    }

    fn set(&self, targets: &[Target], metadata: &str) -> Result<()> {
        check_group_name(&self.name)?;
        if let Some(remote) = self.remote(Operation::Read)? {
            let offsets = targets.iter().map(|target| (target.partition.clone(), target.commit.offset));
            return remote.set_offsets(&self.name, &offsets.collect::<Vec<_>>(), metadata);
        }
        // Fsync the records first: a committed offset must never be more durable than the records before it.
        for target in targets {
            target.log.sync_to(target.commit.offset)?;
        }
        let commits = targets.iter().map(|target| target.commit).collect();
        self.broker
            .send_group_admin(GroupAdminRequest::Set { group: self.name.clone(), commits, metadata: metadata.into() })
            .map(drop)
    }

    /// Asks the coordinator to delete the committed offsets for the given partitions, or for all partitions if `None`.
    /// Returns the number deleted, once the deletion is on disk.
    fn remove(&self, places: Option<&[TopicIdPartition]>) -> Result<usize> {
        self.check(Operation::Delete)?;
        let places = places.map(<[_]>::to_vec);
        let found =
            self.broker.send_group_admin(GroupAdminRequest::DeleteOffsets { group: self.name.clone(), places })?;
        if let GroupAdminResponse::OffsetsDeleted(offsets) = found { Ok(offsets) } else { Err(unexpected_response()) }
    }

    #[cfg(feature = "queues")]
    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Checks that the caller may perform `operation` on the group and that the broker is open.
    fn check(&self, operation: Operation) -> Result<()> {
        self.broker.caller().check(operation, &Resource::group(self.name.as_str()))?;
        self.broker.registry().context().check_open()
    }

    /// Checks like [`check`](Self::check), and returns the remote broker's groups if the broker is connected to one.
    fn remote(&self, operation: Operation) -> Result<Option<Arc<dyn RemoteGroups>>> {
        self.check(operation).and_then(|()| self.broker.role().service())
    }

    /// Returns whether a Kafka client has committed a negative offset, which [`offsets`](Self::offsets) omits.
    fn has_negative_commit(&self) -> Result<bool> {
        let Some(offsets) = self.broker.all_groups().read_only_offsets()? else { return Ok(false) };
        let (commits, topics) = (offsets.of_group_with_negative(&self.name), self.broker.registry().ids());
        Ok(commits.iter().any(|(topic, _, committed)| committed.negative.is_some() && topics.contains(topic)))
    }

    /// Opens a topic after checking that the caller may read it.
    fn topic(&self, name: &TopicName) -> Result<Topic> {
        self.broker.caller().check(Operation::Read, &Resource::topic(name.as_str()))?;
        self.broker.registry().refresh_unless_open(name)?;
        self.broker.registry().confirm_if_missing(name)?;
        self.broker.registry().topic(name, OpenMode::Open, &TopicConfig::default())
    }

    fn partition_key(&self, partition: &TopicPartition) -> Result<TopicIdPartition> {
        let topic = self.topic(&partition.topic)?;
        topic.partition(partition.partition)?;
        Ok((topic.id(), partition.partition))
    }

    /// Opens a topic by ID. Returns `None` if the topic was deleted or is not in `names`.
    fn open(&self, id: TopicId, names: &SortedMap<TopicId, TopicName>) -> Result<Option<Topic>> {
        let Some(name) = names.get(&id) else { return Ok(None) };
        match self.broker.registry().topic(name, OpenMode::Open, &TopicConfig::default()) {
            // The topic was deleted in the meantime. The ID check below catches a new topic with the same name.
            Err(Error::UnknownTopic { .. }) => Ok(None),
            opened => Ok(Some(opened?).filter(|topic| topic.id() == id)),
        }
    }

    /// Returns the names of the topics that the caller may `Describe`, by ID.
    fn topic_names(&self) -> SortedMap<TopicId, TopicName> {
        let mut names = self.broker.registry().names_with_ids();
        names.retain(|(name, _)| self.broker.caller().may(Operation::Describe, &Resource::topic(name.as_str())));
        names.into_iter().map(|(name, id)| (id, name)).collect()
    }

    fn unknown(&self) -> Error {
        Error::UnknownGroup { group: self.name.clone() }
    }
}

impl fmt::Debug for GroupHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupHandle").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Target {
    /// Resolves and checks the position in each partition. It is an offset, or else `start`. A remote broker is asked about all
    /// partitions at once.
    ///
    /// # Errors
    /// Returns [`Error::UnknownPartition`], [`Error::OffsetOutOfRange`] or the error of a lookup.
    fn all(broker: &Broker, start: Start, wanted: &[(Topic, PartitionId, Start)]) -> Result<Vec<Self>> {
        wanted.iter().try_for_each(|(topic, partition, start)| topic.catch_up_for(*partition, *start))?;
        let logs = wanted.iter().map(|(topic, partition, _)| Ok(topic.partition(*partition)?.log()));
        let logs: Vec<_> = logs.collect::<Result<_>>()?;
        let (lookups, mut found) = (OffsetLookups::new(start, IsolationLevel::ReadUncommitted), SortedMap::new());
        broker.role().look_up(&lookups, logs.iter().copied());
        for place in
            SortedSet::from_iter(logs.iter().filter(|_| broker.role().is_remote()).map(|log| log.partition_key()))
        {
            found.insert(place, lookups.wait_for(place)?.0);
        }
        let target = |((topic, partition, start), log): (&(Topic, PartitionId, Start), &Arc<Log>)| {
            let offset = match (*start, found.get(&log.partition_key())) {
                (Start::Offset(offset), Some(_)) => offset,
                (_, Some(offset)) => *offset,
                // For a log on another node, this also updates the start.
                (start, None) => log.offset_of(start, Visibility::APPENDED)?,
            };
            let commit = Commit { topic: topic.id(), partition: *partition, offset: log.check_offset(offset)? };
            Ok(Self { commit, partition: log.partition().clone(), log: Arc::clone(log) })
        };
        wanted.iter().zip(logs).map(target).collect()
    }
}

impl GroupOffset {
    fn new(at: &OpenPosition<'_>, committed: Committed) -> Result<Self> {
        let Committed { offset, leader_epoch, metadata, committed_at, .. } = committed;
        let (lag, log) = at.lag()?;
        Ok(Self { partition: at.partition.name().clone(), offset, leader_epoch, metadata, committed_at, log, lag })
    }
}
