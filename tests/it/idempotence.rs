//! Idempotent producers and conditional sends. These tests guard against duplicates after a retry, records lost over a
//! restart, and two conditional sends that both succeed at the same offset.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{
    Acks, Broker, CleanupPolicy, Error, IdempotentProducer, Record, RecordMetadata, SEQUENCE_HEADER, SendOutcome, Topic,
};

use crate::support::{
    DATA, SMALL, close, files, join_thread, lingering_producer, numbered, open_on, records, segments, simulated_fs,
    small_topic, unsynced_producer, values,
};

fn loader(topic: &Topic) -> IdempotentProducer {
    topic.producer_builder().build_idempotent("loader").expect("a producer")
}

/// Sends `v<number>` for each number, one by one.
fn send(producer: &mut IdempotentProducer, numbers: std::ops::Range<u64>) -> Vec<SendOutcome> {
    numbers.map(|number| producer.produce(number, Record::new(&format!("v{number}"))).expect("stored")).collect()
}

/// Sends `v<number>` for each number, in one batch.
fn send_batch(producer: &mut IdempotentProducer, numbers: std::ops::Range<u64>) -> Result<Vec<SendOutcome>, Error> {
    let values: Vec<_> = numbers.clone().map(|number| format!("v{number}")).collect();
    let records: Vec<_> = numbers.zip(values.iter().map(Record::new)).collect();
    producer.send_batch(&records)
}

fn new_ones(stored: &[SendOutcome]) -> usize {
    stored.iter().filter(|one| one.is_new()).count()
}

/// Fills about `segments` segments with records from a non-idempotent producer.
fn fill(topic: &Topic, segments: u64) {
    let (mut plain, value) = (unsynced_producer(topic), vec![b'x'; 4000]);
    for _ in 0..segments * SMALL / 4096 {
        plain.produce(Record::new(&value)).expect("sent");
    }
}

// ── Within a session ──

#[test]
fn duplicate_returns_original_offset_and_is_not_stored() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut producer = loader(&topic);
    let at = |offset| RecordMetadata { partition: 0, offset };
    unsynced_producer(&topic).produce(Record::new("v")).expect("sent");
    assert_eq!(send(&mut producer, 10..12), [SendOutcome::Now(at(1)), SendOutcome::Now(at(2))]);
    let again = send_batch(&mut producer, 11..14).expect("stored");
    assert_eq!(again, [SendOutcome::Before(Some(at(2))), SendOutcome::Now(at(3)), SendOutcome::Now(at(4))]);
    assert_eq!(send(&mut producer, 12..13)[0].metadata(), Some(at(3)));
    // A number below the last one that was never sent can be neither stored nor discarded.
    assert_eq!(send_batch(&mut producer, 5..6).expect_err("no duplicate").kind(), "invalid_record");
    assert_eq!(values(&topic), ["v", "v10", "v11", "v12", "v13"]);
    assert_eq!(producer.last_sequence(0).expect("the last sequence"), Some(13));
}

#[test]
fn sequence_number_is_the_last_header() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    loader(&topic).produce(u64::MAX, Record::new("v").header("trace", b"4bf9")).expect("stored");
    let headers = &records(&topic)[0].headers;
    assert_eq!(headers.len(), 2);
    assert_eq!(headers[1], (SEQUENCE_HEADER.into(), Some(u64::MAX.to_be_bytes().to_vec())));
}

#[test]
fn retry_after_full_disk_stores_one_copy_in_order() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = loader(&topic);
    send(&mut producer, 0..3);
    let large = vec![b'x'; 15_000];
    fs.set_capacity(1);
    let refused = (3..40).find(|number| producer.produce(*number, Record::new(&large)).is_err()).expect("it is full");
    let error = producer.produce(refused, Record::new(&large)).expect_err("still full");
    assert!(error.is_full(), "{error}");
    fs.set_capacity(u64::MAX);

    // If a later number were accepted, the retry of the rejected record would count as a duplicate and be lost.
    let error = producer.produce(refused + 1, Record::new("ahead")).expect_err("skips a pending retry");
    let is_it = matches!(error, Error::OutOfOrderSequence { expected, found, .. } if (expected, found) == (refused, refused + 1));
    assert!(is_it, "{error}");
    let error = producer.send_batch(&[(refused + 1, Record::new("a")), (refused + 2, Record::new("b"))]);
    assert_eq!(error.expect_err("skips a pending retry").kind(), "out_of_order_sequence");

    let stored = producer.send_batch(&[(refused, Record::new("now")), (refused + 1, Record::new("next"))]);
    assert_eq!(new_ones(&stored.expect("stored")), 2);
    assert!(!producer.produce(refused, Record::new("now")).expect("stored").is_new());
    let stored = values(&topic);
    assert_eq!(stored.iter().filter(|value| *value == "now").count(), 1);
    assert_eq!(stored.len() as u64, refused + 2);
}

