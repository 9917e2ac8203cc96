//! Work that waits for the disk. Each side runs for a second, after two seconds to warm up, in which the files of a new
//! broker reach their size.
//!
//! - The disk's fastest synced write is the better of `pwrite` with `fdatasync`, and `O_DIRECT | O_DSYNC`. Both write
//!   4 KiB at a time to blocks that are already written.
//! - `sync1` and `sync16`: each thread calls `produce` on one partition.
//! - `spread`: 16 such threads, whose records have no key and go to 64 partitions in turn.
//! - `jobs`: four threads send jobs one by one, and four take and ack them. The figure is the acked jobs.
//! - `keyed`: one thread calls `send_batch` with 1,000 records, each with a key of 8 B, on 64 partitions. The baseline writes
//!   108 KiB at a time, which is their size rounded up to a page.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::thread;
use std::time::{Duration, Instant};

use headwater::{Acks, Broker, Record, Retention, Topic};
use rustix::fs::OFlags;

use crate::log::{producer, scratch_dir, value};
use crate::rounds::{Options, per_second, remove};
use crate::{Rounds, VALUE_BYTES, close, scaled};

const PAGE_BYTES: usize = 4096;

/// A function that does some work, and returns how many records count.
type Step<'a> = Box<dyn FnMut() -> u64 + Send + 'a>;

pub(crate) fn sends(options: &Options, threads: usize) -> Rounds {
    options.interleave(|| send(options, threads, 1), || disk(options))
}

pub(crate) fn spread(options: &Options) -> Rounds {
    options.interleave(|| send(options, 16, 64), || disk(options))
}

fn send(options: &Options, threads: usize, partitions: u32) -> f64 {
    let value = value(VALUE_BYTES);
    with_topic(partitions, |_, topic| run(options, (0..threads).map(|_| sender(topic, &value, 1)).collect()))
}

pub(crate) fn jobs(options: &Options) -> Rounds {
    let value = value(VALUE_BYTES);
    let work = |broker: &Broker, _: &Topic| {
        let topic = broker.topic("jobs").retention(Retention::UNTIL_CONSUMED).create().expect("cannot create a topic");
        let queue = broker.queue("workers").topic("jobs").dead_letter("jobs.dead").build();
        let queue = queue.expect("cannot open the queue");
        let take = || queue.take(Duration::from_millis(5)).expect("take failed");
        let worker =
            || Box::new(move || take().map(|job| job.ack().expect("ack failed")).map_or(0, |()| 1_u64)) as Step<'_>;
        run(options, (0..4).flat_map(|_| [sender(&topic, &value, 0), worker()]).collect())
    };
    options.interleave(|| with_topic(1, work), || disk(options))
}

pub(crate) fn keyed(options: &Options) -> Rounds {
    let (keys, value) = (Vec::from_iter((0..1000).map(u64::to_be_bytes)), value(VALUE_BYTES));
    let records = &Vec::from_iter(keys.iter().map(|key| Record::new(&value).key(key)));
    let work = |_: &Broker, topic: &Topic| {
        let mut producer = producer(topic, Acks::Synced);
        run(options, vec![Box::new(move || producer.send_batch(records).expect("send failed").len() as u64)])
    };
    options.interleave(|| with_topic(64, work), || 1000.0 * synced_writes::<{ 27 * PAGE_BYTES }>(options))
}

/// Returns a step that sends one record, which counts as `weight`.
fn sender<'a>(topic: &Topic, value: &'a [u8], weight: u64) -> Step<'a> {
    let mut producer = topic.producer().expect("cannot create a producer");
    Box::new(move || producer.produce(Record::new(value)).map(|_| weight).expect("send failed"))
}

pub(crate) fn with_topic(partitions: u32, work: impl Fn(&Broker, &Topic) -> f64) -> f64 {
    let dir = scratch_dir();
    let broker = Broker::open(dir.path()).expect("cannot open the broker");
    let topic = broker.topic("log").partitions(partitions).create().expect("cannot create the topic");
    let rate = work(&broker, &topic);
    assert!(topic.metrics().iter().all(|it| it.durable_end == it.log_end), "an acknowledged record is not durable");
    close(broker, dir);
    rate
}

pub(crate) fn disk(options: &Options) -> f64 {
    synced_writes::<PAGE_BYTES>(options)
}

/// Returns the thousands of synced writes of `BYTES` per second.
fn synced_writes<const BYTES: usize>(options: &Options) -> f64 {
    const FILE_BYTES: u64 = 16 << 20;
    #[repr(align(4096))]
    struct Pages<const BYTES: usize>([u8; BYTES]);
    let dir = scratch_dir();
    let pages = &Pages([7; BYTES]);
    let path = dir.path().join("plain");
    let file = File::create(&path).expect("cannot create the file");
    // One page at a time. A large write would create large folios, which make each small fsync slower.
    (0..FILE_BYTES)
        .step_by(PAGE_BYTES)
        .try_for_each(|at| file.write_all_at(&[7; PAGE_BYTES], at))
        .expect("write failed");
    file.sync_all().expect("fsync failed");
    let rate = |flags: OFlags| {
        let file = OpenOptions::new().write(true).custom_flags(flags.bits().cast_signed()).open(&path).ok()?;
        let mut positions = (0..=FILE_BYTES - BYTES as u64).step_by(BYTES).cycle();
        let write = move || {
            file.write_all_at(&pages.0, positions.next().expect("the cycle is endless")).expect("write failed");
            if flags.is_empty() {
                file.sync_data().expect("fsync failed");
            }
            1
        };
        Some(run(options, vec![Box::new(write)]))
    };
    let best = [OFlags::empty(), OFlags::DIRECT | OFlags::DSYNC].into_iter().filter_map(rate).fold(0.0, f64::max);
    remove(dir);
    best
}

fn run(options: &Options, mut steps: Vec<Step<'_>>) -> f64 {
    let time = Duration::from_millis(scaled(options, 1e3));
    repeat_for(2 * time, &mut steps);
    repeat_for(time, &mut steps)
}

/// Repeats each step on a thread of its own, and returns the thousands of records per second.
fn repeat_for(time: Duration, steps: &mut [Step<'_>]) -> f64 {
    let start = Instant::now();
    let repeat = |step: &mut Step<'_>| std::iter::repeat_with(step).take_while(|_| start.elapsed() < time).sum::<u64>();
    let records = thread::scope(|scope| {
        let threads: Vec<_> = steps.iter_mut().map(|step| scope.spawn(|| repeat(step))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a thread panicked")).sum()
    });
    per_second(records, time) / 1e3
}
