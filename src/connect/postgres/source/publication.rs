//! The publication, which selects the tables whose changes the server sends.
//!
//! A publication that the source has created carries a comment that names the slot. The source changes and drops only
//! such a publication. It reads any other as it is, with its column lists and row filters.

use std::collections::HashMap;

use crate::connect::error::ConnectorError;
use crate::connect::postgres::connection::{Connection, Row};
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::table::Table;

/// An existing publication.
#[derive(Debug)]
pub(super) struct Publication {
    name: String,
    slot: String,
    pub(super) oid: u32,
    is_ours: bool,
    /// The membership's OID, the columns and the row filter of each table, by the table's OID.
    tables: HashMap<u32, Row>,
}

impl Publication {
    /// Reads a publication, and refuses it if it omits an operation.
    pub(super) fn read(sql: &mut Connection, name: &str, slot: &str) -> Result<Option<Self>, ConnectorError> {
        let query = "SELECT pubinsert, pubupdate, pubdelete, pubtruncate, oid, obj_description(oid, 'pg_publication')
                     FROM pg_publication WHERE pubname = $1";
        let Some(row) = sql.query_with(query, &[name])?.pop() else { return Ok(None) };
        if let Some((operation, _)) =
            ["insert", "update", "delete", "truncate"].iter().zip(0..).find(|(_, i)| !row.flag(*i))
        {
            return Err(ConnectorError::fatal(format!(
                "the publication {name} omits {operation}, so a copy of its tables would diverge; \
                 run ALTER PUBLICATION {} SET (publish = 'insert, update, delete, truncate')",
                identifier(name)
            )));
        }
        let oid = row.parse(4)?;
        let details = if sql.server_version() >= 15 { ", to_json(attnames), rowfilter" } else { "" };
        let query = format!(
            "SELECT c.oid, {} {details}
             FROM pg_publication_tables JOIN pg_namespace n ON nspname = schemaname
             JOIN pg_class c ON relnamespace = n.oid AND relname = tablename
             WHERE pubname = $1",
            membership(sql, oid)
        );
        let tables = sql.query_with(&query, &[name])?.into_iter().map(|row| Ok((row.parse(0)?, row)));
        let tables = tables.collect::<Result<_, ConnectorError>>()?;
        Ok(Some(Self { name: name.into(), slot: slot.into(), oid, is_ours: row.text(5) == comment(slot), tables }))
    }

    /// Reads a publication that existed a moment ago.
    pub(super) fn read_existing(sql: &mut Connection, name: &str, slot: &str) -> Result<Self, ConnectorError> {
        Self::read(sql, name, slot)?.ok_or_else(|| ConnectorError::retry(format!("the publication {name} was dropped")))
    }

    pub(super) fn read_again(&self, sql: &mut Connection) -> Result<Self, ConnectorError> {
        Self::read_existing(sql, &self.name, &self.slot)
    }

    /// Narrows `table` to what the publication sends of it.
    pub(super) fn apply(&self, sql: &Connection, table: &mut Table) -> Result<(), ConnectorError> {
        let Some(row) = self.tables.get(&table.id.oid) else {
            let (quoted, name) = (identifier(&self.name), &table.name);
            let also = if table.is_partitioned { ", and set its option publish_via_partition_root" } else { "" };
            return Err(ConnectorError::fatal(format!(
                "the publication {} omits the table {name}; run ALTER PUBLICATION {quoted} ADD TABLE {name}{also}",
                self.name
            )));
        };
        table.id.membership = row.parse(1)?;
        table.filter = row.get(3).cloned().flatten();
        // Before version 18, the view may list generated columns although they are never sent.
        let mut listed = row.names(2);
        listed.retain(|column| sql.server_version() >= 18 || !table.generated.contains(column));
        table.select_columns(Some(&listed[..]).filter(|listed| !listed.is_empty()))
    }
}

