//! Sends a command to the leader of its shard and waits for the commit.

use std::time::Duration;

use bytes::Bytes;
use openraft::error::ClientWriteError;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::batch::rewrite::{Compressor, stamp_append_time};
use crate::cluster::extra_checks::CHECK_WAIT;
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Fault, Proposed, Request, attempt_timeout};
use crate::cluster::raft::command::{ApplyResult, Command, Item};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{LogId, NodeId, ShardId, Vote};
use crate::cluster::rpc::Lane;
use crate::common::config::{TimestampType, TopicConfig};
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Timestamp, TopicId};
use crate::net::task::unless;

/// The delay before a Raft proposal is retried, for example while its shard has no leader.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a leader holds a command for which there is no disk space, so that its sender does not repeat it at once.
const FULL_PAUSE: Duration = Duration::from_millis(100);
/// How long records are retried in a shard whose disks are full. The sender's other commands wait behind them.
const FULL_RETRY_MAX: Duration = Duration::from_secs(3);
/// The most fsyncs for which a commit waits: on the leader and on a follower, the one under way and its own.
const FSYNCS_IN_A_COMMIT: u32 = 4;

impl Node {
    /// Proposes `item` to the metadata shard, waits until it is committed and applied, and returns its result.
    ///
    /// # Errors
    /// The reason why the item was rejected, or a timeout if no quorum committed it in time.
    pub(crate) async fn commit_item(&self, item: Item) -> Result<u64> {
        self.proposals().propose(ShardKey::METADATA, item).wait().await
    }

    /// Returns the time for a new entry (CLOCK-2). First compares the clocks if this node has not, or its own has jumped.
    pub(crate) async fn entry_time(&self) -> Timestamp {
        let (clock, majority) = (&self.registry().context().clock, &self.proposals().clock);
        let is_unknown =
            majority.deletion_time(clock.own_time()).is_none() && self.shard(0).state.count_staying(None) > 0;
        if is_unknown || majority.take_jump(clock.own_time()) {
            let _ = timeout(CHECK_WAIT, self.proposals().extra_checks.until_checked()).await;
        }
        majority.entry_time(clock.own_time())
    }

    /// Sends `command` to the shard's current leader, retrying until the deadline `late`. Returns the log ID of the
    /// committed entry and its results.
    pub(super) async fn commit_command(
        &self,
        shard: ShardId,
        command: &Command,
        late: Instant,
    ) -> Result<(LogId, ApplyResult)> {
        let _pending: Vec<_> = command.items.iter().filter_map(|it| self.deletions.register(it)).collect();
        let (since, disk) = (Instant::now(), DiskSpace(self));
        while Instant::now() < late {
            let proposed = match self.leader_of(shard) {
                None => None,
                Some(leader) => {
                    // A crashed or partitioned leader may never respond, so stop waiting when the leader changes.
                    let is_other = |other: NodeId| (other != leader).then_some(());
                    let overtaken = self.shard_changes().until(|| self.leader_of(shard).and_then(is_other));
                    // A retry must be committed too. So each attempt waits longer than the last, or none might see its commit.
                    let slowness = since.elapsed().max(self.slow_fsync().unwrap_or_default() * FSYNCS_IN_A_COMMIT);
                    // No wait helps if the disks are full, and that is reported between two attempts.
                    let is_hopeless = slowness > PAUSE && disk.is_shard_full(shard);
                    let patience =
                        attempt_timeout(command.weight()) + if is_hopeless { Duration::ZERO } else { slowness };
                    let proposing = unless(overtaken, self.propose_to(leader, shard, command.clone(), patience));
                    timeout_at(late.max(Instant::now() + ATTEMPT_TIMEOUT), proposing).await.ok().flatten().flatten()
                }
            };
            match proposed {
                Some(Ok((entry, decided))) => {
                    self.renew_leader_lease(shard);
                    self.learn_committed(shard, entry).await;
                    return Ok((entry, decided));
                }
                _ if since.elapsed() > FULL_RETRY_MAX
                    && disk.is_shard_full(shard)
                    && command.items.iter().all(|item| disk.has_user_records(item)) =>
                {
                    let way_out = "the nodes' disks are full; the records may still be stored once you free space";
                    return Err(Error::Timeout { what: "replicating the records", after: since.elapsed(), way_out });
                }
                Some(Err(_)) | None => sleep(PAUSE).await,
            }
        }
        Err(self.proposals().timeout_error())
    }

    /// Gives the batches of `command` the codec and the timestamp that their topics ask for. This happens before the
    /// proposal, so all replicas store the same bytes. A node sends a shard one command at a time, so its timestamps rise
    /// with the offsets.
    pub(super) fn apply_topic_settings(&self, command: &mut Command) {
        let (meta, now) = (&self.registry().context().meta, Timestamp(command.at));
        let (mut rewrites, mut last) = (Vec::new(), None);
        let mut note = |topic: TopicId, batch, max_timestamp| {
            last.take_if(|(id, _)| *id != topic);
            let (_, config) = last.get_or_insert_with(|| {
                let config = meta.name_of(topic).and_then(|name| meta.find(&name)).map(|entry| entry.config);
                (topic, config.filter(|config| stamps_append_time(config) || Compressor::of(config).is_some()))
            });
            rewrites.extend(config.clone().map(|config| (config, batch, max_timestamp)));
        };
        for item in &mut command.items {
            match item {
                Item::Append { place, batch, max_timestamp, .. } => note(TopicId(place.0), batch, max_timestamp),
                Item::Atomic { batches, .. } => {
                    batches.iter_mut().for_each(|it| note(it.place.0, &mut it.batch, &mut it.max_timestamp));
                }
                _ => {}
            }
        }
        if !rewrites.is_empty() {
            blocking(|| rewrites.into_iter().for_each(|(config, batch, latest)| rewrite(&config, batch, latest, now)));
        }
    }