#[test]
fn sequence_number_of_invalid_record_can_be_skipped() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").max_message_bytes(2048).open_or_create().expect("a topic");
    let mut producer = loader(&topic);
    let large = vec![0; 4000];
    let refused = producer.produce(0, Record::new(&large)).expect_err("too large");
    assert_eq!(refused.kind(), "record_too_large");
    let error = producer.send_batch(&[(1, Record::new("v1")), (2, Record::new(&large))]).expect_err("too large");
    assert_eq!(error.kind(), "record_too_large");
    assert_eq!(topic.offsets(0).expect("the partition exists"), 0..0, "nothing was sent");
    let error = producer.send_batch(&[(3, Record::new("a")), (3, Record::new("b"))]).expect_err("repeated number");
    assert!(error.to_string().contains("3 follows 3"), "{error}");
    let stored = producer.send_batch(&[(1, Record::new("v1")), (3, Record::new("v3"))]).expect("stored");
    assert_eq!(new_ones(&stored), 2);
}

#[test]
fn new_producer_instance_fences_older_one_immediately() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut old = loader(&topic);
    send(&mut old, 0..2);
    let mut new = loader(&topic);
    // The old instance is fenced before the new one has sent anything.
    let error = old.produce(2, Record::new("late")).expect_err("replaced");
    assert!(matches!(error, Error::ProducerFenced { epoch: 0, current: 1, .. }), "{error}");
    assert_eq!(old.last_sequence(0).expect_err("replaced").kind(), "producer_fenced");
    assert_eq!(new_ones(&send(&mut new, 0..4)), 2);
    let other = topic.producer_builder().build_idempotent("other").expect("a producer");
    assert_eq!(other.last_sequence(0).expect("the last sequence"), None, "producer names are independent");
    assert_eq!(values(&topic), numbered(0..4));
    let refusal = topic.producer_builder().build_idempotent("no/name").expect_err("not a name");
    assert_eq!(refusal.kind(), "invalid_name");
}

#[test]
fn threads_competing_for_producer_name_store_each_number_once() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    const END: u64 = 400;
    let replaced = Arc::new(AtomicU64::new(0));
    let work = |_| {
        let (topic, replaced) = (topic.clone(), Arc::clone(&replaced));
        thread::spawn(move || {
            'anew: loop {
                let mut producer = loader(&topic);
                let next = producer.last_sequence(0).map(|last| last.map_or(0, |last| last + 1));
                for number in next.unwrap_or(END)..END {
                    match producer.produce(number, Record::new(&number.to_string())) {
                        Err(refused) if refused.kind() == "producer_fenced" => {
                            replaced.fetch_add(1, Ordering::Relaxed);
                            continue 'anew;
                        }
                        sent => drop(sent.expect("stored")),
                    }
                }
                if producer.last_sequence(0).is_ok_and(|last| last == Some(END - 1)) {
                    return;
                }
            }
        })
    };
    let threads: Vec<_> = (0..3).map(work).collect();
    threads.into_iter().for_each(|thread| join_thread("a loader", thread));
    let mut consumer = crate::support::reader(&topic);
    let read: Vec<_> = crate::support::drain(&mut consumer).into_iter().map(|record| record.value).collect();
    assert_eq!(read, (0..END).map(|number| number.to_string()).collect::<Vec<_>>());
}

