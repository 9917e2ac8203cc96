//! Row 5: a full disk. The capacity grows from the space already used, in steps of 4 KiB.
//!
//! An append that does not fit must fail with a storage-full error and leave no trace. Existing records must stay
//! readable, and the same session must continue once there is space again. Recovery must need no space at all,
//! except to replay the shared log after a power cut (see `shared_log`). This file also tests running out of file
//! descriptors.

use std::sync::Arc;
use std::time::Duration;

use headwater::fs::simulated::Allocation;
use headwater::fs::{Fs, Simulated};
use headwater::{Acks, Record, Start, Topic, Visibility};

use crate::image::{self, DIR};
use crate::model::{Loss, Model};
use crate::random::Random;
use crate::report::Row;
use crate::session::{Call, Session, Settings, World, lock};

const STEP: u64 = 4096;
/// Number of capacity steps: enough for three segments and their auxiliary files.
const STEPS: u64 = 56;
const CALLS: usize = 40;

/// Runs one workload at every disk capacity.
pub(crate) fn workload(seed: u64, row: &Row) -> Result<(), String> {
    for step in 0..STEPS {
        if row.is_over() {
            return Ok(());
        }
        row.count(1);
        one(seed, step, row).map_err(|problem| format!("{step} steps of free space: {problem}"))?;
    }
    Ok(())
}

fn one(seed: u64, step: u64, row: &Row) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut settings = Settings::of(&mut random);
    settings.has_group = false;
    let world = World::new(Model::new(settings.partitions, false));
    let allocation = [Allocation::Dense, Allocation::Sparse, Allocation::CopyOnWrite][((seed + step) % 3) as usize];
    let fs = settings.machine(random.next()).with_allocation(allocation);
    let mut session = open(&fs, &world, &settings)?;
    if random.one_in(2) {
        // Write to the first segments now, so that a segment roll is what hits the limit.
        session.call(Call::SendBatch(Acks::Synced), &mut random)?.map_err(|error| error.to_string())?;
    }
    let used = used(&fs);
    fs.set_capacity(used + step * STEP);
    let mut refusals = 0;
    for number in 0..CALLS {
        // Halfway through, check crashes on the full disk and then lift the limit.
        if number == CALLS / 2 {
            session.call(Call::Read(Visibility::Committed), &mut random)?.map_err(|error| error.to_string())?;
            let looked = image::verify(&fs.crash(random.next()), &lock(&world.model), Loss::Power);
            looked.map_err(|problem| format!("a power cut on the full disk: {problem}"))?;
            let looked = image::verify(&fs.kill(), &lock(&world.model), Loss::Process);
            looked.map_err(|problem| format!("a kill on the full disk: {problem}"))?;
            fs.set_capacity(u64::MAX);
        }
        let call =
            random.pick(&[Call::Send(Acks::Synced), Call::SendNowait(Acks::Appended), Call::SendBatch(Acks::Synced)]);
        let called = session.call(call, &mut random).map_err(|problem| format!("call {number}: {problem}"))?;
        match called {
            Ok(()) => {}
            Err(error) if error.is_full() && number < CALLS / 2 => refusals += 1,
            Err(error) => return Err(format!("call {number}, {call:?}: {error}")),
        }
    }
    row.detail("refusals", refusals);
    session.close()?.map_err(|error| error.to_string())?;
    image::verify(&fs.crash(0), &lock(&world.model), Loss::Power).map(drop)
}

fn open(fs: &Simulated, world: &Arc<World>, settings: &Settings) -> Result<Session, String> {
    Session::open(fs, world, settings, Loss::Process)?.map_err(|error| format!("cannot open the broker: {error}"))
}

fn used(fs: &Simulated) -> u64 {
    fs.set_capacity(u64::MAX - 1);
    u64::MAX - 1 - fs.free_space(std::path::Path::new(DIR)).unwrap_or(0)
}

/// Reads the values of all partitions.
fn values(topic: &Topic) -> Vec<Vec<u8>> {
    let mut consumer = topic.consumer(Start::Earliest).build().expect("a consumer");
    let mut values = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("the records are readable") {
        values.extend(batch.iter().map(|record| record.value().to_vec()));
    }
    values
}

