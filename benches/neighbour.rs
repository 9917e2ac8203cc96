//! Noisy neighbour: the effect of a flooding producer on the latency of other clients, with and without a quota.
//!
//! ```text
//! cargo bench --features cli --bench neighbour
//! ```
//! # Method
//! - Each *victim* sends a record of 100 B to its own topic and reads it back, 200 times per second for 4 s, and sleeps
//!   in between. Latency runs from the record's *scheduled* time until it has been read.
//! - Four victims run at once. Two use the Kafka listener and two run in the broker's process. One of each pair uses
//!   `acks=1` (page cache), the other `acks=all` (fsync).
//! - The *neighbour* keeps four 1 MB produce requests in flight on one Kafka connection. Its quota, if it has one, is
//!   20 MB/s per client ID. The one-second burst allowance is used up before the measurement starts.
//! - Everything runs in one process. The neighbour's own work takes a core, which is half of a two-core machine.
//! - Each of three rounds measures the victims alone, with a throttled neighbour and with an unthrottled one. The last
//!   table shows the medians.
#![allow(clippy::print_stdout)]

use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use headwater::client::{Client, ClientError, Positions, Sending, Stream};
use headwater::{
    Acks, Broker, Quota, QuotaEntity, Record, RecordMetadata, Start, Topic, TopicName, TopicPartition, Visibility,
};

use crate::log::{producer, scratch_dir, value};

#[path = "common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;

const PERIOD: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(30);
const QUOTA: u64 = 20_000_000;
const IN_FLIGHT: usize = 4;

/// The duration of each measurement and the number of rounds.
#[derive(Clone, Copy)]
struct Scale {
    time: Duration,
    rounds: usize,
}

const FULL: Scale = Scale { time: Duration::from_secs(4), rounds: 3 };
/// Smoke-test scale, used without the `--bench` flag that `cargo bench` passes.
const SMOKE_TEST: Scale = Scale { time: Duration::from_millis(200), rounds: 1 };

/// A low-rate client whose latency is measured.
#[derive(Clone, Copy)]
struct Victim {
    comes_by_port: bool,
    acks: Acks,
}

const VICTIMS: [Victim; 4] = [
    Victim { comes_by_port: true, acks: Acks::Appended },
    Victim { comes_by_port: false, acks: Acks::Appended },
    Victim { comes_by_port: true, acks: Acks::Synced },
    Victim { comes_by_port: false, acks: Acks::Synced },
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Neighbour {
    Absent,
    WithQuota,
    Free,
}

const NEIGHBOURS: [Neighbour; 3] = [Neighbour::Absent, Neighbour::WithQuota, Neighbour::Free];

fn main() {
    let scale = if std::env::args().any(|word| word == "--bench") { FULL } else { SMOKE_TEST };
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let port = broker.listen("127.0.0.1:0").expect("cannot start the listener");
    let address = port.addr();
    let topics = VICTIMS.map(|victim| broker.topic(victim.topic()).create().expect("cannot create the topic"));
    let blasted = broker.topic("blasted").create().expect("cannot create the topic");

    println!("{:<28} {:<20} {:>8} {:>8} {:>8}   µs from scheduled to read", "victim", "neighbour", "p50", "p99", "max");
    let mut p99s: [[Vec<u128>; VICTIMS.len()]; NEIGHBOURS.len()] = Default::default();
    for _ in 0..scale.rounds {
        for (neighbour, p99s) in NEIGHBOURS.into_iter().zip(&mut p99s) {
            let (times, sent) = beside(&broker, address, neighbour, || disturbed(&topics, address, scale.time));
            for ((victim, mut times), p99s) in VICTIMS.into_iter().zip(times).zip(p99s) {
                times.sort_unstable();
                let at = |share: f64| times[((times.len() - 1) as f64 * share) as usize].as_micros();
                let (who, beside) = (victim.to_string(), neighbour.to_string());
                println!("{who:<28} {beside:<20} {:>8} {:>8} {:>8}", at(0.5), at(0.99), at(1.0));
                p99s.push(at(0.99));
            }
            if let Some(sent) = sent {
                println!("{:<28} {:<20} {:>8.0} MB/s", "the neighbour itself", neighbour.to_string(), sent / 1e6);
            }
        }
    }
    assert!(blasted.offsets(0).is_ok_and(|held| held.end > 1000), "the neighbour sent no more than its first batch");

    println!("\n{:<28} {:>8} {:>12} {:>6} {:>12} {:>6}", "p99, medians", "alone", "with quota", "×", "without", "×");
    for (at, victim) in VICTIMS.iter().enumerate() {
        let median = |neighbour: usize| {
            let mut all = p99s[neighbour][at].clone();
            all.sort_unstable();
            all[all.len() / 2] as f64
        };
        let [alone, quota, free] = [0, 1, 2].map(median);
        let (who, to_quota, to_free) = (victim.to_string(), quota / alone, free / alone);
        println!("{who:<28} {alone:>8.0} {quota:>12.0} {to_quota:>6.1} {free:>12.0} {to_free:>6.1}");
    }
}

/// Runs `measure` while the given kind of neighbour is active. Returns the result and the neighbour's throughput in
/// bytes per second.
fn beside<T>(
    broker: &Broker,
    address: SocketAddr,
    neighbour: Neighbour,
    measure: impl FnOnce() -> T,
) -> (T, Option<f64>) {
    if neighbour == Neighbour::Absent {
        return (measure(), None);
    }
    let quota = Quota { produce_bytes: (neighbour == Neighbour::WithQuota).then_some(QUOTA), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Client(Some(NAME.into())), quota).expect("cannot set the quota");
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let blasting = scope.spawn(|| blast(address, &is_over));
        thread::sleep(Duration::from_secs(1));
        let measured = measure();
        // Release: pairs with the Acquire in `blast`.
        is_over.store(true, Ordering::Release);
        let rate = blasting.join().expect("the neighbour thread panicked");
        (measured, Some(rate))
    })
}

