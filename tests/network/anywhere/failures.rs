//! A remote broker that loses responses, changes leaders, refuses batches or goes away.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::Result;
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{Acks, Broker, Error, Record, Start};

use super::{Site, connect, read};
use crate::ports::addresses;
use crate::support::{FOREVER, TEST_TIMEOUT, numbered, open_on, reader, simulated_fs, values, wait_until};

const SHORT: Duration = Duration::from_secs(2);

/// Connects with a short request timeout and calls `open`. A stall can exceed that timeout, so this tries again.
fn open_impatiently<T>(address: &str, open: impl Fn(&Broker) -> headwater::Result<T>) -> (Broker, T) {
    let mut opened = None;
    wait_until("the handles", || {
        let remote = Broker::connect([address]).insecure().request_timeout(SHORT).open();
        opened = remote.and_then(|remote| open(&remote).map(|handles| (remote, handles))).ok();
        opened.is_some()
    });
    opened.expect("the wait has ended")
}

#[test]
fn retries_neither_lose_nor_repeat_nor_reorder_records() -> Result<()> {
    let site = Site::single();
    let (topic, listener) = (site.broker.topic("t").create()?, &site.nodes[0].0);
    let (mut producer, mut consumer) = (topic.producer_builder().batch_bytes(512).build()?, reader(&topic));
    let faults = [
        Fault::drop_response(Api::Produce),
        Fault::disconnect(Api::Produce),
        Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS).times(3),
        Fault::leader_change("t", 0),
        Fault::disconnect(Api::Fetch),
    ];
    for (round, fault) in faults.into_iter().enumerate() {
        listener.inject_fault(fault)?;
        let sent = numbered(500 * round..500 * (round + 1));
        sent.iter().try_for_each(|value| producer.produce_nowait(Record::new(value)).map(drop))?;
        producer.flush()?;
        assert_eq!(read(&mut consumer, 500), sent);
        listener.wait_for_faults(TEST_TIMEOUT)?;
    }
    assert_eq!(topic.offsets(0)?, 0..2500);
    Ok(())
}

#[test]
fn refused_batch_fails_alone() -> Result<()> {
    let site = Site::single();
    let topic = site.broker.topic("t").create()?;
    let mut producer = topic.producer_builder().linger(Duration::ZERO).build()?;
    producer.produce(Record::new("first"))?;
    site.nodes[0].0.inject_fault(Fault::error(Api::Produce, ErrorCode::INVALID_RECORD))?;
    let sent = numbered(0..10);
    let futures: Result<Vec<_>, _> = sent.iter().map(|value| producer.produce_nowait(Record::new(value))).collect();
    let outcomes: Vec<_> = futures?.into_iter().map(|future| future.wait().map_err(|it| it.error.kind())).collect();
    assert_eq!(outcomes, [Err("invalid_record")].into_iter().chain((1..10).map(Ok)).collect::<Vec<_>>());
    assert_eq!(values(&topic)[1..], sent[1..]);
    Ok(())
}

#[test]
fn dropping_the_last_handle_waits_for_a_slow_broker() -> Result<()> {
    let site = Site::single();
    let stored = site.server.topic("t").create()?;
    site.nodes[0].0.inject_fault(Fault::delay(Api::Produce, 2 * SHORT))?;
    let mut producer = site.connect().topic("t").open()?.producer_builder().linger(Duration::ZERO).build()?;
    for value in numbered(0..2) {
        drop(producer.produce_nowait(Record::new(&value))?);
    }
    drop(producer);
    assert_eq!(values(&stored), numbered(0..2));
    Ok(())
}

#[test]
fn dropping_the_last_handle_in_an_outage_raises_an_alert() -> Result<()> {
    let server = Broker::in_memory()?;
    let listener = server.listen(addresses(1).remove(0).as_str())?;
    server.topic("t").create()?;
    let broker = connect(&listener);
    let (mut alerts, mut producer) = (broker.alerts()?, broker.topic("t").open()?.producer()?);
    producer.produce(Record::new("stored"))?;
    listener.close(TEST_TIMEOUT)?;
    for value in numbered(0..3) {
        drop(producer.produce_nowait(Record::new(&value))?);
    }
    drop((broker, producer));
    let mut alert = None;
    wait_until("an alert", || {
        alert = alerts.try_recv().expect("the alert precedes the end of the channel");
        alert.is_some()
    });
    assert!(alert.as_ref().is_some_and(|it| it.to_string().contains("3 records")), "{alert:?}");
    Ok(())
}

