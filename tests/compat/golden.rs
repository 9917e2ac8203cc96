//! The golden directories: their contents, how they were generated, and how they are restored to disk.
//!
//! A golden file is stored in `tests/data` without its trailing zeros, and `sizes` lists its full length. This keeps
//! half-empty segments small, while a restored copy is byte for byte what the broker wrote.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Broker, Offset, OwnedRecord, Record, Start, Timestamp, TopicName, TopicPartition};
use tempfile::TempDir;

pub(crate) const SEGMENT_BYTES: u64 = 64 << 10;
pub(crate) const PARTITIONS: u32 = 2;
/// The name of the consumer group. `COMMITTED` has its offsets by partition.
pub(crate) const GROUP: &str = "readers";
pub(crate) const COMMITTED: [Offset; 2] = [7, 3];
/// The time of the manual clock when the directory was written.
pub(crate) const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// Returns the batches of one partition of the topic `events`.
pub(crate) fn contents(partition: u32) -> Vec<Vec<OwnedRecord>> {
    let record = |key: Option<&[u8]>, value: Option<&[u8]>, ms: i64| OwnedRecord {
        key: key.map(<[u8]>::to_vec),
        value: value.map(<[u8]>::to_vec),
        headers: Vec::new(),
        timestamp: Timestamp(NOW.0 + ms),
    };
    if partition == 1 {
        let numbered = |i: u8| vec![record(Some(&[b'k', b'0' + i]), Some(&[i; 3]), i64::from(i) * 1000)];
        return (0..3).map(numbered).collect();
    }
    let headers = vec![
        ("trace".to_owned(), Some(b"4bf9".to_vec())),
        ("trace".to_owned(), Some(Vec::new())),
        (String::new(), None),
        ("größe".to_owned(), Some(vec![0, 255])),
    ];
    // Medium records share an index entry. Each large record spans several index intervals.
    let medium = |i: u8| vec![record(Some(b"medium"), Some(&[b'0' + i; 3_000]), 2_000 + i64::from(i))];
    let large = |i: u8| vec![record(Some(b"large"), Some(&[b'a' + i; 16_000]), 2_010 + i64::from(i))];
    vec![
        vec![record(Some(b"customer-9"), Some(b"paid 19.90"), 0)],
        vec![OwnedRecord { headers, ..record(None, Some(b"with headers"), 1) }],
        vec![record(Some(b"customer-9"), None, 2)],
        // A batch with edge cases: timestamps out of order and before 1970, and empty versus null fields.
        vec![
            record(None, Some(b""), 1_000),
            record(Some(b""), Some(b"an empty key"), 500),
            OwnedRecord { timestamp: Timestamp(-1), ..record(None, None, 0) },
        ],
        medium(0),
        medium(1),
        medium(2),
        medium(3),
        // A timestamp that is earlier than those of the preceding records.
        vec![record(Some(b"medium"), Some(&[b'4'; 3_000]), 1_500)],
        large(0),
        large(1),
        // The first record of the second segment.
        large(2),
        vec![record(Some(b"customer-1"), Some(b"the last"), 3_000)],
    ]
}

/// A temporary data directory.
pub(crate) struct Directory {
    /// A description of the directory for assertion messages.
    pub(crate) what: &'static str,
    temp: TempDir,
}

impl Directory {
    /// The description of the golden directory in assertion messages.
    pub(crate) const GOLDEN: &str = "the golden directory";

    /// Returns a copy of the golden directory of format version 1.
    pub(crate) fn golden() -> Self {
        Self::restore("v1")
    }