    async fn propose_to(
        &self,
        leader: NodeId,
        shard: ShardId,
        command: Command,
        patience: Duration,
    ) -> Option<Proposed> {
        if self.is(leader) {
            return Some(self.propose_here(shard, command, patience).await);
        }
        self.ask(&self.address_of(shard, leader)?, Lane::Bulk, &Request::Propose(shard, command), patience).await
    }

    /// Tells this node's follower replica of `shard` that the Raft entry `entry` is committed, without waiting for the
    /// leader to announce it. A caller on this node thus sees its own write sooner.
    async fn learn_committed(&self, shard: ShardId, entry: LogId) {
        let (wal, vote) = (&self.open_shards().wal, Vote::new_committed(entry.leader_id.term, entry.leader_id.node_id));
        let follows = !self.is(vote.leader_id.node_id) && wal.vote(shard) == Some(vote);
        const BEHIND_MAX: u64 = 16;
        let applied = self.shard(shard).state.applied();
        if follows && wal.extent(shard).last >= Some(entry) && applied.index() + BEHIND_MAX >= entry.index {
            let news = AppendEntriesRequest {
                vote,
                prev_log_id: Some(entry),
                entries: Vec::new(),
                leader_commit: Some(entry),
            };
            let learning = async {
                let _ = self.rafts()[shard as usize].append_entries(news).await;
                // Wait for the apply here. A sender that was woken earlier would only block again.
                applied.until(entry.index).await;
            };
            // The timeout keeps a replica that is blocked on its disk from delaying the response.
            let _ = timeout(PAUSE, learning).await;
        }
    }

    /// Appends `command` to the shard's Raft log and waits up to `patience` until it is applied. Fails if this node is not the
    /// leader.
    pub(crate) async fn propose_here(&self, shard: ShardId, command: Command, patience: Duration) -> Proposed {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        if self.leads(shard) && !DiskSpace(self).admits(shard, &command.items) {
            sleep(FULL_PAUSE).await;
            return Err(Fault::NotReady);
        }
        // The proposer may wait until it has applied its own entry.
        let waiting = (shard == 0).then(|| self.learner_pacer.can_wait(&command).then_some(command.origin.node));
        let written = async {
            let written = {
                let _open = self.shard(shard).gate.read().await; // TRANSFER-1
                raft.client_write_ff(command).await
            };
            written.ok()?.await.ok()
        };
        match timeout(patience, written).await {
            Ok(Some(Ok(written))) => {
                waiting.into_iter().for_each(|only| self.learner_pacer.hurry(only, written.log_id.index));
                Ok((written.log_id, written.data))
            }
            Ok(Some(Err(ClientWriteError::ForwardToLeader(forward)))) => Err(Fault::NotLeader(forward.leader_id)),
            Ok(Some(Err(ClientWriteError::ChangeMembershipError(_))) | None) | Err(_) => Err(Fault::NotReady),
        }
    }

    /// Waits until this node has applied everything that the metadata shard had committed at the time of the call (a
    /// Raft read index). Returns `false` on failure or timeout.
    pub(crate) async fn sync_metadata(&self) -> bool {
        self.sync_shard(0).await
    }

    /// Does [`sync_metadata`](Self::sync_metadata) for any shard of which this node has a replica.
    pub(crate) async fn sync_shard(&self, shard: ShardId) -> bool {
        let leader = self.rafts().get(shard as usize).and_then(|raft| raft.metrics().borrow().current_leader);
        let Some(leader) = leader else { return false };
        let last = match self.is(leader) {
            true => self.read_index(shard).await.ok(),
            false => match self.address_of(shard, leader) {
                Some(address) => {
                    let last: Option<Result<u64, Fault>> =
                        self.ask(&address, Lane::Control, &Request::ReadIndex(shard), ATTEMPT_TIMEOUT).await;
                    last.and_then(Result::ok)
                }
                None => None,
            },
        };
        let Some(last) = last else { return false };
        timeout(ATTEMPT_TIMEOUT, self.shard(shard).state.applied().until(last)).await.is_ok() && self.is_complete(shard)
    }

    /// Returns the shard's Raft read index, after confirming with a quorum that this node is still the leader.
    pub(crate) async fn read_index(&self, shard: ShardId) -> Result<u64, Fault> {
        let raft = self.rafts().get(shard as usize).ok_or(Fault::NotReady)?;
        match timeout(ATTEMPT_TIMEOUT, raft.get_read_log_id()).await {
            Ok(Ok((last, _))) => Ok(last.map_or(0, |last| last.index)),
            Ok(Err(_)) => Err(Fault::NotLeader(None)),
            Err(_) => Err(Fault::NotReady),
        }
    }
}

fn stamps_append_time(config: &TopicConfig) -> bool {
    config.timestamp_type == TimestampType::LogAppendTime
}

/// Compresses `batch` and gives it the log append time `now`, as far as `config` asks for that.
fn rewrite(config: &TopicConfig, batch: &mut Bytes, max_timestamp: &mut i64, now: Timestamp) {
    let len_max = config.max_message_bytes as usize;
    if let Some(compressed) = Compressor::of(config).and_then(|compressor| compressor.compress_within(batch, len_max)) {
        *batch = compressed.into();
    }
    if stamps_append_time(config) {
        let mut bytes = Vec::from(std::mem::take(batch));
        if stamp_append_time(&mut bytes, now) {
            *max_timestamp = now.0;
        }
        *batch = bytes.into();
    }
}
