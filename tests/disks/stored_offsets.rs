//! A producer and a consumer with default settings: `stored_offsets DIR OFFSET RUN`.
//!
//! The consumer starts at `OFFSET`, and prints the offset and the value of each record. The caller stands for the database that
//! stores them. The producer sends values that start with `RUN`, for ever. With the `RUN` `last`, it sends none, and the program ends at the
//! end of the log.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::{Broker, Producer, Record, Start};

fn main() -> Result<()> {
    let [dir, offset, run] =
        <[String; 3]>::try_from(Vec::from_iter(std::env::args().skip(1))).ok().context("three arguments")?;
    let topic = Broker::open(dir)?.topic("orders").open_or_create()?;
    let is_last = run == "last";
    if !is_last {
        let producer = topic.producer()?;
        std::thread::spawn(move || send(producer, &run).expect("the producer should not fail"));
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

fn send(mut producer: Producer, run: &str) -> Result<()> {
    for number in 0_u64.. {
        producer.produce(Record::new(&format!("{run}-{number}")))?;
    }
    Ok(())
}
