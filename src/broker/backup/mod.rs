//! Copies a data directory that may be in use, by reading its files. It takes no lock and needs no help from the broker.
//!
//! Each partition is copied incrementally (`partition`). After the bulk of the data is copied, a final round chooses
//! the cut: the offset at which each log's copy ends. The order of that round makes the copy a consistent state for a
//! broker to start from:
//!
//! 1. Log start offsets are fixed first, so that retention has removed nothing that a group in the copy still needs.
//! 2. The internal topics come next and the records after them, so that no committed offset is beyond its log's end.
//! 3. Transaction state may be neither older nor newer than the records: an unknown transaction would be read as
//!    committed, and a committed one would lack records. So the internal topics and the partitions with recent
//!    transactions are cut while `__transaction_state` does not grow. If it does, this short step is repeated.
//! 4. Atomic batches must be whole too. So steps 2 and 3 are repeated until their redo log has not grown meanwhile. Every
//!    batch is then either finished in the copy, or is finished or given up when the copy is opened.
//! 5. `producers` comes last, so that it covers every producer id in the logs.

pub(crate) mod target;
mod files;
mod segment;
mod partition;

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::broker::atomic::redo_log::{REDO_TOPIC, RedoLog};
use crate::broker::backup::files::{Files, read_optional};
use crate::broker::backup::partition::PartitionCopy;
use crate::broker::backup::target::Target;
use crate::broker::partition::producer_state::ids::{NEXT_ID_MARKER, PRODUCERS};
use crate::broker::topic::context::is_node_dir;
use crate::broker::topic::data_dir::{self, LOCK, TOPICS};
use crate::broker::topic::leader_epoch::EPOCH_MARKER;
use crate::broker::topic::metadata::{INITIALIZED, META, MetadataStore};
use crate::common::config::OnCorruption;
use crate::common::error::{Corruption, Error, Result};
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{JOB_STORE_TOPIC, TopicName, TopicPartition};
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::platform::fs::Fs;
use crate::platform::time::Deadline;
use crate::storage::control_file::Owner;
use crate::storage::shared_log::view::WalView;

/// Time limit for the last phase of a backup, which retries until it finds consistent end offsets for all partitions.
const CUT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of times that the last phase of a backup is repeated because retention or compaction removed records
/// before they were copied. Beyond this limit, the backup omits the records that retention deleted during the last
/// attempt.
const RESYNC_ROUNDS_MAX: u32 = 8;

/// The result of [`Broker::backup`](crate::Broker::backup).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of topics in the copy, without internal topics.
    pub topics: usize,
    /// The total size of all segments in the copy, in bytes. For a cluster it is the size of the fetched batches, which
    /// includes records that were deleted while the backup ran.
    pub bytes: u64,
    /// Corrupt ranges that were left out under [`OnCorruption::Skip`] or [`OnCorruption::Quarantine`]. A broker that
    /// opens the copy reports the same offsets as corrupt. That does not apply to [corruption of the shared write-ahead
    /// log](crate::inspect::Directory::wal_corruption), which has no offsets and is listed first.
    pub skipped: Vec<Corruption>,
    /// The partitions from which retention or compaction still removed records during the backup's last attempt. The copy
    /// may lack records that its groups have not consumed. In the copy of a cluster, a key of a compacted topic may also
    /// have no value. Take another backup under less load.
    pub incomplete: Vec<TopicPartition>,
}

/// The settings of one backup.
pub(crate) struct Backup<'a> {
    pub(crate) from: &'a Arc<dyn Fs>,
    pub(crate) to: &'a Arc<dyn Fs>,
    pub(crate) on_damage: OnCorruption,
    /// Bytes that must stay free on the file system to which the backup is written.
    pub(crate) min_free: u64,
    /// The redo log of the broker that has the directory open, if that broker is in this process.
    pub(crate) redo: Option<Arc<RedoLog>>,
}

/// A function that backs up a whole cluster, given the target's file system and directory.
type BackUpCluster = Box<dyn Fn(&Arc<dyn Fs>, &Path) -> Result<BackupReport> + Send + Sync>;

