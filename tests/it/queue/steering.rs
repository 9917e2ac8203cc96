//! Finding and steering one job, pausing a queue, and the limit of its state.

use headwater::{JobAction, JobFilter, JobInfo, JobKey, JobState};

use super::options::{enqueue, run_all};
use super::*;

#[track_caller]
fn act(queue: &Queue, key: impl Into<JobKey>, action: JobAction) -> JobInfo {
    queue.job(key, action).expect("no error").expect("the job is known")
}

fn at(offset: u64) -> JobKey {
    JobKey::Position { topic: None, partition: 0, offset }
}

/// Returns the texts of the alerts about queues since the last call.
pub(super) fn problems(alerts: &mut headwater::memory::Consumer<Alert>) -> Vec<String> {
    let all = std::iter::from_fn(|| alerts.try_recv().expect("no alert is missed"));
    all.filter_map(|alert| if let Alert::QueueProblem { problem, .. } = alert { Some(problem) } else { None }).collect()
}

#[test]
fn look_up_follows_a_job_through_its_states_and_a_restart() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    enqueue(&small_topic(&broker, "orders"), "v", JobOptions::new().id("a").delay(MINUTE));
    let queue = mailers(&broker).max_deliveries(2).build().expect("the queue opens");
    let look = |queue: &Queue| {
        let job = act(queue, "a", JobAction::LookUp);
        assert_eq!(job, act(queue, at(0), JobAction::LookUp));
        (job.state, job.deliveries, job.due.map(|due| due.0 - NOW.0), job.error)
    };
    assert_eq!(look(&queue), (JobState::Waiting, Some(0), Some(60_000), None));
    clock.advance(MINUTE);
    assert_eq!(look(&queue), (JobState::Ready, Some(0), None, None));
    let job = take(&queue);
    assert_eq!(look(&queue), (JobState::Running, Some(1), None, None));
    job.with_error("refused").retry().expect("retried");

    let broker = open(&fs.kill(), &clock);
    let queue = mailers(&broker).max_deliveries(2).build().expect("the queue opens");
    assert_eq!(look(&queue), (JobState::Waiting, Some(1), Some(70_000), Some("refused".into())));
    assert!(act(&queue, "a", JobAction::RunNow).was_changed);
    take(&queue).with_error("gone").retry().expect("dead-lettered");
    assert_eq!(look(&queue), (JobState::Dead, Some(2), None, Some("gone".into())));
    assert!(act(&queue, "a", JobAction::Redrive).was_changed);
    assert_eq!((look(&queue), queue.redrive(9).expect("none is left")), ((JobState::Ready, Some(0), None, None), 0));
    take(&queue).ack().expect("an ack");
    assert_eq!(look(&queue), (JobState::Finished, None, None, None));
    assert_eq!(
        [queue.job("b", JobAction::Cancel), queue.job(at(1), JobAction::Cancel)].map(Result::ok),
        [Some(None), Some(None)]
    );
}

#[test]
fn cancelled_job_never_runs_frees_its_id_and_tells_its_worker() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let orders = small_topic(&broker, "orders");
    ["running", "dead", "ready", "kept"].into_iter().for_each(|id| enqueue(&orders, id, JobOptions::new().id(id)));
    enqueue(&orders, "waiting", JobOptions::new().id("waiting").delay(SECOND));
    let queue = mailers(&broker).build().expect("the queue opens");
    let running = take(&queue);
    take(&queue).reject().expect("dead-lettered");
    assert!(!running.is_cancelled());
    for id in ["running", "dead", "ready", "waiting"] {
        assert_eq!(act(&queue, id, JobAction::Cancel).state, JobState::Cancelled, "{id}");
    }
    assert!(running.is_cancelled());
    assert_eq!(running.retry().expect_err("the job is gone").kind(), "delivery_expired");
    assert_eq!((queue.metrics().expect("known").cancelled, queue.metrics().expect("known").unfinished()), (4, 1));

    clock.advance(MINUTE);
    let broker = open(&fs.crash(0), &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    ["ready", "dead", "kept"]
        .into_iter()
        .for_each(|id| enqueue(&orders, &format!("{id} again"), JobOptions::new().id(id)));
    assert_eq!(queue.redrive(9).expect("none is left"), 0);
    assert_eq!(run_all(&queue), ["kept", "ready again", "dead again"]);
}

