//! Row 11: power loss or a kill at every disk operation of a random work queue workload.
//!
//! A run consists of a few sessions of one worker, which sends jobs, takes them, and acks, retries, rejects or drops
//! them. Before every disk operation and after every call, the disk is forked into states that a power cut or a kill
//! could leave. The queue is then opened on each fork and drained. An acked job must not be redelivered. An unacked job
//! must be redelivered or dead-lettered, and a rejected job must be dead-lettered. In some runs the queue's changelog
//! is about to be rewritten.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::Operation;
use headwater::time::Clock;
use headwater::{Acks, Backoff, Broker, Delivery, Error, Queue, Record, Start, Timestamp, Topic};

use crate::model::Loss;
use crate::random::Random;
use crate::session::{at_once, is_async, lock};

const DELIVERIES_MAX: u32 = 3;
const VISIBILITY: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3600);
/// Minimum number of jobs that a long run completes before crash checks start; `LONG_MORE` is the random extra. Each
/// job writes two changelog records. By then the changelog has been rewritten once, is about to be rewritten again, and
/// has a segment to delete.
const LONG: u64 = 6_158;
const LONG_MORE: u64 = 25;

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) power: AtomicU64,
    pub(crate) process: AtomicU64,
    pub(crate) again: AtomicU64,
}

/// The expected outcome for a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum JobState {
    /// A call is in flight or was interrupted by a crash, so any outcome is valid.
    Unknown,
    /// The job must be delivered or dead-lettered.
    Open,
    /// The job must not be delivered again.
    Acked,
    /// The job must be dead-lettered and must not be delivered again.
    Rejected,
    /// The job has used all its deliveries and must be dead-lettered.
    DeadLettered,
    /// The job is being redriven. It must be delivered, at the latest after another redrive.
    Redriving,
    /// The job has been redriven and must be delivered.
    Redriven,
}

#[derive(Clone, Debug)]
struct Job {
    state: JobState,
    /// True if the job may exist in several copies, because a crash may have interrupted its redrive.
    may_be_duplicated: bool,
    /// Upper bound on the number of deliveries. It is exact if `is_exact` is set, when no crash has lost any state.
    deliveries: u32,
    is_exact: bool,
    /// Wall-clock time in milliseconds before which a retried job must not be delivered.
    not_before: i64,
}

/// The oracle: every job that was ever sent, by number.
#[derive(Clone, Debug)]
struct Model {
    jobs: Vec<Job>,
    wall: i64,
    acks: Acks,
    /// True while a take is in flight. The take may have persisted one more delivery of any job.
    is_taking: bool,
}

/// State shared by the session and the disk hook.
struct World {
    model: Mutex<Model>,
    violation: Mutex<Option<String>>,
    random: Mutex<Random>,
    tally: Arc<Tally>,
    until_cut: AtomicU64,
    is_cut: AtomicBool,
    is_open: AtomicBool,
    before: Loss,
    /// Sampling interval: on average, one in this many crash points is checked.
    stride: u64,
}

struct Session {
    world: Arc<World>,
    clock: Clock,
    broker: Broker,
    orders: Topic,
    queue: Queue,
    held: Vec<Delivery>,
}

pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let acks = random.pick(&[Acks::Synced, Acks::Synced, Acks::Appended]);
    let mut model = Model { jobs: Vec::new(), wall: 1_700_000_000_000, acks, is_taking: false };
    let mut fs = if random.one_in(3) {
        crate::platform::machine(seed).without_write_back()
    } else {
        crate::platform::machine(seed)
    };
    let is_long = random.one_in(5);
    let mut loss = Loss::Process;
    for session in 0..2 + random.below(3) {
        let world = Arc::new(World {
            model: Mutex::new(model.clone()),
            violation: Mutex::new(None),
            random: Mutex::new(Random::new(random.next())),
            tally: Arc::clone(tally),
            until_cut: AtomicU64::new(if random.one_in(3) { random.below(60) } else { u64::MAX }),
            is_cut: AtomicBool::new(false),
            is_open: AtomicBool::new(false),
            before: loss,
            stride: if is_long { 8 } else { 1 },
        });
        let lived = run_session(&fs, &world, &mut random, is_long && session == 0);
        fs.on_operation(|_, _| {});
        let lived = lived.and_then(|()| lock(&world.violation).take().map_or(Ok(()), Err));
        lived.map_err(|problem| format!("session {session}, acks {acks:?}: {problem}"))?;
        model = lock(&world.model).clone();
        let is_cut = world.is_cut.load(Ordering::Relaxed);
        if random.one_in(3) && !is_cut {
            let is_open = world.is_open.load(Ordering::Relaxed);
            loss = if is_open || loss == Loss::Process { Loss::Process } else { Loss::Both };
            fs = fs.kill();
        } else {
            loss = Loss::Power;
            fs = fs.crash(random.next());
        }
        model.lose(loss);
        for job in model.jobs.iter_mut().filter(|job| job.state == JobState::Redriving) {
            job.state = JobState::Unknown;
        }
    }
    Ok(())
}

fn run_session(fs: &Simulated, world: &Arc<World>, random: &mut Random, is_long: bool) -> Result<(), String> {
    let hook = Arc::clone(world);
    let watch = move |fs: &Simulated, operation: Operation<'_>| hook.before_operation(fs, operation);
    if !is_long {
        fs.on_operation(watch.clone());
    }
    let is_cut = || world.is_cut.load(Ordering::Relaxed);
    let mut session = match Session::open(fs, world) {
        Err(_) if is_cut() => return Ok(()),
        opened => opened.map_err(|error| format!("cannot open the queue: {error}"))?,
    };
    if is_long {
        session.work_for_long(random)?;
        fs.on_operation(watch);
    }
    world.is_open.store(true, Ordering::Relaxed);
    for number in 0..random.below(if is_long { 60 } else { 30 }) {
        let called = session.call(random);
        if is_cut() {
            return Ok(());
        }
        called.map_err(|problem| format!("call {number}: {problem}"))?;
        world.check_crash_point(fs, || format!("after call {number}"));
        if lock(&world.violation).is_some() {
            return Ok(());
        }
    }
    if random.one_in(3) {
        session.held.clear();
        let Session { broker, queue, .. } = session;
        drop(queue);
        let closed = broker.close(HOUR);
        if !is_cut() {
            closed.map_err(|error| format!("cannot close the broker: {error}"))?;
        }
    }
    Ok(())
}

fn open(fs: &Simulated, clock: &Clock, acks: Acks) -> Result<(Broker, Topic, Queue), Error> {
    let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).clock(clock.clone()).open()?;
    let orders = broker.topic("orders").segment_bytes(64 << 10).open_or_create()?;
    let queue = broker
        .queue("mailers")
        .topic("orders")
        .dead_letter("dead")
        .max_deliveries(DELIVERIES_MAX)
        .visibility_timeout(VISIBILITY)
        .backoff(Backoff::fixed(Duration::from_secs(5)))
        .ack_durability(acks)
        .build()?;
    assert_eq!(crate::image::check_no_alert(&broker), Ok(()));
    Ok((broker, orders, queue))
}

fn number_of(value: &[u8]) -> usize {
    value.first_chunk().map_or(usize::MAX, |number| u64::from_be_bytes(*number) as usize)
}

impl Model {
    fn at(&mut self, job: usize) -> &mut Job {
        &mut self.jobs[job]
    }

