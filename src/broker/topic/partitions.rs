//! The partitions of an open topic, each of which is recovered when it is first needed.

use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::common::config::OnCorruption;
use crate::common::error::{Error, Result};
use crate::common::types::{
    JOB_STORE_TOPIC, MEMBERS_TOPIC, OFFSETS_TOPIC, PartitionId, QUEUE_TOPIC, TopicId, TopicName, TopicPartition,
};
use crate::log::LogSpec;
use crate::log::config::Settings;
use crate::log::isolation::TRANSACTION_TOPIC;
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicU8, Ordering};
use crate::storage::control_file::Owner;
use crate::storage::file_name::partition_dir;
use crate::storage::quarantine::Quarantine;
use crate::storage::recovery::ShutdownKind;

/// The partitions of one topic. The list can grow while other threads read it.
pub(super) struct Partitions {
    name: TopicName,
    id: TopicId,
    settings: Arc<Settings>,
    /// Weak, so that the thread that opens partitions in the background does not keep the data directory locked. The
    /// topic holds a strong reference until it has called [`stop_opening`](Self::stop_opening).
    context: Weak<BrokerContext>,
    slots: Slots,
    /// The error for partitions that are not open, once no more may be opened.
    stopped: OnceLock<Error>,
}

/// A run of consecutive partitions, and the runs that were added after it.
pub(super) struct Slots {
    run: Box<[Slot]>,
    added: OnceLock<Box<Slots>>,
}

struct Slot {
    number: PartitionId,
    partition: OnceLock<Arc<Partition>>,
    /// Held while the partition is opened, so that it is opened once.
    opening: Mutex<()>,
    /// The highest [`FirstAppend`] that the partition has been prepared for, or 0.
    prepared: AtomicU8,
}

/// A kind of append whose first occurrence in a partition has to wait for fsyncs. The second kind includes the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FirstAppend {
    /// The log must be marked as open.
    Plain = 1,
    /// The partition must also have a producer snapshot.
    Idempotent = 2,
}

impl Slots {
    fn new(numbers: Range<PartitionId>) -> Self {
        let slot =
            |number| Slot { number, partition: OnceLock::new(), opening: Mutex::new(()), prepared: AtomicU8::new(0) };
        Self { run: numbers.map(slot).collect(), added: OnceLock::new() }
    }

    fn runs(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |slots| slots.added.get().map(|added| &**added))
    }

    fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.runs().flat_map(|slots| &slots.run)
    }

    #[inline]
    fn get(&self, number: PartitionId) -> Option<&Slot> {
        let (mut at, mut slots) = (number as usize, self);
        while at >= slots.run.len() {
            at -= slots.run.len();
            slots = slots.added.get()?;
        }
        slots.run.get(at)
    }

    /// Shuts the open partitions down without an fsync.
    pub(super) fn abandon(&self) {
        self.iter().filter_map(|slot| slot.partition.get()).for_each(|partition| partition.abandon());
    }
}

impl Partitions {
    /// Returns a list of `count` stored partitions, none of which is open yet.
    pub(super) fn new(
        context: &Arc<BrokerContext>,
        name: TopicName,
        id: TopicId,
        settings: Arc<Settings>,
        count: PartitionId,
    ) -> Self {
        let (context, slots) = (Arc::downgrade(context), Slots::new(0..count));
        Self { name, id, settings, context, slots, stopped: OnceLock::new() }
    }

    #[inline]
    pub(super) fn count(&self) -> PartitionId {
        self.slots.runs().map(|slots| slots.run.len() as PartitionId).sum() // at most `PARTITIONS_MAX`
    }

    /// Returns a partition, and blocks to recover it if it is not open yet.
    ///
    /// # Errors
    /// [`Error::UnknownPartition`], or the error from opening the partition. The next call tries again.
    #[inline(always)]
    pub(super) fn get(&self, number: PartitionId) -> Result<&Arc<Partition>> {
        self.get_open(number).map_or_else(|| self.get_unopened(number), Ok)
    }

    #[inline(always)]
    pub(super) fn get_open(&self, number: PartitionId) -> Option<&Arc<Partition>> {
        self.slots.get(number)?.partition.get()
    }

    #[cold]
    fn get_unopened(&self, number: PartitionId) -> Result<&Arc<Partition>> {
        let slot = self.slots.get(number).ok_or_else(|| Error::UnknownPartition {
            topic: self.name.to_string(),
            partition: number,
            partitions: self.count(),
        })?;
        slot.partition.get().map_or_else(|| self.open(slot, false), Ok)
    }

    /// Returns whether the partition exists and is not open yet.
    pub(super) fn is_pending(&self, number: PartitionId) -> bool {
        self.slots.get(number).is_some_and(|slot| slot.partition.get().is_none())
    }

    /// Returns whether the partition exists and has not been [prepared](Self::prepare) for such an append.
    #[inline]
    pub(super) fn is_unprepared(&self, number: PartitionId, append: FirstAppend) -> bool {
        // Relaxed: a hint. The append itself does whatever is missing.
        self.slots.get(number).is_some_and(|slot| slot.prepared.load(Ordering::Relaxed) < append as u8)
    }

    /// Opens a partition and runs the fsyncs that its first such append needs. Errors are left for that append to report.
    pub(super) fn prepare(&self, number: PartitionId, append: FirstAppend) {
        let (Some(slot), Ok(partition)) = (self.slots.get(number), self.get(number)) else { return };
        partition.expect_appends();
        if append == FirstAppend::Idempotent {
            partition.expect_producers();
        }
        // Relaxed: a hint, see `is_unprepared`.
        slot.prepared.fetch_max(append as u8, Ordering::Relaxed);
    }