    /// Returns a path for the output of the current release. Nothing exists there yet.
    pub(crate) fn empty() -> Self {
        Self { what: "the output of this release", temp: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Returns a copy of the golden directory `tests/data/<golden>`.
    pub(crate) fn restore(golden: &str) -> Self {
        let this = Self { what: Self::GOLDEN, ..Self::empty() };
        let from = golden_home(golden);
        let sizes = fs::read_to_string(from.join(SIZES)).expect("the golden directory exists");
        for line in sizes.lines() {
            let (size, name) = line.split_once(' ').expect("a size and a name");
            let mut bytes = fs::read(from.join(name)).expect("a golden file");
            bytes.resize(size.parse().expect("a size"), 0);
            create(&this.path().join(name), &bytes);
        }
        this
    }

    /// Stores this directory as the golden directory `tests/data/<golden>`.
    pub(crate) fn save(&self, golden: &str) {
        let to = golden_home(golden);
        assert!(!to.exists(), "a golden directory is never regenerated, and {} exists", to.display());
        let mut sizes = String::new();
        for (path, mut bytes) in files(&self.path()) {
            let name = path.strip_prefix(self.path()).expect("within").to_str().expect("plain").replace('\\', "/");
            sizes += &format!("{} {name}\n", bytes.len());
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
            create(&to.join(name), &bytes);
        }
        fs::write(to.join(SIZES), sizes).expect("written");
    }

    /// Returns a copy of the data directory `dir` of a simulated disk.
    pub(crate) fn of_simulated(disk: &Simulated, dir: &Path) -> Self {
        let this = Self::empty();
        for path in disk.files() {
            create(&this.path().join(path.strip_prefix(dir).expect("within")), &disk.read_file(&path).expect("a file"));
        }
        this
    }

    /// Returns a simulated disk that durably has a copy of this directory at `dir`.
    pub(crate) fn to_simulated(&self, dir: &Path) -> Simulated {
        let disk = Simulated::new(0);
        for (path, bytes) in files(&self.path()) {
            let path = dir.join(path.strip_prefix(self.path()).expect("within"));
            disk.create_dir(path.parent().expect("within a directory")).expect("created");
            let file = disk.create(&path).expect("created");
            file.write_at(&bytes, 0).and_then(|()| file.sync_data()).expect("written");
            path.ancestors().skip(1).try_for_each(|parent| disk.sync_dir(parent)).expect("fsynced");
        }
        disk
    }

    /// Returns a copy of the golden directory, with the version 2 offsets topic that release 0.2 wrote to it.
    pub(crate) fn golden_with_offsets() -> Self {
        let this = Self::golden();
        let to = this.partition("__consumer_offsets", 0);
        for (path, golden) in files(&golden_offsets()) {
            change(&to.join(name(&path)), |bytes| {
                bytes.fill(0);
                bytes[..golden.len()].copy_from_slice(&golden);
            });
        }
        this
    }

    /// Returns a directory with the golden directory's records, written by the current release.
    pub(crate) fn fresh() -> Self {
        let this = Self::empty();
        write(&this.path());
        this
    }

    /// Returns a golden and a fresh directory, because every rule must hold for both.
    pub(crate) fn both() -> [Self; 2] {
        [Self::golden(), Self::fresh()]
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.temp.path().join("data")
    }

    /// Returns the directory of a partition, using the topic ID in `meta` (F-3, F-4).
    pub(crate) fn partition(&self, topic: &str, partition: u32) -> PathBuf {
        self.path().join("topics").join(format!("{:032x}-{partition}", self.topic_id(topic)))
    }

    pub(crate) fn topic_id(&self, topic: &str) -> u128 {
        let meta = fs::read_to_string(self.path().join("meta")).expect("meta is text");
        let id = meta.lines().find_map(|line| line.strip_prefix(&format!("topic {topic} id="))).expect("the topic");
        u128::from_str_radix(&id[..32], 16).expect("32 hexadecimal digits")
    }

    /// Returns the path and the bytes of each segment of a partition, in order.
    pub(crate) fn segments(&self, topic: &str, partition: u32) -> Vec<(PathBuf, Vec<u8>)> {
        let is_segment = |path: &PathBuf| name(path).ends_with(".log") && !name(path).starts_with("spare-");
        let paths = files(&self.partition(topic, partition)).into_keys().filter(is_segment);
        paths.map(|path| (path.clone(), fs::read(path).expect("a segment"))).collect()
    }

    /// Returns the bytes of all files except `LOCK`, `activity` and the empty marker of F-80, which any open may write.
    pub(crate) fn snapshot(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = files(&self.path());
        files.remove(&self.path().join("LOCK"));
        files.remove(&self.path().join("activity"));
        let marker = self.path().join("housekeeping-");
        files.retain(|path, bytes| {
            !(bytes.is_empty() && path.to_string_lossy().starts_with(&*marker.to_string_lossy()))
        });
        files
    }
}

/// Writes a file, and creates its directory if necessary.
fn create(path: &Path, bytes: &[u8]) {
    fs::create_dir_all(path.parent().expect("within a directory")).expect("created");
    fs::write(path, bytes).expect("written");
}

/// Changes a file in place.
pub(crate) fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("the file exists");
    change(&mut bytes);
    fs::write(path, bytes).expect("written");
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let bytes = fs::read(&path).expect("a file");
            found.insert(path, bytes);
        }
    }
    found
}

