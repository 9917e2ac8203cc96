//! Format compatibility: files of every released format version must open. Each rule F-n of `src/docs/format.md` is
//! checked on their bytes, by a reader that shares no code with the crate.
//!
//! These tests guard against an upgrade that rejects a valid data directory or, worse, misreads it. The golden
//! directory is therefore never regenerated. A directory written by the current release is checked against the same
//! rules.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use headwater::{
    Broker, CleanupPolicy, Error, OnCorruption, OwnedRecord, Record, RecoveryReport, Retention, ShutdownKind, Start,
    TopicConfig,
};

#[path = "compat/bytes.rs"]
mod bytes;
#[path = "compat/compacted.rs"]
mod compacted;
#[path = "compat/golden.rs"]
mod golden;
#[path = "compat/open_frames.rs"]
mod open_frames;
#[path = "compat/producers.rs"]
mod producers;
#[path = "compat/queues.rs"]
mod queues;
#[path = "compat/migration.rs"]
mod migration;
#[path = "compat/wal.rs"]
mod wal;

use bytes::{Control, FIRST_FRAME, Header, Kind, batches, crc32, frames, le16, le32, le64, le128, tag, write_checksum};
use golden::{COMMITTED, Directory, GROUP, NOW, PARTITIONS, SEGMENT_BYTES, change, contents, name, spares};

// ── A whole directory ──

#[test]
fn v1_directory_opens_with_every_record_intact() {
    for directory in Directory::both() {
        let broker = open(&directory);
        let names: Vec<_> = broker.topics().expect("known").iter().map(ToString::to_string).collect();
        assert_eq!(names, ["__consumer_offsets", "empty", "events"], "{}", directory.what);

        let events = broker.topic("events").open().expect("opens");
        let mut expected = TopicConfig::default();
        (expected.partitions, expected.segment_bytes) = (PARTITIONS, SEGMENT_BYTES);
        (expected.max_message_bytes, expected.flush_messages) = (SEGMENT_BYTES as u32 / 4 - 64, Some(1000));
        assert_eq!(*events.config().expect("known"), expected, "{}", directory.what);
        let empty = broker.topic("empty").open().expect("opens");
        assert_eq!(
            (empty.offsets(0).expect("partition 0"), empty.config().expect("known").flush_interval),
            (0..0, None)
        );

        let ended: Vec<_> = events.recovery().map(|report| report.ended).collect();
        assert_eq!(ended, [ShutdownKind::Closed; 2], "{}", directory.what);
        for (partition, records) in read(&broker).expect("readable") {
            let written: Vec<_> = (0..).zip(contents(partition).concat()).collect();
            assert_eq!(records, written, "partition {partition} of {}", directory.what);
        }
    }
}

#[test]
fn group_resumes_from_v1_committed_offsets() {
    for directory in Directory::both() {
        let broker = open(&directory);
        let consumer = broker.consumer(GROUP, Start::Earliest).topics(["events"]).build().expect("joined");
        let positions: Vec<_> = consumer.positions().into_iter().map(|(_, position)| position).collect();
        assert_eq!(positions, COMMITTED, "{}", directory.what);
    }
}

#[test]
fn v1_directory_accepts_appends_and_reopens() {
    let directory = Directory::golden();
    let more = b"written by a later release";
    let broker = open(&directory);
    let mut producer = broker.topic("events").open().expect("opens").producer().expect("a producer");
    let end = contents(0).concat().len() as u64;
    assert_eq!(producer.produce(Record::new(more).partition(0)).expect("sent").offset, end);
    drop(producer);
    broker.close(Duration::from_secs(60)).expect("closed");

    let records = read(&open(&directory)).expect("readable").remove(&0).expect("partition 0");
    assert_eq!(records.len() as u64, end + 1);
    assert_eq!(records.last().and_then(|(_, record)| record.value.as_deref()), Some(&more[..]));
}

/// Reads all records of the topic `events` without a group, and returns them by partition.
fn read(broker: &Broker) -> headwater::Result<BTreeMap<u32, Vec<(u64, OwnedRecord)>>> {
    let mut reader = broker.topic("events").open()?.consumer(Start::Earliest).build()?;
    let mut records = BTreeMap::<u32, Vec<_>>::new();
    while let Some(batch) = reader.poll(Duration::ZERO)? {
        for record in &batch {
            records.entry(record.partition()).or_default().push((record.offset(), record.to_owned_record()));
        }
    }
    Ok(records)
}

fn open(directory: &Directory) -> Broker {
    Broker::builder().data_dir(directory.path()).min_free_bytes(0).open().expect("opens")
}

fn expect_all(directory: &Directory, what: &str) {
    for (partition, records) in read(&open(directory)).expect(what) {
        let written: Vec<_> = (0..).zip(contents(partition).concat()).collect();
        assert_eq!(records, written, "partition {partition}, {what}");
    }
}

// ── The rules, one by one ──

#[test]
fn numbers_are_big_endian_only_inside_batches() {
    // F-1. The check values are those of the CRC catalogues, for the digits 1 to 9.
    assert_eq!((crc32(b"123456789"), bytes::crc32c(b"123456789")), (0xCBF4_3926, 0xE306_9283));
    for directory in Directory::both() {
        let (_, segment) = directory.segments("events", 0).remove(0);
        assert!(matches!(segment[8..12], [1 | 3, 0, 0, 0]), "F-1: version of {}", directory.what);
        assert_eq!(segment[32..40], SEGMENT_BYTES.to_le_bytes(), "F-1: size of {}", directory.what);
        let (frame, batch) = batches(&segment).remove(3);
        assert_eq!(batch.records.len(), 3);
        assert_eq!(segment[frame.payload.start + 57..][..4], [0, 0, 0, 3], "F-1: count in {}", directory.what);
    }
}

