//! The dead-letter topic of a queue: writing failed jobs to it, and reading them back.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use crate::batch::encoded_len;
use crate::broker::auth::caller::Caller;
use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::broker::topic::registry::Registry;
use crate::clients::producer::Producer;
use crate::common::config::{Acks, OpenMode, SEGMENT_BYTES_MAX, Start, TopicConfig, Visibility};
use crate::common::error::{Error, Result};
use crate::common::record::{Header, Record, RecordView};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicName, TopicPartition, next_in};
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::queue::access::{check_create, check_enlarge};
use crate::queue::job_options::{DEAD_QUEUE, JobHeaders, start_of_letter_headers};
use crate::queue::partition::append_once::append_once;
use crate::queue::partition::reader::{Read, Reader};
use crate::queue::store::dead_jobs::{DeadJob, LetterPlace};
use crate::queue::store::failure::{Reason, shorten};
use crate::queue::store::job_record::JobRecord;
use crate::queue::store::job_store::encode_at;
use crate::queue::store::state_record::{Key, StateUpdate};
use crate::queue::store::state_store::{Pin, Table};
use crate::queue::store::stored_state::{RowId, StoredState};

const TOPIC: &str = "headwater.dead.topic";
const PARTITION: &str = "headwater.dead.partition";
const OFFSET: &str = "headwater.dead.offset";
const TIMESTAMP: &str = "headwater.dead.timestamp";
pub(crate) const DELIVERIES: &str = "headwater.dead.deliveries";
pub(crate) const REASON: &str = "headwater.dead.reason";
pub(crate) const ERROR: &str = "headwater.dead.error";
/// Common prefix of all dead-letter headers.
const PREFIX: &str = "headwater.dead.";

/// The size of the letters after which a scan visits them.
const VISIT_BYTES: usize = 4 << 20;
/// The number of letters that a search reads at once.
const SEARCH_LETTERS: usize = 1024;
/// How long a letter waits for those before it. Without a quorum, each of them takes a request timeout.
const TURN_WAIT: Duration = Duration::from_secs(2);
/// Size allowance for the headers that a dead letter adds to a record, in bytes.
const DEAD_LETTER_HEADER_BYTES: u32 = 2 << 10;

/// Access to one queue's dead-letter topic.
pub(crate) struct DeadLetters {
    registry: Arc<Registry>,
    name: TopicName,
    queue: String,
    table: Arc<Table>,
    _rows: Pin,
    /// The identity that creates the topic and raises its size limit.
    caller: Caller,
    /// The settings with which the topic is created.
    config: TopicConfig,
    /// The open dead-letter topic. The lock is also held while the topic is opened.
    opened: Mutex<Option<Arc<Opened>>>,
    /// Held while a letter is appended in a cluster, so that the queue's conditional appends do not defeat each other.
    turn: Mutex<()>,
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

impl DeadLetter<'_> {
    /// Returns whether `stored` is a letter of this job.
    fn is(&self, stored: &JobRecord) -> bool {
        origin(&stored.view()) == Some((self.from.topic.as_str(), self.from.partition, self.record.offset()))
            && job_of(stored).is_ok_and(|(job, _)| is_same_job(&job, &self.record))
    }
}

/// The row of a partition of the dead-letter topic, and the offset of a letter there.
pub(crate) type LetterId = (RowId, Offset);

/// Some dead letters of a queue in one partition of the dead-letter topic.
pub(crate) struct Letters {
    /// The row that records which letters of that partition have been redriven or dropped.
    pub(crate) row: RowId,
    pub(crate) records: Vec<JobRecord>,
}

impl DeadLetters {
    /// Prepares for the dead letters of the topics `sources`, without opening the topic `name`.
    pub(crate) fn new(
        registry: &Arc<Registry>,
        name: TopicName,
        queue: &str,
        sources: &[Topic],
        table: Arc<Table>,
        caller: Caller,
    ) -> Self {
        let segment_bytes = sources.iter().map(|source| source.known_config().segment_bytes).max().unwrap_or(0);
        let mut config = TopicConfig { segment_bytes, ..TopicConfig::default() };
        allow_size(&mut config, largest_record(sources).saturating_add(DEAD_LETTER_HEADER_BYTES));
        Self {
            registry: Arc::clone(registry),
            name,
            queue: queue.into(),
            _rows: table.pin(queue),
            table,
            caller,
            config,
            opened: Mutex::default(),
            turn: Mutex::default(),
        }
    }

