//! Groups across a restart, a power cut and a change of coordinator, and the initial rebalance delay.
//!
//! The expected values are those of Kafka's `GroupMetadataManager`: `onLoaded` gives every stored member a new session,
//! `appendGroupMetadataErrorToResponseError` maps storage errors, and `tryCompleteInitialRebalanceElseSchedule` extends
//! the delay.

use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Broker, ClusterConfig, Consumer, Error, Listener, Start, Timestamp};

use crate::group_clients::{
    Classic, ConsumerProtocolMember, FENCED_INSTANCE_ID, NOT_COORDINATOR, REBALANCE_IN_PROGRESS, UNKNOWN_MEMBER_ID,
    describe,
};
use crate::support::{builder_on, close, simulated_fs, wait_until};
use crate::transactions::coordinator;

/// Two protocols whose assignments the broker tracks, and one whose assignments are opaque.
const PROTOCOLS: [&str; 3] = ["range", "cooperative-sticky", "sessioned"];

/// A broker with a manual clock, and topic `orders` with four partitions.
struct Node {
    fs: Simulated,
    clock: Clock,
    broker: Broker,
    port: Option<Listener>,
}

impl Node {
    fn start() -> Self {
        Self::open(simulated_fs()).listen()
    }

    fn open(fs: Simulated) -> Self {
        let clock = Clock::manual(Timestamp(0));
        let broker = builder_on(&fs).clock(clock.clone()).open().expect("the broker opens");
        broker.topic("orders").partitions(4).open_or_create().expect("the topic opens");
        Self { fs, clock, broker, port: None }
    }

    fn listen(self) -> Self {
        Self { port: Some(self.broker.listen("127.0.0.1:0").expect("the port opens")), ..self }
    }

    /// Discards everything that was not synced, and reopens the broker without a listener.
    fn power_cut(self) -> Self {
        Self::open(self.fs.crash(0))
    }

    fn restart(self) -> Self {
        close(self.broker);
        Self::open(self.fs).listen()
    }

    fn addr(&self) -> SocketAddr {
        self.port.as_ref().expect("the node has a listener").addr()
    }

    fn advance(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }

    fn consumer(&self) -> headwater::Result<Consumer> {
        self.broker.consumer("billing", Start::Earliest).topics(["orders"]).build()
    }

    fn pair(&self, protocol: &'static str) -> [Classic; 2] {
        Classic::pair(self.addr(), Classic::new(protocol), Classic::new(protocol))
    }
}

/// Polls, and returns the number of partitions that the consumer has.
fn owned(consumer: &mut Consumer) -> usize {
    consumer.poll(Duration::ZERO).expect("polled");
    consumer.positions().len()
}

#[test]
fn classic_members_continue_after_a_power_cut_and_a_restart() {
    for protocol in PROTOCOLS {
        let mut node = Node::start();
        let members = node.pair(protocol);
        assert_ne!(members[0].assignment, members[1].assignment);
        for reopen in [|node: Node| node.power_cut().listen(), Node::restart] {
            node.advance(9);
            node = reopen(node);
            node.advance(9);
            let at = node.addr();
            assert_eq!(describe(at), ("Stable".into(), 2), "{protocol}");
            for member in &members {
                let mut again = member.clone();
                assert_eq!((member.heartbeat(at), member.commit(at), again.sync(at, &[])), (0, 0, 0), "{protocol}");
                assert_eq!(again.assignment, member.assignment, "{protocol}");
            }
        }
    }
}

#[test]
fn restored_member_that_never_returns_is_evicted_durably() {
    for protocol in PROTOCOLS {
        let node = Node::start();
        let [mut stays, away] = node.pair(protocol);
        let node = node.restart();
        node.advance(9);
        assert_eq!(stays.heartbeat(node.addr()), 0);
        node.advance(1);
        let node = node.restart();
        let (at, before) = (node.addr(), stays.generation);
        assert_eq!((away.heartbeat(at), stays.heartbeat(at)), (UNKNOWN_MEMBER_ID, REBALANCE_IN_PROGRESS), "{protocol}");
        assert_eq!((stays.join(at), stays.generation), (0, before + 1), "{protocol}");
    }
}

#[test]
fn generation_never_goes_back() {
    let node = Node::start();
    let mut first = Classic::new("sessioned");
    assert_eq!((first.join(node.addr()), first.generation), (0, 1));
    // Cut the power in the middle of the rebalance.
    let node = node.power_cut().listen();
    assert_eq!((first.join(node.addr()), first.generation), (0, 2));
    // The generation also increases when the group becomes empty, as in Kafka.
    assert_eq!(first.leave(node.addr()), 0);
    let node = node.power_cut().listen();
    let mut next = Classic::new("range");
    assert_eq!((next.join(node.addr()), next.generation), (0, 4));
}

