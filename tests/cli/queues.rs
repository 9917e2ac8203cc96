//! `headwater queues` shows the same jobs on a broker, in a free directory and in one that is in use.

use std::path::Path;
use std::time::Duration;

use headwater::codec::Utf8;
use headwater::{
    Acl, Backoff, Broker, Delivery, Job, JobOptions, Operation, Principal, Queue, Quota, QuotaEntity, Record, Resource,
    Start, StopHandle,
};
use serde_json::{Value, json};

use crate::follow::files;
use crate::parity::relay::{KAFKA_2_1, relay};
use crate::support::{directory, run};

const TIMEOUT: Duration = Duration::from_secs(120);
const HOUR: Duration = Duration::from_secs(3600);

/// The option that selects a command's target, and its value.
struct Target(&'static str, String);

impl Target {
    fn dir(path: &Path) -> Self {
        Self("--dir", path.to_str().expect("the path is UTF-8").into())
    }

    fn run(&self, line: &str) -> (i32, String, String) {
        run(&line.split(' ').chain([self.0, &self.1]).collect::<Vec<_>>())
    }

    #[track_caller]
    fn rows(&self, line: &str) -> Vec<Value> {
        let (code, out, errors) = self.run(&format!("{line} --json"));
        assert_eq!(code, 0, "{line}: {errors}");
        out.lines().map(|line| serde_json::from_str(line).expect("a JSON object")).collect()
    }

    /// Returns the lag of the queue `q`, and its ready, running, waiting and dead jobs.
    #[track_caller]
    fn counts(&self) -> Value {
        let queue = &self.rows("queues describe q")[0];
        ["lag", "ready", "running", "waiting", "dead"].iter().map(|name| queue[name].clone()).collect()
    }

    /// Returns the state and the value of each job that `peek` prints.
    #[track_caller]
    fn peek(&self, options: &str) -> Value {
        self.rows(&format!("queues peek q{options}")).iter().map(|job| json!([job["state"], job["value"]])).collect()
    }
}

fn take(queue: &Queue) -> Delivery {
    queue.take(TIMEOUT).expect("the queue is open").expect("a job")
}

fn open_queue(broker: &Broker, name: &str) -> Queue {
    broker.queue(name).topic("jobs").dead_letter("dead").visibility_timeout(HOUR).build().expect("a queue")
}

/// Gives the queue `q` jobs in every state, and returns it with its running job. The queue `other` shares its topics.
fn fill(broker: &Broker) -> (Queue, Delivery) {
    let mut jobs = broker.topic("jobs").create().expect("a topic").producer().expect("a producer");
    jobs.send_batch(&["held", "done", "bad", "retried", "done", "next"].map(Record::new)).expect("sent");
    take(&open_queue(broker, "other")).reject().expect("rejected");
    let queue = open_queue(broker, "q");
    let held = take(&queue);
    take(&queue).ack().expect("acked");
    take(&queue).reject().expect("rejected");
    take(&queue).retry_after(HOUR).expect("retried");
    take(&queue).ack().expect("acked");
    // The queue has not looked at these yet.
    let later = Record::new("later").header("headwater.job.delay", "7200000");
    jobs.send_batch(&[later, Record::new("last")]).expect("sent");
    (queue, held)
}

#[test]
fn directory_and_library_agree_on_the_dead_jobs_after_each_short_run() {
    let dir = directory();
    let local = Target::dir(dir.path());
    let mut dead = std::collections::BTreeSet::new();
    for (number, step) in "dodsdrdosdxdRdsx".chars().enumerate() {
        let broker = Broker::open(dir.path()).unwrap();
        let mut jobs = broker.topic("jobs").open_or_create().unwrap().producer().unwrap();
        let (queue, value) = (open_queue(&broker, "q"), format!("{number:02}"));
        match step {
            // A job dies: with its letter, or so that a later run has to write that.
            'd' | 's' => {
                jobs.produce(Record::new(&value)).unwrap();
                let last = broker.queue("q").topic("jobs").dead_letter("dead").max_deliveries(1).build().unwrap();
                let job = take(&last);
                if step == 'd' {
                    job.reject().unwrap()
                } else {
                    drop(job)
                }
                dead.insert(value);
            }
            // Another queue with the same dead-letter topic fails its jobs.
            'o' => {
                let other = open_queue(&broker, "other");
                other.take_batch(99, TIMEOUT).unwrap().into_iter().for_each(|job| job.reject().unwrap());
            }
            'x' => {
                let first = queue.peek(headwater::JobFilter::new(headwater::JobState::Dead)).unwrap().remove(0);
                queue.job(&first, headwater::JobAction::Cancel).unwrap();
                assert!(dead.remove(std::str::from_utf8(first.value.as_deref().unwrap()).unwrap()));
            }
            _ => {
                for _ in 0..queue.redrive(if step == 'r' { 1 } else { 99 }).unwrap() {
                    let job = take(&queue);
                    assert!(dead.remove(std::str::from_utf8(job.record().value()).unwrap()));
                    job.ack().unwrap();
                }
                assert!(step == 'r' || dead.is_empty(), "{dead:?}");
            }
        }
        let check = |when: &str| {
            let listed = local.rows("queues peek q --state dead");
            let listed = listed.iter().map(|job| job["value"].as_str().unwrap().to_owned());
            let found = (std::collections::BTreeSet::from_iter(listed), &local.counts()[4]);
            assert_eq!(found, (dead.clone(), &json!(dead.len())), "step {number}, {when}");
        };
        assert_eq!(queue.peek(headwater::JobFilter::new(headwater::JobState::Dead)).unwrap().len(), dead.len());
        check("in use");
        broker.close(TIMEOUT).unwrap();
        check("closed");
    }
}

#[test]
fn broker_and_directories_show_the_same_jobs() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let (queue, held) = fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let (remote, local) = (Target("--broker", port.addr().to_string()), Target::dir(dir.path()));
    let jobs = |held: Value| {
        json!([
            ["ready", "next"],
            ["ready", "last"],
            [held, "held"],
            ["waiting", "retried"],
            ["waiting", "later"],
            ["dead", "bad"]
        ])
    };

    let table = "\
QUEUE  LAG  READY  RUNNING  WAITING  DEAD  WORKERS  TOPICS  OLDEST-JOB
other    7      6        0        1     1        0  jobs    ?
q        5      2        1        2     1        1  jobs    ";
    let (code, out, errors) = remote.run("queues list");
    assert!(code == 0 && errors.is_empty() && out.starts_with(table) && out.ends_with("s\n"), "{out}{errors}");
    assert_eq!(remote.peek(""), jobs(json!("running")));
    assert_eq!(remote.peek(" --state ready,waiting -n 1"), json!([["ready", "next"], ["waiting", "retried"]]));
    let dead = &remote.rows("queues peek q --state dead")[0];
    assert_eq!((&dead["topic"], &dead["reason"], &dead["deliveries"]), (&json!("dead"), &json!("rejected"), &json!(1)));
    assert!(dead["position"].as_str().is_some_and(|position| position.starts_with("jobs:0:")), "{dead}");
    assert_eq!(remote.rows("groups describe q")[0]["lag"], 5);

    // The files cannot tell whether the job that was delivered is still running.
    assert_eq!((local.counts(), local.peek("")), (json!([5, 2, null, 2, 1]), jobs(Value::Null)));
    let (code, out, errors) = local.run("queues list");
    assert!(code == 0 && out.contains("q        5      2  ?              2     1  ?"), "{out}");
    assert!(errors.contains("do not show running jobs"), "{errors}");
    let group = &local.rows("groups describe q")[0];
    assert_eq!((&group["lag"], &group["members_unknown"]), (&json!(5), &json!(true)));
    for line in ["queues redrive q", "queues purge q --state ready", "queues show q --id a", "queues pause q"] {
        let (code, _, errors) = local.run(line);
        assert!(code == 4 && errors.contains("connect to it with `--broker"), "{line}: {errors}");
    }

    // Peeking has counted no delivery.
    let next = take(&queue);
    assert_eq!((next.record().value(), next.delivery_count()), (&b"next"[..], 1));
    next.ack().unwrap();
    held.ack().unwrap();
    drop(queue);
    assert_eq!(remote.counts(), json!([3, 1, 0, 2, 1]));
    port.close(TIMEOUT).unwrap();
    broker.close(TIMEOUT).unwrap();
    assert_eq!(local.counts(), json!([3, 1, 0, 2, 1]));
    assert_eq!(local.rows("groups describe q")[0]["lag"], 3);
}

