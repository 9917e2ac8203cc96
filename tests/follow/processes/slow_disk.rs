//! The writer's file system: the real disk, with pauses in the states that a follower would otherwise rarely meet.
//!
//! The kernel copies a `pwrite` page by page, so another process can see its first pages alone, and a kill can leave them
//! so. Likewise, a roll, a compaction and a deletion each take several renames and removals.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use headwater::fs::{Disk, File, Fs, Region};

use super::child::{Trap, report};

const PAGE: u64 = 4096;

/// Pauses the thread at times, and for good if the parent has set `trap`.
fn pause(trap: Trap) {
    if trap.take() {
        report("event writer trapped");
        loop {
            thread::park();
        }
    }
    if Disk.random().is_multiple_of(4) {
        thread::sleep(Duration::from_micros(500));
    }
}

/// Implements methods by calling those of `self.0`.
macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> $output {
            self.0.$name($($argument),*)
        })*
    };
}

#[derive(Debug)]
pub(super) struct SlowDisk(pub(super) Disk);

impl Fs for SlowDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(SlowFile(self.0.create(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(SlowFile(self.0.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to).inspect(|()| pause(Trap::AfterRename))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path).inspect(|()| pause(Trap::AfterRemoval))
    }

    delegate! {
        fn open_read(path: &Path) -> io::Result<Arc<dyn File>>;
        fn create_dir(path: &Path) -> io::Result<()>;
        fn remove_dir(path: &Path) -> io::Result<()>;
        fn list(path: &Path) -> io::Result<Vec<String>>;
        fn sync_dir(path: &Path) -> io::Result<()>;
        fn lock(path: &Path) -> io::Result<Arc<dyn File>>;
        fn free_space(path: &Path) -> io::Result<u64>;
        fn allocated(path: &Path) -> io::Result<u64>;
        fn boot_id() -> io::Result<u128>;
        fn random() -> u64;
        fn resolve(path: &Path) -> io::Result<PathBuf>;
        fn descriptor_limit() -> Option<u64>;
        fn is_native() -> bool;
        fn has_unified_cache() -> bool;
        fn allows_threads() -> bool;
    }
}

#[derive(Debug)]
struct SlowFile(Arc<dyn File>);

impl File for SlowFile {
    /// Writes up to the last page boundary, pauses, and writes the rest.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let boundary = (at + bytes.len() as u64).saturating_sub(1) / PAGE * PAGE;
        if boundary <= at {
            return self.0.write_at(bytes, at);
        }
        let (first, rest) = bytes.split_at((boundary - at) as usize);
        self.0.write_at(first, at)?;
        pause(Trap::WithinWrite);
        self.0.write_at(rest, boundary)
    }

    delegate! {
        fn len() -> io::Result<u64>;
        fn set_len(len: u64) -> io::Result<()>;
        fn read_at(buf: &mut [u8], at: u64) -> io::Result<usize>;
        fn allocate(range: Range<u64>) -> io::Result<()>;
        fn zero(range: Range<u64>) -> io::Result<()>;
        fn sync_data() -> io::Result<()>;
        fn next_data(at: u64) -> io::Result<Option<u64>>;
        fn write_again(range: Range<u64>) -> io::Result<()>;
        fn forget_cache() -> io::Result<()>;
        fn map(len: usize) -> io::Result<Region>;
        fn mapped_write_unit() -> Option<u64>;
        fn id() -> Option<(u64, u64)>;
    }
}
