//! Single sends to the page cache. One thread sends 3,000,000 records with `Acks::Appended` to a new topic. khata-rs
//! writes the same values to a new queue, with its CRC-16 switched on.

use std::hint::black_box;
use std::time::Instant;

use headwater::{Acks, Record};

use crate::log::{open, producer, scratch_dir, value};
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

pub(crate) fn compare(options: &Options) -> Rounds {
    let (value, records) = (value(VALUE_BYTES), scaled(options, 3e6));
    options.interleave(|| headwater(&value, records), || khata(&value, records))
}

fn headwater(value: &[u8], records: u64) -> f64 {
    let dir = scratch_dir();
    let (broker, topic) = open(dir.path());
    let mut producer = producer(&topic, Acks::Appended);
    let rate = repeat(records, || _ = producer.produce(Record::new(black_box(value))).expect("send failed"));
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
