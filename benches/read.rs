//! Replay of a backlog through a `Consumer`, compared with reading a plain mapped file.
//!
//! ```text
//! cargo bench --bench read [-- ROW... --rounds N --mib N --poll-records N]
//! ```
//! # Method
//! - The rows `batches`, `singles` and `large` are backlogs of 100 B values in batches of 100, of 100 B values from single
//!   sends, and of 1 KiB values in batches of 100. Each has 512 MiB of values in one partition with default settings. It
//!   has just been written and fsynced, so it is in the page cache, and the benchmark measures the reader, not the disk.
//! - The plain file has the same values in the same batches. A batch has a length and a CRC-32C, and a value has a length.
//!   There are no offsets, timestamps, keys or headers. The file is written in pieces of 1 MiB, so the page cache can
//!   hold it in large folios, which are the cheapest to map.
//! - In each round a new consumer reads from `Start::Earliest`, and the plain file is mapped anew. Both sides verify every
//!   checksum and sum all value bytes, as a real consumer would touch them. The benchmark checks the count and the sum.
#![allow(clippy::print_stdout)]

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use headwater::{Acks, Record, Start, Topic};

use crate::fill::Fill;
use crate::log::{ScratchLog, producer, scratch_dir, value};
use crate::rounds::{Options, per_second, print_figure, remove};

#[path = "common/fill.rs"]
mod fill;
#[path = "common/log.rs"]
mod log;
#[path = "common/rounds.rs"]
mod rounds;

/// Each row's name, value size and records per batch.
const ROWS: [(&str, usize, usize); 3] = [("batches", 100, 100), ("singles", 100, 1), ("large", 1024, 100)];

fn main() {
    let options = Options::parse(&ROWS.map(|row| row.0), &["--mib", "--poll-records"]);
    let bytes = (options.number("--mib", 512.0, 1.0) as usize) << 20;
    for (name, record_bytes, batch) in ROWS.into_iter().filter(|row| options.wants(row.0)) {
        println!("{name}: replay of {record_bytes} B records, {batch} per batch");
        compare(&options, Fill { record_bytes, batch, bytes });
    }
}

fn compare(options: &Options, fill: Fill) {
    // The default is about as many 100 B records as fit in a poll's default limit of 1 MiB.
    let poll_records = options.number("--poll-records", 10_000.0, 500.0) as usize;
    let (log, plain_dir) = (ScratchLog::open(scratch_dir()), scratch_dir());
    let plain = plain_dir.path().join("plain");
    fill.append(&log.topic);
    // A last, synced record keeps the write-back of the others out of the rounds.
    producer(&log.topic, Acks::Synced).send(Record::new("")).expect("send failed");
    write_plain(&plain, fill);

    let mut one = Seen::default();
    one.add(&value(fill.record_bytes));
    let records = fill.records() as u64;
    let rate = |read: &dyn Fn() -> Seen, extra: u64| {
        let start = Instant::now();
        assert_eq!(read(), Seen { records: records + extra, sum: one.sum.wrapping_mul(records) });
        per_second(records, start.elapsed())
    };
    let rates =
        options.interleave(|| rate(&|| replay(&log.topic, poll_records), 1), || rate(&|| read_plain(&plain), 0));
    print_figure("Headwater, M records/s", 1, rates.iter().map(|rates| rates.0 / 1e6));
    print_figure("plain mapped file, M records/s", 1, rates.iter().map(|rates| rates.1 / 1e6));
    print_figure("replay ÷ plain mapped file", 2, rates.iter().map(|rates| rates.0 / rates.1));
    drop(log);
    remove(plain_dir);
}

fn replay(topic: &Topic, poll_records: usize) -> Seen {
    let consumer = topic.consumer(Start::Earliest).max_poll_records(poll_records).build();
    let mut consumer = consumer.expect("cannot create a consumer");
    let mut seen = Seen::default();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("cannot read the log") {
        for record in &batch {
            seen.add(record.value());
        }
    }
    seen
}

fn write_plain(path: &Path, fill: Fill) {
    let with_length = |bytes: &[u8]| [&(bytes.len() as u32).to_le_bytes(), bytes].concat();
    let values = with_length(&value(fill.record_bytes)).repeat(fill.batch);
    let batch = [&crc_fast::crc32_iscsi(&values).to_le_bytes()[..], &with_length(&values)].concat();
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path).expect("cannot create the plain file"));
    let written = (0..fill.records() / fill.batch).try_for_each(|_| file.write_all(&batch));
    written.and_then(|()| file.flush()).and_then(|()| file.get_ref().sync_all()).expect("cannot write the plain file");
}

#[allow(unsafe_code, reason = "mapped memory has no safe API")]
fn read_plain(path: &Path) -> Seen {
    let file = File::open(path).expect("cannot open the plain file");
    // SAFETY: the file is in this process's scratch directory, and nothing changes it while it is mapped.
    let map = unsafe { memmap2::Mmap::map(&file) }.expect("cannot map the plain file");
    let (mut rest, mut seen) = (&map[..], Seen::default());
    while let Some((crc, batch)) = rest.split_first_chunk() {
        let mut values;
        (values, rest) = split_by_length(batch).expect("a batch is truncated");
        assert_eq!(crc_fast::crc32_iscsi(values), u32::from_le_bytes(*crc));
        while let Some((value, others)) = split_by_length(values) {
            seen.add(value);
            values = others;
        }
    }
    seen
}

/// Reads a length, and returns that many bytes and the rest.
fn split_by_length(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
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
