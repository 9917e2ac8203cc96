//! Handlers for [requests from cluster clients](crate::cluster::protocol::client), and from members that have no
//! replica of a partition.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use tokio::time::{Instant, timeout};

use crate::batch::validate;
use crate::broker::partition::Partition;
use crate::broker::partition::atomic_batch::check_partition_batches;
use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::broker::topic::knowledge::Freshness;
use crate::broker::topic::metadata::Entry;
use crate::cluster::compat::REPORT_LEVEL;
use crate::cluster::handlers::backup::{current_snapshot, refuse_old_tool, report_old_tool};
use crate::cluster::node::{Node, redirect};
use crate::cluster::protocol::client::{ClientRequest, ClusterMetadata, FetchResponse, ITEMS_MAX, TopicListVersion};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Fault, Proposed, attempt_timeout, encode};
use crate::cluster::raft::catalog::listed;
use crate::cluster::raft::command::{Command, Item, RawPartitionKey, RequestId, place};
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, Raft, ShardId};
use crate::cluster::rpc::Hello;
use crate::cluster::status::ClusterStatus;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::proxy::FetchResult;
use crate::log::{Cursor, Log};

/// The longest time that a long poll is held, whatever the client requests.
const HOLD_MAX: Duration = Duration::from_secs(5);

/// The limit on the total decompressed size of the record batches in one write request from a cluster client.
const UNPACKED_BYTES: usize = 64 << 20;

fn hold(ms: u32) -> Duration {
    Duration::from_millis(ms.into()).min(HOLD_MAX)
}

fn shard_of(node: &Node, partition: &Partition) -> Option<ShardId> {
    Some(node.proposals().layout().shard_of(partition.replicated()?.shard))
}

fn refused(error: Error) -> Fault {
    Fault::Refused(error.to_string())
}

/// Validates the batches in a client's proposal. The records are not checked again when they are appended.
fn checked(mut items: Vec<Item>) -> Result<Vec<Item>> {
    let mut unpacked_left = UNPACKED_BYTES;
    for item in &mut items {
        if let Item::Atomic { batches, .. } = item {
            check_partition_batches(batches)?;
        }
        // Other items are validated when they are applied, with the same result on every node.
        let Item::Append { count, max_timestamp, batch, .. } = item else { continue };
        let mut bytes = Vec::from(std::mem::take(batch));
        let its = validate::check(&mut bytes, &mut unpacked_left)
            .map_err(|error| Error::InvalidRecord { what: error.to_string() })?;
        if its.count != *count {
            let what = format!("the batch has {} records, but the request declares {count}", its.count);
            return Err(Error::InvalidRecord { what });
        }
        (*max_timestamp, *batch) = (its.max_timestamp.0, bytes.into());
    }
    Ok(items)
}

impl Node {
    /// Handles a request that a cluster client may make, and returns the encoded response. A member may also read the state
    /// of queues.
    pub(crate) async fn handle_client_request(&self, visit: ClientRequest, from: NodeId) -> Vec<u8> {
        // A backup greets as a node without an ID.
        let (is_member, is_backup) = (from != Hello::CLIENT, from == 0);
        match visit {
            ClientRequest::Metadata { seen, after, hold_ms } => {
                encode(&self.metadata(seen, after, hold(hold_ms)).await)
            }
            ClientRequest::Propose { shard, client_id: client, number, after, items } => {
                let origin = RequestId { node: client | RequestId::CLIENT_BIT, incarnation: 0, number };
                encode(&self.propose_for(shard, origin, after, items).await)
            }
            ClientRequest::Read { place, from, bytes, hold_ms } => {
                encode(&self.read(place, from, bytes as usize, hold(hold_ms), is_member).await)
            }
            ClientRequest::Find(at, start) => encode(&blocking(|| {
                self.query_log(at, is_member, |log| match start {
                    // The caller checks whether the offset is in range.
                    Start::Offset(offset) => Ok(offset),
                    start => log.offset_of(start, Visibility::APPENDED),
                })
            })),
            ClientRequest::TimeOfNext(at, from) => encode(&blocking(|| {
                self.query_log(at, is_member, |log| log.time_of_next(from, log.visible_end(Visibility::APPENDED)))
            })),
            // The backup of 0.1.2 would miss waiting jobs of such queues.
            ClientRequest::CurrentSnapshot { .. }
                if (is_backup || !is_member) && self.registry().ids().iter().any(|id| id.is_spread()) =>
            {
                encode(&Err::<(), _>(refuse_old_tool(self)))
            }
            ClientRequest::CurrentSnapshot { shard, from } | ClientRequest::SnapshotForQueues { shard, from } => {
                if is_backup || !is_member {
                    report_old_tool(self, REPORT_LEVEL);
                }
                encode(&current_snapshot(self, shard, from).await)
            }
            ClientRequest::SnapshotForLevel { shard, from, level } => {
                report_old_tool(self, level);
                encode(&current_snapshot(self, shard, from).await)
            }
            ClientRequest::Status => encode(&ClusterStatus::of(self)),
        }
    }

