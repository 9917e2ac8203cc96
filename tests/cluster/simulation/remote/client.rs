//! One client process: a `Broker::connect` handle with a producer, a member of the group and a worker of the queue.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use headwater::codec::Utf8;
use headwater::{
    AtomicBatch, Backoff, Broker, Delivery, Error, Job, JobOptions, Producer, Queue, Record, Result, Start, StopHandle,
};

use super::history::{History, decode, encode};
use crate::random::Random;
use crate::report::lock;

pub(super) const ORDERS: &str = "orders";
/// The topic to which workers send the output of `ack_with`.
pub(super) const RECEIPTS: &str = "receipts";
pub(super) const PARTITIONS: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The longest wait of a poll or a take, after which the thread checks whether it has to stop.
const WAIT: Duration = Duration::from_millis(500);

pub(super) fn open_queue(broker: &Broker) -> Result<Queue> {
    let queue = broker.queue("mailers").topic(ORDERS).visibility_timeout(Duration::from_secs(5));
    // The typed worker needs a dead-letter topic, but no job may reach it.
    queue.dead_letter("dead").max_deliveries(1000).backoff(Backoff::fixed(Duration::from_millis(100))).build()
}

pub(super) fn connect(seeds: &[String], number: u32) -> Result<Broker> {
    Broker::connect(seeds).client_id(number.to_string()).request_timeout(REQUEST_TIMEOUT).insecure().open()
}

pub(super) struct Client {
    pub(super) number: u32,
    seed: u64,
    history: Arc<Mutex<History>>,
    pub(super) stop_sending: StopHandle,
    /// Set once the producer has the outcome of its last send.
    pub(super) has_sent_all: StopHandle,
    stop: StopHandle,
}

impl Client {
    /// Starts a client. One that `is_typed` runs the typed worker, and the others settle their jobs themselves.
    pub(super) fn start(
        number: u32,
        seed: u64,
        is_typed: bool,
        seeds: Vec<String>,
        history: Arc<Mutex<History>>,
    ) -> (Arc<Self>, JoinHandle<()>) {
        let [stop_sending, has_sent_all, stop] = [(); 3].map(|()| StopHandle::new());
        let client = Arc::new(Self { number, seed, history, stop_sending, has_sent_all, stop });
        let this = Arc::clone(&client);
        let run = move || {
            let Some(broker) = this.retry("connect", || connect(&seeds, number)) else { return };
            thread::scope(|scope| {
                scope.spawn(|| (this.produce(&broker), this.has_sent_all.stop()));
                scope.spawn(|| this.consume(&broker));
                scope.spawn(|| if is_typed { this.run_worker(&broker) } else { this.take_jobs(&broker) });
            });
        };
        (client, thread::spawn(run))
    }

    /// Tells the client's threads to end. That does not wait for them.
    pub(super) fn end(&self) {
        self.stop_sending.stop();
        self.stop.stop();
    }

    fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Returns the value of a call that has succeeded. An error must be one after which a program can go on.
    fn check<T>(&self, what: &str, result: Result<T>) -> Option<T> {
        let report = |error: &Error| {
            let text = format!("client {}, {what}: {error}", self.number);
            let is_late = matches!(error, Error::DeliveryExpired { .. } | Error::Revoked { .. });
            // The threads of a killed client outlive it, but their errors do not count.
            if error.is_retriable() || is_late || self.stop.is_stopped() {
                self.history().note(text)
            } else {
                self.history().fail(text)
            }
        };
        result.inspect_err(report).ok()
    }

    /// Repeats a call until it succeeds or the client is stopped.
    fn retry<T>(&self, what: &str, mut call: impl FnMut() -> Result<T>) -> Option<T> {
        while !self.stop.is_stopped() {
            match self.check(what, call()) {
                None => thread::sleep(Duration::from_millis(50)),
                done => return done,
            }
        }
        None
    }

    fn producer(&self, broker: &Broker, topic: &str) -> Option<Producer> {
        self.retry("producer", || broker.topic(topic).open()?.producer_builder().linger(Duration::ZERO).build())
    }

