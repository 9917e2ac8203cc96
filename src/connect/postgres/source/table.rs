//! The definition of a captured table, as one read of the catalog has found it.
//!
//! A *version* is the `xmin` of a catalog row. It changes with each update of the row, so it also reveals DDL that was
//! undone before the next read.

use std::collections::HashMap;
use std::sync::Arc;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::row::Fields;
use crate::connect::runtime::error::ConnectorError;

/// A table to capture.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) name: TableName,
    pub(super) oid: u32,
    /// Whether the `tables` option names the table itself, and not only its schema or its parent.
    pub(super) is_listed: bool,
    pub(super) membership: Membership,
    /// The table itself, and then its partitions by OID.
    pub(super) members: Vec<Member>,
    /// The captured tables that it inherits from, with their OIDs.
    pub(super) parents: Vec<(u32, TableName)>,
    /// The captured tables that inherit from it directly.
    pub(super) heirs: Vec<TableName>,
    /// Whether all members have `REPLICA IDENTITY FULL`, or none has.
    pub(super) has_uniform_identity: bool,
    pub(super) key: Key,
    /// The columns in the events.
    pub(super) columns: Vec<Column>,
    /// Whether none of `columns` is generated.
    pub(super) is_plain: bool,
    /// The published and the dropped columns in order, if the table has or had an excluded column. Otherwise it is empty.
    pub(super) places: Vec<Place>,
    /// The message for holding it back, if it may have the values of another table's excluded column.
    pub(super) disclosure: Option<String>,
    /// The numbers of the dropped columns.
    pub(super) dropped: Vec<i16>,
    /// The highest number of a column, including dropped and unpublished ones.
    pub(super) last_column: i16,
    /// The sum of the versions of all columns.
    pub(super) column_versions: u64,
    /// The planner's estimate, unless the table has never been analysed.
    pub(super) estimated_rows: Option<u64>,
    /// The reason why a snapshot would not see every row and column.
    pub(super) unreadable: Option<String>,
}

/// A column that the stream may send, whether it is excluded or not.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) number: i16,
    /// It is `None` if the column is dropped.
    pub(super) name: Option<String>,
    pub(super) is_excluded: bool,
}

/// A table's place in the publication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Membership {
    /// The OID of the catalog row that adds the table or its schema, or zero. If it changes, the stream has a gap.
    pub(super) oid: u32,
    /// A sum of versions that changes if the table may have been unpublished for a while in another way.
    pub(super) version: u32,
    /// Whether the publication lists the table itself. PostgreSQL then refuses `SET UNLOGGED`.
    pub(super) is_direct: bool,
    pub(super) has_filter: bool,
}

/// A table, or one of its partitions at any depth.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) oid: u32,
    pub(super) name: TableName,
    /// Its `relfilenode`, which each rewrite and truncation changes. It is zero if the member is partitioned.
    pub(super) file: u32,
    /// The version of its link to its parents, or zero.
    pub(super) link: u32,
    /// Whether it was created as a partition, so that every row went through the stream. This rests on command IDs,
    /// which WAL replay does not restore, so it can be true by mistake on a standby and after a crash.
    pub(super) is_born_partition: bool,
    /// The OID of its first parent, or zero.
    pub(super) parent: u32,
    /// Its bounds as SQL, if it is a partition, and the column by which it is partitioned itself, if that is one.
    pub(super) bounds: String,
    pub(super) partition_column: String,
    /// Whether the role may read all of it under its own name.
    pub(super) is_readable: bool,
}

/// The replica identity's index, or else the primary key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Key {
    /// It is empty for a table without a key, which has `REPLICA IDENTITY FULL`.
    pub(super) columns: Vec<String>,
    /// The OID of the constraint, or zero. While a table had none, it may have had duplicates.
    pub(super) constraint: u32,
    /// Whether the index can return the rows after a given key.
    pub(super) is_ordered: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Column {
    pub(super) number: i16,
    pub(super) name: String,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
    pub(super) user_type: Option<Arc<UserType>>,
    pub(super) is_generated: bool,
    /// The value, as text, of the rows that are older than the column.
    pub(super) fill: Fill,
}

/// The catalog's value for the rows that are older than a column.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Fill {
    Null,
    Value(String),
    /// The partitions disagree, or the value may have no Unicode equivalent.
    Unknown,
}

/// The definitions that decide the text form of a type that is not built in.
#[derive(Clone, Debug, Default)]
pub(super) struct UserType {
    /// The type under a domain, or zero.
    pub(super) base: u32,
    /// The OID, version and text of each label, if the type is an enum. A text that may have no Unicode equivalent is
    /// empty.
    pub(super) labels: Vec<(u32, u32, String)>,
    /// A checksum of the composite types and of the other enums in the type.
    pub(super) parts: u32,
    /// The labels of the elements, if the type is an array of an enum whose labels need no quotes. `parts` covers them too.
    pub(super) element_labels: Vec<(u32, u32, String)>,
}

impl Table {
    pub(super) fn is_partitioned(&self) -> bool {
        self.members[0].file == 0
    }

    /// Returns the highest OID of the table, its partitions and its labels.
    pub(super) fn newest_oid(&self) -> u32 {
        let labels = self.columns.iter().flat_map(Column::labels).map(|label| label.0);
        self.members.iter().map(|member| member.oid).chain(labels).max().unwrap_or(0)
    }
}

impl Column {
    pub(super) fn labels(&self) -> &[(u32, u32, String)] {
        self.user_type.as_ref().map_or(&[], |kind| &kind.labels)
    }

    pub(super) fn element_labels(&self) -> &[(u32, u32, String)] {
        self.user_type.as_ref().map_or(&[], |kind| &kind.element_labels)
    }
}

/// Returns a value that is the same for two types if a change from one to the other keeps every value, provided that the
/// server has not rewritten the table.
pub(super) fn type_family(oid: u32, modifier: i32) -> (u32, i32) {
    match oid {
        // text and varchar
        25 | 1043 => (25, -1),
        // time, timestamp, timestamptz and numeric
        1083 | 1114 | 1184 | 1700 => (oid, -1),
        _ => (oid, modifier),
    }
}

/// Orders tables so that each comes after those that it inherits from or that its foreign keys refer to. A cycle is
/// broken at any point.
pub(super) fn parents_first(sql: &mut Connection, mut tables: Vec<Table>) -> Result<Vec<Table>, ConnectorError> {
    let members =
        tables.iter().enumerate().flat_map(|(index, table)| table.members.iter().map(move |it| (it.oid, index)));
    let (indexes, mut parents) = (members.collect::<HashMap<_, _>>(), vec![Vec::new(); tables.len()]);
    for row in sql.query(
        "SELECT conrelid, confrelid FROM pg_constraint WHERE contype = 'f' UNION ALL SELECT inhrelid, inhparent FROM pg_inherits",
    )? {
        if let (Some(child), Some(parent)) = (indexes.get(&row.parse(0)?), indexes.get(&row.parse(1)?)) {
            parents[*child].push(*parent);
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
