//! Listing, describing, deleting and resetting groups. These tests guard against wrong reports to the operator, and
//! against a reset that does not take effect.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Assignor, Broker, Consumer, Error, GroupState, Offset, Record, Start, Timestamp, TopicPartition};

use crate::support::{
    builder_on, close, drain, open_on, partition_of, simulated_fs, small_topic, unsynced_producer, wait_until,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Creates topic `t` with two partitions. Each has `records` records, with timestamps of 1,000 ms, 2,000 ms and so on.
fn broker_with_records(records: i64) -> (Simulated, Broker) {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(2).segment_bytes(64 << 10).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    for (partition, number) in (0..2).flat_map(|partition| (1..=records).map(move |number| (partition, number))) {
        let record = Record::new("v").partition(partition).timestamp(Timestamp(1000 * number));
        producer.produce(record).expect("sent");
    }
    (fs, broker)
}

fn member(broker: &Broker, group: &str) -> Consumer {
    broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(3).build().expect("a consumer")
}

/// Reads and commits all available records.
fn read_all(mut consumer: Consumer) {
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        batch.commit().expect("committed");
    }
}

/// Returns the group's committed offsets as (partition, offset) pairs.
fn offsets(broker: &Broker, group: &str) -> Vec<(u32, Offset)> {
    let offsets = broker.group(group).offsets().expect("readable");
    offsets.iter().map(|committed| (committed.partition.partition, committed.offset)).collect()
}

fn names(broker: &Broker) -> Vec<(String, GroupState, usize)> {
    let groups = broker.groups().expect("readable");
    groups.into_iter().map(|listing| (listing.group, listing.state, listing.members)).collect()
}

