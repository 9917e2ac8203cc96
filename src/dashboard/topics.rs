//! The API endpoints for topics: the list of topics, and one topic's partitions and consumer groups.

use std::cmp::Reverse;
use std::iter::Sum;
use std::time::Duration;

use serde::Serialize;

use crate::admin::outage::confirm_absence;
use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::config::{OpenMode, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::metrics::PartitionMetrics;
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicName, is_internal};
use crate::dashboard::Dashboard;
use crate::dashboard::history::{self, History};
use crate::dashboard::query::{Query, invalid_parameter, page};
use crate::monitoring::{PartitionSnapshot, TopicSnapshot};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// The time that one request for the topic list may spend opening topics, whose size is unknown until they are opened.
/// Later requests open the remaining ones.
const OPENING_MAX: Duration = Duration::from_millis(500);
/// The maximum number of consumer groups listed for one topic.
const GROUPS_MAX: usize = 50;

/// The size of one or more partitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize)]
pub(super) struct Size {
    /// The log end offset minus the log start offset, summed over the partitions.
    records: u64,
    /// The size on disk.
    bytes: u64,
}

impl Size {
    pub(super) fn of(metrics: &PartitionMetrics) -> Self {
        Self { records: metrics.log_end.saturating_sub(metrics.log_start), bytes: metrics.bytes_on_disk }
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), |sum, size| Self {
            records: sum.records + size.records,
            bytes: sum.bytes + size.bytes,
        })
    }
}

/// A topic's settings by name. Empty if the user may not see them.
type Settings = SortedMap<&'static str, String>;

fn settings(broker: &Broker, topic: &TopicSnapshot) -> Settings {
    let is_shown = broker.caller().may(Operation::DescribeConfigs, &Resource::topic(topic.topic.as_str()));
    topic.config.entries().into_iter().filter(|_| is_shown).collect()
}

#[derive(Serialize)]
pub(super) struct Topics {
    /// The number of topics whose name matches the request's `filter` parameter, across all pages.
    matching: usize,
    looks: usize,
    topics: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: TopicName,
    partitions: u32,
    /// The topic's size, or `None` if the topic has not been opened.
    size: Option<Size>,
    /// The number of partitions that have failed and reject writes.
    fenced: usize,
    rates: history::RateHistory,
    settings: Settings,
    /// The error from opening the topic, if that failed.
    error: Option<String>,
}

impl Row {
    fn new(broker: &Broker, topic: &TopicSnapshot, history: &Mutex<History>) -> Self {
        let sizes = topic.partitions.iter().map(|partition| Size::of(&partition.metrics));
        Self {
            name: topic.topic.clone(),
            partitions: topic.config.partitions,
            size: (!topic.partitions.is_empty()).then(|| sizes.sum()),
            fenced: topic.partitions.iter().filter(|partition| partition.is_fenced).count(),
            settings: settings(broker, topic),
            rates: history.lock().topic(&topic.topic),
            error: None,
        }
    }

    /// Opens the topic and fills in its size, or the error.
    fn open(&mut self, broker: &Broker) {
        match open_known_topic(broker, self.name.as_str()) {
            Ok(topic) => self.size = Some(topic.metrics().iter().map(Size::of).sum()),
            Err(error) => self.error = Some(error.to_string()),
        }
    }
}

#[derive(Serialize)]
pub(super) struct Topic {
    name: TopicName,
    /// Whether the web UI can show this topic's records. False for internal topics.
    is_readable: bool,
    settings: Settings,
    size: Size,
    rates: history::RateHistory,
    looks: usize,
    /// The topic's total number of partitions, of which `partitions` holds one page.
    partition_count: usize,
    partitions: Vec<Partition>,
    /// The consumer groups of this topic, highest lag first. The list may be truncated; `group_count` is the total.
    groups: Vec<TopicGroup>,
    group_count: usize,
    /// False on a node that cannot ask the group coordinator.
    are_groups_known: bool,
    /// Whether the broker is a node, whose partitions need a leader.
    is_replicated: bool,
}

#[derive(Serialize)]
struct Partition {
    partition: PartitionId,
    start: Offset,
    end: Offset,
    /// The durable offset: all earlier records have been synced to disk.
    durable_end: Offset,
    bytes: u64,
    segments: u64,
    is_fenced: bool,
    /// The name of the partition's leader, in a cluster.
    leader: Option<String>,
}

/// A consumer group's lag in one topic.
#[derive(Serialize)]
struct TopicGroup {
    name: String,
    members: usize,
    /// The group's lag in this topic only.
    lag: u64,
    /// The age in seconds of the oldest record in this topic that the consumer group has not committed.
    oldest_unread_age: Option<f64>,
}

/// Opens a topic. Unlike an application, the page does not wait for a node to catch up if that has the topic.
pub(super) fn open_known_topic(broker: &Broker, name: &str) -> Result<crate::broker::topic::handle::Topic> {
    let registry = broker.registry();
    if !registry.context().knowledge.is_of_node() {
        return broker.topic(name).open();
    }
    let name = TopicName::new_for_users(name)?;
    broker.caller().check(Operation::Describe, &Resource::topic(name.as_str()))?;
    if registry.context().meta.find(&name).is_none() {
        confirm_absence(broker, [ShardKey::METADATA])?;
    }
    registry.topic_for(broker.caller(), &name, OpenMode::Open, &TopicConfig::default())
}

