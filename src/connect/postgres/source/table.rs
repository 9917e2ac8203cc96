//! Reads a table's definition from the catalog, and refuses a table whose changes cannot be captured.

use crate::connect::error::ConnectorError;
use crate::connect::postgres::connection::{Connection, Row};
use crate::connect::postgres::source::checkpoint::TableId;
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::pgoutput::RelationColumn;
use crate::connect::postgres::source::row::{Fields, single};

/// A table to capture.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) name: TableName,
    pub(super) id: TableId,
    /// The OIDs of the table and of all its partitions.
    pub(super) members: Vec<u32>,
    pub(super) is_partitioned: bool,
    /// Whether all members have `REPLICA IDENTITY FULL`, or none has.
    pub(super) has_uniform_identity: bool,
    /// Whether a member that stores rows has `REPLICA IDENTITY FULL`.
    pub(super) has_full_identity: bool,
    /// The columns of the replica identity's index, or else of the primary key.
    pub(super) key: Vec<String>,
    /// The published columns.
    pub(super) columns: Vec<RelationColumn>,
    /// The generated columns, which only PostgreSQL 18 and later can publish.
    pub(super) generated: Vec<String>,
    /// The publication's condition on rows.
    pub(super) filter: Option<String>,
    /// The planner's estimate, unless the table has never been analysed.
    pub(super) estimated_rows: Option<u64>,
}

impl Table {
    /// Reads the tables in the `tables` option.
    pub(super) fn read_all(sql: &mut Connection, names: &[String]) -> Result<Vec<Self>, ConnectorError> {
        let mut tables = Vec::<Self>::new();
        for name in names {
            let name = TableName::parse(name)?;
            if tables.iter().all(|table| table.name != name) {
                tables.push(Self::read(sql, name)?);
            }
        }
        for root in tables.iter().filter(|table| table.is_partitioned) {
            if let Some(part) = tables.iter().find(|table| root.members[1..].contains(&table.id.oid)) {
                let (root, part) = (&root.name, &part.name);
                return Err(ConnectorError::fatal(format!(
                    "{part} is a partition of {root}; list only one in `tables`"
                )));
            }
        }
        Ok(tables)
    }

    /// Reads one table. It takes no lock, so it does not wait for DDL.
    pub(super) fn read(sql: &mut Connection, name: TableName) -> Result<Self, ConnectorError> {
        let members = sql.query_with(
            "WITH RECURSIVE tree(oid, depth) AS (
                 SELECT c.oid, 0 FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
                 WHERE nspname = $1::text AND relname = $2::text
                 UNION ALL
                 SELECT c.oid, depth + 1 FROM tree JOIN pg_inherits ON inhparent = tree.oid
                 JOIN pg_class c ON c.oid = inhrelid AND relispartition)
             SELECT oid, oid::regclass, relkind, relpersistence, relreplident, reltuples::int8,
                 (SELECT json_agg(attname ORDER BY place)
                  FROM pg_index, unnest(indkey::int2[]) WITH ORDINALITY AS k(number, place), pg_attribute
                  WHERE indrelid = c.oid AND attrelid = c.oid AND attnum = number AND place <= indnkeyatts
                      AND indisvalid AND indimmediate
                      AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END)
             FROM tree JOIN pg_class c USING (oid) ORDER BY depth",
            &[&name.schema, &name.table],
        )?;
        let Some(root) = members.first() else { return Err(missing(sql, &name)?) };
        let (oid, key) = (root.parse(0)?, root.names(6));
        members.iter().try_for_each(|member| check_member(member, &key))?;

        let (mut columns, mut generated) = (Vec::new(), Vec::new());
        for row in sql.query(&format!(
            "SELECT attname, atttypid, atttypmod, attgenerated <> '' FROM pg_attribute
             WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped ORDER BY attnum"
        ))? {
            let name = row.text(0).to_owned();
            generated.extend(row.flag(3).then(|| name.clone()));
            columns.push(RelationColumn { name, is_key: false, type_oid: row.parse(1)?, type_modifier: row.parse(2)? });
        }
        let leaves = members.iter().filter(|member| member.text(2) == "r");
        Ok(Self {
            id: TableId { name: crc32fast::hash(name.quoted().as_bytes()), oid, membership: 0 },
            name,
            members: members.iter().map(|member| member.parse(0)).collect::<Result<_, _>>()?,
            is_partitioned: root.text(2) == "p",
            has_uniform_identity: leaves.clone().all(|leaf| (leaf.text(4) == "f") == (root.text(4) == "f")),
            has_full_identity: leaves.clone().any(|leaf| leaf.text(4) == "f"),
            key,
            columns,
            generated,
            filter: None,
            estimated_rows: leaves.filter_map(|leaf| leaf.parse::<u64>(5).ok()).reduce(u64::saturating_add),
        })
    }

    /// Reads the key and the replica identity again. If the table cannot be captured at present, the known ones stay.
    pub(super) fn refresh(&mut self, sql: &mut Connection) -> Result<(), ConnectorError> {
        match Self::read(sql, self.name.clone()) {
            Ok(mut table) if table.id.oid == self.id.oid => {
                table.columns.retain(|column| !table.generated.contains(&column.name));
                *self = Self { id: self.id, ..table };
            }
            Err(error @ ConnectorError::Retry { .. }) => return Err(error),
            _ => {}
        }
        Ok(())
    }

    /// Keeps the columns that a publication sends: those in its column list, or all that are not generated.
    pub(super) fn select_columns(&mut self, listed: Option<&[String]>) -> Result<(), ConnectorError> {
        self.columns.retain(|column| match listed {
            Some(listed) => listed.contains(&column.name),
            None => !self.generated.contains(&column.name),
        });
        let Some(key) = self.key.iter().find(|key| self.columns.iter().all(|column| column.name != **key)) else {
            return Ok(());
        };
        let advice = if self.generated.contains(key) {
            "it is generated; choose another unique index with ALTER TABLE … REPLICA IDENTITY USING INDEX"
        } else {
            "the publication's column list omits it; add it there"
        };
        Err(ConnectorError::fatal(format!(
            "the key column {key:?} of {} is not published, because {advice}",
            self.name
        )))
    }

    /// Checks that a snapshot would see every row and every published column.
    pub(super) fn check_readable(&self, sql: &mut Connection) -> Result<(), ConnectorError> {
        let (name, oid) = (&self.name, self.id.oid);
        let row = single(sql.query(&format!(
            "SELECT quote_ident(current_user), has_schema_privilege(relnamespace, 'USAGE'), relnamespace::regnamespace,
                 row_security_active(oid),
                 (SELECT json_agg(attname) FROM pg_attribute
                  WHERE attrelid = {oid} AND attnum > 0 AND NOT has_column_privilege(attrelid, attnum, 'SELECT'))
             FROM pg_class WHERE oid = {oid}"
        ))?);
        let (role, denied) = (row.text(0), row.names(4));
        let advice = if !row.flag(1) {
            format!("run GRANT USAGE ON SCHEMA {} TO {role}", row.text(2))
        } else if self.columns.iter().any(|column| denied.contains(&column.name)) {
            format!("run GRANT SELECT ON {name} TO {role}")
        } else if row.flag(3) {
            format!("row-level security would hide rows; run ALTER ROLE {role} BYPASSRLS")
        } else {
            return Ok(());
        };
        Err(ConnectorError::fatal(format!("the role {role} lacks the privilege to read all of {name}: {advice}")))
    }
}

