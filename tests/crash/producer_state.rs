//! Row 10: an idempotent producer sends numbered records, a power cut or a kill comes before any disk operation, and
//! the producer resends everything.
//!
//! After every crash, the producer's last sequence number must match the log and cover every acknowledged record. After
//! the resend, each number must be in the log exactly once, in order.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Acks, Broker, IdempotentProducer, Record, SEQUENCE_HEADER, Start, Topic};

use crate::random::Random;
use crate::session::lock;

const DIR: &str = "/data";
const TOPIC: &str = "orders";
const NAME: &str = "loader";

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) power: AtomicU64,
    pub(crate) process: AtomicU64,
    /// Resent records that the broker recognized as duplicates.
    pub(crate) duplicates: AtomicU64,
}

/// Counts of the sequence numbers, starting at 0, that were sent and that must survive a crash.
#[derive(Clone, Copy, Default, Debug)]
struct Promised {
    sent: u64,
    /// Number of records that must survive a kill.
    appended: u64,
    /// Number of records that must survive a power cut.
    synced: u64,
}

struct CrashInjector {
    promised: Mutex<Promised>,
    random: Mutex<Random>,
    violation: Mutex<Option<String>>,
    tally: Arc<Tally>,
    /// Operations left until the session ends.
    left: AtomicU64,
    /// Approximate size of each value, in bytes.
    size: usize,
}

/// Runs three sessions on one simulated disk. Each ends with a power cut or a kill.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let mut fs = crate::platform::machine(random.next());
    let size = random.pick(&[20, 700, 6000, 12_000]);
    let mut promised = Promised::default();
    for session in 0..3 {
        let watch = Arc::new(CrashInjector {
            promised: Mutex::new(promised),
            random: Mutex::new(Random::new(random.next())),
            violation: Mutex::new(None),
            tally: Arc::clone(tally),
            left: AtomicU64::new(20 + random.below(100)),
            size,
        });
        let hook = Arc::clone(&watch);
        fs.on_operation(move |fs, _| hook.before_operation(fs));
        let lived = run_session(&fs, &watch, &mut random);
        fs.on_operation(|_, _| {});
        let found = lock(&watch.violation).take();
        found.map_or(lived, Err).map_err(|problem| format!("session {session}, values of {size} bytes: {problem}"))?;
        promised = *lock(&watch.promised);
        if random.one_in(3) {
            fs = fs.kill();
        } else {
            fs = fs.crash(random.next());
            promised.appended = promised.synced;
        }
    }
    Ok(())
}

/// Acts as an application: queries the last sequence number and sends from there until the session ends.
fn run_session(fs: &Simulated, watch: &CrashInjector, random: &mut Random) -> Result<(), String> {
    let broker = open(fs)?;
    let topic = topic(&broker)?;
    // Copy the value, because the disk hook takes the same lock.
    let promised = *lock(&watch.promised);
    let known = check(&topic, promised)?;
    // The reported sequence number is as durable as an acknowledgement to that producer.
    watch.promise(|promised| (promised.appended, promised.synced) = (known, known));
    let mut next = known;
    let mut plain = topic.producer_builder().acks(Acks::Appended).build().map_err(text)?;
    while watch.left.load(Ordering::Relaxed) > 0 && lock(&watch.violation).is_none() {
        let acks = random.pick(&[Acks::Synced, Acks::Appended]);
        let mut producer = topic.producer_builder().acks(acks).build_idempotent(NAME).map_err(text)?;
        for _ in 0..1 + random.below(6) {
            if random.one_in(6) {
                let end = topic.offsets(0).map_err(text)?.end;
                topic.delete_records_before(0, end.saturating_sub(random.pick(&[0, 0, 1, 20]))).map_err(text)?;
            }
            if random.one_in(4) {
                plain.produce(Record::new(&[0; 3000])).map_err(text)?;
            }
            // Overlap with earlier sends, like an application that is unsure of its progress.
            let (from, to) = (next.saturating_sub(random.below(3)), next + 1 + random.below(4));
            watch.promise(|promised| promised.sent = promised.sent.max(to));
            resend(&mut producer, from..to, watch.size, random.one_in(3))?;
            next = to;
            let synced = if acks == Acks::Synced { to } else { 0 };
            watch.promise(|promised| (promised.appended, promised.synced) = (to, promised.synced.max(synced)));
        }
    }
    if random.one_in(2) {
        broker.close(Duration::from_secs(60)).map_err(text)?;
        watch.promise(|promised| promised.synced = promised.appended);
    }
    Ok(())
}

impl CrashInjector {
    fn promise(&self, change: impl FnOnce(&mut Promised)) {
        change(&mut lock(&self.promised));
    }