    /// Opens the topic, creating it if needed, and checks that it suits the jobs of `sources`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if its `max.message.bytes` is below that of a source topic. [`Error::Denied`], or any error
    /// from opening the topic.
    pub(crate) fn check(&self, sources: &[Topic]) -> Result<()> {
        let takes = self.opened()?.topic.known_config().max_message_bytes;
        let largest = largest_record(sources);
        if takes < largest {
            let limit =
                format!("its max.message.bytes is {takes}, but a source topic allows {largest}; raise the limit");
            return Err(Error::InvalidConfig { setting: "dead_letter", value: self.name.to_string(), limit });
        }
        Ok(())
    }

    pub(crate) fn name(&self) -> &TopicName {
        &self.name
    }

    /// Returns whether the topic exists, and is compacted.
    pub(crate) fn is_compacted(&self) -> bool {
        self.registry.context().meta.find(&self.name).is_some_and(|entry| entry.config.cleanup_policy.compacts())
    }

    /// Returns the dead-letter topic. Recreates it if it was deleted, because failed jobs would otherwise wait forever.
    fn opened(&self) -> Result<Arc<Opened>> {
        let mut opened = self.opened.lock();
        let exists = |opened: &&Arc<Opened>| !matches!(opened.topic.check_open(), Err(Error::TopicDeleted { .. }));
        if let Some(opened) = opened.as_ref().filter(exists) {
            return Ok(Arc::clone(opened));
        }
        let topic = match check_create(&self.caller, &self.name) {
            Ok(()) => self.registry.topic(&self.name, OpenMode::OpenOrCreate, &self.config)?,
            Err(denied) => self.existing()?.ok_or(denied)?,
        };
        let producer = topic.producer_builder().acks(Acks::Synced).build()?;
        Ok(Arc::clone(opened.insert(Arc::new(Opened { topic, producer }))))
    }

    /// Creates the topic if it does not exist.
    pub(in crate::queue) fn ensure_topic(&self) -> Result<()> {
        self.opened().map(drop)
    }

