//! Authorizes an operator's commands, and runs them on a broker in this process.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admin::job_log::JobLog;
use crate::admin::outage;
use crate::admin::queues::backlog::{StoredQueue, commits_of_queues};
use crate::admin::queues::messages::{JobStatus, NO_QUORUM, NOT_CAUGHT_UP, QueueCommand, QueueOwner, QueueReply};
use crate::admin::queues::peek::{activity, catch_up, mark_unless_current, shards_of};
use crate::admin::queues::state::{StateHandle, state_shard};
use crate::admin::queues::view::{JobSource, QueueTopics, QueueView, describe_without_state};
use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::state_store::table::Table as _;
use crate::broker::topic::knowledge::Freshness;
use crate::common::config::{OnThrottle, Start};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{QUEUE_TOPIC, Timestamp, TopicId, TopicName, TopicPartition};
use crate::queue::access::Access;
use crate::queue::builder::QueueRegistry;
use crate::queue::catch_up::Control;
use crate::queue::control::Redrive;
use crate::queue::job_info::{JobAction, JobFilter, JobInfo, JobKey, Steering};
use crate::queue::partition::run::Holder;
use crate::queue::partition::state::Rules;
use crate::queue::store::worker_settings::queues_with_settings;

/// Returns the names of the queues and share groups that the caller may `Describe`, sorted.
///
/// # Errors
/// [`Error::Timeout`] on a node that knows of none and reaches no quorum. [`Error::Closed`], or any error from reading the
/// committed offsets or the queues' state.
pub(crate) fn list(broker: &Broker) -> Result<Vec<String>> {
    let names = known_names(broker)?;
    if !names.is_empty() || !broker.registry().context().knowledge.is_of_node() {
        return Ok(names);
    }
    outage::confirm_absence(broker, [ShardKey::METADATA])?;
    known_names(broker)
}

fn known_names(broker: &Broker) -> Result<Vec<String>> {
    let (groups, registry) = (broker.all_groups(), broker.registry());
    registry.context().check_open()?;
    broker.role().refresh_topics(None)?;
    let mut names: SortedSet<String> =
        groups.share_groups.store()?.table().entries().into_iter().map(|it| it.0).collect();
    let committed = groups.offsets_for_view()?.map(|offsets| commits_of_queues(&offsets));
    names.extend(committed.unwrap_or_default().into_keys().map(|group| group.to_string()));
    // A queue whose offsets were reset or have expired still has the settings of its workers.
    for topic in registry.names() {
        let Some(suffix) = topic.as_str().strip_prefix(QUEUE_TOPIC) else { continue };
        let queue = suffix.strip_prefix('.').unwrap_or(suffix);
        if !names.contains(queue) {
            match StateHandle::if_reachable(broker, queue) {
                Ok(state) => state.read(|state| names.extend(queues_with_settings(state))),
                // The queue's shard is down. Its description says so.
                Err(Error::Timeout { .. }) if !queue.is_empty() => _ = names.insert(queue.into()),
                Err(error) => return Err(error),
            }
        }
    }
    names.retain(|name| broker.caller().may(Operation::Describe, &Resource::group(name.as_str())));
    Ok(names.into_iter().collect())
}

/// Returns whether `broker` is a node that would wait in vain for its coordinator. Blocks during an election.
pub(crate) fn lacks_quorum(broker: &Broker) -> bool {
    // A node that is still catching up after the wait has a quorum.
    let _ = broker.registry().context().knowledge.wait_for(ShardKey::METADATA, Freshness::Unknown);
    broker.role().is_cut_off()
}

/// Returns whether a queue is open on some node, or the coordinator cannot say.
pub(crate) fn may_be_open(broker: &Broker, queue: &str) -> bool {
    if lacks_quorum(broker) {
        return true;
    }
    let described = broker.send_group_admin(GroupAdminRequest::Describe(queue.into()));
    !matches!(described, Ok(GroupAdminResponse::Described { is_reserved: false, .. }))
}

/// Does [`may_be_open`] for a [view](outage).
pub(crate) fn may_be_open_now(broker: &Broker, queue: &str) -> bool {
    let described = outage::ask_coordinator(broker, GroupAdminRequest::Describe(queue.into()));
    !matches!(described, Some(GroupAdminResponse::Described { is_reserved: false, .. }))
}

