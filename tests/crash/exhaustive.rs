//! Row 2: exhaustive crashes of short scripts.
//!
//! A script has at most three steps. The test crashes at every disk operation of the last step, with every subset of
//! the unsynced writes. Earlier steps need no crashes, because each is the last step of a shorter script.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use headwater::Acks;
use headwater::fs::Simulated;

use crate::image;
use crate::model::{Loss, Model};
use crate::random::Random;
use crate::session::{Call, Session, Settings, Sizes, World, lock};

/// Maximum number of unsynced items for which all subsets are checked. Above it, random subsets are checked.
const ITEMS_MAX: usize = 12;
const SAMPLED_SUBSETS: u64 = 256;

#[derive(Clone, Copy, Debug)]
enum Step {
    Call(Call),
    /// Sends a record of 15,000 bytes.
    Large,
    /// Closes the broker cleanly and reopens it.
    Close,
    /// Drops the broker without closing it and reopens it, as if the process had died.
    Abandon,
}

const STEPS: [Step; 8] = [
    Step::Call(Call::Send(Acks::Synced)),
    Step::Call(Call::Send(Acks::Appended)),
    Step::Call(Call::SendBatch(Acks::Synced)),
    Step::Call(Call::SendBatch(Acks::Appended)),
    Step::Call(Call::SendNowait(Acks::Synced)),
    // Goes through a write call instead of the memory map, and dirties too many sectors to check every subset.
    Step::Large,
    Step::Close,
    Step::Abandon,
];

/// Number of cases: four initial states, times all scripts of one, two or three steps.
pub(crate) const CASES: u64 = 4 * SCRIPTS;
const SCRIPTS: u64 = KINDS + KINDS * KINDS + KINDS * KINDS * KINDS;
const KINDS: u64 = STEPS.len() as u64;

#[derive(Default)]
pub(crate) struct Tally {
    /// Subsets of unsynced writes checked.
    pub(crate) states: AtomicU64,
    /// Crash points at which all subsets were checked. `drawn` counts those at which subsets were sampled.
    pub(crate) whole: AtomicU64,
    pub(crate) drawn: AtomicU64,
}

fn script(number: u64) -> Vec<Step> {
    let (len, mut rest) = match number {
        0..KINDS => (1, number),
        _ if number < KINDS + KINDS * KINDS => (2, number - KINDS),
        _ => (3, number - KINDS - KINDS * KINDS),
    };
    let mut steps = Vec::new();
    for _ in 0..len {
        steps.push(STEPS[(rest % KINDS) as usize]);
        rest /= KINDS;
    }
    steps
}

/// Runs one script from one initial state. `number` selects both.
pub(crate) fn case(number: u64, tally: &Arc<Tally>) -> Result<(), String> {
    let (has_unified_cache, is_nearly_full) = (number.is_multiple_of(2), number / 2 % 2 == 1);
    let script = script(number / 4);
    let about = |problem| format!("{script:?}, unified: {has_unified_cache}, nearly full: {is_nearly_full}: {problem}");
    let settings = Settings {
        partitions: 1,
        sizes: Sizes::Same(40),
        has_group: false,
        commit_acks: Acks::Synced,
        flush_messages: None,
        has_unified_cache,
        writes_back: false,
    };
    run(&settings, is_nearly_full, &script, tally).map_err(about)
}

fn run(settings: &Settings, is_nearly_full: bool, script: &[Step], tally: &Arc<Tally>) -> Result<(), String> {
    let mut random = Random::new(1);
    let world = World::new(Model::new(1, false));
    let fs = settings.machine(1);
    let mut session = open(&fs, &world, settings)?;
    if is_nearly_full {
        // Fill the segment until at most one more record fits.
        let large = [14_000, 14_000, 14_000, 14_000, 4800];
        session.send_sized(Acks::Synced, &large)?;
    }
    session.close()?.map_err(|error| error.to_string())?;
    let mut session = open(&fs, &world, settings)?;
    for (at, step) in script.iter().enumerate() {
        if at + 1 == script.len() {
            let (world, tally) = (Arc::clone(&world), Arc::clone(tally));
            let random = Mutex::new(Random::new(7));
            fs.on_operation(move |fs, _| check_all_subsets(fs, &world, &random, &tally));
        }
        match step {
            Step::Call(call) => {
                session.call(*call, &mut random)?.map_err(|error| format!("step {at} failed: {error}"))?;
            }
            Step::Large => session.send_sized(Acks::Synced, &[15_000])?,
            Step::Close => {
                session.close()?.map_err(|error| format!("step {at} failed: {error}"))?;
                session = open(&fs, &world, settings)?;
            }
            Step::Abandon => {
                session.abandon();
                session = open(&fs, &world, settings)?;
            }
        }
    }
    check_all_subsets(&fs, &world, &Mutex::new(random), tally);
    session.abandon();
    world.take_violation()
}

fn open(fs: &Simulated, world: &Arc<World>, settings: &Settings) -> Result<Session, String> {
    Session::open(fs, world, settings, Loss::Process)?.map_err(|error| format!("cannot open the broker: {error}"))
}

fn check_all_subsets(fs: &Simulated, world: &World, random: &Mutex<Random>, tally: &Tally) {
    if lock(&world.violation).is_some() {
        return;
    }
    let looked = world.record_published().and_then(|()| {
        let items = fs.unsynced();
        let model = lock(&world.model);
        let is_whole = items.len() <= ITEMS_MAX;
        if is_whole { &tally.whole } else { &tally.drawn }.fetch_add(1, Ordering::Relaxed);
        let subsets = if is_whole { 1 << items.len() } else { SAMPLED_SUBSETS };
        for number in 0..subsets {
            let kept = if is_whole { number } else { lock(random).next() };
            let keep = |index: usize| kept.rotate_right(index as u32) & 1 == 1;
            let looked = image::verify(&fs.crash_keeping(keep), &model, Loss::Power);
            looked.map_err(|problem| {
                let spared: Vec<_> =
                    items.iter().enumerate().filter(|(at, _)| keep(*at)).map(|(_, item)| item).collect();
                format!("before operation {}, with {spared:?} of {items:?} kept: {problem}", fs.operations())
            })?;
        }
        tally.states.fetch_add(subsets, Ordering::Relaxed);
        Ok(())
    });
    if let Err(problem) = looked {
        lock(&world.violation).get_or_insert(problem);
    }
}
