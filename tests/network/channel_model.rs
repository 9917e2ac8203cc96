//! One seeded series of calls, which must have the same results on a memory, a disk and a remote channel.
//!
//! Each receive must return the oldest values that are neither acked nor held. A durable channel also gets drops, a receiver that
//! ends or is stopped, kills, and restarts of its broker.
//!
//! `HEADWATER_SEEDS` sets the number of seeds, and `HEADWATER_SEED` the first.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::Either;
use headwater::channel::{self, Received, Receiver, Select, Sender};
use headwater::codec::Utf8;
use headwater::fs::Simulated;
use headwater::{Acks, Backoff, Broker, JobAction, JobKey, Listener, StopHandle};

use crate::anywhere::Site;
use crate::anywhere::proxy::Proxy;
use crate::ports::addresses;
use crate::random::{Random, show_seed};
use crate::size::setting;
use crate::support::{TEST_TIMEOUT, numbered, open_on, wait_until};

const STEPS: usize = 300;

/// Polls `call` once, and cancels it unless it is ready.
fn poll_once<R>(call: impl Future<Output = R>) -> Option<R> {
    Select::biased().on(call, Some).on(async {}, |()| None).wait()
}

fn complete<R>(call: impl Future<Output = R>) -> Result<R> {
    Select::new().on(call, |it| it).wait_timeout(TEST_TIMEOUT).context("a call hangs")
}

type Halves = (Sender<String>, Receiver<String>);

/// The broker of a durable channel, and the process that uses it.
struct Place {
    seed: u64,
    fs: Simulated,
    server: Broker,
    /// The listener and its address, if the channel is remote.
    port: Option<(Listener, String)>,
    link: Option<Proxy>,
    client: Broker,
    stop: StopHandle,
}

impl Place {
    fn new(seed: u64, is_remote: bool) -> Result<Self> {
        let fs = Simulated::new(seed).with_threads();
        let (server, stop) = (open_on(&fs), StopHandle::new());
        let address = is_remote.then(|| addresses(1).remove(0));
        let port = address.map(|address| server.listen(address.as_str()).map(|port| (port, address))).transpose()?;
        let mut place = Self { seed, fs, client: server.clone(), server, port, link: None, stop };
        place.connect().map(|()| place)
    }

    fn connect(&mut self) -> Result<()> {
        self.link = self.port.as_ref().map(|(port, _)| Proxy::start(port.addr())).transpose()?;
        self.client = self.link.as_ref().map_or_else(|| Ok(self.server.clone()), Proxy::connect)?;
        Ok(())
    }

    fn open(&mut self) -> Result<Halves> {
        self.stop = StopHandle::new();
        let [acks, repeats, backoff] = [1, 2, 4].map(|bit| self.seed / bit % 2);
        let channel = self.client.channel("c", Utf8).acks([Acks::Synced, Acks::Appended][acks as usize]);
        let channel = channel.background_acks(10 * repeats as usize).until(&self.stop);
        Ok(channel.queue(|it| it.backoff(Backoff::fixed(Duration::from_millis(backoff)))).open()?)
    }

    /// Cuts the process of the channel off from its data, and starts another.
    fn kill(&mut self) -> Result<()> {
        match self.link.as_ref().zip(self.port.as_ref()) {
            Some((link, (port, _))) => {
                link.cut();
                // Until then, the broker cannot tell the dead receiver from one that still works.
                wait_until("the connections to close", || port.metrics().connections == 0);
            }
            None => {
                self.fs = self.fs.kill();
                self.server = open_on(&self.fs);
            }
        }
        self.connect()
    }

    fn restart_broker(&mut self) -> Result<()> {
        self.server.clone().close(TEST_TIMEOUT)?;
        self.server = open_on(&self.fs);
        match self.port.take() {
            Some((old, address)) => {
                drop(old);
                self.port = Some((self.server.listen(address.as_str())?, address));
            }
            None => self.client = self.server.clone(),
        }
        Ok(())
    }
}

struct Program {
    random: Random,
    /// A memory channel has none.
    place: Option<Place>,
    sender: Sender<String>,
    receiver: Receiver<String>,
    sent: usize,
    /// The values that are neither acked nor held.
    ready: BTreeSet<usize>,
    held: Vec<(Vec<usize>, channel::Receipt)>,
    /// Whether the next receive may have to wait for a backoff or a connection.
    may_wait: bool,
}

impl Program {
    fn send(&mut self) -> Result<()> {
        let (form, count) = (self.random.below(4), 1 + self.random.index(20));
        let mut values = Vec::from_iter((self.sent..self.sent + count).map(|number| number.to_string()));
        self.ready.extend(self.sent..self.sent + count);
        self.sent += count;
        match form {
            0 => values.into_iter().try_for_each(|value| self.sender.send(value))?,
            1 => self.sender.send_batch(&mut values)?,
            2 => complete(self.sender.send_batch_async(&mut values))??,
            _ => values.into_iter().try_for_each(|value| anyhow::Ok(self.sender.reserve()?.send(value)?))?,
        }
        Ok(())
    }

