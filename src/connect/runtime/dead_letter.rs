//! Bad records: they stop the pipeline, or go to a dead-letter topic.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::batch::encoded_len;
use crate::broker::Broker;
use crate::broker::topic::handle::Topic;
use crate::clients::producer::Producer;
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::record::{Header, OwnedRecord, Record};
use crate::common::sorted::SortedSet;
use crate::common::types::Timestamp;
use crate::connect::runtime::control::Control;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::{CONTINUES_HEADER, SinkOffset, TABLE_HEADER};
use crate::connect::runtime::reader::{open_by_id, read_range};
use crate::platform::sync::plain::Mutex;

const PIPELINE_HEADER: &str = "hw-pipeline";
/// The header with the reason, by which a sink also recognises a dead letter that is being replayed.
pub(in crate::connect) const ERROR_HEADER: &str = "hw-error";
/// The header with the `topic/topic ID/partition/offset` at which a sink read a bad or forwarded record.
pub(in crate::connect) const ORIGIN_HEADER: &str = "hw-origin";
/// The header with the bad record's timestamp. The dead letter has the current time, so that retention keeps it as long
/// as any other.
const TIMESTAMP_HEADER: &str = "hw-timestamp";
/// The longest reason that is kept, in bytes. A database's message can quote a whole value.
const REASON_BYTES_MAX: usize = 2048;
/// How many of the latest dead letters a sink remembers, so that it does not write them again after a retry or restart.
const REMEMBERED: u64 = 100_000;

/// What a pipeline does with a record that it can never deliver. Neither choice drops one.
///
/// Examples are a row that violates a constraint, and a record above the topic's `max.message.bytes`.
///
/// In a database copy, a bad record may set aside only its table instead of stopping the pipeline, and a dead letter
/// makes its table incomplete. See [table states](crate::connect#table-states).
///
/// # Dead letters
/// A dead letter has the current time as its timestamp, and raises an alert, at most one a minute. It gets these
/// headers:
///
/// | Header | Value |
/// |---|---|
/// | `hw-pipeline` | The pipeline's name |
/// | `hw-error` | The reason, up to 2,048 bytes |
/// | `hw-timestamp` | The record's own timestamp, in milliseconds |
/// | `hw-origin` | From a sink only: `TOPIC/TOPIC_ID/PARTITION/OFFSET` |
///
/// It loses the headers `hw-more` and `hw-table`.
///
/// After a retry or restart, a sink writes a dead letter again only if 100,000 others have followed it.
///
/// To replay dead letters, run another sink on their topic. If the target replaces by key, that overwrites newer
/// values. Dead letters cannot circle for ever: one stays where it is, with an alert, if it comes back to a pipeline
/// through another pipeline's dead letters, or if the pipeline has already written it three times.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum OnBadRecord {
    /// Deliver the records before it, then fail and raise an alert. The pipeline tries the record again every few seconds.
    #[default]
    Stop,
    /// Write it to this topic and continue. The topic is created if needed.
    DeadLetter(String),
}

impl OnBadRecord {
    /// Returns the dead-letter topic, if there is one.
    pub(in crate::connect) fn topic(&self) -> Option<&str> {
        if let Self::DeadLetter(topic) = self { Some(topic) } else { None }
    }
}

/// A pipeline's [`OnBadRecord`], and whether the user has chosen it.
#[derive(Clone, Default)]
pub(in crate::connect) struct Policy {
    pub(in crate::connect) action: OnBadRecord,
    pub(in crate::connect) is_chosen: bool,
}

/// Returns the error for a source's bad record if there is no dead-letter topic.
pub(in crate::connect) fn stopping_error(reason: &str) -> ConnectorError {
    let reason = shorten(reason);
    ConnectorError::BadRecord(format!(
        "cannot store a record: {reason}; correct the cause, or set a dead-letter topic with `on_bad_record`"
    ))
}

/// Shortens a reason to what is stored and shown.
pub(in crate::connect) fn shorten(reason: &str) -> &str {
    &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]
}

