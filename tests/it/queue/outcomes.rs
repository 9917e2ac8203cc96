//! Dead jobs, outcomes and rules are stored, and outlast restarts, rewrites and handles.

use anyhow::Result;
use headwater::JobAction::{Cancel, LookUp};
use headwater::JobOutcome::{Cancelled, Failed, Succeeded};
use headwater::{JobFilter, JobOutcome, JobState};

use super::options::{enqueue, run_all};
use super::steering::problems;
use super::*;

fn outcome(queue: &Queue, id: &str) -> Option<JobOutcome> {
    queue.job(id, LookUp).expect("a look-up")?.outcome
}

#[test]
fn outcomes_outlast_a_rewrite_and_a_day_and_dead_jobs_end_with_their_letters() -> Result<()> {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = small_topic(&broker, "orders");
    let ids = ["acked", "dead", "cancelled", "busy", "last"];
    ids.iter().for_each(|id| enqueue(&orders, id, JobOptions::new().id(*id)));
    let queue = mailers(&broker).build()?;
    take(&queue).ack()?;
    take(&queue).reject()?;
    queue.job("cancelled", Cancel)?;
    (0..20_000).try_for_each(|_| take(&queue).release(Duration::ZERO))?;

    let broker = open(&fs.kill(), &clock);
    let queue = mailers(&broker).build()?;
    clock.advance(24 * 60 * MINUTE);
    take(&queue).ack()?;
    assert_eq!([outcome(&queue, "acked"), outcome(&queue, "cancelled")], [Some(Succeeded), Some(Cancelled)]);
    assert_eq!(queue.job("dead", LookUp)?.map(|job| job.state), Some(JobState::Dead));
    broker.topic("dead").open()?.delete_records_before(0, 1)?;
    broker.housekeep()?;
    assert_eq!((outcome(&queue, "dead"), queue.redrive(9)?), (Some(Failed), 0));
    clock.advance(120 * MINUTE);
    take(&queue).ack()?;
    assert_eq!(ids.map(|id| outcome(&queue, id)), [None, None, None, Some(Succeeded), Some(Succeeded)]);
    Ok(())
}

#[test]
fn rules_and_topics_stay_when_their_worker_has_gone() -> Result<()> {
    let broker = open_on(&simulated_fs());
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    small_topic(&broker, "returns");
    let web = mailers(&broker).build()?;
    let worker = mailers(&broker).max_deliveries(25).build()?;
    take(&worker).reject()?;
    (0..5).try_for_each(|_| take(&worker).retry_after(Duration::ZERO))?;
    drop((take(&worker), worker, web));
    let returns = broker.queue("mailers").topic("returns").dead_letter("dead").build()?;
    assert_eq!(returns.redrive(9)?, 0, "the dead job belongs to another topic");
    let web = broker.queue("mailers").topic("orders").build()?;
    let state = |offset| web.job(headwater::JobKey::Position { topic: None, partition: 0, offset }, LookUp);
    assert_eq!(state(0)?.map(|job| job.state), Some(JobState::Dead));
    assert_eq!((web.metrics().expect("known").unfinished(), web.metrics().expect("known").dead_waiting), (1, 0));
    Ok(())
}

#[test]
fn close_tells_the_holder_of_a_job() {
    let broker = open_on(&simulated_fs());
    let job = take(&with_jobs(&broker, 1));
    close(broker);
    assert!(job.is_cancelled() && job.ack().is_err());
}

#[test]
fn take_returns_at_most_32_mib_in_order() -> Result<()> {
    for priority in [0, 1] {
        let broker = Broker::in_memory()?;
        let orders = broker.topic("orders").create()?;
        (0..40).for_each(|_| enqueue(&orders, &"x".repeat(1_000_000), JobOptions::new().priority(priority)));
        let queue = mailers(&broker).build()?;
        for expected in [0..33, 33..40] {
            let jobs = queue.take_batch(99, Duration::ZERO)?;
            assert_eq!(Vec::from_iter(jobs.iter().map(Delivery::offset)), Vec::from_iter(expected));
            queue.ack_all(jobs)?;
        }
    }
    Ok(())
}

#[test]
fn ordered_queue_reports_the_job_that_holds_it_up() -> Result<()> {
    let broker = open_on(&simulated_fs());
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    let mut alerts = broker.alerts()?;
    let queue = mailers(&broker).max_in_flight(1).max_deliveries(99).build()?;
    (0..7).try_for_each(|_| take(&queue).retry_after(Duration::ZERO))?;
    let problems = problems(&mut alerts);
    assert!(matches!(&problems[..], [it] if it.contains("offset 0") && it.contains("failed 3 times")), "{problems:?}");
    Ok(())
}

