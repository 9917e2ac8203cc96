//! The metadata columns, with which a table holds whole records.
//!
//! The columns [`LEADING`] come first, then one column per field, then [`TRAILING`]. `_value` holds a value that is
//! not spread over the field columns. An empty field cell means that the record lacks the field. `_types` is a JSON
//! object that gives a [`CellType`] for each cell of the row that must be read in another way.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use headwater::json_record::{JsonHeader, ParsedHeader, decode_base64};
use headwater::{OwnedRecord, PartitionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::args::position::format_time;
use crate::format::cell::Cell;
use crate::format::json_fields::Fields;
use crate::format::json_line::{self, Line};

pub(super) const LEADING: [&str; 5] = ["_partition", "_offset", "_time", "_key", "_headers"];
pub(super) const TRAILING: [&str; 2] = ["_value", "_types"];

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum CellType {
    /// The empty cell is a null field, or in `_value` a tombstone.
    Null,
    /// The cell's text is JSON, not a string.
    Json,
    Base64,
}

/// The contents of `_types`, by column name.
pub(super) type CellTypes<'a> = BTreeMap<Cow<'a, str>, CellType>;

/// Returns whether `name` is that of a metadata column, with any number of further underscores in front.
fn is_reserved(name: &str) -> bool {
    let word = name.trim_start_matches('_');
    word.len() < name.len() && LEADING.iter().chain(&TRAILING).any(|column| column[1..] == *word)
}

/// Returns the name of a field's column, which has an extra underscore if the field's own name is reserved.
pub(super) fn column_name(field: &str) -> Cow<'_, str> {
    if is_reserved(field) { format!("_{field}").into() } else { field.into() }
}

/// Adds the metadata cells around `fields`. If `is_spread`, the fields hold the record's value.
pub(super) fn surround<'a>(
    line: &Line<'a>,
    fields: Vec<Cell<'a>>,
    is_spread: bool,
    mut types: CellTypes<'_>,
) -> Vec<Cell<'a>> {
    let record = &line.record;
    if record.is_tombstone() {
        types.insert("_value".into(), CellType::Null);
    }
    let mut encode = |column: &'static str, bytes: Option<&'a [u8]>| {
        let Some(bytes) = bytes else { return Cell::Empty };
        as_text(bytes).map(Cell::text).unwrap_or_else(|| {
            types.insert(column.into(), CellType::Base64);
            Cell::text(STANDARD.encode(bytes))
        })
    };
    let key = encode("_key", record.key());
    let value = encode("_value", (!is_spread && !record.is_tombstone()).then(|| record.value()));
    let headers = Vec::from_iter(record.headers().map(JsonHeader));
    let mut cells = vec![
        Cell::Number(line.partition.to_string().into()),
        Cell::Number(record.offset().to_string().into()),
        Cell::text(format_time(record.timestamp())),
        key,
        if headers.is_empty() { Cell::Empty } else { Cell::text(to_json(&headers)) },
    ];
    cells.extend(fields);
    cells.extend([value, if types.is_empty() { Cell::Empty } else { Cell::text(to_json(&types)) }]);
    cells
}

/// Returns `bytes` as text, unless they are not UTF-8 or contain NUL, which marks a file as binary.
pub(super) fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))
}

fn to_json(value: &(impl Serialize + ?Sized)) -> String {
    serde_json::to_string(value).expect("strings, and maps with string keys, always serialize to JSON")
}

/// Rebuilds a record and its partition from a table row, given as a JSON object. Returns `None` if the row lacks the
/// metadata columns.
pub(crate) fn restore(row: &str) -> Option<Result<(PartitionId, OwnedRecord), String>> {
    let row: Fields<'_> = row.starts_with(r#"{"_partition":"#).then(|| serde_json::from_str(row).ok())??;
    LEADING.iter().chain(&TRAILING).all(|column| row.get(column).is_some()).then(|| restore_row(&row))
}

fn restore_row(row: &Fields<'_>) -> Result<(PartitionId, OwnedRecord), String> {
    let types: CellTypes<'_> = parse_cell(row, "_types")?.unwrap_or_default();
    let headers: Vec<ParsedHeader> = parse_cell(row, "_headers")?.unwrap_or_default();
    let decode = |column: &str| match (cell_text(row, column), types.get(column)) {
        (Some(text), Some(CellType::Base64)) => decode_base64(&text).map(Some),
        (text, _) => Ok(text.map(String::into_bytes)),
    };
    let value = match (decode("_value")?, join_fields(row, &types)?) {
        (None, None) if types.get("_value") == Some(&CellType::Null) => None,
        (None, object) => Some(object.unwrap_or_else(|| "{}".into()).into_bytes()),
        (value, None) => value,
        (Some(_), Some(_)) => return Err("the row has both _value and fields; clear one or the other".into()),
    };
    let record = OwnedRecord {
        key: decode("_key")?,
        value,
        headers: headers.into_iter().map(ParsedHeader::decode).collect::<Result<_, _>>()?,
        timestamp: json_line::time(&cell_text(row, "_time").ok_or("_time is empty; fill in the record's time")?)?,
    };
    Ok((parse_cell(row, "_partition")?.ok_or("_partition is empty; fill in a partition number")?, record))
}

/// Builds a JSON object from the field columns. Returns `None` if the row has no fields.
fn join_fields(row: &Fields<'_>, types: &CellTypes<'_>) -> Result<Option<String>, String> {
    let mut members = Vec::new();
    for (column, cell) in &row.0 {
        let name = if is_reserved(column) { &column[1..] } else { &column[..] };
        if is_reserved(column) && !is_reserved(name) {
            continue;
        }
        let json = match (Cell::from_json(cell), types.get(&**column)) {
            (Cell::Empty, Some(CellType::Null)) => "null".into(),
            (Cell::Empty, _) => continue,
            // A spreadsheet saves booleans in capitals.
            (Cell::Text(text), Some(CellType::Json)) if text == "TRUE" || text == "FALSE" => text.to_lowercase().into(),
            (Cell::Text(text), Some(CellType::Json)) => {
                serde_json::from_str::<serde::de::IgnoredAny>(&text)
                    .map_err(|error| format!("_types says that {column:?} is JSON, but it is not: {error}"))?;
                text
            }
            _ => cell.get().into(),
        };
        members.push(format!("{}:{json}", to_json(name)));
    }
    Ok((!members.is_empty()).then(|| format!("{{{}}}", members.join(","))))
}

/// Returns the text of a cell of any type, or `None` if the cell is empty.
fn cell_text(row: &Fields<'_>, column: &str) -> Option<String> {
    let cell = row.get(column)?;
    match Cell::from_json(cell) {
        Cell::Empty => None,
        Cell::Text(text) => Some(text.into_owned()),
        _ => Some(cell.get().to_owned()),
    }
}

fn parse_cell<T: DeserializeOwned>(row: &Fields<'_>, column: &str) -> Result<Option<T>, String> {
    let parsed = cell_text(row, column).filter(|text| !text.is_empty()).map(|text| serde_json::from_str(&text));
    parsed.transpose().map_err(|error| format!("{column} is not as `export --metadata` writes it: {error}"))
}
