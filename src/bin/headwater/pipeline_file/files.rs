//! The keys of the tail source, and of the file sink for directories and S3.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

#[cfg(feature = "s3")]
use headwater::connect::files::S3Bucket;
use headwater::connect::files::{DateFolders, FileCompression, FileFormat, FileSink};
use headwater::connect::tail::{TailFormat, TailSource, TailStart};
use headwater::connect::{ConnectorError, JsonFormat, Sink, Source};

use crate::pipeline_file::route::{Holds, Writes};
use crate::pipeline_file::section::{OrZero, Pairs, Section, Size, Validate, with};
use crate::pipeline_file::shared::missing_feature;
#[cfg(feature = "s3")]
use crate::pipeline_file::shared::{Url, tls};

impl Validate for TailSource {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

impl Validate for FileSink {
    fn validate(&self) -> Result<(), ConnectorError> {
        self.validate()
    }
}

#[cfg(feature = "s3")]
impl Validate for S3Bucket {
    fn validate(&self) -> Result<(), ConnectorError> {
        FileSink::s3(self.clone()).validate()
    }
}

pub(super) fn tail_source(section: &mut Section<'_>) -> (Box<dyn Source>, Holds) {
    // The directory's own name is not a pattern. A prefix of Windows, such as `\\?\C:`, is never read as one.
    let escape = |part: Component<'_>| match part {
        Component::Normal(name) => glob::Pattern::escape(&name.to_string_lossy()).into(),
        other => other.as_os_str().to_owned(),
    };
    let dir = PathBuf::from_iter(section.dir().components().map(escape));
    let paths = section.require::<Vec<String>>("paths").into_iter().map(|path| dir.join(path));
    let source = section.validated("paths", TailSource::new(paths));
    let source = section.apply(source, "exclude", |source, patterns: Vec<String>| {
        patterns.into_iter().fold(source, |source, pattern| source.exclude(resolve_exclusion(pattern, &dir)))
    });
    let start = section.choice("start", &[("earliest", TailStart::Beginning), ("latest", TailStart::End)]);
    let source = with(source, start, TailSource::start);
    let format = section.choice(
        "format",
        &[
            ("lines", TailFormat::Lines),
            ("csv", TailFormat::Csv),
            ("cri", TailFormat::Cri),
            ("docker", TailFormat::Docker),
        ],
    );
    let source = with(source, format, TailSource::format);
    let source = section.apply(source, "encoding", |source, name: String| source.encoding(&name));
    let source = section.apply(source, "delimiter", |source, delimiter: String| source.delimiter(&delimiter));
    let source = section.apply(source, "decimal", |source, mark: String| source.decimal(&mark));
    let source = section.apply(source, "skip_rows", |source, OrZero::<u32>(lines)| source.skip_rows(lines.into()));
    let source = section.apply(source, "quote", |source, quote: String| source.quote(&quote));
    let source = section.apply(source, "header", TailSource::header);
    let source = section.apply(source, "pad_rows", TailSource::pad_rows);
    let source = section.apply(source, "nulls", |source, cells: Vec<String>| source.nulls(cells));
    let source = section.apply(source, "columns", |source, names: Vec<String>| source.columns(names));
    let source = section.apply(source, "types", |source, Pairs::<String>(types)| {
        types.into_iter().fold(source, |source, (column, kind)| source.column_type(column, &kind))
    });
    let source = section.apply(source, "max_line_bytes", |source, size: Size| source.max_line_bytes(size.in_memory()));
    let source = section.apply(source, "max_open_files", TailSource::max_open_files);
    let source = section.apply(source, "rotation_wait", TailSource::rotation_wait);
    let source = section.apply(source, "last_line_wait", TailSource::last_line_wait);
    let source = record_options(section, source);
    let source = section.apply(source, "skip_lost_data", TailSource::skip_lost_data);
    let holds = Holds::Lines {
        follows: Arc::new(source.path_filter()),
        columns: section.get("columns").unwrap_or_default(),
        are_objects: format == Some(TailFormat::Csv),
    };
    (Box::new(source), holds)
}

/// Reads the keys that join and filter lines, and that give them their times.
fn record_options(section: &mut Section<'_>, source: TailSource) -> TailSource {
    let source = section.apply(source, "multiline_start", |source, pattern: String| source.multiline_start(&pattern));
    let source = section.apply(source, "multiline_wait", TailSource::multiline_wait);
    let source = section.apply(source, "include_lines", |source, all: Vec<String>| {
        all.iter().fold(source, |source, pattern| source.include_lines(pattern))
    });
    let source = section.apply(source, "exclude_lines", |source, all: Vec<String>| {
        all.iter().fold(source, |source, pattern| source.exclude_lines(pattern))
    });
    let source = section.apply(source, "time_pattern", |source, pattern: String| source.time_pattern(&pattern));
    let source = section.apply(source, "time_field", |source, name: String| source.time_field(name));
    let source = section.apply(source, "time_format", |source, format: String| source.time_format(&format));
    section.apply(source, "time_zone", |source, zone: String| source.time_zone(&zone))
}

