//! Corrupt segment files. These tests guard against returning corrupt bytes as records, losing intact records along
//! with corrupt ones, and failing to report which offsets are lost.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, Consumer, Corruption, Error, OnCorruption, Record, Start, Timestamp};

use crate::support::{
    DATA, SMALL, builder_on, close, directory, open_on, partition_of, reader, segments, simulated_fs, small_topic,
};

/// Number of records in each batch.
const BATCH: usize = 3;

fn value(offset: u64) -> String {
    format!("{offset:0>700}")
}

/// Writes several segments of topic `t` and closes the broker. Returns the file system, the segment paths and the
/// number of records.
fn written() -> (Simulated, Vec<PathBuf>, u64) {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    let count = 300;
    for first in (0..count).step_by(BATCH) {
        let values: Vec<_> = (first..first + BATCH as u64).map(value).collect();
        let batch = (first..).zip(&values).map(|(at, value)| Record::new(value).timestamp(Timestamp(at as i64)));
        producer.send_batch(&batch.collect::<Vec<_>>()).expect("sent");
    }
    let segments = segments(&fs, &topic);
    assert!(segments.len() >= 4, "{segments:?}");
    close(broker);
    (fs, segments, count)
}

fn base(segment: &Path) -> u64 {
    let stem = segment.file_stem().and_then(|stem| stem.to_str()).expect("a name");
    stem.parse().expect("a base offset")
}

/// Polls until the end of the log or an error, and checks each value. Returns the offsets read, the skipped ranges and
/// the error.
fn read(consumer: &mut Consumer) -> (Vec<u64>, Vec<Corruption>, Option<Error>) {
    let (mut offsets, mut skipped) = (Vec::new(), Vec::new());
    loop {
        match consumer.poll(Duration::ZERO) {
            Ok(None) => return (offsets, skipped, None),
            Err(error) => return (offsets, skipped, Some(error)),
            Ok(Some(batch)) => {
                for record in &batch {
                    assert_eq!(record.value(), value(record.offset()).as_bytes(), "corrupt data was returned");
                    offsets.push(record.offset());
                }
                skipped.extend_from_slice(batch.skipped());
                assert!(
                    !batch.is_empty() || !batch.skipped().is_empty(),
                    "a batch has neither records nor skipped ranges"
                );
            }
        }
    }
}

/// Returns the offsets in the corrupt ranges, and asserts that no range extends past `end`.
#[track_caller]
fn lost_of<'a>(damages: impl IntoIterator<Item = &'a Corruption>, end: u64, what: &str) -> BTreeSet<u64> {
    let all = damages.into_iter().flat_map(|damage| {
        assert!(damage.from < damage.to && damage.to <= end, "{what}: the log ends at {end}: {damage}");
        damage.from..damage.to
    });
    all.collect()
}

fn opened(fs: &Simulated, on_damage: OnCorruption) -> Broker {
    builder_on(fs).on_corruption(on_damage).open().expect("a broker")
}

