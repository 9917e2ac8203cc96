//! Which waiters a value or a free slot wakes. The tests poll futures by hand and count their wake-ups.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use headwater::{Broker, Record, channel};

use crate::memory_support::{spawn_asleep, topic};
use crate::support::{CountingWaker, FOREVER, block_on, join_thread};

/// A future that is waiting, and knows whether it has been woken since.
pub(crate) struct Waiter<'a, R> {
    future: Pin<Box<dyn Future<Output = R> + 'a>>,
    wakes: Arc<CountingWaker>,
}

impl<'a, R> Waiter<'a, R> {
    pub(crate) fn new(future: impl Future<Output = R> + 'a) -> Self {
        let mut waiter = Self { future: Box::pin(future), wakes: Arc::default() };
        assert!(waiter.poll().is_none(), "the call should have to wait");
        waiter
    }

    pub(crate) fn is_woken(&self) -> bool {
        self.wakes.times() > 0
    }

    /// Polls the future until it is ready, or pending for another reason than a yield.
    pub(crate) fn poll(&mut self) -> Option<R> {
        loop {
            self.wakes = Arc::default();
            match self.future.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&self.wakes)))) {
                Poll::Ready(output) => return Some(output),
                Poll::Pending if self.is_woken() => {}
                Poll::Pending => return None,
            }
        }
    }
}