#[test]
fn sequence_numbers_are_tracked_per_partition() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(3).open_or_create().expect("a topic");
    let mut producer = loader(&topic);
    assert_eq!(producer.stored_up_to().expect("the stored sequence"), None);
    send_batch(&mut producer, 0..9).expect("stored");
    let stored = producer.produce(9, Record::new("keyed").key("customer-9")).expect("stored");
    let again = loader(&topic).produce(9, Record::new("keyed").key("customer-9")).expect("stored");
    assert!(stored.is_new() && !again.is_new());
    let mut producer = loader(&topic);
    assert_eq!(new_ones(&send_batch(&mut producer, 0..9).expect("stored")), 0);
    let last: Vec<_> = (0..3).map(|partition| producer.last_sequence(partition).expect("the last sequence")).collect();
    assert_eq!(last.iter().flatten().max(), Some(&9));
    assert_eq!(producer.stored_up_to().expect("the stored sequence"), last.iter().flatten().min().copied());
    assert_eq!(producer.last_sequence(3).expect_err("no such partition").kind(), "unknown_partition");
}

#[test]
fn existing_producer_uses_added_partitions() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(1).open_or_create().expect("a topic");
    let mut producer = loader(&topic);
    send_batch(&mut producer, 0..3).expect("stored");
    topic.alter(|config| config.partitions = 3).expect("altered");
    assert_eq!(new_ones(&send_batch(&mut producer, 3..9).expect("stored")), 6);
    let last: Vec<_> = (0..3).map(|partition| producer.last_sequence(partition).expect("the last sequence")).collect();
    assert_eq!(last, [Some(6), Some(7), Some(8)]);
}

#[test]
fn fenced_producer_is_rejected_by_added_partitions() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").partitions(1).open_or_create().expect("a topic");
    let (mut older, mut newer) = (loader(&topic), loader(&topic));
    topic.alter(|config| config.partitions = 2).expect("altered");
    for producer in [&mut older, &mut newer] {
        let sent = producer.produce(1, Record::new("v1"));
        assert_eq!(topic.offsets(1).expect("the partition exists").end, u64::from(sent.is_ok()));
    }
    let refused = older.produce(3, Record::new("v3")).expect_err("replaced");
    assert!(matches!(refused, Error::ProducerFenced { epoch: 0, current: 1, .. }), "{refused}");
    assert_eq!(values(&topic), ["v1"]);
    newer.produce(3, Record::new("v3")).expect("stored");
}

#[test]
fn failed_batch_must_be_retried_first_on_all_its_partitions() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(2).segment_bytes(SMALL).open_or_create().expect("a topic");
    let mut producer = topic.producer_builder().acks(Acks::Appended).build_idempotent("loader").expect("a producer");
    send_batch(&mut producer, 0..2).expect("stored");
    let large = vec![b'x'; 15_000];
    fs.set_capacity(1);
    // Partition 0 fills up and rejects its record. The record for partition 1 in the same call is not attempted.
    let mut number = 2;
    while producer.produce(number, Record::new(&large)).is_ok() {
        number += 2;
    }
    let both = [(number, Record::new(&large)), (number + 1, Record::new("one"))];
    producer.send_batch(&both).expect_err("full");
    fs.set_capacity(u64::MAX);
    for ahead in [number + 2, number + 3] {
        let error = producer.produce(ahead, Record::new("ahead")).expect_err("skips a pending retry");
        assert_eq!(error.kind(), "out_of_order_sequence");
    }
    assert_eq!(new_ones(&producer.send_batch(&both).expect("stored")), 2);
    producer.produce(number + 2, Record::new("next")).expect("stored");
}

#[test]
fn deleting_topic_removes_only_its_producer_names() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let kept = small_topic(&broker, "kept");
    send(&mut loader(&kept), 0..2);
    for _ in 0..5 {
        send(&mut loader(&small_topic(&broker, "temporary")), 0..2);
        broker.delete_topic("temporary").expect("deleted");
    }
    kept.producer_builder().build_idempotent("another").expect("a producer");
    let names = fs.read_file(std::path::Path::new(DATA).join("producers")).expect("the file exists");
    let names = String::from_utf8(names).expect("text");
    assert_eq!(names.matches("\nproducer ").count(), 2, "{names}");
    assert_eq!(new_ones(&send(&mut loader(&kept), 0..3)), 1);
}

// ── Across restarts ──

