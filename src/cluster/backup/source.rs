//! The reading side of a cluster's backup: RPCs that fetch shard snapshots and record batches.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::batch::BatchView;
use crate::cluster::compat::FEATURE_LEVEL;
use crate::cluster::protocol::client::{ClientRequest, ClusterMetadata, SnapshotPage};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, BULK_TIMEOUT, Batch, Fault, Request};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::command::raw;
use crate::cluster::raft::shared_bytes::decode_extended;
use crate::cluster::raft::snapshot::ShardSnapshot;
use crate::cluster::router::{Router, Topology};
use crate::cluster::rpc::transport::Sockets;
use crate::cluster::rpc::{Failure, Hello, Lane, PeerSecurity, RpcClient};
use crate::cluster::task_set;
use crate::common::error::{Error, Result};
use crate::common::sorted::{CompactSort, SortedMap};
use crate::common::types::{Offset, TopicIdPartition};
use crate::log::proxy::READ_AHEAD_DEFAULT;
use crate::net::runtime::OwnedRuntime;
use crate::platform::sync::plain::Mutex;

/// The delay before the nodes are tried again after none of them has given a usable response.
const PAUSE: Duration = Duration::from_millis(50);

/// The nodes of the cluster, and which of them do not respond.
struct Nodes {
    router: Arc<Router>,
    /// The reason why the last call to an address failed, if it did. The lock guards only this field.
    failures: Mutex<SortedMap<String, Failure>>,
}

impl Nodes {
    fn deadline(&self) -> Instant {
        Instant::now() + self.router.request_timeout()
    }

