//! ACLs and quotas for in-process handles: what a principal may do, and that access ends when an ACL is removed. These
//! tests guard against a plugin that reads without permission, and against an operator who locks out every user.

use std::time::Duration;

use headwater::time::Clock;
use headwater::{Acl, Broker, Error, Operation, Principal, Quota, QuotaEntity, Record, Resource, Start, Timestamp};

use crate::support::{builder_on, close, open_on, simulated_fs};

fn user(name: &str) -> Principal {
    Principal::user(name)
}

/// Returns an unrestricted broker handle, and a handle for alice, who may perform `operations` on topic `orders`.
fn broker_for_alice(operations: &[Operation]) -> (Broker, Broker) {
    let broker = Broker::builder().in_memory().deny_by_default().open().expect("a broker");
    broker
        .topic("orders")
        .create()
        .expect("created")
        .producer()
        .expect("unrestricted")
        .produce(Record::new("v0"))
        .expect("sent");
    let allowed = operations.iter().map(|operation| Acl::allow(user("alice"), *operation, Resource::topic("orders")));
    broker.acls().add(allowed).expect("added");
    let theirs = broker.as_principal(user("alice")).expect("a handle for alice");
    (broker, theirs)
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, impl Into<Error>>) {
    let error: Error = result.expect_err("it should be denied").into();
    assert!(matches!(error, Error::Denied { .. }), "{error}");
}

#[test]
fn everything_is_allowed_without_acls() {
    let broker = Broker::in_memory().expect("a broker");
    let theirs = broker.as_principal(user("alice")).expect("a principal handle");
    let topic = theirs.topic("t").create().expect("allowed");
    topic.producer().expect("allowed").produce(Record::new("v")).expect("allowed");
    theirs.delete_topic("t").expect("allowed");
}

#[test]
fn failed_first_acl_does_not_enable_enforcement() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let long = Resource::topic("x".repeat(2 << 20));
    broker.acls().add([Acl::allow(user("alice"), Operation::Read, long)]).expect_err("too large for a record");
    broker.as_principal(user("alice")).expect("a principal handle").topic("t").create().expect("still allowed");
    close(broker);
    open_on(&fs)
        .as_principal(user("alice"))
        .expect("a principal handle")
        .topic("t")
        .open()
        .expect("still allowed after a restart");
}

#[test]
fn removing_acl_revokes_access_of_open_handles() {
    let (broker, theirs) = broker_for_alice(&[Operation::Read, Operation::Write]);
    broker.acls().add([Acl::allow(user("alice"), Operation::Read, Resource::group("g"))]).expect("added");
    let orders = theirs.topic("orders").open().expect("allowed");
    let mut producer = orders.producer().expect("allowed");
    let mut numbered = orders.producer_builder().build_idempotent("loader").expect("allowed");
    let mut consumer = theirs.consumer("g", Start::Earliest).topics(["orders"]).build().expect("allowed");
    let mut reader = orders.consumer(Start::Earliest).build().expect("allowed");
    producer.produce(Record::new("v1")).expect("allowed");
    let batch = consumer.poll(Duration::ZERO).expect("allowed").expect("two records");
    assert_eq!(batch.len(), 2);

    let taken_back = broker.acls().remove(|acl| acl.principal == user("alice")).expect("removed");
    assert_eq!(taken_back.len(), 3);
    assert_denied(batch.commit());
    assert_denied(consumer.poll(Duration::ZERO).map(drop));
    assert_denied(reader.poll(Duration::ZERO).map(drop));
    assert_denied(producer.produce(Record::new("v2")));
    assert_denied(producer.send_if_next_offset(0, 2, Record::new("v2")));
    assert_denied(numbered.produce(1, Record::new("v2")));
    assert_denied(orders.offsets(0));
    assert_eq!(broker.topic("orders").open().expect("unrestricted").offsets(0).expect("unrestricted"), 0..2);

    broker.acls().add(taken_back).expect("added");
    producer.produce(Record::new("v2")).expect("allowed again");
    assert_eq!(reader.poll(Duration::ZERO).expect("allowed again").expect("three records").len(), 3);
}

