//! Committed offsets of consumer groups. These tests guard against processing committed records again and, worse,
//! skipping records that were never processed.

use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Acks, Broker, Consumer, Error, OnCorruption, Record, Start};

use crate::support::{
    DATA, block_on, builder_on, close, directory, drain, numbered, open_dir, open_on, partition_of, simulated_fs,
    small_topic, unsynced_producer,
};

fn member(broker: &Broker, group: &str) -> Consumer {
    broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(3).build().expect("a consumer")
}

/// Polls once, and commits the batch if `commits` is set. Returns the offsets of the records.
fn take(consumer: &mut Consumer, commits: bool) -> Vec<u64> {
    let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") else { return Vec::new() };
    let offsets = batch.iter().map(|record| record.offset()).collect();
    if commits {
        batch.commit().expect("committed");
    } else {
        batch.mark_processed();
    }
    offsets
}

fn send(broker: &Broker, count: usize) {
    let topic = small_topic(broker, "t");
    let all = numbered(0..count);
    topic.producer().expect("a producer").send_batch(&all.iter().map(Record::new).collect::<Vec<_>>()).expect("sent");
}

#[test]
fn committed_offsets_survive_close_drop_kill_and_power_cut() {
    let fs = simulated_fs();
    let mut broker = open_on(&fs);
    send(&broker, 12);
    let partition = partition_of("t", 0);
    let mut fs = fs;
    for (round, end) in ["close", "drop", "kill", "crash"].into_iter().enumerate() {
        let mut consumer = member(&broker, "g");
        assert_eq!(consumer.group(), Some("g"));
        let next = 3 * round as u64;
        assert_eq!(consumer.committed(&partition), (round > 0).then_some(next), "before {end}");
        assert_eq!((consumer.position(&partition), consumer.lag()), (Some(next), 12 - next));
        assert_eq!(take(&mut consumer, true), [next, next + 1, next + 2]);
        assert_eq!(consumer.committed(&partition), Some(next + 3));
        drop(consumer);
        match end {
            "close" => close(broker),
            "drop" => drop(broker),
            "kill" => fs = fs.kill(),
            _ => fs = fs.crash(0),
        }
        broker = open_on(&fs);
    }
    assert_eq!(take(&mut member(&broker, "g"), true), [0; 0]);
    assert_eq!(take(&mut member(&broker, "other"), true), [0, 1, 2], "groups are independent");
}

#[test]
fn uncommitted_records_are_redelivered_to_next_consumer() {
    let dir = directory();
    let broker = open_dir(dir.path());
    send(&broker, 9);
    let mut consumer = member(&broker, "g");
    assert_eq!(take(&mut consumer, true), [0, 1, 2]);
    assert_eq!(take(&mut consumer, false), [3, 4, 5]);
    assert_eq!(consumer.committed(&partition_of("t", 0)), Some(3));
    drop(consumer);
    let mut consumer = member(&broker, "g");
    assert_eq!(take(&mut consumer, false), [3, 4, 5]);
    assert_eq!(take(&mut consumer, true), [6, 7, 8], "a commit covers everything before it");
    drop(consumer);
    assert_eq!(take(&mut member(&broker, "g"), true), [0; 0]);
    // A group may go back, and commit that.
    let mut consumer = member(&broker, "g");
    consumer.seek(&partition_of("t", 0), 2).expect("a valid offset");
    assert_eq!(take(&mut consumer, true), [2, 3, 4]);
    drop(consumer);
    assert_eq!(take(&mut member(&broker, "g"), false), [5, 6, 7]);
}

#[test]
fn start_applies_only_without_committed_offset() {
    let broker = Broker::in_memory().expect("a broker");
    send(&broker, 6);
    let with = |start| {
        let consumer = broker.consumer("g", start).topics(["t"]).max_poll_records(3).build();
        consumer.expect("a consumer")
    };
    assert_eq!(take(&mut with(Start::Latest), true), [0; 0]);
    assert_eq!(take(&mut with(Start::Earliest), true), [0, 1, 2], "a poll without records commits nothing");
    for start in [Start::Earliest, Start::Latest, Start::Offset(1), Start::Offset(99)] {
        assert_eq!(take(&mut with(start), false), [3, 4, 5], "{start:?}");
    }
}

