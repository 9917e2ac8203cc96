//! Parquet files.
//!
//! A file's schema is known only after its last record. Until then the rows wait in a byte buffer. Each row is a
//! sequence of cells, and each cell is a slot (`u16`), a length (`u32`) and that many bytes. The slot names one of the
//! sink's own columns, or a column of the [`Schema`]. A row starts with its offset, and an absent field has no cell.
//! The highest bits of the slot mark a field that was a string or `null`.

use std::sync::Arc;

use parquet::basic::{Compression, Encoding, LogicalType, Repetition, TimeUnit, Type as Physical};
use parquet::data_type::{
    BoolType, ByteArray, ByteArrayType, DataType, DoubleType, FixedLenByteArrayType, Int32Type, Int64Type,
};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedColumnWriter, SerializedFileWriter};
use parquet::schema::types::Type;

use crate::common::json_record::JsonHeader;
use crate::common::types::PartitionId;
use crate::connect::files::declared::Declared;
use crate::connect::files::hints::{ColumnHints, Hints, METADATA_KEY, RowsBuilder};
use crate::connect::files::schema::{DECIMAL_DIGITS, Field, Kind, Schema, fields_of, text_of};
use crate::connect::runtime::sink::SinkRecord;

/// The buffered bytes that make one row group. This bounds the memory that encoding needs.
const ROW_GROUP_BYTES: usize = 16 << 20;
/// The timestamps of the years 1 to 9999, in milliseconds. Readers fail on some others.
const TIMESTAMPS: std::ops::Range<i64> = -62_135_596_800_000..253_402_300_800_000;
/// The size of a cell's slot and length.
const CELL_HEADER: usize = 6;

// The slots of the sink's own columns.
const OFFSET: usize = 0;
const TOPIC: usize = 1;
const PARTITION: usize = 2;
const TIMESTAMP: usize = 3;
const KEY: usize = 4;
const KEY_BYTES: usize = 5;
const HEADERS: usize = 6;
const VALUE: usize = 7;
const TOMBSTONE: usize = 8;
const OP: usize = 9;
const CHANGE: usize = 10;
const EXTRA: usize = 11;
/// The slot of the schema's first column.
const FIELDS: usize = 12;
const WAS_STRING: usize = 1 << 15;
const WAS_NULL: usize = 1 << 14;

/// The names and types of the columns, if the user has declared them.
pub(super) type Columns<'a> = &'a [(String, Declared)];

/// What a row makes of a record's value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Fields,
    Changes,
    Raw,
}

