//! The traits that a log must implement to be measured, and the generator of its test records.
//!
//! The workloads in `cell.rs` are generic over these traits. All peers therefore share the same loops, and the path of
//! a record has no virtual call.

use std::error::Error;
use std::fmt;
use std::ops::ControlFlow;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// The durability of a record when the append call returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// The record is in the log, but has not necessarily been fsynced.
    Appended,
    /// The record survives a power loss.
    Synced,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Appended => "appended",
            Level::Synced => "synced",
        })
    }
}

impl FromStr for Level {
    type Err = Box<dyn Error + Send + Sync>;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "appended" => Ok(Level::Appended),
            "synced" => Ok(Level::Synced),
            _ => Err(format!("level `{text}` is neither appended nor synced").into()),
        }
    }
}

/// The append call that a workload will use. Some peers must be opened differently for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Calls {
    Single,
    Batch,
}

/// One log implementation.
pub(crate) trait Peer: Sync {
    type Log: Log;

    fn card(&self) -> Card;

    /// Opens or creates the log in `dir`.
    ///
    /// A peer that fsyncs every append ignores `level` and opens at [`Level::Synced`].
    fn open(&self, dir: &Path, level: Level, calls: Calls) -> Result<Self::Log>;
}

/// An open log; shared by the threads of a workload.
pub(crate) trait Log: Sync {
    type Producer<'a>: Producer
    where
        Self: 'a;

    /// Creates a producer. Each producing thread calls this once.
    fn producer(&self) -> Result<Self::Producer<'_>>;

    /// Blocks until all appended records have left the peer's in-process queues.
    fn settle(&self) -> Result<()> {
        Ok(())
    }

    /// Reads every record in order into `tally`, with the integrity check that the peer's reader normally makes.
    fn read_all(&self, tally: &mut Tally) -> Result<()>;

    /// Passes every record to `watch` as it appears, from the start of the log, until `watch` returns `Break`.
    ///
    /// Called only if `Card::follows` is true.
    fn follow(&self, _watch: &mut Watch) -> Result<()> {
        Err("this peer cannot read a log while it grows".into())
    }
}

/// One thread's append handle. Both send methods return once the records have reached the log's `Level`.
pub(crate) trait Producer {
    fn send(&mut self, record: &[u8]) -> Result<()>;

    /// Appends all records of `batch`. A peer without a batch call loops, and declares that in `Card::batch_loops`.
    fn send_batch(&mut self, batch: Batch<'_>) -> Result<()>;

    /// Flushes buffered records, and returns once every append of this producer has succeeded.
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

/// A log peer's name, capabilities and caveats, as shown in the tables.
pub(crate) struct Card {
    /// The name in the tables and on the command line.
    pub(crate) name: &'static str,
    /// The package name in `Cargo.lock`, used to look up the version.
    pub(crate) package: &'static str,
    /// Description of the checksum that the peer writes and verifies.
    pub(crate) check: &'static str,
    /// Location of a record when an unsynced append returns, or `None` if the peer fsyncs every append.
    pub(crate) appended: Option<&'static str>,
    pub(crate) synced: Synced,
    /// The levels at which a batch is a loop over single appends.
    pub(crate) batch_loops: &'static [Level],
    /// Whether a consumer can follow the log while it grows.
    pub(crate) follows: bool,
    /// Whether the append call returns before the record is in the log. Such a variant is an extra row for its peer,
    /// and appears only in the tables of single unsynced appends.
    pub(crate) returns_early: bool,
    /// Caveats found in the peer's source code, printed below the tables.
    pub(crate) notes: &'static [&'static str],
}

/// Whether the peer has an append that is durable when it returns.
pub(crate) enum Synced {
    /// The peer has a durable append, which uses this system call.
    By(&'static str),
    /// The peer has no durable append, for this reason.
    Never(&'static str),
}

/// Records of equal length, stored contiguously.
#[derive(Clone, Copy)]
pub(crate) struct Batch<'a> {
    bytes: &'a [u8],
    record_bytes: usize,
}

impl<'a> Batch<'a> {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len() / self.record_bytes
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &'a [u8]> {
        self.bytes.chunks_exact(self.record_bytes)
    }
}

/// A record generator with negligible cost. The bodies are generated once, and each record only needs its sequence
/// number written.
pub(crate) struct Source {
    pool: Vec<u8>,
    record_bytes: usize,
    producer: u64,
    /// The number of the next record.
    next: u64,
}

impl Source {
    /// Number of record bodies in the pool; a multiple of every batch size. Even with 100 B records the pool exceeds
    /// LZ4's 64 KiB window, so no peer gains from compression.
    const SLOTS: u64 = 1000;
    /// Minimum record size. A record has an 8-byte little-endian number, an 8-byte scheduled time (used only in
    /// workload E) and a body.
    pub(crate) const RECORD_BYTES_MIN: usize = 16;
    /// Bit position of the producer ID in a record number, which keeps the numbers of different producers distinct.
    const PRODUCER_SHIFT: u32 = 48;