#[test]
fn close_in_an_outage_fails_if_it_gives_up_records() -> Result<()> {
    let (server, address) = (Broker::in_memory()?, addresses(1).remove(0));
    let listener = server.listen(&address)?;
    server.topic("t").create()?;
    let (remote, mut producer) =
        open_impatiently(&address, |remote| remote.topic("t").open()?.producer_builder().linger(FOREVER).build());
    let (idle, ()) = open_impatiently(&address, |_| Ok(()));
    listener.close(TEST_TIMEOUT)?;
    drop(producer.produce_nowait(Record::new("lost"))?);
    let closed = remote.close(TEST_TIMEOUT);
    assert!(
        matches!(&closed, Err(error @ Error::Timeout { .. }) if error.to_string().contains(&address)),
        "{closed:?}"
    );
    Ok(idle.close(TEST_TIMEOUT)?)
}

#[test]
fn close_returns_the_refusal_of_a_pending_batch() -> Result<()> {
    let site = Site::single();
    let stored = site.server.topic("t").create()?;
    for (is_refused, expected) in [(true, Err("invalid_record")), (false, Ok(()))] {
        let remote = site.connect();
        let mut producer = remote.topic("t").open()?.producer_builder().linger(FOREVER).build()?;
        if is_refused {
            site.nodes[0].0.inject_fault(Fault::error(Api::Produce, ErrorCode::INVALID_RECORD))?;
        }
        drop(producer.produce_nowait(Record::new("pending"))?);
        assert_eq!(remote.close(TEST_TIMEOUT).map_err(|error| error.kind()), expected);
    }
    assert_eq!(values(&stored), ["pending"]);
    Ok(())
}

/// The broker has to store a block of producer IDs before it can take the first record.
#[test]
fn full_disk_fails_the_first_send_of_a_broker() -> Result<()> {
    let fs = simulated_fs();
    let server = open_on(&fs);
    let listener = server.listen("127.0.0.1:0")?;
    let mut producer = connect(&listener).topic("t").create()?.producer()?;
    fs.set_capacity(0);
    let error = producer.produce(Record::new("first")).expect_err("the disk is full");
    assert!(error.is_full(), "{error}");
    fs.set_capacity(1 << 40);
    wait_until("a send", || producer.produce(Record::new("later")).is_ok());
    Ok(())
}

#[test]
fn full_disk_fails_a_send_as_it_does_locally() -> Result<()> {
    let fs = simulated_fs();
    fs.set_capacity(400 << 10);
    let server = open_on(&fs);
    let listener = server.listen("127.0.0.1:0")?;
    let mut producer = connect(&listener).topic("t").segment_bytes(128 << 10).create()?.producer()?;
    producer.produce(Record::new("first"))?;
    let value = vec![7; 8 << 10];
    let error = (0..100).find_map(|_| producer.produce(Record::new(&value)).err()).expect("the disk is full");
    assert!(error.is_full() && error.to_string().contains("t-0"), "{error}");
    fs.set_capacity(1 << 40);
    wait_until("a send", || producer.produce(Record::new("later")).is_ok());
    Ok(())
}

#[test]
fn synced_send_survives_a_power_cut() -> Result<()> {
    let fs = simulated_fs();
    let server = open_on(&fs);
    let listener = server.listen("127.0.0.1:0")?;
    let topic = connect(&listener).topic("t").create()?;
    topic.producer_builder().acks(Acks::Synced).build()?.produce(Record::new("v0"))?;
    assert_eq!(values(&open_on(&fs.crash(0)).topic("t").open()?), ["v0"]);
    Ok(())
}

#[test]
fn outage_is_reported_with_its_cause_and_handles_recover() -> Result<()> {
    let (server, address) = (Broker::in_memory()?, addresses(1).remove(0));
    let listener = server.listen(&address)?;
    server.topic("t").create()?;
    let (_remote, (mut producer, mut consumer, topic)) = open_impatiently(&address, |remote| {
        let topic = remote.topic("t").open()?;
        Ok((topic.producer()?, topic.consumer(Start::Earliest).build()?, topic))
    });
    listener.close(TEST_TIMEOUT)?;
    let errors =
        [producer.produce(Record::new("lost")).err(), consumer.poll(TEST_TIMEOUT).err(), topic.offsets(0).err()];
    for error in errors {
        assert!(
            matches!(&error, Some(error @ Error::Timeout { .. }) if error.to_string().contains(&address)),
            "{error:?}"
        );
    }
    let _listener = server.listen(&address)?;
    wait_until("a send", || producer.produce(Record::new("found")).is_ok());
    // A send that has timed out may be stored too. "lost" would come first.
    wait_until("the record", || match consumer.poll(SHORT) {
        Ok(None) | Err(Error::Timeout { .. }) => false,
        polled => {
            assert!(polled.expect("a poll").expect("a batch").iter().all(|record| record.value() == b"found"));
            true
        }
    });
    Ok(())
}

