//! The SQL that writes a captured table's changes and rows to the table of changes.
//!
//! The triggers run in the application's connections, with its version of SQLite. They therefore copy the values as
//! they are and use no function: SQLite has none for base64, and not every version prints a REAL exactly. They use no
//! conflict clause either, because that of the application's statement would override it.
//!
//! A trigger reads the row from the table and not from `NEW`. One of the application's own triggers, such as one that
//! sets `updated_at`, may have run first and changed the row again, and the last event must have the last values.
//!
//! `OR REPLACE` deletes the rows that are in its way without running their triggers. The table `suspects` has the keys of
//! rows that may go in that way, each once. A key leaves it only when its delete is logged, or when the source has seen
//! the row between two transactions, so a nested write cannot make the triggers forget one.
//!
//! - A BEFORE trigger adds the rows that conflict with the new row.
//! - The AFTER trigger logs a delete for those of the latest suspects that are gone, before it logs the new row. It
//!   cannot afford to check all: `OR IGNORE` and upserts leave many that are alive.
//! - A nested write can bring a row into conflict after the BEFORE trigger has run. Where nested writes are possible, every
//!   written row is therefore a suspect, at the old end of the table.
//! - The source checks the remaining suspects before it reads changes.
//!
//! A migration may drop a column while the source is stopped, and the application's writes must go on. The triggers
//! therefore read the optional columns from a natural join with the empty table `nulls`, which has columns of the same
//! names. If the table loses one, its name refers to that of `nulls`. The last column has a guard that keeps it from being
//! dropped: if it were added again, nothing would show that its values are gone. Any other would come back in a new place.

use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::layout::Layout;
use crate::connect::sqlite::outbox::STEP_ROWS;
use crate::connect::sqlite::uniqueness::{Input, Term, UniqueIndex};

