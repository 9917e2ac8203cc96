//! The state of an open queue that all its consumers share: in-process workers and Kafka's share consumers.
//!
//! Either kind can open the queue, and it stays open until the last of them has left. Each opens the topics that it
//! reads, so the set of partitions grows while the queue is open.

use std::cell::LazyCell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::group::GroupCoordinator;
use crate::broker::group::exclusive::ExclusiveGroup;
use crate::broker::group::offsets::Commit;
use crate::broker::partition::replication::Releases;
use crate::broker::state_store::changelog::REPAIR_WAIT;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::backlog::{self, Amount};
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::platform::counter::Counter;
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicUsize, Ordering};
use crate::platform::time::{Clock, ClockObserver, Deadline};
use crate::queue::backlog::Backlog;
use crate::queue::death_alerts::DeathAlerts;
use crate::queue::migrate;
use crate::queue::partition::commit::{BY_QUEUE, CommitPolicy};
use crate::queue::partition::dead_letter::DeadLetters;
use crate::queue::partition::death::{Death, store_deaths, store_deaths_in};
use crate::queue::partition::mover::copy_jobs;
use crate::queue::partition::state::{Blocking, QueuePartition, QueuePartitionSpec, Rules};
use crate::queue::store::state_record::{Key, PersistedState};
use crate::queue::store::state_store::{Pin, Table};
use crate::queue::store::stored_state::RowId;
use crate::queue::store::worker_settings::WorkerSettings;
use crate::queue::wishes::Wishes;
use crate::ring::Notify;

/// How long a node waits for its last writes before it lets another open the queue.
pub(super) const LAST_WRITES_WAIT: Duration = Duration::from_secs(3);

/// The open partitions of a queue. No other lock is taken while this one is held.
type Partitions = Mutex<SortedMap<TopicIdPartition, Arc<QueuePartition>>>;

/// An open queue: the reservation of its group, its state store and its partitions.
pub(crate) struct OpenQueue {
    pub(crate) membership: ExclusiveGroup,
    /// Declared after `membership`, so that the group is free once a [`Gauge`] finds the queue closed.
    partitions: Arc<Partitions>,
    /// Held while partitions are opened, so that none is opened twice. It is the outermost lock of the queue.
    opening: Mutex<()>,
    groups: Arc<GroupCoordinator>,
    pub(super) registry: Arc<Registry>,
    pub(crate) context: Arc<BrokerContext>,
    pub(crate) table: Arc<Table>,
    _rows: Pin,
    /// Notifier that wakes waiting consumers when a job is put back for redelivery, or a partition drops below
    /// `max_in_flight`.
    pub(crate) changed: Arc<Notify>,
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) counters: Arc<Counters>,
    pub(super) wishes: Wishes,
    pub(super) death_alerts: Arc<DeathAlerts>,
    /// The typed workers that have been started. No other lock is taken while this one is held.
    workers: Arc<Mutex<Vec<Weak<WorkerStatus>>>>,
    /// Whether the last attempt to write to the job store has failed.
    is_store_failing: AtomicBool,
    /// Whether an alert has said that the queue may not create or enlarge its dead-letter topic.
    is_denial_reported: AtomicBool,
    /// Whether an alert has said that the dead-letter topic is compacted.
    is_compaction_reported: AtomicBool,
    /// Whether the queue has been paused since it was opened, and not resumed.
    was_paused: AtomicBool,
    /// Whether this node has begun to [give the queue up](Self::give_up).
    pub(super) is_given_up: AtomicBool,
    /// Whether this node is about to stop, and gives no more jobs to sessions.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) is_draining: AtomicBool,
    /// Each session holds a clone while it has jobs, or is taking or settling some.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) busy_sessions: Arc<()>,
}

/// A typed worker that is running.
#[derive(Debug)]
pub(crate) struct WorkerStatus {
    pub(crate) name: String,
    pub(crate) concurrency: usize,
    pub(super) running: AtomicUsize,
}

impl WorkerStatus {
    pub(crate) fn new(name: String, concurrency: usize) -> Self {
        Self { name, concurrency, running: AtomicUsize::new(0) }
    }

    /// Creates the status that a worker in another process has reported.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn remote(name: &str, concurrency: usize, running: usize) -> Self {
        Self { name: name.into(), concurrency, running: AtomicUsize::new(running) }
    }

    /// Returns whether no handler is running. All that the handlers have done is visible then.
    pub(super) fn is_idle(&self) -> bool {
        // Acquire: pairs with the Release in `Running::drop`.
        self.running.load(Ordering::Acquire) == 0
    }

    /// Returns the number of jobs whose handlers are running.
    pub(crate) fn running(&self) -> usize {
        // Relaxed: a statistic.
        self.running.load(Ordering::Relaxed)
    }
}

