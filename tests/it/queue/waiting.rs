//! Jobs that wait long: they block no other job, and keep no finished one on disk.

use super::options::{enqueue, run_all};
use super::*;

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Creates the topic `orders`, whose segments are deleted as soon as the queue has passed them.
pub(super) fn consumed_topic(broker: &Broker) -> Topic {
    broker.topic("orders").segment_bytes(SMALL).retention(Retention::UNTIL_CONSUMED).create().expect("a topic")
}

/// Passes 200 kB of jobs through the queue, applies retention, and returns the start of the log.
pub(super) fn pass_jobs(broker: &Broker, queue: &Queue, clock: &Clock) -> u64 {
    let orders = broker.topic("orders").open().expect("opened");
    for _ in 0..100 {
        send(&orders, &["x".repeat(2000)]);
        take(queue).ack().expect("an ack");
    }
    clock.advance(SECOND);
    take_none(queue);
    broker.housekeep().expect("retention");
    orders.offsets(0).expect("offsets").start
}

/// Returns the size of all topics' data, without the shared write-ahead log.
fn stored_bytes(fs: &Simulated) -> usize {
    let used = |path| fs.read_file(path).map_or(0, |bytes| bytes.iter().filter(|byte| **byte != 0).count());
    fs.files().iter().filter(|path| path.starts_with(format!("{DATA}/topics"))).map(used).sum()
}

#[test]
fn waiting_jobs_leave_the_window_however_they_were_returned() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..31));
    let queue = mailers(&broker).max_in_flight(2).build().expect("the queue opens");
    for _ in 0..10 {
        take(&queue).retry().expect("retried");
        take(&queue).release(WEEK).expect("released");
        drop(take(&queue));
    }
    assert_eq!(run_all(&queue), ["v30"]);
    assert_eq!(
        (
            queue.metrics().expect("known").delayed,
            queue.metrics().expect("known").unfinished(),
            queue.metrics().expect("known").partitions_full
        ),
        (30, 30, 0)
    );
    clock.advance(WEEK);
    assert_eq!(queue.take_batch(30, Duration::ZERO).expect("a take").len(), 2, "the limit holds for due jobs too");
}

#[test]
fn window_of_one_job_keeps_the_order_through_retries() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..2));
    let queue = mailers(&broker).max_in_flight(1).build().expect("the queue opens");
    take(&queue).retry_after(WEEK).expect("retried");
    take_none(&queue);
    clock.advance(WEEK);
    take(&queue).release(WEEK).expect("released");
    let queue = mailers(&open(&fs.kill(), &clock)).max_in_flight(1).build().expect("the queue opens");
    take_none(&queue);
    clock.advance(WEEK);
    assert_eq!(run_all(&queue), ["v0", "v1"]);
}

