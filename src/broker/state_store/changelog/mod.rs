//! The changelog: an internal topic that persists an in-memory table. The latest record of each key wins.
//!
//! The changelog is replayed into memory when it is opened, and rewritten once most of its records are obsolete. The
//! time to open it therefore does not depend on the number of past changes (format rule F-16).
//!
//! The table belongs to the changelog's owner, which protects it with its own lock. Three rules keep the log and the
//! table consistent:
//!
//! - CHANGELOG-1: a change is appended while holding the lock under which it is applied to the table. The log therefore
//!   has the changes of each key in order.
//! - CHANGELOG-2: a rewrite copies the table in chunks, each read and appended under that lock. Each copy is current at
//!   its position in the log, and later changes follow it.
//! - CHANGELOG-3: the records before the first chunk are deleted only after the last chunk is durable.
//!
//! A writer in a cluster may [defer](deferred) changes (CHANGELOG-6). Changes can continue between chunks and while a rewrite waits for the disk.
//!
//! A replicated changelog works in one of two modes:
//!
//! - One node is the writer and holds a [writer fence](writer_fence). Its appends are asynchronous, and take effect for
//!   waiting callers once a quorum has them. The other nodes may [follow](Changelog::follow).
//! - All nodes follow, and any of them can [append conditionally](Changelog::append_at) at the offset up to which it
//!   has read. CHANGELOG-1 holds because the append fails if another change came first.

mod deferred;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{self, BatchBuilder};
use crate::broker::atomic::redo_log::RedoLog;
use crate::broker::atomic::write::{AtomicWrite, Outputs};
use crate::broker::partition::Partition;
use crate::broker::partition::append::Appendable;
use crate::broker::partition::atomic_batch::{ATOMIC_COMMIT_BYTES_MAX, PartitionBatch};
use crate::broker::state_store::changelog::deferred::Deferred;
#[cfg(feature = "queues")]
use crate::broker::state_store::writer_fence;
#[cfg(feature = "queues")]
use crate::broker::state_store::writer_fence::Gate;
use crate::broker::state_store::writer_fence::WriterFence;
use crate::broker::topic::handle::Topic;
#[cfg(feature = "queues")]
use crate::broker::topic::knowledge::Knowledge;
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::config::{OpenMode, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, TopicName};
use crate::log::until_durable::until_durable;
use crate::log::writer::EncodedBatch;
use crate::log::{Cursor, Fetched, Log};
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};

/// The segment size of a changelog topic. It is small because the log is short and its space is freed one segment at a
/// time.
const SEGMENT_BYTES: u64 = 1 << 20;
/// The approximate maximum size of a changelog batch, in bytes. Further changes start a new batch.
const BATCH_BYTES: usize = 64 << 10;
/// The initial number of extra records (the slack) that a changelog may hold before it is compacted. A rewrite is due
/// when the log has more than `4 * live keys + slack` records. The slack doubles after each rewrite, up to a maximum,
/// so that a busy changelog does not constantly wait for the disk.
const REWRITE_SLACK_RECORDS: u64 = 4096;
/// The maximum number of records that a changelog may hold, beyond four per live key, before it is compacted. This is
/// about 8 MiB, which takes about 10 ms to replay.
const REWRITE_SLACK_RECORDS_MAX: u64 = 64 << 10;

/// The receiver of each key and value of a replay. It is not generic, so that the code of the replay exists once.
type OnRecord<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> Result<(), RecordDecodeError> + 'a;

/// An internal topic that persists the changes to one in-memory key-value table. The latest record of each key wins.
#[derive(Debug)]
pub(crate) struct Changelog {
    /// Keeps the topic open.
    _topic: Topic,
    partition: Arc<Partition>,
    role: Role,
    /// Set if this node is the writer of a replicated changelog.
    deferred: Option<Arc<Deferred>>,
    /// The redo log of a standalone broker.
    redo: Option<Arc<RedoLog>>,
    clock: Clock,
    /// A reusable buffer for encoding batches, locked during an append. Lock order: the lock of the in-memory table
    /// that this changelog persists, this lock, then the partition's append lock.
    builder: Mutex<BatchBuilder>,
    /// Record counts that determine when the changelog is compacted. No other lock is taken while this one is held.
    count: Mutex<Count>,
}

