//! The public `Topic` handle: a named set of partitions in one broker.

use std::fmt;
use std::sync::{Arc, Weak};

use crate::alert::Alert;
use crate::batch::encoded_len;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Meter, QuotaKey, QuotaType};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::replication::ControlCommand;
use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::partitions::{FirstAppend, Partitions};
use crate::common::config::{Start, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::metrics::PartitionMetrics;
use crate::common::record::Record;
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, PIPELINE_GROUP_PREFIX, PartitionId, TopicId, TopicName};
use crate::log::config::Settings;
use crate::log::disk_budget::BudgetExceeded;
use crate::log::holds::HoldOwner;
use crate::log::skipped;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::recovery::RecoveryReport;

/// The largest number of partitions that are all recovered before their topic counts as open. That takes a fraction of
/// a second. The partitions of a wider topic are recovered in the background, and at once if a caller needs them.
const RECOVERED_AT_ONCE: PartitionId = 1024;

/// A handle to a topic. The handle is cheap to clone and can be used from any thread.
///
/// [`Broker::topic`](crate::Broker::topic) creates the handle. The broker's data directory stays locked until every
/// handle is dropped or the broker is closed.
#[derive(Clone)]
pub struct Topic {
    inner: Arc<Inner>,
    caller: Caller,
    /// Keeps the redo log of atomic batches open after the last `Broker` is dropped. The registry's own handles have none,
    /// because the redo log owns the registry.
    _redo_log: Option<Arc<dyn HoldOwner>>,
}

struct Inner {
    name: TopicName,
    id: TopicId,
    settings: Arc<Settings>,
    /// Held while the topic is altered, deleted or closed, including during I/O. Readers never take this lock. Lock
    /// order: this lock first, then the lock of the broker's `MetadataStore`.
    altering: Mutex<()>,
    is_deleted: AtomicBool,
    partitions: Arc<Partitions>,
    context: Arc<BrokerContext>,
}

impl Drop for Inner {
    /// Shuts the partitions down before `context` releases the data directory lock.
    fn drop(&mut self) {
        self.partitions.abandon();
    }
}

impl Topic {
    /// Durably creates the partitions of a new topic, which the caller then adds to the topic list.
    pub(crate) fn create(context: &Arc<BrokerContext>, name: TopicName, entry: Entry) -> Result<Self> {
        let count = entry.config.partitions;
        let topic = Self::new(context, name, entry, 0);
        let partitions = &topic.inner.partitions;
        partitions.add(partitions.create(context, 0..count)?);
        context.maintenance.expect_work(&topic.known_config());
        Ok(topic)
    }

    /// Opens a stored topic and recovers its partitions, or starts to recover them if there are many.
    pub(crate) fn open(context: &Arc<BrokerContext>, name: TopicName, entry: Entry) -> Result<Self> {
        let count = entry.config.partitions;
        let topic = Self::new(context, name, entry, count);
        let (partitions, parallel) = (Arc::clone(&topic.inner.partitions), Arc::clone(&context.parallel));
        // A replica must be open at the Raft entry from which its shard resumes, so a node defers nothing.
        if count > RECOVERED_AT_ONCE && context.fs.allows_threads() && context.role().is_standalone() {
            // A partition that fails here, or that no thread opens, is opened by its first user, who gets the error.
            let recover = move || drop(parallel.for_each(&partitions.pending(), |at| partitions.get(*at).map(drop)));
            let _ = context.opener.submit(Box::new(recover));
        } else {
            parallel.try_for_each(&partitions.pending(), |at| partitions.get(*at).map(drop))?;
        }
        context.maintenance.expect_work(&topic.known_config());
        Ok(topic)
    }

    fn new(context: &Arc<BrokerContext>, name: TopicName, Entry { id, config }: Entry, stored: PartitionId) -> Self {
        let settings = Arc::new(Settings::new(config).sized_by(context.maintenance.budget().sizer()));
        let partitions = Arc::new(Partitions::new(context, name.clone(), id, Arc::clone(&settings), stored));
        let (altering, is_deleted, context) = (Mutex::new(()), AtomicBool::new(false), Arc::clone(context));
        let inner = Arc::new(Inner { name, id, settings, altering, is_deleted, partitions, context });
        Self { inner, caller: Caller::default(), _redo_log: None }
    }

