//! The sink that forwards records to a Kafka cluster.
//!
//! After an error the runtime repeats everything since the last commit. Without transactions, the sink therefore keeps
//! its producer from one `open` to the next. It sends the unacknowledged batches again with their old sequence numbers,
//! and skips the repeated records that the producer has already taken.

use std::fmt::{self, Write};
use std::ops::Range;
use std::time::Duration;

use crate::batch;
use crate::broker::topic::builder::checked_replicas;
use crate::broker::topic::handle::Topic;
use crate::clients::producer::{KeyPartitioner, Partitioner};
use crate::common::config::Start;
use crate::common::record::{Header, Record};
use crate::common::sorted::{Entry, SortedMap};
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition, TopicName};
use crate::connect::kafka::config::{ID_LEN_MAX, KafkaConfig, topic_name};
use crate::connect::kafka::expiry::{AgeLimit, Expiries};
use crate::connect::kafka::group_rounds::{Direction, GroupCarrier};
use crate::connect::kafka::receipts::{Receipts, report_truncation};
use crate::connect::kafka::remote::{Remote, check_distinct, not_open, quick_retries};
use crate::connect::kafka::remote_offsets::RemoteOffsets;
use crate::connect::kafka::settings::to_copy;
use crate::connect::kafka::transaction_size::TransactionSize;
use crate::connect::kafka::via::{Hop, Kind, circle_warning};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::dead_letter::ORIGIN_HEADER;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::{CONTINUES_HEADER, SinkOffset};
use crate::connect::runtime::reader::open_by_id;
use crate::connect::runtime::sink::{Sink, SinkRecord, Uncommitted};
use crate::log::isolation::IsolationLevel;
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;
use crate::remote::client::send::blocking::{Producer, QueueId, Until};
use crate::remote::client::transaction::Transactions;
use crate::wire::protocol::error_code;

/// How long the sink relies on a remote topic's partition count.
const ROUTE_AGE_MAX: Duration = Duration::from_secs(60);

/// The codec with which a [`KafkaSink`] compresses its batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// gzip: the smallest batches, for slow links.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4: the fastest codec.
    Lz4,
    /// Zstandard, at its fastest level.
    Zstd,
}

/// A sink that forwards records to a Kafka cluster, through outages of any length.
///
/// Keys, values, headers, timestamps and the order of each partition are kept. A record goes to the partition with its
/// own number if the remote topic has at least as many partitions as the local one. Otherwise its key chooses the
/// partition as in Kafka's Java client, and the records without a key of one local partition stay together.
///
/// The sink sends with `acks=all` and idempotence, so a lost connection causes no duplicates. A crash, or a stop during
/// an outage, repeats the records since the last commit, unless the sink is [`exactly_once`](Self::exactly_once). So can
/// an error among records whose timestamps are older than Kafka's `producer.id.expiration.ms`, one day by default, because
/// the remote broker may forget their producer at any moment.
///
/// While one remote topic is missing or refuses all records, the sink reports that and goes on with the others. It waits
/// when the broker throttles it, and makes its transactions smaller if they take too long. A single large record gets up
/// to 15 minutes.
///
/// Records that are older than the remote topic's retention raise an alert, and the status names that topic for an hour.
///
/// The sink splits a batch that is too large. A record that the remote topic refuses for its size, its timestamp or its
/// missing key is a [bad record](crate::connect::OnBadRecord).
///
/// ```
/// use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink};
///
/// let hub = KafkaConfig::new(["hub.example:9092"]);
/// let sink = KafkaSink::new(hub).topic_prefix("plant-7.").compression(Compression::Lz4).exactly_once();
/// sink.validate()?;
/// # Ok::<(), headwater::connect::ConnectorError>(())
/// ```
pub struct KafkaSink {
    options: Options,
    outbox: Outbox,
    transaction_size: TransactionSize,
    expiries: Expiries,
    /// The local offsets that a restore of the remote cluster has lost, so that each loss is reported once.
    reported_gaps: SortedMap<TopicIdPartition, Range<Offset>>,
    /// The local topic that has caused the last error.
    failed_topic: Option<TopicId>,
    session: Option<Session>,
}

