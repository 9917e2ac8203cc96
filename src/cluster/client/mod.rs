//! The cluster client: a [`Broker`] without local data, which uses a cluster's topics without being a member.
//!
//! This file has the builder and the metadata cache. `connection` sends the client's proposals and group RPCs.

pub(crate) mod connection;

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::broker::Broker;
use crate::broker::extensions::Attached;
use crate::broker::group::remote::admin_messages::{Findings, Inquiry};
use crate::broker::group::remote::client::{Carrier, Post};
use crate::broker::partition::producer_state::ids::{Keeper, Table};
use crate::broker::topic::metadata::Entry;
use crate::broker::topic::registry::Registry;
use crate::cluster::client::connection::Guide;
use crate::cluster::proposals::{Asked, Locality, tell_all};
use crate::cluster::protocol::client::{ITEMS_MAX, Seen, View, Visit};
use crate::cluster::protocol::node::{Fault, Proposed, Request, TRY, decode, try_with};
use crate::cluster::raft::ShardId;
use crate::cluster::raft::applied_index::Progress;
use crate::cluster::raft::command::{Decided, Item, config};
use crate::cluster::raft::runtime::blocking;
use crate::cluster::raft::snapshot::{Checkpoint, Listed};
use crate::cluster::raft::state_machine::Places;
use crate::cluster::router::{HOLD, Known, READ_AHEAD_DEFAULT, Routes};
use crate::cluster::rpc::transport::Sockets;
use crate::cluster::rpc::{Failure, Hello, Lane, PeerSecurity, Peers};
use crate::cluster::task_set::{self, Crew};
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, TopicName};
#[cfg(feature = "tls")]
use crate::net::security::tls::Tls;
use crate::platform::time::Deadline;

/// The delay before metadata is requested from the next node.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a closing broker waits for its threads.
const END_WAIT: Duration = Duration::from_secs(1);
const READ_AHEAD_MAX: u32 = 64 << 20;

impl Broker {
    /// Returns a builder for a cluster client, which uses a cluster without being a member. The client has no data
    /// directory and no vote, and the cluster never waits for it. `seeds` are the node-to-node addresses of some nodes;
    /// one reachable seed is enough to discover the rest.
    ///
    /// The result is an ordinary [`Broker`] with the cluster's topics and groups. Producers send records to the shard
    /// leaders and retry if a response is lost, without creating duplicates. Consumers prefetch records and fail over
    /// to another node when one stops. [`docs::cluster`](crate::docs::cluster) lists the differences from a node.
    ///
    /// ```
    /// use headwater::{Broker, ClusterConfig, Error, Record, Start};
    /// use std::time::Duration;
    /// # fn main() -> headwater::Result<()> {
    /// let node = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open()?;
    /// node.topic("orders").create()?.producer()?.send(Record::new("paid 19.90"))?;
    /// # let members = || node.cluster().map(|cluster| cluster.status().members);
    /// # while members()?.is_empty() { std::thread::yield_now() } // wait for bootstrap
    /// let address = node.cluster()?.status().members[0].address.clone();
    ///
    /// let remote = Broker::connect([address]).insecure().open()?;
    /// let mut billing = remote.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
    /// let batch = billing.poll(Duration::from_secs(30))?.expect("one record is there");
    /// assert_eq!(batch.iter().next().map(|record| record.value()), Some(&b"paid 19.90"[..]));
    /// batch.commit()?;
    ///
    /// let refused = remote.cluster()?.remove("a").unwrap_err(); // only nodes can remove members
    /// assert!(matches!(refused, Error::Unsupported { .. }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect(seeds: impl IntoIterator<Item = impl Into<String>>) -> VisitorBuilder {
        VisitorBuilder {
            seeds: seeds.into_iter().map(Into::into).collect(),
            security: None,
            patience: Duration::from_secs(30),
            read_ahead: READ_AHEAD_DEFAULT,
        }
    }
}

/// A builder for a broker that uses a cluster without being a member. Created by [`Broker::connect`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until `open`"]
pub struct VisitorBuilder {
    seeds: Vec<String>,
    security: Option<PeerSecurity>,
    patience: Duration,
    read_ahead: u32,
}