/// Returns the SQL that makes the publication hold exactly `tables`, after checking that the role may run it. It is
/// empty if nothing needs to change, or if the publication is not the source's own.
pub(super) fn plan(
    sql: &mut Connection,
    (name, slot): (&str, &str),
    existing: Option<&Publication>,
    tables: &mut [Table],
) -> Result<String, ConnectorError> {
    let is_published = |table: &Table| existing.is_some_and(|existing| existing.tables.contains_key(&table.id.oid));
    if let Some(existing) = existing
        && (!existing.is_ours || existing.tables.len() == tables.len() && tables.iter().all(is_published))
    {
        tables.iter_mut().try_for_each(|table| existing.apply(sql, table))?;
        return Ok(String::new());
    }
    // Without ONLY, the tables that inherit from one would be published too, and they may have no key.
    let list = tables.iter().map(|table| format!("ONLY {}", table.name.quoted())).collect::<Vec<_>>().join(", ");
    let quoted = identifier(name);
    let statement = match existing {
        Some(_) => format!("ALTER PUBLICATION {quoted} SET TABLE {list}"),
        None => format!("CREATE PUBLICATION {quoted} FOR TABLE {list} WITH (publish_via_partition_root = true)"),
    };
    for table in tables {
        table.select_columns(None)?;
        if sql.server_version() >= 18 && table.has_full_identity && !table.generated.is_empty() {
            return Err(ConnectorError::fatal(format!(
                "publishing {} would make PostgreSQL refuse its updates, because it has REPLICA IDENTITY FULL and generated \
                 columns; use REPLICA IDENTITY DEFAULT, or create the publication with publish_generated_columns = stored",
                table.name
            )));
        }
        let row = single(sql.query(&format!(
            "SELECT current_user, has_database_privilege(current_database(), 'CREATE'), pg_has_role(relowner, 'USAGE')
             FROM pg_class WHERE oid = {}",
            table.id.oid
        ))?);
        let lack = match (row.flag(1) || existing.is_some(), row.flag(2)) {
            (true, true) => continue,
            (false, _) => format!("lacks the CREATE privilege on the database {}", sql.database()),
            (_, false) => format!("lacks the privileges of the owner of {}", table.name),
        };
        return Err(ConnectorError::fatal(format!(
            "cannot set up the publication {name}, because the role {} {lack}; grant that, or have an administrator run {statement}",
            row.text(0)
        )));
    }
    Ok(format!("BEGIN READ WRITE; {statement}; COMMENT ON PUBLICATION {quoted} IS {}; COMMIT", literal(&comment(slot))))
}

/// Returns whether the publication with this OID still sends all changes of `tables`, and they still have their names.
/// The stream itself says nothing when a table is dropped, replaced or taken out of the publication.
pub(super) fn is_unchanged(sql: &mut Connection, oid: u32, tables: &[Table]) -> Result<bool, ConnectorError> {
    let oids: Vec<_> = tables.iter().map(|table| table.id.oid.to_string()).collect();
    let rows = sql.query(&format!(
        "SELECT c.oid, {}, nspname, relname
         FROM unnest('{{{}}}'::oid[]) WITH ORDINALITY AS t(oid, place) JOIN pg_class c USING (oid)
         JOIN pg_namespace n ON n.oid = relnamespace
         JOIN pg_publication p ON p.oid = {oid} AND pubinsert AND pubupdate AND pubdelete AND pubtruncate
         WHERE relkind = 'r' AND relpersistence = 'p' OR pubviaroot AND relkind = 'p' ORDER BY place",
        membership(sql, oid),
        oids.join(",")
    ))?;
    let is_same = |(row, table): (&Row, &Table)| {
        row.parse(1) == Ok(table.id.membership) && row.text(2) == table.name.schema && row.text(3) == table.name.table
    };
    Ok(rows.len() == tables.len() && rows.iter().zip(tables).all(is_same))
}

/// Returns an SQL expression for the OID of the catalog row that puts the table `c` into a publication, or zero.
fn membership(sql: &Connection, publication: u32) -> String {
    let by_schema = match sql.server_version() {
        15.. => format!(
            "(SELECT oid FROM pg_publication_namespace WHERE pnpubid = {publication} AND pnnspid = relnamespace),"
        ),
        _ => String::new(),
    };
    format!(
        "coalesce((SELECT oid FROM pg_publication_rel WHERE prpubid = {publication} AND prrelid = c.oid), {by_schema} 0)"
    )
}

/// Drops the publications that the source has created for `slot`.
pub(super) fn drop_own(sql: &mut Connection, slot: &str) -> Result<(), ConnectorError> {
    let query = "SELECT pubname FROM pg_publication WHERE obj_description(oid, 'pg_publication') = $1";
    for row in sql.query_with(query, &[&comment(slot)])? {
        sql.query(&format!("BEGIN READ WRITE; DROP PUBLICATION {}; COMMIT", identifier(row.text(0))))?;
    }
    Ok(())
}

fn comment(slot: &str) -> String {
    format!("Managed by Headwater for the replication slot {slot}")
}
