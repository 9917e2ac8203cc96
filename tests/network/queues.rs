//! The lag of a queue is the number of its unfinished jobs, in the API, the metrics, the commands and the web UI.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{
    Acl, Alert, Broker, ClusterConfig, Delivery, JobAction, JobKey, JobOptions, LagThreshold, Operation, Principal,
    Queue, Quota, QuotaEntity, Record, Resource, Timestamp, Topic,
};
use serde_json::{Value, json};

use crate::cli::run;
use crate::client::Client;
use crate::dashboard::{api_ok, api_response};
use crate::job_client::{JobClient, Verdict};
use crate::observe::ask;
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, close, directory, wait_until};
use crate::transactions::TransactionalProducer;

const HOUR: Duration = Duration::from_secs(3600);

fn open_queue(broker: &Broker) -> Queue {
    broker.queue("q").topic("jobs").dead_letter("dead").visibility_timeout(9 * HOUR).build().expect("a queue")
}

fn take(queue: &Queue) -> Delivery {
    queue.take(TEST_TIMEOUT).expect("the queue is open").expect("a job")
}

fn send(topic: &Topic, records: &[Record<'_>]) {
    topic.producer().expect("a producer").send_batch(records).expect("sent");
}

/// Runs a command with `--json`, and returns its rows. `target` is `--dir DIR` or `--broker ADDRESS`.
#[track_caller]
pub(crate) fn rows(target: &str, line: &str) -> Vec<Value> {
    let (code, out, errors) = run(&format!("{line} --json {target}").split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{line}: {errors}");
    out.lines().map(|line| serde_json::from_str(line).expect("a JSON object")).collect()
}

pub(crate) fn at(address: SocketAddr) -> String {
    format!("--broker {address}")
}

fn sum_of_lags(rows: &[Value]) -> u64 {
    rows.iter().map(|row| row["lag"].as_u64().expect("a lag")).sum()
}

/// Returns the lag of a queue's description, and its ready, running, waiting and dead jobs.
fn counts(queue: &Value) -> Value {
    ["lag", "ready", "running", "waiting", "dead"].iter().map(|name| queue[name].clone()).collect()
}

fn snapshot_lag(broker: &Broker) -> u64 {
    broker.snapshot().expect("a snapshot").groups.iter().map(|group| group.lag()).sum()
}

/// Asserts that every place that shows the lag of the queue `q` shows `expected`.
#[track_caller]
fn assert_lag(broker: &Broker, dir: &std::path::Path, expected: u64) {
    let (kafka, page) =
        (broker.listen("127.0.0.1:0").expect("a port"), broker.dashboard("127.0.0.1:0").expect("a port"));
    let metrics = broker.serve_metrics("127.0.0.1:0").expect("a port");
    let targets = [at(kafka.addr()), format!("--dir {}", dir.display())];
    let described = broker.group("q").describe().expect("a group").lag();
    let scraped = ask(metrics.addr(), b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let samples = scraped.lines().filter(|line| line.starts_with("kafka_consumergroup_lag{"));
    let scraped = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum();
    let pages = ["group?name=q", "queue?name=q"].map(|path| sum_of_lags(&[api_ok(page.addr(), path)]));
    let commands = targets.map(|it| ["groups describe q", "queues list"].map(|line| sum_of_lags(&rows(&it, line))));
    assert_eq!(
        (described, snapshot_lag(broker), scraped, pages, commands),
        (expected, expected, expected, [expected; 2], [[expected; 2]; 2])
    );
}

#[test]
fn backlog_of_a_channel_is_the_same_everywhere() -> anyhow::Result<()> {
    let (dir, clock) = (directory(), Clock::manual(Timestamp(1_000_000)));
    let broker = Broker::builder().data_dir(dir.path()).clock(clock.clone()).open()?;
    let (kafka, page) = (broker.listen("127.0.0.1:0")?, broker.dashboard("127.0.0.1:0")?);
    let channel = broker.channel("q", headwater::codec::Utf8).memory_first(1 << 20, HOUR).max_bytes(2 << 20);
    let (sender, receiver) = channel.on_full(headwater::OnFull::DropOldest).open()?;
    (0..300).try_for_each(|_| sender.send("x".repeat(10_000)))?;
    sender.flush()?;
    sender.send_batch(&mut vec!["1234".into(); 3])?;
    clock.advance(Duration::from_secs(7));

    let backlog = receiver.backlog()?;
    let (values, bytes, dropped) = (backlog.on_disk.values, backlog.on_disk.bytes, backlog.dropped);
    assert!(values + dropped == 300 && dropped > 0 && bytes / values / 1000 == 10, "{backlog:?}");
    let expected = json!({
        "in_memory": {"values": 3, "bytes": 60},
        "on_disk": {"values": values, "bytes": bytes},
        "oldest_age": 7.0,
        "dropped": dropped,
    });
    assert_eq!(rows(&at(kafka.addr()), "queues describe q")[0]["backlog"], expected);
    assert_eq!(api_ok(page.addr(), "queue?name=q")["backlog"], expected);
    let (_, table, _) = run(&["queues", "describe", "q", "--broker", &kafka.addr().to_string()]);
    assert!(table.contains("in memory: 3 values, 60 bytes") && table.contains("oldest value: 7s"), "{table}");
    let scraped = broker.snapshot()?.to_prometheus();
    for (name, value) in [
        ("channel_memory_values", 3),
        ("channel_memory_bytes", 60),
        ("channel_disk_values", values),
        ("channel_disk_bytes", bytes),
        ("channel_oldest_seconds", 7),
        ("queue_skipped_total", dropped),
    ] {
        assert!(scraped.contains(&format!("headwater_{name}{{queue=\"q\"}} {value}\n")), "{name}: {scraped}");
    }
    let remote = Broker::connect([kafka.addr().to_string()]).insecure().open()?;
    let (remote_sender, remote_receiver) = remote.channel("q", headwater::codec::Utf8).open()?;
    assert_eq!([sender.backlog()?, remote_sender.backlog()?, remote_receiver.backlog()?], [backlog; 3]);

    rows(&at(kafka.addr()), "queues purge q --state ready --yes");
    assert_eq!(receiver.lag()?, 0, "a purge leaves the values in memory");
    Ok(())
}

#[test]
fn lag_is_the_number_of_unfinished_jobs_everywhere() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    send(&topic, &vec![Record::new("job"); 1000]);
    let queue = open_queue(&broker);
    let running = take(&queue);
    take(&queue).retry_after(HOUR).unwrap();
    queue.ack_all((0..997).map(|_| take(&queue)).collect::<Vec<_>>()).unwrap();
    assert_lag(&broker, dir.path(), 3);
    assert_eq!(queue.metrics().expect("known").unfinished(), 3);

    // Markers, aborted records and those of an open transaction are not jobs.
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut producer = TransactionalProducer::new(&[port.addr()], "t", TEST_TIMEOUT);
    for outcome in [Some(true), Some(false), Some(true), None] {
        assert_eq!((producer.add("jobs"), producer.send("jobs", 1)), (0, 0));
        assert_eq!(outcome.map_or(0, |is_committed| producer.end(is_committed)), 0);
    }
    let held = [take(&queue), take(&queue)];
    take(&queue).ack().unwrap();
    assert_lag(&broker, dir.path(), 4);
    assert_eq!(producer.end(false), 0);
    port.close(TEST_TIMEOUT).unwrap();

    // The queue is closed when it gets a new partition.
    drop((running, held, queue));
    topic.alter(|config| config.partitions = 2).unwrap();
    send(&topic, &[Record::new("job").partition(1)]);
    assert_lag(&broker, dir.path(), 5);
    drop(topic);
    close(broker);
    assert_lag(&Broker::open(dir.path()).unwrap(), dir.path(), 5);
}

#[test]
fn age_alert_ignores_a_job_until_it_is_due() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    let mut alerts = broker.alerts().unwrap();
    broker.alert_on_lag(LagThreshold::none().age(HOUR)).unwrap();
    let scheduled = |millis| Record::new("later").header("headwater.job.delay", millis);
    send(&topic, &[Record::new("retried"), scheduled("18000000")]);
    let queue = open_queue(&broker);
    take(&queue).retry_after(5 * HOUR).unwrap();
    drop(queue);
    // The closed queue never looks at this one.
    send(&topic, &[scheduled("10800000")]);
    let mut after = |time| {
        clock.advance(time);
        broker.housekeep().unwrap();
        (broker.snapshot().unwrap().groups[0].oldest_unread_age(), alerts.try_recv().unwrap())
    };
    assert_eq!(after(2 * HOUR), (None, None));
    assert_eq!(after(3 * HOUR / 2), (Some(HOUR / 2), None));
    let (age, alert) = after(HOUR);
    assert!(age == Some(3 * HOUR / 2) && matches!(alert, Some(Alert::GroupBehind { lag: 3, .. })), "{age:?} {alert:?}");
}

#[test]
fn due_job_is_found_behind_more_scheduled_jobs_than_one_snapshot_reads() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    drop(open_queue(&broker));
    let value = [b'x'; 4096];
    send(&topic, &vec![Record::new(&value).header("headwater.job.delay", "18000000"); 5000]);
    send(&topic, &[Record::new("due")]);
    clock.advance(HOUR);
    let age = || broker.snapshot().unwrap().groups[0].oldest_unread_age();
    assert_eq!([age(), age(), age()][1..], [Some(HOUR); 2]);
}

