//! Unbounded channels, batches, permits and closing, on each kind of channel.

use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::channel::{self, Receiver, RecvError, SendError, Sender};
use headwater::codec::{Bytes, Utf8};
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Backoff, Broker, Record};

use crate::memory_support::spawn_asleep;
use crate::support::{TEST_TIMEOUT, block_on, join_thread, open_on, simulated_fs};
use crate::waiting::Waiter;

fn all_kinds() -> Result<[(Sender<String>, Receiver<String>); 3]> {
    Ok([channel::bounded(5), channel::unbounded(), Broker::in_memory()?.channel("c", Utf8).open()?])
}

fn texts(words: &str) -> Vec<String> {
    words.split_whitespace().map(String::from).collect()
}

#[test]
fn batches_keep_the_order_and_their_limit() -> Result<()> {
    for (sender, receiver) in all_kinds()? {
        let [mut first, mut second] = [texts("a b c"), texts("d e")];
        sender.send_batch(&mut first)?;
        block_on(sender.send_batch_async(&mut second))?;
        sender.send_batch(&mut Vec::new())?;
        assert!(first.is_empty() && second.is_empty() && !receiver.is_empty()? && !sender.is_empty()?);
        assert!(receiver.recv_batch(0)?.ack()?.is_empty());
        assert_eq!(receiver.recv_batch(2)?.ack()?, texts("a b"));
        assert_eq!(block_on(block_on(receiver.recv_batch_async(usize::MAX))?.ack_async())?, texts("c d e"));
        assert!(receiver.recv_batch_timeout(9, Duration::ZERO)?.is_none() && receiver.is_empty()?);
    }
    Ok(())
}

#[test]
fn batch_that_is_cancelled_or_closed_keeps_the_unsent_values() -> Result<()> {
    let (sender, receiver) = channel::bounded(2);
    let mut values = vec![1, 2, 3, 4, 5];
    drop(Waiter::new(sender.send_batch_async(&mut values)));
    assert_eq!((receiver.recv_batch(9)?.ack()?, &values[..]), (vec![1, 2], &[3, 4, 5][..]));
    let sending = spawn_asleep(move || (sender.send_batch(&mut values), values));
    receiver.close();
    let (sent, left) = join_thread("the sender", sending);
    assert!(matches!(sent, Err(SendError::Closed(()))));
    assert_eq!((receiver.recv_batch(9)?.ack()?, left), (vec![3, 4], vec![5]));
    Ok(())
}

#[test]
fn durable_batch_takes_one_fsync_to_send_and_one_to_ack() -> Result<()> {
    let fs = simulated_fs();
    let (sender, receiver) = open_on(&fs).channel("c", Utf8).open()?;
    // The first batches create the files.
    for _ in 0..3 {
        sender.send_batch(&mut vec![String::new(); 100])?;
        receiver.recv_batch(100)?.ack()?;
    }
    let fsyncs = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counter = fsyncs.clone();
    fs.on_operation(move |_, operation| {
        counter.fetch_add(usize::from(operation.kind == OpKind::SyncData), std::sync::atomic::Ordering::Relaxed);
    });
    let count = || fsyncs.swap(0, std::sync::atomic::Ordering::Relaxed);
    sender.send_batch(&mut vec![String::new(); 100])?;
    assert_eq!(count(), 1);
    let batch = receiver.recv_batch(100)?;
    count();
    assert_eq!((batch.ack()?.len(), count()), (100, 1));
    Ok(())
}

#[test]
fn part_of_a_batch_without_an_ack_survives_a_power_cut() -> Result<()> {
    let fs = simulated_fs();
    let (sender, receiver) = open_on(&fs).channel("c", Utf8).open()?;
    sender.send_batch(&mut texts("a b c d"))?;
    let (_, mut receipt) = receiver.recv_batch(9)?.into_parts();
    receipt.split_off(9).ack()?;
    let _held = receipt.split_off(2);
    receipt.ack()?;
    let receiver = open_on(&fs.crash(1)).channel("c", Utf8).open_receiver()?;
    assert_eq!(receiver.recv_batch(9)?.ack()?, texts("c d"));
    Ok(())
}