#[test]
fn each_job_of_a_batch_has_its_own_record_and_outcome() -> headwater::Result<()> {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let values = Vec::from_iter((0..200).map(|at| at.to_string().repeat(at)));
    let records = values.iter().map(|value| Record::new(value).key(&value.as_bytes()[..value.len() / 2]));
    small_topic(&broker, "orders").producer()?.send_batch(&Vec::from_iter(records))?;
    let queue = mailers(&broker).visibility_timeout(SECOND).max_deliveries(9).build()?;
    let cancelled =
        |jobs: &[Delivery]| Vec::from_iter(jobs.iter().filter(|job| job.is_cancelled()).map(Delivery::offset));

    let late = queue.take_batch(200, Duration::ZERO)?;
    act(&queue, at(3), JobAction::Cancel);
    clock.advance(MINUTE);
    let mut jobs = queue.take_batch(20, Duration::ZERO)?;
    assert_eq!(queue.metrics()?.expired, 199);
    jobs.extend(queue.take_batch(200, Duration::ZERO)?);
    [10, 21, 199].into_iter().for_each(|offset| _ = act(&queue, at(offset), JobAction::Cancel));
    assert_eq!((cancelled(&late), cancelled(&jobs)), (vec![3, 10, 21, 199], vec![10, 21, 199]));
    for job in late.iter().chain(&jobs) {
        let (record, value) = (job.record(), values[job.offset() as usize].as_bytes());
        assert_eq!((record.key(), record.value()), (Some(&value[..value.len() / 2]), value));
    }

    queue.ack_all(jobs.extract_if(.., |job| job.offset() % 50 == 5))?;
    close(broker);
    assert!(jobs.iter().all(Delivery::is_cancelled));
    drop((late, jobs, queue));
    let queue = mailers(&open(&fs, &clock)).max_deliveries(9).build()?;
    let jobs = queue.take_batch(200, Duration::ZERO)?;
    let unfinished = (0..200).filter(|offset| ![3, 10, 21, 199].contains(offset) && offset % 50 != 5);
    // The close has taken back the second delivery of each.
    let deliveries = std::collections::BTreeMap::from_iter(jobs.iter().map(|job| (job.offset(), job.delivery_count())));
    assert_eq!(deliveries, unfinished.map(|offset| (offset, 2)).collect());
    Ok(())
}

#[test]
fn ambiguous_key_is_refused() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    ["orders", "returns"]
        .into_iter()
        .for_each(|name| enqueue(&small_topic(&broker, name), name, JobOptions::new().id("a")));
    let queue = mailers(&broker).topic("returns").build().expect("the queue opens");
    for (key, text) in [("a".into(), "2 unfinished jobs"), (at(0), "orders, returns")] {
        let error = queue.job(key, JobAction::Cancel).expect_err(text);
        assert!(error.is_invalid_input() && error.to_string().contains(text), "{error}");
    }
    act(&queue, JobKey::Position { topic: Some("returns".into()), partition: 0, offset: 0 }, JobAction::Cancel);
    assert_eq!(run_all(&queue), ["orders"]);
}

#[test]
fn id_stays_unique_until_its_job_has_finished() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    let send = |value| enqueue(&orders, value, JobOptions::new().id("a").unique_until_finished());
    send("first");
    take(&queue).release(FOREVER).expect("released");
    clock.advance(FOREVER - SECOND);
    send("duplicate");
    take_none(&queue);
    clock.advance(SECOND);
    assert_eq!(run_all(&queue), ["first"]);
    send("second");
    assert_eq!(run_all(&queue), ["second"]);
}

#[test]
fn paused_queue_delivers_nothing_also_after_a_power_cut() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let queue = with_jobs(&broker, 3);
    let running = take(&queue);
    queue.set_paused(true).expect("paused");
    take_none(&queue);
    running.ack().expect("a running job finishes");
    assert_eq!(take(&broker.queue("others").topic("orders").build().expect("a queue")).offset(), 0);

    let broker = open_on(&fs.crash(0));
    let queue = mailers(&broker).build().expect("the queue opens");
    let (woken, mut waiting) = (Arc::new(CountingWaker::default()), pin!(queue.take_async()));
    assert!(waiting.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&woken)))).is_pending());
    take_none(&queue);
    assert_eq!((queue.metrics().expect("known").is_paused, queue.metrics().expect("known").unfinished()), (true, 2));
    queue.set_paused(false).expect("resumed");
    wait_until("the take is woken", || woken.times() > 0);
    assert_eq!(block_on(waiting).expect("a take").offset(), 1);
}

