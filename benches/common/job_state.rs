//! The cost of a queue's dead and waiting jobs.
//!
//! - `look-up`: the CPU time to look up an unknown ID beside 100,000 dead jobs, divided by that beside 10,000.
//! - `cancel`: the bytes that reach the disk for 12 cancellations among 2,400 waiting jobs of 1 kB, with a pass after each.
//! - `peek`: the CPU time of a filter that matches none of 300,000 waiting jobs, whose due times are in no order.
//! - `heap`: the growth of anonymous memory while 1,000,000 jobs with IDs die.
//!
//! Each death needs its fsyncs, so point `HEADWATER_BENCH_DIR` at a tmpfs for `look-up` and `heap`.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use headwater::time::Clock;
use headwater::{Broker, JobAction, JobFilter, JobOptions, JobState, Queue, Record, Retention, Timestamp};

use crate::idle_state::{counter, cpu_time};
use crate::log::scratch_dir;
use crate::rounds::Options;

type Row = (&'static str, &'static str, fn(&Jobs) -> Result<f64>);

const ROWS: [Row; 4] =
    [("heap", "MB", heap), ("look-up", "times", look_up), ("cancel", "MB", cancel), ("peek", "s", peek)];

struct Jobs {
    broker: Broker,
    queue: Queue,
    clock: Clock,
    scale: f64,
}

pub(crate) fn print() -> Result<()> {
    let options = Options::parse(&[&ROWS.map(|row| row.0)[..], &["--jobs"]].concat(), &["--scale"]);
    let wants_all = !ROWS.iter().any(|row| options.wants(row.0));
    for (name, unit, measure) in ROWS.into_iter().filter(|row| wants_all || options.wants(row.0)) {
        let dir = scratch_dir();
        let clock = Clock::manual(Timestamp(1_800_000_000_000));
        let broker = Broker::builder().data_dir(dir.path()).clock(clock.clone()).open()?;
        broker.topic("jobs").retention(Retention::UNTIL_CONSUMED).create()?;
        let queue = broker.queue("workers").topic("jobs").dead_letter("dead").build()?;
        let figure = measure(&Jobs { broker, queue, clock, scale: options.number("--scale", 1.0, 0.01) })?;
        println!("| `{name}` | {figure:.2} {unit} |");
    }
    Ok(())
}

impl Jobs {
    fn scaled(&self, number: u64) -> u64 {
        (number as f64 * self.scale) as u64
    }

    /// Sends the jobs with the IDs `numbers` in batches, and rejects those that are due.
    fn send(&self, numbers: Range<u64>, bytes: usize, delay: fn(u64) -> u64) -> Result<()> {
        let mut producer = self.broker.topic("jobs").open()?.producer()?;
        let value = vec![7; bytes];
        let numbers = self.scaled(numbers.start)..self.scaled(numbers.end);
        for first in numbers.clone().step_by(1000) {
            let options = |at: u64| JobOptions::new().id(at.to_string()).delay(Duration::from_secs(delay(at)));
            let options = Vec::from_iter((first..numbers.end.min(first + 1000)).map(options));
            let records = Vec::from_iter(options.iter().map(|options| Record::new(&value).job(options)));
            producer.send_batch(&records).map_err(headwater::Error::from)?;
            // Waiting jobs are copied once a second.
            self.clock.advance(Duration::from_secs(1));
            self.queue.take_batch(1000, Duration::ZERO)?.into_iter().try_for_each(|job| job.reject())?;
        }
        Ok(())
    }
}

fn next_days(number: u64) -> u64 {
    86_400 + number * 7919 % 100_003
}

fn look_up(jobs: &Jobs) -> Result<f64> {
    let time = || cpu_time(1000, || Ok(jobs.queue.job("unknown", JobAction::LookUp).map(drop)?));
    jobs.send(0..10_000, 100, |_| 0)?;
    let few = time()?;
    jobs.send(10_000..100_000, 100, |_| 0)?;
    Ok(time()? / few)
}

fn cancel(jobs: &Jobs) -> Result<f64> {
    jobs.send(0..2400, 850, next_days)?;
    jobs.broker.housekeep()?;
    let before = counter("io", "write_bytes:")?;
    for number in (100..2400).step_by(200) {
        let job = jobs.queue.job(jobs.scaled(number).to_string(), JobAction::Cancel)?;
        ensure!(job.is_some_and(|job| job.was_changed), "a job is missing");
        jobs.broker.housekeep()?;
    }
    Ok((counter("io", "write_bytes:")? - before) / 1e6)
}

fn peek(jobs: &Jobs) -> Result<f64> {
    jobs.send(0..300_000, 100, next_days)?;
    let filter = JobFilter::new(JobState::Waiting).value_contains("absent");
    Ok(cpu_time(1, || Ok(jobs.queue.peek(filter.clone()).map(drop)?))? / 1e6)
}

fn heap(jobs: &Jobs) -> Result<f64> {
    let before = counter("status", "RssAnon:")?;
    jobs.send(0..1_000_000, 100, |_| 0)?;
    ensure!(jobs.queue.metrics().expect("known").dead_lettered == jobs.scaled(1_000_000), "a job is alive");
    Ok((counter("status", "RssAnon:")? - before) * 1024.0 / 1e6)
}
