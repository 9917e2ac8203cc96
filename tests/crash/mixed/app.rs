//! The application of rows 16 and 17: it makes random calls on several topics, and records every promise in the model.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{
    Acks, Broker, CleanupPolicy, Consumer, Error, IdempotentProducer, Queue, Record, Retention, SendOutcome, Start,
    Timestamp, Topic, TopicPartition,
};

use super::model::{Kind, Log, Model, RETAINED, Sent, TopicModel};
use crate::random::Random;
use crate::report::lock;

const GROUP: &str = "billing";
const DAY_MS: i64 = 86_400_000;

/// Random settings that stay fixed for all sessions of one run.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    kinds: Vec<Kind>,
    partitions: u32,
    /// The size of every small value in words. With one size, a new batch lands exactly on one that a crash removed.
    words: Option<usize>,
    pub(super) has_group: bool,
    pub(super) has_queue: bool,
}

impl Settings {
    pub(super) fn of(random: &mut Random) -> Self {
        let mut kinds = vec![Kind::Wide];
        kinds.extend([Kind::Table, Kind::Jobs, Kind::Loaded].into_iter().filter(|_| random.one_in(3)));
        let has_jobs = kinds.contains(&Kind::Jobs);
        let (has_group, has_queue) = random.pick(&[(has_jobs, false), (false, has_jobs), (has_jobs, has_jobs)]);
        let words = random.pick(&[None, None, Some(4), Some(100), Some(300)]);
        Self { kinds, partitions: random.pick(&[2, 3, 5]), words, has_group, has_queue }
    }
}

/// The reason why a call did not succeed.
pub(super) enum Stop {
    /// The broker returned an error, which is correct only on a failing disk.
    Refused(Error),
    Violation(String),
}

impl<E: Into<Error>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Refused(error.into())
    }
}

/// An open broker and its clients.
pub(super) struct App {
    pub(super) broker: Broker,
    /// The open topics. A topic that is in doubt is not here.
    pub(super) topics: BTreeMap<Kind, Topic>,
    pub(super) model: Arc<Mutex<Model>>,
    pub(super) settings: Settings,
    clock: Clock,
    group: Option<Consumer>,
    queue: Option<Queue>,
    loader: Option<IdempotentProducer>,
}

impl App {
    /// Opens the broker in `dir` and those topics of the model that exist.
    pub(super) fn open(
        fs: &Simulated,
        dir: &str,
        model: Arc<Mutex<Model>>,
        settings: &Settings,
    ) -> Result<Self, Error> {
        let (kinds, sessions) = {
            let mut model = lock(&model);
            model.sessions += 1;
            (model.topics.keys().copied().collect::<Vec<_>>(), model.sessions)
        };
        // Every delivery of an earlier session has timed out by now.
        let clock = Clock::manual(Timestamp(1_700_000_000_000 + sessions * DAY_MS / 8));
        // The topics never reach this budget. It makes the shared files so small that a session fills them.
        let budget = if settings.kinds.contains(&Kind::Jobs) { 8 << 20 } else { 4 << 20 };
        let broker = Broker::builder().fs(fs.clone()).data_dir(dir).clock(clock.clone()).min_free_bytes(0);
        let broker = broker.disk_budget(budget).open()?;
        let mut topics = BTreeMap::new();
        for kind in kinds {
            match broker.topic(kind.name()).open() {
                Err(Error::UnknownTopic { .. }) => {}
                opened => drop(topics.insert(kind, opened?)),
            }
        }
        Ok(Self { broker, topics, model, settings: settings.clone(), clock, group: None, queue: None, loader: None })
    }

