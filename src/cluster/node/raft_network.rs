//! openraft's network interface, implemented on the node-to-node RPC connections.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{Fatal, NetworkError, RPCError, RaftError, RemoteError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{AnyError, BasicNode, OptionalSend, RaftNetwork, RaftNetworkFactory};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::confirmation::{FollowerContact, LeaseInstant};
use crate::cluster::node::learner_pacer::LearnerPacer;
use crate::cluster::node::peer_table::PeerTable;
use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::{BULK_TIMEOUT, Installed, Replica, Request, decode, encode};
use crate::cluster::protocol::snapshot_chunk::chunks;
use crate::cluster::raft::runtime::VOTE_TIMEOUT;
use crate::cluster::raft::state_machine::ShardState;
use crate::cluster::raft::wal::{Wal, lacks_records, weight};
use crate::cluster::raft::{LogId, NodeId, ShardId, Types, Vote};
use crate::cluster::rpc::{Lane, RpcClient};
use crate::common::sorted::SortedMap;
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;

/// The backoff after a failed RPC to a replica.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a Raft leader delays telling a follower the new commit index, so that the index can be sent with the next
/// entries.
const COMMIT_LINGER: Duration = Duration::from_millis(1);
/// The maximum age of a follower's last acknowledgement for the leader to skip waiting on it. Within this time, an
/// AppendEntries request that only advances the commit index is reported to openraft as successful at once.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(20);
/// The size from which an AppendEntries request may take a whole heartbeat interval on the slowest supported link.
const SLOW_REQUEST_BYTES: usize = 64 << 10;
/// The time allowed for a replica to install a snapshot, including fetching the records that it lacks.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// The factory for one shard's Raft connections, and the state that they share.
#[derive(Debug)]
pub(crate) struct NetworkFactory {
    pub(crate) shard: ShardId,
    pub(crate) peers: RpcClient,
    /// This node's address, from which a follower fetches records when it installs a snapshot.
    pub(crate) here: String,
    /// The metadata shard's state, which has the committed address of every member.
    pub(crate) members: Arc<ShardState>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) wal: Arc<Wal>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) contacts: Arc<Mutex<SortedMap<NodeId, FollowerContact>>>,
    /// Set only in the metadata shard.
    pub(crate) learner_pacer: Option<Arc<LearnerPacer>>,
}

/// One shard's Raft connection to one other node.
#[derive(Debug)]
pub(crate) struct ReplicaConnection {
    links: Arc<NetworkFactory>,
    target: NodeId,
    /// The address that the remote node had when it joined the shard. Used if the cluster's member list has no address
    /// for that node.
    address: String,
    /// The last Raft entry that the remote follower acknowledged, and the time of the acknowledgement.
    confirmed: Option<(LogId, Instant)>,
    /// The task that tells the follower the new commit index after a short delay, unless newer entries carry the index
    /// first.
    delayed_commit: JoinSet<()>,
    flight: Option<InFlightAppend>,
    /// The time at which the last request with entries was sent.
    sent_at: Option<Instant>,
}

/// An AppendEntries request in flight. openraft gives up on a request after one heartbeat interval and retries. The
/// retry waits for this request instead of sending the entries again, because on a slow link or disk they would
/// otherwise never arrive.
#[derive(Debug)]
struct InFlightAppend {
    prev_log_id: Option<LogId>,
    last: LogId,
    /// The single task that sends this AppendEntries request and yields the response. It keeps running after openraft
    /// stops waiting.
    answer: JoinSet<Result<AppendEntriesResponse<NodeId>, RaftRpcError>>,
}

type RaftRpcError<E = RaftError<NodeId>> = RPCError<NodeId, BasicNode, E>;

impl RaftNetworkFactory<Types> for Arc<NetworkFactory> {
    type Network = ReplicaConnection;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> ReplicaConnection {
        ReplicaConnection {
            links: Arc::clone(self),
            target,
            address: node.addr.clone(),
            confirmed: None,
            delayed_commit: JoinSet::new(),
            flight: None,
            sent_at: None,
        }
    }
}

