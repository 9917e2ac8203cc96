//! Dispatches incoming RPCs, and handles those from other nodes: Raft, joining, snapshots and record fetches.

use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::RwLockReadGuard;
use tokio::time::timeout;

use crate::batch::header::deletion_fillers;
use crate::broker::group::remote::member_messages::{CoordinatorError, JoinKind};
use crate::broker::partition::Partition;
use crate::broker::partition::replication::ControlCommand;
use crate::broker::topic::metadata::Entry;
use crate::cluster::compat::{FEATURE_LEVEL, PEER_LEVEL_MIN, joining_too_late, outdated_node};
use crate::cluster::node::Node;
use crate::cluster::node::disk_space::DiskSpace;
use crate::cluster::protocol::compat;
use crate::cluster::protocol::node::{
    ATTEMPT_TIMEOUT, BULK_TIMEOUT, Batch, BootstrapConfig, Deletions, Fault, Installed, NodeInfo, PeerReport, Replica,
    Request, ShardInfo, UNKNOWN_REQUEST, encode,
};
use crate::cluster::protocol::snapshot_chunk::SnapshotChunk;
use crate::cluster::raft::command::{Item, RawPartitionKey, place, raw};
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::shared_bytes::decode_shared;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::raft::state_machine::{RecordFetcher, install_snapshot};
use crate::cluster::raft::{NodeId, Raft, ShardId, Types, Vote};
use crate::cluster::recovery::survey;
use crate::cluster::rpc::transport::BoxFuture;
use crate::cluster::rpc::{Lane, relay};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::sorted::CompactSort;
use crate::common::types::{Offset, Timestamp, TopicIdPartition};
use crate::log::Cursor;
use crate::log::writer::EncodedBatch;
use crate::queue::builder::QueueRegistry;
use crate::wire::native::previous;
use crate::wire::native::queue::CallError;

/// How long an incoming AppendEntries request waits for the local replica to apply its backlog of committed entries.
/// The wait is short because the request holds capacity on a connection that other shards (Raft groups) share.
const BACKLOG_WAIT: Duration = Duration::from_secs(1);

/// The longest time for which a request is passed on, which is that of a snapshot's installation.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3600);

