//! The rows of an application's outbox table, and the records that they become.

use std::borrow::Cow;

use rusqlite::types::ValueRef;

use crate::common::record::Record;
use crate::common::types::{PartitionId, TopicName};
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::{CONTINUES_HEADER, SourcePosition};
use crate::connect::sql::row::{Row, Value};
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::outbox::Outbox;

/// A record that was read from the database. It owns its bytes, so that no lock is held while it is emitted.
#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) id: i64,
    pub(super) topic: Option<String>,
    pub(super) partition: Option<PartitionId>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) headers: Vec<(Cow<'static, str>, Vec<u8>)>,
    pub(super) value: Option<Vec<u8>>,
    /// The reason why the row is a bad record.
    pub(super) fault: Option<String>,
    /// The ID of the layout of a change event.
    pub(super) layout: i64,
    pub(super) is_truncate: bool,
}

/// The amount that one read transaction has read. It is limited, because a reader can block the application's commits.
#[derive(Debug, Default)]
pub(super) struct Budget {
    rows: usize,
    bytes: usize,
}

impl Budget {
    pub(super) const ROWS: usize = 2048;
    const BYTES: usize = 1 << 20;

    pub(super) fn spend(&mut self, message: Message) -> Message {
        (self.rows, self.bytes) = (self.rows + 1, self.bytes + message.size());
        message
    }

    pub(super) fn is_spent(&self) -> bool {
        self.rows >= Self::ROWS || self.bytes >= Self::BYTES
    }
}

impl Message {
    /// Creates the application's outbox table if it is missing.
    pub(super) fn create_table(database: &Database, outbox: &Outbox) -> rusqlite::Result<()> {
        database.connection.execute_batch(&format!(
            "CREATE TABLE IF NOT EXISTS {} (
                id INTEGER PRIMARY KEY AUTOINCREMENT, topic TEXT, key, headers TEXT, value)",
            outbox.quoted
        ))
    }

    /// Checks the table's definition, and returns the list of columns that [`read`](Self::read) expects.
    pub(super) fn columns(database: &Database, outbox: &Outbox) -> Result<String, Failure> {
        let describe = |column| database.connection.column_metadata(Some("main"), &*outbox.name, column).ok();
        if !describe("id").is_some_and(|(.., is_autoincrement)| is_autoincrement) || describe("value").is_none() {
            return Err(Failure::Setup(format!(
                "the outbox table {:?} needs the columns `id INTEGER PRIMARY KEY AUTOINCREMENT` and `value`; without \
                 AUTOINCREMENT, SQLite reuses the IDs of deleted rows",
                outbox.name
            )));
        }
        let columns = ["id", "topic", "key", "headers", "value"];
        Ok(columns.map(|column| if describe(column).is_some() { column } else { "NULL" }).join(", "))
    }

    /// Converts a row of the application's outbox table.
    pub(super) fn read(row: &rusqlite::Row<'_>, outbox: &Outbox) -> rusqlite::Result<Self> {
        let column = |at| row.get_ref(at).map(to_bytes);
        let (topic, headers) = (column(1)?, column(3)?);
        let mut message = Self { id: row.get(0)?, key: column(2)?, value: column(4)?, ..Self::default() };
        if let Err(cause) = message.set_topic_and_headers(topic.as_deref(), headers.as_deref()) {
            message.fault = Some(format!("row {} of the table {:?} is invalid: {cause}", message.id, outbox.name));
            let columns = [("hw-outbox-topic", topic), ("hw-outbox-headers", headers)];
            message.headers = columns.into_iter().filter_map(|(name, bytes)| Some((name.into(), bytes?))).collect();
        }
        Ok(message)
    }

    fn set_topic_and_headers(&mut self, topic: Option<&[u8]>, headers: Option<&[u8]>) -> Result<(), String> {
        if self.key.is_none() && self.value.is_none() {
            return Err("its value is NULL, which is a tombstone and needs a key".into());
        }
        if let Some(topic) = topic.map(String::from_utf8_lossy) {
            TopicName::new_for_users(&topic).map_err(|error| error.to_string())?;
            self.topic = Some(topic.into());
        }
        let Some(headers) = headers else { return Ok(()) };
        let headers: Row<'_> =
            serde_json::from_slice(headers).map_err(|error| format!("its headers are not a JSON object ({error})"))?;
        for field in headers.fields {
            let text = match &field.value {
                _ if field.name == CONTINUES_HEADER => {
                    return Err(format!("the header {CONTINUES_HEADER} is reserved"));
                }
                Value::Null => continue,
                Value::Bool(true) => "true",
                Value::Bool(false) => "false",
                Value::Number(text) | Value::Json(text) => text,
                Value::Text(text) => &**text,
            };
            self.headers.push((field.name.to_string().into(), text.into()));
        }
        Ok(())
    }

    /// Returns the size of the key, the value and the headers.
    pub(super) fn size(&self) -> usize {
        self.key.iter().chain(&self.value).chain(self.headers.iter().map(|(_, value)| value)).map(Vec::len).sum()
    }

    /// Emits the record, or rejects it. Without a `stream`, it has no position.
    pub(super) fn emit(&self, out: &mut Emitter<'_>, stream: Option<u64>) -> Result<(), ConnectorError> {
        let position = stream.map(|stream| SourcePosition { stream, at: self.id.cast_unsigned().into() });
        let record = match (&self.key, &self.value) {
            (Some(key), None) => Record::tombstone(key),
            (Some(key), Some(value)) => Record::new(value).key(key),
            (None, value) => Record::new(value.as_deref().unwrap_or_default()),
        };
        let record = self.headers.iter().fold(record, |record, (name, value)| record.header(name, value));
        let record = Record { partition: self.partition, ..record };
        match (&self.fault, &self.topic) {
            (Some(reason), _) => out.reject(position, record, reason),
            (None, Some(topic)) => out.emit_to(topic, position, record),
            (None, None) => out.emit(position, record),
        }
    }
}

fn to_bytes(value: ValueRef<'_>) -> Option<Vec<u8>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(integer) => Some(integer.to_string().into()),
        ValueRef::Real(real) => Some(format!("{real:?}").into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.into()),
    }
}
