//! The router's interface to a target database. The SQL text and the types are the database's own.

use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::entry::{Entry, StoredEntry};
use crate::connect::sql::event::ChangeEvent;
use crate::connect::sql::naming::SourceTable;
use crate::connect::sql::notice::Condition;
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::tally::Tally;

/// The reason why a record was not written.
pub(crate) enum Problem {
    BadRecord(String),
    Failed(ConnectorError),
}

impl From<String> for Problem {
    fn from(reason: String) -> Self {
        Self::BadRecord(reason)
    }
}

impl From<ConnectorError> for Problem {
    fn from(error: ConnectorError) -> Self {
        Self::Failed(error)
    }
}

/// An insert, an update or a delete.
pub(crate) struct Change<'a> {
    pub(crate) record: &'a SinkRecord<'a>,
    pub(crate) event: &'a ChangeEvent<'a>,
    /// The names of the key columns. It is empty if the source's key is unknown, or if there is none.
    pub(crate) key: &'a [String],
    /// The header that the table follows.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite's tables keep their headers"))]
    pub(crate) source: Option<&'a Columns>,
    /// Whether a snapshot will bring the rows that the table lacks, so that a change of such a row can be left out.
    pub(crate) may_lack_row: bool,
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite reports each failure at once"))]
    pub(crate) on_failure: OnFailure,
    /// The header whose [identity](Columns::identity) goes into the table's [tally](Store::take_tallies), if it has one.
    pub(crate) tallied: Option<&'a Columns>,
}

/// The failures of a change that set its table aside, so that the other tables go on.
#[derive(Clone, Copy, Default)]
pub(crate) struct OnFailure {
    /// Whether a row that the table refuses does so, and is no bad record.
    pub(crate) row: bool,
    /// Whether a long wait for a lock does so.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite locks the whole database"))]
    pub(crate) lock: bool,
}

/// The table into which a snapshot is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Staging {
    /// It has the columns, constraints and defaults of the target, so that it refuses the same rows.
    LikeTarget,
    /// It has been created from the source's header.
    Plain,
}

/// A change that the database has refused, and that [sets its table aside](OnFailure).
pub(crate) struct Refusal {
    pub(crate) target: String,
    pub(crate) position: SinkOffset,
    pub(crate) reason: String,
    /// Whether the table has refused a row of a snapshot, so that it would refuse another snapshot too.
    pub(crate) is_lasting: bool,
}

/// A column of a target that its source does not have.
pub(crate) struct AddedColumn {
    pub(crate) name: String,
    /// Whether a default such as `now()` fills it, so that nothing shows whether someone has changed its values.
    pub(crate) is_refilled: bool,
}

/// A new definition for a table that is being emptied.
#[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite replaces the whole table"))]
pub(crate) struct Rebuild<'a> {
    pub(crate) source: &'a Columns,
    /// The header that the table has followed so far.
    pub(crate) previous: Option<&'a Columns>,
    /// The name and the last type of each column that came from the source.
    pub(crate) known: Vec<&'a (String, String)>,
    /// Whether the sink has created the table. If not, nothing may be dropped.
    pub(crate) is_created: bool,
    /// Whether the sink has guessed all columns, so that none is a user's.
    pub(crate) is_guessed: bool,
}

/// Returns the SQL text of a default if it gives every row the same value, because it calls no function.
pub(crate) fn constant(default: &str) -> Option<&str> {
    let is_in_word = |it: char| it.is_alphanumeric() || it == '_';
    let outside_strings = Vec::from_iter(default.split('\'').step_by(2)).join(" ").to_ascii_uppercase();
    // The name of a function can end with a quote, or be followed by spaces.
    let outside_strings =
        Vec::from_iter(outside_strings.split('(').map(|it| it.trim_end().trim_end_matches('"'))).join("(");
    let mut casts = outside_strings.split("::");
    let start = casts.next();
    let after_types = casts.map(|cast| cast.trim_start_matches(|it| is_in_word(it) || " .\"[]".contains(it)));
    let mut tokens = start.into_iter().chain(after_types).flat_map(|code| code.split_inclusive(|it| !is_in_word(it)));
    let is_call = |token: &str| match token.trim_end_matches(|it| !is_in_word(it)) {
        "" | "ROW" | "AND" | "OR" | "NOT" | "IS" | "IN" | "ANY" | "ALL" | "LIKE" | "BETWEEN" => false,
        "CASE" | "WHEN" | "THEN" | "ELSE" | "FROM" | "ZONE" => false,
        "USER" | "SESSION_USER" | "SYSTEM_USER" | "LOCALTIME" | "LOCALTIMESTAMP" => true,
        word => token.ends_with('(') || word.starts_with("CURRENT_"),
    };
    (!tokens.any(is_call)).then_some(default)
}