    /// Weakens the expectations to those that still hold after a crash of kind `loss`.
    fn lose(&mut self, loss: Loss) {
        let is_taking = std::mem::take(&mut self.is_taking);
        for job in &mut self.jobs {
            if is_taking {
                job.deliveries += 1;
                job.is_exact = false;
            }
            if loss != Loss::Process {
                job.is_exact = false;
                job.not_before = 0;
                if self.acks == Acks::Appended && matches!(job.state, JobState::Acked | JobState::Rejected) {
                    job.state = JobState::Unknown;
                }
            }
        }
    }
}

impl Session {
    fn open(fs: &Simulated, world: &Arc<World>) -> Result<Self, Error> {
        let (wall, acks) = {
            let model = lock(&world.model);
            (model.wall, model.acks)
        };
        let clock = Clock::manual(Timestamp(wall));
        let (broker, orders, queue) = open(fs, &clock, acks)?;
        Ok(Self { world: Arc::clone(world), clock, broker, orders, queue, held: Vec::new() })
    }

    fn model(&self) -> std::sync::MutexGuard<'_, Model> {
        lock(&self.world.model)
    }

    /// Processes jobs until the changelog is about to be rewritten. Leaves one job in 100 unacked.
    fn work_for_long(&mut self, random: &mut Random) -> Result<(), String> {
        let text = |error: Error| format!("while preparing a long run: {error}");
        self.send((LONG + random.below(LONG_MORE)) as usize, Acks::Synced).map_err(text)?;
        while let Some(job) = self.queue.take(Duration::ZERO).map_err(text)? {
            let number = number_of(job.record().value());
            let standing = if number % 100 == 3 {
                drop(job);
                JobState::Open
            } else {
                job.ack().map_err(text)?;
                JobState::Acked
            };
            let mut model = self.model();
            let job = model.at(number);
            (job.state, job.deliveries) = (standing, 1);
        }
        Ok(())
    }

    /// Sends `count` jobs. A job that is appended but not synced need not survive until it has been delivered.
    fn send(&self, count: usize, acks: Acks) -> Result<(), Error> {
        let first = self.model().jobs.len();
        let job =
            Job { state: JobState::Unknown, may_be_duplicated: false, deliveries: 0, is_exact: true, not_before: 0 };
        self.model().jobs.extend(vec![job; count]);
        let values: Vec<[u8; 8]> = (first..first + count).map(|number| (number as u64).to_be_bytes()).collect();
        let records: Vec<Record<'_>> = values.iter().map(Record::new).collect();
        self.orders.producer_builder().acks(acks).build()?.send_batch(&records).map_err(Error::from)?;
        if acks == Acks::Synced {
            self.model().jobs[first..].iter_mut().for_each(|job| job.state = JobState::Open);
        }
        Ok(())
    }

    fn call(&mut self, random: &mut Random) -> Result<(), String> {
        let text = |what: &'static str| move |error: Error| format!("{what}: {error}");
        match random.below(20) {
            0..4 => {
                let acks = random.pick(&[Acks::Synced, Acks::Appended]);
                self.send(1 + random.index(4), acks).map_err(text("send"))
            }
            4..9 => self.take(1 + random.index(4)),
            9..12 => self.settle(random, JobState::Acked, "ack", |_, job| {
                if is_async(job.offset()) { at_once(job.ack_async()) } else { job.ack() }
            }),
            12 => self.ack_all(),
            13 | 14 => {
                let delay = random.pick(&[0, 0, 10, 40]);
                self.retry(random, Duration::from_secs(delay))
            }
            15 => {
                let at = random.index(self.held.len().max(1));
                if at < self.held.len() {
                    drop(self.held.swap_remove(at));
                }
                Ok(())
            }
            16 => self.settle(random, JobState::Rejected, "reject", |_, job| job.reject()),
            17 | 18 => {
                let by = Duration::from_secs(random.pick(&[1, 5, 20, 40]));
                self.clock.advance(by);
                self.model().wall += by.as_millis() as i64;
                Ok(())
            }
            _ => self.redrive(),
        }
    }

    fn take(&mut self, max: usize) -> Result<(), String> {
        self.model().is_taking = true;
        let taken = self.queue.take_batch(max, Duration::ZERO).map_err(|error| format!("take: {error}"))?;
        self.model().is_taking = false;
        for job in taken {
            let number = number_of(job.record().value());
            let mut model = self.model();
            let wall = model.wall;
            model.at(number).check_delivery(number, job.delivery_count(), wall)?;
            let known = model.at(number);
            (known.deliveries, known.is_exact, known.not_before) = (job.delivery_count(), !known.may_be_duplicated, 0);
            // A delivered job is on disk, and cannot have been acked earlier.
            if matches!(known.state, JobState::Unknown | JobState::Redriven) && !known.may_be_duplicated {
                known.state = JobState::Open;
            }
            drop(model);
            self.held.push(job);
        }
        Ok(())
    }

    /// Settles a random held job with `answer`, whether or not its visibility timeout has expired.
    fn settle(
        &mut self,
        random: &mut Random,
        standing: JobState,
        what: &str,
        answer: impl FnOnce(&Self, Delivery) -> Result<(), Error>,
    ) -> Result<(), String> {
        if self.held.is_empty() {
            return Ok(());
        }
        let job = self.held.swap_remove(random.index(self.held.len()));
        let number = number_of(job.record().value());
        let before = std::mem::replace(&mut self.model().at(number).state, JobState::Unknown);
        let answered = answer(self, job);
        let mut model = self.model();
        match answered {
            // Only one copy was settled, so the job's state stays unknown.
            Ok(()) if before == JobState::Unknown => {}
            Ok(()) => model.at(number).state = standing,
            Err(Error::DeliveryExpired { .. }) => model.at(number).state = before,
            Err(error) => return Err(format!("{what}: {error}")),
        }
        Ok(())
    }

    fn retry(&mut self, random: &mut Random, delay: Duration) -> Result<(), String> {
        let mut told = None;
        self.settle(random, JobState::Open, "retry", |session, job| {
            let (number, deliveries) = (number_of(job.record().value()), job.delivery_count());
            job.retry_after(delay)?;
            told = Some((number, deliveries, session.model().wall + delay.as_millis() as i64));
            Ok(())
        })?;
        if let Some((number, deliveries, not_before)) = told {
            let mut model = self.model();
            let job = model.at(number);
            job.not_before = not_before;
            if deliveries == DELIVERIES_MAX && job.state == JobState::Open {
                job.state = JobState::DeadLettered;
            }
        }
        Ok(())
    }

    fn ack_all(&mut self) -> Result<(), String> {
        let jobs = std::mem::take(&mut self.held);
        let numbers: Vec<usize> = jobs.iter().map(|job| number_of(job.record().value())).collect();
        let before: Vec<JobState> = numbers
            .iter()
            .map(|number| std::mem::replace(&mut self.model().at(*number).state, JobState::Unknown))
            .collect();
        match self.queue.ack_all(jobs) {
            Ok(()) => {
                for (number, before) in numbers.into_iter().zip(before) {
                    if before != JobState::Unknown {
                        self.model().at(number).state = JobState::Acked;
                    }
                }
                Ok(())
            }
            // Some of the jobs were acked, but the error does not say which.
            Err(Error::DeliveryExpired { .. }) => Ok(()),
            Err(error) => Err(format!("ack_all: {error}")),
        }
    }

    fn redrive(&mut self) -> Result<(), String> {
        let text = |error: Error| format!("redrive: {error}");
        let dead = self.broker.topic("dead").open().map_err(text)?;
        // During the redrive, a dead letter may or may not be back in the queue, but none may be lost.
        let letters = count_dead_letters(&dead)?;
        let before: Vec<Job> = self.model().jobs.clone();
        for number in letters.keys() {
            let mut model = self.model();
            let job = model.at(*number);
            // A redriven job stays in the dead-letter topic, so such a job is only known to exist in some form.
            job.state =
                if is_new(&before[*number], &letters[number]) { JobState::Redriving } else { JobState::Unknown };
            job.may_be_duplicated = true;
            job.is_exact = false;
        }
        // A job whose last delivery has ended is dead before it has a letter. It returns too, and its count starts again.
        for job in self.model().jobs.iter_mut().filter(|job| job.deliveries >= DELIVERIES_MAX) {
            job.is_exact = false;
        }
        let sent = self.queue.redrive(u64::MAX).map_err(text)?;
        if sent == 0 {
            self.model().jobs = before;
            return Ok(());
        }
        // A job is certainly redriven only if it has exactly one dead letter and no other copy.
        for (number, copies) in letters {
            if is_new(&before[number], &copies) {
                let mut model = self.model();
                model.at(number).state = JobState::Redriven;
                model.at(number).not_before = 0;
            }
        }
        Ok(())
    }
}