impl Node {
    /// Handles a request from the node `from` or a backup, and returns the encoded response.
    pub(crate) async fn handle_request(self: Arc<Self>, from: NodeId, request: Vec<u8>) -> Vec<u8> {
        if let Some((target, lane, inner)) = relay::decode_request(&request) {
            let Some(address) = self.address_of(0, target) else { return relay::encode_response(None) };
            // The caller cancels the request when its own timeout has passed.
            return relay::encode_response(
                self.peers().call_directly(&address, lane, inner.to_vec(), RELAY_TIMEOUT).await.ok(),
            );
        }
        let refuse = |reason: &str| encode(&Err::<(), Fault>(Fault::Refused(reason.into())));
        let Some(mut request) = decode_shared::<Request>(request) else {
            return refuse(UNKNOWN_REQUEST);
        };
        compat::decode_request(&mut request);
        if let Some(reason) = self.peer_table.outdated(from) {
            match request {
                // A check shows this node's release to the member. A probe has its address, which an upgrade may change.
                Request::Applied { .. } | Request::Probe(_) => {}
                Request::CommitMetadata(_) | Request::JoinWithLevel { .. } => return refuse(&reason),
                // The member would misread a refusal where it expects another type, as a "yes" to `HasLeft`.
                _ => return Vec::new(),
            }
        }
        if matches!(request, Request::JoinWithLevel { .. }) && self.is_recovering() {
            return Vec::new(); // RECOVERY-1
        }
        match request {
            // A replica that is not ready sends an empty response, which the caller treats like no response.
            Request::Append { replica, request, has_majority } => {
                self.append_entries(replica, request, has_majority).await.unwrap_or_default()
            }
            Request::Vote(replica, request) => match self.replica(replica) {
                Some(raft) => encode(&raft.vote(request).await),
                None => Vec::new(),
            },
            Request::PreVote(replica, last) => encode(&self.pre_vote(replica, last).await),
            Request::Install { replica, vote, piece, from } => {
                encode(&self.receive_snapshot_chunk(replica, vote, piece, &from).await)
            }
            // The proposer has a timeout of its own.
            Request::Propose(shard, command) => encode(&self.propose_here(shard, command, BULK_TIMEOUT).await),
            Request::Fetch { place, until, after, .. } if self.was_deleted(place, after) => {
                encode(&Ok::<_, Fault>([Batch::none_before(until)].as_slice()))
            }
            Request::Fetch { place, from, until, .. } => encode(&blocking(|| self.fetch(place, from, until))),
            Request::Refetch { place, from, until } => encode(&blocking(|| self.refetch(place, from, until))),
            Request::PrepareTopic(item) => {
                // After a failure, the partitions are created when the item is applied.
                let _ = self.run_blocking(|| self.prepare_topic(&item)).await;
                encode(&())
            }
            Request::Probe(_) if self.peer_table.is_duplicate() => Vec::new(), // ADDRESS-2
            Request::Probe(caller) => {
                self.peer_table.record_caller(caller);
                let (condition, mut addresses) = (DiskSpace(&self).condition(), self.peer_table.reachable());
                // A member that hears from a quorum has the committed addresses. The response must not grow with the cluster.
                if let Some(state) = self.metadata_state().filter(|_| self.has_quorum(0)) {
                    addresses.retain(|(id, address)| state.address_of(*id).as_ref() != Some(address));
                }
                encode(&(self.greeting(), PeerReport { condition, addresses }))
            }
            Request::Deletions { after } => {
                let metadata = self.metadata_state().filter(|state| state.applied().index() >= after);
                let topics = metadata.map(|state| state.catalog().ids().iter().map(|id| id.0).collect());
                encode(&Ok::<_, Fault>(Deletions { pending: self.deletions.list(), topics }))
            }
            Request::Bootstrap { charter, initial_members } => {
                encode(&self.accept_bootstrap(charter.into(), initial_members))
            }
            Request::BootstrapWithLayout { config, initial_members } => {
                encode(&self.accept_bootstrap(config, initial_members))
            }
            Request::Join => refuse(&outdated_node("that is joining", 0)),
            Request::JoinWithLayout => refuse(&outdated_node("that is joining", 3)),
            Request::JoinWithLevel { name, level, .. } if level < PEER_LEVEL_MIN => {
                refuse(&outdated_node(&name, level))
            }
            // It would silently skip the topics whose settings it cannot read, which the members may be writing already.
            Request::JoinWithLevel { name, level, .. } if level < FEATURE_LEVEL => refuse(&joining_too_late(&name)),
            Request::JoinWithLevel { name, address, attempt, .. } => {
                encode(&self.admit_node(name, address, attempt).await)
            }
            Request::WatchShards(watch) => encode(&self.led_shards.watch(&self, watch).await),
            // A seed may lead to the new node itself, or to another that is joining. The next seed is asked instead.
            Request::CommitMetadata(Item::ConfirmJoin { .. }) if !self.has_quorum(0) => {
                encode(&Err::<u64, _>(Fault::NotReady))
            }
            Request::CommitMetadata(item) => {
                let decided = self.commit_item(item).await;
                encode(&decided.map_err(|error| Fault::Refused(error.to_string())))
            }
            // A reservation ends with its coordinator. The new owner of a queue could lose it again with jobs running.
            Request::OpenSession { arrival: JoinKind::Exclusive, .. } if QueueRegistry::is_stopping(self.broker()) => {
                encode(&Err::<u64, _>(CoordinatorError::NotCoordinator))
            }
            Request::OpenSession { session_id: session, group, spec, arrival } => {
                encode(&self.run_blocking(|| self.sessions().open(self.groups(), session, &group, spec, arrival)).await)
            }
            // Without a quorum, do not respond: a new coordinator may be reassigning this member's partitions.
            Request::Heartbeat { .. } if self.leads(0) && !self.has_quorum(0) => Vec::new(),
            Request::Heartbeat { session_id: session, call, hold_ms } => {
                let answering = async {
                    if !self.sessions().is_open(session) {
                        self.run_blocking(|| self.sessions().resume(self.groups(), session, &call)).await?;
                    }
                    self.sessions().heartbeat(session, &call, hold_ms).await
                };
                encode(&answering.await)
            }
            Request::CloseSession(session) => {
                self.run_blocking(|| self.sessions().close(self.groups(), session)).await;
                encode(&())
            }
            Request::TransferLeadership { shard, last } => encode(&self.take_over(shard, last).await),
            Request::ReleaseLeader(replica, vote) => {
                self.release_leader(replica, vote).await;
                encode(&())
            }
            Request::Client(visit) => self.handle_client_request(visit, from).await,
            Request::GroupAdmin(inquiry) => encode(
                &self.run_blocking(|| self.broker().handle_group_admin(&inquiry).map_err(CoordinatorError::from)).await,
            ),
            Request::Queue(request) => encode(&Ok::<_, Fault>(Box::pin(self.serve_queue(&request)).await)),
            Request::QueueAdmin => refuse(UNKNOWN_REQUEST),
            Request::QueueAdminFor { queue, command, principal } => {
                let reply = Box::pin(self.serve_queue_admin(&queue, &command, &principal)).await;
                let reply =
                    if self.proposals().levels.are_current() { reply } else { reply.map(previous::encode_reply) };
                encode(&Ok::<_, Fault>(reply.map_err(CallError::from)))
            }
            Request::Recovery(request) => Box::pin(survey::serve(&self, request)).await,
            Request::ReadIndex(shard) => {
                let index = self.read_index(shard).await;
                index.iter().filter(|_| shard == 0).for_each(|index| self.learner_pacer.hurry(Some(from), *index));
                encode(&index)
            }
            Request::AwaitApplied(index) => {
                if let Some(state) = self.metadata_state() {
                    let _ = timeout(ATTEMPT_TIMEOUT, state.applied().until(index)).await;
                }
                encode(&())
            }
            Request::LogEnd(place) => encode(&self.confirmed_end(place).await),
            Request::DescribeShard(replica) => encode(&blocking(|| self.describe(replica))),
            Request::Applied { node, name, from } => {
                if self.is(node) {
                    self.peer_table.record_call();
                } else if name == self.config().name {
                    self.set_rejoin_address(from);
                }
                encode(&(self.applied(node), FEATURE_LEVEL, DiskSpace(&self).report(), self.report()))
            }
            Request::ProducerState { place, ids, epoch } => encode(&self.producer_state(place, &ids, epoch).await),
            Request::HasLeft(node) => {
                encode(&self.metadata_state().is_some_and(|machine| machine.members().was_removed(node)))
            }
        }
    }

