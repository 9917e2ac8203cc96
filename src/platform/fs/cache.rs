//! Bounds the file descriptors and memory maps that partitions keep, so that the limits of the process do not limit
//! the number of partitions.
//!
//! A [`CachedFile`] may lose its descriptor whenever no operation is using it, and is reopened by path on demand.
//! Nothing is fsynced when a descriptor is closed. The operating system may forget a write error of a file that is not
//! open, so each descriptor carries a [stamp](Descriptor::since), from which the file's owner can tell which writes it
//! has to repeat before an fsync.

use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

use crate::common::error::is_shortage;
use crate::platform::fs::checked::CheckedRegion;
use crate::platform::fs::fork::Process;
use crate::platform::fs::pool::{Capacity, Evict, Pool, Usage};
use crate::platform::fs::{File, Fs};

/// The cache uses one in this many of the process's descriptors, and of its bytes of address space. The rest is for
/// the application, for sockets, and for files that are open only briefly.
const SHARE: u64 = 4;
/// The largest number of cached descriptors, and of cached maps. Linux allows a process 65,530 maps by default.
const COUNT_MAX: u64 = 16 << 10;
/// The address space of a process that has no limit on it, in bytes.
const ADDRESS_SPACE: u64 = if usize::BITS < 64 { 1 << 31 } else { 1 << 46 };

/// The pools of descriptors and of memory maps.
#[derive(Debug)]
pub(crate) struct Pools {
    descriptors: Pool,
    maps: Pool,
}

impl Pools {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { descriptors: Pool::new(), maps: Pool::new() })
    }
}

/// A file system, and the pools against which its cached descriptors and maps count.
#[derive(Clone, Debug)]
pub(crate) struct FileCache {
    fs: Arc<dyn Fs>,
    pools: Arc<Pools>,
}

impl FileCache {
    /// Returns the cache for `fs`. All brokers of a process share the pools of the [native](Fs::is_native) file system,
    /// because they share its limits. Any other file system, and a forked child, uses `own`.
    pub(crate) fn new(fs: &Arc<dyn Fs>, own: &Arc<Pools>) -> Self {
        static NATIVE: OnceLock<Arc<Pools>> = OnceLock::new();
        let pools = if fs.is_native() && Process::ORIGINAL.is_current() { NATIVE.get_or_init(Pools::new) } else { own };
        Self { fs: Arc::clone(fs), pools: Arc::clone(pools) }
    }

    pub(crate) fn fs(&self) -> &dyn Fs {
        &*self.fs
    }

    /// Takes over `file`, which is open for writing at `path`. Its descriptor gets the stamp 0.
    pub(crate) fn adopt(&self, path: Arc<Path>, file: Arc<dyn File>) -> CachedFile {
        let state = Mutex::new(State { open: Some(Descriptor { file, since: 0 }), id: None, may_reopen: true });
        let entry = Arc::new(Entry { cache: self.clone(), path, state, usage: Usage::default() });
        entry.admit();
        CachedFile(entry)
    }

    /// Runs `open`, which needs a descriptor. If the process has none left, closes cached ones and tries again.
    pub(crate) fn with_descriptor<T>(&self, open: impl Fn(&dyn Fs) -> io::Result<T>) -> io::Result<T> {
        retry(&self.pools.descriptors, || open(&*self.fs))
    }

    /// Maps the first `len` bytes of `file`. If the process has no address space or no maps left, releases cached maps
    /// and tries again.
    pub(crate) fn map(&self, file: &dyn File, len: u64) -> io::Result<CheckedRegion> {
        // The error loses its code, which distinguishes it from an ENOMEM of a write or an fsync.
        let plain = |error: io::Error| match error.kind() {
            io::ErrorKind::OutOfMemory => io::Error::new(
                error.kind(),
                format!("no address space for a map of {len} bytes; check `ulimit -v` and vm.max_map_count"),
            ),
            _ => error,
        };
        retry(&self.pools.maps, || CheckedRegion::map(file, len as usize).map_err(plain))
    }

