//! Runs file system work for many partitions on several threads.
//!
//! Creating, recovering, closing or removing a partition mostly waits for the disk. Concurrent fsyncs share journal
//! commits and cache flushes, so more threads than cores pay off.

use std::thread;

use crate::common::error::{Error, Result};
use crate::platform::fs::Fs;
use crate::platform::runtime_thread::blocking;
use crate::platform::sync::plain::Mutex;

/// The largest number of threads that a broker starts for such work, over all callers.
const HELPERS_MAX: u64 = 16;
/// The share of the descriptor limit for each thread. A thread has up to three files open.
const DESCRIPTORS_PER_HELPER: u64 = 16;

/// A broker's allowance of short-lived threads. The calling thread always works too, so no caller waits for another.
#[derive(Debug)]
pub(crate) struct Parallel {
    /// The number of threads that may still be started. The mutex protects only this field.
    idle: Mutex<u64>,
}

/// The right to run one thread, which returns to the allowance on drop.
struct Permit<'a>(&'a Parallel);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        *self.0.idle.lock() += 1;
    }
}

/// The progress of one call.
struct Progress {
    next: usize,
    /// The failure with the lowest index.
    failed: Option<(usize, Error)>,
}

impl Parallel {
    /// Creates the allowance for a broker on `fs`. Without threads, all work runs in order on the calling thread.
    pub(crate) fn new(fs: &dyn Fs) -> Self {
        let affordable = fs.descriptor_limit().map_or(HELPERS_MAX, |limit| limit / DESCRIPTORS_PER_HELPER);
        Self { idle: Mutex::new(if fs.allows_threads() { affordable.min(HELPERS_MAX) } else { 0 }) }
    }

    /// Calls `work` for every item, even if some calls fail, and returns the error of the first item that failed.
    pub(crate) fn for_each<T: Sync>(&self, items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
        self.run(items.len(), false, &|at| work(&items[at]))
    }

    /// Calls `work` for the items until a call fails, and returns the error of the first item that failed.
    pub(crate) fn try_for_each<T: Sync>(&self, items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
        self.run(items.len(), true, &|at| work(&items[at]))
    }

    fn run(&self, count: usize, stops_at_error: bool, work: &(dyn Fn(usize) -> Result<()> + Sync)) -> Result<()> {
        if count <= 1 {
            return (0..count).try_for_each(work);
        }
        let progress = Mutex::new(Progress { next: 0, failed: None });
        let claim = || {
            let mut progress = progress.lock();
            let at = progress.next;
            progress.next += 1;
            (at < count && !(stops_at_error && progress.failed.is_some())).then_some(at)
        };
        let finish = |at| {
            let Err(error) = work(at) else { return };
            let failed = &mut progress.lock().failed;
            if failed.as_ref().is_none_or(|(first, _)| at < *first) {
                *failed = Some((at, error));
            }
        };
        let help = |_permit: Permit<'_>| std::iter::from_fn(claim).for_each(finish);
        blocking(|| {
            thread::scope(|scope| {
                while let Some(at) = claim() {
                    // Ask before every item, because another caller may have returned its threads since. If a thread cannot
                    // be started, the others do its work.
                    for permit in std::iter::from_fn(|| self.permit()).take(count - at - 1) {
                        let started =
                            thread::Builder::new().name("headwater-io".into()).spawn_scoped(scope, || help(permit));
                        if started.is_err() || progress.lock().next >= count {
                            break;
                        }
                    }
                    finish(at);
                }
            })
        });
        progress.into_inner().failed.map_or(Ok(()), |(_, error)| Err(error))
    }

    fn permit(&self) -> Option<Permit<'_>> {
        let mut idle = self.idle.lock();
        *idle = idle.checked_sub(1)?;
        Some(Permit(self))
    }
}
