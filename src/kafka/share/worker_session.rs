//! One [worker session](crate::wire::native::queue), on the node that has its queue open.
//!
//! The session holds an ordinary [`Delivery`] for each job of its client, and a [`Lease`] for each run of a channel, so a
//! remote call does what a local one does.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use crate::batch::BatchBuilder;
use crate::broker::auth::caller::Caller;
use crate::broker::partition::replication::Releases;
use crate::broker::topic::knowledge::{FRESHNESS_CHECK, Freshness};
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::record::Record;
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::kafka::share::task::TaskContext;
use crate::platform::runtime_thread;
use crate::platform::sync::Ordering;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::ack_all::append_acks;
use crate::queue::control::Redrive;
use crate::queue::delivery::{Delivery, WHILE_HELD};
use crate::queue::lease::Lease;
use crate::queue::open_queue::WorkerStatus;
use crate::queue::ownership::IfLeaderless;
use crate::queue::partition::records::Records;
use crate::queue::resume::Resumption;
use crate::queue::settlement::Settlement;
use crate::queue::shared::{Shared, Taker, Want};
use crate::queue::store::job_store::{encode_copy, take_at};
use crate::queue::store::offers::TakeId;
use crate::queue::store::ranges::Ranges;
use crate::queue::suspects::Isolation;
use crate::ring::stop::StopHandle;
use crate::ring::{Waiting, arm_all};
use crate::wire::native::queue::{
    Beat, CALLS_MAX, CallError, DeliveredJob, HEARTBEAT_INTERVAL, LANES, MetricValues, RunningWorker, SESSION_TIMEOUT,
    SessionId, WorkerAnswer, WorkerCall, WorkerReply, WorkerSettings, take_id,
};

/// The size of the jobs in one reply, so that it fits into an RPC frame. A larger job comes alone.
const REPLY_BYTES_MAX: usize = 4 << 20;
/// The most deliveries that a session holds, including those that have timed out.
const HELD_MAX: usize = 2_000_000;
/// The most values that one take leases. Their offsets and lengths then take a small part of the reply.
const LEASED_MAX: usize = 1 << 16;
/// The most bytes of a worker's name that are kept.
const NAME_BYTES_MAX: usize = 256;

pub(super) struct WorkerSession {
    pub(super) shared: Arc<Shared>,
    pub(super) principal: String,
    pub(super) settings: WorkerSettings,
    caller: Caller,
    pub(super) client: Client,
    taker: Taker,
    /// The turn of suspects in the client's process.
    isolation: Arc<Isolation>,
    /// No delivery is settled or dropped while this lock is held.
    state: Mutex<State>,
    ended: StopHandle,
}

struct State {
    /// The deliveries by number.
    held: BTreeMap<u64, Delivery>,
    /// The leases by number, each with the offsets that the client has yet to settle.
    leases: SortedMap<u64, (Lease, Ranges)>,
    /// Keeps a node that stops waiting, while there are any.
    busy: Option<Arc<()>>,
    next_number: u64,
    /// The size of the last job that was taken, from which the next take estimates how many fit into a reply.
    job_bytes: usize,
    lanes: [Lane; LANES],
    workers: Vec<Arc<WorkerStatus>>,
    expires: Deadline,
    /// The highest generation of a heartbeat.
    generation: u64,
    ending: Ending,
    /// The numbers of the held deliveries whose jobs are cancelled, and the queue's count of cancellations when they were
    /// looked for.
    cancelled: (Vec<u64>, u64),
}

/// The reason why a session ends.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// The client has died, fallen silent or lost its connection. Its deliveries count, like those of a crashed process.
    Interrupted,
    /// The client no longer trusts the session, and resumes its jobs in another.
    GivenUp,
    ByClient,
    /// The broker or its listener stops, or the queue moves.
    ByBroker,
}

impl State {
    /// Holds a new delivery, and returns its number.
    fn add(&mut self, job: Delivery) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.hold(number, job);
        number
    }

    fn hold(&mut self, number: u64, job: Delivery) {
        // A heartbeat may have looked for cancelled jobs while this one was not listed.
        if job.is_cancelled() {
            self.cancelled.1 = u64::MAX;
        }
        if job.is_lease() {
            let (lease, _) = job.into_lease();
            let unsettled = Ranges::from_iter([lease.offsets()]);
            self.leases.insert(number, (lease, unsettled));
        } else {
            self.held.insert(number, job);
        }
    }
}