pub(crate) struct Counters {
    pub(crate) delivered: Counter,
    pub(crate) acked: Counter,
    pub(crate) failed: Counter,
    pub(crate) cancelled: Counter,
    /// Grows whenever running deliveries are signalled for another reason than a cancellation.
    pub(crate) revocations: Counter,
    /// The number of acks whose outputs are being written.
    pub(super) pending_outputs: AtomicUsize,
    dead_lettered: Counter,
    archived: Counter,
    dead_letters_refused: Counter,
}

/// A manual clock wakes the workers when it moves, because a job may be due then.
impl ClockObserver for Notify {
    fn on_advance(&self) {
        self.notify_all();
    }
}

impl OpenQueue {
    /// Creates a queue without partitions.
    pub(crate) fn new(broker: &Broker, membership: ExclusiveGroup, table: Arc<Table>) -> Self {
        let changed = Arc::new(Notify::new());
        broker.registry().context().clock.watch(Arc::<Notify>::downgrade(&changed));
        Self {
            _rows: table.pin(membership.group()),
            membership,
            partitions: Arc::default(),
            opening: Mutex::new(()),
            groups: Arc::clone(broker.all_groups()),
            registry: Arc::clone(broker.registry()),
            context: Arc::clone(broker.registry().context()),
            table,
            changed,
            backlog: Backlog::new(),
            wishes: Wishes::default(),
            death_alerts: Arc::default(),
            workers: Arc::default(),
            is_store_failing: AtomicBool::new(false),
            is_denial_reported: AtomicBool::new(false),
            is_compaction_reported: AtomicBool::new(false),
            was_paused: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            busy_sessions: Arc::default(),
            counters: Arc::new(Counters {
                delivered: Counter::new(),
                acked: Counter::new(),
                archived: Counter::new(),
                failed: Counter::new(),
                cancelled: Counter::new(),
                revocations: Counter::new(),
                pending_outputs: AtomicUsize::new(0),
                dead_lettered: Counter::new(),
                dead_letters_refused: Counter::new(),
            }),
        }
    }

    /// Returns whether this node can no longer store the queue's state, for example because another has opened it.
    pub(crate) fn is_lost(&self) -> bool {
        // A queue that has lost its reservation commits no offsets, which would block retention even if no other node
        // takes it over. It gives up its store, so that it can be opened again while its old handles exist.
        if let Err(error @ (Error::Evicted { .. } | Error::Timeout { .. } | Error::GroupInUse { .. })) =
            self.membership.check()
        {
            self.table.changelog().give_up(error);
        }
        // Relaxed: see `give_up_within`.
        self.is_given_up.load(Ordering::Relaxed) || self.table.changelog().is_lost()
    }

    /// Blocks until this node has the records that were sent to `partitions` before the call.
    pub(super) fn catch_up(&self, partitions: &[Arc<QueuePartition>]) -> Result<()> {
        self.context.knowledge.catch_up(partitions.iter().map(|partition| partition.source().shard()))
    }

    /// Returns whether a handle or a share consumer has opened `topic` since the queue was opened.
    pub(crate) fn has_consumers_in(&self, topic: TopicId) -> bool {
        self.partition((topic, 0)).is_some_and(|first| first.jobs.lock().has_had_consumer)
    }

    /// Returns a partition if it is open.
    pub(crate) fn partition(&self, place: TopicIdPartition) -> Option<Arc<QueuePartition>> {
        self.partitions.lock().get(&place).cloned()
    }

