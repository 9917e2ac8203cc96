//! A journal against a plain table: rewrites with changes in between, power cuts and failing disks at each operation.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::state_store::changelog::{Change, Journal, Strange};
use crate::common::error::{Error, Result};
use crate::platform::fs::Simulated;
use crate::platform::fs::simulated::{Fault, FaultKind, OpKind};
use crate::platform::sync::plain::Mutex;

const TOPIC: &str = "__a_table";

/// Numbers by name.
type Entries = BTreeMap<String, u64>;

struct Table {
    broker: Broker,
    journal: Journal,
    entries: Mutex<Entries>,
}

/// Values are long, so that a few hundred changes fill a segment.
const VALUE_LEN: usize = 2000;

fn encode(name: &str, number: Option<u64>) -> Change {
    let value = |number: u64| [&number.to_le_bytes()[..], &[7; VALUE_LEN]].concat();
    Change { key: name.into(), value: number.map(value) }
}

impl Table {
    fn open(fs: &Simulated) -> Result<Self> {
        let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open()?;
        let mut entries = Entries::new();
        let journal = Journal::open(broker.registry(), TOPIC, |key, value| {
            let name = String::from_utf8(key.to_vec()).map_err(|_| Strange::Malformed("a key is not text"))?;
            match value {
                None => entries.remove(&name),
                Some(value) => {
                    let number = value.first_chunk().ok_or(Strange::Malformed("a value is too short"))?;
                    entries.insert(name, u64::from_le_bytes(*number))
                }
            };
            Ok(())
        })?;
        Ok(Self { broker, journal, entries: Mutex::new(entries) })
    }

    fn note(&self, name: &str, number: Option<u64>) -> Result<u64> {
        let mut entries = self.entries.lock();
        let end = self.journal.append([encode(name, number)])?;
        match number {
            Some(number) => entries.insert(name.into(), number),
            None => entries.remove(name),
        };
        Ok(end)
    }

    fn note_synced(&self, name: &str, number: Option<u64>) -> Result<()> {
        let end = self.note(name, number)?;
        self.journal.log().sync_to(end)
    }

