//! A low-overhead Kafka client, so that the benchmark measures the server. It encodes one batch and sends it repeatedly
//! with pipelined requests. When fetching, it parses only the batch headers.

use std::collections::VecDeque;
use std::io::{BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant, SystemTime};

use crc_fast::{CrcAlgorithm, checksum};

use crate::Result;
use crate::meter::{Meter, Stopwatch, Window};

/// The topic that every cell uses.
pub(crate) const TOPIC: &str = "bench";
/// Maximum bytes per partition in a fetch, the default of Kafka clients.
const FETCH_BYTES: usize = 1 << 20;
/// Maximum number of produce requests in flight. `IN_FLIGHT_BYTES` limits their total size.
const IN_FLIGHT: usize = 64;
const IN_FLIGHT_BYTES: usize = 4 << 20;
/// Maximum number of fetch requests in flight.
const FETCHES: usize = 3;
/// Socket timeout. Only a stuck server takes this long.
const PATIENCE: Duration = Duration::from_secs(30);

const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
const API_VERSIONS: i16 = 18;
const CREATE_TOPICS: i16 = 19;

/// Field positions in a RecordBatch v2. `LENGTH_BEFORE` is the size of the first two fields, which the length field
/// excludes.
const LENGTH_AT: usize = 8;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const COUNT_AT: usize = 57;
const LENGTH_BEFORE: usize = 12;

// ── Encoding ──

/// A record batch without compression, which a server may store at any offset.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) bytes: Vec<u8>,
    pub(crate) records: u32,
}

impl Batch {
    /// Builds a batch of as many records with `value`-byte values as fit in `bytes`, and at least one.
    pub(crate) fn new(value: usize, bytes: usize) -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64;
        let mut records = Vec::new();
        let mut count = 0;
        let value = pattern(value);
        while count == 0 || COUNT_AT + 4 + records.len() + value.len() + 16 <= bytes {
            let mut record = vec![0, 0]; // attributes, milliseconds after the batch's timestamp
            varint(&mut record, count);
            varint(&mut record, -1); // no key
            varint(&mut record, value.len() as i64);
            record.extend(&value);
            record.push(0); // no headers
            varint(&mut records, record.len() as i64);
            records.extend(record);
            count += 1;
        }
        let mut batch = Frame(Vec::new());
        batch.i64(0).i32((COUNT_AT + 4 - LENGTH_BEFORE + records.len()) as i32);
        batch.i32(-1).0.push(2); // leader epoch, format
        batch.i32(0).i16(0); // CRC placeholder, attributes
        batch.i32(count as i32 - 1).i64(now).i64(now);
        batch.i64(-1).i16(-1).i32(-1).i32(count as i32); // no producer ID, epoch or sequence; record count
        let mut bytes = batch.0;
        bytes.extend(records);
        let crc = checksum(CrcAlgorithm::Crc32Iscsi, &bytes[ATTRIBUTES_AT..]) as u32;
        bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
        Self { bytes, records: count as u32 }
    }
}

/// Returns `len` pseudo-random lower-case letters.
pub(crate) fn pattern(len: usize) -> Vec<u8> {
    let mut state = 1_u32;
    let next = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        b'a' + (state >> 24) as u8 % 26
    };
    (0..len).map(next).collect()
}

/// Appends a zigzag-encoded varint.
fn varint(bytes: &mut Vec<u8>, value: i64) {
    let mut value = ((value << 1) ^ (value >> 63)).cast_unsigned();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
}

/// A request being written.
struct Frame(Vec<u8>);

impl Frame {
    fn request(api: i16, version: i16) -> Self {
        let mut frame = Self(Vec::new());
        frame.i32(0).i16(api).i16(version).i32(0).text("loop");
        frame
    }

    fn i16(&mut self, value: i16) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn i32(&mut self, value: i32) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn i64(&mut self, value: i64) -> &mut Self {
        self.0.extend(value.to_be_bytes());
        self
    }

    fn text(&mut self, value: &str) -> &mut Self {
        self.i16(value.len() as i16).0.extend(value.as_bytes());
        self
    }

    fn finish(&mut self) -> Vec<u8> {
        let len = self.0.len() as i32 - 4;
        self.0[..4].copy_from_slice(&len.to_be_bytes());
        std::mem::take(&mut self.0)
    }
}

fn produce_request(batch: &Batch, partition: i32, acks: i16) -> Vec<u8> {
    let mut frame = Frame::request(PRODUCE, 3);
    frame.i16(-1).i16(acks).i32(30_000).i32(1).text(TOPIC).i32(1).i32(partition);
    frame.i32(batch.bytes.len() as i32).0.extend(&batch.bytes);
    frame.finish()
}

fn fetch_request(partition: i32, offset: u64) -> Vec<u8> {
    let mut frame = Frame::request(FETCH, 4);
    frame.i32(-1).i32(500).i32(1).i32(50 << 20).0.push(0);
    frame.i32(1).text(TOPIC).i32(1).i32(partition).i64(offset as i64).i32(FETCH_BYTES as i32);
    frame.finish()
}