    /// Handles a Raft AppendEntries request, and returns the encoded response once the entries are fsynced (invariant
    /// STORE-1). `has_majority` says whether the sending leader is in contact with a quorum. Returns `None` if the
    /// local replica is not ready.
    async fn append_entries(
        &self,
        replica: Replica,
        request: AppendEntriesRequest<Types>,
        has_majority: bool,
    ) -> Option<Vec<u8>> {
        let raft = self.replica(replica)?;
        if !request.entries.is_empty() {
            // The leader sends heartbeats while this request waits.
            let ready = async {
                self.until_backlog_is_short(raft, replica.shard).await;
                DiskSpace(self).until_room(replica.shard, &request.entries).await;
            };
            timeout(BACKLOG_WAIT, ready).await.ok()?;
        }
        let last = request.entries.last().map(|last| last.log_id).or(request.prev_log_id);
        let response = raft.append_entries(request).await;
        if has_majority {
            self.record_leader_contact(replica.shard);
        }
        if let Some(last) = last.filter(|_| !seeded_bug!("cluster_log_not_synced")) {
            self.open_shards().wal.until_synced(replica.shard, last.index).await.ok()?;
        }
        Some(encode(&response))
    }

    /// Waits until the shard has applied every committed entry that is too old to be in the Raft log's in-memory cache.
    /// This is backpressure on the leader: openraft keeps every committed entry in memory until it is applied, however
    /// long that takes.
    async fn until_backlog_is_short(&self, raft: &Raft, shard: ShardId) {
        let (old, applied) = (self.open_shards().wal.last_uncached(shard), self.shard(shard).state.applied());
        if applied.index() < old
            && let Ok(Some(committed)) = raft.with_raft_state(|state| state.committed).await
        {
            applied.until(old.min(committed.index)).await;
        }
    }

