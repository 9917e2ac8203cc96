//! Passes the [lineage](crate::connect::sql::cycle) of copied changes to the sources that capture the target, as a message in the WAL.
//! If the server is too old for that or the role may not write messages, the lineage goes into a table that everybody may read.

use std::collections::HashSet;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::identity::{LINEAGE_COLUMNS, LINEAGE_PREFIX, LINEAGE_TABLE, MESSAGES_VERSION};
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::sink::dependents::behind_view;
use crate::connect::postgres::sink::table::TableName;
use crate::connect::postgres::sink::target::is_race;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::runtime::error::ConnectorError;

/// Lists the logical slots of this database, and whether another product reads each. That is NULL while it is unknown. A row without
/// a name stands for a publication that has no slot here, because a standby may have it.
const SLOTS: &str = "\
    SELECT slot_name, plugin <> 'pgoutput' \
        OR (SELECT application_name LIKE 'Debezium%' FROM pg_stat_get_activity(coalesce(active_pid, 0))) \
    FROM pg_get_replication_slots() WHERE datoid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
    UNION ALL SELECT '', false WHERE (SELECT count(*) FROM pg_publication) > (SELECT count(*) FROM pg_replication_slots \
        WHERE plugin = 'pgoutput' AND database = current_database()) AND current_setting('server_version_num')::int >= 160000";

const INSUFFICIENT_PRIVILEGE: &str = "42501";
const UNDEFINED_TABLE: &str = "42P01";

/// The writer of the messages, or of the rows that replace them.
pub(super) struct LineageWriter {
    /// The name of `headwater_tables`, whose schema gets the table.
    registry: TableName,
    origin: String,
    /// The last transaction that has looked for a source.
    transaction: Option<u64>,
    may_have_source: bool,
    /// The slots whose last known reader was another product. Debezium would publish each message, in a topic of its own.
    foreign_slots: HashSet<String>,
    is_message_refused: bool,
    has_warned: bool,
}

impl LineageWriter {
    pub(super) fn new(registry: TableName, origin: Option<String>) -> Self {
        Self {
            registry,
            origin: origin.unwrap_or_default(),
            transaction: None,
            may_have_source: false,
            foreign_slots: HashSet::new(),
            is_message_refused: false,
            has_warned: false,
        }
    }

    pub(super) fn write(&mut self, writer: &mut Writer, target: &str, lineage: &str) -> Result<(), ConnectorError> {
        if self.transaction.replace(writer.transaction()) != Some(writer.transaction()) {
            self.look_for_source(writer.drain()?)?;
        }
        if !self.may_have_source {
            return Ok(());
        }
        let table = literal(&behind_view(writer.drain()?, target)?);
        let oid = format!("(SELECT coalesce(pg_partition_root(id), id)::oid FROM to_regclass({table}) id)");
        match self.mark(writer, &oid, &literal(lineage))? {
            Ok(()) => {}
            Err(error) if error.is_transient() => return Err(error.into()),
            // A role that may write neither messages nor the table still copies.
            Err(error) => self.warn(writer, &error.to_string()),
        }
        Ok(())
    }

    /// Writes a message or a row. `oid` and `lineage` are SQL expressions.
    fn mark(
        &mut self,
        writer: &mut Writer,
        oid: &str,
        lineage: &str,
    ) -> Result<Result<(), PostgresError>, ConnectorError> {
        if writer.drain()?.server_version() >= MESSAGES_VERSION && !self.is_message_refused {
            match writer.attempt(&format!(
                "SELECT pg_logical_emit_message(true, '{LINEAGE_PREFIX}', {oid} || ' ' || {lineage})"
            ))? {
                Err(error) if error.code() == INSUFFICIENT_PRIVILEGE => self.is_message_refused = true,
                result => return Ok(result),
            }
        }
        let table = TableName { table: LINEAGE_TABLE.into(), ..self.registry.clone() };
        let upsert = format!(
            "INSERT INTO {table} SELECT id, {}, txid_current(), {lineage} FROM {oid} AS found (id) WHERE id IS NOT NULL \
             ON CONFLICT (target) DO UPDATE SET origin = excluded.origin, last_xid = excluded.last_xid, lineage = excluded.lineage",
            literal(&self.origin)
        );
        match writer.attempt(&upsert)? {
            Err(error) if error.code() == UNDEFINED_TABLE => {}
            result => return Ok(result),
        }
        // A publication of all tables would take in the new one, and stop the subscribers that lack it.
        let sql = "SELECT FROM pg_publication_tables WHERE schemaname = $1 AND tablename = $2 LIMIT 1";
        let is_published = !writer.drain()?.query_with(sql, &[&self.registry.schema, &self.registry.table])?.is_empty();
        let kind = if is_published { "UNLOGGED TABLE" } else { "TABLE" };
        match writer
            .attempt(&format!("CREATE {kind} {table} ({LINEAGE_COLUMNS}); GRANT SELECT ON {table} TO PUBLIC"))?
        {
            Err(error) if !is_race(&error) => Ok(Err(error)),
            _ => writer.attempt(&upsert),
        }
    }

    fn look_for_source(&mut self, connection: &mut Connection) -> Result<(), ConnectorError> {
        let earlier = std::mem::take(&mut self.foreign_slots);
        self.may_have_source = false;
        for [slot, is_foreign] in connection.query(SLOTS)?.into_iter().map(texts) {
            if is_foreign == "t" || is_foreign.is_empty() && earlier.contains(&slot) {
                self.foreign_slots.insert(slot);
            } else {
                self.may_have_source = true;
            }
        }
        Ok(())
    }

    fn warn(&mut self, writer: &Writer, cause: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            writer.context.control.warn([format!(
                "changes of the target are captured again, and the sink cannot mark its own: {cause}; let its user create or write the \
                 table {LINEAGE_TABLE}, or changes that another broker copies back to their source can repeat for ever"
            )]);
        }
    }
}
