//! Channels in memory and on disk, and the blocking select.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use headwater::channel::{self, Receiver, RecvError, Select, SendError, Sender};
use headwater::codec::{Bytes, Utf8};
use headwater::{Acks, Backoff, Broker, Record, Retention, Start, StopHandle};

use crate::memory_support::{SHORT_TIMEOUT, spawn_asleep};
use crate::support::{
    TEST_TIMEOUT, block_on, close, directory, drain_channel, join_thread, open_dir, open_on, simulated_fs, wait_until,
};
use crate::waiting::Waiter;

const LIMIT: u64 = 2 << 20;
const LARGE: usize = 100_000;
/// The number of large values that fill a channel, of which the last exceeds the limit.
const LARGE_VALUES: usize = (LIMIT as usize).div_ceil(LARGE);

fn both_kinds() -> Result<[(Sender<String>, Receiver<String>); 2]> {
    Ok([channel::bounded(3), Broker::in_memory()?.channel("c", Utf8).open()?])
}

/// Sends large values until the channel is full, and returns their number.
fn fill(sender: &Sender<Vec<u8>>) -> usize {
    (0..100).take_while(|_| !matches!(sender.try_send(vec![0; LARGE]), Err(SendError::Full(_)))).count()
}

#[test]
fn every_form_keeps_the_order() -> Result<()> {
    for (sender, receiver) in both_kinds()? {
        sender.send("1".into())?;
        sender.try_send("2".into())?;
        sender.send_timeout("3".into(), TEST_TIMEOUT)?;
        assert_eq!(receiver.lag()?, 3);
        assert_eq!(block_on(block_on(receiver.recv_async())?.ack_async())?, "1");
        assert_eq!(sender.lag()?, 2);
        block_on(sender.send_async("4".into()))?;
        assert_eq!(receiver.iter().next().expect("a value")?.ack()?, "2");
        assert_eq!(drain_channel(&receiver)?, ["3", "4"]);
        assert!(receiver.recv_timeout(SHORT_TIMEOUT)?.is_none());
    }
    Ok(())
}

#[test]
fn shared_halves_pass_each_value_once() -> Result<()> {
    for (sender, receiver) in both_kinds()? {
        let send = |thread: u32| (0..200).try_for_each(|value| sender.send((thread * 200 + value).to_string()));
        let next = |_| -> Result<u32> { Ok(receiver.recv_timeout(TEST_TIMEOUT)?.expect("a value").ack()?.parse()?) };
        let mut values = thread::scope(|scope| {
            (0..4).for_each(|thread| drop(scope.spawn(move || send(thread).expect("an open channel"))));
            let threads = [(); 4].map(|()| scope.spawn(|| Vec::from_iter((0..200).map(next))));
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect::<Result<Vec<_>>>()
        })?;
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..800));
    }
    Ok(())
}

#[test]
fn memory_channel_is_full_at_exactly_its_capacity() -> Result<()> {
    for capacity in [1, 2, 3, 100, 1024] {
        let (sender, receiver) = channel::bounded(capacity);
        assert_eq!([sender.capacity(), receiver.capacity()], [Some(capacity as u64); 2]);
        (0..capacity).try_for_each(|value| sender.clone().try_send(value))?;
        for value in capacity..3 * capacity {
            assert!(matches!(sender.try_send(value), Err(SendError::Full(back)) if back == value));
            assert_eq!(*receiver.clone().recv()?, value - capacity);
            sender.try_send(value)?;
        }
    }
    for capacity in [0, usize::MAX] {
        assert_eq!(channel::try_bounded::<u8>(capacity).expect_err("out of range").kind(), "invalid_config");
    }
    Ok(())
}

#[test]
fn receivers_drain_and_end_after_the_last_sender() -> Result<()> {
    // The value is not `Sync`, and the futures still move to other threads.
    let (sender, receiver) = channel::bounded::<Cell<u8>>(4);
    let receiving = async move { [receiver.recv_async().await.is_ok(), receiver.recv_async().await.is_ok()] };
    let receiving = spawn_asleep(|| block_on(receiving));
    let sending = async move { sender.send_async(Cell::new(1)).await.map_err(|error| error.map(drop)) };
    join_thread("the sender", thread::spawn(|| block_on(sending)))?;
    assert_eq!(join_thread("the receiver", receiving), [true, false]);
    Ok(())
}