    /// Locks the model. The disk hook takes the same lock, so the guard must not be held during a call on the broker.
    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        lock(&self.model)
    }

    /// Makes one random call.
    pub(super) fn call(&mut self, random: &mut Random) -> Result<(), Stop> {
        let kind = random.pick(&self.settings.kinds);
        if !self.model().topics.contains_key(&kind) {
            return self.create(kind);
        }
        let Some(topic) = self.topics.get(&kind).cloned() else { return Ok(()) };
        let called = match (kind, random.below(32)) {
            (Kind::Loaded, _) => self.load(&topic, random),
            (Kind::Wide, 0) => return self.delete(kind),
            (Kind::Wide, 1) => self.delete_records(&topic, random),
            (Kind::Wide | Kind::Table, 2..4) => self.housekeep(random),
            (Kind::Jobs, 0..7) if self.settings.has_group => self.commit(),
            (Kind::Jobs, 7..14) if self.settings.has_queue => self.work(random),
            (_, 14..18) => self.send_batch(kind, &topic, Acks::Appended, random),
            (_, 18..20) => self.send(kind, &topic, random),
            (_, 20..23) => self.send_nowait(kind, &topic, random),
            _ => self.send_batch(kind, &topic, Acks::Synced, random),
        };
        self.record_durable_ends();
        called
    }

    /// Records the durable offsets that the broker publishes as promises, because readers act on them.
    pub(super) fn record_durable_ends(&self) {
        for (kind, topic) in &self.topics {
            for (partition, metrics) in (0..).zip(topic.metrics()) {
                self.model().log(*kind, partition).promise_durable(metrics.durable_end);
            }
        }
    }

    fn create(&mut self, kind: Kind) -> Result<(), Stop> {
        let partitions = if kind == Kind::Wide { self.settings.partitions } else { 2 };
        let logs = vec![Log::default(); partitions as usize];
        self.model().topics.insert(kind, TopicModel { is_in_doubt: true, logs });
        let topic = self.broker.topic(kind.name()).partitions(partitions).segment_bytes(64 << 10).flush_interval(None);
        let topic = match kind {
            Kind::Wide => topic.retention(Retention::forever().max_records(RETAINED)),
            Kind::Table => topic.cleanup_policy(CleanupPolicy::Compact),
            Kind::Jobs | Kind::Loaded => topic,
        };
        self.topics.insert(kind, topic.create()?);
        self.model().topics.entry(kind).and_modify(|topic| topic.is_in_doubt = false);
        Ok(())
    }

    fn delete(&mut self, kind: Kind) -> Result<(), Stop> {
        self.topics.remove(&kind);
        self.model().topics.entry(kind).and_modify(|topic| topic.is_in_doubt = true);
        self.broker.delete_topic(kind.name())?;
        self.model().topics.remove(&kind);
        Ok(())
    }

    fn delete_records(&self, topic: &Topic, random: &mut Random) -> Result<(), Stop> {
        let partition = random.below(u64::from(self.settings.partitions)) as u32;
        let offsets = topic.offsets(partition)?;
        let to = offsets.end.saturating_sub(random.below(4)).max(offsets.start);
        let tried = self.model().log(Kind::Wide, partition).start_tried;
        self.model().log(Kind::Wide, partition).start_tried = tried.max(to);
        topic.delete_records_before(partition, to)?;
        if to > offsets.start {
            self.model().log(Kind::Wide, partition).start_acked = to;
        }
        Ok(())
    }

    /// Lets enough time pass for the fsyncs of the control files, or for the checkpoint of a shared file too.
    fn housekeep(&mut self, random: &mut Random) -> Result<(), Stop> {
        self.group = None; // It would be evicted.
        self.clock.advance(Duration::from_secs(random.pick(&[2, 40])));
        self.broker.housekeep()?;
        Ok(())
    }

    /// Makes up records for most partitions of a topic. One time in six, they are large.
    fn new_records(&self, topic: &Topic, random: &mut Random) -> Vec<(u32, Sent)> {
        let (partitions, is_large) = (topic.config().expect("known").partitions, random.one_in(6));
        let mut model = self.model();
        let mut records = Vec::new();
        for partition in 0..partitions {
            let count =
                if records.is_empty() && partition + 1 == partitions { 1 } else { random.pick(&[0, 1, 1, 1, 2]) };
            for _ in 0..count {
                model.last_id += 1;
                let small = self.settings.words.unwrap_or_else(|| 1 + random.index(400));
                let words = if is_large { 1000 + random.index(950) } else { small };
                records.push((partition, Sent { id: model.last_id, words }));
            }
        }
        records
    }

    /// Puts `records` in doubt, and returns their keys and values.
    fn begin_send(&self, kind: Kind, records: &[(u32, Sent)]) -> Vec<Encoded> {
        let encode = |(partition, sent): &(u32, Sent)| {
            self.model().log(kind, *partition).send(*sent);
            Encoded { partition: *partition, key: sent.key(), value: sent.value() }
        };
        records.iter().map(encode).collect()
    }

    fn ack(&self, kind: Kind, (partition, sent): (u32, Sent), offset: u64, acks: Acks) -> Result<(), Stop> {
        let acked = self.model().log(kind, partition).ack(sent, offset, acks);
        acked.map_err(|problem| Stop::Violation(format!("{}-{partition}: {problem}", kind.name())))
    }

    fn send(&self, kind: Kind, topic: &Topic, random: &mut Random) -> Result<(), Stop> {
        let mut producer = topic.producer()?;
        for record in self.new_records(topic, random) {
            let offset = producer.produce(self.begin_send(kind, &[record])[0].record())?.offset;
            self.ack(kind, record, offset, Acks::Synced)?;
        }
        Ok(())
    }

    fn send_batch(&self, kind: Kind, topic: &Topic, acks: Acks, random: &mut Random) -> Result<(), Stop> {
        let mut producer = topic.producer_builder().acks(acks).build()?;
        let records = self.new_records(topic, random);
        let encoded = self.begin_send(kind, &records);
        let sent = producer.send_batch(&encoded.iter().map(Encoded::record).collect::<Vec<_>>())?;
        records.into_iter().zip(sent).try_for_each(|(record, sent)| self.ack(kind, record, sent.offset, acks))
    }

    fn send_nowait(&self, kind: Kind, topic: &Topic, random: &mut Random) -> Result<(), Stop> {
        let mut producer = topic.producer()?;
        let records = self.new_records(topic, random);
        let encoded = self.begin_send(kind, &records);
        let futures: Vec<_> = encoded.iter().map(|encoded| producer.produce_nowait(encoded.record())).collect();
        let mut outcome = if random.one_in(2) { producer.flush() } else { Ok(()) };
        for (record, future) in records.into_iter().zip(futures) {
            match future.and_then(|future| future.wait().map_err(|refused| *refused.error)) {
                Ok(offset) => self.ack(kind, record, offset, Acks::Synced)?,
                Err(error) => outcome = Err(error),
            }
        }
        Ok(outcome?)
    }

    /// Sends a batch with the idempotent producer. A new instance first resends the last batch, whatever became of it.
    fn load(&mut self, topic: &Topic, random: &mut Random) -> Result<(), Stop> {
        let (mut loader, records) = match self.loader.take() {
            Some(loader) => (loader, self.new_records(topic, random)),
            None => (topic.producer_builder().build_idempotent("loader")?, self.model().last_load.clone()),
        };
        self.model().last_load.clone_from(&records);
        let encoded = self.begin_send(Kind::Loaded, &records);
        let numbered: Vec<_> = records.iter().zip(&encoded).map(|((_, sent), one)| (sent.id, one.record())).collect();
        for ((partition, sent), outcome) in records.iter().zip(loader.send_batch(&numbered)?) {
            match outcome {
                SendOutcome::Now(at) => self.ack(Kind::Loaded, (*partition, *sent), at.offset, Acks::Synced)?,
                SendOutcome::Before(_) => drop(self.model().log(Kind::Loaded, *partition).duplicates.insert(*sent)),
            }
        }
        self.loader = Some(loader);
        Ok(())
    }

    fn join_group(&self) -> Result<Consumer, Error> {
        self.broker.consumer(GROUP, Start::Earliest).topics([Kind::Jobs.name()]).build()
    }

    /// Returns the group's committed offset in each partition of `topic`.
    pub(super) fn commits(&self, topic: &Topic) -> Result<Vec<Option<u64>>, Error> {
        let consumer = self.join_group()?;
        let name = |partition| TopicPartition { topic: topic.name().clone(), partition };
        Ok((0..topic.config().expect("known").partitions)
            .map(|partition| consumer.committed(&name(partition)))
            .collect())
    }

    fn commit(&mut self) -> Result<(), Stop> {
        let mut consumer = self.group.take().map_or_else(|| self.join_group(), Ok)?;
        if let Some(batch) = consumer.poll(Duration::ZERO)? {
            let ends: BTreeMap<u32, u64> =
                batch.iter().map(|record| (record.partition(), record.offset() + 1)).collect();
            for (partition, end) in &ends {
                let mut model = self.model();
                let log = model.log(Kind::Jobs, *partition);
                log.commit_tried = log.commit_tried.max(Some(*end));
            }
            batch.commit()?;
            for (partition, end) in ends {
                let mut model = self.model();
                let log = model.log(Kind::Jobs, partition);
                log.commit_acked = Some(end);
                log.promise_durable(end);
            }
        }
        self.group = Some(consumer);
        Ok(())
    }

    pub(super) fn open_queue(&self) -> Result<Queue, Error> {
        self.broker.queue("workers").topic(Kind::Jobs.name()).build()
    }

    /// Takes a few jobs and acks them.
    fn work(&mut self, random: &mut Random) -> Result<(), Stop> {
        let queue = self.queue.take().map_or_else(|| self.open_queue(), Ok)?;
        let jobs = queue.take_batch(1 + random.index(4), Duration::ZERO)?;
        let mut ids = Vec::new();
        for job in &jobs {
            let id = Sent::of(job.record().key(), job.record().value()).map_err(Stop::Violation)?.id;
            let mut model = self.model();
            if model.jobs_acked.contains(&id) {
                return Err(Stop::Violation(format!("job {id} was delivered again after its ack")));
            }
            model.log(Kind::Jobs, job.partition()).promise_durable(job.offset() + 1);
            model.jobs_tried.insert(id);
            ids.push(id);
        }
        queue.ack_all(jobs)?;
        self.model().jobs_acked.extend(ids);
        self.queue = Some(queue);
        Ok(())
    }

    /// Closes the broker cleanly, which makes every record durable.
    pub(super) fn close(self) -> Result<(), Stop> {
        let Self { broker, topics, model, group, queue, loader, .. } = self;
        drop((group, queue, loader));
        let ends: Vec<_> = topics.iter().map(|(kind, topic)| (*kind, topic.metrics())).collect();
        broker.close(Duration::from_secs(60))?;
        for (kind, metrics) in ends {
            for (partition, metrics) in (0..).zip(metrics) {
                lock(&model).log(kind, partition).promise_durable(metrics.log_end);
            }
        }
        Ok(())
    }
}

/// The bytes that a [`Record`] borrows.
struct Encoded {
    partition: u32,
    key: [u8; 1],
    value: Vec<u8>,
}

impl Encoded {
    fn record(&self) -> Record<'_> {
        Record::new(&self.value).key(&self.key).partition(self.partition)
    }
}
