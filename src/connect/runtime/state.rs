//! The durable state of pipelines: one row per pipeline in the internal topic `__pipelines` (format rule F-39).

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::pipeline_status::PipelineKind;
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError, after_version};
use crate::broker::state_store::table::{ReplicatedStore, StateStore, Table};
use crate::broker::topic::registry::Registry;
use crate::common::byte_reader::ByteReader;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition};
use crate::connect::runtime::position::Checkpoint;
use crate::platform::sync::plain::Mutex;

/// The largest saved state of a sink.
pub(in crate::connect) const BLOB_BYTES_MAX: usize = 256 << 10;
/// The bytes of obsolete rows at which the changelog is compacted, unless the current rows are larger.
const OBSOLETE_BYTES_MAX: usize = 1 << 20;
/// The largest row. A source's row has two checkpoints, and about 100 bytes for each stream and partition in a flush.
const ROW_BYTES_MAX: usize = 8 << 20;
const VERSION: u16 = 1; // F-39

/// Everything that a pipeline remembers across restarts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::connect) struct StoredPipeline {
    /// A random number that identifies the instance that may change this row.
    pub(in crate::connect) owner: u64,
    pub(in crate::connect) kind: PipelineKind,
    pub(in crate::connect) connector: String,
    /// The error with which the pipeline has failed, or empty.
    pub(in crate::connect) failure: String,
    /// The ID of each topic that the pipeline uses, by name. It is zero for a sink's topic that did not exist yet.
    pub(in crate::connect) topics: SortedMap<String, TopicId>,
    pub(in crate::connect) source: SourceState,
    pub(in crate::connect) sink: SinkState,
}

/// A source's progress, with the flush that may have been interrupted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::connect) struct SourceState {
    /// The progress before the flush.
    pub(in crate::connect) before: Progress,
    /// The batches of the flush.
    pub(in crate::connect) batches: Vec<PlannedBatch>,
    /// The progress once all those batches are in the log.
    pub(in crate::connect) after: Progress,
}

/// Where a source resumes, and which of the records that it will repeat are in the log already.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::connect) struct Progress {
    pub(in crate::connect) checkpoint: Option<Checkpoint>,
    pub(in crate::connect) marks: Marks,
}

/// The highest stored position of each stream in each partition, by topic, stream and partition.
pub(in crate::connect) type Marks = SortedMap<(TopicId, u64, PartitionId), Mark>;

/// The highest position of a stream that a partition has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::connect) struct Mark {
    pub(in crate::connect) at: u128,
    /// The partition count with which the stream's records were routed. Their repeats must use the same.
    pub(in crate::connect) partitions: u32,
}

/// A batch that a source is about to append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::connect) struct PlannedBatch {
    pub(in crate::connect) place: TopicIdPartition,
    /// The sequence number of its last record. The batch is stored if the partition has that number.
    pub(in crate::connect) number: u64,
    pub(in crate::connect) marks: Marks,
}

/// What the broker stores for a sink, besides the offsets of its group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::connect) struct SinkState {
    /// Whether the sink has resolved its start position.
    pub(in crate::connect) has_started: bool,
    /// The partitions in which `starts` overrides the offsets in the group and in the target, until both are overwritten.
    pub(in crate::connect) resets: SortedSet<TopicIdPartition>,
    /// The offset at which the sink started in each partition, unless it is zero.
    pub(in crate::connect) starts: SortedMap<TopicIdPartition, Offset>,
    /// The connector's own state.
    pub(in crate::connect) saved: Vec<u8>,
}

impl SinkState {
    pub(in crate::connect) fn start_of(&self, place: TopicIdPartition) -> Offset {
        self.starts.get(&place).copied().unwrap_or(0)
    }
}

/// The rows of all pipelines, by name.
#[derive(Debug, Default)]
pub(in crate::connect) struct PipelineTable(Mutex<SortedMap<String, StoredPipeline>>);

impl PipelineTable {
    pub(in crate::connect) fn get(&self, name: &str) -> Option<StoredPipeline> {
        self.0.lock().get(name).cloned()
    }
}

impl Table for PipelineTable {
    type Entry = (String, Option<StoredPipeline>);
    const TOPIC: &str = "__pipelines"; // F-39

