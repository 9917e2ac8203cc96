//! How current a node's copy of the cluster's data is, so that "not yet" is never reported as "no".
//!
//! A node answers from its own replicas. Whatever it finds there was committed, but what it lacks may only be on its way. On any
//! broker that is not a node, everything here is current and nothing waits.

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::platform::runtime_thread;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The interval at which a waiting call looks at the [`Freshness`] again.
pub(crate) const FRESHNESS_CHECK: Duration = Duration::from_millis(10);

/// The same for a call that is woken by the node. It only matters if the node's tasks have stopped.
const STOP_CHECK: Duration = Duration::from_millis(100);

/// What a node knows about its replica of a shard. Several shards together have the highest value among them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Freshness {
    /// The replica has caught up with its quorum, and has been in contact with it ever since.
    Current,
    /// The replica has been current, but its node is now cut off, full or stopped. Waiting is unlikely to help.
    Stale,
    /// The node has found no quorum since its start, so the replica can be of any age.
    Unknown,
    /// The replica is catching up, or its shard is electing a leader.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    CatchingUp,
}

impl Freshness {
    /// Returns whether the node has stopped expecting a quorum.
    pub(crate) fn is_cut_off(self) -> bool {
        matches!(self, Self::Stale | Self::Unknown)
    }
}

/// What catching up does with a shard that [is cut off](Freshness::is_cut_off).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IfCutOff {
    Wait,
    Fail,
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    Skip,
}

/// The node behind a broker's [`Knowledge`].
pub(crate) trait KnowledgeSource: Send + Sync + fmt::Debug {
    /// Returns the freshness of one shard, or of all together.
    fn freshness(&self, shard: Option<ShardKey>) -> Freshness;

    /// Returns the Raft indexes from what a replica has applied to this node's last acknowledged write, unless there are none.
    /// Without `shard`, it returns those of any replica.
    fn unapplied_writes(&self, shard: Option<ShardKey>) -> Option<Range<u64>>;

    /// Blocks until the replica of `shard` has applied the Raft index `index`, or until `deadline`.
    fn wait_applied(&self, shard: ShardKey, index: u64, deadline: Deadline);

    /// See [`Knowledge::lease`].
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn lease(&self) -> Option<u64>;

    /// See [`Knowledge::catch_up`].
    fn catch_up(&self, shards: Vec<ShardKey>, if_cut_off: IfCutOff) -> Result<()>;

    /// Returns the reason why the node has stopped, or else a timeout.
    fn timeout_error(&self) -> Error;

    fn request_timeout(&self) -> Duration;
}

/// A broker's access to the freshness of its data. A simulated node has no source, because its calls cannot block.
#[derive(Debug)]
pub(crate) struct Knowledge {
    source: OnceLock<Arc<dyn KnowledgeSource>>,
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    forwarded_writes: Mutex<u64>,
    /// Notified when a shard's freshness may have changed.
    changed: Notify,
}

impl Default for Knowledge {
    fn default() -> Self {
        Self { source: OnceLock::new(), forwarded_writes: Mutex::new(0), changed: Notify::new() }
    }
}

impl Knowledge {
    #[cfg(feature = "network")]
    pub(crate) fn set_source(&self, source: Arc<dyn KnowledgeSource>) {
        assert!(self.source.set(source).is_ok(), "the source of knowledge was set twice");
    }