#[test]
fn purged_job_frees_its_id_also_after_a_restart() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    let send_all = |topic: &Topic| {
        let job = |id| Record::new(id).header("headwater.job.id", id);
        let later = job("later").header("headwater.job.delay", "3600000");
        send(
            topic,
            &[job("running"), job("ready"), job("unread"), job("urgent").header("headwater.job.priority", "-1"), later],
        );
    };
    let open_queue = |broker: &Broker| broker.queue("q").topic("jobs").max_in_flight(2).build().unwrap();
    let queue = open_queue(&broker);
    send_all(&topic);
    let (running, ready) = (take(&queue), take(&queue));
    let port = broker.listen("127.0.0.1:0").unwrap();
    let purge = |state: &str| rows(&at(port.addr()), &format!("queues purge q --state {state}"))[0]["jobs"].clone();
    assert_eq!([purge("ready"), purge("waiting")], [2, 1]);
    ready.release(Duration::ZERO).unwrap();
    assert_eq!(purge("ready"), 1);
    running.ack().unwrap();
    drop((queue, topic, port));
    close(broker);

    let broker = Broker::open(dir.path()).unwrap();
    send_all(&broker.topic("jobs").open().unwrap());
    let metrics = open_queue(&broker).metrics().expect("known");
    assert_eq!((metrics.duplicates, metrics.ready, metrics.delayed), (1, 3, 1));
}