    /// Returns whether `partition` has yet to be recovered, so that [`partition`](Self::partition) would block.
    pub(crate) fn is_pending(&self, partition: PartitionId) -> bool {
        self.inner.partitions.is_pending(partition)
    }

    /// Blocks until `partitions` are recovered, even if some fail, and returns the first error.
    pub(crate) fn recover(&self, partitions: &[PartitionId]) -> Result<()> {
        self.context().parallel.for_each(partitions, |at| self.partition(*at).map(drop))
    }

    /// Blocks until all partitions are recovered, even if some fail, and returns the first error.
    pub(crate) fn recover_all(&self) -> Result<()> {
        self.recover(&self.inner.partitions.pending())
    }

    /// Returns those of `appends` that may be the first of their kind in their partition, and would then wait for fsyncs.
    /// Returns none where [preparing](Self::prepare) them gains nothing: in a cluster, and without threads.
    pub(crate) fn unprepared(
        &self,
        appends: impl IntoIterator<Item = (PartitionId, FirstAppend)>,
    ) -> Vec<(PartitionId, FirstAppend)> {
        let Inner { partitions, context, .. } = &*self.inner;
        if !context.role().is_standalone() || !context.fs.allows_threads() {
            return Vec::new();
        }
        appends.into_iter().filter(|(partition, append)| partitions.is_unprepared(*partition, *append)).collect()
    }

    /// Runs the fsyncs that `appends` need for all their partitions at once, instead of one after another in the appends.
    pub(crate) fn prepare(&self, appends: &[(PartitionId, FirstAppend)]) {
        let _ = self.context().parallel.try_for_each(appends, |(partition, append)| {
            self.check_open().map(|()| self.inner.partitions.prepare(*partition, *append))
        });
    }

    /// Returns a handle to this topic whose operations are checked against the permissions of `caller`.
    pub(crate) fn for_caller(&self, caller: &Caller) -> Self {
        let redo_log = self.context().workers.holds.owner.get().and_then(Weak::upgrade);
        Self { inner: Arc::clone(&self.inner), caller: caller.clone(), _redo_log: redo_log }
    }

    /// Returns the identity whose permissions are checked for operations on this `Topic`.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns a meter that counts traffic of type `measure` against the quotas of this topic and of the principal that
    /// opened it.
    pub(crate) fn meter(&self, measure: QuotaType) -> Meter {
        let payer = |principal: &Principal| QuotaKey { principal: principal.clone(), client: "".into() };
        let payer = self.caller.principal().map(payer);
        Meter::new(&self.context().limiter, measure, payer, Some(self.name().clone()))
    }

