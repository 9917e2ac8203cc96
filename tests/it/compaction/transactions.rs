//! Compaction of logs with transactions. The expected values follow Kafka's `LogCleaner` and `CleanedTransactionMetadata`.
//!
//! Only Kafka clients write transactions, and compaction must handle them without the feature `network` too. So these
//! tests send ordinary batches and then patch their headers in the segment file, and they read the files directly.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Broker, Record, Timestamp, Topic};

use super::{HOUR, Random, START, eager, housekeep};
use crate::support::{builder_on, segments, simulated_fs};

const SEGMENT_AGE: Duration = Duration::from_secs(60);
const TRANSACTIONAL: u8 = 1 << 4;
const CONTROL: u8 = 1 << 5;
const FIRST_FRAME: usize = 4096;
const FRAME_HEAD: usize = 16;

/// A compacted partition whose batches have one record each.
struct Fixture {
    fs: Simulated,
    clock: Clock,
    broker: Broker,
    topic: Topic,
}

/// A batch in a segment file.
struct StoredBatch {
    path: PathBuf,
    position: usize,
    len: usize,
    offset: u64,
    attributes: u8,
    producer_id: i64,
    is_empty: bool,
}

impl Fixture {
    fn new() -> Self {
        Self::open(simulated_fs(), Clock::manual(START))
    }

    fn open(fs: Simulated, clock: Clock) -> Self {
        let broker = builder_on(&fs).clock(clock.clone()).open().expect("opens");
        let mut config = eager();
        config.segment_age = SEGMENT_AGE;
        let topic = broker.topic("t").config(config).open_or_create().expect("the topic opens");
        Self { fs, clock, broker, topic }
    }

    /// Kills the process and starts another.
    fn restart(self) -> Self {
        Self::open(self.fs.kill(), self.clock.clone())
    }

    fn plain(&self, key: &str) -> u64 {
        self.send(Record::new("v").key(key))
    }

    fn put(&self, producer_id: i64, key: &str) -> u64 {
        self.patch(self.plain(key), TRANSACTIONAL, producer_id)
    }

    fn delete(&self, producer_id: i64, key: &str) -> u64 {
        self.patch(self.send(Record::tombstone(key)), TRANSACTIONAL, producer_id)
    }

    fn commit(&self, producer_id: i64) -> u64 {
        self.marker(producer_id, 1)
    }

    fn abort(&self, producer_id: i64) -> u64 {
        self.marker(producer_id, 0)
    }

    fn marker(&self, producer_id: i64, control_type: u8) -> u64 {
        let key = [0, 0, 0, control_type];
        let offset = self.send(Record::new(&[0; 6]).key(&key).timestamp(Timestamp(-1)));
        self.patch(offset, TRANSACTIONAL | CONTROL, producer_id)
    }

    fn send(&self, record: Record<'_>) -> u64 {
        self.topic.producer().expect("a producer").produce(record).expect("sent").offset
    }

    /// Sets the attributes and the producer id of a batch, and both checksums (F-8, F-10).
    fn patch(&self, offset: u64, attributes: u8, producer_id: i64) -> u64 {
        let StoredBatch { path, position, len, .. } = self.batch_at(offset);
        let patch = |file: &mut Vec<u8>| {
            let generation = file[16..24].to_vec();
            let (head, batch) = file[position..position + FRAME_HEAD + len].split_at_mut(FRAME_HEAD);
            batch[22] = attributes;
            batch[43..51].copy_from_slice(&producer_id.to_be_bytes());
            let crc = crc_fast::crc32_iscsi(&batch[21..]);
            batch[17..21].copy_from_slice(&crc.to_be_bytes());
            let position = (position as u64).to_le_bytes();
            let covered = [&generation[..], &position, &head[..4], &head[12..], &batch[..21]].concat();
            head[8..12].copy_from_slice(&crc32fast::hash(&covered).to_le_bytes());
        };
        self.fs.corrupt(&path, patch).expect("the segment is there");
        offset
    }

    fn batch_at(&self, offset: u64) -> StoredBatch {
        self.batches().into_iter().find(|batch| batch.offset == offset).expect("the batch is there")
    }