#[test]
fn reading_a_directory_in_use_writes_nothing() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    drop(fill(&broker));
    broker.group("billing").reset(Start::Offset(6), ["jobs"]).unwrap();
    broker.close(TIMEOUT).unwrap();
    // A broker that has opened no topic holds the lock, and writes nothing itself.
    let _idle = Broker::builder().data_dir(dir.path()).housekeeping_interval(HOUR).open().unwrap();
    let (before, local) = (files(dir.path()), Target::dir(dir.path()));
    assert_eq!(local.rows("queues list").len(), 2);
    assert_eq!(local.peek(" --state dead"), json!([["dead", "bad"]]));
    let lags: Value = local.rows("groups describe").iter().map(|row| json!([row["group"], row["lag"]])).collect();
    assert_eq!(lags, json!([["billing", 2], ["other", 7], ["q", 5]]));
    assert_eq!([local.run("groups describe nobody").0, local.run("queues peek billing").0], [3, 3]);
    let changed = Vec::from_iter(files(dir.path()).into_iter().filter(|(path, bytes)| before.get(path) != Some(bytes)));
    assert!(files(dir.path()) == before, "a command has changed {:?}", Vec::from_iter(changed.iter().map(|it| &it.0)));
}

#[test]
fn purge_drops_only_the_given_states_and_spares_running_jobs() {
    let broker = Broker::in_memory().unwrap();
    let (queue, held) = fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    assert_eq!([remote.run("queues purge q").0, remote.run("queues purge q --state running").0], [2, 2]);
    let purged = json!({"queue": "q", "done": "purged", "state": "ready", "jobs": 2});
    assert_eq!(remote.rows("queues purge q --state ready"), [purged]);
    assert_eq!(remote.counts(), json!([3, 0, 1, 2, 1]));
    let jobs: Value = remote.rows("queues purge q --state dead,waiting").iter().map(|it| it["jobs"].clone()).collect();
    assert_eq!((jobs, remote.counts()), (json!([2, 1]), json!([1, 0, 1, 0, 0])));
    held.ack().unwrap();
    assert!(queue.take(Duration::ZERO).unwrap().is_none());
    assert_eq!(queue.redrive(u64::MAX).unwrap(), 0);
    let other = &remote.rows("queues describe other")[0];
    assert_eq!((&other["lag"], &other["dead"]), (&json!(7), &json!(1)));
}

