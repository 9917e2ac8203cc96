//! The shared write-ahead log (F-36 to F-38, F-59 and F-60), in a directory that a power cut has left.
//!
//! Each of the topic's three partitions has three acked records that are only in the shared log. Partitions 0 and 1 have
//! an earlier record in their segment, and partition 2 has no segment at all.

use std::collections::BTreeMap;
use std::fs;
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::inspect::{self, Item};
use headwater::time::Clock;
use headwater::{Alert, Broker, Error, OnCorruption, Record, ShutdownKind};

use crate::bytes::{FIRST_FRAME, Header, batches, crc32, le16, le32, le64, le128, write_checksum};
use crate::golden::{Directory, NOW, SEGMENT_BYTES, change, name};
use crate::{open, read};

const GOLDEN: &str = "wal-v1";
/// The same records, with `wal-list`.
const LISTED: &str = "wal-list-v1";
const PAGE: usize = 4096;
const COMMITS: usize = 3;

/// The values of each partition.
type Values = BTreeMap<u32, Vec<String>>;

fn early() -> Values {
    (0..2).map(|partition| (partition, vec![format!("early {partition}")])).collect()
}

/// Returns the values that the partitions have after the first `commits` commits.
fn values(commits: usize) -> Values {
    let mut values = early();
    for (commit, partition) in (0..commits).flat_map(|commit| (0..3).map(move |partition| (commit, partition))) {
        values.entry(partition).or_default().push(format!("commit {commit} of {partition}"));
    }
    values
}

fn fresh() -> Directory {
    let disk = Simulated::new(1).without_write_back();
    let open = || Broker::builder().fs(disk.clone()).data_dir("/data").clock(Clock::manual(NOW)).open().expect("opens");
    let send = |broker: &Broker, values: Values| {
        let topic = broker.topic("events").partitions(3).segment_bytes(SEGMENT_BYTES).open_or_create();
        let last = values.iter().map(|(at, values)| Record::new(&values[values.len() - 1]).partition(*at));
        topic.expect("a topic").producer().expect("a producer").send_batch(&last.collect::<Vec<_>>()).expect("sent");
    };
    let broker = open();
    send(&broker, early());
    broker.close(Duration::from_secs(60)).expect("closed");
    let broker = open();
    (1..=COMMITS).for_each(|commits| send(&broker, values(commits)));
    Directory::of_simulated(&disk.crash(0), Path::new("/data"))
}

fn all() -> [Directory; 3] {
    [Directory::restore(GOLDEN), Directory::restore(LISTED), fresh()]
}

/// Generates `tests/data/wal-list-v1` from the output of the current release.
pub(crate) fn bless() {
    fresh().save(LISTED);
}

fn wal_files(directory: &Directory) -> Vec<PathBuf> {
    directory.snapshot().into_keys().filter(|path| name(path).starts_with("wal-") && name(path) != "wal-list").collect()
}

fn wal_file(directory: &Directory) -> PathBuf {
    let [path] = &wal_files(directory)[..] else { panic!("{} must have one shared file", directory.what) };
    path.clone()
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into()
}

fn recovered(broker: &Broker) -> Values {
    let texts = |records: Vec<(u64, headwater::OwnedRecord)>| {
        records.iter().map(|(_, record)| text(record.value.as_deref().expect("a value"))).collect()
    };
    read(broker).expect("readable").into_iter().map(|(partition, records)| (partition, texts(records))).collect()
}

/// Returns the values that inspection finds, and the number of torn partitions. No segment may be corrupt.
fn inspected(directory: &Directory) -> (Values, usize) {
    let inspection = inspect::Directory::open(directory.path()).expect("opens");
    let (mut values, mut torn) = (Values::new(), 0);
    for partition in inspection.partitions() {
        let report = inspection.read(&partition, |item| {
            let Item::Record(record) = item else { panic!("{item:?} in {}", directory.what) };
            values.entry(partition.partition).or_default().push(text(record.value()));
            ControlFlow::Continue(())
        });
        torn += usize::from(report.expect("readable").torn.is_some());
    }
    (values, torn)
}

/// Returns the file and position of each corruption that inspection finds in the shared log.
fn corruption(directory: &Directory) -> Vec<(PathBuf, u64)> {
    let inspection = inspect::Directory::open(directory.path()).expect("opens");
    inspection.wal_corruption().iter().map(|found| (found.path.clone(), found.position)).collect()
}

fn wal_alerts(broker: &Broker) -> Vec<(PathBuf, u64)> {
    let mut alerts = broker.alerts().expect("alerts");
    let corrupt = |alert| match alert {
        Alert::WalCorrupt { path, position } => Some((path, position)),
        _ => None,
    };
    std::iter::from_fn(|| alerts.try_recv().expect("an alert or none")).filter_map(corrupt).collect()
}

