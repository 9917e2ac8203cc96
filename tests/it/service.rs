//! The library inside a program: quiet partitions, short runs, and limits that are added later.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use headwater::time::Clock;
use headwater::{Broker, Error, Record, Retention, Start, Timestamp};

use crate::support::{SMALL, block_on, close, directory, drain, open_dir, partition_of, reader, unsynced_producer};
use crate::waiting::Waiter;

#[test]
fn quiet_partition_is_read_after_an_append_or_a_seek_and_reports_its_deletion() -> Result<()> {
    let broker = Broker::in_memory()?;
    let topic = broker.topic("t").partitions(20).create()?;
    let mut consumer = reader(&topic);
    let mut waiter = Waiter::new(async { consumer.poll_async().await.map(|batch| batch.len()) });
    topic.producer()?.produce(Record::new("v").partition(7))?;
    assert!(waiter.is_woken() && matches!(waiter.poll(), Some(Ok(1))));
    drop(waiter);
    assert_eq!(drain(&mut consumer).len(), 0);
    consumer.seek(&partition_of("t", 7), 0)?;
    assert_eq!(drain(&mut consumer).len(), 1);
    broker.delete_topic("t")?;
    assert!(matches!(consumer.poll(Duration::ZERO), Err(Error::TopicDeleted { .. })));
    Ok(())
}

#[test]
fn poll_never_misses_a_record_that_the_lag_has_shown() -> Result<()> {
    let topic = Broker::in_memory()?.topic("t").partitions(3).create()?;
    let mut consumer = reader(&topic);
    let mut producer = unsynced_producer(&topic);
    let (ask, asked) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        asked.iter().try_for_each(|at| producer.produce(Record::new("v").partition(at)).map(drop))
    });
    for number in 0..2000 {
        ask.send(number % 3)?;
        while consumer.lag() == 0 {
            std::thread::yield_now();
        }
        assert_eq!(drain(&mut consumer).len(), 1, "record {number}");
    }
    Ok(())
}

#[test]
fn disk_budget_frees_active_segments_that_exceed_their_share() -> Result<()> {
    let value = vec![7; 100_000];
    // The last directory already exceeds the budget, and has no sealed segment.
    for (segment_bytes, earlier_sends) in [(64 << 20, 4), (16 << 20, 0), (64 << 20, 120)] {
        let dir = directory();
        let send = |broker: Broker, count: u32| {
            let topic = broker.topic("t").partitions(4).segment_bytes(segment_bytes).retention(Retention::days(7));
            let mut producer = topic.open_or_create()?.producer()?;
            (0..count).try_for_each(|at| producer.produce(Record::new(&value).partition(at % 4)).map(drop))?;
            close(broker);
            anyhow::Ok(())
        };
        send(open_dir(dir.path()), earlier_sends)?;
        send(Broker::builder().data_dir(dir.path()).disk_budget(8 << 20).open()?, 200)?;
    }
    Ok(())
}

/// Opens a broker whose first periodic pass comes long after the test.
fn open_for_a_short_run(dir: &Path) -> Result<Broker> {
    Ok(Broker::builder().data_dir(dir).housekeeping_interval(Duration::from_secs(3600)).open()?)
}

fn marker(dir: &Path) -> Result<String> {
    let names = std::fs::read_dir(dir)?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| name.starts_with("housekeeping-")).collect())
}

/// Creates a directory whose only record has expired.
fn with_expired_record() -> Result<tempfile::TempDir> {
    let dir = directory();
    let broker = open_dir(dir.path());
    let topic = broker.topic("t").segment_bytes(SMALL).retention(Retention::days(1)).create()?;
    topic.producer()?.produce(Record::new("v").timestamp(Timestamp(1)))?;
    close(broker);
    Ok(dir)
}

#[test]
fn short_run_ends_with_housekeeping_only_if_that_is_overdue() -> Result<()> {
    for end in [close, drop, |broker: Broker| block_on(broker.close_async()).expect("closed")] {
        let dir = with_expired_record()?;
        let dir = dir.path();
        let start = || anyhow::Ok(open_for_a_short_run(dir)?.topic("t").open()?.offsets(0)?.start);
        end(open_for_a_short_run(dir)?);
        assert_eq!(start()?, 0);
        std::fs::rename(dir.join(marker(dir)?), dir.join("housekeeping-1000-0"))?; // F-80
        let broker = open_for_a_short_run(dir)?;
        assert_eq!(marker(dir)?, "housekeeping-1000-1");
        end(broker);
        assert!(marker(dir)?.ends_with("-0"));
        assert_eq!(start()?, 1);
    }
    Ok(())
}

