//! The options of a job: its due time, priority and ID. They travel as record headers (F-53), so every way to send a
//! record can carry them, and so can a Kafka producer.

use std::time::Duration;

use crate::clients::typed::producer::TypedRecord;
use crate::common::error::Error;
use crate::common::record::{DEAD_QUEUE_HEADER, JOB_ID_HEADER, JOB_LETTER_HEADER, Record, RecordView};
use crate::common::types::{Timestamp, TopicId};
use crate::queue::store::job_ids::{Claim, JobId};

/// The common prefix of the headers.
pub(crate) const PREFIX: &str = "headwater.job.";
const AT: &str = "headwater.job.at"; // F-53
const DELAY: &str = "headwater.job.delay"; // F-53
pub(crate) const PRIORITY: &str = "headwater.job.priority"; // F-53
pub(crate) const ID: &str = JOB_ID_HEADER;
const UNIQUE_FOR: &str = "headwater.job.unique_for"; // F-53
const UNIQUE_UNTIL: &str = "headwater.job.unique_until"; // F-53
/// The header of a record that only the named queue runs, whatever its ID. A redrive writes it.
pub(crate) const QUEUE: &str = "headwater.job.queue"; // F-53
pub(crate) const LETTER: &str = JOB_LETTER_HEADER;
pub(crate) const DEAD_QUEUE: &str = DEAD_QUEUE_HEADER;
const FINISHED: &str = "finished"; // F-53

/// How long an ID drops duplicates after its job is due, unless the job says otherwise.
const UNIQUE_FOR_DEFAULT_MS: i64 = 3_600_000;

/// Returns whether the header `name` gives a job's ID, or how long that is unique.
pub(crate) fn is_about_id(name: &str) -> bool {
    [ID, UNIQUE_FOR, UNIQUE_UNTIL].contains(&name)
}

/// The due time, priority and ID of a job. Attach them with [`Record::job`] or [`TypedRecord::job`], and send the record
/// as usual.
///
/// Every [`Queue`](crate::Queue) and share group that reads the topic obeys them. Other consumers see an ordinary record
/// with these headers, which a Kafka producer can also set. Each value is text, and numbers are decimal:
///
/// | Header | Value |
/// |---|---|
/// | `headwater.job.at` | The [due time](Self::at), in milliseconds since the Unix epoch |
/// | `headwater.job.delay` | The [delay](Self::delay), in milliseconds |
/// | `headwater.job.priority` | The [priority](Self::priority), from -128 to 127 |
/// | `headwater.job.id` | The [ID](Self::id): any bytes, but not none |
/// | `headwater.job.unique_for` | The ID's [window](Self::unique_for), in milliseconds |
/// | `headwater.job.unique_until` | `finished`; see [`unique_until_finished`](Self::unique_until_finished) |
///
/// A record borrows its options, as it does its key and value. To keep a record in a variable, keep its options in one too.
///
/// A dead letter keeps the headers of its job, but a queue that reads the letter does not obey them, so it gets each letter at once.
/// If you copy a letter's headers to a new record, add your own options after them.
///
/// If a header is repeated, the last one applies. A job with an invalid value dies without running.
///
/// ```
/// use headwater::{Broker, JobOptions, Record};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// # let broker = Broker::in_memory()?;
/// let mut mails = broker.topic("mails").create()?.producer()?;
/// mails.produce(Record::new("reminder").job(&JobOptions::new().delay(Duration::from_secs(86_400))))?;
/// mails.produce(Record::new("welcome").job(&JobOptions::new().id("welcome-7")))?;
/// mails.produce(Record::new("welcome").job(&JobOptions::new().id("welcome-7")))?; // a duplicate
/// mails.produce(Record::new("password").job(&JobOptions::new().priority(10)))?;
///
/// let mailers = broker.queue("mailers").topic("mails").build()?;
/// let jobs = mailers.take_batch(10, Duration::ZERO)?;
/// assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.record().value())), [&b"password"[..], b"welcome"]);
/// assert_eq!((mailers.metrics()?.delayed, mailers.metrics()?.duplicates), (1, 1));
/// # Ok(())
/// # }
/// ```
///
/// A share group reads a partition in which a transaction has job options as `read_committed`, whatever the group's
/// setting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use = "options do nothing until they are attached to a record"]
pub struct JobOptions {
    headers: Vec<(&'static str, Vec<u8>)>,
}

impl JobOptions {
    /// Creates the options of an ordinary job: due at once, with priority 0 and no ID.
    pub fn new() -> Self {
        Self::default()
    }

