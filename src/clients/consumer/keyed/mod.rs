//! Parallel processing with per-key ordering: worker threads process records while the calling thread polls and
//! commits.

pub(crate) mod schedule;
pub(crate) mod pool;
pub(crate) mod dispatcher;

use std::fmt;
use std::thread;
use std::time::Duration;

pub use pool::FailedRecord;

use crate::clients::consumer::Consumer;
use crate::clients::consumer::batch::ConsumerRecord;
use crate::clients::consumer::keyed::dispatcher::Dispatcher;
use crate::clients::consumer::keyed::pool::{Failure, Pool, Reason, ShutdownGuard, earliest_failure};
use crate::common::error::{Corruption, Error, Result};
use crate::ring::stop::StopHandle;

/// The most worker threads. Each needs several memory maps, and a thread that cannot get one aborts the process.
const THREADS_MAX: usize = 4096;

impl Consumer {
    /// Returns a builder that processes this consumer's records on `threads` worker threads, from 1 to 4,096.
    ///
    /// Records with the same key in a partition are processed one at a time, in order. Records with different keys run
    /// in parallel, and records without a key have no ordering.
    ///
    /// [`run`](ForEachKey::run) commits each partition only up to its first unfinished record, even if later records
    /// have finished. Before a revoked partition is released, the work already started on it is finished and committed,
    /// so the next owner does not repeat it.
    ///
    /// ```
    /// use headwater::{Broker, ForEachKeyError, Record, Start};
    /// use std::sync::atomic::{AtomicU64, Ordering};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// # let broker = Broker::in_memory()?;
    /// let payments = broker.topic("payments").open_or_create()?;
    /// let mut producer = payments.producer()?;
    /// for (customer, cents) in [("ann", "1990"), ("bob", "250"), ("ann", "700"), ("bob", "much"), ("ann", "5")] {
    ///     producer.produce(Record::new(cents).key(customer))?;
    /// }
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["payments"]).build()?;
    ///
    /// let sum = AtomicU64::new(0);
    /// let until_read = billing.for_each_key(4).idle_timeout(Duration::ZERO);
    /// let refusal = until_read.run(|record| {
    ///     let cents = String::from_utf8_lossy(record.value()).parse::<u64>()?;
    ///     sum.fetch_add(cents, Ordering::Relaxed);
    ///     Ok::<(), std::num::ParseIntError>(())
    /// });
    /// let Err(ForEachKeyError::Refused { record, error }) = refusal else { panic!("`much` is not a number") };
    /// assert_eq!((record.offset, record.record.value), (3, Some(b"much".to_vec())));
    /// assert_eq!(error.to_string(), "invalid digit found in string");
    /// assert_eq!(billing.committed(&record.partition), Some(3)); // up to the failed record
    /// # Ok(())
    /// # }
    /// ```
    pub fn for_each_key(&mut self, threads: usize) -> ForEachKey<'_> {
        ForEachKey {
            consumer: self,
            settings: Settings {
                threads,
                in_flight_max: 1000,
                commit_every: Duration::from_secs(1),
                idle_timeout: None,
                stop: StopHandle::new(),
            },
        }
    }
}

/// A builder for parallel processing with per-key ordering. Create it with [`Consumer::for_each_key`] and start it with
/// [`run`](Self::run).
#[derive(Debug)]
#[must_use = "no records are processed until `run` is called"]
pub struct ForEachKey<'c> {
    consumer: &'c mut Consumer,
    settings: Settings,
}

#[derive(Debug)]
pub(crate) struct Settings {
    threads: usize,
    in_flight_max: usize,
    commit_every: Duration,
    idle_timeout: Option<Duration>,
    stop: StopHandle,
}