#[test]
fn failed_build_leaves_no_group_member() {
    let broker = Broker::in_memory().expect("a broker");
    send(&broker, 1);
    let refusal = broker.consumer("g", Start::Offset(99)).topics(["t"]).build().expect_err("no such offset");
    assert_eq!(refusal.kind(), "offset_out_of_range");
    assert_eq!(take(&mut member(&broker, "g"), true), [0], "the partition is free");
}

#[test]
fn commit_covers_only_partitions_of_its_batch() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").partitions(3).create().expect("a topic");
    let mut producer = unsynced_producer(&topic);
    for number in 0..9 {
        producer.produce(Record::new("v").partition(number % 3)).expect("sent");
    }
    let mut consumer = member(&broker, "g");
    let batch = block_on(consumer.poll_async()).expect("a poll");
    assert_eq!(batch.iter().map(|record| record.partition()).collect::<Vec<_>>(), [0, 0, 0]);
    batch.mark_processed();
    let batch = block_on(consumer.poll_async()).expect("a poll");
    assert_eq!(batch.iter().map(|record| record.partition()).collect::<Vec<_>>(), [1, 1, 1]);
    block_on(batch.commit_async()).expect("committed");
    let committed: Vec<_> = (0..3).map(|p| consumer.committed(&partition_of("t", p))).collect();
    assert_eq!(committed, [None, Some(3), None], "only the committed batch's partition has an offset");
    drop(consumer);
    drop((topic, producer));
    close(broker);
    let broker = open_dir(dir.path());
    let mut consumer = member(&broker, "g");
    assert_eq!(consumer.positions().iter().map(|(_, at)| *at).collect::<Vec<_>>(), [0, 3, 0]);
    assert_eq!(consumer.lag(), 6);
    assert_eq!(drain(&mut consumer).len(), 6);
}

#[test]
fn commit_follows_commit_acks_and_syncs_records_first() {
    for (acks, is_async) in [Acks::Appended, Acks::Synced].into_iter().flat_map(|acks| [(acks, false), (acks, true)]) {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let topic = broker.topic("t").segment_bytes(64 << 10).flush_interval(None).create().expect("a topic");
        topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
        unsynced_producer(&topic).send_batch(&[Record::new("v1"), Record::new("v2")]).expect("sent");
        let builder = broker.consumer("g", Start::Earliest).topics(["t"]).commit_acks(acks);
        let mut consumer = builder.build().expect("a consumer");
        let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
        match is_async {
            false => batch.commit().expect("committed"),
            true => block_on(batch.commit_async()).expect("committed"),
        }

        let after = open_on(&fs.crash(0));
        let end = small_topic(&after, "t").offsets(0).expect("the partition exists").end;
        let consumer = member(&after, "g");
        let committed = consumer.committed(&partition_of("t", 0));
        match acks {
            // Only the commit itself may be lost: the records were synced before it.
            Acks::Appended => assert_eq!((committed, end), (None, 3), "{acks:?}"),
            _ => assert_eq!((committed, end), (Some(3), 3), "{acks:?}: the records are as durable as the commit"),
        }
    }
}

#[test]
fn unsynced_commit_is_never_durable_before_its_records() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(64 << 10).flush_interval(None).create().expect("a topic");
    let other = small_topic(&broker, "other");
    topic.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
    other.producer().expect("a producer").produce(Record::new("v0")).expect("sent");
    unsynced_producer(&topic).send_batch(&[Record::new("v1"), Record::new("v2")]).expect("sent");
    let builder = broker.consumer("g", Start::Earliest).topics(["t"]).commit_acks(Acks::Appended);
    let mut consumer = builder.build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");
    // Another group's commit fsyncs the offsets topic, which makes the first commit durable too.
    let mut consumer = broker.consumer("h", Start::Earliest).topics(["other"]).build().expect("a consumer");
    consumer.poll(Duration::ZERO).expect("a poll").expect("records").commit().expect("committed");

    let after = open_on(&fs.crash(0));
    let topic = small_topic(&after, "t");
    let end = topic.offsets(0).expect("the partition exists").end;
    unsynced_producer(&topic).send_batch(&vec![Record::new("new"); 5]).expect("sent");
    let mut consumer = member(&after, "g");
    let committed = consumer.committed(&partition_of("t", 0)).unwrap_or(0);
    assert!(committed <= end, "{committed} were committed, {end} survived: {:?} is skipped", end..committed);
    assert_eq!(drain(&mut consumer).len() as u64, end + 5 - committed);
}

