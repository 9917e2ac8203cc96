//! Chooses the batches of new Raft entries that are [staged](crate::log::staging), and predicts their positions.
//!
//! A small batch stays in the Raft log and is written twice, because it shares one fsync there with all others. A staged
//! one needs an fsync of its own segment. Each replica decides for itself, and the entries on the network are the same.

use std::sync::Arc;

use crate::batch::header::BatchHeader;
use crate::batch::numbering::NAMED_PRODUCER_ID_MIN;
use crate::broker::topic::registry::Registry;
use crate::cluster::raft::command::{Item, items_of, place};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::state_machine::ShardState;
use crate::cluster::raft::wal::{StagedBatch, Wal};
use crate::cluster::raft::{Entry, ShardId};
use crate::log::staging::StagingOwner;

/// The size from which a batch is staged. Writing this much again costs about as much as one more fsync.
pub(crate) const STAGED_BYTES_MIN: usize = 64 << 10;
/// The free space, beyond `min_free_bytes`, below which nothing is staged. A start may have to copy the staged batches to the
/// Raft log.
const ROOM_BYTES: u64 = 512 << 20;

/// Stages the large batches of one shard.
#[derive(Clone, Debug)]
pub(crate) struct Stager {
    pub(crate) registry: Arc<Registry>,
    pub(crate) state: Arc<ShardState>,
    pub(crate) bytes_min: usize,
}

impl Stager {
    /// Stages the large batches of `entries`, which are about to be appended to the log of `shard`.
    pub(crate) fn stage(&self, wal: &Arc<Wal>, shard: ShardId, entries: &[Entry]) -> Vec<StagedBatch> {
        let mut staged = Vec::new();
        if !entries.iter().flat_map(items_of).any(|item| self.is_large(item)) || !self.has_room() {
            return staged;
        }
        let owner: Arc<dyn StagingOwner> = Arc::<Wal>::clone(wal);
        let stage_all = |appended| {
            for (at, entry) in entries.iter().enumerate() {
                for (position, item) in items_of(entry).iter().enumerate().filter(|(_, item)| self.is_large(item)) {
                    let Item::Append { place: key, batch, .. } = item else { continue };
                    let (key, earlier) =
                        (place(*key), entries[..at].iter().map(items_of).chain([&items_of(entry)[..position]]));
                    let Some(ahead) = wal.frame_bytes_after(shard, appended, key) else { return };
                    let ahead = ahead + earlier.map(|items| Wal::frame_bytes(items, key)).sum::<u64>();
                    let fsync = self
                        .registry
                        .partition(key)
                        .ok()
                        .and_then(|it| it.stage(Box::new(batch.clone()), ahead, &owner));
                    let item = (entry.log_id.index, position as u32);
                    staged.extend(fsync.map(|fsync| StagedBatch { item, offer: (key, fsync.location), fsync }));
                }
            }
        };
        blocking(|| self.state.try_between_appends(stage_all));
        staged
    }

    /// Returns whether `item` appends a batch that is worth staging. That of a named producer is not staged, because its
    /// header alone does not show whether it is a duplicate.
    fn is_large(&self, item: &Item) -> bool {
        let is_plain = |header: BatchHeader| header.producer_id < NAMED_PRODUCER_ID_MIN && !header.is_control();
        matches!(item, Item::Append { batch, .. } if batch.len() >= self.bytes_min && BatchHeader::parse(batch).is_ok_and(is_plain))
    }

    fn has_room(&self) -> bool {
        let (context, budget) = (self.registry.context(), self.registry.context().maintenance.budget());
        context.fs.free_space(&context.dir).is_ok_and(|free| free >= context.min_free.saturating_add(ROOM_BYTES))
            && budget.limit().is_none_or(|limit| limit.saturating_sub(budget.used()) >= ROOM_BYTES)
    }
}
