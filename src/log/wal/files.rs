//! The life cycle of the shared log's files: active, full, checkpointed, reused.
//!
//! A file is *pinned* by each partition that has an entry in it. A checkpoint fsyncs those partitions' own files and
//! removes their pins. Only a file without pins is reused or removed. A partition that has failed or cannot be opened
//! keeps its pins, so that the next recovery finds its entries.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use crate::common::types::{Offset, PartitionId, TopicId};
use crate::log::Log;
use crate::log::failure::LogFailure;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::storage::wal::format::{self, COMMIT_MAX, FILE_MAX, FileHeader, PAGE};
use crate::storage::wal::reader::{Entry, ScannedFile};
use crate::storage::wal::writer::{Commit, WalFile};

/// The maximum number of files that one run of the broker has at a time. While all of them are full, each partition is
/// fsynced directly.
const FILES_MAX: usize = 4;
/// The smallest useful file. If the disk or the disk budget allows less, the shared log is not used.
const FILE_MIN: u64 = 32 << 10;

pub(super) type PartitionKey = (TopicId, PartitionId);

/// The place of the shared log's files, and the limits on their size.
#[derive(Debug)]
pub(crate) struct WalSpec {
    pub(crate) fs: Arc<dyn Fs>,
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The number of bytes that must remain free on the file system.
    pub(crate) min_free: u64,
    /// The broker's disk budget in bytes.
    pub(crate) budget: Option<u64>,
}

/// All files of the shared log.
#[derive(Debug)]
pub(super) struct Files {
    spec: WalSpec,
    /// The lock is never held during I/O.
    state: Mutex<State>,
    /// Whether the broker still owns the data directory. A read lock is held while a file is created, written or removed,
    /// but not during an fsync.
    is_owned: RwLock<bool>,
    /// Held while files are reset or removed, so that closing waits for a checkpoint that is doing so.
    reclaiming: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The files that have entries, by the number in their name.
    used: BTreeMap<u64, UsedFile>,
    /// The files that are ready for reuse.
    free: Vec<WalFile>,
    /// The number of files that this run has created and not removed.
    created: usize,
    /// The next file number and the next sequence number. One counter serves both.
    next_number: u64,
}

#[derive(Debug, Default)]
struct UsedFile {
    pins: BTreeMap<PartitionKey, Pin>,
    is_active: bool,
    /// Whether an earlier run of the broker has left the file.
    is_inherited: bool,
    /// Whether the file is corrupt. It may be the only copy of acked records, so it is renamed instead of removed.
    is_corrupt: bool,
    /// The file, if it is full and may be reused. Other files are removed when their last pin goes.
    reusable: Option<WalFile>,
}

#[derive(Debug, Default)]
struct Pin {
    /// The offset up to which the partition's own files must be fsynced before the pin is removed.
    end: Offset,
    /// The partition's log, once it is open.
    log: Weak<Log>,
    /// The partition's entries, if the file is inherited.
    entries: Vec<Entry>,
}

/// The file that takes the next commit.
#[derive(Debug)]
pub(super) struct ActiveFile {
    file: WalFile,
    /// The size in bytes to which the file may grow.
    capacity: u64,
}

impl ActiveFile {
    /// Returns the maximum size of one commit in bytes.
    pub(super) fn commit_limit(&self) -> u64 {
        (self.capacity - PAGE).min(COMMIT_MAX)
    }
}

impl Files {
    /// Takes over the files that an earlier run has left. Entries of partitions for which `exists` is false are ignored.
    pub(super) fn new(spec: WalSpec, inherited: Vec<ScannedFile>, exists: impl Fn(PartitionKey) -> bool) -> Self {
        let mut state = State { next_number: 1, ..State::default() };
        for ScannedFile { number, sequence, entries, corrupt_at, .. } in inherited {
            state.next_number = state.next_number.max(number.max(sequence).saturating_add(1));
            let mut pins = BTreeMap::<PartitionKey, Pin>::new();
            for entry in entries {
                let owner = entry.target.segment.owner;
                pins.entry((owner.topic, owner.partition)).or_default().entries.push(entry);
            }
            pins.retain(|partition, _| exists(*partition));
            let is_corrupt = corrupt_at.is_some();
            state.used.insert(number, UsedFile { pins, is_inherited: true, is_corrupt, ..UsedFile::default() });
        }
        Self { spec, state: Mutex::new(state), is_owned: RwLock::new(true), reclaiming: Mutex::new(()) }
    }

    /// Returns the entries that earlier runs have left for `partition`. Those of an earlier run come first, because each
    /// run numbers its files after all that it finds.
    pub(super) fn inherited(&self, partition: PartitionKey) -> Vec<Entry> {
        let state = self.state.lock();
        state.used.values().filter_map(|used| used.pins.get(&partition)).flat_map(|pin| pin.entries.clone()).collect()
    }

