//! Collects latency and throughput during a `perf` run, and summarizes them.

use std::fmt;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

/// The length of the time intervals in which a benchmark counts records, to report throughput over time.
const TICK: Duration = Duration::from_millis(10);
/// The maximum number of points in the throughput graph.
const STEPS: usize = 60;

pub(crate) struct Meter {
    started: Instant,
    /// The latency of each measured operation, such as a send or a poll, in nanoseconds.
    latencies: Histogram<u64>,
    /// The number of records sent or read in each successive interval of length [`TICK`] since the benchmark started.
    ticks: Vec<u64>,
    records: u64,
}

impl Meter {
    pub(crate) fn start() -> Self {
        Self::since(Instant::now())
    }

    pub(crate) fn since(started: Instant) -> Self {
        let latencies = Histogram::new(3).expect("3 significant digits is a valid histogram precision");
        Self { started, latencies, ticks: Vec::new(), records: 0 }
    }

    /// Records the latency of one operation and the number of records that it handled.
    pub(crate) fn record(&mut self, took: Duration, records: u64) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.latencies.record(ns).expect("an auto-resizing histogram accepts any value");
        self.count(records);
    }

    /// Counts records towards the throughput without recording a latency.
    pub(crate) fn count(&mut self, records: u64) {
        let tick = (self.started.elapsed().as_nanos() / TICK.as_nanos()) as usize;
        if self.ticks.len() <= tick {
            self.ticks.resize(tick + 1, 0);
        }
        self.ticks[tick] += records;
        self.records += records;
    }

    /// Adds the latencies and record counts of `other` to this meter. Both must have the same start time.
    pub(crate) fn add(&mut self, other: &Self) {
        self.latencies.add(&other.latencies).expect("auto-resizing histograms can always be merged");
        self.ticks.resize(self.ticks.len().max(other.ticks.len()), 0);
        self.ticks.iter_mut().zip(&other.ticks).for_each(|(mine, theirs)| *mine += theirs);
        self.records += other.records;
    }

    pub(crate) fn report(self, what: String, size: usize) -> Report {
        let seconds = self.started.elapsed().as_secs_f64();
        let per_second = self.records as f64 / seconds;
        let at = |quantile| self.latencies.value_at_quantile(quantile) as f64 / 1e3;
        let ticks = self.ticks.len().div_ceil(STEPS).max(1);
        let rate = |step: &[u64]| step.iter().sum::<u64>() as f64 / (TICK.as_secs_f64() * step.len() as f64);
        Report {
            what,
            records: self.records,
            record_bytes: size,
            seconds,
            records_per_second: per_second,
            megabytes_per_second: per_second * size as f64 / 1e6,
            latency_us: Latency { p50: at(0.5), p90: at(0.9), p99: at(0.99), p999: at(0.999), max: at(1.0) },
            step_seconds: TICK.as_secs_f64() * ticks as f64,
            records_per_second_by_step: self.ticks.chunks(ticks).map(rate).collect(),
            latencies: self.latencies,
        }
    }
}

/// The results of a `perf` run.
#[derive(Serialize)]
pub(crate) struct Report {
    pub(crate) what: String,
    records: u64,
    record_bytes: usize,
    seconds: f64,
    records_per_second: f64,
    megabytes_per_second: f64,
    latency_us: Latency,
    /// The time that each entry of `records_per_second_by_step` covers.
    pub(crate) step_seconds: f64,
    pub(crate) records_per_second_by_step: Vec<f64>,
    #[serde(skip)]
    pub(crate) latencies: Histogram<u64>,
}

#[derive(Serialize)]
struct Latency {
    p50: f64,
    p90: f64,
    p99: f64,
    p999: f64,
    max: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, records, record_bytes, seconds, .. } = self;
        writeln!(f, "{records} records of {record_bytes} bytes {what}, in {seconds:.2} s")?;
        let (rate, megabytes) = (format_si(self.records_per_second), self.megabytes_per_second);
        writeln!(f, "throughput  {rate} records/s, {megabytes:.1} MB/s")?;
        writeln!(f, "            {}", bars(&self.records_per_second_by_step))?;
        let Latency { p50, p90, p99, p999, max } = self.latency_us;
        let [p50, p90, p99, p999, max] = [p50, p90, p99, p999, max].map(format_micros);
        write!(f, "latency     p50 {p50}, p90 {p90}, p99 {p99}, p99.9 {p999}, max {max}")
    }
}

/// Formats a number with an SI prefix, such as `1.25 M`.
pub(crate) fn format_si(number: f64) -> String {
    match number {
        1e9.. => format!("{:.2} G", number / 1e9),
        1e6.. => format!("{:.2} M", number / 1e6),
        1e3.. => format!("{:.1} k", number / 1e3),
        _ => format!("{number:.0}"),
    }
}

/// Formats microseconds in a suitable unit, such as `3.94 ms`.
pub(crate) fn format_micros(micros: f64) -> String {
    match micros {
        1e6.. => format!("{:.2} s", micros / 1e6),
        1e3.. => format!("{:.2} ms", micros / 1e3),
        _ => format!("{micros:.1} µs"),
    }
}

/// Renders the throughput values in `steps` as a sparkline, with one block character per value.
fn bars(steps: &[f64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let highest = steps.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    // The rounded value is a whole number from 0 to 7, so the cast is exact.
    steps.iter().map(|step| BARS[(step / highest * 7.0).round() as usize]).collect()
}
