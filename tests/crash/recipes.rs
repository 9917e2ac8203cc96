//! The manual's recipes under power cuts and killed processes. The exactly-once recipes also run in their obvious but
//! wrong forms, which must lose records or fail: that shows that the crashes reach the faults which the recipes avoid.
#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Acks, Broker, Consumer, Error, Offset, Record, Result, Start, Topic, TopicPartition, Visibility};

use crate::random::Random;

const PARTITIONS: u32 = 3;

/// One run of an application, on a broker that may lose power at any moment.
trait Recipe {
    /// Processes the records of `orders` that are visible now.
    fn run(&mut self, broker: &Broker, orders: &Topic) -> Result<()>;

    /// Returns the values that have been processed.
    fn results(&self, broker: &Broker) -> Vec<String>;
}

/// Runs `recipe` through several crashes while orders arrive, some fsynced and some not. Returns the orders that the log
/// holds at the end, and the recipe's results, both sorted.
fn run_with_crashes(seed: u64, mut recipe: impl Recipe) -> Result<(Vec<String>, Vec<String>)> {
    let mut random = Random::new(seed);
    let mut fs = crate::platform::machine(random.next());
    let open = |fs: &Simulated| Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open();
    for name in ["orders", "invoices"] {
        open(&fs)?.topic(name).partitions(PARTITIONS).segment_bytes(64 << 10).create()?;
    }
    let mut sent = 0;
    for _ in 0..4 {
        let left = AtomicU64::new(random.below(400));
        fs.on_operation(move |fs, _| {
            if left.fetch_sub(1, Ordering::Relaxed) == 0 {
                fs.cut_power();
            }
        });
        // An error is the power cut. A lasting one fails the final run.
        let broker = open(&fs);
        let _ = broker.as_ref().map_err(Error::clone).and_then(|broker| {
            let orders = broker.topic("orders").open()?;
            for _ in 0..1 + random.below(12) {
                let acks = random.pick(&[Acks::Appended, Acks::Appended, Acks::Synced]);
                let order = format!("order {sent}");
                sent += 1;
                orders.producer_builder().acks(acks).build()?.produce(Record::new(&order).key(&order))?;
                if random.one_in(3) {
                    recipe.run(broker, &orders)?;
                }
            }
            Ok(())
        });
        fs.on_operation(|_, _| {});
        fs = if random.one_in(4) { fs.kill() } else { fs.crash(random.next()) };
    }
    let broker = open(&fs)?;
    let orders = broker.topic("orders").open()?;
    for partition in 0..PARTITIONS {
        orders.producer()?.produce(Record::new(&format!("last in {partition}")).partition(partition))?;
    }
    recipe.run(&broker, &orders)?;
    let (mut expected, mut results) = (values(&broker, "orders"), recipe.results(&broker));
    expected.sort();
    results.sort();
    Ok((expected, results))
}

fn values(broker: &Broker, topic: &str) -> Vec<String> {
    let mut reader = broker.topic(topic).open().unwrap().consumer(Start::Earliest).build().unwrap();
    let mut values = Vec::new();
    while let Some(batch) = reader.poll(Duration::ZERO).unwrap() {
        values.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
    }
    values
}

fn seeds() -> std::ops::Range<u64> {
    0..crate::scaled(150, 5_000)
}

#[track_caller]
fn assert_exactly_once<R: Recipe>(recipe: impl Fn() -> R) {
    for seed in seeds() {
        let (orders, results) = run_with_crashes(seed, recipe()).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(results, orders, "seed {seed}");
    }
}

fn lacks_an_order((orders, results): (Vec<String>, Vec<String>)) -> bool {
    orders.iter().any(|order| !results.contains(order))
}

#[track_caller]
fn assert_loses_records<R: Recipe>(recipe: impl Fn() -> R) {
    assert!(seeds().any(|seed| run_with_crashes(seed, recipe()).is_ok_and(lacks_an_order)), "no seed lost a record");
}

/// Asserts that a recipe meets a false duplicate, and that no run loses a record without that error.
#[track_caller]
fn assert_is_refused<R: Recipe>(recipe: impl Fn() -> R) {
    let (refused, finished): (Vec<_>, Vec<_>) =
        seeds().map(|seed| run_with_crashes(seed, recipe())).partition(Result::is_err);
    assert!(!refused.is_empty() && refused.iter().all(|run| matches!(run, Err(Error::InvalidRecord { .. }))));
    assert!(!finished.into_iter().flatten().any(lacks_an_order), "a record was lost without an error");
}

