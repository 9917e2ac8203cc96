//! A broker at one moment, as plain structs: for monitoring, for a command line, for a page.
//!
//! - `family`: the names under which monitoring knows the figures; `prometheus`, `recorder`: how it gets them.
//! - `watch`: what is compared at each pass of the housekeeper, and told.

mod metric_families;
mod prometheus;
#[cfg(feature = "metrics")]
mod recorder;
mod alerting;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::group::active::Look;
use crate::broker::group::state_machine::GroupState;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::listener_stats::{ClientSnapshot, PortGauge};
use crate::broker::partition::Partition;
use crate::broker::topic::metadata::Entry;
use crate::clients::admin::GroupMember;
use crate::clients::queue::builder;
use crate::clients::queue::metrics::QueueMetrics;
use crate::common::config::{TopicConfig, Visibility};
use crate::common::error::Result;
use crate::common::metrics::{PartitionMetrics, PortMetrics};
use crate::common::types::{Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition};
use crate::log::failure::Fence;
use crate::log::isolation::index::{Counted, LAG_SCAN_BYTES};
use crate::memory;

/// How a broker stood at one moment: see [`Broker::snapshot`]. With the feature `json` serde can write it; times are
/// seconds there.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Snapshot {
    /// When that was, by the broker's clock.
    pub at: Timestamp,
    /// What keeps it from serving everybody; nothing where it is ready.
    pub unready: Vec<Unready>,
    /// The room there is.
    pub disk: DiskSnapshot,
    /// All topics by name, the broker's own too, which begin with two underscores.
    pub topics: Vec<TopicSnapshot>,
    /// All groups that somebody reads for, or that have committed something for a topic that is there, by name. A queue
    /// is one of them.
    pub groups: Vec<GroupSnapshot>,
    /// The queues that are open, by name.
    pub queues: Vec<QueueSnapshot>,
    /// The memory topics and memory queues that are open, by name.
    pub memory_topics: Vec<MemoryTopicSnapshot>,
    /// The ports for Kafka's clients that are open.
    pub ports: Vec<PortSnapshot>,
    /// Members of groups that were evicted since the broker was opened.
    pub members_evicted: u64,
    /// Records that groups and queues have [skipped](crate::Alert::RecordsSkipped) since the broker was opened.
    pub records_skipped: u64,
}

/// Something that keeps a broker from serving everybody. Printed, it says what, in a sentence.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub enum Unready {
    /// A topic is being opened, after a crash perhaps, and who asks for another waits.
    Opening(TopicName),
    /// A write or sync has failed, and the partition takes nothing more.
    Fenced(TopicPartition),
    /// There was no room for this many bytes when they were last asked for, and there is none now.
    DiskFull {
        /// What was asked for.
        wanted_bytes: u64,
    },
    /// The broker is a node of a cluster, and most of the others are not in touch with it, or there is none yet: what is
    /// sent here waits.
    NoMajority,
}

impl fmt::Display for Unready {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opening(topic) => write!(f, "{topic} is being opened"),
            Self::Fenced(partition) => write!(f, "{partition} takes nothing more, since a write or sync has failed"),
            Self::DiskFull { wanted_bytes } => {
                write!(f, "there is no room for the {wanted_bytes} bytes asked for last")
            }
            Self::NoMajority => f.write_str(
                "this node is not in touch with most others of its cluster, so what is sent here waits; start those that \
                 are missing, or mend the network",
            ),
        }
    }
}

/// The room that a broker has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct DiskSnapshot {
    /// What the file system of the data directory has left; `None` where it does not say.
    pub free_bytes: Option<u64>,
    /// What the broker [leaves free](crate::BrokerBuilder::min_free_bytes) of that.
    pub min_free_bytes: u64,
    /// What all topics together [may take](crate::BrokerBuilder::disk_budget); `None`: what there is.
    pub budget_bytes: Option<u64>,
    /// What of the budget is in use; `None` where there is none, and nobody counts.
    pub used_bytes: Option<u64>,
}

/// How a topic stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TopicSnapshot {
    /// The topic's name.
    pub topic: TopicName,
    /// How it is set up. In JSON its settings have Kafka's names, and are text.
    #[cfg_attr(feature = "json", serde(serialize_with = "settings"))]
    pub config: Arc<TopicConfig>,
    /// Its partitions, by number; none while nobody has opened the topic since the broker was opened.
    pub partitions: Vec<PartitionSnapshot>,
}

