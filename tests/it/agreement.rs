//! A property test of format rule F-17: after any damage to a data directory, inspection (`verify`), a follower, a backup and
//! recovery find the same intact offsets.
//!
//! Each seed writes a directory, ends with a clean close, a kill or a power cut, and then damages copies of it.
//! `HEADWATER_SEEDS` sets the number of seeds, and `HEADWATER_SEED` runs only one.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use headwater::fs::{Fs, Simulated};
use headwater::inspect::{Directory, Item};
use headwater::time::Clock;
use headwater::{Acks, Broker, BrokerBuilder, CleanupPolicy, Error, Follower, OnCorruption, Record, Start, Timestamp};

use crate::support::{DATA, SMALL, builder_on, close, partition_of};

const PARTITIONS: u32 = 2;
const DAMAGES_PER_SEED: usize = 8;

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94D0_49BB_1331_11EB);
        ((mixed ^ mixed >> 31) % end.max(1) as u64) as usize
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ending {
    Close,
    Kill,
    PowerCut,
}

/// A data directory before any damage.
struct Written {
    fs: Simulated,
    ending: Ending,
    /// The value of each offset of each partition.
    values: Vec<Vec<Vec<u8>>>,
    /// The contents that each file had at some earlier moments.
    old_copies: BTreeMap<PathBuf, Vec<Vec<u8>>>,
}

fn builder(fs: &Simulated) -> BrokerBuilder {
    builder_on(fs).clock(Clock::manual(Timestamp(1_700_000_000_000)))
}

fn write(random: &mut Random) -> Result<Written, Error> {
    let (fs, clock) = (Simulated::new(random.below(1 << 30) as u64), Clock::manual(Timestamp(1_700_000_000_000)));
    let broker = builder(&fs).clock(clock.clone()).open()?;
    let is_compacted = random.below(4) == 0;
    let policy = if is_compacted { CleanupPolicy::Compact } else { CleanupPolicy::Delete };
    let topic = broker.topic("t").partitions(PARTITIONS).segment_bytes(SMALL).cleanup_policy(policy);
    let topic = topic.flush_interval(None).create()?;
    let (mut values, mut old_copies) = (vec![Vec::new(); PARTITIONS as usize], BTreeMap::<_, Vec<_>>::new());
    let size_max = [200, 3000, 9000][random.below(3)];
    let mut acks = Acks::Synced;
    for step in 0..10 + random.below(50) {
        match random.below(24) {
            0 => clock.advance(Duration::from_secs([1, 31][random.below(2)])),
            1 if is_compacted => drop(broker.housekeep()?),
            1 => _ = topic.delete_records_before(0, random.below(values[0].len()) as u64)?,
            2..5 => acks = if acks == Acks::Synced { Acks::Appended } else { Acks::Synced },
            5..8 => {
                for path in fs.files() {
                    let bytes = fs.read_file(&path).expect("the file exists");
                    old_copies.entry(path).or_default().push(bytes);
                }
            }
            _ => {}
        }
        // A synced batch for several partitions goes through the shared log.
        let sent: Vec<_> = (0..=random.below(4))
            .map(|_| {
                (
                    random.below(PARTITIONS as usize),
                    [random.below(9) as u8],
                    vec![step as u8 + 1; random.below(size_max)],
                )
            })
            .collect();
        let records =
            sent.iter().map(|(partition, key, value)| Record::new(value).key(key).partition(*partition as u32));
        topic.producer_builder().acks(acks).linger(Duration::ZERO).build()?.send_batch(&Vec::from_iter(records))?;
        sent.into_iter().for_each(|(partition, _, value)| values[partition].push(value));
    }
    let ending = [Ending::Close, Ending::Kill, Ending::PowerCut][random.below(3)];
    let fs = match ending {
        Ending::Close => {
            close(broker);
            fs
        }
        Ending::Kill => fs.kill(),
        Ending::PowerCut => fs.crash([0, 1, 2 + random.below(1 << 20) as u64][random.below(3)]),
    };
    Ok(Written { fs, ending, values, old_copies })
}

