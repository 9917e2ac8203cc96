//! A source that follows text files, like `tail -F`. Needs the feature `files`.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the files are not in the data directory")]

mod event_time;
mod options;
mod file;
mod names;
mod patterns;
mod archive;
mod format;
mod csv;
mod followed;
mod checkpoint;
mod journal;
mod absent;
mod container;
mod records;
mod lines;
mod reader;
mod view;
mod unreadable;
mod search;
mod file_set;
mod session;
mod source;

pub use options::{TailFormat, TailStart};
pub use source::TailSource;
