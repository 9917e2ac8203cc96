//! Writes a source's records to the log exactly once.
//!
//! A flush has three steps. It stores a *plan* in the pipeline's row: the sequence number of each batch, the source
//! positions in it, and the checkpoint that holds once all batches are stored. It appends the batches through an
//! idempotent producer. Then it fsyncs them, and the checkpoint can be confirmed to the source.
//!
//! After a crash, each partition's last sequence number shows which batches of the plan it has, because a batch is
//! appended atomically. If all are there, the source resumes at the new checkpoint. Otherwise it resumes at the old one,
//! and the stored batches become *marks*: the source's repeats up to a mark are dropped. Recovery reads no records, so
//! retention and compaction cannot mislead it.
//!
//! - OUTPUT-1: a batch with source positions is appended only after its plan is durable.
//! - OUTPUT-2: a plan is stored only after all earlier batches are durable, because it replaces their plan.
//! - OUTPUT-3: a mark is kept until a durable checkpoint covers it.
//! - OUTPUT-4: an interrupted plan is replaced before the next append, which would reuse its sequence numbers.

use std::time::Duration;

use crate::broker::topic::handle::Topic;
use crate::common::config::TopicConfig;
use crate::common::error::{Error, Result};
use crate::common::record::{OwnedRecord, Record};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Timestamp, TopicId};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::dead_letter::{OnBadRecord, dead_letter, has_circled, make_room, shorten, stopping_error};
use crate::connect::runtime::destination::{Destination, Route};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::ownership::group_of;
use crate::connect::runtime::position::{Checkpoint, SourcePosition};
use crate::connect::runtime::reader::open_by_id;
use crate::connect::runtime::source_topics::SourceTopics;
use crate::connect::runtime::state::{Progress, SourceState};
use crate::connect::runtime::transform::Transforms;

/// The size of the buffered records at which a source should end its poll.
const FULL_BYTES: usize = 4 << 20;
/// The size at which an emit flushes, because the source has not ended its poll.
const FORCED_BYTES: usize = 4 * FULL_BYTES;
/// The largest checkpoint.
const CHECKPOINT_BYTES_MAX: usize = 1 << 20;
/// The pause before an append is tried again on a full disk.
const SPACE_PAUSE: Duration = Duration::from_secs(1);

/// A function that is called regularly while a flush waits for space.
pub(in crate::connect) type KeepAlive<'a> = &'a mut dyn FnMut() -> Result<(), ConnectorError>;

/// The records of a source on their way into the log.
pub(in crate::connect) struct Output {
    context: Context,
    topics: SourceTopics,
    pub(in crate::connect) transforms: Transforms,
    destinations: Vec<Destination>,
    /// The index of each topic in `destinations`.
    indexes: SortedMap<String, usize>,
    /// The checkpoint and marks of the last flush.
    durable: Progress,
    /// The latest checkpoint, if it is not durable.
    checkpoint: Option<Checkpoint>,
    /// The last position of each stream that `checkpoint` covers.
    covered: SortedMap<u64, u128>,
    /// The last position of each stream since the latest checkpoint.
    uncovered: SortedMap<u64, u128>,
    /// The topics of earlier sessions. They stay in the stored state, in which a sink finds the sources of its topic.
    earlier_topics: SortedMap<String, TopicId>,
    is_in_transaction: bool,
    buffered: Buffered,
    /// The last flush, if its fsync is still running: its size, and the checkpoint before it.
    syncing: Option<(Buffered, Option<Checkpoint>)>,
    /// The number of records that the source has emitted or rejected, including repeats.
    emitted: u64,
    /// The number of records that have become dead letters, including repeats.
    pub(in crate::connect) rejected: u64,
    /// The number of records that a transform has dropped.
    pub(in crate::connect) dropped: u64,
    /// The error of a flush that did not complete. Only recovery can tell what it has stored.
    failure: Option<ConnectorError>,
}

