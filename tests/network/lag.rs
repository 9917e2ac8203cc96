//! The dashboard, the metrics, the library and the CLI's three backends show the same lag and members.

use std::collections::BTreeMap;
use std::time::Duration;

use headwater::time::Clock;
use headwater::{Broker, CleanupPolicy, Record, Timestamp};
use serde_json::Value;

use crate::cli_support::{directory, run};
use crate::dashboard::api_ok;
use crate::group_clients::ConsumerProtocolMember;
use crate::observe::ask;
use crate::offsets::commit;
use crate::support::close;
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
    // The clock stands still, so that neither the member nor the transaction times out. It starts at the present, as does that
    // of the CLI, which opens the directory at the end.
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_millis();
    let (dir, clock) = (directory(), Clock::manual(Timestamp(now as i64)));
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
    clock.advance(Duration::from_secs(2));
    broker.housekeep().expect("a pass");
    assert_eq!(crate::support::values(&compacted).len(), 1);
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
        ("idle", "plain", 4, 6),
        ("transactions", "txn", 0, 2),
    ];
    commits.iter().for_each(|(group, topic, offset, _)| assert_eq!(commit(at, group, topic, *offset), 0));
    let stored = Lags::from_iter(commits.map(|(group, .., lag)| (group.into(), lag)));
    // The member of `billing` owns `orders`, and never commits.
    let mut member = ConsumerProtocolMember::new("stuck");
    assert_eq!((member.heartbeat(at), member.acknowledge(at)), (0, 0));
    let all = Lags::from_iter(stored.clone().into_iter().chain([("billing".into(), 10)]));

    let (page, metrics) =
        (broker.dashboard("127.0.0.1:0").expect("a port"), broker.serve_metrics("127.0.0.1:0").expect("a port"));
    let metrics = ask(metrics.addr(), format!("GET /metrics HTTP/1.1\r\nHost: {}\r\n\r\n", metrics.addr()).as_bytes());
    let remote = Broker::connect([at.to_string()]).insecure().open().expect("connected");
    for (group, lag) in &all {
        assert_eq!(api_ok(page.addr(), &format!("group?name={group}"))["lag"], *lag, "{group} on the page");
        let is_sample =
            |line: &&str| line.starts_with("kafka_consumergroup_lag{") && line.contains(&format!("group=\"{group}\""));
        let sample = metrics.lines().find(is_sample).and_then(|line| line.rsplit(' ').next());
        assert_eq!(sample, Some(&*lag.to_string()), "{group} in the metrics");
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

    assert_eq!(describe(["--dir", path]).1, stored, "from the files, which have no members");
    close(remote);
    close(broker);
    drop((compacted, orders, plain, trimmed, page, listener));
    let mut embedded = describe(["--dir", path]).1;
    // The stored member's session may have ended.
    embedded.remove("billing");
    assert_eq!(embedded, stored);
}
