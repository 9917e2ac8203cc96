//! What has to be done from time to time whether or not anybody asks: retention, the disk budget, compaction, expiry.
//!
//! A pass first has the [`Loader`] open what an earlier session left and nobody has asked for. It then visits the open
//! partitions one after the other, and holds none of them longer than it works there: it has no hold on topics or on the
//! broker, so it keeps nothing alive. No lock is taken that a reader needs; the pen is taken for a moment where a segment is
//! due to be sealed, as an append would.
//!
//! Compaction may take minutes. It has a thread of its own, which leaves the cores to others, so that neither retention
//! nor the disk budget waits for it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crossbeam::channel::{self, Sender};

use crate::broker::partition::Partition;
use crate::common::config::{Retention, TopicConfig};
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId};
use crate::log::compaction::{Compacted, Compaction};
use crate::log::disk_budget::{Budget, Call};
use crate::log::retention::Rule;
use crate::log::segments::Freed;
use crate::platform::fs::Fs;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering, step_back};
use crate::platform::time::{Clock, Deadline};
use crate::platform::worker::Worker;

/// What one pass of housekeeping has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Housekept {
    /// Segments that were sealed since they were too old to be written on, or all in them was.
    pub segments_rolled: u64,
    /// Segments that were let go.
    pub segments_deleted: u64,
    /// What they took on the disk.
    pub bytes_deleted: u64,
    /// Segments that were compacted: written anew with the last record of each key.
    pub segments_compacted: u64,
    /// By how many bytes that has made them smaller.
    pub bytes_compacted: u64,
    /// Records that went by it: superseded ones, and tombstones that were due.
    pub records_compacted: u64,
    /// Committed offsets that were taken out: of groups that nobody has read for in a long time, and of deleted topics.
    pub offsets_expired: u64,
}

/// Whose work is done here, and when.
pub(crate) struct Housekeeper {
    fs: Arc<dyn Fs>,
    topics_dir: PathBuf,
    clock: Clock,
    interval: Duration,
    budget: Arc<Budget>,
    /// For the keys of one compaction, in bytes.
    compaction_memory: usize,
    /// The thread; `None` where there are to be none.
    worker: Option<Arc<Worker<Call>>>,
    /// The thread that compacts; `None` where there are to be none.
    compactor: Option<Worker<Client>>,
    /// The compactor has a job in the name of nobody, and has not begun it.
    is_compaction_asked: AtomicBool,
    /// When the next periodic pass is due, if one is. Also keeps the threads from being ended while a job is submitted.
    next_tick: Mutex<Option<Deadline>>,
    /// When the broker was opened.
    started: Timestamp,
    /// `None` once there is nothing left to load. Held while it runs, so that whoever removes it waits for that.
    loader: Mutex<Option<Weak<dyn Loader>>>,
    /// Partitions that are open, and some that were. Guards only itself.
    wards: Mutex<Vec<Weak<Partition>>>,
    /// Who has something of their own to see to. Held while that is done: so nobody is kept alive by it who was
    /// [let off](Self::let_off).
    chores: Mutex<Vec<Weak<dyn Chore>>>,
    /// One pass at a time. Nobody else takes it.
    passing: Mutex<()>,
    is_ended: AtomicBool,
}

/// Who waits for a compaction to end, if anybody does.
type Client = Option<Sender<Result<Housekept>>>;

/// Has something to see to at each pass, and knows how far groups have come.
pub(crate) trait Chore: Send + Sync {
    /// For each partition that any group has committed in, the least offset that a group still needs; for the one who
    /// keeps the groups.
    fn passed(&self) -> BTreeMap<(TopicId, PartitionId), Offset> {
        BTreeMap::new()
    }
    /// Sees to it, and notes what was done.
    fn see_to(&self, kept: &mut Housekept) -> Result<()>;
}

/// Opens the topics and the committed offsets that need housekeeping and that no client has opened.
pub(crate) trait Loader: Send + Sync {
    /// Opens what it can. Returns whether it need not be called again.
    fn load(&self) -> Result<bool>;
}

/// The first pass after a restart comes after this fraction of the interval, 5 s by default: a process that is restarted
/// often must get its passes too.
const FIRST_PASS_DIVISOR: u32 = 6;
/// A short `max.compaction.lag.ms` makes passes up to so many times as frequent: one a second by default.
const SPEEDUP_MAX: u32 = 30;

