//! Row 13: power loss or a kill at every disk operation on a compacted topic, including the operations of recovery and
//! of the compaction that follows it.
//!
//! After every crash:
//!
//! - Each record in the log is the one that was sent at that offset.
//! - The last synced value of each key is present, at its original offset.
//! - A deleted key does not reappear, even after its tombstone has been removed.
//! - The log can be compacted and appended to.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, Error, Record, Start, Timestamp, Topic, TopicConfig};

use crate::image::DIR;
use crate::random::Random;
use crate::session::lock;

const TOPIC: &str = "t";
const SEGMENT: u64 = 64 << 10;
const KEYS: u64 = 9;
/// Tombstone retention time.
const RETENTION: Duration = Duration::from_secs(60);

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) power: AtomicU64,
    pub(crate) process: AtomicU64,
    pub(crate) again: AtomicU64,
    pub(crate) segments: AtomicU64,
    pub(crate) records: AtomicU64,
}

/// A record's key and value. The value is `None` for a tombstone.
type Sent = (Vec<u8>, Option<Vec<u8>>);

/// The expected contents of the log.
#[derive(Clone, Default)]
struct Model {
    /// Every record sent, indexed by offset.
    sent: Vec<Sent>,
    /// End offset of the acknowledged records.
    synced: usize,
    now: i64,
}

struct CrashInjector {
    model: Mutex<Model>,
    random: Mutex<Random>,
    tally: Arc<Tally>,
    until_cut: AtomicU64,
    is_cut: AtomicBool,
    /// True during a send. Other rows cover sends, so only one in 20 of their crash points is checked here.
    is_sending: AtomicBool,
    violation: Mutex<Option<String>>,
}

/// Runs several sessions on one simulated disk, with a crash after each. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut fs = crate::platform::machine(random.next());
    if random.one_in(3) {
        fs = fs.without_write_back();
    }
    if random.one_in(4) {
        fs = fs.without_unified_cache();
    }
    let mut model = Model::default();
    for session in 0..2 + random.below(4) {
        let watch = Arc::new(CrashInjector {
            model: Mutex::new(model),
            random: Mutex::new(Random::new(random.next())),
            tally: Arc::clone(tally),
            until_cut: AtomicU64::new(if random.one_in(2) { random.below(900) } else { u64::MAX }),
            is_cut: AtomicBool::new(false),
            is_sending: AtomicBool::new(false),
            violation: Mutex::default(),
        });
        let hook = Arc::clone(&watch);
        fs.on_operation(move |fs, operation| {
            let moment = || format!("before {:?} of {}", operation.kind, operation.path.display());
            hook.check_crash_point(fs, moment);
            if hook.until_cut.fetch_sub(1, Ordering::Relaxed) == 0 {
                hook.is_cut.store(true, Ordering::Relaxed);
                fs.cut_power();
            }
        });
        let lived = run_session(&fs, &watch, &mut random);
        fs.on_operation(|_, _| {});
        let lived = lock(&watch.violation).take().map_or(lived, Err);
        lived.map_err(|problem| format!("session {session}: {problem}"))?;
        model = lock(&watch.model).clone();
        let is_killed = random.one_in(4) && !watch.is_cut.load(Ordering::Relaxed);
        fs = if is_killed { fs.kill() } else { fs.crash(random.next()) };
    }
    verify(&fs, &model).map(drop)
}

/// Runs one session until it completes or the power is cut.
fn run_session(fs: &Simulated, watch: &CrashInjector, random: &mut Random) -> Result<(), String> {
    let is_cut = || watch.is_cut.load(Ordering::Relaxed);
    let model = lock(&watch.model).clone();
    let (broker, clock, topic) = match verify(fs, &model) {
        Err(_) if is_cut() => return Ok(()),
        found => {
            let (broker, clock, topic, end) = found?;
            let mut model = lock(&watch.model);
            model.sent.truncate(end);
            model.synced = end;
            (broker, clock, topic)
        }
    };
    for number in 0..2 + random.below(8) {
        let is_sending = !random.one_in(3);
        watch.is_sending.store(is_sending, Ordering::Relaxed);
        let called = match is_sending {
            true => send(&topic, &watch.model, random),
            false => compact(&broker, &clock, watch, random),
        };
        if is_cut() {
            return Ok(());
        }
        called.map_err(|error| format!("call {number} failed: {error}"))?;
        lock(&watch.violation).clone().map_or(Ok(()), Err)?;
        watch.check_crash_point(fs, || format!("after call {number}"));
    }
    Ok(())
}

fn compact(broker: &Broker, clock: &Clock, watch: &CrashInjector, random: &mut Random) -> Result<(), Error> {
    let later = random.below(2 * RETENTION.as_secs());
    clock.advance(Duration::from_secs(later));
    lock(&watch.model).now += later as i64 * 1_000;
    let kept = broker.housekeep()?;
    watch.tally.segments.fetch_add(kept.segments_compacted, Ordering::Relaxed);
    watch.tally.records.fetch_add(kept.records_compacted, Ordering::Relaxed);
    Ok(())
}

/// Sends up to 40 records and waits for the acknowledgement of each.
fn send(topic: &Topic, model: &Mutex<Model>, random: &mut Random) -> Result<(), Error> {
    let mut producer = topic.producer()?;
    for _ in 0..1 + random.below(40) {
        let key = format!("key {}", random.below(KEYS)).into_bytes();
        let value = (!random.one_in(4)).then(|| {
            let mut value = format!("{} ", random.next()).into_bytes();
            value.resize(100 + random.index(12_000), b'v');
            value
        });
        lock(model).sent.push((key.clone(), value.clone()));
        let record = match &value {
            Some(value) => Record::new(value).key(&key),
            None => Record::tombstone(&key),
        };
        let sent = producer.produce(record)?;
        let mut model = lock(model);
        assert_eq!(sent.offset as usize + 1, model.sent.len(), "the record did not get the next offset");
        model.synced = model.sent.len();
    }
    Ok(())
}

