//! The life cycle of the shared log's files: active, full, checkpointed, reused.
//!
//! A file is *pinned* by each partition that has an entry in it. A checkpoint fsyncs those partitions' own files and
//! removes their pins. Only a file without pins is reused or removed. A partition that has failed or cannot be opened
//! keeps its pins, so that the next recovery finds its entries. A damaged file is pinned by every partition, so that it
//! stays in `wal-list` until each has been recovered.
//!
//! A file is durably listed before its first commit, and durably taken off the list before it is reused or removed.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition};
use crate::log::Log;
use crate::log::disk_budget::Budget;
use crate::log::failure::LogFailure;
use crate::log::flush::record_losses;
use crate::platform::fs::{Fs, check_not_deleted};
use crate::platform::parallel::Parallel;
use crate::platform::sync::plain::{Mutex, RwLock};
use crate::platform::time::Clock;
use crate::storage::shared_log::format::{COMMIT_MAX, FILE_MAX, FILE_MIN, FileHeader, Name, PAGE};
use crate::storage::shared_log::list::{self, FileList, LISTED_MAX, Listed};
use crate::storage::shared_log::reader::{Entry, PartitionEntries, Scan, ScannedFile, Witness};
use crate::storage::shared_log::writer::{Commit, WalFile};

/// The age from which a file is removed instead of reused. Reuse leaves old entries in the file, and they may be copies
/// of records that have been erased.
const REUSE_AGE_MAX: Duration = Duration::from_secs(25);
/// The maximum number of files that one run of the broker has at a time. While all of them are full, each partition is
/// fsynced directly.
const FILES_MAX: usize = 4;
/// The size that a file reaches for each partition in it. The partition's checkpoint then costs little in comparison.
const BYTES_PER_PARTITION: u64 = 2 << 20;

/// The place of the shared log's files, and the limits on their size.
#[derive(Debug)]
pub(crate) struct WalSpec {
    pub(crate) fs: Arc<dyn Fs>,
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The number of bytes that must remain free on the file system.
    pub(crate) min_free: u64,
    pub(crate) budget: Arc<Budget>,
    pub(crate) clock: Clock,
    pub(crate) parallel: Arc<Parallel>,
}

/// All files of the shared log.
#[derive(Debug)]
pub(super) struct Files {
    spec: WalSpec,
    /// The lock is never held during I/O.
    state: Mutex<State>,
    /// Whether the broker still owns the data directory. A read lock is held while a file is created, written or removed,
    /// but not during an fsync. A write that bypasses the page cache does wait for the disk.
    is_owned: RwLock<bool>,
    /// Held while files are reset or removed, so that closing waits for a checkpoint that is doing so.
    reclaiming: Mutex<()>,
    /// Held while the list is written and fsynced. Lock order: `reclaiming`, this lock, then `state`.
    list: Mutex<ListState>,
    witness: Arc<Witness>,
}

#[derive(Debug, Default)]
struct ListState {
    /// The list as it was last read or written, or `None` if the directory has none.
    content: Option<FileList>,
    /// Whether the content is known to be durable, and whether the file's name is.
    is_synced: bool,
    is_name_synced: bool,
    /// The number of this run, once it has needed one.
    run: Option<u64>,
}

#[derive(Debug, Default)]
struct State {
    /// The files that have entries.
    used: SortedMap<Name, UsedFile>,
    /// The files that are ready for reuse.
    free: Vec<WalFile>,
    /// The number of files that this run has created and not removed.
    created: usize,
    /// The next file number and the next sequence number. One counter serves both.
    next_number: u64,
}

#[derive(Debug, Default)]
struct UsedFile {
    pins: SortedMap<TopicIdPartition, Pin>,
    /// The file's record in the list. A file of an earlier run may have none.
    listed: Option<Listed>,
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

/// Files that are about to be reused or removed. Those that an error or a panic leaves here go back to the used files, where the
/// next checkpoint finds them.
struct Obsolete<'a> {
    state: &'a Mutex<State>,
    files: VecDeque<(Name, UsedFile)>,
}

impl Drop for Obsolete<'_> {
    fn drop(&mut self) {
        self.state.lock().used.extend(self.files.drain(..));
    }
}

