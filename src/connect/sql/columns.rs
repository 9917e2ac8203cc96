//! The header that describes the table of a change event.

use crate::connect::sql::identifier::check_name;
use crate::connect::sql::row::parse_object;

/// The name of the header. Its value is the same for many records, so a sink compares the bytes before it parses them.
pub(crate) const COLUMNS_HEADER: &str = "hw-columns";

/// The columns of a source table.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Deserialize)]
pub(crate) struct Columns {
    /// The names of the key columns. It is empty for a table without a key.
    #[serde(default)]
    pub(crate) key: Vec<String>,
    /// Each column's name and PostgreSQL type. A type is unchecked input, and must not be copied into SQL.
    pub(crate) columns: Vec<(String, String)>,
    /// Each column's affinity, if the source is a SQLite table.
    #[cfg(feature = "sqlite")]
    #[serde(default)]
    pub(crate) affinities: Vec<String>,
}

impl Columns {
    /// Parses the header's value. Every name passes [`check_name`], and every key column is one of the columns.
    pub(crate) fn parse(header: &[u8]) -> Result<Self, String> {
        let invalid = |cause| format!("the header {COLUMNS_HEADER} is invalid: {cause}");
        let parsed: Self = parse_object(header).map_err(invalid)?;
        parsed.columns.iter().try_for_each(|(name, _)| check_name("column", name)).map_err(invalid)?;
        match parsed.key.iter().find(|name| parsed.type_of(name).is_none()) {
            Some(name) => Err(invalid(format!("its key {name:?} is not one of its columns"))),
            None => Ok(parsed),
        }
    }

    /// Returns the type of the column `name`.
    pub(crate) fn type_of(&self, name: &str) -> Option<&str> {
        self.columns.iter().find(|(column, _)| column == name).map(|(_, kind)| kind.as_str())
    }
}
