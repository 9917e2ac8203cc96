//! A table that is kept as a log: an internal topic whose latest record of a key counts, read into memory when it is
//! opened, and written anew once most of it is old. So opening does not depend on how often something was noted (F-16).
//!
//! The table itself is its owner's, behind a lock of the owner's. Three rules make log and table tell the same:
//!
//! - J-1: a change is appended under the lock under which it is made in the table. So the log has the changes of a key
//!   in their order.
//! - J-2: a rewrite copies portion by portion, each read and appended under that lock. What a copy says holds at its
//!   place in the log, and what comes later lies behind it.
//! - J-3: what lies before the first copy is let go of when the last one is on the disk, and not before.
//!
//! Between two portions, and while a rewrite waits for the disk, changes go on.
//!
//! Where other hosts have the log too, one of them keeps the table, by a [`claim`] on the log. What is appended there
//! is on its way, and counts for those who wait once a majority has it. The others may [follow](Journal::follow). Or all of
//! them follow, and whoever has something to note does so [right behind](Journal::append_at) what it has read: J-1 holds
//! since nothing comes in between.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::{self, BatchBuilder};
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::{ATOMIC_COMMIT_BYTES_MAX, Parcel};
use crate::broker::state_store::writer_fence;
use crate::broker::state_store::writer_fence::Claim;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::config::{TopicConfig, Visibility, Want};
use crate::common::error::{Error, Result};
use crate::common::record::Record;
use crate::common::types::{Offset, TopicName};
use crate::log::until_durable::until_durable;
use crate::log::writer::Appending;
use crate::log::{Cursor, Fetched, Log};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};

/// Small segments: the log is short, and is let go of segment by segment.
const SEGMENT_BYTES: u64 = 1 << 20;
/// About the size of a batch: changes beyond it begin another.
const BATCH_BYTES: usize = 64 << 10;
/// Records in the log, beyond four times the table, after which the table is written anew for the first time. Twice as
/// many the next time, and so on to the most: what is noted often would else wait for the disk all the time.
const RECORDS_SPARE: u64 = 4096;
/// About 8 MiB, read in some 10 ms.
const RECORDS_SPARE_MAX: u64 = 64 << 10;

/// The log of one table.
#[derive(Debug)]
pub(crate) struct Journal {
    /// Keeps the topic open.
    _topic: Topic,
    partition: Arc<Partition>,
    role: Role,
    clock: Clock,
    /// Empty, but for its buffer. Held during an append, as the table's lock is; the pen is taken under it.
    builder: Mutex<BatchBuilder>,
    /// Guards only itself; nothing is taken under it.
    count: Mutex<Count>,
}

/// What this host has to do with the log.
#[derive(Debug)]
enum Role {
    /// No other has it.
    Alone,
    /// It writes for all.
    Keeper(Claim),
    /// Another does; up to here this one has read. Held while it reads on.
    Follower(Mutex<Offset>),
}

/// How full the log is.
#[derive(Debug)]
struct Count {
    /// Records since the first one of the last rewrite.
    records: u64,
    /// So many there may be beyond four times the table.
    spare: u64,
    is_rewriting: bool,
    /// So many records there are to be before it is tried again: the last rewrite has failed.
    retry_at: u64,
}

/// What a follower was told.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CaughtUp {
    /// All that was noted since.
    Gapless,
    /// Some of it was let go of before. The log has told everything that holds: what it has not is no more.
    Anew,
}

/// What is noted under a key from now on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Change {
    pub(crate) key: Vec<u8>,
    /// `None`: nothing any more.
    pub(crate) value: Option<Vec<u8>>,
}

impl Change {
    fn record(&self) -> Record<'_> {
        match &self.value {
            Some(value) => Record::new(value).key(&self.key),
            None => Record::tombstone(&self.key),
        }
    }
}

/// Why a record cannot be read into the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Strange {
    /// Nothing that was ever written.
    Malformed(&'static str),
    /// Written by a later release.
    Version { found: u16, supported: u16 },
}

