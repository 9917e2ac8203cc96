//! How the jobs of a partition become ready: they are read into the window in order, or parked and loaded later.
//!
//! The job options of each record are applied once, by the first of two readers to reach it. One fills the window. The
//! other, the scanner, runs ahead to the end of the log, so that a job with a priority can overtake a backlog.

use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicName};
use crate::queue::job_options::JobHeaders;
use crate::queue::partition::dead_letter::removing;
use crate::queue::partition::letter_mark::LetterMark;
use crate::queue::partition::reader::{Reach, Read, Reader, wait_for_arrival, wants_sync};
use crate::queue::partition::records::Records;
use crate::queue::partition::state::{Blocking, Jobs, QueuePartition};
use crate::queue::store::endings::{Ending, JobOutcome};
use crate::queue::store::failure::{Failure, Reason};
use crate::queue::store::job_ids::{Claim, JobIds};
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::parked::{ParkedJob, RetryDelay};
use crate::queue::store::state_record::{Key, StateUpdate};
use crate::queue::store::stored_state::StoredState;

/// Maximum number of records in one read. Their updates fit into one record of the changelog, which a crash keeps or
/// loses as a whole. That also holds if all are refused.
const READ_MAX: usize = 256;
/// The same for a channel, whose records cause no updates.
const CHANNEL_READ_MAX: usize = 1024;
/// The number of offsets that a call which must not block reads at most.
pub(in crate::queue) const READ_WITHOUT_BLOCKING: u64 = 4096;
/// The number of bytes after which a scan pauses to let jobs be delivered. The next take continues it.
const SCAN_BYTES_MAX: usize = 256 << 20;
/// The distance at which the scanner's position is stored although it has found nothing.
const SCAN_CHECKPOINT: u64 = 1 << 16;
/// The number of refused jobs whose dead letters have to be written before more records are read.
const REFUSED_MAX: u64 = 1024;
/// The most IDs of a partition that are collected beyond the scanner.
const PENDING_IDS_MAX: usize = 1 << 20;
/// The delay before records are read again whose options could not be applied yet.
const LIMIT_PAUSE: Duration = Duration::from_millis(200);
/// The delay before a record is read again after an error.
pub(super) const LOAD_RETRY: Duration = Duration::from_secs(1);

impl QueuePartition {
    /// Reads more records from the log, unless another worker has made `wanted` jobs ready in the meantime. Returns
    /// whether the caller should check for ready jobs again.
    pub(in crate::queue) fn read_more(
        &self,
        wanted: usize,
        blocking: Blocking,
        reach: Reach,
        visibility: Visibility,
    ) -> Result<bool> {
        let mut reader = self.reader.lock();
        let (room, ready) = {
            let jobs = self.jobs.lock();
            // Another worker may have filled the window meanwhile. Reading no records would skip the rest of the batch.
            if jobs.state.has_ready(wanted) || jobs.room() == 0 {
                return Ok(true);
            }
            let most = if jobs.rules.is_channel() { CHANNEL_READ_MAX } else { READ_MAX };
            (jobs.room().min(most), jobs.state.ready_len())
        };
        if wants_sync(self.log(), reader.position(), visibility) {
            if blocking == Blocking::Forbidden {
                return Ok(false);
            }
            let log = self.log();
            log.sync_to(log.end())?;
        }
        let before = reader.position();
        // A take of many jobs reads several times before it uses any.
        reader.read_ahead(ready < room);
        let read = reader.read_run(room, reach, visibility);
        for (offsets, reason) in reader.take_skipped() {
            let mut jobs = self.jobs.lock();
            // A parked job reports the loss of its record itself, and has none if it was copied.
            let parked = self.read_row(|row| row.parked.count_in(&offsets));
            let count = jobs.state.undone_in(&offsets).saturating_sub(parked);
            jobs.state.advance_to(offsets.end.min(reader.position()).min(first_offset(&read)));
            drop(jobs);
            self.report_skip(offsets, count, reason);
        }
        let (records, position) = (read?, reader.position());
        let with_headers = Vec::from_iter(records.iter().flat_map(Records::with_headers));
        let mut jobs = self.jobs.lock();
        // Options are stored for good, so those of a transaction must wait for its outcome, also for a share group that
        // reads uncommitted records.
        if !reader.is_read_committed()
            && records.as_ref().is_some_and(Records::are_transactional)
            && with_headers.iter().any(|record| has_options(record).unwrap_or(true))
        {
            reader.set_read_committed(self.topic().context(), true);
            reader.seek(jobs.state.next());
            return Ok(true);
        }
        // At the limit, the jobs that are ready make room.
        let may_refuse = jobs.parking.schedule.ready_len() == 0 && jobs.parking.failed().len() < REFUSED_MAX;
        let applied = self.apply_options(&mut jobs, &with_headers, position, may_refuse);
        if !matches!(applied, Ok(true)) {
            reader.seek(jobs.state.next());
            return applied;
        }
        if let Some(records) = &records {
            self.admit(&mut jobs, records, &with_headers);
        }
        jobs.state.advance_to(position);
        drop((jobs, reader));
        if !with_headers.is_empty() {
            self.report_size();
        }
        Ok(position > before)
    }

