//! Sends the batches of all producers of a remote broker, with one thread and one connection per leader.
//!
//! Each partition has a [`PartitionQueue`]. The thread of its leader takes the ready batches of all its queues into one
//! request, and keeps up to five requests in flight. A queue whose request fails goes to the routing thread, which finds
//! its leader again, gets producer IDs, and ends the retries at the request timeout.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::connector::Connector;
use super::leaders::{IDLE_MAX, Route};
use super::topics::{Scope, TopicMirror};
use super::verdicts::{append_at, full_disk, new_producer_id, verdict};
use crate::batch::Compression;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::append_request::AppendRequest;
use crate::broker::unseen_errors::UnseenErrors;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicPartition};
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::retry::timed_out;
use crate::remote::client::send::batch::Batch;
use crate::remote::client::send::partition_queue::{Finished, PartitionQueue, Verdict};
use crate::remote::client::send::request::Outgoing;
use crate::remote::client::send::window::RequestWindow;
use crate::remote::client::transaction::ProducerId;
use crate::remote::client::{Client, IN_FLIGHT_MAX};
use crate::ring::Notify;
use crate::wire::protocol::error_code;

/// The size of the unacknowledged batches from which a send waits (backpressure), like Kafka's `buffer.memory`.
const BUFFER_BYTES: usize = 32 << 20;

/// The longest wait for a thread that has taken failed batches from the queues to report them.
const REPORT_WAIT: Duration = Duration::from_secs(5);

thread_local! {
    /// Whether this is one of the sender's threads. A waker that sends on it must not wait for that very thread.
    static IS_SENDING: Cell<bool> = const { Cell::new(false) };
}

#[derive(Debug)]
pub(super) struct Sender {
    mirror: Arc<TopicMirror>,
    /// No batch is finished while this lock is held. Lock order: this lock, then the broker's [`UnseenErrors`].
    state: Mutex<State>,
    /// Wakes the threads when a queue may have work for them.
    work: Notify,
    /// Wakes the producers that wait for room, and a close, when batches have finished.
    drained: Notify,
    /// Whether the buffer is full, for a look without the lock.
    is_full: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The number of records that have failed since the close began, or `None` before that.
    failed_in_close: Option<u64>,
    queues: SortedMap<TopicIdPartition, PartitionQueue>,
    /// The queues that have batches.
    active: SortedSet<TopicIdPartition>,
    /// The topics that have had a producer that waits for durability.
    durable: SortedSet<TopicId>,
    /// The addresses that have a thread.
    leaders: SortedSet<String>,
    has_router: bool,
    /// The size of the batches that have not finished.
    bytes: usize,
    /// The number of records in those batches.
    records: u64,
    /// The number of threads that are still reporting the failures of batches which have left the queues.
    finishing: usize,
    is_closed: bool,
}

impl Sender {
    pub(super) fn new(mirror: &Arc<TopicMirror>) -> Arc<Self> {
        let (work, drained) = (Notify::new(), Notify::new());
        Arc::new(Self {
            mirror: Arc::clone(mirror),
            state: Mutex::default(),
            work,
            drained,
            is_full: AtomicBool::new(false),
        })
    }

    fn connector(&self) -> &Connector {
        &self.mirror.connector
    }

    /// Makes all later sends to a topic wait until the broker has made them durable.
    pub(super) fn require_durability(&self, topic: TopicId) {
        self.state.lock().durable.insert(topic);
    }

    pub(super) fn is_durable(&self, topic: TopicId) -> bool {
        self.state.lock().durable.contains(&topic)
    }

    /// Returns whether the buffer had room a moment ago.
    pub(super) fn has_room(&self) -> bool {
        // Relaxed: the flag is only a hint, and a wait looks at the state.
        !self.is_full.load(Ordering::Relaxed)
    }

