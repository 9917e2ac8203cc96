//! Authorizes an operator's commands, and runs them on a broker in this process.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::admin::queues::backlog::{StoredQueue, commits_of_queues};
use crate::admin::queues::job_log::{JobLog, PartitionLog};
use crate::admin::queues::messages::{JobStatus, QueueCommand, QueueReply, WorkerDescription};
use crate::admin::queues::state::StateHandle;
use crate::admin::queues::view::{Activity, JobSource, QueueTopics, QueueView};
use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::state_store::table::Table as _;
use crate::common::config::{OpenMode, Start, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{Timestamp, TopicId, TopicName, TopicPartition};
use crate::queue::builder::QueueRegistry;
use crate::queue::partition::census::JobState;
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::state::Rules;
use crate::queue::partition::state_machine::Holder;
use crate::queue::store::state_store::{QUEUE_TOPIC, topic_of, worker_settings};

impl JobSource for Broker {
    fn now(&self) -> Timestamp {
        self.registry().context().clock.now()
    }

    fn internal_topic(&self, base: &str, queue: &str) -> String {
        topic_of(self.registry(), base, queue)
    }

    fn log(&self, partition: &TopicPartition, is_read_committed: bool) -> Result<Box<dyn JobLog + '_>> {
        let topic = self.registry().topic(&partition.topic, OpenMode::Open, &TopicConfig::default())?;
        Ok(Box::new(PartitionLog::current(topic.partition(partition.partition)?, is_read_committed)?))
    }
}

/// Returns the names of the queues and share groups that the caller may `Describe`, sorted.
///
/// # Errors
/// [`Error::Closed`], or any error from reading the committed offsets or the queues' state.
pub(crate) fn list(broker: &Broker) -> Result<Vec<String>> {
    let (groups, registry) = (broker.all_groups(), broker.registry());
    registry.context().check_open()?;
    let mut names: SortedSet<String> =
        groups.share_groups.store()?.table().entries().into_iter().map(|it| it.0).collect();
    let committed = groups.read_only_offsets()?.map(|offsets| commits_of_queues(&offsets));
    names.extend(committed.unwrap_or_default().into_keys().map(|group| group.to_string()));
    // A queue whose offsets were reset or have expired still has the settings of its workers.
    for topic in registry.names() {
        let Some(suffix) = topic.as_str().strip_prefix(QUEUE_TOPIC) else { continue };
        let queue = suffix.strip_prefix('.').unwrap_or(suffix);
        if !names.contains(queue) {
            let state = StateHandle::of(broker, queue)?;
            state.read(|state| names.extend(worker_settings(state, None).map(|(queue, ..)| queue.to_owned())));
        }
    }
    names.retain(|name| broker.caller().may(Operation::Describe, &Resource::group(name.as_str())));
    Ok(names.into_iter().collect())
}

/// Returns whether a queue is open on some node, or the coordinator cannot say.
pub(crate) fn may_be_open(broker: &Broker, queue: &str) -> bool {
    let described = broker.send_group_admin(GroupAdminRequest::Describe(queue.into()));
    !matches!(described, Ok(GroupAdminResponse::Described { is_reserved: false, .. }))
}

fn is_change(command: QueueCommand) -> bool {
    matches!(command, QueueCommand::Redrive(_) | QueueCommand::Purge(_))
}

/// A command that its sender may run. It travels between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AuthorizedCommand {
    command: QueueCommand,
    /// The topics for which the sender was authorized. The command leaves out any that the queue has gained since.
    topics: Vec<TopicId>,
}

impl AuthorizedCommand {
    /// Checks that the queue exists, and that `broker`'s caller may run `command` on it.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::UnknownGroup`], [`Error::Closed`], or any error from reading the queue's state.
    pub(crate) fn new(broker: &Broker, name: &str, command: QueueCommand) -> Result<Self> {
        use Operation::{Delete, Describe, Read, Write};
        let (on_group, on_sources, on_dead_letters) = match command {
            QueueCommand::Lag | QueueCommand::Workers => (Describe, None, None),
            QueueCommand::Describe => (Describe, Some(Describe), None),
            QueueCommand::Peek(JobStatus::Dead, _) => (Describe, Some(Describe), Some(Read)),
            QueueCommand::Peek(..) => (Describe, Some(Read), None),
            QueueCommand::Redrive(_) => (Read, Some(Write), Some(Read)),
            QueueCommand::Purge(JobStatus::Dead) => (Delete, Some(Describe), Some(Read)),
            QueueCommand::Purge(_) => (Delete, Some(Read), None),
        };
        let (caller, context) = (broker.caller(), broker.registry().context());
        caller.check(on_group, &Resource::group(name))?;
        context.check_open()?;
        let queue = StoredQueue::read(broker, name)?;
        let is_share_group = broker.all_groups().share_groups.contains(name)?;
        if !queue.is_queue() && !is_share_group {
            return Err(Error::UnknownGroup { group: name.into() });
        }
        let mut topics = QueueTopics::new(&queue, &context.meta.topics());
        if is_change(command) && !is_share_group {
            // The name may now belong to a consumer group, whose topics and offsets a change must leave alone.
            topics.sources.retain(|(_, entry)| queue.has_jobs_in(entry.id));
        }
        let check = |operation: Option<Operation>, topic: &TopicName| {
            operation.map_or(Ok(()), |operation| caller.check(operation, &Resource::topic(topic.as_str())))
        };
        topics.sources.iter().try_for_each(|(topic, _)| check(on_sources, topic))?;
        topics.dead_letter_names.iter().try_for_each(|topic| check(on_dead_letters, topic))?;
        // Like any description of a group, the lag omits the topics that the caller may not see.
        topics.sources.retain(|(topic, _)| on_sources.is_some() || check(Some(Describe), topic).is_ok());
        Ok(Self { command, topics: topics.sources.iter().chain(&topics.dead_letters).map(|(_, it)| it.id).collect() })
    }