/// Appends a record to `rows`, and adds its fields to `schema`.
///
/// # Errors
/// The reason why the record is bad. Nothing has changed then.
pub(super) fn append(
    (layout, declared): (Layout, Columns<'_>),
    record: &SinkRecord<'_>,
    schema: &mut Schema,
    rows: &mut Vec<u8>,
) -> Result<(), String> {
    let mut fields = match record.value() {
        Some(value) if layout != Layout::Raw => parse_object(value)?,
        _ => Vec::new(),
    };
    let is_change = layout == Layout::Changes && record.value().is_some();
    let change = is_change.then(|| unwrap_change(&mut fields)).transpose()?;

    let mut converted = Vec::new();
    for (name, value) in fields.iter().filter(|_| !declared.is_empty()) {
        let name = text_of(name);
        let column = declared.iter().position(|(declared, _)| *declared == name);
        let cell = column.filter(|_| *value != "null").map(|column| {
            let kind = declared[column].1;
            kind.convert(value).ok_or_else(|| kind.misfit(&name, value))
        });
        converted.push((column, cell.transpose()?));
    }

    let mut put = |slot: usize, bytes: &[u8]| {
        rows.extend((slot as u16).to_le_bytes());
        rows.extend((bytes.len() as u32).to_le_bytes());
        rows.extend_from_slice(bytes);
    };
    let (timestamp, mut extra) = (record.timestamp().0, String::new());
    put(OFFSET, &record.offset().to_le_bytes());
    if TIMESTAMPS.contains(&timestamp) {
        put(TIMESTAMP, &timestamp.to_le_bytes());
    } else {
        push_field(&mut extra, ("\"_hw_timestamp\"", &timestamp.to_string()));
    }
    if let Some(key) = record.key() {
        put(if layout == Layout::Raw || str::from_utf8(key).is_ok() { KEY } else { KEY_BYTES }, key);
    }
    if let Some(headers) = headers_of(record) {
        put(HEADERS, headers.as_bytes());
    }
    match (layout, record.value()) {
        (Layout::Raw, Some(value)) => put(VALUE, value),
        (Layout::Raw, None) => {}
        (_, value) => put(TOMBSTONE, if value.is_none() { b"true" } else { b"false" }),
    }
    if let Some((op, rest)) = change {
        put(OP, text_of(op).as_bytes());
        put(CHANGE, rest.as_bytes());
    }
    let (mut guess, mut is_taken) = (0, vec![false; declared.len() + schema.columns().len() + fields.len()]);
    let mut converted = converted.into_iter();
    for field @ (_, value) in fields {
        let text = text_of(value);
        let (column, cell) = converted.next().unwrap_or_else(|| (schema.admit(field, guess), None));
        match column {
            Some(column) if !is_taken[column] => {
                (guess, is_taken[column]) = (column + 1, true);
                let mark = if text.len() < value.len() { WAS_STRING } else { 0 };
                match value {
                    "null" => put((FIELDS + column) | WAS_NULL, &[]),
                    _ => put((FIELDS + column) | mark, cell.unwrap_or(text).as_bytes()),
                }
            }
            _ => push_field(&mut extra, field),
        }
    }
    if !extra.is_empty() {
        put(EXTRA, extra.as_bytes());
    }
    Ok(())
}

fn parse_object(value: &[u8]) -> Result<Vec<Field<'_>>, String> {
    let bad =
        |problem: &str| format!("its value is not {problem} (the raw Parquet format, `parquet-raw`, takes any record)");
    let text = str::from_utf8(value).map_err(|_| bad("UTF-8"))?;
    if text.trim().is_empty() {
        return Err(bad("a JSON object, but empty"));
    }
    // The message of a type error would quote the value.
    fields_of(text.trim_start_matches('\u{feff}'))
        .map_err(|error| if error.is_data() { bad("a JSON object") } else { bad(&format!("JSON: {error}")) })
}

/// Replaces the fields of a change event with those of its row. Returns the operation, and the rest of the event as a
/// JSON object.
fn unwrap_change<'a>(fields: &mut Vec<Field<'a>>) -> Result<(&'a str, String), String> {
    let take = |fields: &mut Vec<Field<'a>>, wanted: &str| {
        let index = fields.iter().position(|(name, value)| text_of(name) == wanted && *value != "null")?;
        Some(fields.remove(index).1)
    };
    let bad =
        |problem: &str| format!("it is not a change event: {problem} (the plain Parquet format takes any object)");
    let object = |name, json| fields_of(json).map_err(|_| bad(&format!("`{name}` is not an object")));
    let mut op = take(fields, "op");
    if op.is_none()
        && let Some(payload) = take(fields, "payload")
    {
        *fields = object("payload", payload)?;
        op = take(fields, "op");
    }
    let op = op.ok_or_else(|| bad("it has no `op`"))?;
    let side = if text_of(op) == "d" { "before" } else { "after" };
    let row = take(fields, side).map(|row| object(side, row)).transpose()?.unwrap_or_default();
    let mut rest = String::from("{}");
    std::mem::replace(fields, row).into_iter().for_each(|field| push_field(&mut rest, field));
    Ok((op, rest))
}

