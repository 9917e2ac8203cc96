//! Chooses and delivers ready jobs. In-process workers and share consumers use the same rules.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::alert::Alert;
use crate::broker::partition::replication::Releases;
use crate::common::config::Visibility;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::queue::partition::intake::READ_WITHOUT_BLOCKING;
use crate::queue::partition::reader::{DELETED, Reach, wants_sync};
use crate::queue::partition::run::Holder;
use crate::queue::partition::state::{Blocking, IN_FLIGHT_DEFAULT, Jobs, QueuePartition, Rules, Taken};
use crate::queue::partition::watched::Guard;
use crate::queue::store::offers::{Offer, TakeId};
use crate::queue::store::state_record::{Attempts, StateUpdate};

/// The interval at which a waiting worker checks whether its node is still cut off.
const CUT_OFF_CHECK: Duration = Duration::from_millis(50);

/// The most jobs and bytes that a worker gets as one run. They share one copy of their records, which the slowest of them keeps.
const RUN_LEN_MAX: usize = 64;
const RUN_BYTES_MAX: usize = 8 << 10;

/// Who gets a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recipient {
    /// A worker in this process.
    Worker,
    /// A channel, which gets [leases](super::lease).
    Channel {
        /// The number of jobs in the take's budget that no receiver has asked for yet.
        ahead: usize,
        visibility: Visibility,
        /// Set if it is in another process.
        take: Option<TakeId>,
    },
    /// A worker in another process.
    RemoteWorker(TakeId),
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    ShareConsumer(Holder),
}

impl Recipient {
    /// Returns the records that may be delivered. Only a channel can accept those that a power cut may take back.
    pub(in crate::queue) fn visibility(self) -> Visibility {
        if let Self::Channel { visibility, .. } = self { visibility } else { Visibility::Durable }
    }

    fn take(self) -> Option<TakeId> {
        match self {
            Self::Channel { take, .. } => take,
            Self::RemoteWorker(take) => Some(take),
            Self::Worker | Self::ShareConsumer(_) => None,
        }
    }
}

/// What one take or fetch may still deliver.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Budget {
    pub(crate) records: usize,
    /// The size of the records, or of the stored batches for a share consumer.
    pub(crate) bytes: usize,
    /// Whether `records` is exact. Otherwise the last batch is acquired to its end.
    pub(crate) is_exact: bool,
    /// Whether nothing is acquired yet. The first batch may exceed `bytes`, or a large one would block the partition.
    pub(crate) is_untouched: bool,
}

impl Budget {
    pub(crate) fn of_worker(records: usize, bytes: usize) -> Self {
        Self { records, bytes, is_exact: true, is_untouched: true }
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.records == 0 || self.bytes == 0
    }
}

/// Visits partitions so that higher priorities are delivered first, and equal ones in the order of `partitions`.
///
/// `visit` gets a partition's index and the lowest priority that it may deliver now, and returns whether to go on. A
/// partition is visited again for its lower priorities.
pub(crate) fn by_priority(partitions: &[Arc<QueuePartition>], mut visit: impl FnMut(usize, i8) -> bool) {
    if let [_] = partitions {
        visit(0, i8::MIN);
        return;
    }
    // Unread records have priority 0, and every partition gets a turn to report its errors.
    let turn =
        |(at, partition): (usize, &Arc<QueuePartition>)| (partition.top_priority().unwrap_or(0).max(0), Reverse(at));
    let mut turns = BinaryHeap::from_iter(partitions.iter().enumerate().map(turn));
    while let Some((_, Reverse(at))) = turns.pop() {
        let floor = turns.peek().map_or(i8::MIN, |(priority, _)| *priority);
        if !visit(at, floor) {
            return;
        }
        let top = partitions[at].top_priority();
        let next = if floor > 0 { top.max(Some(0)) } else { top };
        turns.extend(next.filter(|priority| *priority < floor).map(|priority| (priority, Reverse(at))));
    }
}

