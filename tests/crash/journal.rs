//! Row 8: power loss or a kill at every operation while the changelog of committed offsets is rewritten, with
//! concurrent commits. A group's offset must be the last acknowledged one, or one that was attempted later.
//!
//! Each run starts from a changelog that is about to be rewritten. It has 86 groups with three partitions each, and
//! enough records to fill two segments, so that the rewrite deletes the first.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{OpKind, Operation};
use headwater::{Acks, Broker, Consumer, Error, Record, Start, TopicName, TopicPartition};

use crate::model::Loss;
use crate::random::Random;
use crate::report::lock;

const TOPIC: &str = "t";
const PARTITIONS: u32 = 3;
const RECORDS: u64 = 100;
const GROUPS: usize = 86;
/// The only group that commits during a rewrite.
const BYSTANDER: usize = 0;
/// Number of changelog records at the start of a run: ten fewer than trigger a rewrite.
const FILLED: usize = 4096 + 4 * GROUPS * PARTITIONS as usize - 10;

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) states: AtomicU64,
    pub(crate) rewrites: AtomicU64,
    /// Commits made during another call's fsync, which may be part of a rewrite.
    pub(crate) between: AtomicU64,
}

/// A group number and a partition.
type GroupPartition = (usize, u32);

/// The committed offsets that recovery may find for one group in one partition.
#[derive(Clone, Default, Debug)]
struct ExpectedOffset {
    /// The offset expected after a kill, unless a commit is in flight.
    appended: Option<u64>,
    /// The offset expected after a power cut, unless a later commit was attempted.
    synced: Option<u64>,
    tried: Vec<Option<u64>>,
    in_flight: Option<Option<u64>>,
}

impl ExpectedOffset {
    fn expect(&self, found: Option<u64>, loss: Loss) -> Result<(), String> {
        let is_right = match loss {
            Loss::Process => found == self.appended || self.in_flight == Some(found),
            _ => found == self.synced || self.tried.contains(&found),
        };
        if is_right { Ok(()) } else { Err(format!("found {found:?} after {loss:?} loss; the model has {self:?}")) }
    }
}

type Model = BTreeMap<GroupPartition, ExpectedOffset>;

struct World {
    model: Mutex<Model>,
    random: Mutex<Random>,
    violation: Mutex<Option<String>>,
    tally: Arc<Tally>,
    /// The consumer of [`BYSTANDER`]. It is taken out of the mutex while it commits.
    bystander: Mutex<Option<Consumer>>,
    /// Operations left until the disk is forked with a crash. The next session starts from that fork.
    until_copied: AtomicU64,
    copied: Mutex<Option<(Simulated, Model)>>,
}

fn name(group: usize) -> String {
    format!("{group:0>249}")
}

fn topic_partition(partition: u32) -> TopicPartition {
    TopicPartition { topic: TopicName::new(TOPIC).expect("a name"), partition }
}

fn open(fs: &Simulated) -> Result<Broker, String> {
    let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open();
    broker.map_err(|error| format!("cannot open the broker: {error}"))
}

/// Returns a group's committed offsets by partition.
fn committed(broker: &Broker, group: usize) -> Result<BTreeMap<u32, u64>, String> {
    let offsets = broker.group(&name(group)).offsets().map_err(|error| format!("group {group}: {error}"))?;
    Ok(offsets.into_iter().map(|of| (of.partition.partition, of.offset)).collect())
}

/// Checks the committed offsets on a crashed disk. Returns the model, updated with the offsets found.
fn verify(fs: &Simulated, model: &Model, loss: Loss) -> Result<Model, String> {
    let broker = open(fs)?;
    let mut found = model.clone();
    for group in 0..GROUPS {
        let offsets = committed(&broker, group)?;
        for partition in 0..PARTITIONS {
            let noted = found.get_mut(&(group, partition)).expect("the model has every group and partition");
            let offset = offsets.get(&partition).copied();
            noted.expect(offset, loss).map_err(|problem| format!("group {group}, partition {partition}: {problem}"))?;
            (noted.appended, noted.in_flight) = (offset, None);
            if loss == Loss::Process {
                noted.tried.push(offset);
            } else {
                noted.synced = offset;
                noted.tried.clear();
            }
        }
    }
    Ok(found)
}

/// Returns the four initial disks: with and without a unified page cache, and with and without kernel write-back.
fn initial_disks() -> &'static [Simulated; 4] {
    static MADE: OnceLock<[Simulated; 4]> = OnceLock::new();
    MADE.get_or_init(|| {
        let plain = || crate::platform::machine(7);
        let machines = [
            plain(),
            plain().without_write_back(),
            plain().without_unified_cache(),
            plain().without_unified_cache().without_write_back(),
        ];
        machines.iter().for_each(fill);
        machines
    })
}

