//! How the replicas of a shard reach each other: openraft's requests over the nodes' connections.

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

use crate::network::cluster::request::{Replica, Request, decode, encode};
use crate::network::peer::{Lane, Peers};
use crate::network::raft::machine::Ledger;
use crate::network::raft::wal::Wal;
use crate::network::raft::{LogId, NodeId, ShardId, Types, Vote};

/// How long to leave a replica alone that could not be reached.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the news of a commit waits for the next entries, to go with them.
const NEWS_LINGER: Duration = Duration::from_millis(1);
/// How long a replica's answer stands for the next one.
const ANSWER_AGE_MAX: Duration = Duration::from_millis(20);
/// How long a replica may take to fetch what it misses.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// Makes the links of one shard.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    pub(crate) shard: ShardId,
    pub(crate) peers: Peers,
    /// Where this node can be asked for records.
    pub(crate) here: String,
    /// The first shard's, which knows where everybody is now.
    pub(crate) members: Arc<Ledger>,
    pub(crate) wal: Arc<Wal>,
}

/// One shard's way to one node.
#[derive(Debug)]
pub(crate) struct Link {
    links: Links,
    target: NodeId,
    /// Where it was when it joined.
    address: String,
    /// The last entry that it has confirmed, and when.
    confirmed: Option<(LogId, Instant)>,
    /// News of a commit that lingers.
    news: JoinSet<()>,
}

type AskError<E = RaftError<NodeId>> = RPCError<NodeId, BasicNode, E>;

impl RaftNetworkFactory<Types> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Link {
        Link { links: self.clone(), target, address: node.addr.clone(), confirmed: None, news: JoinSet::new() }
    }
}

impl Links {
    /// Waits until what a request calls committed is on this node's disk (S-2).
    async fn until_true(&self, request: &AppendEntriesRequest<Types>) -> Result<(), NetworkError> {
        let Some(committed) = request.leader_commit else { return Ok(()) };
        self.wal.until_synced(self.shard, committed.index).await.map_err(|error| NetworkError::new(&error))
    }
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
    fn tell_later(&mut self, request: AppendEntriesRequest<Types>, timeout: Duration) {
        let (links, address, replica) = (self.links.clone(), self.address(), self.replica());
        self.news.spawn(async move {
            sleep(NEWS_LINGER).await;
            if links.until_true(&request).await.is_ok() {
                // The next heartbeat says it again.
                let _ = links
                    .peers
                    .call(&address, Lane::Control, encode(&Request::Append(replica, request)), timeout)
                    .await;
            }
        });
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        lane: Lane,
        request: &Request,
        timeout: Duration,
    ) -> Result<T, NetworkError> {
        let answer = self.links.peers.call(&self.address(), lane, encode(request), timeout).await;
        let answer = answer.map_err(|error| NetworkError::new(&error)).and_then(|answer| {
            decode(&answer).ok_or_else(|| AnyError::error("the answer is none of this release").into())
        });
        if answer.is_err() {
            // openraft tries again at once, and a host on which nobody listens refuses as fast.
            sleep(PAUSE).await;
        }
        answer
    }

    async fn ask_raft<T: DeserializeOwned>(
        &self,
        lane: Lane,
        request: &Request,
        option: &RPCOption,
    ) -> Result<T, AskError> {
        let answer: Result<T, RaftError<NodeId>> = self.ask(lane, request, option.hard_ttl()).await?;
        answer.map_err(|error| RemoteError::new(self.target, error).into())
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, AskError> {
        self.news.abort_all();
        self.news.detach_all();
        if self.is_only_news(&request) {
            self.tell_later(request, option.hard_ttl());
            return Ok(AppendEntriesResponse::Success);
        }
        self.links.until_true(&request).await?;
        let last = request.entries.last().map(|last| last.log_id);
        let lane = if last.is_some() { Lane::Bulk } else { Lane::Control };
        let response: AppendEntriesResponse<NodeId> =
            self.ask_raft(lane, &Request::Append(self.replica(), request), &option).await?;
        self.confirmed = last.filter(|_| response.is_success()).map(|last| (last, Instant::now()));
        Ok(response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, AskError> {
        self.ask_raft(Lane::Control, &Request::Vote(self.replica(), request), &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<Types, Fatal<NodeId>>> {
        let (replica, from) = (self.replica(), self.links.here.clone());
        let request = Request::Install { replica, vote, checkpoint: snapshot.snapshot, from };
        let installing = self.ask::<Result<SnapshotResponse<NodeId>, String>>(Lane::Bulk, &request, INSTALL_TIMEOUT);
        let answer = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            answer = installing => answer?,
        };
        answer.map_err(|reason| NetworkError::from(AnyError::error(reason)).into())
    }
}
