//! The dashboard, the metrics, the library and the CLI's three backends show the same lag, members and times.

use std::collections::BTreeMap;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, Record, Start, Timestamp};
use serde_json::Value;

use crate::cli_support::{directory, run};
use crate::dashboard::api_ok;
use crate::group_clients::ConsumerProtocolMember;
use crate::observe::ask;
use crate::offsets::commit;
use crate::support::{close, values, wait_until};
use crate::transactions::TransactionalProducer;

type Lags = BTreeMap<String, u64>;

/// Returns the rows of `groups describe`, and the total lag of each group.
fn describe(target: [&str; 2]) -> (Vec<Value>, Lags) {
    let (code, out, errors) = run(&[&["groups", "describe", "--json"][..], &target].concat());
    assert_eq!(code, 0, "{errors}");
    assert!(errors.contains("\"beyond-end\" in plain-0 is beyond the log end"), "{errors}");
    let rows: Vec<Value> = out.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let mut lags = Lags::new();
    for row in &rows {
        *lags.entry(row["group"].as_str().expect("a name").into()).or_default() += row["lag"].as_u64().expect("a lag");
    }
    (rows, lags)
}

#[test]
fn every_view_shows_the_same_lag_and_members() {
    // The clock stands still, so that neither the member nor the transaction times out. It ends at the present, which is the
    // time of the CLI when it reads the directory.
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_millis();
    let (dir, clock) = (directory(), Clock::manual(Timestamp(now as i64 - 20_000)));
    let path = dir.path().to_str().expect("UTF-8");
    let broker = Broker::builder().data_dir(path).min_free_bytes(0).clock(clock.clone()).open().expect("a broker");
    let listener = broker.listen("127.0.0.1:0").expect("a port");
    let at = listener.addr();

    let compacted = broker.topic("compacted").cleanup_policy(CleanupPolicy::Compact);
    let compacted = compacted.max_compaction_lag(Duration::from_secs(1)).create().expect("a topic");
    let [orders, plain, trimmed, _] =
        ["orders", "plain", "trimmed", "txn"].map(|it| broker.topic(it).create().expect("a topic"));
    for topic in [&compacted, &orders, &plain, &trimmed] {
        let mut producer = topic.producer().expect("a producer");
        (0..10).for_each(|_| _ = producer.produce(Record::new("v").key("k")).expect("sent"));
    }
    // Compaction leaves only offset 1 of `gap`. Offset 2 becomes an expired tombstone.
    let mut config = headwater::TopicConfig::clone(&compacted.config().expect("known"));
    config.delete_retention = Duration::from_secs(1);
    let [gap, txn_gap] =
        ["gap", "txn-gap"].map(|it| broker.topic(it).config(config.clone()).create().expect("a topic"));
    let send = |topic: &headwater::Topic| {
        let mut producer = topic.producer().expect("a producer");
        for record in [Record::new("v").key("a"), Record::new("v").key("b"), Record::tombstone("a")] {
            producer.produce(record).expect("sent");
        }
    };
    send(&gap);
    // `txn-gap` is the same after a marker, which a scan finds before compaction removes it.
    let marking = TransactionalProducer::new(&[at], "marking", Duration::from_secs(900));
    assert_eq!([marking.add("txn-gap"), marking.end(true)], [0; 2]);
    wait_until("the marker", || txn_gap.consumer(Start::Latest).build().expect("a consumer").positions()[0].1 == 1);
    send(&txn_gap);
    assert_eq!(commit(at, "txn-gap", "txn-gap", 0), 0);
    assert_eq!(broker.group("txn-gap").describe().expect("a group").lag(), 3);
    for _pass in 0..4 {
        clock.advance(Duration::from_secs(4));
        broker.housekeep().expect("a pass");
    }
    assert_eq!([values(&gap).len(), values(&txn_gap).len()], [1, 1]);
    assert_eq!(values(&compacted).len(), 1);
    trimmed.delete_records_before(0, 6).expect("deleted");
    // Offsets 0 and 3 are open and 1 is aborted, with its marker at 2.
    let [mut open, mut aborted] =
        ["open", "aborted"].map(|it| TransactionalProducer::new(&[at], it, Duration::from_secs(900)));
    assert_eq!([open.add("txn"), open.send("txn", 0), aborted.add("txn"), aborted.send("txn", 0)], [0; 4]);
    assert_eq!([aborted.end(false), aborted.add("txn"), open.send("txn", 1)], [0; 3]);

    let commits = [
        ("before-start", "trimmed", 2, 8),
        ("beyond-end", "plain", 50, 10),
        ("caught-up", "plain", 10, 0),
        ("compacted", "compacted", 3, 7),
        ("gap", "gap", 0, 2),
        ("gap-caught-up", "gap", 2, 0),
        ("txn-gap-caught-up", "txn-gap", 3, 0),
        ("idle", "plain", 4, 6),
        ("transactions", "txn", 0, 2),
    ];
    commits.iter().for_each(|(group, topic, offset, _)| assert_eq!(commit(at, group, topic, *offset), 0));
    let mut stored = Lags::from_iter(commits.map(|(group, .., lag)| (group.into(), lag)));
    // The removed marker counts like any other gap before a record.
    stored.extend([("txn-gap".into(), 3), ("queue".into(), 10)]);
    let queue = broker.queue("queue").topic("plain").build().expect("a queue");
    // The member of `billing` owns `orders`, and never commits.
    let mut member = ConsumerProtocolMember::new("stuck");
    assert_eq!((member.heartbeat(at), member.acknowledge(at)), (0, 0));
    clock.advance(Duration::from_secs(4));
    let all = Lags::from_iter(stored.clone().into_iter().chain([("billing".into(), 10)]));

    let (page, metrics) =
        (broker.dashboard("127.0.0.1:0").expect("a port"), broker.serve_metrics("127.0.0.1:0").expect("a port"));
    let metrics = ask(metrics.addr(), format!("GET /metrics HTTP/1.1\r\nHost: {}\r\n\r\n", metrics.addr()).as_bytes());
    let remote = Broker::connect([at.to_string()]).insecure().open().expect("connected");
    let sample = |name: &str, group: &str| {
        let is_sample =
            |line: &&str| line.starts_with(&format!("{name}{{")) && line.contains(&format!("group=\"{group}\""));
        metrics.lines().find(is_sample).and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
    };
    for (group, lag) in &all {
        assert_eq!(api_ok(page.addr(), &format!("group?name={group}"))["lag"], *lag, "{group} on the page");
        assert_eq!(sample("kafka_consumergroup_lag", group), Some(*lag as f64), "{group} in the metrics");
        for broker in [&broker, &remote] {
            assert_eq!(broker.group(group).describe().expect("a group").lag(), *lag, "{group} in its description");
        }
    }
    let (rows, lags) = describe(["--broker", &at.to_string()]);
    assert_eq!(lags, all);
    let row = |group: &str| rows.iter().find(|row| row["group"] == group).expect("a row");
    let on_page = |group: &str| api_ok(page.addr(), &format!("group?name={group}"))["partitions"][0].take();
    assert_eq!([&row("billing")["member"], &on_page("billing")["member"]], ["stuck"; 2]);
    assert_eq!([&row("beyond-end")["is_beyond_end"], &on_page("beyond-end")["is_beyond_end"]], [true; 2]);

    let listed = run(&["groups", "list", "--json", "--broker", &at.to_string()]).1;
    let listed: Vec<Value> = listed.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let (in_files, lags) = describe(["--dir", path]);
    assert_eq!(lags, stored, "from the files, which have no members");
    for (group, lag) in &all {
        let (shown, group) = (api_ok(page.addr(), &format!("group?name={group}")), group.as_str());
        let members = Some(if matches!(group, "billing" | "queue") { 1.0 } else { 0.0 });
        let in_list = listed.iter().find(|row| row["group"] == group).and_then(|row| row["members"].as_f64());
        let counts = [shown["member_count"].as_f64(), sample("kafka_consumergroup_members", group), in_list];
        assert_eq!(counts, [members; 3], "the members of {group}");

        // The transactional producer sets its own timestamps.
        let age = if group == "transactions" { shown["oldest_unread_age"].as_f64() } else { Some(20.0) };
        let age = age.filter(|_| *lag > 0);
        assert_eq!([&shown, row(group)].map(|it| it["oldest_unread_age"].as_f64()), [age; 2], "the age of {group}");
        assert_eq!(sample("headwater_consumergroup_oldest_unread_seconds", group), age.or(Some(0.0)), "{group}");
        assert_eq!(row(group)["member_idle"], shown["members"][0]["idle"], "the last poll of {group}");
        if let Some(row) = in_files.iter().find(|row| row["group"] == group) {
            let later = row["oldest_unread_age"].as_f64();
            assert!(later.is_some() == age.is_some() && later >= age, "{row}");
        }
    }
    // A Kafka client sends heartbeats from a thread of its own, so they do not tell when it polls.
    assert!(row("billing")["member_idle"].is_null());
    let of_queue: Value =
        serde_json::from_str(&run(&["queues", "list", "--json", "--broker", &at.to_string()]).1).expect("JSON");
    assert_eq!(
        [of_queue["oldest_age"].as_f64(), queue.metrics().expect("known").oldest_age.map(|age| age.as_secs_f64())],
        [Some(20.0); 2]
    );
    drop(queue);
    close(remote);
    close(broker);
    drop((compacted, gap, txn_gap, orders, plain, trimmed, page, listener));
    let mut embedded = describe(["--dir", path]).1;
    // The stored member's session may have ended.
    embedded.remove("billing");
    assert_eq!(embedded, stored);
}

#[test]
fn page_marks_a_lag_that_omits_an_unopened_topic() {
    let fs = crate::support::simulated_fs();
    let broker = crate::support::builder_on(&fs).open().expect("a broker");
    broker
        .topic("orders")
        .create()
        .expect("a topic")
        .producer()
        .expect("a producer")
        .produce(Record::new("v"))
        .expect("sent");
    broker.group("g").reset(Start::Earliest, ["orders"]).expect("reset");
    close(broker);
    let broker = crate::support::builder_on(&fs).open().expect("a broker");
    broker.groups().expect("the offsets are loaded");
    let page = broker.dashboard("127.0.0.1:0").expect("a port");
    let shown = || {
        let group = api_ok(page.addr(), "group?name=g");
        (group["lag"].as_u64(), group["is_lag_partial"].as_bool())
    };
    assert_eq!(shown(), (Some(0), Some(true)));
    let _open = broker.topic("orders").open().expect("a topic");
    wait_until("the whole lag", || shown() == (Some(1), Some(false)));
}
