//! The publication, which selects the tables whose changes the server sends.
//!
//! A publication that the source has created carries a comment that names the slot. The source changes and drops only
//! such a publication. It reads any other as it is, with its column lists and row filters. It does not use the view
//! `pg_publication_tables`, which waits for locks on the tables.

use std::collections::{HashMap, HashSet};

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::{LOCK_NOT_AVAILABLE, PostgresError};
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::table::Membership;
use crate::connect::runtime::error::ConnectorError;

/// The number of tables that one transaction adds or drops. Each takes a place in the server's lock table.
const BATCH_TABLES: usize = 32;

/// The wait for a lock while other tables wait for their turn.
const BRIEF_WAIT: &str = "10ms";

/// The first version of PostgreSQL that can send stored generated columns.
pub(super) const GENERATED_VERSION: u32 = 18;
const GENERATED_OPTION: &str = "publish_generated_columns = stored";

/// An existing publication.
#[derive(Debug)]
pub(super) struct Publication {
    pub(super) oid: u32,
    pub(super) is_ours: bool,
    version: u32,
    has_all_tables: bool,
    is_via_root: bool,
    /// Whether it sends stored generated columns, which PostgreSQL 18 and later can.
    pub(super) has_generated_columns: bool,
    /// The tables that it lists, by OID.
    pub(super) tables: HashMap<u32, Listing>,
    /// The tables that `FOR ALL TABLES EXCEPT` leaves out, from PostgreSQL 19 on.
    excepted: HashSet<u32>,
    /// The OID of each schema that it lists, and that of the catalog row which does.
    schemas: HashMap<u32, u32>,
}

/// A table that a publication lists.
#[derive(Debug)]
pub(super) struct Listing {
    oid: u32,
    pub(super) name: TableName,
    /// The numbers of the columns in its column list. It is empty without a list.
    pub(super) columns: Vec<i16>,
    /// The numbers of the columns in its row filter, if it has one.
    pub(super) filter: Option<Vec<i16>>,
}

/// What the source must change in its own publication.
#[derive(Default)]
pub(super) struct PublicationChange {
    pub(super) to_drop: Vec<TableName>,
    pub(super) to_add: Vec<TableName>,
    /// Whether it must begin to send generated columns. Every table then gets a new snapshot.
    pub(super) adds_generated_columns: bool,
}

impl PublicationChange {
    pub(super) fn is_empty(&self) -> bool {
        self.to_drop.is_empty() && self.to_add.is_empty() && !self.adds_generated_columns
    }
}

/// The facts about a table that decide whether it is published.
pub(super) struct Candidate<'a> {
    pub(super) oid: u32,
    pub(super) schema: u32,
    pub(super) is_partitioned: bool,
    /// The version of its row type, which changes when the table moves to another schema.
    pub(super) type_version: u32,
    /// The OIDs and schemas of the partitioned tables above it.
    pub(super) ancestors: &'a [(u32, u32)],
}

impl Publication {
    /// Reads a publication, and refuses it if it omits an operation.
    pub(super) fn read(sql: &mut Connection, name: &str, slot: &str) -> Result<Option<Self>, ConnectorError> {
        let query = "SELECT pubinsert, pubupdate, pubdelete, pubtruncate, oid, obj_description(oid, 'pg_publication'),
                         xmin, puballtables, pubviaroot, to_json(p) ->> 'pubgencols' = 's'
                     FROM pg_publication p WHERE pubname = $1";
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
        let (oid, mut tables, mut schemas) = (row.parse(4)?, HashMap::new(), HashMap::new());
        let (mut details, mut excepted) = ("", HashSet::new());
        if sql.server_version() >= 15 {
            details = ", to_json(prattrs::int2[]), prqual, to_json(r) ->> 'prexcept' = 'true'";
            for row in sql.query(&format!("SELECT pnnspid, oid FROM pg_publication_namespace WHERE pnpubid = {oid}"))? {
                schemas.insert(row.parse(0)?, row.parse(1)?);
            }
        }
        for row in sql.query(&format!(
            "SELECT prrelid, r.oid, nspname, relname {details} FROM pg_publication_rel r
             JOIN pg_class c ON c.oid = prrelid JOIN pg_namespace n ON n.oid = relnamespace WHERE prpubid = {oid}"
        ))? {
            if row.flag(6) {
                excepted.insert(row.parse(0)?);
                continue;
            }
            // The filter is a parse tree, in which each column appears as `:varattno NUMBER`.
            let numbers = row.text(5).split(":varattno ").skip(1).filter_map(|it| it.split(' ').next()?.parse().ok());
            let filter = (!row.text(5).is_empty()).then(|| numbers.collect());
            let name = TableName { schema: row.text(2).into(), table: row.text(3).into() };
            tables.insert(row.parse(0)?, Listing { oid: row.parse(1)?, name, columns: row.list(4), filter });
        }
        Ok(Some(Self {
            oid,
            is_ours: row.text(5) == comment(slot),
            version: row.parse(6)?,
            has_all_tables: row.flag(7),
            is_via_root: row.flag(8),
            has_generated_columns: row.flag(9),
            tables,
            excepted,
            schemas,
        }))
    }

    /// Returns whether the publication's list of exceptions has the table, or one that it is a partition of.
    pub(super) fn excepts(&self, table: &Candidate<'_>) -> bool {
        self.excepted.contains(&table.oid) || table.ancestors.iter().any(|(oid, _)| self.excepted.contains(oid))
    }

