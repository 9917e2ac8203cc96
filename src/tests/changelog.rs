//! Tests a changelog against an in-memory map, with changes during rewrites, and with power failures and I/O errors at
//! each file operation.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::state_store::changelog::{Change, Changelog, RecordDecodeError};
use crate::common::error::{Error, Result};
use crate::platform::fs::Simulated;
use crate::platform::fs::simulated::{Fault, FaultKind, OpKind};
use crate::platform::sync::plain::Mutex;

const TOPIC: &str = "__headwater_table";

/// The table's contents: a number for each name.
type Entries = BTreeMap<String, u64>;

struct Table {
    broker: Broker,
    journal: Changelog,
    entries: Mutex<Entries>,
}

/// Padding of each value, so that a few hundred changes fill a segment.
const VALUE_LEN: usize = 2000;

fn encode(name: &str, number: Option<u64>) -> Change {
    let value = |number: u64| [&number.to_le_bytes()[..], &[7; VALUE_LEN]].concat();
    Change { key: name.into(), value: number.map(value) }
}

impl Table {
    fn open(fs: &Simulated) -> Result<Self> {
        let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open()?;
        let mut entries = Entries::new();
        let journal = Changelog::open(broker.registry(), TOPIC, |key, value| {
            let name =
                String::from_utf8(key.to_vec()).map_err(|_| RecordDecodeError::Malformed("a key is not text"))?;
            match value {
                None => entries.remove(&name),
                Some(value) => {
                    let number = value.first_chunk().ok_or(RecordDecodeError::Malformed("a value is too short"))?;
                    entries.insert(name, u64::from_le_bytes(*number))
                }
            };
            Ok(())
        })?;
        Ok(Self { broker, journal, entries: Mutex::new(entries) })
    }

    fn set(&self, name: &str, number: Option<u64>) -> Result<u64> {
        let mut entries = self.entries.lock();
        let end = self.journal.append([encode(name, number)])?;
        match number {
            Some(number) => entries.insert(name.into(), number),
            None => entries.remove(name),
        };
        Ok(end)
    }

    fn set_synced(&self, name: &str, number: Option<u64>) -> Result<()> {
        let end = self.set(name, number)?;
        self.journal.log().sync_to(end)
    }

    /// Rewrites the changelog in chunks of two entries. Calls `between` before each chunk and after the last one.
    fn rewrite(&self, mut between: impl FnMut(&Self)) -> Result<()> {
        let mut last = None;
        self.journal.rewrite(|| {
            between(self);
            let entries = self.entries.lock();
            let from = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let portion: Vec<_> = entries.range::<String, _>((from, Bound::Unbounded)).take(2).collect();
            self.journal.append(portion.iter().map(|(name, number)| encode(name, Some(**number))))?;
            let next = portion.get(1).map(|(name, _)| (*name).clone());
            drop(entries);
            if next.is_none() {
                between(self);
                return Ok(ControlFlow::Break(()));
            }
            last = next;
            Ok(ControlFlow::Continue(()))
        })
    }

    fn entries(&self) -> Entries {
        self.entries.lock().clone()
    }
}

fn simulated_fs() -> Simulated {
    Simulated::new(1).without_write_back()
}

fn name(number: u64) -> String {
    format!("key-{number:02}")
}

/// A seeded pseudo-random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

#[test]
fn changes_during_rewrite_survive_restart() {
    // Guards against a restart restoring an older value than a commit that was acknowledged during a rewrite.
    for seed in 0..60 {
        let mut random = Random(seed);
        let fs = simulated_fs();
        let table = Table::open(&fs).expect("opens");
        for number in 0..random.below(12) {
            table.set(&name(number), Some(number)).expect("recorded");
        }
        for round in 0..random.below(4) {
            let between = |table: &Table| {
                for _ in 0..random.below(4) {
                    let what = (random.below(3) > 0).then(|| 1000 * (round + 1) + random.below(100));
                    table.set(&name(random.below(14)), what).expect("recorded");
                }
            };
            table.rewrite(between).expect("rewritten");
        }
        for after in [fs.kill(), {
            table.journal.log().sync_to(table.journal.log().end()).expect("synced");
            fs.crash(seed)
        }] {
            assert_eq!(Table::open(&after).expect("opens").entries(), table.entries(), "seed {seed}");
        }
    }
}

