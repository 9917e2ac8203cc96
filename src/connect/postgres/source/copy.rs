//! The statements with which a snapshot reads one table.
//!
//! A partitioned table is read partition by partition. One statement for all would lock each partition and each of their
//! indexes at once, and the server's lock table is shared with the application.

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::checkpoint::Cursor;
use crate::connect::postgres::source::row::{Fields, oid_array, single};
use crate::connect::postgres::source::table::{Member, Table};

/// The rows that one statement reads.
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    All,
    /// Any one row.
    One,
    /// At most this many, in key order, after this key unless it is empty.
    After(u64, &'a [Vec<u8>]),
}

/// Returns the members that have yet to be read after `cursor`, the last one first.
pub(super) fn members_left(table: &Table, cursor: &Cursor) -> Vec<Member> {
    let leaves = table.members.iter().filter(|member| member.file != 0);
    // A role may have the privilege for a partitioned table, but not for its partitions.
    if !leaves.clone().all(|leaf| leaf.is_readable) || cursor.member == table.oid {
        return vec![table.members[0].clone()];
    }
    leaves.filter(|leaf| leaf.oid >= cursor.member).rev().cloned().collect()
}

/// Returns the member as an item of `FROM`, with its partitions but without the tables that inherit from it.
fn from_item(member: &Member) -> String {
    format!("{}{}", if member.file == 0 { "" } else { "ONLY " }, member.name.quoted())
}

/// Returns a statement that locks the member against DDL. Unlike `LOCK TABLE`, it needs no privilege on unpublished columns.
pub(super) fn lock_statement(member: &Member) -> String {
    format!("SELECT FROM {} LIMIT 0", from_item(member))
}

/// Returns whether the locked member is still as the snapshot has seen it. A table that `ALTER TABLE` has rewritten would
/// look empty, and its columns are found by their present names. `sql` must see the present catalog.
pub(super) fn is_unchanged(sql: &mut Connection, table: &Table, member: &Member) -> Result<bool, PostgresError> {
    let members = if member.file == 0 { &table.members } else { std::slice::from_ref(member) };
    let query = format!(
        "SELECT (SELECT sum(xmin::text::int8) FROM pg_attribute WHERE attrelid = {} AND attnum > 0),
             (SELECT count(*) FROM unnest({}, {}) AS member(oid, file) JOIN pg_class c USING (oid) WHERE relfilenode = file),
             nspname, relname
         FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = {}",
        table.oid,
        oid_array(members.iter().map(|member| member.oid)),
        oid_array(members.iter().map(|member| member.file)),
        member.oid
    );
    let row = single(sql.query(&query)?);
    Ok(row.parse(0).unwrap_or(0) == table.column_versions
        && row.parse(1) == Ok(members.len())
        && (row.text(2), row.text(3)) == (&member.name.schema, &member.name.table))
}

/// Returns the `COPY` of a member's `rows` that pass `filter`. `encoding` is an SQL string, or `None` for UTF-8.
pub(super) fn statement(
    table: &Table,
    member: &Member,
    rows: Rows<'_>,
    filter: &str,
    encoding: Option<String>,
) -> String {
    let list =
        |names: &mut dyn Iterator<Item = &String>| names.map(|name| identifier(name)).collect::<Vec<_>>().join(", ");
    let (columns, key) =
        (list(&mut table.columns.iter().map(|column| &column.name)), list(&mut table.key.columns.iter()));
    let select = format!("SELECT {columns} FROM {} WHERE ({filter})", from_item(member));
    let source = match rows {
        // This form is faster, but has neither filters nor partitions nor generated columns.
        Rows::All if table.is_plain && !table.membership.has_filter && member.file != 0 && !columns.is_empty() => {
            format!("{} ({columns})", member.name.quoted())
        }
        Rows::All => format!("({select})"),
        Rows::One => format!("({select} LIMIT 1)"),
        Rows::After(limit, []) => format!("({select} ORDER BY {key} LIMIT {limit})"),
        Rows::After(limit, last) => {
            let last = last.iter().map(|value| escaped(value)).collect::<Vec<_>>().join(", ");
            format!("({select} AND ({key}) > ({last}) ORDER BY {key} LIMIT {limit})")
        }
    };
    format!("COPY {source} TO STDOUT{}", encoding.map(|name| format!(" (ENCODING {name})")).unwrap_or_default())
}

/// Returns a literal for text in the database's encoding.
fn escaped(value: &[u8]) -> String {
    format!("E'{}'", value.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>())
}
