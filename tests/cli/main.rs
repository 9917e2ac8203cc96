//! Tests of the `headwater` binary as people use it: with their files, their options and their service manager.

mod support;
#[path = "../../src/tests/waiting.rs"]
mod waiting;

mod copies;
mod daemon;
mod export;
mod cleanup;
mod confined;
mod search;
mod follow;
mod forms;
mod import;
mod in_memory;
mod outage;
mod parity;
mod paths;
#[path = "../cluster/ports.rs"]
mod ports;
mod queue_cluster;
mod queues;
#[cfg(feature = "parquet")]
mod routes;
#[cfg(all(feature = "tls", target_os = "linux"))]
mod secure_cluster;
