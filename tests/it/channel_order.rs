//! The order of a durable channel through drops, errors and restarts, and what its acks survive without an fsync.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::channel::{Receiver, RecvError, Sender};
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::fs::simulated::{OpKind, Unsynced};
use headwater::time::Clock;
use headwater::{
    Acks, Alert, AtomicBatch, Backoff, Broker, JobFilter, JobOptions, JobState, Record, Start, StopHandle, Timestamp,
};

use crate::memory_support::spawn_asleep;
use crate::support::{
    Gate, TEST_TIMEOUT, builder_on, close, directory, drain_channel, join_thread, numbered, open_dir, open_on,
    segments, simulated_fs, unsynced_producer,
};

const HOUR: Duration = Duration::from_secs(3600);

fn open(broker: &Broker, acks: Acks) -> Result<(Sender<String>, Receiver<String>)> {
    Ok(broker.channel("c", Utf8).acks(acks).queue(|it| it.backoff(Backoff::fixed(HOUR))).open()?)
}

fn with_clock(fs: &Simulated) -> Result<(Broker, Clock)> {
    let clock = Clock::manual(Timestamp(1_000_000));
    Ok((builder_on(fs).clock(clock.clone()).open()?, clock))
}

/// Acks `count` values one by one, which makes the receiver read ahead.
fn ack_each(receiver: &Receiver<String>, count: usize) -> Result<Vec<String>> {
    (0..count).map(|_| Ok(receiver.try_recv()?.context("a value is hidden")?.ack()?)).collect()
}

#[test]
fn receiver_waits_for_its_dropped_value_while_a_clone_goes_on() -> Result<()> {
    let (broker, clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = open(&broker, Acks::Synced)?;
    sender.send_batch(&mut numbered(0..5))?;
    drop(receiver.recv()?);
    assert!(receiver.try_recv()?.is_none());
    assert_eq!(ack_each(&receiver.clone(), 2)?, numbered(1..3));
    clock.advance(HOUR);
    assert_eq!(drain_channel(&receiver)?, ["v0", "v3", "v4"]);
    Ok(())
}

#[test]
fn dropped_value_comes_before_those_that_were_read_ahead() -> Result<()> {
    let channel = Broker::in_memory()?.channel("c", Utf8).acks(Acks::Appended);
    let (sender, receiver) = channel.queue(|it| it.backoff(Backoff::fixed(Duration::ZERO))).open()?;
    sender.send_batch(&mut numbered(0..1000))?;
    for start in (0..1000).step_by(50) {
        drop(receiver.recv()?);
        assert_eq!(ack_each(&receiver, 50)?, numbered(start..start + 50));
    }
    Ok(())
}

#[test]
fn next_receiver_starts_with_the_oldest_unacked_value_at_once() -> Result<()> {
    for acks in [Acks::Synced, Acks::Appended] {
        let fs = simulated_fs();
        let broker = open_on(&fs);
        let (sender, receiver) = open(&broker, acks)?;
        sender.send_batch(&mut numbered(0..30))?;
        ack_each(&receiver, 20)?;
        let [dropped, acked, held] = [receiver.recv()?, receiver.recv()?, receiver.recv()?];
        acked.ack()?;
        drop(dropped);
        let expected = [numbered(20..21), numbered(22..30)].concat();
        assert_eq!(drain_channel(&open(&open_on(&fs.kill()), acks)?.1)?, expected, "after a kill");
        drop((held, receiver));
        assert_eq!(open(&broker, acks)?.1.recv_batch(99)?[..], expected, "in the same process");
        close(broker);
        assert_eq!(drain_channel(&open(&open_on(&fs), acks)?.1)?, expected, "after a close");
    }
    Ok(())
}

#[test]
fn next_receiver_does_not_wait_for_one_that_has_ended_to_be_dropped() -> Result<()> {
    for is_stop in [true, false] {
        let (broker, stop) = (Broker::in_memory()?, StopHandle::new());
        let (sender, old) =
            broker.channel("c", Utf8).until(&stop).queue(|it| it.backoff(Backoff::fixed(HOUR))).open()?;
        sender.send_batch(&mut numbered(0..5))?;
        drop(old.recv()?);
        if is_stop {
            stop.stop()
        } else {
            old.close()
        }
        assert!(matches!(old.recv(), Err(RecvError::Closed)));
        assert_eq!(drain_channel(&open(&broker, Acks::Synced)?.1)?, numbered(0..5));
    }
    Ok(())
}

#[test]
fn value_that_kills_its_process_is_never_overtaken_and_dies_alone() -> Result<()> {
    let mut fs = simulated_fs();
    open(&open_on(&fs), Acks::Synced)?.0.send_batch(&mut numbered(0..20))?;
    let mut acked = Vec::new();
    for _ in 0..30 {
        let receiver = open_on(&fs).channel("c", Utf8).queue(|it| it.dead_letter("dead")).open_receiver()?;
        while let Some(batch) = receiver.recv_batch_timeout(8, Duration::ZERO)? {
            if batch.contains(&"v5".into()) {
                fs = fs.kill();
                break;
            }
            acked.extend(batch.ack()?);
        }
    }
    assert_eq!(acked, [numbered(0..5), numbered(6..20)].concat());
    Ok(())
}

#[test]
fn value_that_keeps_failing_raises_an_alert_and_then_moves_to_the_dead_letter_topic() -> Result<()> {
    let broker = Broker::in_memory()?;
    let mut alerts = broker.alerts()?;
    let retries = |it: headwater::QueueBuilder| it.backoff(Backoff::fixed(Duration::ZERO)).max_deliveries(5);
    let (sender, receiver) = broker.channel("c", Utf8).queue(|it| retries(it.dead_letter("dead"))).open()?;
    sender.send_batch(&mut numbered(0..2))?;
    let received = receiver.iter().take(6).map(|value| Ok(value?.into_parts().0));
    assert_eq!(received.collect::<Result<Vec<_>>>()?, ["v0", "v0", "v0", "v0", "v0", "v1"]);
    let is_stuck = |alert: &Alert| alert.to_string().contains("offset 0 of c-0 has been dropped 4 times");
    assert_eq!(alerts.try_iter().flatten().filter(is_stuck).count(), 1);
    let mut letters = broker.topic("dead").open()?.consumer(Start::Earliest).build()?;
    assert_eq!(letters.poll(TEST_TIMEOUT)?.context("no letter")?.iter().next().map(|it| it.value()), Some(&b"v0"[..]));
    Ok(())
}

#[test]
fn undecodable_value_is_reported_once_and_can_be_redriven() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (_, receiver) = open(&broker, Acks::Synced)?;
    broker.topic("c").open()?.producer()?.send_batch(&[Record::new(b"\xff"), Record::new("good")])?;
    assert!(matches!(receiver.recv(), Err(RecvError::Failed(error)) if error.kind() == "codec"));

    let broker = open_on(&fs.kill());
    assert_eq!(drain_channel(&open(&broker, Acks::Synced)?.1)?, ["good"]);
    let queue = broker.queue("c").topic("c").build()?;
    assert_eq!((queue.peek(JobFilter::new(JobState::Dead))?.len(), queue.redrive(9)?), (1, 1));
    let bytes = broker.channel("c", headwater::codec::Bytes).open_receiver()?;
    assert_eq!(bytes.try_recv()?.context("the value is lost")?.ack()?, b"\xff");
    Ok(())
}