    /// Returns all open partitions, after closing those whose topic was deleted.
    pub(crate) fn partitions(&self) -> Vec<Arc<QueuePartition>> {
        let all = self.partitions.lock().clone();
        let (deleted, kept): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|(_, partition)| matches!(partition.topic().check_open(), Err(Error::TopicDeleted { .. })));
        for (place, _) in &deleted {
            self.partitions.lock().remove(place);
        }
        kept.into_iter().map(|(_, partition)| partition).collect()
    }

    /// Opens all partitions of `topics` that are not open yet, applies `rules` to all, and returns them in order.
    ///
    /// The rules of workers are [combined](Wishes::combine) and stored, and prevail over those of a share group.
    ///
    /// `start` applies to a topic that the queue has never read. A partition that was added to a topic later starts at
    /// its first record, because the queue would otherwise miss jobs.
    ///
    /// # Errors
    /// Any error from opening a partition or the dead-letter topic, or from storing the rules or a start offset.
    pub(crate) fn open_topics(
        &self,
        topics: &[Topic],
        rules: &Rules,
        start: Start,
    ) -> Result<Vec<Arc<QueuePartition>>> {
        let partitions = self.open_partitions(topics, rules, start)?;
        partitions.iter().for_each(|partition| partition.jobs.lock().has_had_consumer = true);
        Ok(partitions)
    }

    /// Does [`open_topics`](Self::open_topics) for a caller that is no consumer, such as a command.
    pub(crate) fn open_partitions(
        &self,
        topics: &[Topic],
        rules: &Rules,
        start: Start,
    ) -> Result<Vec<Arc<QueuePartition>>> {
        let _one_at_a_time = self.opening.lock();
        let name = self.membership.group();
        let table = &self.table;
        let committed = self.membership.committed().into_iter();
        let committed: SortedMap<_, _> =
            committed.map(|(place, offset, metadata)| (place, (offset, metadata))).collect();
        let own_commits = committed.iter().filter(|(_, (_, metadata))| metadata == BY_QUEUE);
        let open = self.partitions();
        let read_before: SortedSet<_> = own_commits
            .map(|((topic, _), _)| *topic)
            .chain(open.iter().map(|queue_partition| queue_partition.topic().id()))
            .collect();
        let resume_points = LazyCell::new(|| self.groups.resume_points(name, REPAIR_WAIT));
        let mut taken_over = Vec::new();
        let mut partitions = Vec::new();
        let mut new_topics = Vec::new();
        let mut maybe_reset = Vec::new();
        for topic in topics {
            // A new partition keeps the settings that workers have given to its topic.
            let rules = match (rules, self.partition((topic.id(), 0)).map(|first| first.rules())) {
                (Rules::Share { .. }, Some(inherited @ Rules::Workers { .. })) => inherited,
                (Rules::Share { .. }, None) => self.stored_rules(topic).unwrap_or_else(|| rules.clone()),
                _ => self.effective_rules(topic, rules),
            };
            // Workers start at the first record, even if the group has no commit that says so.
            let start = if matches!(rules, Rules::Workers { .. }) { Start::Earliest } else { start };
            let first_row = table.row(&Key { queue: name.into(), topic: topic.id(), partition: 0 });
            let is_first_use =
                !read_before.contains(&topic.id()) && table.saved(first_row) == PersistedState::default();
            new_topics.extend((is_first_use && start == Start::Earliest).then_some(topic));
            for partition in 0..topic.partition_count() {
                let place = (topic.id(), partition);
                if let Some(queue_partition) = self.partition(place) {
                    partitions.push((place, queue_partition));
                    continue;
                }
                let row = table.row(&Key { queue: name.into(), topic: topic.id(), partition });
                let found = committed.get(&place);
                let points = found.is_none().then(|| resume_points.as_ref().map_err(Error::clone)).transpose()?;
                let resume_point = points.and_then(|points| points.of(place));
                let is_new = || {
                    // A time only says that the group has a commit in the topic, which may be a reset.
                    let is_known = resume_point.is_some_and(|it| !matches!(it, Start::Timestamp(_)))
                        || read_before.contains(&topic.id());
                    !is_known && table.saved(row) == PersistedState::default()
                };
                let reset = match found {
                    Some((offset, metadata)) => (metadata != BY_QUEUE).then_some(*offset),
                    None if start != Start::Earliest && is_new() => {
                        let log = topic.partition(partition)?.log();
                        let offset = log.offset_of(start, Visibility::APPENDED)?;
                        // After a power failure, new records could otherwise get offsets before the start.
                        log.sync_to(offset)?;
                        Some(offset)
                    }
                    None => None,
                };
                if let Some(offset) = reset {
                    self.restart(topic, partition, row, offset)?;
                    taken_over.push(Commit { topic: topic.id(), partition, offset });
                }
                let spec = QueuePartitionSpec {
                    queue: name.into(),
                    topic: topic.clone(),
                    partition,
                    table: Arc::clone(table),
                    row,
                    committed: reset.or(found.map(|(offset, _)| *offset)),
                    expired: if let Some(Start::Offset(offset)) = resume_point { Some(offset) } else { None },
                    rules: rules.clone(),
                    changed: Arc::clone(&self.changed),
                    death_alerts: Arc::clone(&self.death_alerts),
                };
                let queue_partition = Arc::new(QueuePartition::open(spec)?);
                // Every reset replaces or deletes the queue's own commit.
                maybe_reset.extend(
                    found.is_none_or(|(_, metadata)| metadata != BY_QUEUE).then(|| Arc::clone(&queue_partition)),
                );
                partitions.push((place, queue_partition));
            }
        }
        self.end_deaths_of_unfinished(&maybe_reset);
        let mut is_changed = false;
        for topic in topics {
            is_changed |= self.store_rules(topic, &self.effective_rules(topic, rules))?;
        }
        if is_changed {
            table.changelog().sync_to(table.changelog().end())?;
        }
        if !taken_over.is_empty() {
            // Persist the reset before marking the commits as the queue's own. In the other order, a crash would
            // restore the old state.
            table.changelog().sync_to(table.changelog().end())?;
            self.membership.commit_durably(&taken_over, BY_QUEUE)?;
        }
        // Retention waits only for groups that have an offset, so a power failure must not lose the first one.
        let first_commits: Vec<_> =
            partitions.iter().filter_map(|(_, queue_partition)| queue_partition.first_commit()).collect();
        if !first_commits.is_empty() {
            match self.membership.commit_durably(&first_commits, BY_QUEUE) {
                // Workers must be able to drain a full disk. The queue commits again as it advances.
                Err(error) if error.is_full() => {}
                committed => committed?,
            }
        }
        for (_, queue_partition) in &partitions {
            queue_partition.set_rules(&self.effective_rules(queue_partition.topic(), rules));
            // The first look-up by ID tries again.
            let _ = migrate::job_ids(queue_partition);
            queue_partition.commit(&self.membership, CommitPolicy::Now);
        }
        self.partitions.lock().extend(partitions.iter().cloned());
        self.changed.notify_all();
        new_topics.into_iter().for_each(|topic| self.report_missed_jobs(topic));
        Ok(partitions.into_iter().map(|(_, queue_partition)| queue_partition).collect())
    }

    /// Returns the rules for `topic` if a share group or workers open it with `rules`.
    fn effective_rules(&self, topic: &Topic, rules: &Rules) -> Rules {
        if matches!(rules, Rules::Workers { .. }) { self.combined_rules(topic) } else { rules.clone() }
    }

    fn combined_rules(&self, topic: &Topic) -> Rules {
        let current = self.partition((topic.id(), 0)).map(|first| first.rules());
        self.wishes.combine(topic.name(), current.or_else(|| self.stored_rules(topic)))
    }

    /// Returns whether the handles want other rules for `topic` than those that are stored.
    pub(super) fn has_outdated_rules(&self, topic: &Topic) -> bool {
        self.settings_of(topic, &self.combined_rules(topic))
            != self.table.worker_settings(self.membership.group(), topic.id())
    }

    /// Applies the rules that the handles want for `topic`, and blocks until they are durable.
    pub(super) fn update_rules(&self, topic: &Topic) -> Result<()> {
        let _one_at_a_time = self.opening.lock();
        let rules = self.combined_rules(topic);
        self.partitions()
            .iter()
            .filter(|partition| partition.topic().id() == topic.id())
            .for_each(|partition| partition.set_rules(&rules));
        self.changed.notify_all();
        self.store_rules(topic, &rules)?;
        self.table.changelog().sync_to(self.table.changelog().end())
    }

    /// Returns whether a caller that has found the queue running has to ask its partitions again.
    #[inline]
    pub(crate) fn may_be_paused(&self) -> bool {
        self.was_paused.load(Ordering::Relaxed) // Relaxed: the partitions have the fact, under their locks.
    }

    /// Stops or resumes the delivery of jobs, and blocks until that is durable.
    ///
    /// # Errors
    /// Any error from writing the queue's state topic.
    pub(crate) fn set_paused(&self, is_paused: bool) -> Result<()> {
        let _no_new_partition = self.opening.lock();
        self.was_paused.fetch_or(is_paused, Ordering::Relaxed); // Relaxed: see `may_be_paused`.
        let end = self.table.set_paused(self.membership.group(), is_paused)?;
        self.partitions().iter().for_each(|partition| partition.jobs.lock().is_paused = is_paused);
        if is_paused {
            self.partitions().iter().for_each(|partition| partition.recall_leases());
            self.counters.revocations.add(1);
        } else {
            self.was_paused.store(false, Ordering::Relaxed); // Relaxed: see `may_be_paused`.
            self.backlog.memory_part().inspect(|part| part.wake_receivers());
        }
        self.changed.notify_all();
        self.table.changelog().sync_to(end)
    }

    /// Discards the state of a partition whose group was reset to `offset`.
    ///
    /// The jobs before `offset` that have left the topic would be lost for good, so they stay. Only a reset that skips
    /// to the end of the log drops them, with an alert.
    fn restart(&self, topic: &Topic, partition: PartitionId, row: RowId, offset: Offset) -> Result<()> {
        let partition = topic.partition(partition)?;
        let count = self.table.read(|state| state.at(row).parked.len());
        let (start, end) = (partition.log().start(), partition.log().end());
        let skips_all = offset > start && offset >= end;
        self.table.restart(row, offset, if skips_all { 0 } else { offset.max(start) })?;
        if skips_all && count > 0 {
            let group = self.membership.group().into();
            let partition = partition.name().clone();
            let reason =
                "they were waiting to run, or for their dead letters, when the queue was reset to the end of the log";
            self.context.alerts.raise(Alert::RecordsSkipped {
                group,
                partition,
                offsets: 0..offset,
                count: count as u64,
                reason,
            });
        }
        Ok(())
    }

    /// Stores `rules` for `topic` without an fsync, if they are those of workers. Returns whether they have changed.
    fn store_rules(&self, topic: &Topic, rules: &Rules) -> Result<bool> {
        let Some(settings) = self.settings_of(topic, rules) else { return Ok(false) };
        self.table.store_worker_settings(self.membership.group(), topic.id(), &settings)
    }

    /// Returns the rules with which workers last opened `topic`.
    fn stored_rules(&self, topic: &Topic) -> Option<Rules> {
        let settings = self.table.worker_settings(self.membership.group(), topic.id())?;
        // The workers' identity is not stored, so their dead-letter topic is created or changed only if anyone may do that.
        let anyone = Caller::from_anywhere(Principal::anonymous(), Arc::clone(&self.context.guard));
        let open = |(max, name)| (max, self.dead_letters(name, std::slice::from_ref(topic), anyone));
        let WorkerSettings { max_in_flight, dead_letter, is_channel } = settings;
        Some(Rules::Workers { max_in_flight, dead_letters: dead_letter.map(open), is_channel })
    }

    /// Returns the stored form of `rules` for `topic`, if they are those of workers.
    fn settings_of(&self, topic: &Topic, rules: &Rules) -> Option<WorkerSettings> {
        let Rules::Workers { max_in_flight, dead_letters, is_channel } = rules else { return None };
        let dead_letter = dead_letters.as_ref().map(|(max, topic)| (*max, topic.name().clone()));
        // The previous release cannot read the flag, so it is set only once no such node is left.
        let is_stored =
            || self.table.worker_settings(self.membership.group(), topic.id()).is_some_and(|it| it.is_channel);
        let is_channel = *is_channel && (self.context.role().releases() != Releases::Mixed || is_stored());
        Some(WorkerSettings { max_in_flight: *max_in_flight, dead_letter, is_channel })
    }

    /// Returns access to the dead-letter topic `name` for the jobs of `sources`, with the permissions of `caller`.
    pub(crate) fn dead_letters(&self, name: TopicName, sources: &[Topic], caller: Caller) -> Arc<DeadLetters> {
        Arc::new(DeadLetters::new(
            &self.registry,
            name,
            self.membership.group(),
            sources,
            Arc::clone(&self.table),
            caller,
        ))
    }

    /// Opens the dead-letter topic `dead` for a handle of `sources`, and checks that it suits their jobs.
    ///
    /// # Errors
    /// As [`DeadLetters::check`]. [`Error::InvalidConfig`] if it is compacted, and the queue has not used it so far.
    pub(super) fn check_dead_letters(&self, dead: &DeadLetters, sources: &[Topic]) -> Result<()> {
        dead.check(sources)?;
        let is_used_for = |topic: &Topic| match self.table.worker_settings(self.membership.group(), topic.id()) {
            Some(settings) => settings.dead_letter.is_some_and(|(_, name)| name == *dead.name()),
            // A queue can be stored without settings.
            None => self.membership.committed().iter().any(|((id, _), _, by)| *id == topic.id() && by == BY_QUEUE),
        };
        if dead.is_compacted() && !sources.iter().any(is_used_for) {
            let limit = "it is compacted, which would end all dead jobs of a key but the last; set its cleanup.policy to delete";
            return Err(Error::InvalidConfig {
                setting: "dead_letter",
                value: dead.name().to_string(),
                limit: limit.into(),
            });
        }
        self.report_if_compacted(dead);
        // The first use of the letters tries again.
        let _ = migrate::letters(&self.table, &self.context, dead);
        Ok(())
    }

    fn report_if_compacted(&self, dead: &DeadLetters) {
        // Relaxed: the flag only limits the alerts.
        if dead.is_compacted() && !self.is_compaction_reported.swap(true, Ordering::Relaxed) {
            self.report_problem(format!(
                "its dead-letter topic {} is compacted, which ends all dead jobs of a key but the last; set that topic's \
                 cleanup.policy to delete",
                dead.name()
            ));
        }
    }

    /// Stores the death of the failed job at `offset` of `partition`, whose letter a later call writes. Never waits for the disk.
    pub(super) fn store_death(&self, partition: &QueuePartition, offset: Offset) {
        store_deaths_in(partition, &[offset], || self.partitions());
    }

    /// Stores the deaths that only the partitions' windows know of, so that the rows have all dead jobs.
    pub(crate) fn store_deaths(&self) {
        store_deaths(&self.partitions());
    }

    /// Writes the dead letter of the failed job at offset `wanted` of `partition`, or of up to `most` of the oldest, and blocks until
    /// their deaths are durable. Without a dead-letter topic, all failed jobs are kept as dead ones instead. Returns whether there was
    /// such a job.
    ///
    /// # Errors
    /// The first write error. That job stays failed, and a later call tries it again.
    pub(crate) fn write_dead_letters(
        &self,
        partition: &QueuePartition,
        wanted: Option<Offset>,
        most: usize,
    ) -> Result<bool> {
        let deaths = std::iter::from_fn(|| partition.begin_death(wanted)).take(most);
        let written = deaths.map(|death| self.write_dead_letter(partition, &death)).reduce(Result::and);
        let Some(written) = written.or_else(|| self.keep_without_letters(partition)) else { return Ok(false) };
        let synced = partition.sync_deaths();
        self.report_deaths(self.context.clock.uptime());
        partition.commit(&self.membership, CommitPolicy::AfterEnoughProgress);
        self.changed.notify_all();
        written.and(synced).map(|()| true)
    }

    /// Keeps the failed jobs of `partition` as dead ones, without an fsync, if there is no dead-letter topic. Returns `None` if there is
    /// no such job.
    fn keep_without_letters(&self, partition: &QueuePartition) -> Option<Result<()>> {
        let failed = partition.failed_without_letter_topic();
        if failed.is_empty() {
            return None;
        }
        if partition.may_free_id(&failed) {
            self.drop_duplicates(partition);
        }
        Some(partition.keep_dead(&failed, || self.copy_now()).map(|count| self.counters.archived.add(count)))
    }

    /// Raises the alert for the deaths so far, if that is due at the uptime `now`.
    fn report_deaths(&self, now: Duration) {
        if let Some(alert) = self.death_alerts.take_due(self.membership.group(), now) {
            self.context.alerts.raise(alert);
        }
    }

    fn write_dead_letter(&self, partition: &QueuePartition, death: &Death<'_>) -> Result<()> {
        if partition.claim_of(&death.letter.record).is_some() {
            self.drop_duplicates(partition);
        }
        let migrated =
            death.topic.ensure_topic().and_then(|()| migrate::letters(&self.table, &self.context, &death.topic));
        let written = migrated.and_then(|()| partition.write_letter(death));
        self.report_if_compacted(&death.topic);
        let ended = partition.end_death(death, written);
        match &ended {
            Ok(()) => self.counters.dead_lettered.add(1),
            Err(_) => self.counters.dead_letters_refused.add(1),
        }
        let denial = ended.as_ref().err().filter(|error| matches!(error, Error::Denied { .. }));
        // Relaxed: the flag only limits the alerts.
        if let Some(denial) = denial.filter(|_| !self.is_denial_reported.swap(true, Ordering::Relaxed)) {
            let topic = death.topic.name();
            self.report_problem(format!(
                "failed jobs wait until {topic} exists and is large enough for them: {denial}"
            ));
        }
        ended
    }

    /// Makes the deaths of all failed jobs of the partition `partition` durable, and commits the progress.
    ///
    /// # Errors
    /// The first write error. The remaining jobs stay failed, and a later call retries them.
    #[cfg(feature = "listener")]
    pub(crate) fn remove_failed(&self, partition: &QueuePartition) -> Result<()> {
        drop(partition.lock_and_tick());
        while self.write_dead_letters(partition, None, 1)? {}
        partition.commit(&self.membership, CommitPolicy::AfterEnoughProgress);
        Ok(())
    }

    /// Copies the dead and waiting jobs that retention might delete before the next round, or while the queue is closed. Blocks.
    pub(crate) fn copy_now(&self) {
        let partitions = self.partitions();
        if partitions.iter().any(|partition| partition.next_copy().is_some()) {
            // After a failure, the committed offset stays before those jobs.
            let _ = copy_jobs(&self.table, &self.registry, &partitions);
        }
    }

    /// Returns the uptime at which [`maintain`](Self::maintain) has to copy records, commit, free space or report deaths, if it has to.
    pub(crate) fn next_maintenance(&self, partitions: &[Arc<QueuePartition>]) -> Option<Duration> {
        let collection = self.table.needs_collection(&self.context.clock).then_some(Duration::ZERO);
        let others = [collection, self.death_alerts.next_due()].into_iter().flatten();
        partitions.iter().filter_map(|partition| partition.next_maintenance()).chain(others).min()
    }

    /// Does a bounded amount of the work that keeps the queue's files and memory small, as far as it is due. Blocks, so
    /// call it without a lock. A failure loses nothing; it raises an alert, and a later call tries again.
    ///
    /// A large state is compacted only if the caller `has_time`, as a background thread has.
    pub(crate) fn maintain(&self, partitions: &[Arc<QueuePartition>], has_time: bool) {
        let clock = &self.context.clock;
        if self.next_maintenance(partitions).is_some_and(|at| at <= clock.uptime()) {
            self.report_deaths(clock.uptime());
            let is_due =
                partitions.iter().any(|partition| partition.next_copy().is_some_and(|at| at <= clock.uptime()));
            let copied = if is_due { copy_jobs(&self.table, &self.registry, partitions) } else { Ok(()) };
            let synced = partitions.iter().try_for_each(|partition| partition.sync_ids());
            partitions.iter().for_each(|partition| partition.commit(&self.membership, CommitPolicy::Now));
            self.backlog.shrunk.notify(1);
            let moved = copied.and(self.table.collect(&self.context));
            let outcome = moved.map_err(|error| ("move waiting jobs", error));
            let outcome = outcome.and(synced.map_err(|error| ("fsync job IDs", error)));
            let problem = outcome.err().filter(|(_, error)| !error.is_closed());
            // Relaxed: the flag only limits the alerts to one per outage.
            let was_failing = self.is_store_failing.swap(problem.is_some(), Ordering::Relaxed);
            if let Some((action, error)) = problem.filter(|_| !was_failing) {
                self.report_problem(format!("cannot {action}, so finished jobs stay on disk: {error}"));
            }
        }
        self.sweep_ids(partitions);
        if self.should_compact(has_time) {
            self.table.compact_if_needed();
        }
    }

    fn should_compact(&self, has_time: bool) -> bool {
        self.table.needs_compaction() && (has_time || !self.table.is_large())
    }

    /// Returns whether [`maintain`](Self::maintain) has work now.
    pub(crate) fn needs_maintenance(&self, partitions: &[Arc<QueuePartition>], has_time: bool) -> bool {
        self.next_maintenance(partitions).is_some_and(|at| at <= self.context.clock.uptime())
            || self.should_compact(has_time)
            || self.to_be_swept(partitions).next().is_some()
    }

    /// Returns the first partition of each topic whose job IDs are due for a sweep.
    fn to_be_swept<'a>(
        &'a self,
        partitions: &'a [Arc<QueuePartition>],
    ) -> impl Iterator<Item = &'a Arc<QueuePartition>> {
        let firsts = partitions.iter().filter(|partition| partition.name().partition == 0);
        firsts.filter(|partition| self.table.needs_sweep(partition.row, || self.context.clock.now()))
    }

    /// Forgets the job IDs whose windows have ended, if that is due.
    fn sweep_ids(&self, partitions: &[Arc<QueuePartition>]) {
        for partition in self.to_be_swept(partitions) {
            let now = self.context.clock.now();
            let read_to = |other: &Arc<QueuePartition>| {
                let jobs = other.jobs.lock();
                if jobs.scanned >= other.log().end() { now } else { jobs.scanned_at }
            };
            // `partitions` may be only those of one fetch.
            let same_topic = self.partitions().into_iter().filter(|other| other.topic().id() == partition.topic().id());
            self.table.sweep_ids(partition.row, same_topic.map(|other| read_to(&other)).min().unwrap_or(now), now);
        }
    }

    /// Returns the partitions of the topic of `partition` that have records whose options have not been applied.
    pub(super) fn unscanned(&self, partition: &QueuePartition) -> Vec<Arc<QueuePartition>> {
        let mut partitions = self.partitions();
        partitions.retain(|other| other.topic().id() == partition.topic().id() && other.unscanned() > 0);
        partitions
    }

    /// Reads the records that were sent to the topic of `partition` while its jobs ran. Call it before finishing a job that
    /// frees its ID, or its duplicates would run whenever no worker has taken meanwhile. Blocks.
    pub(crate) fn drop_duplicates(&self, partition: &QueuePartition) {
        self.unscanned(partition).iter().for_each(|other| other.scan_to_end(Blocking::Allowed));
    }

    /// Raises [`Alert::QueueProblem`].
    pub(crate) fn report_problem(&self, problem: String) {
        self.context.alerts.raise(Alert::QueueProblem { queue: self.membership.group().into(), problem });
    }

    /// Lists a typed worker for as long as it lives.
    pub(crate) fn add_worker(&self, worker: Weak<WorkerStatus>) {
        let mut workers = self.workers.lock();
        workers.retain(|worker| worker.strong_count() > 0);
        workers.push(worker);
    }

    /// Lists the workers `new` in place of `old`, for as long as they live.
    #[cfg(feature = "listener")]
    pub(crate) fn replace_workers(&self, old: &[Arc<WorkerStatus>], new: &[Arc<WorkerStatus>]) {
        if old.is_empty() && new.is_empty() {
            return;
        }
        let is_old = |worker: &Weak<WorkerStatus>| old.iter().any(|it| Arc::as_ptr(it) == worker.as_ptr());
        let mut workers = self.workers.lock();
        let at = workers.iter().position(is_old).unwrap_or(workers.len());
        workers.splice(at..at, new.iter().map(Arc::downgrade));
        workers.retain(|worker| worker.strong_count() > 0 && !is_old(worker));
    }

    /// Returns the typed workers that are running.
    pub(crate) fn workers(&self) -> Vec<Arc<WorkerStatus>> {
        self.workers.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns a handle that reads the queue's metrics without keeping the queue open.
    pub(crate) fn gauge(&self) -> Gauge {
        Gauge {
            partitions: Arc::downgrade(&self.partitions),
            counters: Arc::clone(&self.counters),
            backlog: Arc::clone(&self.backlog),
            workers: Arc::clone(&self.workers),
            clock: self.context.clock.clone(),
        }
    }
}

