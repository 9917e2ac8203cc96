//! Row 1: power loss or a kill at every disk operation of a random workload.
//!
//! A run consists of a few application sessions on one simulated disk. Before every disk operation and after every
//! call, the disk is forked into states that a power cut or a kill could leave. Each fork is opened and verified. Some
//! forks are then written to, crashed and verified again. Every session ends with a crash or a kill of its own, which
//! may come at a random operation, including one during recovery.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use headwater::fs::Simulated;
use headwater::fs::simulated::Operation;

use crate::image;
use crate::model::{Loss, Model};
use crate::random::Random;
use crate::session::{Call, Session, Settings, World, lock};

/// Numbers of crash states checked, by kind of crash.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) power: AtomicU64,
    pub(crate) process: AtomicU64,
    /// States reached through more than one crash.
    pub(crate) again: AtomicU64,
}

/// The hook that runs before each disk operation. It checks crash states and eventually cuts the power.
struct CrashInjector {
    world: Arc<World>,
    settings: Settings,
    random: Mutex<Random>,
    tally: Arc<Tally>,
    /// Operations left until the power is cut.
    until_cut: AtomicU64,
    is_cut: AtomicBool,
    /// The kind of the previous crash, until recovery from it has finished.
    before: Mutex<Option<Loss>>,
}

/// Runs several sessions on one simulated disk, with a crash after each. Returns the first violation as an error.
pub(crate) fn run_seed(seed: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(seed);
    let settings = Settings::of(&mut random);
    let world = World::new(Model::new(settings.partitions, settings.has_group));
    let mut fs = settings.machine(random.next());
    let mut loss = Loss::Process;
    let sessions = 2 + random.below(3);
    for session in 0..sessions {
        let watch = Arc::new(CrashInjector {
            world: Arc::clone(&world),
            settings: settings.clone(),
            random: Mutex::new(Random::new(random.next())),
            tally: Arc::clone(tally),
            until_cut: AtomicU64::new(if random.one_in(3) { random.below(80) } else { u64::MAX }),
            is_cut: AtomicBool::new(false),
            before: Mutex::new(Some(loss)),
        });
        let hook = Arc::clone(&watch);
        fs.on_operation(move |fs, operation| hook.before_operation(fs, operation));
        let lived = run_session(&fs, &watch, loss, &mut random);
        fs.on_operation(|_, _| {});
        let lived = lived.and_then(|()| world.take_violation());
        lived.map_err(|problem| format!("session {session} of {settings:?}: {problem}"))?;
        if random.one_in(4) && !watch.is_cut.load(Ordering::Relaxed) {
            // The kill may also come before recovery has finished.
            let is_open = lock(&watch.before).is_none();
            loss = if is_open || loss == Loss::Process { Loss::Process } else { Loss::Both };
            fs = fs.kill();
        } else {
            loss = Loss::Power;
            fs = fs.crash(random.next());
        }
    }
    Ok(())
}

/// Runs one session until it completes or the power is cut.
fn run_session(fs: &Simulated, watch: &Arc<CrashInjector>, loss: Loss, random: &mut Random) -> Result<(), String> {
    let CrashInjector { world, settings, .. } = &**watch;
    let is_cut = || watch.is_cut.load(Ordering::Relaxed);
    let opened = match Session::open(fs, world, settings, loss) {
        // After a power cut every operation fails. The next session verifies the disk.
        Err(_) | Ok(Err(_)) if is_cut() => return Ok(()),
        opened => opened?,
    };
    let mut session = opened.map_err(|error| format!("cannot open the broker: {error}"))?;
    *lock(&watch.before) = None;
    for number in 0..random.below(14) {
        let call = Call::any(settings, random);
        let called = session.call(call, random);
        if is_cut() {
            session.abandon();
            return Ok(());
        }
        if let Err(error) = called.map_err(|problem| format!("call {number}: {problem}"))? {
            return Err(format!("call {number}, {call:?}, failed: {error}"));
        }
        watch.check_crash_point(fs, || format!("after {call:?}"));
        world.take_violation()?;
    }
    match random.below(3) {
        0 => {
            let closed = session.close();
            if is_cut() {
                return Ok(());
            }
            closed?.map_err(|error| format!("cannot close the broker: {error}"))?;
            watch.check_crash_point(fs, || "after the close".into());
        }
        _ => session.abandon(),
    }
    Ok(())
}

impl CrashInjector {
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
        if self.is_cut.load(Ordering::Relaxed) || lock(&self.world.violation).is_some() {
            return;
        }
        let looked = self.world.record_published().and_then(|()| {
            let mut random = lock(&self.random);
            let model = lock(&self.world.model);
            let killed = match *lock(&self.before) {
                Some(Loss::Power | Loss::Both) => Loss::Both,
                _ => Loss::Process,
            };
            for _ in 0..3 {
                // Seeds 0 and 1 keep none or all of the unsynced writes. Other seeds keep a random subset.
                let seed = if random.one_in(12) { random.below(2) } else { random.next() };
                self.check_fork(&fs.crash(seed), &model, Loss::Power, &mut random, 0)
                    .map_err(|problem| format!("a crash with seed {seed}: {problem}"))?;
            }
            if random.one_in(2) {
                self.check_fork(&fs.kill(), &model, killed, &mut random, 0)
                    .map_err(|problem| format!("a kill: {problem}"))?;
            }
            Ok(())
        });
        if let Err(problem) = looked {
            lock(&self.world.violation).get_or_insert_with(|| format!("{}: {problem}", moment()));
        }
    }

    /// Verifies one fork. One time in eight, also writes to the fork, crashes it again and recurses.
    fn check_fork(
        &self,
        fs: &Simulated,
        model: &Model,
        loss: Loss,
        random: &mut Random,
        depth: u64,
    ) -> Result<(), String> {
        const DEPTH_MAX: u64 = 3;
        let count = match loss {
            Loss::Power => &self.tally.power,
            Loss::Process | Loss::Both => &self.tally.process,
        };
        count.fetch_add(1, Ordering::Relaxed);
        self.tally.again.fetch_add(u64::from(depth > 0), Ordering::Relaxed);
        let found = image::verify(fs, model, loss)?;
        if depth == DEPTH_MAX || !random.one_in(8) {
            return Ok(());
        }
        let world = World::new(model.clone());
        let session = Session::of(found, &world, &self.settings, loss)?;
        let mut session = session.map_err(|error| format!("cannot resume after recovery: {error}"))?;
        for _ in 0..random.below(4) {
            let call = Call::any(&self.settings, random);
            let called = session.call(call, random).map_err(|problem| format!("after recovery, {problem}"))?;
            called.map_err(|error| format!("after recovery, {call:?} failed: {error}"))?;
        }
        world.record_published()?;
        for _ in 0..3 {
            let (fork, loss) =
                if random.one_in(4) { (fs.kill(), Loss::Process) } else { (fs.crash(random.next()), Loss::Power) };
            let looked = self.check_fork(&fork, &lock(&world.model), loss, random, depth + 1);
            looked.map_err(|problem| format!("after a further {loss:?} loss: {problem}"))?;
        }
        session.abandon();
        Ok(())
    }
}
