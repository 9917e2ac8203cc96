//! Telling the group how far it has come: what was read is made safe first, then the offset.

use std::sync::Arc;

use crate::broker::auth::caller::Permit;
use crate::broker::group::membership::Part;
use crate::broker::group::offsets::Commit;
use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::broker::partition::Partition;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId};
use crate::log::until_durable::until_durable;

/// How far a group has come in a partition, to be committed.
#[derive(Clone, Debug)]
pub(crate) struct Done {
    pub(crate) topic: TopicId,
    pub(crate) partition: Arc<Partition>,
    /// The next offset that is not done with.
    pub(crate) offset: Offset,
}

impl Done {
    /// The partition, by identity.
    pub(crate) fn place(&self) -> TopicIdPartition {
        (self.topic, self.partition.name().partition)
    }
}

/// Commits for one member of a group.
#[derive(Clone, Debug)]
pub(crate) struct Committer {
    pub(crate) member: Arc<Part>,
    pub(crate) acks: Acks,
    /// To read for the group.
    pub(crate) permit: Permit,
}

impl Committer {
    /// Commits, and waits until that is as safe as was asked for. The records themselves are on the disk before: a
    /// commit that outlived them would have the group pass over those that are given their offsets later.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::Evicted`], or [`Error::Revoked`] for a partition that is another's by now; the others
    /// are committed. Otherwise why it could not be noted: the group is then where it was, or, if only the sync failed,
    /// may be.
    pub(crate) fn commit(&self, done: &[Done]) -> Result<()> {
        let mut there = Vec::with_capacity(done.len());
        for done in done {
            if seeded_bug!("commit_before_data") || is_there(done.partition.log().sync_to(done.offset))? {
                there.push(done);
            }
        }
        self.permit.check()?;
        self.member.commit(&commits(&there), self.acks)
    }

    /// As [`commit`](Self::commit), for tasks.
    pub(crate) async fn commit_async(&self, done: &[Done]) -> Result<()> {
        let mut there = Vec::with_capacity(done.len());
        for done in done {
            if is_there(until_durable(done.partition.log(), done.offset).await)? {
                there.push(done);
            }
        }
        self.permit.check()?;
        self.member.commit_async(&commits(&there), self.acks).await
    }
}

pub(super) fn commits(done: &[&Done]) -> Vec<Commit> {
    let commit =
        |done: &&Done| Commit { topic: done.topic, partition: done.partition.name().partition, offset: done.offset };
    done.iter().map(commit).collect()
}

/// Whether there is still something to commit: nobody goes on in a topic that was deleted, and others are not to wait.
fn is_there(synced: Result<()>) -> Result<bool> {
    match synced {
        Err(Error::TopicDeleted { .. }) => Ok(false),
        synced => synced.map(|()| true),
    }
}