/// A database that stores results and positions in one transaction, and survives every crash.
#[derive(Default)]
struct StoredPositions {
    visibility: Visibility,
    rows: Vec<String>,
    positions: BTreeMap<TopicPartition, Offset>,
}

impl Recipe for StoredPositions {
    fn run(&mut self, _: &Broker, orders: &Topic) -> Result<()> {
        let mut reader = orders.consumer(Start::Earliest).visibility(self.visibility).max_poll_records(2).build()?;
        for (partition, position) in &self.positions {
            reader.seek(partition, *position)?;
        }
        while let Some(batch) = reader.poll(Duration::ZERO)? {
            self.rows.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
            self.positions = reader.positions().into_iter().collect();
        }
        Ok(())
    }

    fn results(&self, _: &Broker) -> Vec<String> {
        self.rows.clone()
    }
}

#[test]
fn stored_positions_give_each_record_once_if_only_durable_records_are_read() {
    assert_exactly_once(|| StoredPositions { visibility: Visibility::Durable, ..Default::default() });
    assert_loses_records(|| StoredPositions { visibility: Visibility::APPENDED, ..Default::default() });
}

/// Copies `orders` to `invoices`, with each order's offset as its sequence number.
struct UpstreamOffsets {
    visibility: Visibility,
    name_of: fn(&TopicPartition) -> String,
}

impl Recipe for UpstreamOffsets {
    fn run(&mut self, broker: &Broker, orders: &Topic) -> Result<()> {
        let invoices = broker.topic("invoices").open()?;
        let mut reader = member(broker, orders, self.visibility)?;
        let mut copiers = BTreeMap::new();
        while let Some(batch) = reader.poll(Duration::ZERO)? {
            for order in &batch {
                let name =
                    (self.name_of)(&TopicPartition { topic: orders.name().clone(), partition: order.partition() });
                if !copiers.contains_key(&name) {
                    copiers.insert(name.clone(), invoices.producer_builder().build_idempotent(&name)?);
                }
                let copier = copiers.get_mut(&name).expect("the producer was just inserted");
                copier.produce(order.offset(), Record::new(order.value()).key(order.value()))?;
            }
            batch.commit()?;
        }
        Ok(())
    }

    fn results(&self, broker: &Broker) -> Vec<String> {
        values(broker, "invoices")
    }
}

fn member(broker: &Broker, orders: &Topic, visibility: Visibility) -> Result<Consumer> {
    broker.consumer("billing", Start::Earliest).topics([orders.name().as_str()]).visibility(visibility).build()
}

#[test]
fn upstream_offsets_give_each_record_once_with_a_name_per_partition_and_durable_input() {
    let per_partition = |source: &TopicPartition| format!("billing-{}", source.partition);
    assert_exactly_once(|| UpstreamOffsets { visibility: Visibility::Durable, name_of: per_partition });
    assert_is_refused(|| UpstreamOffsets { visibility: Visibility::Durable, name_of: |_| "billing".into() });
    assert_is_refused(|| UpstreamOffsets { visibility: Visibility::APPENDED, name_of: per_partition });
}

/// The loop of the README: a group that commits after processing, with the default visibility.
#[derive(Default)]
struct CommitAfterProcessing {
    processed: Vec<String>,
}

impl Recipe for CommitAfterProcessing {
    fn run(&mut self, broker: &Broker, orders: &Topic) -> Result<()> {
        let mut reader = member(broker, orders, Visibility::default())?;
        while let Some(batch) = reader.poll(Duration::ZERO)? {
            self.processed.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
            batch.commit()?;
        }
        Ok(())
    }

    fn results(&self, _: &Broker) -> Vec<String> {
        self.processed.clone()
    }
}

#[test]
fn group_that_commits_after_processing_misses_no_record() {
    for seed in seeds() {
        let outcome = run_with_crashes(seed, CommitAfterProcessing::default());
        assert!(!lacks_an_order(outcome.unwrap_or_else(|error| panic!("seed {seed}: {error}"))), "seed {seed}");
    }
}
