//! Atomic batches on a standalone broker (F-50), under power cuts, killed processes, failing disks and backups.
//!
//! An application turns each order into an invoice and a ledger entry, and sends transfers between two accounts. Another
//! producer writes to the same partitions. The oracle reopens the directory and lets the application finish. Each order
//! must then have exactly one invoice and one ledger entry, and each transfer must be in both accounts or in neither.
#![allow(clippy::unwrap_used, reason = "a helper's panic fails the test that calls it")]

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind, Operation};
use headwater::{
    Acks, Alert, AtomicBatch, Backoff, Broker, CleanupPolicy, Consumer, Error, OnCorruption, Queue, Record, Result,
    Retention, Start,
};

use crate::random::Random;
use crate::session::lock;

const SEGMENT_BYTES: u64 = 64 << 10;

fn open(fs: &Simulated) -> Result<Broker> {
    Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open()
}

fn values(broker: &Broker, topic: &str, partition: u32) -> Vec<String> {
    let mut reader = broker.topic(topic).open().unwrap().consumer(Start::Earliest).build().unwrap();
    let mut values = Vec::new();
    while let Some(batch) = reader.poll(Duration::ZERO).unwrap() {
        let theirs = batch.iter().filter(|record| record.partition() == partition && record.value() != b"noise");
        values.extend(theirs.map(|record| String::from_utf8_lossy(record.value()).trim_end().to_owned()));
    }
    values
}

fn send(broker: &Broker, topic: &str, value: &str) -> Result<()> {
    let mut producer = broker.topic(topic).open()?.producer_builder().acks(Acks::Appended).build()?;
    producer.produce(Record::new(value).key("key").partition(0)).map(drop)
}

fn push(broker: &Broker, output: &mut AtomicBatch, (topic, partition): (&str, u32), value: &[u8]) -> Result<()> {
    let record = Record::new(value).key("key").partition(partition);
    output.produce(&mut broker.topic(topic).open()?.producer()?, record)?;
    Ok(())
}

/// Adds the results of an order. Two ledger entries do not fit into one record batch.
fn bill(broker: &Broker, output: &mut AtomicBatch, order: &[u8]) -> Result<()> {
    push(broker, output, ("invoices", 0), order)?;
    push(broker, output, ("ledger", 0), &[order, &[b' '; 600]].concat())
}

/// The way in which the application receives its orders.
enum Input {
    Group(Box<Consumer>),
    Queue(Queue),
}

type OpenInput = fn(&Broker) -> Result<Input>;

fn group(broker: &Broker) -> Result<Input> {
    Ok(Input::Group(broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?.into()))
}

fn queue(broker: &Broker) -> Result<Input> {
    let backoff = Backoff::exponential(Duration::ZERO, Duration::ZERO);
    Ok(Input::Queue(broker.queue("billing").topic("orders").backoff(backoff).build()?))
}

impl Input {
    /// Bills the next orders. Returns whether there were any.
    fn bill_some(&mut self, broker: &Broker) -> Result<bool> {
        let mut output = AtomicBatch::new();
        match self {
            Self::Group(consumer) => {
                let Some(batch) = consumer.poll(Duration::ZERO)? else { return Ok(false) };
                if let Err(error) = batch.iter().try_for_each(|order| bill(broker, &mut output, order.value())) {
                    batch.rewind();
                    return Err(error);
                }
                batch.commit_with(output)?;
            }
            Self::Queue(queue) => {
                let Some(job) = queue.take(Duration::ZERO)? else { return Ok(false) };
                bill(broker, &mut output, job.record().value())?;
                job.ack_with(output)?;
            }
        }
        Ok(true)
    }
}

/// What the application has been told is stored.
#[derive(Clone, Default)]
struct Acked {
    transfers: BTreeSet<String>,
    invoices: usize,
}

struct Application {
    broker: Broker,
    input: Input,
    acked: Arc<Mutex<Acked>>,
    rounds: u32,
}