/// What stands behind the version in something that was noted.
///
/// # Errors
/// [`Strange::Version`] for one that is not `supported`, `malformed` where there is none.
pub(crate) fn after_version(bytes: &[u8], supported: u16, malformed: Strange) -> Result<ByteReader<'_>, Strange> {
    let mut reader = ByteReader::new(bytes);
    match reader.u16().ok_or(malformed)? {
        found if found == supported => Ok(reader),
        found => Err(Strange::Version { found, supported }),
    }
}

impl Journal {
    /// Whether there is such a topic. One that is not there is made by [`open`](Self::open).
    pub(crate) fn exists(registry: &Registry, name: &str) -> bool {
        TopicName::new(name).is_ok_and(|name| registry.home().meta.find(&name).is_some())
    }

    /// Opens the topic, or makes it, and tells every key and value in the order of their noting.
    ///
    /// # Errors
    /// As a topic's opening; [`Error::Damaged`] and [`Error::UnsupportedVersion`] for a record that is
    /// [`Strange`].
    pub(crate) fn open(
        registry: &Registry,
        name: &str,
        each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>,
    ) -> Result<Self> {
        Self::take_up(registry, Self::make(registry, name)?, true, each)
    }

    /// Makes the topic, unless it is there.
    ///
    /// # Errors
    /// As a topic's opening.
    pub(crate) fn make(registry: &Registry, name: &str) -> Result<Topic> {
        let config = TopicConfig {
            segment_bytes: SEGMENT_BYTES,
            max_message_bytes: TopicConfig::batch_bytes_limit(SEGMENT_BYTES),
            ..TopicConfig::default()
        };
        registry.home().check_keeps()?;
        registry.topic(&TopicName::new(name)?, Want::OpenOrCreate, &config)
    }

    /// Reads what other hosts note, as far as it is here. Nothing can be noted but [behind](Self::append_at) all of it.
    ///
    /// # Errors
    /// As [`open`](Self::open), and [`Error::UnknownTopic`]: it is not made.
    pub(crate) fn follow(
        registry: &Registry,
        name: &str,
        each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>,
    ) -> Result<Self> {
        registry.home().check_keeps()?;
        let topic = registry.topic(&TopicName::new(name)?, Want::Open, &TopicConfig::default())?;
        Self::take_up(registry, topic, false, each)
    }

    /// Tells all that is in the topic, to the one who keeps the table or to one who follows.
    fn take_up(
        registry: &Registry,
        topic: Topic,
        keeps: bool,
        mut each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>,
    ) -> Result<Self> {
        let partition = Arc::clone(topic.partition(0)?);
        // First the claim, then all there is.
        let claim = (keeps && partition.is_replicated()).then(|| Claim::new(&partition)).transpose()?;
        // A follower may be a task, and comes again.
        let patience = if keeps { REPAIR_WAIT } else { Duration::ZERO };
        let (records, end) = read(partition.log(), partition.log().start(), patience, &mut each)?;
        let role = match claim {
            Some(claim) => Role::Keeper(claim),
            None if keeps => Role::Alone,
            None => Role::Follower(Mutex::new(end)),
        };
        let count = Mutex::new(Count { records, spare: RECORDS_SPARE, is_rewriting: false, retry_at: 0 });
        let (clock, builder) = (registry.home().clock.clone(), Mutex::new(BatchBuilder::new()));
        Ok(Self { _topic: topic, partition, role, clock, builder, count })
    }

    /// Tells a follower what was noted since. Call it under the table's lock.
    ///
    /// # Errors
    /// As [`open`](Self::open): it is told again then.
    pub(crate) fn catch_up(
        &self,
        mut each: impl FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>,
    ) -> Result<CaughtUp> {
        let Role::Follower(read_to) = &self.role else { return Ok(CaughtUp::Gapless) };
        let mut read_to = read_to.lock();
        let start = self.log().start();
        let caught_up = if *read_to < start { CaughtUp::Anew } else { CaughtUp::Gapless };
        let (records, end) = read(self.log(), (*read_to).max(start), Duration::ZERO, &mut each)?;
        self.count.lock().records += records;
        *read_to = end;
        Ok(caught_up)
    }

