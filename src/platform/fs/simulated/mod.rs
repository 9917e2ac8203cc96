//! An in-memory file system on a simulated machine that can lose power between any two operations.
//!
//! The simulation covers the following, which determines the states that a [`crash`](Simulated::crash) can leave:
//! - *Data.* A write, a store through a memory map and [`zero`](File::zero) change what the application sees. A
//!   512-byte sector is dirty if it differs from what was last written to disk, and a crash keeps any subset of the
//!   dirty sectors. Background writeback can run at any mutating operation, so intermediate versions can survive too.
//! - *Lengths.* A new length is durable after an fsync of the file. Until then, a crash may keep or lose it,
//!   independently of the data.
//! - *Directory entries.* A create, rename or remove is durable after an fsync of its directory. Until then, a crash
//!   keeps any subset of these changes. A rename is atomic. If a directory's entry is lost, so are its contents.
//! - *Failed fsyncs.* Only some dirty sectors reach the disk, but all are marked clean, so the next fsync succeeds
//!   without them. A failed directory fsync makes a prefix of the changes durable, and the rest stay pending.
//! - *Full disks* and failing operations, on demand: [`set_capacity`](Simulated::set_capacity),
//!   [`fail`](Simulated::fail).
//! - *Allocation.* Sparse files and copy-on-write, on demand: [`with_allocation`](Simulated::with_allocation).
//! - *Descriptor limits*, on demand: [`set_descriptor_limit`](Simulated::set_descriptor_limit).
//! - *The rules of Windows and macOS*, on demand: [`like`](Simulated::like).
//!
//! The simulation does not cover torn writes within a sector, spontaneous loss of fsynced data (inject that with
//! [`corrupt`](Simulated::corrupt)), unwritten ranges that expose another file's old data, hard links or permissions.

mod random;
mod fault;
mod blocks;
mod inode;
mod tree;
mod crash;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

pub use blocks::Allocation;
pub use crash::Unsynced;
pub use fault::{Fault, FaultKind, OpKind, Operation, Times};
pub use tree::Platform;

use crate::platform::fs::checked::{Origin, vouch};
use crate::platform::fs::identifiers;
use crate::platform::fs::simulated::blocks::Blocks;
use crate::platform::fs::simulated::crash::{Item, survivors};
use crate::platform::fs::simulated::inode::{FileId, Inode, SECTOR_BYTES};
use crate::platform::fs::simulated::random::{GAMMA, Random, mix};
use crate::platform::fs::simulated::tree::{Durability, PendingName, Tree};
use crate::platform::fs::{File, Fs, Region};
use crate::platform::sync::Mutex;

/// An in-memory file system for crash and fault testing. Clones refer to the same simulated machine.
/// [`crash`](Self::crash) and [`kill`](Self::kill) return a new machine and leave this one unchanged, so a test can
/// explore many outcomes of one moment.
///
/// All paths, including relative ones, start at the machine's root. Paths with `..` are rejected.
///
/// ```
/// use headwater::fs::{Fs, Simulated};
/// use std::path::Path;
/// let fs = Simulated::new(7);
/// let file = fs.create(Path::new("/note"))?;
/// file.write_at(b"synced", 0)?;
/// file.sync_data()?;
/// assert!(fs.crash(0).files().is_empty(), "the data is synced, but its directory entry is not");
///
/// fs.sync_dir(Path::new("/"))?;
/// file.write_at(b"UNSAFE", 0)?;
/// assert_eq!(fs.crash(0).read_file(Path::new("/note"))?, b"synced"); // seed 0 keeps nothing that was not synced
/// assert_eq!(fs.crash(1).read_file(Path::new("/note"))?, b"UNSAFE"); // seed 1 keeps everything
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone)]
pub struct Simulated(Arc<Machine>);

