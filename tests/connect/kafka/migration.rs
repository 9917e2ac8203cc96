//! Moving from one broker to another: patterns, topic settings, consumer offsets, and copies in both directions.

use std::time::Duration;

use headwater::{CleanupPolicy, TopicName, TopicPartition};

use super::*;
use crate::support::{alerts_until, records, values};

const DAY: Option<Duration> = Some(Duration::from_secs(86_400));

fn send_to(broker: &Broker, topic: &str, value: &str) {
    let topic = broker.topic(topic).open_or_create().expect("a topic");
    topic.producer().expect("a producer").produce(headwater::Record::new(value).key("k")).expect("sent");
}

fn by_pattern(hub: &Hub, pattern: &str) -> KafkaSource {
    KafkaSource::new(hub.config(), [""; 0]).topics_matching(pattern)
}

#[test]
fn pattern_reads_later_topics_whole_and_outlasts_a_deletion() {
    let (hub, local) = (Hub::new(), broker());
    let mut alerts = local.alerts().unwrap();
    send_to(&hub.broker, "shop.old", "skipped");
    send_to(&hub.broker, "other", "skipped");
    let pipeline = mirror(&local, by_pattern(&hub, "shop.*").start(Start::Latest));
    catch_up(&pipeline);
    send_to(&hub.broker, "shop.new", "first");
    hub.broker.delete_topic("shop.old").unwrap();
    alerts_until(&mut alerts, "shop.old has gone");
    until("the new topic", || values(&local, "shop.new") == ["first"]);
    catch_up(&pipeline);
    assert_eq!((values(&local, "shop.old").len(), local.topic("other").open().is_ok()), (0, false));
}

#[test]
fn mirror_follows_the_settings_of_the_topics_that_it_has_created() {
    let (hub, local) = (Hub::new(), broker());
    let remote = hub.broker.topic("t").cleanup_policy(CleanupPolicy::Compact).max_message_bytes(3 << 20);
    let remote = remote.retention_age(DAY.unwrap()).create().unwrap();
    hub.broker.topic("other").retention_age(DAY.unwrap()).create().unwrap();
    local.topic("other").create().unwrap();
    send_to(&hub.broker, "t", &"x".repeat((3 << 20) - 100));
    let run = || {
        finish(&mirror(&local, by_pattern(&hub, "*")));
        ["t", "other"]
            .map(|name| local.topic(name).open().unwrap().config().expect("known"))
            .map(|it| (it.cleanup_policy, it.retention.age))
    };
    assert_eq!(run(), [(CleanupPolicy::Compact, DAY), (CleanupPolicy::Delete, None)]);
    assert_eq!(records(&local, "t").len(), 1);
    remote.alter(|config| config.unset("retention.ms").unwrap()).unwrap();
    assert_eq!(run()[0], (CleanupPolicy::Compact, None));
}

#[test]
fn sink_copies_the_retention_only_on_request() {
    for copies in [false, true] {
        let (hub, gateway) = (Hub::new(), broker());
        gateway.topic("t").retention_age(DAY.unwrap()).max_message_bytes(3 << 20).create().unwrap();
        send_to(&gateway, "t", &"x".repeat(2 << 20));
        finish(&forward(&gateway, hub.sink().copy_topic_settings(copies)));
        let config = hub.broker.topic("t").open().unwrap().config().expect("known");
        assert_eq!((config.retention.age, records(&hub.broker, "t").len()), (DAY.filter(|_| copies), 1));
    }
}

/// The copy lacks the first 100 records, so its offsets differ from the original's.
fn check_offsets(original: &Broker, copy: &Broker, start: impl Fn() -> Pipeline) {
    let place = TopicPartition { topic: TopicName::new("t").expect("a name"), partition: 0 };
    let commit = |broker: &Broker, group, offset| {
        broker.group(group).set_offsets(&[(place.clone(), offset)], "").expect("committed")
    };
    let offset = |group| copy.group(group).offsets().expect("offsets").first().map(|it| it.offset);
    // Counts the records before a group's offset. The markers of transactions take offsets too.
    let committed = |group| {
        let (offset, mut count) = (offset(group)?, 0);
        let mut reader = copy.reader(Start::Earliest).topics(["t"]).build().expect("a reader");
        while let Some(batch) = reader.poll(std::time::Duration::ZERO).expect("polled") {
            count += batch.iter().filter(|record| record.offset() < offset).count();
        }
        Some(count)
    };
    original.topic("t").create().expect("a topic");
    (0..100).for_each(|batch| fill(original, 0, batch * 10..batch * 10 + 10));
    for (group, offset) in [("app.behind", 50), ("app.middle", 637), ("app.done", 1000), ("private", 500)] {
        commit(original, group, offset);
    }
    original.topic("t").open().expect("a topic").delete_records_before(0, 100).expect("deleted");
    let pipeline = start();
    until("the offsets", || committed("app.done") == Some(900) && committed("app.middle") == Some(537));
    assert_eq!(["app.behind", "private"].map(committed), [Some(0), None]);

    commit(original, "app.middle", 200);
    commit(copy, "app.behind", 700);
    commit(original, "app.behind", 300);
    until("a reset to be followed", || committed("app.middle") == Some(100));
    finish(&pipeline);
    commit(original, "app.middle", 999);
    finish(&start());
    assert_eq!((committed("app.middle"), offset("app.behind")), (Some(899), Some(700)));
}

