//! A durable channel that stays in memory while its receivers keep up, and what any channel does when it is full.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::channel::{self, ChannelBuilder, Received, Receiver, RecvError, SendError};
use headwater::codec::{Bytes, Utf8};
use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::time::Clock;
use headwater::{Acks, Backoff, Broker, Error, OnFull, Retention, StopHandle, Timestamp};

use crate::support::{
    FOREVER, Gate, SMALL, TEST_TIMEOUT, block_on, builder_on, close, directory, drain_channel, join_thread, numbered,
    open_dir, open_on, simulated_fs, wait_until,
};

const AGE: Duration = Duration::from_secs(10);
const BACKOFF: Duration = Duration::from_secs(1);
/// Room for ten of the values `v0` to `v99`.
const TEN_VALUES: usize = 190;
const MIB: u64 = 1 << 20;

fn lines(broker: &Broker, max_bytes: usize) -> ChannelBuilder<String> {
    // A simulated disk is slow with large segments.
    broker
        .topic("c")
        .retention(Retention::UNTIL_CONSUMED)
        .segment_bytes(SMALL)
        .open_or_create()
        .expect("the topic opens");
    broker.channel("c", Utf8).memory_first(max_bytes, AGE).queue(|queue| queue.backoff(Backoff::fixed(BACKOFF)))
}

fn with_clock(fs: &Simulated) -> Result<(Broker, Clock)> {
    let clock = Clock::manual(Timestamp(1_000_000));
    Ok((builder_on(fs).clock(clock.clone()).open()?, clock))
}

fn next(receiver: &Receiver<String>) -> Result<Received<String>> {
    receiver.try_recv()?.context("a value is hidden")
}

/// Returns the values that a broker finds after a kill.
fn after_kill(fs: &Simulated) -> Result<Vec<String>> {
    drain_channel(&open_on(&fs.kill()).channel("c", Utf8).open_receiver()?)
}

fn large(number: usize) -> String {
    format!("{number:<10000}")
}

fn numbers(values: &[String]) -> Result<Vec<usize>> {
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
fn stop_of_any_kind_loses_nothing() -> Result<()> {
    for how in ["flush", "sender", "receiver", "close", "stop", "broker", "async", "panic"] {
        let (fs, stop) = (simulated_fs(), StopHandle::new());
        let broker = open_on(&fs);
        let (sender, receiver) = lines(&broker, 1 << 20).until(&stop).open()?;
        sender.send_batch(&mut numbered(0..3))?;
        let held = next(&receiver)?;
        match how {
            "flush" => block_on(sender.flush_async())?,
            "sender" => drop(sender),
            "receiver" => drop(receiver),
            "close" => receiver.close(),
            "stop" => {
                stop.stop();
                assert!(matches!(receiver.recv(), Err(RecvError::Closed)));
            }
            "broker" => close(broker),
            "async" => block_on(broker.close_async())?,
            _ => assert!(thread::spawn(move || panic!("cannot ship {}", *held)).join().is_err()),
        }
        assert_eq!(after_kill(&fs)?, numbered(0..3), "{how}");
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
    ];
    let settings = refused.map(|channel| match channel.open() {
        Err(Error::InvalidConfig { setting, .. }) => setting,
        _ => "accepted",
    });
    assert_eq!(settings, ["memory_first", "max_in_flight", "on_full"]);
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
fn failing_disk_follows_the_policy_and_the_close_reports_the_rest() -> Result<()> {
    for on_full in [OnFull::Block, OnFull::Reject, OnFull::DropOldest] {
        let fs = simulated_fs();
        let (broker, clock) = with_clock(&fs)?;
        let (sender, receiver) = lines(&broker, TEN_VALUES).max_bytes(2 * MIB).on_full(on_full).open()?;
        fs.fail(Fault::forever(FaultKind::Enospc));
        sender.send_batch(&mut numbered(10..20))?;
        let held = next(&receiver)?;
        let sent = sender.send_timeout("v20".into(), Duration::from_millis(1));
        let expected = match on_full {
            OnFull::DropOldest => sent.map(|()| ["v10".to_owned()].into_iter().chain(numbered(12..21)).collect())?,
            _ => matches!(sent, Err(SendError::Full(_))).then(|| numbered(10..20)).context("the send was accepted")?,
        };
        assert_eq!(sender.backlog()?.dropped, u64::from(on_full == OnFull::DropOldest));

        // The receiver goes on without the disk, and keeps its order.
        drop(held);
        assert!(receiver.try_recv()?.is_none());
        clock.advance(BACKOFF);
        assert_eq!(drain_channel(&receiver)?, expected);
        sender.send_batch(&mut numbered(0..2))?;
        drop((sender, receiver));
        let closed = broker.close(TEST_TIMEOUT);
        assert!(matches!(closed, Err(Error::NotStored { values: 2, .. })), "{closed:?}");
    }
    Ok(())
}

#[test]
fn blocked_send_goes_on_once_the_disk_has_room() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let (sender, receiver) = lines(&broker, 100_000).open()?;
    let mut alerts = broker.alerts()?;
    fs.set_capacity(0);
    let sending = thread::spawn(move || block_on(sender.send_batch_async(&mut (0..300).map(large).collect())));
    wait_until("an alert", || {
        alerts.try_recv().is_ok_and(|it| it.is_some_and(|it| it.to_string().contains("keeps trying")))
    });
    fs.set_capacity(u64::MAX);
    join_thread("the sender", sending)?;
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(0..300));
    Ok(())
}