impl Application {
    fn start(fs: &Simulated, input: OpenInput) -> Self {
        let broker = open(fs).unwrap();
        for (name, partitions) in [("orders", 1), ("invoices", 1), ("ledger", 1), ("accounts", 2)] {
            let topic = broker.topic(name).partitions(partitions).segment_bytes(SEGMENT_BYTES);
            topic.max_message_bytes(1024).create().unwrap();
        }
        Self { input: input(&broker).unwrap(), broker, acked: Arc::default(), rounds: 0 }
    }

    fn round(&mut self) -> Result<()> {
        self.rounds += 1;
        let (broker, round) = (&self.broker, self.rounds);
        // The orders are not fsynced.
        ["a", "b"].iter().try_for_each(|order| send(broker, "orders", &format!("order {round:03}{order}")))?;
        send(broker, "invoices", "noise")?;
        while self.input.bill_some(broker)? {
            lock(&self.acked).invoices += 1;
        }
        send(broker, "accounts", "noise")?;
        let (mut transfer, name) = (AtomicBatch::new(), format!("transfer {round:03}"));
        (0..2).try_for_each(|account| push(broker, &mut transfer, ("accounts", account), name.as_bytes()))?;
        transfer.send()?;
        lock(&self.acked).transfers.insert(name);
        Ok(())
    }
}

#[track_caller]
fn verify(broker: Result<Broker>, input: OpenInput, acked: &Acked, case: &str) {
    let broker = &broker.unwrap_or_else(|error| panic!("{case}: {error}"));
    let (transfers, invoices) = (values(broker, "accounts", 0), values(broker, "invoices", 0));
    assert_eq!(transfers, values(broker, "accounts", 1), "{case}: the accounts differ");
    assert!(transfers.is_sorted_by(|one, next| one < next), "{case}: {transfers:?}");
    assert!(acked.transfers.iter().all(|it| transfers.contains(it)), "{case}: {transfers:?} lacks an acked transfer");
    assert_eq!(invoices, values(broker, "ledger", 0), "{case}: the invoices and the ledger differ");
    assert!(invoices.len() >= acked.invoices, "{case}: {invoices:?} lacks an acked invoice");

    // It would take the offset of a lost order.
    send(broker, "orders", "order last").unwrap();
    let mut input = input(broker).unwrap();
    while input.bill_some(broker).unwrap_or_else(|error| panic!("{case}: {error}")) {}
    for topic in ["invoices", "ledger"] {
        let mut results = values(broker, topic, 0);
        results.sort();
        assert_eq!(results, values(broker, "orders", 0), "{case}: {topic}");
    }
}

/// Calls `check` before each disk operation of `work`, and after the last.
fn at_every_operation(fs: &Simulated, check: impl Fn(&Simulated) + Send + Sync + 'static, work: impl FnOnce()) {
    let check = Arc::new(check);
    let theirs = Arc::clone(&check);
    fs.on_operation(move |fs, _| {
        // Dropping the broker after a failed check uses the disk too.
        if !std::thread::panicking() {
            theirs(fs);
        }
    });
    work();
    fs.on_operation(|_, _| {});
    check(fs);
}

fn crash_at_every_operation(input: OpenInput) {
    let states = Arc::new(AtomicU64::new(0));
    for seed in 0..crate::scaled(1, 40) {
        let fs = crate::platform::machine(seed);
        let mut application = Application::start(&fs, input);
        let (acked, states, random) =
            (Arc::clone(&application.acked), Arc::clone(&states), Mutex::new(Random::new(seed)));
        let check = move |fs: &Simulated| {
            let (acked, random) = (lock(&acked).clone(), &mut *lock(&random));
            let case = format!("seed {seed}, before operation {}", fs.operations());
            for image in [fs.kill(), fs.crash_keeping(|_| false), fs.crash(random.next()), fs.crash(random.next())] {
                // Recovery is interrupted too, at one of its operations.
                let (second, at) = (Arc::new(Mutex::new(None)), image.operations() + random.below(40));
                let (theirs, crash_seed) = (Arc::clone(&second), random.next());
                image.on_operation(move |fs, _| {
                    if fs.operations() == at {
                        *lock(&theirs) = Some(fs.crash(crash_seed));
                    }
                });
                let broker = open(&image);
                image.on_operation(|_, _| {});
                verify(broker, input, &acked, &case);
                let second = lock(&second).take();
                second.iter().for_each(|image| verify(open(image), input, &acked, &format!("{case}, twice")));
                states.fetch_add(1 + u64::from(second.is_some()), Ordering::Relaxed);
            }
        };
        at_every_operation(&fs, check, || (0..2).for_each(|_| application.round().unwrap()));
    }
    assert!(states.load(Ordering::Relaxed) > 100, "only {states:?} crash states");
}

