//! Output formats for records: values only, JSON Lines, or CSV.

pub(crate) mod json_fields;
pub(crate) mod json_line;

use std::io::{self, Write};

use clap::ValueEnum;
use headwater::{PartitionId, RecordView, TopicName};
use serde_json::value::RawValue;

use crate::args::position;
use crate::exit::{Exit, Failure};
use crate::format::json_fields::Fields;
use crate::format::json_line::{Line, json};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Format {
    /// The value only, followed by a newline
    Value,
    /// One object per line, with topic, partition, offset, time, key, value and headers
    Json,
    /// One column per field of the first record's JSON value, or time, key and value if that value is not a JSON object
    Csv,
}

/// A writer that prints records in one output [`Format`]: values only, JSON Lines or CSV.
pub(crate) struct Printer {
    format: Format,
    /// The CSV columns, which the first record determines.
    columns: Option<Columns>,
}

enum Columns {
    /// One CSV column for each of these field names, taken from the JSON object that was the first record's value.
    Fields(Vec<String>),
    Record,
}

impl Printer {
    pub(crate) fn new(format: Format) -> Self {
        Self { format, columns: None }
    }

    pub(crate) fn print(
        &mut self,
        out: &mut dyn Write,
        topic: &TopicName,
        partition: PartitionId,
        record: RecordView<'_>,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Value => {
                out.write_all(record.value())?;
                out.write_all(b"\n")?;
            }
            Format::Json => {
                serde_json::to_writer(&mut *out, &Line { topic, partition, record }).map_err(io::Error::from)?;
                out.write_all(b"\n")?;
            }
            Format::Csv => {
                let location = || format!("{topic}-{partition} at offset {}", record.offset());
                self.print_csv(out, record, &location)?;
            }
        }
        Ok(())
    }

    fn print_csv(
        &mut self,
        out: &mut dyn Write,
        record: RecordView<'_>,
        place: &dyn Fn() -> String,
    ) -> Result<(), Failure> {
        let fields = json(record.value()).and_then(|json| serde_json::from_str::<Fields<'_>>(json.get()).ok());
        if self.columns.is_none() {
            let columns = match &fields {
                Some(fields) => Columns::Fields(fields.0.iter().map(|(name, _)| name.to_string()).collect()),
                None => Columns::Record,
            };
            match &columns {
                Columns::Fields(names) => row(out, names.iter().map(String::as_str))?,
                Columns::Record => row(out, ["time", "key", "value"])?,
            }
            self.columns = Some(columns);
        }
        let refuse = |what: &str| {
            let words = format!("cannot write {} as CSV: {what}; use --format json", place());
            Err(Failure::new(Exit::Failed, "invalid_record", words))
        };
        match (&self.columns, fields) {
            (Some(Columns::Fields(names)), Some(fields)) => {
                if let Some((strange, _)) = fields.0.iter().find(|(name, _)| !names.iter().any(|known| known == name)) {
                    return refuse(&format!(
                        "its field {strange:?} is not in the first record, which sets the columns"
                    ));
                }
                let cell = |name: &String| fields.get(name).map_or_else(String::new, text);
                let cells: Vec<String> = names.iter().map(cell).collect();
                row(out, cells.iter().map(String::as_str))
            }
            (Some(Columns::Fields(_)), None) => refuse("unlike the first record, its value is not a JSON object"),
            _ => {
                let texts = [record.key().unwrap_or_default(), record.value()].map(str::from_utf8);
                let [Ok(key), Ok(value)] = texts else { return refuse("its key or value is not UTF-8") };
                row(out, [&*position::format_time(record.timestamp()), key, value])
            }
        }
    }
}

/// Converts a JSON value to a CSV cell: strings are unquoted, and null becomes an empty cell.
fn text(value: &RawValue) -> String {
    match value.get() {
        "null" => String::new(),
        text if text.starts_with('"') => serde_json::from_str(text).unwrap_or_default(),
        other => other.into(),
    }
}

fn row<'a>(out: &mut dyn Write, cells: impl IntoIterator<Item = &'a str>) -> Result<(), Failure> {
    // Encode into a buffer, because a `csv::Writer` on `out` would flush it after every row.
    let mut row = csv::Writer::from_writer(Vec::new());
    row.write_record(cells).expect("writing to a Vec cannot fail");
    Ok(out.write_all(&row.into_inner().expect("writing to a Vec cannot fail"))?)
}
