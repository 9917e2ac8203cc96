//! Queues and typed workers behave the same wherever the broker is.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Mutex;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use headwater::codec::Utf8;
use headwater::{
    AtomicBatch, Backoff, Broker, Delivery, Job, JobError, JobOptions, Queue, QueueBuilder, Record, Start, StopHandle,
};

use super::Site;
use crate::support::{TEST_TIMEOUT, partition_of, wait_until};

const HOUR: Duration = Duration::from_secs(3600);

anywhere! {
    new_queue_starts_at_the_first_record_and_acks_last,
    queue_with_default_settings_finishes_each_job_once,
    deleting_offsets_delivers_finished_jobs_again,
    failed_job_becomes_a_dead_letter_and_is_redriven,
    release_is_not_counted_and_delays_apply,
    priorities_due_times_and_ids_apply,
    timed_out_delivery_is_refused_and_extend_prevents_that,
    builder_errors_are_typed,
    cancelled_take_loses_no_job_and_no_delivery,
    ack_with_stores_the_output,
    large_jobs_arrive_whole,
    workers_of_several_handles_share_a_queue,
    async_worker_settles_each_outcome,
}

pub(super) fn send<'a>(site: &Site, records: impl IntoIterator<Item = Record<'a>>) -> Result<()> {
    let mut producer = site.server.topic("jobs").partitions(2).open_or_create()?.producer()?;
    producer.send_batch(&Vec::from_iter(records)).map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(())
}

pub(super) fn builder(broker: &Broker) -> QueueBuilder {
    broker.queue("mailers").topic("jobs").dead_letter("jobs.dead").backoff(Backoff::fixed(Duration::ZERO))
}

pub(super) fn take(queue: &Queue) -> Result<Delivery> {
    queue.take(TEST_TIMEOUT)?.context("no job has arrived")
}

pub(super) fn text(job: &Delivery) -> String {
    String::from_utf8_lossy(job.record().value()).into()
}

/// Returns the value, the reason and the error of the first `count` dead letters, sorted.
fn dead_letters(site: &Site, count: usize) -> Result<Vec<[String; 3]>> {
    let mut consumer = site.server.consumer("undertakers", Start::Earliest).topics(["jobs.dead"]).build()?;
    let mut letters = Vec::new();
    while letters.len() < count {
        for record in consumer.poll(TEST_TIMEOUT)?.context("no dead letter has arrived")?.iter() {
            let header =
                |name: &str| record.headers().find(|it| it.name == name).and_then(|it| it.value).unwrap_or_default();
            let parts = [record.value(), header("headwater.dead.reason"), header("headwater.dead.error")];
            letters.push(parts.map(|part| String::from_utf8_lossy(part).into_owned()));
        }
    }
    letters.sort();
    Ok(letters)
}

fn new_queue_starts_at_the_first_record_and_acks_last(site: &Site) -> Result<()> {
    send(site, [Record::new("a").key("ann").header("lang", "en").partition(1)])?;
    let queue = builder(&site.broker).build()?;
    let job = take(&queue)?;
    assert_eq!((job.topic().as_str(), job.partition(), job.offset(), job.delivery_count()), ("jobs", 1, 0, 1));
    assert_eq!((job.record().key(), job.record().headers().count()), (Some(&b"ann"[..]), 1));
    job.ack()?;
    assert!(queue.take(Duration::ZERO)?.is_none());

    send(site, (0..50).map(|number| Record::new("b").partition(number % 2)))?;
    let mut jobs = Vec::new();
    while jobs.len() < 50 {
        let batch = queue.take_batch(20, TEST_TIMEOUT)?;
        assert!((1..=20).contains(&batch.len()), "{} jobs", batch.len());
        jobs.extend(batch);
    }
    assert_eq!(queue.metrics().expect("known").in_flight, 50);
    queue.ack_all(jobs)?;
    assert_eq!((queue.metrics().expect("known").acked, queue.metrics().expect("known").unfinished()), (51, 0));

    drop(queue);
    let queue = builder(&site.broker).max_deliveries(9).build()?;
    assert_eq!((queue.take(Duration::ZERO)?.is_none(), queue.metrics().expect("known").unfinished()), (true, 0));
    Ok(())
}

