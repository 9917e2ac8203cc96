//! A minimal Kafka client with hand-encoded requests. It can send requests that no real client would.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, TopicConfig};

use crate::support::{TEST_TIMEOUT, builder_on};

pub(crate) const PRODUCE: i16 = 0;
pub(crate) const FETCH: i16 = 1;
pub(crate) const METADATA: i16 = 3;
pub(crate) const SASL_HANDSHAKE: i16 = 17;
pub(crate) const API_VERSIONS: i16 = 18;
pub(crate) const SASL_AUTHENTICATE: i16 = 36;

pub(crate) struct Client<S = TcpStream>(pub(crate) S);

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect_timeout(&address, TEST_TIMEOUT).expect("connected");
        stream.set_read_timeout(Some(TEST_TIMEOUT)).expect("the timeout is not zero");
        stream.set_write_timeout(Some(TEST_TIMEOUT)).expect("the timeout is not zero");
        Self(stream)
    }
}

impl<S: Read + Write> Client<S> {
    pub(crate) fn send(&mut self, key: i16, version: i16, correlation_id: i32, body: &[u8]) {
        self.0.write_all(&frame(key, version, correlation_id, body)).expect("write the request");
    }

    /// Reads the next response. Returns its correlation ID and its body.
    pub(crate) fn receive(&mut self) -> (i32, Vec<u8>) {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).expect("read the response length");
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut answer).expect("read the whole response");
        let body = answer.split_off(4);
        (i32::from_be_bytes(answer.try_into().expect("four bytes were left")), body)
    }

    /// Asserts that the broker responds successfully to an ApiVersions request of version 0.
    pub(crate) fn check_served(&mut self) {
        self.send(API_VERSIONS, 0, 77, &[]);
        let (correlation_id, body) = self.receive();
        assert_eq!((correlation_id, &body[..2]), (77, &[0, 0][..]));
    }

    /// Authenticates with SASL/PLAIN. Returns the error code.
    pub(crate) fn log_in(&mut self, user: &str, password: &str) -> i16 {
        self.send(SASL_HANDSHAKE, 1, 1, b"\0\x05PLAIN");
        assert_eq!(self.receive().1[..2], [0, 0], "PLAIN is not offered");
        let token = format!("\0{user}\0{password}");
        self.send(SASL_AUTHENTICATE, 0, 2, &[&(token.len() as u32).to_be_bytes()[..], token.as_bytes()].concat());
        i16::from_be_bytes(self.receive().1[..2].try_into().expect("two bytes"))
    }

    /// Waits for the broker to close the connection. Returns the bytes received until then.
    pub(crate) fn until_closed(mut self) -> Vec<u8> {
        let mut come = Vec::new();
        match self.0.read_to_end(&mut come) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
            Err(error) => panic!("still open: {error}"),
        }
        come
    }
}

/// Opens a broker that creates topics on demand, with four partitions each.
pub(crate) fn on_demand(fs: &Simulated) -> Broker {
    let mut config = TopicConfig::default();
    config.partitions = 4;
    builder_on(fs).create_topics_on_demand(config).open().expect("the broker opens")
}

/// Builds a length-prefixed request with the client ID "test".
pub(crate) fn frame(key: i16, version: i16, correlation_id: i32, body: &[u8]) -> Vec<u8> {
    frame_of("test", key, version, correlation_id, body)
}

/// Builds a length-prefixed request with the given client ID.
pub(crate) fn frame_of(client_id: &str, key: i16, version: i16, correlation_id: i32, body: &[u8]) -> Vec<u8> {
    let mut frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &correlation_id.to_be_bytes()].concat();
    frame.extend((client_id.len() as u16).to_be_bytes());
    frame.extend(client_id.as_bytes());
    frame.extend(body);
    [&(frame.len() as u32).to_be_bytes()[..], &frame].concat()
}

/// Builds the body of a version 4 Metadata request. `may_create` allows automatic topic creation.
pub(crate) fn metadata_v4(topics: &[&str], may_create: bool) -> Vec<u8> {
    let mut body = (topics.len() as u32).to_be_bytes().to_vec();
    for topic in topics {
        body.extend((topic.len() as u16).to_be_bytes());
        body.extend(topic.as_bytes());
    }
    body.push(u8::from(may_create));
    body
}

/// Builds the body of a version 4 Fetch request for partition 0 of `topic`, which waits up to `wait` for records.
pub(crate) fn fetch_v4(topic: &str, from: u64, wait: Duration) -> Vec<u8> {
    let mut body = (-1_i32).to_be_bytes().to_vec(); // replica ID of a consumer
    body.extend((wait.as_millis() as i32).to_be_bytes());
    body.extend(1_i32.to_be_bytes()); // min_bytes
    body.extend((1_i32 << 20).to_be_bytes());
    body.push(0);
    body.extend(1_i32.to_be_bytes());
    body.extend((topic.len() as u16).to_be_bytes());
    body.extend(topic.as_bytes());
    body.extend(1_i32.to_be_bytes());
    body.extend([0; 4]); // partition 0
    body.extend(from.to_be_bytes());
    body.extend((1_i32 << 20).to_be_bytes());
    body
}

/// An encoded record: length, attributes, timestamp delta, offset delta, no key, the value, no headers.
pub(crate) const RECORD: &[u8] = &[16, 0, 0, 0, 1, 4, b'h', b'i', 0];

/// Builds the first batch of idempotent producer 7, with one record. `records` must be compressed as `attributes`
/// specifies.
pub(crate) fn batch(records: &[u8], attributes: i16) -> Vec<u8> {
    let (last_offset, time) = (0_i32.to_be_bytes(), 1_000_i64.to_be_bytes());
    let producer = [&7_i64.to_be_bytes()[..], &0_i16.to_be_bytes(), &0_i32.to_be_bytes()].concat();
    let begin = [&attributes.to_be_bytes()[..], &last_offset, &time, &time, &producer, &1_i32.to_be_bytes()].concat();
    let checked = [&begin, records].concat();
    let epoch_and_magic = [0, 0, 0, 0, 2];
    let rest = [&epoch_and_magic[..], &crc(&checked).to_be_bytes(), &checked].concat();
    [&0_i64.to_be_bytes()[..], &(rest.len() as u32).to_be_bytes(), &rest].concat()
}

/// Computes the CRC-32C of `bytes`, as used for the checksum of a record batch.
pub(crate) fn crc(bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!0_u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 })
    })
}

/// Builds the body of a version 3 Produce request for partition 0 of `topic`.
pub(crate) fn produce_v3(topic: &str, acks: i16, records: &[u8]) -> Vec<u8> {
    let mut body = (-1_i16).to_be_bytes().to_vec(); // no transactional ID
    body.extend(acks.to_be_bytes());
    body.extend(30_000_i32.to_be_bytes());
    body.extend(1_i32.to_be_bytes());
    body.extend((topic.len() as u16).to_be_bytes());
    body.extend(topic.as_bytes());
    body.extend(1_i32.to_be_bytes());
    body.extend([0; 4]); // partition 0
    body.extend((records.len() as u32).to_be_bytes());
    body.extend(records);
    body
}