/// Writes [`contents`] to `dir`, commits some of the records for the group, and closes the broker cleanly.
fn write(dir: &Path) {
    let broker = Broker::builder().data_dir(dir).clock(Clock::manual(NOW)).min_free_bytes(0).open().expect("opened");
    broker
        .topic("empty")
        .segment_bytes(SEGMENT_BYTES)
        .max_message_bytes(16_320)
        .flush_interval(None)
        .create()
        .expect("created");
    let events = broker
        .topic("events")
        .partitions(PARTITIONS)
        .segment_bytes(SEGMENT_BYTES)
        .max_message_bytes(16_320)
        .flush_messages(1000);
    let events = events.create().expect("created");
    let mut producer = events.producer().expect("a producer");
    for partition in 0..PARTITIONS {
        for batch in contents(partition) {
            let records: Vec<Record> = batch.iter().map(|record| record.as_record().partition(partition)).collect();
            producer.send_batch(&records).expect("sent");
        }
    }
    drop(producer);
    let mut readers =
        broker.consumer(GROUP, Start::Earliest).topics(["events"]).max_poll_records(5).build().expect("a consumer");
    for _ in 0..2 {
        readers.poll(Duration::ZERO).expect("readable").expect("five records").commit().expect("committed");
    }
    drop(readers);
    // Once a partition has a second segment, two more files are preallocated (F-15).
    let deadline = Instant::now() + Duration::from_secs(60);
    let home = dir.join("topics").join(format!("{}-0", events.id()));
    while spares(&home).values().filter(|bytes| bytes.len() as u64 == SEGMENT_BYTES).count() < 2 {
        assert!(Instant::now() < deadline, "no segments were preallocated in {}", home.display());
        std::thread::yield_now();
    }
    drop(events);
    broker.close(Duration::from_secs(60)).expect("closed");
}

/// Returns the preallocated segment files of a partition.
pub(crate) fn spares(partition: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut spares = files(partition);
    spares.retain(|path, _| name(path).starts_with("spare-"));
    spares
}

pub(crate) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).expect("a plain name")
}

fn golden_home(golden: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(golden)
}

fn golden_offsets() -> PathBuf {
    golden_home("offsets-v2")
}

/// The metadata of the commit in the version 2 golden offsets. `LATER` is the time of that commit.
pub(crate) const NOTE: &str = "set by the golden directory";
pub(crate) const LATER: Timestamp = Timestamp(NOW.0 + 5);

/// Generates `tests/data/offsets-v2` by committing offsets in a copy of the golden directory.
pub(crate) fn bless_offsets() {
    let to = golden_offsets();
    assert!(!to.exists(), "a golden directory is never regenerated, and {} exists", to.display());
    let directory = Directory::golden();
    let broker = Broker::builder().data_dir(directory.path()).clock(Clock::manual(LATER)).min_free_bytes(0).open();
    let broker = broker.expect("opened");
    let events = |partition| TopicPartition { topic: TopicName::new("events").expect("a name"), partition };
    broker.group(GROUP).set_offsets(&[(events(0), 9)], NOTE).expect("set");
    broker.group("gone").set_offsets(&[(events(0), 1), (events(1), 1)], "").expect("set");
    broker.group("gone").delete().expect("deleted");
    broker.close(Duration::from_secs(60)).expect("closed");
    fs::create_dir_all(&to).expect("created");
    for (path, mut bytes) in files(&directory.partition("__consumer_offsets", 0)) {
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        fs::write(to.join(name(&path)), bytes).expect("written");
    }
}

const SIZES: &str = "sizes";

/// Generates `tests/data/v1` from the output of the current release.
pub(crate) fn bless() {
    Directory::fresh().save("v1");
}
