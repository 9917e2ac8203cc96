//! Allocation of producer IDs and epochs (F-19).
//!
//! A named producer keeps its ID within a topic across restarts, and gets a new epoch each time it is opened, which
//! fences older instances. Kafka clients have no names and get a fresh ID.
//!
//! The table is one small file, created for the first producer. It is rewritten and fsynced whenever a name is opened,
//! before the epoch is used. So no epoch is issued twice, and no ID goes to two names. Unnamed IDs come from the same
//! counter, offset to start at 0 instead of the first named ID. They are reserved in blocks, with one write per block.
//!
//! In a cluster, a [`ProducerIdStore`] holds the shared table instead of the file.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::partition::producer_state::state::NAMED_PRODUCER_ID_MIN;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{TopicId, check_name};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;
use crate::platform::sync::plain::Mutex;

/// The name of the file in the data directory that stores the allocated producer IDs and epochs (format rule F-19).
pub(crate) const PRODUCERS: &str = "producers";
/// The name prefix of an empty marker file whose name ends in the next free producer ID. When the broker opens, it
/// compares that number with the `producers` file to detect that the file is missing or outdated.
pub(crate) const NEXT_ID_MARKER: &str = "next-producer-id-";
const PRODUCERS_NEW: &str = "producers.new";
const FIRST_LINE: &str = "headwater producers "; // F-19: followed by the version
const VERSION: u32 = 1; // F-18
/// The number of IDs that one write reserves for unnamed producers, such as Kafka clients. Reserved IDs that are unused
/// when the process exits are never issued.
const UNNAMED_AT_ONCE: i64 = 1000;
/// The limit of the IDs that a broker skips once. It is far below the 2^32 by which the marker file may lag after a crash.
const GAP_MAX: u64 = 1 << 24; // F-19
/// The maximum number of distinct names under which applications can open idempotent producers for one topic. Names
/// never expire.
const NAMES_MAX: usize = 10_000;

/// The producer IDs and current epoch of an idempotent producer that the application identifies by a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ProducerIdAndEpoch {
    /// All producer IDs that this producer name has had, ending with the current one. The name gets a new ID after
    /// 32,768 epochs.
    pub(crate) ids: Vec<i64>,
    pub(crate) epoch: i16,
}

impl ProducerIdAndEpoch {
    /// Returns the producer's current ID.
    pub(crate) fn id(&self) -> i64 {
        *self.ids.last().expect("a producer name has at least one ID")
    }
}

/// The producer ID allocator of one broker.
#[derive(Debug)]
pub(crate) struct ProducerIds {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// The next free producer ID and the ID and epoch of every producer name, loaded from the `producers` file on first
    /// use. The lock also protects that file.
    table: Mutex<Option<Table>>,
    /// The IDs that are reserved for unnamed producers, such as Kafka clients, and not yet issued. The lock is held
    /// while a new block of IDs is reserved. Lock order: this lock, then `table`.
    unnamed: Mutex<Range<i64>>,
    has_allocated: OnceLock<()>,
    /// In a cluster, the replicated store that holds the producer IDs and epochs instead of the local `producers` file.
    pub(in crate::broker) store: OnceLock<Weak<dyn ProducerIdStore>>,
}

/// Replicated storage for the producer IDs and epochs that all nodes of a cluster share.
pub(crate) trait ProducerIdStore: Send + Sync + fmt::Debug {
    /// Applies `change` to the cluster's table of producer IDs and epochs, and blocks until the result is committed. If
    /// another node changes the table first, `change` is called again.
    ///
    /// # Errors
    /// The error of `change`, in which case the table is unchanged, or [`Error::Timeout`] without a quorum.
    fn change(&self, change: &mut dyn FnMut(&mut Table) -> Result<()>) -> Result<()>;
}

/// The producer ID table: the next free ID, and the ID and epoch of every producer name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Table {
    /// The ID that the next new named producer gets. The next ID for an unnamed producer is this value minus
    /// [`NAMED_PRODUCER_ID_MIN`].
    pub(crate) next: i64,
    pub(crate) names: SortedMap<(TopicId, String), ProducerIdAndEpoch>,
}

impl ProducerIds {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: PathBuf) -> Self {
        Self {
            fs,
            dir,
            table: Mutex::new(None),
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
        self.allocate(|table| table.open(topic, name))
    }

    /// Allocates a fresh producer ID for a producer without a name, such as a Kafka client. IDs are reserved 1,000 at a
    /// time, and a call that has to reserve more blocks on an fsync.
    ///
    /// # Errors
    /// Fails if the producer ID table cannot be read or persisted.
    pub(crate) fn unnamed(&self) -> Result<i64> {
        let mut unnamed = self.unnamed.lock();
        if unnamed.is_empty() {
            *unnamed = self.allocate(|table| {
                let first = table.next - NAMED_PRODUCER_ID_MIN;
                table.next += UNNAMED_AT_ONCE;
                Ok(first..first + UNNAMED_AT_ONCE)
            })?;
        }
        Ok(unnamed.next().expect("a block of IDs is reserved"))
    }