/// Adds a field to the text of a JSON object, or starts one if `object` is empty.
pub(super) fn push_field(object: &mut String, (name, value): Field<'_>) {
    object.pop();
    let separator = match object.as_str() {
        "" => "{",
        "{" => "",
        _ => ",",
    };
    object.extend([separator, name, ":", value, "}"]);
}

/// Returns a record's headers as a JSON array, or `None` if it has none.
fn headers_of(record: &SinkRecord<'_>) -> Option<String> {
    let headers = Vec::from_iter(record.headers().map(JsonHeader));
    serde_json::to_string(&headers).ok().filter(|_| !headers.is_empty())
}

/// The type of a column in the file, which also says how to read its cells.
#[derive(Clone, Copy)]
enum ColumnType {
    /// The cells are text.
    Json(Kind),
    /// The cells are text too.
    Declared(Declared),
    Binary,
    Int32,
    Int64,
    Timestamp,
}

/// Returns the slot, name and type of each column of a file.
fn columns_of<'a>((layout, declared): (Layout, Columns<'a>), schema: &'a Schema) -> Vec<(usize, &'a str, ColumnType)> {
    use ColumnType::{Binary, Int32, Int64, Json, Timestamp};
    const TEXT: ColumnType = Json(Kind::Text);
    let (is_raw, is_changes) = (layout == Layout::Raw, layout == Layout::Changes);
    let own = [
        (true, (TOPIC, "_hw_topic", TEXT)),
        (true, (PARTITION, "_hw_partition", Int32)),
        (true, (OFFSET, "_hw_offset", Int64)),
        (true, (TIMESTAMP, "_hw_timestamp", Timestamp)),
        (true, (KEY, "_hw_key", if is_raw { Binary } else { TEXT })),
        (!is_raw, (KEY_BYTES, "_hw_key_bytes", Binary)),
        (is_raw, (VALUE, "_hw_value", Binary)),
        (true, (HEADERS, "_hw_headers", TEXT)),
        (!is_raw, (TOMBSTONE, "_hw_tombstone", Json(Kind::Boolean))),
        (is_changes, (OP, "_hw_op", TEXT)),
        (is_changes, (CHANGE, "_hw_change", TEXT)),
        (true, (EXTRA, "_hw_extra", TEXT)),
    ];
    let found = schema.columns().iter().filter(|_| declared.is_empty()).map(|(name, kind)| (&**name, Json(*kind)));
    let fields = declared.iter().map(|(name, kind)| (&**name, ColumnType::Declared(*kind))).chain(found);
    (FIELDS..)
        .zip(fields)
        .map(|(slot, (name, kind))| (slot, name, kind))
        .filter(|_| !is_raw)
        .chain(own.into_iter().filter_map(|(is_used, column)| is_used.then_some(column)))
        .collect()
}

fn parquet_type(name: &str, column: ColumnType) -> Result<Arc<Type>> {
    let of = |physical, logical| Type::primitive_type_builder(name, physical).with_logical_type(logical);
    let decimal = |precision: u8, scale: u8| {
        let decimal = of(Physical::FIXED_LEN_BYTE_ARRAY, Some(LogicalType::decimal(scale.into(), precision.into())));
        decimal.with_length(16).with_precision(precision.into()).with_scale(scale.into())
    };
    use ColumnType::{Binary, Int32, Int64, Json, Timestamp};
    let builder = match column {
        Json(Kind::Null) => of(Physical::INT32, Some(LogicalType::Unknown)),
        Json(Kind::Boolean) | ColumnType::Declared(Declared::Boolean) => of(Physical::BOOLEAN, None),
        Json(Kind::Integer | Kind::Long) | Int64 | ColumnType::Declared(Declared::Int64) => of(Physical::INT64, None),
        Json(Kind::Decimal) => decimal(DECIMAL_DIGITS, 0),
        ColumnType::Declared(Declared::Decimal { precision, scale }) => decimal(precision, scale),
        Json(Kind::Double) | ColumnType::Declared(Declared::Double) => of(Physical::DOUBLE, None),
        Json(Kind::Text) | ColumnType::Declared(Declared::String) => {
            of(Physical::BYTE_ARRAY, Some(LogicalType::String))
        }
        Binary => of(Physical::BYTE_ARRAY, None),
        Int32 | ColumnType::Declared(Declared::Int32) => of(Physical::INT32, None),
        ColumnType::Declared(Declared::Date) => of(Physical::INT32, Some(LogicalType::Date)),
        Timestamp => of(Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MILLIS))),
        ColumnType::Declared(Declared::Timestamp) => {
            of(Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS)))
        }
        ColumnType::Declared(Declared::TimestampNanos) => {
            of(Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::NANOS)))
        }
    };
    builder.with_repetition(Repetition::OPTIONAL).build().map(Arc::new)
}

