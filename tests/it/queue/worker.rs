//! The typed worker, blocking and async.

use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, bail};
use headwater::codec::Utf8;
use headwater::{AtomicBatch, Job, JobError, JobResult, StopHandle};

use super::*;

type Handler<'a> = &'a (dyn Fn(Job<String>) -> Result<(), JobError> + Sync);

/// Runs `test` with each of the two ways to run a worker.
fn both_ways(test: impl Fn(&dyn Fn(&Queue, &StopHandle, Handler<'_>) -> headwater::Result<()>)) {
    test(&|queue, stop, handler| queue.worker(Utf8).concurrency(3).until(stop).run(handler));
    test(&|queue, stop, handler| {
        block_on(queue.worker(Utf8).concurrency(3).until(stop).run_async(|job| async { handler(job) }))
    });
}

#[test]
fn worker_settles_each_job_by_its_handlers_result() {
    both_ways(|run| {
        let dir = directory();
        let broker = open_dir(dir.path());
        let jobs: [&[u8]; _] = [b"good", b"flaky", b"fails", b"panics", b"hopeless", b"deferred", b"\xff"];
        small_topic(&broker, "orders")
            .producer()
            .expect("a producer")
            .send_batch(&jobs.map(Record::new))
            .expect("sent");
        let queue =
            mailers(&broker).backoff(Backoff::fixed(Duration::ZERO)).max_deliveries(2).build().expect("a queue");
        let (stop, deferrals) = (StopHandle::new(), AtomicUsize::new(0));
        let handler = |job: Job<String>| match job.as_str() {
            "flaky" if job.delivery_count() == 1 => Err("once".into()),
            "fails" => Err(anyhow::anyhow!("refused").context("cannot connect").into()),
            "panics" => panic!("at {}", job.record().offset()),
            "hopeless" => Err(JobError::reject("é".repeat(600))),
            "deferred" if deferrals.fetch_add(1, Ordering::Relaxed) < 5 => Err(JobError::defer(Duration::ZERO)),
            _ => Ok(()),
        };
        thread::scope(|scope| {
            scope.spawn(|| {
                let _ = catch_unwind(AssertUnwindSafe(|| {
                    wait_until("all are finished", || queue.metrics().expect("known").unfinished() == 0)
                }));
                stop.stop();
            });
            run(&queue, &stop, &handler).expect("a graceful stop");
        });
        assert_eq!((queue.metrics().expect("known").acked, deferrals.into_inner()), (3, 6));
        let letters = records(&broker.topic("dead").open().expect("opened"));
        let letters = letters.iter().map(headers).map(|it| (it["offset"], it["reason"], it["deliveries"], it["error"]));
        let cut = "é".repeat(512);
        let expected = [
            ("2", "retried", "2", "cannot connect: refused"),
            ("3", "retried", "2", "the handler panicked: at 3"),
            ("4", "rejected", "1", &cut),
            ("6", "undecodable", "2", "invalid utf-8 sequence of 1 bytes from index 0"),
        ];
        assert_eq!(BTreeSet::from_iter(letters), expected.into());
    });
}

#[test]
fn worker_keeps_a_slow_job_locked_and_finishes_it_before_it_stops() {
    both_ways(|run| {
        let (dir, clock) = (directory(), Clock::manual(NOW));
        let broker = Broker::builder().data_dir(dir.path()).clock(clock.clone()).open().expect("the broker opens");
        let (queue, stop) = (with_jobs(&broker, 1), StopHandle::new());
        let handler = |job: Job<String>| {
            clock.advance(100 * MINUTE);
            let stolen = queue.take(Duration::ZERO)?;
            stop.stop();
            if stolen.is_none() && job.is_stopping() { Ok(()) } else { Err("the lock has ended".into()) }
        };
        run(&queue, &stop, &handler).expect("a graceful stop");
        assert_eq!((queue.metrics().expect("known").delivered, queue.metrics().expect("known").acked), (1, 1));
    });
}

#[test]
fn async_worker_runs_as_many_handlers_as_its_concurrency() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let (queue, stop, gate) = (with_jobs(&broker, 10), StopHandle::new(), Arc::new(tokio::sync::Semaphore::new(0)));
    let worker = queue.worker(Utf8).concurrency(4).until(&stop);
    let runtime = tokio::runtime::Builder::new_multi_thread().build().expect("a runtime");
    let theirs = Arc::clone(&gate);
    let task = runtime.spawn(worker.run_async(move |_: Job<String>| {
        let gate = Arc::clone(&theirs);
        async move { gate.acquire().await.map(drop) }
    }));
    wait_until("four handlers run", || queue.metrics().expect("known").in_flight == 4);
    stop.stop();
    gate.add_permits(1);
    runtime.block_on(task).expect("no panic").expect("a graceful stop");
    assert_eq!((queue.metrics().expect("known").acked, queue.metrics().expect("known").ready), (4, 6));
}

#[test]
fn worker_ends_with_its_broker_and_fails_with_its_topic() {
    both_ways(|run| {
        let (dir, never) = (directory(), StopHandle::new());
        let broker = open_dir(dir.path());
        let delete = |_| Ok(broker.delete_topic("orders")?);
        assert_eq!(run(&with_jobs(&broker, 1), &never, &delete).expect_err("no topic").kind(), "topic_deleted");
        let shut_down = |_| Ok(broker.clone().close(TEST_TIMEOUT)?);
        run(&with_jobs(&broker, 1), &never, &shut_down).expect("closing the broker is a way to stop");
    });
}

#[test]
fn worker_refuses_invalid_settings() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    for concurrency in [0, usize::MAX] {
        let error = queue.worker(Utf8).concurrency(concurrency).run(|_| JobResult::Ok(())).expect_err("out of range");
        assert!(error.to_string().contains("from 1 to 4096"), "{error}");
    }
    let bare = broker.queue("bare").topic("orders").build().expect("the queue opens");
    assert!(
        bare.worker(Utf8).run(|_| JobResult::Ok(())).expect_err("no dead letters").to_string().contains("dead_letter")
    );
}

