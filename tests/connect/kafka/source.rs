//! The source, with Headwater's listener as the remote cluster.

use headwater::connect::{OnBadRecord, Source};
use headwater::fault::{Api, ErrorCode, Fault};

use super::*;
use crate::support::{failure, header, records};

fn hub_with(partitions: u32) -> Hub {
    let hub = Hub::new();
    hub.broker.topic("t").partitions(partitions).create().expect("a topic");
    hub
}

#[test]
fn mirror_keeps_partitions_through_restarts_and_errors() {
    let (hub, local) = (hub_with(2), broker());
    let source = || hub.source().topic_prefix("hub.");
    send(&hub.broker, 0, (0..100).map(large));
    fill(&hub.broker, 1, 0..10);
    let pipeline = mirror(&local, source());
    until("the first records", || pipeline.status().records > 0);
    pipeline.stop(LONG).unwrap();
    hub.inject(Fault::drop_response(Api::Fetch));
    hub.inject(Fault::error(Api::Fetch, ErrorCode::KAFKA_STORAGE_ERROR));
    hub.inject(Fault::leader_change("t", 1));
    let pipeline = mirror(&local, source());
    catch_up(&pipeline);
    hub.go_down();
    until("an error", || pipeline.status().error.is_some());
    fill(&hub.broker, 1, 10..20);
    hub.port.clear_faults();
    catch_up(&pipeline);
    assert_eq!(pipeline.status().lag, Some(0));
    assert_same(&stored(&local, "hub.t", 0), &large_lines(0..100));
    assert_same(&stored(&local, "hub.t", 1), &lines(0..20));
}

#[test]
fn lag_counts_the_unread_records() {
    let (hub, local) = (hub_with(1), broker());
    send(&hub.broker, 0, (0..100).map(large));
    // The second fetch fails for good, after the first has brought about a megabyte.
    hub.inject(Fault::delay(Api::Fetch, std::time::Duration::from_millis(1)));
    hub.inject(Fault::error(Api::Fetch, ErrorCode::TOPIC_AUTHORIZATION_FAILED));
    let pipeline = mirror(&local, hub.source());
    failure(&pipeline);
    let mirrored = stored(&local, "t", 0).len() as u64;
    assert!((1..100).contains(&mirrored), "{mirrored}");
    assert_eq!(pipeline.status().lag, Some(100 - mirrored));
}

#[test]
fn latest_is_resolved_once_and_added_partitions_are_read_whole() {
    let (hub, local) = (hub_with(1), broker());
    let source = || hub.source().start(Start::Latest);
    fill(&hub.broker, 0, 0..10);
    finish(&mirror(&local, source()));
    fill(&hub.broker, 0, 10..20);
    let pipeline = mirror(&local, source());
    catch_up(&pipeline);
    hub.broker.topic("t").open().unwrap().alter(|config| config.partitions = 2).unwrap();
    fill(&hub.broker, 1, 20..30);
    until("the new partition", || records(&local, "t").len() == 20);
    assert_eq!([0, 1].map(|at| stored(&local, "t", at)), [lines(10..20), lines(20..30)]);
}

#[test]
fn topic_that_appears_later_is_read_from_its_start() {
    let (hub, local) = (Hub::new(), broker());
    assert_has(&hub.source().check("in").unwrap_err().to_string(), &["t does not exist"]);
    let pipeline = mirror(&local, hub.source().start(Start::Latest));
    until_retrying(&pipeline, "t does not exist");
    pipeline.stop(LONG).unwrap();
    hub.broker.topic("t").create().unwrap();
    fill(&hub.broker, 0, 0..10);
    hub.source().check("in").unwrap();
    finish(&mirror(&local, hub.source().start(Start::Latest)));
    assert_eq!(stored(&local, "t", 0), lines(0..10));
}

#[test]
fn deletion_stops_the_source_only_if_it_has_missed_records() {
    let (hub, local) = (hub_with(1), broker());
    let delete_before = |offset| hub.broker.topic("t").open().unwrap().delete_records_before(0, offset).unwrap();
    fill(&hub.broker, 0, 0..10);
    delete_before(5);
    finish(&mirror(&local, hub.source()));
    fill(&hub.broker, 0, 10..20);
    delete_before(10);
    finish(&mirror(&local, hub.source()));
    fill(&hub.broker, 0, 20..30);
    delete_before(21);
    assert_has(&failure(&mirror(&local, hub.source())), &["offsets 20..21", "t-0", "deleted", "allow_data_loss"]);
    assert_eq!(stored(&local, "t", 0), lines(5..20));
    finish(&mirror(&local, hub.source().allow_data_loss()));
    assert_eq!(stored(&local, "t", 0), lines((5..20).chain(21..30)));
}

