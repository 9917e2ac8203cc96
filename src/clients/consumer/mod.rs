//! The consumer: keeps a position in each partition, returns records borrowed from the log, and commits only on
//! request.

pub(crate) mod commit;
pub(crate) mod subscription;
mod dropped;
pub(crate) mod fetcher;
mod poll_size;
pub(crate) mod batch;
pub(crate) mod atomic;
pub(crate) mod event;
pub(crate) mod builder;
pub(crate) mod keyed;
mod start_offsets;
mod poll_async;
pub(crate) mod owned_record;
#[cfg(feature = "stream")]
mod stream_progress;
#[cfg(feature = "stream")]
pub(crate) mod stream;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::partition::offset_lookups::OffsetLookups;
use crate::broker::topic::knowledge::{FRESHNESS_CHECK, Freshness};
use crate::common::sorted::{CompactSort, SortedSet};

pub use batch::{Batch, ConsumerRecord, Records};
pub use builder::ConsumerBuilder;
pub use event::{Event, Revoked};
pub use keyed::{FailedRecord, ForEachKey, ForEachKeyError, KeyedReport};

use crate::broker::auth::caller::CachedAuthorization;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::GroupCoordinator;
use crate::broker::group::membership::Membership;
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::clients::consumer::builder::GroupSpec;
use crate::clients::consumer::commit::{Committer, PartitionOffset};
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::consumer::poll_async::Prepared;
use crate::clients::consumer::poll_size::PollSize;
use crate::clients::consumer::start_offsets::{Resolved, StartOffsets};
use crate::clients::consumer::subscription::Subscription;
use crate::clients::reader::Limits;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicIdPartition, TopicName, TopicPartition};
use crate::log::isolation::IsolationLevel;
use crate::platform::blocking::{BlockingTask, Threads};
use crate::platform::time::Deadline;
use crate::ring::{Notify, SharedBackoff, wait_any_with};

/// Reads records from one or more topics, either standalone or as a member of a consumer group.
///
/// A consumer has a position in each partition: the offset of the next record to return. [`poll`](Self::poll) advances
/// the position, and [`Batch::commit`] stores it as the group's committed offset. There is no auto-commit.
///
/// Delivery is at least once: after a restart or a reassignment, the partition's next owner starts at the committed
/// offset and receives the uncommitted records again. A commit never covers a [`Batch`] that was dropped, as by a `?`: it fails,
/// and the consumer returns to that batch.
///
/// A group assigns each partition of its topics to one member at a time. It rebalances when a member joins, leaves, or
/// does not poll within [`max_poll_interval`](ConsumerBuilder::max_poll_interval). A member releases revoked partitions
/// in its next poll. Use [`poll_event`](Self::poll_event) to be notified, so that you can finish and commit your work
/// first. A commit that arrives too late fails with [`Error::Revoked`] or [`Error::Evicted`], so a former owner never
/// overwrites the new owner's commit.
///
/// A slow consumer does not block producers or other consumers: its unread records stay in the log.
///
/// ```
/// use headwater::{Broker, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
/// orders.producer()?.produce(Record::new(b"paid 19.90"))?;
///
/// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
/// while let Some(batch) = billing.poll(Duration::ZERO)? {
///     for record in &batch {
///         assert_eq!((record.offset(), record.value()), (0, &b"paid 19.90"[..]));
///     }
///     batch.commit()?;
/// }
/// assert_eq!(billing.lag(), 0);
///
/// let nothing = broker.consumer("billing", Start::Earliest).topics(["ordres"]).build();
/// assert_eq!(nothing.unwrap_err().kind(), "unknown_topic");
/// # Ok(())
/// # }
/// ```
///
/// # Rebalances and restarts
///
/// Members do not wait for each other. Each learns in its next poll which partitions are revoked, and receives
/// partitions once their previous owners have released them or were evicted. A member enters a new generation only
/// after it has released every partition outside its new assignment. Every consumer also reads the partitions that are
/// added to its topics, unless it was [assigned](ConsumerBuilder::assign) specific ones.
///
/// On a single broker, in-process members end with the process, and only their committed offsets remain. Kafka clients,
/// and in-process members in a cluster, survive a restart and a change of coordinator, which persists each assignment
/// before it sends it. A restored member keeps its partitions until it returns or times out. That timeout starts again,
/// and is the session timeout, or 6 s for an in-process member.
///
/// # Groups on a remote broker
///
/// On a broker from `Broker::connect`, `close` waits until the members have left their groups or their requests have
/// timed out, and a drop waits up to 2 s. Through a listener, groups differ in these ways:
///
/// | Subject | Behaviour |
/// |---|---|
/// | Protocol | KIP-848, with the assignor `range` or `uniform`. Members may choose different assignors. |
/// | Classic protocol | Static members, `Assignor::RoundRobin` and older brokers use it. Its rebalances are eager, and the session timeout is at least 6 s. `build` waits up to 7 s for the other members. |
/// | `Start::Latest` | The start offsets are committed, with the metadata `headwater: start offset`, so a later owner skips nothing. With a broker other than Headwater, a partition that is added while the group has no member starts at its end. |
/// | `commit_with` | It needs Headwater. After any failure, the consumer rejoins and continues at the committed offsets. |
pub struct Consumer {
    fetcher: Fetcher,
    backoff: SharedBackoff,
    subscription: Subscription,
    /// Cached authorization to read the named topics and the group.
    permit: CachedAuthorization,
    start: Start,
    /// The broker's topic registry. `None` for a consumer created with `Topic::consumer`.
    registry: Option<Arc<Registry>>,
    joined: Option<JoinedGroup>,
    /// Partitions that are assigned to this consumer, but whose start offsets have not been determined yet.
    granted: Vec<TopicIdPartition>,
    /// The lookups for those partitions, if the broker is remote.
    lookups: Option<Arc<OffsetLookups>>,
    /// Assignment changes that have not been returned as events yet.
    changes: VecDeque<Change>,
    /// The blocking step of an assignment update that an async poll has started. It outlives a cancelled poll.
    preparing: Option<BlockingTask<Prepared>>,
    threads: Threads,
    /// Whether [`positions`](Self::positions) first makes the records before them durable.
    syncs_positions: bool,
    /// `None` if polls have a fixed size.
    poll_size: Option<PollSize>,
}

