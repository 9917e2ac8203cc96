//! Metrics, readiness and alerts. These tests guard against an alert that never fires, an alert that repeats, and a
//! snapshot that disturbs the broker.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::memory::{Consumer, RecvError};
use headwater::time::Clock;
use headwater::{
    Alert, Broker, GroupSnapshot, GroupState, LagThreshold, MetricsSnapshot, NotReadyReason, Principal, Record, Start,
    Timestamp,
};

use crate::support::{
    SMALL, builder_on, close, open_on, partition_of, segments, simulated_fs, small_topic, unsynced_producer,
};

const MINUTE: Duration = Duration::from_secs(60);

fn with_clock() -> (Clock, Broker) {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
    (clock, broker)
}

fn send(broker: &Broker, count: usize) {
    let topic = small_topic(broker, "t");
    unsynced_producer(&topic).send_batch(&vec![Record::new("v"); count]).expect("sent");
}

/// Reads and commits `count` records in a group, then leaves the group.
fn read(broker: &Broker, group: &str, count: usize) {
    let builder = broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(1);
    let mut consumer = builder.build().expect("a consumer");
    for _ in 0..count {
        consumer.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
    }
}

fn metrics_snapshot(broker: &Broker) -> MetricsSnapshot {
    broker.snapshot().expect("a snapshot")
}

fn only_group(broker: &Broker) -> GroupSnapshot {
    let groups = metrics_snapshot(broker).groups;
    let [group] = &groups[..] else { panic!("one group is expected: {groups:?}") };
    group.clone()
}

fn drain_alerts(alerts: &mut Consumer<Alert>) -> Vec<Alert> {
    alerts.try_iter().map(|alert| alert.expect("none was missed")).collect()
}

#[test]
fn snapshot_reports_group_members_lag_and_unread_age() {
    let (clock, broker) = with_clock();
    send(&broker, 5);
    clock.advance(MINUTE);
    send(&broker, 2);
    read(&broker, "g", 2);
    let group = only_group(&broker);
    assert_eq!((group.group.as_str(), group.state, group.members.len()), ("g", GroupState::Empty, 0));
    assert_eq!((group.lag(), group.oldest_unread_age()), (5, Some(MINUTE)));

    // The lag of a group without commits counts from its start position.
    let mut latest = broker.consumer("new", Start::Latest).topics(["t"]).build().expect("a consumer");
    assert!(latest.poll(Duration::ZERO).expect("a poll").is_none());
    send(&broker, 1);
    let groups = metrics_snapshot(&broker).groups;
    assert_eq!((groups[1].group.as_str(), groups[1].lag()), ("new", 1));
    assert_eq!(groups[1].members[0].partitions, [partition_of("t", 0)]);
}

#[test]
fn snapshot_opens_no_topic_and_lists_persisted_groups() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&broker, 5);
    read(&broker, "g", 3);
    close(broker);

    let broker = open_on(&fs);
    let snapshot = metrics_snapshot(&broker);
    let topic = snapshot.topics.iter().find(|topic| topic.topic.as_str() == "t").expect("it is listed");
    assert!(topic.partitions.is_empty());
    let group = only_group(&broker);
    let place = &group.partitions[0];
    assert_eq!((place.offset, place.lag, place.oldest_unread_age), (3, None, None));
    let _topic = broker.topic("t").open().expect("it opens");
    assert_eq!(only_group(&broker).lag(), 2);
}

#[test]
fn snapshot_does_not_keep_group_name_in_use() {
    let broker = Broker::in_memory().expect("a broker");
    broker.topic("t").create().expect("a topic");
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                metrics_snapshot(&broker);
            }
        });
        let refused = (0..300).find_map(|_| {
            let queue = broker.queue("q").topic("t").build().map(drop);
            let consumer = broker.consumer("q", Start::Latest).topics(["t"]).build().map(drop);
            queue.and(consumer).err()
        });
        is_over.store(true, Ordering::Relaxed);
        assert!(refused.is_none(), "{refused:?}");
    });
}

