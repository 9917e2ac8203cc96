//! Parallel over keys, in order within each: threads work on records while the caller's polls and commits.

pub(crate) mod schedule;
pub(crate) mod stop;
pub(crate) mod pool;
pub(crate) mod dispatcher;

use std::fmt;
use std::thread;
use std::time::Duration;

pub use pool::FailedRecord;
pub use stop::Stop;

use crate::clients::consumer::Consumer;
use crate::clients::consumer::batch::ConsumerRecord;
use crate::clients::consumer::keyed::dispatcher::Feeder;
use crate::clients::consumer::keyed::pool::{Ending, Failure, Pool, Reason, worst};
use crate::common::error::{Damage, Error, Result};

impl Consumer {
    /// Work on the records in `threads` threads: records of one key one after the other in their order, different keys
    /// at the same time, records without a key at any time.
    ///
    /// What [`run`](ForEachKey::run) commits is always a prefix of each partition: everything before the first record
    /// that is not done, however much was done behind it. When the group moves a partition to another member, what was
    /// begun of it is finished and committed first, so that nothing is done twice for want of a commit.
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
    ///     producer.send(Record::new(cents).key(customer))?;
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
    /// let Err(ForEachKeyError::Refused { record, error }) = refusal else { panic!("`much` is no number") };
    /// assert_eq!((record.offset, record.record.value), (3, Some(b"much".to_vec())));
    /// assert_eq!(error.to_string(), "invalid digit found in string");
    /// assert_eq!(billing.committed(&record.partition), Some(3)); // all before it, nothing behind it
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
                stop: Stop::new(),
            },
        }
    }
}

/// Parallel work on a consumer's records, to be set up and [run](Self::run); see [`Consumer::for_each_key`].
#[derive(Debug)]
#[must_use = "nothing is worked on until `run`"]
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
    stop: Stop,
}

impl ForEachKey<'_> {
    /// How many records may be taken and not be covered by a commit: those that wait, those at work, and those that
    /// are done behind one that is not. No more is read then. It is also the most that is worked on again after a
    /// crash, besides what one [`commit_every`](Self::commit_every) lets through. At least 1; default 1000.
    pub fn max_in_flight(mut self, records: usize) -> Self {
        self.settings.in_flight_max = records;
        self
    }

    /// How often what is done is committed. Default: 1 s. A commit costs a sync, with the default `commit_acks`, during
    /// which the threads go on. The end of the work is always committed.
    #[doc(alias = "auto.commit.interval.ms")]
    pub fn commit_every(mut self, interval: Duration) -> Self {
        self.settings.commit_every = interval;
        self
    }

    /// End when all is done and nothing came for so long; with zero, at the end of what is there. Default: never.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.settings.idle_timeout = Some(timeout);
        self
    }

    /// End when somebody says so.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start, Stop};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let broker = Broker::in_memory()?;
    /// # let orders = broker.topic("orders").open_or_create()?;
    /// # orders.producer()?.send(Record::new(b"a"))?;
    /// # let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let stop = Stop::new();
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
    pub fn until(mut self, stop: &Stop) -> Self {
        self.settings.stop = stop.clone();
        self
    }

    /// Calls `work` for every record, and returns when it is to end.
    ///
    /// It ends at a [`Stop`] or an idle timeout, and otherwise with an error. However it ends, records that are at work
    /// are waited for, and those before them in their partitions are worked on; what was begun is then done without a
    /// hole, committed, and the consumer's positions stand behind it. Only after a failed record there may be some
    /// behind it that were done, and will be lent again.
    ///
    /// The consumer counts as alive for as long as this runs, also while a record takes long. Only a partition that
    /// is to go to another member waits for its records no longer than the group's
    /// [`rebalance_timeout`](crate::ConsumerBuilder::rebalance_timeout): then it is taken away, and what was not
    /// committed of it is done again there.
    ///
    /// A consumer without a group commits nothing: its positions tell what is done. A crash leaves what was
    /// committed: everything from there on is lent again, also what was done.
    ///
    /// # Errors
    /// [`ForEachKeyError::Refused`] and [`Panicked`](ForEachKeyError::Panicked) with the record for which `work` failed:
    /// the first, and in its partition the foremost. Everything before it in its partition is done and committed,
    /// nothing from it on. [`ForEachKeyError::Consumer`] for settings outside their limits, if polling or committing
    /// failed, and if a thread cannot be started.
    pub fn run<E: Send>(
        self,
        work: impl Fn(ConsumerRecord<'_>) -> Result<(), E> + Sync,
    ) -> Result<KeyedReport, ForEachKeyError<E>> {
        let Self { consumer, settings } = self;
        settings.check()?;
        let pool = Pool::new(settings.in_flight_max);
        let mut feeder = Feeder::new(consumer, &settings, &pool);
        let mut last_records = None;
        let fed = thread::scope(|scope| {
            // Also where this thread unwinds: the others would wait for ever, and the scope for them.
            let _ending = Ending::new(&pool);
            pool.start(scope, settings.threads, &work)?;
            let fed = feeder.feed();
            last_records = feeder.waits();
            fed
        });
        let (committed, skipped) = feeder.end();
        drop(last_records);
        let (records, failures) = pool.into_outcome();
        match worst(failures) {
            Some(failure) => Err(ForEachKeyError::new(failure, committed)),
            None => fed.and(committed).map(|()| KeyedReport { records, skipped }).map_err(ForEachKeyError::Consumer),
        }
    }
}

impl Settings {
    fn check(&self) -> Result<()> {
        let refuse =
            |setting| Err(Error::InvalidConfig { setting, value: "0".into(), limit: "at least 1 is allowed".into() });
        match self {
            Self { threads: 0, .. } => refuse("number of threads"),
            Self { in_flight_max: 0, .. } => refuse("max_in_flight"),
            _ => Ok(()),
        }
    }
}

/// What a [`ForEachKey::run`] that ended well has done.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeyedReport {
    /// How many records were worked on.
    pub records: u64,
    /// Damage that was passed over; see [`Batch::skipped`](crate::Batch::skipped).
    pub skipped: Vec<Damage>,
}

/// Why a [`ForEachKey::run`] did not end well.
#[derive(Debug)]
#[non_exhaustive]
pub enum ForEachKeyError<E> {
    /// The work on a record returned an error.
    Refused {
        /// The record.
        record: Box<FailedRecord>,
        /// What the work returned.
        error: E,
    },
    /// The work on a record panicked.
    Panicked {
        /// The record.
        record: Box<FailedRecord>,
        /// What the panic said, where it said something.
        message: String,
    },
    /// Polling or committing failed, a setting is outside its limits, or a thread could not be started.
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
            Self::Refused { record, error } => write!(f, "the work on {record}: {error}"),
            Self::Panicked { record, message } => write!(f, "the work on {record}: it panicked: {message}"),
            Self::Consumer(error) => fmt::Display::fmt(error, f),
        }
    }
}

impl<E: fmt::Display + fmt::Debug> std::error::Error for ForEachKeyError<E> {}
