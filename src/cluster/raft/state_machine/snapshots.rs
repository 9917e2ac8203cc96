//! Takes and installs snapshots of a shard's state, and connects the state machine to openraft.

use std::sync::Arc;

use openraft::error::RaftError;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, SnapshotMeta, StorageIOError};

use crate::cluster::raft::command::{ApplyResult, place};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::{PartitionSnapshot, ShardSnapshot};
use crate::cluster::raft::state_machine::ShardState;
use crate::cluster::raft::state_machine::metadata::Assignment;
use crate::cluster::raft::{Entry, LogId, Membership, NodeId, Raft, StorageError, Types, Vote};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;

impl ShardState {
    /// Persists a snapshot, unless a newer one is already on disk.
    pub(super) fn save_snapshot(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let _noting = self.snapshot_lock.lock();
        if checkpoint.index() >= self.snapshot_index.index() {
            checkpoint.write(self.registry.context(), self.shard)?;
            self.snapshot_index.advance(checkpoint.index());
        }
        Ok(())
    }

    /// Captures a Raft snapshot of the shard's current state. Also returns each open partition log with the offset up
    /// to which it must be fsynced before the snapshot is persisted.
    pub(super) fn capture(&self) -> (ShardSnapshot, Vec<(Arc<Log>, Offset)>) {
        self.forget_deleted();
        let state = self.state.lock();
        let mut points = self.places.points.lock().clone();
        points.extend(state.open.iter().map(|(place, partition)| (*place, partition.point())));
        let dirty = state.open.iter().filter_map(|(at, open)| Some((open.local_log(), points.get(at)?.end))).collect();
        let required_replicas = self.assignment.lock().required_replicas.clone();
        let checkpoint = ShardSnapshot {
            applied: state.applied,
            membership: state.membership.clone(),
            now: self.places.clock.now().0,
            after: state.after.max(self.catalog.horizon().unwrap_or(0)), // PLACE-3
            partitions: points.into_iter().map(|((id, at), point)| PartitionSnapshot::new((id.0, at), point)).collect(),
            last_commands: state.last_commands.clone(),
            topics: if self.shard == 0 { self.catalog.listed() } else { Vec::new() },
            members: self.members(),
            client_commands: state.client_commands.clone(),
            placement: self.placement(),
            roster: self.roster(),
            required_replicas,
            shards: state.shards,
            children: state.children.clone(),
            facts: self.facts(),
        };
        (checkpoint, dirty)
    }

