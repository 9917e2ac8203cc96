//! The threads that work on records, and what they share with the one that feeds them.

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Scope};

use crate::broker::partition::Partition;
use crate::clients::consumer::batch::ConsumerRecord;
use crate::clients::consumer::fetcher::Held;
use crate::clients::consumer::keyed::schedule::{Schedule, Ticket, TrackId};
use crate::common::error::{Error, Result};
use crate::common::record::OwnedRecord;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::sync::plain::{Condvar, Mutex, MutexGuard};
use crate::ring::Notify;

/// What the feeder and the workers share.
pub(crate) struct Pool<E> {
    /// Guards only itself. Nobody's work is done under it.
    state: Mutex<State<E>>,
    /// Something is ready to be worked on, or nothing will be any more.
    for_workers: Condvar,
    /// There is room, nothing is left to do, a partition can go, or something has failed.
    for_feeder: Notify,
    in_flight_max: usize,
}

pub(crate) struct State<E> {
    pub(crate) schedule: Schedule<Work>,
    /// The feeder waits for room.
    pub(crate) wants_room: bool,
    records_done: u64,
    failures: Vec<Failure<E>>,
}

/// A record that is held until it is worked on, and where it came from.
pub(crate) struct Work {
    pub(crate) held: Held,
    pub(crate) partition: Arc<Partition>,
}

/// A record that was not worked on.
pub(crate) struct Failure<E> {
    track: TrackId,
    pub(crate) record: FailedRecord,
    pub(crate) reason: Reason<E>,
}

pub(crate) enum Reason<E> {
    Refused(E),
    Panicked(String),
}

/// A record that could not be worked on.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FailedRecord {
    /// Its topic and partition.
    pub partition: TopicPartition,
    /// Its offset: where the consumer stands now in that partition, and, if it could be committed, the group.
    pub offset: Offset,
    /// The record itself.
    pub record: OwnedRecord,
    /// Why what was done could not be committed, if it could not.
    pub commit_error: Option<Error>,
}

impl fmt::Display for FailedRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, offset, commit_error, .. } = self;
        write!(f, "offset {offset} of {partition} failed, ")?;
        match commit_error {
            None => write!(f, "what lies before it is done"),
            Some(error) => write!(f, "what lies before it is done but not committed ({error})"),
        }
    }
}

/// The first failure, or one that lies before it in its partition.
pub(crate) fn worst<E>(mut failures: Vec<Failure<E>>) -> Option<Failure<E>> {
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

    /// Works on the record. Why it failed, if it did.
    fn run<E>(&self, work: &impl Fn(ConsumerRecord<'_>) -> Result<(), E>) -> Option<Reason<E>> {
        // What the work leaves half done is its owner's: he hears of it, and nothing of ours was in its hands.
        match catch_unwind(AssertUnwindSafe(|| work(self.record()))) {
            Ok(done) => done.err().map(Reason::Refused),
            Err(panic) => {
                let message = words_of(&*panic).to_owned();
                // Its destructor is a stranger's and might panic in turn.
                std::mem::forget(panic);
                Some(Reason::Panicked(message))
            }
        }
    }
}

fn words_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("without a word")
}

impl<E> Pool<E> {
    pub(crate) fn new(in_flight_max: usize) -> Self {
        let state = State { schedule: Schedule::new(), wants_room: false, records_done: 0, failures: Vec::new() };
        Self { state: Mutex::new(state), for_workers: Condvar::new(), for_feeder: Notify::new(), in_flight_max }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State<E>> {
        self.state.lock()
    }

    /// Tells the workers that something is ready.
    pub(crate) fn tell_workers(&self) {
        self.for_workers.notify_all();
    }

    /// News for the feeder.
    pub(crate) fn news(&self) -> &Notify {
        &self.for_feeder
    }

    /// How many more records may be read; see [`State::room`].
    pub(crate) fn room(&self, state: &State<E>) -> usize {
        state.room(self.in_flight_max)
    }

    /// Works on what is ready until nothing will be any more.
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
            // The next of its lane takes its place, and this thread goes on with that or another: nobody need be told.
            match failure {
                None => {
                    state.records_done += 1;
                    state.schedule.finish(job.ticket);
                }
                Some((record, reason)) => {
                    state.schedule.fail(job.ticket);
                    state.failures.push(Failure { track: job.ticket.track, record, reason });
                }
            }
            if state.is_news(job.ticket, self.in_flight_max) {
                drop(state);
                self.for_feeder.notify_all();
                state = self.state.lock();
            }
        }
    }

    /// How many records were worked on, and which of them failed.
    pub(crate) fn into_outcome(self) -> (u64, Vec<Failure<E>>) {
        let state = self.state.into_inner();
        (state.records_done, state.failures)
    }
}

impl<E: Send> Pool<E> {
    /// Starts the threads.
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
    /// How many more records may be read. None for a few: reading some by some would cost more than it brings,
    /// unless nobody has anything to do.
    fn room(&self, in_flight_max: usize) -> usize {
        let room = in_flight_max.saturating_sub(self.schedule.outstanding());
        if room >= in_flight_max.div_ceil(4) || !self.schedule.is_ready() { room } else { 0 }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Whether the feeder is to be woken, now that this one is done.
    fn is_news(&self, done: Ticket, in_flight_max: usize) -> bool {
        self.has_failed()
            || self.schedule.is_idle()
            || self.schedule.has_ended(done.track)
            || self.wants_room && self.room(in_flight_max) > 0
    }
}

/// Ends the workers when it is dropped, whatever becomes of the feeder.
pub(crate) struct Ending<'p, E>(&'p Pool<E>);

impl<'p, E> Ending<'p, E> {
    pub(crate) fn new(pool: &'p Pool<E>) -> Self {
        Self(pool)
    }
}

impl<E> Drop for Ending<'_, E> {
    fn drop(&mut self) {
        self.0.state().schedule.end();
        self.0.tell_workers();
    }
}
