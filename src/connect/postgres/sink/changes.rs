//! PostgreSQL as the target of change events: the names of its tables, `headwater_tables`, and truncation.

use std::collections::HashSet;

use crate::common::types::TopicId;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::sink::contents::{count_rows, exclude_writers, filled_columns, has_unstaged_rows, tally};
use crate::connect::postgres::sink::dependents::{CASCADES, behind_view, delete_hook, has_trigger, referrer};
use crate::connect::postgres::sink::encoding::Scalar;
use crate::connect::postgres::sink::lineage::LineageWriter;
use crate::connect::postgres::sink::offsets::OFFSETS_TABLE;
use crate::connect::postgres::sink::origin::check_not_source;
use crate::connect::postgres::sink::reshape::set_inheritance;
use crate::connect::postgres::sink::staging::{REPLICA_ADVICE, hiding_statements, staged_value, staging_of};
use crate::connect::postgres::sink::statement::join;
use crate::connect::postgres::sink::table::{Column, Table, TableName, check_name};
use crate::connect::postgres::sink::target::{Rows, Target, cannot_define, create_table};
use crate::connect::postgres::sink::types::checked_type;
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::postgres::switch::DEFINITIONS_TABLE;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::entry::{Entry, StoredEntry};
use crate::connect::sql::event::ChangeEvent;
use crate::connect::sql::naming::{Renames, Replaced, STAGING_PREFIX, SourceTable};
use crate::connect::sql::notice::Condition;
use crate::connect::sql::ownership::{Release, release, stateless};
use crate::connect::sql::row::{Row, Value};
use crate::connect::sql::store::{AddedColumn, Change, Problem, Rebuild, Refusal, Staging, Store};
use crate::connect::sql::tally::Tally;

pub(super) const TABLES_TABLE: &str = "headwater_tables";
pub(super) const TABLES_COLUMNS: &str = "target text PRIMARY KEY, source text NOT NULL, columns text";

/// The options that name the targets.
#[derive(Clone, Debug, Default)]
pub(in crate::connect::postgres) struct Naming {
    pub(in crate::connect::postgres) schema: Option<String>,
    pub(in crate::connect::postgres) renames: Renames,
    pub(in crate::connect::postgres) replaced: Replaced,
}

impl Naming {
    /// Returns the table that an option names as `table` or `schema.table`.
    pub(super) fn parse(name: &str, default_schema: &str) -> Result<TableName, String> {
        let (schema, table) = name.split_once('.').unwrap_or((default_schema, name));
        Self::target(schema, table)
    }

    fn target(schema: &str, table: &str) -> Result<TableName, String> {
        if [OFFSETS_TABLE, TABLES_TABLE, DEFINITIONS_TABLE].contains(&table) {
            return Err(format!("the sink uses the name {table} itself; choose another name for the target"));
        }
        TableName::new(schema, table)
    }

    pub(in crate::connect::postgres) fn target_of(
        &self,
        source: &SourceTable,
        renamed: Option<&str>,
        default_schema: &str,
    ) -> Result<TableName, String> {
        let [_, schema, table] = source;
        let schema = if self.schema.is_some() || schema.is_empty() { default_schema } else { schema };
        match renamed {
            Some(to) => Self::parse(to, schema),
            None => Self::target(schema, table).map_err(|cause| {
                format!("{cause}; see the sink's `rename_table` (`rename_tables` in a pipeline file)")
            }),
        }
    }
}

/// The session's `session_replication_role`.
#[derive(Clone, Copy)]
pub(super) struct Role {
    pub(super) is_replica: bool,
    /// Whether the user has asked for this role.
    pub(super) is_chosen: bool,
}

/// A table that is about to be emptied.
#[derive(Clone)]
struct Truncation {
    name: TableName,
    /// The name for `TRUNCATE`.
    only: String,
    /// The position from which the table may be set aside, if a foreign key keeps it from being emptied.
    refused_at: Option<SinkOffset>,
}

/// A database that change events are applied to.
pub(super) struct Changes {
    pub(super) writer: Writer,
    naming: Naming,
    /// The name of `headwater_tables`. Its schema is the default for targets.
    registry: TableName,
    role: Role,
    origin: Option<String>,
    lineage: LineageWriter,
    /// The tables of the last events, if those were all truncations.
    truncated: Vec<Truncation>,
    /// Those tables at the start of the step that is under way.
    truncated_before_step: Vec<Truncation>,
}