/// How a partition stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PartitionSnapshot {
    /// The partition's number within its topic.
    pub partition: PartitionId,
    /// Whether a write or sync has failed, and it takes nothing more.
    pub is_fenced: bool,
    /// What it has done since it was opened, and where it ends.
    pub metrics: PartitionMetrics,
}

/// How a group stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupSnapshot {
    /// The group's name.
    pub group: String,
    /// Whether anybody reads for it.
    pub state: GroupState,
    /// How often its partitions were shared out since somebody began to read for it; 0 where nobody does.
    pub generation: u32,
    /// Who reads for it. Those who take from a queue are not listed.
    pub members: Vec<GroupMember>,
    /// How far it has come, by topic and partition.
    pub partitions: Vec<GroupPartition>,
}

impl GroupSnapshot {
    /// Records that the group has not done with, as far as its topics are open.
    pub fn lag(&self) -> u64 {
        self.partitions.iter().filter_map(|partition| partition.lag).sum()
    }

    /// How long ago the oldest of them was created.
    pub fn oldest_unread_age(&self) -> Option<Duration> {
        self.partitions.iter().filter_map(|partition| partition.oldest_unread_age).max()
    }
}

/// How far a group had come in a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupPartition {
    /// The partition.
    pub partition: TopicPartition,
    /// The next offset that the group has not done with: what it has committed, or else where it began.
    pub offset: Offset,
    /// How many records lie between that and the end of the log, without transaction markers and aborted records; `None`
    /// while nobody has opened the topic.
    pub lag: Option<u64>,
    /// How long ago the oldest of them was created, by its timestamp and the broker's clock. `None` where there is
    /// none, and where it cannot be read.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub oldest_unread_age: Option<Duration>,
}

/// How a queue stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueSnapshot {
    /// The queue's name.
    pub queue: String,
    /// Its jobs.
    pub metrics: QueueMetrics,
}

/// How a memory topic or memory queue stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MemoryTopicSnapshot {
    /// Its name.
    pub topic: TopicName,
    /// What went through it, and who holds it up.
    pub metrics: memory::Metrics,
}

/// How a port for Kafka's clients stood.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct PortSnapshot {
    /// Where it listens.
    pub addr: SocketAddr,
    /// What it has counted.
    pub metrics: PortMetrics,
    /// Who was connected, by what they called themselves.
    pub clients: Vec<ClientSnapshot>,
}

/// The partitions that are open, by the identity of their topic.
type Open = BTreeMap<TopicIdPartition, Arc<Partition>>;

impl Broker {
    /// How everything stands at this moment, as plain structs: topics and their partitions, groups and how far they are
    /// behind, queues, memory topics, ports.
    ///
    /// It holds nobody up and opens no topic: locks are taken for as long as it takes to copy what they guard. It costs
    /// about a microsecond for each partition, committed offset and connection, and reads one batch where a group is behind.
    /// In a partition with transactions it also reads up to 16 MiB of a backlog that no earlier call has seen.
    /// The parts are looked at one after the other, so they may differ by what has happened meanwhile.
    ///
    /// ```
    /// use headwater::{Broker, Record, Start};
    /// # use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let orders = broker.topic("orders").create()?;
    /// orders.producer()?.send_batch(&[Record::new(b"a"), Record::new(b"b")])?;
    /// let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(1).build()?;
    /// billing.poll(Duration::ZERO)?.expect("a record").commit()?;
    ///
    /// let snapshot = broker.snapshot()?;
    /// assert!(snapshot.unready.is_empty());
    /// let group = &snapshot.groups[0];
    /// assert_eq!((group.group.as_str(), group.members.len(), group.lag()), ("billing", 1, 1));
    /// assert!(group.oldest_unread_age().is_some());
    ///
    /// broker.clone().close(Duration::from_secs(5))?;
    /// assert_eq!(broker.snapshot().unwrap_err().kind(), "closed");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Denied`](crate::Error::Denied), [`Error::Closed`](crate::Error::Closed).
    pub fn snapshot(&self) -> Result<Snapshot> {
        self.check_keeper(Operation::Describe)?;
        // What groups have committed in earlier sessions counts. Where it cannot be read their members are told why.
        let _ = self.all_groups().offsets_if_any();
        Ok(self.look())
    }

