//! Tests of the async forms on a cluster node and on a client of the cluster.

use std::time::Duration;

use futures_util::FutureExt;
use headwater::{Broker, ClusterConfig, Record, Start};

use crate::support::run;

#[test]
fn node_and_client_send_in_order_after_a_cancelled_send() {
    run(async {
        let node = Broker::builder().in_memory().cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure());
        let node = node.open_async().await?;
        while node.cluster()?.status().members.is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let listener = node.listen("127.0.0.1:0")?;
        let client = Broker::connect([listener.addr().to_string()]).insecure().open_async().await?;
        for (broker, name) in [(&node, "on-node"), (&client, "on-client")] {
            let topic = broker.topic(name).create_async().await?;
            let mut producer = topic.producer()?;
            drop(producer.send_async(Record::new("a")).now_or_never());
            assert_eq!(producer.send_async(Record::new("b").header("h", "v")).await?.offset, 1);
            drop(producer.produce_nowait(Record::new("c"))?);
            assert_eq!(producer.send_batch_async(&[Record::new("d")]).await?[0].offset, 3);
            // Only a node can have named producers.
            let topic = node.topic(name).open_async().await?;
            let mut loader = topic.producer_builder().build_idempotent_async("loader").await?;
            assert!(loader.send_async(1, Record::new("e")).await?.is_new());

            let (mut consumer, mut values) =
                (broker.consumer(name, Start::Earliest).topics([name]).build_async().await?, Vec::new());
            while values.len() < 5 {
                let batch = consumer.poll_async().await?;
                values.extend(batch.iter().flat_map(|record| record.value()));
                batch.commit_async().await?;
            }
            assert_eq!(String::from_utf8(values)?, "abcde");
        }
        client.close_async().await?;
        Ok(node.close_async().await?)
    });
}