    /// Forks the disk with a power cut or a kill, verifies the fork, and resends everything to it.
    fn before_operation(&self, fs: &Simulated) {
        self.left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).ok();
        if lock(&self.violation).is_some() {
            return;
        }
        let mut promised = *lock(&self.promised);
        let mut random = lock(&self.random);
        let fork = if random.one_in(3) {
            self.tally.process.fetch_add(1, Ordering::Relaxed);
            fs.kill()
        } else {
            self.tally.power.fetch_add(1, Ordering::Relaxed);
            promised.appended = promised.synced;
            fs.crash(random.next())
        };
        let again = self.verify_and_resend(&fork, promised, &mut random).and_then(|()| {
            // Every record has now been acknowledged as synced.
            let all = Promised { sent: promised.sent, appended: promised.sent, synced: promised.sent };
            self.verify_and_resend(&fork.crash(random.next()), all, &mut random)
        });
        if let Err(problem) = again {
            lock(&self.violation).get_or_insert_with(|| format!("with {promised:?}: {problem}"));
        }
    }

    fn verify_and_resend(&self, fs: &Simulated, promised: Promised, random: &mut Random) -> Result<(), String> {
        let topic = topic(&open(fs)?)?;
        let known = check(&topic, promised)?;
        let mut producer = topic.producer_builder().build_idempotent(NAME).map_err(text)?;
        // Resend from 0 one time in three, otherwise from shortly before the last stored number.
        let from = if random.one_in(3) { 0 } else { known.saturating_sub(random.below(8)) };
        let duplicates = resend(&mut producer, from..promised.sent, self.size, random.one_in(2))?;
        self.tally.duplicates.fetch_add(duplicates, Ordering::Relaxed);
        let all = Promised { sent: promised.sent, appended: promised.sent, synced: promised.sent };
        check(&topic, all).map_err(|problem| format!("after resending {from} to {}: {problem}", promised.sent))?;
        Ok(())
    }
}

/// Sends the records for `numbers`, in one call or one by one. Returns how many were duplicates.
fn resend(
    producer: &mut IdempotentProducer,
    numbers: std::ops::Range<u64>,
    size: usize,
    is_one_call: bool,
) -> Result<u64, String> {
    // The size changes between sessions, and a duplicate's key and value must not.
    let filler = vec![b'x'; size];
    let values: Vec<_> = numbers.map(|number| (number, format!("{number:08}"))).collect();
    let records: Vec<_> =
        values.iter().map(|(number, value)| (*number, Record::new(value).header("filler", &filler))).collect();
    let step = if is_one_call { records.len().max(1) } else { 1 };
    let mut duplicates = 0;
    for some in records.chunks(step) {
        let stored = producer.send_batch(some).map_err(text)?;
        duplicates += stored.iter().filter(|stored| !stored.is_new()).count() as u64;
    }
    Ok(duplicates)
}

/// Checks the producer's records in the log against `promised` and against `last_sequence`. Returns the next sequence
/// number.
fn check(topic: &Topic, promised: Promised) -> Result<u64, String> {
    let producer = topic.producer_builder().build_idempotent(NAME).map_err(text)?;
    let told = producer.last_sequence(0).map_err(text)?.map_or(0, |last| last + 1);
    let offsets = topic.offsets(0).map_err(text)?;
    let mut reader = topic.consumer(Start::Earliest).build().map_err(text)?;
    let mut next = None;
    while let Some(batch) = reader.poll(Duration::ZERO).map_err(text)? {
        for record in &batch {
            let Some(header) = record.headers().find(|header| header.name == SEQUENCE_HEADER) else { continue };
            let number = header.value.and_then(|value| value.try_into().ok()).map(u64::from_be_bytes);
            // The first records may have been deleted.
            let first = if offsets.start == 0 { Some(0) } else { number };
            let expected = next.or(first);
            if number != expected || !record.value().starts_with(format!("{:08}", expected.unwrap_or(0)).as_bytes()) {
                return Err(format!("offset {} has number {number:?}, not {expected:?}", record.offset()));
            }
            next = expected.map(|number| number + 1);
        }
    }
    if !(promised.appended..=promised.sent).contains(&told) {
        return Err(format!("the next sequence number is {told}; expected {} to {}", promised.appended, promised.sent));
    }
    if next.unwrap_or(if offsets.start == 0 { 0 } else { told }) != told {
        return Err(format!("the log has the numbers below {next:?}, but the next sequence number is {told}"));
    }
    Ok(told)
}

fn open(fs: &Simulated) -> Result<Broker, String> {
    Broker::builder().fs(fs.clone()).data_dir(DIR).min_free_bytes(0).open().map_err(text)
}

fn topic(broker: &Broker) -> Result<Topic, String> {
    let topic = broker.topic(TOPIC).segment_bytes(64 << 10).flush_interval(None).open_or_create().map_err(text)?;
    crate::image::check_no_alert(broker).map(|()| topic)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