struct Machine {
    /// The directory tree. A file's content may be locked while this mutex is held, but not the other way round.
    tree: Mutex<Tree>,
    has_crash_model: bool,
    /// Whether the application has no way to reach this machine or its files.
    is_private: bool,
    boot_id: u128,
    /// The state of the machine's random number generator. Each draw advances it.
    random: AtomicU64,
    writes_back: AtomicBool,
    has_unified_cache: AtomicBool,
    allows_threads: AtomicBool,
    /// The total number of bytes that all files may use.
    capacity: AtomicU64,
    allocation: OnceLock<Allocation>,
    /// The number of open files.
    descriptors: AtomicU64,
    descriptor_limit: AtomicU64,
    operations: AtomicU64,
    operations_by_kind: [AtomicU64; OpKind::ALL.len()],
    /// Whether a test has ever injected a fault or set an `on_operation` callback. While it is false, file operations
    /// skip locking `faults` and `hook`.
    is_watched: AtomicBool,
    /// The injected faults. The mutex protects only this list.
    faults: Mutex<Vec<Fault>>,
    /// The callback that `on_operation` set, which runs before every mutating operation. The mutex protects only the
    /// pointer, and is released before the callback runs.
    hook: Mutex<Option<Hook>>,
    /// A snapshot of the simulated file system, taken when `cut_power` was called. Once it is set, every operation
    /// fails.
    cut: OnceLock<Simulated>,
    /// A mutex that each fsync and `cut_power` take before any other lock. It ensures that no fsync reports success for
    /// data that is missing from the snapshot that `cut_power` takes.
    syncing: Mutex<()>,
}