fn fill(fs: &Simulated) {
    let broker = open(fs).expect("open an empty disk");
    let topic = broker.topic(TOPIC).partitions(PARTITIONS).segment_bytes(64 << 10).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    for partition in 0..PARTITIONS {
        let records = vec![Record::new("v").partition(partition); RECORDS as usize];
        producer.send_batch(&records).expect("sent");
    }
    drop((producer, topic));
    let set = |group: usize, offsets: &[(TopicPartition, u64)]| {
        broker.group(&name(group)).set_offsets(offsets, "").expect("set");
    };
    for group in 0..GROUPS {
        set(group, &[0, 1, 2].map(|partition| (topic_partition(partition), first_offset(group))));
    }
    let mut left = FILLED - GROUPS * PARTITIONS as usize;
    while left > 0 {
        let count = left.min(200);
        set(1, &vec![(topic_partition(0), first_offset(1)); count]);
        left -= count;
    }
    broker.close(Duration::from_secs(60)).expect("closed");
}

/// Returns the offset that a group has committed in every partition at the start of a run.
fn first_offset(group: usize) -> u64 {
    group as u64 % 50
}

/// Runs three sessions. Each starts from a crash of the previous one.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut fs = random.pick(&[0, 1, 2, 3].map(|number: usize| &initial_disks()[number])).crash(random.next());
    let noted = |group: usize| {
        let offset = Some(first_offset(group));
        ExpectedOffset { appended: offset, synced: offset, ..ExpectedOffset::default() }
    };
    let places = (0..GROUPS).flat_map(|group| (0..PARTITIONS).map(move |partition| (group, partition)));
    let mut model: Model = places.map(|place| (place, noted(place.0))).collect();
    for session in 0..3 {
        let world = Arc::new(World {
            model: Mutex::new(model.clone()),
            random: Mutex::new(Random::new(random.next())),
            violation: Mutex::default(),
            tally: Arc::clone(tally),
            bystander: Mutex::default(),
            until_copied: AtomicU64::new(random.below(60)),
            copied: Mutex::default(),
        });
        let lived = run_session(&fs, &world, &mut random);
        fs.on_operation(|_, _| {});
        lock(&world.bystander).take();
        let violation = lock(&world.violation).take();
        lived.and(violation.map_or(Ok(()), Err)).map_err(|problem| format!("session {session}: {problem}"))?;
        let (next, before) = lock(&world.copied).take().unwrap_or_else(|| {
            let model = lock(&world.model).clone();
            (fs.crash(random.next()), model)
        });
        model = verify(&next.crash(1), &before, Loss::Power)
            .map_err(|problem| format!("after session {session}: {problem}"))?;
        fs = next;
    }
    Ok(())
}

fn run_session(fs: &Simulated, world: &Arc<World>, random: &mut Random) -> Result<(), String> {
    let broker = open(fs)?;
    let bystander = broker.consumer(&name(BYSTANDER), Start::Earliest).topics([TOPIC]).max_poll_records(1);
    *lock(&world.bystander) = Some(bystander.commit_acks(Acks::Appended).build().map_err(|e| e.to_string())?);
    let watching = Arc::clone(world);
    fs.on_operation(move |fs, operation| watching.before(fs, operation));
    for number in 0..4 + random.below(8) {
        let call = random.below(6);
        let called = match call {
            0 => world.delete(&broker, random),
            1 => world.delete_offsets(&broker, random),
            2 => world.commit(&broker, random),
            _ => world.set(&broker, random),
        };
        called.map_err(|problem| format!("call {number}, of kind {call}: {problem}"))?;
        world.check_crash_point(fs, || format!("after call {number}"));
        if let Some(problem) = lock(&world.violation).take() {
            return Err(problem);
        }
    }
    Ok(())
}

/// Picks a random group other than the bystander.
fn any_group(random: &mut Random) -> usize {
    1 + random.index(GROUPS - 1)
}

fn refused(error: Error) -> String {
    format!("the call failed: {error}")
}

impl World {
    /// Sets random offsets for a random group. A partition may be set more than once in the same call.
    fn set(&self, broker: &Broker, random: &mut Random) -> Result<(), String> {
        let group = any_group(random);
        let count = 1 + random.index(6);
        let offsets: Vec<(u32, u64)> =
            (0..count).map(|_| (random.below(3) as u32, random.below(RECORDS + 1))).collect();
        self.begin(group, offsets.iter().map(|(partition, offset)| (*partition, Some(*offset))));
        let named: Vec<_> = offsets.iter().map(|(partition, offset)| (topic_partition(*partition), *offset)).collect();
        broker.group(&name(group)).set_offsets(&named, "").map_err(refused)?;
        self.end(group, offsets.iter().map(|(partition, offset)| (*partition, Some(*offset))), Acks::Synced);
        Ok(())
    }

    fn delete(&self, broker: &Broker, random: &mut Random) -> Result<(), String> {
        let group = any_group(random);
        let all = || (0..PARTITIONS).map(|partition| (partition, None));
        self.begin(group, all());
        match broker.group(&name(group)).delete() {
            Ok(()) | Err(Error::UnknownGroup { .. }) => {}
            Err(error) => return Err(refused(error)),
        }
        self.end(group, all(), Acks::Synced);
        Ok(())
    }