/// Finds the broker that has `queue` open. A node without a quorum knows only whether it has the queue open itself.
///
/// # Errors
/// [`Error::Denied`] without `Describe` on the queue's group, and [`Error::Closed`].
pub(crate) fn owner(broker: &Broker, queue: &str) -> Result<QueueOwner> {
    Access::Describe.check(broker.caller(), queue, &[], &[])?;
    broker.registry().context().check_open()?;
    let is_open_here = broker.extension(QueueRegistry::default).find(queue).is_some();
    Ok(match outage::peers(broker) {
        Some(peers) if is_open_here => QueueOwner::Node(peers.node_name()),
        Some(peers) if may_be_open_now(broker, queue) => {
            peers.locate_queue(queue).map_or(QueueOwner::Unknown, QueueOwner::Node)
        }
        Some(_) => QueueOwner::None,
        None if !broker.role().is_standalone() => QueueOwner::Unknown,
        None if is_open_here => QueueOwner::Standalone,
        None => QueueOwner::None,
    })
}

/// Returns whether a consumer group with the name `queue` has members.
pub(crate) fn has_members(broker: &Broker, queue: &str) -> bool {
    let described = broker.detached().send_group_admin(GroupAdminRequest::Describe(queue.into()));
    matches!(described, Ok(GroupAdminResponse::Described { live: Some(_), .. }))
}

/// A [`QueueCommand`] or a [`Steering`]. It travels between nodes, so variants may only be added at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Lag,
    Describe,
    Peek(JobStatus, u32),
    Redrive(u64),
    Purge(JobStatus),
    Workers,
    Steer(Steering),
    Backlog,
}

impl From<QueueCommand> for Command {
    fn from(command: QueueCommand) -> Self {
        match command {
            QueueCommand::Lag => Self::Lag,
            QueueCommand::Describe => Self::Describe,
            QueueCommand::Peek(status, max) => Self::Peek(status, max),
            QueueCommand::Redrive(max) => Self::Redrive(max),
            QueueCommand::Purge(status) => Self::Purge(status),
            QueueCommand::Workers => Self::Workers,
            QueueCommand::Backlog => Self::Backlog,
        }
    }
}

impl Command {
    /// Returns the operations of which the command consists. The first gives the quota for its reply.
    pub(crate) fn accesses(&self) -> Vec<Access> {
        vec![match self {
            Self::Lag | Self::Workers => Access::Count,
            Self::Describe | Self::Backlog => Access::Describe,
            Self::Peek(status, _) => Access::of_peek(status.state()),
            Self::Redrive(_) | Self::Steer(Steering::RedriveAsNew(..)) => Access::Redrive,
            Self::Purge(JobStatus::Dead) => Access::PurgeDead,
            Self::Purge(_) => Access::Purge,
            Self::Steer(Steering::Job(_, action)) => return Access::of_action(*action).to_vec(),
            Self::Steer(Steering::SetPaused(_)) => Access::Pause,
            Self::Steer(Steering::Peek(filter)) => Access::of_peek(filter.state),
        }]
    }

    /// Returns whether the command is a [view](outage), whose reply can say what is unknown or outdated.
    fn is_view(&self) -> bool {
        matches!(self, Self::Describe | Self::Workers | Self::Peek(..) | Self::Backlog)
    }

    /// Reads the queue `name`. If the command can do without a state that is out of reach, also returns why that is missing.
    fn read_queue(&self, broker: &Broker, name: &str) -> Result<(StoredQueue, Option<Error>)> {
        if !self.is_view() {
            return Ok((StoredQueue::read(broker, name)?, None));
        }
        match StoredQueue::read_available(broker, name)? {
            (_, Some(cause)) if matches!(self, Self::Peek(..)) => Err(cause),
            read => Ok(read),
        }
    }

    /// Returns whether the command needs the queue to be open.
    fn opens_queue(&self) -> bool {
        matches!(
            self,
            Self::Redrive(_)
                | Self::Purge(_)
                | Self::Steer(Steering::Job(..) | Steering::SetPaused(_) | Steering::RedriveAsNew(..))
        )
    }
}

/// A command that its sender may run. It travels between nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct AuthorizedCommand {
    command: Command,
    /// The topics for which the sender was authorized. The command leaves out any that the queue has gained since.
    topics: Vec<TopicId>,
}

impl AuthorizedCommand {
    /// Checks that the queue exists, and that `broker`'s caller may run `command` on it.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NoQuota`], [`Error::UnknownGroup`], [`Error::Closed`], or any error from reading the
    /// queue's state.
    pub(crate) fn new(broker: &Broker, name: &str, command: Command) -> Result<Self> {
        Self::authorize(broker, name, command, &[], false)
    }

