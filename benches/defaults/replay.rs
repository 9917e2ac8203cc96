//! Replay of a backlog through a `Consumer`, compared with reading a plain mapped file.
//!
//! - The backlog has 512 MiB of values in one partition, from single sends or in batches of 100. It has just been written
//!   and fsynced, so it is in the page cache, and the benchmark measures the reader, not the disk.
//! - The plain file has the same values in the same batches. A batch has a length and a CRC-32C, and a value has a length.
//!   There are no offsets, timestamps, keys or headers. The file is written in pieces of 1 MiB, so the page cache can
//!   hold it in large folios, which are the cheapest to map.
//! - In each round a new consumer reads from `Start::Earliest`, and the plain file is mapped anew. Both sides verify every
//!   checksum and sum all value bytes, as a real consumer would touch them. The benchmark checks the count and the sum.
//!   Headwater uses a second thread for mapping and checksums, and the baseline does not.
//! - In the row `loop`, the backlog has batches, and the consumer is in a new group and commits after each poll.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Start};

use crate::fill::Fill;
use crate::log::{open, producer, scratch_dir, value};
use crate::rounds::{Options, per_second};
use crate::{Rounds, VALUE_BYTES, close, scaled};

pub(crate) fn with_commits(options: &Options) -> Rounds {
    compare(options, 100, true)
}

pub(crate) fn singles(options: &Options) -> Rounds {
    compare(options, 1, false)
}

pub(crate) fn batches(options: &Options) -> Rounds {
    compare(options, 100, false)
}

fn compare(options: &Options, batch: usize, commits: bool) -> Rounds {
    let fill = Fill { record_bytes: VALUE_BYTES, batch, bytes: scaled(options, f64::from(512 << 20)) as usize };
    let dir = scratch_dir();
    let ((broker, topic), plain) = (open(&dir.path().join("data")), dir.path().join("plain"));
    fill.append(&topic);
    // A last, synced record keeps the write-back of the others out of the rounds.
    producer(&topic, Acks::Synced).produce(Record::new("")).expect("send failed");
    write_plain(&plain, fill);

    let mut one = Seen::default();
    one.add(&value(fill.record_bytes));
    let records = fill.records() as u64;
    let rate = |read: &dyn Fn() -> Seen, extra: u64| {
        let start = Instant::now();
        assert_eq!(read(), Seen { records: records + extra, sum: one.sum.wrapping_mul(records) });
        per_second(records, start.elapsed()) / 1e6
    };
    let mut groups = (0..).map(|number| commits.then(|| format!("group-{number}")));
    let ours = || {
        let group = groups.next().flatten();
        rate(&|| replay(&broker, group.as_deref()), 1)
    };
    let rates = options.interleave(ours, || rate(&|| read_plain(&plain), 0));
    close(broker, dir);
    rates
}

fn replay(broker: &Broker, group: Option<&str>) -> Seen {
    let builder = group.map_or_else(|| broker.reader(Start::Earliest), |group| broker.consumer(group, Start::Earliest));
    let mut consumer = builder.topics(["log"]).build().expect("cannot create a consumer");
    let mut seen = Seen::default();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("cannot read the log") {
        batch.iter().for_each(|record| seen.add(record.value()));
        if group.is_some() {
            batch.commit().expect("commit failed");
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
