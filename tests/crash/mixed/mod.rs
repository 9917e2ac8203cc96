//! Rows 16 and 17: crashes of a broker whose small synced writes go to many partitions, and so to the shared log.
//!
//! A run consists of a few sessions on one simulated disk. A session mixes sends of all kinds and sizes with retention,
//! compaction, commits, queue acks, an idempotent producer and topic deletion. Before a disk operation, including those
//! of recovery, the disk is forked with a power cut, a kill, or a loss of the page cache without a reboot. Each fork is
//! verified, and some are crashed again. One fork becomes the disk of the next session.
//!
//! In row 17, sessions also meet failing operations, a full disk or a low descriptor limit.

mod model;
mod app;
mod check;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};

use headwater::Error;
use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind, Operation, Times};
use headwater::fs::{Fs, Simulated};

use self::app::{App, Settings, Stop};
use self::model::Model;
use crate::image::{DIR, is_shared_file};
use crate::random::Random;
use crate::report::{Row, lock};

/// Whether a run injects anything besides crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Disk {
    Healthy,
    Failing,
}

/// Counters for the test report.
#[derive(Default)]
pub(crate) struct Tally {
    states: AtomicU64,
    /// States reached by a crash during the recovery of a fork, or directly after it.
    again: AtomicU64,
    /// States that a backup and an inspection have read too.
    inspected: AtomicU64,
    shared_syncs: AtomicU64,
    /// Times that a running broker moved on to another shared file.
    shared_switches: AtomicU64,
    refusals: AtomicU64,
    waits_for_space: AtomicU64,
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl Tally {
    pub(crate) fn states(&self) -> u64 {
        self.states.load(Ordering::Relaxed)
    }

    /// Fails if the runs did not use and fill the shared files, in which case they prove nothing about them.
    pub(crate) fn check_coverage(&self) -> Result<(), String> {
        match self.shared_switches.load(Ordering::Relaxed) {
            0 => Err("no session has filled a shared file".into()),
            _ => Ok(()),
        }
    }

    pub(crate) fn report(&self, row: &Row) {
        row.count(self.states());
        row.detail("after repeated crashes", self.again.load(Ordering::Relaxed));
        row.detail("also backed up and inspected", self.inspected.load(Ordering::Relaxed));
        row.detail("fsyncs of shared files", self.shared_syncs.load(Ordering::Relaxed));
        row.detail("shared files filled", self.shared_switches.load(Ordering::Relaxed));
        row.detail("errors returned", self.refusals.load(Ordering::Relaxed));
        row.detail("replays that waited for space", self.waits_for_space.load(Ordering::Relaxed));
    }
}

/// A disk after a crash, and what it must hold.
struct Crashed {
    fs: Simulated,
    model: Model,
    how: String,
}

impl Crashed {
    /// Forks `fs` with a random kind of crash. The fork has no faults and no descriptor limit.
    fn fork(fs: &Simulated, mut model: Model, random: &mut Random) -> Self {
        // Seeds 0 and 1 keep none or all of the unsynced writes. Other seeds keep a random subset.
        let seed = if random.one_in(4) { random.pick(&[0, 0, 1]) } else { random.next() };
        let kind = random.below(4);
        model.has_lost_cache_in_boot |= kind == 1;
        let (fs, how, has_lost_cache) = match kind {
            0 => (fs.kill(), "a kill".into(), false),
            1 => (fs.crash_without_reboot(seed), format!("a lost page cache with seed {seed}"), true),
            _ => (fs.crash(seed), format!("a power cut with seed {seed}"), true),
        };
        fs.set_descriptor_limit(u64::MAX);
        model.has_lost_cache |= has_lost_cache;
        model.has_lost_writes |= has_lost_cache;
        Self { fs, model, how }
    }
}

/// What goes wrong with the disk for a part of a session.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    /// Operations of one kind, or of all kinds, fail. With `is_shared`, the first one is on a shared file.
    Fault { kind: FaultKind, times: Times, only: Option<OpKind>, is_shared: bool },
    /// The disk has only this many free bytes.
    Full(u64),
    /// Only this many more files can be opened.
    Descriptors(u64),
}

impl Trouble {
    fn any(random: &mut Random) -> Self {
        match random.below(6) {
            0 => Self::Full(4096 * random.pick(&[0, 0, 1, 4, 20])),
            1 => Self::Descriptors(random.below(3)),
            _ => Self::Fault {
                kind: random.pick(&[FaultKind::Eio, FaultKind::Eio, FaultKind::Enospc]),
                times: random.pick(&[Times::Once, Times::Once, Times::Forever]),
                only: random.pick(&[None, Some(OpKind::SyncData), Some(OpKind::SyncData), Some(OpKind::WriteAt)]),
                is_shared: random.one_in(2),
            },
        }
    }

