//! Passes the [lineage](crate::connect::sql::cycle) of copied changes to the sources that capture the target, as a message in the WAL.

use crate::connect::postgres::identity::{LINEAGE_PREFIX, MESSAGES_VERSION};
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::sink::dependents::behind_view;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::runtime::error::ConnectorError;

/// Finds a slot of this database that a Headwater source seems to read. Other readers would get the messages for nothing.
const SOURCE: &str = "\
    SELECT FROM pg_get_replication_slots() WHERE datoid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
    AND (slot_name LIKE 'headwater%' OR EXISTS (SELECT FROM pg_publication WHERE pubname LIKE 'headwater%') \
        OR EXISTS (SELECT FROM pg_stat_get_activity(coalesce(active_pid, 0)) WHERE application_name LIKE 'headwater%'))";

/// The writer of the messages.
#[derive(Default)]
pub(super) struct LineageWriter {
    /// The last transaction that has looked for a source.
    transaction: Option<u64>,
    has_source: bool,
}

impl LineageWriter {
    pub(super) fn write(&mut self, writer: &mut Writer, target: &str, lineage: &str) -> Result<(), ConnectorError> {
        if self.transaction.replace(writer.transaction()) != Some(writer.transaction()) {
            let connection = writer.drain()?;
            self.has_source = connection.server_version() >= MESSAGES_VERSION && !connection.query(SOURCE)?.is_empty();
        }
        if self.has_source {
            let table = literal(&behind_view(writer.drain()?, target)?);
            // A role that may not write messages still copies.
            let _ = writer.attempt(&format!(
                "SELECT pg_logical_emit_message(true, '{LINEAGE_PREFIX}', coalesce(pg_partition_root(id), id)::oid || ' ' || {}) \
                 FROM to_regclass({table}) id",
                literal(lineage)
            ))?;
        }
        Ok(())
    }
}
