//! What somebody who looks after groups asks of whoever coordinates them, on this host or on another.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::broker::group::offsets::Commit;
use crate::broker::group::state_machine::{GroupDescription, GroupState};
use crate::broker::group::topic_metadata::TopicIdPartition;

rpc_messages!(
    /// A question, or something to be done. To do it twice does no harm.
    #[derive(Clone, Debug)]
    pub(crate) enum Inquiry {
        /// Which groups are there?
        List,
        /// Who reads for this one?
        Describe(String),
        /// What it has committed for these partitions, or for all, is forgotten.
        Forget { group: String, places: Option<Vec<TopicIdPartition>> },
        /// It is set to another place, with a note.
        Set { group: String, commits: Vec<Commit>, metadata: String },
    }

    /// What is answered.
    #[derive(Clone, Debug)]
    pub(crate) enum Findings {
        /// By name, with how many read for it.
        Listed(BTreeMap<String, (GroupState, usize)>),
        Described {
            live: Option<GroupDescription>,
            /// The uptime of whoever answers.
            now: Duration,
            /// Somebody reads for it alone.
            is_taken: bool,
        },
        /// So many offsets.
        Forgotten(usize),
        Set,
    }
);

impl Inquiry {
    /// The group that it is about; empty for all.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::List => "",
            Self::Describe(group) | Self::Forget { group, .. } | Self::Set { group, .. } => group,
        }
    }
}
