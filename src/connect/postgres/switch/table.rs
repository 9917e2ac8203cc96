//! Changes of one table while the sink applies rows. The sink creates the table with its real columns, and removes the
//! definitions that are in a row's way. All of it runs in the sink's transaction, and takes the table's quoted name.

use std::fmt::Display;

use crate::common::sorted::CompactSort;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::switch::catalog::Catalog;
use crate::connect::postgres::switch::definition::{CopiedTable, Definition, Id, Kind, mentions};
use crate::connect::postgres::switch::reconcile::add_labels;
use crate::connect::postgres::switch::round::Switch;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::columns::Columns;

/// The server's functions that check a table's own constraints. Their errors name the constraint or the column.
const CONSTRAINT_ROUTINES: [&str; 4] =
    ["ExecConstraints", "ReportNotNullViolationError", "_bt_check_unique", "check_exclusion_or_unique_constraint"];

/// Lists the other tables that inheritance connects with the table `$1`. They share its types and constraints.
const RELATIVES: &str = r#"
    WITH RECURSIVE family (id) AS (SELECT to_regclass($1)::oid UNION
        SELECT CASE id WHEN inhrelid THEN inhparent ELSE inhrelid END FROM family JOIN pg_inherits ON id IN (inhrelid, inhparent))
    SELECT format('"%s"."%s"', replace(nspname, '"', '""'), replace(relname, '"', '""'))
    FROM family JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace WHERE id <> to_regclass($1)"#;

impl Switch {
    /// Creates the types that a new table needs. Returns its real columns and its key as SQL, and the statements that must
    /// follow its creation. That saves a rewrite, and keeps the place of a generated column. Returns `None` if the types
    /// of the events are right or have to do for now.
    pub(in crate::connect::postgres) fn prepare_table(
        &mut self,
        sql: &mut Connection,
        name: &str,
        header: &Columns,
    ) -> Result<Option<[String; 2]>, PostgresError> {
        let Some(table) = self.tables(sql, Some(name))?.pop() else { return Ok(None) };
        let table = [CopiedTable { header: header.clone(), ..table }];
        if self.ledger.read(sql, &table)?.keys().any(|id| id.kind == Kind::Refusal) {
            return Ok(None);
        }
        let Some(Catalog { definitions: wanted, .. }) = self.read_source(&table[0]) else { return Ok(None) };
        let is_column = |(id, _): &(&Id, _)| matches!(id.kind, Kind::ColumnType | Kind::GeneratedColumn);
        let mut columns: Vec<_> = wanted.iter().filter(is_column).collect();
        columns.compact_sort_by_key(|(_, column)| column.place);
        let stored =
            columns.iter().filter(|(id, _)| id.kind == Kind::ColumnType).map(|(id, it)| (&id.name, &it.detail));
        let record = |&(id, it): &(&Id, &Definition)| {
            self.ledger.record(id, it, if id.kind == Kind::GeneratedColumn { "" } else { &it.text })
        };
        let entries: Vec<_> = columns.iter().filter(|(_, column)| column.text != column.detail).map(record).collect();
        let ordinary = header.columns.iter().filter(|(name, _)| !header.generated.contains(name));
        if entries.is_empty() || !stored.eq(ordinary.map(|(name, kind)| (name, kind))) {
            return Ok(None);
        }

        let present = Catalog::read(sql, &[], false)?.with_types(sql)?.definitions;
        let missing = wanted.iter().filter(|(id, _)| id.table.is_empty() && !present.contains_key(id));
        let create = |it: (&Id, &Definition)| {
            format!("{}; {}", it.1.text, if it.0.kind == Kind::Type { record(&it) } else { String::new() })
        };
        // The next round reports what fails.
        attempt_all(sql, missing.map(create).collect())?;
        let key = header.key.iter().map(|column| identifier(column)).collect::<Vec<_>>().join(", ");
        let parts = columns.iter().map(|(id, column)| format!("{} {}", identifier(&id.name), column.text));
        let parts: Vec<_> = parts.chain((!key.is_empty()).then(|| format!("PRIMARY KEY ({key})"))).collect();
        Ok(Some([parts.join(", "), entries.join("; ")]))
    }

    /// Makes a column an ordinary one with the type of the events, if the sink has made it anything else. It then ends the
    /// sink's transaction, and fails with a retry.
    pub(in crate::connect::postgres) fn release_column(
        &mut self,
        sql: &mut Connection,
        name: &str,
        column: &str,
    ) -> Result<(), ConnectorError> {
        let (family, cause) = (family(sql, name)?, format!("the source has changed the column {column:?}"));
        let owned = self.ledger.read(sql, &family)?;
        match owned
            .into_keys()
            .find(|id| matches!(id.kind, Kind::ColumnType | Kind::GeneratedColumn) && id.name == column)
        {
            Some(Id { kind: Kind::ColumnType, .. }) => self.remove(sql, &family, &cause, |_| true),
            Some(_) => self.remove(sql, &family, &cause, |id| id.kind == Kind::GeneratedColumn && id.name == column),
            None => Ok(()),
        }
    }

