//! Notices that an application has switched to the target.
//!
//! Each commit of the sink leaves a marker with its highest transaction ID in the ledger.
//! Someone else has written each row with a later ID.

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::switch::round::Switch;
use crate::connect::sql::entry::{Entry, State};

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
        if sql.query(&current)?.is_empty() { sql.query(&self.ledger.mark()).map(drop) } else { Ok(()) }
    }

    /// Returns whether someone else has written to one of the sink's tables since its last commit. It scans them, unless the server
    /// has had no transaction since. `offsets` is the quoted name of `headwater_offsets`.
    pub(in crate::connect::postgres) fn has_happened(
        &self,
        sql: &mut Connection,
        offsets: &str,
    ) -> Result<bool, PostgresError> {
        // A restore from a dump gives the marker and the rows other IDs. A row has only the low 32 bits of its ID.
        let query = format!(
            "SELECT definition, txid_snapshot_xmax(txid_current_snapshot()) - definition::int8 - 1 FROM {} \
             AND definition::int8 & 4294967295 = xmin::text::int8",
            self.ledger.marker()
        );
        let marker = sql.query(&query)?.pop().map(texts);
        let numbers = marker.and_then(|[id, count]| Some((id.parse::<u64>().ok()?, count.parse::<u64>().ok()?)));
        let Some((id, count @ 1..)) = numbers else { return Ok(false) };
        let distance = format!("((xmin::text::int8 - {id}) & 4294967295)");
        // The visible rows of an open transaction are the sink's own.
        let is_later = format!(
            "CASE WHEN {distance} BETWEEN 1 AND {count} THEN txid_status({id} + {distance}) IS DISTINCT FROM 'in progress' ELSE false END"
        );
        let has_later_row = |sql: &mut Connection, table: &str, condition: &str| {
            sql.query(&format!("SELECT FROM {table} WHERE {condition} AND {is_later} LIMIT 1")).map(|it| !it.is_empty())
        };
        // The rows of a view have no IDs.
        let rows = sql.query(&format!(
            "SELECT target, source, columns, {is_later} FROM {} \
             WHERE (SELECT relkind IN ('r', 'p') FROM pg_class WHERE oid = to_regclass(target))",
            self.registry
        ))?;
        let rows =
            rows.into_iter().map(texts).map(|[row @ .., is_later]: [String; 4]| (Entry::parse(row), is_later == "t"));
        // Another pipeline writes the dead letters that are replayed.
        let is_own = |it: &State| it.is_own() && it.pipeline == self.context.pipeline() && it.replayed_by.is_none();
        let own = Vec::from_iter(rows.filter(|(entry, _)| is_own(&entry.state)));
        // The pipeline has run meanwhile: on another node, in an earlier release or without `schema_from`.
        if own.iter().any(|(_, is_later)| *is_later)
            || has_later_row(sql, offsets, &format!("pipeline = {}", self.ledger.pipeline))?
        {
            return Ok(false);
        }
        for (entry, _) in own {
            if has_later_row(sql, &entry.target, "true")? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
