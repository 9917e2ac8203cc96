//! Row 18, flipped bits in the shared write-ahead log, and tests of its loss and of what it costs.
//!
//! After a power cut and a flipped bit, no record may be wrong. An acked record may be missing only if the broker raises
//! an alert, or if the bit was in the last commit of a file, which cannot be told from a torn write. The partitions must
//! accept new records, and no later replay may touch them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind, Unsynced};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Acks, Alert, Broker, BrokerBuilder, Error, OnCorruption, Record, Start, Timestamp, Topic};

use crate::image::{self, is_shared_file};
use crate::random::Random;
use crate::report::Row;

/// The values of each partition, in offset order.
type Values = Vec<Vec<Vec<u8>>>;

/// An open topic, and the values that it has acked or recovered.
struct Wide {
    broker: Broker,
    topic: Topic,
    values: Values,
}

impl Wide {
    fn open(fs: &Simulated, partitions: u32) -> Result<Self, Error> {
        Self::of(image::open(fs)?, partitions)
    }

    fn skipping(fs: &Simulated, partitions: u32) -> Result<Self, Error> {
        Self::of(builder(fs, &clock()).on_corruption(OnCorruption::Skip).open()?, partitions)
    }

    fn of(broker: Broker, partitions: u32) -> Result<Self, Error> {
        let topic = broker.topic("wide").partitions(partitions).segment_bytes(64 << 10).flush_interval(None);
        let topic = topic.open_or_create()?;
        let mut values = vec![Vec::new(); partitions as usize];
        let mut consumer = topic.consumer(Start::Earliest).build()?;
        while let Some(batch) = consumer.poll(Duration::ZERO)? {
            batch.iter().for_each(|record| values[record.partition() as usize].push(record.value().to_vec()));
        }
        Ok(Self { broker, topic, values })
    }

    /// Sends one synced batch that has `value` for every partition.
    fn send(&mut self, value: &[u8]) -> Result<(), Error> {
        let records: Vec<_> = (0..self.values.len() as u32).map(|at| Record::new(value).partition(at)).collect();
        self.topic.producer()?.send_batch(&records)?;
        self.values.iter_mut().for_each(|values| values.push(value.to_vec()));
        Ok(())
    }
}

const LIST: &str = "/data/wal-list";

fn clock() -> Clock {
    Clock::manual(Timestamp(1_700_000_000_000))
}

fn builder(fs: &Simulated, clock: &Clock) -> BrokerBuilder {
    Broker::builder().fs(fs.clone()).data_dir(image::DIR).clock(clock.clone()).min_free_bytes(0)
}

fn shared_files(fs: &Simulated) -> Vec<PathBuf> {
    fs.files().into_iter().filter(|path| is_shared_file(path) && path != Path::new(LIST)).collect()
}

