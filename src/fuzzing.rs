//! The fuzz targets. Each accepts arbitrary bytes and panics if an invariant is violated.
//!
//! Most inputs are not used as raw data. They are interpreted as instructions for building a nearly valid value and
//! corrupting parts of it. As a result, even a short run without coverage guidance gets past the first validation step.
//! `fuzz/README.md` explains how to run the targets.

use std::future::{Future, ready};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::batch::compression::packed::{CODECS, around, pack, pack_bytes};
use crate::batch::header::{BATCH_LENGTH_AT, CRC_AT, HEADER_LEN, LENGTH_EXCLUDES, crc_of, put_field};
use crate::batch::{BatchBuilder, BatchView, Compression, ProducerStamp, compression, validate};
use crate::broker::Broker;
use crate::broker::auth::principal::Principal;
use crate::common::config::{CleanupPolicy, Start, TopicConfig};
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::context::executor::{Executor, Task};
use crate::kafka::context::server_state::ServerState;
use crate::kafka::context::settings::{Limits, ListenerSettings};
use crate::kafka::framing::{Connection, FrameError};
use crate::kafka::handlers::{answer, served};
use crate::log::writer::EncodedBatch;
use crate::net::security::auth_state::AuthState;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;
use crate::wire::protocol::messages::arbitrary::Known;
use crate::wire::protocol::messages::fuzz_client;
use crate::wire::protocol::messages::header::RequestHeader;
use crate::wire::protocol::wire::Reader;

/// The name of a fuzz target and the function that runs one input.
pub type Target = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [Target; 4] = [("frame", frame), ("request", request), ("batch", batch), ("inflate", inflate)];

// ── Frames ──

/// Checks that request framing yields the same requests and the same error, however the byte stream is split into
/// reads.
pub fn frame(mut input: &[u8]) {
    let count = usize::from(byte(&mut input) % 8);
    let cuts = take_bytes(&mut input, count);
    let mut stream = Vec::new();
    while !input.is_empty() {
        // Pieces with the high bit clear get a correct length prefix. The others are raw bytes, which may contain a
        // wrong length.
        let len = byte(&mut input);
        let piece = take_bytes(&mut input, usize::from(len & 0x7f));
        if len < 0x80 {
            stream.extend(u32::try_from(piece.len()).expect("a piece is at most 127 bytes").to_be_bytes());
        }
        stream.extend(piece);
    }
    let whole = received(&stream, &[]);
    assert_eq!(received(&stream, cuts), whole, "split into reads of {cuts:?}");
}

/// Feeds `stream` to a connection in reads of the lengths in `cuts`. Returns the decoded requests and the error, if
/// any.
fn received(mut stream: &[u8], cuts: &[u8]) -> (Vec<String>, Option<FrameError>) {
    const FRAME_MAX: usize = 100;
    let (mut connection, mut found, mut come) = (Connection::new(FRAME_MAX), Vec::new(), 0);
    let mut cuts = cuts.iter().cycle();
    while !stream.is_empty() {
        let len = cuts.next().map_or(stream.len(), |len| usize::from(*len).clamp(1, stream.len()));
        connection.room().extend(take_bytes(&mut stream, len));
        come += len;
        assert!(connection.room().capacity() <= 2 * come + (64 << 10), "too much memory for {come} bytes");
        loop {
            match connection.next_request() {
                Ok(Some(request)) => found.push(format!("{request:?}")),
                Ok(None) => break,
                Err(refusal) => return (found, Some(refusal)),
            }
        }
        if len % 3 == 0 {
            connection.shrink();
        }
    }
    (found, None)
}

// ── Requests ──