#[test]
fn housekeeping_that_two_runs_have_missed_is_done_when_the_broker_opens() -> Result<()> {
    let dir = with_expired_record()?;
    std::fs::rename(dir.path().join(marker(dir.path())?), dir.path().join("housekeeping-1000-2"))?;
    let without_passes = Broker::builder()
        .data_dir(dir.path())
        .housekeeping_interval(Duration::from_secs(1 << 32))
        .offsets_retention(Duration::MAX)
        .open()?;
    assert_eq!(without_passes.topic("t").open()?.offsets(0)?, 0..1);
    close(without_passes);
    let broker = open_for_a_short_run(dir.path())?;
    assert_eq!(broker.topic("t").open()?.offsets(0)?, 1..1);
    Ok(())
}

#[test]
fn quiet_partition_of_a_queue_delivers_sent_and_redriven_jobs() -> Result<()> {
    let broker = Broker::in_memory()?;
    let topic = broker.topic("t").partitions(20).create()?;
    let queue = broker.queue("q").topic("t").dead_letter("dead").build()?;
    let other = broker.queue("q").topic("t").dead_letter("dead").visibility_timeout(Duration::from_secs(99)).build()?;
    let take = |queue: &headwater::Queue| queue.take(Duration::ZERO).expect("take failed");
    for partition in [7, 7, 25] {
        assert!(take(&queue).is_none());
        topic.alter(|config| config.partitions = config.partitions.max(partition + 1))?;
        topic.producer()?.produce(Record::new("v").partition(partition))?;
        take(&queue).expect("the job").reject()?;
        assert!(take(&queue).is_none() && take(&other).is_none());
        assert_eq!(other.redrive(1)?, 1);
        take(&queue).expect("the redriven job").ack()?;
    }
    Ok(())
}

#[test]
fn blocked_takers_get_one_job_each_from_quiet_partitions() -> Result<()> {
    const TAKERS: u32 = 4;
    let broker = Broker::in_memory()?;
    let mut producer = broker.topic("t").partitions(5).create()?.producer()?;
    let queue = broker.queue("q").topic("t").build()?;
    for round in 0..300 {
        let (taken, jobs) = std::sync::mpsc::channel();
        for (queue, taken) in std::iter::repeat_n((queue.clone(), taken), TAKERS as usize) {
            std::thread::spawn(move || taken.send(queue.take(Duration::MAX)).ok());
        }
        (0..TAKERS).try_for_each(|at| producer.produce(Record::new("v").partition((round + at / 3) % 5)).map(drop))?;
        let jobs = Vec::from_iter((0..TAKERS).map(|_| jobs.recv_timeout(Duration::from_secs(20))));
        for job in jobs {
            job??.expect("a job").ack()?;
        }
    }
    Ok(())
}

#[test]
fn disk_budget_recovers_beside_a_topic_that_is_kept() -> Result<()> {
    let value = vec![7; 10_000];
    for is_compacted in [false, true] {
        let dir = directory();
        let broker = Broker::builder().data_dir(dir.path()).disk_budget(12 << 20).open()?;
        let mut kept = unsynced_producer(&broker.topic("kept").create()?);
        (0..600).try_for_each(|_| kept.produce(Record::new(&value)).map(drop))?;
        let topic = match is_compacted {
            true => broker.topic("t").cleanup_policy(headwater::CleanupPolicy::Compact),
            false => broker.topic("t").partitions(4).segment_bytes(16 << 20).retention(Retention::days(7)),
        };
        let mut producer = unsynced_producer(&topic.create()?);
        for key in (0..1500_u32).map(|number| (number % 350).to_be_bytes()) {
            if producer.produce(Record::new(&value).key(&key)).is_err() {
                broker.housekeep()?;
                broker.housekeep()?;
                producer.produce(Record::new(&value).key(&key))?;
            }
        }
    }
    Ok(())
}

#[test]
fn group_that_joins_between_passes_keeps_its_offsets() -> Result<()> {
    let clock = Clock::manual(Timestamp(0));
    let day = Duration::from_secs(86_400);
    let broker = Broker::builder().in_memory().clock(clock.clone()).offsets_retention(7 * day).open()?;
    broker.topic("t").create()?.producer()?.produce(Record::new("v"))?;
    let join = || broker.consumer("daily", Start::Earliest).topics(["t"]).build();
    join()?.poll(Duration::ZERO)?.expect("a record").commit()?;
    for _ in 0..10 {
        clock.advance(day);
        assert_eq!(drain(&mut join()?).len(), 0);
        broker.housekeep()?;
    }
    Ok(())
}

#[test]
fn latest_group_skips_nothing_after_topics_were_created_and_deleted() -> Result<()> {
    let broker = Broker::in_memory()?;
    let send = |topic| anyhow::Ok(broker.topic(topic).open_or_create()?.producer()?.produce(Record::new("v"))?);
    let join = || broker.consumer("g", Start::Latest).topics_matching("t*").build();
    send("t0")?;
    assert_eq!(drain(&mut join()?).len(), 0);
    send("t1")?;
    join()?.poll(Duration::ZERO)?.expect("the new topic's record").commit()?;
    broker.delete_topic("t1")?;
    broker.housekeep()?;
    send("t0")?;
    assert_eq!(drain(&mut join()?).len(), 1);
    Ok(())
}
