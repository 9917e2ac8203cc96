//! Forwards topics to a Kafka cluster, and mirrors its topics. Needs the feature `kafka`.
//!
//! The other side can be Apache Kafka 2.1 or later, another Headwater broker, or any broker with Kafka's protocol.
//! [`KafkaSink`] stores and forwards through outages, and [`KafkaSource`] mirrors remote topics exactly once.
//! Their pages have the partitioning rules. The ACLs are listed at [`KafkaSource`], [`KafkaSink::exactly_once`] and
//! [`KafkaSink::groups`]. Both connectors wait when a broker throttles them.
//!
//! [The manual](crate::docs::connectors#mirroring-and-forwarding-kafka-topics) has the steps of a migration from Kafka.
//! To migrate the other way, use a sink with [`groups`](KafkaSink::groups) and
//! [`copy_topic_settings`](KafkaSink::copy_topic_settings).
//!
//! ```
//! use headwater::connect::kafka::{KafkaConfig, KafkaSink};
//! use headwater::{Broker, Record, Start};
//! use std::time::Duration;
//!
//! let hub = Broker::in_memory()?;
//! let port = hub.listen("127.0.0.1:0")?;
//!
//! let gateway = Broker::in_memory()?;
//! gateway.topic("readings").create()?.producer()?.produce(Record::new("21.5"))?;
//! let sink = KafkaSink::new(KafkaConfig::new([port.addr()]));
//! let pipeline = gateway.sink("hub", Start::Earliest, sink).topics(["readings"]).start()?;
//! pipeline.wait_until_caught_up(Duration::from_secs(60))?;
//! assert_eq!(hub.topic("readings").open()?.offsets(0)?, 0..1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod config;
mod socket;
mod remote;
mod remote_offsets;
mod receipts;
mod via;
mod groups;
mod group_rounds;
mod settings;
mod expiry;
mod transaction_size;
mod sink;
mod mirror_state;
mod mirror_topics;
mod mirror;
mod source;

pub use config::KafkaConfig;
pub use sink::{Compression, KafkaSink};
pub use source::KafkaSource;