#[test]
fn changes_proceed_while_rewrite_waits_for_fsync() {
    // Guards against one fsync blocking the commits of every group.
    let fs = simulated_fs();
    let table = Arc::new(Table::open(&fs).expect("opens"));
    for number in 0..5 {
        table.set_synced(&name(number), Some(number)).expect("recorded");
    }
    let (theirs, during) = (Arc::clone(&table), Arc::new(Mutex::new(0)));
    let count = Arc::clone(&during);
    fs.on_operation(move |_, operation| {
        if operation.kind == OpKind::SyncData {
            // This hook runs on the rewriting thread, so it would deadlock if the rewrite held the table's lock.
            let mut count = count.lock();
            *count += 1;
            theirs.set(&name(0), Some(100 + *count)).expect("recorded");
        }
    });
    table.rewrite(|_| {}).expect("rewritten");
    fs.on_operation(|_, _| {});
    assert!(*during.lock() > 0, "the rewrite did not fsync");
    assert_eq!(Table::open(&fs.kill()).expect("opens").entries(), table.entries());
    assert_eq!(table.entries()[&name(0)], 100 + *during.lock());
}

#[test]
fn power_failure_during_rewrite_loses_no_synced_change() {
    // Write enough for the rewrite to delete segments, because only a deletion can lose data.
    let fs = simulated_fs();
    let table = Table::open(&fs).expect("opens");
    for number in 0..1200 {
        // Half of the keys are written only once, at the start, so their only records are in a deleted segment.
        let is_first = number < 40;
        table.set(&name(if is_first { number } else { number % 20 }), Some(number)).expect("recorded");
    }
    table.set_synced(&name(3), None).expect("recorded");
    let (wanted, looked) = (table.entries(), Arc::new(Mutex::new(0)));
    let count = Arc::clone(&looked);
    let start = table.journal.log().start();
    fs.on_operation(move |fs, operation| {
        *count.lock() += 1;
        for seed in 0..4 {
            let after = fs.crash(seed);
            let found = Table::open(&after).unwrap_or_else(|error| panic!("before {operation:?}: {error}"));
            assert_eq!(found.entries(), wanted, "before {operation:?}, seed {seed}");
        }
    });
    table.rewrite(|_| {}).expect("rewritten");
    fs.on_operation(|_, _| {});
    assert!(*looked.lock() > 10, "{} operations", *looked.lock());
    assert!(table.journal.log().start() > start, "the rewrite deleted no segment");
    assert_eq!(Table::open(&fs.crash(9)).expect("opens").entries(), table.entries());
}

#[test]
fn rewrite_copies_table_larger_than_a_segment() {
    let fs = simulated_fs();
    let table = Table::open(&fs).expect("opens");
    for number in 0..1300 {
        table.set(&format!("key-{number}"), Some(number)).expect("recorded");
    }
    let start = table.journal.log().end();
    table.rewrite(|_| {}).expect("rewritten");
    let log = table.journal.log();
    assert!(log.start() > 0 && log.start() <= start, "the log starts at {}; the copies begin at {start}", log.start());
    for after in [fs.kill(), fs.crash(0)] {
        assert_eq!(Table::open(&after).expect("opens").entries(), table.entries());
    }
}

#[test]
fn failed_rewrite_loses_no_entry() {
    let kinds = [OpKind::SetLen, OpKind::Allocate, OpKind::WriteAt, OpKind::SyncData, OpKind::Remove, OpKind::SyncDir];
    for (kind, nth) in kinds.into_iter().flat_map(|kind| (0..4).map(move |nth| (kind, nth))) {
        let fs = simulated_fs();
        let table = Table::open(&fs).expect("opens");
        for number in 0..1200 {
            let is_first = number < 40;
            table.set(&name(if is_first { number } else { number % 20 }), Some(number)).expect("recorded");
        }
        table.set_synced(&name(3), None).expect("recorded");
        let seen = Arc::new(Mutex::new(0));
        fs.fail(Fault::once(FaultKind::Eio).only(kind).after(nth));
        let rewritten = table.rewrite(|_| *seen.lock() += 1);
        fs.heal();
        let what = format!("{kind:?} number {nth}: {rewritten:?}");
        assert_eq!(Table::open(&fs.kill()).expect(&what).entries(), table.entries(), "{what}");
        assert_eq!(Table::open(&fs.crash(nth)).expect(&what).entries(), table.entries(), "{what}");
    }
}

