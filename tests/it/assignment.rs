//! Partition assignment as members join, leave and stall. These tests guard against a partition with two owners or
//! none, and against records that are processed again because a commit was lost.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Assignor, Broker, Consumer, ConsumerBuilder, Error, Event, GroupState, Record, Revoked, Start, Timestamp,
};

use crate::support::{block_on, drain, partition_of};

const MINUTE: Duration = Duration::from_secs(60);

fn broker_with(partitions: u32, records: u32) -> (Broker, Clock) {
    let clock = Clock::manual(Timestamp(1_000_000));
    let fs = headwater::fs::Simulated::memory();
    let broker = Broker::builder().fs(fs).data_dir("/memory").min_free_bytes(0).clock(clock.clone()).open();
    let broker = broker.expect("a broker");
    let topic = broker.topic("t").partitions(partitions).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    for number in 0..records {
        producer.produce(Record::new("v").partition(number % partitions)).expect("sent");
    }
    (broker, clock)
}

fn joining(broker: &Broker) -> ConsumerBuilder {
    broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(100)
}

fn member(broker: &Broker) -> Consumer {
    joining(broker).build().expect("a consumer")
}

fn owned(consumer: &Consumer) -> Vec<u32> {
    let mut owned: Vec<u32> = consumer.positions().iter().map(|(partition, _)| partition.partition).collect();
    owned.sort_unstable();
    owned
}

/// Polls and commits on every member until the rebalance is complete. Returns the number of records that each member
/// received.
fn settle(members: &mut [&mut Consumer]) -> Vec<usize> {
    let mut lent = vec![0; members.len()];
    for _ in 0..6 {
        for (consumer, lent) in members.iter_mut().zip(&mut lent) {
            if let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
                *lent += batch.len();
                batch.commit().expect("committed");
            }
        }
    }
    lent
}

fn next_revoked(consumer: &mut Consumer) -> Option<Revoked> {
    loop {
        match consumer.poll_event(Duration::ZERO).expect("a poll") {
            Some(Event::Revoked(revoked)) => return Some(revoked),
            Some(_) => {}
            None => return None,
        }
    }
}

