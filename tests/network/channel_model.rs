//! One seeded series of calls, which must have the same results on a memory, a disk and a remote channel.
//!
//! `HEADWATER_SEEDS` sets the number of seeds, and `HEADWATER_SEED` the first.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::Either;
use headwater::channel::{self, Received, Receiver, Select, Sender};
use headwater::codec::Utf8;
use headwater::{JobAction, JobKey};

use crate::anywhere::Site;
use crate::random::{Random, show_seed};
use crate::size::setting;
use crate::support::{TEST_TIMEOUT, numbered, wait_until};

const STEPS: usize = 150;

/// Polls `call` once, and cancels it unless it is ready.
fn poll_once<R>(call: impl Future<Output = R>) -> Option<R> {
    Select::biased().on(call, Some).on(async {}, |()| None).wait()
}

fn complete<R>(call: impl Future<Output = R>) -> Result<R> {
    Select::new().on(call, |it| it).wait_timeout(TEST_TIMEOUT).context("a value is hidden")
}

struct Program {
    random: Random,
    sender: Sender<String>,
    receiver: Receiver<String>,
    sent: usize,
    received: Vec<String>,
    held: Vec<channel::Receipt>,
}

impl Program {
    fn send(&mut self) -> Result<()> {
        let (form, count) = (self.random.below(4), 1 + self.random.index(20));
        let mut values = Vec::from_iter((self.sent..self.sent + count).map(|number| number.to_string()));
        self.sent += count;
        match form {
            0 => values.into_iter().try_for_each(|value| self.sender.send(value))?,
            1 => self.sender.send_batch(&mut values)?,
            2 => complete(self.sender.send_batch_async(&mut values))??,
            _ => values.into_iter().try_for_each(|value| anyhow::Ok(self.sender.reserve()?.send(value)?))?,
        }
        Ok(())
    }

    fn keep_one(&mut self, value: Received<String>) {
        let (value, receipt) = value.into_parts();
        self.received.push(value);
        self.held.push(receipt);
    }

    /// Keeps a batch, with a receipt for each of its halves.
    fn keep(&mut self, batch: Received<Vec<String>>) {
        let (values, mut receipt) = batch.into_parts();
        self.held.push(receipt.split_off(values.len() / 2));
        self.held.push(receipt);
        self.received.extend(values);
    }

    /// Starts a receive and gives it up. Whether it gets a value first depends on the kind of channel.
    fn cancel(&mut self, form: u64, max: usize) -> Result<()> {
        match form {
            0 => poll_once(self.receiver.recv_async()).transpose()?.into_iter().for_each(|it| self.keep_one(it)),
            #[cfg(feature = "stream")]
            1 => {
                let next = poll_once(futures_util::StreamExt::next(&mut self.receiver));
                next.flatten().transpose()?.into_iter().for_each(|it| self.keep_one(it));
            }
            _ => poll_once(self.receiver.recv_batch_async(max)).transpose()?.into_iter().for_each(|it| self.keep(it)),
        }
        Ok(())
    }

    /// Receives at least one value, which must be waiting.
    fn receive(&mut self, form: u64, max: usize) -> Result<()> {
        match form {
            0 => self.keep_one(self.receiver.try_recv()?.context("a value is hidden")?),
            1 => self.keep_one(complete(self.receiver.recv_async())??),
            2 => self.keep(self.receiver.recv_batch_timeout(max, Duration::ZERO)?.context("a value is hidden")?),
            #[cfg(feature = "stream")]
            3 => {
                let next = complete(futures_util::StreamExt::next(&mut self.receiver))?;
                self.keep_one(next.context("the stream has ended")??);
            }
            4 => {
                let one = async { self.receiver.recv_async().await.map(Either::Left) };
                let many = async { self.receiver.recv_batch_async(max).await.map(Either::Right) };
                let first = Select::new().on(one, |it| it).on(many, |it| it).wait_timeout(TEST_TIMEOUT);
                match first.context("a value is hidden")?? {
                    Either::Left(value) => self.keep_one(value),
                    Either::Right(batch) => self.keep(batch),
                }
            }
            _ => self.keep(complete(self.receiver.recv_batch_async(max))??),
        }
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let (action, form, max) = (self.random.below(8), self.random.below(12), 1 + self.random.index(12));
        match action {
            0 => self.send(),
            1..=3 => self.cancel(form % 3, max),
            4..=6 if self.received.len() < self.sent => self.receive(form / 2, max),
            7 if !self.held.is_empty() => {
                let receipt = self.held.swap_remove(max % self.held.len());
                Ok(if form % 2 == 0 { receipt.ack() } else { complete(receipt.ack_async())? }?)
            }
            _ => Ok(()),
        }
    }
}

