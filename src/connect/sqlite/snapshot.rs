//! Reads the existing rows of a captured table, in key order and in short chunks.
//!
//! A chunk is read in the transaction that also finds the last change, and is emitted right after that change. A row's last
//! event therefore always has its current values. The snapshot writes nothing, and the checkpoint has its progress.
//!
//! While a cluster has a node that cannot read such a checkpoint, the rows are copied into the table of changes instead.

use rusqlite::params_from_iter;
use rusqlite::types::{ToSqlOutput, ValueRef};

use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::layout::{EventWriter, FIXED_COLUMNS};
use crate::connect::sqlite::message::{Budget, Message};
use crate::connect::sqlite::triggers::Statements;

/// How far the snapshots have come. They run in the order of their layouts' IDs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Copied {
    pub(super) layout: i64,
    /// The encoded key of that layout's last row, or `None` if its snapshot has ended. An empty key precedes all rows.
    pub(super) key: Option<Vec<u8>>,
}

impl Copied {
    /// Returns whether the snapshot of `layout` has ended.
    pub(super) fn has(&self, layout: i64) -> bool {
        layout < self.layout || layout == self.layout && self.key.is_none()
    }
}

/// The next events of one snapshot. There is at least one, because the last must announce the end.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) messages: Vec<Message>,
    /// The progress after them.
    pub(super) copied: Copied,
}

impl Chunk {
    /// Reads the rows that follow `copied`, as far as `budget` allows. `last_change` is the ID of the last change that the
    /// read transaction sees, and `now` the time in milliseconds.
    pub(super) fn read(
        database: &Database,
        (statements, writer): (&Statements<'_>, &EventWriter),
        copied: &Copied,
        (last_change, now): (i64, i64),
        budget: &mut Budget,
    ) -> rusqlite::Result<Self> {
        let (connection, layout, key_len) = (&database.connection, statements.id, statements.layout.key.len());
        let after = copied.key.as_deref().filter(|_| copied.layout == layout).and_then(decode_key);
        let after = after.filter(|key| key.len() == key_len).unwrap_or_default();
        let fixed = [last_change, now].map(ValueRef::Integer);
        let mut query = connection.prepare_cached(&statements.select_rows(!after.is_empty(), Budget::ROWS + 1))?;
        let mut rows = query.query(params_from_iter(fixed.into_iter().chain(after).map(ToSqlOutput::Borrowed)))?;
        let (mut messages, mut key) = (Vec::new(), Vec::new());
        while let Some(row) = rows.next()? {
            if budget.is_spent() && !messages.is_empty() {
                return Ok(Self { messages, copied: Copied { layout, key: Some(key) } });
            }
            messages.push(budget.spend(writer.message(row, now, true)?));
            key.clear();
            for at in FIXED_COLUMNS..FIXED_COLUMNS + key_len {
                encode_value(&mut key, row.get_ref(at)?);
            }
        }
        // If no row is left to announce the end, the first one is repeated. An empty table has a truncate for that.
        for sql in [statements.select_rows(false, 1), statements.select_truncate()] {
            if messages.is_empty() {
                let mut query = connection.prepare(&sql)?;
                let last = query.query_map([last_change, now], |row| writer.message(row, now, true))?.next();
                messages.extend(last.transpose()?.map(|message| budget.spend(message)));
            }
        }
        Ok(Self { messages, copied: Copied { layout, key: None } })
    }
}

/// Appends a value's type, its length and its bytes.
fn encode_value(encoded: &mut Vec<u8>, value: ValueRef<'_>) {
    let mut append = |kind: u8, bytes: &[u8]| {
        encoded.push(kind);
        encoded.extend((bytes.len() as u32).to_le_bytes());
        encoded.extend(bytes);
    };
    match value {
        ValueRef::Null => append(b'n', &[]),
        ValueRef::Integer(integer) => append(b'i', &integer.to_le_bytes()),
        ValueRef::Real(real) => append(b'r', &real.to_le_bytes()),
        ValueRef::Text(text) => append(b't', text),
        ValueRef::Blob(blob) => append(b'b', blob),
    }
}

fn decode_key(mut encoded: &[u8]) -> Option<Vec<ValueRef<'_>>> {
    let mut key = Vec::new();
    while let Some((kind, rest)) = encoded.split_first() {
        let (len, rest) = rest.split_first_chunk()?;
        let bytes;
        (bytes, encoded) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        key.push(match kind {
            b'i' => ValueRef::Integer(i64::from_le_bytes(bytes.try_into().ok()?)),
            b'r' => ValueRef::Real(f64::from_le_bytes(bytes.try_into().ok()?)),
            b't' => ValueRef::Text(bytes),
            b'b' => ValueRef::Blob(bytes),
            _ => return None,
        });
    }
    Some(key)
}