    async fn metadata(&self, seen: Option<TopicListVersion>, after: u64, hold: Duration) -> Option<ClusterMetadata> {
        // The caller takes the number of shards from `leaders`, which is empty until the replicas have started.
        let identity = self.identity().filter(|_| !self.rafts().is_empty())?;
        let state = self.metadata_state().filter(|state| state.members().last_id > 0)?;
        timeout(ATTEMPT_TIMEOUT, state.applied().until(after)).await.ok()?;
        let now = |version| TopicListVersion { node: identity.node, incarnation: identity.incarnation, version };
        let is_new = || (seen != Some(now(self.registry().version()))).then_some(());
        // On timeout the client gets a response without a topic list.
        let _ = timeout(hold, self.registry().changed().until(is_new)).await;
        timeout(ATTEMPT_TIMEOUT, async { state.applied().until(state.catalog().until_horizon().await).await })
            .await
            .ok()?;
        // Read these before the list, so that the list covers `applied` and is at least as new as `version`.
        let (applied, version) = (state.applied().index(), self.registry().version());
        let seen_now = now(version);
        let for_client =
            |(name, Entry { id, config })| listed(&name, &Entry { id, config: Arc::new(config.for_cluster_clients()) });
        let topics = || self.registry().context().meta.topics().into_iter().map(for_client).collect();
        let topics = (seen != Some(seen_now)).then(|| blocking(topics));
        // PLACE-2: the list must not be ahead of `applied` either.
        state.catalog().horizon().filter(|horizon| *horizon <= applied)?;
        let mut leaders: Vec<_> = self.shard_infos().map(|shard_info| shard_info.leader).collect();
        let layout = identity.layout.with_shards(leaders.len() as u32);
        let more = Some((layout, leaders.split_off(layout.buckets as usize)));
        Some(ClusterMetadata {
            cluster: identity.cluster,
            seen: seen_now,
            applied,
            members: self.members().into_iter().map(|(id, member)| (id, member.address)).collect(),
            leaders,
            topics,
            more,
        })
    }

    async fn propose_for(&self, shard: ShardId, origin: RequestId, after: u64, items: Vec<Item>) -> Proposed {
        let late = Instant::now() + attempt_timeout(items.iter().map(Item::weight).sum());
        let listed = self.metadata_state().filter(|_| (shard as usize) < self.rafts().len()).ok_or(Fault::NotReady)?;
        timeout(ATTEMPT_TIMEOUT, listed.applied().until(after)).await.map_err(|_| Fault::NotReady)?;
        let meta = &self.registry().context().meta;
        let is_allowed = |item: &Item| {
            let key = item.shard_for_client(|topic| meta.is_internal(topic));
            key.is_some_and(|key| self.proposals().layout().lineage(key).any(|its| its == shard))
        };
        if items.len() > ITEMS_MAX || !items.iter().all(is_allowed) {
            return Err(Fault::Refused("only a member of the cluster may make this request".into()));
        }
        let items = blocking(|| checked(items)).map_err(refused)?;
        let limit = self.registry().policy().topics_max;
        if items.iter().any(|item| matches!(item, Item::Create { .. })) && meta.count() >= limit {
            return Err(Fault::Refused(format!("the cluster has reached its limit of {limit} topics")));
        }
        let command = Command {
            origin,
            at: self.entry_time().await.0,
            // Use this node's applied index, which is known to exist, and not the client's value.
            after: listed.applied().index(),
            items,
        };
        let committed = redirect::commit(self, shard, command, late).await.map_err(|_| Fault::NotReady)?;
        let entry = committed.entries.iter().find(|(its, _)| *its == shard).map(|(_, entry)| *entry);
        Ok((entry.unwrap_or_default(), committed.result))
    }

    /// Returns the partition `at` and its log if this node stores a complete replica of it. Internal topics are
    /// refused, because they contain data such as user credentials, unless the caller `is_member` and may lack a replica.
    fn served(&self, at: RawPartitionKey, is_member: bool) -> Result<(Arc<Partition>, Arc<Log>), Fault> {
        let partition = self.registry().partition(place(at)).map_err(refused)?;
        if partition.name().topic.is_internal() && !(is_member && place(at).0.is_spread()) {
            return Err(refused(Error::UnknownTopic { topic: place(at).0.to_string() }));
        }
        let log = Arc::clone(partition.log());
        let is_complete = shard_of(self, &partition).is_some_and(|shard| self.is_complete(shard));
        if is_complete && log.remote().is_none() { Ok((partition, log)) } else { Err(Fault::NotReady) }
    }

