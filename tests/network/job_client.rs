//! A Kafka client that sends jobs and takes them as a share consumer, written from the protocol guide and KIP-932.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use headwater::Topic;

use crate::wire::{put_bytes, put_varint, string, take, take_bytes, take_number, take_varint};

/// The API key and version of each request.
const PRODUCE: (i16, i16) = (0, 9);
const SHARE_GROUP_HEARTBEAT: (i16, i16) = (76, 1);
const SHARE_FETCH: (i16, i16) = (78, 2);
const SHARE_ACKNOWLEDGE: (i16, i16) = (79, 2);

/// The error code for an acknowledgement of a record that the member does not hold.
pub(crate) const INVALID_RECORD_STATE: i16 = 121;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Accept = 1,
    Release = 2,
    #[cfg(feature = "cli")] // only the job model rejects
    Reject = 3,
}

/// A record that a member has acquired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Acquired {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) delivery_count: u32,
    pub(crate) value: Vec<u8>,
}

/// A connection that serves one topic and one member of a share group. A call that fails returns Kafka's error code.
pub(crate) struct JobClient {
    stream: TcpStream,
    topic: String,
    topic_id: [u8; 16],
    /// The encoded IDs of the group and the member.
    identity: Vec<u8>,
    session_epoch: i32,
    /// How long a fetch waits for records.
    pub(crate) max_wait_ms: i32,
}

impl JobClient {
    pub(crate) fn connect(address: SocketAddr, topic: &Topic, group: &str, member: &str) -> Self {
        let stream = TcpStream::connect(address).expect("connected");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("the timeout is not zero");
        let identity = [compact(group.as_bytes()), compact(member.as_bytes())].concat();
        Self {
            stream,
            topic: topic.name().to_string(),
            topic_id: topic.id().0.to_be_bytes(),
            identity,
            session_epoch: 0,
            max_wait_ms: 0,
        }
    }

    /// Sends a request with the given fields, and returns the fields of the response.
    fn call(&mut self, (key, version): (i16, i16), fields: &[&[u8]]) -> Vec<u8> {
        let header = [&key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 4], &string(Some("test")), &[0]].concat();
        let frame = [header, fields.concat(), vec![0]].concat();
        self.stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], &frame].concat()).expect("sent");
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).expect("a response");
        let mut response = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut response).expect("the whole response");
        response.split_off(5) // the correlation ID, and no tagged fields
    }

    /// Sends one record with `acks=all`, and returns its offset.
    pub(crate) fn produce(&mut self, partition: u32, time: i64, value: &[u8], headers: &[(&str, String)]) -> u64 {
        let mut record = vec![0, 0, 0]; // attributes, timestamp delta, offset delta
        put_bytes(&mut record, None);
        put_bytes(&mut record, Some(value));
        put_varint(&mut record, headers.len() as i64);
        headers
            .iter()
            .flat_map(|(name, value)| [*name, value])
            .for_each(|it| put_bytes(&mut record, Some(it.as_bytes())));
        // Attributes and last offset delta, two timestamps, no producer, one record.
        let mut checked = [&[0; 6][..], &time.to_be_bytes(), &time.to_be_bytes(), &[0xff; 14], &[0, 0, 0, 1]].concat();
        put_bytes(&mut checked, Some(&record));
        let (length, crc) = (checked.len() as u32 + 9, crc_fast::crc32_iscsi(&checked));
        let batch = [&[0; 8][..], &length.to_be_bytes(), &[0, 0, 0, 0, 2], &crc.to_be_bytes(), &checked].concat();
        let (topic, batch) = (compact(self.topic.as_bytes()), compact(&batch));
        let settings = [0, 0xff, 0xff, 0, 0, 0x75, 0x30]; // no transactional ID, acks=all, 30 s
        let response = self.call(PRODUCE, &[&settings, &[2], &topic, &[2], &partition.to_be_bytes(), &batch, &[0, 0]]);
        let input = &mut &response[1 + topic.len() + 1 + 4..];
        assert_eq!(take_number(input, 2), 0, "Produce");
        take_number(input, 8) as u64
    }

    /// Joins the group. In a cluster, only its coordinator accepts that.
    pub(crate) fn join(&mut self) -> Result<(), i16> {
        let (identity, topic) = (self.identity.clone(), compact(self.topic.as_bytes()));
        let response = self.call(SHARE_GROUP_HEARTBEAT, &[&identity, &[0; 4], &[0, 2], &topic]);
        take_error(&mut &response[4..])
    }

    /// Sends a request of the share session, and returns the response from its list of topics on.
    fn call_in_session(&mut self, api: (i16, i16), fields: &[&[u8]]) -> Result<Vec<u8>, i16> {
        let (identity, epoch) = (self.identity.clone(), self.session_epoch.to_be_bytes());
        let response = self.call(api, &[&identity, &epoch, &fields.concat()]);
        let input = &mut &response[4..];
        take_error(input).inspect_err(|_| self.session_epoch = 0)?;
        self.session_epoch += 1;
        Ok(input[4..].to_vec())
    }

    /// Acquires up to `max` records from `partitions`. Unless `is_exact` is set, the broker may add the rest of the last
    /// batch.
    pub(crate) fn fetch(&mut self, partitions: &[u32], max: usize, is_exact: bool) -> Result<Vec<Acquired>, i16> {
        let limits = [self.max_wait_ms, 0, i32::MAX, max as i32, max as i32].map(i32::to_be_bytes).concat();
        let mut topic = [&self.topic_id[..], &[partitions.len() as u8 + 1]].concat();
        partitions.iter().for_each(|partition| topic.extend([&partition.to_be_bytes()[..], &[1, 0]].concat()));
        let response = self.call_in_session(SHARE_FETCH, &[&limits, &[is_exact.into(), 0, 2], &topic, &[0, 1]])?;
        let (input, mut acquired) = (&mut &response[..], Vec::new());
        for _ in 0..take_length(input) {
            take(input, 16);
            for _ in 0..take_length(input) {
                let partition = take_number(input, 4) as u32;
                take_error(input).and(take_error(input))?;
                take(input, 9); // the current leader
                let length = take_length(input);
                let mut values = decode_batches(take(input, length));
                let mut next = 0;
                for _ in 0..take_length(input) {
                    let [first, last, count, _tags] = [8, 8, 2, 1].map(|len| take_number(input, len) as u64);
                    assert!(std::mem::replace(&mut next, last + 1) <= first, "the acquired ranges are out of order");
                    for offset in first..=last {
                        let value = values.remove(&offset).expect("each acquired record is in the response");
                        acquired.push(Acquired { partition, offset, delivery_count: count as u32, value });
                    }
                }
                take(input, 1);
            }
            take(input, 1);
        }
        Ok(acquired)
    }

    pub(crate) fn acknowledge(&mut self, job: &Acquired, verdict: Verdict) -> Result<(), i16> {
        self.acknowledge_up_to(job, job.offset, verdict)
    }

    /// Gives one verdict for the jobs from `job` to the offset `last`.
    pub(crate) fn acknowledge_up_to(&mut self, job: &Acquired, last: u64, verdict: Verdict) -> Result<(), i16> {
        let (topic, partition, offset) = (self.topic_id, job.partition.to_be_bytes(), job.offset.to_be_bytes());
        let fields: [&[u8]; _] =
            [&[0, 2], &topic, &[2], &partition, &[2], &offset, &last.to_be_bytes(), &[2, verdict as u8, 0, 0, 0]];
        let response = self.call_in_session(SHARE_ACKNOWLEDGE, &fields)?;
        take_error(&mut &response[1 + 16 + 1 + 4..])
    }
}