#[test]
fn static_member_replacement_skips_rebalance_and_fences_old() {
    for protocol in PROTOCOLS {
        let node = Node::start();
        let fresh = || {
            let mut member = Classic::new(protocol);
            member.instance = Some("till-1");
            member
        };
        let [other, old] = Classic::pair(node.addr(), Classic::new(protocol), fresh());
        let (node, mut new) = (node.power_cut().listen(), fresh());
        assert_eq!((new.join(node.addr()), new.generation), (0, old.generation), "{protocol}");
        let node = node.power_cut().listen();
        let at = node.addr();
        assert_eq!((old.heartbeat(at), other.heartbeat(at), new.sync(at, &[])), (FENCED_INSTANCE_ID, 0, 0));
        assert_eq!(new.assignment, old.assignment, "{protocol}");
    }
}

#[test]
fn consumer_protocol_continues_a_revocation_across_power_cuts() {
    let (node, mut first, mut second) =
        (Node::start(), ConsumerProtocolMember::new("a"), ConsumerProtocolMember::new("b"));
    assert_eq!((first.heartbeat(node.addr()), first.assigned.len()), (0, 4));
    let (node, before) = (node.power_cut().listen(), first.clone());
    assert_eq!((first.heartbeat(node.addr()), first.commit(node.addr())), (0, 0));
    assert_eq!(first, before);

    assert_eq!((second.heartbeat(node.addr()), first.heartbeat(node.addr()), first.assigned.len()), (0, 0, 2));
    let node = node.power_cut().listen();
    assert_eq!(
        (second.heartbeat(node.addr()), second.assigned.len()),
        (0, 0),
        "the first member has not released any partition"
    );
    assert_eq!((first.acknowledge(node.addr()), first.epoch), (0, second.epoch));
    let node = node.power_cut().listen();
    assert_eq!((second.heartbeat(node.addr()), second.assigned.len()), (0, 2));
    assert!(second.assigned.iter().all(|partition| !first.assigned.contains(partition)));

    let node = node.restart();
    node.advance(44);
    assert_eq!((second.heartbeat(node.addr()), second.assigned.len()), (0, 2));
    node.advance(1);
    assert_eq!((second.heartbeat(node.addr()), second.assigned.len()), (0, 4));
    assert_eq!(first.heartbeat(node.addr()), UNKNOWN_MEMBER_ID);
}

#[test]
fn in_process_consumer_waits_for_restored_members_without_listener() {
    let node = Node::start();
    node.pair("range");
    let node = node.power_cut();
    let mut consumer = node.consumer().unwrap();
    node.advance(9);
    assert_eq!(owned(&mut consumer), 0);
    node.advance(1);
    assert_eq!((owned(&mut consumer), owned(&mut consumer)).1, 4);
    drop(consumer);
    let node = node.restart();
    assert_eq!(owned(&mut node.consumer().unwrap()), 4, "the eviction was stored");

    node.pair("sessioned");
    let node = node.power_cut();
    assert!(matches!(node.consumer(), Err(Error::GroupInUse { .. })));
    node.advance(10);
    assert_eq!(owned(&mut node.consumer().unwrap()), 4);
}

#[test]
fn stale_in_process_member_does_not_delay_the_group() {
    let (node, mut client) = (Node::start(), ConsumerProtocolMember::new("a"));
    let mut consumer = node.consumer().unwrap();
    assert_eq!(owned(&mut consumer), 4);
    wait_until("two partitions per member", || {
        assert_eq!(client.heartbeat(node.addr()), 0);
        (owned(&mut consumer), client.assigned.len()) == (2, 2)
    });
    let (node, before) = (node.power_cut().listen(), client.epoch);
    assert_eq!((client.heartbeat(node.addr()), client.assigned.len()), (0, 4));
    assert!(client.epoch > before);
}

#[test]
fn offline_offset_reset_succeeds_despite_stored_members() {
    for protocol in ["range", "sessioned"] {
        let node = Node::start();
        let [member, _] = node.pair(protocol);
        let node = node.restart();
        let refused = node.broker.group("billing").reset(Start::Earliest, ["orders"]);
        assert!(matches!(refused, Err(Error::GroupNotEmpty { .. })), "{protocol}: {refused:?}");
        let node = node.power_cut();
        node.broker.group("billing").reset(Start::Earliest, ["orders"]).unwrap();
        let node = node.power_cut().listen();
        assert_eq!(member.heartbeat(node.addr()), UNKNOWN_MEMBER_ID, "{protocol}");
    }
}

#[test]
fn offline_tool_takes_over_partitions_of_stored_members() {
    for protocol in ["range", "sessioned"] {
        let node = Node::start();
        let _members = node.pair(protocol);
        let node = node.power_cut();
        node.broker.group("billing").evict_unreachable_members().unwrap();
        let consumer = node.broker.consumer("billing", Start::Earliest).topics(["orders"]).build().unwrap();
        let partitions = node.broker.topic("orders").open().unwrap().config().expect("known").partitions;
        assert_eq!(consumer.positions().len(), partitions as usize, "{protocol}");
    }
}

