//! Allocation of producer IDs and epochs (F-19).
//!
//! A named producer keeps its ID within a topic across restarts, and gets a new epoch each time it is opened, which
//! fences older instances. Kafka clients have no names and get a fresh ID.
//!
//! The table is one file, created for the first producer. Each change rewrites it or, if it is long, appends a line, and is
//! fsynced before the epoch is used. So no epoch is issued twice, and no ID goes to two names. Unnamed IDs come from the same
//! counter, offset to start at 0 instead of the first named ID. They are reserved in blocks, with one write per block.
//!
//! In a cluster, a [`ProducerIdStore`] holds the shared table instead of the file.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::partition::producer_state::state::{DELETED_EPOCH, NAMED_PRODUCER_ID_MIN};
use crate::broker::partition::producer_state::table::{Edit, NameEdit, Table, parse, print};
use crate::common::error::{Error, Result};
use crate::common::line_file::{APPENDED_FROM, Extent};
use crate::common::types::{TopicId, check_name};
use crate::platform::fs::replace::replace_file;
use crate::platform::fs::{File, Fs};
use crate::platform::sync::plain::Mutex;

pub(crate) use crate::broker::partition::producer_state::table::{PRODUCERS, ProducerIdAndEpoch};

/// The name prefix of an empty marker file whose name ends in the next free producer ID. When the broker opens, it
/// compares that number with the `producers` file to detect that the file is missing or outdated.
pub(crate) const NEXT_ID_MARKER: &str = "next-producer-id-";
const PRODUCERS_NEW: &str = "producers.new";
/// The number of IDs that one write reserves for unnamed producers, such as Kafka clients. Reserved IDs that are unused
/// when the process exits are never issued.
const UNNAMED_AT_ONCE: i64 = 1000;
/// The limit of the IDs that a broker skips once. It is far below the 2^32 by which the marker file may lag after a crash.
const GAP_MAX: u64 = 1 << 24; // F-19

/// The producer ID allocator of one broker.
#[derive(Debug)]
pub(crate) struct ProducerIds {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The lock is held while the file is written.
    file: Mutex<TableFile>,
    /// The IDs that are reserved for unnamed producers, such as Kafka clients, and not yet issued. The lock is held
    /// while a new block of IDs is reserved. Lock order: this lock, then `file`.
    unnamed: Mutex<Range<i64>>,
    has_allocated: OnceLock<()>,
    /// In a cluster, the replicated store that holds the producer IDs and epochs instead of the local `producers` file.
    pub(in crate::broker) store: OnceLock<Weak<dyn ProducerIdStore>>,
}

/// The `producers` file of a standalone broker.
#[derive(Debug, Default)]
struct TableFile {
    /// `None` until the first use.
    table: Option<Table>,
    /// The layout of the file, if this process appends its edits to it, and no write has failed since.
    extent: Option<Extent>,
    /// Whether this process has changed the table. A program that opens one name leaves a plain file, and its close has no work.
    has_changed: bool,
}

/// The outcome of deleting a name.
pub(crate) struct DeletedName {
    /// The IDs that the name has had.
    pub(crate) ids: Vec<i64>,
    /// The IDs of the topic's other names, sorted.
    others: Vec<i64>,
    next: i64,
}

impl DeletedName {
    /// Returns whether the named producer `id` belongs to this name or to one that was deleted earlier.
    pub(crate) fn is_unused(&self, id: i64) -> bool {
        id < self.next && self.others.binary_search(&id).is_err()
    }
}

/// Replicated storage for the producer IDs and epochs that all nodes of a cluster share.
pub(crate) trait ProducerIdStore: Send + Sync + fmt::Debug {
    /// Applies the edit that `change` returns to the cluster's table of producer IDs and epochs, and blocks until the result is committed. If
    /// another node changes the table first, `change` is called again.
    ///
    /// # Errors
    /// The error of `change`, in which case the table is unchanged, or [`Error::Timeout`] without a quorum.
    fn change(&self, change: &mut dyn FnMut(&Table) -> Result<Option<Edit>>) -> Result<()>;

    /// Returns whether the table has been created. The first change does that.
    fn exists(&self) -> bool;
}

