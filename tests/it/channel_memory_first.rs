//! A durable channel that stays in memory while its receivers keep up.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::channel::{self, ChannelBuilder, Received, Receiver, RecvError};
use headwater::codec::{Bytes, Utf8};
use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Acks, Backoff, Broker, Error, OnFull, Retention, Timestamp};

use crate::memory_support::{poll_once, spawn_asleep};
use crate::support::{
    FOREVER, Gate, SMALL, TEST_TIMEOUT, block_on, builder_on, directory, drain_channel, join_thread, numbered,
    open_dir, open_on, simulated_fs,
};

pub(crate) const AGE: Duration = Duration::from_secs(10);
pub(crate) const BACKOFF: Duration = Duration::from_secs(1);
/// Room for ten of the values `v0` to `v99`.
pub(crate) const TEN_VALUES: usize = 190;
pub(crate) const MIB: u64 = 1 << 20;

pub(crate) fn lines(broker: &Broker, max_bytes: usize) -> ChannelBuilder<String> {
    // A simulated disk is slow with large segments.
    broker
        .topic("c")
        .retention(Retention::UNTIL_CONSUMED)
        .segment_bytes(SMALL)
        .open_or_create()
        .expect("the topic opens");
    broker.channel("c", Utf8).memory_first(max_bytes, AGE).queue(|queue| queue.backoff(Backoff::fixed(BACKOFF)))
}

pub(crate) fn with_clock(fs: &Simulated) -> Result<(Broker, Clock)> {
    let clock = Clock::manual(Timestamp(1_000_000));
    Ok((builder_on(fs).clock(clock.clone()).open()?, clock))
}

pub(crate) fn next(receiver: &Receiver<String>) -> Result<Received<String>> {
    receiver.try_recv()?.context("a value is hidden")
}

/// Returns the values that a broker finds after a kill.
pub(crate) fn after_kill(fs: &Simulated) -> Result<Vec<String>> {
    drain_channel(&open_on(&fs.kill()).channel("c", Utf8).open_receiver()?)
}

pub(crate) fn large(number: usize) -> String {
    format!("{number:<10000}")
}

pub(crate) fn numbers(values: &[String]) -> Result<Vec<usize>> {
    values.iter().map(|value| Ok(value.trim().parse()?)).collect()
}

#[test]
fn values_that_are_acked_in_time_are_never_written() -> Result<()> {
    let fs = simulated_fs();
    let (broker, clock) = with_clock(&fs)?;
    let (sender, receiver) = lines(&broker, TEN_VALUES).open()?;
    for round in 0..20 {
        sender.send_batch(&mut numbered(round * 5..round * 5 + 4))?;
        sender.send(format!("v{}", round * 5 + 4))?;
        clock.advance(AGE / 2);
        assert_eq!(drain_channel(&receiver)?, numbered(round * 5..round * 5 + 5));
    }
    drop((sender, receiver));
    assert_eq!(broker.topic("c").open()?.offsets(0)?, 0..0);
    Ok(())
}

#[test]
fn each_limit_writes_all_unacked_values_with_the_held_ones() -> Result<()> {
    for is_by_age in [true, false] {
        let fs = simulated_fs();
        let (broker, clock) = with_clock(&fs)?;
        let (sender, receiver) = lines(&broker, TEN_VALUES).open()?;
        sender.send_batch(&mut numbered(0..10))?;
        let held = next(&receiver)?;
        next(&receiver)?.ack()?;
        clock.advance(AGE - Duration::from_millis(1));
        assert_eq!((after_kill(&fs)?.len(), sender.backlog()?.in_memory.values), (0, 9));
        if is_by_age {
            clock.advance(Duration::from_millis(1));
        } else {
            sender.send("x".repeat(50))?;
        }
        assert_eq!(after_kill(&fs)?, [numbered(0..1), numbered(2..10)].concat());
        assert_eq!(receiver.backlog()?.on_disk.values, 9);

        // No other receiver gets the held value, and its ack counts.
        assert_eq!(drain_channel(&broker.channel("c", Utf8).open_receiver()?)?, numbered(2..10));
        assert_eq!(held.ack()?, "v0");
        assert_eq!(after_kill(&fs)?.len(), 0);
    }
    Ok(())
}

#[test]
fn send_writes_its_value_while_there_is_no_receiver() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let sender = lines(&broker, 1 << 20).open_sender()?;
    sender.send("v0".into())?;
    let receiver = lines(&broker, 1 << 20).open_receiver()?;
    sender.send("v1".into())?;
    assert_eq!((after_kill(&fs)?, sender.lag()?), (numbered(0..1), 2));
    assert_eq!(drain_channel(&receiver)?, numbered(0..2));
    drop(receiver);
    sender.send("v2".into())?;
    assert_eq!(after_kill(&fs)?, numbered(2..3));
    Ok(())
}