/// The size of what was buffered since the last flush.
#[derive(Default)]
struct Buffered {
    records: u64,
    /// The size of the keys and values.
    bytes: u64,
    /// An estimate of the memory in use. It is not zero if there is a batch to append.
    memory: usize,
}

impl Output {
    /// Creates the output of a source, without reading its state. Call [`recover`](Self::recover) next.
    pub(in crate::connect) fn new(context: &Context, topics: SourceTopics, transforms: Transforms) -> Self {
        Self {
            context: context.clone(),
            topics,
            transforms,
            destinations: Vec::new(),
            indexes: SortedMap::new(),
            durable: Progress::default(),
            checkpoint: None,
            covered: SortedMap::new(),
            uncovered: SortedMap::new(),
            earlier_topics: SortedMap::new(),
            is_in_transaction: false,
            buffered: Buffered::default(),
            syncing: None,
            emitted: 0,
            rejected: 0,
            dropped: 0,
            failure: None,
        }
    }

    /// Finds out how far the last flush got.
    ///
    /// # Errors
    /// An error of the log.
    pub(in crate::connect) fn recover(&mut self) -> Result<()> {
        let stored = self.context.ownership.state();
        let SourceState { mut before, batches, after } = stored.source;
        let mut is_complete = true;
        for (name, id) in &stored.topics {
            let mut planned = batches.iter().filter(|batch| batch.place.0 == *id).peekable();
            if planned.peek().is_none() {
                continue;
            }
            match open_by_id(self.context.ownership.broker(), name, *id) {
                // The batches would have been deleted with the topic.
                Err(Error::TopicDeleted { .. }) => continue,
                opened => opened?,
            };
            let index = self.destination(name)?;
            for batch in planned {
                match self.destinations[index].has(batch)? {
                    true => before.marks.extend(&batch.marks),
                    false => is_complete = false,
                }
            }
        }
        let names = SortedSet::from_iter(
            self.context.ownership.broker().known_topics().into_iter().map(|name| name.to_string()),
        );
        self.earlier_topics = stored.topics.into_iter().filter(|(name, _)| names.contains(name)).collect();
        // Changed settings must not wait for the topic's next record.
        if self.topics.configure.is_some() && self.earlier_topics.contains_key(&self.topics.default) {
            self.topics.open(&self.context, &self.topics.default.clone(), |_| {})?;
        }
        // The source may discard what is before the checkpoint, but a process crash can leave the batches unsynced.
        Destination::sync(&mut self.destinations)?;
        self.durable = if is_complete { after } else { before };
        if !is_complete {
            let resolved = SourceState { after: self.durable.clone(), ..SourceState::default() };
            self.context.ownership.update(|row| row.source = resolved)?; // OUTPUT-4
        }
        self.destinations.iter_mut().for_each(|destination| destination.update_routing(&self.durable.marks));
        Ok(())
    }

    pub(in crate::connect) fn context(&self) -> &Context {
        &self.context
    }

    pub(in crate::connect) fn default_topic(&self) -> &str {
        &self.topics.default
    }

    pub(in crate::connect) fn durable_checkpoint(&self) -> Option<&Checkpoint> {
        self.syncing.as_ref().map_or(&self.durable.checkpoint, |(_, earlier)| earlier).as_ref()
    }

    /// Returns the highest position of `stream` that the log has beyond the durable checkpoint.
    #[cfg(any(feature = "postgres", feature = "files"))]
    pub(in crate::connect) fn stored_position(&self, stream: u64) -> Option<u128> {
        self.durable.marks.iter().filter(|((_, id, _), _)| *id == stream).map(|(_, mark)| mark.at).max()
    }