/// Sends a sequence of requests from two clients to a small broker. A request is either raw bytes, or is generated from
/// names and IDs that the clients have seen.
///
/// Checks that every response can be decoded, and that a consumer can read every topic afterwards.
pub fn request(mut input: &[u8]) {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.max_topics(20).open().expect("open the broker");
    let mut known = known(&broker);
    let limits = Limits { request_bytes: 1 << 20, fetch_bytes: 1 << 20, ..Limits::default() };
    let port = Arc::new(ListenerSettings { limits, ..ListenerSettings::default() });
    let served_broker = Arc::new(ServerState::new(&broker, Box::new(Simulation(clock))));
    let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let somebody = || AuthState::known(Principal::anonymous());
    let peers = [50_000, 50_001].map(|from| Arc::new(ConnectionState::new(at(from), at(9092), somebody())));
    let apis = served();
    while !input.is_empty() {
        let (api, how) = (byte(&mut input), byte(&mut input));
        let (key, versions) = &apis[usize::from(api) % apis.len()];
        let len = usize::from(byte(&mut input));
        let bytes = take_bytes(&mut input, len);
        let (is_raw, peer) = (how & 0x80 != 0, &peers[usize::from(how >> 6 & 1)]);
        let api_version = versions.start() + i16::from(how & 0x3f) % (versions.end() - versions.start() + 1);
        // Produce advertises versions 0 to 2, but has no request schema for them.
        let body = if is_raw || (*key, api_version) < (0, 3) {
            bytes.to_vec()
        } else {
            fuzz_client::body(*key, api_version, bytes, &known)
        };
        let header = RequestHeader { api_key: *key, api_version, correlation_id: 7, client_id: None };
        let session =
            RequestContext::new(Arc::clone(&served_broker), Arc::clone(&port), Arc::clone(peer), "fuzzing".into());
        let mut reader = Reader::new(&body);
        // A request that would block on another client is dropped, as if its client had disconnected.
        let mut answering = pin!(answer(&session, &header, &mut reader));
        let mut answered = poll_once(answering.as_mut());
        // Produce waits only for its fsync, which another thread runs.
        while answered.is_none() && *key == 0 {
            std::thread::yield_now();
            answered = poll_once(answering.as_mut());
        }
        if let Some(Ok(Some(pieces))) = answered {
            fuzz_client::learn(*key, api_version, &pieces, &mut known);
        }
    }
    for name in broker.topics().expect("the topics") {
        let Ok(topic) = broker.topic(name.as_str()).open() else { continue };
        let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("stored records are readable") {
            assert!(batch.iter().count() > 0);
        }
    }
    broker.housekeep().expect("run maintenance");
}

/// Creates two topics, and returns the names, IDs and values from which requests are generated.
fn known(broker: &Broker) -> Known {
    let compact = TopicConfig { cleanup_policy: CleanupPolicy::Compact, ..TopicConfig::default() };
    let topics = [broker.topic("t").partitions(2).create(), broker.topic("c").config(compact).create()];
    let ids = topics.map(|topic| topic.expect("created").id().0.to_be_bytes()).to_vec();
    // Small numbers are the most common input and select the first entries, so the most useful entries come first.
    let words = ["t", "g", "tx", "consumer", "range", "", "c", "retention.ms", "cleanup.policy", "1", "uniform"];
    let plain = fuzz_client::batch(ProducerStamp::NONE, false);
    let mut bytes = vec![
        plain.clone(),
        // A consumer group subscription to topic `t`, followed by an assignment of partition 0 of `t`.
        b"\0\x01\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\0".to_vec(),
        b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\xff\xff\xff\xff".to_vec(),
    ];
    bytes.extend(CODECS.map(|codec| pack(&plain, codec)));
    let numbers = vec![-1, -2, 30_000, i64::MAX, i64::MIN, 1 << 31, 1 << 20];
    Known { words: words.map(String::from).to_vec(), bytes, numbers, ids }
}

/// An executor without sockets or threads. Sleeping advances the manual clock and returns immediately.
struct Simulation(Clock);

impl Executor for Simulation {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        work();
        Box::pin(ready(()))
    }

    fn sleep(&self, time: Duration) -> Task {
        self.0.advance(time);
        Box::pin(ready(()))
    }
}

fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

// ── Batches ──

