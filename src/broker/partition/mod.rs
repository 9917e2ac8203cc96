//! A partition: serializes appends, assigns their offsets and notifies readers.
//!
//! Producers on many threads submit batches to a lock-free queue. The thread that holds the append lock also appends
//! the batches of the others (flat combining; see `ring`). Batches arrive encoded and checksummed, so the work under
//! the lock is only to assign offsets and copy the bytes.

pub(crate) mod producer_state;
pub(crate) mod append_request;
pub(crate) mod atomic_batch;
pub(crate) mod offset_lookups;
pub(crate) mod replication;
pub(crate) mod pending_batch;
mod appender;
pub(crate) mod append;
mod replica;
#[cfg(feature = "listener")]
pub(crate) mod active_producers;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::appender::{Appender, Producers, Shared};
use crate::broker::partition::pending_batch::PendingBatch;
use crate::broker::partition::producer_state::ids::{DeletedName, ProducerIdAndEpoch};
use crate::broker::partition::producer_state::snapshot::Snapshots;
use crate::broker::partition::producer_state::state::{DELETION, NAMED_PRODUCER_ID_MIN, ProducerEntry, ProducerStates};
use crate::broker::partition::replication::{Replica, ReplicaCounts, ReplicaPoint, Replicated, Role};
use crate::common::config::{Acks, Visibility};
use crate::common::error::{Corruption, Error, Result};
use crate::common::metrics::PartitionMetrics;
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::log::config::Settings;
use crate::log::failure::LogFailure;
use crate::log::isolation::index::TransactionIndex;
use crate::log::proxy::ProxyLog;
use crate::log::segments::Freed;
use crate::log::writer::LogWriter;
use crate::log::{Log, LogSpec, TruncationListener};
use crate::platform::blocking::run_or_defer;
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, AtomicU64, Ordering};
use crate::platform::time::{Clock, Deadline};
use crate::ring::{Combiner, Notify, Waiting};
use crate::storage::file_name::{CONTROL, FileName};

/// The maximum number of batches that can wait in a partition's queue while another thread is appending. Every
/// partition allocates the queue up front, so it is short. A sender that finds it full waits for the append lock.
const QUEUE_CAPACITY: usize = 32;
/// How long a caller waits for this node to apply a batch that the cluster has committed.
const BEHIND_MAX: Duration = Duration::from_secs(30);
/// The interval at which such a caller checks whether it should go on waiting.
const BEHIND_CHECK: Duration = Duration::from_millis(250);

/// An open partition.
pub(crate) struct Partition {
    /// The log that readers used when the partition was opened. In a cluster, it is replaced when this node gains or
    /// loses its replica; [`Log::current`] returns the log that is in use now.
    log: Arc<Log>,
    /// The log end offset after recovery.
    end_when_opened: Offset,
    appender: Combiner<Appender>,
    shared: Arc<Shared>,
    snapshots: Arc<Snapshots>,
    /// The handle for proposing writes to the cluster, or `None` on a standalone broker.
    replicated: Option<Replicated>,
    /// The producers' unsent batches, which are submitted when the partition closes. A thread that holds this lock must
    /// not take another.
    pending_batches: Mutex<Vec<Weak<dyn PendingBatch>>>,
}

/// Opens a replica whose log is too corrupt to open normally, by moving its last segment or, if that is not enough, all
/// its files to the quarantine directory. The missing records are later copied from other replicas. `start` is the
/// partition's log start offset in the last Raft snapshot; a log that begins after it is quarantined entirely.
fn open_shortened(spec: LogSpec, start: Offset) -> Result<(Arc<Log>, LogWriter)> {
    let LogSpec { fs, dir, quarantine, .. } = &spec;
    let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let base = |name: &str| if let FileName::Segment(base) = FileName::parse(name)? { Some(base) } else { None };
    let bases = || names.iter().filter_map(|name| base(name));
    let open = || Log::open(LogSpec { is_new: true, ..spec.clone() });
    // Without a control file, the log starts at its first existing segment.
    if bases().min() <= Some(start) {
        let last = bases().max();
        quarantine
            .move_files(&**fs, dir, |name| name == CONTROL || base(name).is_some_and(|base| Some(base) == last))?;
        match open() {
            Err(Error::Damaged(_)) => {}
            opened => return opened,
        }
    }
    quarantine.move_files(&**fs, dir, |_| true)?;
    open()
}

