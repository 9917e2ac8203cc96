//! A consumer's part in its group, whoever coordinates that.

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

/// Left when it is dropped.
#[derive(Debug)]
pub(crate) enum Part {
    /// This broker is alone, and coordinates.
    Here(Arc<Membership>),
    /// One node of a cluster does, this one or another.
    Away(Away),
}

impl Part {
    /// The group's name.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::Here(member) => member.group(),
            Self::Away(away) => away.group(),
        }
    }

    /// How it is called in the group.
    pub(crate) fn id(&self) -> MemberId {
        match self {
            Self::Here(member) => member.id(),
            Self::Away(away) => away.id(),
        }
    }

    /// The group's news, for whoever waits.
    pub(crate) fn news(&self) -> &Notify {
        match self {
            Self::Here(member) => member.news(),
            Self::Away(away) => away.news(),
        }
    }

    /// Rises with the group's news.
    pub(crate) fn version(&self) -> u64 {
        match self {
            Self::Here(member) => member.version(),
            Self::Away(away) => away.version(),
        }
    }

    /// A sign of life; says what there is to do. It never waits for another host.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn sync(&self) -> Result<Heartbeat> {
        match self {
            Self::Here(member) => member.sync(),
            Self::Away(away) => away.sync(),
        }
    }

    /// Wants other topics.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted).
    pub(crate) fn subscribe(&self, topics: BTreeSet<TopicId>) -> Result<()> {
        match self {
            Self::Here(member) => member.subscribe(topics),
            Self::Away(away) => away.subscribe(topics),
        }
    }

    /// Gives partitions up: another may have them now.
    pub(crate) fn release(&self, partitions: &[TopicIdPartition]) {
        match self {
            Self::Here(member) => member.release(partitions),
            Self::Away(away) => away.release(partitions),
        }
    }

    /// Where the group goes on in a partition, if it has committed there.
    pub(crate) fn committed(&self, place: TopicIdPartition) -> Option<Offset> {
        match self {
            Self::Here(member) => member.committed(place),
            Self::Away(away) => away.committed(place),
        }
    }

    /// Where the group goes on: at what it has committed; else where it began while it is alive; else at `start`, and
    /// that is where it has begun.
    ///
    /// # Errors
    /// Those of `start`.
    pub(crate) fn begin(&self, place: TopicIdPartition, start: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        match self {
            Self::Here(member) => member.begin(place, start),
            Self::Away(away) => away.begin(place, start),
        }
    }

    /// Notes how far the group has come, in those partitions that are this member's, and waits until that is as safe as
    /// was asked for; in a cluster until most nodes have it.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::common::error::Error::Evicted), or why it could not be noted: nothing was, as far as is known.
    /// [`Error::Revoked`](crate::common::error::Error::Revoked) for a partition that is not the member's; the others are noted.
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

    /// As [`commit`](Self::commit), for tasks.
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

    /// Waits from now on, until the guard is dropped: it counts as alive meanwhile.
    pub(crate) fn wait(&self) -> Waits {
        match self {
            Self::Here(member) => Waits::Here { _guard: member.wait() },
            Self::Away(away) => Waits::Away { _guard: away.wait() },
        }
    }

    /// When the group is to be looked after next by this member, if by any.
    pub(crate) fn deadline(&self) -> Deadline {
        match self {
            Self::Here(member) => member.deadline(),
            Self::Away(_) => Deadline::never(),
        }
    }

    /// Has somebody look after the group, for a member that waits as a task.
    pub(crate) fn set_timer(&self) {
        if let Self::Here(member) = self {
            member.set_timer();
        }
    }
}

/// A member that waits for records.
#[derive(Debug)]
pub(crate) enum Waits {
    Here { _guard: active::Waits },
    Away { _guard: client::Waits },
}
