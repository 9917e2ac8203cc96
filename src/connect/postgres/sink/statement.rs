//! The SQL that applies one kind of change to one table.

use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::sink::table::{Table, TableName};

/// What a change does to its row.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Action {
    /// Adds the row, or replaces the one with the same key.
    #[default]
    Insert,
    /// Changes the row, or adds it if it is missing and the change has all of its values.
    Update {
        changes_key: bool,
        is_partial: bool,
    },
    Delete,
}

/// Everything about a change except its values.
///
/// The values follow in this order: the `written` columns; then, except for an insert, the old `key`; then the new `key`
/// if it changes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Shape {
    pub(super) action: Action,
    pub(super) written: Vec<usize>,
    pub(super) key: Vec<usize>,
    /// Whether the table has no key, so that `key` is the whole old row and may match several rows.
    pub(super) is_keyless: bool,
}

/// The SQL for a [`Shape`].
#[derive(Debug)]
pub(super) struct Statement {
    pub(super) shape: Shape,
    pub(super) table: TableName,
    /// A copy of [`Table::isolated_oid`].
    pub(super) isolated_oid: Option<u32>,
    pub(super) sql: String,
    pub(super) parameter_types: Vec<u32>,
    /// A `COPY` that has the same effect as `sql` for many rows, or fails.
    pub(super) copy: Option<String>,
    /// Why the change is a bad record if the statement finds no row.
    pub(super) if_missing: Option<&'static str>,
}

impl Statement {
    pub(super) fn new(table: &Table, shape: Shape) -> Self {
        let Table { name, only, .. } = table;
        let Shape { action, written, key, is_keyless } = &shape;
        let column = |index: usize| identifier(&table.columns[index].name);
        let names = |columns: &[usize]| join(columns.iter().map(|&index| column(index)), ", ");
        let values = join((1..=written.len()).map(|number| format!("${number}")), ", ");
        let insert = match written[..] {
            [] => format!("INSERT INTO {name} SELECT"),
            _ => format!("INSERT INTO {name} ({}) OVERRIDING SYSTEM VALUE SELECT {values}", names(written)),
        };
        let assignable = written.iter().zip(1..).filter(|&(&index, _)| !table.columns[index].is_fixed);
        let assignments = join(assignable.map(|(&index, number)| format!("{} = ${number}", column(index))), ", ");
        // Returns the condition for the key whose values follow the first `skipped` parameters.
        let condition = |skipped: usize| {
            let terms = key.iter().zip(skipped + 1..).map(|(&index, number)| match is_keyless {
                // Some types have no `=`, and for others it is true of values that differ, such as 1.0 and 1.00.
                true => format!(
                    "{}::text IS NOT DISTINCT FROM ${number}::{}::text",
                    column(index),
                    table.columns[index].type_name
                ),
                false => format!("{} = ${number}", column(index)),
            });
            match (is_keyless, join(terms, " AND ")) {
                (true, terms) => {
                    format!("(tableoid, ctid) = (SELECT tableoid, ctid FROM {only} WHERE {terms} LIMIT 1)")
                }
                (false, terms) => terms,
            }
        };
        let update = |condition: String| match assignments.as_str() {
            "" => format!("SELECT 1 FROM {only} WHERE {condition}"),
            _ => format!("UPDATE {only} SET {assignments} WHERE {condition} RETURNING 1"),
        };

        let (sql, key_count) = match *action {
            Action::Insert if key.is_empty() => (insert, 0),
            Action::Insert if assignments.is_empty() => {
                (format!("{insert} ON CONFLICT ({}) DO NOTHING", names(key)), 0)
            }
            Action::Insert => (format!("{insert} ON CONFLICT ({}) DO UPDATE SET {assignments}", names(key)), 0),
            Action::Update { changes_key, is_partial } => {
                let old = condition(written.len());
                let mut steps = format!("WITH found AS ({})", update(old.clone()));
                let mut found = "TABLE found";
                if changes_key {
                    // The source has no other row at the new key, but the target can: SQLite's `UPDATE OR REPLACE` deletes
                    // it without an event. The count makes the server delete it before the update.
                    let new = condition(written.len() + key.len());
                    steps = format!(
                        "WITH displaced AS (DELETE FROM {only} WHERE {new} AND NOT ({old}) \
                         AND EXISTS (SELECT FROM {only} WHERE {old}) RETURNING 1), found AS ({})",
                        update(format!("{old} AND (SELECT count(*) FROM displaced) >= 0"))
                    );
                    // A foreign key with ON UPDATE CASCADE has moved the row already, or the change is a repetition.
                    let condition = format!("{new} AND NOT EXISTS (TABLE found)");
                    steps = format!("{steps}, moved AS ({})", update(condition));
                    found = "TABLE found UNION ALL TABLE moved";
                }
                // A trigger can skip the update of a row that exists. The last branch runs only if the others are empty.
                let found = format!("{found} UNION ALL SELECT 1 FROM {only} WHERE {old} LIMIT 1");
                let end =
                    if is_partial || *is_keyless { found } else { format!("{insert} WHERE NOT EXISTS ({found})") };
                (format!("{steps} {end}"), 1 + usize::from(changes_key))
            }
            Action::Delete => (format!("DELETE FROM {only} WHERE {}", condition(0)), 1),
        };
        let parameters = written.iter().chain(std::iter::repeat_n(key, key_count).flatten());
        let parameter_types = parameters.map(|&index| table.columns[index].type_oid).collect();
        let copy = (*action == Action::Insert && !written.is_empty() && !table.has_rules)
            .then(|| format!("COPY {name} ({}) FROM STDIN", names(written)));
        let if_missing = match action {
            _ if *is_keyless => {
                Some("the table has no key, and no row equals the change's old row; take a new snapshot")
            }
            Action::Update { is_partial: true, .. } => {
                Some("the updated row is missing, and the change lacks its unchanged values; take a new snapshot")
            }
            _ => None,
        };
        Self { shape, table: name.clone(), isolated_oid: table.isolated_oid, sql, parameter_types, copy, if_missing }
    }
}

pub(super) fn join(parts: impl Iterator<Item = String>, separator: &str) -> String {
    parts.collect::<Vec<_>>().join(separator)
}
