//! The buffers of an open file sink, and the protocol that publishes each record once.
//!
//! 1. Stage the files, if the target can.
//! 2. Save their names and offset ranges in the broker. This fails if another instance has taken the pipeline over.
//! 3. Publish them.
//! 4. Save the offsets after them.
//!
//! After a failure between steps 2 and 4, the target is asked about each planned file. One that is not known to be
//! published is built again from the same range and gets the same name. An earlier upload that completes late then
//! has the same records, and only one of the two is stored.
//!
//! A plan is given up only if the target shows that it can never be published: because its name is taken, which starts a new
//! series, or because it is too large, which makes the files smaller.

use std::hash::{BuildHasher, RandomState};

use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId, TopicName};
use crate::connect::files::folders::DateFolders;
use crate::connect::files::format::Encoder;
use crate::connect::files::known_series::KnownSeries;
use crate::connect::files::size_limit::SizeLimit;
use crate::connect::files::state::{PlannedFile, State, TopicState};
use crate::connect::files::target::{Publication, Target};
use crate::connect::log_event::PATH_HEADER;
use crate::connect::parallel::in_parallel;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;
use crate::platform::sync::plain::Mutex;

pub(super) const FILE_BYTES_DEFAULT: u64 = 64 << 20;
/// The number of files from which no further partition joins those that are planned together. Their plans must fit in the saved state.
const BATCH_FILES_MAX: usize = 256;
/// The most folders by date that the records of one buffer go to.
const FOLDERS_MAX: usize = 1024;
/// The most files that are open or being uploaded at one time.
const PARALLEL_FILES_MAX: usize = 8;

type Partition = (TopicName, PartitionId);

/// The options of a file sink that do not depend on its target.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) encoder: Encoder,
    pub(super) folders: DateFolders,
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
    /// The rows by the period of their folder.
    parts: SortedMap<i64, Vec<u8>>,
    bytes: u64,
}

/// A buffer that is being published.
struct Upload<'a> {
    at: &'a Partition,
    plan: PlannedFile,
    /// The content of each of the plan's parts.
    contents: Vec<Vec<u8>>,
    is_repeat: bool,
    /// The first and last offset of the buffer, and its size.
    buffered: (Offset, Offset, u64),
}

pub(super) struct Writer {
    context: Context,
    target: Box<dyn Target>,
    options: Options,
    pub(super) limit: SizeLimit,
    state: State,
    buffers: SortedMap<Partition, Buffer>,
    /// The total length of the buffers.
    buffered: u64,
    /// The record that is being added.
    row: Vec<u8>,
    /// The topics with a field that a date folder hides, each with its problem.
    clashes: SortedMap<TopicName, String>,
    /// The topic whose folder the target has refused. The lock guards only this field.
    pub(super) failed_topic: Mutex<Option<TopicId>>,
}