#[test]
fn dropped_value_comes_again_before_later_ones_in_memory() -> Result<()> {
    let (broker, clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    sender.send("v0".into())?;
    drop(next(&receiver)?);
    sender.send_batch(&mut numbered(1..4))?;
    assert!(receiver.try_recv()?.is_none());
    assert_eq!(next(&receiver.clone())?.ack()?, "v1");
    assert!(receiver.try_recv()?.is_none());
    clock.advance(BACKOFF);
    assert_eq!(drain_channel(&receiver)?, ["v0", "v2", "v3"]);
    Ok(())
}

#[test]
fn undecodable_value_in_memory_is_reported_once_and_kept() -> Result<()> {
    let broker = open_on(&simulated_fs());
    let receiver = lines(&broker, 1 << 20).open_receiver()?;
    let sender = broker.channel("c", Bytes).memory_first(1 << 20, AGE).open_sender()?;
    sender.send_batch(&mut vec![b"v0".to_vec(), vec![0xff], b"v1".to_vec()])?;
    assert_eq!(receiver.recv_batch(10)?.ack()?, ["v0"]);
    assert!(matches!(receiver.recv_batch(10), Err(RecvError::Failed(error)) if error.kind() == "codec"));
    assert_eq!(drain_channel(&receiver)?, ["v1"]);
    Ok(())
}

#[test]
fn options_that_cannot_hold_are_refused() -> Result<()> {
    let broker = open_on(&simulated_fs());
    let _open = lines(&broker, 100).open()?;
    let refused = [
        lines(&broker, 200),
        lines(&broker, 100).queue(|queue| queue.max_in_flight(5)),
        broker.channel("c", Utf8).on_full(OnFull::DropOldest),
        lines(&broker, 100).max_bytes(2 * MIB).on_full(OnFull::DropOldest),
    ];
    let settings = refused.map(|channel| match channel.open() {
        Err(Error::InvalidConfig { setting, .. }) => setting,
        _ => "accepted",
    });
    assert_eq!(settings, ["memory_first", "max_in_flight", "on_full", "on_full"]);
    broker.topic("keyed").cleanup_policy(headwater::CleanupPolicy::Compact).create()?;
    let theirs = broker.as_principal(headwater::Principal::anonymous())?;
    for channel in [broker.channel("keyed", Utf8), theirs.channel("c", Utf8)] {
        assert!(matches!(channel.memory_first(100, AGE).open(), Err(Error::Unsupported { .. })));
    }
    Ok(())
}

/// The switch between memory and disk comes at every few values, and large ones pass the memory by.
#[test]
fn threads_and_tasks_keep_the_order_through_many_switches() -> Result<()> {
    const COUNT: usize = 20_000;
    let value = |number: usize| format!("{number:<width$}", width = if number.is_multiple_of(997) { 5000 } else { 10 });
    for is_async in [false, true] {
        let dir = directory();
        let (sender, receiver) = open_dir(dir.path()).channel("c", Utf8).memory_first(4000, FOREVER).open()?;
        let sending = thread::spawn(move || {
            let send = |value| if is_async { block_on(sender.send_async(value)) } else { sender.send(value) };
            (0..COUNT).try_for_each(|number| send(value(number))).map(|()| sender)
        });
        let mut expected = 0;
        while expected < COUNT {
            let max = 1 + expected % 7;
            let batch = match is_async {
                true => block_on(block_on(receiver.recv_batch_async(max))?.ack_async())?,
                false => receiver.recv_batch_timeout(max, TEST_TIMEOUT)?.context("a hang")?.ack()?,
            };
            assert_eq!(numbers(&batch)?, Vec::from_iter(expected..expected + batch.len()));
            expected += batch.len();
        }
        assert!(join_thread("the sender", sending)?.is_empty()?);
    }
    Ok(())
}

#[test]
fn waiting_receiver_gets_a_value_in_memory_at_once() -> Result<()> {
    let dir = directory();
    let (sender, receiver) = open_dir(dir.path()).channel("c", Utf8).memory_first(1 << 20, FOREVER).open()?;
    let (replies, replied) = channel::bounded(1);
    let receiving =
        thread::spawn(move || (0..200).try_for_each(|_| anyhow::Ok(replies.send(receiver.recv()?.ack()?)?)));
    for value in numbered(0..200) {
        sender.send(value.clone())?;
        assert_eq!(*replied.recv_timeout(TEST_TIMEOUT)?.context("a hang")?, value);
    }
    join_thread("the receiver", receiving)
}

#[test]
fn write_that_fails_halfway_keeps_the_order() -> Result<()> {
    let fs = simulated_fs();
    let (broker, _clock) = with_clock(&fs)?;
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    sender.send("first".into())?;
    sender.flush()?;
    next(&receiver)?.ack()?;
    sender.send_batch(&mut numbered(0..10_000))?;
    next(&receiver)?.ack()?;
    // The first segment has room for some of the values.
    fs.fail(Fault::forever(FaultKind::Enospc).only(OpKind::Create));
    assert!(sender.flush().is_err());
    fs.heal();
    let backlog = sender.backlog()?;
    assert!(backlog.on_disk.values > 0 && backlog.in_memory.values > 0, "{backlog:?}");
    assert_eq!(drain_channel(&receiver)?, numbered(1..10_000));
    Ok(())
}

#[test]
fn strictest_acks_of_all_halves_apply_to_a_write() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let _receiver = lines(&broker, 1 << 20).open_receiver()?;
    let sender = lines(&broker, 1 << 20).acks(Acks::Synced).open_sender()?;
    sender.send("v0".into())?;
    sender.flush()?;
    assert_eq!(after_kill(&fs.crash(0))?, ["v0"]);
    Ok(())
}

