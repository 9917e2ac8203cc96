//! `headwater perf`: how fast this machine, or a broker, takes and gives records.

mod meter;
mod plot;
mod ring;

use std::fs::remove_dir_all;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use headwater::{PartitionId, Record, Start, TopicName};

use crate::backend::Store;
use crate::backend::embedded::Embedded;
use crate::backend::target::{Missing, Target};
use crate::commands::perf::meter::{Meter, Report};
use crate::commands::produce::Sync;
use crate::exit::Failure;
use crate::output::Output;
use crate::signal::Stop;

/// What the topic is called that is made for it, and deleted.
const TOPIC: &str = "headwater-perf";
/// How long a poll waits.
const WAIT: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct Perf {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Sends records to a topic that is made for it, one call after the other
    Produce(Load),
    /// Reads records that were sent before, one poll after the other
    Consume(Load),
    /// Passes numbers between threads through a memory topic
    Ring(ring::Ring),
}

/// What is sent or read. Without --dir and --broker it is in a directory of its own below this one, which is removed.
#[derive(Args)]
struct Load {
    /// How many records
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
    /// How long their values are, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    size: usize,
    /// How many are sent in one call
    #[arg(long, value_name = "RECORDS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    batch: u64,
    /// How many partitions they go to
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    partitions: PartitionId,
    #[command(flatten)]
    acks: Sync,
    #[command(flatten)]
    plot: Plot,
    #[command(flatten)]
    target: Target,
}

/// A picture of the figures.
#[derive(Args)]
struct Plot {
    /// Draws throughput over time and latency by percentile: an .svg or .png
    #[arg(long = "plot", value_name = "FILE", value_parser = plot::picture)]
    file: Option<PathBuf>,
}

impl Plot {
    fn tell(&self, report: &Report, output: &mut Output) -> Result<(), Failure> {
        output.say(report, report)?;
        self.file.as_ref().map_or(Ok(()), |file| plot::draw(report, file))
    }
}

pub(crate) fn perf(options: &Perf, output: &mut Output) -> Result<(), Failure> {
    match &options.command {
        Command::Produce(load) => load.measure(false, output),
        Command::Consume(load) => load.measure(true, output),
        Command::Ring(ring) => ring.measure(output),
    }
}

/// A directory that goes when this does.
struct Own(PathBuf);

impl Drop for Own {
    fn drop(&mut self) {
        // What cannot be removed stays, and has a name that tells what it is.
        let _ = remove_dir_all(&self.0);
    }
}

impl Load {
    fn measure(&self, reads: bool, output: &mut Output) -> Result<(), Failure> {
        let topic = TopicName::new(TOPIC).map_err(headwater::Error::from)?;
        let own = (!self.target.is_given()).then(|| Own(format!("{TOPIC}-{}", std::process::id()).into()));
        let mut stop = Stop::listen()?;
        let mut store: Box<dyn Store> = match &own {
            Some(Own(dir)) => Box::new(Embedded::open(self.target.storage.builder(dir))?),
            None => self.target.open(Missing::Made)?,
        };
        store.create(&topic, Some(self.partitions), &[])?;
        let sent = self.send(&mut *store, &topic, &mut stop);
        let measured = if reads { sent.and_then(|_| self.read(&mut *store, &topic, &mut stop)) } else { sent };
        // Also where it failed: the next run makes it anew.
        store.delete(&topic)?;
        self.plot.tell(&measured?, output)?;
        store.close()?;
        if stop.is_told() { Err(Failure::stopped()) } else { Ok(()) }
    }

    fn send(&self, store: &mut dyn Store, topic: &TopicName, stop: &mut Stop) -> Result<Report, Failure> {
        let value: Vec<u8> = (b' '..b'~').cycle().take(self.size).collect();
        let records: Vec<Record<'_>> = (0..self.batch).map(|_| Record::new(&value)).collect();
        let (mut meter, mut left) = (Meter::start(), self.records);
        while left > 0 && !stop.is_told() {
            let count = left.min(self.batch);
            let since = Instant::now();
            store.send(topic, self.acks.acks(), &records[..count as usize])?;
            meter.note(since.elapsed(), count);
            left -= count;
        }
        Ok(meter.report(format!("sent in calls of {}", self.batch), self.size))
    }

    fn read(&self, store: &mut dyn Store, topic: &TopicName, stop: &mut Stop) -> Result<Report, Failure> {
        let (starts, ends) = (store.positions(topic, Start::Earliest)?, store.positions(topic, Start::Latest)?);
        let mut reader = store.reader(starts)?;
        let mut meter = Meter::start();
        while reader.positions() != ends && !stop.is_told() {
            let (since, mut count) = (Instant::now(), 0);
            reader.poll(WAIT, &mut |_, _, record| {
                count += u64::from(record.value().len() == self.size);
                Ok(())
            })?;
            meter.note(since.elapsed(), count);
        }
        Ok(meter.report("read, poll by poll".into(), self.size))
    }
}
