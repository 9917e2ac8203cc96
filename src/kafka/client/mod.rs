//! A client of Kafka's protocol: what the program `headwater` asks a broker that runs elsewhere.
//!
//! It waits for each answer, has a connection to each node that it needs, and knows no sockets: whoever makes it says how
//! an address is reached, and with what around the bytes. It is there for that program; the crate promises nothing of it.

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
use crate::kafka::client::connection::{Answer, Link};
use crate::kafka::client::records::Numbering;
use crate::kafka::client::topics::Known;
use crate::kafka::protocol::wire::Message;
use crate::log::isolation::IsolationLevel;

/// Reaches an address such as `localhost:9092`, where each answer may take so long.
pub type Dial = Box<dyn Fn(&str, Duration) -> io::Result<Box<dyn Stream>> + Send>;

/// How long an answer may take: longer than a broker waits for others.
const ANSWER: Duration = Duration::from_secs(40);
/// How long a broker may take to say that it is there.
const SIGN: Duration = Duration::from_secs(5);

/// A client of a broker, or of several that are one cluster.
pub struct Client {
    dial: Dial,
    /// Who it is, where that has to be said.
    login: Option<Login>,
    /// The addresses that were given. A lone broker is asked there, whatever it calls itself.
    seeds: Vec<String>,
    /// Where everything is asked that any node can answer.
    seed: String,
    /// The nodes by their ids, with their addresses.
    nodes: BTreeMap<i32, String>,
    links: BTreeMap<String, Link>,
    topics: BTreeMap<TopicName, Known>,
    /// Counts the calls that sent something: records without a key go to another partition each time.
    sent: u32,
    numbering: Option<Numbering>,
    /// Whether the broker is known to be a node of a cluster.
    is_cluster: bool,
    isolation_level: IsolationLevel,
}

impl Client {
    /// Connects to the first of these addresses where a broker answers, and logs in there and wherever it is sent on to.
    ///
    /// # Errors
    /// [`ClientError`] of an address where something answers, if there is one.
    ///
    /// # Panics
    /// If there is no address.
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

    /// After a failure: forgets who leads what, and goes on where a node answers, if one does. It may be one that nobody has
    /// named, of the same cluster.
    pub fn look_elsewhere(&mut self) {
        self.topics.clear();
        // A lone broker may call itself by a name that leads to it only from elsewhere.
        let others = self.nodes.values().filter(|_| self.nodes.len() > 1);
        let mut known: Vec<String> = others.chain(&self.seeds).filter(|known| **known != self.seed).cloned().collect();
        // It may be the one that has failed.
        known.push(self.seed.clone());
        // Whoever asks next hears that there is none.
        let _ = self.find(&known);
    }

    fn find(&mut self, addresses: &[String]) -> Result<(), ClientError> {
        let mut failure = None;
        for address in addresses {
            self.seed.clone_from(address);
            // Where there are others nobody waits for long for one that hangs.
            let is_there = if addresses.len() > 1 { self.check_there(address) } else { Ok(()) };
            match is_there.and_then(|()| self.look_up(Some(&[]))) {
                // Where nothing answers there is less to be said.
                Err(error @ ClientError::Io { .. }) => failure = failure.or(Some(error)),
                // It has just begun, or is about to end.
                Err(error @ ClientError::Mismatch { .. }) => failure = Some(error),
                found => return found,
            }
        }
        Err(failure.expect("there is an address"))
    }

    /// Whether a broker answers at an address, within a short time.
    fn check_there(&self, address: &str) -> Result<(), ClientError> {
        let stream = (self.dial)(address, SIGN).map_err(|error| ClientError::io(address, error))?;
        Link::new(address, stream).map(drop)
    }

    /// Asks a node, or the first one where none is named. `highest` is the version that the request is written for; a
    /// broker that is older is asked in the highest that it has.
    fn ask<'a, Q: Message<'a>>(&mut self, node: Option<i32>, request: &Q, highest: i16) -> Result<Answer, ClientError> {
        let node = node.filter(|_| self.nodes.len() > 1).and_then(|node| self.nodes.get(&node));
        let mut link = match self.links.entry(node.unwrap_or(&self.seed).clone()) {
            Entry::Occupied(link) => link,
            Entry::Vacant(free) => {
                let stream = (self.dial)(free.key(), ANSWER).map_err(|e| ClientError::io(free.key(), e))?;
                let link = Link::new(free.key(), stream)?;
                free.insert_entry(link)
            }
        };
        let answer = link.get_mut().ask_as(self.login.as_ref(), request, highest);
        if matches!(answer, Err(ClientError::Io { .. } | ClientError::Mismatch { .. })) {
            link.remove(); // the next request has a new one made
        }
        answer
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("seed", &self.seed).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}
