//! One partition: gives offsets to what is appended, one batch after the other, and tells readers of it.
//!
//! Producers on many threads meet here in a lock-free queue; whoever holds the pen appends for the others (see
//! [`ring`]). A batch comes encoded and checksummed, so that what is done under the pen is to number it
//! and to copy it.

pub(crate) mod producer_state;
pub(crate) mod append_request;
pub(crate) mod atomic_batch;
pub(crate) mod replication;
pub(crate) mod linger;
mod appender;
mod replica;

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::appender::{Appender, Producers, Shared};
use crate::broker::partition::linger::Holder;
use crate::broker::partition::producer_state::ids::Identity;
use crate::broker::partition::producer_state::snapshot::Snapshots;
use crate::broker::partition::producer_state::state::{ProducerStates, Standing};
use crate::broker::partition::replication::{Replica, ReplicaPoint, Replicated, Replication};
use crate::common::config::{Acks, Visibility};
use crate::common::error::{Damage, Error, Result};
use crate::common::metrics::PartitionMetrics;
use crate::common::types::{Offset, Timestamp, TopicPartition};
use crate::log::failure::Fence;
use crate::log::isolation::index::TransactionIndex;
use crate::log::proxy::Remote;
use crate::log::segments::Freed;
use crate::log::writer::{Appending, LogWriter};
use crate::log::{Log, LogSpec, Summary};
use crate::platform::counter::Counter;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::ring::{Combiner, Notify};
use crate::storage::file_name::{CONTROL, FileName};

/// Batches that may wait for the one who holds the pen.
const QUEUE_CAPACITY: usize = 256;
/// Buffers of appended batches that are kept for the next ones.
const BUFFERS_KEPT: usize = 16;
/// How long this host may take to do what others have done.
const BEHIND_MAX: Duration = Duration::from_secs(30);

/// A partition that is open.
pub(crate) struct Partition {
    /// What was read when it was opened; that may have [successors](Log::current) by now.
    log: Arc<Log>,
    pen: Combiner<Appender>,
    shared: Arc<Shared>,
    snapshots: Arc<Snapshots>,
    /// Where other hosts have it too, they decide together what is appended.
    replicated: Option<Replicated>,
    /// Those who hold records that were not submitted yet; asked for them when the partition is closed. Guards only
    /// itself.
    holders: Mutex<Vec<Weak<dyn Holder>>>,
}

/// Opens a replica whose log is too damaged for that: without its last segment, or else empty. The others give back the
/// rest. All are to have it from `start` on.
fn open_shortened(spec: LogSpec, start: Offset) -> Result<(Arc<Log>, LogWriter)> {
    let LogSpec { fs, dir, quarantine, .. } = &spec;
    let names = fs.list(dir).map_err(|e| Error::io("list", dir, e))?;
    let base = |name: &str| if let FileName::Segment(base) = FileName::parse(name)? { Some(base) } else { None };
    let bases = || names.iter().filter_map(|name| base(name));
    let open = || Log::open(LogSpec { is_new: true, ..spec.clone() });
    // Without its control file a log begins with the first segment that is there.
    if bases().min() <= Some(start) {
        let last = bases().max();
        quarantine.take_out(&**fs, dir, |name| name == CONTROL || base(name).is_some_and(|base| Some(base) == last))?;
        match open() {
            Err(Error::Damaged(_)) => {}
            opened => return opened,
        }
    }
    quarantine.take_out(&**fs, dir, |_| true)?;
    open()
}