/// The most suspects of a table that the source checks again and again, instead of removing them with a write.
const SUSPECTS_MAX: i64 = 4096;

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

    /// Returns the statements that create the triggers and their tables, as `sqlite_schema` stores them.
    pub(super) fn definitions(&self) -> Vec<String> {
        let (suspects, key_columns) = (self.quoted("suspects"), value_columns(self.layout.key.len()));
        let mut all = vec![
            self.create_key_table("suspects"),
            format!("CREATE INDEX {} ON {suspects} ({key_columns})", self.quoted("suspects_by_key")),
        ];
        all.extend(self.create_new_row_table());

        let [old, new, current] = ["OLD", "NEW", "t"].map(|row| self.key_of(row));
        let indexes = &self.layout.uniqueness.indexes;
        if !indexes.is_empty() {
            all.push(self.before_trigger("BEFORE INSERT", indexes.iter().map(|index| self.conflicts_with_new(index))));
        }
        let key_index = UniqueIndex::of_columns(&self.layout.key);
        let conflicts = indexes.iter().chain(Some(&key_index).filter(|key| !indexes.contains(key)));
        let others =
            conflicts.map(|index| format!("{} AND NOT ({})", self.conflicts_with_new(index), self.has_key(&old)));
        all.push(self.before_trigger("BEFORE UPDATE", others));

        let (is_old_gone, is_new_gone, is_new) = (self.is_gone(&old), self.is_gone(&new), self.has_key(&new));
        let forget_old = format!("DELETE FROM {suspects} WHERE {} AND {is_old_gone};", is_suspect(&old));
        let log_old = format!("{} WHERE {is_old_gone}", self.log("d", &old));
        let (mut report, mut suspect_new) = (String::new(), String::new());
        if !indexes.is_empty() {
            let gone = format!("{} AND {}", self.is_recent("rowid"), self.is_gone(&self.suspect_key()));
            report = format!("{}; DELETE FROM {suspects} WHERE {gone};", self.log_suspects(&gone));
        }
        if self.layout.has_nested_writes {
            suspect_new = format!(
                "INSERT INTO {suspects} (rowid, {key_columns}) SELECT (SELECT min(rowid) - 1 FROM {suspects}), {} \
                 WHERE NOT EXISTS (SELECT 1 FROM {suspects} WHERE {}) AND NOT {is_new_gone};",
                new.join(", "),
                is_suspect(&new)
            );
        }
        // An update that takes the key of another row deletes that row first.
        let keeps_key = old.iter().zip(&new).map(|(old, new)| format!("{old} IS {new} COLLATE BINARY"));
        let keeps_key = keeps_key.collect::<Vec<_>>().join(" AND ");
        let log_replaced = self.log_suspects(&format!("NOT ({keeps_key}) AND {}", is_suspect(&new)));
        // A nested write may have given the old key to another row, which a sink must not move.
        let moved =
            old.iter().zip(&current).map(|(old, new)| format!("CASE WHEN {is_old_gone} THEN {old} ELSE {new} END"));
        let [log_insert, log_update] = [self.log_row("c", &current), self.log_row("u", &moved.collect::<Vec<_>>())];
        all.extend(self.guard());
        all.push(self.trigger("AFTER INSERT", "", &format!("{report} {log_insert} WHERE {is_new}; {suspect_new}")));
        let after_update = format!(
            "{forget_old} {report} {log_replaced}; {log_update} WHERE {is_new}; {log_old} AND {is_new_gone}; {suspect_new}"
        );
        all.push(self.trigger("AFTER UPDATE", "", &after_update));
        all.push(self.trigger("AFTER DELETE", "", &format!("{forget_old} {log_old};")));
        all
    }

    /// Returns the trigger that keeps the last column from being dropped. It never runs. SQLite's error shows its name.
    fn guard(&self) -> Option<String> {
        let (last, _) = self.layout.columns.last().filter(|_| !self.layout.optional.is_empty())?;
        let (name, table) = (self.quoted("drop this trigger first"), Quoted(&self.layout.table));
        Some(format!(
            r#"CREATE TRIGGER {name} AFTER UPDATE OF "headwater:" ON {table} BEGIN SELECT NEW.{}; END"#,
            Quoted(last)
        ))
    }

    /// Returns the statement that creates the table `nulls`, if the triggers need it. It does not follow a rename.
    pub(super) fn create_nulls_table(&self) -> Option<String> {
        let columns = self.layout.optional.iter().filter_map(|at| self.layout.columns.get(*at));
        let columns = Vec::from_iter(columns.map(|(name, _)| Quoted(name).to_string()));
        (!columns.is_empty()).then(|| format!("CREATE TABLE {} ({})", self.quoted("nulls"), columns.join(", ")))
    }

    /// Returns the statement that creates the view whose place in `sqlite_schema` is behind the triggers.
    pub(super) fn create_seal(&self) -> String {
        format!("CREATE VIEW {} AS SELECT 1", self.quoted("seal"))
    }

    fn trigger(&self, event: &str, when: &str, body: &str) -> String {
        let name = self.quoted(&event.to_ascii_lowercase().replace(' ', "_"));
        format!("CREATE TRIGGER {name} {event} ON {} {when} BEGIN {body} END", Quoted(&self.layout.table))
    }

    /// Returns a trigger that makes the rows that meet one of the `conflicts` the latest suspects.
    fn before_trigger(&self, event: &str, conflicts: impl Iterator<Item = String>) -> String {
        let (table, suspects, keys) =
            (Quoted(&self.layout.table), self.quoted("suspects"), self.key_of("t").join(", "));
        let queries: Vec<_> = conflicts.map(|it| format!("SELECT {keys} FROM {table} AS t WHERE {it}")).collect();
        let mut body =
            queries.iter().map(|query| format!("INSERT INTO {suspects} {query};")).collect::<Vec<_>>().join(" ");
        let is_same =
            (0..self.layout.key.len()).map(|at| format!("o.v{at} IS n.v{at}")).collect::<Vec<_>>().join(" AND ");
        body += &format!(
            " DELETE FROM {suspects} WHERE rowid IN (SELECT o.rowid FROM {suspects} AS n CROSS JOIN {suspects} AS o \
             WHERE {} AND {is_same} AND o.rowid < n.rowid);",
            self.is_recent("n.rowid")
        );
        // In an update, SQLite computes a generated column of NEW only from those columns that a trigger names.
        let inputs = self.layout.uniqueness.inputs.iter().map(|input| format!("NEW.{}", Quoted(&input.name)));
        body += &format!(" SELECT {};", inputs.collect::<Vec<_>>().join(", "));

        let computed_from: Vec<_> = self.computed_from().map(|input| self.new_value(&input.name)).collect();
        if computed_from.is_empty() {
            let exists: Vec<_> = queries.iter().map(|query| format!("EXISTS ({query})")).collect();
            return self.trigger(event, &format!("WHEN {}", exists.join(" OR ")), &body);
        }
        let (new_row, values) = (self.quoted("new_row"), computed_from.join(", "));
        let clear = format!("DELETE FROM {new_row} WHERE 1;");
        self.trigger(event, "", &format!("{clear} INSERT INTO {new_row} VALUES ({values}); {body} {clear}"))
    }

    fn computed_from(&self) -> impl Iterator<Item = &Input> {
        self.layout.uniqueness.inputs.iter().filter(|input| input.is_computed_from)
    }

    /// Returns the statement that creates the table on which the expressions of indexes are computed for the new row. The
    /// columns of `NEW` have no affinity, so an expression that compares them could have another result.
    fn create_new_row_table(&self) -> Option<String> {
        let columns =
            self.layout.columns.iter().filter(|(name, _)| self.computed_from().any(|input| input.name == *name));
        let columns: Vec<_> = columns.enumerate().map(|(at, (_, declared))| format!("v{at} {declared}")).collect();
        (!columns.is_empty()).then(|| format!("CREATE TABLE {} ({})", self.quoted("new_row"), columns.join(", ")))
    }

    /// Returns the value that the new row will have in a column, for a BEFORE trigger.
    fn new_value(&self, column: &str) -> String {
        let input = self.layout.uniqueness.inputs.iter().find(|input| input.name == column);
        match input.and_then(|input| input.default.as_ref()) {
            Some(default) => format!("coalesce(NEW.{}, {default})", Quoted(column)),
            None => format!("NEW.{}", Quoted(column)),
        }
    }

    /// Returns a condition that `t` meets if it has the new row's entry in `index`. SQLite uses that index for it.
    fn conflicts_with_new(&self, index: &UniqueIndex) -> String {
        // The table itself has no collations, because the source's connection lacks those of the application.
        let columns = self.computed_from().enumerate();
        let columns =
            columns.map(|(at, it)| format!("v{at} COLLATE {} AS {}", Quoted(&it.collation), Quoted(&it.name)));
        let new_row = match columns.collect::<Vec<_>>().join(", ") {
            columns if columns.is_empty() => "(SELECT 1)".into(),
            columns => format!("(SELECT {columns} FROM {})", self.quoted("new_row")),
        };
        let is_indexed = index.condition.as_deref().unwrap_or("1");
        let terms = index.terms.iter().map(|(term, collation)| {
            let (existing, new) = match term {
                Term::Column(name) => (format!("t.{}", Quoted(name)), self.new_value(name)),
                Term::Expression(sql) => {
                    (format!("({sql})"), format!("(SELECT {sql} FROM {new_row} WHERE {is_indexed})"))
                }
            };
            format!("{existing} COLLATE {} = {new}", Quoted(collation))
        });
        index.condition.iter().map(|condition| format!("({condition})")).chain(terms).collect::<Vec<_>>().join(" AND ")
    }

    /// Returns the condition that `row_id` is that of one of the suspects that one write can add.
    fn is_recent(&self, row_id: &str) -> String {
        let count = self.layout.uniqueness.indexes.len() + 1;
        format!("{row_id} > (SELECT max(rowid) - {count} FROM {})", self.quoted("suspects"))
    }

    fn suspect_key(&self) -> Vec<String> {
        (0..self.layout.key.len()).map(|at| format!("{}.v{at}", self.quoted("suspects"))).collect()
    }

    /// Returns the statement that logs a delete for each suspect that meets `condition`.
    fn log_suspects(&self, condition: &str) -> String {
        format!("{} FROM {} WHERE {condition}", self.log("d", &self.suspect_key()), self.quoted("suspects"))
    }

    /// Returns two statements. The first logs a delete for those of the oldest suspects that are gone, and the second
    /// removes all of these suspects.
    pub(super) fn check_suspects(&self) -> [String; 2] {
        let suspects = self.quoted("suspects");
        let oldest = format!("rowid IN (SELECT rowid FROM {suspects} ORDER BY rowid LIMIT {STEP_ROWS})");
        let is_gone = self.is_gone(&self.suspect_key());
        [self.log_suspects(&format!("{oldest} AND {is_gone}")), format!("DELETE FROM {suspects} WHERE {oldest}")]
    }

    /// Returns the query that tells whether a suspect is gone, or whether there are too many.
    pub(super) fn has_urgent_suspects(&self) -> String {
        let (suspects, is_gone) = (self.quoted("suspects"), self.is_gone(&self.suspect_key()));
        format!(
            "SELECT count(*) = {SUSPECTS_MAX} OR total(is_gone) > 0 \
             FROM (SELECT {is_gone} AS is_gone FROM {suspects} LIMIT {SUSPECTS_MAX})"
        )
    }

    /// Returns the statement that creates a table with a column for each of the key's.
    pub(super) fn create_key_table(&self, part: &str) -> String {
        format!("CREATE TABLE {} ({})", self.quoted(part), value_columns(self.layout.key.len()))
    }

    /// Returns the statement that tells sinks to empty the table.
    pub(super) fn log_truncate(&self) -> String {
        format!("INSERT INTO {} (layout, op) VALUES ({}, 't')", self.changes(), self.id)
    }

    /// Returns the query for a truncate, in the shape of [`select_rows`](Self::select_rows).
    pub(super) fn select_truncate(&self) -> String {
        format!("SELECT ?1, {}, 't', ?2", self.id)
    }

    /// Returns the query for the next rows of the snapshot, in the shape of the table of changes. Its parameters are the ID
    /// and the time of these changes, and the key that they follow if it `has_key`.
    pub(super) fn select_rows(&self, has_key: bool, limit: usize) -> String {
        let after = has_key.then(|| (0..self.layout.key.len()).map(|at| format!("?{}", at + 3)).collect());
        let values = [self.key_of("t"), self.row()].concat().join(", ");
        format!("SELECT ?1, {}, 'r', ?2, {values} {} LIMIT {limit}", self.id, self.rows_after(after))
    }

    /// Returns the statement that logs the first row again.
    pub(super) fn log_first_row(&self) -> String {
        format!("{} {} LIMIT 1", self.log("r", &[self.key_of("t"), self.row()].concat()), self.rows_after(None))
    }

    /// Returns the clauses that select the rows after the key `last`, or all rows, in key order.
    fn rows_after(&self, last: Option<Vec<String>>) -> String {
        let key = self.key_of("t");
        let collated = |values: &[String]| {
            let pairs = values.iter().zip(&self.layout.key);
            let values = pairs.map(|(value, (_, collation))| format!("{value} COLLATE {}", Quoted(collation)));
            values.collect::<Vec<_>>().join(", ")
        };
        let is_later = last.map(|last| format!("({}) > ({})", key.join(", "), collated(&last)));
        let conditions = Vec::from_iter(is_later.into_iter().chain(key.iter().map(|it| format!("{it} IS NOT NULL"))));
        format!(
            "FROM {} AS t WHERE {} ORDER BY {}",
            Quoted(&self.layout.table),
            conditions.join(" AND "),
            collated(&key)
        )
    }

    /// Returns the start of a statement that logs `values`.
    fn log(&self, op: &str, values: &[String]) -> String {
        let (changes, columns, id) = (self.changes(), value_columns(values.len()), self.id);
        format!("INSERT INTO {changes} (layout, op, {columns}) SELECT {id}, '{op}', {}", values.join(", "))
    }

    /// Returns the start of a trigger's statement that logs `old_key` and a row of the table, which it calls `t`.
    fn log_row(&self, op: &str, old_key: &[String]) -> String {
        let Layout { table, columns, optional, .. } = self.layout;
        let row = self.row().into_iter().zip(columns).enumerate();
        let row =
            row.map(|(at, (value, (name, _)))| if optional.contains(&at) { Quoted(name).to_string() } else { value });
        let join =
            if optional.is_empty() { String::new() } else { format!(" NATURAL LEFT JOIN {}", self.quoted("nulls")) };
        format!(
            "{} FROM {} AS t{join}",
            self.log(op, &Vec::from_iter(old_key.iter().cloned().chain(row))),
            Quoted(table)
        )
    }

    fn row(&self) -> Vec<String> {
        self.layout.columns.iter().map(|(name, _)| format!("t.{}", Quoted(name))).collect()
    }

    fn key_of(&self, row: &str) -> Vec<String> {
        self.layout.key.iter().map(|(name, _)| format!("{row}.{}", Quoted(name))).collect()
    }

    fn is_gone(&self, key: &[String]) -> String {
        format!("NOT EXISTS (SELECT 1 FROM {} AS t WHERE {})", Quoted(&self.layout.table), self.has_key(key))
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

/// Returns the condition that a row of `suspects` has `key`. The `+` removes an affinity, with which SQLite would scan.
fn is_suspect(key: &[String]) -> String {
    key.iter().enumerate().map(|(at, value)| format!("v{at} IS +{value}")).collect::<Vec<_>>().join(" AND ")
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
        let layout = Layout { table: "t".into(), key, ..Layout::default() };
        let statements = Statements { layout: &layout, id: 1, prefix: "" };
        let database = rusqlite::Connection::open_in_memory().unwrap();
        database.execute_batch("CREATE TABLE t (a TEXT, b INT, PRIMARY KEY (a COLLATE NOCASE, b))").unwrap();
        let explain = format!("EXPLAIN QUERY PLAN {}", statements.select_rows(true, 1));
        let plan: String = database.query_row(&explain, (0, 0, "a", 1), |row| row.get(3)).unwrap();
        assert!(plan.contains("((a,b)>(?,?))"), "{plan}");
    }
}