    fn delete_offsets(&self, broker: &Broker, random: &mut Random) -> Result<(), String> {
        let (group, partition) = (any_group(random), random.below(3) as u32);
        self.begin(group, [(partition, None)]);
        broker.group(&name(group)).delete_offsets(&[topic_partition(partition)]).map_err(refused)?;
        self.end(group, [(partition, None)], Acks::Synced);
        Ok(())
    }

    /// Makes a consumer join a random group, poll once, commit and leave.
    fn commit(&self, broker: &Broker, random: &mut Random) -> Result<(), String> {
        let group = any_group(random);
        let acks = random.pick(&[Acks::Appended, Acks::Synced]);
        let builder = broker.consumer(&name(group), Start::Earliest).topics([TOPIC]).commit_acks(acks);
        let mut consumer = builder.max_poll_records(1 + random.index(5)).build().map_err(refused)?;
        self.commit_next(&mut consumer, group, acks).map_err(refused)
    }

    /// Polls once and commits the records returned.
    fn commit_next(&self, consumer: &mut Consumer, group: usize, acks: Acks) -> Result<(), Error> {
        let Some(batch) = consumer.poll(Duration::ZERO)? else { return Ok(()) };
        let read: BTreeMap<u32, u64> = batch.iter().map(|record| (record.partition(), record.offset() + 1)).collect();
        let offsets = || read.iter().map(|(partition, offset)| (*partition, Some(*offset)));
        self.begin(group, offsets());
        batch.commit()?;
        self.end(group, offsets(), acks);
        Ok(())
    }

    fn begin(&self, group: usize, offsets: impl IntoIterator<Item = (u32, Option<u64>)>) {
        let mut model = lock(&self.model);
        for (partition, offset) in offsets {
            let noted = model.get_mut(&(group, partition)).expect("the model has every group and partition");
            noted.tried.push(offset);
            noted.in_flight = Some(offset);
        }
    }

    fn end(&self, group: usize, offsets: impl IntoIterator<Item = (u32, Option<u64>)>, acks: Acks) {
        let mut model = lock(&self.model);
        for (partition, offset) in offsets {
            let noted = model.get_mut(&(group, partition)).expect("the model has every group and partition");
            (noted.appended, noted.in_flight) = (offset, None);
            if acks == Acks::Synced {
                noted.synced = offset;
                noted.tried.clear();
            }
        }
    }

    fn before(&self, fs: &Simulated, operation: Operation<'_>) {
        // Under the rules of Windows, the name has a further extension by now (F-79).
        let is_segment = operation.path.to_string_lossy().contains(".log");
        if operation.kind == OpKind::Remove && is_segment {
            self.tally.rewrites.fetch_add(1, Ordering::Relaxed);
        }
        self.check_crash_point(fs, || {
            format!("before operation {}, {:?} of {:?}", operation.number, operation.kind, operation.path)
        });
        // Commit from another group while this call waits for an fsync, possibly in the middle of a rewrite.
        if operation.kind == OpKind::SyncData && is_segment && lock(&self.random).one_in(2) {
            self.commit_between(fs);
        }
    }

    fn commit_between(&self, fs: &Simulated) {
        // If the consumer is already taken, this operation belongs to the bystander's own commit.
        let Some(mut consumer) = lock(&self.bystander).take() else { return };
        let committed = self.commit_next(&mut consumer, BYSTANDER, Acks::Appended);
        *lock(&self.bystander) = Some(consumer);
        match committed {
            Ok(()) => {
                self.tally.between.fetch_add(1, Ordering::Relaxed);
                self.check_crash_point(fs, || "after a concurrent commit".into());
            }
            Err(error) => _ = lock(&self.violation).get_or_insert(format!("a concurrent commit failed: {error}")),
        }
    }

    /// Checks the state that a power cut would leave now, and one time in three also the state after a kill.
    fn check_crash_point(&self, fs: &Simulated, at: impl Fn() -> String) {
        if lock(&self.violation).is_some() {
            return;
        }
        let (seed, kills, keeps) = {
            let mut random = lock(&self.random);
            (random.next() % 64, random.one_in(3), self.until_copied.fetch_sub(1, Ordering::Relaxed) == 1)
        };
        let model = lock(&self.model).clone();
        let mut looked = verify(&fs.crash(seed), &model, Loss::Power).map(drop);
        if kills && looked.is_ok() {
            looked = verify(&fs.kill(), &model, Loss::Process).map(drop);
        }
        self.tally.states.fetch_add(1 + u64::from(kills), Ordering::Relaxed);
        if let Err(problem) = looked {
            lock(&self.violation).get_or_insert(format!("{}: {problem}", at()));
        }
        if keeps {
            *lock(&self.copied) = Some((fs.crash(seed), model));
        }
    }
}
