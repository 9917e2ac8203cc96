//! Workloads that use librdkafka, the C client that most other Kafka clients wrap, with its default settings.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Message};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, ProducerContext};
use rdkafka::{ClientContext, Offset, TopicPartitionList};

use crate::Result;
use crate::kafka::{TOPIC, pattern};
use crate::meter::{Meter, Stopwatch, Window};

const PATIENCE: Duration = Duration::from_secs(30);

fn config(address: SocketAddr) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address.to_string());
    config
}

/// Producer context that counts acked records and keeps the last delivery error.
struct Acks {
    meter: Mutex<(Meter, Option<String>)>,
}

impl Acks {
    fn lock(&self) -> MutexGuard<'_, (Meter, Option<String>)> {
        self.meter.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientContext for Acks {}

impl ProducerContext for Acks {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        let mut acks = self.lock();
        match result {
            Ok(_) => drop(acks.0.add(1)),
            Err((error, _)) => acks.1 = Some(error.to_string()),
        }
    }
}

fn producer(address: SocketAddr, acks: i16, linger_ms: &str, meter: Meter) -> Result<BaseProducer<Acks>> {
    let mut config = config(address);
    config.set("acks", acks.to_string()).set("linger.ms", linger_ms);
    Ok(config.create_with_context(Acks { meter: Mutex::new((meter, None)) })?)
}

/// Produces until the time is up, and returns the meter with the count of acked records.
pub(crate) fn produce(address: SocketAddr, partition: usize, acks: i16, value: usize, meter: Meter) -> Result<Meter> {
    let producer = producer(address, acks, "5", meter)?;
    let value = pattern(value);
    let mut meter = meter;
    // The producer context counts the acks. This copy of the meter only checks the time.
    while meter.add(0) {
        for _ in 0..100 {
            let record = BaseRecord::<(), [u8]>::to(TOPIC).partition(partition as i32).payload(&value);
            match producer.send(record) {
                Ok(()) => {}
                Err((KafkaError::MessageProduction(RDKafkaErrorCode::QueueFull), _)) => {
                    producer.poll(Duration::from_millis(10));
                    break;
                }
                Err((error, _)) => return Err(error.into()),
            }
        }
        producer.poll(Duration::ZERO);
    }
    producer.flush(PATIENCE)?;
    let acks = producer.context().lock();
    match &acks.1 {
        None => Ok(acks.0),
        Some(error) => Err(error.clone().into()),
    }
}

/// Repeatedly reads a partition of `end` records from its start until the time is up.
pub(crate) fn consume(address: SocketAddr, partition: usize, end: u64, meter: &mut Meter) -> Result<()> {
    let consumer: BaseConsumer =
        config(address).set("group.id", "bench").set("enable.auto.commit", "false").create()?;
    let mut noted = 0;
    loop {
        let mut place = TopicPartitionList::new();
        place.add_partition_offset(TOPIC, partition as i32, Offset::Beginning)?;
        consumer.assign(&place)?;
        let mut seen = 0;
        while seen < end {
            let message = consumer.poll(PATIENCE).ok_or("timed out waiting for a record")??;
            if message.offset().cast_unsigned() != seen {
                return Err(format!("received offset {}, expected {seen}", message.offset()).into());
            }
            seen += 1;
            noted += 1;
            if noted == 100 || seen == end {
                if !meter.add(noted) {
                    return Ok(());
                }
                noted = 0;
            }
        }
    }
}

/// Produces one record at a time, waiting for each ack, and returns the latencies.
pub(crate) fn produce_singly(address: SocketAddr, acks: i16, value: usize, window: Window) -> Result<Stopwatch> {
    let producer = producer(address, acks, "0", Meter::new(window))?;
    let value = pattern(value);
    let mut times = Stopwatch::new(window);
    loop {
        let since = Instant::now();
        let record = BaseRecord::<(), [u8]>::to(TOPIC).partition(0).payload(&value);
        producer.send(record).map_err(|(error, _)| error)?;
        while producer.in_flight_count() > 0 {
            // Poll without a timeout, because `poll` always blocks for its whole timeout, even after an ack.
            producer.poll(Duration::ZERO);
            std::thread::yield_now();
        }
        if let Some(error) = &producer.context().lock().1 {
            return Err(error.clone().into());
        }
        if !times.note(since) {
            return Ok(times);
        }
    }
}
