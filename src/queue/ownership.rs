//! What the node that has a queue open does because the queue can move: it checks that it is still the owner, hands its running
//! jobs back, and accepts the acks of the previous owner's deliveries.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::partition::replication::Capability;
use crate::broker::state_store::writer_fence::leader_end;
use crate::broker::topic::knowledge::Freshness;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicIdPartition};
use crate::platform::sync::Ordering;
use crate::platform::time::Deadline;
use crate::queue::metrics::QueueMetrics;
use crate::queue::open_queue::{LAST_WRITES_WAIT, OpenQueue};
use crate::queue::partition::commit::CommitPolicy;
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::Shared;

/// What confirming an empty queue does if the leader of a partition on other nodes does not respond.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IfLeaderless {
    /// Waits for a leader, up to the request timeout.
    Wait,
    /// Returns [`Error::Timeout`] after one attempt.
    Fail,
}

impl OpenQueue {
    /// Ends this node's hold on the queue, although handles may remain. The running deliveries do not count, unless the queue
    /// was already lost. Blocks briefly.
    pub(crate) fn give_up(&self) {
        self.give_up_within(LAST_WRITES_WAIT);
    }

    pub(super) fn give_up_within(&self, time: Duration) {
        // Relaxed: the partitions' locks, taken next, publish the flag to whoever finds a job abandoned.
        self.is_given_up.store(true, Ordering::Relaxed);
        for line in self.partitions() {
            line.outcomes().release_taken();
        }
        // The next owner fences every write that is still on its way.
        self.table.changelog().wait_for_writes(Deadline::after(time));
        self.table.changelog().give_up(Error::NotCoordinator { what: self.membership.group().into() });
        self.membership.release();
        self.changed.notify_all();
    }
}

impl Shared {
    /// Returns how current this node's view of the handles' jobs is.
    pub(crate) fn freshness(&self) -> Freshness {
        let knowledge = &self.queue.context.knowledge;
        if !self.queue.table.changelog().is_confirmed(knowledge) && knowledge.freshness([]) == Freshness::Current {
            return Freshness::CatchingUp;
        }
        if knowledge.is_current() {
            return Freshness::Current;
        }
        knowledge.freshness(self.lines().iter().map(|line| line.partition().shard()))
    }

    /// Blocks until this node has the jobs that were sent before the call, in the partitions that have a quorum.
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.follow_topics()?;
        self.queue.catch_up(&self.lines())
    }

    /// Returns the metrics. Before a node reports an empty queue, it blocks to ask for the jobs that others have just sent.
    pub(crate) fn confirmed_metrics(&self, if_leaderless: IfLeaderless) -> Result<QueueMetrics> {
        // `take` reports a partition that cannot be opened.
        let _ = self.follow_topics();
        loop {
            let (lines, mut confirmed) = (self.lines(), Ok(()));
            let metrics = self.queue.gauge().read_with(&mut || confirmed = self.learn_log_ends(&lines, if_leaderless));
            let metrics = confirmed.map(|()| metrics.expect("this handle keeps the queue open"))?;
            // The node may have just learned of a new partition.
            let _ = self.follow_topics();
            if metrics.unfinished() > 0 || Arc::ptr_eq(&lines, &self.lines()) {
                return Ok(metrics);
            }
        }
    }

    /// Blocks until a node knows the topics, and the end offsets of `lines`, also of those that it does not store.
    fn learn_log_ends(&self, lines: &[Arc<QueuePartition>], if_leaderless: IfLeaderless) -> Result<()> {
        let context = &self.queue.context;
        let knowledge = &context.knowledge;
        if !knowledge.is_of_node() {
            return Ok(());
        }
        let shards = || lines.iter().map(|line| line.partition().shard());
        knowledge.catch_up_if_connected(shards().chain([ShardKey::METADATA]))?;
        if knowledge.freshness(shards()).is_cut_off() {
            return Err(knowledge.timeout_error());
        }
        let leaders_answer = context.role().supports(Capability::LeaderAdmissions) == Some(true);
        for partition in lines.iter().map(|line| line.partition()) {
            let Some(proxy) = partition.log().remote() else { continue };
            match leaders_answer.then(|| leader_end(partition)) {
                Some(Some(end)) if end <= partition.log().end() => {}
                Some(None) if if_leaderless == IfLeaderless::Fail => return Err(knowledge.timeout_error()),
                _ => drop(proxy.offset_of(Start::Latest)?),
            }
        }
        Ok(())
    }

    /// Acks a job that an earlier owner or session has delivered, whoever holds it now. Returns `false` if it has died or was
    /// cancelled. Blocks until the ack is durable.
    pub(crate) fn ack_moved(&self, place: TopicIdPartition, offset: Offset) -> Result<bool> {
        self.follow_topics()?;
        let lines = self.lines();
        let Some(line) = lines.iter().find(|line| line.partition().log().partition_key() == place) else {
            return Ok(false);
        };
        line.topic().catch_up_for(place.1, Start::Offset(offset.saturating_add(1)))?;
        if offset >= line.intake().catch_up()? {
            return Ok(false);
        }
        self.queue.drop_duplicates(line);
        if line.single_jobs().ack_moved(offset)? {
            self.queue.counters.acked.add(1);
            self.queue.counters.revocations.add(1);
            self.queue.changed.notify_all();
            line.committer().commit(&self.queue.membership, CommitPolicy::AfterEnoughProgress);
            self.schedule_commit(line);
        }
        self.wait_for(self.queue.table.changelog().end())?;
        Ok(line.single_jobs().may_have_succeeded(offset))
    }
}