type Hook = Arc<dyn Fn(&Simulated, Operation<'_>) + Send + Sync>;

impl Simulated {
    /// Creates a machine that simulates crashes. The same seed and the same operations always give the same run.
    pub fn new(seed: u64) -> Self {
        let boot_id = u128::from(mix(seed)) << 64 | 1;
        Self::with(Tree::new(Durability::Sync), boot_id, mix(seed ^ GAMMA))
    }

    /// Creates a plain in-memory file system without the cost of crash simulation. Extending a file does not touch the new
    /// memory. Readers borrow from a copy of each segment that they read, which `Broker::in_memory()` does not need.
    pub fn memory() -> Self {
        let boot_id = u128::from(identifiers::random_u64()) << 64 | 1;
        Self::with(Tree::new(Durability::Nothing), boot_id, identifiers::random_u64())
    }

    /// Creates a file system like [`memory`](Self::memory), from whose files readers borrow directly. Neither it nor its
    /// files may ever be passed to the application.
    pub(crate) fn private() -> Self {
        let mut fs = Self::memory();
        Arc::get_mut(&mut fs.0).expect("a new machine has no clones").is_private = true;
        fs
    }

    fn with(tree: Tree, boot_id: u128, random: u64) -> Self {
        let has_crash_model = tree.durability() == Durability::Sync;
        Self(Arc::new(Machine {
            tree: Mutex::new(tree),
            has_crash_model,
            is_private: false,
            boot_id,
            random: AtomicU64::new(random),
            writes_back: AtomicBool::new(true),
            has_unified_cache: AtomicBool::new(true),
            allows_threads: AtomicBool::new(!has_crash_model),
            capacity: AtomicU64::new(u64::MAX),
            allocation: OnceLock::new(),
            descriptors: AtomicU64::new(0),
            descriptor_limit: AtomicU64::new(u64::MAX),
            operations: AtomicU64::new(0),
            operations_by_kind: Default::default(),
            is_watched: AtomicBool::new(false),
            faults: Mutex::new(Vec::new()),
            hook: Mutex::new(None),
            cut: OnceLock::new(),
            syncing: Mutex::new(()),
        }))
    }

    /// Makes the machine report that memory maps and writes do not share a page cache, as on platforms other than
    /// Linux.
    #[must_use]
    pub fn without_unified_cache(self) -> Self {
        self.0.has_unified_cache.store(false, RELAXED);
        self
    }

    /// Makes the machine follow the rules of `platform`. Call this before creating files; the setting survives a crash.
    #[must_use]
    pub fn like(self, platform: Platform) -> Self {
        self.0.tree.lock().platform = platform;
        if platform == Platform::Linux { self } else { self.without_unified_cache() }
    }

    fn platform(&self) -> Platform {
        self.0.tree.lock().platform
    }

    /// Disables background writeback, so that the set of unsynced changes depends only on the operations performed.
    #[must_use]
    pub fn without_write_back(self) -> Self {
        self.0.writes_back.store(false, RELAXED);
        self
    }

    /// Lets a broker on this machine start its background threads and timers, as on a real disk. The seed then no
    /// longer determines the run. Call this before opening the broker; the setting survives a crash.
    #[must_use]
    pub fn with_threads(self) -> Self {
        self.0.allows_threads.store(true, RELAXED);
        self
    }

    /// Chooses how files use the disk's capacity. The default is [`Allocation::Dense`].
    ///
    /// With the other modes, an fsync panics if it finds bytes that were written through a map without a reserved
    /// block. On a full real disk, such a write kills the process with SIGBUS.
    ///
    /// ```
    /// use headwater::fs::{Fs, Simulated, simulated::Allocation};
    /// let fs = Simulated::new(7).with_allocation(Allocation::Sparse);
    /// fs.set_capacity(4096);
    /// let file = fs.create("/sparse".as_ref())?;
    /// file.set_len(1 << 20)?;
    /// file.write_at(b"takes the only block", 0)?;
    /// assert!(file.write_at(b"needs another", 8192).is_err());
    /// # Ok::<(), std::io::Error>(())
    /// ```
    ///
    /// # Panics
    /// If the allocation was chosen before, or the machine has been used.
    #[must_use]
    pub fn with_allocation(self, allocation: Allocation) -> Self {
        assert!(
            self.0.allocation.set(allocation).is_ok(),
            "call `with_allocation` only once, before creating any file"
        );
        self
    }

    /// Returns a new machine in the state that a power loss would leave now. It has all fsynced data, and a subset of
    /// the unsynced changes that depends on `seed`. It has a new boot ID and no locks or faults, and its operation
    /// counts start at 0.
    ///
    /// Seed 0 loses all unsynced changes, and seed 1 keeps them all. Any other seed selects a strategy for the dirty
    /// sectors:
    /// - keep each sector, or each page, with some probability;
    /// - keep only a prefix, or only a suffix, of each file's dirty sectors;
    /// - keep only the first sector of each contiguous run, where a batch has its commit word, or all but that sector;
    /// - keep all or none.
    ///
    /// Some seeds then flip the outcome of one change.
    ///
    /// # Panics
    /// If the machine was created by [`memory`](Self::memory), which does not simulate crashes.
    pub fn crash(&self, seed: u64) -> Simulated {
        self.lose_unsynced(seed, self.next_boot_id())
    }

    /// Loses unsynced changes as [`crash`](Self::crash) does, but keeps the boot ID. This is what a detached volume or
    /// a restored disk snapshot looks like.
    ///
    /// ```
    /// use headwater::fs::{Fs, Simulated};
    /// let fs = Simulated::new(7);
    /// fs.create("/unsynced".as_ref())?;
    /// let after = fs.crash_without_reboot(0);
    /// assert!(after.files().is_empty() && after.boot_id()? == fs.boot_id()?);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    ///
    /// # Panics
    /// If the machine was created by [`memory`](Self::memory), which does not simulate crashes.
    pub fn crash_without_reboot(&self, seed: u64) -> Simulated {
        self.lose_unsynced(seed, self.0.boot_id)
    }

    fn lose_unsynced(&self, seed: u64, boot_id: u128) -> Simulated {
        let found = self.current_state();
        let tree = found.0.tree.lock();
        let items = found.items(&tree);
        found.fork(after_crash(&tree, &items, &survivors(seed, &items)), boot_id, seed)
    }

    /// Returns the boot ID after a reboot. Boot IDs never repeat: the low 64 bits start at 1 and count the reboots.
    fn next_boot_id(&self) -> u128 {
        self.0.boot_id + 1
    }

    /// Simulates a power loss as [`crash`](Self::crash) does, but keeps exactly the changes for which `keep` returns
    /// true. `keep` receives an index into [`unsynced`](Self::unsynced). The 2^n subsets of those changes are all the
    /// states that a crash can leave at this moment.
    ///
    /// # Panics
    /// If the machine was created by [`memory`](Self::memory), which does not simulate crashes.
    pub fn crash_keeping(&self, keep: impl Fn(usize) -> bool) -> Simulated {
        let found = self.current_state();
        let items = found.items(&found.0.tree.lock());
        // Call `keep` without holding a lock, because it may query the machine.
        let kept: Vec<bool> = (0..items.len()).map(keep).collect();
        found.fork(after_crash(&found.0.tree.lock(), &items, &kept), self.next_boot_id(), 0)
    }

    /// Returns the changes that a crash at this moment may keep or lose. The order is stable until the file system
    /// changes: first the directory changes, by directory and time, and then each file's length and sectors.
    pub fn unsynced(&self) -> Vec<Unsynced> {
        let found = self.current_state();
        let tree = found.0.tree.lock();
        let mut names = tree.pending_names().into_iter();
        let paths = tree.all_paths();
        let path_of = |file: FileId| paths.get(&file).cloned().unwrap_or_default();
        let describe = |item: Item| match item {
            Item::Name => match names.next().expect("a name change for each item") {
                PendingName::Added(path) => Unsynced::Added { path },
                PendingName::Renamed(from, to) => Unsynced::Renamed { from, to },
                PendingName::Removed(path) => Unsynced::Removed { path },
            },
            Item::Length(file) => Unsynced::Length { path: path_of(file) },
            Item::Sector(file, sector) => {
                Unsynced::Sector { path: path_of(file), position: u64::from(sector) * SECTOR_BYTES }
            }
        };
        found.items(&tree).into_iter().map(describe).collect()
    }

    /// Returns a new machine in the state that a process crash would leave. All data and directory entries survive, and
    /// unsynced changes remain unsynced. The machine has no locks or faults, and on Linux keeps its boot ID.
    pub fn kill(&self) -> Simulated {
        let found = self.current_state();
        let tree = found.0.tree.lock().duplicate();
        found.fork(tree, found.0.boot_id + u128::from(found.platform() != Platform::Linux) * 2, 0)
    }

    /// Cuts the power while the machine is in use, so that every later operation fails. [`crash`](Self::crash) and
    /// [`kill`](Self::kill) then start from the state at this moment, and ignore later writes through memory maps.
    pub fn cut_power(&self) {
        let _cutting = self.0.syncing.lock();
        self.0.cut.get_or_init(|| self.kill());
    }

    /// Sets a hook that is called before every mutating operation, replacing any previous hook. No lock is held during
    /// the call, so the hook may crash the machine that it receives, or cut its power.
    pub fn on_operation(&self, hook: impl Fn(&Simulated, Operation<'_>) + Send + Sync + 'static) {
        *self.0.hook.lock() = Some(Arc::new(hook));
        // Release: pairs with the Acquire in `begin`.
        self.0.is_watched.store(true, Ordering::Release);
    }

    /// Returns the number of mutating operations so far, including failed ones.
    pub fn operations(&self) -> u64 {
        self.0.operations.load(RELAXED)
    }

    /// Returns the number of operations of this kind so far, including failed ones.
    pub fn operations_of(&self, kind: OpKind) -> u64 {
        self.0.operations_by_kind[kind as usize].load(RELAXED)
    }

    /// Injects a fault. If several faults match one operation, the one that was injected first applies.
    pub fn fail(&self, fault: Fault) {
        self.0.faults.lock().push(fault);
        // Release: pairs with the Acquire in `begin`.
        self.0.is_watched.store(true, Ordering::Release);
    }

    /// Removes all injected faults. Their earlier effects on files remain.
    pub fn heal(&self) {
        self.0.faults.lock().clear();
    }

    /// Limits the total space that files may use. An operation that needs more fails with `StorageFull`. The machine's
    /// [`Allocation`] determines what uses space; by default, a file uses its whole length, even if it was never
    /// written.
    pub fn set_capacity(&self, bytes: u64) {
        self.0.capacity.store(bytes, RELAXED);
    }

    /// Limits the number of open files, like `RLIMIT_NOFILE`. At the limit, opening a file fails with `EMFILE`, and so
    /// does listing, syncing or removing a directory. A map needs no descriptor. The limit survives a crash.
    pub fn set_descriptor_limit(&self, limit: u64) {
        self.0.descriptor_limit.store(limit, RELAXED);
    }

    /// Returns the number of open files.
    pub fn open_descriptors(&self) -> u64 {
        self.0.descriptors.load(RELAXED)
    }

    /// Simulates disk corruption by applying `change` to a file's content, both on disk and in the page cache. Existing
    /// memory maps see the change, unless it alters the length. Bytes that a reader has already borrowed stay as they are.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    pub fn corrupt(&self, path: impl AsRef<Path>, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let file = self.current_state().0.tree.lock().file(path.as_ref())?;
        let mut bytes = file.content.lock().bytes();
        change(&mut bytes);
        file.content.lock().replace(&bytes);
        Ok(())
    }

    /// Returns the paths of all files, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        self.current_state().0.tree.lock().live_files().into_iter().map(|(path, _)| path).collect()
    }

    /// Returns the whole content of a file as the application sees it, including unsynced changes.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    pub fn read_file(&self, path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
        let file = self.current_state().0.tree.lock().file(path.as_ref())?;
        let bytes = file.content.lock().bytes();
        Ok(bytes)
    }

    /// Returns the state from which a crash is simulated: the snapshot that `cut_power` took, or `self` if the power
    /// was not cut.
    fn current_state(&self) -> &Simulated {
        self.0.cut.get().unwrap_or(self)
    }

    fn items(&self, tree: &Tree) -> Vec<Item> {
        assert!(
            self.0.has_crash_model,
            "Simulated::memory() has no crash model; use Simulated::new(seed) to simulate crashes"
        );
        let mut items = vec![Item::Name; tree.pending_total()];
        for inode in tree.files() {
            let content = inode.content.lock();
            if content.is_length_unsynced() {
                items.push(Item::Length(inode.id));
            }
            items.extend(content.dirty_sectors().into_iter().map(|sector| Item::Sector(inode.id, sector)));
        }
        items
    }

    /// Returns the simulated file system that exists after a crash or kill. It has this one's settings, the files and
    /// directories in `tree`, and a random sequence derived from `seed`.
    fn fork(&self, tree: Tree, boot_id: u128, seed: u64) -> Simulated {
        let fork = Self::with(tree, boot_id, mix(self.0.random.load(RELAXED) ^ mix(seed)));
        fork.0.writes_back.store(self.0.writes_back.load(RELAXED), RELAXED);
        fork.0.has_unified_cache.store(self.0.has_unified_cache.load(RELAXED), RELAXED);
        fork.0.allows_threads.store(self.0.allows_threads.load(RELAXED), RELAXED);
        fork.0.capacity.store(self.0.capacity.load(RELAXED), RELAXED);
        fork.0.descriptor_limit.store(self.0.descriptor_limit.load(RELAXED), RELAXED);
        fork.with_allocation(self.allocation())
    }

    fn allocation(&self) -> Allocation {
        *self.0.allocation.get_or_init(Allocation::default)
    }

    /// Returns a new random number generator that is seeded from the simulator's random state, and advances that state.
    fn draw(&self) -> Random {
        Random::new(mix(self.0.random.fetch_add(GAMMA, RELAXED)))
    }

    /// Starts a simulated file operation: counts it, calls the `on_operation` callback and possibly simulates
    /// background writeback. Returns the injected fault with which the operation must fail, if any.
    fn begin_or_fault(&self, kind: OpKind, path: &Path) -> io::Result<Option<FaultKind>> {
        self.check_power()?;
        let number_of_kind = self.0.operations_by_kind[kind as usize].fetch_add(1, RELAXED);
        let number = if kind.is_mutating() { self.0.operations.fetch_add(1, RELAXED) } else { 0 };
        // Acquire: pairs with the Release in `on_operation` and `fail`.
        if self.0.is_watched.load(Ordering::Acquire) {
            if kind.is_mutating() {
                let hook = self.0.hook.lock().clone();
                if let Some(hook) = hook {
                    hook(self, Operation { number, kind, path });
                    self.check_power()?;
                }
            }
            let mut faults = self.0.faults.lock();
            if let Some(index) = faults.iter().position(|fault| fault.hits(kind, number, number_of_kind)) {
                let fault = faults[index].kind;
                if faults[index].times == Times::Once {
                    faults.remove(index);
                }
                return Ok(Some(fault));
            }
        }
        if self.0.descriptors.load(RELAXED) >= self.0.descriptor_limit.load(RELAXED) && kind.needs_descriptor() {
            return Err(FaultKind::Emfile.error());
        }
        if self.0.has_crash_model && kind.is_mutating() && self.0.writes_back.load(RELAXED) {
            self.write_back();
        }
        Ok(None)
    }

    fn begin(&self, kind: OpKind, path: &Path) -> io::Result<()> {
        self.begin_or_fault(kind, path)?.map_or(Ok(()), |fault| Err(fault.error()))
    }

    fn check_power(&self) -> io::Result<()> {
        self.0.cut.get().map_or(Ok(()), |_| Err(FaultKind::Eio.error()))
    }

    /// Writes back some dirty sectors of one random file, on average once in `WRITE_BACK_EVERY` calls.
    fn write_back(&self) {
        let mut random = self.draw();
        if random.below(WRITE_BACK_EVERY) != 0 {
            return;
        }
        let tree = self.0.tree.lock();
        let count = tree.files().len() as u64;
        if count > 0
            && let Some(inode) = tree.files().nth(random.below(count) as usize)
        {
            inode.content.lock().write_back(&mut random);
        }
    }

    /// Returns the free space of the simulated disk in bytes, or `u64::MAX` if it has no capacity limit.
    fn free_bytes(&self) -> u64 {
        match self.0.capacity.load(RELAXED) {
            u64::MAX => u64::MAX,
            capacity => capacity.saturating_sub(self.0.tree.lock().used_bytes()),
        }
    }

    /// Fails with `ENOSPC` if growing the file to `len` bytes would exceed the free space. This applies only to
    /// `Allocation::Dense`, where a file uses as much space as its length.
    fn check_free_space(&self, inode: &Inode, len: u64) -> io::Result<()> {
        let growth = len.saturating_sub(inode.content.lock().len());
        let is_full = growth > 0 && self.allocation() == Allocation::Dense && growth > self.free_bytes();
        if is_full { Err(FaultKind::Enospc.error()) } else { Ok(()) }
    }

    fn create_file(&self, tree: &mut Tree, path: &Path) -> io::Result<Arc<Inode>> {
        let inode = tree.create(path)?;
        inode.content.lock().blocks = Blocks::new(self.allocation());
        Ok(inode)
    }

    fn handle(&self, inode: Arc<Inode>, path: &Path, access: Access) -> Arc<dyn File> {
        self.0.descriptors.fetch_add(1, RELAXED);
        Arc::new(SimulatedFile { fs: self.clone(), inode, path: path.into(), access })
    }
}