impl Changes {
    pub(super) fn new(
        mut writer: Writer,
        naming: Naming,
        registry: TableName,
        role: Role,
        origin: Option<String>,
    ) -> Result<Self, ConnectorError> {
        let lineage = LineageWriter::open(writer.drain()?, &registry.schema, origin.clone())?;
        Ok(Self {
            writer,
            naming,
            lineage,
            registry,
            role,
            origin,
            truncated: Vec::new(),
            truncated_before_step: Vec::new(),
        })
    }

    fn query<const N: usize>(&mut self, sql: &str, parameters: &[&str]) -> Result<Vec<[String; N]>, ConnectorError> {
        Ok(self.writer.drain()?.query_with(sql, parameters)?.into_iter().map(texts).collect())
    }

    /// Returns the cause if deleting the [`rows`](referrer) of `tables` could change the rows of another table.
    fn cascade<'a>(
        &mut self,
        tables: impl IntoIterator<Item = &'a TableName>,
        rows: &str,
    ) -> Result<Option<String>, ConnectorError> {
        if self.role.is_replica {
            return Ok(None);
        }
        let child = referrer(self.writer.drain()?, tables, CASCADES, rows)?;
        Ok(child.map(|child| format!("a foreign key would delete or change rows of {child}")))
    }

    /// Returns whether a view, a rule or a trigger may change a row before the table's constraints see it.
    fn rewrites_rows(&mut self, table: &Table) -> Result<bool, ConnectorError> {
        Ok(!table.is_stored
            || !self.role.is_replica && (table.has_rules || has_trigger(self.writer.drain()?, &table.name)?))
    }

    /// Empties tables together, because foreign keys may connect them. Returns the cause if another table prevents that.
    fn try_to_empty(&mut self, tables: &[Truncation]) -> Result<Option<String>, ConnectorError> {
        let names = join(tables.iter().map(|table| table.only.clone()), ", ");
        if tables.is_empty() || self.writer.attempt(&format!("TRUNCATE {names}"))?.is_ok() {
            return Ok(None);
        }

        // TRUNCATE needs its own privilege, and refuses a table that another one refers to, even an empty one.
        self.writer.check_versions()?;
        if let Some(cause) = self.cascade(tables.iter().map(|table| &table.name), "true")? {
            return Ok(Some(cause));
        }
        let deletes = tables.iter().enumerate().map(|(index, it)| format!("t{index} AS (DELETE FROM {})", it.only));
        match self.writer.attempt(&format!("WITH {} SELECT", join(deletes, ", ")))? {
            Err(error) if error.violates_foreign_key() => Ok(Some(error.without_row())),
            result => Ok(result.map(|()| None)?),
        }
    }

    /// Empties the truncated tables. With `may_set_aside`, those that other tables refer to can keep their rows, and become
    /// refusals.
    fn empty(&mut self, may_set_aside: bool) -> Result<(), ConnectorError> {
        let tables = std::mem::take(&mut self.truncated);
        if self.try_to_empty(&tables)?.is_none() {
            return Ok(());
        }
        // One table can prevent emptying another, so those that fail get a second turn.
        let mut left = Vec::new();
        for table in tables.chunks(1) {
            left.extend(self.try_to_empty(table)?.map(|_| table));
        }
        for table in left.into_iter().rev() {
            let Some(cause) = self.try_to_empty(table)? else { continue };
            let target = table[0].name.to_string();
            let reason =
                format!("cannot empty {target}: {cause}; empty the referring table, or set the sink's `replica_role`");
            let position = table[0].refused_at.clone().filter(|_| may_set_aside);
            let position = position.ok_or_else(|| ConnectorError::fatal(&reason))?;
            self.writer.add_refusal(Refusal { target, position, reason, is_lasting: true });
        }
        Ok(())
    }
}

impl Store for Changes {
    const KEEPS_TYPES_APART: bool = false;

    type Table = Target;

    fn label(source: &SourceTable) -> String {
        join(source.iter().filter(|part| !part.is_empty()).map(|part| format!("{part:?}")), ".")
    }

    fn target_name(&self, source: &SourceTable, renamed: Option<&str>) -> Result<String, String> {
        Ok(self.naming.target_of(source, renamed, &self.registry.schema)?.to_string())
    }

