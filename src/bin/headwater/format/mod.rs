//! How records are written: their values alone, as lines of JSON, or as CSV.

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
    /// The value, and a line's end
    Value,
    /// An object a line: topic, partition, offset, time, key, value, headers
    Json,
    /// The fields of values that are JSON objects, as the first one has them; of others time, key and value
    Csv,
}

/// Writes records in one format.
pub(crate) struct Printer {
    format: Format,
    /// The columns of CSV, once there was a record.
    columns: Option<Columns>,
}

enum Columns {
    /// Of values that are objects.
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
                let place = || format!("{topic}-{partition} at offset {}", record.offset());
                self.print_csv(out, record, &place)?;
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
            let words = format!("{} {what}; the format json loses nothing", place());
            Err(Failure::new(Exit::Failed, "invalid_record", words))
        };
        match (&self.columns, fields) {
            (Some(Columns::Fields(names)), Some(fields)) => {
                if let Some((strange, _)) = fields.0.iter().find(|(name, _)| !names.iter().any(|known| known == name)) {
                    return refuse(&format!("has the field {strange:?}, and the first record had not"));
                }
                let cell = |name: &String| fields.get(name).map_or_else(String::new, text);
                let cells: Vec<String> = names.iter().map(cell).collect();
                row(out, cells.iter().map(String::as_str))
            }
            (Some(Columns::Fields(_)), None) => refuse("has no fields, and the first record had"),
            _ => {
                let texts = [record.key().unwrap_or_default(), record.value()].map(str::from_utf8);
                let [Ok(key), Ok(value)] = texts else { return refuse("is no text") };
                row(out, [&*position::show(record.timestamp()), key, value])
            }
        }
    }
}

/// A field as CSV has it: texts without quotes, nothing for null.
fn text(value: &RawValue) -> String {
    match value.get() {
        "null" => String::new(),
        text if text.starts_with('"') => serde_json::from_str(text).unwrap_or_default(),
        other => other.into(),
    }
}

fn row<'a>(out: &mut dyn Write, cells: impl IntoIterator<Item = &'a str>) -> Result<(), Failure> {
    // Into memory first: the writer would flush `out` with each row.
    let mut row = csv::Writer::from_writer(Vec::new());
    row.write_record(cells).expect("memory takes it");
    Ok(out.write_all(&row.into_inner().expect("memory takes it"))?)
}
