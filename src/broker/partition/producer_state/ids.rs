//! Ids of producers. The same name in the same topic has the same id after every restart, and each time it is opened an
//! epoch of its own, so that an older instance can be told from it (F-19). Kafka's clients have no names, and get an id
//! that nobody has had.
//!
//! One small file, written anew each time a name is opened and synced before the epoch is used: so no epoch is given
//! twice, and no id to two names. The file is made when the first producer comes. Ids without a name are counted by the
//! same counter, from 0 on instead of from [`NAMED`]; the file is written once for many of them.
//!
//! Where several hosts share their topics they share this too, and a [`Keeper`] has it instead of the file.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::partition::producer_state::state::NAMED;
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, check_name};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;
use crate::platform::sync::plain::Mutex;

/// The file (F-19), in the broker's directory.
pub(crate) const PRODUCERS: &str = "producers";
/// The prefix of an empty file whose name ends in the `next` of a durable `producers`. It exposes a lost or outdated one.
pub(crate) const NEXT_ID_MARKER: &str = "next-producer-id-";
const PRODUCERS_NEW: &str = "producers.new";
const FIRST_LINE: &str = "headwater producers "; // F-19: followed by the version
const VERSION: u32 = 1; // F-18
/// Ids without a name that are noted as given at once. Those that are not given when the process ends never are.
const UNNAMED_AT_ONCE: i64 = 1000;
/// Names that a topic keeps; what is known of them is kept for ever.
const NAMES_MAX: usize = 10_000;

/// Who a producer is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    /// All ids that the name has had, the last of them now. One lasts for 32,768 epochs.
    pub(crate) ids: Vec<i64>,
    pub(crate) epoch: i16,
}

impl Identity {
    /// The id that it has now.
    pub(crate) fn id(&self) -> i64 {
        *self.ids.last().expect("a name has an id from the first")
    }
}

/// The named producers of one broker.
#[derive(Debug)]
pub(crate) struct ProducerIds {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    /// Read when the first producer comes. Guards the table and the file.
    table: Mutex<Option<Table>>,
    /// Ids without a name that are noted as given and are not. Held while more are noted; the table is locked under it.
    unnamed: Mutex<Range<i64>>,
    /// Who has the table, if not the file.
    pub(in crate::broker) keeper: OnceLock<Weak<dyn Keeper>>,
}

/// Keeps the table for several hosts.
pub(crate) trait Keeper: Send + Sync + fmt::Debug {
    /// Changes the table as it is now, and returns when that is noted. `change` is called again where another host was
    /// faster.
    ///
    /// # Errors
    /// Those of `change`, with nothing changed; [`Error::Timeout`] without a majority.
    fn change(&self, change: &mut dyn FnMut(&mut Table) -> Result<()>) -> Result<()>;
}

/// All names and their identities.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Table {
    /// The id of the next new name; less [`NAMED`], that of the next producer without one.
    pub(crate) next: i64,
    pub(crate) names: BTreeMap<(TopicId, String), Identity>,
}