impl QueuePartition {
    /// Returns whether a worker may find a job or an error, or a failed job is due to be written to the dead-letter
    /// topic. Suspects do not count.
    pub(crate) fn has_work(&self) -> bool {
        let is_waiting = match self.log().remote() {
            Some(_) => self.reader.lock().is_waiting(),
            None => self.reader.try_lock().is_some_and(|reader| reader.is_waiting()),
        };
        let jobs = self.jobs.lock();
        self.has_work_if(&jobs, is_waiting, jobs.state.ready_len() > jobs.state.suspects().len())
    }

    /// Returns whether a share consumer may find work, as in [`has_work`](Self::has_work). It errs on the side of `true`
    /// instead of waiting for the reader's lock, whose holder may be waiting for an RPC that needs the calling thread.
    #[cfg(feature = "listener")]
    pub(crate) fn may_have_work(&self) -> bool {
        let is_waiting = self.reader.try_lock().is_some_and(|reader| reader.is_waiting());
        let jobs = self.jobs.lock();
        self.has_work_if(&jobs, is_waiting, jobs.state.ready_len() > 0)
    }

    fn has_work_if(&self, jobs: &Jobs, is_waiting: bool, has_ready: bool) -> bool {
        let now = self.clock.uptime();
        let is_due = jobs.next_tick(now, &self.clock).is_some_and(|due| due <= now);
        let is_gone = self.topic().check_open().is_err();
        let can_deliver = (has_ready || jobs.parking.can_load()) && jobs.deliverable() > 0;
        let can_read = || {
            !is_waiting
                && !jobs.parking.is_paused()
                && self.unread(jobs) > 0
                && !self.log().awaits_repair(jobs.state.next())
        };
        let has_job = || self.may_deliver(jobs) && (can_deliver || (jobs.room() > 0 && can_read()));
        let has_made_room = || (jobs.room() == 0 || jobs.deliverable() == 0) && self.has_or_awaits_pending_ack();
        is_gone || is_due || jobs.state.failed().next().is_some() || has_job() || has_made_room()
    }

    /// Returns the broker uptime at which the next visibility timeout or wait of a job in this partition ends.
    pub(crate) fn next_tick(&self) -> Option<Duration> {
        let now = self.clock.uptime();
        // Nothing wakes a worker when the node is back.
        let recheck = self.is_cut_off().then(|| now.saturating_add(CUT_OFF_CHECK));
        self.jobs.lock().next_tick(now, &self.clock).into_iter().chain(recheck).min()
    }

    /// Returns whether this node is or was out of contact with its cluster, and another node may have opened the queue.
    fn is_cut_off(&self) -> bool {
        !self.table.changelog().is_confirmed(&self.topic().context().knowledge)
    }

    pub(super) fn may_deliver(&self, jobs: &Jobs) -> bool {
        !jobs.is_paused && !jobs.is_abandoned && !jobs.is_withheld && !self.is_cut_off()
    }

    /// Returns the earliest time at which a job may have to be dead-lettered, even if no worker acts.
    pub(crate) fn next_dead_letter(&self) -> Option<Duration> {
        let jobs = self.jobs.lock();
        jobs.rules.dead_letters()?;
        jobs.state.next_dead_letter().into_iter().chain(jobs.parking.next_dead_letter()).min()
    }

    /// Returns the partition's log and the offset up to which it must be fsynced before the next jobs can be delivered,
    /// or `None` if no fsync is needed. An async caller awaits that fsync first, so that taking a job does not block.
    pub(crate) fn to_be_synced(&self, visibility: Visibility) -> Option<(&Arc<Log>, Offset)> {
        let log = self.log();
        if log.end() <= log.visible_end(visibility) {
            return None;
        }
        let jobs = self.jobs.lock();
        let is_waited_for = !jobs.state.has_ready(1) && jobs.room() > 0;
        (is_waited_for && wants_sync(log, jobs.state.next(), visibility)).then(|| (log, log.end()))
    }

