//! Helpers for the tests of the async API.

use std::time::Duration;

use headwater::{Broker, Record, Start, Topic};

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `test` as a spawned task of a current-thread runtime, which also proves that its futures are `Send`.
pub(crate) fn run(test: impl Future<Output = anyhow::Result<()>> + Send + 'static) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let outcome = runtime.block_on(async { tokio::time::timeout(TEST_TIMEOUT, tokio::spawn(test)).await });
    outcome.expect("the test ends in time").expect("the test does not panic").expect("the test succeeds");
}

/// Returns a broker whose topic `t` has `count` records in each of its partitions. Each value is its offset as text.
pub(crate) async fn backlog(partitions: u32, count: u64) -> anyhow::Result<(Broker, Topic)> {
    let broker = Broker::in_memory()?;
    let topic = broker.topic("t").partitions(partitions).create_async().await?;
    let values = Vec::from_iter((0..count).map(|offset| offset.to_string()));
    for partition in 0..partitions {
        let records = Vec::from_iter(values.iter().map(|value| Record::new(value).partition(partition)));
        topic.producer()?.send_batch_async(&records).await?;
    }
    Ok((broker, topic))
}

/// Returns the values in a topic.
pub(crate) fn values(topic: &Topic) -> anyhow::Result<Vec<String>> {
    let (mut consumer, mut values) = (topic.consumer(Start::Earliest).build()?, Vec::new());
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        values.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
    }
    Ok(values)
}