/// An entry of a shared file (F-37).
struct Entry {
    /// The bytes of the whole entry in its file.
    place: Range<usize>,
    topic: u128,
    partition: u32,
    generation: u64,
    base_offset: u64,
    segment_bytes: u32,
    position: usize,
    end_offset: u64,
    frames: Vec<u8>,
}

/// Reads an intact shared file, and returns the entries of each commit.
fn commits(file: &[u8]) -> Vec<Vec<Entry>> {
    assert_eq!(&file[..8], b"HWWALOG\0", "F-36: magic");
    assert_eq!((le32(file, 8), le32(file, 28)), (1, crc32(&file[..28])), "F-36: version and checksum");
    assert_eq!(file[..512], file[512..1024], "F-36: two copies of the header");
    assert!(file[32..512].iter().chain(&file[1024..PAGE]).all(|byte| *byte == 0), "F-36: zeros");
    let (mut commits, mut entries, mut start, mut at) = (Vec::new(), Vec::new(), PAGE, PAGE);
    while at < file.len() && le64(file, at) == le64(file, 12) {
        let entry = &file[at..at + 72 + le32(file, at + 12) as usize];
        let covered = [&(at as u64).to_le_bytes(), &entry[12..]].concat();
        assert_eq!(le32(entry, 8), crc32(&covered), "F-37: checksum");
        assert_eq!(usize::from(le16(entry, 36)) * PAGE, start, "F-37: position of the commit");
        assert!(entry.len().is_multiple_of(8) && le16(entry, 38) <= 3, "F-37: length and flags");
        entries.push(Entry {
            place: at..at + entry.len(),
            topic: le128(entry, 16),
            partition: le32(entry, 32),
            generation: le64(entry, 40),
            base_offset: le64(entry, 48),
            segment_bytes: le32(entry, 56),
            position: le32(entry, 60) as usize,
            end_offset: le64(entry, 64),
            frames: entry[72..].to_vec(),
        });
        at += entry.len();
        if le16(entry, 38) & 1 == 1 {
            start = at.next_multiple_of(PAGE);
            assert!(file[at..start].iter().all(|byte| *byte == 0), "F-37: padding");
            commits.push(std::mem::take(&mut entries));
            at = start;
        }
    }
    assert!(entries.is_empty(), "F-37: the last entry of a commit is flagged");
    commits
}

/// Flips a bit in the frames of the entry of partition 1 in one commit. Returns the file and the entry's position.
fn corrupt_entry(directory: &Directory, commit: usize) -> (PathBuf, u64) {
    let path = wal_file(directory);
    let place = commits(&fs::read(&path).expect("a file"))[commit][1].place.clone();
    change(&path, |bytes| bytes[place.end - 10] ^= 1);
    (path, place.start as u64)
}

#[test]
fn records_that_only_the_shared_log_has_are_recovered() {
    for directory in all() {
        let broker = open(&directory);
        assert_eq!(recovered(&broker), values(COMMITS), "{}", directory.what);
        for report in broker.topic("events").open().expect("opens").recovery() {
            assert_eq!((report.ended, &report.torn), (ShutdownKind::MachineDied, &None), "{}", directory.what);
        }
        assert_eq!(broker.alerts().expect("alerts").try_recv().expect("open"), None, "{}", directory.what);
        broker.close(Duration::from_secs(60)).expect("closed");
        assert_eq!(wal_files(&directory), [] as [PathBuf; 0], "F-36: a clean close of {}", directory.what);
        assert_eq!(recovered(&open(&directory)), values(COMMITS), "{}", directory.what);
    }
    // Without the list, nothing shows that a file is missing.
    let directory = Directory::restore(GOLDEN);
    fs::remove_file(wal_file(&directory)).expect("removed");
    assert_eq!(recovered(&open(&directory)), early(), "the segments have more");
}

/// Returns the two slots of each partition's control file, the newer one first.
fn control_slots(directory: &Directory) -> Vec<[Vec<u8>; 2]> {
    let controls = directory.snapshot().into_iter().filter(|(path, _)| name(path) == "control");
    let slots = controls.map(|(_, bytes)| [0, PAGE].map(|at| bytes[at..at + 108].to_vec()));
    slots.map(|[a, b]| if le64(&a, 16) > le64(&b, 16) { [a, b] } else { [b, a] }).collect()
}

