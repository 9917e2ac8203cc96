//! Two releases of a worker, and queues and topics that change under it.

use headwater::codec::Utf8;
use headwater::{Job, JobResult};

use super::options::{enqueue, run_all};
use super::steering::problems;
use super::*;

#[test]
fn releases_keep_their_backoffs_and_share_the_higher_delivery_limit() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let old = mailers(&broker).max_deliveries(9).build().expect("the queue opens");
    let new = mailers(&broker).max_deliveries(1).backoff(Backoff::fixed(SECOND)).build().expect("other settings");
    take(&new).retry().expect("the old release allows more deliveries");
    clock.advance(SECOND);
    take(&old).retry().expect("retried");
    clock.advance(9 * SECOND);
    take_none(&new);
    clock.advance(SECOND);
    old.ack_all([take(&new)]).expect("the handles are of one queue");

    drop(old);
    send(&small_topic(&broker, "orders"), &numbered(1..2));
    take(&new).retry().expect("dead-lettered");
    assert_eq!(values(&broker.topic("dead").open().expect("opened")), ["v1"]);
}

#[test]
fn job_that_one_release_cannot_decode_waits_for_another() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    small_topic(&broker, "orders").producer().expect("a producer").produce(Record::new(b"\xff")).expect("sent");
    let queue = mailers(&broker).build().expect("the queue opens");
    queue.worker(Utf8).until_empty().run(|_: Job<String>| JobResult::Ok(())).expect("the queue is empty");
    assert_eq!((queue.metrics().expect("known").failed, queue.metrics().expect("known").delayed), (1, 1));
    clock.advance(10 * SECOND);
    assert_eq!(take(&queue).delivery_count(), 2);
}

#[test]
fn queue_reads_a_recreated_topic_and_reports_the_lost_jobs() {
    let broker = open_on(&simulated_fs());
    let (queue, mut alerts) = (with_jobs(&broker, 3), broker.alerts().expect("the alerts"));
    take(&queue).reject().expect("dead-lettered");
    take(&queue).release(FOREVER).expect("released");
    broker.delete_topic("orders").expect("deleted");
    send(&small_topic(&broker, "orders"), &numbered(7..9));
    assert_eq!(run_all(&queue), ["v7", "v8"]);
    assert_eq!(
        problems(&mut alerts),
        ["orders was deleted with 2 unfinished jobs; reading the new topic of that name"]
    );

    // The dead job's offset belongs to another record now.
    assert_eq!((queue.redrive(9).expect("redriven"), run_all(&queue)), (1, vec!["v0".into()]));
    assert_eq!(run_all(&broker.queue("others").topic("orders").build().expect("a queue")), ["v7", "v8"]);
}

#[test]
fn renamed_queue_reports_the_waiting_jobs_that_it_misses() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, mut alerts) = (waiting::consumed_topic(&broker), broker.alerts().expect("the alerts"));
    let old = mailers(&broker).build().expect("the queue opens");
    (0..3).for_each(|_| enqueue(&orders, "reminder", JobOptions::new().delay(FOREVER)));
    assert!(waiting::pass_jobs(&broker, &old, &clock) > 3);
    let _new = broker.queue("senders").topic("orders").build().expect("the queue opens");
    let problems = problems(&mut alerts);
    assert!(matches!(&problems[..], [it] if it.contains("3 waiting jobs") && it.contains("mailers")), "{problems:?}");
}

#[test]
fn search_for_a_crashing_job_slows_only_its_queue_for_one_visibility_timeout() {
    let (mut fs, clock) = (simulated_fs(), Clock::manual(NOW));
    send(&small_topic(&open(&fs, &clock), "orders"), &numbered(0..8));
    for _ in 0..2 {
        let broker = open(&fs, &clock);
        let held = mailers(&broker).build().expect("the queue opens").take_batch(8, Duration::ZERO).expect("a take");
        assert_eq!(held.len(), 8);
        fs = fs.kill();
    }
    let broker = open(&fs, &clock);
    let queue = mailers(&broker).build().expect("the queue opens");
    let mut first = take(&queue);
    first.extend(FOREVER).expect("extended");
    take_none(&queue);
    assert_eq!(run_all(&broker.queue("others").topic("orders").build().expect("a queue")).len(), 8);
    clock.advance(MINUTE);
    assert_eq!(Vec::from_iter((0..7).map(|_| take(&queue))).len(), 7);
}

#[test]
fn dead_jobs_of_two_topics_with_one_name_and_offset_both_return() {
    let broker = open_on(&simulated_fs());
    let queue = with_jobs(&broker, 1);
    take(&queue).reject().expect("dead-lettered");
    broker.delete_topic("orders").expect("deleted");
    let orders = small_topic(&broker, "orders");
    send(&orders, &numbered(1..2));
    take(&queue).reject().expect("dead-lettered");
    orders.delete_records_before(0, 1).expect("deleted");
    assert_eq!(queue.redrive(9).expect("redriven"), 2);
    assert_eq!(BTreeSet::from_iter(run_all(&queue)), BTreeSet::from_iter(numbered(0..2)));
}

#[test]
fn redrive_leaves_the_dead_jobs_of_another_handles_topic() {
    let broker = open_on(&simulated_fs());
    send(&small_topic(&broker, "returns"), &numbered(7..8));
    let new = broker.queue("mailers").topic("returns").dead_letter("dead").build().expect("the queue opens");
    let old = with_jobs(&broker, 1);
    [&new, &old].into_iter().for_each(|queue| take(queue).reject().expect("dead-lettered"));
    assert_eq!((old.redrive(9).expect("redriven"), run_all(&old)), (1, numbered(0..1)));
    assert_eq!((new.redrive(9).expect("redriven"), run_all(&new)), (1, numbered(7..8)));
}

#[test]
fn job_that_dies_of_a_lowered_limit_was_not_interrupted() {
    let broker = open_on(&simulated_fs());
    take(&with_jobs(&broker, 1)).retry_after(Duration::ZERO).expect("retried");
    take_none(&mailers(&broker).max_deliveries(1).build().expect("the queue opens"));
    assert_eq!(headers(&records(&broker.topic("dead").open().expect("opened"))[0])["reason"], "retried");
}
