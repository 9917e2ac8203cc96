//! What the server has answered since the last commit.
//!
//! One write can take thousands of requests, and after a failure the runtime repeats all of its records. The sink
//! therefore saves its progress when it closes, and continues with the request that failed.

use std::collections::BTreeMap;

use crate::common::types::{Offset, PartitionId};
use crate::connect::position::SinkOffset;
use crate::connect::sink::SinkRecord;

/// The progress in one partition.
#[derive(Default)]
pub(super) struct Sent {
    /// The offset after the last record that the server has accepted, or that became a dead letter.
    pub(super) next: Offset,
    /// The last offset of the latest request. If that request failed, the next one ends there too and so has the same
    /// idempotency key, although more records may have arrived.
    pub(super) last_attempted: Option<Offset>,
}

#[derive(Default)]
pub(super) struct Progress(BTreeMap<(u128, PartitionId), Sent>);

impl Progress {
    pub(super) fn of(&mut self, record: &SinkRecord<'_>) -> &mut Sent {
        self.0.entry((record.topic_id().0, record.partition())).or_default()
    }

    /// Forgets a partition if `next` is past all of its requests, or if it `is_reset`.
    pub(super) fn forget(&mut self, next: &SinkOffset, is_reset: bool) {
        let key = (next.topic_id.0, next.partition);
        if is_reset || self.0.get(&key).is_some_and(|sent| sent.last_attempted < Some(next.offset)) {
            self.0.remove(&key);
        }
    }

    /// Encodes the progress as JSON. No progress is no bytes.
    pub(super) fn encode(&self) -> Vec<u8> {
        let rows: Vec<_> = self.0.iter().map(|(partition, sent)| (partition, sent.next, sent.last_attempted)).collect();
        if rows.is_empty() { Vec::new() } else { serde_json::to_vec(&rows).unwrap_or_default() }
    }

    /// Decodes the progress. Ignoring what cannot be decoded is safe: it only repeats requests.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let rows: Vec<(_, _, _)> = serde_json::from_slice(bytes).unwrap_or_default();
        Self(
            rows.into_iter()
                .map(|(partition, next, last_attempted)| (partition, Sent { next, last_attempted }))
                .collect(),
        )
    }
}
