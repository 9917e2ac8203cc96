//! Output formats for records: values only, a format string, JSON Lines, or a table.

pub(crate) mod terminal;
pub(crate) mod json_fields;
pub(crate) mod json_line;
pub(crate) mod template;
pub(crate) mod cell;
pub(crate) mod delimited;
pub(crate) mod metadata;
pub(crate) mod xlsx;
pub(crate) mod table;

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use headwater::{PartitionId, RecordView, TopicName};

use crate::exit::Failure;
use crate::format::delimited::Delimited;
use crate::format::json_line::Line;
use crate::format::table::Table;
use crate::format::template::{Template, parse_delimiter};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Format {
    /// The value only, followed by a newline
    Value,
    /// One object per line, with topic, partition, offset, time, key, value and headers
    #[value(alias = "jsonl", alias = "ndjson")]
    Json,
    /// One column per field of the first record's JSON value, or time, key and value if that value is not a JSON object
    Csv,
    /// Like csv, with tabs between the columns
    Tsv,
}

/// The argument of `--format`: the name of a format, or a format string.
#[derive(Clone, Debug)]
pub(crate) enum Layout {
    Named(Format),
    Template(Template),
}

impl Layout {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.contains('%') {
            return Template::parse(text).map(Self::Template);
        }
        Format::from_str(text, true)
            .map(Self::Named)
            .map_err(|_| r"use value, json, csv, tsv, or a format string such as '%t %p %o %k %s\n'".to_owned())
    }
}

/// The options of the table formats.
#[derive(Args, Clone, Copy, Default)]
pub(crate) struct TableOptions {
    /// In a table, do not put an apostrophe before text that a spreadsheet would run as a formula, such as =1+1
    #[arg(long)]
    pub(crate) raw: bool,
    /// In a table, add columns for the partition, offset, time, key, headers and types, which `import` restores
    #[arg(long)]
    pub(crate) metadata: bool,
}

/// The options that adjust a [`Layout`].
#[derive(Args, Default)]
pub(crate) struct PrintOptions {
    /// Print the key and this text before each value. Escapes such as \t are allowed
    #[arg(long, short = 'K', value_name = "TEXT", value_parser = parse_delimiter, allow_hyphen_values = true)]
    key_delimiter: Option<Box<[u8]>>,
    /// Print this text after each value [default: \n]
    #[arg(long, short = 'D', value_name = "TEXT", value_parser = parse_delimiter, allow_hyphen_values = true)]
    record_delimiter: Option<Box<[u8]>>,
    /// Print NULL for a missing key and for the value of a tombstone, instead of nothing
    #[arg(long, short = 'Z')]
    show_null: bool,
    #[command(flatten)]
    table: TableOptions,
}

/// A writer that prints each record as it arrives.
pub(crate) enum Printer {
    Json,
    Text {
        template: Template,
        /// The text of a null key or value.
        null: &'static [u8],
        count: u64,
    },
    Table {
        writer: Delimited,
        has_metadata: bool,
        /// The columns, which the first record determines.
        table: Option<Table>,
    },
}

impl Printer {
    pub(crate) fn new(format: Format) -> Self {
        Self::build(Layout::Named(format), &PrintOptions::default())
    }

    /// Returns a printer, or a usage error if an option does not apply to `layout`. As in kcat, a format string takes
    /// precedence over the delimiters.
    pub(crate) fn with_options(layout: Layout, options: &PrintOptions) -> Result<Self, Failure> {
        let printer = Self::build(layout, options);
        let has_delimiter = options.key_delimiter.is_some() || options.record_delimiter.is_some();
        match printer {
            Self::Json | Self::Table { .. } if has_delimiter => {
                Err(Failure::usage("--key-delimiter and --record-delimiter apply only to --format value"))
            }
            Self::Text { .. } if options.table.metadata => {
                Err(Failure::usage("--metadata applies only to tables; pass --format csv or --format json"))
            }
            _ => Ok(printer),
        }
    }

    fn build(layout: Layout, options: &PrintOptions) -> Self {
        let null: &[u8] = if options.show_null { b"NULL" } else { b"" };
        let text = |template| Self::Text { template, null, count: 0 };
        let table = |delimiter| Self::Table {
            writer: Delimited { delimiter, is_raw: options.table.raw, null: String::new() },
            has_metadata: options.table.metadata,
            table: None,
        };
        match layout {
            Layout::Template(template) => text(template),
            Layout::Named(Format::Value) => {
                let end = options.record_delimiter.as_deref().unwrap_or(b"\n");
                text(Template::delimited(options.key_delimiter.as_deref(), end))
            }
            Layout::Named(Format::Json) => Self::Json,
            Layout::Named(Format::Csv) => table(b','),
            Layout::Named(Format::Tsv) => table(b'\t'),
        }
    }

    pub(crate) fn is_json(&self) -> bool {
        matches!(self, Self::Json)
    }

    pub(crate) fn print(
        &mut self,
        out: &mut dyn Write,
        topic: &TopicName,
        partition: PartitionId,
        record: RecordView<'_>,
    ) -> Result<(), Failure> {
        self.write(out, Line { topic, partition, record }, false)
    }

    /// Prints a record to stdout. On a terminal, its control characters are escaped.
    pub(crate) fn show(
        &mut self,
        out: &mut dyn Write,
        topic: &TopicName,
        partition: PartitionId,
        record: RecordView<'_>,
    ) -> Result<(), Failure> {
        let line = Line { topic, partition, record };
        match self {
            Self::Text { .. } => self.write(out, line, terminal::is_shown()),
            _ => terminal::escaping(out, |out| self.write(out, line, false)),
        }
    }

    /// Writes a record. `escapes` applies to the record's parts in a template.
    fn write(&mut self, out: &mut dyn Write, line: Line<'_>, escapes: bool) -> Result<(), Failure> {
        match self {
            Self::Json => {
                serde_json::to_writer(&mut *out, &line).map_err(io::Error::from)?;
                out.write_all(b"\n")?;
            }
            Self::Text { template, null, count } => {
                *count += 1;
                template.write(out, &line, (null, escapes), *count)?;
            }
            Self::Table { writer, has_metadata, table } => {
                let table = match table {
                    Some(table) => table,
                    None => {
                        let first = Table::for_stream(&line, *has_metadata)?;
                        writer.write_row(out, &first.header())?;
                        table.insert(first)
                    }
                };
                writer.write_row(out, &table.row(&line)?)?;
            }
        }
        Ok(())
    }
}