#[test]
fn closed_queue_is_redriven_and_purged_in_a_free_directory() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let (queue, held) = fill(&broker);
    held.reject().unwrap();
    drop(queue);
    broker.close(TIMEOUT).unwrap();
    let local = Target::dir(dir.path());
    assert_eq!(local.run("queues purge q --state ready").1, "ready jobs of queue q purged: 2\n");
    assert_eq!(local.run("queues redrive q -n 1").1, "dead letters of queue q redriven: 1\n");
    assert_eq!(local.peek(" --state ready,dead"), json!([["ready", "bad"], ["dead", "held"]]));
    assert_eq!(local.rows("queues peek q --state ready")[0]["offset"], 2);
    assert_eq!([(); 2].map(|()| local.rows("queues redrive q")[0]["jobs"].clone()), [1, 0]);
    assert_eq!(local.counts(), json!([4, 2, 0, 2, 0]));

    let broker = Broker::open(dir.path()).unwrap();
    let jobs = open_queue(&broker, "q").take_batch(10, TIMEOUT).unwrap();
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| job.record().value())), [&b"bad"[..], b"held"]);
}

#[test]
fn purge_leaves_out_a_former_topic_and_a_redrive_returns_a_job_to_it() {
    let broker = Broker::in_memory().unwrap();
    for topic in ["former", "events"] {
        broker.topic(topic).create().unwrap().producer().unwrap().produce(Record::new(topic)).unwrap();
    }
    broker.topic("jobs").create().unwrap();
    take(&broker.queue("q").topic("former").dead_letter("dead").build().unwrap()).reject().unwrap();
    broker.group("q").reset(Start::Earliest, ["events"]).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    assert_eq!(remote.rows("queues purge q --state ready")[0]["jobs"], 0);

    let queue = open_queue(&broker, "q");
    broker.topic("former").open().unwrap().producer().unwrap().produce(Record::new("for others")).unwrap();
    assert_eq!(remote.rows("queues purge q --state ready")[0]["jobs"], 0);
    assert_eq!(remote.rows("queues redrive q")[0]["jobs"], 1);
    assert_eq!(queue.metrics().expect("known").unfinished(), 0);
    assert_eq!(broker.queue("q").topic("former").build().unwrap().metrics().expect("known").ready, 2);
}

