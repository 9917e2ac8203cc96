//! The check that a target table is not the source of its own events.

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::sink::table::TableName;
use crate::connect::runtime::error::ConnectorError;

/// Describes the database, and the table `$1`.`$2` in it. A standby has its primary's identifiers, and so has a physical
/// clone. A server is taken for a clone if it has been promoted, and nothing replicates from it.
const DESCRIPTION: &str = "\
    SELECT oid, has_function_privilege('pg_control_system()', 'EXECUTE'), \
        EXISTS (SELECT FROM pg_publication_tables WHERE schemaname = $1 AND tablename = $2) \
            AND EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database()), \
        pg_walfile_name(pg_current_wal_lsn()) NOT LIKE '00000001%' \
            AND NOT EXISTS (SELECT FROM pg_replication_slots) AND NOT EXISTS (SELECT FROM pg_stat_replication) \
    FROM pg_database WHERE datname = current_database()";

/// Fails if `name`, which is also the name of the source table, may be that table. `database` is the source's name for its
/// database, and `origin` its identity, if the events have one.
pub(super) fn check_not_source(
    connection: &mut Connection,
    name: &TableName,
    database: &str,
    origin: Option<&str>,
) -> Result<(), ConnectorError> {
    let identifiers = origin.map(|origin| origin.strip_prefix("postgresql:").and_then(|rest| rest.split_once(':')));
    if identifiers == Some(None) || identifiers.is_none() && database != connection.database() {
        return Ok(());
    }
    let row = connection.query_with(DESCRIPTION, &[&name.schema, &name.table])?.pop().unwrap_or_default();
    let [oid, may_read_system, is_captured, is_clone] = texts(row);
    let is_source = match identifiers.flatten() {
        Some((_, database)) if database != oid => false,
        Some((system, _)) if may_read_system == "t" => {
            let sql = "SELECT system_identifier FROM pg_control_system()";
            let [own] = texts(connection.query(sql)?.pop().unwrap_or_default());
            // The server prints the same 64 bits as a signed number here, and as an unsigned one elsewhere.
            let bits = |text: &str| text.parse::<i128>().ok().map(|number| number as u64);
            bits(&own) == bits(system) && is_clone != "t"
        }
        // Without the identifiers, a table that is being captured is suspect.
        _ => is_captured == "t",
    };
    if !is_source {
        return Ok(());
    }
    Err(ConnectorError::fatal(format!(
        "the table {name} seems to be the source of its own changes, which would overwrite it; correct the sink's URL or \
         set its `schema`; if the source is another server, such as the one that this one was cloned from, confirm that \
         with a `rename_table` of the table to its own name"
    )))
}
