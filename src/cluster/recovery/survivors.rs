//! The recovering node's connections to the other survivors of the old cluster.

use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use crate::cluster::protocol::client::ClientRequest;
use crate::cluster::protocol::node::{BULK_TIMEOUT, Fault, Replica, Request, ShardInfo, decode, encode};
use crate::cluster::protocol::recovery::{RecoveryRequest, Survey};
use crate::cluster::raft::shared_bytes::decode_extended;
use crate::cluster::raft::{NodeId, ShardId};
use crate::cluster::rpc::{Lane, RpcClient};
use crate::cluster::status::ClusterStatus;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};

/// How long a member has to respond before it counts as missing.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// Another node of the old cluster that has responded.
#[derive(Clone, Debug)]
pub(super) struct Survivor {
    pub(super) address: String,
    pub(super) survey: Survey,
    peers: RpcClient,
}

impl Survivor {
    /// Sends a request and returns the node's response, which may be a refusal.
    ///
    /// # Errors
    /// [`Error::Io`] if the node does not respond.
    pub(super) async fn try_ask<T: DeserializeOwned>(&self, request: &Request) -> Result<Result<T, Fault>> {
        let response = self.peers.call(&self.address, Lane::Bulk, encode(request), BULK_TIMEOUT).await;
        let response = response.map_err(|error| self.error(&error.to_string()))?;
        decode(&response).ok_or_else(|| self.error("its response cannot be decoded"))
    }

    /// Sends a request that the node must carry out.
    pub(super) async fn ask<T: DeserializeOwned>(&self, request: RecoveryRequest) -> Result<T> {
        self.try_ask(&Request::Recovery(request)).await?.map_err(|fault| self.error(&fault.to_string()))
    }

    /// Returns the error for a failed copy from this node.
    pub(super) fn error(&self, cause: &str) -> Error {
        let name = &self.survey.name;
        let cause = format!("{cause}; check that node {name} is running, and start this node again to continue");
        Error::io("recover from", &self.address, std::io::Error::other(cause))
    }
}

/// The result of asking the members of the old cluster.
#[derive(Debug, Default)]
pub(super) struct Survivors {
    /// The nodes that have responded, ordered by node ID.
    pub(super) found: Vec<Survivor>,
    /// The addresses at which no node of the old cluster has responded.
    pub(super) silent: SortedSet<String>,
    /// The nodes that are running but have refused the request, as earlier releases do, by address.
    pub(super) unusable: SortedMap<String, Unusable>,
}

/// A running node of the old cluster that can be neither read nor stopped.
#[derive(Debug)]
pub(super) struct Unusable {
    /// Names the node, the cause and the remedy.
    pub(super) problem: String,
    /// The shards in which the node is in contact with a quorum.
    led: SortedSet<ShardId>,
}

impl Unusable {
    /// Describes the node at `address`, with requests that every release knows.
    async fn describe(peers: &RpcClient, address: &str, refusal: &str, shards: usize) -> Self {
        let ask = |request: Request| peers.call(address, Lane::Control, encode(&request), SURVEY_TIMEOUT);
        let status = ask(Request::Client(ClientRequest::Status)).await.ok();
        let status: ClusterStatus = status.and_then(|response| decode_extended(&response)).unwrap_or_default();
        let (node, mut led) = (status.node.unwrap_or(0), SortedSet::new());
        for shard in 0..shards as ShardId {
            let Ok(response) = ask(Request::DescribeShard(Replica { shard, node })).await else { break };
            led.extend(decode::<Option<ShardInfo>>(&response).flatten().and_then(|info| info.leader).map(|_| shard));
        }
        let name = status.members.iter().find(|member| member.id == node).map_or("?", |member| member.name.as_str());
        let problem = format!(
            "node {name} at {address} is running, but cannot take part ({refusal}); upgrade it to this release first, or \
             stop it for good to recover without its records"
        );
        Self { problem, led }
    }
}

