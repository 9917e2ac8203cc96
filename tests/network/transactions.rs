//! Kafka transactions across several nodes: one node is the transaction coordinator, and others lead the partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use headwater::{Broker, IsolationLevel, Record, Start};

use crate::client::{FETCH, PRODUCE, crc, fetch_v4, produce_v3};
use crate::cluster::{FIND_COORDINATOR, INIT_PRODUCER_ID, Metadata, Response, ask, batch, open, open_named};
use crate::support::{partition_of, wait_until};
use crate::wire::put_bytes;

const ADD_PARTITIONS_TO_TXN: i16 = 24;
const ADD_OFFSETS_TO_TXN: i16 = 25;
const END_TXN: i16 = 26;
const TXN_OFFSET_COMMIT: i16 = 28;
/// What Kafka's `ReplicaManager` answers if it cannot verify that a partition is in the transaction, so that producers retry.
const NOT_ENOUGH_REPLICAS: i64 = 19;
const INVALID_TXN_STATE: i64 = 48;
/// Retriable error codes: the node is not the leader or the coordinator at the moment, or the producer's previous
/// transaction is still being completed.
const RETRIABLE_CODES: [i64; 8] = [3, 5, 6, 7, 14, 15, 16, 51];

/// Byte positions of fields in a record batch.
const ATTRIBUTES_AT: usize = 21;
const PRODUCER_AT: usize = 43;
/// The length of a batch without records, which only takes up offsets.
const BATCH_HEADER_LEN: usize = 61;
const IN_TRANSACTION: u8 = 1 << 4;
const CONTROL: u8 = 1 << 5;

fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

fn skip_to_partition(answer: &mut Response) {
    let (_topics, _name, _partitions, _index) =
        (answer.number::<4>(), answer.text(), answer.number::<4>(), answer.number::<4>());
}

/// Calls `attempt` until it returns a value, and backs off between calls as a client does.
fn retry_until_some<T>(what: &str, mut tell: impl FnMut() -> Option<T>) -> T {
    let mut told = None;
    wait_until(what, || {
        told = tell();
        if told.is_none() {
            std::thread::sleep(Duration::from_millis(10));
        }
        told.is_some()
    });
    told.expect("the wait above produced a value")
}

/// Waits until partition 0 of `topic` has a leader, and returns its address.
pub(crate) fn leader(nodes: &[SocketAddr], topic: &str) -> SocketAddr {
    retry_until_some("a partition leader", || nodes.iter().find_map(|node| Metadata::ask_of(*node, topic).ok()?.leader))
}

/// Waits until there is a transaction coordinator, and returns its address.
pub(crate) fn coordinator(nodes: &[SocketAddr]) -> SocketAddr {
    let ask_one = |node: &SocketAddr| {
        let mut found = ask(*node, FIND_COORDINATOR, 0, &text("any")).ok()?;
        let (error, _id, host, port) = (found.number::<2>(), found.number::<4>(), found.text(), found.number::<4>());
        if error == 0 { format!("{host}:{port}").parse().ok() } else { None }
    };
    retry_until_some("a transaction coordinator", || nodes.iter().find_map(ask_one))
}

/// A transactional producer. Like a client library, it retries after retriable errors.
#[derive(Clone)]
pub(crate) struct TransactionalProducer {
    pub(crate) nodes: Vec<SocketAddr>,
    name: String,
    timeout: Duration,
    id: i64,
    epoch: i16,
    /// Number of records sent in this epoch, by topic.
    sent: BTreeMap<String, u32>,
}

impl TransactionalProducer {
    /// Creates a producer and initializes its producer ID.
    pub(crate) fn new(nodes: &[SocketAddr], name: &str, timeout: Duration) -> Self {
        let (nodes, sent) = (nodes.to_vec(), BTreeMap::new());
        let mut this = Self { nodes, name: name.into(), timeout, id: 0, epoch: 0, sent };
        this.init_producer_id();
        this
    }

    /// Asks the nodes for the coordinator of this transactional ID.
    fn coordinator(&self) -> Option<SocketAddr> {
        self.nodes.iter().find_map(|node| {
            let mut found = ask(*node, FIND_COORDINATOR, 1, &[text(&self.name), vec![1]].concat()).ok()?;
            let (_throttle_time, error, _message, _id) =
                (found.number::<4>(), found.number::<2>(), found.text(), found.number::<4>());
            format!("{}:{}", found.text(), found.number::<4>()).parse().ok().filter(|_| error == 0)
        })
    }

