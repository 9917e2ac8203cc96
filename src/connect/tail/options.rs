//! The settings of the tail source.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regex::bytes::Regex;

use crate::connect::tail::event_time::EventTime;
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
    /// After the last complete line. A file that cannot be read at that time is later read from its start.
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
    /// The logs that containerd and CRI-O write for Kubernetes. The parts of a long line are joined. A record has the line's
    /// time, and the header `hw-stream` with `stdout` or `stderr`.
    Cri,
    /// The logs of Docker's `json-file` driver, which become records like those of [`Cri`](Self::Cri).
    Docker,
}

#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) paths: Vec<PathBuf>,
    pub(super) exclude: Vec<String>,
    /// The name of this machine, if it has one.
    pub(super) host: Option<String>,
    pub(super) start: TailStart,
    pub(super) format: TailFormat,
    pub(super) encoding: Option<Encoding>,
    pub(super) table: TableOptions,
    pub(super) max_line_bytes: usize,
    pub(super) max_open_files: usize,
    pub(super) rotation_wait: Duration,
    pub(super) skip_lost_data: Option<bool>,
    pub(super) last_line_wait: Option<Duration>,
    pub(super) multiline_start: Option<Regex>,
    pub(super) multiline_wait: Duration,
    pub(super) include_lines: Vec<Regex>,
    pub(super) exclude_lines: Vec<Regex>,
    pub(super) event_time: EventTime,
    pub(super) sync_observer: SyncObserver,
}

impl Options {
    pub(super) fn is_container_log(&self) -> bool {
        matches!(self.format, TailFormat::Cri | TailFormat::Docker)
    }

    /// Returns whether a record can be made of several lines.
    pub(super) fn joins_lines(&self) -> bool {
        self.is_container_log() || self.multiline_start.is_some()
    }

    /// Returns whether the filters let `text` pass.
    #[inline]
    pub(super) fn keeps(&self, text: &[u8]) -> bool {
        let matches = |pattern: &Regex| is_match(pattern, text);
        (self.include_lines.is_empty() || self.include_lines.iter().any(matches))
            && !self.exclude_lines.iter().any(matches)
    }
}

/// Returns whether `pattern` matches `text`. A byte that is not UTF-8 also counts as a character, such as for `.` and `\S`.
#[inline]
pub(super) fn is_match(pattern: &Regex, text: &[u8]) -> bool {
    pattern.is_match(text)
        || str::from_utf8(text).is_err() && pattern.is_match(String::from_utf8_lossy(text).as_bytes())
}

type OnSync = Arc<dyn Fn(u64, u64) + Send + Sync>;

/// A function that a test has called for each file that the source makes durable.
#[derive(Clone, Default)]
pub(super) struct SyncObserver(pub(super) Option<OnSync>);

impl fmt::Debug for SyncObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.is_some().fmt(f)
    }
}