    pub(in crate::queue) fn existing(&self) -> Result<Option<Topic>> {
        match self.registry.topic(&self.name, OpenMode::Open, &TopicConfig::default()) {
            Err(Error::UnknownTopic { .. }) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Copies a job to the dead-letter topic and waits until the copy is on disk. The copy gets the current time as its
    /// timestamp, so it is kept for the topic's full retention period. Calls `before_write` with the end of the letter's partition.
    /// `earlier` is what the last attempt has passed to it.
    pub(crate) fn send(
        &self,
        letter: &DeadLetter<'_>,
        earlier: Option<LetterPlace>,
        before_write: impl FnOnce(LetterPlace) -> Result<()>,
    ) -> Result<LetterPlace> {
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
        copy.headers.push(Header { name: DEAD_QUEUE, value: Some(self.queue.as_bytes()) });
        copy.headers.extend(texts.iter().map(|(name, text)| Header { name, value: Some(text.as_bytes()) }));
        copy.headers.push(Header { name: REASON, value: Some(reason.as_str().as_bytes()) });
        let error = error.as_deref().map(|text| shorten(text).as_bytes());
        copy.headers.extend(error.map(|text| Header { name: ERROR, value: Some(text) }));
        self.make_room(&opened.topic, encoded_len(&copy))?;
        let partition = opened.topic.partition(from.partition % opened.topic.partition_count())?;
        let end = end_of(partition)?;
        if partition.is_replicated() {
            // The letter of an earlier attempt can still arrive.
            let from = earlier.filter(|it| (it.topic, it.partition) == (end.topic, end.partition)).unwrap_or(end);
            before_write(from)?;
            let _turn = runtime_thread::blocking(|| self.turn.try_lock_for(TURN_WAIT));
            let is_copy =
                |stored: &JobRecord, _: &Record<'_>| is_from(&stored.view(), &self.queue) && letter.is(stored);
            return Ok(LetterPlace {
                offset: append_once(&opened.topic, partition, from.offset, vec![copy], is_copy)?,
                ..end
            });
        }
        before_write(end)?;
        copy.partition = Some(end.partition);
        Ok(LetterPlace { offset: opened.producer.clone().produce(copy)?.offset, ..end })
    }

    pub(crate) fn row_of(&self, LetterPlace { topic, partition, .. }: LetterPlace) -> RowId {
        self.table.row(&Key { queue: self.queue.clone(), topic, partition })
    }

    /// Returns the place of `letter`, if an earlier attempt has written it at or after `from`.
    ///
    /// # Errors
    /// Any error from opening or reading the topic, except for corruption.
    pub(crate) fn find_written(&self, letter: &DeadLetter<'_>, from: LetterPlace) -> Result<Option<LetterPlace>> {
        let Some(topic) = self.existing()?.filter(|topic| topic.id() == from.topic) else { return Ok(None) };
        let Ok(partition) = topic.partition(from.partition) else { return Ok(None) };
        let mut found = None;
        let offsets = from.offset..end_of(partition)?.offset;
        let read = self.read(partition, &[offsets], SEARCH_LETTERS, &mut |records, _| {
            found = records.iter().find(|other| letter.is(other)).map(|it| LetterPlace { offset: it.offset(), ..from });
            Ok(if found.is_some() { 0 } else { SEARCH_LETTERS })
        });
        match read {
            Ok(_) | Err(Error::Damaged(_)) => Ok(found),
            Err(error) => Err(error),
        }
    }

    /// Raises the size limit of `topic` if a dead letter of `size` bytes exceeds it. The limit of a source topic can grow
    /// while the queue is open, and a compressed record can be larger than any limit.
    fn make_room(&self, topic: &Topic, size: usize) -> Result<()> {
        let size = u32::try_from(size).unwrap_or(u32::MAX);
        if size <= topic.known_config().max_message_bytes {
            return Ok(());
        }
        check_enlarge(&self.caller, &self.name)?;
        topic.alter(|config| allow_size(config, size.max(config.max_message_bytes)))
    }

    /// Visits this queue's dead letters that have been neither redriven nor dropped, oldest first in each partition. The
    /// first call of `visit` gets at most `most` letters, and each returns that limit for the next. A limit of 0 ends the scan.
    ///
    /// # Errors
    /// Any error from reading the topic, or from `visit`.
    pub(crate) fn scan(&self, mut most: usize, mut visit: impl FnMut(Letters) -> Result<usize>) -> Result<()> {
        let Some(topic) = self.existing()? else { return Ok(()) };
        let is_compacted = topic.known_config().cleanup_policy.compacts();
        // A job that dies again during the scan must not be visited twice.
        let ends = (0..topic.partition_count()).map(|at| end_of(topic.partition(at)?));
        for end in ends.collect::<Result<Vec<_>>>()? {
            let row = self.row_of(end);
            let partition = topic.partition(end.partition)?;
            let mut unread = 0..end.offset;
            while most > 0 {
                let ranges = self.table.read(|state| state.at(row).dead.letters_in(&unread, SEARCH_LETTERS));
                let Some(last) = ranges.last() else { break };
                let mut first = std::mem::replace(&mut unread.start, last.end);
                most = self.read(partition, &ranges, most, &mut |mut records, end| {
                    // Compaction deletes letters without moving the log's start.
                    let from = std::mem::replace(&mut first, end);
                    self.table.update(row, |state| {
                        let letters =
                            state.at(row).dead.iter_from(from).map(|job| job.letter).take_while(|at| *at < end);
                        // Another thread may have added an entry between the ranges.
                        let read = letters.filter(|at| is_compacted && ranges.iter().any(|range| range.contains(at)));
                        let gone = read.filter(|at| records.binary_search_by_key(at, JobRecord::offset).is_err());
                        gone.map(|at| StateUpdate::NotDead(at..at + 1)).collect()
                    })?;
                    self.table.read(|state| records.retain(|letter| state.at(row).dead.has(letter.offset())));
                    visit(Letters { row, records })
                })?;
            }
        }
        Ok(())
    }

    /// Visits the letters of the dead jobs that may have the position or ID with this `hash`, newest first in each partition. A
    /// `Break` ends the visits in that partition. The caller holds the `redriving` lock.
    ///
    /// # Errors
    /// As [`scan`](Self::scan).
    pub(crate) fn find(
        &self,
        hash: u32,
        visit: &mut dyn FnMut(RowId, JobRecord) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let Some(topic) = self.existing()? else { return Ok(()) };
        for at in 0..topic.partition_count() {
            let partition = topic.partition(at)?;
            let end = end_of(partition)?;
            let row = self.row_of(end);
            let found = self.table.read(|state| Vec::from_iter(state.at(row).dead.with_hash(hash)));
            for letter in found.into_iter().rev() {
                let mut flow = ControlFlow::Continue(());
                let offsets = letter..end.offset.min(letter + 1);
                self.read(partition, &[offsets], 1, &mut |mut records, _| {
                    flow = records.pop().map_or(Ok(flow), |letter| visit(row, letter))?;
                    Ok(0)
                })?;
                if flow.is_break() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Makes the records in the sorted `ranges` durable, and visits the queue's letters among them, with the offset after each
    /// batch of letters. `most` and the result of `visit` are as in [`scan`](Self::scan). Returns the last of them.
    pub(in crate::queue) fn read(
        &self,
        partition: &Arc<Partition>,
        mut ranges: &[Range<Offset>],
        mut most: usize,
        visit: &mut dyn FnMut(Vec<JobRecord>, Offset) -> Result<usize>,
    ) -> Result<usize> {
        let Some(end) = ranges.last().filter(|last| !last.is_empty()).map(|last| last.end) else { return Ok(most) };
        partition.log().sync_to(end)?;
        let mut reader = Reader::new(self.registry.context(), Arc::clone(partition), ranges[0].start);
        while most > 0 && reader.position() < end {
            let start = reader.position();
            let mut records = Vec::new();
            let mut bytes = 0;
            // Each letter is a batch of its own, and a redrive needs fsyncs for each visit.
            while records.len() < most
                && bytes < VISIT_BYTES
                && let Some(before) = next_in(&mut ranges, reader.position())
            {
                reader.seek(before);
                let Read { records: mut read, position } = reader.read(most - records.len())?;
                if position == before && !reader.wait_for_remote(end)? {
                    break;
                }
                read.retain(|letter| letter.offset() < end && is_from(&letter.view(), &self.queue));
                bytes += read.iter().map(JobRecord::size).sum::<usize>();
                records.extend(read);
            }
            if reader.position() == start {
                break;
            }
            most = visit(records, reader.position().min(end))?;
        }
        Ok(most)
    }
}

/// Returns the end of a partition's log. That may take a request to another node.
pub(in crate::queue) fn end_of(partition: &Partition) -> Result<LetterPlace> {
    let offset = partition.log().offset_of(Start::Latest, Visibility::APPENDED)?;
    let (topic, partition) = partition.log().partition_key();
    Ok(LetterPlace { topic, partition, offset })
}

pub(crate) fn entry_of(letter: &RecordView<'_>) -> DeadJob {
    DeadJob::new(letter.offset(), origin(letter).unwrap_or_default(), JobHeaders::id_of(letter))
}

/// Returns the updates after which `letters` stand for no dead job.
pub(crate) fn removing(state: &StoredState, letters: &[LetterId]) -> Vec<(RowId, StateUpdate)> {
    let entries = letters.iter().filter(|(row, letter)| state.at(*row).dead.has(*letter));
    entries.map(|&(row, letter)| (row, StateUpdate::NotDead(letter..letter + 1))).collect()
}

/// Returns the job of a dead letter as it was sent, as a record and as an encoded copy.
pub(crate) fn job_of(letter: &JobRecord) -> Result<(JobRecord, Vec<u8>)> {
    let bytes = encode_job(&letter.view())?;
    Ok((JobRecord::of_single_batch(bytes.clone()).expect("the batch was just encoded"), bytes))
}

/// Returns whether two records with the same position are one job. They need not be, if the topic has been replaced.
pub(crate) fn is_same_job(one: &JobRecord, other: &JobRecord) -> bool {
    let (one, other) = (one.view(), other.view());
    (one.timestamp(), one.key, one.value) == (other.timestamp(), other.key, other.value)
}

fn largest_record(sources: &[Topic]) -> u32 {
    sources.iter().map(|source| source.known_config().max_message_bytes).max().unwrap_or(0)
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
    header(letter, DEAD_QUEUE) == Some(queue)
}

/// Returns the topic, the partition and the offset of the job of a dead letter.
pub(crate) fn origin<'a>(letter: &RecordView<'a>) -> Option<(&'a str, PartitionId, Offset)> {
    origin_in(|name| header(letter, name))
}

/// Returns the [`origin`] of a dead letter, given the values of its headers.
pub(crate) fn origin_in<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<(&'a str, PartitionId, Offset)> {
    Some((header(TOPIC)?, header(PARTITION)?.parse().ok()?, header(OFFSET)?.parse().ok()?))
}

/// Returns the job of a dead letter as it was sent, as a batch of its own at its original offset.
///
/// # Errors
/// [`Error::InvalidRecord`] if the record is too large for a batch.
fn encode_job(letter: &RecordView<'_>) -> Result<Vec<u8>> {
    let mut job = copy_of(letter);
    // The job may itself be a dead letter, which keeps the headers of the earlier death.
    let added = job.headers.split_off(start_of_letter_headers(letter).unwrap_or(0));
    job.headers.extend(added.into_iter().filter(|header| !header.name.starts_with(PREFIX)));
    let sent = header(letter, TIMESTAMP).and_then(|text| text.parse().ok()).map_or(letter.timestamp(), Timestamp);
    // Anyone who may write to the topic can make up an offset.
    encode_at(&job, origin(letter).map_or(0, |(.., offset)| offset).min(i64::MAX as u64 / 2), sent)
}

/// Returns the last header called `name`. A job that was dead-lettered twice has several, and the last is the newest.
pub(crate) fn header<'a>(letter: &RecordView<'a>, name: &str) -> Option<&'a str> {
    let value = letter.headers().filter(|header| header.name == name).last()?.value?;
    std::str::from_utf8(value).ok()
}

pub(crate) fn copy_of<'a>(view: &RecordView<'a>) -> Record<'a> {
    Record { key: view.key, value: view.value, headers: view.headers().collect(), timestamp: None, partition: None }
}
