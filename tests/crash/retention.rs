//! Row 9: power loss or a kill at every disk operation while a topic changes. The changes are retention, deleting
//! records before an offset, altering settings, adding partitions, and deleting and recreating the topic.
//!
//! After every crash, the topic is either complete or absent, and has either its old or its new settings. Each log
//! starts at its old or its requested start offset, has every synced record from there on, and accepts appends.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, Error, Producer, Record, Retention, Start, Topic, TopicConfig, TopicId};

use crate::image;
use crate::random::Random;
use crate::session::lock;

const TOPIC: &str = "t";
const SEGMENT: u64 = 64 << 10;

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) power: AtomicU64,
    pub(crate) process: AtomicU64,
    pub(crate) starts_moved: AtomicU64,
    pub(crate) deleted: AtomicU64,
    pub(crate) altered: AtomicU64,
}

/// The expected state, built from the results of completed calls.
#[derive(Clone, Debug, Default)]
struct Model {
    topic: Option<TopicModel>,
    /// The call in flight.
    pending: Pending,
    /// The session number. It distinguishes the records of different sessions.
    session: u64,
}

#[derive(Clone, Debug)]
struct TopicModel {
    /// The topic ID, or `None` while the topic is being created.
    id: Option<TopicId>,
    config: TopicConfig,
    partitions: Vec<Log>,
}

#[derive(Clone, Debug, Default)]
struct Log {
    start: u64,
    /// For every offset, including those before `start`, the number of the session that sent the record.
    sent: Vec<u64>,
    /// End offset of the acknowledged records.
    synced: u64,
}

#[derive(Clone, Debug, Default)]
#[allow(clippy::large_enum_variant, reason = "only one value exists at a time")]
enum Pending {
    #[default]
    Nothing,
    Create,
    Delete,
    Alter(TopicConfig),
    Start {
        partition: usize,
        to: u64,
    },
    Housekeep,
}

struct CrashInjector {
    model: Mutex<Model>,
    random: Mutex<Random>,
    tally: Arc<Tally>,
    until_cut: AtomicU64,
    is_cut: AtomicBool,
    violation: Mutex<Option<String>>,
}

/// Runs several sessions on one simulated disk, with a crash after each. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut fs = crate::platform::machine(random.next());
    if random.one_in(4) {
        fs = fs.without_write_back();
    }
    let mut model = Model::default();
    for session in 0..2 + random.below(3) {
        model.session = session;
        let watch = Arc::new(CrashInjector {
            model: Mutex::new(model),
            random: Mutex::new(Random::new(random.next())),
            tally: Arc::clone(tally),
            until_cut: AtomicU64::new(if random.one_in(3) { random.below(120) } else { u64::MAX }),
            is_cut: AtomicBool::new(false),
            violation: Mutex::default(),
        });
        let hook = Arc::clone(&watch);
        fs.on_operation(move |fs, operation| hook.before_operation(fs, operation.number));
        let lived = run_session(&fs, &watch, &mut random);
        fs.on_operation(|_, _| {});
        let lived = lock(&watch.violation).take().map_or(lived, Err);
        lived.map_err(|problem| format!("session {session}: {problem}"))?;
        model = lock(&watch.model).clone();
        fs =
            if random.one_in(4) && !watch.is_cut.load(Ordering::Relaxed) { fs.kill() } else { fs.crash(random.next()) };
    }
    verify(&fs, &model).map(drop)
}

/// Runs one session until it completes or the power is cut.
fn run_session(fs: &Simulated, watch: &Arc<CrashInjector>, random: &mut Random) -> Result<(), String> {
    let is_cut = || watch.is_cut.load(Ordering::Relaxed);
    let model = lock(&watch.model).clone();
    let broker = match verify_without_appending(fs, &model) {
        Err(_) if is_cut() => return Ok(()),
        found => {
            let (broker, found) = found?;
            *lock(&watch.model) = found;
            broker
        }
    };
    for number in 0..random.below(16) {
        let called = call(&broker, watch, random);
        if is_cut() {
            return Ok(());
        }
        let called = called.map_err(|error| format!("call {number} failed: {error}"));
        lock(&watch.violation).clone().map_or(called, Err)?;
        lock(&watch.model).pending = Pending::Nothing;
        watch.check_crash_point(fs, || format!("after call {number}"));
    }
    if random.one_in(3) {
        let closed = broker.close(Duration::from_secs(60));
        return if is_cut() { Ok(()) } else { closed.map_err(|error| format!("cannot close the broker: {error}")) };
    }
    Ok(())
}

