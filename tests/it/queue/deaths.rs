//! When a job dies by default, the alert for deaths, and the IDs of dead jobs.

use headwater::codec::Utf8;
use headwater::{AtomicBatch, JobAction, JobFilter, JobState, TypedRecord};

use super::options::{enqueue, run_all};
use super::*;

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn default_policy_keeps_trying_for_ten_hours() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let queue = broker.queue("mailers").topic("orders").dead_letter("dead").build().expect("the queue opens");
    let mut minutes = 0;
    while queue.metrics().expect("known").dead_lettered == 0 {
        if let Some(job) = queue.take(Duration::ZERO).expect("a take") {
            job.retry().expect("retried");
        }
        clock.advance(MINUTE);
        minutes += 1;
    }
    assert_eq!(queue.metrics().expect("known").delivered, 25);
    assert!((10 * 60..14 * 60).contains(&minutes), "the job died after {minutes} minutes");
}

#[test]
fn channel_and_queue_without_a_limit_wait_at_most_five_minutes() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    send(&small_topic(&broker, "orders"), &numbered(0..1));
    let queue = broker.queue("mailers").topic("orders").build().expect("the queue opens");
    let channel = broker.channel("logs", Utf8).queue(|queue| queue.dead_letter("logs.dead"));
    let (sender, receiver) = channel.open().expect("the channel opens");
    sender.send("a".into()).expect("sent");
    for _ in 0..20 {
        take(&queue).retry().expect("retried");
        drop(receiver.try_recv().expect("a receive").expect("the value is due"));
        clock.advance(5 * MINUTE);
    }
}

#[test]
fn deaths_raise_one_alert_a_minute_that_counts_them() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let mut alerts = broker.alerts().expect("the alerts");
    let mut new_alerts =
        || Vec::from_iter(std::iter::from_fn(|| Some(alerts.try_recv().expect("no lag")?.to_string())));
    let alert = |jobs: &str| {
        [format!(
            "queue \"mailers\": {jobs} died, the last with the reason \"rejected\"; list the dead jobs, and redrive or purge them"
        )]
    };
    let queue = with_jobs(&broker, 6);
    (0..4).for_each(|_| take(&queue).reject().expect("rejected"));
    assert_eq!(new_alerts(), alert("1 job has"));
    clock.advance(MINUTE);
    let jobs = [take(&queue), take(&queue)];
    assert_eq!(new_alerts(), alert("3 jobs have"));
    jobs.into_iter().for_each(|job| job.reject().expect("rejected"));
    drop(queue);
    assert_eq!(new_alerts(), alert("2 jobs have"), "a queue that closes reports the rest");
}

#[test]
fn death_frees_an_id_for_good_but_not_for_earlier_duplicates() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    let id = |id| JobOptions::new().id(id).unique_for(1000 * HOUR);
    for name in ["a", "b"] {
        enqueue(&orders, "wrong", id(name));
        let job = take(&queue);
        enqueue(&orders, "duplicate", id(name));
        job.reject().expect("rejected");
    }
    enqueue(&orders, "a", id("a"));
    enqueue(&orders, "duplicate", id("a"));
    assert_eq!(run_all(&queue), ["a"]);

    // The queue has forgotten the outcomes by then.
    clock.advance(48 * HOUR);
    enqueue(&orders, "other", JobOptions::new());
    assert_eq!(run_all(&queue), ["other"]);
    let broker = open(&fs.crash(0), &clock);
    ["a", "b"].into_iter().for_each(|name| enqueue(&broker.topic("orders").open().expect("opened"), name, id(name)));
    assert_eq!(run_all(&mailers(&broker).build().expect("the queue opens")), ["b"]);
}

#[test]
fn job_whose_last_delivery_has_crashed_frees_its_id() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&small_topic(&broker, "orders"), "poison", JobOptions::new().id("a"));
    let _running = take(&mailers(&broker).max_deliveries(1).build().expect("the queue opens"));
    let broker = open(&fs.kill(), &clock);
    enqueue(&broker.topic("orders").open().expect("opened"), "corrected", JobOptions::new().id("a"));
    assert_eq!(run_all(&mailers(&broker).max_deliveries(1).build().expect("the queue opens")), ["corrected"]);
}

#[test]
fn dead_job_stays_dead_while_its_correction_has_the_id() {
    for pause in [SECOND, 13 * HOUR] {
        let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
        let broker = open(&fs, &clock);
        let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
        enqueue(&orders, "wrong", JobOptions::new().id("a"));
        take(&queue).reject().expect("rejected");
        clock.advance(pause);
        enqueue(&orders, "corrected", JobOptions::new().id("a"));
        assert_eq!(queue.redrive(9).expect("a redrive"), 0, "after {pause:?}");
        assert_eq!(run_all(&queue), ["corrected"]);
        let dead = queue.peek(JobFilter::new(JobState::Dead)).expect("listed");
        assert_eq!(queue.job(&dead[0], JobAction::Redrive).expect_err("the ID is taken").kind(), "invalid_config");
    }
}

#[test]
fn send_with_an_empty_id_is_refused() {
    let broker = open_on(&simulated_fs());
    let (orders, empty) = (small_topic(&broker, "orders"), JobOptions::new().id(""));
    let (mut producer, record) = (orders.producer().expect("a producer"), || Record::new("a").job(&empty));
    let mut typed = orders.typed::<String, _>(Utf8).producer().expect("a producer");
    let errors = [
        producer.produce(record()).map(drop),
        producer.produce_nowait(record()).map(drop),
        producer.send_batch(&[Record::new("b"), record()]).map(drop).map_err(Error::from),
        AtomicBatch::new().produce(&mut producer, record()).map(drop),
        typed.send(TypedRecord::new(&"a".to_owned()).job(&empty)).map(drop),
    ];
    assert_eq!(errors.map(|sent| sent.map_err(|error| error.kind())), [Err("invalid_record"); 5]);
    assert_eq!(orders.offsets(0).expect("offsets"), 0..0);
}
