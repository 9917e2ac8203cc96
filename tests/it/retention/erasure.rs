//! Erased records leave every file of the data directory, and the records beside them stay.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{AtomicBatch, Broker, JobOptions, Queue, Record, Timestamp, TopicConfig};

use crate::support::{SMALL, builder_on, close, simulated_fs, small_topic, values, wait_until};

const SECRET: &str = "private-data";
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 86_400);
const NOW: Timestamp = Timestamp(1_700_000_000_000);

/// Where the record is copied, besides its topic.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Store {
    OnlyTopic,
    RedoLog,
    FinishedJob,
    WaitingJob,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Way {
    Retention,
    Compaction,
    DeleteAll,
    /// `delete_records_before`, in the middle of a batch.
    DeletePart,
    DeleteTopic,
}

fn open(fs: &Simulated, clock: &Clock) -> Broker {
    builder_on(fs).clock(clock.clone()).open().expect("the broker opens")
}

fn files_with_secret(fs: &Simulated) -> Vec<String> {
    let has_secret = |bytes: Vec<u8>| {
        // Most of each file is unused.
        let used = Vec::from_iter(bytes.chunks(4096).filter(|page| **page != [0; 4096])).concat();
        String::from_utf8_lossy(&used).contains(SECRET)
    };
    let files = fs.files().into_iter().filter(|path| fs.read_file(path).is_ok_and(has_secret));
    files.map(|path| path.display().to_string()).collect()
}

fn queue(broker: &Broker, topic: &str) -> Queue {
    broker.queue(topic).topic(topic).build().expect("the queue opens")
}

/// Returns the values of the jobs that are due, and acks them.
fn run_jobs(queue: &Queue) -> Vec<String> {
    let jobs = queue.take_batch(10, Duration::ZERO).expect("a take");
    let values = jobs.iter().map(|job| String::from_utf8_lossy(job.record().value()).into()).collect();
    queue.ack_all(jobs).expect("acked");
    values
}

/// Has the queue copy its waiting jobs to the job store.
fn park(queue: &Queue, clock: &Clock) {
    for _ in 0..2 {
        assert!(run_jobs(queue).is_empty());
        clock.advance(Duration::from_secs(2));
    }
}

/// Stores the secret and the record "kept" in one batch of the topic `t`, and erases the secret.
fn store_and_erase(broker: &Broker, clock: &Clock, store: Store, way: Way) {
    let mut config = TopicConfig::default();
    let settings: &[_] = match way {
        Way::Retention => &[("retention.ms", "7200000")],
        Way::Compaction => &[("cleanup.policy", "compact"), ("max.compaction.lag.ms", "7200000")],
        _ => &[],
    };
    settings.iter().for_each(|(name, value)| config.set(name, value).expect("a known setting"));
    let topic = broker.topic("t").config(config).segment_bytes(SMALL).create().expect("a topic");
    let (mut producer, delay) = (topic.producer().expect("a producer"), JobOptions::new().delay(HOUR));
    let records = [Record::new(SECRET).key("ann").job(&delay), Record::new("kept").key("ann").job(&delay)];
    if store == Store::RedoLog {
        let (mut batch, mut other) = (AtomicBatch::new(), small_topic(broker, "other").producer().expect("a producer"));
        records.into_iter().for_each(|record| _ = batch.produce(&mut producer, record).expect("added"));
        batch.produce(&mut other, Record::new("other")).expect("added");
        batch.send().expect("sent");
    } else {
        producer.send_batch(&records).expect("sent");
    }
    if matches!(store, Store::FinishedJob | Store::WaitingJob) {
        // This job's copy comes first, so it has to move, and it is the only copy.
        let (other, delay) = (small_topic(broker, "other"), JobOptions::new().delay(WEEK));
        other.producer().expect("a producer").produce(Record::new("waiting").job(&delay)).expect("sent");
        park(&queue(broker, "other"), clock);
        other.delete_records_before(0, 1).expect("deleted");
        let queue = queue(broker, "t");
        park(&queue, clock);
        if store == Store::FinishedJob {
            clock.advance(HOUR);
            assert_eq!(run_jobs(&queue), [SECRET, "kept"]);
        }
    }
    match way {
        Way::Retention | Way::Compaction => clock.advance(3 * HOUR),
        Way::DeleteAll => _ = topic.delete_records_before(0, 2).expect("deleted"),
        Way::DeletePart => _ = topic.delete_records_before(0, 1).expect("deleted"),
        Way::DeleteTopic => broker.delete_topic("t").expect("deleted"),
    }
}

/// Runs the one pass that the guarantee allows for, and checks what is left.
fn check_erased(fs: &Simulated, broker: &Broker, clock: &Clock, (store, way): (Store, Way), what: &str) {
    broker.housekeep().expect(what);
    clock.advance(MINUTE);
    assert_eq!(files_with_secret(fs), [""; 0], "{what}");
    if way != Way::DeleteTopic {
        let kept = if matches!(way, Way::Compaction | Way::DeletePart) { &["kept"][..] } else { &[] };
        assert_eq!(values(&broker.topic("t").open().expect(what)), kept, "{what}");
    }
    if matches!(store, Store::FinishedJob | Store::WaitingJob) {
        clock.advance(WEEK);
        assert_eq!(run_jobs(&queue(broker, "other")), ["waiting"], "{what}");
    }
}

