//! A remote broker that loses responses, changes leaders, refuses batches or goes away.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::Result;
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{Acks, Broker, Error, Record};

use super::{Site, connect, connect_within, read};
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, numbered, open_on, reader, simulated_fs, values, wait_until};

const SHORT: Duration = Duration::from_secs(2);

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
    let Site { broker, server, mut nodes } = Site::single();
    server.topic("t").create()?;
    let (mut alerts, mut producer) = (broker.alerts()?, broker.topic("t").open()?.producer()?);
    producer.produce(Record::new("stored"))?;
    nodes.remove(0).0.close(TEST_TIMEOUT)?;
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
    let topic = connect_within(&listener, SHORT).topic("t").open()?;
    let (mut producer, mut consumer) = (topic.producer()?, reader(&topic));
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
    assert_eq!(read(&mut consumer, 1), ["found"]);
    Ok(())
}

#[test]
fn client_outlives_its_only_seed() -> Result<()> {
    let Site { broker, server, mut nodes } = Site::cluster();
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

#[test]
fn cluster_port_is_still_recognized_and_has_no_users() -> Result<()> {
    let site = Site::cluster();
    let port =
        || Broker::connect([site.server.cluster().expect("a node").status().members.remove(0).address]).insecure();
    assert_eq!(port().open()?.cluster()?.status().members.len(), 3);
    assert_eq!(port().user("shop", "open sesame").open().unwrap_err().kind(), "invalid_config");
    Ok(())
}