/// Damages one file of a partition or of the shared log, and returns a description.
fn damage(fs: &Simulated, written: &Written, random: &mut Random) -> String {
    let kind = ["0.log", ".log", ".log", ".log", ".index", "/control", "/wal-"][random.below(7)];
    let mut files = fs.files();
    files.retain(|path| path.to_string_lossy().contains(kind));
    let Some(path) = files.get(random.below(files.len())) else { return "nothing".into() };
    let used = fs.read_file(path).expect("the file exists").iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    let at = [random.below(used), random.below(used), random.below(100), used.saturating_sub(random.below(300))];
    let (at, old) = (at[random.below(4)], written.old_copies.get(path));
    let change = ["flip", "zero", "truncate", "delete", "restore"][random.below(5)];
    let changed = match change {
        "flip" => {
            fs.corrupt(path, |bytes| bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << random.below(8)))
        }
        "zero" => {
            fs.corrupt(path, |bytes| bytes.iter_mut().skip(at / 4096 * 4096).take(4096).for_each(|byte| *byte = 0))
        }
        "truncate" => fs.corrupt(path, |bytes| bytes.truncate(at)),
        "restore" if let Some(old) = old => fs.corrupt(path, |bytes| bytes.clone_from(&old[random.below(old.len())])),
        "restore" => return "nothing".into(),
        _ => fs.remove(path),
    };
    changed.expect("the file exists");
    format!("{change} {} at {at}", path.display())
}

/// What one reader has found in one partition.
#[derive(Default, Debug)]
struct Reading {
    intact: Vec<u64>,
    lost: Vec<Range<u64>>,
}

impl Reading {
    fn add(&mut self, values: &[Vec<u8>], offset: u64, value: &[u8]) {
        assert!(values.get(offset as usize).is_some_and(|sent| sent == value), "offset {offset} has a wrong value");
        self.intact.push(offset);
    }
}

fn inspect(fs: &Simulated, partition: u32, values: &[Vec<u8>]) -> Result<Reading, Error> {
    let mut reading = Reading::default();
    Directory::open_on(Arc::new(fs.clone()), Path::new(DATA))?.read(&partition_of("t", partition), |item| {
        match item {
            Item::Record(record) => reading.add(values, record.offset(), record.value()),
            Item::Damage(damage) => reading.lost.push(damage.from..damage.to),
        }
        ControlFlow::Continue(())
    })?;
    Ok(reading)
}

fn follow(fs: &Simulated, partition: u32, values: &[Vec<u8>]) -> Result<Reading, Error> {
    let follower = Follower::open_on(Arc::new(fs.clone()), Path::new(DATA))?;
    let (mut consumer, mut reading) =
        (follower.consumer(Start::Earliest).assign("t", [partition]).build()?, Reading::default());
    loop {
        let damage = match consumer.poll(Duration::ZERO) {
            Ok(Some(batch)) => {
                batch.iter().for_each(|record| reading.add(values, record.offset(), record.value()));
                continue;
            }
            Ok(None) => return Ok(reading),
            Err(Error::Damaged(damage)) => damage,
            Err(error) => return Err(error),
        };
        assert!(reading.lost.last().is_none_or(|last| last.end < damage.to), "the follower is stuck at {damage}");
        reading.lost.push(damage.from..damage.to);
        consumer.seek(&damage.partition, damage.to)?;
    }
}

/// Recovers the partition in `broker`, and reads it.
fn consume(broker: &Broker, partition: u32, values: &[Vec<u8>]) -> Result<Reading, Error> {
    let (mut consumer, mut reading) =
        (broker.topic("t").open()?.consumer(Start::Earliest).build()?, Reading::default());
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        let skipped = batch.skipped().iter().filter(|damage| damage.partition.partition == partition);
        reading.lost.extend(skipped.map(|damage| damage.from..damage.to));
        let records = batch.iter().filter(|record| record.partition() == partition);
        records.for_each(|record| reading.add(values, record.offset(), record.value()));
    }
    Ok(reading)
}

