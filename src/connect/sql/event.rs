//! Records as change events in Debezium's format, or as plain JSON objects.

use std::borrow::Cow;

use serde_json::value::RawValue;

use crate::connect::runtime::position::UNAVAILABLE;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::columns::COLUMNS_HEADER;
use crate::connect::sql::row::{Name, Row, Value, parse_object};

/// The kind of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Op {
    /// A new row, or a row of a snapshot.
    Insert,
    Update,
    Delete,
    Truncate,
}

impl Op {
    fn from_code(code: &str) -> Option<Self> {
        match code {
            "c" | "r" => Some(Self::Insert),
            "u" => Some(Self::Update),
            "d" => Some(Self::Delete),
            "t" => Some(Self::Truncate),
            _ => None,
        }
    }
}

/// A change of one table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ChangeEvent<'a> {
    pub(crate) op: Op,
    /// Whether the insert is a row of a snapshot.
    pub(crate) is_snapshot_row: bool,
    /// The name of the source pipeline. It is empty if the event names none.
    pub(crate) pipeline: Cow<'a, str>,
    /// The source's database. It is empty if the event names none.
    pub(crate) db: Cow<'a, str>,
    /// The source table's schema. It is empty if the event names none.
    pub(crate) schema: Cow<'a, str>,
    pub(crate) table: Cow<'a, str>,
    /// The old key or the whole old row. It is empty if the event has neither; the record's key then names the row.
    pub(crate) before: Row<'a>,
    /// The new row, without the `unchanged` columns. It is empty for a delete or a truncate.
    pub(crate) after: Row<'a>,
    /// The columns that keep their old values.
    pub(crate) unchanged: Vec<Cow<'a, str>>,
    /// The schema and name of each table that inherits from this one, if the event is the `t` of a snapshot.
    pub(super) heirs: Option<Vec<(String, String)>>,
}

#[derive(serde::Deserialize)]
struct Envelope<'a> {
    #[serde(borrow)]
    before: Option<Row<'a>>,
    after: Option<Row<'a>>,
    source: Option<Origin<'a>>,
    op: Option<Name<'a>>,
    unchanged: Option<Vec<Name<'a>>>,
    heirs: Option<Vec<(String, String)>>,
    /// The event itself, if Kafka Connect has wrapped it with its schema.
    payload: Option<Box<Envelope<'a>>>,
}

#[derive(serde::Deserialize)]
struct Origin<'a> {
    #[serde(borrow)]
    name: Option<Name<'a>>,
    db: Option<Name<'a>>,
    schema: Option<Name<'a>>,
    table: Option<Name<'a>>,
    snapshot: Option<&'a RawValue>,
}

impl<'a> ChangeEvent<'a> {
    /// Parses a record's value. Returns `None` for a tombstone: Debezium sends one after each delete, only for
    /// compaction.
    pub(crate) fn parse(record: &SinkRecord<'a>) -> Result<Option<Self>, String> {
        let Some(value) = record.value() else { return Ok(None) };
        let mut event = Self::from_json(value).map_err(|cause| {
            format!("the value is not a change event ({cause}); for plain JSON objects, set the sink's `append_to`")
        })?;
        let is_unavailable = |value: &Value<'_>| matches!(value, Value::Text(text) if UNAVAILABLE.contains(&&**text));
        // Headwater's own updates have the header, and in them this text is a user's value like any other.
        if event.op == Op::Update
            && event.after.fields.iter().any(|field| is_unavailable(&field.value))
            && record.header(COLUMNS_HEADER).is_none()
        {
            let unavailable = event.after.fields.extract_if(.., |field| is_unavailable(&field.value));
            event.unchanged.extend(unavailable.map(|field| field.name));
        }
        Ok(Some(event))
    }

    pub(super) fn from_json(value: &'a [u8]) -> Result<Self, String> {
        let envelope = match parse_object(value)? {
            Envelope { op: None, payload: Some(payload), .. } => *payload,
            envelope => envelope,
        };
        let Name(code) = envelope.op.ok_or("it has no `op`")?;
        let op = Op::from_code(&code).ok_or("its `op` is not one of r, c, u, d and t")?;
        let Some(Origin { name, db, schema, table: Some(Name(table)), snapshot }) = envelope.source else {
            return Err("it has no `source.table`".into());
        };
        let after = match op {
            Op::Insert | Op::Update => envelope.after.ok_or("it has no `after`")?,
            Op::Delete | Op::Truncate => Row::default(),
        };
        let [pipeline, db, schema] = [name, db, schema].map(|name| name.map_or(Cow::Borrowed(""), |name| name.0));
        let unchanged = envelope.unchanged.into_iter().flatten().map(|name| name.0).collect();
        let before = envelope.before.unwrap_or_default();
        let begins_snapshot = op == Op::Truncate && snapshot.is_some_and(|it| it.get() == r#""true""#);
        let heirs = begins_snapshot.then(|| envelope.heirs.unwrap_or_default());
        Ok(Self { op, is_snapshot_row: code == "r", pipeline, db, schema, table, before, after, unchanged, heirs })
    }
}

/// Parses the key of a change event into its columns. There are none if the record has no key.
pub(crate) fn parse_key<'a>(record: &SinkRecord<'a>) -> Result<Row<'a>, String> {
    let invalid = |cause| format!("the key of the change event is not a JSON object ({cause})");
    let Some(key) = record.key().filter(|key| !matches!(*key, b"" | b"null")) else { return Ok(Row::default()) };
    let row: Row<'a> = parse_object(key).map_err(invalid)?;
    match (row.fields.len(), row.get("schema"), row.get("payload")) {
        (2, Some(Value::Json(_)), Some(Value::Json(payload))) => parse_object(payload.as_bytes()).map_err(invalid),
        _ => Ok(row),
    }
}

/// Parses a record's value as a plain JSON object, for a sink that appends. The object may have no fields.
pub(crate) fn parse_plain<'a>(record: &SinkRecord<'a>) -> Result<Row<'a>, String> {
    let value = record.value().ok_or("the record is a tombstone, which has no fields to append")?;
    let row: Row<'a> = parse_object(value).map_err(|cause| format!("the value is not a JSON object ({cause})"))?;
    let has = |name| row.get(name).is_some();
    if (has("op") && has("source") || has("schema") && has("payload")) && ChangeEvent::from_json(value).is_ok() {
        return Err("the value is a change event; to apply change events, use a sink without `append_to`".into());
    }
    Ok(row)
}
