//! Headwater is an embeddable event log: Kafka's topics, partitions and consumer groups as a library.
//!
//! It needs no server and no async runtime. A durable topic stores records in memory-mapped segment files, and by default
//! a send returns after fsync. Optional [features](#features) add connectors, a listener for Kafka clients, a Raft cluster and a
//! command-line tool.
//!
//! ```
//! use headwater::{Broker, Record, Start};
//! use std::time::Duration;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! let broker = Broker::open(dir)?; // any local directory
//! let orders = broker.topic("orders").partitions(4).open_or_create()?;
//! orders.producer()?.produce(Record::new("paid 19.90").key("customer-9"))?;
//!
//! let mut billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).build()?;
//! while let Some(batch) = billing.poll(Duration::ZERO)? {
//!     for record in &batch {
//!         assert_eq!(record.value(), b"paid 19.90"); // borrowed from the log
//!     }
//!     batch.commit()?; // after processing: at least once
//! }
//! broker.close(Duration::from_secs(5))?;
//! # Ok(())
//! # }
//! ```
//!
//! # What to use
//!
//! | You need | Use | Each value goes to | Survives a crash | Start with |
//! |---|---|---|---|---|
//! | To pass values between threads or tasks | A [channel](docs::channels) | One receiver | If you change one line | [`channel::bounded`], [`Broker::channel`] |
//! | To broadcast live values in one process | A [memory topic](docs::memory_topics) | Every group | No | [`Broker::memory_topic`] |
//! | An ordered history that can be read again | A [durable topic](docs::consuming) | Every group | Yes | [`Broker::topic`] |
//! | Jobs with retries, delays and priorities | A [queue](docs::queues) | One worker | Yes | [`Broker::queue`] |
//!
//! All four also have [async calls](docs::services), which work on any runtime.
//!
//! The [`docs`] module is the manual. It also has the [guarantees](docs::guarantees), [operations](docs::operations) and
//! [performance figures](docs::performance). You can import the types of [`producers`], [`consumers`], [`typed`], [`queues`],
//! [`followers`], [`security`], [`health`], `clusters` and [`config`] from the crate's root too, as the manual does.
//!
//! # Features
//!
//! All features are additive. `broker` and `queues` are the default, and without them the crate has only the [channels](channel) in
//! memory. A build without `queues` refuses a directory that has a queue.
//!
//! | Feature | Adds | Main dependencies |
//! |---|---|---|
//! | `broker` | [`Broker`], with topics, producers, consumer groups and backups. Alerts go to the `log` crate | `rustix` |
//! | `queues` | Job queues and durable channels, and also followers and monitoring: `Broker::snapshot`, `alerts` and `readiness_problems`. Enables `broker` | `futures-util` |
//! | `pipelines` | The module `connect`, for sources and sinks of your own. Enables `broker` | |
//! | `stream` | `futures_core::Stream` for consumers and queues, durable and in memory | `futures-core` |
//! | `compression` | Reading batches that Kafka clients compressed with gzip, snappy, lz4 or zstd | `flate2`, `snap`, `lz4_flex`, `ruzstd` |
//! | `json`, `postcard` | `codec::Json` and `codec::Postcard`, for [typed topics](TypedTopic) | `serde`, and `serde_json` or `postcard` |
//! | `metrics` | `Broker::record_metrics`, which reports to the application's `metrics` recorder. Enables `queues` | `metrics` |
//! | `tracing` | Diagnostic events and spans | `tracing` |
//! | `client` | `Broker::connect`, to a listener or Apache Kafka. Enables `queues` and `compression` | Hashes for SCRAM |
//! | `listener` | The Kafka listener (`Broker::listen`) and Prometheus metrics (`Broker::serve_metrics`). Enables `client` | `tokio` |
//! | `network` | Clusters (`ClusterConfig`). Enables `listener` and `pipelines` | `openraft` |
//! | `dashboard` | A web dashboard (`Broker::dashboard`). Enables `listener` and `json` | `form_urlencoded` |
//! | `tls` | TLS for listeners and clusters (`Tls`). Enables `listener` and `client-tls` | `tokio-rustls`, `ring` |
//! | `postgres`, `sqlite`, `kafka`, `http`, `files`, `parquet`, `s3` | One [connector](docs::connectors) each, with `pipelines`. `connectors` enables them all, and `tls` | `postgres-protocol`, `rusqlite`, `ureq`, `parquet`, `rusty-s3` |
//! | `client-tls` | TLS for `Broker::connect` and connectors, without tokio | `rustls`, `ring` |
//! | `cli` | The `headwater` command. Enables `network`, `dashboard`, `postgres`, `kafka`, `http` and `files` | `clap` and others that only the command uses |
//!
//! The first listener or cluster node starts a tokio runtime on its own threads. Only TLS (for
//! `ring`) and `sqlite` need a C compiler.
//!
//! # Platforms
//!
//! Headwater needs Rust 1.95 or newer. It is tuned for 64-bit little-endian Linux, and has portable fallbacks for macOS and
//! Windows. The README says which tests have run where.
// The library reaches files, clocks and sockets only through the abstractions that clippy.toml names. Tests, benches and
// examples may use `std` directly.
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