impl ProducerIds {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: PathBuf) -> Self {
        Self { fs, dir, table: Mutex::new(None), unnamed: Mutex::new(0..0), keeper: OnceLock::new() }
    }

    /// Opens a name: its id, and an epoch that it never had.
    ///
    /// # Errors
    /// [`Error::InvalidName`]; [`Error::InvalidConfig`] if the topic has as many names as it may have;
    /// [`Error::NotADataDirectory`] for a file that makes no sense, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn open(&self, topic: TopicId, name: &str) -> Result<Identity> {
        check_name("producer name", name)?;
        // If this fails the epoch is not used, and not given again either.
        self.change(|table| table.open(topic, name))
    }

    /// An id below [`NAMED`] that nobody has had. Waits for the disk once for many of them.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(crate) fn unnamed(&self) -> Result<i64> {
        let mut unnamed = self.unnamed.lock();
        if unnamed.is_empty() {
            *unnamed = self.change(|table| {
                let first = table.next - NAMED;
                table.next += UNNAMED_AT_ONCE;
                Ok(first..first + UNNAMED_AT_ONCE)
            })?;
        }
        Ok(unnamed.next().expect("there are some"))
    }

    /// Changes the table, and notes it durably.
    fn change<R>(&self, change: impl Fn(&mut Table) -> Result<R>) -> Result<R> {
        if let Some(keeper) = self.keeper.get() {
            let keeper = keeper.upgrade().ok_or(Error::Closed { what: "the broker" })?;
            let mut changed = None;
            keeper.change(&mut |table| {
                changed = Some(change(table)?);
                Ok(())
            })?;
            return Ok(changed.expect("a keeper changes the table or says why not"));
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
        // A marker that lags behind only detects less.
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

    /// A topic is gone, and its names with it. Where this fails they stay, and harm nothing.
    pub(crate) fn forget(&self, topic: TopicId) {
        if self.keeper.get().is_some() {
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

    /// Refuses whoever had a name before it was opened again.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`].
    pub(crate) fn check(&self, topic: TopicId, name: &str, identity: &Identity) -> Result<()> {
        let compare = |table: &Table| match table.names.get(&(topic, name.to_owned())) {
            Some(current) if current != identity => {
                let (producer_id, epoch, current) = (identity.id(), identity.epoch, current.epoch);
                Err(Error::ProducerFenced { producer_id, epoch, current })
            }
            _ => Ok(()),
        };
        match self.keeper.get() {
            Some(_) => self.change(|table| compare(table)),
            None => self.table.lock().as_ref().map_or(Ok(()), compare),
        }
    }

    fn read(&self) -> Result<Table> {
        // At random: should the file ever be lost, what partitions know of its ids is not taken for a new name's.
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
    /// No names, and ids from `random` on.
    pub(crate) fn new(random: u64) -> Self {
        Self { next: NAMED + (random >> 3).cast_signed(), names: BTreeMap::new() }
    }

    fn open(&mut self, topic: TopicId, name: &str) -> Result<Identity> {
        let key = (topic, name.to_owned());
        let Self { next, names } = self;
        if !names.contains_key(&key) && names.keys().filter(|(of, _)| *of == topic).count() >= NAMES_MAX {
            let limit =
                format!("a topic has at most {NAMES_MAX} names and keeps them for ever; take one of them again");
            return Err(Error::InvalidConfig { setting: "producer name", value: name.into(), limit });
        }
        let mut new_id = || {
            *next += 1;
            *next - 1
        };
        let identity = match names.get(&key) {
            None => Identity { ids: vec![new_id()], epoch: 0 },
            Some(known) if known.epoch < i16::MAX => Identity { ids: known.ids.clone(), epoch: known.epoch + 1 },
            Some(known) => Identity { ids: known.ids.iter().copied().chain([new_id()]).collect(), epoch: 0 },
        };
        names.insert(key, identity.clone());
        Ok(identity)
    }
}

/// F-19: first line, the next id, one line a name, last line the CRC-32 of all before it.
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
    let version = version.ok_or_else(|| refuse("does not begin as it should"))?;
    match version.parse::<u32>() {
        Ok(VERSION) => {}
        Ok(found) => return Err(Error::UnsupportedVersion { path: path.into(), found, supported: VERSION }),
        Err(_) => return Err(refuse("has no version")),
    }
    let end = text.strip_suffix('\n').and_then(|text| text.rfind('\n')).map_or(0, |end| end + 1);
    let (body, last) = text.split_at(end);
    if last != format!("crc32 {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err(refuse("is damaged: its checksum does not hold; restore it from a copy"));
    }
    let strange = || refuse("names a producer in a way that is not understood");
    let mut lines = body.lines().skip(1);
    let next = lines.next().and_then(|line| line.strip_prefix("next ")?.parse().ok()).ok_or_else(strange)?;
    let names = lines.map(|line| parse_producer(line).ok_or_else(strange)).collect::<Result<_>>()?;
    Ok(Table { next, names })
}

/// The line of a name, without its end.
pub(crate) fn print_producer(topic: TopicId, name: &str, Identity { ids, epoch }: &Identity) -> String {
    let ids: Vec<_> = ids.iter().map(i64::to_string).collect();
    format!("producer {topic} {name} epoch={epoch} ids={}", ids.join(","))
}

/// Reads it back; `None` if it is none.
pub(crate) fn parse_producer(line: &str) -> Option<((TopicId, String), Identity)> {
    let mut words = line.strip_prefix("producer ")?.split(' ');
    let topic = TopicId(u128::from_str_radix(words.next()?, 16).ok()?);
    let name = words.next()?;
    check_name("producer name", name).ok()?;
    let epoch = words.next()?.strip_prefix("epoch=")?.parse().ok()?;
    let ids = words.next()?.strip_prefix("ids=")?.split(',').map(|id| id.parse().ok()).collect::<Option<Vec<i64>>>()?;
    Some(((topic, name.to_owned()), Identity { ids, epoch }))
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
    fn a_name_keeps_its_id_and_gets_a_new_epoch_over_restarts_and_power_cuts() {
        let machine = Simulated::new(3);
        machine.create_dir(Path::new("/data")).and_then(|()| machine.sync_dir(Path::new("/"))).expect("made");
        let first = ids(&machine);
        let one = first.open(ORDERS, "loader-1").expect("opened");
        let other = first.open(ORDERS, "loader-2").expect("opened");
        let elsewhere = first.open(TopicId(2), "loader-1").expect("opened");
        assert!(one.id() >= NAMED && one.id() != other.id() && elsewhere.id() != one.id());
        assert_eq!(first.open(ORDERS, "loader-1").expect("again"), Identity { epoch: 1, ..one.clone() });

        let later = ids(&machine.crash(0));
        assert_eq!(later.open(ORDERS, "loader-1").expect("after a cut"), Identity { epoch: 2, ..one });
        let third = later.open(ORDERS, "loader-3").expect("opened").id();
        assert!(![other.id(), elsewhere.id()].contains(&third), "an id was given twice");
    }

    #[test]
    fn an_id_without_a_name_is_given_once_whatever_happens_between() {
        let machine = Simulated::new(3);
        machine.create_dir(Path::new("/data")).and_then(|()| machine.sync_dir(Path::new("/"))).expect("made");
        let first = ids(&machine);
        let mut given: Vec<_> = (0..=UNNAMED_AT_ONCE).map(|_| first.unnamed().expect("given")).collect();
        given.push(first.open(ORDERS, "loader").expect("opened").id() - NAMED);
        given.push(first.unnamed().expect("given"));
        let later = ids(&machine.crash(0));
        given.push(later.unnamed().expect("given after a cut"));
        given.push(later.open(ORDERS, "other").expect("opened").id() - NAMED);
        assert!(given.iter().all(|id| (0..NAMED).contains(id)));
        let count = given.len();
        given.sort_unstable();
        given.dedup();
        assert_eq!(given.len(), count, "an id was given twice");
    }

    #[test]
    fn an_epoch_that_could_not_be_noted_is_not_given_again() {
        use crate::platform::fs::simulated::{Fault, FaultKind, OpKind};
        let machine = Simulated::memory();
        let ids = ids(&machine);
        let before = ids.open(ORDERS, "loader").expect("opened").epoch;
        machine.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncDir));
        ids.open(ORDERS, "loader").expect_err("the disk failed");
        assert_eq!(ids.open(ORDERS, "loader").expect("opened").epoch, before + 2);
    }

    #[test]
    fn behind_the_last_epoch_comes_a_new_id_and_the_old_one_is_not_forgotten() {
        let mut table = Table { next: NAMED, names: BTreeMap::new() };
        let first = table.open(ORDERS, "loader").expect("opened").id();
        table.names.values_mut().for_each(|identity| identity.epoch = i16::MAX);
        let second = table.open(ORDERS, "loader").expect("opened");
        assert_eq!(second, Identity { ids: vec![first, first + 1], epoch: 0 });
    }

    #[test]
    fn the_file_is_read_back_as_it_was_written_and_no_changed_byte_goes_unnoticed() {
        let mut table = Table { next: NAMED + 9, names: BTreeMap::new() };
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
    fn a_topic_has_so_many_names_and_no_more() {
        let mut table = Table { next: NAMED, names: BTreeMap::new() };
        let known = (0..NAMES_MAX).map(|number| ((ORDERS, number.to_string()), Identity { ids: vec![0], epoch: 0 }));
        table.names.extend(known);
        let refusal = table.open(ORDERS, "more").expect_err("one too many");
        assert!(refusal.to_string().contains("10000 names"), "{refusal}");
        table.open(ORDERS, "7").expect("a known one");
        table.open(TopicId(2), "more").expect("another topic's");
    }
}