/// Runs all victims concurrently and returns the latencies of each.
fn disturbed(topics: &[Topic; VICTIMS.len()], address: SocketAddr, time: Duration) -> Vec<Vec<Duration>> {
    thread::scope(|scope| {
        let run = |(victim, topic): (Victim, &'_ Topic)| {
            let topic = topic.clone();
            scope.spawn(move || match victim.comes_by_port {
                true => over_the_port(&topic, address, victim.acks, time),
                false => inside(&topic, victim.acks, time),
            })
        };
        let running: Vec<_> = VICTIMS.into_iter().zip(topics).map(run).collect();
        running.into_iter().map(|victim| victim.join().expect("a victim thread panicked")).collect()
    })
}

/// Calls `there_and_back` once per `PERIOD` for `time`, and returns each call's latency from its scheduled time.
fn by_schedule(time: Duration, mut there_and_back: impl FnMut()) -> Vec<Duration> {
    let base = Instant::now();
    let dues = (0..).map(|nth| base + PERIOD * nth).take_while(|due| *due < base + time);
    let timed = |due: Instant| {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        there_and_back();
        due.elapsed()
    };
    dues.map(timed).collect()
}

fn inside(topic: &Topic, acks: Acks, time: Duration) -> Vec<Duration> {
    let value = value(100);
    let mut producer = producer(topic, acks);
    let visibility = if acks == Acks::Synced { Visibility::Durable } else { Visibility::Committed };
    let mut consumer = topic.consumer(Start::Latest).visibility(visibility).build().expect("cannot create a consumer");
    by_schedule(time, || {
        let sent = producer.produce(Record::new(&value)).expect("send failed");
        let batch = consumer.poll(TIMEOUT).expect("cannot read the log").expect("no record before the timeout");
        assert!(batch.iter().any(|record| record.offset() == sent.offset), "the polled batch lacks the sent record");
    })
}

fn over_the_port(topic: &Topic, address: SocketAddr, acks: Acks, time: Duration) -> Vec<Duration> {
    let value = value(100);
    let mut client = Client::connect(vec![address.to_string()], Box::new(|to, _| dial(to).map(boxed)), None)
        .expect("cannot connect");
    let name = topic.name();
    by_schedule(time, || {
        let sent = send(&mut client, name, acks, &[Record::new(&value)])[0];
        let place = TopicPartition { topic: name.clone(), partition: sent.partition };
        let (mut positions, mut is_there) = (Positions::from([(place, sent.offset)]), false);
        while !is_there {
            let see = &mut |_: &TopicPartition, _: headwater::RecordView<'_>| {
                is_there = true;
                Ok::<(), ClientError>(())
            };
            client.fetch(&mut positions, TIMEOUT, see).expect("cannot read the log");
        }
    })
}