fn fail_every_operation(input: OpenInput) {
    let operations = |rounds| {
        let fs = Simulated::new(1);
        let mut application = Application::start(&fs, input);
        (0..rounds).for_each(|_| application.round().unwrap());
        fs.operations()
    };
    let mut failures = 0;
    for at in (operations(0)..operations(2)).step_by(crate::size::sized(3, 1)) {
        let faults = [Fault::once(FaultKind::Eio), Fault::once(FaultKind::Enospc), Fault::forever(FaultKind::Enospc)];
        for fault in faults {
            let (fs, case) = (Simulated::new(1), format!("{fault:?} at operation {at}"));
            let mut application = Application::start(&fs, input);
            fs.fail(fault.after(at));
            failures += (0..2).filter(|_| application.round().is_err()).count();
            fs.heal();
            // This fails if a partition has failed.
            let _ = application.round();
            let acked = lock(&application.acked).clone();
            for image in [fs.kill(), fs.crash(at)] {
                verify(open(&image), input, &acked, &case);
            }
        }
    }
    assert!(failures > 30, "only {failures} rounds have failed");
}

#[test]
fn commit_with_is_exactly_once_after_a_crash_at_every_operation() {
    crash_at_every_operation(group);
}

#[test]
fn commit_with_is_exactly_once_after_a_failure_of_every_operation() {
    fail_every_operation(group);
}

#[test]
fn ack_with_is_exactly_once_after_a_crash_at_every_operation() {
    crash_at_every_operation(queue);
}

#[test]
fn ack_with_is_exactly_once_after_a_failure_of_every_operation() {
    fail_every_operation(queue);
}

#[test]
fn plain_ack_does_not_commit_the_group_past_an_atomic_ack_that_is_not_durable() {
    let fs = Simulated::new(1).without_write_back();
    let broker = Application::start(&fs, queue).broker;
    ["order 1", "order 2"].iter().for_each(|order| send(&broker, "orders", order).unwrap());
    let workers = broker.queue("billing").topic("orders").ack_durability(Acks::Appended).build().unwrap();
    let [first, second] = [(); 2].map(|()| workers.take(Duration::ZERO).unwrap().unwrap());
    let mut output = AtomicBatch::new();
    bill(&broker, &mut output, b"order 1").unwrap();
    // Another worker acks just before the fsync of the first ack. The power cut then spares one partition's changes.
    let (second, images) = (Mutex::new(Some(second)), Arc::new(Mutex::new(Vec::new())));
    let (their_images, their_queue) = (Arc::clone(&images), workers.clone());
    fs.on_operation(move |fs, operation| {
        let is_due = operation.kind == OpKind::SyncData && their_queue.metrics().expect("known").acked == 1;
        let Some(second) = is_due.then(|| lock(&second).take()).flatten() else { return };
        second.ack().unwrap();
        let unsynced = fs.unsynced();
        for dir in BTreeSet::from_iter(fs.files().iter().filter_map(|file| file.parent()?.to_str())) {
            lock(&their_images).push(fs.crash_keeping(|at| format!("{:?}", unsynced[at]).contains(dir)));
        }
    });
    first.ack_with(output).unwrap();
    fs.on_operation(|_, _| {});
    assert!(!lock(&images).is_empty());
    for image in lock(&images).iter() {
        let broker = open(image).unwrap();
        let workers = broker.queue("billing").topic("orders").build().unwrap();
        let is_redelivered = workers.take(Duration::ZERO).unwrap().is_some_and(|job| job.offset() == 0);
        assert_eq!(values(&broker, "invoices", 0).len(), usize::from(!is_redelivered));
    }
}