/// Returns the files that a power loss leaves of `tree`. `kept` says which of the unsynced changes `items` survive.
fn after_crash(tree: &Tree, items: &[Item], kept: &[bool]) -> Tree {
    let names = items.partition_point(|item| *item == Item::Name);
    let content = |inode: &Inode| {
        let first = items.partition_point(|item| item.file() < Some(inode.id));
        let own = items[first..].iter().zip(&kept[first..]).take_while(|(item, _)| item.file() == Some(inode.id));
        let mut keeps_length = false;
        let mut sectors = Vec::new();
        for (item, _) in own.filter(|(_, is_kept)| **is_kept) {
            match item {
                Item::Sector(_, sector) => sectors.push(*sector),
                Item::Length(_) => keeps_length = true,
                Item::Name => {}
            }
        }
        inode.content.lock().after_crash(keeps_length, &sectors)
    };
    tree.after_crash(&kept[..names], content)
}

impl fmt::Debug for Simulated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.0.has_crash_model { "Simulated" } else { "Simulated::memory" };
        f.debug_struct(name).field("operations", &self.operations()).finish_non_exhaustive()
    }
}

impl Fs for Simulated {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.begin(OpKind::Create, path)?;
        let inode = self.create_file(&mut self.0.tree.lock(), path)?;
        Ok(self.handle(inode, path, Access::ReadWrite))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.begin(OpKind::Open, path)?;
        let inode = self.0.tree.lock().file(path)?;
        Ok(self.handle(inode, path, Access::ReadWrite))
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.begin(OpKind::OpenRead, path)?;
        let inode = self.0.tree.lock().file(path)?;
        Ok(self.handle(inode, path, Access::ReadOnly))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.begin(OpKind::Rename, from)?;
        self.0.tree.lock().rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.begin(OpKind::Remove, path)?;
        self.0.tree.lock().remove(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.begin(OpKind::CreateDir, path)?;
        self.0.tree.lock().create_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.begin(OpKind::RemoveDir, path)?;
        self.0.tree.lock().remove_dir(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.begin(OpKind::List, path)?;
        self.0.tree.lock().list(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        let fault = self.begin_or_fault(OpKind::SyncDir, path)?;
        let _syncing = self.0.syncing.lock();
        self.check_power()?;
        let mut tree = self.0.tree.lock();
        let Some(fault) = fault else { return tree.sync_dir(path, usize::MAX) };
        let arrived = self.draw().below(tree.pending_count(path)? as u64 + 1);
        tree.sync_dir(path, arrived as usize)?;
        Err(fault.error())
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.begin(OpKind::Lock, path)?;
        let mut tree = self.0.tree.lock();
        let inode = match tree.file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create_file(&mut tree, path)?,
            found => found?,
        };
        // Acquire: pairs with the Release in the holder's drop.
        if inode.is_locked.swap(true, Ordering::Acquire) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(self.handle(inode, path, Access::Lock))
    }

    fn free_space(&self, _path: &Path) -> io::Result<u64> {
        self.check_power()?;
        Ok(self.free_bytes())
    }

    fn total_space(&self, _path: &Path) -> Option<u64> {
        // A capacity of zero stands for a disk of any size that is full.
        Some(self.0.capacity.load(RELAXED)).filter(|capacity| (1..u64::MAX).contains(capacity))
    }

    fn allocated(&self, path: &Path) -> io::Result<u64> {
        self.check_power()?;
        let inode = self.0.tree.lock().file(path)?;
        let bytes = inode.content.lock().used_bytes();
        Ok(bytes)
    }

    fn descriptor_limit(&self) -> Option<u64> {
        Some(self.0.descriptor_limit.load(RELAXED))
    }

    fn boot_id(&self) -> io::Result<u128> {
        self.check_power()?;
        Ok(self.0.boot_id)
    }

    fn random(&self) -> u64 {
        if self.0.has_crash_model { self.draw().next() } else { identifiers::random_u64() }
    }

    fn has_unified_cache(&self) -> bool {
        self.0.has_unified_cache.load(RELAXED)
    }

    fn allows_threads(&self) -> bool {
        self.0.allows_threads.load(RELAXED)
    }

    fn has_sparse_files(&self, _dir: &Path) -> bool {
        self.platform() == Platform::Linux
    }

    fn keeps_mapped_files(&self) -> bool {
        self.platform() == Platform::Windows
    }
}

#[derive(Debug)]
struct SimulatedFile {
    fs: Simulated,
    inode: Arc<Inode>,
    /// The path with which the file was opened.
    path: Box<Path>,
    access: Access,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    ReadWrite,
    ReadOnly,
    /// Read and write access, plus the file's lock, which is held until the handle is dropped.
    Lock,
}

impl SimulatedFile {
    fn begin(&self, kind: OpKind) -> io::Result<()> {
        self.check_access(kind)?;
        self.fs.begin(kind, &self.path)
    }