impl VisitorBuilder {
    /// Connects with mutual TLS, as the nodes do among themselves: the client presents a certificate and verifies the
    /// node's.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.security = Some(PeerSecurity::Tls(tls));
        self
    }

    /// Connects without encryption or authentication. Use this for clusters whose nodes are configured as insecure.
    pub fn insecure(mut self) -> Self {
        self.security = Some(PeerSecurity::Insecure);
        self
    }

    /// Sets how long an operation waits for the cluster before it times out. Applies to opening, sends, administrative
    /// changes, and consumers whose partition is unavailable on every node. Default: 30 seconds.
    #[doc(alias = "delivery.timeout.ms")]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.patience = timeout;
        self
    }

    /// Sets how many bytes are prefetched per partition for a consumer. The same amount may also be in flight, and a
    /// larger batch is always fetched whole. Default: 1 MiB; maximum: 64 MiB.
    #[doc(alias = "max.partition.fetch.bytes")]
    pub fn read_ahead(mut self, bytes: u32) -> Self {
        self.read_ahead = bytes;
        self
    }

    /// Connects to the cluster and loads its topic list.
    ///
    /// # Errors
    /// [`Error::Timeout`] if no node responds. [`Error::Unsupported`], with the node's reason, if a node rejects the
    /// connection. [`Error::InvalidConfig`] if there are no seeds, no security is chosen, or `read_ahead` is out of
    /// range.
    pub fn open(self) -> Result<Broker> {
        let Self { seeds, security, patience, read_ahead } = self;
        let refuse = |setting, value: String, limit: &str| Error::InvalidConfig { setting, value, limit: limit.into() };
        let Some(first) = seeds.first().cloned() else {
            return Err(refuse("seeds", "none".into(), "give the address of at least one node"));
        };
        let security = security.ok_or_else(|| {
            let limit = "no security is configured for the connection; call `tls`, or `insecure` on a trusted network";
            refuse("cluster", first.clone(), limit)
        })?;
        if !(1..=READ_AHEAD_MAX).contains(&read_ahead) {
            return Err(refuse("read_ahead", read_ahead.to_string(), "must be from 1 byte to 64 MiB"));
        }
        let broker = Broker::builder().in_memory().max_topics(usize::MAX).open()?;
        let (visitor, runtime) = task_set::start(&first, async {
            let peers = Peers::new(Arc::new(Sockets), Hello { cluster: 0, node: Hello::VISITOR }, security);
            let fs = Arc::clone(&broker.registry().home().fs);
            Visitor::start(&broker, Guide::new(fs, Routes::new(peers, seeds, patience, read_ahead as usize))).await
        })?;
        visitor.crew.own(runtime);
        let visitor = broker.attached(|| visitor);
        let carrier: Weak<Visitor> = Arc::downgrade(&visitor);
        broker.cluster_hooks().set_group_transport(carrier);
        Ok(broker)
    }
}

/// The connection and background tasks of a broker that was opened with [`Broker::connect`].
#[derive(Debug)]
pub(crate) struct Visitor {
    pub(crate) guide: Arc<Guide>,
    crew: Crew,
    /// Keeps the producer ID stub alive; the broker holds only a weak reference to it.
    _nobody: Arc<Nobody>,
}

impl Visitor {
    async fn start(broker: &Broker, guide: Arc<Guide>) -> Result<Self> {
        broker.cluster_hooks().set_replication(Arc::clone(&guide) as _);
        let nobody = Arc::new(Nobody);
        let keeper: Weak<Nobody> = Arc::downgrade(&nobody);
        broker.cluster_hooks().set_producer_ids(keeper);
        let (mirror, mut seen) = (Mirror::new(&guide, broker.registry()), None);
        let shards = mirror.begin(&mut seen).await?;
        let places = || Arc::new(Places::new(&Checkpoint::default()));
        guide.proposals().open((0..shards).map(|_| (places(), Locality::Remote)));
        let crew = Crew::new();
        crew.spawn(Arc::clone(&mirror).follow(seen));
        (0..shards).for_each(|shard| crew.spawn(Arc::clone(&mirror).propose(shard)));
        Ok(Self { guide, crew, _nobody: nobody })
    }