#[test]
fn waiting_job_outlives_its_record_with_all_its_fields() {
    // F-52
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let large = "large".repeat(8000);
    let record = Record::new(&large).key("key").header("trace", "4bf9").timestamp(Timestamp(7));
    consumed_topic(&broker).producer().expect("a producer").produce(record).expect("sent");
    let queue = mailers(&broker).build().expect("the queue opens");
    let job = take(&queue);
    let original = job.record().to_owned_record();
    job.retry_after(WEEK).expect("retried");
    assert!(pass_jobs(&broker, &queue, &clock) > 0, "the waiting job holds back retention");

    let broker = open(&fs.crash(3), &clock);
    let queue = mailers(&broker).build().expect("the queue opens");
    take_none(&queue);
    assert_eq!((queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").skipped), (1, 0));
    clock.advance(WEEK);
    let job = take(&queue);
    assert_eq!((job.record().to_owned_record(), job.offset(), job.delivery_count()), (original, 0, 2));
}

#[test]
fn waiting_job_whose_copy_is_lost_is_read_from_its_topic() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = broker.topic("orders").segment_bytes(SMALL).create().expect("a topic");
    enqueue(&orders, "the waiting job", JobOptions::new().delay(WEEK));
    let queue = mailers(&broker).build().expect("the queue opens");
    pass_jobs(&broker, &queue, &clock);
    drop(queue);
    broker.close(MINUTE).expect("closed");
    let find = |bytes: &[u8]| bytes.windows(15).position(|it| it == b"the waiting job");
    let has_copy = |path: &std::path::PathBuf| {
        path.starts_with(format!("{DATA}/topics"))
            && is_internal_segment(path, &orders)
            && find(&fs.read_file(path).expect("read")).is_some()
    };
    let store = fs.files().into_iter().find(has_copy).expect("the job has a copy");
    let flip = |bytes: &mut Vec<u8>| {
        let at = find(bytes).expect("the copy");
        bytes[at] ^= 1;
    };
    fs.corrupt(store, flip).expect("changed");

    let builder = Broker::builder().fs(fs.kill()).data_dir(DATA).min_free_bytes(0).clock(clock.clone());
    let broker = builder.on_corruption(headwater::OnCorruption::Skip).open().expect("it opens");
    let queue = mailers(&broker).build().expect("the queue opens");
    clock.advance(WEEK);
    assert_eq!((value(&take(&queue)).as_str(), queue.metrics().expect("known").skipped), ("the waiting job", 0));
}

#[test]
fn starving_job_does_not_hold_back_retention() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = consumed_topic(&broker);
    enqueue(&orders, "low", JobOptions::new().priority(-1));
    let queue = mailers(&broker).build().expect("the queue opens");
    for _ in 0..100 {
        send(&orders, &["x".repeat(2000)]);
        take(&queue).ack().expect("an ack");
    }
    broker.housekeep().expect("retention");
    assert!(orders.offsets(0).expect("offsets").start > 0);
    assert_eq!(run_all(&queue), ["low"]);
}

#[test]
fn idle_queue_moves_a_waiting_job_in_the_background() {
    let dir = directory();
    let broker = open_dir(dir.path());
    let queue = with_jobs(&broker, 1);
    take(&queue).retry_after(WEEK).expect("retried");
    wait_until("the commit passes the job", || broker.group("mailers").offsets().expect("offsets")[0].offset == 1);
}

#[test]
fn copies_of_finished_jobs_are_freed_while_an_older_job_waits() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = consumed_topic(&broker);
    enqueue(&orders, "next year", JobOptions::new().delay(52 * WEEK));
    let queue = mailers(&broker).build().expect("the queue opens");
    for _ in 0..30 {
        (0..20).for_each(|_| enqueue(&orders, &"x".repeat(30_000), JobOptions::new().delay(WEEK)));
        take_none(&queue);
        clock.advance(WEEK);
        assert_eq!(run_all(&queue).len(), 20);
        broker.housekeep().expect("retention");
    }
    assert!(stored_bytes(&fs) < 5 << 20, "{} of 18 MB are still stored", stored_bytes(&fs));
    clock.advance(52 * WEEK);
    assert_eq!(run_all(&mailers(&open(&fs.kill(), &clock)).build().expect("the queue opens")), ["next year"]);
}

#[test]
fn waiting_jobs_survive_a_rewrite_of_the_state() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, options) = (broker.topic("orders").create().expect("a topic"), JobOptions::new().delay(WEEK));
    orders.producer().expect("a producer").send_batch(&vec![Record::new("waits").job(&options); 5000]).expect("sent");
    send(&orders, &numbered(0..12_000));
    assert_eq!(run_all(&mailers(&broker).build().expect("the queue opens")).len(), 12_000);
    let queue = mailers(&open(&fs.kill(), &clock)).build().expect("the queue opens");
    clock.advance(WEEK);
    assert_eq!(take_all(&queue), Vec::from_iter((0..5000).map(|offset| (offset, 1))));
}

#[test]
fn only_a_reset_to_the_log_end_drops_moved_jobs() {
    for (start, expected) in [(Start::Earliest, 1), (Start::Offset(100), 1), (Start::Latest, 0)] {
        let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
        let broker = open(&fs, &clock);
        enqueue(&consumed_topic(&broker), "waits", JobOptions::new().delay(WEEK));
        pass_jobs(&broker, &mailers(&broker).build().expect("the queue opens"), &clock);
        send(&broker.topic("orders").open().expect("opened"), &numbered(0..1));
        broker.group("mailers").reset(start, ["orders"]).expect("reset");
        clock.advance(WEEK);
        let done = run_all(&mailers(&broker).build().expect("the queue opens"));
        assert_eq!(done.iter().filter(|value| *value == "waits").count(), expected, "{start:?}");
    }
}

