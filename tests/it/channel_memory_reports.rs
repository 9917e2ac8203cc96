//! Faults that other projects have had in their buffers of memory and disk. Each test names its report.

use std::thread;

use anyhow::{Context, Result};
use headwater::channel::SendError;
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::{Acks, Backoff, Error, OnFull, StopHandle};

use crate::channel_memory_first::{MIB, TEN_VALUES, after_kill, large, lines, next, numbers, with_clock};
use crate::support::{
    FOREVER, TEST_TIMEOUT, block_on, close, directory, drain_channel, join_thread, numbered, open_dir, open_on,
    simulated_fs, wait_until,
};

/// <https://github.com/rsyslog/rsyslog/issues/5409>
#[test]
fn restart_with_values_in_memory_and_on_disk_keeps_their_order() -> Result<()> {
    let fs = simulated_fs();
    let (broker, _clock) = with_clock(&fs)?;
    let (sender, receiver) = lines(&broker, TEN_VALUES).open()?;
    numbered(0..25).into_iter().try_for_each(|value| sender.send(value))?;
    assert_eq!(receiver.recv_batch(3)?.ack()?, numbered(0..3));
    let backlog = sender.backlog()?;
    assert_eq!((backlog.on_disk.values, backlog.in_memory.values), (17, 5));
    close(broker);

    let (sender, receiver) = lines(&open_on(&fs), TEN_VALUES).open()?;
    sender.send("v25".into())?;
    assert_eq!(drain_channel(&receiver)?, numbered(3..26));
    Ok(())
}

/// <https://github.com/medievalrp-net/Spyglass/pull/182>
#[test]
fn disk_is_drained_although_new_values_keep_coming() -> Result<()> {
    let (broker, _clock) = with_clock(&simulated_fs())?;
    let (sender, receiver) = lines(&broker, TEN_VALUES).open()?;
    sender.send_batch(&mut numbered(0..40))?;
    for round in 0..40 {
        sender.send(format!("v{}", 40 + round))?;
        assert_eq!([next(&receiver)?.ack()?, next(&receiver)?.ack()?], *numbered(2 * round..2 * round + 2));
    }
    let written = broker.topic("c").open()?.offsets(0)?.end;
    assert!(written < 80, "the receiver has not returned to the memory");
    assert_eq!(receiver.lag()?, 0);
    Ok(())
}

/// <https://github.com/false-systems/jalki/issues/33>
#[test]
fn few_large_values_stay_within_the_limit_of_bytes() -> Result<()> {
    let dir = directory();
    let (sender, receiver) = open_dir(dir.path()).channel("c", Utf8).memory_first(500_000, FOREVER).open()?;
    let lengths = [10, 400_000, 10, 300_000, 900_000, 10, 499_000, 2000];
    for length in lengths {
        sender.send("x".repeat(length))?;
        assert!(sender.backlog()?.in_memory.bytes <= 500_000);
    }
    assert!(drain_channel(&receiver)?.iter().map(String::len).eq(lengths));
    Ok(())
}

/// <https://github.com/getsentry/relay/issues/2661>
#[test]
fn close_writes_the_values_that_a_receiver_has_not_finished() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let (sender, receiver) = lines(&broker, 1 << 20).open()?;
    sender.send_batch(&mut numbered(0..8))?;
    let (_, mut finished) = receiver.recv_batch(5)?.into_parts();
    let _unfinished = finished.split_off(2);
    finished.ack()?;
    close(broker);
    assert_eq!(after_kill(&fs)?, numbered(2..8));
    Ok(())
}

/// <https://github.com/vectordotdev/vector/pull/25965>
#[test]
fn dropped_values_count_neither_as_delivered_nor_as_acked() -> Result<()> {
    let dir = directory();
    let broker = open_dir(dir.path());
    let channel = broker.channel("c", Utf8).acks(Acks::Appended).max_bytes(2 * MIB).on_full(OnFull::DropOldest);
    let (sender, receiver) = channel.open()?;
    (0..500).try_for_each(|number| sender.send(large(number)))?;
    let received = drain_channel(&receiver)?.len() as u64;
    let metrics = broker.snapshot()?.queues[0].metrics;
    assert!(received < 250);
    assert_eq!((metrics.delivered, metrics.acked, metrics.skipped), (received, received, 500 - received));
    Ok(())
}

/// <https://github.com/rsyslog/rsyslog/issues/2693>
#[test]
fn stop_and_close_end_on_a_full_disk() -> Result<()> {
    let (fs, stop) = (Simulated::new(1).with_threads(), StopHandle::new());
    let broker = open_on(&fs);
    let (sender, _receiver) = lines(&broker, 100_000).until(&stop).open()?;
    let mut alerts = broker.alerts()?;
    fs.set_capacity(0);
    let sending = thread::spawn(move || (0..).try_for_each(|number| sender.send(large(number))));
    wait_until("an alert", || alerts.try_recv().is_ok_and(|it| it.is_some_and(|it| it.to_string().contains("keeps"))));
    stop.stop();
    assert!(matches!(join_thread("the sender", sending), Err(SendError::Closed(_))));
    let closed = broker.close(TEST_TIMEOUT);
    assert!(matches!(closed, Err(Error::NotStored { values: 1..=9, .. })), "{closed:?}");
    Ok(())
}

/// <https://github.com/apache/datafusion/issues/24883>
#[test]
fn senders_and_receivers_on_both_sides_of_the_switch_all_finish() -> Result<()> {
    const EACH: usize = 3000;
    let dir = directory();
    let channel = open_dir(dir.path()).channel("c", Utf8).memory_first(600, FOREVER).max_bytes(2 * MIB);
    let (sender, receiver) = channel.queue(|queue| queue.backoff(Backoff::fixed(Default::default()))).open()?;
    let sending = [0, 1, 2].map(|id| {
        let sender = sender.clone();
        thread::spawn(move || {
            let send = |value| if id == 0 { block_on(sender.send_async(value)) } else { sender.send(value) };
            (id * EACH..(id + 1) * EACH).try_for_each(|number| send(number.to_string()))
        })
    });
    let receiving = [0, 1, 2].map(|id| {
        let receiver = receiver.clone();
        thread::spawn(move || {
            let mut acked = Vec::new();
            for turn in 1.. {
                let value = match id {
                    0 => block_on(receiver.recv_async())?,
                    _ => receiver.recv_timeout(TEST_TIMEOUT)?.context("a hang")?,
                };
                if turn % 100 != 0 {
                    acked.push(if id == 0 { block_on(value.ack_async())? } else { value.ack()? });
                }
                if acked.len() == EACH {
                    break;
                }
            }
            numbers(&acked)
        })
    });
    let mut acked = Vec::new();
    for thread in receiving {
        acked.extend(join_thread("a receiver", thread)?);
    }
    sending.into_iter().try_for_each(|thread| join_thread("a sender", thread))?;
    acked.sort_unstable();
    assert_eq!((acked, receiver.lag()?), (Vec::from_iter(0..3 * EACH), 0));
    Ok(())
}
