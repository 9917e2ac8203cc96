//! [`TailSource`] and its options.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regex::bytes::Regex;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::source::Source;
use crate::connect::tail::event_time::EventTime;
use crate::connect::tail::file::{if_exists, unreadable};
use crate::connect::tail::options::{Options, SyncObserver, TailFormat, TailStart};
use crate::connect::tail::patterns::Patterns;
use crate::connect::tail::session::Session;
use crate::input::table::{TableOptions, parse_delimiter};
use crate::input::time::parse_zone;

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
/// A record's value is the line without its LF, CRLF or CR CR LF. CR alone ends a line only in a file whose first line
/// ends that way. A record has no key. The header `hw-path` has the path under which the file was written, and `hw-host`
/// the name of the machine. Byte order marks at the start of a line and zero bytes at the start of a file are skipped. A
/// line waits for its end, unless its file has been rotated, truncated or deleted, or is [finished](Self::last_line_wait).
///
/// UTF-16 with a byte order mark is converted to UTF-8. Other lines are stored as they are, unless you set the
/// [`encoding`](Self::encoding). A file is refused if it is binary, in UTF-32, or in UTF-16 without a mark or that option.
///
/// # Bad records
/// By default a bad line goes to the dead-letter topic `TOPIC.dead`, because rotation would delete the lines that wait behind it.
/// With [`OnBadRecord::Stop`](crate::connect::OnBadRecord::Stop), it holds up its file until that is corrected or removed. That is the
/// default if the pipeline has a transform, because dead letters are not transformed.
///
/// A file that cannot be read as text or CSV at all waits in the same way, because an option such as the encoding may be missing.
/// The pipeline fails if it has no other file. Once the file is rotated, it goes to the dead letters. If you name a dead-letter topic,
/// its first 16 MiB go there at once, and an alert reports the rest.
///
/// Such a file, and a line that is too long, come in pieces of up to 128 KiB, whose header `hw-byte` has
/// their offset in the file. Pieces of only zeros, as in a sparse file, are left out.
/// `headwater consume DEAD --from OFFSET -n COUNT -D ''` joins them. A CSV row comes without its file's header. Files
/// in zip and bzip2 are bad records.
///
/// # Compressed files
/// A file in gzip, zstd or xz is read when it is complete and its checksums are right. If it is not, and stays unchanged
/// for the [`rotation_wait`](Self::rotation_wait), it is a bad record. An archive of a followed file repeats none of
/// its lines, provided that its name starts like that file's, as `app.log.2.gz` does.
///
/// # CSV
/// With [`TailFormat::Csv`], each row becomes a JSON object, as in `headwater import`. The rows that a file has in its
/// first 256 KiB when it is first read fix its delimiter, columns and types, also across restarts. A later cell that
/// does not fit its type, such as `02134` among numbers, stays text.
/// Set [`column_type`](Self::column_type) where all rows must agree.
/// A row that does not fit such a declared type, or has the wrong number of cells, is a bad record.
///
/// A CSV file must be in UTF-8 or have a byte order mark, unless you set the [`encoding`](Self::encoding). A quote that is never closed holds up
/// its file for [`max_line_bytes`](Self::max_line_bytes), or until the file is rotated. Its line is then a bad record.
///
/// # Rotation
/// A file is known by its inode, its time of creation, and a checksum of what was read. The source fsyncs a file before it
/// reads new bytes, so a power cut cannot take back what the topic has. A symbolic link is followed to where its file is
/// rotated.
///
/// - A renamed file is finished before its successor. It is found anywhere in its directory or the patterns, also after
///   a restart, and so are files such as `app.log.1` that were created and rotated in the meantime.
/// - A truncated file is finished from its copy, if one such as `app.log.1` or `app-2030.log` is next to it, and is
///   then read from the start. So is a file that was edited in place. A log above 64 MiB that is rewritten and grows at
///   once is compared only in its first KiB and the last KiB that was read, and one above 256 KiB can take ten minutes to be
///   compared whole. `copytruncate` itself loses what is written between the copy and the truncation.
/// - A file that is replaced by a longer copy of itself is continued.
/// - A file that was compressed before it was read to its end is finished from its archive, such as `app.log.1.gz`, and
///   so are later generations, whether or not a pattern matches them.
/// - A file that is absent, as under a mount point before the mount, is continued if it comes back within 7 days.
/// - Lines that are known to be lost count as a gap, with an alert. If no log is left, the pipeline fails instead,
///   until there is one. See [`skip_lost_data`](Self::skip_lost_data).
/// - An alert reports a log that was replaced while the source was not running, if its earlier file cannot be found. Add the
///   directory to which it is rotated to the patterns, and compress it only with gzip, zstd or xz. A log that was empty counts
///   as found if an archive has its time of modification, or if there are an earlier and a later generation.
/// - Use logrotate's `delaycompress` with `copytruncate`. Otherwise the source misses the lines of an empty file that
///   is written, copied, truncated and compressed between two scans, unless a pattern matches the archive.
///
/// # Limits
/// In a cluster, start the pipeline only on nodes that see the same files. In a topic with several partitions, lines
/// keep their order within a file, but not across a rotation.
///
/// A file takes about 2 KB of memory, and the latest 100,000 absent ones are remembered. The pause between two scans is 30
/// times as long as listing the files takes, from 0.1 to 10 seconds. While a matching file cannot be read, the pipeline shows the error and follows the others. It can count as caught up meanwhile.
/// One pipeline can follow 50,000 files. With that many, a new line waits up to 10 seconds.
#[must_use = "a source does nothing until a pipeline is started with it"]
pub struct TailSource {
    options: Options,
    /// Why the first invalid option was refused.
    invalid: Option<String>,
    session: Option<Session>,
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
            host: host_name(),
            start: TailStart::default(),
            format: TailFormat::default(),
            encoding: None,
            table: TableOptions::default(),
            max_line_bytes: 1_000_000,
            max_open_files: 64,
            rotation_wait: Duration::from_secs(5),
            skip_lost_data: None,
            last_line_wait: None,
            multiline_start: None,
            multiline_wait: Duration::from_secs(2),
            include_lines: Vec::new(),
            exclude_lines: Vec::new(),
            event_time: EventTime::default(),
            sync_observer: SyncObserver::default(),
        };
        Self { options, invalid: None, session: None }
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

    /// Sets what a record is. Default: [`TailFormat::Lines`].
    ///
    /// ```
    /// use headwater::connect::tail::{TailFormat, TailSource};
    ///
    /// let source = TailSource::new(["orders/*.csv"]).format(TailFormat::Csv).column_type("zip", "text");
    /// source.encoding("latin1").validate()?;
    /// # Ok::<(), headwater::connect::ConnectorError>(())
    /// ```
    pub fn format(mut self, format: TailFormat) -> Self {
        self.options.format = format;
        self
    }

    /// Sets the encoding of files without a byte order mark, such as `utf-8`, `latin1` or `shift_jis`. Lines are then
    /// converted to UTF-8, and an invalid one is a bad record.
    pub fn encoding(mut self, name: &str) -> Self {
        self.options.encoding = self.accept(name.parse());
        self
    }

    /// Sets the delimiter of CSV files, such as `;` or `tab`. Default: detected in each file.
    pub fn delimiter(mut self, delimiter: &str) -> Self {
        self.options.table.delimiter = self.accept(parse_delimiter(delimiter));
        self
    }

    /// Sets the decimal mark of CSV files: `point` or `comma`. Default: detected in each file.
    pub fn decimal(mut self, mark: &str) -> Self {
        self.options.table.decimal = self.accept(mark.parse());
        self
    }

    /// Sets the number of lines above the header of CSV files. Default: detected in each file.
    pub fn skip_rows(mut self, lines: u64) -> Self {
        self.options.table.skip_rows = Some(lines);
        self
    }

    /// Sets the quote character of CSV files, or `none`. By default it is `"`, but a quoted cell whose lines look like rows
    /// makes a bad record, because two stray quotes may have merged them.
    pub fn quote(mut self, quote: &str) -> Self {
        self.options.table.quote = self.accept(quote.parse());
        self
    }

    /// Sets whether CSV files have a header. Default: detected, and a file whose first row looks like data is refused.
    pub fn header(mut self, has_header: bool) -> Self {
        self.options.table.header = Some(has_header);
        self
    }

    /// Sets whether a short CSV row is filled with nulls, instead of being a bad record. Default: `false`.
    pub fn pad_rows(mut self, pad: bool) -> Self {
        self.options.table.pad_rows = pad;
        self
    }

    /// Sets the cells that mean null in CSV files, such as `NA`. Default: the usual ones, except in text columns.
    pub fn nulls(mut self, cells: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.table.nulls = Some(cells.into_iter().map(Into::into).collect());
        self
    }

    /// Names the columns of CSV files that have no header. It also replaces the names in a detected header.
    pub fn columns(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.table.columns = names.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the type of a CSV column: `text`, `number`, `boolean` or `json`. Default: detected in each file.
    pub fn column_type(mut self, column: impl Into<String>, kind: &str) -> Self {
        let kind = self.accept(kind.parse());
        self.options.table.types.extend(kind.map(|kind| (column.into(), kind)));
        self
    }

    /// Keeps the error of an option for [`validate`](Self::validate).
    fn accept<T>(&mut self, parsed: Result<T, String>) -> Option<T> {
        parsed.map_err(|problem| _ = self.invalid.get_or_insert(problem)).ok()
    }

    /// Limits the length of a line or row, up to 256 MiB. A longer one is a bad record. A record of several lines is
    /// cut at this size instead, and gets the header `hw-cut`. The topic's `max.message.bytes` applies too. Default: 1,000,000.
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

    /// Sets how long a file must be unchanged before its last line is stored without an end. If the line is continued after
    /// all, it is stored again, whole, with an alert.
    ///
    /// Default: 30 seconds for a CSV file, and for another file that the source has not seen grow; an hour if its size is a
    /// multiple of 4 KiB, as that of a buffered log is. Other lines wait for ever, and the status says so after 30 seconds.
    pub fn last_line_wait(mut self, wait: Duration) -> Self {
        self.options.last_line_wait = Some(wait);
        self
    }

    /// Joins lines into records, such as a message and its stack trace. A record starts at each line that matches the
    /// [regular expression](https://docs.rs/regex) `pattern`, and has the lines up to the next, with LF between them.
    /// A record ends with its file. If its line goes on in the next file, it gets the header `hw-cut`. So does a container's
    /// unfinished line once it has held up the other stream for `multiline_wait`, or for five seconds in a busy file.
    ///
    /// ```
    /// use headwater::connect::tail::TailSource;
    ///
    /// let source = TailSource::new(["app.log"]).multiline_start(r"^\d{4}-").time_pattern(r"^\S+ \S+");
    /// source.time_zone("+01:00").exclude_lines(" DEBUG ").validate()?;
    /// # Ok::<(), headwater::connect::ConnectorError>(())
    /// ```
    pub fn multiline_start(mut self, pattern: &str) -> Self {
        self.options.multiline_start = self.accept(regex(pattern));
        self
    }

    /// Sets how long the last record of a file waits for more lines. Later ones make a record of their own. Default: 2 seconds.
    pub fn multiline_wait(mut self, wait: Duration) -> Self {
        self.options.multiline_wait = wait;
        self
    }

    /// Stores only the records that match this regular expression, or another that is given here. It is tested after lines
    /// are joined, and against a CSV row as the file has it.
    pub fn include_lines(mut self, pattern: &str) -> Self {
        let pattern = self.accept(regex(pattern));
        self.options.include_lines.extend(pattern);
        self
    }

    /// Leaves out the records that match this regular expression. See [`include_lines`](Self::include_lines).
    pub fn exclude_lines(mut self, pattern: &str) -> Self {
        let pattern = self.accept(regex(pattern));
        self.options.exclude_lines.extend(pattern);
        self
    }

    /// Takes each record's timestamp from the first group of this regular expression, or from its whole match. A record
    /// without a readable time gets the time at which it was read, with one alert for each file. The source makes retention by
    /// age count from arrival, so that it does not delete old events at once.
    pub fn time_pattern(mut self, pattern: &str) -> Self {
        self.options.event_time.pattern = self.accept(regex(pattern));
        self
    }

    /// Takes each record's timestamp from a CSV column or a field of a JSON object, such as `meta.time`. See
    /// [`time_pattern`](Self::time_pattern).
    pub fn time_field(mut self, name: impl Into<String>) -> Self {
        self.options.event_time.field = Some(name.into());
        self
    }

    /// Sets how times are written: `dmy`, `mdy`, `ymd`, `unix`, `unix-ms`, `unix-us`, `unix-ns`, or a `strptime` pattern. With
    /// a pattern that has no year, such as `%b %e %T`, a time is in the past year. Default: any that is unambiguous.
    pub fn time_format(mut self, format: &str) -> Self {
        self.options.event_time.options.format = self.accept(format.parse());
        self
    }

    /// Sets the zone of times without an offset, such as `Europe/Berlin` or `+05:30`. Default: UTC.
    /// A time in an hour that the zone repeats is taken as the first of the two.
    pub fn time_zone(mut self, zone: &str) -> Self {
        self.options.event_time.options.zone = self.accept(parse_zone(zone));
        self
    }

    /// Has `observe` called with the inode and the size of each file that the source has made durable, so that a test can
    /// model power cuts.
    #[doc(hidden)]
    pub fn observe_syncs(mut self, observe: impl Fn(u64, u64) + Send + Sync + 'static) -> Self {
        self.options.sync_observer = SyncObserver(Some(Arc::new(observe)));
        self
    }

    /// Sets whether to report lines that are known to be lost and continue, even if no other log is
    /// followed. Default: only if a new file has the log's name, and `on_bad_record` is not set to stop.
    pub fn skip_lost_data(mut self, skip: bool) -> Self {
        self.options.skip_lost_data = Some(skip);
        self
    }

    /// Checks the options, without I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] with the first option that is wrong.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        if let Some(problem) = &self.invalid {
            return Err(ConnectorError::fatal(problem));
        }
        let table = &self.options.table;
        let has_dialect = table.delimiter.is_some() || table.quote.is_some() || table.decimal.is_some();
        let has_layout = table.skip_rows.is_some() || table.header.is_some() || !table.columns.is_empty();
        let has_cells = table.nulls.is_some() || table.pad_rows || !table.types.is_empty();
        if self.options.format != TailFormat::Csv && (has_dialect || has_layout || has_cells) {
            return Err(ConnectorError::fatal("the options for CSV files need `format` to be \"csv\""));
        }
        let EventTime { pattern, field, options: times } = &self.options.event_time;
        if self.options.format == TailFormat::Csv && self.options.multiline_start.is_some() {
            return Err(ConnectorError::fatal("`multiline_start` is not for CSV, whose quotes show where a row ends"));
        } else if pattern.is_some() && field.is_some() {
            return Err(ConnectorError::fatal("`time_pattern` and `time_field` are both set; remove one"));
        } else if !self.options.event_time.is_set() && (times.format.is_some() || times.zone.is_some()) {
            return Err(ConnectorError::fatal("`time_format` and `time_zone` need `time_pattern` or `time_field`"));
        }
        if !(1..=LINE_BYTES_LIMIT).contains(&self.options.max_line_bytes) {
            return Err(ConnectorError::fatal(format!("max_line_bytes must be between 1 and {LINE_BYTES_LIMIT}")));
        }
        Patterns::new(&self.options).map(drop)
    }

    /// Returns a function that tells whether the source would follow a file at a path. The CLI uses it to find cycles.
    #[doc(hidden)]
    pub fn path_filter(&self) -> impl Fn(&std::path::Path) -> bool + Send + Sync + use<> {
        let patterns = Patterns::new(&self.options);
        move |path| patterns.as_ref().is_ok_and(|patterns| patterns.would_match(path))
    }
}

