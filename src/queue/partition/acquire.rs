//! Delivers the jobs of a partition to the members of a share group (KIP-932).
//!
//! A member *acquires* jobs, usually whole record batches, and later acknowledges ranges of offsets. Kafka calls the
//! visibility timeout the *acquisition lock*. Where Kafka *archives* a job, which means dropping it, the job
//! [dies](super::death).

use std::time::Duration;

use crate::common::config::Visibility;
use crate::common::config::group::GroupConfig;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::backoff::Backoff;
use crate::queue::partition::reader::Reach;
use crate::queue::partition::run::Holder;
use crate::queue::partition::state::{Blocking, QueuePartition, Rules, Taken, frees_id};
use crate::queue::partition::take::{Budget, Recipient, select};
use crate::queue::store::endings::JobOutcome;
use crate::queue::store::failure::Reason;

/// Kafka's default delivery limit. Until a job has had that many, a release returns it at once, as clients expect.
const DELIVERIES_WITHOUT_BACKOFF: u32 = 5;

/// A member's verdict on a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) enum Verdict {
    Accept,
    /// Makes the job available again, at first at once, and later after the default backoff.
    Release,
    Reject,
    /// Restarts the acquisition lock.
    Renew,
}

/// One verdict for the jobs from `first` to `last`, inclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Acknowledgement {
    pub(crate) first: Offset,
    pub(crate) last: Offset,
    pub(crate) verdict: Verdict,
}

/// The result of applying a member's acknowledgements to a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Acknowledged {
    /// All were applied, and are durable once the queue's state topic is fsynced up to `end`.
    Applied { end: Offset, accepted: u64 },
    /// None was applied, because the member does not hold the job at this offset.
    NotHeld(Offset),
    /// None was applied, because this offset is after all jobs that were delivered.
    NeverDelivered(Offset),
}

impl Rules {
    pub(crate) fn of_share_group(config: &GroupConfig) -> Self {
        Self::Share {
            max_in_flight: config.share_partition_max_record_locks as usize,
            delivery_limit: config.share_delivery_count_limit,
            is_read_committed: config.share_read_committed,
        }
    }
}

impl QueuePartition {
    /// Delivers ready jobs of at least the priority `floor` to `holder` for the time `lock`, and subtracts them from
    /// `budget`.
    ///
    /// # Errors
    /// As [`take`](crate::queue::partition::state::QueuePartition::take).
    pub(crate) fn acquire(&self, holder: Holder, budget: &mut Budget, floor: i8, lock: Duration) -> Result<Vec<Taken>> {
        self.topic().check_open()?;
        if self.jobs.lock().is_paused {
            return Ok(Vec::new());
        }
        let problem = self.load_for_share(budget).err().or(self.load_parked(budget.records, budget.bytes, floor).err());
        let (mut jobs, now) = self.lock_and_tick();
        let mut left = *budget;
        let chosen = select(&jobs, &mut left, floor, Recipient::ShareConsumer(holder));
        if self.must_sync_ids(&mut jobs, &chosen) {
            drop(jobs);
            self.sync_ids()?;
            return self.acquire(holder, budget, floor, lock);
        }
        let taken =
            self.deliver(&mut jobs, chosen, now..now.saturating_add(lock), Recipient::ShareConsumer(holder), problem)?;
        *budget = left;
        self.report_if_blocked(jobs, &taken);
        Ok(taken)
    }

    /// Reads from the log until the ready jobs can fill `budget`.
    fn load_for_share(&self, budget: &Budget) -> Result<()> {
        let mut enough_at = None;
        loop {
            self.skip_deleted(self.lock_and_tick().0)?;
            let is_inside_batch = self.reader.lock().is_inside_batch();
            let wanted = if is_inside_batch && !budget.is_exact { usize::MAX } else { budget.records };
            let has_enough = {
                let (mut jobs, now) = self.lock_and_tick();
                self.park_stragglers(&mut jobs, now);
                let mut has_enough_bytes = || !is_inside_batch && jobs.has_read(budget.bytes, &mut enough_at);
                jobs.room() == 0 || jobs.state.has_ready(wanted) || has_enough_bytes()
            };
            if has_enough || !self.read_more(wanted, Blocking::Allowed, Reach::OneBatch, Visibility::Durable)? {
                return Ok(());
            }
        }
    }