/// Turns a bad record into its dead letter.
pub(in crate::connect) fn dead_letter(
    mut record: OwnedRecord,
    pipeline: &str,
    reason: &str,
    now: Timestamp,
) -> OwnedRecord {
    record.headers.retain(|(name, _)| name != CONTINUES_HEADER && name != TABLE_HEADER);
    let timestamp = std::mem::replace(&mut record.timestamp, now).0.to_string();
    for (name, value) in [(PIPELINE_HEADER, pipeline), (ERROR_HEADER, shorten(reason)), (TIMESTAMP_HEADER, &timestamp)]
    {
        record.headers.push((name.into(), Some(value.into())));
    }
    record
}

/// Returns whether a record is a dead letter of `pipeline` that has come back to it: through the dead letters of another
/// pipeline, or in any other way for the third time. Writing it again would never end.
pub(in crate::connect) fn has_circled<'a>(headers: impl Iterator<Item = Header<'a>>, pipeline: &str) -> bool {
    let rejecters = headers.filter(|header| header.name == PIPELINE_HEADER);
    let is_own = rejecters.map(|header| header.value == Some(pipeline.as_bytes()));
    let (own, is_last_own) = is_own.fold((0, false), |(own, _), is_own| (own + u32::from(is_own), is_own));
    own >= if is_last_own { 3 } else { 1 }
}

/// Raises the dead-letter topic's `max.message.bytes` until `record` fits, as far as its segment size allows. A record
/// is often bad because it is too large.
///
/// # Errors
/// Those of [`Topic::alter`].
pub(in crate::connect) fn make_room(topic: &Topic, record: &Record<'_>) -> Result<()> {
    // The margin is for the headers that a source's output adds.
    let needed = u32::try_from(encoded_len(record) + 64).unwrap_or(u32::MAX);
    if needed <= topic.known_config().max_message_bytes {
        return Ok(());
    }
    topic.alter(|config| {
        let wanted = needed.checked_next_power_of_two().unwrap_or(needed);
        let limit = TopicConfig::batch_bytes_limit(config.segment_bytes);
        config.max_message_bytes = config.max_message_bytes.max(wanted.min(limit));
    })
}

/// A sink's handler of bad records.
pub(in crate::connect) struct Rejects {
    broker: Broker,
    control: Arc<Control>,
    policy: Policy,
    writer: Mutex<Option<DeadLetterWriter>>,
    /// The record that stops the pipeline, with the message.
    stopped_by: Mutex<Option<(SinkOffset, String)>>,
    /// The positions of the dead letters since the last `take_rejected`. It is `None` until the first call, so that the
    /// list does not grow for a sink that never reads it.
    rejected: Mutex<Option<Vec<SinkOffset>>>,
}

struct DeadLetterWriter {
    producer: Producer,
    /// The origins of the latest dead letters.
    written: SortedSet<Arc<[u8]>>,
    /// The same origins, oldest first.
    order: VecDeque<Arc<[u8]>>,
}

impl Rejects {
    pub(in crate::connect) fn new(broker: &Broker, control: &Arc<Control>, policy: &Policy) -> Self {
        let (broker, control, policy) = (broker.clone(), Arc::clone(control), policy.clone());
        Self {
            broker,
            control,
            policy,
            writer: Mutex::default(),
            stopped_by: Mutex::default(),
            rejected: Mutex::default(),
        }
    }

    pub(in crate::connect) fn policy(&self) -> &OnBadRecord {
        &self.policy.action
    }

    /// Returns whether the user has set no policy.
    #[cfg(feature = "files")]
    pub(in crate::connect) fn is_default(&self) -> bool {
        !self.policy.is_chosen
    }

    /// Returns and forgets the record that was last rejected without a dead-letter topic.
    pub(in crate::connect) fn take_stopped_by(&self) -> Option<(SinkOffset, String)> {
        self.stopped_by.lock().take()
    }