    pub(crate) fn new(producer: u64, record_bytes: usize) -> Self {
        assert!(record_bytes >= Self::RECORD_BYTES_MIN, "record of {record_bytes} B is too short for its number");
        let mut pool = vec![0; record_bytes * Self::SLOTS as usize];
        let mut state = 0x9E37_79B9_7F4A_7C15_u64;
        for byte in &mut pool {
            // xorshift64: the bodies need to be incompressible, not random.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *byte = state as u8;
        }
        Source { pool, record_bytes, producer, next: 0 }
    }

    /// Returns the number of records generated so far.
    pub(crate) fn taken(&self) -> u64 {
        self.next
    }

    pub(crate) fn record(&mut self) -> &[u8] {
        self.batch(1).bytes
    }

    /// Returns the next record, stamped with its scheduled send time.
    pub(crate) fn record_due(&mut self, due_ns: u64) -> &[u8] {
        let at = self.number();
        self.pool[at + 8..at + 16].copy_from_slice(&due_ns.to_le_bytes());
        &self.pool[at..at + self.record_bytes]
    }

    pub(crate) fn batch(&mut self, records: usize) -> Batch<'_> {
        assert!(Self::SLOTS.is_multiple_of(records as u64), "batch of {records} does not divide {}", Self::SLOTS);
        let from = self.number();
        for _ in 1..records {
            self.number();
        }
        Batch { bytes: &self.pool[from..from + records * self.record_bytes], record_bytes: self.record_bytes }
    }

    /// Returns the tally of the first `records` records that the given producer generates.
    pub(crate) fn expected(producer: u64, record_bytes: usize, records: u64) -> Tally {
        let mut source = Source::new(producer, record_bytes);
        let mut tally = Tally::default();
        for _ in 0..records {
            tally.add(source.record());
        }
        tally
    }

    /// Stamps the next record's number into its slot and returns where the slot begins.
    fn number(&mut self) -> usize {
        let at = (self.next % Self::SLOTS) as usize * self.record_bytes;
        let number = self.producer << Self::PRODUCER_SHIFT | self.next;
        self.pool[at..at + 8].copy_from_slice(&number.to_le_bytes());
        self.next += 1;
        at
    }
}

/// An order-independent checksum of a set of records.
///
/// Computing it touches every byte, as a real consumer would. A zero-copy reader therefore gets no credit for data that
/// it never accessed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
    words: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, record: &[u8]) {
        let (words, rest) = record.as_chunks::<8>();
        for word in words {
            self.words = self.words.wrapping_add(u64::from_le_bytes(*word));
        }
        for byte in rest {
            self.words = self.words.wrapping_add(u64::from(*byte));
        }
        self.records += 1;
        self.bytes += record.len() as u64;
    }

    pub(crate) fn merge(&mut self, other: Tally) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.words = self.words.wrapping_add(other.words);
    }
}

/// The latency recorder of a following consumer. It also checks the order and decides when the consumer stops.
pub(crate) struct Watch {
    base: Instant,
    deadline: Instant,
    expected: u64,
    latencies_ns: Vec<u64>,
    /// Description of the first unexpected record, if there was one.
    disorder: Option<String>,
}

impl Watch {
    /// Creates a recorder that measures times from `base` and expects `expected` records within `patience`.
    pub(crate) fn new(base: Instant, expected: u64, patience: Duration) -> Self {
        let latencies_ns = Vec::with_capacity(expected as usize);
        Watch { base, deadline: base + patience, expected, latencies_ns, disorder: None }
    }

    /// Records the latency of one record. Returns `Break` after the last record or an unexpected one.
    pub(crate) fn saw(&mut self, record: &[u8]) -> ControlFlow<()> {
        let now_ns = self.base.elapsed().as_nanos() as u64;
        let (number, due_ns) = match record.as_chunks::<8>().0 {
            [number, due, ..] => (u64::from_le_bytes(*number), u64::from_le_bytes(*due)),
            _ => {
                self.disorder = Some(format!("saw a record of {} B", record.len()));
                return ControlFlow::Break(());
            }
        };
        let seen = self.latencies_ns.len() as u64;
        if number != seen {
            self.disorder = Some(format!("received record {number}, expected record {seen}"));
            return ControlFlow::Break(());
        }
        self.latencies_ns.push(now_ns.saturating_sub(due_ns));
        if seen + 1 == self.expected { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Yields the thread when no record is available. Returns `Break` once the deadline has passed.
    pub(crate) fn idle(&mut self) -> ControlFlow<()> {
        std::thread::yield_now();
        if Instant::now() > self.deadline { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Returns the sorted latencies, or an error if a record was missing or out of order.
    pub(crate) fn finish(mut self) -> Result<Vec<u64>> {
        if let Some(disorder) = self.disorder {
            return Err(disorder.into());
        }
        if (self.latencies_ns.len() as u64) < self.expected {
            return Err(format!("saw {} of {} records", self.latencies_ns.len(), self.expected).into());
        }
        self.latencies_ns.sort_unstable();
        Ok(self.latencies_ns)
    }
}