    /// Returns the topics for which earlier runs have left entries that are still needed.
    pub(super) fn inherited_topics(&self) -> BTreeSet<TopicId> {
        let state = self.state.lock();
        let inherited = state.used.values().filter(|used| used.is_inherited);
        inherited.flat_map(|used| used.pins.keys().map(|(topic, _)| *topic)).collect()
    }

    /// Connects the pins of a partition to its log, which has just been recovered. Returns whether it has pins.
    pub(super) fn adopt(&self, log: &Arc<Log>) -> bool {
        let mut state = self.state.lock();
        let pins = state.used.values_mut().filter_map(|used| used.pins.get_mut(&log.partition_key()));
        pins.map(|pin| (pin.log, pin.end) = (Arc::downgrade(log), log.end())).count() > 0
    }

    /// Returns an empty file for the next commits, or `None` if there may be no further file now.
    pub(super) fn activate(&self) -> io::Result<Option<ActiveFile>> {
        let capacity = self.capacity()?;
        if capacity < FILE_MIN {
            return Ok(None);
        }
        let reused = self.state.lock().free.pop();
        let Some(file) = reused.map_or_else(|| self.create(), |file| Ok(Some(file)))? else { return Ok(None) };
        self.state.lock().used.insert(file.number(), UsedFile { is_active: true, ..UsedFile::default() });
        Ok(Some(ActiveFile { file, capacity }))
    }

    /// Returns the size to which a file may grow. All files together take at most an eighth of the free space and a
    /// sixteenth of the disk budget.
    fn capacity(&self) -> io::Result<u64> {
        let WalSpec { fs, dir, min_free, budget } = &self.spec;
        let share = (fs.free_space(dir)?.saturating_sub(*min_free) / 8).min(budget.unwrap_or(u64::MAX) / 16);
        Ok((share / FILES_MAX as u64).min(FILE_MAX) / PAGE * PAGE)
    }

    fn create(&self) -> io::Result<Option<WalFile>> {
        let WalSpec { fs, dir, .. } = &self.spec;
        if self.state.lock().created >= FILES_MAX {
            return Ok(None);
        }
        let mut file = self.change(|| WalFile::create(&**fs, dir, self.next_number()))?;
        self.state.lock().created += 1;
        let sync_name = || if seeded_bug!("wal_name_not_synced") { Ok(()) } else { fs.sync_dir(dir) };
        self.reset(&mut file).and_then(|()| sync_name()).inspect_err(|_| self.remove(file.number(), false))?;
        Ok(Some(file))
    }

    fn next_number(&self) -> u64 {
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number = number.wrapping_add(1);
        number
    }

    fn reset(&self, file: &mut WalFile) -> io::Result<()> {
        let header = FileHeader { generation: self.spec.fs.random() | 1, sequence: self.next_number() };
        self.change(|| file.reset(header))?;
        if seeded_bug!("wal_reset_not_synced") { Ok(()) } else { file.file().sync_data() }
    }

    /// Returns whether `commit` fits into the active file, without using up the free space that must remain.
    pub(super) fn has_room(&self, ActiveFile { file, capacity }: &ActiveFile, commit: &Commit) -> bool {
        let WalSpec { fs, dir, min_free, .. } = &self.spec;
        let end = file.position() + commit.len();
        let may_grow = || fs.free_space(dir).is_ok_and(|free| free >= min_free.saturating_add(capacity - file.len()));
        end <= *capacity && (end <= file.len() || may_grow())
    }

    /// Writes `commit` to the active file and fsyncs it. `logs` has the log and the end offset of each entry.
    pub(super) fn write<'a>(
        &self,
        ActiveFile { file, capacity }: &mut ActiveFile,
        commit: &mut Commit,
        logs: impl Iterator<Item = (&'a Arc<Log>, Offset)>,
    ) -> io::Result<()> {
        if let Some(used) = self.state.lock().used.get_mut(&file.number()) {
            // A deleted topic's pins may have been removed already, and nothing would remove a new one.
            for (log, end) in logs.filter(|(log, _)| !matches!(log.failure(), Some(LogFailure::Deleted))) {
                let pin = used.pins.entry(log.partition_key()).or_default();
                (pin.log, pin.end) = (Arc::downgrade(log), end);
            }
        }
        self.change(|| file.write(commit, *capacity))?;
        if seeded_bug!("wal_not_synced") { Ok(()) } else { file.file().sync_data() }
    }

