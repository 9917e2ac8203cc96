//! Keeps a key's older change event from replacing the document of a newer one.
//!
//! Up to release 0.1.3, the SQLite source spread its events by key. It now writes them to partition 0, so a key can have older
//! events in another partition. A topic whose events are all spread by key is in order, and is accepted.

use serde::{Deserialize, Serialize};

use crate::common::types::Offset;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;

/// The first event of a class of keys that the sink has taken from a topic's partition 0.
#[derive(Clone, Serialize, Deserialize)]
struct FirstEvent {
    topic_id: u128,
    /// The class. Keys that hash to partition 0 are elsewhere only if the topic has gained partitions.
    hashes_to_zero: bool,
    offset: Offset,
}

/// The classes of keys that have documents from partition 0.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct MovedKeys(Vec<FirstEvent>);

impl MovedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Forgets the events that a reset to `next` repeats.
    pub(super) fn reset(&mut self, next: &SinkOffset) {
        self.0.retain(|first| (first.topic_id, 0) != (next.topic_id.0, next.partition) || first.offset < next.offset);
    }

    /// Notes an event of a SQLite source, or returns the reason why it must not be indexed.
    pub(super) fn admit(&mut self, record: &SinkRecord<'_>, hashes_to_zero: bool) -> Result<(), String> {
        let topic_id = record.topic_id().0;
        let is_known = self.0.iter().any(|first| (first.topic_id, first.hashes_to_zero) == (topic_id, hashes_to_zero));
        if record.partition() == 0 && !is_known {
            self.0.push(FirstEvent { topic_id, hashes_to_zero, offset: record.offset() });
        } else if record.partition() != 0 && is_known {
            return Err(
                "its SQLite source has since moved to partition 0, so it could replace a newer document; empty the \
                        index, reset the sink to latest, and request a new snapshot"
                    .into(),
            );
        }
        Ok(())
    }
}