fn call(broker: &Broker, watch: &CrashInjector, random: &mut Random) -> Result<(), Error> {
    let Some(known) = lock(&watch.model).topic.clone() else { return create(broker, watch, random) };
    let topic = broker.topic(TOPIC).open()?;
    let expect = |pending| lock(&watch.model).pending = pending;
    match random.below(16) {
        0..8 => send(&topic, watch, random),
        8..10 => {
            expect(Pending::Housekeep);
            broker.housekeep()?;
            for (partition, log) in
                lock(&watch.model).topic.iter_mut().flat_map(|t| t.partitions.iter_mut()).enumerate()
            {
                let start = topic.offsets(partition as u32)?.start;
                watch.tally.starts_moved.fetch_add(u64::from(start > log.start), Ordering::Relaxed);
                log.start = start;
            }
            Ok(())
        }
        10..12 => {
            let partition = random.index(known.partitions.len());
            let Range { start, end } = topic.offsets(partition as u32)?;
            let to = start + random.below(end - start + 1);
            expect(Pending::Start { partition, to });
            assert_eq!(topic.delete_records_before(partition as u32, to)?, to);
            let mut model = lock(&watch.model);
            model.topic.as_mut().expect("the model has the topic").partitions[partition].start = to;
            watch.tally.starts_moved.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
        12..15 => {
            let mut config = known.config;
            match random.below(4) {
                0 => config.partitions += u32::from(config.partitions < 3),
                1 => config.segment_bytes = SEGMENT + 4096 * random.below(3),
                _ => config.retention = retention(random),
            }
            expect(Pending::Alter(config.clone()));
            topic.alter(|altered| *altered = config.clone())?;
            let mut model = lock(&watch.model);
            let topic = model.topic.as_mut().expect("the model has the topic");
            topic.partitions.resize(config.partitions as usize, Log::default());
            topic.config = config;
            watch.tally.altered.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
        _ => {
            expect(Pending::Delete);
            // Deletion must work with or without an open handle.
            let topic = random.one_in(2).then_some(topic);
            broker.delete_topic(TOPIC)?;
            lock(&watch.model).topic = None;
            drop(topic);
            watch.tally.deleted.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    }
}

fn retention(random: &mut Random) -> Retention {
    let all = Retention::forever();
    random.pick(&[all, all.max_records(5), all.max_records(0), Retention::bytes(2 * SEGMENT), Retention::bytes(0)])
}

fn create(broker: &Broker, watch: &CrashInjector, random: &mut Random) -> Result<(), Error> {
    let mut config = TopicConfig::default();
    (config.segment_bytes, config.max_message_bytes) = (SEGMENT, SEGMENT as u32 / 4 - 64);
    (config.partitions, config.retention) = (1 + random.below(2) as u32, retention(random));
    let partitions = vec![Log::default(); config.partitions as usize];
    let topic = TopicModel { id: None, config: config.clone(), partitions };
    {
        let mut model = lock(&watch.model);
        (model.topic, model.pending) = (Some(topic), Pending::Create);
    }
    let made = broker.topic(TOPIC).config(config).create()?;
    lock(&watch.model).topic.as_mut().expect("the model has the topic").id = Some(made.id());
    Ok(())
}

/// Sends up to four records and waits for the acknowledgement of each.
fn send(topic: &Topic, watch: &CrashInjector, random: &mut Random) -> Result<(), Error> {
    let mut producer = topic.producer()?;
    for _ in 0..1 + random.below(4) {
        let partition = random.below(topic.metrics().len() as u64) as u32;
        send_one(&mut producer, partition, &watch.model)?;
    }
    Ok(())
}

fn send_one(producer: &mut Producer, partition: u32, model: &Mutex<Model>) -> Result<(), Error> {
    let log = |model: &mut Model, change: &dyn Fn(&mut Log, u64)| {
        let session = model.session;
        change(&mut model.topic.as_mut().expect("the model has the topic").partitions[partition as usize], session);
    };
    let mut value = Vec::new();
    {
        let mut model = lock(model);
        let session = model.session;
        let sent =
            model.topic.as_ref().expect("the model has the topic").partitions[partition as usize].sent.len() as u64;
        value.extend(value_of(session, sent));
        log(&mut model, &|log, session| log.sent.push(session));
    }
    let sent = producer.produce(Record::new(&value).partition(partition))?;
    log(&mut lock(model), &|log, _| {
        assert_eq!(sent.offset + 1, log.sent.len() as u64, "the record did not get the next offset");
        log.synced = sent.offset + 1;
    });
    Ok(())
}

/// Returns the value that `session` sends at `offset`. It has 6 to 15 KB, so that a few values fill a segment.
fn value_of(session: u64, offset: u64) -> Vec<u8> {
    let len = 6_000 + (offset * 7_919 + session * 104_729) % 9_000;
    let mut value = format!("{session}:{offset}:").into_bytes();
    value.resize(len as usize, b'a' + (offset % 26) as u8);
    value
}

impl CrashInjector {
    fn before_operation(&self, fs: &Simulated, number: u64) {
        self.check_crash_point(fs, || format!("before operation {number}"));
        if self.until_cut.fetch_sub(1, Ordering::Relaxed) == 0 {
            self.is_cut.store(true, Ordering::Relaxed);
            fs.cut_power();
        }
    }

    fn check_crash_point(&self, fs: &Simulated, moment: impl Fn() -> String) {
        if self.is_cut.load(Ordering::Relaxed) || lock(&self.violation).is_some() {
            return;
        }
        let model = lock(&self.model).clone();
        let (seed, kills) = {
            let mut random = lock(&self.random);
            (if random.one_in(6) { random.below(2) } else { random.next() }, random.one_in(3))
        };
        self.tally.power.fetch_add(1, Ordering::Relaxed);
        let crashed = verify(&fs.crash(seed), &model).map_err(|problem| format!("a crash with seed {seed}: {problem}"));
        let killed = if kills {
            self.tally.process.fetch_add(1, Ordering::Relaxed);
            verify(&fs.kill(), &model).map_err(|problem| format!("a kill: {problem}"))
        } else {
            Ok(())
        };
        if let Err(problem) = crashed.and(killed) {
            let text = format!("{}, with {:?} pending: {problem}", moment(), model.pending);
            lock(&self.violation).get_or_insert(text);
        }
    }
}

/// Checks a crashed disk against the model, then checks that every partition accepts an append.
fn verify(fs: &Simulated, model: &Model) -> Result<(), String> {
    let (broker, found) = verify_without_appending(fs, model)?;
    let Some(topic) = &found.topic else { return Ok(()) };
    let opened = broker.topic(TOPIC).open().map_err(|error| error.to_string())?;
    let mut producer = opened.producer().map_err(|error| error.to_string())?;
    for (partition, log) in topic.partitions.iter().enumerate() {
        let sent = producer.produce(Record::new("on").partition(partition as u32));
        let sent = sent.map_err(|error| format!("cannot append to partition {partition}: {error}"))?;
        if sent.offset != log.sent.len() as u64 {
            return Err(format!(
                "partition {partition} ended at {}, but the next record got offset {}",
                log.sent.len(),
                sent.offset
            ));
        }
    }
    Ok(())
}

/// Checks a crashed disk against the model. Returns the open broker and a model of the recovered state.
fn verify_without_appending(fs: &Simulated, model: &Model) -> Result<(Broker, Model), String> {
    let broker = image::open(fs).map_err(|error| format!("cannot open the broker: {error}"))?;
    let opened = match broker.topic(TOPIC).open() {
        Err(Error::UnknownTopic { .. }) => None,
        opened => Some(opened.map_err(|error| format!("cannot open the topic: {error}"))?),
    };
    let Some(known) = &model.topic else {
        return match opened {
            Some(_) => Err("a deleted topic has reappeared".into()),
            None => Ok((broker, Model { session: model.session, ..Model::default() })),
        };
    };
    let Some(opened) = opened else {
        if !matches!(model.pending, Pending::Create | Pending::Delete) {
            return Err("the topic is gone".into());
        }
        let is_left = |id: TopicId| fs.files().iter().any(|path| path.to_string_lossy().contains(&id.to_string()));
        if known.id.is_some_and(is_left) {
            return Err("files of the deleted topic remain".into());
        }
        return Ok((broker, Model { session: model.session, ..Model::default() }));
    };
    if known.id.is_some_and(|id| id != opened.id()) {
        return Err("the topic ID has changed".into());
    }
    image::check_no_alert(&broker)?;
    let config = opened.config().expect("known");
    let is_new = matches!(&model.pending, Pending::Alter(new) if *new == *config);
    if *config != known.config && !is_new {
        return Err(format!("unexpected topic settings {config:?}"));
    }
    let mut partitions = known.partitions.clone();
    partitions.resize(config.partitions as usize, Log::default());
    for (partition, log) in partitions.iter_mut().enumerate() {
        let at = |problem: String| format!("partition {partition}: {problem}");
        *log = verify_log(&opened, partition, log, &model.pending).map_err(at)?;
    }
    let topic = Some(TopicModel { id: Some(opened.id()), config: config.as_ref().clone(), partitions });
    Ok((broker, Model { topic, pending: Pending::Nothing, session: model.session }))
}

fn verify_log(topic: &Topic, partition: usize, log: &Log, pending: &Pending) -> Result<Log, String> {
    let Range { start, end } = topic.offsets(partition as u32).map_err(|error| error.to_string())?;
    let may_begin = match pending {
        Pending::Start { partition: at, to } if *at == partition => [log.start, *to].contains(&start),
        Pending::Housekeep => (log.start..=log.synced).contains(&start),
        _ => start == log.start,
    };
    if !may_begin {
        return Err(format!("the log starts at {start} instead of {}", log.start));
    }
    if end < log.synced || end > log.sent.len() as u64 {
        return Err(format!(
            "the log ends at {end}, but {} records were acked and {} sent",
            log.synced,
            log.sent.len()
        ));
    }
    let mut consumer = topic.consumer(Start::Earliest).build().map_err(|error| error.to_string())?;
    let mut next = start;
    while let Some(batch) = consumer.poll(Duration::ZERO).map_err(|error| format!("unreadable at {next}: {error}"))? {
        for record in batch.iter().filter(|record| record.partition() as usize == partition) {
            let offset = record.offset();
            if offset != next || record.value() != value_of(log.sent[offset as usize], offset) {
                return Err(format!("read offset {offset}, expected {next}; the offset or the value is wrong"));
            }
            next += 1;
        }
    }
    if next != end {
        return Err(format!("reading ended at {next}, but the log end offset is {end}"));
    }
    Ok(Log { start, sent: log.sent[..end as usize].to_vec(), synced: end })
}