#[test]
fn lag_without_a_commit_counts_from_where_the_group_would_continue() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let mut events = broker.topic("events").partitions(2).create().unwrap().producer().unwrap();
    let mut send = |partition| _ = events.produce(Record::new("event").partition(partition)).unwrap();
    [1, 1, 1].into_iter().for_each(&mut send);
    let mut consumer = broker.consumer("g", Start::Latest).topics(["events"]).build().unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_none());
    let port = broker.listen("127.0.0.1:0").unwrap();
    assert_eq!(Target("--broker", port.addr().to_string()).rows("groups describe g")[1]["lag"], 0);
    send(0);
    consumer.poll(TIMEOUT).unwrap().unwrap().commit().unwrap();
    drop(consumer);
    send(1);
    let lag = |target: &Target| {
        let row = &target.rows("groups describe g")[1];
        json!([row["committed"], row["lag"]])
    };
    let local = Target::dir(dir.path());
    assert_eq!(lag(&Target("--broker", port.addr().to_string())), json!([null, 1]));
    let kafka = Target("--broker", relay(port.addr(), KAFKA_2_1, &[]).to_string());
    assert_eq!(kafka.rows("groups describe g").len(), 1, "a partition whose lag is unknown is left out");
    assert_eq!(lag(&local), json!([null, 1]));
    port.close(TIMEOUT).unwrap();
    broker.close(TIMEOUT).unwrap();
    assert_eq!(lag(&local), json!([null, 1]));
}

/// Returns a broker's listener, and the queue `q`, whose only job is a dead letter with these `headers`.
fn with_dead_letter(broker: &Broker, headers: &[(&str, &str)]) -> (headwater::Listener, Queue) {
    let job = headers.iter().fold(Record::new("job"), |job, (name, value)| job.header(name, value));
    broker.topic("jobs").create().expect("a topic").producer().expect("a producer").produce(job).expect("sent");
    let queue = broker.queue("q").topic("jobs").dead_letter("dead").max_deliveries(1).build().expect("a queue");
    run_until_dead(&queue, 1);
    (broker.listen("127.0.0.1:0").expect("a port"), queue)
}

/// Fails every delivery until the queue has written `letters` dead letters.
fn run_until_dead(queue: &Queue, letters: u64) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while queue.metrics().expect("known").dead_lettered < letters {
        assert!(std::time::Instant::now() < deadline, "there is no dead letter");
        if let Some(job) = queue.take(Duration::from_millis(10)).expect("the queue is open") {
            job.retry_after(Duration::ZERO).expect("retried");
        }
    }
}

#[test]
fn dead_job_is_shown_with_its_priority() {
    let broker = Broker::in_memory().unwrap();
    let (port, _queue) = with_dead_letter(&broker, &[("headwater.job.priority", "-7"), ("headwater.job.at", "soon")]);
    assert_eq!(Target("--broker", port.addr().to_string()).rows("queues peek q")[0]["priority"], -7);
}

#[test]
fn table_explains_the_reason_and_json_has_the_value_of_the_header() {
    let broker = Broker::in_memory().unwrap();
    let (port, _queue) = with_dead_letter(&broker, &[]);
    let remote = Target("--broker", port.addr().to_string());
    assert_eq!(remote.rows("queues peek q")[0]["reason"], "retried");
    let table = remote.run("queues peek q").1;
    assert!(table.contains("no deliveries left (failed)"), "{table}");
}

#[test]
fn due_time_beyond_the_calendar_is_a_number_only_in_json() {
    let broker = Broker::in_memory().unwrap();
    let mut jobs = broker.topic("jobs").create().unwrap().producer().unwrap();
    jobs.produce(Record::new("job").job(&JobOptions::new().id("never").delay(Duration::MAX))).unwrap();
    let (_queue, port) = (open_queue(&broker, "q"), broker.listen("127.0.0.1:0").unwrap());
    let remote = Target("--broker", port.addr().to_string());
    for line in ["queues peek q", "queues show q --id never"] {
        let table = remote.run(line).1;
        assert!(table.contains("after 9999-12-30T22:00:00Z"), "{table}");
        let due = &remote.rows(line)[0]["due"];
        assert!(due.as_str().is_some_and(|millis| millis.parse::<i64>().is_ok()), "{due}");
    }
}

