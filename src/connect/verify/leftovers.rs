//! Finds the copies of tables that the source has dropped or renamed, or no longer selects.

use std::collections::HashSet;

use crate::common::sorted::CompactSort;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::table_state::TableState;
use crate::connect::verify::copy_state::CopyState;
use crate::connect::verify::database::{Result, SourceDatabase, Table, TargetDatabase};

/// A copy without a source table.
pub(super) struct Leftover {
    pub(super) table: Table,
    pub(super) target: String,
    /// Whether the sink knows that the table is gone. If not, it may yet follow a rename.
    pub(super) is_noted: bool,
}

/// Returns the leftovers among the tables that the pipeline `sink_name` has written from the pipeline `source_name`.
pub(super) fn find(
    (source_name, source): (&str, &mut dyn SourceDatabase),
    (sink_name, database): (&str, &mut dyn TargetDatabase),
) -> Result<Vec<Leftover>> {
    let mut entries = database.entries(None)?;
    entries.retain(|Entry { state, .. }| state.pipeline == sink_name && state.source_pipeline == source_name);
    entries.compact_sort_by_key(|entry| entry.target.clone());
    // The source is read last, so that a table that has just been created is not taken for a leftover.
    let selected = HashSet::<String>::from_iter(source.tables()?.into_iter().map(|table| table.label));
    let mut leftovers = Vec::new();
    for Entry { target, state, .. } in entries {
        let Some([schema, name]) = split(&state.source_table) else { continue };
        let (table, exists) = source.find(&schema, &name)?;
        if !(exists && selected.contains(&table.label)) && CopyState::read(database, &table, &target)?.is_written() {
            leftovers.push(Leftover { table, target, is_noted: state.table_state() == TableState::Gone });
        }
    }
    Ok(leftovers)
}

/// Splits `"schema"."table"`, in whose parts each quote is doubled.
fn split(quoted: &str) -> Option<[String; 2]> {
    let inner = quoted.strip_prefix('"')?.strip_suffix('"')?;
    let is_outside = |at: &usize| inner[..*at].matches('"').count() % 2 == 1;
    let dot = inner.match_indices('.').map(|(at, _)| at).find(is_outside)?;
    let parts = [inner[..dot].strip_suffix('"')?, inner[dot + 1..].strip_prefix('"')?];
    Some(parts.map(|part| part.replace("\"\"", "\"")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::sql::identifier::Quoted;

    #[test]
    fn names_with_quotes_and_dots_are_split() {
        for parts in [["public", "t"], ["a\".\"b", "c.d"], ["\"", "\""], [".", "\".\""]] {
            assert_eq!(split(&format!("{}.{}", Quoted(parts[0]), Quoted(parts[1]))), Some(parts.map(String::from)));
        }
        assert_eq!(split("\"t\""), None);
    }
}
