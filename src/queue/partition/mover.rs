//! Copies the records of parked jobs to the job store, and frees the space of finished ones there.
//!
//! Both are done in bounded rounds, so a worker that does one on its way to a job is not held up for long.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::topic::context::BrokerContext;
use crate::broker::topic::registry::Registry;
use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::platform::time::{Clock, Deadline};
use crate::queue::partition::loader::{Loaded, Loader};
use crate::queue::partition::rows::Rows;
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::job_store::{CHUNK_BYTES, JobStore, SMALL_CHUNKS, encode_copy};
use crate::queue::store::parked::StoredCopy;
use crate::queue::store::ranges::Ranges;
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::state_store::{Collector, Table};
use crate::queue::store::stored_state::RowId;

/// The most jobs and bytes that one round copies.
const ROUND_JOBS: usize = 16 << 10;
const ROUND_BYTES: usize = 4 << 20;
/// The number of unused chunks, beyond as many as are in use, at which the store is collected. That is at most 2 MiB.
const UNUSED_CHUNKS_SLACK: u64 = 2048;
/// How long a round waits for a record from another node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a failed collection is tried again.
const COLLECT_RETRY: Duration = Duration::from_secs(10);
/// The number of used chunks up to which moving all of them is the cheapest way to erase a copy.
const TINY_CHUNKS: u64 = 32;
/// Erasing one copy in a store that is not small takes moving all others, so it is done only once in this time.
const LARGE_ERASE_PAUSE: Duration = Duration::from_secs(3600);

/// The copies that one round writes.
#[derive(Default)]
struct Round {
    jobs: Vec<(RowId, Offset)>,
    copies: Vec<Vec<u8>>,
    bytes: usize,
}

impl Round {
    fn is_full(&self) -> bool {
        self.jobs.len() >= ROUND_JOBS || self.bytes >= ROUND_BYTES
    }

    fn push(&mut self, row: RowId, offset: Offset, copy: Vec<u8>) {
        self.bytes += copy.len();
        self.jobs.push((row, offset));
        self.copies.push(copy);
    }

    /// Writes the copies, and then the references to them, and blocks until each is durable (JOBS-1, JOBS-2). Jobs that
    /// have finished meanwhile are left out.
    fn write(&self, table: &Table, store: &JobStore, now: Timestamp) -> Result<()> {
        let mut by_row: SortedMap<RowId, Vec<(Offset, StoredCopy)>> = SortedMap::new();
        for ((row, offset), copy) in self.jobs.iter().zip(store.append(&self.copies, now)?) {
            by_row.entry(*row).or_default().push((*offset, copy));
        }
        for (row, copies) in by_row {
            table.update(row, |state| {
                let jobs = copies
                    .iter()
                    .filter_map(|(offset, copy)| Some(state.at(row).parked.get(*offset)?.with_copy(*copy)));
                jobs.map(StateUpdate::Parked).collect()
            })?;
        }
        match seeded_bug!("queue_commits_before_copy_is_recorded") {
            true => Ok(()),
            false => table.changelog().sync_to(table.changelog().end()),
        }
    }
}

/// Does one round of copying for `lines`, which belong to `table`. The caller should then commit their offsets.
///
/// # Errors
/// Any error from reading the records or writing the copies. The jobs then stay in their topics.
pub(in crate::queue) fn copy_jobs(table: &Table, registry: &Registry, lines: &[Arc<QueuePartition>]) -> Result<()> {
    let clock = &registry.context().clock;
    let postpone = || lines.iter().for_each(|line| line.jobs.lock().parking.postpone_copy(clock.uptime()));
    let Some(_only_writer) = table.collector.try_lock() else {
        postpone();
        return Ok(());
    };
    let (mut round, mut problem) = (Round::default(), None);
    for line in lines {
        // A record that cannot be read holds back only the later ones of its partition.
        problem = problem.or(line.rows().gather(&mut round).err());
    }
    if !round.jobs.is_empty() {
        let written = table.open_job_store(registry).and_then(|store| round.write(table, store, clock.now()));
        written.inspect_err(|_| postpone())?;
    }
    for line in lines {
        let mut jobs = line.jobs.lock();
        round
            .jobs
            .iter()
            .filter(|(row, _)| *row == line.row)
            .for_each(|(_, offset)| jobs.parking.release_record(*offset));
        match round.jobs.is_empty() {
            true => jobs.parking.postpone_copy(clock.uptime()),
            false => jobs.parking.end_copy(clock.uptime(), round.is_full()),
        }
    }
    problem.map_or(Ok(()), Err)
}