#[derive(Default)]
struct Lane {
    sequence: u64,
    /// The effect of that request, until the client has received its answers.
    applied: Option<Applied>,
}

/// The effect of a request's calls, which may not be durable yet. If the request is cancelled with its connection, its next copy
/// continues from here.
#[derive(Clone)]
struct Applied {
    answers: Vec<WorkerAnswer>,
    /// The indexes of the acks, retries and releases that have been written, and the offset up to which those need an fsync.
    acks: Vec<usize>,
    end: Offset,
}

/// A waker that only records that it was woken.
struct Woken(StopHandle);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.stop();
    }
}

impl Drop for WorkerSession {
    /// Gives back the jobs. That waits for the drop, because a request that is still running may take more.
    fn drop(&mut self) {
        runtime_thread::blocking(|| {
            let state = self.state.get_mut();
            let context = &self.shared.queue.context;
            let is_at_fault = context.check_open().is_err() || context.role().is_cut_off();
            let ending = if is_at_fault { Ending::ByBroker } else { state.ending };
            let leased =
                state.leases.values().flat_map(|(lease, unsettled)| unsettled.iter().map(|part| lease.part(part)));
            for job in std::mem::take(&mut state.held).into_values().chain(leased) {
                match ending {
                    Ending::Interrupted => job.interrupt(false),
                    Ending::GivenUp => job.interrupt(true),
                    Ending::ByBroker => job.reserve(),
                    Ending::ByClient => job.give_back(),
                }
            }
        });
    }
}

impl WorkerSession {
    pub(super) fn new(
        shared: Arc<Shared>,
        principal: &str,
        caller: Caller,
        client: Client,
        settings: WorkerSettings,
    ) -> Self {
        let state = State {
            held: BTreeMap::new(),
            leases: SortedMap::new(),
            busy: None,
            next_number: 0,
            job_bytes: 1,
            lanes: Default::default(),
            workers: Vec::new(),
            expires: Deadline::after(SESSION_TIMEOUT),
            generation: 0,
            ending: Ending::Interrupted,
            cancelled: (Vec::new(), 0),
        };
        let isolation = shared.isolation.of_client(client.number);
        Self {
            shared,
            principal: principal.into(),
            settings,
            caller,
            client,
            taker: Taker::default(),
            isolation,
            state: Mutex::new(state),
            ended: StopHandle::new(),
        }
    }

    pub(super) fn has_expired(&self) -> bool {
        self.state.lock().expires.left().is_none()
    }

    /// Ends a waiting heartbeat.
    pub(super) fn end(&self, ending: Ending) {
        self.state.lock().ending = ending;
        self.ended.stop();
    }

    pub(super) fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    pub(super) async fn heartbeat(&self, task: &impl TaskContext, generation: u64, beat: &Beat) -> WorkerReply {
        let Beat { waits, workers, received } = beat;
        let list = |RunningWorker { name, concurrency, running }: &RunningWorker| {
            Arc::new(WorkerStatus::remote(&name[..name.floor_char_boundary(NAME_BYTES_MAX)], *concurrency, *running))
        };
        let workers = Vec::from_iter(workers.iter().map(list));
        {
            let mut state = self.state.lock();
            state.expires = Deadline::after(SESSION_TIMEOUT);
            state.generation = state.generation.max(generation);
            self.shared.queue.replace_workers(&state.workers, &workers);
            state.workers = workers;
            let delivered = state.lanes.iter_mut().zip(received).filter(|(lane, seen)| lane.sequence <= **seen);
            delivered.for_each(|(lane, _)| lane.applied = None);
            // The client has to look for a next owner before that gives its jobs to others.
            if self.shared.queue.context.role().is_cut_off() {
                return WorkerReply::Unavailable("the node that has the queue open reaches no quorum".into());
            }
        }
        let has_work = *waits && self.until_work(task).await;
        match self.cancelled_numbers() {
            _ if self.ended.is_stopped() => WorkerReply::Lost { is_certain: true },
            numbers if numbers.is_empty() => WorkerReply::Alive { has_work },
            numbers => WorkerReply::Cancelled { has_work, numbers },
        }
    }