/// This queue needs nothing that a share group of Kafka lacks.
fn queue_with_default_settings_finishes_each_job_once(site: &Site) -> Result<()> {
    let mut values = Vec::from_iter((0..40).map(|number| format!("{number:02}")));
    values.push("x".repeat(900_000));
    values.iter().zip(0..).try_for_each(|(value, at)| send(site, [Record::new(value).partition(at % 2)]))?;
    let open = || site.broker.queue("plain").topic("jobs").build();
    let (queue, mut done) = (open()?, Vec::new());
    while done.len() < values.len() {
        let job = take(&queue)?;
        if text(&job) == "07" && job.delivery_count() == 1 {
            job.retry()?;
        } else {
            assert_eq!(job.delivery_count(), 1 + u32::from(text(&job) == "07"));
            done.push(text(&job));
            job.ack()?;
        }
    }
    done.sort();
    assert!(done == values, "{} jobs", done.len());
    drop(queue);
    send(site, [Record::new("later")])?;
    assert_eq!(text(&take(&open()?)?), "later");
    Ok(())
}

fn deleting_offsets_delivers_finished_jobs_again(site: &Site) -> Result<()> {
    send(site, [Record::new("a").partition(0), Record::new("b").partition(1)])?;
    let queue = builder(&site.broker).build()?;
    queue.ack_all([take(&queue)?, take(&queue)?])?;
    drop(queue);
    let group = site.broker.group("mailers");
    let second = partition_of("jobs", 1);
    wait_until("the queue to close", || group.delete_offsets(std::slice::from_ref(&second)).is_ok());

    let queue = builder(&site.broker).build()?;
    let job = take(&queue)?;
    assert_eq!((text(&job).as_str(), job.delivery_count(), queue.metrics().expect("known").unfinished()), ("b", 1, 1));
    Ok(())
}

fn failed_job_becomes_a_dead_letter_and_is_redriven(site: &Site) -> Result<()> {
    send(site, [Record::new("flaky")])?;
    let queue = builder(&site.broker).max_deliveries(3).build()?;
    take(&queue)?.retry()?;
    drop(take(&queue)?);
    let job = take(&queue)?;
    assert_eq!(job.delivery_count(), 3);
    job.with_error("é".repeat(600)).retry()?;
    send(site, [Record::new("invalid")])?;
    take(&queue)?.with_error("no such user").reject()?;
    let expected = [["flaky", "retried", &"é".repeat(512)], ["invalid", "rejected", "no such user"]];
    assert_eq!(dead_letters(site, 2)?, expected);

    assert_eq!(queue.redrive(1)?, 1);
    let job = take(&queue)?;
    assert_eq!((text(&job), job.offset(), job.delivery_count()), ("flaky".into(), 0, 1));
    Ok(())
}

fn release_is_not_counted_and_delays_apply(site: &Site) -> Result<()> {
    send(site, [Record::new("a"), Record::new("b"), Record::new("c")])?;
    let queue = builder(&site.broker).backoff(Backoff::fixed(HOUR)).build()?;
    take(&queue)?.retry()?;
    take(&queue)?.retry_after(HOUR)?;
    take(&queue)?.release(Duration::from_millis(20))?;
    let job = take(&queue)?;
    assert_eq!(job.delivery_count(), 1);
    job.release(HOUR)?;
    assert_eq!((queue.take(Duration::ZERO)?.is_none(), queue.metrics().expect("known").delayed), (true, 3));
    Ok(())
}

fn priorities_due_times_and_ids_apply(site: &Site) -> Result<()> {
    let (urgent, later) = (JobOptions::new().priority(9).id("once"), JobOptions::new().delay(HOUR));
    let plain = [Record::new("plain").partition(0), Record::new("later").job(&later).partition(0)];
    send(site, plain.into_iter().chain([(); 2].map(|()| Record::new("urgent").job(&urgent).partition(1))))?;
    let queue = builder(&site.broker).build()?;
    wait_until("the queue to read all jobs", || {
        let metrics = queue.metrics().expect("known");
        (metrics.ready, metrics.delayed, metrics.duplicates) == (2, 1, 1)
    });
    let jobs = [take(&queue)?, take(&queue)?];
    assert_eq!(jobs.each_ref().map(text), ["urgent", "plain"]);
    assert!(queue.take(Duration::ZERO)?.is_none());
    Ok(())
}