    /// Works like [`Router::call_any`], but tries a node last if its previous call failed. Otherwise a leader whose host
    /// has died would cost a timeout in each of the backup's many fetches.
    async fn call_any<T: DeserializeOwned, R>(
        &self,
        shard: ShardId,
        request: &Request,
        timeout: Duration,
        late: Instant,
        accept: impl Fn(T) -> Option<R>,
    ) -> Result<R> {
        loop {
            let mut addresses = self.router.nodes(shard);
            addresses.sort_by_cached_key(|address| self.failures.lock().contains_key(address));
            for address in addresses {
                let left = late.saturating_duration_since(Instant::now());
                if left.is_zero() {
                    return Err(self.router.unreachable_error());
                }
                match self.router.call(&address, Lane::Bulk, request, timeout.min(left)).await {
                    Ok(response) => {
                        self.failures.lock().remove(&address);
                        if let Some(accepted) = decode_extended(&response).and_then(&accept) {
                            return Ok(accepted);
                        }
                    }
                    // The deadline may have cut this call short, so an earlier cause says more.
                    Err(error) if Instant::now() >= late => {
                        _ = self.failures.lock().entry(address).or_insert(error.source)
                    }
                    Err(error) => _ = self.failures.lock().insert(address, error.source),
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns an error that names a seed which has failed for another reason than being down, if there is one.
    fn misconfigured_seed(&self) -> Option<Error> {
        use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
        let is_down = |failure: &Failure| match failure {
            Failure::Broken(error) => {
                matches!(error.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut)
            }
            other => matches!(other, Failure::Timeout(_)),
        };
        let (value, cause) = self.failures.lock().clone().into_iter().find(|(_, failure)| !is_down(failure))?;
        let limit = format!("cannot connect ({cause}); check that this is a cluster port, and the TLS settings");
        Some(Error::InvalidConfig { setting: "seeds", value, limit })
    }
}

/// A connection to the running cluster. It introduces itself as a node that is not a member yet.
/// All methods block, and each RPC is retried on other nodes until the request timeout.
pub(super) struct Source {
    nodes: Arc<Nodes>,
    /// Always set, except in `drop`.
    runtime: Option<OwnedRuntime>,
}

impl Drop for Source {
    fn drop(&mut self) {
        self.nodes.router.disconnect();
        // Unlike a plain drop, this is allowed inside the application's runtime.
        self.runtime.take().into_iter().for_each(|runtime| runtime.shut_down(Duration::ZERO));
    }
}

/// Replaces the text of a timeout, and passes other errors on.
fn explain(error: Error, what: &'static str, way_out: &'static str) -> Error {
    if let Error::Timeout { after, .. } = error { Error::Timeout { what, after, way_out } } else { error }
}

impl Source {
    /// Connects to any of `seeds`, of which there must be one. Nodes of another cluster than that seed's reject the
    /// connection from then on.
    pub(super) fn connect(seeds: &[String], security: PeerSecurity, timeout: Duration) -> Result<Self> {
        let peers = RpcClient::new(Arc::new(Sockets), Hello { cluster: 0, node: 0 }, security);
        let router = async { Ok(Router::new(peers.clone(), seeds.into(), timeout, READ_AHEAD_DEFAULT as usize)) };
        let (router, runtime) = task_set::start(&seeds[0], router)?;
        let this = Self { nodes: Arc::new(Nodes { router, failures: Mutex::default() }), runtime: Some(runtime) };
        let topology = this.refresh().map_err(|error| this.nodes.misconfigured_seed().unwrap_or(error))?;
        peers.set_hello(Hello { cluster: topology.cluster, node: 0 });
        Ok(this)
    }

    /// Looks up the members and the leader of each shard again.
    pub(super) fn refresh(&self) -> Result<Topology> {
        let (nodes, router) = (Arc::clone(&self.nodes), &self.nodes.router);
        let found = router.wait_blocking(async move {
            let request = Request::Client(ClientRequest::Metadata { seen: None, after: 0, hold_ms: 0 });
            let accept = |found: Option<ClusterMetadata>| found;
            nodes.call_any(0, &request, 2 * ATTEMPT_TIMEOUT, nodes.deadline(), accept).await
        })?;
        router.set_topology(Topology::from(&found));
        Ok(router.known())
    }

    /// Returns a snapshot of each of `shards`, in order. Each includes every entry that was committed before the call.
    pub(super) fn snapshots(&self, shards: Range<ShardId>) -> Result<Vec<ShardSnapshot>> {
        let nodes = Arc::clone(&self.nodes);
        self.nodes.router.wait_blocking(async move {
            let mut calls = JoinSet::new();
            for shard in shards {
                let nodes = Arc::clone(&nodes);
                calls.spawn(async move { (shard, fetch_snapshot(&nodes, shard).await) });
            }
            let mut snapshots = calls.join_all().await;
            snapshots.compact_sort_by_key(|(shard, _)| *shard);
            snapshots.into_iter().map(|(_, snapshot)| snapshot).collect()
        })
    }

    /// Calls `each` with the verified batches in `offsets` of a partition in `shard`, in order. The topic existed at the
    /// metadata index `listed_at`. The batches leave a gap where records have been deleted or compacted.
    pub(super) fn read(
        &self,
        (shard, key): (ShardId, TopicIdPartition),
        mut offsets: Range<Offset>,
        listed_at: u64,
        mut each: impl FnMut(Batch) -> Result<()>,
    ) -> Result<()> {
        while !offsets.is_empty() {
            let (nodes, from) = (Arc::clone(&self.nodes), offsets.start);
            let request = Request::Fetch { place: raw(key), from, until: offsets.end, after: listed_at };
            // A node without a replica, or with a corrupt or lagging one, gives nothing. The next node is asked then.
            let accept = move |fetched: Result<Vec<Batch>, Fault>| {
                fetched.ok().filter(|all| all.last().is_some_and(|last| last.end > from) && all.iter().all(is_intact))
            };
            let fetching = async move { nodes.call_any(shard, &request, BULK_TIMEOUT, nodes.deadline(), accept).await };
            let way_out = "no reachable node has an intact copy; check the cluster's status and try again";
            let batches = self.nodes.router.wait_blocking(fetching);
            for batch in batches.map_err(|error| explain(error, "fetching records for the backup", way_out))? {
                offsets.start = batch.end;
                each(batch)?;
            }
        }
        Ok(())
    }
}

/// Returns whether a batch has a valid checksum and spans its offsets, or is [empty](Batch::none_before).
fn is_intact(batch: &Batch) -> bool {
    let is_valid = |view: BatchView<'_>| {
        let span = view.header().end_offset() - view.header().base_offset;
        view.verify().is_ok() && batch.end.checked_sub(batch.base) == Some(span)
    };
    batch.base == batch.end || BatchView::parse(&batch.bytes).is_ok_and(is_valid)
}

/// Fetches a current snapshot from the leader of `shard`, page by page. Starts again if the snapshot changes in between.
async fn fetch_snapshot(nodes: &Nodes, shard: ShardId) -> Result<ShardSnapshot> {
    let (mut bytes, mut checksum, late) = (Vec::new(), 0, nodes.deadline());
    let unsupported = |reason: &str| Error::Unsupported {
        what: format!("cannot back up shard {shard}: {reason}; use the backup tool of the cluster's release"),
    };
    loop {
        let from = bytes.len() as u64;
        let request = Request::Client(ClientRequest::SnapshotForLevel { shard, from, level: FEATURE_LEVEL });
        let accept = |page: Result<SnapshotPage, Fault>| match page {
            Ok(page) => Some(Ok(page)),
            Err(Fault::Refused(reason)) => Some(Err(unsupported(&reason))),
            Err(Fault::NotLeader(_) | Fault::NotReady) => None,
        };
        let way_out = "every shard needs a quorum, and its leader some free disk space; check the cluster's status";
        let page = nodes.call_any(shard, &request, BULK_TIMEOUT, late, accept).await;
        let page = page.map_err(|error| explain(error, "asking a shard's leader for the backup", way_out))?;
        let page = page?;
        if !bytes.is_empty() && page.checksum != checksum {
            bytes.clear();
            continue;
        }
        checksum = page.checksum;
        bytes.extend_from_slice(&page.bytes);
        if page.is_last {
            return decode_extended(&bytes).ok_or_else(|| unsupported("its snapshot cannot be decoded"));
        }
    }
}
