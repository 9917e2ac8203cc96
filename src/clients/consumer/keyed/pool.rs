//! The worker threads of `for_each_key`, and the state that they share with the dispatcher.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Scope};

use crate::broker::partition::Partition;
use crate::clients::consumer::batch::ConsumerRecord;
use crate::clients::consumer::fetcher::PinnedRecord;
use crate::clients::consumer::keyed::schedule::{JobId, Schedule, TrackId};
use crate::common::error::{Error, Result};
use crate::common::record::OwnedRecord;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::sync::plain::{Condvar, Mutex, MutexGuard};
use crate::ring::Notify;

/// The state that the worker threads of `for_each_key` share with the dispatcher, the thread that polls and commits.
pub(crate) struct Pool<E> {
    /// The records in flight, the count of processed records, and the failures. User code never runs under this lock.
    state: Mutex<State<E>>,
    /// Condition variable that wakes the worker threads when a record is ready to process or `ForEachKey::run` is
    /// ending.
    for_workers: Condvar,
    /// Wakes the dispatcher. It is signalled when more records may be fetched, all workers become idle, the last
    /// started record of a revoked partition finishes, or a record fails.
    for_dispatcher: Notify,
    in_flight_max: usize,
}

pub(crate) struct State<E> {
    pub(crate) schedule: Schedule<Work>,
    /// Whether the dispatcher has stopped fetching because of `max_in_flight`, and is waiting for records to finish.
    pub(crate) wants_room: bool,
    records_done: u64,
    failures: Vec<Failure<E>>,
}

/// A record that is waiting for a worker, with its partition.
pub(crate) struct Work {
    pub(crate) held: PinnedRecord,
    pub(crate) partition: Arc<Partition>,
}

/// A record whose callback returned an error or panicked.
pub(crate) struct Failure<E> {
    track: TrackId,
    pub(crate) record: FailedRecord,
    pub(crate) reason: Reason<E>,
}

pub(crate) enum Reason<E> {
    Refused(E),
    Panicked(String),
}

/// A record for which the callback of [`ForEachKey::run`](crate::ForEachKey::run) failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedRecord {
    /// The record's topic and partition.
    pub partition: TopicPartition,
    /// The record's offset. This is now the consumer's position in the partition, and also the group's committed offset
    /// unless the commit failed.
    pub offset: Offset,
    /// A copy of the record.
    pub record: OwnedRecord,
    /// The error from committing the finished records, if that commit failed.
    pub commit_error: Option<Error>,
}

impl fmt::Display for FailedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, offset, commit_error, .. } = self;
        write!(f, "offset {offset} of {partition} failed, ")?;
        match commit_error {
            None => write!(f, "all earlier records were processed"),
            Some(error) => write!(f, "all earlier records were processed but not committed ({error})"),
        }
    }
}

/// Picks the failure to report. Takes the partition in which a record failed first, and returns the failure with the
/// lowest offset in that partition.
pub(crate) fn earliest_failure<E>(mut failures: Vec<Failure<E>>) -> Option<Failure<E>> {
    let track = failures.first()?.track;
    failures.retain(|failure| failure.track == track);
    failures.into_iter().min_by_key(|failure| failure.record.offset)
}