#[test]
fn job_options_of_another_producer_change_nothing() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (_, receiver) = open(&broker, Acks::Synced)?;
    let mut producer = broker.topic("c").open()?.producer()?;
    let [late, urgent, named] =
        [JobOptions::new().delay(HOUR), JobOptions::new().priority(9), JobOptions::new().id("a")];
    for (value, options) in numbered(0..4).iter().zip([&late, &urgent, &named, &named]) {
        producer.produce(Record::new(value).job(options))?;
    }
    assert_eq!(drain_channel(&receiver)?, numbered(0..4));
    Ok(())
}

#[test]
fn worker_obeys_the_options_of_jobs_that_a_channel_has_read() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (_, receiver) = open(&broker, Acks::Synced)?;
    let late = JobOptions::new().delay(HOUR);
    broker.topic("c").open()?.producer()?.send_batch(&[Record::new("plain"), Record::new("late").job(&late)])?;
    receiver.recv()?.ack()?;
    assert!(broker.queue("c").topic("c").build()?.take(Duration::ZERO)?.is_none());
    Ok(())
}

#[test]
fn ack_without_an_fsync_wakes_a_receiver_at_the_limit() -> Result<()> {
    let channel = with_clock(&simulated_fs())?.0.channel("c", Utf8).acks(Acks::Appended);
    let (sender, receiver) = channel.queue(|it| it.max_in_flight(10_000)).open()?;
    sender.send_batch(&mut numbered(0..10_001))?;
    let held = receiver.recv_batch(usize::MAX)?;
    let waiting = spawn_asleep(move || receiver.recv().map(|value| value.into_parts().0));
    held.ack()?;
    assert_eq!(join_thread("the receiver", waiting)?, "v10000");
    Ok(())
}