#[test]
fn full_channel_drops_its_oldest_values_but_not_a_held_one() -> Result<()> {
    for is_memory_first in [false, true] {
        let dir = directory();
        let broker = open_dir(dir.path());
        let mut channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(2 * MIB).on_full(OnFull::DropOldest);
        if is_memory_first {
            channel = channel.memory_first(100_000, FOREVER);
        }
        let (sender, receiver) = channel.open()?;
        sender.send(large(0))?;
        let held = next(&receiver)?;
        for number in 1..1000 {
            if number % 2 == 0 { sender.try_send(large(number))? } else { block_on(sender.send_async(large(number)))? }
        }
        let backlog = sender.backlog()?;
        assert!((MIB * 7 / 4..MIB * 9 / 4).contains(&backlog.on_disk.bytes), "{backlog:?}");
        assert_eq!(backlog.on_disk.values + backlog.in_memory.values + backlog.dropped, 1000);
        held.ack()?;
        assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(1 + backlog.dropped as usize..1000));
        assert_eq!(receiver.backlog()?.dropped, backlog.dropped);
    }
    Ok(())
}

#[test]
fn receiver_in_its_backoff_goes_on_when_its_value_is_dropped() -> Result<()> {
    let (broker, _clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = broker.channel("c", Utf8).max_bytes(2 * MIB).on_full(OnFull::DropOldest).open()?;
    sender.send(large(0))?;
    drop(next(&receiver)?);
    (1..300).try_for_each(|number| sender.send(large(number)))?;
    let dropped = receiver.backlog()?.dropped as usize;
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(dropped..300));
    Ok(())
}

#[test]
fn disk_budget_below_the_limit_drops_values_too() -> Result<()> {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(12 * MIB).open()?;
    let channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(16 * MIB);
    let (sender, receiver) = channel.on_full(OnFull::DropOldest).open()?;
    (0..3000).try_for_each(|number| sender.send(large(number)))?;
    let dropped = receiver.backlog()?.dropped as usize;
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(dropped..3000));
    Ok(())
}

#[test]
fn full_channel_rejects_without_waiting() -> Result<()> {
    let (sender, receiver) =
        open_on(&simulated_fs()).channel("c", Utf8).max_bytes(2 * MIB).on_full(OnFull::Reject).open()?;
    let sent = (0..300).take_while(|number| sender.send(large(*number)).is_ok()).count();
    assert!(matches!(block_on(sender.send_async(large(sent))), Err(SendError::Full(_))));
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(0..sent));

    let (sender, receiver) = channel::bounded_with(2, OnFull::Reject);
    let mut values = vec![1, 2, 3];
    assert!(matches!(sender.send_batch(&mut values), Err(SendError::Full(()))));
    assert!(matches!(block_on(sender.send_batch_async(&mut values)), Err(SendError::Full(()))));
    assert!(matches!(block_on(sender.send_async(4)), Err(SendError::Full(4))));
    assert!(matches!(sender.reserve(), Err(SendError::Full(()))));
    assert_eq!((values, receiver.recv_batch(9)?.ack()?), (vec![3], vec![1, 2]));
    Ok(())
}

#[test]
fn memory_channel_counts_each_value_as_received_or_dropped() -> Result<()> {
    let (sender, receiver) = channel::bounded_with(3, OnFull::DropOldest);
    let send_all = |id: usize| {
        let sender = sender.clone();
        thread::spawn(move || {
            (0..10_000).try_for_each(|number| match number % 3 {
                0 => sender.send((id, number)),
                1 => block_on(sender.send_async((id, number))),
                _ => sender.reserve().map_err(|error| error.map(|()| (id, number)))?.send((id, number)),
            })
        })
    };
    let sending = [send_all(0), send_all(1)];
    drop(sender);
    let received = receiver.iter().map(|value| Ok(value?.ack()?)).collect::<Result<Vec<_>>>()?;
    sending.into_iter().try_for_each(|thread| join_thread("a sender", thread))?;
    assert_eq!(received.len() as u64 + receiver.backlog()?.dropped, 20_000);
    assert!((0..2).all(|id| received.iter().filter(|value| value.0 == id).is_sorted()));
    Ok(())
}