    fn unread(&self, jobs: &Jobs) -> u64 {
        self.log().visible_end(Visibility::APPENDED).saturating_sub(jobs.state.next())
    }

    /// Returns the highest priority of a job that is known to be ready. Workers pass over suspects, so those count only
    /// if there is no other job.
    fn top_priority(&self) -> Option<i8> {
        let (jobs, _) = self.lock_and_tick();
        let ready = || jobs.state.ready().map(|job| job.rank);
        let loaded = ready().find(|rank| !jobs.state.suspects().contains(&rank.offset));
        let first = loaded.into_iter().chain(jobs.parking.schedule.first_ready()).min();
        first.or_else(|| ready().next()).map(|rank| rank.priority())
    }

    /// Delivers ready jobs of at least the priority `floor` to an in-process worker for the time `lock`, and subtracts
    /// them from `budget`. Suspects are left out. Reads more from the partition's log if too few jobs are ready, and
    /// fsyncs it first if the [recipient](Recipient::visibility) needs that.
    ///
    /// # Errors
    /// Any error from reading or fsyncing the log, or from storing the delivery counts. No job is delivered then.
    pub(crate) fn take(
        &self,
        budget: &mut Budget,
        floor: i8,
        lock: Duration,
        blocking: Blocking,
        recipient: Recipient,
    ) -> Result<Vec<Taken>> {
        self.topic().check_open()?;
        let mut problem = None;
        let mut floor = floor;
        let mut start = None;
        let mut enough_at = None;
        let visibility = recipient.visibility();
        let visible_end = self.log().visible_end(visibility);
        let locked = loop {
            let (jobs, now) = self.lock_and_tick();
            let Some(mut jobs) = self.skip_deleted(jobs)? else { continue };
            self.park_stragglers(&mut jobs, now);
            if !self.may_deliver(&jobs) {
                return Ok(Vec::new());
            }
            // Following a sender record by record would slow it down, and split the lease into many.
            let has_caught_up = matches!(recipient, Recipient::Channel { .. }) && jobs.state.next() >= visible_end;
            let wanted = if has_caught_up { 1 } else { budget.records };
            if jobs.state.has_ready(wanted) || jobs.room() == 0 || jobs.has_read(budget.bytes, &mut enough_at) {
                // Without a parked job to load, the usual take needs no second lock.
                break (jobs.parking.schedule.ready_len() == 0).then_some((jobs, now));
            }
            let next = jobs.state.next();
            if blocking == Blocking::Forbidden && next > *start.get_or_insert(next) + READ_WITHOUT_BLOCKING {
                // The unread records come before jobs with a negative priority.
                floor = floor.max(0);
                break None;
            }
            drop(jobs);
            // The jobs that are already loaded are delivered before an error is reported.
            if !self
                .read_more(budget.records, blocking, Reach::Following, visibility)
                .unwrap_or_else(|error| problem.replace(error).is_some())
            {
                break None;
            }
        };
        let (mut jobs, now) = locked.unwrap_or_else(|| {
            problem = problem.take().or(self.load_parked(budget.records, budget.bytes, floor).err());
            self.lock_and_tick()
        });
        if let Recipient::Channel { .. } = recipient {
            let taken = self.lease(&mut jobs, budget, floor, recipient, now, problem)?;
            self.report_if_blocked(jobs, &taken);
            return Ok(taken);
        }
        let mut left = *budget;
        let chosen = select(&jobs, &mut left, floor, recipient);
        if self.must_sync_ids(&mut jobs, &chosen) {
            drop(jobs);
            if blocking == Blocking::Forbidden {
                return Ok(Vec::new());
            }
            self.sync_ids()?;
            return self.take(budget, floor, lock, blocking, recipient);
        }
        let taken = self.deliver(&mut jobs, chosen, now..now.saturating_add(lock), recipient, problem)?;
        *budget = left;
        self.report_if_blocked(jobs, &taken);
        Ok(taken)
    }