#[test]
fn redriven_job_with_an_invalid_option_does_not_run() {
    let broker = Broker::in_memory().unwrap();
    let (port, queue) = with_dead_letter(&broker, &[("headwater.job.delay", "2h")]);
    let remote = Target("--broker", port.addr().to_string());
    let (code, _, errors) = remote.run("queues redrive q");
    run_until_dead(&queue, 2);
    assert_eq!((code, queue.metrics().expect("known").delivered), (0, 0));
    assert!(errors.contains("become dead letters again"), "{errors}");
    assert_eq!(remote.rows("queues peek q")[0]["reason"], "invalid-header");
}

#[test]
fn list_of_groups_counts_the_workers_of_a_queue() {
    let broker = Broker::in_memory().unwrap();
    broker.topic("jobs").create().unwrap();
    let (queue, port) = (open_queue(&broker, "q"), broker.listen("127.0.0.1:0").unwrap());
    let members = || Target("--broker", port.addr().to_string()).rows("groups list")[0]["members"].clone();
    assert_eq!(members(), 1);
    drop(queue);
    assert_eq!(members(), 0);
}

#[test]
fn duplicates_that_the_queue_has_not_read_are_no_lag() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let mut jobs = broker.topic("jobs").partitions(2).create().unwrap().producer().unwrap();
    let job = |id, partition| Record::new("job").header("headwater.job.id", id).partition(partition);
    jobs.produce(job("done", 0)).unwrap();
    take(&open_queue(&broker, "q")).ack().unwrap();
    jobs.send_batch(&[job("done", 1), job("a", 0), job("a", 0), job("b", 0), job("b", 1), job("c", 1)]).unwrap();
    jobs.produce(job("c", 1).header("headwater.job.delay", "3600000")).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let assert_three_jobs = || {
        let (described, snapshot) = (broker.group("q").describe().unwrap(), broker.snapshot().unwrap());
        assert_eq!([described.lag(), snapshot.groups[0].lag()], [3, 3]);
        for target in [Target("--broker", port.addr().to_string()), Target::dir(dir.path())] {
            let (counts, partitions) = (target.counts(), target.rows("groups describe q"));
            assert_eq!([&counts[0], &counts[1], &counts[3]], [3, 3, 0]);
            assert_eq!(partitions.iter().map(|row| row["lag"].as_u64().unwrap()).sum::<u64>(), 3);
            assert_eq!(target.rows("queues peek q").len(), 3);
        }
    };
    assert_three_jobs();
    let queue = open_queue(&broker, "q");
    assert_eq!(queue.metrics().expect("known").unfinished(), 3);
    assert_three_jobs();
}

#[test]
fn purge_reaches_the_jobs_behind_a_full_window() {
    let broker = Broker::in_memory().unwrap();
    let mut jobs = broker.topic("jobs").create().unwrap().producer().unwrap();
    jobs.send_batch(&["held", "dropped", "a", "b"].map(Record::new)).unwrap();
    let queue = broker.queue("q").topic("jobs").max_in_flight(2).visibility_timeout(HOUR);
    let queue = queue.backoff(Backoff::exponential(HOUR, HOUR)).build().unwrap();
    let held = take(&queue);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    // The backoff of a dropped job is not stored.
    drop(take(&queue));
    assert_eq!(remote.counts(), json!([4, 2, 1, 1, 0]));
    let also_held = take(&queue);
    assert_eq!(remote.rows("queues purge q --state ready")[0]["jobs"], 1);
    queue.ack_all([held, also_held]).unwrap();
    assert!(queue.take(Duration::ZERO).unwrap().is_none());
    assert_eq!(remote.peek(""), json!([["waiting", "dropped"]]));
}

#[test]
fn typed_worker_is_listed_and_its_error_is_shown() {
    let broker = Broker::in_memory().unwrap();
    let mut jobs = broker.topic("jobs").create().unwrap().producer().unwrap();
    jobs.send_batch(&["bad", "look"].map(Record::new)).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    let queue = broker.queue("q").topic("jobs").dead_letter("dead").max_deliveries(1).build().unwrap();
    let (stop, seen) = (StopHandle::new(), std::sync::OnceLock::new());
    let handle = |job: Job<String>| -> headwater::JobResult {
        if *job == "bad" {
            return Err("no such mailbox".into());
        }
        stop.stop();
        seen.get_or_init(|| remote.rows("queues describe q")[0]["workers"].clone());
        Ok(())
    };
    queue.worker(Utf8).name("mailer").concurrency(1).until(&stop).run(handle).unwrap();
    assert_eq!(seen.get(), Some(&json!([{"name": "mailer", "type": "typed", "concurrency": 1, "running": 1}])));
    assert_eq!(remote.rows("queues peek q")[0]["error"], "no such mailbox");
    assert!(remote.run("queues peek q").1.contains("no such mailbox  bad"));
}

