//! Share consumers obey the options of jobs, and have the same rules as in-process workers.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Acl, Broker, JobOptions, Listener, Operation, Permission, Principal, Queue, Record, Resource, Retention, Timestamp,
    Topic,
};

use crate::job_client::{Acquired, INVALID_RECORD_STATE, JobClient, Verdict};
use crate::support::{SMALL, builder_on, simulated_fs};
use crate::transactions::TransactionalProducer;

const NOW: i64 = 1_700_000_000_000;
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// A broker with a topic of two partitions, and a member of the share group `g` that has fetched once.
struct Fixture {
    member: JobClient,
    listener: Listener,
    topic: Topic,
    broker: Broker,
    clock: Clock,
}

impl Fixture {
    fn new() -> Self {
        let clock = Clock::manual(Timestamp(NOW));
        let broker = builder_on(&simulated_fs()).clock(clock.clone()).open().expect("the broker opens");
        let topic = broker.topic("jobs").partitions(2).segment_bytes(SMALL).retention(Retention::UNTIL_CONSUMED);
        let (topic, listener) = (topic.create().expect("a topic"), broker.listen("127.0.0.1:0").expect("a port"));
        let mut member = JobClient::connect(listener.addr(), &topic, "g", "member");
        member.join().expect("joined");
        assert_eq!(member.fetch(&[0, 1], 1, true), Ok(Vec::new()));
        Self { member, listener, topic, broker, clock }
    }

    fn workers(&self) -> Queue {
        self.broker.queue("g").topic("jobs").dead_letter("dead").build().expect("the queue opens")
    }

    /// Sends one batch to the first partition.
    fn send(&self, jobs: &[(&str, JobOptions)]) {
        let records = jobs.iter().map(|(value, options)| Record::new(value).partition(0).job(options));
        self.topic.producer().expect("a producer").send_batch(&Vec::from_iter(records)).expect("sent");
    }

    /// Sends a job as a Kafka producer does, with the headers `headwater.job.NAME`.
    fn produce(&mut self, partition: u32, value: &str, options: &[(&str, &str)]) {
        let names = Vec::from_iter(options.iter().map(|(name, _)| format!("headwater.job.{name}")));
        let headers = names.iter().zip(options).map(|(name, (_, text))| (name.as_str(), text.to_string()));
        self.member.produce(partition, self.clock.now().0, value.as_bytes(), &Vec::from_iter(headers));
    }

    fn fetch_one(&mut self) -> Option<Acquired> {
        self.member.fetch(&[0, 1], 1, true).expect("a fetch").pop()
    }

    /// Accepts jobs until there is none, and returns the values of each fetch, joined by `+`.
    fn run_all(&mut self, max: usize) -> Vec<String> {
        let next = || {
            let jobs = self.member.fetch(&[0, 1], max, max == 1).expect("a fetch");
            jobs.iter().for_each(|job| self.member.acknowledge(job, Verdict::Accept).expect("accepted"));
            let values = Vec::from_iter(jobs.iter().map(|job| String::from_utf8_lossy(&job.value)));
            (!jobs.is_empty()).then(|| values.join("+"))
        };
        std::iter::from_fn(next).collect()
    }
}

#[test]
fn share_consumer_gets_a_job_when_it_is_due() {
    let mut it = Fixture::new();
    it.produce(0, "in an hour", &[("delay", "3600000")]);
    it.produce(1, "in a minute", &[("at", &(NOW + 60_000).to_string())]);
    it.produce(0, "now", &[]);
    assert_eq!(it.run_all(10), ["now"]);
    it.clock.advance(MINUTE - Duration::from_millis(1));
    assert_eq!(it.fetch_one(), None);
    it.clock.advance(Duration::from_millis(1));
    assert_eq!(it.run_all(10), ["in a minute"]);
    it.clock.advance(HOUR);
    assert_eq!(it.run_all(10), ["in an hour"]);
}

#[test]
fn share_consumer_gets_higher_priorities_first_from_any_partition() {
    let mut it = Fixture::new();
    it.produce(0, "low", &[("priority", "-1")]);
    it.produce(1, "plain", &[]);
    it.produce(0, "plain", &[]);
    it.produce(0, "high", &[("priority", "1")]);
    it.produce(1, "highest", &[("priority", "127")]);
    assert_eq!(it.run_all(1), ["highest", "high", "plain", "plain", "low"]);
}

#[test]
fn share_consumer_gets_one_job_per_id_and_window() {
    let mut it = Fixture::new();
    let options = [("id", "invoice-7"), ("unique_for", "60000")];
    it.produce(0, "first", &options);
    it.produce(0, "same partition", &options);
    assert_eq!(it.run_all(10), ["first"]);
    it.clock.advance(MINUTE - SECOND);
    it.produce(1, "other partition", &options);
    it.clock.advance(SECOND);
    it.produce(1, "after the window", &options);
    assert_eq!(it.run_all(10), ["after the window"]);
}

