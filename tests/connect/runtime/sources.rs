//! Sources: exactly once across crashes, transactions, bad records, backpressure and failures.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::connect::{
    CONTINUES_HEADER, Checkpoint, ConnectorError, Context, Emitter, OnBadRecord, PipelineState, Source,
};
use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Alert, Broker, BrokerBuilder, OwnedRecord, Principal, Record, Retention, Start};

use super::fakes::{FakeSink, FakeSource, Step, record};
use crate::support::{LONG, failure, header, records, until, values};

pub(super) fn open(fs: &Simulated) -> Broker {
    Broker::builder().data_dir("/data").fs(fs.clone()).min_free_bytes(0).open().expect("a broker")
}

/// A disk after a crash, with what had been confirmed to the source by then.
type Crash = (Simulated, Vec<usize>);

/// Runs `source` to its end on `fs`. Returns the broker, and a power cut and a process crash before each fsync
/// whose number is in `fsyncs`.
fn run_with_crashes(
    fs: &Simulated,
    source: &FakeSource,
    fsyncs: Range<u64>,
    prepare: impl FnOnce(&Broker),
) -> (Broker, Vec<Crash>) {
    let (broker, crashes) = (open(fs), Arc::new(Mutex::new(Vec::new())));
    prepare(&broker);
    let (collected, observed) = (Arc::clone(&crashes), source.clone());
    let count = AtomicU64::new(0);
    fs.on_operation(move |fs, operation| {
        if operation.kind == OpKind::SyncData && fsyncs.contains(&count.fetch_add(1, Ordering::Relaxed)) {
            let (mut crashes, confirmed) =
                (collected.lock().expect("not poisoned"), observed.upstream().confirmed.clone());
            let cut = if crashes.len() % 4 == 0 { fs.crash_keeping(|_| false) } else { fs.crash(crashes.len() as u64) };
            crashes.extend([cut, fs.kill()].map(|disk| (disk, confirmed.clone())));
        }
    });
    let pipeline = broker.source("in", source.clone()).linger(Duration::ZERO).start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    pipeline.stop(LONG).expect("stopped");
    fs.on_operation(|_, _| {});
    (broker, std::mem::take(&mut *crashes.lock().expect("not poisoned")))
}

fn restarted(streams: &[Vec<Step>], confirmed: Vec<usize>, turn: usize) -> FakeSource {
    let source = FakeSource::new(streams.into()).starting_with(turn);
    source.upstream().confirmed = confirmed;
    source
}

/// Calls `check` for each crash, on several threads, because each run waits 100 ms to see that it has caught up.
fn for_each_crash(crashes: Vec<Crash>, check: impl Fn(usize, Crash) + Sync) {
    assert!(crashes.len() > 5, "only {} crashes", crashes.len());
    let crashes = Mutex::new(crashes.into_iter().enumerate());
    let next = || crashes.lock().expect("not poisoned").next();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| std::iter::from_fn(next).for_each(|(index, crash)| check(index, crash)));
        }
    });
}

/// Sorts values, and removes their padding.
fn sorted(values: Vec<String>) -> Vec<String> {
    let mut values: Vec<String> = values.iter().map(|value| value.trim_end().into()).collect();
    values.sort();
    values
}

/// Faults 2 and 3: the source is confirmed before the data is safe, or rows are skipped after a restart.
///
/// The replay interleaves the streams differently and crashes again. Before it, some runs add partitions, which changes
/// where keys go, and some delete the stored records, as retention would.
#[test]
fn each_record_is_stored_once_wherever_the_broker_crashes() {
    let value = |stream, at| format!("{stream}-{at:02}{:200}", "");
    let streams: Vec<Vec<Step>> = (0..2).map(|stream| (0..30).map(|at| record(value(stream, at))).collect()).collect();
    let expected = sorted((0..2).flat_map(|stream| (0..30).map(move |at| value(stream, at))).collect());
    let create = |broker: &Broker| {
        broker.topic("in").partitions(2).segment_bytes(64 << 10).max_message_bytes(1024).create().expect("created");
    };
    let (broker, crashes) =
        run_with_crashes(&Simulated::new(1), &FakeSource::new(streams.clone()), 0..u64::MAX, create);
    assert_eq!(sorted(values(&broker, "in")), expected);

    for_each_crash(crashes, |index, (disk, confirmed)| {
        let mut deleted = Vec::new();
        let second = index as u64 % 7 + 3;
        let (broker, again) =
            run_with_crashes(&disk, &restarted(&streams, confirmed, index), second..second + 1, |broker| {
                let topic = broker.topic("in").open().expect("opened");
                if index % 3 == 1 {
                    topic.alter(|config| config.partitions = 3).expect("altered");
                } else if index % 3 == 2 {
                    deleted = values(broker, "in");
                    (0..2).for_each(|at| {
                        _ = topic.delete_records_before(at, topic.offsets(at).expect("read").end).expect("deleted")
                    });
                }
            });
        assert_eq!(sorted([values(&broker, "in"), deleted.clone()].concat()), expected, "crash {index}");
        let Some((disk, confirmed)) = again.into_iter().nth(index / 2 % 2) else { return };
        let broker = open(&disk);
        let pipeline = broker.source("in", restarted(&streams, confirmed, index + 1)).start().expect("started");
        pipeline.wait_until_caught_up(LONG).expect("caught up");
        assert_eq!(sorted([values(&broker, "in"), deleted].concat()), expected, "second crash after {index}");
    });
}