#[derive(Debug)]
struct Options {
    config: KafkaConfig,
    topic: Option<String>,
    topic_prefix: String,
    compression: Compression,
    has_origin_header: bool,
    has_via_header: bool,
    copies_settings: bool,
    groups: Vec<String>,
    partitions_by_key: bool,
    creates_topics: bool,
    replicas: Option<u32>,
    is_exactly_once: bool,
    offsets_topic: String,
    transactional_id_prefix: String,
}

/// The records that the sink has taken, as far as they may be repeated.
struct Outbox {
    /// A record's tag is its local partition, as an index into `taken`, and its offset.
    producer: Producer,
    /// For each local partition, the offset before which all records are acknowledged, rejected or in the producer.
    taken: Vec<SinkOffset>,
    indexes: SortedMap<TopicIdPartition, usize>,
    /// The pipeline's offsets when the sink was last closed.
    committed: SortedMap<TopicIdPartition, Offset>,
    /// The number of records that were left out because they would circle.
    circling: u64,
    /// Set if the producer has no transactions.
    receipts: Option<Receipts>,
}

/// A sink between `open` and `close`.
struct Session {
    context: Context,
    remote: Remote,
    routes: SortedMap<TopicId, Route>,
    routes_expire: Deadline,
    /// The offsets of an exactly-once sink.
    offsets: Option<RemoteOffsets>,
    groups: GroupCarrier,
}

/// The way from a local topic to the partitions of its remote topic.
struct Route {
    topic: TopicName,
    /// `None` if records get no header `hw-via`.
    hop: Option<Hop>,
    queues: Vec<QueueId>,
    keeps_partitions: bool,
    age_limit: AgeLimit,
}

impl KafkaSink {
    /// Creates a sink that forwards each topic to the remote topic of the same name.
    pub fn new(config: KafkaConfig) -> Self {
        let options = Options {
            config,
            topic: None,
            topic_prefix: String::new(),
            compression: Compression::None,
            has_origin_header: false,
            has_via_header: true,
            copies_settings: false,
            groups: Vec::new(),
            partitions_by_key: false,
            creates_topics: true,
            replicas: None,
            is_exactly_once: false,
            offsets_topic: "headwater-offsets".into(),
            transactional_id_prefix: "headwater.".into(),
        };
        let outbox = Outbox::new(Compression::None, None);
        Self {
            options,
            outbox,
            transaction_size: TransactionSize::default(),
            expiries: Expiries::default(),
            reported_gaps: SortedMap::new(),
            failed_topic: None,
            session: None,
        }
    }

    /// Forwards all topics to the one remote topic `name`.
    #[must_use]
    pub fn topic(mut self, name: impl Into<String>) -> Self {
        self.options.topic = Some(name.into());
        self
    }

