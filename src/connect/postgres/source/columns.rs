//! Reads the columns of many tables, and their types, from the catalog.

use std::collections::HashMap;
use std::sync::Arc;

use crate::common::sorted::SortedSet;
use crate::connect::postgres::connection::{Connection, Row};
use crate::connect::postgres::source::row::{Fields, oid_array};
use crate::connect::postgres::source::table::{Column, Fill, UserType};
use crate::connect::runtime::error::ConnectorError;

/// The lowest OID that is not built in.
const FIRST_USER_OID: u32 = 16_384;

/// A row of `pg_attribute`.
pub(super) struct Attribute {
    pub(super) column: Column,
    pub(super) version: u32,
    pub(super) is_dropped: bool,
    /// Whether it is generated and stored.
    pub(super) is_stored: bool,
    /// The numbers of the columns from which it is generated.
    pub(super) inputs: Vec<i16>,
    pub(super) is_readable: bool,
}

/// Returns the columns of `tables`, by table. `partitions` has the table of each of their partitions.
pub(super) fn read(
    sql: &mut Connection,
    tables: impl IntoIterator<Item = u32>,
    partitions: &HashMap<u32, u32>,
) -> Result<HashMap<u32, Vec<Attribute>>, ConnectorError> {
    let missing = convertible("array_to_string(attmissingval, '')");
    // Before version 15, the column itself depends on its inputs, and not its expression.
    let inputs = "CASE WHEN attgenerated <> '' THEN (SELECT json_agg(refobjsubid) FROM pg_attrdef d JOIN pg_depend
         ON (classid, objid, objsubid) IN ((d.tableoid, d.oid, 0), ('pg_class'::regclass, adrelid, adnum))
         WHERE (adrelid, adnum, refclassid, refobjid) = (attrelid, attnum, 'pg_class'::regclass, attrelid)
             AND refobjsubid <> attnum) END";
    // The privilege is NULL for a column that was dropped after this transaction began.
    let rows = sql.query(&format!(
        "SELECT attrelid, attnum, attname, atttypid, atttypmod, xmin, attisdropped, attgenerated,
             has_column_privilege(attrelid, attnum, 'SELECT') IS NOT FALSE, atthasmissing, {missing}, {inputs}
         FROM pg_attribute WHERE attrelid IN (SELECT unnest({})) AND attnum > 0 ORDER BY attrelid, attnum",
        oid_array(tables)
    ))?;
    let types = read_user_types(sql, rows.iter().filter_map(|row| row.parse(3).ok()))?;
    let mut columns = HashMap::<u32, Vec<Attribute>>::new();
    for row in rows {
        let type_oid = row.parse(3)?;
        let column = Column {
            number: row.parse(1)?,
            name: row.text(2).into(),
            type_oid,
            type_modifier: row.parse(4)?,
            user_type: types.get(&type_oid).cloned(),
            is_generated: !row.text(7).is_empty(),
            fill: if row.flag(9) { fill(&row, 10) } else { Fill::Null },
        };
        columns.entry(row.parse(0)?).or_default().push(Attribute {
            column,
            version: row.parse(5)?,
            is_dropped: row.flag(6),
            inputs: row.list(11),
            is_stored: row.text(7) == "s",
            is_readable: row.flag(8),
        });
    }
    if partitions.is_empty() {
        return Ok(columns);
    }
    // Only the tables that store rows have values for old rows.
    for row in sql.query(&format!(
        "SELECT attrelid, attname, {missing} FROM pg_attribute
         WHERE attrelid IN (SELECT unnest({})) AND atthasmissing",
        oid_array(partitions.keys().copied())
    ))? {
        let attributes = partitions.get(&row.parse(0)?).and_then(|table| columns.get_mut(table));
        if let Some(attribute) = attributes.into_iter().flatten().find(|it| it.column.name == row.text(1)) {
            let (known, fill) = (&mut attribute.column.fill, fill(&row, 2));
            *known = if *known == Fill::Null || *known == fill { fill } else { Fill::Unknown };
        }
    }
    Ok(columns)
}

/// Returns an SQL expression for a text, which is NULL if the server may fail to convert it to UTF-8.
pub(super) fn convertible(text: &str) -> String {
    format!(r"CASE WHEN getdatabaseencoding() = 'UTF8' OR {text} !~ '[^[:ascii:]]' THEN {text} END")
}

fn fill(row: &Row, index: usize) -> Fill {
    row.get(index).cloned().flatten().map_or(Fill::Unknown, Fill::Value)
}

/// Reads those of `types` that are not built in, with the types that they contain.
fn read_user_types(
    sql: &mut Connection,
    types: impl Iterator<Item = u32>,
) -> Result<HashMap<u32, Arc<UserType>>, ConnectorError> {
    let (wanted, mut found) = (SortedSet::from_iter(types.filter(|oid| *oid >= FIRST_USER_OID)), HashMap::new());
    if wanted.is_empty() {
        return Ok(found);
    }
    let label = convertible("enumlabel::text");
    let ranges = if sql.server_version() >= 14 { "rngtypid, rngmultitypid" } else { "rngtypid" };
    for row in sql.query(&format!(
        "WITH RECURSIVE used(top, oid) AS (
             SELECT top, top FROM unnest({}) AS top
             UNION
             SELECT top, part FROM used JOIN pg_type t USING (oid), LATERAL (
                 SELECT typbasetype UNION ALL SELECT typelem
                 UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0
                 UNION ALL SELECT rngsubtype FROM pg_range WHERE t.oid IN ({ranges})) AS parts(part)
             WHERE part >= {FIRST_USER_OID})
         SELECT top, top = t.oid, typbasetype,
             (SELECT json_agg(json_build_array(e.oid::int8, e.xmin::text::int8, coalesce({label}, '')) ORDER BY e.oid)
              FROM pg_enum e WHERE enumtypid = t.oid),
             (SELECT string_agg(e.oid || ' ' || e.xmin, ' ' ORDER BY e.oid) FROM pg_enum e WHERE enumtypid = t.oid),
             (SELECT string_agg(atttypid::text, ' ' ORDER BY attnum) FROM pg_attribute
              WHERE attrelid = typrelid AND attnum > 0),
             t.typarray = top
         FROM used JOIN pg_type t USING (oid) ORDER BY top, t.oid",
        oid_array(wanted)
    ))? {
        let kind: &mut UserType = Arc::make_mut(found.entry(row.parse(0)?).or_default());
        let mut parts = crc32fast::Hasher::new_with_initial(kind.parts);
        if row.flag(1) {
            (kind.base, kind.labels) = (row.parse(2)?, row.list(3));
        } else {
            parts.update(row.text(4).as_bytes());
        }
        if row.flag(6) {
            let labels: Vec<(u32, u32, String)> = row.list(3);
            let is_plain = |text: &str| {
                let is_word =
                    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || "_-.:".contains(it));
                is_word && !text.eq_ignore_ascii_case("null")
            };
            if labels.iter().all(|(.., text)| is_plain(text)) {
                kind.element_labels = labels;
            }
        }
        parts.update(row.text(5).as_bytes());
        kind.parts = parts.finalize();
    }
    Ok(found)
}