impl Rows<'_> {
    /// Returns the uptime of the next round of copying, or `None` if this partition has nothing to copy.
    pub(crate) fn next_copy(&self) -> Option<Duration> {
        self.jobs.lock().next_copy()
    }

    /// Marks all parked jobs for copying if nothing is left to read, and they hold back finished ones. Returns whether it has
    /// marked any.
    pub(crate) fn hurry_copies(&self) -> bool {
        let mut jobs = self.jobs.lock();
        let end = jobs.state.next();
        let in_window = jobs.state.len() as u64;
        end >= self.partition().log().end() && jobs.parking.hurry_copies(end, in_window)
    }

    /// Adds the records that are worth copying to `round`, until that is full.
    fn gather(&self, round: &mut Round) -> Result<()> {
        self.outcomes().park_long_runs()?;
        self.give_up_deleted()?;
        let room = if round.is_full() { 0 } else { ROUND_JOBS - round.jobs.len() };
        let offsets = Vec::from_iter(self.jobs.lock().parking.to_copy().iter().flatten().take(room));
        let mut loader = Loader::new(self.topic().context(), self.partition());
        let mut gone: SortedMap<_, Vec<Offset>> = SortedMap::new();
        for offset in offsets {
            let mut loaded = loader.read(offset)?;
            if matches!(loaded, Loaded::Pending) {
                let arrival = self.partition().visibility_notify(Visibility::APPENDED);
                arrival.wait_without_spinning(Deadline::after(FETCH_TIMEOUT), || (!loader.is_waiting()).then_some(()));
                loaded = loader.read(offset)?;
            }
            let record = match loaded {
                Loaded::Record(record) => Ok(record),
                Loaded::Pending => break,
                Loaded::Gone(reason) => {
                    self.jobs.lock().state.job(offset).map(|(record, _)| record.clone()).ok_or(reason)
                }
            };
            match record {
                Ok(record) => round.push(self.row, offset, encode_copy(&record.view())?),
                Err(reason) => gone.entry(reason).or_default().push(offset),
            }
            if round.is_full() {
                break;
            }
        }
        gone.into_iter().try_for_each(|(reason, offsets)| self.give_up(&offsets, reason))
    }
}

impl Table {
    /// Returns whether [`collect`](Self::collect) has work now.
    pub(crate) fn needs_collection(&self, clock: &Clock) -> bool {
        let Some(store) = self.job_store() else { return false };
        self.collector.try_lock().is_some_and(|collector| self.is_due(&collector, store, clock.uptime()))
    }

    fn is_due(&self, collector: &Collector, store: &JobStore, now: Duration) -> bool {
        let used = self.read(|state| state.chunks());
        let unused = store.log().end().saturating_sub(used).saturating_sub(collector.unused);
        now >= collector.retry_at && (collector.running.is_some() || unused > used + UNUSED_CHUNKS_SLACK)
    }

    /// Does one round of freeing the space of finished jobs, if that is due.
    ///
    /// Space is freed from the start of the store. If unfinished jobs keep too much of it there, they are first moved to
    /// the end. That copies at most as much as it frees.
    ///
    /// # Errors
    /// Any error from reading, writing or trimming the store. No job is lost.
    pub(in crate::queue) fn collect(&self, now: Duration, wall: Timestamp) -> Result<()> {
        let (Some(store), Some(mut collector)) = (self.job_store(), self.collector.try_lock()) else { return Ok(()) };
        if !self.is_due(&collector, store, now) {
            return Ok(());
        }
        let collected = self.collect_round(&mut collector, store, wall);
        collected.inspect_err(|_| collector.retry_at = now.saturating_add(COLLECT_RETRY))
    }

    /// Deletes the copies of all finished jobs and deleted topics, however few they are. Stops after a round if `is_ended`.
    ///
    /// # Errors
    /// As [`collect`](Self::collect).
    pub(in crate::queue) fn erase_copies(&self, context: &BrokerContext, is_ended: impl Fn() -> bool) -> Result<()> {
        let Some(store) = self.job_store() else { return Ok(()) };
        if store.log().failure().or_else(|| self.changelog().log().failure()).is_some() {
            return Ok(());
        }
        self.plan_erasure(&mut self.collector.lock(), store, context);
        while !is_ended() {
            // Workers may write to the store between two rounds.
            let mut collector = self.collector.lock();
            if collector.running.is_none() {
                break;
            }
            self.collect_round(&mut collector, store, context.clock.now())?;
        }
        Ok(())
    }

