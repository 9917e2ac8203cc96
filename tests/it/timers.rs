//! Deadlines are met while no client does anything, in a running broker and after a restart. `src/docs/timers.md`
//! describes that background work. These tests watch the files or the alerts, because a call to the broker could itself
//! do the overdue work.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use headwater::inspect::{Directory, Item};
use headwater::time::Clock;
use headwater::{Acks, Alert, Broker, LagThreshold, Record, Start, Timestamp, TopicConfig};

use crate::support::{TEST_TIMEOUT, close, directory, partition_of, wait_until};

const HOUR: Duration = Duration::from_secs(3600);
const SOON: Duration = Duration::from_millis(50);

/// A broker on a real directory, with threads, whose clock moves only when the test moves it.
struct IdleBroker {
    broker: Broker,
    clock: Clock,
    dir: tempfile::TempDir,
}

fn open(dir: &Path, clock: &Clock) -> Broker {
    let builder = Broker::builder().data_dir(dir).min_free_bytes(0).clock(clock.clone());
    builder.housekeeping_interval(Duration::from_millis(5)).offsets_retention(24 * HOUR).open().expect("it opens")
}

impl IdleBroker {
    /// Returns two brokers whose topic `t` has these settings and has been filled. The second has been restarted since.
    fn both(settings: &[(&str, &str)], fill: impl Fn(&Broker)) -> [Self; 2] {
        let mut config = TopicConfig::default();
        settings.iter().for_each(|(name, value)| config.set(name, value).expect("a known setting"));
        [false, true].map(|restarts| {
            let (dir, clock) = (directory(), Clock::manual(Timestamp(1_700_000_000_000)));
            let mut broker = open(dir.path(), &clock);
            broker.topic("t").config(config.clone()).create().expect("a topic");
            fill(&broker);
            if restarts {
                close(broker);
                broker = open(dir.path(), &clock);
            }
            Self { broker, clock, dir }
        })
    }

    /// Returns the values in the topic's files, with `None` for a tombstone. Returns `None` if the files change during
    /// the read.
    fn stored(&self, topic: &str) -> Option<Vec<Option<Vec<u8>>>> {
        let mut values = Vec::new();
        let report = Directory::open(self.dir.path()).ok()?.read(&partition_of(topic, 0), |seen| {
            if let Item::Record(record) = seen {
                values.push(record.to_owned_record().value);
            }
            ControlFlow::Continue(())
        });
        report.ok().filter(|report| report.damaged == 0).map(|_| values)
    }

    #[track_caller]
    fn until_stored(&self, expected: &[Option<&str>]) {
        let expected: Vec<_> = expected.iter().map(|value| value.map(|value| value.as_bytes().to_vec())).collect();
        wait_until(&format!("{expected:?} in the files"), || self.stored("t").as_ref() == Some(&expected));
    }
}

