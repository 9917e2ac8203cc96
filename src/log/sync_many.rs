//! Making several logs durable at once: through the shared write-ahead log where that helps, and otherwise with parallel
//! fsyncs of their own files.

use std::sync::Arc;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::shared_log::{CommitNumber, SharedLog};

/// Blocks until each log is durable below its offset, as [`Log::sync_to`] does for one log. Returns one result per log,
/// in order. All logs must belong to one broker.
pub(crate) fn sync_all(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    let is_durable = |(log, end): &(&Arc<Log>, Offset)| log.is_replica() || log.flush.durable() >= *end;
    let (commit, direct) = route(ends.iter().filter(|one| !is_durable(one)).map(|(log, _)| *log).collect());
    // This thread takes the first direct fsync, unless it is busy with the shared log.
    start_in_parallel(direct.into_iter().skip(usize::from(commit.is_none())));
    if let Some((wal, commit)) = commit {
        wal.wait_for(commit, || ends.iter().all(is_durable));
    }
    ends.iter().map(|one @ (log, end)| if is_durable(one) { Ok(()) } else { log.sync_local(*end) }).collect()
}

/// Blocks until each log's own files are fsynced below its offset, as [`Log::sync_local`] does for one log. Returns one
/// result per log, in order.
pub(crate) fn sync_all_local(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    let unsynced = ends.iter().filter(|(log, end)| log.remote().is_none() && log.flush.flushed() < *end);
    start_in_parallel(unsynced.map(|(log, _)| *log).skip(1));
    ends.iter().map(|(log, end)| log.sync_local(*end)).collect()
}

/// Starts to make the appended records of all `logs` durable in the background, because a task is going to wait for them.
/// All logs must belong to one broker.
pub(crate) fn request_sync<'a>(logs: impl IntoIterator<Item = &'a Arc<Log>>) {
    let (commit, direct) = route(logs.into_iter().filter(|log| log.durable_end() < log.end()).collect());
    direct.into_iter().for_each(Log::request_flush);
    if let Some((wal, _)) = commit {
        wal.request_commit();
    }
}

/// Adds the logs that gain from it to the next commit of the shared log. Returns that commit and the other logs.
fn route(logs: Vec<&Arc<Log>>) -> (Option<(&SharedLog, CommitNumber)>, Vec<&Arc<Log>>) {
    let Some(wal) = logs.first().copied().and_then(|log| log.spec.workers.wal_for_commits()) else {
        return (None, logs);
    };
    let (commit, direct) = wal.enqueue(logs);
    (commit.map(|commit| (wal, commit)), direct)
}

/// Starts the fsyncs of `logs` on the sync threads, if the file system allows threads.
fn start_in_parallel<'a>(logs: impl Iterator<Item = &'a Arc<Log>>) {
    logs.filter(|log| log.spec.fs.allows_threads()).for_each(Log::request_flush);
}