    fn describe(&self, replica: Replica) -> Option<ShardInfo> {
        self.replica(replica)?;
        // Report no leader without a quorum, because a partitioned leader still believes that it leads.
        let is_in_touch = self.has_quorum(replica.shard);
        let (shard_info, partitions) = (self.local_shard_info(replica.shard), self.partitions_of(replica.shard));
        // A partition without records needs no entry, so the idle partitions of a wide topic cost no bandwidth.
        let logs = partitions.iter().map(|partition| partition.log()).filter(|log| log.end() > 0);
        let offsets = logs.map(|log| (raw(log.partition_key()), log.start()..log.end()));
        Some(ShardInfo { leader: shard_info.leader.filter(|_| is_in_touch), offsets: offsets.collect(), ..shard_info })
    }

    fn prepare_topic(&self, item: &Item) -> Result<()> {
        match item.change()? {
            Some(ControlCommand::Create { name, id, config }) if !name.is_internal() && !self.rafts().is_empty() => {
                config.check().and_then(|()| config.check_for_cluster())?;
                self.registry().prepare(&name, Entry { id, config })
            }
            _ => Ok(()),
        }
    }

    fn accept_bootstrap(&self, bootstrap: BootstrapConfig, founders: Vec<(String, String)>) -> Result<(), Fault> {
        let accepted = self.accept(Identity { initial_members: founders, ..Identity::new(bootstrap.clone()) });
        let accepted = accepted.map_err(|error| Fault::Refused(error.to_string()))?;
        let is_it = (accepted.cluster, accepted.node) == (bootstrap.cluster, bootstrap.node);
        if is_it { Ok(()) } else { Err(Fault::Refused("this node already has a different cluster or node ID".into())) }
    }

    async fn admit_node(&self, name: String, address: String, attempt: u64) -> Result<BootstrapConfig, Fault> {
        let identity = self.identity().ok_or(Fault::NotReady)?;
        let members = self.metadata_state().ok_or(Fault::NotReady)?.members();
        if members.last_id == 0 {
            return Err(Fault::NotReady);
        }
        if let Some((id, member)) = members.all.iter().find(|(_, member)| member.name == name)
            && member.address != address
            && let Some(greeting) = self
                .ask::<NodeInfo>(&member.address, Lane::Control, &Request::Probe(self.greeting()), ATTEMPT_TIMEOUT)
                .await
            && greeting.node == *id
        {
            return Err(Fault::Refused(format!(
                "a member named {name:?} is already running at {}; give this node another name, or stop that member first",
                member.address
            )));
        }
        let node = self.commit_item(Item::RegisterNode { name, address, attempt }).await;
        let node = node.map_err(|error| Fault::Refused(error.to_string()))?;
        Ok(BootstrapConfig { cluster: identity.cluster, layout: identity.layout, node })
    }

    /// Returns whether the partition's topic, which existed at metadata log index `made_by`, has since been deleted. A
    /// lagging node may still ask for the topic's records, and would wait forever unless it learns of the deletion.
    fn was_deleted(&self, at: RawPartitionKey, made_by: u64) -> bool {
        self.metadata_state()
            .is_some_and(|first| first.applied().index() >= made_by && first.catalog().name_of(place(at).0).is_none())
    }