    /// Writes the table anew, two entries at a time, and does something before each portion and after the last.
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

fn machine() -> Simulated {
    Simulated::new(1).without_write_back()
}

fn name(number: u64) -> String {
    format!("key-{number:02}")
}

/// Numbers that look like chance, the same ones for the same seed.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

#[test]
fn what_changes_while_the_table_is_written_anew_is_what_is_read_back() {
    // In the field: a commit that was acked during a rewrite, and the older one is there after the restart.
    for seed in 0..60 {
        let mut random = Random(seed);
        let fs = machine();
        let table = Table::open(&fs).expect("opens");
        for number in 0..random.below(12) {
            table.note(&name(number), Some(number)).expect("noted");
        }
        for round in 0..random.below(4) {
            let between = |table: &Table| {
                for _ in 0..random.below(4) {
                    let what = (random.below(3) > 0).then(|| 1000 * (round + 1) + random.below(100));
                    table.note(&name(random.below(14)), what).expect("noted");
                }
            };
            table.rewrite(between).expect("written anew");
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
fn changes_go_on_while_a_rewrite_waits_for_the_disk() {
    // In the field: every group's commits stand still for as long as one sync takes.
    let fs = machine();
    let table = Arc::new(Table::open(&fs).expect("opens"));
    for number in 0..5 {
        table.note_synced(&name(number), Some(number)).expect("noted");
    }
    let (theirs, during) = (Arc::clone(&table), Arc::new(Mutex::new(0)));
    let count = Arc::clone(&during);
    fs.on_operation(move |_, operation| {
        if operation.kind == OpKind::SyncData {
            // On the thread that is in the middle of it: if the rewrite held the table, this would be a deadlock.
            let mut count = count.lock();
            *count += 1;
            theirs.note(&name(0), Some(100 + *count)).expect("noted");
        }
    });
    table.rewrite(|_| {}).expect("written anew");
    fs.on_operation(|_, _| {});
    assert!(*during.lock() > 0, "the rewrite has synced nothing");
    assert_eq!(Table::open(&fs.kill()).expect("opens").entries(), table.entries());
    assert_eq!(table.entries()[&name(0)], 100 + *during.lock());
}

#[test]
fn a_power_cut_at_any_operation_of_a_rewrite_takes_back_nothing_that_was_synced() {
    // Long enough for segments to go: only then can anything be lost.
    let fs = machine();
    let table = Table::open(&fs).expect("opens");
    for number in 0..1200 {
        // Half of them only once, at the beginning: it is their segment that goes.
        let is_first = number < 40;
        table.note(&name(if is_first { number } else { number % 20 }), Some(number)).expect("noted");
    }
    table.note_synced(&name(3), None).expect("noted");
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
    table.rewrite(|_| {}).expect("written anew");
    fs.on_operation(|_, _| {});
    assert!(*looked.lock() > 10, "{} operations", *looked.lock());
    assert!(table.journal.log().start() > start, "nothing was let go of");
    assert_eq!(Table::open(&fs.crash(9)).expect("opens").entries(), table.entries());
}

#[test]
fn a_table_that_is_larger_than_a_segment_is_copied_whole() {
    let fs = machine();
    let table = Table::open(&fs).expect("opens");
    for number in 0..1300 {
        table.note(&format!("key-{number}"), Some(number)).expect("noted");
    }
    let start = table.journal.log().end();
    table.rewrite(|_| {}).expect("written anew");
    let log = table.journal.log();
    assert!(log.start() > 0 && log.start() <= start, "from {} on; the copies begin at {start}", log.start());
    for after in [fs.kill(), fs.crash(0)] {
        assert_eq!(Table::open(&after).expect("opens").entries(), table.entries());
    }
}

#[test]
fn a_rewrite_that_fails_loses_nothing_and_is_not_tried_again_at_once() {
    let kinds = [OpKind::SetLen, OpKind::Allocate, OpKind::WriteAt, OpKind::SyncData, OpKind::Remove, OpKind::SyncDir];
    for (kind, nth) in kinds.into_iter().flat_map(|kind| (0..4).map(move |nth| (kind, nth))) {
        let fs = machine();
        let table = Table::open(&fs).expect("opens");
        for number in 0..1200 {
            let is_first = number < 40;
            table.note(&name(if is_first { number } else { number % 20 }), Some(number)).expect("noted");
        }
        table.note_synced(&name(3), None).expect("noted");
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
fn the_log_is_mostly_old_by_its_records_and_not_while_or_just_after_it_is_seen_to() {
    let fs = machine();
    let table = Table::open(&fs).expect("opens");
    let short = |number: u64| Change { key: "k".into(), value: Some(number.to_le_bytes().into()) };
    table.journal.append((0..4100).map(short)).expect("noted");
    assert!(!table.journal.is_mostly_old(1), "4096 and four times the table");
    table.journal.append([short(1)]).expect("noted");
    assert!(table.journal.is_mostly_old(1));
    assert!(!table.journal.is_mostly_old(2));
    drop(table);

    let table = Table::open(&fs).expect("opens");
    assert!(table.journal.is_mostly_old(1), "4101 records were read");
    let refused = table.journal.rewrite(|| Err(Error::Closed { what: "the test" }));
    assert_eq!(refused.expect_err("as told").kind(), "closed");
    table.journal.append((0..4095).map(short)).expect("noted");
    assert!(!table.journal.is_mostly_old(1), "the last attempt has failed");
    table.journal.append((0..2).map(short)).expect("noted");
    assert!(table.journal.is_mostly_old(1));
    let mut calls = 0;
    let rewritten = table.journal.rewrite(|| {
        calls += 1;
        assert!(!table.journal.is_mostly_old(1), "one is under way");
        table.journal.rewrite(|| panic!("a second one")).expect("leaves it to the first");
        table.journal.append([short(9)])?;
        Ok(ControlFlow::Break(()))
    });
    rewritten.expect("written anew");
    assert!(!table.journal.is_mostly_old(1));
    assert_eq!(calls, 1);
    table.journal.append((0..8195).map(short)).expect("noted");
    assert!(!table.journal.is_mostly_old(1), "one copy and 8195 changes: twice as many as the first time");
    table.journal.append([short(1)]).expect("noted");
    assert!(table.journal.is_mostly_old(1));
}

#[test]
fn changes_are_one_batch_up_to_64_kib_and_one_that_no_batch_can_hold_is_refused() {
    let fs = machine();
    let table = Table::open(&fs).expect("opens");
    let batches = |table: &Table| {
        let metrics = |topic: &str| {
            let name = crate::common::types::TopicName::new(topic).expect("a name");
            let want = crate::common::config::Want::Open;
            table.broker.registry().topic(&name, want, &Default::default()).expect("there").metrics()
        };
        metrics(TOPIC)[0].batches_appended
    };
    assert_eq!(table.journal.append([]).expect("nothing to note"), 0);
    table.journal.append((0..30).map(|number| encode(&name(number), Some(number)))).expect("noted");
    assert_eq!(batches(&table), 1);
    let end = table.journal.append((0..70).map(|number| encode(&name(number), Some(number)))).expect("noted");
    assert_eq!((batches(&table), end), (4, 100), "70 of 2 KB are three more");

    let huge = Change { key: "k".into(), value: Some(vec![0; 262_080]) };
    let refusal = table.journal.append([encode("other", Some(1)), huge]).expect_err("too large");
    assert!(matches!(&refusal, Error::RecordTooLarge { topic, limit: 262_080, .. } if topic == TOPIC), "{refusal}");
    assert_eq!(table.journal.log().end(), 100, "nothing of it was noted");
}

#[test]
fn a_record_that_is_not_understood_is_said_with_its_file_and_offsets() {
    let fs = machine();
    let table = Table::open(&fs).expect("opens");
    table.note("fine", Some(1)).expect("noted");
    table.journal.append([Change { key: "short".into(), value: Some(vec![1]) }]).expect("noted");
    let registry = table.broker.registry();
    let refusal = Table::open(&fs.kill()).err().expect("a value is too short");
    assert!(matches!(&refusal, Error::Damaged(damage) if (damage.from, damage.to) == (1, 2)), "{refusal}");
    assert!(refusal.to_string().contains("a value is too short"), "{refusal}");
    let later = Journal::open(registry, TOPIC, |_, _| Err(Strange::Version { found: 3, supported: 2 }));
    let refusal = later.expect_err("a later version");
    assert!(matches!(refusal, Error::UnsupportedVersion { found: 3, supported: 2, .. }), "{refusal}");
}
