//! The formats of the file sink.

use std::collections::HashMap;
use std::io::{self, Write};

use serde::de::IgnoredAny;

use crate::common::types::PartitionId;
#[cfg(feature = "parquet")]
use crate::connect::files::declared::Declared;
use crate::connect::files::folders::DateFolders;
#[cfg(feature = "parquet")]
use crate::connect::files::parquet::{self, Layout};
#[cfg(feature = "parquet")]
use crate::connect::files::schema::{COLUMNS_MAX, is_column_name};
use crate::connect::files::state::TopicState;
use crate::connect::json_record::JsonFormat;
use crate::connect::log_event::LogFields;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::sink::SinkRecord;
use crate::input::compression::zstd_frame;

/// The format of a [`FileSink`](crate::connect::files::FileSink)'s files.
///
/// Parquet needs the feature `parquet`. Its files are compressed with Snappy, and have these columns in every variant:
///
/// | Column | Type | Content |
/// |---|---|---|
/// | `_hw_topic`, `_hw_partition`, `_hw_offset` | string, int32, int64 | The record's position |
/// | `_hw_timestamp` | timestamp (ms, UTC) | One outside the years 1 to 9999 is null here, and a number in `_hw_extra` |
/// | `_hw_key` | string, or binary if raw | In the other variants, a key that is not UTF-8 is in `_hw_key_bytes` |
/// | `_hw_headers` | string | `[{"name":…,"value":…}]`, with `value_base64` for a value that is not UTF-8 |
/// | `_hw_extra` | string | A JSON object with the fields that have no column |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FileFormat {
    /// One line of JSON per record, in files that end in `.jsonl`. pyarrow reads only lines that are objects, so choose
    /// [`JsonFormat::Envelope`] for it if the topic has tombstones or other values.
    JsonLines(JsonFormat),
    /// Each value as it is, followed by LF, in files that end in `.log`. A tombstone is an empty line.
    Text,
    /// Parquet with a column for each field of the value, which must be a JSON object. A tombstone is a row of nulls
    /// in which `_hw_tombstone` is true.
    ///
    /// A column is boolean, int64, decimal(38, 0), double or string: the first that holds all values which the field
    /// has had in the topic since the last reset. Objects and arrays are JSON text, and so are numbers and booleans in
    /// a string column. A fraction that a double would change, such as 99999999999999.99, needs a string, and so does a mix of fractions
    /// and integers above 2<sup>53</sup>. Later files can have more columns and wider types, so read them with
    /// `union_by_name` in DuckDB, or with the schema of the file that was written last in pyarrow.
    ///
    /// The first 1,000 fields of a topic get columns. The others go to `_hw_extra`, as does a field whose name is
    /// empty, is longer than 255 bytes, has a control character, starts with `_hw_`, differs from an earlier one only
    /// in case, or is repeated in its object. [`FileSink::column`](crate::connect::files::FileSink::column) declares the
    /// columns instead.
    #[cfg(feature = "parquet")]
    Parquet,
    /// Like [`Parquet`](Self::Parquet), for change events in Debezium's envelope. The columns are those of the row:
    /// `after`, or `before` for a delete. `_hw_op` has the operation, and `_hw_change` the rest of the event as JSON,
    /// including `unchanged`, which lists the columns that are null only because the event omits them. Give each table
    /// a topic of its own, or columns of the same name are shared.
    #[cfg(feature = "parquet")]
    ParquetChanges,
    /// Parquet with the value in the binary column `_hw_value`, which is null for a tombstone. It takes any record.
    #[cfg(feature = "parquet")]
    ParquetRaw,
}

impl Default for FileFormat {
    fn default() -> Self {
        Self::JsonLines(JsonFormat::default())
    }
}

/// The compression of JSON Lines and text files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum FileCompression {
    /// None.
    #[default]
    None,
    /// gzip, in files that end in `.gz`.
    Gzip,
    /// Zstandard, in files that end in `.zst`.
    Zstd,
}

impl FileCompression {
    fn compress(self, plain: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Self::None => Ok(plain),
            Self::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
                encoder.write_all(&plain).and_then(|()| encoder.finish())
            }
            Self::Zstd => Ok(zstd_frame(&plain)),
        }
    }
}

/// Everything that decides the content of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct Encoder {
    pub(super) format: FileFormat,
    pub(super) compression: FileCompression,
    pub(super) fields: LogFields,
    #[cfg(feature = "parquet")]
    pub(super) columns: Vec<(String, Declared)>,
}

