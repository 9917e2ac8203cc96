//! `headwater perf`: measures throughput and latency on this machine or against a broker.

mod meter;
mod plot;
mod ring;

use std::fs::remove_dir_all;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use headwater::{PartitionId, Record, Start, TopicName};

use crate::args::topic::parse_topic;
use crate::args::units::parse_size;
use crate::backend::Backend;
use crate::backend::embedded::Embedded;
use crate::backend::target::{IfMissing, Target};
use crate::commands::perf::meter::{Meter, Report};
use crate::commands::produce::AcksOption;
use crate::exit::Failure;
use crate::help;
use crate::output::Output;
use crate::signal::StopSignal;

/// The default name of the temporary topic that `perf produce` and `perf consume` create and delete.
const TOPIC: &str = "headwater-perf";
/// The longest time that one poll of `perf consume` waits for records.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(crate) struct Perf {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure sequential sends to a temporary topic
    ///
    /// Without --dir or --broker, uses a temporary data directory inside the current directory.
    #[command(after_long_help = help::PERF)]
    Produce(Load),
    /// Fill a temporary topic, then measure reading it back
    ///
    /// Without --dir or --broker, uses a temporary data directory inside the current directory.
    #[command(after_long_help = help::PERF)]
    Consume(Load),
    /// Measure passing integers between threads through a memory topic
    #[command(after_long_help = help::PERF)]
    Ring(ring::Ring),
}

/// The workload of `perf produce` and `perf consume`.
#[derive(Args)]
struct Load {
    /// Name of the temporary topic, which must not exist
    #[arg(long, short, default_value = TOPIC)]
    topic: String,
    /// Number of records
    #[arg(long, short = 'n', aliases = ["num-records", "messages"], default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
    /// Size of each record value, in bytes; accepts K or M
    #[arg(long, alias = "record-size", value_name = "BYTES", default_value_t = 100, value_parser = parse_record_size)]
    size: usize,
    /// Number of records per send call, at most 1000000
    #[arg(long, value_name = "RECORDS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    batch: u64,
    /// Number of partitions of the temporary topic
    #[arg(long, short, value_name = "NUMBER", default_value_t = 1)]
    partitions: PartitionId,
    #[command(flatten)]
    acks: AcksOption,
    #[command(flatten)]
    plot: Plot,
    #[command(flatten)]
    target: Target,
}

fn parse_record_size(text: &str) -> Result<usize, String> {
    let size = parse_size(text)?;
    if size <= 1 << 30 { Ok(size as usize) } else { Err("a record can have at most 1G".into()) }
}

/// The `--plot` option.
#[derive(Args)]
struct Plot {
    /// Plot throughput over time and latency by percentile to this .svg or .png file
    #[arg(long = "plot", value_name = "FILE", value_parser = plot::parse_plot_path)]
    file: Option<PathBuf>,
}

impl Plot {
    fn print_and_plot(&self, report: &Report, output: &mut Output) -> Result<(), Failure> {
        output.print(report, report)?;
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

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl Drop for TempDir {
    fn drop(&mut self) {
        // Ignore errors: a leftover directory is recognizable by its name.
        let _ = remove_dir_all(&self.0);
    }
}

impl Load {
    fn measure(&self, reads: bool, output: &mut Output) -> Result<(), Failure> {
        let topic = parse_topic(&self.topic)?;
        let own = (!self.target.is_given()).then(|| TempDir(format!("{TOPIC}-{}", std::process::id()).into()));
        let mut stop = StopSignal::install()?;
        let mut store: Box<dyn Backend> = match &own {
            Some(TempDir(dir)) => Box::new(Embedded::open(self.target.storage.builder(dir))?),
            None => self.target.open(IfMissing::Create)?,
        };
        store.create(&topic, Some(self.partitions), &[])?;
        let sent = self.send(&mut *store, &topic, &mut stop);
        let measured = if reads { sent.and_then(|_| self.read(&mut *store, &topic, &mut stop)) } else { sent };
        // Delete the topic even after a failure, because the next run has to create it again.
        store.delete(&topic)?;
        self.plot.print_and_plot(&measured?, output)?;
        store.close()?;
        if stop.is_requested() { Err(Failure::interrupted()) } else { Ok(()) }
    }

    fn send(&self, store: &mut dyn Backend, topic: &TopicName, stop: &mut StopSignal) -> Result<Report, Failure> {
        let value: Vec<u8> = (b' '..b'~').cycle().take(self.size).collect();
        let records: Vec<Record<'_>> = (0..self.batch.min(self.records)).map(|_| Record::new(&value)).collect();
        let (mut meter, mut left) = (Meter::start(), self.records);
        while left > 0 && !stop.is_requested() {
            let count = left.min(self.batch);
            let since = Instant::now();
            store.send(topic, self.acks.acks(), &records[..count as usize])?;
            meter.record(since.elapsed(), count);
            left -= count;
        }
        Ok(meter.report(format!("sent in calls of {}", self.batch), self.size))
    }

    fn read(&self, store: &mut dyn Backend, topic: &TopicName, stop: &mut StopSignal) -> Result<Report, Failure> {
        let (starts, ends) = (store.positions(topic, Start::Earliest)?, store.positions(topic, Start::Latest)?);
        let mut reader = store.reader(starts)?;
        let mut meter = Meter::start();
        while reader.positions() != ends && !stop.is_requested() {
            let (since, mut count) = (Instant::now(), 0);
            reader.poll(POLL_TIMEOUT, &mut |_, _, record| {
                count += u64::from(record.value().len() == self.size);
                Ok(())
            })?;
            meter.record(since.elapsed(), count);
        }
        Ok(meter.report("read, poll by poll".into(), self.size))
    }
}
