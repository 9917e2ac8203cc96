//! The source that mirrors remote topics.
//!
//! A remote log can change below the source's position: an unclean election or a power loss truncates it, and a topic
//! can be created again. Offsets alone do not show that once the log has grown back. The source therefore compares topic
//! IDs, and after each interruption it reads its last record again and compares a checksum.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use crate::common::config::Start;
use crate::common::record::Record;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::kafka::config::{KafkaConfig, topic_name};
use crate::connect::kafka::mirror_state::{MirrorState, PartitionState, fingerprint};
use crate::connect::kafka::remote::{Remote, check_distinct, not_open};
use crate::connect::position::{Checkpoint, SourcePosition};
use crate::connect::source::Source;
use crate::kafka::client::error::ClientError;
use crate::kafka::client::fetch::{Fetched, VisitError};
use crate::kafka::protocol::error_code;
use crate::log::isolation::IsolationLevel;
use crate::platform::time::Deadline;

/// The interval at which the source looks for added partitions.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// A source that mirrors topics of a Kafka cluster, exactly once and partition for partition.
///
/// Each remote topic is written to the local topic of the same name; the pipeline's own topic is not used. Keys, values,
/// headers, timestamps and order are kept, but offsets are not. Records of aborted and open transactions are left out.
/// Added partitions are found within five seconds. The source joins no remote group, and needs only Read on the topics.
///
/// It stops if records were deleted before it read them, if a remote log was truncated, or if a remote topic was created
/// again. [`allow_data_loss`](Self::allow_data_loss) lets it continue. A batch that cannot be decoded, because a
/// header name is not UTF-8 or it decompresses to more than 64 MiB, is one [bad record](crate::connect::OnBadRecord).
///
/// ```
/// use headwater::connect::kafka::{KafkaConfig, KafkaSource};
/// use headwater::{Broker, Record};
/// use std::time::Duration;
///
/// let hub = Broker::in_memory()?;
/// hub.topic("prices").create()?.producer()?.produce(Record::new("19.90").key("tea"))?;
/// let port = hub.listen("127.0.0.1:0")?;
///
/// let shop = Broker::in_memory()?;
/// let source = KafkaSource::new(KafkaConfig::new([port.addr()]), ["prices"]).topic_prefix("hub.");
/// shop.source("mirror", source).start()?.wait_until_caught_up(Duration::from_secs(60))?;
/// assert_eq!(shop.topic("hub.prices").open()?.offsets(0)?, 0..1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct KafkaSource {
    options: Options,
    session: Option<Session>,
}

#[derive(Debug)]
struct Options {
    config: KafkaConfig,
    topics: Vec<String>,
    start: Start,
    topic_prefix: String,
    allows_data_loss: bool,
}

/// A source between `open` and `close`.
struct Session {
    remote: Remote,
    state: MirrorState,
    /// Whether `state` has changed since the last checkpoint.
    has_changed: bool,
    /// The partitions that are read. They rotate, so that each gets its turn at the front of a full response.
    readers: Vec<Reader>,
    /// The responses that have not been emitted, each with the index of its reader.
    fetched: VecDeque<(usize, Fetched)>,
    /// Whether the last fetch has advanced a partition.
    is_busy: bool,
    next_discovery: Deadline,
    /// The number of fetches in a row in which a partition has failed, and the error of the last one if it has.
    failures: usize,
    error: Option<ClientError>,
}

/// A remote partition that is being read.
struct Reader {
    place: TopicPartition,
    local_topic: String,
    /// Whether the remote log is known to continue the mirrored records.
    is_verified: bool,
    /// The end of the committed records in the last response.
    end: Option<Offset>,
}

impl KafkaSource {
    /// Creates a source that mirrors the remote `topics`. It waits while one of them does not exist.
    pub fn new(config: KafkaConfig, topics: impl IntoIterator<Item: Into<String>>) -> Self {
        let mut topics: Vec<String> = topics.into_iter().map(Into::into).collect();
        topics.sort();
        topics.dedup();
        let (start, topic_prefix) = (Start::Earliest, String::new());
        Self { options: Options { config, topics, start, topic_prefix, allows_data_loss: false }, session: None }
    }

    /// Sets where a topic is first read. A topic or partition that is created later is read from its beginning.
    /// Default: [`Start::Earliest`].
    #[must_use]
    pub fn start(mut self, start: Start) -> Self {
        self.options.start = start;
        self
    }