#[test]
fn purged_dead_job_frees_its_id() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    let queue = broker.queue("q").topic("jobs").dead_letter("dead").build().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    for _ in 0..2 {
        send(&topic, &[Record::new("job").header("headwater.job.id", "a")]);
        assert_eq!(queue.metrics().expect("known").ready, 1);
        take(&queue).reject().unwrap();
        assert_eq!(rows(&at(port.addr()), "queues purge q --state dead")[0]["jobs"], 1);
    }
}

/// Joins the share group `q` as the member `m`, and acquires the jobs in partition 0 of `topic`.
fn share_fetch(client: &mut Client, topic: &Topic) {
    client.send(76, 1, 1, b"\0\x02q\x02m\0\0\0\0\0\x02\x05jobs\0");
    assert_eq!(client.receive().1[5..7], [0, 0], "the heartbeat has failed");
    // The session epoch, the wait, the byte limits, the record limit and the batch size.
    let numbers = [0, 0, 0, i32::MAX, 100, 100].map(i32::to_be_bytes).concat();
    let partitions = [&[2][..], &topic.id().0.to_be_bytes(), &[2, 0, 0, 0, 0, 1, 0, 0]].concat();
    client.send(78, 1, 2, &[b"\0\x02q\x02m", &numbers[..], &partitions, &[1, 0]].concat());
    assert_eq!(client.receive().1[5..7], [0, 0], "the fetch has failed");
}