#[test]
fn backup_has_the_acks_that_have_returned() -> Result<()> {
    let (dir, copy) = (directory(), directory());
    let broker = open_dir(dir.path());
    let (sender, receiver) = open(&broker, Acks::Appended)?;
    sender.send_batch(&mut numbered(0..200))?;
    ack_each(&receiver, 190)?;
    broker.backup(copy.path().join("backup"))?;
    assert_eq!(drain_channel(&open(&open_dir(&copy.path().join("backup")), Acks::Synced)?.1)?, numbered(190..200));
    Ok(())
}

#[test]
fn senders_wait_while_acked_values_cannot_leave_the_disk() -> Result<()> {
    let fs = simulated_fs().with_threads();
    let channel = open_on(&fs).channel("c", headwater::codec::Bytes).acks(Acks::Appended);
    let (sender, receiver) = channel.max_bytes(2 << 20).open()?;
    let pass = || sender.try_send(vec![0; 200_000]).map(|()| receiver.recv().expect("a value").ack());
    pass()??;
    let gate = Gate::hold(&fs, OpKind::SyncData, |_| {
        std::thread::current().name().is_some_and(|it| it.starts_with("headwater"))
    });
    assert!((0..100).take_while(|_| pass().is_ok()).count() < 70);
    gate.open();
    Ok(sender.send_timeout(Vec::new(), TEST_TIMEOUT)?)
}

#[test]
fn ack_of_a_lost_value_does_not_hide_the_output_of_an_atomic_batch() -> Result<()> {
    let fs = simulated_fs();
    let broker = with_clock(&fs)?.0;
    let topics = [broker.topic("c").atomic_batches().create()?, broker.topic("other").atomic_batches().create()?];
    let (sender, receiver) = open(&broker, Acks::Appended)?;
    sender.send_batch(&mut numbered(0..3))?;
    ack_each(&receiver, 3)?;
    let (log, cuts) = (segments(&fs, &topics[0]), Arc::new(Mutex::new(Vec::new())));
    let found = Arc::clone(&cuts);
    fs.on_operation(move |fs, _| found.lock().expect("not poisoned").push(crash_without(fs, &log)));
    let mut batch = AtomicBatch::new();
    topics.iter().try_for_each(|topic| batch.produce(&mut topic.producer()?, Record::new("output")).map(drop))?;
    batch.send()?;
    for fs in std::mem::take(&mut *cuts.lock().expect("not poisoned")) {
        let broker = open_on(&fs);
        let is_committed = broker.topic("other").open()?.offsets(0)?.end > 0;
        assert_eq!(drain_channel(&open(&broker, Acks::Synced)?.1)?.contains(&"output".into()), is_committed);
    }
    Ok(())
}

#[test]
fn peek_lists_held_values_as_running() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (sender, receiver) = open(&broker, Acks::Appended)?;
    sender.send_batch(&mut numbered(0..10))?;
    let (_, mut acked) = receiver.recv_batch(5)?.into_parts();
    let _held = acked.split_off(2);
    acked.ack()?;
    let queue = broker.queue("c").topic("c").build()?;
    let offsets = |state| anyhow::Ok(Vec::from_iter(queue.peek(JobFilter::new(state))?.iter().map(|it| it.offset)));
    assert_eq!([offsets(JobState::Running)?, offsets(JobState::Ready)?], [vec![2, 3, 4], vec![5, 6, 7, 8, 9]]);
    assert_eq!(queue.peek(JobFilter::new(JobState::Running))?[0].deliveries, Some(1));
    Ok(())
}

#[test]
fn receiver_that_has_become_slow_keeps_no_value_from_another() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (sender, slow) = open(&broker, Acks::Appended)?;
    sender.send_batch(&mut numbered(0..200))?;
    ack_each(&slow, 100)?;
    let _held = slow.recv()?;
    let other = open(&broker, Acks::Appended)?.1;
    let next = |_| Ok(other.recv_timeout(TEST_TIMEOUT)?.context("a value is hidden")?.ack()?);
    assert_eq!((101..200).map(next).collect::<Result<BTreeSet<_>>>()?, BTreeSet::from_iter(numbered(101..200)));
    Ok(())
}

#[test]
fn appended_channel_needs_no_fsync_for_a_send_a_receive_or_an_ack() -> Result<()> {
    let fs = simulated_fs();
    let (sender, receiver) = open(&with_clock(&fs)?.0, Acks::Appended)?;
    let pass = |value| anyhow::Ok((sender.send(value)?, receiver.recv()?.ack()?));
    // The first value creates the files.
    pass(String::new())?;
    let before = fs.operations_of(OpKind::SyncData);
    numbered(0..1000).into_iter().try_for_each(|value| pass(value).map(drop))?;
    assert_eq!(fs.operations_of(OpKind::SyncData), before);
    Ok(())
}

