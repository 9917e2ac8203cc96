//! The statements that create a staging table, move rows out of it, and delete rows in bulk.

use std::collections::HashSet;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::sink::encoding::Scalar;
use crate::connect::postgres::sink::statement::join;
use crate::connect::postgres::sink::table::{Column, TableName};
use crate::connect::postgres::sink::target::Target;
use crate::connect::postgres::sink::types::checked_type;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::sql::naming::{STAGING_PREFIX, staging_name};
use crate::connect::sql::notice::Condition;
use crate::connect::sql::store::Problem;

/// Advice for rows that a foreign key keeps from being replaced.
pub(super) const REPLICA_ADVICE: &str = "; if this lasts, drop the foreign key, or run GRANT SET ON PARAMETER \
    session_replication_role TO the sink's user and set the sink's `replica_role`";

/// Returns the staging table of `name`. It is in the same schema, so that it can take the target's name.
pub(super) fn staging_of(name: &TableName) -> Target {
    Target::new(TableName { schema: name.schema.clone(), table: staging_name(&name.table) }, Scalar::Text)
}

/// Returns the statements that leave the rows of a staging table to its owner. It has the default privileges, and not the grants
/// and policies of its target. Row-level security without a policy also holds against later grants and `pg_read_all_data`.
pub(super) fn hiding_statements(connection: &mut Connection, staging: &TableName) -> Result<String, PostgresError> {
    let sql = format!(
        "SELECT DISTINCT grantee::regrole FROM pg_class, aclexplode(relacl) WHERE oid = {} AND grantee NOT IN (0, relowner)",
        staging.oid()
    );
    let roles = connection.query(&sql)?.into_iter().map(texts).map(|[role]| role);
    let roles = join(roles.chain(["PUBLIC".into()]), ", ");
    Ok(format!("ALTER TABLE {staging} ENABLE ROW LEVEL SECURITY; REVOKE ALL ON {staging} FROM {roles} CASCADE"))
}

/// Hides the user's staging tables that are readable beside their targets, such as those of release 0.1.3.
pub(super) fn hide_existing(connection: &mut Connection, lock_timeout: &str) -> Result<(), PostgresError> {
    let sql = "WITH exposed AS (SELECT oid, relnamespace FROM pg_class WHERE starts_with(relname, $1) AND relkind = 'r' \
                   AND NOT relrowsecurity AND pg_get_userbyid(relowner) = current_user) \
               SELECT nspname, relname, c.oid IN (SELECT oid FROM exposed) FROM pg_class c \
               JOIN pg_namespace n ON n.oid = relnamespace WHERE relnamespace IN (SELECT relnamespace FROM exposed)";
    let mut exposed = HashSet::new();
    let mut with_target = HashSet::new();
    for [schema, table, is_exposed] in connection.query_with(sql, &[STAGING_PREFIX])?.into_iter().map(texts) {
        match &*is_exposed {
            "t" => exposed.insert(TableName { schema, table }),
            _ => with_target.insert(TableName { schema, table: staging_name(&table) }),
        };
    }
    for staging in exposed.intersection(&with_target) {
        let statements = hiding_statements(connection, staging)?;
        connection.query(&format!("SET LOCAL lock_timeout = '{lock_timeout}'; {statements}"))?;
    }
    Ok(())
}

/// Returns the expression that reads the column `from` of a staging table for the column `to` of its target.
pub(super) fn staged_value(from: &Column, to: &Column) -> String {
    let name = identifier(&from.name);
    let is_text = matches!(&*from.type_name, "text" | "text[]") || from.type_name.starts_with("character");
    // An assignment refuses a text that is too long, whereas a cast would cut it off.
    if is_text && !to.type_name.starts_with("character") { format!("{name}::{}", to.type_name) } else { name }
}

impl Target {
    /// Runs statements that change many rows of the table.
    pub(super) fn write_rows(&self, writer: &mut Writer, sql: &str) -> Result<(), Problem> {
        writer.rely_on(&self.name, self.table.as_ref().map(|table| &*table.version));
        let Err(error) = writer.define(sql)? else { return Ok(()) };
        writer.with_switch(|switch, connection| switch.make_way(connection, &self.name.to_string(), &error))?;
        let advice = if error.violates_foreign_key() { REPLICA_ADVICE } else { "" };
        Err(format!("{}{advice}", error.without_row()).into())
    }

