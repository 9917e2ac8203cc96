//! Version 1 of the idempotent producer state (F-19, F-20), both from golden files and as the current release writes
//! it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, IdempotentProducer, Record, Topic};
use tempfile::TempDir;

use crate::bytes::{Batch, batches, crc32, le16, le32, le64, le128};
use crate::golden::{NOW, SEGMENT_BYTES, name};

const NAMED: u64 = 1 << 62;
/// A producer's name, its last sequence number, and the number of times it was opened.
const LOADER: (&str, u64, u16) = ("loader", 30, 2);
const SPARSE: (&str, u64, u16) = ("sparse", u64::MAX, 1);
/// Number of records in the log.
const END: u64 = 5;

#[test]
fn producer_resumes_after_its_last_v1_sequence() {
    for (what, home) in both() {
        let broker = open(home.path());
        let orders = broker.topic("orders").open().expect("opens");
        for (name, last, _) in [LOADER, SPARSE] {
            let mut producer = producer(&orders, name);
            assert_eq!(producer.last_sequence(0).expect("queried"), Some(last), "{name} of {what}");
            assert!(!producer.produce(last, Record::new("again")).expect("queried").is_new(), "{name} of {what}");
        }
        assert!(producer(&orders, LOADER.0).produce(31, Record::new("new")).expect("stored").is_new(), "{what}");
        assert_eq!(orders.offsets(0).expect("queried"), 0..END + 1, "{what}");
    }
}

#[test]
fn control_file_is_flagged_once_a_snapshot_exists() {
    // F-5, F-20. The golden files are older than the flag, and get it with their next write.
    let flags = |home: &Path| {
        let control = fs::read(partition(home).join("control")).expect("a control file");
        control.chunks(4096).max_by_key(|slot| le64(slot, 16)).expect("two slots")[13]
    };
    let (golden, fresh) = (golden(), fresh());
    assert_eq!((flags(golden.path()), flags(fresh.path())), (0, 1));
    let orders = open(golden.path()).topic("orders").open().expect("opens");
    orders.producer().expect("a producer").produce(Record::new("plain")).expect("sent");
    assert_eq!(flags(golden.path()), 1);
}

#[test]
fn producers_file_lists_id_and_epoch_per_name() {
    for ((what, home), version) in both().into_iter().zip([1, 2]) {
        // F-19
        let text = fs::read_to_string(home.path().join("producers")).expect("text");
        let (body, last) = text.split_at(text.trim_end().rfind('\n').expect("lines") + 1);
        assert_eq!(last, format!("crc32 {:08x}\n", crc32(body.as_bytes())), "F-19: {what}");
        let lines: Vec<_> = body.lines().collect();
        assert_eq!(lines[0], format!("headwater producers {version}"), "F-19: {what}");
        let ids = ids(home.path());
        assert!(ids.iter().all(|id| (NAMED..1 << 63).contains(id)) && ids[0] != ids[1], "F-19: {what}: {ids:x?}");
        assert_eq!(lines[1], format!("next {}", ids.iter().max().expect("two") + 1), "F-19: {what}");
        let topic = topic_id(home.path());
        for ((name, _, opened), (id, line)) in [LOADER, SPARSE].into_iter().zip(ids.iter().zip(&lines[2..])) {
            assert_eq!(*line, format!("producer {topic:032x} {name} epoch={} ids={id}", opened - 1), "F-19: {what}");
        }
    }
}

#[test]
fn batches_carry_producer_id_and_records_carry_sequence() {
    for (what, home) in both() {
        let segment = fs::read(partition(home.path()).join(format!("{:020}.log", 0))).expect("a segment");
        let ids = ids(home.path());
        let sent: Vec<_> = batches(&segment).iter().map(|(_, batch)| (batch.producer, numbers(batch))).collect();
        let (loader, sparse) = (ids[0].cast_signed(), ids[1].cast_signed());
        // F-12, F-19: batch sequences restart at 0 in each epoch, and are consecutive within it.
        let expected = [
            ((loader, 0, 0), vec![10]),
            ((loader, 0, 1), vec![20, 21]),
            ((loader, 1, 0), vec![30]),
            ((sparse, 0, 0), vec![u64::MAX]),
        ];
        assert_eq!(sent, expected, "{what}");
    }
}

#[test]
fn snapshot_holds_producer_state_up_to_its_offset() {
    for (what, home) in both() {
        // F-20
        let partition = partition(home.path());
        let bytes =
            fs::read(partition.join(format!("{END:020}.producers"))).expect("the snapshot was written on close");
        assert_eq!((&bytes[..8], le32(&bytes, 8)), (&b"HWPRODS\0"[..], 1), "F-20: {what}");
        let summed = [&bytes[..12], &bytes[16..]].concat();
        assert_eq!(le32(&bytes, 12), crc32(&summed), "F-20: checksum of {what}");
        assert_eq!((le128(&bytes, 16), le32(&bytes, 32)), (topic_id(home.path()), 0), "F-20: owner in {what}");
        assert_eq!((le32(&bytes, 36), le64(&bytes, 40)), (2, END), "F-20: count and offset in {what}");
        let ids = ids(home.path());
        let entry = |at: usize| {
            let head = (le64(&bytes, at), le64(&bytes, at + 8), le64(&bytes, at + 16), le64(&bytes, at + 24));
            (head, le16(&bytes, at + 32), bytes[at + 34], bytes[at + 35], le32(&bytes, at + 36))
        };
        let batch = |at: usize| (le32(&bytes, at), le32(&bytes, at + 4), le64(&bytes, at + 8));
        let now = NOW.0.unsigned_abs();
        // Only the current epoch is stored, and it has one batch.
        assert_eq!(entry(48), ((ids[0], now, 4, LOADER.1), 1, 1, 1, 0), "F-20: {what}");
        assert_eq!(batch(88), (0, 0, 3), "F-20: {what}");
        assert_eq!(entry(104), ((ids[1], now, 5, SPARSE.1), 0, 1, 1, 0), "F-20: {what}");
        assert_eq!((batch(144), bytes.len()), ((0, 0, 4), 160), "F-20: {what}");
    }
}

