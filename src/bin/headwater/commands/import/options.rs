//! The arguments of `headwater import`.

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use headwater::PartitionId;
use headwater::input::encoding::Encoding;
use headwater::input::table::{ColumnType, DecimalMark, Quote, TableOptions, parse_delimiter};
use headwater::input::time::{ClockChange, TimeFormat, TimeOptions, parse_zone};
use jiff::tz::TimeZone;

use crate::backend::target::Target;
use crate::commands::produce::AcksOption;

/// The `--time` value that gives every record the current time.
const NOW: &str = "now";

#[derive(Args)]
pub(crate) struct Import {
    /// Topic to import into. It is created if it does not exist
    #[arg(value_name = "TOPIC")]
    pub(super) first: Option<OsString>,
    /// File to import, which may be compressed; `-` means standard input. A file sink's directory of one topic restores all
    /// its files
    #[arg(value_name = "FILE")]
    pub(super) second: Option<OsString>,
    /// Topic name, instead of the first operand
    #[arg(long, short)]
    pub(super) topic: Option<String>,
    /// Number of partitions, if the topic has to be created [default: 1, or up to an export's highest partition]
    #[arg(long, value_name = "NUMBER")]
    pub(super) partitions: Option<PartitionId>,
    /// Leave out the first records, to resume an import that stopped
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub(super) skip_records: u64,
    /// Check the input and print what was detected, but store nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) acks: AcksOption,
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) reading: ReadOptions,
}

/// The options that say how the input becomes records.
#[derive(Args, Clone)]
pub(super) struct ReadOptions {
    /// Column or JSON field to use as the record key; `a.b` names a nested field [default: no key]
    #[arg(long, short, value_name = "COLUMN")]
    pub(super) key: Option<String>,
    /// Input format [default: from the file's name and content]
    #[arg(long, value_enum, ignore_case = true)]
    pub(super) format: Option<InputFormat>,
    /// Text encoding, such as utf-16le, windows-1252 or shift_jis, of a file without a byte order mark [default: utf-8]
    #[arg(long, value_name = "NAME")]
    pub(super) encoding: Option<Encoding>,
    /// JSON field that holds the array of records, such as `data` or `result.items`; `.` means top-level arrays
    #[arg(long, value_name = "FIELD")]
    pub(super) records: Option<String>,
    #[command(flatten)]
    pub(super) times: TimeArgs,
    #[command(flatten)]
    pub(super) table: TableArgs,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum InputFormat {
    /// A table with any delimiter. Each row becomes a JSON object
    Csv,
    /// A table with tabs as delimiters
    Tsv,
    /// A workbook: xlsx, xlsb, xls or ods
    #[value(aliases = ["xls", "xlsb", "ods"])]
    Xlsx,
    /// One JSON array of records, or a sequence of values. Records written by `export` are restored with their key,
    /// headers and timestamp
    #[value(alias = "json-array")]
    Json,
    /// Like json, but every top-level value is one record, even an array
    #[value(alias = "ndjson")]
    Jsonl,
}

#[derive(Args, Clone)]
#[command(next_help_heading = "Timestamps")]
pub(super) struct TimeArgs {
    /// Column or JSON field to use as the record timestamp, or `now` for the current time [default: the table column
    /// that holds ISO 8601 timestamps with a UTC offset, if there is exactly one; otherwise now]
    #[arg(long, value_name = "COLUMN")]
    pub(super) time: Option<String>,
    /// How to handle a record whose timestamp column is empty [default: stop with an error]
    #[arg(long, value_enum)]
    pub(super) time_missing: Option<MissingTime>,
    /// Spelling of the timestamps: dmy, mdy, ymd, unix, unix-ms, unix-us, unix-ns, excel, or a strptime pattern such as
    /// '%d/%m/%Y %H:%M' [default: detected]
    #[arg(long, value_name = "FORMAT")]
    time_format: Option<TimeFormat>,
    /// Zone of timestamps that have no offset, such as Europe/Berlin or +05:30 [default: UTC]
    #[arg(long, alias = "timezone", value_name = "ZONE", value_parser = parse_zone, allow_hyphen_values = true)]
    time_zone: Option<TimeZone>,
    /// How to read a local time that a clock change repeats or skips [default: stop with an error]
    #[arg(long, value_enum)]
    time_dst: Option<DstChoice>,
}

/// The policy for a record whose timestamp column is empty.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum MissingTime {
    /// Skip the record
    Skip,
    /// Use the current time
    Now,
}

#[derive(Clone, Copy, ValueEnum)]
enum DstChoice {
    /// Use the earlier of the two possible instants
    Earlier,
    /// Use the later of the two possible instants
    Later,
}

impl TimeArgs {
    /// Returns the column that `--time` names.
    pub(super) fn column(&self) -> Option<&str> {
        self.time.as_deref().filter(|name| *name != NOW)
    }

