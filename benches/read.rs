//! Sequential read throughput of a 1 GiB log, including all checksum verification.
//!
//! ```text
//! cargo bench --bench read
//! ```
//! # Method
//! - The log holds 1 GiB of values in one partition with default settings. It has just been written, so it is in the
//!   page cache if memory allows, and the benchmark measures the reader rather than the disk.
//! - In each sample a new consumer reads from `Start::Earliest` until a poll returns nothing. The reader verifies each
//!   batch's CRC-32C and each frame's CRC. The benchmark sums all value bytes, as a real consumer would touch them, and
//!   checks the count and the sum. There are 5 samples after one warm-up.
//! - The cost per record depends on the batch size. The rows cover 100 records per batch and the worst case of one
//!   record per batch, which `send` produces.
//!
//! Items are records, and bytes are value bytes.

use std::fmt;
use std::time::Duration;

use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use headwater::{Start, Topic};

use crate::fill::Fill;
use crate::log::{ScratchLog, scratch_dir, value};

#[path = "common/fill.rs"]
mod fill;
#[path = "common/log.rs"]
mod log;

fn main() {
    divan::main();
}

const GIB: usize = 1 << 30;

const FILLS: [Fill; 3] = [
    Fill { record_bytes: 1024, batch: 100, bytes: GIB },
    Fill { record_bytes: 100, batch: 100, bytes: GIB },
    Fill { record_bytes: 100, batch: 1, bytes: GIB },
];

/// Record limit per poll: roughly the number of 100 B records that fit in a poll's default limit of 1 MiB.
const POLL_RECORDS: usize = 10_000;

#[divan::bench(args = FILLS, sample_count = 5, sample_size = 1)]
fn read_back(bencher: Bencher, fill: Fill) {
    let log = ScratchLog::open(scratch_dir());
    fill.append(&log.topic);
    let mut one = Seen::default();
    one.add(&value(fill.record_bytes));
    let records = fill.records() as u64;
    let expected = Seen { records, sum: one.sum.wrapping_mul(records) };
    assert_eq!(read_all(&log.topic), expected);
    bencher
        .counter(ItemsCount::new(records))
        .counter(BytesCount::new(fill.records() * fill.record_bytes))
        .bench_local(|| assert_eq!(read_all(&log.topic), expected));
}

fn read_all(topic: &Topic) -> Seen {
    let consumer = topic.consumer(Start::Earliest).max_poll_records(POLL_RECORDS).build();
    let mut consumer = consumer.expect("cannot create a consumer");
    let mut seen = Seen::default();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("cannot read the log") {
        batch.iter().for_each(|record| seen.add(record.value()));
    }
    seen
}

/// The count and checksum of the records that were read.
#[derive(Default, PartialEq, Eq, Debug)]
struct Seen {
    records: u64,
    sum: u64,
}

impl Seen {
    /// Counts a record, and adds its 8-byte words and its remaining bytes to the sum.
    fn add(&mut self, value: &[u8]) {
        let (words, rest) = value.as_chunks::<8>();
        let words = words.iter().map(|word| u64::from_le_bytes(*word));
        let rest = rest.iter().map(|byte| u64::from(*byte));
        self.sum = words.chain(rest).fold(self.sum, u64::wrapping_add);
        self.records += 1;
    }
}

impl fmt::Display for Fill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.batch {
            1 => write!(f, "{} B, one by one", self.record_bytes),
            batch => write!(f, "{} B, batches of {batch}", self.record_bytes),
        }
    }
}