    /// Puts `prefix` before the name of each remote topic.
    #[must_use]
    pub fn topic_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.options.topic_prefix = prefix.into();
        self
    }

    /// Sets the codec of the batches. Default: none.
    #[must_use]
    pub fn compression(mut self, compression: Compression) -> Self {
        self.options.compression = compression;
        self
    }

    /// Adds a last header `hw-origin` with the text `TOPIC/TOPIC_ID/PARTITION/OFFSET`, by which a consumer can recognise
    /// a repeated record. A restored broker uses offsets again, so compare the timestamp and the value too.
    #[must_use]
    pub fn origin_header(mut self) -> Self {
        self.options.has_origin_header = true;
        self
    }

    /// Sets whether each record gets two headers `hw-via`, of 12 and 24 bytes. With them, a record is never copied back to a
    /// topic that it has come from, and never passes a pipeline twice. Default: `true`.
    #[must_use]
    pub fn via_header(mut self, has_header: bool) -> Self {
        self.options.has_via_header = has_header;
        self
    }

    /// Sets whether a remote topic that the sink creates gets the local topic's retention, compaction, segment and
    /// compression settings. That suits a migration, but not a gateway with a small buffer. Default: `false`.
    #[must_use]
    pub fn copy_topic_settings(mut self, copies: bool) -> Self {
        self.options.copies_settings = copies;
        self
    }

    /// Carries the offsets of these local consumer groups to the remote cluster, as
    /// [`KafkaSource::groups`](crate::connect::kafka::KafkaSource::groups) does the other way. Each topic must keep its
    /// partitions, and the user needs Read on the remote topics and groups.
    #[must_use]
    pub fn groups(mut self, groups: impl IntoIterator<Item: Into<String>>) -> Self {
        self.options.groups.extend(groups.into_iter().map(Into::into));
        self
    }

    /// Chooses the remote partition by key, even if the remote topic has enough partitions to keep the local one.
    #[must_use]
    pub fn partition_by_key(mut self) -> Self {
        self.options.partitions_by_key = true;
        self
    }

    /// Sets whether the sink creates a missing remote topic, with the local partition count, cleanup policy and size limit.
    /// Otherwise, or if it may not, it waits for the topic. Default: `true`.
    #[must_use]
    pub fn create_topics(mut self, creates: bool) -> Self {
        self.options.creates_topics = creates;
        self
    }

    /// Sets the number of replicas of the remote topics that the sink creates. Default: that of the remote broker.
    #[must_use]
    pub fn replication_factor(mut self, replicas: u32) -> Self {
        self.options.replicas = Some(replicas);
        self
    }

    /// Sends in transactions that also store the pipeline's offsets in the remote cluster. Consumers with
    /// `isolation.level=read_committed` then get each record once, also after a crash.
    ///
    /// The user needs Read on the [offsets topic](Self::offsets_topic), and Write on the transactional IDs and Read on
    /// the groups with the [prefix](Self::transactional_id_prefix). If the sink is interrupted during a commit and stays
    /// away until the remote offsets expire, after seven days by default, it repeats the last records and raises an alert.
    #[must_use]
    pub fn exactly_once(mut self) -> Self {
        self.options.is_exactly_once = true;
        self.transaction_size = TransactionSize::small();
        self
    }

    /// Sets the remote topic under which an exactly-once sink commits its offsets. No records are written to it, and any
    /// number of pipelines can share it. Default: `headwater-offsets`.
    #[must_use]
    pub fn offsets_topic(mut self, name: impl Into<String>) -> Self {
        self.options.offsets_topic = name.into();
        self
    }

    /// Sets how the transactional ID and the remote group of an exactly-once sink begin. The pipeline's name and a random
    /// number follow, so that gateways with the same settings do not fence each other. Default: `headwater.`.
    #[must_use]
    pub fn transactional_id_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.options.transactional_id_prefix = prefix.into();
        self
    }

    /// Checks the settings, without I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the setting that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        let options = &self.options;
        options.config.validate()?;
        options.remote_name("topic")?;
        options.replicas()?;
        topic_name(&options.offsets_topic)?;
        if options.transactional_id_prefix.len() > ID_LEN_MAX {
            return Err(ConnectorError::fatal(format!("the transactional ID prefix has more than {ID_LEN_MAX} bytes")));
        }
        if !options.groups.is_empty()
            && (!options.has_via_header || options.partitions_by_key || options.topic.is_some())
        {
            return Err(ConnectorError::fatal(
                "`groups` needs `via_header`, and cannot be combined with `remote_topic` or `partition_by_key`",
            ));
        }
        Ok(())
    }

    /// Starts transactions with a new producer, and returns the offsets to continue at.
    fn open_transactions(&mut self, session: &mut Session) -> Result<Vec<SinkOffset>, ConnectorError> {
        let Session { context, remote, .. } = session;
        let options = &self.options;
        let is_new = context.saved_state().is_empty();
        if is_new {
            let random = context.ownership.broker().registry().context().fs.random();
            context.save_state(format!("{random:016x}").as_bytes())?;
        }
        let instance = String::from_utf8_lossy(&context.saved_state()).into_owned();
        let name = format!("{}{}.{instance}", options.transactional_id_prefix, context.pipeline());
        let topic = topic_name(&options.offsets_topic)?;
        options.find_or_create(remote, &topic, 1, &[])?;
        let mut init = |timeout| remote.retry(|client| Transactions::init(client, &name, timeout));
        let (usual, needed) = (2 * options.config.timeout, self.transaction_size.timeout_needed);
        let transactions = match init(usual.max(needed)) {
            Err(error) if needed > usual && error.code() == Some(error_code::INVALID_TRANSACTION_TIMEOUT) => {
                init(usual)?
            }
            transactions => transactions?,
        };
        let earlier = std::mem::replace(&mut self.outbox, Outbox::new(options.compression, Some(transactions)));
        self.outbox.producer.keep_request_size_of(earlier.producer);
        let stored = session.offsets.insert(RemoteOffsets::read(remote, &name, topic, context.ownership.committed())?);
        if !is_new && !stored.is_found && stored.offsets.values().any(|offset| *offset > 0) {
            context.control.warn([format!(
                "the remote group {name} has no offsets, as after their expiry, so the sink continues at its local ones; if it was \
                 interrupted during its last commit, the records of that commit are repeated"
            )]);
        }
        let mut offsets = Vec::new();
        let state = context.ownership.state();
        for (topic, topic_id) in state.topics {
            let topic = topic_name(&topic)?;
            for (&(_, partition), &offset) in stored.offsets.range((topic_id, 0)..=(topic_id, PartitionId::MAX)) {
                let place = (topic_id, partition);
                if let Some(&kept) = stored.behind.get(&place).filter(|_| !state.sink.resets.contains(&place))
                    && self.reported_gaps.insert(place, kept..offset) != Some(kept..offset)
                {
                    context.control.count_gap(format!(
                        "the remote cluster lacks offsets {kept}..{offset} of {topic}-{partition}, which it has acknowledged, so it \
                         was restored; reset the pipeline to forward them again"
                    ));
                }
                let next = SinkOffset { topic: topic.clone(), topic_id, partition, offset };
                if let Some(last) = stored.fingerprints.get(&place) {
                    context.expect_fingerprint(&next, *last);
                }
                offsets.push(next);
            }
        }
        Ok(offsets)
    }

    /// Sends the producer's records. If one topic is refused, its batches are held until the runtime repeats its records.
    fn send(&mut self, until: Until) -> Result<(), ConnectorError> {
        let session = self.session.as_mut().ok_or_else(not_open)?;
        self.outbox.send(session, until).map_err(|(error, refused)| {
            let is_refused = |it: &&SinkOffset| self.options.remote_name(it.topic.as_str()).ok() == refused;
            if let Some(topic) = refused.as_ref().filter(|_| self.options.topic.is_none()) {
                self.failed_topic = self.outbox.taken.iter().rfind(is_refused).map(|it| it.topic_id);
                self.outbox.producer.hold(topic, true);
            }
            error
        })
    }

    /// Does the work that follows each commit, and that an idle sink does from time to time.
    fn do_upkeep(&mut self) -> Result<(), ConnectorError> {
        let context = &self.session.as_ref().ok_or_else(not_open)?.context;
        self.expiries.show(context);
        if let Some(receipts) = &mut self.outbox.receipts {
            receipts.save_if_due(context, &self.outbox.producer);
        }
        self.carry_groups()
    }

    fn carry_groups(&mut self) -> Result<(), ConnectorError> {
        let session = self.session.as_mut().ok_or_else(not_open)?;
        if !session.groups.is_due(&session.context) {
            return Ok(());
        }
        let (mut copies, mut problems) = (SortedMap::new(), Vec::new());
        let broker = session.context.ownership.broker().clone();
        for (name, id) in session.context.ownership.state().topics {
            let Ok(local) = open_by_id(&broker, &name, id) else { continue };
            match self.options.route(session, &mut self.outbox, &local) {
                Ok(Route { topic, hop: Some(hop), keeps_partitions: true, .. }) => {
                    copies.insert(local.name().clone(), (topic.clone(), *hop));
                }
                Ok(_) => {
                    problems.push(format!("cannot carry offsets in {name} over, because its copy has fewer partitions"))
                }
                Err(error) => problems.push(format!("cannot carry offsets in {name} over: {error}")),
            }
        }
        session.context.control.set_problems("group topics", problems);
        session.groups.start_round(&session.context, copies);
        Ok(())
    }

    /// Sends the batches that were unacknowledged when the sink was closed.
    fn resume(&mut self) -> Result<(), ConnectorError> {
        let session = self.session.as_mut().ok_or_else(not_open)?;
        let (outbox, committed) = (&mut self.outbox, session.context.ownership.committed());
        // If another cluster node has run the pipeline in between, the old batches would follow newer records.
        let has_moved = |(place, old)| committed.get(place).is_some_and(|new| new != old);
        if outbox.taken.is_empty() || outbox.committed.iter().any(has_moved) {
            *outbox = Outbox {
                receipts: Some(Receipts::load(&session.context)?),
                ..Outbox::new(self.options.compression, None)
            };
        }
        let highest: SortedMap<_, _> = outbox.producer.waiting().map(|it| (it.topic.clone(), it.partition)).collect();
        for (topic, partition) in highest {
            // The remote topic was deleted, or created again with fewer partitions.
            match session.remote.describe(&topic) {
                Ok(found) if found.is_none_or(|(_, partitions)| partition >= partitions) => {
                    outbox.discard(Some(&topic))
                }
                // The topic's next write reports it.
                Err(error) if concerns_one_topic(&error) => outbox.producer.hold(&topic, true),
                found => found.map(drop)?,
            }
        }
        self.send(Until::Acknowledged)
    }
}

