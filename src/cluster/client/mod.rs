//! The cluster client: a [`Broker`] without local data, which uses a cluster's topics without being a member.
//!
//! This file has the metadata cache. `connection` sends the client's proposals and group RPCs.

pub(crate) mod connection;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{GroupTransport, Mailbox};
use crate::broker::partition::replication::Role;
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::cluster::client::connection::ClusterConnection;
use crate::cluster::proposals::{Locality, Proposal, complete_all};
use crate::cluster::protocol::client::{ClientRequest, ClusterMetadata, ITEMS_MAX, TopicListVersion};
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Fault, Proposed, Request, attempt_timeout};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::applied_index::AppliedIndex;
use crate::cluster::raft::command::{ApplyResult, Item, RequestId, config};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::shared_bytes::decode_extended;
use crate::cluster::raft::snapshot::{ShardSnapshot, TopicEntry};
use crate::cluster::raft::state_machine::ResumePoints;
use crate::cluster::router::{HOLD, Router, Topology};
use crate::cluster::rpc::transport::Sockets;
use crate::cluster::rpc::{Failure, HandshakeError, Hello, Lane, PeerSecurity, RpcClient};
use crate::cluster::task_set::{self, TaskSet};
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
use crate::platform::time::Deadline;

/// The delay before a cluster client retries a failed metadata request on the next node.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a closing broker waits for its threads.
const END_WAIT: Duration = Duration::from_secs(1);

/// Returns a broker that uses the cluster whose node-to-node addresses are `seeds`.
///
/// # Errors
/// [`Error::Timeout`] if no seed responds, or [`Error::Unsupported`] if a node rejects the connection.
pub(crate) fn open_client(
    seeds: Vec<String>,
    security: PeerSecurity,
    timeout: Duration,
    read_ahead: usize,
) -> Result<Broker> {
    let first = seeds[0].clone();
    let mut broker = Broker::builder().for_remote().open()?;
    let (client, runtime) = task_set::start(&first, async {
        let peers = RpcClient::new(Arc::new(Sockets), Hello { cluster: 0, node: Hello::CLIENT }, security);
        let fs = Arc::clone(&broker.registry().context().fs);
        ClusterClient::start(&broker, ClusterConnection::new(fs, Router::new(peers, seeds, timeout, read_ahead))).await
    })?;
    client.tasks.own(runtime);
    client.attach_to(&mut broker);
    Ok(broker)
}

/// The connection and background tasks of a broker that was opened with [`Broker::connect`].
#[derive(Debug)]
pub(crate) struct ClusterClient {
    pub(crate) connection: Arc<ClusterConnection>,
    tasks: TaskSet,
}

impl ClusterClient {
    /// Loads the topic list through `guide`, and starts the client's tasks on the current runtime.
    pub(super) async fn start(broker: &Broker, guide: Arc<ClusterConnection>) -> Result<Self> {
        broker.cluster_hooks().set_role(Role::Remote(Arc::clone(&guide) as _));
        let (mirror, mut seen) = (MetadataCache::new(&guide, broker.registry()), None);
        mirror.begin(&mut seen).await?;
        guide.routes.stay_with_cluster();
        mirror.add_queues();
        let crew = TaskSet::new();
        crew.spawn(Arc::clone(&mirror).follow(seen));
        crew.spawn(mirror.propose_all());
        Ok(Self { connection: guide, tasks: crew })
    }

    /// Ties the client's life to `broker` and its handles, and makes it serve their consumers.
    pub(super) fn attach_to(self, broker: &mut Broker) {
        let transport: Weak<Self> = Arc::downgrade(&broker.attach_connection(self));
        broker.cluster_hooks().set_group_transport(transport);
    }

    fn stop(&self, timeout: Duration) {
        self.tasks.end(&self.connection.routes, END_WAIT, |runtime| {
            // Block only if the client owns its runtime. Otherwise this thread may be needed to send the requests.
            if runtime.is_some() {
                self.connection.proposals().wait_answered(Deadline::after(timeout));
            }
            self.connection.proposals().end(&Error::Closed { what: "the broker" });
        });
    }
}

impl GroupTransport for ClusterClient {
    fn start_session(&self, mailbox: Arc<Mailbox>) {
        self.tasks.spawn_forwarder(&self.connection, mailbox);
    }

    fn wait_for_leaving(&self, group: &str) {
        self.tasks.wait_for_leaving_of(group);
    }

