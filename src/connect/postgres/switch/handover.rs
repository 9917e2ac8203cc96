//! Notices that an application has switched to the target.
//!
//! Each commit of the sink leaves a marker with its highest transaction ID in the ledger.
//! Someone else has written each row with a later ID. Before the marker moves, the sink stores the IDs of that *pause*, so that a
//! late change from the source does not hide the switch.

use std::ops::Range;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::switch::round::Switch;
use crate::connect::sql::entry::{Entry, State};
use crate::connect::sql::table_state::TableState;

/// How many of the latest pauses are stored. One in which the server had no transaction does not count.
const PAUSES_MAX: usize = 64;

/// Returns the condition for a row that a finished transaction with one of `ids` has written. A row has only the low 32 bits of its ID.
fn is_written_in(Range { start, end }: &Range<u64>) -> String {
    let distance = format!("((xmin::text::int8 - {start}) & 4294967295)");
    // The visible rows of an open transaction are the sink's own.
    format!(
        "CASE WHEN {distance} < {end} - {start} THEN txid_status({start} + {distance}) IS DISTINCT FROM 'in progress' ELSE false END"
    )
}

/// Returns whether one of `tables` has a row that meets `condition`.
fn has_row<'a>(
    sql: &mut Connection,
    tables: impl IntoIterator<Item = &'a String>,
    condition: &str,
) -> Result<bool, PostgresError> {
    for table in tables {
        if !sql.query(&format!("SELECT FROM {table} WHERE {condition} LIMIT 1"))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Switch {
    /// Moves the marker, as the last step of a transaction. A new subtransaction has a higher ID than all that have written rows.
    pub(in crate::connect::postgres) fn mark_commit(&self, sql: &mut Connection) -> Result<(), PostgresError> {
        sql.query(&format!("SAVEPOINT headwater; {}; RELEASE headwater", self.ledger.mark())).map(drop)
    }

    /// Moves the marker if the sink has removed it, or has changed a table's state outside a commit.
    pub(in crate::connect::postgres) fn mark_idle(&self, sql: &mut Connection) -> Result<(), PostgresError> {
        let current = format!(
            "SELECT FROM {} AND age(xmin) <= ALL (SELECT age(xmin) FROM {})",
            self.ledger.marker(),
            self.registry
        );
        if sql.query(&current)?.is_empty() {
            self.note_pause(sql)?;
            sql.query(&self.ledger.mark())?;
        }
        Ok(())
    }

    /// Stores the pause that ends now. Call it before a transaction writes.
    pub(in crate::connect::postgres) fn note_pause(&self, sql: &mut Connection) -> Result<(), PostgresError> {
        let Some(pause) = self.pause(sql)? else { return Ok(()) };
        let mut bounds = self.ledger.pauses(sql)?;
        bounds.retain(|id| *id < pause.start);
        bounds.extend([pause.start, pause.end]);
        sql.query(&self.ledger.set_pauses(&bounds[bounds.len().saturating_sub(2 * PAUSES_MAX)..])).map(drop)
    }

    /// Returns the IDs of the transactions since the marker, if there are any.
    fn pause(&self, sql: &mut Connection) -> Result<Option<Range<u64>>, PostgresError> {
        // A restore from a dump gives the marker and the rows other IDs.
        let query = format!(
            "SELECT definition::int8 + 1, txid_snapshot_xmax(txid_current_snapshot()) FROM {} \
             AND definition::int8 & 4294967295 = xmin::text::int8",
            self.ledger.marker()
        );
        let ids =
            sql.query(&query)?.pop().map(texts).and_then(|[start, end]| Some(start.parse().ok()?..end.parse().ok()?));
        let Some(ids) = ids.filter(|ids: &Range<u64>| !ids.is_empty()) else { return Ok(None) };
        // The pipeline may have run meanwhile, in an earlier release or without `schema_from`.
        let has_run =
            has_row(sql, [&self.offsets], &format!("pipeline = {} AND {}", self.ledger.pipeline, is_written_in(&ids)))?;
        Ok((!has_run).then_some(ids))
    }

    /// Returns the entries that meet `condition`, of the tables that only this sink should write.
    fn own_entries(&self, sql: &mut Connection, condition: &str) -> Result<Vec<Entry>, PostgresError> {
        // The rows of a view have no IDs.
        let rows = sql.query(&format!(
            "SELECT target, source, columns FROM {} \
             WHERE (SELECT relkind IN ('r', 'p') FROM pg_class WHERE oid = to_regclass(target)) AND {condition}",
            self.registry
        ))?;
        // Another pipeline writes the dead letters that are replayed.
        let is_own = |it: &State| it.is_own() && it.pipeline == self.context.pipeline() && it.replayed_by.is_none();
        Ok(rows.into_iter().map(texts).map(Entry::parse).filter(|entry| is_own(&entry.state)).collect())
    }

    /// Returns whether someone else has written to one of the sink's tables since its last commit. It scans them, unless the server
    /// has had no transaction since.
    pub(in crate::connect::postgres) fn has_happened(&self, sql: &mut Connection) -> Result<bool, PostgresError> {
        let Some(is_later) = self.pause(sql)?.as_ref().map(is_written_in) else { return Ok(false) };
        if !self.own_entries(sql, &is_later)?.is_empty() {
            return Ok(false);
        }
        let entries = self.own_entries(sql, "true")?;
        has_row(sql, entries.iter().map(|entry| &entry.target), &is_later)
    }

    /// Returns whether one of the sink's tables has a row that was written in a stored pause.
    pub(in crate::connect::postgres) fn has_happened_earlier(
        &self,
        sql: &mut Connection,
    ) -> Result<bool, PostgresError> {
        let bounds = self.ledger.pauses(sql)?;
        let Some(first) = bounds.first() else { return Ok(false) };
        let id = format!("{first} + ((xmin::text::int8 - {first}) & 4294967295)");
        // A table that is being copied may still have the rows that the sink was told to replace.
        let mut entries = self.own_entries(sql, "true")?;
        entries.retain(|entry| entry.columns.is_some() && entry.state.table_state() != TableState::BeingCopied);
        has_row(
            sql,
            entries.iter().map(|entry| &entry.target),
            &format!("width_bucket({id}, ARRAY{bounds:?}::int8[]) % 2 = 1"),
        )
    }
}
