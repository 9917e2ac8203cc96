//! On-disk storage of one partition: segments, frames, indexes, the control file and crash recovery.
//!
//! This layer deals with batches and offsets. It has no notion of topic handles or of waiting for records. The F-n
//! rules are defined in `docs/format.md`. All integers are little-endian (format rule F-1).
//!
//! # Design decisions
//!
//! - **There are two write paths**, which use the same page cache. Streams of small batches go through the memory map.
//!   Large batches, and those whose segment is fsynced often, use `pwrite`. A store dirties a whole folio, and
//!   faults again after each fsync.
//! - **The map is written only on the file systems that `platform::fs::file_system` names.** A store raises SIGBUS on a
//!   failing disk, and on XFS and btrfs also on a full one. `guarded_store` turns that store into a `pwrite`, which returns
//!   the error.
//! - **Single records share an [open frame](open_frame)**, which readers in this process close instead of reading it.
//! - **A torn tail is cleared by zeroing**, not by a new generation, because the tags of all earlier frames depend on
//!   the generation.
//! - **Followers borrow from the map only below the recovery point.** Above it, they copy a frame and then check it.
//! - **Partitions share bounded caches of descriptors and maps**, so an idle partition has neither.

mod file_copy;
pub(crate) mod file_name;
pub(crate) mod frame;
pub(crate) mod guarded_store;
pub(crate) mod mmap;
pub(crate) mod open_frame;
pub(crate) mod activity;
pub(crate) mod index;
pub(crate) mod control_file;
pub(crate) mod segment;
pub(crate) mod losses;
pub(crate) mod scanner;
pub(crate) mod takeover;
pub(crate) mod quarantine;
pub(crate) mod truncation;
pub(crate) mod shared_log;
pub(crate) mod verdict;
pub(crate) mod view;
pub(crate) mod recovery;
pub(crate) mod offset_map;
pub(crate) mod compaction;