// The layers, from the bottom up. A module imports only from those declared before it; tests/tidy.rs checks this.
#[macro_use]
pub(crate) mod common;
#[macro_use]
pub(crate) mod platform;
// Used by the CLI. Not a stable API.
#[cfg(feature = "files")]
#[doc(hidden)]
pub mod input;
#[cfg(feature = "broker")]
pub(crate) mod batch;
pub(crate) mod ring;
#[cfg(feature = "broker")]
pub(crate) mod storage;
#[cfg(feature = "broker")]
pub mod memory;
#[cfg(feature = "broker")]
pub(crate) mod alert;
#[cfg(feature = "broker")]
pub(crate) mod log;
#[cfg(feature = "broker")]
pub(crate) mod broker;
#[cfg(feature = "broker")]
pub(crate) mod clients;
#[cfg(feature = "queues")]
pub(crate) mod queue;
#[cfg(feature = "broker")]
pub(crate) mod admin;
pub mod channel;
#[cfg(feature = "queues")]
pub(crate) mod monitoring;
#[cfg(any(feature = "client", feature = "postgres", feature = "http"))]
pub(crate) mod outbound;
#[cfg(feature = "client")]
pub(crate) mod net;
#[cfg(feature = "client")]
pub(crate) mod wire;
#[cfg(feature = "client")]
pub(crate) mod worker_session;
#[cfg(feature = "listener")]
pub(crate) mod kafka;
#[cfg(feature = "listener")]
pub(crate) mod server;
#[cfg(feature = "network")]
pub(crate) mod cluster;
#[cfg(feature = "client")]
pub(crate) mod remote;
#[cfg(feature = "pipelines")]
pub mod connect;
#[cfg(feature = "dashboard")]
pub(crate) mod dashboard;
#[cfg(feature = "broker")]
mod services;
// The examples of the manual have no feature gates, because a Git host would show those.
#[cfg(feature = "queues")]
#[cfg(any(not(doctest), all(feature = "cli", feature = "connectors", feature = "postcard", feature = "stream")))]
pub mod docs;
#[cfg(test)]
mod tests;
// Entry points for the targets in fuzz/.
#[cfg(all(fuzzing, feature = "network"))]
#[doc(hidden)]
pub mod fuzzing;