    /// Returns whether every record gets the current time, even an exported one.
    pub(super) fn is_now(&self) -> bool {
        self.time.as_deref() == Some(NOW)
    }

    /// Returns an option that was given and needs a timestamp column.
    pub(super) fn dependent_option(&self) -> Option<&'static str> {
        first_given([
            ("--time-missing", self.time_missing.is_some()),
            ("--time-format", self.time_format.is_some()),
            ("--time-zone", self.time_zone.is_some()),
            ("--time-dst", self.time_dst.is_some()),
        ])
    }

    pub(super) fn options(&self) -> TimeOptions {
        let clock_change = self.time_dst.map(|choice| match choice {
            DstChoice::Earlier => ClockChange::Earlier,
            DstChoice::Later => ClockChange::Later,
        });
        TimeOptions { format: self.time_format.clone(), zone: self.time_zone.clone(), clock_change }
    }
}

#[derive(Args, Clone)]
#[command(next_help_heading = "Tables")]
pub(super) struct TableArgs {
    /// Character between the cells, such as `;` or `tab` [default: detected]
    #[arg(long, alias = "separator", value_name = "CHARACTER", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// Character that quotes cells, or `none` [default: "]
    #[arg(long, value_name = "CHARACTER")]
    quote: Option<Quote>,
    /// Number of lines above the header [default: detected]
    #[arg(long, value_name = "NUMBER")]
    skip_rows: Option<u64>,
    /// Number of rows to leave out at the end
    #[arg(long, value_name = "NUMBER")]
    skip_footer: Option<u64>,
    /// The first row holds the column names, even if it looks like data
    #[arg(long, conflicts_with = "no_header")]
    header: bool,
    /// The first row is data
    #[arg(long)]
    no_header: bool,
    /// Column names, separated by commas. With --header, they replace the file's names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    columns: Vec<String>,
    /// Decimal mark: point or comma [default: detected]
    #[arg(long, value_name = "MARK")]
    decimal: Option<DecimalMark>,
    /// Text that stands for a missing value; can be repeated [default: detected]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    null: Vec<String>,
    /// Type of a column: text, number, boolean or json; can be repeated [default: detected]
    #[arg(long = "type", value_name = "COLUMN=TYPE", value_parser = parse_column_type)]
    types: Vec<(String, ColumnType)>,
    /// Read every column as text
    #[arg(long)]
    all_text: bool,
    /// Import totals, comments and repeated headers as data
    #[arg(long)]
    keep_all_rows: bool,
    /// Fill rows that have too few cells with nulls
    #[arg(long)]
    pad_rows: bool,
    /// Keep the spaces around cells that are not quoted
    #[arg(long)]
    keep_spaces: bool,
    /// Keep an apostrophe before = + - or @, which `export` adds unless it is given --raw
    #[arg(long, visible_alias = "raw")]
    keep_apostrophes: bool,
    /// Sheet of a workbook
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,
}

impl TableArgs {
    pub(super) fn options(&self) -> TableOptions {
        TableOptions {
            delimiter: self.delimiter,
            quote: self.quote,
            skip_rows: self.skip_rows,
            skip_footer: self.skip_footer.unwrap_or(0),
            header: (self.header || self.no_header).then_some(self.header),
            columns: self.columns.clone(),
            decimal: self.decimal,
            nulls: (!self.null.is_empty()).then(|| self.null.clone()),
            types: self.types.clone(),
            all_text: self.all_text,
            keep_all_rows: self.keep_all_rows,
            pad_rows: self.pad_rows,
            keep_spaces: self.keep_spaces,
            keep_apostrophes: self.keep_apostrophes,
            sheet: self.sheet.clone(),
        }
    }

    /// Returns an option that was given and would change the records of a table.
    pub(super) fn given_option(&self) -> Option<&'static str> {
        first_given([
            ("--delimiter", self.delimiter.is_some()),
            ("--quote", self.quote.is_some()),
            ("--skip-rows", self.skip_rows.is_some()),
            ("--skip-footer", self.skip_footer.is_some()),
            ("--header", self.header),
            ("--no-header", self.no_header),
            ("--columns", !self.columns.is_empty()),
            ("--decimal", self.decimal.is_some()),
            ("--null", !self.null.is_empty()),
            ("--type", !self.types.is_empty()),
            ("--all-text", self.all_text),
            ("--sheet", self.sheet.is_some()),
        ])
    }
}

fn first_given<const N: usize>(options: [(&'static str, bool); N]) -> Option<&'static str> {
    options.into_iter().find_map(|(name, is_given)| is_given.then_some(name))
}

fn parse_column_type(text: &str) -> Result<(String, ColumnType), String> {
    let (name, kind) = text.rsplit_once('=').ok_or("the `=` is missing; use COLUMN=TYPE, such as zip=text")?;
    Ok((name.into(), kind.parse()?))
}
