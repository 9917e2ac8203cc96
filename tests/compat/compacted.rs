//! Compacted segments (F-22), both from golden files and as the current release writes them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, OwnedRecord, Record, Start, TopicConfig};
use tempfile::TempDir;

use crate::bytes::{Compacted, FIRST_FRAME, Header, Kind, batches, frames};
use crate::golden::{NOW, SEGMENT_BYTES, change, name};

const HOUR: Duration = Duration::from_secs(3600);
/// The first offset that was never compacted.
const ACTIVE: u64 = 14;

/// A data directory with the topic `state`, which was compacted.
struct Directory {
    what: &'static str,
    temp: TempDir,
}

impl Directory {
    fn golden() -> Self {
        Self::copy_of(&golden_home())
    }

    fn copy_of(home: &Path) -> Self {
        let this = Self { what: "the golden directory", temp: tempfile::tempdir().expect("a temporary directory") };
        let sizes = fs::read_to_string(home.join("sizes")).expect("the golden directory exists");
        for line in sizes.lines() {
            let (size, name) = line.split_once(' ').expect("a size and a name");
            let to = this.path().join(name);
            fs::create_dir_all(to.parent().expect("within the directory")).expect("created");
            let mut bytes = fs::read(home.join(name)).expect("a golden file");
            bytes.resize(size.parse().expect("a size"), 0);
            fs::write(to, bytes).expect("copied");
        }
        this
    }

    fn fresh() -> Self {
        let this =
            Self { what: "the output of this release", temp: tempfile::tempdir().expect("a temporary directory") };
        write(&this.path());
        this
    }

    fn path(&self) -> PathBuf {
        self.temp.path().join("data")
    }

    fn partition(&self) -> PathBuf {
        let found =
            fs::read_dir(self.path().join("topics")).expect("topics").map(|entry| entry.expect("an entry").path());
        found.into_iter().find(|path| path.join(segment(ACTIVE)).exists()).expect("F-22: the active segment")
    }

    fn compacted(&self) -> Vec<u8> {
        fs::read(self.partition().join(segment(0))).expect("F-22: the compacted segment has the first segment's name")
    }

    fn open(&self) -> Broker {
        open(&self.path(), Clock::manual(NOW))
    }
}

fn open(path: &Path, clock: Clock) -> Broker {
    Broker::builder().data_dir(path).clock(clock).min_free_bytes(0).open().expect("opens")
}

fn segment(base: u64) -> String {
    format!("{base:020}.log")
}