/// A cursor that reads fields from the start of a message.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn skip(&mut self, len: usize) -> Result<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len).ok_or("the response is truncated")?;
        self.0 = rest;
        Ok(bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.skip(N)?.try_into()?)
    }

    fn i16(&mut self) -> Result<i16> {
        self.array().map(i16::from_be_bytes)
    }

    fn i32(&mut self) -> Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    fn i64(&mut self) -> Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn skip_text(&mut self) -> Result<()> {
        let len = self.i16()?;
        self.skip(len.try_into().unwrap_or(0)).map(drop)
    }

    fn error_code(&mut self) -> Result<()> {
        match self.i16()? {
            0 => Ok(()),
            code => Err(format!("the server returned error code {code}").into()),
        }
    }
}

// ── Connection ──

/// One connection to a broker.
pub(crate) struct Link {
    stream: BufReader<TcpStream>,
    response: Vec<u8>,
}

impl Link {
    pub(crate) fn new(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        Ok(Self { stream: BufReader::with_capacity(16 << 10, stream), response: Vec::new() })
    }

    fn send(&mut self, frame: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(frame)?)
    }

    /// Reads the next response and returns its body after the correlation ID.
    fn receive(&mut self) -> Result<Fields<'_>> {
        let mut len = [0; 4];
        self.stream.read_exact(&mut len)?;
        self.response.resize(usize::try_from(i32::from_be_bytes(len))?, 0);
        self.stream.read_exact(&mut self.response)?;
        let mut fields = Fields(&self.response);
        fields.i32()?;
        Ok(fields)
    }

    /// Sends an ApiVersions request, which every broker supports, and checks the response.
    pub(crate) fn greet(&mut self) -> Result<()> {
        self.send(&Frame::request(API_VERSIONS, 0).finish())?;
        self.receive()?.error_code()
    }

    pub(crate) fn create_topic(&mut self, partitions: usize) -> Result<()> {
        let mut frame = Frame::request(CREATE_TOPICS, 2);
        frame.i32(1).text(TOPIC).i32(partitions as i32).i16(1).i32(0).i32(0).i32(30_000).0.push(0);
        self.send(&frame.finish())?;
        let mut response = self.receive()?;
        response.skip(8)?; // throttle time, topic count
        response.skip_text()?;
        response.error_code()
    }

    /// Reads a produce response and returns the offset after its batch.
    fn produced(&mut self, batch: &Batch) -> Result<u64> {
        let mut response = self.receive()?;
        response.i32()?;
        response.skip_text()?;
        response.skip(8)?; // partition count, partition index
        response.error_code()?;
        Ok(response.i64()?.cast_unsigned() + u64::from(batch.records))
    }
}

// ── Workloads ──

/// Produces until the time is up or the partition has `limit` records, and returns the record count. This must be the
/// partition's only producer.
pub(crate) fn produce(
    address: SocketAddr,
    partition: usize,
    acks: i16,
    batch: &Batch,
    meter: &mut Meter,
    limit: u64,
) -> Result<u64> {
    let mut link = Link::new(address)?;
    let frame = produce_request(batch, partition as i32, acks);
    let in_flight = (IN_FLIGHT_BYTES / frame.len()).clamp(2, IN_FLIGHT);
    let (mut sent, mut acked, mut is_on) = (0, 0, true);
    while is_on || acked < sent {
        while is_on && sent - acked < in_flight as u64 {
            link.send(&frame)?;
            sent += 1;
        }
        let end = link.produced(batch)?;
        acked += 1;
        let expected = acked * u64::from(batch.records);
        if end != expected {
            return Err(format!("the end offset is {end} after producing {expected} records").into());
        }
        is_on &= meter.add(batch.records.into()) && end < limit;
    }
    Ok(acked * u64::from(batch.records))
}

/// Repeatedly reads a partition of `end` records from its start until the time is up.
pub(crate) fn consume(address: SocketAddr, partition: usize, end: u64, meter: &mut Meter) -> Result<()> {
    let mut link = Link::new(address)?;
    // The offsets of the fetches in flight. The size of the first response predicts the offsets of later fetches.
    let mut asked = VecDeque::new();
    let (mut next, mut step, mut passes) = (0, None, 0_u64);
    let mut ahead = 0;
    loop {
        while asked.is_empty() || step.is_some() && asked.len() < FETCHES {
            link.send(&fetch_request(partition as i32, ahead))?;
            asked.push_back(ahead);
            ahead = match step {
                Some(step) if ahead + step < end => ahead + step,
                _ => 0,
            };
        }
        let from = asked.pop_front().unwrap_or_default();
        let until = read_batches(link.receive()?, from)?;
        if from != next {
            return Err(format!("the fetch size changed: requested offset {from}, expected {next}").into());
        }
        let is_on = meter.add(until - from);
        if !is_on {
            return if passes > 0 || until > 0 { Ok(()) } else { Err("there was nothing to read".into()) };
        }
        next = if until >= end { 0 } else { until };
        passes += u64::from(next == 0);
        match step {
            None => {
                step = Some(until - from);
                ahead = next;
            }
            // The prediction was wrong. Discard the pipelined responses and restart with a single request.
            Some(_) if asked.front().is_some_and(|ahead| *ahead != next) => {
                for from in std::mem::take(&mut asked) {
                    read_batches(link.receive()?, from)?;
                }
                (step, ahead) = (None, next);
            }
            Some(_) => {}
        }
    }
}