/// A column's value in one row of a row group.
type Cell<'a> = (usize, &'a [u8]);

/// Encodes the rows that [`append`] has buffered for one partition.
///
/// # Errors
/// Those of the Parquet library, which mean a bug here.
pub(super) fn encode(
    layout: (Layout, Columns<'_>),
    schema: &Schema,
    (topic, partition): (&str, PartitionId),
    mut rows: &[u8],
) -> Result<Vec<u8>> {
    let columns = columns_of(layout, schema);
    let types = columns.iter().map(|(_, name, column)| parquet_type(name, *column)).collect::<Result<_>>()?;
    let root = Type::group_type_builder("record").with_fields(types).build()?;
    let properties = WriterProperties::builder()
        .set_compression(Compression::SNAPPY)
        .set_column_dictionary_enabled("_hw_offset".into(), false)
        .set_column_encoding("_hw_offset".into(), Encoding::DELTA_BINARY_PACKED);
    let mut file = SerializedFileWriter::new(Vec::new(), root.into(), properties.build().into())?;
    let partition = partition.to_le_bytes();
    let mut marks = Marks { columns: vec![Default::default(); FIELDS + columns.len()], ..Marks::default() };
    while !rows.is_empty() {
        let (count, mut cells) = take_row_group(&mut rows, &mut marks);
        cells[TOPIC] = (0..count).map(|row| (row, topic.as_bytes())).collect();
        cells[PARTITION] = (0..count).map(|row| (row, &partition[..])).collect();
        let mut group = file.next_row_group()?;
        for (slot, _, column) in &columns {
            let writer = group.next_column()?.ok_or_else(|| ParquetError::General("a column is missing".into()))?;
            write_column(writer, *column, count, &std::mem::take(&mut cells[*slot]))?;
        }
        group.close()?;
    }
    let hints = columns.iter().filter(|(slot, ..)| *slot >= FIELDS).map(|(slot, name, _)| {
        let (values, strings, nulls) = std::mem::take(&mut marks.columns[*slot]);
        let nulls = nulls.finish(marks.rows - marks.tombstones - values);
        (name.to_string(), ColumnHints { strings: strings.finish(values), nulls })
    });
    let hints =
        serde_json::to_string(&Hints::from_iter(hints)).map_err(|error| ParquetError::External(error.into()))?;
    file.append_key_value_metadata(KeyValue::new(METADATA_KEY.into(), hints));
    file.into_inner()
}

/// What the rows of a file have shown so far for its hints.
#[derive(Default)]
struct Marks {
    rows: usize,
    tombstones: usize,
    /// The number of values in each slot, those that were strings, and the fields that were `null`.
    columns: Vec<(usize, RowsBuilder, RowsBuilder)>,
}

/// Removes the rows of one row group from `rows`. Returns their number, and the cells of each slot.
fn take_row_group<'a>(rows: &mut &'a [u8], marks: &mut Marks) -> (usize, Vec<Vec<Cell<'a>>>) {
    let (before, mut count, mut cells) = (rows.len(), 0, vec![Vec::new(); marks.columns.len()]);
    while let Some((&[s0, s1, length @ ..], rest)) = rows.split_first_chunk::<CELL_HEADER>() {
        let marked = usize::from(u16::from_le_bytes([s0, s1]));
        let slot = marked & !(WAS_STRING | WAS_NULL);
        if slot == OFFSET && before - rows.len() >= ROW_GROUP_BYTES {
            break;
        }
        count += usize::from(slot == OFFSET);
        let (bytes, rest) = rest.split_at(u32::from_le_bytes(length) as usize);
        let (row, (values, strings, nulls)) = (marks.rows + count - 1, &mut marks.columns[slot]);
        if marked & WAS_NULL == 0 {
            cells[slot].push((count - 1, bytes));
            *values += 1;
        } else {
            nulls.add(row);
        }
        if marked & WAS_STRING != 0 {
            strings.add(row);
        }
        marks.tombstones += usize::from(slot == TOMBSTONE && bytes == b"true");
        *rows = rest;
    }
    marks.rows += count;
    (count, cells)
}

