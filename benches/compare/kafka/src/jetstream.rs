//! A low-overhead NATS client, the counterpart of `kafka.rs`. It pipelines publishes to JetStream streams, and reads
//! them through consumers that need no acks.
//!
//! One stream corresponds to one Kafka partition. A stream normally acks each message. Since version 2.14, *fast
//! ingest* can ack many messages at once.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::Result;
use crate::kafka::pattern;
use crate::meter::{Meter, Stopwatch, Window};

/// Maximum number of unacked messages. A higher limit is no faster and makes the acks arrive in bursts.
const IN_FLIGHT: u64 = 2000;
/// Bytes per socket write.
const CHUNK_BYTES: usize = 64 << 10;
/// Requested number of messages per ack in fast ingest; the server starts with fewer. `ACKS_MISSING` such acks may be
/// outstanding, the most that the protocol specification allows.
const FLOW: u64 = 1_000;
const ACKS_MISSING: u64 = 3;
const PATIENCE: Duration = Duration::from_secs(30);

/// How messages are acked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Publishing {
    AckEach,
    FastIngest,
}

/// A connection to a NATS server.
pub(crate) struct Link {
    stream: BufReader<TcpStream>,
    subscriptions: u32,
    line: Vec<u8>,
    body: Vec<u8>,
}

/// The metadata of a received message.
struct Head {
    /// The reply subject. Only parsed for messages with headers, which are the server's control messages.
    reply: Option<String>,
    has_headers: bool,
}

impl Link {
    pub(crate) fn new(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let stream = BufReader::with_capacity(64 << 10, stream);
        let mut link = Self { stream, subscriptions: 0, line: Vec::new(), body: Vec::new() };
        link.send(b"CONNECT {\"verbose\":false,\"pedantic\":false,\"headers\":true}\r\nPING\r\n")?;
        while link.read_line()? != b"PONG" {}
        Ok(link)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    fn read_line(&mut self) -> Result<&[u8]> {
        self.line.clear();
        self.stream.read_until(b'\n', &mut self.line)?;
        match self.line.strip_suffix(b"\r\n") {
            None => Err("the server has closed the connection".into()),
            Some(line) if line.starts_with(b"-ERR") => Err(String::from_utf8_lossy(line).into()),
            Some(line) => Ok(line),
        }
    }

    /// Waits for the next message and stores its body in `self.body`.
    fn receive(&mut self) -> Result<Head> {
        loop {
            let line = self.read_line()?;
            if line == b"PING" {
                self.send(b"PONG\r\n")?;
                continue;
            }
            let has_headers = line.starts_with(b"HMSG ");
            if !has_headers && !line.starts_with(b"MSG ") {
                continue;
            }
            // MSG subject id [reply] bytes; HMSG subject id [reply] bytes-of-headers bytes
            let mut words = line.rsplit(|byte| *byte == b' ');
            let len: usize = std::str::from_utf8(words.next().unwrap_or_default())?.parse()?;
            let reply = has_headers && line.iter().filter(|byte| **byte == b' ').count() == 5;
            let reply = reply.then(|| String::from_utf8_lossy(words.nth(1).unwrap_or_default()).into_owned());
            self.body.resize(len + 2, 0);
            self.stream.read_exact(&mut self.body)?;
            self.body.truncate(len);
            return Ok(Head { reply, has_headers });
        }
    }

    fn subscribe(&mut self, subject: &str) -> Result<()> {
        self.subscriptions += 1;
        self.send(format!("SUB {subject} {}\r\n", self.subscriptions).as_bytes())
    }

    /// Sends a JetStream API request and checks the reply. The connection must be subscribed to `inbox`.
    fn ask(&mut self, inbox: &str, subject: &str, body: &str) -> Result<()> {
        self.send(format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len()).as_bytes())?;
        self.receive()?;
        self.check()
    }