/// Flips one bit in the shared log after a power cut, and checks recovery.
pub(crate) fn case(seed: u64, row: &Row) -> Result<(), String> {
    const PARTITIONS: u32 = 3;
    let text = |error: Error| error.to_string();
    let mut random = Random::new(seed);
    let fs = crate::platform::machine(seed).without_write_back();
    let mut before = Wide::open(&fs, PARTITIONS).map_err(text)?;
    let (commits, size) = (1 + random.index(5), random.pick(&[8, 300, 1000]));
    let length = || shared_files(&fs).pop().and_then(|path| fs.read_file(path).ok()).map(|bytes| bytes.len());
    (1..commits).try_for_each(|number| before.send(&vec![number as u8; size])).map_err(text)?;
    let length_before = length();
    before.send(&vec![commits as u8; size]).map_err(text)?;
    // A later commit proves that one was fsynced. So does `wal-list`, which is written after a commit that grows the file.
    let proven = commits - 1 + usize::from(length_before.is_some() && length_before < length());

    let fs = fs.crash(random.pick(&[0, 0, seed + 2]));
    let path = shared_files(&fs).pop().ok_or("there is no shared file")?;
    let bytes = fs.read_file(&path).map_err(|error| error.to_string())?;
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    let (at, bit) = (random.pick(&used), 1 << random.below(8));
    fs.corrupt(&path, |bytes| bytes[at] ^= bit).map_err(|error| error.to_string())?;
    // The header and each commit take one page.
    let commit = at / 4096;

    let mut after = Wide::skipping(&fs, PARTITIONS).map_err(text)?;
    let mut alerts = after.broker.alerts().map_err(text)?;
    let mut alerts = std::iter::from_fn(|| alerts.try_recv().ok().flatten());
    let is_reported = alerts.any(|alert| matches!(alert, Alert::WalCorrupt { path: named, .. } if named == path));
    if is_reported != (1..=proven).contains(&commit) {
        return Err(format!("byte {at} is in commit {commit} of {commits}, but the alert was raised: {is_reported}"));
    }
    let is_intact = |(found, sent): (&Vec<Vec<u8>>, &Vec<Vec<u8>>)| {
        found == sent || found.iter().eq(sent.iter().filter(|value| usize::from(value[0]) != commit))
    };
    let shortened = after.values.iter().filter(|values| values.len() < commits).count();
    if !after.values.iter().zip(&before.values).all(is_intact) || shortened > commit.min(1) {
        return Err(format!("byte {at} is in commit {commit}, but other records are missing or wrong"));
    }
    row.detail("reported", u64::from(is_reported));
    row.detail("without a loss", u64::from(shortened == 0));

    // A power cut can undo the removal of the shared file, so its entries may be replayed again.
    let mut corrupt = bytes;
    corrupt[at] ^= bit;
    after.send(&vec![0xEE; size]).map_err(text)?;
    let fs = fs.crash(random.pick(&[0, seed + 2]));
    if fs.read_file(&path).is_err() {
        let restore = || fs.create(&path)?.write_at(&corrupt, 0);
        restore().map_err(|error| error.to_string())?;
    }
    match Wide::skipping(&fs, PARTITIONS).map_err(text)?.values == after.values {
        true => Ok(()),
        false => Err(format!("byte {at} is in commit {commit}, and a second replay has changed the log")),
    }
}

#[test]
fn synced_batch_over_many_partitions_costs_one_fsync() {
    let fs = Simulated::new(1).without_write_back();
    let mut wide = Wide::open(&fs, 16).expect("a topic");
    wide.send(b"creates the files").expect("sent");
    // The fourth commit lengthens the file, which the list must record.
    (0..4).try_for_each(|number| wide.send(&[number; 100])).expect("sent");
    let syncs = || (fs.operations_of(OpKind::SyncData), fs.operations_of(OpKind::SyncDir));
    let before = syncs();
    (0..5).try_for_each(|number| wide.send(&[number; 100])).expect("sent");
    assert_eq!(syncs(), (before.0 + 5, before.1));
    assert!(Wide::open(&fs.crash(0), 16).expect("recovered").values == wide.values);
}

#[test]
fn full_shared_files_are_reused_and_a_crash_at_that_moment_loses_nothing() {
    let fs = Simulated::new(1).without_write_back();
    // This budget limits a shared file to seven commits.
    let builder = Broker::builder().fs(fs.clone()).data_dir(image::DIR).min_free_bytes(0).disk_budget(2 << 20);
    let mut wide = Wide::of(builder.open().expect("a broker"), 2).expect("a topic");
    let mut names = BTreeSet::new();
    for number in 0..30 {
        wide.send(&[number; 100]).expect("sent");
        names.extend(shared_files(&fs));
        // The first crash loses every unsynced write. The second keeps those outside a file's header page.
        let unsynced = fs.unsynced();
        let is_body = |at| matches!(unsynced[at], Unsynced::Sector { position: 4096.., .. });
        for after in [fs.crash(0), fs.crash_keeping(is_body)] {
            let found = Wide::open(&after, 2).expect("recovered");
            assert!(found.values == wide.values, "after {number} sends");
            assert_eq!(found.broker.alerts().expect("alerts").try_recv().expect("open"), None, "after {number} sends");
        }
    }
    assert_eq!(names.len(), 2, "30 commits must fill and reuse two files: {names:?}");
}