#[test]
fn groups_are_listed_and_queries_create_nothing() {
    let (fs, broker) = broker_with_records(3);
    assert_eq!(names(&broker), []);
    assert_eq!(broker.group("g").offsets().expect("none"), []);
    for refusal in [broker.group("g").describe().err(), broker.group("g").delete().err()] {
        let refusal = refusal.expect("there is no such group");
        assert_eq!(
            refusal.to_string(),
            "there is no group \"g\": no members or committed offsets were found; check the name"
        );
    }
    assert_eq!(broker.topics().expect("known").len(), 1, "{:?}", broker.topics().expect("known"));

    read_all(member(&broker, "b"));
    read_all(member(&broker, "a"));
    let _alive = (member(&broker, "c"), member(&broker, "b"));
    let listed = names(&broker);
    let numbers: Vec<_> = listed.iter().map(|(name, state, members)| (&**name, *state, *members)).collect();
    assert_eq!(numbers[0], ("a", GroupState::Empty, 0));
    assert_eq!((numbers[1].0, numbers[1].2, numbers[2].0, numbers[2].2), ("b", 1, "c", 1));
    assert!(numbers[1..].iter().all(|(_, state, _)| *state != GroupState::Empty), "{listed:?}");
    let after = open_on(&fs.kill());
    assert_eq!(names(&after).iter().map(|(name, ..)| &**name).collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn describe_reports_members_assignments_and_lag() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let fs = Simulated::memory();
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let topic = broker.topic("t").partitions(3).create().expect("a topic");
    for partition in 0..3 {
        unsynced_producer(&topic).send_batch(&vec![Record::new("v").partition(partition); 10]).expect("sent");
    }
    let joining = || broker.consumer("g", Start::Earliest).topics(["t"]).max_poll_records(4);
    let mut first = joining().group_instance_id("first").assignor(Assignor::Range).build().expect("joined");
    let mut second = joining().assignor(Assignor::Range).build().expect("joined");
    for _ in 0..4 {
        first.poll(Duration::ZERO).expect("a poll").into_iter().for_each(|batch| batch.mark_processed());
        let _ = second.poll(Duration::ZERO).expect("a poll");
    }
    first.seek(&partition_of("t", 0), 0).expect("a valid offset");
    clock.advance(Duration::from_secs(5));
    while let Some(batch) = first.poll(Duration::ZERO).expect("a poll") {
        let last = batch.iter().map(|record| (record.partition(), record.offset())).last();
        if last == Some((0, 3)) {
            batch.commit().expect("committed");
            break;
        }
        batch.mark_processed();
    }
    let described = broker.group("g").describe().expect("described");
    assert_eq!((&*described.group, described.state), ("g", GroupState::Stable));
    assert_eq!(described.assignor, Some(Assignor::Range));
    assert!(described.generation > 0);
    let parts: Vec<Vec<u32>> = described
        .members
        .iter()
        .map(|member| member.partitions.iter().map(|partition| partition.partition).collect())
        .collect();
    let first = described.members.iter().position(|member| member.instance.as_deref() == Some("first"));
    let first = first.expect("the instance ID is listed");
    assert_eq!((&*parts[first], &*parts[1 - first]), (&[0, 1][..], &[2][..]));
    assert_eq!(described.members[first].idle, Some(Duration::ZERO));
    assert_eq!(described.members[1 - first].idle, Some(Duration::from_secs(5)));
    assert_ne!(described.members[0].id, described.members[1].id);

    let [committed] = &*described.offsets else { panic!("{:?}", described.offsets) };
    assert_eq!((&committed.partition, committed.offset), (&partition_of("t", 0), 4));
    assert_eq!((committed.log.clone(), committed.lag(), described.lag()), (0..10, 6, 26), "with 2 unread partitions");
    assert_eq!((committed.committed_at, &*committed.metadata), (Timestamp(1_005_000), ""));
}

#[test]
fn a_group_without_members_is_described_by_its_offsets() {
    let (fs, broker) = broker_with_records(5);
    read_all(member(&broker, "g"));
    unsynced_producer(&small_topic(&broker, "t")).send_batch(&vec![Record::new("v").partition(1); 2]).expect("sent");
    for broker in [broker, open_on(&fs.kill())] {
        let described = broker.group("g").describe().expect("described");
        assert_eq!((described.state, described.generation), (GroupState::Empty, 0));
        assert_eq!((described.assignor, &*described.members), (None, &[][..]));
        assert_eq!(described.offsets.iter().map(|of| (of.offset, of.lag())).collect::<Vec<_>>(), [(5, 0), (5, 2)]);
        assert_eq!(described.lag(), 2);
    }
}

#[test]
fn deleting_topic_removes_its_committed_offsets() {
    let (_, broker) = broker_with_records(3);
    small_topic(&broker, "other").producer().expect("a producer").produce(Record::new("v")).expect("sent");
    read_all(broker.consumer("both", Start::Earliest).topics(["t", "other"]).build().expect("a consumer"));
    read_all(member(&broker, "one"));
    broker.delete_topic("t").expect("deleted");
    let left = broker.group("both").describe().expect("described").offsets;
    assert_eq!(left.iter().map(|of| of.partition.clone()).collect::<Vec<_>>(), [partition_of("other", 0)]);
    assert_eq!(broker.group("one").describe().expect_err("nothing is left").kind(), "unknown_group");
    assert_eq!(names(&broker), [("both".into(), GroupState::Empty, 0)]);

    small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v")).expect("sent");
    assert_eq!(broker.group("one").offsets().expect("none"), []);
    assert_eq!(drain(&mut member(&broker, "one")).len(), 1);
    let refusal = broker.group("both").reset(Start::Earliest, ["gone"]).expect_err("no such topic");
    assert_eq!(refusal.kind(), "unknown_topic");
}

#[test]
fn deleted_group_stays_deleted_after_power_cut() {
    let (fs, broker) = broker_with_records(4);
    read_all(member(&broker, "g"));
    read_all(member(&broker, "other"));
    let alive = member(&broker, "g");
    let refusal = broker.group("g").delete().expect_err("the group has a member");
    assert!(matches!(&refusal, Error::GroupNotEmpty { group, members: 1 } if group == "g"), "{refusal}");
    assert_eq!(offsets(&broker, "g"), [(0, 4), (1, 4)], "nothing has changed");
    drop(alive);
    broker.group("g").delete().expect("deleted");
    assert_eq!(broker.group("g").delete().expect_err("it is gone").kind(), "unknown_group");
    for broker in [open_on(&fs.crash(0)), broker] {
        assert_eq!(broker.group("g").describe().expect_err("it is gone").kind(), "unknown_group");
        assert_eq!(drain(&mut member(&broker, "g")).len(), 8, "the group reads from the start");
        assert_eq!(drain(&mut member(&broker, "other")).len(), 0);
    }
}

#[test]
fn offsets_of_single_partitions_can_be_deleted() {
    let (fs, broker) = broker_with_records(4);
    read_all(member(&broker, "g"));
    let group = broker.group("g");
    for (wrong, kind) in [(partition_of("t", 2), "unknown_partition"), (partition_of("u", 0), "unknown_topic")] {
        let refusal = group.delete_offsets(&[partition_of("t", 0), wrong]).expect_err("there is no such partition");
        assert_eq!((refusal.kind(), offsets(&broker, "g").len()), (kind, 2));
    }
    assert_eq!(group.delete_offsets(&[partition_of("t", 1), partition_of("t", 1)]).expect("deleted"), 1);
    assert_eq!(group.delete_offsets(&[partition_of("t", 1)]).expect("nothing to do"), 0);
    assert_eq!(group.delete_offsets(&[]).expect("nothing to do"), 0);
    assert_eq!(offsets(&open_on(&fs.crash(0)), "g"), [(0, 4)]);
    let mut reader = member(&broker, "g");
    assert_eq!(group.delete_offsets(&[partition_of("t", 0)]).expect_err("has a member").kind(), "group_not_empty");
    assert_eq!(drain(&mut reader).len(), 4, "partition 1 from its beginning");
}

#[test]
fn reset_offsets_take_effect_and_survive_power_cut() {
    let (fs, broker) = broker_with_records(6);
    read_all(member(&broker, "g"));
    let group = broker.group("g");
    let cases = [
        (Start::Earliest, 0),
        (Start::Latest, 6),
        (Start::Offset(2), 2),
        (Start::Offset(6), 6),
        (Start::Timestamp(Timestamp(3_500)), 3),
        (Start::Timestamp(Timestamp(9_000)), 6),
    ];
    for (to, offset) in cases {
        let places = group.reset(to, ["t"]).expect("set");
        assert_eq!(places, [(partition_of("t", 0), offset), (partition_of("t", 1), offset)], "{to:?}");
        for broker in [&broker, &open_on(&fs.crash(0))] {
            assert_eq!(offsets(broker, "g"), [(0, offset), (1, offset)], "{to:?}");
            let positions: Vec<_> = member(broker, "g").positions().into_iter().map(|(_, at)| at).collect();
            assert_eq!(positions, [offset, offset], "{to:?}");
        }
    }
    // A group that does not exist yet can be reset too.
    broker.group("new").reset(Start::Offset(5), ["t"]).expect("set");
    assert_eq!(drain(&mut member(&broker, "new")).len(), 2);
}

#[test]
fn rejected_reset_changes_nothing() {
    let (_, broker) = broker_with_records(6);
    read_all(member(&broker, "g"));
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v").partition(1)).expect("sent");
    let group = broker.group("g");
    // Partition 0 ends at 6, partition 1 at 7.
    let refusal = group.reset(Start::Offset(7), ["t"]).expect_err("partition 0 does not have it");
    let Error::OffsetOutOfRange { partition, offset: 7, first: 0, end: 6 } = &refusal else { panic!("{refusal}") };
    assert_eq!(*partition, partition_of("t", 0));
    let kind = |refused: Result<_, Error>| refused.map(drop).expect_err("rejected").kind();
    assert_eq!(kind(group.reset(Start::Earliest, ["t", "u"])), "unknown_topic");
    assert_eq!(kind(group.reset(Start::Earliest, ["t", "__consumer_offsets"])), "invalid_name");
    assert_eq!(kind(broker.group("").reset(Start::Earliest, ["t"])), "invalid_name");
    let beyond = [(partition_of("t", 1), 7), (partition_of("t", 0), 7)];
    assert_eq!(group.set_offsets(&beyond, "").expect_err("past the end").kind(), "offset_out_of_range");
    let wrong = [(partition_of("t", 1), 7), (partition_of("t", 2), 0)];
    assert_eq!(group.set_offsets(&wrong, "").expect_err("no such partition").kind(), "unknown_partition");
    let alive = member(&broker, "g");
    assert_eq!(kind(group.reset(Start::Earliest, ["t"])), "group_not_empty");
    drop(alive);
    assert_eq!(offsets(&broker, "g"), [(0, 6), (1, 6)]);
    assert_eq!(broker.group("no/name").offsets().expect("none"), []);
}

#[test]
fn set_offsets_stores_offset_and_metadata_per_partition() {
    let (fs, broker) = broker_with_records(6);
    let group = broker.group("g");
    let place = |partition: u32, offset: Offset| (partition_of("t", partition), offset);
    group.set_offsets(&[place(0, 4)], "moved here by the migration of May").expect("set");
    group.set_offsets(&[place(1, 6)], &"x".repeat(4096)).expect("at the limit");
    let refusal = group.set_offsets(&[place(1, 0)], &"x".repeat(4097)).expect_err("too long");
    assert!(refusal.to_string().starts_with("offset.metadata.max.bytes = 4097"), "{refusal}");
    for broker in [open_on(&fs.crash(0)), broker] {
        let found = broker.group("g").offsets().expect("readable");
        assert_eq!(found.iter().map(|of| of.offset).collect::<Vec<_>>(), [4, 6]);
        assert_eq!(found[0].metadata, "moved here by the migration of May");
        assert_eq!(found[1].metadata.len(), 4096);
    }
}

#[test]
fn reset_fsyncs_records_before_committing_offsets() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(64 << 10).flush_interval(None).create().expect("a topic");
    topic.producer().expect("a producer").produce(Record::new("synced")).expect("sent");
    unsynced_producer(&topic).send_batch(&[Record::new("v1"), Record::new("v2")]).expect("sent");
    broker.group("g").reset(Start::Latest, ["t"]).expect("set");
    let after = open_on(&fs.crash(0));
    let end = small_topic(&after, "t").offsets(0).expect("the partition exists").end;
    assert_eq!((offsets(&after, "g"), end), (vec![(0, 3)], 3));
}