/// The broker extension through which a node takes over [`Broker::backup`](crate::Broker::backup).
#[derive(Default)]
pub(crate) struct BackupHook(pub(crate) OnceLock<BackUpCluster>);

/// Returns the error for a backup of a cluster from one node's files, or through a client.
pub(crate) fn unsupported_in_cluster() -> Error {
    let what = "cannot back up a cluster from one node's directory or through a client: a node may lack some partitions \
                or lag on others; use `headwater backup --cluster ADDR`, `ClusterBackup`, or `backup` on a running node";
    Error::Unsupported { what: what.into() }
}

impl Backup<'_> {
    /// Copies the data directory `source` to `target`.
    pub(crate) fn run(&self, source: &Path, target: &Path) -> Result<BackupReport> {
        data_dir::check_used(&**self.from, source)?;
        if is_node_dir(&**self.from, source)? {
            return Err(unsupported_in_cluster());
        }
        let meta = data_dir::check(self.from, source)?;
        let wal = &Arc::new(WalView::open(&**self.from, source)?);
        let files =
            Files { from: &**self.from, wal, to: &**self.to, on_damage: self.on_damage, min_free: self.min_free };
        let skipped = wal.corruption().iter().map(|damage| files.skip(damage.clone())).collect::<Result<Vec<_>>>()?;
        let target = Target::resolve(&**self.to, target)?;
        target.check_outside(&**self.from, source)?;
        let copy = DirectoryCopy { from: self.from, files, source, target: &target.dir, meta, partitions: Vec::new() };
        let report = target.fill(|| copy.run(self.redo.as_deref()))?;
        Ok(BackupReport { skipped: [skipped, report.skipped].concat(), ..report })
    }
}

/// A backup of a data directory that is in progress.
struct DirectoryCopy<'a> {
    from: &'a Arc<dyn Fs>,
    files: Files<'a>,
    source: &'a Path,
    target: &'a Path,
    /// The topic list of the data directory that is being backed up, as it was last read.
    meta: MetadataStore,
    /// The backup state of each partition, sorted by topic name and partition number.
    partitions: Vec<PartitionCopy<'a>>,
}

fn check_in_time(deadline: Deadline) -> Result<()> {
    let way_out = "transactions, atomic batches or new topics kept changing the data; try again under less load";
    let late = Error::Timeout { what: "the last step of the backup", after: CUT_TIMEOUT, way_out };
    deadline.left().map(drop).ok_or(late)
}

fn is_transaction_log(copy: &PartitionCopy<'_>) -> bool {
    copy.name().topic.as_str() == TRANSACTION_TOPIC
}

fn is_redo_log(copy: &PartitionCopy<'_>) -> bool {
    copy.name().topic.as_str() == REDO_TOPIC
}

/// Returns whether `copy` holds records that the state refers to, so that it must be cut after the state.
fn holds_records(copy: &PartitionCopy<'_>) -> bool {
    !copy.name().topic.is_internal() || copy.name().topic.as_str() == JOB_STORE_TOPIC
}

fn is_state(copy: &PartitionCopy<'_>) -> bool {
    !holds_records(copy) && !is_transaction_log(copy) && !is_redo_log(copy)
}

fn is_transactional(copy: &PartitionCopy<'_>) -> bool {
    !copy.name().topic.is_internal() && copy.has_recent_transactions()
}

fn is_plain(copy: &PartitionCopy<'_>) -> bool {
    holds_records(copy) && !copy.has_recent_transactions()
}