#[test]
fn peek_filters_by_id_error_and_value() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    for number in 0..30 {
        enqueue(&orders, &format!("<{number}>"), JobOptions::new().id(format!("{}-{number}", number % 2)));
        let job = take(&queue).with_error(if number % 3 == 0 { "timeout" } else { "refused" });
        if number < 24 { job.retry() } else { job.reject() }.expect("settled");
    }
    let list = |filter| Vec::from_iter(queue.peek(filter).expect("listed").iter().map(|job| job.offset));
    let waiting = || JobFilter::new(JobState::Waiting);
    assert_eq!(list(waiting().limit(2)), [0, 1]);
    assert_eq!(list(waiting().id_prefix("1-").error_contains("time")), [3, 9, 15, 21]);
    assert_eq!(list(waiting().value_contains("<23>").limit(1)), [23]);
    assert_eq!(list(JobFilter::new(JobState::Dead).error_contains("time")), [24, 27]);
    assert_eq!(list(JobFilter::new(JobState::Ready)), [0; 0]);
}

#[test]
fn state_limit_warns_and_then_makes_dead_letters() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = builder_on(&fs).clock(clock.clone()).queue_state_limit(100).open().expect("the broker opens");
    let (orders, mut alerts) = (small_topic(&broker, "orders"), broker.alerts().expect("the alerts"));
    let queue = mailers(&broker).build().expect("the queue opens");
    let schedule = |count| {
        (0..count).for_each(|_| enqueue(&orders, "later", JobOptions::new().delay(MINUTE)));
        enqueue(&orders, "now", JobOptions::new());
        assert_eq!(run_all(&queue), ["now"]);
    };
    schedule(79);
    assert_eq!(problems(&mut alerts), [""; 0]);
    schedule(1);
    assert!(matches!(&problems(&mut alerts)[..], [warning] if warning.contains("queue_state_limit")));
    schedule(23);
    let dead = queue.peek(JobFilter::new(JobState::Dead)).expect("listed");
    assert_eq!(Vec::from_iter(dead.iter().map(|job| job.reason.as_deref())), [Some("state-limit"); 3]);
    assert!(queue.redrive(9).expect_err("no room").to_string().contains("queue_state_limit"));
    clock.advance(MINUTE);
    assert_eq!(run_all(&queue).len(), 100);
    assert_eq!((queue.redrive(9).expect("there is room"), run_all(&queue).len()), (3, 3));
}

#[test]
fn state_limit_lets_ids_expire_and_runs_one_of_several_refused_duplicates() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = builder_on(&fs).clock(clock.clone()).queue_state_limit(100).open().expect("the broker opens");
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    let send = |id: &str| enqueue(&orders, id, JobOptions::new().id(id).unique_for(MINUTE));
    numbered(0..100).iter().for_each(|id| send(id));
    ["refused"; 3].into_iter().for_each(send);
    assert_eq!(run_all(&queue), numbered(0..100));
    take_none(&queue);
    clock.advance(2 * MINUTE);
    send("later");
    assert_eq!(run_all(&queue), ["later"]);
    assert_eq!((queue.redrive(9).expect("there is room"), run_all(&queue)), (1, vec!["refused".into()]));
}

#[test]
fn duplicate_that_is_sent_while_no_worker_takes_is_dropped() {
    let ends: [fn(Delivery) -> headwater::Result<()>; _] = [
        Delivery::ack,
        |job| block_on(job.ack_async()),
        Delivery::reject,
        |job| Ok(job.ack_with(headwater::AtomicBatch::new())?),
    ];
    for end in ends {
        let broker = open_on(&simulated_fs());
        let mut producer =
            broker.topic("orders").partitions(2).create().and_then(|it| it.producer()).expect("a producer");
        let (queue, unique) =
            (mailers(&broker).build().expect("a queue"), JobOptions::new().id("a").unique_until_finished());
        let mut send = |partition| producer.produce(Record::new("v").partition(partition).job(&unique)).expect("sent");
        send(0);
        let job = take(&queue);
        send(1);
        end(job).expect("finished");
        take_none(&queue);
    }
}