impl Drop for OpenQueue {
    /// Commits each partition's progress as a consumer group offset, so that lag metrics are current. The queue's acks
    /// are stored separately, so recovery does not depend on this commit.
    fn drop(&mut self) {
        runtime_thread::blocking(|| {
            for partition in self.partitions() {
                partition.close_pending_acks();
                let (mut jobs, now) = partition.lock_and_tick();
                partition.park_reserved(&mut jobs, now);
                jobs.is_closed = true;
                drop(jobs);
                partition.commit(&self.membership, CommitPolicy::Now);
            }
            self.table.changelog().wait_for_writes(Deadline::after(LAST_WRITES_WAIT));
        });
        self.report_deaths(Duration::MAX);
    }
}

/// Weak handle for reading a queue's metrics. It does not keep the queue open, so the queue's name can be reused once
/// the last `Queue` is dropped.
#[derive(Clone)]
pub(crate) struct Gauge {
    partitions: Weak<Partitions>,
    counters: Arc<Counters>,
    backlog: Arc<Backlog>,
    workers: Arc<Mutex<Vec<Weak<WorkerStatus>>>>,
    clock: Clock,
}

impl Gauge {
    /// Returns the number of typed workers that are running.
    pub(crate) fn typed_workers(&self) -> usize {
        self.workers.lock().iter().filter(|worker| worker.strong_count() > 0).count()
    }

