//! A blocking Kafka protocol client for `Broker::connect`, the CLI and the connectors. It works with Kafka 2.1 and later.
//!
//! It keeps one connection per node, with up to five requests in flight. It opens no sockets itself: the caller supplies
//! a function that connects and adds TLS if needed. The client has no stability guarantee.

pub(crate) mod error;
pub(crate) mod place;
pub(crate) mod retry;
pub(crate) mod connection;
pub(crate) mod sasl;
#[cfg(feature = "client-tls")]
pub(crate) mod tls;
pub(crate) mod fetch_session;
pub(crate) mod fetched;
pub(crate) mod fetch;
mod leader_epochs;
pub(crate) mod topics;
mod topic_settings;
mod groups;
pub(crate) mod group_offsets;
pub(crate) mod transaction;
mod transaction_admin;
pub(crate) mod send;
mod records;
mod assignor;
mod classic_member;
mod member;
mod cluster;
mod outage;
mod security_admin;
mod queue_admin;
pub(crate) mod share;
mod native;
#[cfg(feature = "listener")]
mod local;

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::common::sorted::{Entry, SortedMap, SortedSet};
use crate::net::security::random::random;
use crate::platform::time::Deadline;
use crate::remote::client::sasl::Credentials;

#[cfg(feature = "cli")]
pub use crate::admin::queues::directory::{StoredGroups, StoredPosition};
pub use crate::admin::queues::messages::{
    JobCounts, JobStatus, PartitionProgress, PeekedJob, QueueCommand, QueueDescription, QueueOwner, QueueReply,
    QueueRequest, WorkerDescription,
};
pub use crate::outbound::socket::PolledSocket;
pub use crate::outbound::tcp::{connect_to_broker, resolve as resolve_address};
pub use crate::queue::job_info::Steering;
pub use crate::wire::protocol::transactions::TransactionDescription;
pub use cluster::{ClusterListing, ClusterNode};
pub use connection::Stream;
pub use error::{ClientError, Mismatch};
pub use group_offsets::ShareOffset;
pub use groups::GroupSummary;
pub use member::Member;
pub use outage::QUORUM_DOWN;
pub use records::{Positions, Sending};
pub use retry::{Retry, RetryEnd};
pub use sasl::Login;
#[cfg(feature = "client-tls")]
pub use tls::ClientTls;
pub use topic_settings::TopicSetting;
pub use topics::Replicas;

use crate::common::types::TopicName;
use crate::log::isolation::IsolationLevel;
use crate::remote::client::connection::{BrokerConnection, RawResponse};
use crate::remote::client::fetch_session::FetchSession;
use crate::remote::client::leader_epochs::LeaderEpochs;
use crate::remote::client::outage::QuickProbes;
use crate::remote::client::send::blocking::Producer;
use crate::remote::client::topics::CachedTopic;
use crate::wire::protocol::messages::queue_admin::CLI_CLIENT_ID;
use crate::wire::protocol::wire::Message;

/// A function that connects to an address such as `localhost:9092`, and applies the given timeout to each response.
pub type Dial = Box<dyn Fn(&str, Duration) -> io::Result<Box<dyn Stream>> + Send>;

/// How long the client waits for a response by default. This is longer than a broker waits for other cluster nodes, so the
/// broker's own timeout error arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout for probing whether a broker is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which another broker is asked for the leaders.
const SECOND_OPINION_INTERVAL: Duration = Duration::from_secs(10);
/// The `client.id` that the client sends by default.
pub const CLIENT_ID: &str = CLI_CLIENT_ID;
/// The most requests in flight on a connection. A broker remembers this many batches of a producer to detect duplicates.
pub(crate) const IN_FLIGHT_MAX: usize = 5;

/// What the clients of one cluster know together.
#[derive(Debug, Default)]
pub(crate) struct KnownCluster {
    /// The cluster ID that every broker must have, from the time at which it is set.
    id: OnceLock<String>,
    leaders: LeaderEpochs,
}

/// A request whose response has not been collected.
#[derive(Clone, Debug)]
pub(crate) struct Ticket {
    address: String,
    /// The number of the connection that the request was sent on.
    link: u64,
    correlation_id: i32,
}