/// A consumer's group membership and the state that goes with it.
#[derive(Clone)]
struct JoinedGroup {
    /// The group coordinator. Each member holds a reference, so the coordinator lives as long as any member does.
    groups: Arc<GroupCoordinator>,
    spec: GroupSpec,
    committer: Committer,
    generation: u32,
    /// The value of the group's change counter when this consumer last synchronized with the group. A different value
    /// means that the assignment may have changed.
    seen: u64,
    /// Whether the consumer has no session with its coordinator, as of that synchronization.
    is_joining: bool,
}

/// A pending event: an assignment change, or a topic that cannot be opened.
enum Change {
    Assigned(Vec<(TopicPartition, Offset)>),
    Revoked(Revoked),
    Lost(Vec<TopicPartition>),
    Unopened(TopicName, Error),
}

impl JoinedGroup {
    fn member(&self) -> &Arc<Membership> {
        &self.committer.member
    }
}

impl Consumer {
    fn new(builder: ConsumerBuilder) -> Result<Self> {
        let threads = builder.threads();
        let ConsumerBuilder {
            broker,
            group,
            start,
            mut subscription,
            visibility,
            is_visibility_chosen,
            isolation_level,
            commit_acks,
            limits,
        } = builder;
        let syncs_positions = group.is_none() && !is_visibility_chosen;
        let registry = broker.as_ref().map(|broker| Arc::clone(broker.registry()));
        let group_read = group.iter().map(|spec| Resource::group(spec.name.as_str()));
        let topics_read = subscription.named.iter().map(|named| Resource::topic(named.name()));
        let permit =
            subscription.caller.permit(group_read.chain(topics_read).map(|resource| (Operation::Read, resource)))?;
        subscription.open(registry.as_deref())?;
        let context =
            registry.as_deref().map(Registry::context).or(subscription.topics().next().map(Topic::context)).cloned();
        let remote = context.as_ref().and_then(|context| context.role().remote());
        remote.filter(|_| subscription.has_rules()).map_or(Ok(()), |remote| remote.follow_all_topics())?;
        let lookups = remote
            .filter(|it| it.properties().looks_up_in_background)
            .map(|_| OffsetLookups::new(start, isolation_level));
        if let Some(registry) = &registry {
            registry.context().check_open()?;
            subscription.refresh(registry)?;
        } else {
            subscription.refresh_partitions();
        }
        let joined = match (&broker, group) {
            (Some(broker), Some(spec)) => {
                let groups = Arc::clone(broker.all_groups());
                let member = groups.join(&spec.name, spec.join(subscription.ids()))?;
                let committer = Committer::new(member, commit_acks, permit.clone(), threads);
                Some(JoinedGroup { groups, spec, committer, generation: 0, seen: 0, is_joining: false })
            }
            _ => None,
        };
        // A coordinator in another process cannot extend the rebalance timeout for a large batch.
        let is_local = |joined: &&JoinedGroup| matches!(**joined.member(), Membership::Local(_));
        let growing = joined.as_ref().filter(is_local).zip(registry.as_ref()).filter(|_| limits.is_none());
        let poll_size =
            growing.map(|(joined, registry)| PollSize::new(registry.context().clock.clone(), joined.spec.poll_timeout));
        let mut fetcher = Fetcher::new(visibility, limits.unwrap_or(Limits::DEFAULT));
        if isolation_level == IsolationLevel::ReadCommitted {
            fetcher.read_committed(context.and_then(|context| context.transaction_coordinator()));
        }
        let mut consumer = Self {
            fetcher,
            backoff: SharedBackoff::default(),
            subscription,
            permit,
            start,
            registry,
            joined,
            granted: Vec::new(),
            lookups,
            changes: VecDeque::new(),
            preparing: None,
            threads,
            syncs_positions,
            poll_size,
        };
        if consumer.joined.is_none() {
            consumer.assign_all_partitions();
        }
        consumer.update_assignment()?;
        // With no partition to read, the outage is an error of this call.
        while let Some(lookups) = consumer.lookups.clone().filter(|_| consumer.is_looking_up())
            && !consumer.fetcher.has_partitions()
        {
            lookups.changed.wait_without_spinning(Deadline::never(), || lookups.has_result().then_some(()));
            consumer.update_assignment()?;
        }
        if matches!(start, Start::Offset(_)) {
            // Where the group has committed, `start` does not count.
            consumer.fetcher.check_positions(|partition| consumer.committed(partition).is_none())?;
        }
        Ok(consumer)
    }