/// The file that takes the next commit.
#[derive(Debug)]
pub(super) struct ActiveFile {
    file: WalFile,
    /// The byte position up to which the file may be written.
    capacity: u64,
    /// The number by which control files name this run.
    pub(super) run: u64,
}

impl ActiveFile {
    /// Returns the maximum size of one commit in bytes.
    pub(super) fn commit_limit(&self) -> u64 {
        (self.capacity - PAGE).min(COMMIT_MAX)
    }
}

impl Files {
    /// Takes over the files that an earlier run has left. `partitions` has the partition count of each topic, and the
    /// entries of other partitions are ignored.
    pub(super) fn new(spec: WalSpec, inherited: Scan, partitions: &SortedMap<TopicId, PartitionId>) -> Self {
        let mut state = State { next_number: 1, ..State::default() };
        for ScannedFile { name, sequence, listed, entries, damage } in inherited.files {
            state.next_number = state.next_number.max(name.number.max(sequence).saturating_add(1));
            let mut pins = SortedMap::<TopicIdPartition, Pin>::new();
            let is_corrupt = damage.is_some_and(|damage| damage.lost_before.is_some());
            if listed.is_some() && is_corrupt {
                let all = partitions.iter().flat_map(|(topic, count)| (0..*count).map(|number| (*topic, number)));
                pins.extend(all.map(|partition| (partition, Pin::default())));
            }
            for entry in entries {
                let owner = entry.target.segment.owner;
                pins.entry((owner.topic, owner.partition)).or_default().entries.push(entry);
            }
            pins.retain(|(topic, number), _| partitions.get(topic).is_some_and(|count| number < count));
            state.used.insert(name, UsedFile { pins, listed, is_inherited: true, is_corrupt, ..UsedFile::default() });
        }
        Self {
            spec,
            state: Mutex::new(state),
            is_owned: RwLock::new(true),
            reclaiming: Mutex::new(()),
            list: Mutex::new(ListState { content: inherited.list, ..ListState::default() }),
            witness: inherited.witness,
        }
    }

    /// Returns the entries that earlier runs have left for `partition`.
    pub(super) fn inherited(&self, partition: TopicIdPartition) -> PartitionEntries {
        let state = self.state.lock();
        let pins = state.used.values().filter_map(|used| used.pins.get(&partition));
        let mut entries: Vec<_> = pins.flat_map(|pin| pin.entries.clone()).collect();
        entries.compact_sort_by_key(Entry::place);
        PartitionEntries { entries, witness: Arc::clone(&self.witness) }
    }

    /// Returns the topics for which earlier runs have left entries that are still needed.
    pub(super) fn inherited_topics(&self) -> SortedSet<TopicId> {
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
        let reused = {
            let mut state = self.state.lock();
            let inherited = state.used.values().filter(|used| used.is_inherited && used.listed.is_some()).count();
            if inherited + FILES_MAX > LISTED_MAX {
                return Ok(None);
            }
            state.free.pop_if(|file| self.is_young(file))
        };
        let Some(file) = reused.map_or_else(|| self.create(), |file| Ok(Some(file)))? else { return Ok(None) };
        let run = self.run();
        let listed = Some(Listed { number: file.name.number, run, header: file.header(), size: file.size, synced: 0 });
        self.state.lock().used.insert(file.name, UsedFile { listed, is_active: true, ..UsedFile::default() });
        let active = ActiveFile { file, capacity, run };
        match self.write_list() {
            Ok(()) => Ok(Some(active)),
            Err(error) => {
                self.deactivate(active, true);
                Err(error)
            }
        }
    }

    fn is_young(&self, file: &WalFile) -> bool {
        self.spec.clock.uptime().saturating_sub(file.created_at) < REUSE_AGE_MAX
    }

    /// Returns the number of this run. The next write of the list covers it.
    fn run(&self) -> u64 {
        let ListState { content, is_synced, run, .. } = &mut *self.list.lock();
        *run.get_or_insert_with(|| {
            let empty = || {
                let first = self.spec.fs.random() >> 2;
                FileList { revision: 0, runs: first..first, files: Vec::new() }
            };
            let runs = &mut content.get_or_insert_with(empty).runs;
            *is_synced = false;
            runs.end = runs.end.wrapping_add(1);
            runs.end.wrapping_sub(1)
        })
    }

