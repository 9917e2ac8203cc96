//! Files that the application implements or changes. Whatever it does in safe code, the broker accesses no other memory, and
//! the bytes that a reader has borrowed stay as they are.

use std::io::Result;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use headwater::fs::{Disk, File, Fs, Region, Simulated};
use headwater::{Broker, Record};

use crate::support::{
    DATA, TEST_TIMEOUT, directory, numbered, open_on, reader, segments, simulated_fs, small_topic, unsynced_producer,
    values,
};

/// Implements methods by calling those of `self.inner`.
macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($argument: $type),*) -> $result {
            self.inner.$name($($argument),*)
        }
    )*};
}

static WRITTEN_BACK: Mutex<Vec<(Box<Path>, Range<u64>)>> = Mutex::new(Vec::new());

type MapFn = fn(&OwnFile, usize) -> Result<Region>;

/// A file system whose writable files have their own [`File::map`].
#[derive(Debug)]
struct OwnFs<F> {
    inner: F,
    map: MapFn,
}

#[derive(Debug)]
struct OwnFile {
    inner: Arc<dyn File>,
    path: Box<Path>,
    map: MapFn,
}

impl<F: Fs> Fs for OwnFs<F> {
    fn create(&self, path: &Path) -> Result<Arc<dyn File>> {
        Ok(Arc::new(OwnFile { inner: self.inner.create(path)?, path: path.into(), map: self.map }))
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        Ok(Arc::new(OwnFile { inner: self.inner.open(path)?, path: path.into(), map: self.map }))
    }

    delegate! {
        open_read(path: &Path) -> Result<Arc<dyn File>>;
        lock(path: &Path) -> Result<Arc<dyn File>>;
        rename(from: &Path, to: &Path) -> Result<()>;
        remove(path: &Path) -> Result<()>;
        create_dir(path: &Path) -> Result<()>;
        remove_dir(path: &Path) -> Result<()>;
        list(path: &Path) -> Result<Vec<String>>;
        sync_dir(path: &Path) -> Result<()>;
        free_space(path: &Path) -> Result<u64>;
        boot_id() -> Result<u128>;
        random() -> u64;
        is_native() -> bool;
        has_unified_cache() -> bool;
        allows_threads() -> bool;
    }
}

impl File for OwnFile {
    fn map(&self, len: usize) -> Result<Region> {
        (self.map)(self, len)
    }

    fn start_write_back(&self, range: Range<u64>) {
        WRITTEN_BACK.lock().expect("no panic").push((self.path.clone(), range));
    }

    fn mapped_write_unit(&self) -> Option<u64> {
        Some(1)
    }

    delegate! {
        len() -> Result<u64>;
        set_len(len: u64) -> Result<()>;
        read_at(bytes: &mut [u8], at: u64) -> Result<usize>;
        write_at(bytes: &[u8], at: u64) -> Result<()>;
        allocate(range: Range<u64>) -> Result<()>;
        zero(range: Range<u64>) -> Result<()>;
        sync_data() -> Result<()>;
        write_again(range: Range<u64>) -> Result<()>;
        forget_cache() -> Result<()>;
    }
}

impl OwnFile {
    /// Returns the path of the file. A preallocated one has become the first segment.
    fn current_path(&self) -> Box<Path> {
        let is_segment = self.path.parent().and_then(Path::parent).is_some_and(|it| it.ends_with("topics"));
        if is_segment { self.path.with_file_name(format!("{:020}.log", 0)).into() } else { self.path.clone() }
    }
}

fn open(inner: impl Fs, dir: impl AsRef<Path>, map: MapFn) -> Broker {
    Broker::builder().fs(OwnFs { inner, map }).data_dir(dir.as_ref()).min_free_bytes(0).open().expect("a broker")
}

/// Sends 100 values to a new topic.
fn filled(broker: &Broker) -> headwater::Topic {
    let topic = small_topic(broker, "t");
    let mut producer = unsynced_producer(&topic);
    for value in numbered(0..100) {
        producer.produce(Record::new(&value)).expect("sent");
    }
    topic
}

fn expect_refusal(map: MapFn) {
    let dir = directory();
    let topic = filled(&open(Disk, &dir, map));
    let error = reader(&topic).poll(TEST_TIMEOUT).map(drop).expect_err("nothing can be mapped");
    assert!(format!("{error:?}").contains("File::map"), "{error:?}");
}

#[test]
fn map_that_is_too_short_is_refused() {
    expect_refusal(|_, len| Ok(Region::Memory(Arc::new([AtomicU64::new(0)].into()), len)));
    expect_refusal(|file, _| file.inner.map(8));
}