impl ForEachKey<'_> {
    /// Sets the maximum number of records that have been fetched but cannot be committed yet. Must be at least 1.
    /// Default: 1000.
    ///
    /// This counts queued records, running records, and finished records that follow an unfinished one. Fetching pauses
    /// at the limit. After a crash, at most this many records are processed again, plus those that finished within one
    /// [`commit_every`](Self::commit_every) interval.
    pub fn max_in_flight(mut self, records: usize) -> Self {
        self.settings.in_flight_max = records;
        self
    }

    /// Sets how often finished records are committed. Default: 1 s.
    ///
    /// With the default `commit_acks`, each commit costs an fsync, during which the workers keep running. A run always
    /// commits once more when it ends.
    #[doc(alias = "auto.commit.interval.ms")]
    pub fn commit_every(mut self, interval: Duration) -> Self {
        self.settings.commit_every = interval;
        self
    }

    /// Ends the run once all records are processed and no new record has arrived for `timeout`. With zero, the run ends
    /// as soon as it has caught up. By default there is no idle timeout.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = Some(timeout);
        self
    }

    /// Ends the run when [`StopHandle::stop`] is called on `stop` or one of its clones.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start, StopHandle};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").open_or_create()?;
    /// # orders.producer()?.produce(Record::new(b"a"))?;
    /// # let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let stop = StopHandle::new();
    /// let done = billing.for_each_key(4).until(&stop).run(|record| {
    ///     if record.value() == b"a" {
    ///         stop.stop(); // from here, or from any thread
    ///     }
    ///     Ok::<(), headwater::Error>(())
    /// })?;
    /// assert_eq!(done.records, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn until(mut self, stop: &StopHandle) -> Self {
        self.settings.stop = stop.clone();
        self
    }

    /// Calls `work` for every record, blocking until the run is stopped with a [`StopHandle`], reaches its idle
    /// timeout, or fails.
    ///
    /// However the run ends, it waits for the running records and also processes the earlier records of their
    /// partitions, so that no gap remains. It then commits and moves the consumer's positions to just after the
    /// finished records. Only if a record fails can later records of its partition have finished without being
    /// committed. The position is rewound to the failed record, so the next poll or run delivers them again.
    ///
    /// The consumer counts as alive for the whole run, however long a record takes. The exception is a revoked
    /// partition: if its records do not finish within the
    /// [`rebalance_timeout`](crate::ConsumerBuilder::rebalance_timeout), the group reassigns it anyway, and the new
    /// owner repeats the uncommitted work.
    ///
    /// A consumer without a group commits nothing; its positions show the progress. After a crash, a group resumes at
    /// its committed offsets, so records that were finished but not committed are processed again.
    ///
    /// # Errors
    /// - [`ForEachKeyError::Refused`] or [`Panicked`](ForEachKeyError::Panicked) if `work` returns an error or panics.
    ///   The error contains the lowest-offset failed record of the partition that failed first. That partition is
    ///   processed and committed up to, but not including, this record.
    /// - [`ForEachKeyError::Consumer`] if a setting is invalid, polling or committing fails, or a thread cannot be
    ///   started.
    pub fn run<E: Send>(
        self,
        work: impl Fn(ConsumerRecord<'_>) -> Result<(), E> + Sync,
    ) -> Result<KeyedReport, ForEachKeyError<E>> {
        let Self { consumer, settings } = self;
        settings.check()?;
        consumer.fetcher.return_to_dropped();
        let pool = Pool::new(settings.in_flight_max);
        let mut feeder = Dispatcher::new(consumer, &settings, &pool);
        let mut last_records = None;
        let fed = thread::scope(|scope| {
            // Stop the workers even if this thread panics. Otherwise they would wait forever, and the scope would never
            // end.
            let _ending = ShutdownGuard::new(&pool);
            pool.start(scope, settings.threads, &work)?;
            let fed = feeder.run();
            last_records = feeder.wait_guard();
            fed
        });
        let (committed, skipped) = feeder.end();
        drop(last_records);
        let (records, failures) = pool.into_outcome();
        match earliest_failure(failures) {
            Some(failure) => Err(ForEachKeyError::new(failure, committed)),
            None => fed.and(committed).map(|()| KeyedReport { records, skipped }).map_err(ForEachKeyError::Consumer),
        }
    }
}

impl Settings {
    fn check(&self) -> Result<()> {
        let refuse =
            |setting| Err(Error::InvalidConfig { setting, value: "0".into(), limit: "it must be at least 1".into() });
        match self {
            Self { threads: 0, .. } => refuse("number of threads"),
            Self { threads, .. } if *threads > THREADS_MAX => Err(Error::InvalidConfig {
                setting: "number of threads",
                value: threads.to_string(),
                limit: format!("it must be at most {THREADS_MAX}"),
            }),
            Self { in_flight_max: 0, .. } => refuse("max_in_flight"),
            _ => Ok(()),
        }
    }
}

/// The result of a successful [`ForEachKey::run`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyedReport {
    /// The number of records processed.
    pub records: u64,
    /// The corrupt ranges that were skipped; see [`Batch::skipped`](crate::Batch::skipped).
    pub skipped: Vec<Corruption>,
}

/// The error from [`ForEachKey::run`].
#[derive(Debug)]
#[non_exhaustive]
pub enum ForEachKeyError<E> {
    /// The callback returned an error for a record.
    Refused {
        /// The record that failed.
        record: Box<FailedRecord>,
        /// The error that the callback returned.
        error: E,
    },
    /// The callback panicked while processing a record.
    Panicked {
        /// The record that caused the panic.
        record: Box<FailedRecord>,
        /// The panic message, or a placeholder if the payload was not a string.
        message: String,
    },
    /// Polling or committing failed, a setting is invalid, or a thread could not be started.
    Consumer(Error),
}

impl<E> ForEachKeyError<E> {
    fn new(failure: Failure<E>, committed: Result<()>) -> Self {
        let record = Box::new(FailedRecord { commit_error: committed.err(), ..failure.record });
        match failure.reason {
            Reason::Refused(error) => Self::Refused { record, error },
            Reason::Panicked(message) => Self::Panicked { record, message },
        }
    }
}

impl<E> From<Error> for ForEachKeyError<E> {
    fn from(error: Error) -> Self {
        Self::Consumer(error)
    }
}

impl<E: fmt::Display> fmt::Display for ForEachKeyError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused { record, error } => write!(f, "processing {record}: {error}"),
            Self::Panicked { record, message } => write!(f, "processing {record}: the callback panicked: {message}"),
            Self::Consumer(error) => fmt::Display::fmt(error, f),
        }
    }
}

impl<E: fmt::Display + fmt::Debug> std::error::Error for ForEachKeyError<E> {}
