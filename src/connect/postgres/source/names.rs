//! The names of tables, and the slot and topic names that are derived from other names.

use std::fmt;

use crate::common::types::TopicName;
use crate::connect::postgres::quote::identifier;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::table_state::table_key;

/// The longest name in PostgreSQL, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 63;

/// The exact name of a table. `Display` shows it as a user writes it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::connect::postgres) struct TableName {
    pub(in crate::connect::postgres) schema: String,
    pub(in crate::connect::postgres) table: String,
}

impl TableName {
    /// Returns whether a `request` for a snapshot includes this table.
    pub(super) fn is_requested_as(&self, request: &str) -> bool {
        request.trim() == "*" || Selector::parse(request).is_ok_and(|selector| selector.matches(self))
    }

    /// Parses `table` or `schema.table`. As in SQL, a part without double quotes is folded to lower case.
    pub(in crate::connect::postgres) fn parse(text: &str) -> Result<Self, ConnectorError> {
        split(text).and_then(Self::from_parts).ok_or_else(|| {
            ConnectorError::fatal(format!(
                "{text:?} is not the name of a table; write schema.table, with double quotes around a part that has \
                 capitals or dots"
            ))
        })
    }

    /// Parses `table.column` or `schema.table.column`.
    pub(super) fn parse_column(text: &str) -> Result<(Self, String), ConnectorError> {
        let column = split(text).and_then(|mut parts| parts.pop().map(|column| (parts, column)));
        column.and_then(|(parts, column)| Some((Self::from_parts(parts)?, column))).ok_or_else(|| {
            ConnectorError::fatal(format!("{text:?} is not the name of a column; write schema.table.column"))
        })
    }

    fn from_parts(mut parts: Vec<String>) -> Option<Self> {
        let (table, schema) = (parts.pop()?, parts.pop().unwrap_or_else(|| "public".into()));
        parts.is_empty().then_some(Self { schema, table })
    }

    /// Returns a checksum of the name, which stands for it in checkpoints.
    pub(super) fn checksum(&self) -> u32 {
        table_key(&self.quoted())
    }

    /// Returns the name for use in SQL.
    pub(in crate::connect::postgres) fn quoted(&self) -> String {
        format!("{}.{}", identifier(&self.schema), identifier(&self.table))
    }

    /// Returns the table's own topic, `prefix.schema.table`.
    pub(in crate::connect::postgres) fn topic(&self, prefix: &str) -> String {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '_' | '-');
        let (schema, table) = (replace_others(&self.schema, is_allowed), replace_others(&self.table, is_allowed));
        let is_exact = schema == self.schema && table == self.table;
        make_unique(format!("{prefix}.{schema}.{table}"), is_exact, &self.quoted(), TopicName::LEN_MAX)
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", show(&self.schema), show(&self.table))
    }
}

/// Returns a part of a name as a user writes it.
pub(super) fn show(part: &str) -> String {
    if part.chars().all(is_plain) { part.into() } else { identifier(part) }
}

/// An item of the `tables` option.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::connect::postgres) enum Selector {
    Table(TableName),
    /// `schema.*`
    Schema(String),
}

impl Selector {
    pub(in crate::connect::postgres) fn parse(text: &str) -> Result<Self, ConnectorError> {
        match text.trim().strip_suffix(".*").and_then(split).map(<[String; 1]>::try_from) {
            Some(Ok([schema])) => Ok(Self::Schema(schema)),
            _ => TableName::parse(text).map(Self::Table),
        }
    }

    pub(in crate::connect::postgres) fn matches(&self, name: &TableName) -> bool {
        match self {
            Self::Table(table) => table == name,
            Self::Schema(schema) => *schema == name.schema,
        }
    }
}

/// Splits a name at its dots. Returns `None` if a part is empty or a quote is not closed.
fn split(text: &str) -> Option<Vec<String>> {
    let (mut parts, mut part, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.trim().chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => part.push('"'),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => part.push(character),
            '.' => parts.push(std::mem::take(&mut part)),
            _ => part.push(character.to_ascii_lowercase()),
        }
    }
    parts.push(part);
    (!is_quoted && !parts.iter().any(String::is_empty) && !text.contains('\0')).then_some(parts)
}

/// Returns whether a slot's name may contain the character.
pub(super) fn is_plain(character: char) -> bool {
    matches!(character, 'a'..='z' | '0'..='9' | '_')
}

/// Returns the default name of a pipeline's slot.
pub(super) fn default_slot(pipeline: &str) -> String {
    let plain = replace_others(&pipeline.to_ascii_lowercase(), is_plain);
    make_unique(format!("headwater_{plain}"), plain == pipeline, pipeline, NAME_BYTES_MAX)
}

fn replace_others(name: &str, is_allowed: fn(char) -> bool) -> String {
    name.chars().map(|character| if is_allowed(character) { character } else { '_' }).collect()
}

/// Appends a checksum of `original` to an ASCII name that has lost characters or is too long.
fn make_unique(mut name: String, is_exact: bool, original: &str, length_max: usize) -> String {
    if is_exact && name.len() <= length_max {
        return name;
    }
    name.truncate(length_max - 9);
    format!("{name}_{:08x}", crc32fast::hash(original.as_bytes()))
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::common::sorted::SortedSet;

    #[test]
    fn similar_pipelines_get_different_valid_slots() {
        let long = "a".repeat(199);
        let pipelines = ["a_b", "a.b", "a-b", "A_b", &format!("{long}1"), &format!("{long}2")];
        let slots = SortedSet::from(pipelines.map(default_slot));
        assert_eq!(slots.len(), pipelines.len());
        assert!(slots.iter().all(|slot| slot.len() <= 63 && slot.chars().all(is_plain)), "{slots:?}");
        assert!(slots.contains("headwater_a_b"));
    }

    #[test]
    fn table_names_follow_the_rules_of_sql() {
        assert_eq!(TableName::parse("Orders").unwrap().quoted(), r#""public"."orders""#);
        assert_eq!(TableName::parse(r#""A.b"."c""D""#).unwrap().quoted(), r#""A.b"."c""D""#);
        for bad in ["", "a.", ".a", "a.b.c", "\"a", "a\0"] {
            assert!(TableName::parse(bad).is_err(), "{bad:?}");
        }
        assert_eq!(Selector::parse(r#""A.b".*"#), Ok(Selector::Schema("A.b".into())));
        assert_eq!(Selector::parse(r#"a."*""#), Ok(Selector::Table(TableName::parse(r#"a."*""#).unwrap())));
        assert!(Selector::parse("a.b.*").is_err() && TableName::parse_column("a").is_err());
    }
}
