//! Single sends to the page cache. One thread sends 3,000,000 records with `Acks::Appended` to a new topic. khata-rs
//! writes the same values to a new queue, with its CRC-16 switched on. It has no keys, so it gets none in the row with keys of
//! 8 bytes.

use std::hint::black_box;
use std::time::Instant;

use headwater::{Acks, Record};

use crate::log::{open, producer, scratch_dir, value};
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

pub(crate) fn compare(options: &Options, key: Option<&[u8]>) -> Rounds {
    let (value, records) = (value(VALUE_BYTES), scaled(options, 3e6));
    options.interleave(|| headwater(key, &value, records), || khata(&value, records))
}

fn headwater(key: Option<&[u8]>, value: &[u8], records: u64) -> f64 {
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    let mut producer = producer(&topic, Acks::Appended);
    let mut send = |record: Record<'_>| _ = producer.produce(record).expect("send failed");
    let rate = match key {
        None => repeat(records, || send(Record::new(black_box(value)))),
        Some(key) => repeat(records, || send(Record::new(black_box(value)).key(black_box(key)))),
    };
    assert_eq!(topic.metrics()[0].log_end, records + 1);
    close(broker, dir);
    rate
}

fn khata(value: &[u8], records: u64) -> f64 {
    let dir = scratch_dir();
    let queue = khata_rs::Queue::new(dir.path()).block_size(8 << 30).checksums(true).build();
    let queue = queue.expect("cannot open the queue");
    let mut writer = queue.writer().expect("cannot create a writer");
    let rate = repeat(records, || _ = writer.write(black_box(value)).expect("write failed"));
    drop(writer);
    drop(queue);
    remove(dir);
    rate
}

/// Calls `send` once to create the files, and returns the millions of calls per second of `count` more.
fn repeat(count: u64, mut send: impl FnMut()) -> f64 {
    send();
    let start = Instant::now();
    (0..count).for_each(|_| send());
    per_second(count, start.elapsed()) / 1e6
}
