//! Kafka clients of a cluster: they discover the other nodes from any node, and lose nothing when a node stops.
//!
//! The client here behaves like Kafka's clients. It requests metadata from any node, connects to the leader, and
//! refreshes the metadata when the leader returns an error or is unreachable. It resends a record with the same
//! sequence number until the record is acknowledged.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use headwater::{Broker, ClusterConfig, Listener};

use crate::client::{FETCH, METADATA, PRODUCE, fetch_v4, frame, metadata_v4, produce_v3};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, join_thread, wait_until};

pub(crate) const FIND_COORDINATOR: i16 = 10;
const HEARTBEAT: i16 = 12;
pub(crate) const INIT_PRODUCER_ID: i16 = 22;

const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const NOT_COORDINATOR: i16 = 16;
const UNKNOWN_MEMBER_ID: i16 = 25;

/// Opens three nodes with a Kafka listener each, creates `orders`, and waits until every node knows all listeners.
pub(crate) fn open() -> Vec<(Listener, Broker)> {
    open_named(&["a", "b", "c"])
}

/// Opens a cluster like [`open`], with a node for each name.
pub(crate) fn open_named(names: &[&str]) -> Vec<(Listener, Broker)> {
    let seeds = addresses(names.len());
    let open = |(name, address): (&str, &String)| {
        let cluster = ClusterConfig::new(name, address).seeds(&seeds).bootstrap_expect(names.len() as u32).insecure();
        let broker = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
        // Clients keep dialling a node that has stopped, so no other test may get its port.
        (broker.listen(addresses(1).remove(0)).expect("a port"), broker)
    };
    let nodes: Vec<_> = names.iter().copied().zip(&seeds).map(open).collect();
    nodes[0].1.topic("orders").create().expect("created");
    wait_until("every node to know all nodes and the leader", || {
        nodes.iter().all(|(port, _)| {
            Metadata::ask(port.addr()).is_ok_and(|known| known.nodes.len() == names.len() && known.leader.is_some())
        })
    });
    nodes
}

/// A node's Metadata response: the brokers, the cluster ID, and the leader of partition 0 of one topic.
pub(crate) struct Metadata {
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) cluster: String,
    pub(crate) leader: Option<SocketAddr>,
}

impl Metadata {
    fn ask(address: SocketAddr) -> io::Result<Self> {
        Self::ask_of(address, "orders")
    }

    pub(crate) fn ask_of(address: SocketAddr, topic: &str) -> io::Result<Self> {
        let mut answer = ask(address, METADATA, 4, &metadata_v4(&[topic], false))?;
        answer.number::<4>(); // throttle time
        let nodes: Vec<_> = (0..answer.number::<4>())
            .map(|_| {
                let (id, host, port) = (answer.number::<4>(), answer.text(), answer.number::<4>());
                answer.text(); // rack
                (id, format!("{host}:{port}").parse().expect("an address"))
            })
            .collect();
        let cluster = answer.text();
        let _controller = answer.number::<4>();
        assert_eq!(answer.number::<4>(), 1, "the response must have exactly one topic");
        let (_error, _name, _is_internal) = (answer.number::<2>(), answer.text(), answer.number::<1>());
        let partitions = answer.number::<4>();
        // Kafka lists the partitions in any order.
        let leader = (0..partitions).find_map(|_| {
            let (_error, index, leader) = (answer.number::<2>(), answer.number::<4>(), answer.number::<4>());
            for _replicas_and_isr in 0..2 {
                let count = answer.number::<4>();
                answer.bytes(4 * count as usize);
            }
            (index == 0).then_some(leader)
        });
        let leader = nodes.iter().find(|(id, _)| Some(*id) == leader).map(|(_, address)| *address);
        Ok(Self { nodes: nodes.into_iter().map(|(_, address)| address).collect(), cluster, leader })
    }
}

/// A cursor over the bytes of a response.
pub(crate) struct Response(io::Cursor<Vec<u8>>);

impl Response {
    pub(crate) fn number<const BYTES: usize>(&mut self) -> i64 {
        let mut bytes = [0; BYTES];
        self.0.read_exact(&mut bytes).expect("the response is not truncated");
        let sign = if bytes[0] < 0x80 { 0 } else { -1 };
        bytes.iter().fold(sign, |number, byte| number << 8 | i64::from(*byte))
    }

    /// Reads a nullable string. Returns an empty string for null.
    pub(crate) fn text(&mut self) -> String {
        let len = self.number::<2>().max(0) as usize;
        String::from_utf8(self.bytes(len)).expect("UTF-8")
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.read_exact(&mut bytes).expect("the response is not truncated");
        bytes
    }
}