impl Partition {
    /// Opens the partition in `spec.dir`, whatever a crash left there.
    ///
    /// # Errors
    /// As [`Log::open`], and as [`go_back`](Self::go_back).
    pub(crate) fn open(spec: LogSpec, clock: Clock, replication: Option<Arc<dyn Replication>>) -> Result<Arc<Self>> {
        let (fs, dir, owner) = (Arc::clone(&spec.fs), spec.dir.clone(), spec.owner);
        let place = (owner.topic, owner.partition);
        let replica = replication.as_ref().map(|by| by.replica(&spec.partition, place));
        let replicated = replication.zip(replica.clone());
        let replicated = replicated.map(|(by, Replica { shard, others, .. })| Replicated { by, shard, place, others });
        let clock = replica.as_ref().map_or(clock, |replica| replica.clock.clone());
        let is_visitor = replicated.as_ref().is_some_and(|replicated| replicated.by.is_visitor());
        let spec = LogSpec { is_new: spec.is_new || is_visitor, ..spec };
        let (log, writer) = match Log::open(spec.clone()) {
            Err(Error::Damaged(_)) if let Some(replica) = &replica => open_shortened(spec, replica.point.start)?,
            opened => opened?,
        };
        let (snapshots, loaded) = Snapshots::open(&fs, &dir, owner, log.start(), log.end())?;
        let snapshots = Arc::new(snapshots);
        let producers = Producers::open(&log, Arc::clone(&snapshots), loaded, clock)?;
        let shared = Arc::new(Shared {
            appended: Arc::new(if replicated.is_some() { Notify::awaited() } else { Notify::new() }),
            buffers: crossbeam::queue::ArrayQueue::new(BUFFERS_KEPT),
            untold: crossbeam::queue::SegQueue::new(),
            batches: Counter::new(),
            records: Counter::new(),
            bytes: Counter::new(),
            refused: Counter::new(),
            skipped: Counter::new(),
            bytes_read: Counter::new(),
            transactions: TransactionIndex::new(),
        });
        let (log_too, shared_too) = (Arc::clone(&log), Arc::clone(&shared));
        let appender = Appender { log: log_too, writer, shared: shared_too, producers, is_closed: false, again: None };
        let pen = Combiner::new(QUEUE_CAPACITY, appender);
        let log = match replica.as_ref().filter(|replica| replica.is_remote) {
            Some(replica) => {
                log.remote_twin(Remote::new(Arc::clone(&replica.others) as _, Arc::clone(&shared.appended)))?
            }
            None => log,
        };
        let this = Arc::new(Self { log, pen, shared, snapshots, replicated, holders: Mutex::new(Vec::new()) });
        // Two steps: the method needs the type that it is called on.
        let weak: Weak<Self> = Arc::downgrade(&this);
        this.local_log().summarize(weak);
        replica.map_or(Ok(()), |replica| this.go_back(&replica.point))?;
        Ok(this)
    }

    /// The partition's name.
    pub(crate) fn name(&self) -> &TopicPartition {
        self.log().partition()
    }

    /// The log, for reading and for waiting.
    pub(crate) fn log(&self) -> &Arc<Log> {
        self.log.current()
    }

    /// The log in this host's directory. It is not the one that is [read](Self::log) while other hosts have to be asked.
    pub(crate) fn local_log(&self) -> Arc<Log> {
        self.with_pen(|appender| Arc::clone(&appender.log))
    }

    /// Whether other hosts have it too. Then an append waits for them, and a task should [submit](Self::submit).
    pub(crate) fn is_replicated(&self) -> bool {
        self.replicated.is_some()
    }

    /// How other hosts decide on it, if they have it too.
    pub(crate) fn replicated(&self) -> Option<&Replicated> {
        self.replicated.as_ref()
    }

    /// Somebody is about to send here: has the log marked as open now, which waits for the disk once a session, so that
    /// no drop has to. A failure is met again, and told, by the first append.
    pub(crate) fn expect_appends(&self) {
        let _ = self.log().flush().mark_open(self.log());
    }

    /// Appends a batch behind everything that was submitted before, and returns its first offset.
    ///
    /// # Errors
    /// As [`LogWriter::append`], and [`Error::Closed`].
    ///
    /// Call [`tell`](Self::tell) when the caller's own locks are released.
    pub(crate) fn append(&self, appending: Appending<'_>) -> Result<Offset> {
        self.append_where(None, appending)
    }