impl Partition {
    /// Opens the partition in `spec.dir` and runs crash recovery.
    ///
    /// # Errors
    /// The errors of [`Log::open`] and [`rewind_to`](Self::rewind_to).
    pub(crate) fn open(spec: LogSpec, clock: Clock, role: &Role) -> Result<Arc<Self>> {
        let (fs, dir, owner) = (Arc::clone(&spec.fs), spec.dir.clone(), spec.owner);
        let place = (owner.topic, owner.partition);
        let replica = role.replication().map(|by| by.replica(&spec.partition, place));
        let shard = ShardKey::of(spec.partition.topic.as_str(), place);
        let replicated =
            replica.clone().map(|Replica { others, .. }| Replicated { role: role.clone(), shard, place, others });
        let clock = replica.as_ref().map_or(clock, |replica| replica.clock.clone());
        let spec = LogSpec { is_new: spec.is_new || role.is_remote(), ..spec };
        let (log, writer) = match Log::open(spec.clone()) {
            Err(Error::Damaged(_)) if let Some(replica) = &replica => open_shortened(spec, replica.point.start)?,
            opened => opened?,
        };
        let (snapshots, loaded) = Snapshots::open(&fs, &dir, owner, log.start(), log.end())?;
        let snapshots = Arc::new(snapshots);
        let producers = Producers::open(&log, Arc::clone(&snapshots), loaded, clock)?;
        let shared = Arc::new(Shared {
            announced_end: AtomicU64::new(0),
            appended: Arc::new(if replicated.is_some() { Notify::new() } else { Notify::asymmetric() }),
            unnotified: crossbeam::queue::SegQueue::new(),
            batches: Counter::new(),
            records: Counter::new(),
            bytes: Counter::new(),
            refused: Counter::new(),
            skipped: Counter::new(),
            bytes_read: Counter::new(),
            transactions: TransactionIndex::new(),
            has_transactions: AtomicBool::new(producers.states.has_transactions()),
        });
        let (log_too, shared_too) = (Arc::clone(&log), Arc::clone(&shared));
        let appender = Appender {
            log: log_too,
            writer,
            shared: shared_too,
            producers,
            is_closed: false,
            replay_offset: None,
            lacks_records: false,
        };
        let combiner = Combiner::new(QUEUE_CAPACITY, appender);
        let log = match replica.as_ref().filter(|replica| replica.is_remote) {
            Some(replica) => {
                log.open_proxy(ProxyLog::new(Arc::clone(&replica.others) as _, Arc::clone(&shared.appended)))?
            }
            None => log,
        };
        let this = Arc::new(Self {
            end_when_opened: log.end(),
            log,
            appender: combiner,
            shared,
            snapshots,
            replicated,
            pending_batches: Mutex::new(Vec::new()),
        });
        // The typed binding lets the argument below coerce to `Weak<dyn TruncationListener>`.
        let weak: Weak<Self> = Arc::downgrade(&this);
        this.local_log().set_truncation_listener(weak);
        replica.map_or(Ok(()), |replica| this.rewind_to(&replica.point))?;
        Ok(this)
    }

    /// Returns the log end offset that recovery found when the partition was opened.
    pub(crate) fn end_when_opened(&self) -> Offset {
        self.end_when_opened
    }

    /// Returns the topic name and partition number.
    pub(crate) fn name(&self) -> &TopicPartition {
        self.log().partition()
    }

    /// Returns the log to read from and to wait on for fsyncs. If this node has no up-to-date replica of the partition,
    /// the result is a proxy log, which fetches records from other nodes.
    #[inline]
    pub(crate) fn log(&self) -> &Arc<Log> {
        self.log.current()
    }

