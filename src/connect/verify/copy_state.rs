//! What a sink has recorded about a copy, and what it would do with a snapshot of it.

use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::entry::{Entry, Ownership};
use crate::connect::sql::ownership::{note_table, refusal};
use crate::connect::sql::table_state::TableState;
use crate::connect::verify::database::{Result, Shape, Table, TargetDatabase};

/// How often a copy is read, if its sink changes its entry meanwhile.
const READINGS_MAX: u32 = 5;

/// A target table and its row of `headwater_tables`, at one point in time.
pub(super) struct CopyState {
    /// The row, if it is for this source table.
    stored: Option<Entry>,
    /// The row as the sink's next event would leave it. The table may have been dropped or created since the last one.
    entry: Entry,
    exists: bool,
    /// Whether the table is the copy of another source table.
    is_taken: bool,
    /// Whether the table has rows that the sink must not delete.
    is_protected: bool,
}

impl CopyState {
    /// Reads the state of `target`, which is the copy of `table`.
    pub(super) fn read(database: &mut dyn TargetDatabase, table: &Table, target: &str) -> Result<Self> {
        for _ in 0..READINGS_MAX {
            let (stored, id) =
                (database.entries(Some(target))?.pop().map(Entry::without_tally), database.table_id(target)?);
            let (mut entry, exists) = (stored.clone().unwrap_or_default(), id.is_some());
            // A row without a state is from an earlier release, whose tables are the sink's own.
            if stored.as_ref().is_none_or(|stored| !stored.state.source_table.is_empty()) {
                note_table(&mut entry, id);
            }
            entry.target = target.into();
            let is_given = entry.state.ownership == Ownership::Foreign && database.is_replaced(table);
            let is_protected = exists && !entry.state.is_own() && !is_given && database.has_rows(target)?;
            // The sink commits the row together with the table.
            if database.entries(Some(target))?.pop().map(Entry::without_tally) == stored {
                let is_other = stored.as_ref().is_some_and(|stored| stored.source != database.label(table));
                let (stored, is_taken) = (stored.filter(|_| !is_other), is_other && exists);
                return Ok(Self { stored, entry, exists, is_taken, is_protected });
            }
        }
        Err(ConnectorError::retry(format!("the sink has changed the state of {target} whenever it was read")))
    }

    /// Returns the table's state, if the sink has recorded one.
    pub(super) fn table_state(&self) -> Option<TableState> {
        self.stored.as_ref().map(|_| self.entry.state.table_state())
    }

    /// Returns the message with which the sink would refuse a snapshot of `table`.
    pub(super) fn refusal(&self, table: &Table) -> Option<String> {
        self.is_protected.then(|| refusal(&self.entry.target, &table.path, self.entry.state.ownership))
    }

    /// Returns whether the source excludes a column, perhaps because of a name that it or its table once had.
    pub(super) fn is_excluded(&self, column: &String) -> bool {
        self.entry.state.excluded.contains(column)
    }

    /// Returns whether a snapshot would replace the table's rows.
    pub(super) fn accepts_snapshot(&self) -> bool {
        !self.is_protected && !self.is_taken
    }

    /// Returns whether the sink has created the table, so that a snapshot drops the columns that are left over.
    pub(super) fn is_created(&self) -> bool {
        self.entry.state.is_created
    }

    /// Returns whether the sink applies changes to rows that someone else has written. It does so until a snapshot arrives,
    /// if it has started after the first one, which is what `starts_late` says of a sink that has not written the table.
    pub(super) fn continues_foreign_rows(&self, starts_late: bool) -> bool {
        let is_foreign = |entry: &Entry| entry.state.ownership == Ownership::Foreign;
        let is_applied = !matches!(self.table_state(), Some(TableState::SetAside(_)));
        is_foreign(&self.entry) && is_applied && (starts_late || self.stored.as_ref().is_some_and(is_foreign))
    }

    /// Returns whether the table is one that the sink has written, and that has not been released or replaced since.
    pub(super) fn is_written(&self) -> bool {
        let Entry { state, columns, .. } = &self.entry;
        let is_same = self.stored.as_ref().is_some_and(|stored| stored.state.ownership == state.ownership);
        self.exists && is_same && (state.is_own() || state.ownership == Ownership::Foreign && columns.is_some())
    }

    /// Returns the table's columns that came from the source, and are not in `shape`.
    pub(super) fn extra_columns(&self, database: &mut dyn TargetDatabase, shape: &Shape) -> Result<Vec<String>> {
        let mut columns = if self.is_written() { database.columns(&self.entry.target)? } else { Vec::new() };
        columns.retain(|column| {
            let is_same = |(name, _): &(String, String)| database.is_same_column(name, column);
            !shape.columns.iter().any(is_same) && self.entry.source_columns().any(is_same)
        });
        Ok(columns)
    }
}
