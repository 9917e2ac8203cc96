//! Waiting for the fsyncs of several logs at once.

use std::sync::Arc;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;

/// Blocks until each log is durable below its offset, as [`Log::sync_to`] does for one log. Returns one result per log,
/// in order.
pub(crate) fn sync_all(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    ends.iter().map(|(log, end)| log.sync_to(*end)).collect()
}

/// Blocks until each log's own files are fsynced below its offset, as [`Log::sync_local`] does for one log. Returns one
/// result per log, in order.
pub(crate) fn sync_all_local(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    ends.iter().map(|(log, end)| log.sync_local(*end)).collect()
}

/// Starts to make the appended records of all `logs` durable in the background, because a task is going to wait for them.
pub(crate) fn request_sync<'a>(logs: impl IntoIterator<Item = &'a Arc<Log>>) {
    logs.into_iter().for_each(Log::request_flush);
}
