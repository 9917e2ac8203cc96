//! The format and compression that a file name asks for.

use std::path::Path;

use clap::ValueEnum;

use crate::commands::export::compression::Compression;
use crate::exit::Failure;

/// Extensions of formats that `export` cannot write. Any other unknown extension, such as `.txt`, names no format.
const UNSUPPORTED: &[&str] = &[
    "7z", "arrow", "avro", "br", "bson", "bz2", "cbor", "db", "dbf", "doc", "docx", "dta", "duckdb", "feather", "h5",
    "hdf5", "htm", "html", "ipc", "lz", "lz4", "lzma", "md", "msgpack", "numbers", "ods", "orc", "parq", "parquet",
    "pdf", "pickle", "pkl", "pq", "psv", "rar", "rds", "sav", "snappy", "sql", "sqlite", "sqlite3", "tar", "tgz",
    "toml", "xls", "xlsb", "xlsm", "xml", "yaml", "yml", "zip",
];

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum FileFormat {
    /// The value only, followed by a newline
    Value,
    /// JSON Lines: one object per line, with topic, partition, offset, time, key, value and headers
    #[value(alias = "jsonl", alias = "ndjson")]
    Json,
    /// The same objects in one JSON array
    JsonArray,
    /// One column per field of the JSON values, or time, key and value if the first value is not a JSON object
    Csv,
    /// Like csv, with tabs between the columns
    Tsv,
    /// Like csv, as an Excel workbook
    Xlsx,
}

pub(super) struct FileType {
    pub(super) format: FileFormat,
    pub(super) compression: Option<Compression>,
    /// A remark for a user who may expect another format.
    pub(super) note: Option<&'static str>,
}

impl FileType {
    /// Reads the extensions of `path`, in any letter case. A `requested` format takes precedence.
    pub(super) fn choose(path: Option<&Path>, requested: Option<FileFormat>) -> Result<Self, Failure> {
        let name = path.and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let mut extensions = name.split('.').skip(1).map(str::to_ascii_lowercase).collect::<Vec<_>>();
        let compression = extensions.last().and_then(|extension| Compression::from_extension(extension));
        if compression.is_some() {
            extensions.pop();
        }
        let extension = extensions.pop().unwrap_or_default();
        let named = match &*extension {
            "csv" => Some(FileFormat::Csv),
            "tsv" | "tab" => Some(FileFormat::Tsv),
            "xlsx" => Some(FileFormat::Xlsx),
            "json" | "jsonl" | "ndjson" => Some(FileFormat::Json),
            _ => None,
        };
        let is_unsupported = UNSUPPORTED.contains(&&*extension);
        if is_unsupported && requested.is_none() {
            return Err(Failure::usage(format!(
                "cannot write a .{extension} file; end the name with .jsonl, .ndjson, .json, .csv or .tsv, each with an \
                 optional .gz, .zst or .xz, or with .xlsx; or pass --format to keep the name {name:?}"
            )));
        }
        let format = requested.or(named).unwrap_or(FileFormat::Json);
        let note = match (&*extension, format) {
            // Scripts read such a file line by line, so it cannot become an array.
            ("json", _) if requested.is_none() => {
                Some("the file has one JSON object per line; pass --format json-array for a single array")
            }
            _ if requested.is_none() && named.is_none() && !extension.is_empty() => {
                Some("the extension names no format, so the file has JSON Lines; pass --format to choose another")
            }
            ("json", FileFormat::JsonArray) | (_, FileFormat::Value) if !is_unsupported => None,
            _ if is_unsupported || named.is_some_and(|named| named != format) => {
                Some("the file has the format given by --format, which is not what its name says")
            }
            _ => None,
        };
        Ok(Self { format, compression, note })
    }
}