#[test]
fn list_names_the_shared_file_and_control_files_name_the_run() {
    for directory in [Directory::restore(LISTED), fresh()] {
        let list = fs::read(directory.path().join("wal-list")).expect("a list");
        let (path, file) = (wal_file(&directory), fs::read(wal_file(&directory)).expect("a file"));
        assert_eq!((&list[..8], le32(&list, 8), le32(&list, 12)), (&b"HWWALST\0"[..], 1, 1), "F-59: one file");
        assert_eq!((le32(&list, 508), &list[PAGE..]), (crc32(&list[..508]), &list[..512]), "F-59: two copies");
        assert_eq!(name(&path), format!("wal-{}.redo", le64(&list, 40)), "F-36");
        let run = le64(&list, 48);
        assert_eq!((le64(&list, 24), le64(&list, 32)), (run - 1, run + 1), "F-59: two runs have used the list");
        assert_eq!((&list[56..72], le32(&list, 72) as usize), (&file[12..28], file.len()), "F-59: header and length");
        assert!(le32(&list, 76) as usize <= (1 + COMMITS) * PAGE, "F-59: fsynced position");
        assert_eq!(control_slots(&directory).len(), 3);
        for [slot, _] in control_slots(&directory) {
            assert_eq!((le32(&slot, 8), le64(&slot, 96), le32(&slot, 104)), (2, run, crc32(&slot[..104])), "F-60");
        }
        let broker = open(&directory);
        recovered(&broker);
        broker.close(Duration::from_secs(60)).expect("closed");
        assert!(control_slots(&directory).iter().flatten().all(|slot| le32(slot, 8) == 1), "F-60: a clean close");
    }
}

#[test]
fn entries_are_copies_of_frames_that_replay_writes_back() {
    for directory in all() {
        let commits = commits(&fs::read(wal_file(&directory)).expect("a file"));
        assert_eq!(commits.iter().map(Vec::len).collect::<Vec<_>>(), [3; COMMITS], "{}", directory.what);
        assert!(directory.segments("events", 2).is_empty(), "{}", directory.what);
        recovered(&open(&directory));
        for entry in commits.iter().flatten() {
            let (_, segment) = directory.segments("events", entry.partition).remove(0);
            let header = Header::read(&segment);
            let expected = (directory.topic_id("events"), header.generation, header.base_offset, header.bytes);
            let found = (entry.topic, entry.generation, entry.base_offset, u64::from(entry.segment_bytes));
            assert_eq!(found, expected, "F-37: the segment's header in {}", directory.what);
            let place = entry.position..entry.position + entry.frames.len();
            assert!(place.start >= FIRST_FRAME && segment[place.clone()] == entry.frames, "F-38: the frames");
            // Each batch has one record.
            let batches = batches(&segment).iter().filter(|(frame, _)| frame.end <= place.end).count();
            assert_eq!(entry.end_offset, batches as u64, "F-37: end offset in {}", directory.what);
        }
    }
}

#[test]
fn inspection_and_backup_replay_the_shared_log_and_change_no_file() {
    for directory in all() {
        let before = directory.snapshot();
        assert_eq!(inspected(&directory), (values(COMMITS), 0), "F-38: {}", directory.what);
        assert_eq!(corruption(&directory), []);
        let backup = Directory::empty();
        Broker::builder().data_dir(directory.path()).min_free_bytes(0).backup(backup.path()).expect("a backup");
        assert!(before == directory.snapshot(), "a file of {} was changed", directory.what);
        assert_eq!(wal_files(&backup), [] as [PathBuf; 0], "F-4");
        assert_eq!(recovered(&open(&backup)), values(COMMITS), "the backup of {}", directory.what);
    }
}

#[test]
fn invalid_entry_in_the_last_commit_is_a_torn_write() {
    let directory = Directory::restore(GOLDEN);
    corrupt_entry(&directory, COMMITS - 1);
    let mut expected = values(COMMITS);
    expected.entry(1).or_default().pop();
    assert_eq!((inspected(&directory), corruption(&directory)), ((expected.clone(), 0), Vec::new()), "F-37");
    let broker = open(&directory);
    assert_eq!((recovered(&broker), wal_alerts(&broker)), (expected, Vec::new()), "F-37");
}