    /// Blocks while the buffer is full. The caller must hold no lock.
    ///
    /// # Errors
    /// [`Error::Timeout`] after the request timeout.
    #[inline]
    pub(super) fn wait_for_room(&self) -> Result<()> {
        if self.has_room() || IS_SENDING.get() {
            return Ok(());
        }
        let (what, after) = ("waiting for room in the send buffer", self.connector().request_timeout());
        let has_room = || (self.state.lock().bytes < BUFFER_BYTES).then_some(());
        let way_out = "the broker takes records more slowly than they are sent; the record was not sent";
        self.drained.wait_without_spinning(Deadline::after(after), has_room).ok_or(Error::Timeout {
            what,
            after,
            way_out,
        })
    }

    fn note_size(&self, bytes: usize) {
        // Relaxed: the state's lock orders the stores.
        self.is_full.store(bytes >= BUFFER_BYTES, Ordering::Relaxed);
    }

    /// Queues a batch. Does not block.
    pub(super) fn submit(self: &Arc<Self>, key: TopicIdPartition, expected: Option<Offset>, request: AppendRequest) {
        let timeout = self.connector().request_timeout();
        let (len, mut batch) = (request.bytes.len(), Batch::new(request, expected, Deadline::after(timeout)));
        let Some(topic) = self.mirror.name_of(key.0) else {
            return batch.finish(Err(Error::TopicDeleted { topic: key.0.to_string() }));
        };
        // The producer lets a large record through if it may fit once it is compressed.
        let codec = self.connector().settings().codec;
        if codec != Compression::None
            && batch.count == 1
            && let Some(limit) =
                self.mirror.find(&topic).map(|it| it.config.max_message_bytes as usize).filter(|limit| len > *limit)
        {
            batch.encode(codec);
            let size = batch.bytes().len();
            if size > limit {
                return batch.finish(Err(Error::RecordTooLarge { topic: topic.to_string(), size, limit }));
            }
        }
        let mut state = self.state.lock();
        if state.is_closed {
            drop(state);
            return batch.finish(Err(Error::Closed { what: "the broker" }));
        }
        if !state.has_router {
            let this = Arc::clone(self);
            if let Err(error) = super::spawn("headwater-route", move || this.route()) {
                drop(state);
                return batch.finish(Err(error));
            }
            state.has_router = true;
        }
        let place = || Place { topic_id: key.0, name: TopicPartition { topic, partition: key.1 } };
        state.records += u64::from(batch.count);
        state.queues.entry(key).or_insert_with(|| PartitionQueue::new(place(), timeout)).batches.push(batch);
        state.active.insert(key);
        state.bytes += len;
        self.note_size(state.bytes);
        drop(state);
        self.work.notify_all();
    }

    /// Waits until every batch has finished. After `deadline`, it waits only for the partitions whose sends succeed,
    /// however slowly.
    pub(super) fn wait_until_idle(&self, deadline: Deadline) {
        if !IS_SENDING.get() {
            self.drained.wait_without_spinning(deadline, || self.state.lock().active.is_empty().then_some(()));
            let are_failing = |state: &State| state.active.iter().all(|key| state.queues[key].is_failing());
            self.drained.wait_without_spinning(Deadline::never(), || are_failing(&self.state.lock()).then_some(()));
            // The close must see the errors of the last batches. Their wakers are user code, so this wait has a limit.
            let has_reported = || (self.state.lock().finishing == 0).then_some(());
            self.drained.wait_without_spinning(Deadline::after(REPORT_WAIT), has_reported);
        }
    }

    /// Starts to count the records that fail.
    pub(super) fn begin_close(&self) {
        self.state.lock().failed_in_close.get_or_insert(0);
    }

    /// Fails the batches that are not in flight, and ends the threads. The first call returns the number of records
    /// that have failed since the close began or are still unacknowledged, and later calls return 0. Unacknowledged
    /// records add an error to `unseen_errors`.
    pub(super) fn close(&self, unseen_errors: &UnseenErrors) -> u64 {
        let (what, after) = ("sending the pending records, which may be lost,", self.connector().request_timeout());
        self.update(|state, _| {
            if std::mem::replace(&mut state.is_closed, true) {
                return 0;
            }
            if state.records > 0 {
                let unexplained = Error::Timeout { what, after, way_out: "flush the producers before the close" };
                let cause = state.active.iter().find_map(|key| state.queues[key].cause());
                unseen_errors.add(cause.map_or(unexplained, |cause| timed_out(what, after, cause)));
            }
            state.failed_in_close.unwrap_or(0) + state.records
        })
    }