impl Writer {
    /// Loads the state, and finishes what an earlier run has planned as far as the target can. Reports a restore
    /// of the broker, after which the target has later files than the state.
    pub(super) fn open(
        context: &Context,
        target: Box<dyn Target>,
        options: Options,
        limit: SizeLimit,
    ) -> Result<Self, ConnectorError> {
        let mut state = State::load(context)?;
        let mut has_changed = false;
        for (name, topic) in &mut state.topics {
            if !KnownSeries::has(context, topic)
                && let Some(file) = target.find_later_file(name, topic)?
            {
                KnownSeries::add(context, topic);
                topic.series = next_series(&file, context);
                context.control.count_gap(format!(
                    "{name} has a file {file} that the broker does not know, perhaps because it was restored from a backup; the \
                     sink continues with the series {}, which may repeat records",
                    topic.series
                ));
                has_changed = true;
            }
            KnownSeries::add(context, topic);
            has_changed |= topic.recent_from.is_empty() && advance_recent(topic, &options, context);
            for (partition, file) in topic.planned.clone() {
                let outcomes = match file.parts(name).map(|part| target.recover(&part)).collect() {
                    // The file is built again, and then fails for its topic alone.
                    Err(ConnectorError::Fatal(_)) => vec![Publication::Unknown],
                    outcomes => outcomes?,
                };
                if outcomes.contains(&Publication::NameTaken) {
                    context.control.warn([give_up_series(topic, name, partition, context)]);
                } else if outcomes.iter().all(|outcome| *outcome == Publication::Done) {
                    topic.complete(partition);
                }
                has_changed |= !topic.planned.contains_key(&partition);
            }
        }
        if has_changed {
            state.save(context)?;
        }
        target.clean(None);
        let context = context.clone();
        let (buffers, row, failed_topic) = Default::default();
        Ok(Self {
            context,
            target,
            options,
            limit,
            state,
            buffers,
            buffered: 0,
            row,
            clashes: SortedMap::new(),
            failed_topic,
        })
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
        if record.header(PATH_HEADER).is_some_and(|path| KnownSeries::has_file(&self.context, topic.id, path)) {
            self.leave_out_own_line();
            return Ok(());
        }
        self.row.clear();
        if let Err(reason) = self.options.encoder.append(record, topic, &mut self.row) {
            return self.context.reject(&record.position(), reason);
        }
        let period = self.options.folders.period(record.timestamp());
        let is_full = |buffer: &Buffer| {
            buffer.bytes + self.row.len() as u64 > self.options.max_file_bytes.min(self.limit.bytes)
                || buffer.parts.len() >= FOLDERS_MAX && !buffer.parts.contains_key(&period)
        };
        let starts_file = match topic.planned.get(&partition.1) {
            Some(planned) => offset > planned.last,
            None => self.buffers.get(partition).is_some_and(is_full),
        };
        if starts_file {
            self.publish(std::slice::from_ref(partition))?;
        }
        self.buffered += self.row.len() as u64;
        let buffer = match self.buffers.get_mut(partition) {
            Some(buffer) => buffer,
            None => {
                let empty = Buffer { first: offset, last: offset, parts: SortedMap::new(), bytes: 0 };
                self.buffers.entry(partition.clone()).or_insert(empty)
            }
        };
        buffer.parts.entry(period).or_default().extend_from_slice(&self.row);
        (buffer.last, buffer.bytes) = (offset, buffer.bytes + self.row.len() as u64);
        if self.buffered > self.options.buffer_limit() { self.publish_largest() } else { Ok(()) }
    }

    /// Reports a line that a tail source has read from an archive of its own topic. Writing it again would never end.
    fn leave_out_own_line(&self) {
        let mut is_first = false;
        self.context.control.update(|status| {
            is_first = status.copies_left_out == 0;
            status.copies_left_out += 1;
        });
        if is_first {
            let problem = "a tail source reads the files of a topic back into that topic, and the sink leaves those lines out; \
                           move the sink's directory, or add it to the source's `exclude`";
            self.context.control.set_problems("cycle", [problem.into()]);
        }
    }

    /// Publishes the largest buffers, until half of the allowed memory is free.
    fn publish_largest(&mut self) -> Result<(), ConnectorError> {
        // The range of a planned file is fixed. Such files were in memory together before, so they fit.
        let is_complete =
            |partition, buffer: &Buffer| self.planned(partition).is_none_or(|file| buffer.last == file.last);
        let mut complete: Vec<_> = self.buffers.iter().filter(|(at, buffer)| is_complete(at, buffer)).collect();
        complete.compact_sort_by_key(|(_, buffer)| buffer.bytes);
        let (mut left, mut chosen) = (self.buffered, Vec::new());
        while left > self.options.buffer_limit() / 2
            && let Some((partition, buffer)) = complete.pop()
        {
            left -= buffer.bytes;
            chosen.push(partition.clone());
        }
        self.publish(&chosen)
    }