impl NetworkFactory {
    /// Sends an AppendEntries request to a follower. First waits until the entries that the request reports as
    /// committed are fsynced on this leader (invariant STORE-2).
    async fn append(
        self: Arc<Self>,
        address: String,
        replica: Replica,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<NodeId>, RaftRpcError> {
        if let Some(committed) = request.leader_commit {
            self.wal.until_synced(self.shard, committed.index).await.map_err(|error| NetworkError::new(&error))?;
        }
        if let Some(last) = request.entries.iter().rfind(|entry| lacks_records(entry)).map(|entry| entry.log_id.index)
            && last > request.leader_commit.map_or(0, |it| it.index).max(self.wal.known_committed(self.shard))
        {
            sleep(PAUSE).await;
            let error = AnyError::error("the records of an uncommitted entry are lost"); // STAGED-4
            return Err(NetworkError::from(error).into());
        }
        let lane = if request.entries.is_empty() { Lane::Control } else { Lane::Bulk };
        let has_majority = self.proposals.queue(self.shard).has_majority();
        let asked_at = LeaseInstant::now();
        let answer =
            self.ask(&address, lane, &Request::Append { replica, request, has_majority }, BULK_TIMEOUT).await?;
        let response: AppendEntriesResponse<NodeId> = map_remote_error(replica, answer)?;
        if response.is_success() {
            let mut contacts = self.contacts.lock();
            // A heartbeat can overtake a large request.
            let asked_at = contacts.get(&replica.node).map_or(asked_at, |last| last.asked_at.max(asked_at));
            contacts.insert(replica.node, FollowerContact { asked_at, answered_at: Instant::now() });
        }
        Ok(response)
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        address: &str,
        lane: Lane,
        request: &Request,
        timeout: Duration,
    ) -> Result<T, NetworkError> {
        let answer = match request.replica().and_then(|replica| self.peer_table.outdated(replica.node)) {
            Some(reason) => Err(AnyError::error(reason).into()),
            None => self
                .peers
                .call(address, lane, encode(request), timeout)
                .await
                .map_err(|error| NetworkError::new(&error)),
        };
        let answer = answer.and_then(|answer| {
            decode(&answer).ok_or_else(|| {
                AnyError::error("cannot decode the response; the peer may run an incompatible release").into()
            })
        });
        if answer.is_err() {
            // Back off: openraft retries immediately, and a closed port refuses the connection just as fast.
            sleep(PAUSE).await;
        }
        answer
    }
}

#[allow(clippy::result_large_err, reason = "the error is openraft's")]
fn map_remote_error<T>(replica: Replica, answer: Result<T, RaftError<NodeId>>) -> Result<T, RaftRpcError> {
    answer.map_err(|error| RemoteError::new(replica.node, error).into())
}

impl ReplicaConnection {
    fn address(&self) -> String {
        let NetworkFactory { peer_table, members, .. } = &*self.links;
        let known = peer_table.address_of(self.target).or_else(|| members.address_of(self.target));
        known.unwrap_or_else(|| self.address.clone())
    }

    fn replica(&self) -> Replica {
        Replica { shard: self.links.shard, node: self.target }
    }

    /// Returns whether `request` has no entries and only advances the commit index of a follower that responded
    /// recently. A heartbeat that confirms leadership for a read never qualifies, because openraft sends it on a new
    /// connection.
    fn is_commit_only(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let is_fresh =
            |(last, at): (LogId, Instant)| Some(last) == request.prev_log_id && at.elapsed() < ANSWER_AGE_MAX;
        request.entries.is_empty() && self.confirmed.is_some_and(is_fresh)
    }

