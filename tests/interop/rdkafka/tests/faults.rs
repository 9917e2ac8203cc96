//! Testing an application against Kafka failures: a partition changes its leader, and a response is lost.
//!
//! A real cluster has such failures occasionally. Here they hit the request that the test chooses, on every run.

use std::time::Duration;

use headwater::fault::{Api, Fault};
use headwater::{Broker, Listener};
use rdkafka::config::ClientConfig;
use rdkafka::producer::{FutureProducer, FutureRecord};

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// The code under test: sends three invoices in order, and must not store any of them twice.
async fn send_invoices(brokers: &str, is_idempotent: bool) -> Outcome {
    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", is_idempotent.to_string())
        .create()?;
    for invoice in ["2 chairs", "1 table", "4 cups"] {
        let record = FutureRecord::<(), _>::to("invoices").payload(invoice);
        producer.send(record, Duration::from_secs(10)).await.map_err(|(error, _)| error)?;
    }
    Ok(())
}

fn kafka() -> headwater::Result<(Broker, Listener)> {
    let broker = Broker::in_memory()?;
    broker.topic("invoices").create()?;
    let port = broker.listen("127.0.0.1:0")?;
    Ok((broker, port))
}

#[tokio::test]
async fn each_invoice_is_stored_once_despite_faults() -> Outcome {
    let (broker, port) = kafka()?;
    port.script(Fault::leader_change("invoices", 0))?;
    port.script(Fault::lose_answer(Api::Produce).topic("invoices").times(2))?;

    send_invoices(&port.addr().to_string(), true).await?;

    port.wait_for_faults(Duration::ZERO)?; // checks that every fault fired
    assert_eq!(broker.topic("invoices").open()?.offsets(0)?, 0..3);
    Ok(())
}

/// Without idempotence the service has a bug that a test with a healthy broker cannot find.
#[tokio::test]
async fn lost_response_duplicates_invoice_without_idempotence() -> Outcome {
    let (broker, port) = kafka()?;
    port.script(Fault::lose_answer(Api::Produce))?;

    send_invoices(&port.addr().to_string(), false).await?;

    assert_eq!(broker.topic("invoices").open()?.offsets(0)?, 0..4);
    Ok(())
}