    /// Returns the deliveries that the client should be told are cancelled. They are repeated until it settles them, because
    /// a reply can be lost, or overtake that of the take.
    fn cancelled_numbers(&self) -> Vec<u64> {
        let counters = &self.shared.queue.counters;
        let count = counters.cancelled.value() + counters.revocations.value();
        let mut state = self.state.lock();
        let State { held, leases, cancelled: (numbers, seen), .. } = &mut *state;
        if std::mem::replace(seen, count) != count {
            *numbers = held.iter().filter(|(_, job)| job.is_cancelled()).map(|(number, _)| *number).collect();
            numbers
                .extend(leases.iter().filter(|(_, (lease, _))| lease.signal().is_stopped()).map(|(number, _)| *number));
        }
        numbers.retain(|number| held.contains_key(number) || leases.contains_key(number));
        numbers.iter().copied().take(CALLS_MAX).collect()
    }

    fn metrics(&self) -> Result<WorkerAnswer> {
        // The session's takes share this lane, so the client waits for a leader and asks again.
        let metrics @ QueueMetrics { failed, cancelled, is_paused, .. } =
            match self.shared.confirmed_metrics(IfLeaderless::Fail) {
                Err(Error::Timeout { .. }) => return Ok(WorkerAnswer::Postponed),
                result => result?,
            };
        let values = Box::new(MetricValues::new(&metrics));
        Ok(match metrics.backlog.filter(|_| self.shared.settings.is_channel).map(Box::new) {
            Some(backlog) => WorkerAnswer::ChannelMetrics { values, failed, cancelled, is_paused, backlog },
            None => WorkerAnswer::AllMetrics { values, failed, cancelled, is_paused },
        })
    }

    /// Waits for at most one heartbeat interval, and returns whether a take may find a job or an error.
    async fn until_work(&self, task: &impl TaskContext) -> bool {
        let (shared, deadline) = (&self.shared, Deadline::after(HEARTBEAT_INTERVAL));
        while let Some(left) = deadline.left() {
            let woken = Arc::new(Woken(StopHandle::new()));
            let notifiers = shared.notifications().chain([self.ended.notifier()]);
            let mut waiting = Vec::from_iter(notifiers.map(Waiting::new));
            arm_all(&mut waiting, &Waker::from(Arc::clone(&woken)));
            // These take locks whose holders may be waiting for an RPC that needs this thread.
            let look = || (shared.has_work_for(&self.isolation), shared.next_tick_for(&self.isolation));
            let (has_work, tick) = task.block_on_work(look).await;
            if has_work || self.ended.is_stopped() {
                return has_work;
            }
            let timeout = tick.map_or(left, |tick| left.min(shared.time_until(tick)));
            task.completes(timeout, woken.0.notifier().until(|| woken.0.is_stopped().then_some(()))).await;
        }
        false
    }

    /// Runs the calls of a request, unless they have run before.
    pub(super) async fn run(
        &self,
        task: &impl TaskContext,
        id: SessionId,
        lane: usize,
        sequence: u64,
        calls: &[WorkerCall],
    ) -> WorkerReply {
        if lane >= LANES {
            let limit = format!("a session has {LANES} lanes");
            let error = Error::InvalidConfig { setting: "lane", value: lane.to_string(), limit };
            return WorkerReply::Failed(CallError::from(error));
        }
        let busy = Arc::clone(&self.shared.queue.busy_sessions);
        let Some(Applied { mut answers, acks, end }) =
            task.block_on_work(|| self.apply_once(id, lane, sequence, calls)).await
        else {
            return WorkerReply::Unavailable("an earlier copy of the request is still running".into());
        };
        if !acks.is_empty()
            && let Err(error) = self.shared.wait_for_async(end).await
        {
            acks.into_iter().for_each(|index| answers[index] = failure(error.clone()));
        }
        if let Some(answer) = answers.iter().find(|answer| !answer.delivered().is_empty()) {
            self.confirm_deliveries(task, matches!(answer, WorkerAnswer::Leases(_))).await;
        }
        if self.shared.queue.is_lost() {
            // The jobs may have been finished elsewhere, and the errors are those of this node, not of the queue.
            let is_kept = |answer: &WorkerAnswer| {
                !matches!(
                    answer,
                    WorkerAnswer::Jobs(_)
                        | WorkerAnswer::Leases(_)
                        | WorkerAnswer::Failed(_)
                        | WorkerAnswer::Expired
                        | WorkerAnswer::Resumed(_)
                )
            };
            if !answers.iter().all(is_kept) {
                self.state.lock().expires = Deadline::after(Duration::ZERO);
                return WorkerReply::Lost { is_certain: false };
            }
        }
        drop(busy);
        if answers.iter().all(|answer| matches!(answer, WorkerAnswer::Postponed)) {
            // The client asks again at once.
            task.completes(FRESHNESS_CHECK, std::future::pending()).await;
        }
        WorkerReply::Answers(answers)
    }