/// Records without positions are appended without a plan. They must be durable before a later checkpoint is, and must
/// not be mistaken for the batches of an interrupted plan.
#[test]
fn records_without_positions_are_not_lost_in_two_crashes() {
    let steps =
        [(0..20).map(|at| Step::Unordered(if (7..14).contains(&at) { "a" } else { "b" }, at.to_string())).collect()];
    let (_, crashes) = run_with_crashes(&Simulated::new(2), &restarted(&steps, Vec::new(), 0), 0..u64::MAX, |broker| {
        for name in ["a", "b"] {
            broker.topic(name).segment_bytes(64 << 10).max_message_bytes(1024).create().expect("created");
        }
    });
    for_each_crash(crashes, |index, (disk, confirmed)| {
        let (broker, source) = (open(&disk), restarted(&steps, confirmed.clone(), 0));
        // The second run is interrupted in its second poll.
        let interrupt = |_: &str, record: OwnedRecord| match record.value.as_deref() {
            Some(b"7") => Err("interrupted".into()),
            _ => Ok(Some(record)),
        };
        let pipeline =
            broker.source("in", source).linger(Duration::ZERO).transform(interrupt).start().expect("started");
        let _ = pipeline.wait_until_caught_up(LONG);
        pipeline.stop(LONG).expect("stopped");
        let (broker, _) = run_with_crashes(&disk.kill(), &restarted(&steps, confirmed, 0), 0..0, |_| {});
        let stored: BTreeSet<_> = [values(&broker, "a"), values(&broker, "b")].concat().into_iter().collect();
        assert_eq!(stored.len(), 20, "crash {index}: {stored:?}");
    });
}

#[test]
fn transaction_ends_at_its_last_stored_record() {
    let broker = Broker::in_memory().expect("a broker");
    let steps = [Step::Begin, record("a"), record("b"), record("left out"), Step::End, record("alone")];
    let steps = [&steps[..], &[Step::Begin, record("c"), record("bad"), Step::End]].concat();
    let source = broker.source("in", FakeSource::new(vec![steps])).linger(Duration::ZERO);
    let source = source.transform(|_, record| match record.value.as_deref() {
        Some(b"bad") => Err("it is bad".into()),
        value => Ok((value != Some(b"left out")).then_some(record)),
    });
    let pipeline = source.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!(values(&broker, "in"), ["a", "b", "alone", "c"]);
    let continues: Vec<_> = records(&broker, "in").iter().map(|it| header(it, CONTINUES_HEADER).is_some()).collect();
    assert_eq!(continues, [true, false, false, false]);
    assert_eq!(values(&broker, "dead"), ["bad"]);
}

#[test]
fn oversized_record_stops_the_source_or_becomes_a_dead_letter() {
    let (broker, large) = (Broker::in_memory().expect("a broker"), "x".repeat(3 << 20));
    let source = FakeSource::of(["a", &large, "b"]);
    let error = failure(&broker.source("in", source.clone()).start().expect("started"));
    assert!(error.contains("max.message.bytes") && error.contains("dead-letter"), "{error}");
    assert_eq!(values(&broker, "in"), ["a"]);

    let pipeline =
        broker.source("in", source).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!((values(&broker, "in"), pipeline.status().dead_letters), (vec!["a".into(), "b".into()], 1));
    assert!(values(&broker, "dead") == [large]);
    assert_eq!(header(&records(&broker, "dead")[0], "hw-pipeline").as_deref(), Some("in"));
}

