//! The committed offset of one partition of a queue, which retention and lag metrics use.

use std::time::Duration;

use crate::broker::group::exclusive::ExclusiveGroup;
use crate::broker::group::offsets::Commit;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::queue::partition::state::{Jobs, QueuePartition};

/// The number of offsets by which a partition's oldest unfinished job must advance before the queue commits its
/// consumer group offset again.
const COMMIT_EVERY: u64 = 64;

/// The least time between two commits in a cluster that only a pause in the work calls for: if the queue has read the whole
/// partition, and if not. Each costs the voters of the metadata shard an fsync.
const IDLE_COMMIT_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// The metadata string that a queue stores with its offset commits. It distinguishes them from a consumer's commit or
/// an offset reset in the group of the same name.
pub(crate) const BY_QUEUE: &str = "headwater.queue";

/// Whether a queue commits its consumer group's offset after any progress, or only after `COMMIT_EVERY` offsets or when
/// no job is left but parked ones that wait or run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CommitPolicy {
    Now,
    AfterEnoughProgress,
}

impl QueuePartition {
    /// Commits the offset of the oldest job that needs its record in the topic as the offset of the queue's consumer group, if the given
    /// [`CommitPolicy`] calls for a commit.
    ///
    /// Only lag metrics and retention use this offset; the queue's internal state topic is the authoritative record of
    /// finished jobs. The commit is therefore not fsynced, and a later call retries it if it fails.
    pub(crate) fn commit(&self, membership: &ExclusiveGroup, eagerness: CommitPolicy) {
        if eagerness == CommitPolicy::Now {
            // If this fails, the commit stays before those jobs, and maintenance reports it.
            let _ = self.sync_ids();
            // If this fails, the acks stay pending, and maintenance tries again.
            let _ = self.store_pending_acks();
        }
        let to_be_committed = || self.to_be_committed(&mut self.jobs.lock(), eagerness);
        if to_be_committed().is_none() {
            return;
        }
        let _in_order = self.committing.lock();
        let Some(offset) = to_be_committed() else { return };
        let commit = Commit { topic: self.topic().id(), partition: self.name().partition, offset };
        let is_committed = membership.commit(&[commit], BY_QUEUE).is_ok();
        self.jobs.lock().progress.note_commit(is_committed.then_some(offset), self.clock.uptime());
        if is_committed {
            self.table.advance_to(self.row, offset);
        }
    }

    /// Fsyncs the job IDs that hold back the commit.
    pub(crate) fn sync_ids(&self) -> Result<()> {
        self.jobs.lock().progress.postpone_ids_sync(self.clock.uptime());
        let Some(end) = self.unsynced_ids_end() else { return Ok(()) };
        self.table.changelog().sync_to(end).map(|()| self.note_synced(end))
    }

    /// Returns the offset up to which the queue's state topic must be fsynced to make all job IDs durable.
    pub(crate) fn unsynced_ids_end(&self) -> Option<Offset> {
        self.jobs.lock().progress.unsynced_ids_end()
    }

    /// Notes that the queue's state topic is durable up to `end`.
    pub(crate) fn note_synced(&self, end: Offset) {
        self.jobs.lock().progress.note_synced(|| end);
    }

    /// Returns the uptime at which the queue should commit with [`CommitPolicy::Now`], because job IDs may hold back its commit,
    /// it has postponed one, acks are pending, or jobs are due to be copied.
    pub(crate) fn next_maintenance(&self) -> Option<Duration> {
        let jobs = self.jobs.lock();
        let ids_sync = jobs.progress.next_ids_sync();
        let copy = jobs.next_copy();
        drop(jobs);
        [ids_sync, copy, self.pending_acks_due(), self.next_idle_commit()].into_iter().flatten().min()
    }

    /// Returns the offset to commit, if `eagerness` calls for a commit now.
    pub(in crate::queue) fn to_be_committed(&self, jobs: &mut Jobs, eagerness: CommitPolicy) -> Option<Offset> {
        self.forget_synced_ids(jobs);
        jobs.due_commit(self.committable(jobs), eagerness, || {
            self.idle_commit_at(jobs).is_none_or(|at| at <= self.clock.uptime())
        })
    }

    /// Returns the uptime before which a pause in the work calls for no commit, if there is such a limit.
    fn idle_commit_at(&self, jobs: &Jobs) -> Option<Duration> {
        let last = jobs.progress.attempted_at().filter(|_| self.source().is_replicated() && !self.clock.is_manual())?;
        let (if_read, if_not) = IDLE_COMMIT_DELAYS;
        Some(last.saturating_add(if jobs.state.next() >= self.log().end() { if_read } else { if_not }))
    }

    /// Returns the uptime at which the queue should commit with [`CommitPolicy::Now`], if it has postponed a commit.
    pub(crate) fn next_idle_commit(&self) -> Option<Duration> {
        let jobs = self.source().is_replicated().then(|| self.jobs.lock())?;
        let due = || jobs.due_commit(self.committable(&jobs), CommitPolicy::AfterEnoughProgress, || true);
        self.idle_commit_at(&jobs).filter(|_| due().is_some())
    }

    /// Returns the first offset that is still needed, or that a power cut could give to a new record.
    fn committable(&self, jobs: &Jobs) -> Offset {
        let log = self.log();
        let may_be_lost = !log.is_replica() && log.remote().is_none() && !seeded_bug!("queue_commits_unsynced_acks");
        jobs.first_needed().min(if may_be_lost { log.durable_end() } else { Offset::MAX })
    }

    /// Notes the job IDs and acks that some other fsync has made durable.
    pub(super) fn forget_synced_ids(&self, jobs: &mut Jobs) {
        jobs.progress.note_synced(|| self.table.changelog().log().durable_end());
    }

    /// Returns the commit that registers the queue in this partition, or `None` if its group has an offset there.
    pub(crate) fn first_commit(&self) -> Option<Commit> {
        let jobs = self.jobs.lock();
        let offset = jobs.progress.committed().is_none().then(|| self.committable(&jobs))?;
        Some(Commit { topic: self.topic().id(), partition: self.name().partition, offset })
    }
}

impl Jobs {
    /// Returns the first offset whose record the queue still needs: all earlier jobs are finished or have a durable copy.
    pub(super) fn first_needed(&self) -> Offset {
        let uncopied = self.parking.first_uncopied().filter(|_| !seeded_bug!("queue_commits_past_uncopied_job"));
        self.progress.first_held().into_iter().chain(uncopied).fold(self.state.first_unfinished(), Offset::min)
    }

    /// Returns `prefix` if the queue should now commit it for its consumer group, or `None` if the policy `eagerness` calls for
    /// no commit yet.
    fn due_commit(
        &self,
        prefix: Offset,
        eagerness: CommitPolicy,
        may_commit_idle: impl FnOnce() -> bool,
    ) -> Option<Offset> {
        // Always make the first commit: it creates the group, which retention may have to wait for.
        let Some(committed) = self.progress.committed() else { return Some(prefix) };
        let behind = prefix.saturating_sub(committed);
        let has_ready = self.state.ready_len() + self.parking.schedule.ready_len() > 0;
        let is_idle = self.state.len() == 0 || (self.state.oldest().is_none() && !has_ready);
        let is_worth_it = behind >= COMMIT_EVERY || (behind > 0 && is_idle && may_commit_idle());
        (behind > 0 && (is_worth_it || eagerness == CommitPolicy::Now)).then_some(prefix)
    }
}