    /// Returns an error if the last received message reports one.
    fn check(&self) -> Result<()> {
        if self.body.windows(7).any(|part| part == b"\"error\"") || self.body.starts_with(b"NATS/1.0 503") {
            return Err(format!("JetStream returned an error: {}", String::from_utf8_lossy(&self.body)).into());
        }
        Ok(())
    }

    /// Returns the numeric field `name` of the last received message, which must be JSON.
    fn number(&self, name: &str) -> Result<u64> {
        let text = std::str::from_utf8(&self.body)?;
        let missing = || format!("no numeric field {name} in {text}");
        let (_, rest) = text.split_once(&format!("\"{name}\":")).ok_or_else(missing)?;
        let digits = rest.trim_start().split(|char: char| !char.is_ascii_digit()).next().unwrap_or_default();
        digits.parse().map_err(|_| missing().into())
    }

    /// Creates `count` file-backed streams, one per partition.
    pub(crate) fn create_streams(&mut self, count: usize, publishing: Publishing) -> Result<()> {
        let inbox = "_INBOX.create";
        self.subscribe(inbox)?;
        let batched = if publishing == Publishing::FastIngest { ",\"allow_batched\":true" } else { "" };
        for index in 0..count {
            let config = format!(
                "{{\"name\":\"S{index}\",\"subjects\":[\"s.{index}\"],\"storage\":\"file\",\"retention\":\"limits\",\
                 \"discard\":\"old\",\"num_replicas\":1{batched}}}"
            );
            self.ask(inbox, &format!("$JS.API.STREAM.CREATE.S{index}"), &config)?;
        }
        Ok(())
    }
}

/// Publishes until the time is up or `limit` messages are acked. Returns the number of messages in the stream.
pub(crate) fn produce(
    address: SocketAddr,
    stream: usize,
    value: usize,
    publishing: Publishing,
    meter: &mut Meter,
    limit: u64,
) -> Result<u64> {
    let mut link = Link::new(address)?;
    match publishing {
        Publishing::AckEach => produce_acked(&mut link, stream, value, meter, limit),
        Publishing::FastIngest => produce_fast(&mut link, stream, value, meter, limit),
    }
}

fn produce_acked(link: &mut Link, stream: usize, value: usize, meter: &mut Meter, limit: u64) -> Result<u64> {
    let inbox = format!("_INBOX.{stream}");
    link.subscribe(&inbox)?;
    let message = message(stream, &inbox, &pattern(value));
    let in_chunk = (CHUNK_BYTES / message.len()).max(1) as u64;
    let chunk = message.repeat(in_chunk as usize);
    let (mut sent, mut acked, mut is_on) = (0, 0, true);
    while is_on || acked < sent {
        while is_on && sent - acked + in_chunk <= IN_FLIGHT {
            link.send(&chunk)?;
            sent += in_chunk;
        }
        // Wait for one ack, then read any others that are already buffered.
        let before = acked;
        while acked == before || acked < sent && !link.stream.buffer().is_empty() {
            link.receive()?;
            link.check()?;
            acked += 1;
        }
        is_on &= meter.add(acked - before) && acked < limit;
    }
    let last = link.number("seq")?;
    if last == acked { Ok(acked) } else { Err(format!("the stream has {last} messages after {acked} acks").into()) }
}

