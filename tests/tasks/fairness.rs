//! Tests that a task whose async calls are always ready lets a timer on the same thread fire.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{FutureExt, StreamExt};
use headwater::{Acks, Broker, OnFull, Record, Start, codec::Utf8};

use crate::support::{backlog, run};

/// The number of records in a backlog. With `work` for each, a fair loop sees a tick for every 128.
pub(crate) const BACKLOG: u64 = 1_500;
const TICKS: u64 = 5;

/// Keeps the thread busy, so that a thread's budget of calls lasts for more than a tick.
pub(crate) fn work() {
    let started = Instant::now();
    while started.elapsed() < Duration::from_micros(20) {
        std::hint::spin_loop();
    }
}

/// Starts a task that counts the ticks of a 1 ms timer.
fn start_timer() -> Arc<AtomicU64> {
    let ticks = Arc::new(AtomicU64::new(0));
    let theirs = Arc::clone(&ticks);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            theirs.fetch_add(1, Ordering::SeqCst);
        }
    });
    ticks
}

/// Repeats a call and some work, and asserts that the timer fires `TICKS` times before the backlog is drained.
macro_rules! assert_fair {
    ($call:expr) => {{
        let (ticks, mut calls) = (start_timer(), 0);
        while ticks.load(Ordering::SeqCst) < TICKS {
            assert!(calls < BACKLOG, "`{}` starved the timer: {ticks:?} ticks", stringify!($call));
            let _ = $call;
            work();
            calls += 1;
        }
    }};
}