    /// Returns whether the log has records of `stream` beyond the durable checkpoint that end exactly at `at`.
    #[cfg(feature = "files")]
    pub(in crate::connect) fn is_marked(&self, SourcePosition { stream, at }: SourcePosition) -> bool {
        let is_marked = |topic: &TopicId| {
            self.durable.marks.range((*topic, stream, 0)..=(*topic, stream, u32::MAX)).any(|(_, mark)| mark.at == at)
        };
        !self.durable.marks.is_empty() && self.earlier_topics.values().any(is_marked)
    }

    /// Returns whether `topic` is compacted, or will be when it is created.
    #[cfg(any(feature = "files", feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn is_compacted(&self, topic: &str) -> Result<bool> {
        let config = match self.context.ownership.broker().topic(topic).open() {
            Err(Error::UnknownTopic { .. }) => TopicConfig::default(),
            opened => TopicConfig::clone(&opened?.known_config()),
        };
        Ok(self.topics.configured(config).cleanup_policy.compacts())
    }

    pub(in crate::connect) fn emitted(&self) -> u64 {
        self.emitted
    }

    pub(in crate::connect) fn has_records(&self) -> bool {
        self.buffered.memory > 0
    }

    pub(in crate::connect) fn has_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    pub(in crate::connect) fn is_in_transaction(&self) -> bool {
        self.is_in_transaction
    }

    pub(in crate::connect) fn is_full(&self) -> bool {
        self.buffered.memory >= FULL_BYTES
    }

    /// Returns the index of the destination for `name`. A missing topic is created.
    fn destination(&mut self, name: &str) -> Result<usize> {
        if let Some(index) = self.indexes.get(name) {
            return Ok(*index);
        }
        let broker = self.context.ownership.broker();
        let topic = match self.context.rejects.policy().topic() == Some(name) {
            true => broker.topic(name).open_or_create()?,
            false => self.topics.open(&self.context, name, |_| {})?,
        };
        let mut destination = Destination::open(&topic, &group_of(self.context.pipeline()))?;
        destination.update_routing(&self.durable.marks);
        self.indexes.insert(name.into(), self.destinations.len());
        self.destinations.push(destination);
        Ok(self.destinations.len() - 1)
    }

    /// Creates a topic with the settings that `change` makes, or changes those of an existing one.
    pub(in crate::connect) fn ensure_topic(
        &mut self,
        name: &str,
        change: impl Fn(&mut TopicConfig),
    ) -> Result<Topic, ConnectorError> {
        let topic = self.topics.open(&self.context, name, change)?;
        Ok(self.destination(name).map(|_| topic)?)
    }

    /// Buffers a record for `topic`, or for the pipeline's topic.
    pub(in crate::connect) fn emit(
        &mut self,
        topic: Option<&str>,
        position: Option<SourcePosition>,
        record: Record<'_>,
    ) -> Result<(), ConnectorError> {
        self.advance(position)?;
        let index = match self.indexes.get(topic.unwrap_or(&self.topics.default)) {
            Some(index) => *index,
            None => self.destination(&String::from(topic.unwrap_or(&self.topics.default)))?,
        };
        if self.transforms.is_empty() {
            return self.store(index, position, record);
        }
        let (name, owned) = (self.destinations[index].topic().name(), to_owned(&record, self.context.now()));
        match self.transforms.apply(name.as_str(), owned) {
            Ok(Some(changed)) => {
                self.store(index, position, Record { partition: record.partition, ..changed.as_record() })
            }
            Ok(None) => {
                self.dropped += 1;
                Ok(())
            }
            Err(reason) => self.store_dead_letter(position, &record, &reason),
        }
    }

    /// Buffers a record without a position, and without applying the transforms.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(in crate::connect) fn emit_unchanged(
        &mut self,
        topic: Option<&str>,
        record: Record<'_>,
    ) -> Result<(), ConnectorError> {
        self.advance(None)?;
        let index = self.destination(&String::from(topic.unwrap_or(&self.topics.default)))?;
        self.store(index, None, record)
    }

    /// Buffers records for the pipeline's topic that differ from `model` only in their values, each with its position in `stream`.
    /// The positions must rise. It has the effect of [`emit`](Self::emit) for each, but checks and routes only the longest.
    #[cfg(feature = "files")]
    pub(in crate::connect) fn emit_run<'a>(
        &mut self,
        stream: u64,
        model: &Record<'a>,
        run: &[(u128, &'a [u8])],
    ) -> Result<(), ConnectorError> {
        let like = |value| Record { value: Some(value), ..model.clone() };
        let position = |at: &u128| Some(SourcePosition { stream, at: *at });
        let is_plain = self.transforms.is_empty() && !self.is_in_transaction && self.stored_position(stream).is_none();
        let index = self.indexes.get(&self.topics.default).copied().filter(|_| is_plain);
        let (Some((last, _)), Some(longest)) =
            (run.last(), run.iter().map(|(_, value)| *value).max_by_key(|it| it.len()))
        else {
            return Ok(());
        };
        let route = index.and_then(|index| self.destinations[index].route(position(last), &like(longest)).ok());
        let (Some(index), Some(route), true) = (index, route, self.buffered.memory < FORCED_BYTES) else {
            return run.iter().try_for_each(|(at, value)| self.emit(None, position(at), like(value)));
        };
        self.advance(position(last))?;
        let (overhead, bytes) = (route.size - longest.len(), run.iter().map(|(_, value)| value.len()).sum::<usize>());
        self.destinations[index].push_run(Route { size: overhead, ..route }, stream, model, run, self.context.now())?;
        self.emitted += run.len() as u64 - 1;
        self.buffered.records += run.len() as u64;
        self.buffered.bytes += bytes as u64;
        self.buffered.memory += bytes + run.len() * overhead;
        Ok(())
    }

    pub(in crate::connect) fn reject(
        &mut self,
        position: Option<SourcePosition>,
        record: Record<'_>,
        reason: &str,
    ) -> Result<(), ConnectorError> {
        self.advance(position)?;
        self.store_dead_letter(position, &record, reason)
    }

    /// Notes the source's new position, and makes room for its record.
    fn advance(&mut self, position: Option<SourcePosition>) -> Result<(), ConnectorError> {
        if self.buffered.memory >= FORCED_BYTES || self.failure.is_some() {
            self.flush(&mut || Ok(()))?;
        }
        self.emitted += 1;
        let Some(SourcePosition { stream, at }) = position else { return Ok(()) };
        match self.uncovered.insert(stream, at).or_else(|| self.covered.get(&stream).copied()) {
            Some(last) if last >= at => Err(ConnectorError::fatal(format!(
                "the source emitted position {at} after {last} in stream {stream}, but positions must rise"
            ))),
            _ => Ok(()),
        }
    }

    fn store(
        &mut self,
        index: usize,
        position: Option<SourcePosition>,
        record: Record<'_>,
    ) -> Result<(), ConnectorError> {
        match self.destinations[index].route(position, &record) {
            Ok(route) => Ok(self.buffer(index, route, position, record, self.is_in_transaction).map(drop)?),
            Err(error) if error.is_invalid_input() => self.store_dead_letter(position, &record, &error.to_string()),
            Err(error) => Err(error.into()),
        }
    }

    /// Buffers a routed record. Returns `false` if it is a repeat of one that the log has.
    fn buffer(
        &mut self,
        index: usize,
        route: Route,
        position: Option<SourcePosition>,
        record: Record<'_>,
        is_in_transaction: bool,
    ) -> Result<bool> {
        let destination = &mut self.destinations[index];
        if let Some(SourcePosition { stream, at }) = position
            && self
                .durable
                .marks
                .get(&(destination.topic().id(), stream, route.partition))
                .is_some_and(|mark| mark.at >= at)
        {
            return Ok(false);
        }
        let size = record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len);
        let Buffered { records, bytes, memory } = &mut self.buffered;
        (*records, *bytes, *memory) = (*records + 1, *bytes + size as u64, *memory + route.size);
        let now = record.timestamp.unwrap_or_else(|| self.context.now());
        match is_in_transaction {
            true => destination.hold(route, position, to_owned(&record, now))?,
            false => destination.push(route, position, record, now)?,
        }
        Ok(true)
    }

    fn store_dead_letter(
        &mut self,
        position: Option<SourcePosition>,
        record: &Record<'_>,
        reason: &str,
    ) -> Result<(), ConnectorError> {
        let reason = shorten(reason);
        let OnBadRecord::DeadLetter(topic) = self.context.rejects.policy().clone() else {
            // The source may go on with its other streams, and try this record again.
            if let Some(SourcePosition { stream, at }) = position {
                self.uncovered.remove(&stream);
                self.uncovered.extend(at.checked_sub(1).map(|before| (stream, before)));
            }
            return Err(stopping_error(reason));
        };
        self.rejected += 1;
        if has_circled(record.headers.iter().copied(), self.context.pipeline()) {
            self.context.control.report_circle(&topic);
            return Ok(());
        }
        let (index, now) = (self.destination(&topic)?, self.context.now());
        let letter = dead_letter(to_owned(record, now), self.context.pipeline(), reason, now);
        let letter = letter.as_record().partition(0);
        make_room(self.destinations[index].topic(), &letter)?;
        let route =
            self.destinations[index].route(position, &letter).map_err(|error| match error.is_invalid_input() {
                true => {
                    ConnectorError::fatal(format!("cannot store a record ({reason}), nor its dead letter: {error}"))
                }
                false => error.into(),
            })?;
        if self.buffer(index, route, position, letter, false)? {
            self.context.control.wrote_dead_letter(&topic, || reason.into());
        }
        Ok(())
    }

    pub(in crate::connect) fn begin_transaction(&mut self) {
        self.is_in_transaction = true;
    }

    pub(in crate::connect) fn end_transaction(&mut self) -> Result<(), ConnectorError> {
        self.is_in_transaction = false;
        let released = self.destinations.iter().any(Destination::holds_records);
        self.destinations.iter_mut().try_for_each(Destination::release_held)?;
        // The held records were counted when they were emitted, which may have been before the last flush.
        self.buffered.memory += usize::from(released);
        Ok(())
    }

    /// Sets the checkpoint that covers all records so far.
    pub(in crate::connect) fn set_checkpoint(&mut self, checkpoint: Checkpoint) -> Result<(), ConnectorError> {
        if self.is_in_transaction {
            return Err(ConnectorError::fatal("the source returned a checkpoint in the middle of a transaction"));
        }
        if checkpoint.0.len() > CHECKPOINT_BYTES_MAX {
            let size = checkpoint.0.len();
            return Err(ConnectorError::fatal(format!(
                "the checkpoint has {size} bytes; the limit is {CHECKPOINT_BYTES_MAX}"
            )));
        }
        let is_new = self.has_checkpoint()
            || !self.uncovered.is_empty()
            || self.durable.checkpoint.as_ref() != Some(&checkpoint);
        self.covered.extend(std::mem::take(&mut self.uncovered));
        self.checkpoint = is_new.then_some(checkpoint);
        Ok(())
    }

    /// Appends the buffered records. If there is a new checkpoint, blocks until it and the records are durable. Waits
    /// for as long as the disk is full.
    ///
    /// # Errors
    /// An error of the log or of `keep_alive`. Every later call fails too.
    pub(in crate::connect) fn flush(&mut self, keep_alive: KeepAlive<'_>) -> Result<(), ConnectorError> {
        self.flush_with(keep_alive, false)
    }

    /// Does the same, but lets the source go on while the records are fsynced. The next flush waits for that.
    pub(in crate::connect) fn start_flush(&mut self, keep_alive: KeepAlive<'_>) -> Result<(), ConnectorError> {
        self.flush_with(keep_alive, true)
    }

    fn flush_with(&mut self, keep_alive: KeepAlive<'_>, overlaps: bool) -> Result<(), ConnectorError> {
        if self.failure.is_none() {
            self.failure = self.try_flush(keep_alive, overlaps).err();
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn try_flush(&mut self, keep_alive: KeepAlive<'_>, overlaps: bool) -> Result<(), ConnectorError> {
        let Self { context, topics, destinations, durable, .. } = self;
        if self.syncing.is_some() {
            with_space(context, keep_alive, || Destination::sync(destinations))?;
            self.syncing.take().into_iter().for_each(|(flushed, _)| flushed.count(context));
        }
        // Recovery takes the planned batches of a deleted topic for stored, so they must not be planned after the deletion.
        destinations.iter().try_for_each(|destination| destination.topic().check_open())?;
        for (topic, oldest) in destinations.iter().filter_map(|it| Some((it.topic(), it.oldest?))) {
            with_space(context, keep_alive, || topics.keep_old_records(context, topic, oldest))?;
        }
        let batches: Vec<_> = destinations.iter().flat_map(Destination::plan).collect();
        let mut after = durable.clone();
        batches.iter().for_each(|batch| after.marks.extend(&batch.marks));
        let covered = std::mem::take(&mut self.covered);
        after.marks.retain(|(_, stream, _), mark| covered.get(stream).is_none_or(|at| *at < mark.at)); // OUTPUT-3
        let has_checkpoint = self.checkpoint.is_some();
        after.checkpoint = self.checkpoint.take().or(after.checkpoint);

        if has_checkpoint || after.marks != durable.marks {
            with_space(context, keep_alive, || Destination::sync(destinations))?; // OUTPUT-2
            let before = if batches.is_empty() { Progress::default() } else { durable.clone() };
            let plan = SourceState { before, batches, after: after.clone() };
            let mut topics = self.earlier_topics.clone();
            topics.extend(destinations.iter().map(|it| (it.topic().name().to_string(), it.topic().id())));
            let store = || context.ownership.update(|row| (row.source, row.topics) = (plan.clone(), topics.clone()));
            with_space(context, keep_alive, store)?; // OUTPUT-1
        }
        with_space(context, keep_alive, || destinations.iter_mut().try_for_each(Destination::append))?;
        let flushed = std::mem::take(&mut self.buffered);
        if has_checkpoint && overlaps {
            Destination::start_sync(destinations);
            self.syncing = Some((flushed, durable.checkpoint.take()));
        } else {
            if has_checkpoint {
                with_space(context, keep_alive, || Destination::sync(destinations))?;
            }
            flushed.count(context);
        }
        *durable = after;
        destinations.iter_mut().for_each(|destination| destination.update_routing(&durable.marks));
        Ok(())
    }
}

impl Buffered {
    fn count(self, context: &Context) {
        if self.records > 0 {
            context.control.progressed(self.records, self.bytes);
        }
    }
}

/// Runs `step`, and repeats it for as long as it fails for lack of space.
fn with_space(
    context: &Context,
    keep_alive: KeepAlive<'_>,
    mut step: impl FnMut() -> Result<()>,
) -> Result<(), ConnectorError> {
    loop {
        match step() {
            Err(error) if error.is_full() && !context.is_stopping() => {
                context.control.retrying(&error.to_string());
                keep_alive()?;
                context.wait(SPACE_PAUSE);
            }
            done => return Ok(done?),
        }
    }
}

fn to_owned(record: &Record<'_>, now: Timestamp) -> OwnedRecord {
    OwnedRecord {
        key: record.key.map(Vec::from),
        value: record.value.map(Vec::from),
        headers: record.headers.iter().map(|header| (header.name.into(), header.value.map(Vec::from))).collect(),
        timestamp: record.timestamp.unwrap_or(now),
    }
}
