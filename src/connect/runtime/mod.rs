//! What every connector shares: the source and sink traits, and the tasks that run them and store their progress.

pub(super) mod error;
pub(super) mod secret;
pub(super) mod position;
pub(super) mod reader;
pub(super) mod fingerprint;
pub(super) mod state;
pub(super) mod pages;
pub(super) mod ownership;
pub(super) mod control;
#[cfg(any(feature = "postgres", feature = "files"))]
pub(super) mod kept_text;
pub(super) mod transform;
pub(super) mod dead_letter;
pub(super) mod context;
pub(super) mod destination;
pub(super) mod source_topics;
pub(super) mod output;
pub(super) mod emitter;
pub(super) mod source;
pub(super) mod sink;
pub(super) mod supervisor;
pub(super) mod source_task;
pub(super) mod subscription;
pub(super) mod stalled;
pub(super) mod gap;
pub(super) mod sink_task;
pub(super) mod pipeline;
pub(super) mod admin;
