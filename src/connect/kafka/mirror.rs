//! An open Kafka source: fetches the remote partitions, and emits their records.
//!
//! A remote log can change below the source's position: an unclean election or a power loss truncates it, and a topic
//! can be created again. Offsets alone do not show that once the log has grown back. The source therefore compares topic
//! IDs, and on each new connection it reads its last record again and compares a checksum.

use std::collections::VecDeque;
use std::time::Duration;

use crate::batch::encoded_len;
use crate::common::config::Start;
use crate::common::record::Record;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::connect::kafka::group_rounds::{Direction, GroupCarrier};
use crate::connect::kafka::mirror_state::{MirrorState, PartitionState, fingerprint};
use crate::connect::kafka::mirror_topics::{MirrorTopics, Options, Trouble, missing};
use crate::connect::kafka::remote::{Remote, quick_retries};
use crate::connect::kafka::settings::raise_message_bytes;
use crate::connect::kafka::via::{Kind, circle_warning};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::{Checkpoint, SourcePosition};
use crate::log::isolation::IsolationLevel;
use crate::platform::time::Deadline;
use crate::remote::client::Retry;
use crate::remote::client::error::ClientError;
use crate::remote::client::fetched::{Fetched, VisitError};
use crate::remote::client::place::Place;
use crate::wire::protocol::error_code;

/// The interval at which the source looks for new topics and partitions.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// The time without records after which a leader may hold a fetch for longer, and that wait. Kafka's consumer waits as long.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const IDLE_WAIT: Duration = Duration::from_millis(500);
/// The pause after a partition's first failed fetch. It doubles up to [`DISCOVERY_INTERVAL`].
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The number of failed fetches in a row, about three seconds of them, that make a partition a problem.
const FAILURES_QUIET: u32 = 6;
/// The most bytes that the runtime adds to a record.
const RECORD_MARGIN: usize = 128;

pub(super) struct Mirror {
    remote: Remote,
    state: MirrorState,
    topics: MirrorTopics,
    groups: GroupCarrier,
    /// Whether `state` has changed since the last checkpoint.
    has_changed: bool,
    /// The partitions that are read. They rotate, so that each gets its turn at the front of a full response.
    readers: Vec<Reader>,
    /// The responses that have not been emitted, each with the index of its reader.
    fetched: VecDeque<(usize, Fetched)>,
    /// Whether the last fetch has advanced a partition.
    is_busy: bool,
    /// The time from which the remote topics count as idle, unless records arrive.
    idle_at: Deadline,
    has_seen_circle: bool,
    /// Whether the last poll had no problem to report.
    is_clean: bool,
    next_discovery: Deadline,
    /// The number of fetches in a row in which all partitions have failed.
    retry: Retry,
}

/// A remote partition that is being read.
struct Reader {
    place: TopicPartition,
    /// Whether the remote log is known to continue the mirrored records.
    is_verified: bool,
    /// The [connection](Fetched::link) of the last response.
    link: Option<u64>,
    /// The end of the committed records in the last response.
    end: Option<Offset>,
    /// The end of all acknowledged records, including those in or after an open transaction.
    high_watermark: Option<Offset>,
    /// The error of the last fetch, the number of failures in a row, and the time of the next attempt.
    failure: Option<(ClientError, u32, Deadline)>,
}

impl Reader {
    fn fail(&mut self, error: ClientError) {
        let count = self.failure.as_ref().map_or(0, |(_, count, _)| *count);
        let pause = RETRY_PAUSE.saturating_mul(1 << count.min(16)).min(DISCOVERY_INTERVAL);
        self.is_verified = false;
        self.failure = Some((error, count.saturating_add(1), Deadline::after(pause)));
    }

    fn is_due(&self) -> bool {
        self.failure.as_ref().is_none_or(|(.., retry_at)| retry_at.left().is_none())
    }

    fn problem(&self) -> Option<String> {
        let (error, ..) =
            self.failure.as_ref().filter(|(error, count, _)| *count > FAILURES_QUIET || !error.is_retriable())?;
        Some(format!("cannot read {}: {}", self.place, ConnectorError::from(error.duplicate())))
    }
}