#[test]
fn last_receiver_fails_the_sends_and_drops_the_values() -> Result<()> {
    let (sender, receiver) = channel::bounded(1);
    let value = Arc::new(());
    sender.send(Arc::clone(&value))?;
    drop(receiver.clone());
    let closed = Waiter::new(sender.closed());
    let blocked = sender.clone();
    let blocked = spawn_asleep(move || blocked.send(Arc::default()));
    drop(receiver);
    assert!(matches!(join_thread("the sender", blocked), Err(SendError::Closed(_))));
    assert!(closed.is_woken() && sender.is_closed());
    assert_eq!(Arc::strong_count(&value), 1);
    Ok(())
}

#[test]
fn values_without_an_ack_survive_a_power_cut() -> Result<()> {
    let fs = simulated_fs();
    let (sender, receiver) = open_on(&fs).channel("c", Utf8).open()?;
    ["acked", "held", "waiting"].into_iter().try_for_each(|value| sender.send(value.into()))?;
    receiver.recv()?.ack()?;
    let _held = receiver.recv()?;
    assert_eq!(drain_channel(&open_on(&fs.crash(1)).channel("c", Utf8).open_receiver()?)?, ["held", "waiting"]);
    Ok(())
}

#[test]
fn values_wait_for_the_first_receiver_although_a_group_has_read_them() -> Result<()> {
    let broker = Broker::in_memory()?;
    let sender = broker.channel("c", Bytes).open_sender()?;
    broker.topic("c").open()?.alter(|config| config.segment_age = Duration::from_millis(1))?;
    sender.send(vec![1])?;
    let mut audit = broker.consumer("audit", Start::Earliest).topics(["c"]).build()?;
    audit.poll(TEST_TIMEOUT)?.expect("the value").commit()?;
    assert_eq!(broker.group("c").offsets()?.len(), 1, "retention should know the queue");
    broker.housekeep()?;
    assert_eq!(drain_channel(&broker.channel("c", Bytes).open_receiver()?)?, [[1]]);
    Ok(())
}

#[test]
fn stop_and_close_end_every_wait() -> Result<()> {
    for is_stop in [true, false] {
        let broker = Broker::in_memory()?;
        let stop = StopHandle::new();
        let sender = broker.channel("full", Bytes).max_bytes(LIMIT).until(&stop).open_sender()?;
        let receiver = broker.channel("empty", Bytes).until(&stop).open_receiver()?;
        fill(&sender);
        let [blocking, task] = [sender.clone(), sender.clone()];
        let values = receiver.iter();
        let _never_polled_again = Waiter::new(sender.send_async(vec![]));
        let waits = [
            spawn_asleep(move || matches!(blocking.send(vec![]), Err(SendError::Closed(_)))),
            spawn_asleep(move || matches!(block_on(task.send_async(vec![])), Err(SendError::Closed(_)))),
            spawn_asleep(move || values.count() == 0),
            spawn_asleep(move || matches!(block_on(receiver.recv_async()), Err(RecvError::Closed))),
        ];
        let closed = Waiter::new(sender.closed());
        if is_stop {
            stop.stop()
        } else {
            close(broker)
        }
        assert_eq!(waits.map(|wait| join_thread("a waiter", wait)), [true; 4]);
        assert!(is_stop || closed.is_woken());
    }
    Ok(())
}

#[test]
fn size_limit_holds_across_a_restart_and_each_ack_makes_room() -> Result<()> {
    let dir = directory();
    let open = || open_dir(dir.path()).channel("c", Bytes).acks(Acks::Appended).max_bytes(LIMIT).open();
    assert_eq!(fill(&open()?.0), LARGE_VALUES);
    let (sender, receiver) = open()?;
    for _ in 0..2 * LARGE_VALUES {
        let value = receiver.recv()?;
        assert_eq!(fill(&sender), 0);
        value.ack()?;
        assert_eq!(fill(&sender), 1);
    }
    let blocked = spawn_asleep(move || sender.send(vec![]));
    receiver.recv()?.ack()?;
    Ok(join_thread("the sender", blocked)?)
}

#[test]
fn records_of_another_producer_count_against_the_limit() -> Result<()> {
    let broker = Broker::in_memory()?;
    let sender = broker.channel("c", Bytes).max_bytes(LIMIT).open_sender()?;
    sender.send(vec![])?;
    let mut producer = broker.topic("c").open()?.producer()?;
    (0..LARGE_VALUES).try_for_each(|_| producer.produce(Record::new(&[0; LARGE])).map(drop))?;
    assert_eq!(fill(&sender), 0);
    Ok(())
}