#[test]
#[cfg(unix)]
fn map_that_is_not_aligned_is_refused() {
    expect_refusal(|file, len| {
        let file = std::fs::File::open(file.current_path())?;
        Ok(Region::Mapped(Arc::new(memmap2::MmapOptions::new().offset(1).len(len).map_raw_read_only(&file)?)))
    });
}

#[test]
fn nothing_is_stored_through_a_read_only_map() {
    let of_disk: MapFn = |file, len| Disk.open_read(&file.current_path())?.map(len);
    let own: MapFn = |file, len| {
        let file = std::fs::File::open(file.current_path())?;
        Ok(Region::Mapped(Arc::new(memmap2::MmapOptions::new().len(len).map_raw_read_only(&file)?)))
    };
    for map in [of_disk, own] {
        let dir = directory();
        assert_eq!(values(&filled(&open(Disk, &dir, map))), numbered(0..100));
    }
}

#[test]
fn borrowed_value_survives_a_map_that_is_handed_out_twice() {
    static KEPT: Mutex<Option<Region>> = Mutex::new(None);
    let map: MapFn = |file, len| {
        if file.path.ends_with("activity") {
            return file.inner.map(len);
        }
        let region = file.inner.map(len)?;
        Ok(KEPT.lock().expect("locked").get_or_insert(region).clone())
    };
    let check = |broker: Broker| {
        let [first, second] = ["a", "b"].map(|name| small_topic(&broker, name));
        unsynced_producer(&first).produce(Record::new("first")).expect("sent");
        let mut consumer = reader(&first);
        let batch = consumer.poll(TEST_TIMEOUT).expect("polled").expect("a batch");
        let value = batch.iter().next().expect("a record").value();
        unsynced_producer(&second).produce(Record::new("other")).expect("sent");
        assert_eq!(std::hint::black_box(value), b"first");
        KEPT.lock().expect("locked").take();
    };
    let dir = directory();
    check(open(Disk, &dir, map));
    check(open(simulated_fs(), DATA, map));
}

#[test]
fn borrowed_value_survives_changes_of_a_simulated_file_and_later_reads_see_them() {
    type Change = fn(&Simulated, &Path) -> Result<()>;
    let changes: [(&str, Change); 4] = [
        ("corrupt", |fs, path| fs.corrupt(path, |bytes| bytes[4096..8192].fill(0xFF))),
        ("write_at", |fs, path| fs.open(path)?.write_at(&[0xFF; 4096], 4096)),
        ("zero", |fs, path| fs.open(path)?.zero(4096..8192)),
        ("map", |fs, path| {
            let Region::Memory(words, _) = fs.open(path)?.map(8192)? else { panic!("it is in memory") };
            words[512..1024].iter().for_each(|word| word.store(u64::MAX, Ordering::Relaxed));
            Ok(())
        }),
    ];
    for (name, change) in changes {
        for (fs, is_wrapped) in [(simulated_fs(), false), (Simulated::memory(), false), (simulated_fs(), true)] {
            let broker =
                if is_wrapped { open(fs.clone(), DATA, |file, len| file.inner.map(len)) } else { open_on(&fs) };
            let topic = filled(&broker);
            let mut consumer = reader(&topic);
            let batch = consumer.poll(TEST_TIMEOUT).expect("polled").expect("a batch");
            let value = batch.iter().next().expect("a record").value();
            change(&fs, &segments(&fs, &topic)[0]).expect("changed");
            let later = reader(&topic).poll(TEST_TIMEOUT).map(drop);
            // The simulator cannot notice a store through a map.
            assert!(name == "map" || later.is_err_and(|error| error.is_corrupt()), "{name}");
            assert_eq!(std::hint::black_box(value), b"v0", "{name}");
        }
    }
}

#[test]
fn write_back_of_a_stream_starts_after_each_mib() {
    let dir = directory();
    let broker = open(Disk, &dir, |file, len| file.inner.map(len));
    let mut producer = unsynced_producer(&broker.topic("t").flush_interval(None).create().expect("a topic"));
    (0..25).for_each(|_| _ = producer.produce(Record::new(&[7; 100_000])).expect("sent"));
    let ranges = || {
        let all = WRITTEN_BACK.lock().expect("no panic");
        Vec::from_iter(all.iter().filter(|(path, _)| path.starts_with(&dir)).map(|(_, range)| range.clone()))
    };
    crate::support::wait_until("the write-back", || ranges().len() >= 2);
    assert_eq!(ranges(), [0..1 << 20, 1 << 20..2 << 20]);
}
