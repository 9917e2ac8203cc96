//! Delivers the jobs of a partition to the members of a share group (KIP-932).
//!
//! A member *acquires* jobs, usually whole record batches, and later acknowledges ranges of offsets. Kafka calls the
//! visibility timeout the *acquisition lock*. A job that fails is *archived*, which means dropped, unless in-process
//! workers have given the queue a dead-letter topic.

use std::time::Duration;

use crate::clients::queue::job_record::JobRecord;
use crate::clients::queue::partition::{Blocking, QueuePartition, Rules, Taken};
use crate::clients::queue::reader::DELETED;
use crate::clients::queue::state_machine::{Holder, Reason, State};
use crate::common::error::Result;
use crate::common::types::Offset;

/// The alert reason for jobs that are archived.
const EXHAUSTED: &str = "they reached the share group's delivery limit, and the queue has no dead-letter topic";

/// What one fetch may still acquire.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Budget {
    pub(crate) records: usize,
    /// The size of the stored batches.
    pub(crate) bytes: usize,
    /// Whether `records` is exact. Otherwise the last batch is acquired to its end.
    pub(crate) is_exact: bool,
    /// Whether nothing is acquired yet. The first batch may exceed `bytes`, or a large one would block the partition.
    pub(crate) is_untouched: bool,
}

/// A member's verdict on a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Verdict {
    Accept,
    /// Makes the job available again at once.
    Release,
    Reject,
    /// Restarts the acquisition lock.
    Renew,
}

/// One verdict for the jobs from `first` to `last`, inclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Acknowledgement {
    pub(crate) first: Offset,
    pub(crate) last: Offset,
    pub(crate) verdict: Verdict,
}

/// The result of applying a member's acknowledgements to a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Acknowledged {
    /// All were applied, and are durable once the queue's state topic is fsynced up to `end`.
    Applied { end: Offset, accepted: u64, archived: u64 },
    /// None was applied, because the member does not hold the job at this offset.
    NotHeld(Offset),
    /// None was applied, because this offset is after all jobs that were delivered.
    NeverDelivered(Offset),
}

