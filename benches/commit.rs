//! Cost of an offset commit, with and without fsync, for 1, 4 and 16 concurrent groups.
//!
//! ```text
//! cargo bench --bench commit
//! ```
//! # Method
//! - Each row uses a new broker under `HEADWATER_BENCH_DIR` or Cargo's target directory. Its one partition holds 10,000
//!   records of 100 B. They are fsynced beforehand, so no commit has to wait for them.
//! - Each group has one member, on its own thread. A round polls one record and commits it. After the last record, the
//!   member seeks back to the first.
//! - A sample runs from before the threads start until all have finished. It covers 20,000 rounds in total without
//!   fsync or 1,000 with fsync, enough to make thread startup negligible. There are 20 samples after one warm-up.
//! - The `poll` row only polls. Subtract it from the other rows to get the cost of the commit alone.
//! - The offsets log is rewritten whenever it has 4,096 obsolete records. The time includes these rewrites, about five
//!   per sample without fsync.
//!
//! Items are commits. Use the median.

use std::fmt;
use std::thread;
use std::time::Duration;

use divan::Bencher;
use divan::counter::ItemsCount;
use headwater::{Acks, Broker, Consumer, Start, TopicPartition};
use tempfile::TempDir;

use crate::fill::Fill;
use crate::log::{open, scratch_dir};

#[path = "common/fill.rs"]
mod fill;
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
#[path = "common/log.rs"]
mod log;

fn main() {
    divan::main();
}

const RECORDS: usize = 10_000;

/// Parameters of one row: the number of groups and the durability of their commits. With `acks: None` the groups poll
/// without committing.
#[derive(Clone, Copy)]
struct Shape {
    groups: usize,
    acks: Option<Acks>,
}

const SHAPES: [Shape; 6] = [
    Shape { groups: 1, acks: None },
    Shape { groups: 1, acks: Some(Acks::Appended) },
    Shape { groups: 4, acks: Some(Acks::Appended) },
    Shape { groups: 1, acks: Some(Acks::Synced) },
    Shape { groups: 4, acks: Some(Acks::Synced) },
    Shape { groups: 16, acks: Some(Acks::Synced) },
];

impl Shape {
    /// Returns the number of rounds per sample, summed over all groups.
    fn rounds(self) -> usize {
        if self.acks == Some(Acks::Synced) { 1_000 } else { 20_000 }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = if self.groups == 1 { "1 group".into() } else { format!("{} groups", self.groups) };
        match self.acks {
            None => write!(f, "poll, {groups}"),
            Some(acks) => write!(f, "{acks:?}, {groups}"),
        }
    }
}

#[divan::bench(args = SHAPES, sample_count = 20, sample_size = 1)]
fn commit(bencher: Bencher, shape: Shape) {
    let bench = Bench::new(shape);
    let mut members = bench.members();
    let rounds = shape.rounds() / shape.groups;
    let round = || {
        thread::scope(|scope| {
            for member in &mut members {
                let bench = &bench;
                scope.spawn(move || (0..rounds).for_each(|_| bench.round(member)));
            }
        });
    };
    bencher.counter(ItemsCount::new(rounds * shape.groups)).bench_local(round);
}

/// A broker with a filled topic. Fields drop in declaration order, so the directory is removed last.
struct Bench {
    shape: Shape,
    partition: TopicPartition,
    broker: Broker,
    _dir: TempDir,
}

impl Bench {
    fn new(shape: Shape) -> Self {
        let dir = scratch_dir();
        let (broker, topic) = open(dir.path());
        Fill { record_bytes: 100, batch: 100, bytes: 100 * RECORDS }.append(&topic);
        // A synced send flushes the whole topic, so that no commit has to.
        topic
            .producer()
            .expect("cannot create a producer")
            .send(headwater::Record::new("synced"))
            .expect("send failed");
        let partition = TopicPartition { topic: topic.name().clone(), partition: 0 };
        Self { shape, partition, broker, _dir: dir }
    }

    fn members(&self) -> Vec<Consumer> {
        let member = |number: usize| {
            let builder = self.broker.consumer(&format!("group-{number}"), Start::Earliest);
            let builder = builder.topics([self.partition.topic.as_str()]).max_poll_records(1);
            builder.commit_acks(self.shape.acks.unwrap_or_default()).build().expect("cannot join the group")
        };
        (0..self.shape.groups).map(member).collect()
    }

    fn round(&self, member: &mut Consumer) {
        if member.position(&self.partition) == Some(RECORDS as u64) {
            member.seek(&self.partition, 0).expect("cannot seek to offset 0");
        }
        let batch = member.poll(Duration::ZERO).expect("poll failed").expect("poll returned no record");
        if self.shape.acks.is_some() {
            batch.commit().expect("commit failed");
        }
    }
}