impl Dashboard {
    /// Returns one page of the list of topics, filtered, sorted and paged as the URL query `question` specifies.
    pub(super) fn topics(&self, broker: &Broker, question: &Query<'_>) -> Result<Topics> {
        let (snapshot, fits) = (self.sampler.snapshot(broker)?, question.name_filter());
        let show_internal = question.text("own").is_some();
        let history = self.sampler.history.lock();
        let is_shown = |topic: &&TopicSnapshot| {
            let name = topic.topic.as_str();
            fits(name) && (show_internal || !is_internal(name))
        };
        let mut topics: Vec<(&TopicSnapshot, Size)> = snapshot
            .topics
            .iter()
            .filter(is_shown)
            .map(|topic| (topic, topic.partitions.iter().map(|partition| Size::of(&partition.metrics)).sum()))
            .collect();
        match question.text("sort").unwrap_or("name") {
            "name" => {}
            "records" => topics.sort_by_key(|(_, size)| Reverse(size.records)),
            "bytes" => topics.sort_by_key(|(_, size)| Reverse(size.bytes)),
            "partitions" => topics.sort_by_key(|(topic, _)| Reverse(topic.config.partitions)),
            "in" => topics.sort_by_cached_key(|(topic, _)| Reverse(history.byte_rates(&topic.topic).0)),
            "out" => topics.sort_by_cached_key(|(topic, _)| Reverse(history.byte_rates(&topic.topic).1)),
            other => {
                return Err(invalid_parameter(
                    "sort",
                    other,
                    "the sortable columns are name, partitions, records, bytes, in and out",
                ));
            }
        }
        let (matching, looks) = (topics.len(), history.sample_count());
        drop(history);
        let topics = page(topics, question.rows()?).into_iter();
        let mut topics: Vec<Row> = topics.map(|(topic, _)| Row::new(broker, topic, &self.sampler.history)).collect();
        let late = Deadline::after(OPENING_MAX);
        let closed = topics.iter_mut().filter(|topic| topic.size.is_none() && !topic.name.is_internal());
        closed.take_while(|_| late.left().is_some()).for_each(|topic| topic.open(broker));
        Ok(Topics { matching, looks, topics })
    }

    /// Returns the details of the topic named in the URL query `question`, with one page of its partitions.
    pub(super) fn topic(&self, broker: &Broker, question: &Query<'_>) -> Result<Topic> {
        let name = question.required("name")?;
        let opened = if is_internal(name) { None } else { Some(open_known_topic(broker, name)?) };
        let (snapshot, are_groups_known) = self.sampler.snapshot_with_groups(broker)?;
        let unknown = || Error::UnknownTopic { topic: name.into() };
        let topic = snapshot.topics.iter().find(|topic| topic.topic.as_str() == name).ok_or_else(unknown)?;
        let mut groups: Vec<TopicGroup> = snapshot
            .groups
            .iter()
            .filter_map(|group| {
                let mut here = group.partitions.iter().filter(|it| it.partition.topic == topic.topic).peekable();
                here.peek()?;
                let (mut lag, mut oldest) = (0, None);
                for partition in here {
                    lag += partition.lag.unwrap_or(0);
                    oldest = oldest.max(partition.oldest_unread_age);
                }
                let reads = |member: &&crate::admin::groups::GroupMember| {
                    member.partitions.iter().any(|partition| partition.topic == topic.topic)
                };
                Some(TopicGroup {
                    name: group.group.clone(),
                    members: group.members.iter().filter(reads).count() + group.workers,
                    lag,
                    oldest_unread_age: oldest.map(|age| age.as_secs_f64()),
                })
            })
            .collect();
        groups.sort_by_key(|group| Reverse(group.lag));
        let (group_count, _) = (groups.len(), groups.truncate(GROUPS_MAX));
        let leaders = opened.as_ref().and_then(|topic| self.cluster.leaders(topic));
        let partition = |PartitionSnapshot { partition, is_fenced, metrics }: &PartitionSnapshot| Partition {
            partition: *partition,
            start: metrics.log_start,
            end: metrics.log_end,
            durable_end: metrics.durable_end,
            bytes: metrics.bytes_on_disk,
            segments: metrics.segments,
            is_fenced: *is_fenced,
            leader: leaders.as_ref().and_then(|leaders| leaders.get(partition).cloned()),
        };
        let settings = settings(broker, topic);
        let history = self.sampler.history.lock();
        Ok(Topic {
            name: topic.topic.clone(),
            is_readable: !topic.topic.is_internal(),
            settings,
            size: topic.partitions.iter().map(|partition| Size::of(&partition.metrics)).sum(),
            rates: history.topic(&topic.topic),
            looks: history.sample_count(),
            partition_count: topic.partitions.len(),
            partitions: page(topic.partitions.iter().collect(), question.rows()?).into_iter().map(partition).collect(),
            groups,
            group_count,
            are_groups_known,
            is_replicated: leaders.is_some(),
        })
    }
}
