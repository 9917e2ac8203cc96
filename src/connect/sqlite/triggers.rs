//! The SQL that writes a captured table's changes and rows to the table of changes.
//!
//! The triggers run in the application's connections, with its version of SQLite. They therefore copy the values as
//! they are and use no function: SQLite has none for base64, and not every version prints a REAL exactly. They use no
//! conflict clause either, because that of the application's statement would override it.
//!
//! A trigger reads the row from the table and not from `NEW`. One of the application's own triggers, such as one that
//! sets `updated_at`, may have run first and changed the row again, and the last event must have the last values.
//!
//! `OR REPLACE` deletes the rows that are in its way without running their triggers. A BEFORE trigger notes the keys of
//! such rows in the table `displaced`, and the AFTER trigger reports those that are gone.

use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::layout::{Index, Layout};
use crate::connect::sqlite::outbox::STEP_ROWS;

/// The statements for one layout.
#[derive(Debug)]
pub(super) struct Statements<'a> {
    pub(super) layout: &'a Layout,
    pub(super) id: i64,
    /// The start of the names of the pipeline's tables and triggers.
    pub(super) prefix: &'a str,
}

impl Statements<'_> {
    /// Returns the name of one of this layout's tables or triggers.
    pub(super) fn name(&self, part: &str) -> String {
        format!("{}{}:{part}", self.prefix, self.id)
    }

    fn quoted(&self, part: &str) -> String {
        Quoted(&self.name(part)).to_string()
    }

    fn changes(&self) -> String {
        Quoted(&format!("{}changes", self.prefix)).to_string()
    }

    /// Returns the statements that create the triggers and their table, as `sqlite_schema` stores them.
    pub(super) fn definitions(&self) -> Vec<String> {
        let (table, displaced) = (Quoted(&self.layout.table), self.quoted("displaced"));
        let trigger = |when: &str, body: String| {
            let name = self.quoted(&when.to_ascii_lowercase().replace(' ', "_"));
            format!("CREATE TRIGGER {name} {when} ON {table} BEGIN {body} END")
        };
        let [old, new, current] = ["OLD", "NEW", "t"].map(|row| self.key_of(row));
        let is_gone = |key: &[String]| format!("NOT EXISTS (SELECT 1 FROM {table} AS t WHERE {})", self.has_key(key));
        let (mut definitions, mut report) = (Vec::new(), String::new());
        if !self.layout.unique.is_empty() {
            let note = |except: &str| {
                let by_index = self.layout.unique.iter().map(|index| {
                    let (keys, conflicts) = (current.join(", "), conflicts_with_new(index));
                    format!(" INSERT INTO {displaced} SELECT {keys} FROM {table} AS t WHERE {conflicts}{except};")
                });
                format!("DELETE FROM {displaced} WHERE 1;{}", by_index.collect::<String>())
            };
            definitions.push(self.create_key_table("displaced"));
            definitions.push(trigger("BEFORE INSERT", note("")));
            definitions.push(trigger("BEFORE UPDATE", note(&format!(" AND NOT ({})", self.has_key(&old)))));
            let noted: Vec<_> = (0..old.len()).map(|at| format!("d.v{at}")).collect();
            let (deletes, is_gone) = (self.log("d", &noted), is_gone(&noted));
            report = format!("{deletes} FROM (SELECT DISTINCT * FROM {displaced}) AS d WHERE {is_gone}; ");
        }
        let log_new = |op, key| format!("{report}{} WHERE {};", self.log_rows(op, key), self.has_key(&new));
        let log_old = format!("{} WHERE {}", self.log("d", &old), is_gone(&old));
        definitions.push(trigger("AFTER INSERT", log_new("c", &current)));
        definitions.push(trigger("AFTER UPDATE", format!("{} {log_old} AND {};", log_new("u", &old), is_gone(&new))));
        definitions.push(trigger("AFTER DELETE", format!("{log_old};")));
        definitions
    }

    /// Returns the statement that creates a table with a column for each of the key's.
    pub(super) fn create_key_table(&self, part: &str) -> String {
        format!("CREATE TABLE {} ({})", self.quoted(part), value_columns(self.layout.key.len()))
    }

    /// Returns the statement that tells sinks to empty the table.
    pub(super) fn log_truncate(&self) -> String {
        format!("INSERT INTO {} (layout, op) VALUES ({}, 't')", self.changes(), self.id)
    }

    /// Returns the statement that copies the next rows of the snapshot: the first, or those after the table `cursor`.
    pub(super) fn copy(&self, has_cursor: bool) -> String {
        let (key, cursor) = (self.key_of("t"), self.quoted("cursor"));
        let collated = |values: Vec<String>| {
            let pairs = values.iter().zip(&self.layout.key);
            pairs.map(|(value, (_, collation))| format!("{value} COLLATE {}", Quoted(collation))).collect::<Vec<_>>()
        };
        let mut conditions: Vec<_> = key.iter().map(|column| format!("{column} IS NOT NULL")).collect();
        if has_cursor {
            // The `+` removes the column's affinity, with which SQLite would seek only the key's first column.
            let last = collated((0..key.len()).map(|at| format!("(SELECT +v{at} FROM {cursor})")).collect());
            conditions.insert(0, format!("({}) > ({})", key.join(", "), last.join(", ")));
        }
        let (rows, conditions, order) = (self.log_rows("r", &key), conditions.join(" AND "), collated(key).join(", "));
        format!("{rows} WHERE {conditions} ORDER BY {order} LIMIT {STEP_ROWS}")
    }

    /// Returns the statements that set the table `cursor` to the key that [`copy`](Self::copy) has copied last.
    pub(super) fn move_cursor(&self) -> [String; 2] {
        let (cursor, key, changes) = (self.quoted("cursor"), value_columns(self.layout.key.len()), self.changes());
        [
            format!("DELETE FROM {cursor}"),
            format!("INSERT INTO {cursor} SELECT {key} FROM {changes} ORDER BY id DESC LIMIT 1"),
        ]
    }

    /// Returns the start of a statement that logs `values`.
    fn log(&self, op: &str, values: &[String]) -> String {
        let (changes, columns, id) = (self.changes(), value_columns(values.len()), self.id);
        format!("INSERT INTO {changes} (layout, op, {columns}) SELECT {id}, '{op}', {}", values.join(", "))
    }

    /// Returns the start of a statement that logs `old_key` and the rows of the table, which it calls `t`.
    fn log_rows(&self, op: &str, old_key: &[String]) -> String {
        let row = self.layout.columns.iter().map(|(name, _)| format!("t.{}", Quoted(name)));
        let values: Vec<_> = old_key.iter().cloned().chain(row).collect();
        format!("{} FROM {} AS t", self.log(op, &values), Quoted(&self.layout.table))
    }

    fn key_of(&self, row: &str) -> Vec<String> {
        self.layout.key.iter().map(|(name, _)| format!("{row}.{}", Quoted(name))).collect()
    }

    /// Returns the condition that `t` has exactly `key`. The index's own collation finds the row.
    fn has_key(&self, key: &[String]) -> String {
        let parts = self.layout.key.iter().zip(key).map(|((name, collation), value)| {
            let equals = |collation| format!("t.{} IS {value} COLLATE {}", Quoted(name), Quoted(collation));
            if collation == "BINARY" {
                equals("BINARY")
            } else {
                format!("{} AND {}", equals(collation), equals("BINARY"))
            }
        });
        parts.collect::<Vec<_>>().join(" AND ")
    }
}

