//! Pipelines, which move data between topics and databases, files or other brokers.
//!
//! A [`Source`] writes to topics, and a [`Sink`] reads them. Start one with [`Broker::source`](crate::Broker::source) or
//! [`Broker::sink`](crate::Broker::sink). Each connector has a module here and a Cargo feature.
//! [The manual](crate::docs::connectors) has their guarantees and options.

mod runtime;
#[cfg(any(feature = "postgres", feature = "http", feature = "kafka"))]
mod dial;
#[cfg(any(feature = "http", feature = "files"))]
mod json_record;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod sql;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub mod verify;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "files")]
pub mod tail;
#[cfg(feature = "files")]
pub mod files;
mod builder;

#[cfg(any(feature = "postgres", feature = "http", feature = "kafka"))]
pub use crate::outbound::config::TlsConfig;
pub use builder::{SinkBuilder, SourceBuilder};
#[cfg(any(feature = "http", feature = "files"))]
pub use json_record::JsonFormat;
pub use runtime::context::Context;
pub use runtime::dead_letter::OnBadRecord;
pub use runtime::emitter::Emitter;
pub use runtime::error::ConnectorError;
pub use runtime::pipeline::Pipeline;
pub use runtime::position::{CONTINUES_HEADER, Checkpoint, SinkOffset, SourcePosition};
pub use runtime::secret::Secret;
pub use runtime::sink::{Sink, SinkRecord, Uncommitted};
pub use runtime::source::{RetentionProbe, Source};
pub use runtime::transform::TransformError;

pub use crate::broker::pipeline_status::{PipelineKind, PipelineState, PipelineStatus, SnapshotProgress};
