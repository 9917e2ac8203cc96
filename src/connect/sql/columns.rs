//! The header that describes the table of a change event.

pub(crate) use crate::connect::runtime::position::COLUMNS_HEADER;
use crate::connect::sql::identifier::check_name;
use crate::connect::sql::row::{Row, parse_object};

/// The columns of a source table.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Columns {
    /// The names of the key columns. It is empty for a table without a key.
    #[serde(default)]
    pub(crate) key: Vec<String>,
    /// Each column's name and PostgreSQL type. A type is unchecked input, and must not be copied into SQL.
    pub(crate) columns: Vec<(String, String)>,
    /// Each column's affinity, if the source is a SQLite table.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) affinities: Vec<String>,
    /// The names of the columns that the source database computes from others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) generated: Vec<String>,
    /// The identity of the source database.
    pub(crate) origin: Option<String>,
    /// Whether the source takes snapshots, so that a copy is complete only from a `t` on.
    #[serde(default)]
    pub(crate) snapshot: bool,
    /// Whether a snapshot is under way between the changes, so that a copy may lack the row of a change.
    #[serde(default)]
    pub(crate) copying: bool,
    /// Whether the table was changed in a way that sends no rows, so that a new snapshot will follow.
    #[serde(default)]
    pub(crate) stale: bool,
    /// Whether the table has no key, so that a change affects one of the rows that equal its `before`.
    #[serde(default)]
    pub(crate) keyless: bool,
    /// The schema and name of each captured table that this one inherits from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) inherits: Vec<(String, String)>,
    /// The former and the present name of each column that was renamed. Only a source that takes snapshots sends these. It
    /// leaves out `snapshot` then, so that a sink of an earlier release keeps the old column and reports it.
    #[serde(default, skip_serializing)]
    pub(crate) renamed: Vec<(String, String)>,
    /// The table's former schema and name, and a text that tells this rename from others.
    #[serde(default, skip_serializing)]
    pub(crate) renamed_from: Option<(String, String, String)>,
    /// The table's present schema and name, after such a rename. A transform may have changed the event's.
    #[serde(default, skip_serializing)]
    pub(crate) renamed_to: Option<(String, String)>,
}

#[derive(serde::Deserialize)]
struct WithFill<'a> {
    #[serde(borrow)]
    fill: Option<Row<'a>>,
}

impl Columns {
    /// Parses the header's value. Every name is empty or passes [`check_name`], and every key column is one of the columns.
    pub(crate) fn parse(header: &[u8]) -> Result<Self, String> {
        let invalid = |cause| format!("the header {COLUMNS_HEADER} is invalid: {cause}");
        let mut parsed: Self = parse_object(header).map_err(invalid)?;
        parsed.snapshot |= !parsed.renamed.is_empty();
        // SQLite allows an empty name. A target refuses it when it defines the table, which concerns only that table.
        let mut names = parsed.columns.iter().map(|(name, _)| name).filter(|name| !name.is_empty());
        names.try_for_each(|name| check_name("column", name)).map_err(invalid)?;
        match parsed.key.iter().find(|name| parsed.type_of(name).is_none()) {
            Some(name) => Err(invalid(format!("its key {name:?} is not one of its columns"))),
            None => Ok(parsed),
        }
    }

    /// Parses the header's `fill`: the values that existing rows have in new columns.
    pub(super) fn parse_fill(header: &[u8]) -> Result<Row<'_>, String> {
        let parsed = parse_object(header).map_err(|cause| format!("the header {COLUMNS_HEADER} is invalid: {cause}"));
        parsed.map(|WithFill { fill }| fill.unwrap_or_default())
    }

    /// Returns whether `other` has the same key and columns.
    pub(super) fn has_shape_of(&self, other: &Self) -> bool {
        (&self.key, &self.columns, &self.affinities) == (&other.key, &other.columns, &other.affinities)
    }

    /// Returns the names of the columns that tell rows apart: the key, or all if there is none.
    pub(crate) fn identity(&self) -> impl Iterator<Item = &str> {
        let all = if self.key.is_empty() { &self.columns[..] } else { &[] };
        self.key.iter().chain(all.iter().map(|(name, _)| name)).map(String::as_str)
    }

    /// Returns the names of the columns that `other` lacks.
    pub(super) fn names_not_in(&self, other: &Self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|(name, _)| name.as_str()).filter(|name| other.type_of(name).is_none())
    }

    /// Returns the type of the column `name`.
    pub(crate) fn type_of(&self, name: &str) -> Option<&str> {
        self.columns.iter().find(|(column, _)| column == name).map(|(_, kind)| kind.as_str())
    }
}
