//! Exclusive use of a group by one reader, without partition assignment. Work queues and pipelines use it.

use std::sync::Arc;
#[cfg(feature = "listener")]
use std::sync::Weak;

use crate::broker::group::GroupCoordinator;
use crate::broker::group::member::JoinSpec;
use crate::broker::group::offsets::{Commit, OffsetAndMetadata, Offsets};
use crate::broker::group::remote::client::RemoteMember;
use crate::broker::group::remote::member_messages::JoinKind;
use crate::common::error::Result;
use crate::common::types::{Offset, TopicIdPartition};

/// Exclusive use of a group. No consumer can join the group until this is dropped.
#[derive(Debug)]
pub(crate) enum ExclusiveGroup {
    /// The broker is standalone and coordinates the group itself.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    Local(GroupReservation),
    /// A cluster node coordinates the group, and the reservation is held through a session with that node.
    Remote(RemoteMember),
}

/// A partition with its committed offset and the commit's metadata.
#[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
pub(crate) type CommittedPosition = (TopicIdPartition, Offset, String);

impl ExclusiveGroup {
    /// Returns the group's name.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::Local(reserved) => &reserved.group,
            Self::Remote(away) => away.group(),
        }
    }

    /// Checks that the group is still reserved, as far as this node knows.
    ///
    /// # Errors
    /// [`Error::Evicted`](crate::Error::Evicted) if the coordinator has ended the reservation.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn check(&self) -> Result<()> {
        match self {
            Self::Local(_) => Ok(()),
            Self::Remote(away) => away.sync().map(drop),
        }
    }

    /// Ends the reservation in a cluster before this value is dropped. Does not wait for the coordinator.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn release(&self) {
        if let Self::Remote(away) = self {
            away.leave();
        }
    }

    /// Returns the committed offsets of all groups, unless another node may coordinate them.
    #[cfg(feature = "queues")]
    pub(crate) fn local_offsets(&self) -> Option<&Offsets> {
        if let Self::Local(reserved) = self { Some(reserved.offsets()) } else { None }
    }

    /// Returns all committed offsets of the group. In a cluster they come from a local cache, which was filled when the
    /// group was reserved.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn committed(&self) -> Vec<CommittedPosition> {
        match self {
            Self::Local(reserved) => reserved.committed(),
            Self::Remote(away) => {
                let granted = away.all_committed().into_iter();
                granted.filter_map(|granted| Some((granted.place, granted.committed?, granted.metadata))).collect()
            }
        }
    }

    /// Commits offsets without waiting for an fsync or for the coordinator's response.
    ///
    /// # Errors
    /// An append error. No offset is committed in that case.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn commit(&self, commits: &[Commit], metadata: &'static str) -> Result<()> {
        match self {
            Self::Local(reserved) => reserved.commit(commits, metadata).map(drop),
            Self::Remote(away) => away.commit(commits, metadata).map(drop),
        }
    }

    /// Commits offsets and blocks until they are fsynced, or in a cluster until a quorum has them.
    ///
    /// # Errors
    /// An append, fsync or replication error.
    #[cfg(any(feature = "queues", feature = "pipelines"))]
    pub(crate) fn commit_durably(&self, commits: &[Commit], metadata: &'static str) -> Result<()> {
        match self {
            Self::Local(reserved) => reserved.offsets.changelog().sync_to(reserved.commit(commits, metadata)?),
            Self::Remote(away) => away.commit(commits, metadata)?.wait(),
        }
    }
}

impl GroupCoordinator {
    /// Reserves `group` like [`take`](Self::take), but accepts any name, as Kafka does for a share group.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub(crate) fn take_any_name(self: &Arc<Self>, group: &str) -> Result<ExclusiveGroup> {
        let Some(transport) = self.transport.get() else { return self.reserve(group).map(ExclusiveGroup::Local) };
        let away = self.join_remote(transport, group, JoinSpec::exclusive(), JoinKind::Exclusive)?;
        away.wait_joined()?;
        Ok(ExclusiveGroup::Remote(away))
    }

    /// Asks the nodes to close the queue `group` if they keep it open only for share consumers. Returns whether its
    /// reservation is about to end, which is never the case on a standalone broker.
    #[cfg(feature = "listener")]
    pub(crate) fn request_handover(&self, group: &str) -> bool {
        self.transport.get().and_then(Weak::upgrade).is_some_and(|transport| transport.request_handover(group))
    }
}

/// The coordinator's reservation of a group for exclusive use. Dropping it frees the group.
#[derive(Debug)]
#[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
pub(crate) struct GroupReservation {
    groups: Arc<GroupCoordinator>,
    offsets: Arc<Offsets>,
    group: String,
    term: u64,
}

impl GroupReservation {
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn new(groups: Arc<GroupCoordinator>, offsets: Arc<Offsets>, group: String, term: u64) -> Self {
        Self { groups, offsets, group, term }
    }

    /// Returns whether the group is still reserved for exclusive use. A reservation ends when the Raft term of the
    /// coordinator that granted it ends.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn is_valid(&self) -> bool {
        self.groups.is_reserved(&self.group, self.term)
    }

    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn offsets(&self) -> &Offsets {
        &self.offsets
    }

    /// Returns all committed offsets of the group.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn committed(&self) -> Vec<CommittedPosition> {
        let committed = self.offsets.of_group(&self.group).into_iter();
        committed.map(|(topic, at, committed)| ((topic, at), committed.offset, committed.metadata)).collect()
    }

    /// Appends offset commits to the offsets topic without an fsync. Returns the offset in that topic that must be
    /// durable before the commits are acknowledged.
    ///
    /// # Errors
    /// An append error. No offset is committed in that case.
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn commit(&self, commits: &[Commit], metadata: &str) -> Result<Offset> {
        let notes: Vec<OffsetAndMetadata<'_>> =
            commits.iter().map(|commit| OffsetAndMetadata { metadata, ..OffsetAndMetadata::from(*commit) }).collect();
        let noted = self.offsets.commit_with_metadata(&self.group, &notes);
        self.offsets.schedule_rewrite_if_due();
        noted
    }
}

impl Drop for GroupReservation {
    fn drop(&mut self) {
        self.groups.release_reservation(&self.group, self.term);
    }
}
