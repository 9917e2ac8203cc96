//! The state of a copied table, and the part of it that a source keeps with its checkpoint (format rule F-75).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::common::sorted::SortedMap;
use crate::connect::runtime::position::Checkpoint;

/// The start of a checkpoint that has notes. The length of their JSON text follows, then that text, and then the rest.
const MAGIC: &[u8] = b"hwts\x01";
/// The most bytes of a cause that are kept.
const CAUSE_BYTES_MAX: usize = 400;
/// The most tables that are noted as gone. The sinks keep that state themselves once they have seen it.
const GONE_MAX: usize = 4096;

/// How a table's copy relates to its source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TableState {
    Current,
    /// A snapshot is under way. The copy has its old rows until that ends.
    BeingCopied,
    /// Its changes are skipped until a new snapshot, for this cause.
    SetAside(String),
    /// Its changes go on, but it lacks some, for this cause.
    Incomplete(String),
    /// The source no longer has the table, or no longer captures it.
    Gone,
}

impl fmt::Display for TableState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Current => f.write_str("current"),
            Self::BeingCopied => f.write_str("being copied"),
            Self::SetAside(cause) => write!(f, "set aside: {cause}"),
            Self::Incomplete(cause) => write!(f, "incomplete: {cause}"),
            Self::Gone => f.write_str("gone"),
        }
    }
}

/// Returns the number that stands for a table in a source's notes. `quoted` is its name with each part in quotes.
pub(crate) fn table_key(quoted: &str) -> u32 {
    crc32fast::hash(quoted.as_bytes())
}

/// What a source remembers about its tables besides its position.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SourceNotes {
    /// The tables that are set aside, incomplete or gone, by their [keys](table_key).
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    tables: SortedMap<u32, TableState>,
    /// The former and the present name of each column that was renamed since its table's last snapshot, by the table's key.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub(crate) renames: SortedMap<u32, Vec<(String, String)>>,
    #[serde(skip_serializing_if = "ExclusionNotes::is_empty")]
    pub(crate) exclusions: ExclusionNotes,
}

/// What a PostgreSQL source has learned about its excluded columns.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExclusionNotes {
    /// The system identifier of the server in which the OIDs are valid.
    pub(crate) system: u64,
    /// The trail of each entry of `exclude_columns`, by the entry's name with each part in quotes.
    pub(crate) entries: SortedMap<String, Trail>,
    /// The OIDs of the tables that are captured although they look like a copy of one with an excluded column.
    pub(crate) cleared: Vec<u32>,
    /// The excluded names that each of those tables may have. A table that 0.1.3 has cleared has no entry yet.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub(crate) permitted: SortedMap<u32, Vec<String>>,
    /// The columns that each table with an excluded column had before the checkpoint's position, by OID.
    pub(crate) numbers: SortedMap<u32, ColumnNumbers>,
    /// The schemas that `tables` selected as a whole at the last read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) schemas: Vec<String>,
    /// What identifies each cleared or held table without its OID, by that OID.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub(crate) identities: SortedMap<u32, TableIdentity>,
    /// Whether the OIDs of those tables are still those of an earlier server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_moved: bool,
}

/// The facts about a table that survive a dump and a restore.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TableIdentity {
    /// The table's [key](table_key).
    pub(crate) name: u32,
    /// The number of its columns, and the checksum of their names.
    pub(crate) width: usize,
    pub(crate) columns: u32,
}

/// The columns that one entry of `exclude_columns` has led to.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Trail {
    pub(crate) columns: Vec<ExcludedColumn>,
    /// The name and the type's OID of each column of the entry's table. An excluded column has an empty name.
    pub(crate) shape: Vec<(String, u32)>,
    /// The OIDs of the tables that are held back, because they have looked like a copy of the entry's table or were part of it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) held: Vec<u32>,
}

