//! Change events: the target of each source table, and truncation.
//!
//! The table `headwater_tables` keeps two source tables out of one target, where each would overwrite and truncate the
//! other's rows. It also has the last `hw-columns` header, which shows after a restart that a column's type has changed.

use std::collections::HashMap;

use crate::connect::error::ConnectorError;
use crate::connect::postgres::sink::encoding::Scalar;
use crate::connect::postgres::sink::offsets::OFFSETS_TABLE;
use crate::connect::postgres::sink::statement::join;
use crate::connect::postgres::sink::table::{TableName, texts};
use crate::connect::postgres::sink::target::{Problem, Target};
use crate::connect::postgres::sink::writer::Writer;
use crate::connect::sink::SinkRecord;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
use crate::connect::sql::naming::{Renames, shared_target};

pub(super) const TABLES_TABLE: &str = "headwater_tables";
pub(super) const TABLES_COLUMNS: &str = "target text PRIMARY KEY, source text NOT NULL, columns text";

/// The options that name the targets.
#[derive(Clone, Debug, Default)]
pub(super) struct Naming {
    pub(super) schema: Option<String>,
    pub(super) renames: Renames,
}

impl Naming {
    /// Returns the table that an option names as `table` or `schema.table`.
    pub(super) fn parse(name: &str, default_schema: &str) -> Result<TableName, String> {
        let (schema, table) = name.split_once('.').unwrap_or((default_schema, name));
        Self::target(schema, table)
    }

    fn target(schema: &str, table: &str) -> Result<TableName, String> {
        if [OFFSETS_TABLE, TABLES_TABLE].contains(&table) {
            return Err(format!("the sink uses the name {table} itself; choose another name for the target"));
        }
        TableName::new(schema, table)
    }

    fn target_of(&self, source: &[String; 3], default_schema: &str) -> Result<TableName, String> {
        let [_, schema, table] = source;
        let schema = if self.schema.is_some() || schema.is_empty() { default_schema } else { schema };
        match self.renames.get(source) {
            Some(to) => Self::parse(to, schema),
            None => Self::target(schema, table).map_err(|cause| format!("{cause}; see the sink's `rename_table`")),
        }
    }
}

/// A source table and its target.
struct Route {
    /// The database, schema and name of the source table.
    source: [String; 3],
    target: Target,
    entry: Entry,
}

/// Applies change events.
pub(super) struct Changes {
    naming: Naming,
    /// The name of `headwater_tables`. Its schema is the default for targets.
    registry: TableName,
    is_replica: bool,
    routes: Vec<Route>,
    indexes: HashMap<[String; 3], usize>,
    last_route: usize,
    /// The routes of the last events, if those were all truncations.
    truncated: Vec<usize>,
}

impl Changes {
    pub(super) fn new(naming: Naming, registry: TableName, is_replica: bool) -> Self {
        let (routes, indexes, last_route, truncated) = Default::default();
        Self { naming, registry, is_replica, routes, indexes, last_route, truncated }
    }

    pub(super) fn apply(&mut self, writer: &mut Writer, record: &SinkRecord<'_>) -> Result<(), Problem> {
        let Some(event) = ChangeEvent::parse(record)? else { return Ok(()) };
        if event.op != Op::Truncate {
            self.truncate(writer)?;
        }
        let index = self.route(writer, &event)?;
        let Route { target, entry, .. } = &mut self.routes[index];
        if let Some(new) = entry.changed_by(record)?
            && let Some(columns) = &new.columns
        {
            target.follow(writer, columns, entry.columns.as_ref(), event.op == Op::Truncate)?;
            let sql = format!("UPDATE {} SET columns = $2 WHERE target = $1", self.registry);
            writer.drain()?.query_with(&sql, &[&target.name.to_string(), &String::from_utf8_lossy(&new.header)])?;
            *entry = new;
        }
        if event.op == Op::Truncate {
            self.truncated.extend((!self.truncated.contains(&index)).then_some(index));
            return Ok(());
        }
        target.apply(writer, &event, &entry.key(record)?, || parse_key(record), record.position())
    }

    /// Returns the index of the route for an event's table.
    #[inline]
    fn route(&mut self, writer: &mut Writer, event: &ChangeEvent<'_>) -> Result<usize, Problem> {
        let source = [&*event.db, &*event.schema, &*event.table];
        if self.routes.get(self.last_route).is_none_or(|route| route.source != source) {
            let source = source.map(String::from);
            self.last_route = match self.indexes.get(&source) {
                Some(&index) => index,
                None => {
                    let route =
                        self.claim(writer, source.clone(), self.naming.target_of(&source, &self.registry.schema)?)?;
                    self.indexes.insert(source, self.routes.len());
                    self.routes.push(route);
                    self.routes.len() - 1
                }
            };
        }
        Ok(self.last_route)
    }

