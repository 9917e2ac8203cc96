//! Quoting of names and text for SQL statements.

use crate::connect::sql::identifier::Quoted;

/// Quotes the name of a schema, table or column.
pub(super) fn identifier(name: &str) -> String {
    Quoted(name).to_string()
}

/// Quotes a string. The session has `standard_conforming_strings` on, so a backslash is an ordinary character.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
