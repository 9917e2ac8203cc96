//! Every kind of hostile input, sent to a server with little memory while a well-behaved client produces and fetches.
//!
//! The test guards against one client crashing the process or using all of its time. The server is this test binary in
//! a child process, so the OS enforces the memory limit. The responses to hostile input are tested in `hostile` and
//! next to the handlers. SECURITY.md describes the same guarantees.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flate2::{Compression, write::GzEncoder};
use headwater::{Broker, Sasl};

use crate::client::{
    API_VERSIONS, Client, FETCH, METADATA, PRODUCE, RECORD, SASL_HANDSHAKE, batch, crc, fetch_v4, frame, metadata_v4,
    produce_v3,
};
use crate::support::wait_until;

/// Data limit of the server process in KiB, excluding mapped files. The hostile clients request ten times as much at
/// once.
const MEMORY: u32 = 512 << 10;
/// The server's `request_memory` limit for all clients together, in bytes.
const CLIENTS_MEMORY: usize = 64 << 20;
/// Environment variable that marks the child process as the server.
const ROLE: &str = "HEADWATER_TEST_BESIEGED";

#[test]
#[ignore = "runs as the server process of the test below"]
fn server_process() {
    if std::env::var_os(ROLE).is_none() {
        return;
    }
    let broker = Broker::builder().in_memory().request_memory(CLIENTS_MEMORY).open().unwrap();
    for topic in ["victims", "strangers"] {
        broker.topic(topic).segment_bytes(1 << 20).create().unwrap();
    }
    broker.users().add("alice", "open sesame").unwrap();
    let open = |sasl: Option<Sasl>| {
        let port = broker.port().allow_insecure().max_connections_per_address(500);
        sasl.into_iter().fold(port, headwater::ListenerBuilder::sasl).listen("127.0.0.1:0").unwrap()
    };
    let ports = [open(None), open(Some(Sasl::scram().and_plain()))];
    println!("\nlistening {} {}", ports[0].addr(), ports[1].addr());
    // Run until the parent closes stdin.
    let _ = std::io::stdin().read_to_end(&mut Vec::new());
    assert_eq!(ports[0].metrics().panics + ports[1].metrics().panics, 0);
}

struct ServerProcess {
    process: Child,
    /// The server's stdout. It must stay open, or the server would fail when it prints its test result.
    _stdout: BufReader<ChildStdout>,
    /// Address of the listener without authentication.
    open: SocketAddr,
    /// Address of the listener that requires SASL.
    closed: SocketAddr,
}