#[test]
fn mirror_carries_consumer_offsets_over() {
    let (hub, local) = (Hub::new(), broker());
    check_offsets(&hub.broker, &local, || mirror(&local, hub.source().groups(["app.*"])));
}

#[test]
fn sink_carries_consumer_offsets_over() {
    let (hub, local) = (Hub::new(), broker());
    let start =
        || local.sink("out", Start::Offset(100), hub.sink().exactly_once().groups(["app.*"])).topics(["t"]).start();
    check_offsets(&local, &hub.broker, || start().unwrap());
}

#[test]
fn records_do_not_circle_between_two_brokers() {
    type Link = fn(&Hub, &Hub) -> Pipeline;
    let (pull, push): (Link, Link) =
        (|from, to| mirror(&to.broker, from.source()), |from, to| forward(&from.broker, to.sink()));
    for (there, back) in [(pull, pull), (push, push), (push, pull)] {
        let (one, two) = (Hub::new(), Hub::new());
        send_to(&one.broker, "t", "one");
        send_to(&two.broker, "t", "two");
        let pipelines = [there(&one, &two), back(&two, &one)];
        pipelines.iter().cycle().take(6).for_each(catch_up);
        assert_eq!([values(&one.broker, "t"), values(&two.broker, "t")], [["one", "two"], ["two", "one"]]);
        assert_eq!(pipelines.map(|pipeline| pipeline.status().copies_left_out), [1, 1]);
    }
}

/// A stream processor passes the headers of its input on to its output.
#[test]
fn new_record_with_inherited_headers_is_copied() {
    type Link = fn(&Hub, &Hub) -> Pipeline;
    let (pull, push): (Link, Link) =
        (|from, to| mirror(&to.broker, from.source()), |from, to| forward(&from.broker, to.sink()));
    for link in [pull, push] {
        let (one, two) = (Hub::new(), Hub::new());
        send_to(&one.broker, "t", "order");
        finish(&link(&one, &two));
        send(&two.broker, 0, [OwnedRecord { value: Some("invoice".into()), ..records(&two.broker, "t").remove(0) }]);
        finish(&link(&two, &one));
        assert_eq!(values(&one.broker, "t"), ["order", "invoice"]);
    }
}

#[test]
fn copy_that_a_transform_has_changed_is_not_copied_back() {
    let (one, two) = (Hub::new(), Hub::new());
    send_to(&one.broker, "t", "order");
    let change = |_: &str, record| Ok(Some(OwnedRecord { value: Some("changed".into()), ..record }));
    finish(&two.broker.source("in", one.source()).transform(change).start().unwrap());
    finish(&mirror(&one.broker, two.source()));
    assert_eq!([values(&one.broker, "t"), values(&two.broker, "t")], [["order"], ["changed"]]);
}

#[test]
fn records_do_not_wait_for_groups() {
    let (hub, local) = (Hub::new(), broker());
    send_to(&hub.broker, "t", "first");
    hub.inject(Fault::delay(Api::OffsetFetch, 2 * LONG).always());
    let source = KafkaSource::new(hub.config().timeout(3 * LONG), ["t"]);
    let _pipeline = mirror(&local, source.groups(["slow"]));
    until("the first record", || values(&local, "t").len() == 1);
    send_to(&hub.broker, "t", "second");
    until("the second record", || values(&local, "t").len() == 2);
}

#[test]
fn prefixes_do_not_grow_between_two_brokers() {
    let (one, two) = (Hub::new(), Hub::new());
    send_to(&one.broker, "t", "a");
    for _ in 0..4 {
        finish(&mirror(&two.broker, by_pattern(&one, "*").topic_prefix("one.")));
        finish(&mirror(&one.broker, by_pattern(&two, "*").topic_prefix("two.")));
    }
    let names = |hub: &Hub| {
        Vec::from_iter(
            hub.broker.topics().expect("known").iter().filter(|it| !it.is_internal()).map(ToString::to_string),
        )
    };
    assert_eq!((names(&one), names(&two)), (vec!["t".into(), "two.one.t".into()], vec!["one.t".into()]));

    let push = |from: &Hub, to: &Hub| {
        from.broker.sink("out", Start::Earliest, to.sink().topic_prefix("x.")).topics_matching("*").start().unwrap()
    };
    let (one, two) = (Hub::new(), Hub::new());
    send_to(&one.broker, "t", "a");
    [push(&one, &two), push(&two, &one)].iter().cycle().take(8).for_each(catch_up);
    assert_eq!([values(&one.broker, "x.x.t").len(), values(&two.broker, "x.x.x.t").len()], [1, 0]);
}

#[test]
fn name_that_ends_like_a_local_one_is_mirrored_and_its_deletion_is_reported_later() {
    let (hub, local) = (Hub::new(), broker());
    let mut alerts = local.alerts().unwrap();
    let run = || finish(&mirror(&local, by_pattern(&hub, "*").topic_prefix("old_")));
    for _ in 0..2 {
        ["orders", "gold_orders"].iter().for_each(|topic| send_to(&hub.broker, topic, "a"));
        run();
    }
    assert_eq!(values(&local, "old_gold_orders"), ["a", "a"]);
    hub.broker.delete_topic("orders").unwrap();
    run();
    alerts_until(&mut alerts, "topic orders has gone");
}