/// Encodes a compact string or byte array.
fn compact(bytes: &[u8]) -> Vec<u8> {
    let (mut out, mut rest) = (Vec::new(), bytes.len() + 1);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    [&out[..], &[rest as u8], bytes].concat()
}

/// Reads the length of a compact string or array. Null counts as empty.
fn take_length(input: &mut &[u8]) -> usize {
    let len = input.iter().position(|byte| *byte < 0x80).expect("the varint is complete") + 1;
    take(input, len).iter().rev().fold(0, |raw, byte| raw << 7 | usize::from(byte & 0x7f)).saturating_sub(1)
}

/// Reads an error code and its message.
fn take_error(input: &mut &[u8]) -> Result<(), i16> {
    let (code, length) = (take_number(input, 2) as i16, take_length(input));
    take(input, length);
    if code == 0 { Ok(()) } else { Err(code) }
}

/// Returns the values in uncompressed batches by offset. Clients walk the records and the acquired ranges side by side,
/// so the offsets must ascend.
fn decode_batches(mut input: &[u8]) -> BTreeMap<u64, Vec<u8>> {
    let mut values = BTreeMap::new();
    while !input.is_empty() {
        let (base, length) = (take_number(&mut input, 8), take_number(&mut input, 4));
        let batch = &mut take(&mut input, length as usize);
        take(batch, 5); // leader epoch, magic
        assert_eq!(take_number(batch, 4) as u32, crc_fast::crc32_iscsi(batch), "the checksum of batch {base}");
        take(batch, 36);
        for _ in 0..take_number(batch, 4) {
            let record = take_bytes(batch).expect("a record");
            let record = &mut &record[1..];
            let (_time, offset, _key) = (take_varint(record), (base + take_varint(record)) as u64, take_bytes(record));
            assert!(values.last_key_value().is_none_or(|(last, _)| *last < offset), "offset {offset} is out of order");
            values.insert(offset, take_bytes(record).unwrap_or_default());
        }
    }
    values
}