    /// Authorizes the call of a handle that has these `topics`, like [`new`](Self::new).
    #[cfg(feature = "network")]
    pub(crate) fn of_handle(broker: &Broker, name: &str, steering: Steering, topics: &[TopicName]) -> Result<Self> {
        Self::authorize(broker, name, Command::Steer(steering), topics, false)
    }

    /// Authorizes `command` like [`new`](Self::new), for a sender that has no Kafka connection to throttle afterwards.
    ///
    /// # Errors
    /// [`Error::Throttled`] while the sender has used up its quota for the command, and those of [`new`](Self::new).
    #[cfg(feature = "dashboard")]
    pub(crate) fn within_quota(broker: &Broker, name: &str, command: Command) -> Result<Self> {
        Self::authorize(broker, name, command, &[], true)
    }

    fn authorize(
        broker: &Broker,
        name: &str,
        command: Command,
        own_topics: &[TopicName],
        refuses_throttled: bool,
    ) -> Result<Self> {
        let (caller, context, accesses) = (broker.caller(), broker.registry().context(), command.accesses());
        // A user without access to the group must not learn whether it exists.
        accesses.iter().try_for_each(|access| access.check(caller, name, &[], &[]))?;
        context.check_open()?;
        if command.is_view() {
            broker.role().refresh_topics(None)?;
        } else {
            broker.registry().refresh(None)?;
        }
        if command.opens_queue() {
            broker.extension(QueueRegistry::default).follow_topics(name)?;
        }
        let (mut queue, mut missing_state) = command.read_queue(broker, name)?;
        if !queue.is_queue() && missing_state.is_none() && context.knowledge.is_of_node() {
            let shards = state_shard(broker.registry(), name).into_iter().chain([ShardKey::METADATA]);
            if !command.is_view() {
                context.knowledge.catch_up_if_connected(shards)?;
            } else if let Err(error) = outage::confirm_absence(broker, shards)
                && !broker.all_groups().share_groups.contains(name)?
            {
                return Err(error);
            }
            (queue, missing_state) = command.read_queue(broker, name)?;
        }
        let is_share_group = broker.all_groups().share_groups.contains(name)?;
        if !queue.is_queue() && !is_share_group && missing_state.is_none() {
            return Err(Error::UnknownGroup { group: name.into() });
        }
        let mut topics = QueueTopics::new(&queue, &context.meta.topics());
        if command.opens_queue() && !is_share_group {
            // The name may now belong to a consumer group, whose topics and offsets a change must leave alone.
            topics.sources.retain(|(_, entry)| queue.has_jobs_in(entry.id));
        }
        topics.sources.retain(|(topic, _)| match &command {
            Command::Steer(Steering::RedriveAsNew(_, only)) if !only.is_empty() => {
                only.split(',').any(|it| it == topic.as_str())
            }
            Command::Steer(Steering::Job(..)) if !own_topics.is_empty() => own_topics.contains(topic),
            _ => true,
        });
        if matches!(command, Command::Steer(Steering::Job(..))) {
            // The owner may not have opened the successor of a deleted topic yet, so the queue's state need not name it.
            let unlisted = own_topics.iter().filter(|own| topics.sources.iter().all(|(topic, _)| topic != *own));
            let unlisted = Vec::from_iter(unlisted.filter_map(|own| Some((own.clone(), context.meta.find(own)?))));
            topics.sources.extend(unlisted);
        }
        accesses.iter().try_for_each(|access| topics.authorize(caller, name, *access))?;
        for access in &accesses {
            let mut meters = topics.sources.iter().filter_map(|(topic, _)| access.meter(context, caller, topic));
            meters.try_for_each(|mut meter| match refuses_throttled {
                true => meter.pass(|| 0, OnThrottle::Refuse, || Ok(())),
                false => meter.throttle_time().map(drop),
            })?;
        }
        // Like any description of a group, the lag omits the topics that the caller may not see.
        let may_see = |topic: &str| caller.may(Operation::Describe, &Resource::topic(topic));
        topics.sources.retain(|(topic, _)| accesses != [Access::Count] || may_see(topic.as_str()));
        Ok(Self { command, topics: topics.sources.iter().chain(&topics.dead_letters).map(|(_, it)| it.id).collect() })
    }

    /// Returns whether the command changes the queue, so that it must not be repeated.
    #[cfg(feature = "network")]
    pub(crate) fn is_change(&self) -> bool {
        self.command.opens_queue() && !matches!(self.command, Command::Steer(Steering::Job(_, JobAction::LookUp)))
    }

