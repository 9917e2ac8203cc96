//! Pipelines and connectors, through the public API. Tests that need an installed server are ignored; `tests/connect/run`
//! installs the servers and runs them.

#[path = "../../src/tests/waiting.rs"]
mod waiting;
mod support;
mod runtime;
#[cfg(feature = "sqlite")]
mod sqlite;
#[cfg(feature = "postgres")]
mod postgres_server;
#[cfg(any(feature = "postgres", feature = "network"))]
#[allow(dead_code, reason = "the cluster tests use more of it")]
#[path = "../cluster/ports.rs"]
mod ports;
#[cfg(feature = "postgres")]
mod postgres_pooler;
#[cfg(feature = "postgres")]
mod postgres_source;
#[cfg(feature = "postgres")]
mod postgres_sink;
#[cfg(feature = "postgres")]
mod postgres_switch;
#[cfg(all(feature = "postgres", feature = "tls"))]
mod postgres_tls;
#[cfg(all(feature = "postgres", feature = "sqlite"))]
mod routing;
#[cfg(all(feature = "postgres", feature = "sqlite"))]
mod verify;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "files")]
mod tail;
#[cfg(feature = "files")]
mod files;
