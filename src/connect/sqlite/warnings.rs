//! Finds the definitions in a target that make its tables differ from their sources without an error.

use std::collections::HashMap;

use crate::connect::sql::entry::Entry;
use crate::connect::sqlite::database::Database;
use crate::connect::sqlite::syntax::{Token, tokenize};

/// Lists the definitions of the users' tables and triggers, and whether a table's key has a collation.
const DEFINITIONS: &str = "
    SELECT type = 'trigger', name, tbl_name, sql, type = 'table' AND sql LIKE '%COLLATE%' AND EXISTS (
        SELECT 1 FROM pragma_index_list(tbl_name) AS list, pragma_index_xinfo(list.name) AS part
        WHERE list.origin = 'pk' AND part.key AND upper(part.coll) <> 'BINARY')
    FROM sqlite_schema WHERE type IN ('table', 'trigger') AND sql IS NOT NULL AND name NOT GLOB 'headwater:*'";

/// Returns a message for each such definition. A trigger that writes only other tables is not reported.
pub(super) fn warnings(database: &Database, entries: &[&Entry]) -> rusqlite::Result<Vec<String>> {
    let copies = HashMap::<_, _>::from_iter(entries.iter().map(|entry| (entry.target.to_ascii_lowercase(), *entry)));
    let (mut query, mut warnings) = (database.connection.prepare_cached(DEFINITIONS)?, Vec::new());
    for row in query.query_map([], |row| <(bool, String, String, String, bool)>::try_from(row))? {
        let (is_trigger, name, table, sql, has_collated_key) = row?;
        let Some(entry) = copies.get(&table.to_ascii_lowercase()) else { continue };
        let tokens = tokenize(&sql);
        if is_trigger && changes_copy(&tokens, &copies) {
            warnings.push(format!(
                "the trigger {name:?} changes copied rows, so the copy may differ from its source; drop the trigger"
            ));
        }
        if !is_trigger && resolves_conflicts(&tokens) {
            warnings.push(format!(
                "an ON CONFLICT clause of the table {table:?} can drop or change rows without an error; remove the clause"
            ));
        }
        // A SQLite source may have the same collation.
        if has_collated_key && entry.columns.as_ref().is_none_or(|source| source.affinities.is_empty()) {
            warnings.push(format!(
                "the key of the table {table:?} has a collation, so different keys of its source can share one row; remove it"
            ));
        }
    }
    Ok(warnings)
}

/// Returns whether a trigger skips a change, adds or deletes rows of a copy, or sets a column that comes from the source.
fn changes_copy(tokens: &[Token<'_>], copies: &HashMap<String, &Entry>) -> bool {
    let copy = |name: &Token<'_>| copies.get(&name.unquoted().to_ascii_lowercase());
    (0..tokens.len()).any(|at| match &tokens[at..] {
        [raise, _, ignore, ..] if raise.is("RAISE") => ignore.is("IGNORE"),
        [into, table, ..] if into.is("INTO") => copy(table).is_some(),
        [delete, from, table, ..] if delete.is("DELETE") && from.is("FROM") => copy(table).is_some(),
        [table, set, rest @ ..] if set.is("SET") => {
            copy(table).and_then(|it| it.columns.as_ref()).is_some_and(|source| {
                let statement = rest.split(|token| token.is(";")).next().unwrap_or_default();
                let is_assigned = |name: &str| {
                    statement.iter().enumerate().any(|(at, token)| {
                        token.names(name)
                            && (at == 0 || statement[at - 1].is(","))
                            && statement.get(at + 1).is_some_and(|it| it.is("="))
                    })
                };
                statement.first().is_some_and(|it| it.is("("))
                    || source.columns.iter().any(|(name, _)| is_assigned(name))
            })
        }
        _ => false,
    })
}

/// Returns whether a table has a constraint that replaces or ignores rows. That of the primary key does not count, because
/// the sink never inserts a key that exists.
fn resolves_conflicts(tokens: &[Token<'_>]) -> bool {
    let mut is_key = false;
    tokens.windows(2).any(|it| {
        is_key = it[0].is("PRIMARY") || is_key && !["UNIQUE", "NULL", "CHECK"].iter().any(|word| it[0].is(word));
        !is_key && it[0].is("CONFLICT") && (it[1].is("REPLACE") || it[1].is("IGNORE"))
    })
}