#[test]
fn producer_resumes_at_last_sequence_after_close() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send(&mut loader(&topic), 0..5);
    fill(&topic, 3);
    let end = topic.offsets(0).expect("the partition exists").end;
    let snapshots = || files(&fs, &topic, ".producers");
    close(broker);
    // Close writes a snapshot at the log end, so that the next session has nothing to scan.
    let last = snapshots().pop().expect("a snapshot exists");
    assert!(last.ends_with(format!("{end:020}.producers")), "{}", last.display());
    drop(topic);
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = loader(&topic);
    assert_eq!(producer.last_sequence(0).expect("the last sequence"), Some(4));
    assert_eq!(new_ones(&send(&mut producer, 0..7)), 2);
}

#[test]
fn after_power_cut_only_lost_records_are_stored_again() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").flush_interval(None).segment_bytes(SMALL).open_or_create().expect("a topic");
    send(&mut loader(&topic), 0..3);
    let mut appended = topic.producer_builder().acks(Acks::Appended).build_idempotent("loader").expect("a producer");
    send(&mut appended, 3..6);
    let after = open_on(&fs.crash(0));
    let topic = small_topic(&after, "t");
    let mut producer = loader(&topic);
    assert_eq!(producer.last_sequence(0).expect("the last sequence"), Some(2));
    assert_eq!(new_ones(&send(&mut producer, 0..6)), 3);
    assert_eq!(values(&topic), numbered(0..6));

    let killed = open_on(&fs.kill());
    let topic = small_topic(&killed, "t");
    let mut producer = loader(&topic);
    assert_eq!(new_ones(&send(&mut producer, 0..6)), 0, "the page cache has outlived the process");
    assert_eq!(values(&topic), numbered(0..6));
}

#[test]
fn duplicate_is_acked_only_at_requested_durability() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").flush_interval(None).open_or_create().expect("a topic");
    let mut fast = topic.producer_builder().acks(Acks::Appended).build_idempotent("loader").expect("a producer");
    send(&mut fast, 0..1);
    let stored = send(&mut loader(&topic), 0..1);
    assert!(!stored[0].is_new());
    let topic = open_on(&fs.crash(0)).topic("t").open().expect("opened");
    assert_eq!(values(&topic), numbered(0..1), "acked as synced, and lost");
}

#[test]
fn retry_after_failed_fsync_and_restart_stores_one_copy() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = loader(&topic);
    send(&mut producer, 0..2);
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData).after(fs.operations_of(OpKind::SyncData)));
    let refused = producer.produce(2, Record::new("v2")).expect_err("the sync failed");
    assert!(refused.is_partition_failed(), "{}", refused);
    drop((producer, topic, broker));
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send(&mut loader(&topic), 0..3);
    assert_eq!(values(&topic), numbered(0..3));
}

#[test]
fn producer_snapshot_precedes_first_append_and_deletion() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    let mut producer = loader(&topic);
    let fail = || fs.fail(Fault::once(FaultKind::Eio).only(OpKind::Rename));
    fail();
    assert_eq!(producer.produce(0, Record::new("v0")).expect_err("no snapshot").kind(), "io");
    assert_eq!(topic.offsets(0).expect("the partition exists"), 0..0);
    assert_eq!(new_ones(&send(&mut producer, 0..3)), 3);
    fail();
    assert_eq!(topic.delete_records_before(0, 3).expect_err("no snapshot").kind(), "io");
    assert_eq!(values(&topic), numbered(0..3));
    assert_eq!(topic.delete_records_before(0, 3).expect("deleted"), 3);
}

#[test]
fn open_reads_producer_snapshot_instead_of_whole_log() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send(&mut loader(&topic), 0..5);
    // Snapshots advance even if the new records are not from an idempotent producer.
    fill(&topic, 6);
    // The first send waits for an fsync. The second one runs when the records that a snapshot covers are durable.
    topic.producer().expect("a producer").produce(Record::new("synced")).expect("sent");
    unsynced_producer(&topic).produce(Record::new("behind")).expect("sent");
    let end = topic.offsets(0).expect("the partition exists").end;
    let snapshots = files(&fs, &topic, ".producers");
    assert_eq!(snapshots.len(), 2, "{snapshots:?}");
    drop((topic, broker));

    let fs = fs.kill();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let sealed = segments(&fs, &topic);
    drop((topic, broker));
    for path in &sealed[..sealed.len() - 3] {
        fs.corrupt(path, |bytes| bytes.fill(0xee)).expect("the file exists");
    }
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    assert_eq!(loader(&topic).last_sequence(0).expect("the last sequence"), Some(4));
    assert_eq!(topic.offsets(0).expect("the partition exists").end, end);
}

