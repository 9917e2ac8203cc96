//! A simulated application: opens the broker, sends, reads and commits, and records every result in the model.

use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Acks, Broker, Consumer, Error, Producer, Record, Start, Topic, Visibility};

use crate::image::{self, DIR, GROUP, Recovered, TOPIC};
use crate::model::{Loss, Model, Sent};
use crate::random::Random;
pub(crate) use crate::report::lock;

/// Returns the result of an async call. The simulated disk has no threads, so the call does all its work at the first poll.
pub(crate) fn at_once<T>(call: impl Future<Output = T>) -> T {
    let Poll::Ready(result) = pin!(call).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("an async call waits")
    };
    result
}

/// Returns whether the call for the record at `offset` uses the async API, as every other one does.
pub(crate) fn is_async(offset: u64) -> bool {
    offset % 2 == 1
}

/// Random settings that stay fixed for all sessions of one run.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) partitions: u32,
    pub(crate) sizes: Sizes,
    pub(crate) has_group: bool,
    pub(crate) commit_acks: Acks,
    pub(crate) flush_messages: Option<u64>,
    pub(crate) has_unified_cache: bool,
    pub(crate) writes_back: bool,
}

/// The distribution of value sizes. Segments are 64 KiB, and the largest batch is 16,320 bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sizes {
    /// One fixed size, so that a record of a later session exactly overwrites one of an earlier session.
    Same(usize),
    /// Random sizes below this number of bytes.
    Below(usize),
    /// All sizes, from empty to the batch limit.
    Mixed,
}

impl Settings {
    pub(crate) fn of(random: &mut Random) -> Self {
        let sizes = match random.below(8) {
            0..3 => Sizes::Same(random.pick(&[20, 150, 500, 1000])),
            3 | 4 => Sizes::Below(600),
            5 => Sizes::Same(random.pick(&[5000, 12_000])),
            _ => Sizes::Mixed,
        };
        Self {
            partitions: random.pick(&[1, 1, 2, 3]),
            sizes,
            has_group: random.one_in(8),
            commit_acks: random.pick(&[Acks::Synced, Acks::Synced, Acks::Appended]),
            flush_messages: random.one_in(8).then_some(3),
            has_unified_cache: !random.one_in(4),
            writes_back: !random.one_in(4),
        }
    }

    /// Creates an empty simulated disk with these settings.
    pub(crate) fn machine(&self, seed: u64) -> Simulated {
        let mut fs = crate::platform::machine(seed);
        if !self.has_unified_cache {
            fs = fs.without_unified_cache();
        }
        if !self.writes_back {
            fs = fs.without_write_back();
        }
        fs
    }
}

impl Sizes {
    fn one(self, random: &mut Random) -> usize {
        const LARGEST: u64 = 16_000;
        match self {
            Self::Same(size) => size,
            Self::Below(end) => random.index(end),
            Self::Mixed => match random.below(8) {
                0 => 0,
                1..4 => random.index(100),
                4 | 5 => random.index(2000),
                // near the size at which appends switch from the memory map to write calls
                6 => 3900 + random.index(400),
                _ => random.below(LARGEST) as usize,
            },
        }
    }
}

/// A call that the application makes on the broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Call {
    Send(Acks),
    /// Sends several records without waiting, then waits for all of them.
    SendNowait(Acks),
    SendBatch(Acks),
    Read(Visibility),
    Commit,
}

impl Call {
    pub(crate) fn any(settings: &Settings, random: &mut Random) -> Self {
        let acks = random.pick(&[Acks::Synced, Acks::Appended]);
        match random.below(if settings.has_group { 14 } else { 11 }) {
            0..5 => Self::Send(acks),
            5..7 => Self::SendNowait(acks),
            7..10 => Self::SendBatch(acks),
            10 => Self::Read(random.pick(&[Visibility::Committed, Visibility::Durable])),
            _ => Self::Commit,
        }
    }
}