#[test]
fn corruption_error_names_location_and_seek_skips_it() {
    let (fs, segments, count) = written();
    fs.corrupt(&segments[1], |bytes| bytes[20_000] ^= 0x10).expect("the file exists");
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut consumer = reader(&topic);
    let (before, _, error) = read(&mut consumer);
    let Some(Error::Damaged(damage)) = error else { panic!("{error:?}") };
    let Corruption { partition, path, position, from, to, reason } = (*damage).clone();
    assert_eq!((&partition, &path), (&partition_of("t", 0), &segments[1]));
    assert_eq!(
        (before, to - from),
        ((0..from).collect(), BATCH as u64),
        "one batch is lost, and all before it were read"
    );
    assert!((17_000..=20_000).contains(&position) && !reason.is_empty(), "{position} {reason}");
    let text = damage.to_string();
    assert!(text.contains(&format!("offsets {from} to {to}")) && text.contains("OnCorruption::Skip"), "{text}");
    // Every poll returns the error again, and the position stays before the corrupt batch.
    for _ in 0..3 {
        assert_eq!(consumer.position(&partition), Some(from));
        let again = consumer.poll(Duration::ZERO).expect_err("still corrupt");
        assert!(matches!(&again, Error::Damaged(same) if *same == damage) && again.is_corrupt(), "{again}");
    }
    consumer.seek(&partition, to).expect("a valid offset");
    let (after, _, error) = read(&mut consumer);
    assert_eq!(after, (to..count).collect::<Vec<_>>());
    assert!(error.is_none(), "{error:?}");
    // The partition still accepts records, and a consumer that starts after the corrupt batch gets no error.
    topic.producer().expect("a producer").produce(Record::new(&value(count))).expect("sent");
    let mut later = topic.consumer(Start::Offset(to + 4)).build().expect("a consumer");
    assert_eq!(read(&mut later).0, (to + 4..=count).collect::<Vec<_>>());
    assert_eq!(topic.metrics()[0].offsets_skipped, 0);
}

#[test]
fn skipped_corruption_is_counted_and_reported_with_next_batch() {
    let (fs, segments, count) = written();
    fs.corrupt(&segments[0], |bytes| bytes[4096 + 100] ^= 1).expect("the file exists");
    fs.corrupt(&segments[2], |bytes| bytes[30_000..36_000].fill(0)).expect("the file exists");
    let broker = opened(&fs, OnCorruption::Skip);
    let topic = small_topic(&broker, "t");
    let (offsets, skipped, error) = read(&mut reader(&topic));
    assert!(error.is_none(), "{error:?}");
    let missing = lost_of(&skipped, count, "two places");
    assert_eq!(skipped.len(), 2, "{skipped:?}");
    assert_eq!((skipped[0].from, skipped[0].to), (0, BATCH as u64));
    let all: BTreeSet<u64> = offsets.iter().chain(&missing).copied().collect();
    assert_eq!(
        (all, offsets.len() + missing.len()),
        ((0..count).collect(), count as usize),
        "each offset is either read or skipped"
    );
    assert!(offsets.is_sorted());
    assert_eq!(topic.metrics()[0].offsets_skipped, missing.len() as u64);
    read(&mut reader(&topic));
    assert_eq!(topic.metrics()[0].offsets_skipped, 2 * missing.len() as u64, "each reader counts");
    // For a consumer that starts inside a corrupt range, only the rest of the range is reported.
    let lost = skipped[1].from..skipped[1].to;
    let mut consumer = topic.consumer(Start::Offset(lost.start + 1)).build().expect("a consumer");
    let (offsets, skipped, _) = read(&mut consumer);
    assert_eq!((skipped[0].from, skipped[0].to), (lost.start + 1, lost.end));
    assert_eq!(offsets, (lost.end..count).collect::<Vec<_>>());
}

#[test]
fn corruption_at_log_end_is_reported_with_empty_batch() {
    let (fs, segments, count) = written();
    let last = segments.last().expect("a segment");
    let from = base(last);
    fs.corrupt(last, |bytes| bytes[4096..].iter_mut().step_by(64).for_each(|byte| *byte ^= 1))
        .expect("the file exists");
    let broker = opened(&fs, OnCorruption::Skip);
    let topic = small_topic(&broker, "t");
    let mut consumer = topic.consumer(Start::Offset(from)).build().expect("a consumer");
    let batch = consumer.poll(Duration::ZERO).expect("a poll").expect("a batch reports the corruption");
    assert_eq!((batch.len(), batch.skipped().len()), (0, 1));
    assert_eq!((batch.skipped()[0].from, batch.skipped()[0].to), (from, count));
    drop(batch);
    assert_eq!((consumer.position(&partition_of("t", 0)), consumer.lag()), (Some(count), 0));
    assert!(consumer.poll(Duration::ZERO).expect("a poll").is_none());
    topic.producer().expect("a producer").produce(Record::new(&value(count))).expect("sent");
    assert_eq!(read(&mut consumer).0, [count]);
}

