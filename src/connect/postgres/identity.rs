//! The identity of a database, as change events have it in `origin`.

use std::time::Duration;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;

/// The prefix of the message with which a sink tells a source the [lineage](crate::connect::sql::cycle) of a table's next changes.
/// Its content is the table's OID, a space and the lineage.
pub(super) const LINEAGE_PREFIX: &str = "headwater.lineage";
/// The table in which a sink that cannot write that message notes the lineage instead, and its columns. A row covers the changes of
/// the table `target` up to the transaction `last_xid`, which has 64 bits. It holds only in the database `origin`, unless that is empty.
pub(super) const LINEAGE_TABLE: &str = "headwater_lineage";
pub(super) const LINEAGE_COLUMNS: &str =
    "target oid, origin text, last_xid bigint, lineage text, PRIMARY KEY (target, lineage)";
/// How long a source relies on having found no such table. A sink waits as long between finding the table and writing to it.
pub(super) const LINEAGE_LEASE: Duration = Duration::from_secs(1);
/// The first version whose `pgoutput` can send messages.
pub(super) const MESSAGES_VERSION: u32 = 14;

/// Returns the identity, with an unsigned system identifier.
pub(super) const ORIGIN: &str = "SELECT format('postgresql:%s:%s', mod(system_identifier + 18446744073709551616, 18446744073709551616), oid) \
                                 FROM pg_control_system(), pg_database WHERE datname = current_database()";

/// Returns the identity, unless the user may not read it. Call it outside a transaction.
pub(super) fn origin_of(connection: &mut Connection) -> Result<Option<String>, PostgresError> {
    match connection.query(ORIGIN) {
        Err(error @ PostgresError::Server { .. }) if !error.is_transient() => Ok(None),
        rows => Ok(rows?.pop().map(texts).map(|[origin]| origin)),
    }
}

/// Returns a text that tells the table with the quoted `name` from those of all other running servers, even of a clone.
pub(super) fn place_of(connection: &mut Connection, name: &str) -> Result<String, PostgresError> {
    let sql = "SELECT extract(epoch FROM pg_postmaster_start_time()), current_database()";
    let [start, database] = texts(connection.query(sql)?.pop().unwrap_or_default());
    Ok(format!("{start} {database:?} {name}"))
}
