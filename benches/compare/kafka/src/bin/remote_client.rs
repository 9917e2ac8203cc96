//! Compares the producer and consumer of `Broker::connect` with librdkafka's, against the same broker.
//!
//! ```text
//! cargo run --release --bin remote_client -- [ROUNDS [ADDRESS]]
//! ```
//! `ADDRESS` is that of a Kafka broker. Without it, a listener runs in a child process, on a directory under `target/`.
//! Each measurement sends 200 MB to a new topic with one partition, reads them back, and deletes the topic.
//!
//! Both clients have their default settings, except that librdkafka's producer is idempotent, as ours is, and its
//! consumer does not pause when its queue is full. Both wait for the fsync (`acks=all`). Only our consumer verifies
//! checksums. The time of a send lasts until the last ack, and that of a read from the first record to the last, so
//! librdkafka's slower start does not count. The clients take turns to go first.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use headwater::{Broker, Record, Start};
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{Offset, TopicPartitionList};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const BYTES: usize = 200_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);
const DIR: &str = "target/remote-client";

/// A client's records per second: sent, and read.
type Rates = [f64; 2];

fn main() -> Result<()> {
    let argument = std::env::args().nth(1);
    if argument.as_deref() == Some("serve") {
        return serve();
    }
    let rounds: usize = argument.map_or(Ok(7), |rounds| rounds.parse())?;
    if let Some(address) = std::env::args().nth(2) {
        return compare(&address, rounds);
    }
    let _ = std::fs::remove_dir_all(DIR);
    let mut command = Command::new(std::env::current_exe()?);
    let mut server = command.arg("serve").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let address = BufReader::new(server.stdout.take().ok_or("no output")?).lines().next().ok_or("no address")??;
    compare(&address, rounds)?;
    drop(server.stdin.take());
    server.wait()?;
    Ok(std::fs::remove_dir_all(DIR)?)
}

fn compare(address: &str, rounds: usize) -> Result<()> {
    let remote = Broker::connect([address]).insecure().open()?;
    for size in [100, 1024] {
        let (value, count) = (vec![b'x'; size], BYTES / size);
        let mut results: [Vec<Rates>; 2] = Default::default();
        for side in (0..rounds).flat_map(|round| [round % 2, 1 - round % 2]) {
            let name = format!("bench-{}-{size}-{side}-{}", std::process::id(), results[side].len());
            let topic = remote.topic(&name).create()?;
            results[side].push(match side {
                0 => with_headwater(&topic, &value, count)?,
                _ => with_librdkafka(address, &name, &value, count)?,
            });
            remote.delete_topic(&name)?;
        }
        let [ours, theirs] = &results;
        for (at, work) in ["send", "read"].into_iter().enumerate() {
            let millions = |rates: &[Rates]| summary(rates.iter().map(|rates| rates[at] / 1e6));
            let ratio = summary(ours.iter().zip(theirs).map(|(ours, theirs)| ours[at] / theirs[at]));
            println!("{work} {size} B: {} against {} M records/s, ratio {ratio}", millions(ours), millions(theirs));
        }
    }
    Ok(())
}

/// Serves until the parent closes standard input.
fn serve() -> Result<()> {
    let broker = Broker::open(DIR)?;
    let listener = broker.listen("127.0.0.1:0")?;
    println!("{}", listener.addr());
    std::io::stdin().read_line(&mut String::new())?;
    Ok(broker.close(TIMEOUT)?)
}

/// Returns the median and the range.
fn summary(figures: impl Iterator<Item = f64>) -> String {
    let mut figures = Vec::from_iter(figures);
    figures.sort_by(f64::total_cmp);
    let at = |index: usize| figures.get(index).copied().unwrap_or(f64::NAN);
    format!("{:.2} ({:.2} to {:.2})", at(figures.len() / 2), at(0), at(figures.len().saturating_sub(1)))
}

/// Reads with `next`, which returns the records and bytes of one poll, until all `count` records of `size` bytes have
/// arrived. Returns the records per second.
fn read_all(count: usize, size: usize, mut next: impl FnMut() -> Result<(usize, usize)>) -> Result<f64> {
    let (first, mut bytes) = next()?;
    let (mut records, start) = (first, Instant::now());
    while records < count {
        let more = next()?;
        (records, bytes) = (records + more.0, bytes + more.1);
    }
    assert_eq!((records, bytes), (count, count * size));
    Ok((count - first) as f64 / start.elapsed().as_secs_f64())
}

fn with_headwater(topic: &headwater::Topic, value: &[u8], count: usize) -> Result<Rates> {
    let mut producer = topic.producer()?;
    producer.produce(Record::new(value))?;
    let start = Instant::now();
    for _ in 1..count {
        drop(producer.produce_nowait(Record::new(value))?);
    }
    producer.flush()?;
    let sent = count as f64 / start.elapsed().as_secs_f64();
    let mut consumer = topic.consumer(Start::Earliest).build()?;
    let read = read_all(count, value.len(), || {
        let batch = consumer.poll(TIMEOUT)?.ok_or("no record has arrived")?;
        Ok((batch.len(), batch.iter().map(|record| record.value().len()).sum()))
    })?;
    Ok([sent, read])
}

fn with_librdkafka(address: &str, topic: &str, value: &[u8], count: usize) -> Result<Rates> {
    let config = || ClientConfig::from_iter([("bootstrap.servers".to_owned(), address.to_owned())]);
    let producer: BaseProducer = config().set("enable.idempotence", "true").create()?;
    let send = || loop {
        match producer.send(BaseRecord::<(), [u8]>::to(topic).payload(value)) {
            Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), _)) => {
                producer.poll(Duration::from_millis(1));
            }
            sent => return sent.map_err(|(error, _)| error),
        }
    };
    // `flush` polls in steps of 100 ms, which would count as time of the sends.
    let flush = || {
        while producer.in_flight_count() > 0 {
            producer.poll(Duration::from_millis(1));
        }
    };
    send()?;
    flush();
    let start = Instant::now();
    for number in 1..count {
        send()?;
        if number % 100 == 0 {
            producer.poll(Duration::ZERO);
        }
    }
    flush();
    let sent = count as f64 / start.elapsed().as_secs_f64();
    // By default librdkafka stops fetching for a second whenever its queue is full.
    let consumer: BaseConsumer = config()
        .set("group.id", "bench")
        .set("enable.auto.commit", "false")
        .set("fetch.queue.backoff.ms", "1")
        .create()?;
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, 0, Offset::Beginning)?;
    consumer.assign(&partitions)?;
    let read = read_all(count, value.len(), || {
        let message = consumer.poll(TIMEOUT).ok_or("no record has arrived")??;
        Ok((1, message.payload().map_or(0, <[u8]>::len)))
    })?;
    Ok([sent, read])
}
