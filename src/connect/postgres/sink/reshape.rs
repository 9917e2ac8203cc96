//! The statements with which a table follows the header of its source.

use crate::connect::postgres::connection::texts;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::sink::encoding::Encoding;
use crate::connect::postgres::sink::statement::join;
use crate::connect::postgres::sink::table::{Column, TableName, WIDENS_COMMENT, check_name};
use crate::connect::postgres::sink::target::{Rows, Target, Wanted, cannot_define};
use crate::connect::postgres::sink::types::checked_type;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::row::Value;
use crate::connect::sql::store::{Problem, Rebuild};

/// Lists what would be lost with each column of the table `$1`, apart from the primary key and the comment `$2`. An index or
/// a constraint has its own name, a default, sequence or NOT NULL that of its column, and anything else none. The server
/// itself gives each column the option `pg_attver`, in version 19 and in the minor releases from November 2026 on.
const ADDITIONS: &str = "\
    SELECT attname, name FROM pg_attribute a, LATERAL ( \
        SELECT ''::name WHERE attacl IS NOT NULL OR attstattarget >= 0 \
            OR EXISTS (SELECT FROM unnest(attoptions) option WHERE NOT starts_with(option, 'pg_attver=')) \
            OR col_description(attrelid, attnum) <> $2 \
        UNION ALL SELECT attname WHERE attcollation <> (SELECT typcollation FROM pg_type WHERE oid = atttypid) OR attnotnull \
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indisprimary AND attnum = ANY (indkey)) \
        UNION ALL SELECT coalesce(conname, CASE relkind WHEN 'S' THEN a.attname WHEN 'i' THEN relname END, owner.attname, '') \
            FROM pg_depend \
            LEFT JOIN pg_constraint c ON (classid, objid) = (c.tableoid, c.oid) \
            LEFT JOIN pg_class r ON (classid, objid) = (r.tableoid, r.oid) \
            LEFT JOIN pg_attrdef d ON (classid, objid) = (d.tableoid, d.oid) \
            LEFT JOIN pg_attribute owner ON (owner.attrelid, owner.attnum) = (coalesce(adrelid, r.oid), coalesce(adnum, objsubid)) \
            WHERE refclassid = 'pg_class'::regclass AND refobjid = a.attrelid AND refobjsubid = a.attnum \
            AND (contype IS NULL OR contype NOT IN ('p', 'n'))) additions (name) \
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped";

impl Target {
    /// Runs statements that the table needs.
    fn require(&mut self, writer: &mut Writer, sql: &str) -> Result<(), Problem> {
        self.define(writer, sql)?.map_err(|error| cannot_define(&self.name, error))
    }