#[test]
fn paused_or_deleted_channel_delivers_nothing_from_memory() -> Result<()> {
    let broker = open_on(&simulated_fs());
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    sender.send_batch(&mut numbered(0..5))?;
    next(&receiver)?.ack()?;
    let queue = broker.queue("c").topic("c").build()?;
    queue.set_paused(true)?;
    assert!(receiver.try_recv()?.is_none());
    queue.set_paused(false)?;
    assert_eq!(next(&receiver)?.ack()?, "v1");
    broker.delete_topic("c")?;
    assert!(receiver.try_recv().is_err());
    Ok(())
}

#[test]
fn flush_reports_that_the_fsync_of_an_earlier_write_has_failed() -> Result<()> {
    let fs = simulated_fs();
    let (broker, clock) = with_clock(&fs)?;
    let (sender, _receiver) = lines(&broker, 1 << 20).acks(Acks::Synced).open()?;
    sender.send("v0".into())?;
    sender.flush()?;
    sender.send("v1".into())?;
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    clock.advance(AGE);
    assert_eq!(sender.backlog()?.in_memory.values, 0);
    assert!(sender.flush().is_err());
    Ok(())
}

#[test]
fn written_value_keeps_its_age() -> Result<()> {
    let (broker, clock) = with_clock(&simulated_fs())?;
    let (sender, _receiver) = lines(&broker, 1 << 20).open()?;
    sender.send("v0".into())?;
    clock.advance(AGE / 2);
    assert_eq!(sender.backlog()?.oldest_age, Some(AGE / 2));
    sender.flush()?;
    assert_eq!(sender.backlog()?.oldest_age, Some(AGE / 2));
    Ok(())
}

#[test]
fn write_to_a_stalled_disk_delays_only_the_calls_that_depend_on_it() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let (sender, receiver) = lines(&open_on(&fs), 1 << 20).open()?;
    (0..20).try_for_each(|number| sender.send(large(number)))?;
    let mut held = (0..20).map(|_| next(&receiver)).collect::<Result<Vec<_>>>()?;
    let gate = Gate::hold(&fs, OpKind::Create, |_| true);
    let flusher = sender.clone();
    let flushing = thread::spawn(move || flusher.flush());
    gate.wait_until_blocked();

    let calls = thread::spawn(move || {
        poll_once(sender.clone().send_async(large(20))).context("the send waits")??;
        assert!(poll_once(receiver.recv_async()).is_none(), "a value overtakes the write");
        held.pop().context("a value")?.ack()?;
        assert!(receiver.backlog()?.in_memory.values > 1);
        anyhow::Ok((sender, receiver, held))
    });
    let (_sender, receiver, held) = join_thread("the other calls", calls)?;
    drop(gate);
    held.into_iter().try_for_each(|value| block_on(value.ack_async()).map(drop))?;
    join_thread("the flush", flushing)?;
    assert_eq!(numbers(&drain_channel(&receiver)?)?, [20]);
    assert_eq!(receiver.lag()?, 0);
    Ok(())
}

