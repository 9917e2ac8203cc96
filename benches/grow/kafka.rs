//! A minimal Kafka client for offset commits and transactions, which sends one request at a time.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

const PRODUCE: (i16, i16) = (0, 3);
const OFFSET_COMMIT: (i16, i16) = (8, 2);
const INIT_PRODUCER_ID: (i16, i16) = (22, 0);
const ADD_PARTITIONS_TO_TXN: (i16, i16) = (24, 0);
const END_TXN: (i16, i16) = (26, 0);
const ONE: [u8; 4] = 1_i32.to_be_bytes();

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as i16).to_be_bytes()[..], text.as_bytes()].concat()
}

fn crc32c(bytes: &[u8]) -> u32 {
    let add =
        |crc: u32, byte: &u8| (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0x82f6_3b78 * (crc & 1)));
    !bytes.iter().fold(!0, add)
}

/// A connection to every node.
pub(crate) struct Client {
    nodes: Vec<TcpStream>,
    /// The node that has last accepted a request for each partition, or for the coordinator.
    routes: BTreeMap<Option<u32>, usize>,
    topic: String,
}

/// A transactional producer of one partition.
pub(crate) struct Transactional {
    name: String,
    /// The producer ID and the epoch, as they are sent.
    identity: Vec<u8>,
    partition: u32,
    sequence: i32,
}

impl Client {
    pub(crate) fn connect(addresses: &[String], topic: &str) -> Self {
        let nodes =
            Vec::from_iter(addresses.iter().map(|address| TcpStream::connect(address).expect("cannot connect")));
        nodes.iter().for_each(|node| node.set_nodelay(true).expect("cannot set an option"));
        Self { nodes, routes: BTreeMap::new(), topic: topic.into() }
    }

    /// Sends a request to one node after another, until the error code that starts `code_at` bytes before the end of the
    /// response is 0. Returns the response.
    fn call(&mut self, route: Option<u32>, (key, version): (i16, i16), body: &[&[u8]], code_at: usize) -> Vec<u8> {
        let frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &ONE, &string("bench"), &body.concat()].concat();
        let (at, since) = (self.routes.entry(route).or_default(), Instant::now());
        loop {
            let (mut node, mut len) = (&self.nodes[*at], [0; 4]);
            node.write_all(&[&(frame.len() as i32).to_be_bytes()[..], &frame].concat()).expect("cannot send");
            node.read_exact(&mut len).expect("no response");
            let mut response = vec![0; i32::from_be_bytes(len) as usize];
            node.read_exact(&mut response).expect("no response");
            let code = &response[response.len() - code_at..][..2];
            if code == [0, 0] {
                return response;
            }
            assert!(since.elapsed() < Duration::from_secs(60), "request {key} keeps failing with the code {code:?}");
            *at = (*at + 1) % self.nodes.len();
            sleep(Duration::from_millis(5));
        }
    }

    /// Encodes a list of one topic with one partition.
    fn place(&self, partition: u32) -> Vec<u8> {
        [&ONE[..], &string(&self.topic), &ONE, &partition.to_be_bytes()].concat()
    }

    pub(crate) fn commit(&mut self, group: &str, partition: u32, offset: i64) {
        let (no_generation, no_retention, place) = ([0xff; 4], [0xff; 8], self.place(partition));
        let head = [&string(group)[..], &no_generation, &string(""), &no_retention].concat();
        self.call(None, OFFSET_COMMIT, &[&head, &place, &offset.to_be_bytes(), &string("")], 2);
    }

    pub(crate) fn transactional(&mut self, name: &str, partition: u32) -> Transactional {
        let response = self.call(None, INIT_PRODUCER_ID, &[&string(name), &60_000_i32.to_be_bytes()], 12);
        Transactional { name: name.into(), identity: response[response.len() - 10..].into(), partition, sequence: 0 }
    }

    /// Commits a transaction of one record.
    pub(crate) fn transact(&mut self, producer: &mut Transactional) {
        const RECORD: [u8; 8] = [14, 0, 0, 0, 1, 2, b'x', 0];
        const TRANSACTIONAL: [u8; 2] = [0, 0x10];
        let (name, identity, place) = (string(&producer.name), &producer.identity, self.place(producer.partition));
        self.call(None, ADD_PARTITIONS_TO_TXN, &[&name, identity, &place], 2);
        let now = (std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_millis() as i64).to_be_bytes();
        let sequence = producer.sequence.to_be_bytes();
        let checked = [&TRANSACTIONAL[..], &[0; 4], &now, &now, identity, &sequence, &ONE, &RECORD].concat();
        let body = [&[0xff; 4][..], &[2], &crc32c(&checked).to_be_bytes(), &checked].concat();
        let batch = [&[0; 8][..], &(body.len() as i32).to_be_bytes(), &body].concat();
        let (all_acks, timeout, len) = ([0xff; 2], 30_000_i32.to_be_bytes(), (batch.len() as i32).to_be_bytes());
        self.call(Some(producer.partition), PRODUCE, &[&name, &all_acks, &timeout, &place, &len, &batch], 22);
        self.call(None, END_TXN, &[&name, identity, &[1]], 2);
        producer.sequence += 1;
    }
}