fn timed_out_delivery_is_refused_and_extend_prevents_that(site: &Site) -> Result<()> {
    send(site, [Record::new("slow")])?;
    let queue = builder(&site.broker).visibility_timeout(HOUR).build()?;
    let mut first = take(&queue)?;
    first.extend(Duration::from_millis(10))?;
    let mut second = take(&queue)?;
    assert_eq!(second.delivery_count(), 2);
    assert_eq!(first.extend(HOUR).map_err(|error| error.kind()), Err("delivery_expired"));
    assert_eq!(first.ack().map_err(|error| error.kind()), Err("delivery_expired"));
    second.extend(HOUR)?;
    assert!(queue.take(Duration::ZERO)?.is_none());
    Ok(second.ack()?)
}

fn builder_errors_are_typed(site: &Site) -> Result<()> {
    send(site, [Record::new("a")])?;
    let kind = |builder: QueueBuilder| builder.build().map(drop).map_err(|error| error.kind());
    assert_eq!(kind(site.broker.queue("lost").topic("missing")), Err("unknown_topic"));
    assert_eq!(kind(builder(&site.broker).max_in_flight(0)), Err("invalid_config"));
    let mut consumer = site.server.consumer("readers", Start::Earliest).topics(["jobs"]).build()?;
    consumer.poll(TEST_TIMEOUT)?.context("no record")?.commit()?;
    assert_eq!(kind(site.broker.queue("readers").topic("jobs")), Err("group_in_use"));

    let plain = site.broker.queue("mailers").topic("jobs").build()?;
    if site.is_kafka() {
        assert_eq!(kind(builder(&site.connect())), Err("unsupported"));
        return Ok(());
    }
    assert_eq!(take(&plain)?.reject().map_err(|error| error.kind()), Err("invalid_config"));
    assert_eq!(plain.redrive(1)?, 0);
    assert_eq!(take(&plain)?.delivery_count(), 2);
    assert_eq!(kind(builder(&site.connect())), Ok(()));
    Ok(())
}

fn cancelled_take_loses_no_job_and_no_delivery(site: &Site) -> Result<()> {
    send(site, [Record::new("a")])?;
    let (queue, other) = (builder(&site.broker).build()?, builder(&site.connect()).build()?);
    wait_until("the job to be ready", || queue.metrics().expect("known").ready == 1);
    let polled = pin!(queue.take_async()).poll(&mut Context::from_waker(Waker::noop()));
    if let std::task::Poll::Ready(job) = polled {
        job?.release(Duration::ZERO)?;
    } else if site.is_remote() {
        wait_until("the cancelled take to reach the broker", || other.metrics().expect("known").delivered == 1);
    }
    let job = take(&other)?;
    assert_eq!((text(&job), job.delivery_count()), ("a".into(), 1));
    Ok(())
}

fn ack_with_stores_the_output(site: &Site) -> Result<()> {
    send(site, [Record::new("claim")])?;
    let payments = site.broker.topic("payments").atomic_batches().create()?;
    let (queue, mut output) = (builder(&site.broker).build()?, AtomicBatch::new());
    output.produce(&mut payments.producer()?, Record::new("250 EUR"))?;
    take(&queue)?.ack_with(output)?;
    let mut consumer = site.server.consumer("bank", Start::Earliest).topics(["payments"]).build()?;
    let batch = consumer.poll(TEST_TIMEOUT)?.context("no payment")?;
    assert_eq!(Vec::from_iter(batch.iter().map(|record| record.value().to_vec())), [b"250 EUR"]);
    assert_eq!((queue.metrics().expect("known").acked, queue.metrics().expect("known").unfinished()), (1, 0));
    Ok(())
}