#[cfg_attr(not(feature = "parquet"), expect(unused_variables, reason = "only Parquet has a schema"))]
impl Encoder {
    pub(super) fn extension(&self) -> &'static str {
        match (self.format, self.compression) {
            (FileFormat::JsonLines(_), FileCompression::None) => ".jsonl",
            (FileFormat::JsonLines(_), FileCompression::Gzip) => ".jsonl.gz",
            (FileFormat::JsonLines(_), FileCompression::Zstd) => ".jsonl.zst",
            (FileFormat::Text, FileCompression::None) => ".log",
            (FileFormat::Text, FileCompression::Gzip) => ".log.gz",
            (FileFormat::Text, FileCompression::Zstd) => ".log.zst",
            #[cfg(feature = "parquet")]
            _ => ".parquet",
        }
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        if self.extension() == ".parquet" && self.compression != FileCompression::None {
            return Err("`compression` is for JSON Lines; Parquet files always use Snappy".into());
        }
        self.fields.validate(self.format == FileFormat::JsonLines(JsonFormat::Log))?;
        #[cfg(feature = "parquet")]
        for (index, (name, _)) in self.columns.iter().enumerate() {
            if !matches!(self.format, FileFormat::Parquet | FileFormat::ParquetChanges) {
                return Err("`columns` needs the format \"parquet\" or \"parquet-changes\"".into());
            }
            let is_repeated =
                self.columns[..index].iter().any(|(other, _)| other.to_lowercase() == name.to_lowercase());
            if !is_column_name(name) || is_repeated || index == COLUMNS_MAX {
                return Err(format!(
                    "{name:?} cannot be a column; declare at most {COLUMNS_MAX}, whose names differ in more than case and do not \
                     begin with _hw_"
                ));
            }
        }
        Ok(())
    }

    #[cfg(feature = "parquet")]
    fn layout(&self) -> (Layout, parquet::Columns<'_>) {
        let layout = match self.format {
            FileFormat::ParquetChanges => Layout::Changes,
            FileFormat::ParquetRaw => Layout::Raw,
            _ => Layout::Fields,
        };
        (layout, &self.columns)
    }

    /// Appends a record to `buffer`, or returns the reason why it is bad.
    pub(super) fn append(
        &self,
        record: &SinkRecord<'_>,
        topic: &mut TopicState,
        buffer: &mut Vec<u8>,
    ) -> Result<(), String> {
        match self.format {
            FileFormat::JsonLines(format) => format.write(&self.fields, record, buffer).map(|()| buffer.push(b'\n')),
            FileFormat::Text => {
                buffer.extend_from_slice(record.value().unwrap_or_default());
                buffer.push(b'\n');
                Ok(())
            }
            #[cfg(feature = "parquet")]
            _ => parquet::append(self.layout(), record, &mut topic.schema, buffer),
        }
    }

    /// Returns the problem if one of `folders` hides a declared column.
    pub(super) fn declared_clash(&self, folders: DateFolders) -> Option<String> {
        #[cfg(feature = "parquet")]
        return folders.clash(self.columns.iter().map(|(name, _)| name));
        #[cfg(not(feature = "parquet"))]
        None
    }

    /// Returns the problem if one of `folders` hides a field of the buffered `rows`.
    pub(super) fn clash(&self, folders: DateFolders, topic: &TopicState, rows: &[u8]) -> Option<String> {
        match self.format {
            _ if folders == DateFolders::None => None,
            FileFormat::Text => None,
            FileFormat::JsonLines(_) => {
                // Most lines need not be parsed.
                let is_column =
                    |name: &[u8]| folders.columns().iter().any(|it| it.as_bytes().eq_ignore_ascii_case(name));
                let lines =
                    rows.split(|byte| *byte == b'\n').filter(|line| line.split(|byte| *byte == b'"').any(is_column));
                lines
                    .flat_map(serde_json::from_slice::<HashMap<String, IgnoredAny>>)
                    .find_map(|object| folders.clash(object.keys()))
            }
            #[cfg(feature = "parquet")]
            _ if !self.columns.is_empty() => self.declared_clash(folders),
            #[cfg(feature = "parquet")]
            _ => folders.clash(topic.schema.columns().iter().map(|(name, _)| name)),
        }
    }

    /// Turns the buffered records of a partition into the content of a file.
    pub(super) fn encode(
        &self,
        partition: (&str, PartitionId),
        topic: &TopicState,
        buffer: Vec<u8>,
    ) -> Result<Vec<u8>, ConnectorError> {
        let encoded = match self.format {
            FileFormat::JsonLines(_) | FileFormat::Text => self.compression.compress(buffer),
            #[cfg(feature = "parquet")]
            _ => parquet::encode(self.layout(), &topic.schema, partition, &buffer).map_err(io::Error::other),
        };
        encoded.map_err(|error| ConnectorError::fatal(format!("cannot encode a file of {}: {error}", partition.0)))
    }
}