    /// Returns each partition in order, or `None` in its place if it is not open.
    pub(super) fn iter(&self) -> impl Iterator<Item = Option<&Arc<Partition>>> {
        self.slots.iter().map(|slot| slot.partition.get())
    }

    /// Returns the numbers of the partitions that are not open yet.
    pub(super) fn pending(&self) -> Vec<PartitionId> {
        self.slots.iter().filter(|slot| slot.partition.get().is_none()).map(|slot| slot.number).collect()
    }

    /// Durably creates the partitions `numbers` and opens them, without [adding](Self::add) them to the list. If one
    /// fails, those opened so far are shut down without an fsync.
    pub(super) fn create(&self, context: &BrokerContext, numbers: Range<PartitionId>) -> Result<Slots> {
        context.note_dirs(self.id, numbers.end);
        let slots = Slots::new(numbers);
        let create = |slot: &Slot| {
            // Closing the broker waits for this call. A node must finish, because the cluster has committed the change.
            if context.role().is_standalone() {
                context.check_open()?;
            }
            self.open(slot, true).map(drop)
        };
        let created = context.parallel.try_for_each(&slots.run, create).and_then(|()| context.sync_topics_dir());
        created.inspect_err(|_| slots.abandon())?;
        Ok(slots)
    }

    /// Adds `more` after the existing partitions. Callers must not run this concurrently.
    pub(super) fn add(&self, more: Slots) {
        let last = self.slots.runs().last().unwrap_or(&self.slots);
        let is_last = last.added.set(Box::new(more)).is_ok();
        assert!(is_last, "two threads added partitions concurrently");
    }

    /// Waits for the partitions that are being opened, and makes every later attempt fail with `error`. Only the first
    /// error is kept.
    pub(super) fn stop_opening(&self, error: Error) {
        let _ = self.stopped.set(error);
        self.slots.iter().for_each(|slot| drop(slot.opening.lock()));
    }

    /// Shuts the partitions down without an fsync, because the data directory lock may be released next.
    pub(super) fn abandon(&self) {
        self.stop_opening(Error::Closed { what: "the broker" });
        self.slots.abandon();
    }

    #[cold]
    fn open<'a>(&self, slot: &'a Slot, is_new: bool) -> Result<&'a Arc<Partition>> {
        let _opening = slot.opening.lock();
        if let Some(partition) = slot.partition.get() {
            return Ok(partition);
        }
        if let Some(error) = self.stopped.get() {
            return Err(error.clone());
        }
        let context = self.context.upgrade().ok_or(Error::Closed { what: "the broker" })?;
        let opened = blocking(|| self.recover(&context, slot.number, is_new));
        if context.refused.record((self.id, slot.number), &opened) {
            context.maintenance.load_soon();
        }
        let partition = opened?;
        Ok(slot.partition.get_or_init(|| partition))
    }

    fn recover(&self, context: &BrokerContext, number: PartitionId, is_new: bool) -> Result<Arc<Partition>> {
        let role = context.role();
        let had_transactions = context.meta.find(&TopicName::new(TRANSACTION_TOPIC)?).is_some();
        let dir = partition_dir(&context.topics_dir(), self.id, number);
        context.fs.create_subdir(&dir).map_err(|e| Error::io("create", &dir, e))?;
        let named = TopicPartition { topic: self.name.clone(), partition: number };
        let spec = LogSpec {
            fs: Arc::clone(&context.fs),
            quarantine: Arc::new(Quarantine::new(context.dir.join("quarantine"), named.clone())),
            partition: named,
            owner: Owner { topic: self.id, partition: number },
            settings: Arc::clone(&self.settings),
            clock: context.clock.clone(),
            // A replica that skipped corrupt data would diverge and could replicate the gap to other nodes.
            on_damage: if role.is_standalone() { context.on_damage } else { OnCorruption::Refuse },
            // Commits, acks and copies of jobs can free space, and an entry that waits for space holds up its whole shard.
            min_free: match self.name.as_str() {
                // Copies must leave room for the acks.
                name if name.starts_with(JOB_STORE_TOPIC) && role.is_standalone() => context.min_free / 4 * 3,
                // Another program may have taken most of the reserve.
                OFFSETS_TOPIC | MEMBERS_TOPIC | QUEUE_TOPIC if role.is_standalone() => 0,
                _ if self.name.is_internal() => context.min_free / 2,
                _ => context.min_free,
            },
            budget: Arc::clone(context.maintenance.budget()),
            alerts: Arc::clone(&context.alerts),
            workers: context.workers.clone(),
            is_new,
            is_replica: !role.is_standalone(),
            leader_epoch: context.meta.leader_epoch(),
            remote: None,
            dir,
        };
        let partition = Partition::open(spec, context.clock.clone(), role)?;
        // A directory that was lost has just been created again. Its entry must be durable before a record is acked.
        if !is_new && partition.local_log().report().ended == ShutdownKind::New {
            context.sync_topics_dir().inspect_err(|_| partition.abandon())?;
        }
        if !role.is_remote() {
            context.maintenance.register_partition(&partition);
        }
        if had_transactions {
            partition.transactions().expect_before(partition.log().end());
        }
        Ok(partition)
    }
}