impl CrashInjector {
    fn check_crash_point(&self, fs: &Simulated, moment: impl Fn() -> String) {
        if self.is_cut.load(Ordering::Relaxed) || lock(&self.violation).is_some() {
            return;
        }
        let mut random = lock(&self.random);
        if self.is_sending.load(Ordering::Relaxed) && !random.one_in(20) {
            return;
        }
        let model = lock(&self.model).clone();
        for _ in 0..2 {
            let seed = if random.one_in(6) { random.below(2) } else { random.next() };
            self.tally.power.fetch_add(1, Ordering::Relaxed);
            self.check_fork(&fs.crash(seed), &model, &mut random, &|| {
                format!("{}, a crash with seed {seed}", moment())
            });
        }
        if random.one_in(2) {
            self.tally.process.fetch_add(1, Ordering::Relaxed);
            self.check_fork(&fs.kill(), &model, &mut random, &|| format!("{}, a kill", moment()));
        }
    }

    /// Verifies a crashed disk. One time in four, also compacts the topic, crashes again and verifies the result.
    fn check_fork(&self, fs: &Simulated, model: &Model, random: &mut Random, moment: &dyn Fn() -> String) {
        let looked = verify(fs, model).and_then(|(broker, clock, _, end)| {
            if !random.one_in(4) {
                return Ok(());
            }
            let model = Model { sent: model.sent[..end].to_vec(), synced: end, now: model.now };
            clock.advance(2 * RETENTION);
            broker.housekeep().map_err(|error| format!("compaction failed: {error}"))?;
            self.tally.again.fetch_add(1, Ordering::Relaxed);
            verify(&fs.crash(random.next()), &model)
                .map(drop)
                .map_err(|problem| format!("after compaction and a second crash: {problem}"))
        });
        if let Err(problem) = looked {
            lock(&self.violation).get_or_insert_with(|| format!("{}: {problem}", moment()));
        }
    }
}

/// Opens the broker and checks the topic against the model. The last value returned is the log end offset.
fn verify(fs: &Simulated, model: &Model) -> Result<(Broker, Clock, Topic, usize), String> {
    let clock = Clock::manual(Timestamp(1_700_000_000_000 + model.now));
    let builder = Broker::builder().fs(fs.clone()).data_dir(DIR).min_free_bytes(0).clock(clock.clone());
    let broker = builder.open().map_err(|error| format!("cannot open the broker: {error}"))?;
    let mut config = TopicConfig::default();
    (config.segment_bytes, config.max_message_bytes) = (SEGMENT, SEGMENT as u32 / 4 - 64);
    (config.cleanup_policy, config.min_dirty_percent) = (CleanupPolicy::Compact, 0);
    config.delete_retention = RETENTION;
    let topic = broker.topic(TOPIC).config(config).open_or_create();
    let topic = topic.map_err(|error| format!("cannot open the topic: {error}"))?;
    let end = check(&topic, model)?;
    crate::image::check_no_alert(&broker)?;
    let left = fs
        .files()
        .into_iter()
        .find(|path| path.extension().is_some_and(|extension| extension == "cleaned" || extension == "swap"));
    left.map_or(Ok(()), |path| Err(format!("recovery left the temporary file {}", path.display())))?;
    Ok((broker, clock, topic, end))
}

fn check(topic: &Topic, model: &Model) -> Result<usize, String> {
    let range = topic.offsets(0).map_err(|error| error.to_string())?;
    let end = range.end as usize;
    if range.start != 0 || end < model.synced || end > model.sent.len() {
        return Err(format!(
            "the log has offsets {range:?}, but {} records were sent and {} synced",
            model.sent.len(),
            model.synced
        ));
    }
    let sent = &model.sent[..end];
    let mut consumer = topic.consumer(Start::Earliest).build().map_err(|error| error.to_string())?;
    let (mut found, mut there) = (BTreeMap::new(), vec![false; end]);
    while let Some(batch) = consumer.poll(Duration::ZERO).map_err(|error| format!("cannot read the log: {error}"))? {
        for record in &batch {
            let owned = record.to_owned_record();
            let record_is = (owned.key.unwrap_or_default(), owned.value);
            if sent.get(record.offset() as usize) != Some(&record_is) {
                return Err(format!("the record at offset {} differs from the one sent", record.offset()));
            }
            there[record.offset() as usize] = true;
            found.insert(record_is.0, record_is.1);
        }
    }
    let position = consumer.positions()[0].1;
    if position != range.end {
        return Err(format!("the consumer stopped at {position}, before the log end {end}"));
    }
    let mut last = BTreeMap::new();
    for (offset, (key, value)) in sent.iter().enumerate() {
        last.insert(key, (offset, value));
    }
    for (key, (offset, value)) in last {
        let name = String::from_utf8_lossy(key);
        if value.is_some() && !there[offset] {
            return Err(format!("the latest value of {name}, at offset {offset}, is missing"));
        }
        if value.is_none() && found.get(key).is_some_and(Option::is_some) {
            return Err(format!("{name} was deleted at offset {offset}, but has reappeared"));
        }
    }
    Ok(end)
}
