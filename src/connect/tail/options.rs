//! The settings of the tail source.

use std::path::PathBuf;
use std::time::Duration;

use crate::input::encoding::Encoding;
use crate::input::table::TableOptions;

/// Where a [`TailSource`](crate::connect::tail::TailSource) starts in the files that exist at its pipeline's first
/// start. Files that appear later are always read from the beginning.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum TailStart {
    /// At the first line.
    #[default]
    Beginning,
    /// After the last complete line.
    End,
}

/// What a [`TailSource`](crate::connect::tail::TailSource) makes of the text in its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum TailFormat {
    /// Each line is a record.
    #[default]
    Lines,
    /// Each row of a delimited file is a JSON object, with the names in the file's header.
    Csv,
}

#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) paths: Vec<PathBuf>,
    pub(super) exclude: Vec<String>,
    pub(super) start: TailStart,
    pub(super) format: TailFormat,
    pub(super) encoding: Option<Encoding>,
    pub(super) table: TableOptions,
    pub(super) max_line_bytes: usize,
    pub(super) max_open_files: usize,
    pub(super) rotation_wait: Duration,
    pub(super) skip_lost_data: bool,
}