    /// Empties the unused copies, or starts a collection that leaves none.
    fn plan_erasure(&self, collector: &mut Collector, store: &JobStore, context: &BrokerContext) {
        let (now, end) = (context.clock.uptime(), store.log().end());
        let stored = end.saturating_sub(store.log().start().max(collector.start));
        let free = context.fs.free_space(&context.dir).unwrap_or(0).saturating_sub(context.min_free);
        let in_use = self.read(|state| {
            let rows = || state.rows_from("").filter(|(_, row)| row.parked.len() > 0);
            let deleted = Vec::from_iter(rows().filter(|(_, row)| context.meta.name_of(row.key.topic).is_none()));
            // While a deleted topic has files, a failed disk may have left it open whether the deletion counts.
            if !context.meta.deleted().is_empty() {
                return None;
            }
            let copies = deleted.iter().flat_map(|(_, row)| row.parked.iter().filter_map(|job| job.copy()));
            let used = state.chunks() - copies.map(|copy| u64::from(copy.chunks)).sum::<u64>();
            if stored <= used || collector.blanked == (end, used) || used > SMALL_CHUNKS && now < collector.erase_at {
                return None;
            }
            collector.deleted = deleted.iter().map(|(id, _)| *id).collect();
            let kept = rows().filter(|(id, _)| !collector.deleted.contains(id)).flat_map(|(_, row)| row.parked.iter());
            let mut first = end;
            let mut chunks = (TINY_CHUNKS..=SMALL_CHUNKS).contains(&used).then(Ranges::default);
            for copy in kept.filter_map(|job| job.copy()) {
                first = first.min(copy.position);
                if let Some(chunks) = &mut chunks {
                    chunks.insert(copy.position..copy.end());
                }
            }
            Some((first, used, chunks))
        });
        let Some((first, used, chunks)) = in_use else { return };
        let blank = |chunks| {
            self.changelog().sync_to(self.changelog().end())?;
            store.blank_unused(&chunks, context.clock.now())
        };
        // Moving the copies reports an error that persists. It is also better if it frees more than it writes.
        let is_blanked = (used + 1..2 * used).contains(&(end - first)) && matches!(chunks.map(blank), Some(Ok(true)));
        // The store may overdraw the disk budget, which would then delete other topics' records or reject sends.
        let moved = used.saturating_mul(CHUNK_BYTES as u64);
        if end - first > used && !is_blanked && moved <= free && context.maintenance.budget().is_below_mark(moved) {
            collector.running = Some((end, Default::default()));
            collector.erase_at = now.saturating_add(LARGE_ERASE_PAUSE);
        } else if collector.running.is_none() && end - first < stored {
            collector.running = Some((first, Default::default()));
        } else if is_blanked {
            collector.blanked = (end, used);
        }
    }

    fn collect_round(&self, collector: &mut Collector, store: &JobStore, wall: Timestamp) -> Result<()> {
        let (cut, from) = collector.running.unwrap_or_else(|| {
            let end = store.log().end();
            let (first, used) = self.read(|state| {
                let copies = state.parked_from(Default::default()).filter_map(|(_, job)| job.copy());
                (copies.map(|copy| copy.position).min().map_or(end, |first| first.min(end)), state.chunks())
            });
            (if end - first <= used + used / 2 { first } else { end }, Default::default())
        });
        let old = self.read(|state| {
            let copies = state.parked_from(from).filter_map(|(row, job)| Some((row, job.offset, job.copy()?.position)));
            let old = copies.filter(|(row, _, position)| *position < cut && !collector.deleted.contains(row));
            Vec::from_iter(old.take(ROUND_JOBS))
        });
        let (mut round, mut next) = (Round::default(), None);
        for (row, offset, position) in old {
            // A copy that is lost is reported when its job is due.
            store.read(position)?.into_iter().for_each(|copy| round.push(row, offset, copy));
            next = Some((row, offset + 1));
            if round.is_full() {
                break;
            }
        }
        // This also makes the acks durable whose copies are about to be deleted.
        round.write(self, store, wall)?;
        collector.running = next.map(|next| (cut, next));
        if next.is_none() {
            // Another node that has taken over the queue may still need the old copies.
            self.changelog().confirm()?;
            store.trim_to(cut)?;
            collector.start = cut;
            collector.unused = store.log().end().saturating_sub(self.read(|state| state.chunks()));
        }
        Ok(())
    }
}
