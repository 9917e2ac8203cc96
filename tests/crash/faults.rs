//! Row 3: the n-th disk operation fails, once or until the disk is healed, during a session or during recovery.
//!
//! The test checks that:
//!
//! - After a failed fsync, a partition acknowledges nothing until it is reopened.
//! - A rejected record is not in the log, unless the error says that the partition has failed.
//! - The other partitions work again once the disk does.
//! - Every acknowledged record survives, even after a further power cut.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind, Times};
use headwater::{Acks, Error, Visibility};

use crate::image;
use crate::model::{Loss, Model};
use crate::random::Random;
use crate::session::{Call, Session, Settings, World, lock};

#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) sessions: AtomicU64,
    pub(crate) recoveries: AtomicU64,
    pub(crate) refusals: AtomicU64,
}

const CALLS: u64 = 10;

/// Runs one workload repeatedly, with a fault at each of its disk operations in turn.
pub(crate) fn workload(seed: u64, tally: &Tally) -> Result<(), String> {
    for kind in [FaultKind::Eio, FaultKind::Enospc] {
        for times in [Times::Once, Times::Forever] {
            let fault = |at| Fault { kind, times, only: None, from: at };
            let mut at = 0;
            while session(seed, fault(at), tally).map_err(|problem| format!("{:?}: {problem}", fault(at)))? {
                at += 1;
            }
            for loss in [Loss::Power, Loss::Process] {
                let mut at = 0;
                while recovery(seed, loss, fault(at), tally)
                    .map_err(|problem| format!("recovery after {loss:?} with {:?}: {problem}", fault(at)))?
                {
                    at += 1;
                }
            }
        }
    }
    Ok(())
}

/// Runs a session with `fault` injected. Returns whether the session reached the failing operation.
fn session(seed: u64, fault: Fault, tally: &Tally) -> Result<bool, String> {
    tally.sessions.fetch_add(1, Ordering::Relaxed);
    let mut random = Random::new(seed);
    let settings = Settings::of(&mut random);
    let world = World::new(Model::new(settings.partitions, settings.has_group));
    let mut fs = settings.machine(random.next());
    let from = fault.from;
    fs.fail(fault.clone());
    world.has_faults.store(true, Ordering::Relaxed);
    // A producer that does not wait for fsync is not notified when one fails. Its records then have no guarantee.
    let has_sync_failed = Arc::new(AtomicBool::new(false));
    let (flag, is_forever) = (Arc::clone(&has_sync_failed), fault.times == Times::Forever);
    fs.on_operation(move |_, operation| {
        let is_hit = operation.number == from || is_forever && operation.number > from;
        if is_hit && operation.kind == OpKind::SyncData {
            flag.store(true, Ordering::Relaxed);
        }
    });
    let mut choice = Random::new(seed ^ (from << 8));
    let opened = match image::open(&fs) {
        Err(error) => Err(error),
        Ok(broker) => {
            let ends = Vec::new();
            let found = image::Recovered { broker, topic: None, ends, committed: Vec::new() };
            Session::of(found, &world, &settings, Loss::Process)?
        }
    };
    match opened {
        Err(error) => check_disk_error(&error, tally)?,
        Ok(mut session) => {
            let mut mended_at = None;
            for number in 0..CALLS {
                if mended_at.is_some_and(|at| number >= at) {
                    fs.heal();
                }
                let call = Call::any(&settings, &mut random);
                let Err(error) =
                    session.call(call, &mut random).map_err(|problem| format!("call {number}: {problem}"))?
                else {
                    continue;
                };
                check_disk_error(&error, tally)?;
                if mended_at.is_some_and(|at| number >= at) && !error.is_partition_failed() {
                    return Err(format!("call {number}, {call:?}, failed after the disk was healed: {error}"));
                }
                mended_at = mended_at.or(Some(number + 3));
            }
            // Durable records must stay readable after any fault.
            session.call(Call::Read(Visibility::Durable), &mut random)?.map_err(|error| error.to_string())?;
            if choice.one_in(3) {
                if let Err(error) = session.close()? {
                    check_disk_error(&error, tally)?;
                }
            } else {
                session.abandon();
            }
        }
    }
    let was_met = fs.operations() > from;
    fs.heal();
    if has_sync_failed.load(Ordering::Relaxed) {
        lock(&world.model).partitions.iter_mut().for_each(|log| log.is_failed = true);
    }
    let loss = match choice.below(4) {
        0 => Loss::Process,
        1 => {
            fs = fs.kill();
            Loss::Process
        }
        _ => {
            fs = fs.crash(choice.next());
            Loss::Power
        }
    };
    verify_after_healing(&fs, &world, &settings, loss, &mut choice)?;
    Ok(was_met)
}