#[test]
fn parked_jobs_are_shown_in_their_order_after_they_have_left_the_topic() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let mut jobs = broker.topic("jobs").create().unwrap().producer().unwrap();
    let [late, soon] = [3, 2].map(|hours| JobOptions::new().delay(hours * HOUR));
    let (urgent, large) = (JobOptions::new().priority(5), "x".repeat(3000));
    let mut records = vec![Record::new("late").job(&late); 20_000];
    records.extend([Record::new(&large).job(&soon), Record::new("plain"), Record::new("urgent").job(&urgent)]);
    records.push(Record::new("urgent").job(&urgent));
    jobs.send_batch(&records).unwrap();
    let queue = open_queue(&broker, "q");
    take(&queue).ack().unwrap();
    let deadline = std::time::Instant::now() + TIMEOUT;
    // The committed offset passes a job once its record is copied.
    while broker.group("q").offsets().unwrap()[0].offset <= 20_000 {
        assert!(std::time::Instant::now() < deadline, "the jobs were not copied");
        queue.take_batch(2, Duration::ZERO).unwrap().into_iter().for_each(|job| job.release(Duration::ZERO).unwrap());
    }
    let port = broker.listen("127.0.0.1:0").unwrap();
    for target in [Target("--broker", port.addr().to_string()), Target::dir(dir.path())] {
        assert_eq!(
            target.peek(" -n 2"),
            json!([["ready", "urgent"], ["ready", "plain"], ["waiting", large], ["waiting", "late"]])
        );
        let counts = target.counts();
        assert_eq!([&counts[0], &counts[1], &counts[3]], [20_003, 2, 20_001]);
    }
    // A reset to the end discards the waiting jobs.
    drop(queue);
    broker.group("q").reset(Start::Latest, ["jobs"]).unwrap();
    assert_eq!(Target::dir(dir.path()).counts(), json!([0, 0, null, 0, 0]));
}