    /// Delivers the job no earlier than `time`, by the broker's wall clock. A time in the past means at once. With a
    /// [`delay`](Self::delay) too, the later of the two applies.
    #[doc(alias = "schedule", alias = "run_at")]
    pub fn at(self, time: impl Into<Timestamp>) -> Self {
        self.set(AT, time.into().0.to_string())
    }

    /// Delivers the job no earlier than `delay` after its record's timestamp.
    pub fn delay(self, delay: Duration) -> Self {
        self.set(DELAY, delay.as_nanos().div_ceil(1_000_000).to_string())
    }

    /// Delivers the job before all due jobs with a lower priority, however long the backlog and in whichever partition
    /// they are. The default is 0. Priorities are strict: a job waits for as long as higher ones are due.
    pub fn priority(self, priority: i8) -> Self {
        self.set(PRIORITY, priority.to_string())
    }

    /// Drops every other job with this ID that is sent to the same topic, in any partition, from this job's timestamp
    /// until [`unique_for`](Self::unique_for) after it is due. That holds while this job is unfinished, and after its ack.
    /// Its death or cancellation frees the ID, so that a corrected job runs.
    /// Within a partition the first job runs; across partitions, the one that the queue reads first.
    ///
    /// The ID is part of the record, so no crash can store one without the other, and a failed send can be repeated
    /// safely. The send of a duplicate succeeds; the queue skips the record and
    /// [counts](crate::QueueMetrics::duplicates) it.
    ///
    /// A send with an empty ID fails with [`Error::InvalidRecord`]. If a Kafka producer sends one, the job dies with the reason
    /// `invalid-header`.
    ///
    /// The manual's page on work queues uses IDs for periodic jobs.
    #[doc(alias = "unique", alias = "deduplicate")]
    pub fn id(self, id: impl AsRef<[u8]>) -> Self {
        self.set(ID, id.as_ref())
    }

    /// Sets the job's [`id`](Self::id) if it is valid.
    ///
    /// ```
    /// use headwater::JobOptions;
    ///
    /// assert!(JobOptions::new().try_id("welcome-7").is_ok());
    /// assert_eq!(JobOptions::new().try_id("").unwrap_err().kind(), "invalid_config");
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if `id` is empty.
    pub fn try_id(self, id: impl AsRef<[u8]>) -> Result<Self, Error> {
        if id.as_ref().is_empty() {
            let limit = "an ID must not be empty; give it at least one byte, or send the job without an ID".into();
            return Err(Error::InvalidConfig { setting: "job ID", value: "\"\"".into(), limit });
        }
        Ok(self.id(id))
    }

    /// Sets how long after the job's due time its [`id`](Self::id) still drops duplicates. Default: 1 hour. Each ID
    /// takes about 40 bytes of memory for that long.
    pub fn unique_for(self, window: Duration) -> Self {
        self.set(UNIQUE_FOR, window.as_millis().to_string())
    }

    /// Makes the job's [`id`](Self::id) drop duplicates until the job is acked, dead or cancelled, however long that
    /// takes. The ID is free from then on. After an ack, it stays unique if [`unique_for`](Self::unique_for) is set too.
    ///
    /// A duplicate is dropped if it is on disk before the job finishes. The queue must be able to read it by then: in
    /// a cluster, its node must have fetched it, and its state must be below the limit. A handler that sends the next job with its own ID returns it in an
    /// [`AtomicBatch`](crate::AtomicBatch), which is stored together with the ack.
    pub fn unique_until_finished(self) -> Self {
        self.set(UNIQUE_UNTIL, FINISHED)
    }