    fn stop(&self, patience: Duration) {
        self.crew.end(&self.guide.routes, END_WAIT, |_| {
            self.guide.proposals().wait_answered(Deadline::after(patience));
            self.guide.proposals().end(&Error::Closed { what: "the broker" });
        });
    }
}

impl Carrier for Visitor {
    fn carry(&self, post: Arc<Post>) {
        self.crew.carry(&self.guide, post);
    }

    /// Always fails, because group admin requests are only available on nodes.
    fn ask(&self, _: Inquiry) -> Result<Findings> {
        Err(Error::NotCoordinator { what: "the groups".into() })
    }
}

impl Attached for Visitor {
    fn end(&self) {
        self.crew.leave_groups();
    }

    fn settle(&self) {
        self.stop(self.guide.proposals().patience());
    }

    fn wait_ended(&self) {
        self.stop(END_WAIT);
    }
}

/// A producer ID store that rejects every change, because cluster clients do not support named producers.
#[derive(Debug)]
struct Nobody;

impl Keeper for Nobody {
    fn change(&self, _: &mut dyn FnMut(&mut Table) -> Result<()>) -> Result<()> {
        let what = "named producers are only supported on cluster members; omit the name, because a cluster client already deduplicates retries";
        Err(Error::Unsupported { what: what.into() })
    }
}

/// Returns how many of the leading proposals go into one command. A topic creation is sent alone, because exceeding the
/// topic limit rejects the whole command.
fn together(asked: &[Asked]) -> usize {
    let is_new = |asked: &Asked| matches!(asked.item, Item::Create { .. });
    asked.iter().position(is_new).unwrap_or(asked.len()).clamp(1, ITEMS_MAX)
}

/// A cluster client's copy of the cluster's topic list. It also sends the client's proposals, which may change that
/// list.
struct Mirror {
    guide: Arc<Guide>,
    registry: Arc<Registry>,
    /// The metadata shard's applied index that the cached topic list reflects.
    applied: watch::Sender<u64>,
    /// The metadata shard's applied index, advanced before the topic list becomes visible (PLACE-2).
    horizon: Progress,
    /// The highest metadata index that a caller is waiting for the cache to reach.
    wanted: watch::Sender<u64>,
}

impl Mirror {
    fn new(guide: &Arc<Guide>, registry: &Arc<Registry>) -> Arc<Self> {
        let (applied, wanted) = (watch::Sender::new(0), watch::Sender::new(0));
        Arc::new(Self {
            guide: Arc::clone(guide),
            registry: Arc::clone(registry),
            applied,
            horizon: Progress::new(0),
            wanted,
        })
    }

    /// Loads the initial metadata from any seed and returns the number of shards.
    async fn begin(&self, seen: &mut Option<Seen>) -> Result<u32> {
        let late = Instant::now() + self.guide.proposals().patience();
        loop {
            for address in self.guide.routes.nodes(0) {
                let left = late.saturating_duration_since(Instant::now());
                match self.look(&address, seen, 0, Duration::ZERO, left.min(TRY)).await? {
                    Some(shards) if shards > 0 => return Ok(shards),
                    _ => {}
                }
            }
            if Instant::now() >= late {
                return Err(self.guide.routes.unreached());
            }
            sleep(PAUSE).await;
        }
    }

    /// Fetches metadata from one node, once that node has applied the metadata log up to `after`. Returns the number of
    /// shards, or `None` if the node has no metadata or its metadata is older than the cache.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the node rejects this client's handshake.
    async fn look(
        &self,
        address: &str,
        seen: &mut Option<Seen>,
        after: u64,
        hold: Duration,
        patience: Duration,
    ) -> Result<Option<u32>> {
        let request = Request::Visit(Visit::Look { seen: *seen, after, hold_ms: hold.as_millis() as u32 });
        let answer = match self.guide.routes.call(address, Lane::News, &request, hold + patience).await {
            Err(error) if matches!(error.source, Failure::Refused(_)) => {
                return Err(Error::Unsupported { what: error.to_string() });
            }
            answer => answer.ok(),
        };
        let Some(view) = answer.and_then(|answer| decode::<Option<View>>(&answer)).flatten() else { return Ok(None) };
        let (shards, now) = (view.leaders.len() as u32, view.seen);
        if view.applied < *self.applied.borrow() || !blocking(|| self.show(view)) {
            return Ok(None);
        }
        *seen = Some(now);
        Ok(Some(shards))
    }