#[test]
fn commit_on_full_disk_leaves_offset_unchanged() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&broker, 6);
    let mut consumer = member(&broker, "g");
    fs.fail(Fault::once(FaultKind::Enospc).only(OpKind::SetLen));
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("records");
    assert!(batch.commit().expect_err("no space for the first commit").is_full());
    assert_eq!(consumer.committed(&partition_of("t", 0)), None);
    assert_eq!(take(&mut consumer, true), [3, 4, 5]);
    assert_eq!(consumer.committed(&partition_of("t", 0)), Some(6));
}

/// Returns the total size of the segment files of the offsets topic.
fn bytes_of_commits(fs: &Simulated, own: &headwater::Topic) -> usize {
    let own = format!("{}-", own.id());
    let is_commits = |path: &std::path::PathBuf| {
        let text = path.to_string_lossy();
        text.starts_with(&format!("{DATA}/topics/")) && !text.contains(&own) && text.ends_with(".log")
    };
    let files = fs.files().into_iter().filter(is_commits);
    files.map(|path| fs.read_file(path).expect("the file exists").len()).sum()
}

#[test]
fn offsets_topic_stays_small_and_survives_restart() {
    // Makes 30,000 commits of one record each, then checks two groups directly, after a kill and after a power cut.
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic).send_batch(&vec![Record::new("v"); 100]).expect("sent");
    let commit = |group: &str| {
        let builder = broker.consumer(group, Start::Earliest).topics(["t"]).max_poll_records(1);
        builder.commit_acks(Acks::Appended).build().expect("a consumer")
    };
    let (mut often, mut once) = (commit("often"), commit("once"));
    assert_eq!(take(&mut once, true), [0]);
    let partition = partition_of("t", 0);
    let mut committed = 0;
    for round in 0..30_000 {
        if round % 100 == 0 {
            often.seek(&partition, 0).expect("a valid offset");
        }
        committed = take(&mut often, true)[0] + 1;
        if round % 7_001 == 0 {
            often.seek(&partition, 0).expect("a valid offset");
        }
        if round % 1_000 == 0 {
            // No background thread runs housekeeping here, and these commits do not wait for an fsync.
            broker.housekeep().expect("housekeeping");
        }
    }
    assert_eq!(often.committed(&partition), Some(committed));
    let bytes = bytes_of_commits(&fs, &topic);
    // The files would take 5 MiB if the changelog were never rewritten.
    assert!(bytes <= 3 << 20, "30,000 commits of two groups take {bytes} bytes");
    for after in [fs.kill(), {
        broker.clone().close(crate::support::TEST_TIMEOUT).expect("closed");
        fs.crash(0)
    }] {
        let broker = open_on(&after);
        assert_eq!(member(&broker, "often").committed(&partition), Some(committed));
        assert_eq!(member(&broker, "once").committed(&partition), Some(1));
        let reads = after.operations_of(OpKind::ReadAt) + after.operations_of(OpKind::OpenRead);
        assert!(reads < 100, "opening took {reads} reads");
    }
}

