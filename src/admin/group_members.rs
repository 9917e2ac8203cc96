//! The members of a group, as descriptions, metrics and the dashboard show them.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::group::membership_record::Clients;
use crate::broker::group::state_machine::GroupDescription;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{PartitionId, TopicId, TopicIdPartition, TopicName, TopicPartition};

/// A member of a consumer group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMember {
    /// The member ID, unique within the group. For a Kafka client, it is the ID that the client knows, except on a cluster
    /// node that is not the group coordinator.
    pub id: String,
    /// The group instance ID, if this is a static member.
    #[doc(alias = "group.instance.id")]
    pub instance: Option<String>,
    /// The partitions that the member currently owns.
    pub partitions: Vec<TopicPartition>,
    /// The time since the member last polled; zero while it is blocked in a poll. `None` for a member that
    /// [is away](Self::is_away), and for Kafka clients, which do not tell when they poll.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::common::metrics::seconds"))]
    pub idle: Option<Duration>,
    /// Whether this is a static member that has left, and whose partitions are reserved.
    #[cfg_attr(feature = "json", serde(skip_serializing_if = "std::ops::Not::not"))]
    pub is_away: bool,
}

/// The members of one group.
#[derive(Default)]
pub(crate) struct GroupMembers {
    pub(crate) members: Vec<GroupMember>,
    /// The partitions that Kafka clients own.
    pub(crate) assigned: Vec<TopicIdPartition>,
}

impl GroupMembers {
    /// Lists the members of `group`, with their partitions of the topics in `names`. `live` is the coordinator's
    /// description at the uptime `now`. A group has none if Kafka clients have reserved it for their own assignor.
    pub(crate) fn new(
        broker: &Broker,
        group: &str,
        live: Option<&GroupDescription>,
        is_reserved: bool,
        names: &SortedMap<TopicId, TopicName>,
        now: Duration,
    ) -> Self {
        let mut all = Self::default();
        if let Some(live) = live {
            let mut kafka_ids = read_clients(broker, group, |clients| {
                let classic = clients.classic_members.iter();
                let classic = classic.filter_map(|(id, member)| Some((member.adapted.as_ref()?.owner, id.clone())));
                let others = clients.consumer_members.iter().map(|(id, member)| (member.owner, id.clone()));
                SortedMap::from_iter(classic.chain(others))
            });
            for member in &live.members {
                let kafka_id = kafka_ids.remove(&member.id).filter(|_| member.is_kafka_client);
                all.members.push(GroupMember {
                    id: kafka_id.unwrap_or_else(|| member.id.to_string()),
                    instance: member.instance.clone(),
                    partitions: named(&member.owned, names),
                    idle: member.last_poll.filter(|_| !member.is_kafka_client).map(|last| now.saturating_sub(last)),
                    is_away: member.last_poll.is_none(),
                });
                all.assigned.extend(member.owned.iter().filter(|_| member.is_kafka_client));
            }
        } else if is_reserved {
            read_clients(broker, group, |clients| {
                let is_consumer = clients.classic.protocol_type == "consumer";
                for (id, member) in &clients.classic_members {
                    let owned = is_consumer.then(|| read_assignment(&member.assignment, names));
                    let owned = owned.flatten().unwrap_or_default();
                    let (id, instance, partitions) = (id.clone(), member.instance.clone(), named(&owned, names));
                    all.members.push(GroupMember { id, instance, partitions, idle: None, is_away: false });
                    all.assigned.extend(owned);
                }
            });
        }
        all
    }
}

/// Returns the number of Kafka clients in a group that they have reserved for their own assignor.
pub(crate) fn count_client_led(broker: &Broker, group: &str) -> usize {
    read_clients(broker, group, |clients| clients.classic_members.len())
}

/// Reads the stored Kafka clients of a group, which only the coordinator has.
fn read_clients<R: Default>(broker: &Broker, group: &str, read: impl FnOnce(&Clients) -> R) -> R {
    let store = broker.all_groups().store_if_loaded();
    store.and_then(|store| store.read(group, |stored| read(&stored.clients))).unwrap_or_default()
}

fn named(places: &[TopicIdPartition], names: &SortedMap<TopicId, TopicName>) -> Vec<TopicPartition> {
    let named = |(topic, partition): &TopicIdPartition| {
        Some(TopicPartition { topic: names.get(topic)?.clone(), partition: *partition })
    };
    places.iter().filter_map(named).collect::<SortedSet<_>>().into_iter().collect()
}

/// Returns the partitions in an assignment of Kafka's consumer protocol, or `None` if it is malformed. Every version
/// starts with its number and a list of topics, each with a name and a list of partitions.
fn read_assignment(mut bytes: &[u8], names: &SortedMap<TopicId, TopicName>) -> Option<Vec<TopicIdPartition>> {
    fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
        bytes.split_off(..N)?.try_into().ok()
    }
    let ids: SortedMap<&[u8], TopicId> = names.iter().map(|(id, name)| (name.as_str().as_bytes(), *id)).collect();
    let (_version, mut places) = (take::<2>(&mut bytes)?, Vec::new());
    for _ in 0..u32::from_be_bytes(take(&mut bytes)?) {
        let len = u16::from_be_bytes(take(&mut bytes)?);
        let topic = ids.get(bytes.split_off(..usize::from(len))?);
        for _ in 0..u32::from_be_bytes(take(&mut bytes)?) {
            let partition = PartitionId::from_be_bytes(take(&mut bytes)?);
            places.extend(topic.map(|topic| (*topic, partition)));
        }
    }
    Some(places)
}
