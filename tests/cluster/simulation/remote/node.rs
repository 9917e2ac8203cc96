//! One node on a simulated disk, which others reach only through the relays.

use std::net::SocketAddr;

use headwater::fs::Simulated;
use headwater::{Broker, ClusterConfig, ClusterStatus, Listener};

use super::network::{Network, Party, Port};
use crate::ports::addresses;

pub(super) struct Node {
    index: usize,
    disk: Simulated,
    /// The addresses of the relays.
    pub(super) cluster_address: SocketAddr,
    pub(super) kafka_address: SocketAddr,
    running: Option<(Listener, Broker)>,
}

impl Node {
    pub(super) fn new(index: usize, seed: u64, network: &Network) -> Self {
        let [cluster_address, kafka_address] = [Port::Cluster, Port::Kafka].map(|port| network.relay(index, port));
        Self { index, disk: Simulated::new(seed).with_threads(), cluster_address, kafka_address, running: None }
    }

    pub(super) fn broker(&self) -> Option<&Broker> {
        self.running.as_ref().map(|(_, broker)| broker)
    }

    pub(super) fn status(&self) -> ClusterStatus {
        self.broker().map(|broker| broker.cluster().expect("a node").status()).unwrap_or_default()
    }

    pub(super) fn has_queue_open(&self) -> bool {
        self.broker().is_some_and(|broker| broker.snapshot().is_ok_and(|it| !it.queues.is_empty()))
    }

    pub(super) fn start(&mut self, seeds: &[String], network: &Network) {
        let (address, party) = (addresses(1).remove(0), Party::Node(self.index));
        let config = ClusterConfig::new(format!("n{}", self.index), self.cluster_address.to_string()).listen(&address);
        let config = config.seeds(seeds).bootstrap_expect(seeds.len() as u32).shards(2).replication_factor(3);
        let config = config.request_timeout(super::NODE_TIMEOUT).log_segment_bytes(64 << 10).insecure();
        let broker = Broker::builder().fs(self.disk.clone()).data_dir("/data").min_free_bytes(0);
        let broker = broker.cluster(config).open().expect("the node starts");
        let listener = broker.port().advertised("127.0.0.1", self.kafka_address.port()).listen("127.0.0.1:0");
        let listener = listener.expect("a listener");
        network.change(|links| {
            links.targets.insert((self.index, Port::Cluster), address.parse().expect("an address"));
            links.targets.insert((self.index, Port::Kafka), listener.addr());
            links.silent.remove(&party);
            links.refused.remove(&party);
            links.reset(party);
        });
        self.running = Some((listener, broker));
    }

    /// Cuts the node off from its disk and the network, so that its destructors cannot hand anything over. With a
    /// `power_cut` seed its connections go silent, and otherwise they are reset. Call [`reap`](Self::reap) next.
    pub(super) fn halt(&mut self, power_cut: Option<u64>, network: &Network) {
        network.change(|links| {
            if power_cut.is_some() { &mut links.silent } else { &mut links.refused }.insert(Party::Node(self.index));
            links.targets.retain(|(node, _), _| *node != self.index);
        });
        self.disk.cut_power();
        self.disk = power_cut.map_or_else(|| self.disk.kill(), |seed| self.disk.crash(seed));
    }

    /// Ends the threads of a node that was halted.
    pub(super) fn reap(&mut self) {
        self.running = None;
    }
}