/// A blocking client of one broker or cluster.
pub struct Client {
    dial: Dial,
    /// The SASL credentials, if the broker requires a login.
    login: Option<Credentials>,
    client_id: String,
    /// How long the client waits for a response.
    timeout: Duration,
    extra_time: Duration,
    /// The bootstrap addresses. A standalone broker is always reached at its bootstrap address, whatever it advertises.
    seeds: Vec<String>,
    /// The address of the broker that gets the requests that any node can serve, such as Metadata.
    seed: String,
    /// The advertised address of each node, by node ID.
    nodes: SortedMap<i32, String>,
    controller: Option<i32>,
    cluster_id: String,
    known: Arc<KnownCluster>,
    /// The open connections by address, each with a number that no other connection of this client has.
    links: SortedMap<String, (u64, BrokerConnection)>,
    links_opened: u64,
    next_second_opinion: Deadline,
    second_opinions: usize,
    topics: SortedMap<TopicName, CachedTopic>,
    /// The coordinators whose last request has succeeded, by group.
    coordinators: SortedMap<String, i32>,
    /// The number of record lists that this client has assigned to partitions. Records without a key go to this count
    /// modulo the partition count, so successive sends rotate through the partitions. It starts at a random number.
    sent: u32,
    /// The producer behind [`send`](Self::send). A record's tag has its index in the caller's list.
    producer: Option<Producer>,
    /// The sessions of [`fetch_partitions`](Self::fetch_partitions), by leader.
    sessions: SortedMap<i32, FetchSession>,
    /// Whether the broker is known to be a node of a cluster.
    is_cluster: bool,
    isolation_level: IsolationLevel,
    /// Waits while the broker throttles a connection. Without it, that time counts towards the response timeout.
    pause: Option<Box<dyn Fn(Duration) + Send>>,
    quick_probes: Option<QuickProbes>,
}

impl Client {
    /// Connects to the first address at which a broker responds. `login` is used for this and all later connections.
    ///
    /// # Errors
    /// A [`ClientError`] if no address works. An error from an address that responded takes precedence over connection
    /// errors.
    ///
    /// # Panics
    /// If `addresses` is empty.
    pub fn connect(addresses: Vec<String>, dial: Dial, login: Option<Login>) -> Result<Self, ClientError> {
        Self::connect_as(CLIENT_ID, RESPONSE_TIMEOUT, addresses, dial, login)
    }

    /// Connects like [`connect`](Self::connect), with another `client.id` and response timeout.
    pub(crate) fn connect_as(
        client_id: &str,
        timeout: Duration,
        addresses: Vec<String>,
        dial: Dial,
        login: Option<Login>,
    ) -> Result<Self, ClientError> {
        Self::connect_to(Arc::default(), client_id, timeout, addresses, dial, login.map(Credentials::Password))
    }

    /// Connects like [`connect_as`](Self::connect_as). The client checks the cluster ID once on each connection, before
    /// any other request, because an address can pass to a broker of another cluster.
    pub(crate) fn connect_to(
        known: Arc<KnownCluster>,
        client_id: &str,
        timeout: Duration,
        addresses: Vec<String>,
        dial: Dial,
        login: Option<Credentials>,
    ) -> Result<Self, ClientError> {
        let mut client = Self {
            dial,
            login,
            client_id: client_id.into(),
            timeout,
            extra_time: Duration::ZERO,
            seeds: addresses,
            seed: String::new(),
            nodes: SortedMap::new(),
            controller: None,
            cluster_id: String::new(),
            known,
            links: SortedMap::new(),
            links_opened: 0,
            second_opinions: 0,
            next_second_opinion: Deadline::after(SECOND_OPINION_INTERVAL),
            topics: SortedMap::new(),
            coordinators: SortedMap::new(),
            sent: random().map_or(0, u32::from_ne_bytes),
            producer: None,
            sessions: SortedMap::new(),
            is_cluster: false,
            isolation_level: IsolationLevel::ReadUncommitted,
            pause: None,
            quick_probes: None,
        };
        client.find(&client.seeds.clone())?;
        Ok(client)
    }

    /// Makes the cluster of `node`, or of the bootstrap node, the [expected one](KnownCluster::id), if it has an ID.
    pub(crate) fn expect_cluster_of(&mut self, node: Option<i32>) -> Result<(), ClientError> {
        let id = self.with_link(node, |link| link.cluster_id().map(str::to_owned))?;
        if !id.is_empty() {
            self.known.id.get_or_init(|| id);
        }
        Ok(())
    }

    /// Makes the client call `pause` with the rest of a throttle time, before it uses that connection again.
    pub(crate) fn obey_throttling(&mut self, pause: impl Fn(Duration) + Send + 'static) {
        self.pause = Some(Box::new(pause));
    }