    /// Installs a node's metadata in the router and the topic registry, and returns whether that succeeded. Only one
    /// task calls this, and it holds no lock, because the update notifies other threads.
    fn show(&self, view: View) -> bool {
        let members = view.members.into_iter().collect();
        self.guide.routes.note(Known { cluster: view.cluster, members, leaders: view.leaders });
        self.horizon.advance(view.applied);
        if let Some(topics) = view.topics {
            let entry = |Listed { name, id, config: settings }: Listed| -> Result<_> {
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

    /// Keeps the metadata current while the broker is open. Long-polls one node until it fails, then moves to the next.
    async fn follow(self: Arc<Self>, mut seen: Option<Seen>) {
        let mut wanted = self.wanted.subscribe();
        for turn in 0.. {
            let nodes = self.guide.routes.nodes(0);
            let address = &nodes[turn % nodes.len()];
            loop {
                let after = *wanted.borrow_and_update();
                let hold = if *self.applied.borrow() < after { Duration::ZERO } else { HOLD };
                let goes_on = tokio::select! {
                    biased;
                    looked = self.look(address, &mut seen, after, hold, 2 * TRY) => matches!(looked, Ok(Some(_))),
                    _ = wanted.changed() => true,
                    () = self.guide.routes.until_doubt() => false,
                };
                if !goes_on {
                    break;
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Sends the proposals queued for `shard` to the cluster, one command at a time.
    async fn propose(self: Arc<Self>, shard: ShardId) {
        let line = self.guide.proposals().line(shard);
        let mut asked = Vec::new();
        for number in 1.. {
            if asked.is_empty() {
                asked = line.take().await;
            }
            let rest = asked.split_off(together(&asked));
            let decided = self.have_decided(shard, number, &asked).await;
            tell_all(std::mem::replace(&mut asked, rest), decided);
        }
    }

    async fn have_decided(&self, shard: ShardId, number: u64, asked: &[Asked]) -> Result<Decided> {
        let guide = &self.guide;
        let items = asked.iter().map(|asked| asked.item.clone()).collect();
        let (visitor, after) = (guide.visitor(), self.horizon.index());
        let request = Request::Visit(Visit::Propose { shard, visitor, number, after, items });
        let accept = |proposed: Proposed| match proposed {
            Ok((entry, decided)) => Some(Ok((entry.index, decided))),
            Err(Fault::Refused(what)) => Some(Err(Error::Unsupported { what })),
            Err(Fault::NotLeader(_) | Fault::NotReady) => None,
        };
        let late = asked[0].since + guide.proposals().patience();
        let patience = TRY + try_with(asked.iter().map(|asked| asked.item.weight()).sum());
        let decided = guide.routes.ask_around(shard, &request, patience, late, accept).await;
        let (index, decided) = decided.map_err(|_| guide.proposals().late())??;
        if shard == 0 && asked.iter().any(Asked::is_change) {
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
    use crate::cluster::config::Cluster;
    use crate::cluster::proposals::Proposals;
    use crate::cluster::protocol::client::Portion;
    use crate::cluster::protocol::node::{Replica, encode};
    use crate::cluster::raft::Vote;
    use crate::cluster::raft::command::Refusal;
    use crate::cluster::raft::placement::shard_of;
    use crate::common::config::Start;
    use crate::common::record::Record;
    use crate::common::types::Timestamp;
    use crate::log::proxy::Told;
    use crate::log::writer::Appending;

    /// Starts a single-node cluster with one topic.
    fn node() -> (Broker, Topic) {
        let cluster = Cluster::new("a", "127.0.0.1:0").insecure();
        let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
        let orders = broker.topic("orders").create().expect("made");
        while broker.cluster().expect("a cluster").status().members.is_empty() {
            std::thread::yield_now();
        }
        (broker, orders)
    }

    fn visitor() -> Peers {
        Peers::new(Arc::new(Sockets), Hello { cluster: 0, node: Hello::VISITOR }, PeerSecurity::Insecure)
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
            let (peers, address) = (visitor(), &status.members[0].address);
            let ask = async |request: &Request| {
                peers.call(address, Lane::Bulk, encode(request), Duration::from_secs(30)).await.expect("answered")
            };
            let (name, address) = ("b".to_owned(), "127.0.0.1:1".to_owned());
            for request in [
                Request::Vote(Replica { shard: 0, node: 1 }, VoteRequest::new(Vote::new(1000, 9), None)),
                Request::Join { name, address, attempt: 1 },
                Request::Decide(Item::Dismiss { node: 1 }),
                Request::Lead { shard: 0, last: None },
                Request::HasLeft(1),
            ] {
                let answer: Option<Result<(), Fault>> = decode(&ask(&request).await);
                assert!(matches!(answer, Some(Err(Fault::Refused(_)))), "{request:?} got {answer:?}");
            }

            let (place, batch) = ((orders.id(), 0), batch().into());
            let append =
                Item::Append { place: (place.0.0, place.1), expected: None, count: 1, max_timestamp: 0, batch };
            let shard = shard_of("", place, status.shards.len());
            let propose = Visit::Propose { shard, visitor: 7, number: 1, after: 0, items: vec![append] };
            let propose = Request::Visit(propose);
            for _ in 0..3 {
                let decided: Option<Proposed> = decode(&ask(&propose).await);
                let (_, decided) = decided.expect("readable").expect("decided");
                assert_eq!(decided, Decided(vec![Ok(0)]));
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
            let peers = visitor();
            let propose = async |shard, item| {
                number.set(number.get() + 1);
                let visit = Visit::Propose { shard, visitor: 7, number: number.get(), after: 0, items: vec![item] };
                let request = encode(&Request::Visit(visit));
                let answer = peers.call(address, Lane::Bulk, request, Duration::from_secs(30)).await.expect("answered");
                decode::<Proposed>(&answer).expect("readable").map(|(_, Decided(mut results))| results.remove(0))
            };
            let append = async |batch: Vec<u8>, count| {
                let (place, batch) = ((id, 0), batch.into());
                let shard = shard_of("", (orders.id(), 0), status.shards.len());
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
                assert!(matches!(refused, Ok(Err(Refusal::Invalid { .. }))), "{refused:?}");
            }
            let refused = propose(0, create("second", id, ("partitions", "1"))).await;
            assert!(matches!(refused, Ok(Err(Refusal::TopicExists { .. }))), "{refused:?}");
            assert_eq!(append(batch(), 1).await, Ok(Ok(0)));
            assert_eq!(propose(0, create("right", 5, ("partitions", "1"))).await, Ok(Ok(1)));
        });
        // The partition also rejects a malformed batch that was committed without validation.
        let partition = broker.registry().partition((orders.id(), 0)).expect("there");
        for (mut bytes, count) in [(Vec::new(), 1), (batch(), 2)] {
            let refused = partition.apply(None, Appending { bytes: &mut bytes, count, max_timestamp: Timestamp(0) });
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
            let peers = visitor();
            let ask = async |visit| {
                let (address, request) = (&status.members[0].address, encode(&Request::Visit(visit)));
                peers.call(address, Lane::Bulk, request, Duration::from_secs(30)).await.expect("answered")
            };
            let portion = decode(&ask(Visit::Read { place, from: 0, bytes: 1000, hold_ms: 0 }).await);
            assert!(matches!(portion, Some(Portion::Elsewhere)), "{portion:?}");
            let told: Option<Result<Told<u64>, Fault>> = decode(&ask(Visit::Find(place, Start::Latest)).await);
            assert!(matches!(told, Some(Err(Fault::Refused(_)))), "{told:?}");
        });
    }

    #[test]
    fn topic_creation_is_proposed_in_its_own_command() {
        let proposals = Proposals::new(Routes::nowhere());
        proposals.open([(Arc::new(Places::new(&Checkpoint::default())), Locality::Remote)]);
        let others = || Item::Delete { name: "old".into(), id: 5 };
        for item in [others(), others(), Item::Create { name: "new".into(), id: 6, config: Vec::new() }, others()] {
            drop(proposals.ask(0, item));
        }
        run(async {
            let asked = proposals.line(0).take().await;
            assert_eq!((together(&asked), together(&asked[2..]), together(&asked[3..])), (2, 1, 1));
        });
    }
}
