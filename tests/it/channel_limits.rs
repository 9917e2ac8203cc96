//! A durable channel's runs of values, its acks in the background, and its limits.

use std::time::Duration;

use anyhow::Result;
use headwater::channel::{Receiver, RecvError, SendError};
use headwater::codec::{Bytes, Utf8};
use headwater::fs::simulated::OpKind;
use headwater::time::Clock;
use headwater::{Acks, Alert, Backoff, Broker, JobAction, JobKey, Start, Timestamp};

use crate::support::{
    Gate, TEST_TIMEOUT, directory, join_thread, numbered, open_dir, open_on, segments, simulated_fs, small_topic,
    wait_until,
};
use crate::waiting::Waiter;

fn drain(receiver: &Receiver<String>) -> Result<Vec<String>> {
    let mut values = Vec::new();
    while let Some(batch) = receiver.recv_batch_timeout(1000, Duration::ZERO)? {
        values.extend(batch.ack()?);
    }
    Ok(values)
}

fn problems(alerts: impl Iterator<Item = Alert>) -> Vec<String> {
    alerts.filter(|alert| matches!(alert, Alert::QueueProblem { .. })).map(|alert| alert.to_string()).collect()
}

#[test]
fn receivers_hold_a_million_values_and_are_then_told_the_limit() -> Result<()> {
    let (sender, receiver) = Broker::in_memory()?.channel("c", Bytes).acks(Acks::Appended).open()?;
    (0..101).try_for_each(|_| sender.send_batch(&mut vec![Vec::new(); 10_000]))?;
    let held = receiver.recv_batch(usize::MAX)?;
    assert_eq!(held.len(), 1_000_000);
    let is_limit = |error: RecvError| error.to_string().contains("max_in_flight");
    assert!(receiver.try_recv().is_err_and(is_limit));
    assert!(crate::support::block_on(receiver.recv_async()).is_err_and(is_limit));
    held.ack()?;
    assert_eq!(receiver.recv_batch(usize::MAX)?.ack()?.len(), 10_000);
    Ok(())
}

#[test]
fn receivers_wait_at_their_own_limit_and_one_alert_says_so() -> Result<()> {
    let broker = Broker::in_memory()?;
    let mut alerts = broker.alerts()?;
    let (sender, receiver) = broker.channel("c", Utf8).queue(|it| it.max_in_flight(2)).open()?;
    sender.send_batch(&mut numbered(0..3))?;
    let held = receiver.recv_batch(9)?;
    assert!(receiver.try_recv()?.is_none());
    let mut waiting = Waiter::new(receiver.recv_async());
    held.ack()?;
    assert_eq!(*waiting.poll().expect("the ack has made room")?, numbered(2..3)[0]);
    let problems = problems(alerts.try_iter().flatten());
    assert!(matches!(&problems[..], [problem] if problem.contains("max_in_flight")), "{problems:?}");
    Ok(())
}

#[test]
fn alert_names_the_lower_limit_of_a_job_queue_with_the_same_name() -> Result<()> {
    let broker = Broker::in_memory()?;
    let mut alerts = broker.alerts()?;
    let (sender, receiver) = broker.channel("c", Bytes).open()?;
    let queue = broker.queue("c").topic("c").build()?;
    assert!(queue.take(Duration::ZERO)?.is_none());
    sender.send_batch(&mut vec![Vec::new(); 10_001])?;
    let held = receiver.recv_batch(usize::MAX)?;
    assert!(held.len() == 10_000 && receiver.try_recv()?.is_none() && receiver.try_recv()?.is_none());
    let problems = problems(alerts.try_iter().flatten());
    assert!(matches!(&problems[..], [problem] if problem.contains("10000 jobs")), "{problems:?}");
    Ok(held.ack().map(drop)?)
}

#[test]
fn values_of_one_batch_can_be_cancelled_dropped_and_acked() -> Result<()> {
    let broker = Broker::in_memory()?;
    let (sender, receiver) = broker.channel("c", Utf8).queue(|it| it.backoff(Backoff::fixed(TEST_TIMEOUT))).open()?;
    sender.send_batch(&mut numbered(0..6))?;
    let (_, mut receipt) = receiver.recv_batch(99)?.into_parts();
    let queue = broker.queue("c").topic("c").build()?;
    drop(receipt.split_off(5));
    queue.job(JobKey::Position { topic: None, partition: 0, offset: 3 }, JobAction::Cancel)?;
    let error = receipt.ack().expect_err("one is cancelled");
    assert!(matches!(error, headwater::Error::DeliveryExpired { offset: 3, .. }), "{error}");
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.acked, metrics.delayed, metrics.in_flight, metrics.ready), (4, 1, 0, 0));
    Ok(())
}

#[test]
fn dropped_batch_comes_again_in_order() -> Result<()> {
    let backoff = Backoff::exponential(Duration::from_millis(50), TEST_TIMEOUT);
    let (sender, receiver) = Broker::in_memory()?.channel("c", Utf8).queue(|it| it.backoff(backoff)).open()?;
    sender.send_batch(&mut numbered(0..50))?;
    drop(receiver.recv_batch(50)?);
    let values = receiver.iter().take(50).map(|value| Ok(value?.ack()?));
    assert_eq!(values.collect::<Result<Vec<_>>>()?, numbered(0..50));
    Ok(())
}

#[test]
fn delivery_limit_counts_the_first_delivery_of_a_batch() -> Result<()> {
    let fs = simulated_fs();
    let open = |fs| open_on(fs).channel("c", Utf8).queue(|it| it.dead_letter("dead").max_deliveries(1)).open();
    let (sender, receiver) = open(&fs)?;
    sender.send_batch(&mut numbered(0..3))?;
    let _held = receiver.recv_batch(2)?;
    let killed = fs.kill();
    assert_eq!(drain(&open(&killed)?.1)?, numbered(2..3));
    Ok(())
}