    /// Sends each record once. One without an ack may or may not be stored.
    fn produce(&self, broker: &Broker) -> Option<()> {
        let (mut producer, mut random, mut count) = (self.producer(broker, ORDERS)?, Random::new(self.seed), 0);
        while !self.stop_sending.is_stopped() {
            let mut tickets = Vec::new();
            for _ in 0..=random.below(3) {
                let (value, partition) = ((self.number, count), random.below(PARTITIONS.into()) as u32);
                count += 1;
                // A job that waits for more than a second is parked.
                let delay = JobOptions::new().delay(Duration::from_millis(random.below(3000)));
                let (text, options) = (encode(value), if random.one_in(8) { delay } else { JobOptions::new() });
                let sent = producer.produce_nowait(Record::new(&text).partition(partition).job(&options));
                tickets.extend(self.check("send", sent).map(|it| (value, partition, it)));
            }
            for (value, partition, ticket) in tickets {
                if let Some(offset) = self.check("ack of a send", ticket.wait().map_err(Error::from)) {
                    self.history().acked.insert(value, (partition, offset));
                }
            }
            thread::sleep(Duration::from_millis(random.below(800)));
        }
        Some(())
    }

    fn consume(&self, broker: &Broker) -> Option<()> {
        // An evicted member may read old records until it notices, so only earlier commits bind this one.
        let earlier = self.history().committed.clone();
        let builder = || broker.consumer("billing", Start::Earliest).topics([ORDERS]);
        let mut consumer = self.retry("consumer", || builder().session_timeout(Duration::from_secs(6)).build())?;
        while !self.stop.is_stopped() {
            let Some(Some(batch)) = self.check("poll", consumer.poll(WAIT)) else { continue };
            let mut ends = BTreeMap::new();
            for record in batch.iter() {
                self.history().poll((record.partition(), record.offset()), decode(record.value()), &earlier);
                ends.insert(record.partition(), record.offset() + 1);
            }
            if self.check("commit", batch.commit()).is_some() {
                for (partition, end) in ends {
                    self.history().committed.entry(partition).and_modify(|it| *it = end.max(*it)).or_insert(end);
                }
            }
        }
        Some(())
    }

    fn run_worker(&self, broker: &Broker) -> Option<()> {
        let queue = self.retry("queue", || open_queue(broker))?;
        let ended = queue.worker(Utf8).concurrency(2).until(&self.stop).run(|job: Job<String>| {
            self.history().run_by_typed_worker.insert(decode(job.as_bytes()));
            anyhow::Ok(())
        });
        if !self.stop.is_stopped() {
            self.history().fail(format!("the worker of client {} has ended: {ended:?}", self.number));
        }
        Some(())
    }

    fn take_jobs(&self, broker: &Broker) -> Option<()> {
        let (queue, mut random) = (self.retry("queue", || open_queue(broker))?, Random::new(!self.seed));
        let mut receipts = self.producer(broker, RECEIPTS)?;
        while !self.stop.is_stopped() {
            let asked = Instant::now();
            let jobs = self.check("take", queue.take_batch(1 + random.index(4), WAIT)).unwrap_or_default();
            for job in &jobs {
                self.history().deliver((job.partition(), job.offset()), decode(job.record().value()), asked);
            }
            // The work takes time, so that faults find jobs in the hands of a worker.
            thread::sleep(Duration::from_millis(random.below(200)));
            jobs.into_iter().for_each(|job| self.settle(job, &mut receipts, &mut random));
        }
        Some(())
    }

    fn settle(&self, job: Delivery, receipts: &mut Producer, random: &mut Random) {
        let (at, value) = ((job.partition(), job.offset()), decode(job.record().value()));
        match random.below(12) {
            0 => drop(job),
            1 => _ = self.check("release", job.release(Duration::ZERO)),
            2 => _ = self.check("retry", job.retry_after(Duration::from_millis(random.below(2000)))),
            3..7 => {
                let mut output = AtomicBatch::new();
                let added = output.produce(receipts, Record::new(&encode(value)));
                if self.check("ack_with", added.and_then(|_| Ok(job.ack_with(output)?))).is_some() {
                    self.history().finish(at);
                    self.history().receipts.insert(value);
                }
            }
            _ => self.check("ack", job.ack()).into_iter().for_each(|()| self.history().finish(at)),
        }
    }
}