fn large_jobs_arrive_whole(site: &Site) -> Result<()> {
    let value = vec![7; 900_000];
    (0..11).try_for_each(|_| send(site, [Record::new(&value[..]).partition(0)]))?;
    let (queue, mut offsets) = (builder(&site.broker).build()?, BTreeSet::new());
    while offsets.len() < 11 {
        let jobs = queue.take_batch(100, TEST_TIMEOUT)?;
        assert!(!jobs.is_empty() && jobs.iter().all(|job| job.record().value() == value && job.delivery_count() == 1));
        assert!(jobs.iter().all(|job| offsets.insert(job.offset())), "a job has arrived twice");
        queue.ack_all(jobs)?;
    }
    Ok(())
}

fn workers_of_several_handles_share_a_queue(site: &Site) -> Result<()> {
    let values = Vec::from_iter((0..200).map(|number| format!("{number:03}")));
    site.server.topic("jobs").partitions(2).create()?;
    let (stop, done) = (StopHandle::new(), Mutex::new(Vec::new()));
    let brokers = [site.server.clone(), site.broker.clone(), site.connect()];
    let queues = brokers.iter().map(|broker| builder(broker).build()).collect::<Result<Vec<_>, _>>()?;
    thread::scope(|scope| {
        let handler = |job: Job<String>| {
            done.lock().expect("not poisoned").push(job.into_value());
            anyhow::Ok(())
        };
        let workers = queues.iter().zip(["a", "b", "c"]).map(|(queue, name)| {
            let worker = queue.worker(Utf8).name(name).concurrency(4).until(&stop);
            scope.spawn(move || worker.run(handler))
        });
        let (workers, _stop) = (Vec::from_iter(workers), StopOnDrop(&stop));
        #[cfg(feature = "cli")]
        wait_until("all workers to be listed", || listed_workers(&site.server) == ["a 4", "b 4", "c 4"]);
        send(site, values.iter().zip(0..).map(|(value, at)| Record::new(value).partition(at % 2)))?;
        wait_until("all jobs to be acked", || queues[1].metrics().expect("known").acked == 200);
        stop.stop();
        workers.into_iter().try_for_each(|worker| anyhow::Ok(worker.join().expect("no panic")?))
    })?;
    let mut done = done.into_inner()?;
    done.sort();
    assert_eq!(done, values);
    Ok(())
}

/// Stops the workers when a check fails, so that the test ends.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a StopHandle);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Returns the name and the concurrency of the workers that `headwater queues describe` shows, sorted.
#[cfg(feature = "cli")]
fn listed_workers(broker: &Broker) -> Vec<String> {
    use headwater::client::{QueueCommand, QueueReply, QueueRequest};
    let reply = QueueRequest::Queue("mailers".into(), QueueCommand::Workers).run(broker);
    let Ok(QueueReply::Workers(Some(workers))) = reply else { return Vec::new() };
    let mut listed = Vec::from_iter(workers.iter().map(|it| format!("{} {}", it.name, it.concurrency.unwrap_or(0))));
    listed.sort();
    listed
}

fn async_worker_settles_each_outcome(site: &Site) -> Result<()> {
    let values: [&[u8]; 5] = [b"good", b"fails", b"rejected", b"deferred", b"\xff"];
    send(site, values.map(Record::new))?;
    let (queue, stop) = (builder(&site.broker).max_deliveries(2).build()?, StopHandle::new());
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    thread::scope(|scope| {
        let working =
            queue.worker(Utf8).concurrency(3).until(&stop).run_async(async |job: Job<String>| match job.as_str() {
                "good" => Ok(()),
                "rejected" => bail!(JobError::reject("never")),
                "deferred" => bail!(JobError::defer(HOUR)),
                _ => bail!("attempt {}", job.delivery_count()),
            });
        scope.spawn(|| {
            let _stop = StopOnDrop(&stop);
            wait_until("all jobs to be settled", || {
                let metrics = queue.metrics().expect("known");
                (metrics.acked, metrics.dead_lettered, metrics.delayed) == (1, 3, 1)
            });
        });
        runtime.block_on(working)
    })?;
    let letters = dead_letters(site, 3)?;
    assert_eq!(letters[..2], [["fails", "retried", "attempt 2"], ["rejected", "rejected", "never"]]);
    assert_eq!(letters[2][1], "undecodable");
    // The undecodable job has had both its deliveries.
    assert_eq!(queue.metrics().expect("known").delivered, 7);
    Ok(())
}