    /// Creates the table or adds the columns that it lacks, and gives all rows the values in `fill`.
    pub(super) fn follow(
        &mut self,
        writer: &mut Writer,
        source: &Columns,
        fill: &[(&str, &Value<'_>)],
    ) -> Result<(), Problem> {
        let columns = source.columns.iter();
        let wanted: Vec<_> =
            columns.map(|(name, kind)| Wanted { name, type_name: checked_type(kind), is_inferred: false }).collect();
        if let Some(table) = self.table.as_ref().filter(|_| !fill.is_empty()) {
            let (name, mut statements) = (&self.name, Vec::new());
            for wanted in &wanted {
                let value = fill.iter().find(|(name, _)| *name == wanted.name).map(|(_, value)| *value);
                let (column, found) = (identifier(wanted.name), table.column(wanted.name));
                let encode = |encoding: Encoding| {
                    let text = encoding.text(value.unwrap_or(&Value::Null));
                    let text = text.map_err(|cause| format!("the value of the column {:?} {cause}", wanted.name))?;
                    Ok::<_, String>(text.as_deref().map_or_else(|| "NULL".into(), literal))
                };
                match found {
                    Some(found) if value.is_none() || found.is_generated => {}
                    Some(found) => {
                        statements.push(format!("UPDATE {} SET {column} = {}", table.only, encode(found.encoding)?));
                    }
                    // With a constant default, the server does not rewrite the rows.
                    None => {
                        check_name("column", wanted.name)?;
                        let default = encode(Encoding::of_built_in(wanted.type_name, table.decimal_point))?;
                        statements
                            .push(format!("ALTER TABLE {name} ADD {column} {} DEFAULT {default}", wanted.type_name));
                        statements.push(format!("ALTER TABLE {name} ALTER {column} DROP DEFAULT"));
                    }
                }
            }
            self.require(writer, &statements.join("; "))?;
        }
        self.extend(writer, &wanted, &source.key)
    }

    /// Drops a column, unless a view or the like depends on it. It then only allows NULL.
    pub(super) fn drop_column(&mut self, writer: &mut Writer, column: &str) -> Result<(), ConnectorError> {
        let Some(table) = self.table.as_ref().filter(|table| table.column(column).is_some()) else { return Ok(()) };
        let (alter, column) = (format!("ALTER TABLE {}", table.only), identifier(column));
        if self.define(writer, &format!("{alter} DROP {column}"))?.is_err() {
            let _ = self.define(writer, &format!("{alter} ALTER {column} DROP NOT NULL"))?;
        }
        Ok(())
    }

    /// Gives an empty table the columns, the types and the key of its source. Missing columns are added. `ledger` is the
    /// table that lists the definitions that the sink has copied from the source, if it does so.
    pub(super) fn rebuild(
        &mut self,
        writer: &mut Writer,
        plan: &Rebuild<'_>,
        ledger: Option<&TableName>,
    ) -> Result<(), Problem> {
        let Rebuild { source, is_created, is_guessed, .. } = *plan;
        // The ledger has a column's definitions under its name, and would lose track of them.
        let renamed = if is_created && ledger.is_none() { self.rename_columns(writer, plan)? } else { Vec::new() };
        let known = || renamed.iter().chain(&plan.known);
        let known_type = |name: &str| known().find(|(known, _)| known == name).map(|(_, kind)| &**kind);
        self.is_key_indexed = false;
        if is_created {
            self.drop_other_key(writer, &source.key)?;
            let is_wanted = |it: &&Column| source.type_of(&it.name).is_some();
            let is_copied = |it: &&Column| is_guessed || known_type(&it.name).is_some() || is_wanted(it);
            let mut wanted = source.columns.iter().map(|(name, _)| name).peekable();
            let columns = self.table.iter().flat_map(|table| &table.columns).filter(is_copied);
            let (moved, mut dropped): (Vec<_>, Vec<_>) =
                columns.filter(|it| wanted.next_if_eq(&&it.name).is_none()).partition(is_wanted);
            // A column can only be added at the end, so the source's order needs those that follow a new one added again.
            let has_own_type =
                |it: &Column| !is_guessed && known_type(&it.name).map(checked_type) != Some(&it.type_name);
            if !moved.is_empty() && !self.has_additions(writer, &moved, has_own_type, ledger)? {
                dropped.extend(moved);
            }
            let dropped: Vec<_> = dropped.iter().map(|column| column.name.clone()).collect();
            dropped.iter().try_for_each(|name| self.drop_column(writer, name))?;
        }
        for (name, kind) in &source.columns {
            let Some(column) = self.table.as_ref().and_then(|table| table.column(name)) else { continue };
            let (old, new) = (known_type(name).map(checked_type), checked_type(kind));
            // A type that a user has chosen stays. In the sink's own table, it stays until the source's changes.
            let follows = if is_created { is_guessed || old != Some(new) } else { old == Some(&column.type_name) };
            if follows && column.type_name != new {
                if is_created && column.has_default {
                    let _ = self.define(
                        writer,
                        &format!("ALTER TABLE {} ALTER {} DROP DEFAULT", self.name, identifier(name)),
                    )?;
                }
                self.retype(writer, name, new, Rows::None)?;
            }
        }
        self.follow(writer, source, &[])?;
        if is_created && !source.key.is_empty() && self.table.as_ref().is_some_and(|it| it.primary_key.is_empty()) {
            let key = join(source.key.iter().map(|name| identifier(name)), ", ");
            self.require(writer, &format!("ALTER TABLE {} ADD PRIMARY KEY ({key})", self.name))?;
        }
        Ok(())
    }

    /// Renames the columns that have kept their position and type under a new name. Returns their new names and types.
    fn rename_columns<'a>(
        &mut self,
        writer: &mut Writer,
        plan: &Rebuild<'a>,
    ) -> Result<Vec<&'a (String, String)>, Problem> {
        let (source, mut renamed) = (plan.source, Vec::new());
        // After a dropped column, the positions no longer tell which column is which.
        let previous = plan.previous.iter().filter(|it| it.columns.len() <= source.columns.len());
        for ((old, old_type), column @ (new, new_type)) in previous.flat_map(|it| &it.columns).zip(&source.columns) {
            let has = |name| self.table.as_ref().is_some_and(|table| table.column(name).is_some());
            if old_type == new_type && source.type_of(old).is_none() && has(old) && !has(new) {
                check_name("column", new)?;
                let sql = format!("ALTER TABLE {} RENAME {} TO {}", self.name, identifier(old), identifier(new));
                renamed.extend(self.define(writer, &sql)?.is_ok().then_some(column));
            }
        }
        Ok(renamed)
    }