#[cfg(feature = "broker")]
pub use batch::Headers;
#[cfg(feature = "broker")]
pub use broker::topic::builder::TopicBuilder;
#[cfg(feature = "broker")]
pub use broker::topic::handle::Topic;
#[cfg(feature = "broker")]
pub use broker::{Broker, BrokerBuilder};
#[cfg(feature = "broker")]
pub use clients::consumer::{Batch, Consumer, ConsumerBuilder, ConsumerRecord};
#[cfg(feature = "broker")]
pub use clients::inspect;
#[cfg(feature = "broker")]
pub use clients::producer::{Producer, ProducerBuilder};
#[cfg(feature = "broker")]
pub use common::config::{Acks, Retention, Start};
pub use common::error::{Error, Result};
#[cfg(feature = "broker")]
pub use common::record::{Header, OwnedRecord, Record, RecordView};
pub use common::types::{InvalidName, Offset, PartitionId, Timestamp, TopicId, TopicName, TopicPartition};
pub use common::{codec, config};
#[cfg(feature = "broker")]
pub use platform::fs;
pub use platform::time;
#[cfg(feature = "client")]
pub use remote::builder::ClusterClientBuilder;
pub use ring::stop::StopHandle;
#[cfg(feature = "listener")]
pub use {
    kafka::fault,
    server::{Listener, ListenerBuilder},
};

/// The results of a [`Producer`]'s sends, partitioners, idempotent producers and atomic batches.
#[cfg(feature = "broker")]
pub mod producers {
    pub use crate::broker::partition::producer_state::state::SEQUENCE_HEADER;
    pub use crate::clients::producer::atomic::{AtomicBatch, AtomicBatchError};
    pub use crate::clients::producer::{
        IdempotentProducer, KeyPartitioner, Partitioner, RecordMetadata, SendBatchError, SendFuture, SendOutcome,
    };
    pub use crate::common::record::DeliveryError;
}

/// A [`Consumer`]'s events, streams and processing by key, and the administration of groups.
#[cfg(feature = "broker")]
pub mod consumers {
    pub use crate::admin::groups::{GroupDescription, GroupHandle, GroupListing, GroupMember, GroupOffset};
    pub use crate::broker::group::state_machine::GroupState;
    pub use crate::clients::consumer::owned_record::OwnedConsumerRecord;
    #[cfg(feature = "stream")]
    pub use crate::clients::consumer::stream::{ConsumerStream, StreamCommitter};
    pub use crate::clients::consumer::{
        Event, FailedRecord, ForEachKey, ForEachKeyError, KeyedReport, Records, Revoked,
    };
    pub use crate::common::types::LeaderEpoch;
    pub use crate::log::isolation::IsolationLevel;
}

/// Durable topics of Rust values. Start with [`Topic::typed`] and a [`codec`].
#[cfg(feature = "broker")]
pub mod typed {
    #[cfg(feature = "stream")]
    pub use crate::clients::typed::stream::{OwnedTypedRecord, TypedStream, TypedStreamError};
    pub use crate::clients::typed::{
        DecodeError, TypedBatch, TypedConsumer, TypedConsumerRecord, TypedEvent, TypedProducer, TypedRecord,
        TypedRecords, TypedTopic,
    };
}

/// Job queues and their workers. Start with [`Broker::queue`] and [the guide](docs::queues).
#[cfg(feature = "queues")]
pub mod queues {
    #[cfg(feature = "stream")]
    pub use crate::queue::stream::QueueStream;
    pub use crate::queue::worker::job::JobResult;
    pub use crate::queue::{
        Backoff, Delivery, Job, JobAction, JobError, JobFilter, JobInfo, JobKey, JobOptions, JobOutcome, JobState,
        Queue, QueueBuilder, QueueMetrics, Worker, WorkerHandle,
    };
}

/// Readers of a data directory in other processes. Start with [`Follower::open`] and [the guide](docs::followers).
#[cfg(feature = "queues")]
pub mod followers {
    pub use crate::clients::follower::batch::{FollowerBatch, FollowerRecords};
    pub use crate::clients::follower::bookmark::Bookmark;
    pub use crate::clients::follower::builder::FollowerConsumerBuilder;
    pub use crate::clients::follower::consumer::FollowerConsumer;
    pub use crate::clients::follower::handle::Follower;
    #[cfg(feature = "stream")]
    pub use crate::clients::follower::stream::FollowerStream;
}

