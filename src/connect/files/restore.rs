//! Turns the sink's Parquet files back into records.
//!
//! Keys, headers, timestamps and raw values are restored byte for byte. A value that was spread over columns becomes an
//! equal JSON object, whose fields have the order of the columns and whose numbers may be written differently.

#![expect(clippy::disallowed_types, reason = "the files are the user's, not the log's")]

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use parquet::basic::{LogicalType, TimeUnit};
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::reader::RowIter;
use parquet::record::{Field, Row};

use crate::common::json_record::{Envelope, JsonHeader, ParsedHeader, Spelling};
use crate::common::record::Header;
use crate::common::sorted::SortedMap;
use crate::common::types::Timestamp;
use crate::connect::files::hints::{Hints, METADATA_KEY};
use crate::connect::files::parquet::push_field;
use crate::connect::files::schema::{fields_of, text_of};

/// A reader of the records in a Parquet file of the sink, as JSON Lines in the envelope format.
pub struct ParquetLines {
    rows: std::iter::Enumerate<RowIter<'static>>,
    hints: Option<Hints>,
    /// The columns of times in nanoseconds, which the library reads as plain integers.
    nanosecond_columns: Vec<String>,
    is_exact: bool,
    line: io::Cursor<Vec<u8>>,
}

impl ParquetLines {
    /// Opens a file.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if it is corrupt, or not from the sink.
    pub fn new(file: File) -> io::Result<Self> {
        let reader = guarded(|| SerializedFileReader::new(file))?;
        let metadata = reader.metadata().file_metadata();
        if metadata.schema_descr().columns().iter().all(|column| column.name() != "_hw_offset") {
            return Err(invalid(
                "it is a Parquet file that the file sink has not written; convert it to CSV or JSON Lines",
            ));
        }
        let hints = metadata.key_value_metadata().into_iter().flatten().find(|entry| entry.key == METADATA_KEY);
        let hints: Option<Hints> =
            hints.and_then(|entry| entry.value.as_deref()).map(serde_json::from_str).transpose().map_err(invalid)?;
        let is_exact =
            hints.is_some() || metadata.schema_descr().columns().iter().any(|column| column.name() == "_hw_value");
        let nanoseconds = LogicalType::timestamp(true, TimeUnit::NANOS);
        let columns = metadata.schema_descr().columns().iter();
        let nanosecond_columns =
            columns.filter(|it| it.logical_type_ref() == Some(&nanoseconds)).map(|it| it.name().into()).collect();
        let rows = guarded(|| Ok::<_, String>(reader.into_iter()))?.enumerate();
        Ok(Self { rows, hints, nanosecond_columns, is_exact, line: io::Cursor::default() })
    }

    /// Returns whether the values can be restored exactly. The first files of the sink do not tell nested values from
    /// strings, nor absent fields from nulls.
    pub fn is_exact(&self) -> bool {
        self.is_exact
    }

    fn encode(&self, index: usize, row: &Row) -> Option<Vec<u8>> {
        let (mut own, mut object) = (SortedMap::new(), String::new());
        for (name, field) in row.get_column_iter() {
            if let Some(name) = name.strip_prefix("_hw_") {
                own.insert(name, field);
                continue;
            }
            let hints = self.hints.as_ref().and_then(|hints| hints.get(name));
            let is_string = hints.map_or(matches!(field, Field::Str(_)), |hints| hints.strings.has(index));
            let json = match field {
                Field::Null if hints.is_some_and(|hints| !hints.nulls.has(index)) => continue,
                Field::Null => "null".into(),
                Field::Long(time) if is_string && self.nanosecond_columns.contains(name) => {
                    format!("\"{}Z\"", utc_time(SignedDuration::from_nanos(*time))?)
                }
                field => to_json(field, is_string)?,
            };
            push_field(&mut object, (&serde_json::to_string(name).ok()?, &json));
        }
        let bytes = |name| match own.get(name)? {
            Field::Str(text) => Some(text.as_bytes()),
            Field::Bytes(bytes) => Some(bytes.data()),
            _ => None,
        };
        let text = |name| str::from_utf8(bytes(name)?).ok();
        let mut extra = fields_of(text("extra").unwrap_or("{}")).ok()?;
        let timestamp = match own.get("timestamp")? {
            Field::TimestampMillis(time) => *time,
            _ => (!extra.is_empty()).then(|| extra.remove(0))?.1.parse().ok()?,
        };
        extra.into_iter().for_each(|field| push_field(&mut object, field));
        if let Some(op) = text("op") {
            object = change_event(op, text("change")?, &object)?;
        }
        let value = match own.get("tombstone") {
            None => bytes("value"),
            Some(Field::Bool(true)) => None,
            Some(_) => Some(if object.is_empty() { "{}" } else { &object }.as_bytes()),
        };
        let headers: Vec<ParsedHeader> = serde_json::from_str(text("headers").unwrap_or("[]")).ok()?;
        let headers = headers.into_iter().map(ParsedHeader::decode).collect::<Result<Vec<_>, _>>().ok()?;
        let (Field::Int(partition), Field::Long(offset)) = (own.get("partition")?, own.get("offset")?) else {
            return None;
        };
        let envelope = Envelope {
            spelling: Spelling::Sink(Timestamp(timestamp)),
            topic: text("topic")?,
            partition: partition.cast_unsigned(),
            offset: offset.cast_unsigned(),
            key: bytes("key").or(bytes("key_bytes")),
            value,
            headers: headers.iter().map(|(name, value)| JsonHeader(Header { name, value: value.as_deref() })).collect(),
        };
        serde_json::to_vec(&envelope).ok()
    }
}