    /// Reserves the disk blocks for a write to the byte range `range`. Returns the file position up to which space was
    /// available.
    fn reserve_write(&self, range: Range<u64>) -> u64 {
        if self.fs.allocation() == Allocation::Dense {
            return range.end;
        }
        let (room, end) = (self.fs.free_bytes(), range.end);
        self.inode.content.lock().blocks.as_mut().map_or(end, |blocks| blocks.reserve_write(range, room))
    }

    fn check_access(&self, kind: OpKind) -> io::Result<()> {
        if self.access == Access::ReadOnly && kind.is_mutating() && kind != OpKind::SyncData {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file was opened read-only"));
        }
        Ok(())
    }
}

impl File for SimulatedFile {
    fn len(&self) -> io::Result<u64> {
        self.fs.check_power()?;
        Ok(self.inode.content.lock().len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.begin(OpKind::SetLen)?;
        self.fs.check_free_space(&self.inode, len)?;
        self.inode.content.lock().set_len(len)
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        self.begin(OpKind::ReadAt)?;
        Ok(self.inode.content.lock().read_at(buf, at))
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.check_access(OpKind::WriteAt)?;
        let fault = self.fs.begin_or_fault(OpKind::WriteAt, &self.path)?;
        let written = match fault {
            None => bytes,
            Some(FaultKind::ShortWrite) => &bytes[..self.fs.draw().below(bytes.len() as u64 + 1) as usize],
            Some(fault) => return Err(fault.error()),
        };
        let end = at.saturating_add(written.len() as u64);
        self.fs.check_free_space(&self.inode, end)?;
        let reached = self.reserve_write(at..end);
        self.inode.content.lock().write_at(&written[..written.len() - (end - reached) as usize], at)?;
        let fault = fault.or((reached < end).then_some(FaultKind::Enospc));
        fault.map_or(Ok(()), |fault| Err(fault.error()))
    }

    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        self.begin(OpKind::Allocate)?;
        if self.fs.allocation() != Allocation::Dense {
            let room = self.fs.free_bytes();
            if self.inode.content.lock().blocks.as_mut().is_some_and(|blocks| !blocks.allocate(range.clone(), room)) {
                return Err(FaultKind::Enospc.error());
            }
        }
        if range.is_empty() || range.end <= self.inode.content.lock().len() {
            return Ok(());
        }
        self.fs.check_free_space(&self.inode, range.end)?;
        self.inode.content.lock().set_len(range.end)
    }