/// Returns the sequence number of each record in a batch, from the record's last header.
fn numbers(batch: &Batch) -> Vec<u64> {
    let number = |headers: &[(String, Option<Vec<u8>>)]| {
        let (name, value) = headers.last().expect("a header");
        assert_eq!(name, "hw-seq");
        u64::from_be_bytes(value.as_deref().expect("a value").try_into().expect("8 bytes"))
    };
    batch.records.iter().map(|record| number(&record.headers)).collect()
}

fn both() -> [(&'static str, TempDir); 2] {
    [("the golden directory", golden()), ("the output of this release", fresh())]
}

fn open(home: &Path) -> Broker {
    Broker::builder().data_dir(home).clock(Clock::manual(NOW)).min_free_bytes(0).open().expect("opens")
}

fn producer(topic: &Topic, name: &str) -> IdempotentProducer {
    topic.producer_builder().trust_sequence_numbers().build_idempotent(name).expect("a producer")
}

fn fresh() -> TempDir {
    let home = tempfile::tempdir().expect("a temporary directory");
    let broker = open(home.path());
    let orders =
        broker.topic("orders").segment_bytes(SEGMENT_BYTES).max_message_bytes(16_320).create().expect("created");
    let mut loader = producer(&orders, LOADER.0);
    loader.produce(10, Record::new("a")).expect("stored");
    loader.send_batch(&[(20, Record::new("b").header("trace", b"4bf9")), (21, Record::new("c"))]).expect("stored");
    producer(&orders, LOADER.0).produce(30, Record::new("d")).expect("stored");
    producer(&orders, SPARSE.0).produce(u64::MAX, Record::new("e")).expect("stored");
    broker.close(Duration::from_secs(60)).expect("closed");
    home
}

fn topic_id(home: &Path) -> u128 {
    let meta = fs::read_to_string(home.join("meta")).expect("meta is text");
    let id = meta.lines().find_map(|line| line.strip_prefix("topic orders id=")).expect("the topic");
    u128::from_str_radix(&id[..32], 16).expect("32 hexadecimal digits")
}

fn partition(home: &Path) -> PathBuf {
    home.join("topics").join(format!("{:032x}-0", topic_id(home)))
}

/// Returns the producer IDs, in the order of the producers' names.
fn ids(home: &Path) -> Vec<u64> {
    let text = fs::read_to_string(home.join("producers")).expect("text");
    let id = |line: &str| line.split_once("ids=").map(|(_, id)| id.parse().expect("one id"));
    text.lines().filter_map(id).collect()
}

// ── The golden files: a directory without its lock, and without the zeros at the end of each file ──

fn golden_home() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/producers-v1")
}

fn len_of(name: &str, len: usize) -> usize {
    match name {
        "control" => 8192,
        _ if name.ends_with(".log") => SEGMENT_BYTES as usize,
        _ => len,
    }
}

fn golden() -> TempDir {
    let home = tempfile::tempdir().expect("a temporary directory");
    fs::copy(golden_home().join("meta"), home.path().join("meta")).expect("copied");
    let partition = partition(home.path());
    fs::create_dir_all(&partition).expect("created");
    for entry in fs::read_dir(golden_home()).expect("golden files") {
        let from = entry.expect("an entry").path();
        let mut bytes = fs::read(&from).expect("a golden file");
        bytes.resize(len_of(name(&from), bytes.len()), 0);
        let is_of_broker = ["meta", "producers"].contains(&name(&from));
        let to = if is_of_broker { home.path() } else { &partition };
        fs::write(to.join(name(&from)), bytes).expect("written");
    }
    home
}

/// Generates the golden files. Run `HEADWATER_BLESS=1 cargo test --test compat -- --ignored bless_producers` once.
#[test]
#[ignore = "generates golden files"]
fn bless_producers() {
    if std::env::var_os("HEADWATER_BLESS").is_none() {
        return;
    }
    let to = golden_home();
    assert!(!to.exists(), "golden files are never regenerated, and {} exists", to.display());
    fs::create_dir_all(&to).expect("created");
    let home = fresh();
    let in_partition = fs::read_dir(partition(home.path())).expect("a directory");
    let mut files: Vec<_> = in_partition.map(|entry| entry.expect("an entry").path()).collect();
    files.retain(|path| !name(path).starts_with("spare-"));
    files.extend([home.path().join("meta"), home.path().join("producers")]);
    for path in files {
        let mut bytes = fs::read(&path).expect("a file");
        if len_of(name(&path), 0) > 0 {
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        }
        fs::write(to.join(name(&path)), bytes).expect("written");
    }
}