#[test]
fn out_of_range_commit_fails_poll_until_seek() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&broker, 6);
    take(&mut member(&broker, "g"), true);
    let own = small_topic(&broker, "t").id().to_string();
    close(broker);
    // Simulates an operator who empties the topic's directory.
    for path in fs.files().into_iter().filter(|path| path.to_string_lossy().contains(&own)) {
        headwater::fs::Fs::remove(&fs, &path).expect("removed");
    }
    let broker = open_on(&fs);
    let refusal = broker.consumer("g", Start::Earliest).topics(["t"]).build().expect_err("the files are missing");
    assert!(refusal.is_corrupt(), "{refusal}");
    drop(broker);
    // With `OnCorruption::Skip`, the log restarts after the highest offset that it can have had, so no offset is
    // reused.
    let broker = builder_on(&fs).on_corruption(OnCorruption::Skip).open().expect("a broker");
    let start = small_topic(&broker, "t").offsets(0).expect("the partition exists").end;
    assert!(start > 6, "the log goes on at {start}");
    small_topic(&broker, "t").delete_records_before(0, start).expect("the lost offsets are deleted");
    let mut consumer = member(&broker, "g");
    for _ in 0..2 {
        let refusal = consumer.poll(Duration::ZERO).expect_err("3 is before the start");
        let Error::OffsetOutOfRange { partition, offset: 3, first, end } = refusal else { panic!("{refusal}") };
        assert_eq!((first, end), (start, start));
        assert_eq!(partition, partition_of("t", 0));
    }
    send(&broker, 2);
    assert_eq!(consumer.poll(Duration::ZERO).expect_err("still before").kind(), "offset_out_of_range");
    consumer.seek(&partition_of("t", 0), start).expect("a valid offset");
    assert_eq!(take(&mut consumer, true), [start, start + 1]);
    assert_eq!(consumer.committed(&partition_of("t", 0)), Some(start + 2));
}

#[test]
fn invalid_start_offset_does_not_affect_other_members() {
    let broker = open_on(&simulated_fs());
    send(&broker, 2);
    small_topic(&broker, "u");
    // Keeps the group and its in-memory state alive.
    let _other = broker.consumer("g", Start::Earliest).topics(["u"]).build().expect("a consumer");
    let beyond = broker.consumer("g", Start::Offset(7)).topics(["t"]).build();
    assert_eq!(beyond.expect_err("there are two records").kind(), "offset_out_of_range");
    assert_eq!(take(&mut member(&broker, "g"), false), [0, 1]);
}

#[test]
fn offset_start_does_not_override_out_of_range_commit() {
    let broker = open_on(&simulated_fs());
    send(&broker, 6);
    take(&mut member(&broker, "g"), true);
    broker.topic("t").open().expect("opened").delete_records_before(0, 5).expect("deleted");
    let mut late = broker.consumer("g", Start::Offset(5)).topics(["t"]).build().expect("5 is there");
    let told = late.poll(Duration::ZERO).expect_err("the group was at 3");
    assert!(matches!(told, Error::OffsetOutOfRange { offset: 3, first: 5, .. }), "{told}");
    late.seek(&partition_of("t", 0), 5).expect("a valid offset");
    assert_eq!(take(&mut late, true), [5]);
}

#[test]
fn commit_succeeds_when_another_topic_of_batch_was_deleted() {
    let broker = open_on(&simulated_fs());
    for (name, is_async) in [("gone", false), ("gone-too", true)] {
        let kept = small_topic(&broker, "kept");
        for topic in [&small_topic(&broker, name), &kept] {
            unsynced_producer(topic).produce(Record::new("v")).expect("sent");
        }
        let mut consumer = broker.consumer("g", Start::Earliest).topics([name, "kept"]).build().expect("a consumer");
        let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("two records");
        assert_eq!(batch.len(), 2);
        broker.delete_topic(name).expect("deleted");
        if is_async { block_on(batch.commit_async()) } else { batch.commit() }.expect("the deleted topic is ignored");
        assert_eq!(
            consumer.committed(&partition_of("kept", 0)),
            Some(kept.offsets(0).expect("the partition exists").end)
        );
    }
}

#[test]
fn corrupt_commits_are_reported_and_can_be_skipped() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    send(&broker, 6);
    let mut consumer = member(&broker, "g");
    take(&mut consumer, true);
    take(&mut consumer, true);
    drop(consumer);
    let id = small_topic(&broker, "t").id().to_string();
    close(broker);
    let commits = fs.files().into_iter().find(|path| {
        let text = path.to_string_lossy();
        text.ends_with("00.log") && !text.contains(&id)
    });
    fs.corrupt(commits.expect("a segment"), |bytes| bytes[4096 + 16 + 61 + 10] ^= 1).expect("the file exists");
    let refusal = open_on(&fs).consumer("g", Start::Earliest).topics(["t"]).build().expect_err("corrupt");
    assert!(refusal.is_corrupt(), "{refusal}");
    let skipping = builder_on(&fs).on_corruption(OnCorruption::Skip).open().expect("a broker");
    assert_eq!(member(&skipping, "g").committed(&partition_of("t", 0)), Some(6), "the second commit is intact");
}