impl Options {
    fn replicas(&self) -> Result<Option<i16>, ConnectorError> {
        self.replicas.map(checked_replicas).transpose().map_err(ConnectorError::fatal)
    }

    fn remote_name(&self, local: &str) -> Result<TopicName, ConnectorError> {
        topic_name(&format!("{}{}", self.topic_prefix, self.topic.as_deref().unwrap_or(local)))
    }

    /// Returns the partition count of a remote topic, after creating it if that is needed and allowed.
    fn find_or_create(
        &self,
        remote: &mut Remote,
        topic: &TopicName,
        partitions: PartitionId,
        settings: &[(String, String)],
    ) -> Result<PartitionId, ConnectorError> {
        match remote.describe(topic)? {
            Some((_, partitions)) => Ok(partitions),
            None if self.creates_topics => remote.create(topic, partitions, self.replicas()?, settings),
            None => Err(missing(topic)),
        }
    }

    /// Returns the remote partitions for the topic `local`, after looking them up if needed.
    fn route<'s>(
        &self,
        session: &'s mut Session,
        outbox: &mut Outbox,
        local: &Topic,
    ) -> Result<&'s Route, ConnectorError> {
        let entry = match session.routes.entry(local.id()) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(entry) => entry,
        };
        let (topic, config) = (self.remote_name(local.name().as_str())?, local.known_config());
        let mut own = SortedMap::from_iter(config.overrides());
        // Kafka's default is a week.
        own.entry("retention.ms").or_insert("-1".into());
        let mut settings = to_copy(own.into_iter().map(|(name, value)| (name, value, true)), self.copies_settings);
        // A topic that collects several others takes the broker's default, because not all may have keys.
        settings.retain(|name, _| self.topic.is_none() || name != "cleanup.policy");
        let count =
            self.find_or_create(&mut session.remote, &topic, local.partition_count(), &Vec::from_iter(settings))?;
        let id = session.remote.retry(|client| Ok(client.topic_metadata(&topic)?.id))?;
        check_distinct(&topic, id, Some(local.id()))?;
        if let Some(receipts) = &mut outbox.receipts {
            receipts.check(&session.context, &mut session.remote, &topic)?;
        }
        let hop = self.has_via_header.then(|| Hop::new(&session.context, local.id(), id)).transpose()?;
        let queues = (0..count).map(|partition| outbox.producer.queue(&topic, partition)).collect();
        let keeps_partitions = !self.partitions_by_key && count >= local.partition_count();
        let age_limit = AgeLimit::of(&mut session.remote, &topic)?;
        Ok(entry.insert(Route { topic, hop, queues, keeps_partitions, age_limit }))
    }
}

