//! Finds the change events that would make an index by key wrong.
//!
//! A document is the last event of its key. That is right while each key names one row, and each event has the whole row and
//! concerns no other key.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId};
use crate::connect::runtime::position::{COLUMNS_HEADER, TABLE_HEADER, UNAVAILABLE};
use crate::connect::runtime::sink::SinkRecord;

const START_AGAIN: &str = "reset the sink past this event, and request a new snapshot";
/// The most tables whose first rows are noted. It bounds the saved state.
const TABLES_MAX: usize = 512;

/// The cells of a row. They stay text, so an event is checked however deeply they are nested.
type Row<'a> = SortedMap<String, &'a RawValue>;

/// The fields of a change event that matter here.
#[derive(Deserialize)]
struct Event<'a> {
    op: Option<String>,
    source: Option<Origin>,
    #[serde(borrow)]
    before: Option<Row<'a>>,
    after: Option<Row<'a>>,
    unchanged: Option<Vec<String>>,
    /// The event itself, if Kafka Connect has wrapped it with its schema.
    payload: Option<Box<Event<'a>>>,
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

/// The topic ID, partition and offset of a record.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Place(u128, PartitionId, Offset);

impl Place {
    /// Returns whether this record may be older than `other`. Partitions have no common order.
    fn may_precede(self, other: Self) -> bool {
        (self.0, self.1) != (other.0, other.1) || self.2 < other.2
    }
}

/// The table that has the documents with certain key columns.
#[derive(Clone, Serialize, Deserialize)]
struct Owner {
    table: String,
    /// Its former names, which a retry can bring again, each with the place of the rename.
    former: Vec<(String, Place)>,
}

/// The tables that have documents.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct IndexedTables {
    /// The tables by the names of their key columns.
    owners: SortedMap<String, Owner>,
    /// The first row of each table. A retry can repeat the truncate before it.
    first_rows: SortedMap<String, Place>,
    /// Whether the index may have documents that `first_rows` does not account for.
    is_partial: bool,
}

impl IndexedTables {
    /// Creates an empty list. It `is_partial` if the sink is past records already, as after an upgrade or a reset.
    pub(super) fn new(is_partial: bool) -> Self {
        Self { is_partial, ..Self::default() }
    }

    /// Notes a row of `table`. Returns whether that has added the table.
    fn note_row(&mut self, table: &str, place: Place) -> bool {
        self.is_partial |= self.first_rows.len() >= TABLES_MAX;
        let is_added = self.first_rows.len() < TABLES_MAX && !self.first_rows.contains_key(table);
        if is_added {
            self.first_rows.insert(table.into(), place);
        }
        is_added
    }

    /// Notes the table of a record that is a change event. Returns a warning if documents may be left over or replaced.
    ///
    /// # Errors
    /// The reason why the event would make the index wrong.
    pub(super) fn admit(&mut self, record: &SinkRecord<'_>, has_unique_keys: bool) -> Result<Option<String>, String> {
        let event = match serde_json::from_slice(record.value().unwrap_or_default()) {
            Ok(Event { op: None, payload: Some(event), .. }) => *event,
            Ok(event) => event,
            Err(_) => return Ok(None),
        };
        let Event { op: Some(op), source: Some(source), before, after, unchanged, .. } = event else { return Ok(None) };
        let table = source.label(source.schema.as_deref(), Some(&source.table));
        let [before, after] = [before, after].map(Option::unwrap_or_default);

        let has_placeholder = record.header(COLUMNS_HEADER).is_none()
            && after.values().any(|value| UNAVAILABLE.iter().any(|text| value.get().trim_matches('"') == *text));
        if op == "u" && (has_placeholder || unchanged.iter().flatten().any(|name| !after.contains_key(name))) {
            return Err(format!(
                "the update of {table} lacks an unchanged large value, which its document would lose; set REPLICA IDENTITY \
                 FULL on the table, {START_AGAIN}"
            ));
        }

        let place = Place(record.topic_id().0, record.partition(), record.offset());
        let former_name = || {
            let former = &parse(record.header(COLUMNS_HEADER))["renamed_from"];
            source.label(former[0].as_str(), former[1].as_str())
        };
        let has_rows = |table: &str| self.first_rows.get(table).is_some_and(|first| first.may_precede(place));
        let removes_rows = op == "t" || parse(record.header(TABLE_HEADER))["removed"].is_array();
        let leaves_documents = removes_rows && (self.is_partial || has_rows(&table) || has_rows(&former_name()));
        if leaves_documents && op == "t" && source.snapshot == "true" {
            return Ok(Some(format!(
                "{table} has a new snapshot; the index keeps any documents of rows that it lacks"
            )));
        }
        if leaves_documents {
            return Err(format!(
                "{table} was truncated or has lost a partition, but any documents of those rows would stay; delete them, \
                 {START_AGAIN}"
            ));
        }

        let is_new_table = op != "t" && self.note_row(&table, place);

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
            .any(|(old, new)| old.get() != "null" && old.get() != new.get())
        {
            return Err(format!(
                "a row of {table} has a new key, but the document of its old key would stay; delete that, {START_AGAIN}"
            ));
        }

        if has_unique_keys {
            return Ok(None);
        }
        // A key of several UUIDs usually refers to other rows, so two tables can well have the same.
        let has_uuid = key.len() == 1 && key.values().filter_map(Value::as_str).any(is_uuid);
        let columns = Vec::from_iter(key.keys().map(String::as_str)).join(", ") + if has_uuid { " uuid" } else { "" };
        let new = || Owner { table: table.clone(), former: Vec::new() };
        let known = self.owners.entry(columns.clone()).or_insert_with(new);
        if has_uuid {
            return Ok((is_new_table && known.table != table && known.table != former_name()).then(|| {
                format!(
                    "{} and {table} share an index, so rows with the same UUID would replace each other; set `unique_keys` \
                     if no key is in two tables",
                    known.table
                )
            }));
        }
        if known.table != table && !known.former.iter().any(|(name, end)| *name == table && place.may_precede(*end)) {
            if known.table != former_name() {
                return Err(format!(
                    "{} and {table} have the same key columns ({columns}), so their rows would replace each other; give each \
                     table its own topic, sink and index, set `unique_keys` if no key is in two tables, or reset the sink if \
                     the second table replaces the first",
                    known.table
                ));
            }
            known.former.push((std::mem::replace(&mut known.table, table), place));
        }
        Ok(None)
    }
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.bytes().all(|it| it == b'-' || it.is_ascii_hexdigit())
}

/// Parses a key or a header. Anything but JSON is null.
fn parse(bytes: Option<&[u8]>) -> Value {
    bytes.and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default()
}