    /// Always fails, because group admin requests are only available on nodes.
    fn ask(&self, _: GroupAdminRequest) -> Result<GroupAdminResponse> {
        Err(Error::NotCoordinator { what: "the groups".into() })
    }
}

impl BrokerService for ClusterClient {
    fn end(&self) {
        self.tasks.leave_groups();
    }

    fn settle(&self) {
        let timeout = self.connection.proposals().request_timeout();
        self.tasks.wait_for_leaving_within(timeout);
        self.stop(timeout);
    }

    fn wait_ended(&self) {
        self.stop(END_WAIT);
    }
}

/// Returns how many proposals from the front of the list can be sent together in one Raft command. A topic creation is
/// sent alone, because exceeding the topic limit rejects the whole command.
fn command_len(asked: &[Proposal]) -> usize {
    let is_new = |asked: &Proposal| matches!(asked.item, Item::Create { .. });
    asked.iter().position(is_new).unwrap_or(asked.len()).clamp(1, ITEMS_MAX)
}

/// A cluster client's copy of the cluster's topic list. It also sends the client's proposals, which may change that
/// list.
struct MetadataCache {
    connection: Arc<ClusterConnection>,
    registry: Arc<Registry>,
    /// The Raft log index of the metadata shard (the Raft group that stores the topic list) as of which the cached
    /// topic list is current.
    applied: watch::Sender<u64>,
    /// An index in the cluster's metadata Raft log by which every cached topic had been created. The client sends it
    /// with each write, and replicas apply the metadata log that far first, so that the topic exists (invariant
    /// PLACE-2). It is raised before a new topic list becomes visible.
    horizon: AppliedIndex,
    /// The highest index in the cluster's metadata Raft log that a caller is waiting for this cache to reflect, so that
    /// the caller sees its own topic change.
    wanted: watch::Sender<u64>,
}

impl MetadataCache {
    fn new(guide: &Arc<ClusterConnection>, registry: &Arc<Registry>) -> Arc<Self> {
        let (applied, wanted) = (watch::Sender::new(0), watch::Sender::new(0));
        Arc::new(Self {
            connection: Arc::clone(guide),
            registry: Arc::clone(registry),
            applied,
            horizon: AppliedIndex::new(0),
            wanted,
        })
    }

    /// Loads the initial cluster metadata from any seed node. Stores the
    /// version of the loaded topic list in `seen`.
    async fn begin(&self, seen: &mut Option<TopicListVersion>) -> Result<()> {
        let late = Instant::now() + self.connection.proposals().request_timeout();
        loop {
            for address in self.connection.routes.nodes(0) {
                let left = late.saturating_duration_since(Instant::now());
                match self.fetch_metadata(&address, seen, 0, Duration::ZERO, left.min(ATTEMPT_TIMEOUT)).await? {
                    Some(shards) if shards > 0 => return Ok(()),
                    _ => {}
                }
            }
            if Instant::now() >= late {
                return Err(self.connection.routes.unreachable_error());
            }
            sleep(PAUSE).await;
        }
    }

    /// Fetches the cluster metadata from the node at `address` into this cache, once that node has applied the metadata
    /// Raft log up to index `after`. `seen` is the cached version of the topic list; the node may wait up to `hold` for
    /// a newer one. Returns the number of shards, or `None` if the node gives no metadata or metadata older than the
    /// cache.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the node rejects this client's handshake.
    async fn fetch_metadata(
        &self,
        address: &str,
        seen: &mut Option<TopicListVersion>,
        after: u64,
        hold: Duration,
        timeout: Duration,
    ) -> Result<Option<u32>> {
        let request = Request::Client(ClientRequest::Metadata { seen: *seen, after, hold_ms: hold.as_millis() as u32 });
        let answer = match self.connection.routes.call(address, Lane::LongPoll, &request, hold + timeout).await {
            Err(error) if let Failure::Refused(reason) = error.source => {
                let is_other_cluster = matches!(reason, HandshakeError::OtherCluster { cluster: 1.. });
                *self.connection.routes.has_met_other_cluster.lock() |= is_other_cluster;
                return Err(Error::Unsupported { what: error.to_string() });
            }
            answer => answer.ok(),
        };
        let Some(view) = answer.and_then(|answer| decode_extended::<Option<ClusterMetadata>>(&answer)).flatten() else {
            return Ok(None);
        };
        if !self.connection.routes.check_cluster(view.cluster) {
            return Ok(None);
        }
        let (shards, now) = (view.leaders.len() as u32, view.seen);
        if view.applied < *self.applied.borrow() || !blocking(|| self.install(view)) {
            return Ok(None);
        }
        *seen = Some(now);
        Ok(Some(shards))
    }