    /// Up to where a follower has read.
    pub(crate) fn read_to(&self) -> Offset {
        if let Role::Follower(read_to) = &self.role { *read_to.lock() } else { self.end() }
    }

    /// Waits until what other hosts have noted before `end` is here.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn wait_here(&self, end: Offset) -> Result<()> {
        self.partition.when_here(end, 0).map(drop)
    }

    /// Whether there is something to [catch up](Self::catch_up) with.
    pub(crate) fn is_behind(&self) -> bool {
        matches!(&self.role, Role::Follower(read_to) if *read_to.lock() < self.log().end())
    }

    /// Whether another host keeps the table.
    pub(crate) fn follows(&self) -> bool {
        matches!(self.role, Role::Follower(_))
    }

    /// Appends changes and returns the end to be [synced](Self::sync_to). Call it under the table's lock (J-1).
    ///
    /// Changes that fit into 64 KiB are one batch: a crash takes all of them or none. Without any it returns the log's
    /// end.
    ///
    /// # Errors
    /// As an append. What is not one batch may be in the log in part then.
    pub(crate) fn append(&self, changes: impl IntoIterator<Item = Change>) -> Result<Offset> {
        self.append_where(None, changes)
    }

    /// Appends a follower's changes where it has [read to](Self::read_to), and nowhere else: so they follow from all that
    /// was noted before. Waits until most hosts have them, and this one. Without the table's lock: others are to hear
    /// meanwhile what is noted.
    ///
    /// # Errors
    /// [`Error::UnexpectedOffset`] if another host was faster; otherwise as [`append`](Self::append), and
    /// [`Error::Timeout`] without a majority: they may be noted yet.
    pub(crate) fn append_at(&self, at: Offset, changes: impl IntoIterator<Item = Change>) -> Result<Offset> {
        self.append_where(Some(at), changes)
    }

    /// As [`append`](Self::append), in one decision with parcels for other logs. The changes are one batch.
    ///
    /// # Errors
    /// [`Error::InvalidRecord`] without changes, or with more than a batch beside parcels may have;
    /// [`Error::NotCoordinator`], and as an append. Nothing is under way then.
    pub(crate) fn append_with(&self, changes: impl IntoIterator<Item = Change>, parcels: &[Parcel]) -> Result<Offset> {
        let claim =
            self.claim().ok_or_else(|| Error::NotCoordinator { what: self.partition.name().topic.to_string() })?;
        let (mut builder, now) = (BatchBuilder::new(), self.clock.now());
        let all_fit = changes
            .into_iter()
            .all(|change| builder.push(&change.record(), now).is_ok() && builder.len() <= ATOMIC_COMMIT_BYTES_MAX);
        if builder.is_empty() || !all_fit {
            return Err(Error::InvalidRecord { what: "the commit of an atomic batch is empty or too large".into() });
        }
        let count = builder.count();
        let end = claim.append_with(Parcel::new(self.log().place(), &mut builder), parcels)?;
        self.count.lock().records += u64::from(count);
        Ok(end)
    }

    fn append_where(&self, at: Option<Offset>, changes: impl IntoIterator<Item = Change>) -> Result<Offset> {
        let mut builder = self.builder.lock();
        builder.clear(); // of what could not be appended
        let now = self.clock.now();
        let mut end = at.unwrap_or_else(|| self.end());
        for change in changes {
            let record = change.record();
            let len = batch::encoded_len(&record);
            self.check_len(len)?;
            if !builder.is_empty() && builder.len() + len > BATCH_BYTES {
                end = self.append_batch(at.map(|_| end), &mut builder)?;
            }
            let pushed = builder.push(&record, now);
            pushed.map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        }
        if !builder.is_empty() {
            end = self.append_batch(at.map(|_| end), &mut builder)?;
        }
        Ok(end)
    }

    fn check_len(&self, size: usize) -> Result<()> {
        let limit = TopicConfig::batch_bytes_limit(SEGMENT_BYTES) as usize;
        if size <= limit {
            return Ok(());
        }
        Err(Error::RecordTooLarge { topic: self.partition.name().topic.to_string(), size, limit })
    }

    /// Nobody waits for news of an internal topic, so nobody is told.
    fn append_batch(&self, at: Option<Offset>, builder: &mut BatchBuilder) -> Result<Offset> {
        let (count, max_timestamp) = (builder.count(), builder.max_timestamp());
        let bytes = builder.seal();
        let appending = Appending { bytes, count, max_timestamp };
        let end = match (&self.role, at) {
            // It is counted when it is read.
            (Role::Follower(_), Some(at)) => {
                let end = self.partition.append_at(at, appending)? + u64::from(count);
                builder.clear();
                return Ok(end);
            }
            (Role::Follower(_), None) => {
                return Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() });
            }
            (Role::Alone, _) => self.partition.append(appending)? + u64::from(count),
            (Role::Keeper(claim), _) => claim.append(appending.bytes.to_vec(), count, max_timestamp)?,
        };
        builder.clear();
        self.count.lock().records += u64::from(count);
        Ok(end)
    }

    /// Whether the log is worth being [written anew](Self::rewrite) for a table of `live` keys. Where a rewrite is under
    /// way it is not, and where one has failed not before long.
    pub(crate) fn is_mostly_old(&self, live: usize) -> bool {
        let count = self.count.lock();
        let limit = (count.spare + 4 * live as u64).max(count.retry_at);
        !count.is_rewriting && count.records > limit
    }

    /// Writes the table anew, waits until that is on the disk, and lets go of what lies before it. Call it without the
    /// table's lock; nothing is done if somebody else is at it.
    ///
    /// `copy_some` takes the lock, [appends](Self::append) the next portion of what the table holds then, and says
    /// whether it was the last (J-2). Keys that are added meanwhile may be left out: their changes lie behind.
    ///
    /// # Errors
    /// Of `copy_some`; [`Error::Fenced`] and [`Error::Io`]. The log is as good as before then, and longer.
    pub(crate) fn rewrite(&self, mut copy_some: impl FnMut() -> Result<ControlFlow<()>>) -> Result<()> {
        let Some(rewriting) = Rewriting::begin(self) else { return Ok(()) };
        let start = self.end();
        while copy_some()?.is_continue() {}
        if !seeded_bug!("journal_trims_before_sync") {
            match &self.role {
                Role::Keeper(claim) => claim.wait(self.end())?,
                // J-3. Not as somebody who will wait again and again: the log would write for that, and no longer store.
                Role::Alone => self.log().flush().reach(self.log(), self.end())?,
                // Most hosts have it.
                Role::Follower(_) => {}
            }
        }
        self.partition.trim_to(start)?;
        rewriting.succeed();
        Ok(())
    }

    /// Where the next change will lie.
    pub(crate) fn end(&self) -> Offset {
        self.claim().map_or_else(|| self.log().end(), Claim::end)
    }

    /// How far somebody has to [wait](Self::sync_to) who does not care when a change is safe, for it not to be held back (J-5);
    /// `None` where no other host has the log.
    pub(crate) fn backlog_before(&self, end: Offset) -> Option<Offset> {
        self.claim().map(|_| end.saturating_sub(Offset::from(writer_fence::GAP) - 1))
    }

    /// Whether another host keeps the table by now: what this one knows is old, and it can note nothing more.
    pub(crate) fn is_lost(&self) -> bool {
        self.claim().is_some_and(Claim::is_lost)
    }

    /// Finds out whether this host still keeps the table: what it knows is old if it does not.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if another does; [`Error::Timeout`] without a majority.
    pub(crate) fn confirm(&self) -> Result<()> {
        match &self.role {
            Role::Alone => Ok(()),
            Role::Keeper(claim) => claim.confirm(),
            Role::Follower(_) => Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
        }
    }

    fn claim(&self) -> Option<&Claim> {
        if let Role::Keeper(claim) = &self.role { Some(claim) } else { None }
    }

    /// Waits until everything below `end` is on the disk, or on those of most hosts.
    ///
    /// # Errors
    /// [`Error::Fenced`]; [`Error::NotCoordinator`] if another host has taken over meanwhile, and [`Error::Timeout`]
    /// without a majority: then nobody knows whether it will hold.
    pub(crate) fn sync_to(&self, end: Offset) -> Result<()> {
        match self.claim() {
            None => self.log().sync_to(end),
            Some(claim) => claim.wait(end),
        }
    }

    /// As [`sync_to`](Self::sync_to), for tasks.
    ///
    /// # Errors
    /// As [`sync_to`](Self::sync_to).
    pub(crate) async fn until_synced(&self, end: Offset) -> Result<()> {
        match self.claim() {
            None => until_durable(self.log(), end).await,
            Some(claim) => claim.until(end).await,
        }
    }

    /// The log itself.
    pub(crate) fn log(&self) -> &Arc<Log> {
        self.partition.log()
    }
}