    /// Makes the list on disk equal to the files in use, with the positions up to which they are fsynced.
    pub(super) fn write_list(&self) -> io::Result<()> {
        let WalSpec { fs, dir, .. } = &self.spec;
        let ListState { content: Some(content), is_synced, is_name_synced, .. } = &mut *self.list.lock() else {
            return Ok(());
        };
        let files: Vec<_> = self.state.lock().used.values().filter_map(|used| used.listed).collect();
        if *is_synced && files == content.files {
            return Ok(());
        }
        *is_synced = false;
        content.revision = content.revision.wrapping_add(1);
        content.files = files;
        // Open it by name each time, so that a list that was deleted comes back.
        let file = self.change(|| {
            let file = match fs.open(&list::path(dir)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    *is_name_synced = false;
                    fs.create(&list::path(dir))
                }
                opened => opened,
            }?;
            content.write(&*file).map(|()| file)
        })?;
        file.sync_data()?;
        if !*is_name_synced && !seeded_bug!("wal_name_not_synced") {
            fs.sync_dir(dir)?;
        }
        *is_synced = true;
        *is_name_synced = true;
        Ok(())
    }

    /// Returns whether the active file still has its name and its length. Commits to a deleted file would not be durable.
    pub(super) fn is_in_place(&self, ActiveFile { file, .. }: &ActiveFile) -> bool {
        match self.spec.fs.open_read(&file.name.path(&self.spec.dir)).and_then(|found| found.len()) {
            Ok(len) => len >= file.size,
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Returns the number of bytes that a file may take. All files together take at most an eighth of the free space and a
    /// sixteenth of the disk budget.
    fn capacity(&self) -> io::Result<u64> {
        let WalSpec { fs, dir, min_free, budget, .. } = &self.spec;
        let of_budget = budget.limit().map_or(u64::MAX, |limit| (limit / 16).min(limit.saturating_sub(budget.used())));
        let share = (fs.free_space(dir)?.saturating_sub(*min_free) / 8).min(of_budget);
        Ok((share / FILES_MAX as u64).min(FILE_MAX).min(fs.file_size_limit().unwrap_or(u64::MAX)) / PAGE * PAGE)
    }

    fn create(&self) -> io::Result<Option<WalFile>> {
        let WalSpec { fs, dir, clock, .. } = &self.spec;
        if self.state.lock().created >= FILES_MAX {
            return Ok(None);
        }
        let name = Name::new(self.next_number());
        let mut file = self.change(|| WalFile::create(&**fs, dir, name, clock.uptime()))?;
        let mut state = self.state.lock();
        state.created += 1;
        // After a panic, a checkpoint finds the file here, and removes it.
        state.used.insert(name, UsedFile { is_active: true, ..UsedFile::default() });
        drop(state);
        let sync_name = || if seeded_bug!("wal_name_not_synced") { Ok(()) } else { fs.sync_dir(dir) };
        self.reset(&mut file).and_then(|()| sync_name()).inspect_err(|_| {
            self.state.lock().used.remove(&name);
            self.remove(name, false);
        })?;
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

    /// Returns whether `commit` fits into the active file, without using up the free space that must remain or the disk
    /// budget.
    pub(super) fn has_room(&self, ActiveFile { file, capacity, .. }: &ActiveFile, commit: &Commit) -> bool {
        let WalSpec { fs, dir, min_free, budget, .. } = &self.spec;
        if file.position() + commit.len() > *capacity {
            return false;
        }
        let growth = file.written_after(commit, *capacity) - file.written();
        let is_in_budget = || budget.limit().is_none_or(|limit| budget.used().saturating_add(growth) <= limit);
        let has_space = |free| free >= min_free.saturating_add(capacity - file.written());
        growth == 0 || is_in_budget() && fs.free_space(dir).is_ok_and(has_space)
    }

    /// Returns whether the commits to the active file should end although it has room. Commits to new blocks are slower than
    /// those to a reused file, so a file stays small if its checkpoint is cheap.
    pub(super) fn is_worth_reusing(&self, ActiveFile { file, .. }: &ActiveFile) -> bool {
        if file.position() < BYTES_PER_PARTITION {
            return false;
        }
        let state = self.state.lock();
        let partitions = state.used.get(&file.name).map_or(0, |used| used.pins.len() as u64);
        // If the checkpoint of the previous file is still running, another file would have to be created.
        file.position() >= partitions * BYTES_PER_PARTITION && state.used.len() == 1
    }

    /// Writes `commit` to the active file and fsyncs it. `logs` has the log and the end offset of each entry.
    pub(super) fn write<'a>(
        &self,
        ActiveFile { file, capacity, .. }: &mut ActiveFile,
        commit: &mut Commit,
        logs: impl Iterator<Item = (&'a Arc<Log>, Offset)>,
    ) -> io::Result<()> {
        if let Some(used) = self.state.lock().used.get_mut(&file.name) {
            // A deleted topic's pins may have been removed already, and nothing would remove a new one.
            for (log, end) in logs.filter(|(log, _)| !matches!(log.failure(), Some(LogFailure::Deleted))) {
                let pin = used.pins.entry(log.partition_key()).or_default();
                pin.log = Arc::downgrade(log);
                pin.end = end;
            }
        }
        let growth = file.written_after(commit, *capacity) - file.written();
        let take = || self.spec.budget.take(growth, 0).map_err(|_| io::Error::other("the disk budget is used up"));
        let _reservation = (growth > 0).then(take).transpose()?;
        self.change(|| file.write(commit, *capacity))?;
        if !seeded_bug!("wal_not_synced") {
            file.file().sync_data()?;
        }
        check_not_deleted(&*self.spec.fs, &**file.file(), || file.name.path(&self.spec.dir))?;
        let mut state = self.state.lock();
        let Some(listed) = state.used.get_mut(&file.name).and_then(|used| used.listed.as_mut()) else { return Ok(()) };
        let has_grown = listed.size < file.size;
        listed.size = file.size;
        listed.synced = file.position();
        drop(state);
        if has_grown { self.write_list() } else { Ok(()) }
    }

    /// Ends the commits to a file, so that a checkpoint covers it. A file whose write or fsync has failed is not reused.
    pub(super) fn deactivate(&self, ActiveFile { file, .. }: ActiveFile, has_failed: bool) {
        if let Some(used) = self.state.lock().used.get_mut(&file.name) {
            used.is_active = false;
            used.reusable = (!has_failed).then_some(file);
        }
    }

    /// Ends the commits to a file whose [`ActiveFile`] was dropped.
    pub(super) fn deactivate_all(&self) {
        self.state.lock().used.values_mut().for_each(|used| used.is_active = false);
    }

    /// Fsyncs the open partitions that pin a file other than the active one, and then reuses or removes the files that
    /// are no longer pinned. Returns `false` if a write or fsync has failed and may succeed later. Calls `between`
    /// before each fsync, without a lock.
    pub(super) fn checkpoint(&self, between: impl Fn()) -> bool {
        let mut is_complete = true;
        let names: Vec<Name> = self.state.lock().used.keys().copied().collect();
        for name in names {
            let pins: Vec<_> = match self.state.lock().used.get(&name).filter(|used| !used.is_active) {
                Some(used) => used.pins.values().map(|pin| (Weak::clone(&pin.log), pin.end)).collect(),
                None => continue,
            };
            for (log, end) in pins.into_iter().filter_map(|(log, end)| Some((log.upgrade()?, end))) {
                between();
                match seeded_bug!("wal_reused_before_flush") || log.flush.catch_up_to(&log, end).is_ok() {
                    // Until a skipped loss is recorded, the damaged file is the only evidence of it (F-63).
                    true if record_losses(&log).is_err() => is_complete = false,
                    true => self.release(log.partition_key(), end.max(log.flush.flushed())),
                    false => is_complete &= log.failure().is_some() || !log.flush.retry().is_failing(),
                }
            }
            is_complete &= self.reclaim(true);
        }
        is_complete
    }

    /// Removes the pins of a partition whose own files are fsynced up to `flushed`.
    pub(super) fn release(&self, partition: TopicIdPartition, flushed: Offset) {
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

    /// Frees the files that are neither active nor pinned. If `may_reuse` is set, keeps those for reuse that are young and
    /// suit the free space that is left. Returns `false` if some must stay for now, as when the list cannot be written.
    pub(super) fn reclaim(&self, may_reuse: bool) -> bool {
        let _reclaiming = self.reclaiming.lock();
        self.remove_free(|file| !self.is_young(file));
        let is_obsolete = |_: &Name, used: &mut UsedFile| !used.is_active && used.pins.is_empty();
        let files = self.state.lock().used.extract_if(.., is_obsolete).collect();
        let obsolete = Obsolete { state: &self.state, files };
        // Also for a file that looks unlisted: a killed process may have left that version of the list in the page cache.
        if !obsolete.files.is_empty() && !seeded_bug!("wal_reused_while_listed") && self.write_list().is_err() {
            return !*self.is_owned.read();
        }
        self.reuse_or_remove(obsolete, may_reuse);
        let is_any_left = self.state.lock().used.iter_mut().any(|(name, used)| is_obsolete(name, used));
        !is_any_left || !*self.is_owned.read()
    }

    /// Frees files that the list on disk no longer has.
    fn reuse_or_remove(&self, mut obsolete: Obsolete<'_>, may_reuse: bool) {
        obsolete.files.iter_mut().for_each(|(_, used)| used.listed = None);
        while let Some((name, used)) = obsolete.files.front_mut() {
            let suits = |file: &WalFile| self.capacity().is_ok_and(|now| file.size <= 2 * now);
            let reusable = used.reusable.take().filter(|file| may_reuse && self.is_young(file) && suits(file));
            match reusable.and_then(|mut file| self.reset(&mut file).ok().map(|()| file)) {
                Some(file) => self.state.lock().free.push(file),
                None if used.is_corrupt => self.set_aside(*name),
                None => self.remove(*name, used.is_inherited),
            }
            obsolete.files.pop_front();
        }
    }

    /// Removes those of the files that are ready for reuse for which `is_meant` returns true.
    pub(super) fn remove_free(&self, is_meant: impl Fn(&WalFile) -> bool) {
        let free: Vec<_> = self.state.lock().free.extract_if(.., |file| is_meant(file)).collect();
        let files = free.into_iter().map(|file| (file.name, UsedFile::default())).collect();
        self.reuse_or_remove(Obsolete { state: &self.state, files }, false);
    }

    /// Removes a file, or leaves that to the next checkpoint if it fails. If a power loss undoes the removal, the next run
    /// finds only entries that it does not need.
    fn remove(&self, name: Name, is_inherited: bool) {
        let removed = self.change(|| self.spec.fs.remove(&name.path(&self.spec.dir)));
        let mut state = self.state.lock();
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                state.used.insert(name, UsedFile { is_inherited, ..UsedFile::default() });
            }
            _ => state.created -= usize::from(!is_inherited),
        }
    }

    /// Renames a corrupt file, so that no later run reads it (F-37). The random suffix is needed because numbers recur.
    fn set_aside(&self, name: Name) {
        let WalSpec { fs, dir, .. } = &self.spec;
        let path = name.path(dir);
        let _ = self.change(|| fs.rename(&path, &path.with_added_extension(format!("corrupt.{:x}", fs.random()))));
    }

    /// Runs `change` unless the broker has given up its data directory.
    fn change<T>(&self, change: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_owned = self.is_owned.read();
        if *is_owned { change() } else { Err(io::Error::other("the broker is closed")) }
    }

    /// Removes all files that are neither active nor pinned, and stops all changes to the others.
    pub(super) fn close(&self) {
        self.reclaim(false);
        self.remove_free(|_| true);
        self.abandon();
    }

    /// Stops all changes to the files, because the directory lock is about to be released.
    pub(super) fn abandon(&self) {
        *self.is_owned.write() = false;
        let _closed = std::mem::take(&mut self.state.lock().free);
    }
}
