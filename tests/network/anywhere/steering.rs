//! Single jobs are found and steered, and two releases of a worker run at once, wherever the broker is.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use headwater::JobAction::{Cancel, LookUp, Redrive, RunAt, RunNow};
use headwater::JobState::{Cancelled, Dead, Finished, Ready, Running, Waiting};
use headwater::codec::Utf8;
use headwater::{
    Backoff, Job, JobAction, JobFilter, JobInfo, JobKey, JobOptions, JobOutcome, JobState, Queue, Record, StopHandle,
    Timestamp,
};

use super::Site;
use super::queues::{StopOnDrop, builder, send, take, text};
use crate::support::{TEST_TIMEOUT, block_on, wait_until};

const HOUR: Duration = Duration::from_secs(3600);

anywhere! {
    job_is_steered_by_id_and_by_position,
    redriven_job_returns_to_its_own_queue_and_offset,
    unclear_job_key_is_a_typed_error,
    look_up_tells_how_the_newest_job_has_ended,
    undecodable_job_is_rejected_and_redriven_as_new_on_request,
    running_job_learns_of_its_cancellation,
    paused_queue_delivers_no_job_to_any_handle,
    peek_filters_jobs_by_id_error_and_value,
    async_worker_uses_all_its_slots,
    workers_with_different_retry_settings_share_a_queue,
    worker_continues_with_a_recreated_topic,
    job_in_a_recreated_topic_is_cancelled_before_any_take,
}

/// Returns a job for partition 0 whose ID is its value.
pub(super) fn job(id: &str) -> Record<'_> {
    Record::new(id).header("headwater.job.id", id).partition(0)
}

fn at(offset: u64) -> JobKey {
    JobKey::Position { topic: None, partition: 0, offset }
}

fn act(queue: &Queue, key: impl Into<JobKey>, action: JobAction) -> Result<JobInfo> {
    queue.job(key, action)?.context("the job is unknown")
}

/// Returns the job's state after `action`, and whether that has changed it.
fn outcome(queue: &Queue, key: impl Into<JobKey>, action: JobAction) -> Result<(JobState, bool)> {
    act(queue, key, action).map(|job| (job.state, job.was_changed))
}

fn job_is_steered_by_id_and_by_position(site: &Site) -> Result<()> {
    send(site, ["done", "failed", "held", "moved", "dropped"].map(job))?;
    let later = JobOptions::new().delay(HOUR).priority(3);
    let sent = site.broker.topic("jobs").open()?.producer()?.produce(Record::new("later").job(&later).partition(1))?;
    let queue = builder(&site.broker).build()?;
    take(&queue)?.ack()?;
    take(&queue)?.with_error("the server is busy").retry_after(HOUR)?;
    let held = take(&queue)?;
    for (id, state) in [("done", Finished), ("failed", Waiting), ("held", Running), ("moved", Ready)] {
        let found = act(&queue, id, LookUp)?;
        assert_eq!((found.state, found.was_changed), (state, false), "{id}");
        assert_eq!(outcome(&queue, &found, Redrive)?, (state, false), "{id}");
    }
    let failed = act(&queue, at(1), LookUp)?;
    assert_eq!((failed.id.as_deref(), failed.deliveries), (Some(&b"failed"[..]), Some(1)));
    assert_eq!((failed.error.as_deref(), failed.due.is_some()), (Some("the server is busy"), true));
    assert_eq!([queue.job("nobody", Cancel)?, queue.job(at(5), Cancel)?], [None, None]);
    assert_eq!(outcome(&queue, "held", RunNow)?, (Running, false));
    assert_eq!(outcome(&queue, "done", Cancel)?, (Finished, false));

    let tomorrow = Timestamp::from(SystemTime::now() + 24 * HOUR);
    let moved = act(&queue, "moved", RunAt(tomorrow))?;
    assert_eq!((moved.state, moved.due, moved.was_changed), (Waiting, Some(tomorrow), true));
    assert_eq!(block_on(queue.job_async(at(4), Cancel))?.map(|job| job.state), Some(Cancelled));
    assert!(queue.take(Duration::ZERO)?.is_none());

    assert_eq!([outcome(&queue, "failed", RunNow)?, outcome(&queue, sent, RunNow)?], [(Ready, true); 2]);
    let jobs = [take(&queue)?, take(&queue)?];
    assert_eq!(
        jobs.each_ref().map(|job| (text(job), job.delivery_count())),
        [("later".into(), 1), ("failed".into(), 2)]
    );
    queue.ack_all(jobs.into_iter().chain([held]))?;
    // A cancellation frees the ID, which an ack does not.
    send(site, ["done", "dropped"].map(job))?;
    let again = take(&queue)?;
    assert_eq!((again.offset(), act(&queue, "dropped", LookUp)?.offset), (6, 6));
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.failed, metrics.cancelled, metrics.duplicates, metrics.delayed), (1, 1, 1, 1));
    Ok(())
}

