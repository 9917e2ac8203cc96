//! The dead-letter topic of a queue: writing failed jobs to it, and redriving them to their source topics.

use std::sync::Arc;

use crate::batch::encoded_len;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::clients::producer::Producer;
use crate::common::config::{Acks, OpenMode, SEGMENT_BYTES_MAX, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, Record, RecordView};
use crate::common::types::{PartitionId, TopicName, TopicPartition};
use crate::log::Log;
use crate::log::sync_many::sync_all;
use crate::platform::sync::plain::Mutex;
use crate::queue::job_options::{JobHeaders, PREFIX as JOB_PREFIX, PRIORITY};
use crate::queue::partition::reader::{Read, Reader};
use crate::queue::partition::state_machine::Reason;
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::state_record::{Key, StateUpdate};
use crate::queue::store::state_store::Table;

/// Header with the name of the queue that dead-lettered the job.
const QUEUE: &str = "headwater.dead.queue";
const TOPIC: &str = "headwater.dead.topic";
const PARTITION: &str = "headwater.dead.partition";
const OFFSET: &str = "headwater.dead.offset";
const TIMESTAMP: &str = "headwater.dead.timestamp";
pub(crate) const DELIVERIES: &str = "headwater.dead.deliveries";
pub(crate) const REASON: &str = "headwater.dead.reason";
pub(crate) const ERROR: &str = "headwater.dead.error";
/// Common prefix of all dead-letter headers.
const PREFIX: &str = "headwater.dead.";

/// Maximum number of records that `Queue::redrive` copies from the dead-letter topic back to their source topics in one
/// append.
const REDRIVE_BATCH_MAX: usize = 256;

/// The maximum length of the error text in a dead letter, in bytes.
const ERROR_BYTES_MAX: usize = 1024;
/// Size allowance for the headers that a dead letter adds to a record, in bytes.
const DEAD_LETTER_HEADER_BYTES: u32 = 2 << 10;

/// Access to one queue's dead-letter topic: writes failed jobs to it, and sends them back to their source topics
/// (redrive).
pub(crate) struct DeadLetters {
    registry: Arc<Registry>,
    name: TopicName,
    queue: String,
    /// The topics from which the queue reads its jobs. `Queue::redrive` sends dead letters back to them.
    sources: Vec<Topic>,
    table: Arc<Table>,
    /// The open dead-letter topic. The lock is also held while the topic is reopened.
    opened: Mutex<Arc<Opened>>,
}

/// The open dead-letter topic and its producer. Replaced if the topic is deleted.
struct Opened {
    topic: Topic,
    producer: Producer,
}

/// A failed job to be written to the dead-letter topic.
pub(crate) struct DeadLetter<'a> {
    pub(crate) from: &'a TopicPartition,
    pub(crate) record: JobRecord,
    pub(crate) deliveries: u32,
    pub(crate) reason: Reason,
    pub(crate) error: Option<String>,
}

impl DeadLetters {
    /// Opens the dead-letter topic, creating it if needed.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if its `max.message.bytes` is below that of a source topic. Any error from opening the
    /// topic.
    pub(crate) fn open(
        registry: &Arc<Registry>,
        name: TopicName,
        queue: &str,
        sources: Vec<Topic>,
        table: Arc<Table>,
    ) -> Result<Self> {
        let opened = Mutex::new(Arc::new(Opened::new(registry, &name, &sources)?));
        let (registry, queue) = (Arc::clone(registry), queue.into());
        Ok(Self { registry, name, queue, sources, table, opened })
    }

    pub(crate) fn name(&self) -> &TopicName {
        &self.name
    }

    /// Returns the dead-letter topic. Recreates it if it was deleted, because failed jobs would otherwise wait forever.
    fn opened(&self) -> Result<Arc<Opened>> {
        let mut opened = self.opened.lock();
        if matches!(opened.topic.check_open(), Err(Error::TopicDeleted { .. })) {
            *opened = Arc::new(Opened::new(&self.registry, &self.name, &self.sources)?);
        }
        Ok(Arc::clone(&opened))
    }