/// Checks that the batches of a fetch response are contiguous from offset `from`, and returns the offset after the
/// last.
fn read_batches(mut response: Fields<'_>, from: u64) -> Result<u64> {
    response.skip(8)?; // throttle time, topic count
    response.skip_text()?;
    response.skip(8)?; // partition count, partition index
    response.error_code()?;
    response.skip(16)?; // high watermark, last stable offset
    let aborted = response.i32()?.max(0);
    response.skip(16 * aborted as usize)?;
    let len = response.i32()?;
    let mut records = Fields(response.skip(len.try_into()?)?);
    let mut next = from;
    while let Some(head) = records.0.get(..COUNT_AT + 4) {
        let base = Fields(head).i64()?.cast_unsigned();
        if base != next {
            return Err(format!("a batch begins at {base}, not at {next}").into());
        }
        let length = Fields(&head[LENGTH_AT..]).i32()? as usize;
        next += u64::from(Fields(&head[COUNT_AT..]).i32()?.cast_unsigned());
        if records.skip(LENGTH_BEFORE + length).is_err() {
            return Err("a fetched batch is truncated".into());
        }
    }
    if next == from { Err(format!("no records at offset {from}").into()) } else { Ok(next) }
}

/// Produces one record at a time, waiting for each response, and returns the latencies.
pub(crate) fn produce_singly(address: SocketAddr, acks: i16, value: usize, window: Window) -> Result<Stopwatch> {
    let batch = Batch::new(value, 0);
    let mut link = Link::new(address)?;
    let frame = produce_request(&batch, 0, acks);
    let mut times = Stopwatch::new(window);
    loop {
        let since = Instant::now();
        link.send(&frame)?;
        link.produced(&batch)?;
        if !times.note(since) {
            return Ok(times);
        }
    }
}

// ── Baseline server ──

/// The "plain sockets" baseline: a server that stores nothing, to measure the cost of loopback I/O alone. It supports
/// only the produce and fetch requests of this file.
pub(crate) mod hollow {
    use std::net::TcpListener;
    use std::sync::{Arc, Mutex, PoisonError};

    use super::*;

    /// Serves each connection on its own thread until the process exits.
    pub(crate) fn serve(listener: &TcpListener) -> Result<()> {
        let last = Arc::default();
        loop {
            let (stream, _) = listener.accept()?;
            let last = Arc::clone(&last);
            std::thread::spawn(move || answer(stream, &last));
        }
    }

    /// Handles requests until the client disconnects. `last` holds one produced batch, which fetch responses repeat.
    fn answer(stream: TcpStream, last: &Mutex<Vec<u8>>) -> Result<()> {
        stream.set_nodelay(true)?;
        let head = produce_request(&Batch { bytes: Vec::new(), records: 0 }, 0, 0).len() - 4;
        let mut stream = BufReader::with_capacity(16 << 10, stream);
        let (mut request, mut end) = (Vec::new(), 0);
        // The cached fetch response, and the position of each batch in it.
        let mut batches: Option<(Vec<usize>, Vec<u8>)> = None;
        loop {
            let mut len = [0; 4];
            stream.read_exact(&mut len)?;
            request.resize(usize::try_from(i32::from_be_bytes(len))?, 0);
            stream.read_exact(&mut request)?;
            let mut fields = Fields(&request);
            let api = fields.i16()?;
            let mut response = Frame(Vec::new());
            response.i32(0).i32(0); // length placeholder, correlation ID
            if api == PRODUCE {
                let batch = &request[head..];
                response.i32(1).text(TOPIC).i32(1).i32(0).i16(0).i64(end).i64(-1).i32(0);
                if end == 0 {
                    *last.lock().unwrap_or_else(PoisonError::into_inner) = batch.to_vec();
                }
                end += i64::from(Fields(&batch[COUNT_AT..]).i32()?);
                stream.get_mut().write_all(&response.finish())?;
            } else {
                let offset = Fields(&request[request.len() - 12..]).i64()?;
                let (places, bytes) = batches.get_or_insert_with(|| {
                    let batch = last.lock().unwrap_or_else(PoisonError::into_inner).clone();
                    let count = (FETCH_BYTES / batch.len()).max(1);
                    response.i32(0).i32(1).text(TOPIC).i32(1).i32(0).i16(0).i64(0).i64(0).i32(0);
                    response.i32((count * batch.len()) as i32);
                    let places = (0..count).map(|index| response.0.len() + index * batch.len()).collect();
                    response.0.extend(batch.repeat(count));
                    (places, response.finish())
                });
                let mut base = offset;
                for place in places {
                    bytes[*place..*place + 8].copy_from_slice(&base.to_be_bytes());
                    base += i64::from(Fields(&bytes[*place + COUNT_AT..]).i32()?);
                }
                stream.get_mut().write_all(bytes)?;
            }
        }
    }
}
