//! Segments of version 3, whose single sends share a batch (F-89).

use std::path::Path;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Acks, Broker, Record};

use crate::bytes::{FIRST_FRAME, Header, batches, crc32c, le32, le64};
use crate::golden::{Directory, NOW, SEGMENT_BYTES};
use crate::{open, read};

const GOLDEN: &str = "segments-v3";
/// The records fill several frames, and leave the last open.
const COUNT: u8 = 230;

/// Returns the directory of a broker that was killed after a stream of single sends.
fn fresh() -> Directory {
    let (disk, dir) = (Simulated::new(0), Path::new("/data"));
    let builder = Broker::builder().fs(disk.clone()).data_dir(dir).clock(Clock::manual(NOW));
    let broker = builder.open().expect("opens");
    let topic = broker.topic("events").segment_bytes(SEGMENT_BYTES).create().expect("created");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build().expect("a producer");
    (0..COUNT).for_each(|number| _ = producer.produce(Record::new(&[number; 100])).expect("sent"));
    Directory::of_simulated(&disk, dir)
}

#[test]
fn closed_frame_is_an_ordinary_one_and_the_open_frame_has_a_running_checksum() {
    for directory in [Directory::restore(GOLDEN), fresh()] {
        let (_, file) = directory.segments("events", 0).remove(0);
        assert_eq!(le32(&file, 8), 3, "F-7: version");
        let next = |at: &usize| Some((at + 16 + (le32(&file, *at) & ((1 << 30) - 1)) as usize).next_multiple_of(8));
        let at = std::iter::successors(Some(FIRST_FRAME), next).find(|at| le32(&file, *at) >> 30 != 1).expect("an end");
        let mut closed = file.clone();
        closed[at..].fill(0);
        let counts = Vec::from_iter(batches(&closed).iter().map(|(_, batch)| batch.records.len() as u64));
        // 64 records have 109 bytes, and the others 110.
        assert_eq!(counts.iter().max(), Some(&(64 + (8192 - 61 - 64 * 109) / 110)), "F-89: the size limit");
        let count: u64 = counts.iter().sum();

        let word = le64(&file, at);
        let len = 61 + (0..u64::from(COUNT) - count).map(|delta| if delta < 64 { 109 } else { 110 }).sum::<usize>();
        assert_eq!(word as u32, 3 << 30 | len as u32, "F-89: kind and length");
        let batch = &file[at + 16..at + 16 + len];
        assert_eq!((&batch[..8], &batch[27..35]), (&count.to_be_bytes()[..], &NOW.0.to_be_bytes()[..]));
        let epoch = u32::from_be_bytes(*batch[12..].first_chunk().expect("a header"));
        let numbers = [Header::read(&file).generation, at as u64, count, epoch.into(), NOW.0.cast_unsigned()];
        let covered = [numbers.map(u64::to_le_bytes).as_flattened(), &batch[61..]].concat();
        assert_eq!((word >> 32) as u32, crc32c(&covered), "F-89: checksum");

        let records = read(&open(&directory)).expect("readable").remove(&0).expect("partition 0");
        let values = records.into_iter().map(|(_, record)| record.value.expect("a value"));
        assert!(values.eq((0..COUNT).map(|number| vec![number; 100])), "{}", directory.what);
    }
}

/// Generates the golden directory. Needs `HEADWATER_BLESS=1`.
#[test]
#[ignore = "generates a golden directory"]
fn bless() {
    if std::env::var_os("HEADWATER_BLESS").is_some() {
        fresh().save(GOLDEN);
    }
}