/// Returns whether other topics could be written although one has `error`.
fn concerns_one_topic(error: &ClientError) -> bool {
    use error_code::{
        INVALID_TOPIC_EXCEPTION, KAFKA_STORAGE_ERROR, LEADER_NOT_AVAILABLE, NOT_ENOUGH_REPLICAS,
        NOT_LEADER_OR_FOLLOWER, TOPIC_AUTHORIZATION_FAILED, UNSUPPORTED_COMPRESSION_TYPE,
        UNSUPPORTED_FOR_MESSAGE_FORMAT,
    };
    let setup = [
        TOPIC_AUTHORIZATION_FAILED,
        INVALID_TOPIC_EXCEPTION,
        UNSUPPORTED_COMPRESSION_TYPE,
        UNSUPPORTED_FOR_MESSAGE_FORMAT,
    ];
    let outage = [NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER, LEADER_NOT_AVAILABLE, KAFKA_STORAGE_ERROR];
    error.code().is_some_and(|code| setup.contains(&code) || outage.contains(&code))
}

fn missing(topic: &TopicName) -> ConnectorError {
    ConnectorError::retry(format!("the remote topic {topic} does not exist; create it, or turn `create_topics` on"))
}

impl Outbox {
    fn new(compression: Compression, transactions: Option<Transactions>) -> Self {
        let codec = match compression {
            Compression::None => batch::Compression::None,
            Compression::Gzip => batch::Compression::Gzip,
            Compression::Snappy => batch::Compression::Snappy,
            Compression::Lz4 => batch::Compression::Lz4,
            Compression::Zstd => batch::Compression::Zstd,
        };
        let mut producer = Producer::new(codec, transactions);
        producer.is_patient = true;
        Self {
            producer,
            taken: Vec::new(),
            indexes: SortedMap::new(),
            committed: SortedMap::new(),
            circling: 0,
            receipts: None,
        }
    }