impl Survivors {
    /// Asks the members that `own` knows, and those that they know in turn. `here` is this node's address.
    pub(super) async fn find(peers: &RpcClient, own: &Survey, here: &str) -> Self {
        let (mut all, mut asked) = (Self::default(), SortedSet::from([here.to_owned()]));
        loop {
            let surveys = all.found.iter().map(|survivor| &survivor.survey).chain([own]);
            let new = surveys.flat_map(|survey| &survey.addresses).filter(|address| asked.insert((*address).clone()));
            let new: Vec<String> = new.cloned().collect();
            if new.is_empty() {
                return all;
            }
            all.ask_all(peers, new, RecoveryRequest::Survey, SURVEY_TIMEOUT, own.replicas.len()).await;
        }
    }

    /// Adds the nodes that an earlier search has found and this one has missed. One late response must not make a survivor
    /// count as lost. If it has really stopped, [`freeze`](Self::freeze) notices.
    pub(super) fn keep(&mut self, earlier: Vec<Survivor>) {
        for mut survivor in earlier.into_iter().filter(|survivor| self.silent.remove(&survivor.address)) {
            // What it said about the state of the cluster may no longer be true.
            (survivor.survey.is_running, survivor.survey.sees_all_leaders) = (false, false);
            self.found.push(survivor);
        }
        self.sort();
    }

    fn sort(&mut self) {
        // A node may be known under several addresses.
        self.found.compact_sort_by_key(|survivor| survivor.survey.node);
        self.found.dedup_by_key(|survivor| survivor.survey.node);
    }

    /// Stops the replicas of all survivors, and replaces their surveys with the final ones.
    pub(super) async fn freeze(&mut self, peers: &RpcClient, own: &Survey) {
        let addresses = self.found.drain(..).map(|survivor| survivor.address).collect();
        let request = RecoveryRequest::Freeze { by: own.name.clone() };
        self.ask_all(peers, addresses, request, BULK_TIMEOUT, own.replicas.len()).await;
    }

    async fn ask_all(
        &mut self,
        peers: &RpcClient,
        addresses: Vec<String>,
        request: RecoveryRequest,
        timeout: Duration,
        shards: usize,
    ) {
        let (mut asking, request) = (JoinSet::new(), encode(&Request::Recovery(request)));
        for address in addresses {
            let (peers, request) = (peers.clone(), request.clone());
            asking.spawn(async move { (peers.call(&address, Lane::Bulk, request, timeout).await, address) });
        }
        for (response, address) in asking.join_all().await {
            match response.ok().and_then(|response| decode::<Result<Survey, Fault>>(&response)) {
                Some(Ok(survey)) => {
                    self.found.push(Survivor { address, survey, peers: peers.clone() });
                }
                Some(Err(Fault::Refused(refusal))) => {
                    let node = Unusable::describe(peers, &address, &refusal, shards).await;
                    self.unusable.insert(address, node);
                }
                _ => _ = self.silent.insert(address),
            }
        }
        self.sort();
    }

    /// Returns whether the old cluster works without the directory that `own` describes, which may be a backup.
    pub(super) fn is_cluster_alive(&self, own: &Survey) -> bool {
        let surveys = || self.found.iter().map(|survivor| &survivor.survey);
        let is_running = |id: &&NodeId| surveys().any(|survey| survey.node == **id && survey.is_running);
        let has_quorum = |shard: usize| {
            let best = surveys().map(|survey| survey.replica(shard as ShardId)).max_by_key(|replica| replica.last);
            let has_majority = |voters: &SortedSet<NodeId>| voters.iter().filter(is_running).count() > voters.len() / 2;
            best.is_some_and(|best| !best.quorums.is_empty() && best.quorums.iter().all(has_majority))
                || self.unusable.values().any(|node| node.led.contains(&(shard as ShardId)))
        };
        surveys().any(|survey| survey.node == own.node || survey.sees_all_leaders)
            || (0..own.replicas.len()).all(has_quorum)
    }
}