#[test]
fn erased_record_leaves_every_store() {
    // F-70
    let ways = [Way::Retention, Way::Compaction, Way::DeleteAll, Way::DeletePart, Way::DeleteTopic];
    let stores = [Store::OnlyTopic, Store::RedoLog, Store::FinishedJob];
    let cases = stores.into_iter().flat_map(|store| ways.map(|way| (store, way)));
    for (store, way) in cases.chain([(Store::WaitingJob, Way::DeleteTopic)]) {
        for restarts in [false, true] {
            let (what, mut fs, clock) = (format!("{:?}", (store, way, restarts)), simulated_fs(), Clock::manual(NOW));
            let mut broker = open(&fs, &clock);
            store_and_erase(&broker, &clock, store, way);
            if restarts {
                fs = fs.kill();
                broker = open(&fs, &clock);
            }
            let is_gone_at_once = (store, way) == (Store::OnlyTopic, Way::DeleteTopic);
            assert!(is_gone_at_once || !files_with_secret(&fs).is_empty(), "{what}: the search finds nothing");
            check_erased(&fs, &broker, &clock, (store, way), &what);
        }
    }
}

#[test]
fn power_cut_during_erasure_loses_nothing_else() {
    for store in [Store::RedoLog, Store::FinishedJob] {
        let (fs, clock, images) = (simulated_fs(), Clock::manual(NOW), Arc::new(Mutex::new(Vec::new())));
        let broker = open(&fs, &clock);
        store_and_erase(&broker, &clock, store, Way::DeletePart);
        let taken = Arc::clone(&images);
        fs.on_operation(move |fs, operation| {
            if matches!(operation.kind, OpKind::Rename | OpKind::Remove | OpKind::SyncDir | OpKind::SyncData) {
                let mut taken = taken.lock().unwrap();
                let seed = taken.len() as u64;
                taken.push((format!("{store:?}, seed {seed}, before {operation:?}"), fs.crash(seed)));
            }
        });
        broker.housekeep().unwrap();
        fs.on_operation(|_, _| {});
        let images = std::mem::take(&mut *images.lock().unwrap());
        assert!(images.iter().any(|(what, _)| what.contains(".swap")), "{store:?}: no segment was replaced");
        for (what, image) in images {
            let clock = Clock::manual(clock.now());
            check_erased(&image, &open(&image, &clock), &clock, (store, Way::DeletePart), &what);
        }
    }
}

#[test]
fn erasure_needs_no_call_and_outlasts_a_failed_removal() {
    let cases = [(Store::OnlyTopic, Way::DeletePart), (Store::OnlyTopic, Way::DeleteTopic)];
    for (store, way) in cases.into_iter().chain([(Store::RedoLog, Way::DeleteTopic)]) {
        for restarts in [false, true] {
            let (fs, clock) = (simulated_fs().with_threads(), Clock::manual(NOW));
            let open = |interval| builder_on(&fs).clock(clock.clone()).housekeeping_interval(interval).open().unwrap();
            let soon = Duration::from_millis(5);
            let mut broker = open(if restarts { HOUR } else { soon });
            if store == Store::OnlyTopic {
                fs.fail(Fault::once(FaultKind::Eio).only(OpKind::RemoveDir));
            }
            store_and_erase(&broker, &clock, store, way);
            if restarts {
                close(broker);
                broker = open(soon);
            }
            // With threads, the shared log takes half a minute of real time.
            wait_until(&format!("the erasure for {:?}", (store, way, restarts)), || {
                !files_with_secret(&fs).iter().any(|path| path.contains("/topics/"))
            });
            close(broker);
        }
    }
}

#[test]
fn erasure_ends_and_leaves_a_corrupt_segment_alone() {
    for is_corrupt in [false, true] {
        let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
        let broker = open(&fs, &clock);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().unwrap();
        [SECRET, "second", "third", "fourth"]
            .iter()
            .for_each(|value| _ = producer.produce(Record::new(value)).unwrap());
        topic.delete_records_before(0, 1).unwrap();
        if is_corrupt {
            let flip = |bytes: &mut Vec<u8>| {
                let at = bytes.windows(5).position(|window| window == b"third").unwrap();
                bytes[at] ^= 1;
            };
            fs.corrupt(&crate::support::segments(&fs, &topic)[0], flip).unwrap();
        }
        broker.housekeep().unwrap();
        clock.advance(MINUTE);
        // A rewrite would turn the corruption into a gap that no reader reports.
        assert_eq!(files_with_secret(&fs).len(), usize::from(is_corrupt));
        let created = fs.operations_of(OpKind::Create);
        broker.housekeep().unwrap();
        assert_eq!(fs.operations_of(OpKind::Create), created);
    }
}