    fn fetch(&self, at: RawPartitionKey, from: Offset, until: Offset) -> Result<Vec<Batch>, Fault> {
        let fetch = || -> Result<Vec<Batch>> {
            let partition = self.registry().partition(place(at))?;
            let log = &partition.local_log();
            let start = from.max(log.start());
            let mut cursor = Cursor::new(Arc::clone(log), start);
            // Read the end once, so that records appended meanwhile are not mistaken for a gap.
            let end = log.end();
            let (mut batches, mut bytes) = (Vec::new(), 0);
            while bytes < REQUEST_BYTES {
                let fetched = match cursor.next(until.min(end)) {
                    // Return the batches before the corruption, which may be all that the caller lacks.
                    Err(Error::Damaged(_)) if !batches.is_empty() => None,
                    fetched => fetched?,
                };
                let Some(fetched) = fetched else { break };
                bytes += fetched.len();
                batches.push(Batch {
                    base: fetched.base_offset(),
                    end: fetched.end_offset(),
                    max_timestamp: fetched.batch()?.header().max_timestamp.0,
                    bytes: fetched.bytes().to_vec().into(),
                });
            }
            // The replica was discarded during the read, so missing records are not a real gap.
            if log.is_superseded() {
                return Err(Error::Closed { what: "the replica" });
            }
            // Report explicitly that no records remain before `until`.
            if batches.is_empty() && until <= end {
                batches.push(Batch::none_before(until));
            }
            // The requester cannot tell whether retention or compaction has left a gap, but its followers have to.
            if let Some(&Batch { base, max_timestamp, .. }) = batches.first() {
                let deleted = deletion_fillers(from..start.min(base)).map(|(offsets, bytes)| Batch {
                    base: offsets.start,
                    end: offsets.end,
                    max_timestamp,
                    bytes: bytes.to_vec().into(),
                });
                batches.splice(..0, deleted);
            }
            Ok(batches)
        };
        fetch().map_err(|error| Fault::Refused(error.to_string()))
    }

    fn refetch(&self, at: RawPartitionKey, from: Offset, until: Offset) -> Result<Vec<Batch>, Fault> {
        let batches = self.fetch(at, from, until)?;
        let has_all = self.registry().partition(place(at)).is_ok_and(|partition| partition.local_log().start() <= from);
        if has_all { Ok(batches) } else { Err(Fault::Refused(format!("the log starts after offset {from}"))) }
    }

    async fn receive_snapshot_chunk(
        &self,
        replica: Replica,
        vote: Vote,
        piece: SnapshotChunk,
        from: &str,
    ) -> Installed {
        let raft = self.replica(replica).ok_or("this node does not run the addressed replica")?;
        let parent = self.proposals().layout().parent_of(replica.shard);
        if parent.is_some_and(|parent| !self.shard(parent).state.has_released(replica.shard)) {
            return Err("this node has not applied the split yet".into()); // SPLIT-2
        }
        let Some(whole) = self.shard(replica.shard).snapshot_chunks.lock().take(piece)? else { return Ok(None) };
        let checkpoint = ShardSnapshot::decode(&whole)
            .ok_or("cannot decode the leader's Raft snapshot; run the same Headwater version on all nodes")?;
        let _writing = self.catch_up_to(replica.shard, &checkpoint, from).await.map_err(|error| error.to_string())?;
        install_snapshot(raft, vote, checkpoint).await.map(Some).map_err(|error| error.to_string())
    }