    /// Returns whether a user has given one of `columns` a type, an index, a grant or anything else that is lost with it.
    fn has_additions(
        &self,
        writer: &mut Writer,
        columns: &[&Column],
        has_own_type: impl Fn(&Column) -> bool,
        ledger: Option<&TableName>,
    ) -> Result<bool, ConnectorError> {
        let (connection, table) = (writer.drain()?, self.name.to_string());
        let sql = |ledger| format!("SELECT name FROM {ledger} WHERE {} IN (target, detail)", literal(&table));
        let copied = ledger.map(|ledger| connection.query(&sql(ledger))).transpose()?.unwrap_or_default();
        let copied: Vec<_> = copied.into_iter().map(texts).map(|[name]| name).collect();
        let types = columns.iter().filter(|it| has_own_type(it)).map(|it| [it.name.clone(), it.name.clone()]);
        let mut additions =
            connection.query_with(ADDITIONS, &[&table, WIDENS_COMMENT])?.into_iter().map(texts).chain(types);
        Ok(additions.any(|[column, name]| columns.iter().any(|it| it.name == column) && !copied.contains(&name)))
    }

    /// Drops the primary key unless it is `key`.
    fn drop_other_key(&mut self, writer: &mut Writer, key: &[String]) -> Result<(), Problem> {
        let Some(table) = &self.table else { return Ok(()) };
        let own = table.primary_key.iter().map(|&index| &table.columns[index].name);
        if table.primary_key.is_empty() || own.clone().eq(key) {
            return Ok(());
        }
        let alter = format!("ALTER TABLE {}", self.name);
        let nullable = join(own.map(|name| format!("{alter} ALTER {} DROP NOT NULL", identifier(name))), "; ");
        let sql = format!("SELECT conname FROM pg_constraint WHERE contype = 'p' AND conrelid = {}", self.name.oid());
        let [constraint] = texts(writer.drain()?.query(&sql)?.pop().unwrap_or_default());
        self.require(writer, &format!("{alter} DROP CONSTRAINT {}", identifier(&constraint)))?;
        // An identity column keeps its NOT NULL.
        let _ = self.define(writer, &nullable)?;
        Ok(())
    }
}

/// Makes `child` inherit from `parent`, or ends that. A refusal is left for the sink's warnings to report.
pub(super) fn set_inheritance(
    writer: &mut Writer,
    child: &Entry,
    parent: &str,
    inherits: bool,
) -> Result<(), ConnectorError> {
    // A child needs the NOT NULL of its parent's key, even if it has no key itself.
    let sql = "SELECT child, parent, (SELECT string_agg(format(', ALTER %I %s NOT NULL', own.attname, $3::text), '') \
                   FROM pg_attribute own JOIN pg_attribute other USING (attname) \
                   WHERE own.attrelid = child AND other.attrelid = parent AND own.attnum > 0 AND other.attnotnull \
                   AND own.attidentity = '' \
                   AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = child AND indisprimary AND own.attnum = ANY (indkey))) \
               FROM to_regclass($1) child, to_regclass($2) parent WHERE child IS NOT NULL AND parent IS NOT NULL \
               AND $4::boolean <> EXISTS (SELECT FROM pg_inherits WHERE inhrelid = child AND inhparent = parent)";
    let parameters = [&*child.target, parent, if inherits { "SET" } else { "DROP" }, &inherits.to_string()];
    let Some([name, parent, changes]) = writer.drain()?.query_with(sql, &parameters)?.pop().map(texts) else {
        return Ok(());
    };
    let changes = changes.strip_prefix(',').filter(|_| child.state.is_created);
    let changes = changes.map(|changes| format!("ALTER TABLE ONLY {name} {changes}")).unwrap_or_default();
    let link = format!("ALTER TABLE {name} {}INHERIT {parent}", if inherits { "" } else { "NO " });
    if inherits {
        let _ = writer.define(&format!("{changes}; {link}"))?;
    } else if writer.define(&link)?.is_ok() && !changes.is_empty() {
        let _ = writer.define(&changes)?;
    }
    Ok(())
}