/// A target database. After an error other than a bad record, the sink rolls back and drops its router.
pub(crate) trait Store {
    /// Whether one column can hold values of several types, as in SQLite.
    const KEEPS_TYPES_APART: bool;

    /// The definition of a table, which may not exist.
    type Table;

    /// Returns whether two names mean the same table in the target.
    fn is_same_table(one: &str, other: &str) -> bool {
        one == other
    }

    /// Returns a source table as `headwater_tables` has it.
    fn label(source: &SourceTable) -> String;

    /// Returns the name of a source table's target as `headwater_tables` has it. `renamed` is the user's name for it.
    fn target_name(&self, source: &SourceTable, renamed: Option<&str>) -> Result<String, String>;

    /// Returns the target of a source table, of which nothing is known before it is [reloaded](Self::reload).
    fn table(&self, source: &SourceTable, renamed: Option<&str>) -> Result<Self::Table, String>;

    /// Reads a table's definition.
    fn reload(&mut self, table: &mut Self::Table) -> Result<(), Problem>;

    /// Sets the header by which the values for a table are converted.
    fn describe(&mut self, table: &mut Self::Table, source: Option<&Columns>) -> Result<(), Problem>;

    /// Adds a row to `headwater_tables` unless its target has one. Returns the target's row, which is locked.
    fn claim(&mut self, entry: &StoredEntry) -> Result<StoredEntry, ConnectorError>;

    /// Replaces a row of `headwater_tables`, if its `columns` is still `old`, and returns whether it was. It needs no transaction.
    fn replace(&mut self, entry: &StoredEntry, old: &str) -> Result<bool, ConnectorError>;

    /// Returns all rows of `headwater_tables`.
    fn entries(&mut self) -> Result<Vec<StoredEntry>, ConnectorError>;

    /// Returns `DATABASE/TABLE` for each target that exists. The second part changes when a table is dropped and created
    /// again. The first changes when the whole database is restored from a dump, which loses no rows.
    fn table_ids(&mut self, targets: &[&str]) -> Result<Vec<Option<String>>, ConnectorError>;

    /// Makes sure that a table's ID differs from that of any later table of its name, and returns it.
    fn identify(&mut self, target: &str) -> Result<Option<String>, ConnectorError> {
        Ok(self.table_ids(&[target])?.pop().flatten())
    }

    /// Fails if a table that gets its first event from `origin` is the source of that event. The sink would truncate
    /// it, and then receive its own writes for ever. `is_renamed` is whether the user has named the target.
    fn check_not_source(
        &mut self,
        table: &Self::Table,
        event: &ChangeEvent<'_>,
        origin: Option<&str>,
        is_renamed: bool,
    ) -> Result<(), ConnectorError>;

    /// Returns whether a table has nothing but what the sink would create for `source`.
    fn is_as_created(&mut self, table: &Self::Table, source: &Columns) -> Result<bool, ConnectorError>;

    fn has_column(table: &Self::Table, column: &str) -> bool;

    /// Returns whether the table's key is `key`.
    fn has_key(table: &Self::Table, key: &[String]) -> bool;

    /// Returns whether a column needs no conversion, or has had it from a user, after its type in the source has changed
    /// from `old` to `new`. `is_exact` is whether a snapshot can bring the values as the source has converted them.
    fn is_converted(table: &Self::Table, column: &str, old: &str, new: &str, is_exact: bool) -> bool;