#[test]
fn page_charges_its_jobs_to_the_fetch_quota() {
    let clock = Clock::manual(Timestamp(1_000_000));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
    let (topic, value) = (broker.topic("jobs").create().unwrap(), [b'x'; 10_000]);
    send(&topic, &[Record::new(&value), Record::new(&value)]);
    let (queue, page) = (open_queue(&broker), broker.dashboard("127.0.0.1:0").unwrap());
    take(&queue).reject().unwrap();
    let slow = Quota { fetch_bytes: Some(100), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Topic(Some(topic.name().clone())), slow).unwrap();
    for state in ["ready", "dead"] {
        let path = format!("jobs?name=q&state={state}");
        assert_eq!(api_ok(page.addr(), &path)["jobs"][0]["state"], state);
        let (status, refusal) = api_response(page.addr(), &path);
        assert_eq!((status, &refusal["kind"]), (429, &json!("throttled")), "{state}");
        assert_eq!(api_ok(page.addr(), "queue?name=q")["ready"], 1, "the figures need no quota");
        clock.advance(HOUR);
    }
}

#[test]
fn page_counts_and_skips_only_the_queues_that_the_user_may_see() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    let allow = |on| broker.acls().add([Acl::allow(Principal::anonymous(), Operation::Describe, on)]).unwrap();
    for (queue, topic) in [("a", "secret"), ("b", "open"), ("c", "secret"), ("d", "open")] {
        broker.topic(topic).open_or_create().unwrap();
        drop(broker.queue(queue).topic(topic).build().unwrap());
        allow(Resource::group(queue));
    }
    allow(Resource::topic("open"));
    let page = broker.dashboard("127.0.0.1:0").unwrap();
    let listed = |skip: u32| {
        let found = api_ok(page.addr(), &format!("queues?skip={skip}&limit=1"));
        json!([found["matching"], found["queues"][0]["name"]])
    };
    assert_eq!([listed(0), listed(1)], [json!([2, "b"]), json!([2, "d"])]);
    allow(Resource::topic("secret"));
    assert_eq!(listed(0), json!([4, "a"]));
}

#[test]
fn share_consumer_is_listed_with_its_jobs() {
    let broker = Broker::in_memory().unwrap();
    let topic = broker.topic("jobs").create().unwrap();
    drop(open_queue(&broker));
    send(&topic, &["a", "b"].map(Record::new));
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    share_fetch(&mut client, &topic);
    send(&topic, &[Record::new("c")]);
    let queue = &rows(&at(port.addr()), "queues describe q")[0];
    assert_eq!(counts(queue), json!([3, 1, 2, 0, 0]));
    assert_eq!(queue["workers"], json!([{"name": "m", "type": "share", "concurrency": null, "running": 2}]));
    assert_eq!(sum_of_lags(&rows(&at(port.addr()), "groups describe q")), 3);
}

#[test]
fn malformed_request_is_refused_and_other_clients_are_not_told_of_the_api() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    client.send(0x4857, 0, 1, &[0, 0, 0, 2, 0xff, 0xff]);
    assert_eq!(client.receive().1[4..6], [0, 42], "INVALID_REQUEST");
    client.send(18, 0, 2, &[]);
    assert!(client.receive().1[6..].chunks(6).all(|api| api[0] == 0));
}