    /// Publishes all buffers, and stores the offsets `next`. A planned file that still lacks records has to wait, and
    /// its partition keeps its offset.
    pub(super) fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        next.iter().for_each(|position| self.seek(position));
        let next: SortedMap<_, _> = next.iter().map(|at| ((at.topic.clone(), at.partition), at.offset)).collect();
        let is_complete = |at: &&Partition| self.planned(at).is_none_or(|file| next.get(at) > Some(&file.last));
        let complete: SortedSet<_> = next.keys().chain(self.buffers.keys()).filter(is_complete).cloned().collect();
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
        let old = std::mem::take(topic);
        (topic.id, topic.series) = (topic_id.0, next_series(&old.series, &self.context));
        if old.id == topic.id {
            // A broker that is restored to a time before the reset knows its files by the random part.
            if let Some(((time, _), (_, random))) = topic.series.split_once('-').zip(old.series.split_once('-')) {
                topic.series = format!("{time}-{random}");
            }
            (topic.next, topic.planned) = (old.next, old.planned);
            topic.recent_from = old.recent_from;
            topic.next.insert(*partition, *offset);
            topic.planned.remove(partition);
        }
    }

    fn planned(&self, (topic, partition): &Partition) -> Option<&PlannedFile> {
        self.state.topics.get(topic.as_str())?.planned.get(partition)
    }

    /// Publishes the buffer of each of these partitions.
    fn publish(&mut self, partitions: &[Partition]) -> Result<(), ConnectorError> {
        let mut partitions = partitions.iter();
        while partitions.len() > 0 {
            let (batch, mut uploads, mut files) = (random(), Vec::<Upload<'_>>::new(), 0);
            while files < BATCH_FILES_MAX
                && let Some(partition) = partitions.next()
            {
                let upload = self.plan(partition, batch, files)?;
                files += upload.as_ref().map_or(0, |upload| upload.contents.len());
                uploads.extend(upload);
            }
            if uploads.is_empty() {
                continue;
            }
            let target = &*self.target;
            target.begin(batch)?;
            let (_, staged) = in_parallel(&uploads, PARALLEL_FILES_MAX, |Upload { at, plan, contents, .. }| {
                plan.parts(at.0.as_str()).zip(contents).try_for_each(|(part, content)| target.stage(&part, content))
            });
            // A full disk gets its space back at once.
            staged.and_then(|()| target.seal()).inspect_err(|_| target.clean(None))?;
            self.state.save(&self.context)?;
            let (outcomes, mut result) =
                in_parallel(&uploads, PARALLEL_FILES_MAX, |Upload { at, plan, contents, is_repeat, .. }| {
                    let mut outcomes =
                        plan.parts(at.0.as_str()).zip(contents).map(|(part, it)| target.publish(&part, it, *is_repeat));
                    let outcome = outcomes.find(|outcome| !matches!(outcome, Ok(Publication::Done)));
                    if let Some(Err(ConnectorError::Fatal(_))) = outcome {
                        *self.failed_topic.lock() = self.state.topics.get(at.0.as_str()).map(|it| TopicId(it.id));
                    }
                    outcome.unwrap_or(Ok(Publication::Done))
                });
            if !outcomes.is_empty() {
                for (upload, outcome) in outcomes {
                    result = result.and(self.settle(upload, outcome));
                }
                self.state.save(&self.context)?;
            }
            result?;
            self.target.clean(Some(batch));
        }
        Ok(())
    }

    /// Updates the state after an upload. An error makes the runtime repeat its records.
    fn settle(&mut self, upload: &Upload<'_>, outcome: Publication) -> Result<(), ConnectorError> {
        let (Upload { at: at @ (name, partition), buffered: (first, last, bytes), .. }, context) =
            (upload, &self.context);
        let topic = topic_of(&mut self.state, at);
        match outcome {
            Publication::Done => {
                topic.complete(*partition);
                self.limit.accepted();
            }
            Publication::Unknown => {}
            Publication::NameTaken => {
                return Err(ConnectorError::retry(give_up_series(topic, name.as_str(), *partition, context)));
            }
            Publication::TooLarge(reason) if first == last => {
                let plan = topic.planned.remove(partition);
                let position = SinkOffset {
                    topic: name.clone(),
                    topic_id: TopicId(topic.id),
                    partition: *partition,
                    offset: *first,
                };
                context.reject(&position, reason)?;
                topic.next.extend(plan.map(|plan| (*partition, plan.last + 1)));
            }
            Publication::TooLarge(reason) => {
                topic.planned.remove(partition);
                self.limit.refused(*bytes);
                let limit = self.limit.bytes;
                return Err(ConnectorError::retry(format!("{reason}; the sink continues with files of {limit} bytes")));
            }
        }
        Ok(())
    }

    /// Turns a partition's buffer, if it has one, into a planned file and its content.
    fn plan<'a>(&mut self, at: &'a Partition, batch: u64, index: usize) -> Result<Option<Upload<'a>>, ConnectorError> {
        let (topic, partition, Options { encoder, folders, .. }) = (topic_of(&mut self.state, at), at.1, &self.options);
        let Some(Buffer { first, last, parts, bytes }) = self.buffers.remove(at) else {
            // A reset has skipped the records of a planned file, or compaction has removed them.
            topic.complete(partition);
            return Ok(None);
        };
        self.buffered -= bytes;
        if !self.clashes.contains_key(&at.0)
            && let Some(clash) = parts.values().find_map(|rows| encoder.clash(*folders, topic, rows))
        {
            self.clashes.insert(at.0.clone(), format!("in the files of {}, {clash}", at.0));
            self.context.control.set_problems("date folders", self.clashes.values().cloned());
        }
        let encode =
            |(period, rows)| Ok((folders.path(period), encoder.encode((at.0.as_str(), partition), topic, rows)?));
        let mut parts = parts.into_iter().map(encode).collect::<Result<Vec<_>, ConnectorError>>()?;
        // If the target refuses a part for its size, none is published yet.
        parts.compact_sort_by_key(|(_, content)| std::cmp::Reverse(content.len()));
        let (folders, contents): (Vec<_>, _) = parts.into_iter().unzip();
        let (folders, earlier) = (Vec::from_iter(folders.into_iter().flatten()), topic.planned.get(&partition));
        let depth = |folders: &[String]| folders.first().map(|folder| folder.matches('/').count());
        let (name, planned_last, id) = match earlier {
            Some(it) if it.name.ends_with(encoder.extension()) && depth(&it.folders) == depth(&folders) => {
                (it.name.clone(), it.last, it.id)
            }
            Some(PlannedFile { name, .. }) => {
                return Err(ConnectorError::fatal(format!(
                    "the format has changed while {}/{name} is unfinished; run the pipeline once with the earlier format, \
                     compression and folders",
                    at.0
                )));
            }
            None => {
                (format!("{}-{partition:05}-{first:020}-{last:020}{}", topic.series, encoder.extension()), last, None)
            }
        };
        advance_recent(topic, &self.options, &self.context);
        let is_late = folders.iter().any(|folder| *folder < topic.recent_from);
        let id = id.or_else(|| Some(random()));
        let plan = PlannedFile { name, last: planned_last, batch, index, id, folders, is_late };
        KnownSeries::add(&self.context, topic);
        topic.next.insert(partition, first);
        let is_repeat = topic.planned.insert(partition, plan.clone()).is_some();
        Ok(Some(Upload { at, plan, contents, is_repeat, buffered: (first, last, bytes) }))
    }
}