impl Housekeeper {
    /// Nothing runs until there is something to do.
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        dir: &Path,
        clock: Clock,
        interval: Duration,
        budget: Option<u64>,
        compaction_memory: usize,
    ) -> Arc<Self> {
        let topics_dir = dir.join("topics");
        let this = Arc::new_cyclic(|this: &Weak<Self>| {
            let (this, compacting) = (Weak::clone(this), Weak::clone(this));
            let come_by = move |call| this.upgrade().iter().for_each(|this| this.come_by(call));
            let compact = move |client| compacting.upgrade().iter().for_each(|this| this.compact_for(&client));
            let worker = fs.allows_threads().then(|| Arc::new(Worker::new("headwater-housekeep", come_by)));
            let compactor = fs.allows_threads().then(|| Worker::new("headwater-compact", compact));
            Self {
                fs,
                topics_dir,
                started: clock.now(),
                clock,
                interval,
                budget: Arc::new(Budget::new(budget, worker.clone())),
                compaction_memory,
                worker,
                compactor,
                is_compaction_asked: AtomicBool::new(false),
                next_tick: Mutex::default(),
                loader: Mutex::default(),
                wards: Mutex::default(),
                chores: Mutex::default(),
                passing: Mutex::new(()),
                is_ended: AtomicBool::new(false),
            }
        });
        this.measure();
        this
    }

    /// What all topics may take.
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// From now on this is seen to at each pass, behind everything else.
    pub(crate) fn take_on(&self, chore: Weak<dyn Chore>) {
        let mut chores = self.chores.lock();
        if !chores.iter().any(|known| known.ptr_eq(&chore)) {
            chores.push(chore);
        }
        drop(chores);
        self.tick_within(self.interval);
    }

    /// Schedules a pass that begins with `loader`. Nothing is opened here, so opening a broker stays quick.
    pub(crate) fn load_soon(&self, loader: Weak<dyn Loader>) {
        *self.loader.lock() = Some(loader);
        self.tick_within(self.interval / FIRST_PASS_DIVISOR);
    }

    /// Removes the loader, and waits for it if it is running.
    pub(crate) fn stop_loading(&self) {
        *self.loader.lock() = None;
    }

    fn load(&self) -> Result<()> {
        let mut loader = self.loader.lock();
        if loader.as_ref().and_then(Weak::upgrade).map_or(Ok(true), |loader| loader.load())? {
            *loader = None;
        }
        Ok(())
    }

    /// Takes care of a partition for as long as somebody has it open.
    pub(crate) fn look_after(&self, partition: &Arc<Partition>) {
        partition.log().inherit_before(self.started);
        let mut wards = self.wards.lock();
        if wards.len() == wards.capacity() {
            // About to grow: so it is no longer than twice what is open.
            wards.retain(|ward| ward.strong_count() > 0);
        }
        wards.push(Arc::downgrade(partition));
    }

    /// A topic was opened or altered: has the thread come by if there is something to do for it.
    pub(crate) fn expect_work(&self, config: &TopicConfig) {
        if let Some(interval) = self.interval_for(config) {
            self.tick_within(interval);
        }
    }

    /// This is not seen to any more. Waits until what is in hand is done.
    pub(crate) fn let_off(&self, chore: &dyn Chore) {
        self.chores.lock().retain(|known| !std::ptr::addr_eq(known.as_ptr(), chore));
    }

    /// Has the thread come by soon, once for all who ask before it does.
    pub(crate) fn hurry(&self) {
        if !self.is_ended() {
            self.budget.ask();
        }
    }

    fn is_work(&self, config: &TopicConfig) -> bool {
        self.budget.limit().is_some() || has_cleanup(config)
    }

    /// Returns how often a topic needs a pass, if it needs any.
    fn interval_for(&self, config: &TopicConfig) -> Option<Duration> {
        let wanted = config.compaction_deadline().map_or(self.interval, |lag| lag / 2);
        self.is_work(config).then(|| wanted.clamp(self.interval / SPEEDUP_MAX, self.interval))
    }

    /// Makes sure that a periodic pass begins within `delay`.
    fn tick_within(&self, delay: Duration) {
        self.schedule(&mut self.next_tick.lock(), delay);
    }

    fn schedule(&self, next_tick: &mut Option<Deadline>, delay: Duration) {
        let due = Deadline::after(delay);
        let is_sooner = next_tick.is_none_or(|next| next.earlier(due) != next);
        let submit = |worker: &Arc<Worker<Call>>| worker.submit_at(due, Call::Tick).is_ok();
        if is_sooner && !self.is_ended() && self.worker.as_ref().is_some_and(submit) {
            *next_tick = Some(due);
        }
    }

    /// The thread's turn. What fails is met again at the next, and by whoever appends.
    fn come_by(&self, call: Call) {
        // An earlier tick has taken this one's place.
        if call == Call::Tick && self.next_tick.lock().is_none_or(|next| next.left().is_some()) {
            return;
        }
        self.budget.answer();
        if self.is_ended() {
            return;
        }
        let _ = self.tend(&mut Housekept::default());
        self.compact_later();
        if call == Call::Now {
            return;
        }
        // Before the other lock, which a running loader takes.
        let has_loader = self.loader.lock().is_some();
        let mut next_tick = self.next_tick.lock();
        let has_chore = has_loader || self.chores.lock().iter().any(|chore| chore.strong_count() > 0);
        let intervals = self.open().into_iter().filter_map(|open| self.interval_for(&open.log().settings().config()));
        *next_tick = None;
        if let Some(interval) = intervals.chain(has_chore.then_some(self.interval)).min() {
            self.schedule(&mut next_tick, interval);
        }
        if next_tick.is_none() {
            self.end_threads();
            // Who has asked and was to wait is forgotten with it.
            self.budget.answer();
        }
    }

    /// The partitions that are open.
    pub(crate) fn open(&self) -> Vec<Arc<Partition>> {
        self.wards.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// No pass is begun any more, and one that is under way ends with the partition it is at.
    pub(crate) fn end(&self) {
        // Release: pairs with the Acquire in `is_ended`.
        self.is_ended.store(true, Ordering::Release);
        let mut next_tick = self.next_tick.lock();
        *next_tick = None;
        self.end_threads();
    }

    /// Each ends with what it is at.
    fn end_threads(&self) {
        self.worker.iter().for_each(|worker| worker.end());
        self.compactor.iter().for_each(Worker::end);
    }

    fn is_ended(&self) -> bool {
        // Acquire: pairs with the Release in `end`.
        self.is_ended.load(Ordering::Acquire)
    }

    /// Does all there is to do, once. A partition that fails keeps no other from its turn.
    ///
    /// # Errors
    /// The first that was met.
    pub(crate) fn pass(&self) -> Result<Housekept> {
        let mut kept = Housekept::default();
        let tended = self.tend(&mut kept);
        let compacted = self.compact();
        match tended.and(compacted) {
            Ok(Housekept { segments_compacted, bytes_compacted, records_compacted, .. }) => {
                Ok(Housekept { segments_compacted, bytes_compacted, records_compacted, ..kept })
            }
            Err(_) if self.is_ended() => Ok(kept),
            Err(error) => Err(error),
        }
    }

    /// Everything but compaction.
    fn tend(&self, kept: &mut Housekept) -> Result<()> {
        let _passing = self.passing.lock();
        let mut failed = self.load().err();
        if !self.budget.is_below_mark(0) {
            // The count does not know what was freed since the last pass.
            self.measure();
        }
        let wards = self.wards.lock().clone();
        let now = self.clock.now();
        let passed = self.passed_if_asked(&wards);
        for ward in &wards {
            let Some(partition) = ward.upgrade() else { continue };
            if self.is_ended() {
                break;
            }
            let done = self.keep_partition(&partition, now, &passed, kept);
            partition.log().save_append_times();
            failed = failed.or(done.err());
        }
        let done = self.keep_budget(&wards, now, kept);
        let seen_to = self.see_to_chores(kept);
        failed.map_or(Ok(()), Err).and(done).and(seen_to)
    }

    /// Everything that one partition needs, but compaction.
    fn keep_partition(
        &self,
        partition: &Partition,
        now: Timestamp,
        passed: &BTreeMap<(TopicId, PartitionId), Offset>,
        kept: &mut Housekept,
    ) -> Result<()> {
        let log = partition.log();
        let config = log.settings().config();
        if !self.is_work(&config) || log.fence().is_some() {
            return Ok(());
        }
        let passed = passed.get(&log.place()).copied().filter(|_| partition.is_coordinated_here());
        if log.remote().is_some() {
            // Those who have its segments see to the other limits.
            let consumed = passed.filter(|passed| config.retention.until_consumed && *passed > log.start());
            return consumed.filter(|_| lets_go(&config)).map_or(Ok(()), |end| partition.trim_to(end).map(drop));
        }
        // First, so that what is sealed now can go now. On a full disk it fails, and what was sealed before is to go all the
        // more.
        let age = config.retention.age.filter(|_| lets_go(&config));
        // When space is short, an active segment that nobody needs any more must go too: it may hold the whole budget.
        let consumed = passed.filter(|_| config.retention.until_consumed && lets_go(&config)).unwrap_or(0);
        let unneeded = Some(log.end()).filter(|end| consumed.max(log.start()) >= *end && log.is_short_of_space());
        let expired = age.and_then(|age| log.end_if_expired(now, age)).or(unneeded);
        let rolled = partition.roll_if_old(now, expired);
        kept.segments_rolled += u64::from(matches!(rolled, Ok(true)));
        kept.count(log.delete_segments_before_start()?);
        if lets_go(&config)
            && partition.decides_on_retention()
            && let Some(end) = log.end_of_old(&Rule { retention: config.retention, now, passed })
        {
            kept.count(partition.trim_to(end)?);
        }
        rolled.map(drop)
    }

    /// Has the compactor come by, if there may be anything for it, once for all who ask before it does.
    fn compact_later(&self) {
        // Relaxed, twice: a request; one that is seen late is met by the next tick.
        if self.compacts_any() && !self.is_compaction_asked.swap(true, Ordering::Relaxed) && !self.submit(None) {
            self.is_compaction_asked.store(false, Ordering::Relaxed);
        }
    }

    /// Has the compactor do what is due, and waits for it.
    fn compact(&self) -> Result<Housekept> {
        let (client, compacted) = channel::bounded(1);
        if self.compacts_any() && self.submit(Some(client)) {
            // Nothing comes of a job that panics: the panic hook has said so.
            return compacted.recv().unwrap_or_else(|_| Ok(Housekept::default()));
        }
        self.compact_all()
    }

    /// Whether the compactor has the job.
    fn submit(&self, client: Client) -> bool {
        // Nobody ends the thread while it is held, and once that was done there is to be no other.
        let _next_tick = self.next_tick.lock();
        !self.is_ended() && self.compactor.as_ref().is_some_and(|compactor| compactor.submit(client).is_ok())
    }

    /// The compactor's turn.
    fn compact_for(&self, client: &Client) {
        step_back();
        if client.is_none() {
            // Relaxed: as in `compact_later`.
            self.is_compaction_asked.store(false, Ordering::Relaxed);
        }
        // What fails is met again at the next turn; who has asked waits for the answer.
        let compacted = self.compact_all();
        let _ = client.as_ref().map(|client| client.send(compacted));
    }

    fn compacts_any(&self) -> bool {
        self.open().iter().any(|partition| partition.log().settings().config().cleanup_policy.compacts())
    }

    /// Compacts what is due, partition by partition. One that fails keeps no other from its turn.
    fn compact_all(&self) -> Result<Housekept> {
        let (wards, now) = (self.wards.lock().clone(), self.clock.now());
        let (mut kept, mut failed) = (Housekept::default(), None);
        for ward in &wards {
            let Some(partition) = ward.upgrade() else { continue };
            if self.is_ended() {
                break;
            }
            let config = partition.log().settings().config();
            if !config.cleanup_policy.compacts() || partition.log().remote().is_some() {
                continue;
            }
            let keeps_tombstones = partition.replicated().is_some_and(|its| !its.by.are_all_in_sync(its.shard));
            let policy = Compaction { keeps_tombstones, ..Compaction::of(&config, self.compaction_memory) };
            match partition.log().compact(&policy, now) {
                Ok(compacted) => kept.count_compacted(&compacted.unwrap_or_default()),
                Err(error) => _ = failed.get_or_insert(error),
            }
        }
        if kept.segments_compacted > 0 {
            self.note_room();
        }
        failed.map_or(Ok(kept), Err)
    }

    fn see_to_chores(&self, kept: &mut Housekept) -> Result<()> {
        let chores = self.chores.lock();
        let seen_to: Vec<_> = chores.iter().filter_map(Weak::upgrade).map(|chore| chore.see_to(kept)).collect();
        seen_to.into_iter().collect()
    }

    /// How far groups have come, if any partition is to be kept only until they have.
    fn passed_if_asked(&self, wards: &[Weak<Partition>]) -> BTreeMap<(TopicId, PartitionId), Offset> {
        let is_asked = |config: Arc<TopicConfig>| config.retention.until_consumed && lets_go(&config);
        let mut open = wards.iter().filter_map(Weak::upgrade);
        if !open.any(|partition| is_asked(partition.log().settings().config())) {
            return BTreeMap::new();
        }
        let chores = self.chores.lock();
        chores.iter().filter_map(Weak::upgrade).flat_map(|chore| chore.passed()).collect()
    }

    /// Frees space until the budget has room again. Spare files go first, because they hold no records. Then old segments
    /// go, of the topics that [yield to the budget](yields_to_budget): the lowest priority first, then the oldest.
    fn keep_budget(&self, wards: &[Weak<Partition>], now: Timestamp, kept: &mut Housekept) -> Result<()> {
        let Some(limit) = self.budget.limit() else { return Ok(()) };
        let mut used = self.measure();
        let mark = Budget::mark(limit);
        if used > mark && wards.iter().filter_map(Weak::upgrade).filter(|open| open.log().delete_spares()).count() > 0 {
            used = self.measure();
        }
        if used <= mark {
            self.budget.note_pass(false);
            return Ok(());
        }
        let oldest = |at: usize| {
            let partition = wards[at].upgrade()?;
            let config = partition.log().settings().config();
            let log = Some(partition.log()).filter(|log| log.fence().is_none() && yields_to_budget(&config))?;
            let oldest = log.oldest_sealed(now)?;
            Some(Reverse((config.disk_priority, oldest, at)))
        };
        let mut failed = None;
        let mut first_to_go: BinaryHeap<_> = (0..wards.len()).filter_map(oldest).collect();
        while used > mark
            && !self.is_ended()
            && let Some(Reverse((_, _, at))) = first_to_go.pop()
        {
            let Some(partition) = wards[at].upgrade() else { continue };
            let Some(end) = partition.log().end_of_oldest() else { continue };
            let freed = match partition.trim_to(end) {
                Ok(freed) => freed,
                Err(error) => {
                    failed.get_or_insert(error);
                    continue;
                }
            };
            kept.count(freed);
            used = used.saturating_sub(freed.bytes);
            if freed.segments > 0 {
                first_to_go.extend(oldest(at));
            }
        }
        self.note_room();
        failed.map_or(Ok(()), Err)
    }

    /// Has those who ask for room wait if there is none left to be made.
    fn note_room(&self) {
        let is_spent = |limit| self.measure() > Budget::mark(limit);
        self.budget.note_pass(self.budget.limit().is_some_and(is_spent));
    }

    /// Counts what all topics take, also those that nobody has open.
    pub(crate) fn measure(&self) -> u64 {
        if self.budget.limit().is_none() {
            return 0;
        }
        self.budget.settle(|| size_of(&*self.fs, &self.topics_dir).unwrap_or(0))
    }
}