impl QueuePartition {
    /// Delivers ready jobs to `holder` for the time `lock`, oldest first, and subtracts them from `budget`.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub(crate) fn acquire(&self, holder: Holder, budget: &mut Budget, lock: Duration) -> Result<Vec<Taken>> {
        self.topic().check_open()?;
        let problem = self.load(budget).err();
        let (mut jobs, now) = self.lock_and_tick();
        let mut left = *budget;
        let count = select(&jobs.state, &mut left);
        let taken = self.deliver(&mut jobs.state, count, now.saturating_add(lock), problem)?;
        taken.iter().for_each(|job| jobs.state.set_holder(job.record.offset(), holder));
        *budget = left;
        Ok(taken)
    }

    /// Reads from the log until the ready jobs can fill `budget`.
    fn load(&self, budget: &Budget) -> Result<()> {
        let bytes_before = self.reader.lock().bytes_read();
        loop {
            self.skip_deleted()?;
            let (bytes, is_inside_batch) = {
                let reader = self.reader.lock();
                (reader.bytes_read().wrapping_sub(bytes_before), reader.is_inside_batch())
            };
            let (room, ready) = {
                let (jobs, _) = self.lock_and_tick();
                (jobs.room(), jobs.state.ready_len())
            };
            let wanted = if is_inside_batch && !budget.is_exact { usize::MAX } else { budget.records };
            let has_enough_bytes = bytes > budget.bytes && ready > 0 && !is_inside_batch;
            if room == 0 || ready >= wanted || has_enough_bytes || !self.read_more(wanted, Blocking::Allowed)? {
                return Ok(());
            }
        }
    }

    /// Drops the ready jobs that are before the log start, as Kafka does. Workers get them, because they are loaded.
    fn skip_deleted(&self) -> Result<()> {
        let start = self.partition().log().start();
        let (mut jobs, _) = self.lock_and_tick();
        if matches!(jobs.rules, Rules::Workers { .. }) {
            return Ok(());
        }
        let ready = jobs.state.ready(usize::MAX).map(|(offset, _)| offset);
        let deleted: Vec<Offset> = ready.take_while(|offset| *offset < start).collect();
        let Some(first) = deleted.first() else { return Ok(()) };
        self.finish(&mut jobs, deleted.iter().copied())?;
        drop(jobs);
        self.report_skip(*first..start, deleted.len() as u64, DELETED);
        Ok(())
    }

    /// Applies all of `acknowledgements` or none. Offsets before the oldest unfinished job are ignored. A renewed lock
    /// lasts for `lock`. Jobs may fail here, so call `OpenQueue::remove_failed` afterwards.
    ///
    /// # Errors
    /// Any error from appending to the queue's state topic. Nothing is applied then.
    pub(crate) fn acknowledge(
        &self,
        holder: Holder,
        acknowledgements: &[Acknowledgement],
        lock: Duration,
    ) -> Result<Acknowledged> {
        let (mut jobs, now) = self.lock_and_tick();
        let (start, delivered_end) = (jobs.state.first_unfinished(), jobs.state.delivered_end());
        let mut verdicts: Vec<(Offset, Verdict)> = Vec::new();
        for &Acknowledgement { first, last, verdict } in acknowledgements {
            if start < delivered_end && last >= delivered_end {
                return Ok(Acknowledged::NeverDelivered(last));
            }
            // The loop ends at the first offset that is not a job, however wide the range is.
            for offset in first.max(start)..=last {
                let is_repeated = verdicts.last().is_some_and(|(previous, _)| *previous >= offset);
                if is_repeated || jobs.state.holder(offset) != Some(holder) {
                    return Ok(Acknowledged::NotHeld(offset));
                }
                verdicts.push((offset, verdict));
            }
        }
        let archives = jobs.rules.dead_letters().is_none();
        let is_final = |verdict| verdict == Verdict::Accept || (verdict == Verdict::Reject && archives);
        let finished = verdicts.iter().filter(|(_, verdict)| is_final(*verdict)).map(|(offset, _)| *offset);
        let end = self.finish(&mut jobs, finished)?;
        // An ignored offset may come from a resent request, whose first copy is applied but not yet durable.
        let has_ignored = acknowledgements.iter().any(|it| it.first < start);
        let end = if has_ignored { self.table.changelog().end() } else { end };
        let (mut accepted, mut archived) = (0, 0);
        for (offset, verdict) in verdicts {
            match verdict {
                Verdict::Accept => accepted += 1,
                Verdict::Reject if archives => archived += 1,
                Verdict::Reject => jobs.state.mark_failed(offset, Reason::Rejected),
                Verdict::Release => jobs.state.release(offset, Reason::Retried),
                Verdict::Renew => jobs.state.extend(offset, now.saturating_add(lock)),
            }
        }
        Ok(Acknowledged::Applied { end, accepted, archived })
    }

    /// Releases all jobs that `holder` has. Jobs may fail here, so call `OpenQueue::remove_failed` afterwards.
    pub(crate) fn release_all(&self, holder: Holder) {
        let (mut jobs, _) = self.lock_and_tick();
        let held: Vec<_> = jobs.state.acquired().filter(|(_, theirs)| *theirs == holder).collect();
        held.into_iter().for_each(|(offset, _)| jobs.state.release(offset, Reason::Dropped));
    }

    /// Returns whether a share group member holds a job, or a failed job has yet to be removed.
    pub(crate) fn has_pending_jobs(&self) -> bool {
        let (jobs, _) = self.lock_and_tick();
        jobs.state.acquired().next().is_some() || jobs.state.failed().next().is_some()
    }

    /// Drops the failed jobs and raises an alert for them, unless there is a dead-letter topic. Returns the offset up to
    /// which to fsync the queue's state topic, and the number of jobs.
    ///
    /// # Errors
    /// Any error from appending to the state topic. The jobs stay failed then.
    pub(crate) fn archive_failed(&self) -> Result<(Offset, u64)> {
        let (mut jobs, _) = self.lock_and_tick();
        if jobs.rules.dead_letters().is_some() {
            return Ok((0, 0));
        }
        let failed: Vec<Offset> = jobs.state.failed().collect();
        let Some((first, last)) = failed.first().zip(failed.last()) else { return Ok((0, 0)) };
        let end = self.finish(&mut jobs, failed.iter().copied())?;
        drop(jobs);
        self.alert(*first..*last + 1, failed.len() as u64, EXHAUSTED);
        Ok((end, failed.len() as u64))
    }
}

/// Returns how many of the oldest ready jobs fit into `budget`, and subtracts them from it.
///
/// A consumer that crashes on one record fails all others that it holds. As in Kafka, jobs that have used half of their
/// deliveries are therefore handed out in ever smaller numbers, and the last delivery of a job comes alone.
fn select(state: &State<JobRecord>, budget: &mut Budget) -> usize {
    let limit = state.deliveries_max();
    let suspect_after = limit.div_ceil(2).max(2);
    let (mut count, mut count_max, mut batch) = (0, usize::MAX, None);
    for (offset, delivery) in state.ready(usize::MAX) {
        let (record, _) = state.job(offset).expect("a ready job exists");
        let is_new_batch = batch != Some(record.batch_offset());
        if count >= count_max || (budget.records == 0 && (is_new_batch || budget.is_exact)) {
            break;
        }
        let is_last = delivery >= limit && limit > 2;
        let is_first_suspect = delivery > suspect_after && count_max == usize::MAX;
        if (is_last || is_first_suspect) && count > 0 {
            break;
        }
        if is_last {
            count_max = 1;
        } else if is_first_suspect {
            let usual = state.ready_len().min(budget.records);
            count_max = usual.checked_shr(delivery - suspect_after).unwrap_or(0).max(1);
        }
        if is_new_batch {
            let bytes = record.stored_batch().1.len();
            if bytes > budget.bytes && !budget.is_untouched {
                break;
            }
            (budget.bytes, batch) = (budget.bytes.saturating_sub(bytes), Some(record.batch_offset()));
        }
        (budget.records, budget.is_untouched) = (budget.records.saturating_sub(1), false);
        count += 1;
    }
    count
}