#[test]
fn forbidden_and_missing_topics_give_same_error() {
    let (_broker, theirs) = broker_for_alice(&[]);
    let there = theirs.topic("orders").open().expect_err("denied").to_string();
    let not_there = theirs.topic("ordres").open().expect_err("denied").to_string();
    assert_eq!(there.replace("orders", "ordres"), not_there);
    let there = theirs.consumer("g", Start::Earliest).topics(["orders"]).build().expect_err("denied").to_string();
    let not_there = theirs.consumer("g", Start::Earliest).topics(["ordres"]).build().expect_err("denied").to_string();
    assert_eq!(there.replace("orders", "ordres"), not_there);
    assert_denied(theirs.delete_topic("orders"));
    assert_denied(theirs.delete_topic("ordres"));
    assert!(theirs.topics().expect("known").is_empty(), "{:?}", theirs.topics().expect("known"));
}

#[test]
fn pattern_subscription_follows_acl_changes() {
    let (broker, theirs) = broker_for_alice(&[Operation::Read]);
    broker
        .topic("salaries")
        .create()
        .expect("created")
        .producer()
        .expect("unrestricted")
        .produce(Record::new("s"))
        .expect("sent");
    let mut reader = theirs.reader(Start::Earliest).topics_matching("*").build().expect("allowed");
    let read = |reader: &headwater::Consumer| {
        reader.positions().iter().map(|(place, _)| place.topic.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(read(&reader), ["orders"]);
    broker.acls().add([Acl::allow(user("alice"), Operation::Read, Resource::topic("salaries"))]).expect("added");
    while reader.poll(Duration::ZERO).expect("allowed").is_some() {}
    assert_eq!(read(&reader), ["orders", "salaries"]);
    broker.acls().remove(|acl| acl.resource.name == "orders").expect("removed");
    assert!(reader.poll(Duration::ZERO).expect("the other is left").is_none());
    assert_eq!(read(&reader), ["salaries"]);
}

#[test]
fn queues_groups_and_memory_topics_are_authorized() {
    let (broker, theirs) = broker_for_alice(&[Operation::Read]);
    assert_denied(theirs.queue("mailers").topic("orders").build());
    assert_denied(theirs.group("mailers").describe());
    assert_denied(theirs.group("mailers").reset(Start::Earliest, ["orders"]));
    assert_denied(theirs.memory_topic::<u8>("ticks").open_or_create().map(drop));

    broker.acls().add([Acl::allow(user("alice"), Operation::Read, Resource::group("mailers"))]).expect("added");
    let queue = theirs.queue("mailers").topic("orders").build().expect("allowed");
    let job = queue.take(Duration::ZERO).expect("allowed").expect("one job");
    assert_eq!(theirs.groups().expect("allowed").len(), 1);
    broker.acls().add([Acl::deny(user("alice"), Operation::All, Resource::group("*"))]).expect("added");
    assert_denied(queue.take(Duration::ZERO).map(drop));
    assert!(theirs.groups().expect("allowed").is_empty());
    job.ack().expect("a job already taken can still be acked");
    let dead = theirs.queue("printers").topic("orders").dead_letter("orders");
    assert_denied(dead.build());
}

#[test]
fn principal_cannot_escalate_its_privileges() {
    let (broker, theirs) = broker_for_alice(&[Operation::All]);
    assert_denied(theirs.as_principal(user("root")));
    assert_denied(theirs.acls().add([Acl::allow(user("alice"), Operation::All, Resource::CLUSTER)]));
    assert_denied(theirs.acls().remove(|_| true));
    assert_denied(theirs.acls().list());
    assert_denied(theirs.housekeep());
    assert_denied(theirs.topic("another").create());
    assert_denied(theirs.close(Duration::ZERO));
    assert_eq!(broker.acls().list().expect("unrestricted").len(), 1, "the broker is still open");
}

#[test]
fn altering_config_and_partitions_need_separate_permissions() {
    let (_broker, theirs) = broker_for_alice(&[Operation::Alter]);
    let orders = theirs.topic("orders").open().expect("Alter implies Describe");
    assert_denied(orders.alter(|config| config.disk_priority = 7));
    assert_denied(orders.alter(|config| (config.disk_priority, config.partitions) = (7, 2)));
    orders.alter(|config| config.partitions = 2).expect("allowed");
    assert_denied(orders.delete_records_before(0, 1));
}

#[test]
fn acls_survive_restart_and_never_block_super_users() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    broker.topic("orders").create().expect("created");
    let nobody = Acl::deny(Principal::wildcard(), Operation::All, Resource::topic("*"));
    broker.acls().add([nobody.clone()]).expect("added");
    close(broker);

    let fs = fs.crash(1);
    let broker = builder_on(&fs).super_users([user("root")]).open().expect("opens");
    assert_eq!(broker.acls().list().expect("unrestricted"), [nobody]);
    assert_denied(broker.as_principal(user("alice")).expect("a principal handle").topic("orders").open());
    broker.as_principal(user("root")).expect("a principal handle").topic("orders").open().expect("a super user may");

    // Removing the last ACL does not turn authorization off, now or after a restart.
    broker.as_principal(user("root")).expect("a principal handle").acls().remove(|_| true).expect("a super user may");
    close(broker);
    assert_denied(open_on(&fs).as_principal(user("alice")).expect("a principal handle").topic("orders").open());
}

#[test]
fn acl_with_empty_resource_name_is_rejected() {
    let broker = Broker::in_memory().expect("a broker");
    let refusal = broker.acls().add([Acl::allow(user("alice"), Operation::Read, Resource::topic(""))]);
    assert_eq!(refusal.expect_err("empty resource name").kind(), "invalid_config");
    assert!(broker.acls().list().expect("unrestricted").is_empty());
    broker.as_principal(user("alice")).expect("a principal handle").topic("t").create().expect("still allowed");
}

#[test]
fn throttled_consumer_pauses_and_loses_no_record() {
    let clock = Clock::manual(Timestamp(0));
    let broker = Broker::builder().in_memory().clock(clock.clone()).open().expect("a broker");
    let topics = ["slow", "fast"].map(|name| broker.topic(name).create().expect("created"));
    for topic in &topics {
        let mut producer = topic.producer().expect("unrestricted");
        for _ in 0..2 {
            producer.produce(Record::new(&[7; 1000])).expect("sent");
        }
    }
    let slow = QuotaEntity::Topic(Some(topics[0].name().clone()));
    broker.quotas().set(slow.clone(), Quota { fetch_bytes: Some(100), ..Quota::default() }).expect("set");
    let mut reader =
        broker.reader(Start::Earliest).topics(["slow", "fast"]).max_poll_records(1).build().expect("unrestricted");
    let mut read = || {
        let mut names = Vec::new();
        while let Some(batch) = reader.poll(Duration::ZERO).expect("no error") {
            names.extend(batch.iter().map(|record| record.topic().to_string()));
        }
        names.sort();
        names
    };
    assert_eq!(read(), ["fast", "fast", "slow"]);
    clock.advance(Duration::from_secs(5));
    assert_eq!(read(), [""; 0], "the first record used ten seconds of quota");
    clock.advance(Duration::from_secs(60));
    assert_eq!(read(), ["slow"]);

    broker.quotas().set(slow, Quota { fetch_bytes: Some(0), ..Quota::default() }).expect("set");
    topics[0].producer().expect("unrestricted").produce(Record::new("more")).expect("sent");
    assert_eq!(reader.poll(Duration::from_secs(60)).expect_err("the quota is zero").kind(), "no_quota");
}

#[test]
fn quota_applies_to_pattern_subscriptions() {
    let broker = Broker::builder().in_memory().clock(Clock::manual(Timestamp(0))).open().expect("a broker");
    let mut producer = broker.topic("orders").create().expect("created").producer().expect("unrestricted");
    (0..2).for_each(|_| _ = producer.produce(Record::new(&[7; 1000])).expect("sent"));
    let slow = QuotaEntity::Principal(Some(user("alice")));
    broker.quotas().set(slow, Quota { fetch_bytes: Some(100), ..Quota::default() }).expect("set");
    let theirs = broker.as_principal(user("alice")).expect("a principal handle");
    let mut reader =
        theirs.reader(Start::Earliest).topics_matching("o*").max_poll_records(1).build().expect("unrestricted");
    assert!(reader.poll(Duration::ZERO).expect("no error").is_some());
    assert!(reader.poll(Duration::ZERO).expect("no error").is_none(), "the first record used ten seconds of quota");
}

#[test]
fn throttled_send_resumes_when_quota_is_raised() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("created");
    let entity = QuotaEntity::Principal(None);
    broker.quotas().set(entity.clone(), Quota { produce_bytes: Some(1), ..Quota::default() }).expect("set");
    let theirs = broker.as_principal(user("alice")).expect("a principal handle").topic("t").open().expect("opened");
    let mut producer = theirs.producer().expect("allowed");
    producer.produce(Record::new(&[7; 100_000])).expect("accepted, with a throttle time of a day");
    let waiting = std::thread::spawn(move || producer.produce(Record::new("next")).map(drop));
    topic.producer().expect("unrestricted").produce(Record::new("the program has no principal")).expect("sent");
    broker.quotas().set(entity, Quota::default()).expect("set");
    waiting.join().expect("no panic").expect("sent");
    assert_eq!(topic.offsets(0).expect("the partition exists"), 0..3);
}
