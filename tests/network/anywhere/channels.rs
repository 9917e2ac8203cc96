//! A durable channel behaves the same wherever the broker is.

use std::time::Duration;

use anyhow::{Context, Result};
use headwater::Operation::{Create, Write};
use headwater::channel::{RecvError, Select, SendError};
use headwater::codec::Utf8;
use headwater::{Backoff, JobAction, JobKey, Record, Resource, StopHandle};

use super::Site;
use super::queue_access::{allow, kind, user};
use crate::support::{TEST_TIMEOUT, wait_until};

anywhere! {
    separate_halves_pass_values_in_order,
    dropped_value_is_delivered_again,
    batch_is_acked_in_part_and_ends_at_a_rejected_value,
    dropped_value_waits_and_an_undecodable_one_dies,
    cancelled_receive_keeps_the_order,
    cancelled_batch_keeps_the_order_for_smaller_receives,
    size_limit_is_refused_unless_it_is_enforced,
    sender_that_cannot_register_the_queue_creates_no_topic,
}

fn separate_halves_pass_values_in_order(site: &Site) -> Result<()> {
    let sender = site.connect().channel("c", Utf8).open_sender()?;
    (0..20).try_for_each(|value| sender.send(value.to_string()))?;
    assert!(matches!(sender.send("x".repeat(2 << 20)), Err(SendError::Rejected(..))));
    let stop = StopHandle::new();
    let receiver = site.broker.channel("c", Utf8).until(&stop).open_receiver()?;
    for expected in 0..20 {
        let value = if expected % 2 == 0 {
            receiver.recv_timeout(TEST_TIMEOUT)?
        } else {
            Select::new().on(receiver.recv_async(), |it| it).wait_timeout(TEST_TIMEOUT).transpose()?
        };
        assert_eq!(value.context("no value has arrived")?.ack()?, expected.to_string());
    }
    assert!(receiver.recv_timeout(Duration::from_millis(10))?.is_none());
    stop.stop();
    assert!(matches!(receiver.recv(), Err(RecvError::Closed)));
    Ok(())
}

fn batch_is_acked_in_part_and_ends_at_a_rejected_value(site: &Site) -> Result<()> {
    let (sender, receiver) = site.broker.channel("c", Utf8).open()?;
    let mut values = vec!["a".into(), "b".into(), "c".into(), "x".repeat(2 << 20)];
    assert!(matches!(sender.send_batch(&mut values), Err(SendError::Rejected(..))) && values.len() == 1);
    let mut acked = Vec::new();
    while acked.len() < 3 {
        let (batch, mut receipt) = receiver.recv_batch_timeout(9, TEST_TIMEOUT)?.context("no batch")?.into_parts();
        drop(receipt.split_off(2));
        receipt.ack()?;
        acked.extend(batch.into_iter().take(2));
    }
    assert_eq!(acked, ["a", "b", "c"]);
    receiver.close();
    assert!(matches!(receiver.recv_batch(9), Err(RecvError::Closed)));
    Ok(())
}

fn dropped_value_is_delivered_again(site: &Site) -> Result<()> {
    let (sender, receiver) = site.broker.channel("c", Utf8).open()?;
    sender.send("twice".into())?;
    for _ in 0..2 {
        assert_eq!(*receiver.recv_timeout(TEST_TIMEOUT)?.context("no value has arrived")?, "twice");
    }
    Ok(())
}

fn dropped_value_waits_and_an_undecodable_one_dies(site: &Site) -> Result<()> {
    let channel = site.broker.channel("c", Utf8).queue(|it| it.backoff(Backoff::fixed(100 * TEST_TIMEOUT)));
    let (sender, receiver) = channel.open()?;
    // Kafka does not report the lag, so its test ends here.
    receiver.lag()?;
    site.broker.topic("c").open()?.producer()?.produce(Record::new(b"\xff"))?;
    sender.send_batch(&mut vec!["dropped".into(), "last".into()])?;
    assert!(matches!(receiver.recv_timeout(TEST_TIMEOUT), Err(RecvError::Failed(error)) if error.kind() == "codec"));
    assert_eq!(*receiver.recv_timeout(TEST_TIMEOUT)?.context("no value has arrived")?, "dropped");
    let queue = site.broker.queue("c").topic("c").build()?;
    wait_until("the backoff", || queue.metrics().is_ok_and(|metrics| metrics.delayed == 1));
    assert!(receiver.try_recv()?.is_none());
    queue.job(JobKey::Position { topic: None, partition: 0, offset: 1 }, JobAction::Cancel)?;
    assert_eq!(receiver.recv_timeout(TEST_TIMEOUT)?.context("the backoff has not ended")?.ack()?, "last");
    Ok(())
}

fn cancelled_receive_keeps_the_order(site: &Site) -> Result<()> {
    let (sender, receiver) = site.broker.channel("c", Utf8).open()?;
    let queue = site.broker.queue("c").topic("c").build()?;
    (0..5).try_for_each(|value| sender.send(value.to_string()))?;
    queue.metrics()?;
    wait_until("the values", || queue.metrics().expect("known").ready == 5);
    let mut values = Vec::new();
    match Select::biased().on(receiver.recv_async(), Some).on(async {}, |()| None).wait() {
        Some(value) => values.push(value?.ack()?),
        None => wait_until("the release", || {
            queue.metrics().expect("known").delivered == 1 && queue.metrics().expect("known").ready == 5
        }),
    }
    while values.len() < 5 {
        values.push(receiver.recv_timeout(TEST_TIMEOUT)?.context("no value has arrived")?.ack()?);
    }
    assert_eq!(values, ["0", "1", "2", "3", "4"]);
    Ok(())
}

fn cancelled_batch_keeps_the_order_for_smaller_receives(site: &Site) -> Result<()> {
    let (sender, receiver) = site.broker.channel("c", Utf8).open()?;
    let expected = Vec::from_iter((0..20).map(|value| value.to_string()));
    sender.send_batch(&mut expected.clone())?;
    // Kafka does not report the lag, so its test ends here.
    receiver.lag()?;
    wait_until("the values", || receiver.lag().is_ok_and(|lag| lag == 20));
    let first = Select::biased().on(receiver.recv_batch_async(10), Some).on(async {}, |()| None).wait();
    let mut values = first.map_or(Ok(Vec::new()), |batch| batch?.ack())?;
    while values.len() < 20 {
        values.extend(receiver.recv_batch_timeout(3, TEST_TIMEOUT)?.context("no value has arrived")?.ack()?);
    }
    assert_eq!(values, expected);
    Ok(())
}

fn size_limit_is_refused_unless_it_is_enforced(site: &Site) -> Result<()> {
    let opened = site.broker.channel("c", Utf8).max_bytes(2 << 20).open_sender();
    assert_eq!(kind(opened), if site.is_remote() { "unsupported" } else { "ok" });
    Ok(())
}

fn sender_that_cannot_register_the_queue_creates_no_topic(site: &Site) -> Result<()> {
    let user = user(site)?;
    allow(site, &[(Create, Resource::topic("c")), (Write, Resource::topic("c"))])?;
    assert_eq!(kind(user.channel("c", Utf8).open_sender()), "denied");
    assert_eq!(kind(site.server.topic("c").open()), "unknown_topic");
    let receiver = site.server.channel("c", Utf8).open_receiver()?;
    wait_until("the topic", || user.topic("c").open().is_ok());
    user.channel("c", Utf8).open_sender()?.send("sent".into())?;
    assert_eq!(receiver.recv_timeout(TEST_TIMEOUT)?.context("no value has arrived")?.ack()?, "sent");
    Ok(())
}