fn send(client: &mut Client, topic: &TopicName, acks: Acks, records: &[Record<'_>]) -> Vec<RecordMetadata> {
    let mut sending = Sending::new(topic, acks, records);
    client.send(&mut sending).expect("send failed");
    sending.into_metadata()
}

fn dial(address: &str) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn boxed(stream: impl Stream + 'static) -> Box<dyn Stream> {
    Box::new(stream)
}

// ── The neighbour ──

/// The neighbour's client ID. It overwrites `headwater` in a captured request, so it must have the same length.
const NAME: &str = "blasting!";
/// Position of the client ID in a request.
const NAME_AT: std::ops::Range<usize> = 14..23;

/// Captures one produce request from the crate's client, then replays it with `IN_FLIGHT` requests pipelined until
/// `is_over` is set. Returns the throughput in bytes per second.
fn blast(address: SocketAddr, is_over: &AtomicBool) -> f64 {
    let last = Arc::default();
    let keep = Arc::clone(&last);
    let listening =
        move |to: &str, _| Ok(boxed(CapturingStream { stream: dial(to)?, now: Vec::new(), last: Arc::clone(&keep) }));
    let mut client = Client::connect(vec![address.to_string()], Box::new(listening), None).expect("cannot connect");
    let value = value(1000);
    let topic = TopicName::new("blasted").expect("invalid topic name");
    send(&mut client, &topic, Acks::Appended, &vec![Record::new(&value); 1000]);
    let mut request: Vec<u8> = last.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert_eq!(&request[NAME_AT], b"headwater", "the client ID is not at the expected position");
    request[NAME_AT].copy_from_slice(NAME.as_bytes());
    clear_producer_id(&mut request);

    let mut stream = dial(&address.to_string()).expect("cannot connect");
    let (started, mut on_their_way, mut answered) = (Instant::now(), 0, 0);
    let mut answer = Vec::new();
    // Acquire: pairs with the Release in `beside`.
    while !is_over.load(Ordering::Acquire) || on_their_way > 0 {
        while on_their_way < IN_FLIGHT && !is_over.load(Ordering::Acquire) {
            stream.write_all(&request).expect("cannot write the request");
            on_their_way += 1;
        }
        let mut length = [0; 4];
        stream.read_exact(&mut length).expect("cannot read the response length");
        answer.resize(u32::from_be_bytes(length) as usize, 0);
        stream.read_exact(&mut answer).expect("cannot read the response");
        (on_their_way, answered) = (on_their_way - 1, answered + 1);
    }
    (answered * request.len()) as f64 / started.elapsed().as_secs_f64()
}

/// Clears the producer ID, epoch and sequence of the request's batch, and recomputes the CRC. Otherwise the broker
/// would discard the replays as duplicates.
fn clear_producer_id(request: &mut [u8]) {
    // Three empty tagged-field sections follow the batch.
    let end = request.len() - 3;
    let length = |at: usize| u32::from_be_bytes(request[at + 8..][..4].try_into().expect("not 4 bytes")) as usize;
    let at = (0..end - 61).find(|at| at + 12 + length(*at) == end).expect("no batch in the request");
    let batch = &mut request[at..end];
    batch[43..57].fill(0xff);
    let crc = !batch[21..].iter().fold(!0_u32, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 })
    });
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
}

/// A socket wrapper that captures the last request written to it.
struct CapturingStream {
    stream: TcpStream,
    now: Vec<u8>,
    last: Arc<Mutex<Vec<u8>>>,
}

impl Read for CapturingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Write for CapturingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.stream.write(bytes)?;
        self.now.extend_from_slice(&bytes[..written]);
        Ok(written)
    }

    /// Saves the bytes written since the previous flush. The client flushes once per request.
    fn flush(&mut self) -> io::Result<()> {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = std::mem::take(&mut self.now);
        self.stream.flush()
    }
}

impl Victim {
    fn topic(self) -> &'static str {
        match (self.comes_by_port, self.acks) {
            (true, Acks::Synced) => "port-synced",
            (true, _) => "port",
            (false, Acks::Synced) => "inside-synced",
            (false, _) => "inside",
        }
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = if self.comes_by_port { "Kafka listener" } else { "in-process" };
        let acks = if self.acks == Acks::Synced { "acks=all" } else { "acks=1" };
        f.write_str(&format!("{place}, {acks}"))
    }
}

impl fmt::Display for Neighbour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Absent => "alone",
            Self::WithQuota => "20 MB/s of quota",
            Self::Free => "without a quota",
        })
    }
}