    /// Returns whether the command is a [view](outage), which does not wait for an election.
    pub(crate) fn is_view(&self) -> bool {
        self.command.is_view()
    }

    /// Returns whether the command only counts unfinished jobs, which any node can do.
    pub(crate) fn is_lag(&self) -> bool {
        self.command == Command::Lag
    }

    /// Returns whether a node of the previous release cannot decode the command.
    pub(crate) fn needs_this_release(&self) -> bool {
        self.command == Command::Backlog
    }

    /// Returns whether releases without steering cannot decode the command.
    pub(crate) fn is_steering(&self) -> bool {
        matches!(self.command, Command::Steer(_))
    }

    /// Runs the command on this node. A redrive uses the quota of `broker`'s caller. `share_members` names the share
    /// consumers that fetch from the queue here. `is_elsewhere` says that another node may have the queue open, and has
    /// not responded.
    ///
    /// # Errors
    /// Any error from reading the queue. For a change, also any error from opening or writing it.
    pub(crate) fn run(
        &self,
        broker: &Broker,
        name: &str,
        share_members: &SortedMap<Holder, String>,
        is_elsewhere: bool,
    ) -> Result<QueueReply> {
        let (payer, broker) = (broker.caller(), &broker.detached());
        let context = broker.registry().context();
        let is_current = match &self.command {
            Command::Peek(..) => catch_up(broker, name, |shards| outage::confirm_absence(broker, shards))?,
            Command::Steer(Steering::Peek(_)) => {
                catch_up(broker, name, |shards| context.knowledge.catch_up_if_connected(shards))?
            }
            _ => true,
        };
        if self.command.opens_queue() {
            broker.registry().refresh(None)?;
            let opened = broker.extension(QueueRegistry::default).follow_topics(name)?;
            if opened.iter().any(|topic| !self.topics.contains(topic)) {
                let (what, way_out) = ("opening the queue's new topic", "nothing was changed; try again");
                return Err(Error::Timeout { what, after: Duration::ZERO, way_out });
            }
        }
        let (queue, missing_state) = self.command.read_queue(broker, name)?;
        let mut topics = QueueTopics::new(&queue, &context.meta.topics());
        topics.retain(&self.topics);
        let activity = || (!is_elsewhere).then(|| activity(broker, name, share_members));
        let peek = |source: &dyn JobSource, filter: &JobFilter| {
            let jobs = QueueView::new(source, &queue, &topics, activity()).peek(filter)?;
            Ok(mark_unless_current(jobs, is_current))
        };
        match &self.command {
            Command::Lag => QueueView::new(broker, &queue, &topics, None).lag(),
            Command::Describe => {
                let shards = shards_of(broker, name, &topics);
                let mut description = match missing_state {
                    Some(cause) => describe_without_state(name, &topics, &cause),
                    None => QueueView::new(&Reachable::new(broker, &shards), &queue, &topics, activity()).describe(),
                };
                let open = broker.extension(QueueRegistry::default).find(name);
                description.oldest_age = open.and_then(|open| open.gauge().read()?.oldest_age);
                if !outage::has_quorum(broker) {
                    description.mark_stale(NO_QUORUM);
                    return Ok(QueueReply::Description(description));
                }
                if context.knowledge.freshness(shards) != Freshness::Current {
                    description.mark_stale(NOT_CAUGHT_UP);
                }
                if is_elsewhere {
                    let warning = "the node that has the queue open does not respond";
                    description.warnings.push(warning.into());
                }
                Ok(QueueReply::Description(description))
            }
            Command::Backlog => {
                let open = broker.extension(QueueRegistry::default).find(name);
                Ok(QueueReply::Backlog(open.and_then(|open| open.gauge().read()?.backlog)))
            }
            Command::Workers => Ok(QueueReply::Workers(activity().map(|activity| activity.workers))),
            Command::Peek(status, max) => {
                let source = Reachable::new(broker, &shards_of(broker, name, &topics));
                peek(&source, &JobFilter::new(status.state()).limit(*max))
            }
            Command::Steer(Steering::Peek(filter)) => peek(broker, filter),
            Command::Steer(Steering::SetPaused(is_paused)) => {
                let queue = broker.extension(QueueRegistry::default).find_or_open(broker, name)?;
                queue.set_paused(*is_paused).map(|()| QueueReply::Changed(0))
            }
            Command::Steer(Steering::Job(key, action)) => {
                with_open_queue(broker, name, &topics, payer, |control| job_of_consumers_first(control, key, *action))
                    .map(QueueReply::Job)
            }
            Command::Redrive(max) | Command::Steer(Steering::RedriveAsNew(max, _)) => {
                let how = if self.is_steering() { Redrive::AsNew } else { Redrive::InPlace };
                with_open_queue(broker, name, &topics, payer, |control| control.redrive(*max, how))
                    .map(QueueReply::Changed)
            }
            Command::Purge(JobStatus::Running) => {
                let limit = "only ready, waiting and dead jobs can be purged".into();
                Err(Error::InvalidConfig { setting: "state", value: "running".into(), limit })
            }
            Command::Purge(status) => {
                let registry = broker.extension(QueueRegistry::default);
                if let Some(queue) = registry.find(name).filter(|_| registry.has_workers(name)) {
                    // A purge cannot be undone, so it spares the topics that the workers have read only in the past.
                    topics.sources.retain(|(_, topic)| queue.has_consumers_in(topic.id));
                }
                with_open_queue(broker, name, &topics, payer, |control| control.purge(status.state()))
                    .map(QueueReply::Changed)
            }
        }
    }
}