    /// Reads the next records before `end` into the window, and waits for another node if necessary. Returns `false` if there are
    /// none, or the window is full.
    ///
    /// # Errors
    /// Any error from reading the log.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(super) fn read_before(&self, end: Offset, reach: Reach) -> Result<bool> {
        let jobs = self.jobs.lock();
        let next = jobs.state.next();
        if next >= end || jobs.room() == 0 {
            return Ok(false);
        }
        drop(jobs);
        // Takes need the reader too, so this holds its lock only to check it.
        let mut first_position = None;
        let has_arrived = || self.reader.lock().poll_arrival(end, &mut first_position);
        Ok(self.read_more(usize::MAX, Blocking::Allowed, reach, Visibility::Durable)?
            || wait_for_arrival(self.source(), has_arrived)?
            || self.jobs.lock().state.next() > next)
    }

    /// Raises an alert if the queue's state for the topic is close to its limit.
    fn report_size(&self) {
        let context = self.topic().context();
        let topic = self.topic().name();
        if let Some(entries) = self.table.take_size_warning(self.row, context.queue_state_limit) {
            let problem = format!(
                "it has {entries} waiting jobs and job IDs for {topic}, and refuses new ones at {}; purge some, shorten \
                 `unique_for`, or raise `queue_state_limit`",
                context.queue_state_limit
            );
            context.alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
    }

    /// Adds the records that are not parked to the window, and fails those with invalid options.
    fn admit(&self, jobs: &mut Jobs, records: &Records, with_headers: &[JobRecord]) {
        let last = records.offset(records.len() - 1);
        let parked = self.read_row(|row| {
            let parked = row.parked.iter_from(records.offset(0)).map(|job| job.offset);
            Vec::from_iter(parked.take_while(|offset| *offset <= last))
        });
        let now = self.clock.uptime();
        let timers = jobs.state.timer_count();
        jobs.read_bytes += jobs.state.admit(records, &parked, now, self.clock.now()) as u64;
        for record in with_headers {
            if jobs.state.is_in_order(record.offset()) {
                jobs.fail_if_invalid(record);
            }
        }
        // Some jobs were waiting for a retry when the queue was last open.
        jobs.parking.has_stragglers |= jobs.state.timer_count() > timers;
        self.park_stragglers(jobs, now);
    }

    /// Returns the number of durable records whose options have not been applied. A channel has none.
    pub(crate) fn unscanned(&self) -> u64 {
        let jobs = self.jobs.lock();
        if jobs.rules.is_channel() { 0 } else { self.log().durable_end().saturating_sub(jobs.scanned) }
    }

    /// Applies the options of the durable records beyond the window. It pauses after an error, which the window's
    /// reader reports when it gets there.
    pub(crate) fn scan(&self, blocking: Blocking) {
        if self.unscanned() > 0 {
            self.move_scanner(blocking);
        }
    }

    /// Does a [`scan`](Self::scan) even for a channel, which then knows the records that are hidden by a transaction.
    fn move_scanner(&self, blocking: Blocking) {
        let end = self.log().durable_end();
        let (scanner, most) = match blocking {
            Blocking::Allowed => (Some(self.scanner.lock()), u64::MAX),
            Blocking::Forbidden => (self.scanner.try_lock(), READ_WITHOUT_BLOCKING),
        };
        let Some(mut scanner) = scanner else { return };
        let (reader, paused_until) = &mut *scanner;
        if self.clock.uptime() < *paused_until {
            return;
        }
        let mut scanned = self.jobs.lock().scanned;
        let bytes_before = reader.bytes_read();
        let end = end.min(scanned.saturating_add(most));
        while scanned < end && reader.bytes_read().wrapping_sub(bytes_before) < SCAN_BYTES_MAX {
            reader.seek(scanned);
            let applied = reader.read_with(READ_MAX, Reach::Headers).and_then(|Read { records, position }| {
                let mut jobs = self.jobs.lock();
                self.apply_options(&mut jobs, &records, position, false)
                    .map(|is_applied| (jobs.scanned, jobs.parking.paused_until().filter(|_| !is_applied)))
            });
            reader.take_skipped();
            match applied {
                Ok((next, _)) if next > scanned => scanned = next,
                Ok((_, pause)) => {
                    *paused_until = pause.unwrap_or_default();
                    break;
                }
                Err(_) => {
                    *paused_until = self.clock.uptime().saturating_add(LOAD_RETRY);
                    break;
                }
            }
        }
        drop(scanner);
        self.report_size();
    }

    /// Repeats a [`scan`](Self::scan) until it has passed the records that are durable now, or cannot go on.
    pub(crate) fn scan_to_end(&self, blocking: Blocking) {
        let end = self.log().durable_end();
        loop {
            let before = self.jobs.lock().scanned;
            self.scan(blocking);
            let after = self.jobs.lock().scanned;
            if after >= end || after == before {
                return;
            }
        }
    }

    /// Does a [`scan_to_end`](Self::scan_to_end) that does not wait for another node.
    pub(crate) fn scan_without_waiting(&self) {
        self.scan_to_end(if self.log().remote().is_some() { Blocking::Forbidden } else { Blocking::Allowed });
    }

    /// Applies the options of all records that were sent before the call, as far as that is possible. Returns the offset
    /// after them.
    ///
    /// # Errors
    /// Any error from fsyncing the log, or from waiting for another node.
    pub(in crate::queue) fn catch_up(&self) -> Result<Offset> {
        let log = self.log();
        let end = log.offset_of(Start::Latest, Visibility::APPENDED)?;
        log.sync_to(end)?;
        // After a failure, only the outcomes of those values are unknown.
        let _ = self.store_pending_acks();
        self.scanner.lock().1 = Duration::ZERO;
        loop {
            let before = self.jobs.lock().scanned;
            self.move_scanner(Blocking::Allowed);
            let is_stuck = before < end && self.jobs.lock().scanned == before;
            if before >= end || (is_stuck && !self.wait_for_scanner(end)?) {
                return Ok(end);
            }
        }
    }

    /// Returns the IDs of the records before `end` that [`catch_up`](Self::catch_up) has had to leave, except for known
    /// duplicates. Those of transactions count, because they may be committed.
    ///
    /// # Errors
    /// Any error from reading the log. [`Error::InvalidConfig`] if there are too many.
    pub(in crate::queue) fn pending_ids(&self, end: Offset) -> Result<JobIds> {
        let mut ids = JobIds::default();
        let scanned = self.jobs.lock().scanned;
        if scanned >= end {
            return Ok(ids);
        }
        let context = self.topic().context();
        let name = self.name();
        let mut reader = Reader::new(context, Arc::clone(self.source()), scanned).uncounted();
        reader.set_read_committed(context, false);
        while reader.position() < end {
            let before = reader.position();
            let Read { records, position } = reader.read(READ_MAX)?;
            for claim in records.iter().filter_map(|record| self.claim_of(record)) {
                if !self.table.read(|state| state.is_duplicate_of_other(self.row, &claim)) {
                    ids.insert(name.partition, claim);
                }
            }
            if ids.len() > PENDING_IDS_MAX {
                let limit = format!("end the open transactions of {name}, or raise `queue_state_limit`");
                return Err(Error::InvalidConfig { setting: "unread job IDs", value: ids.len().to_string(), limit });
            }
            if position == before && !reader.wait_for_remote(end)? {
                break;
            }
        }
        Ok(ids)
    }

    /// Waits until another node has sent the scanner's next batch. Returns `false` if there is nothing to wait for.
    ///
    /// Takes and acks scan too, so this holds the scanner's lock only to check it. One of them can therefore read the batch
    /// first, which shows in the scanner's position, or as a pause.
    fn wait_for_scanner(&self, end: Offset) -> Result<bool> {
        let mut first_position = None;
        wait_for_arrival(self.source(), || {
            let (reader, paused_until) = &*self.scanner.lock();
            if self.clock.uptime() < *paused_until {
                Some(false)
            } else {
                reader.poll_arrival(end, &mut first_position)
            }
        })
    }

    /// Ends the dead jobs that a redrive has sent again as some of the `records` before `end`, unless it has done so itself.
    fn end_dead_jobs<'r>(
        &self,
        jobs: &mut Jobs,
        records: impl Iterator<Item = &'r JobRecord>,
        end: Offset,
    ) -> Result<()> {
        let mut letters = Vec::new();
        for LetterMark { place, position_hash } in records.filter_map(|record| LetterMark::of(&record.view())) {
            let key = Key { queue: self.queue.clone(), topic: place.topic, partition: place.partition };
            let job = self.table.read(|state| state.row(&key)?.dead.get(place.offset));
            if job.is_some_and(|job| job.hashes[0] == position_hash) {
                letters.push((self.table.row(&key), place.offset));
            }
        }
        if !letters.is_empty() {
            self.sync_records(end)?;
            let end = self.table.update_rows(|state| removing(state, &letters))?;
            // As for an ID, the committed offset must not pass these records until that is durable.
            jobs.progress.hold_for_ids(jobs.scanned, end, self.clock.uptime());
        }
        Ok(())
    }

    /// Drops the duplicates among `records`, and parks those that wait or have a priority. The records are the next ones
    /// of the log, and end before `position`. Returns `false` if that has to wait for room in the state, or for a worker.
    /// If the caller `may_refuse` them, jobs without room are failed instead.
    ///
    /// # Errors
    /// Any error from appending to the state topic.
    /// [`Error::InvalidConfig`] if a job has to be refused, and cannot become a dead letter.
    fn apply_options(
        &self,
        jobs: &mut Jobs,
        records: &[JobRecord],
        position: Offset,
        may_refuse: bool,
    ) -> Result<bool> {
        if position <= jobs.scanned || jobs.is_closed {
            return Ok(!jobs.is_closed);
        }
        let new = records[records.partition_point(|record| record.offset() < jobs.scanned)..].iter();
        let new = new.filter(|record| record.may_have_headers());
        self.end_dead_jobs(jobs, new.clone(), position)?;
        let options = new.filter_map(|record| Some((record, JobHeaders::parse(&record.view()).ok()?)));
        // A channel only skips the records that are meant for another queue.
        let is_channel = jobs.rules.is_channel();
        let options = options.map(|(record, options)| match options.queue {
            _ if !is_channel => (record, options),
            queue => {
                let queue = queue.filter(|queue| *queue != self.queue.as_bytes());
                (record, JobHeaders { queue, ..JobHeaders::default() })
            }
        });
        let options = options
            .filter(|(record, options)| *options != JobHeaders::default() && !jobs.state.is_done(record.offset()));
        let options = Vec::from_iter(options);
        if self.awaits_rival(&options) {
            jobs.parking.pause_loading(self.clock.uptime().saturating_add(LIMIT_PAUSE));
            return Ok(false);
        }
        let is_checkpoint = !is_channel
            && position / SCAN_CHECKPOINT > jobs.scanned / SCAN_CHECKPOINT
            && position > jobs.state.next() + SCAN_CHECKPOINT;
        let wall = self.clock.now();
        if !options.is_empty() || is_checkpoint {
            self.sync_records(position)?;
            let as_duplicate = self.ending(JobOutcome::Duplicate);
            let can_refuse = may_refuse && jobs.rules.dead_letters().is_some();
            let (end, updates) = self.table.update(self.row, |state| {
                let updates = self.updates_for_options(state, &options, position, wall, as_duplicate);
                let refuses = updates.iter().any(|update| matches!(update, StateUpdate::Failed(..)));
                if refuses && !can_refuse { Vec::new() } else { updates }
            })?;
            if updates.is_empty() && !seeded_bug!("queue_forgets_scanned_offset") {
                // The IDs that had expired when these records were sent can make room.
                let sent = options.iter().map(|(record, _)| record.timestamp()).min().unwrap_or(jobs.scanned_at);
                jobs.scanned_at = jobs.scanned_at.max(sent.min(wall));
                if may_refuse {
                    return Err(state_limit_error(jobs.state_limit, self.topic().name()));
                }
                jobs.parking.pause_loading(self.clock.uptime().saturating_add(LIMIT_PAUSE));
                return Ok(false);
            }
            if let Some((first, _)) = options.iter().find(|(_, options)| options.id.is_some()) {
                jobs.progress.hold_for_ids(first.offset(), end, self.clock.uptime());
            }
            let now = self.clock.uptime();
            for update in updates {
                match update {
                    StateUpdate::Parked(job) => jobs.parking.add(&job, true, job.wait.left(wall), now),
                    StateUpdate::Failed(offset, _) => {
                        self.scheduled(jobs, &[offset]).iter().for_each(|job| jobs.parking.remove(job));
                        jobs.parking.add_failed(offset, true);
                        self.death_alerts.note_death(Reason::StateLimit);
                    }
                    StateUpdate::Ended(duplicate, _) => {
                        jobs.state.mark_done(duplicate.start);
                        self.duplicates.add(1);
                    }
                    _ => {}
                }
            }
        }
        jobs.scanned = position;
        if position >= self.log().end() {
            jobs.scanned_at = wall;
        }
        Ok(true)
    }

    /// Returns whether one of these jobs is a duplicate only if the worker of a reserved job comes back (RESUME-1).
    fn awaits_rival(&self, options: &[(&JobRecord, JobHeaders<'_>)]) -> bool {
        let mut claims =
            options.iter().filter_map(|(record, options)| options.claim(self.topic().id(), &record.view()));
        !options.is_empty()
            && self
                .table
                .read(|state| claims.any(|claim| state.has_reserved_rival(self.row, &claim, self.clock.uptime())))
    }

    /// Returns the updates that apply the `options` of records before `position`, at the time `now`.
    fn updates_for_options(
        &self,
        state: &StoredState,
        options: &[(&JobRecord, JobHeaders<'_>)],
        position: Offset,
        now: Timestamp,
        as_duplicate: Ending,
    ) -> Vec<StateUpdate> {
        let row = state.at(self.row);
        let mut updates = Vec::new();
        let mut claimed = Vec::<Claim>::new();
        let limit = self.topic().context().queue_state_limit;
        let mut room = limit.saturating_sub(state.entries_in_topic(self.row));
        for (record, options) in options {
            let offset = record.offset();
            let sent = record.timestamp().min(now);
            // A job can be parked already if the queue has been reset.
            let is_parked = row.parked.get(offset).is_some();
            let claim = options.claim(row.key.topic, &record.view());
            let is_duplicate = match options.queue {
                Some(queue) => queue != self.queue.as_bytes(),
                None => claim.is_some_and(|claim| {
                    state.is_duplicate(&row.key, &claim) || claimed.iter().any(|other| other.excludes(&claim))
                }),
            };
            if is_duplicate {
                updates.extend((!is_parked).then(|| StateUpdate::Ended(offset..offset + 1, as_duplicate)));
                continue;
            }
            let due = options.due.map_or(sent, |due| due.max(sent));
            let needs = usize::from(claim.is_some()) + usize::from(due > now && !is_parked);
            let is_refused = needs > room && !is_parked;
            // A job that is due can do without an entry if there is no room for it. It then runs in the order of the log.
            let leaves_order = due > now || ((options.priority != 0 || due > sent) && room > needs);
            if is_refused || (leaves_order && !is_parked) {
                let wait =
                    if options.due.is_some() { RetryDelay::until(due) } else { RetryDelay::new(due, Duration::ZERO) };
                let mut job = ParkedJob::new(offset, options.priority, wait);
                job.deliveries = row.saved.attempts(offset).map_or(0, |attempts| attempts.deliveries);
                updates.push(StateUpdate::Parked(job));
                room = room.saturating_sub(1);
            }
            if is_refused {
                let error = format!("the queue had {limit} waiting jobs and job IDs, which is its `queue_state_limit`");
                updates.push(StateUpdate::Failed(
                    offset,
                    Failure::new(Some(Reason::StateLimit), Some(&error), usize::MAX),
                ));
            } else if let Some(claim) = claim {
                claimed.push(claim);
                room = room.saturating_sub(1);
            }
        }
        updates.extend(claimed.into_iter().map(StateUpdate::Named));
        if !seeded_bug!("queue_forgets_scanned_offset") {
            updates.push(StateUpdate::Scanned(position));
        }
        updates
    }
}

/// Returns the error for a job that would take a queue's state for `topic` beyond `limit`.
pub(in crate::queue) fn state_limit_error(limit: usize, topic: &TopicName) -> Error {
    let cause = format!("the queue has that many waiting jobs and job IDs for {topic}; purge some, or raise the limit");
    Error::InvalidConfig { setting: "queue_state_limit", value: limit.to_string(), limit: cause }
}

/// Returns whether `record` has job options, or the reason why they are invalid.
#[inline]
fn has_options(record: &JobRecord) -> Result<bool, String> {
    Ok(record.may_have_headers() && JobHeaders::parse(&record.view())? != JobHeaders::default())
}

/// Returns the offset of the first record that a read has returned, or the maximum if it has none.
fn first_offset(read: &Result<Option<Records>>) -> Offset {
    if let Ok(Some(records)) = read { records.offset(0) } else { Offset::MAX }
}