    fn table(&self, source: &SourceTable, renamed: Option<&str>) -> Result<Target, String> {
        Ok(Target::new(self.naming.target_of(source, renamed, &self.registry.schema)?, Scalar::Text))
    }

    fn reload(&mut self, target: &mut Target) -> Result<(), Problem> {
        target.reload(&mut self.writer)?;
        // A replica would skip the trigger that writes a view's rows, and lose them without an error.
        if self.role.is_replica && !self.role.is_chosen && target.table.as_ref().is_some_and(|table| table.is_view) {
            self.writer.drain()?.query("SET session_replication_role = origin")?;
            self.role.is_replica = false;
        }
        Ok(())
    }

    fn describe(&mut self, target: &mut Target, source: Option<&Columns>) -> Result<(), Problem> {
        target.describe(source);
        Ok(())
    }

    fn claim(&mut self, [target, source, columns]: &StoredEntry) -> Result<StoredEntry, ConnectorError> {
        let sql = format!(
            "INSERT INTO {} AS old (target, source, columns) VALUES ($1, $2, $3) \
             ON CONFLICT (target) DO UPDATE SET source = old.source RETURNING target, source, columns",
            self.registry
        );
        Ok(self.query(&sql, &[target, source, columns])?.pop().unwrap_or_default())
    }

    fn replace(&mut self, [target, source, columns]: &StoredEntry, old: &str) -> Result<bool, ConnectorError> {
        let registry = &self.registry;
        let sql = format!(
            "UPDATE {registry} SET source = $2, columns = $3 WHERE target = $1 AND coalesce(columns, '') = $4 RETURNING 1"
        );
        self.query::<0>(&sql, &[target, source, columns, old]).map(|rows| !rows.is_empty())
    }

    fn entries(&mut self) -> Result<Vec<StoredEntry>, ConnectorError> {
        self.query(&format!("SELECT target, source, columns FROM {}", self.registry), &[])
    }

    fn table_ids(&mut self, targets: &[&str]) -> Result<Vec<Option<String>>, ConnectorError> {
        let sql = format!(
            "SELECT {}::oid || '/' || to_regclass(target)::oid FROM unnest({}) WITH ORDINALITY targets (target, place) \
             ORDER BY place",
            self.registry.oid(),
            array(targets.iter().copied())
        );
        Ok(self.query(&sql, &[])?.into_iter().map(|[id]| Some(id).filter(|id| !id.is_empty())).collect())
    }

    fn check_not_source(
        &mut self,
        Target { name, .. }: &Target,
        event: &ChangeEvent<'_>,
        origin: Option<&str>,
        is_renamed: bool,
    ) -> Result<(), ConnectorError> {
        if is_renamed || event.schema != name.schema || event.table != name.table {
            return Ok(());
        }
        check_not_source(self.writer.drain()?, name, &event.db, origin)
    }

    fn is_as_created(&mut self, target: &Target, source: &Columns) -> Result<bool, ConnectorError> {
        let Some(table) = target.table.as_ref().filter(|table| table.isolated_oid.is_some()) else { return Ok(false) };
        let has_source_types =
            |it: &Column| !it.has_default && source.type_of(&it.name).map(checked_type) == Some(&it.type_name);
        let sql = "SELECT FROM pg_class c WHERE oid = to_regclass($1) AND pg_get_userbyid(relowner) = current_user \
                   AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND NOT indisprimary) \
                   AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype NOT IN ('p', 'n')) \
                   AND (SELECT count(*) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND attnotnull) = $2";
        Ok(table.columns.iter().all(has_source_types)
            && Self::has_key(target, &source.key)
            && !self.query::<0>(sql, &[&target.name.to_string(), &source.key.len().to_string()])?.is_empty())
    }

    fn has_column(target: &Target, column: &str) -> bool {
        target.table.as_ref().is_some_and(|table| table.column(column).is_some())
    }

    fn has_key(target: &Target, key: &[String]) -> bool {
        let Some(table) = &target.table else { return false };
        let key: Option<Vec<_>> = key.iter().map(|name| table.find(name, 0)).collect();
        key.is_some_and(|key| table.is_unique(&key) || key.is_empty() && table.primary_key.is_empty())
    }

