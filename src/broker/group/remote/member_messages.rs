//! What a consumer and a coordinator on another host have to say to each other.

use std::collections::BTreeSet;

use crate::broker::group::offsets::Commit;
use crate::broker::group::state_machine::{MOVED, reason};
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::atomic_batch::Parcel;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};

rpc_messages!(
    /// How somebody comes to a group.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum Arrival {
        First,
        /// After it was evicted: it takes nobody's name then.
        Again,
        /// To have the group for itself, as a queue does.
        Alone,
    }

    /// Something that a member has the coordinator do.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) enum Errand {
        Subscribe(BTreeSet<TopicId>),
        Release(Vec<TopicIdPartition>),
        /// The group has begun there.
        Begin(TopicIdPartition, Offset),
        /// With what is noted beside.
        Commit(Vec<Commit>, String),
        /// With an atomic batch: all of both, or nothing.
        CommitWith(Vec<Commit>, Vec<Parcel>),
    }

    /// What a member says. Nothing is waited for on the way: so whatever is not heard of is said again.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct Call {
        /// The last answer that it has heard.
        pub(crate) heard: u64,
        /// The number of the first errand; the others count on from there.
        pub(crate) first: u64,
        pub(crate) errands: Vec<Errand>,
        /// It has polled since it said so last, or waits for records.
        pub(crate) is_alive: bool,
    }

    /// What it is told.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct Answer {
        /// Higher with each answer.
        pub(crate) number: u64,
        /// The number of the first errand that was not done.
        pub(crate) done: u64,
        pub(crate) generation: u32,
        pub(crate) assigned: Vec<Granted>,
        pub(crate) revoke: Vec<TopicIdPartition>,
        /// What came of commits, by the errands' numbers.
        pub(crate) commits: Vec<(u64, Result<(), Refused>)>,
    }

    /// A partition that is the member's from now on.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) struct Granted {
        pub(crate) place: TopicIdPartition,
        /// Where the group goes on.
        pub(crate) committed: Option<Offset>,
        /// Where it has begun, if it has committed nothing.
        pub(crate) begun: Option<Offset>,
        /// What was noted with the commit.
        pub(crate) metadata: String,
    }

    /// Why a coordinator does not do something.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub(crate) enum Refused {
        /// It is none, or none any more: another may be.
        NotCoordinator,
        Evicted {
            reason: String,
            may_rejoin: bool,
        },
        Revoked {
            topic: String,
            partition: PartitionId,
        },
        InUse,
        Inconsistent {
            reason: String,
        },
        Other(String),
        /// Somebody reads for the group: so many.
        NotEmpty(usize),
    }
);

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        match error {
            Error::NotCoordinator { .. } => Self::NotCoordinator,
            Error::Evicted { reason, may_rejoin, .. } => Self::Evicted { reason: reason.into(), may_rejoin },
            Error::Revoked { partition, .. } => {
                Self::Revoked { topic: partition.topic.to_string(), partition: partition.partition }
            }
            Error::GroupInUse { .. } => Self::InUse,
            Error::InconsistentGroup { reason, .. } => Self::Inconsistent { reason },
            Error::GroupNotEmpty { members, .. } => Self::NotEmpty(members),
            error => Self::Other(error.to_string()),
        }
    }
}

impl Refused {
    /// The same for a consumer of this host.
    pub(crate) fn explain(self, group: &str) -> Error {
        let group = group.to_owned();
        match self {
            Self::NotCoordinator => Error::Evicted { group, reason: MOVED, may_rejoin: true },
            Self::Evicted { reason: words, may_rejoin } => Error::Evicted { group, reason: reason(&words), may_rejoin },
            Self::Revoked { topic, partition } => match TopicName::new(&topic) {
                Ok(topic) => Error::Revoked { group, partition: TopicPartition { topic, partition } },
                Err(error) => error.into(),
            },
            Self::InUse => Error::GroupInUse { group },
            Self::Inconsistent { reason } => Error::InconsistentGroup { group, reason },
            Self::Other(what) => Error::Unsupported { what },
            Self::NotEmpty(members) => Error::GroupNotEmpty { group, members },
        }
    }
}