    fn batches(&self) -> Vec<StoredBatch> {
        let mut batches = Vec::new();
        for path in segments(&self.fs, &self.topic) {
            let (file, mut position) = (self.fs.read_file(&path).expect("the segment is there"), FIRST_FRAME);
            while let Some(word) = file[position..].first_chunk().map(|word| u32::from_le_bytes(*word))
                && word >> 30 == 1
            {
                let len = (word & ((1 << 30) - 1)) as usize;
                let batch = &file[position + FRAME_HEAD..][..len];
                let number = |at: usize| i64::from_be_bytes(*batch[at..].first_chunk().expect("8 bytes"));
                batches.push(StoredBatch {
                    path: path.clone(),
                    position,
                    len,
                    offset: number(0).unsigned_abs(),
                    attributes: batch[22],
                    producer_id: number(43),
                    is_empty: batch[57..61] == [0; 4],
                });
                position += FRAME_HEAD + len.next_multiple_of(8);
            }
        }
        batches
    }

    /// Returns the offsets of the stored records and markers.
    fn stored(&self) -> Vec<u64> {
        self.batches().iter().filter(|batch| !batch.is_empty).map(|batch| batch.offset).collect()
    }

    /// Advances the clock, runs housekeeping, and returns the [stored](Self::stored) offsets.
    fn after(&self, time: Duration) -> Vec<u64> {
        self.clock.advance(time);
        housekeep(&self.broker);
        self.stored()
    }

    /// Makes the next record begin a segment.
    fn roll(&self) {
        self.clock.advance(SEGMENT_AGE);
    }
}

#[test]
fn aborted_records_are_removed_and_supersede_nothing() {
    let log = Fixture::new();
    let _superseded = log.put(1, "a");
    let (a, b, c) = (log.put(1, "a"), log.put(1, "b"), log.put(1, "c"));
    let _interleaved = log.put(2, "a");
    let commit = log.commit(1);
    let _aborted = (log.put(1, "b"), log.delete(1, "c"), log.put(1, "only aborted"));
    let aborts = (log.abort(2), log.abort(1));
    assert_eq!(log.after(SEGMENT_AGE), [a, b, c, commit, aborts.0, aborts.1]);

    let headers = log.batches().into_iter().filter(|batch| batch.is_empty);
    let headers: Vec<_> = headers.map(|batch| (batch.producer_id, batch.attributes)).collect();
    assert_eq!(headers, [(2, 0), (1, 0)], "each producer keeps its last sequence, outside any transaction");
}

#[test]
fn marker_is_removed_after_its_records_and_delete_retention() {
    let log = Fixture::new();
    let (a, commit) = (log.put(1, "a"), log.commit(1));
    let (_, abort) = (log.put(1, "a"), log.abort(1));
    assert_eq!(log.after(SEGMENT_AGE), [a, commit, abort]);
    assert_eq!(log.after(HOUR - Duration::from_millis(1)), [a, commit, abort]);
    let log = log.restart();
    assert_eq!(log.after(Duration::from_millis(1)), [a, commit], "nothing more was written");
    let last = log.batches().pop().expect("a batch");
    assert_eq!(
        (last.offset, last.attributes, last.producer_id),
        (abort, 0, -1),
        "an empty batch lets clients reach the log end"
    );
    assert_eq!(log.after(100 * HOUR), [a, commit]);

    let newer = log.plain("a");
    assert_eq!(
        log.after(SEGMENT_AGE),
        [commit, newer],
        "the marker's retention starts when its last record is removed"
    );
    assert_eq!(log.after(HOUR), [newer]);
}

#[test]
fn committed_tombstone_deletes_key_and_expires_before_its_marker() {
    let log = Fixture::new();
    log.plain("a");
    let (tombstone, commit) = (log.delete(1, "a"), log.commit(1));
    assert_eq!(log.after(SEGMENT_AGE), [tombstone, commit]);
    assert_eq!(log.after(HOUR), [commit]);
    assert_eq!(log.after(HOUR), [0; 0]);
}