#[test]
fn directory_is_locked_while_broker_is_open() {
    // F-2
    for directory in Directory::both() {
        let says = || fs::read_to_string(directory.path().join("LOCK")).expect("text");
        let line = says();
        assert!(line.len() == 12 && line.ends_with('\n'), "F-2: {line:?} in {}", directory.what);
        line.trim().parse::<u32>().expect("F-2: a process id");

        let broker = open(&directory);
        let process = format!("{:<11}\n", std::process::id());
        assert!(says().starts_with(&process) && says().len() == 12 + 3 * 65, "F-2: {:?}", says());
        assert_eq!(says().trim().parse(), Ok(std::process::id()), "F-2: earlier releases parse the whole file");
        let refusal = Broker::open(directory.path()).expect_err("F-2: only one broker may open a directory");
        assert!(matches!(refusal, Error::Locked { holder: Some(pid), .. } if pid == std::process::id()), "{refusal}");
        drop(broker);
        assert_eq!(says(), process, "F-2: the tokens are removed");
        fs::remove_file(directory.path().join("LOCK")).expect("removed");
        drop(open(&directory));
    }
}

#[test]
fn meta_has_one_line_per_topic_and_a_checksum() {
    // F-3
    for directory in Directory::both() {
        let path = directory.path().join("meta");
        let text = fs::read_to_string(&path).expect("text");
        let id = |topic| format!("{:032x}", directory.topic_id(topic));
        let is_golden = directory.what == Directory::GOLDEN;
        // Version 1 had no other settings, and no deleted topics.
        let (version, more) = if is_golden { (1, "") } else { (2, SETTINGS_OF_VERSION_2) };
        let body = format!(
            "headwater meta {version}\n\
             topic __consumer_offsets id={} partitions=1 segment.bytes=1048576 max.message.bytes=262080 \
             flush.messages=never flush.ms=5000{more}\n\
             topic empty id={} partitions=1 segment.bytes=65536 max.message.bytes=16320 \
             flush.messages=never flush.ms=never{more}\n\
             topic events id={} partitions=2 segment.bytes=65536 max.message.bytes=16320 \
             flush.messages=1000 flush.ms=5000{more}\n",
            id("__consumer_offsets"),
            id("empty"),
            id("events"),
        );
        assert_eq!(text, format!("{body}crc32 {:08x}\n", crc32(body.as_bytes())), "F-3: {}", directory.what);
        change(&path, |bytes| bytes[30] ^= 1);
        let refusal = Broker::open(directory.path()).expect_err("F-3: a byte was changed");
        assert!(
            matches!(&refusal, Error::NotADataDirectory { reason, .. } if reason.contains("checksum")),
            "{refusal}"
        );
    }
}

/// The settings that version 2 of `meta` adds to each topic's line, with their default values.
const SETTINGS_OF_VERSION_2: &str = " retention.bytes=never retention.ms=never retention.records=never \
     retention.consumed=false cleanup.policy=delete segment.ms=604800000 min.cleanable.dirty.ratio=0.5 \
     min.compaction.lag.ms=0 delete.retention.ms=86400000 disk.priority=0";

#[test]
fn meta_v2_has_all_settings_and_deleted_topics() {
    // F-3, on a golden file.
    let directory = Directory::golden();
    let golden = include_str!("data/meta-v2");
    let (body, sum) = golden.split_at(golden.rfind("crc32").expect("a checksum"));
    assert_eq!(sum, format!("crc32 {:08x}\n", crc32(body.as_bytes())), "F-3");
    fs::write(directory.path().join("meta"), golden).expect("written");
    // The remains of an interrupted deletion are removed. A directory that `meta` does not mention is kept.
    let topics = directory.path().join("topics");
    fs::remove_dir_all(topics.join("24f2399076e338496e710299543e3349-0"))
        .expect("remove the offsets topic, which this meta file does not list");
    let (deleted, stranger) = (topics.join(format!("{:032x}-1", 7)), topics.join(format!("{:032x}-0", 70)));
    for dir in [&deleted, &stranger] {
        fs::create_dir(dir).expect("created");
        fs::write(dir.join("control"), b"").expect("created");
    }
    let broker = open(&directory);
    assert!(!deleted.exists() && stranger.exists(), "F-4");
    let mut expected = TopicConfig::default();
    (expected.partitions, expected.segment_bytes, expected.max_message_bytes) = (2, 65536, 16320);
    (expected.flush_messages, expected.flush_interval) = (Some(1000), None);
    expected.retention = Retention::bytes(1 << 40).max_age(Duration::from_secs(9)).max_records(7).until_consumed();
    expected.cleanup_policy = CleanupPolicy::CompactAndDelete;
    (expected.segment_age, expected.min_dirty_percent) = (Duration::from_secs(3600), 29);
    expected.min_compaction_lag = Duration::from_secs(3);
    (expected.delete_retention, expected.disk_priority) = (Duration::from_secs(4), 5);
    let events = broker.topic("events").open().expect("opens");
    assert_eq!(*events.config().expect("known"), expected, "F-3");
    assert_eq!(broker.topics().expect("known").len(), 1, "a deleted topic is listed");
}

