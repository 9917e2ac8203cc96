//! How the jobs of a partition become ready: they are read into the window in order, or parked and loaded later.
//!
//! The job options of each record are applied once, by the first of two readers to reach it. One fills the window. The
//! other, the scanner, runs ahead to the end of the log, so that a job with a priority can overtake a backlog.

use std::time::Duration;

use crate::alert::Alert;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::commit::IDS_SYNC_DELAY;
use crate::queue::partition::reader::Read;
use crate::queue::partition::state::{Blocking, Jobs, QueuePartition};
use crate::queue::partition::state_machine::Reason;
use crate::queue::store::job_ids::JobId;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::StateUpdate;
use crate::queue::store::stored_state::StoredState;

/// Maximum number of records in one read. Their updates fit into one record of the changelog, which a crash keeps or
/// loses as a whole.
const READ_MAX: usize = 256;
/// The number of offsets that a call which must not block reads at most.
pub(in crate::queue) const READ_WITHOUT_BLOCKING: u64 = 4096;
/// The number of bytes after which a scan pauses to let jobs be delivered. The next take continues it.
const SCAN_BYTES_MAX: usize = 256 << 20;
/// The distance at which the scanner's position is stored although it has found nothing.
const SCAN_CHECKPOINT: u64 = 1 << 16;
/// The delay before a record is read again after an error.
pub(super) const LOAD_RETRY: Duration = Duration::from_secs(1);

part! {
    /// Reads a partition's log into the window, and applies the options of its records.
    Intake, intake
}

