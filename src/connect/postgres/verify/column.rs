//! A column, and the conversions between its values and event text.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::source::types::Types;
use crate::connect::postgres::source::value::{ColumnType, Scalar};
use crate::connect::sql::row::Value;
use crate::connect::verify::database::{Datum, Result, parse_values};

/// PostgreSQL's limit on the dimensions of an array.
const DIMENSIONS_MAX: usize = 6;

/// Lists the columns of the table `$1`, each with the type below its domains.
const COLUMNS: &str = "\
    SELECT attname, attgenerated <> '', atttypid, atttypmod, base.oid, format_type(base.oid, -1), \
        CASE WHEN base.typtype = 'b' AND base.typelem = 0 THEN base.typnamespace::regnamespace::text ELSE 'pg_catalog' END \
    FROM pg_attribute, LATERAL ( \
        WITH RECURSIVE chain (oid) AS (SELECT atttypid UNION ALL \
            SELECT typbasetype FROM chain JOIN pg_type USING (oid) WHERE typtype = 'd') \
        SELECT oid, typtype, typelem, typnamespace FROM chain JOIN pg_type USING (oid) WHERE typtype <> 'd') base \
    WHERE attrelid = $1::oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Column {
    pub(super) name: String,
    pub(super) is_generated: bool,
    pub(super) event_type: ColumnType,
    pub(super) base_oid: u32,
    /// The type as SQL, without domains and modifiers.
    pub(super) base_type: String,
    /// The quoted schema of the type's operators. Those of an extension are not in the session's search path.
    pub(super) operators: String,
}

impl Column {
    /// Reads the columns of the table with the OID `table`.
    pub(super) fn read_all(sql: &mut Connection, table: &str) -> Result<Vec<Self>> {
        let (mut types, mut columns) = (Types::default(), Vec::new());
        for row in sql.query_with(COLUMNS, &[table])? {
            let [name, generated, oid, modifier, base_oid, base_type, operators] = texts(row);
            let (is_generated, base_oid) = (generated == "t", base_oid.parse().unwrap_or(0));
            let event_type = types.get(sql, oid.parse().unwrap_or(0), modifier.parse().unwrap_or(-1))?;
            columns.push(Self { name, is_generated, event_type, base_oid, base_type, operators });
        }
        Ok(columns)
    }

    /// Returns the SQL that converts `text`, an expression whose value is an [input](Self::input), to the column's type.
    pub(super) fn cast(&self, text: &str) -> String {
        match &*self.base_type {
            // The input of `money` depends on the locale.
            "money" => format!("{text}::numeric::money"),
            "money[]" => format!("{text}::numeric[]::money[]"),
            base_type => format!("{text}::{base_type}"),
        }
    }

    /// Appends the JSON of a value that the server has sent.
    pub(super) fn write_json(&self, json: &mut Vec<u8>, text: Option<&[u8]>) {
        match text {
            Some(text) => self.event_type.write(json, text, false, &mut Vec::new()),
            None => json.extend_from_slice(b"null"),
        }
    }

    /// Returns the event text of a value that the server has sent.
    pub(super) fn event_text(&self, text: Option<&[u8]>) -> Datum {
        let Some(text) = text else { return Datum::Null };
        let ColumnType { scalar, delimiter, .. } = self.event_type;
        if delimiter.is_none() && matches!(scalar, Scalar::Integer | Scalar::Float | Scalar::Plain | Scalar::Text) {
            return Datum::Text(text.into());
        }
        let mut json = Vec::new();
        self.write_json(&mut json, Some(text));
        Datum::Text(serde_json::from_slice::<String>(&json).map_or(json, String::into_bytes))
    }

    /// Returns the text that the column's type reads as `datum`, which is event text or a SQLite value. Returns `None` if
    /// no value of the type corresponds to it.
    pub(super) fn input<'a>(&self, datum: &'a Datum) -> Option<Cow<'a, str>> {
        let text = match datum {
            Datum::Text(text) if !text.contains(&0) => str::from_utf8(text).ok()?,
            Datum::Blob(_) if self.base_type == "bytea" => return Some(datum.to_string().into()),
            Datum::Null | Datum::Text(_) | Datum::Blob(_) => return None,
            #[cfg(feature = "sqlite")]
            Datum::Integer(_) | Datum::Real(_) => return Some(datum.to_string().into()),
        };
        match self.event_type.delimiter {
            // An array with other bounds than the default keeps PostgreSQL's form, such as `[0:1]={7,8}`.
            Some(delimiter) => Some(self.array_literal(text, delimiter.into(), 1).map_or(text.into(), Cow::from)),
            None => self.scalar_input(text),
        }
    }

    fn scalar_input<'a>(&self, text: &'a str) -> Option<Cow<'a, str>> {
        match self.event_type.scalar {
            Scalar::Bytes => Some(Datum::Blob(BASE64.decode(text).ok()?).to_string().into()),
            _ => Some(text.into()),
        }
    }

    fn array_literal(&self, json: &str, delimiter: char, depth: usize) -> Option<String> {
        let elements = parse_values(json).ok().filter(|_| depth <= DIMENSIONS_MAX)?.into_iter();
        let elements = elements.map(|element| match &element {
            Value::Null => Some("NULL".into()),
            Value::Json(inner) if inner.starts_with('[') => self.array_literal(inner, delimiter, depth + 1),
            _ => Some(quote_element(&self.scalar_input(text_of(&element)?)?)),
        });
        Some(format!("{{{}}}", elements.collect::<Option<Vec<_>>>()?.join(delimiter.encode_utf8(&mut [0; 4]))))
    }
}

/// Returns the event text of a value of a change event, unless that is null.
pub(super) fn text_of<'a>(value: &'a Value<'_>) -> Option<&'a str> {
    match value {
        Value::Null => None,
        Value::Bool(is_true) => Some(if *is_true { "true" } else { "false" }),
        Value::Number(text) | Value::Json(text) => Some(text),
        Value::Text(text) => Some(text),
    }
}

fn quote_element(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Returns the literal of a `text[]`.
pub(super) fn text_array<'a>(elements: impl Iterator<Item = Option<Cow<'a, str>>>) -> String {
    let elements = elements.map(|element| element.map_or("NULL".into(), |text| quote_element(&text)));
    format!("{{{}}}", Vec::from_iter(elements).join(","))
}
