//! One table of lost, refused and late responses, for everything that sends to a Kafka listener.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::connect::kafka::{KafkaConfig, KafkaSink};
use headwater::fault::{Api, ErrorCode, Fault};
use headwater::{Broker, Record, Start};

use crate::cli::run;
use crate::support::{TEST_TIMEOUT, directory, values};

/// Returns what happens to consecutive Produce requests in each case. Kafka's producer delivers each record once in all of them.
fn cases() -> Vec<(&'static str, Vec<Fault>)> {
    let (refused, lost) = (|code| Fault::error(Api::Produce, code), || Fault::drop_response(Api::Produce));
    let late = Duration::from_millis(200);
    vec![
        ("lost request", vec![Fault::disconnect(Api::Produce)]),
        ("lost responses", vec![lost().times(2)]),
        ("late response", vec![Fault::delay(Api::Produce, late)]),
        ("late loss", vec![lost().after(late)]),
        ("late refusal", vec![refused(ErrorCode::REQUEST_TIMED_OUT).after(late)]),
        ("new leader", vec![refused(ErrorCode::NOT_LEADER_OR_FOLLOWER)]),
        ("loss and refusal", vec![lost(), refused(ErrorCode::NOT_ENOUGH_REPLICAS)]),
        ("too large", vec![refused(ErrorCode::MESSAGE_TOO_LARGE)]),
    ]
}

/// Runs each case at a producer's first request, and at its second, which others follow in the pipeline.
fn check(send: impl Fn(SocketAddr, &[String]) -> Result<()>) -> Result<()> {
    let sent = Vec::from_iter((0..400).map(|number| format!("{number:010000}")));
    for is_first in [true, false] {
        let forgotten = ("forgotten producer", vec![Fault::error(Api::Produce, ErrorCode::UNKNOWN_PRODUCER_ID)]);
        for (case, faults) in cases().into_iter().chain((!is_first).then_some(forgotten)) {
            let server = Broker::in_memory()?;
            let (topic, listener) = (server.topic("t").create()?, server.listen("127.0.0.1:0")?);
            let served = (!is_first).then(|| Fault::delay(Api::Produce, Duration::from_millis(1)));
            served.into_iter().chain(faults).try_for_each(|fault| listener.inject_fault(fault))?;
            send(listener.addr(), &sent).context(case)?;
            listener.wait_for_faults(Duration::ZERO).context(case)?;
            assert!(values(&topic) == sent, "{case}, first request: {is_first}, offsets: {:?}", topic.offsets(0));
        }
    }
    Ok(())
}

#[test]
fn remote_producer_stores_each_record_once_and_in_order() -> Result<()> {
    check(|address, sent| {
        let remote = Broker::connect([address.to_string()]).insecure().request_timeout(TEST_TIMEOUT).open()?;
        let offsets =
            remote.topic("t").open()?.producer()?.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
        assert!(offsets.iter().map(|sent| sent.offset).eq(0..sent.len() as u64));
        Ok(())
    })
}

#[test]
fn kafka_sink_stores_each_record_once_and_in_order() -> Result<()> {
    check(|address, sent| {
        let local = Broker::in_memory()?;
        local.topic("t").create()?.producer()?.send_batch(&Vec::from_iter(sent.iter().map(Record::new)))?;
        let sink = local.sink("out", Start::Earliest, KafkaSink::new(KafkaConfig::new([address])));
        Ok(sink.topics(["t"]).start()?.wait_until_caught_up(TEST_TIMEOUT)?)
    })
}

#[test]
fn command_stores_each_record_once_and_in_order() -> Result<()> {
    let dir = directory();
    let file = dir.path().join("lines");
    check(|address, sent| {
        std::fs::write(&file, sent.join("\n"))?;
        let (code, _, errors) =
            run(&["produce", "t", "--file", &file.to_string_lossy(), "--broker", &address.to_string()]);
        anyhow::ensure!(code == 0, errors);
        Ok(())
    })
}

#[test]
fn remote_close_returns_an_earlier_error_unless_it_was_seen() {
    for (is_seen, knows_deletion) in [(false, false), (true, false), (false, true), (true, true)] {
        let owner = headwater::Broker::in_memory().expect("a broker");
        let listener = owner.listen("127.0.0.1:0").expect("a port");
        let remote = headwater::Broker::connect([listener.addr().to_string()]).insecure().open().expect("connected");
        let topic = remote.topic("t").create().expect("created");
        let mut producer = crate::support::lingering_producer(&topic, headwater::Acks::Synced);
        drop(producer.produce_nowait(headwater::Record::new("lost")).expect("accepted"));
        owner.delete_topic("t").expect("deleted");
        // The batch then lingers for a topic that the client no longer has.
        assert!(!knows_deletion || remote.topics().expect("listed").is_empty());
        producer.produce(headwater::Record::new("refused")).expect_err("the topic is gone");
        assert!(!is_seen || producer.flush().is_err());
        assert_eq!(remote.close(crate::support::TEST_TIMEOUT).is_ok(), is_seen);
    }
}