fn redriven_job_returns_to_its_own_queue_and_offset(site: &Site) -> Result<()> {
    send(site, ["a", "b", "c", "d"].map(job))?;
    let queue = builder(&site.broker).build()?;
    let other = site.broker.queue("auditors").topic("jobs").dead_letter("jobs.dead").build()?;
    for _ in 0..4 {
        take(&queue)?.with_error("no such user").reject()?;
        take(&other)?.ack()?;
    }
    let dead = act(&queue, "b", LookUp)?;
    assert_eq!((dead.state, dead.topic.as_str(), dead.offset), (Dead, "jobs", 1));
    assert_eq!((dead.reason.as_deref(), dead.error.as_deref()), (Some("rejected"), Some("no such user")));
    assert_eq!((outcome(&other, "b", Redrive)?, other.redrive(9)?), ((Finished, false), 0));

    assert_eq!([outcome(&queue, "b", Redrive)?, outcome(&queue, "b", Redrive)?], [(Ready, true), (Ready, false)]);
    assert_eq!(outcome(&queue, at(2), Redrive)?, (Ready, true));
    assert_eq!(outcome(&queue, "d", Cancel)?, (Cancelled, true));
    assert_eq!(queue.redrive(9)?, 1);
    let jobs = [take(&queue)?, take(&queue)?, take(&queue)?];
    let mut found = jobs.each_ref().map(|job| (job.offset(), text(job), job.delivery_count()));
    found.sort();
    assert_eq!(found, [(0, "a".into(), 1), (1, "b".into(), 1), (2, "c".into(), 1)]);
    assert_eq!(outcome(&queue, "a", LookUp)?, (Running, false));
    assert!(queue.take(Duration::ZERO)?.is_none() && other.take(Duration::ZERO)?.is_none());
    assert_eq!(site.server.topic("jobs").open()?.offsets(0)?, 0..4);
    Ok(())
}

/// In a cluster, at least one of the handles is connected to a node that forwards its requests.
fn unclear_job_key_is_a_typed_error(site: &Site) -> Result<()> {
    send(site, [job("twin")])?;
    site.server.topic("more").create()?.producer()?.produce(job("twin"))?;
    for broker in [site.broker.clone(), site.connect()] {
        let _application = builder(&site.server).topic("more").build()?;
        let queue = builder(&broker).topic("more").build()?;
        let position = |topic: &str| JobKey::Position { topic: Some(topic.into()), partition: 0, offset: 0 };
        wait_until("both jobs", || queue.metrics().expect("known").ready == 2);
        for key in ["twin".into(), at(0), position("jobs.dead")] {
            assert_eq!(queue.job(key, Cancel).map_err(|error| error.kind()), Err("invalid_config"));
        }
        assert_eq!(queue.peek(JobFilter::new(Finished)).map_err(|error| error.kind()), Err("invalid_config"));
        assert_eq!(act(&queue, position("more"), LookUp)?.topic, "more");
    }
    Ok(())
}

