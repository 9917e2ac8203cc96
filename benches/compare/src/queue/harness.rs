//! The traits that a work queue must implement to be measured.

use std::path::Path;

use crate::harness::{Batch, Level, Result, Tally};

/// One implementation of a durable work queue.
pub(crate) trait Peer: Sync {
    type Queue: Queue;

    fn card(&self) -> Card;

    /// Opens or creates the queue in `dir`. Its acks return once they have reached `level`.
    fn open(&self, dir: &Path, level: Level) -> Result<Self::Queue>;
}

/// An open queue, shared by the workers.
///
/// Taking a job hides it from other workers for 30 s and increments its delivery count. After that time the job is
/// redelivered, and a late ack must return an error.
pub(crate) trait Queue: Sync {
    /// Adds jobs. With `Level::Synced`, returns once these and all earlier jobs are durable in their final location.
    fn send(&self, jobs: Batch<'_>, level: Level) -> Result<()>;

    /// Takes one job, adds it to `tally` and acks it. Returns the number of jobs processed, 0 or 1.
    fn serve_one(&self, tally: &mut Tally) -> Result<usize>;

    /// Takes up to `max` jobs, adds them to `tally` and acks them in one call. Returns the number of jobs processed.
    fn serve_batch(&self, max: usize, tally: &mut Tally) -> Result<usize>;
}

/// A queue peer's name, durability and caveats, as shown in the tables.
pub(crate) struct Card {
    /// The name in the tables and on the command line.
    pub(crate) name: &'static str,
    /// The package name in `Cargo.lock`, used to look up the version.
    pub(crate) package: &'static str,
    /// Location of an ack when the call returns at `Level::Appended`.
    pub(crate) appended: &'static str,
    /// The system call that makes an ack durable at `Level::Synced`, or `None` if the peer is not measured at that
    /// level.
    pub(crate) synced: Option<&'static str>,
    pub(crate) notes: &'static [&'static str],
}