impl ProducerIds {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: PathBuf) -> Self {
        Self {
            fs,
            dir,
            file: Mutex::default(),
            unnamed: Mutex::new(0..0),
            has_allocated: OnceLock::new(),
            store: OnceLock::new(),
        }
    }

    /// Returns the producer ID registered under `name`, allocating one if needed, with a new epoch.
    ///
    /// # Errors
    /// [`Error::InvalidName`]; [`Error::InvalidConfig`] if the topic has reached its limit of producer names;
    /// [`Error::NotADataDirectory`] if the file is malformed; [`Error::UnsupportedVersion`]; [`Error::Io`].
    pub(crate) fn open(&self, topic: TopicId, name: &str) -> Result<ProducerIdAndEpoch> {
        check_name("producer name", name)?;
        // If the write fails, the epoch is neither used nor issued again.
        self.allocate(|table, next| table.open(topic, name, next))
    }

    /// Allocates a fresh producer ID for a producer without a name, such as a Kafka client. IDs are reserved 1,000 at a
    /// time, and a call that has to reserve more blocks on an fsync.
    ///
    /// # Errors
    /// Fails if the producer ID table cannot be read or persisted.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn unnamed(&self) -> Result<i64> {
        let mut unnamed = self.unnamed.lock();
        if unnamed.is_empty() {
            *unnamed = self.allocate(|_, next| {
                let first = next - NAMED_PRODUCER_ID_MIN;
                Ok((Edit { next: next + UNNAMED_AT_ONCE, name: None }, first..first + UNNAMED_AT_ONCE))
            })?;
        }
        Ok(unnamed.next().expect("a block of IDs is reserved"))
    }

    /// Changes the table like [`change`](Self::change). The broker's first allocation skips a random number of IDs. A restored
    /// table would otherwise issue the IDs again that were issued after its backup. Their producers may still run, and the
    /// batches of one would be dropped as duplicates of the other's.
    fn allocate<R>(&self, change: impl Fn(&Table, i64) -> Result<(Edit, R)>) -> Result<R> {
        let gap = if self.has_allocated.get().is_some() { 0 } else { self.fs.random() % GAP_MAX };
        let allocated = self.change(|table| {
            let (edit, result) = change(table, table.next + gap.cast_signed())?;
            // The file's table keeps the gap even if its write fails.
            if self.store.get().is_none() {
                self.has_allocated.get_or_init(|| ());
            }
            Ok((Some(edit), result))
        })?;
        self.has_allocated.get_or_init(|| ());
        Ok(allocated)
    }

    /// Returns the producer names of a topic, sorted.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub(crate) fn names(&self, topic: TopicId) -> Result<Vec<String>> {
        self.change(|table| Ok((None, table.names_of(topic).map(|(name, _)| name.clone()).collect())))
    }

    /// Returns `false` if there is no name for certain. In a cluster, asking for the names would create an internal topic.
    pub(crate) fn may_have_names(&self) -> bool {
        self.store.get().and_then(Weak::upgrade).is_none_or(|store| store.exists())
    }

    /// Durably deletes a name. An unknown one is written too, because an earlier attempt may have failed.
    ///
    /// # Errors
    /// Fails if the table cannot be read or persisted.
    pub(crate) fn delete(&self, topic: TopicId, name: &str) -> Result<DeletedName> {
        self.change(|table| {
            let ids = table.get(topic, name).map(|identity| identity.ids.clone()).unwrap_or_default();
            let others = table.names_of(topic).filter(|(other, _)| *other != name);
            let mut others = Vec::from_iter(others.flat_map(|(_, identity)| &identity.ids).copied());
            others.sort_unstable();
            let edit = Edit { next: table.next, name: Some(NameEdit::Delete(topic, name.into())) };
            Ok((Some(edit), DeletedName { ids, others, next: table.next }))
        })
    }

    /// Replaces the table of a new directory, which continues the data of another.
    ///
    /// # Errors
    /// Fails if the table cannot be persisted.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn replace(&self, with: &Table) -> Result<()> {
        let TableFile { table, extent, .. } = &mut *self.file.lock();
        self.rewrite(table.insert(with.clone()), extent, false)
    }

    /// Applies the edit that `change` returns, and persists it in the `producers` file or, in a cluster, in the replicated store.
    fn change<R>(&self, change: impl Fn(&Table) -> Result<(Option<Edit>, R)>) -> Result<R> {
        let mut result = None;
        let change = &mut |table: &Table| {
            let (edit, answer) = change(table)?;
            result = Some(answer);
            Ok(edit)
        };
        match self.store.get() {
            Some(store) => store.upgrade().ok_or(Error::Closed { what: "the broker" })?.change(change)?,
            None => self.change_file(change)?,
        }
        Ok(result.expect("a store that succeeds has called `change`"))
    }

    fn change_file(&self, change: &mut dyn FnMut(&Table) -> Result<Option<Edit>>) -> Result<()> {
        let TableFile { table, extent, has_changed } = &mut *self.file.lock();
        let table = self.load(table)?;
        let Some(edit) = change(table)? else { return Ok(()) };
        let line = edit.print();
        table.apply(edit);
        let expects_more = std::mem::replace(has_changed, true) && table.len() >= APPENDED_FROM;
        let Some(before) = extent.take().filter(|extent| extent.has_room()) else {
            return self.rewrite(table, extent, expects_more);
        };
        let (line, after) = before.append(&line);
        let path = self.dir.join(PRODUCERS);
        let append = |file: Arc<dyn File>| file.write_at(line.as_bytes(), before.len).and_then(|()| file.sync_data());
        self.fs.open(&path).and_then(append).map_err(|e| Error::io("write", &path, e))?;
        *extent = Some(after);
        let _ = self.mark_next_id(table.next);
        Ok(())
    }

    fn rewrite(&self, table: &Table, extent: &mut Option<Extent>, is_open: bool) -> Result<()> {
        let (text, layout) = print(table);
        *extent = None;
        replace_file(&*self.fs, &self.dir, PRODUCERS_NEW, &self.dir.join(PRODUCERS), text.as_bytes())?;
        *extent = is_open.then_some(layout);
        let _ = self.mark_next_id(table.next);
        Ok(())
    }

    /// Moves the appended edits under the table's checksum, because a damaged last edit would pass for a torn write. If that fails,
    /// the file is still valid.
    pub(crate) fn close(&self) {
        if let TableFile { table: Some(table), extent: extent @ Some(_), .. } = &mut *self.file.lock() {
            let _ = self.rewrite(table, extent, false);
        }
    }

    /// Updates the marker. A stale one is safe: it only detects fewer outdated files.
    fn mark_next_id(&self, next: i64) -> io::Result<()> {
        let marker = format!("{NEXT_ID_MARKER}{next}");
        match self.fs.list(&self.dir)?.iter().find(|name| name.starts_with(NEXT_ID_MARKER)) {
            Some(old) if *old == marker => Ok(()),
            Some(old) => self.fs.rename(&self.dir.join(old), &self.dir.join(marker)),
            None => self.fs.create(&self.dir.join(marker)).map(drop),
        }
    }

    /// Removes the producer names of a deleted topic. Errors are ignored, because leftover names are harmless.
    pub(crate) fn forget(&self, topic: TopicId) {
        if self.store.get().is_some() {
            return;
        }
        let TableFile { table, extent, .. } = &mut *self.file.lock();
        if let Ok(table) = self.load(table)
            && table.names_of(topic).next().is_some()
        {
            table.retain_topics(|other| other != topic);
            let _ = self.rewrite(table, extent, false);
        }
    }

    /// Checks that `identity` is still the current ID and epoch of the producer `name`.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`] if the name has been opened again or deleted since.
    pub(crate) fn check(&self, topic: TopicId, name: &str, identity: &ProducerIdAndEpoch) -> Result<()> {
        // Only a call that succeeds proves that a node's copy of the table is current, so the comparison follows it.
        let current = self.change(|table| Ok((None, table.get(topic, name).cloned())))?;
        if current.as_ref() == Some(identity) {
            return Ok(());
        }
        let current = current.map_or(DELETED_EPOCH, |current| current.epoch);
        Err(Error::ProducerFenced { producer_id: identity.id(), epoch: identity.epoch, current })
    }

    fn load<'a>(&self, table: &'a mut Option<Table>) -> Result<&'a mut Table> {
        Ok(match table {
            Some(table) => table,
            // Start at a random ID, so that after a loss of the file a new name does not inherit an old ID's state in the
            // partitions.
            None => table.insert(read_file(&*self.fs, &self.dir)?.unwrap_or_else(|| Table::new(self.fs.random()))),
        })
    }
}