fn running_job_learns_of_its_cancellation(site: &Site) -> Result<()> {
    send(site, ["taken", "spared", "handled"].map(job))?;
    let (queue, operator) = (builder(&site.broker).build()?, builder(&site.connect()).build()?);
    let (taken, spared, (events, seen)) = (take(&queue)?, take(&queue)?, mpsc::channel());
    let worker = queue.worker(Utf8).spawn(move |job: Job<String>| -> Result<()> {
        events.send(job.is_cancelled())?;
        block_on(job.cancelled());
        events.send(job.is_cancelled())?;
        bail!("this result is ignored")
    })?;
    assert!(!seen.recv_timeout(TEST_TIMEOUT)?);
    assert_eq!([outcome(&operator, "handled", Cancel)?, outcome(&operator, at(0), Cancel)?], [(Cancelled, true); 2]);
    assert!(seen.recv_timeout(TEST_TIMEOUT)?);
    worker.stop()?;
    wait_until("the delivery to be cancelled", || taken.is_cancelled());
    assert_eq!((taken.retry().map_err(|error| error.kind()), spared.is_cancelled()), (Err("delivery_expired"), false));
    spared.ack()?;
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.cancelled, metrics.failed, metrics.delivered, metrics.unfinished()), (2, 0, 3, 0));
    Ok(())
}

fn paused_queue_delivers_no_job_to_any_handle(site: &Site) -> Result<()> {
    send(site, ["held", "next"].map(job))?;
    let (queue, operator) = (builder(&site.broker).build()?, builder(&site.connect()).build()?);
    let held = take(&queue)?;
    operator.set_paused(true)?;
    held.ack()?;
    assert!(queue.take(Duration::ZERO)?.is_none() && operator.take(Duration::ZERO)?.is_none());
    assert_eq!((queue.metrics().expect("known").is_paused, outcome(&queue, "next", LookUp)?), (true, (Ready, false)));
    drop((queue, operator));

    let queue = builder(&site.broker).build()?;
    assert!(queue.take(Duration::ZERO)?.is_none());
    let (done, jobs) = mpsc::channel();
    let worker = queue.worker(Utf8).spawn(move |job: Job<String>| done.send(job.into_value()))?;
    block_on(queue.set_paused_async(false))?;
    assert_eq!((jobs.recv_timeout(TEST_TIMEOUT)?.as_str(), queue.metrics().expect("known").is_paused), ("next", false));
    Ok(worker.stop()?)
}

fn peek_filters_jobs_by_id_error_and_value(site: &Site) -> Result<()> {
    send(site, ["mail-1", "mail-2", "sms-3", "sms-4", "mail-5", "mail-6", "sms-7", "mail-8"].map(job))?;
    let queue = builder(&site.broker).build()?;
    for (error, hours) in [("busy", 3), ("bad password", 2), ("password expired", 1)] {
        take(&queue)?.with_error(error).retry_after(hours * HOUR)?;
    }
    take(&queue)?.with_error("no password").reject()?;
    let _held = take(&queue)?;
    let [ready, waiting, dead] = [Ready, Waiting, Dead].map(JobFilter::new);
    for (filter, expected) in [
        (waiting.clone(), &[2, 1, 0][..]),
        (waiting.clone().error_contains("password"), &[2, 1]),
        (waiting.error_contains("password").id_prefix("mail").limit(1), &[1]),
        (ready.clone().id_prefix("mail"), &[5, 7]),
        (ready.clone().value_contains("-8").limit(1), &[7]),
        (ready.error_contains(""), &[]),
        (JobFilter::new(Running), &[4]),
        (dead.clone().error_contains("password").id_prefix("sms"), &[3]),
        (dead.value_contains("mail"), &[]),
    ] {
        let jobs = queue.peek(filter.clone())?;
        assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.offset)), expected, "{filter:?}");
        for job in jobs {
            assert_eq!(job, act(&queue, &job, LookUp)?);
        }
    }
    Ok(())
}

