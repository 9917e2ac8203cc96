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

/// Returns a message for each such definition. A trigger that writes only other tables, such as a search index, is none.
pub(super) fn warnings(database: &Database, entries: &[&Entry]) -> rusqlite::Result<Vec<String>> {
    let copies = HashMap::<_, _>::from_iter(entries.iter().map(|entry| (entry.target.to_ascii_lowercase(), *entry)));
    let is_copy = |name: &Token<'_>| copies.contains_key(&name.unquoted().to_ascii_lowercase());
    let (mut query, mut warnings) = (database.connection.prepare_cached(DEFINITIONS)?, Vec::new());
    for row in query.query_map([], |row| <(bool, String, String, String, bool)>::try_from(row))? {
        let (is_trigger, name, table, sql, has_collated_key) = row?;
        let Some(entry) = copies.get(&table.to_ascii_lowercase()) else { continue };
        let tokens = tokenize(&sql);
        let has = |is_match: &dyn Fn(&[Token<'_>]) -> bool| tokens.windows(3).any(is_match);
        let changes_copy = |it: &[Token<'_>]| {
            it[0].is("RAISE") && it[2].is("IGNORE")
                || (it[1].is("INTO") || it[0].is("DELETE") && it[1].is("FROM")) && is_copy(&it[2])
                || is_copy(&it[0]) && it[1].is("SET")
        };
        if is_trigger && has(&changes_copy) {
            warnings.push(format!(
                "the trigger {name:?} changes copied rows, so the copy may differ from its source; drop the trigger"
            ));
        }
        // The sink never inserts a key that exists.
        let drops_rows =
            |it: &[Token<'_>]| !it[0].is("KEY") && it[2].is("CONFLICT") && (it[3].is("REPLACE") || it[3].is("IGNORE"));
        if !is_trigger && tokens.windows(4).any(drops_rows) {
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
