//! A topic: a named set of partitions that live in one broker's home.

use std::fmt;
use std::sync::{Arc, OnceLock};

use crate::batch::encoded_len;
use crate::broker::auth::caller::Caller;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::quota::{Measure, Meter, Payer};
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::Partition;
use crate::broker::partition::replication::Change;
use crate::broker::topic::context::Home;
use crate::broker::topic::metadata::Entry;
use crate::common::config::{OnDamage, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::metrics::PartitionMetrics;
use crate::common::record::Record;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::log::LogSpec;
use crate::log::config::Settings;
use crate::log::disk_budget::Spent;
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::partition_dir;
use crate::storage::quarantine::Quarantine;
use crate::storage::recovery::RecoveryReport;

/// A topic: cheap to clone, usable from any thread.
///
/// Made by [`Broker::topic`](crate::Broker::topic). It keeps the broker's directory locked for as long as it lives.
#[derive(Clone)]
pub struct Topic {
    inner: Arc<Inner>,
    caller: Caller,
}

struct Inner {
    name: TopicName,
    id: TopicId,
    settings: Arc<Settings>,
    /// Held while settings are altered and while the topic is deleted, also over I/O; no reader takes it. The list of
    /// topics is locked under it.
    altering: Mutex<()>,
    is_deleted: AtomicBool,
    /// Before the home, which may hold the lock.
    partitions: Opened,
    home: Arc<Home>,
}

/// Open partitions, and those that were added later: a row that grows while it is read. They are given up when they are
/// dropped: the directory's lock may go next.
struct Opened {
    partitions: Vec<Arc<Partition>>,
    added: OnceLock<Box<Opened>>,
}

impl Opened {
    pub(super) fn get(&self, partition: PartitionId) -> Option<&Arc<Partition>> {
        let mut at = partition as usize;
        let mut some = self;
        while at >= some.partitions.len() {
            at -= some.partitions.len();
            some = some.added.get()?;
        }
        some.partitions.get(at)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Partition>> {
        let rows = std::iter::successors(Some(self), |some| some.added.get().map(|added| &**added));
        rows.flat_map(|row| &row.partitions)
    }

    fn count(&self) -> PartitionId {
        let mut count = self.partitions.len();
        let mut some = self;
        while let Some(added) = some.added.get() {
            count += added.partitions.len();
            some = added;
        }
        count as PartitionId // at most `PARTITIONS_MAX`
    }

    /// Puts some more behind the others. One caller at a time.
    fn add(&self, more: Opened) {
        let mut last = self;
        while let Some(added) = last.added.get() {
            last = added;
        }
        let is_last = last.added.set(Box::new(more)).is_ok();
        assert!(is_last, "partitions were added by two at a time");
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        for partition in &self.partitions {
            partition.abandon();
        }
    }
}

impl Topic {
    /// Opens all partitions of a topic, making those that are not there.
    pub(crate) fn open(home: Arc<Home>, name: TopicName, entry: Entry, is_new: bool) -> Result<Self> {
        let Entry { id, config } = entry;
        let count = config.partitions;
        let settings = Arc::new(Settings::new(config));
        let partitions = open_partitions(&home, &name, id, &settings, 0..count, is_new)?;
        home.housekeeper.expect_work(&settings.config());
        let (altering, is_deleted) = (Mutex::new(()), AtomicBool::new(false));
        let inner = Arc::new(Inner { name, id, settings, altering, is_deleted, partitions, home });
        Ok(Self { inner, caller: Caller::default() })
    }

    /// The same topic in somebody's hands.
    pub(crate) fn for_caller(&self, caller: &Caller) -> Self {
        Self { inner: Arc::clone(&self.inner), caller: caller.clone() }
    }

    /// In whose name this handle acts.
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Counts what this handle's owner sends to it or reads from it.
    pub(crate) fn meter(&self, measure: Measure) -> Meter {
        let payer = |principal: &Principal| Payer { principal: principal.clone(), client: "".into() };
        let payer = self.caller.principal().map(payer);
        Meter::new(&self.home().limiter, measure, payer, Some(self.name().clone()))
    }

    /// The same as [permissions](Caller::check) know it.
    pub(crate) fn resource(&self) -> Resource<'_> {
        Resource::topic(self.name().as_str())
    }

    /// The topic's name.
    pub fn name(&self) -> &TopicName {
        &self.inner.name
    }

    /// The topic's identity, which no other topic ever has.
    pub fn id(&self) -> TopicId {
        self.inner.id
    }

    /// The settings as they are now: what was decided when the topic was created, and [altered](Self::alter) since.
    pub fn config(&self) -> Arc<TopicConfig> {
        self.inner.settings.config()
    }

    /// Alters settings while the topic is in use. They are on the disk when this returns, and hold from then on, also
    /// for those who have the topic open: what is altered by `change` counts from the next append, segment or sync on.
    /// Where others alter meanwhile, `change` is called again with what they have come to.
    ///
    /// - `partitions` can grow. Producers find the new ones at once, and records of a key may go to another partition
    ///   from then on. Consumers that a broker has made find them when they poll next, those of [`Topic::consumer`] when
    ///   they are built, and queues when they are opened.
    /// - `segment_bytes` counts for new segments.
    /// - `max_message_bytes` counts for records sent from now on. A batch that is on its way already is taken.
    ///
    /// ```
    /// use headwater::{Broker, Retention};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create()?;
    /// orders.alter(|config| config.retention = Retention::bytes(10 << 30))?;
    /// assert_eq!(orders.config().retention.bytes, Some(10 << 30));
    ///
    /// let refusal = orders.alter(|config| config.partitions = 0).unwrap_err();
    /// assert_eq!(refusal.kind(), "invalid_config"); // and nothing has changed
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] names the limit; fewer partitions are refused too. [`Error::TopicDeleted`],
    /// [`Error::Denied`], [`Error::Closed`]. [`Error::StorageFull`] and [`Error::Io`]: the old settings hold on.
    pub fn alter(&self, mut change: impl FnMut(&mut TopicConfig)) -> Result<()> {
        let Inner { name, id, home, .. } = &*self.inner;
        loop {
            // A stranger's code: no lock is held.
            let before = self.config();
            let mut after = TopicConfig::clone(&before);
            change(&mut after);
            after.check()?;
            let is_more = after.partitions != before.partitions;
            if is_more {
                self.caller.check(Operation::Alter, &self.resource())?;
            }
            if *before != (TopicConfig { partitions: before.partitions, ..after.clone() }) {
                self.caller.check(Operation::AlterConfigs, &self.resource())?;
            }
            after.check_after(&before, name)?;
            self.check_open()?;
            let after = Arc::new(after);
            let is_altered = match home.replication.get() {
                None => self.alter_from(&before, after)?,
                Some(replication) => {
                    replication.change(0, Change::Alter { name: name.clone(), id: *id, before, after })?
                }
            };
            if is_altered {
                return Ok(());
            }
        }
    }

    /// Gives the topic other settings, unless it has been given some since it had those `before`. Whether it has them.
    ///
    /// # Errors
    /// As [`alter`](Self::alter).
    pub(crate) fn alter_from(&self, before: &TopicConfig, after: Arc<TopicConfig>) -> Result<bool> {
        let Inner { name, id, settings, altering, partitions, home, .. } = &*self.inner;
        {
            let _altering = altering.lock();
            self.check_open()?;
            if *before != *self.config() {
                return Ok(false);
            }
            // First the files, then the list, as when a topic is made.
            let range = before.partitions..after.partitions;
            let is_more = !range.is_empty();
            let added = open_partitions(home, name, *id, settings, range, true)?;
            home.meta.change(name, Entry { id: *id, config: Arc::clone(&after) })?;
            if is_more {
                partitions.add(added);
            }
            settings.alter(Arc::clone(&after));
        }
        home.housekeeper.expect_work(&after);
        home.meta.tell();
        Ok(true)
    }

    /// How the last session of each partition ended and what was done about it.
    pub fn recovery(&self) -> impl Iterator<Item = &RecoveryReport> {
        self.inner.partitions.iter().map(|partition| partition.log().report())
    }

    /// What each partition has done since it was opened, by partition.
    pub fn metrics(&self) -> Vec<PartitionMetrics> {
        self.inner.partitions.iter().map(|partition| partition.metrics()).collect()
    }

    /// The first offset of a partition, and the offset behind its last record.
    ///
    /// # Errors
    /// [`Error::UnknownPartition`], [`Error::TopicDeleted`], [`Error::Denied`]; [`Error::Timeout`] if only other hosts
    /// have it, and none of them answers.
    pub fn offsets(&self, partition: PartitionId) -> Result<std::ops::Range<Offset>> {
        self.caller.check(Operation::Describe, &self.resource())?;
        self.check_there()?;
        self.partition(partition)?.log().offsets()
    }

    /// Deletes the records of a partition before `offset`: the log begins exactly there from then on, durably, whether
    /// or not that is within a segment or a batch. Whole segments before it are removed. Returns where the log begins,
    /// which is further on if it did already.
    ///
    /// A consumer before that offset is told by its next poll, with [`Error::OffsetOutOfRange`]; what it was lent stays
    /// readable. With `offsets(partition)?.end` everything there is goes, and the next record gets the offset that it
    /// would have had.
    ///
    /// ```
    /// use headwater::{Broker, Error, Record};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b"), Record::new(b"c")])?;
    /// assert_eq!(orders.delete_records_before(0, 2)?, 2);
    /// assert_eq!(orders.offsets(0)?, 2..3);
    /// assert_eq!(orders.delete_records_before(0, 1)?, 2); // never back
    /// assert!(matches!(orders.delete_records_before(0, 4), Err(Error::OffsetOutOfRange { end: 3, .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] behind the end, [`Error::UnknownPartition`], [`Error::TopicDeleted`],
    /// [`Error::Denied`], [`Error::Closed`]; [`Error::Fenced`] and [`Error::Io`] with nothing deleted.
    #[doc(alias = "DeleteRecords")]
    pub fn delete_records_before(&self, partition: PartitionId, offset: Offset) -> Result<Offset> {
        self.caller.check(Operation::Delete, &self.resource())?;
        self.check_open()?;
        self.partition(partition)?.delete_before(offset)
    }

    /// How many partitions there are now.
    pub(crate) fn partition_count(&self) -> PartitionId {
        self.inner.partitions.count()
    }

    pub(crate) fn partition(&self, partition: PartitionId) -> Result<&Arc<Partition>> {
        self.inner.partitions.get(partition).ok_or_else(|| Error::UnknownPartition {
            topic: self.inner.name.to_string(),
            partition,
            partitions: self.partition_count(),
        })
    }

    pub(crate) fn home(&self) -> &Arc<Home> {
        &self.inner.home
    }

    /// In a cluster, rejects a send for which this node's disk budget has no room. Once the cluster has committed a batch,
    /// replicas cannot reject it any more and have to wait for space. A single broker finds out when it appends.
    pub(crate) fn check_budget(&self, bytes: impl FnOnce() -> usize) -> Result<()> {
        let home = self.home();
        if home.replication.get().is_none() {
            return Ok(());
        }
        let needed = bytes() as u64;
        home.housekeeper.budget().admit(needed).map_err(|Spent { limit, left }| {
            let (path, min_free) = (home.topics_dir(), home.min_free);
            Error::StorageFull { path, free: left, needed, min_free, budget: Some(limit) }
        })
    }

    /// Checks a record of an in-process producer: the disk budget, its timestamp, and its key if the topic is compacted.
    pub(crate) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        self.check_budget(|| encoded_len(record))?;
        if let Some(timestamp) = record.timestamp
            && let Some(window) = self.inner.settings.timestamp_window(&self.home().clock)
        {
            window.check(timestamp, self.name())?;
        }
        if record.key.is_some() || !self.inner.settings.compacts() {
            return Ok(());
        }
        let what =
            format!("a record without a key, in {}, of which only the last record of each key is kept", self.name());
        Err(Error::InvalidRecord { what })
    }

    /// Refuses once the broker was closed or the topic deleted.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.inner.home.check_open()?;
        self.check_there()
    }

    fn check_there(&self) -> Result<()> {
        // Acquire: pairs with the Release in `delete_with`.
        if self.inner.is_deleted.load(Ordering::Acquire) {
            return Err(Error::TopicDeleted { topic: self.inner.name.to_string() });
        }
        Ok(())
    }

    /// Has `delete` take the topic off the list, with nobody altering it meanwhile.
    pub(crate) fn delete_with<R>(&self, delete: impl FnOnce() -> Result<R>) -> Result<R> {
        let altering = self.inner.altering.lock();
        let deleted = delete()?;
        // Release: pairs with the Acquire in `check_there`.
        self.inner.is_deleted.store(true, Ordering::Release);
        drop(altering);
        Ok(deleted)
    }

    /// The topic was deleted: nothing is taken or written from now on, and everybody who waits is told. Call it with
    /// no lock held: a waker is a stranger's code.
    pub(crate) fn end_deleted(&self) {
        for partition in self.inner.partitions.iter() {
            partition.end_deleted();
        }
    }

    /// Has everybody submit what they hold back.
    pub(crate) fn gather(&self) {
        self.inner.partitions.iter().for_each(|partition| partition.gather());
    }

    /// Closes every partition, and says what went wrong first, after all were tried.
    pub(crate) fn close(&self) -> Result<()> {
        // Nobody is in the middle of altering it when the directory is given back.
        let _altering = self.inner.altering.lock();
        let closed: Vec<_> = self.inner.partitions.iter().map(|partition| partition.close()).collect();
        closed.into_iter().collect()
    }
}

