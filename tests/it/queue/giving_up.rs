//! No job is lost or wrongly given up: late acks, releases, crashes, and topics that change.

use super::options::run_all;
use super::*;

#[test]
fn late_ack_is_accepted_while_no_other_worker_has_the_job() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 2);
    let (untouched, retried) = (take(&queue), take(&queue));
    clock.advance(MINUTE);
    untouched.ack().expect("the job is ready again, but not taken");
    take(&queue).retry().expect("the second worker fails");
    retried.ack().expect("the job only waits for its retry");
    clock.advance(10 * MINUTE);
    take_none(&queue);
    assert_eq!((queue.metrics().expect("known").acked, queue.metrics().expect("known").unfinished()), (2, 0));
}

#[test]
fn two_workers_do_not_take_a_slow_job_from_each_other_for_ever() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 1);
    let first = take(&queue);
    clock.advance(MINUTE);
    let second = take(&queue);
    clock.advance(SECOND);
    assert_eq!(first.ack().expect_err("the second worker has the job").kind(), "delivery_expired");
    clock.advance(MINUTE);
    take_none(&queue);
    second.ack().expect("the job took 61 s again");
}

#[test]
fn releases_and_clean_shutdowns_use_up_no_delivery() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..1));
    for _ in 0..8 {
        let broker = open(&fs, &clock);
        let queue = mailers(&broker).build().expect("the queue opens");
        take(&queue).release(MINUTE).expect("released");
        take_none(&queue);
        clock.advance(MINUTE);
        let job = take(&queue);
        assert_eq!(job.delivery_count(), 1);
        close(broker);
    }
}

/// Runs 40 jobs, of which `poison` kill the process, and returns the dead letters. `hold` takes the jobs that run together.
fn dead_after_crashes(limit: u32, poison: &[u64], hold: fn(&Queue) -> Vec<Delivery>) -> Vec<String> {
    let (mut fs, clock) = (simulated_fs(), Clock::manual(NOW));
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..40));
    for _ in 0..30 {
        let broker = open(&fs, &clock);
        let queue = mailers(&broker).max_deliveries(limit).build().expect("the queue opens");
        loop {
            let jobs = hold(&queue);
            if jobs.is_empty() {
                assert_eq!(queue.metrics().expect("known").unfinished(), 0);
                return values(&broker.topic("dead").open().expect("opened"));
            }
            if jobs.iter().any(|job| poison.contains(&job.offset())) {
                fs = fs.kill();
                break;
            }
            queue.ack_all(jobs).expect("acked");
        }
    }
    panic!("the process keeps crashing");
}

#[test]
fn only_the_jobs_that_crash_the_process_become_dead_letters() {
    let in_a_batch: fn(&Queue) -> _ = |queue| queue.take_batch(16, Duration::ZERO).expect("a take");
    let on_16_threads: fn(&Queue) -> _ =
        |queue| (0..16).map_while(|_| queue.take(Duration::ZERO).expect("a take")).collect();
    for hold in [in_a_batch, on_16_threads] {
        for limit in [2, 3, 5] {
            assert_eq!(dead_after_crashes(limit, &[0], hold), ["v0"], "limit {limit}");
            assert_eq!(dead_after_crashes(limit, &[7, 20], hold), ["v7", "v20"], "limit {limit}");
        }
    }
}

#[test]
fn healthy_jobs_beside_a_crashing_one_keep_deliveries_for_their_own_errors() {
    let (mut fs, clock) = (simulated_fs(), Clock::manual(NOW));
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..4));
    for _ in 0..4 {
        let broker = open(&fs, &clock);
        let queue = mailers(&broker).max_deliveries(5).build().expect("the queue opens");
        let held = Vec::from_iter((0..4).map_while(|_| queue.take(Duration::ZERO).expect("a take")));
        assert_eq!(held[0].offset(), 0);
        fs = fs.kill();
    }
    let broker = open(&fs, &clock);
    let queue = mailers(&broker).max_deliveries(5).build().expect("the queue opens");
    for offset in 1..4 {
        let job = take(&queue);
        assert_eq!((job.offset(), job.delivery_count()), (offset, 3));
        job.retry().expect("a retry");
    }
    // A last delivery runs alone for as long as it takes, so it comes after the other suspects.
    let _crashes = take(&queue);
    clock.advance(10 * MINUTE);
    let broker = open(&fs.kill(), &clock);
    let queue = mailers(&broker).max_deliveries(5).build().expect("the queue opens");
    assert_eq!(run_all(&queue).len(), 3);
    assert_eq!(values(&broker.topic("dead").open().expect("opened")), ["v0"]);
}

