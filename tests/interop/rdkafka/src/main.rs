//! Interoperability scenarios for the `rdkafka` crate. The output format is described in scenarios.py.

use std::error::Error;
use std::future::Future;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::message::{Header, Headers, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use rdkafka::{Message, Offset, TopicPartitionList};

type Failure = Box<dyn Error + Send + Sync>;
type Outcome = Result<(), Failure>;

const WAIT: Duration = Duration::from_secs(20);

fn config() -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", std::env::var("BROKER").expect("BROKER holds the broker address"));
    config
}

fn unique(what: &str) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    format!("rdkafka-{what}-{}", now.as_nanos())
}

async fn create(what: &str, partitions: i32) -> Result<String, Failure> {
    let admin: AdminClient<DefaultClientContext> = config().create()?;
    let topic = unique(what);
    let new = NewTopic::new(&topic, partitions, TopicReplication::Fixed(1));
    for made in admin.create_topics([&new], &AdminOptions::new()).await? {
        made.map_err(|(topic, code)| format!("{topic}: {code}"))?;
    }
    Ok(topic)
}

fn consumer(group: &str, topic: &str) -> Result<StreamConsumer, Failure> {
    let mut config = config();
    config.set("group.id", group).set("auto.offset.reset", "earliest").set("enable.auto.commit", "false");
    let consumer: StreamConsumer = config.create()?;
    consumer.subscribe(&[topic])?;
    Ok(consumer)
}

async fn compression(codec: &str) -> Outcome {
    let topic = create(codec, 1).await?;
    let producer: FutureProducer = config().set("compression.type", codec).set("linger.ms", "5").create()?;
    let values: Vec<String> = (0..300).map(|n| format!("{n} ").repeat(100)).collect();
    let sent: Result<Vec<_>, _> =
        values.iter().map(|value| producer.send_result(FutureRecord::to(&topic).key("k").payload(value))).collect();
    for report in sent.map_err(|(error, _)| error)? {
        report.await?.map_err(|(error, _)| error)?;
    }
    let consumer = consumer(&unique("group"), &topic)?;
    for value in &values {
        let message = consumer.recv().await?;
        if message.payload() != Some(value.as_bytes()) {
            return Err(format!("wrong value at offset {}", message.offset()).into());
        }
    }
    Ok(())
}

async fn headers() -> Outcome {
    let topic = create("headers", 1).await?;
    let header = |key, value| Header { key, value };
    let headers =
        OwnedHeaders::new().insert(header("a", Some("1"))).insert(header("b", None)).insert(header("a", Some("2")));
    let producer: FutureProducer = config().create()?;
    let record = FutureRecord::<(), ()>::to(&topic).headers(headers.clone());
    producer.send(record, WAIT).await.map_err(|(error, _)| error)?;
    let consumer = consumer(&unique("group"), &topic)?;
    let message = consumer.recv().await?;
    let got: Vec<_> = message.headers().ok_or("no headers")?.iter().collect();
    let sent: Vec<_> = headers.iter().collect();
    let is_same = got == sent && message.key().is_none() && message.payload().is_none();
    is_same
        .then_some(())
        .ok_or_else(|| format!("expected {message:?} to have the headers sent, no key and no value").into())
}

async fn commits() -> Outcome {
    let (topic, group) = (create("commits", 1).await?, unique("group"));
    let producer: FutureProducer = config().set("enable.idempotence", "true").create()?;
    for n in 0..10 {
        let value = n.to_string();
        producer.send(FutureRecord::<(), _>::to(&topic).payload(&value), WAIT).await.map_err(|(error, _)| error)?;
    }
    for expected in 0..3 {
        let consumer = consumer(&group, &topic)?;
        let message = consumer.recv().await?;
        if message.offset() != expected {
            return Err(format!("the consumer started at offset {} instead of {expected}", message.offset()).into());
        }
        consumer.commit_message(&message, CommitMode::Sync)?;
    }
    Ok(())
}

async fn transactions() -> Outcome {
    let topic = create("transactions", 1).await?;
    let producer: FutureProducer = config().set("transactional.id", unique("id")).create()?;
    producer.init_transactions(WAIT)?;
    for (value, is_kept) in [("a", true), ("b", false), ("c", true)] {
        producer.begin_transaction()?;
        producer.send(FutureRecord::<(), _>::to(&topic).payload(value), WAIT).await.map_err(|(error, _)| error)?;
        if is_kept { producer.commit_transaction(WAIT)? } else { producer.abort_transaction(WAIT)? }
    }
    let mut config = config();
    let consumer: StreamConsumer = config.set("group.id", unique("group")).create()?;
    let mut place = TopicPartitionList::new();
    place.add_partition_offset(&topic, 0, Offset::Beginning)?;
    consumer.assign(&place)?;
    for expected in ["a", "c"] {
        let message = consumer.recv().await?;
        if message.payload() != Some(expected.as_bytes()) {
            return Err(format!("got {message:?} instead of {expected}").into());
        }
    }
    Ok(())
}

/// Runs a scenario in its own task and prints the result. A client call that hangs then fails only this scenario.
async fn scenario(name: &str, body: impl Future<Output = Outcome> + Send + 'static) {
    match tokio::time::timeout(Duration::from_secs(30), tokio::spawn(body)).await {
        Ok(Ok(Ok(()))) => println!("ok {name}"),
        Ok(Ok(Err(error))) => println!("FAILED {name} {}", error.to_string().replace('\n', " ")),
        Ok(Err(panic)) => println!("FAILED {name} {panic}"),
        Err(_) => println!("FAILED {name} not done after 30 s"),
    }
}

#[tokio::main]
async fn main() {
    println!("client rdkafka(Rust) librdkafka-{}", rdkafka::util::get_rdkafka_version().1);
    for codec in ["none", "gzip", "snappy", "lz4"] {
        scenario(&format!("compression_{codec}"), compression(codec)).await;
    }
    scenario("headers_and_nulls", headers()).await;
    scenario("commits", commits()).await;
    // AddPartitionsToTxn
    if std::env::var("OFFERED").is_ok_and(|offered| offered.split(' ').any(|key| key == "24")) {
        scenario("transactions", transactions()).await;
    } else {
        println!("skipped transactions the broker does not offer API 24");
    }
    // Exit without waiting for tasks that hang.
    std::process::exit(0);
}