    /// Gives the producer those `records` of one local partition that it has not had yet.
    fn take(&mut self, records: &[SinkRecord<'_>], route: &Route, has_origin_header: bool) {
        self.producer.hold(&route.topic, false);
        let (first, count) = (&records[0], route.queues.len() as PartitionId);
        let index = *self.indexes.entry((first.topic_id(), first.partition())).or_insert_with(|| {
            self.taken.push(first.position());
            self.taken.len() - 1
        });
        let records = &records[records.partition_point(|record| record.offset() < self.taken[index].offset)..];
        let (mut origins, mut ends) = (String::new(), Vec::new());
        if has_origin_header {
            let partition = format!("{}/{}/{}", first.topic(), first.topic_id(), first.partition());
            for record in records {
                write!(origins, "{partition}/{}", record.offset()).expect("a string takes any text");
                ends.push(origins.len());
            }
        }
        let stamp = |hop: Hop, record: &SinkRecord<'_>| {
            (hop.judge(&record.stored), hop.seal(record.key(), record.value()), hop.value(record.offset()))
        };
        let vias = Vec::from_iter(route.hop.iter().flat_map(|hop| records.iter().map(|record| stamp(*hop, record))));
        let (mut copy, mut ends, mut vias, mut start) = (Record::new(""), ends.into_iter(), vias.iter(), 0);
        for record in records {
            (copy.key, copy.value) = (record.key(), record.value());
            copy.headers.clear();
            // Only one remote partition would get the end of a source transaction, and sinks would wait in the others.
            copy.headers.extend(record.headers().filter(|it| route.keeps_partitions || it.name != CONTINUES_HEADER));
            let via = vias.next();
            let would_circle = via.is_some_and(|(kind, ..)| *kind == Kind::Circling);
            via.into_iter().for_each(|(kind, seal, via)| kind.stamp(&mut copy, Some(seal), via));
            if let Some(end) = ends.next() {
                let origin = &origins.as_bytes()[std::mem::replace(&mut start, end)..end];
                copy.headers.push(Header { name: ORIGIN_HEADER, value: Some(origin) });
            }
            let by_key =
                if route.keeps_partitions { None } else { KeyPartitioner.partition(first.topic(), &copy, count) };
            let queue = route.queues[by_key.unwrap_or(first.partition() % count) as usize];
            if !would_circle {
                self.producer.push(queue, &copy, record.timestamp(), (index, record.offset()));
            }
            self.circling += u64::from(would_circle);
            self.taken[index].offset = record.offset() + 1;
        }
    }

