//! Passes the [lineage](crate::connect::sql::cycle) of copied changes to the sources that capture the target, as a message in the WAL.
//! If the server is too old for that or the role may not write messages, the lineage goes into a table that everybody may read.

use std::collections::HashSet;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::identity::{
    LINEAGE_COLUMNS, LINEAGE_LEASE, LINEAGE_PREFIX, LINEAGE_TABLE, MESSAGES_VERSION,
};
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::sink::dependents::behind_view;
use crate::connect::postgres::sink::table::TableName;
use crate::connect::postgres::sink::target::{exists, is_race};
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;

/// Lists the logical slots of this database, and whether another product reads each. That is NULL while it is unknown. A row without
/// a name stands for a publication that has no slot here, because a standby may have it.
const SLOTS: &str = "\
    SELECT slot_name, plugin <> 'pgoutput' \
        OR (SELECT application_name LIKE 'Debezium%' FROM pg_stat_get_activity(coalesce(active_pid, 0))) \
    FROM pg_get_replication_slots() WHERE datoid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
    UNION ALL SELECT '', false WHERE (SELECT count(*) FROM pg_publication) > (SELECT count(*) FROM pg_replication_slots \
        WHERE plugin = 'pgoutput' AND database = current_database()) AND current_setting('server_version_num')::int >= 160000";

/// Fails if the role may not write messages, and writes none.
const PROBE: &str = "SELECT pg_logical_emit_message(true, '', '') LIMIT 0";

const INSUFFICIENT_PRIVILEGE: &str = "42501";
const UNDEFINED_TABLE: &str = "42P01";

/// The way in which a connection passes lineages.
#[derive(Clone, Copy)]
enum Method {
    Messages,
    /// The table, which all sources know of by `known_at`.
    Table {
        known_at: Deadline,
    },
    /// The table, once someone else has created it.
    MissingTable,
}

impl Method {
    /// Chooses the method, and creates `table` if that needs it. Sources must see the table before the first commit that writes to it,
    /// so call this outside a transaction.
    fn prepare(connection: &mut Connection, table: &TableName) -> Result<Self, PostgresError> {
        if connection.server_version() >= MESSAGES_VERSION {
            match connection.query(PROBE) {
                Ok(_) => return Ok(Self::Messages),
                Err(error) if error.is_transient() => return Err(error),
                Err(_) => {}
            }
        }
        if !exists(connection, table)? {
            match connection
                .query(&format!("CREATE TABLE {table} ({LINEAGE_COLUMNS}); GRANT SELECT ON {table} TO PUBLIC"))
            {
                Err(error) if error.is_transient() => return Err(error),
                Err(error) if !is_race(&error) => return Ok(Self::MissingTable),
                _ => {}
            }
        }
        Ok(Self::Table { known_at: Deadline::after(LINEAGE_LEASE) })
    }
}

/// The writer of the messages, or of the rows that replace them.
pub(super) struct LineageWriter {
    method: Method,
    table: TableName,
    origin: String,
    /// The last transaction that has looked for a source.
    transaction: Option<u64>,
    may_have_source: bool,
    /// The slots whose last known reader was another product. Debezium would publish each message, in a topic of its own.
    foreign_slots: HashSet<String>,
    has_warned: bool,
}

impl LineageWriter {
    /// Prepares the database for a sink that has its own tables in `schema`. Call it outside a transaction.
    pub(super) fn open(
        connection: &mut Connection,
        schema: &str,
        origin: Option<String>,
    ) -> Result<Self, PostgresError> {
        let table = TableName { schema: schema.into(), table: LINEAGE_TABLE.into() };
        Ok(Self {
            method: Method::prepare(connection, &table)?,
            table,
            origin: origin.unwrap_or_default(),
            transaction: None,
            may_have_source: false,
            foreign_slots: HashSet::new(),
            has_warned: false,
        })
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
        if let Method::Table { known_at } = self.method
            && let Some(wait) = known_at.left()
        {
            #[expect(
                clippy::disallowed_methods,
                reason = "a sink that is stopped still commits, so no event may end this wait"
            )]
            std::thread::sleep(wait);
        }
        let Err(error) = writer.attempt(&self.statement(&oid, &literal(lineage)))? else { return Ok(()) };
        let is_method_lost = match self.method {
            Method::Messages => error.code() == INSUFFICIENT_PRIVILEGE && writer.attempt(PROBE)?.is_err(),
            Method::Table { .. } => error.code() == UNDEFINED_TABLE && !exists(writer.drain()?, &self.table)?,
            Method::MissingTable => false,
        };
        if is_method_lost {
            return Err(ConnectorError::retry(format!(
                "the sink can no longer mark its changes: {error}; it reconnects to set up {}",
                self.table
            )));
        }
        if error.is_transient() {
            return Err(error.into());
        }
        // A role that may write neither messages nor the table still copies.
        self.warn(writer, &error.to_string());
        Ok(())
    }

    /// Returns the statement that writes a message or a row. `oid` and `lineage` are SQL expressions.
    fn statement(&self, oid: &str, lineage: &str) -> String {
        match self.method {
            Method::Messages => {
                format!("SELECT pg_logical_emit_message(true, '{LINEAGE_PREFIX}', {oid} || ' ' || {lineage})")
            }
            Method::Table { .. } | Method::MissingTable => format!(
                "INSERT INTO {} SELECT id, {}, txid_current(), {lineage} FROM {oid} AS found (id) WHERE id IS NOT NULL \
                 ON CONFLICT (target, lineage) DO UPDATE SET origin = excluded.origin, last_xid = excluded.last_xid",
                self.table,
                literal(&self.origin)
            ),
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
                 table {LINEAGE_TABLE} and restart the pipeline, or changes that another broker copies back can repeat for ever"
            )]);
        }
    }
}