    /// Starts the trouble before `operation`, unless it waits for another one. Returns whether it has started.
    fn start(self, fs: &Simulated, operation: Operation<'_>) -> bool {
        match self {
            Self::Fault { kind, times, only, is_shared } => {
                if only.is_some_and(|only| only != operation.kind) || is_shared != is_shared_file(operation.path) {
                    return false;
                }
                fs.fail(Fault { kind, times, only, from: 0 });
            }
            Self::Full(free) => {
                fs.set_capacity(u64::MAX - 1);
                fs.set_capacity(u64::MAX - 1 - fs.free_space(Path::new(DIR)).expect("the power is on") + free);
            }
            Self::Descriptors(more) => fs.set_descriptor_limit(fs.open_descriptors() + more),
        }
        true
    }

    fn end(fs: &Simulated) {
        fs.heal();
        fs.set_capacity(u64::MAX);
        fs.set_descriptor_limit(u64::MAX);
    }
}

/// The settings and counters of one run.
#[derive(Clone)]
struct Run {
    settings: Settings,
    disk: Disk,
    tally: Arc<Tally>,
}

/// The state of the hook that runs before each disk operation of a session.
struct Injector {
    run: Run,
    model: Arc<Mutex<Model>>,
    random: Random,
    /// The number of the operation before which the session ends.
    last_operation: u64,
    /// The trouble that has not started yet, and the number of the first operation at which it may.
    trouble: Option<(Trouble, u64)>,
    has_had_trouble: bool,
    last_shared_file: Option<Box<Path>>,
    /// The disk for the next session, or a violation. Once it is set, the rest of the session does not count.
    outcome: Option<Result<Crashed, String>>,
}

/// One in this many disk operations is a crash point. The quick size checks few states, and must still get through
/// whole sessions.
static STRIDE: LazyLock<u64> = LazyLock::new(|| crate::size::sized(80, 3));

impl Injector {
    fn before_operation(&mut self, fs: &Simulated, operation: Operation<'_>) {
        if self.outcome.is_some() {
            return;
        }
        if operation.kind == OpKind::SyncData && is_shared_file(operation.path) {
            count(&self.run.tally.shared_syncs);
            if self.last_shared_file.replace(operation.path.into()).is_some_and(|last| *last != *operation.path) {
                count(&self.run.tally.shared_switches);
            }
        }
        if operation.number >= self.last_operation {
            self.outcome = Some(Ok(self.fork(fs)));
        } else if self.random.one_in(*STRIDE) {
            let crashed = self.fork(fs);
            if let Err(problem) = self.run.verify(crashed, &mut self.random, 0) {
                self.outcome = Some(Err(format!("before {operation:?}, {problem}")));
            }
        }
        let starts = |(trouble, from): &mut (Trouble, u64)| operation.number >= *from && trouble.start(fs, operation);
        self.has_had_trouble |= self.trouble.take_if(starts).is_some();
    }

    fn fork(&mut self, fs: &Simulated) -> Crashed {
        let mut model = lock(&self.model).clone();
        model.has_lost_cache |= self.has_had_trouble;
        Crashed::fork(fs, model, &mut self.random)
    }
}

/// Runs several sessions on one simulated disk, with a crash after each. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, disk: Disk, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let run = Run { settings: Settings::of(&mut random), disk, tally: Arc::clone(tally) };
    let allocation = random.pick(&[Allocation::Dense, Allocation::Sparse, Allocation::CopyOnWrite]);
    let mut fs = crate::platform::machine(random.next()).with_allocation(allocation);
    if random.one_in(4) {
        fs = fs.without_unified_cache();
    }
    if random.one_in(3) {
        fs = fs.without_write_back();
    }
    let mut crashed = Crashed { fs, model: Model::default(), how: "the start".into() };
    for session in 0..2 + random.below(4) {
        let about = format!("{:?}, {allocation:?}, session {session} after {}", run.settings, crashed.how);
        crashed = run.session(crashed, &mut random).map_err(|problem| format!("{about}: {problem}"))?;
    }
    run.verify(crashed, &mut random, 0)
}

impl Run {
    /// Recovers a disk and works on it until the next crash.
    fn session(&self, Crashed { fs, model, .. }: Crashed, random: &mut Random) -> Result<Crashed, String> {
        let model = Arc::new(Mutex::new(model));
        let operations = random.pick(&[30, 200, 600]);
        let trouble = (self.disk == Disk::Failing).then(|| (Trouble::any(random), random.below(operations)));
        let injector = Arc::new(Mutex::new(Injector {
            run: self.clone(),
            model: Arc::clone(&model),
            random: Random::new(random.next()),
            last_operation: if random.one_in(2) { random.below(2 * operations) } else { u64::MAX },
            trouble,
            has_had_trouble: false,
            last_shared_file: None,
            outcome: None,
        }));
        // The disk may have been full at the crash.
        Trouble::end(&fs);
        let hook = Arc::clone(&injector);
        fs.on_operation(move |fs, operation| lock(&hook).before_operation(fs, operation));
        let worked = self.work(&fs, model, &injector, random);
        fs.on_operation(|_, _| {});
        let mut injector = lock(&injector);
        let outcome = injector.outcome.take().unwrap_or_else(|| worked.map(|()| injector.fork(&fs)));
        outcome.map_err(|problem| format!("with {trouble:?}: {problem}"))
    }

