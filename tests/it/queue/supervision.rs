//! The worker's time limits, deadlines and signals, and the means to test a handler.

use std::future::pending;
use std::sync::mpsc;

use headwater::codec::Utf8;
use headwater::{Job, JobAction, JobError, JobKey, JobResult, StopHandle};

use super::options::enqueue;
use super::steering::problems;
use super::*;

const FIRST: JobKey = JobKey::Position { topic: None, partition: 0, offset: 0 };

#[test]
fn time_limit_drops_an_async_handler_and_retries_its_job() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    let worker = queue.worker(Utf8).timeout(Duration::from_millis(5)).until_empty();
    block_on(worker.run_async(|_: Job<String>| pending::<JobResult>())).expect("the queue is empty");
    let job = queue.job(FIRST, JobAction::LookUp).expect("no error").expect("the job is known");
    assert_eq!(job.error.as_deref(), Some("the handler has exceeded its time limit of 5ms"));
    assert_eq!((job.deliveries, queue.metrics().expect("known").failed), (Some(1), 1));
}

#[test]
fn time_limit_reports_a_blocking_handler_and_lets_it_finish() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (queue, alerts) = (with_jobs(&broker, 2), Mutex::new(broker.alerts().expect("the alerts")));
    let reports = Mutex::new(Vec::new());
    let handler = |job: Job<String>| {
        clock.advance(if *job == "v0" { MINUTE - SECOND } else { MINUTE });
        wait_until("the report", || {
            let mut reports = reports.lock().expect("not poisoned");
            reports.extend(problems(&mut alerts.lock().expect("not poisoned")));
            *job == "v0" || !reports.is_empty()
        });
        JobResult::Ok(())
    };
    queue.worker(Utf8).timeout(MINUTE).until_empty().run(handler).expect("the queue is empty");
    let reports = reports.into_inner().expect("not poisoned");
    assert!(matches!(&reports[..], [report] if report.contains("offset 1 of orders-0")), "{reports:?}");
    assert_eq!(queue.metrics().expect("known").acked, 2);
}

#[test]
fn deadline_for_stopping_gives_back_the_jobs_of_async_handlers() {
    let broker = open_on(&simulated_fs());
    let (queue, stop) = (with_jobs(&broker, 3), StopHandle::new());
    let worker = queue.worker(Utf8).concurrency(2).until(&stop).stop_timeout(Duration::from_millis(5));
    let handler = |_: Job<String>| {
        stop.stop();
        pending::<JobResult>()
    };
    block_on(worker.run_async(handler)).expect("stopped");
    assert_eq!(take_all(&queue), [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn dropping_an_async_worker_gives_back_its_jobs() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    let mut worker = Box::pin(queue.worker(Utf8).run_async(|_: Job<String>| pending::<JobResult>()));
    wait_until("the handler runs", || {
        worker.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
            && queue.metrics().expect("known").in_flight == 1
    });
    drop(worker);
    assert_eq!(take_all(&queue), [(0, 1)]);
}

#[test]
fn stopping_a_spawned_worker_times_out_while_a_handler_blocks() {
    let broker = open_on(&simulated_fs());
    let (queue, (open_gate, gate)) = (with_jobs(&broker, 2), mpsc::channel::<()>());
    let (gate, worker) = (Mutex::new(gate), || queue.worker(Utf8).stop_timeout(Duration::from_millis(5)));
    assert_eq!(worker().run(|_: Job<String>| JobResult::Ok(())).expect_err("it borrows").kind(), "invalid_config");
    let blocked = worker().spawn(move |_: Job<String>| gate.lock().expect("not poisoned").recv()).expect("started");
    wait_until("the handler runs", || queue.metrics().expect("known").in_flight == 1);
    assert_eq!(block_on(blocked.stop_async()).expect_err("the handler still runs").kind(), "timeout");
    open_gate.send(()).expect("the handler waits");
    wait_until("the job is acked", || queue.metrics().expect("known").acked == 1);

    let quick = queue.worker(Utf8).spawn(|_: Job<String>| JobResult::Ok(())).expect("started");
    wait_until("the other job is acked", || queue.metrics().expect("known").acked == 2);
    quick.stop().expect("stopped");
}

#[test]
fn async_handler_is_woken_by_its_cancellation() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the handler runs", || queue.metrics().expect("known").in_flight == 1);
            queue.job(FIRST, JobAction::Cancel).expect("cancelled");
        });
        let handler = |job: Job<String>| async move {
            job.cancelled().await;
            JobResult::<()>::Err("the result is ignored".into())
        };
        block_on(queue.worker(Utf8).timeout(TEST_TIMEOUT).until_empty().run_async(handler)).expect("no job is left");
    });
    let metrics = queue.metrics().expect("known");
    assert_eq!((metrics.cancelled, metrics.failed, metrics.unfinished()), (1, 0, 0));
}