/// Reads the `producers` file of a data directory, or returns `None` if there is none.
pub(crate) fn read_file(fs: &dyn Fs, dir: &Path) -> Result<Option<Table>> {
    let path = dir.join(PRODUCERS);
    match fs.read(&path) {
        Ok(bytes) => parse(&path, &bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", &path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    const ORDERS: TopicId = TopicId(1);

    fn ids(fs: &Simulated) -> ProducerIds {
        fs.create_dir(Path::new("/data")).expect("made");
        ProducerIds::new(Arc::new(fs.clone()), "/data".into())
    }

    #[test]
    fn name_keeps_id_and_bumps_epoch_across_crashes() {
        let machine = Simulated::new(3);
        machine.create_dir(Path::new("/data")).and_then(|()| machine.sync_dir(Path::new("/"))).expect("made");
        let first = ids(&machine);
        let one = first.open(ORDERS, "loader-1").expect("opened");
        let other = first.open(ORDERS, "loader-2").expect("opened");
        let elsewhere = first.open(TopicId(2), "loader-1").expect("opened");
        assert!(one.id() >= NAMED_PRODUCER_ID_MIN && one.id() != other.id() && elsewhere.id() != one.id());
        assert_eq!(first.open(ORDERS, "loader-1").expect("again"), ProducerIdAndEpoch { epoch: 1, ..one.clone() });

        let later = ids(&machine.crash(0));
        assert_eq!(later.open(ORDERS, "loader-1").expect("after a cut"), ProducerIdAndEpoch { epoch: 2, ..one });
        let third = later.open(ORDERS, "loader-3").expect("opened").id();
        assert!(![other.id(), elsewhere.id()].contains(&third), "an id was given twice");
    }

    #[test]
    fn unnamed_ids_are_unique_across_crashes() {
        let machine = Simulated::new(3);
        machine.create_dir(Path::new("/data")).and_then(|()| machine.sync_dir(Path::new("/"))).expect("made");
        let first = ids(&machine);
        let mut given: Vec<_> = (0..=UNNAMED_AT_ONCE).map(|_| first.unnamed().expect("given")).collect();
        given.push(first.open(ORDERS, "loader").expect("opened").id() - NAMED_PRODUCER_ID_MIN);
        given.push(first.unnamed().expect("given"));
        let later = ids(&machine.crash(0));
        given.push(later.unnamed().expect("given after a cut"));
        given.push(later.open(ORDERS, "other").expect("opened").id() - NAMED_PRODUCER_ID_MIN);
        assert!(given.iter().all(|id| (0..NAMED_PRODUCER_ID_MIN).contains(id)));
        let count = given.len();
        given.sort_unstable();
        given.dedup();
        assert_eq!(given.len(), count, "an id was given twice");
    }

    #[test]
    fn restored_table_does_not_repeat_ids_issued_after_its_backup() {
        let machine = Simulated::memory();
        ids(&machine).unnamed().expect("given");
        let backup = read_file(&machine, Path::new("/data")).expect("read").expect("a table");
        let [before, after] = [(); 2].map(|()| {
            let ids = ids(&machine);
            ids.replace(&backup).expect("restored");
            [ids.open(ORDERS, "new").expect("opened").id(), ids.unnamed().expect("given")]
        });
        assert!(before.iter().all(|id| !after.contains(id)), "{before:?}, {after:?}");
    }

    #[test]
    fn epoch_is_not_reissued_after_failed_write() {
        use crate::platform::fs::simulated::{Fault, FaultKind, OpKind};
        let machine = Simulated::memory();
        let ids = ids(&machine);
        let before = ids.open(ORDERS, "loader").expect("opened").epoch;
        machine.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncDir));
        ids.open(ORDERS, "loader").expect_err("the disk failed");
        assert_eq!(ids.open(ORDERS, "loader").expect("opened").epoch, before + 2);
    }

    #[test]
    fn long_table_survives_a_power_cut_after_each_change() {
        let machine = Simulated::new(3);
        machine.create_dir(Path::new("/data")).and_then(|()| machine.sync_dir(Path::new("/"))).expect("made");
        let ids = ids(&machine);
        let checksums = |fs: &Simulated| {
            String::from_utf8_lossy(&fs.read(Path::new("/data/producers")).expect("read")).matches("crc32").count()
        };
        for number in 0..400 {
            ids.open(ORDERS, &(number % 300).to_string()).expect("opened");
            if number % 7 == 6 {
                ids.delete(ORDERS, &(number - 3).to_string()).expect("deleted");
            }
            assert_eq!(read_file(&machine.crash(number), Path::new("/data")).expect("read"), ids.file.lock().table);
        }
        assert!(checksums(&machine) > 1, "changes are appended");
        ids.close();
        assert_eq!(checksums(&machine), 1, "a close folds the changes");
        assert_eq!(read_file(&machine, Path::new("/data")).expect("read"), ids.file.lock().table);
    }
}