/// Sends one request on a new connection and returns the response.
pub(crate) fn ask(address: SocketAddr, key: i16, version: i16, body: &[u8]) -> io::Result<Response> {
    let mut stream = TcpStream::connect_timeout(&address, TEST_TIMEOUT)?;
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    stream.write_all(&frame(key, version, 1, body))?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut answer)?;
    let mut answer = Response(io::Cursor::new(answer));
    assert_eq!(answer.number::<4>(), 1, "wrong correlation ID");
    Ok(answer)
}

/// A client that caches the address of the partition's leader.
struct Client {
    pub(crate) nodes: Vec<SocketAddr>,
    leader: Option<SocketAddr>,
}

impl Client {
    fn of(nodes: &[(Listener, Broker)]) -> Self {
        Self { nodes: nodes.iter().map(|(port, _)| port.addr()).collect(), leader: None }
    }

    /// Calls `act` with the leader's address until it succeeds, and refreshes the leader after each failure.
    fn at_leader<T>(&mut self, mut act: impl FnMut(SocketAddr) -> io::Result<Result<T, i64>>) -> T {
        let mut done = None;
        wait_until("the request to succeed at the leader", || {
            let find_leader = || self.nodes.iter().find_map(|node| Metadata::ask(*node).ok()?.leader);
            self.leader = self.leader.or_else(find_leader);
            done = self.leader.and_then(|leader| act(leader).ok()?.ok());
            if done.is_none() {
                self.leader = None;
            }
            done.is_some()
        });
        done.expect("the wait above produced a result")
    }
}

/// Builds a batch of one record. `number` is both its sequence number and its value.
pub(crate) fn batch(producer_id: i64, number: u32) -> Vec<u8> {
    const BEFORE_CHECKSUM: usize = 8 + 4 + 4 + 1;
    let mut batch = [0; 8].to_vec(); // base offset, which the broker assigns
    batch.extend(60_u32.to_be_bytes()); // batch length
    batch.extend([0, 0, 0, 0, 2]);
    batch.extend([0; 4 + 2 + 4 + 8 + 8]); // checksum, attributes, last offset delta and timestamps: all zero
    batch.extend(producer_id.to_be_bytes());
    batch.extend([0; 2]); // producer epoch
    batch.extend(number.to_be_bytes());
    batch.extend(1_u32.to_be_bytes());
    batch.extend([20, 0, 0, 0, 1, 8]); // record length 10, no key, value length 4
    batch.extend(number.to_be_bytes());
    batch.push(0);
    let checksum = crc_fast::crc32_iscsi(&batch[BEFORE_CHECKSUM + 4..]);
    batch[BEFORE_CHECKSUM..][..4].copy_from_slice(&checksum.to_be_bytes());
    batch
}