#[test]
fn handle_is_not_ready_while_its_broker_is_away() -> Result<()> {
    let (server, address) = (Broker::in_memory()?, addresses(1).remove(0));
    let listener = server.listen(&address)?;
    let (remote, ()) = open_impatiently(&address, |_| Ok(()));
    let problems = || remote.readiness_problems().expect("the handle is open");
    wait_until("readiness", || problems().is_empty());
    listener.close(TEST_TIMEOUT)?;
    wait_until("the outage", || problems().iter().any(|problem| problem.to_string().contains(&address)));
    assert!(matches!(remote.snapshot()?.unready[..], [headwater::NotReadyReason::Unreachable { .. }]));
    let _listener = server.listen(&address)?;
    wait_until("readiness", || problems().is_empty());
    Ok(())
}

#[test]
fn outage_that_ends_between_two_polls_fails_neither() -> Result<()> {
    let site = Site::single();
    let (mut producer, listener) = (site.server.topic("t").create()?.producer()?, &site.nodes[0].0);
    let remote = super::connect_within(listener, Duration::from_secs(12));
    let builders = [remote.reader(Start::Earliest), remote.consumer("g", Start::Earliest)];
    let mut consumers = builders.map(|builder| builder.topics(["t"]).build().expect("a consumer"));
    consumers.iter_mut().for_each(|consumer| assert!(consumer.poll(Duration::ZERO).expect("a poll").is_none()));
    for api in [Api::Fetch, Api::ConsumerGroupHeartbeat, Api::OffsetFetch] {
        listener.inject_fault(Fault::disconnect(api).always())?;
    }
    // The outage lasts for two request timeouts.
    (0..2).for_each(|_| drop(remote.group("other").offsets().expect_err("a timeout")));
    listener.clear_faults();
    producer.produce(Record::new("after"))?;
    assert_eq!(consumers.each_mut().map(|consumer| read(consumer, 1)), [["after"]; 2]);
    Ok(())
}

#[test]
fn handle_does_not_follow_its_address_into_another_cluster() -> Result<()> {
    let (own, other, address) = (Broker::in_memory()?, Broker::in_memory()?, addresses(1).remove(0));
    let listener = own.listen(&address)?;
    let (remote, ()) = open_impatiently(&address, |_| Ok(()));
    listener.close(TEST_TIMEOUT)?;
    let listener = other.listen(&address)?;
    wait_until("an error that names the cause", || {
        let error = remote.topic("t").create().expect_err("the broker is another one");
        error.to_string().contains("belongs to the cluster")
    });
    assert!(other.topics().expect("known").is_empty());
    listener.close(TEST_TIMEOUT)?;
    let _listener = own.listen(&address)?;
    wait_until("the first broker", || remote.topic("t").open_or_create().is_ok());
    Ok(())
}

#[test]
fn client_outlives_its_only_seed() -> Result<()> {
    let Site { broker, server, mut nodes, .. } = Site::cluster();
    let topic = broker.topic("t").partitions(6).create()?;
    let (mut producer, mut consumer) = (topic.producer()?, reader(&topic));
    let mut round = |numbers| -> Result<()> {
        let sent = numbered(numbers);
        (0..).zip(&sent).try_for_each(|(at, value)| producer.produce(Record::new(value).partition(at)).map(drop))?;
        let mut received = read(&mut consumer, sent.len());
        received.sort();
        assert_eq!(received, sent);
        Ok(())
    };
    round(10..16)?;
    drop((nodes.remove(0), server));
    round(20..26)?;
    assert_eq!(broker.topic("later").create()?.offsets(0)?, 0..0);
    Ok(())
}

#[test]
fn open_skips_dead_and_silent_seeds_and_explains_bad_ones() -> Result<()> {
    let (site, silent) = (Site::single(), TcpListener::bind("127.0.0.1:0")?);
    let (dead, silent) = (addresses(1).remove(0), silent.local_addr()?.to_string());
    Broker::connect([dead.clone(), silent, site.nodes[0].0.addr().to_string()]).insecure().open()?;
    let error = Broker::connect([&dead]).insecure().request_timeout(Duration::from_millis(200)).open().unwrap_err();
    assert!(error.kind() == "timeout" && error.to_string().contains(&dead), "{error}");
    assert_eq!(Broker::connect(["127.0.0.1"]).insecure().open().unwrap_err().kind(), "invalid_config");
    Ok(())
}
