//! Pipelines, which move data between topics and databases, files or other brokers.
//!
//! A [`Source`] writes to topics, and a [`Sink`] reads them. Start one with [`Broker::source`](crate::Broker::source) or
//! [`Broker::sink`](crate::Broker::sink). Each connector has a module here and a Cargo feature.
//! [The manual](crate::docs::connectors) has their guarantees and options.

mod error;
mod secret;
mod position;
mod state;
mod pages;
mod ownership;
mod control;
mod transform;
mod reader;
mod dead_letter;
mod context;
mod destination;
mod source_topics;
mod output;
mod emitter;
mod source;
mod sink;
mod supervisor;
mod source_task;
mod subscription;
mod stalled;
mod sink_task;
mod pipeline;
mod admin;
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
pub use context::Context;
pub use dead_letter::OnBadRecord;
pub use emitter::Emitter;
pub use error::ConnectorError;
#[cfg(any(feature = "http", feature = "files"))]
pub use json_record::JsonFormat;
pub use pipeline::Pipeline;
pub use position::{CONTINUES_HEADER, Checkpoint, SinkOffset, SourcePosition};
pub use secret::Secret;
pub use sink::{Sink, SinkRecord, Uncommitted};
pub use source::{RetentionProbe, Source};
pub use transform::TransformError;

pub use crate::broker::pipeline_status::{PipelineKind, PipelineState, PipelineStatus, SnapshotProgress};
