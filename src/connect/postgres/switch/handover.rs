//! Notices that an application has switched to the target.
//!
//! Each commit of the sink leaves a marker with its highest transaction ID in the ledger.
//! Someone else has written each row with a later ID. Before the marker moves, the sink stores the IDs of that *pause*, so that a
//! late change from the source does not hide the switch.

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::switch::definition::qualified;
use crate::connect::postgres::switch::ledger::Ledger;
use crate::connect::postgres::switch::pauses::{Pauses, is_written_in};
use crate::connect::sql::entry::{Entry, State};
use crate::connect::sql::table_state::TableState;

/// Lists the low 32 bits of the IDs with which other sessions can still write: those of transactions and of unreleased savepoints.
const ACTIVE_IDS: &str = "SELECT transactionid FROM pg_lock_status() \
    WHERE locktype = 'transactionid' AND granted AND pid IS DISTINCT FROM pg_backend_pid()";
/// Lists the tables to which open transactions of other sessions may have written.
const LOCKED_BY_WRITERS: &str = "\
    SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = ANY (ARRAY(\
        SELECT relation FROM pg_lock_status() WHERE mode = 'RowExclusiveLock' AND granted AND pid IS DISTINCT FROM pg_backend_pid() \
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())))";

/// Tells the rows of one pipeline from those that others have written.
pub(in crate::connect::postgres) struct Handover {
    pub(super) pipeline: String,
    /// The quoted name of `headwater_tables`.
    pub(super) registry: String,
    pub(super) ledger: Ledger,
    pub(super) pauses: Pauses,
}

impl Handover {
    /// Moves the marker, as the last step of a transaction. A new subtransaction has a higher ID than all that have written rows.
    pub(in crate::connect::postgres) fn mark_commit(&mut self, sql: &mut Connection) -> Result<(), PostgresError> {
        let mark = format!("SAVEPOINT headwater; {}; RELEASE headwater; {ACTIVE_IDS}", self.ledger.mark());
        let active = Vec::from_iter(sql.query(&mark)?.into_iter().map(texts).filter_map(|[id]| id.parse().ok()));
        let has_other_writer = !active.is_empty() && self.has_other_writer(sql)?;
        self.pauses.store_concurrent(sql, &active, has_other_writer)
    }

    /// Returns whether an open transaction of another session may have written to one of the sink's tables.
    fn has_other_writer(&self, sql: &mut Connection) -> Result<bool, PostgresError> {
        let locked = sql.query(LOCKED_BY_WRITERS)?.into_iter().map(texts);
        let locked = Vec::from_iter(locked.map(|[schema, table]| literal(&qualified(&schema, &table)))).join(", ");
        Ok(!locked.is_empty() && !self.own_entries(sql, &format!("target IN ({locked})"))?.is_empty())
    }

    /// Runs statements in a transaction of their own, which moves the marker. The rows that they rewrite count as the sink's.
    pub(super) fn transact(&mut self, sql: &mut Connection, statements: &str) -> Result<(), PostgresError> {
        let result = sql.query(&format!("BEGIN; {statements}")).and_then(|_| {
            self.note_pause(sql)?;
            self.mark_commit(sql)?;
            sql.query("COMMIT").map(drop)
        });
        if matches!(result, Err(PostgresError::Server { .. })) {
            sql.query("ROLLBACK")?;
        }
        result
    }

    /// Moves the marker if there is none, or if the sink has changed a table's state outside a commit.
    pub(in crate::connect::postgres) fn mark_idle(&mut self, sql: &mut Connection) -> Result<(), PostgresError> {
        let current = format!(
            "SELECT FROM {} AND age(xmin) <= ALL (SELECT age(xmin) FROM {})",
            self.ledger.marker(),
            self.registry
        );
        if sql.query(&current)?.is_empty() {
            self.transact(sql, "")?;
        }
        Ok(())
    }

    /// Stores the pause that ends with the open transaction. Call it before that looks for a switch or moves the marker.
    pub(in crate::connect::postgres) fn note_pause(&mut self, sql: &mut Connection) -> Result<(), PostgresError> {
        self.pauses.store_current(sql)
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
        let is_own = |it: &State| it.is_own() && it.pipeline == self.pipeline && it.replayed_by.is_none();
        Ok(rows.into_iter().map(texts).map(Entry::parse).filter(|entry| is_own(&entry.state)).collect())
    }

    /// Returns whether someone else has written to one of the sink's tables since its last commit. It scans them, unless the server
    /// has had no transaction since.
    pub(in crate::connect::postgres) fn has_happened(&self, sql: &mut Connection) -> Result<bool, PostgresError> {
        let Some(is_later) = self.pauses.current(sql)?.as_ref().map(is_written_in) else { return Ok(false) };
        if !self.own_entries(sql, &is_later)?.is_empty() {
            return Ok(false);
        }
        for Entry { target, .. } in self.own_entries(sql, "true")? {
            if !sql.query(&format!("SELECT FROM {target} WHERE {is_later} LIMIT 1"))?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether one of the sink's tables has a row that was written in a stored pause.
    pub(in crate::connect::postgres) fn has_happened_earlier(
        &self,
        sql: &mut Connection,
    ) -> Result<bool, PostgresError> {
        let tables = self.filled_tables(sql)?;
        self.pauses.have_rows(sql, &tables)
    }

    /// Returns the sink's tables, except those that are being copied. They may still have the rows that it was told to replace.
    pub(super) fn filled_tables(&self, sql: &mut Connection) -> Result<Vec<String>, PostgresError> {
        let is_filled = |entry: &Entry| entry.columns.is_some() && entry.state.table_state() != TableState::BeingCopied;
        Ok(self.own_entries(sql, "true")?.into_iter().filter(is_filled).map(|entry| entry.target).collect())
    }
}
