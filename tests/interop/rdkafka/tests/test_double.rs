//! Headwater as a test double: an application that uses Kafka is tested without a Kafka cluster.
//!
//! Each test has its own in-memory broker on a free port. The broker starts within milliseconds and stops with the
//! test.

use headwater::{Broker, Listener, Record, Start};
use rdkafka::Message;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use std::time::Duration;

/// The code under test: consumes one order and produces an invoice.
async fn bill_one(brokers: &str) -> Result<(), Box<dyn std::error::Error>> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers).set("group.id", "billing").set("auto.offset.reset", "earliest");
    let orders: StreamConsumer = config.create()?;
    orders.subscribe(&["orders"])?;
    let order = orders.recv().await?;
    let invoice = [b"invoice for ", order.payload().unwrap_or_default()].concat();

    let invoices: FutureProducer = ClientConfig::new().set("bootstrap.servers", brokers).create()?;
    let record = FutureRecord::to("invoices").key(order.key().unwrap_or_default()).payload(&invoice);
    invoices.send(record, Duration::from_secs(10)).await.map_err(|(error, _)| error)?;
    orders.commit_message(&order, CommitMode::Sync)?;
    Ok(())
}

/// Starts a broker with the topics that the application needs.
fn kafka() -> headwater::Result<(Broker, Listener)> {
    let broker = Broker::in_memory()?;
    broker.topic("orders").create()?;
    broker.topic("invoices").create()?;
    let port = broker.listen("127.0.0.1:0")?;
    Ok((broker, port))
}

#[tokio::test]
async fn an_order_becomes_an_invoice() -> Result<(), Box<dyn std::error::Error>> {
    let (broker, port) = kafka()?;
    // The test accesses the topics directly, so it needs no Kafka client to fill or inspect them.
    broker.topic("orders").open()?.producer()?.produce(Record::new(b"2 chairs").key(b"customer-9"))?;

    bill_one(&port.addr().to_string()).await?;

    let mut invoices = broker.consumer("test", Start::Earliest).topics(["invoices"]).build()?;
    let batch = invoices.poll(Duration::from_secs(5))?.ok_or("no invoice")?;
    let invoice = batch.iter().next().ok_or("no invoice")?;
    assert_eq!((invoice.key(), invoice.value()), (Some(&b"customer-9"[..]), &b"invoice for 2 chairs"[..]));
    Ok(())
}