/// The one rewrite that is under way.
struct Rewriting<'a> {
    journal: &'a Journal,
    /// Records in the log when it began: those that it lets go of.
    old: u64,
    has_succeeded: bool,
}

impl<'a> Rewriting<'a> {
    fn begin(journal: &'a Journal) -> Option<Self> {
        let mut count = journal.count.lock();
        let is_first = !std::mem::replace(&mut count.is_rewriting, true);
        is_first.then(|| Self { journal, old: count.records, has_succeeded: false })
    }

    fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Rewriting<'_> {
    fn drop(&mut self) {
        let mut count = self.journal.count.lock();
        count.is_rewriting = false;
        if self.has_succeeded {
            (count.records, count.retry_at) = (count.records - self.old, 0);
            count.spare = (2 * count.spare).min(RECORDS_SPARE_MAX);
        } else {
            count.retry_at = count.records + RECORDS_SPARE;
        }
    }
}

/// How long the keeper of a table waits for the repair of its log.
const REPAIR_WAIT: Duration = Duration::from_secs(30);

/// Tells everything that is in the log from an offset on; how many records that was, and up to where. A replica has
/// `patience` to repair what is damaged.
fn read(
    log: &Arc<Log>,
    from: Offset,
    patience: Duration,
    each: &mut impl FnMut(&[u8], Option<&[u8]>) -> Result<(), Strange>,
) -> Result<(u64, Offset)> {
    let mut records = 0;
    let mut cursor = Cursor::new(Arc::clone(log), from);
    let end = log.visible_end(Visibility::Committed);
    let deadline = Deadline::after(patience);
    while let Some(fetched) = cursor.next_by(end, deadline)? {
        for record in fetched.batch()?.records() {
            let record = record.map_err(|error| log.unreadable(&fetched, error))?;
            let value = (!record.is_tombstone()).then(|| record.value());
            let key = record.key().ok_or_else(|| log.malformed(&fetched, "a record has no key"))?;
            each(key, value).map_err(|strange| explain(log, &fetched, strange))?;
            records += 1;
        }
    }
    Ok((records, end))
}

fn explain(log: &Log, fetched: &Fetched, strange: Strange) -> Error {
    match strange {
        Strange::Malformed(reason) => log.malformed(fetched, reason),
        Strange::Version { found, supported } => Error::UnsupportedVersion {
            path: fetched.path().to_path_buf(),
            found: found.into(),
            supported: supported.into(),
        },
    }
}
