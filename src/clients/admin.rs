//! Groups seen from outside: who they are, how far they have come, and setting them to another place.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::offsets::{Commit, Committed, Note};
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::state_machine::{self, GroupState};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::topic::handle::Topic;
use crate::clients::queue::builder::table_if_any;
use crate::common::config::Want;
use crate::common::config::{Assignor, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::{
    LeaderEpoch, Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition, check_name,
};
use crate::log::Log;
use crate::log::isolation::index::Counted;

/// A group as [`Broker::groups`] lists it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupListing {
    /// The group's name.
    pub group: String,
    /// Whether anybody reads for it.
    pub state: GroupState,
    /// How many do.
    pub members: usize,
}

/// A group as [`GroupHandle::describe`] tells of it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The group's name.
    pub group: String,
    /// Whether anybody reads for it.
    pub state: GroupState,
    /// How often its partitions were shared out since somebody began to read for it; 0 where nobody does.
    pub generation: u32,
    /// How they are shared out; `None` where nobody reads.
    pub assignor: Option<Assignor>,
    /// Who reads for it. Those who take from a queue are not listed.
    pub members: Vec<GroupMember>,
    /// How far it has come, by topic and partition.
    pub offsets: Vec<GroupOffset>,
}

impl GroupDescription {
    /// How many records lie between what is committed and the ends of the logs.
    pub fn lag(&self) -> u64 {
        self.offsets.iter().map(GroupOffset::lag).sum()
    }
}

/// A consumer that reads for a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMember {
    /// What it is called within the group.
    pub id: String,
    /// Its static name, if it was given one.
    #[doc(alias = "group.instance.id")]
    pub instance: Option<String>,
    /// The partitions that are its own now.
    pub partitions: Vec<TopicPartition>,
    /// How long ago it polled, no time while it waits in a poll; `None` for a static member whose place is kept while
    /// it is away.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub idle: Option<Duration>,
}

/// What a group has committed for one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The next offset that the group has not done with.
    pub offset: Offset,
    /// The epoch of the leader that it was read from, where that was said.
    pub leader_epoch: Option<LeaderEpoch>,
    /// What was noted with it; mostly nothing.
    pub metadata: String,
    /// When it was committed; never before an earlier commit, also where the clock was set back.
    pub committed_at: Timestamp,
    /// What the log holds now. It may begin behind `offset`, where retention has taken what the group had not read.
    pub log: Range<Offset>,
    /// Markers and aborted records from `offset` on.
    unreadable: u64,
}

impl GroupOffset {
    /// How many records lie between what is committed and the end of the log, without transaction markers and aborted
    /// records.
    pub fn lag(&self) -> u64 {
        self.log.end.saturating_sub(self.offset).saturating_sub(self.unreadable)
    }
}

/// A group, to be looked at and to be set to another place: see [`Broker::group`].
#[derive(Clone)]
pub struct GroupHandle {
    broker: Broker,
    name: String,
}

impl Broker {
    /// All groups that somebody reads for, or that have committed something for a topic that is there, by name. A queue
    /// is a group with one member, whoever takes from it. Looks at every committed offset. Those that the caller may not
    /// `Describe` are left out.
    ///
    /// ```
    /// # use headwater::{Broker, GroupState, Record, Start};
    /// # use std::time::Duration;
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").create()?;
    /// # orders.producer()?.send(Record::new(b"paid 19.90"))?;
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
    /// [`Error::Closed`], and why the committed offsets cannot be read. In a cluster [`Error::Timeout`] where nobody can say
    /// who the members are: that is asked of the node that coordinates them.
    #[doc(alias = "listGroups")]
    pub fn groups(&self) -> Result<Vec<GroupListing>> {
        self.registry().home().check_open()?;
        let Findings::Listed(mut listed) = self.inquire(Inquiry::List)? else { return Err(strange()) };
        if !self.caller().may(Operation::Describe, &Resource::CLUSTER) {
            listed.retain(|group, _| self.caller().may(Operation::Describe, &Resource::group(group.as_str())));
        }
        let listing = |(group, (state, members))| GroupListing { group, state, members };
        Ok(listed.into_iter().map(listing).collect())
    }

