//! Row 12: `for_each_key` with a power cut at any disk operation, or while a record is being processed.
//!
//! The oracle tracks which records were fully processed, and which offsets the last clean finish committed.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, Consumer, ForEachKeyError, Record, Start, TopicName, TopicPartition};

use crate::random::Random;

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) states: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) again: AtomicU64,
}

type PartitionOffset = (u32, u64);

/// The expected state, kept outside the broker.
#[derive(Default)]
struct Model {
    /// Number of records in each partition. All of them are synced.
    ends: BTreeMap<u32, u64>,
    done: Mutex<BTreeSet<PartitionOffset>>,
    /// The offsets committed by the last run that finished cleanly.
    committed: BTreeMap<u32, u64>,
}

/// Runs several sessions on one simulated disk, with no power cut in the last. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, tally: &Tally) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut fs = crate::platform::machine(random.next());
    let partitions = 1 + random.below(3) as u32;
    let mut model = Model::default();
    send(&fs, partitions, &mut random, &mut model).map_err(|error| format!("cannot send the records: {error}"))?;
    let sessions = 1 + random.below(4);
    for session in 0..=sessions {
        let is_last = session == sessions;
        let left = Arc::new(AtomicU64::new(if is_last { u64::MAX } else { random.below(60) }));
        fs.on_operation(move |fs, _| {
            if left.fetch_sub(1, Ordering::Relaxed) == 0 {
                fs.cut_power();
            }
        });
        let worked = model.session(&fs, is_last, &mut random, tally);
        fs.on_operation(|_, _| {});
        worked.map_err(|problem| format!("session {session}: {problem}"))?;
        fs = if random.one_in(4) { fs.kill() } else { fs.crash(random.next()) };
        tally.states.fetch_add(1, Ordering::Relaxed);
    }
    let done = model.done.into_inner().expect("the lock is not poisoned");
    let all: u64 = model.ends.values().sum();
    if done.len() as u64 == all { Ok(()) } else { Err(format!("only {} of {all} records were processed", done.len())) }
}

fn open(fs: &Simulated) -> headwater::Result<Broker> {
    Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open()
}

fn send(fs: &Simulated, partitions: u32, random: &mut Random, model: &mut Model) -> headwater::Result<()> {
    let topic = open(fs)?.topic("t").partitions(partitions).segment_bytes(64 << 10).create()?;
    let keys: Vec<String> = (0..1 + random.below(8)).map(|key| format!("k{key}")).collect();
    let records = (0..20 + random.below(80)).map(|_| Record::new(b"v").key(&keys[random.index(keys.len())]));
    topic.producer()?.send_batch(&records.collect::<Vec<_>>())?;
    for partition in 0..partitions {
        model.ends.insert(partition, topic.offsets(partition)?.end);
    }
    Ok(())
}

impl Model {
    fn session(&mut self, fs: &Simulated, is_last: bool, random: &mut Random, tally: &Tally) -> Result<(), String> {
        let member = || open(fs)?.consumer("g", Start::Earliest).topics(["t"]).build();
        let mut consumer = match member() {
            Ok(consumer) => consumer,
            Err(_) if !is_last => return Ok(()), // the power was cut during startup
            Err(error) => return Err(format!("cannot open the consumer: {error}")),
        };
        self.check(&consumer)?;
        let cut_in = if is_last { u64::MAX } else { random.below(120) };
        let begun = AtomicU64::new(0);
        let run = consumer.for_each_key(1 + random.below(3) as usize).max_in_flight(1 + random.below(20) as usize);
        let commit_every = if random.one_in(3) { Duration::from_secs(1_000) } else { Duration::ZERO };
        let ended = run.commit_every(commit_every).idle_timeout(Duration::ZERO).run(|record| {
            if begun.fetch_add(1, Ordering::Relaxed) == cut_in {
                fs.cut_power();
                return Ok(()); // the record does not count as processed
            }
            let is_new =
                self.done.lock().expect("the lock is not poisoned").insert((record.partition(), record.offset()));
            if !is_new {
                tally.again.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<(), Infallible>(())
        });
        tally.records.fetch_add(begun.into_inner(), Ordering::Relaxed);
        match ended {
            Ok(_) => {
                self.committed = self.ends.clone();
                self.check(&consumer)
            }
            Err(ForEachKeyError::Consumer(_)) if !is_last => Ok(()),
            Err(error) => Err(format!("for_each_key failed: {error}")),
        }
    }

    /// Checks that every committed record was processed, and that the commits of a clean finish were not lost.
    fn check(&self, consumer: &Consumer) -> Result<(), String> {
        let done = self.done.lock().expect("the lock is not poisoned");
        for partition in self.ends.keys() {
            let name = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: *partition };
            let committed = consumer.committed(&name).unwrap_or_default();
            if let Some(hole) = (0..committed).find(|offset| !done.contains(&(*partition, *offset))) {
                return Err(format!("{name} is committed up to {committed}, but offset {hole} was not processed"));
            }
            let expected = self.committed.get(partition).copied().unwrap_or_default();
            if committed < expected {
                return Err(format!("the committed offset of {name} went back from {expected} to {committed}"));
            }
        }
        Ok(())
    }
}
