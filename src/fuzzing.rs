//! What the fuzz targets run: each takes any bytes, and panics where something does not hold that must.
//!
//! The bytes are instructions more often than they are what a stranger sends: how to build something that is nearly
//! right, and where to damage it. So also a short run without a guide gets behind the first check. `fuzz/README.md` tells
//! how they are run.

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
use crate::kafka::context::Session;
use crate::kafka::context::connection_state::Peer;
use crate::kafka::context::executor::{Host, Task};
use crate::kafka::context::server_state::Served;
use crate::kafka::context::settings::{Limits, PortSettings};
use crate::kafka::framing::{Connection, Refusal};
use crate::kafka::handlers::{answer, served};
use crate::kafka::protocol::messages::arbitrary::Known;
use crate::kafka::protocol::messages::fuzz_client;
use crate::kafka::protocol::messages::header::RequestHeader;
use crate::kafka::protocol::wire::Reader;
use crate::log::writer::Appending;
use crate::net::security::auth_state::Standing;
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;

/// A target's name, and what it does with an input.
pub type Target = (&'static str, fn(&[u8]));

/// All of them.
pub const TARGETS: [Target; 4] = [("frame", frame), ("request", request), ("batch", batch), ("inflate", inflate)];

// ── Frames ──

/// However a stream is cut, the same requests come out of it, and then the same refusal.
pub fn frame(mut input: &[u8]) {
    let count = usize::from(byte(&mut input) % 8);
    let cuts = run(&mut input, count);
    let mut stream = Vec::new();
    while !input.is_empty() {
        // Most pieces are frames; the others may be anything, a length that lies for example.
        let len = byte(&mut input);
        let piece = run(&mut input, usize::from(len & 0x7f));
        if len < 0x80 {
            stream.extend(u32::try_from(piece.len()).expect("it is short").to_be_bytes());
        }
        stream.extend(piece);
    }
    let whole = received(&stream, &[]);
    assert_eq!(received(&stream, cuts), whole, "cut by {cuts:?}");
}

/// What comes out of a connection, with its refusal, if the bytes come in pieces of these lengths.
fn received(mut stream: &[u8], cuts: &[u8]) -> (Vec<String>, Option<Refusal>) {
    const FRAME_MAX: usize = 100;
    let (mut connection, mut found, mut come) = (Connection::new(FRAME_MAX), Vec::new(), 0);
    let mut cuts = cuts.iter().cycle();
    while !stream.is_empty() {
        let len = cuts.next().map_or(stream.len(), |len| usize::from(*len).clamp(1, stream.len()));
        connection.room().extend(run(&mut stream, len));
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

/// Two clients ask a small broker, one request after the other: of what they know of it, or any bytes. Each answer can
/// be read by a client, and in the end the broker can be read by a program.
pub fn request(mut input: &[u8]) {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().fs(Simulated::memory()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.max_topics(20).open().expect("it is in memory");
    let mut known = known(&broker);
    let limits = Limits { request_bytes: 1 << 20, fetch_bytes: 1 << 20, ..Limits::default() };
    let port = Arc::new(PortSettings { limits, ..PortSettings::default() });
    let served_broker = Arc::new(Served::new(&broker, Box::new(Simulation(clock))));
    let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let somebody = || Standing::known(Principal::anonymous());
    let peers = [50_000, 50_001].map(|from| Arc::new(Peer::new(at(from), at(9092), somebody())));
    let apis = served();
    while !input.is_empty() {
        let (api, how) = (byte(&mut input), byte(&mut input));
        let (key, versions) = &apis[usize::from(api) % apis.len()];
        let len = usize::from(byte(&mut input));
        let bytes = run(&mut input, len);
        let (is_raw, peer) = (how & 0x80 != 0, &peers[usize::from(how >> 6 & 1)]);
        let api_version = versions.start() + i16::from(how & 0x3f) % (versions.end() - versions.start() + 1);
        // Produce tells of versions that have no requests any more.
        let body = if is_raw || (*key, api_version) < (0, 3) {
            bytes.to_vec()
        } else {
            fuzz_client::body(*key, api_version, bytes, &known)
        };
        let header = RequestHeader { api_key: *key, api_version, correlation_id: 7, client_id: None };
        let session = Session::new(Arc::clone(&served_broker), Arc::clone(&port), Arc::clone(peer), "fuzzing".into());
        let mut reader = Reader::new(&body);
        // One that waits for somebody else is left: its client has gone.
        let answered = now(answer(&session, &header, &mut reader));
        if let Some(Ok(Some(pieces))) = answered {
            fuzz_client::learn(*key, api_version, &pieces, &mut known);
        }
    }
    for name in broker.topics() {
        let Ok(topic) = broker.topic(name.as_str()).open() else { continue };
        let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("what was stored can be read") {
            assert!(batch.iter().count() > 0);
        }
    }
    broker.housekeep().expect("a pass");
}

/// Two topics and what is said about them.
fn known(broker: &Broker) -> Known {
    let compact = TopicConfig { cleanup_policy: CleanupPolicy::Compact, ..TopicConfig::default() };
    let topics = [broker.topic("t").partitions(2).create(), broker.topic("c").config(compact).create()];
    let ids = topics.map(|topic| topic.expect("created").id().0.to_be_bytes()).to_vec();
    // The first of each are what small numbers pick, and those are most.
    let words = ["t", "g", "tx", "consumer", "range", "", "c", "retention.ms", "cleanup.policy", "1", "uniform"];
    let plain = fuzz_client::batch(ProducerStamp::NONE, false);
    let mut bytes = vec![
        plain.clone(),
        // What a member of a group says that wants `t`, and what its leader gives it.
        b"\0\x01\0\0\0\x01\0\x01t\xff\xff\xff\xff\0\0\0\0".to_vec(),
        b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\xff\xff\xff\xff".to_vec(),
    ];
    bytes.extend(CODECS.map(|codec| pack(&plain, codec)));
    let numbers = vec![-1, -2, 30_000, i64::MAX, i64::MIN, 1 << 31, 1 << 20];
    Known { words: words.map(String::from).to_vec(), bytes, numbers, ids }
}

/// No sockets and no threads; time passes as soon as somebody waits for it.
struct Simulation(Clock);

impl Host for Simulation {
    fn block<'a>(&'a self, work: &'a mut (dyn FnMut() + Send)) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        work();
        Box::pin(ready(()))
    }

    fn is_busy(&self) -> bool {
        false
    }

    fn sleep(&self, time: Duration) -> Task {
        self.0.advance(time);
        Box::pin(ready(()))
    }
}

fn now<F: Future>(future: F) -> Option<F::Output> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

// ── Batches ──

/// A stranger's batch is refused, or a consumer reads of it what was found when it was checked.
pub fn batch(mut input: &[u8]) {
    let how = byte(&mut input);
    let changes = run(&mut input, 3 * usize::from(how & 3));
    let mut bytes = if how & 4 != 0 {
        input.to_vec()
    } else {
        let codec = byte(&mut input);
        let mut batch = BatchBuilder::new();
        while batch.is_empty() || !input.is_empty() {
            let (time, len) = (byte(&mut input), usize::from(byte(&mut input) % 32));
            let mut record = Record::new(run(&mut input, len));
            if time & 1 == 0 {
                record = record.key(&input[..input.len().min(3)]).header("h", "x");
            }
            batch.push(&record, Timestamp(time.into())).expect("it fits");
        }
        let plain = batch.take();
        match CODECS.get(usize::from(codec)) {
            Some(codec) => pack(&plain, *codec),
            None => plain,
        }
    };
    damage(&mut bytes, changes);
    if how & 8 == 0 {
        bytes = with_sums(bytes);
    }
    // What lies in a log is read like this.
    if let Ok(view) = BatchView::parse(&bytes) {
        let _ = view.verify();
        view.records().for_each(drop);
    }
    let Ok(checked) = validate::check(&mut bytes, &mut { usize::MAX }) else { return };
    let broker = Broker::in_memory().expect("it is in memory");
    let topic = broker.topic("t").create().expect("created");
    let partition = topic.partition(0).expect("it has one");
    let appending = Appending { bytes: &mut bytes, count: checked.count, max_timestamp: checked.max_timestamp };
    // A producer may be refused for its sequence.
    if partition.append(appending).is_err() {
        return;
    }
    topic.producer().expect("a producer").send(Record::new("behind")).expect("sent");
    let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
    let (mut next, mut latest) = (0, Timestamp(i64::MIN));
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("what was checked can be read") {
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

/// Puts bytes where they do not belong: two that say where, and one that goes there.
fn damage(bytes: &mut [u8], changes: &[u8]) {
    for change in changes.chunks_exact(3) {
        let at = usize::from(u16::from_be_bytes([change[0], change[1]]));
        if !bytes.is_empty() {
            let at = at % bytes.len();
            bytes[at] = change[2];
        }
    }
}

/// The batch with its length and CRC right, if it is long enough to have them.
fn with_sums(mut batch: Vec<u8>) -> Vec<u8> {
    if batch.len() >= HEADER_LEN {
        let length = i32::try_from(batch.len() - LENGTH_EXCLUDES).expect("an input is short");
        put_field(&mut batch, BATCH_LENGTH_AT, length.to_be_bytes());
        let crc = crc_of(&batch);
        put_field(&mut batch, CRC_AT, crc.to_be_bytes());
    }
    batch
}

// ── Compressed records ──

/// What a codec has packed comes out as it was; of anything else comes an error, or no more than is allowed.
pub fn inflate(mut input: &[u8]) {
    let how = byte(&mut input);
    let changes = run(&mut input, 3 * usize::from(how >> 2 & 3));
    let codec = CODECS[usize::from(how & 3)];
    let is_raw = how & 0x80 != 0;
    let mut packed = if is_raw { input.to_vec() } else { pack_bytes(input, codec) };
    damage(&mut packed, changes);
    let mut head = BatchBuilder::new();
    head.push(&Record::new(""), Timestamp(0)).expect("it fits");
    let bytes = around(&head.take(), codec, &packed);
    let batch = BatchView::parse(&bytes).expect("its header is good");
    let inflated = compression::inflate(&batch);
    if let Ok(inflated) = &inflated {
        assert!(inflated.len() <= HEADER_LEN + (64 << 20), "{} bytes came out", inflated.len());
        let plain = BatchView::parse(inflated).expect("a batch comes out");
        plain.verify().expect("its sum is right");
        assert_eq!(plain.header().compression(), Compression::None);
        plain.records().for_each(drop);
    }
    if !is_raw && changes.is_empty() {
        assert_eq!(inflated.expect("it was packed well")[HEADER_LEN..], *input, "{codec:?}");
    }
}

// ── Instructions ──

/// The next byte, or 0 behind the last.
fn byte(input: &mut &[u8]) -> u8 {
    input.split_off_first().copied().unwrap_or(0)
}

/// The next bytes, as many as there are.
fn run<'a>(input: &mut &'a [u8], len: usize) -> &'a [u8] {
    input.split_off(..len.min(input.len())).unwrap_or_default()
}
