//! An in-memory broker under tokio's paused time, which jumps to the next timer whenever all tasks wait for another thread.

use std::time::Duration;

use headwater::{AtomicBatch, Broker, Record, Start};

async fn use_every_part() -> headwater::Result<()> {
    let broker = Broker::builder().in_memory().open_async().await?;
    let topic = broker.topic("orders").create_async().await?;
    let mut producer = topic.producer()?;
    producer.send_async(Record::new("1")).await?;
    let mut output = AtomicBatch::new();
    output.produce(&mut producer, Record::new("2"))?;
    output.send_async().await?;
    assert_eq!(topic.offsets_async(0).await?, 0..2);

    let mut consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).build_async().await?;
    consumer.poll_async().await?.commit_async().await?;
    assert_eq!(broker.groups_async().await?.len(), 1);
    drop(consumer);

    let queue = broker.queue("mail").topic("orders").build_async().await?;
    queue.take_async().await?.ack_async().await?;
    broker.close_async().await
}

#[tokio::test(start_paused = true)]
async fn calls_of_an_in_memory_broker_take_no_time() {
    for _ in 0..20 {
        tokio::time::timeout(Duration::from_secs(1), use_every_part()).await.expect("no timeout").expect("no error");
    }
}