    /// As [`append`](Self::append), if the log ends at `expected` and nowhere else.
    ///
    /// # Errors
    /// [`Error::UnexpectedOffset`], and as [`append`](Self::append).
    pub(crate) fn append_at(&self, expected: Offset, appending: Appending<'_>) -> Result<Offset> {
        self.append_where(Some(expected), appending)
    }

    fn append_where(&self, expected: Option<Offset>, appending: Appending<'_>) -> Result<Offset> {
        let count = appending.count;
        match &self.replicated {
            None => self.pen.with(|appender| appender.append_at(expected, appending)),
            Some(replicated) => self.when_here(replicated.append(expected, appending)?, count),
        }
    }

    /// Waits until this host has the batch that others have, and returns its first offset: who goes on from there may
    /// look at what is here.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn when_here(&self, base: Offset, count: u32) -> Result<Offset> {
        let end = base + u64::from(count);
        let is_here = || {
            let log = self.log();
            log.remote().inspect(|remote| remote.note(0..end));
            // Where the topic's deletion has come first, the batch never does.
            let is_deleted = || matches!(log.fence(), Some(Fence::Deleted)) && !log.is_superseded();
            (log.end() >= end || is_deleted()).then_some(())
        };
        let here = self.shared.appended.wait_asleep(Deadline::after(BEHIND_MAX), is_here);
        let way_out = "what was appended is safe; `cluster().status()` says how far behind this node is";
        let late = || Error::Timeout { what: "catching up with the cluster", after: BEHIND_MAX, way_out };
        here.map(|()| base).ok_or_else(late)
    }

    /// Has this replica go on from where it once was. What it has done since it is told again. What it has lost since is
    /// to be [copied](Self::copy) first, and this done again.
    ///
    /// # Errors
    /// [`Error::Damaged`] if what was known of producers cannot be read.
    pub(crate) fn go_back(&self, point: &ReplicaPoint) -> Result<()> {
        let log = self.local_log();
        let states = match point.producers.is_empty() {
            true => ProducerStates::default(),
            false => match self.snapshots.parse(&point.producers, point.end) {
                Some(states) => states,
                None => {
                    let (partition, path, to) = (self.name().clone(), log.dir().to_path_buf(), point.end);
                    let reason = "what was noted of its producers is not readable";
                    return Err(Error::Damaged(Arc::new(Damage {
                        partition,
                        path,
                        position: 0,
                        from: to,
                        to,
                        reason,
                    })));
                }
            },
        };
        self.with_pen(|appender| {
            appender.again = Some(point.end).filter(|from| *from < log.end());
            appender.producers.is_used = !states.is_empty();
            appender.producers.states = states;
        });
        // What all have let go of does not come back here.
        log.delete_before(point.start.min(log.end())).map(drop)
    }

    /// Has only this epoch of a producer taken from now on.
    ///
    /// # Errors
    /// Where other hosts have the partition too, that they have not decided it in time.
    pub(crate) fn raise_epoch(&self, producer: &Identity) -> Result<()> {
        match &self.replicated {
            None => self.apply_epoch(producer.id(), producer.epoch),
            Some(replicated) => replicated.raise_epoch(producer.id(), producer.epoch)?,
        }
        Ok(())
    }

    /// The same, when it is decided.
    pub(crate) fn apply_epoch(&self, producer_id: i64, epoch: i16) {
        self.with_pen(|appender| {
            let Producers { states, is_used, clock, .. } = &mut appender.producers;
            states.raise(producer_id, epoch, clock.now());
            *is_used = true;
        });
    }

    /// Lets go of segments that lie before `offset`, as [`Log::trim_to`] does; where other hosts have the partition too,
    /// of everything before it.
    ///
    /// # Errors
    /// As [`Log::trim_to`], or that no majority has decided in time.
    pub(crate) fn trim_to(&self, offset: Offset) -> Result<Freed> {
        let Some(replicated) = &self.replicated else { return self.log().trim_to(offset) };
        let log = self.log();
        let before = log.deleted();
        replicated.trim(offset)?;
        let after = log.deleted();
        Ok(Freed { segments: after.0 - before.0, bytes: after.1 - before.1 })
    }

    /// Whether this host decides what the partition lets go of: it leads there, or knows how far groups have come.
    pub(crate) fn decides_on_retention(&self) -> bool {
        self.is_coordinated_here()
            || self.replicated.as_ref().is_some_and(|replicated| replicated.by.leads(replicated.shard))
    }

    /// Whether this host coordinates the groups that read it.
    pub(crate) fn is_coordinated_here(&self) -> bool {
        self.replicated.as_ref().is_none_or(|replicated| replicated.by.term().is_some())
    }

    /// Has the log begin at `offset`, as [`Log::delete_before`] does, here and wherever else it is.
    ///
    /// # Errors
    /// As [`Log::delete_before`], or that no majority has decided in time.
    pub(crate) fn delete_before(&self, offset: Offset) -> Result<Offset> {
        let Some(replicated) = &self.replicated else { return self.log().delete_before(offset) };
        self.log().check_end(offset)?;
        replicated.trim(offset)?;
        Ok(self.log().offsets()?.start)
    }

    /// How a named producer stands here.
    ///
    /// # Errors
    /// [`Error::ProducerFenced`]; [`Error::Timeout`] where other hosts have to be asked.
    pub(crate) fn standing(&self, producer: &Identity) -> Result<Standing> {
        self.when_here(self.log().known_end(), 0)?;
        let standing = match self.replicated.as_ref().filter(|_| self.log().remote().is_some()) {
            Some(replicated) => replicated.others.standing(&producer.ids, producer.epoch)?,
            None => self.local_standing(&producer.ids, producer.epoch),
        };
        standing.map_err(|current| Error::ProducerFenced { producer_id: producer.id(), epoch: producer.epoch, current })
    }

    /// The same by what this host has appended; or the later epoch that has fenced it.
    pub(crate) fn local_standing(&self, ids: &[i64], epoch: i16) -> Result<Standing, i16> {
        self.with_pen(|appender| appender.producers.states.standing(ids, epoch))
    }

    /// Has a batch appended by this thread or by the one that is at it. Its completion says what became of it.
    ///
    /// Call [`tell`](Self::tell) when the caller's own locks are released.
    pub(crate) fn submit(&self, mut submission: Submission) {
        match &self.replicated {
            None => self.pen.submit(submission),
            Some(replicated) => {
                if seeded_bug!("cluster_ack_before_apply") {
                    let end = self.log().end();
                    let told = std::mem::replace(&mut submission.completion, Arc::new(Completion::new()));
                    told.complete(Ok(end..end + u64::from(submission.count)));
                    told.done().notify_all();
                }
                replicated.submit(None, submission);
            }
        }
    }

    /// Has other hosts append a batch where this one expects their logs to end, and nowhere else. It does not wait.
    ///
    /// # Panics
    /// If no other host has the partition.
    pub(crate) fn submit_at(&self, expected: Offset, submission: Submission) {
        let replicated = self.replicated.as_ref().expect("the caller has asked whether others have it");
        replicated.submit(Some(expected), submission);
    }

    /// Somebody will wait for what was submitted to reach the disk: has that begun behind. What is replicated is safe
    /// once it is appended.
    pub(crate) fn hurry_disk(&self) {
        if self.replicated.is_none() {
            self.log().request_flush();
        }
    }

    /// Takes the pen for something else than an append. It may have been used for others on the way, who have left by
    /// now and rely on being told. With no lock held that a stranger's waker could want.
    fn with_pen<R>(&self, work: impl FnOnce(&mut Appender) -> R) -> R {
        let result = self.pen.with(work);
        self.tell();
        result
    }

    /// Tells readers and tickets what has come to pass since. A waker is a stranger's code and may do anything, also
    /// send to this very partition: so it runs under no lock. Whoever appended for others comes by here after it.
    pub(crate) fn tell(&self) {
        self.shared.appended.notify_all();
        if self.snapshots.is_due() {
            self.snapshots.write_due(self.log().flush().durable());
        }
        while let Some(completion) = self.shared.untold.pop() {
            completion.done().notify_all();
        }
    }

    /// A buffer that was used before, if there is one.
    pub(crate) fn buffer(&self) -> Option<Vec<u8>> {
        self.shared.buffers.pop()
    }

    /// Waits until what ends at `end` is as safe as `acks` says.
    ///
    /// # Errors
    /// [`Error::Fenced`] if a sync failed.
    pub(crate) fn wait_for(&self, acks: Acks, end: Offset) -> Result<()> {
        match acks {
            Acks::Appended => Ok(()),
            Acks::Synced | Acks::Replicated => self.log().sync_to(end),
        }
    }

    /// News for those who see this much of the log.
    pub(crate) fn news(&self, visibility: Visibility) -> &Notify {
        match visibility {
            Visibility::Committed => &self.shared.appended,
            Visibility::Durable if self.replicated.is_none() => self.log().flush().synced(),
            Visibility::Durable => &self.shared.appended,
        }
    }

    /// Returns the index of its transaction markers and aborted records.
    pub(crate) fn transactions(&self) -> &TransactionIndex {
        &self.shared.transactions
    }

    /// Notes that offsets were passed over.
    pub(crate) fn count_skipped(&self, offsets: u64) {
        self.shared.skipped.add(offsets);
    }

    /// Notes that somebody has read so many bytes of batches.
    pub(crate) fn count_read(&self, bytes: usize) {
        self.shared.bytes_read.add(bytes as u64);
    }

    /// Has `holder` asked for what it holds before the partition closes.
    pub(crate) fn add_holder(&self, holder: Weak<dyn Holder>) {
        let mut holders = self.holders.lock();
        holders.retain(|holder| holder.strong_count() > 0);
        holders.push(holder);
    }

    /// Has everybody submit what they hold back.
    pub(crate) fn gather(&self) {
        let holders: Vec<_> = self.holders.lock().iter().filter_map(Weak::upgrade).collect();
        for holder in holders {
            holder.submit_held();
        }
    }

    /// Takes nothing from now on, syncs what there is, and notes that the log was closed in order.
    ///
    /// # Errors
    /// [`Error::Fenced`], [`Error::Io`].
    pub(crate) fn close(&self) -> Result<()> {
        self.stop();
        let log = self.local_log();
        if log.sync_here(log.end()).is_ok() {
            let (end, snapshot) = self.with_pen(|appender| {
                let end = appender.log.end();
                (end, self.snapshots.print(&appender.producers.states, end))
            });
            // Where this fails the next session walks the log.
            let _ = self.snapshots.write_now(end, &snapshot);
        }
        self.snapshots.abandon();
        let closed = log.close();
        // Whoever waits for news is to find out that there will be none.
        self.news(Visibility::Committed).notify_all();
        self.log().flush().synced().notify_all();
        closed
    }

    /// Nobody uses the topic any more, and the directory's lock is about to be given back: what producers still hold
    /// is appended, and from then on neither they nor the threads behind touch what the next broker finds.
    pub(crate) fn abandon(&self) {
        self.stop();
        self.snapshots.abandon();
        self.local_log().abandon();
    }

    /// Begins a new segment if the last one is too old, or if all in it is and the log still ends at `expired`; the old
    /// one is put to rest. Whether it did.
    ///
    /// # Errors
    /// As [`LogWriter::append`].
    pub(crate) fn roll_if_old(&self, now: Timestamp, expired: Option<Offset>) -> Result<bool> {
        let log = self.local_log();
        let rolled = self.with_pen(|appender| match appender.is_closed {
            true => Ok(false),
            false => appender.writer.roll_if_old(now, expired),
        });
        let has_rolled = rolled?;
        if has_rolled {
            log.flush().sync_sealed(&log)?;
        }
        Ok(has_rolled)
    }

    /// The topic was deleted: what is held back comes back, nothing is taken or written from now on, and everybody who
    /// waits is told.
    pub(crate) fn end_deleted(&self) {
        self.snapshots.abandon();
        self.log().end_deleted();
        if self.log().remote().is_some() {
            self.local_log().end_deleted();
        }
        // A sender may hold its batch while it waits for whoever deletes here. What lingers is refused when it is due.
        if !self.is_replicated() {
            self.gather();
        }
        self.tell();
        self.news(Visibility::Committed).notify_all();
    }

    /// Takes what is held back, and nothing after it.
    fn stop(&self) {
        self.gather();
        self.with_pen(|appender| appender.is_closed = true);
    }

    pub(crate) fn metrics(&self) -> PartitionMetrics {
        let (segments, bytes_on_disk) = self.log().size();
        let (segments_deleted, bytes_deleted) = self.log().deleted();
        PartitionMetrics {
            segments,
            bytes_on_disk,
            segments_deleted,
            bytes_deleted,
            oldest_ahead_ms: self.log().ahead_ms(),
            batches_appended: self.shared.batches.value(),
            records_appended: self.shared.records.value(),
            bytes_appended: self.shared.bytes.value(),
            bytes_read: self.shared.bytes_read.value(),
            appends_refused: self.shared.refused.value(),
            offsets_skipped: self.shared.skipped.value(),
            log_start: self.log().start(),
            log_end: self.log().end(),
            durable_end: self.log().durable_end(),
        }
    }
}