    /// Puts `prefix` before the name of each local topic.
    #[must_use]
    pub fn topic_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.options.topic_prefix = prefix.into();
        self
    }

    /// Continues where the source would otherwise stop: at the oldest record after a deletion or in a topic that was
    /// created again, and at the last mirrored offset or the new end after a truncation. Local records are never removed.
    #[must_use]
    pub fn allow_data_loss(mut self) -> Self {
        self.options.allows_data_loss = true;
        self
    }

    /// Checks the settings, without I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the setting that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        let Options { config, topics, topic_prefix, .. } = &self.options;
        config.validate()?;
        if topics.is_empty() {
            return Err(ConnectorError::fatal("no remote topic is given; name at least one"));
        }
        topics
            .iter()
            .try_for_each(|topic| topic_name(topic).and(topic_name(&format!("{topic_prefix}{topic}"))).map(drop))
    }
}

impl Options {
    /// Stops the pipeline because of `loss`, unless that is allowed.
    fn accept(&self, loss: fmt::Arguments<'_>) -> Result<(), ConnectorError> {
        if self.allows_data_loss {
            return Ok(());
        }
        Err(ConnectorError::fatal(format!(
            "{loss}; to continue with what the remote topic has now, start the pipeline with `allow_data_loss`; for an \
             exact copy, drop the pipeline, delete its local topics and start it again"
        )))
    }
}

fn missing(topic: &str) -> ConnectorError {
    ConnectorError::retry(format!("the remote topic {topic} does not exist; create it, or remove it from the source"))
}

impl MirrorState {
    /// Returns the state of a partition that has a reader, and the count of streams.
    fn of(&mut self, place: &TopicPartition) -> (&mut PartitionState, &mut u64) {
        let topic = self.topics.get_mut(place.topic.as_str()).expect("a reader's topic has a state");
        (&mut topic.partitions[place.partition as usize], &mut self.streams)
    }
}

impl Session {
    /// Compares the remote topics with the state, and adds the new partitions. No responses may be waiting.
    fn discover(&mut self, options: &Options, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        let (mut state, mut absent) = (self.state.clone(), None);
        let names: Vec<TopicName> = options.topics.iter().map(|name| topic_name(name)).collect::<Result<_, _>>()?;
        self.remote.client.forget_leaders();
        // One request serves all topics. If it fails, the requests for the single topics find the cause.
        let is_cached = self.remote.client.refresh_metadata(Some(&Vec::from_iter(&names))).is_ok();
        for name in &names {
            let cached = is_cached.then(|| self.remote.client.topic_metadata(name).ok()).flatten();
            let found = match cached.filter(|topic| !topic.leaders.is_empty()) {
                Some(topic) => Some((topic.id, topic.leaders.len() as PartitionId)),
                None => self.remote.describe(name)?,
            };
            let is_new = !state.topics.contains_key(name.as_str());
            let known = state.topics.entry(name.to_string()).or_default();
            let Some((id, count)) = found else {
                absent = Some(missing(name.as_str()));
                continue;
            };
            let local = out.context().ownership.broker().topic(&format!("{}{name}", options.topic_prefix)).open();
            check_distinct(name, id, local.map(|local| local.id()).ok())?;
            let has_ids = known.id != 0 && id.0 != 0;
            let is_replaced = if has_ids { known.id != id.0 } else { (count as usize) < known.partitions.len() };
            if is_replaced {
                options.accept(format_args!(
                    "the remote topic {name} was deleted and created again, and the old one may have had unread records"
                ))?;
                known.partitions.clear();
            }
            known.id = if id.0 == 0 && !is_replaced { known.id } else { id.0 };
            if is_new || is_replaced {
                let start = if is_new { options.start } else { Start::Earliest };
                let offsets = self.remote.retry(|client| client.offsets(name, start))?.into_iter();
                let begin = |offset| PartitionState::new(&mut state.streams, offset, start == Start::Earliest);
                known.partitions.extend(offsets.map(begin));
            }
            let count = known.partitions.len().max(count as usize);
            known.partitions.resize_with(count, || PartitionState::new(&mut state.streams, 0, false));
        }
        if state != self.state || self.readers.is_empty() {
            self.readers.clear();
            for name in names {
                let count = state.topics[name.as_str()].partitions.len() as PartitionId;
                let local_topic = format!("{}{name}", options.topic_prefix);
                if count > 0 {
                    out.ensure_topic(&local_topic, count)?;
                }
                self.readers.extend((0..count).map(|partition| Reader {
                    place: TopicPartition { topic: name.clone(), partition },
                    local_topic: local_topic.clone(),
                    is_verified: false,
                    end: None,
                }));
            }
        }
        if state != self.state {
            // A restart must use the same streams, and must not resolve `Latest` again.
            out.commit(state.encode())?;
            self.state = state;
        }
        self.next_discovery = Deadline::after(DISCOVERY_INTERVAL);
        absent.map_or(Ok(()), Err)
    }