#[test]
fn plain_ack_does_not_commit_the_group_past_a_cancel_that_is_not_durable() {
    let fs = Simulated::new(1).without_write_back();
    let broker = Application::start(&fs, queue).broker;
    ["order 1", "order 2"].iter().for_each(|order| send(&broker, "orders", order).unwrap());
    let workers = broker.queue("billing").topic("orders").ack_durability(Acks::Appended).build().unwrap();
    let [_first, second] = [(); 2].map(|()| workers.take(Duration::ZERO).unwrap().unwrap());
    // Another worker acks just before the fsync of the cancel. The power cut then spares one partition's changes.
    let (second, images) = (Mutex::new(Some(second)), Arc::new(Mutex::new(Vec::new())));
    let their_images = Arc::clone(&images);
    fs.on_operation(move |fs, operation| {
        let Some(second) = (operation.kind == OpKind::SyncData).then(|| lock(&second).take()).flatten() else { return };
        second.ack().unwrap();
        let unsynced = fs.unsynced();
        for dir in BTreeSet::from_iter(fs.files().iter().filter_map(|file| file.parent()?.to_str())) {
            lock(&their_images).push(fs.crash_keeping(|at| format!("{:?}", unsynced[at]).contains(dir)));
        }
    });
    let first = || headwater::JobKey::Position { topic: None, partition: 0, offset: 0 };
    assert!(workers.job(first(), headwater::JobAction::Cancel).unwrap().unwrap().was_changed);
    fs.on_operation(|_, _| {});
    assert!(!lock(&images).is_empty());
    for image in lock(&images).iter() {
        let workers = open(image).unwrap().queue("billing").topic("orders").build().unwrap();
        let job = workers.job(first(), headwater::JobAction::LookUp).unwrap().unwrap();
        let is_cancelled = job.outcome == Some(headwater::JobOutcome::Cancelled);
        assert!(is_cancelled || job.state == headwater::JobState::Ready, "{job:?}");
    }
}

#[test]
fn output_that_was_deleted_or_compacted_does_not_return() {
    for way in ["deletion", "retention", "compaction"] {
        let fs = Simulated::new(1).without_write_back();
        let broker = open(&fs).unwrap();
        let topic = broker.topic("short").segment_bytes(SEGMENT_BYTES);
        let topic = match way {
            "retention" => topic.retention(Retention::forever().max_records(1)),
            "compaction" => topic.cleanup_policy(CleanupPolicy::Compact),
            _ => topic,
        };
        let (topic, _) = (topic.create().unwrap(), broker.topic("other").create().unwrap());
        let mut batch = AtomicBatch::new();
        ["short", "other"].iter().for_each(|topic| push(&broker, &mut batch, (topic, 0), b"output").unwrap());
        batch.send().unwrap();
        for _ in 0..5 {
            topic.producer().unwrap().produce(Record::new(&[b' '; 30_000]).key("key")).unwrap();
        }
        match way {
            "deletion" => drop(topic.delete_records_before(0, 1).unwrap()),
            _ => drop(broker.housekeep().unwrap()),
        }
        let has_output = |broker: &Broker| values(broker, "short", 0).contains(&"output".into());
        assert!(!has_output(&broker), "{way} has kept the output");
        let reopened = open(&fs.crash_keeping(|_| false)).unwrap();
        assert!(!has_output(&reopened), "the output has returned after {way}");
        assert_eq!(values(&reopened, "other", 0), ["output"]);
    }
}

/// Returns the path and the bytes of the segment with the first atomic batch. No other segment has 1 MiB.
fn redo_segment(fs: &Simulated) -> (std::path::PathBuf, Vec<u8>) {
    let segments = fs.files().into_iter().filter(|path| path.starts_with("/data/topics"));
    let segments = segments.filter(|path| path.extension().is_some_and(|it| it == "log"));
    segments.map(|path| (path.clone(), fs.read_file(path).unwrap())).find(|(_, bytes)| bytes.len() == 1 << 20).unwrap()
}