#[test]
fn partition_directory_is_named_by_topic_id() {
    // F-4
    for directory in Directory::both() {
        let mut wanted = vec![directory.partition("__consumer_offsets", 0), directory.partition("empty", 0)];
        wanted.extend((0..PARTITIONS).map(|partition| directory.partition("events", partition)));
        wanted.sort();
        let there = fs::read_dir(directory.path().join("topics")).expect("a directory");
        let mut there: Vec<_> = there.map(|entry| entry.expect("an entry").path()).collect();
        there.sort();
        assert_eq!(there, wanted, "F-4: {}", directory.what);
        // A directory that `meta` does not mention is ignored and left in place.
        let stranger = directory.path().join("topics").join(format!("{:032x}-0", 1));
        fs::create_dir(&stranger).expect("created");
        expect_all(&directory, "F-4");
        assert!(stranger.is_dir(), "F-4: an unknown directory was removed");
    }
}

#[test]
fn newer_control_slot_holds_the_clean_log_end() {
    // F-5
    for directory in Directory::both() {
        let path = directory.partition("events", 0).join("control");
        let file = fs::read(&path).expect("exists");
        let slots = Control::read(&file);
        let newest = slots.first().expect("F-5: a slot is written");
        let segments = directory.segments("events", 0);
        let (last, _) = batches(&segments[1].1).pop().expect("batches");
        let expected = Control {
            shutdown_state: 1,
            sequence: newest.sequence,
            boot_id: newest.boot_id,
            log_start: 0,
            offset: contents(0).concat().len() as u64,
            segment: Header::read(&segments[1].1).base_offset,
            position: last.end as u64,
            topic: Header::read(&segments[1].1).topic,
            partition: 0,
        };
        assert_eq!(*newest, expected, "F-5: {}", directory.what);
        assert_ne!(newest.boot_id, 0, "F-5");
        let at = newest.sequence as usize % 2 * bytes::SLOT;
        assert_eq!(le64(&file, at + 16), newest.sequence, "F-5: the sequence number selects the slot");
        assert!(slots[1..].iter().all(|older| older.sequence + 1 == newest.sequence), "F-5: {slots:?}");

        // If the newer slot is torn, the older one applies, and recovery scans the log from there.
        change(&path, |bytes| bytes[at + 50] ^= 1);
        expect_all(&directory, "F-5: with the older slot");
        drop(open(&directory).topic("events").open().expect("opens"));
        // No valid slot at all, in each of the forms that a crash can leave.
        for rest in [0, 100, 2 * bytes::SLOT] {
            fs::write(&path, vec![0; rest]).expect("written");
            expect_all(&directory, "F-5: without a control file");
        }
    }
}

#[test]
fn segment_name_is_twenty_digit_base_offset() {
    // F-6
    for directory in Directory::both() {
        let segments = directory.segments("events", 0);
        let names: Vec<_> = segments.iter().map(|(path, _)| name(path)).collect();
        assert_eq!(names, ["00000000000000000000.log", "00000000000000000013.log"], "F-6: {}", directory.what);
        for (path, bytes) in &segments {
            assert_eq!(format!("{:020}.log", Header::read(bytes).base_offset), name(path), "F-6: {}", directory.what);
        }
        // Files with other names are ignored and left in place.
        let strangers = ["9.log", "notes.txt", "0000000000000000000x.log"];
        let partition = directory.partition("events", 0);
        for stranger in strangers {
            fs::write(partition.join(stranger), b"mine").expect("written");
        }
        expect_all(&directory, "F-6");
        assert!(strangers.iter().all(|stranger| partition.join(stranger).exists()), "F-6: an unknown file was removed");
    }
}

#[test]
fn segment_header_identifies_its_partition() {
    // F-7
    for directory in Directory::both() {
        let mut generations = Vec::new();
        for partition in 0..PARTITIONS {
            for (_, bytes) in directory.segments("events", partition) {
                let header = Header::read(&bytes);
                assert_eq!(header.topic, directory.topic_id("events"), "F-7: {}", directory.what);
                assert_eq!((header.partition, header.bytes), (partition, SEGMENT_BYTES), "F-7: {}", directory.what);
                generations.push(header.generation);
            }
        }
        generations.sort_unstable();
        generations.dedup();
        assert_eq!(generations.len(), 3, "F-7: two segments share a generation");

        // Copy the only segment of partition 1 over the first of partition 0, as an operator might by mistake.
        let from = directory.segments("events", 1).remove(0).0;
        fs::copy(from, directory.segments("events", 0).remove(0).0).expect("copied");
        let refusal = read(&open(&directory)).expect_err("F-7: a file of another partition");
        assert!(refusal.to_string().contains("belongs to another partition"), "{refusal}");
    }
}

#[test]
fn frames_are_contiguous_aligned_and_followed_by_zeros() {
    // F-8
    for directory in Directory::both() {
        for (_, file) in directory.segments("events", 0) {
            let frames = frames(&file);
            assert_eq!(frames[0].position, FIRST_FRAME, "F-8: {}", directory.what);
            for pair in frames.windows(2) {
                assert_eq!(pair[0].end, pair[1].position, "F-8: {}", directory.what);
                assert_eq!(pair[0].end % 8, 0, "F-8");
                assert!(file[pair[0].payload.end..pair[0].end].iter().all(|byte| *byte == 0), "F-8: padding");
            }
            let end = frames.last().expect("frames").end;
            assert!(file[end..].iter().all(|byte| *byte == 0), "F-8: non-zero bytes after the last frame");
        }
        assert!(
            directory.segments("events", 0).iter().any(|(_, file)| frames(file).iter().any(|f| f.payload.end < f.end)),
            "F-8: no frame of {} has padding to check",
            directory.what
        );
        // A flag that version 1 does not know.
        let refusal = read_error_after_change(&directory, |file, frame| file[frame + 12] = 1);
        assert!(refusal.contains("flags"), "F-8: {refusal}");
    }
}