#[test]
fn page_shows_figures_and_jobs_to_those_who_may_see_them() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    send(&broker.topic("jobs").create().unwrap(), &["<b>", "held", "next"].map(Record::new));
    let queue = open_queue(&broker);
    take(&queue).reject().unwrap();
    let _held = take(&queue);
    let page = broker.dashboard("127.0.0.1:0").unwrap();
    let allow =
        |operation, resource| broker.acls().add([Acl::allow(Principal::anonymous(), operation, resource)]).unwrap();
    assert_eq!(api_ok(page.addr(), "queues")["queues"], json!([]));
    assert_eq!(api_response(page.addr(), "queue?name=q").0, 403);
    allow(Operation::Describe, Resource::group("q"));
    allow(Operation::Describe, Resource::topic("jobs"));
    assert_eq!(counts(&api_ok(page.addr(), "queues")["queues"][0]), json!([2, 1, 1, 0, 1]));
    assert_eq!(api_ok(page.addr(), "queue?name=q")["workers"][0]["running"], 1);
    assert_eq!(api_response(page.addr(), "jobs?name=q&state=dead").0, 403);
    allow(Operation::Read, Resource::topic("dead"));
    let dead = &api_ok(page.addr(), "jobs?name=q&state=dead")["jobs"][0];
    assert_eq!((&dead["reason"], &dead["value"]["base64"]), (&json!("rejected"), &json!("PGI+")));
    assert_eq!(dead["reason_text"], "rejected by a worker");
    assert_eq!(api_response(page.addr(), "jobs?name=q&state=lost").0, 400);
    // The last reply may still be cached.
    broker.acls().remove(|acl| acl.operation == Operation::Read).unwrap();
    assert_eq!(api_response(page.addr(), "jobs?name=q&state=dead").0, 403);
}

const NODE_NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Opens four nodes in directories below `dir`. With three replicas, each node lacks some partitions.
fn open_four_nodes(dir: &std::path::Path) -> Vec<(headwater::Listener, Broker)> {
    let seeds = addresses(4);
    let open = |(name, address): (&str, &String)| {
        let cluster =
            ClusterConfig::new(name, address).seeds(&seeds).bootstrap_expect(4).shards(8).replication_factor(3);
        let broker = Broker::builder().data_dir(dir.join(name)).cluster(cluster.insecure()).open().expect("a node");
        (broker.listen("127.0.0.1:0").expect("a port"), broker)
    };
    NODE_NAMES.into_iter().zip(&seeds).map(open).collect()
}

fn is_spread(node: &Broker) -> bool {
    let shards = node.cluster().expect("a cluster").status().shards;
    let is_placed = |voters: &[u64], preferred: &[u64]| BTreeSet::from_iter(voters) == BTreeSet::from_iter(preferred);
    shards.iter().any(|shard| !shard.is_local) && shards.iter().all(|it| is_placed(&it.voters, &it.preferred))
}

/// The look-up waits for the end of a transaction, which follows the acks. If it held them up, it would time out.
#[test]
fn look_up_that_waits_for_another_node_stalls_no_ack() {
    let dir = directory();
    let nodes = open_four_nodes(dir.path());
    let topic = nodes[0].1.topic("jobs").create().unwrap();
    let options = Vec::from_iter((0..8_u8).map(|id| JobOptions::new().id([id]).unique_until_finished()));
    send(&topic, &Vec::from_iter(options.iter().map(|options| Record::new("job").job(options))));
    let has_records = |name: &str| {
        let files = std::fs::read_dir(dir.path().join(name).join(format!("topics/{}-0", topic.id())));
        files.into_iter().flatten().flatten().any(|file| file.file_name().to_string_lossy().ends_with(".log"))
    };
    wait_until("the partition to be on three nodes", || {
        nodes.iter().all(|(_, node)| is_spread(node) && node.topic("jobs").open().is_ok())
            && NODE_NAMES.into_iter().filter(|name| has_records(name)).count() == 3
    });
    let queue = open_queue(&nodes[NODE_NAMES.into_iter().position(|name| !has_records(name)).unwrap()].1);
    let held = Vec::from_iter(options.iter().map(|_| take(&queue)));
    let ports = Vec::from_iter(nodes.iter().map(|(port, _)| port.addr()));
    let mut producer = TransactionalProducer::new(&ports, "t", TEST_TIMEOUT);
    assert_eq!((producer.add("jobs"), producer.send("jobs", 1)), (0, 0));

    let look_up = std::thread::spawn({
        let queue = queue.clone();
        move || queue.job(JobKey::Position { topic: None, partition: 0, offset: 8 }, JobAction::LookUp)
    });
    // Nothing shows when the look-up begins to wait, so the acks are spread out.
    for job in held {
        assert!(queue.take(Duration::from_millis(50)).unwrap().is_none());
        job.ack().unwrap();
    }
    assert_eq!(producer.end(true), 0);
    let job = crate::support::join_thread("the look-up", look_up).expect("the transaction has ended in time");
    assert_eq!(job.map(|job| job.state.as_str()), Some("ready"));
}