#[test]
fn power_cut_during_background_acks_loses_nothing_and_repeats_at_most_their_limit() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    small_topic(&broker, "c");
    let (sender, receiver) = broker.channel("c", Utf8).background_acks(10).open()?;
    sender.send_batch(&mut numbered(0..120))?;
    let (mut acked, mut most_repeats) = (0, 0);
    for batch in [1, 1, 3, 1, 12, 1, 1, 1, 7, 2].repeat(4) {
        acked += receiver.recv_batch(batch)?.ack()?.len();
        let left = drain(&open_on(&fs.crash_keeping(|_| false)).channel("c", Utf8).open_receiver()?)?;
        let first = 120 - left.len();
        assert!(
            left == numbered(first..120) && (acked.saturating_sub(10)..=acked).contains(&first),
            "{acked}: {left:?}"
        );
        most_repeats = most_repeats.max(acked - first);
    }
    assert!(most_repeats > 0, "every ack has waited for an fsync");
    Ok(())
}

#[test]
fn background_ack_waits_once_its_limit_is_at_risk() -> Result<()> {
    let fs = simulated_fs().with_threads();
    let (sender, receiver) = open_on(&fs).channel("c", Utf8).background_acks(10).open()?;
    sender.send_batch(&mut numbered(0..30))?;
    // This batch exceeds the limit, and so is synced.
    receiver.recv_batch(11)?.ack()?;
    let gate = Gate::hold(&fs, OpKind::SyncData, |_| true);
    (0..10).try_for_each(|_| receiver.recv()?.ack().map(drop).map_err(anyhow::Error::from))?;
    let eleventh = receiver.recv()?;
    let acking = crate::memory_support::spawn_asleep(move || eleventh.ack());
    assert!(!acking.is_finished());
    gate.open();
    Ok(join_thread("the ack", acking).map(drop)?)
}

#[test]
fn group_that_keeps_acked_values_counts_against_the_size_limit_and_is_named() -> Result<()> {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = crate::support::builder_on(&simulated_fs()).clock(clock.clone()).open()?;
    let mut alerts = broker.alerts()?;
    let (sender, receiver) = broker.channel("c", Bytes).max_bytes(2 << 20).open()?;
    sender.send(Vec::new())?;
    let mut look = broker.consumer("debug", Start::Earliest).topics(["c"]).build()?;
    look.poll(TEST_TIMEOUT)?.expect("a value").commit()?;
    drop(look);
    receiver.recv()?.ack()?;
    let pass = || sender.try_send(vec![0; 100_000]).map(|()| receiver.recv().expect("a value").ack());
    assert_eq!((0..100).take_while(|_| pass().is_ok()).count(), 21);
    assert!(problems(alerts.try_iter().flatten()).is_empty(), "the group may still be reading");
    clock.advance(Duration::from_secs(10));
    assert!((0..2).all(|_| matches!(pass(), Err(SendError::Full(_)))));
    let problems = problems(alerts.try_iter().flatten());
    assert!(matches!(&problems[..], [problem] if problem.contains("\"debug\"")), "{problems:?}");
    broker.group("debug").delete()?;
    assert!((0..100).all(|_| pass().is_ok()));
    Ok(())
}

#[test]
fn lowered_size_limit_shrinks_the_active_segment_too() -> Result<()> {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    broker.channel("c", Bytes).max_bytes(256 << 20).open_sender()?.send(Vec::new())?;
    let (sender, receiver) = broker.channel("c", Bytes).max_bytes(2 << 20).open()?;
    for _ in 0..100 {
        sender.send(vec![0; 100_000])?;
        receiver.recv()?.ack()?;
    }
    let topic = broker.topic("c").open()?;
    wait_until("the deletion", || broker.housekeep().is_ok() && topic.offsets(0).expect("the offsets").start > 70);
    assert!(segments(&fs, &topic).iter().all(|path| fs.read_file(path).is_ok_and(|bytes| bytes.len() <= 2 << 20)));
    Ok(())
}

#[test]
fn second_open_of_a_directory_points_to_the_first_broker() -> Result<()> {
    let dir = directory();
    let _first = open_dir(dir.path()).channel("first", Utf8).open()?;
    let error = Broker::open(dir.path()).expect_err("the directory is locked").to_string();
    assert!(error.contains("clones of that `Broker`") && error.contains("channels"), "{error}");
    Ok(())
}

#[test]
fn send_that_the_disk_budget_refuses_is_rejected_here_and_remotely() -> Result<()> {
    let check = |broker: &Broker, name: &str| {
        let (sender, receiver) = broker.channel(name, Bytes).open()?;
        let mut values = vec![vec![7; 300_000]; 200];
        let refused = sender.send_batch(&mut values);
        assert!(matches!(&refused, Err(SendError::Rejected(_, error)) if error.is_full()), "{refused:?}");
        let refused = sender.send(vec![7; 300_000]);
        assert!(matches!(&refused, Err(SendError::Rejected(_, error)) if error.is_full()), "{refused:?}");
        assert_eq!(receiver.lag()?, 200 - values.len() as u64, "exactly the unsent values are left");
        anyhow::Ok(())
    };
    let open = || crate::support::builder_on(&simulated_fs()).disk_budget(32 << 20).open();
    check(&open()?, "local")?;
    #[cfg(feature = "network")]
    {
        let owner = open()?;
        let listener = owner.listen("127.0.0.1:0")?;
        check(&Broker::connect([listener.addr().to_string()]).insecure().open()?, "remote")?;
    }
    Ok(())
}