    /// Sends a request to the coordinator until the error code is not retriable. Returns the code and the rest of the
    /// response.
    fn ask(&self, key: i16, body: &[u8], skip: impl Fn(&mut Response)) -> (i64, Response) {
        retry_until_some("a final response from the coordinator", || {
            let mut answer = ask(self.coordinator()?, key, 0, body).ok()?;
            answer.number::<4>(); // throttle time
            skip(&mut answer);
            let code = answer.number::<2>();
            (!RETRIABLE_CODES.contains(&code)).then_some((code, answer))
        })
    }

    /// Sends InitProducerId, which starts a new epoch and aborts any open transaction.
    pub(crate) fn init_producer_id(&mut self) {
        let body = [text(&self.name), (self.timeout.as_millis() as u32).to_be_bytes().into()].concat();
        let (code, mut begun) = self.ask(INIT_PRODUCER_ID, &body, |_| {});
        assert_eq!(code, 0, "InitProducerId failed");
        (self.id, self.epoch) = (begun.number::<8>(), begun.number::<2>() as i16);
        self.sent.clear();
    }

    fn named(&self) -> Vec<u8> {
        [&text(&self.name)[..], &self.id.to_be_bytes(), &self.epoch.to_be_bytes()].concat()
    }

    /// Adds partition 0 of `topic` to the transaction. Returns the error code.
    pub(crate) fn add(&self, topic: &str) -> i64 {
        self.add_partitions(topic, 1)
    }

    /// Adds the first `count` partitions of `topic` to the transaction. Returns the error code of one.
    fn add_partitions(&self, topic: &str, count: u32) -> i64 {
        let partitions = Vec::from_iter((0..count).flat_map(u32::to_be_bytes));
        let place = [&1_u32.to_be_bytes()[..], &text(topic), &count.to_be_bytes(), &partitions].concat();
        self.ask(ADD_PARTITIONS_TO_TXN, &[self.named(), place].concat(), skip_to_partition).0
    }

    /// Sends `number` to the partition's leader, and retries with the same sequence number. Returns the final error
    /// code.
    pub(crate) fn send(&mut self, topic: &str, number: u32) -> i64 {
        self.send_batch(topic, batch(self.id, number))
    }

    /// Sends `number` like [`send`](Self::send), with one short header.
    pub(crate) fn send_with_header(&mut self, topic: &str, number: u32, name: &str, value: &str) -> i64 {
        const RECORD_AT: usize = 61;
        let mut batch = batch(self.id, number);
        *batch.last_mut().expect("the number of headers") = 2; // 1, as a zigzag varint
        [name, value].iter().for_each(|text| put_bytes(&mut batch, Some(text.as_bytes())));
        let length = batch.len();
        batch[RECORD_AT] = 2 * (length - RECORD_AT - 1) as u8;
        batch[8..12].copy_from_slice(&(length as u32 - 12).to_be_bytes());
        self.send_batch(topic, batch)
    }

    fn send_batch(&mut self, topic: &str, mut batch: Vec<u8>) -> i64 {
        let sent = self.sent.entry(topic.into()).or_default();
        batch[ATTRIBUTES_AT + 1] |= IN_TRANSACTION;
        batch[PRODUCER_AT + 8..][..2].copy_from_slice(&self.epoch.to_be_bytes());
        batch[PRODUCER_AT + 10..][..4].copy_from_slice(&sent.to_be_bytes());
        let checksum = crc(&batch[ATTRIBUTES_AT..]);
        batch[ATTRIBUTES_AT - 4..ATTRIBUTES_AT].copy_from_slice(&checksum.to_be_bytes());
        let body = [text(&self.name), produce_v3(topic, -1, &batch).split_off(2)].concat();
        let code = retry_until_some("a final response from the leader", || {
            let mut answer = ask(leader(&self.nodes, topic), PRODUCE, 3, &body).ok()?;
            skip_to_partition(&mut answer);
            Some(answer.number::<2>()).filter(|code| !RETRIABLE_CODES.contains(code) && *code != NOT_ENOUGH_REPLICAS)
        });
        *sent += u32::from(code == 0);
        code
    }