#[test]
fn shared_files_of_few_partitions_are_reused_while_they_are_small() {
    let fs = Simulated::new(1).without_write_back();
    let broker = builder(&fs, &clock()).open().expect("a broker");
    broker.topic("large").partitions(2).create().expect("a topic");
    let mut producer = broker.topic("large").open().and_then(|topic| topic.producer()).expect("a producer");
    let value = vec![1; 50_000];
    (0..200).for_each(|_| _ = producer.send_batch(&[0, 1].map(|at| Record::new(&value).partition(at))).expect("sent"));
    let used =
        |path: &PathBuf| fs.read_file(path).expect("a file").iter().rposition(|byte| *byte != 0).unwrap_or(0) >> 20;
    assert_eq!(Vec::from_iter(shared_files(&fs).iter().map(used)), [4, 4], "MiB per file, after 20 MB of commits");
    let after = image::open(&fs.crash(0)).and_then(|broker| broker.topic("large").open()).expect("recovered");
    assert_eq!(after.consumer(Start::Earliest).build().expect("a consumer").lag(), 400);
}

#[test]
fn many_senders_to_one_partition_move_to_the_shared_log_and_lose_nothing() {
    const SENDERS: usize = 12;
    let fs = Simulated::new(1).without_write_back().with_threads();
    // A slow fsync lets the senders form a group.
    fs.on_operation(|_, operation| {
        if operation.kind == OpKind::SyncData {
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    let broker = builder(&fs, &clock()).open().expect("a broker");
    let topic = broker.topic("wide").segment_bytes(64 << 10).flush_interval(None).create().expect("a topic");
    let send = |sender: usize| {
        let mut producer = topic.producer().expect("a producer");
        (0..20).for_each(|number| _ = producer.produce(Record::new(&[sender as u8, number])).expect("sent"));
    };
    send(SENDERS);
    assert!(shared_files(&fs).is_empty(), "one sender fsyncs the segment");
    let start = std::sync::Barrier::new(SENDERS);
    let send_together = |sender| {
        start.wait();
        send(sender);
    };
    std::thread::scope(|scope| (0..SENDERS).for_each(|sender| _ = scope.spawn(move || send_together(sender))));
    assert!(!shared_files(&fs).is_empty());
    let mut values = Wide::open(&fs.crash(0), 1).expect("recovered").values.concat();
    values.sort_by_key(|value| value[0]);
    assert!(
        values.into_iter().eq((0..=SENDERS as u8).flat_map(|sender| (0..20).map(move |number| vec![sender, number])))
    );
}

#[test]
fn ack_after_a_roll_covers_the_unsynced_records_of_the_sealed_segment() {
    let fs = Simulated::new(1).without_write_back();
    let mut wide = Wide::open(&fs, 2).expect("a topic");
    let mut unsynced = wide.topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
    for number in 0..50 {
        unsynced.send_batch(&[0, 1].map(|at| Record::new("unsynced").partition(at))).expect("sent");
        wide.values.iter_mut().for_each(|values| values.push(b"unsynced".to_vec()));
        wide.send(&[number; 3000]).expect("sent");
        assert!(Wide::open(&fs.crash(0), 2).expect("recovered").values == wide.values, "after {number} sends");
    }
}

#[test]
fn failed_commit_falls_back_to_the_segments_and_fails_no_partition() {
    for kind in [OpKind::WriteAt, OpKind::SyncData] {
        let fs = Simulated::new(1).without_write_back();
        let mut wide = Wide::open(&fs, 2).expect("a topic");
        wide.send(b"creates the files").expect("sent");
        let failed = shared_files(&fs).remove(0);
        fs.on_operation(move |fs, operation| {
            if operation.kind == kind && operation.path == failed {
                fs.fail(Fault::once(FaultKind::Eio).only(kind));
            }
        });
        for number in 1..20 {
            wide.send(&[number; 1000]).expect("sent");
            if [1, 19].contains(&number) {
                assert!(Wide::open(&fs.crash(0), 2).expect("recovered").values == wide.values, "{kind:?}, {number}");
            }
        }
        let syncs = fs.operations_of(OpKind::SyncData);
        wide.send(b"goes to a new shared file").expect("sent");
        assert_eq!(fs.operations_of(OpKind::SyncData), syncs + 1, "{kind:?}");
    }
}

#[test]
fn nothing_is_acked_if_the_shared_log_and_the_segments_both_fail() {
    let fs = Simulated::new(1);
    let mut wide = Wide::open(&fs, 2).expect("a topic");
    wide.send(b"creates the files").expect("sent");
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    let error = wide.send(b"cannot be fsynced").expect_err("no fsync succeeds");
    assert!(error.is_partition_failed(), "{error}");
}

#[test]
fn failed_fsync_of_a_segment_loses_nothing_that_the_shared_log_has_acked() {
    for seed in 0..4 {
        let fs = Simulated::new(seed).without_write_back();
        let mut wide = Wide::open(&fs, 2).expect("a topic");
        (1..4).try_for_each(|number| wide.send(&[number; 3000])).expect("sent");
        fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
        wide.broker.close(Duration::from_secs(60)).expect_err("the segments cannot be fsynced");
        fs.heal();
        // The page cache still shows the records, but the disk may have them only in the shared log.
        assert!(Wide::open(&fs.crash(0), 2).expect("recovered").values == wide.values, "seed {seed}");
        let killed = fs.kill();
        let reopened = Wide::open(&killed, 2).expect("recovered");
        assert!(reopened.values == wide.values, "seed {seed}");
        reopened.broker.close(Duration::from_secs(60)).expect("closed");
        assert_eq!(shared_files(&killed), [] as [PathBuf; 0], "seed {seed}");
        assert!(Wide::open(&killed.crash(0), 2).expect("recovered").values == wide.values, "seed {seed}");
    }
}

#[test]
fn replay_needs_no_space_if_the_segments_have_the_records_and_else_waits_for_it() {
    for allocation in [Allocation::Dense, Allocation::Sparse, Allocation::CopyOnWrite] {
        let fs = Simulated::new(1).without_write_back().with_allocation(allocation);
        let mut wide = Wide::open(&fs, 2).expect("a topic");
        (1..4).try_for_each(|number| wide.send(&[number; 3000])).expect("sent");
        // Seed 1 keeps every write.
        for after in [fs.kill(), fs.crash(1)] {
            after.set_capacity(0);
            let found = Wide::open(&after, 2).unwrap_or_else(|error| panic!("{allocation:?}: {error}"));
            assert!(found.values == wide.values, "{allocation:?}");
        }

        let after = fs.crash(0);
        after.set_capacity(0);
        let broker = image::open(&after).expect("a broker");
        let error = broker.topic("wide").open().expect_err("the segments are gone, and there is no space for them");
        assert!(error.is_full() && error.is_retriable(), "{allocation:?}: {error}");
        let deleting = after.kill();
        image::open(&deleting).and_then(|broker| broker.delete_topic("wide")).expect("deletion needs no space");
        // A full copy-on-write disk cannot take the file off the list.
        assert_eq!(shared_files(&deleting).is_empty(), allocation != Allocation::CopyOnWrite, "{allocation:?}");
        let closed = after.kill();
        image::open(&closed).and_then(|broker| broker.close(Duration::from_secs(60))).expect("closed");
        for fs in [&after, &closed] {
            fs.set_capacity(u64::MAX);
        }
        assert!(Wide::open(&closed.crash(0), 2).expect("recovered").values == wide.values, "{allocation:?}");
        assert!(Wide::of(broker, 2).expect("the same broker retries").values == wide.values, "{allocation:?}");
    }
}

/// Returns a running machine with three partitions. Their first record is in the segments, and six more acked ones are
/// durable only in the shared log, one commit to a page.
fn with_six_commits() -> (Simulated, Clock, Wide) {
    let (fs, clock) = (Simulated::new(1).without_write_back(), clock());
    let open = || Wide::of(builder(&fs, &clock).open().expect("a broker"), 3).expect("a topic");
    let mut wide = open();
    wide.send(&[0]).expect("sent");
    wide.broker.close(Duration::from_secs(60)).expect("closed");
    let mut wide = open();
    (1..=6).try_for_each(|number| wide.send(&[number; 100])).expect("sent");
    (fs, clock, wide)
}

#[test]
fn lost_shared_log_follows_the_corruption_policy() {
    type Harm = fn(&Simulated, &Path) -> std::io::Result<()>;
    // Whether the harm is certain to be noticed only a second after the commits.
    let harms: [(&str, bool, Harm); 8] = [
        ("deleted", false, |fs, file| fs.remove(file)),
        ("emptied", false, |fs, file| fs.corrupt(file, Vec::clear)),
        ("cut at a commit", false, |fs, file| fs.corrupt(file, |bytes| bytes.truncate(4 * 4096))),
        ("zeroed", false, |fs, file| fs.corrupt(file, |bytes| bytes.fill(0))),
        ("deleted with the list", false, |fs, file| fs.remove(file).and_then(|()| fs.remove(Path::new(LIST)))),
        ("deleted, list zeroed", false, |fs, file| fs.remove(file).and_then(|()| fs.corrupt(LIST, |it| it.fill(0)))),
        ("last commits zeroed", true, |fs, file| fs.corrupt(file, |bytes| bytes[4 * 4096..].fill(0))),
        ("last commit zeroed", true, |fs, file| fs.corrupt(file, |bytes| bytes[6 * 4096..].fill(0))),
    ];
    for (name, needs_a_second, harm) in harms {
        let (running, clock, wide) = with_six_commits();
        if needs_a_second {
            clock.advance(Duration::from_secs(1));
        }
        let (fs, killed, file) = (running.crash(0), running.kill(), shared_files(&running).remove(0));
        [&fs, &killed].into_iter().try_for_each(|fs| harm(fs, &file)).expect("harmed");

        // F-59, F-60: the refusal changes nothing, so it holds until the files are back.
        for _ in 0..2 {
            let broker = image::open(&fs).expect("a broker");
            let error = Wide::of(broker.clone(), 3).err().unwrap_or_else(|| panic!("{name}: the loss is silent"));
            assert!(matches!(&error, Error::Damaged(found) if is_shared_file(&found.path)), "{name}: {error}");
            assert!(Wide::of(broker.clone(), 3).is_err(), "{name}");
            let mut alerts = broker.alerts().expect("alerts");
            let is_of_first =
                |alert: &Alert| matches!(alert, Alert::CorruptionFound { damage } if damage.partition.partition == 0);
            let raised = std::iter::from_fn(|| alerts.try_recv().expect("open")).filter(is_of_first).count();
            assert_eq!(raised, 1, "{name}: the alerts for two refusals");
            broker.close(Duration::from_secs(60)).expect("closed");
        }
        let restored = fs.crash(0);
        for path in [&file, Path::new(LIST)] {
            let (_, bytes) = (restored.remove(path), running.read_file(path).expect("a file"));
            restored.create(path).and_then(|file| file.write_at(&bytes, 0)).expect("restored");
        }
        assert!(Wide::open(&restored, 3).expect("recovered").values == wide.values, "{name}");

        let mut skipped = Wide::skipping(&fs, 3).expect("recovered");
        for partition in 0..3 {
            let end = skipped.topic.offsets(partition).expect("offsets").end;
            assert!(end >= 7, "{name}: partition {partition} would use the acked offset {end} again");
        }
        skipped.send(b"after the loss").expect("sent");
        let ends = |wide: &Wide| Vec::from_iter((0..3).map(|at| wide.topic.offsets(at).expect("offsets").end));
        let again = Wide::skipping(&fs.crash(0), 3).expect("recovered");
        assert!((ends(&again), &again.values) == (ends(&skipped), &skipped.values), "{name}: it was skipped twice");

        // The page cache of a killed process has every record, and the first fsync ends the dependence.
        let survivor = Wide::open(&killed, 3).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(survivor.values == wide.values, "{name}");
        assert!(Wide::open(&killed.crash(0), 3).expect("recovered").values == wide.values, "{name}");
    }
}

#[test]
fn partition_that_did_not_use_the_lost_shared_log_opens() {
    let (running, _, wide) = with_six_commits();
    let large = wide.broker.topic("large").create().expect("a topic");
    large.producer().expect("a producer").produce(Record::new(&vec![1; 300 << 10])).expect("sent");
    let fs = running.crash(0);
    fs.remove(&shared_files(&fs)[0]).expect("removed");
    let broker = image::open(&fs).expect("a broker");
    assert_eq!(broker.topic("large").open().expect("opens").offsets(0).expect("offsets"), 0..1);
}

#[test]
fn bad_page_of_the_shared_log_costs_only_its_own_entries() {
    let (running, _, wide) = with_six_commits();
    let file = shared_files(&running).remove(0);
    let list = Path::new(LIST);
    for (path, page, lost) in
        [(&*file, 0, None), (&file, 1, Some(1)), (&file, 4, Some(4)), (list, 0, None), (list, 1, None)]
    {
        let fs = running.crash(0);
        fs.corrupt(path, |bytes| bytes.chunks_mut(4096).nth(page).expect("a page").fill(0)).expect("harmed");
        let mut expected = wide.values.clone();
        expected.iter_mut().for_each(|values| values.retain(|value| Some(value[0]) != lost));
        assert_eq!(Wide::open(&fs.crash(1), 3).is_ok(), lost.is_none(), "page {page} of {path:?}");
        let found = Wide::skipping(&fs, 3).expect("recovered");
        assert!(found.values == expected, "page {page} of {path:?}");
        assert_eq!(found.topic.offsets(0).expect("offsets"), 0..7, "page {page} of {path:?}");
    }
}

#[test]
fn running_broker_notices_that_its_shared_file_was_deleted() {
    let (fs, clock, mut wide) = with_six_commits();
    fs.files().iter().filter(|path| is_shared_file(path)).try_for_each(|path| fs.remove(path)).expect("removed");
    fs.sync_dir(Path::new(image::DIR)).expect("synced");
    clock.advance(Duration::from_secs(1));
    wide.send(b"goes to a new file").expect("sent");
    assert!(Wide::open(&fs.crash(0), 3).expect("recovered").values == wide.values);
}

#[test]
fn copies_leave_the_shared_log_within_a_minute() {
    const SECRET: &[u8] = b"a value that is erased";
    // Without traffic, with little, and with enough to fill and reuse files.
    for (seconds_per_send, sends) in [(60, 0), (5, 1), (1, 3)] {
        let (fs, clock) = (Simulated::new(1).without_write_back(), clock());
        let mut wide =
            Wide::of(builder(&fs, &clock).disk_budget(4 << 20).open().expect("a broker"), 2).expect("a topic");
        // Late in the file, where the next use may not overwrite it.
        (0..12).try_for_each(|_| wide.send(b"earlier")).and_then(|()| wide.send(SECRET)).expect("sent");
        let has_secret =
            |path: &PathBuf| fs.read_file(path).expect("a file").windows(SECRET.len()).any(|it| it == SECRET);
        assert!(shared_files(&fs).iter().any(has_secret));
        for second in 1..=60 {
            clock.advance(Duration::from_secs(1));
            (0..sends).filter(|_| second % seconds_per_send == 0).try_for_each(|_| wide.send(b"later")).expect("sent");
        }
        assert!(!shared_files(&fs).iter().any(has_secret), "{sends} sends every {seconds_per_send} s");
    }
}

#[test]
fn disk_budget_covers_the_shared_log_and_the_quarantine() {
    const BUDGET: u64 = 2 << 20;
    let fs = Simulated::new(1).without_write_back().with_allocation(Allocation::Sparse);
    image::open(&fs).and_then(|broker| broker.close(Duration::from_secs(60))).expect("a directory");
    let copy = || fs.create(Path::new("/data/quarantine/old-0.log"))?.write_at(&vec![1; 1 << 20], 0);
    fs.create_dir(Path::new("/data/quarantine")).and_then(|()| copy()).expect("written");
    let mut wide = Wide::of(builder(&fs, &clock()).disk_budget(BUDGET).open().expect("a broker"), 2).expect("a topic");
    let mut send = || wide.broker.housekeep().and_then(|_| wide.send(&[7; 3000]));
    let error = std::iter::repeat_with(&mut send).find_map(Result::err).expect("an error");
    assert!(error.is_full(), "{error}");
    let used: u64 = fs.files().iter().map(|path| fs.allocated(path).expect("a size")).sum();
    // A new index counts only from the next measurement on.
    assert!((BUDGET * 7 / 8..=BUDGET + 2 * 4096).contains(&used), "{used} bytes are used");
}
