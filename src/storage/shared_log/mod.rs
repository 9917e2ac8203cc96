//! The files of the shared write-ahead log, and their replay.
//!
//! The shared log lets one fsync make small appends to many partitions durable. It is a physical redo log: an entry is
//! a copy of consecutive frames of a segment, with their byte position and the segment's header. Replaying an entry
//! writes the same bytes to the same place, so replay is idempotent, and entries that are no longer needed are harmless.
//!
//! A file has a header page, followed by commits. A commit is what one fsync covers. It starts on a page boundary, so no
//! write touches a page with acked data, and it has one entry per partition.

pub(crate) mod format;
pub(crate) mod list;
pub(crate) mod writer;
pub(crate) mod reader;
pub(crate) mod redo;
pub(crate) mod view;
