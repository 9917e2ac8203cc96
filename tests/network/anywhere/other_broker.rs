//! A broker that owns its settings and limits, as Apache Kafka does, and the ways in which a client meets it.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{
    Acl, Assignor, Broker, CleanupPolicy, ClusterConfig, Operation, Principal, Record, Resource, Retention, Start,
    TopicCompression, TopicConfig,
};

use super::proxy::Proxy;
use super::{Site, read};
use crate::client::{METADATA, PRODUCE, SASL_AUTHENTICATE, SASL_HANDSHAKE};
use crate::cluster::INIT_PRODUCER_ID;
use crate::ports::addresses;
use crate::support::{FOREVER, TEST_TIMEOUT, numbered, partition_of, reader, values, wait_until};
use crate::wire::string;

const ALTER_USER_SCRAM_CREDENTIALS: i16 = 51;

anywhere! {
    chosen_retention_is_kept,
    short_lived_and_slow_producers_spread_their_records,
    concurrent_async_sends_get_their_own_offsets,
}

/// Returns a site whose broker looks like Apache Kafka.
fn behind_proxy(server: Broker) -> Result<(Broker, Proxy, headwater::Listener, Broker)> {
    let listener = server.listen("127.0.0.1:0")?;
    let proxy = Proxy::start(listener.addr())?;
    proxy.set(|state| state.hides_native_api = true);
    Ok((proxy.connect()?, proxy, listener, server))
}

fn chosen_retention_is_kept(site: &Site) -> Result<()> {
    site.broker.topic("created").retention(Retention::forever()).create()?;
    site.broker.topic("whole").config(TopicConfig::default()).create()?;
    let altered = site.broker.topic("altered").retention(Retention::days(90)).create()?;
    altered.alter(|config| config.retention = Retention::forever())?;
    site.broker.topic("ensured").create()?;
    site.broker.topic("ensured").retention(Retention::forever()).create_or_alter()?;
    for name in ["created", "whole", "altered", "ensured"] {
        wait_until(name, || {
            site.connect()
                .topic(name)
                .open()
                .is_ok_and(|it| it.config().expect("known").retention == Retention::forever())
        });
    }
    Ok(())
}