/// This node's role for a changelog: its writer, or a follower that reads it.
#[derive(Debug)]
enum Role {
    /// The changelog is not replicated.
    Standalone,
    /// This node is the only writer of a replicated changelog.
    Writer(Arc<WriterFence>),
    /// This node only reads the changelog, and has read up to this offset. The mutex stays locked during a read.
    Follower(Mutex<Offset>),
}

/// Counters that determine when the changelog is compacted by rewriting it.
#[derive(Debug)]
struct Count {
    /// The number of records in the changelog, which is the number since the start of the last successful compaction.
    records: u64,
    /// The number of extra records allowed before compaction: a rewrite is due when the log has more than
    /// `4 * live keys + slack` records.
    slack: u64,
    is_rewriting: bool,
    /// After a failed compaction of the changelog, the record count to exceed before the next attempt.
    retry_at: u64,
}

/// The way in which a node that follows a changelog caught up: from its previous position, or by replaying everything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Replay {
    /// All records since the follower's previous position were replayed.
    Incremental,
    /// The log was truncated past the follower's position, so the full state was replayed. Keys that did not appear
    /// have been deleted.
    Full,
}

/// An update or deletion of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    /// The new value, or `None` to delete the key.
    pub(crate) value: Option<Vec<u8>>,
}

impl Change {
    fn record(&self) -> Record<'_> {
        match &self.value {
            Some(value) => Record::new(value).key(&self.key),
            None => Record::tombstone(&self.key),
        }
    }
}

/// The reason why a changelog record cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RecordDecodeError {
    /// The record is not valid in any known format.
    Malformed(&'static str),
    /// The record was written by a later release.
    Version { found: u16, supported: u16 },
}

/// Checks the version prefix of a key or value and returns a reader for the remaining bytes.
///
/// # Errors
/// [`RecordDecodeError::Version`] if the version is not `supported`, or `malformed` if the prefix is missing.
pub(crate) fn after_version(
    bytes: &[u8],
    supported: u16,
    malformed: RecordDecodeError,
) -> Result<ByteReader<'_>, RecordDecodeError> {
    let mut reader = ByteReader::new(bytes);
    match reader.u16().ok_or(malformed)? {
        found if found == supported => Ok(reader),
        found => Err(RecordDecodeError::Version { found, supported }),
    }
}

impl Changelog {
    /// Returns whether the changelog topic exists. [`open`](Self::open) creates it if necessary.
    pub(crate) fn exists(registry: &Registry, name: &str) -> bool {
        TopicName::new(name).is_ok_and(|name| registry.context().meta.find(&name).is_some())
    }