impl Mirror {
    /// Connects. `troubles` are those of the last session.
    pub(super) fn open(
        options: &Options,
        context: &Context,
        from: Option<&Checkpoint>,
        troubles: &mut SortedMap<TopicName, ConnectorError>,
    ) -> Result<Self, ConnectorError> {
        let state = from.map(MirrorState::decode).transpose()?.unwrap_or_default();
        let mut remote = Remote::connect(&options.config, Some(context))?;
        remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        Ok(Self {
            remote,
            state,
            topics: MirrorTopics {
                troubles: std::mem::take(troubles),
                has_started: from.is_some(),
                ..MirrorTopics::default()
            },
            groups: GroupCarrier::new(&options.groups, &options.config, Direction::FromRemote),
            has_changed: false,
            readers: Vec::new(),
            fetched: VecDeque::new(),
            is_busy: false,
            idle_at: Deadline::after(IDLE_AFTER),
            has_seen_circle: false,
            is_clean: false,
            next_discovery: Deadline::after(Duration::ZERO),
            retry: quick_retries(),
        })
    }

    pub(super) fn into_troubles(self) -> SortedMap<TopicName, ConnectorError> {
        self.topics.troubles
    }

    pub(super) fn poll(
        &mut self,
        options: &Options,
        out: &mut Emitter<'_>,
        wait: Duration,
    ) -> Result<Option<Checkpoint>, ConnectorError> {
        let context = out.context().clone();
        if self.fetched.is_empty() {
            self.back_off()?;
            let is_retrying = self.readers.iter().any(|reader| reader.failure.is_some() && reader.is_due());
            if is_retrying || self.next_discovery.left().is_none() {
                self.discover(options, out)?;
            }
            self.readers.retain(|reader| self.topics.mirrored.contains_key(&reader.place.topic));
            self.topics.check_any_readable()?;
            self.carry_groups(&context);
            self.fetch(options, out, wait)?;
        }
        self.emit(options, out)?;
        self.report(&context);
        // Records that wait for an open transaction are not copied yet, so a migration must not see a lag of zero.
        let (lag, is_complete) = self.lag(|reader| reader.high_watermark.max(reader.end));
        // With a partition that cannot be read, the lag is a lower bound, and zero would mislead.
        context.control.update(|status| status.lag = (lag > 0 || is_complete).then_some(lag));
        Ok(std::mem::take(&mut self.has_changed).then(|| self.state.encode()))
    }

    pub(super) fn is_behind(&self) -> bool {
        self.lag(|reader| reader.end) != (0, true) || self.readers.iter().any(|reader| !reader.is_verified)
    }

    fn has_only_failures(&self) -> bool {
        !self.readers.is_empty() && self.readers.iter().all(|reader| reader.failure.is_some())
    }

    /// Pauses if no partition can be read, and in the end gives the error to the runtime.
    fn back_off(&mut self) -> Result<(), ClientError> {
        let errors = self.readers.iter().filter_map(|reader| Some(&reader.failure.as_ref()?.0));
        match errors
            .min_by_key(|error| error.is_retriable())
            .filter(|_| self.has_only_failures())
            .map(ClientError::duplicate)
        {
            Some(error) => self.remote.back_off(error, &mut self.retry)?,
            None => self.retry = quick_retries(),
        }
        if self.retry.failures() > 0 {
            self.readers
                .iter_mut()
                .flat_map(|reader| &mut reader.failure)
                .for_each(|it| it.2 = Deadline::after(Duration::ZERO));
        }
        Ok(())
    }

