//! The layer between a broker and a file system that needs more than plain calls.
//!
//! Windows refuses to delete or replace a file while any process has it mapped, which a reader may do for as long as it
//! likes. It does allow a rename. Such a file is therefore *set aside* under another name, and deleted later (F-79).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use crate::common::error::is_full;
use crate::common::sorted::SortedSet;
use crate::platform::fs::{File, Fs};
use crate::platform::sync::plain::Mutex;

/// What follows the name of a file that is set aside, before a random number. A file is `REPLACED` until its successor
/// durably has its name.
const REMOVED: &str = ".removed-";
const REPLACED: &str = ".replaced-";

#[derive(Debug)]
struct Adapter {
    inner: Arc<dyn Fs>,
    /// Whether nothing is stored through a memory map.
    declines_stores: bool,
    /// The files that are set aside. The lock is held while one is replaced or gets its name back.
    set_aside: Mutex<SortedSet<PathBuf>>,
    /// Set once this broker has locked its directory. Until then, and in a reader, nothing that is set aside is renamed.
    has_lock: OnceLock<()>,
}

/// Returns the file system that a broker uses in place of `fs`.
pub(crate) fn adapt(fs: Arc<dyn Fs>, declines_stores: bool) -> Arc<dyn Fs> {
    if !declines_stores && !fs.keeps_mapped_files() {
        return fs;
    }
    Arc::new(Adapter { inner: fs, declines_stores, set_aside: Mutex::default(), has_lock: OnceLock::new() })
}

/// Returns the file system with which to read a directory that a broker on `fs` writes, or has written.
pub(crate) fn for_reading(fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
    adapt(fs, false)
}

impl Adapter {
    fn may_be_mapped(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::PermissionDenied && self.inner.keeps_mapped_files()
    }

    /// Renames `file` to `name`, followed by `suffix` and a random number.
    fn rename_aside(&self, file: &Path, name: &Path, suffix: &str) -> io::Result<PathBuf> {
        let mut aside = name.as_os_str().to_owned();
        aside.push(format!("{suffix}{:x}", self.inner.random()));
        self.inner.rename(file, aside.as_ref()).map(|()| aside.into())
    }

    /// Replaces the mapped file `to` in two steps. [`list`](Fs::list) undoes a first step without a second.
    fn replace(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut set_aside = self.set_aside.lock();
        let old = self.rename_aside(to, to, REPLACED)?;
        self.inner.rename(from, to).inspect_err(|_| _ = self.inner.rename(&old, to))?;
        set_aside.insert(self.give_up(&old, to)?);
        Ok(())
    }

    /// Makes sure that `old`, which has been replaced by `name`, never gets that name back.
    fn give_up(&self, old: &Path, name: &Path) -> io::Result<PathBuf> {
        let dir = name.parent().unwrap_or(name);
        self.inner.sync_dir(dir)?;
        let removed = self.rename_aside(old, name, REMOVED)?;
        self.inner.sync_dir(dir).map(|()| removed)
    }
}

/// Returns the original name of a file that is set aside with `suffix`.
fn original<'a>(name: &'a str, suffix: &str) -> Option<&'a str> {
    name.rsplit_once(suffix).filter(|(_, number)| u64::from_str_radix(number, 16).is_ok()).map(|(name, _)| name)
}

/// Implements methods of [`Fs`] by calling those of `self.inner`.
macro_rules! delegate {
    ($($method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $method(&self, $($argument: $type),*) -> $result {
            self.inner.$method($($argument),*)
        }
    )*};
}

impl Fs for Adapter {
    delegate! {
        create(path: &Path) -> io::Result<Arc<dyn File>>;
        open(path: &Path) -> io::Result<Arc<dyn File>>;
        create_dir(path: &Path) -> io::Result<()>;
        create_subdir(path: &Path) -> io::Result<()>;
        restrict_access(dir: &Path, is_own: fn(&str) -> bool) -> io::Result<()>;
        is_dir_locked(dir: &Path) -> bool;
        remove_dir(path: &Path) -> io::Result<()>;
        sync_dir(path: &Path) -> io::Result<()>;
        can_sync_dir(path: &Path) -> bool;
        free_space(path: &Path) -> io::Result<u64>;
        total_space(path: &Path) -> Option<u64>;
        allocated(path: &Path) -> io::Result<u64>;
        boot_id() -> io::Result<u128>;
        random() -> u64;
        resolve(path: &Path) -> io::Result<PathBuf>;
        descriptor_limit() -> Option<u64>;
        address_space_limit() -> Option<u64>;
        file_size_limit() -> Option<u64>;
        is_native() -> bool;
        allows_threads() -> bool;
        has_sparse_files(dir: &Path) -> bool;
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.inner.lock(path)?;
        self.has_lock.get_or_init(|| ());
        // The files beside the lock are opened by name, so they must have theirs.
        path.parent().filter(|_| self.inner.keeps_mapped_files()).map(|dir| self.list(dir)).transpose()?;
        Ok(file)
    }