/// Returns whether a dead letter has never been redriven and is the only copy of its job.
fn is_new(job: &Job, letters: &u32) -> bool {
    !job.may_be_duplicated && *letters == 1 && matches!(job.state, JobState::Rejected | JobState::DeadLettered)
}

impl Job {
    fn check_delivery(&self, number: usize, deliveries: u32, wall: i64) -> Result<(), String> {
        let told = |what: &str| Err(format!("job {number} has delivery count {deliveries}, but {what}: {self:?}"));
        if deliveries == 0 || deliveries > DELIVERIES_MAX {
            return told("that count is out of range");
        }
        if self.may_be_duplicated {
            return Ok(());
        }
        match self.state {
            JobState::Acked => return told("it was acked"),
            JobState::Rejected => return told("it was rejected"),
            _ => {}
        }
        if deliveries > self.deliveries + 1 || (self.is_exact && deliveries != self.deliveries + 1) {
            return told("the model expects another count");
        }
        if self.not_before > wall {
            return told("its retry delay has not passed");
        }
        Ok(())
    }
}

impl World {
    fn before_operation(&self, fs: &Simulated, operation: Operation<'_>) {
        self.check_crash_point(fs, || {
            format!("before operation {}, {:?} of {:?}", operation.number, operation.kind, operation.path)
        });
        if self.until_cut.fetch_sub(1, Ordering::Relaxed) == 0 {
            self.is_cut.store(true, Ordering::Relaxed);
            fs.cut_power();
        }
    }