#[test]
fn rewrite_threshold_counts_records_and_backs_off() {
    let fs = simulated_fs();
    let table = Table::open(&fs).expect("opens");
    let short = |number: u64| Change { key: "k".into(), value: Some(number.to_le_bytes().into()) };
    table.journal.append((0..4100).map(short)).expect("recorded");
    assert!(!table.journal.needs_rewrite(1), "the threshold is 4096 + 4 * entries");
    table.journal.append([short(1)]).expect("recorded");
    assert!(table.journal.needs_rewrite(1));
    assert!(!table.journal.needs_rewrite(2));
    drop(table);

    let table = Table::open(&fs).expect("opens");
    assert!(table.journal.needs_rewrite(1), "4101 records were read");
    let refused = table.journal.rewrite(|| Err(Error::Closed { what: "the test" }));
    assert_eq!(refused.expect_err("the callback's error").kind(), "closed");
    table.journal.append((0..4095).map(short)).expect("recorded");
    assert!(!table.journal.needs_rewrite(1), "backs off after a failed rewrite");
    table.journal.append((0..2).map(short)).expect("recorded");
    assert!(table.journal.needs_rewrite(1));
    let mut calls = 0;
    let rewritten = table.journal.rewrite(|| {
        calls += 1;
        assert!(!table.journal.needs_rewrite(1), "a rewrite is in progress");
        table.journal.rewrite(|| panic!("a second rewrite started")).expect("a nested rewrite is a no-op");
        table.journal.append([short(9)])?;
        Ok(ControlFlow::Break(()))
    });
    rewritten.expect("rewritten");
    assert!(!table.journal.needs_rewrite(1));
    assert_eq!(calls, 1);
    table.journal.append((0..8195).map(short)).expect("recorded");
    assert!(!table.journal.needs_rewrite(1), "the threshold doubles after the first rewrite");
    table.journal.append([short(1)]).expect("recorded");
    assert!(table.journal.needs_rewrite(1));
}

#[test]
fn append_batches_up_to_64_kib_and_rejects_oversized_change() {
    let fs = simulated_fs();
    let table = Table::open(&fs).expect("opens");
    let batches = |table: &Table| {
        let metrics = |topic: &str| {
            let name = crate::common::types::TopicName::new(topic).expect("a name");
            let want = crate::common::config::OpenMode::Open;
            table.broker.registry().topic(&name, want, &Default::default()).expect("the topic exists").metrics()
        };
        metrics(TOPIC)[0].batches_appended
    };
    assert_eq!(table.journal.append([]).expect("empty append"), 0);
    table.journal.append((0..30).map(|number| encode(&name(number), Some(number)))).expect("recorded");
    assert_eq!(batches(&table), 1);
    let end = table.journal.append((0..70).map(|number| encode(&name(number), Some(number)))).expect("recorded");
    assert_eq!((batches(&table), end), (4, 100), "70 changes of 2 KB take three more batches");

    let huge = Change { key: "k".into(), value: Some(vec![0; 262_080]) };
    let rejection = table.journal.append([encode("other", Some(1)), huge]).expect_err("too large");
    assert!(matches!(&rejection, Error::RecordTooLarge { topic, limit: 262_080, .. } if topic == TOPIC), "{rejection}");
    assert_eq!(table.journal.log().end(), 100, "a rejected append writes nothing");
}

#[test]
fn undecodable_record_reports_offsets_or_version() {
    let fs = simulated_fs();
    let table = Table::open(&fs).expect("opens");
    table.set("fine", Some(1)).expect("recorded");
    table.journal.append([Change { key: "short".into(), value: Some(vec![1]) }]).expect("recorded");
    let registry = table.broker.registry();
    let rejection = Table::open(&fs.kill()).err().expect("a value is too short");
    assert!(matches!(&rejection, Error::Damaged(damage) if (damage.from, damage.to) == (1, 2)), "{rejection}");
    assert!(rejection.to_string().contains("a value is too short"), "{rejection}");
    let later = Changelog::open(registry, TOPIC, |_, _| Err(RecordDecodeError::Version { found: 3, supported: 2 }));
    let rejection = later.expect_err("a later version");
    assert!(matches!(rejection, Error::UnsupportedVersion { found: 3, supported: 2, .. }), "{rejection}");
}