    /// Returns the deduplication state that a partition keeps for a named producer, including every acknowledged write.
    /// Fails unless this node is the partition's leader.
    pub(crate) async fn producer_state(
        &self,
        at: RawPartitionKey,
        ids: &[i64],
        epoch: i16,
    ) -> Result<Result<ProducerEntry, i16>, Fault> {
        let (partition, _) = blocking(|| self.served(at, false))?;
        if self.is_current(&partition).await {
            Ok(partition.local_producer_entry(ids, epoch))
        } else {
            Err(Fault::NotLeader(None))
        }
    }

    /// Returns the offset after every acknowledged record of a partition. Fails unless this node is its leader.
    pub(crate) async fn confirmed_end(&self, at: RawPartitionKey) -> Result<Offset, Fault> {
        let partition = blocking(|| self.registry().partition(place(at))).map_err(refused)?;
        let shard = shard_of(self, &partition).filter(|shard| self.leads(*shard) && self.is_complete(*shard));
        // After a split, the child has the later records.
        let is_current = shard.is_some() && self.is_current(&partition).await && shard == shard_of(self, &partition);
        if is_current { Ok(partition.log().end()) } else { Err(Fault::NotLeader(None)) }
    }

    async fn read(
        &self,
        at: RawPartitionKey,
        from: Offset,
        bytes: usize,
        hold: Duration,
        is_member: bool,
    ) -> FetchResponse {
        let Ok((partition, log)) = blocking(|| self.served(at, is_member)) else { return FetchResponse::Elsewhere };
        if !hold.is_zero() {
            // On timeout the reader gets an empty response.
            let has_more = || (log.end() > from).then_some(());
            let _ = timeout(hold, partition.visibility_notify(Visibility::APPENDED).until(has_more)).await;
        }
        let may_say_so = match from.cmp(&log.end()) {
            Ordering::Less => true,
            // A node without a quorum receives no new records, so send the reader elsewhere.
            Ordering::Equal => shard_of(self, &partition).is_some_and(|shard| self.has_quorum(shard)),
            Ordering::Greater => self.is_current(&partition).await,
        };
        if !may_say_so || self.is_catching_up(&partition) {
            return FetchResponse::Elsewhere;
        }
        let read = || -> Result<FetchResponse> {
            let (mut cursor, end) = (Cursor::mapped(Arc::clone(&log), from), log.end());
            let (mut batches, mut taken) = (Vec::new(), 0);
            while taken < bytes.min(REQUEST_BYTES)
                && let Some(fetched) = cursor.next(end)?
            {
                taken += fetched.len();
                batches.push(Bytes::copy_from_slice(fetched.bytes()));
            }
            // If corrupt records were skipped, another node may still have them.
            match cursor.take_skipped().is_empty() {
                true => Ok(FetchResponse::Some { log: log.start()..log.end(), next: cursor.position(), batches }),
                false => Ok(FetchResponse::Elsewhere),
            }
        };
        match blocking(read) {
            Err(Error::OffsetOutOfRange { first, end, .. }) => FetchResponse::OutOfRange(first..end),
            read => read.unwrap_or(FetchResponse::Elsewhere),
        }
    }

    /// Returns whether a reader should ask another node, because this one would report an outdated log end.
    fn is_catching_up(&self, partition: &Partition) -> bool {
        self.proposals().freshness(Some(partition.shard())) == Freshness::CatchingUp
    }

    /// Returns the local Raft replica of the partition's shard.
    fn raft_of(&self, partition: &Partition) -> Option<&Raft> {
        self.rafts().get(shard_of(self, partition)? as usize)
    }

    /// Returns whether a quorum confirms that this node leads the partition, which means that the node has every
    /// acknowledged record.
    async fn is_current(&self, partition: &Partition) -> bool {
        let Some(raft) = self.raft_of(partition) else { return false };
        raft.metrics().borrow().state == ServerState::Leader
            && timeout(ATTEMPT_TIMEOUT, raft.ensure_linearizable()).await.is_ok_and(|asked| asked.is_ok())
    }

    fn query_log<T>(
        &self,
        at: RawPartitionKey,
        is_member: bool,
        answer: impl FnOnce(&Arc<Log>) -> Result<T>,
    ) -> Result<FetchResult<T>, Fault> {
        let (partition, log) = self.served(at, is_member)?;
        if self.is_catching_up(&partition) {
            return Err(Fault::NotReady);
        }
        let answer = answer(&log).map_err(refused)?;
        Ok(FetchResult { log: log.start()..log.end(), answer })
    }
}