    /// Forks the disk and verifies the states that a crash at this moment could leave.
    fn check_crash_point(&self, fs: &Simulated, moment: impl Fn() -> String) {
        if self.is_cut.load(Ordering::Relaxed) || lock(&self.violation).is_some() {
            return;
        }
        let mut random = lock(&self.random);
        if !random.one_in(self.stride) {
            return;
        }
        let is_open = self.is_open.load(Ordering::Relaxed);
        let killed = if is_open || self.before == Loss::Process { Loss::Process } else { Loss::Both };
        for (fork, loss) in [(fs.crash(random.next()), Loss::Power), (fs.crash(0), Loss::Power), (fs.kill(), killed)] {
            let mut model = lock(&self.model).clone();
            model.lose(loss);
            if let Err(problem) = self.check(&fork, &model, &mut random) {
                *lock(&self.violation) = Some(format!("{}: after {loss:?} loss: {problem}", moment()));
                return;
            }
            let count = if loss == Loss::Power { &self.tally.power } else { &self.tally.process };
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn check(&self, fork: &Simulated, model: &Model, random: &mut Random) -> Result<(), String> {
        let mut model = model.clone();
        let mut fork = fork.clone();
        if random.one_in(6) {
            // Open the queue, take a few jobs and crash again.
            let clock = Clock::manual(Timestamp(model.wall));
            let text = |error: Error| format!("after the first crash: {error}");
            let (_broker, _orders, queue) = open(&fork, &clock, model.acks).map_err(text)?;
            let taken = queue.take_batch(1 + random.index(3), Duration::ZERO).map_err(text)?;
            for job in &taken {
                let number = number_of(job.record().value());
                let known = model.jobs.get_mut(number).ok_or_else(|| format!("job {number} was never sent"))?;
                known.deliveries = known.deliveries.max(job.delivery_count());
                if known.state == JobState::Redriven {
                    known.state = JobState::Open;
                }
            }
            fork = if random.one_in(2) { fork.kill() } else { fork.crash(random.next()) };
            model.lose(Loss::Power);
            self.tally.again.fetch_add(1, Ordering::Relaxed);
        }
        drain_and_verify(&fork, &model)
    }
}

/// Opens the queue, takes every job that becomes available, and compares the result with the model.
fn drain_and_verify(fork: &Simulated, model: &Model) -> Result<(), String> {
    let text = |error: Error| format!("cannot drain the queue: {error}");
    let clock = Clock::manual(Timestamp(model.wall));
    let (broker, _orders, queue) = open(fork, &clock, Acks::Appended).map_err(text)?;
    let mut came: BTreeMap<usize, u32> = BTreeMap::new();
    let mut back = BTreeSet::new();
    let mut wall = model.wall;
    for round in 0..6 {
        if round == 3 {
            if model.jobs.iter().all(|job| job.state != JobState::Redriving) {
                break;
            }
            queue.redrive(u64::MAX).map_err(text)?;
        }
        // A job that has used half of its deliveries comes in a smaller batch, or alone.
        loop {
            let jobs = queue.take_batch(usize::MAX, Duration::ZERO).map_err(text)?;
            if jobs.is_empty() {
                break;
            }
            for job in &jobs {
                let number = number_of(job.record().value());
                let known = model.jobs.get(number).ok_or_else(|| format!("job {number} was never sent"))?;
                if round >= 3 {
                    // This job comes from the redrive above, so its earlier state does not apply.
                    back.insert(number);
                    continue;
                }
                known.check_delivery(number, job.delivery_count(), wall)?;
                *came.entry(number).or_default() += 1;
            }
            queue.ack_all(jobs).map_err(text)?;
        }
        clock.advance(HOUR);
        wall += HOUR.as_millis() as i64;
    }
    let dead = broker.topic("dead").open().map_err(text)?;
    let letters = count_dead_letters(&dead)?;
    for (number, job) in model.jobs.iter().enumerate() {
        let (comes, is_letter) = (came.contains_key(&number), letters.contains_key(&number));
        let is_well = match job.state {
            // `check_delivery` has already rejected redeliveries of acked jobs
            JobState::Unknown | JobState::Acked => true,
            JobState::Open => comes || is_letter,
            JobState::Rejected | JobState::DeadLettered => is_letter,
            JobState::Redriving => comes || back.contains(&number),
            JobState::Redriven => comes || letters.get(&number).is_some_and(|copies| *copies > 1),
        };
        if !is_well {
            return Err(format!("job {number} delivered: {comes}, dead-lettered: {is_letter}; expected {job:?}"));
        }
        if came.get(&number).is_some_and(|times| *times > 1) && !job.may_be_duplicated {
            return Err(format!("job {number} was delivered more than once: {job:?}"));
        }
    }
    Ok(())
}

/// Returns the number of dead letters for each job.
fn count_dead_letters(dead: &Topic) -> Result<BTreeMap<usize, u32>, String> {
    let text = |error: Error| format!("cannot read the dead letters: {error}");
    let mut letters = BTreeMap::new();
    let mut consumer = dead.consumer(Start::Earliest).build().map_err(text)?;
    while let Some(batch) = consumer.poll(Duration::ZERO).map_err(text)? {
        for record in &batch {
            *letters.entry(number_of(record.value())).or_default() += 1;
        }
    }
    Ok(letters)
}