fn produce_fast(link: &mut Link, stream: usize, value: usize, meter: &mut Meter, limit: u64) -> Result<u64> {
    let inbox = format!("_INBOX.{stream}");
    link.subscribe(&format!("{inbox}.>"))?;
    let value = pattern(value);
    let mut chunk = Vec::with_capacity(2 * CHUNK_BYTES);
    let (mut sent, mut acked, mut flow, mut is_on) = (0, 0, 1, true);
    // The server must reply to the first message before any other is sent.
    let mut is_begun = false;
    loop {
        while is_on && (sent == 0 || is_begun && sent + 1 < acked + flow * ACKS_MISSING) {
            sent += 1;
            let operation = i32::from(sent > 1);
            put_message(&mut chunk, stream, &format_args!("{inbox}.{FLOW}.fail.{sent}.{operation}.$FI"), &value);
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
        }
        link.send(&chunk)?;
        let is_full = chunk.len() >= CHUNK_BYTES;
        chunk.clear();
        if !is_on {
            // Send the end-of-batch marker, which is not stored as a message.
            let reply = format!("{inbox}.{FLOW}.fail.{}.3.$FI", sent + 1);
            link.send(&message(stream, &reply, b""))?;
            loop {
                link.receive()?;
                link.check()?;
                if link.number("count").is_ok() {
                    break;
                }
            }
            let last = link.number("seq")?;
            return if last == sent { Ok(sent) } else { Err(format!("stored {last} of {sent} messages").into()) };
        }
        if is_full && link.stream.buffer().is_empty() && sent + 1 < acked + flow * ACKS_MISSING {
            continue;
        }
        link.receive()?;
        link.check()?;
        is_begun = true;
        let before = acked;
        (acked, flow) = (link.number("seq")?.max(acked), link.number("msgs")?.max(1));
        is_on = meter.add(acked - before) && acked < limit;
    }
}

fn message(stream: usize, reply: &str, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_message(&mut bytes, stream, &format_args!("{reply}"), value);
    bytes
}

fn put_message(bytes: &mut Vec<u8>, stream: usize, reply: &std::fmt::Arguments<'_>, value: &[u8]) {
    write!(bytes, "PUB s.{stream} {reply} {}\r\n", value.len()).expect("writing to a Vec cannot fail");
    bytes.extend(value);
    bytes.extend(b"\r\n");
}

/// Repeatedly reads a stream of `end` messages from its start until the time is up.
pub(crate) fn consume(address: SocketAddr, stream: usize, end: u64, meter: &mut Meter) -> Result<()> {
    let mut pass = 0;
    loop {
        // Each pass has its own connection and subject, so that no message of an earlier consumer can arrive.
        pass += 1;
        let mut link = Link::new(address)?;
        let (inbox, deliver) = (format!("_INBOX.{stream}"), format!("_DELIVER.{stream}.{pass}"));
        link.subscribe(&inbox)?;
        let config = format!(
            "{{\"stream_name\":\"S{stream}\",\"config\":{{\"deliver_subject\":\"{deliver}\",\"deliver_policy\":\"all\",\
             \"ack_policy\":\"none\",\"replay_policy\":\"instant\",\"max_deliver\":1,\"flow_control\":true,\
             \"idle_heartbeat\":5000000000,\"mem_storage\":true,\"num_replicas\":1}}}}"
        );
        link.ask(&inbox, &format!("$JS.API.CONSUMER.CREATE.S{stream}"), &config)?;
        link.subscribe(&deliver)?;
        let (mut seen, mut noted) = (0, 0);
        while seen < end {
            let head = link.receive()?;
            if !head.has_headers {
                seen += 1;
            } else if let Some(reply) = head.reply {
                // Reply to the server's flow-control request.
                link.send(format!("PUB {reply} 0\r\n\r\n").as_bytes())?;
            } else {
                // Idle heartbeats would keep the read timeout from ever passing.
                return Err(format!("JetStream has stalled after {seen} of {end} messages").into());
            }
            if seen - noted == 100 || seen == end {
                if !meter.add(seen - noted) {
                    return Ok(());
                }
                noted = seen;
            }
        }
    }
}

/// Publishes one message at a time, waiting for each ack, and returns the latencies.
pub(crate) fn produce_singly(address: SocketAddr, value: usize, window: Window) -> Result<Stopwatch> {
    let mut link = Link::new(address)?;
    link.subscribe("_INBOX.0")?;
    let message = message(0, "_INBOX.0", &pattern(value));
    let mut times = Stopwatch::new(window);
    loop {
        let since = Instant::now();
        link.send(&message)?;
        link.receive()?;
        link.check()?;
        if !times.note(since) {
            return Ok(times);
        }
    }
}
