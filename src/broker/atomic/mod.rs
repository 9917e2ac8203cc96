//! Atomic batches on a standalone broker, through a redo log (format rule F-50).
//!
//! An atomic batch has record batches for several partitions, its *outputs*, and optionally changes to a changelog, such
//! as an offset commit or a job's ack. It passes through three steps. None holds an append lock during an fsync, and
//! concurrent batches share each fsync.
//!
//! 1. *Prepare.* The outputs are appended to the redo log and fsynced. The offset of that record is the batch's ID.
//! 2. *Commit.* The owner of the changelog makes its checks, and appends its changes as one record batch that is tagged
//!    with the ID. The atomic batch takes effect exactly if that record batch survives. Without a changelog, step 1 is
//!    the commit.
//! 3. *Finish.* The outputs are tagged, appended and fsynced, and the redo log records that they are.
//!
//! - REDO-1: an output is appended only after its commit is durable. No reader sees a record that a crash could revoke,
//!   so nothing is ever undone.
//! - REDO-2: after a failure or a restart, the tags in a partition tell which outputs it already has. Other producers
//!   can therefore append in between.
//! - REDO-3: a tagged batch is [held](crate::log::holds) against retention and compaction until the redo log durably says
//!   that its atomic batch is finished.
//! - REDO-4: batches are finished in the order of their commits. While one cannot be, new ones are rejected.

mod record;
pub(crate) mod redo_log;
mod finish;
pub(crate) mod write;