#[test]
fn commit_word_has_length_kind_and_position_tag() {
    // F-9
    for directory in Directory::both() {
        for (_, file) in directory.segments("events", 0) {
            let generation = Header::read(&file).generation;
            for frame in frames(&file) {
                let kind = if frame.kind == Kind::Batch { 1_u64 } else { 2 };
                let tag = u64::from(tag(generation, frame.position as u64));
                let word = tag << 32 | kind << 30 | frame.payload.len() as u64;
                assert_eq!(le64(&file, frame.position), word, "F-9: {}", directory.what);
            }
        }
        // A frame at the wrong position is invalid. Swap frames 0 and 1, with all their bytes.
        let (path, file) = directory.segments("events", 0).remove(0);
        let found = frames(&file);
        let swapped = [&file[found[1].position..found[1].end], &file[found[0].position..found[0].end]].concat();
        change(&path, |bytes| bytes[found[0].position..found[1].end].copy_from_slice(&swapped));
        let refusal = read(&open(&directory)).expect_err("F-9: frames are misplaced");
        assert!(matches!(&refusal, Error::Damaged(damage) if damage.from == 0), "{refusal}");
    }
}

#[test]
fn every_frame_byte_is_covered_by_a_checksum() {
    // F-10: the frame's checksum covers the frame header and the bytes that the batch's checksum omits. The batch's
    // checksum covers the rest.
    let directory = Directory::golden();
    let (path, whole) = directory.segments("events", 0).remove(0);
    let frame = frames(&whole).remove(0);
    for at in frame.position..frame.payload.end {
        change(&path, |bytes| bytes[at] ^= 0x10);
        let refusal = read(&open(&directory)).expect_err("F-10: a byte was changed");
        assert!(
            matches!(&refusal, Error::Damaged(damage) if damage.from == 0 && damage.to >= 1),
            "byte {at}: {refusal}"
        );
        fs::write(&path, &whole).expect("restored");
    }
    expect_all(&directory, "F-10: everything restored");
}

#[test]
fn only_sealed_segments_end_with_a_pad_frame() {
    // F-11
    for directory in Directory::both() {
        let segments = directory.segments("events", 0);
        let sealed = frames(&segments[0].1);
        let pad = sealed.last().expect("frames");
        assert_eq!((pad.kind, pad.end), (Kind::Pad, segments[0].1.len()), "F-11: {}", directory.what);
        assert!(sealed[..sealed.len() - 1].iter().all(|frame| frame.kind == Kind::Batch), "F-11");
        assert!(frames(&segments[1].1).iter().all(|frame| frame.kind == Kind::Batch), "F-11: {}", directory.what);
        // The kind 0 is not assigned, and a frame of kind 3 has another commit word (F-89).
        for kind in [0, 3] {
            let refusal =
                read_error_after_change(&directory, |file, frame| file[frame + 3] = file[frame + 3] & 0x3F | kind << 6);
            assert!(refusal.contains("corrupt at byte 4096"), "F-11: {refusal}");
        }
    }
}

#[test]
fn batch_has_kafka_format_and_fits_quarter_segment() {
    // F-12: `Batch::read` checks each field against the rule.
    for directory in Directory::both() {
        for partition in 0..PARTITIONS {
            let segments = directory.segments("events", partition);
            let found: Vec<_> = segments.iter().flat_map(|(_, file)| batches(file)).collect();
            let written = contents(partition);
            assert_eq!(found.len(), written.len(), "F-12: batches of {}", directory.what);
            for ((frame, batch), written) in found.iter().zip(&written) {
                assert!(frame.payload.len() <= SEGMENT_BYTES as usize / 4 - 64, "F-12: {}", frame.payload.len());
                assert_eq!(batch.producer, (-1, -1, -1), "F-12: no idempotent producer of {}", directory.what);
                assert_eq!(batch.base_timestamp, written[0].timestamp.0, "F-12: {}", directory.what);
                assert_eq!(Some(batch.max_timestamp), written.iter().map(|record| record.timestamp.0).max(), "F-12");
                let read = batch.records.iter().map(|record| {
                    let bytes::Record { key, value, headers, timestamp, .. } = record.clone();
                    OwnedRecord { key, value, headers, timestamp: headwater::Timestamp(timestamp) }
                });
                assert!(read.eq(written.iter().cloned()), "F-12: {:?}", batch.records);
            }
        }
    }
}

#[test]
fn offsets_are_contiguous_across_batches_and_segments() {
    // F-13
    for directory in Directory::both() {
        for partition in 0..PARTITIONS {
            let mut next = 0;
            for (_, file) in directory.segments("events", partition) {
                assert_eq!(Header::read(&file).base_offset, next, "F-13: {}", directory.what);
                for (_, batch) in batches(&file) {
                    assert_eq!(batch.base_offset.cast_unsigned(), next, "F-13: {}", directory.what);
                    let offsets: Vec<_> = batch.records.iter().map(|record| record.offset).collect();
                    next += batch.last_offset_delta as u64 + 1;
                    assert!(offsets.into_iter().eq(batch.base_offset.cast_unsigned()..next), "F-13: {batch:?}");
                }
            }
            assert_eq!(next, contents(partition).concat().len() as u64, "F-13: {}", directory.what);
        }
    }
}