#[test]
fn size_reaches_from_the_oldest_unacked_value_to_the_end() -> Result<()> {
    let backoff = Backoff::fixed(Duration::from_secs(3600));
    let channel = Broker::in_memory()?.channel("c", Bytes).max_bytes(LIMIT);
    let (sender, receiver) = channel.queue(|it| it.backoff(backoff)).open()?;
    fill(&sender);
    drop(receiver.recv()?);
    assert_eq!(drain_channel(&receiver.clone())?.len(), LARGE_VALUES - 1);
    assert_eq!((fill(&sender), receiver.lag()?), (0, 1));
    Ok(())
}

#[test]
fn acked_values_leave_the_disk_without_housekeeping() -> Result<()> {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).housekeeping_interval(Duration::from_secs(3600)).open()?;
    let receiver = broker.channel("c", Bytes).open_receiver()?;
    let sender = broker.channel("c", Bytes).max_bytes(LIMIT).open_sender()?;
    for _ in 0..10 * LARGE_VALUES {
        sender.send(vec![0; LARGE])?;
        receiver.recv()?.ack()?;
    }
    let topic = broker.topic("c").open()?;
    wait_until("the deletion", || topic.offsets(0).expect("the offsets").start >= 5 * LARGE_VALUES as u64);
    Ok(())
}

#[test]
fn size_limit_refuses_a_topic_with_another_retention() -> Result<()> {
    let broker = Broker::in_memory()?;
    for (name, retention) in [("deletes", Retention::bytes(LIMIT / 2)), ("grows", Retention::forever())] {
        broker.topic(name).retention(retention).create()?;
        assert_eq!(broker.channel(name, Bytes).max_bytes(LIMIT).open().expect_err(name).kind(), "invalid_config");
    }
    let (sender, _receiver) = broker.channel("altered", Bytes).max_bytes(LIMIT).open()?;
    broker.topic("altered").open()?.alter(|config| config.retention = Retention::bytes(LIMIT / 2))?;
    assert!(matches!(sender.send(vec![1]), Err(SendError::Rejected(..))));
    Ok(())
}

#[test]
fn select_wakes_for_each_kind_of_source() -> Result<()> {
    let dir = directory();
    let broker = open_dir(dir.path());
    let stop = StopHandle::new();
    let (sender, receiver) = broker.channel("c", Utf8).open()?;
    let ticks = broker.memory_topic::<u8>("ticks").create()?;
    let [log, jobs] = [broker.topic("log").create()?, broker.topic("jobs").create()?];
    let queue = broker.queue("workers").topic("jobs").build()?;
    let mut screen = ticks.consumer();
    let mut reader = log.consumer(Start::Earliest).build()?;
    let stopped = stop.clone();
    let mut next = move |timeout| {
        Select::new()
            .on(receiver.recv_async(), |value| value.expect("a value").ack().map(|_| 0))
            .on(screen.recv_async(), |_| Ok(1))
            .on(reader.poll_async(), |batch| batch.map(|_| 2))
            .on(queue.take_async(), |job| job?.ack().map(|()| 3))
            .on(stopped.stopped(), |()| Ok(4))
            .wait_timeout(timeout)
    };
    for source in 0..5 {
        assert!(next(SHORT_TIMEOUT).is_none());
        let selecting = spawn_asleep(move || (next(Duration::MAX), next));
        match source {
            0 => sender.send(String::new())?,
            1 => ticks.producer()?.send(0)?,
            2 => drop(log.producer()?.produce(Record::new(""))?),
            3 => drop(jobs.producer()?.produce(Record::new(""))?),
            _ => stop.stop(),
        }
        let chosen;
        (chosen, next) = join_thread("the select", selecting);
        assert_eq!(chosen.transpose()?, Some(source));
    }
    Ok(())
}

#[test]
fn select_is_fair_unless_it_is_biased() {
    let count_firsts = |new: fn() -> Select<'static, bool>| {
        (0..200).filter(|_| new().on(async {}, |()| true).on(async {}, |()| false).wait()).count()
    };
    assert!((40..160).contains(&count_firsts(Select::new)));
    assert_eq!(count_firsts(Select::biased), 200);
}

#[cfg(feature = "stream")]
#[test]
fn abandoned_stream_holds_up_no_value() -> Result<()> {
    use futures_util::StreamExt;
    for (sender, receiver) in both_kinds()? {
        let mut stream = receiver.clone();
        drop(Waiter::new(stream.next()));
        let waiter = Waiter::new(receiver.recv_async());
        sender.send("1".into())?;
        assert!(waiter.is_woken());
        assert_eq!(block_on(stream.next()).expect("an open channel")?.ack()?, "1");
    }
    Ok(())
}