    fn encode((name, row): &Self::Entry) -> Change {
        Change { key: [&VERSION.to_le_bytes(), name.as_bytes()].concat(), value: row.as_ref().map(encode_row) }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Self::Entry, RecordDecodeError> {
        let malformed = RecordDecodeError::Malformed("a pipeline's state is malformed");
        let name = after_version(key, VERSION, malformed)?.rest_text().ok_or(malformed)?;
        let row = value.map(|value| decode_row(after_version(value, VERSION, malformed)?).ok_or(malformed));
        Ok((name.into(), row.transpose()?))
    }

    fn apply(&self, entries: Vec<Self::Entry>) {
        let mut rows = self.0.lock();
        for (name, row) in entries {
            match row {
                Some(row) => rows.insert(name, row),
                None => rows.remove(&name),
            };
        }
    }

    fn entries(&self) -> Vec<Self::Entry> {
        self.0.lock().iter().map(|(name, row)| (name.clone(), Some(row.clone()))).collect()
    }

    fn len(&self) -> usize {
        self.0.lock().len()
    }
}

/// The broker's store of pipeline rows.
#[derive(Debug)]
pub(in crate::connect) struct PipelineStore {
    registry: Arc<Registry>,
    store: StateStore<PipelineTable>,
    /// The bytes that may be written before the next compaction.
    allowance: Mutex<usize>,
}

impl PipelineStore {
    /// Returns the broker's store, opening it on first use. Its topic is created by the first change.
    ///
    /// # Errors
    /// Those of [`StateStore::open`], and [`Error::Unsupported`] for a remote broker.
    pub(in crate::connect) fn of(broker: &Broker) -> Result<Arc<Self>> {
        broker.registry().context().check_open()?;
        broker.registry().context().check_has_data()?;
        let opened = broker.extension(Mutex::<Option<Arc<Self>>>::default);
        let mut opened = opened.lock();
        if let Some(this) = &*opened {
            return Ok(Arc::clone(this));
        }
        let registry = Arc::clone(broker.registry());
        let store = StateStore::open(Arc::clone(&registry), PipelineTable::default())?;
        // The first change compacts, so that a process that restarts often does not let the changelog grow.
        Ok(Arc::clone(opened.insert(Arc::new(Self { registry, store, allowance: Mutex::new(0) }))))
    }

    /// Returns all rows that this node knows of.
    ///
    /// # Errors
    /// An error from reading the changelog.
    pub(in crate::connect) fn rows(&self) -> Result<SortedMap<String, StoredPipeline>> {
        self.store.catch_up()?;
        Ok(self.store.table().0.lock().clone())
    }

    /// Returns the owner of the row of `name`, as far as this node knows.
    ///
    /// # Errors
    /// An error from reading the changelog.
    pub(in crate::connect) fn owner(&self, name: &str) -> Result<Option<u64>> {
        self.store.catch_up()?;
        Ok(self.store.table().0.lock().get(name).map(|row| row.owner))
    }

    /// Replaces the row of `name` with what `change` makes of it, and blocks until that is durable. In a cluster,
    /// `change` runs again if another node wrote first.
    ///
    /// # Errors
    /// Those of `change` and of [`StateStore::change`].
    pub(in crate::connect) fn change(
        &self,
        name: &str,
        mut change: impl FnMut(Option<StoredPipeline>) -> Result<Option<StoredPipeline>>,
    ) -> Result<()> {
        let size = |row: &Option<StoredPipeline>| row.as_ref().map_or(0, |row| encode_row(row).len()) + 128;
        let mut written = 0;
        let mut write = || {
            self.store.change(|table| {
                let row = change(table.get(name))?;
                written = size(&row);
                Ok(vec![(name.into(), row)])
            })
        };
        match write() {
            Err(Error::RecordTooLarge { size, .. }) if size <= ROW_BYTES_MAX => {
                self.make_room(size).and_then(|()| write())
            }
            outcome => outcome,
        }?;
        let mut allowance = self.allowance.lock();
        *allowance = allowance.saturating_sub(written);
        if *allowance == 0 {
            let live: usize = self.store.table().entries().iter().map(|(_, row)| size(row)).sum();
            *allowance = OBSOLETE_BYTES_MAX.max(4 * live);
            drop(allowance);
            // A failed compaction leaves a longer log, which the next one removes.
            let _ = self.store.compact();
        }
        Ok(())
    }