/// Returns the values in the order in which they were received.
fn run(seed: u64, (sender, receiver): (Sender<String>, Receiver<String>)) -> Result<Vec<String>> {
    let mut program =
        Program { random: Random::new(seed), sender, receiver, sent: 0, received: Vec::new(), held: Vec::new() };
    (0..STEPS).try_for_each(|step| program.step().with_context(|| format!("step {step}")))?;
    while program.received.len() < program.sent {
        program.receive(2, 100)?;
    }
    program.held.into_iter().try_for_each(channel::Receipt::ack)?;
    assert!(program.receiver.try_recv()?.is_none());
    wait_until("the acks", || program.receiver.is_empty().is_ok_and(|is_empty| is_empty));
    Ok(program.received)
}

#[test]
fn memory_disk_and_remote_channels_agree() -> Result<()> {
    let (embedded, remote) = (Site::embedded(), Site::single());
    let first = setting("HEADWATER_SEED").unwrap_or(0);
    for seed in first..first + setting("HEADWATER_SEEDS").unwrap_or(6) {
        show_seed(&format!("HEADWATER_SEED={seed}"));
        let expected = run(seed, channel::unbounded())?;
        assert!(expected.iter().enumerate().all(|(at, value)| *value == at.to_string()));
        for (kind, site) in [("disk", &embedded), ("remote", &remote)] {
            let channel = site.broker.channel(&format!("c{seed}"), Utf8).background_acks(seed as usize % 2 * 10);
            assert_eq!(run(seed, channel.open()?).context(kind)?, expected, "{kind}");
        }
    }
    Ok(())
}

#[test]
fn expired_background_ack_takes_no_later_value_with_it() -> Result<()> {
    let site = Site::single();
    let (sender, receiver) = site.broker.channel("c", Utf8).background_acks(2).open()?;
    sender.send_batch(&mut numbered(0..6))?;
    let first = receiver.recv()?;
    let queue = site.server.queue("c").topic("c").build()?;
    queue.job(JobKey::Position { topic: None, partition: 0, offset: 0 }, JobAction::Cancel)?;
    // This fails if the receiver has already heard of the cancellation.
    let _ = first.ack();
    let rest = receiver.iter().take(5).map(|value| Ok(value?.ack()?));
    assert_eq!(rest.collect::<Result<Vec<_>>>()?, numbered(1..6));
    Ok(())
}

#[test]
fn idle_receive_keeps_no_values_of_a_cancelled_one() -> Result<()> {
    let site = Site::single();
    let (sender, receiver) = site.broker.channel("c", Utf8).open()?;
    let mut idle = Box::pin(receiver.recv_batch_async(100));
    assert!(poll_once(&mut idle).is_none());
    // The broker answers calls in their order, so it has now found nothing for that one.
    assert!(receiver.is_empty()?);
    sender.send_batch(&mut numbered(0..10))?;
    if poll_once(receiver.recv_batch_async(10)).is_none() {
        let queue = site.server.queue("c").topic("c").build()?;
        wait_until("the release", || {
            queue.metrics().expect("known").delivered == 10 && queue.metrics().expect("known").ready == 10
        });
    }
    Ok(())
}