#[test]
fn heartbeats_write_nothing() {
    let node = Node::start();
    let (at, mut modern) = (node.addr(), ConsumerProtocolMember::new("a"));
    let stored =
        || node.broker.snapshot().unwrap().topics.iter().map(|topic| topic.partitions[0].metrics.log_end).sum::<u64>();
    let [classic, other] = node.pair("range");
    let before = stored();
    assert!(before > 0);
    (0..5).for_each(|_| assert_eq!(classic.heartbeat(at), 0));
    assert_eq!(stored(), before);

    assert_eq!((classic.leave(at), other.leave(at), modern.heartbeat(at)), (0, 0, 0));
    let before = stored();
    (0..5).for_each(|_| assert_eq!((modern.heartbeat(at), modern.acknowledge(at)), (0, 0)));
    assert_eq!(stored(), before);
}

#[test]
fn storage_failure_is_retriable_and_plain_heartbeats_succeed() {
    let (node, mut first, mut second) =
        (Node::start(), ConsumerProtocolMember::new("a"), ConsumerProtocolMember::new("b"));
    let at = node.addr();
    node.fs.set_capacity(0);
    assert_eq!((first.heartbeat(at), Classic::new("range").join(at)), (NOT_COORDINATOR, NOT_COORDINATOR));
    node.fs.set_capacity(u64::MAX);
    assert_eq!((first.heartbeat(at), first.assigned.len()), (0, 4));

    node.fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    assert_eq!(first.heartbeat(at), 0);
    assert_eq!(second.heartbeat(at), NOT_COORDINATOR);
}

fn addresses(nodes: &[(Listener, Broker)]) -> Vec<SocketAddr> {
    nodes.iter().map(|(port, _)| port.addr()).collect()
}

/// Sends a request to the coordinator, and retries after error codes 14 to 16, as clients do.
fn retry(nodes: &[(Listener, Broker)], mut request: impl FnMut(SocketAddr) -> i64) -> i64 {
    let (addresses, mut code) = (addresses(nodes), 0);
    wait_until("a response from the coordinator", || {
        let at = coordinator(&addresses);
        code = if addresses.contains(&at) { request(at) } else { NOT_COORDINATOR };
        !(14..=16).contains(&code)
    });
    code
}

#[test]
fn members_continue_at_the_next_coordinator() {
    let mut nodes = crate::cluster::open();
    let mut member = Classic::new("sessioned");
    assert_eq!(retry(&nodes, |at| member.join(at)), 0);
    let ids = [member.id.clone()];
    assert_eq!(retry(&nodes, |at| member.sync(at, &ids)), 0);

    let old = coordinator(&addresses(&nodes));
    close(nodes.remove(nodes.iter().position(|(port, _)| port.addr() == old).unwrap()).1);
    assert_eq!(retry(&nodes, |at| member.heartbeat(at)), 0);
    assert_eq!(retry(&nodes, |at| member.commit(at)), 0);
    assert_eq!((retry(&nodes, |at| member.sync(at, &[])), &member.assignment[..]), (0, ids[0].as_bytes()));
}

#[test]
fn forced_new_cluster_evicts_stored_members() {
    let (disk, cluster) = (Simulated::memory(), ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure());
    let open = |cluster| {
        let node = builder_on(&disk).cluster(cluster).open().unwrap();
        node.topic("orders").open_or_create().unwrap();
        vec![(node.listen("127.0.0.1:0").unwrap(), node)]
    };
    let (mut nodes, mut member) = (open(cluster.clone()), Classic::new("range"));
    assert_eq!((retry(&nodes, |at| member.join(at)), retry(&nodes, |at| member.sync(at, &[]))), (0, 0));
    let (_, node) = nodes.remove(0);
    let lost = node.cluster().unwrap().status().cluster.unwrap();
    close(node);
    let nodes = open(cluster.force_new_cluster(lost));
    assert_eq!(retry(&nodes, |at| member.heartbeat(at)), UNKNOWN_MEMBER_ID);
}

#[test]
fn joins_extend_initial_rebalance_delay_up_to_timeout() {
    // The seconds at which members join, and at which the rebalance completes. The rebalance timeout is 8 s.
    for (joins, completes) in [(&[0][..], 3), (&[0, 2][..], 6), (&[0, 2, 5, 7][..], 8)] {
        let node = Node::open(simulated_fs());
        let port = node.broker.port().group_initial_rebalance_delay(Duration::from_secs(3)).listen("127.0.0.1:0");
        let port = port.unwrap();
        let at = port.addr();
        let join = move || {
            let mut member = Classic::new("sessioned");
            (member.join(at), member.generation)
        };
        let mut members = Vec::new();
        for second in 0..completes {
            if joins.contains(&second) {
                members.push(thread::spawn(join));
                wait_until("the member to join", || describe(at).1 == members.len() as i64);
            }
            assert_eq!(describe(at).0, "PreparingRebalance", "{joins:?} at {second} s");
            node.advance(1);
        }
        assert_eq!(describe(at).0, "CompletingRebalance", "{joins:?}");
        members.into_iter().for_each(|member| assert_eq!(member.join().unwrap(), (0, 1)));
    }
}