#[test]
fn index_points_at_frames_and_is_rebuilt_if_corrupt() {
    // F-14
    for directory in Directory::both() {
        let (segment_path, segment) = directory.segments("events", 0).remove(0);
        let path = segment_path.with_extension("index");
        let index = fs::read(&path).expect("F-14: a sealed segment has an index");
        assert_eq!(&index[..8], b"HWINDEX1", "F-14: {}", directory.what);
        assert_eq!(index.len(), 24 + 24 * le32(&index, 8) as usize, "F-14: {}", directory.what);
        let covered = [&Header::read(&segment).generation.to_le_bytes(), &index[16..]].concat();
        assert_eq!(le32(&index, 12), crc32(&covered), "F-14: {}", directory.what);

        let mut entries: Vec<[u64; 3]> = Vec::new();
        let mut latest = i64::MIN;
        for (frame, batch) in batches(&segment) {
            if entries.last().is_none_or(|last| frame.position as u64 >= last[1] + 4096) {
                entries.push([batch.base_offset.cast_unsigned(), frame.position as u64, latest.cast_unsigned()]);
            }
            latest = latest.max(batch.max_timestamp);
        }
        let written: Vec<_> = index[24..].chunks(24).map(|e| [le64(e, 0), le64(e, 8), le64(e, 16)]).collect();
        assert_eq!(written, entries, "F-14: {}", directory.what);
        assert_eq!(le64(&index, 16), latest.cast_unsigned(), "F-14: {}", directory.what);
        assert!(!directory.segments("events", 0)[1].0.with_extension("index").exists(), "F-14: not sealed yet");

        let lies = |index: &mut Vec<u8>| {
            index[24 + 2 * 24..][..8].copy_from_slice(&9_u64.to_le_bytes()); // this entry's frame has offset 11
            let crc = crc32(&[&Header::read(&segment).generation.to_le_bytes(), &index[16..]].concat());
            index[12..16].copy_from_slice(&crc.to_le_bytes());
        };
        let broken: [(&str, &Break); 4] = [
            // makes all timestamps early
            ("flipped", &|index| index[24..].chunks_mut(24).for_each(|entry| entry[23] ^= 0x80)),
            ("truncated", &|index| index.truncate(30)),
            ("of a later version", &|index| index[7] = b'2'),
            ("wrong but has a valid checksum", &lies),
        ];
        for (what, breaks) in broken {
            change(&path, |bytes| breaks(bytes));
            expect_found(&directory, what);
            fs::write(&path, &index).expect("restored");
        }
        fs::remove_file(&path).expect("removed");
        expect_found(&directory, "missing");
    }
}

/// A function that corrupts an index.
type Break<'a> = dyn Fn(&mut Vec<u8>) + 'a;

/// Checks that every offset of partition 0, and one timestamp, can be looked up. `index` describes the state of the
/// index.
fn expect_found(directory: &Directory, index: &str) {
    let broker = open(directory);
    let events = broker.topic("events").open().expect("opens");
    for (offset, record) in (0..).zip(contents(0).concat()) {
        let mut reader = events.consumer(Start::Earliest).build().expect("a consumer");
        let partition = reader.positions()[0].0.clone();
        reader.seek(&partition, offset).expect("within the log");
        let batch = reader.poll(Duration::ZERO).expect("readable").expect("a record");
        let first = batch.iter().next().map(|record| (record.offset(), record.to_owned_record()));
        assert_eq!(first, Some((offset, record)), "F-14: offset {offset} with an index that is {index}");
    }
    let of_offset_7 = headwater::Timestamp(NOW.0 + 2_001);
    let reader = events.consumer(Start::Timestamp(of_offset_7)).build().expect("a consumer");
    assert_eq!(reader.positions()[0].1, 7, "F-14: a time with an index that is {index}");
}

#[test]
fn preallocated_segments_are_not_part_of_the_log() {
    // F-15
    for directory in Directory::both() {
        let partition = directory.partition("events", 0);
        let spares = spares(&partition);
        assert_eq!(spares.len(), 2, "F-15: {}", directory.what);
        for (path, bytes) in &spares {
            let number = name(path).strip_prefix("spare-").and_then(|rest| rest.strip_suffix(".log"));
            number.and_then(|number| number.parse::<u64>().ok()).expect("F-15: spare-<number>.log");
            assert_eq!(bytes.len() as u64, SEGMENT_BYTES, "F-15: {}", directory.what);
            assert!(bytes.iter().all(|byte| *byte == 0), "F-15: {}", directory.what);
            // The contents of a preallocated file are never read, even if they are a whole segment of this log.
            fs::copy(&directory.segments("events", 0)[0].0, path).expect("copied");
        }
        fs::write(partition.join("spare-77.log"), b"short").expect("written");
        expect_all(&directory, "F-15");

        // The old contents also stay hidden once the file becomes a segment, because their frames have another
        // generation's tags.
        let broker = open(&directory);
        let mut producer = broker.topic("events").open().expect("opens").producer().expect("a producer");
        let mut written = contents(0).concat();
        for byte in b'A'..b'J' {
            let value = vec![byte; 16_000];
            producer.produce(Record::new(&value).partition(0).timestamp(NOW)).expect("sent");
            written.push(OwnedRecord { value: Some(value), timestamp: NOW, ..OwnedRecord::default() });
        }
        drop((producer, broker));
        assert_eq!(directory.segments("events", 0).len(), 5, "F-15: the test must roll into the preallocated files");
        let records = read(&open(&directory)).expect("readable").remove(&0).expect("partition 0");
        assert!(
            records.into_iter().eq((0..).zip(written)),
            "F-15: old contents of a preallocated file reappeared: {}",
            directory.what
        );
    }
}

