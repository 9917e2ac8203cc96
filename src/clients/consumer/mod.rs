//! Reading: a position in each partition, records lent from the map, and commits that are asked for.

pub(crate) mod commit;
pub(crate) mod subscription;
pub(crate) mod fetcher;
pub(crate) mod batch;
#[cfg(feature = "network")]
pub(crate) mod atomic;
pub(crate) mod event;
pub(crate) mod builder;
pub(crate) mod keyed;

use std::cell::OnceCell;
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

pub use batch::{Batch, ConsumerRecord, Records};
pub use builder::ConsumerBuilder;
pub use event::{Event, Revoked};
pub use keyed::{FailedRecord, ForEachKey, ForEachKeyError, KeyedReport, Stop};

use crate::broker::auth::caller::Permit;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::Groups;
use crate::broker::group::membership::Part;
use crate::broker::group::resume::ResumePoints;
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::clients::consumer::builder::GroupSpec;
use crate::clients::consumer::commit::{Committer, Done};
use crate::clients::consumer::fetcher::Fetcher;
use crate::clients::consumer::subscription::Subscription;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicName, TopicPartition};
use crate::log::alert::Alert;
use crate::log::isolation::IsolationLevel;
use crate::platform::time::Deadline;
use crate::ring::{Notify, Waiting, arm_all, wait_any};

/// Reads one or more topics, alone or for a group.
///
/// A consumer has a position in each partition: the next offset it will be lent. [`poll`](Self::poll) moves it on;
/// [`Batch::commit`] tells the group. A consumer that ends without committing leaves the group where it was, and
/// whoever has the partition next is lent the same records again: at least once. There is no commit that was not asked
/// for.
///
/// The members of a group share the partitions of its topics: each is read by one of them at a time. When one joins,
/// leaves, or has not polled for [`poll_timeout`](ConsumerBuilder::poll_timeout), partitions move. A member that has to
/// give one up does so in its next poll; with [`poll_event`](Self::poll_event) it is told, and may first finish and
/// commit what it is working on. A commit that comes too late is refused with [`Error::Revoked`] or
/// [`Error::Evicted`], so nobody's commit ever takes back another's.
///
/// A slow consumer holds nobody back: records wait in the log.
///
/// ```
/// use headwater::{Broker, Record, Start};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// let orders = broker.topic("orders").open_or_create()?;
/// orders.producer()?.send(Record::new(b"paid 19.90"))?;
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
pub struct Consumer {
    fetcher: Fetcher,
    subscription: Subscription,
    /// To read what was named, and for the group.
    permit: Permit,
    start: Start,
    /// `None` for a consumer that was made from a topic.
    registry: Option<Arc<Registry>>,
    joined: Option<Joined>,
    /// Partitions to be read that have no position yet.
    granted: Vec<TopicIdPartition>,
    /// What has changed and was not told yet.
    changes: VecDeque<Change>,
}

/// A consumer's part in a group.
struct Joined {
    /// Kept for as long as there are members.
    groups: Arc<Groups>,
    spec: GroupSpec,
    committer: Committer,
    generation: u32,
    /// The group's version when this consumer was last up to date with it.
    seen: u64,
}

/// Partitions that came or went, and topics that did not come.
enum Change {
    Assigned(Vec<(TopicPartition, Offset)>),
    Revoked(Revoked),
    Lost(Vec<TopicPartition>),
    Unopened(TopicName, Error),
}

impl Joined {
    fn member(&self) -> &Arc<Part> {
        &self.committer.member
    }

    /// Returns where the group was in partitions without a committed offset, as far as this broker can tell.
    fn resume_points(&self) -> ResumePoints {
        let offsets = self.groups.offsets_to_look_at().ok().flatten();
        offsets.map(|offsets| offsets.resume_points(&self.spec.name)).unwrap_or_default()
    }