    /// Runs `calls`, or returns the effect of their earlier copy. Returns `None` while that is running. Blocks.
    fn apply_once(&self, id: SessionId, lane: usize, sequence: u64, calls: &[WorkerCall]) -> Option<Applied> {
        match &mut self.state.lock().lanes[lane] {
            lane if lane.sequence < sequence => *lane = Lane { sequence, applied: None },
            lane => return lane.applied.clone().filter(|_| lane.sequence == sequence),
        }
        let applied = self.apply(take_id(id, lane, sequence), calls);
        let mut state = self.state.lock();
        state.busy = (state.held.len() + state.leases.len() > 0).then(|| Arc::clone(&self.shared.queue.busy_sessions));
        let lane = &mut state.lanes[lane];
        if lane.sequence == sequence {
            lane.applied = Some(applied.clone());
        }
        Some(applied)
    }

    /// Waits in a cluster until a quorum has confirmed that this node has the queue open, or the queue is lost.
    ///
    /// A node that is cut off does not know that another has taken over its queue, and may take jobs that were acked
    /// there. Its delivery counts are then never committed (CHANGELOG-4). If they wait for the acks, or `are_leases` and have none,
    /// the leader is asked instead, which costs no fsync.
    async fn confirm_deliveries(&self, task: &impl TaskContext, are_leases: bool) {
        let queue = &self.shared.queue;
        let changelog = queue.table.changelog();
        let is_confirmed = queue.context.role().is_standalone()
            || (are_leases || changelog.has_deferred())
                && task.block_on_work(|| changelog.is_confirmed_by_leader()).await;
        if !is_confirmed && are_leases {
            task.block_on_work(|| changelog.confirm().unwrap_or_else(|error| changelog.give_up(error))).await;
        } else if !is_confirmed {
            changelog.flush_deferred();
            // After an error, the queue is lost.
            let _ = changelog.until_synced(changelog.end()).await;
        }
    }