impl Intake<'_> {
    /// Reads more records from the log, unless another worker has made `wanted` jobs ready in the meantime. Returns
    /// whether the caller should check for ready jobs again.
    pub(in crate::queue) fn read_more(&self, wanted: usize, blocking: Blocking) -> Result<bool> {
        let mut reader = self.reader.lock();
        let room = {
            let jobs = self.jobs.lock();
            // Another worker may have filled the window meanwhile. Reading no records would skip the rest of the batch.
            if jobs.state.has_ready(wanted) || jobs.room() == 0 {
                return Ok(true);
            }
            jobs.room()
        };
        if reader.wants_sync() {
            if blocking == Blocking::Forbidden {
                return Ok(false);
            }
            let log = self.partition().log();
            log.sync_to(log.end())?;
        }
        let before = reader.position();
        let read = reader.read(room.min(READ_MAX));
        for (offsets, reason) in reader.take_skipped() {
            let mut jobs = self.jobs.lock();
            // A parked job reports the loss of its record itself, and has none if it was copied.
            let parked = self.read_row(|row| row.parked.count_in(&offsets));
            let count = jobs.state.undone_in(&offsets).saturating_sub(parked);
            jobs.state.advance_to(offsets.end.min(reader.position()).min(first_offset(&read)));
            drop(jobs);
            self.report_skip(offsets, count, reason);
        }
        let Read { records, position } = read?;
        let mut jobs = self.jobs.lock();
        // Options are stored for good, so those of a transaction must wait for its outcome, also for a share group that
        // reads uncommitted records.
        let has_options = |record: &JobRecord| JobHeaders::parse(&record.view()) != Ok(JobHeaders::default());
        if !reader.is_read_committed()
            && records.first().is_some_and(JobRecord::is_transactional)
            && records.iter().any(has_options)
        {
            reader.set_read_committed(self.topic().context(), true);
            reader.seek(jobs.state.next());
            return Ok(true);
        }
        let applied = self.apply_options(&mut jobs, &records, position);
        if !matches!(applied, Ok(true)) {
            reader.seek(jobs.state.next());
            return applied;
        }
        let invalid = self.admit(&mut jobs, records);
        jobs.state.advance_to(position);
        drop((jobs, reader));
        if let Some(problem) = invalid {
            self.topic().context().alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
        Ok(position > before)
    }

    /// Adds the records that are not parked to the window. Returns the text of an alert if a record has invalid options
    /// and cannot become a dead letter.
    fn admit(&self, jobs: &mut Jobs, mut records: Vec<JobRecord>) -> Option<String> {
        self.read_row(|row| {
            if row.parked.len() > 0 {
                records.retain(|record| row.parked.get(record.offset()).is_none());
            }
        });
        let (now, wall, mut alert) = (self.clock.uptime(), self.clock.now(), None);
        let timers = jobs.state.timer_count();
        for record in records {
            let (offset, invalid) = (record.offset(), JobHeaders::parse(&record.view()).err());
            jobs.state.admit(offset, record, now, wall);
            let Some(invalid) = invalid.filter(|_| jobs.state.is_in_order(offset)) else { continue };
            if jobs.rules.dead_letters().is_some() {
                jobs.state.mark_failed(offset, Reason::InvalidHeader);
                jobs.state.set_error(offset, Some(&invalid));
            } else {
                let partition = self.partition().name();
                alert = Some(format!("the job at offset {offset} of {partition} runs without its options: {invalid}"));
            }
        }
        // Some jobs were waiting for a retry when the queue was last open.
        jobs.parking.has_stragglers |= jobs.state.timer_count() > timers;
        self.outcomes().park_stragglers(jobs, now);
        alert
    }

    /// Returns the number of durable records whose options have not been applied.
    pub(crate) fn unscanned(&self) -> u64 {
        self.partition().log().durable_end().saturating_sub(self.jobs.lock().scanned)
    }

    /// Applies the options of the durable records beyond the window. It pauses after an error, which the window's
    /// reader reports when it gets there.
    pub(crate) fn scan(&self, blocking: Blocking) {
        let end = self.partition().log().durable_end();
        if self.jobs.lock().scanned >= end {
            return;
        }
        let (scanner, most) = match blocking {
            Blocking::Allowed => (Some(self.scanner.lock()), u64::MAX),
            Blocking::Forbidden => (self.scanner.try_lock(), READ_WITHOUT_BLOCKING),
        };
        let Some(mut scanner) = scanner else { return };
        let (reader, paused_until) = &mut *scanner;
        if self.clock.uptime() < *paused_until {
            return;
        }
        let (mut scanned, bytes_before) = (self.jobs.lock().scanned, reader.bytes_read());
        let end = end.min(scanned.saturating_add(most));
        while scanned < end && reader.bytes_read().wrapping_sub(bytes_before) < SCAN_BYTES_MAX {
            reader.seek(scanned);
            let applied = reader.read(READ_MAX).and_then(|Read { records, position }| {
                let mut jobs = self.jobs.lock();
                self.apply_options(&mut jobs, &records, position).map(|_| jobs.scanned)
            });
            reader.take_skipped();
            match applied {
                Ok(next) if next > scanned => scanned = next,
                Ok(_) => return,
                Err(_) => return *paused_until = self.clock.uptime().saturating_add(LOAD_RETRY),
            }
        }
    }

    /// Drops the duplicates among `records`, and parks those that wait or have a priority. The records are the next ones
    /// of the log, and end before `position`. Returns `false` if that has to wait until this node knows the others' releases.
    ///
    /// # Errors
    /// Any error from appending to the state topic. [`Error::Unsupported`] while a node is too old to obey the options.
    fn apply_options(&self, jobs: &mut Jobs, records: &[JobRecord], position: Offset) -> Result<bool> {
        if position <= jobs.scanned || jobs.is_closed {
            return Ok(!jobs.is_closed);
        }
        let new = records.iter().filter(|record| record.offset() >= jobs.scanned);
        let options = new.filter_map(|record| Some((record, JobHeaders::parse(&record.view()).ok()?)));
        let options = options
            .filter(|(record, options)| *options != JobHeaders::default() && !jobs.state.is_done(record.offset()));
        let options = Vec::from_iter(options);
        let is_checkpoint = position / SCAN_CHECKPOINT > jobs.scanned / SCAN_CHECKPOINT
            && position > jobs.state.next() + SCAN_CHECKPOINT
            && self.may_park();
        let wall = self.clock.now();
        if !options.is_empty() || is_checkpoint {
            if !self.nodes_obey_options()? {
                jobs.parking.pause_loading(self.clock.uptime());
                return Ok(false);
            }
            let (end, updates) = self.table.update(self.row, |state| self.decide(state, &options, position, wall))?;
            if let Some((first, _)) = options.iter().find(|(_, options)| options.id.is_some()) {
                if jobs.unsynced_ids.is_empty() {
                    jobs.ids_sync_at = self.clock.uptime().saturating_add(IDS_SYNC_DELAY);
                }
                jobs.unsynced_ids.push_back((first.offset(), end));
            }
            let now = self.clock.uptime();
            for update in updates {
                match update {
                    StateUpdate::Parked(job) => jobs.parking.add(&job, true, job.wait.left(wall), now),
                    StateUpdate::Done(duplicate) => {
                        jobs.state.mark_done(duplicate.start);
                        self.duplicates.add(1);
                    }
                    _ => {}
                }
            }
        }
        jobs.scanned = position;
        if position >= self.partition().log().end() {
            jobs.scanned_at = wall;
        }
        Ok(true)
    }

    /// Returns the updates that apply the `options` of records before `position`, at the time `now`.
    fn decide(
        &self,
        state: &StoredState,
        options: &[(&JobRecord, JobHeaders<'_>)],
        position: Offset,
        now: Timestamp,
    ) -> Vec<StateUpdate> {
        let (row, mut updates, mut claimed) = (state.at(self.row), Vec::new(), Vec::<JobId>::new());
        for (record, JobHeaders { due, priority, id }) in options {
            let offset = record.offset();
            if let Some((id, until)) = id {
                let id = JobId::new(row.key.topic, id, record.timestamp(), *until);
                if state.ids(self.row).is_duplicate(&id) || claimed.iter().any(|other| other.conflicts_with(&id)) {
                    if row.parked.get(offset).is_none() {
                        updates.push(StateUpdate::Done(offset..offset + 1));
                    }
                    continue;
                }
                claimed.push(id);
            }
            // A job can be parked already if the queue has been reset.
            if (*priority != 0 || due.is_some_and(|due| due > now)) && row.parked.get(offset).is_none() {
                let wait = due.map_or(RetryDelay::new(record.timestamp(), Duration::ZERO), RetryDelay::until);
                let mut job = ParkedJob::new(offset, *priority, wait);
                job.deliveries = row.saved.attempts(offset).map_or(0, |attempts| attempts.deliveries);
                updates.push(StateUpdate::Parked(job));
            }
        }
        updates.extend(claimed.into_iter().map(StateUpdate::Claimed));
        if !seeded_bug!("queue_forgets_scanned_offset") {
            updates.push(StateUpdate::Scanned(position));
        }
        updates
    }

    /// Returns whether all nodes are known to obey job options, and fails if one is known not to.
    fn nodes_obey_options(&self) -> Result<bool> {
        let can_park = self.all_nodes_can_park();
        if can_park != Some(false) {
            return Ok(can_park.is_some());
        }
        let what = format!(
            "{} has a job with a due time, priority or ID, but a node of the cluster is too old to obey it; \
             the partition's jobs wait until every node is upgraded",
            self.partition().name()
        );
        Err(Error::Unsupported { what })
    }
}

/// Returns the offset of the first record that a read has returned, or the maximum if it has none.
fn first_offset(read: &Result<Read>) -> Offset {
    read.as_ref().ok().and_then(|read| read.records.first()).map_or(Offset::MAX, JobRecord::offset)
}