    /// Returns `false` once the queue has closed and released its group.
    pub(crate) fn is_open(&self) -> bool {
        self.partitions.strong_count() > 0
    }

    /// Applies the pending acks of all partitions.
    pub(crate) fn show_pending_acks(&self) {
        let partitions = self.partitions.upgrade().map(|open| Vec::from_iter(open.lock().values().cloned()));
        partitions.iter().flatten().for_each(|partition| partition.show_pending_acks());
    }

    /// Returns the metrics, or `None` if the queue has closed. May read the log for the oldest record's timestamp.
    pub(crate) fn read(&self) -> Option<QueueMetrics> {
        self.read_with(&mut || {})
    }

    /// Does [`read`](Self::read). If it finds no job, it calls `catch_up`, and counts the records that have arrived since it began.
    pub(super) fn read_with(&self, catch_up: &mut dyn FnMut()) -> Option<QueueMetrics> {
        let mut metrics = QueueMetrics {
            delivered: self.counters.delivered.value(),
            acked: self.counters.acked.value(),
            dead_lettered: self.counters.dead_lettered.value(),
            dead_letters_refused: self.counters.dead_letters_refused.value(),
            archived: self.counters.archived.value(),
            failed: self.counters.failed.value(),
            cancelled: self.counters.cancelled.value(),
            ..QueueMetrics::default()
        };
        // This comes first, so that a value that is written meanwhile counts twice instead of never.
        let in_memory = self.backlog.in_memory();
        let mut oldest = None;
        let partitions = self.partitions.upgrade()?.lock().clone();
        // A command also opens the topics that the queue has read only in the past. Its consumers must not wait for those jobs.
        let read = SortedSet::from_iter(
            partitions.iter().filter(|(_, partition)| partition.jobs.lock().has_had_consumer).map(|(it, _)| it.0),
        );
        let is_counted = |topic: &Topic| {
            (read.is_empty() || read.contains(&topic.id()))
                && !matches!(topic.check_open(), Err(Error::TopicDeleted { .. }))
        };
        let counted = || partitions.values().filter(|partition| is_counted(partition.topic()));
        let ends = || {
            counted().map(|partition| partition.log().visible_end(Visibility::APPENDED)).fold(0, u64::saturating_add)
        };
        let ends_before = ends();
        store_deaths(&Vec::from_iter(partitions.values().cloned()));
        for partition in counted() {
            // Until their options are applied, waiting jobs and duplicates would count as ready.
            partition.scan_without_waiting();
            let (count, unread) = partition.count_jobs();
            metrics.acked += partition.acked_in_place.value();
            metrics.duplicates += partition.duplicates.value();
            metrics.ready += count.ready + unread;
            metrics.in_flight += count.taken;
            metrics.delayed += count.delayed;
            metrics.dead_waiting += count.failed;
            metrics.done_beyond_prefix += count.done_beyond;
            metrics.expired += count.expired;
            metrics.is_paused |= partition.jobs.lock().is_paused;
            metrics.skipped += partition.skipped();
            metrics.partitions_full += usize::from(partition.is_full());
            // Ignore read errors here; `take` reports them.
            oldest = oldest.into_iter().chain(partition.oldest_job_time().ok().flatten()).min();
        }
        if metrics.unfinished() == 0 {
            // A job may have finished during the count, and have left another in a partition that was counted earlier.
            // Acquire: pairs with the Release in `Delivery::ack_with_batches`.
            metrics.in_flight = self.counters.pending_outputs.load(Ordering::Acquire) as u64;
            catch_up();
            metrics.ready = ends().saturating_sub(ends_before);
        }
        metrics.oldest_age = oldest.map(|at| self.clock.since(at));
        metrics.backlog = in_memory.and_then(|in_memory| {
            let values = metrics.unfinished();
            let bytes = counted().map(|partition| partition.local_backlog_bytes()).sum::<Option<u64>>()?;
            let age_in_memory = in_memory.since.map(|since| self.clock.uptime().saturating_sub(since));
            Some(backlog::Backlog {
                in_memory: in_memory.amount,
                on_disk: Amount { values, bytes: if values > 0 { bytes } else { 0 } },
                oldest_age: metrics.oldest_age.max(age_in_memory),
                dropped: metrics.skipped,
            })
        });
        Some(metrics)
    }
}