/// State shared by the session and the disk hook.
pub(crate) struct World {
    pub(crate) model: Mutex<Model>,
    /// The topic of the running session. Its metrics are checked before every disk operation.
    topic: Mutex<Option<Topic>>,
    /// The log end offset and the flushed offset that each partition last reported.
    published: Mutex<Vec<(u64, u64)>>,
    /// True if faults are injected. An fsync may then fail unnoticed, after which readers see only durable records.
    pub(crate) has_faults: AtomicBool,
    /// The first violation that the disk hook found.
    pub(crate) violation: Mutex<Option<String>>,
}

impl World {
    pub(crate) fn new(model: Model) -> Arc<Self> {
        Arc::new(Self {
            model: Mutex::new(model),
            topic: Mutex::new(None),
            published: Mutex::new(Vec::new()),
            has_faults: AtomicBool::new(false),
            violation: Mutex::new(None),
        })
    }

    /// Checks the offsets that the broker reports now, and records the flushed offsets as guarantees. Readers act on
    /// these offsets, so they must hold from the moment they are visible.
    pub(crate) fn record_published(&self) -> Result<(), String> {
        let Some(topic) = lock(&self.topic).clone() else { return Ok(()) };
        let mut model = lock(&self.model);
        let mut published = lock(&self.published);
        for (partition, metrics) in topic.metrics().iter().enumerate() {
            let (end, durable) = (metrics.log_end, metrics.durable_end);
            let log = &mut model.partitions[partition];
            if durable > end || end > log.sent.len() as u64 || end < log.appended {
                let problem = format!("{} acked, {} sent", log.appended, log.sent.len());
                return Err(format!("partition {partition}: {metrics:?} is impossible with {problem}"));
            }
            let before = published.get(partition).copied().unwrap_or_default();
            if end < before.0 || durable < before.1 {
                return Err(format!("partition {partition}: the offsets went back from {before:?} to {metrics:?}"));
            }
            log.synced = log.synced.max(durable);
        }
        *published = topic.metrics().iter().map(|metrics| (metrics.log_end, metrics.durable_end)).collect();
        Ok(())
    }

    pub(crate) fn take_violation(&self) -> Result<(), String> {
        lock(&self.violation).take().map_or(Ok(()), Err)
    }
}

/// An open broker, with the application's topic, producers and consumer.
pub(crate) struct Session {
    world: Arc<World>,
    settings: Settings,
    broker: Broker,
    topic: Topic,
    synced: Producer,
    appended: Producer,
    group: Option<Consumer>,
}

impl Session {
    /// Opens and verifies the disk, then starts a session. The inner error is the broker's; the outer one is a
    /// violation.
    pub(crate) fn open(
        fs: &Simulated,
        world: &Arc<World>,
        settings: &Settings,
        loss: Loss,
    ) -> Result<Result<Self, Error>, String> {
        let model = lock(&world.model).clone();
        let found = image::verify(fs, &model, loss)?;
        Self::of(found, world, settings, loss)
    }

    /// Starts a session on a recovered broker, and adopts the recovered state into the model.
    pub(crate) fn of(
        found: Recovered,
        world: &Arc<World>,
        settings: &Settings,
        loss: Loss,
    ) -> Result<Result<Self, Error>, String> {
        let Recovered { broker, topic, ends, committed } = found;
        {
            let mut model = lock(&world.model);
            if let Some(topic) = &topic {
                model.adopt(&ends, topic.metrics().iter().map(|metrics| metrics.durable_end));
            }
            for (partition, found) in model.partitions.iter_mut().zip(committed) {
                partition.commits.adopt(found, loss);
            }
            model.begin_session();
        }
        let topic = match topic {
            Some(topic) => Ok(topic),
            None => create(&broker, settings),
        };
        let open = |topic: Topic| -> Result<Self, Error> {
            lock(&world.model).exists = true;
            lock(&world.published).clear();
            // Let the records of one call share one batch, up to the topic's batch limit.
            let producer = topic.producer_builder().batch_bytes(1 << 20);
            let (synced, appended) = (producer.clone().build()?, producer.acks(Acks::Appended).build()?);
            *lock(&world.topic) = Some(topic.clone());
            let (world, settings) = (Arc::clone(world), settings.clone());
            Ok(Self { world, settings, broker, topic, synced, appended, group: None })
        };
        Ok(topic.and_then(open))
    }