/// The identity of an excluded column, and the names that it had when it was last seen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ExcludedColumn {
    /// The table's OID. It is zero if the table no longer exists.
    pub(crate) oid: u32,
    pub(crate) number: i16,
    /// The table's [key](table_key).
    pub(crate) table: u32,
    pub(crate) name: String,
    /// Whether it is excluded only because it is generated from an excluded column.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_derived: bool,
}

/// The highest number of a table's columns, and the numbers of those that are dropped.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ColumnNumbers {
    pub(crate) last: i16,
    pub(crate) dropped: Vec<i16>,
}

#[cfg(feature = "postgres")]
impl Trail {
    /// Returns the names that are a sign of a copy. Unrelated tables often give their generated columns the same name.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().filter(|it| !it.is_derived).map(|it| &*it.name)
    }
}

impl ExclusionNotes {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl SourceNotes {
    /// Splits a checkpoint into its notes and the source's own bytes. Unreadable notes stay part of the latter.
    pub(crate) fn split(checkpoint: &Checkpoint) -> (Self, &[u8]) {
        let split = || {
            let (len, rest) = checkpoint.0.strip_prefix(MAGIC)?.split_first_chunk()?;
            let (notes, own) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            Some((serde_json::from_slice(notes).ok()?, own))
        };
        split().unwrap_or((Self::default(), &checkpoint.0))
    }

    /// Returns the checkpoint with these notes and the source's `own` bytes. Without notes, every release reads it.
    pub(crate) fn join(&self, own: Vec<u8>) -> Checkpoint {
        if self.tables.is_empty() && self.renames.is_empty() && self.exclusions.is_empty() {
            return Checkpoint(own);
        }
        let notes = serde_json::to_vec(self).expect("the notes have only numbers and strings as keys");
        Checkpoint([MAGIC, &(notes.len() as u32).to_le_bytes(), &notes, &own].concat())
    }

    pub(crate) fn get(&self, key: u32) -> &TableState {
        self.tables.get(&key).unwrap_or(&TableState::Current)
    }

    /// Returns the keys of the tables that are gone.
    pub(crate) fn gone(&self) -> impl Iterator<Item = u32> {
        self.tables.iter().filter(|(_, state)| **state == TableState::Gone).map(|(key, _)| *key)
    }

    pub(crate) fn set(&mut self, key: u32, mut state: TableState) {
        match &mut state {
            TableState::Current | TableState::BeingCopied => return drop(self.tables.remove(&key)),
            TableState::SetAside(cause) | TableState::Incomplete(cause) => {
                cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
            }
            TableState::Gone if self.tables.len() >= GONE_MAX => {
                self.tables.extract_if(.., |_, state| *state == TableState::Gone).next();
            }
            TableState::Gone => {}
        }
        self.tables.insert(key, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        // F-75
        let stored =
            Checkpoint(b"hwts\x01\x2e\0\0\0{\"tables\":{\"1\":\"gone\",\"2\":{\"incomplete\":\"x\"}}}pg".into());
        let mut notes = SourceNotes::default();
        assert_eq!(notes.join(b"pg".into()).0, b"pg");
        notes.set(1, TableState::Gone);
        notes.set(2, TableState::Incomplete("x".into()));
        assert_eq!(notes.join(b"pg".into()), stored);
        assert_eq!(SourceNotes::split(&stored), (notes, &b"pg"[..]));
    }

    #[test]
    fn stored_format_of_exclusions_is_stable() {
        // F-75
        let text = concat!(
            r#"{"exclusions":{"system":1,"entries":{"e":{"columns":[{"oid":2,"number":3,"table":4,"name":"c"}],"#,
            r#""shape":[["id",23],["",25]]}},"cleared":[5],"numbers":{"2":{"last":3,"dropped":[2]}}}}"#
        );
        let stored = Checkpoint([MAGIC, &(text.len() as u32).to_le_bytes(), text.as_bytes()].concat());
        let (notes, own) = SourceNotes::split(&stored);
        assert!(own.is_empty() && !notes.exclusions.is_empty());
        assert_eq!(notes.join(Vec::new()), stored);
    }
}