/// Runs `handler` on the jobs "0" to "3" until all are finished, blocking and async, and passes the broker to `check`.
fn finish_four_jobs<O: Into<AtomicBatch>, E: Into<JobError>>(
    handler: impl Fn(&Broker, Job<String>) -> Result<O, E> + Sync,
    check: impl Fn(&Broker, Vec<String>),
) {
    for is_async in [false, true] {
        let (broker, stop) = (open_on(&simulated_fs()), StopHandle::new());
        send(&small_topic(&broker, "orders"), &["0", "1", "2", "3"].map(String::from));
        let queue =
            mailers(&broker).backoff(Backoff::fixed(Duration::ZERO)).max_deliveries(2).build().expect("a queue");
        thread::scope(|scope| {
            scope.spawn(|| {
                let is_finished = || queue.metrics().expect("known").unfinished() == 0;
                let _ = catch_unwind(AssertUnwindSafe(|| wait_until("all are finished", is_finished)));
                stop.stop();
            });
            let worker = queue.worker(Utf8).until(&stop);
            let ended = match is_async {
                true => block_on(worker.run_async(|job| async { handler(&broker, job) })),
                false => worker.run(|job| handler(&broker, job)),
            };
            ended.expect("a graceful stop");
        });
        let letters = records(&broker.topic("dead").open().expect("opened"));
        let letters = letters.iter().map(headers);
        let letters =
            letters.map(|it| format!("{} {} {}: {}", it["offset"], it["reason"], it["deliveries"], it["error"]));
        check(&broker, Vec::from_iter(BTreeSet::from_iter(letters)));
    }
}