#[test]
fn settings_that_the_program_chose_are_sent_and_no_others() -> Result<()> {
    let (kafka, _proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    let own = |name| server.topic(name).open().expect("a topic").config().expect("known").overrides();
    let expected =
        |pairs: &[(&'static str, &str)]| Vec::from_iter(pairs.iter().map(|(name, value)| (*name, (*value).to_owned())));
    kafka.topic("plain").create()?;
    assert_eq!(own("plain"), []);
    kafka.topic("chosen").retention(Retention::forever()).max_message_bytes(1 << 20).create()?;
    assert_eq!(
        own("chosen"),
        expected(&[("max.message.bytes", "1048576"), ("retention.bytes", "-1"), ("retention.ms", "-1")])
    );
    let topic = kafka.topic("altered").retention(Retention::days(1)).cleanup_policy(CleanupPolicy::Compact).create()?;
    topic.alter(|config| (config.retention, config.cleanup_policy) = (Retention::forever(), CleanupPolicy::Delete))?;
    assert_eq!(
        own("altered"),
        expected(&[("retention.bytes", "-1"), ("retention.ms", "-1"), ("cleanup.policy", "delete")])
    );
    Ok(())
}

/// KIP-932 archives a record after five deliveries by default.
#[test]
fn channel_keeps_its_values_and_names_one_that_the_share_group_may_give_up() -> Result<()> {
    let (kafka, _proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    let mut alerts = kafka.alerts()?;
    let channel = || kafka.channel("c", headwater::codec::Utf8);
    channel().open_sender()?.send("dropped".into())?;
    assert_eq!(server.topic("c").open()?.config().expect("known").retention, Retention::forever());
    let receiver = channel().open_receiver()?;
    for _ in 0..2 {
        assert_eq!(*receiver.recv_timeout(TEST_TIMEOUT)?.expect("the value"), "dropped");
    }
    wait_until(
        "the alert",
        || matches!(alerts.try_recv(), Ok(Some(alert)) if alert.to_string().contains("offset 0 of c-0")),
    );
    Ok(())
}

/// The lock of a share group lasts 30 s by default (KIP-932).
#[test]
fn background_ack_after_the_end_of_its_lock_raises_an_alert() -> Result<()> {
    let clock = headwater::time::Clock::manual(headwater::Timestamp(0));
    let (kafka, _proxy, _listener, server) = behind_proxy(Broker::builder().in_memory().clock(clock.clone()).open()?)?;
    let mut alerts = kafka.alerts()?;
    let (sender, receiver) = kafka.channel("c", headwater::codec::Utf8).background_acks(10).open()?;
    sender.send("slow".into())?;
    let value = receiver.recv_timeout(TEST_TIMEOUT)?.expect("the value");
    clock.advance(Duration::from_secs(31));
    let _again = server.queue("c").topic("c").build()?.take(TEST_TIMEOUT)?.expect("the same value");
    value.ack()?;
    wait_until(
        "the alert",
        || matches!(alerts.try_recv(), Ok(Some(alert)) if alert.to_string().contains("1 acks came")),
    );
    Ok(())
}

/// KIP-126.
#[test]
fn batch_that_is_too_large_is_split_and_only_a_large_record_fails() -> Result<()> {
    let site = Site::single();
    let (stored, proxy) = (site.server.topic("t").create()?, Proxy::start(site.addresses[0])?);
    // The client cannot learn the limit.
    proxy.set(|state| (state.hides_native_api, state.hides_settings) = (true, true));
    let kafka = proxy.connect()?;
    let mut producer = kafka.topic("t").open()?.producer_builder().linger(FOREVER).build()?;
    stored.alter(|config| config.max_message_bytes = 1024)?;
    let (sent, large) = (numbered(0..2000), "x".repeat(2000));
    let mixed = sent[..1000].iter().chain([&large]).chain(&sent[1000..]);
    let futures: Result<Vec<_>, _> = mixed.map(|value| producer.produce_nowait(Record::new(value))).collect();
    let outcomes =
        futures?.into_iter().map(|future| future.wait().map_err(|it| it.record.and_then(|record| record.value)));
    let expected = (0..1000).map(Ok).chain([Err(Some(large.clone().into_bytes()))]).chain((1000..2000).map(Ok));
    assert_eq!(Vec::from_iter(outcomes), Vec::from_iter(expected));
    assert_eq!(values(&stored), sent);

    // The records of one call keep their order, so none follows the refused one.
    let records = Vec::from_iter(sent[..300].iter().chain([&large]).chain(&sent[300..600]).map(Record::new));
    let refusal = producer.send_batch(&records).expect_err("one record is too large");
    let offsets = Vec::from_iter(refusal.sent.iter().map(|sent| sent.map(|sent| sent.offset)));
    assert_eq!(offsets, Vec::from_iter((2000..2300).map(Some).chain([None; 301])));
    assert_eq!(values(&stored)[2000..], sent[..300]);
    Ok(())
}

#[test]
fn open_handles_follow_the_settings_of_their_own_topics_only() -> Result<()> {
    let (kafka, proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    let [stored, _] = ["mine", "theirs"].map(|name| server.topic(name).create().expect("a topic"));
    let topic = kafka.topic("mine").open()?;
    stored.alter(|config| config.max_message_bytes = 5000)?;
    wait_until("the new limit", || topic.config().expect("known").max_message_bytes == 5000);
    assert_eq!(topic.producer()?.produce(Record::new(&[0; 5000])).expect_err("refused").kind(), "record_too_large");
    assert!(proxy.requests(PRODUCE).is_empty() && !proxy.requests(METADATA).is_empty());
    assert!(!proxy.has_received(b"theirs"));
    assert_eq!(kafka.topics()?.len(), 2);
    Ok(())
}

#[test]
fn old_handles_do_not_reach_a_topic_that_was_created_again() -> Result<()> {
    let mut results = Vec::new();
    for call in ["send", "commit", "delete"] {
        let (kafka, _proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
        let (old, records) = (kafka.topic("t").create()?, vec![Record::new("v"); 3]);
        let mut producer = old.producer()?;
        producer.send_batch(&records)?;
        let mut consumer = kafka.consumer("g", Start::Earliest).topics(["t"]).build()?;
        read(&mut consumer, 3);
        // A fetch would tell the handle of the deletion.
        consumer.seek(&partition_of("t", 0), 2)?;
        server.delete_topic("t")?;
        let new = server.topic("t").create()?;
        new.producer()?.send_batch(&records)?;
        match call {
            "send" => drop(producer.produce(Record::new("stale"))),
            "commit" => drop(consumer.commit_offsets(consumer.positions())),
            _ => drop(old.delete_records_before(0, 2)),
        }
        results.push((new.offsets(0)?, server.group("g").offsets()?.len()));
    }
    assert_eq!(results, vec![(0..3, 0); 3]);
    Ok(())
}

#[test]
fn settings_that_the_broker_withholds_confirm_nothing() -> Result<()> {
    let site = Site::single();
    site.server.topic("t").retention(Retention::days(1)).create()?;
    let proxy = Proxy::start(site.addresses[0])?;
    proxy.set(|state| (state.hides_native_api, state.hides_settings) = (true, true));
    let kafka = proxy.connect()?;
    let week = || kafka.topic("t").retention(Retention::days(7));
    for opened in [week().open_or_create_strict(), week().create_or_alter()] {
        assert_eq!(opened.expect_err("the retention is unknown").kind(), "unsupported");
    }
    kafka.topic("t").partitions(1).open_or_create_strict()?;

    let (topic, resource) = (site.broker.topic("t").open()?, Resource::topic("t"));
    assert_eq!(topic.config()?.retention, Retention::days(1));
    site.server.acls().add([Acl::allow(Principal::anonymous(), Operation::Write, resource)])?;
    assert_eq!(topic.config().expect_err("the permission is missing").kind(), "denied");
    site.broker.topic("t").cleanup_policy(CleanupPolicy::Delete).open_or_create_strict()?;
    Ok(())
}

#[test]
fn latest_group_finds_added_partitions_from_its_commits_alone() -> Result<()> {
    let (remote, _proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    let (topic, join) = (remote.topic("t").create()?, || remote.consumer("g", Start::Latest).topics(["t"]).build());
    let mut consumer = join()?;
    wait_until("the start", || consumer.poll(Duration::ZERO).is_ok() && !consumer.positions().is_empty());
    consumer.commit_offsets(consumer.positions())?;
    drop(consumer);
    topic.alter(|config| config.partitions = 2)?;
    topic.producer()?.produce(Record::new("added").partition(1))?;
    let mut consumer = join()?;
    assert_eq!(read(&mut consumer, 1), ["added"]);
    consumer.commit_offsets(consumer.positions())?;
    // Another member may have yet to start in the added partition.
    assert_eq!(server.group("g").offsets()?[0].metadata, "headwater: partitions=1");
    assert_eq!(remote.group("g").offsets()?[0].metadata, "");
    Ok(())
}

/// librdkafka also stays in its group, and reads the other topic.
#[test]
fn classic_member_stays_in_its_group_while_one_topic_is_denied() -> Result<()> {
    let (kafka, _proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    let [mut open, mut secret] =
        ["open", "secret"].map(|name| server.topic(name).create().and_then(|it| it.producer()).expect("a producer"));
    let allow = |resource| Acl::allow(Principal::anonymous(), Operation::Read, resource);
    server.acls().add([Resource::group("g"), Resource::topic("open"), Resource::topic("secret")].map(allow))?;
    let join = |topics: &[&str]| {
        kafka.consumer("g", Start::Earliest).assignor(Assignor::RoundRobin).topics(topics.to_vec()).build()
    };
    let mut consumer = join(&["open", "secret"])?;
    let member = consumer.member_id();
    server.acls().remove(|acl| *acl == allow(Resource::topic("secret")))?;
    // The new partition makes the group rebalance.
    server.topic("open").open()?.alter(|config| config.partitions = 2)?;
    open.produce(Record::new("open").partition(1))?;
    let mut errors = Vec::new();
    let mut wait_for = |consumer: &mut headwater::Consumer, value: &str| {
        wait_until(value, || match consumer.poll(Duration::from_millis(50)) {
            Ok(batch) => batch.is_some_and(|batch| batch.iter().any(|record| record.value() == value.as_bytes())),
            Err(error) => (errors.push(error.to_string()), false).1,
        });
    };
    wait_for(&mut consumer, "open");
    assert!(consumer.lag() > 0, "the lag of the denied topic is unknown");
    server.acls().add([allow(Resource::topic("secret"))])?;
    secret.produce(Record::new("secret"))?;
    wait_for(&mut consumer, "secret");
    assert!(!errors.is_empty() && errors.iter().all(|error| error.contains("secret")), "{errors:?}");
    assert_eq!(consumer.member_id(), member);
    Ok(())
}

/// Kafka answers DUPLICATE_RESOURCE if a request names a user twice (KIP-554).
#[test]
fn user_is_changed_with_one_request_per_mechanism() -> Result<()> {
    let server = Broker::builder().in_memory().super_users([Principal::user("ANONYMOUS")]).open()?;
    let (kafka, proxy, _listener, server) = behind_proxy(server)?;
    kafka.users().add("shop", "open sesame")?;
    assert_eq!(server.users().list()?[0].mechanisms.len(), 2);
    assert!(kafka.users().remove("shop")? && server.users().list()?.is_empty());
    let mentions = |request: &Vec<u8>| request.windows(4).filter(|bytes| bytes == b"shop").count();
    assert_eq!(Vec::from_iter(proxy.requests(ALTER_USER_SCRAM_CREDENTIALS).iter().map(mentions)), [1; 4]);
    Ok(())
}

#[test]
fn compressed_batches_are_smaller_and_read_back_equal() -> Result<()> {
    let (site, sent) = (Site::single(), vec!["a value that repeats itself".to_owned(); 1000]);
    for codec in [TopicCompression::Gzip, TopicCompression::Snappy, TopicCompression::Lz4, TopicCompression::Zstd] {
        let remote = Broker::connect([site.addresses[0].to_string()]).insecure().compression(codec).open()?;
        let name = format!("{codec:?}");
        remote.topic(&name).create()?.producer()?.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
        let stored = site.server.topic(&name).open()?;
        assert!(stored.metrics()[0].bytes_appended < 10_000, "{name}");
        assert_eq!(values(&stored), sent);
    }
    Ok(())
}

/// Kafka applies `max.message.bytes` after compression.
#[test]
fn record_that_fits_once_it_is_compressed_is_stored() -> Result<()> {
    let (site, value) = (Site::single(), "x".repeat(50_000));
    let remote =
        Broker::connect([site.addresses[0].to_string()]).insecure().compression(TopicCompression::Gzip).open()?;
    let mut producer = remote.topic("t").max_message_bytes(5000).create()?.producer()?;
    producer.produce(Record::new(&value))?;
    producer.produce_nowait(Record::new(&value))?.wait()?;
    producer.send_batch(&[Record::new(&value), Record::new(&value)])?;
    let mut random = crate::random::Random::new(1);
    let noise = Vec::from_iter((0..50_000).map(|_| random.next() as u8));
    assert_eq!(producer.produce(Record::new(&noise)).expect_err("refused").kind(), "record_too_large");
    assert!(values(&site.server.topic("t").open()?) == vec![value; 4]);
    Ok(())
}

/// Answers the SASL requests like a broker that accepts the bearer token `good` (RFC 7628, section 3).
fn accept_token(key: i16, request: &[u8]) -> Option<Vec<u8>> {
    let is_good = request.windows(21).any(|bytes| bytes == b"n,,\x01auth=Bearer good\x01");
    let challenge: &[u8] = if is_good { b"" } else { br#"{"status":"invalid_token"}"# };
    match key {
        SASL_HANDSHAKE => Some([&[0, 0, 0, 0, 0, 1][..], &string(Some("OAUTHBEARER"))].concat()),
        // The header's tags, no error, no message, the challenge, no lifetime and no tags.
        SASL_AUTHENTICATE => Some([&[0, 0, 0, 0, challenge.len() as u8 + 1][..], challenge, &[0; 9]].concat()),
        _ => None,
    }
}

#[test]
fn bearer_token_comes_from_a_callback_that_may_fail() -> Result<()> {
    let site = Site::single();
    let proxy = Proxy::start(site.addresses[0])?;
    proxy.set(|state| state.answers = Some(accept_token));
    let (builder, calls) = (|| Broker::connect([proxy.address.to_string()]).insecure(), Arc::new(AtomicUsize::new(0)));
    let flaky =
        move || if calls.fetch_add(1, Ordering::Relaxed) < 2 { Err("no issuer") } else { Ok("good\n".to_owned()) };
    builder().bearer_token(flaky).open()?.topic("t").create()?.producer()?.produce(Record::new("v"))?;
    for (token, reason) in [("bad", "invalid_token"), ("a\x01b", "printable")] {
        let error = builder().bearer_token(move || Ok::<_, String>(token.into())).open().expect_err("refused");
        assert!(error.kind() == "authentication" && error.to_string().contains(reason), "{error}");
    }
    let error = builder()
        .request_timeout(Duration::from_secs(2))
        .bearer_token(|| Err("no issuer"))
        .open()
        .expect_err("refused");
    assert!(error.to_string().contains("no issuer"), "{error}");
    Ok(())
}

/// `HEADWATER_KAFKA_SASL` is a listener with SCRAM and Kafka's unsecured OAUTHBEARER validator.
#[test]
#[ignore = "needs HEADWATER_KAFKA and HEADWATER_KAFKA_SASL"]
fn kafka() -> Result<()> {
    let address = std::env::var("HEADWATER_KAFKA_SASL").expect("HEADWATER_KAFKA_SASL names a listener");
    let site = Site::kafka();
    let builder = || Broker::connect([&address]).insecure();
    site.broker.users().add("shop", "open sesame")?;
    wait_until("the user", || builder().user("shop", "open sesame").open().is_ok());
    assert!(site.broker.users().remove("shop")?);
    // {"alg":"none"} and {"sub":"shop","iat":1,"exp":4102444800}
    let token = "eyJhbGciOiJub25lIn0.eyJzdWIiOiJzaG9wIiwiaWF0IjoxLCJleHAiOjQxMDI0NDQ4MDB9.";
    let remote =
        builder().bearer_token(move || Ok::<_, String>(token.into())).compression(TopicCompression::Zstd).open()?;
    let (topic, sent) = (remote.topic("t").create()?, numbered(0..5000));
    topic.producer()?.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
    assert_eq!(read(&mut reader(&topic), 5000), sent);
    let error = builder().bearer_token(|| Ok::<_, String>("a.b.".into())).open().expect_err("refused");
    assert_eq!(error.kind(), "authentication", "{error}");

    let (topic, mut producer) = (site.broker.topic("t").open()?, site.broker.topic("t").open()?.producer()?);
    site.connect().topic("t").open()?.alter(|config| config.max_message_bytes = 2000)?;
    let offsets = producer.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
    assert!(offsets.iter().map(|sent| sent.offset).eq(5000..10_000));
    assert_eq!(producer.produce(Record::new(&[0; 3000])).expect_err("refused").kind(), "record_too_large");
    assert_eq!(read(&mut topic.consumer(Start::Offset(5000)).build()?, 5000), sent);
    Ok(())
}

#[test]
fn open_waits_behind_a_forwarder_whose_broker_is_starting() -> Result<()> {
    let address = addresses(1).remove(0);
    let forwarder = TcpListener::bind(&address)?;
    let builder = Broker::connect([&address]).insecure().request_timeout(TEST_TIMEOUT);
    let opening = std::thread::spawn(move || builder.open().map(drop));
    // These are more attempts than fit into the time for which other security settings are retried.
    forwarder.set_nonblocking(true)?;
    let mut closed = 0;
    wait_until("the attempts", || {
        closed += forwarder.accept().map_or(0, |(mut client, _)| (client.read(&mut [0; 64]), 1).1);
        closed >= 50 || opening.is_finished()
    });
    drop(forwarder);
    let server = Broker::in_memory()?;
    let _listener = server.listen(&address)?;
    Ok(opening.join().expect("no panic")?)
}

/// KIP-480.
fn short_lived_and_slow_producers_spread_their_records(site: &Site) -> Result<()> {
    for name in ["cloned", "slow"] {
        let topic = site.broker.topic(name).partitions(4).create()?;
        let mut shared = topic.producer()?;
        for _ in 0..120 {
            match name {
                "cloned" => drop(shared.clone().produce(Record::new("click"))?),
                _ => drop(shared.produce_nowait(Record::new("click"))?.wait()?),
            }
        }
        let counts: Vec<_> =
            (0..4).map(|partition| topic.offsets(partition).map(|log| log.end)).collect::<Result<_, _>>()?;
        assert!(counts.iter().all(|count| *count >= 5), "{name}: {counts:?}");
    }
    Ok(())
}

fn concurrent_async_sends_get_their_own_offsets(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let (producer, runtime) = (topic.producer()?, tokio::runtime::Builder::new_current_thread().build()?);
    let send = |value: String| {
        let mut producer = producer.clone();
        runtime
            .spawn(async move { (producer.send_async(Record::new(&value).key(&value).header("h", "v")).await, value) })
    };
    let mut sent = Vec::new();
    for task in Vec::from_iter(numbered(0..500).into_iter().map(send)) {
        let (stored, value) = runtime.block_on(task)?;
        sent.push((stored?.offset, value));
    }
    sent.sort();
    assert_eq!(Vec::from_iter((0..).zip(read(&mut reader(&topic), 500))), sent);
    Ok(())
}

#[test]
fn waiting_sends_share_a_request_and_fail_alone() -> Result<()> {
    let site = Site::single();
    let (stored, proxy) = (site.server.topic("t").create()?, Proxy::start(site.addresses[0])?);
    proxy.set(|state| (state.hides_native_api, state.hides_settings) = (true, true));
    let mut producer = proxy.connect()?.topic("t").open()?.producer_builder().linger(Duration::ZERO).build()?;
    stored.alter(|config| config.cleanup_policy = CleanupPolicy::Compact)?;
    let mut round = |keyless: usize, fault: Fault| -> Result<Vec<_>> {
        site.nodes[0].0.inject_fault(fault.always())?;
        let record = |index| if index == keyless { Record::new("v") } else { Record::new("v").key("k") };
        let futures: Result<Vec<_>, _> = (0..100).map(|index| producer.produce_nowait(record(index))).collect();
        site.nodes[0].0.clear_faults();
        Ok(futures?.into_iter().map(|future| future.wait().map_err(|it| it.error.kind())).collect())
    };
    assert_eq!(
        round(100, Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS))?,
        Vec::from_iter((0..100).map(Ok))
    );
    assert!(stored.metrics()[0].batches_appended < 10, "{:?}", stored.metrics());
    // After an error the batch might be stored, and could not be split.
    let delay = Fault::delay(Api::Produce, Duration::from_millis(100));
    assert_eq!(
        round(50, delay)?,
        Vec::from_iter((100..150).map(Ok).chain([Err("invalid_record")]).chain((150..199).map(Ok)))
    );
    Ok(())
}

#[test]
fn valid_send_is_not_blamed_for_a_record_that_shared_its_retry() -> Result<()> {
    let site = Site::single();
    let mut producer = site.broker.topic("t").create()?.producer_builder().linger(Duration::ZERO).build()?;
    let listener = &site.nodes[0].0;
    // The first send goes alone, and the others are merged behind it.
    listener.inject_fault(Fault::delay(Api::Produce, Duration::from_secs(2)))?;
    listener.inject_fault(Fault::disconnect(Api::Produce))?;
    listener.inject_fault(Fault::error(Api::Produce, ErrorCode::INVALID_RECORD))?;
    listener.inject_fault(Fault::delay(Api::InitProducerId, Duration::from_secs(2)))?;
    let futures: Result<Vec<_>, _> = (0..3).map(|_| producer.produce_nowait(Record::new("v"))).collect();
    let results = Vec::from_iter(futures?.into_iter().map(|future| future.wait().map_err(|it| it.error.kind())));
    assert_eq!(results, [Ok(0), Err("timeout"), Err("timeout")]);
    Ok(())
}

/// Kafka checks the permission and the size before it looks for a duplicate.
#[test]
fn refused_retry_does_not_say_that_a_stored_record_is_missing() -> Result<()> {
    let site = Site::single();
    let (topic, listener) = (site.broker.topic("t").create()?, &site.nodes[0].0);
    let mut producer = topic.producer()?;
    for code in [ErrorCode::TOPIC_AUTHORIZATION_FAILED, ErrorCode::MESSAGE_TOO_LARGE] {
        listener.inject_fault(Fault::drop_response(Api::Produce))?;
        listener.inject_fault(Fault::error(Api::Produce, code))?;
        let error = producer.produce(Record::new("v")).expect_err("the retry is refused");
        assert!(error.kind() == "timeout" && error.to_string().contains("may still be stored"), "{error}");
    }
    assert_eq!(topic.offsets(0)?, 0..2);
    Ok(())
}

#[test]
fn merged_sends_stay_within_the_topics_limit() -> Result<()> {
    let site = Site::single();
    let stored = site.server.topic("t").max_message_bytes(2000).create()?;
    let (listener, proxy) = (&site.nodes[0].0, Proxy::start(site.addresses[0])?);
    let mut producer = proxy.connect()?.topic("t").open()?.producer_builder().linger(Duration::ZERO).build()?;
    listener.inject_fault(Fault::error(Api::Produce, ErrorCode::NOT_LEADER_OR_FOLLOWER).always())?;
    let futures: Result<Vec<_>, _> = (0..100).map(|_| producer.produce_nowait(Record::new(&[7; 100]))).collect();
    listener.clear_faults();
    futures?.into_iter().try_for_each(|future| future.wait().map(drop))?;
    // A refusal would cost a producer ID. After a lost response it would fail the sends, because the batch cannot be split.
    assert_eq!((stored.offsets(0)?, proxy.requests(INIT_PRODUCER_ID).len()), (0..100, 1));
    Ok(())
}

#[test]
fn hung_node_fails_no_send_and_no_commit() -> Result<()> {
    let (peers, mut nodes, mut proxies) = (addresses(3), Vec::new(), Vec::new());
    for (name, peer) in ["a", "b", "c"].into_iter().zip(&peers) {
        let cluster = ClusterConfig::new(name, peer).seeds(&peers).bootstrap_expect(3).insecure();
        let (node, address) = (Broker::builder().in_memory().cluster(cluster).open()?, addresses(1).remove(0));
        let proxy = Proxy::start(address.parse()?)?;
        nodes.push((node.port().advertised("127.0.0.1", proxy.address.port()).listen(&address)?, node));
        proxies.push(proxy);
    }
    nodes[0].1.topic("t").partitions(6).create()?;
    // Without the probes, the first attempt alone would wait for half of this time.
    let remote = Broker::connect([proxies[0].address.to_string()]).insecure().request_timeout(FOREVER).open()?;
    let mut producer = remote.topic("t").open()?.producer()?;
    let records = Vec::from_iter((0..6).map(|partition| Record::new("v").partition(partition)));
    producer.send_batch(&records)?;
    let mut consumer = remote.consumer("g", Start::Earliest).topics(["t"]).build()?;
    read(&mut consumer, 6);
    proxies[0].set(|state| state.is_frozen = true);
    drop(nodes.remove(0));
    let client = std::thread::spawn(move || -> Result<()> {
        producer.send_batch(&records)?;
        read(&mut consumer, 6);
        consumer.commit_offsets(consumer.positions())?;
        Ok(remote.topic("later").create().map(drop)?)
    });
    crate::support::join_thread("the client", client)
}

#[test]
fn unreachable_queue_is_not_shown_as_empty() -> Result<()> {
    let site = Site::single();
    site.server.topic("t").create()?;
    let proxy = Proxy::start(site.addresses[0])?;
    let remote =
        Broker::connect([proxy.address.to_string()]).insecure().request_timeout(Duration::from_secs(5)).open()?;
    let queue = remote.queue("q").topic("t").build()?;
    assert_eq!(queue.metrics()?.unfinished(), 0);
    proxy.set(|state| state.is_frozen = true);
    assert_eq!(queue.metrics().expect_err("no response").kind(), "timeout");
    Ok(())
}

#[test]
fn drop_does_not_block_a_runtime_and_the_exit_waits_for_it() -> Result<()> {
    const ADDRESS: &str = "HEADWATER_TEST_BROKER";
    if let Ok(address) = std::env::var(ADDRESS) {
        let remote = Broker::connect([address]).insecure().request_timeout(FOREVER).open()?;
        tokio::runtime::Builder::new_current_thread().build()?.block_on(async move {
            drop(remote.topic("t").open_async().await?.producer()?.produce_nowait(Record::new("last"))?);
            anyhow::Ok(())
        })?;
        writeln!(std::io::stderr(), "dropped")?;
        std::process::exit(0);
    }
    // The child cannot send its record before it has gone on after the drop.
    let clock = headwater::time::Clock::manual(headwater::Timestamp(0));
    let server = Broker::builder().in_memory().clock(clock.clone()).open()?;
    let (listener, stored) = (server.listen("127.0.0.1:0")?, server.topic("t").create()?);
    listener.inject_fault(Fault::delay(Api::InitProducerId, Duration::from_secs(1)))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("drop_does_not_block_a_runtime").env(ADDRESS, listener.addr().to_string());
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut stderr = child.stderr.take().expect("a pipe");
    let said = std::thread::spawn(move || {
        let mut said = [0; 7];
        stderr.read_exact(&mut said).map(|()| (said, stderr))
    });
    let (said, _stderr) = crate::support::join_thread("the child's drop", said)?;
    assert_eq!(&said, b"dropped");
    wait_until("the child's exit", || {
        clock.advance(Duration::from_secs(1));
        child.try_wait().is_ok_and(|status| status.is_some())
    });
    assert_eq!(values(&stored), ["last"]);
    Ok(())
}

/// Kafka stores batches that this client cannot decode, such as one that decompresses to more than its limit.
#[test]
fn undecodable_batch_is_not_blamed_on_a_file() -> Result<()> {
    let (kafka, proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    server.topic("t").create()?;
    // These are the positions of the checksum and the codec. The batch claims gzip, and has plain records.
    let valid = crate::cluster::batch(1, 0);
    let mut invalid = valid.clone();
    invalid[22] |= 1;
    let checksum = crate::client::crc(&invalid[21..]);
    invalid[17..21].copy_from_slice(&checksum.to_be_bytes());
    crate::cluster::ask(proxy.address, PRODUCE, 3, &crate::client::produce_v3("t", -1, &valid))?;
    proxy.set(|state| state.replaces = vec![(valid[17..].to_vec(), invalid[17..].to_vec())]);
    let error = reader(&kafka.topic("t").open()?).poll(TEST_TIMEOUT).expect_err("undecodable").to_string();
    assert!(error.contains("offsets 0..1 of t-0 cannot be decoded") && !error.contains("file"), "{error}");
    Ok(())
}

#[test]
fn replication_factor_reaches_the_broker() -> Result<()> {
    let (kafka, _proxy, _listener, _server) = behind_proxy(Broker::in_memory()?)?;
    let create =
        |replicas| kafka.topic("t").replication_factor(replicas).create().map(drop).map_err(|error| error.kind());
    assert_eq!([3, 1, 1].map(create), [Err("invalid_config"), Ok(()), Err("topic_exists")]);
    Ok(())
}

#[test]
fn url_is_refused_with_the_right_form_and_without_its_password() {
    for url in ["kafka://127.0.0.1:1", "SASL_SSL://ann:hunter2@127.0.0.1:1", "127.0.0.1:1/orders"] {
        let error = Broker::connect([url]).insecure().open().expect_err("it is no address").to_string();
        assert!(error.contains("HOST:PORT") && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn name_of_a_deleted_topic_is_forgotten_with_commit_metadata_alone() -> Result<()> {
    let (_, proxy, _listener, _server) = behind_proxy(Broker::in_memory()?)?;
    super::groups::check_old_name(|| proxy.connect().expect("connected"))
}

/// As `AbstractFetch.prepareFetchRequests` and `OffsetFetcher.groupListOffsetRequests` do in Kafka's Java client.
#[test]
fn reader_names_the_leader_epoch_in_its_requests() -> Result<()> {
    let (remote, proxy, _listener, server) = behind_proxy(Broker::in_memory()?)?;
    server.topic("orders").create()?.producer()?.produce(Record::new("paid"))?;
    assert!(remote.reader(Start::Earliest).topics(["orders"]).build()?.poll(TEST_TIMEOUT)?.is_some());
    // The API keys of Fetch and ListOffsets, with the bytes between the client ID and the first partition's epoch.
    for (key, distance) in [(1, 48), (2, 19)] {
        let epoch = |request: &Vec<u8>| request[10 + usize::from(request[9]) + distance..][..4].to_vec();
        let epochs = Vec::from_iter(proxy.requests(key).iter().map(epoch));
        assert!(!epochs.is_empty() && epochs.iter().all(|epoch| *epoch == [0; 4]), "API {key}: {epochs:?}");
    }
    Ok(())
}

#[test]
fn start_rule_holds_with_commit_metadata_alone() -> Result<()> {
    let (_, proxy, _listener, _server) = behind_proxy(Broker::in_memory()?)?;
    super::groups::check_start_rule(|| proxy.connect().expect("connected"))
}