/// Writes three segments, and compacts the two sealed ones into one.
fn write(dir: &Path) {
    let clock = Clock::manual(NOW);
    let broker = open(dir, clock.clone());
    let mut config = TopicConfig::default();
    (config.segment_bytes, config.max_message_bytes) = (SEGMENT_BYTES, 16_000);
    (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
    (config.delete_retention, config.flush_interval) = (HOUR, None);
    let topic = broker.topic("state").config(config).create().expect("created");
    let mut producer = topic.producer().expect("a producer");
    let filler = [b'f'; 15_000];
    let of = |key: &'static [u8], value: &'static [u8], ms: i64| {
        Record::new(value).key(key).timestamp(headwater::Timestamp(NOW.0 + ms))
    };
    // Offsets 0 to 2: only the middle record survives.
    producer.send_batch(&[of(b"a", b"1", 1), of(b"b", b"2", 2), of(b"a", b"3", 3)]).expect("sent");
    // Offset 3: survives unchanged, with its header.
    producer.produce(of(b"c", b"4", 4).header("h", b"x")).expect("sent");
    // Offsets 4 and 5: a tombstone, which gets a delete horizon, and a value.
    let gone = Record::tombstone(b"d").timestamp(headwater::Timestamp(NOW.0 + 5));
    producer.send_batch(&[gone, of(b"a", b"5", 6)]).expect("sent");
    // Offsets 6 to 14: filler. The last record starts the third segment.
    for _ in 6..=ACTIVE {
        producer.produce(Record::new(&filler).key(b"bulk")).expect("sent");
    }
    drop(producer);
    clock.advance(HOUR);
    let kept = broker.housekeep().expect("compacted");
    assert_eq!(
        (kept.segments_compacted, kept.records_compacted),
        (2, 9),
        "two values of a, and all sealed filler records but the last"
    );
    drop(topic);
    broker.close(Duration::from_secs(60)).expect("closed");
}

fn read(broker: &Broker) -> BTreeMap<u64, OwnedRecord> {
    let mut consumer = broker.topic("state").open().expect("opens").consumer(Start::Earliest).build().expect("built");
    let mut read = BTreeMap::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("readable") {
        read.extend(batch.iter().map(|record| (record.offset(), record.to_owned_record())));
    }
    read
}

/// Checks the offsets that survive compaction, and the contents of all records except the filler.
fn expect_records(broker: &Broker, what: &str) {
    let read = read(broker);
    assert_eq!(read.keys().copied().collect::<Vec<_>>(), [1, 3, 4, 5, 13, 14], "F-22: {what}");
    let is = |offset: u64, key: &[u8], value: Option<&[u8]>, ms: i64| {
        let record = &read[&offset];
        assert_eq!(record.key.as_deref(), Some(key), "F-22: {what}");
        assert_eq!(record.value.as_deref(), value, "F-22: {what}");
        assert_eq!(record.timestamp.0, NOW.0 + ms, "F-22: the delete horizon must not change a timestamp: {what}");
    };
    is(1, b"b", Some(b"2"), 2);
    is(3, b"c", Some(b"4"), 4);
    is(4, b"d", None, 5);
    is(5, b"a", Some(b"5"), 6);
    assert_eq!(read[&3].headers, [("h".to_owned(), Some(b"x".to_vec()))], "F-22: {what}");
}

#[test]
fn compacted_segment_has_range_header_and_no_padding() {
    // F-22
    for directory in [Directory::golden(), Directory::fresh()] {
        let (file, what) = (directory.compacted(), directory.what);
        let header = Header::read(&file);
        let date = NOW.0 + 2 * HOUR.as_millis() as i64;
        let Some(Compacted { flags, end_offset, clean_to, delete_horizon: tombstones_go }) = header.compacted else {
            panic!("F-22: {what}")
        };
        assert_eq!((header.base_offset, flags, end_offset, clean_to), (0, 0, ACTIVE, ACTIVE), "F-22: {what}");
        assert_eq!(tombstones_go, date, "F-22: {what}");
        let found = frames(&file);
        assert!(found.iter().all(|frame| frame.kind == Kind::Batch), "F-22: no pad: {what}");
        assert_eq!(found.last().expect("a frame").end as u64, header.bytes, "F-22: {what}");
        assert_eq!((found[0].position, file.len() as u64), (FIRST_FRAME, header.bytes), "F-22: {what}");
        let batches: Vec<_> = batches(&file).into_iter().map(|(_, batch)| batch).collect();
        let spans: Vec<_> = batches.iter().map(|batch| (batch.base_offset, batch.last_offset_delta)).collect();
        assert_eq!(spans, [(0, 2), (3, 0), (4, 1), (13, 0)], "F-22: {what}");
        let offsets = |at: usize| batches[at].records.iter().map(|record| record.offset).collect::<Vec<_>>();
        assert_eq!((offsets(0), offsets(2)), (vec![1], vec![4, 5]), "F-22: {what}");
        assert_eq!((batches[0].attributes, batches[0].base_timestamp), (0, NOW.0 + 1), "F-22: {what}");
        assert_eq!((batches[0].max_timestamp, batches[2].max_timestamp), (NOW.0 + 2, NOW.0 + 6), "F-22: {what}");
        assert_eq!((batches[2].attributes, batches[2].base_timestamp), (64, date), "F-22: {what}");
        expect_records(&directory.open(), what);
    }
}

#[test]
fn interrupted_compaction_is_finished_or_discarded() {
    // F-22, F-17
    for directory in [Directory::golden(), Directory::fresh()] {
        let at = |base: u64, extension: &str| directory.partition().join(format!("{base:020}.{extension}"));
        let whole = directory.compacted();
        // Simulate a crash after the rename to `.swap`, while the replaced segments still exist.
        fs::rename(at(0, "log"), at(0, "swap")).expect("renamed");
        fs::write(at(0, "log"), b"covered").expect("written");
        fs::write(at(6, "log"), b"covered").expect("written");
        fs::write(at(ACTIVE - 1, "log"), b"covered").expect("written");
        fs::write(at(3, "cleaned"), b"not whole").expect("written");
        expect_records(&directory.open(), directory.what);
        assert!(directory.compacted() == whole, "F-22: {}", directory.what);
        let left = fs::read_dir(directory.partition()).expect("listed").map(|entry| entry.expect("an entry").path());
        let mut left: Vec<_> = left.map(|path| name(&path).to_owned()).collect();
        left.retain(|name| !name.ends_with(".index") && !name.starts_with("spare-"));
        left.sort();
        assert_eq!(left, [segment(0), segment(ACTIVE), "control".to_owned()], "F-22: {}", directory.what);
    }
}

#[test]
fn corrupt_swap_file_replaces_no_segment() {
    // F-22
    let directory = Directory::golden();
    let at = |extension: &str| directory.partition().join(format!("{:020}.{extension}", 0));
    fs::copy(at("log"), at("swap")).expect("copied");
    change(&at("swap"), |bytes| bytes[80] ^= 1);
    expect_records(&directory.open(), directory.what);
    assert!(!at("swap").exists(), "F-22");
    // If the swap file is the only copy, its corruption is reported.
    fs::rename(at("log"), at("swap")).expect("renamed");
    change(&at("swap"), |bytes| bytes[80] ^= 1);
    let broker = directory.open();
    let mut consumer = broker.topic("state").open().expect("opens").consumer(Start::Earliest).build().expect("built");
    let refusal = consumer.poll(Duration::ZERO).map(drop).expect_err("F-22: the segment is corrupt");
    assert!(refusal.is_corrupt(), "F-22: {refusal}");
}

/// `tests/data/compacted-v2-stubs` was written by the release that left stubs. Three idempotent librdkafka producers sent
/// one batch each, with a header on every record: `ann=v1, bob=v1`, then `ann=v2, bob=v2`, then `cy=v1` and its tombstone.
/// Compaction turned `bob=v1` into a stub.
#[test]
fn compaction_removes_legacy_stubs_and_keeps_tombstones() {
    // F-22
    let directory = Directory::copy_of(&golden_home().with_file_name("compacted-v2-stubs"));
    let flags =
        || Header::read(&first_segment(&directory.path())).compacted.expect("F-22: the segment is compacted").flags;
    assert_eq!(flags(), 0b01, "F-22");
    let broker = directory.open();
    let topic = broker.topic("users").open().expect("opens");
    assert_eq!(broker.housekeep().expect("compacted").records_compacted, 1);
    let (mut consumer, mut read) = (topic.consumer(Start::Earliest).build().expect("built"), Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("readable") {
        read.extend(batch.iter().map(|record| (record.offset(), record.is_tombstone())));
    }
    assert_eq!(read, [(2, false), (3, false), (5, true)]);
    assert_eq!(flags(), 0b11, "F-22");
    assert_eq!(broker.housekeep().expect("compacted").segments_compacted, 0, "the stubs are removed only once");
}

#[test]
fn emptied_idempotent_batch_keeps_its_last_sequence() {
    // F-22
    let (temp, clock) = (tempfile::tempdir().expect("a temporary directory"), Clock::manual(NOW));
    let broker = open(temp.path(), clock.clone());
    let topic = broker.topic("state").segment_bytes(SEGMENT_BYTES).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.create().expect("created");
    let mut named = topic.producer_builder().build_idempotent("loader").expect("a producer");
    named.produce(77, Record::new("old").key("k")).expect("sent");
    topic.producer().expect("a producer").produce(Record::new("new").key("k")).expect("sent");
    clock.advance(topic.config().expect("known").segment_age);
    broker.housekeep().expect("compacted");
    let (_, emptied) = batches(&first_segment(temp.path())).remove(0);
    assert_eq!((emptied.attributes, emptied.base_timestamp, emptied.records.len()), (1 << 14, 77, 0), "F-22");
}

/// Reads the compacted segment at offset 0 of the only partition that has one.
fn first_segment(data: &Path) -> Vec<u8> {
    let partitions = fs::read_dir(data.join("topics")).expect("topics").map(|entry| entry.expect("an entry").path());
    let mut segments = partitions.filter_map(|partition| fs::read(partition.join(segment(0))).ok());
    segments.find(|file| Header::read(file).compacted.is_some()).expect("a compacted segment")
}

fn golden_home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/compacted-v2")
}

/// Generates `tests/data/compacted-v2` from the output of the current release.
pub(crate) fn bless() {
    let to = golden_home();
    assert!(!to.exists(), "a golden directory is never regenerated, and {} exists", to.display());
    let fresh = Directory::fresh();
    let home = fresh.partition();
    let mut files: Vec<PathBuf> =
        fs::read_dir(&home).expect("listed").map(|entry| entry.expect("an entry").path()).collect();
    files.retain(|path| !name(path).starts_with("spare-"));
    files.push(fresh.path().join("meta"));
    files.sort();
    let mut sizes = String::new();
    for path in files {
        let mut bytes = fs::read(&path).expect("a file");
        let name = path.strip_prefix(fresh.path()).expect("within").to_str().expect("plain").replace('\\', "/");
        sizes += &format!("{} {name}\n", bytes.len());
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        let target = to.join(name);
        fs::create_dir_all(target.parent().expect("within")).expect("created");
        fs::write(target, bytes).expect("written");
    }
    fs::write(to.join("sizes"), sizes).expect("written");
}