    /// Changes the state, and then finishes the batches that have ended and wakes the threads.
    fn update<R>(&self, change: impl FnOnce(&mut State, &mut Finished) -> R) -> R {
        let (mut finished, mut state) = (Vec::new(), self.state.lock());
        let result = change(&mut state, &mut finished);
        let State { queues, active, bytes, records, is_closed, failed_in_close, .. } = &mut *state;
        if *is_closed {
            let closed = Error::Closed { what: "the broker" };
            queues.values_mut().for_each(|queue| queue.fail_waiting(&closed, &mut finished));
        }
        *bytes -= finished.iter().map(|(batch, _)| batch.weight).sum::<usize>();
        for (batch, result) in &finished {
            *records -= u64::from(batch.count);
            if let (Some(failed), Err(_)) = (&mut *failed_in_close, result) {
                *failed += u64::from(batch.count);
            }
        }
        self.note_size(*bytes);
        active.retain(|key| queues.get(key).is_some_and(|queue| !queue.batches.is_empty()));
        let has_failure = finished.iter().any(|(_, result)| result.is_err());
        state.finishing += usize::from(has_failure);
        drop(state);
        finished.into_iter().for_each(|(batch, result)| batch.finish(result));
        if has_failure {
            self.state.lock().finishing -= 1;
        }
        self.drained.notify_all();
        self.work.notify_all();
        result
    }

    /// Runs the routing thread.
    fn route(self: Arc<Self>) {
        IS_SENDING.set(true);
        while let Some(places) = self.wait_for_unrouted() {
            let routes = self.mirror.find_leaders(&places);
            let lacks_producer = |place: &Place| self.state.lock().queues[&key_of(place)].batches.producer.is_none();
            let mut routed = places.iter().zip(&routes).filter(|(_, route)| matches!(route, Route::Leader(..)));
            // One new ID serves all queues, because none of them has used it.
            let producer = routed.any(|(place, _)| lacks_producer(place));
            let producer = producer
                .then(|| self.connector().attempt(|client| new_producer_id(client, self.mirror.is_standalone())));
            let limit = |place: &Place| Some(self.mirror.find(&place.name.topic)?.config.max_message_bytes as usize);
            let limits = Vec::from_iter(places.iter().map(limit));
            self.update(|state, finished| {
                for ((place, route), limit) in places.iter().zip(routes).zip(limits) {
                    let queue = state.queues.get_mut(&key_of(place)).expect("only this thread removes queues");
                    queue.batch_bytes_max = limit.unwrap_or(queue.batch_bytes_max);
                    match self.assign(queue, route, producer.as_ref(), &mut state.leaders) {
                        Ok(()) => queue.expire(finished),
                        Err(error) => queue.fail_waiting(&error, finished),
                    }
                }
            });
        }
    }

    /// Waits until queues need a route, and returns their partitions. Returns `None` once the sender is closed.
    fn wait_for_unrouted(&self) -> Option<Vec<Place>> {
        loop {
            let next_retry = |state: &State| state.unrouted().map(|queue| queue.retry_at).min();
            let due = next_retry(&self.state.lock());
            let ready = || {
                let state = self.state.lock();
                (state.is_closed || next_retry(&state) != due).then_some(())
            };
            let is_idle = self.work.wait_without_spinning(due.unwrap_or(Deadline::after(IDLE_MAX)), ready).is_none();
            if is_idle && due.is_none() {
                self.forget_deleted();
            }
            let state = self.state.lock();
            let due = state.unrouted().filter(|queue| queue.retry_at.left().is_none());
            let places: Vec<_> = due.map(|queue| queue.place.clone()).collect();
            if state.is_closed || !places.is_empty() {
                return (!state.is_closed).then_some(places);
            }
        }
    }

    /// Removes the empty queues of deleted topics.
    fn forget_deleted(&self) {
        let mut deleted: SortedSet<_> = self.state.lock().queues.keys().map(|key| key.0).collect();
        deleted.retain(|id| self.mirror.name_of(*id).is_none());
        let mut state = self.state.lock();
        state.queues.retain(|key, queue| !queue.batches.is_empty() || !deleted.contains(&key.0));
        state.durable.retain(|id| !deleted.contains(id));
    }

