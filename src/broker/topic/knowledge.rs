//! How current a node's copy of the cluster's data is, so that "not yet" is never reported as "no".
//!
//! A node answers from its own replicas. Whatever it finds there was committed, but what it lacks may only be on its way. On any
//! broker that is not a node, everything here is current and nothing waits.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::platform::runtime_thread;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// The interval at which a waiting call looks at the [`Freshness`] again.
pub(crate) const FRESHNESS_CHECK: Duration = Duration::from_millis(10);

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
    CatchingUp,
}

/// The node behind a broker's [`Knowledge`].
pub(crate) trait KnowledgeSource: Send + Sync + fmt::Debug {
    /// Returns the freshness of one shard, or of all together.
    fn freshness(&self, shard: Option<ShardKey>) -> Freshness;

    /// See [`Knowledge::lease`].
    fn lease(&self) -> Option<u64>;

    /// See [`Knowledge::catch_up`].
    fn catch_up(&self, shards: Vec<ShardKey>) -> Result<()>;

    fn request_timeout(&self) -> Duration;
}

/// A broker's access to the freshness of its data. A simulated node has no source, because its calls cannot block.
#[derive(Debug, Default)]
pub(crate) struct Knowledge(OnceLock<Arc<dyn KnowledgeSource>>);

impl Knowledge {
    pub(crate) fn set_source(&self, source: Arc<dyn KnowledgeSource>) {
        assert!(self.0.set(source).is_ok(), "the source of knowledge was set twice");
    }

    pub(crate) fn is_of_node(&self) -> bool {
        self.0.get().is_some()
    }

    /// Returns the source, unless this thread runs tasks on which a wait would depend.
    fn source_to_wait_for(&self) -> Option<&dyn KnowledgeSource> {
        self.0.get().filter(|_| !runtime_thread::is_marked()).map(|source| &**source)
    }

    /// Returns whether all of this node's replicas are current.
    pub(crate) fn is_current(&self) -> bool {
        self.0.get().is_none_or(|source| source.freshness(None) == Freshness::Current)
    }

    /// Returns the freshness of `shards` and of the metadata shard together.
    pub(crate) fn freshness(&self, shards: impl IntoIterator<Item = ShardKey>) -> Freshness {
        let Some(source) = self.0.get() else { return Freshness::Current };
        let of = |shard| source.freshness(Some(shard));
        shards.into_iter().map(of).fold(of(ShardKey::METADATA), Freshness::max)
    }

    /// Returns a number if the metadata shard's quorum has confirmed this node so recently that no election can have taken place
    /// without it. The number changes after each lapse, during which other nodes may have taken over from this one.
    pub(crate) fn lease(&self) -> Option<u64> {
        self.0.get().map_or(Some(0), |source| source.lease())
    }

    /// Returns the time at which a call that starts to wait now gives up.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.request_timeout())
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.0.get().map_or(Duration::ZERO, |source| source.request_timeout())
    }

    /// Returns the error of a call whose [`deadline`](Self::deadline) has passed.
    pub(crate) fn timeout_error(&self) -> Error {
        catch_up_timeout(self.request_timeout())
    }

    /// Blocks until the freshness of `shard` is no worse than `accepted`.
    ///
    /// # Errors
    /// [`Error::Timeout`].
    pub(crate) fn wait_for(&self, shard: ShardKey, accepted: Freshness) -> Result<()> {
        let mut deadline = None;
        while self.source_to_wait_for().is_some() && self.freshness([shard]) > accepted {
            deadline.get_or_insert_with(|| self.deadline()).left().ok_or_else(|| self.timeout_error())?;
            Notify::new().wait_without_spinning(Deadline::after(FRESHNESS_CHECK), || None::<()>);
        }
        Ok(())
    }

    /// Blocks until this node's replicas of `shards` have all that was committed before the call. That takes a round trip to
    /// each quorum and no fsync. Call it before saying that something does not exist.
    ///
    /// # Errors
    /// [`Error::Timeout`], or the reason why the node has stopped.
    pub(crate) fn catch_up(&self, shards: impl IntoIterator<Item = ShardKey>) -> Result<()> {
        self.source_to_wait_for().map_or(Ok(()), |source| source.catch_up(shards.into_iter().collect()))
    }
}

pub(crate) fn catch_up_timeout(after: Duration) -> Error {
    let way_out = "try again, and check that a majority of the cluster's nodes is running and reachable";
    Error::Timeout { what: "waiting for this node to catch up with its cluster", after, way_out }
}