    /// Copies a job to the dead-letter topic and waits until the copy is on disk. The copy gets the current time as its
    /// timestamp, so it is kept for the topic's full retention period.
    pub(crate) fn send(&self, letter: &DeadLetter<'_>) -> Result<()> {
        let DeadLetter { from, record, deliveries, reason, error } = letter;
        let opened = self.opened()?;
        let view = record.view();
        let texts = [
            (TOPIC, from.topic.to_string()),
            (PARTITION, from.partition.to_string()),
            (OFFSET, view.offset().to_string()),
            (TIMESTAMP, view.timestamp().0.to_string()),
            (DELIVERIES, deliveries.to_string()),
        ];
        let mut copy = copy_of(&view);
        copy.headers.push(Header { name: QUEUE, value: Some(self.queue.as_bytes()) });
        copy.headers.extend(texts.iter().map(|(name, text)| Header { name, value: Some(text.as_bytes()) }));
        copy.headers.push(Header { name: REASON, value: Some(reason.as_str().as_bytes()) });
        let error = error.as_deref().map(|text| &text.as_bytes()[..text.floor_char_boundary(ERROR_BYTES_MAX)]);
        copy.headers.extend(error.map(|text| Header { name: ERROR, value: Some(text) }));
        opened.make_room(encoded_len(&copy))?;
        copy.partition = Some(from.partition % opened.topic.partition_count());
        opened.producer.clone().send(copy).map_err(Error::from)?;
        Ok(())
    }

    /// Sends up to `max` of this queue's dead letters back to their source topics, oldest first, and returns the count.
    ///
    /// The copies are fsynced in the source topic before the queue stores how far it has read the dead-letter topic.
    /// After a crash in between, the next call sends them again.
    pub(crate) fn redrive(&self, max: u64) -> Result<u64> {
        self.remove(max, |letters| send_back(&self.sources, letters))
    }

    /// Passes over this queue's dead letters, so that no redrive sends them, and returns their number.
    pub(crate) fn purge(&self) -> Result<u64> {
        self.remove(u64::MAX, |letters| Ok(letters.len() as u64))
    }

