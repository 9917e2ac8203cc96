//! The buffers of an open file sink, and the protocol that publishes each record once.
//!
//! 1. Stage the files, if the target can.
//! 2. Save their names and offset ranges in the broker. This fails if another instance has taken the pipeline over.
//! 3. Publish them.
//! 4. Save the offsets after them.
//!
//! After a failure between steps 2 and 4, the target is asked about each planned file. One that is not known to be
//! published is built again from the same range and gets the same name. An earlier upload that completes late then
//! replaces it with the same records.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use crate::common::types::{Offset, PartitionId, TopicId, TopicName};
use crate::connect::context::Context;
use crate::connect::error::ConnectorError;
use crate::connect::files::format::FileFormat;
use crate::connect::files::state::{PlannedFile, State, TopicState};
use crate::connect::files::target::Target;
use crate::connect::position::SinkOffset;
use crate::connect::sink::SinkRecord;
use crate::platform::sync::plain::Mutex;

pub(super) const FILE_BYTES_DEFAULT: u64 = 64 << 20;
/// The most files that are planned together. Their plans must fit in the saved state.
const BATCH_FILES_MAX: usize = 256;
/// The most files that are open or being uploaded at one time.
const PARALLEL_FILES_MAX: usize = 8;

type Partition = (TopicName, PartitionId);

/// The options of a file sink that do not depend on its target.
#[derive(Clone, Copy, Debug)]
pub(super) struct Options {
    pub(super) format: FileFormat,
    pub(super) max_file_bytes: u64,
    pub(super) max_buffer_bytes: Option<u64>,
}

impl Options {
    fn buffer_limit(&self) -> u64 {
        self.max_buffer_bytes.unwrap_or(self.max_file_bytes.max(FILE_BYTES_DEFAULT) * 2)
    }
}

/// The records of a partition's next file. There is at least one.
struct Buffer {
    first: Offset,
    last: Offset,
    bytes: Vec<u8>,
}

pub(super) struct Writer {
    context: Context,
    target: Box<dyn Target>,
    options: Options,
    state: State,
    buffers: BTreeMap<Partition, Buffer>,
    /// The total length of the buffers.
    buffered: u64,
    /// The record that is being added.
    row: Vec<u8>,
}

impl Writer {
    /// Loads the state, and finishes what an earlier run has planned as far as the target can.
    pub(super) fn open(context: &Context, target: Box<dyn Target>, options: Options) -> Result<Self, ConnectorError> {
        let mut state = State::load(context)?;
        let mut has_changed = false;
        for (name, topic) in &mut state.topics {
            for (partition, file) in topic.planned.clone() {
                if target.recover(name, &file)? {
                    topic.complete(partition);
                    has_changed = true;
                }
            }
        }
        if has_changed {
            state.save(context)?;
        }
        target.clean(None);
        let context = context.clone();
        Ok(Self { context, target, options, state, buffers: BTreeMap::new(), buffered: 0, row: Vec::new() })
    }

    /// Returns the offsets at which the sink continues.
    pub(super) fn offsets(&self) -> Result<Vec<SinkOffset>, ConnectorError> {
        let mut offsets = Vec::new();
        for (name, state) in &self.state.topics {
            let (topic, topic_id) = (TopicName::new(name).map_err(ConnectorError::fatal)?, TopicId(state.id));
            let at = |(&partition, &offset)| SinkOffset { topic: topic.clone(), topic_id, partition, offset };
            offsets.extend(state.next.iter().map(at));
        }
        Ok(offsets)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffers.is_empty()
    }

    /// Returns whether a planned file has only some of its records.
    pub(super) fn is_rebuilding(&self) -> bool {
        self.buffers.keys().any(|partition| self.planned(partition).is_some())
    }

