//! The descriptions that the client gets from a remote broker, made for a broker in this process. They let the CLI show
//! a data directory as it shows a running broker.

use super::group_offsets::ShareOffset;
use super::groups::{CONSUMER, GroupSummary, SHARE};
use super::topic_settings::TopicSetting;
use super::topics::Replicas;
use crate::broker::Broker;
use crate::broker::group::membership_record::{Clients, StoredGroup};
use crate::broker::group::state_machine::GroupState;
use crate::common::config::TopicConfig;
use crate::common::config::topic_settings::{PARTITIONS, SETTINGS, Setting};
use crate::common::error::Result;
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::TopicPartition;
use crate::kafka::cluster_view::NODE_ID;
use crate::kafka::share::groups::ShareGroups;
use crate::kafka::share::offsets::Positions;

impl GroupSummary {
    /// Returns all groups of a standalone broker, sorted by name, without checking ACLs. Unlike [`Broker::groups`], this
    /// includes the groups of Kafka clients that have neither members nor offsets.
    ///
    /// # Errors
    /// The errors of [`Broker::groups`].
    pub fn all_of(broker: &Broker) -> Result<Vec<Self>> {
        let empty = |group: &str, kind: &str| Self {
            group: group.into(),
            kind: kind.into(),
            state: Some(GroupState::Empty),
            members: Some(0),
        };
        let mut all = SortedMap::new();
        for it in broker.groups()? {
            let summary = Self { state: Some(it.state), members: Some(it.members), ..empty(&it.group, CONSUMER) };
            all.insert(it.group, summary);
        }
        let mut note =
            |name: String, kind: &str| all.entry(name).or_insert_with_key(|name| empty(name, kind)).kind = kind.into();
        if let Some(store) = broker.all_groups().store_if_loaded() {
            for name in store.names() {
                if let Some(kind) = store.read(&name, kind_of).flatten() {
                    note(name, &kind);
                }
            }
        }
        for name in ShareGroups::of(broker).names()? {
            note(name, SHARE);
        }
        Ok(all.into_values().collect())
    }
}

/// Returns the kind of a group that has had Kafka clients as members.
fn kind_of(StoredGroup { clients, .. }: &StoredGroup) -> Option<String> {
    let protocol_type = &*clients.classic.protocol_type;
    let is_consumer = clients.is_consumer_group() || protocol_type.is_empty();
    (*clients != Clients::default()).then(|| if is_consumer { CONSUMER } else { protocol_type }.into())
}

impl ShareOffset {
    /// Returns the positions of a share group on a standalone broker, sorted by topic and partition, or `None` if `group`
    /// is not one.
    ///
    /// # Errors
    /// Any error from reading the group's state or opening its topics.
    pub fn all_of(broker: &Broker, group: &str) -> Result<Option<Vec<Self>>> {
        if !ShareGroups::of(broker).contains(group)? {
            return Ok(None);
        }
        let (positions, mut all) = (Positions::read(broker, group)?, Vec::new());
        for (id, partition) in positions.partitions() {
            let Some(topic) = broker.registry().context().meta.name_of(id) else { continue };
            if let Some((start, lag)) = positions.in_topic(&broker.topic(topic.as_str()).open()?, partition)? {
                all.push(Self { partition: TopicPartition { topic, partition }, start, lag: Some(lag) });
            }
        }
        all.compact_sort_by(|a, b| a.partition.cmp(&b.partition));
        Ok(Some(all))
    }
}

impl TopicSetting {
    /// Returns the settings that a broker describes for a topic with this configuration.
    pub fn all_of(config: &TopicConfig) -> Vec<Self> {
        let describe = |setting: &Setting| {
            let is_own = setting.own_value_in(config).is_some();
            let is_listed = setting.name != PARTITIONS && (setting.override_in(config).is_some() || !setting.is_hidden);
            is_listed.then(|| Self { name: setting.name.into(), value: setting.value_in(config), is_own })
        };
        SETTINGS.iter().filter_map(describe).collect()
    }
}

impl Replicas {
    /// Returns the replicas of any partition of a standalone broker.
    pub fn standalone() -> Self {
        Self { leader: Some(NODE_ID), nodes: vec![NODE_ID], in_sync: vec![NODE_ID] }
    }
}