    /// Lets a reader find a file whose replacement is unfinished.
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let is_reader = self.inner.keeps_mapped_files() && self.has_lock.get().is_none();
        match (self.inner.open_read(path), path.parent()) {
            (Err(error), Some(dir)) if is_reader && error.kind() == io::ErrorKind::NotFound => {
                let is_old = |name: &String| original(name, REPLACED).is_some_and(|old| path.ends_with(old));
                let old = self.inner.list(dir).unwrap_or_default().into_iter().find(is_old);
                // The replacement may have ended meanwhile.
                old.map_or(Err(error), |old| self.inner.open_read(&dir.join(old)))
                    .or_else(|_| self.inner.open_read(path))
            }
            (opened, _) => opened,
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.inner.rename(from, to) {
            Err(error) if self.may_be_mapped(&error) && self.inner.open_read(to).is_ok() => self.replace(from, to),
            renamed => renamed,
        }
    }

    /// Frees the name first. On some volumes of Windows, a deleted file keeps it for as long as any program has it open.
    fn remove(&self, path: &Path) -> io::Result<()> {
        if !self.inner.keeps_mapped_files() {
            return self.inner.remove(path);
        }
        // A rename can need space, which a removal does not.
        let aside = match self.rename_aside(path, path, REMOVED) {
            Err(error) if is_full(&error) => return self.inner.remove(path),
            aside => aside?,
        };
        match self.inner.remove(&aside) {
            // Windows also denies access to a directory.
            Err(error) if self.may_be_mapped(&error) && self.inner.list(&aside).is_err() => {
                self.set_aside.lock().insert(aside);
            }
            // Housekeeping may have been quicker.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let _ = self.inner.rename(&aside, path);
                return Err(error);
            }
            _ => {}
        }
        Ok(())
    }

    /// Leaves out the files that are set aside. With the lock, it takes over those of an earlier process.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        if !self.inner.keeps_mapped_files() {
            return self.inner.list(dir);
        }
        let (mut set_aside, mut names) = (self.set_aside.lock(), self.inner.list(dir)?);
        let has_lock = self.has_lock.get().is_some();
        let is_aside = |name: &mut String| original(name, REMOVED).or(original(name, REPLACED)).is_some();
        for name in Vec::from_iter(names.extract_if(.., is_aside)) {
            let path = dir.join(&name);
            match original(&name, REPLACED) {
                Some(old)
                    if !names.iter().any(|name| name == old) && !seeded_bug!("windows_replacement_not_undone") =>
                {
                    if has_lock {
                        self.inner.rename(&path, &dir.join(old))?;
                    }
                    names.push(old.into());
                }
                _ if !has_lock => {}
                Some(old) => _ = set_aside.insert(self.give_up(&path, &dir.join(old))?),
                None => _ = set_aside.insert(path),
            }
        }
        Ok(names)
    }

    fn has_unified_cache(&self) -> bool {
        self.inner.has_unified_cache() && !self.declines_stores
    }

    fn finish_removals(&self) -> Vec<PathBuf> {
        // A removal can wait for another program, so it runs without the lock.
        let paths = Vec::from_iter(self.set_aside.lock().iter().cloned());
        let stays =
            |path: &PathBuf| self.inner.remove(path).is_err_and(|error| error.kind() != io::ErrorKind::NotFound);
        let (remaining, removed): (Vec<_>, Vec<_>) = paths.into_iter().partition(stays);
        removed.iter().for_each(|path| _ = self.set_aside.lock().remove(path));
        remaining
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::simulated::Platform;
    use crate::platform::fs::simulated::Simulated;

    fn write(fs: &dyn Fs, path: &str) -> Arc<dyn File> {
        let file = fs.create(path.as_ref()).expect("created");
        file.write_at(path.as_bytes(), 0).and_then(|()| file.sync_data()).expect("written");
        fs.sync_dir("/".as_ref()).expect("synced");
        file
    }

    /// F-79.
    #[test]
    fn mapped_file_is_replaced_atomically_and_deleted_when_it_is_unmapped() {
        let machine = Simulated::new(1).like(Platform::Windows);
        let fs = for_reading(Arc::new(machine.clone()));
        let _lock = fs.lock("/lock".as_ref()).expect("locked");
        let (map, _) = (write(&*fs, "/old").map(4).expect("mapped"), write(&*fs, "/new"));
        machine.on_operation(|machine, _| {
            for crashed in (0..8).map(|seed| machine.crash(seed)) {
                let (files, after) = (crashed.files(), for_reading(Arc::new(crashed.clone())));
                let check = || {
                    let names = after.list("/".as_ref()).expect("listed");
                    let expected = if names.contains(&"new".into()) { b"/old" } else { b"/new" };
                    assert!(names.contains(&"old".into()), "{names:?}");
                    assert_eq!(after.read("/old".as_ref()).expect("it exists"), expected);
                };
                check();
                assert_eq!(crashed.files(), files, "a reader changes nothing");
                let _lock = after.lock("/lock".as_ref()).expect("locked");
                crashed.read_file("/old").expect("it has its name");
                check();
                assert_eq!(after.finish_removals().len(), 0);
            }
        });
        fs.rename("/new".as_ref(), "/old".as_ref()).expect("replaced");
        assert_eq!((fs.list("/".as_ref()).expect("listed").len(), fs.finish_removals().len()), (2, 1));
        drop(map);
        assert_eq!((fs.finish_removals().len(), machine.files().len()), (0, 2));
    }
}