#[test]
fn quarantine_skips_corruption_and_copies_the_file() {
    let (fs, segments, count) = written();
    fs.corrupt(&segments[1], |bytes| bytes[20_000] ^= 0x10).expect("the file exists");
    let broker = opened(&fs, OnCorruption::Quarantine);
    let topic = small_topic(&broker, "t");
    for _ in 0..2 {
        let (offsets, skipped, error) = read(&mut reader(&topic));
        assert!(error.is_none() && skipped.len() == 1, "{skipped:?} {error:?}");
        assert_eq!(offsets.len(), count as usize - BATCH);
    }
    let copies = quarantined(&fs);
    assert_eq!(copies.len(), 1, "{copies:?}");
    let (copy, original) =
        (fs.read_file(&copies[0]).expect("the file exists"), fs.read_file(&segments[1]).expect("the file exists"));
    assert!(copy == original, "the copy differs from the corrupt file");
    let name = copies[0].to_string_lossy().into_owned();
    assert!(name.contains("t-0") && name.contains(&format!("{:020}", base(&segments[1]))), "{name}");
    assert_eq!(quarantined(&fs.crash(0)).len(), 1, "the copy survives a power cut");

    // Quarantine also works on the real file system.
    let dir = directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    let topic = small_topic(&broker, "t");
    topic.producer().expect("a producer").produce(Record::new(&value(0))).expect("sent");
    let segment = dir.path().join("topics").join(format!("{}-0/{:020}.log", topic.id(), 0));
    drop(topic);
    close(broker);
    let mut bytes = std::fs::read(&segment).expect("the file exists");
    bytes[4096 + 90] ^= 1;
    std::fs::write(&segment, &bytes).expect("written");
    let builder = Broker::builder().data_dir(dir.path()).on_corruption(OnCorruption::Quarantine);
    let topic = small_topic(&builder.open().expect("a broker"), "t");
    assert_eq!(read(&mut reader(&topic)).1.len(), 1);
    let copies: Vec<_> = std::fs::read_dir(dir.path().join("quarantine")).expect("the directory exists").collect();
    assert_eq!(copies.len(), 1);
    let copy = std::fs::read(copies[0].as_ref().expect("an entry").path()).expect("a copy");
    assert!(copy == bytes, "the copy differs from the corrupt file");
}

fn quarantined(fs: &Simulated) -> Vec<PathBuf> {
    fs.files().into_iter().filter(|path| path.starts_with(Path::new(DATA).join("quarantine"))).collect()
}