/// Compares the readers on the damaged disk `fs`, and returns whether any record was reported as lost.
fn compare(fs: &Simulated, written: &Written) -> Result<bool, String> {
    let failed = |who: &'static str| move |error: Error| format!("{who} has failed: {error}");
    let skipping = |fs: &Simulated| builder(fs).on_corruption(OnCorruption::Skip);
    let (copied, recovered) = (fs.kill(), fs.kill());
    let backup = skipping(&copied).backup("/copy").map_err(failed("the backup"))?;
    let restored = skipping(&copied).data_dir("/copy").open().map_err(failed("the restored broker"))?;
    let broker = skipping(&recovered).open().map_err(failed("the broker"))?;
    let mut is_lost = false;
    for (partition, values) in (0..).zip(&written.values) {
        let recovery = consume(&broker, partition, values).map_err(failed("recovery"))?;
        let verify = inspect(fs, partition, values).map_err(failed("verify"))?;
        let follower = follow(fs, partition, values).map_err(failed("the follower"))?;
        let mut copy = consume(&restored, partition, values).map_err(failed("the restored broker"))?;
        let skipped = backup.skipped.iter().filter(|damage| damage.partition == partition_of("t", partition));
        copy.lost = skipped.map(|damage| damage.from..damage.to).collect();
        // What recovery has left must look the same, also after another restart.
        let after = recovered.kill();
        let verify_after = inspect(&after, partition, values).map_err(failed("verify after recovery"))?;
        let follower_after = follow(&after, partition, values).map_err(failed("the follower after recovery"))?;
        let again = skipping(&after).open().and_then(|broker| consume(&broker, partition, values));
        let again = again.map_err(failed("the second recovery"))?;
        for (who, reading) in [
            ("verify", verify),
            ("the follower", follower),
            ("the backup", copy),
            ("verify after recovery", verify_after),
            ("the follower after recovery", follower_after),
            ("the second recovery", again),
        ] {
            // The end of a loss at the log end may be unknown, so only the starts are compared.
            let is_told = |lost: &Range<u64>| reading.lost.iter().any(|told| told.contains(&lost.start));
            if reading.intact != recovery.intact || !recovery.lost.iter().all(is_told) {
                return Err(format!("partition {partition}: {who} finds {reading:?}, but recovery finds {recovery:?}"));
            }
        }
        is_lost |= !recovery.lost.is_empty();
    }
    Ok(is_lost)
}

#[test]
fn verify_follower_backup_and_recovery_agree_on_the_intact_offsets() {
    let setting = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let all = 0..setting("HEADWATER_SEEDS").unwrap_or(10);
    let (seeds, mut losses) = (setting("HEADWATER_SEED").map_or(all, |seed| seed..seed + 1), 0);
    for seed in seeds.clone() {
        println!("HEADWATER_SEED={seed}");
        let mut random = Random(seed);
        let written = write(&mut random).expect("a workload");
        assert_eq!(compare(&written.fs, &written), Ok(false), "HEADWATER_SEED={seed}, {:?}, no damage", written.ending);
        for _ in 0..DAMAGES_PER_SEED {
            let fs = written.fs.kill();
            let what = Vec::from_iter((0..=random.below(4) / 3).map(|_| damage(&fs, &written, &mut random)));
            let is_lost = compare(&fs, &written);
            losses +=
                u64::from(is_lost.unwrap_or_else(|problem| {
                    panic!("HEADWATER_SEED={seed}, {:?}, {what:?}: {problem}", written.ending)
                }));
        }
    }
    assert!(losses > 0 || seeds.count() == 1, "no damage has cost a record");
}