/// Returns the name of the series after `previous`. The time makes the series sort in order. The random part separates
/// brokers and pipelines.
fn next_series(previous: &str, context: &Context) -> String {
    let previous = previous.split('-').next().and_then(|time| time.parse::<i64>().ok());
    let time = context.now().0.max(previous.map_or(0, |time| time.saturating_add(1)));
    format!("{time:013}-{:08x}", random() as u32)
}

/// Moves [`TopicState::recent_from`] along with the clock, and returns whether it has moved. A wrong clock only costs requests.
fn advance_recent(topic: &mut TopicState, options: &Options, context: &Context) -> bool {
    let later = options.folders.previous(context.now()).filter(|folder| *folder > topic.recent_from);
    later.map(|folder| topic.recent_from = folder).is_some()
}

/// Drops a plan whose name is taken, and starts a new series. Returns the message for the operator.
fn give_up_series(topic: &mut TopicState, name: &str, partition: PartitionId, context: &Context) -> String {
    let file = topic.planned.remove(&partition).map(|file| file.name).unwrap_or_default();
    topic.series = next_series(&topic.series, context);
    format!(
        "{name} has a file {file} with other records, perhaps because the broker was restored from a backup; the sink keeps \
         it, and continues with the series {}",
        topic.series
    )
}

/// Returns the state of a topic that [`Writer::seek`] has seen.
fn topic_of<'a>(state: &'a mut State, (topic, _): &Partition) -> &'a mut TopicState {
    state.topics.get_mut(topic.as_str()).expect("`seek` adds each topic before its records")
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}