#[test]
fn crashing_job_makes_no_dead_letter_in_another_queue() {
    let (mut fs, clock) = (simulated_fs(), Clock::manual(NOW));
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..1));
    for _ in 0..28 {
        let broker = open(&fs, &clock);
        let build = |name| broker.queue(name).topic("orders").dead_letter(name).build().expect("the queue opens");
        let (healthy, crashing) = (build("healthy"), build("crashing"));
        let take = |queue: &Queue| queue.take(Duration::ZERO).expect("a take");
        match (take(&healthy), take(&crashing)) {
            (_slow, Some(_crashes)) => fs = fs.kill(),
            (Some(job), None) => {
                let woken = Arc::new(CountingWaker::default());
                let mut waiting = pin!(crashing.take_async());
                assert!(waiting.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))).is_pending());
                job.ack().expect("an ack");
                assert!(woken.times() > 0, "the other queue's turn has come");
                fs = fs.kill();
            }
            (None, None) => {
                let dead = |name| values(&broker.topic(name).open().expect("opened")).len();
                return assert_eq!((dead("healthy"), dead("crashing")), (0, 1));
            }
        }
    }
    panic!("the process keeps crashing");
}

#[test]
fn long_last_delivery_holds_back_other_jobs_for_one_visibility_timeout() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    let queue = mailers(&broker).max_deliveries(2).build().expect("the queue opens");
    let _held = (take(&queue), take(&queue));
    let broker = open(&fs.kill(), &clock);
    let queue = mailers(&broker).max_deliveries(2).build().expect("the queue opens");
    let mut suspect = take(&queue);
    suspect.extend(10 * MINUTE).expect("extended");
    send(&small_topic(&broker, "orders"), &numbered(2..3));
    take_none(&queue);
    clock.advance(MINUTE);
    assert_eq!(run_all(&queue), ["v2"], "the other suspect still waits");
    suspect.ack().expect("an ack");
    assert_eq!(run_all(&queue), ["v1"]);
}

#[test]
fn waiting_takes_get_the_jobs_of_added_partitions() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let orders = small_topic(&broker, "orders");
    let queue = mailers(&broker).build().expect("the queue opens");
    let add = |partition| {
        orders.alter(|config| config.partitions = partition + 1).expect("altered");
        orders.producer().expect("a producer").produce(Record::new("new").partition(partition)).expect("sent");
    };
    let waiting = thread::spawn({
        let queue = queue.clone();
        move || queue.take(TEST_TIMEOUT).expect("a take").map(|job| job.partition())
    });
    add(1);
    assert_eq!(join_thread("the waiter", waiting), Some(1));

    let woken = Arc::new(CountingWaker::default());
    let mut waiting = pin!(queue.take_async());
    assert!(waiting.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))).is_pending());
    add(2);
    assert!(woken.times() > 0);
    assert_eq!(block_on(waiting).expect("a take").partition(), 2);
}

#[test]
fn dead_letter_topic_follows_added_partitions_and_raised_limits() {
    let broker = open_on(&simulated_fs());
    let orders = broker.topic("orders").partitions(2).create().expect("a topic");
    let queue = mailers(&broker).build().expect("the queue opens");
    broker.topic("dead").open().expect("opened").alter(|config| config.partitions = 2).expect("altered");
    orders.alter(|config| config.max_message_bytes = 3 << 20).expect("altered");
    orders.producer().expect("a producer").produce(Record::new(&vec![b'x'; 2 << 20]).partition(1)).expect("sent");
    take(&queue).reject().expect("rejected");
    assert_eq!(queue.redrive(9).expect("redriven"), 1);
}