#[test]
fn invalid_entry_before_the_last_commit_is_reported_and_its_file_is_kept() {
    let directory = Directory::restore(GOLDEN);
    let (path, position) = corrupt_entry(&directory, 1);
    let bytes = fs::read(&path).expect("a file");
    assert_eq!(corruption(&directory), [(path.clone(), position)], "F-37");
    let inspection = inspect::Directory::open(directory.path()).expect("opens");
    let report = inspection.read(&inspection.partitions()[1], |_| ControlFlow::Continue(())).expect("readable");
    assert_eq!((report.records, report.damaged, report.torn), (values(COMMITS)[&1].len() as u64 - 1, 1, None));

    let (builder, backup) = (|| Broker::builder().data_dir(directory.path()).min_free_bytes(0), Directory::empty());
    let refused = builder().backup(backup.path()).expect_err("the shared log is corrupt");
    assert!(matches!(&refused, Error::Damaged(found) if found.path == path), "{refused}");
    let report = builder().on_corruption(OnCorruption::Skip).backup(backup.path()).expect("a backup");
    let [in_wal, lost] = &report.skipped[..] else { panic!("{report:?}") };
    assert_eq!((in_wal.position, lost.from, lost.to), (position, 2, 3));

    let broker = open(&directory);
    let lost = read(&broker).expect_err("one batch is lost");
    assert!(matches!(&lost, Error::Damaged(lost) if (lost.from, lost.to) == (2, 3)), "{lost}");
    assert_eq!(wal_alerts(&broker), [(path.clone(), position)], "F-37");
    broker.close(Duration::from_secs(60)).expect("closed");
    assert!(name(&wal_file(&directory)).starts_with(&format!("{}.corrupt.", name(&path))), "F-37");
    assert!(fs::read(wal_file(&directory)).expect("a file") == bytes);
    assert_eq!((corruption(&directory), wal_alerts(&open(&directory))), (Vec::new(), Vec::new()));
}

#[test]
fn one_valid_copy_of_the_header_is_enough_and_none_is_corruption() {
    for (zeroed, is_corrupt) in [(0..512, false), (512..PAGE, false), (0..PAGE, true)] {
        let directory = Directory::restore(GOLDEN);
        let path = wal_file(&directory);
        change(&path, |bytes| bytes[zeroed.clone()].fill(0));
        let expected = if is_corrupt { (early(), vec![(path, 0)]) } else { (values(COMMITS), Vec::new()) };
        assert_eq!((inspected(&directory).0, corruption(&directory)), expected, "F-36: {zeroed:?}");
        let broker = open(&directory);
        assert_eq!((recovered(&broker), wal_alerts(&broker)), expected, "F-36: {zeroed:?}");
    }
}

#[test]
fn shared_file_of_a_later_version_is_rejected_and_nothing_changes() {
    let directory = Directory::restore(GOLDEN);
    change(&wal_file(&directory), |bytes| {
        for copy in bytes.chunks_mut(512).take(2) {
            copy[8] = 2;
            write_checksum(copy, 28);
        }
    });
    let before = directory.snapshot();
    let builder = || Broker::builder().data_dir(directory.path());
    let errors = [
        builder().open().err(),
        builder().backup(Directory::empty().path()).err(),
        inspect::Directory::salvage(directory.path()).err(),
    ];
    for error in errors {
        assert!(matches!(error, Some(Error::UnsupportedVersion { found: 2, supported: 1, .. })), "F-18: {error:?}");
    }
    assert!(before == directory.snapshot(), "F-18: a file was changed");
}

#[test]
fn meta_that_omits_a_partition_with_records_only_in_the_shared_log_is_outdated() {
    let directory = Directory::restore(GOLDEN);
    change(&directory.path().join("meta"), |bytes| {
        let meta = text(bytes).replace("partitions=3", "partitions=2");
        let body = &meta[..meta.rfind("crc32 ").expect("a checksum")];
        *bytes = format!("{body}crc32 {:08x}\n", crc32(body.as_bytes())).into_bytes();
    });
    let refused = Broker::open(directory.path()).expect_err("F-4: partition 2 has records");
    assert!(refused.to_string().contains("is outdated"), "{refused}");
    assert_eq!(inspect::Directory::salvage(directory.path()).expect("opens").partitions().len(), 3);
}

#[test]
fn replay_leaves_everything_before_the_recovery_point_alone() {
    // An earlier release ignores the shared file, and appends where its entries belong.
    let directory = Directory::restore(GOLDEN);
    let (path, aside) = (wal_file(&directory), directory.path().join("aside"));
    fs::rename(&path, &aside).expect("renamed");
    let broker = open(&directory);
    let mut producer = broker.topic("events").open().expect("opens").producer().expect("a producer");
    producer.produce(Record::new("new").partition(0)).expect("sent");
    broker.close(Duration::from_secs(60)).expect("closed");
    fs::rename(&aside, &path).expect("renamed");
    assert_eq!(inspected(&directory).0[&0], ["early 0", "new"], "F-38");
    assert_eq!(recovered(&open(&directory))[&0], ["early 0", "new"], "F-38");
}