/// Runs a recovery with `fault` injected. Returns whether the recovery reached the failing operation.
fn recovery(seed: u64, loss: Loss, fault: Fault, tally: &Tally) -> Result<bool, String> {
    tally.recoveries.fetch_add(1, Ordering::Relaxed);
    let mut random = Random::new(seed);
    let settings = Settings::of(&mut random);
    let world = World::new(Model::new(settings.partitions, settings.has_group));
    let fs = settings.machine(random.next());
    let session = Session::open(&fs, &world, &settings, Loss::Process)?;
    let mut session = session.map_err(|error| error.to_string())?;
    for _ in 0..CALLS {
        let call = Call::any(&settings, &mut random);
        session.call(call, &mut random)?.map_err(|error| error.to_string())?;
    }
    session.abandon();
    let fs = if loss == Loss::Power { fs.crash(random.next()) } else { fs.kill() };
    let from = fault.from;
    fs.fail(fault);
    // Recovery may fail, but only with a disk error. The second attempt may hit the fault again.
    for _ in 0..2 {
        let opened = image::open(&fs).and_then(|broker| broker.topic(image::TOPIC).open());
        if let Err(error) = opened {
            check_disk_error(&error, tally)?;
            // Unsynced data may now never reach the disk: a failed fsync voids the guarantee of `Acks::Appended`.
            lock(&world.model).partitions.iter_mut().for_each(|log| log.is_failed = true);
        }
    }
    let was_met = fs.operations() > from;
    fs.heal();
    let mut choice = Random::new(seed ^ (from << 8));
    let (fs, loss) = match (choice.below(3), loss) {
        (0, _) => (fs.crash(choice.next()), Loss::Power),
        (1, Loss::Process) => (fs.kill(), loss),
        (_, Loss::Process) => (fs, loss),
        // The process exited partway through recovery from the power cut.
        (_, _) => (fs, Loss::Both),
    };
    verify_after_healing(&fs, &world, &settings, loss, &mut choice)?;
    Ok(was_met)
}

/// Reopens the healed disk and checks that all guaranteed records are present. Then writes more records and checks that
/// they survive a power cut.
fn verify_after_healing(
    fs: &Simulated,
    world: &Arc<World>,
    settings: &Settings,
    loss: Loss,
    random: &mut Random,
) -> Result<(), String> {
    let opened = Session::open(fs, world, settings, loss).map_err(|problem| format!("after {loss:?}: {problem}"))?;
    let mut session = opened.map_err(|error| format!("cannot reopen the broker: {error}"))?;
    for call in [Call::SendBatch(Acks::Appended), Call::SendBatch(Acks::Synced), Call::Read(Visibility::Committed)] {
        let called = session.call(call, random).map_err(|problem| format!("after reopening: {problem}"))?;
        called.map_err(|error| format!("after reopening, {call:?} failed: {error}"))?;
    }
    for seed in [0, random.next()] {
        let looked = image::verify(&fs.crash(seed), &lock(&world.model), Loss::Power);
        looked.map_err(|problem| format!("reopened after {loss:?}, then a power cut with seed {seed}: {problem}"))?;
    }
    session.abandon();
    Ok(())
}

/// Checks that `error` is one of the variants that report a disk failure.
fn check_disk_error(error: &Error, tally: &Tally) -> Result<(), String> {
    tally.refusals.fetch_add(1, Ordering::Relaxed);
    match error {
        Error::Io { .. } | Error::StorageFull { .. } | Error::Fenced { .. } => Ok(()),
        error => Err(format!("a disk failure was reported as {}: {error}", error.kind())),
    }
}