fn host_name() -> Option<String> {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_str().ok().map(String::from);
    #[cfg(not(unix))]
    let name = std::env::var("COMPUTERNAME").ok();
    name.filter(|name| !name.is_empty())
}

fn regex(pattern: &str) -> Result<Regex, String> {
    Regex::new(pattern).map_err(|error| {
        let error = error.to_string();
        format!("{pattern:?} is not a valid regular expression: {}", error.rsplit("error: ").next().unwrap_or_default())
    })
}

impl Source for TailSource {
    fn connector(&self) -> &'static str {
        "tail"
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.validate()?;
        self.session = Some(Session::open(&self.options, context, from)?);
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.session.as_mut().ok_or_else(|| ConnectorError::fatal("the tail source is not open"))?.poll(out, wait)
    }

    fn cannot_wait(&self) -> bool {
        true
    }

    fn is_behind(&self) -> bool {
        self.session.as_ref().is_some_and(Session::is_behind)
    }

    fn close(&mut self) {
        self.session = None;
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

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::broker::Broker;
    use crate::connect::runtime::pages::Pages;

    #[test]
    fn pages_grow_with_the_changes_and_not_with_time() {
        let (directory, broker) = (tempfile::tempdir().unwrap(), Broker::in_memory().unwrap());
        let (timeout, pages) = (Duration::from_secs(60), Pages::of(&broker, "logs").unwrap());
        let source = || broker.source("logs", TailSource::new([directory.path().join("*")]));
        let pipeline = source().start().unwrap();
        let append = |files: u32| {
            for name in (0..files).map(|number| directory.path().join(number.to_string())) {
                std::fs::File::options().create(true).append(true).open(name).unwrap().write_all(b"line\n").unwrap();
            }
            pipeline.wait_until_caught_up(timeout).unwrap();
            pages.all().unwrap().values().map(|page| page.len()).sum::<usize>()
        };
        let sizes = Vec::from_iter((0..30).map(|_| append(1000)));
        assert!(sizes.windows(2).any(|pair| pair[1] < pair[0] / 2), "{sizes:?}");
        assert!((0..5).all(|_| append(3) < sizes[29] + (16 << 10)));
        pipeline.stop(timeout).unwrap();

        let pipeline = source().start().unwrap();
        pipeline.wait_until_caught_up(timeout).unwrap();
        pipeline.stop(timeout).unwrap();
        assert_eq!(broker.topic("logs").open().unwrap().offsets(0).unwrap(), 0..30_015);
        source().drop_pipeline().unwrap();
        assert!(pages.all().unwrap().is_empty());
    }
}