#[test]
fn only_member_is_evicted_with_alert_by_housekeeping() {
    let (clock, broker) = with_clock();
    send(&broker, 1);
    let mut alerts = broker.alerts().expect("an alert receiver");
    let silent =
        broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_interval(MINUTE).build().expect("a consumer");
    let member = silent.member_id().expect("it has joined");
    clock.advance(MINUTE / 2);
    broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(drain_alerts(&mut alerts), []);
    clock.advance(MINUTE);
    broker.housekeep().expect("housekeeping succeeds");
    let alerts = drain_alerts(&mut alerts);
    let [Alert::MemberEvicted { group, member: evicted, .. }] = &alerts[..] else { panic!("{alerts:?}") };
    assert_eq!((group.as_str(), evicted), ("g", &member));
    assert_eq!(metrics_snapshot(&broker).members_evicted, 1);
    assert_eq!(metrics_snapshot(&broker).groups, [], "the group has no members and no commits");
}

#[test]
fn refused_partition_clears_readiness_until_it_opens_or_is_deleted() {
    for is_repaired in [true, false] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
        let segment = segments(&fs, &topic).remove(0);
        close(broker);
        let (fs, aside) = (fs.kill(), segment.with_extension("aside"));
        fs.rename(&segment, &aside).expect("moved");

        let broker = open_on(&fs);
        let error = broker.topic("t").open().expect_err("a segment is missing").to_string();
        let refused = NotReadyReason::Refused { partition: partition_of("t", 0), error };
        assert_eq!(broker.readiness_problems().expect("readiness"), [refused]);
        assert!(metrics_snapshot(&broker).to_prometheus().contains("\nheadwater_ready 0\n"));

        if is_repaired {
            fs.rename(&aside, &segment).expect("moved back");
            broker.housekeep().expect("the segment is back");
        } else {
            broker.delete_topic("t").expect("deleted");
        }
        assert_eq!(broker.readiness_problems().expect("readiness"), []);
    }
}

#[test]
fn partition_failure_raises_alert_and_clears_readiness() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut alerts = broker.alerts().expect("an alert receiver");
    assert_eq!(broker.readiness_problems().expect("readiness"), []);
    let mut producer = topic.producer().expect("a producer");
    producer.produce(Record::new("v")).expect("sent");
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    for _ in 0..2 {
        assert_eq!(producer.produce(Record::new("v")).expect_err("rejected").kind(), "fenced");
    }
    let alerts = drain_alerts(&mut alerts);
    let [Alert::PartitionFenced { partition, durable_end, .. }] = &alerts[..] else { panic!("{alerts:?}") };
    assert_eq!((partition, *durable_end), (&partition_of("t", 0), 1));
    assert_eq!(broker.readiness_problems().expect("readiness"), [NotReadyReason::Fenced(partition_of("t", 0))]);
    assert!(metrics_snapshot(&broker).to_prometheus().contains("\nheadwater_ready 0\n"));
}

#[test]
fn lag_alerts_fire_once_when_behind_and_caught_up() {
    let (clock, broker) = with_clock();
    let mut alerts = broker.alerts().expect("an alert receiver");
    broker.alert_on_lag(LagThreshold::lag(2).age(MINUTE)).expect("set");
    broker.group("patient").alert_on_lag(LagThreshold::none()).expect("set");
    send(&broker, 1);
    read(&broker, "g", 1);
    read(&broker, "patient", 1);
    let mut round = || {
        broker.housekeep().expect("housekeeping succeeds");
        drain_alerts(&mut alerts)
    };
    let behind =
        |lag, age| [Alert::GroupBehind { group: "g".into(), lag, oldest_unread_age: Some(Duration::from_secs(age)) }];
    let caught_up = [Alert::GroupCaughtUp { group: "g".into() }];
    send(&broker, 2);
    assert_eq!(round(), [], "at the limit");
    send(&broker, 1);
    assert_eq!(round(), behind(3, 0));
    send(&broker, 1);
    assert_eq!(round(), [], "the alert is not repeated");
    read(&broker, "g", 4);
    assert_eq!(round(), caught_up);
    send(&broker, 1);
    clock.advance(MINUTE + Duration::from_secs(1));
    assert_eq!(round(), behind(1, 61));
}

