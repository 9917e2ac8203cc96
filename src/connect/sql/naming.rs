//! The names of source tables, and the rules that give each one a target of its own.

use crate::connect::sql::identifier::Quoted;

/// The database, schema and name of a source table. The first two are empty if its events have none.
pub(crate) type SourceTable = [String; 3];

/// Source tables, each with the name of its target.
#[derive(Clone, Debug, Default)]
pub(crate) struct Renames(Vec<(String, String)>);

impl Renames {
    /// Adds a rename of `from`, which is `table`, `schema.table` or `database.schema.table`.
    pub(crate) fn add(&mut self, from: String, to: String) {
        self.0.retain(|(known, _)| *known != from);
        self.0.push((from, to));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the user has renamed a table to its own schema and name, which confirms that its target is in another database.
    pub(crate) fn keeps_name(&self, source @ [_, schema, table]: &SourceTable) -> bool {
        self.get(source).is_some_and(|to| to == format!("{schema}.{table}"))
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = &String> {
        self.0.iter().map(|(_, to)| to)
    }

    /// Returns the target that the most specific rename gives to a table.
    pub(crate) fn get(&self, source: &SourceTable) -> Option<&str> {
        names_of(source).iter().find_map(|name| self.0.iter().find(|(from, _)| from == name)).map(|(_, to)| to.as_str())
    }
}

/// The source tables whose targets a sink may empty, although it has not written their rows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replaced(pub(crate) Vec<String>);

impl Replaced {
    pub(crate) fn has(&self, source: &SourceTable) -> bool {
        self.0.iter().any(|name| name == "*" || names_of(source).contains(name))
    }
}

/// Returns the name by which a source knows a table.
pub(crate) fn quoted_name(schema: &str, table: &str) -> String {
    if schema.is_empty() { Quoted(table).to_string() } else { format!("{}.{}", Quoted(schema), Quoted(table)) }
}

/// Returns the names by which an option can refer to a table, the most specific first.
fn names_of([db, schema, table]: &SourceTable) -> [String; 3] {
    [format!("{db}.{schema}.{table}"), format!("{schema}.{table}"), table.clone()]
}

/// The start of the names of the tables into which the sinks load snapshots.
pub(crate) const STAGING_PREFIX: &str = "headwater_staging_";

/// Returns the name of the table into which a snapshot of `table` is loaded.
pub(crate) fn staging_name(table: &str) -> String {
    format!("{STAGING_PREFIX}{:016x}", siphasher::sip::SipHasher24::new().hash(table.as_bytes()))
}

/// The start of the names under which a sink sets aside the tables whose own names the target cannot have.
pub(super) const UNNAMED_PREFIX: &str = "headwater_unnamed_";

/// Returns the name under which a sink sets such a table aside. It creates no table of that name.
pub(super) fn substitute_name(source: &SourceTable) -> String {
    staging_name(&rename_key(source)).replace(STAGING_PREFIX, UNNAMED_PREFIX)
}

/// Returns the message for a second source table that wants `target`. Each would overwrite and truncate the other's rows.
pub(super) fn shared_target(target: &str, owner: &str, source: &SourceTable) -> String {
    let name = rename_key(source);
    format!(
        "the table {target} is a copy of {owner}, so it cannot also copy {name}; give {name:?} another target with the \
         sink's `rename_table` (`rename_tables` in a pipeline file), or, if it replaces the first, drop the target"
    )
}

/// Returns the message for two source tables to which a transform gives one name.
pub(super) fn merged_tables(target: &str, owner: &str, source: &str) -> String {
    format!(
        "the table {target} is a copy of {owner}, so it cannot also copy {source}, whose snapshots would erase the other rows; \
         let the transform give each table a name of its own, or, if {source} replaces the first, drop the target"
    )
}

/// Returns the message for a table that has the names of the one that `target` copies, but is in another database.
pub(super) fn second_origin(target: &str, owner: &str, origin: &str, source: &SourceTable) -> String {
    let name = rename_key(source);
    format!(
        "the table {target} is a copy of {name} in the database {owner}, so it cannot also copy the table of that name in \
         {origin}; give each server a sink of its own, and {name:?} another target there with `rename_table`, or, if the \
         new server replaces the first, drop the target"
    )
}

/// Returns the message for a table that a second pipeline captures. Servers that were cloned have the same identifiers.
pub(super) fn second_pipeline(target: &str, owner: &str, pipeline: &str, source: &SourceTable) -> String {
    let name = rename_key(source);
    format!(
        "the table {target} is a copy of {name} from the pipeline {owner:?}, so it cannot also copy that table from \
         {pipeline:?}, which may read a clone of the server; give each source a sink of its own, and {name:?} another target \
         there with `rename_table`, or, if {pipeline:?} replaces {owner:?}, delete the target's row from headwater_tables, \
         and list the table in `replace_tables`"
    )
}

/// Returns the most specific name by which a rename can refer to a table.
pub(super) fn rename_key(source: &SourceTable) -> String {
    let parts: Vec<_> = source.iter().rev().take_while(|part| !part.is_empty()).map(String::as_str).collect();
    parts.into_iter().rev().collect::<Vec<_>>().join(".")
}