#[test]
fn committed_offsets_are_internal_topic_records_latest_wins() {
    // F-16
    for directory in Directory::both() {
        let segments = directory.segments("__consumer_offsets", 0);
        let mut committed = BTreeMap::new();
        let mut records = 0;
        for record in segments.iter().flat_map(|(_, file)| batches(file)).flat_map(|(_, batch)| batch.records) {
            let (key, value) = (record.key.expect("F-16: a key"), record.value.expect("F-16: a value"));
            assert_eq!(le16(&key, 0), 1, "F-16: {}", directory.what);
            let written = (le16(&value, 0), value.len());
            if directory.what == Directory::GOLDEN {
                assert_eq!(written, (1, 10), "F-16: version 1 stores only the offset");
            } else {
                assert_eq!(written, (2, 22), "F-16: {}", directory.what);
                assert_eq!(le32(&value, 10), u32::MAX, "F-16: no epoch");
                assert_eq!(le64(&value, 14), NOW.0 as u64, "F-16: the time");
            }
            assert_eq!(le128(&key, 2), directory.topic_id("events"), "F-16: {}", directory.what);
            assert_eq!(&key[22..], GROUP.as_bytes(), "F-16: {}", directory.what);
            assert_eq!(record.timestamp, NOW.0, "F-16: {}", directory.what);
            committed.insert(le32(&key, 18), le64(&value, 2));
            records += 1;
        }
        assert_eq!(committed, BTreeMap::from([(0, COMMITTED[0]), (1, COMMITTED[1])]), "F-16: {}", directory.what);
        assert_eq!(records, 3, "F-16: one partition was committed twice");
    }
}

#[test]
fn v2_offsets_keep_metadata_and_deletions() {
    // F-16, on a golden file. Its version 2 records follow version 1 records, one of which is still current.
    let directory = Directory::golden_with_offsets();
    let clock = headwater::time::Clock::manual(headwater::Timestamp(NOW.0 + 99));
    let broker = Broker::builder().data_dir(directory.path()).min_free_bytes(0).clock(clock).open().expect("opens");
    let group = broker.group(GROUP).describe().expect("readable");
    let [first, second] = &*group.offsets else { panic!("F-16: {group:?}") };
    assert_eq!((first.offset, &*first.metadata, first.leader_epoch), (9, golden::NOTE, None), "F-16: version 2");
    assert_eq!(first.committed_at, golden::LATER, "F-16: version 2");
    assert_eq!((second.offset, &*second.metadata), (COMMITTED[1], ""), "F-16: version 1");
    assert_eq!(second.committed_at.0, NOW.0 + 99, "F-16: version 1 has no commit time");
    assert_eq!(broker.groups().expect("readable").len(), 1, "F-16: the other group was deleted");

    // Commit again, reopen and read.
    broker.group(GROUP).set_offsets(&[(second.partition.clone(), 2)], "again").expect("set");
    broker.close(Duration::from_secs(60)).expect("closed");
    let offsets = open(&directory).group(GROUP).offsets().expect("readable");
    assert_eq!(offsets.iter().map(|of| of.offset).collect::<Vec<_>>(), [9, 2], "F-16");
}

#[test]
fn offset_record_of_later_version_is_rejected() {
    // F-18: change the version in the first record's value, and recompute the checksums.
    let directory = Directory::golden();
    let (path, file) = directory.segments("__consumer_offsets", 0).remove(0);
    let (frame, batch) = batches(&file).remove(0);
    let value = batch.records[0].value.clone().expect("F-16: a value");
    change(&path, |bytes| {
        let batch = &mut bytes[frame.payload.clone()];
        let at =
            batch.windows(value.len()).position(|window| window == value).expect("F-16: the batch contains the value");
        batch[at] = 7;
        let sum = bytes::crc32c(&batch[21..]);
        batch[17..21].copy_from_slice(&sum.to_be_bytes());
        let (at, covered) = (frame.position, Header::read(&file).generation.to_le_bytes());
        let mut covered = [covered, (at as u64).to_le_bytes()].concat();
        covered.extend_from_slice(&bytes[at..at + 4]);
        covered.extend_from_slice(&bytes[at + 12..at + 16 + 21]);
        bytes[at + 8..at + 12].copy_from_slice(&crc32(&covered).to_le_bytes());
    });
    let broker = open(&directory);
    let refusal = broker.group(GROUP).offsets().expect_err("F-18: version 7");
    assert!(matches!(refusal, Error::UnsupportedVersion { found: 7, supported: 2, .. }), "F-18: {refusal}");
}

// ── F-17: recovery ──

/// Rewrites the control file of `events` partition 0, so that the recovery point is the start of the first segment.
/// `left` is the shutdown state to store.
fn leave_open(directory: &Directory, left: u8, boot_id: u128) {
    change(&directory.partition("events", 0).join("control"), |file| {
        let newest = Control::read(file).remove(0);
        let start =
            Control { shutdown_state: left, boot_id, offset: 0, segment: 0, position: FIRST_FRAME as u64, ..newest };
        start.write(file);
    });
}