    /// Makes a call and records its result in the model. The inner error is the broker's; the outer one is a violation.
    pub(crate) fn call(&mut self, call: Call, random: &mut Random) -> Result<Result<(), Error>, String> {
        let called = match call {
            Call::Send(acks) => self.send(acks, random),
            Call::SendNowait(acks) => self.send_nowait(acks, random),
            Call::SendBatch(acks) => self.send_batch(acks, random),
            Call::Read(visibility) => self.read(visibility),
            Call::Commit => self.commit(random),
        };
        let called = called.map_err(|problem| format!("{call:?}: {problem}"))?;
        self.world.take_violation()?;
        self.world.record_published()?;
        Ok(called)
    }

    fn model(&self) -> std::sync::MutexGuard<'_, Model> {
        lock(&self.world.model)
    }

    fn producer(&mut self, acks: Acks) -> &mut Producer {
        if acks == Acks::Synced { &mut self.synced } else { &mut self.appended }
    }

    fn send(&mut self, acks: Acks, random: &mut Random) -> Result<Result<(), Error>, String> {
        let partition = random.below(u64::from(self.settings.partitions)) as u32;
        let size = self.settings.sizes.one(random);
        let (first, sent) = self.model().send(partition, &[size], true);
        let (producer, record) = (self.producer(acks), record(&sent[0], partition));
        let answer = if is_async(first) { at_once(producer.send_async(record)) } else { producer.produce(record) };
        Ok(match answer {
            Ok(metadata) => self.acked(partition, acks, first, &[metadata.offset]).map(Ok)?,
            Err(error) => Err(self.record_failure(partition, first, error)),
        })
    }

    fn send_nowait(&mut self, acks: Acks, random: &mut Random) -> Result<Result<(), Error>, String> {
        let partition = random.below(u64::from(self.settings.partitions)) as u32;
        let (sizes, is_one_batch) = self.several(random);
        let (first, sent) = self.model().send(partition, &sizes, is_one_batch);
        let mut tickets = Vec::new();
        let mut failed = None;
        for sent in &sent {
            match self.producer(acks).produce_nowait(record(sent, partition)) {
                Ok(ticket) => tickets.push(ticket),
                Err(refused) => {
                    failed = Some(refused);
                    break;
                }
            }
        }
        // Collect the records that are or may be in the log. A record returned in the error is not, but later ones may
        // be.
        let mut kept = Vec::new();
        let mut offsets = Vec::new();
        for (ticket, sent) in tickets.into_iter().zip(sent) {
            match if is_async(first) { at_once(ticket) } else { ticket.wait() } {
                Ok(offset) => {
                    if offset != first + kept.len() as u64 {
                        return Err(format!(
                            "acked at offset {offset}, but the next offset was {}",
                            first + kept.len() as u64
                        ));
                    }
                    offsets.push(offset);
                    kept.push(sent);
                }
                Err(refused) => {
                    if refused.record.is_none() {
                        kept.push(sent);
                        if !refused.error.is_partition_failed() {
                            return Err(format!(
                                "a record's outcome is unknown, but the partition has not failed: {}",
                                refused.error
                            ));
                        }
                    }
                    failed.get_or_insert(*refused.error);
                }
            }
        }
        // Flush to clear any failure that the producer has not reported yet.
        let _ = self.producer(acks).flush();
        self.model().replace(partition, first, kept);
        if !offsets.is_empty() {
            self.acked(partition, acks, first, &offsets)?;
        }
        Ok(match failed {
            None => Ok(()),
            Some(error) if error.is_partition_failed() => {
                self.model().at(partition).is_failed = true;
                Err(error)
            }
            Some(error) => Err(error),
        })
    }

    fn send_batch(&mut self, acks: Acks, random: &mut Random) -> Result<Result<(), Error>, String> {
        // One batch for each partition that gets any.
        let mut all: Vec<(u32, u64, Vec<Sent>)> = Vec::new();
        for partition in 0..self.settings.partitions {
            if partition == 0 || random.one_in(2) {
                let (sizes, is_one_batch) = self.several(random);
                let (first, sent) = self.model().send(partition, &sizes, is_one_batch);
                all.push((partition, first, sent));
            }
        }
        let records: Vec<Record<'_>> =
            all.iter().flat_map(|(partition, _, sent)| sent.iter().map(|sent| record(sent, *partition))).collect();
        let producer = self.producer(acks);
        let answer = if is_async(all[0].1) {
            at_once(producer.send_batch_async(&records))
        } else {
            producer.send_batch(&records)
        };
        let (answers, error) = match answer {
            Ok(sent) => (sent.into_iter().map(Some).collect::<Vec<_>>(), None),
            Err(refused) => (refused.sent, Some(*refused.error)),
        };
        let mut answers = answers.into_iter();
        for (partition, first, sent) in &all {
            let mine: Vec<_> = answers.by_ref().take(sent.len()).collect();
            let there: Vec<u64> = mine.iter().map_while(|answer| answer.map(|metadata| metadata.offset)).collect();
            if mine[there.len()..].iter().any(Option::is_some) {
                return Err(format!(
                    "partition {partition}: a record was stored after an earlier one failed: {mine:?}"
                ));
            }
            match &error {
                None => self.acked(*partition, acks, *first, &there)?,
                Some(error) => {
                    let is_fenced = matches!(error, Error::Fenced { partition: at, .. } if at.partition == *partition);
                    if is_fenced {
                        self.model().at(*partition).is_failed = true;
                        continue;
                    }
                    // These records are in the log, but may not be synced.
                    if !there.is_empty() {
                        self.acked(*partition, Acks::Appended, *first, &there)?;
                    }
                    self.model().take_back(*partition, first + there.len() as u64);
                }
            }
        }
        Ok(error.map_or(Ok(()), Err))
    }

    fn read(&mut self, visibility: Visibility) -> Result<Result<(), Error>, String> {
        let model = self.model().clone();
        let ends = image::read(&self.topic, &model, visibility)?;
        // After a kill, records synced earlier are durable, but are reported as durable only after the next fsync.
        let durable = self.topic.metrics().into_iter().map(|metrics| metrics.durable_end);
        for ((partition, end), durable) in ends.into_iter().enumerate().zip(durable) {
            let log = &model.partitions[partition];
            let may_be_fenced = log.is_failed || self.world.has_faults.load(Ordering::Relaxed);
            let least = if visibility == Visibility::Durable || may_be_fenced { durable } else { log.appended };
            if end < least {
                return Err(format!(
                    "partition {partition}: the reader stopped at {end}, but {least} records were acked"
                ));
            }
            if visibility == Visibility::Durable {
                let log = &mut self.model().partitions[partition];
                log.synced = log.synced.max(end);
            }
        }
        Ok(Ok(()))
    }

    fn commit(&mut self, random: &mut Random) -> Result<Result<(), Error>, String> {
        if self.group.is_none() {
            let commit_acks = self.settings.commit_acks;
            let builder = self.broker.consumer(GROUP, Start::Earliest).topics([TOPIC]).commit_acks(commit_acks);
            match builder.max_poll_records(1 + random.index(20)).build() {
                Ok(consumer) => self.group = Some(consumer),
                Err(error) => return Ok(Err(error)),
            }
        }
        let consumer = self.group.as_mut().expect("the consumer was created above");
        let before = consumer.positions();
        let batch = match consumer.poll(Duration::ZERO) {
            Ok(Some(batch)) => batch,
            Ok(None) => return Ok(Ok(())),
            Err(error) => return Ok(Err(error)),
        };
        let mut ends: Vec<u64> = before.iter().map(|(_, position)| *position).collect();
        for record in &batch {
            ends[record.partition() as usize] = record.offset() + 1;
        }
        let moved: Vec<(usize, u64)> =
            ends.iter().copied().enumerate().filter(|(at, end)| before[*at].1 != *end).collect();
        {
            let mut model = lock(&self.world.model);
            for (partition, end) in &moved {
                model.partitions[*partition].commits.tried.push(*end);
            }
        }
        if let Err(error) = batch.commit() {
            // The outcome of the commit is unknown. The next consumer reads the offset from the broker.
            self.group = None;
            return Ok(Err(error));
        }
        let mut model = lock(&self.world.model);
        for (partition, end) in moved {
            let log = &mut model.partitions[partition];
            log.commits.appended = Some(end);
            if self.settings.commit_acks == Acks::Synced {
                log.commits.synced = Some(end);
                log.commits.tried.clear();
                log.synced = log.synced.max(end);
            }
        }
        Ok(Ok(()))
    }

    /// Sends records of these sizes, one by one.
    pub(crate) fn send_sized(&mut self, acks: Acks, sizes: &[usize]) -> Result<(), String> {
        for size in sizes {
            let (first, sent) = self.model().send(0, &[*size], true);
            let answer = self.producer(acks).produce(record(&sent[0], 0)).map(|metadata| metadata.offset);
            let offset = answer.map_err(|refused| refused.to_string())?;
            self.acked(0, acks, first, &[offset])?;
        }
        Ok(())
    }

    /// Picks the sizes of up to five records to send together. Also returns whether they fit in one batch.
    fn several(&self, random: &mut Random) -> (Vec<usize>, bool) {
        const BATCH: usize = 16_320;
        let sizes: Vec<usize> = (0..=random.index(5)).map(|_| self.settings.sizes.one(random)).collect();
        let is_one_batch = 61 + sizes.iter().map(|size| size + 64).sum::<usize>() < BATCH;
        (sizes, is_one_batch)
    }

    /// Checks the offsets of an acknowledgement and records its durability in the model.
    fn acked(&self, partition: u32, acks: Acks, first: u64, offsets: &[u64]) -> Result<(), String> {
        if !offsets.iter().copied().eq(first..first + offsets.len() as u64) {
            return Err(format!("partition {partition}: acked at {offsets:?}, but the next offset was {first}"));
        }
        let mut model = self.model();
        let log = model.at(partition);
        if log.is_failed {
            return Err(format!("partition {partition}: {offsets:?} were acked after a failed sync"));
        }
        let end = first + offsets.len() as u64;
        log.appended = log.appended.max(end);
        if acks == Acks::Synced {
            log.synced = log.synced.max(end);
        }
        Ok(())
    }

    /// Records a failed send. The records from offset `from` are not in the log, unless the partition has failed.
    fn record_failure(&self, partition: u32, from: u64, error: Error) -> Error {
        let mut model = self.model();
        if error.is_partition_failed() {
            model.at(partition).is_failed = true;
        } else {
            model.take_back(partition, from);
        }
        error
    }

    /// Closes the broker cleanly. If this succeeds, all records and commits must be durable.
    pub(crate) fn close(self) -> Result<Result<(), Error>, String> {
        let Self { world, broker, .. } = self;
        let closed = broker.close(Duration::from_secs(60));
        *lock(&world.topic) = None;
        if closed.is_ok() {
            let mut model = lock(&world.model);
            for log in &mut model.partitions {
                if log.is_failed {
                    return Err("close succeeded although a partition had failed".into());
                }
                log.synced = log.appended;
                log.commits.synced = log.commits.appended;
                log.commits.tried.clear();
            }
        }
        world.take_violation()?;
        Ok(closed)
    }

    /// Drops the broker without closing it.
    pub(crate) fn abandon(self) {
        *lock(&self.world.topic) = None;
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("dir", &DIR).field("settings", &self.settings).finish_non_exhaustive()
    }
}

fn create(broker: &Broker, settings: &Settings) -> Result<Topic, Error> {
    let mut topic = broker.topic(TOPIC).partitions(settings.partitions).segment_bytes(64 << 10).flush_interval(None);
    if let Some(records) = settings.flush_messages {
        topic = topic.flush_messages(records);
    }
    topic.open_or_create()
}

fn record(sent: &Sent, partition: u32) -> Record<'_> {
    Record::new(&*sent.value).key(&sent.key).partition(partition)
}