fn write_column(writer: SerializedColumnWriter<'_>, column: ColumnType, rows: usize, cells: &[Cell<'_>]) -> Result<()> {
    fn parse<T: std::str::FromStr>(cell: &[u8]) -> Option<T> {
        str::from_utf8(cell).ok()?.parse().ok()
    }

    fn write<T: DataType>(
        (mut writer, rows, cells): (SerializedColumnWriter<'_>, usize, &[Cell<'_>]),
        mut convert: impl FnMut(&[u8]) -> Option<T::T>,
    ) -> Result<()> {
        let (mut levels, mut values) = (vec![0; rows], Vec::with_capacity(cells.len()));
        for &(row, cell) in cells {
            levels[row] = 1;
            values.push(convert(cell).ok_or_else(|| ParquetError::General("a value does not fit its column".into()))?);
        }
        writer.typed::<T>().write_batch(&values, Some(&levels), None)?;
        writer.close()
    }

    let to = (writer, rows, cells);
    match column {
        ColumnType::Json(Kind::Boolean) | ColumnType::Declared(Declared::Boolean) => write::<BoolType>(to, parse),
        ColumnType::Declared(Declared::Int32 | Declared::Date) => write::<Int32Type>(to, parse),
        ColumnType::Json(Kind::Integer | Kind::Long)
        | ColumnType::Declared(Declared::Int64 | Declared::Timestamp | Declared::TimestampNanos) => {
            write::<Int64Type>(to, parse)
        }
        ColumnType::Json(Kind::Decimal) | ColumnType::Declared(Declared::Decimal { .. }) => {
            write::<FixedLenByteArrayType>(to, |cell| Some(parse::<i128>(cell)?.to_be_bytes().to_vec().into()))
        }
        ColumnType::Json(Kind::Double) | ColumnType::Declared(Declared::Double) => write::<DoubleType>(to, parse),
        ColumnType::Json(Kind::Text) | ColumnType::Declared(Declared::String) | ColumnType::Binary => {
            // The values share one allocation.
            let mut all = Vec::with_capacity(cells.iter().map(|(_, cell)| cell.len()).sum());
            cells.iter().for_each(|(_, cell)| all.extend_from_slice(cell));
            let (all, mut end) = (ByteArray::from(all), 0);
            write::<ByteArrayType>(to, |cell| {
                end += cell.len();
                Some(all.slice(end - cell.len(), cell.len()))
            })
        }
        ColumnType::Json(Kind::Null) | ColumnType::Int32 => {
            write::<Int32Type>(to, |cell| cell.try_into().ok().map(i32::from_le_bytes))
        }
        ColumnType::Int64 | ColumnType::Timestamp => {
            write::<Int64Type>(to, |cell| cell.try_into().ok().map(i64::from_le_bytes))
        }
    }
}
