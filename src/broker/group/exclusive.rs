//! A group that has a single reader and is not shared out: what a work queue is to its offsets.

use std::sync::Arc;

use crate::broker::group::Groups;
use crate::broker::group::offsets::{Commit, Note, Offsets};
use crate::broker::group::remote::client::Away;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::error::Result;
use crate::common::types::Offset;

/// The right to read for a group alone, until it is dropped. Nobody joins meanwhile.
#[derive(Debug)]
pub(crate) enum Sole {
    /// This broker is alone, and coordinates.
    Here(Reserved),
    /// One node of a cluster does.
    Away(Away),
}

/// What a group has committed in a partition, and what was noted beside.
pub(crate) type Mark = (TopicIdPartition, Offset, String);

impl Sole {
    /// The group's name.
    pub(crate) fn group(&self) -> &str {
        match self {
            Self::Here(reserved) => &reserved.group,
            Self::Away(away) => away.group(),
        }
    }

    /// Everything the group has committed; from afar, what it had when it was taken.
    pub(crate) fn committed(&self) -> Vec<Mark> {
        match self {
            Self::Here(reserved) => reserved.committed(),
            Self::Away(away) => {
                let granted = away.all_committed().into_iter();
                granted.filter_map(|granted| Some((granted.place, granted.committed?, granted.metadata))).collect()
            }
        }
    }

    /// Notes how far the group has come, in the page cache, or has the coordinator note it.
    ///
    /// # Errors
    /// As an append: nothing was noted then.
    pub(crate) fn note(&self, commits: &[Commit], metadata: &'static str) -> Result<()> {
        match self {
            Self::Here(reserved) => reserved.note(commits, metadata).map(drop),
            Self::Away(away) => away.commit(commits, metadata).map(drop),
        }
    }

    /// The same, and waits until it is on the disk, or on those of most nodes.
    ///
    /// # Errors
    /// As [`note`](Self::note), and as a sync.
    pub(crate) fn note_durably(&self, commits: &[Commit], metadata: &'static str) -> Result<()> {
        match self {
            Self::Here(reserved) => reserved.offsets.journal().sync_to(reserved.note(commits, metadata)?),
            Self::Away(away) => away.commit(commits, metadata)?.wait(),
        }
    }
}

/// The same right, as who coordinates gives it.
#[derive(Debug)]
pub(crate) struct Reserved {
    groups: Arc<Groups>,
    offsets: Arc<Offsets>,
    group: String,
    term: u64,
}

impl Reserved {
    pub(crate) fn new(groups: Arc<Groups>, offsets: Arc<Offsets>, group: String, term: u64) -> Self {
        Self { groups, offsets, group, term }
    }

    /// Whether this host coordinates still, and the group is reserved.
    pub(crate) fn is_valid(&self) -> bool {
        self.groups.is_reserved(&self.group, self.term)
    }

    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    pub(crate) fn offsets(&self) -> &Offsets {
        &self.offsets
    }

    /// Everything the group has committed.
    pub(crate) fn committed(&self) -> Vec<Mark> {
        let committed = self.offsets.of_group(&self.group).into_iter();
        committed.map(|(topic, at, committed)| ((topic, at), committed.offset, committed.metadata)).collect()
    }

    /// Notes how far the group has come, in the page cache; returns what is to be synced.
    ///
    /// # Errors
    /// As an append: nothing was noted then.
    pub(crate) fn note(&self, commits: &[Commit], metadata: &str) -> Result<Offset> {
        let notes: Vec<Note<'_>> = commits.iter().map(|commit| Note { metadata, ..Note::from(*commit) }).collect();
        let noted = self.offsets.note(&self.group, &notes);
        self.offsets.keep_short_soon();
        noted
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.groups.give_back(&self.group, self.term);
    }
}
