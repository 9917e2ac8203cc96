//! The partitions that the broker refuses to open because of what their files contain.

use std::collections::BTreeMap;

use crate::broker::partition::replication::PartitionKey;
use crate::broker::topic::metadata::MetadataStore;
use crate::common::error::{Error, Result};
use crate::common::types::TopicPartition;
use crate::platform::sync::plain::Mutex;

/// The partitions that stay closed until an operator acts, each with the message of its error.
///
/// Only corruption and an unsupported format version count. Another error, such as a full disk, can end without an
/// operator, and a broker that reported it would get no request that opens the partition and clears the entry.
#[derive(Debug, Default)]
pub(crate) struct RefusedPartitions(Mutex<BTreeMap<PartitionKey, String>>);

impl RefusedPartitions {
    /// Records the result of an attempt to open a partition.
    pub(super) fn record<T>(&self, key: PartitionKey, opened: &Result<T>) {
        match opened {
            Ok(_) => _ = self.0.lock().remove(&key),
            Err(error @ (Error::Damaged(_) | Error::UnsupportedVersion { .. })) => {
                self.0.lock().insert(key, error.to_string());
            }
            Err(_) => {}
        }
    }

    /// Returns the refused partitions of the topics that `topics` lists, each with its error message.
    pub(crate) fn list(&self, topics: &MetadataStore) -> Vec<(TopicPartition, String)> {
        let refused = self.0.lock().clone();
        let name = |((id, partition), error)| Some((TopicPartition { topic: topics.name_of(id)?, partition }, error));
        refused.into_iter().filter_map(name).collect()
    }
}