    /// Records that the table `name` copies `source`. An earlier claim ends when its table is dropped.
    fn claim(&self, writer: &mut Writer, source: [String; 3], name: TableName) -> Result<Route, ConnectorError> {
        let label = |source: &[String; 3]| {
            join(source.iter().filter(|part| !part.is_empty()).map(|part| format!("{part:?}")), ".")
        };
        let (registry, wanted, target) = (&self.registry, label(&source), name.to_string());
        let [db, schema, table] = &source;
        let has_same_name = (&**db, schema, table) == (writer.drain()?.database(), &name.schema, &name.table);
        // An event does not identify its server. But a table that is being captured and was never a target is suspect.
        if has_same_name && self.naming.renames.get(&source).is_none() {
            let sql = format!(
                "SELECT FROM pg_publication_tables WHERE schemaname = $1 AND tablename = $2 \
                 AND EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database()) \
                 AND NOT EXISTS (SELECT FROM {registry} WHERE target = $3)"
            );
            if !writer.drain()?.query_with(&sql, &[schema, table, &target])?.is_empty() {
                return Err(ConnectorError::fatal(format!(
                    "the table {name} seems to be the source of its own changes, which would overwrite it; correct the sink's \
                     URL or set its `schema`; if the source is another server, confirm that with a `rename_table` of the \
                     table to its own name"
                )));
            }
        }
        let sql = format!(
            "INSERT INTO {registry} AS old (target, source) VALUES ($1, $2) ON CONFLICT (target) DO UPDATE SET \
             source = CASE WHEN to_regclass($1) IS NULL THEN $2 ELSE old.source END, \
             columns = CASE WHEN to_regclass($1) IS NOT NULL THEN old.columns END RETURNING source, columns"
        );
        let [owner, header] = texts(writer.drain()?.query_with(&sql, &[&target, &wanted])?.pop().unwrap_or_default());
        let owner =
            self.routes.iter().find(|route| route.target.name == name).map_or(owner, |route| label(&route.source));
        if owner != wanted {
            return Err(shared_target(&target, &owner, &source));
        }
        Ok(Route { source, target: Target::open(writer, name, Scalar::Text)?, entry: Entry::parse(header.into()) })
    }

    /// Empties the tables of the last events together, because foreign keys may connect them.
    #[inline]
    pub(super) fn truncate(&mut self, writer: &mut Writer) -> Result<(), ConnectorError> {
        if self.truncated.is_empty() {
            return Ok(());
        }
        let tables: Vec<_> =
            self.truncated.drain(..).filter_map(|index| self.routes[index].target.table.as_ref()).collect();
        tables.iter().for_each(|table| writer.rely_on(table));
        let names = join(tables.iter().map(|table| table.only.clone()), ", ");
        if tables.is_empty() || writer.attempt(&format!("TRUNCATE {names}"))?.is_ok() {
            return Ok(());
        }

        // TRUNCATE needs its own privilege, and refuses a table that another one refers to, even an empty one.
        writer.check_versions()?;
        let refused = |cause: &dyn std::fmt::Display| {
            let names = join(tables.iter().map(|table| table.name.to_string()), ", ");
            ConnectorError::fatal(format!(
                "cannot empty {names}: {cause}; empty the referring table, or set the sink's `replica_role`"
            ))
        };
        let (connection, oids) = (writer.drain()?, join(tables.iter().map(|table| table.name.oid()), ", "));
        let cascades = format!(
            "SELECT conrelid::regclass, confrelid::regclass FROM pg_constraint WHERE confdeltype IN ('c', 'n', 'd') \
             AND conparentid = 0 AND confrelid IN ({oids}) AND conrelid NOT IN ({oids}) AND NOT {}",
            self.is_replica
        );
        for [child, parent] in connection.query(&cascades)?.into_iter().map(texts) {
            if !connection.query(&format!("SELECT FROM {child}, {parent} LIMIT 1"))?.is_empty() {
                return Err(refused(&format_args!("a foreign key would delete or change rows of {child}")));
            }
        }
        let deletes =
            tables.iter().enumerate().map(|(index, table)| format!("t{index} AS (DELETE FROM {})", table.only));
        match connection.query(&format!("WITH {} SELECT", join(deletes, ", "))) {
            Err(error) if error.code() == "23503" => Err(refused(&error)),
            result => Ok(result.map(drop)?),
        }
    }
}