    /// Copies the records that the Raft snapshot `checkpoint` refers to and this node lacks, from the leader at address
    /// `from`. The snapshot itself contains no records. The returned guard keeps the copied records from being deleted
    /// until the snapshot is installed.
    async fn catch_up_to(
        &self,
        shard: ShardId,
        checkpoint: &ShardSnapshot,
        from: &str,
    ) -> Result<RwLockReadGuard<'_, ()>> {
        let machine = &self.shard(shard).state;
        blocking(|| machine.list_ahead(checkpoint))?;
        if shard != 0 {
            self.shard(0).state.applied().until(checkpoint.after).await;
        }
        let writing = machine.writing().await;
        for point in checkpoint.all_partitions().collect::<Vec<_>>() {
            let at = place(point.place);
            match blocking(|| self.registry().partition(at)) {
                // The local metadata shard is further ahead and has deleted the topic.
                Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
                partition => self.catch_up(&*partition?, at, point.end, from).await?,
            }
        }
        Ok(writing)
    }

    /// Copies a partition's missing records up to offset `end` from the node at address `from`.
    async fn catch_up(&self, partition: &Partition, at: TopicIdPartition, end: Offset, from: &str) -> Result<()> {
        let (at, first) = (raw(at), &self.shard(0).state);
        while partition.local_log().end() < end {
            // After a restart, the topic may have been created by an entry that is not applied yet.
            let is_decided = first.catalog().name_of(place(at).0).is_some();
            let after =
                first.catalog().horizon().or(is_decided.then(|| first.applied().index() + 1)).unwrap_or(u64::MAX);
            let request = Request::Fetch { place: at, from: partition.local_log().end(), until: end, after };
            let fetched: Option<Result<Vec<Batch>, Fault>> = self.ask(from, Lane::Bulk, &request, BULK_TIMEOUT).await;
            let batches = fetched.transpose().map_err(|fault| Error::Unsupported { what: fault.to_string() })?;
            let batches =
                batches.filter(|batches| !batches.is_empty()).ok_or_else(|| self.proposals().timeout_error())?;
            let size = batches.iter().map(|batch| batch.bytes.len()).sum();
            self.throttle(size).await;
            let copied = blocking(|| {
                batches.into_iter().try_for_each(|Batch { base, end, max_timestamp, bytes }| {
                    let (mut bytes, count) = (Vec::from(bytes), (end - base) as u32);
                    let max_timestamp = Timestamp(max_timestamp);
                    partition.copy(base..end, EncodedBatch { bytes: &mut bytes, count, max_timestamp })
                })
            });
            if copied.as_ref().is_err_and(Error::is_full) {
                DiskSpace(self).record_failed_copy(size);
            }
            copied?;
        }
        Ok(())
    }
}

impl RecordFetcher for Node {
    fn supply(&self, partition: Arc<Partition>, place: TopicIdPartition, end: Offset) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if self.is_recovering() {
                return blocking(|| partition.skip_to(end)).is_ok(); // RECOVERY-4
            }
            // The leader has every committed record, and most members of a large cluster have none.
            let info = partition.replicated().map(|it| self.proposals().layout().shard_of(it.shard));
            let info = info.filter(|shard| self.shard_ids().contains(shard)).map(|shard| self.shard_info(shard));
            let mut others = Vec::from_iter(self.members().into_iter().filter(|(id, _)| !self.is(*id)));
            others.compact_sort_by_key(|(id, _)| info.as_ref().map(|info| (info.leader != Some(*id), !info.has(*id))));
            for (_, member) in others {
                if self.catch_up(&partition, place, end, &member.address).await.is_ok() {
                    return true;
                }
            }
            false
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::broker::Broker;
    use crate::cluster::config::ClusterConfig;
    use crate::common::record::Record;
    use crate::platform::fs::Simulated;
    use crate::platform::fs::simulated::{Fault as DiskFault, FaultKind, OpKind};

    /// The caller would mistake such a response for a compaction gap, and count as complete without the records.
    #[test]
    fn fetch_from_half_discarded_replica_fails() {
        let disk = Simulated::memory();
        let broker = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
        let broker = broker.cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open().expect("a node");
        let orders = broker.topic("orders").create().expect("made");
        orders.producer().expect("a producer").produce(Record::new("paid")).expect("sent");
        // Wait until the node has finished writing its own files.
        let is_settled = || disk.read_file("/data/cluster/shard-0").is_ok();
        while !is_settled() {
            std::thread::yield_now();
        }
        disk.fail(DiskFault::once(FaultKind::Eio).only(OpKind::Remove));
        orders.partition(0).expect("there").discard().expect_err("it stops halfway");
        let fetched = broker.cluster().expect("a cluster").node().fetch((orders.id().0, 0), 0, 1);
        assert!(fetched.is_err(), "{fetched:?}");
    }
}
