//! What a channel does when it is full, or its disk is.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::channel::{self, SendError};
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Acks, Broker, Error, OnFull, StopHandle};

use crate::channel_memory_first::{BACKOFF, MIB, TEN_VALUES, large, lines, next, numbers, with_clock};
use crate::support::{
    FOREVER, Gate, TEST_TIMEOUT, block_on, directory, drain_channel, join_thread, numbered, open_dir, open_on,
    simulated_fs, wait_until,
};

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
fn disk_budget_below_the_limit_makes_senders_wait_or_fail() -> Result<()> {
    for is_async in [false, true] {
        let (dir, stop) = (directory(), StopHandle::new());
        let broker = Broker::builder().data_dir(dir.path()).disk_budget(12 * MIB).open()?;
        let channel = || broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(16 * MIB).until(&stop);
        let (sender, receiver) = channel().open()?;
        let rejecting = channel().on_full(OnFull::Reject).open_sender()?;
        let sent = (0..3000).take_while(|number| sender.try_send(large(*number)).is_ok()).count();
        assert!(matches!(sender.try_send(large(sent)), Err(SendError::Full(_))));
        assert!(matches!(rejecting.send(large(sent)), Err(SendError::Full(_))));
        assert!(matches!(block_on(rejecting.send_async(large(sent))), Err(SendError::Full(_))));

        let sending = thread::spawn(move || {
            let send = |value| if is_async { block_on(sender.send_async(value)) } else { sender.send(value) };
            (sent..).try_for_each(|number| send(large(number)))
        });
        for number in 0..2000 {
            assert_eq!(receiver.recv_timeout(TEST_TIMEOUT)?.context("a hang")?.ack()?, large(number));
        }
        stop.stop();
        assert!(matches!(join_thread("the sender", sending), Err(SendError::Closed(_))));
    }
    Ok(())
}

#[test]
fn send_that_only_waits_for_an_fsync_drops_nothing() -> Result<()> {
    let fs = Simulated::new(1).with_threads();
    let channel = open_on(&fs).channel("c", Utf8).acks(Acks::Appended).max_bytes(2 * MIB);
    let (sender, receiver) = channel.on_full(OnFull::DropOldest).open()?;
    // The backlog stays between 15/16 of the limit and the limit.
    (0..200).try_for_each(|number| sender.send(large(number)))?;
    let gate = Gate::hold(&fs, OpKind::SyncData, |path| path.extension().is_some_and(|it| it == "log"));
    let sending = thread::spawn(move || {
        let refused = (200..2000).find(|number| {
            next(&receiver).and_then(|value| Ok(value.ack()?)).expect("a value");
            sender.try_send(large(*number)).is_err()
        });
        (refused, sender, receiver)
    });
    let (refused, sender, _receiver) = join_thread("the sender", sending);
    drop(gate);
    assert_eq!((refused.is_some(), sender.backlog()?.dropped), (true, 0));
    Ok(())
}

#[test]
fn acked_values_make_room_on_a_full_disk_at_once() -> Result<()> {
    for is_memory_first in [false, true] {
        let dir = directory();
        let broker = Broker::builder().data_dir(dir.path()).disk_budget(8 * MIB).open()?;
        let mut channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(16 * MIB).on_full(OnFull::Reject);
        if is_memory_first {
            channel = channel.memory_first(200_000, FOREVER);
        }
        let (sender, receiver) = channel.open()?;
        let sent = (0..3000).take_while(|number| sender.send(large(*number)).is_ok()).count();
        assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(0..sent));
        (0..100).try_for_each(|number| sender.send(large(number)))?;
        broker.close(TEST_TIMEOUT)?;
    }
    Ok(())
}