#[test]
fn every_node_shows_and_changes_a_queue_wherever_it_is_open() {
    let dir = directory();
    let nodes = open_four_nodes(dir.path());
    let topic = nodes[0].1.topic("jobs").partitions(8).create().unwrap();
    nodes[0].1.topic("dead").partitions(8).create().unwrap();
    wait_until("the shards to be spread", || {
        nodes.iter().all(|(_, broker)| is_spread(broker) && broker.topic("dead").open().is_ok())
    });
    send(&topic, &Vec::from_iter((0..24).map(|number| Record::new("job").partition(number % 8))));
    let queue = open_queue(&nodes[1].1);
    let held = take(&queue);
    take(&queue).retry_after(HOUR).unwrap();
    // Each partition gets a dead letter.
    let mut rest = Vec::from_iter((0..22).map(|_| take(&queue)));
    for partition in 0..8 {
        rest.remove(rest.iter().position(|job| job.partition() == partition).unwrap()).reject().unwrap();
    }
    queue.ack_all(rest).unwrap();
    send(&topic, &Vec::from_iter((0..8).map(|partition| Record::new("job").partition(partition))));

    let targets = Vec::from_iter(nodes.iter().map(|(port, _)| at(port.addr())));
    let until_all_show = |expected: Value| {
        for ((_, broker), target) in nodes.iter().zip(&targets) {
            wait_until("the figures", || rows(target, "queues list").first().map(counts).as_ref() == Some(&expected));
            wait_until("the group's lag", || expected[0] == sum_of_lags(&rows(target, "groups describe q")));
            wait_until("the API's lag", || broker.group("q").describe().is_ok_and(|it| expected[0] == it.lag()));
        }
        // Only the coordinator reports groups.
        wait_until("the metric", || expected[0] == nodes.iter().map(|(_, broker)| snapshot_lag(broker)).sum::<u64>());
    };
    until_all_show(json!([10, 8, 1, 1, 8]));
    for target in &targets {
        let states = Vec::from_iter(rows(target, "queues peek q").iter().map(|job| job["state"].clone()));
        assert_eq!(states, [&["ready"; 8][..], &["running", "waiting"], &["dead"; 8]].concat());
    }
    // A node's files lack the partitions of other nodes.
    let files = format!("--dir {}", dir.path().join("c").display());
    wait_until("the node to give up its former replicas", || rows(&files, "queues list")[0]["lag"].is_null());
    assert!(rows(&files, "groups describe q").iter().any(|row| row["lag"].is_null()));

    assert_eq!(rows(&targets[0], "queues purge q --state ready")[0]["jobs"], 8);
    assert_eq!(rows(&targets[2], "queues redrive q")[0]["jobs"], 8);
    until_all_show(json!([10, 8, 1, 1, 0]));
    held.ack().unwrap();
    drop(queue);
    until_all_show(json!([9, 8, 0, 1, 0]));
    assert_eq!(rows(&targets[2], "queues purge q --state waiting")[0]["jobs"], 1);
    assert_eq!(rows(&targets[3], "queues purge q --state ready")[0]["jobs"], 8);
    until_all_show(json!([0, 0, 0, 0, 0]));
}