    /// Drops the ready jobs that are before the log start, as Kafka does. Workers still get those of a batch that they have
    /// begun, and a channel those that a receiver has dropped. Returns the lock if there were none.
    pub(super) fn skip_deleted<'j>(&self, mut jobs: Guard<'j, Jobs>) -> Result<Option<Guard<'j, Jobs>>> {
        let start = self.log().start();
        if jobs.state.first_unfinished() >= start {
            return Ok(Some(jobs));
        }
        let is_share_group = matches!(jobs.rules, Rules::Share { .. });
        let in_order = jobs.state.ready().filter(|job| jobs.state.is_in_order(job.rank.offset));
        let deleted = in_order.take_while(|job| job.rank.offset < start);
        let deleted = deleted.filter(|job| match jobs.rules.is_channel() {
            true => job.delivery == 1,
            false => is_share_group || job.record().is_read_ahead(),
        });
        let deleted = Vec::from_iter(deleted.map(|job| job.rank.offset));
        let Some(&first) = deleted.first() else { return Ok(Some(jobs)) };
        self.finish(&mut jobs, &deleted, None)?;
        drop(jobs);
        self.report_skip(first..start, deleted.len() as u64, DELETED);
        Ok(None)
    }

    /// Raises an alert if a job that keeps failing holds up an ordered partition: at its fourth delivery, its eighth, and so on.
    /// Also raises one when a take first finds nothing because of a limit.
    pub(super) fn report_if_blocked(&self, mut jobs: Guard<'_, Jobs>, taken: &[Taken]) {
        let keeps_order = jobs.parking.keeps_order;
        let limit = if taken.is_empty() { self.describe_new_limit(&mut jobs) } else { None };
        drop(jobs);
        if let Some(problem) = limit {
            self.topic().context().alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
        if let [job] = taken
            && keeps_order
            && !job.is_lease
            && job.delivery >= 4
            && job.delivery.is_power_of_two()
        {
            let problem = format!(
                "the job at offset {} of {} has failed {} times, and all later jobs of that partition wait for it, because \
                 `max_in_flight` is 1; fix or cancel it",
                job.record.offset(),
                self.name(),
                job.delivery - 1
            );
            self.topic().context().alerts.raise(Alert::QueueProblem { queue: self.queue.clone(), problem });
        }
    }

    /// Describes each limit at which takes wait, once. A low `max_in_flight` does not count, because it is meant to be reached.
    fn describe_new_limit(&self, jobs: &mut Jobs) -> Option<String> {
        let max = jobs.max_in_flight();
        let partition = self.name();
        if jobs.is_at_state_limit() && !std::mem::replace(&mut jobs.has_reported_state_limit, true) {
            return Some(format!(
                "the failed jobs of {partition} have reached `queue_state_limit`; new ones wait until they finish, or until the dead ones are purged"
            ));
        }
        let is_full = max >= IN_FLIGHT_DEFAULT && jobs.deliverable() == 0;
        (is_full && !std::mem::replace(&mut jobs.has_reported_full, true)).then(|| {
            format!("{max} jobs of {partition} are held, which is the lowest `max_in_flight` of its handles; takes wait for an ack")
        })
    }

    /// Returns whether one of the `chosen` jobs has an ID that is not durable. It must not run yet: after a power failure,
    /// the queue might read one of its duplicates first, and run that too.
    pub(super) fn must_sync_ids(&self, jobs: &mut Jobs, chosen: &[(Offset, u32)]) -> bool {
        self.forget_synced_ids(jobs);
        let Some(first) = jobs.progress.first_unsynced_id() else { return false };
        let has_id = |offset| jobs.state.job(offset).is_some_and(|(record, _)| self.claim_of(&record).is_some());
        chosen.iter().any(|(offset, _)| *offset >= first && has_id(*offset))
            && !seeded_bug!("queue_runs_job_before_its_id_is_synced")
    }

    /// Delivers the suspect at `offset` for the time `lock`, unless it has ceased to be one.
    ///
    /// # Errors
    /// Any error from storing the delivery count.
    pub(crate) fn take_suspect(&self, offset: Offset, lock: Duration, recipient: Recipient) -> Result<Option<Taken>> {
        self.topic().check_open()?;
        let (mut jobs, now) = self.lock_and_tick();
        let suspect = jobs.state.deliveries(offset).filter(|_| jobs.state.suspects().contains(&offset));
        let chosen = Vec::from_iter(suspect.map(|deliveries| (offset, deliveries + 1)));
        if let Recipient::Channel { .. } = recipient {
            let runs = Vec::from_iter(suspect.map(|_| offset..offset + 1));
            return Ok(self.lease_runs(&mut jobs, runs, 1, recipient, now)?.pop());
        }
        Ok(self.deliver(&mut jobs, chosen, now..now.saturating_add(lock), recipient, None)?.pop())
    }

    /// Stores the new delivery counts of the `chosen` jobs, and then returns the jobs, which are held for the uptimes
    /// `lock` by `recipient`. Storing first ensures that a delivery is counted even
    /// if processing the job crashes the process. `problem` is an earlier read error, returned only if no job is chosen.
    pub(in crate::queue) fn deliver(
        &self,
        jobs: &mut Jobs,
        chosen: Vec<(Offset, u32)>,
        lock: Range<Duration>,
        recipient: Recipient,
        problem: Option<Error>,
    ) -> Result<Vec<Taken>> {
        if chosen.is_empty() || !self.may_deliver(jobs) {
            return problem.map_or(Ok(Vec::new()), Err);
        }
        self.sync_records(chosen.iter().map(|(offset, _)| offset + 1).max().unwrap_or(0))?;
        self.store_counts(jobs, &chosen, recipient)?;
        let holder = if let Recipient::ShareConsumer(holder) = recipient { Some(holder) } else { None };
        let deliveries_max = jobs.state.deliveries_max();
        let mut taken = Vec::with_capacity(chosen.len());
        let run_len_max = if holder.is_some() { 1 } else { RUN_LEN_MAX };
        while let Some(offsets) = jobs.state.first_run(chosen[taken.len()..].iter().take(run_len_max).map(|job| job.0))
        {
            let offsets = jobs.state.first_within(offsets, RUN_BYTES_MAX);
            let run = jobs.state.take(offsets.clone(), lock.clone(), holder);
            // A worker may keep its job for hours. A share consumer is sent the stored batch.
            if holder.is_none() {
                run.records.detach();
            }
            jobs.parking.count_delivery(offsets.end - 1, run.records.size());
            let (delivery, since) = (run.deliveries, lock.start);
            let is_last = delivery >= deliveries_max;
            taken.extend(run.records.iter().enumerate().map(|(index, record)| {
                let cancellation = run.signals.of(index).cloned();
                Taken { record, count: 1, run: None, delivery, since, is_last, is_lease: false, cancellation }
            }));
        }
        Ok(taken)
    }

    pub(super) fn store_counts(&self, jobs: &Jobs, chosen: &[(Offset, u32)], recipient: Recipient) -> Result<()> {
        let tried = |offset, deliveries| StateUpdate::Tried(offset, Attempts { deliveries, retry_delay: None });
        let role = self.topic().context().role();
        let offers = recipient.take().filter(|_| role.releases() == Releases::Current).map_or_else(Vec::new, |take| {
            StateUpdate::offered(chosen.iter().map(|&(offset, delivery)| (offset, Offer { take, delivery })))
        });
        // A job cannot crash this process from another one, so its first count need not be stored before it runs. That of a
        // job with only one delivery must be, or a takeover could run it again.
        let may_wait = matches!(recipient, Recipient::RemoteWorker(_) | Recipient::ShareConsumer(_))
            && jobs.state.deliveries_max() > 1
            && chosen.iter().all(|(offset, deliveries)| *deliveries == 1 && jobs.state.is_in_order(*offset))
            && role.node().is_some();
        if may_wait {
            let counts = chosen.iter().map(|job| tried(job.0, 1));
            self.table.append_first_counts(self.row, &Vec::from_iter(counts.chain(offers)))?;
        } else {
            self.table.update(self.row, |state| {
                let count = |&(offset, deliveries): &(Offset, u32)| {
                    let parked = (!jobs.state.is_in_order(offset)).then(|| state.at(self.row).parked.get(offset));
                    parked
                        .flatten()
                        .map_or(tried(offset, deliveries), |job| StateUpdate::Parked(job.delivered(deliveries)))
                };
                chosen.iter().map(count).chain(offers).collect()
            })?;
        }
        Ok(())
    }
}

