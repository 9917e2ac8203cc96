//! The partitions that the broker refuses to open because of what their files contain.

use crate::broker::topic::metadata::MetadataStore;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
#[cfg(feature = "queues")]
use crate::common::types::TopicPartition;
use crate::common::types::{TopicId, TopicIdPartition};
use crate::platform::sync::plain::Mutex;

/// The partitions that stay closed until an operator acts, each with the message of its error.
///
/// Only corruption, an unsupported format version and missing permissions count. A broker that is not ready gets no requests, so
/// housekeeping tries these partitions again.
#[derive(Debug, Default)]
pub(crate) struct RefusedPartitions(Mutex<SortedMap<TopicIdPartition, String>>);

impl RefusedPartitions {
    /// Records the result of an attempt to open a partition. Returns whether the partition is newly refused.
    pub(super) fn record<T>(&self, key: TopicIdPartition, opened: &Result<T>) -> bool {
        match opened {
            Ok(_) => _ = self.0.lock().remove(&key),
            Err(error) if needs_operator(error) => {
                return self.0.lock().insert(key, error.to_string()).is_none();
            }
            Err(_) => {}
        }
        false
    }

    /// Forgets the topics that `topics` no longer lists, and returns the others.
    pub(crate) fn topics(&self, topics: &MetadataStore) -> SortedSet<TopicId> {
        let refused = SortedSet::from_iter(self.0.lock().keys().map(|(id, _)| *id));
        let (listed, deleted): (SortedSet<_>, _) = refused.into_iter().partition(|id| topics.name_of(*id).is_some());
        self.0.lock().retain(|(id, _), _| !deleted.contains(id));
        listed
    }

    /// Returns the refused partitions of the topics that `topics` lists, each with its error message.
    #[cfg(feature = "queues")]
    pub(crate) fn list(&self, topics: &MetadataStore) -> Vec<(TopicPartition, String)> {
        let refused = self.0.lock().clone();
        let name = |((id, partition), error)| Some((TopicPartition { topic: topics.name_of(id)?, partition }, error));
        refused.into_iter().filter_map(name).collect()
    }
}

fn needs_operator(error: &Error) -> bool {
    match error {
        Error::Io { source, .. } => source.kind() == std::io::ErrorKind::PermissionDenied,
        _ => matches!(error, Error::Damaged(_) | Error::UnsupportedVersion { .. }),
    }
}