#[test]
fn timer_keeps_firing_while_consumers_drain_a_backlog() {
    run(async {
        let (broker, topic) = backlog(1, BACKLOG).await?;
        let reader = || topic.consumer(Start::Earliest).max_poll_records(1).build();
        let (mut plain, mut events, mut typed) = (reader()?, reader()?, reader()?.typed::<String, _>(Utf8));
        assert_fair!(plain.poll_async().await?);
        assert_fair!(events.poll_event_async().await?);
        assert_fair!(typed.poll_async().await?);

        let mut member = broker.consumer("g", Start::Earliest).topics(["t"]).commit_acks(Acks::Appended).build()?;
        assert_fair!(member.commit_offsets_async(member.positions()).await?);
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_a_slow_consumer_drains_a_short_backlog() {
    run(async {
        let (_broker, topic) = backlog(1, 60).await?;
        let (mut consumer, ticks) = (topic.consumer(Start::Earliest).max_poll_records(1).build()?, start_timer());
        for _ in 0..60 {
            assert_eq!(consumer.poll_async().await?.len(), 1);
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(ticks.load(Ordering::SeqCst) >= TICKS);
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_a_channel_is_ready() {
    run(async {
        let (sender, receiver) = headwater::channel::bounded(1 << 14);
        assert_fair!(sender.send_async(1).await?);
        assert_fair!(sender.send_batch_async(&mut vec![1; 5]).await?);
        assert_fair!(sender.reserve_async().await?);
        assert_fair!(receiver.recv_async().await?);
        assert_fair!(receiver.recv_batch_async(1).await?);
        let (_open, empty) = headwater::channel::bounded::<u8>(1);
        assert_fair!(tokio::select! { biased; _ = empty.recv_async() => {}, _ = receiver.recv_async() => {} });
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_merged_sends_are_ready() {
    run(async {
        let (ticks, (sender, _receiver)) = (start_timer(), headwater::channel::unbounded());
        let send = |number| {
            work();
            assert!(number < 10 * BACKLOG, "the sends starved the timer");
            sender.send_async(())
        };
        let numbers = (0..).take_while(|_| ticks.load(Ordering::SeqCst) < TICKS);
        futures_util::stream::iter(numbers.map(send)).buffer_unordered(8).count().await;
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_beside_several_busy_senders() {
    run(async {
        let (ticks, (sender, receiver)) = (start_timer(), headwater::channel::unbounded());
        let tasks = [(); 3].map(|()| {
            let (ticks, sender) = (Arc::clone(&ticks), sender.clone());
            tokio::spawn(async move {
                while ticks.load(Ordering::SeqCst) < TICKS && sender.send_async(()).await.is_ok() {
                    work();
                }
            })
        });
        futures_util::future::try_join_all(tasks).await?;
        // A tick takes two turns of each task: one to fire the timer, and one to run the task that counts it.
        assert!(receiver.lag()? < 3 * 2 * 2 * 128 * (TICKS + 1), "{:?} sends", receiver.lag());
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_a_task_selects_over_two_backlogs() {
    run(async {
        let (_broker, topic) = backlog(1, BACKLOG).await?;
        let reader = || topic.consumer(Start::Earliest).max_poll_records(1).build();
        let (mut readers, mut read) = ([reader()?, reader()?], 0);
        let [one, other] = &mut readers;
        assert_fair!(tokio::select! {
            batch = one.poll_async() => read += batch?.len() as u64,
            batch = other.poll_async() => read += batch?.len() as u64,
        });
        assert_eq!(one.lag() + other.lag() + read, 2 * BACKLOG, "a cancelled poll took records");
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_producers_send() {
    run(async {
        let (_broker, topic) = backlog(1, 1).await?;
        let mut producer = topic.producer_builder().acks(Acks::Appended).build()?;
        assert_fair!(producer.send_async(Record::new("v")).await?);
        assert_fair!(producer.send_batch_async(&[Record::new("v")]).await?);
        assert_fair!(producer.produce_nowait(Record::new("v"))?.await?);
        assert_fair!(producer.flush_async().await?);
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_workers_drain_a_queue() {
    run(async {
        let (broker, _topic) = backlog(1, 3 * BACKLOG).await?;
        let queue = broker.queue("q").topic("t").ack_durability(Acks::Appended).build()?;
        let mut jobs = queue.take_batch(2 * BACKLOG as usize, Duration::ZERO)?;
        assert_fair!(queue.take_async().await?);
        assert_fair!(jobs.pop().expect("a job").ack_async().await?);
        assert_fair!(jobs.pop().expect("a job").retry_async().await?);
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_memory_topics_and_queues_are_ready() {
    run(async {
        let broker = Broker::in_memory()?;
        let topic = broker.memory_topic::<u64>("t").capacity(1 << 14).on_full(OnFull::Reject).create()?;
        let (mut consumer, mut producer, mut values) = (topic.consumer(), topic.producer()?, Vec::new());
        producer.send_slice(&[0; 2 * BACKLOG as usize]).expect("capacity");
        assert_fair!(consumer.recv_async().await?);
        assert_fair!(consumer.recv_batch_async(&mut values, 1).await?);
        assert_fair!(producer.send_async(1).await?);
        assert_fair!(producer.send_batch_async(&mut vec![1]).await?);
        assert_fair!(producer.send_slice_async(&mut &[1][..]).await?);
        assert_fair!(producer.reserve_async().await?);
        assert_fair!((producer.send(1)?, consumer.poll_async(|_| ()).await?));
        Ok(())
    });
}

#[test]
fn timer_keeps_firing_while_a_channel_has_room_in_memory() {
    run(async {
        let channel = Broker::in_memory()?.channel("c", headwater::codec::Bytes);
        let (sender, receiver) = channel.memory_first(1 << 20, std::time::Duration::MAX).open()?;
        sender.send_batch(&mut vec![Vec::new(); BACKLOG as usize])?;
        assert_fair!(sender.send_async(Vec::new()).await?);
        assert_fair!(receiver.recv_async().await?.ack_async().await?);
        Ok(())
    });
}

#[cfg(feature = "stream")]
#[test]
fn timer_keeps_firing_while_streams_are_ready() {
    run(async {
        let (broker, topic) = backlog(1, BACKLOG).await?;
        let mut records = topic.consumer(Start::Earliest).build()?.into_stream();
        assert_fair!(records.next().await.expect("a record")?);
        let mut jobs = broker.queue("q").topic("t").build()?.stream();
        assert_fair!(jobs.next().await.expect("a job")?);

        let topic = broker.memory_topic::<u64>("m").capacity(1 << 14).create()?;
        let mut values = topic.consumer();
        topic.producer()?.send_slice(&[0; BACKLOG as usize]).expect("capacity");
        assert_fair!(values.next().await.expect("a value"));
        Ok(())
    });
}

#[test]
fn busy_tasks_all_make_progress() {
    for tasks in [2, 3, 4, 5] {
        run(async move {
            let (_broker, topic) = backlog(1, 1).await?;
            let started = Arc::new(AtomicU64::new(0));
            let busy = (0..tasks).map(|_| {
                let (producer, started) = (topic.producer(), Arc::clone(&started));
                tokio::spawn(async move {
                    let (mut producer, mut rounds) = (producer?, 0);
                    while started.load(Ordering::SeqCst) < tasks {
                        producer.flush_async().await?;
                        work();
                        rounds += 1;
                        started.fetch_add(u64::from(rounds == 5), Ordering::SeqCst);
                        assert!(rounds < 10_000, "another task is starved");
                    }
                    anyhow::Ok(())
                })
            });
            for task in Vec::from_iter(busy) {
                task.await??;
            }
            Ok(())
        });
    }
}

#[test]
fn now_or_never_sees_every_value_that_is_ready() {
    let topic = Broker::in_memory().expect("a broker").memory_topic::<u64>("t").create().expect("a topic");
    let mut consumer = topic.consumer();
    topic.producer().expect("a producer").send_slice(&[0, 1, 2, 3]).expect("capacity");
    for value in 0..4 {
        assert_eq!(consumer.recv_async().now_or_never(), Some(Ok(value)));
        work();
    }
}

#[test]
fn now_or_never_sees_the_records_and_jobs_of_new_handles() {
    run(async {
        let (broker, _topic) = backlog(1, 1).await?;
        for name in (0..20).map(|number| format!("u{number}")) {
            let member = broker.consumer(&name, Start::Earliest).topics_matching(&name);
            let mut member = member.commit_acks(Acks::Appended).build()?;
            broker.topic(&name).create()?.producer()?.produce(Record::new("v"))?;
            let batch = member.poll_async().now_or_never().expect("a record is ready")?;
            batch.commit_async().now_or_never().expect("the commit needs no fsync")?;
            let queue = broker.queue(&format!("q{name}")).topic("t").build()?;
            assert_eq!(queue.take_async().now_or_never().expect("a job is ready")?.offset(), 0);
        }
        Ok(())
    });
}

/// Returns a consumer with `BACKLOG` values, and a handle that has not been stopped.
fn values_and_stop() -> anyhow::Result<(headwater::memory::Consumer<u64>, headwater::StopHandle)> {
    let topic = Broker::in_memory()?.memory_topic("values").capacity(1 << 14).create()?;
    let consumer = topic.consumer();
    topic.producer()?.send_batch(&mut Vec::from_iter(0..BACKLOG))?;
    Ok((consumer, headwater::StopHandle::new()))
}

#[tokio::test]
async fn biased_select_drains_before_it_stops() -> anyhow::Result<()> {
    let (mut first, stop) = values_and_stop()?;
    let (mut second, unused) = values_and_stop()?;
    let ticks = start_timer();
    stop.stop();
    loop {
        tokio::select! {
            biased;
            Ok(_) = first.recv_async() => work(),
            Ok(_) = std::future::poll_fn(|cx| second.poll_recv(cx)) => work(),
            () = unused.stopped() => unreachable!(),
            () = stop.stopped() => break,
        }
    }
    assert_eq!((first.lag(), second.lag()), (0, 0));
    assert!(ticks.load(Ordering::SeqCst) >= TICKS);
    Ok(())
}

#[tokio::test]
async fn stop_in_the_first_branch_wins_at_once() -> anyhow::Result<()> {
    let (mut values, stop) = values_and_stop()?;
    let stopper = stop.clone();
    tokio::spawn(async move { stopper.stop() });
    loop {
        tokio::select! {
            biased;
            () = stop.stopped() => return Ok(()),
            _ = values.recv_async() => assert!(!stop.is_stopped()),
        }
        work();
    }
}

#[tokio::test]
async fn stop_ends_a_branch_that_is_a_busy_loop() -> anyhow::Result<()> {
    let (mut values, stop) = values_and_stop()?;
    stop.stop();
    tokio::select! {
        biased;
        () = async { while values.recv_async().await.is_ok() { work() } } => panic!("the loop ran to its end"),
        () = stop.stopped() => Ok(()),
    }
}

#[tokio::test]
async fn finished_or_cancelled_call_does_not_delay_a_stop() -> anyhow::Result<()> {
    let (mut values, stop) = values_and_stop()?;
    let mut producer = Broker::in_memory()?.topic("events").create()?.producer()?;
    stop.stop();
    for _ in 0..BACKLOG {
        work();
        tokio::select! { biased; _ = values.recv_async() => {}, () = async {} => {} }
        producer.produce_nowait(headwater::Record::new(""))?.await?;
        assert!(tokio::select! { biased; () = stop.stopped() => true, () = async {} => false });
    }
    Ok(())
}
