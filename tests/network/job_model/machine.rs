//! The system under test: a broker with one queue on a simulated disk, and the crash states that the disk passes through.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{
    Acks, Alert, AtomicBatch, Backoff, Broker, Delivery, Error, Listener, Queue, Record, RecordView, Retention, Start,
    Timestamp, Topic, memory,
};

use super::table::{Place, Release, Restart, Rules, Table, Ticket};
use crate::job_client::{Acquired, JobClient};
use crate::queues::{at, rows};
use crate::random::Random;
use crate::support::{DATA, SMALL, builder_on};

pub(super) const TOPIC: &str = "jobs";
const QUEUE: &str = "workers";
const DEAD: &str = "dead";
const OUTPUTS: &str = "outputs";
/// The byte that fills a value after its number.
const FILLER: u8 = 0xab;
/// The most crash states that are kept from one call.
const CRASHES_MAX: usize = 3;
const MIN_FREE: u64 = 1 << 30;

pub(super) fn millis(millis: i64) -> Duration {
    Duration::from_millis(millis as u64)
}

pub(super) fn encode((number, len): (u64, usize)) -> Vec<u8> {
    [&number.to_be_bytes()[..], &vec![FILLER; len]].concat()
}

pub(super) fn decode(value: &[u8]) -> (u64, usize) {
    let (number, filler) = value.split_first_chunk().expect("a value starts with its number");
    assert!(filler == vec![FILLER; filler.len()], "a value is corrupt");
    (u64::from_be_bytes(*number), filler.len())
}

/// Collects the states that a crash before a disk operation would leave.
pub(super) struct Crashes {
    random: Random,
    /// One in this many operations is sampled. Zero means none.
    pub(super) stride: u64,
    pub(super) states: Vec<(Simulated, Restart)>,
}

impl Crashes {
    pub(super) fn add(&mut self, fs: &Simulated) {
        let state = match self.random.below(4) {
            0 => (fs.kill(), Restart::Kill),
            1 => (fs.crash(0), Restart::PowerCut), // loses all that is not synced
            _ => (fs.crash(self.random.next()), Restart::PowerCut),
        };
        self.states.push(state);
    }

    fn sample(&mut self, fs: &Simulated) {
        if self.stride > 0 && self.random.one_in(self.stride) {
            if self.states.len() >= CRASHES_MAX {
                self.states.swap_remove(self.random.index(CRASHES_MAX));
            }
            self.add(fs);
        }
    }
}

/// The fields are dropped in order, so clients go before the broker.
pub(super) struct Machine {
    pub(super) held: Vec<(Ticket, Delivery)>,
    /// The jobs of the share consumers, each with the index of its member.
    pub(super) acquired: Vec<(Ticket, usize, Acquired)>,
    members: Vec<JobClient>,
    listener: Option<Listener>,
    /// The handles of the releases that run, oldest first.
    pub(super) queues: Vec<Queue>,
    pub(super) onlooker: Option<Queue>,
    alerts: memory::Consumer<Alert>,
    dead: Topic,
    pub(super) topic: Topic,
    pub(super) broker: Broker,
    pub(super) clock: Clock,
    pub(super) fs: Simulated,
    pub(super) crashes: Arc<Mutex<Crashes>>,
}

impl Machine {
    /// Opens the broker and the queue on `fs`, and samples crash states from the start.
    pub(super) fn open(fs: Simulated, table: &Table, seed: u64, stride: u64) -> Self {
        let crashes = Arc::new(Mutex::new(Crashes { random: Random::new(seed), stride, states: Vec::new() }));
        let sampled = Arc::clone(&crashes);
        fs.on_operation(move |fs, _| sampled.lock().expect("not poisoned").sample(fs));
        let clock = Clock::manual(Timestamp(table.now));
        fs.set_capacity(u64::MAX);
        let broker = builder_on(&fs).min_free_bytes(MIN_FREE).clock(clock.clone()).open().expect("the broker opens");
        let (topic, dead) = (broker.topic(TOPIC).open(), broker.topic(DEAD).open());
        let (topic, dead) = (topic.expect("the topic"), dead.expect("the dead-letter topic"));
        let alerts = broker.alerts().expect("the alerts");
        let (held, acquired, members) = Default::default();
        let mut machine = Self {
            held,
            acquired,
            members,
            listener: None,
            queues: Vec::new(),
            onlooker: None,
            alerts,
            dead,
            topic,
            broker,
            clock,
            fs,
            crashes,
        };
        machine.reopen_queue(table.rules);
        machine
    }

    /// Returns a disk with empty topics.
    pub(super) fn format(fs: Simulated, partitions: u32) -> Simulated {
        let broker = builder_on(&fs).open().expect("the broker opens");
        let topic = broker.topic(TOPIC).partitions(partitions).segment_bytes(SMALL);
        topic.retention(Retention::UNTIL_CONSUMED).create().expect("a topic");
        broker.topic(DEAD).segment_bytes(4 * SMALL).create().expect("a topic");
        broker.topic(OUTPUTS).segment_bytes(SMALL).atomic_batches().create().expect("a topic");
        fs.kill()
    }

    pub(super) fn reopen_queue(&mut self, rules: Rules) {
        self.queues.clear();
        self.onlooker = None;
        rules.releases().into_iter().for_each(|release| self.start_release(rules, release));
    }

    pub(super) fn start_release(&mut self, rules: Rules, release: Release) {
        let queue = self.broker.queue(QUEUE).topic(TOPIC).dead_letter(DEAD).max_deliveries(release.max_deliveries);
        let queue = queue.max_in_flight(rules.max_in_flight).backoff(Backoff::fixed(millis(release.backoff)));
        let acks = if rules.syncs_acks { Acks::Synced } else { Acks::Appended };
        self.queues.push(queue.ack_durability(acks).build().expect("the queue opens"));
    }