#[test]
fn unreadable_segment_is_reported_with_its_exact_offsets() {
    type Break = fn(&Simulated, &Path);
    let breaks: [(&str, Break); 4] = [
        ("header", |fs, path| fs.corrupt(path, |bytes| bytes[30] ^= 1).expect("the file exists")),
        ("zeros", |fs, path| fs.corrupt(path, |bytes| bytes.fill(0)).expect("the file exists")),
        ("empty", |fs, path| fs.corrupt(path, Vec::clear).expect("the file exists")),
        ("missing", |fs, path| headwater::fs::Fs::remove(fs, path).expect("removed")),
    ];
    for (what, break_it) in breaks {
        for on_damage in [OnCorruption::Refuse, OnCorruption::Skip, OnCorruption::Quarantine] {
            let (fs, segments, count) = written();
            let lost = base(&segments[1])..base(&segments[2]);
            break_it(&fs, &segments[1]);
            let broker = opened(&fs, on_damage);
            let topic = small_topic(&broker, "t");
            let mut consumer = reader(&topic);
            let (mut offsets, skipped, error) = read(&mut consumer);
            match on_damage {
                OnCorruption::Refuse => {
                    let Some(Error::Damaged(damage)) = error else { panic!("{what}: {error:?}") };
                    assert_eq!(damage.from..damage.to, lost, "{what}");
                    assert_eq!(damage.path, segments[1], "{what}");
                    assert_eq!(consumer.position(&partition_of("t", 0)), Some(lost.start), "{what}");
                    consumer.seek(&partition_of("t", 0), damage.to).expect("a valid offset");
                    offsets.extend(read(&mut consumer).0);
                }
                _ => {
                    assert!(error.is_none(), "{what}: {error:?}");
                    let told: Vec<_> = skipped.iter().map(|damage| damage.from..damage.to).collect();
                    assert_eq!(told, std::slice::from_ref(&lost), "{what}");
                    assert_eq!(topic.metrics()[0].offsets_skipped, lost.end - lost.start, "{what}");
                    let mut middle = topic.consumer(Start::Offset(lost.start + 10)).build().expect("a consumer");
                    let (_, skipped, _) = read(&mut middle);
                    let expected = lost.start + 10..lost.end;
                    assert_eq!(skipped.iter().map(|d| d.from..d.to).collect::<Vec<_>>(), [expected], "{what}, middle");
                }
            }
            assert_eq!(offsets, (0..lost.start).chain(lost.end..count).collect::<Vec<_>>(), "{what} {on_damage:?}");
            if what != "missing" {
                let copies = usize::from(on_damage == OnCorruption::Quarantine);
                assert_eq!(quarantined(&fs).len(), copies, "{what} {on_damage:?}: copies");
            }
        }
    }
}

#[test]
fn timestamp_start_skips_corruption_under_skip_policy() {
    for break_header in [false, true] {
        let (fs, segments, count) = written();
        let at = if break_header { 30 } else { 20_000 };
        fs.corrupt(&segments[1], |bytes| bytes[at] ^= 1).expect("the file exists");
        let behind = base(&segments[2]) + 5;
        let start = Start::Timestamp(Timestamp(behind as i64));
        let broker = opened(&fs, OnCorruption::Skip);
        let topic = small_topic(&broker, "t");
        let mut consumer = topic.consumer(start).build().expect("the corruption is skipped");
        assert_eq!(read(&mut consumer).0, (behind..count).collect::<Vec<_>>(), "header: {break_header}");
    }
}

#[test]
fn corruption_found_during_recovery_follows_policy() {
    // The process is killed with two segments after the recovery point, so recovery scans both.
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(SMALL).flush_interval(None).create().expect("a topic");
    let mut producer = crate::support::unsynced_producer(&topic);
    for offset in 0..150 {
        producer.produce(Record::new(&value(offset))).expect("sent");
    }
    let found = segments(&fs, &topic);
    assert_eq!(found.len(), 2, "{found:?}");
    for on_damage in [OnCorruption::Refuse, OnCorruption::Skip, OnCorruption::Quarantine] {
        let fs = fs.kill();
        fs.corrupt(&found[0], |bytes| bytes[20_000] ^= 1).expect("the file exists");
        let broker = opened(&fs, on_damage);
        let topic = match broker.topic("t").open() {
            Err(refusal) => {
                let Error::Damaged(damage) = &refusal else { panic!("{refusal}") };
                assert_eq!((on_damage, &damage.path), (OnCorruption::Refuse, &found[0]));
                continue;
            }
            Ok(topic) => topic,
        };
        let (offsets, skipped, error) = read(&mut reader(&topic));
        if on_damage == OnCorruption::Refuse {
            // It is equally valid to open the topic and report the corruption on read.
            assert!(error.is_some_and(|error| error.is_corrupt()), "acked records were lost without an error");
            continue;
        }
        assert!(error.is_none(), "{error:?}");
        let reported = topic.recovery().next().expect("a partition").skipped.clone();
        let told = lost_of(skipped.iter().chain(&reported), 150, "at the open");
        let missing: BTreeSet<u64> = (0..150).filter(|offset| !offsets.contains(offset)).collect();
        assert!(missing.is_subset(&told), "{on_damage:?}: {missing:?} are lost, {told:?} were reported");
        assert!((1..=8192 / value(0).len()).contains(&missing.len()), "{on_damage:?}: one batch was corrupt");
        assert_eq!(quarantined(&fs).len(), usize::from(on_damage == OnCorruption::Quarantine), "{on_damage:?}: copies");
    }
}