    /// Returns whether the table has a row with the values that `row` has in the columns `key`.
    fn has_row(&mut self, table: &Self::Table, key: &[String], row: &Row<'_>) -> Result<bool, Problem>;

    /// Creates the table or adds the columns that it lacks, and gives all its rows the values in `fill`.
    fn extend(&mut self, table: &mut Self::Table, source: &Columns, fill: &[(&str, &Value<'_>)])
    -> Result<(), Problem>;

    /// Drops a column, unless something else in the database depends on it.
    fn drop_column(&mut self, table: &mut Self::Table, column: &str) -> Result<(), Problem>;

    /// Follows a change of a column's type from `old` to `new`, which holds every value of `old`.
    fn widen(&mut self, _table: &mut Self::Table, _column: &str, _old: &str, _new: &str) -> Result<(), Problem> {
        Ok(())
    }

    /// Empties a table, at the latest in [`end_truncations`](Self::end_truncations). If a foreign key prevents that, it is a
    /// [`Refusal`] at the position `refused_at`, or else an error.
    fn truncate(&mut self, table: &Self::Table, refused_at: Option<&SinkOffset>) -> Result<(), Problem>;

    /// Ends a run of truncations. Tables that foreign keys connect can only be emptied together.
    fn end_truncations(&mut self) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Gives a table that has been truncated its new columns, types and key.
    fn rebuild(&mut self, table: &mut Self::Table, plan: &Rebuild<'_>) -> Result<(), Problem>;

    /// Begins a step that may be undone. In it, a long wait for a lock is a refusal like any other. Steps do not nest.
    fn begin_step(&mut self) -> Result<(), ConnectorError>;

    /// Ends the step. After undoing it, get its [tables](Self::table) anew.
    fn end_step(&mut self, keeps_changes: bool) -> Result<(), ConnectorError>;

    /// Returns whether a table may have rows.
    fn has_rows(&mut self, table: &Self::Table) -> Result<bool, ConnectorError>;

    /// Counts the rows of a target, in a transaction. Returns `None` if the database refuses.
    fn count_rows(&mut self, target: &str) -> Result<Option<u64>, ConnectorError>;

    /// Makes other writers of a table wait for the commit. Returns `false` if one of them has not finished in time. The default suits
    /// a database that has one writer at a time.
    fn exclude_writers(&mut self, _table: &Self::Table) -> Result<bool, ConnectorError> {
        Ok(true)
    }

    /// Returns the tally of a table's rows by the [identity](Columns::identity) of `source`, or `None` if the database refuses.
    fn tally(&mut self, table: &Self::Table, source: &Columns) -> Result<Option<Tally>, ConnectorError>;

    /// Returns by how much the applied changes have changed the tallies of their targets since the last call.
    fn take_tallies(&mut self) -> Result<Vec<(String, Tally)>, ConnectorError>;

    /// Returns whether `table` may have more rows with some values of `key` than `staging` has. `key` is not empty.
    fn has_unstaged_rows(
        &mut self,
        staging: &Self::Table,
        table: &Self::Table,
        key: &[&str],
    ) -> Result<bool, ConnectorError>;

    /// Tells the sources that capture `target` the [lineage](crate::connect::sql::cycle) of its next changes in this transaction.
    fn pass_lineage(&mut self, target: &str, lineage: String) -> Result<(), ConnectorError>;

    /// Returns whether two names mean the same column.
    fn is_same_column(one: &str, other: &str) -> bool {
        one == other
    }

    /// Returns the stored columns that `is_added`, and that have values which inserting the rows again would lose. `is_rebuilt` says
    /// that the table will be [rebuilt](Self::rebuild).
    fn added_columns(
        &mut self,
        table: &Self::Table,
        is_added: &dyn Fn(&str) -> bool,
        is_rebuilt: bool,
    ) -> Result<Vec<AddedColumn>, ConnectorError>;

    /// Returns whether the database is being prepared for an application to switch to it.
    fn expects_switch(&self) -> bool {
        false
    }

    /// Returns whether such a database has a row that someone else has written between the sink's last commits, or since.
    fn has_new_foreign_rows(&mut self) -> Result<bool, ConnectorError> {
        Ok(false)
    }

    /// Returns the origin and the table's name that the events of a source of `target` would have, if that is known.
    fn as_source(&mut self, target: &str) -> Result<Option<(String, String)>, ConnectorError>;

    /// Returns a text that changes with a target's definition, with what depends on it, and when it is emptied. It is not empty.
    fn version(&mut self, target: &str) -> Result<String, ConnectorError>;

    /// Returns the staging table of `table`, of which nothing is known before it is reloaded, and its name as a target.
    fn staging(&self, table: &Self::Table) -> (Self::Table, String);

    /// Returns whether triggers or foreign keys may make a table depend on the order of the rows of all tables.
    fn observes_order(&self, _table: &Self::Table) -> bool {
        false
    }

    /// Creates the staging table of `table` as an empty one, like `table` if that is allowed and suits.
    fn create_staging(
        &mut self,
        table: &Self::Table,
        staging: &mut Self::Table,
        source: &Columns,
        may_be_like: bool,
    ) -> Result<Staging, Problem>;

    /// Drops a staging table if it exists.
    fn drop_staging(&mut self, staging: &Self::Table) -> Result<(), ConnectorError>;

    /// Gives the table `from` the name of `to`, which does not exist, and reloads `to`. Returns `false` if that is not possible.
    fn rename_table(&mut self, from: &Self::Table, to: &mut Self::Table) -> Result<bool, Problem>;

    /// Renames a column. Returns `false` if that is not possible.
    fn rename_column(&mut self, table: &mut Self::Table, old: &str, new: &str) -> Result<bool, Problem>;

    /// Deletes the rows that meet all `conditions`, or all rows. Readers see them or wait until the commit.
    fn delete_rows(&mut self, table: &Self::Table, conditions: &[Condition]) -> Result<(), Problem>;

    /// Returns whether emptying `table` would fail or reach other tables, so that its rows must be replaced by `key`.
    fn needs_merge(&mut self, _table: &Self::Table, _key: &[String]) -> Result<bool, ConnectorError> {
        Ok(false)
    }

    /// Returns whether rows of another table refer to `table` by a foreign key.
    fn is_referenced(&mut self, _table: &Self::Table) -> Result<bool, ConnectorError> {
        Ok(false)
    }

    /// Returns the enforced foreign keys between `targets`, each as the indexes of its child and its parent.
    fn foreign_keys(&mut self, _targets: &[&str]) -> Result<Vec<[usize; 2]>, ConnectorError> {
        Ok(Vec::new())
    }

    /// Deletes the rows whose `key` is not in `staging`, from a table that [needs a merge](Self::needs_merge).
    fn delete_unstaged(
        &mut self,
        _staging: &Self::Table,
        _table: &Self::Table,
        _key: &[String],
    ) -> Result<(), Problem> {
        Ok(())
    }

    /// Adds the rows of `staging` to `table`. The table and `key` are empty, unless it [needs a merge](Self::needs_merge).
    fn copy_rows(&mut self, staging: &Self::Table, table: &Self::Table, key: &[String]) -> Result<(), Problem>;

    /// Deletes a row of `headwater_tables`.
    fn forget(&mut self, target: &str) -> Result<(), ConnectorError>;

    /// Makes `child` inherit from `parent` or ends that, if both exist and the database allows it.
    fn set_inheritance(&mut self, _child: &Entry, _parent: &str, _inherits: bool) -> Result<(), ConnectorError> {
        Ok(())
    }

    /// Applies a change. It creates the table and adds columns if the row needs them.
    fn apply(&mut self, table: &mut Self::Table, change: &Change<'_>) -> Result<(), Problem>;

    /// Returns the changes that the database has refused after [`apply`](Self::apply) had returned.
    fn take_refusals(&mut self) -> Result<Vec<Refusal>, ConnectorError> {
        Ok(Vec::new())
    }

    /// Returns what in the database's definitions makes these tables differ from their sources.
    fn warnings(&mut self, _entries: &[&Entry]) -> Result<Vec<String>, ConnectorError> {
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are those of PostgreSQL's `pg_get_expr` and of SQLite's `dflt_value`.
    #[test]
    fn only_a_call_makes_a_default_computed() {
        for default in [
            "NULL",
            "'now()'",
            "'new'::user_status",
            "(0)::double precision",
            "'a'::character varying(9)",
            "ROW(1, 2)",
            "(true AND (1 = ANY (ARRAY[1, 2])))",
            "CASE WHEN (1 > 0) THEN (2) END",
        ] {
            assert_eq!(constant(default), Some(default));
        }
        for default in [
            "now()",
            "CURRENT_DATE",
            "('a'::text || (USER)::text)",
            "nextval('s'::regclass)",
            "datetime('now')",
            "datetime ('now')",
            "\"loadId\"()",
        ] {
            assert_eq!(constant(default), None, "{default}");
        }
    }
}