#[test]
fn low_disk_budget_raises_alert() {
    let broker = builder_on(&Simulated::new(1)).disk_budget(16 * SMALL).open().expect("a broker");
    let mut alerts = broker.alerts().expect("an alert receiver");
    let topic = small_topic(&broker, "t");
    let mut producer = unsynced_producer(&topic);
    let value = vec![0; 10_000];
    let mut fill = || while producer.produce(Record::new(&value)).is_ok() {};
    let is_short =
        |alerts: &[Alert]| matches!(alerts, [Alert::DiskBudgetShort { used_bytes, .. }] if *used_bytes > 14 * SMALL);
    for _ in 0..2 {
        // A pass frees the segment of the deleted records once it is sealed, so the budget is filled more than once.
        for _ in 0..3 {
            fill();
            broker.housekeep().expect("housekeeping succeeds");
        }
        let told = drain_alerts(&mut alerts);
        assert!(is_short(&told), "{told:?}");
        assert!(
            matches!(broker.readiness_problems().expect("readiness")[..], [NotReadyReason::DiskFull { wanted_bytes }] if wanted_bytes > 0)
        );

        topic.delete_records_before(0, topic.offsets(0).expect("the partition exists").end).expect("deleted");
        broker.housekeep().expect("housekeeping succeeds");
        assert_eq!(broker.readiness_problems().expect("readiness"), []);
    }
}

#[test]
fn alert_receiver_returns_closed_after_broker_close() {
    let broker = Broker::in_memory().expect("a broker");
    let mut alerts = broker.alerts().expect("an alert receiver");
    close(broker.clone());
    assert_eq!(alerts.recv(), Err(RecvError::Closed));
    assert_eq!(broker.alerts().unwrap_err().kind(), "closed");
}

#[test]
fn prometheus_output_escapes_names_and_parses() {
    let broker = Broker::in_memory().expect("a broker");
    let ticks = broker.memory_topic::<u8>("ticks").create().expect("a topic");
    let _members = [ticks.group("a \"b\"\\\n").join(), ticks.consumer(), ticks.consumer()];
    ticks.producer().expect("a producer").send(1).expect("sent");
    let page = metrics_snapshot(&broker).to_prometheus();
    let line = r#"headwater_memory_group_lag{topic="ticks",group="a \"b\"\\\n"} 1"#;
    assert!(page.lines().any(|of_page| of_page == line), "{page}");
    let (families, problem) = prom_text_format_parser::parse_scrape(&page);
    assert!(problem.is_none(), "{problem:?} in {page}");
    assert_eq!(families.iter().map(ToString::to_string).collect::<String>(), page);
    let mut series: Vec<&str> = page.lines().filter_map(|line| Some(line.rsplit_once(' ')?.0)).collect();
    series.sort_unstable();
    assert!(series.windows(2).all(|two| two[0] != two[1]), "a series is there twice: {page}");
}

#[test]
fn monitoring_is_denied_without_permission() {
    let broker = Broker::builder().in_memory().deny_by_default().open().expect("a broker");
    let plugin = broker.as_principal(Principal::user("plugin")).expect("a handle");
    let refusals = [
        plugin.snapshot().err(),
        plugin.readiness_problems().err(),
        plugin.alerts().err(),
        plugin.alert_on_lag(LagThreshold::none()).err(),
        plugin.group("g").alert_on_lag(LagThreshold::none()).err(),
    ];
    for refusal in refusals {
        assert_eq!(refusal.expect("rejected").kind(), "denied");
    }
}