    /// What keeps the broker from serving everybody; nothing where it is ready. A part of the
    /// [`snapshot`](Self::snapshot), and cheaper.
    ///
    /// # Errors
    /// As [`snapshot`](Self::snapshot).
    pub fn unready(&self) -> Result<Vec<Unready>> {
        self.check_keeper(Operation::Describe)?;
        let partitions = self.registry().home().housekeeper.open();
        Ok(self.unready_of(partitions.iter(), &self.disk()))
    }

    /// Refuses those who have no say over the whole broker, and everybody once it was closed.
    fn check_keeper(&self, operation: Operation) -> Result<()> {
        self.caller().check(operation, &Resource::CLUSTER)?;
        self.registry().home().check_open()
    }

    /// The same without opening anything.
    fn look(&self) -> Snapshot {
        let home = self.registry().home();
        let open: Open = home.housekeeper.open().into_iter().map(|open| (open.log().place(), open)).collect();
        let listed = home.meta.topics();
        let names: BTreeMap<TopicId, TopicName> = listed.iter().map(|(name, entry)| (entry.id, name.clone())).collect();
        let disk = self.disk();
        Snapshot {
            at: home.clock.now(),
            unready: self.unready_of(open.values(), &disk),
            disk,
            topics: listed.into_iter().map(|listed| TopicSnapshot::new(listed, &open)).collect(),
            groups: self.group_snapshots(&names, &open),
            queues: builder::metrics(self)
                .into_iter()
                .map(|(queue, metrics)| QueueSnapshot { queue, metrics })
                .collect(),
            memory_topics: self.memory_metrics(),
            ports: self.ports().into_iter().filter_map(PortSnapshot::new).collect(),
            members_evicted: home.alerts.evicted(),
            records_skipped: home.alerts.skipped(),
        }
    }

    fn unready_of<'a>(&self, open: impl Iterator<Item = &'a Arc<Partition>>, disk: &DiskSnapshot) -> Vec<Unready> {
        let home = self.registry().home();
        let opening = self.registry().opening().map(Unready::Opening);
        let fenced = open.filter(|partition| is_fenced(partition)).map(|it| Unready::Fenced(it.name().clone()));
        let wanted_bytes = home.housekeeper.budget().refused();
        let is_full = wanted_bytes > 0 && !disk.has_room(wanted_bytes);
        let full = is_full.then_some(Unready::DiskFull { wanted_bytes });
        let is_alone = home.replication.get().is_some_and(|others| !others.has_majority());
        let alone = is_alone.then_some(Unready::NoMajority);
        opening.into_iter().chain(fenced).chain(full).chain(alone).collect()
    }

    fn disk(&self) -> DiskSnapshot {
        let home = self.registry().home();
        let budget = home.housekeeper.budget();
        DiskSnapshot {
            free_bytes: home.fs.free_space(&home.dir).ok(),
            min_free_bytes: home.min_free,
            budget_bytes: budget.limit(),
            used_bytes: budget.limit().map(|_| budget.used()),
        }
    }

    fn group_snapshots(&self, names: &BTreeMap<TopicId, TopicName>, open: &Open) -> Vec<GroupSnapshot> {
        let groups = self.all_groups();
        let (mut live, taken) = (groups.look(), groups.taken());
        let mut offsets: BTreeMap<String, BTreeMap<TopicIdPartition, Offset>> = BTreeMap::new();
        offsets.extend(live.iter_mut().map(|(group, look)| (group.clone(), std::mem::take(&mut look.begun))));
        offsets.extend(taken.iter().map(|group| (group.clone(), BTreeMap::new())));
        let committed = groups.offsets_if_open().map(|offsets| offsets.all()).unwrap_or_default();
        for (group, place, offset) in committed.into_iter().filter(|(_, (topic, _), _)| names.contains_key(topic)) {
            offsets.entry(group.to_string()).or_default().insert(place, offset);
        }
        let now = self.registry().home().clock.uptime();
        let partition = |(place, offset)| self.group_partition(place, offset, names, open.get(&place));
        let snapshot = |(group, offsets): (String, BTreeMap<_, _>)| {
            let mut partitions: Vec<_> = offsets.into_iter().filter_map(partition).collect();
            partitions.sort_by(|a, b| a.partition.cmp(&b.partition));
            let (state, generation, members) = match live.get(&group) {
                Some(Look { group, .. }) => {
                    let members = group.members.iter().map(|member| GroupMember::new(member, names, now)).collect();
                    (group.state, group.generation, members)
                }
                None if taken.contains(&group) => (GroupState::Stable, 0, Vec::new()),
                None => (GroupState::Empty, 0, Vec::new()),
            };
            GroupSnapshot { group, state, generation, members, partitions }
        };
        offsets.into_iter().map(snapshot).collect()
    }

    /// `None` for a topic that was deleted.
    fn group_partition(
        &self,
        (topic, partition): TopicIdPartition,
        offset: Offset,
        names: &BTreeMap<TopicId, TopicName>,
        open: Option<&Arc<Partition>>,
    ) -> Option<GroupPartition> {
        let open = open.map(|open| (open.log(), open.transactions(), open.log().visible_end(Visibility::Committed)));
        // What cannot be read is told to those who read; and no other host is waited for.
        let next = open.filter(|(log, ..)| log.remote().is_none()).and_then(|(log, index, end)| {
            log.time_of_next(index.next_readable(log, offset.max(log.start()), LAG_SCAN_BYTES), end).ok().flatten()
        });
        Some(GroupPartition {
            partition: TopicPartition { topic: names.get(&topic)?.clone(), partition },
            offset,
            lag: open.map(|(log, index, end)| index.lag(log, offset..end, Counted::NotAborted)),
            oldest_unread_age: next.map(|time| self.registry().home().clock.since(time)),
        })
    }

    fn memory_metrics(&self) -> Vec<MemoryTopicSnapshot> {
        let metrics = self.memory_directory().metrics().into_iter();
        metrics.map(|(topic, metrics)| MemoryTopicSnapshot { topic, metrics }).collect()
    }
}