    /// Lets the changelog take a row of `size` bytes. Its segments start small, because most brokers never need this.
    fn make_room(&self, size: usize) -> Result<()> {
        Changelog::ensure_topic(&self.registry, PipelineTable::TOPIC)?.alter(|config| {
            config.segment_bytes = config.segment_bytes.max((5 * size as u64).next_power_of_two());
            config.max_message_bytes = TopicConfig::batch_bytes_limit(config.segment_bytes);
        })
    }
}

/// A buffer for the little-endian fields of a row.
struct RowWriter(Vec<u8>);

impl RowWriter {
    fn put<const N: usize>(&mut self, bytes: [u8; N]) {
        self.0.extend(bytes);
    }

    /// Writes a length or a count. One that does not fit is far above the size limit of a row.
    fn count(&mut self, count: usize) {
        self.put(u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.0.extend(bytes);
    }

    fn place(&mut self, (topic, partition): TopicIdPartition) {
        self.put(topic.0.to_le_bytes());
        self.put(partition.to_le_bytes());
    }

    fn marks(&mut self, marks: &Marks) {
        self.count(marks.len());
        for ((topic, stream, partition), mark) in marks {
            self.place((*topic, *partition));
            self.put(stream.to_le_bytes());
            self.put(mark.at.to_le_bytes());
            self.put(mark.partitions.to_le_bytes());
        }
    }

    fn progress(&mut self, progress: &Progress) {
        self.put([u8::from(progress.checkpoint.is_some())]);
        progress.checkpoint.iter().for_each(|checkpoint| self.bytes(&checkpoint.0));
        self.marks(&progress.marks);
    }
}

fn encode_row(row: &StoredPipeline) -> Vec<u8> {
    let mut out = RowWriter(VERSION.to_le_bytes().into());
    out.put(row.owner.to_le_bytes());
    out.put([u8::from(row.kind == PipelineKind::Sink)]);
    out.bytes(row.connector.as_bytes());
    out.bytes(row.failure.as_bytes());
    out.count(row.topics.len());
    for (name, id) in &row.topics {
        out.bytes(name.as_bytes());
        out.put(id.0.to_le_bytes());
    }
    match row.kind {
        PipelineKind::Source => {
            out.progress(&row.source.before);
            out.count(row.source.batches.len());
            for batch in &row.source.batches {
                out.place(batch.place);
                out.put(batch.number.to_le_bytes());
                out.marks(&batch.marks);
            }
            out.progress(&row.source.after);
        }
        PipelineKind::Sink => {
            out.put([u8::from(row.sink.has_started)]);
            out.count(row.sink.resets.len());
            row.sink.resets.iter().for_each(|place| out.place(*place));
            out.count(row.sink.starts.len());
            for (place, offset) in &row.sink.starts {
                out.place(*place);
                out.put(offset.to_le_bytes());
            }
            out.bytes(&row.sink.saved);
        }
    }
    out.0
}

/// A reader of the fields that [`RowWriter`] writes. Each method returns `None` if the row is malformed.
struct RowReader<'a>(ByteReader<'a>);

impl RowReader<'_> {
    fn flag(&mut self) -> Option<bool> {
        self.0.array().filter(|[byte]| *byte <= 1).map(|[byte]| byte == 1)
    }

    fn bytes(&mut self) -> Option<Vec<u8>> {
        let len = self.0.u32()?;
        self.0.bytes(len as usize).map(Vec::from)
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?).ok()
    }

    fn list<T, C: FromIterator<T>>(&mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Option<C> {
        (0..self.0.u32()?).map(|_| item(self)).collect()
    }

    fn place(&mut self) -> Option<TopicIdPartition> {
        Some((TopicId(self.0.u128()?), self.0.u32()?))
    }

    fn marks(&mut self) -> Option<Marks> {
        self.list(|row| {
            let ((topic, partition), stream) = (row.place()?, row.0.u64()?);
            let mark = Mark { at: row.0.u128()?, partitions: row.0.u32()? };
            (mark.partitions > 0).then_some(((topic, stream, partition), mark))
        })
    }

    fn progress(&mut self) -> Option<Progress> {
        let checkpoint = if self.flag()? { Some(Checkpoint(self.bytes()?)) } else { None };
        Some(Progress { checkpoint, marks: self.marks()? })
    }
}