    /// Brings the readers up to date. No responses may be waiting.
    fn discover(&mut self, options: &Options, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        let is_lasting =
            |reader: &Reader| reader.is_due() && reader.failure.as_ref().is_some_and(|(_, count, _)| *count > 1);
        if self.retry.failures() == 0 && self.readers.iter().any(is_lasting) {
            self.remote.client.look_elsewhere();
        }
        self.remote.client.seek_second_opinion();
        self.topics.discover((options, &mut self.remote), &mut self.state, out)?;
        let mut earlier = SortedMap::from_iter(self.readers.drain(..).map(|reader| (reader.place.clone(), reader)));
        for topic in self.topics.mirrored.keys() {
            for partition in 0..self.state.topics[topic.as_str()].partitions.len() as PartitionId {
                let place = TopicPartition { topic: topic.clone(), partition };
                self.readers.push(earlier.remove(&place).unwrap_or(Reader {
                    place,
                    is_verified: false,
                    link: None,
                    end: None,
                    high_watermark: None,
                    failure: None,
                }));
            }
        }
        // The first partitions must not always be at the front.
        let turn =
            out.context().ownership.broker().registry().context().fs.random() as usize % self.readers.len().max(1);
        self.readers.rotate_left(turn);
        self.next_discovery = Deadline::after(DISCOVERY_INTERVAL);
        Ok(())
    }

    fn carry_groups(&mut self, context: &Context) {
        if self.groups.is_due(context) {
            let copies =
                self.topics.mirrored.iter().map(|(name, it)| (name.clone(), (it.local.clone(), it.hop))).collect();
            self.groups.start_round(context, copies);
        }
    }

    /// Shows the topics and partitions that are not being read, while the others are.
    fn report(&mut self, context: &Context) {
        let topics = self.topics.troubles.iter().map(|(name, error)| format!("{name} is not mirrored: {error}"));
        let problems = Vec::from_iter(topics.chain(self.readers.iter().filter_map(Reader::problem)));
        let is_readable =
            |reader: &Reader| reader.failure.is_none() && self.topics.mirrored.contains_key(&reader.place.topic);
        // A topic that is tried again is only verified in its first poll, and may fail in the second.
        let was_clean = std::mem::replace(&mut self.is_clean, problems.is_empty());
        if was_clean && self.is_clean {
            context.control.set_problems("topics", []);
        } else if !self.is_clean && self.readers.iter().any(is_readable) {
            context.control.set_problems("topics", problems);
            // The source never counts as idle now, so nothing else would end an earlier outage.
            context.control.progressed(0, 0);
        }
    }

    /// Fetches the partitions. One that is not verified is fetched at its last mirrored record, and only compared.
    fn fetch(&mut self, options: &Options, out: &mut Emitter<'_>, wait: Duration) -> Result<(), ConnectorError> {
        let (mut indexes, mut from, turn) = (Vec::new(), Vec::new(), self.readers.len().min(1));
        self.readers.rotate_left(turn);
        for (index, reader) in self.readers.iter_mut().enumerate().filter(|(_, reader)| reader.is_due()) {
            let PartitionState { next, last, .. } = *self.state.of(&reader.place).0;
            reader.is_verified |= last.is_none();
            let offset = last.filter(|_| !reader.is_verified).map_or(next, |(offset, _)| offset);
            let topic_id = TopicId(self.state.topics[reader.place.topic.as_str()].id);
            from.push((Place { topic_id, name: reader.place.clone() }, offset));
            indexes.push(index);
        }
        if from.is_empty() {
            out.context().wait(wait);
            return Ok(());
        }
        // A leader without records must not delay the others.
        let wait = if std::mem::take(&mut self.is_busy) {
            self.idle_at = Deadline::after(IDLE_AFTER);
            Duration::ZERO
        } else if self.idle_at.left().is_none() {
            IDLE_WAIT
        } else {
            wait
        };
        for (index, result) in indexes.into_iter().zip(self.remote.client.fetch_partitions(&from, wait)) {
            let Some(result) = result else { continue };
            let reader = &mut self.readers[index];
            let (topic, mut outcome) = (reader.place.topic.clone(), Ok(()));
            match result {
                _ if !self.topics.mirrored.contains_key(&topic) => {}
                Ok(fetched) => {
                    (reader.end, reader.failure) = (fetched.stable_end.or(reader.end), None);
                    reader.high_watermark = fetched.stable_end.map(|_| fetched.log.end).or(reader.high_watermark);
                    let is_new_link = reader.link.replace(fetched.link) != Some(fetched.link);
                    if !reader.is_verified {
                        outcome = self.verify(options, out, index, fetched);
                    } else if is_new_link && self.state.of(&reader.place).0.last.is_some() {
                        // Another request has met the broken connection, and has replaced it.
                        reader.is_verified = false;
                    } else {
                        self.fetched.push_back((index, fetched));
                    }
                }
                Err(error) if error.code() == Some(error_code::OFFSET_OUT_OF_RANGE) => {
                    outcome = self.leave_gap(options, out, index, error);
                }
                Err(error) => reader.fail(error),
            }
            self.topics.note(&topic, outcome)?;
        }
        Ok(())
    }

