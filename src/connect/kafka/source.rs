//! [`KafkaSource`] and its options.

use std::fmt;
use std::time::Duration;

use crate::common::config::Start;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{TopicName, TopicPartition};
use crate::connect::kafka::config::{KafkaConfig, topic_name};
use crate::connect::kafka::mirror::Mirror;
use crate::connect::kafka::mirror_topics::{Options, missing};
use crate::connect::kafka::remote::{Remote, not_open};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::source::Source;
use crate::remote::client::place::Place;

/// A source that mirrors topics of a Kafka cluster, exactly once and partition for partition.
///
/// Each remote topic is written to the local topic of the same name; the pipeline's own topic is not used. Keys, values,
/// headers, timestamps and order are kept, but offsets are not. Records of aborted and open transactions are left out.
/// The lag includes the records in and after an open transaction, but `wait_until_caught_up` does not wait for those.
/// New topics and partitions are found within five seconds. The source joins no remote group. It needs Read on the topics,
/// and DescribeConfigs to [copy their settings](Self::copy_topic_settings).
///
/// A topic stops if records were deleted before the source read them, if its log was truncated, or if it was created
/// again. [`allow_data_loss`](Self::allow_data_loss) lets it continue. A topic that is stopped, missing or unreadable is
/// reported, and the others go on. A batch that cannot be decoded, because a header name is not UTF-8 or it decompresses to
/// more than 64 MiB, is one [bad record](crate::connect::OnBadRecord).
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
    mirror: Option<Mirror>,
    /// The topics that were not being read when the source was last closed.
    troubles: SortedMap<TopicName, ConnectorError>,
}

impl KafkaSource {
    /// Creates a source that mirrors the remote `topics`. It waits while one of them does not exist.
    pub fn new(config: KafkaConfig, topics: impl IntoIterator<Item: Into<String>>) -> Self {
        let mut topics: Vec<String> = topics.into_iter().map(Into::into).collect();
        topics.compact_sort();
        topics.dedup();
        let options = Options {
            config,
            topics,
            patterns: Vec::new(),
            groups: Vec::new(),
            start: Start::Earliest,
            topic_prefix: String::new(),
            allows_data_loss: false,
            has_via_header: true,
            copies_settings: true,
        };
        Self { options, mirror: None, troubles: SortedMap::new() }
    }

    /// Adds all remote topics that match a pattern with `*` and `?`, including those created later. Names that begin
    /// with two underscores never match, and neither do remote copies of this source's own local topics.
    #[must_use]
    pub fn topics_matching(mut self, pattern: impl Into<String>) -> Self {
        self.options.patterns.push(pattern.into());
        self
    }

    /// Carries the offsets of these remote consumer groups over, every five seconds. A name can have `*` and `?`. A consumer
    /// that moves to this broker then continues after the last record that it has committed remotely.
    ///
    /// A local group that has members is left alone, and an offset that it has committed itself is never moved back. The
    /// local topics should have no other producer until the consumers have moved: they would skip its records. A group
    /// that is at a record which was mirrored without the [header](Self::via_header) starts at the beginning.
    #[must_use]
    pub fn groups(mut self, groups: impl IntoIterator<Item: Into<String>>) -> Self {
        self.options.groups.extend(groups.into_iter().map(Into::into));
        self
    }

    /// Sets whether a local topic that the source creates follows the retention, compaction, segment and compression
    /// settings that the remote topic has of its own, within 30 seconds. The cleanup policy and the size limit are always
    /// copied. [`topic_config`](crate::connect::SourceBuilder::topic_config) overrides them all. Default: `true`.
    #[must_use]
    pub fn copy_topic_settings(mut self, copies: bool) -> Self {
        self.options.copies_settings = copies;
        self
    }

    /// Sets whether each record gets two headers `hw-via`, of 12 and 24 bytes. With them, a record is never copied back to a
    /// topic that it has come from, and never passes a pipeline twice. Default: `true`.
    #[must_use]
    pub fn via_header(mut self, has_header: bool) -> Self {
        self.options.has_via_header = has_header;
        self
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

    /// Reports a gap and continues where a topic would otherwise stop: at the oldest record after a deletion or in a topic that was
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
        let Options { config, topics, patterns, groups, topic_prefix, has_via_header, .. } = &self.options;
        config.validate()?;
        if topics.is_empty() && patterns.is_empty() {
            return Err(ConnectorError::fatal("no remote topic is given; name at least one"));
        }
        if let Some(pattern) =
            patterns.iter().find(|it| topic_name(&format!("{topic_prefix}{}", it.replace(['*', '?'], "x"))).is_err())
        {
            return Err(ConnectorError::fatal(format!(
                "no topic can match {pattern:?}; the wildcards are `*` and `?`"
            )));
        }
        if !groups.is_empty() && !has_via_header {
            return Err(ConnectorError::fatal("`groups` needs `via_header`"));
        }
        topics
            .iter()
            .try_for_each(|topic| topic_name(topic).and(topic_name(&format!("{topic_prefix}{topic}"))).map(drop))
    }
}

impl Source for KafkaSource {
    fn connector(&self) -> &'static str {
        "kafka"
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.validate()?;
        self.mirror = Some(Mirror::open(&self.options, context, from, &mut self.troubles)?);
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.mirror.as_mut().ok_or_else(not_open)?.poll(&self.options, out, wait)
    }

    fn is_behind(&self) -> bool {
        self.mirror.as_ref().is_none_or(Mirror::is_behind)
    }

    fn close(&mut self) {
        self.mirror.take().into_iter().for_each(|mirror| self.troubles = mirror.into_troubles());
    }

    fn check(&mut self, _: &str) -> Result<(), ConnectorError> {
        self.validate()?;
        let mut remote = Remote::connect(&self.options.config, None)?;
        for name in &self.options.topics {
            let topic = topic_name(name)?;
            remote.describe(&topic)?.ok_or_else(|| missing(name))?;
            // Only a fetch needs the privilege Read.
            let end = remote.client.offsets(&topic, Start::Latest)?.first().copied().unwrap_or(0);
            let from = [(Place::named(TopicPartition { topic, partition: 0 }), end)];
            remote.client.fetch_partitions(&from, Duration::ZERO).remove(0).transpose()?;
        }
        Ok(())
    }
}

impl fmt::Debug for KafkaSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KafkaSource").field(&self.options).finish()
    }
}