#[test]
fn deleting_offsets_keeps_moved_jobs() {
    for retention in [Retention::UNTIL_CONSUMED, Retention::forever()] {
        let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
        let broker = open(&fs, &clock);
        let orders = broker.topic("orders").segment_bytes(SMALL).retention(retention).create().expect("a topic");
        enqueue(&orders, "waits", JobOptions::new().delay(WEEK));
        pass_jobs(&broker, &mailers(&broker).build().expect("the queue opens"), &clock);
        let partition = broker.group("mailers").offsets().expect("the offsets").remove(0).partition;
        assert_eq!(broker.group("mailers").delete_offsets(&[partition]).expect("deleted"), 1);
        clock.advance(WEEK);
        let done = run_all(&mailers(&open(&fs.crash(1), &clock)).build().expect("the queue opens"));
        assert_eq!(done.iter().filter(|value| *value == "waits").count(), 1, "{retention:?}");
    }
}

#[test]
fn deleting_offsets_keeps_a_moved_job_after_the_commit() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 1);
    let (orders, running) = (small_topic(&broker, "orders"), take(&queue));
    enqueue(&orders, "waits", JobOptions::new().delay(WEEK));
    take_none(&queue);
    clock.advance(SECOND);
    take_none(&queue);
    orders.delete_records_before(0, 2).expect("deleted");
    let crashed = open(&fs.kill(), &clock);
    drop(running);
    let committed = crashed.group("mailers").offsets().expect("the offsets").remove(0);
    assert_eq!(committed.offset, 0);
    crashed.group("mailers").delete_offsets(&[committed.partition]).expect("deleted");
    clock.advance(WEEK);
    assert!(run_all(&mailers(&crashed).build().expect("the queue opens")).contains(&"waits".into()));
}

#[test]
fn parked_job_whose_record_is_deleted_before_its_copy_is_reported() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 2);
    take(&queue).retry().expect("retried");
    take(&queue).ack().expect("an ack");
    small_topic(&broker, "orders").delete_records_before(0, 2).expect("deleted");
    clock.advance(MINUTE);
    take_none(&queue);
    assert_eq!((queue.metrics().expect("known").skipped, queue.metrics().expect("known").unfinished()), (1, 0));
}

#[test]
fn full_disk_keeps_a_waiting_job_in_its_topic_and_raises_an_alert() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (queue, mut alerts) = (with_jobs(&broker, 1), broker.alerts().expect("the alerts"));
    take(&queue).retry_after(WEEK).expect("retried");
    let committed = || broker.group("mailers").offsets().expect("offsets")[0].offset;
    fs.set_capacity(0);
    take_none(&queue);
    assert!(
        std::iter::from_fn(|| alerts.try_recv().expect("no lag"))
            .any(|alert| matches!(alert, Alert::QueueProblem { .. }))
    );
    assert_eq!(committed(), 0);
    fs.set_capacity(u64::MAX);
    clock.advance(SECOND);
    take_none(&queue);
    assert_eq!(committed(), 1);
}

#[test]
fn backup_holds_the_jobs_that_have_left_their_topic() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&consumed_topic(&broker), "waits", JobOptions::new().delay(WEEK));
    assert!(pass_jobs(&broker, &mailers(&broker).build().expect("the queue opens"), &clock) > 0);
    broker.backup("/copy").expect("a backup");
    clock.advance(WEEK);
    let copy = builder_on(&fs).data_dir("/copy").clock(clock).open().expect("the copy opens");
    assert_eq!(run_all(&mailers(&copy).build().expect("the queue opens")), ["waits"]);
}

#[test]
fn power_cut_after_retention_reports_no_acked_job_as_skipped() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    consumed_topic(&broker);
    let queue = mailers(&broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    assert!(pass_jobs(&broker, &queue, &clock) > 0);
    let queue = mailers(&open(&fs.crash(0), &clock)).build().expect("the queue opens");
    assert_eq!(queue.metrics().expect("known").skipped, 0);
}