impl ServerProcess {
    fn start() -> Self {
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("ulimit -d {MEMORY} && exec \"$0\" \"$@\"")])
            .arg(std::env::current_exe().expect("the path of this test binary"));
        command.args(["siege::server_process", "--exact", "--ignored", "--nocapture"]).env(ROLE, "1");
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("spawn a shell");
        let mut says = BufReader::new(process.stdout.take().expect("a pipe"));
        let addresses = says.by_ref().lines().map_while(Result::ok).find_map(|line| {
            let (open, closed) = line.strip_prefix("listening ")?.split_once(' ')?;
            Some((open.parse().ok()?, closed.parse().ok()?))
        });
        let (open, closed) = addresses.expect("the server prints its addresses");
        Self { process, _stdout: says, open, closed }
    }

    /// Stops the server and asserts that it exits successfully.
    fn end(mut self) {
        drop(self.process.stdin.take());
        assert!(self.process.wait().expect("wait for the server").success());
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A well-behaved client that produces and fetches in a loop, and counts its rounds.
struct Victim {
    rounds: Arc<AtomicU64>,
    is_done: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Victim {
    fn start(address: SocketAddr) -> Self {
        let (rounds, is_done) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, end) = (Arc::clone(&rounds), Arc::clone(&is_done));
        let thread = thread::spawn(move || {
            let mut client = Client::connect(address);
            // Clear the producer ID, so that no batch counts as a duplicate.
            let mut records = batch(RECORD, 0);
            records[43..57].fill(0xff);
            let crc = crc(&records[21..]);
            records[17..21].copy_from_slice(&crc.to_be_bytes());
            while !end.load(Ordering::Relaxed) {
                client.send(PRODUCE, 3, 1, &produce_v3("victims", 1, &records));
                assert_eq!(code_of(&client.receive().1, "victims"), 0);
                client.send(FETCH, 4, 2, &fetch_v4("victims", 0, Duration::ZERO));
                assert_eq!(client.receive().0, 2);
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { rounds, is_done, thread }
    }

    /// Waits until the client has completed more than ten further rounds. Panics if it has lost its connection.
    #[track_caller]
    fn assert_progress(&self, during: &str) {
        let before = self.rounds.load(Ordering::Relaxed);
        wait_until(during, || self.thread.is_finished() || self.rounds.load(Ordering::Relaxed) > before + 10);
        assert!(!self.thread.is_finished(), "the well-behaved client lost its connection during: {during}");
    }
}

/// Returns the error code of a topic's first partition in a response. It follows the name, a count and the partition
/// index.
fn code_of(answer: &[u8], topic: &str) -> i16 {
    let at =
        answer.windows(topic.len()).position(|part| part == topic.as_bytes()).expect("the topic is in the response");
    i16::from_be_bytes(answer[at + topic.len() + 8..][..2].try_into().expect("two bytes"))
}

/// Sends `bytes` on each of `size` new connections and returns them. The server may close some of them meanwhile.
fn flood(address: SocketAddr, size: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let join = |_| {
        let mut stranger = Client::connect(address).0;
        stranger.set_write_timeout(Some(Duration::from_millis(50))).expect("the timeout is not zero");
        let _ = stranger.write_all(bytes);
        stranger
    };
    (0..size).map(join).collect()
}

#[test]
#[cfg(target_os = "linux")]
fn hostile_input_neither_exhausts_memory_nor_starves_clients() {
    let besieged = ServerProcess::start();
    let victim = Victim::start(besieged.open);
    let (open, closed) = (besieged.open, besieged.closed);
    victim.assert_progress("no hostile input");

    let strange_lengths = [i32::MIN, -1, 0, i32::MAX, i32::from_be_bytes(*b"GET "), 0x1603_0100];
    let strangers =
        strange_lengths.map(i32::to_be_bytes).map(|bytes| [flood(open, 20, &bytes), flood(closed, 20, &bytes)]);
    victim.assert_progress("invalid frame lengths");
    drop(strangers);

    // Together they announce 6 GB, and send 100 MB.
    let long = [&(60_i32 << 20).to_be_bytes()[..], &vec![0; 1 << 20]].concat();
    let strangers = flood(open, 100, &long);
    victim.assert_progress("incomplete large requests");
    drop(strangers);

    for (key, version) in [(PRODUCE, 3), (FETCH, 4), (METADATA, 4), (METADATA, 13), (19, 7), (11, 9), (8, 8), (36, 2)] {
        let lies = [&[0x7f; 64][..], &[0xff; 64], &[0xfe; 2000], &[0; 2000]].map(|body| frame(key, version, 1, body));
        let strangers = lies.map(|lie| [flood(open, 5, &lie), flood(closed, 5, &lie)]);
        victim.assert_progress("false counts, lengths and strings");
        drop(strangers);
    }

    // A compression bomb: zeros that expand to the whole memory limit, sent on a hundred connections at once.
    let mut bomb = GzEncoder::new(Vec::new(), Compression::fast());
    (0..CLIENTS_MEMORY >> 20).for_each(|_| bomb.write_all(&[0; 1 << 20]).unwrap());
    let bomb = batch(&bomb.finish().unwrap(), 1);
    let strangers = flood(open, 100, &frame(PRODUCE, 3, 1, &produce_v3("strangers", 1, &bomb)));
    victim.assert_progress("compression bombs");
    drop(strangers);

    let good = batch(RECORD, 0);
    let mut stranger = Client::connect(open);
    let mut code = |records: &[u8]| {
        stranger.send(PRODUCE, 3, 1, &produce_v3("strangers", 1, records));
        code_of(&stranger.receive().1, "strangers")
    };
    // Corrupt each byte from the magic onwards. With a wrong checksum the batch must be rejected. With a matching
    // checksum it may be valid, and only has to get a response.
    for at in 16..good.len() {
        let mut lying = good.clone();
        lying[at] ^= 0x55;
        assert_ne!(code(&lying), 0, "byte {at}");
        let crc = crc(&lying[21..]);
        lying[17..21].copy_from_slice(&crc.to_be_bytes());
        code(&lying);
    }
    victim.assert_progress("corrupt batches");

    let half = &frame(METADATA, 4, 1, &metadata_v4(&["victims"], false))[..9];
    let mut strangers = flood(open, 200, half);
    strangers.extend(flood(closed, 200, half));
    victim.assert_progress("requests that stop halfway");
    // Exceed the connection limit per address.
    strangers.extend(flood(open, 600, b""));
    victim.assert_progress("too many connections");
    drop(strangers);

    wait_until("a free connection slot", || Client::connect(open).0.write_all(half).is_ok());
    let many = frame(API_VERSIONS, 0, 1, &[]).repeat(20_000);
    let strangers = flood(open, 50, &many);
    victim.assert_progress("unread responses");
    drop(strangers);

    let names = ["../../etc/passwd", "..", "a/b", "\u{1b}[2J", "a\nb", "__users", &"x".repeat(30_000)];
    let asked = frame(METADATA, 4, 1, &metadata_v4(&names, true));
    let strangers = flood(open, 20, &asked);
    victim.assert_progress("invalid topic names");
    drop(strangers);

    let mut replica = fetch_v4("victims", 0, Duration::ZERO);
    replica[..4].copy_from_slice(&1_i32.to_be_bytes());
    let mut stranger = Client::connect(open);
    stranger.send(FETCH, 4, 1, &replica);
    assert_eq!(code_of(&stranger.receive().1, "victims"), 6, "NOT_LEADER_OR_FOLLOWER, as for any unknown follower");

    // Each guess costs the server thousands of hash iterations.
    let handshake = frame(SASL_HANDSHAKE, 1, 1, b"\0\x05PLAIN");
    let guess = frame(36, 0, 2, b"\0\0\0\x0e\0alice\0hunter2");
    let strangers = flood(closed, 300, &[handshake, guess].concat());
    victim.assert_progress("password guessing");
    drop(strangers);

    victim.is_done.store(true, Ordering::Relaxed);
    wait_until("the well-behaved client to finish", || victim.thread.is_finished());
    victim.thread.join().expect("every request got a response");
    // The connection is no longer needed.
    let _ = stranger.0.shutdown(Shutdown::Both);
    besieged.end();
}