/// Guards against this: backpressure starves keepalives.
#[test]
fn full_log_blocks_the_source_and_keeps_it_alive_until_a_sink_frees_space() {
    pass_more_than_the_budget(|builder| builder.open().expect("a broker"));
}

/// Moves more data through a broker than its disk budget allows. `open` opens the broker.
pub(super) fn pass_more_than_the_budget(open: impl FnOnce(BrokerBuilder) -> Broker) {
    let dir = tempfile::tempdir().expect("a directory");
    let builder = Broker::builder().data_dir(dir.path()).disk_budget(8 << 20).min_free_bytes(0);
    let broker = open(builder.housekeeping_interval(Duration::from_millis(100)));
    let topic = broker.topic("in").segment_bytes(512 << 10).max_message_bytes(64 << 10);
    topic.retention(Retention::forever().until_consumed()).create().expect("created");
    let expected: Vec<_> = (0..400).map(|at| format!("{at:08}{}", "x".repeat(30_000))).collect();
    let (source, sink) = (FakeSource::of(&expected), FakeSink::at_least_once());
    let reading = broker.source("in", source.clone()).start().expect("started");
    until("a keepalive", || source.upstream().keep_alives > 0);
    assert_eq!(reading.status().state, PipelineState::Retrying);

    let writing =
        broker.sink("out", Start::Earliest, sink.clone()).topics(["in"]).start().expect("started on a full disk");
    reading.wait_until_caught_up(LONG).and_then(|()| writing.wait_until_caught_up(LONG)).expect("caught up");
    assert!(sink.values() == expected, "{} records arrived", sink.values().len());
}

#[test]
fn outage_and_failure_raise_alerts_and_spare_other_pipelines() {
    let dir = tempfile::tempdir().expect("a directory");
    let broker = Broker::open(dir.path()).expect("a broker");
    let mut alerts = broker.alerts().expect("subscribed");
    let mut next_alert = || alerts.recv_timeout(LONG).expect("open").expect("an alert").to_string();
    let (flaky, broken) = (FakeSource::of(["a"]), FakeSource::of(["b"]));
    flaky.upstream().errors.extend([ConnectorError::retry("refused"), ConnectorError::retry("again")]);
    let running = broker.source("flaky", flaky.clone()).alert_on_retained_bytes(100).start().expect("started");
    assert_eq!(
        [next_alert(), next_alert()],
        ["pipeline \"flaky\" is retrying: refused", "pipeline \"flaky\" has recovered"]
    );

    // A failed pipeline tries again, and must not recover during a slow run.
    broken.upstream().errors.extend((0..1000).map(|_| ConnectorError::fatal("the slot is lost")));
    let failed = broker.source("broken", broken).start().expect("started");
    assert_eq!(next_alert(), "pipeline \"broken\" has failed: the slot is lost");
    assert!(
        matches!(failed.wait_until_caught_up(LONG), Err(ConnectorError::Fatal(it)) if it.contains("the slot is lost"))
    );
    let panicking =
        broker.source("panics", FakeSource::of(["c"])).map(|_| panic!("in the closure")).start().expect("started");
    assert!(failure(&panicking).contains("panicked: in the closure"));
    next_alert();

    flaky.upstream().streams[0].push(record("later"));
    flaky.upstream().retained_bytes = 101;
    assert_eq!(next_alert(), Alert::SourceRetainsData { pipeline: "flaky".into(), bytes: 101 }.to_string());
    running.wait_until_caught_up(LONG).expect("caught up");
    let status = running.status();
    assert_eq!((status.state, status.records, status.errors, status.error), (PipelineState::Running, 2, 2, None));

    // Dropping every handle stops the threads and frees the directory.
    drop((broker, running, failed, panicking));
    let stored = Broker::open(dir.path()).expect("reopened").stored_pipelines().expect("listed");
    let states: Vec<_> = stored.iter().map(|it| (&*it.name, it.state.as_str())).collect();
    assert_eq!(states, [("broken", "failed"), ("flaky", "stopped"), ("panics", "failed")]);
    assert_eq!(stored[0].error.as_deref(), Some("the slot is lost"));
}

#[test]
fn records_after_the_deletion_of_the_topic_go_to_a_new_one() {
    let (broker, source) = (Broker::in_memory().expect("a broker"), FakeSource::of(0..19));
    let pipeline = broker.source("in", source.clone()).start().expect("started");
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    broker.delete_topic("in").expect("deleted");
    source.upstream().streams[0].push(record("later"));
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!(values(&broker, "in"), ["later"]);
}

