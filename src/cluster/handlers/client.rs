//! Handlers for the [requests](crate::cluster::protocol::client) of members that have no replica of a partition, and of backups.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use tokio::time::timeout;

use crate::broker::partition::Partition;
use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::broker::topic::knowledge::Freshness;
use crate::cluster::compat::PEER_LEVEL_MIN;
use crate::cluster::handlers::backup::{current_snapshot, refuse_old_tool, report_old_tool};
use crate::cluster::node::Node;
use crate::cluster::protocol::client::{ClientRequest, ClusterMetadata, FetchResponse, TopicListVersion};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Fault, UNKNOWN_REQUEST, encode};
use crate::cluster::raft::command::{RawPartitionKey, place};
use crate::cluster::raft::log_store::REQUEST_BYTES;
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::{NodeId, Raft, ShardId};
use crate::cluster::status::ClusterStatus;
use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::proxy::FetchResult;
use crate::log::{Cursor, Log};

/// The longest time that a long poll is held, whatever the client requests.
const HOLD_MAX: Duration = Duration::from_secs(5);

fn hold(ms: u32) -> Duration {
    Duration::from_millis(ms.into()).min(HOLD_MAX)
}

fn shard_of(node: &Node, partition: &Partition) -> Option<ShardId> {
    Some(node.proposals().layout().shard_of(partition.replicated()?.shard))
}

fn refused(error: Error) -> Fault {
    Fault::Refused(error.to_string())
}

impl Node {
    /// Handles the request of a reader, and returns the encoded response.
    pub(crate) async fn handle_client_request(&self, request: ClientRequest, caller: NodeId) -> Vec<u8> {
        match request {
            ClientRequest::Metadata { .. } => encode(&self.metadata()),
            ClientRequest::Read { place, from, bytes, hold_ms } => {
                encode(&self.read(place, from, bytes as usize, hold(hold_ms)).await)
            }
            ClientRequest::Find(at, start) => encode(&blocking(|| {
                self.query_log(at, |log| match start {
                    // The caller checks whether the offset is in range.
                    Start::Offset(offset) => Ok(offset),
                    start => log.offset_of(start, Visibility::APPENDED),
                })
            })),
            ClientRequest::TimeOfNext(at, from) => encode(&blocking(|| {
                self.query_log(at, |log| log.time_of_next(from, log.visible_end(Visibility::APPENDED)))
            })),
            // A backup greets as a node without an ID.
            ClientRequest::CurrentSnapshot { shard, from } if caller != 0 => {
                encode(&current_snapshot(self, shard, from).await)
            }
            ClientRequest::SnapshotForLevel { shard, from, level } if level >= PEER_LEVEL_MIN => {
                report_old_tool(self, level);
                encode(&current_snapshot(self, shard, from).await)
            }
            ClientRequest::SnapshotForLevel { .. }
            | ClientRequest::CurrentSnapshot { .. }
            | ClientRequest::SnapshotForQueues => encode(&Err::<(), _>(refuse_old_tool(self))),
            ClientRequest::Propose => encode(&Err::<(), _>(Fault::Refused(UNKNOWN_REQUEST.into()))),
            ClientRequest::Status => encode(&ClusterStatus::of(self)),
        }
    }

    fn metadata(&self) -> Option<ClusterMetadata> {
        // The caller takes the number of shards from `leaders`, which is empty until the replicas have started.
        let identity = self.identity().filter(|_| !self.rafts().is_empty())?;
        let state = self.metadata_state().filter(|state| state.members().last_id > 0)?;
        let version = self.registry().version();
        let mut leaders: Vec<_> = self.shard_infos().map(|shard_info| shard_info.leader).collect();
        let layout = identity.layout.with_shards(leaders.len() as u32);
        let more = Some((layout, leaders.split_off(layout.buckets as usize)));
        Some(ClusterMetadata {
            cluster: identity.cluster,
            seen: TopicListVersion { node: identity.node, incarnation: identity.incarnation, version },
            applied: state.applied().index(),
            members: self.members().into_iter().map(|(id, member)| (id, member.address)).collect(),
            leaders,
            topics: None,
            more,
        })
    }

    /// Returns the partition `at` and its log if this node stores a complete replica of it. Internal topics are
    /// refused, because they contain data such as user credentials. Only the state of queues is served.
    fn served(&self, at: RawPartitionKey) -> Result<(Arc<Partition>, Arc<Log>), Fault> {
        let partition = self.registry().partition(place(at)).map_err(refused)?;
        if partition.name().topic.is_internal() && !place(at).0.is_spread() {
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
        let (partition, _) = blocking(|| self.served(at))?;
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

    async fn read(&self, at: RawPartitionKey, from: Offset, bytes: usize, hold: Duration) -> FetchResponse {
        let Ok((partition, log)) = blocking(|| self.served(at)) else { return FetchResponse::Elsewhere };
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
        answer: impl FnOnce(&Arc<Log>) -> Result<T>,
    ) -> Result<FetchResult<T>, Fault> {
        let (partition, log) = self.served(at)?;
        if self.is_catching_up(&partition) {
            return Err(Fault::NotReady);
        }
        let answer = answer(&log).map_err(refused)?;
        Ok(FetchResult { log: log.start()..log.end(), answer })
    }
}