    /// Updates the router and the topic registry with the metadata received from a node. Returns whether that
    /// succeeded.
    ///
    /// The update notifies other threads, so it must run without a lock held. No lock is needed, because only one task
    /// calls this method.
    fn install(&self, view: ClusterMetadata) -> bool {
        self.connection.routes.set_topology(Topology::from(&view));
        self.horizon.advance(view.applied);
        if let Some(topics) = view.topics {
            let entry = |TopicEntry { name, id, config: settings }: TopicEntry| -> Result<_> {
                Ok((TopicName::new(&name)?, Entry { id: TopicId(id), config: config(&settings)? }))
            };
            // Skip topics whose settings only a later release understands.
            let listed = topics.into_iter().filter_map(|topic| entry(topic).ok()).collect();
            if self.registry.mirror(listed).is_err() {
                return false;
            }
        }
        self.applied.send_replace(view.applied);
        true
    }

    /// Keeps the cached cluster metadata current while the broker is open. Long-polls one node at a time. `seen` is the
    /// version of the topic list that is already cached.
    async fn follow(self: Arc<Self>, mut seen: Option<TopicListVersion>) {
        loop {
            for address in self.connection.routes.nodes(0) {
                self.follow_node(&address, &mut seen).await;
                sleep(PAUSE).await;
            }
        }
    }

    /// Refreshes the metadata from one node, until that node fails or a request suggests that the metadata is stale.
    async fn follow_node(&self, address: &str, seen: &mut Option<TopicListVersion>) {
        let (mut wanted, mut is_first) = (self.wanted.subscribe(), true);
        loop {
            let after = *wanted.borrow_and_update();
            let is_urgent = std::mem::take(&mut is_first) || *self.applied.borrow() < after;
            let hold = if is_urgent { Duration::ZERO } else { HOLD };
            // Only a long poll is cancelled. Requests keep failing until the metadata names a new leader, so a refresh
            // that each failure cancelled would never finish.
            let goes_on = tokio::select! {
                biased;
                looked = self.fetch_metadata(address, seen, after, hold, 2 * ATTEMPT_TIMEOUT) => matches!(looked, Ok(Some(_))),
                _ = wanted.changed(), if !is_urgent => true,
                () = self.connection.routes.until_stale(), if !is_urgent => false,
            };
            if !goes_on {
                return;
            }
        }
    }

    /// Creates the proposal queues of the shards that have none yet.
    fn add_queues(&self) {
        let (proposals, layout) = (self.connection.proposals(), self.connection.routes.known().layout);
        if let Some(layout) = layout.filter(|layout| layout.shards > proposals.layout().shards) {
            let queue = |_| (Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Remote);
            proposals.open(layout, (proposals.layout().shards..layout.shards).map(queue));
        }
    }

    /// Sends the proposals of each shard, including those that appear later.
    async fn propose_all(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            for shard in tasks.len() as ShardId..self.connection.proposals().layout().shards {
                tasks.spawn(Arc::clone(&self).propose(shard));
            }
            sleep(HOLD).await;
            self.add_queues();
        }
    }

    /// Sends the proposals queued for `shard` to the cluster, one command at a time.
    async fn propose(self: Arc<Self>, shard: ShardId) {
        let mut asked = Vec::new();
        for number in RequestId::first_number(shard).. {
            if asked.is_empty() {
                asked = self.connection.proposals().take(shard).await;
            }
            let rest = asked.split_off(command_len(&asked));
            let decided = self.commit(shard, number, &asked).await;
            complete_all(std::mem::replace(&mut asked, rest), decided);
        }
    }

    async fn commit(&self, shard: ShardId, number: u64, asked: &[Proposal]) -> Result<ApplyResult> {
        let connection = &self.connection;
        let items = asked.iter().map(|asked| asked.item.clone()).collect();
        let (client, after) = (connection.client_id(), self.horizon.index());
        let request = Request::Client(ClientRequest::Propose { shard, client_id: client, number, after, items });
        let accept = |proposed: Proposed| match proposed {
            Ok((entry, decided)) => Some(Ok((entry.index, decided))),
            Err(Fault::Refused(what)) => Some(Err(Error::Unsupported { what })),
            Err(Fault::NotLeader(_) | Fault::NotReady) => None,
        };
        let late = asked[0].since + connection.proposals().request_timeout();
        let timeout = ATTEMPT_TIMEOUT + attempt_timeout(asked.iter().map(|asked| asked.item.weight()).sum());
        let decided = connection.routes.call_any(shard, &request, timeout, late, accept).await;
        let (index, decided) = decided.map_err(|_| connection.proposals().timeout_error())??;
        if shard == 0 && asked.iter().any(Proposal::is_change) {
            // Wait until the change is visible in the local cache. After a timeout it becomes visible a little later.
            self.wanted.send_if_modified(|wanted| std::mem::replace(wanted, index.max(*wanted)) < index);
            let _ = timeout_at(late, self.applied.subscribe().wait_for(|applied| *applied >= index)).await;
        }
        Ok(decided)
    }
}