    /// Gives a queue its leader and a producer ID, and starts the leader's thread.
    fn assign(
        self: &Arc<Self>,
        queue: &mut PartitionQueue,
        route: Route,
        producer: Option<&Result<ProducerId, ClientError>>,
        leaders: &mut SortedSet<String>,
    ) -> Result<()> {
        match (route, producer.filter(|_| queue.batches.producer.is_none())) {
            (Route::Failed(error), _) => return Err(error),
            (Route::Unknown(cause), _) => queue.fail_over(cause),
            (Route::Leader(..), Some(Err(cause))) if cause.may_pass() => queue.fail_over(cause.duplicate()),
            // Permission to write to any topic is enough for an ID.
            (Route::Leader(..), Some(Err(error))) if error.code() == Some(error_code::CLUSTER_AUTHORIZATION_FAILED) => {
                let topic = Resource::topic(queue.place.name.topic.as_str());
                return Err(self.connector().denied(Operation::Write, &topic));
            }
            (Route::Leader(..), Some(Err(error))) => {
                return Err(full_disk(&queue.place, error).unwrap_or_else(|| self.connector().error(error.duplicate())));
            }
            (Route::Leader(address, _), producer) => {
                if !leaders.contains(&address) {
                    let (this, leader) = (Arc::clone(self), address.clone());
                    super::spawn("headwater-send", move || this.send_to(&leader))?;
                    leaders.insert(address.clone());
                }
                queue.batches.producer =
                    queue.batches.producer.or(producer.and_then(|producer| producer.as_ref().ok().copied()));
                queue.leader = queue.batches.producer.map(|_| address);
            }
        }
        Ok(())
    }

    /// Runs the thread of the leader at `address`, until it is idle or the sender is closed.
    fn send_to(&self, address: &str) {
        IS_SENDING.set(true);
        let mut link = Link { sender: self, address, client: None, turn: None, window: RequestWindow::new() };
        loop {
            if link.window.in_flight() == 0 {
                let has_work = || self.state.lock().has_work_for(address).then_some(());
                self.work.wait_without_spinning(Deadline::after(IDLE_MAX), has_work);
                let mut state = self.state.lock();
                if state.is_closed || !state.has_work_for(address) {
                    state.leaders.remove(address);
                    state.led_by(address).for_each(|queue| queue.leader = None);
                    return;
                }
            }
            if let Err(error) = link.step() {
                link.fail(&error);
            }
        }
    }
}

fn key_of(place: &Place) -> TopicIdPartition {
    (place.topic_id, place.name.partition)
}

impl State {
    fn unrouted(&self) -> impl Iterator<Item = &PartitionQueue> {
        self.active.iter().map(|key| &self.queues[key]).filter(|queue| queue.needs_route())
    }

    fn led_by(&mut self, address: &str) -> impl Iterator<Item = &mut PartitionQueue> {
        self.queues.values_mut().filter(move |queue| queue.leader.as_deref() == Some(address))
    }

    fn ready_for(&self, address: &str, key: &TopicIdPartition) -> Option<&Batch> {
        Some(&self.queues[key]).filter(|queue| queue.leader.as_deref() == Some(address))?.ready()
    }

    fn has_work_for(&self, address: &str) -> bool {
        self.is_closed || self.active.iter().any(|key| self.ready_for(address, key).is_some())
    }
}

/// The connection to one leader, with its requests in flight.
struct Link<'a> {
    sender: &'a Sender,
    address: &'a str,
    client: Option<Client>,
    window: RequestWindow,
    /// The partition with which the next request starts, so that each gets its turn.
    turn: Option<TopicIdPartition>,
}