#[test]
fn each_command_needs_its_permissions() {
    use Operation::{Delete, Describe, Read, Write};
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    let _open = fill(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    let (q, jobs, dead) = (Resource::group("q"), Resource::topic("jobs"), Resource::topic("dead"));
    let cases: [(&str, &[(Operation, &Resource<'_>)]); 13] = [
        ("describe q", &[(Describe, &q), (Describe, &jobs)]),
        ("peek q --state ready", &[(Describe, &q), (Read, &jobs)]),
        ("peek q --state dead", &[(Describe, &q), (Describe, &jobs), (Read, &dead)]),
        ("peek q --state dead --value b", &[(Describe, &q), (Describe, &jobs), (Read, &dead)]),
        ("show q --position 0:2", &[(Describe, &q), (Read, &jobs), (Read, &dead)]),
        ("run q --position 0:3", &[(Read, &q), (Read, &jobs), (Read, &dead)]),
        ("cancel q --position 0:3", &[(Read, &q), (Read, &jobs), (Read, &dead)]),
        ("pause q", &[(Read, &q), (Read, &jobs)]),
        ("resume q", &[(Read, &q), (Read, &jobs)]),
        ("redrive q --position 0:2", &[(Read, &q), (Read, &jobs), (Write, &jobs), (Read, &dead)]),
        ("redrive q", &[(Read, &q), (Write, &jobs), (Read, &dead)]),
        ("purge q --state ready", &[(Delete, &q), (Read, &jobs)]),
        ("purge q --state dead", &[(Delete, &q), (Describe, &jobs), (Read, &dead)]),
    ];
    for (line, grants) in cases {
        // Each grant is lowered in turn, and the last round has them all.
        for lowered in 0..=grants.len() {
            broker.acls().remove(|_| true).unwrap();
            let acls = grants.iter().enumerate().filter_map(|(at, (operation, resource))| {
                let operation = if at == lowered { (*operation != Describe).then_some(Describe)? } else { *operation };
                Some(Acl::allow(Principal::anonymous(), operation, (*resource).clone()))
            });
            broker.acls().add(acls).unwrap();
            let (code, _, errors) = remote.run(&format!("queues {line}"));
            assert_eq!(code, if lowered == grants.len() { 0 } else { 7 }, "{line}, without grant {lowered}: {errors}");
        }
    }
    assert_eq!(Vec::from_iter(remote.rows("queues list").iter().map(|row| row["queue"].clone())), ["q"]);
}

#[test]
fn unknown_queue_and_foreign_broker_are_explained() {
    let broker = Broker::in_memory().unwrap();
    broker.topic("jobs").create().unwrap();
    broker.group("billing").reset(Start::Earliest, ["jobs"]).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    for line in [
        "describe billing",
        "peek nobody",
        "redrive nobody",
        "purge billing --state ready",
        "cancel billing --id a",
        "pause nobody",
    ] {
        let (code, _, errors) = Target("--broker", port.addr().to_string()).run(&format!("queues {line} --json"));
        assert!(code == 3 && errors.contains("unknown_queue"), "{line}: {errors}");
    }
    let kafka = Target("--broker", relay(port.addr(), KAFKA_2_1, &[]).to_string());
    let (code, _, errors) = kafka.run("queues list");
    assert!(code == 1 && errors.contains("the broker is not Headwater"), "{errors}");
}

#[test]
fn peek_prints_jobs_as_text_and_cuts_large_ones() {
    let broker = Broker::in_memory().unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    topic.alter(|config| config.max_message_bytes = 4 << 20).unwrap();
    let mut jobs = topic.producer().unwrap();
    jobs.produce(Record::new("\u{1b}[2J\nx")).unwrap();
    (0..5).for_each(|_| _ = jobs.produce(Record::new(&"é".repeat(1 << 20))).unwrap());
    let _queue = open_queue(&broker, "q");
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    let (code, out, errors) = remote.run("queues peek q");
    assert!(code == 0 && out.contains("\\u{1b}[2J\\nx") && out.len() < 2000, "{out}{errors}");
    assert!(errors.contains("the list of ready jobs ends at 4 MiB"), "{errors}");
    let truncated = Vec::from_iter(remote.rows("queues peek q").iter().map(|job| job["truncated"].clone()));
    assert_eq!(truncated, [false, true, true, true]);
}

/// Text that would clear the terminal if it were printed as it is.
const CLEAR: &str = "\u{1b}[2J";

/// Gives the queue `q` the jobs `dead`, `failed`, `later` and `ready`, each with its value as its ID, and a fifth whose
/// ID, value and error have control characters.
fn fill_with_ids(broker: &Broker) {
    let job = |id| Record::new(id).header("headwater.job.id", id);
    let later = job("later").header("headwater.job.delay", "7200000");
    let mut jobs = broker.topic("jobs").create().expect("a topic").producer().expect("a producer");
    jobs.send_batch(&[job("dead"), job("failed"), later, job("ready"), job(CLEAR)]).expect("sent");
    let queue = open_queue(broker, "q");
    take(&queue).with_error("no such user").reject().expect("rejected");
    take(&queue).with_error("the server is busy").retry_after(HOUR).expect("retried");
    let ready = take(&queue);
    take(&queue).with_error(format!("{CLEAR}\nx")).retry_after(3 * HOUR).expect("retried");
    ready.release(Duration::ZERO).expect("released");
}

/// Runs `test` on a free directory and on a broker, each with the jobs of [`fill_with_ids`].
fn on_directory_and_broker(test: impl Fn(&Target)) {
    let dir = directory();
    let broker = Broker::open(dir.path()).expect("a broker");
    fill_with_ids(&broker);
    broker.close(TIMEOUT).expect("closed");
    test(&Target::dir(dir.path()));
    let broker = Broker::in_memory().expect("a broker");
    fill_with_ids(&broker);
    let port = broker.listen("127.0.0.1:0").expect("a port");
    test(&Target("--broker", port.addr().to_string()));
}

#[test]
fn one_job_is_shown_rescheduled_redriven_and_cancelled() {
    on_directory_and_broker(|target| {
        let job = |line: &str| {
            let job = &target.rows(&format!("queues {line}"))[0];
            json!([job["state"], job["offset"], job["id"], job["deliveries"], job["error"]])
        };
        let (busy, due) = ("the server is busy", |line| target.rows(line)[0]["due"].clone());
        assert_eq!(job("show q --id dead"), json!(["dead", 0, "dead", 1, "no such user"]));
        assert_eq!(job("show q --position jobs:0:1"), json!(["waiting", 1, "failed", 1, busy]));
        assert_eq!(job("peek q --error busy"), json!(["waiting", 1, "failed", 1, busy]));
        assert_eq!(target.peek(" --id-prefix la"), json!([["waiting", "later"]]));
        assert_eq!(target.peek(" --value ead"), json!([["ready", "ready"], ["dead", "dead"]]));

        assert_eq!(job("run q --id failed"), json!(["ready", 1, "failed", 1, busy]));
        assert_eq!(job("run q --id failed")[0], "ready");
        assert_eq!(job("run q --position 0:3 --delay 10m"), json!(["waiting", 3, "ready", 0, null]));
        let set = due("queues run q --id later --at 2100-06-01T08:30");
        assert!(set.as_str().is_some_and(|due| due.starts_with("2100-06-01T08:30:00")), "{set}");
        assert_eq!(due("queues show q --id later"), set);
        assert_eq!(job("redrive q --id dead"), json!(["ready", 0, "dead", 0, null]));
        assert_eq!(job("cancel q --id later"), json!(["cancelled", 2, "later", 0, null]));
        assert_eq!(job("show q --position 0:2"), json!(["finished", 2, null, null, null]));
        assert_eq!(target.counts(), json!([4, 2, 0, 2, 0]));

        for (command, done) in [("pause", "paused"), ("pause", "paused"), ("resume", "resumed")] {
            assert_eq!(target.run(&format!("queues {command} q")).1, format!("queue q {done}\n"));
            let shown = ["queues list", "queues describe q"].map(|line| target.rows(line)[0]["paused"].clone());
            assert_eq!(shown, [done == "paused"; 2]);
            assert_eq!(target.run("queues list").2.contains("the queue is paused"), done == "paused");
        }
    });
}

#[test]
fn bad_job_commands_change_nothing_and_job_text_stays_text() {
    on_directory_and_broker(|target| {
        for (line, expected, words) in [
            ("show q", 2, "--id"),
            ("cancel q --id ready --position 0:3", 2, "cannot be used with"),
            ("cancel q --position 3", 2, "such as 0:42"),
            ("cancel q --position 0:-1", 2, "such as 0:42"),
            ("cancel q --position other:0:3", 2, "one of the queue's topics: jobs"),
            ("run q --id ready --at 2100-01-01 --delay 1m", 2, "cannot be used with"),
            ("run q --id ready --at soon", 2, "--at"),
            ("redrive q --id dead -n 1", 2, "cannot be used with"),
            ("cancel q --id nobody", 3, "has no such job"),
            ("cancel q --position 0:5", 3, "has no such job"),
            ("cancel q --position 1:0", 3, "has no such job"),
            ("run q --id dead", 4, "the job is dead"),
            ("redrive q --id failed", 4, "the job is waiting"),
        ] {
            let (code, out, errors) = target.run(&format!("queues {line}"));
            assert!(code == expected && out.is_empty() && errors.contains(words), "{line}: {code}: {errors}");
        }
        assert_eq!(target.counts(), json!([4, 1, 0, 3, 1]));
        for (line, copies) in [("peek q --error x", 3), ("show q --position 0:4", 3), ("cancel q --position 0:4", 3)] {
            let (code, out, errors) = target.run(&format!("queues {line}"));
            assert!(code == 0 && !out.contains('\u{1b}') && out.lines().count() == 2, "{line}: {out}{errors}");
            assert_eq!(out.matches("\\u{1b}[2J").count(), copies, "{out}");
        }
    });
}

#[test]
fn commands_that_move_jobs_need_a_quota() {
    let broker = Broker::in_memory().unwrap();
    fill_with_ids(&broker);
    let port = broker.listen("127.0.0.1:0").unwrap();
    let remote = Target("--broker", port.addr().to_string());
    let (no_fetch, no_produce) =
        (Quota { fetch_bytes: Some(0), ..Quota::default() }, Quota { produce_bytes: Some(0), ..Quota::default() });
    for (quota, refused, allowed) in [
        (no_fetch, ["peek q", "show q --id ready"], "describe q"),
        (no_produce, ["redrive q", "redrive q --id dead"], "show q --id dead"),
    ] {
        broker.quotas().set(QuotaEntity::Principal(Some(Principal::anonymous())), quota).unwrap();
        for line in refused {
            let (code, out, errors) = remote.run(&format!("queues {line}"));
            assert!(code != 0 && out.is_empty() && errors.contains("quota"), "{line}: {code}: {errors}");
        }
        remote.rows(&format!("queues {allowed}"));
    }
    assert_eq!(remote.counts()[4], 1);
}