#[test]
fn disk_error_leaves_group_offsets_unchanged() {
    let (fs, broker) = broker_with_records(6);
    let group = broker.group("g");
    fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::SetLen));
    assert!(group.reset(Start::Latest, ["t"]).expect_err("the disk is full").is_full());
    assert_eq!(group.describe().expect_err("cannot commit").kind(), "unknown_group");
    group.reset(Start::Offset(3), ["t"]).expect("space is free again");
    assert_eq!(offsets(&broker, "g"), [(0, 3), (1, 3)]);
    assert_eq!(offsets(&open_on(&fs.crash(0)), "g"), [(0, 3), (1, 3)]);
    // After a failed fsync, the deletion must not be reported as successful. It may have reached the disk, but only whole.
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    assert_eq!(group.delete().expect_err("not on the disk").kind(), "fenced");
    let found = offsets(&open_on(&fs.crash(0)), "g");
    assert!(found.is_empty() || found == [(0, 3), (1, 3)], "{found:?}");
}

#[test]
fn stalled_member_does_not_block_group_deletion() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = builder_on(&Simulated::memory()).clock(clock.clone()).open().expect("a broker");
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("v")).expect("sent");
    read_all(member(&broker, "g"));
    let mut stalled = member(&broker, "g");
    let _ = stalled.poll(Duration::ZERO).expect("a poll");
    assert_eq!(broker.group("g").delete().expect_err("it is alive").kind(), "group_not_empty");
    clock.advance(60 * MINUTE);
    broker.group("g").delete().expect("it was evicted");
    assert_eq!(broker.group("g").describe().expect_err("it is gone").kind(), "unknown_group");
}