#[test]
fn compaction_stops_at_open_transaction_until_it_ends() {
    for is_committed in [true, false] {
        let log = Fixture::new();
        let (_, a) = (log.plain("a"), log.plain("a"));
        log.roll();
        let open = log.put(1, "a");
        log.roll();
        let (old_b, b) = (log.plain("b"), log.plain("b"));
        assert_eq!(log.after(SEGMENT_AGE), [a, open, old_b, b]);
        assert_eq!(log.after(HOUR), [a, open, old_b, b]);

        // The marker is in the active segment.
        let c = log.plain("c");
        let marker = if is_committed { log.commit(1) } else { log.abort(1) };
        assert_eq!(log.after(Duration::ZERO), [if is_committed { open } else { a }, b, c, marker]);
    }
}

#[test]
fn transaction_with_corrupt_marker_does_not_inherit_next_outcome() {
    let log = Fixture::new();
    let committed = log.put(1, "a");
    log.roll();
    log.plain("b");
    let StoredBatch { path, position, .. } = log.batch_at(log.commit(1));
    log.plain("c");
    log.roll();
    let (aborted, abort) = (log.put(1, "d"), log.abort(1));
    log.fs.corrupt(path, |file| file[position + FRAME_HEAD + 62] ^= 1).expect("the segment is there");
    log.after(SEGMENT_AGE);
    let stored = log.after(2 * HOUR);
    assert!(stored.contains(&committed) && !stored.contains(&aborted), "{stored:?}");
    assert!(stored.contains(&abort), "records of its transaction may be in the corrupt segment: {stored:?}");
}

#[test]
fn random_transactions_leave_the_last_committed_value_of_each_key() {
    for seed in 0..12 {
        let (mut log, mut random) = (Fixture::new(), Random(seed));
        // By key, the offset of the last committed record and whether it has a value.
        type Latest = (u64, bool);
        let mut latest: BTreeMap<String, Latest> = BTreeMap::new();
        let mut open: BTreeMap<i64, Vec<(String, Latest)>> = BTreeMap::new();
        let mut marker_of: BTreeMap<u64, u64> = BTreeMap::new();
        const STEPS: i64 = 80;
        for step in 0..STEPS + 3 {
            let (mut id, mut action) = (random.below(3).cast_signed(), random.below(12));
            if step >= STEPS {
                (id, action) = (step - STEPS, 5 + action % 3);
            }
            let key = random.below(5).to_string();
            let mut committed = Vec::new();
            match action {
                0..=2 => open.entry(id).or_default().push((key.clone(), (log.put(id, &key), true))),
                3 => open.entry(id).or_default().push((key.clone(), (log.delete(id, &key), false))),
                4 => committed.push((key.clone(), (log.plain(&key), true))),
                5..=7 => {
                    let records = open.remove(&id).unwrap_or_default();
                    let marker = if action == 7 { log.abort(id) } else { log.commit(id) };
                    marker_of.extend(records.iter().map(|(_, (offset, _))| (*offset, marker)));
                    committed.extend(records.into_iter().filter(|_| action != 7));
                }
                8 => log.roll(),
                9 => log = log.restart(),
                _ => drop(log.after(Duration::from_secs(random.below(2) * random.below(5_000)))),
            }
            for (key, record) in committed {
                let known = latest.entry(key).or_insert(record);
                *known = record.max(*known);
            }
            let stored = log.stored();
            let values = latest.values().filter(|(_, has_value)| *has_value);
            let needed = values.chain(open.values().flatten().map(|(_, record)| record)).map(|(offset, _)| offset);
            for offset in needed.chain(stored.iter().filter_map(|offset| marker_of.get(offset))) {
                assert!(stored.contains(offset), "seed {seed}, step {step}: offset {offset} is not in {stored:?}");
            }
        }
        // Compaction removes the superseded records, then the tombstones, then their transaction markers.
        log.after(HOUR);
        log.after(HOUR);
        let values = latest.values().filter(|(_, has_value)| *has_value).map(|(offset, _)| offset);
        let mut expected: Vec<u64> = values.flat_map(|at| [Some(at), marker_of.get(at)]).flatten().copied().collect();
        expected.sort_unstable();
        expected.dedup();
        assert_eq!(log.after(HOUR), expected, "seed {seed}");
    }
}