#[test]
fn task_that_drops_a_value_does_not_wait_for_the_disk_and_keeps_its_order() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let channel = lines(&broker, 1 << 20).queue(|queue| queue.backoff(Backoff::fixed(Duration::ZERO)));
    let (sender, receiver) = channel.open()?;
    (0..20).try_for_each(|number| sender.send(large(number)))?;
    let gate = Gate::hold(&fs, OpKind::Create, |_| true);
    let task = thread::spawn(move || {
        drop(block_on(receiver.recv_async())?);
        anyhow::Ok(receiver)
    });
    let receiver = join_thread("the drop", task)?;
    gate.wait_until_blocked();
    assert!(receiver.try_recv()?.is_none(), "a written value overtakes the dropped one");
    drop(gate);
    let received = (0..20).map(|_| Ok(receiver.recv_timeout(TEST_TIMEOUT)?.context("a hang")?.ack()?));
    assert_eq!(numbers(&received.collect::<Result<Vec<_>>>()?)?, Vec::from_iter(0..20));
    Ok(())
}

#[test]
fn receive_without_a_timeout_finds_values_that_another_thread_is_writing() -> Result<()> {
    let dir = directory();
    let (sender, receiver) = open_dir(dir.path()).channel("c", Utf8).memory_first(1 << 20, FOREVER).open()?;
    thread::scope(|scope| {
        for value in numbered(0..300) {
            sender.send(value.clone())?;
            let flushing = scope.spawn(|| sender.flush());
            assert_eq!(next(&receiver)?.ack()?, value);
            flushing.join().expect("the flush does not panic")?;
        }
        Ok(())
    })
}

/// Each value that is received alone and held takes a run of its own, which is far larger than the value.
#[test]
fn values_that_are_collected_singly_count_with_their_heap() -> Result<()> {
    let (broker, _clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = lines(&broker, 50_000).open()?;
    let collect = |value| sender.send(value).map_err(Into::into).and_then(|()| next(&receiver));
    let held = numbered(0..300).into_iter().map(collect).collect::<Result<Vec<_>>>()?;
    assert!(sender.backlog()?.on_disk.values > 200);
    held.into_iter().rev().try_for_each(|value| value.ack().map(drop))?;
    assert_eq!((receiver.lag()?, receiver.try_recv()?.is_none()), (0, true));
    Ok(())
}

#[test]
fn topic_that_limits_the_age_of_timestamps_takes_old_values() -> Result<()> {
    let (broker, clock) = with_clock(&simulated_fs())?;
    let (sender, _receiver) = lines(&broker, 1 << 20).open()?;
    broker.topic("c").open()?.alter(|config| config.timestamp_before_max = Some(Duration::from_secs(1)))?;
    sender.send("v0".into())?;
    clock.advance(AGE / 2);
    Ok(sender.flush()?)
}

#[test]
fn value_that_a_departed_receiver_drops_comes_before_those_in_memory() -> Result<()> {
    let (broker, _clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    let departing = lines(&broker, 1 << 20).open_receiver()?;
    sender.send("v0".into())?;
    let held = next(&departing)?;
    sender.flush()?;
    sender.send_batch(&mut numbered(1..4))?;
    next(&receiver)?.ack()?;
    drop((departing, held));
    assert_eq!(drain_channel(&receiver)?, ["v0", "v2", "v3"]);
    Ok(())
}

#[test]
fn sender_without_a_receiver_is_like_one_without_memory() -> Result<()> {
    let fs = simulated_fs();
    let sender = lines(&open_on(&fs), 1 << 20).acks(Acks::Synced).on_full(OnFull::Reject).open_sender()?;
    sender.send("first".into())?;
    let before = fs.operations_of(OpKind::SyncData);
    sender.send_batch(&mut numbered(0..100))?;
    assert!(fs.operations_of(OpKind::SyncData) - before < 10, "each value has its own fsync");
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    assert!(matches!(sender.send("v100".into()), Err(channel::SendError::Unconfirmed(..))));
    assert!(matches!(sender.send("v101".into()), Err(channel::SendError::Rejected(..))));
    Ok(())
}

#[test]
fn resume_wakes_a_receiver_for_the_values_in_memory() -> Result<()> {
    let (broker, _clock) = with_clock(&Simulated::new(1).with_threads())?;
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    let queue = broker.queue("c").topic("c").build()?;
    queue.set_paused(true)?;
    sender.send("v0".into())?;
    let receiving = spawn_asleep(move || anyhow::Ok(receiver.recv()?.ack()?));
    queue.set_paused(false)?;
    assert_eq!(join_thread("the receiver", receiving)?, "v0");
    Ok(())
}

#[test]
fn held_value_is_leased_in_the_topic_of_the_channel() -> Result<()> {
    let broker = open_on(&simulated_fs());
    broker.topic("a").create()?;
    let (sender, receiver) = lines(&broker, 1 << 20).queue(|queue| queue.topic("a")).open()?;
    sender.send("v0".into())?;
    let held = next(&receiver)?;
    sender.flush()?;
    held.ack()?;
    assert_eq!(drain_channel(&receiver)?.len(), 0);
    Ok(())
}