/// Chooses the first ready jobs that fit into `budget` and have at least the priority `floor`. Workers get no suspects.
/// Subtracts them from the budget, and returns each with the number of its next delivery.
///
/// A consumer that crashes on one record fails all others that it holds. As in Kafka, jobs that have used half of their
/// deliveries are therefore handed out in ever smaller numbers, and the last delivery of a job comes alone. Kafka applies
/// that to each partition, and only with a limit above 2. With the settings of workers it applies to the whole take.
pub(in crate::queue) fn select(
    jobs: &Jobs,
    budget: &mut Budget,
    floor: i8,
    recipient: Recipient,
) -> Vec<(Offset, u32)> {
    let gets_batches = matches!(recipient, Recipient::ShareConsumer(_));
    let is_eligible = |offset| gets_batches || !jobs.state.suspects().contains(&offset);
    let state = &jobs.state;
    let is_kafka = jobs.state.is_lenient();
    let limit = state.deliveries_max();
    let shrink_after = limit.div_ceil(2).max(2);
    let mut chosen = Vec::with_capacity(state.ready_len().min(budget.records));
    let mut count_max = None;
    let mut batch = None;
    let ready = state.ready().take_while(|job| job.rank.priority() >= floor);
    for job in ready.filter(|job| is_eligible(job.rank.offset)).take(jobs.deliverable()) {
        let (rank, delivery) = (job.rank, job.delivery);
        // Only a share consumer gets whole batches.
        let record = gets_batches.then(|| job.record());
        let its_batch = record.as_ref().map(|record| record.batch_offsets().start);
        let is_new_batch = !gets_batches || batch != its_batch;
        // Only as many parked jobs were loaded as the budget asked for, and the rest of a batch must not overtake the others.
        let is_outranked = || jobs.parking.schedule.first_ready().is_some_and(|first| first < rank);
        if budget.records == 0 && (is_new_batch || budget.is_exact)
            || gets_batches && !chosen.is_empty() && is_outranked()
        {
            break;
        }
        let is_last = delivery >= limit && limit > 1 + u32::from(is_kafka);
        let starts_shrinking = delivery > shrink_after && count_max.is_none();
        if count_max.is_some_and(|max| chosen.len() >= max)
            || ((is_last || starts_shrinking) && !chosen.is_empty())
            || (is_last && !is_kafka && !budget.is_untouched)
        {
            // Other partitions must not fill the take with jobs that come after this one.
            if !is_kafka || rank.priority() > floor {
                budget.records = 0;
            }
            break;
        }
        if is_last {
            count_max = Some(1);
        } else if starts_shrinking {
            let usual = state.ready_len().min(budget.records);
            count_max = Some(usual.checked_shr(delivery - shrink_after).unwrap_or(0).max(1));
        }
        if is_new_batch {
            let bytes = record.and_then(|record| record.stored_batch()).map_or(job.size(), |(_, range)| range.len());
            if bytes > budget.bytes && !budget.is_untouched {
                // Smaller jobs of other partitions must not overtake this one.
                budget.records = if gets_batches { budget.records } else { 0 };
                break;
            }
            budget.bytes = budget.bytes.saturating_sub(bytes);
        }
        batch = its_batch;
        let spent = if is_last && !is_kafka { usize::MAX } else { 1 };
        budget.records = budget.records.saturating_sub(spent);
        budget.is_untouched = false;
        chosen.push((rank.offset, delivery));
    }
    chosen
}
