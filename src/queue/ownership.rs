//! What the node that has a queue open does because the queue can move: it checks that it is still the owner, and hands its
//! running jobs back.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::state_store::writer_fence::leader_end;
use crate::broker::topic::knowledge::Freshness;
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::queue_metrics::QueueMetrics;
use crate::common::shard_layout::ShardKey;
use crate::platform::sync::Ordering;
use crate::platform::time::Deadline;
use crate::queue::open_queue::{LAST_WRITES_WAIT, OpenQueue};
use crate::queue::partition::state::QueuePartition;
use crate::queue::shared::Shared;
use crate::ring::stop::StopHandle;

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
    /// was already lost. Their workers are not told to stop, because they may get their jobs from the next owner. Blocks briefly.
    pub(crate) fn give_up(&self) {
        self.give_up_within(LAST_WRITES_WAIT, drop);
    }

    /// Does [`give_up`](Self::give_up), and passes the signal of each running delivery to `tell`.
    pub(super) fn give_up_within(&self, time: Duration, tell: fn(StopHandle)) {
        // Relaxed: the partitions' locks, taken next, publish the flag to whoever finds a job abandoned.
        self.is_given_up.store(true, Ordering::Relaxed);
        for partition in self.partitions() {
            partition.release_taken().into_iter().for_each(tell);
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
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn freshness(&self) -> Freshness {
        let knowledge = &self.queue.context.knowledge;
        if !self.queue.table.changelog().is_confirmed(knowledge) && knowledge.freshness([]) == Freshness::Current {
            return Freshness::CatchingUp;
        }
        if knowledge.is_current() {
            return Freshness::Current;
        }
        knowledge.freshness(self.partitions().iter().map(|partition| partition.source().shard()))
    }

    /// Blocks until this node has the jobs that were sent before the call.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn catch_up(&self) -> Result<()> {
        self.follow_topics()?;
        self.queue.catch_up(&self.partitions())
    }

    /// Returns the metrics. Before a node reports an empty queue, it blocks to ask for the jobs that others have just sent.
    pub(crate) fn confirmed_metrics(&self, if_leaderless: IfLeaderless) -> Result<QueueMetrics> {
        // `take` reports a partition that cannot be opened.
        let _ = self.follow_topics();
        loop {
            let partitions = self.partitions();
            // The figures would be stale if the broker has closed, or if all topics are deleted.
            partitions.iter().map(|partition| partition.topic().check_open()).reduce(Result::or).transpose()?;
            let mut confirmed = Ok(());
            let metrics =
                self.queue.gauge().read_with(&mut || confirmed = self.learn_log_ends(&partitions, if_leaderless));
            let metrics = confirmed.map(|()| metrics.expect("this handle keeps the queue open"))?;
            // The node may have just learned of a new partition.
            let _ = self.follow_topics();
            if metrics.unfinished() > 0 || Arc::ptr_eq(&partitions, &self.partitions()) {
                return Ok(metrics);
            }
        }
    }

    /// Blocks until a node knows the topics, and the end offsets of `partitions`, also of those that it does not store.
    fn learn_log_ends(&self, partitions: &[Arc<QueuePartition>], if_leaderless: IfLeaderless) -> Result<()> {
        let context = &self.queue.context;
        let knowledge = &context.knowledge;
        if !knowledge.is_of_node() {
            return Ok(());
        }
        let shards = || partitions.iter().map(|queue_partition| queue_partition.source().shard());
        knowledge.catch_up_if_connected(shards().chain([ShardKey::METADATA]))?;
        // A node that is cut off has not asked.
        if knowledge.freshness(shards()).is_cut_off() {
            return Err(knowledge.timeout_error());
        }
        for partition in partitions.iter().map(|queue_partition| queue_partition.source()) {
            let Some(proxy) = partition.log().remote() else { continue };
            match leader_end(partition) {
                Some(end) if end <= partition.log().end() => {}
                None if if_leaderless == IfLeaderless::Fail => return Err(knowledge.timeout_error()),
                _ => drop(proxy.offset_of(Start::Latest)?),
            }
        }
        Ok(())
    }
}