    fn apply(&self, take: TakeId, calls: &[WorkerCall]) -> Applied {
        let want = |max: u64, lock| Want { take: Some(take), ..Want::jobs(count(max), lock) };
        let (mut answers, mut acked, mut acks, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        let (mut postponed, mut postponed_end) = (Vec::new(), 0);
        for call in calls {
            let answer = match call {
                _ if call.is_take() && bytes >= REPLY_BYTES_MAX => Ok(WorkerAnswer::Postponed),
                // SeqCst: pairs with the store in `QueueRegistry::drain`.
                _ if call.is_take() && self.shared.queue.is_draining.load(Ordering::SeqCst) => {
                    Ok(WorkerAnswer::Postponed)
                }
                WorkerCall::Take { max, lock } => self.take(want(*max, *lock), &mut bytes),
                WorkerCall::Lease { max, ahead } => {
                    let has_leases = self.shared.queue.context.role().releases() != Releases::Mixed;
                    self.take(Want { ahead: has_leases.then(|| count(*ahead)), ..want(*max, WHILE_HELD) }, &mut bytes)
                }
                WorkerCall::SettleLeased(number, offsets, settlement) => {
                    match (self.leased(*number, offsets, settlement), settlement) {
                        (None, _) => Ok(WorkerAnswer::Expired),
                        (Some(jobs), Settlement::Ack) => {
                            acked.push(jobs);
                            acks.push(answers.len());
                            Ok(WorkerAnswer::Done)
                        }
                        (Some(jobs), settlement) => {
                            let (result, unsettled) = jobs.settle(settlement.clone());
                            // The lease still has these jobs.
                            drop(unsettled.map(Delivery::into_lease));
                            result.map(|()| WorkerAnswer::Done)
                        }
                    }
                }
                WorkerCall::Settle(number, settlement) => match (self.remove(*number), settlement) {
                    (None, _) => Ok(WorkerAnswer::Expired),
                    (Some(job), Settlement::Ack) => {
                        acked.push(job);
                        acks.push(answers.len());
                        Ok(WorkerAnswer::Done)
                    }
                    (Some(job), settlement) => self.settle(*number, job, settlement).map(|()| {
                        if let Some(end) = self.shared.end_to_replicate(settlement) {
                            postponed.push(answers.len());
                            postponed_end = end;
                        }
                        WorkerAnswer::Done
                    }),
                },
                WorkerCall::Redrive(max) => {
                    self.shared.redrive(*max, Redrive::InPlace, &self.caller).map(WorkerAnswer::Redriven)
                }
                WorkerCall::Metrics if self.is_catching_up() => Ok(WorkerAnswer::Postponed),
                WorkerCall::Metrics => self.metrics(),
                WorkerCall::CatchUp => self.shared.catch_up().map(|()| WorkerAnswer::Done),
                WorkerCall::AckMoved => Err(Error::Unsupported { what: "this call is reserved".into() }),
                WorkerCall::Resume(requests) => self.resume(requests),
                WorkerCall::UndoTake(missed) => self.shared.undo_take(*missed).map(|()| WorkerAnswer::Done),
                WorkerCall::Refused(error) => Ok(WorkerAnswer::Failed(error.clone())),
            };
            answers.push(answer.unwrap_or_else(failure));
        }
        let end = append_acks(&self.shared, &mut acked, |index, error| answers[acks[index]] = failure(error));
        drop(acked);
        acks.retain(|index| matches!(answers[*index], WorkerAnswer::Done));
        if calls.iter().any(|call| matches!(call, WorkerCall::Settle(..) | WorkerCall::SettleLeased(..))) {
            self.isolation.note_delivery_end();
        }
        acks.extend(postponed);
        Applied { answers, acks, end: end.max(postponed_end) }
    }

    fn is_catching_up(&self) -> bool {
        self.shared.freshness() == Freshness::CatchingUp
    }

    fn remove(&self, number: u64) -> Option<Delivery> {
        self.state.lock().held.remove(&number)
    }

    /// Returns the delivery of the leased jobs at `offsets`, unless some are settled or `settlement` does not apply to a lease. Unless
    /// that is a backoff, the session no longer has them.
    fn leased(&self, number: u64, offsets: &Range<Offset>, settlement: &Settlement) -> Option<Delivery> {
        let applies = match settlement {
            Settlement::Ack | Settlement::Drop { .. } | Settlement::ReleaseInPlace | Settlement::BackOff(_) => true,
            Settlement::RejectUndecodable { .. } => offsets.start.checked_add(1) == Some(offsets.end),
            _ => false,
        };
        let mut state = self.state.lock();
        let (lease, unsettled) = state.leases.get_mut(&number).filter(|_| applies && !offsets.is_empty())?;
        unsettled.end_of(offsets.start).filter(|end| *end >= offsets.end)?;
        let jobs = lease.part(offsets.clone());
        if !matches!(settlement, Settlement::BackOff(_)) {
            unsettled.remove_all(offsets.clone());
        }
        let ended = (unsettled.len() == 0).then(|| state.leases.remove(&number));
        drop(state);
        drop(ended);
        Some(jobs)
    }

    /// Takes the ready jobs that fit into the reply, and adds their size to `bytes`.
    fn take(&self, mut want: Want, bytes: &mut usize) -> Result<WorkerAnswer> {
        let (held, job_bytes) = {
            let state = self.state.lock();
            (state.held.len() + state.leases.len(), state.job_bytes)
        };
        if held >= HELD_MAX {
            let limit = format!("a remote handle can hold {HELD_MAX} jobs; finish or drop some");
            return Err(Error::InvalidConfig { setting: "held jobs", value: held.to_string(), limit });
        }
        self.taker.note_take(&self.shared);
        let fitting = ((REPLY_BYTES_MAX - *bytes) / job_bytes).clamp(1, HELD_MAX - held);
        want.max = want.max.min(if want.ahead.is_some() { LEASED_MAX } else { fitting });
        want.ahead = want.ahead.map(|ahead| ahead.min(LEASED_MAX - want.max));
        // A lease is sent whole, so it leaves room for the offsets and lengths of its values.
        let room = if want.ahead.is_some() { (REPLY_BYTES_MAX - *bytes) / 4 * 3 } else { REPLY_BYTES_MAX - *bytes };
        let was_behind = self.is_catching_up();
        let taken = self.shared.take_for(&self.isolation, want, room.max(1))?;
        let (mut jobs, mut problem, was_empty) = (Vec::new(), None, taken.is_empty());
        for mut job in taken {
            let run = job.taken.run.take();
            let job = Delivery::new(&self.shared, job);
            let encode = || run.as_ref().map_or_else(|| encode_copy(&job.record()), encode_run);
            let copy = (*bytes < REPLY_BYTES_MAX).then(encode).transpose();
            let batch = match copy {
                Ok(Some(batch)) if *bytes == 0 || *bytes + batch.len() <= REPLY_BYTES_MAX => batch,
                Ok(batch) => {
                    batch.into_iter().for_each(|batch| self.state.lock().job_bytes = batch.len());
                    *bytes = REPLY_BYTES_MAX;
                    job.give_back();
                    continue;
                }
                Err(error) => {
                    drop(job.with_error(&error));
                    problem = Some(error);
                    continue;
                }
            };
            *bytes += batch.len();
            let topic = self.settings.topics.iter().position(|topic| topic == job.topic().as_str());
            let topic = topic.expect("the queue was opened with the topics of this session");
            let (partition, delivery, mut state) = (job.partition(), job.delivery_count(), self.state.lock());
            state.job_bytes = batch.len();
            let number = state.add(job);
            jobs.push(DeliveredJob { number, topic, partition, delivery, batch: batch.into() });
        }
        if !was_empty && want.lock < HEARTBEAT_INTERVAL {
            // The heartbeats that wait do not know of this timeout.
            self.shared.queue.changed.notify_all();
        }
        match problem {
            Some(error) if jobs.is_empty() => Err(error),
            _ if jobs.is_empty() && (!was_empty || was_behind || self.is_catching_up()) => Ok(WorkerAnswer::Postponed),
            _ if want.ahead.is_some() => Ok(WorkerAnswer::Leases(jobs)),
            _ => Ok(WorkerAnswer::Jobs(jobs)),
        }
    }

    fn settle(&self, number: u64, job: Delivery, settlement: &Settlement) -> Result<()> {
        let (result, job) = job.settle(settlement.clone());
        job.into_iter().for_each(|job| self.state.lock().hold(number, job));
        result
    }

    fn resume(&self, requests: &[Resumption]) -> Result<WorkerAnswer> {
        let requests = Vec::from_iter(requests.iter().map(|request| (*request, StopHandle::new())));
        let results = self.shared.resume(&self.isolation, &requests)?;
        let mut state = self.state.lock();
        Ok(WorkerAnswer::Resumed(results.into_iter().map(|it| it.map(|job| state.add(job))).collect()))
    }
}

/// The process that has opened a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Client {
    /// A random number that its sessions share.
    pub(super) number: u64,
    pub(super) is_node: bool,
    pub(super) is_channel: bool,
    /// A random number that the sessions of one handle share.
    pub(super) handle: Option<u64>,
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Encodes the records of a lease as one batch. A channel needs no headers.
fn encode_run(records: &Records) -> Result<Vec<u8>> {
    let mut builder = BatchBuilder::with_buffer(Vec::with_capacity(records.size() + 16 * records.len() + 128));
    let (buffer, locations) = records.located();
    for record in locations.iter().map(|location| location.view(buffer)) {
        let copy = Record { key: record.key, value: record.value, ..Record::new("") };
        builder.push(&copy, record.timestamp()).map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
    }
    Ok(take_at(builder, records.offset(0)))
}

fn failure(error: Error) -> WorkerAnswer {
    match error {
        Error::DeliveryExpired { .. } => WorkerAnswer::Expired,
        error => WorkerAnswer::Failed(CallError::from(error)),
    }
}
