//! The threads that run the fsyncs that are needed at once, and that no blocked caller runs itself.

use std::cmp::Reverse;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use crate::log::Log;
use crate::log::flush::FlushReason;
use crate::platform::sync::{AtomicU64, AtomicUsize, Ordering};
use crate::platform::worker::Worker;

/// The number of threads. A disk serves several fsyncs at once much faster than in turn.
const THREADS: usize = 4;

/// A set of threads, each of which starts with its first job.
#[derive(Debug)]
pub(super) struct SyncThreads([(Worker<Job>, Arc<Load>); THREADS]);

/// What one thread has to do. It only guides the choice of a thread, so all accesses are relaxed.
#[derive(Debug, Default)]
struct Load {
    /// The number of jobs that are queued or running.
    jobs: AtomicUsize,
    /// The address of the log of the latest job.
    latest: AtomicUsize,
    /// The number of the latest job, among those of all threads.
    number: AtomicU64,
}

/// A requested fsync, which counts towards its thread's load until it is dropped.
struct Job(Weak<Log>, Arc<Load>);

impl Drop for Job {
    fn drop(&mut self) {
        // Relaxed: a hint.
        self.1.jobs.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SyncThreads {
    pub(super) fn new() -> Self {
        let flush = |job: Job| job.0.upgrade().iter().for_each(flush);
        Self(std::array::from_fn(|_| (Worker::new("headwater-sync", flush), Arc::default())))
    }

    /// Queues an fsync of `log` on the thread that is already fsyncing it, or else on the least busy one. So a slow fsync
    /// delays another log only if no thread is free. If the thread cannot be started, the caller runs the fsync.
    pub(super) fn submit(&self, log: &Arc<Log>) {
        let address = Arc::as_ptr(log).addr();
        // Relaxed: a hint.
        let number = |load: &Load| load.number.load(Ordering::Relaxed);
        // Of equally busy threads, the one with the oldest job may be stuck.
        let cost = |load: &Load| {
            // Relaxed (both): hints.
            (load.latest.load(Ordering::Relaxed) != address, load.jobs.load(Ordering::Relaxed), Reverse(number(load)))
        };
        let (worker, load) = self.0.iter().min_by_key(|(_, load)| cost(load)).expect("there is a thread");
        let next = self.0.iter().map(|(_, load)| number(load) + 1).max().unwrap_or(0);
        // Relaxed (all three): hints.
        load.number.store(next, Ordering::Relaxed);
        load.latest.store(address, Ordering::Relaxed);
        load.jobs.fetch_add(1, Ordering::Relaxed);
        if worker.submit(Job(Arc::downgrade(log), Arc::clone(load))).is_err() {
            flush(log);
        }
    }

    /// Lets the threads exit after their queued jobs.
    pub(super) fn stop(&self) {
        self.0.iter().for_each(|(worker, _)| worker.stop());
    }
}

/// Runs a requested fsync. A panic fails the log, because its tasks would otherwise wait for ever.
fn flush(log: &Arc<Log>) {
    if catch_unwind(AssertUnwindSafe(|| log.flush_in_background(FlushReason::Requested))).is_err() {
        log.flush.mark_failed(log, io::Error::other("the fsync panicked"));
    }
}