    fn zero(&self, range: Range<u64>) -> io::Result<()> {
        self.begin(OpKind::Zero)?;
        if self.fs.allocation() == Allocation::CopyOnWrite {
            let edges = self.inode.content.lock().edges_with_data(range.clone());
            if edges.into_iter().any(|edge| self.reserve_write(edge.clone()) < edge.end) {
                return Err(FaultKind::Enospc.error());
            }
        }
        self.inode.content.lock().zero(range);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let fault = self.fs.begin_or_fault(OpKind::SyncData, &self.path)?;
        let _syncing = self.fs.0.syncing.lock();
        self.fs.check_power()?;
        let mut content = self.inode.content.lock();
        if let Some(position) = content.unreserved_store() {
            panic!("byte {position} of {} was stored through a map without a reserved block", self.path.display());
        }
        match fault {
            _ if !self.fs.0.has_crash_model => {}
            None => content.sync(),
            Some(_) => content.fail_sync(&mut self.fs.draw()),
        }
        fault.map_or(Ok(()), |fault| Err(fault.error()))
    }

    fn write_again(&self, range: Range<u64>) -> io::Result<()> {
        self.begin(OpKind::WriteAt)?;
        let end = range.end.min(self.inode.content.lock().len());
        let reached = self.reserve_write(range.start..end);
        if self.fs.0.has_crash_model {
            self.inode.content.lock().write_again(range.start..reached);
        }
        if reached < end { Err(FaultKind::Enospc.error()) } else { Ok(()) }
    }

    fn forget_cache(&self) -> io::Result<()> {
        self.fs.check_power()?;
        if self.fs.0.has_crash_model {
            self.inode.content.lock().forget_cache();
        }
        Ok(())
    }

    fn map(&self, len: usize) -> io::Result<Region> {
        self.begin(OpKind::Map)?;
        let (region, rewrites) = self.inode.content.lock().map(len)?;
        Ok(vouch(region, if self.fs.0.is_private { Origin::Private } else { Origin::Simulated(rewrites) }))
    }

    fn mapped_write_unit(&self) -> Option<u64> {
        (self.fs.allocation() != Allocation::CopyOnWrite).then_some(1)
    }
}

impl Drop for SimulatedFile {
    fn drop(&mut self) {
        self.fs.0.descriptors.fetch_sub(1, RELAXED);
        if self.access == Access::Lock {
            // Release: pairs with the Acquire of the next holder.
            self.inode.is_locked.store(false, Ordering::Release);
        }
    }
}

/// The ordering for the simulator's counters and settings. Relaxed is enough, because they do not synchronize any other
/// memory.
const RELAXED: Ordering = Ordering::Relaxed;
/// The average number of mutating operations between two background writebacks.
const WRITE_BACK_EVERY: u64 = 16;
