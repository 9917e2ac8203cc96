//! What the server has answered since the last commit.
//!
//! One write can take thousands of requests, and after a failure the runtime repeats all of its records. The sink
//! therefore saves its progress when it closes, and continues with the request that failed.

use serde::{Deserialize, Serialize};

use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId};
use crate::connect::http::changes::IndexedTables;
use crate::connect::http::moved_keys::MovedKeys;
use crate::connect::http::timeline::Timelines;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;

/// The progress in one partition.
#[derive(Default)]
pub(super) struct Sent {
    /// The offset after the last record that the server has accepted, or that became a dead letter.
    pub(super) next: Offset,
    /// The last offset of the latest request. If that request failed, the next one ends there too and so has the same
    /// idempotency key, although more records may have arrived.
    pub(super) last_attempted: Option<Offset>,
    /// The offsets from `next` on that are done, because a bulk request has succeeded in part.
    pub(super) done: SortedSet<Offset>,
}

impl Sent {
    pub(super) fn is_done(&self, offset: Offset) -> bool {
        offset < self.next || self.done.contains(&offset)
    }

    pub(super) fn advance(&mut self, next: Offset) {
        self.next = next;
        while self.done.first().is_some_and(|first| *first < next) {
            self.done.pop_first();
        }
    }
}

/// The stored form of a partition's progress.
#[derive(Serialize, Deserialize)]
struct Row(
    (u128, PartitionId),
    Offset,
    Option<Offset>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")] Vec<Offset>,
);

/// The stored form of a sink's state. Earlier releases stored only the list.
#[derive(Default, Serialize, Deserialize)]
struct WithOrigin {
    first_origin: Option<u128>,
    sent: Vec<Row>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tables: Option<IndexedTables>,
    #[serde(default, skip_serializing_if = "MovedKeys::is_empty")]
    moved_keys: MovedKeys,
    #[serde(default)]
    timelines: Option<Timelines>,
}

#[derive(Default)]
pub(super) struct Progress {
    sent: SortedMap<(u128, PartitionId), Sent>,
    /// The [origin](crate::connect::http::timeline) whose IDs have no timeline.
    pub(super) first_origin: Option<u128>,
    /// The tables in an index by key. Only a reset clears them.
    pub(super) tables: Option<IndexedTables>,
    pub(super) moved_keys: MovedKeys,
    pub(super) timelines: Timelines,
}

impl Progress {
    pub(super) fn of(&mut self, record: &SinkRecord<'_>) -> &mut Sent {
        self.sent.entry((record.topic_id().0, record.partition())).or_default()
    }

    /// Forgets a partition if `next` is past all of its requests, or if it `is_reset`.
    pub(super) fn forget(&mut self, next: &SinkOffset, is_reset: bool) {
        let key = (next.topic_id.0, next.partition);
        if is_reset {
            self.tables = None;
            self.moved_keys.reset(next);
        }
        if is_reset
            || self
                .sent
                .get(&key)
                .is_some_and(|sent| sent.last_attempted.max(sent.done.last().copied()) < Some(next.offset))
        {
            self.sent.remove(&key);
        }
    }

    /// Encodes the progress as JSON.
    pub(super) fn encode(&self) -> Vec<u8> {
        // Distances are shorter than offsets.
        let done = |sent: &Sent| sent.done.iter().map(|offset| offset - sent.next).collect();
        let rows = Vec::from_iter(
            self.sent.iter().map(|(place, sent)| Row(*place, sent.next, sent.last_attempted, done(sent))),
        );
        serde_json::to_vec(&WithOrigin {
            first_origin: self.first_origin,
            sent: rows,
            tables: self.tables.clone(),
            moved_keys: self.moved_keys.clone(),
            timelines: Some(self.timelines.clone()),
        })
        .unwrap_or_default()
    }

    /// Decodes the progress. Ignoring what cannot be decoded is safe: it only repeats requests.
    pub(super) fn decode(bytes: &[u8], context: &Context) -> Self {
        let sent = |Row(place, next, last_attempted, done)| {
            (place, Sent { next, last_attempted, done: done.into_iter().map(|it| next.saturating_add(it)).collect() })
        };
        let only_rows =
            |_| WithOrigin { sent: serde_json::from_slice(bytes).unwrap_or_default(), ..WithOrigin::default() };
        let WithOrigin { first_origin, sent: rows, tables, moved_keys, timelines } =
            serde_json::from_slice(bytes).unwrap_or_else(only_rows);
        let attempted =
            rows.iter().map(|Row(place, next, last, _)| (*place, last.map_or(*next, |it| it.saturating_add(1))));
        let timelines = timelines.unwrap_or_else(|| Timelines::first(context, attempted));
        Self { sent: rows.into_iter().map(sent).collect(), first_origin, tables, moved_keys, timelines }
    }
}