    /// Opens or creates the changelog as its writer, and calls `each` with every key and value in log order.
    ///
    /// # Errors
    /// Any error from opening the topic. [`Error::Damaged`] or [`Error::UnsupportedVersion`] if `each` returns a
    /// [`RecordDecodeError`].
    pub(crate) fn open(
        registry: &Registry,
        name: &str,
        mut each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), RecordDecodeError>,
    ) -> Result<Self> {
        Self::load(registry, Self::ensure_topic(registry, name)?, true, REPAIR_WAIT, &mut each)
    }

    /// Opens the changelog topic, creating it if it does not exist.
    ///
    /// # Errors
    /// Any error from opening or creating the topic.
    pub(crate) fn ensure_topic(registry: &Registry, name: &str) -> Result<Topic> {
        registry.context().check_has_data()?;
        registry.topic(&TopicName::new(name)?, OpenMode::OpenOrCreate, &Self::topic_config())
    }

    /// Returns the settings of a changelog topic.
    pub(crate) fn topic_config() -> TopicConfig {
        TopicConfig {
            segment_bytes: SEGMENT_BYTES,
            max_message_bytes: TopicConfig::batch_bytes_limit(SEGMENT_BYTES),
            ..TopicConfig::default()
        }
    }

    /// Opens the changelog as a follower and replays the records that this node has. A follower can write only with
    /// [`append_at`](Self::append_at).
    ///
    /// `repair_timeout` is how long to wait for the repair of corrupt records. A caller in an async task passes zero, and
    /// retries later.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open), and [`Error::UnknownTopic`] if the topic does not exist.
    pub(crate) fn follow(
        registry: &Registry,
        name: &str,
        repair_timeout: Duration,
        mut each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), RecordDecodeError>,
    ) -> Result<Self> {
        registry.context().check_has_data()?;
        let topic = registry.topic(&TopicName::new(name)?, OpenMode::Open, &TopicConfig::default())?;
        Self::load(registry, topic, false, repair_timeout, &mut each)
    }

    /// Opens a changelog on `topic` and calls `each` with every key and value. `is_writer` selects whether this node
    /// opens the changelog as its writer or as a follower.
    fn load(
        registry: &Registry,
        topic: Topic,
        is_writer: bool,
        repair_timeout: Duration,
        each: &mut OnRecord<'_>,
    ) -> Result<Self> {
        let partition = Arc::clone(topic.partition(0)?);
        // Fence earlier writers before reading, so that the replay misses none of their records.
        let claim = (is_writer && partition.is_replicated()).then(|| WriterFence::new(&partition)).transpose()?;
        let claim = claim.map(Arc::new);
        look_up_offsets(&partition)?;
        let log = match claim.as_ref().map(|fence| fence.end()).filter(|end| partition.log().end() < *end) {
            // This node's replica waits for disk space, which only finishing the queue's jobs may free.
            Some(end) if topic.id().is_spread() => partition.open_proxy(end)?,
            _ => Arc::clone(partition.log()),
        };
        let context = registry.context();
        // A large replay must not hold up a broker that is closing.
        let (records, end) = read(&partition, &log, log.start(), repair_timeout, each, &|| context.check_open())?;
        let deferred = claim.clone().map(|fence| Deferred::new(fence, context.clock.clone(), &context.timers));
        let role = match claim {
            Some(claim) => Role::Writer(claim),
            None if is_writer => Role::Standalone,
            None => Role::Follower(Mutex::new(end)),
        };
        let count = Mutex::new(Count { records, slack: REWRITE_SLACK_RECORDS, is_rewriting: false, retry_at: 0 });
        let (clock, builder) = (registry.context().clock.clone(), Mutex::new(BatchBuilder::new()));
        Ok(Self { _topic: topic, partition, role, deferred, redo: RedoLog::of(context), clock, builder, count })
    }

    /// Calls `each` for the changelog records that this follower has not read yet. The caller must hold the lock of the
    /// in-memory table that the changelog persists.
    ///
    /// # Errors
    /// The errors of [`open`](Self::open). The next call replays the same records again.
    pub(crate) fn catch_up(
        &self,
        mut each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), RecordDecodeError>,
    ) -> Result<Replay> {
        let Role::Follower(read_to) = &self.role else { return Ok(Replay::Incremental) };
        let mut read_to = read_to.lock();
        look_up_offsets(&self.partition)?;
        let start = self.log().start();
        let caught_up = if *read_to < start { Replay::Full } else { Replay::Incremental };
        let from = (*read_to).max(start);
        let (records, end) = read(&self.partition, self.log(), from, Duration::ZERO, &mut each, &|| Ok(()))?;
        self.count.lock().records += records;
        *read_to = end;
        Ok(caught_up)
    }

    /// Returns the offset up to which a follower has read, or the end offset for a writer.
    pub(crate) fn read_to(&self) -> Offset {
        if let Role::Follower(read_to) = &self.role { *read_to.lock() } else { self.end() }
    }

    /// Blocks until this node's replica contains all records before `end`.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn wait_until_local(&self, end: Offset) -> Result<()> {
        self.partition.wait_until_applied(end)
    }

    /// Blocks until this node has every record that was committed before the call. Usually that needs no fsync.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if the changelog's leader does not respond, or [`Error::Timeout`].
    #[cfg(feature = "listener")]
    pub(crate) fn wait_until_current(&self) -> Result<()> {
        let unconfirmed = || Error::NotCoordinator { what: self.partition.name().topic.to_string() };
        self.wait_until_local(writer_fence::leader_end(&self.partition).ok_or_else(unconfirmed)?)
    }

    /// Returns whether a follower has records to [catch up](Self::catch_up) on.
    pub(crate) fn is_behind(&self) -> bool {
        matches!(&self.role, Role::Follower(read_to) if *read_to.lock() < self.log().end())
    }

    /// Returns whether this node is a follower of the changelog.
    #[cfg_attr(not(any(feature = "pipelines", feature = "listener")), allow(dead_code))]
    pub(crate) fn follows(&self) -> bool {
        matches!(self.role, Role::Follower(_))
    }

    /// Appends changes and returns the end offset to pass to [`sync_to`](Self::sync_to). The caller must hold the lock
    /// of the in-memory table that this changelog persists, so that both see changes in the same order.
    ///
    /// Changes that fit into 64 KiB form one batch, which a crash keeps or loses as a whole. With no changes, this
    /// returns the current end offset.
    ///
    /// # Errors
    /// Any append error. If the changes span several batches, some of them may already be in the log.
    pub(crate) fn append(&self, changes: impl IntoIterator<Item = Change>) -> Result<Offset> {
        self.append_where(None, &mut changes.into_iter())
    }

    /// Appends changes like [`append`](Self::append). In a cluster they wait up to `delay` for the next append, so that they
    /// cost no fsync of their own (CHANGELOG-6). Until then, [`end`](Self::end) does not cover them.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    #[cfg(feature = "queues")]
    pub(crate) fn append_within(&self, delay: Duration, changes: Vec<Change>) -> Result<()> {
        let count = changes.len() as u64;
        let refused = match &self.deferred {
            Some(deferred) => deferred.add(changes, delay),
            None => Some(changes),
        };
        if let Some(changes) = refused {
            return self.append(changes).map(drop);
        }
        self.count.lock().records += count;
        Ok(())
    }

    /// Returns whether changes [wait](Self::append_within) for the next append.
    #[cfg(feature = "listener")]
    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred.as_ref().is_some_and(|deferred| !deferred.is_empty())
    }

    /// Appends the changes that [wait](Self::append_within).
    pub(crate) fn flush_deferred(&self) {
        self.deferred.iter().for_each(|deferred| deferred.flush());
    }

    /// Holds back the changes that are appended from now on, until the result is opened.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] unless this node is the writer of a replicated changelog.
    #[cfg(feature = "queues")]
    pub(crate) fn close_gate(&self) -> Result<Gate> {
        match &self.role {
            Role::Writer(fence) => fence.close_gate(),
            _ => Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
        }
    }

    /// Appends a follower's changes only if the log still ends at `at`, the offset that the follower has [read
    /// to](Self::read_to). The changes are therefore based on all earlier ones.
    ///
    /// Blocks until a quorum and this node have the changes. Call this without the in-memory table's lock, so that
    /// other threads can catch up meanwhile.
    ///
    /// # Errors
    /// [`Error::UnexpectedOffset`] if another node appended first. [`Error::Timeout`] without a quorum; the changes may
    /// still be committed. Otherwise the errors of [`append`](Self::append).
    pub(crate) fn append_at(&self, at: Offset, changes: impl IntoIterator<Item = Change>) -> Result<Offset> {
        self.append_where(Some(at), &mut changes.into_iter())
    }

    /// Makes `batches` ready for [`append_with`](Self::append_with). On a standalone broker this blocks for an fsync, so
    /// the caller must hold no lock.
    ///
    /// # Errors
    /// The errors of [`RedoLog::prepare`].
    pub(crate) fn prepare(&self, batches: Vec<PartitionBatch>) -> Result<AtomicWrite> {
        match self.redo.as_ref().filter(|_| !batches.is_empty()) {
            Some(redo) => redo.prepare(&self.partition, batches).map(AtomicWrite::Prepared),
            None => Ok(AtomicWrite::Direct(batches)),
        }
    }

    /// Blocks until the atomic batch that [`append_with`](Self::append_with) has appended before `end` is durable. The
    /// caller must hold no lock.
    ///
    /// # Errors
    /// The errors of [`sync_to`](Self::sync_to). The batch may still take effect.
    pub(crate) fn finish(&self, write: AtomicWrite, end: Offset) -> Result<()> {
        match write {
            AtomicWrite::Prepared(prepared) => prepared.finish(),
            AtomicWrite::Direct(_) => self.sync_to(end),
        }
    }

    /// Blocks until the appended changes are durable, if some may belong to an atomic batch. Call this between reading the
    /// table and acting on it in another log. Otherwise that act could survive a crash that loses the batch's outputs.
    ///
    /// # Errors
    /// The errors of [`sync_to`](Self::sync_to).
    pub(crate) fn sync_atomic_batches(&self) -> Result<()> {
        let is_held = |redo: &Arc<RedoLog>| redo.holds().lowest(self.log()) < Offset::MAX;
        if self.log().is_replica() || self.redo.as_ref().is_some_and(is_held) {
            self.sync_to(self.end())
        } else {
            Ok(())
        }
    }

    /// Appends the changes as one batch, atomically with batches for other partitions. See [`append`](Self::append).
    ///
    /// # Errors
    /// [`Error::InvalidRecord`] if there are no changes or they exceed the size limit of an atomic commit,
    /// [`Error::NotCoordinator`], or any append error. Nothing has been submitted in these cases.
    pub(crate) fn append_with(
        &self,
        changes: impl IntoIterator<Item = Change>,
        outputs: &(impl Outputs + ?Sized),
    ) -> Result<Offset> {
        let (mut builder, now) = (BatchBuilder::new(), self.clock.now());
        let all_fit = changes
            .into_iter()
            .all(|change| builder.push(&change.record(), now).is_ok() && builder.len() <= ATOMIC_COMMIT_BYTES_MAX);
        if builder.is_empty() || !all_fit {
            return Err(Error::InvalidRecord {
                what: "the offset commit of an atomic batch is empty or too large".into(),
            });
        }
        let count = builder.count();
        self.flush_deferred();
        let end = match (&self.role, outputs.prepared(), outputs.batches()) {
            (Role::Writer(claim), _, batches) => {
                claim.append_with(PartitionBatch::new(self.log().partition_key(), &mut builder), batches)?
            }
            (Role::Standalone, Some(prepared), _) => prepared.commit(&self.partition, (&mut builder).encoded())?,
            (Role::Standalone, None, []) => return self.append_batch(None, &mut builder),
            _ => return Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
        };
        self.count.lock().records += u64::from(count);
        Ok(end)
    }

    fn append_where(&self, at: Option<Offset>, changes: &mut dyn Iterator<Item = Change>) -> Result<Offset> {
        let mut builder = self.builder.lock();
        builder.clear(); // discard what a failed append left
        let now = self.clock.now();
        let mut waiting = self.deferred.as_ref().map(|deferred| deferred.lock());
        let mut changes = changes.peekable();
        let waiting_changes = waiting.as_mut().filter(|_| changes.peek().is_some()).map(|waiting| waiting.take());
        let waiting_changes = waiting_changes.unwrap_or_default();
        if !waiting_changes.is_empty() {
            // They were counted when they were deferred.
            let mut count = self.count.lock();
            count.records = count.records.saturating_sub(waiting_changes.len() as u64);
        }
        let mut end = at.unwrap_or_else(|| self.end());
        for change in waiting_changes.into_iter().chain(changes) {
            let record = change.record();
            let len = batch::encoded_len(&record);
            if let Err(error) = self.check_len(len) {
                // The batch may hold deferred changes, which the table already has.
                if waiting.is_some() && !builder.is_empty() {
                    self.append_batch(None, &mut builder)?;
                }
                return Err(error);
            }
            if !builder.is_empty() && builder.len() + len > BATCH_BYTES {
                end = self.append_batch(at.map(|_| end), &mut builder)?;
            }
            let pushed = builder.push(&record, now);
            pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        }
        if !builder.is_empty() {
            end = self.append_batch(at.map(|_| end), &mut builder)?;
        }
        Ok(end)
    }

    fn check_len(&self, size: usize) -> Result<()> {
        let limit = self.log().settings().max_message_bytes();
        if size <= limit {
            return Ok(());
        }
        Err(Error::RecordTooLarge { topic: self.partition.name().topic.to_string(), size, limit })
    }

    /// Appends the batch in `builder` and returns its end offset. A follower passes `at`, the offset at which the log
    /// must end for the append to succeed. Sends no notification, because no consumer waits on an internal topic.
    fn append_batch(&self, at: Option<Offset>, builder: &mut BatchBuilder) -> Result<Offset> {
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
        let bytes = builder.seal();
        let appending = EncodedBatch { bytes, count, max_timestamp };
        let end = match (&self.role, at) {
            // A follower counts these records when it reads them back.
            (Role::Follower(_), Some(at)) => {
                let end = self.partition.append_at(at, appending)? + u64::from(count);
                builder.clear();
                return Ok(end);
            }
            (Role::Follower(_), None) => {
                return Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() });
            }
            (Role::Standalone, _) => self.partition.append_plain(appending, max_timestamp)? + u64::from(count),
            (Role::Writer(claim), _) => claim.append(appending.bytes.to_vec(), count, max_timestamp)?,
        };
        builder.clear();
        self.count.lock().records += u64::from(count);
        Ok(end)
    }

    /// Returns whether the changelog has enough obsolete records to be [rewritten](Self::rewrite), given `live` current
    /// keys. Returns `false` during a rewrite and for a while after a failed one.
    pub(crate) fn needs_rewrite(&self, live: usize) -> bool {
        let count = self.count.lock();
        let limit = (count.slack + 4 * live as u64).max(count.retry_at);
        !count.is_rewriting && count.records > limit
    }

    /// Compacts the changelog: appends a full copy of the in-memory table that it persists, waits until the copy is
    /// durable, and deletes the older records. Call this without the table's lock. Does nothing if another rewrite is
    /// running.
    ///
    /// `copy_some` takes the table's lock, [appends](Self::append) the next chunk of the table's current content, and
    /// returns `Break` after the last chunk (invariant CHANGELOG-2). It may omit keys added during the rewrite, because
    /// their changes are in the retained part of the log.
    ///
    /// # Errors
    /// The errors of `copy_some`, [`Error::Fenced`] or [`Error::Io`]. The log stays valid, but is longer.
    pub(crate) fn rewrite(&self, copy_some: impl FnMut() -> Result<ControlFlow<()>>) -> Result<()> {
        self.rewrite_from(self.end(), copy_some)
    }

    /// Does [`rewrite`](Self::rewrite) for a copy whose first chunk is at or after `start`. An earlier run may have begun it.
    ///
    /// # Errors
    /// As that method.
    pub(crate) fn rewrite_from(
        &self,
        start: Offset,
        mut copy_some: impl FnMut() -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let Some(rewriting) = Rewriting::begin(self) else { return Ok(()) };
        while copy_some()?.is_continue() {}
        if !seeded_bug!("journal_trims_before_sync") {
            match &self.role {
                Role::Writer(claim) => claim.wait(self.end())?,
                // CHANGELOG-3. The trim needs the records in the log's own files.
                Role::Standalone => self.log().sync_local(self.end())?,
                // `append_at` has already waited for a quorum.
                Role::Follower(_) => {}
            }
        }
        self.partition.trim_to(start)?;
        rewriting.succeed();
        Ok(())
    }

    /// Returns the changelog's end offset, which the next appended change will get.
    pub(crate) fn end(&self) -> Offset {
        self.fence().map_or_else(|| self.log().end(), WriterFence::end)
    }

    /// Returns the offset that a caller must [wait](Self::sync_to) for so that the changes before `end` have left this
    /// node's queue and been submitted to Raft. Callers that do not need durability use it, because queued changes are
    /// submitted only by a later call.
    ///
    /// Returns `None` unless this node is the writer of a replicated changelog.
    #[cfg(feature = "queues")]
    pub(crate) fn backlog_before(&self, end: Offset) -> Option<Offset> {
        self.fence().map(|_| end.saturating_sub(Offset::from(writer_fence::GAP) - 1))
    }

    /// Returns whether this node has stopped being the writer of a replicated changelog. Its in-memory copy of the data
    /// is then stale, and appends fail.
    pub(crate) fn is_lost(&self) -> bool {
        self.fence().is_some_and(WriterFence::is_lost)
    }

    /// Makes a replicated changelog [lost](Self::is_lost). Later appends fail with `error`.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn give_up(&self, error: Error) {
        if let Some(fence) = self.fence() {
            fence.give_up(error);
        }
    }

    /// Confirms with a quorum that this node is still the changelog's writer, and thus that its in-memory table is
    /// current.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if another node is the writer; [`Error::Timeout`] without a quorum.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn confirm(&self) -> Result<()> {
        match &self.role {
            Role::Standalone => Ok(()),
            Role::Writer(claim) => claim.confirm(),
            Role::Follower(_) => Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
        }
    }

    /// Returns whether this node has a lease, and was [confirmed](WriterFence::is_confirmed_in) as the writer in it.
    #[cfg(feature = "queues")]
    pub(crate) fn is_confirmed(&self, knowledge: &Knowledge) -> bool {
        self.fence().is_none_or(|fence| knowledge.lease().is_some_and(|lease| fence.is_confirmed_in(lease)))
    }

    /// Calls [`WriterFence::set_lease`].
    #[cfg(feature = "queues")]
    pub(crate) fn set_lease(&self, lease: Option<u64>) {
        self.fence().inspect(|fence| fence.set_lease(lease));
    }

    /// Blocks until a replicated changelog has no write on its way, or until `deadline`.
    #[cfg(feature = "queues")]
    pub(crate) fn wait_for_writes(&self, deadline: Deadline) {
        self.flush_deferred();
        self.fence().inspect(|fence| fence.wait_for_all(deadline));
    }

    /// Calls [`WriterFence::is_confirmed_by_leader`].
    #[cfg(feature = "listener")]
    pub(crate) fn is_confirmed_by_leader(&self) -> bool {
        self.fence().is_some_and(WriterFence::is_confirmed_by_leader)
    }

    /// Returns whether a cluster keeps the changelog outside its metadata shard.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn is_spread(&self) -> bool {
        self.partition.is_replicated() && self.log().partition_key().0.is_spread()
    }

    fn fence(&self) -> Option<&WriterFence> {
        if let Role::Writer(claim) = &self.role { Some(claim) } else { None }
    }

    /// Blocks until all records before `end` are durable: fsynced locally, or committed by a quorum in a cluster.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the partition has failed. [`Error::NotCoordinator`] if another node has taken over, or
    /// [`Error::Timeout`] without a quorum; the records may or may not be committed.
    pub(crate) fn sync_to(&self, end: Offset) -> Result<()> {
        match self.fence() {
            None => self.log().sync_to(end),
            Some(claim) => claim.wait(end),
        }
    }

    /// Waits asynchronously until all records before `end` are durable.
    ///
    /// # Errors
    /// See [`sync_to`](Self::sync_to).
    pub(crate) async fn until_synced(&self, end: Offset) -> Result<()> {
        match self.fence() {
            None => until_durable(self.log(), end).await,
            Some(claim) => claim.until(end).await,
        }
    }

    /// Returns the underlying partition log.
    pub(crate) fn log(&self) -> &Arc<Log> {
        self.partition.log()
    }
}

