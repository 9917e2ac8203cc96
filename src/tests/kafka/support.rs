//! A connection that sends typed requests, and a cluster whose nodes have Kafka listeners.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use tempfile::TempDir;

use crate::broker::Broker;
use crate::cluster::config::ClusterConfig;
use crate::net::test_ports::free_address;
use crate::server::Listener;
pub(super) use crate::tests::waiting::until_some as until;
use crate::wire::protocol::messages::header::{read_response, request_frame};
use crate::wire::protocol::wire::{Message, Reader};

/// The deadline of every wait. Only a failing test reaches it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a Kafka listener.
pub(super) struct Connection(TcpStream);

impl Connection {
    pub(super) fn to(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("the listener accepts");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a valid timeout");
        Self(stream)
    }

    /// Sends a request without waiting for its response.
    pub(super) fn send<'a>(&mut self, request: &impl Message<'a>, version: i16) {
        self.0.write_all(&request_frame(1, Some("test"), request, version).to_vec()).expect("the connection is open");
    }

    /// Reads the next response. Its bytes are leaked, so that it can borrow from them.
    pub(super) fn receive<R: Message<'static>>(&mut self, version: i16) -> io::Result<R> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length)?;
        let frame = vec![0; u32::from_be_bytes(length) as usize].leak();
        self.0.read_exact(frame)?;
        Ok(read_response(&mut Reader::new(frame), version).expect("a valid response").1)
    }

    pub(super) fn ask<'a, R: Message<'static>>(&mut self, request: &impl Message<'a>, version: i16) -> R {
        self.send(request, version);
        self.receive(version).expect("a response")
    }
}

/// Three nodes with three shards, each with a directory and a Kafka listener. Leaders can change at any time.
pub(super) struct Cluster {
    nodes: [Option<(Listener, Broker)>; 3],
    seeds: [String; 3],
    root: TempDir,
}

impl Cluster {
    /// Starts the nodes, and waits until each of them has the topic `t` with `partitions` partitions.
    pub(super) fn start(partitions: u32) -> Self {
        let (seeds, root) = ([(); 3].map(|()| free_address()), tempfile::tempdir().expect("a directory"));
        let mut cluster = Self { nodes: [None, None, None], seeds, root };
        (0..3).for_each(|node| cluster.open_node(node));
        (0..3).for_each(|node| cluster.until_serving(node));
        until("the topic", || cluster.broker(0).topic("t").partitions(partitions).open_or_create().ok());
        (0..3).for_each(|node| drop(until("the topic", || cluster.broker(node).topic("t").open().ok())));
        cluster
    }

    /// Starts a stopped node while the others have a quorum. Its listener gets a new address.
    pub(super) fn start_node(&mut self, node: usize) {
        self.open_node(node);
        self.until_serving(node);
    }

    /// Waits until a node knows the cluster's ACLs. Until then, it disconnects its clients.
    fn until_serving(&self, node: usize) {
        until("current ACLs", || (!self.broker(node).registry().context().guard.is_stale()).then_some(()));
    }

    fn open_node(&mut self, node: usize) {
        let config = ClusterConfig::new(["a", "b", "c"][node], &self.seeds[node]).seeds(&self.seeds);
        let builder = Broker::builder().data_dir(self.root.path().join(node.to_string())).min_free_bytes(0);
        let broker = builder.cluster(config.bootstrap_expect(3).insecure()).open().expect("a node");
        self.nodes[node] = Some((broker.listen("127.0.0.1:0").expect("a listener"), broker));
    }

    pub(super) fn stop_node(&mut self, node: usize) {
        let (_listener, broker) = self.nodes[node].take().expect("the node is running");
        broker.close(TIMEOUT).expect("the node closes");
    }

    /// Returns the indexes of the nodes that are running.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..3).filter(|node| self.nodes[*node].is_some()).collect()
    }

    pub(super) fn broker(&self, node: usize) -> &Broker {
        &self.nodes[node].as_ref().expect("the node is running").1
    }

    pub(super) fn connect(&self, node: usize) -> Connection {
        Connection::to(self.address(node))
    }

    pub(super) fn address(&self, node: usize) -> SocketAddr {
        self.nodes[node].as_ref().expect("the node is running").0.addr()
    }
}