    /// Returns where the group begins in a partition without a committed offset, given the consumer's `start`, the offset
    /// that this is now, and where the group was before.
    ///
    /// `Start::Latest` is for a group that is new: one that returns continues where it was. The other starts name a place,
    /// so the group goes there, and the records that it skips on the way are reported.
    fn begin_at(
        &self,
        topic: &Topic,
        place: TopicIdPartition,
        (start, offset): (Start, Offset),
        resume: Option<Start>,
    ) -> Result<Offset> {
        if start != Start::Latest {
            if let Some(Start::Offset(was)) = resume {
                let was = topic.partition(place.1)?.transactions().skip_released(was);
                self.report_skip(topic, place, was..offset, "it has no committed offset there, and starts after them");
            }
            return Ok(offset);
        }
        let offset = offset.min(match resume {
            None => offset,
            Some(Start::Offset(was)) => was,
            Some(since) => topic.partition(place.1)?.log().offset_of(since, Default::default())?,
        });
        // In a cluster the coordinator does this when it hears where the member began.
        // Like a commit, it must not outlive the records before it.
        if let Part::Here(member) = &**self.member()
            && topic.partition(place.1)?.log().sync_to(offset).is_ok()
        {
            member.offsets().note_start(&self.spec.name, place, offset);
        }
        Ok(offset)
    }

    fn report_skip(&self, topic: &Topic, place: TopicIdPartition, offsets: Range<Offset>, reason: &'static str) {
        if !offsets.is_empty() {
            let partition = TopicPartition { topic: topic.name().clone(), partition: place.1 };
            let (group, count) = (self.spec.name.clone(), offsets.end - offsets.start);
            topic.home().alerts.tell(Alert::RecordsSkipped { group, partition, offsets, count, reason });
        }
    }
}

impl Consumer {
    fn new(builder: ConsumerBuilder) -> Result<Self> {
        let ConsumerBuilder {
            broker,
            group,
            start,
            mut subscription,
            visibility,
            isolation_level,
            commit_acks,
            limits,
        } = builder;
        let registry = broker.as_ref().map(|broker| Arc::clone(broker.registry()));
        let group_read = group.iter().map(|spec| Resource::group(spec.name.as_str()));
        let topics_read = subscription.named.iter().map(|named| Resource::topic(named.name()));
        let permit =
            subscription.caller.permit(group_read.chain(topics_read).map(|resource| (Operation::Read, resource)))?;
        subscription.open(registry.as_deref())?;
        if let Some(registry) = &registry {
            registry.home().check_open()?;
            subscription.refresh(registry)?;
        }
        let joined = match (&broker, group) {
            (Some(broker), Some(spec)) => {
                let groups = Arc::clone(broker.all_groups());
                let member = groups.join(&spec.name, spec.join(subscription.ids()))?;
                let committer = Committer { member, acks: commit_acks, permit: permit.clone() };
                Some(Joined { groups, spec, committer, generation: 0, seen: 0 })
            }
            _ => None,
        };
        let mut fetcher = Fetcher::new(visibility, limits);
        if isolation_level == IsolationLevel::ReadCommitted {
            let home = registry.as_deref().map(Registry::home).or(subscription.topics().next().map(Topic::home));
            fetcher.read_committed(home.and_then(|home| home.transaction_coordinator()));
        }
        let mut consumer = Self {
            fetcher,
            subscription,
            permit,
            start,
            registry,
            joined,
            granted: Vec::new(),
            changes: VecDeque::new(),
        };
        if consumer.joined.is_none() {
            consumer.read_all();
        }
        consumer.take_up()?;
        if matches!(start, Start::Offset(_)) {
            // Where the group has committed, `start` does not count.
            consumer.fetcher.check_begun(|partition| consumer.committed(partition).is_none())?;
        }
        Ok(consumer)
    }

