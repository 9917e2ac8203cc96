//! The bounds of a partition that has left its table, by which the sinks delete its rows.
//!
//! Only bounds that every sink compares as the source does qualify. After any others, the table gets a snapshot.

use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::source::table::{Member, Table};

/// The integer types, and the types of dates and times with a date.
const INTEGERS: [u32; 3] = [20, 21, 23];
const TIMES: [u32; 3] = [1082, 1114, 1184];
/// The other types whose values are equal only if their texts are: boolean, text, varchar and uuid.
const LISTED: [u32; 4] = [16, 25, 1043, 2950];

/// The values of one column that belong to a partition, in their text form.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Bounds {
    pub(super) column: String,
    pub(super) from: Option<String>,
    pub(super) to: Option<String>,
    pub(super) values: Vec<String>,
}

/// A partition that has left its table.
#[derive(Clone, Debug)]
pub(super) struct Removal {
    /// Its OID, and those of its own partitions.
    pub(super) members: Vec<u32>,
    /// Its bounds, and those of the partitions above it.
    pub(super) bounds: Vec<Bounds>,
}

impl Removal {
    /// Describes a `member` that `table` had, unless its bounds do not qualify.
    pub(super) fn of(table: &Table, member: &Member) -> Option<Self> {
        let bounds = path_to_root(table, member).zip(path_to_root(table, member).skip(1)).map(|(member, parent)| {
            let column = table.columns.iter().find(|column| column.name == parent.partition_column)?;
            Bounds::parse(&column.name, column.type_oid, &member.bounds)
        });
        let below =
            table.members.iter().filter(|other| path_to_root(table, other).any(|above| above.oid == member.oid));
        let bounds = bounds.collect::<Option<Vec<_>>>().filter(|bounds| !bounds.is_empty())?;
        Some(Self { members: below.map(|member| member.oid).collect(), bounds })
    }

    /// Returns the SQL condition for the rows within the bounds.
    pub(super) fn condition(&self) -> String {
        let terms = self.bounds.iter().flat_map(|Bounds { column, from, to, values }| {
            let all = [(">=", from.as_slice()), ("<", to.as_slice()), ("IN", values)];
            all.into_iter().filter(|(_, values)| !values.is_empty()).map(|(operator, values)| {
                format!(
                    "{} {operator} ({})",
                    identifier(column),
                    Vec::from_iter(values.iter().map(|it| literal(it))).join(", ")
                )
            })
        });
        Vec::from_iter(terms).join(" AND ")
    }
}

/// Returns a member of `table` and the members above it.
fn path_to_root<'a>(table: &'a Table, member: &'a Member) -> impl Iterator<Item = &'a Member> {
    let parent = |member: &&Member| table.members.iter().find(|it| it.oid == member.parent && member.oid != table.oid);
    std::iter::successors(Some(member), parent)
}

impl Bounds {
    /// Parses what `pg_get_expr` writes for a partition by one column of the type `kind`.
    fn parse(column: &str, kind: u32, sql: &str) -> Option<Self> {
        let (column, is_integer) = (column.into(), INTEGERS.contains(&kind));
        if let Some(mut rest) = sql.strip_prefix("FOR VALUES IN (") {
            let mut values = Vec::new();
            while rest != ")" {
                rest = rest.strip_prefix(", ").unwrap_or(rest);
                // The column is part of the key, so no row has NULL.
                values.extend(
                    Some(constant(&mut rest)?).filter(|(text, is_quoted)| *is_quoted || text != "NULL").map(|it| it.0),
                );
            }
            let values = Vec::from_iter(values.into_iter().map(|it| if kind == 16 { it[..1].into() } else { it }));
            let qualifies = !values.is_empty() && (is_integer || LISTED.contains(&kind) || kind == TIMES[0]);
            return qualifies.then_some(Self { column, values, ..Self::default() });
        }
        let mut rest = sql.strip_prefix("FOR VALUES FROM (")?;
        let (from, _) = constant(&mut rest)?;
        let (to, _) = constant(&mut rest.strip_prefix(") TO (")?)?;
        // A sink may have times as text, which sorts like them only between whole seconds of the years 1000 to 9999.
        let is_plain = |text: &String| text.find('-') == Some(4) && !text.contains(['.', 'B']);
        let [from, to] = [from, to].map(|text| Some(text).filter(|text| !text.ends_with("VALUE")));
        let qualifies = match is_integer {
            true => from.is_some() || to.is_some(),
            false => TIMES.contains(&kind) && from.as_ref().is_some_and(is_plain) && to.as_ref().is_some_and(is_plain),
        };
        qualifies.then_some(Self { column, from, to, values: Vec::new() })
    }
}

/// Takes a constant from the start of `sql`. Returns its text, and whether it was in quotes.
fn constant(sql: &mut &str) -> Option<(String, bool)> {
    let Some(mut rest) = sql.strip_prefix('\'') else {
        let (text, rest) = sql.split_at(sql.find([',', ')']).filter(|end| *end > 0)?);
        *sql = rest;
        return Some((text.into(), false));
    };
    let mut text = String::new();
    loop {
        let (part, after) = rest.split_once('\'')?;
        text += part;
        let Some(more) = after.strip_prefix('\'') else {
            *sql = after;
            // The meaning of a backslash depends on a setting.
            return (!text.contains('\\')).then_some((text, true));
        };
        text.push('\'');
        rest = more;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are those of PostgreSQL 15.
    #[test]
    fn only_bounds_that_every_sink_compares_alike_qualify() {
        let condition = |kind, sql| {
            Bounds::parse("c", kind, sql).map(|it| Removal { members: Vec::new(), bounds: vec![it] }.condition())
        };
        for (kind, sql, expected) in [
            (23, "FOR VALUES FROM ('-5') TO (7)", Some(r#""c" >= ('-5') AND "c" < ('7')"#)),
            (20, "FOR VALUES FROM (MINVALUE) TO ('7')", Some(r#""c" < ('7')"#)),
            (25, "FOR VALUES IN ('a''), b', NULL, 'NULL')", Some(r#""c" IN ('a''), b', 'NULL')"#)),
            (
                1082,
                "FOR VALUES FROM ('2026-01-01') TO ('2026-02-01')",
                Some(r#""c" >= ('2026-01-01') AND "c" < ('2026-02-01')"#),
            ),
            (1082, "FOR VALUES FROM (MINVALUE) TO ('2026-02-01')", None),
            (1114, "FOR VALUES FROM ('2026-01-01 00:00:00.5') TO ('2026-02-01 00:00:00')", None),
            (25, "FOR VALUES FROM ('a') TO ('b')", None),
            (23, "FOR VALUES FROM (MINVALUE) TO (MAXVALUE)", None),
            (23, "FOR VALUES WITH (modulus 2, remainder 0)", None),
            (23, "DEFAULT", None),
        ] {
            assert_eq!(condition(kind, sql).map(|sql| sql.replace("E'", "'")).as_deref(), expected, "{sql}");
        }
    }
}