    /// Returns the next batch of records, blocking for up to `timeout` if none are available. Returns `None` on
    /// timeout.
    ///
    /// The positions advance past the returned records, whether or not you commit them. Records of one partition arrive
    /// in order, and partitions are read round-robin. This call also releases revoked partitions and starts reading
    /// newly assigned ones. Use [`poll_event`](Self::poll_event) to be notified of those changes.
    ///
    /// While the consumer is throttled by a quota, it receives no records and no error.
    ///
    /// With [`Broker::connect`](crate::Broker::connect), `None` also means that the consumer has reached the last known
    /// end of its partitions. The call waits beyond `timeout` for records that are still on their way, and while it
    /// rejoins its group. If the broker does not respond, that wait ends with an error after the request timeout.
    /// A node of a cluster waits likewise while it catches up.
    ///
    /// # Errors
    /// - [`Error::Damaged`] if the log is corrupt at the position. The position does not move; [`seek`](Self::seek) to
    ///   [`Corruption::to`](crate::Corruption::to) to skip the corrupt range.
    /// - [`Error::OffsetOutOfRange`] if the position is before the start or past the end of the log.
    /// - [`Error::TopicDeleted`] if all of the consumer's topics have been deleted.
    /// - [`Error::Denied`] for as long as the caller lacks permission to read.
    /// - [`Error::NoQuota`] if the read quota is zero.
    /// - [`Error::Evicted`] if another consumer joined the group with this consumer's group instance ID.
    /// - [`Error::Timeout`] if a partition on another host, or the group's coordinator, has not responded within the
    ///   request timeout. The next poll tries again.
    /// - [`Error::Closed`] if the broker is closed before or during the call.
    /// - [`Error::Io`] if reading the log fails.
    /// - [`Error::Unsupported`] if an [`IsolationLevel::ReadCommitted`] consumer reaches an open transaction that no
    ///   coordinator can end.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<Batch<'_>>> {
        let deadline = Deadline::after(timeout);
        let mut patience = None;
        loop {
            self.update_until_stable()?;
            if self.fetch()? {
                break;
            }
            if !self.wait(deadline) && !self.wait_for_remote() && !self.wait_for_node(&mut patience)? {
                return Ok(None);
            }
        }
        Ok(Some(Batch::new(self)))
    }

    /// Returns the next [`Event`], blocking for up to `timeout` if there is none. Returns `None` on timeout.
    ///
    /// Works like [`poll`](Self::poll), but also reports assignment changes and topics that cannot be opened, once
    /// each. An assignment is reported before the partition's first record, and a revocation after its last. See
    /// [`Revoked`] for an example.
    ///
    /// # Errors
    /// Returns the same errors as [`poll`](Self::poll).
    pub fn poll_event(&mut self, timeout: Duration) -> Result<Option<Event<'_>>> {
        let deadline = Deadline::after(timeout);
        let mut patience = None;
        loop {
            if let Some(change) = self.next_change()? {
                return Ok(Some(change));
            }
            if self.fetch()? {
                break;
            }
            if !self.wait(deadline) && !self.wait_for_remote() && !self.wait_for_node(&mut patience)? {
                return Ok(None);
            }
        }
        Ok(Some(Event::Records(Batch::new(self))))
    }

    /// Fetches the next records without blocking. Returns whether there were any.
    fn fetch(&mut self) -> Result<bool> {
        let found = match &mut self.poll_size {
            Some(poll_size) => {
                // A quota is charged after the read, so a grown poll would exceed it by more than an ordinary one does.
                let grown = poll_size.grown().filter(|_| !self.fetcher.has_quota());
                let found = self.fetcher.fetch_up_to(grown.unwrap_or(Limits::DEFAULT));
                poll_size.record_fetch(self.fetcher.fetched_size());
                found
            }
            None => self.fetcher.fetch(),
        };
        self.ignore_deleted_topic(found)
    }

    /// Turns a `TopicDeleted` error into an empty fetch, because the consumer may have other topics to read. The next
    /// subscription refresh removes the deleted topic. A consumer created with `Topic::consumer` has only that topic,
    /// so it gets the error.
    fn ignore_deleted_topic(&mut self, found: Result<bool>) -> Result<bool> {
        match found {
            Err(Error::TopicDeleted { .. }) if self.registry.is_some() => {
                self.subscription.note_deletion();
                Ok(false)
            }
            found => found,
        }
    }

    /// Updates the assignment and returns the first pending event. If the update fails while events are pending, the
    /// events come first. The error is not lost, because the next update fails in the same way.
    fn next_change(&mut self) -> Result<Option<Event<'static>>> {
        let updated = self.update_assignment();
        self.pop_change(updated)
    }

    /// Returns the first pending event, or else the error in `updated`.
    fn pop_change(&mut self, updated: Result<()>) -> Result<Option<Event<'static>>> {
        match self.changes.pop_front() {
            Some(Change::Assigned(partitions)) => Ok(Some(Event::Assigned(partitions))),
            Some(Change::Revoked(revoked)) => Ok(Some(Event::Revoked(revoked))),
            Some(Change::Lost(partitions)) => Ok(Some(Event::Lost(partitions))),
            Some(Change::Unopened(topic, error)) => Ok(Some(Event::Unopened { topic, error })),
            None => updated.map(|()| None),
        }
    }

    /// Updates the assignment and discards the events. Repeats until nothing changes, because releasing one partition
    /// can make the group assign another.
    fn update_until_stable(&mut self) -> Result<()> {
        loop {
            self.update_assignment()?;
            if self.changes.is_empty() {
                return Ok(());
            }
            // Dropping the events releases the revoked partitions. The caller no longer borrows any of their records.
            self.changes.clear();
        }
    }

    /// Releases the last fetched batch, then synchronizes the subscription and the assignment with the topic registry
    /// and the group.
    fn update_assignment(&mut self) -> Result<()> {
        self.fetcher.release_fetched();
        self.synchronize().inspect_err(|_| self.fetcher.release_maps())
    }

    fn synchronize(&mut self) -> Result<()> {
        self.permit.check()?;
        if let Some(task) = self.preparing.take() {
            self.apply_prepared(task.join())?;
        }
        self.refresh_subscription()?;
        self.sync_assignment()?;
        self.init_positions()
    }

    fn refresh_subscription(&mut self) -> Result<()> {
        let has_changed = match &self.registry {
            Some(registry) => self.subscription.refresh(registry)?,
            None => self.subscription.refresh_partitions(),
        };
        if has_changed { self.apply_subscription() } else { Ok(()) }
    }

    /// Adapts the assignment to a subscription whose topics or partitions have changed.
    fn apply_subscription(&mut self) -> Result<()> {
        let gone = self.unassign_removed_topics();
        let Some(joined) = &self.joined else {
            self.assign_all_partitions();
            return Ok(());
        };
        let result = joined.member().subscribe(self.subscription.ids());
        // The group accepts the release of these partitions only after it has the new subscription.
        joined.member().release(&gone);
        self.check_subscribe_result(result)
    }

    /// Queues the events for unavailable topics, and applies the group's changes. Does not block.
    fn sync_assignment(&mut self) -> Result<()> {
        let unopened = self.subscription.take_unreported().into_iter();
        self.changes.extend(unopened.map(|(topic, error)| Change::Unopened(topic, error)));
        self.report_rewinds();
        self.subscription.check_topics_remain()?;
        self.sync_with_group()
    }

    /// Reports each partition that has gone back as lost and assigned again, because the work in progress is void.
    fn report_rewinds(&mut self) {
        for (partition, offsets) in self.fetcher.take_rewound() {
            let name = partition.name().clone();
            let group = self.group().map(Into::into);
            self.changes.push_back(Change::Lost(vec![name.clone()]));
            self.changes.push_back(Change::Assigned(vec![(name.clone(), offsets.start)]));
            if let Some(topic) = self.subscription.topic(partition.log().partition_key().0) {
                topic.context().alerts.raise(Alert::LogDiverged { group, partition: name, offsets });
            }
        }
    }

    /// Checks the result of sending the consumer's new subscription to its group. Ignores an eviction error,
    /// because the consumer detects and handles the eviction when it next fetches its assignment.
    fn check_subscribe_result(&self, result: Result<()>) -> Result<()> {
        match result {
            Err(Error::Evicted { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Unassigns the partitions of topics that are no longer in the subscription, and returns them.
    fn unassign_removed_topics(&mut self) -> Vec<TopicIdPartition> {
        let subscription = &self.subscription;
        let mut gone: Vec<_> = self.granted.extract_if(.., |(topic, _)| subscription.topic(*topic).is_none()).collect();
        let left = self.fetcher.unassign(|topic, _| subscription.topic(topic).is_none());
        if !left.is_empty() {
            self.changes.push_back(Change::Lost(left.iter().map(|left| left.partition.name().clone()).collect()));
        }
        gone.extend(left.iter().map(PartitionOffset::partition_key));
        gone
    }

    /// Assigns every subscribed partition that is not assigned yet. Used by consumers without a group.
    fn assign_all_partitions(&mut self) {
        let mut known = self.fetcher.partition_keys();
        // After an error, partitions may still be waiting for their start offsets.
        known.extend(&self.granted);
        self.granted.extend(self.subscription.partitions().filter(|place| !known.contains(place)));
    }

    /// Applies the group's latest assignments and revocations. Rejoins the group after an eviction.
    fn sync_with_group(&mut self) -> Result<()> {
        let Some(joined) = &mut self.joined else { return Ok(()) };
        let seen = joined.member().version();
        joined.is_joining = joined.member().join_deadline().is_some();
        self.fetcher.is_suspended = matches!(&**joined.member(), Membership::Remote(it) if it.is_in_doubt());
        let Heartbeat { generation, assigned, revoke } = match joined.member().sync() {
            Ok(heartbeat) => heartbeat,
            Err(Error::Evicted { may_rejoin: true, .. }) => return self.rejoin(),
            Err(error) => {
                joined.is_joining = matches!(**joined.member(), Membership::Remote(_));
                return Err(error);
            }
        };
        joined.generation = generation;
        joined.seen = seen;
        self.granted.extend(assigned);
        // Sort in subscription order. Topic IDs are random, so their order would not be deterministic.
        self.granted.compact_sort_by_key(|(topic, partition)| (self.subscription.rank(*topic), *partition));
        if revoke.is_empty() {
            return Ok(());
        }
        let revoke: SortedSet<TopicIdPartition> = revoke.into_iter().collect();
        let (never_read, granted) = std::mem::take(&mut self.granted).into_iter().partition(|at| revoke.contains(at));
        self.granted = granted;
        joined.member().release(&Vec::from_iter::<Vec<TopicIdPartition>>(never_read));
        // A revoked partition that is neither granted nor in the fetcher already belongs to an earlier `Revoked`.
        let (left, dropped) =
            self.fetcher.unassign_with_dropped(|topic, partition| revoke.contains(&(topic, partition)));
        if !left.is_empty() {
            self.changes.push_back(Change::Revoked(Revoked::new(joined.committer.clone(), left, dropped)));
        }
        Ok(())
    }

    /// Rejoins the group after an eviction, and reports all previously owned partitions as lost.
    fn rejoin(&mut self) -> Result<()> {
        let left = self.fetcher.unassign(|_, _| true);
        self.granted.clear();
        let mut lost: SortedSet<TopicPartition> = left.iter().map(|left| left.partition.name().clone()).collect();
        // Merge the pending events. A partition whose assignment was never reported is not reported as lost either.
        for change in std::mem::take(&mut self.changes) {
            match change {
                Change::Assigned(partitions) => partitions.iter().for_each(|(partition, _)| _ = lost.remove(partition)),
                Change::Revoked(revoked) => lost.extend(revoked.positions().map(|(partition, _)| partition.clone())),
                Change::Lost(partitions) => lost.extend(partitions),
                unopened @ Change::Unopened(..) => self.changes.push_back(unopened),
            }
        }
        if !lost.is_empty() {
            self.changes.push_back(Change::Lost(lost.into_iter().collect()));
        }
        let joined = self.joined.as_mut().expect("only a group member can be evicted");
        let spec = joined.spec.join(self.subscription.ids());
        joined.committer.member = joined.groups.rejoin(joined.member(), spec)?;
        self.sync_with_group()
    }

    /// Determines the start offset of each newly assigned partition, and starts reading there. After an error, the
    /// remaining partitions are retried at the next poll.
    fn init_positions(&mut self) -> Result<()> {
        if !self.needs_start_offsets() {
            return Ok(());
        }
        let starts = self.start_offsets().resolve();
        self.start_reading(starts)
    }

    /// Returns whether a partition in `granted` has a start offset to take, or no lookup yet.
    fn needs_start_offsets(&self) -> bool {
        let Some(lookups) = &self.lookups else { return !self.granted.is_empty() };
        let granted = SortedSet::from_iter(&self.granted);
        lookups.retain(|place| granted.contains(&place));
        lookups.running() < granted.len()
    }

    /// Returns whether the start offset of a partition is on its way from another host.
    fn is_looking_up(&self) -> bool {
        self.lookups.as_ref().is_some_and(|lookups| lookups.running() > 0 || lookups.has_result())
    }

    fn start_offsets(&self) -> StartOffsets {
        StartOffsets {
            granted: self.granted.clone(),
            subscription: self.subscription.clone(),
            joined: self.joined.clone(),
            start: self.start,
            fetcher: self.fetcher.without_partitions(),
            lookups: self.lookups.clone(),
        }
    }

    /// Starts reading the first partitions of `granted` at the offsets in `starts`, up to the first error.
    fn start_reading(&mut self, starts: Vec<Result<Resolved>>) -> Result<()> {
        let mut assigned = Vec::new();
        let mut pending = Vec::new();
        let mut count = 0;
        let placed = self.granted.iter().zip(starts).try_for_each(|(place, start)| {
            match (self.subscription.topic(place.0), start?) {
                (Some(topic), Resolved::At((position, epoch))) => {
                    let name = topic.partition(place.1)?.name().clone();
                    match self.joined.is_some() && self.start != Start::Offset(position) {
                        true => self.fetcher.resume(topic, place.1, position)?,
                        false => self.fetcher.assign(topic, place.1, position)?,
                    }
                    if self.joined.is_some() {
                        self.fetcher.reject_lost_start();
                    }
                    if self.lookups.is_some() {
                        let epochs = self.joined.as_ref().and_then(|it| it.member().epochs(*place)).unwrap_or_default();
                        if self.joined.as_ref().is_none_or(|joined| joined.member().committed(*place).is_none()) {
                            epochs.restart(position, epoch);
                        }
                        self.fetcher.track_epochs(epochs);
                    }
                    assigned.push((name, position));
                }
                (Some(_), Resolved::Pending) => pending.push(*place),
                (None, _) | (_, Resolved::Deleted) => self.joined.iter().for_each(|it| it.member().release(&[*place])),
            }
            count += 1;
            Ok(())
        });
        self.granted.splice(..count, pending);
        if !assigned.is_empty() {
            self.changes.push_back(Change::Assigned(assigned));
        }
        placed
    }

    /// Blocks until there may be new records, or a change to the consumer's assignment or topics. Returns `false` if
    /// `deadline` passed without either.
    fn wait(&self, deadline: Deadline) -> bool {
        self.wait_or(deadline, true, &[], || false)
    }

    /// Blocks while records or an assignment are on their way from another host, so that the delay does
    /// not look like the end of the log. Returns `false` if nothing is expected. The background tasks limit the wait,
    /// because they fail after the request timeout.
    fn wait_for_remote(&self) -> bool {
        let is_client = || self.registry.as_ref().is_some_and(|it| it.context().role().is_remote());
        if let Some(joined) = self.joined.as_ref().filter(|joined| joined.is_joining && is_client()) {
            return joined.member().join_deadline().is_none_or(|deadline| self.wait(deadline));
        }
        let expects_more = || self.fetcher.expects_more() || self.is_looking_up();
        expects_more() && self.wait_or(Deadline::never(), true, &[], || !expects_more())
    }

    /// Waits for a moment if this node is catching up or the consumer is rejoining its group, so that neither looks like the end of
    /// the records. Returns whether to look again. The first wait sets `patience`, the deadline of all.
    fn wait_for_node(&self, patience: &mut Option<Deadline>) -> Result<bool> {
        let of_topic = || self.subscription.topics().next().map(Topic::context);
        let context = self.registry.as_deref().map(Registry::context).or_else(of_topic);
        let Some(knowledge) = context.map(|it| &it.knowledge).filter(|it| it.is_of_node()) else { return Ok(false) };
        let is_joining =
            self.joined.as_ref().is_some_and(|it| it.is_joining) && knowledge.freshness([]) != Freshness::Stale;
        if !is_joining && !self.fetcher.is_catching_up(knowledge) {
            knowledge.see_own_writes(self.fetcher.shards())?;
            // The last records may have arrived since the last look.
            return Ok(self.wait(Deadline::after(Duration::ZERO)));
        }
        patience.get_or_insert_with(|| knowledge.deadline()).left().ok_or_else(|| knowledge.timeout_error())?;
        self.wait(Deadline::after(FRESHNESS_CHECK));
        Ok(true)
    }

    /// Blocks like [`wait`](Self::wait), but also until `is_done` returns `true`, which the notifiers `others` signal. New
    /// records end the wait only if `wants_records` is set.
    fn wait_or(&self, deadline: Deadline, wants_records: bool, others: &[&Notify], is_done: impl Fn() -> bool) -> bool {
        let _waits = self.joined.as_ref().map(|joined| joined.member().wait());
        let news: Vec<&Notify> = self.notifiers(wants_records).chain(others.iter().copied()).collect();
        let group = self.joined.as_ref().map_or_else(Deadline::never, |joined| joined.member().deadline());
        let quota = self.fetcher.throttled().map_or_else(Deadline::never, |(_, left)| Deadline::after(left));
        let has_news = || (wants_records && self.fetcher.is_ready() || self.has_changes() || is_done()).then_some(());
        let until = deadline.earlier(group).earlier(quota);
        self.backoff.with(|backoff| wait_any_with(backoff, &news, until, has_news)).is_some()
            || deadline.left().is_some()
    }

    /// Returns the notifiers that can wake this consumer: those of its group, the topic registry and its quota manager,
    /// and those of its partitions if it `wants_records`.
    fn notifiers(&self, wants_records: bool) -> impl Iterator<Item = &Notify> {
        let partitions = wants_records.then(|| self.fetcher.notifiers()).into_iter().flatten();
        let group = self.joined.iter().map(|joined| joined.member().changed());
        let of_topic = || self.subscription.topics().next().map(|topic| topic.context().meta.changed());
        let registry = self.registry.as_deref().map(Registry::changed).or_else(of_topic);
        let quota = self.fetcher.throttled().into_iter().map(|(limiter, _)| limiter.wakeup());
        partitions.chain(group).chain(registry).chain(quota).chain(self.lookups.iter().map(|it| &it.changed))
    }

    /// Returns whether the consumer's group or the broker's set of topics has changed since the consumer last updated
    /// its assignment, or the broker has closed.
    fn has_changes(&self) -> bool {
        self.joined.as_ref().is_some_and(|joined| joined.member().version() != joined.seen)
            || self.lookups.as_ref().is_some_and(|lookups| lookups.has_result())
            || match &self.registry {
                Some(registry) => self.subscription.needs_refresh(registry) || registry.context().check_open().is_err(),
                None => self.subscription.has_shape_changed(),
            }
    }

    /// Sets the position in a partition, so that the next poll starts at `offset`. Does not commit. A later commit covers all
    /// records before `offset`, also those of dropped batches.
    ///
    /// # Errors
    /// - [`Error::OffsetOutOfRange`] if `offset` is before the start or past the end of the log.
    /// - [`Error::NotAssigned`] if the partition is not assigned to this consumer.
    pub fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.fetcher.seek(partition, offset)
    }

    /// Seeks to the first record whose timestamp is `time` or later, or to the end of the log if there is none. Returns
    /// the new position. Does not commit.
    ///
    /// # Errors
    /// - [`Error::NotAssigned`] if the partition is not assigned to this consumer.
    /// - [`Error::Damaged`] or [`Error::Io`] if the log cannot be searched.
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset> {
        self.fetcher.seek_to(partition, Start::Timestamp(time))
    }

    /// Resolves `start` to an offset and seeks to it. Returns the new position. Does not commit.
    ///
    /// # Errors
    /// Returns the errors of [`seek`](Self::seek) and [`seek_to_time`](Self::seek_to_time).
    pub fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        self.fetcher.seek_to(partition, start)
    }

    /// Stops returning records from a partition until you call [`resume`](Self::resume).
    ///
    /// The partition stays assigned and keeps its position. If it is revoked and assigned again, it is no longer
    /// paused.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not assigned to this consumer.
    pub fn pause(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.pause(partition, true)
    }

    /// Resumes reading a paused partition. Does nothing if the partition is not paused.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not assigned to this consumer.
    pub fn resume(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.pause(partition, false)
    }

    /// Returns the consumer's partitions. Unlike [`positions`](Self::positions), it includes those of a remote broker whose
    /// start offset is still being looked up.
    ///
    /// ```
    /// # fn main() -> headwater::Result<()> {
    /// let orders = headwater::Broker::in_memory()?.topic("orders").partitions(3).create()?;
    /// let consumer = orders.consumer(headwater::Start::Earliest).build()?;
    /// assert_eq!((consumer.assignment().len(), consumer.subscription()[0].id()), (3, orders.id()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn assignment(&self) -> Vec<TopicPartition> {
        let named = |&(topic, partition): &TopicIdPartition| {
            Some(TopicPartition { topic: self.subscription.topic(topic)?.name().clone(), partition })
        };
        self.fetcher
            .positions()
            .into_iter()
            .map(|(name, _)| name)
            .chain(self.granted.iter().filter_map(named))
            .collect()
    }

    /// Returns the topics that the consumer subscribes to. A poll removes those that have been deleted.
    pub fn subscription(&self) -> Vec<Topic> {
        self.subscription.topics().cloned().collect()
    }

    /// Returns the paused partitions.
    pub fn paused(&self) -> Vec<TopicPartition> {
        self.fetcher.paused()
    }

    /// Returns the offset of the next record to read from a partition, or `None` if the partition is not assigned to
    /// this consumer.
    pub fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.fetcher.position(partition)
    }

    /// Returns the assigned partitions with their positions.
    ///
    /// For a consumer without a group, storing these takes the place of a commit. If it has read records that were sent with
    /// [`Acks::Appended`](crate::Acks::Appended), the call therefore blocks until they are fsynced, so that a power loss cannot
    /// give their offsets to other records. If the fsync fails, the position is that of the first record that is not durable.
    ///
    /// The call never blocks if the consumer has a group, reads from a cluster or another host, or was built with a
    /// [`visibility`](ConsumerBuilder::visibility). Neither does [`position`](Self::position).
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// use std::collections::BTreeMap;
    /// use std::time::Duration;
    ///
    /// /// A stand-in for a database that updates rows and positions atomically.
    /// #[derive(Default)]
    /// struct Table {
    ///     rows: Vec<Vec<u8>>,
    ///     positions: BTreeMap<headwater::TopicPartition, u64>,
    /// }
    ///
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").create()?;
    /// # orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b"), Record::new(b"c")])?;
    /// let mut table = Table::default();
    /// for crashes_before_commit in [true, false, false] {
    ///     let mut reader = orders.consumer(Start::Earliest).max_poll_records(2).build()?;
    ///     for (partition, position) in &table.positions {
    ///         reader.seek(partition, *position)?;
    ///     }
    ///     let batch = reader.poll(Duration::ZERO)?.expect("orders");
    ///     let rows: Vec<_> = batch.iter().map(|record| record.value().to_vec()).collect();
    ///     if crashes_before_commit {
    ///         continue;
    ///     }
    ///     table.rows.extend(rows);
    ///     table.positions = reader.positions().into_iter().collect(); // in the same transaction
    /// }
    /// assert_eq!(table.rows, [b"a", b"b", b"c"]);
    /// # Ok(())
    /// # }
    /// ```
    pub fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        if self.syncs_positions { self.fetcher.durable_positions() } else { self.fetcher.positions() }
    }

    /// Returns the group's committed offset for a partition, which is where the partition's next owner starts.
    ///
    /// Returns `None` if nothing is committed, the partition is not assigned to this consumer, or the consumer has no
    /// group.
    pub fn committed(&self, partition: &TopicPartition) -> Option<Offset> {
        let topic = self.fetcher.topic_of(partition)?;
        self.joined.as_ref()?.member().committed((topic, partition.partition))
    }

    /// Commits the given offsets, marking all records before each offset as processed. Blocks like [`Batch::commit`].
    ///
    /// Use this to commit several batches at once, or when records finish in a different order than they were polled. Call
    /// [`Batch::mark_processed`] on each of those batches. An offset below the current committed offset moves the committed
    /// offset back.
    ///
    /// # Errors
    /// Nothing is committed after any of these errors:
    ///
    /// - [`Error::NoGroup`] if the consumer has no group.
    /// - [`Error::NotAssigned`] if a partition is not assigned to this consumer.
    /// - [`Error::CommitAhead`] if an offset is greater than the consumer's position.
    /// - [`Error::OffsetOutOfRange`] if an offset is no longer in the log.
    /// - [`Error::BatchDropped`] if an offset would cover a dropped batch. The consumer returns to the dropped batches.
    ///
    /// Also returns the errors of [`Batch::commit`].
    pub fn commit_offsets(&mut self, offsets: impl IntoIterator<Item = (TopicPartition, Offset)>) -> Result<()> {
        let offsets = self.check_not_dropped(offsets)?;
        let joined = self.joined.as_ref().ok_or(Error::NoGroup)?;
        let done: Result<Vec<_>> =
            offsets.into_iter().map(|(name, offset)| self.fetcher.prepare_commit(&name, offset)).collect();
        joined.committer.commit(&done?)
    }

    /// Commits the given offsets asynchronously; see [`commit_offsets`](Self::commit_offsets). If the future is
    /// cancelled, the commit may or may not take effect.
    ///
    /// # Errors
    /// Returns the same errors as [`commit_offsets`](Self::commit_offsets).
    pub async fn commit_offsets_async(
        &mut self,
        offsets: impl IntoIterator<Item = (TopicPartition, Offset)>,
    ) -> Result<()> {
        let offsets = self.check_not_dropped(offsets)?;
        let joined = self.joined.as_ref().ok_or(Error::NoGroup)?;
        let mut done = Vec::new();
        for (name, offset) in offsets {
            done.push(if self.fetcher.must_look_up(&name, offset) {
                let fetcher = self.fetcher.copy_of(&name)?;
                self.threads.unblock(move || fetcher.prepare_commit(&name, offset)).await?
            } else {
                self.fetcher.prepare_commit(&name, offset)?
            });
        }
        joined.committer.commit_async(&done).await
    }

    /// Returns `offsets` if a commit of them covers no dropped batch. Otherwise the consumer returns to its dropped batches.
    fn check_not_dropped(
        &mut self,
        offsets: impl IntoIterator<Item = (TopicPartition, Offset)>,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        let offsets = Vec::from_iter(offsets);
        let dropped = self.fetcher.dropped();
        if let Err(error) = offsets.iter().try_for_each(|(partition, offset)| dropped.check(partition, *offset)) {
            self.fetcher.return_to_dropped();
            return Err(error);
        }
        Ok(offsets)
    }

    /// Returns the number of records between the consumer's positions and the ends of the logs, summed over its
    /// partitions.
    ///
    /// Transaction markers do not count. With [`IsolationLevel::ReadCommitted`], aborted records and records at or
    /// after the last stable offset do not count either. To find them, each call scans up to 16 MiB more of every
    /// partition that has transactions.
    ///
    /// The lag is unknown while a partition on another host is unreachable or denied, or the consumer waits to rejoin its
    /// group. It is then at least 1, so that a stalled consumer does not appear to have caught up.
    ///
    /// The result is an upper bound until that scan has finished, and on a node that has no replica of the partition.
    pub fn lag(&self) -> u64 {
        let lacks_partitions = |joined: &JoinedGroup| {
            joined.is_joining || matches!(&**joined.member(), Membership::Remote(it) if it.has_denied_partitions())
        };
        let is_unknown = !self.granted.is_empty() || self.joined.as_ref().is_some_and(lacks_partitions);
        self.fetcher.lag().max(is_unknown.into())
    }

    /// Returns the [lag](Self::lag) in one partition, or `None` if the partition is not assigned to this consumer.
    pub fn partition_lag(&self, partition: &TopicPartition) -> Option<u64> {
        self.fetcher.partition_lag(partition)
    }

    /// Returns the age of the next unread record in a partition, or `None` if there is no unread record.
    ///
    /// The age is the broker's current time minus the record's timestamp, and zero for a timestamp in the future. This
    /// call reads the record from the log.
    ///
    /// # Errors
    /// Returns [`Error::NotAssigned`] if the partition is not assigned to this consumer, and the errors of
    /// [`poll`](Self::poll).
    pub fn oldest_unread_age(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        self.fetcher.age_of_next(partition)
    }

    /// Returns the topics that match the consumer's patterns or predicates but could not be opened as of the last poll,
    /// each with its error. A named topic is listed while it is deleted.
    ///
    /// The consumer keeps reading its other topics and retries these every 10 s. [`poll_event`](Self::poll_event)
    /// reports each one once: a deleted topic as [`Event::Lost`], and the others as [`Event::Unopened`].
    pub fn unavailable_topics(&self) -> impl Iterator<Item = (&TopicName, &Error)> {
        self.subscription.unopened()
    }

    /// Returns the group's name, or `None` if the consumer has no group.
    pub fn group(&self) -> Option<&str> {
        self.joined.as_ref().map(|joined| joined.member().group())
    }

    /// Returns the consumer's member ID, or `None` if it has no group. The ID changes each time the consumer joins.
    #[doc(alias = "member.id")]
    pub fn member_id(&self) -> Option<String> {
        self.joined.as_ref().map(|joined| joined.member().id().to_string())
    }

    /// Returns the group's generation as of the last poll, or `None` if the consumer has no group.
    ///
    /// The generation starts at 1 and increases with each rebalance, for as long as the group has members in this
    /// process. In a cluster, it jumps to a higher number when another node becomes the coordinator.
    pub fn generation(&self) -> Option<u32> {
        self.joined.as_ref().map(|joined| joined.generation)
    }

    /// Returns the handle that commits for this group member, and the offsets just after the records of the last poll.
    fn committer(&self) -> Result<(&Committer, Vec<PartitionOffset>)> {
        let joined = self.joined.as_ref().ok_or(Error::NoGroup)?;
        Ok((&joined.committer, self.fetcher.fetched_offsets()))
    }
}

impl Drop for Consumer {
    /// Releases the consumer's partitions. If a `Revoked` value still exists, the member stays in the group and owns
    /// that value's partitions until the value is dropped too.
    fn drop(&mut self) {
        self.changes.clear();
        if let Some(joined) = &self.joined
            && Arc::strong_count(joined.member()) > 1
        {
            // This fails only for an evicted member, which has nothing to release.
            let _ = joined.member().subscribe(SortedSet::new());
            let places: Vec<_> =
                self.fetcher.partition_keys().into_iter().chain(self.granted.iter().copied()).collect();
            joined.member().release(&places);
        }
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("group", &self.group())
            .field("positions", &self.fetcher.positions())
            .finish_non_exhaustive()
    }
}
