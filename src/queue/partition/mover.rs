//! Copies the records of parked jobs to the job store.
//!
//! That is done in bounded rounds, so a worker that does one on its way to a job is not held up for long.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::topic::registry::Registry;
use crate::common::config::Visibility;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::platform::time::Deadline;
use crate::queue::partition::loader::{Loaded, Loader};
use crate::queue::partition::state::QueuePartition;
use crate::queue::store::collection::JobCopy;
use crate::queue::store::job_store::{JobStore, encode_copy};
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::state_store::Table;
use crate::queue::store::stored_state::RowId;

/// The most jobs and bytes that one round copies.
const ROUND_JOBS: usize = 16 << 10;
pub(super) const ROUND_BYTES: usize = 4 << 20;
/// How long a round waits for a record from another node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The copies that one round writes.
#[derive(Default)]
pub(super) struct Round {
    jobs: Vec<(RowId, Offset)>,
    copies: Vec<Vec<u8>>,
    bytes: usize,
}

impl Round {
    pub(super) fn copies(&self) -> &[Vec<u8>] {
        &self.copies
    }

    pub(super) fn is_full(&self) -> bool {
        self.jobs.len() >= ROUND_JOBS || self.bytes >= ROUND_BYTES
    }

    pub(super) fn push(&mut self, row: RowId, offset: Offset, copy: Vec<u8>) {
        self.bytes += copy.len();
        self.jobs.push((row, offset));
        self.copies.push(copy);
    }

    /// Writes the copies, and then the references to them, and blocks until each is durable (JOBS-1, JOBS-2). Jobs that
    /// have finished meanwhile are left out. Returns the places of the copies, in their order.
    pub(super) fn write(&self, table: &Table, store: &JobStore, now: Timestamp) -> Result<Vec<JobCopy>> {
        let places = self.jobs.iter().zip(store.append(&self.copies, now)?);
        let written = Vec::from_iter(places.map(|(&(row, job), place)| JobCopy { row, job, place }));
        let mut by_row: SortedMap<RowId, Vec<&JobCopy>> = SortedMap::new();
        for copy in &written {
            by_row.entry(copy.row).or_default().push(copy);
        }
        for (row, copies) in by_row {
            table.update(row, |state| {
                let jobs =
                    copies.iter().filter_map(|copy| Some(state.at(row).parked.get(copy.job)?.with_copy(copy.place)));
                jobs.map(StateUpdate::Parked).collect()
            })?;
        }
        if !seeded_bug!("queue_commits_before_copy_is_recorded") {
            table.changelog().sync_to(table.changelog().end())?;
        }
        Ok(written)
    }
}

/// Does one round of copying for `partitions`, which belong to `table`. The caller should then commit their offsets.
///
/// # Errors
/// Any error from reading the records or writing the copies. The jobs then stay in their topics.
pub(in crate::queue) fn copy_jobs(
    table: &Table,
    registry: &Registry,
    partitions: &[Arc<QueuePartition>],
) -> Result<()> {
    let clock = &registry.context().clock;
    let postpone =
        || partitions.iter().for_each(|partition| partition.jobs.lock().parking.postpone_copy(clock.uptime()));
    let Some(_only_writer) = table.collector.try_lock() else {
        postpone();
        return Ok(());
    };
    let mut round = Round::default();
    let mut problem = None;
    for partition in partitions {
        // A record that cannot be read holds back only the later ones of its partition.
        problem = problem.or(partition.gather(&mut round).err());
    }
    if !round.jobs.is_empty() {
        let written = table.open_job_store(registry).and_then(|store| round.write(table, store, clock.now()));
        written.inspect_err(|_| postpone())?;
    }
    for partition in partitions {
        let mut jobs = partition.jobs.lock();
        round
            .jobs
            .iter()
            .filter(|(row, _)| *row == partition.row)
            .for_each(|(_, offset)| jobs.parking.release_record(*offset));
        match round.jobs.is_empty() {
            true => jobs.parking.postpone_copy(clock.uptime()),
            false => jobs.parking.end_copy(clock.uptime(), round.is_full()),
        }
    }
    problem.map_or(Ok(()), Err)
}

impl QueuePartition {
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
        end >= self.log().end() && jobs.parking.hurry_copies(end, in_window)
    }

    /// Adds the records that are worth copying to `round`, until that is full.
    fn gather(&self, round: &mut Round) -> Result<()> {
        self.park_long_runs()?;
        self.give_up_deleted()?;
        let room = if round.is_full() { 0 } else { ROUND_JOBS - round.jobs.len() };
        let offsets = Vec::from_iter(self.jobs.lock().parking.to_copy().iter().flatten().take(room));
        let mut loader = Loader::new(self.topic().context(), self.source());
        let mut gone: SortedMap<_, Vec<Offset>> = SortedMap::new();
        for offset in offsets {
            let mut loaded = loader.read(offset)?;
            if matches!(loaded, Loaded::Pending) {
                let arrival = self.source().visibility_notify(Visibility::APPENDED);
                arrival.wait_without_spinning(Deadline::after(FETCH_TIMEOUT), || (!loader.is_waiting()).then_some(()));
                loaded = loader.read(offset)?;
            }
            let record = match loaded {
                Loaded::Record(record) => Ok(record),
                Loaded::Pending => break,
                Loaded::Gone(reason) => self.jobs.lock().state.job(offset).map(|(record, _)| record).ok_or(reason),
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