#[test]
fn partitions_are_reassigned_when_members_join_and_leave() {
    let (broker, _) = broker_with(6, 60);
    let mut first = member(&broker);
    assert_eq!(owned(&first), [0, 1, 2, 3, 4, 5], "the only member owns all partitions at once");
    let mut second = member(&broker);
    let mut third = member(&broker);
    assert_eq!(owned(&second), [0; 0], "no partition moves before the first member polls");
    let lent = settle(&mut [&mut first, &mut second, &mut third]);
    assert_eq!(lent.iter().sum::<usize>(), 60, "{lent:?}");
    let mut all = [owned(&first), owned(&second), owned(&third)];
    assert_eq!(all.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 2]);
    all.sort();
    assert_eq!(all.concat().into_iter().collect::<std::collections::BTreeSet<_>>().len(), 6, "{all:?}");
    assert!(first.generation() > Some(0) && first.generation() == second.generation());

    let kept = owned(&first);
    drop(second);
    settle(&mut [&mut first, &mut third]);
    assert_eq!((owned(&first).len(), owned(&third).len()), (3, 3));
    assert!(kept.iter().all(|partition| owned(&first).contains(partition)), "the assignment is sticky");
    drop(first);
    assert!(drain(&mut third).is_empty(), "everything was committed");
    assert_eq!(owned(&third), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn stalled_member_is_evicted_and_its_commit_rejected() {
    let (broker, clock) = broker_with(2, 10);
    let mut stalled = joining(&broker).max_poll_interval(MINUTE).build().expect("a consumer");
    let mut other = joining(&broker).max_poll_interval(100 * MINUTE).build().expect("a consumer");
    let batch = stalled.poll(Duration::ZERO).expect("a poll").expect("records");
    assert_eq!(batch.len(), 5, "this poll revoked one partition");
    clock.advance(MINUTE - Duration::from_millis(1));
    assert_eq!(drain(&mut other).len(), 5, "the records of the revoked partition");
    clock.advance(Duration::from_millis(1));
    assert_eq!(drain(&mut other).len(), 5, "the records of the evicted member's partition");
    let refusal = batch.commit().expect_err("it was evicted");
    assert!(matches!(&refusal, Error::Evicted { group, may_rejoin: true, .. } if group == "g"), "{refusal}");
    assert_eq!(owned(&other), [0, 1]);

    // The evicted member rejoins with its next poll, which reports the lost partitions.
    let lost = match stalled.poll_event(Duration::ZERO).expect("a poll") {
        Some(Event::Lost(lost)) => lost.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(lost, 1);
    settle(&mut [&mut other, &mut stalled]);
    assert_eq!((owned(&stalled).len(), owned(&other).len()), (1, 1));
}

#[test]
fn member_waiting_in_poll_survives_timeout_and_clock_jump() {
    let (broker, clock) = broker_with(1, 0);
    let mut waiting = joining(&broker).max_poll_interval(MINUTE).build().expect("a consumer");
    let mut other = joining(&broker).max_poll_interval(1000 * MINUTE).build().expect("a consumer");
    let mut task = Context::from_waker(Waker::noop());
    {
        let mut poll = pin!(waiting.poll_async());
        assert!(poll.as_mut().poll(&mut task).is_pending());
        clock.advance(10 * MINUTE);
        clock.jump(Timestamp(5));
        settle(&mut [&mut other]);
        assert_eq!(other.positions(), [], "the waiting member was evicted");
        broker
            .topic("t")
            .open()
            .expect("opened")
            .producer()
            .expect("a producer")
            .produce(Record::new("v"))
            .expect("sent");
        assert!(poll.as_mut().poll(&mut task).is_ready());
    }
    assert_eq!(owned(&waiting), [0]);
    // The timeout applies again once the poll has been cancelled.
    drop(pin!(waiting.poll_async()).as_mut().poll(&mut task));
    clock.advance(MINUTE);
    settle(&mut [&mut other]);
    assert_eq!((owned(&other), waiting.positions().len()), (vec![0], 1));
}

#[test]
fn revoked_partition_can_be_committed_before_release() {
    let (broker, _) = broker_with(2, 10);
    let mut first = member(&broker);
    assert_eq!(drain(&mut first).len(), 10, "all records are in flight");
    let mut second = member(&broker);
    let revoked = next_revoked(&mut first).expect("one partition is revoked");
    assert_eq!(revoked.positions().map(|(_, at)| at).collect::<Vec<_>>(), [5]);
    let partition = revoked.positions().next().expect("a record").0.clone();

    assert!(second.poll(Duration::ZERO).expect("a poll").is_none(), "the partition is not released yet");
    assert_eq!(owned(&second), [0; 0]);
    revoked.commit(&partition, 3).expect("the member still owns the partition");
    let refusal = revoked.commit(&partition, 6).expect_err("offset 6 is past the position");
    assert!(matches!(refusal, Error::CommitAhead { offset: 6, position: 5, .. }), "{refusal}");
    let elsewhere = partition_of("t", 1 - partition.partition);
    assert!(matches!(revoked.commit(&elsewhere, 1), Err(Error::NotAssigned { .. })));
    drop(revoked);

    let batch = second.poll(Duration::ZERO).expect("a poll").expect("records");
    assert_eq!(
        batch.iter().map(|record| record.offset()).collect::<Vec<_>>(),
        [3, 4],
        "reading resumes at the committed offset"
    );
}

#[test]
fn member_holding_revoked_partition_too_long_is_evicted() {
    let (broker, clock) = broker_with(2, 10);
    let mut first = joining(&broker).rebalance_timeout(MINUTE).build().expect("a consumer");
    assert_eq!(first.poll(Duration::ZERO).expect("a poll").expect("records").len(), 10);
    let mut second = member(&broker);
    let revoked = next_revoked(&mut first).expect("one partition is revoked");
    clock.advance(MINUTE);
    // The first member has not exceeded the poll interval, but it still holds the revoked partition.
    assert_eq!(drain(&mut second).len(), 10, "the first member was evicted");
    let refusal = revoked.commit_positions().expect_err("too late");
    assert_eq!(refusal.kind(), "evicted");
}

#[test]
fn revoked_partition_stays_owned_after_consumer_is_dropped() {
    let (broker, _) = broker_with(2, 10);
    let mut first = member(&broker);
    assert_eq!(drain(&mut first).len(), 10);
    let mut second = member(&broker);
    let revoked = next_revoked(&mut first).expect("one partition is revoked");
    drop(first);
    assert_eq!(drain(&mut second).len(), 5, "the revoked partition is still held");
    revoked.commit_positions().expect("in time");
    assert_eq!(drain(&mut second).len(), 0, "the revoked partition was committed");
    assert_eq!(owned(&second), [0, 1]);
}

#[test]
fn latest_start_skips_nothing_on_rebalance_before_first_commit() {
    let (broker, _) = broker_with(1, 4);
    let latest = || broker.consumer("g", Start::Latest).topics(["t"]).build().expect("a consumer");
    let first = latest();
    assert_eq!(first.position(&partition_of("t", 0)), Some(4));
    let mut second = latest();
    let topic = broker.topic("t").open().expect("opened");
    topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
    drop(first);
    assert_eq!(drain(&mut second).len(), 1, "the record was sent after the group started");
}

#[test]
fn running_latest_group_reads_a_recreated_topic_that_goes_to_a_new_member() {
    let (broker, _) = broker_with(1, 0);
    broker.topic("u").create().expect("created");
    let latest = || broker.consumer("g", Start::Latest).topics(["t", "u"]).build().expect("a consumer");
    let first = latest();
    broker.delete_topic("t").expect("deleted");
    broker
        .topic("t")
        .create()
        .expect("created")
        .producer()
        .expect("a producer")
        .produce(Record::new("v"))
        .expect("sent");
    let mut second = latest();
    drop(first);
    assert_eq!(drain(&mut second).len(), 1, "the record was sent after the group started");
}

#[test]
fn running_latest_group_reads_a_topic_that_was_recreated_before_its_subscriber_left() {
    let (broker, _) = broker_with(1, 0);
    broker.topic("u").create().expect("created");
    let latest = |topics: &[&str]| broker.consumer("g", Start::Latest).topics(topics.to_vec()).build().expect("built");
    let (first, _other) = (latest(&["t", "u"]), latest(&["u"]));
    broker.delete_topic("t").expect("deleted");
    broker
        .topic("t")
        .create()
        .expect("created")
        .producer()
        .expect("a producer")
        .produce(Record::new("v"))
        .expect("sent");
    drop(first);
    assert_eq!(drain(&mut latest(&["t"])).len(), 1, "the topic was created under the group's subscription");
}

#[test]
fn running_latest_group_reads_a_topic_that_is_recreated_twice() {
    let (broker, _) = broker_with(1, 0);
    broker.topic("u").create().expect("created");
    let latest = |topics: &[&str]| broker.consumer("g", Start::Latest).topics(topics.to_vec()).build().expect("built");
    let recreate = || broker.delete_topic("t").and_then(|()| broker.topic("t").create()).expect("created again");
    let first = latest(&["t", "u"]);
    recreate();
    // A join shows the group the second topic, to which no member subscribes.
    drop(latest(&["u"]));
    recreate().producer().expect("a producer").produce(Record::new("v")).expect("sent");
    let mut second = latest(&["t", "u"]);
    drop(first);
    assert_eq!(drain(&mut second).len(), 1, "the record was sent after the group started");
}

#[test]
fn later_start_time_skips_nothing_on_rebalance_before_first_commit() {
    let (broker, _) = broker_with(1, 0);
    let since = |time| broker.consumer("g", Start::Timestamp(Timestamp(time))).topics(["t"]).build().expect("built");
    let first = since(10);
    assert_eq!(first.position(&partition_of("t", 0)), Some(0));
    let topic = broker.topic("t").open().expect("opened");
    topic.producer().expect("a producer").produce(Record::new("v").timestamp(Timestamp(20))).expect("sent");
    let mut second = since(30);
    drop(first);
    assert_eq!(drain(&mut second).len(), 1, "the record was sent after the group started");
}

#[test]
fn static_member_keeps_partitions_until_session_timeout_or_replacement() {
    let (broker, clock) = broker_with(2, 0);
    let named =
        |name: &str| joining(&broker).group_instance_id(name).session_timeout(MINUTE).build().expect("a consumer");
    let (mut a, mut b) = (named("a"), named("b"));
    settle(&mut [&mut a, &mut b]);
    let (of_a, of_b) = (owned(&a), owned(&b));
    assert_eq!((of_a.len(), owned(&b).len()), (1, 1));
    drop(a);
    settle(&mut [&mut b]);
    assert_eq!(owned(&b).len(), 1, "the session of member a has not timed out");
    let mut again = named("a");
    settle(&mut [&mut again, &mut b]);
    assert_eq!((owned(&again), owned(&b)), (of_a, of_b), "nothing moved");

    let mut taken = named("a");
    settle(&mut [&mut taken, &mut b]);
    assert_eq!(owned(&taken), owned(&again), "the new instance owns the partitions");
    for _ in 0..2 {
        let refusal = again.poll(Duration::ZERO).expect_err("the instance ID was taken over");
        assert!(matches!(refusal, Error::Evicted { may_rejoin: false, .. }), "{refusal}");
        assert!(!refusal.is_retriable(), "a caller that retries would poll forever");
    }
    drop(taken);
    clock.advance(MINUTE);
    settle(&mut [&mut b]);
    assert_eq!(owned(&b), [0, 1], "a did not come back");
}

#[test]
fn evicted_static_member_cannot_displace_its_successor() {
    let (broker, clock) = broker_with(2, 4);
    let named = || joining(&broker).group_instance_id("a").max_poll_interval(MINUTE).build().expect("a consumer");
    let (mut stalled, mut other) = (named(), member(&broker));
    settle(&mut [&mut stalled, &mut other]);
    clock.advance(MINUTE);
    settle(&mut [&mut other]);
    assert_eq!(owned(&other), [0, 1], "it was evicted");
    let mut successor = named();
    settle(&mut [&mut successor, &mut other]);
    let refusal = stalled.poll(Duration::ZERO).expect_err("the successor has the instance ID");
    assert!(matches!(refusal, Error::Evicted { may_rejoin: false, .. }), "{refusal}");
    settle(&mut [&mut successor, &mut other]);
    assert_eq!(owned(&successor).len(), 1);
    drop(successor);
}

#[test]
fn deleting_a_subscribed_topic_evicts_no_member() {
    for assignor in [Assignor::CooperativeSticky, Assignor::Range] {
        let (broker, clock) = broker_with(2, 4);
        broker.topic("gone").partitions(4).create().expect("a topic");
        let joining = || {
            let builder = broker.consumer("g", Start::Earliest).topics(["t", "gone"]).assignor(assignor);
            builder.rebalance_timeout(MINUTE).build().expect("a consumer")
        };
        let (mut first, mut second) = (joining(), joining());
        settle(&mut [&mut first, &mut second]);
        let ids = [first.member_id(), second.member_id()];
        broker.delete_topic("gone").expect("deleted");
        for _ in 0..3 {
            settle(&mut [&mut first, &mut second]);
            clock.advance(MINUTE);
        }
        assert_eq!([first.member_id(), second.member_id()], ids, "{assignor}: the members were evicted and rejoined");
        assert_eq!((owned(&first).len(), owned(&second).len()), (1, 1), "{assignor}");
        assert_eq!(broker.group("g").describe().expect("a group").state, GroupState::Stable, "{assignor}");
    }
}

#[test]
fn every_assignor_assigns_all_partitions_and_mixing_is_rejected() {
    for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky, Assignor::CooperativeSticky] {
        let (broker, _) = broker_with(7, 70);
        let join = || joining(&broker).assignor(assignor).build().expect("a consumer");
        let (mut one, mut two, mut three) = (join(), join(), join());
        let lent = settle(&mut [&mut one, &mut two, &mut three]);
        assert_eq!(lent.iter().sum::<usize>(), 70, "{assignor:?}: {lent:?}");
        let mut all = [owned(&one), owned(&two), owned(&three)].concat();
        all.sort_unstable();
        assert_eq!(all, [0, 1, 2, 3, 4, 5, 6], "{assignor:?}");

        let other = if assignor == Assignor::Range { Assignor::Sticky } else { Assignor::Range };
        let refusal = joining(&broker).assignor(other).build().expect_err("another assignor");
        assert!(matches!(&refusal, Error::InconsistentGroup { group, .. } if group == "g"), "{refusal}");
    }
}

#[test]
fn async_member_takes_over_from_stalled_member() {
    // Uses the real clock and a real directory. An async poll has no timeout, so a background thread evicts the member.
    let dir = crate::support::directory();
    let broker = crate::support::open_dir(dir.path());
    let topic = broker.topic("t").create().expect("a topic");
    topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
    let mut stalled = joining(&broker).max_poll_interval(Duration::from_millis(50)).build().expect("a consumer");
    let batch = stalled.poll(Duration::ZERO).expect("a poll").expect("a record");
    let mut other = member(&broker);
    let lent = block_on(other.poll_async()).expect("a poll").len();
    assert_eq!(lent, 1);
    assert_eq!(batch.commit().expect_err("evicted").kind(), "evicted");
}

#[test]
fn async_member_receives_revocation_and_can_commit() {
    let (broker, _) = broker_with(2, 4);
    let mut first = member(&broker);
    block_on(async {
        let assigned = first.poll_event_async().await.expect("a poll");
        assert!(matches!(&assigned, Event::Assigned(partitions) if partitions.len() == 2), "{assigned:?}");
        let records = first.poll_event_async().await.expect("a poll");
        let Event::Records(batch) = records else { panic!("{records:?}") };
        assert_eq!(batch.len(), 4);
        batch.mark_processed();
    });
    let mut second = None;
    let revoked = block_on(async {
        let mut told = Box::pin(first.poll_event_async());
        assert!(told.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        second = Some(member(&broker));
        match told.await.expect("a poll") {
            Event::Revoked(revoked) => revoked,
            other => panic!("{other:?}"),
        }
    });
    let (gone, at) = revoked.positions().next().map(|(partition, at)| (partition.clone(), at)).expect("one is revoked");
    block_on(revoked.commit_async(&gone, at - 1)).expect("the first member still owns it");
    block_on(revoked.commit_positions_async()).expect("the first member still owns it");
    let mut second = second.expect("it has joined");
    settle(&mut [&mut second]);
    assert_eq!((second.position(&gone), second.committed(&gone)), (Some(2), Some(2)));
    let (kept, at) = first.positions().remove(0);
    block_on(first.commit_offsets_async([(kept.clone(), at)])).expect("the member owns it");
    assert_eq!(first.committed(&kept), Some(2));
    let ahead = block_on(first.commit_offsets_async([(kept, at + 1)])).expect_err("past the position");
    assert_eq!(ahead.kind(), "commit_ahead");
}

#[test]
fn offsets_of_empty_group_expire_after_offsets_retention() {
    const DAY: Duration = Duration::from_secs(86_400);
    let clock = Clock::manual(Timestamp(1_000_000));
    let builder = || crate::support::builder_on(&crate::support::simulated_fs()).clock(clock.clone());
    let refusal = builder().offsets_retention(Duration::from_secs(1)).open().expect_err("below the minimum");
    assert!(refusal.to_string().contains("offsets.retention.minutes"), "{refusal}");

    let broker = builder().offsets_retention(3 * DAY).open().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
    let read = |group: &str| {
        let mut consumer = broker.consumer(group, Start::Earliest).topics(["t"]).build().expect("a consumer");
        consumer.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
        consumer
    };
    let alive = read("alive");
    drop(read("gone"));
    let names = || broker.groups().expect("listed").into_iter().map(|listing| listing.group).collect::<Vec<_>>();
    for day in 0..3 {
        assert_eq!(broker.housekeep().expect("housekeeping succeeds").offsets_expired, 0, "on day {day}");
        assert_eq!(names(), ["alive", "gone"]);
        clock.advance(DAY);
    }
    clock.advance(Duration::from_millis(1));
    assert_eq!(broker.housekeep().expect("housekeeping succeeds").offsets_expired, 1);
    assert_eq!(names(), ["alive"], "the group still has a member");
    drop(alive);
    broker.delete_topic("t").expect("deleted");
    assert_eq!(
        broker.housekeep().expect("housekeeping succeeds").offsets_expired,
        1,
        "the offset of the deleted topic"
    );
}

/// Guarantee P10 with threads. Members join and leave, and commit only the records that they fetched. A record is
/// counted when its commit succeeds.
#[test]
fn each_record_is_committed_once_under_member_churn() {
    const RECORDS: u32 = 4_000;
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(8).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    let records: Vec<_> = (0..RECORDS).map(|number| Record::new("v").partition(number % 8)).collect();
    producer.send_batch(&records).expect("sent");
    let counted = std::sync::Mutex::new(BTreeMap::<(u32, u64), u32>::new());
    thread::scope(|scope| {
        for worker in 0..4_u32 {
            let (broker, counted) = (broker.clone(), &counted);
            scope.spawn(move || {
                for life in 0.. {
                    let mut consumer = joining(&broker).max_poll_records(20).build().expect("a consumer");
                    for _ in 0..(5 + (worker + life) % 7) {
                        if counted.lock().expect("no panic").len() == RECORDS as usize {
                            return;
                        }
                        let Some(batch) = consumer.poll(Duration::from_millis(1)).expect("a poll") else { continue };
                        let lent: Vec<_> = batch.iter().map(|record| (record.partition(), record.offset())).collect();
                        batch.commit().expect("the member owns the partitions");
                        let mut counted = counted.lock().expect("no panic");
                        lent.into_iter().for_each(|record| *counted.entry(record).or_default() += 1);
                    }
                }
            });
        }
    });
    let counted = counted.into_inner().expect("no panic");
    assert_eq!(counted.len(), RECORDS as usize);
    assert_eq!(counted.values().filter(|times| **times != 1).count(), 0, "records were delivered to two members");
}