impl Work {
    fn record(&self) -> ConsumerRecord<'_> {
        let TopicPartition { topic, partition } = self.partition.name();
        ConsumerRecord::new(self.held.record(), topic, *partition)
    }

    fn failed(&self) -> FailedRecord {
        let record = self.held.record();
        FailedRecord {
            partition: self.partition.name().clone(),
            offset: record.offset(),
            record: record.to_owned_record(),
            commit_error: None,
        }
    }

    /// Calls the user's callback `work` on this record. Returns the callback's error or panic message, or `None` on
    /// success.
    fn run<E>(&self, work: &impl Fn(ConsumerRecord<'_>) -> Result<(), E>) -> Option<Reason<E>> {
        // Unwind safety: the callback can only leave its own state inconsistent, and the caller is told about the
        // panic.
        match catch_unwind(AssertUnwindSafe(|| work(self.record()))) {
            Ok(done) => done.err().map(Reason::Refused),
            Err(panic) => {
                let message = panic_message(&*panic).to_owned();
                // Leak the payload: its destructor is user code and could panic too.
                std::mem::forget(panic);
                Some(Reason::Panicked(message))
            }
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no panic message")
}

impl<E> Pool<E> {
    pub(crate) fn new(in_flight_max: usize) -> Self {
        let state = State { schedule: Schedule::new(), wants_room: false, records_done: 0, failures: Vec::new() };
        Self { state: Mutex::new(state), for_workers: Condvar::new(), for_dispatcher: Notify::new(), in_flight_max }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State<E>> {
        self.state.lock()
    }

    /// Wakes all workers.
    pub(crate) fn notify_workers(&self) {
        self.for_workers.notify_all();
    }

    /// Returns the notifier with which workers wake the dispatcher, the thread that polls and commits.
    pub(crate) fn notifier(&self) -> &Notify {
        &self.for_dispatcher
    }

    /// Returns how many more records may be fetched; see [`State::room`].
    pub(crate) fn room(&self, state: &State<E>) -> usize {
        state.room(self.in_flight_max)
    }

    /// Runs one worker thread: calls the user's callback `work` on each ready record until `ForEachKey::run` ends.
    fn work(&self, work: &impl Fn(ConsumerRecord<'_>) -> Result<(), E>) {
        let mut state = self.state.lock();
        loop {
            let Some(job) = state.schedule.begin() else {
                if state.schedule.is_ending() && state.schedule.is_idle() {
                    self.for_workers.notify_all();
                    return;
                }
                self.for_workers.wait(&mut state);
                continue;
            };
            drop(state);
            let failure = job.payload.run(work).map(|reason| (job.payload.failed(), reason));
            drop(job.payload); // may unmap a segment
            state = self.state.lock();
            // Finishing makes at most one more record ready, and this thread takes the next one itself, so no other
            // worker needs waking.
            match failure {
                None => {
                    state.records_done += 1;
                    state.schedule.finish(job.id);
                }
                Some((record, reason)) => {
                    state.schedule.fail(job.id);
                    state.failures.push(Failure { track: job.id.track, record, reason });
                }
            }
            if state.should_wake_dispatcher(job.id, self.in_flight_max) {
                drop(state);
                self.for_dispatcher.notify_all();
                state = self.state.lock();
            }
        }
    }

    /// Returns the number of successfully processed records, and the failures.
    pub(crate) fn into_outcome(self) -> (u64, Vec<Failure<E>>) {
        let state = self.state.into_inner();
        (state.records_done, state.failures)
    }
}

impl<E: Send> Pool<E> {
    /// Starts the worker threads.
    pub(crate) fn start<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        threads: usize,
        work: &'scope (impl Fn(ConsumerRecord<'_>) -> Result<(), E> + Sync),
    ) -> Result<()> {
        for _ in 0..threads {
            let started = thread::Builder::new().name("headwater-key".into()).spawn_scoped(scope, || self.work(work));
            started.map_err(|error| Error::io("start a thread for", "for_each_key", error))?;
        }
        Ok(())
    }
}

impl<E> State<E> {
    /// Returns how many more records may be fetched without exceeding `in_flight_max`. To avoid inefficient small
    /// fetches, returns 0 if less than a quarter of that limit is free and records are still waiting for a worker.
    fn room(&self, in_flight_max: usize) -> usize {
        let room = in_flight_max.saturating_sub(self.schedule.outstanding());
        if room >= in_flight_max.div_ceil(4) || !self.schedule.is_ready() { room } else { 0 }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns whether a worker that has just ended the job `done` must wake the polling thread: a record failed, all
    /// workers are idle, a revoked partition has no work left, or more records may be fetched.
    fn should_wake_dispatcher(&self, done: JobId, in_flight_max: usize) -> bool {
        self.has_failed()
            || self.schedule.is_idle()
            || self.schedule.has_ended(done.track)
            || self.wants_room && self.room(in_flight_max) > 0
    }
}

/// A guard that stops the workers when dropped, even if the dispatcher panics.
pub(crate) struct ShutdownGuard<'p, E>(&'p Pool<E>);

impl<'p, E> ShutdownGuard<'p, E> {
    pub(crate) fn new(pool: &'p Pool<E>) -> Self {
        Self(pool)
    }
}

impl<E> Drop for ShutdownGuard<'_, E> {
    fn drop(&mut self) {
        self.0.state().schedule.end();
        self.0.notify_workers();
    }
}