    /// Has whoever coordinates the groups look into something: this host, or another.
    fn inquire(&self, inquiry: Inquiry) -> Result<Findings> {
        self.registry().home().check_keeps()?;
        match self.look_into(&inquiry) {
            Err(Error::NotCoordinator { .. }) if self.registry().home().replication.get().is_some() => {
                self.all_groups().ask(inquiry)
            }
            found => found,
        }
    }

    /// Does what somebody wants who looks after groups. Whether they may was asked where they are.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if another host coordinates them; those of the handle's methods.
    pub(crate) fn look_into(&self, inquiry: &Inquiry) -> Result<Findings> {
        let groups = self.all_groups();
        groups.check_coordinates()?;
        Ok(match inquiry {
            Inquiry::List => Findings::Listed(self.list_groups()?),
            Inquiry::Describe(group) => Findings::Described {
                live: groups.live(group).map(|live| live.describe()).filter(|live| !live.members.is_empty()),
                now: self.registry().home().clock.uptime(),
                is_taken: groups.taken().contains(group),
            },
            Inquiry::Forget { group, places } => Findings::Forgotten(self.forget_offsets(group, places.as_deref())?),
            Inquiry::Set { group, commits, metadata } => {
                let offsets = groups.offsets()?;
                let note = |commit: &Commit| Note { metadata, ..Note::from(*commit) };
                let notes: Vec<Note<'_>> = commits.iter().map(note).collect();
                let end = groups.while_empty(group, || offsets.note(group, &notes))?;
                offsets.keep_short();
                offsets.journal().sync_to(end)?;
                Findings::Set
            }
        })
    }

    fn list_groups(&self) -> Result<BTreeMap<String, (GroupState, usize)>> {
        let mut listed = BTreeMap::new();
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
        listed.extend(self.all_groups().taken().into_iter().map(|group| (group, (GroupState::Stable, 1))));
        Ok(listed)
    }

    /// Takes out what is committed for these partitions, or for all. How many offsets that were, once it is on the disk.
    fn forget_offsets(&self, group: &str, places: Option<&[TopicIdPartition]>) -> Result<usize> {
        let groups = self.all_groups();
        let Some(offsets) = groups.offsets_if_any()? else { return Ok(0) };
        let committed = offsets.of_group(group).into_iter().map(|(topic, partition, _)| (topic, partition));
        let is_meant = |place: &TopicIdPartition| places.is_none_or(|places| places.contains(place));
        let meant: Vec<_> = committed.filter(is_meant).collect();
        let removed = groups.while_empty(group, || match places {
            None => offsets.remove_group(group),
            Some(places) => offsets.remove(group, places),
        })?;
        offsets.keep_short();
        offsets.journal().sync_to(removed.end)?;
        if places.is_none() {
            groups.delete_stored(group)?;
        }
        // Only now: what a queue has done is not to be forgotten while a power cut may bring its offsets back.
        if let Some(queues) = table_if_any(self, group)? {
            let end = groups.while_empty(group, || queues.begin_anew(group, &meant))?;
            queues.journal().sync_to(end)?;
        }
        Ok(removed.offsets)
    }

    /// A group by its name, whether or not there is one yet.
    pub fn group(&self, name: &str) -> GroupHandle {
        GroupHandle { broker: self.clone(), name: name.into() }
    }
}

/// A node of another release has answered.
fn strange() -> Error {
    Error::Unsupported { what: "the node that coordinates the groups answers something else than it was asked".into() }
}

/// Where a group is set to in one partition.
struct Target {
    commit: Commit,
    partition: TopicPartition,
    log: Arc<Log>,
}