#[test]
fn parked_job_stays_finished_if_a_power_cut_loses_its_ack_but_not_the_commit() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&consumed_topic(&broker), "urgent", JobOptions::new().priority(1));
    let open_queue = |broker: &Broker| mailers(broker).ack_durability(Acks::Appended).build().expect("the queue opens");
    take(&open_queue(&broker)).release(Duration::ZERO).expect("released");
    close(broker);
    let broker = open(&fs, &clock);
    let queue = open_queue(&broker);
    assert_eq!(run_all(&queue), ["urgent"]);
    broker.housekeep().expect("retention");
    // Retention no longer keeps the job's record, so a second run could end with its silent loss.
    take_none(&open_queue(&open(&fs.crash(0), &clock)));
}

#[test]
fn deleted_backlog_of_priority_jobs_raises_one_alert() {
    let broker = open_on(&Simulated::memory());
    let (orders, options) = (broker.topic("orders").create().expect("a topic"), JobOptions::new().priority(1));
    orders.producer().expect("a producer").send_batch(&vec![Record::new("").job(&options); 3000]).expect("sent");
    let (queue, mut alerts) =
        (mailers(&broker).build().expect("the queue opens"), broker.alerts().expect("the alerts"));
    assert_eq!(queue.metrics().expect("known").ready, 3000);
    orders.delete_records_before(0, 2999).expect("deleted");
    assert_eq!((take(&queue).offset(), queue.metrics().expect("known").skipped), (2999, 2999));
    assert_eq!(std::iter::from_fn(|| alerts.try_recv().expect("no lag")).count(), 1);
}

#[test]
fn async_takes_do_not_wake_each_other_while_the_window_is_full() {
    let broker = open_on(&simulated_fs());
    (0..3).for_each(|_| enqueue(&small_topic(&broker, "orders"), "", JobOptions::new().priority(1)));
    let queue = mailers(&broker).max_in_flight(2).build().expect("the queue opens");
    let (_held, woken) = ((take(&queue), take(&queue)), Arc::new(CountingWaker::default()));
    let mut waiting = pin!(queue.take_async());
    assert!(waiting.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))).is_pending());
    take_none(&queue);
    assert_eq!(woken.times(), 0);
}

#[test]
fn jobs_that_defer_themselves_do_not_starve_a_later_one() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let queue = with_jobs(&broker, 101);
    for offset in (0..101).chain(0..3) {
        clock.advance(SECOND);
        let job = take(&queue);
        assert_eq!(job.offset(), offset);
        job.release(SECOND).expect("released");
    }
}

#[test]
fn long_job_keeps_no_finished_one_on_disk_and_survives_a_power_cut() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&consumed_topic(&broker), "long", JobOptions::new());
    let queue = mailers(&broker).build().expect("the queue opens");
    let long = take(&queue);
    assert!(pass_jobs(&broker, &queue, &clock) > 60);
    let crashed = open(&fs.crash(0), &clock);
    assert_eq!(run_all(&mailers(&crashed).build().expect("the queue opens")), ["long"]);
    assert_eq!(value(&long), "long");
    long.ack().expect("an ack");
    assert_eq!(queue.metrics().expect("known").unfinished(), 0);
}

#[test]
fn redriven_job_keeps_its_place_and_id_and_runs_in_its_own_queue_only() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = consumed_topic(&broker);
    enqueue(&orders, "charge", JobOptions::new().id("a").unique_until_finished());
    let queue = mailers(&broker).build().expect("the queue opens");
    take(&queue).reject().expect("dead-lettered");
    assert!(pass_jobs(&broker, &queue, &clock) > 0, "the record is deleted");
    assert_eq!((queue.redrive(9).expect("redriven"), orders.offsets(0).expect("offsets").end), (1, 101));
    enqueue(&orders, "duplicate", JobOptions::new().id("a").unique_until_finished());

    let broker = open(&fs.crash(0), &clock);
    assert_eq!(take_all(&mailers(&broker).build().expect("the queue opens")), [(0, 1)]);
}