#[test]
fn cancelled_copies_are_erased_without_losing_others_in_a_power_cut() -> Result<()> {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = small_topic(&broker, "orders");
    let value = |number| format!("secret-{number}-{:1500}", "");
    (0..100).for_each(|at| enqueue(&orders, &value(at), JobOptions::new().id(at.to_string()).delay(60 * MINUTE)));
    let queue = mailers(&broker).build()?;
    take_none(&queue);
    orders.delete_records_before(0, 100)?;
    // The shared log keeps its copies for that long.
    clock.advance(MINUTE);
    broker.housekeep()?;
    assert_eq!(queue.peek(JobFilter::new(JobState::Waiting).value_contains("secret-7").limit(99))?.len(), 11);
    let files_with = |number| {
        let text = format!("secret-{number}-");
        let has = |bytes: Vec<u8>| bytes.windows(text.len()).any(|it| it == text.as_bytes());
        Vec::from_iter(fs.files().into_iter().filter(|file| fs.read_file(file).is_ok_and(has)))
    };
    let before = files_with(30);
    let cancelled = [0, 50, 99];
    cancelled.iter().try_for_each(|at| queue.job(at.to_string(), Cancel).map(drop))?;
    let images = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&images);
    fs.on_operation(move |fs, _| {
        let mut taken = taken.lock().expect("not poisoned");
        let seed = taken.len() as u64;
        taken.push(fs.crash(seed));
    });
    broker.housekeep()?;
    fs.on_operation(|_, _| {});
    assert!(cancelled.iter().all(|at| files_with(*at).is_empty()));
    assert_eq!((before.len(), &before), (1, &files_with(30)), "the other copies stay where they are");
    clock.advance(60 * MINUTE);
    let expected = Vec::from_iter((0..100).filter(|at| !cancelled.contains(at)).map(value));
    for image in std::mem::take(&mut *images.lock().expect("not poisoned")) {
        assert!(run_all(&mailers(&open(&image, &clock)).build()?) == expected);
    }
    assert!(run_all(&queue) == expected);
    Ok(())
}

#[test]
fn waiting_take_goes_on_when_a_stricter_handle_closes() -> Result<()> {
    let broker = Broker::in_memory()?;
    let queue = with_jobs(&broker, 2);
    let ordered = mailers(&broker).max_in_flight(1).build()?;
    take(&ordered).retry_after(60 * MINUTE)?;
    let mut waiter = crate::waiting::Waiter::new(queue.take_async());
    drop(ordered);
    assert!(waiter.is_woken());
    wait_until("the second job", || waiter.poll().is_some());
    Ok(())
}

#[test]
fn handle_for_look_ups_does_not_inherit_the_say_of_an_equal_worker() -> Result<()> {
    let broker = open_on(&simulated_fs());
    let web = with_jobs(&broker, 2);
    take(&mailers(&broker).build()?).ack()?;
    take(&mailers(&broker).max_deliveries(1).build()?).retry()?;
    assert_eq!(web.metrics().expect("known").dead_lettered, 1);
    Ok(())
}

#[test]
fn dead_job_is_not_mistaken_for_the_one_at_its_offset_in_a_new_topic() -> Result<()> {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    let held = take(&queue);
    for id in ["a", "b"] {
        broker.delete_topic("orders")?;
        enqueue(&small_topic(&broker, "orders"), id, JobOptions::new().id(id));
        take(&queue).reject()?;
    }
    assert!(held.is_cancelled());
    assert!(queue.job("a", Cancel)?.is_some_and(|job| job.was_changed));
    assert_eq!(queue.job("b", LookUp)?.map(|job| job.state), Some(JobState::Dead));
    assert_eq!((queue.redrive(9)?, queue.job("a", Cancel)?, run_all(&queue)), (1, None, vec!["b".into()]));
    Ok(())
}

#[test]
fn dead_job_outlasts_a_new_dead_letter_topic_but_not_its_success_after_a_reset() -> Result<()> {
    let broker = open_on(&simulated_fs());
    enqueue(&small_topic(&broker, "orders"), "a", JobOptions::new().id("a"));
    take(&mailers(&broker).build()?).reject()?;
    let queue = mailers(&broker).dead_letter("other").build()?;
    assert_eq!(queue.job("a", LookUp)?.map(|job| job.state), Some(JobState::Dead));
    assert_eq!(queue.peek(JobFilter::new(JobState::Dead))?.len(), 1);
    drop(queue);
    broker.group("mailers").reset(Start::Earliest, ["orders"])?;
    let queue = mailers(&broker).build()?;
    take(&queue).ack()?;
    assert_eq!((queue.redrive(9)?, outcome(&queue, "a")), (0, Some(Succeeded)));
    assert_eq!(queue.peek(JobFilter::new(JobState::Dead))?, []);
    Ok(())
}

#[test]
fn redrive_as_new_sends_each_job_once_whenever_the_power_fails() -> Result<()> {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 3);
    (0..3).try_for_each(|_| take(&queue).reject())?;
    let images = Arc::new(Mutex::new(Vec::new()));
    let taken = Arc::clone(&images);
    fs.on_operation(move |fs, _| taken.lock().expect("not poisoned").extend((0..4).map(|seed| fs.crash(seed))));
    assert_eq!(queue.redrive_as_new(9)?, 3);
    fs.on_operation(|_, _| {});
    let images = std::mem::take(&mut *images.lock().expect("not poisoned"));
    assert!(images.len() >= 8);
    for (image, works_first) in images.iter().flat_map(|image| [(image.kill(), true), (image.kill(), false)]) {
        let broker = open(&image, &clock);
        let queue = mailers(&broker).build()?;
        let early = if works_first { run_all(&queue) } else { Vec::new() };
        queue.redrive_as_new(9)?;
        assert_eq!([early, run_all(&queue)].concat(), numbered(0..3));
        assert_eq!(broker.topic("orders").open()?.offsets(0)?, 0..6);
    }
    Ok(())
}