impl GroupHandle {
    /// The group's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Who reads for the group, and how far it has come. Topics that were deleted, or that the caller may not `Describe`,
    /// are left out; the others are opened.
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
    /// [`Error::UnknownGroup`] if nobody reads for it and nothing is committed; [`Error::Denied`], [`Error::Closed`],
    /// [`Error::Timeout`] as for [`Broker::groups`], and why offsets or topics cannot be read.
    pub fn describe(&self) -> Result<GroupDescription> {
        let offsets = self.offsets()?;
        let found = self.broker.inquire(Inquiry::Describe(self.name.clone()))?;
        let Findings::Described { live, now, is_taken } = found else { return Err(strange()) };
        if live.is_none() && !is_taken && offsets.is_empty() {
            return Err(self.unknown());
        }
        let (group, names) = (self.name.clone(), self.topic_names());
        let Some(live) = live else {
            let state = if is_taken { GroupState::Stable } else { GroupState::Empty };
            let (generation, assignor) = (0, None);
            return Ok(GroupDescription { group, state, generation, assignor, members: Vec::new(), offsets });
        };
        let state_machine::GroupDescription { state, generation, assignor, members } = live;
        let members = members.iter().map(|member| GroupMember::new(member, &names, now)).collect();
        Ok(GroupDescription { group, state, generation, assignor, members, offsets })
    }