/// Checks a table or one of its partitions. Once a table without a replica identity is published, PostgreSQL refuses
/// the application's updates and deletes, so this must come first.
fn check_member(member: &Row, key: &[String]) -> Result<(), ConnectorError> {
    let (name, own_key) = (member.text(1), member.names(6));
    let is_same_key = own_key.len() == key.len() && own_key.iter().all(|column| key.contains(column));
    let problem = match (member.text(2), member.text(3), member.text(4)) {
        (kind, ..) if kind != "r" && kind != "p" => {
            "is not an ordinary table; list the tables that store its rows".into()
        }
        ("r", "u" | "t", _) => format!("is not written to the WAL; run ALTER TABLE {name} SET LOGGED"),
        (_, _, "n") => format!("has no replica identity; run ALTER TABLE {name} REPLICA IDENTITY DEFAULT"),
        // A new partition does not inherit the replica identity, but it does inherit the primary key.
        ("p", _, identity) if identity == "i" || key.is_empty() => {
            "is partitioned, so it needs a primary key that is not deferrable, and REPLICA IDENTITY DEFAULT or FULL"
                .into()
        }
        _ if key.is_empty() => format!(
            "has no key; give it a primary key that is not deferrable and REPLICA IDENTITY DEFAULT or FULL, \
             or run ALTER TABLE {name} REPLICA IDENTITY USING INDEX with a unique index"
        ),
        ("r", _, "d" | "i") if !is_same_key => {
            format!(
                "has another replica identity than its partitioned table; run ALTER TABLE {name} REPLICA IDENTITY FULL"
            )
        }
        _ => return Ok(()),
    };
    Err(ConnectorError::fatal(format!("cannot capture {name}: it {problem}")))
}

/// Returns the error for a table that does not exist, with a similar name if there is one.
fn missing(sql: &mut Connection, name: &TableName) -> Result<ConnectorError, ConnectorError> {
    let similar = single(sql.query_with(
        "SELECT oid::regclass FROM pg_class WHERE lower(relname) = lower($1) AND relkind IN ('r', 'p') LIMIT 1",
        &[&name.table],
    )?);
    let advice = match similar.text(0) {
        "" => "create it, or correct `tables`".into(),
        similar => format!("if you mean {similar}, write that in `tables`"),
    };
    Ok(ConnectorError::fatal(format!("the table {name} does not exist in the database {}; {advice}", sql.database())))
}

/// Orders tables so that each comes after those that its foreign keys refer to. A cycle is broken at any point.
pub(super) fn parents_first(sql: &mut Connection, mut tables: Vec<Table>) -> Result<Vec<Table>, ConnectorError> {
    let index = |oid: u32| tables.iter().position(|table| table.members.contains(&oid));
    let mut parents = vec![Vec::new(); tables.len()];
    for row in sql.query("SELECT conrelid, confrelid FROM pg_constraint WHERE contype = 'f'")? {
        if let (Some(child), Some(parent)) = (index(row.parse(0)?), index(row.parse(1)?)) {
            parents[child].push(parent);
        }
    }
    // A depth-first search, which lists a table when it has no unvisited parent left.
    let mut unvisited: Vec<_> = tables.drain(..).map(Some).collect();
    for start in 0..unvisited.len() {
        let mut path = Vec::from_iter(unvisited[start].take().map(|table| (start, table)));
        while let Some((child, _)) = path.last() {
            match parents[*child].pop() {
                Some(parent) => path.extend(unvisited[parent].take().map(|table| (parent, table))),
                None => tables.extend(path.pop().map(|(_, table)| table)),
            }
        }
    }
    Ok(tables)
}