#[test]
fn job_errors_keep_their_effect_inside_other_errors() {
    let deferrals = AtomicUsize::new(0);
    let fail = |job: Job<String>| match job.as_str() {
        "0" => JobError::from("busy"),
        "1" => JobError::reject("hopeless"),
        _ if deferrals.fetch_add(1, Ordering::Relaxed) % 4 < 3 => JobError::defer(Duration::ZERO),
        _ => JobError::reject("late"),
    };
    let expect = |prefix: &'static str| {
        move |_: &Broker, letters: Vec<String>| {
            let expected = ["0 retried 2: busy", "1 rejected 1: hopeless", "2 rejected 1: late", "3 rejected 1: late"];
            assert_eq!(letters, expected.map(|letter| letter.replace(": ", &format!(": {prefix}"))));
        }
    };
    finish_four_jobs(|_, job| -> anyhow::Result<()> { bail!(fail(job)) }, expect(""));
    finish_four_jobs(|_, job| Err::<(), _>(fail(job)).context("inner").context("outer"), expect("outer: inner: "));
    finish_four_jobs(|_, job| Err::<(), Box<dyn std::error::Error + Send + Sync>>(fail(job).into()), expect(""));
    finish_four_jobs(|_, job| Err::<(), _>(std::io::Error::other(fail(job))), expect(""));
}

#[test]
fn handlers_output_is_stored_with_its_ack_and_only_then() {
    let handler = |broker: &Broker, job: Job<String>| {
        let name = if *job == "3" { "deleted" } else { "results" };
        let mut output = AtomicBatch::new();
        output.produce(&mut broker.topic(name).atomic_batches().open_or_create()?.producer()?, Record::new(&*job))?;
        match job.as_str() {
            "1" if job.delivery_count() == 1 => bail!("once"),
            "2" => bail!("always"),
            "3" => broker.delete_topic(name)?,
            _ => {}
        }
        Ok(output)
    };
    finish_four_jobs(handler, |broker, letters| {
        let results = records(&broker.topic("results").open().expect("opened"));
        assert_eq!(Vec::from_iter(results.into_iter().filter_map(|record| record.value)), [b"0", b"1"]);
        assert!(letters.len() == 2 && letters[0] == "2 retried 2: always", "{letters:?}");
        assert!(letters[1].starts_with("3 retried 2: ") && letters[1].contains("deleted"), "{letters:?}");
    });
}

#[test]
fn output_that_finds_no_space_uses_up_no_delivery() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).disk_budget(16 << 20).open().expect("a broker");
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let results = broker.topic("results").segment_bytes(1 << 20).max_message_bytes(200_000).atomic_batches();
    let results = results.create().expect("a topic");
    let queue = mailers(&broker).max_deliveries(1).build().expect("the queue opens");
    let (stop, runs, value) = (StopHandle::new(), AtomicUsize::new(0), vec![0; 100_000]);
    let handler = |job: Job<String>| {
        assert_eq!(job.delivery_count(), 1);
        let (mut output, mut producer) = (AtomicBatch::new(), results.producer()?);
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            while producer.produce(Record::new(&value)).is_ok() {}
        } else {
            results.delete_records_before(0, results.offsets(0)?.end)?;
            stop.stop();
        }
        (0..20).try_for_each(|_| output.produce(&mut producer, Record::new(&value)).map(drop))?;
        anyhow::Ok(output)
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = catch_unwind(AssertUnwindSafe(|| {
                wait_until("the job", || queue.metrics().expect("known").unfinished() == 0)
            }));
            stop.stop();
        });
        queue.worker(Utf8).until(&stop).run(handler).expect("the worker outlasts the full disk");
    });
    assert_eq!(
        (runs.into_inner(), queue.metrics().expect("known").acked, queue.metrics().expect("known").dead_lettered),
        (2, 1, 0)
    );
}

/// A program that stops its workers at `unfinished() == 0` would leave the job behind.
#[test]
fn deferred_job_is_unfinished_at_every_moment() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    thread::scope(|scope| {
        let worker = scope.spawn(|| (0..3000).try_for_each(|_| take(&queue).release(Duration::ZERO)));
        while !worker.is_finished() {
            assert_eq!(queue.metrics().expect("known").unfinished(), 1);
        }
        worker.join().expect("no panic").expect("the job is released");
    });
}