    /// Compares the last mirrored record with `fetched`, which begins at its offset. Compaction may have removed it.
    fn verify(
        &mut self,
        options: &Options,
        out: &mut Emitter<'_>,
        index: usize,
        mut fetched: Fetched,
    ) -> Result<(), Trouble> {
        let reader = &mut self.readers[index];
        let (state, streams) = self.state.of(&reader.place);
        let Some((offset, expected)) = state.last else { return Ok(()) };
        let (mut position, mut differs) = (offset, false);
        let visited = fetched.visit_batch::<ClientError>(&mut position, &mut |record, _| {
            differs |= record.offset() == offset && fingerprint(&record) != expected;
            Ok(())
        });
        // An unreadable batch is a later one, and is rejected when its turn comes.
        let has_batch = visited.unwrap_or(true);
        if differs {
            let place = &reader.place;
            options.accept(
                out.context(),
                format_args!(
                    "offset {offset} of the remote partition {place} has another record than when it \
                 was mirrored, so the log was truncated or the topic was created again"
                ),
            )?;
            *state = PartitionState::new(streams, offset, false);
            out.commit(self.state.encode()).map_err(Trouble::Session)?;
        }
        // A full response has no batch, although the log does. If the log ends here, the next fetch is out of range.
        reader.is_verified = has_batch || fetched.stable_end.is_some_and(|end| end <= offset);
        Ok(())
    }

    /// Handles a fetch offset that is outside the remote log.
    fn leave_gap(
        &mut self,
        options: &Options,
        out: &mut Emitter<'_>,
        index: usize,
        error: ClientError,
    ) -> Result<(), Trouble> {
        let reader = &mut self.readers[index];
        let (place, (state, streams)) = (&reader.place, self.state.of(&reader.place));
        // A stale broker may have answered.
        self.remote.client.look_elsewhere();
        self.remote.client.set_isolation_level(IsolationLevel::ReadUncommitted);
        let mut offset = |at| {
            let offsets = self.remote.retry(|client| client.offsets(&place.topic, at))?;
            offsets.get(place.partition as usize).copied().ok_or_else(|| Trouble::Topic(missing(place.topic.as_str())))
        };
        let (start, end, next) = (offset(Start::Earliest), offset(Start::Latest), state.next);
        self.remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        let (start, end) = (start?, end?);
        if next > end {
            options.accept(
                out.context(),
                format_args!(
                    "the remote partition {place} ends at offset {end}, but was read up to {next}, so \
                 the log was truncated or the topic was created again"
                ),
            )?;
            *state = PartitionState::new(streams, end, false);
        } else if next < start {
            // Nothing but compaction removes records from such a topic, and it keeps the latest of each key.
            let policy = self.remote.retry(|client| client.setting(&place.topic, "cleanup.policy"))?;
            if !state.is_tentative && policy.is_none_or(|policy| policy != "compact") {
                options.accept(
                    out.context(),
                    format_args!(
                        "offsets {next}..{start} of the remote partition {place} were deleted before \
                     the source had read them"
                    ),
                )?;
            }
            (state.next, state.last) = (start, None);
        } else if state.last.is_some_and(|(last, _)| last < start) {
            // Only records that are mirrored already were deleted.
            state.last = None;
        } else {
            // The next attempt must use this client, which now knows the leader.
            reader.fail(ClientError::refused(
                error_code::OFFSET_NOT_AVAILABLE,
                Some("the log has that offset, so the leader may have changed"),
                error.to_string(),
            ));
            return Ok(());
        }
        out.commit(self.state.encode()).map_err(Trouble::Session)
    }