#[test]
fn recovery_takes_no_space_and_works_on_a_full_disk() {
    for allocation in [Allocation::Sparse, Allocation::CopyOnWrite] {
        let fs = Simulated::new(1).without_write_back().with_allocation(allocation);
        let broker = image::open(&fs).expect("a broker");
        let topic = broker.topic("t").partitions(2).segment_bytes(128 << 10).create().expect("a topic");
        let mut synced = topic.producer().expect("a producer");
        let mut unsynced = topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
        for partition in 0..2 {
            // A partition that is busy alone is fsynced directly, so that recovery has nothing to replay.
            for _ in 0..40 {
                synced.produce(Record::new("filler").partition(partition)).expect("synced");
            }
            synced.produce(Record::new("acked").partition(partition)).expect("synced");
            unsynced.produce(Record::new(&[7; 9000]).partition(partition)).expect("appended");
        }
        // The crashes keep none, all and parts of the unsynced records.
        for (case, after) in (0..6).map(|seed| fs.crash(seed)).chain([fs.kill()]).enumerate() {
            let before = used(&after);
            after.set_capacity(0);
            let broker = image::open(&after).unwrap_or_else(|error| panic!("{allocation:?} {case}: {error}"));
            let topic = broker.topic("t").open().unwrap_or_else(|error| panic!("{allocation:?} {case}: {error}"));
            let acked = |topic: &Topic| values(topic).iter().filter(|value| *value == b"acked").count();
            assert_eq!(acked(&topic), 2, "{allocation:?} {case}");
            assert!(used(&after) <= before, "{allocation:?} {case}: recovery used extra space");
            topic.producer().expect("a producer").produce(Record::new("acked")).expect("space is available again");
            let broker = image::open(&after.crash(0)).expect("a broker");
            assert_eq!(acked(&broker.topic("t").open().expect("the topic")), 3, "{allocation:?} {case}");
        }
    }
}

#[test]
#[cfg(unix)]
fn running_out_of_descriptors_is_retriable_and_loses_nothing() {
    let mut refusals = 0;
    for (limit, is_recovery) in (0..10).flat_map(|limit| [(limit, false), (limit, true)]) {
        let mut fs = Simulated::new(limit).without_write_back();
        let mut acked = Vec::new();
        if is_recovery {
            load(&fs, &mut acked, |error| panic!("{error}"));
            fs = if limit % 2 == 0 { fs.kill() } else { fs.crash(limit) };
        }
        fs.set_descriptor_limit(limit);
        // Raise the limit by one after each failure, so that every operation that needs another descriptor fails once.
        let mut granted = limit;
        load(&fs, &mut acked, |error| {
            assert!(error.kind() == "io" && error.is_retriable() && granted < 30, "limit {granted}: {error}");
            refusals += 1;
            granted += 1;
            fs.set_descriptor_limit(granted);
        });
        let after = fs.crash(0);
        after.set_descriptor_limit(u64::MAX);
        let found = values(&image::open(&after).and_then(|broker| broker.topic("t").open()).expect("the topic"));
        assert!(acked.iter().all(|value| found.contains(value)), "limit {limit}: an acked record is lost");
    }
    assert!(refusals > 20, "only {refusals} calls hit the limit");
}

/// Opens a broker and sends enough to roll two partitions. Passes each error to `refused` and retries the call.
#[cfg(unix)]
fn load(fs: &Simulated, acked: &mut Vec<Vec<u8>>, mut refused: impl FnMut(headwater::Error)) {
    macro_rules! retried {
        ($call:expr) => {
            loop {
                match $call {
                    Ok(done) => break done,
                    Err(error) => refused(error.into()),
                }
            }
        };
    }
    let broker = retried!(image::open(fs));
    let topic = retried!(broker.topic("t").partitions(2).segment_bytes(64 << 10).open_or_create());
    let mut producer = retried!(topic.producer());
    for number in 0..12 {
        let value = vec![acked.len() as u8; 12_000];
        retried!(producer.produce(Record::new(&value).partition(number % 2)));
        acked.push(value);
    }
}