    /// Adds a group's offset for partition 0 of `topic` to the transaction. Returns the error code.
    pub(crate) fn commit_offset(&self, group: &str, topic: &str, offset: u64) -> i64 {
        assert_eq!(self.ask(ADD_OFFSETS_TO_TXN, &[self.named(), text(group)].concat(), |_| {}).0, 0);
        let producer = [&self.id.to_be_bytes()[..], &self.epoch.to_be_bytes()].concat();
        let place = [&1_u32.to_be_bytes()[..], &text(topic), &1_u32.to_be_bytes(), &[0; 4]].concat();
        let body = [text(&self.name), text(group), producer, place, offset.to_be_bytes().into(), text("")].concat();
        self.ask(TXN_OFFSET_COMMIT, &body, skip_to_partition).0
    }

    /// Commits or aborts the transaction. Returns the error code.
    pub(crate) fn end(&self, is_committed: bool) -> i64 {
        self.ask(END_TXN, &[self.named(), vec![u8::from(is_committed)]].concat(), |_| {}).0
    }
}

/// A `read_committed` consumer of partition 0 of a topic. It filters aborted records as Kafka's own clients do.
pub(crate) struct Reader {
    pub(crate) nodes: Vec<SocketAddr>,
    pub(crate) topic: String,
    pub(crate) next: i64,
    pub(crate) numbers: Vec<u32>,
}

impl Reader {
    pub(crate) fn new(nodes: &[SocketAddr], topic: &str) -> Self {
        Self { nodes: nodes.to_vec(), topic: topic.into(), next: 0, numbers: Vec::new() }
    }

    /// Fetches once. Returns whether the reader has reached the high watermark.
    pub(crate) fn read(&mut self) -> bool {
        let mut body = fetch_v4(&self.topic, self.next as u64, Duration::from_millis(50));
        body[16] = 1; // isolation level: read_committed
        let Ok(mut answer) = ask(leader(&self.nodes, &self.topic), FETCH, 4, &body) else { return false };
        answer.number::<4>(); // throttle time
        skip_to_partition(&mut answer);
        let (error, end, _stable) = (answer.number::<2>(), answer.number::<8>(), answer.number::<8>());
        if error != 0 {
            assert!(RETRIABLE_CODES.contains(&error), "{error}");
            return false;
        }
        let count = answer.number::<4>().max(0);
        let mut aborted: Vec<_> = (0..count).map(|_| (answer.number::<8>(), answer.number::<8>())).collect();
        let len = answer.number::<4>().max(0) as usize;
        let (bytes, mut at, mut hidden) = (answer.bytes(len), 0, BTreeSet::new());
        while at < bytes.len() {
            let number = |from: usize| i64::from_be_bytes(bytes[at + from..][..8].try_into().expect("eight bytes"));
            let (offset, producer) = (number(0), number(PRODUCER_AT));
            aborted.retain(|(id, first)| *first > offset || !hidden.insert(*id));
            let batch_end = at + 12 + (number(8) >> 32) as usize;
            match bytes[at + ATTRIBUTES_AT + 1] & CONTROL != 0 {
                // The marker's type is the last byte of its key, which precedes a six-byte value. Type 0 is an abort.
                true if bytes[batch_end - 9] == 0 => _ = hidden.remove(&producer),
                true => {}
                false if hidden.contains(&producer) || batch_end - at == BATCH_HEADER_LEN => {}
                false => {
                    let value = bytes[batch_end - 5..][..4].try_into().expect("four bytes");
                    self.numbers.push(u32::from_be_bytes(value));
                }
            }
            (at, self.next) = (batch_end, offset + 1);
        }
        self.next == end
    }
}

#[test]
fn transaction_is_atomic_when_leader_is_not_coordinator() {
    let nodes = open();
    let ports: Vec<_> = nodes.iter().map(|(port, _)| port.addr()).collect();
    let mut topic = None;
    wait_until("a topic whose leader is not the coordinator", || {
        topic = ["a", "b", "c", "d", "e", "f", "g", "h"].into_iter().find(|topic| {
            nodes[0].1.topic(topic).open_or_create().expect("created");
            leader(&ports, topic) != coordinator(&ports)
        });
        topic.is_some()
    });
    let topic = topic.expect("the wait above found a topic");
    let mut loader = TransactionalProducer::new(&ports, "billing", Duration::from_secs(60));
    let mut reader = Reader::new(&ports, topic);
    for (number, is_committed) in [(1, true), (3, false), (5, true)] {
        assert_eq!((loader.add(topic), loader.send(topic, number), loader.send(topic, number + 1)), (0, 0, 0));
        assert!(!reader.read() && !reader.numbers.contains(&number), "a record of an open transaction is visible");
        assert_eq!(loader.end(is_committed), 0);
        assert_eq!(loader.send(topic, 9), INVALID_TXN_STATE, "the transaction has ended");
    }
    wait_until("all records to be read", || reader.read());
    assert_eq!(reader.numbers, [1, 2, 5, 6]);
}