impl<'a> DirectoryCopy<'a> {
    fn run(mut self, redo: Option<&RedoLog>) -> Result<BackupReport> {
        self.files.create_dir(&self.target.join(TOPICS))?;
        self.add_new_partitions()?;
        let (mut deadline, mut overtaken, mut pause) = (None, 0, None);
        loop {
            self.for_each(|_| true, PartitionCopy::catch_up)?;
            let deadline = *deadline.get_or_insert_with(|| Deadline::after(CUT_TIMEOUT));
            let resyncs_before = self.resyncs();
            let redo_end = self.follow_log(is_redo_log, PartitionCopy::catch_up)?;
            self.cut_state(deadline)?;
            let mut has_new_transactions = false;
            let is_cut_last =
                |copy: &PartitionCopy<'_>| is_plain(copy) && !seeded_bug!("backup_records_before_offsets");
            self.for_each(is_cut_last, |copy| {
                copy.follow()?;
                has_new_transactions |= copy.has_recent_transactions();
                Ok(())
            })?;
            if self.has_redo_log_grown(redo_end)? && !seeded_bug!("backup_splits_atomic_batch") {
                check_in_time(deadline)?;
                // With their batches paused, the senders soon all wait.
                pause = pause.or_else(|| redo.map(RedoLog::pause));
                continue;
            }
            let mut resyncs = self.resyncs();
            resyncs.retain(|name, count| *count > resyncs_before.get(name).copied().unwrap_or(0));
            let is_overtaken = !resyncs.is_empty();
            overtaken += u32::from(is_overtaken);
            if !has_new_transactions && (!is_overtaken || overtaken > RESYNC_ROUNDS_MAX || deadline.left().is_none()) {
                drop(pause);
                return Ok(BackupReport { incomplete: resyncs.into_keys().collect(), ..self.finish()? });
            }
        }
    }

    /// Returns whether the redo log of atomic batches has grown beyond `end`, or has been created.
    fn has_redo_log_grown(&mut self, end: Option<u64>) -> Result<bool> {
        let name = TopicName::new(REDO_TOPIC)?;
        Ok(match end {
            Some(_) => self.follow_log(is_redo_log, PartitionCopy::follow)? != end,
            None => MetadataStore::open(Arc::clone(self.from), self.source.into())?.find(&name).is_some(),
        })
    }

    /// Returns how often the backup had to resynchronize each partition with its source, because retention or compaction
    /// removed records that were not copied yet. Topics with state do not count.
    fn resyncs(&self) -> SortedMap<TopicPartition, u64> {
        let resynced = self.partitions.iter().filter(|copy| holds_records(copy) && copy.resync_count() > 0);
        resynced.map(|copy| (copy.name().clone(), copy.resync_count())).collect()
    }

    /// Chooses the offsets at which the backup of the internal topics and of the partitions with recent transactions
    /// ends. Retries until the transaction log stays unchanged for a whole attempt, so that all these partitions
    /// reflect the same transaction state.
    fn cut_state(&mut self, deadline: Deadline) -> Result<()> {
        loop {
            let before = self.follow_log(is_transaction_log, PartitionCopy::catch_up)?;
            self.for_each(is_state, PartitionCopy::catch_up)?;
            self.for_each(is_transactional, PartitionCopy::follow)?;
            if self.follow_log(is_transaction_log, PartitionCopy::follow)? == before {
                // The transaction log forgets an aborted transaction once retention or compaction has removed it. A copy
                // that still had its records would show them as committed.
                let mut is_outdated = false;
                self.for_each(PartitionCopy::has_transactions, |copy| {
                    is_outdated |= copy.drop_removed()?;
                    Ok(())
                })?;
                // The state may refer to topics that were created meanwhile.
                self.reload_meta()?;
                if !self.add_new_partitions()? && !is_outdated {
                    return Ok(());
                }
            }
            check_in_time(deadline)?;
        }
    }