#[cfg(test)]
mod tests {
    //! Tests of how a node handles a cluster client's node-only, malformed and retried requests.

    use std::cell::Cell;

    use openraft::raft::VoteRequest;

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::broker::topic::handle::Topic;
    use crate::cluster::config::ClusterConfig;
    use crate::cluster::proposals::Proposals;
    use crate::cluster::protocol::client::FetchResponse;
    use crate::cluster::protocol::node::{Replica, decode, encode};
    use crate::cluster::raft::Vote;
    use crate::cluster::raft::command::ApplyError;
    use crate::common::config::Start;
    use crate::common::record::Record;
    use crate::common::shard_layout::{Layout, ShardKey};
    use crate::common::types::Timestamp;
    use crate::log::proxy::FetchResult;
    use crate::log::writer::EncodedBatch;

    /// Starts a single-node cluster with one topic.
    fn node() -> (Broker, Topic) {
        let cluster = ClusterConfig::new("a", "127.0.0.1:0").insecure();
        let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
        let orders = broker.topic("orders").create().expect("made");
        while broker.cluster().expect("a cluster").status().members.is_empty() {
            std::thread::yield_now();
        }
        (broker, orders)
    }

    fn rpc_client() -> RpcClient {
        RpcClient::new(Arc::new(Sockets), Hello { cluster: 0, node: Hello::CLIENT }, PeerSecurity::Insecure)
    }

    fn run(asking: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(asking);
    }