fn report(directory: &Directory) -> RecoveryReport {
    let events = open(directory).topic("events").open().expect("opens");
    events.recovery().next().expect("partition 0").clone()
}

const ANOTHER_BOOT: u128 = 0x1234;

#[test]
fn power_cut_truncates_and_zeroes_first_incomplete_frame() {
    // F-17
    let directory = Directory::golden();
    leave_open(&directory, 0, ANOTHER_BOOT);
    let (path, file) = directory.segments("events", 0).remove(1);
    let end = frames(&file).last().expect("frames").end;
    change(&path, |bytes| bytes[end..end + 5_000].fill(0xAB));
    let report = report(&directory);
    assert_eq!((report.ended, report.end_offset), (ShutdownKind::MachineDied, contents(0).concat().len() as u64));
    let torn = report.torn.expect("F-17: a torn tail");
    assert_eq!((torn.position, torn.segments_removed), (end as u64, 0), "{torn:?}");
    assert!(fs::read(&path).expect("exists") == file, "F-17: the tail does not read as zeros");
    expect_all(&directory, "F-17");
}

#[test]
fn power_cut_quarantines_segments_after_the_truncation() {
    // F-17
    let directory = Directory::golden();
    leave_open(&directory, 0, ANOTHER_BOOT);
    let segments = directory.segments("events", 0);
    let third = batches(&segments[0].1).remove(3).0;
    change(&segments[0].0, |bytes| bytes[third.payload.start + 70] ^= 1);
    let report = report(&directory);
    let torn = report.torn.expect("F-17: a torn tail");
    assert_eq!((report.end_offset, torn.position, torn.segments_removed), (3, third.position as u64, 1));
    assert!(!segments[1].0.exists(), "F-17: a segment after the truncation point remains");
    let [rest, next] = &*report.quarantined else { panic!("F-17: {:?}", report.quarantined) };
    let copy = fs::read(&rest.path).expect("F-17: a copy");
    assert!(copy[..FIRST_FRAME] == segments[0].1[..FIRST_FRAME] && copy[third.end..] == segments[0].1[third.end..]);
    assert!(fs::read(&next.path).expect("F-17: a copy") == segments[1].1, "F-17: the copy of a whole segment");
    let left = read(&open(&directory)).expect("readable").remove(&0).expect("partition 0");
    assert!(
        left.into_iter().eq((0..).zip(contents(0).concat()).take(3)),
        "F-17: the records before the truncation point"
    );
}

#[test]
fn corruption_before_recovery_point_is_reported_not_truncated() {
    // F-17
    let directory = Directory::golden();
    let (path, file) = directory.segments("events", 0).remove(0);
    let third = batches(&file).remove(3).0;
    change(&path, |bytes| bytes[third.payload.start + 70] ^= 1);
    let before = directory.snapshot();
    let refusal = read(&open(&directory)).expect_err("F-17: corruption");
    let Error::Damaged(damage) = &refusal else { panic!("{refusal}") };
    assert_eq!((damage.from, damage.to, damage.position), (3, 6, third.position as u64), "{damage}");
    assert!(directory.snapshot() == before, "F-17: a corrupt log was modified");

    let skip = Broker::builder().data_dir(directory.path()).min_free_bytes(0).on_corruption(OnCorruption::Skip);
    let rest = read(&skip.open().expect("opens")).expect("readable").remove(&0).expect("partition 0");
    let expected = (0..).zip(contents(0).concat()).filter(|(offset, _)| !(3..6).contains(offset));
    assert!(rest.into_iter().eq(expected), "F-17: all but the corrupt batch");
}

#[test]
fn scan_starts_at_recovery_point_after_failed_fsync() {
    // F-17
    let directory = Directory::golden();
    leave_open(&directory, 2, ANOTHER_BOOT);
    let report = report(&directory);
    assert_eq!((report.ended, report.torn), (ShutdownKind::Fenced, None));
    expect_all(&directory, "F-17");
}

#[cfg(target_os = "linux")]
#[test]
fn process_death_keeps_every_appended_record() {
    // F-17
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("read the boot ID");
    let boot_id = u128::from_str_radix(&boot_id.trim().replace('-', ""), 16).expect("hexadecimal digits");
    let directory = Directory::golden();
    leave_open(&directory, 0, boot_id);
    let (path, file) = directory.segments("events", 0).remove(1);
    let end = frames(&file).last().expect("frames").end;
    change(&path, |bytes| bytes[end + 16..end + 100].fill(0xAB)); // a batch whose commit word was never stored
    let report = report(&directory);
    assert_eq!(report.ended, ShutdownKind::ProcessDied);
    assert_eq!(report.torn.map(|torn| torn.position), Some(end as u64));
    assert!(fs::read(&path).expect("exists") == file, "F-17: the tail does not read as zeros");
    expect_all(&directory, "F-17");
}