/// Guard for a running compaction of the changelog. Dropping it updates the record counts and allows the next
/// compaction.
struct Rewriting<'a> {
    changelog: &'a Changelog,
    /// The number of records in the changelog when the compaction began. A successful compaction deletes all of them.
    old: u64,
    has_succeeded: bool,
}

impl<'a> Rewriting<'a> {
    fn begin(changelog: &'a Changelog) -> Option<Self> {
        let mut count = changelog.count.lock();
        let is_first = !std::mem::replace(&mut count.is_rewriting, true);
        is_first.then(|| Self { changelog, old: count.records, has_succeeded: false })
    }

    fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Rewriting<'_> {
    fn drop(&mut self) {
        let mut count = self.changelog.count.lock();
        count.is_rewriting = false;
        if self.has_succeeded {
            (count.records, count.retry_at) = (count.records.saturating_sub(self.old), 0);
            count.slack = (2 * count.slack).min(REWRITE_SLACK_RECORDS_MAX);
        } else {
            count.retry_at = count.records + REWRITE_SLACK_RECORDS;
        }
    }
}

/// How long the writer of a changelog waits for corrupt data in its log to be repaired.
pub(crate) const REPAIR_WAIT: Duration = Duration::from_secs(30);

/// How long a replay waits for the next batch from another node.
const FETCH_WAIT: Duration = Duration::from_secs(30);