#[test]
fn failed_durable_batch_shows_what_was_stored() -> Result<()> {
    let fs = simulated_fs();
    let (sender, receiver) = open_on(&fs).channel("c", Bytes).open()?;
    // The values before the oversized one exceed a stored batch.
    let mut values = vec![vec![0; 600_000], vec![1; 600_000], vec![2], vec![3; 2 << 20], vec![4]];
    assert!(matches!(sender.send_batch(&mut values), Err(SendError::Rejected(..))));
    assert_eq!(Vec::from_iter(values.iter().map(|value| value[0])), [3, 4]);
    assert_eq!(Vec::from_iter(receiver.recv_batch(9)?.ack()?.iter().map(|value| value[0])), [0, 1, 2]);
    fs.fail(Fault::forever(FaultKind::Eio).only(OpKind::SyncData));
    let mut values = vec![vec![5], vec![6]];
    assert!(matches!(sender.send_batch(&mut values), Err(SendError::Unconfirmed(..))));
    assert_eq!(values.len(), 2);
    assert!(matches!(sender.send(vec![7]), Err(SendError::Rejected(..))), "a failed partition takes nothing");
    Ok(())
}

#[test]
fn batch_ends_before_a_value_that_cannot_be_decoded() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (_, receiver) = broker.channel("c", Utf8).queue(|it| it.backoff(Backoff::fixed(TEST_TIMEOUT))).open()?;
    broker.topic("c").open()?.producer()?.send_batch(&[Record::new("a"), Record::new(b"\xff"), Record::new("b")])?;
    assert_eq!(receiver.recv_batch(9)?.ack()?, texts("a"));
    assert!(matches!(receiver.recv_batch(9), Err(RecvError::Failed(error)) if error.kind() == "codec"));
    assert_eq!((receiver.recv_batch(9)?.ack()?, receiver.lag()?), (texts("b"), 0));
    Ok(())
}

#[test]
fn permit_holds_up_no_other_value() -> Result<()> {
    for (sender, receiver) in all_kinds()? {
        let [first, second] = [sender.reserve()?, block_on(sender.reserve_async())?];
        sender.send("a".into())?;
        assert_eq!(receiver.recv()?.ack()?, "a");
        block_on(second.send_async("b".into()))?;
        first.send("c".into())?;
        assert_eq!(receiver.recv_batch(9)?.ack()?, texts("b c"));
    }
    Ok(())
}

#[test]
fn permits_count_against_the_capacity_until_they_are_dropped() -> Result<()> {
    let (sender, receiver) = channel::bounded(3);
    let [first, second] = [sender.reserve()?, sender.reserve()?];
    sender.try_send(1)?;
    assert!(matches!(sender.try_send(2), Err(SendError::Full(2))));
    let mut waiting = Waiter::new(sender.reserve_async());
    drop(first);
    assert!(waiting.is_woken());
    waiting.poll().expect("the freed slot")?.send(3)?;
    receiver.close();
    assert!(matches!(second.send(4), Err(SendError::Closed(4))) && sender.reserve().is_err());
    assert_eq!(receiver.recv_batch(9)?.ack()?, [1, 3]);
    Ok(())
}

#[test]
fn large_batch_waits_for_the_size_limit() -> Result<()> {
    let (sender, receiver) = Broker::in_memory()?.channel("c", Bytes).max_bytes(2 << 20).open()?;
    let sending = std::thread::spawn(move || sender.send_batch(&mut vec![vec![0; 100_000]; 200]));
    for _ in 0..200 {
        let value = receiver.recv()?;
        assert!(receiver.lag()? <= 2 * 21);
        value.ack()?;
    }
    Ok(join_thread("the sender", sending)?)
}

