//! The ways to receive records: a consumer, a follower, a parked thread, a Unix domain socket and a minimal Kafka client.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use headwater::{Consumer, Follower, FollowerConsumer, Start, Topic, WaitStrategy};

/// The name of the topic that `log::open` creates.
pub(crate) const TOPIC: &str = "log";
pub(crate) const RECORD_BYTES: usize = 100;
/// The benchmark fails if no record arrives within this time.
const TIMEOUT: Duration = Duration::from_secs(60);
/// About as many records as fit in a poll's default limit of 1 MiB.
const POLL_RECORDS: usize = 10_000;

/// A sequence of records that starts at offset 0.
pub(crate) trait Source {
    /// Waits for records, and calls `see` with the offset and the value of each.
    fn receive(&mut self, see: impl FnMut(u64, &[u8]));
}

/// A consumer in the writer's process.
pub(crate) struct InProcess {
    consumer: Consumer,
    spins: bool,
}

impl InProcess {
    pub(crate) fn new(topic: &Topic, spins: bool) -> Self {
        let consumer = topic.consumer(Start::Earliest).max_poll_records(POLL_RECORDS).build();
        Self { consumer: consumer.expect("cannot create a consumer"), spins }
    }
}

impl Source for InProcess {
    fn receive(&mut self, mut see: impl FnMut(u64, &[u8])) {
        // A consumer has no wait strategy. It spins by polling without a timeout.
        let timeout = if self.spins { Duration::ZERO } else { TIMEOUT };
        let start = Instant::now();
        loop {
            if let Some(batch) = self.consumer.poll(timeout).expect("cannot read the log") {
                for record in &batch {
                    see(record.offset(), record.value());
                }
                return;
            }
            assert!(start.elapsed() < TIMEOUT, "no record before the timeout");
        }
    }
}

pub(crate) fn follow(dir: &str, topic: &str, strategy: WaitStrategy) -> FollowerConsumer {
    let follower = Follower::open(dir).expect("cannot open the follower");
    let builder = follower.consumer(Start::Earliest).topics([topic]);
    builder.max_poll_records(POLL_RECORDS).wait_strategy(strategy).build().expect("cannot create a consumer")
}

impl Source for FollowerConsumer {
    fn receive(&mut self, mut see: impl FnMut(u64, &[u8])) {
        let batch = self.poll(TIMEOUT).expect("cannot read the log").expect("no record before the timeout");
        for record in &batch {
            see(record.offset(), record.value());
        }
    }
}

/// A thread that parks until a counter increases. Each step of the counter stands for one record with the same value.
pub(crate) struct Parked<'a> {
    sent: &'a AtomicU64,
    value: &'a [u8],
    next: u64,
}

impl<'a> Parked<'a> {
    pub(crate) fn new(sent: &'a AtomicU64, value: &'a [u8]) -> Self {
        Self { sent, value, next: 0 }
    }
}

impl Source for Parked<'_> {
    fn receive(&mut self, mut see: impl FnMut(u64, &[u8])) {
        // Acquire: pairs with the Release of the sender.
        while self.sent.load(Ordering::Acquire) == self.next {
            std::thread::park();
        }
        see(self.next, self.value);
        self.next += 1;
    }
}

/// A Unix domain socket that carries bare values, without framing or checksums.
pub(crate) struct Socket {
    stream: BufReader<UnixStream>,
    next: u64,
}

impl Socket {
    /// Takes the socket that the parent process passed as the standard input.
    pub(crate) fn from_stdin() -> Self {
        let socket = std::io::stdin().as_fd().try_clone_to_owned().expect("cannot duplicate the standard input");
        Self { stream: BufReader::new(socket.into()), next: 0 }
    }
}

impl Source for Socket {
    fn receive(&mut self, mut see: impl FnMut(u64, &[u8])) {
        let mut value = [0; RECORD_BYTES];
        self.stream.read_exact(&mut value).expect("cannot read the socket");
        see(self.next, &value);
        self.next += 1;
    }
}

/// A Kafka client with one long-polling Fetch v4 in flight. It makes one `write` and, as a rule, one `read` per fetch, and
/// it verifies the CRC of each batch, as a follower does. Each batch must hold one record without headers.
pub(crate) struct Kafka {
    stream: BufReader<TcpStream>,
    request: Vec<u8>,
    response: Vec<u8>,
    next: u64,
}

impl Kafka {
    /// The position of the partition's error code in a response. It follows the correlation ID, the throttle time, the
    /// topic count, the topic, the partition count and the partition.
    const ERROR_AT: usize = 4 + 4 + 4 + 2 + TOPIC.len() + 4 + 4;
    /// The position of the batches. They follow the error code, the high watermark, the last stable offset, an empty list
    /// of aborted transactions, and their own size.
    const BATCHES_AT: usize = Self::ERROR_AT + 2 + 8 + 8 + 4 + 4;

    pub(crate) fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).expect("cannot connect");
        stream.set_nodelay(true).expect("cannot set TCP_NODELAY");
        let fields: [&[u8]; 15] = [
            &[0, 1, 0, 4],                               // Fetch v4
            &0_i32.to_be_bytes(),                        // correlation ID
            &0_i16.to_be_bytes(),                        // empty client ID
            &(-1_i32).to_be_bytes(),                     // replica ID
            &(TIMEOUT.as_millis() as i32).to_be_bytes(), // maximum wait
            &1_i32.to_be_bytes(),                        // minimum bytes
            &i32::MAX.to_be_bytes(),                     // maximum bytes
            &[0],                                        // read uncommitted
            &1_i32.to_be_bytes(),                        // topic count
            &(TOPIC.len() as i16).to_be_bytes(),
            TOPIC.as_bytes(),
            &1_i32.to_be_bytes(),         // partition count
            &0_i32.to_be_bytes(),         // partition
            &0_u64.to_be_bytes(),         // fetch offset
            &(1_i32 << 20).to_be_bytes(), // maximum bytes of the partition
        ];
        let body = fields.concat();
        let request = [&(body.len() as u32).to_be_bytes(), &body[..]].concat();
        Self { stream: BufReader::new(stream), request, response: Vec::new(), next: 0 }
    }
}

impl Source for Kafka {
    fn receive(&mut self, mut see: impl FnMut(u64, &[u8])) {
        let offset_at = self.request.len() - 12;
        self.request[offset_at..][..8].copy_from_slice(&self.next.to_be_bytes());
        self.stream.get_mut().write_all(&self.request).expect("cannot write the request");
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).expect("cannot read the response length");
        self.response.resize(u32::from_be_bytes(length) as usize, 0);
        self.stream.read_exact(&mut self.response).expect("cannot read the response");

        assert_eq!(field(&self.response, Self::ERROR_AT), [0, 0], "the fetch failed");
        let mut batches = &self.response[Self::BATCHES_AT..];
        assert!(!batches.is_empty(), "no record before the timeout");
        while !batches.is_empty() {
            let batch;
            (batch, batches) = batches.split_at(12 + u32::from_be_bytes(field(batches, 8)) as usize);
            assert_eq!(crc_fast::crc32_iscsi(&batch[21..]), u32::from_be_bytes(field(batch, 17)), "wrong CRC");
            assert_eq!(u32::from_be_bytes(field(batch, 57)), 1, "a batch has several records");
            let offset = u64::from_be_bytes(field(batch, 0));
            // Only the header count follows the value.
            see(offset, &batch[batch.len() - 1 - RECORD_BYTES..][..RECORD_BYTES]);
            self.next = offset + 1;
        }
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the response is truncated")
}