    /// Returns whether a heartbeat should accompany `request`. openraft holds back its own heartbeats until it gives up on
    /// the request, although one may be overdue already: the leader sends none while it appends large entries.
    fn needs_heartbeat(&self, request: &AppendEntriesRequest<Types>) -> bool {
        request.entries.iter().map(weight).sum::<usize>() >= SLOW_REQUEST_BYTES
            && self.links.contacts.lock().get(&self.target).is_none_or(|it| it.answered_at.elapsed() >= ANSWER_AGE_MAX)
    }

    /// Sends an AppendEntries request without entries in the background after a short delay, unless a newer request
    /// replaces it. Without this, openraft would follow each entry with a separate commit notification, and the next
    /// entry would wait for the response.
    fn send_delayed(&mut self, request: AppendEntriesRequest<Types>) {
        let telling = Arc::clone(&self.links).append(self.address(), self.replica(), request);
        self.delayed_commit.spawn(async move {
            sleep(COMMIT_LINGER).await;
            // A failure is harmless, because the next heartbeat carries the commit index too.
            let _ = telling.await;
        });
    }

    /// Sends an AppendEntries request whose final entry is `last`. If an earlier request with a prefix of the same
    /// entries is still in flight, waits for that request instead.
    async fn send_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        last: LogId,
    ) -> Result<AppendEntriesResponse<NodeId>, RaftRpcError> {
        let behind = request.prev_log_id;
        let flight = match self.flight.take().filter(|flight| flight.prev_log_id == behind && flight.last <= last) {
            Some(flight) => {
                // Send a heartbeat meanwhile, or the follower would time out and campaign.
                self.send_delayed(AppendEntriesRequest { entries: Vec::new(), ..request });
                flight
            }
            None => {
                if let (Some(pacer), Some(sent_at)) = (&self.links.learner_pacer, self.sent_at) {
                    pacer.until_due(self.target, &request.entries, sent_at).await;
                }
                self.sent_at = Some(Instant::now());
                if self.needs_heartbeat(&request) {
                    self.send_delayed(AppendEntriesRequest { entries: Vec::new(), ..request });
                }
                let mut answer = JoinSet::new();
                answer.spawn(Arc::clone(&self.links).append(self.address(), self.replica(), request));
                InFlightAppend { prev_log_id: behind, last, answer }
            }
        };
        let sent = flight.last;
        let answer = self.flight.insert(flight).answer.join_next().await.expect("an in-flight request has a task");
        self.flight = None;
        let response = answer.map_err(|error| NetworkError::new(&error))??;
        self.confirmed = response.is_success().then(|| (sent, Instant::now()));
        Ok(if response.is_success() && sent < last {
            AppendEntriesResponse::PartialSuccess(Some(sent))
        } else {
            response
        })
    }
}

impl RaftNetwork<Types> for ReplicaConnection {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RaftRpcError> {
        self.delayed_commit.abort_all();
        self.delayed_commit.detach_all();
        if self.is_commit_only(&request) {
            self.send_delayed(request);
            return Ok(AppendEntriesResponse::Success);
        }
        self.confirmed = None;
        match request.entries.last().map(|last| last.log_id) {
            Some(last) => self.send_entries(request, last).await,
            None => Arc::clone(&self.links).append(self.address(), self.replica(), request).await,
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RaftRpcError> {
        let request = Request::Vote(self.replica(), request);
        map_remote_error(self.replica(), self.links.ask(&self.address(), Lane::Control, &request, VOTE_TIMEOUT).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let installing = async {
            let mut response = None;
            for piece in chunks(snapshot.snapshot.encode().into()) {
                let request = Request::Install { replica: self.replica(), vote, piece, from: self.links.here.clone() };
                let answer: Installed = self.links.ask(&self.address(), Lane::Bulk, &request, INSTALL_TIMEOUT).await?;
                response = answer.map_err(|reason| NetworkError::from(AnyError::error(reason)))?;
            }
            Ok(response
                .ok_or_else(|| NetworkError::from(AnyError::error("the follower expects more snapshot chunks")))?)
        };
        first(async { Err(cancel.await.into()) }, installing).await
    }
}