/// Returns the condition that `t` and `NEW` have the same entry in `index`.
fn conflicts_with_new(index: &Index) -> String {
    let parts =
        index.iter().map(|(name, collation)| format!("t.{0} = NEW.{0} COLLATE {1}", Quoted(name), Quoted(collation)));
    parts.collect::<Vec<_>>().join(" AND ")
}

fn value_columns(count: usize) -> String {
    (0..count).map(|at| format!("v{at}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A step that sought only the key's first column would make the snapshot quadratic in the rows that share it.
    #[test]
    fn snapshot_step_seeks_the_whole_key() {
        let key = [("a", "NOCASE"), ("b", "BINARY")].map(|(name, collation)| (name.into(), collation.into())).into();
        let layout = Layout { table: "t".into(), columns: Vec::new(), key, unique: Vec::new() };
        let statements = Statements { layout: &layout, id: 1, prefix: "" };
        let database = rusqlite::Connection::open_in_memory().unwrap();
        let tables = "CREATE TABLE t (a TEXT, b INT, PRIMARY KEY (a COLLATE NOCASE, b));
                      CREATE TABLE changes (layout, op, v0, v1);";
        database.execute_batch(&(tables.to_owned() + &statements.create_key_table("cursor"))).unwrap();
        let explain = format!("EXPLAIN QUERY PLAN {}", statements.copy(true));
        let plan: String = database.query_row(&explain, [], |row| row.get(3)).unwrap();
        assert!(plan.contains("((a,b)>(?,?))"), "{plan}");
    }
}