    /// Returns this topic as a resource for [authorization checks](Caller::check).
    pub(crate) fn resource(&self) -> Resource<'_> {
        Resource::topic(self.name().as_str())
    }

    /// Returns the topic's name.
    pub fn name(&self) -> &TopicName {
        &self.inner.name
    }

    /// Returns the topic's unique ID. A topic that is deleted and created again gets a new ID.
    pub fn id(&self) -> TopicId {
        self.inner.id
    }

    /// Returns the topic's current configuration, including changes made with [`alter`](Self::alter).
    /// A remote handle asks its broker. A node that has lost its quorum returns the configuration that it has.
    ///
    /// ```
    /// # fn main() -> headwater::Result<()> {
    /// let orders = headwater::Broker::in_memory()?.topic("orders").create()?;
    /// assert_eq!(orders.config()?.retention, headwater::Retention::forever());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::Denied`] on a remote broker without the permission `DescribeConfigs`.
    /// - [`Error::Timeout`], [`Error::TopicDeleted`] or [`Error::Closed`].
    pub fn config(&self) -> Result<Arc<TopicConfig>> {
        self.check_open()?;
        self.context().knowledge.wait_for(ShardKey::METADATA, Freshness::Stale)?;
        let remote = self.context().role().remote();
        // The check comes first, so that a permission that is just being granted has applied to the refresh too.
        let known = remote.map_or(Ok(()), |remote| remote.check_settings_known(self.name()));
        if !matches!(known, Err(Error::Timeout { .. })) {
            remote.map_or(Ok(()), |remote| remote.refresh_topics(Some(self.name())))?;
        }
        self.check_open()?;
        known.map(|()| self.known_config())
    }

    /// Returns the settings that this handle has last seen. On a remote broker, those that it may not see have their defaults.
    pub(crate) fn known_config(&self) -> Arc<TopicConfig> {
        self.inner.settings.config()
    }

    /// Changes the topic's configuration while the topic is in use.
    ///
    /// The new configuration is durable when this method returns. It applies to all handles, starting with the next
    /// append, segment or fsync. If another thread alters the topic concurrently, `change` is called again with the
    /// updated configuration.
    ///
    /// - `partitions` can only grow. Producers use the new partitions immediately, so a key may map to a different
    ///   partition afterwards. Consumers and queues read the new partitions without being reopened.
    /// - `segment_bytes` applies to new segments.
    /// - A setting that follows the broker's defaults becomes the topic's own if its value changes, or with [`TopicConfig::set`].
    /// - `max_message_bytes` applies to records sent after the change. A batch that is already in flight is accepted.
    ///
    /// ```
    /// use headwater::{Broker, Retention};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create()?;
    /// orders.alter(|config| config.retention = Retention::bytes(10 << 30))?;
    /// assert_eq!(orders.config()?.retention.bytes, Some(10 << 30));
    ///
    /// let error = orders.alter(|config| config.partitions = 0).unwrap_err();
    /// assert_eq!(error.kind(), "invalid_config"); // and nothing has changed
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] if a value is out of range or the partition count would shrink.
    /// - [`Error::TopicDeleted`], [`Error::Denied`] or [`Error::Closed`].
    /// - [`Error::StorageFull`] or [`Error::Io`]. The old configuration stays in effect.
    pub fn alter(&self, mut change: impl FnMut(&mut TopicConfig)) -> Result<()> {
        self.alter_with(&mut change)
    }

    fn alter_with(&self, change: &mut dyn FnMut(&mut TopicConfig)) -> Result<()> {
        let Inner { name, id, context, .. } = &*self.inner;
        // Only a difference is sent to a remote broker, so it must be one from the current settings.
        context.role().refresh_topics(Some(name))?;
        loop {
            // `change` is user code, so no lock is held while it runs.
            let before = self.known_config();
            let mut after = TopicConfig::clone(&before);
            change(&mut after);
            after.check()?;
            let is_more = after.partitions != before.partitions;
            if is_more {
                self.caller.check(Operation::Alter, &self.resource())?;
            }
            if !before.is_identical(&TopicConfig { partitions: before.partitions, ..after.clone() }) {
                self.caller.check(Operation::AlterConfigs, &self.resource())?;
            }
            after.check_after(&before, name)?;
            self.check_open()?;
            let after = Arc::new(after);
            let is_altered = match context.role().replication() {
                None => self.alter_from(&before, after)?,
                Some(replication) => {
                    after.check_for_cluster()?;
                    replication.change(
                        ShardKey::METADATA,
                        ControlCommand::Alter { name: name.clone(), id: *id, before, after },
                    )?
                }
            };
            if is_altered {
                if is_more && context.producer_ids.may_have_names() {
                    self.warn_of_named_producers();
                }
                return Ok(());
            }
        }
    }

    /// Raises an alert if added partitions may defeat a named producer's deduplication. A remote broker raises its own.
    fn warn_of_named_producers(&self) {
        let Inner { name, id, context, .. } = &*self.inner;
        // A pipeline resends its records to their former partitions.
        let is_affected = |producer: &String| !producer.starts_with(PIPELINE_GROUP_PREFIX);
        let producer = match context.producer_ids.names(*id) {
            Ok(names) if !names.iter().any(is_affected) => return,
            Ok(names) => names.into_iter().find(is_affected),
            Err(_) => None,
        };
        context.alerts.raise(Alert::ResendsMayDuplicate { topic: name.to_string(), producer });
    }

    /// Replaces the configuration with `after` if it still equals `before`. Returns whether it was replaced.
    ///
    /// # Errors
    /// See [`alter`](Self::alter).
    pub(crate) fn alter_from(&self, before: &TopicConfig, after: Arc<TopicConfig>) -> Result<bool> {
        let Inner { name, id, settings, altering, partitions, context, .. } = &*self.inner;
        {
            let _altering = altering.lock();
            self.check_open()?;
            if !before.is_identical(&self.known_config()) {
                return Ok(false);
            }
            // Create the partition files before updating the topic list, so that every listed partition exists.
            let range = before.partitions..after.partitions;
            let added = (!range.is_empty()).then(|| partitions.create(context, range)).transpose()?;
            let changed = context.meta.change(name, Entry { id: *id, config: Arc::clone(&after) });
            changed.inspect_err(|_| added.iter().for_each(|added| added.abandon()))?;
            added.into_iter().for_each(|added| partitions.add(added));
            settings.alter(Arc::clone(&after));
        }
        if before.flush_interval != after.flush_interval {
            partitions.iter().flatten().for_each(|partition| partition.local_log().reschedule_flush());
        }
        context.maintenance.expect_work(&after);
        context.notify_topics_changed();
        Ok(true)
    }

    /// Returns a report for each partition that says how it was last shut down and what recovery did.
    ///
    /// In a [wide topic](crate::TopicBuilder::open), this blocks until all partitions are recovered, and leaves out those
    /// that cannot be opened. [`offsets`](Self::offsets) returns their errors.
    pub fn recovery(&self) -> impl Iterator<Item = &RecoveryReport> {
        let _ = self.recover_all();
        self.inner.partitions.iter().flatten().map(|partition| partition.log().report())
    }

    /// Returns each partition's metrics since it was opened, indexed by partition number.
    ///
    /// In a [wide topic](crate::TopicBuilder::open), this blocks until all partitions are recovered. One that cannot be
    /// opened has zeros.
    ///
    /// On a remote broker, the metrics are those of this handle, with the offsets that it has last seen.
    /// [`offsets`](Self::offsets) asks the broker.
    pub fn metrics(&self) -> Vec<PartitionMetrics> {
        let _ = self.recover_all();
        self.inner.partitions.iter().map(|partition| partition.map(|open| open.metrics()).unwrap_or_default()).collect()
    }

    /// Returns a partition's offset range, from the log start offset to the offset after the last record. If the log
    /// starts with a skipped loss, the range starts after it.
    ///
    /// # Errors
    /// - [`Error::UnknownPartition`], [`Error::TopicDeleted`] or [`Error::Denied`].
    /// - The errors of [`TopicBuilder::open`](crate::TopicBuilder::open), if the partition of a wide topic cannot be opened.
    /// - [`Error::Timeout`] if the partition is stored only on other nodes and none of them responds.
    pub fn offsets(&self, partition: PartitionId) -> Result<std::ops::Range<Offset>> {
        self.caller.check(Operation::Describe, &self.resource())?;
        self.check_not_deleted()?;
        self.catch_up_for(partition, Start::Latest)?;
        let log = self.partition(partition)?.log();
        let lost = skipped::at_start(log);
        log.offsets().map(|offsets| offsets.start.max(lost.end)..offsets.end)
    }

    /// Deletes a partition's records before `offset` and returns the new log start offset.
    ///
    /// The log start offset moves durably to exactly `offset`, even within a segment or a batch. Segments that lie
    /// entirely before it are removed, and housekeeping erases the rest, as described below. The log start
    /// offset never moves backwards, so the result can be greater than `offset`.
    ///
    /// A consumer positioned before the new start gets [`Error::OffsetOutOfRange`] from its next poll. Records that it
    /// has already fetched stay readable. Pass `offsets(partition)?.end` to delete all records; offsets are not reset.
    ///
    /// ```
    /// use headwater::{Broker, Error, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b"), Record::new(b"c")])?;
    /// assert_eq!(orders.delete_records_before(0, 2)?, 2);
    /// assert_eq!(orders.offsets(0)?, 2..3);
    /// assert_eq!(orders.delete_records_before(0, 1)?, 2); // the start never moves backwards
    /// assert!(matches!(orders.delete_records_before(0, 4), Err(Error::OffsetOutOfRange { end: 3, .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Erasure
    ///
    /// Once this call, retention, compaction or the deletion of its topic has removed a record, a running broker
    /// removes its bytes from every file of the data directory. The times are for the default
    /// [`BrokerBuilder::housekeeping_interval`](crate::BrokerBuilder::housekeeping_interval), plus the time to rewrite
    /// one segment per partition. They start again at a restart.
    ///
    /// | Where | Gone within |
    /// |---|---|
    /// | Segments, and the redo log of atomic batches | A minute after the removal |
    /// | The shared write-ahead log | A minute after the send, unless a partition with records in that file has failed or cannot be opened |
    /// | The copy of a waiting job | A minute after the job has finished or its topic was deleted; an hour while more than 4,096 copies or 4 MiB are waiting |
    /// | Any file of a cluster node that has a quorum, including its Raft log | Half an hour after the removal. For a job's copy, add the time above, and count from the last use of a queue that is closed |
    ///
    /// Erasure needs a live [`Broker`](crate::Broker) handle. A log start offset that keeps moving costs a rewrite in
    /// each pass, which waits while the disk limits leave no room for it. Erasing a job's copy can first copy all
    /// waiting jobs, which delays the pass. It also waits while the files of a deleted topic cannot be removed. These
    /// copies stay:
    ///
    /// - On purpose: `quarantine/`, corrupt files that were set aside, backups, and dead letters, which are records of
    ///   another topic.
    /// - A segment that is corrupt or spans a recorded loss, until all its records are deleted. Without the feature
    ///   `compression`, the same goes for a compressed batch.
    /// - The last Raft entries of a shard that has left a node, if the node never learned whether they were committed.
    ///
    /// Files are deleted, not overwritten, so the device may still have their blocks.
    ///
    /// # Errors
    /// - [`Error::OffsetOutOfRange`] if `offset` is greater than the log end offset.
    /// - [`Error::UnknownPartition`], [`Error::TopicDeleted`], [`Error::Denied`] or [`Error::Closed`].
    /// - [`Error::Fenced`] (the partition has failed) or [`Error::Io`]. No records are deleted.
    #[doc(alias = "DeleteRecords")]
    pub fn delete_records_before(&self, partition: PartitionId, offset: Offset) -> Result<Offset> {
        self.caller.check(Operation::Delete, &self.resource())?;
        self.check_open()?;
        self.catch_up_for(partition, Start::Offset(offset))?;
        let partition = self.partition(partition)?;
        partition.delete_before(offset).inspect(|_| self.context().maintenance.note_log_start(partition))
    }

    /// Blocks until a node knows enough of `partition` to resolve or to refuse the position `start`.
    ///
    /// # Errors
    /// [`Error::UnknownPartition`] or [`Error::Timeout`].
    pub(crate) fn catch_up_for(&self, partition: PartitionId, start: Start) -> Result<()> {
        let knowledge = &self.context().knowledge;
        knowledge.catch_up_if_connected((partition >= self.partition_count()).then_some(ShardKey::METADATA))?;
        let partition = self.partition(partition)?;
        match start {
            Start::Offset(offset) if offset > partition.log().end() => knowledge.catch_up([partition.shard()]),
            Start::Earliest | Start::Offset(_) => Ok(()),
            Start::Latest | Start::Timestamp(_) => {
                knowledge.wait_for(partition.shard(), Freshness::Stale)?;
                knowledge.see_own_writes([partition.shard()])
            }
        }
    }

    /// Returns the number of partitions that this handle knows. It never blocks, and needs no permission. A remote handle learns
    /// of added partitions a moment later.
    #[doc(alias = "partitionsFor")]
    #[inline]
    pub fn partition_count(&self) -> PartitionId {
        self.inner.partitions.count()
    }

    /// Returns a partition. Blocks to recover it if it is [pending](Self::is_pending).
    ///
    /// # Errors
    /// [`Error::UnknownPartition`], or the error from opening the partition.
    #[inline]
    pub(crate) fn partition(&self, partition: PartitionId) -> Result<&Arc<Partition>> {
        self.inner.partitions.get(partition)
    }

    /// Returns a partition if it exists and is open.
    #[inline(always)]
    pub(crate) fn open_partition(&self, partition: PartitionId) -> Option<&Arc<Partition>> {
        self.inner.partitions.get_open(partition)
    }

    pub(crate) fn context(&self) -> &Arc<BrokerContext> {
        &self.inner.context
    }

    /// In a cluster, rejects a send that would exceed this node's disk budget.
    ///
    /// The check happens before replication, because replicas cannot reject a committed batch and must wait for space.
    /// A standalone broker checks the budget when it appends instead.
    #[inline]
    pub(crate) fn check_budget(&self, bytes: impl FnOnce() -> usize) -> Result<()> {
        let context = self.context();
        if context.role().is_standalone() {
            return Ok(());
        }
        let needed = bytes() as u64;
        context.maintenance.budget().admit(needed).map_err(|BudgetExceeded { limit, left }| {
            let (path, min_free) = (context.topics_dir(), context.min_free);
            Error::StorageFull { path, free: left, needed, min_free, budget: Some(limit) }
        })
    }

    /// Checks that a record from an in-process producer fits the disk budget, has no empty job ID, and
    /// [is valid](Self::check_content).
    #[inline(always)]
    pub(crate) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        self.check_budget(|| encoded_len(record))?;
        if record.has_empty_job_id() {
            return Err(Self::empty_job_id());
        }
        self.check_content(record)
    }

    #[cold]
    fn empty_job_id() -> Error {
        Error::InvalidRecord { what: Record::EMPTY_JOB_ID.into() }
    }

    /// Checks that a record has a timestamp within the topic's limits, and a key if the topic is compacted.
    #[inline(always)]
    pub(crate) fn check_content(&self, record: &Record<'_>) -> Result<()> {
        if let Some(timestamp) = record.timestamp
            && let Some(window) = self.inner.settings.timestamp_window(&self.context().clock)
        {
            window.check(timestamp, self.name())?;
        }
        if record.key.is_some() || !self.inner.settings.compacts() {
            return Ok(());
        }
        Err(self.missing_key())
    }

    #[cold]
    fn missing_key(&self) -> Error {
        let what = format!("a record without a key, in {}, which is a compacted topic; set a key", self.name());
        Error::InvalidRecord { what }
    }

    /// Returns an error if the broker is closed or the topic has been deleted.
    #[inline]
    pub(crate) fn check_open(&self) -> Result<()> {
        self.inner.context.check_open()?;
        self.check_not_deleted()
    }

    #[inline]
    fn check_not_deleted(&self) -> Result<()> {
        // Acquire: pairs with the Release in `delete_with`.
        if self.inner.is_deleted.load(Ordering::Acquire) {
            return Err(Error::TopicDeleted { topic: self.inner.name.to_string() });
        }
        Ok(())
    }

    /// Runs `delete`, which removes the topic from the topic list, and marks the topic as deleted if it succeeds.
    /// Concurrent configuration changes are blocked meanwhile.
    pub(crate) fn delete_with<R>(&self, delete: impl FnOnce() -> Result<R>) -> Result<R> {
        let altering = self.inner.altering.lock();
        let deleted = delete()?;
        // Release: pairs with the Acquire in `check_not_deleted`.
        self.inner.is_deleted.store(true, Ordering::Release);
        drop(altering);
        Ok(deleted)
    }

    /// Stops all writes to the partitions of a deleted topic and wakes their waiters. Call this with no lock held,
    /// because wakers run user code.
    pub(crate) fn end_deleted(&self) {
        self.inner.partitions.stop_opening(Error::TopicDeleted { topic: self.inner.name.to_string() });
        for partition in self.inner.partitions.iter().flatten() {
            partition.mark_deleted();
        }
    }

    pub(super) fn open_partitions(&self) -> impl Iterator<Item = &Arc<Partition>> {
        self.inner.partitions.iter().flatten()
    }

    /// Stops opening and adding partitions because the broker closes, and returns the open ones for the caller to close.
    pub(crate) fn begin_close(&self) -> impl Iterator<Item = &Arc<Partition>> {
        // Wait for a configuration change to finish. Later ones find the broker closed.
        drop(self.inner.altering.lock());
        self.inner.partitions.stop_opening(Error::Closed { what: "the broker" });
        self.inner.partitions.iter().flatten()
    }
}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { name, id, .. } = &*self.inner;
        let partitions = self.partition_count();
        f.debug_struct("Topic").field("name", name).field("id", id).field("partitions", &partitions).finish()
    }
}