#[test]
fn share_consumer_gets_a_waiting_job_after_retention_has_deleted_its_record() {
    let mut it = Fixture::new();
    it.send(&[("waits", JobOptions::new().delay(HOUR))]);
    (0..4).for_each(|_| it.send(&[(&"x".repeat(40_000), JobOptions::new())]));
    assert_eq!(it.run_all(1).len(), 4);
    it.broker.housekeep().expect("retention");
    assert!(it.topic.offsets(0).expect("offsets").start > 0, "the waiting job holds back retention");
    it.clock.advance(HOUR);
    let job = it.fetch_one().expect("the job is due");
    assert_eq!(job, Acquired { partition: 0, offset: 0, delivery_count: 1, value: b"waits".into() });
    it.member.acknowledge(&job, Verdict::Release).expect("released");
    assert_eq!(it.run_all(1), ["waits"]);
}

#[test]
fn one_fetch_mixes_moved_jobs_with_others_of_their_original_batch() {
    let mut it = Fixture::new();
    let (plain, waits) = (JobOptions::new, || JobOptions::new().delay(HOUR));
    it.send(&[("a", waits()), ("b", plain()), ("c", waits()), ("d", plain()), ("e", waits())]);
    it.send(&[("f", plain()), ("g", plain())]);
    assert_eq!(it.member.fetch(&[0], 10, false).expect("a fetch").len(), 4);
    // The locks time out, and the waiting jobs are read from the job store.
    it.clock.advance(HOUR);
    assert_eq!(it.run_all(10), ["a+b+c+d+e+f+g"]);
}

#[test]
fn late_accept_counts_only_with_the_settings_of_workers() {
    for has_workers in [false, true] {
        for priority in [0, 1] {
            let mut it = Fixture::new();
            drop(has_workers.then(|| it.workers()));
            it.send(&[("slow", JobOptions::new().priority(priority))]);
            let job = it.fetch_one().expect("a job");
            it.clock.advance(MINUTE);
            let accepted = it.member.acknowledge(&job, Verdict::Accept);
            assert_eq!(accepted, if has_workers { Ok(()) } else { Err(INVALID_RECORD_STATE) });
            assert_eq!(it.run_all(1).is_empty(), has_workers);
        }
    }
}

#[test]
fn late_accept_is_refused_once_a_worker_has_taken_the_job() {
    let mut it = Fixture::new();
    let workers = it.workers();
    it.send(&[("slow", JobOptions::new())]);
    let job = it.fetch_one().expect("a job");
    it.clock.advance(MINUTE);
    let taken = workers.take(Duration::ZERO).expect("a take").expect("the lock has timed out");
    assert_eq!(it.member.acknowledge(&job, Verdict::Accept), Err(INVALID_RECORD_STATE));
    // The job now waits outside the window. That must not make it look finished.
    taken.retry_after(HOUR).expect("retried");
    assert_eq!(it.member.acknowledge(&job, Verdict::Accept), Err(INVALID_RECORD_STATE));
    assert_eq!(workers.metrics().expect("known").unfinished(), 1);
}

#[test]
fn options_in_an_aborted_transaction_have_no_effect_on_a_group_that_reads_uncommitted() {
    let mut it = Fixture::new();
    let mut producer = TransactionalProducer::new(&[it.listener.addr()], "producer", MINUTE);
    assert_eq!(producer.add("jobs"), 0);
    assert_eq!(producer.send_with_header("jobs", 1, "headwater.job.delay", "1000"), 0);
    assert_eq!(producer.send_with_header("jobs", 2, "headwater.job.id", "a"), 0);
    assert_eq!(it.run_all(9), [""; 0], "the transaction is open");
    assert_eq!(producer.end(false), 0);
    it.produce(0, "sent again", &[("id", "a")]);
    it.clock.advance(SECOND);
    assert_eq!(it.run_all(9), ["sent again"]);
}

#[test]
fn waiting_fetch_acquires_nothing_after_its_permission_is_removed() {
    let Fixture { mut member, listener: _listener, topic, broker, .. } = Fixture::new();
    let allowed = [Resource::group("g"), Resource::topic("jobs")];
    broker.acls().add(allowed.map(|it| Acl::allow(Principal::anonymous(), Operation::Read, it))).expect("added");
    member.max_wait_ms = 30_000;
    let (sender, fetched) = mpsc::channel();
    let waiting = thread::spawn(move || sender.send(member.fetch(&[0, 1], 1, true)).map(|()| member));
    assert!(fetched.recv_timeout(Duration::from_millis(200)).is_err(), "the topic is empty");
    broker.acls().add([Acl::deny(Principal::anonymous(), Operation::Read, Resource::topic("jobs"))]).expect("added");
    topic.producer().expect("a producer").produce(Record::new("secret")).expect("sent");
    // A fetch that was late to start gets TOPIC_AUTHORIZATION_FAILED.
    let response = fetched.recv().expect("a response");
    assert!(response == Ok(Vec::new()) || response == Err(29), "{response:?}");

    broker.acls().remove(|acl| acl.permission == Permission::Deny).expect("removed");
    let jobs = waiting.join().expect("no panic").expect("sent").fetch(&[0, 1], 1, true).expect("a fetch");
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.delivery_count)), [1]);
}
