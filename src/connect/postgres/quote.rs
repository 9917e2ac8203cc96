//! Quoting of names and text for SQL statements.

/// Quotes the name of a schema, table or column.
pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a string. The session has `standard_conforming_strings` on, so a backslash is an ordinary character.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}