#[test]
fn send_to_a_channel_that_permits_have_filled_drops_its_own_value() -> Result<()> {
    let (sender, receiver) = channel::bounded_with(1, OnFull::DropOldest);
    let permit = sender.reserve()?;
    sender.try_send(1)?;
    permit.send(2)?;
    assert_eq!((drain_channel(&receiver)?, receiver.backlog()?.dropped), (vec![2], 1));
    Ok(())
}

#[test]
fn close_that_times_out_still_writes_all_values() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let broker = open_on(&fs);
    let (sender, _receiver) = lines(&broker, 1 << 20).open()?;
    sender.send_batch(&mut (0..20).map(large).collect())?;
    let gate = Gate::hold(&fs, OpKind::Create, |_| true);
    let closed = broker.close(Duration::ZERO);
    assert!(closed.is_err_and(|error| error.to_string().contains("in memory")));
    drop(gate);
    wait_until("the close", || sender.is_closed());
    assert_eq!(after_kill(&fs)?.len(), 20);
    Ok(())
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

/// A single receiver must always get the oldest value that it neither holds nor has acked.
#[test]
fn channel_agrees_with_a_model_through_switches_stops_and_kills() -> Result<()> {
    (0..12).try_for_each(|seed| run_model(seed).with_context(|| format!("seed {seed}")))
}

fn run_model(seed: u64) -> Result<()> {
    const LIMIT: usize = 400;
    let mut state = seed;
    let mut random = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    };
    let mut fs = Simulated::new(seed);
    // Each unacked value by its number, with the time of its send.
    let (mut unacked, mut sent, mut now) = (std::collections::BTreeMap::<usize, Duration>::new(), 0, Duration::ZERO);
    let value =
        |number: usize| format!("{number:<width$}", width = if number % 41 == 40 { LIMIT } else { 4 + number % 30 });
    for _run in 0..6 {
        let (broker, clock) = with_clock(&fs)?;
        let (sender, receiver) = lines(&broker, LIMIT).open()?;
        let mut held = Vec::<(Vec<usize>, channel::Receipt)>::new();
        for _step in 0..60 {
            let mut wait = Duration::ZERO;
            match random(10) {
                0..3 => {
                    let numbers = sent..sent + 1 + random(8);
                    sender.send_batch(&mut numbers.clone().map(value).collect())?;
                    sent = numbers.end;
                    unacked.extend(numbers.map(|number| (number, now)));
                }
                3..6 => {
                    let taken = BTreeSet::from_iter(held.iter().flat_map(|(numbers, _)| numbers));
                    let free = Vec::from_iter(unacked.keys().filter(|number| !taken.contains(number)).copied());
                    let batch = receiver.recv_batch_timeout(1 + random(2) * random(9), Duration::ZERO)?;
                    let batch = batch.map(Received::into_parts);
                    let got = numbers(batch.as_ref().map_or(&[], |(values, _)| values))?;
                    anyhow::ensure!(
                        free.starts_with(&got) && got.is_empty() == free.is_empty(),
                        "got {got:?} of {free:?}"
                    );
                    held.extend(batch.map(|(_, receipt)| (got, receipt)));
                }
                6..9 if !held.is_empty() => {
                    let (mut numbers, mut receipt) = held.swap_remove(random(held.len()));
                    let at = random(numbers.len() + 2).min(numbers.len());
                    let rest = (numbers.split_off(at), receipt.split_off(at));
                    receipt.ack()?;
                    unacked.retain(|number, _| !numbers.contains(number));
                    if random(3) == 0 {
                        wait = BACKOFF;
                    } else if !rest.0.is_empty() {
                        held.push(rest);
                    }
                }
                9 if random(4) == 0 => sender.flush()?,
                _ => wait = AGE / 3,
            }
            clock.advance(wait);
            now += wait;
            let backlog = receiver.backlog()?;
            anyhow::ensure!(backlog.in_memory.values + backlog.on_disk.values == unacked.len() as u64, "{backlog:?}");
        }
        if random(2) == 0 {
            drop((sender, receiver, held));
            close(broker);
            continue;
        }
        let kept = numbers(&after_kill(&fs)?)?;
        fs = fs.kill();
        let lost = unacked.split_off(&kept.last().map_or(0, |last| last + 1));
        anyhow::ensure!(unacked.keys().eq(&kept), "kept {kept:?} of {unacked:?}");
        let lost_bytes: usize = lost.keys().map(|number| value(*number).len() + 16).sum();
        anyhow::ensure!(lost_bytes <= LIMIT && lost.values().all(|at| now - *at < AGE), "lost {lost:?} at {now:?}");
    }
    Ok(())
}