/// Resolves a pattern with a directory against `dir`. A pattern for a file's name applies in every directory.
fn resolve_exclusion(pattern: String, dir: &Path) -> String {
    if pattern.contains(std::path::is_separator) { dir.join(pattern).to_string_lossy().into() } else { pattern }
}

pub(super) fn directory_sink(section: &mut Section<'_>) -> (Box<dyn Sink>, Writes) {
    let sink = FileSink::directory(section.require::<PathBuf>("path"));
    file_options(section, sink)
}

#[cfg(feature = "s3")]
pub(super) fn s3_sink(section: &mut Section<'_>) -> (Box<dyn Sink>, Writes) {
    let (Url(endpoint), name) = (section.require("endpoint"), section.require::<String>("bucket"));
    let (access_key, secret_key) = (section.require_secret("access_key"), section.require_secret("secret_key"));
    // With a valid stand-in for the name, an objection can only concern the endpoint.
    section.validated("endpoint", S3Bucket::new(&endpoint, "bucket", access_key.clone(), secret_key.clone()));
    let bucket = section.validated("bucket", S3Bucket::new(endpoint, name, access_key, secret_key));
    let bucket = with(bucket, section.secret("session_token"), S3Bucket::session_token);
    let bucket = section.apply(bucket, "region", |bucket, region: String| bucket.region(region));
    let bucket = section.apply(bucket, "prefix", |bucket, prefix: String| bucket.prefix(prefix));
    let bucket = section.apply(bucket, "virtual_host", S3Bucket::virtual_host);
    let bucket = with(bucket, tls(section), S3Bucket::tls);
    let bucket = section.apply(bucket, "timeout", S3Bucket::timeout);
    file_options(section, FileSink::s3(bucket))
}

fn file_options(section: &mut Section<'_>, sink: FileSink) -> (Box<dyn Sink>, Writes) {
    #[cfg(feature = "parquet")]
    let parquet = [FileFormat::Parquet, FileFormat::ParquetChanges, FileFormat::ParquetRaw].map(Some);
    #[cfg(not(feature = "parquet"))]
    let parquet = [None; 3];
    let formats = [
        ("jsonl", Some(FileFormat::JsonLines(JsonFormat::Value))),
        ("jsonl-envelope", Some(FileFormat::JsonLines(JsonFormat::Envelope))),
        ("jsonl-log", Some(FileFormat::JsonLines(JsonFormat::Log))),
        ("text", Some(FileFormat::Text)),
        ("parquet", parquet[0]),
        ("parquet-changes", parquet[1]),
        ("parquet-raw", parquet[2]),
    ];
    let format = section.choice("format", &formats);
    if format == Some(None) {
        section.refuse("format", missing_feature("parquet"));
    }
    let sink = with(sink, format.flatten(), FileSink::format);
    let sink = section.apply(sink, "fields", |sink, Pairs::<String>(fields)| {
        fields.into_iter().fold(sink, |sink, (name, value)| sink.field(name, value))
    });
    let codecs = [("none", FileCompression::None), ("gzip", FileCompression::Gzip), ("zstd", FileCompression::Zstd)];
    let sink = with(sink, section.choice("compression", &codecs), FileSink::compression);
    let sink = section.validated("compression", sink);
    let folders = [("none", DateFolders::None), ("day", DateFolders::Day), ("hour", DateFolders::Hour)];
    let sink = with(sink, section.choice("date_folders", &folders), FileSink::date_folders);
    #[cfg(feature = "parquet")]
    let sink = section.apply(sink, "columns", |sink, Pairs::<String>(columns)| {
        columns.into_iter().fold(sink, |sink, (name, kind)| sink.column(name, &kind))
    });
    let sink = section.apply(sink, "flush_interval", FileSink::flush_interval);
    let sink = section.apply(sink, "max_file_bytes", |sink, Size(bytes)| sink.max_file_bytes(bytes));
    let sink = section.apply(sink, "max_buffer_bytes", |sink, Size(bytes)| sink.max_buffer_bytes(bytes));
    let writes = Writes::Files(sink.layout());
    (Box::new(sink), writes)
}
