//! The one way to an fsync for threads, tasks, the Kafka listener, commits and acks.
//!
//! A waiter appends its records, and names the offsets that it needs. [`route`] then chooses for each log between the shared
//! write-ahead log and an fsync of its own files. Either is a group commit. A thread may lead it itself, and a background thread
//! leads for tasks. Each waiter is woken when the commit that covers its offset has ended.

use std::sync::Arc;

use crate::common::error::Result;
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::failure::write_refusal;
use crate::log::shared_log::{CommitNumber, SharedLog};
use crate::platform::runtime_thread::blocking;

/// The commit of the shared log that serves some logs, if there is one, and the logs that need an fsync of their own.
type Route<'a> = (Option<(&'a SharedLog, CommitNumber)>, Vec<&'a Arc<Log>>);

/// Blocks until each log is durable below its offset, as [`Log::sync_to`] does for one log. Returns one result per log,
/// in order. All logs must belong to one broker.
pub(crate) fn sync_all(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    let (commit, direct) = route_waiter(ends);
    // This thread takes the first direct fsync, unless it is busy with the shared log.
    start_in_parallel(direct.into_iter().skip(usize::from(commit.is_none())));
    if let Some((wal, commit)) = commit {
        blocking(|| wal.wait_for(commit, || ends.iter().all(is_durable)));
    }
    ends.iter().map(|one @ (log, end)| if is_durable(one) { Ok(()) } else { log.sync_local(*end) }).collect()
}

/// Blocks until each log's own files are fsynced below its offset, as [`Log::sync_local`] does for one log. Returns one
/// result per log, in order.
#[cfg(feature = "network")]
pub(crate) fn sync_all_local(ends: &[(&Arc<Log>, Offset)]) -> Vec<Result<()>> {
    let unsynced = ends.iter().filter(|(log, end)| log.remote().is_none() && log.flush.flushed() < *end);
    start_in_parallel(unsynced.map(|(log, _)| *log).skip(1));
    ends.iter().map(|(log, end)| log.sync_local(*end)).collect()
}

/// Starts to make the appended records of all `logs` durable in the background, although nobody waits for them yet. All logs
/// must belong to one broker.
pub(crate) fn request_sync<'a>(logs: impl IntoIterator<Item = &'a Arc<Log>>) {
    start(route(logs.into_iter().filter(|log| log.durable_end() < log.end()).collect(), false));
}

/// Starts to make each log durable below its offset in the background, for a task that is going to wait.
pub(super) fn request_sync_to(ends: &[(&Arc<Log>, Offset)]) {
    let (commit, direct) = route_waiter(ends);
    commit.iter().for_each(|(wal, _)| wal.group().add_task());
    direct.iter().for_each(|log| log.flush.group().add_task());
    start((commit, direct));
}

fn is_durable((log, end): &(&Arc<Log>, Offset)) -> bool {
    log.is_replica() || log.flush.durable() >= *end
}

/// Routes the logs for which a thread or a task is going to wait.
fn route_waiter<'a>(ends: &[(&'a Arc<Log>, Offset)]) -> Route<'a> {
    let mut logs = Vec::new();
    let mut has_concurrent_waiters = false;
    for (log, end) in ends.iter().filter(|one| !is_durable(one) && write_refusal(one.0).is_none()) {
        // For larger batches, writing everything twice costs as much time as the shared log saves.
        has_concurrent_waiters |= log.flush.add_waiter(*end) && log.has_small_batches();
        logs.push(*log);
    }
    route(logs, has_concurrent_waiters)
}

/// Adds the logs that gain from it to the next commit of the shared log. `has_concurrent_waiters` means that another caller
/// is waiting for one of them too, and its batches are small.
fn route(logs: Vec<&Arc<Log>>, has_concurrent_waiters: bool) -> Route<'_> {
    let Some(wal) = logs.first().copied().and_then(|log| log.spec.workers.wal_for_commits()) else {
        return (None, logs);
    };
    let (commit, direct) = wal.enqueue(logs, has_concurrent_waiters);
    (commit.map(|commit| (wal, commit)), direct)
}

/// Hands a route to the background threads. On a file system without threads, this runs the fsyncs.
fn start((commit, direct): Route<'_>) {
    direct.into_iter().for_each(Log::request_flush);
    commit.into_iter().for_each(|(wal, _)| wal.request_commit());
}

/// Starts the fsyncs of `logs` on the sync threads, if the file system allows threads.
fn start_in_parallel<'a>(logs: impl Iterator<Item = &'a Arc<Log>>) {
    logs.filter(|log| log.spec.fs.allows_threads()).for_each(Log::request_flush);
}
