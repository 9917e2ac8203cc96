//! Offset commits. The consumed records are made durable first, and then the offset is stored.

use std::sync::{Arc, OnceLock};

use crate::broker::auth::caller::CachedAuthorization;
use crate::broker::group::membership::Membership;
use crate::broker::group::offsets::Commit;
use crate::broker::partition::Partition;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicId, TopicIdPartition};
use crate::log::sync_many::sync_all;
use crate::log::until_durable::{until_each_durable, until_marked_open};
use crate::platform::blocking::Threads;

/// An offset to commit for one partition.
#[derive(Clone, Debug)]
pub(crate) struct PartitionOffset {
    pub(crate) topic: TopicId,
    pub(crate) partition: Arc<Partition>,
    /// The offset of the first unprocessed record.
    pub(crate) offset: Offset,
}

impl PartitionOffset {
    /// Returns the topic ID and partition number.
    pub(crate) fn partition_key(&self) -> TopicIdPartition {
        (self.topic, self.partition.name().partition)
    }
}

/// A handle that commits offsets for one group member.
#[derive(Clone, Debug)]
pub(crate) struct Committer {
    pub(crate) member: Arc<Membership>,
    pub(crate) acks: Acks,
    /// Cached authorization to consume in the group.
    pub(crate) permit: CachedAuthorization,
    threads: Threads,
    /// Set once an async commit has prepared the offsets topic for appends.
    is_prepared: Arc<OnceLock<()>>,
}

impl Committer {
    pub(crate) fn new(member: Arc<Membership>, acks: Acks, permit: CachedAuthorization, threads: Threads) -> Self {
        Self { member, acks, permit, threads, is_prepared: Arc::default() }
    }

    /// Commits the offsets and blocks until the commit is as durable as `acks` requires.
    ///
    /// The consumed records are fsynced first. Otherwise a commit could survive a crash that lost those records, and
    /// the group would skip the new records that reuse their offsets.
    ///
    /// # Errors
    /// Returns [`Error::Denied`], [`Error::Evicted`], or [`Error::Revoked`] if a partition now belongs to another
    /// member (the other partitions are committed). After a storage error the committed offsets are unchanged, unless
    /// only the fsync failed, in which case the commit may have taken effect.
    pub(crate) fn commit(&self, done: &[PartitionOffset]) -> Result<()> {
        let ends: Vec<_> = done.iter().map(|done| (done.partition.log(), done.offset)).collect();
        let synced = if seeded_bug!("commit_before_data") { vec![Ok(()); ends.len()] } else { sync_all(&ends) };
        let mut there = Vec::with_capacity(done.len());
        for (done, synced) in done.iter().zip(synced) {
            if topic_exists(synced)? {
                there.push(done);
            }
        }
        self.permit.check()?;
        self.member.commit(&commits(&there), self.acks)
    }

    /// Commits the offsets asynchronously; see [`commit`](Self::commit).
    pub(crate) async fn commit_async(&self, done: &[PartitionOffset]) -> Result<()> {
        self.threads.cooperate(self.sync_and_commit(done)).await
    }

    async fn sync_and_commit(&self, done: &[PartitionOffset]) -> Result<()> {
        if let Membership::Local(member) = &*self.member {
            until_marked_open(member.offsets().changelog().log(), &self.is_prepared).await;
        }
        let ends: Vec<_> = done.iter().map(|done| (done.partition.log(), done.offset)).collect();
        let mut there = Vec::with_capacity(done.len());
        for (done, durable) in done.iter().zip(until_each_durable(&ends)) {
            if topic_exists(durable.await)? {
                there.push(done);
            }
        }
        self.permit.check()?;
        self.member.commit_async(&commits(&there), self.acks).await
    }
}

pub(super) fn commits(done: &[&PartitionOffset]) -> Vec<Commit> {
    let commit = |done: &&PartitionOffset| Commit {
        topic: done.topic,
        partition: done.partition.name().partition,
        offset: done.offset,
    };
    done.iter().map(commit).collect()
}

/// Converts the result of a partition's fsync: `Ok(true)` on success, `Ok(false)` if the topic was deleted, and any
/// other error unchanged. A deleted topic needs no commit and must not fail the commit of other topics.
fn topic_exists(synced: Result<()>) -> Result<bool> {
    match synced {
        Err(Error::TopicDeleted { .. }) => Ok(false),
        synced => synced.map(|()| true),
    }
}
