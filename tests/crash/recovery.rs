//! Row 15: unsynced writes are lost, with or without a reboot, and recovery runs with or without disk space.
//!
//! Synced records must be readable, the partition must accept new records, and no old record may reappear. If only one
//! sector is lost, the test also knows which batches are still valid. Each of them must be in the log, or in a
//! quarantine file that both the recovery report and an alert name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use headwater::fs::simulated::Unsynced;
use headwater::fs::{Fs, Simulated};
use headwater::{Acks, Alert};

use crate::image::{self, Recovered};
use crate::model::{Loss, Model};
use crate::random::Random;
use crate::report::Row;
use crate::session::{Call, Session, Settings, Sizes, World, lock};

/// Runs a workload that ends with unsynced records, loses some of them, and checks recovery.
pub(crate) fn case(seed: u64, row: &Row) -> Result<(), String> {
    let mut random = Random::new(seed);
    let sizes = random.pick(&[Sizes::Same(500), Sizes::Same(2500), Sizes::Below(3000)]);
    let settings =
        Settings { partitions: 1, has_group: false, flush_messages: None, sizes, ..Settings::of(&mut random) };
    let world = World::new(Model::new(1, false));
    let fs = settings.machine(random.next());
    let mut session = Session::open(&fs, &world, &settings, Loss::Process)?.map_err(|error| error.to_string())?;
    for (acks, calls) in [(Acks::Synced, random.below(8)), (Acks::Appended, 2 + random.below(12))] {
        send(&mut session, acks, calls, &mut random)?;
    }
    session.abandon();

    let items = fs.unsynced();
    let lost = random.index(items.len().max(1));
    let lost_sector = match items.get(lost) {
        Some(Unsynced::Sector { path, position }) if !random.one_in(3) => Some((path.clone(), *position)),
        _ => None,
    };
    let after = if lost_sector.is_some() { fs.crash_keeping(|item| item != lost) } else { fs.crash(random.next()) };
    let is_rebooted = !random.one_in(2);
    if !is_rebooted {
        keep_boot_id(&after);
        row.detail("without a reboot", 1);
    }
    if random.one_in(2) {
        after.set_capacity(0);
        row.detail("on a full disk", 1);
    }
    let model = lock(&world.model).clone();
    let found = image::verify(&after, &model, Loss::Both)?;
    let saved = lost_sector.map_or(Ok(0), |sector| check_saved(&fs, &after, &found, &model, &sector))?;
    row.detail("valid records saved", saved);
    if is_rebooted {
        image::check_no_alert(&found.broker)?;
    } else if saved > 0 {
        check_alert(&found)?;
    }

    after.set_capacity(u64::MAX);
    let mut session = Session::of(found, &world, &settings, Loss::Both)?.map_err(|error| error.to_string())?;
    if random.one_in(2) {
        session.close()?.map_err(|error| error.to_string())?;
        session = Session::open(&after, &world, &settings, Loss::Both)?.map_err(|error| error.to_string())?;
    }
    for acks in [Acks::Appended, Acks::Synced] {
        send(&mut session, acks, 1, &mut random)?;
        for seed in [1, random.next()] {
            let looked = image::verify(&after.crash(seed), &lock(&world.model), Loss::Power);
            looked.map_err(|problem| format!("a second crash with seed {seed}: {problem}"))?;
        }
    }
    session.abandon();
    Ok(())
}

fn send(session: &mut Session, acks: Acks, calls: u64, random: &mut Random) -> Result<(), String> {
    (0..calls).try_for_each(|_| session.call(Call::SendBatch(acks), random)?.map_err(|error| error.to_string()))
}

/// Rewrites the control files as if the machine had not been restarted (F-5).
fn keep_boot_id(fs: &Simulated) {
    let boot_id = fs.boot_id().expect("a boot id");
    for path in fs.files().iter().filter(|path| path.ends_with("control")) {
        let patch = |bytes: &mut Vec<u8>| {
            for slot in bytes.chunks_mut(4096).filter(|slot| slot.starts_with(b"HWCNTRL")) {
                slot[24..40].copy_from_slice(&boot_id.to_le_bytes());
                let crc = crc32fast::hash(&slot[..92]);
                slot[92..96].copy_from_slice(&crc.to_le_bytes());
            }
        };
        fs.corrupt(path, patch).expect("the listed file exists");
    }
}

/// Checks that every truncated batch that the lost sector did not touch was quarantined. Returns the record count.
fn check_saved(
    before: &Simulated,
    after: &Simulated,
    found: &Recovered,
    model: &Model,
    (lost_path, lost_at): &(PathBuf, u64),
) -> Result<u64, String> {
    /// Upper bound on the combined size of the frame, batch and record headers.
    const OVERHEAD: u64 = 100;
    let cut = &model.partitions[0].sent[found.ends[0] as usize..];
    let places = keys(before, std::slice::from_ref(lost_path));
    let is_hit =
        |key, len| places.get(key).is_some_and(|at| *at < lost_at + 512 + OVERHEAD && *lost_at < at + len + OVERHEAD);
    let hit: BTreeSet<u64> =
        cut.iter().filter(|sent| is_hit(&sent.key, sent.value.len() as u64)).map(|sent| sent.batch).collect();
    let valid: Vec<_> = cut.iter().filter(|sent| !hit.contains(&sent.batch)).collect();
    if valid.is_empty() {
        return Ok(0);
    }
    let report = found.topic.as_ref().and_then(|topic| topic.recovery().next()).ok_or("the topic is gone")?;
    let saved = keys(after, &report.quarantined.iter().map(|saved| saved.path.clone()).collect::<Vec<_>>());
    if let Some(gone) = valid.iter().find(|sent| !saved.contains_key(&sent.key)) {
        return Err(format!("the valid record with key {:?} was destroyed: {report:?}", gone.key));
    }
    Ok(valid.len() as u64)
}

/// Checks that an alert names the quarantined files.
fn check_alert(found: &Recovered) -> Result<(), String> {
    let report = found.topic.as_ref().and_then(|topic| topic.recovery().next()).ok_or("the topic is gone")?;
    match found.broker.alerts().map_err(|error| error.to_string())?.try_recv() {
        Ok(Some(Alert::LogTruncated { quarantined, .. })) if quarantined == report.quarantined => Ok(()),
        heard => Err(format!("valid records were truncated, but the alert is {heard:?}")),
    }
}

/// Finds the keys of the first session's records in some files, each with its position.
fn keys(fs: &Simulated, paths: &[PathBuf]) -> BTreeMap<[u8; 12], u64> {
    let mut keys = BTreeMap::new();
    for bytes in paths.iter().map(|path| fs.read_file(path).unwrap_or_default()) {
        for at in 0..bytes.len().saturating_sub(12) {
            if bytes[at + 3] == 1 && bytes[at..].starts_with(&[0, 0, 0, 1, 0, 0, 0, 0]) {
                keys.insert(bytes[at..at + 12].try_into().expect("12 bytes"), at as u64);
            }
        }
    }
    keys
}
