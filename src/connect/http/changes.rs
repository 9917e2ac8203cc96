//! Finds the change events that would make an index by key wrong.
//!
//! A document is the last event of its key. That is right while each key names one row, and each event has the whole row and
//! concerns no other key.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::connect::runtime::position::{COLUMNS_HEADER, TABLE_HEADER, UNAVAILABLE};
use crate::connect::runtime::sink::SinkRecord;

const START_AGAIN: &str = "reset the sink past this event, and request a new snapshot";

/// The fields of a change event that matter here.
#[derive(Deserialize)]
struct Event {
    op: Option<String>,
    source: Option<Origin>,
    before: Option<Map<String, Value>>,
    after: Option<Map<String, Value>>,
    unchanged: Option<Vec<String>>,
    /// The event itself, if Kafka Connect has wrapped it with its schema.
    payload: Option<Box<Event>>,
}

#[derive(Deserialize)]
struct Origin {
    name: Option<String>,
    db: Option<String>,
    schema: Option<String>,
    table: String,
    #[serde(default)]
    snapshot: Value,
}

impl Origin {
    /// Returns the full name of a table in the same source.
    fn label(&self, schema: Option<&str>, table: Option<&str>) -> String {
        Vec::from_iter([self.name.as_deref(), self.db.as_deref(), schema, table].into_iter().flatten()).join(".")
    }
}

/// A table that has documents.
#[derive(Clone, Serialize, Deserialize)]
struct Indexed {
    table: String,
    /// Its former names, which a retry can bring again, each with the offset of the rename.
    former: Vec<(String, Offset)>,
    /// The offset of its first row. A retry can repeat the truncate before it.
    since: Offset,
}

/// The tables that have documents, by the names of their key columns.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct IndexedTables(SortedMap<String, Indexed>);

impl IndexedTables {
    /// Notes the table of a record that is a change event. Returns a warning if documents may be left over.
    ///
    /// # Errors
    /// The reason why the event would make the index wrong.
    pub(super) fn admit(&mut self, record: &SinkRecord<'_>) -> Result<Option<String>, String> {
        let event = match serde_json::from_slice(record.value().unwrap_or_default()) {
            Ok(Event { op: None, payload: Some(event), .. }) => *event,
            Ok(event) => event,
            Err(_) => return Ok(None),
        };
        let Event { op: Some(op), source: Some(source), before, after, unchanged, .. } = event else { return Ok(None) };
        let table = source.label(source.schema.as_deref(), Some(&source.table));
        let [before, after] = [before, after].map(Option::unwrap_or_default);

        let has_placeholder = record.header(COLUMNS_HEADER).is_none()
            && after.values().any(|value| UNAVAILABLE.iter().any(|text| value == text));
        if op == "u" && (has_placeholder || unchanged.iter().flatten().any(|name| !after.contains_key(name))) {
            return Err(format!(
                "the update of {table} lacks an unchanged large value, which its document would lose; set REPLICA IDENTITY \
                 FULL on the table, {START_AGAIN}"
            ));
        }

        let has_documents = self.0.values().any(|it| it.table == table && it.since < record.offset());
        if has_documents && op == "t" && source.snapshot == "true" {
            return Ok(Some(format!(
                "{table} has a new snapshot; the index keeps the documents of rows that it lacks"
            )));
        }
        if has_documents && (op == "t" || parse(record.header(TABLE_HEADER))["removed"].is_array()) {
            return Err(format!(
                "{table} was truncated or has lost a partition, but the documents of those rows would stay; delete them, \
                 {START_AGAIN}"
            ));
        }

        // Any other key is the work of a transform, which has to keep the rows apart.
        let key = parse(record.key());
        let key = key.get("schema").and(key["payload"].as_object()).or(key.as_object());
        let is_column = |name: &String| before.contains_key(name) || after.contains_key(name);
        let Some(key) = key.filter(|key| op != "t" && key.keys().all(is_column)) else { return Ok(None) };
        if key.is_empty() {
            return Err(format!(
                "{table} has no key, so its rows would share one document; give it one, {START_AGAIN}"
            ));
        }
        if key
            .keys()
            .filter_map(|name| before.get(name).zip(after.get(name)))
            .any(|(old, new)| !old.is_null() && old != new)
        {
            return Err(format!(
                "a row of {table} has a new key, but the document of its old key would stay; delete that, {START_AGAIN}"
            ));
        }

        let columns = Vec::from_iter(key.keys().map(String::as_str)).join(", ");
        let new = || Indexed { table: table.clone(), former: Vec::new(), since: record.offset() };
        let known = self.0.entry(columns.clone()).or_insert_with(new);
        if known.table != table && !known.former.iter().any(|(name, end)| *name == table && record.offset() < *end) {
            let header = parse(record.header(COLUMNS_HEADER));
            let former = &header["renamed_from"];
            if known.table != source.label(former[0].as_str(), former[1].as_str()) {
                return Err(format!(
                    "{} and {table} have the same key columns ({columns}), so their rows would replace each other; give each \
                     table its own topic, sink and index, or reset the sink if the second table replaces the first",
                    known.table
                ));
            }
            known.former.push((std::mem::replace(&mut known.table, table), record.offset()));
        }
        Ok(None)
    }
}

/// Parses a key or a header. Anything but JSON is null.
fn parse(bytes: Option<&[u8]>) -> Value {
    bytes.and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default()
}