    /// Changes the table like [`change`](Self::change). The broker's first allocation skips a random number of IDs. A restored
    /// table would otherwise issue the IDs again that were issued after its backup. Their producers may still run, and the
    /// batches of one would be dropped as duplicates of the other's.
    fn allocate<R>(&self, change: impl Fn(&mut Table) -> Result<R>) -> Result<R> {
        let gap = if self.has_allocated.get().is_some() { 0 } else { self.fs.random() % GAP_MAX };
        let allocated = self.change(|table| {
            table.next += gap.cast_signed();
            change(table)
        });
        // The file's table keeps the gap even if its write has failed.
        if allocated.is_ok() || self.table.lock().is_some() {
            self.has_allocated.get_or_init(|| ());
        }
        allocated
    }

    /// Replaces the table of a new directory, which continues the data of another.
    ///
    /// # Errors
    /// Fails if the table cannot be read or persisted.
    pub(crate) fn replace(&self, with: &Table) -> Result<()> {
        self.change(|table| {
            table.clone_from(with);
            Ok(())
        })
    }

    /// Applies `change` to the table of producer IDs and epochs, and persists the result in the `producers` file or, in
    /// a cluster, in the replicated store.
    fn change<R>(&self, change: impl Fn(&mut Table) -> Result<R>) -> Result<R> {
        if let Some(store) = self.store.get() {
            let store = store.upgrade().ok_or(Error::Closed { what: "the broker" })?;
            let mut changed = None;
            store.change(&mut |table| {
                changed = Some(change(table)?);
                Ok(())
            })?;
            return Ok(changed.expect("a store that succeeds has called `change`"));
        }
        let mut slot = self.table.lock();
        let table = match &mut *slot {
            Some(table) => table,
            None => slot.insert(self.read()?),
        };
        let changed = change(table)?;
        self.write(table)?;
        Ok(changed)
    }

    fn write(&self, table: &Table) -> Result<()> {
        replace_file(&*self.fs, &self.dir, PRODUCERS_NEW, &self.dir.join(PRODUCERS), print(table).as_bytes())?;
        // A stale marker is safe: it only detects fewer outdated files.
        let _ = self.mark_next_id(table.next);
        Ok(())
    }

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
        let mut slot = self.table.lock();
        if slot.is_none() {
            *slot = self.read().ok();
        }
        let Some(table) = &mut *slot else { return };
        let before = table.names.len();
        table.names.retain(|(of, _), _| *of != topic);
        if table.names.len() < before {
            let _ = self.write(table);
        }
    }

    /// Checks that `identity` is still the current ID and epoch of the producer `name`.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`] if the name has been opened again since.
    pub(crate) fn check(&self, topic: TopicId, name: &str, identity: &ProducerIdAndEpoch) -> Result<()> {
        let compare = |table: &Table| match table.names.get(&(topic, name.to_owned())) {
            Some(current) if current != identity => {
                let (producer_id, epoch, current) = (identity.id(), identity.epoch, current.epoch);
                Err(Error::ProducerFenced { producer_id, epoch, current })
            }
            _ => Ok(()),
        };
        match self.store.get() {
            Some(_) => self.change(|table| compare(table)),
            None => self.table.lock().as_ref().map_or(Ok(()), compare),
        }
    }

    fn read(&self) -> Result<Table> {
        // Start at a random ID, so that after a loss of the file a new name does not inherit an old ID's state in the
        // partitions.
        Ok(read_file(&*self.fs, &self.dir)?.unwrap_or_else(|| Table::new(self.fs.random())))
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

impl Table {
    /// Creates a producer ID table without names, whose first ID is derived from `random`.
    pub(crate) fn new(random: u64) -> Self {
        Self { next: NAMED_PRODUCER_ID_MIN + (random >> 3).cast_signed(), names: SortedMap::new() }
    }

    fn open(&mut self, topic: TopicId, name: &str) -> Result<ProducerIdAndEpoch> {
        let key = (topic, name.to_owned());
        let Self { next, names } = self;
        if !names.contains_key(&key) && names.keys().filter(|(of, _)| *of == topic).count() >= NAMES_MAX {
            let limit = format!(
                "a topic has at most {NAMES_MAX} producer names, and they never expire; reuse an existing name"
            );
            return Err(Error::InvalidConfig { setting: "producer name", value: name.into(), limit });
        }
        let mut new_id = || {
            *next += 1;
            *next - 1
        };
        let identity = match names.get(&key) {
            None => ProducerIdAndEpoch { ids: vec![new_id()], epoch: 0 },
            Some(known) if known.epoch < i16::MAX => {
                ProducerIdAndEpoch { ids: known.ids.clone(), epoch: known.epoch + 1 }
            }
            Some(known) => ProducerIdAndEpoch { ids: known.ids.iter().copied().chain([new_id()]).collect(), epoch: 0 },
        };
        names.insert(key, identity.clone());
        Ok(identity)
    }
}

/// Encodes the contents of the `producers` file (format rule F-19): a header line, the next free producer ID, one line
/// per producer name, and a last line with the CRC-32 of all preceding bytes.
fn print(table: &Table) -> String {
    let mut text = format!("{FIRST_LINE}{VERSION}\nnext {}\n", table.next);
    for ((topic, name), identity) in &table.names {
        text += &print_producer(*topic, name, identity);
        text.push('\n');
    }
    let crc = crc32fast::hash(text.as_bytes());
    text + &format!("crc32 {crc:08x}\n")
}

fn parse(path: &Path, bytes: &[u8]) -> Result<Table> {
    let refuse = |reason: &str| Error::NotADataDirectory {
        path: path.parent().map(PathBuf::from).unwrap_or_default(),
        reason: format!("`{PRODUCERS}` {reason}"),
    };
    let text = std::str::from_utf8(bytes).map_err(|_| refuse("is not text"))?;
    let version = text.lines().next().and_then(|line| line.strip_prefix(FIRST_LINE));
    let version = version.ok_or_else(|| refuse("has no valid header line"))?;
    match version.parse::<u32>() {
        Ok(VERSION) => {}
        Ok(found) => return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION }),
        Err(_) => return Err(refuse("has no version")),
    }
    let end = text.strip_suffix('\n').and_then(|text| text.rfind('\n')).map_or(0, |end| end + 1);
    let (body, last) = text.split_at(end);
    if last != format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err(refuse("is corrupt: checksum mismatch; restore it from a backup"));
    }
    let strange = || refuse("contains a malformed line");
    let mut lines = body.lines().skip(1);
    let next = lines.next().and_then(|line| line.strip_prefix("next ")?.parse().ok()).ok_or_else(strange)?;
    let names = lines.map(|line| parse_producer(line).ok_or_else(strange)).collect::<Result<_>>()?;
    Ok(Table { next, names })
}