    /// Runs `step` on the backup of the internal topic that `is_it` selects, and returns that backup's end offset. Returns
    /// `None` if the topic does not exist.
    fn follow_log(
        &mut self,
        is_it: fn(&PartitionCopy<'_>) -> bool,
        step: fn(&mut PartitionCopy<'a>) -> Result<()>,
    ) -> Result<Option<u64>> {
        self.for_each(is_it, step)?;
        Ok(self.partitions.iter().find(|copy| is_it(copy)).map(PartitionCopy::end))
    }

    /// Runs `step` on the backup of each partition for which `is_selected` is true. If `step` fails for a topic that
    /// has since been deleted, the error is ignored and the topic is removed from the backup.
    fn for_each(
        &mut self,
        is_selected: impl Fn(&PartitionCopy<'a>) -> bool,
        mut step: impl FnMut(&mut PartitionCopy<'a>) -> Result<()>,
    ) -> Result<()> {
        let mut deleted = SortedSet::new();
        for copy in self.partitions.iter_mut().filter(|copy| is_selected(copy)) {
            let topic = copy.owner().topic;
            if !deleted.contains(&topic)
                && let Err(error) = step(copy)
            {
                if MetadataStore::open(Arc::clone(self.from), self.source.into())?
                    .partition_counts()
                    .contains_key(&topic)
                {
                    return Err(error);
                }
                deleted.insert(topic);
            }
        }
        if deleted.is_empty() { Ok(()) } else { self.discard(|owner| deleted.contains(&owner.topic)) }
    }

    fn discard(&mut self, is_deleted: impl Fn(Owner) -> bool) -> Result<()> {
        let deleted: Vec<_> = self.partitions.extract_if(.., |copy| is_deleted(copy.owner())).collect();
        deleted.into_iter().try_for_each(PartitionCopy::discard)
    }

    /// Reads the topic list of the source directory again, and removes the topics that were deleted from the backup.
    fn reload_meta(&mut self) -> Result<()> {
        self.meta = MetadataStore::open(Arc::clone(self.from), self.source.into())?;
        let listed = self.meta.partition_counts();
        self.discard(|owner| !listed.contains_key(&owner.topic))
    }

    /// Copies the partitions that are in the source's topic list but not yet in the backup, and returns whether there
    /// were any.
    fn add_new_partitions(&mut self) -> Result<bool> {
        let key = |owner: Owner| (owner.topic, owner.partition);
        let known: SortedSet<_> = self.partitions.iter().map(|copy| key(copy.owner())).collect();
        for (topic, entry) in self.meta.topics() {
            for partition in (0..entry.config.partitions).filter(|partition| !known.contains(&(entry.id, *partition))) {
                let (name, owner) =
                    (TopicPartition { topic: topic.clone(), partition }, Owner { topic: entry.id, partition });
                self.partitions.push(PartitionCopy::new(self.files, name, owner, self.source, self.target)?);
            }
        }
        if self.partitions.len() == known.len() {
            return Ok(false);
        }
        self.partitions.compact_sort_by(|one, other| one.name().cmp(other.name()));
        self.for_each(|copy| !known.contains(&key(copy.owner())), PartitionCopy::begin)?;
        Ok(true)
    }

    /// Completes the backup: writes each partition's recovery metadata and the top-level files, such as `meta` and
    /// `producers`, and fsyncs everything.
    fn finish(mut self) -> Result<BackupReport> {
        let Self { files, source, target, .. } = self;
        // The marker is read before `producers`, because it must not be ahead of it.
        let names = data_dir::list(files.from, source)?.unwrap_or_default();
        if let Some(producers) = read_optional(files.from, &source.join(PRODUCERS))? {
            files.write(&target.join(PRODUCERS), &producers)?;
            if let Some(marker) = names.iter().find(|name| name.starts_with(NEXT_ID_MARKER)) {
                files.write(&target.join(marker), &[])?;
            }
        }
        // F-41: the copy's next leader epoch must exceed those of its batches, whatever the clock shows then.
        for marker in names.iter().filter(|name| name.starts_with(EPOCH_MARKER)) {
            files.write(&target.join(marker), &[])?;
        }
        // A topic that was deleted after the cut may have lost files and its producers' names.
        let listed = MetadataStore::open(Arc::clone(self.from), source.into())?.partition_counts();
        self.discard(|owner| !listed.contains_key(&owner.topic))?;

        let mut report = BackupReport::default();
        let mut topics = SortedSet::new();
        for copy in self.partitions {
            report.topics += usize::from(topics.insert(copy.owner().topic) && !copy.name().topic.is_internal());
            copy.finish(&mut report.bytes, &mut report.skipped)?;
        }
        files.sync_dir(&target.join(TOPICS))?;
        files.write(&target.join(META), self.meta.print_only(|topic| topics.contains(&topic)).as_bytes())?;
        files.write(&target.join(INITIALIZED), &[])?;
        files.write(&target.join(LOCK), &[])?;
        Ok(report)
    }
}
