//! A consumer's group membership, with one interface for a local and a remote coordinator.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::group::active::{self, Membership};
use crate::broker::group::member::MemberId;
use crate::broker::group::offsets::Commit;
use crate::broker::group::remote::client::{self, Away};
use crate::broker::group::state_machine::Heartbeat;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::config::Acks;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicId};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// A consumer's membership in a group. Dropping it leaves the group.
#[derive(Debug)]
pub(crate) enum Part {
    /// The broker is standalone and coordinates the group itself.
    Here(Arc<Membership>),
    /// A cluster node, possibly this one, coordinates the group.
    Away(Away),
}

impl Part {
    /// Returns the group's name.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::Here(member) => member.group(),
            Self::Away(away) => away.group(),
        }
    }

    /// Returns the member ID.
    pub(crate) fn id(&self) -> MemberId {
        match self {
            Self::Here(member) => member.id(),
            Self::Away(away) => away.id(),
        }
    }

    /// Returns the notifier that fires when the group changes.
    pub(crate) fn news(&self) -> &Notify {
        match self {
            Self::Here(member) => member.news(),
            Self::Away(away) => away.news(),
        }
    }

    /// Returns a counter that increases whenever the group changes.
    pub(crate) fn version(&self) -> u64 {
        match self {
            Self::Here(member) => member.version(),
            Self::Away(away) => away.version(),
        }
    }

    /// Records a heartbeat and returns the assignment changes since the last one. Never blocks on another node.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        match self {
            Self::Here(member) => member.sync(),
            Self::Away(away) => away.sync(),
        }
    }

    /// Replaces the member's subscription.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn subscribe(&self, topics: BTreeSet<TopicId>) -> Result<()> {
        match self {
            Self::Here(member) => member.subscribe(topics),
            Self::Away(away) => away.subscribe(topics),
        }
    }

    /// Releases revoked partitions, so that other members can be assigned them.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        match self {
            Self::Here(member) => member.release(partitions),
            Self::Away(away) => away.release(partitions),
        }
    }

    /// Returns the group's committed offset in a partition, if there is one.
    pub(crate) fn committed(&self, place: TopicIdPartition) -> Option<Offset> {
        match self {
            Self::Here(member) => member.committed(place),
            Self::Away(away) => away.committed(place),
        }
    }

    /// Returns the offset at which to start consuming a partition. This is the committed offset, or else the start
    /// offset that the active group recorded earlier. If neither exists, calls `start` and records its result.
    ///
    /// # Errors
    /// The error of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        match self {
            Self::Here(member) => member.begin(place, start),
            Self::Away(away) => away.begin(place, start),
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
            Self::Here(member) => member,
            Self::Away(away) => return away.commit(commits, "")?.wait(),
        };
        let (end, refusal) = member.commit(commits)?;
        let offsets = member.offsets();
        if acks != Acks::Appended {
            offsets.keep_short();
            offsets.journal().sync_to(end)?;
        } else {
            offsets.keep_short_soon();
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Async variant of [`commit`](Self::commit).
    pub(crate) async fn commit_async(&self, commits: &[Commit], acks: Acks) -> Result<()> {
        let member = match self {
            Self::Here(member) => member,
            Self::Away(away) => return away.commit(commits, "")?.until().await,
        };
        let (end, refusal) = member.commit(commits)?;
        member.offsets().keep_short_soon();
        if acks != Acks::Appended {
            member.offsets().journal().until_synced(end).await?;
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Marks the member as waiting for records until the guard is dropped. A waiting member does not hit its poll
    /// timeout.
    pub(crate) fn wait(&self) -> Waits {
        match self {
            Self::Here(member) => Waits::Here { _guard: member.wait() },
            Self::Away(away) => Waits::Away { _guard: away.wait() },
        }
    }

    /// Returns the time at which this member must wake up to check the group's timeouts. A remote member never has to.
    pub(crate) fn deadline(&self) -> Deadline {
        match self {
            Self::Here(member) => member.deadline(),
            Self::Away(_) => Deadline::never(),
        }
    }

    /// Schedules the timer thread to check the group's timeouts, on behalf of a member that waits asynchronously.
    pub(crate) fn set_timer(&self) {
        if let Self::Here(member) = self {
            member.set_timer();
        }
    }
}

/// Guard that keeps a member alive while it waits for records.
#[derive(Debug)]
pub(crate) enum Waits {
    Here { _guard: active::Waits },
    Away { _guard: client::Waits },
}