/// Opens some partitions of a topic. If one cannot be opened those before it are let go of, as whole topics are.
fn open_partitions(
    home: &Home,
    name: &TopicName,
    id: TopicId,
    settings: &Arc<Settings>,
    range: std::ops::Range<PartitionId>,
    is_new: bool,
) -> Result<Opened> {
    let mut opened = Opened { partitions: Vec::new(), added: OnceLock::new() };
    if range.is_empty() {
        return Ok(opened);
    }
    let replication = home.replication.get();
    let had_transactions = home.meta.find(&TopicName::new(TRANSACTION_TOPIC)?).is_some();
    for partition in range {
        let dir = partition_dir(&home.topics_dir(), id, partition);
        home.fs.create_dir(&dir).map_err(|e| Error::io("create", &dir, e))?;
        let named = TopicPartition { topic: name.clone(), partition };
        let spec = LogSpec {
            fs: Arc::clone(&home.fs),
            quarantine: Arc::new(Quarantine::new(home.dir.join("quarantine"), named.clone())),
            partition: named,
            owner: Owner { topic: id, partition },
            settings: Arc::clone(settings),
            clock: home.clock.clone(),
            // A replica that passed over damage would differ from the others, and hand the gap on.
            on_damage: if replication.is_some() { OnDamage::Refuse } else { home.on_damage },
            min_free: home.min_free,
            budget: Arc::clone(home.housekeeper.budget()),
            alerts: Arc::clone(&home.alerts),
            workers: home.workers.clone(),
            is_new,
            is_replica: replication.is_some(),
            remote: None,
            dir,
        };
        let partition = Partition::open(spec, home.clock.clone(), replication.cloned())?;
        if !replication.is_some_and(|others| others.is_visitor()) {
            home.housekeeper.look_after(&partition);
        }
        if had_transactions {
            partition.transactions().expect_before(partition.log().end());
        }
        opened.partitions.push(partition);
    }
    // The names of the partitions' directories, before anything in them is acked.
    let topics = home.topics_dir();
    home.fs.sync_dir(&topics).map_err(|e| Error::io("sync", &topics, e))?;
    Ok(opened)
}

impl fmt::Debug for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { name, id, .. } = &*self.inner;
        let partitions = self.partition_count();
        f.debug_struct("Topic").field("name", name).field("id", id).field("partitions", &partitions).finish()
    }
}
