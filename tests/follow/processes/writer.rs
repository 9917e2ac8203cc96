//! The writer process. It appends, deletes and compacts until it is killed.
//!
//! It reports `acked LABEL PARTITION END` after each append, and `event NAME` for what else it has done.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::Disk;
use headwater::{Acks, Broker, BrokerBuilder, Result, Topic};

use super::child::{Task, report};
use super::model::{self, COMPACTED_TRIMMED, KEPT, LogId, PERMANENT, RETAINED, TEMPORARY, TRIMMED};
use super::slow_disk::SlowDisk;
use crate::random::Random;
use crate::support::TEST_TIMEOUT;

const PARTITIONS_MAX: u32 = 4;

/// Returns the builder of a broker that applies retention and compaction only when it is asked to.
pub(super) fn builder(dir: &Path) -> BrokerBuilder {
    Broker::builder().data_dir(dir).min_free_bytes(0).housekeeping_interval(Duration::from_secs(10 * 3600))
}

pub(super) fn run(task: &Task) -> Result<()> {
    let mut random = Random::new(task.seed);
    loop {
        let broker = builder(&task.dir).fs(SlowDisk(Disk)).open()?;
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| exit_on_error(housekeep(&broker, &is_done)));
            exit_on_error(write(&broker, &mut random));
            // Relaxed: the flag publishes no data.
            is_done.store(true, Ordering::Relaxed);
        });
        broker.close(TEST_TIMEOUT)?;
        report("event writer closed");
    }
}

/// Ends the process on an error, because a panic would wait for the other thread of the scope.
fn exit_on_error(outcome: Result<()>) {
    if let Err(error) = outcome {
        report(&format!("error {error}"));
        std::process::exit(1);
    }
}

fn housekeep(broker: &Broker, is_done: &AtomicBool) -> Result<()> {
    // Relaxed: the flag publishes no data.
    while !is_done.load(Ordering::Relaxed) {
        let done = broker.housekeep()?;
        if done.segments_deleted > 0 {
            report("event segments deleted");
        }
        if done.records_compacted > 0 {
            report("event records compacted");
        }
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Takes a random number of random steps.
fn write(broker: &Broker, random: &mut Random) -> Result<()> {
    let open = |name: &str| broker.topic(name).config(model::config(name)).open_or_create();
    // Every topic is opened, so that housekeeping covers it.
    let _permanent = PERMANENT.into_iter().map(open).collect::<Result<Vec<_>>>()?;
    for _ in 0..random.below(600) {
        match random.below(100) {
            0..3 => {
                let topic = open(random.pick(&[TRIMMED, COMPACTED_TRIMMED]))?;
                let partition = random.below(topic.config().expect("known").partitions.into()) as u32;
                let offsets = topic.offsets(partition)?;
                let offset = offsets.end.saturating_sub(random.pick(&[0, 1, 20, 500]));
                if topic.delete_records_before(partition, offset)? > offsets.start {
                    report("event records deleted");
                }
            }
            3 => {
                let topic = open(random.pick(&[KEPT, RETAINED]))?;
                if topic.config().expect("known").partitions < PARTITIONS_MAX && random.one_in(3) {
                    topic.alter(|config| config.partitions += 1)?;
                }
            }
            4..6 => {
                let topic = open(random.pick(&TEMPORARY))?;
                broker.delete_topic(topic.name().as_str())?;
                report("event topic deleted");
            }
            // A pause lets the followers reach the end of the log and fall asleep.
            6..16 => thread::sleep(Duration::from_micros(random.pick(&[100, 300, 1_000, 10_000]))),
            16..26 => append(&open(random.pick(&TEMPORARY))?, random)?,
            _ => append(&open(random.pick(&PERMANENT))?, random)?,
        }
    }
    Ok(())
}

/// Appends a few batches, each to one partition or to all. A synced batch for all goes through the shared log.
fn append(topic: &Topic, random: &mut Random) -> Result<()> {
    let acks = if random.one_in(8) { Acks::Synced } else { Acks::Appended };
    let mut producer = topic.producer_builder().acks(acks).batch_bytes(1 << 20).build()?;
    let count = topic.config().expect("known").partitions;
    let one = random.below(count.into()) as u32;
    let partitions = if random.one_in(4) { 0..count } else { one..one + 1 };
    for _ in 0..=random.below(3) {
        let len = random.pick(&[1, 1, 1, 2, 5, 30]);
        let mut planned = Vec::new();
        for partition in partitions.clone() {
            let (log, end) = (LogId::new(topic, partition), topic.offsets(partition)?.end);
            planned.extend((end..end + len).map(|offset| (partition, offset, log.content(offset))));
        }
        let records: Vec<_> = planned.iter().map(|(partition, _, content)| content.record(*partition)).collect();
        let sent = producer.send_batch(&records)?;
        for ((partition, offset, _), sent) in planned.iter().zip(&sent) {
            if (sent.partition, sent.offset) != (*partition, *offset) {
                report(&format!("error the record for offset {offset} of partition {partition} went to {sent:?}"));
            }
        }
        for partition in partitions.clone() {
            report(&format!("acked {} {}", LogId::new(topic, partition), topic.offsets(partition)?.end));
        }
    }
    Ok(())
}