fn woken<R>(waiters: &[Waiter<'_, R>]) -> Vec<usize> {
    (0..waiters.len()).filter(|index| waiters[*index].is_woken()).collect()
}

#[test]
fn each_free_slot_wakes_the_next_producer() -> anyhow::Result<()> {
    let topic = topic(4);
    let mut consumer = topic.group("g").join();
    topic.producer()?.send_slice(&[0; 4])?;
    let mut producers = (0..5).map(|_| topic.producer()).collect::<Result<Vec<_>, _>>()?;
    let waiters = Vec::from_iter(producers.iter_mut().map(|producer| Waiter::new(producer.send_async(1))));
    consumer.recv()?;
    assert_eq!(woken(&waiters), [0]);
    assert_eq!(consumer.recv_batch(&mut Vec::new(), 2, Duration::ZERO)?, 2);
    assert_eq!(woken(&waiters), [0, 1, 2]);
    topic.close();
    assert_eq!(woken(&waiters), [0, 1, 2, 3, 4]);
    Ok(())
}

#[test]
fn each_value_wakes_one_member_of_every_group() -> anyhow::Result<()> {
    let topic = topic(8);
    let mut members = ["a", "a", "a", "a", "b", "b", "c"].map(|group| topic.group(group).join());
    let waiters = members.each_mut().map(|member| Waiter::new(member.recv_async()));
    drop(topic.consumer());
    topic.producer()?.send(1)?;
    assert_eq!(woken(&waiters), [0, 4, 6]);
    topic.producer()?.send_slice(&[2, 3])?;
    assert_eq!(woken(&waiters), [0, 1, 2, 4, 5, 6]);
    Ok(())
}

#[test]
fn new_sender_leaves_the_last_slot_to_the_line() -> anyhow::Result<()> {
    let (sender, receiver) = channel::bounded(1);
    sender.send(0)?;
    let mut first = Waiter::new(sender.send_async(1));
    receiver.recv()?.ack()?;
    let second = Waiter::new(sender.send_async(2));
    assert!(matches!(first.poll(), Some(Ok(()))) && !second.is_woken());
    assert_eq!((*receiver.recv()?, second.is_woken()), (1, true));
    Ok(())
}

#[test]
fn waiter_keeps_its_place_until_it_is_cancelled() -> anyhow::Result<()> {
    let (sender, receiver) = channel::bounded(4);
    let mut waiters = Vec::from_iter((0..3).map(|_| Waiter::new(receiver.recv_async())));
    sender.send(1)?;
    assert!(receiver.try_recv()?.is_some() && waiters[0].poll().is_none());
    sender.send(2)?;
    assert_eq!(woken(&waiters), [0]);
    waiters.remove(0);
    assert_eq!(woken(&waiters), [0]);
    assert_eq!(*waiters[0].poll().expect("the value of the cancelled call")?, 2);
    Ok(())
}

#[test]
fn stream_that_is_no_longer_polled_holds_up_no_value() -> anyhow::Result<()> {
    let topic = topic(4);
    let [mut stream, mut other] = [(); 2].map(|()| topic.group("g").join());
    assert!(stream.poll_recv(&mut Context::from_waker(Waker::noop())).is_pending());
    let waiter = Waiter::new(other.recv_async());
    topic.producer()?.send(1)?;
    assert!(waiter.is_woken());
    Ok(())
}

#[test]
fn each_job_wakes_one_taker_which_then_wakes_the_next() -> anyhow::Result<()> {
    // With a real clock, a taker that is polled late would wake the others.
    let clock = headwater::time::Clock::manual(headwater::Timestamp(0));
    let broker = Broker::builder().fs(headwater::fs::Simulated::memory()).data_dir("/data").clock(clock).open()?;
    let mut producer = broker.topic("jobs").create()?.producer()?;
    let queue = broker.queue("workers").topic("jobs").build()?;
    producer.produce(Record::new("creates the files"))?;
    queue.ack_all(queue.take(Duration::ZERO)?)?;
    let mut waiters = Vec::from_iter((0..6).map(|_| Waiter::new(queue.take_async())));
    producer.produce(Record::new("one"))?;
    assert_eq!(woken(&waiters), [0]);
    waiters.remove(0).poll().expect("the job")?.ack()?;
    assert_eq!(woken(&waiters), [0]);
    assert!(waiters[0].poll().is_none());
    producer.send_batch(&[Record::new("two"), Record::new("three")])?;
    assert_eq!(woken(&waiters), [0, 1]);
    Ok(())
}

#[test]
fn member_that_is_no_longer_polled_holds_up_no_value() -> anyhow::Result<()> {
    let topic = topic(4);
    let [mut first, mut other] = [(); 2].map(|()| topic.group("g").join());
    let _first_in_line = Waiter::new(first.recv_async());
    let other = spawn_asleep(move || other.recv());
    topic.producer()?.send(1)?;
    assert_eq!(join_thread("the other member", other)?, 1);
    Ok(())
}

#[test]
fn take_that_is_no_longer_polled_holds_up_no_job() -> anyhow::Result<()> {
    let (sender, receiver) = Broker::in_memory()?.channel("c", headwater::codec::Utf8).open()?;
    let _first_in_line = Waiter::new(receiver.recv_async());
    let other = receiver.clone();
    let other = spawn_asleep(move || other.recv());
    sender.send("job".into())?;
    assert_eq!(*join_thread("the other taker", other)?, "job");
    Ok(())
}

#[test]
fn taker_that_the_job_did_not_wake_gets_it_after_its_timeout() -> anyhow::Result<()> {
    let broker = Broker::in_memory()?;
    let mut producer = broker.topic("jobs").create()?.producer()?;
    let queue = broker.queue("workers").topic("jobs").visibility_timeout(Duration::from_millis(20)).build()?;
    let takers = [queue.clone(), queue.clone(), queue].map(|queue| spawn_asleep(move || queue.take(FOREVER)));
    producer.produce(Record::new("never acked"))?;
    let jobs = takers.map(|taker| join_thread("a taker", taker).expect("an open queue").expect("the job"));
    assert_eq!(jobs.iter().map(|job| job.delivery_count()).sum::<u32>(), 1 + 2 + 3);
    Ok(())
}

/// A service can enter its sandbox after it has created its channels.
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
#[test]
fn channel_survives_a_sandbox_that_forbids_membarrier() -> anyhow::Result<()> {
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, TargetArch};
    const MEMBARRIER: i64 = 324;
    const EPERM: u32 = 1;
    let rules = [(MEMBARRIER, Vec::new())].into();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(EPERM), TargetArch::x86_64)?;
    let (sender, receiver) = channel::bounded(1000);
    // After so many sends without a waiter, the next wait needs the system call.
    (0..1000).try_for_each(|value| sender.send(value))?;
    let receiving = spawn_asleep(move || {
        seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
        anyhow::Ok(receiver.into_iter().count())
    });
    sender.send(1000)?;
    drop(sender);
    assert_eq!(join_thread("the receiver", receiving)?, 1001);
    Ok(())
}