fn send(broker: &Broker, records: &[Record<'_>]) {
    broker.topic("t").open().expect("the topic").producer().expect("a producer").send_batch(records).expect("sent");
}

fn overwrite(broker: &Broker) {
    send(broker, &[Record::new("old").key("ann"), Record::new("new").key("ann")]);
}

#[test]
fn retention_ms_deletes_the_active_segment() {
    for idle in IdleBroker::both(&[("retention.ms", "3600000")], overwrite) {
        idle.until_stored(&[Some("old"), Some("new")]);
        idle.clock.advance(2 * HOUR);
        idle.until_stored(&[]);
    }
}

#[test]
fn segment_ms_and_min_compaction_lag_ms_release_records_to_compaction() {
    let settings = [("cleanup.policy", "compact"), ("segment.ms", "3600000"), ("min.compaction.lag.ms", "10800000")];
    for idle in IdleBroker::both(&settings, overwrite) {
        idle.clock.advance(2 * HOUR);
        wait_until("a second segment", || {
            let read = |files: Directory| files.read(&partition_of("t", 0), |_| ControlFlow::Continue(()));
            Directory::open(idle.dir.path()).and_then(read).is_ok_and(|report| report.segments == 2)
        });
        idle.until_stored(&[Some("old"), Some("new")]);
        idle.clock.advance(2 * HOUR);
        idle.until_stored(&[Some("new")]);
    }
}

#[test]
fn max_compaction_lag_ms_and_delete_retention_ms_erase_a_key() {
    let settings = [("cleanup.policy", "compact"), ("max.compaction.lag.ms", "3600000")];
    let delete = |broker: &Broker| send(broker, &[Record::new("private").key("ann"), Record::tombstone("ann")]);
    for idle in IdleBroker::both(&settings, delete) {
        idle.clock.advance(2 * HOUR);
        idle.until_stored(&[None]);
        idle.clock.advance(25 * HOUR);
        idle.until_stored(&[]);
    }
}

#[test]
fn offsets_retention_expires_an_unused_group() {
    let commit = |broker: &Broker| drop(broker.group("billing").reset(Start::Earliest, ["t"]).expect("committed"));
    for idle in IdleBroker::both(&[], commit) {
        // Time in which the broker was not watching may not count, so the clock keeps moving.
        wait_until("a tombstone for the group", || {
            idle.clock.advance(HOUR);
            idle.stored("__consumer_offsets").is_some_and(|values| values.last() == Some(&None))
        });
        assert!(idle.broker.groups().expect("the groups").is_empty());
    }
}

#[test]
fn flush_ms_syncs_record_without_waiter() {
    for idle in IdleBroker::both(&[("flush.ms", "50")], |_| {}) {
        let topic = idle.broker.topic("t").open().expect("the topic");
        topic
            .producer_builder()
            .acks(Acks::Appended)
            .build()
            .expect("a producer")
            .produce(Record::new("v"))
            .expect("sent");
        wait_until("the fsync", || topic.metrics()[0].durable_end == 1);
    }
}

#[test]
fn age_threshold_raises_alert_for_group_without_members() {
    let fall_behind = |broker: &Broker| {
        broker.group("billing").reset(Start::Earliest, ["t"]).expect("committed");
        overwrite(broker);
    };
    for idle in IdleBroker::both(&[], fall_behind) {
        let mut alerts = idle.broker.alerts().expect("a listener");
        idle.broker.alert_on_lag(LagThreshold::none().age(HOUR)).expect("a limit");
        idle.clock.advance(2 * HOUR);
        wait_until("the alert", || matches!(alerts.try_recv(), Ok(Some(Alert::GroupBehind { lag: 2, .. }))));
    }
}

#[test]
fn max_poll_interval_evicts_the_only_member() {
    let broker = Broker::builder().in_memory().housekeeping_interval(SOON).open().expect("it opens");
    broker.topic("t").create().expect("a topic");
    let mut alerts = broker.alerts().expect("a listener");
    let _stalled =
        broker.consumer("billing", Start::Earliest).topics(["t"]).max_poll_interval(SOON).build().expect("a member");
    wait_until("the eviction", || matches!(alerts.try_recv(), Ok(Some(Alert::MemberEvicted { .. }))));
}

#[test]
fn job_becomes_dead_letter_when_last_delivery_times_out() {
    let broker = Broker::builder().in_memory().housekeeping_interval(SOON).open().expect("it opens");
    let [_, dead] = ["t", "dead"].map(|name| broker.topic(name).create().expect("a topic"));
    send(&broker, &[Record::new("job")]);
    let queue = broker.queue("workers").topic("t").dead_letter("dead").max_deliveries(1).visibility_timeout(SOON);
    let queue = queue.build().expect("a queue");
    let _stalled = queue.take(TEST_TIMEOUT).expect("no error").expect("the job");
    wait_until("the dead letter", || dead.metrics()[0].log_end == 1);
}