/// No handler returns before 100 run at once.
fn async_worker_uses_all_its_slots(site: &Site) -> Result<()> {
    send(site, (0..150).map(|at| Record::new("job").partition(at % 2)))?;
    let (queue, stop, gate) = (builder(&site.broker).build()?, StopHandle::new(), StopHandle::new());
    let started = AtomicUsize::new(0);
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    thread::scope(|scope| {
        scope.spawn(|| {
            let (_stop, closed) = (StopOnDrop(&stop), StopOnDrop(&gate));
            wait_until("100 handlers", || started.load(Ordering::SeqCst) >= 100);
            assert_eq!(queue.metrics().expect("known").in_flight, 100);
            drop(closed);
            wait_until("all acks", || queue.metrics().expect("known").acked == 150);
        });
        runtime.block_on(queue.worker(Utf8).concurrency(100).until(&stop).run_async(async |_: Job<String>| {
            started.fetch_add(1, Ordering::SeqCst);
            gate.stopped().await;
            anyhow::Ok(())
        }))
    })?;
    Ok(())
}

fn workers_with_different_retry_settings_share_a_queue(site: &Site) -> Result<()> {
    send(site, [job("new kind").key("k")])?;
    let old = builder(&site.broker).max_deliveries(2).build()?;
    let new = builder(&site.connect()).max_deliveries(4).backoff(Backoff::fixed(HOUR)).build()?;
    // The higher limit applies to both, and each has its own backoff.
    take(&old)?.retry()?;
    take(&old)?.retry()?;
    take(&new)?.retry()?;
    let waiting = act(&old, "new kind", LookUp)?;
    assert_eq!((waiting.state, waiting.deliveries), (Waiting, Some(3)));
    act(&old, "new kind", RunNow)?;
    take(&old)?.retry()?;
    assert_eq!(outcome(&new, "new kind", Cancel)?, (Cancelled, true));
    assert_eq!(new.metrics().expect("known").dead_lettered, 1);

    // A job that one release cannot decode waits for the other.
    send(site, [Record::new(b"\xff").partition(0)])?;
    new.worker(Utf8).until_empty().run(|_: Job<String>| anyhow::Ok(()))?;
    let undecodable = act(&old, at(1), RunNow)?;
    assert!(undecodable.was_changed && undecodable.error.is_some_and(|error| error.contains("utf-8")));
    assert_eq!(take(&old)?.delivery_count(), 2);
    Ok(())
}

fn worker_continues_with_a_recreated_topic(site: &Site) -> Result<()> {
    send(site, [job("before")])?;
    let (queue, (done, jobs)) = (builder(&site.broker).build()?, mpsc::channel());
    let worker = queue.worker(Utf8).spawn(move |job: Job<String>| done.send(job.into_value()))?;
    assert_eq!(jobs.recv_timeout(TEST_TIMEOUT)?, "before");
    wait_until("the ack", || queue.metrics().expect("known").acked == 1);
    site.server.delete_topic("jobs")?;
    send(site, [job("after")])?;
    wait_until("the job of the new topic", || worker.is_finished() || jobs.try_recv().is_ok_and(|job| job == "after"));
    assert!(!worker.is_finished(), "{:?}", worker.stop());
    Ok(worker.stop()?)
}