    /// Lends the next records, waiting for at most `timeout` if there are none; `None` when there still are none.
    ///
    /// The positions move on behind what is lent. Records of one partition come in order; the partitions take turns.
    /// Partitions that the group wants back are given up here, those that it grants are taken up: whoever wants to know
    /// of that uses [`poll_event`](Self::poll_event).
    ///
    /// # Errors
    /// [`Error::Damaged`], with the position left before it: `seek` to [`Damage::to`](crate::Damage::to) to go on
    /// behind. [`Error::OffsetOutOfRange`] if the position is not, or no longer, in the log. [`Error::TopicDeleted`] if
    /// there is no topic left to read. [`Error::Denied`] once it may not read any more, until it may again;
    /// [`Error::NoQuota`] if it may read nothing. (Of a quota that is used up there are no records for a while.)
    /// [`Error::Evicted`] if another consumer took this one's name in the group.
    /// [`Error::Closed`] once the broker is closed, also while waiting. [`Error::Io`].
    /// [`Error::Unsupported`] for [`IsolationLevel::ReadCommitted`] at an open transaction that nothing can end.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<Batch<'_>>> {
        let deadline = Deadline::after(timeout);
        loop {
            self.settle()?;
            if self.fetch()? {
                break;
            }
            if !self.wait(deadline) {
                return Ok(None);
            }
        }
        Ok(Some(Batch::new(self)))
    }

    /// As [`poll`](Self::poll), and says when partitions come and go, and which topics cannot be opened. Each of them is told once, before any record of
    /// a partition that comes, and after the last one of a partition that goes. See [`Revoked`] for an example.
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub fn poll_event(&mut self, timeout: Duration) -> Result<Option<Event<'_>>> {
        let deadline = Deadline::after(timeout);
        loop {
            if let Some(change) = self.next_change()? {
                return Ok(Some(change));
            }
            if self.fetch()? {
                break;
            }
            if !self.wait(deadline) {
                return Ok(None);
            }
        }
        Ok(Some(Event::Records(Batch::new(self))))
    }

    /// As [`poll`](Self::poll) without an end to the waiting, for tasks of any runtime.
    ///
    /// Cancel-safe: the positions move only when the batch is returned.
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub async fn poll_async(&mut self) -> Result<Batch<'_>> {
        loop {
            self.settle()?;
            if self.fetch()? {
                break;
            }
            self.wait_async().await;
        }
        Ok(Batch::new(self))
    }

    /// As [`poll_event`](Self::poll_event) without an end to the waiting, for tasks of any runtime.
    ///
    /// Cancel-safe: what has changed is told by the next call, and the positions move only when records are returned.
    ///
    /// # Errors
    /// As [`poll`](Self::poll).
    pub async fn poll_event_async(&mut self) -> Result<Event<'_>> {
        loop {
            if let Some(change) = self.next_change()? {
                return Ok(change);
            }
            if self.fetch()? {
                break;
            }
            self.wait_async().await;
        }
        Ok(Event::Records(Batch::new(self)))
    }

    /// Fetches what is next. Whether there was anything.
    fn fetch(&mut self) -> Result<bool> {
        let found = self.fetcher.fetch();
        self.unless_gone(found)
    }

    /// A topic that was deleted since this consumer looked is no error for those that look again: there may be others.
    fn unless_gone(&self, found: Result<bool>) -> Result<bool> {
        match found {
            Err(Error::TopicDeleted { .. }) if self.registry.is_some() => Ok(false),
            found => found,
        }
    }

    /// Takes up what has changed, and tells the first of it. What failed is met again once everything was told.
    fn next_change(&mut self) -> Result<Option<Event<'static>>> {
        let taken_up = self.take_up();
        match self.changes.pop_front() {
            Some(Change::Assigned(partitions)) => Ok(Some(Event::Assigned(partitions))),
            Some(Change::Revoked(revoked)) => Ok(Some(Event::Revoked(revoked))),
            Some(Change::Lost(partitions)) => Ok(Some(Event::Lost(partitions))),
            Some(Change::Unopened(topic, error)) => Ok(Some(Event::Unopened { topic, error })),
            None => taken_up.map(|()| None),
        }
    }

    /// Takes up what has changed without telling, until nothing changes any more: what is given up may have the group
    /// grant something else.
    fn settle(&mut self) -> Result<()> {
        loop {
            self.take_up()?;
            if self.changes.is_empty() {
                return Ok(());
            }
            // Those that are revoked go to others here. What was lent from them is with the caller no more.
            self.changes.clear();
        }
    }

    /// Comes up to date with the registry and the group. Ends the loan of what was fetched last.
    fn take_up(&mut self) -> Result<()> {
        self.fetcher.take_back();
        self.permit.check()?;
        if let Some(registry) = &self.registry
            && self.subscription.refresh(registry)?
        {
            let gone = self.drop_gone();
            match &self.joined {
                Some(joined) => {
                    let told = joined.member().subscribe(self.subscription.ids());
                    // Only since it was told does the group want them back.
                    joined.member().release(&gone);
                    self.subscribed(told)?;
                }
                None => self.read_all(),
            }
        }
        let unopened = self.subscription.take_untold().into_iter();
        self.changes.extend(unopened.map(|(topic, error)| Change::Unopened(topic, error)));
        self.subscription.check_left()?;
        self.listen_to_group()?;
        self.place_granted()
    }

    /// A changed subscription was told to the group; who was evicted meanwhile finds out when it listens next.
    fn subscribed(&self, told: Result<()>) -> Result<()> {
        match told {
            Err(Error::Evicted { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reads no more of topics that are gone; what this consumer had of them.
    fn drop_gone(&mut self) -> Vec<TopicIdPartition> {
        let subscription = &self.subscription;
        let mut gone: Vec<_> = self.granted.extract_if(.., |(topic, _)| subscription.topic(*topic).is_none()).collect();
        let left = self.fetcher.unassign(|topic, _| subscription.topic(topic).is_none());
        if !left.is_empty() {
            self.changes.push_back(Change::Lost(left.iter().map(|left| left.partition.name().clone()).collect()));
        }
        gone.extend(left.iter().map(Done::place));
        gone
    }

    /// Without a group: every partition that is not read yet.
    fn read_all(&mut self) {
        let read = self.fetcher.places();
        for topic in self.subscription.topics() {
            let places = (0..topic.partition_count()).map(|partition| (topic.id(), partition));
            self.granted.extend(places.filter(|place| !read.contains(place)));
        }
    }

    /// Hears what the group wants, and joins it anew after an eviction.
    fn listen_to_group(&mut self) -> Result<()> {
        let Some(joined) = &mut self.joined else { return Ok(()) };
        let seen = joined.member().version();
        let Heartbeat { generation, assigned, revoke } = match joined.member().sync() {
            Ok(heartbeat) => heartbeat,
            Err(Error::Evicted { may_rejoin: true, .. }) => return self.rejoin(),
            Err(error) => return Err(error),
        };
        (joined.generation, joined.seen) = (generation, seen);
        self.granted.extend(assigned);
        // As they were named, and not by identities, which are drawn.
        self.granted.sort_by_key(|(topic, partition)| (self.subscription.rank(*topic), *partition));
        if revoke.is_empty() {
            return Ok(());
        }
        let revoke: BTreeSet<TopicIdPartition> = revoke.into_iter().collect();
        let (never_read, granted) = std::mem::take(&mut self.granted).into_iter().partition(|at| revoke.contains(at));
        self.granted = granted;
        joined.member().release(&Vec::from_iter::<Vec<TopicIdPartition>>(never_read));
        // Those that are in neither are with a `Revoked` that was told already.
        let left = self.fetcher.unassign(|topic, partition| revoke.contains(&(topic, partition)));
        if !left.is_empty() {
            self.changes.push_back(Change::Revoked(Revoked::new(joined.committer.clone(), left)));
        }
        Ok(())
    }

    /// Everything it had is another's by now.
    fn rejoin(&mut self) -> Result<()> {
        let left = self.fetcher.unassign(|_, _| true);
        self.granted.clear();
        let mut lost: BTreeSet<TopicPartition> = left.iter().map(|left| left.partition.name().clone()).collect();
        // What was not told yet is told as it is now: one that came and is gone again never came.
        for change in std::mem::take(&mut self.changes) {
            match change {
                Change::Assigned(partitions) => {
                    lost.retain(|lost| partitions.iter().all(|(partition, _)| partition != lost));
                }
                Change::Revoked(revoked) => lost.extend(revoked.positions().map(|(partition, _)| partition.clone())),
                Change::Lost(partitions) => lost.extend(partitions),
                unopened @ Change::Unopened(..) => self.changes.push_back(unopened),
            }
        }
        if !lost.is_empty() {
            self.changes.push_back(Change::Lost(lost.into_iter().collect()));
        }
        let joined = self.joined.as_mut().expect("only a member is evicted");
        let spec = joined.spec.join(self.subscription.ids());
        joined.committer.member = joined.groups.rejoin(joined.member(), spec)?;
        self.listen_to_group()
    }

    /// Gives what is to be read a position, in order. What cannot be given one now is tried again at the next poll.
    fn place_granted(&mut self) -> Result<()> {
        let mut assigned = Vec::new();
        let mut placed = Ok(());
        let resume_points = OnceCell::new();
        for place in std::mem::take(&mut self.granted) {
            match self.subscription.topic(place.0).cloned() {
                _ if placed.is_err() => self.granted.push(place),
                Some(topic) => match self.assign(&topic, place, &resume_points) {
                    Ok(named) => assigned.push(named),
                    Err(error) => {
                        self.granted.push(place);
                        placed = Err(error);
                    }
                },
                // It was deleted meanwhile.
                None => self.joined.iter().for_each(|joined| joined.member().release(&[place])),
            }
        }
        if !assigned.is_empty() {
            self.changes.push_back(Change::Assigned(assigned));
        }
        placed
    }

    fn assign(
        &mut self,
        topic: &Topic,
        place: TopicIdPartition,
        resume_points: &OnceCell<ResumePoints>,
    ) -> Result<(TopicPartition, Offset)> {
        let partition = topic.partition(place.1)?;
        let log = partition.log();
        let start = || match self.start {
            // Whether the log has it shows at the first fetch: there a `seek` can answer it.
            Start::Offset(offset) => Ok(offset),
            // All that is in there has come since.
            Start::Latest if self.subscription.is_younger(place) => Ok(log.start()),
            start => self.fetcher.offset_of(partition, start),
        };
        let position = match &self.joined {
            None => start()?,
            Some(joined) => match (joined.member().committed(place), self.start) {
                (Some(committed), _) => committed,
                // Where nobody can begin, the group has not begun.
                (None, Start::Offset(offset)) if log.check_offset(offset).is_err() => offset,
                (None, _) => {
                    let begin = || {
                        let resume = resume_points.get_or_init(|| joined.resume_points()).of(place);
                        joined.begin_at(topic, place, (self.start, start()?), resume)
                    };
                    let begun = joined.member().begin(place, begin)?;
                    let deleted = partition.transactions().skip_released(begun)..log.start();
                    joined.report_skip(topic, place, deleted, "they were deleted before the group read them");
                    begun.max(log.start())
                }
            },
        };
        let named = (partition.name().clone(), position);
        match self.joined.is_some() && self.start != Start::Offset(position) {
            true => self.fetcher.resume(topic, place.1, position)?,
            false => self.fetcher.assign(topic, place.1, position)?,
        }
        Ok(named)
    }

    /// Waits for something to do. Whether there may be something, before the deadline.
    fn wait(&self, deadline: Deadline) -> bool {
        let waits = self.joined.as_ref().map(|joined| joined.member().wait());
        let partitions = self.fetcher.news();
        let news: Vec<&Notify> = self.news(&partitions).collect();
        let group = self.joined.as_ref().map_or_else(Deadline::never, |joined| joined.member().deadline());
        let quota = self.fetcher.throttled().map_or_else(Deadline::never, |(_, left)| Deadline::after(left));
        let has_news =
            wait_any(&news, deadline.earlier(group).earlier(quota), || self.has_news().then_some(())).is_some();
        drop(waits);
        has_news || deadline.left().is_some()
    }

    async fn wait_async(&self) {
        let _waits = self.joined.as_ref().map(|joined| joined.member().wait());
        if let Some(joined) = &self.joined {
            joined.member().set_timer();
        }
        if let Some((limiter, left)) = self.fetcher.throttled() {
            self.fetcher.wake_after(left, limiter);
        }
        let partitions = self.fetcher.news();
        let mut waiting: Vec<_> = self.news(&partitions).map(Waiting::new).collect();
        poll_fn(|cx| {
            arm_all(&mut waiting, cx.waker());
            if self.has_news() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Whatever may have something to do for this consumer.
    fn news<'a>(
        &'a self,
        partitions: &'a [Arc<crate::broker::partition::Partition>],
    ) -> impl Iterator<Item = &'a Notify> {
        let visibility = self.fetcher.visibility();
        let group = self.joined.iter().map(|joined| joined.member().news());
        let registry = self.registry.iter().map(|registry| registry.changed());
        let quota = self.fetcher.throttled().into_iter().map(|(limiter, _)| limiter.news());
        partitions.iter().map(move |partition| partition.news(visibility)).chain(group).chain(registry).chain(quota)
    }

    fn has_news(&self) -> bool {
        self.fetcher.has_news() || self.has_changes()
    }

    /// Whether the group or the registry has news.
    fn has_changes(&self) -> bool {
        self.joined.as_ref().is_some_and(|joined| joined.member().version() != joined.seen)
            || self
                .registry
                .as_ref()
                .is_some_and(|registry| self.subscription.is_behind(registry) || registry.home().check_open().is_err())
    }

    /// Has the next poll begin at `offset` in a partition. Nothing is committed by that.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if the log does not have it; [`Error::NotAssigned`] if this consumer does not read
    /// that partition.
    pub fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.fetcher.seek(partition, offset)
    }

    /// Has the next poll begin at the first record of `time` or later, behind the last one where there is none.
    /// Returns that offset. Nothing is committed by that.
    ///
    /// # Errors
    /// [`Error::NotAssigned`]; [`Error::Damaged`] or [`Error::Io`] if the log cannot be searched.
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset> {
        self.fetcher.seek_to(partition, Start::Timestamp(time))
    }

    /// Has the next poll begin where `start` is now. Returns that offset. Nothing is committed by that.
    ///
    /// # Errors
    /// As [`seek`](Self::seek) and [`seek_to_time`](Self::seek_to_time).
    pub fn seek_to(&mut self, partition: &TopicPartition, start: Start) -> Result<Offset> {
        self.fetcher.seek_to(partition, start)
    }

    /// Leaves a partition out of the following polls. It stays this consumer's, and keeps its position. A partition
    /// that goes and comes back is no longer paused.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn pause(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.pause(partition, true)
    }

    /// Reads a partition again that was paused; fine if it was not.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn resume(&mut self, partition: &TopicPartition) -> Result<()> {
        self.fetcher.pause(partition, false)
    }

    /// The partitions that are paused.
    pub fn paused(&self) -> Vec<TopicPartition> {
        self.fetcher.paused()
    }

    /// The next offset to be lent from a partition; `None` if this consumer does not read it.
    pub fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.fetcher.position(partition)
    }

    /// The partitions that are read, with their positions.
    pub fn positions(&self) -> Vec<(TopicPartition, Offset)> {
        self.fetcher.positions()
    }

    /// What the group has committed for a partition: where the next consumer will begin.
    pub fn committed(&self, partition: &TopicPartition) -> Option<Offset> {
        let topic = self.fetcher.topic_of(partition)?;
        self.joined.as_ref()?.member().committed((topic, partition.partition))
    }

    /// Commits that everything before these offsets is done with, for work that ends in another order than it is
    /// polled. Committing an earlier offset than the group has committed takes it back there.
    ///
    /// # Errors
    /// [`Error::NoGroup`]; [`Error::NotAssigned`] for a partition that this consumer does not read,
    /// [`Error::CommitAhead`] for an offset behind its position, [`Error::OffsetOutOfRange`] for one that the log no
    /// longer has: nothing was committed then. Otherwise as [`Batch::commit`].
    pub fn commit_offsets(&self, offsets: impl IntoIterator<Item = (TopicPartition, Offset)>) -> Result<()> {
        let (committer, done) = self.done(offsets)?;
        committer.commit(&done)
    }

    /// As [`commit_offsets`](Self::commit_offsets), for tasks. Cancelling it may leave the commit noted or not.
    ///
    /// # Errors
    /// As [`commit_offsets`](Self::commit_offsets).
    pub async fn commit_offsets_async(
        &self,
        offsets: impl IntoIterator<Item = (TopicPartition, Offset)>,
    ) -> Result<()> {
        let (committer, done) = self.done(offsets)?;
        committer.commit_async(&done).await
    }

    fn done(&self, offsets: impl IntoIterator<Item = (TopicPartition, Offset)>) -> Result<(&Committer, Vec<Done>)> {
        let joined = self.joined.as_ref().ok_or(Error::NoGroup)?;
        let done: Result<_> = offsets.into_iter().map(|(name, offset)| self.fetcher.done(&name, offset)).collect();
        Ok((&joined.committer, done?))
    }

    /// How many records lie between the positions and the ends of the logs.
    ///
    /// Transaction markers do not count. With [`IsolationLevel::ReadCommitted`] neither do aborted records, nor those from
    /// the last stable offset on. To find them, each call reads up to 16 MiB more of a partition that has transactions.
    pub fn lag(&self) -> u64 {
        self.fetcher.lag()
    }

    /// The same for one partition; `None` if this consumer does not read it.
    pub fn partition_lag(&self, partition: &TopicPartition) -> Option<u64> {
        self.fetcher.partition_lag(partition)
    }

    /// How old the next record is that this consumer will be lent from a partition, by its timestamp and the broker's
    /// clock; `None` where there is none. A record from the future is of age zero. Reads a record.
    ///
    /// # Errors
    /// [`Error::NotAssigned`], and as [`poll`](Self::poll).
    pub fn oldest_unread_age(&self, partition: &TopicPartition) -> Result<Option<Duration>> {
        self.fetcher.age_of_next(partition)
    }

    /// Topics that fit a pattern or rule of this consumer's and cannot be opened, and why, as of its last poll. The
    /// others are read, and these are tried again every 10 s. [`poll_event`](Self::poll_event) tells of each once.
    pub fn unopened(&self) -> impl Iterator<Item = (&TopicName, &Error)> {
        self.subscription.unopened()
    }

    /// The group's name; `None` without one.
    pub fn group(&self) -> Option<&str> {
        self.joined.as_ref().map(|joined| joined.member().group())
    }

    /// This consumer's name in its group, given anew when it joins; `None` without a group.
    #[doc(alias = "member.id")]
    pub fn member_id(&self) -> Option<String> {
        self.joined.as_ref().map(|joined| joined.member().id().to_string())
    }

    /// How often the group has shared out its partitions anew, as of this consumer's last poll; `None` without a group.
    /// Counts from 1 for as long as the group has members in this process; in a cluster from a higher number on when
    /// another node begins to coordinate.
    pub fn generation(&self) -> Option<u32> {
        self.joined.as_ref().map(|joined| joined.generation)
    }

    /// Commits what is on loan.
    fn committer(&self) -> Result<(&Committer, Vec<Done>)> {
        let joined = self.joined.as_ref().ok_or(Error::NoGroup)?;
        Ok((&joined.committer, self.fetcher.lent()))
    }
}

impl Drop for Consumer {
    /// The member leaves with its last handle; what others hold as `Revoked` stays until they are done with it.
    fn drop(&mut self) {
        self.changes.clear();
        if let Some(joined) = &self.joined
            && Arc::strong_count(joined.member()) > 1
        {
            // A member that was evicted has nothing to give.
            let _ = joined.member().subscribe(BTreeSet::new());
            let places: Vec<_> = self.fetcher.places().into_iter().chain(self.granted.iter().copied()).collect();
            joined.member().release(&places);
        }
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("group", &self.group())
            .field("positions", &self.positions())
            .finish_non_exhaustive()
    }
}