    /// Deletes the rows that meet all `conditions`. Unlike `TRUNCATE`, this neither blocks readers nor hides the rows from
    /// their snapshots.
    pub(super) fn delete_rows(&self, writer: &mut Writer, conditions: &[Condition]) -> Result<(), Problem> {
        let Some(table) = &self.table else { return Ok(()) };
        let mut sql = format!("DELETE FROM {} WHERE true", table.only);
        for condition @ Condition { column: name, .. } in conditions {
            let kind = self.source.as_ref().and_then(|source| source.type_of(name));
            let has_its_type =
                |it: &&Column| kind.is_some_and(|kind| [kind, checked_type(kind)].contains(&&*it.type_name));
            let column = table.column(name).filter(has_its_type);
            let column = column.ok_or_else(|| format!("the column {name:?} does not have the source's type"))?;
            for (operator, values) in condition.comparisons() {
                let texts = values.iter().map(|value| column.encoding.text(value)).collect::<Result<Vec<_>, _>>();
                let texts = texts.map_err(|cause| format!("a bound of the column {name:?} {cause}"))?;
                let list = join(texts.iter().map(|text| text.as_deref().map_or_else(|| "NULL".into(), literal)), ", ");
                sql += &format!(" AND {} {operator} ({list})", identifier(name));
            }
        }
        self.write_rows(writer, &sql)
    }

    /// Inserts all rows of `staging`, with the columns that both tables store. With a `key`, it updates the rows that exist.
    pub(super) fn copy_rows(&self, writer: &mut Writer, staging: &Self, key: &[String]) -> Result<(), Problem> {
        let Some((table, staged)) = self.table.as_ref().zip(staging.table.as_ref()) else { return Ok(()) };
        let (mut names, mut values) = (Vec::new(), Vec::new());
        for from in staged.columns.iter().filter(|column| !column.is_generated) {
            let Some(to) = table.column(&from.name).filter(|column| !column.is_generated) else { continue };
            // The staging table has taken these values from a sequence of its own, which the target's would repeat.
            if to.is_identity && self.source.as_ref().is_some_and(|source| source.type_of(&to.name).is_none()) {
                continue;
            }
            let (name, kind) = (identifier(&from.name), &to.type_name);
            if *kind != from.type_name && to.encoding.precision.is_some() {
                let rounded =
                    format!("SELECT FROM {} WHERE {name}::{kind}::{} <> {name} LIMIT 1", staging.name, from.type_name);
                if !writer.drain()?.query(&rounded)?.is_empty() {
                    return Err(format!("its column {:?} would round a value", from.name).into());
                }
            }
            values.push(staged_value(from, to));
            names.push(name);
        }
        let key = Vec::from_iter(key.iter().map(|name| identifier(name)));
        let others =
            |table: &str| join(names.iter().filter(|it| !key.contains(it)).map(|it| format!("{table}{it}")), ", ");
        let [updated, old, new] = ["", "copied.", "excluded."].map(others);
        let on_conflict = match (key.is_empty(), updated.is_empty()) {
            (true, _) => String::new(),
            (false, true) => format!("ON CONFLICT ({}) DO NOTHING", key.join(", ")),
            // Unchanged rows must not run triggers. Every type has a text, but not an equality.
            (false, false) => format!(
                "ON CONFLICT ({}) DO UPDATE SET ({updated}) = ROW({new}) WHERE ROW({old})::text <> ROW({new})::text",
                key.join(", ")
            ),
        };
        let names = if names.is_empty() { String::new() } else { format!("({})", names.join(", ")) };
        let sql = format!(
            "INSERT INTO {} AS copied {names} OVERRIDING SYSTEM VALUE SELECT {} FROM {} {on_conflict}",
            self.name,
            values.join(", "),
            staging.name
        );
        self.write_rows(writer, &sql).map_err(|problem| match problem {
            // Rows that exchange a unique value, for example, can only be replaced by emptying the table.
            Problem::BadRecord(cause) if !key.is_empty() && !cause.ends_with(REPLICA_ADVICE) => {
                format!("a foreign key or trigger makes the sink replace its rows one by one: {cause}{REPLICA_ADVICE}")
                    .into()
            }
            other => other,
        })
    }

    /// Gives the table `from` this one's name. Returns `false` if the server refuses.
    pub(super) fn take_place_of(&mut self, writer: &mut Writer, from: &TableName) -> Result<bool, Problem> {
        let (name, table) = (self.name.clone(), identifier(&self.name.table));
        let mut sql = String::new();
        if from.schema != name.schema {
            sql += &format!("ALTER TABLE {from} SET SCHEMA {}; ", identifier(&name.schema));
        }
        if from.table != name.table {
            sql +=
                &format!("ALTER TABLE {} RENAME TO {table}", TableName { schema: name.schema.clone(), ..from.clone() });
        }
        if self.define(writer, &sql)?.is_err() {
            return Ok(false);
        }
        writer.rely_on(from, None);
        // The key keeps its name if the usual one is taken.
        let (old, new) = (identifier(&format!("{}_pkey", from.table)), identifier(&format!("{}_pkey", name.table)));
        let _ = writer.define(&format!("ALTER TABLE {name} RENAME CONSTRAINT {old} TO {new}"))?;
        Ok(true)
    }
}