    /// Returns the topic's current configuration, which all logs of the partition share.
    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        self.log.settings()
    }

    /// Returns the log in this node's data directory, even while readers fetch the partition from other nodes through
    /// the proxy that [`log`](Self::log) returns.
    pub(crate) fn local_log(&self) -> Arc<Log> {
        self.with_appender(|appender| Arc::clone(&appender.log))
    }

    /// Returns whether the partition is replicated. An append then takes effect only when a quorum commits it.
    pub(crate) fn is_replicated(&self) -> bool {
        self.replicated.is_some()
    }

    /// Returns the handle for proposing writes to the cluster, if the partition is replicated.
    pub(crate) fn replicated(&self) -> Option<&Replicated> {
        self.replicated.as_ref()
    }

    /// Returns the key of the shard that replicates the partition. Outside a cluster, that is the metadata shard's.
    pub(crate) fn shard(&self) -> ShardKey {
        self.replicated.as_ref().map_or(ShardKey::METADATA, |it| it.shard)
    }

    /// Records on disk that the log is open for writing, ahead of the first append. This takes one fsync, which could
    /// otherwise block a producer's `Drop`. Errors are ignored, because the first append will report them.
    pub(crate) fn expect_appends(&self) {
        let _ = self.log().flush().mark_open(self.log());
    }

    /// Writes the first producer snapshot ahead of the first idempotent batch, without the append lock. Errors are
    /// ignored, because that batch will report them.
    pub(crate) fn expect_producers(&self) {
        let _ = self.snapshots.write_first(|| self.log().flush().durable());
    }

    /// Returns `batch` with the topic's codec, or `None` if it is stored as it is. In a cluster, the node that proposes a
    /// batch compresses it.
    #[inline]
    fn compress(&self, batch: &[u8]) -> Option<Vec<u8>> {
        let settings = self.log().settings();
        settings.compressor()?.compress_within(batch, settings.max_message_bytes())
    }

    /// Checks that enough replicas are in sync for a send with `acks`. As in Kafka, `min.insync.replicas` counts at most
    /// as the number of replicas, and does not apply to a sender that does not ask for durability.
    ///
    /// # Errors
    /// [`Error::NotEnoughReplicas`].
    #[inline]
    pub(crate) fn check_in_sync(&self, acks: Acks) -> Result<()> {
        match &self.replicated {
            Some(replicated) if acks != Acks::Appended && self.log().settings().min_in_sync() > 1 => {
                self.check_replica_counts(replicated.replica_counts())
            }
            _ => Ok(()),
        }
    }

    fn check_replica_counts(&self, ReplicaCounts { in_sync, voters }: ReplicaCounts) -> Result<()> {
        let required = self.log().settings().min_in_sync().min(voters);
        // Every commit needs a quorum. Up to that size, the counts could only reject a send because they are stale.
        if in_sync >= required || required <= voters / 2 + 1 {
            return Ok(());
        }
        Err(Error::NotEnoughReplicas { partition: self.name().clone(), in_sync, required })
    }

    /// Blocks until this node has applied the committed records before `end`. The caller can then read them locally.
    ///
    /// # Errors
    /// [`Error::Timeout`] if this node does not catch up in time.
    pub(crate) fn wait_until_applied(&self, end: Offset) -> Result<()> {
        self.wait_until_applied_or(end, || false)
    }

    /// Blocks until this node has applied the committed records before `end`, or until `gives_up` returns `true`.
    fn wait_until_applied_or(&self, end: Offset, gives_up: impl Fn() -> bool) -> Result<()> {
        let is_here = || {
            let log = self.log();
            log.remote().inspect(|remote| remote.advance_offsets(0..end));
            // If the topic was deleted first, the batch will never be applied.
            let is_deleted = || matches!(log.failure(), Some(LogFailure::Deleted)) && !log.is_superseded();
            (log.end() >= end || is_deleted() || gives_up()).then_some(())
        };
        let deadline = Deadline::after(BEHIND_MAX);
        while self.shared.appended.wait_without_spinning(Deadline::after(BEHIND_CHECK), is_here).is_none() {
            if deadline.left().is_none() {
                let way_out = "the appended records are committed; `cluster().status()` shows this node's lag";
                return Err(Error::Timeout { what: "catching up with the cluster", after: BEHIND_MAX, way_out });
            }
        }
        Ok(())
    }

    /// Rewinds this replica to the Raft entry that `point` describes, so that later entries can be replayed. This
    /// resets the producer state and the offset at which the next entry is applied.
    ///
    /// If the log has lost records before `point`, the caller must [copy](Self::copy) them from other replicas and call
    /// this method again.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the producer snapshot in `point` cannot be decoded.
    pub(crate) fn rewind_to(&self, point: &ReplicaPoint) -> Result<()> {
        let log = self.local_log();
        let states = match point.producers.is_empty() {
            true => ProducerStates::default(),
            false => match self.snapshots.parse(&point.producers, point.end) {
                Some(states) => states,
                None => {
                    let (partition, path, to) = (self.name().clone(), log.dir().to_path_buf(), point.end);
                    let reason = "the producer snapshot is unreadable";
                    return Err(Error::Damaged(Arc::new(Corruption {
                        partition,
                        path,
                        position: 0,
                        from: to,
                        to,
                        reason,
                    })));
                }
            },
        };
        self.with_appender(|appender| {
            appender.replay_offset = Some(point.end).filter(|from| *from < log.end());
            appender.producers.is_used = !states.is_empty();
            self.shared.note_transactions(states.has_transactions());
            appender.producers.states = states;
        });
        // Records that the cluster has deleted must not reappear on this replica.
        log.delete_before(point.start.min(log.end())).map(drop)
    }

    /// Fences all older epochs of `producer` in this partition.
    ///
    /// # Errors
    /// Fails if the partition is replicated and a quorum does not commit the change in time.
    pub(crate) fn raise_epoch(&self, producer: &ProducerIdAndEpoch) -> Result<()> {
        match &self.replicated {
            None => self.apply_epoch(producer.id(), producer.epoch),
            Some(replicated) => replicated.raise_epoch(producer.id(), producer.epoch)?,
        }
        Ok(())
    }

    /// Fences the producer of a deleted name, and drops its sequence numbers.
    ///
    /// # Errors
    /// As [`raise_epoch`](Self::raise_epoch).
    pub(crate) fn delete_producer(&self, name: &DeletedName) -> Result<()> {
        if let Some(replicated) = &self.replicated {
            return name.ids.iter().try_for_each(|id| replicated.raise_epoch(*id, DELETION));
        }
        // A restart before the next snapshot brings an entry back, so each deletion also covers the earlier ones.
        let earlier = self.with_appender(|appender| {
            let named = appender.producers.states.entries.range(NAMED_PRODUCER_ID_MIN..);
            Vec::from_iter(named.filter(|(id, entry)| !entry.is_deleted() && name.is_unused(**id)).map(|(id, _)| *id))
        });
        name.ids.iter().chain(&earlier).for_each(|id| self.apply_epoch(*id, DELETION));
        Ok(())
    }

    /// Fences all epochs of a producer before `epoch` on this node. In a cluster, the change must already be committed.
    pub(crate) fn apply_epoch(&self, producer_id: i64, epoch: i16) {
        self.with_appender(|appender| {
            let Producers { states, is_used, clock, .. } = &mut appender.producers;
            states.raise(producer_id, epoch, clock.now());
            *is_used = true;
        });
    }

    /// Deletes the segments before `offset`, as [`Log::trim_to`] does. For a replicated partition, moves the log start
    /// offset to exactly `offset` on all replicas.
    ///
    /// # Errors
    /// The errors of [`Log::trim_to`], or a timeout if a quorum does not commit the change.
    pub(crate) fn trim_to(&self, offset: Offset) -> Result<Freed> {
        let Some(replicated) = &self.replicated else { return self.log().trim_to(offset) };
        let log = self.log();
        let before = log.deleted();
        replicated.trim(offset)?;
        let after = log.deleted();
        Ok(Freed { segments: after.0 - before.0, bytes: after.1 - before.1 })
    }

    /// Deletes the segments before `offset` like [`trim_to`](Self::trim_to), for a caller that may hold an append lock.
    /// Keeps the records that no producer snapshot covers, because taking one needs that lock.
    pub(crate) fn trim_without_append_lock(&self, offset: Offset) -> Result<Freed> {
        self.log().trim_to(offset.min(self.snapshots.covered_end(self.log().flush().flushed())))
    }

    /// Returns whether this node runs retention for the partition. Two nodes do: the leader of the partition's Raft
    /// group, and the group coordinator, which knows the committed offsets.
    pub(crate) fn decides_on_retention(&self) -> bool {
        self.is_coordinated_here() || self.replicated.as_ref().is_some_and(|it| it.is_leader())
    }

    /// Returns the time against which to measure the age of records when this broker's clock shows `own`, or `None` if none
    /// may be deleted for its age yet.
    pub(crate) fn deletion_time(&self, own: Timestamp) -> Option<Timestamp> {
        self.replicated.as_ref().map_or(Some(own), |replicated| replicated.role.deletion_time(own))
    }

    /// Returns whether this node coordinates the consumer groups that read the partition.
    pub(crate) fn is_coordinated_here(&self) -> bool {
        self.replicated.as_ref().is_none_or(|replicated| replicated.role.term().is_some())
    }

    /// Advances the log start offset to `offset` on all replicas, as [`Log::delete_before`] does for one log.
    ///
    /// # Errors
    /// The errors of [`Log::delete_before`], or a timeout if a quorum does not commit the change.
    pub(crate) fn delete_before(&self, offset: Offset) -> Result<Offset> {
        let Some(replicated) = &self.replicated else { return self.log().delete_before(offset) };
        self.log().check_end(offset)?;
        replicated.trim(offset)?;
        Ok(self.log().offsets()?.start)
    }

    /// Returns the sequence state with which `producer`, an idempotent producer that the application has named, resumes
    /// writing to this partition.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`] if a newer epoch exists, or [`Error::Timeout`] if the cluster does not respond in
    /// time.
    pub(crate) fn producer_entry(&self, producer: &ProducerIdAndEpoch) -> Result<ProducerEntry> {
        self.wait_until_applied(self.log().known_end())?;
        let standing = match self.replicated.as_ref().filter(|_| self.log().remote().is_some()) {
            Some(replicated) => replicated.others.producer_entry(&producer.ids, producer.epoch)?,
            None => self.local_producer_entry(&producer.ids, producer.epoch),
        };
        standing.map_err(|current| Error::ProducerFenced { producer_id: producer.id(), epoch: producer.epoch, current })
    }

    /// Returns the sequence state of a named idempotent producer according to this node's log. `ids` lists all producer
    /// IDs that the name has had. If a newer epoch than `epoch` has fenced the producer, returns that epoch as the
    /// error.
    pub(crate) fn local_producer_entry(&self, ids: &[i64], epoch: i16) -> Result<ProducerEntry, i16> {
        self.with_appender(|appender| appender.producers.states.producer_entry(ids, epoch))
    }

    /// Submits a batch for appending without waiting for the result, which is delivered through
    /// `submission.completion`. On a standalone broker, the batch is appended by this thread, or by the thread that is
    /// already appending to the partition.
    ///
    /// This wakes nobody. Use it through [`Submissions`](append::Submissions), which does.
    pub(crate) fn submit(&self, mut submission: AppendRequest, acks: Acks) {
        match &self.replicated {
            None => {
                if let Some(compressed) = self.compress(&submission.bytes) {
                    submission.bytes = compressed;
                }
                self.appender.submit((submission, acks));
            }
            Some(replicated) => {
                if seeded_bug!("cluster_ack_before_apply") {
                    let end = self.log().end();
                    let finished = std::mem::replace(&mut submission.completion, Arc::new(Completion::new()));
                    finished.complete(Ok(end..end + u64::from(submission.count)));
                    finished.done().notify_all();
                }
                replicated.submit(None, submission);
            }
        }
    }

    /// Proposes a batch to the cluster, to be appended only if the log end offset is `expected`. Does not block.
    ///
    /// # Panics
    /// If the partition is not replicated.
    pub(crate) fn submit_at(&self, expected: Offset, submission: AppendRequest) {
        let replicated = self.replicated.as_ref().expect("`submit_at` requires a replicated partition");
        replicated.submit(Some(expected), submission);
    }

    /// Runs `work` under the lock that serializes the partition's appends, and then wakes readers and senders. While
    /// holding the lock, this thread may also append other threads' batches, and those threads rely on being woken. The
    /// caller must hold no lock that a user's waker could need.
    fn with_appender<R>(&self, work: impl FnOnce(&mut Appender) -> R) -> R {
        let result = self.appender.with(work);
        self.notify_waiters();
        result
    }

    /// Wakes readers and the send futures of completed batches, and writes any producer snapshots that are due.
    ///
    /// A waker is user code and may even send to this partition, so no lock may be held. Every thread that has held the
    /// append lock must call this afterwards.
    #[inline(never)]
    fn notify_waiters(&self) {
        self.notify_waiters_inline();
    }

    #[inline(always)]
    fn notify_waiters_inline(&self) {
        self.wake_readers();
        // Popping from an empty queue would cost a fence.
        if self.snapshots.is_due() || !self.shared.unnotified.is_empty() {
            self.finish_appends();
        }
    }

    /// Writes the producer snapshots that are due, and wakes the send futures of completed batches.
    #[inline(never)]
    fn finish_appends(&self) {
        if self.snapshots.is_due() && self.snapshots.has_writable(self.log().flush().durable()) {
            let (snapshots, durable) = (Arc::clone(&self.snapshots), self.log().flush().durable());
            run_or_defer(move || snapshots.write_due(durable));
        }
        while !self.shared.unnotified.is_empty()
            && let Some(completion) = self.shared.unnotified.pop()
        {
            completion.done().notify_all();
        }
    }

    /// Wakes the readers, because more records may be readable: after a repair, say, or the end of a transaction. A waker
    /// is user code, so no lock may be held.
    #[inline(always)]
    pub(crate) fn wake_readers(&self) {
        if !self.shared.appended.is_idle() {
            self.shared.appended.notify(self.count_unannounced());
        }
        let log = self.log();
        log.flush().high_watermark().wake_unless_held();
        log.wake_followers();
    }

    /// Returns how many idle takers of a queue to wake: one for each record since the last call, and at least one.
    #[cold]
    fn count_unannounced(&self) -> u64 {
        let end = self.log().end();
        // Relaxed: only a hint, because a taker that finds a job wakes the next one.
        end.saturating_sub(self.shared.announced_end.swap(end, Ordering::Relaxed)).max(1)
    }

    /// Blocks until the records before `end` are as durable as `acks` requires.
    ///
    /// # Errors
    /// [`Error::Fenced`] if an fsync failed.
    #[inline]
    pub(crate) fn wait_for(&self, acks: Acks, end: Offset) -> Result<()> {
        match acks {
            Acks::Appended => Ok(()),
            Acks::Synced | Acks::Replicated => self.log().sync_to(end),
        }
    }

    /// Returns the [`Notify`] that fires when more records become readable with `visibility`.
    pub(crate) fn visibility_notify(&self, visibility: Visibility) -> &Notify {
        match visibility {
            Visibility::Committed if self.replicated.is_none() => self.log().flush().high_watermark().advanced(),
            Visibility::Durable if self.replicated.is_none() => self.log().flush().synced(),
            _ => &self.shared.appended,
        }
    }

    /// Returns a registration for appends, the close and the deletion that does not borrow the partition.
    pub(crate) fn waiting_for_appends(&self) -> Waiting<Arc<Notify>> {
        Waiting::new(Arc::clone(&self.shared.appended))
    }

    /// Returns the index of the partition's transaction markers and aborted records.
    pub(crate) fn transactions(&self) -> &TransactionIndex {
        &self.shared.transactions
    }

    /// Adds `offsets` to the partition's `offsets_skipped` metric.
    pub(crate) fn count_skipped(&self, offsets: u64) {
        self.shared.skipped.add(offsets);
    }

    /// Adds `bytes` to the partition's `bytes_read` metric, which counts the bytes of the batches that readers fetched.
    pub(crate) fn count_read(&self, bytes: usize) {
        self.shared.bytes_read.add(bytes as u64);
    }

    /// Registers the batch in which a producer collects unsent records, so that they are submitted before the partition
    /// closes.
    pub(crate) fn register_pending_batch(&self, holder: Weak<dyn PendingBatch>) {
        let mut holders = self.pending_batches.lock();
        holders.retain(|holder| holder.strong_count() > 0);
        holders.push(holder);
    }

    /// Submits the records that producers are still holding back for this partition until their linger time expires.
    pub(crate) fn submit_pending_batches(&self) {
        let holders: Vec<_> = self.pending_batches.lock().iter().filter_map(Weak::upgrade).collect();
        for holder in holders {
            holder.submit_now();
        }
    }

    /// Closes the partition: rejects further appends, fsyncs the log and marks it as cleanly closed.
    ///
    /// # Errors
    /// [`Error::Fenced`], [`Error::Io`].
    pub(crate) fn close(&self) -> Result<()> {
        self.stop();
        let log = self.local_log();
        if log.sync_local(log.end()).is_ok() {
            let (end, snapshot) = self.with_appender(|appender| {
                let end = appender.log.end();
                (end, self.snapshots.serialize(&appender.producers.states, end))
            });
            // If this fails, the next open rebuilds the producer state by scanning the log.
            let _ = self.snapshots.write_now(end, &snapshot);
        }
        self.snapshots.abandon();
        let closed = log.close();
        // Wake all waiters so that they see that the partition is closed.
        self.visibility_notify(Visibility::APPENDED).notify_all();
        self.log().flush().wake_all_waiters();
        closed
    }

    /// Shuts the partition down without an fsync, just before the broker unlocks its data directory. Producers' unsent
    /// batches are appended first. Afterwards neither producers nor background threads touch the partition's files.
    pub(crate) fn abandon(&self) {
        self.stop();
        self.snapshots.abandon();
        self.local_log().abandon();
    }

    /// Rolls a new segment if the active one has reached its maximum age, or if the log end offset equals `expired`.
    /// The caller sets `expired` to the log end offset at which it found that all records had expired.
    ///
    /// Returns whether the log was rolled. If so, the sealed segment has been fsynced.
    ///
    /// # Errors
    /// The errors of [`LogWriter::append`].
    pub(crate) fn roll_if_old(&self, now: Timestamp, expired: Option<Offset>) -> Result<bool> {
        let log = self.local_log();
        let has_rolled = self.roll_without_sync(now, expired)?;
        if has_rolled {
            log.flush().sync_sealed(&log)?;
        }
        Ok(has_rolled)
    }

    /// Rolls the log like [`roll_if_old`](Self::roll_if_old), and leaves the fsync to a later flush.
    pub(crate) fn roll_without_sync(&self, now: Timestamp, expired: Option<Offset>) -> Result<bool> {
        self.with_appender(|appender| match appender.is_closed {
            true => Ok(false),
            false => appender.writer.roll_if_old(now, expired),
        })
    }

    /// Shuts the partition down because its topic was deleted: fails pending batches, rejects further appends, stops
    /// all writes and wakes every waiter.
    pub(crate) fn mark_deleted(&self) {
        self.log().mark_deleted();
        if self.log().remote().is_some() {
            self.local_log().mark_deleted();
        }
        self.snapshots.abandon();
        // In a cluster, a sender may hold its batch's lock while it waits for this thread, so submitting the batch
        // could deadlock. The batch is rejected when its linger time expires instead.
        if !self.is_replicated() {
            self.submit_pending_batches();
            // Wait for an append in progress, because it may create files in the directory that is removed next.
            self.with_appender(|_| ());
        }
        self.notify_waiters();
        self.visibility_notify(Visibility::APPENDED).notify_all();
    }

    /// Submits the producers' unsent batches and makes the partition reject any later appends.
    fn stop(&self) {
        self.submit_pending_batches();
        self.with_appender(|appender| {
            appender.is_closed = true;
            appender.writer.close_window();
            // After a failure, the next start saves and clears the staged batches.
            let _ = appender.writer.unstage();
        });
    }

    /// Returns the size of the batches that were appended since the partition was opened.
    pub(crate) fn bytes_appended(&self) -> u64 {
        self.shared.bytes.value()
    }

    pub(crate) fn metrics(&self) -> PartitionMetrics {
        let (segments, bytes_on_disk) = self.log().size();
        let (segments_deleted, bytes_deleted) = self.log().deleted();
        PartitionMetrics {
            segments,
            bytes_on_disk,
            segments_deleted,
            bytes_deleted,
            oldest_ahead_ms: self.log().ahead_ms(),
            batches_appended: self.shared.batches.value(),
            records_appended: self.shared.records.value(),
            bytes_appended: self.bytes_appended(),
            bytes_read: self.shared.bytes_read.value(),
            appends_refused: self.shared.refused.value(),
            offsets_skipped: self.shared.skipped.value(),
            log_start: self.log().start(),
            log_end: self.log().end(),
            durable_end: self.log().durable_end(),
        }
    }
}

