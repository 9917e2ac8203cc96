//! Passes the [lineage](crate::connect::sql::cycle) of copied changes to the sources that capture the target, as a message in the WAL.

use std::collections::HashSet;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::identity::{LINEAGE_PREFIX, MESSAGES_VERSION};
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::sink::dependents::behind_view;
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

/// The writer of the messages.
#[derive(Default)]
pub(super) struct LineageWriter {
    /// The last transaction that has looked for a source.
    transaction: Option<u64>,
    may_have_source: bool,
    /// The slots whose last known reader was another product. Debezium would publish each message, in a topic of its own.
    foreign_slots: HashSet<String>,
    has_warned: bool,
}

impl LineageWriter {
    pub(super) fn write(&mut self, writer: &mut Writer, target: &str, lineage: &str) -> Result<(), ConnectorError> {
        if self.transaction.replace(writer.transaction()) != Some(writer.transaction()) {
            self.look_for_source(writer.drain()?)?;
        }
        if !self.may_have_source {
            return Ok(());
        }
        if writer.drain()?.server_version() < MESSAGES_VERSION {
            self.warn(writer, &format!("that needs PostgreSQL {MESSAGES_VERSION}"));
            return Ok(());
        }
        let table = literal(&behind_view(writer.drain()?, target)?);
        let result = writer.attempt(&format!(
            "SELECT pg_logical_emit_message(true, '{LINEAGE_PREFIX}', coalesce(pg_partition_root(id), id)::oid || ' ' || {}) \
             FROM to_regclass({table}) id",
            literal(lineage)
        ))?;
        match result {
            Ok(()) => {}
            Err(error) if error.is_transient() => return Err(error.into()),
            // A role that may not write messages still copies.
            Err(error) => self.warn(writer, &error.to_string()),
        }
        Ok(())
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
                "changes of the target are captured again, and the sink cannot mark its own: {cause}; make sure that no other broker \
                 copies them back to their source, because they would repeat for ever"
            )]);
        }
    }
}