    pub(super) fn open_for_look_ups(&mut self) {
        self.onlooker = None;
        self.onlooker = Some(self.broker.queue(QUEUE).topic(TOPIC).build().expect("the queue opens"));
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.queues[0]
    }

    /// Leaves less free space than the broker's reserve, so that no topic of a user can grow, or makes room again.
    pub(super) fn set_disk_full(&self, is_full: bool) {
        self.fs.set_capacity(u64::MAX - 1);
        let used = u64::MAX - 1 - self.fs.free_space(Path::new(DATA)).expect("the power is on");
        self.fs.set_capacity(if is_full { used + MIN_FREE / 10 * 9 } else { u64::MAX });
    }

    /// Returns one of two Kafka clients, which have joined the queue's share group.
    pub(super) fn member(&mut self, index: usize) -> &mut JobClient {
        let listener = self.listener.get_or_insert_with(|| self.broker.listen("127.0.0.1:0").expect("a port"));
        while self.members.len() <= index {
            let mut member = JobClient::connect(listener.addr(), &self.topic, QUEUE, &self.members.len().to_string());
            member.join().expect("joined");
            self.members.push(member);
        }
        &mut self.members[index]
    }

    /// Returns the positions of the dead jobs that the command line lists, and the number that it counts.
    pub(super) fn dead_in_cli(&mut self) -> (BTreeSet<String>, u64) {
        let listener = self.listener.get_or_insert_with(|| self.broker.listen("127.0.0.1:0").expect("a port"));
        let jobs = rows(&at(listener.addr()), &format!("queues peek {QUEUE} --state dead -n 1000"));
        let positions = jobs.iter().map(|job| job["position"].as_str().expect("a position").into()).collect();
        let queue = rows(&at(listener.addr()), &format!("queues describe {QUEUE}"));
        (positions, queue[0]["dead"].as_u64().expect("a count"))
    }

    pub(super) fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn offsets(&self) -> Vec<Range<u64>> {
        (0..self.topic.config().expect("known").partitions)
            .map(|partition| self.topic.offsets(partition).expect("offsets"))
            .collect()
    }

    pub(super) fn ends(&self) -> Vec<u64> {
        self.offsets().iter().map(|offsets| offsets.end).collect()
    }

    /// Returns the jobs in the topic, from one offset in each partition on.
    pub(super) fn jobs_from(&self, offsets: &[u64]) -> Vec<(Place, (u64, usize))> {
        let jobs = |(partition, from): (u32, &u64)| {
            read(&self.topic, partition, *from, |record| ((partition, record.offset()), decode(record.value())))
        };
        (0..).zip(offsets).flat_map(jobs).collect()
    }

    pub(super) fn letter_count(&self) -> usize {
        self.dead.offsets(0).expect("offsets").end as usize
    }

    /// Returns the origin and the value of each dead letter from `first` on.
    pub(super) fn letters_from(&self, first: usize) -> Vec<(Place, (u64, usize))> {
        read(&self.dead, 0, first as u64, |letter| {
            let [partition, offset] = ["headwater.dead.partition", "headwater.dead.offset"].map(|name| {
                let value = letter.headers().find(|header| header.name == name).and_then(|header| header.value);
                String::from_utf8_lossy(value.expect("a header")).parse::<u64>().expect("a number")
            });
            ((partition as u32, offset), decode(letter.value()))
        })
    }

    /// Acks a job atomically with an output that names its row.
    pub(super) fn ack_with_output(&self, job: Delivery, row: usize) -> Result<(), Error> {
        let (mut producer, mut output) = (self.broker.topic(OUTPUTS).open()?.producer()?, AtomicBatch::new());
        output.produce(&mut producer, Record::new(&encode((row as u64, 0))))?;
        Ok(job.ack_with(output)?)
    }

    pub(super) fn outputs(&self) -> Vec<usize> {
        read(&self.broker.topic(OUTPUTS).open().expect("the topic"), 0, 0, |output| decode(output.value()).0 as usize)
    }

    pub(super) fn check_alerts(&mut self, is_disk_full: bool) {
        while let Some(alert) = self.alerts.try_recv().expect("no alert is missed") {
            let is_problem = matches!(alert, Alert::QueueProblem { .. }) && !is_disk_full;
            assert!(!is_problem && !matches!(alert, Alert::RecordsSkipped { .. }), "{alert}");
        }
    }

    /// Estimates the bytes of job values in all files but those of the dead-letter topic.
    pub(super) fn stored_bytes(&self) -> usize {
        const SAMPLE: usize = 256;
        let dead = self.dead.id().to_string();
        let files = self.fs.files().into_iter().filter(|path| !path.to_string_lossy().contains(&dead));
        let contents = files.map(|path| self.fs.read_file(path).expect("the file exists"));
        contents.map(|bytes| SAMPLE * bytes.iter().step_by(SAMPLE).filter(|byte| **byte == FILLER).count()).sum()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.fs.on_operation(|_, _| {});
    }
}

fn read<T>(topic: &Topic, partition: u32, from: u64, convert: impl Fn(&RecordView<'_>) -> T) -> Vec<T> {
    let (count, mut records) = (topic.offsets(partition).expect("offsets").end - from, Vec::new());
    if count > 0 {
        let consumer = topic.consumer(Start::Offset(from)).assign(topic.name().as_str(), [partition]);
        let mut consumer = consumer.build().expect("a consumer");
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
            records.extend(batch.iter().map(|record| convert(&record)));
        }
    }
    assert_eq!(records.len() as u64, count, "the records of {} from {from}", topic.name());
    records
}