#[test]
fn dead_job_stays_dead_while_another_has_its_id() {
    let broker = open_on(&simulated_fs());
    let (orders, mut alerts) = (small_topic(&broker, "orders"), broker.alerts().expect("the alerts"));
    let queue = mailers(&broker).build().expect("the queue opens");
    for (value, id) in [("first", "a"), ("other", "b")] {
        enqueue(&orders, value, JobOptions::new().id(id).unique_until_finished());
        take(&queue).reject().expect("dead-lettered");
    }
    enqueue(&orders, "second", JobOptions::new().id("a").unique_until_finished());
    let second = take(&queue);
    assert!(queue.job(at(0), JobAction::Redrive).expect_err("the ID is taken").to_string().contains("stays dead"));
    assert_eq!((queue.redrive(9).expect("redriven"), run_all(&queue)), (1, vec!["other".into()]));
    assert_eq!(problems(&mut alerts), ["a redrive has left 1 jobs dead, because other jobs have their IDs"]);
    second.ack().expect("an ack");
    assert_eq!((queue.redrive(9).expect("redriven"), run_all(&queue)), (1, vec!["first".into()]));
}

#[test]
fn id_names_a_newer_finished_job_before_an_older_dead_one() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, once) = (small_topic(&broker, "orders"), || JobOptions::new().id("a").unique_for(SECOND));
    enqueue(&orders, "first", once());
    let queue = mailers(&broker).build().expect("the queue opens");
    take(&queue).reject().expect("dead-lettered");
    clock.advance(MINUTE);
    enqueue(&orders, "second", once());
    take(&queue).ack().expect("an ack");
    clock.advance(MINUTE);
    for action in [JobAction::LookUp, JobAction::Redrive] {
        let job = act(&queue, "a", action);
        assert_eq!((job.state, job.offset, job.was_changed), (JobState::Finished, 1, false));
    }

    // The ID names a newer dead job also if the older one has died after it.
    enqueue(&orders, "third", once());
    take(&queue).reject().expect("dead-lettered");
    clock.advance(MINUTE);
    assert!(act(&queue, at(0), JobAction::Redrive).was_changed);
    take(&queue).reject().expect("dead-lettered");
    let job = act(&queue, "a", JobAction::LookUp);
    assert_eq!((job.state, job.offset), (JobState::Dead, 2));
}

#[test]
fn window_of_an_id_follows_a_postponed_job() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = open(&fs, &clock);
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    let send = |value| enqueue(&orders, value, JobOptions::new().id("a").unique_for(MINUTE));
    send("first");
    act(&queue, "a", JobAction::RunAfter(10 * MINUTE));
    clock.advance(11 * MINUTE - SECOND);
    send("duplicate");
    clock.advance(SECOND);
    send("second");
    assert_eq!(run_all(&queue), ["first", "second"]);
}

#[test]
fn oldest_of_several_dead_jobs_with_one_id_returns_first() {
    let broker = open_on(&simulated_fs());
    let mut producer = broker.topic("orders").partitions(3).create().and_then(|it| it.producer()).expect("a producer");
    let (queue, unique) =
        (mailers(&broker).build().expect("a queue"), JobOptions::new().id("a").unique_until_finished());
    for (value, partition) in numbered(0..3).iter().zip([2, 1, 0]) {
        producer.produce(Record::new(value).partition(partition).job(&unique)).expect("sent");
        take(&queue).reject().expect("dead-lettered");
    }
    for value in numbered(0..3) {
        assert_eq!((queue.redrive(9).expect("redriven"), run_all(&queue)), (1, vec![value]));
    }
}

#[test]
fn redrive_brings_back_as_many_jobs_as_the_state_limit_allows() {
    let (fs, clock) = (simulated_fs(), Clock::manual(NOW));
    let broker = builder_on(&fs).clock(clock.clone()).queue_state_limit(100).open().expect("the broker opens");
    let (orders, queue) = (small_topic(&broker, "orders"), mailers(&broker).build().expect("the queue opens"));
    (0..100).for_each(|_| enqueue(&orders, "later", JobOptions::new().delay(MINUTE)));
    numbered(0..300).iter().for_each(|id| enqueue(&orders, id, JobOptions::new().id(id)));
    (0..30).for_each(|_| take_none(&queue));
    clock.advance(MINUTE);
    assert_eq!(run_all(&queue).len(), 100);
    assert_eq!((queue.redrive(999).expect("each takes two entries"), run_all(&queue)), (50, numbered(0..50)));
}
