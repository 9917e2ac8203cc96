//! An operation that takes or frees a job's ID respects the jobs that were sent before it, even if no worker has run since.

use std::time::Duration;

use anyhow::{Context, Result};
use headwater::time::Clock;
use headwater::{Acks, Broker, JobAction, JobKey, JobOptions, Listener, Queue, QueueBuilder, Record, Timestamp};

use crate::cluster::ask;
use crate::support::{TEST_TIMEOUT, builder_on, simulated_fs};
use crate::transactions::TransactionalProducer;

const QUEUE_ADMIN: i16 = 0x4857;
// Two commands and the kind of their reply, in postcard's encoding.
const REDRIVE_NINE: [u8; 2] = [3, 9];
const PURGE_WAITING: [u8; 2] = [4, 2];
const CHANGED: i64 = 4;

const MINUTE: Duration = Duration::from_secs(60);
const FIRST: JobKey = JobKey::Position { topic: None, partition: 0, offset: 0 };

struct Fixture {
    queue: Queue,
    listener: Listener,
    broker: Broker,
    clock: Clock,
}

fn workers(broker: &Broker) -> QueueBuilder {
    broker.queue("workers").topic("jobs").dead_letter("dead")
}

fn unique(id: &str) -> JobOptions {
    JobOptions::new().id(id).unique_until_finished()
}

impl Fixture {
    fn new() -> Result<Self> {
        let clock = Clock::manual(Timestamp(1_700_000_000_000));
        let broker = builder_on(&simulated_fs()).clock(clock.clone()).open()?;
        broker.topic("jobs").partitions(2).create()?;
        Ok(Self { queue: workers(&broker).build()?, listener: broker.listen("127.0.0.1:0")?, broker, clock })
    }

    fn send(&self, partition: u32, value: &str, options: &JobOptions) -> Result<()> {
        self.clock.advance(Duration::from_millis(1));
        let mut producer = self.broker.topic("jobs").open()?.producer_builder().acks(Acks::Appended).build()?;
        producer.produce(Record::new(value).partition(partition).job(options))?;
        Ok(())
    }

    fn add_dead_job(&self, value: &str, id: &str) -> Result<()> {
        self.send(0, value, &unique(id))?;
        Ok(self.queue.take(TEST_TIMEOUT)?.context("no job")?.reject()?)
    }

    /// Sends a command as `headwater queues` does, and returns whether it has changed a job.
    fn command(&self, command: [u8; 2]) -> Result<bool> {
        let request = [&b"\x01\x07workers"[..], &command].concat();
        let body = [&(request.len() as u32).to_be_bytes()[..], &request].concat();
        let mut response = ask(self.listener.addr(), QUEUE_ADMIN, 0, &body)?;
        assert_eq!((response.number::<4>(), response.number::<2>(), response.text()), (0, 0, String::new()));
        assert_eq!((response.number::<4>(), response.number::<1>()), (2, CHANGED));
        Ok(response.number::<1>() > 0)
    }

    /// Returns the sorted values of the ready jobs. It acks none, which would free their IDs.
    fn ready(&self) -> Result<Vec<String>> {
        let mut jobs = Vec::new();
        while let Some(job) = self.queue.take(Duration::ZERO)? {
            jobs.push(job);
        }
        let mut values = Vec::from_iter(jobs.iter().map(|job| job.record().value().escape_ascii().to_string()));
        values.sort();
        Ok(values)
    }
}

/// The ways to redrive the first job. Each returns whether the job is back.
const REDRIVES: [fn(&Fixture) -> Result<bool>; 4] = [
    |it| Ok(it.queue.redrive(9)? > 0),
    |it| Ok(it.queue.job(FIRST, JobAction::Redrive).map_err(|error| error.kind()) != Err("invalid_config")),
    |it| Ok(workers(&Broker::connect([it.listener.addr().to_string()]).insecure().open()?).build()?.redrive(9)? > 0),
    |it| it.command(REDRIVE_NINE),
];

#[test]
fn redrive_leaves_an_id_to_a_newer_job_in_any_partition() -> Result<()> {
    for (way, redrive) in REDRIVES.iter().enumerate() {
        for partition in [0, 1] {
            let it = Fixture::new()?;
            it.add_dead_job("old", "a")?;
            it.send(partition, "new", &unique("a"))?;
            assert_eq!((redrive(&it)?, it.ready()?), (false, vec!["new".into()]), "way {way}, partition {partition}");
        }
    }
    Ok(())
}

#[test]
fn redrive_leaves_an_id_to_a_newer_job_behind_an_open_transaction() -> Result<()> {
    let it = Fixture::new()?;
    it.add_dead_job("old", "a")?;
    it.add_dead_job("other", "b")?;
    let mut producer = TransactionalProducer::new(&[it.listener.addr()], "producer", MINUTE);
    assert_eq!([producer.add("jobs"), producer.send("jobs", 1)], [0, 0]);
    it.send(0, "new", &unique("a"))?;
    assert_eq!(it.queue.redrive(9)?, 1);
    for (way, redrive) in REDRIVES.iter().enumerate() {
        assert!(!redrive(&it)?, "way {way}");
    }
    assert_eq!(producer.end(false), 0);
    assert_eq!(it.ready()?, ["new", "other"]);
    Ok(())
}

#[test]
fn postponed_job_does_not_extend_its_window_over_a_newer_job() -> Result<()> {
    let it = Fixture::new()?;
    let options = JobOptions::new().id("a").unique_for(MINUTE);
    it.send(0, "old", &options)?;
    it.clock.advance(2 * MINUTE);
    it.send(1, "new", &options)?;
    it.queue.job(FIRST, JobAction::RunAfter(MINUTE))?;
    assert_eq!(it.ready()?, ["new"]);
    Ok(())
}

#[test]
fn duplicate_does_not_inherit_the_id_of_a_cancelled_job() -> Result<()> {
    assert_duplicate_is_dropped(|it| Ok(it.queue.job(FIRST, JobAction::Cancel)?.is_some()))
}

#[test]
fn duplicate_does_not_inherit_the_id_of_a_purged_job() -> Result<()> {
    assert_duplicate_is_dropped(|it| it.command(PURGE_WAITING))
}

fn assert_duplicate_is_dropped(remove: fn(&Fixture) -> Result<bool>) -> Result<()> {
    let it = Fixture::new()?;
    it.send(0, "first", &unique("a").delay(MINUTE))?;
    it.send(1, "duplicate", &unique("a"))?;
    assert_eq!((remove(&it)?, it.ready()?), (true, Vec::new()));
    Ok(())
}