#[test]
fn limit_far_above_the_disk_still_drops_the_oldest_values_in_small_steps() -> Result<()> {
    for is_memory_first in [false, true] {
        let dir = directory();
        let open = || Broker::builder().data_dir(dir.path()).disk_budget(16 * MIB).open();
        let broker = open()?;
        let mut channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(1 << 30).on_full(OnFull::DropOldest);
        if is_memory_first {
            channel = channel.memory_first(MIB as usize, FOREVER);
        }
        let (sender, _receiver) = channel.open()?;
        (0..2500).try_for_each(|number| sender.send(large(number)))?;
        broker.close(TEST_TIMEOUT)?;
        let kept = numbers(&drain_channel(&open()?.channel("c", Utf8).acks(Acks::Appended).open_receiver()?)?)?;
        assert!(kept.len() > 1000, "{} values are left", kept.len());
        assert_eq!(kept, Vec::from_iter(2500 - kept.len()..2500));
    }
    Ok(())
}

#[test]
fn disk_that_others_have_filled_drops_the_only_segment() -> Result<()> {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(64 * MIB).open()?;
    let other = broker.channel("other", Utf8).acks(Acks::Appended).open_sender()?;
    (0..110).try_for_each(|_| other.send("x".repeat(500_000)))?;
    let channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(1 << 30).on_full(OnFull::DropOldest);
    let (sender, receiver) = channel.open()?;
    (0..400).try_for_each(|number| sender.send(large(number)))?;
    while other.send("x".repeat(100_000)).is_ok() {}
    (400..1500).try_for_each(|number| sender.send(large(number)))?;
    let dropped = receiver.backlog()?.dropped as usize;
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(dropped..1500));
    Ok(())
}

#[test]
fn held_batch_that_fails_after_an_overflow_comes_again_whole() -> Result<()> {
    let (broker, clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = broker.channel("c", Utf8).max_bytes(2 * MIB).on_full(OnFull::DropOldest).open()?;
    let value = |number: usize| format!("{number:<50000}");
    (0..10).try_for_each(|number| sender.send(value(number)))?;
    let held = receiver.recv_batch(10)?;
    (10..60).try_for_each(|number| sender.send(value(number)))?;
    let backlog = receiver.backlog()?;
    assert_eq!([sender.lag()?, receiver.lag()?], [backlog.on_disk.values; 2]);
    drop(held);
    clock.advance(BACKOFF);
    let expected = (0..10).chain(10 + backlog.dropped as usize..60);
    assert_eq!(numbers(&drain_channel(&receiver)?)?, Vec::from_iter(expected));
    Ok(())
}

#[test]
fn values_stay_if_dropping_them_would_not_make_room() -> Result<()> {
    let dir = directory();
    let open = |budget| Broker::builder().data_dir(dir.path()).disk_budget(budget).open();
    let channel = |broker: &Broker| {
        broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(16 * MIB).on_full(OnFull::DropOldest).open_sender()
    };
    let broker = open(100 * MIB)?;
    broker
        .channel("other", Utf8)
        .acks(Acks::Appended)
        .open_sender()?
        .send_batch(&mut (0..2000).map(large).collect())?;
    channel(&broker)?.send_batch(&mut (0..500).map(large).collect())?;
    broker.close(TEST_TIMEOUT)?;
    let sender = channel(&open(12 * MIB)?)?;
    assert!((0..300).any(|number| sender.send(large(number)).is_err()));
    assert_eq!(sender.backlog()?.dropped, 0);
    Ok(())
}

#[test]
fn dropping_ends_if_the_disk_gains_no_space_by_it() -> Result<()> {
    let fs = simulated_fs();
    let channel = open_on(&fs).channel("c", Utf8).acks(Acks::Appended).max_bytes(16 * MIB);
    let sender = channel.on_full(OnFull::DropOldest).open_sender()?;
    sender.send_batch(&mut (0..1200).map(large).collect())?;
    fs.set_capacity(0);
    assert!((0..300).filter(|number| sender.send(large(*number)).is_err()).take(5).count() == 5);
    assert!(sender.backlog()?.dropped < 450);
    Ok(())
}