    /// Buffers records, and publishes the files that become full.
    pub(super) fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        for run in records.chunk_by(|a, b| (a.topic_id(), a.partition()) == (b.topic_id(), b.partition())) {
            let start = run[0].position();
            self.seek(&start);
            let partition = (start.topic, start.partition);
            run.iter().try_for_each(|record| self.add(&partition, record))?;
        }
        Ok(())
    }

    fn add(&mut self, partition: &Partition, record: &SinkRecord<'_>) -> Result<(), ConnectorError> {
        let (offset, topic) = (record.offset(), topic_of(&mut self.state, partition));
        self.row.clear();
        if let Err(reason) = self.options.format.append(record, topic, &mut self.row) {
            return self.context.reject(&record.position(), reason);
        }
        let size = |buffer: &Buffer| (buffer.bytes.len() + self.row.len()) as u64;
        let starts_file = match topic.planned.get(&partition.1) {
            Some(planned) => offset > planned.last,
            None => self.buffers.get(partition).is_some_and(|buffer| size(buffer) > self.options.max_file_bytes),
        };
        if starts_file {
            self.publish(std::slice::from_ref(partition))?;
        }
        self.buffered += self.row.len() as u64;
        if let Some(buffer) = self.buffers.get_mut(partition) {
            buffer.bytes.extend_from_slice(&self.row);
            buffer.last = offset;
        } else {
            self.buffers.insert(partition.clone(), Buffer { first: offset, last: offset, bytes: self.row.clone() });
        }
        if self.buffered > self.options.buffer_limit() { self.publish_largest() } else { Ok(()) }
    }

    /// Publishes the largest buffers, until half of the allowed memory is free.
    fn publish_largest(&mut self) -> Result<(), ConnectorError> {
        // The range of a planned file is fixed. Such files were in memory together before, so they fit.
        let is_complete =
            |partition, buffer: &Buffer| self.planned(partition).is_none_or(|file| buffer.last == file.last);
        let mut complete: Vec<_> = self.buffers.iter().filter(|(at, buffer)| is_complete(at, buffer)).collect();
        complete.sort_by_key(|(_, buffer)| buffer.bytes.len());
        let (mut left, mut chosen) = (self.buffered, Vec::new());
        while left > self.options.buffer_limit() / 2
            && let Some((partition, buffer)) = complete.pop()
        {
            left -= buffer.bytes.len() as u64;
            chosen.push(partition.clone());
        }
        self.publish(&chosen)
    }

    /// Publishes all buffers, and stores the offsets `next`. A planned file that still lacks records has to wait, and
    /// its partition keeps its offset.
    pub(super) fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        next.iter().for_each(|position| self.seek(position));
        let next: BTreeMap<_, _> = next.iter().map(|at| ((at.topic.clone(), at.partition), at.offset)).collect();
        let is_complete = |at: &&Partition| self.planned(at).is_none_or(|file| next.get(at) > Some(&file.last));
        let complete: BTreeSet<_> = next.keys().chain(self.buffers.keys()).filter(is_complete).cloned().collect();
        self.publish(&Vec::from_iter(complete))?;
        for (partition, offset) in next.iter().filter(|(partition, _)| !self.buffers.contains_key(partition)) {
            topic_of(&mut self.state, partition).next.insert(partition.1, *offset);
        }
        self.state.save(&self.context)?;
        if self.context.is_stopping() && !self.is_empty() {
            // The error keeps the group's offsets where they are, so that retention spares the records.
            return Err(ConnectorError::retry(
                "the sink stopped before it had rebuilt a file; it continues at its next start",
            ));
        }
        Ok(())
    }

    /// Prepares for records from `position` on. A new or re-created topic starts a series of names, and so does an
    /// offset that a reset has moved back. Earlier files are therefore never replaced. In all these cases the runtime
    /// has just opened the sink, so the topic has no buffers.
    fn seek(&mut self, position: &SinkOffset) {
        let SinkOffset { topic: name, topic_id, partition, offset } = position;
        let topic = self.state.topics.entry(name.to_string()).or_default();
        if topic.id == topic_id.0 && topic.next.get(partition).is_none_or(|next| next <= offset) {
            return;
        }
        // The time makes the series sort in order. The random part separates brokers and pipelines.
        let previous = topic.series.split('-').next().and_then(|time| time.parse::<i64>().ok());
        let time = self.context.now().0.max(previous.map_or(0, |time| time.saturating_add(1)));
        let old = std::mem::take(topic);
        (topic.id, topic.series) = (topic_id.0, format!("{time:013}-{:08x}", random() as u32));
        if old.id == topic.id {
            (topic.next, topic.planned) = (old.next, old.planned);
            topic.next.insert(*partition, *offset);
            topic.planned.remove(partition);
        }
    }

    fn planned(&self, (topic, partition): &Partition) -> Option<&PlannedFile> {
        self.state.topics.get(topic.as_str())?.planned.get(partition)
    }

    /// Publishes the buffer of each of these partitions as one file.
    fn publish(&mut self, partitions: &[Partition]) -> Result<(), ConnectorError> {
        for partitions in partitions.chunks(BATCH_FILES_MAX) {
            let (batch, mut files) = (random(), Vec::new());
            for partition in partitions {
                files.extend(
                    self.plan(partition, batch, files.len())?.map(|(file, content)| (partition, file, content)),
                );
            }
            if files.is_empty() {
                continue;
            }
            let target = &*self.target;
            target.begin(batch)?;
            let (_, staged) = in_parallel(&files, |(_, file, content)| target.stage(file, content));
            // A full disk gets its space back at once.
            staged.and_then(|()| target.seal()).inspect_err(|_| target.clean(None))?;
            self.state.save(&self.context)?;
            let (published, result) =
                in_parallel(&files, |(at, file, content)| target.publish(at.0.as_str(), file, content));
            if !published.is_empty() {
                published.iter().for_each(|(at, ..)| topic_of(&mut self.state, at).complete(at.1));
                self.state.save(&self.context)?;
            }
            result?;
            target.clean(Some(batch));
        }
        Ok(())
    }

    /// Turns a partition's buffer, if it has one, into a planned file and its content.
    fn plan(
        &mut self,
        at: &Partition,
        batch: u64,
        index: usize,
    ) -> Result<Option<(PlannedFile, Vec<u8>)>, ConnectorError> {
        let (topic, partition, format) = (topic_of(&mut self.state, at), at.1, self.options.format);
        let Some(Buffer { first, last, bytes }) = self.buffers.remove(at) else {
            // A reset has skipped the records of a planned file, or compaction has removed them.
            topic.complete(partition);
            return Ok(None);
        };
        self.buffered -= bytes.len() as u64;
        let (name, last) = match topic.planned.remove(&partition) {
            Some(planned) if planned.name.ends_with(format.extension()) => (planned.name, planned.last),
            Some(PlannedFile { name, .. }) => {
                return Err(ConnectorError::fatal(format!(
                    "the format has changed while {}/{name} is unfinished; run the pipeline once with the earlier format",
                    at.0
                )));
            }
            None => (format!("{}-{partition:05}-{first:020}-{last:020}{}", topic.series, format.extension()), last),
        };
        let file = PlannedFile { name, last, batch, index };
        topic.next.insert(partition, first);
        topic.planned.insert(partition, file.clone());
        Ok(Some((file, format.encode((at.0.as_str(), partition), topic, bytes)?)))
    }
}