    /// Makes way for a row or a statement that a table has refused: ends the sink's transaction, and fails with a retry.
    /// Returns `Ok` if none of the sink's definitions can be the cause. Each retry removes some, so there are only a few.
    pub(in crate::connect::postgres) fn make_way(
        &mut self,
        sql: &mut Connection,
        name: &str,
        error: &PostgresError,
    ) -> Result<(), ConnectorError> {
        let PostgresError::Server { code, message, detail, routine, .. } = error else { return Ok(()) };
        if error.is_transient() || code == "42501" {
            return Ok(());
        }
        if routine == "enum_in"
            && let Some(table) = self.tables(sql, Some(name))?.pop()
            && let Some(Catalog { definitions: wanted, .. }) = self.read_source(&table)
        {
            let present = Catalog::read(sql, &[], false)?.with_types(sql)?.definitions;
            let labels: String =
                wanted.iter().filter_map(|(id, it)| Some(add_labels(id, it, present.get(id)?))).collect();
            // A label cannot be used in the transaction that adds it. A type that the rollback undoes is created again.
            if !labels.is_empty() && attempt(sql, &labels)? {
                sql.query("ROLLBACK; BEGIN")?;
                attempt(sql, &labels)?;
                sql.query("COMMIT")?;
                return Err(again(name, error));
            }
        }
        // The detail of a violated constraint has the row's values. That of a refused drop has the dependent objects.
        let (is_constraint, is_drop) = (CONSTRAINT_ROUTINES.contains(&routine.as_str()), code == "2BP01");
        let text = format!("{message} {}", detail.as_deref().filter(|_| !is_constraint).unwrap_or_default());
        let is_blamed = |id: &Id| {
            let may_be_named = match id.kind {
                Kind::NotNull => code == "23502",

                Kind::GeneratedColumn => is_drop || code == "0A000",
                kind => matches!(kind, Kind::Identity | Kind::Index | Kind::Constraint | Kind::ForeignKey),
            };
            may_be_named && mentions(&text, &id.name)
        };
        let family = family(sql, name)?;
        let mut owned = self.ledger.read(sql, &family)?;
        owned.retain(|id, _| id.kind != Kind::Refusal);
        // A foreign key may depend on a unique index, and a primary key keeps its columns from being nullable.
        let is_chosen = |id: &Id| {
            let is_key = || owned.get(id).is_some_and(|entry| entry.definition.is_primary_key());
            is_blamed(id) || code == "23505" && id.kind == Kind::ForeignKey || code == "23502" && is_key()
        };
        if owned.keys().any(is_blamed) {
            self.remove(sql, &family, error, is_chosen)
        } else if owned.is_empty() || is_constraint || is_drop {
            Ok(())
        } else {
            self.remove(sql, &family, error, |_| true)
        }
    }

    /// Rolls the sink's transaction back, and removes some of the definitions that the sink has added to tables or that
    /// refer to them. Returns the error that makes the sink deliver the transaction again.
    fn remove(
        &mut self,
        sql: &mut Connection,
        tables: &[CopiedTable],
        cause: &dyn Display,
        is_chosen: impl Fn(&Id) -> bool,
    ) -> Result<(), ConnectorError> {
        sql.query("ROLLBACK; BEGIN")?;
        self.handover.note_pause(sql)?;
        let present = Catalog::read(sql, tables, false)?.with_sequences(sql, None)?.definitions;
        let (owned, none) = (self.ledger.read(sql, tables)?, Definition::default());
        let mut statements = Vec::new();
        for id in owned.keys().rev().filter(|id| id.kind < Kind::Parent && is_chosen(id)) {
            // That catalog lacks the foreign keys that involve other tables.
            let present = present.get(id).or((id.kind == Kind::ForeignKey).then_some(&none));
            statements.extend(present.map(|present| id.remove(present)));
            sql.query(&self.ledger.forget(id))?;
        }
        attempt_all(sql, statements)?;
        self.handover.mark_commit(sql)?;
        let name = &tables[0].target;
        sql.query(&format!("{}; COMMIT", self.ledger.record(&Id::new(Kind::Refusal, name, ""), &none, "")))?;
        Err(again(name, cause))
    }
}

/// Returns a table, followed by its relatives.
fn family(sql: &mut Connection, name: &str) -> Result<Vec<CopiedTable>, PostgresError> {
    let names = [[name.into()]].into_iter().chain(sql.query_with(RELATIVES, &[name])?.into_iter().map(texts));
    Ok(names.map(|[target]| CopiedTable { target, ..CopiedTable::default() }).collect())
}

fn again(name: &str, cause: &dyn Display) -> ConnectorError {
    ConnectorError::retry(format!("the sink adapts the definitions of {name} to a change, and tries again: {cause}"))
}

/// Runs statements, and repeats those that fail while others succeed. A type may need a later one, and an inherited
/// definition can only go after that of the parent.
fn attempt_all(sql: &mut Connection, mut all: Vec<String>) -> Result<(), PostgresError> {
    let mut count = usize::MAX;
    while std::mem::replace(&mut count, all.len()) > all.len() {
        for statements in std::mem::take(&mut all) {
            all.extend((!attempt(sql, &statements)?).then_some(statements));
        }
    }
    Ok(())
}

/// Runs statements in a savepoint, and returns whether they have succeeded.
fn attempt(sql: &mut Connection, statements: &str) -> Result<bool, PostgresError> {
    sql.query("SAVEPOINT headwater_switch")?;
    match sql.query(&format!("{statements}; RELEASE headwater_switch")) {
        Err(error @ PostgresError::Server { .. }) if !error.is_transient() => {
            sql.query("ROLLBACK TO headwater_switch; RELEASE headwater_switch").map(|_| false)
        }
        result => result.map(|_| true),
    }
}
