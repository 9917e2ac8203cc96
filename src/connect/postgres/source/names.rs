//! The names of tables, and the slot and topic names that are derived from other names.

use std::fmt;

use crate::common::types::TopicName;
use crate::connect::error::ConnectorError;
use crate::connect::postgres::quote::identifier;

/// The longest name in PostgreSQL, in bytes.
pub(super) const NAME_BYTES_MAX: usize = 63;

/// The exact name of a table. `Display` shows it as a user writes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TableName {
    pub(super) schema: String,
    pub(super) table: String,
}

impl TableName {
    /// Parses `table` or `schema.table`. As in SQL, a part without double quotes is folded to lower case.
    pub(super) fn parse(text: &str) -> Result<Self, ConnectorError> {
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
        let schema = parts.pop().unwrap_or_else(|| "public".into());
        if is_quoted || !parts.is_empty() || schema.is_empty() || part.is_empty() || text.contains('\0') {
            return Err(ConnectorError::fatal(format!(
                "{text:?} is not the name of a table; write schema.table, with double quotes around a part that has \
                 capitals or dots"
            )));
        }
        Ok(Self { schema, table: part })
    }

    /// Returns the name for use in SQL.
    pub(super) fn quoted(&self) -> String {
        format!("{}.{}", identifier(&self.schema), identifier(&self.table))
    }

    /// Returns the table's own topic, `prefix.schema.table`.
    pub(super) fn topic(&self, prefix: &str) -> String {
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '_' | '-');
        let (schema, table) = (replace_others(&self.schema, is_allowed), replace_others(&self.table, is_allowed));
        let is_exact = schema == self.schema && table == self.table;
        make_unique(format!("{prefix}.{schema}.{table}"), is_exact, &self.quoted(), TopicName::LEN_MAX)
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |part: &str| if part.chars().all(is_plain) { part.into() } else { identifier(part) };
        write!(f, "{}.{}", show(&self.schema), show(&self.table))
    }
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
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn similar_pipelines_get_different_valid_slots() {
        let long = "a".repeat(199);
        let pipelines = ["a_b", "a.b", "a-b", "A_b", &format!("{long}1"), &format!("{long}2")];
        let slots = BTreeSet::from(pipelines.map(default_slot));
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
    }
}