#[test]
fn producer_state_is_rebuilt_from_log_without_snapshots() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send(&mut loader(&topic), 0..5);
    fill(&topic, 3);
    send(&mut loader(&topic), 5..6);
    let snapshots = files(&fs, &topic, ".producers");
    drop(topic);
    close(broker);
    for changed in [1, 2] {
        let fs = fs.kill();
        let mut snapshots = snapshots.clone();
        snapshots.extend(fs.files().into_iter().filter(|path| path.to_string_lossy().ends_with(".producers")));
        snapshots.sort();
        snapshots.dedup();
        for path in snapshots.iter().rev().take(changed) {
            let _ = fs.corrupt(path, |bytes| bytes[20] ^= 1);
        }
        let broker = open_on(&fs);
        let topic = small_topic(&broker, "t");
        assert_eq!(
            loader(&topic).last_sequence(0).expect("the last sequence"),
            Some(5),
            "{changed} snapshots are corrupt"
        );
    }
}

#[test]
fn producer_state_survives_record_deletion() {
    let fs = simulated_fs();
    let topic = small_topic(&open_on(&fs), "t");
    send(&mut loader(&topic), 0..5);
    topic.delete_records_before(0, 5).expect("deleted");
    for fs in [fs.crash(0), fs.kill()] {
        let topic = small_topic(&open_on(&fs), "t");
        assert_eq!(topic.offsets(0).expect("the partition exists"), 5..5);
        let mut producer = loader(&topic);
        assert_eq!(producer.last_sequence(0).expect("the last sequence"), Some(4));
        assert_eq!(new_ones(&send(&mut producer, 3..6)), 1);
    }
}

#[test]
fn producer_state_survives_compaction() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).cleanup_policy(CleanupPolicy::Compact);
    let topic = topic.flush_interval(None).open_or_create().expect("a topic");
    let mut producer = loader(&topic);
    for number in 0..3 {
        producer.produce(number, Record::new("old").key("k")).expect("stored");
    }
    let (mut plain, value) = (unsynced_producer(&topic), vec![b'x'; 4000]);
    for _ in 0..3 * SMALL / 4096 {
        plain.produce(Record::new(&value).key("k")).expect("sent");
    }
    topic.producer().expect("a producer").produce(Record::new("last").key("k")).expect("sent");
    let kept = broker.housekeep().expect("housekeeping succeeds");
    assert_eq!(values(&topic).iter().filter(|value| *value == "old").count(), 0, "{kept:?}");
    for fs in [fs.crash(0), fs.kill()] {
        let topic = open_on(&fs).topic("t").open().expect("opened");
        assert_eq!(loader(&topic).last_sequence(0).expect("the last sequence"), Some(2));
    }
}

#[test]
fn producers_file_with_newer_version_or_bad_checksum_is_rejected() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    send(&mut loader(&topic), 0..1);
    drop(topic);
    close(broker);

    let names = fs.kill();
    names.corrupt("/data/producers", |bytes| bytes[20] = b'9').expect("the file exists");
    let topic = small_topic(&open_on(&names), "t");
    let refusal = topic.producer_builder().build_idempotent("loader").expect_err("version 9");
    assert!(matches!(refusal, Error::UnsupportedVersion { found: 9, .. }), "{refusal}");
    names.corrupt("/data/producers", |bytes| bytes[40] ^= 1).expect("the file exists");
    names.corrupt("/data/producers", |bytes| bytes[20] = b'1').expect("the file exists");
    let refusal = topic.producer_builder().build_idempotent("loader").expect_err("corrupt");
    assert!(refusal.to_string().contains("checksum"), "{refusal}");
}

#[test]
fn topic_without_idempotent_producer_has_no_producer_files() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    fill(&topic, 3);
    drop(topic);
    close(broker);
    let strange = |path: &&std::path::PathBuf| path.to_string_lossy().contains("producers");
    assert_eq!(fs.files().iter().find(strange), None);
}

