//! Degraded states show in the metrics and raise alerts. The expected values follow Kafka's `ReplicaManager`: only a
//! partition's leader counts it as under-replicated, and `min.insync.replicas` is compared with the size of the ISR.

use headwater::{Alert, Broker, ClusterHealth, ClusterSnapshot, TopicConfig, memory};

use crate::placement::{Machines, SHARDS, TIMEOUT, status, until_spread};
use crate::until;

fn cluster(node: &Broker) -> ClusterSnapshot {
    node.snapshot().expect("a snapshot").cluster.expect("the broker is a node")
}

/// Returns the value of a series on each node.
fn values(nodes: &[Broker], series: &str) -> Vec<u64> {
    let value = |node: &Broker| {
        let page = node.snapshot().expect("a snapshot").to_prometheus();
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("{series} is missing in {page}")).parse().expect("a number")
    };
    nodes.iter().map(value).collect()
}

fn replica_sum(nodes: &[Broker], name: &str) -> u64 {
    values(nodes, &format!("kafka_server_replicamanager_{name}")).into_iter().sum()
}

fn controller(nodes: &[Broker], name: &str) -> Vec<u64> {
    values(nodes, &format!("kafka_controller_kafkacontroller_{name}"))
}

fn until_health(nodes: &[Broker], health: ClusterHealth) {
    until(&format!("the cluster to be {health}"), || nodes.iter().all(|node| cluster(node).health() == health));
}

fn assert_no_leaders(node: &Broker) {
    assert!(status(node).is_stale());
    let shards = status(node).shards;
    assert!(
        shards.iter().all(|it| it.leader.is_none() && it.in_sync.is_empty() && it.reached.is_empty()),
        "{shards:?}"
    );
}

/// A subscription, and all alerts that it has received.
struct Alerts(memory::Consumer<Alert>, Vec<Alert>);

impl Alerts {
    fn until(&mut self, what: &str, is_it: impl Fn(&Alert) -> bool) {
        until(what, || {
            self.1.extend(self.0.try_iter().map(|alert| alert.expect("the subscriber keeps up")));
            self.1.iter().any(&is_it)
        });
    }
}

#[test]
fn dead_node_and_lost_quorum_show_in_metrics_and_alerts() {
    let machines = Machines::new();
    let mut nodes = vec![machines.open(0)];
    let mut alerts = Alerts(nodes[0].alerts().expect("alerts"), Vec::new());
    nodes.extend([1, 2].map(|at| machines.open(at)));
    until_spread(&nodes);
    let mut config = TopicConfig::default();
    (config.partitions, config.min_insync_replicas) = (SHARDS, 3);
    nodes[0].topic("orders").config(config).create().expect("created");
    let all = u64::from(SHARDS);
    until("the topic", || controller(&nodes, "globalpartitioncount") == [all; 3]);
    until_health(&nodes, ClusterHealth::Healthy);
    until("the metrics of a healthy cluster", || {
        let sums = ["leadercount", "partitioncount", "underreplicatedpartitions", "atminisrpartitioncount"];
        sums.map(|name| replica_sum(&nodes, name)) == [all, 3 * all, 0, all]
            && controller(&nodes, "activecontrollercount").iter().sum::<u64>() == 1
            && controller(&nodes, "activebrokercount") == [3; 3]
    });
    // An alert compares with the last reported leaders, so those must include the node that is about to stop.
    alerts.until(
        "n2 to lead",
        |alert| matches!(alert, Alert::LeadersChanged { leaders } if leaders.iter().any(|(_, name)| name == "n2")),
    );
    alerts.1.clear();

    let id = cluster(&nodes[2]).node.expect("an ID");
    nodes.pop().expect("the last").close(TIMEOUT).expect("closed");
    alerts.until("the dead node", |alert| *alert == Alert::NodeDown { node: id, name: "n2".into() });
    alerts.until("the lost replicas", |alert| *alert == Alert::ReplicasOutOfSync { shards: (0..SHARDS).collect() });
    alerts.until("the new leaders", |alert| matches!(alert, Alert::LeadersChanged { .. }));
    until("the metrics of a degraded cluster", || {
        ["underreplicatedpartitions", "underminisrpartitioncount"].map(|name| replica_sum(&nodes, name)) == [all; 2]
            && controller(&nodes, "fencedbrokercount") == [1; 2]
            && controller(&nodes, "offlinepartitionscount") == [0; 2]
            && values(&nodes, "headwater_cluster_health") == [1; 2]
    });
    assert_eq!(values(&nodes, &format!("headwater_cluster_node_up{{node=\"{id}\",name=\"n2\"}}")), [0; 2]);
    assert!(replica_sum(&nodes, "isrshrinks_total") > 0);
    assert!(values(&nodes, "headwater_cluster_leader_elections_total")[0] > 0);
    assert!(cluster(&nodes[0]).problems().contains(&"node n2 is down".into()));

    // The node still remembers the leaders, but must not report them.
    drop(nodes.pop());
    alerts.until("the lost quorum", |alert| *alert == Alert::QuorumLost { shards: (0..SHARDS).collect() });
    assert!(cluster(&nodes[0]).stale.is_some_and(|reason| reason.contains("quorum")));
    assert_no_leaders(&nodes[0]);
    assert_eq!(controller(&nodes, "offlinepartitionscount"), [all]);
    assert_eq!(controller(&nodes, "activecontrollercount"), [0]);
    until("both nodes to count as down", || controller(&nodes, "fencedbrokercount") == [2]);

    alerts.1.clear();
    nodes.extend([1, 2].map(|at| machines.open(at)));
    alerts.until("the node's return", |alert| *alert == Alert::NodeUp { node: id, name: "n2".into() });
    alerts.until("the quorum", |alert| *alert == Alert::QuorumRestored);
    alerts.until("the replicas", |alert| *alert == Alert::ReplicasInSync);
    until_health(&nodes, ClusterHealth::Healthy);
}

#[test]
fn membership_changes_raise_alerts_and_node_that_left_is_stale() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(2);
    let mut alerts = Alerts(nodes[0].alerts().expect("alerts"), Vec::new());
    // The first alert shows that the node has taken note of the members.
    drop(nodes.pop());
    alerts.until("the dead node", |alert| matches!(alert, Alert::NodeDown { .. }));
    nodes.push(machines.open(1));
    until_health(&nodes, ClusterHealth::Healthy);
    alerts.until("the node's return", |alert| matches!(alert, Alert::NodeUp { .. }));

    nodes.push(machines.open(2));
    alerts.until("the new node", |alert| matches!(alert, Alert::NodeJoined { name, .. } if name == "n2"));
    until_spread(&nodes);
    let mut own = Alerts(nodes[2].alerts().expect("alerts"), Vec::new());
    nodes[2].cluster().expect("a cluster").leave(TIMEOUT).expect("left");
    alerts.until("the departure", |alert| matches!(alert, Alert::NodeLeft { name, .. } if name == "n2"));
    own.until("the node to stop", |alert| matches!(alert, Alert::NodeStopped { .. }));
    let view = cluster(&nodes[2]);
    assert!(view.stale.is_some_and(|reason| reason.contains("no longer a member")));
    assert!(view.shards.iter().all(|shard| shard.leader.is_none() && shard.in_sync.is_empty()));
    assert_no_leaders(&nodes[2]);
    until_health(&nodes[..2], ClusterHealth::Healthy);
}
