//! Typed access to the results of catalog queries.

use std::str::FromStr;

use serde::de::DeserializeOwned;

use crate::connect::postgres::connection::Row;
use crate::connect::runtime::error::ConnectorError;

/// The fields of a result row. A null reads as an empty text or list, or as `false`.
pub(super) trait Fields {
    fn text(&self, index: usize) -> &str;

    fn flag(&self, index: usize) -> bool {
        self.text(index) == "t"
    }

    fn parse<T: FromStr>(&self, index: usize) -> Result<T, ConnectorError> {
        let text = self.text(index);
        text.parse().map_err(|_| unexpected(format_args!("the value {text:?}")))
    }

    /// Reads a JSON array.
    fn list<T: DeserializeOwned>(&self, index: usize) -> Vec<T> {
        serde_json::from_str(self.text(index)).unwrap_or_default()
    }
}

impl Fields for Row {
    fn text(&self, index: usize) -> &str {
        self.get(index).and_then(Option::as_deref).unwrap_or_default()
    }
}

/// Returns the row of a query that always has one.
pub(super) fn single(mut rows: Vec<Row>) -> Row {
    rows.pop().unwrap_or_default()
}

/// Returns an SQL array of OIDs.
pub(super) fn oid_array(oids: impl IntoIterator<Item = u32>) -> String {
    format!("'{{{}}}'::oid[]", oids.into_iter().map(|oid| oid.to_string()).collect::<Vec<_>>().join(","))
}

/// Returns the error for something that PostgreSQL never sends.
pub(super) fn unexpected(what: impl std::fmt::Display) -> ConnectorError {
    ConnectorError::fatal(format!("the server sent {what}, which PostgreSQL does not; check what the URL points to"))
}