    /// Wakes the calls that [wait for](Self::wait_for) a shard.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn note_change(&self) {
        self.changed.notify_all();
    }

    pub(crate) fn is_of_node(&self) -> bool {
        self.source.get().is_some()
    }

    /// Returns the source, unless this thread runs tasks on which a wait would depend.
    fn source_to_wait_for(&self) -> Option<&dyn KnowledgeSource> {
        self.source.get().filter(|_| !runtime_thread::is_marked()).map(|source| &**source)
    }

    /// Returns whether all of this node's replicas are current.
    pub(crate) fn is_current(&self) -> bool {
        self.source.get().is_none_or(|source| source.freshness(None) == Freshness::Current)
    }

    /// Returns the freshness of `shards` and of the metadata shard together.
    pub(crate) fn freshness(&self, shards: impl IntoIterator<Item = ShardKey>) -> Freshness {
        let Some(source) = self.source.get() else { return Freshness::Current };
        let of = |shard| source.freshness(Some(shard));
        shards.into_iter().map(of).fold(of(ShardKey::METADATA), Freshness::max)
    }

    /// Returns a number if the metadata shard's quorum has confirmed this node so recently that no election can have taken place
    /// without it. The number changes after each lapse, during which other nodes may have taken over from this one.
    #[cfg(feature = "queues")]
    pub(crate) fn lease(&self) -> Option<u64> {
        self.source.get().map_or(Some(0), |source| source.lease())
    }

    /// Returns the time at which a call that starts to wait now gives up.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.request_timeout())
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.source.get().map_or(Duration::ZERO, |source| source.request_timeout())
    }

    /// Returns the error of a call whose [`deadline`](Self::deadline) has passed.
    pub(crate) fn timeout_error(&self) -> Error {
        self.source.get().map_or_else(|| catch_up_timeout(Duration::ZERO), |source| source.timeout_error())
    }

    /// Fails at once if a request to the cluster would wait in vain.
    #[cfg(feature = "client")]
    pub(crate) fn check_connected(&self) -> Result<()> {
        if self.lease().is_none() && self.freshness([]).is_cut_off() { Err(self.timeout_error()) } else { Ok(()) }
    }

    /// Blocks until the freshness of `shard` is no worse than `accepted`.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn wait_for(&self, shard: ShardKey, accepted: Freshness) -> Result<()> {
        let mut deadline = None;
        while self.source_to_wait_for().is_some() && self.freshness([shard]) > accepted {
            let deadline = *deadline.get_or_insert_with(|| self.deadline());
            deadline.left().ok_or_else(|| self.timeout_error())?;
            let is_accepted = || (self.freshness([shard]) <= accepted).then_some(());
            self.changed.wait_without_spinning(deadline.earlier(Deadline::after(STOP_CHECK)), is_accepted);
        }
        Ok(())
    }

    /// Blocks until the current replicas of `shards` have the records that were acknowledged to this node before the call.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn see_own_writes(&self, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
        let Some(source) = self.source_to_wait_for().filter(|source| source.unapplied_writes(None).is_some()) else {
            return Ok(());
        };
        let target = |shard| Some((shard, source.unapplied_writes(Some(shard))?.end));
        let deadline = self.deadline();
        for (shard, target) in Vec::from_iter(shards.into_iter().filter_map(target)) {
            while source.unapplied_writes(Some(shard)).is_some_and(|indexes| indexes.start < target)
                && !self.freshness([shard]).is_cut_off()
            {
                deadline.left().ok_or_else(|| self.timeout_error())?;
                source.wait_applied(shard, target, deadline.earlier(Deadline::after(STOP_CHECK)));
            }
        }
        Ok(())
    }

    /// Blocks until this node's replicas of `shards` have all that was committed before the call. That takes a round trip to
    /// each quorum and no fsync. Call it before saying that something does not exist.
    ///
    /// # Errors
    /// [`Error::Timeout`], or the reason why the node has stopped.
    pub(crate) fn catch_up(&self, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
        self.source_to_wait_for().map_or(Ok(()), |source| source.catch_up(shards.into_iter().collect(), IfCutOff::Wait))
    }

    /// Does [`catch_up`](Self::catch_up), but fails at once if a shard turns out to have no quorum.
    pub(crate) fn catch_up_if_connected(&self, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
        self.source_to_wait_for().map_or(Ok(()), |source| source.catch_up(shards.into_iter().collect(), IfCutOff::Fail))
    }

    /// Does [`catch_up`](Self::catch_up) for the shards that have a quorum. Success is no proof that something does not exist.
    #[cfg(feature = "client")]
    pub(crate) fn catch_up_where_possible(&self, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
        self.source_to_wait_for().map_or(Ok(()), |source| source.catch_up(shards.into_iter().collect(), IfCutOff::Skip))
    }

    /// Blocks until this node has what another one has just written to `shards` on its behalf, as it would after its own write.
    #[cfg(feature = "client")]
    pub(crate) fn see_forwarded_write(&self, shards: impl IntoIterator<Item = ShardKey>) {
        *self.forwarded_writes.lock() += 1;
        // The write has succeeded in any case.
        let _ = self.catch_up_where_possible(shards);
    }

    /// Counts the calls of [`see_forwarded_write`](Self::see_forwarded_write).
    #[cfg(feature = "network")]
    pub(crate) fn forwarded_writes(&self) -> u64 {
        *self.forwarded_writes.lock()
    }
}

pub(crate) fn catch_up_timeout(after: Duration) -> Error {
    let way_out = "try again, and check that a majority of the cluster's nodes is running and reachable";
    Error::Timeout { what: "waiting for this node to catch up with its cluster", after, way_out }
}