/// Formats the line of the `producers` file that holds one producer name's IDs and epoch, without the line break.
pub(crate) fn print_producer(
    topic: TopicId,
    name: &str,
    ProducerIdAndEpoch { ids, epoch }: &ProducerIdAndEpoch,
) -> String {
    let ids: Vec<_> = ids.iter().map(i64::to_string).collect();
    format!("producer {topic} {name} epoch={epoch} ids={}", ids.join(","))
}

/// Parses a line of the `producers` file into a topic ID, a producer name, and that name's IDs and epoch. Returns
/// `None` if the line is malformed.
pub(crate) fn parse_producer(line: &str) -> Option<((TopicId, String), ProducerIdAndEpoch)> {
    let mut words = line.strip_prefix("producer ")?.split(' ');
    let topic = TopicId(u128::from_str_radix(words.next()?, 16).ok()?);
    let name = words.next()?;
    check_name("producer name", name).ok()?;
    let epoch = words.next()?.strip_prefix("epoch=")?.parse().ok()?;
    let ids = words.next()?.strip_prefix("ids=")?.split(',').map(|id| id.parse().ok()).collect::<Option<Vec<i64>>>()?;
    Some(((topic, name.to_owned()), ProducerIdAndEpoch { ids, epoch }))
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
    fn exhausted_epoch_allocates_new_id_and_keeps_old() {
        let mut table = Table { next: NAMED_PRODUCER_ID_MIN, names: SortedMap::new() };
        let first = table.open(ORDERS, "loader").expect("opened").id();
        table.names.values_mut().for_each(|identity| identity.epoch = i16::MAX);
        let second = table.open(ORDERS, "loader").expect("opened");
        assert_eq!(second, ProducerIdAndEpoch { ids: vec![first, first + 1], epoch: 0 });
    }

    #[test]
    fn id_file_round_trips_and_detects_any_changed_byte() {
        let mut table = Table { next: NAMED_PRODUCER_ID_MIN + 9, names: SortedMap::new() };
        table.open(ORDERS, "a").expect("opened");
        table.open(TopicId(u128::MAX), "b.c").expect("opened");
        let text = print(&table);
        assert_eq!(parse(Path::new("d/producers"), text.as_bytes()).expect("as written"), table);
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            parse(Path::new("d/producers"), &bytes).expect_err("a byte was changed");
        }
    }

    #[test]
    fn producer_names_per_topic_are_limited() {
        let mut table = Table { next: NAMED_PRODUCER_ID_MIN, names: SortedMap::new() };
        let known =
            (0..NAMES_MAX).map(|number| ((ORDERS, number.to_string()), ProducerIdAndEpoch { ids: vec![0], epoch: 0 }));
        table.names.extend(known);
        let rejection = table.open(ORDERS, "more").expect_err("one too many");
        assert!(rejection.to_string().contains("10000 producer names"), "{rejection}");
        table.open(ORDERS, "7").expect("a known one");
        table.open(TopicId(2), "more").expect("another topic's");
    }
}
