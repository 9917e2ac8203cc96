//! Tests of the Kafka listener over loopback, through the public API and plain sockets.
//!
//! They guard against a client that cannot connect, a client that is blocked by another, and untrusted input that
//! crashes the process. The contents of responses are tested next to the handlers.

#[cfg(feature = "cli")]
#[path = "../cli/support.rs"]
mod cli_support;
#[path = "../cluster/ports.rs"]
mod ports;
#[path = "../crash/random.rs"]
#[allow(dead_code, reason = "shared with the `crash` tests, and only partly used here")]
mod random;
#[path = "../crash/size.rs"]
mod size;
#[path = "../it/support.rs"]
#[allow(dead_code, reason = "shared with the `it` tests, and only partly used here")]
mod support;

mod access;
mod anywhere;
#[cfg(all(feature = "cli", unix))]
mod all_or_nothing;
#[cfg(all(feature = "cli", unix))]
mod backup;
mod channel_model;
mod client;
#[cfg(feature = "cli")]
mod cli;
#[cfg(feature = "cli")]
mod daemon;
#[cfg(all(feature = "cli", feature = "tls"))]
mod secured;

mod cluster;
mod cluster_backup;
mod compaction_size;
mod conversion;
#[cfg(feature = "dashboard")]
mod dashboard;
mod faults;
mod group_clients;
mod group_restart;
mod hostile;
mod isolation;
mod job_client;
mod job_ids;
#[cfg(feature = "cli")]
mod job_model;
#[cfg(feature = "cli")]
mod lag;
mod login;
mod model;
mod moving_queue;
mod observe;
mod offsets;
#[cfg(feature = "cli")]
mod operation;
#[cfg(all(feature = "cli", unix))]
mod pipelines;
mod pipelining;
mod port;
#[cfg(feature = "cli")]
mod queues;
#[cfg(feature = "cli")]
mod retries;
#[cfg(feature = "cli")]
mod share_groups;
mod share_jobs;
mod siege;
#[cfg(feature = "tls")]
mod tls;
mod takeover;
mod transactions;
mod waiting_requests;
mod wire;