/// Returns the state of a topic that [`Writer::seek`] has seen.
fn topic_of<'a>(state: &'a mut State, (topic, _): &Partition) -> &'a mut TopicState {
    state.topics.get_mut(topic.as_str()).expect("`seek` adds each topic before its records")
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}

/// Runs `task` for the items on several threads, until one fails. Returns the items that succeeded, and the first error.
fn in_parallel<T: Sync>(
    items: &[T],
    task: impl Fn(&T) -> Result<(), ConnectorError> + Sync,
) -> (Vec<&T>, Result<(), ConnectorError>) {
    let (waiting, outcome) = (Mutex::new(items.iter()), Mutex::new((Vec::new(), Ok(()))));
    let next = || waiting.lock().next().filter(|_| outcome.lock().1.is_ok());
    let work = || {
        while let Some(item) = next() {
            let result = task(item);
            let (done, first_error) = &mut *outcome.lock();
            match result {
                Ok(()) => done.push(item),
                Err(_) if first_error.is_ok() => *first_error = result,
                Err(_) => {}
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(PARALLEL_FILES_MAX) {
            // If a thread cannot start, the others do its share.
            let _ = std::thread::Builder::new().name("hw-file-sink".into()).spawn_scoped(scope, work);
        }
        work();
    });
    outcome.into_inner()
}