/// The partitions of a broker, without those for which a [view](outage) would wait in vain.
struct Reachable<'a> {
    broker: &'a Broker,
    unreachable: Vec<ShardKey>,
}

impl<'a> Reachable<'a> {
    fn new(broker: &'a Broker, shards: &[ShardKey]) -> Self {
        Self { broker, unreachable: outage::unreachable_shards(broker, shards.iter().copied()) }
    }
}

impl JobSource for Reachable<'_> {
    fn now(&self) -> Timestamp {
        JobSource::now(self.broker)
    }

    fn internal_topic(&self, base: &str, queue: &str) -> String {
        self.broker.internal_topic(base, queue)
    }

    fn log(&self, partition: &TopicPartition, is_read_committed: bool) -> Result<Box<dyn JobLog + '_>> {
        let entry = self.broker.registry().context().meta.find(&partition.topic);
        let shard = entry.map(|entry| ShardKey::of(partition.topic.as_str(), (entry.id, partition.partition)));
        if shard.is_some_and(|shard| self.unreachable.contains(&shard)) {
            return Err(outage::no_leader("reading the partition"));
        }
        self.broker.log(partition, is_read_committed)
    }
}

/// Acts on a job. A remote handle does not say which topics it has, so a key without a topic means first of all those that the
/// queue's consumers read.
fn job_of_consumers_first(control: &Control<'_>, key: &JobKey, action: JobAction) -> Result<Option<JobInfo>> {
    let read = Vec::from_iter(
        control.partitions.iter().filter(|partition| control.queue.has_consumers_in(partition.topic().id())).cloned(),
    );
    if read.is_empty()
        || read.len() == control.partitions.len()
        || matches!(key, JobKey::Position { topic: Some(_), .. })
    {
        return control.job(key, action);
    }
    let narrow = Control { partitions: &read, dead_letters: control.dead_letters.clone(), ..*control };
    match narrow.job(key, action)? {
        None if matches!(key, JobKey::Id(_)) => control.job(key, action),
        job => Ok(job),
    }
}

/// Calls `act` with the `topics` of the queue `name`. A closed queue is open meanwhile.
fn with_open_queue<R: Default>(
    broker: &Broker,
    name: &str,
    topics: &QueueTopics,
    caller: &Caller,
    act: impl FnOnce(&Control<'_>) -> Result<R>,
) -> Result<R> {
    let sources = topics.sources.iter().map(|(topic, _)| broker.topic(topic.as_str()).open());
    let (sources, registry) = (sources.collect::<Result<Vec<_>>>()?, broker.extension(QueueRegistry::default));
    let queue = registry.find_or_open(broker, name)?;
    if sources.is_empty() {
        return Ok(R::default());
    }
    // The stored settings of workers take precedence over these.
    let partitions =
        queue.open_partitions(&sources, &Rules::of_share_group(&broker.group_config(name)), Start::Earliest)?;
    let open = |(topic, _): &(TopicName, _)| queue.dead_letters(topic.clone(), &sources, caller.clone());
    let result = act(&Control {
        queue: &queue,
        partitions: &partitions,
        dead_letters: topics.dead_letters.iter().map(open).collect(),
        caller,
    });
    queue.table.compact_if_needed();
    result
}
