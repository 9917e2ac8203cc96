//! A gateway that stores readings and forwards them to a hub, through an outage of the hub.
//!
//! `cargo run --example gateway --features kafka`. The hub is a second broker in this process; a Kafka cluster would do
//! as well.
#![allow(clippy::print_stdout)]

use std::error::Error;
use std::ops::Range;
use std::time::Duration;

use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink};
use headwater::{Broker, Record, Start};

const TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> Result<(), Box<dyn Error>> {
    let hub = Broker::in_memory()?;
    let port = hub.listen("127.0.0.1:0")?;
    let address = port.addr();

    let directory = tempfile::tempdir()?;
    let gateway = Broker::open(directory.path())?;
    let mut sensor = gateway.topic("readings").create()?.producer()?;
    let mut measure = |numbers: Range<u32>| {
        numbers.into_iter().try_for_each(|n| sensor.produce(Record::new(&n.to_string()).key("boiler")).map(drop))
    };

    // The pipeline.
    let sink = KafkaSink::new(KafkaConfig::new([address])).topic_prefix("plant-7.").compression(Compression::Lz4);
    let pipeline = gateway.sink("hub", Start::Earliest, sink).topics(["readings"]).start()?;

    measure(0..100)?;
    pipeline.wait_until_caught_up(TIMEOUT)?;
    println!("forwarded {} readings", pipeline.status().records);

    port.close(TIMEOUT)?;
    measure(100..300)?;
    let error = pipeline.wait_until_caught_up(Duration::from_secs(1)).expect_err("the hub is down");
    println!("the hub is down, and {} readings wait on disk: {error}", pipeline.status().lag.unwrap_or(0));

    let _port = hub.listen(address)?;
    pipeline.wait_until_caught_up(TIMEOUT)?;
    pipeline.stop(TIMEOUT)?;

    let (mut consumer, mut received) =
        (hub.topic("plant-7.readings").open()?.consumer(Start::Earliest).build()?, Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        received.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
    }
    assert_eq!(received, (0..300).map(|n| n.to_string()).collect::<Vec<_>>());
    println!("the hub is back, and has all {} readings, each once and in order", received.len());
    Ok(())
}