    /// Sends the producer's records, and reports those that the broker refuses as bad records. An error comes with
    /// the remote topic, if it concerns only that.
    fn send(&mut self, session: &mut Session, until: Until) -> Result<(), (ConnectorError, Option<TopicName>)> {
        let mut retry = quick_retries();
        loop {
            let sent = self.producer.send(&mut session.remote.client, until, &mut |_, _, _| retry = quick_retries());
            // With transactions, the next `open` learns from the remote offsets what is missing.
            for partition in std::mem::take(&mut self.producer.truncated) {
                if session.offsets.is_some() {
                    return Err((
                        ConnectorError::retry(format!("the remote partition {partition} has lost records")),
                        None,
                    ));
                }
                report_truncation(&session.context, &partition);
            }
            let is_done = self.producer.rejected.is_empty();
            while let Some(((index, offset), error)) = self.producer.rejected.front() {
                let position = SinkOffset { offset: *offset, ..self.taken[*index].clone() };
                // Nothing that follows a record at which the pipeline stops may be sent later.
                session
                    .context
                    .reject(&position, error)
                    .inspect_err(|_| self.discard(None))
                    .map_err(|error| (error, None))?;
                self.producer.rejected.pop_front();
            }
            match sent {
                Ok(()) if is_done => return Ok(()),
                Ok(()) => {}
                Err(error) => {
                    let topic = self.producer.refused_topic.take().filter(|_| concerns_one_topic(&error));
                    session.remote.back_off(error, &mut retry).map_err(|error| (error.into(), topic))?;
                }
            }
        }
    }

    /// Drops the producer's records for `topic` or for all topics, so that they are taken again when the runtime repeats them.
    fn discard(&mut self, topic: Option<&TopicName>) {
        self.producer.discard(topic, |(index, offset)| self.taken[index].offset = self.taken[index].offset.min(offset));
    }
}