    fn work(
        &self,
        fs: &Simulated,
        model: Arc<Mutex<Model>>,
        injector: &Mutex<Injector>,
        random: &mut Random,
    ) -> Result<(), String> {
        let excuse = |stop: Stop| match stop {
            Stop::Refused(Error::Io { .. } | Error::StorageFull { .. } | Error::Fenced { .. })
                if lock(injector).has_had_trouble =>
            {
                count(&self.tally.refusals);
                Ok(())
            }
            stop => Err(describe(stop)),
        };
        let opened = App::open(fs, DIR, Arc::clone(&model), &self.settings).map_err(Stop::Refused).and_then(|app| {
            app.model().has_lost_cache |= lock(injector).has_had_trouble;
            check::recovered(&app, self.disk == Disk::Healthy).map(|_| app)
        });
        let mut app = match opened {
            Ok(app) => app,
            Err(stop) => return excuse(stop).map_err(|problem| format!("recovery: {problem}")),
        };
        for number in 0..random.pick(&[3, 20, 60]) {
            if lock(injector).outcome.is_some() {
                return Ok(());
            }
            app.call(random).or_else(excuse).map_err(|problem| format!("call {number}: {problem}"))?;
            if random.one_in(5) {
                Trouble::end(fs);
            }
        }
        if random.one_in(4) {
            app.close().or_else(excuse).map_err(|problem| format!("close: {problem}"))?;
        } else {
            let mut injector = lock(injector);
            if injector.outcome.is_none() {
                injector.outcome = Some(Ok(injector.fork(fs)));
            }
        }
        Ok(())
    }

    /// Verifies a crashed disk. Sometimes crashes it again, during its recovery or after a few more calls.
    fn verify(&self, Crashed { fs, model, how }: Crashed, random: &mut Random, depth: u32) -> Result<(), String> {
        count(&self.tally.states);
        let is_full = fs.free_space(Path::new(DIR)).is_ok_and(|free| free < u64::MAX);
        let may_replay = model.has_lost_writes;
        let has_topic = model.topics.values().any(|topic| !topic.is_in_doubt);
        let inspected = (has_topic && !is_full && random.one_in(6)).then(|| {
            count(&self.tally.inspected);
            check::backup(&fs.kill(), &model, &self.settings).map_err(|stop| format!("backup: {}", describe(stop)))?;
            check::inspect(&fs, &model).map_err(|stop| format!("inspection: {}", describe(stop)))
        });
        let model = Arc::new(Mutex::new(model));
        let again = Arc::new(Mutex::new(None));
        let crashes_again = depth < 3 && random.one_in(4);
        if crashes_again {
            let (model, again, at, seed) = (Arc::clone(&model), Arc::clone(&again), random.below(40), random.next());
            fs.on_operation(move |fs, operation| {
                if operation.number == at {
                    *lock(&again) = Some(Crashed::fork(fs, lock(&model).clone(), &mut Random::new(seed)));
                }
            });
        }
        let check = || {
            let inspected = inspected.transpose().map_err(Stop::Violation)?;
            let recover = || {
                let app = App::open(&fs, DIR, Arc::clone(&model), &self.settings)?;
                check::recovered(&app, self.disk == Disk::Healthy).map(|contents| (app, contents))
            };
            let (mut app, contents) = match recover() {
                // Replay may need space for what the crash took from the segments.
                Err(Stop::Refused(error)) if error.is_full() && is_full && may_replay => {
                    count(&self.tally.waits_for_space);
                    Trouble::end(&fs);
                    recover()?
                }
                recovered => recovered?,
            };
            inspected.map_or(Ok(()), |inspected| inspected.compare(&app, &contents)).map_err(Stop::Violation)?;
            Trouble::end(&fs);
            if !crashes_again {
                return check::queue(&app, &contents).map(|()| None);
            }
            (0..random.below(4)).try_for_each(|_| app.call(random))?;
            let crashed = lock(&again).take();
            Ok(Some(crashed.unwrap_or_else(|| Crashed::fork(&fs, app.model().clone(), random))))
        };
        let checked = { check }().map_err(describe).and_then(|crashed| {
            crashed.map_or(Ok(()), |crashed| {
                count(&self.tally.again);
                self.verify(crashed, random, depth + 1)
            })
        });
        checked.map_err(|problem| format!("{how}: {problem}"))
    }
}

fn describe(stop: Stop) -> String {
    match stop {
        Stop::Refused(error) => format!("failed with {}: {error}", error.kind()),
        Stop::Violation(problem) => problem,
    }
}