impl Link<'_> {
    /// Sends one request if there are ready batches, and otherwise waits for the oldest response.
    fn step(&mut self) -> Result<(), ClientError> {
        let connector = self.sender.connector();
        let mut client = match self.client.take() {
            Some(client) => client,
            None => connector.try_client_at(self.address, connector.attempt_timeout())?,
        };
        let mut outgoing = self.window.new_request(&mut client, None)?;
        if self.window.in_flight() < IN_FLIGHT_MAX && !self.window.must_wait() {
            self.fill(&mut outgoing);
            outgoing.prepare(connector.settings().codec, false);
        }
        if let Some((_, first)) = outgoing.batches.first() {
            match first.expected.map(|expected| append_at(&mut client, &outgoing, expected)) {
                None => self.window.send(&mut client, None, None, outgoing)?,
                Some(Ok(verdict)) => self.settle(outgoing, vec![verdict]),
                Some(Err(error)) => self.window.add_failed(outgoing, error)?,
            }
        } else if let Some((outgoing, results)) = self.window.receive(&mut client)? {
            let batches = outgoing.batches.iter().zip(results);
            let verdicts = batches.map(|((place, batch), result)| verdict(connector, place, batch, result)).collect();
            self.settle(outgoing, verdicts);
        }
        self.client = Some(client);
        Ok(())
    }

    /// Takes the batches of the next request.
    fn fill(&mut self, outgoing: &mut Outgoing) {
        outgoing.is_durable = !self.sender.connector().is_headwater();
        let mut state = self.sender.state.lock();
        let turn = self.turn.take().unwrap_or((TopicId(0), 0));
        let keys = state.active.range(turn..).chain(state.active.range(..turn));
        let keys: Vec<_> = keys.filter(|key| state.ready_for(self.address, key).is_some()).copied().collect();
        for key in keys {
            if !outgoing.take_from(state.queues.get_mut(&key).expect("an active queue exists")) {
                self.turn = Some(key);
                break;
            }
            outgoing.is_durable |= state.durable.contains(&key.0);
        }
    }

    /// Returns the error that a local broker has for a batch of `size` bytes, if the topic's current limit explains the refusal.
    fn too_large(&self, place: &Place, size: usize) -> Option<Error> {
        let (mirror, topic) = (&self.sender.mirror, &place.name.topic);
        let limit = || Some(mirror.find(topic)?.config.max_message_bytes as usize).filter(|limit| *limit < size);
        let reload = || self.sender.connector().attempt(|client| mirror.reload(client, Scope::One(topic))).ok();
        let limit = limit().or_else(|| reload().and_then(|_| limit()))?;
        Some(Error::RecordTooLarge { topic: topic.to_string(), size, limit })
    }

    fn settle(&self, outgoing: Outgoing, mut verdicts: Vec<Verdict>) {
        for ((place, batch), verdict) in outgoing.batches.iter().zip(&mut verdicts) {
            match verdict {
                Verdict::Stored(base) => {
                    self.sender.mirror.advance_end(key_of(place), base.saturating_add(batch.count.into()));
                }
                Verdict::TooLarge(error) if let Some(typed) = self.too_large(place, batch.bytes().len()) => {
                    *error = typed
                }
                _ => {}
            }
        }
        self.sender.update(|state, finished| {
            for ((place, batch), verdict) in outgoing.batches.into_iter().zip(verdicts) {
                let queue = state.queues.get_mut(&key_of(&place)).expect("a queue with a batch in flight exists");
                queue.settle(batch, verdict, finished);
            }
        });
    }

    /// Gives up the connection, and hands all queues of its leader to the routing thread.
    fn fail(&mut self, error: &ClientError) {
        let is_final = !error.may_pass() && !error.is_retriable();
        let verdict = || match is_final {
            true => Verdict::Refused(self.sender.connector().error(error.duplicate())),
            false => Verdict::Failed(error.duplicate()),
        };
        while let Some(outgoing) = self.window.abandon_oldest(error) {
            let verdicts = outgoing.batches.iter().map(|_| verdict()).collect();
            self.settle(outgoing, verdicts);
        }
        let failure = is_final.then(|| self.sender.connector().error(error.duplicate()));
        self.sender.update(|state, finished| {
            state.led_by(self.address).for_each(|queue| match &failure {
                Some(failure) => queue.fail_waiting(failure, finished),
                None => queue.fail_over(error.duplicate()),
            });
        });
    }
}