    fn batch() -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("paid 19.90"), Timestamp(0)).expect("taken");
        batch.take()
    }

    #[test]
    fn client_cannot_act_as_node_and_retries_are_deduplicated() {
        let (broker, orders) = node();
        let status = broker.cluster().expect("a cluster").status();
        run(async {
            let (peers, address) = (rpc_client(), &status.members[0].address);
            let ask = async |request: &Request| {
                peers.call(address, Lane::Bulk, encode(request), Duration::from_secs(30)).await.expect("answered")
            };
            let (name, address) = ("b".to_owned(), "127.0.0.1:1".to_owned());
            for request in [
                Request::Vote(Replica { shard: 0, node: 1 }, VoteRequest::new(Vote::new(1000, 9), None)),
                Request::Join { name, address, attempt: 1 },
                Request::CommitMetadata(Item::BeginRemoval { node: 1 }),
                Request::TransferLeadership { shard: 0, last: None },
                Request::HasLeft(1),
            ] {
                let answer: Option<Result<(), Fault>> = decode(&ask(&request).await);
                assert!(matches!(answer, Some(Err(Fault::Refused(_)))), "{request:?} got {answer:?}");
            }

            let (place, batch) = ((orders.id(), 0), batch().into());
            let append =
                Item::Append { place: (place.0.0, place.1), expected: None, count: 1, max_timestamp: 0, batch };
            let shard = Layout::new(status.shards.len() as u32).shard_of(ShardKey::of("", place));
            let propose = ClientRequest::Propose { shard, client_id: 7, number: 1, after: 0, items: vec![append] };
            let propose = Request::Client(propose);
            for _ in 0..3 {
                let decided: Option<Proposed> = decode(&ask(&propose).await);
                let (_, decided) = decided.expect("readable").expect("decided");
                assert_eq!(decided, ApplyResult(vec![Ok(0)]));
            }
        });
        assert_eq!(orders.offsets(0).expect("there"), 0..1, "it was stored more than once");
    }

    /// Applying any of these proposals would stop the shard on every node, and again after each restart.
    #[test]
    fn malformed_client_proposal_is_rejected_and_shard_continues() {
        let (broker, orders) = node();
        let status = broker.cluster().expect("a cluster").status();
        let (address, id, number) = (&status.members[0].address, orders.id().0, Cell::new(0));
        run(async {
            let peers = rpc_client();
            let propose = async |shard, item| {
                number.set(number.get() + 1);
                let visit =
                    ClientRequest::Propose { shard, client_id: 7, number: number.get(), after: 0, items: vec![item] };
                let request = encode(&Request::Client(visit));
                let answer = peers.call(address, Lane::Bulk, request, Duration::from_secs(30)).await.expect("answered");
                decode::<Proposed>(&answer).expect("readable").map(|(_, ApplyResult(mut results))| results.remove(0))
            };
            let append = async |batch: Vec<u8>, count| {
                let (place, batch) = ((id, 0), batch.into());
                let shard = Layout::new(status.shards.len() as u32).shard_of(ShardKey::of("", (orders.id(), 0)));
                propose(shard, Item::Append { place, expected: None, count, max_timestamp: 0, batch }).await
            };
            let mut torn = batch();
            *torn.last_mut().expect("it has some") ^= 1;
            for (batch, count) in [(Vec::new(), 1), (vec![7; 100], 1), (torn, 1), (batch(), 2)] {
                let refused = append(batch, count).await;
                assert!(matches!(refused, Err(Fault::Refused(_))), "{refused:?}");
            }
            let create = |name: &str, id, setting: (&str, &str)| {
                let config = vec![(setting.0.into(), setting.1.into())];
                Item::Create { name: name.into(), id, config }
            };
            for setting in [("segment.bytes", "0"), ("partitions", "4000000000")] {
                let refused = propose(0, create("wrong", 5, setting)).await;
                assert!(matches!(refused, Ok(Err(ApplyError::Invalid { .. }))), "{refused:?}");
            }
            let refused = propose(0, create("second", id, ("partitions", "1"))).await;
            assert!(matches!(refused, Ok(Err(ApplyError::TopicExists { .. }))), "{refused:?}");
            assert_eq!(append(batch(), 1).await, Ok(Ok(0)));
            assert_eq!(propose(0, create("right", 5, ("partitions", "1"))).await, Ok(Ok(1)));
        });
        // The partition also rejects a malformed batch that was committed without validation.
        let partition = broker.registry().partition((orders.id(), 0)).expect("there");
        for (mut bytes, count) in [(Vec::new(), 1), (batch(), 2)] {
            let refused = partition.apply(None, EncodedBatch { bytes: &mut bytes, count, max_timestamp: Timestamp(0) });
            assert!(matches!(refused, Err(Error::InvalidRecord { .. })), "{refused:?}");
        }
    }

    #[test]
    fn client_cannot_read_internal_topics() {
        let (broker, _) = node();
        broker.users().add("alice", "open sesame").expect("added");
        let own = broker.registry().names_with_ids().into_iter().find(|(name, _)| name.as_str() == "__users");
        let place = (own.expect("it is there").1.0, 0);
        let status = broker.cluster().expect("a cluster").status();
        run(async {
            let peers = rpc_client();
            let ask = async |visit| {
                let (address, request) = (&status.members[0].address, encode(&Request::Client(visit)));
                peers.call(address, Lane::Bulk, request, Duration::from_secs(30)).await.expect("answered")
            };
            let portion = decode(&ask(ClientRequest::Read { place, from: 0, bytes: 1000, hold_ms: 0 }).await);
            assert!(matches!(portion, Some(FetchResponse::Elsewhere)), "{portion:?}");
            let response: Option<Result<FetchResult<u64>, Fault>> =
                decode(&ask(ClientRequest::Find(place, Start::Latest)).await);
            assert!(matches!(response, Some(Err(Fault::Refused(_)))), "{response:?}");
        });
    }

    #[test]
    fn topic_creation_is_proposed_in_its_own_command() {
        let proposals = Proposals::new(Router::nowhere());
        proposals.open(Layout::plain(1), [(Arc::new(ResumePoints::new(&ShardSnapshot::default())), Locality::Remote)]);
        let others = || Item::Delete { name: "old".into(), id: 5 };
        for item in [others(), others(), Item::Create { name: "new".into(), id: 6, config: Vec::new() }, others()] {
            drop(proposals.propose(ShardKey::METADATA, item));
        }
        run(async {
            let asked = proposals.take(0).await;
            assert_eq!((command_len(&asked), command_len(&asked[2..]), command_len(&asked[3..])), (2, 1, 1));
        });
    }
}
