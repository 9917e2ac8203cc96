//! `headwater perf ring`: measures passing integers between threads through a memory topic.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use headwater::{Broker, Error, memory};

use super::Plot;
use crate::commands::perf::meter::Meter;
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// The sampling interval for latency, in values. The benchmark sends integers: one in this many holds its send time,
/// from which the consumer computes the latency, and the others are 0.
const SAMPLE_EVERY: u64 = 64;
const THREADS_MAX: u64 = 256;

#[derive(Args)]
pub(crate) struct Ring {
    /// Number of values that each producer sends
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,
    /// Number of slots in the ring. At full speed, latency includes waiting behind this many values
    #[arg(long, default_value_t = 1024)]
    capacity: usize,
    /// Number of producer threads, at most 256
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=THREADS_MAX))]
    producers: u64,
    /// Number of consumer threads, at most 256. Each receives every value
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=THREADS_MAX))]
    consumers: u64,
    #[command(flatten)]
    plot: Plot,
}

impl Ring {
    pub(super) fn measure(&self, output: &mut Output) -> Result<(), Failure> {
        let topic = Broker::in_memory()?.memory_topic::<u64>("ring").capacity(self.capacity).create()?;
        let consumers: Vec<_> = (0..self.consumers).map(|_| topic.consumer()).collect();
        let producers = (0..self.producers).map(|_| topic.producer()).collect::<Result<Vec<_>, _>>()?;
        let (started, count) = (Instant::now(), self.records.saturating_mul(self.producers));
        let receiving = consumers.into_iter().map(|consumer| spawn(move || receive(consumer, started, count)));
        let (receiving, records) = (receiving.collect::<Result<Vec<_>, _>>()?, self.records);
        let sending = producers.into_iter().map(|producer| spawn(move || send(producer, started, records)));
        for thread in sending.collect::<Result<Vec<_>, _>>()? {
            thread.join().expect("a producer thread panicked")?;
        }
        let mut meter = Meter::since(started);
        for thread in receiving {
            meter.add(&thread.join().expect("a consumer thread panicked")?);
        }
        let Self { producers, consumers, capacity, .. } = self;
        let what = format!("from {producers} producer(s) to {consumers} consumer(s) through {capacity} slots");
        self.plot.print_and_plot(&meter.report(what, size_of::<u64>()), output)
    }
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<thread::JoinHandle<T>, Failure> {
    thread::Builder::new().spawn(work).map_err(|error| {
        Failure::new(Exit::Failed, "io", format!("cannot start a thread: {error}; use fewer producers and consumers"))
    })
}

fn send(mut producer: memory::Producer<u64>, started: Instant, count: u64) -> Result<(), Error> {
    for at in 0..count {
        let time = if at.is_multiple_of(SAMPLE_EVERY) { started.elapsed().as_nanos() as u64 } else { 0 };
        producer.send(time).map_err(Error::from)?;
    }
    Ok(())
}

fn receive(mut consumer: memory::Consumer<u64>, started: Instant, count: u64) -> Result<Meter, Error> {
    let mut meter = Meter::since(started);
    let mut since = 0;
    for at in 1..=count {
        let sent = consumer.recv().map_err(Error::from)?;
        since += 1;
        if sent > 0 {
            meter.record(started.elapsed().saturating_sub(Duration::from_nanos(sent)), since);
            since = 0;
        } else if at == count {
            meter.count(since);
        }
    }
    Ok(meter)
}