#[test]
fn sent_value_is_never_hidden_behind_another_producers_send() -> anyhow::Result<()> {
    const VALUES: u64 = 100_000;
    let topic = topic(1 << 18);
    let mut consumer = topic.consumer();
    let [mut own, mut other] = [topic.producer()?, topic.producer()?];
    let other = std::thread::spawn(move || (0..VALUES).try_for_each(|_| other.send(0)));
    for value in 1..=VALUES {
        own.send(value)?;
        while consumer.try_recv()?.expect("the value whose send has returned") != value {}
    }
    Ok(join_thread("the other producer", other)?)
}

#[test]
fn producers_that_are_no_longer_polled_hold_up_no_slot() -> anyhow::Result<()> {
    let topic = topic(2);
    let mut consumer = topic.group("g").join();
    let [mut first, mut second, mut other] = [topic.producer()?, topic.producer()?, topic.producer()?];
    other.send_slice(&[0; 2])?;
    let _first_in_line = [Waiter::new(first.send_async(1)), Waiter::new(second.send_async(2))];
    let other = spawn_asleep(move || other.send(3));
    assert_eq!([consumer.recv()?, consumer.recv()?], [0; 2]);
    join_thread("the other producer", other)?;
    assert_eq!(consumer.recv()?, 3);
    Ok(())
}

/// Each user of a pool takes its one item, and puts it back at its next turn. It then asks for the item again at once.
#[test]
fn every_receiver_gets_its_turn_at_a_value_that_is_put_back() -> anyhow::Result<()> {
    for (sender, receiver) in [channel::bounded::<()>(4), channel::unbounded()] {
        let turns = [(); 8].map(|()| std::cell::Cell::new(0));
        let use_pool = async |turns: &std::cell::Cell<u32>| -> anyhow::Result<()> {
            loop {
                receiver.recv_async().await?.ack_async().await?;
                turns.set(turns.get() + 1);
                let mut has_paused = false;
                std::future::poll_fn(|_| {
                    if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
                })
                .await;
                sender.send_async(()).await?;
            }
        };
        let mut users = Vec::from_iter(turns.iter().map(|turns| Box::pin(use_pool(turns))));
        sender.send(())?;
        for user in (0..800).map(|step| step % 8) {
            assert!(users[user].as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert!(turns.iter().all(|turns| turns.get() >= 5), "{turns:?}");
    }
    Ok(())
}

#[test]
fn receive_that_has_been_passed_and_is_no_longer_polled_holds_up_no_later_one() -> anyhow::Result<()> {
    let (sender, receiver) = channel::bounded(1);
    let mut kept = Waiter::new(receiver.recv_async());
    sender.send(0)?;
    receiver.recv()?.ack()?;
    assert!(kept.poll().is_none());
    sender.send(1)?;
    assert_eq!(receiver.recv_timeout(Duration::from_micros(1))?.as_deref(), Some(&1));
    sender.send(2)?;
    assert_eq!(*receiver.recv()?, 2);
    sender.send(3)?;
    assert_eq!(*block_on(receiver.recv_async())?, 3);
    Ok(())
}

#[test]
fn senders_keep_their_order_when_others_give_up() -> anyhow::Result<()> {
    let (sender, receiver) = channel::bounded(1);
    sender.send(0)?;
    let mut waiters = Vec::from_iter((1..=100).map(|value| Some(Waiter::new(sender.send_async(value)))));
    (0..100).map(|step| step * 37 % 100).filter(|index| index % 10 != 9).for_each(|index| waiters[index] = None);
    for (turn, waiter) in waiters.iter_mut().flatten().enumerate() {
        assert!(!waiter.is_woken());
        assert_eq!(receiver.recv()?.ack()?, turn * 10);
        assert!(waiter.is_woken() && waiter.poll().is_some());
    }
    Ok(())
}

#[test]
fn halves_can_be_used_after_a_panic() -> anyhow::Result<()> {
    let (sender, receiver) = channel::bounded(2);
    let panicked = std::panic::catch_unwind(|| assert!(sender.send(1).is_err() || receiver.is_closed()));
    assert!(panicked.is_err());
    assert_eq!(receiver.recv()?.ack()?, 1);
    Ok(())
}