fn decode_row(reader: ByteReader<'_>) -> Option<StoredPipeline> {
    let mut row = RowReader(reader);
    let (owner, is_sink, connector, failure) = (row.0.u64()?, row.flag()?, row.text()?, row.text()?);
    let topics = row.list(|row| Some((row.text()?, TopicId(row.0.u128()?))))?;
    let (mut source, mut sink) = Default::default();
    if is_sink {
        let (has_started, resets) = (row.flag()?, row.list(RowReader::place)?);
        let starts = row.list(|row| Some((row.place()?, row.0.u64()?)))?;
        sink = SinkState { has_started, resets, starts, saved: row.bytes()? };
    } else {
        let before = row.progress()?;
        let batches =
            row.list(|row| Some(PlannedBatch { place: row.place()?, number: row.0.u64()?, marks: row.marks()? }))?;
        source = SourceState { before, batches, after: row.progress()? };
    }
    let kind = if is_sink { PipelineKind::Sink } else { PipelineKind::Source };
    row.0.is_empty().then_some(StoredPipeline { owner, kind, connector, failure, topics, source, sink })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let byte = |pair: &[u8]| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
        digits.chunks(2).map(byte).collect()
    }

    fn rows() -> [(StoredPipeline, Vec<u8>); 2] {
        let marks = Marks::from([((TopicId(9), 3, 1), Mark { at: 4, partitions: 2 })]);
        let source = StoredPipeline {
            owner: 7,
            kind: PipelineKind::Source,
            connector: "c".into(),
            failure: "f".into(),
            topics: [("t".into(), TopicId(9))].into(),
            source: SourceState {
                before: Progress::default(),
                batches: vec![PlannedBatch { place: (TopicId(9), 1), number: 5, marks }],
                after: Progress { checkpoint: Some(Checkpoint(vec![0xcc])), marks: Marks::new() },
            },
            sink: SinkState::default(),
        };
        let starts = [((TopicId(9), 1), 6)].into();
        let sink = StoredPipeline {
            kind: PipelineKind::Sink,
            source: SourceState::default(),
            sink: SinkState { has_started: true, resets: [(TopicId(9), 2)].into(), starts, saved: vec![0xdd] },
            ..source.clone()
        };
        let id = "09000000 00000000 00000000 00000000";
        let head = |kind| format!("0100 0700000000000000 {kind} 01000000 63 01000000 66 01000000 01000000 74 {id}");
        let mark = format!("{id} 01000000 0300000000000000 04000000 00000000 00000000 00000000 02000000");
        let batches = format!("01000000 {id} 01000000 0500000000000000 01000000 {mark}");
        let source_bytes = format!("{} 00 00000000 {batches} 01 01000000 cc 00000000", head("00"));
        let sink_bytes =
            format!("{} 01 01000000 {id} 02000000 01000000 {id} 01000000 0600000000000000 01000000 dd", head("01"));
        [(source, hex(&source_bytes)), (sink, hex(&sink_bytes))]
    }

    /// F-39
    #[test]
    fn rows_match_the_documented_layout() {
        for (row, bytes) in rows() {
            let entry = ("p".to_string(), Some(row));
            assert_eq!(PipelineTable::encode(&entry), Change { key: hex("0100 70"), value: Some(bytes.clone()) });
            assert_eq!(PipelineTable::decode(&hex("0100 70"), Some(&bytes)), Ok(entry));
        }
    }

    #[test]
    fn truncated_or_newer_rows_are_rejected() {
        for (_, mut bytes) in rows() {
            let decode = |bytes: &[u8]| PipelineTable::decode(&hex("0100 70"), Some(bytes));
            assert!((0..bytes.len()).all(|len| matches!(decode(&bytes[..len]), Err(RecordDecodeError::Malformed(_)))));
            bytes[0] = 2;
            assert_eq!(decode(&bytes), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
        }
    }
}
