//! A consumer's group membership, with one interface for a local and a remote coordinator.

use std::sync::Arc;

use crate::broker::group::active::{self, LocalMember};
use crate::broker::group::member::MemberId;
use crate::broker::group::offsets::Commit;
use crate::broker::group::remote::client::{self, RemoteMember};
use crate::broker::group::state_machine::Heartbeat;
use crate::common::config::Acks;
use crate::common::error::Result;
use crate::common::sorted::SortedSet;
use crate::common::types::{Offset, TopicId, TopicIdPartition};
use crate::log::epoch_history::EpochHistory;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// A consumer's membership in a group. Dropping it leaves the group.
#[derive(Debug)]
pub(crate) enum Membership {
    /// The broker is standalone and coordinates the group itself.
    Local(Arc<LocalMember>),
    /// A cluster node, possibly this one, coordinates the group.
    Remote(RemoteMember),
}

impl Membership {
    /// Returns the group's name.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::Local(member) => member.group(),
            Self::Remote(away) => away.group(),
        }
    }

    /// Returns the member ID.
    pub(crate) fn id(&self) -> MemberId {
        match self {
            Self::Local(member) => member.id(),
            Self::Remote(away) => away.id(),
        }
    }

    /// Returns the notifier that fires when the group changes.
    pub(crate) fn changed(&self) -> &Notify {
        match self {
            Self::Local(member) => member.changed(),
            Self::Remote(away) => away.changed(),
        }
    }

    /// Returns a counter that increases whenever the group changes.
    pub(crate) fn version(&self) -> u64 {
        match self {
            Self::Local(member) => member.version(),
            Self::Remote(away) => away.version(),
        }
    }

    /// Returns the time until which the consumer should wait for its first assignment, or `None` if it is not joining.
    pub(crate) fn join_deadline(&self) -> Option<Deadline> {
        match self {
            Self::Local(_) => None,
            Self::Remote(away) => away.join_deadline(),
        }
    }

    /// Records a heartbeat and returns the assignment changes since the last one. Never blocks on another node.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        match self {
            Self::Local(member) => member.sync(),
            Self::Remote(away) => away.sync(),
        }
    }

    /// Replaces the member's subscription.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn subscribe(&self, topics: SortedSet<TopicId>) -> Result<()> {
        match self {
            Self::Local(member) => member.subscribe(topics),
            Self::Remote(away) => away.subscribe(topics),
        }
    }

    /// Releases revoked partitions, so that other members can be assigned them.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        match self {
            Self::Local(member) => member.release(partitions),
            Self::Remote(away) => away.release(partitions),
        }
    }

    /// Returns the group's committed offset in a partition, if there is one.
    pub(crate) fn committed(&self, place: TopicIdPartition) -> Option<Offset> {
        match self {
            Self::Local(member) => member.committed(place),
            Self::Remote(away) => away.committed(place),
        }
    }

    /// Returns the history from which the commits of a partition take their leader epoch, if they have one.
    pub(crate) fn epochs(&self, place: TopicIdPartition) -> Option<Arc<EpochHistory>> {
        if let Self::Remote(away) = self { away.epochs(place) } else { None }
    }

    /// Returns the offset at which to start consuming a partition. This is the committed offset, or else the offset at
    /// which an earlier owner in this group started. If neither exists, calls `start` and records its result.
    ///
    /// # Errors
    /// The error of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        match self {
            Self::Local(member) => member.begin(place, start),
            Self::Remote(away) => away.begin(place, start),
        }
    }

    /// Commits offsets for the partitions that this member owns, and blocks until the commit is as durable as `acks`
    /// requires. In a cluster it always waits for a quorum.
    ///
    /// # Errors
    /// - [`Error::Evicted`](crate::common::error::Error::Evicted) or a write error. No offset is known to be committed.
    /// - [`Error::Revoked`](crate::common::error::Error::Revoked) for a partition that the member does not own. The
    ///   other offsets are committed.
    pub(crate) fn commit(&self, commits: &[Commit], acks: Acks) -> Result<()> {
        let member = match self {
            Self::Local(member) => member,
            Self::Remote(away) => return away.commit(commits, "")?.wait(),
        };
        let (end, rejection) = member.commit(commits)?;
        let offsets = member.offsets();
        if acks != Acks::Appended {
            offsets.rewrite_if_due();
            offsets.changelog().sync_to(end)?;
        } else {
            offsets.schedule_rewrite_if_due();
        }
        rejection.map_or(Ok(()), Err)
    }

    /// Commits offsets for the partitions that this member owns. Async variant of [`commit`](Self::commit).
    pub(crate) async fn commit_async(&self, commits: &[Commit], acks: Acks) -> Result<()> {
        let member = match self {
            Self::Local(member) => member,
            Self::Remote(away) => return away.commit(commits, "")?.until().await,
        };
        let (end, rejection) = member.commit(commits)?;
        member.offsets().schedule_rewrite_if_due();
        if acks != Acks::Appended {
            member.offsets().changelog().until_synced(end).await?;
        }
        rejection.map_or(Ok(()), Err)
    }

    /// Marks the member as waiting for records until the guard is dropped. A waiting member does not hit its poll
    /// timeout.
    pub(crate) fn wait(&self) -> WaitGuard {
        match self {
            Self::Local(member) => WaitGuard::Here { _guard: member.wait() },
            Self::Remote(away) => WaitGuard::Away { _guard: away.wait() },
        }
    }

    /// Returns the time at which this member must wake up to evict timed-out members of its group. In a cluster the
    /// coordinator does that, so the deadline is never.
    pub(crate) fn deadline(&self) -> Deadline {
        match self {
            Self::Local(member) => member.deadline(),
            Self::Remote(_) => Deadline::never(),
        }
    }

    /// Schedules the timer thread to check the group's timeouts, on behalf of a member that waits asynchronously.
    pub(crate) fn set_timer(&self) {
        if let Self::Local(member) = self {
            member.set_timer();
        }
    }
}

/// Guard that prevents a member from being evicted for not polling while the member waits for records.
#[derive(Debug)]
pub(crate) enum WaitGuard {
    Here { _guard: active::WaitGuard },
    Away { _guard: client::WaitGuard },
}