fn produce(leader: SocketAddr, records: &[u8]) -> io::Result<Result<i64, i64>> {
    let mut answer = ask(leader, PRODUCE, 3, &produce_v3("orders", -1, records))?;
    let (_topics, _name, _partitions, _index) =
        (answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
    let (error, offset) = (answer.number::<2>(), answer.number::<8>());
    Ok(if error == 0 { Ok(offset) } else { Err(error) })
}

/// Fetches from `orders` at offset `from`. Returns the values as numbers, or the error code.
fn fetch(leader: SocketAddr, from: u64) -> io::Result<Result<Vec<u32>, i64>> {
    const BATCH_BYTES: usize = 72;
    let mut answer = ask(leader, FETCH, 4, &fetch_v4("orders", from, Duration::from_millis(100)))?;
    answer.number::<4>(); // throttle time
    let (_topics, _name, _partitions, _index) =
        (answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
    let (error, _end, _stable_end, _aborted) =
        (answer.number::<2>(), answer.number::<8>(), answer.number::<8>(), answer.number::<4>());
    if error != 0 {
        return Ok(Err(error));
    }
    let mut records = vec![0; answer.number::<4>() as usize];
    answer.0.read_exact(&mut records)?;
    let batches = (from..).zip(records.chunks_exact(BATCH_BYTES));
    Ok(Ok(batches
        .map(|(offset, batch)| {
            assert_eq!(batch[..8], offset.to_be_bytes(), "an offset is missing");
            u32::from_be_bytes(batch[BATCH_BYTES - 5..][..4].try_into().expect("four bytes"))
        })
        .collect()))
}

#[test]
fn idempotent_producer_and_consumer_survive_leader_failover() {
    const RECORDS: u32 = 300;
    let mut nodes = open();
    let mut reader = Client::of(&nodes);
    let consumer = thread::spawn(move || {
        let mut numbers = Vec::new();
        while numbers.len() < RECORDS as usize {
            let from = numbers.len() as u64;
            numbers.extend(reader.at_leader(|leader| fetch(leader, from)));
        }
        numbers
    });

    let mut producer = Client::of(&nodes);
    let no_transaction = [&(-1_i16).to_be_bytes()[..], &[0; 4]].concat();
    let mut answer = ask(producer.nodes[1], INIT_PRODUCER_ID, 0, &no_transaction).expect("a response");
    let (_throttled, error, id) = (answer.number::<4>(), answer.number::<2>(), answer.number::<8>());
    assert_eq!(error, 0);
    let mut ending = None;
    for number in 0..RECORDS {
        if number == RECORDS / 3 {
            let leader = producer.leader.expect("the producer has a leader");
            let at = nodes.iter().position(|(port, _)| port.addr() == leader).expect("the leader is one of the nodes");
            let node = nodes.remove(at);
            ending = Some(thread::spawn(move || drop(node)));
        }
        let records = batch(id, number);
        let offset = producer.at_leader(|leader| produce(leader, &records));
        assert_eq!(offset, i64::from(number), "the record has the wrong offset");
    }
    assert_eq!(join_thread("the consumer to read all records", consumer), (0..RECORDS).collect::<Vec<_>>());
    join_thread("the first leader to stop", ending.expect("the shutdown was started"));
}

#[test]
fn nodes_agree_on_leader_and_coordinator_and_others_reject() {
    let nodes = open();
    let known: Vec<_> = nodes.iter().map(|(port, _)| Metadata::ask(port.addr()).expect("a response")).collect();
    assert!(known.iter().all(|other| (&other.cluster, &other.nodes) == (&known[0].cluster, &known[0].nodes)));
    let producers = || nodes.iter().map(|(port, _)| produce(port.addr(), &batch(-1, 0)).expect("a response"));
    wait_until("exactly one leader", || {
        let refused = producers().filter(|produced| *produced == Err(NOT_LEADER_OR_FOLLOWER.into()));
        refused.count() == 2
    });

    let name = b"\0\x07billing";
    let coordinators = || {
        nodes.iter().map(|(port, _)| {
            let mut found = ask(port.addr(), FIND_COORDINATOR, 0, name).expect("a response");
            let (error, _id, host, port) =
                (found.number::<2>(), found.number::<4>(), found.text(), found.number::<4>());
            (error == 0).then(|| format!("{host}:{port}"))
        })
    };
    wait_until("all nodes to agree on the coordinator", || {
        let named: Vec<_> = coordinators().collect();
        let heard = |(port, _): &(Listener, Broker)| {
            let heartbeat = [&name[..], &[0; 4], b"\0\x01m"].concat();
            let code = ask(port.addr(), HEARTBEAT, 0, &heartbeat).expect("a response").number::<2>();
            let is_it = named[0] == Some(port.addr().to_string());
            code == i64::from(if is_it { UNKNOWN_MEMBER_ID } else { NOT_COORDINATOR })
        };
        named[0].is_some() && named.iter().all(|other| *other == named[0]) && nodes.iter().all(heard)
    });
}

/// Otherwise its consumers would get empty fetches, while a new leader may be accepting records.
#[test]
fn leader_without_quorum_rejects_fetches() {
    let mut nodes = open();
    let leader = Client::of(&nodes).at_leader(|leader| Ok(fetch(leader, 0)?.map(|_| leader)));
    nodes.retain(|(port, _)| port.addr() == leader);
    wait_until("the fetch to fail", || fetch(leader, 0).expect("a response").is_err());
    wait_until("the metadata to have no leader", || Metadata::ask(leader).expect("a response").leader.is_none());
}

#[test]
fn follower_without_quorum_does_not_name_a_leader_that_is_down() {
    let mut nodes = open();
    let leader = Client::of(&nodes).at_leader(|leader| Ok(fetch(leader, 0)?.map(|_| leader)));
    nodes.sort_by_key(|(listener, _)| listener.addr() != leader);
    // The other follower stops first, so that the leader cannot be replaced.
    nodes.pop();
    drop(nodes.remove(0));
    let follower = nodes[0].0.addr();
    wait_until("the metadata to have no leader", || Metadata::ask(follower).expect("a response").leader.is_none());
}

#[test]
fn first_seed_forms_no_cluster_without_the_other_seeds() {
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).insecure();
        Broker::builder().in_memory().cluster(cluster.request_timeout(Duration::from_secs(8))).open().expect("a node")
    };
    let first = open(0);
    assert_eq!(first.topic("orders").create().expect_err("it is alone").kind(), "timeout");
    let _others = [open(1), open(2)];
    wait_until("the cluster", || first.topic("orders").open_or_create().is_ok());
}