/// TLS, users, ACLs and quotas.
#[cfg(feature = "broker")]
pub mod security {
    pub use crate::broker::auth::quota::{Quota, QuotaEntity};
    pub use crate::broker::auth::{
        Acl, Action, Authorizer, Operation, PatternType, Permission, Principal, Resource, ResourceKind, ResourcePattern,
    };
    pub use crate::broker::state_store::acls::Acls;
    pub use crate::broker::state_store::quotas::Quotas;
    #[cfg(feature = "listener")]
    pub use crate::net::security::sasl::Sasl;
    #[cfg(feature = "client")]
    pub use crate::net::security::sasl::SaslMechanism;
    #[cfg(feature = "tls")]
    pub use crate::net::security::tls::{ClientAuth, Tls};
    #[cfg(feature = "client")]
    pub use crate::net::security::users::{User, Users};
    #[cfg(all(feature = "client", feature = "client-tls"))]
    pub use crate::remote::builder::TlsSettings;
}

/// Monitoring: alerts, metrics, and the reports of recoveries, backups and housekeeping. See [the guide](docs::operations).
#[cfg(feature = "broker")]
pub mod health {
    pub use crate::alert::{Alert, LagThreshold};
    pub use crate::broker::backup::BackupReport;
    pub use crate::broker::listener_stats::ClientSnapshot;
    pub use crate::broker::topic::maintenance::HousekeepingReport;
    pub use crate::common::error::Corruption;
    pub use crate::common::metrics::{ListenerMetrics, PartitionMetrics};
    #[cfg(feature = "queues")]
    pub use crate::monitoring::cluster::{ClusterHealth, ClusterSnapshot, MemberSnapshot, ShardSnapshot};
    #[cfg(feature = "queues")]
    pub use crate::monitoring::{
        DiskSnapshot, GroupPartition, GroupSnapshot, ListenerSnapshot, MemoryTopicSnapshot, MetricsSnapshot,
        NotReadyReason, PartitionSnapshot, QueueSnapshot, TopicSnapshot,
    };
    #[cfg(feature = "listener")]
    pub use crate::server::MetricsListener;
    pub use crate::storage::recovery::{RecoveryReport, ShutdownKind, TornTail};
    pub use crate::storage::truncation::QuarantinedTail;
}

/// Replicated brokers. Start with [`ClusterConfig`] and [the guide](docs::cluster).
#[cfg(feature = "network")]
pub mod clusters {
    pub use crate::cluster::{
        ClusterBackup, ClusterConfig, ClusterHandle, ClusterStatus, MemberStatus, NodeBuilder, RecoveryPlan,
        ShardRecovery, ShardStatus,
    };
}

// These paths are stable. They are hidden only to keep the crate's page short.
#[cfg(feature = "network")]
#[doc(hidden)]
pub use self::clusters::*;
#[cfg(feature = "broker")]
#[doc(hidden)]
pub use self::{consumers::*, health::*, producers::*, security::*, typed::*};
#[cfg(feature = "queues")]
#[doc(hidden)]
pub use self::{followers::*, queues::*};
#[cfg(feature = "broker")]
#[doc(hidden)]
pub use common::config::{
    Assignor, CleanupPolicy, MemoryRetention, OnCorruption, OnFull, OnThrottle, SlotLayout, TimestampType,
    TopicCompression, TopicConfig, Visibility, WaitStrategy,
};

// Used by the CLI. Not a stable API.
#[cfg(any(feature = "http", feature = "files"))]
#[doc(hidden)]
pub use common::json_record;

// Used by the CLI. Not a stable API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use remote::client;

// Used by the CLI. Not a stable API.
#[cfg(feature = "dashboard")]
#[doc(hidden)]
pub use dashboard::search::Search;

// Used by tests/cluster to run simulated nodes. Not a stable API.
#[cfg(feature = "network")]
#[doc(hidden)]
pub use cluster::simulation;