    /// Returns the positions of the records that have become dead letters since the last call.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn take_rejected(&self) -> Vec<SinkOffset> {
        self.rejected.lock().replace(Vec::new()).unwrap_or_default()
    }

    /// Returns the error that stops the pipeline at `position` under any policy, after it has delivered the records before.
    pub(in crate::connect) fn stop_at(&self, position: &SinkOffset, message: String) -> ConnectorError {
        *self.stopped_by.lock() = Some((position.clone(), message.clone()));
        ConnectorError::BadRecord(message)
    }

    /// Handles the stored record at `position`. See [`Context::reject`](crate::connect::Context::reject).
    pub(in crate::connect) fn reject(&self, position: &SinkOffset, reason: &str) -> Result<(), ConnectorError> {
        let SinkOffset { topic, topic_id, partition, offset } = position;
        let name = self.control.name();
        let OnBadRecord::DeadLetter(dead) = self.policy() else {
            let message = format!(
                "cannot deliver {position}: {}{}; change the target to accept it, or set a dead-letter topic with `on_bad_record`",
                shorten(reason),
                self.key_of(position)
            );
            return Err(self.stop_at(position, message));
        };
        let mut writer = self.writer.lock();
        let mut open = writer.take().map_or_else(|| DeadLetterWriter::open(&self.broker, dead, name), Ok)?;
        let origin = format!("{topic}/{topic_id}/{partition}/{offset}");
        let record = (!open.written.contains(origin.as_bytes())).then(|| self.read(position)).transpose()?;
        if record.as_ref().is_some_and(|record| has_circled(record.as_record().headers.iter().copied(), name)) {
            self.control.report_circle(dead);
        } else if let Some(record) = record {
            let mut letter = dead_letter(record, name, reason, self.broker.registry().context().clock.now());
            letter.headers.push((ORIGIN_HEADER.into(), Some(origin.clone().into())));
            let letter = letter.as_record().partition(0);
            make_room(open.producer.topic(), &letter)?;
            open.producer.produce(letter).map_err(|refused| match ConnectorError::from(refused) {
                ConnectorError::Fatal(error) => {
                    ConnectorError::fatal(format!("cannot write {position} to the dead-letter topic: {error}"))
                }
                retry => retry,
            })?;
            open.remember(origin.as_bytes());
            self.control.wrote_dead_letter(dead, || format!("{}{}", shorten(reason), self.key_of(position)));
        }
        *writer = Some(open);
        self.rejected.lock().iter_mut().for_each(|rejected| rejected.push(position.clone()));
        Ok(())
    }

    /// Returns the end of a message that names the key of the change event at `position`. It is empty for any other record.
    pub(in crate::connect) fn key_of(&self, position: &SinkOffset) -> String {
        let key = self.read(position).ok().and_then(|record| record.key).filter(|key| key.starts_with(b"{\""));
        key.map(|key| format!(" (key {:.200})", String::from_utf8_lossy(&key))).unwrap_or_default()
    }

    /// Reads the record at `position` as it is stored.
    pub(in crate::connect) fn read(&self, position: &SinkOffset) -> Result<OwnedRecord, ConnectorError> {
        let topic = open_by_id(&self.broker, position.topic.as_str(), position.topic_id)?;
        let mut found = None;
        let offsets = position.offset..position.offset + 1;
        read_range(&topic, position.partition, offsets, |record| found = Some(record.to_owned_record()))?;
        // The next attempt skips a record that was compacted away, and reports one that retention has deleted.
        found.ok_or_else(|| ConnectorError::retry(format!("the bad record at {position} is no longer in the log")))
    }
}

impl DeadLetterWriter {
    fn open(broker: &Broker, topic: &str, pipeline: &str) -> Result<Self> {
        let topic = broker.topic(topic).open_or_create()?;
        let mut this = Self { producer: topic.producer()?, written: SortedSet::new(), order: VecDeque::new() };
        let log = Arc::clone(topic.partition(0)?.log());
        let offsets = topic.offsets(0)?;
        // A dead letter that is not written again must be durable too.
        log.sync_to(offsets.end)?;
        read_range(&topic, 0, offsets.start.max(offsets.end.saturating_sub(REMEMBERED))..offsets.end, |record| {
            let header = |name| record.headers().filter(|header| header.name == name).last()?.value;
            if let Some(origin) = header(ORIGIN_HEADER).filter(|_| header(PIPELINE_HEADER) == Some(pipeline.as_bytes()))
            {
                this.remember(origin);
            }
        })?;
        Ok(this)
    }

    fn remember(&mut self, origin: &[u8]) {
        let origin = Arc::<[u8]>::from(origin);
        self.written.insert(Arc::clone(&origin));
        self.order.push_back(origin);
        if self.order.len() as u64 > REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.written.remove(&oldest);
        }
    }
}