impl Summary for Partition {
    /// What is known of producers is no longer to be had from the log.
    fn before_losing(&self, end: Offset) -> Result<()> {
        if self.snapshots.has_until(end) || seeded_bug!("idempotence_lost_with_records") {
            return Ok(());
        }
        let (offset, snapshot) = self.with_pen(|appender| {
            let end = appender.log.end();
            (end, self.snapshots.print(&appender.producers.states, end))
        });
        self.local_log().sync_here(offset)?;
        self.snapshots.write_now(offset, &snapshot)
    }
}

impl fmt::Debug for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Partition").field("name", self.name()).field("end", &self.log().end()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    //! A ticket that nobody tells waits for ever, although its record is in the log.

    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::common::config::TopicConfig;
    use crate::common::record::Record;
    use crate::ring::Waiting;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn partition() -> Arc<Partition> {
        Partition::open(LogSpec::in_memory(TopicConfig::default()), Clock::manual(Timestamp(0)), None).expect("opened")
    }

    #[test]
    fn whoever_had_the_pen_for_something_else_tells_of_what_it_wrote_for_others() {
        let partition = partition();
        let (completion, woken) = (Arc::new(Completion::new()), Arc::new(Woken::default()));
        let mut waiting = Waiting::new(completion.done());
        waiting.arm(&Waker::from(Arc::clone(&woken)));
        let submit = || {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("v"), Timestamp(0)).expect("taken");
            let (bytes, completion) = (batch.take(), Arc::clone(&completion));
            partition.submit(Submission { bytes, count: 1, max_timestamp: Timestamp(0), completion });
            partition.tell();
        };
        partition.with_pen(|_| {
            std::thread::scope(|scope| drop(scope.spawn(submit)));
            assert!(!completion.is_known(), "the pen is ours");
        });
        assert_eq!((completion.is_known(), woken.0.load(Ordering::SeqCst)), (true, 1));
    }
}