/// In Kafka the last stable offset is the first record of the oldest open transaction, so it is never below a record that was
/// acknowledged before that transaction began.
#[test]
fn transaction_does_not_hold_back_records_that_precede_it() -> headwater::Result<()> {
    const PARTITIONS: u32 = 12;
    // The coordinator learns nothing of the appends to partitions of which it has no replica.
    let nodes = open_named(&["a", "b", "c", "d", "e"]);
    let ports: Vec<_> = nodes.iter().map(|(port, _)| port.addr()).collect();
    let client = Broker::connect([ports[0].to_string()]).insecure().open()?;
    let topic = client.topic("mixed").partitions(PARTITIONS).create()?;
    let mut producer = topic.producer()?;
    let loader = TransactionalProducer::new(&ports, "billing", Duration::from_secs(600));
    let records = Vec::from_iter((0..PARTITIONS).map(|partition| Record::new("plain").partition(partition)));
    let stable_ends = || {
        let late =
            topic.consumer(Start::Latest).isolation_level(IsolationLevel::ReadCommitted).build().expect("a consumer");
        Vec::from_iter((0..PARTITIONS).map(|partition| late.position(&partition_of("mixed", partition))))
    };
    for added in [PARTITIONS, 4, PARTITIONS, 4, 1] {
        let ends = Vec::from_iter(producer.send_batch(&records)?.iter().map(|sent| Some(sent.offset + 1)));
        wait_until("every leader to know that no transaction is open", || stable_ends() == ends);
        assert_eq!(loader.add_partitions("mixed", added), 0);
        // The leaders hear of the transaction a moment later.
        for _ in 0..20 {
            assert_eq!(stable_ends(), ends, "with {added} partitions in the transaction");
        }
        assert_eq!(loader.end(true), 0);
    }
    Ok(())
}

#[cfg(feature = "cli")]
#[test]
fn cli_lists_describes_and_aborts_transactions() {
    let dir = crate::support::directory();
    let broker = headwater::Broker::builder().data_dir(dir.path()).min_free_bytes(0).open().expect("open the broker");
    broker.topic("orders").create().expect("create the topic");
    let listener = broker.listen("127.0.0.1:0").expect("open the listener");
    let begin = |name| TransactionalProducer::new(&[listener.addr()], name, Duration::from_secs(900));
    let [remote, local, _idle] = ["remote", "local", "idle"].map(begin);
    assert_eq!([remote.add("orders"), local.add("orders")], [0, 0]);

    let check = |target: [&str; 2], id: &str, open: usize| {
        let run = |arguments: &[&str]| crate::cli::run(&[&["transactions"], arguments, &target].concat());
        assert_eq!(run(&["list", "--json"]).1.lines().count(), 3);
        assert_eq!(run(&["list", "--open", "--json"]).1.lines().count(), open);
        let text = run(&["describe", id]).1;
        assert!(text.contains("Ongoing") && text.ends_with("\nTOPIC   PARTITION\norders          0\n"), "{text}");
        let json = run(&["describe", id, "--json"]).1;
        assert!(
            json.starts_with(&format!(r#"{{"transactional_id":"{id}","state":"Ongoing","producer_id":"#)),
            "{json}"
        );
        assert!(json.contains(r#""producer_epoch":0,"timeout_ms":900000,"started":"2"#), "{json}");
        assert!(json.ends_with("\"partitions\":[{\"topic\":\"orders\",\"partition\":0}]}\n"), "{json}");
        assert_eq!(run(&["abort", id]), (0, format!("transaction of {id} aborted\n"), String::new()));
        assert_eq!(run(&["list", "--open", "--json"]).1.lines().count(), open - 1);
        assert_eq!([run(&["abort", id]).0, run(&["abort", "idle"]).0, run(&["describe", "gone"]).0], [4, 4, 3]);
    };
    check(["--broker", &listener.addr().to_string()], "remote", 2);
    assert_eq!(remote.end(true), 47, "INVALID_PRODUCER_EPOCH");
    broker.close(Duration::from_secs(60)).expect("close the broker");
    check(["--dir", dir.path().to_str().expect("the path is UTF-8")], "local", 1);
}