    /// What the group has committed, by topic and partition; nothing for a group that is not known. Topics are left out
    /// as by [`describe`](Self::describe).
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::Closed`], and why offsets or topics cannot be read.
    #[doc(alias = "listConsumerGroupOffsets")]
    pub fn offsets(&self) -> Result<Vec<GroupOffset>> {
        self.check(Operation::Describe)?;
        let Some(offsets) = self.broker.all_groups().offsets_to_look_at()? else { return Ok(Vec::new()) };
        let names = self.topic_names();
        let mut open: BTreeMap<TopicId, Option<Topic>> = BTreeMap::new();
        let mut found = Vec::new();
        for (id, partition, committed) in offsets.of_group(&self.name) {
            let topic = match open.get(&id) {
                Some(topic) => topic,
                None => open.entry(id).or_insert(self.open(id, &names)?),
            };
            if let Some(topic) = topic {
                found.push(GroupOffset::new(topic, partition, committed)?);
            }
        }
        found.sort_by(|a, b| a.partition.cmp(&b.partition));
        Ok(found)
    }

    /// Forgets the group: whoever reads for it next begins where it is told to, and a queue with all jobs there are.
    /// Waits until that is on the disk.
    ///
    /// # Errors
    /// [`Error::GroupNotEmpty`] while anybody reads for it; [`Error::UnknownGroup`] if nothing is committed;
    /// [`Error::Denied`], [`Error::Closed`], and why it cannot be noted: the group is then as it was.
    #[doc(alias = "deleteConsumerGroups")]
    pub fn delete(&self) -> Result<()> {
        let removed = self.remove(None)?;
        if removed > 0 { Ok(()) } else { Err(self.unknown()) }
    }

    /// Evicts the Kafka clients that were members when the broker last stopped, if this broker has no port to which they
    /// could return. Otherwise they keep their partitions for a session timeout after each start, and a short-lived tool
    /// would never get any. Does nothing in a cluster.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::Closed`], and the errors of storing the eviction.
    pub fn evict_unreachable_members(&self) -> Result<()> {
        self.check(Operation::Read)?;
        self.broker.all_groups().offsets_if_any()?;
        self.broker.all_groups().evict_unreachable_clients(self.name.as_str())
    }

    /// Forgets how far the group has come in some partitions; for how many of them it had committed. Waits until that is
    /// on the disk.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`] and [`Error::UnknownPartition`], with nothing changed; and as [`delete`](Self::delete),
    /// but for [`Error::UnknownGroup`].
    #[doc(alias = "deleteConsumerGroupOffsets")]
    pub fn delete_offsets(&self, partitions: &[TopicPartition]) -> Result<usize> {
        self.check(Operation::Delete)?;
        let places: Vec<TopicIdPartition> = partitions.iter().map(|place| self.place(place)).collect::<Result<_>>()?;
        self.remove(Some(&places))
    }

    /// Sets the group to another place in all partitions of some topics, whether or not it has committed there before,
    /// and waits until that is on the disk. Says where that is.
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
    /// [`Error::GroupNotEmpty`] while anybody reads for the group; [`Error::UnknownTopic`];
    /// [`Error::OffsetOutOfRange`] for an offset that one of the logs does not have; [`Error::Denied`] to whoever may not
    /// `Read` topics and group; [`Error::InvalidName`], [`Error::Closed`]. Nothing has changed then. Otherwise why it cannot be noted: the group is where it was, or, if
    /// only the sync failed, may be.
    #[doc(alias = "resetOffsets")]
    pub fn reset<I: IntoIterator<Item: AsRef<str>>>(
        &self,
        to: Start,
        topics: I,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        self.check(Operation::Read)?;
        let mut targets = Vec::new();
        for name in topics {
            let topic = self.topic(&TopicName::new_for_users(name.as_ref())?)?;
            for partition in 0..topic.config().partitions {
                let log = topic.partition(partition)?.log();
                let offset = log.offset_of(to, Visibility::Committed)?;
                targets.push(Target::new(&topic, partition, offset)?);
            }
        }
        self.set(&targets, "")?;
        Ok(targets.into_iter().map(|target| (target.partition, target.commit.offset)).collect())
    }

    /// Sets the group to these offsets, with a note for whoever [describes](Self::describe) it, of at most 4096 bytes.
    /// Waits until that is on the disk. Partitions that are not named stay as they are.
    ///
    /// # Errors
    /// As [`reset`](Self::reset), and [`Error::InvalidConfig`] for a note that is too long.
    #[doc(alias = "alterConsumerGroupOffsets")]
    pub fn set_offsets(&self, offsets: &[(TopicPartition, Offset)], note: &str) -> Result<()> {
        self.check(Operation::Read)?;
        let target = |(partition, offset): &(TopicPartition, Offset)| {
            Target::new(&self.topic(&partition.topic)?, partition.partition, *offset)
        };
        let targets: Vec<_> = offsets.iter().map(target).collect::<Result<_>>()?;
        self.set(&targets, note)
    }

    /// After the ends of logs were lost: has the group go on there where it was further, and a queue forget what it has done
    /// beyond its commits. New records come to those offsets, and would be passed over.
    ///
    /// # Errors
    /// As [`set_offsets`](Self::set_offsets).
    pub(crate) fn rewind_to_ends(&self) -> Result<()> {
        let offsets = self.offsets()?;
        if let Some(queues) = table_if_any(&self.broker, &self.name)? {
            let places: Vec<_> = offsets.iter().map(|at| self.place(&at.partition)).collect::<Result<_>>()?;
            queues.journal().sync_to(queues.begin_anew(&self.name, &places)?)?;
        }
        for at in offsets.into_iter().filter(|at| at.offset > at.log.end) {
            // Whatever its name: Kafka's clients call their groups as they like.
            let (topic, partition) = self.place(&at.partition)?;
            let commits = vec![Commit { topic, partition, offset: at.log.end }];
            self.broker.inquire(Inquiry::Set { group: self.name.clone(), commits, metadata: at.metadata })?;
        }
        Ok(())
    }

    fn set(&self, targets: &[Target], metadata: &str) -> Result<()> {
        check_name("group name", &self.name)?;
        // An offset is never safer than the records it speaks of.
        for target in targets {
            target.log.sync_to(target.commit.offset)?;
        }
        let commits = targets.iter().map(|target| target.commit).collect();
        self.broker.inquire(Inquiry::Set { group: self.name.clone(), commits, metadata: metadata.into() }).map(drop)
    }

    /// Takes out what is committed for these partitions, or for all. How many offsets that were, once it is on the disk.
    fn remove(&self, places: Option<&[TopicIdPartition]>) -> Result<usize> {
        self.check(Operation::Delete)?;
        let places = places.map(<[_]>::to_vec);
        let found = self.broker.inquire(Inquiry::Forget { group: self.name.clone(), places })?;
        if let Findings::Forgotten(offsets) = found { Ok(offsets) } else { Err(strange()) }
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Refuses what the caller may not do with the group, and everything once the broker was closed.
    fn check(&self, operation: Operation) -> Result<()> {
        self.broker.caller().check(operation, &Resource::group(self.name.as_str()))?;
        self.broker.registry().home().check_open()
    }

    /// A topic that the caller reads.
    fn topic(&self, name: &TopicName) -> Result<Topic> {
        self.broker.caller().check(Operation::Read, &Resource::topic(name.as_str()))?;
        self.broker.registry().topic(name, Want::Open, &TopicConfig::default())
    }

    fn place(&self, partition: &TopicPartition) -> Result<TopicIdPartition> {
        let topic = self.topic(&partition.topic)?;
        topic.partition(partition.partition)?;
        Ok((topic.id(), partition.partition))
    }

    /// Opens a topic by its identity; `None` if it was deleted, or has no name here.
    fn open(&self, id: TopicId, names: &BTreeMap<TopicId, TopicName>) -> Result<Option<Topic>> {
        let Some(name) = names.get(&id) else { return Ok(None) };
        match self.broker.registry().topic(name, Want::Open, &TopicConfig::default()) {
            // Deleted meanwhile, and perhaps made anew under that name.
            Err(Error::UnknownTopic { .. }) => Ok(None),
            opened => Ok(Some(opened?).filter(|topic| topic.id() == id)),
        }
    }

    /// The topics that the caller may know of.
    fn topic_names(&self) -> BTreeMap<TopicId, TopicName> {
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
    /// # Errors
    /// [`Error::UnknownPartition`], [`Error::OffsetOutOfRange`].
    fn new(topic: &Topic, partition: PartitionId, offset: Offset) -> Result<Self> {
        let open = topic.partition(partition)?;
        let (name, log) = (open.name().clone(), Arc::clone(open.log()));
        let (first, end) = (log.start(), log.offset_of(Start::Latest, Visibility::Committed)?);
        if !(first..=end.max(first)).contains(&offset) {
            return Err(Error::OffsetOutOfRange { partition: name, offset, first, end });
        }
        Ok(Self { commit: Commit { topic: topic.id(), partition, offset }, partition: name, log })
    }
}

impl GroupOffset {
    fn new(topic: &Topic, partition: PartitionId, committed: Committed) -> Result<Self> {
        let partition = topic.partition(partition)?;
        let log = partition.log();
        let start = log.start();
        let Committed { offset, leader_epoch, metadata, committed_at } = committed;
        let end = log.visible_end(Visibility::Committed).max(start);
        let lag = partition.transactions().lag(log, offset..end, Counted::NotAborted);
        Ok(Self {
            partition: partition.name().clone(),
            offset,
            leader_epoch,
            metadata,
            committed_at,
            log: start..end,
            unreadable: end.saturating_sub(offset) - lag,
        })
    }
}

impl GroupMember {
    pub(crate) fn new(
        member: &state_machine::MemberDescription,
        names: &BTreeMap<TopicId, TopicName>,
        now: Duration,
    ) -> Self {
        let named = |(topic, partition): &TopicIdPartition| {
            Some(TopicPartition { topic: names.get(topic)?.clone(), partition: *partition })
        };
        let partitions: BTreeSet<TopicPartition> = member.owned.iter().filter_map(named).collect();
        Self {
            id: member.id.to_string(),
            instance: member.instance.clone(),
            partitions: partitions.into_iter().collect(),
            idle: member.last_poll.map(|last| now.saturating_sub(last)),
        }
    }
}
