//! Sends offset commits and the state of queues to the learners of the metadata shard in batches.
//!
//! Every member stores that shard, but no ack waits for a learner. Without this, each commit would cost an fsync and a
//! message on every node. A request with only such entries waits until [`INTERVAL`] after the previous one. It goes at once
//! if any other entry has been committed behind it, or if the learner waits for an index: after its own proposal, or with a
//! `ReadIndex` request.

use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use tokio::time::{Instant, timeout_at};

use crate::broker::topic::registry::Registry;
use crate::cluster::raft::command::{Command, Item, is_progress_topic};
use crate::cluster::raft::wal::weight;
use crate::cluster::raft::{Entry, NodeId};
use crate::common::sorted::SortedMap;
use crate::common::types::TopicId;
use crate::platform::sync::plain::Mutex;
use crate::ring::Notify;

/// The shortest time between two requests that need not go at once. It is below the heartbeat interval.
const INTERVAL: Duration = Duration::from_millis(200);
/// The size from which a request is worth an fsync by itself. It may be full, and waiting would limit the learner's rate.
const FULL_ENTRIES: usize = 256;
const FULL_BYTES: usize = 256 << 10;

/// The leader's schedule for its learners.
#[derive(Debug)]
pub(crate) struct LearnerPacer {
    registry: Arc<Registry>,
    /// For each learner, the index up to which it needs the entries at once. The lock guards only this field.
    urgent: Mutex<SortedMap<NodeId, u64>>,
    changed: Notify,
}

impl LearnerPacer {
    pub(crate) fn new(registry: Arc<Registry>) -> Self {
        Self { registry, urgent: Mutex::default(), changed: Notify::new() }
    }

    /// Sets the current learners.
    pub(crate) fn set_learners(&self, learners: impl Iterator<Item = NodeId> + Clone) {
        let mut urgent = self.urgent.lock();
        if !urgent.keys().copied().eq(learners.clone()) {
            *urgent = learners.map(|id| (id, urgent.get(&id).copied().unwrap_or(0))).collect();
            drop(urgent);
            self.changed.notify_all();
        }
    }

    /// Returns whether learners can wait for `command`.
    pub(crate) fn can_wait(&self, command: &Command) -> bool {
        let is_progress =
            |topic| self.registry.context().meta.name_of(topic).is_some_and(|it| is_progress_topic(it.as_str()));
        command.items.iter().all(|item| matches!(item, Item::Append { place, .. } if is_progress(TopicId(place.0))))
    }

    /// Has the entries up to `index` sent at once, to the learner `only` or else to all.
    pub(crate) fn hurry(&self, only: Option<NodeId>, index: u64) {
        let mut urgent = self.urgent.lock();
        let meant = urgent.iter_mut().filter(|(id, _)| only.is_none_or(|only| only == **id));
        if meant.map(|(_, until)| *until = index.max(*until)).count() > 0 {
            drop(urgent);
            self.changed.notify_all();
        }
    }

    /// Waits until `entries` should be sent to `target`, whose previous request with entries was sent at `last`.
    pub(crate) async fn until_due(&self, target: NodeId, entries: &[Entry], last: Instant) {
        let is_urgent = || self.urgent.lock().get(&target).is_none_or(|until| *until >= entries[0].log_id.index);
        let can_wait =
            |entry: &Entry| matches!(&entry.payload, EntryPayload::Normal(command) if self.can_wait(command));
        let is_full = || entries.len() >= FULL_ENTRIES || entries.iter().map(weight).sum::<usize>() >= FULL_BYTES;
        if last.elapsed() < INTERVAL && !is_urgent() && !is_full() && entries.iter().all(can_wait) {
            let _ = timeout_at(last + INTERVAL, self.changed.until(|| is_urgent().then_some(()))).await;
        }
    }
}