    /// Calls `handle` with up to `max` of this queue's dead letters, and stores that they are dealt with.
    fn remove(&self, max: u64, handle: impl Fn(&[RecordView<'_>]) -> Result<u64>) -> Result<u64> {
        let _one_at_a_time = self.table.redriving.lock();
        let (opened, table) = (self.opened()?, &self.table);
        let partitions = (0..opened.topic.partition_count()).map(|partition| opened.topic.partition(partition));
        let partitions = partitions.collect::<Result<Vec<_>>>()?;
        // Sync first: only durable dead letters may be redriven.
        let end_of = |log: &Arc<Log>| log.offset_of(Start::Latest, Visibility::APPENDED);
        let ends = partitions.iter().map(|partition| Ok((partition.log(), end_of(partition.log())?)));
        let ends = ends.collect::<Result<Vec<_>>>()?;
        let mut sent = 0;
        for ((partition, (_, until)), synced) in partitions.into_iter().zip(&ends).zip(sync_all(&ends)) {
            synced?;
            // This row records which dead letters have been sent back.
            let row = table.row(&Key {
                queue: self.queue.clone(),
                topic: opened.topic.id(),
                partition: partition.name().partition,
            });
            let mut reader = Reader::new(self.registry.context(), Arc::clone(partition), table.saved(row).base());
            while sent < max && reader.position() < *until {
                let most = usize::try_from(max - sent).unwrap_or(usize::MAX).min(REDRIVE_BATCH_MAX);
                let before = reader.position();
                let Read { records, position } = reader.read(most)?;
                if position == before {
                    if reader.wait_for_remote(*until)? {
                        continue;
                    }
                    break;
                }
                let ours = records.iter().map(JobRecord::view).filter(|letter| is_from(letter, &self.queue));
                sent += handle(&ours.collect::<Vec<_>>())?;
                let end = table.append(row, &[StateUpdate::Base(position)])?;
                table.changelog().sync_to(end)?;
            }
        }
        Ok(sent)
    }
}

impl Opened {
    /// Opens the dead-letter topic, or creates it with room for the largest source record plus the dead-letter headers.
    fn new(registry: &Registry, name: &TopicName, sources: &[Topic]) -> Result<Self> {
        let largest = sources.iter().map(|source| source.config().max_message_bytes).max().unwrap_or(0);
        let segment_bytes = sources.iter().map(|source| source.config().segment_bytes).max().unwrap_or(0);
        let mut config = TopicConfig { segment_bytes, ..TopicConfig::default() };
        allow_size(&mut config, largest.saturating_add(DEAD_LETTER_HEADER_BYTES));
        let topic = registry.topic(name, OpenMode::OpenOrCreate, &config)?;
        let takes = topic.config().max_message_bytes;
        if takes < largest {
            let limit =
                format!("its max.message.bytes is {takes}, but a source topic allows {largest}; raise the limit");
            return Err(Error::InvalidConfig { setting: "dead_letter", value: name.to_string(), limit });
        }
        let producer = topic.producer_builder().acks(Acks::Synced).build()?;
        Ok(Self { topic, producer })
    }

    /// Raises the topic's size limit if a dead letter of `size` bytes exceeds it. The limit of a source topic can grow
    /// while the queue is open, and a compressed record can be larger than any limit.
    fn make_room(&self, size: usize) -> Result<()> {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        if size <= self.topic.config().max_message_bytes {
            return Ok(());
        }
        self.topic.alter(|config| allow_size(config, size.max(config.max_message_bytes)))
    }
}

/// Sets `max.message.bytes` to `size`, as far as possible, and enlarges the segments to match.
fn allow_size(config: &mut TopicConfig, size: u32) {
    while TopicConfig::batch_bytes_limit(config.segment_bytes) < size && config.segment_bytes < SEGMENT_BYTES_MAX {
        config.segment_bytes = (config.segment_bytes * 2).min(SEGMENT_BYTES_MAX);
    }
    config.max_message_bytes = size.min(TopicConfig::batch_bytes_limit(config.segment_bytes));
}

/// Returns whether `queue` wrote a dead letter.
pub(crate) fn is_from(letter: &RecordView<'_>, queue: &str) -> bool {
    header(letter, QUEUE) == Some(queue)
}

/// Sends each dead letter to its source topic, or to the queue's first topic if the queue no longer reads that source.
fn send_back(sources: &[Topic], letters: &[RecordView<'_>]) -> Result<u64> {
    let source_of = |letter: &RecordView<'_>| {
        let name = header(letter, TOPIC).unwrap_or_default();
        sources.iter().position(|source| source.name().as_str() == name).unwrap_or(0)
    };
    for (at, source) in sources.iter().enumerate() {
        let back: Vec<Record<'_>> = letters
            .iter()
            .filter(|letter| source_of(letter) == at)
            .map(|letter| {
                let mut record = copy_of(letter);
                // With its ID the job would be a duplicate of itself, and with its delay it would wait again.
                // Invalid options all stay: the job has never waited, and would run too early without them.
                let is_valid = JobHeaders::parse(letter).is_ok();
                let is_dropped = |name: &str| is_valid && name.starts_with(JOB_PREFIX) && name != PRIORITY;
                record.headers.retain(|header| !header.name.starts_with(PREFIX) && !is_dropped(header.name));
                let partition = header(letter, PARTITION).and_then(|text| text.parse().ok());
                record.partition = partition.filter(|partition: &PartitionId| *partition < source.partition_count());
                record
            })
            .collect();
        if !back.is_empty() {
            source.producer_builder().acks(Acks::Synced).build()?.send_batch(&back).map_err(Error::from)?;
        }
    }
    Ok(letters.len() as u64)
}

/// Returns the last header called `name`. A job that was dead-lettered twice has several, and the last is the newest.
pub(crate) fn header<'a>(letter: &RecordView<'a>, name: &str) -> Option<&'a str> {
    let value = letter.headers().filter(|header| header.name == name).last()?.value?;
    std::str::from_utf8(value).ok()
}

fn copy_of<'a>(view: &RecordView<'a>) -> Record<'a> {
    Record { key: view.key, value: view.value, headers: view.headers().collect(), timestamp: None, partition: None }
}