    fn wait_while_throttled(&self, link: &BrokerConnection) {
        if let Some((pause, time)) = self.pause.as_ref().zip(link.take_throttle_time()) {
            pause(time);
        }
    }

    /// Returns the ID of the controller. In a Headwater cluster, it is also the coordinator.
    pub(crate) fn controller(&self) -> Option<i32> {
        self.controller
    }

    /// Returns the address of the bootstrap node, followed by those of the other nodes of its cluster.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let others = self.nodes.values().filter(|address| self.nodes.len() > 1 && **address != self.seed);
        [&self.seed].into_iter().chain(others).cloned().collect()
    }

    /// Replaces the bootstrap addresses that [`look_elsewhere`](Self::look_elsewhere) tries.
    pub(crate) fn set_seeds(&mut self, seeds: Vec<String>) {
        self.seeds = seeds;
    }

    /// Clears the cached partition leaders.
    pub(crate) fn forget_leaders(&mut self) {
        self.topics.clear();
    }

    /// Prepares for a retry after a failed request: clears the cached partition leaders and switches to a reachable
    /// node, if there is one. That node can come from the cluster's metadata instead of the bootstrap list.
    pub fn look_elsewhere(&mut self) {
        self.forget_leaders();
        self.coordinators.clear();
        // A standalone broker's advertised address may be unreachable from here.
        let others = self.nodes.values().filter(|_| self.nodes.len() > 1);
        let mut known = Vec::from_iter(SortedSet::from_iter(others.chain(&self.seeds).chain([&self.seed]).cloned()));
        // Each node gets its turn, and the current one is last, because it may be the one that failed.
        let current = known.iter().position(|known| *known == self.seed).unwrap_or(0);
        known.rotate_left(current + 1);
        // If no node is reachable, the next request reports that.
        let _ = self.find(&known);
    }

    /// Asks another Kafka broker for the cached leaders from time to time. It becomes the bootstrap node if it knows a newer one.
    pub(crate) fn seek_second_opinion(&mut self) {
        let others = self.addresses().split_off(1);
        if others.is_empty() || self.next_second_opinion.left().is_some() || self.is_headwater().unwrap_or(true) {
            return;
        }
        self.second_opinions += 1;
        let address = &others[self.second_opinions % others.len()];
        if self.probe(address).and_then(|()| self.knows_newer_leader(address)).unwrap_or(false) {
            self.seed.clone_from(address);
            self.forget_leaders();
        }
        self.next_second_opinion = Deadline::after(SECOND_OPINION_INTERVAL);
    }

    fn find(&mut self, addresses: &[String]) -> Result<(), ClientError> {
        let mut failure = None;
        for address in addresses {
            self.seed.clone_from(address);
            // With several addresses, probe with a short timeout so that a hung node does not delay the others.
            let is_there = if addresses.len() > 1 { self.probe(address) } else { Ok(()) };
            match is_there.and_then(|()| self.refresh_metadata(Some(&[]))) {
                // A connection error is the least informative, so it never replaces another error.
                Err(error @ ClientError::Io { .. }) => failure = failure.or(Some(error)),
                // A node that is starting or stopping can look like a mismatch, so try the next address.
                Err(error @ ClientError::Mismatch { .. }) => failure = Some(error),
                found => return found,
            }
        }
        Err(failure.expect("at least one address was given"))
    }

    /// Checks that a broker responds at `address` within `PROBE_TIMEOUT`, or [sooner](Self::probe_quickly).
    fn probe(&self, address: &str) -> Result<(), ClientError> {
        match &self.quick_probes {
            Some(probes) => self.quick_probe(probes, address),
            None => self.open_link(address, PROBE_TIMEOUT.min(self.timeout)).map(drop),
        }
    }

    fn open_link(&self, address: &str, timeout: Duration) -> Result<BrokerConnection, ClientError> {
        let stream = (self.dial)(address, timeout).map_err(|error| ClientError::io(address, error))?;
        BrokerConnection::new(address, stream, &self.client_id)
    }

    /// Returns the timeout for a broker's own waits, in milliseconds. It ends before the client's.
    pub(crate) fn broker_timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout.as_millis() * 3 / 4).unwrap_or(i32::MAX)
    }

    /// Returns the address of `node`, or of the bootstrap node if it is `None` or unknown.
    pub(crate) fn address_of(&self, node: Option<i32>) -> &str {
        node.filter(|_| self.nodes.len() > 1).and_then(|node| self.nodes.get(&node)).unwrap_or(&self.seed)
    }

    /// Calls `exchange` with the connection to `node`, after connecting and logging in if needed.
    fn with_link<T>(
        &mut self,
        node: Option<i32>,
        exchange: impl FnOnce(&mut BrokerConnection) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        self.with_link_at(self.address_of(node).to_owned(), exchange)
    }

    fn with_link_at<T>(
        &mut self,
        address: String,
        exchange: impl FnOnce(&mut BrokerConnection) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let (number, mut link) = match self.links.remove(&address) {
            Some(open) => open,
            None => {
                if self.probes_quickly() {
                    self.probe(&address)?;
                }
                self.links_opened += 1;
                (self.links_opened, self.open_link(&address, self.timeout + self.extra_time)?)
            }
        };
        self.wait_while_throttled(&link);
        link.authenticate(self.login.as_ref())?;
        self.known.id.get().map_or(Ok(()), |expected| link.check_cluster(expected))?;
        let result = exchange(&mut link);
        // After these errors, the next request reconnects.
        if !matches!(result, Err(ClientError::Io { .. } | ClientError::Mismatch { .. })) {
            self.links.insert(address, (number, link));
        }
        result
    }

    /// Returns the size of the largest request that `node` or the bootstrap node accepts, as far as it tells.
    pub(crate) fn request_limit(&mut self, node: Option<i32>) -> Result<usize, ClientError> {
        match self.links.get(self.address_of(node)) {
            Some((_, link)) => Ok(link.request_limit),
            None => self.with_link(node, |link| Ok(link.request_limit)),
        }
    }

    /// Makes the client wait `time` longer for each response. A change closes its connections.
    fn set_extra_time(&mut self, time: Duration) {
        if std::mem::replace(&mut self.extra_time, time) != time {
            self.links.clear();
        }
    }

    /// Returns the newest version of a request, up to `highest`, that `node` or the bootstrap node supports.
    pub(crate) fn version_at<'a, Q: Message<'a>>(
        &mut self,
        node: Option<i32>,
        highest: i16,
    ) -> Result<i16, ClientError> {
        self.with_link(node, |link| link.version::<Q>(highest))
    }

    /// Sends a request to `node`, or to the bootstrap node if it is `None`. `highest` is the API version that the
    /// request was written for. An older broker gets the highest version that it supports.
    pub(crate) fn request<'a, Q: Message<'a>>(
        &mut self,
        node: Option<i32>,
        request: &Q,
        highest: i16,
    ) -> Result<RawResponse, ClientError> {
        let address = self.address_of(node).to_owned();
        self.request_at(&address, request, highest)
    }

    /// Sends a request like [`request`](Self::request), to the node at `address`.
    pub(crate) fn request_at<'a, Q: Message<'a>>(
        &mut self,
        address: &str,
        request: &Q,
        highest: i16,
    ) -> Result<RawResponse, ClientError> {
        self.with_link_at(address.into(), |link| {
            let answer = link.request(request, highest);
            link.explain_first(answer)
        })
    }

    /// Lets the connection to `node` reuse the memory of a response that has been read.
    pub(crate) fn recycle(&mut self, node: Option<i32>, response: RawResponse) {
        let address = self.address_of(node).to_owned();
        if let Some((_, link)) = self.links.get_mut(&address) {
            link.recycle(response);
        }
    }

    /// Sends a request like [`request`](Self::request), but does not wait for its response. If the connection has
    /// [`IN_FLIGHT_MAX`] requests in flight, this first waits for the oldest response.
    pub(crate) fn submit<'a, Q: Message<'a>>(
        &mut self,
        node: Option<i32>,
        request: &Q,
        highest: i16,
    ) -> Result<Ticket, ClientError> {
        let correlation_id = self.with_link(node, |link| {
            link.read_awaited(IN_FLIGHT_MAX - 1)?;
            link.write(request, link.version::<Q>(highest)?)
        })?;
        let address = self.address_of(node).to_owned();
        Ok(Ticket { link: self.links[&address].0, address, correlation_id })
    }

    /// Waits for the response to a submitted request.
    pub(crate) fn collect(
        &mut self,
        Ticket { address, link, correlation_id }: Ticket,
    ) -> Result<RawResponse, ClientError> {
        self.links.get(&address).inspect(|(_, link)| self.wait_while_throttled(link));
        match self.links.entry(address) {
            Entry::Occupied(mut open) if open.get().0 == link => {
                open.get_mut().1.response_to(correlation_id).inspect_err(|_| drop(open.remove()))
            }
            closed => Err(ClientError::io(closed.key(), io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("seed", &self.seed).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}