#[test]
fn corrupt_redo_log_stalls_atomic_batches_unless_it_is_the_plan_of_a_finished_one() {
    let send_atomic = |broker: &Broker, value: &str| {
        let mut batch = AtomicBatch::new();
        push(broker, &mut batch, ("small", 0), value.as_bytes()).unwrap();
        push(broker, &mut batch, ("small", 1), b"other").unwrap();
        batch.send()
    };
    // The second is the key of a "finished" record, after its length.
    for (pattern, is_stalled) in [(&b"first"[..], false), (&[6, 1, 0, 2, 16], true)] {
        let fs = Simulated::new(1);
        let broker = open(&fs).unwrap();
        broker.topic("small").partitions(2).segment_bytes(SEGMENT_BYTES).max_message_bytes(50_000).create().unwrap();
        ["first", "second"].iter().for_each(|value| send_atomic(&broker, value).unwrap());
        broker.close(Duration::from_secs(60)).unwrap();
        let (path, bytes) = redo_segment(&fs);
        let at = bytes.windows(pattern.len()).position(|window| window == pattern).unwrap();
        fs.corrupt(path, |bytes| bytes[at + 1] ^= 0x40).unwrap();

        let broker = open(&fs).unwrap();
        let mut alerts = broker.alerts().unwrap();
        let mut alerts = std::iter::from_fn(|| alerts.try_recv().unwrap());
        assert_eq!(alerts.any(|alert| matches!(alert, Alert::AtomicBatchStalled { .. })), is_stalled);
        send(&broker, "small", "noise").unwrap();
        assert_eq!(send_atomic(&broker, "third").err().map(|it| it.error.is_corrupt()), is_stalled.then_some(true));
        assert_eq!(values(&broker, "small", 0), ["first", "second", "third"][..3 - usize::from(is_stalled)]);

        broker.close(Duration::from_secs(60)).unwrap();
        let skipping = Broker::builder().fs(fs.clone()).data_dir("/data").on_corruption(OnCorruption::Skip);
        let broker = skipping.min_free_bytes(0).open().unwrap();
        send_atomic(&broker, "fourth").unwrap();
        assert_eq!(values(&broker, "small", 0).last().unwrap(), "fourth");
    }
}

#[test]
fn batch_is_sent_after_the_last_broker_handle_is_dropped() {
    let fs = Simulated::new(1);
    let topic = open(&fs).unwrap().topic("small").create().unwrap();
    let mut batch = AtomicBatch::new();
    batch.produce(&mut topic.producer().unwrap(), Record::new("s")).unwrap();
    drop(topic);
    batch.send().unwrap();
    // The last handle has released the directory.
    assert_eq!(values(&open(&fs).unwrap(), "small", 0), ["s"]);
}

#[test]
fn committed_batch_overdraws_the_budget_and_a_larger_one_is_rejected_before_its_commit() {
    let fs = Simulated::new(1);
    let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).disk_budget(2 << 20);
    let broker = broker.open().unwrap();
    broker.topic("large").segment_bytes(SEGMENT_BYTES).max_message_bytes(50_000).create().unwrap();
    let value = [&b"l"[..], &[b' '; 40_000]].concat();
    let send_atomic = |records: usize| {
        let mut batch = AtomicBatch::new();
        (0..records).for_each(|_| push(&broker, &mut batch, ("large", 0), &value).unwrap());
        batch.send()
    };
    assert!(send_atomic(80).unwrap_err().error.is_full());
    assert_eq!(values(&broker, "large", 0).len(), 0);
    // These fit until their copy in the redo log has taken the space.
    send_atomic(35).unwrap();
    assert_eq!(values(&broker, "large", 0).len(), 35);
}

#[test]
fn record_of_a_batch_for_one_partition_survives_a_power_cut_once_it_is_visible() {
    let fs = Simulated::new(1);
    let broker = open(&fs).unwrap();
    let small = broker.topic("small").create().unwrap();
    let image = Arc::new(Mutex::new(None));
    let first_image = Arc::clone(&image);
    fs.on_operation(move |fs, _| {
        if small.offsets(0).is_ok_and(|offsets| offsets.end == 1) {
            lock(&first_image).get_or_insert_with(|| fs.crash_keeping(|_| false));
        }
    });
    let mut batch = AtomicBatch::new();
    push(&broker, &mut batch, ("small", 0), b"s").unwrap();
    batch.send().unwrap();
    fs.on_operation(|_, _| {});
    let image = lock(&image).take().unwrap();
    assert_eq!(values(&open(&image).unwrap(), "small", 0), ["s"]);
}