    /// Returns whether the command changes the queue, so that it must not be repeated.
    pub(crate) fn is_change(&self) -> bool {
        is_change(self.command)
    }

    /// Runs the command on this node. `share_members` names the share consumers that fetch from the queue here.
    /// `is_elsewhere` says that another node may have the queue open, and has not responded.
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
        let queue = StoredQueue::read(broker, name)?;
        let mut topics = QueueTopics::new(&queue, &broker.registry().context().meta.topics());
        topics.retain(&self.topics);
        let view = || {
            let activity = (!is_elsewhere).then(|| activity(broker, name, share_members));
            QueueView::new(broker, &queue, &topics, activity)
        };
        match self.command {
            QueueCommand::Lag => QueueView::new(broker, &queue, &topics, None).lag(),
            QueueCommand::Describe => {
                let mut description = view().describe();
                let open = broker.extension(QueueRegistry::default).find(name);
                description.oldest_age = open.and_then(|open| open.gauge().read()?.oldest_age);
                if is_elsewhere {
                    let warning = "the node that has the queue open does not respond, or runs an earlier release";
                    description.warnings.push(warning.into());
                }
                Ok(QueueReply::Description(description))
            }
            QueueCommand::Workers => {
                Ok(QueueReply::Workers((!is_elsewhere).then(|| activity(broker, name, share_members).workers)))
            }
            QueueCommand::Peek(status, max) => view().peek(status, max),
            QueueCommand::Redrive(_) | QueueCommand::Purge(_) => {
                change(broker, name, &topics, self.command).map(QueueReply::Changed)
            }
        }
    }
}

/// Redrives or purges jobs, and returns their number once the change is durable. A closed queue is open meanwhile.
fn change(broker: &Broker, name: &str, topics: &QueueTopics, command: QueueCommand) -> Result<u64> {
    let sources = topics.sources.iter().map(|(topic, _)| broker.topic(topic.as_str()).open());
    let (mut sources, registry) = (sources.collect::<Result<Vec<_>>>()?, broker.extension(QueueRegistry::default));
    let (queue, mut jobs) = (registry.find_or_open(broker, name)?, 0);
    if registry.has_workers(name) {
        // A topic that the queue has read only in the past has no workers, and a purge would open it again.
        let open: SortedSet<_> = queue.partitions().iter().map(|partition| partition.topic().id()).collect();
        sources.retain(|source| open.contains(&source.id()));
    }
    let state = match command {
        QueueCommand::Purge(JobStatus::Ready) => Some(JobState::Ready),
        QueueCommand::Purge(JobStatus::Waiting) => Some(JobState::Waiting),
        QueueCommand::Purge(JobStatus::Running) => {
            let limit = "only ready, waiting and dead jobs can be purged".into();
            return Err(Error::InvalidConfig { setting: "state", value: "running".into(), limit });
        }
        _ => None,
    };
    if let Some(state) = state {
        // The stored settings of workers take precedence over these.
        let rules = Rules::of_share_group(&broker.group_config(name));
        for partition in queue.open_topics(&sources, &rules, Start::Earliest)? {
            let purged = partition.purge().jobs(state);
            queue.changed.notify_all();
            let (count, end) = purged?;
            queue.table.changelog().sync_to(end)?;
            partition.committer().commit(&queue.membership, CommitPolicy::Now);
            jobs += count;
        }
    } else if !sources.is_empty() {
        for (topic, _) in &topics.dead_letters {
            let (sources, table) = (sources.clone(), Arc::clone(&queue.table));
            let letters = DeadLetters::open(broker.registry(), topic.clone(), name, sources, table)?;
            jobs += if let QueueCommand::Redrive(max) = command {
                letters.redrive(max - jobs)?
            } else {
                letters.purge()?
            };
        }
    }
    queue.table.compact_if_needed();
    Ok(jobs)
}

/// Returns the running jobs and the workers of a queue, which has none unless it is open on this node.
fn activity(broker: &Broker, name: &str, share_members: &SortedMap<Holder, String>) -> Activity {
    let (registry, mut activity) = (broker.extension(QueueRegistry::default), Activity::default());
    let Some(queue) = registry.find(name) else { return activity };
    let mut held: SortedMap<Option<Holder>, u64> = SortedMap::new();
    for partition in queue.partitions() {
        let jobs = activity.jobs.entry(partition.partition().log().partition_key()).or_default();
        jobs.extend(partition.census().backing_off().into_iter().map(|offset| (offset, JobStatus::Waiting)));
        for (offset, holder) in partition.census().running() {
            jobs.insert(offset, JobStatus::Running);
            *held.entry(holder).or_default() += 1;
        }
    }
    let mut add = |name: &str, kind: &str, concurrency, running| {
        activity.workers.push(WorkerDescription { name: name.into(), kind: kind.into(), concurrency, running });
    };
    let (typed, in_process) = (queue.workers(), held.get(&None).copied().unwrap_or(0));
    typed.iter().for_each(|it| add(&it.name, "typed", Some(it.concurrency as u64), it.running() as u64));
    if typed.is_empty() && registry.count_workers(name) > 0 {
        add("application", "take", None, in_process);
    }
    let mut members = Vec::from_iter(share_members);
    members.compact_sort_by_key(|(_, member)| *member);
    for (holder, member) in members {
        add(member, "share", None, held.get(&Some(*holder)).copied().unwrap_or(0));
    }
    activity
}