/// Simulates a power cut in which everything has reached the disk but the unsynced parts of the files `log`.
fn crash_without(fs: &Simulated, log: &[PathBuf]) -> Simulated {
    let unsynced = fs.unsynced();
    fs.crash_keeping(|at| !matches!(&unsynced[at], Unsynced::Sector { path, .. } if log.contains(path)))
}

/// Works on an appended channel, with everything that stores its acks or its progress. Returns what has to stay open.
fn work_without_fsyncs(broker: &Broker, clock: &Clock, variant: u64) -> Result<impl Sized + use<>> {
    let (sender, receiver) = open(broker, Acks::Appended)?;
    let queue = broker.queue("other").topic("other").ack_durability(Acks::Appended).build()?;
    sender.send("durable".into())?;
    let first = receiver.recv()?;
    // While the first value is unfinished, the group's offset does not move.
    let held = match variant / 4 {
        0 => first.ack().map(|_| None)?,
        1 => Some(first),
        _ => {
            drop(first);
            None
        }
    };
    broker.topic("c").open()?.producer()?.produce(Record::new("durable"))?;
    sender.send_batch(&mut numbered(0..200))?;
    let clone = receiver.clone();
    ack_each(&clone, 150)?;
    match variant % 4 {
        0 => {
            // Maintenance stores the acks.
            clock.advance(Duration::from_secs(2));
            ack_each(&clone, 10)?;
        }
        1 => {
            // The state topic is rewritten.
            unsynced_producer(&broker.topic("other").open()?).send_batch(&vec![Record::new(""); 3000])?;
            (0..3000).try_for_each(|_| anyhow::Ok(queue.take(Duration::ZERO)?.context("no job")?.ack()?))?;
        }
        2 => {
            // A value dies.
            ack_each(&clone, 51)?;
            unsynced_producer(&broker.topic("c").open()?).produce(Record::new(b"\xff"))?;
            assert!(clone.try_recv().is_err());
        }
        _ => {
            // An idle queue commits its group's offset.
            ack_each(&clone, 51)?;
            assert!(clone.try_recv()?.is_none());
        }
    }
    Ok((held, receiver, clone, queue))
}

#[test]
fn no_ack_outlives_its_value_in_a_power_cut() -> Result<()> {
    for variant in 0..12 {
        let fs = simulated_fs();
        let (broker, clock) = with_clock(&fs)?;
        broker.topic("other").create()?;
        let _running = work_without_fsyncs(&broker, &clock, variant)?;
        let worst = crash_without(&fs, &segments(&fs, &broker.topic("c").open()?));
        for fs in [worst, fs.crash(2 + variant)] {
            // The first process after the cut does not open the queue.
            let (sent, topic) = (numbered(1000..1300), open_on(&fs).topic("c").open()?);
            assert!(
                broker.group("c").offsets()?[0].offset <= topic.offsets(0)?.end,
                "retention could delete new values"
            );
            topic.producer()?.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
            let receiver = open_on(&fs.kill()).channel("c", headwater::codec::Bytes).open_receiver()?;
            let received = Vec::from_iter(drain_channel(&receiver)?.into_iter().flat_map(String::from_utf8));
            assert!(received.ends_with(&sent), "variant {variant}: {} values have come", received.len());
        }
    }
    Ok(())
}

#[test]
fn channel_queue_and_group_work_off_their_backlogs_after_a_restart_below_the_least_free_space() -> Result<()> {
    let fs = simulated_fs();
    let work = |broker: &Broker| {
        open(broker, Acks::Synced)?.1.recv()?.ack()?;
        broker.queue("workers").topic("c").build()?.take(TEST_TIMEOUT)?.context("no job")?.ack()?;
        let mut consumer = broker.consumer("readers", Start::Earliest).topics(["c"]).max_poll_records(1).build()?;
        anyhow::Ok(consumer.poll(TEST_TIMEOUT)?.context("no record")?.commit()?)
    };
    let broker = open_on(&fs);
    open(&broker, Acks::Synced)?.0.send_batch(&mut numbered(0..200))?;
    work(&broker)?;
    close(broker);
    fs.set_capacity(1 << 30);
    let broker = builder_on(&fs).min_free_bytes(1 << 30).open()?;
    assert!(open(&broker, Acks::Synced)?.0.send("x".repeat(100_000)).is_err());
    (0..100).try_for_each(|_| work(&broker))
}