/// Checks that an untrusted batch is either rejected, or is read back with the record count and maximum timestamp that
/// validation reported.
pub fn batch(mut input: &[u8]) {
    let how = byte(&mut input);
    let changes = take_bytes(&mut input, 3 * usize::from(how & 3));
    let mut bytes = if how & 4 != 0 {
        input.to_vec()
    } else {
        let codec = byte(&mut input);
        let mut batch = BatchBuilder::new();
        while batch.is_empty() || !input.is_empty() {
            let (time, len) = (byte(&mut input), usize::from(byte(&mut input) % 32));
            let mut record = Record::new(take_bytes(&mut input, len));
            if time & 1 == 0 {
                record = record.key(&input[..input.len().min(3)]).header("h", "x");
            }
            batch.push(&record, Timestamp(time.into())).expect("the record fits");
        }
        let plain = batch.take();
        match CODECS.get(usize::from(codec)) {
            Some(codec) => pack(&plain, *codec),
            None => plain,
        }
    };
    corrupt(&mut bytes, changes);
    if how & 8 == 0 {
        bytes = with_valid_length_and_crc(bytes);
    }
    // Parse the batch in the way that the log's read path does.
    if let Ok(view) = BatchView::parse(&bytes) {
        let _ = view.verify();
        view.records().for_each(drop);
    }
    let Ok(checked) = validate::check(&mut bytes, &mut { usize::MAX }) else { return };
    let broker = Broker::in_memory().expect("open the broker");
    let topic = broker.topic("t").create().expect("created");
    let partition = topic.partition(0).expect("partition 0 exists");
    let appending = EncodedBatch { bytes: &mut bytes, count: checked.count, max_timestamp: checked.max_timestamp };
    // The append may be rejected because of the batch's producer sequence number.
    if partition.append(appending).is_err() {
        return;
    }
    topic.producer().expect("a producer").produce(Record::new("behind")).expect("sent");
    let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
    let (mut next, mut latest) = (0, Timestamp(i64::MIN));
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a validated batch is readable") {
        for record in &batch {
            assert_eq!(record.offset(), next);
            next += 1;
            if next <= u64::from(checked.count) {
                latest = latest.max(record.timestamp());
            }
        }
    }
    assert_eq!((next, latest), (u64::from(checked.count) + 1, checked.max_timestamp));
}

/// Overwrites single bytes. Each three bytes of `changes` hold a big-endian position and the new value.
fn corrupt(bytes: &mut [u8], changes: &[u8]) {
    for change in changes.chunks_exact(3) {
        let at = usize::from(u16::from_be_bytes([change[0], change[1]]));
        if !bytes.is_empty() {
            let at = at % bytes.len();
            bytes[at] = change[2];
        }
    }
}

/// Corrects the length and CRC fields of `batch`, if it is long enough to have a header.
fn with_valid_length_and_crc(mut batch: Vec<u8>) -> Vec<u8> {
    if batch.len() >= HEADER_LEN {
        let length = i32::try_from(batch.len() - LENGTH_EXCLUDES).expect("a fuzz input is shorter than 2 GiB");
        put_field(&mut batch, BATCH_LENGTH_AT, length.to_be_bytes());
        let crc = crc_of(&batch);
        put_field(&mut batch, CRC_AT, crc.to_be_bytes());
    }
    batch
}

// ── Compressed records ──

/// Checks that compressed data round-trips, and that any other input either fails or stays within the size limit.
pub fn inflate(mut input: &[u8]) {
    let how = byte(&mut input);
    let changes = take_bytes(&mut input, 3 * usize::from(how >> 2 & 3));
    let codec = CODECS[usize::from(how & 3)];
    let is_raw = how & 0x80 != 0;
    let mut packed = if is_raw { input.to_vec() } else { pack_bytes(input, codec) };
    corrupt(&mut packed, changes);
    let mut head = BatchBuilder::new();
    head.push(&Record::new(""), Timestamp(0)).expect("the record fits");
    let bytes = around(&head.take(), codec, &packed);
    let batch = BatchView::parse(&bytes).expect("the header is valid");
    let inflated = compression::inflate(&batch);
    if let Ok(inflated) = &inflated {
        assert!(inflated.len() <= HEADER_LEN + (64 << 20), "decompressed to {} bytes", inflated.len());
        let plain = BatchView::parse(inflated).expect("the output is a valid batch");
        plain.verify().expect("the CRC is valid");
        assert_eq!(plain.header().compression(), Compression::None);
        plain.records().for_each(drop);
    }
    if !is_raw && changes.is_empty() {
        assert_eq!(inflated.expect("intact data decompresses")[HEADER_LEN..], *input, "{codec:?}");
    }
}

// ── Reading the input ──

/// Consumes the next byte of `input`. Returns 0 if the input is exhausted.
fn byte(input: &mut &[u8]) -> u8 {
    input.split_off_first().copied().unwrap_or(0)
}

/// Consumes the next `len` bytes of `input`, or all remaining bytes if there are fewer.
fn take_bytes<'a>(input: &mut &'a [u8], len: usize) -> &'a [u8] {
    input.split_off(..len.min(input.len())).unwrap_or_default()
}