    /// Emits the fetched batches, until `out` is full.
    fn emit(&mut self, options: &Options, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        while let Some((index, fetched)) = self.fetched.front_mut().filter(|_| !out.is_full()) {
            let place = &self.readers[*index].place;
            let Some(topic) = self.topics.mirrored.get_mut(&place.topic) else {
                self.fetched.pop_front();
                continue;
            };
            let (state, _) = self.state.of(place);
            let (before, stream, mut last) = (*state, state.stream, None);
            let visited = fetched.visit_batch(&mut state.next, &mut |record, is_last| {
                if is_last {
                    last = Some((record.offset(), fingerprint(&record)));
                }
                let (key, value, headers, via) =
                    (record.key, record.value, record.headers().collect(), topic.hop.value(record.offset()));
                let seal;
                let mut copy =
                    Record { key, value, headers, timestamp: Some(record.timestamp), partition: Some(place.partition) };
                if options.has_via_header {
                    let kind = topic.hop.judge(&record);
                    if kind == Kind::Circling {
                        let is_first = !std::mem::replace(&mut self.has_seen_circle, true);
                        out.context().control.warn(is_first.then(|| circle_warning(place.topic.as_str())));
                        out.context().control.update(|status| status.copies_left_out += 1);
                        return Ok(());
                    }
                    seal = (!out.has_transforms()).then(|| topic.hop.seal(key, value));
                    kind.stamp(&mut copy, seal.as_ref(), &via);
                }
                // The remote topic has taken the record, perhaps because it was compressed.
                let size = encoded_len(&copy) + RECORD_MARGIN;
                if size > topic.record_bytes_max {
                    topic.record_bytes_max = size.next_power_of_two();
                    let bytes = u32::try_from(topic.record_bytes_max).unwrap_or(u32::MAX);
                    out.configure_topic(topic.local.as_str(), |config| raise_message_bytes(config, bytes))?;
                }
                out.emit_to(topic.local.as_str(), SourcePosition { stream, at: record.offset().into() }, copy)
            });
            let has_batch = match visited {
                Ok(has_batch) => Ok(has_batch),
                Err(VisitError::Visitor(error)) => Err(error),
                Err(VisitError::Unreadable(error)) => {
                    let batch = fetched.skip_batch();
                    let last_offset = batch.offsets.end - 1;
                    let reason = format!("{error}; the bad record is the whole batch, up to offset {last_offset}");
                    let rejected = out.reject(
                        SourcePosition { stream, at: last_offset.into() },
                        Record::new(&batch.bytes[..]),
                        reason,
                    );
                    rejected.map(|()| state.next = state.next.max(last_offset + 1)).map(|()| true)
                }
            };
            let has_batch = match has_batch {
                Err(error @ ConnectorError::BadRecord(_)) => {
                    self.has_changed |= *state != before;
                    self.topics.note(&place.topic, Err(Trouble::Topic(error)))?;
                    continue;
                }
                visited => visited?,
            };
            state.last = last.or(state.last);
            state.is_tentative &= !has_batch && fetched.stable_end.is_none_or(|end| end > state.next);
            self.has_changed |= *state != before;
            self.is_busy |= state.next != before.next;
            if !has_batch {
                self.fetched.pop_front();
            }
        }
        Ok(())
    }

    /// Returns the number of unread offsets in the partitions whose `end` is known, and whether those are all.
    fn lag(&self, end: impl Fn(&Reader) -> Option<Offset>) -> (u64, bool) {
        let lag = |reader: &Reader| {
            let state = &self.state.topics[reader.place.topic.as_str()].partitions[reader.place.partition as usize];
            Some(end(reader)?.saturating_sub(state.next))
        };
        let is_complete =
            self.topics.troubles.is_empty() && self.readers.iter().all(|it| it.end.is_some() && it.failure.is_none());
        (self.readers.iter().filter_map(lag).fold(0, u64::saturating_add), is_complete)
    }
}