#[test]
fn dropped_source_starts_from_the_beginning() {
    let (broker, source) = (Broker::in_memory().expect("a broker"), FakeSource::of(["a"]));
    for _ in 0..2 {
        let pipeline = broker.source("in", source.clone()).start().expect("started");
        pipeline.wait_until_caught_up(LONG).expect("caught up");
        assert!(
            broker
                .source("in", source.clone())
                .drop_pipeline()
                .expect_err("it runs")
                .to_string()
                .contains("is running")
        );
        pipeline.stop(LONG).expect("stopped");
        broker.source("in", source.clone()).drop_pipeline().expect("dropped");
    }
    assert!(source.upstream().is_removed && broker.stored_pipelines().expect("listed").is_empty());
    assert_eq!(values(&broker, "in"), ["a", "a"]);
}

#[test]
fn wrong_setup_is_refused_at_start() {
    let broker = Broker::builder().in_memory().deny_by_default().open().expect("a broker");
    let source = |name: &str| broker.source(name, FakeSource::of(["a"]));
    let sink = |name| broker.sink(name, Start::Earliest, FakeSink::default());
    let dead = |topic: &str| OnBadRecord::DeadLetter(topic.into());
    let running = source("in").start().expect("started");
    let plugin = broker.as_principal(Principal::user("plugin")).expect("a handle");
    let refusals = [
        (source("in").start(), "is running"),
        (source("a/b").topic("t").start(), "pipeline name"),
        (source(&"a".repeat(201)).start(), "at most 200"),
        (source("p").topic("__headwater_own").start(), "__headwater_own"),
        (source("p").on_bad_record(dead("p")).start(), "dead-letter topic"),
        (sink("p").start(), "at least 1 topic"),
        (sink("p").topics(["t"]).on_bad_record(dead("t")).start(), "dead-letter topic"),
        (running.stop(LONG).and_then(|()| sink("in").topics(["t"]).start()), "state of a custom source"),
        (plugin.source("p", FakeSource::of(["a"])).start(), "no permission"),
    ];
    for (started, cause) in refusals {
        let error = started.expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn checkpoint_of_the_stated_limit_is_stored() {
    /// Emits one record for each size up to its limit, with a checkpoint of that size.
    struct Growing(usize, usize);

    impl Source for Growing {
        fn open(&mut self, _: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
            self.0 = from.map_or(self.0, |from| from.0.len());
            Ok(())
        }

        fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
            if self.0 == self.1 {
                out.context().wait(wait);
                return Ok(None);
            }
            self.0 += 1;
            out.emit(None, Record::new(&self.0.to_string()))?;
            Ok(Some(Checkpoint(vec![0; self.0])))
        }
    }

    let (dir, limit) = (tempfile::tempdir().expect("a directory"), 1 << 20);
    let run = |end| {
        let broker = Broker::open(dir.path()).expect("a broker");
        let pipeline = broker.source("in", Growing(limit - 3, end)).linger(Duration::ZERO).start().expect("started");
        (pipeline.wait_until_caught_up(LONG), values(&broker, "in").len())
    };
    assert_eq!([run(limit - 1), run(limit)], [(Ok(()), 2), (Ok(()), 3)]);
    assert!(run(limit + 1).0.expect_err("too large").to_string().contains("the limit is 1048576"));
}

#[test]
fn state_topic_stays_small() {
    let broker = Broker::in_memory().expect("a broker");
    // Each flush adds a mark, so 400 flushes write 8 MB of state.
    let streams = vec![vec![record("a")]; 400];
    let pipeline = broker.source("in", FakeSource::new(streams)).linger(Duration::ZERO).start().expect("started");
    until("the records", || pipeline.status().records == 400);
    let snapshot = broker.snapshot().expect("collected");
    let state = snapshot.topics.iter().find(|topic| topic.topic.as_str() == "__pipelines").expect("listed");
    assert!(state.partitions[0].metrics.log_start > 350, "{state:?}");
}

#[test]
fn pipeline_without_tables_refuses_a_snapshot() {
    let broker = Broker::in_memory().expect("a broker");
    let source = broker.source("in", FakeSource::of(["a"])).start().expect("started");
    let sink = broker.sink("out", Start::Earliest, FakeSink::default()).topics(["in"]).start().expect("started");
    for pipeline in [source, sink] {
        assert!(
            matches!(pipeline.snapshot("t"), Err(ConnectorError::Fatal(it)) if it.contains("cannot take snapshots"))
        );
        assert_eq!(pipeline.pending_snapshots(), [""; 0]);
    }
}