    /// Applies all of `acknowledgements` or none. Finished offsets before the window are ignored. With the settings of
    /// workers, a member can still accept a job that has timed out, as a worker can. A renewed lock lasts for `lock`.
    /// Jobs may fail here, so call `OpenQueue::remove_failed` afterwards.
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
        let start = jobs.state.first_unfinished();
        let delivered_end = jobs.state.delivered_end();
        let mut verdicts = Vec::<(Offset, Verdict)>::new();
        let accepts_late = matches!(jobs.rules, Rules::Workers { .. });
        for &Acknowledgement { first, last, verdict } in acknowledgements {
            if start < delivered_end && last >= delivered_end {
                return Ok(Acknowledged::NeverDelivered(last));
            }
            // A parked job can wait before the window. Its answer must not be ignored as if it were finished.
            let waiting = self.read_row(|row| {
                let mut parked = row.parked.iter_from(first).map(|job| job.offset).take_while(|offset| *offset <= last);
                let is_resent = |offset| {
                    verdict == Verdict::Reject && jobs.parking.lacks_letter_topic && jobs.parking.is_failed(offset)
                };
                parked.find(|offset| !jobs.state.contains(*offset) && !is_resent(*offset))
            });
            if let Some(offset) = waiting {
                return Ok(Acknowledged::NotHeld(offset));
            }
            // The loop ends at the first offset that is not a job, however wide the range is.
            for offset in jobs.state.loaded_in(first..start.min(last.saturating_add(1))).chain(first.max(start)..=last)
            {
                if jobs.overruled.has(holder, offset) {
                    continue;
                }
                let is_repeated = verdicts.last().is_some_and(|(previous, _)| *previous >= offset);
                let is_late =
                    || verdict == Verdict::Accept && accepts_late && jobs.state.late_holder(offset) == Some(holder);
                if is_repeated || (jobs.state.holder(offset) != Some(holder) && !is_late()) {
                    return Ok(Acknowledged::NotHeld(offset));
                }
                verdicts.push((offset, verdict));
            }
        }
        let accepted = verdicts.iter().filter(|(_, verdict)| *verdict == Verdict::Accept);
        let accepted = Vec::from_iter(accepted.map(|(offset, _)| *offset));
        let end = self.finish(&mut jobs, &accepted, Some(JobOutcome::Succeeded))?;
        // An ignored offset may come from a resent request, whose first copy is applied but not yet durable.
        let has_ignored = acknowledgements.iter().any(|it| it.first < start);
        let end = if has_ignored { self.table.changelog().end() } else { end };
        let is_answered = |offset| {
            acknowledgements.iter().any(|it| it.verdict != Verdict::Renew && (it.first..=it.last).contains(&offset))
        };
        jobs.overruled.remove_for(holder, is_answered);
        // The jobs of one answer get the same jitter, so that they come back together.
        let mut random = None;
        let backoff = if jobs.state.deliveries_max() < u32::MAX { Backoff::default() } else { Backoff::BRIEF };
        for (offset, verdict) in verdicts {
            let deliveries = jobs.state.deliveries(offset).unwrap_or(0);
            match verdict {
                Verdict::Accept => {}
                Verdict::Reject => jobs.state.mark_failed(offset, Reason::Rejected),
                Verdict::Release if deliveries < DELIVERIES_WITHOUT_BACKOFF => {
                    jobs.state.release(offset, Reason::Retried)
                }
                Verdict::Release => {
                    let delay =
                        backoff.delay(deliveries, *random.get_or_insert_with(|| self.topic().context().fs.random()));
                    jobs.state.schedule_retry(offset, now.saturating_add(delay), Reason::Retried);
                    jobs.parking.has_stragglers = true;
                }
                Verdict::Renew => jobs.state.extend(offset, now.saturating_add(lock)),
            }
        }
        self.park_stragglers(&mut jobs, now);
        Ok(Acknowledged::Applied { end, accepted: accepted.len() as u64 })
    }

    /// Returns whether `holder` has a job that [frees its ID](frees_id).
    pub(crate) fn holder_frees_id(&self, holder: Holder) -> bool {
        if self.table.read(|state| state.ids(self.row).len()) == 0 {
            return false;
        }
        let jobs = self.jobs.lock();
        let held = jobs.state.acquired().filter(|(_, theirs)| *theirs == holder);
        held.filter_map(|(offset, _)| jobs.state.job(offset)).any(|(record, _)| frees_id(&record))
    }

    /// Releases all jobs that `holder` has. Jobs may fail here, so call `OpenQueue::remove_failed` afterwards.
    pub(crate) fn release_all_of(&self, holder: Holder) {
        let (mut jobs, _) = self.lock_and_tick();
        jobs.overruled.remove_for(holder, |_| true);
        let held: Vec<_> = jobs.state.acquired().filter(|(_, theirs)| *theirs == holder).collect();
        held.into_iter().for_each(|(offset, _)| jobs.state.release(offset, Reason::Dropped));
    }

    /// Returns whether a share group member holds a job, or a failed job has yet to be removed.
    pub(crate) fn has_pending_jobs(&self) -> bool {
        let (jobs, _) = self.lock_and_tick();
        jobs.state.acquired().next().is_some() || jobs.state.failed().next().is_some()
    }
}
