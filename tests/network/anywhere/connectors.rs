//! The Kafka sink and the mirror against each kind of site.

use anyhow::Result;
use headwater::connect::kafka::{Compression, KafkaConfig, KafkaSink, KafkaSource};
use headwater::{Broker, Record, Start};

use super::Site;
use crate::support::{TEST_TIMEOUT, wait_until};

anywhere! { records_return_through_the_sink_and_the_mirror }

/// Enough partitions for a fetch session with each of three leaders.
const PARTITIONS: u32 = 48;

fn records_return_through_the_sink_and_the_mirror(site: &Site) -> Result<()> {
    let (addresses, _listener) = site.ports()?;
    let config = KafkaConfig::new(addresses);
    let sink = || KafkaSink::new(config.clone()).replication_factor(if site.is_cluster() { 3 } else { 1 });
    for (name, sink) in [("plain", sink()), ("once", sink().exactly_once().compression(Compression::Lz4))] {
        let (gateway, copy) = (Broker::in_memory()?, Broker::in_memory()?);
        let mut producer = gateway.topic(name).partitions(PARTITIONS).create()?.producer()?;
        let mut send =
            |number: u32| producer.produce(Record::new(&number.to_be_bytes()).partition(number % PARTITIONS));
        (0..2000).try_for_each(|number| send(number).map(drop))?;
        let forward = gateway.sink("out", Start::Earliest, sink).topics([name]).start()?;
        forward.wait_until_caught_up(TEST_TIMEOUT)?;
        let mirror = copy.source("in", KafkaSource::new(config.clone(), [name])).start()?;
        mirror.wait_until_caught_up(TEST_TIMEOUT)?;
        (2000..2005).try_for_each(|number| send(number).map(drop))?;

        let mut reader = copy.reader(Start::Earliest).topics([name]).build()?;
        let mut next = Vec::from_iter(0..PARTITIONS);
        wait_until("the copies", || {
            while let Some(batch) = reader.poll(std::time::Duration::ZERO).expect("polled") {
                for record in batch.iter() {
                    let expected = &mut next[record.partition() as usize];
                    assert_eq!(record.value(), expected.to_be_bytes());
                    *expected += PARTITIONS;
                }
            }
            next.iter().all(|number| *number >= 2005)
        });
        forward.stop(TEST_TIMEOUT)?;
        mirror.stop(TEST_TIMEOUT)?;
    }
    Ok(())
}