impl DiskSnapshot {
    fn has_room(&self, bytes: u64) -> bool {
        let on_disk = self.free_bytes.is_none_or(|free| free >= self.min_free_bytes.saturating_add(bytes));
        let in_budget = self.budget_bytes.zip(self.used_bytes);
        on_disk && in_budget.is_none_or(|(budget, used)| budget.saturating_sub(used) >= bytes)
    }
}

impl PortSnapshot {
    /// `None` for a port that was closed.
    fn new((addr, port): (SocketAddr, Arc<dyn PortGauge>)) -> Option<Self> {
        let (metrics, mut clients) = (port.read()?, port.clients());
        clients.sort();
        Some(Self { addr, metrics, clients })
    }
}

impl TopicSnapshot {
    fn new((topic, Entry { id, config }): (TopicName, Entry), open: &Open) -> Self {
        let partitions = open.range((id, 0)..=(id, PartitionId::MAX)).map(|((_, number), partition)| {
            PartitionSnapshot { partition: *number, is_fenced: is_fenced(partition), metrics: partition.metrics() }
        });
        Self { topic, config, partitions: partitions.collect() }
    }
}

#[cfg(feature = "json")]
fn settings<S: serde::Serializer>(config: &TopicConfig, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(config.entries())
}

fn is_fenced(partition: &Partition) -> bool {
    matches!(partition.log().fence(), Some(Fence::Failed { .. }))
}

#[cfg(all(test, feature = "json"))]
mod tests {
    use super::*;
    use crate::common::config::Start;
    use crate::common::record::Record;
    use crate::platform::time::Clock;

    #[test]
    fn in_json_names_are_text_and_times_are_seconds() {
        let clock = Clock::manual(Timestamp(0));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
        let topic = broker.topic("orders").create().expect("a topic");
        broker.group("billing").reset(Start::Earliest, ["orders"]).expect("set");
        topic.producer().expect("a producer").send(Record::new("v")).expect("sent");
        clock.advance(Duration::from_millis(1500));
        let json = serde_json::to_value(broker.snapshot().expect("a snapshot")).expect("it can be said");
        assert_eq!(json["at"], 1500);
        let partition = serde_json::json!({
            "partition": { "topic": "orders", "partition": 0 }, "offset": 0, "lag": 1, "oldest_unread_age": 1.5,
        });
        assert_eq!(json["groups"][0]["partitions"][0], partition);
    }
}
