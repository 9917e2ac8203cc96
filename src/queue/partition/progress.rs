//! A partition's committed offset, and the updates that it must not pass until they are durable.

use std::collections::VecDeque;
use std::time::Duration;

use crate::common::types::Offset;

/// The time after which maintenance fsyncs job IDs that hold back the commit, or tries that again.
const IDS_SYNC_DELAY: Duration = Duration::from_secs(1);

/// A job, and the offset up to which the queue's state topic must be fsynced before the commit passes that job.
type Unsynced = (Offset, Offset);

#[derive(Default)]
pub(in crate::queue) struct Progress {
    /// The committed offset of the consumer group that has the queue's name, if there is one.
    committed: Option<Offset>,
    /// The uptime of the last attempt to commit.
    attempted_at: Option<Duration>,
    /// The jobs whose [atomic acks](crate::queue::atomic), deaths or cancels may not be durable yet.
    unsynced_ends: Vec<Unsynced>,
    /// The first job of each read whose job IDs may not be durable yet. Jobs before the commit are not read again, so a power cut
    /// must not keep a commit after these jobs and lose their IDs.
    unsynced_ids: VecDeque<Unsynced>,
    /// The uptime at which maintenance fsyncs `unsynced_ids` and commits, because an idle queue would not try again.
    ids_sync_at: Duration,
}

impl Progress {
    /// Starts at the offset `committed`. The job IDs from `unsynced_ids` on are due for an fsync at once.
    pub(super) fn new(committed: Option<Offset>, unsynced_ids: Option<Unsynced>) -> Self {
        Self { committed, unsynced_ids: unsynced_ids.into_iter().collect(), ..Self::default() }
    }

    pub(super) fn committed(&self) -> Option<Offset> {
        self.committed
    }

    pub(super) fn attempted_at(&self) -> Option<Duration> {
        self.attempted_at
    }

    /// Notes an attempt to commit at the uptime `now`, with its offset if it has succeeded.
    pub(super) fn note_commit(&mut self, offset: Option<Offset>, now: Duration) {
        self.attempted_at = Some(now);
        self.committed = offset.or(self.committed);
    }

    /// Keeps the commit before `job`, whose ack, death or cancel is durable once the state topic is up to `end`.
    pub(in crate::queue) fn hold_for_end(&mut self, job: Offset, end: Offset) {
        self.unsynced_ends.push((job, end));
    }

    /// Keeps the commit before `job`, until the job IDs before `end` in the state topic are durable.
    pub(super) fn hold_for_ids(&mut self, job: Offset, end: Offset, now: Duration) {
        if self.unsynced_ids.is_empty() {
            self.postpone_ids_sync(now);
        }
        self.unsynced_ids.push_back((job, end));
    }

    pub(super) fn postpone_ids_sync(&mut self, now: Duration) {
        self.ids_sync_at = now.saturating_add(IDS_SYNC_DELAY);
    }

    /// Returns the uptime at which maintenance has to fsync job IDs, if it has to.
    pub(super) fn next_ids_sync(&self) -> Option<Duration> {
        (!self.unsynced_ids.is_empty()).then_some(self.ids_sync_at)
    }

    /// Returns the first job whose ID may not be durable.
    pub(super) fn first_unsynced_id(&self) -> Option<Offset> {
        self.unsynced_ids.front().map(|(job, _)| *job)
    }

    /// Returns the offset up to which the state topic must be fsynced to make all job IDs durable.
    pub(super) fn unsynced_ids_end(&self) -> Option<Offset> {
        self.unsynced_ids.back().map(|(_, end)| *end)
    }

    /// Returns the first job that the commit must not pass.
    pub(super) fn first_held(&self) -> Option<Offset> {
        self.unsynced_ends.iter().map(|(job, _)| *job).chain(self.first_unsynced_id()).min()
    }

    /// Notes that the state topic is durable up to the offset that `end` returns. It is called only if anything waits for that.
    pub(super) fn note_synced(&mut self, end: impl Fn() -> Offset) {
        while self.unsynced_ids.pop_front_if(|(_, its_end)| *its_end <= end()).is_some() {}
        self.unsynced_ends.retain(|(_, its_end)| *its_end > end());
    }
}