// ── Conditional sends ──

#[test]
fn one_conditional_send_wins_and_others_get_log_end() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    const EACH: u64 = 50;
    let work = |_| {
        let topic = topic.clone();
        thread::spawn(move || {
            let mut producer = unsynced_producer(&topic);
            for _ in 0..EACH {
                let mut expected = topic.offsets(0).expect("the partition exists").end;
                // The value depends on the state that was read: each record contains the offset that it must get.
                while let Err(refused) = producer.send_if_next_offset(0, expected, Record::new(&format!("v{expected}")))
                {
                    let Error::UnexpectedOffset { expected: asked, end, .. } = refused else { panic!("{}", refused) };
                    assert!(asked == expected && end > expected, "{asked} was expected, the end is {end}");
                    expected = end;
                }
            }
        })
    };
    let threads: Vec<_> = (0..3).map(work).collect();
    threads.into_iter().for_each(|thread| join_thread("a writer", thread));
    let mut consumer = crate::support::reader(&topic);
    let read: Vec<_> = crate::support::drain(&mut consumer).into_iter().map(|record| record.value).collect();
    assert_eq!(read, numbered(0..3 * EACH as usize));
}

#[test]
fn conditional_batch_is_atomic() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").max_message_bytes(2048).open_or_create().expect("a topic");
    let mut producer = unsynced_producer(&topic);
    let some = [Record::new("a"), Record::new("b")];
    assert_eq!(producer.send_batch_if_next_offset(0, 0, &some).expect("stored"), 0..2);
    let refusal = producer.send_batch_if_next_offset(0, 0, &some).expect_err("the end is 2");
    assert!(matches!(refusal, Error::UnexpectedOffset { expected: 0, end: 2, .. }), "{refusal}");
    let refusal = producer.send_batch_if_next_offset(0, 3, &some).expect_err("the end is 2");
    assert!(matches!(refusal, Error::UnexpectedOffset { expected: 3, end: 2, .. }), "{refusal}");
    assert_eq!(producer.send_batch_if_next_offset(0, 2, &[]).expect_err("empty batch").kind(), "invalid_record");
    assert_eq!(
        producer.send_batch_if_next_offset(9, 2, &some).expect_err("no such partition").kind(),
        "unknown_partition"
    );
    let large = vec![0; 900];
    let many = [Record::new(&large), Record::new(&large), Record::new(&large)];
    assert_eq!(producer.send_batch_if_next_offset(0, 2, &many).expect_err("too large").kind(), "record_too_large");
    let refused = producer.send_if_next_offset(0, 7, Record::new("c")).expect_err("the end is 2");
    assert!(matches!(refused, Error::UnexpectedOffset { end: 2, .. }), "{refused}");
    assert_eq!(topic.offsets(0).expect("the partition exists"), 0..2);
}

#[test]
fn conditional_send_flushes_buffered_records_first() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = small_topic(&broker, "t");
    let mut producer = lingering_producer(&topic, Acks::Appended);
    let held = producer.produce_nowait(Record::new("v0")).expect("accepted");
    let refused = producer.send_if_next_offset(0, 0, Record::new("v1")).expect_err("a buffered record takes offset 0");
    assert!(matches!(refused, Error::UnexpectedOffset { end: 1, .. }), "{}", refused);
    assert_eq!(held.wait_timeout(Duration::from_secs(60)).expect("in time").expect("sent"), 0);
    assert_eq!(producer.send_if_next_offset(0, 1, Record::new("v1")).expect("stored").offset, 1);
    assert_eq!(values(&topic), numbered(0..2));
}

#[test]
fn idempotent_and_conditional_sends_fail_after_close() {
    let fs = Simulated::new(5);
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let (mut plain, mut once) = (unsynced_producer(&topic), loader(&topic));
    close(broker);
    assert!(plain.send_if_next_offset(0, 0, Record::new("v")).expect_err("closed").is_closed());
    assert!(once.produce(0, Record::new("v")).expect_err("closed").is_closed());
    assert!(once.last_sequence(0).expect_err("closed").is_closed());
    assert!(topic.producer_builder().build_idempotent("loader").expect_err("closed").is_closed());
}
