//! How the replicas of a shard reach each other: openraft's requests over the nodes' connections.

use std::collections::BTreeMap;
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

use crate::cluster::proposals::Proposals;
use crate::cluster::protocol::node::{HAUL, Installed, Replica, Request, decode, encode};
use crate::cluster::protocol::snapshot_chunk::pieces;
use crate::cluster::raft::state_machine::Ledger;
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{LogId, NodeId, ShardId, Types, Vote};
use crate::cluster::rpc::{Lane, Peers};
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;

/// How long to leave a replica alone that could not be reached.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the news of a commit waits for the next entries, to go with them.
const NEWS_LINGER: Duration = Duration::from_millis(1);
/// How long a replica's answer stands for the next one.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(20);
/// How long a replica may take to fetch what it misses.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Makes the links of one shard.
#[derive(Debug)]
pub(crate) struct Links {
    pub(crate) shard: ShardId,
    pub(crate) peers: Peers,
    /// Where this node can be asked for records.
    pub(crate) here: String,
    /// The first shard's, which knows where everybody is now.
    pub(crate) members: Arc<Ledger>,
    pub(crate) wal: Arc<Wal>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) answered_at: Arc<Mutex<BTreeMap<NodeId, Instant>>>,
}

/// One shard's way to one node.
#[derive(Debug)]
pub(crate) struct Link {
    links: Arc<Links>,
    target: NodeId,
    /// Where it was when it joined.
    address: String,
    /// The last entry that it has confirmed, and when.
    confirmed: Option<(LogId, Instant)>,
    /// News of a commit that lingers.
    news: JoinSet<()>,
    flight: Option<Flight>,
}

/// Entries on their way. The engine waits for a heartbeat's time, and then asks again: over a thin link, or to a slow disk,
/// they would never arrive if they were sent anew.
#[derive(Debug)]
struct Flight {
    behind: Option<LogId>,
    last: LogId,
    /// One task: it comes to its end also where the engine asks no more.
    answer: JoinSet<Result<AppendEntriesResponse<NodeId>, AskError>>,
}

type AskError<E = RaftError<NodeId>> = RPCError<NodeId, BasicNode, E>;

impl RaftNetworkFactory<Types> for Arc<Links> {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Link {
        Link {
            links: Arc::clone(self),
            target,
            address: node.addr.clone(),
            confirmed: None,
            news: JoinSet::new(),
            flight: None,
        }
    }
}

impl Links {
    /// Sends entries, or none, once what the request calls committed is on this node's disk (S-2).
    async fn append(
        self: Arc<Self>,
        address: String,
        replica: Replica,
        request: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse<NodeId>, AskError> {
        if let Some(committed) = request.leader_commit {
            self.wal.until_synced(self.shard, committed.index).await.map_err(|error| NetworkError::new(&error))?;
        }
        let lane = if request.entries.is_empty() { Lane::Control } else { Lane::Bulk };
        let has_majority = self.proposals.line(self.shard).has_majority();
        let answer = self.ask(&address, lane, &Request::Append { replica, request, has_majority }, HAUL).await?;
        let response: AppendEntriesResponse<NodeId> = of_engine(replica, answer)?;
        if response.is_success() {
            self.answered_at.lock().insert(replica.node, Instant::now());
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
        let answer = self.peers.call(address, lane, encode(request), timeout).await;
        let answer = answer.map_err(|error| NetworkError::new(&error)).and_then(|answer| {
            decode(&answer).ok_or_else(|| AnyError::error("the answer is none of this release").into())
        });
        if answer.is_err() {
            // openraft tries again at once, and a host on which nobody listens refuses as fast.
            sleep(PAUSE).await;
        }
        answer
    }
}

#[allow(clippy::result_large_err, reason = "the error is openraft's")]
fn of_engine<T>(replica: Replica, answer: Result<T, RaftError<NodeId>>) -> Result<T, AskError> {
    answer.map_err(|error| RemoteError::new(replica.node, error).into())
}

impl Link {
    fn address(&self) -> String {
        self.links.members.address_of(self.target).unwrap_or_else(|| self.address.clone())
    }

    fn replica(&self) -> Replica {
        Replica { shard: self.links.shard, node: self.target }
    }

    /// Whether a request says nothing new but how much is committed. Never so where a leader makes sure that it still
    /// leads: the engine makes new links for that.
    fn is_only_news(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let is_fresh =
            |(last, at): (LogId, Instant)| Some(last) == request.prev_log_id && at.elapsed() < ANSWER_AGE_MAX;
        request.entries.is_empty() && self.confirmed.is_some_and(is_fresh)
    }

    /// Sends news of a commit unless another request comes first. The engine would follow each entry with a request of its
    /// own, and have the next entry wait for the answer.
    fn tell_later(&mut self, request: AppendEntriesRequest<Types>) {
        let telling = Arc::clone(&self.links).append(self.address(), self.replica(), request);
        self.news.spawn(async move {
            sleep(NEWS_LINGER).await;
            // The next heartbeat says it again.
            let _ = telling.await;
        });
    }

    /// Sends entries up to `last`, or waits on for the first of them if they are on their way.
    async fn send_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        last: LogId,
    ) -> Result<AppendEntriesResponse<NodeId>, AskError> {
        let behind = request.prev_log_id;
        let flight = match self.flight.take().filter(|flight| flight.behind == behind && flight.last <= last) {
            Some(flight) => {
                // Or it would take its leader for gone.
                self.tell_later(AppendEntriesRequest { entries: Vec::new(), ..request });
                flight
            }
            None => {
                let mut answer = JoinSet::new();
                answer.spawn(Arc::clone(&self.links).append(self.address(), self.replica(), request));
                Flight { behind, last, answer }
            }
        };
        let sent = flight.last;
        let answer = self.flight.insert(flight).answer.join_next().await.expect("it has its task");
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

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, AskError> {
        self.news.abort_all();
        self.news.detach_all();
        if self.is_only_news(&request) {
            self.tell_later(request);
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
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, AskError> {
        let request = Request::Vote(self.replica(), request);
        of_engine(self.replica(), self.links.ask(&self.address(), Lane::Control, &request, option.hard_ttl()).await?)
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
            for piece in pieces(encode(&snapshot.snapshot).into()) {
                let request = Request::Install { replica: self.replica(), vote, piece, from: self.links.here.clone() };
                let answer: Installed = self.links.ask(&self.address(), Lane::Bulk, &request, INSTALL_TIMEOUT).await?;
                response = answer.map_err(|reason| NetworkError::from(AnyError::error(reason)))?;
            }
            Ok(response.ok_or_else(|| NetworkError::from(AnyError::error("it waits for more of the checkpoint")))?)
        };
        first(async { Err(cancel.await.into()) }, installing).await
    }
}