    fn set(mut self, name: &'static str, value: impl Into<Vec<u8>>) -> Self {
        self.headers.retain(|(other, _)| *other != name);
        self.headers.push((name, value.into()));
        self
    }
}

impl<'a> Record<'a> {
    /// Adds the headers that give the record a due time, priority or ID as a job; see [`JobOptions`].
    pub fn job(self, options: &'a JobOptions) -> Self {
        options.headers.iter().fold(self, |record, (name, value)| record.header(name, value))
    }
}

impl<'a, T> TypedRecord<'a, T> {
    /// Adds the headers that give the record a due time, priority or ID as a job; see [`JobOptions`].
    pub fn job(self, options: &'a JobOptions) -> Self {
        options.headers.iter().fold(self, |record, (name, value)| record.header(name, value))
    }
}

/// Returns the index of the first header that the latest death has added, if `record` is a dead letter.
pub(crate) fn start_of_letter_headers(record: &RecordView<'_>) -> Option<usize> {
    record.headers().enumerate().filter(|(_, header)| header.name == DEAD_QUEUE).last().map(|(at, _)| at)
}

/// The job options that a record's headers give.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct JobHeaders<'a> {
    pub(crate) due: Option<Timestamp>,
    pub(crate) priority: i8,
    /// The job's ID, and the time until which it drops duplicates.
    pub(crate) id: Option<(&'a [u8], Timestamp)>,
    /// Whether the ID also drops duplicates until the job has finished.
    pub(crate) until_finished: bool,
    /// The only queue that runs the job.
    pub(crate) queue: Option<&'a [u8]>,
}

impl<'a> JobHeaders<'a> {
    /// Returns the ID with which the job of `record` was sent, unless it has none or its options are invalid.
    pub(crate) fn id_of(record: &RecordView<'a>) -> Option<&'a [u8]> {
        Self::as_sent(record).id.map(|(id, _)| id)
    }

    /// Returns the options with which the job of `record` was sent, even if that is its dead letter. Invalid ones count as none.
    pub(crate) fn as_sent(record: &RecordView<'a>) -> Self {
        Self::parse_from(record, 0).unwrap_or_default()
    }

    /// Reads the options that a queue obeys. Unknown headers are ignored, and so are those that a dead letter has from its job.
    ///
    /// # Errors
    /// A message that names the header with an invalid value.
    pub(crate) fn parse(record: &RecordView<'a>) -> Result<Self, String> {
        Self::parse_from(record, start_of_letter_headers(record).unwrap_or(0))
    }

    fn parse_from(record: &RecordView<'a>, first_header: usize) -> Result<Self, String> {
        let mut at = None;
        let mut delay = None;
        let mut priority = 0;
        let mut id = None;
        let mut unique_for = None;
        let mut until_finished = false;
        let mut queue = None;
        for header in record.headers().skip(first_header) {
            let value = header.value.unwrap_or_default();
            let invalid = |expected: &str| {
                let shown = value[..value.len().min(64)].escape_ascii();
                format!("the header {} is \"{shown}\", but must be {expected}", header.name)
            };
            let number = || std::str::from_utf8(value).ok()?.trim().parse::<i128>().ok();
            let clamped = |number: i128| number.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
            let millis = || number().map(clamped).ok_or_else(|| invalid("a whole number of milliseconds"));
            match header.name {
                AT => at = Some(millis()?),
                DELAY => delay = Some(millis()?),
                UNIQUE_FOR => unique_for = Some(millis()?),
                UNIQUE_UNTIL if value.trim_ascii() == FINISHED.as_bytes() => until_finished = true,
                UNIQUE_UNTIL => return Err(invalid(FINISHED)),
                QUEUE => queue = Some(value),
                PRIORITY => {
                    let valid = number().and_then(|number| i8::try_from(number).ok());
                    priority = valid.ok_or_else(|| invalid("a whole number from -128 to 127"))?;
                }
                ID if value.is_empty() => return Err(invalid("at least one byte")),
                ID => id = Some(value),
                _ => {}
            }
        }
        let sent = record.timestamp().0;
        let due = at.max(delay.map(|delay| sent.saturating_add(delay)));
        let window = unique_for.or((!until_finished).then_some(UNIQUE_FOR_DEFAULT_MS));
        let until =
            Timestamp(window.map_or(sent, |window| due.unwrap_or(sent).max(sent).saturating_add(window.max(0))));
        Ok(Self { due: due.map(Timestamp), priority, id: id.map(|id| (id, until)), until_finished, queue })
    }

    /// Returns the ID of `record`, which has these options and is in `topic`.
    pub(crate) fn claim(&self, topic: TopicId, record: &RecordView<'_>) -> Option<Claim> {
        let id = self.id.map(|(id, until)| JobId::new(topic, id, record.timestamp(), until))?;
        Some(Claim { id, offset: Some(record.offset()), until_finished: self.until_finished })
    }
}