/// Guards against this: after a remote topic is created again, a mirror stalls, or skips the records below its old offset.
#[test]
fn recreated_remote_topic_stops_the_source() {
    let (hub, local) = (hub_with(1), broker());
    fill(&hub.broker, 0, 0..10);
    let pipeline = mirror(&local, hub.source());
    catch_up(&pipeline);
    hub.broker.delete_topic("t").unwrap();
    hub.broker.topic("t").create().unwrap();
    fill(&hub.broker, 0, 10..30);
    assert_has(&failure(&pipeline), &["topic t was deleted and created again", "allow_data_loss"]);
    assert_eq!(stored(&local, "t", 0), lines(0..10));
    finish(&mirror(&local, hub.source().allow_data_loss()));
    assert_eq!(stored(&local, "t", 0), lines(0..30));
}

/// The hub is restored from a backup, so its topic keeps its ID. It is shorter at first, and then grows back.
#[test]
fn truncated_log_stops_the_source_even_after_it_has_grown_back() {
    fn copy(from: &std::path::Path, to: &std::path::Path) {
        std::fs::create_dir_all(to).unwrap();
        for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
            let (from, to) = (entry.path(), to.join(entry.file_name()));
            if from.is_dir() { copy(&from, &to) } else { std::fs::copy(from, to).map(drop).unwrap() }
        }
    }
    let (directory, local) = (tempfile::tempdir().unwrap(), broker());
    let (original, backup) = (directory.path().join("original"), directory.path().join("backup"));
    let open = |path| {
        let broker = Broker::open(path).unwrap();
        Hub { port: broker.listen("127.0.0.1:0").unwrap(), broker }
    };
    let first = Broker::open(&original).unwrap();
    first.topic("t").segment_bytes(1 << 20).create().unwrap();
    fill(&first, 0, 0..5);
    first.close(LONG).unwrap();
    copy(&original, &backup);
    let hub = open(&original);
    fill(&hub.broker, 0, 5..10);
    finish(&mirror(&local, hub.source()));

    let hub = open(&backup);
    assert_has(&failure(&mirror(&local, hub.source())), &["ends at offset 5", "read up to 10", "truncated"]);
    fill(&hub.broker, 0, 105..115);
    assert_has(&failure(&mirror(&local, hub.source())), &["offset 9", "another record", "truncated"]);
    finish(&mirror(&local, hub.source().allow_data_loss()));
    assert_eq!(stored(&local, "t", 0), lines((0..10).chain(109..115)));
}

#[test]
fn gaps_of_compaction_are_no_loss() {
    let (hub, local) = (hub_with(1), broker());
    let record = |number| OwnedRecord { key: Some(format!("{}", number % 4).into()), ..numbered(number) };
    send(&hub.broker, 0, (0..3).map(record));
    finish(&mirror(&local, hub.source()));
    send(&hub.broker, 0, (3..8).map(record));
    send(&hub.broker, 0, (20..23).map(record));
    let compact = |config: &mut headwater::TopicConfig| {
        config.cleanup_policy = headwater::CleanupPolicy::Compact;
        config.max_compaction_lag = Some(std::time::Duration::from_millis(1));
    };
    hub.broker.topic("t").open().unwrap().alter(compact).unwrap();
    let expected: Vec<_> = [0, 1, 2, 7, 20, 21, 22].iter().map(|number| line(&record(*number))).collect();
    until("compaction", || stored(&hub.broker, "t", 0) == expected[3..]);
    finish(&mirror(&local, hub.source()));
    assert_eq!(stored(&local, "t", 0), expected);
}

#[test]
fn record_too_large_for_the_local_topic_is_a_dead_letter() {
    let (hub, local) = (hub_with(1), broker());
    local.topic("t").max_message_bytes(2000).create().unwrap();
    send(&hub.broker, 0, [numbered(0), OwnedRecord { value: Some(vec![0; 5000]), ..numbered(1) }, numbered(2)]);
    let builder = local.source("in", hub.source()).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    finish(&builder.start().unwrap());
    assert_eq!(stored(&local, "t", 0), lines([0, 2]));
    assert_eq!(records(&local, "dead").iter().map(|it| header(it, "n")).collect::<Vec<_>>(), [Some("1".into())]);
}