#[test]
fn any_node_steers_a_queue_and_the_result_outlives_the_queues_node() -> Result<()> {
    let mut nodes = crate::cluster::open();
    let mut producer = nodes[0].1.topic("jobs").create()?.producer()?;
    producer.send_batch(&["dead", "running", "cancelled", "moved", "left"].map(job))?;
    let (listener, node) = nodes.remove(0);
    let local = builder(&node).build()?;
    take(&local)?.with_error("no such user").reject()?;
    let running = take(&local)?;
    let remote = builder(&super::connect(&nodes[0].0)).build()?;
    let tomorrow = Timestamp::from(SystemTime::now() + 24 * HOUR);
    for (id, action) in [("running", Cancel), ("cancelled", Cancel), ("moved", RunAt(tomorrow)), ("dead", Redrive)] {
        assert!(act(&remote, id, action)?.was_changed, "{id}");
    }
    remote.set_paused(true)?;
    assert!(running.is_cancelled() && local.metrics().expect("known").is_paused);
    drop((remote, running, producer, local, listener, node));

    let mut queue = None;
    wait_until("the queue to move", || queue.insert(builder(&nodes[1].1).build()).is_ok());
    let queue = queue.context("tried")??;
    assert!(queue.take(Duration::ZERO)?.is_none() && queue.metrics().expect("known").is_paused);
    assert_eq!(act(&queue, "moved", LookUp)?.due, Some(tomorrow));
    queue.set_paused(false)?;
    let mut jobs = [take(&queue)?, take(&queue)?].each_ref().map(text);
    jobs.sort();
    assert_eq!((jobs, queue.metrics().expect("known").unfinished()), (["dead", "left"].map(String::from), 3));
    Ok(())
}

fn look_up_tells_how_the_newest_job_has_ended(site: &Site) -> Result<()> {
    let mut producer = site.broker.topic("claims").create()?.producer()?;
    let queue = site.broker.queue("payers").topic("claims").dead_letter("dead").build()?;
    let reused = JobOptions::new().id("b").unique_until_finished();
    for record in [job("a"), job("a"), Record::new("old").job(&reused)] {
        producer.produce(record)?;
    }
    // This also waits until a node knows the releases of the others.
    assert_eq!(act(&queue, at(1), LookUp)?.outcome, Some(JobOutcome::Duplicate));
    take(&queue)?.ack()?;
    take(&queue)?.reject()?;
    producer.produce(Record::new("new").job(&reused))?;
    assert_eq!(act(&queue, "b", Cancel)?.offset, 3);
    let end = |id| act(&queue, id, Redrive).map(|job| (job.state, job.offset, job.outcome, job.reason));
    assert_eq!(end("a")?, (Finished, 0, Some(JobOutcome::Succeeded), None));
    assert_eq!(end("b")?, (Finished, 3, Some(JobOutcome::Cancelled), None));
    assert_eq!(outcome(&queue, at(2), Cancel)?, (Cancelled, true));
    assert_eq!(act(&queue, at(2), LookUp)?.outcome, Some(JobOutcome::Cancelled));
    Ok(())
}

fn job_in_a_recreated_topic_is_cancelled_before_any_take(site: &Site) -> Result<()> {
    send(site, [job("old")])?;
    let queue = builder(&site.broker).build()?;
    take(&queue)?.ack()?;
    site.broker.delete_topic("jobs")?;
    send(site, [job("new")])?;
    assert_eq!(outcome(&queue, "new", Cancel)?, (Cancelled, true));
    assert!(queue.take(Duration::ZERO)?.is_none());
    Ok(())
}

fn undecodable_job_is_rejected_and_redriven_as_new_on_request(site: &Site) -> Result<()> {
    site.broker.topic("claims").create()?.producer()?.produce(Record::new(b"\xff").header("headwater.job.id", "a"))?;
    let queue = site.broker.queue("payers").topic("claims").dead_letter("dead").build()?;
    assert_eq!(act(&queue, "a", LookUp)?.state, Ready);
    queue.worker(Utf8).reject_undecodable().until_empty().run(|_: Job<String>| anyhow::Ok(()))?;
    let dead = act(&queue, "a", LookUp)?;
    assert_eq!((dead.state, dead.deliveries, dead.reason.as_deref()), (Dead, Some(1), Some("undecodable")));
    assert_eq!([queue.redrive_as_new(9)?, queue.redrive_as_new(9)?], [1, 0]);
    let again = take(&queue)?;
    let headers = Vec::from_iter(again.record().headers().map(|header| header.name));
    assert_eq!((again.offset(), headers), (1, vec!["headwater.job.letter"]));
    Ok(())
}
