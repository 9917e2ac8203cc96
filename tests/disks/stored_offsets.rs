//! Producers and a consumer with default settings: `stored_offsets DIR OFFSET RUN`.
//!
//! The consumer starts at `OFFSET`, and prints the offset and the value of each record. The caller stands for the database that
//! stores them. The producers send values that start with `RUN`, for ever. With the `RUN` `last`, there are none, and the program ends
//! at the end of the log.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::{Broker, Producer, Record, Start};

fn main() -> Result<()> {
    let [dir, offset, run] =
        <[String; 3]>::try_from(Vec::from_iter(std::env::args().skip(1))).ok().context("three arguments")?;
    let topic = Broker::open(dir)?.topic("orders").open_or_create()?;
    let is_last = run == "last";
    // A lone producer's record is on its way to the disk at once. With several, records wait in memory for the next fsync.
    for number in 0..if is_last { 0 } else { 8 } {
        let (producer, prefix) = (topic.producer()?, format!("{run}-{number}"));
        // The power cut ends the thread with an error.
        std::thread::spawn(move || send(producer, &prefix));
    }
    let mut consumer = topic.consumer(Start::Offset(offset.parse()?)).build()?;
    let patience = if is_last { Duration::ZERO } else { Duration::from_secs(60) };
    let mut out = std::io::stdout().lock();
    while let Some(batch) = consumer.poll(patience)? {
        for record in &batch {
            writeln!(out, "{} {}", record.offset(), record.value().escape_ascii())?;
        }
    }
    Ok(())
}

fn send(mut producer: Producer, prefix: &str) -> Result<()> {
    for number in 0_u64.. {
        producer.produce(Record::new(&format!("{prefix}-{number}")))?;
    }
    Ok(())
}