/// Returns a broker with a committed batch of which `small` has its record, and `large` only the first of its three.
fn stall_on_full_disk(fs: &Simulated) -> Broker {
    let broker = open(fs).unwrap();
    broker.topic("small").segment_bytes(SEGMENT_BYTES).max_message_bytes(50_000).create().unwrap();
    broker.topic("large").segment_bytes(SEGMENT_BYTES).max_message_bytes(50_000).create().unwrap();
    let mut alerts = broker.alerts().unwrap();
    let batch = |large: usize| {
        let mut batch = AtomicBatch::new();
        push(&broker, &mut batch, ("small", 0), b"s").unwrap();
        (0..large)
            .for_each(|_| push(&broker, &mut batch, ("large", 0), &[&b"l"[..], &[b' '; 40_000]].concat()).unwrap());
        batch
    };
    let large = broker.topic("large").open().unwrap();
    fs.on_operation(move |fs, _| {
        if large.offsets(0).is_ok_and(|offsets| offsets.end == 1) {
            fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::Allocate));
        }
    });
    batch(3).send().expect("the batch has taken effect");
    fs.on_operation(|_, _| {});
    assert!(matches!(alerts.try_recv(), Ok(Some(Alert::AtomicBatchStalled { .. }))));
    let stored = redo_segment(fs).1;
    assert!(matches!(*batch(0).send().unwrap_err().error, Error::StorageFull { .. }));
    assert!(redo_segment(fs).1 == stored, "a rejected call has written to the redo log");
    assert_eq!(broker.topic("large").open().unwrap().offsets(0).unwrap(), 0..1);
    fs.heal();
    broker
}

#[test]
fn stalled_batch_is_finished_by_housekeeping_or_by_the_next_open() {
    let fs = Simulated::new(1);
    let broker = stall_on_full_disk(&fs);
    send(&broker, "large", "noise").unwrap();
    let reopened = open(&fs.crash(1)).unwrap();
    broker.housekeep().unwrap();
    for broker in [broker, reopened] {
        assert_eq!([values(&broker, "small", 0), values(&broker, "large", 0)].concat(), ["s", "l", "l", "l"]);
    }
}

#[test]
fn stalled_batch_skips_a_topic_that_was_deleted_and_created_again() {
    let fs = Simulated::new(1);
    let broker = stall_on_full_disk(&fs);
    broker.delete_topic("large").unwrap();
    broker.topic("large").create().unwrap();
    let reopened = open(&fs.crash(1)).unwrap();
    reopened.housekeep().expect("nothing is stalled");
    assert_eq!([values(&reopened, "small", 0), values(&reopened, "large", 0)].concat(), ["s"]);
}

#[test]
fn backup_has_whole_batches_wherever_they_interrupt_it() {
    for (warm_rounds, writes) in (0..2).flat_map(|rounds| (1..28).map(move |writes| (rounds, writes))) {
        let fs = Simulated::new(1);
        let mut application = Application::start(&fs, group);
        // Without a first round, the redo log is created during the backup.
        (0..warm_rounds).for_each(|_| application.round().unwrap());
        let acked = lock(&application.acked).clone();
        let application = Arc::new(Mutex::new((application, 0)));
        let shared = Arc::clone(&application);
        // Each round gives the backup more to write, so a long series reaches into its last step.
        fs.on_operation(move |_, Operation { kind, path, .. }| {
            if kind == OpKind::WriteAt && path.starts_with("/copy") && path.extension().is_some_and(|it| it == "log") {
                let (application, seen) = &mut *lock(&shared);
                *seen += 1;
                if *seen <= writes {
                    application.round().unwrap();
                }
            }
        });
        let builder = |dir| Broker::builder().fs(fs.clone()).data_dir(dir).min_free_bytes(0);
        builder("/data").backup("/copy").unwrap();
        fs.on_operation(|_, _| {});
        verify(builder("/copy").open(), group, &acked, &format!("{warm_rounds} rounds, {writes} writes"));
    }
}