/// Puts the row of a change event back into the rest of it.
fn change_event(op: &str, rest: &str, row: &str) -> Option<String> {
    let (side, mut event) = (if op == "d" { "before" } else { "after" }, rest.to_owned());
    if fields_of(rest).ok()?.iter().all(|(name, _)| text_of(name) != side) && !row.is_empty() {
        push_field(&mut event, (&format!("\"{side}\""), row));
    }
    push_field(&mut event, ("\"op\"", &serde_json::to_string(op).ok()?));
    Some(event)
}

fn to_json(field: &Field, is_string: bool) -> Option<String> {
    let text = match field {
        Field::Str(text) => text.clone(),
        Field::Bool(flag) => flag.to_string(),
        Field::Int(number) => number.to_string(),
        Field::Long(number) => number.to_string(),
        Field::Double(number) if number.fract() == 0.0 && number.abs() <= (1_u64 << f64::MANTISSA_DIGITS) as f64 => {
            number.to_string()
        }
        Field::Double(number) => serde_json::Number::from_f64(*number)?.to_string(),
        Field::Decimal(number) => {
            with_point(i128::from_be_bytes(number.data().try_into().ok()?), number.scale().try_into().ok()?)
        }
        Field::Date(days) => {
            utc_time(SignedDuration::from_secs(i64::from(*days) * 86_400))?.strftime("%Y-%m-%d").to_string()
        }
        Field::TimestampMicros(time) if is_string => format!("{}Z", utc_time(SignedDuration::from_micros(*time))?),
        Field::TimestampMicros(time) if time % 1000 == 0 => (time / 1000).to_string(),
        Field::TimestampMicros(time) => with_point((*time).into(), 3),
        _ => return None,
    };
    if is_string { serde_json::to_string(&text).ok() } else { Some(text) }
}

/// Returns a civil time, because `jiff::Timestamp` ends before the last day of the year 9999.
fn utc_time(since_1970: SignedDuration) -> Option<DateTime> {
    date(1970, 1, 1).at(0, 0, 0, 0).checked_add(since_1970).ok()
}

fn with_point(unscaled: i128, scale: u8) -> String {
    let (sign, scale) = (if unscaled < 0 { "-" } else { "" }, usize::from(scale));
    let digits = format!("{:0width$}", unscaled.unsigned_abs(), width = scale + 1);
    let (integer, fraction) = digits.split_at(digits.len() - scale);
    format!("{sign}{integer}{}{fraction}", if scale > 0 { "." } else { "" })
}

fn invalid(problem: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, problem.to_string())
}

/// Calls the Parquet library, which panics at some corrupt files.
fn guarded<T, E: std::fmt::Display>(call: impl FnOnce() -> Result<T, E>) -> io::Result<T> {
    let outcome = catch_unwind(AssertUnwindSafe(call)).map_err(|_| invalid("the Parquet file is corrupt"))?;
    outcome.map_err(|error| invalid(format!("the Parquet file is corrupt or unsupported: {error}")))
}

impl Read for ParquetLines {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.line.position() == self.line.get_ref().len() as u64 {
            let next = guarded(|| self.rows.next().map(|(index, row)| row.map(|row| (index, row))).transpose())?;
            let Some((index, row)) = next else { return Ok(0) };
            let malformed = || invalid(format!("row {} is not as the file sink writes it", index + 1));
            self.line = io::Cursor::new(self.encode(index, &row).ok_or_else(malformed)?);
            self.line.get_mut().push(b'\n');
        }
        self.line.read(buffer)
    }
}

impl std::fmt::Debug for ParquetLines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ParquetLines").finish_non_exhaustive()
    }
}
