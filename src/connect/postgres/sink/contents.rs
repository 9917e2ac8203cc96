//! Looks at the rows of a target for what someone else has added.

use crate::connect::postgres::connection::texts;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::sink::table::Table;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::store::constant_or_null;

/// Returns the value of a query as text, or `None` if the server refuses it. That does not abort the transaction.
fn try_to_read(writer: &mut Writer, query: &str) -> Result<Option<String>, ConnectorError> {
    // An attempt returns no rows, so a setting carries the value.
    let sql = format!(
        "SET LOCAL enable_seqscan = on; SELECT set_config('headwater.result', ({query})::text, true); SET LOCAL enable_seqscan = off"
    );
    match writer.attempt(&sql)? {
        Ok(()) => Ok(writer.drain()?.query("SHOW headwater.result")?.pop().map(texts).map(|[value]| value)),
        Err(error) if error.code() != "55P03" && writer.is_outage(&error) => Err(error.into()),
        Err(_) => Ok(None),
    }
}

/// Counts the rows of `target`, without those of the tables that inherit from it.
pub(super) fn count_rows(writer: &mut Writer, target: &str) -> Result<Option<u64>, ConnectorError> {
    let sql = "SELECT CASE relkind WHEN 'r' THEN 'ONLY ' ELSE '' END || oid::regclass FROM pg_class WHERE oid = to_regclass($1)";
    let Some([from]) = writer.drain()?.query_with(sql, &[target])?.pop().map(texts) else { return Ok(None) };
    Ok(try_to_read(writer, &format!("SELECT count(*) FROM {from}"))?.and_then(|count| count.parse().ok()))
}

/// Returns a column that `is_added`, and that may have values other than its constant default.
pub(super) fn filled_column(
    writer: &mut Writer,
    table: &Table,
    is_added: &dyn Fn(&str) -> bool,
) -> Result<Option<String>, ConnectorError> {
    let sql = "SELECT coalesce(pg_get_expr(adbin, adrelid), typdefault, 'NULL') FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
               LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) WHERE attrelid = to_regclass($1) AND attname = $2";
    // A view may compute its columns.
    let stored = table.columns.iter().filter(|it| !it.is_generated && !it.is_identity && !table.is_view);
    for column in stored.filter(|column| is_added(&column.name)) {
        let [default] =
            texts(writer.drain()?.query_with(sql, &[&table.name.to_string(), &column.name])?.pop().unwrap_or_default());
        let (name, kind, default) = (identifier(&column.name), &column.type_name, constant_or_null(&default));
        let query = format!(
            "EXISTS (SELECT FROM {} WHERE {name}::text IS DISTINCT FROM ({default})::{kind}::text)",
            table.only
        );
        if try_to_read(writer, &query)?.as_deref() != Some("false") {
            return Ok(Some(column.name.clone()));
        }
    }
    Ok(None)
}
