//! On-disk storage of one partition: segments, frames, indexes, the control file and crash recovery.
//!
//! This layer deals with batches and offsets. It has no notion of topic handles or of waiting for records. The F-n
//! rules are defined in `docs/format.md`. All integers are little-endian (format rule F-1).

pub(crate) mod file_name;
pub(crate) mod frame;
mod guarded_store;
pub(crate) mod mmap;
pub(crate) mod activity;
pub(crate) mod index;
pub(crate) mod control_file;
pub(crate) mod segment;
pub(crate) mod losses;
pub(crate) mod scanner;
pub(crate) mod quarantine;
pub(crate) mod truncation;
pub(crate) mod shared_log;
pub(crate) mod verdict;
pub(crate) mod view;
pub(crate) mod recovery;
pub(crate) mod offset_map;
pub(crate) mod compaction;