    /// Counts a map of `len` bytes that `owner` keeps for later use.
    pub(crate) fn admit_map(&self, owner: Weak<dyn Evict>, len: u64) {
        let bytes = self.fs.address_space_limit().map_or(ADDRESS_SPACE, |limit| limit.min(ADDRESS_SPACE)) / SHARE;
        self.pools.maps.admit(owner, len, Capacity { count: COUNT_MAX as usize, bytes });
    }
}

fn retry<T>(pool: &Pool, acquire: impl Fn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match acquire() {
            Err(error) if is_shortage(&error) && pool.shed() => {}
            acquired => return acquired,
        }
    }
}

/// A file that is open for writing, and whose descriptor the [`FileCache`] may close between uses. The file must keep
/// its name.
#[derive(Debug)]
pub(crate) struct CachedFile(Arc<Entry>);

/// An open descriptor of a [`CachedFile`]. It stays open while this value lives.
#[derive(Clone, Debug)]
pub(crate) struct Descriptor {
    pub(crate) file: Arc<dyn File>,
    /// The stamp that the file's owner gave when this descriptor was opened: a measure of how much it had written. An
    /// fsync of the descriptor is sure to report only the errors of later writes.
    pub(crate) since: u64,
}

#[derive(Debug)]
struct Entry {
    cache: FileCache,
    path: Arc<Path>,
    /// The lock is held while the file is reopened.
    state: Mutex<State>,
    usage: Usage,
}

#[derive(Debug)]
struct State {
    open: Option<Descriptor>,
    /// The file's [ID](File::id), once a descriptor has been closed.
    id: Option<(u64, u64)>,
    may_reopen: bool,
}

impl CachedFile {
    /// Returns the descriptor. If the file has to be reopened, `stamp` supplies [`Descriptor::since`].
    ///
    /// # Errors
    /// The errors of [`Fs::open`]. `NotFound` if the path now names another file, and `Interrupted` after
    /// [`stop_reopening`](Self::stop_reopening).
    pub(crate) fn get(&self, stamp: impl FnOnce() -> u64) -> io::Result<Descriptor> {
        let entry = &self.0;
        entry.usage.mark();
        let mut state = entry.state.lock();
        if let Some(open) = &state.open {
            return Ok(open.clone());
        }
        if !state.may_reopen {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the log is closed"));
        }
        let file = entry.cache.with_descriptor(|fs| fs.open(&entry.path))?;
        if state.id.zip(file.id()).is_some_and(|(known, found)| known != found) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "another file has replaced the one that was open"));
        }
        let open = state.open.insert(Descriptor { file, since: stamp() }).clone();
        drop(state);
        entry.admit();
        Ok(open)
    }

    /// Returns the descriptor if the file is open.
    pub(crate) fn get_if_open(&self) -> Option<Descriptor> {
        self.0.state.lock().open.clone()
    }

    /// Forbids reopening, because the path may soon belong to another file or another broker. The cache could take the
    /// descriptor at any time, so nothing can rely on it, and it is closed at once.
    pub(crate) fn stop_reopening(&self) {
        self.close();
    }

    /// Closes the file for good.
    pub(crate) fn close(&self) {
        let mut state = self.0.state.lock();
        (state.open, state.may_reopen) = (None, false);
    }
}

impl Entry {
    fn admit(self: &Arc<Self>) {
        // The limit is read each time, because the application may change it.
        let count = self.cache.fs.descriptor_limit().map_or(COUNT_MAX, |limit| COUNT_MAX.min(limit / SHARE));
        let owner: Weak<Self> = Arc::downgrade(self);
        self.cache.pools.descriptors.admit(owner, 0, Capacity { count: count as usize, bytes: u64::MAX });
    }
}

impl Evict for Entry {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn evict(&self) -> bool {
        let Some(mut state) = self.state.try_lock() else { return false };
        if let Some(open) = state.open.take_if(|open| Arc::strong_count(&open.file) == 1) {
            state.id = state.id.or_else(|| open.file.id());
        }
        state.open.is_none()
    }
}