#[test]
fn open_queue_counts_as_active_group() {
    let (_, broker) = broker_with_records(3);
    let queue = broker.queue("mailers").topic("t").build().expect("a queue");
    queue.take(Duration::ZERO).expect("readable").expect("a job").ack().expect("done");
    assert_eq!(names(&broker), [("mailers".into(), GroupState::Stable, 1)]);
    let group = broker.group("mailers");
    assert_eq!(group.describe().expect("described").state, GroupState::Stable);
    assert_eq!(group.reset(Start::Earliest, ["t"]).expect_err("the queue is open").kind(), "group_not_empty");
    assert_eq!(group.delete().expect_err("the queue is open").kind(), "group_not_empty");
}

#[test]
fn group_admin_calls_fail_after_close() {
    let (_, broker) = broker_with_records(3);
    read_all(member(&broker, "g"));
    let (group, other) = (broker.group("g"), broker.clone());
    close(broker);
    let t0: TopicPartition = partition_of("t", 0);
    let refusals = [
        other.groups().err(),
        group.describe().err(),
        group.offsets().err(),
        group.delete().err(),
        group.delete_offsets(std::slice::from_ref(&t0)).err(),
        group.reset(Start::Earliest, ["t"]).err(),
        group.set_offsets(&[(t0, 0)], "").err(),
    ];
    for (number, refusal) in refusals.into_iter().enumerate() {
        assert_eq!(refusal.expect("closed").kind(), "closed", "call {number}");
    }
}

#[test]
fn reset_racing_with_join_applies_or_is_rejected() {
    // Otherwise the commit of a member that has just joined could undo the operator's reset.
    let (_, broker) = broker_with_records(40);
    read_all(member(&broker, "g"));
    std::thread::scope(|scope| {
        let resetting = scope.spawn(|| {
            let mut done = 0_u64;
            wait_until("the group is reset twenty times", || {
                match broker.group("g").reset(Start::Offset(done), ["t"]) {
                    Ok(_) => done += 1,
                    Err(error) => assert_eq!(error.kind(), "group_not_empty", "{error}"),
                }
                done == 20
            });
        });
        while !resetting.is_finished() {
            let mut consumer = member(&broker, "g");
            let positions: Vec<_> = consumer.positions().into_iter().map(|(_, at)| at).collect();
            let committed: Vec<_> = offsets(&broker, "g").into_iter().map(|(_, at)| at).collect();
            assert_eq!(positions, committed, "the positions differ from the reset offsets");
            let _ = consumer.poll(Duration::ZERO).expect("a poll");
            drop(consumer);
            std::thread::yield_now();
        }
    });
}