impl Housekept {
    fn count(&mut self, freed: Freed) {
        self.segments_deleted += freed.segments;
        self.bytes_deleted += freed.bytes;
    }

    fn count_compacted(&mut self, compacted: &Compacted) {
        self.segments_compacted += compacted.segments_before as u64;
        self.bytes_compacted += compacted.bytes_in.saturating_sub(compacted.bytes_out);
        self.records_compacted += compacted.records_removed;
    }
}

/// Whether anything of a topic is ever let go.
fn lets_go(config: &TopicConfig) -> bool {
    config.cleanup_policy.deletes() && config.retention != Retention::forever()
}

/// Returns whether a topic needs retention or compaction.
pub(crate) fn has_cleanup(config: &TopicConfig) -> bool {
    lets_go(config) || config.cleanup_policy.compacts()
}

/// Returns whether the disk budget may delete a topic's records before its own limits do. A topic that is kept until it is
/// consumed has nothing to give: retention has already deleted what was consumed.
fn yields_to_budget(config: &TopicConfig) -> bool {
    lets_go(config) && (!config.retention.until_consumed || seeded_bug!("retention_budget_deletes_unconsumed"))
}

/// What the files of all partitions take. One that is gone by the time it is looked at takes nothing.
fn size_of(fs: &dyn Fs, topics: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for partition in fs.list(topics)? {
        let dir = topics.join(partition);
        for file in fs.list(&dir).unwrap_or_default() {
            bytes += fs.allocated(&dir.join(file)).unwrap_or(0);
        }
    }
    Ok(bytes)
}

impl fmt::Debug for Housekeeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Housekeeper").field("interval", &self.interval).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::Simulated;

    #[test]
    fn who_asks_for_room_waits_once_nothing_more_may_go_and_no_longer_than_that() {
        let (fs, dir) = (Arc::new(Simulated::memory()), Path::new("/data"));
        let partition = dir.join("topics/1-0");
        for dir in [dir, &dir.join("topics"), &partition] {
            fs.create_dir(dir).expect("made");
        }
        let (clock, interval) = (Clock::manual(Timestamp(0)), Duration::MAX);
        let housekeeper = Housekeeper::new(Arc::clone(&fs) as Arc<dyn Fs>, dir, clock, interval, Some(80 << 10), 0);
        let file = partition.join("0.log");
        fs.create(&file).and_then(|file| file.allocate(0..76 << 10)).expect("made");
        housekeeper.pass().expect("kept");
        assert!(!housekeeper.budget.pause().is_zero(), "the next pass would be in vain, too");
        fs.remove(&file).expect("removed");
        housekeeper.pass().expect("kept");
        assert!(housekeeper.budget.pause().is_zero());
    }
}