impl TruncationListener for Partition {
    /// Persists a snapshot of the idempotent producers' state before the records below `end` are deleted, because that
    /// state could no longer be rebuilt from them.
    fn before_truncation(&self, end: Offset) -> Result<()> {
        if self.snapshots.covers(end) || seeded_bug!("idempotence_lost_with_records") {
            return Ok(());
        }
        let (offset, snapshot) = self.with_appender(|appender| {
            let end = appender.log.end();
            (end, self.snapshots.serialize(&appender.producers.states, end))
        });
        self.local_log().sync_local(offset)?;
        self.snapshots.write_now(offset, &snapshot)
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Partition").field("name", self.name()).field("end", &self.log().end()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    //! Tests that send futures are woken. One that is not woken would wait for ever, although its record is in the log.

    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::broker::partition::append::Appendable;
    use crate::common::config::TopicConfig;
    use crate::common::record::Record;
    use crate::ring::Waiting;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn partition() -> Arc<Partition> {
        Partition::open(LogSpec::in_memory(TopicConfig::default()), Clock::manual(Timestamp(0)), &Role::Standalone)
            .expect("opened")
    }

    /// A producer's own check of the broker comes before the append lock, so it cannot keep out a send that races with the close.
    #[test]
    fn stopped_partition_refuses_the_next_batch_of_a_stream() {
        let partition = partition();
        let mut builder = BatchBuilder::new();
        builder.push(&Record::new("v"), Timestamp(0)).expect("taken");
        let mut send =
            || partition.start_plain_append((&mut builder).encoded(), Timestamp(0), Acks::Appended).map(drop);
        (0..3).for_each(|_| send().expect("appended"));
        partition.stop();
        assert!(matches!(send(), Err(Error::Closed { .. })));
        assert_eq!(partition.log().end(), 3);
    }

    #[test]
    fn append_lock_holder_notifies_batches_of_other_threads() {
        let partition = partition();
        let (completion, woken) = (Arc::new(Completion::new()), Arc::new(Woken::default()));
        let mut waiting = Waiting::new(completion.done());
        waiting.arm(&Waker::from(Arc::clone(&woken)));
        let submit = || {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("v"), Timestamp(0)).expect("taken");
            let (bytes, completion) = (batch.take(), Arc::clone(&completion));
            partition
                .submit(AppendRequest { bytes, count: 1, max_timestamp: Timestamp(0), completion }, Acks::Appended);
            partition.notify_waiters();
        };
        partition.with_appender(|_| {
            std::thread::scope(|scope| drop(scope.spawn(submit)));
            assert!(!completion.is_known(), "this thread still holds the append lock");
        });
        assert_eq!((completion.is_known(), woken.0.load(Ordering::SeqCst)), (true, 1));
    }
}