    /// Ends the commits to a file, so that a checkpoint covers it. A file whose write or fsync has failed is not reused.
    pub(super) fn deactivate(&self, ActiveFile { file, .. }: ActiveFile, has_failed: bool) {
        if let Some(used) = self.state.lock().used.get_mut(&file.number()) {
            (used.is_active, used.reusable) = (false, (!has_failed).then_some(file));
        }
    }

    /// Fsyncs the open partitions that pin a file other than the active one, and then reuses or removes the files that
    /// are no longer pinned. Returns `false` if an fsync has failed and may succeed later.
    pub(super) fn checkpoint(&self) -> bool {
        let mut is_complete = true;
        let numbers: Vec<u64> = self.state.lock().used.keys().copied().collect();
        for number in numbers {
            let pins: Vec<_> = match self.state.lock().used.get(&number).filter(|used| !used.is_active) {
                Some(used) => used.pins.values().map(|pin| (Weak::clone(&pin.log), pin.end)).collect(),
                None => continue,
            };
            for (log, end) in pins.into_iter().filter_map(|(log, end)| Some((log.upgrade()?, end))) {
                match seeded_bug!("wal_reused_before_flush") || log.flush.catch_up_to(&log, end).is_ok() {
                    true => self.release(log.partition_key(), end.max(log.flush.flushed())),
                    false => is_complete &= log.failure().is_some() || !log.flush.retry().is_failing(),
                }
            }
            self.reclaim(true);
        }
        is_complete
    }

    /// Removes the pins of a partition whose own files are fsynced up to `flushed`.
    pub(super) fn release(&self, partition: PartitionKey, flushed: Offset) {
        for used in self.state.lock().used.values_mut() {
            if used.pins.get(&partition).is_some_and(|pin| pin.end <= flushed) {
                used.pins.remove(&partition);
            }
        }
    }

    /// Removes the pins of a topic that has been durably deleted.
    pub(super) fn release_topic(&self, topic: TopicId) {
        for used in self.state.lock().used.values_mut() {
            used.pins.retain(|(pinned, _), _| *pinned != topic);
        }
    }

    /// Frees the files that are neither active nor pinned. If `may_reuse` is set, keeps those for reuse that are not
    /// too large for the free space that is left.
    pub(super) fn reclaim(&self, may_reuse: bool) {
        let _reclaiming = self.reclaiming.lock();
        let is_obsolete = |_: &u64, used: &mut UsedFile| !used.is_active && used.pins.is_empty();
        let obsolete: Vec<_> = self.state.lock().used.extract_if(.., is_obsolete).collect();
        for (number, UsedFile { reusable, is_inherited, is_corrupt, .. }) in obsolete {
            let is_small = |file: &WalFile| self.capacity().is_ok_and(|capacity| file.len() <= 2 * capacity);
            let reusable = reusable.filter(|file| may_reuse && is_small(file));
            match reusable.and_then(|mut file| self.reset(&mut file).ok().map(|()| file)) {
                Some(file) => self.state.lock().free.push(file),
                None if is_corrupt => self.set_aside(number),
                None => self.remove(number, is_inherited),
            }
        }
    }

    /// Removes the files that are ready for reuse.
    pub(super) fn remove_free(&self) {
        let free = std::mem::take(&mut self.state.lock().free);
        for number in free.into_iter().map(|file| file.number()) {
            self.remove(number, false);
        }
    }

    /// Removes a file. If that fails, or a power loss undoes it, the next run finds only entries that it does not need.
    fn remove(&self, number: u64, is_inherited: bool) {
        let _ = self.change(|| self.spec.fs.remove(&format::path(&self.spec.dir, number)));
        self.state.lock().created -= usize::from(!is_inherited);
    }

    /// Renames a corrupt file, so that no later run reads it (F-37). The random suffix is needed because numbers recur.
    fn set_aside(&self, number: u64) {
        let WalSpec { fs, dir, .. } = &self.spec;
        let path = format::path(dir, number);
        let _ = self.change(|| fs.rename(&path, &path.with_extension(format!("log.corrupt.{:x}", fs.random()))));
    }

    /// Runs `change` unless the broker has given up its data directory.
    fn change<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_owned = self.is_owned.read();
        if *is_owned { change() } else { Err(io::Error::other("the broker is closed")) }
    }

    /// Removes all files that are neither active nor pinned, and stops all changes to the others.
    pub(super) fn close(&self) {
        self.reclaim(false);
        self.remove_free();
        self.abandon();
    }

    /// Stops all changes to the files, because the directory lock is about to be released.
    pub(super) fn abandon(&self) {
        *self.is_owned.write() = false;
        let _closed = std::mem::take(&mut self.state.lock().free);
    }
}