impl Sink for KafkaSink {
    fn connector(&self) -> &'static str {
        "kafka"
    }

    fn wants_table_notices(&self) -> bool {
        true
    }

    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        self.validate()?;
        let remote = Remote::connect(&self.options.config, Some(context))?;
        let (routes, routes_expire) = (SortedMap::new(), Deadline::after(ROUTE_AGE_MAX));
        let groups = GroupCarrier::new(&self.options.groups, &self.options.config, Direction::ToRemote);
        let mut session = Session { context: context.clone(), remote, routes, routes_expire, offsets: None, groups };
        session.remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        let stored = self.options.is_exactly_once.then(|| self.open_transactions(&mut session));
        self.session = Some(session);
        if stored.is_none() {
            // Remote offsets from an earlier run with transactions become stale now.
            if !context.saved_state().is_empty() {
                context.save_state(&[])?;
            }
            self.resume()?;
        }
        stored.transpose()
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        let session = self.session.as_mut().ok_or_else(not_open)?;
        let (context, place) =
            (session.context.clone(), |record: &SinkRecord<'_>| (record.topic_id(), record.partition()));
        for records in records.chunk_by(|one, next| place(one) == place(next)) {
            let local = open_by_id(context.ownership.broker(), records[0].topic().as_str(), records[0].topic_id())?;
            let route = match self.options.route(session, &mut self.outbox, &local) {
                Ok(route) => route,
                Err(error) => {
                    // If the broker answers, the trouble is this topic's.
                    self.failed_topic = session.remote.client.refresh_metadata(Some(&[])).is_ok().then_some(local.id());
                    return Err(error);
                }
            };
            // A negative timestamp means that the record has none.
            if let Some(oldest) = records.iter().map(SinkRecord::timestamp).filter(|time| time.0 >= 0).min() {
                self.expiries.check(&context, &route.topic, route.age_limit, oldest);
            }
            let before = self.outbox.circling;
            self.outbox.take(records, route, self.options.has_origin_header);
            if self.outbox.circling > before {
                context.control.update(|status| status.copies_left_out += self.outbox.circling - before);
                context.control.warn((before == 0).then(|| circle_warning(local.name().as_str())));
            }
        }
        if self.options.is_exactly_once {
            self.transaction_size.add(records.len());
        }
        self.send(Until::Sent)
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        self.send(Until::Acknowledged)?;
        let session = self.session.as_mut().ok_or_else(not_open)?;
        if let (Some(offsets), Some(transactions)) = (&mut session.offsets, &mut self.outbox.producer.transactions) {
            offsets.commit(&mut session.remote, transactions, next, &session.context)?;
            self.transaction_size.committed(2 * self.options.config.timeout);
        }
        if session.routes_expire.left().is_none() {
            (session.routes, session.routes_expire) = (SortedMap::new(), Deadline::after(ROUTE_AGE_MAX));
        }
        self.do_upkeep()
    }

    fn wants_commit(&self, uncommitted: &Uncommitted) -> bool {
        uncommitted.is_due() || self.transaction_size.room() == 0
    }

    fn idle(&mut self, _: Start) -> Result<(), ConnectorError> {
        self.do_upkeep()
    }

    fn write_records_max(&self) -> usize {
        self.transaction_size.room().max(1)
    }

    fn take_failed_topic(&mut self) -> Option<TopicId> {
        self.failed_topic.take()
    }

    fn close(&mut self) {
        let Some(mut session) = self.session.take() else { return };
        self.transaction_size.failed(self.failed_topic.is_none());
        self.outbox.producer.disconnect();
        if let Some(receipts) = &mut self.outbox.receipts {
            receipts.save(&session.context, &self.outbox.producer);
        }
        self.outbox.committed = session.context.ownership.committed();
        // An open transaction blocks remote consumers. But a batch that arrived after this abort would begin one that
        // nothing ends. The next `open` or the timeout aborts with a new epoch, which keeps such a batch out.
        let is_settled = self.outbox.producer.is_settled();
        if let Some(mut transactions) = self.outbox.producer.transactions.take().filter(|it| it.is_open() && is_settled)
        {
            let _ = transactions.end(&mut session.remote.client, false);
        }
    }

    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        self.validate()?;
        let options = &self.options;
        let mut remote = Remote::connect(&options.config, None)?;
        let mut topics = Vec::from_iter(options.topic.as_ref().map(|_| options.remote_name("")));
        if options.is_exactly_once {
            // Requesting a producer ID would fence a running pipeline. The lookup needs similar privileges.
            let name = format!("{}{pipeline}.", options.transactional_id_prefix);
            let found = remote.client.transaction_coordinator(&name).and_then(|_| remote.client.coordinator(&name));
            // A new cluster has no coordinator until it has created its internal topics.
            found.map(drop).or_else(|error| if error.is_retriable() { Ok(()) } else { Err(error) })?;
            topics.push(topic_name(&options.offsets_topic));
        } else {
            remote.client.new_producer_id()?;
        }
        for topic in topics {
            let topic = topic?;
            if remote.describe(&topic)?.is_none() && !options.creates_topics {
                return Err(missing(&topic));
            }
        }
        Ok(())
    }
}

impl fmt::Debug for KafkaSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KafkaSink").field(&self.options).finish()
    }
}
