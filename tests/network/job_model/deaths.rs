//! Jobs die on several threads, while another one redrives and cancels them through handles that come and go. Each life ends in a
//! kill or a power cut at a random disk operation. The seed fixes the calls, but not the order of the threads.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use headwater::fs::Simulated;
use headwater::{AtomicBatch, Broker, Delivery, JobAction, JobFilter, JobOutcome, JobState, Queue, Record};

use super::{Random, setting, sized};
use crate::support::{builder_on, records, small_topic};

const JOBS: usize = 12;

#[test]
fn dying_job_has_one_state_one_letter_and_one_result() -> Result<()> {
    let seeds = setting("HEADWATER_JOBS_SEED").map_or(0..sized(16, 500), |seed| seed..seed + 1);
    seeds.into_iter().try_for_each(|seed| run(seed).with_context(|| format!("HEADWATER_JOBS_SEED={seed}")))
}

fn open(fs: &Simulated) -> Result<(Broker, Queue)> {
    let broker = builder_on(fs).open()?;
    let queue = broker.queue("payers").topic("claims").dead_letter("dead").max_deliveries(99).build()?;
    Ok((broker, queue))
}

fn pay(broker: &Broker, job: Delivery) -> Result<()> {
    let mut output = AtomicBatch::new();
    output.produce(&mut broker.topic("payments").open()?.producer()?, Record::new(job.record().value()))?;
    Ok(job.ack_with(output)?)
}

fn run(seed: u64) -> Result<()> {
    let mut random = Random::new(seed);
    let mut fs = Simulated::new(seed);
    let ids = Vec::from_iter((0..JOBS).map(|number| number.to_string()));
    let first = builder_on(&fs).open()?;
    let [claims, ..] = ["claims", "payments", "dead"].map(|name| small_topic(&first, name));
    for id in &ids {
        claims.producer()?.produce(Record::new(id).header("headwater.job.id", id))?;
    }
    fs = fs.kill();
    let steerings = if seed.is_multiple_of(2) { 0 } else { 8 };
    for _ in 0..3 {
        fs = live(&fs, &mut random, steerings)?;
    }

    let (broker, queue) = open(&fs)?;
    while queue.metrics().expect("known").unfinished() > 0 {
        queue.take(Duration::ZERO)?.map(|job| pay(&broker, job)).transpose()?;
    }
    let copies = |topic: &str, id: &str| {
        anyhow::Ok(
            records(&broker.topic(topic).open()?)
                .iter()
                .filter(|it| it.value.as_deref() == Some(id.as_bytes()))
                .count(),
        )
    };
    for id in ids.iter().filter(|_| steerings == 0) {
        ensure!(copies("dead", id)? + copies("payments", id)? == 1, "job {id} has not ended once");
    }
    let dead = queue.peek(JobFilter::new(JobState::Dead).limit(1000))?.len();
    ensure!(
        queue.redrive(u64::MAX)? == dead as u64 && queue.metrics().expect("known").unfinished() == dead as u64,
        "{dead} were dead"
    );
    while let Some(job) = queue.take(Duration::ZERO)? {
        pay(&broker, job)?;
    }
    for id in &ids {
        let job = queue.job(id.as_str(), JobAction::LookUp)?;
        let (end, letters) = ((job.as_ref().and_then(|job| job.outcome), copies("payments", id)?), copies("dead", id)?);
        ensure!(
            matches!(end, (Some(JobOutcome::Succeeded), 1) | (Some(JobOutcome::Cancelled), 0)),
            "job {id}: {end:?}, with {letters} letters: {job:?}"
        );
    }
    ensure!(broker.topic("claims").open()?.offsets(0)?.end == JOBS as u64, "a job was sent again");
    Ok(())
}

/// Runs the workers and the operator to their end, and returns the disk as a crash on the way has left it.
fn live(fs: &Simulated, random: &mut Random, steerings: usize) -> Result<Simulated> {
    let (broker, queue) = open(fs)?;
    let left = AtomicU64::new(random.below(120));
    let power_cut = random.one_in(2).then(|| random.next());
    let image = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&image);
    fs.on_operation(move |fs, _| {
        if left.fetch_sub(1, SeqCst) == 0 {
            *slot.lock().expect("not poisoned") = Some(power_cut.map_or_else(|| fs.kill(), |seed| fs.crash(seed)));
        }
        thread::yield_now();
    });
    let latest = AtomicU64::new(0);
    let work = || {
        while let Some(job) = queue.take(Duration::ZERO)? {
            latest.store(job.offset(), SeqCst);
            let rejected = job.reject();
            ensure!(matches!(rejected, Ok(()) | Err(headwater::Error::DeliveryExpired { .. })), "{rejected:?}");
        }
        Ok(())
    };
    thread::scope(|scope| {
        let workers = [scope.spawn(work), scope.spawn(work)];
        for _ in 0..steerings {
            thread::yield_now();
            let handle = broker.queue("payers").topic("claims").build()?;
            match random.pick(&[None, Some(JobAction::Redrive), Some(JobAction::Redrive), Some(JobAction::Cancel)]) {
                Some(action) => drop(handle.job(latest.load(SeqCst).to_string(), action)?.context("an unknown job")?),
                None => _ = queue.redrive(3)?,
            }
        }
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker has panicked"))
    })?;
    Ok(image.lock().expect("not poisoned").take().unwrap_or_else(|| fs.kill()))
}
