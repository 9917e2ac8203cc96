//! The identity of a database, as change events have it in `origin`.

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;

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
