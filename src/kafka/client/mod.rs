//! A blocking Kafka protocol client, which the `headwater` CLI uses to talk to a remote broker.
//!
//! It sends one request at a time and keeps one connection per node. It opens no sockets itself: the caller supplies a
//! function that connects and adds TLS if needed. The client exists only for the CLI and has no stability guarantee.

mod connection;
mod sasl;
#[cfg(feature = "tls")]
mod tls;
mod isolation;
mod topics;
mod records;
mod groups;
mod member;
mod cluster;
mod security_admin;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::time::Duration;

pub use cluster::{ClusterListing, ClusterNode};
pub use connection::{ClientError, Mismatch, Stream};
pub use member::Member;
pub use records::{Positions, Sending};
pub use sasl::Login;
#[cfg(feature = "tls")]
pub use tls::ClientTls;

use crate::common::types::TopicName;
use crate::kafka::client::connection::{BrokerConnection, RawResponse};
use crate::kafka::client::records::ProducerSequences;
use crate::kafka::client::topics::CachedTopic;
use crate::kafka::protocol::wire::Message;
use crate::log::isolation::IsolationLevel;

/// A function that connects to an address such as `localhost:9092`, and applies the given timeout to each response.
pub type Dial = Box<dyn Fn(&str, Duration) -> io::Result<Box<dyn Stream>> + Send>;

/// How long the client waits for a response. This is longer than a broker waits for other cluster nodes, so the
/// broker's own timeout error arrives first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// The timeout for probing whether a broker is reachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A blocking client of one broker or cluster.
pub struct Client {
    dial: Dial,
    /// The SASL credentials, if the broker requires a login.
    login: Option<Login>,
    /// The bootstrap addresses. A standalone broker is always reached at its bootstrap address, whatever it advertises.
    seeds: Vec<String>,
    /// The address of the broker that gets the requests that any node can serve, such as Metadata.
    seed: String,
    /// The advertised address of each node, by node ID.
    nodes: BTreeMap<i32, String>,
    links: BTreeMap<String, BrokerConnection>,
    topics: BTreeMap<TopicName, CachedTopic>,
    /// The number of record lists that this client has assigned to partitions. Records without a key go to this count
    /// modulo the partition count, so successive sends rotate through the partitions.
    sent: u32,
    numbering: Option<ProducerSequences>,
    /// Whether the broker is known to be a node of a cluster.
    is_cluster: bool,
    isolation_level: IsolationLevel,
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
        let (seeds, nodes, links, topics) = (addresses, BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let (seed, numbering) = (String::new(), None);
        let isolation_level = IsolationLevel::default();
        let mut client = Self {
            dial,
            login,
            seeds,
            seed,
            nodes,
            links,
            topics,
            sent: 0,
            numbering,
            is_cluster: false,
            isolation_level,
        };
        client.find(&client.seeds.clone())?;
        Ok(client)
    }

    /// Prepares for a retry after a failed request: clears the cached partition leaders and switches to a reachable
    /// node, if there is one. That node can come from the cluster's metadata instead of the bootstrap list.
    pub fn look_elsewhere(&mut self) {
        self.topics.clear();
        // A standalone broker's advertised address may be unreachable from here.
        let others = self.nodes.values().filter(|_| self.nodes.len() > 1);
        let mut known: Vec<String> = others.chain(&self.seeds).filter(|known| **known != self.seed).cloned().collect();
        // Try the current node last, because it may be the one that failed.
        known.push(self.seed.clone());
        // If no node is reachable, the next request reports that.
        let _ = self.find(&known);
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

    /// Checks that a broker responds at `address` within `PROBE_TIMEOUT`.
    fn probe(&self, address: &str) -> Result<(), ClientError> {
        let stream = (self.dial)(address, PROBE_TIMEOUT).map_err(|error| ClientError::io(address, error))?;
        BrokerConnection::new(address, stream).map(drop)
    }

    /// Sends a request to `node`, or to the bootstrap node if it is `None`. `highest` is the API version that the
    /// request was written for. An older broker gets the highest version that it supports.
    fn request<'a, Q: Message<'a>>(
        &mut self,
        node: Option<i32>,
        request: &Q,
        highest: i16,
    ) -> Result<RawResponse, ClientError> {
        let node = node.filter(|_| self.nodes.len() > 1).and_then(|node| self.nodes.get(&node));
        let mut link = match self.links.entry(node.unwrap_or(&self.seed).clone()) {
            Entry::Occupied(link) => link,
            Entry::Vacant(free) => {
                let stream = (self.dial)(free.key(), RESPONSE_TIMEOUT).map_err(|e| ClientError::io(free.key(), e))?;
                let link = BrokerConnection::new(free.key(), stream)?;
                free.insert_entry(link)
            }
        };
        let answer = link.get_mut().request_authenticated(self.login.as_ref(), request, highest);
        if matches!(answer, Err(ClientError::Io { .. } | ClientError::Mismatch { .. })) {
            link.remove(); // The next request reconnects.
        }
        answer
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("seed", &self.seed).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}