#[test]
fn manual_clock_wakes_an_idle_worker() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    let worker = queue.worker(Utf8).concurrency(3).spawn(|job: Job<String>| match job.delivery_count() {
        1 => Err(JobError::from("once")),
        _ => Ok(()),
    });
    let worker = worker.expect("started");
    enqueue(&orders, "v", JobOptions::new());
    wait_until("the job has failed", || queue.metrics().expect("known").delayed == 1);
    clock.advance(10 * SECOND);
    wait_until("the job is acked", || queue.metrics().expect("known").acked == 1);
    worker.stop().expect("stopped");
}

#[test]
fn all_threads_of_a_worker_get_a_job() {
    let broker = open_on(&simulated_fs());
    let (queue, all) = (with_jobs(&broker, 64), std::sync::Barrier::new(16));
    let worker = queue.worker(Utf8).concurrency(16).spawn(move |_: Job<String>| JobResult::Ok(_ = all.wait()));
    let worker = worker.expect("started");
    wait_until("all jobs are acked", || queue.metrics().expect("known").acked == 64);
    worker.stop().expect("stopped");
}

#[test]
fn job_error_keeps_its_effect_inside_an_error_enum() {
    #[derive(Debug, thiserror::Error)]
    enum MailError {
        #[error(transparent)]
        Job(#[from] JobError),
    }
    impl Unpin for MailError {}

    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    let handler = |_: Job<String>| Err::<(), MailError>(JobError::reject("no such address").into());
    queue.worker(Utf8).until_empty().run(handler).expect("the queue is empty");
    let job = queue.job(FIRST, JobAction::LookUp).expect("no error").expect("the job is known");
    assert_eq!((job.reason.as_deref(), job.error.as_deref()), (Some("rejected"), Some("no such address")));
}

/// This is why a worker asks for `Into<JobError>`, and not for an error.
#[test]
fn handler_can_fail_with_a_type_that_has_its_own_conversion() {
    struct Busy;
    impl From<Busy> for JobError {
        fn from(_: Busy) -> Self {
            Self::defer(MINUTE)
        }
    }

    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    queue.worker(Utf8).until_empty().run(|_: Job<String>| Err::<(), _>(Busy)).expect("the queue is empty");
    assert_eq!((queue.metrics().expect("known").delayed, queue.metrics().expect("known").failed), (1, 0));
}

#[cfg(feature = "tracing")]
#[test]
fn each_failure_is_an_event() {
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    struct Events(Arc<Mutex<Vec<String>>>);
    impl Subscriber for Events {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            metadata.is_event() && metadata.target() == "headwater::queue"
        }
        fn event(&self, event: &Event<'_>) {
            let mut text = String::new();
            event.record(&mut |name: &tracing::field::Field, value: &dyn std::fmt::Debug| {
                text += &format!("{name}={value:?} ");
            });
            self.0.lock().expect("not poisoned").push(text);
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    // Other tests would race with a subscriber of one thread for the cached interest in the event.
    let (broker, events) = (open_on(&simulated_fs()), Arc::new(Mutex::new(Vec::new())));
    tracing::subscriber::set_global_default(Events(Arc::clone(&events))).expect("the only subscriber");
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    let queue = broker.queue("traced").topic("orders").dead_letter("dead").build().expect("the queue opens");
    let handler = |job: Job<String>| if *job == "v0" { Ok(()) } else { Err(JobError::reject("no\naddress")) };
    queue.worker(Utf8).until_empty().run(handler).expect("the queue is empty");
    let mut events = events.lock().expect("not poisoned").clone();
    events.retain(|event| event.contains("queue=traced"));
    let is_right = |event: &str| event.contains("offset=1 delivery=1") && event.contains(r"error=no\naddress");
    assert!(matches!(&events[..], [event] if is_right(event)), "{events:?}");
}
