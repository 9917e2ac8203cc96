//! [`TailSource`] and its options.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::source::Source;
use crate::connect::tail::file::{if_exists, unreadable};
use crate::connect::tail::follower::Follower;
use crate::connect::tail::options::{Options, TailStart};
use crate::connect::tail::patterns::Patterns;

/// The highest value of [`TailSource::max_line_bytes`].
const LINE_BYTES_LIMIT: usize = 256 << 20;

/// A source that stores each line of some files as a record, exactly once, and follows the files through rotation.
///
/// ```
/// use headwater::Broker;
/// use headwater::connect::tail::TailSource;
/// # let directory = tempfile::tempdir()?;
/// # let logs = directory.path();
///
/// std::fs::write(logs.join("app.log"), "started\nready\n")?;
/// let broker = Broker::in_memory()?;
/// let pipeline = broker.source("logs", TailSource::new([logs.join("*.log")])).start()?;
/// pipeline.wait_until_caught_up(std::time::Duration::from_secs(60))?;
/// assert_eq!(broker.topic("logs").open()?.offsets(0)?, 0..2);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Lines
/// A record's value is the line's bytes, without its LF or CRLF, and need not be UTF-8. It has no key. The header
/// `hw-path` has the path under which the file was written. A UTF-8 byte order mark and zero bytes at the start of a
/// file are skipped. A line waits for its end, unless its file has been rotated, truncated or deleted. A compressed or
/// UTF-16 file is one bad record.
///
/// # Rotation
/// A file is known by its inode, its time of creation, and hashes of its first KiB and of the last KiB that was read.
///
/// - A renamed file is finished before its successor. It is found anywhere in its directory or the patterns, also after
///   a restart, and so are files such as `app.log.1` that were created and rotated in the meantime.
/// - A truncated file is finished from its copy, if one such as `app.log.1` or `app-2030.log` is next to it, and is
///   then read from the start. So is a file that was edited in place. `copytruncate` itself loses what is written
///   between the copy and the truncation.
/// - A file that is replaced by a longer copy of itself is continued if at least 1 KiB was read. A shorter one could be
///   a new file with the same header, and is read again.
/// - If lines are known to be lost, or are only in a gzip archive such as `app.log.1.gz`, the pipeline stops. With
///   `logrotate`, add `delaycompress` to `compress`. The source cannot know of lines that were written and then
///   deleted, moved to another directory or compressed in another format while it was not running.
///
/// # Limits
/// In a cluster, start the pipeline only on nodes that see the same files. In a topic with several partitions, lines
/// keep their order within a file, but not across a rotation.
///
/// The checkpoint has room for about 3,500 files with names of 20 bytes. Deleted files are forgotten. While a matching
/// file cannot be read, the pipeline shows the error and follows the others. It can count as caught up meanwhile.
#[must_use = "a source does nothing until a pipeline is started with it"]
pub struct TailSource {
    options: Options,
    follower: Option<Follower>,
}

impl TailSource {
    /// Creates a source for paths or patterns with `*`, `?`, `[…]` and `**`. The files need not exist yet.
    ///
    /// As in a shell, a wildcard does not match a leading dot, and `**` does not follow links to directories. Only
    /// regular files match. A file with several names is read once, except through hard links on Windows.
    pub fn new(paths: impl IntoIterator<Item = impl Into<PathBuf>>) -> Self {
        let options = Options {
            paths: paths.into_iter().map(Into::into).collect(),
            exclude: Vec::new(),
            start: TailStart::default(),
            max_line_bytes: 1_000_000,
            max_open_files: 64,
            rotation_wait: Duration::from_secs(5),
            skip_lost_data: false,
        };
        Self { options, follower: None }
    }

    /// Leaves out the files and directories whose name or whole path matches `pattern`, such as `*.gz`.
    pub fn exclude(mut self, pattern: impl Into<String>) -> Self {
        self.options.exclude.push(pattern.into());
        self
    }

    /// Sets where to start in the files that exist at the pipeline's first start. Default: [`TailStart::Beginning`].
    pub fn start(mut self, start: TailStart) -> Self {
        self.options.start = start;
        self
    }

    /// Limits the length of a line, up to 256 MiB. A longer one is a bad record, whose dead letter has its first 16 KiB
    /// and its place in the file. The topic's `max.message.bytes` applies too. Default: 1,000,000.
    pub fn max_line_bytes(mut self, bytes: usize) -> Self {
        self.options.max_line_bytes = bytes;
        self
    }

    /// Sets how many of the most recently written files stay open, so that they can be finished after they are deleted.
    /// The others, and on Windows all, are opened for each read. Default: 64.
    pub fn max_open_files(mut self, files: usize) -> Self {
        self.options.max_open_files = files;
        self
    }

    /// Sets how long a rotated or deleted file must be unchanged to be finished, unless its successor has lines. It is
    /// also how long a new file that looks like a copy waits for its original's truncation. Default: 5 seconds.
    pub fn rotation_wait(mut self, wait: Duration) -> Self {
        self.options.rotation_wait = wait;
        self
    }

    /// Sets whether to continue when lines are known to be lost, instead of stopping the pipeline. Default: `false`.
    pub fn skip_lost_data(mut self, skip: bool) -> Self {
        self.options.skip_lost_data = skip;
        self
    }

    /// Checks the options, without I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the first option that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        if !(1..=LINE_BYTES_LIMIT).contains(&self.options.max_line_bytes) {
            return Err(ConnectorError::fatal(format!("max_line_bytes must be between 1 and {LINE_BYTES_LIMIT}")));
        }
        Patterns::new(&self.options).map(drop)
    }
}

impl Source for TailSource {
    fn connector(&self) -> &'static str {
        "tail"
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.validate()?;
        self.follower = Some(Follower::open(&self.options, context, from)?);
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.follower.as_mut().ok_or_else(|| ConnectorError::fatal("the tail source is not open"))?.poll(out, wait)
    }

    fn is_behind(&self) -> bool {
        self.follower.as_ref().is_some_and(Follower::is_behind)
    }

    fn close(&mut self) {
        self.follower = None;
    }

    /// Checks that the directories exist and that the files which match can be read.
    fn check(&mut self, _: &str) -> Result<(), ConnectorError> {
        self.validate()?;
        let patterns = Patterns::new(&self.options)?;
        patterns.check_kinds()?;
        if let Some(directory) = patterns.missing_directories().next() {
            let directory = directory.display();
            return Err(ConnectorError::retry(format!("the directory {directory} does not exist; check the path")));
        }
        let matches = patterns.find();
        for stat in &matches.files {
            if_exists(stat.open()).map_err(|error| unreadable(&stat.path, &error))?;
        }
        matches.error.map_or(Ok(()), Err)
    }
}

impl fmt::Debug for TailSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TailSource").field("options", &self.options).finish_non_exhaustive()
    }
}