    fn hold(&mut self, values: &[String], receipt: channel::Receipt) {
        let oldest = Vec::from_iter(values.iter().filter_map(|_| self.ready.pop_first()));
        assert_eq!(values, Vec::from_iter(oldest.iter().map(usize::to_string)));
        self.held.push((oldest, receipt));
        self.may_wait = false;
    }

    fn keep_one(&mut self, value: Received<String>) {
        let (value, receipt) = value.into_parts();
        self.hold(&[value], receipt);
    }

    /// Keeps a batch, with a receipt for each of its halves.
    fn keep(&mut self, batch: Received<Vec<String>>) {
        let (values, mut receipt) = batch.into_parts();
        let (first, second) = values.split_at(values.len() / 2);
        let rest = receipt.split_off(first.len());
        self.hold(first, receipt);
        self.hold(second, rest);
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
            0 | 2 if self.may_wait => self.keep_one(self.receiver.recv_timeout(TEST_TIMEOUT)?.context("no value")?),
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

    /// Ends the receiver and its held values in the way `form`, and opens another.
    fn start_again(&mut self, form: u64) -> Result<()> {
        let Some(place) = &mut self.place else { return Ok(()) };
        // A kill may repeat the values whose acks are still on their way.
        let unacked = self.ready.len() + self.held.iter().map(|(values, _)| values.len()).sum::<usize>();
        wait_until("the acks", || self.receiver.lag().is_ok_and(|lag| lag == unacked as u64));
        self.may_wait = true;
        match form {
            0 => {}
            1 => place.stop.stop(),
            2 => place.kill()?,
            _ if place.link.is_some() => return place.restart_broker(),
            _ => place.restart_broker()?,
        }
        self.ready.extend(self.held.iter().flat_map(|(values, _)| values));
        let old = (std::mem::take(&mut self.held), std::mem::replace(&mut self.receiver, channel::bounded(1).1));
        // A killed process returns nothing.
        let _killed = Some(old).filter(|_| form == 2).map(std::mem::ManuallyDrop::new);
        (self.sender, self.receiver) = place.open()?;
        Ok(())
    }

    fn step(&mut self) -> Result<()> {
        let (action, form, max) = (self.random.below(40), self.random.below(12), 1 + self.random.index(12));
        match action {
            0..4 => self.send()?,
            4..12 => self.cancel(form % 3, max)?,
            12..24 if !self.ready.is_empty() => self.receive(form / 2, max)?,
            // Quick acks make the receiver read ahead.
            24..27 => {
                for _ in 0..self.ready.len().min(max) {
                    self.receive(0, 1)?;
                    self.held.pop().context("no value")?.1.ack()?;
                }
            }
            27..35 if !self.held.is_empty() => {
                let (_, receipt) = self.held.swap_remove(max % self.held.len());
                if form % 2 == 0 { receipt.ack() } else { complete(receipt.ack_async())? }?;
            }
            35..39 if !self.held.is_empty() && self.place.is_some() => {
                self.ready.extend(self.held.swap_remove(max % self.held.len()).0);
                self.may_wait = true;
            }
            39 => self.start_again(form % 4)?,
            _ => {}
        }
        Ok(())
    }
}

fn run(seed: u64, mut place: Option<Place>) -> Result<()> {
    let (sender, receiver) = place.as_mut().map_or_else(|| Ok(channel::unbounded()), Place::open)?;
    let (random, ready, held) = (Random::new(seed), BTreeSet::new(), Vec::new());
    let mut program = Program { random, place, sender, receiver, sent: 0, ready, held, may_wait: false };
    (0..STEPS).try_for_each(|step| program.step().with_context(|| format!("step {step}")))?;
    while !program.ready.is_empty() {
        program.receive(2, 100)?;
    }
    program.held.into_iter().try_for_each(|(_, receipt)| receipt.ack())?;
    ensure!(program.receiver.try_recv()?.is_none(), "an acked value has come again");
    wait_until("the acks", || program.receiver.is_empty().is_ok_and(|is_empty| is_empty));
    Ok(())
}

#[test]
fn memory_disk_and_remote_channels_agree() -> Result<()> {
    let first = setting("HEADWATER_SEED").unwrap_or(0);
    for seed in first..first + setting("HEADWATER_SEEDS").unwrap_or(8) {
        show_seed(&format!("HEADWATER_SEED={seed}"));
        run(seed, None).context("memory")?;
        run(seed, Some(Place::new(seed, false)?)).context("disk")?;
        run(seed, Some(Place::new(seed, true)?)).context("remote")?;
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