    /// Fetches all partitions. One that is not verified is fetched at its last mirrored record, and only compared.
    fn fetch(&mut self, options: &Options, out: &mut Emitter<'_>, wait: Duration) -> Result<(), ConnectorError> {
        self.readers.rotate_left(1);
        let mut from = Vec::with_capacity(self.readers.len());
        for reader in &mut self.readers {
            let PartitionState { next, last, .. } = *self.state.of(&reader.place).0;
            reader.is_verified |= last.is_none();
            let offset = last.filter(|_| !reader.is_verified).map_or(next, |(offset, _)| offset);
            from.push((reader.place.clone(), TopicId(self.state.topics[reader.place.topic.as_str()].id), offset));
        }
        // A leader without records must not delay the others.
        let wait = if std::mem::take(&mut self.is_busy) { Duration::ZERO } else { wait };
        for (index, result) in self.remote.client.fetch_partitions(&from, wait).into_iter().enumerate() {
            let reader = &mut self.readers[index];
            match result {
                Ok(fetched) => {
                    reader.end = fetched.stable_end.or(reader.end);
                    if reader.is_verified {
                        self.fetched.push_back((index, fetched));
                    } else {
                        self.verify(options, out, index, fetched)?;
                    }
                }
                Err(error) if error.code() == Some(error_code::OFFSET_OUT_OF_RANGE) => {
                    self.leave_gap(options, out, index, error)?;
                }
                Err(error) => {
                    (reader.is_verified, reader.end) = (false, None);
                    self.error = self.error.take().filter(|first| !first.is_retriable()).or(Some(error));
                }
            }
        }
        if self.error.is_none() {
            self.failures = 0;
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
    ) -> Result<(), ConnectorError> {
        let reader = &mut self.readers[index];
        let (state, streams) = self.state.of(&reader.place);
        let Some((offset, expected)) = state.last else { return Ok(()) };
        let (mut position, mut differs) = (offset, false);
        let visited = fetched.visit_batch::<ClientError>(&mut position, &mut |record, _| {
            differs |= record.offset() == offset && fingerprint(&record) != expected;
            Ok(())
        });
        let has_batch = match visited {
            Ok(has_batch) => has_batch,
            // The batch is a later one, and is rejected when its turn comes.
            Err(VisitError::Unreadable(error)) if error.code() == Some(error_code::INVALID_RECORD) => true,
            Err(VisitError::Unreadable(error) | VisitError::Visitor(error)) => return Err(error.into()),
        };
        if differs {
            let place = &reader.place;
            options.accept(format_args!(
                "offset {offset} of the remote partition {place} has another record than when it \
                 was mirrored, so the log was truncated or the topic was created again"
            ))?;
            *state = PartitionState::new(streams, offset, false);
            out.commit(self.state.encode())?;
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
    ) -> Result<(), ConnectorError> {
        let reader = &mut self.readers[index];
        let (place, (state, streams)) = (&reader.place, self.state.of(&reader.place));
        self.remote.client.forget_leaders();
        self.remote.client.set_isolation_level(IsolationLevel::ReadUncommitted);
        let mut offset = |at| {
            let offsets = self.remote.retry(|client| client.offsets(&place.topic, at))?;
            offsets.get(place.partition as usize).copied().ok_or_else(|| missing(place.topic.as_str()))
        };
        let (start, end, next) = (offset(Start::Earliest)?, offset(Start::Latest)?, state.next);
        self.remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        if next > end {
            options.accept(format_args!(
                "the remote partition {place} ends at offset {end}, but was read up to {next}, so \
                 the log was truncated or the topic was created again"
            ))?;
            *state = PartitionState::new(streams, end, false);
        } else if next < start {
            // Nothing but compaction removes records from such a topic, and it keeps the latest of each key.
            let policy = self.remote.retry(|client| client.setting(&place.topic, "cleanup.policy"))?;
            if !state.is_tentative && policy.is_none_or(|policy| policy != "compact") {
                options.accept(format_args!(
                    "offsets {next}..{start} of the remote partition {place} were deleted before \
                     the source had read them"
                ))?;
            }
            (state.next, state.last) = (start, None);
        } else if state.last.is_some_and(|(last, _)| last < start) {
            // Only records that are mirrored already were deleted.
            state.last = None;
        } else {
            return Err(error.into());
        }
        out.commit(self.state.encode())
    }

    /// Emits the fetched batches, until `out` is full.
    fn emit(&mut self, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        while let Some((index, fetched)) = self.fetched.front_mut().filter(|_| !out.is_full()) {
            let Reader { place, local_topic, .. } = &self.readers[*index];
            let (state, _) = self.state.of(place);
            let (before, stream, mut last) = (*state, state.stream, None);
            let visited = fetched.visit_batch(&mut state.next, &mut |record, is_last| {
                if is_last {
                    last = Some((record.offset(), fingerprint(&record)));
                }
                let (key, value, headers) = (record.key, record.value, record.headers().collect());
                let copy =
                    Record { key, value, headers, timestamp: Some(record.timestamp), partition: Some(place.partition) };
                out.emit_to(local_topic, SourcePosition { stream, at: record.offset().into() }, copy)
            });
            let has_batch = match visited {
                Ok(has_batch) => has_batch,
                Err(VisitError::Visitor(error)) => return Err(error),
                Err(VisitError::Unreadable(error)) => {
                    let batch = (error.code() == Some(error_code::INVALID_RECORD)).then(|| fetched.skip_batch());
                    let Some((last_offset, bytes)) = batch.flatten() else { return Err(error.into()) };
                    let reason = format!("{error}; the bad record is the whole batch, up to offset {last_offset}");
                    out.reject(SourcePosition { stream, at: last_offset.into() }, Record::new(&bytes), reason)?;
                    state.next = state.next.max(last_offset + 1);
                    true
                }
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

    /// Returns the number of unread offsets, if the end of every partition is known.
    fn lag(&self) -> Option<u64> {
        let lag = |reader: &Reader| {
            let state = &self.state.topics[reader.place.topic.as_str()].partitions[reader.place.partition as usize];
            Some(reader.end?.saturating_sub(state.next))
        };
        self.readers.iter().try_fold(0, |sum: u64, reader| Some(sum.saturating_add(lag(reader)?)))
    }
}

impl Source for KafkaSource {
    fn connector(&self) -> &'static str {
        "kafka"
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.validate()?;
        let state = from.map(MirrorState::decode).transpose()?.unwrap_or_default();
        let mut remote = Remote::connect(&self.options.config, Some(context))?;
        remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        self.session = Some(Session {
            remote,
            state,
            has_changed: false,
            readers: Vec::new(),
            fetched: VecDeque::new(),
            is_busy: false,
            next_discovery: Deadline::after(Duration::ZERO),
            failures: 0,
            error: None,
        });
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let session = self.session.as_mut().ok_or_else(not_open)?;
        if session.fetched.is_empty() {
            // The other partitions' records have been emitted by now, so a partition without a leader only slows them.
            let error = session.error.take();
            let has_failed = error.is_some();
            error.map_or(Ok(()), |error| session.remote.back_off(error, &mut session.failures))?;
            if has_failed || session.readers.is_empty() || session.next_discovery.left().is_none() {
                session.discover(&self.options, out)?;
            }
            session.fetch(&self.options, out, wait)?;
        }
        session.emit(out)?;
        session.lag().into_iter().for_each(|lag| out.context().set_lag(lag));
        Ok(std::mem::take(&mut session.has_changed).then(|| session.state.encode()))
    }

    fn is_behind(&self) -> bool {
        let is_verified = |session: &Session| session.readers.iter().all(|reader| reader.is_verified);
        self.session.as_ref().is_none_or(|session| session.lag() != Some(0) || !is_verified(session))
    }

    fn close(&mut self) {
        self.session = None;
    }

    fn check(&mut self, _: &str) -> Result<(), ConnectorError> {
        self.validate()?;
        let mut remote = Remote::connect(&self.options.config, None)?;
        for name in &self.options.topics {
            let topic = topic_name(name)?;
            remote.describe(&topic)?.ok_or_else(|| missing(name))?;
            // Only a fetch needs the privilege Read.
            let end = remote.client.offsets(&topic, Start::Latest)?.first().copied().unwrap_or(0);
            let from = [(TopicPartition { topic, partition: 0 }, TopicId(0), end)];
            remote.client.fetch_partitions(&from, Duration::ZERO).into_iter().try_for_each(|it| it.map(drop))?;
        }
        Ok(())
    }
}

impl fmt::Debug for KafkaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KafkaSource").field(&self.options).finish()
    }
}