#[test]
fn page_and_metrics_show_the_states_ids_and_errors_of_the_api() {
    let broker = Broker::in_memory().unwrap();
    let jobs = ["dead", "waiting", "running", "ready", "cancelled"];
    send(&broker.topic("jobs").create().unwrap(), &jobs.map(|id| Record::new("job").header("headwater.job.id", id)));
    let queue = open_queue(&broker);
    take(&queue).with_error("<b>no such user").reject().unwrap();
    take(&queue).with_error("busy").retry_after(HOUR).unwrap();
    let _held = take(&queue);
    take(&queue).with_error("once").retry_after(Duration::ZERO).unwrap();
    queue.job("cancelled", JobAction::Cancel).unwrap();
    queue.set_paused(true).unwrap();

    let page = broker.dashboard("127.0.0.1:0").unwrap();
    let errors = [Some("<b>no such user"), Some("busy"), None, Some("once")];
    for (state, error) in jobs.into_iter().zip(errors) {
        let job = queue.job(state, JobAction::LookUp).unwrap().expect("a job");
        assert_eq!((job.state.as_str(), job.error.as_deref()), (state, error));
        let shown = api_ok(page.addr(), &format!("jobs?name=q&state={state}"));
        let shown = shown["jobs"].as_array().unwrap().iter().map(|it| json!([it["id"], it["deliveries"], it["error"]]));
        assert_eq!(Vec::from_iter(shown), [json!([state, 1, error])]);
    }
    let row = &api_ok(page.addr(), "queues")["queues"][0];
    assert_eq!((counts(row), &row["paused"]), (json!([3, 1, 1, 1, 1]), &json!(true)));
    let metrics = broker.serve_metrics("127.0.0.1:0").unwrap();
    let scraped = ask(metrics.addr(), b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n");
    let sample = |name| scraped.lines().find(|line| line.starts_with(&format!("headwater_queue_{name}{{")));
    let samples = ["failed_total", "cancelled_total", "paused"].map(|name| sample(name)?.rsplit(' ').next());
    assert_eq!(samples, ["3", "1", "1"].map(Some));
}

#[test]
fn cancelled_job_does_not_void_the_other_acks_of_its_share_consumer() {
    let broker = Broker::in_memory().expect("a broker");
    let (topic, listener) = (broker.topic("jobs").create().expect("a topic"), broker.listen("127.0.0.1:0"));
    send(&topic, &vec![Record::new("job"); 3]);
    let (queue, listener) = (open_queue(&broker), listener.expect("a port"));
    let mut member = JobClient::connect(listener.addr(), &topic, "q", "member");
    member.join().expect("joined");
    let jobs = member.fetch(&[0], 3, true).expect("a fetch");
    queue.job(JobKey::Position { topic: None, partition: 0, offset: 1 }, JobAction::Cancel).expect("cancelled");
    assert_eq!(member.acknowledge_up_to(&jobs[0], 2, Verdict::Accept), Ok(()));
    assert_eq!((queue.metrics().expect("known").acked, queue.metrics().expect("known").unfinished()), (2, 0));
}

#[test]
fn queue_at_its_state_limit_can_be_purged() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).queue_state_limit(300).open().expect("a broker");
    let (topic, listener) = (broker.topic("jobs").create().expect("a topic"), broker.listen("127.0.0.1:0"));
    let (later, listener) = (JobOptions::new().delay(HOUR), listener.expect("a port"));
    send(&topic, &vec![Record::new("later").job(&later); 1000]);
    send(&topic, &vec![Record::new("now"); 5]);
    let queue = broker.queue("q").topic("jobs").build().expect("a queue");
    assert!(queue.take(Duration::ZERO).expect_err("there is no room").to_string().contains("queue_state_limit"));
    for (state, left) in [("ready", 1000), ("waiting", 0)] {
        rows(&at(listener.addr()), &format!("queues purge q --state {state} --yes"));
        assert_eq!(rows(&at(listener.addr()), "queues describe q")[0]["lag"], left, "{state}");
    }
    assert!(queue.take(Duration::ZERO).expect("there is room").is_none());
}

#[test]
fn pause_needs_read_on_the_topics_of_all_handles() {
    let dir = directory();
    let broker = Broker::builder().data_dir(dir.path()).deny_by_default().open().expect("a broker");
    ["jobs", "own"].into_iter().for_each(|name| drop(broker.topic(name).create().expect("a topic")));
    let (queue, user) = (open_queue(&broker), Principal::user("plugin"));
    let grants = [Resource::topic("own"), Resource::group("q")].map(|on| Acl::allow(user.clone(), Operation::Read, on));
    broker.acls().add(grants).expect("added");
    let own = broker.as_principal(user).and_then(|it| it.queue("q").topic("own").build()).expect("a handle");
    assert_eq!(
        (own.set_paused(true).expect_err("no access").kind(), queue.metrics().expect("known").is_paused),
        ("denied", false)
    );
}
