//! Reads, through the in-process API, the records that the Kafka clients produced. Run `in_process DIR` after the
//! daemon has stopped.
//!
//! Batches are stored as the clients encoded them, so this tests Headwater's decompression of each client's output. The
//! output format is described in scenarios.py.

use std::collections::BTreeMap;
use std::time::Duration;

use headwater::{Broker, Result, Start};

/// Reads a topic to its end. Returns the number of non-empty records read, and the number expected from its offsets.
fn read(broker: &Broker, name: &str) -> Result<(u64, u64)> {
    let topic = broker.topic(name).open()?;
    let mut ends = 0;
    for partition in 0..topic.config()?.partitions {
        let offsets = topic.offsets(partition)?;
        ends += offsets.end - offsets.start;
    }
    let mut consumer = topic.consumer(Start::Earliest).build()?;
    let mut records = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        records += batch.iter().filter(|record| !record.value().is_empty()).count() as u64;
    }
    Ok((records, ends))
}

fn main() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: in_process DIR");
    println!("client headwater(in-process) of-this-tree");
    let broker = Broker::open(dir)?;
    let mut codecs = BTreeMap::from(["none", "gzip", "snappy", "lz4", "zstd"].map(|codec| (codec, (0, Vec::new()))));
    for name in broker.topics()? {
        let codec = codecs.iter_mut().find(|(codec, _)| name.as_str().split('-').any(|word| word == **codec));
        let Some((_, (topics, wrong))) = codec else { continue };
        *topics += 1;
        match read(&broker, name.as_str()) {
            Ok((records, ends)) if records == ends && records > 0 => {}
            Ok((records, ends)) => wrong.push(format!("{name} has {records} records of {ends}")),
            Err(error) => wrong.push(format!("{name}: {error}")),
        }
    }
    for (codec, (topics, wrong)) in codecs {
        match wrong.first() {
            _ if topics == 0 => println!("skipped reads_{codec} no client has sent any"),
            None => println!("ok reads_{codec}"),
            Some(first) => println!("FAILED reads_{codec} {} of {topics} topics: {first}", wrong.len()),
        }
    }
    Ok(())
}