/// Updates the offsets of a changelog that only other nodes store. Blocks for an RPC in that case.
///
/// # Errors
/// [`Error::Timeout`] if no replica responds, at once if their shard has no leader.
pub(crate) fn look_up_offsets(partition: &Partition) -> Result<()> {
    let Some(replicated) = partition.replicated().filter(|_| partition.log().remote().is_some()) else { return Ok(()) };
    if replicated.lacks_leader() {
        return Err(remote_replay_failed(Duration::ZERO));
    }
    partition.log().offset_of(Start::Earliest, Visibility::APPENDED).map(drop)
}

fn remote_replay_failed(after: Duration) -> Error {
    let way_out = "other nodes store it; try again, and run `headwater cluster health` if this repeats";
    Error::Timeout { what: "reading the state of a queue", after, way_out }
}

/// Calls `each` for every record from offset `from`, and returns the record count and the end offset. On a replica,
/// waits up to `repair_timeout` for corrupt data to be repaired. An error of `before_batch` ends the read.
fn read(
    partition: &Partition,
    log: &Arc<Log>,
    from: Offset,
    repair_timeout: Duration,
    each: &mut OnRecord<'_>,
    before_batch: &dyn Fn() -> Result<()>,
) -> Result<(u64, Offset)> {
    let mut records = 0;
    let mut cursor = Cursor::new(Arc::clone(log), from);
    let end = log.visible_end(Visibility::APPENDED);
    let (deadline, mut fetch_deadline) = (Deadline::after(repair_timeout), None);
    let mut was_remote = log.remote().is_some();
    loop {
        let next = cursor.next_by(end, deadline);
        was_remote |= cursor.log().remote().is_some();
        let fetched = match next {
            Ok(Some(fetched)) => fetched,
            Ok(None) if was_remote && cursor.position() < end => {
                let due = *fetch_deadline.get_or_insert_with(|| Deadline::after(FETCH_WAIT));
                due.left().ok_or_else(|| remote_replay_failed(FETCH_WAIT))?;
                // The partition may have moved to this node, whose replica may still be behind.
                let has_news = || (cursor.log().remote().is_some() && cursor.has_received()).then_some(());
                let arrival = partition.visibility_notify(Visibility::APPENDED);
                blocking(|| arrival.wait_without_spinning(Deadline::after(Duration::from_millis(20)), has_news));
                continue;
            }
            Ok(None) => return Ok((records, end)),
            // The writer has compacted the log meanwhile.
            Err(Error::OffsetOutOfRange { .. }) if was_remote => return Err(remote_replay_failed(Duration::ZERO)),
            Err(error) => return Err(error),
        };
        fetch_deadline = None;
        before_batch()?;
        for record in fetched.batch()?.records() {
            let record = record.map_err(|error| log.unreadable(&fetched, error))?;
            let value = (!record.is_tombstone()).then(|| record.value());
            let key = record.key().ok_or_else(|| log.malformed(&fetched, "a record has no key"))?;
            each(key, value).map_err(|strange| explain(log, &fetched, strange))?;
            records += 1;
        }
    }
}

fn explain(log: &Log, fetched: &Fetched, strange: RecordDecodeError) -> Error {
    match strange {
        RecordDecodeError::Malformed(reason) => log.malformed(fetched, reason),
        RecordDecodeError::Version { found, supported } => Error::UnsupportedVersion {
            path: fetched.path().to_path_buf(),
            found: found.into(),
            supported: supported.into(),
        },
    }
}