#[test]
fn reserve_waits_for_the_size_limit() -> Result<()> {
    let (sender, receiver) = Broker::in_memory()?.channel("c", Bytes).max_bytes(2 << 20).open()?;
    sender.send_batch(&mut vec![vec![0; 800_000]; 3])?;
    let mut waiting = Waiter::new(sender.reserve_async());
    receiver.recv()?.ack()?;
    Ok(waiting.poll().expect("room")?.send(vec![1])?)
}

#[test]
fn close_ends_the_clones_of_a_receiver_and_loses_no_value() -> Result<()> {
    for (sender, receiver) in all_kinds()? {
        let clone = receiver.clone();
        let blocked = spawn_asleep(move || clone.iter().count());
        let mut task = Waiter::new(receiver.recv_batch_async(1));
        assert!(!receiver.is_closed());
        receiver.close();
        assert!(receiver.is_closed() && task.is_woken() && matches!(task.poll(), Some(Err(RecvError::Closed))));
        assert_eq!(join_thread("the clone", blocked), 0);
        // A value is refused, or it stays on disk.
        assert_eq!(u64::from(sender.send("late".into()).is_ok()), sender.lag()?);
    }
    Ok(())
}

#[test]
fn deadline_in_the_past_still_gets_a_ready_value() -> Result<()> {
    for (sender, receiver) in all_kinds()? {
        let deadline = Instant::now() + Duration::from_millis(5);
        assert!(receiver.recv_deadline(deadline)?.is_none() && Instant::now() >= deadline);
        sender.send("a".into())?;
        assert!(receiver.recv_deadline(deadline)?.is_some());
    }
    Ok(())
}

#[test]
fn every_waiting_sender_gets_its_turn_beside_a_busy_one() -> Result<()> {
    let (sender, receiver) = channel::bounded(4);
    (0..4).try_for_each(|_| sender.send(0))?;
    let mut line = Vec::from_iter((1..=20).map(|value| Waiter::new(sender.send_async(value))));
    for _ in 0..20 {
        receiver.recv()?.ack()?;
        drop(Waiter::new(sender.send_async(0)));
        assert!(line.remove(0).poll().is_some());
    }
    Ok(())
}

#[test]
fn first_sender_in_line_keeps_a_slot_although_others_run_before_it() -> Result<()> {
    let (sender, receiver) = channel::bounded(2);
    sender.send_batch(&mut vec![0, 0])?;
    let [mut first, mut second] = [1, 2].map(|value| Waiter::new(sender.send_async(value)));
    receiver.recv_batch(2)?.ack()?;
    block_on(sender.send_async(3))?;
    assert!(second.poll().is_none() && first.poll().is_some());
    assert_eq!(receiver.recv_batch(2)?.ack()?, [3, 1]);
    assert!(second.is_woken());
    Ok(())
}

#[test]
fn values_of_256_kib_fit_the_stack_of_a_main_thread() -> Result<()> {
    let thread = || std::thread::Builder::new().stack_size(8 << 20);
    for (sender, receiver) in [channel::bounded(4), channel::unbounded()] {
        let sending = thread().spawn(move || (0..40).all(|byte| sender.send([byte; 256 << 10]).is_ok()))?;
        let receiving =
            thread().spawn(move || (0..40_u8).all(|byte| receiver.recv().is_ok_and(|value| value[9] == byte)))?;
        assert!(sending.join().is_ok_and(|all| all) && receiving.join().is_ok_and(|all| all));
    }
    Ok(())
}

#[test]
fn futures_are_send_and_sync() -> Result<()> {
    fn finish<F: Future + Send + Sync>(future: F) -> F::Output {
        block_on(future)
    }
    let (sender, receiver) = channel::bounded(4);
    finish(sender.send_async(1))?;
    finish(finish(sender.reserve_async())?.send_async(2))?;
    finish(sender.send_batch_async(&mut vec![3]))?;
    assert_eq!(finish(finish(receiver.recv_async())?.ack_async())?, 1);
    finish(finish(receiver.recv_batch_async(9))?.into_parts().1.ack_async())?;
    receiver.close();
    finish(sender.closed());
    Ok(())
}