    /// Installs another node's snapshot. The records that it refers to must already have been fetched.
    fn install(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let mut state = self.state.lock();
        if self.shard == 0 {
            self.catalog.list_ahead(checkpoint)?;
            self.catalog.adopt_list();
        }
        self.places.clock.jump(Timestamp(checkpoint.now));
        let fetched = checkpoint.all_partitions().filter_map(|point| {
            let log = self.registry.partition(place(point.place)).ok()?.local_log();
            (log.end() >= point.end).then_some((log, point.end))
        });
        self.sync_logs(&fetched.collect::<Vec<_>>())?;
        (state.shards, state.children) = (checkpoint.shards, checkpoint.children.clone());
        self.forget_moved(&mut state);
        for point in &checkpoint.partitions {
            let at = place(point.place);
            self.places.points.lock().insert(at, point.replica());
            let taken_up =
                self.registry.partition(at).and_then(|partition| self.resume_partition(&mut state, at, &partition));
            match taken_up.map_err(|error| self.explain(at, error)) {
                // The local metadata shard may be further ahead and have deleted the topic.
                Ok(_) | Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.save_split(checkpoint)?;
        state.applied = checkpoint.applied;
        state.membership = checkpoint.membership.clone();
        state.after = checkpoint.after;
        state.last_commands = checkpoint.last_commands.clone();
        state.client_commands = checkpoint.client_commands.clone();
        *self.members.lock() = checkpoint.members.clone();
        *self.assignment.lock() = Assignment::of(checkpoint);
        self.count.request(checkpoint.placement.voters.len() as u32);
        drop(state);
        self.dependency_index.advance(checkpoint.index());
        self.applied.advance(checkpoint.index());
        Ok(())
    }

    /// Creates the topics listed in a Raft snapshot of the metadata shard before the snapshot is installed, so that
    /// their records can be fetched. Does nothing in other shards, or for an outdated snapshot from a former leader.
    pub(crate) fn list_ahead(&self, checkpoint: &ShardSnapshot) -> Result<()> {
        let state = self.state.lock();
        if self.shard == 0 && state.applied < checkpoint.applied { self.catalog.list_ahead(checkpoint) } else { Ok(()) }
    }
}

/// The adapter that implements openraft's state machine interface for a shard's state.
#[derive(Debug)]
pub(crate) struct StateMachine(pub(crate) Arc<ShardState>);

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        let state = self.0.state.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut decided = Vec::with_capacity(entries.len());
        for entry in entries {
            if self.0.shard != 0 {
                // Also wait for the metadata that entries before the last snapshot depend on. A re-elected leader
                // starts with an entry of its own, so it serves no client before this wait is over.
                let before = self.0.state.lock().after;
                let after = if let EntryPayload::Normal(command) = &entry.payload { command.after } else { 0 };
                if self.0.metadata_applied.index() < after.max(before) {
                    self.0.metadata_wanted.advance(after.max(before));
                    self.0.metadata_applied.until(after.max(before)).await;
                }
            }
            let id = entry.log_id;
            let applied = self.0.apply(entry).await;
            decided.push(applied.map_err(|error| StorageIOError::apply(id, AnyError::new(&error)))?);
        }
        Ok(decided)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        if self.0.shard != 0 {
            self.0.catalog.until_horizon().await;
        }
        let (checkpoint, dirty) = blocking(|| self.0.capture());
        Builder { state: Arc::clone(&self.0), snapshot: checkpoint, dirty }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<ShardSnapshot>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, openraft::BasicNode>,
        snapshot: Box<ShardSnapshot>,
    ) -> Result<(), StorageError> {
        self.0.count.until_running(snapshot.shards).await; // SPLIT-1
        let installed = self.0.space.retry(|| self.0.install(&snapshot)).await;
        installed.map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), AnyError::new(&error)).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let read = self.0.space.retry(|| ShardSnapshot::read(self.0.registry.context(), self.0.shard)).await;
        let checkpoint = read.map_err(|error| StorageIOError::read_snapshot(None, AnyError::new(&error)))?;
        Ok(checkpoint.applied.is_some().then(|| snapshot(checkpoint)))
    }
}

/// A captured snapshot that still has to be persisted, after its partition logs are fsynced.
#[derive(Debug)]
pub(crate) struct Builder {
    state: Arc<ShardState>,
    snapshot: ShardSnapshot,
    dirty: Vec<(Arc<Log>, Offset)>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let build = || {
            self.state.sync_logs(&self.dirty)?;
            if seeded_bug!("cluster_purged_before_checkpoint") {
                self.state.snapshot_index.advance(self.snapshot.index());
                return Ok(());
            }
            self.state.save_snapshot(&self.snapshot)
        };
        let built = self.state.space.retry(build).await;
        built.map_err(|error| StorageIOError::write_snapshot(None, AnyError::new(&error)))?;
        Ok(snapshot(self.snapshot.clone()))
    }
}

/// Installs a snapshot in a replica.
///
/// If the log has another entry at the snapshot's index, openraft first deletes every entry that it does not know to be
/// committed. After a restart, those include committed ones, which a crash before the snapshot is durable would lose. So an
/// empty append goes first, which deletes only from the conflicting entry on.
pub(crate) async fn install_snapshot(
    raft: &Raft,
    vote: Vote,
    state: ShardSnapshot,
) -> Result<SnapshotResponse<NodeId>, RaftError<NodeId>> {
    let last_index = raft.metrics().borrow().last_log_index;
    if state.applied.is_some_and(|last| last_index >= Some(last.index)) {
        let empty = AppendEntriesRequest { vote, prev_log_id: state.applied, entries: Vec::new(), leader_commit: None };
        raft.append_entries(empty).await?;
    }
    Ok(raft.install_full_snapshot(vote, snapshot(state)).await?)
}

fn snapshot(checkpoint: ShardSnapshot) -> Snapshot<Types> {
    let (last_log_id, last_membership) = (checkpoint.applied, checkpoint.membership.clone());
    let snapshot_id = last_log_id.map_or_else(String::new, |id| format!("{}-{}", id.leader_id, id.index));
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership, snapshot_id }, snapshot: Box::new(checkpoint) }
}