#[test]
fn log_start_follows_control_file_even_inside_batch() {
    // F-5, F-13, F-17
    let mut expected: Vec<_> = (0..).zip(contents(0).concat()).collect();
    let batch = contents(0).iter().take(3).map(Vec::len).sum::<usize>() as u64;
    let second_segment = 13;
    for start in [batch + 1, batch + 3, second_segment - 1, second_segment, expected.len() as u64] {
        let directory = Directory::golden();
        change(&directory.partition("events", 0).join("control"), |file| {
            let at = Control::read(file).remove(0).sequence as usize % 2 * bytes::SLOT;
            file[at + 40..at + 48].copy_from_slice(&start.to_le_bytes());
            write_checksum(&mut file[at..at + bytes::SLOT], 92);
        });
        let topic = open(&directory).topic("events").open().expect("opens");
        assert_eq!(topic.offsets(0).expect("partition 0"), start..expected.len() as u64, "F-5");
        drop(topic);
        let records = read(&open(&directory)).expect("readable").remove(&0).unwrap_or_default();
        expected.retain(|(offset, _)| *offset >= start);
        assert_eq!(records, expected, "F-13");
        let segments = directory.segments("events", 0).len();
        assert_eq!(segments, if start < second_segment { 2 } else { 1 }, "F-17: with the log start at {start}");
        expected = (0..).zip(contents(0).concat()).collect();
    }
}

// ── F-18: versions ──

#[test]
fn meta_of_later_version_is_rejected_unmodified() {
    // F-18
    let directory = Directory::golden();
    let later = "headwater meta 4\nsomething that version 3 has never heard of\n";
    fs::write(directory.path().join("meta"), later).expect("written");
    let before = directory.snapshot();
    let refusal = Broker::open(directory.path()).expect_err("F-18");
    assert!(matches!(refusal, Error::UnsupportedVersion { found: 4, supported: 3, .. }), "F-18: {refusal}");
    assert!(directory.snapshot() == before, "F-18: something was changed");
}

#[test]
fn control_file_of_later_version_is_rejected_unmodified() {
    // F-18: with a shutdown state that version 1 knows, and with one that it does not.
    for left in [1, 77] {
        let directory = Directory::golden();
        change(&directory.partition("events", 0).join("control"), |file| {
            let at = Control::read(file).remove(0).sequence as usize % 2 * bytes::SLOT;
            (file[at + 8], file[at + 12]) = (3, left);
            write_checksum(&mut file[at..at + bytes::SLOT], 92);
        });
        let before = directory.snapshot();
        let refusal = open(&directory).topic("events").open().expect_err("F-18");
        let Error::UnsupportedVersion { path, found: 3, supported: 2 } = &refusal else { panic!("F-18: {refusal}") };
        assert_eq!(name(path), "control");
        assert!(directory.snapshot() == before, "F-18: something was changed");
    }
}

#[test]
fn segment_of_later_version_is_rejected_unmodified() {
    // F-18: the last segment is rejected when the topic is opened, and the others when they are read.
    for (at, is_last) in [(1, true), (0, false)] {
        let directory = Directory::golden();
        change(&directory.segments("events", 0)[at].0, |file| {
            file[8] = 4;
            write_checksum(file, 64);
        });
        let before = directory.snapshot();
        let opened = open(&directory).topic("events").open().map(drop);
        let refusal = if is_last { opened } else { opened.and_then(|()| read(&open(&directory)).map(drop)) };
        let refusal = refusal.expect_err("F-18");
        let Error::UnsupportedVersion { path, found: 4, supported: 3 } = &refusal else { panic!("F-18: {refusal}") };
        assert!(name(path).ends_with(".log"), "{}", path.display());
        assert!(directory.snapshot() == before, "F-18: something was changed");
    }
}

/// Changes the first frame of partition 0 and recomputes its checksum. Returns the resulting read error's message, and
/// restores the file.
fn read_error_after_change(directory: &Directory, changes: impl Fn(&mut [u8], usize)) -> String {
    let (path, whole) = directory.segments("events", 0).remove(0);
    change(&path, |file| {
        let generation = Header::read(file).generation;
        changes(file, FIRST_FRAME);
        let (low, flags) = (le32(file, FIRST_FRAME), le32(file, FIRST_FRAME + 12));
        let mut covered = [generation.to_le_bytes(), (FIRST_FRAME as u64).to_le_bytes()].concat();
        covered.extend([low.to_le_bytes(), flags.to_le_bytes()].concat());
        covered.extend(&file[FIRST_FRAME + 16..FIRST_FRAME + 16 + 21]);
        let crc = crc32(&covered);
        file[FIRST_FRAME + 8..FIRST_FRAME + 12].copy_from_slice(&crc.to_le_bytes());
    });
    let refusal = read(&open(directory)).expect_err("a frame was changed");
    assert!(refusal.is_corrupt(), "{refusal}");
    fs::write(path, whole).expect("restored");
    refusal.to_string()
}

/// Generates the golden directory. Run `HEADWATER_BLESS=1 cargo test --test compat -- --ignored` once per format
/// version.
#[test]
#[ignore = "generates the golden directory"]
fn bless() {
    if std::env::var_os("HEADWATER_BLESS").is_some() {
        golden::bless();
    }
}

/// Generates the golden files for version 2 of the offsets topic. Needs `HEADWATER_BLESS=1`.
#[test]
#[ignore = "generates golden files"]
fn bless_offsets() {
    if std::env::var_os("HEADWATER_BLESS").is_some() {
        golden::bless_offsets();
    }
}

/// Generates the golden files for a compacted partition. Needs `HEADWATER_BLESS=1`.
#[test]
#[ignore = "generates golden files"]
fn bless_compacted() {
    if std::env::var_os("HEADWATER_BLESS").is_some() {
        compacted::bless();
    }
}

/// Generates the golden directory with a shared write-ahead log. Needs `HEADWATER_BLESS=1`.
#[test]
#[ignore = "generates a golden directory"]
fn bless_wal() {
    if std::env::var_os("HEADWATER_BLESS").is_some() {
        wal::bless();
    }
}
