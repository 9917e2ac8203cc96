//! A Kafka Produce request with `acks=all` and one record, over the loopback interface. Only the listener's work counts.

use std::io::{Read, Write};
use std::net::TcpStream;

use headwater::{Broker, Topic};

use crate::meter::uncounted;
use crate::{Result, TOPIC, VALUE, repeat};

const REQUESTS: u64 = 300;

pub(crate) fn run(broker: &Broker, topic: &Topic) -> Result {
    let listener = broker.listen("127.0.0.1:0")?;
    let mut socket = TcpStream::connect(listener.addr())?;
    let request = request();
    repeat(REQUESTS, 1, || uncounted(|| exchange(&mut socket, &request).expect("the request failed")));
    assert_eq!(topic.metrics()[0].log_end, 2 * REQUESTS, "the listener has refused requests");
    Ok(())
}

fn exchange(socket: &mut TcpStream, request: &[u8]) -> Result {
    socket.write_all(request)?;
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    socket.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize])?;
    Ok(())
}

/// Encodes a Produce request of version 9, with its length. A compact string or array starts with its length plus one.
fn request() -> Vec<u8> {
    let batch = batch();
    let mut body = Vec::new();
    body.extend(0_i16.to_be_bytes()); // API key
    body.extend(9_i16.to_be_bytes()); // API version
    body.extend(1_i32.to_be_bytes()); // correlation ID
    body.extend((-1_i16).to_be_bytes()); // no client ID
    body.extend([0, 0]); // no tagged fields, and no transactional ID
    body.extend((-1_i16).to_be_bytes()); // acks=all
    body.extend(30_000_i32.to_be_bytes()); // timeout
    body.push(2); // one topic
    body.extend(varint(TOPIC.len() + 1));
    body.extend(TOPIC.as_bytes());
    body.push(2); // one partition
    body.extend(0_i32.to_be_bytes());
    body.extend(varint(batch.len() + 1));
    body.extend(batch);
    body.extend([0, 0, 0]); // no tagged fields for the partition, the topic and the request
    with_length(&body)
}

/// Encodes a record batch with one record. The lengths in a record are zigzag-encoded, which doubles them.
fn batch() -> Vec<u8> {
    let mut record = vec![0, 0, 0, 1]; // attributes, timestamp delta, offset delta, and no key
    record.extend(varint(2 * VALUE.len()));
    record.extend(VALUE);
    record.push(0); // no headers

    let now = std::time::UNIX_EPOCH.elapsed().expect("the clock is before 1970").as_millis() as i64;
    let mut checked = vec![0; 6]; // attributes and last offset delta
    checked.extend(now.to_be_bytes().repeat(2)); // first and largest timestamp
    checked.extend([0xFF; 14]); // no producer ID, epoch or sequence
    checked.extend(1_i32.to_be_bytes()); // number of records
    checked.extend(varint(2 * record.len()));
    checked.extend(record);

    let mut rest = vec![0xFF, 0xFF, 0xFF, 0xFF, 2]; // no leader epoch, and the magic
    rest.extend(crc32c(&checked).to_be_bytes());
    rest.extend(checked);
    [&0_i64.to_be_bytes()[..], &with_length(&rest)].concat()
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82F6_3B78);
    !bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}