    fn is_converted(target: &Target, column: &str, _: &str, new: &str, _: bool) -> bool {
        has_type(target, column, new)
    }

    fn has_row(&mut self, target: &Target, key: &[String], row: &Row<'_>) -> Result<bool, Problem> {
        let Some(table) = &target.table else { return Ok(false) };
        let term = |name: &String| {
            let text = table.column(name)?.encoding.text(row.get(name)?).ok()??;
            Some(format!("{} = {}", identifier(name), literal(&text)))
        };
        // No row has a key that is missing or invalid. The insert reports that.
        let Some(terms) = key.iter().map(term).collect::<Option<Vec<_>>>() else { return Ok(false) };
        let sql = format!("SELECT FROM {} WHERE {} LIMIT 1", table.only, terms.join(" AND "));
        match self.writer.attempt(&sql)? {
            Ok(()) => Ok(!self.writer.drain()?.query(&sql)?.is_empty()),
            Err(error) if error.is_caused_by_row() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn extend(&mut self, target: &mut Target, source: &Columns, fill: &[(&str, &Value<'_>)]) -> Result<(), Problem> {
        let creation = self.writer.with_switch(|switch, connection| {
            let name = target.name.to_string();
            if let Some(table) = &target.table {
                // The source has made such a column an ordinary one.
                let is_ordinary = |name: &String| source.type_of(name).is_some() && !source.generated.contains(name);
                let mut generated = table.columns.iter().filter(|it| it.is_generated && is_ordinary(&it.name));
                return generated.try_for_each(|it| switch.release_column(connection, &name, &it.name)).map(|()| None);
            }
            switch.set_pending();
            let Some([columns, entries]) = switch.prepare_table(connection, &name, source)? else { return Ok(None) };
            Ok(Some(format!("{}; {entries}", create_table(connection, &target.name, &columns)?)))
        })?;
        // If the server refuses the real columns, the table gets those of the header.
        creation.map(|sql| self.writer.define(&sql)).transpose()?;
        target.follow(&mut self.writer, source, fill)
    }

    fn drop_column(&mut self, target: &mut Target, column: &str) -> Result<(), Problem> {
        Ok(target.drop_column(&mut self.writer, column)?)
    }

    fn widen(&mut self, target: &mut Target, column: &str, old: &str, new: &str) -> Result<(), Problem> {
        if has_type(target, column, old) {
            target.retype(&mut self.writer, column, checked_type(new), Rows::Kept)?;
        } else {
            self.writer.with_switch(|switch, it| switch.release_column(it, &target.name.to_string(), column))?;
        }
        Ok(())
    }

    fn truncate(&mut self, target: &Target, refused_at: Option<&SinkOffset>) -> Result<(), Problem> {
        if let Some(table) = &target.table
            && self.truncated.iter().all(|truncated| truncated.name != table.name)
        {
            self.writer.rely_on(&table.name, Some(&table.version));
            let (name, only) = (table.name.clone(), table.only.clone());
            self.truncated.push(Truncation { name, only, refused_at: refused_at.cloned() });
        }
        Ok(())
    }

    #[inline]
    fn end_truncations(&mut self) -> Result<(), ConnectorError> {
        if self.truncated.is_empty() { Ok(()) } else { self.empty(true) }
    }

    fn rebuild(&mut self, target: &mut Target, plan: &Rebuild<'_>) -> Result<(), Problem> {
        // A table that stays as it is can still be emptied together with those that refer to it.
        if plan.is_created || !plan.known.is_empty() {
            self.empty(false)?;
        }
        let ledger = self.writer.switch.as_ref().map(|_| TableName::new(&self.registry.schema, DEFINITIONS_TABLE));
        target.rebuild(&mut self.writer, plan, ledger.transpose()?.as_ref())
    }

    fn begin_step(&mut self) -> Result<(), ConnectorError> {
        self.truncated_before_step.clone_from(&self.truncated);
        self.writer.begin_step()
    }

    fn end_step(&mut self, keeps_changes: bool) -> Result<(), ConnectorError> {
        if !keeps_changes {
            self.truncated = std::mem::take(&mut self.truncated_before_step);
        }
        self.writer.end_step(keeps_changes)
    }

    fn has_rows(&mut self, target: &Target) -> Result<bool, ConnectorError> {
        let Some(table) = &target.table else { return Ok(false) };
        // The division fails unless the table is empty, and no policy hides its rows.
        let sql = format!(
            "SELECT 1 / (NOT EXISTS (SELECT FROM {}) AND NOT row_security_active({}))::int",
            table.only,
            table.name.oid()
        );
        match self.writer.attempt(&sql)? {
            Err(error) if self.writer.is_outage(&error) => Err(error.into()),
            result => Ok(result.is_err()),
        }
    }

    fn count_rows(&mut self, target: &str) -> Result<Option<u64>, ConnectorError> {
        if self.truncated.iter().any(|truncated| truncated.name.to_string() == target) {
            return Ok(Some(0));
        }
        count_rows(&mut self.writer, target)
    }

    fn exclude_writers(&mut self, target: &Target) -> Result<bool, ConnectorError> {
        target.table.as_ref().map_or(Ok(true), |table| exclude_writers(&mut self.writer, table))
    }

    fn tally(&mut self, target: &Target, source: &Columns) -> Result<Option<Tally>, ConnectorError> {
        if self.truncated.iter().any(|truncated| truncated.name == target.name) {
            return Ok(Some(Tally::ZERO));
        }
        target.table.as_ref().map_or(Ok(None), |table| tally(&mut self.writer, table, source))
    }

    fn take_tallies(&mut self) -> Result<Vec<(String, Tally)>, ConnectorError> {
        self.writer.take_tallies()
    }

    fn has_unstaged_rows(&mut self, staging: &Target, target: &Target, key: &[&str]) -> Result<bool, ConnectorError> {
        let Some((staging, table)) = staging.table.as_ref().zip(target.table.as_ref()) else { return Ok(true) };
        has_unstaged_rows(&mut self.writer, staging, table, key)
    }

    fn pass_lineage(&mut self, target: &str, lineage: String) -> Result<(), ConnectorError> {
        self.lineage.write(&mut self.writer, target, &lineage)
    }

    fn added_columns(
        &mut self,
        target: &Target,
        is_added: &dyn Fn(&str) -> bool,
        _: bool,
    ) -> Result<Vec<AddedColumn>, ConnectorError> {
        target.table.as_ref().map_or(Ok(Vec::new()), |table| filled_columns(&mut self.writer, table, is_added))
    }

    fn expects_switch(&self) -> bool {
        self.writer.switch.is_some()
    }

    fn has_new_foreign_rows(&mut self) -> Result<bool, ConnectorError> {
        self.writer.with_switch(|switch, connection| {
            Ok(switch.handover.has_happened(connection)? || switch.handover.has_happened_earlier(connection)?)
        })
    }

    fn as_source(&mut self, target: &str) -> Result<Option<(String, String)>, ConnectorError> {
        let table = behind_view(self.writer.drain()?, target)?;
        Ok(self.origin.clone().map(|origin| (origin, table)))
    }

    fn version(&mut self, target: &str) -> Result<String, ConnectorError> {
        let sql = "SELECT md5(concat_ws(' ', id::oid, (SELECT sum(xmin::text::int8) FROM pg_attribute WHERE attrelid = id), \
                       (SELECT sum(oid::int8) FROM pg_constraint WHERE conrelid = id), \
                       (SELECT sum(objid::int8) FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = id), \
                       (SELECT sum(xmin::text::int8) FROM pg_trigger WHERE tgrelid = id), \
                       (SELECT relacl FROM pg_class WHERE oid = id), \
                       (SELECT sum(indexrelid::int8) FROM pg_index WHERE indrelid = id))), id FROM to_regclass($1) id";
        let [definition, name] = self.query(sql, &[target])?.pop().unwrap_or_default();
        // Both statements run in one transaction, which ends the setting.
        let rows = format!("SET LOCAL lock_timeout = '100ms'; SELECT FROM {name} LIMIT 1");
        match self.writer.drain()?.query(&rows) {
            Err(error @ PostgresError::Client(_)) => Err(error.into()),
            rows => Ok(format!("{definition} {}", rows.is_ok_and(|rows| rows.is_empty()))),
        }
    }

    fn staging(&self, target: &Target) -> (Target, String) {
        let staging = staging_of(&target.name);
        let name = staging.name.to_string();
        (staging, name)
    }

    fn observes_order(&self, target: &Target) -> bool {
        target.table.as_ref().is_some_and(|it| !it.is_stored || !self.role.is_replica && it.isolated_oid.is_none())
    }

    fn create_staging(
        &mut self,
        target: &Target,
        staging: &mut Target,
        source: &Columns,
        may_be_like: bool,
    ) -> Result<Staging, Problem> {
        let kind = match &target.table {
            // The sink could not make way for a row in a copy of the definitions that it has taken from the source.
            Some(table) if may_be_like && self.writer.switch.is_none() && !self.rewrites_rows(table)? => {
                let sql =
                    format!("CREATE TABLE {} (LIKE {} INCLUDING ALL EXCLUDING STATISTICS)", staging.name, target.name);
                staging.define(&mut self.writer, &sql)?.map_err(|error| cannot_define(&target.name, error))?;
                Staging::LikeTarget
            }
            _ => staging.follow(&mut self.writer, source, &[]).map(|()| Staging::Plain)?,
        };
        // Without a target, the staging table becomes the target, and needs the default privileges.
        if target.table.is_some() {
            let sql = hiding_statements(self.writer.drain()?, &staging.name)?;
            staging.define(&mut self.writer, &sql)?.map_err(|error| cannot_define(&target.name, error))?;
        }
        Ok(kind)
    }

    fn drop_staging(&mut self, Target { name, .. }: &Target) -> Result<(), ConnectorError> {
        self.truncated.retain(|truncated| truncated.name != *name);
        self.writer.drain()?.query(&format!("DROP TABLE IF EXISTS {name}"))?;
        self.writer.rely_on(name, None);
        Ok(())
    }

    fn rename_table(&mut self, from: &Target, to: &mut Target) -> Result<bool, Problem> {
        self.empty(false)?;
        // A hidden staging table lacks the privileges of a new table.
        if from.name.table.starts_with(STAGING_PREFIX)
            && from.table.as_ref().is_some_and(|it| it.isolated_oid.is_none())
        {
            return Ok(false);
        }
        // The ledger has a table's definitions under its name, and a new table gets its real columns from it.
        Ok(self.writer.switch.is_none() && to.take_place_of(&mut self.writer, &from.name)?)
    }

    fn rename_column(&mut self, target: &mut Target, old: &str, new: &str) -> Result<bool, Problem> {
        let sql = format!("ALTER TABLE {} RENAME {} TO {}", target.name, identifier(old), identifier(new));
        Ok(self.writer.switch.is_none()
            && check_name("column", new).is_ok()
            && target.define(&mut self.writer, &sql)?.is_ok())
    }

    fn delete_rows(&mut self, target: &Target, conditions: &[Condition]) -> Result<(), Problem> {
        // Triggers and rules would take the rows for deleted, and could delete those of other tables.
        if let Some(table) = target.table.as_ref().filter(|_| conditions.is_empty() && !self.role.is_replica)
            && let Some(hook) = delete_hook(self.writer.drain()?, &table.name)?
        {
            return self.writer.define(&format!("TRUNCATE {}", table.only))?.map_err(|error| {
                format!(
                    "deleting all its rows would run {hook}, and TRUNCATE has failed: {error}; if this lasts, disable that \
                     trigger or rule until the repair has ended"
                )
                .into()
            });
        }
        match self.cascade([&target.name], "true")? {
            Some(cause) => Err(format!("{cause}{REPLICA_ADVICE}").into()),
            None => target.delete_rows(&mut self.writer, conditions),
        }
    }

    fn needs_merge(&mut self, target: &Target, key: &[String]) -> Result<bool, ConnectorError> {
        if self.role.is_replica || key.is_empty() || !Self::has_key(target, key) {
            return Ok(false);
        }
        // A table with rules refuses ON CONFLICT.
        let has_rules = target.table.as_ref().is_some_and(|table| table.has_rules);
        Ok(self.is_referenced(target)? || !has_rules && delete_hook(self.writer.drain()?, &target.name)?.is_some())
    }

    fn is_referenced(&mut self, target: &Target) -> Result<bool, ConnectorError> {
        Ok(referrer(self.writer.drain()?, [&target.name], "true", "true")?.is_some())
    }

    fn foreign_keys(&mut self, targets: &[&str]) -> Result<Vec<[usize; 2]>, ConnectorError> {
        let sql = format!(
            "WITH targets AS (SELECT to_regclass(name) AS id, place - 1 AS place FROM unnest({}) WITH ORDINALITY listed (name, place)) \
             SELECT child.place, parent.place FROM pg_constraint \
             JOIN targets child ON child.id = conrelid JOIN targets parent ON parent.id = confrelid WHERE conrelid <> confrelid",
            array(targets.iter().copied())
        );
        let keys = if self.role.is_replica { Vec::new() } else { self.query(&sql, &[])? };
        Ok(keys.into_iter().filter_map(|[child, parent]| Some([child.parse().ok()?, parent.parse().ok()?])).collect())
    }

    fn delete_unstaged(&mut self, staging: &Target, target: &Target, key: &[String]) -> Result<(), Problem> {
        let Some(table) = &target.table else { return Ok(()) };
        let is_equal = |name: &String| {
            let value = staged_value(staging.table.as_ref()?.column(name)?, table.column(name)?);
            Some(format!("staged.{value} = copied.{}", identifier(name)))
        };
        let terms: Option<Vec<_>> = key.iter().map(is_equal).collect();
        let is_same = terms.ok_or_else(|| String::from("its staging table lacks a column of the key"))?.join(" AND ");
        let is_extra = format!("NOT EXISTS (SELECT FROM {} staged WHERE {is_same})", staging.name);
        let deleted = match self.cascade([&target.name], &is_extra)? {
            None => target.write_rows(&mut self.writer, &format!("DELETE FROM {} copied WHERE {is_extra}", table.only)),
            Some(cause) => Err(format!("{cause}{REPLICA_ADVICE}").into()),
        };
        deleted.map_err(|problem| match problem {
            Problem::BadRecord(cause) => {
                format!("it cannot empty the table of the rows that the source lacks: {cause}").into()
            }
            failed => failed,
        })
    }

    fn copy_rows(&mut self, staging: &Target, target: &Target, key: &[String]) -> Result<(), Problem> {
        target.copy_rows(&mut self.writer, staging, key)
    }

    fn forget(&mut self, target: &str) -> Result<(), ConnectorError> {
        self.query::<0>(&format!("DELETE FROM {} WHERE target = $1", self.registry), &[target]).map(drop)
    }

    fn set_inheritance(&mut self, child: &Entry, parent: &str, inherits: bool) -> Result<(), ConnectorError> {
        set_inheritance(&mut self.writer, child, parent, inherits)
    }

    #[inline]
    fn apply(&mut self, target: &mut Target, change: &Change<'_>) -> Result<(), Problem> {
        target.apply(&mut self.writer, change)
    }

    fn take_refusals(&mut self) -> Result<Vec<Refusal>, ConnectorError> {
        self.writer.take_refusals()
    }

    fn warnings(&mut self, entries: &[&Entry]) -> Result<Vec<String>, ConnectorError> {
        // The end of a repair links its table again.
        let outdated =
            HashSet::<&str>::from_iter(entries.iter().filter(|it| it.state.is_outdated()).map(|it| &*it.target));
        let links =
            entries.iter().flat_map(|entry| entry.state.parents.iter().map(|parent| (&*entry.target, &**parent)));
        let links = links.filter(|(child, parent)| !outdated.contains(child) && !outdated.contains(parent));
        let sql = format!(
            "SELECT * FROM unnest({}, {}) links (child, parent) WHERE to_regclass(child) IS NOT NULL AND NOT EXISTS \
             (SELECT FROM pg_inherits WHERE inhrelid = to_regclass(child) AND inhparent = to_regclass(parent))",
            array(links.clone().map(|link| link.0)),
            array(links.map(|link| link.1))
        );
        let unlinked = self.query(&sql, &[])?.into_iter().map(|[child, parent]| {
            format!(
                "the table {parent} does not show the rows of {child}, which cannot inherit from it at present; if this \
                 lasts, give both the same columns and run ALTER TABLE {child} INHERIT {parent}"
            )
        });
        let mut warnings: Vec<_> = unlinked.collect();
        let targets = array(entries.iter().map(|entry| &*entry.target));
        let sql = format!(
            "SELECT target, relpersistence FROM unnest({targets}) target JOIN pg_class c ON c.oid = to_regclass(target) \
             WHERE relpersistence = 'u' OR relrowsecurity AND row_security_active(c.oid) AND NOT coalesce(( \
                 SELECT bool_and(polpermissive) AND bool_or(polcmd = '*' AND pg_get_expr(polqual, c.oid) = 'true') \
                 FROM pg_policy, unnest(polroles) role \
                 WHERE polrelid = c.oid AND CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END), false)"
        );
        warnings.extend(self.query(&sql, &[])?.into_iter().map(|[target, persistence]| match &*persistence {
            "u" => format!("the table {target} is unlogged, so a crash of its server empties it; run ALTER TABLE {target} SET LOGGED"),
            _ => format!(
                "row-level security can hide rows of {target} from the sink, which then misses their updates and deletes; \
                 give its role BYPASSRLS, or a policy with USING (true)"
            ),
        }));
        if self.role.is_replica || self.role.is_chosen {
            return Ok(warnings);
        }
        let sql = format!(
            "SELECT target, string_agg(DISTINCT quote_ident(name), ', '), current_user FROM ( \
                 SELECT tgrelid, tgname FROM pg_trigger WHERE NOT tgisinternal AND tgenabled = 'O' \
                 UNION ALL SELECT ev_class, rulename FROM pg_rewrite WHERE ev_type <> '1' AND ev_enabled = 'O') hooks (relid, name) \
             JOIN pg_class ON oid = relid AND relkind <> 'v', LATERAL (VALUES (relid), (pg_partition_root(relid)::oid)) owners (id) \
             JOIN (SELECT target, to_regclass(target)::oid AS id FROM unnest({targets}) target) targets USING (id) GROUP BY target"
        );
        warnings.extend(self.query(&sql, &[])?.into_iter().map(|[target, names, user]| {
            format!(
                "the triggers or rules of {target} ({names}) run for each copied change, so the copy may differ from its \
                 source; disable them, or run GRANT SET ON PARAMETER session_replication_role TO {} and restart the \
                 pipeline (which does not help if a target is a view), or, if they should run, set the sink's `replica_role` to false",
                identifier(&user)
            )
        }));
        Ok(warnings)
    }
}

/// Ends the right of a pipeline that is dropped to its tables. `registry` is the name of `headwater_tables`.
pub(super) fn release_tables(
    connection: &mut Connection,
    naming: &Naming,
    registry: &TableName,
    pipeline: &str,
    topics: &[TopicId],
) -> Result<(), PostgresError> {
    let rows = connection.query(&format!("SELECT target, source, columns FROM {registry}"))?;
    for Release { target, columns, loaded } in release(rows.into_iter().map(texts).collect(), pipeline, topics) {
        connection
            .query_with(&format!("UPDATE {registry} SET columns = $1 WHERE target = $2"), &[&columns, &target])?;
        if let Some(Ok(name)) =
            loaded.map(|source| naming.target_of(&source, naming.renames.get(&source), &registry.schema))
        {
            connection.query(&format!("DROP TABLE IF EXISTS {}", staging_of(&name).name))?;
        }
    }
    Ok(())
}

/// Deletes the [`stateless`] rows of `registry`, unless another pipeline has `offsets`.
pub(super) fn forget_stateless(
    connection: &mut Connection,
    [registry, offsets]: [&TableName; 2],
    pipeline: &str,
    topics: &[TopicId],
) -> Result<(), PostgresError> {
    let rows = connection.query(&format!("SELECT target, source, columns FROM {registry}"))?;
    let ids = Vec::from_iter(topics.iter().map(TopicId::to_string));
    let others = format!(
        "SELECT FROM {offsets} WHERE pipeline <> $2 OR topic_id <> ALL ({})",
        array(ids.iter().map(String::as_str))
    );
    let delete = format!("DELETE FROM {registry} WHERE target = $1 AND NOT EXISTS ({others})");
    stateless(rows.into_iter().map(texts).collect())
        .try_for_each(|target| connection.query_with(&delete, &[&target, pipeline]).map(drop))
}

/// Returns whether a column has the type that the sink would give it for the source's type `kind`.
fn has_type(target: &Target, column: &str, kind: &str) -> bool {
    target.table.as_ref().and_then(|table| table.column(column)).is_some_and(|it| it.type_name == checked_type(kind))
}

/// Returns an SQL expression for an array of text.
fn array<'a>(elements: impl Iterator<Item = &'a str>) -> String {
    format!("ARRAY[{}]::text[]", join(elements.map(literal), ", "))
}