#[test]
fn corruption_after_process_kill_is_not_a_torn_tail() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    for offset in 0..40 {
        producer.produce(Record::new(&value(offset))).expect("acked as synced");
    }
    let segment = segments(&fs, &topic).remove(0);
    let after = fs.kill();
    after.corrupt(&segment, |bytes| bytes[20_000] ^= 1).expect("the file exists");
    // Only the process died, so no write was lost. The records after the corruption were acked and must not be
    // truncated.
    let broker = open_on(&after);
    let Ok(topic) = broker.topic("t").open() else { return };
    let (offsets, _, error) = read(&mut reader(&topic));
    assert!(
        error.as_ref().is_some_and(Error::is_corrupt) && topic.offsets(0).expect("the partition exists").end == 40,
        "{} of 40 acked records are left, the log ends at {}, and no corruption is reported: {error:?}",
        offsets.len(),
        topic.offsets(0).expect("the partition exists").end
    );
}

#[test]
fn any_bit_flip_yields_correct_records_or_reported_loss() {
    let (fs, segments, count) = written();
    let partition = partition_of("t", 0);
    let mut cases = 0;
    for (segment, path) in segments.iter().enumerate() {
        let len = fs.read_file(path).expect("the file exists").len();
        // The steps are prime, so that every field of a frame and of the header is hit at least once.
        for at in (0..88).step_by(7).chain((4096..len).step_by(2_003)) {
            cases += 1;
            let what = format!("byte {at} of segment {segment}");
            let flip = |fs: &Simulated| fs.corrupt(path, |bytes| bytes[at] ^= 1 << (at % 8)).expect("the file exists");

            let skipping = fs.kill();
            flip(&skipping);
            let broker = opened(&skipping, OnCorruption::Skip);
            let topic = broker.topic("t").open().expect(&what);
            let (offsets, skipped, error) = read(&mut reader(&topic));
            assert!(error.is_none(), "{what}: {error:?}");
            let reported = topic.recovery().next().expect("a partition").skipped.clone();
            let lost = lost_of(skipped.iter().chain(&reported), count, &what);
            let all: BTreeSet<u64> = offsets.iter().copied().chain(lost).collect();
            assert_eq!(all, (0..count).collect::<BTreeSet<_>>(), "{what}: offsets are neither read nor reported");

            let refusing = fs.kill();
            flip(&refusing);
            let broker = opened(&refusing, OnCorruption::Refuse);
            let topic = match broker.topic("t").open() {
                Ok(topic) => topic,
                Err(refusal) => {
                    assert!(refusal.is_corrupt(), "{what}: {refusal}");
                    continue;
                }
            };
            let mut consumer = reader(&topic);
            let mut next = 0;
            loop {
                let (offsets, _, error) = read(&mut consumer);
                assert_eq!(offsets, (next..next + offsets.len() as u64).collect::<Vec<_>>(), "{what}");
                next += offsets.len() as u64;
                let Some(error) = error else { break };
                let Error::Damaged(damage) = error else { panic!("{what}: {error}") };
                assert_eq!(damage.from, next, "{what}");
                assert!(damage.to > next, "{what}: an endless loop");
                next = damage.to;
                consumer.seek(&partition, next).expect(&what);
            }
            assert_eq!(next, count, "{what}");
        }
    }
    assert!(cases > 100, "{cases} cases");
}