    /// Returns the table's membership, if the publication sends the table's changes under its own name.
    pub(super) fn membership(&self, table: &Candidate<'_>) -> Option<Membership> {
        if self.excepts(table) {
            return None;
        }
        let row = |oid, schema| {
            let listed = self.tables.get(&oid).map(|listing| listing.oid).or(self.schemas.get(&schema).copied());
            listed.or(self.has_all_tables.then_some(0))
        };
        let inherited = table.ancestors.iter().find_map(|(oid, schema)| row(*oid, *schema));
        if if self.is_via_root { inherited.is_some() } else { table.is_partitioned } {
            return None;
        }
        let (own, listing) = (row(table.oid, table.schema), self.tables.get(&table.oid));
        let moves = if listing.is_some() || self.has_all_tables { 0 } else { table.type_version };
        own.or(inherited).map(|_| Membership {
            oid: own.unwrap_or(0),
            version: self.version.wrapping_add(moves).wrapping_add(inherited.unwrap_or(0)),
            is_direct: listing.is_some(),
            has_filter: listing.is_some_and(|listing| listing.filter.is_some())
                && !self.schemas.contains_key(&table.schema),
        })
    }

    /// Returns the row filter of a table as SQL.
    pub(super) fn filter(sql: &mut Connection, membership: Membership) -> Result<String, PostgresError> {
        if !membership.has_filter {
            return Ok("true".into());
        }
        let query =
            format!("SELECT pg_get_expr(prqual, prrelid) FROM pg_publication_rel WHERE oid = {}", membership.oid);
        Ok(single(sql.query(&query)?).text(0).into())
    }
}

/// Returns the statement with which an administrator publishes `tables`.
pub(super) fn statement(name: &str, version: u32, exists: bool, tables: &[TableName]) -> String {
    let (name, list) = (identifier(name), list(tables));
    match exists {
        true => format!("ALTER PUBLICATION {name} ADD TABLE {list}"),
        false => format!("CREATE PUBLICATION {name} FOR TABLE {list} WITH ({})", options(version)),
    }
}

/// Returns the options of a new publication on a server of this version.
fn options(version: u32) -> String {
    let generated = if version >= GENERATED_VERSION { format!(", {GENERATED_OPTION}") } else { String::new() };
    format!("publish_via_partition_root = true{generated}")
}

/// Creates the source's own publication, without tables.
pub(super) fn create(sql: &mut Connection, name: &str, slot: &str) -> Result<(), PostgresError> {
    let (name, comment) = (identifier(name), literal(&comment(slot)));
    let create = format!("CREATE PUBLICATION {name} WITH ({})", options(sql.server_version()));
    sql.query(&format!("BEGIN READ WRITE; {create}; COMMENT ON PUBLICATION {name} IS {comment}; COMMIT")).map(drop)
}

/// Applies a change. It waits for each lock for `lock_timeout`, and only briefly once such a wait has failed. Returns
/// the first statement that the server has refused, after trying the other tables.
pub(super) fn alter(
    sql: &mut Connection,
    name: &str,
    PublicationChange { to_drop, to_add, adds_generated_columns }: &PublicationChange,
    lock_timeout: &str,
) -> Result<Option<(String, PostgresError)>, PostgresError> {
    let mut run = |change: String, wait: &str| {
        let statement = format!("ALTER PUBLICATION {} {change}", identifier(name));
        match sql.query(&format!("BEGIN READ WRITE; SET LOCAL lock_timeout = '{wait}'; {statement}; COMMIT")) {
            Err(error @ PostgresError::Server { .. }) => sql.query("ROLLBACK").map(|_| Some((statement, error))),
            result => result.map(|_| None),
        }
    };
    let (drops, additions) = (to_drop.chunks(BATCH_TABLES), to_add.chunks(BATCH_TABLES));
    let (mut refused, mut wait) = (None, lock_timeout);
    if *adds_generated_columns {
        refused = run(format!("SET ({GENERATED_OPTION})"), lock_timeout)?;
    }
    let mut attempt =
        |action: &str, tables: &[TableName], wait: &str| run(format!("{action} TABLE {}", list(tables)), wait);
    for (action, tables) in drops.map(|tables| ("DROP", tables)).chain(additions.map(|tables| ("ADD", tables))) {
        if attempt(action, tables, BRIEF_WAIT)?.is_none() {
            continue;
        }
        for table in tables.chunks(1) {
            let refusal = attempt(action, table, wait)?;
            if refusal.as_ref().is_some_and(|(_, error)| error.code() == LOCK_NOT_AVAILABLE) {
                wait = BRIEF_WAIT;
            }
            refused = refused.or(refusal);
        }
    }
    Ok(refused)
}

/// Without `ONLY`, the tables that inherit from one would be published too, and they may have no key.
fn list(tables: &[TableName]) -> String {
    tables.iter().map(|table| format!("ONLY {}", table.quoted())).collect::<Vec<_>>().join(", ")
}

/// Drops the publications that the source has created for `slot`.
pub(super) fn drop_own(sql: &mut Connection, slot: &str) -> Result<(), ConnectorError> {
    let query = "SELECT pubname FROM pg_publication
                 WHERE obj_description(oid, 'pg_publication') = $1 AND NOT pg_is_in_recovery()";
    for row in sql.query_with(query, &[&comment(slot)])? {
        sql.query(&format!("BEGIN READ WRITE; DROP PUBLICATION {}; COMMIT", identifier(row.text(0))))?;
    }
    Ok(())
}

fn comment(slot: &str) -> String {
    format!("Managed by Headwater for the replication slot {slot}")
}
