//! The tables that a source captures, and the position of its slot.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crate::common::sorted::CompactSort;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::identity::place_of;
use crate::connect::postgres::source::PostgresSource;
use crate::connect::postgres::source::catalog::SINK_TABLES;
use crate::connect::postgres::source::names::{Selector, TableName};
use crate::connect::postgres::source::options::Options;
use crate::connect::postgres::source::slot::WAL_END;
use crate::connect::postgres::verify::column::Column;
use crate::connect::postgres::verify::relation::{Fields, Relation, STEP_ROWS, connect, list, stream};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::naming::STAGING_PREFIX;
use crate::connect::verify::database::{
    Datum, Result, Shape, SourceDatabase, SourceRow, SourceTable, SourceTables, Table, Visit,
};

/// The rows of the first key range, and the size that later ones aim at.
const FIRST_ROWS: usize = 100;
const STEP_BYTES: usize = 16 << 20;
/// The pages that one statement reads of a table without a key, in all its partitions together.
const STEP_PAGES: u64 = 1024;
/// The first version that reads a range of pages without scanning the others.
const PAGE_RANGES_VERSION: u32 = 14;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lists the table `$2` of the schema `$1`, and those that inherit from it. If `$2` is empty, it takes all tables of the
/// schema but `$3` and those whose names start with `$4`.
const TABLES: &str = "\
    WITH RECURSIVE tree (oid) AS ( \
        SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = $1::text \
            AND relkind IN ('r', 'p') AND CASE $2::text WHEN '' THEN NOT relispartition AND relpersistence <> 't' \
            AND relname <> ALL (string_to_array($3::text, ',')) AND NOT starts_with(relname, $4::text) \
            ELSE relname = $2::text END \
        UNION SELECT c.oid FROM tree JOIN pg_inherits ON inhparent = tree.oid \
            JOIN pg_class c ON c.oid = inhrelid AND NOT relispartition AND relpersistence <> 't') \
    SELECT nspname, relname FROM tree JOIN pg_class USING (oid) JOIN pg_namespace n ON n.oid = relnamespace ORDER BY 1, 2";

/// Describes the table `$2` of the schema `$1`, with the columns of its replica identity's index or of its primary key.
const TABLE: &str = "\
    SELECT c.oid, relkind, (SELECT json_agg(attname ORDER BY place) \
        FROM pg_index, unnest(indkey::int2[]) WITH ORDINALITY AS k (number, place), pg_attribute \
        WHERE indrelid = c.oid AND attrelid = c.oid AND attnum = number AND place <= indnkeyatts AND indisvalid \
            AND indimmediate AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END), \
        relreplident, relpersistence \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE nspname = $1::text AND relname = $2::text AND relkind IN ('r', 'p')";

/// Finds the publication `$1`, if it has neither the table `$2` nor one of its partitions.
const OMITTING_PUBLICATION: &str = "\
    SELECT FROM pg_publication p WHERE pubname = $1::text AND NOT EXISTS ( \
        SELECT FROM (SELECT relid::oid FROM pg_partition_tree($2::oid) UNION SELECT $2::oid) parts (oid) \
        JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace \
        JOIN pg_publication_tables t ON t.pubname = p.pubname AND schemaname = nspname AND tablename = relname)";

/// Lists the table `$1` and those that it inherits from.
const ANCESTORS: &str = "\
    WITH RECURSIVE line (oid) AS (SELECT $1::oid UNION SELECT inhparent FROM line JOIN pg_inherits ON inhrelid = line.oid) \
    SELECT nspname, relname FROM line JOIN pg_class USING (oid) JOIN pg_namespace n ON n.oid = relnamespace";

/// Returns the most pages that a part of the table `$1` has, and the number of its parts.
const PAGES: &str = "\
    SELECT max(pg_relation_size(relid)) / current_setting('block_size')::int, count(*) \
    FROM (SELECT relid FROM pg_partition_tree($1::oid) UNION SELECT $1::oid) parts";

impl From<&PostgresSource> for SourceTables {
    fn from(source: &PostgresSource) -> Self {
        let options = source.options.clone();
        Self(Arc::new(move |pipeline| {
            options.validate()?;
            let (slot, publication) = (options.slot(pipeline), options.publication(pipeline));
            let (options, _) = options.choose_server(&slot, false, None)?;
            Ok(Box::new(Original { sql: connect(&options.config)?, options, slot, publication }))
        }))
    }
}

struct Original {
    sql: Connection,
    options: Options,
    slot: String,
    publication: String,
}

fn name_of(Table { path: [_, schema, table], .. }: &Table) -> TableName {
    TableName { schema: schema.clone(), table: table.clone() }
}

impl Original {
    /// Returns the rows and columns that a copy of a table should have, and the [unsent](Shape::unsent) ones, if the table exists.
    fn describe(&mut self, name: &TableName) -> Result<Option<(Relation, Vec<String>)>> {
        let sql = &mut self.sql;
        let Some([oid, kind, key, _, _]) = sql.query_with(TABLE, &[&name.schema, &name.table])?.pop().map(texts) else {
            return Ok(None);
        };
        let query = "SELECT to_json(attnames), rowfilter, EXISTS (SELECT FROM pg_publication_rel \
                         WHERE (prpubid, prrelid) = (p.oid, $4::oid) AND prattrs IS NOT NULL) \
                     FROM pg_publication_tables JOIN pg_publication p USING (pubname) \
                     WHERE pubname = $1 AND schemaname = $2 AND tablename = $3";
        let published = match sql.server_version() {
            15.. => sql.query_with(query, &[&self.publication, &name.schema, &name.table, &oid])?.pop(),
            _ => None,
        };
        let [listed, filter, has_list] = texts(published.unwrap_or_default());
        let [key, listed] = [key, listed].map(|names| serde_json::from_str::<Vec<String>>(&names).unwrap_or_default());

        let mut columns = Column::read_all(sql, &oid)?;
        // Before version 18, the view may list generated columns although they are never sent.
        let is_sent =
            |column: &&Column| !column.is_generated || sql.server_version() >= 18 && listed.contains(&column.name);
        let unsent = columns.iter().filter(|column| !is_sent(column)).map(|column| column.name.clone()).collect();
        // An administrator's column list is a choice, as `exclude_columns` is.
        columns.retain(|column| has_list != "t" || listed.contains(&column.name));
        let exclusions = self.options.exclusions()?;
        for [schema, table] in sql.query_with(ANCESTORS, &[&oid])?.into_iter().map(texts) {
            let ancestor = TableName { schema, table };
            columns.retain(|column| !exclusions.iter().any(|(table, name)| *table == ancestor && *name == column.name));
        }
        columns.compact_sort_by_key(|column| key.iter().position(|name| *name == column.name).unwrap_or(usize::MAX));
        let has_key = key.iter().all(|name| columns.iter().any(|column| column.name == *name));
        let relation = Relation {
            oid,
            from: format!("{}{}", if kind == "p" { "" } else { "ONLY " }, name.quoted()),
            filter: if filter.is_empty() { "true".into() } else { filter },
            columns: columns.into_iter().map(Some).collect(),
            key_len: if has_key { key.len() } else { 0 },
        };
        Ok(Some((relation, unsent)))
    }
}

impl SourceDatabase for Original {
    fn place(&mut self, table: &Table) -> Result<String> {
        Ok(place_of(&mut self.sql, &name_of(table).quoted())?)
    }

    fn tables(&mut self) -> Result<Vec<Table>> {
        let (mut tables, mut seen, ignored) = (Vec::new(), HashSet::new(), SINK_TABLES.join(","));
        for selector in self.options.selectors()? {
            let (rows, listed) = match selector {
                Selector::Schema(schema) => {
                    (self.sql.query_with(TABLES, &[&schema, "", &ignored, STAGING_PREFIX])?, None)
                }
                Selector::Table(name) => {
                    (self.sql.query_with(TABLES, &[&name.schema, &name.table, "", ""])?, Some(name))
                }
            };
            let found = rows.into_iter().map(texts).map(|[schema, table]| TableName { schema, table });
            // A listed table that does not exist is reported too.
            for name in listed.into_iter().chain(found) {
                let label = name.to_string();
                if seen.insert(label.clone()) {
                    tables.push(Table { path: [self.sql.database().into(), name.schema, name.table], label });
                }
            }
        }
        Ok(tables)
    }

    fn is_named(&self, table: &Table, name: &str) -> bool {
        Selector::parse(name).is_ok_and(|selector| selector.matches(&name_of(table)))
    }

    fn topic(&self, table: &Table, topic: &str) -> String {
        if self.options.topic_per_table { name_of(table).topic(topic) } else { topic.into() }
    }

    fn find(&mut self, schema: &str, name: &str) -> Result<(Table, bool)> {
        let label = TableName { schema: schema.into(), table: name.into() }.to_string();
        let table = Table { path: [self.sql.database(), schema, name].map(String::from), label };
        Ok((table, !self.sql.query_with(TABLE, &[schema, name])?.is_empty()))
    }

    fn obstacle(&mut self, Table { path: [_, schema, name], .. }: &Table) -> Result<Option<&'static str>> {
        let found = self.sql.query_with(TABLE, &[schema, name])?.pop().map(texts);
        Ok(found.and_then(|[_, kind, key, identity, persistence]| match (&*kind, &*persistence, &*identity) {
            ("r", "u", _) => Some("it is not written to the WAL"),
            (_, _, "n") => Some("it has no replica identity"),
            ("r", _, "f") => None,
            _ => key.is_empty().then_some("it has no key"),
        }))
    }

    fn has_started(&mut self) -> Result<bool> {
        Ok(!self.sql.query_with("SELECT FROM pg_replication_slots WHERE slot_name = $1", &[&self.slot])?.is_empty())
    }

    fn open(&mut self, table: &Table) -> Result<Box<dyn SourceTable + '_>> {
        let name = name_of(table);
        let missing = || ConnectorError::fatal(format!("the source has no table {table}"));
        let (relation, unsent) = self.describe(&name)?.ok_or_else(missing)?;
        let columns = relation.columns.iter().flatten().map(|it| (it.name.clone(), it.event_type.name.clone()));
        let shape = Shape { columns: columns.collect(), key_len: relation.key_len, is_from_sqlite: false, unsent };
        Ok(Box::new(OriginalTable {
            database: self,
            table: table.clone(),
            relation,
            shape,
            omitted: Vec::new(),
            last_key: Vec::new(),
            rows: 0,
            page: 0,
        }))
    }

    fn wait_until_stored(&mut self, pause: &dyn Fn(Duration) -> Result<()>) -> Result<()> {
        let Self { sql, slot, .. } = self;
        // An asynchronous commit is visible at once, and flushed within three times this delay.
        let query = "SELECT setting FROM pg_settings WHERE name = 'wal_writer_delay'";
        let [delay] = texts(sql.query(query)?.pop().unwrap_or_default());
        pause(3 * Duration::from_millis(delay.parse::<u32>().unwrap_or(0).into()))?;
        let [lsn] = texts(sql.query(&format!("SELECT {WAL_END}"))?.pop().unwrap_or_default());
        let query = "SELECT FROM pg_replication_slots WHERE slot_name = $1 AND confirmed_flush_lsn >= $2::pg_lsn";
        while sql.query_with(query, &[slot, &lsn])?.is_empty() {
            pause(POLL_INTERVAL)?;
        }
        Ok(())
    }
}

struct OriginalTable<'a> {
    database: &'a mut Original,
    table: Table,
    relation: Relation,
    shape: Shape,
    /// The indexes of the columns that are not read.
    omitted: Vec<usize>,
    /// The last key of the previous range, and the number of rows in the next.
    last_key: Vec<Datum>,
    rows: usize,
    /// The next page of a table without a key.
    page: u64,
}

/// Makes the `columns` with these indexes read as NULL.
fn omit(relation: &mut Relation, columns: &[usize]) {
    relation
        .columns
        .iter_mut()
        .enumerate()
        .filter(|(at, _)| columns.contains(at))
        .for_each(|(_, column)| *column = None);
    if columns.iter().any(|at| *at < relation.key_len) {
        relation.key_len = 0;
    }
}

fn source_row(relation: &Relation, fields: &Fields<'_>) -> SourceRow {
    let (mut key, mut json) = (Vec::with_capacity(relation.key_len), vec![b'[']);
    for (at, (column, text)) in relation.columns.iter().zip(fields).enumerate() {
        json.extend((at > 0).then_some(b','));
        let Some(column) = column else {
            json.extend(b"null");
            continue;
        };
        key.extend((at < relation.key_len).then(|| column.event_text(*text)));
        column.write_json(&mut json, *text);
    }
    json.push(b']');
    let json = String::from_utf8(json).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into());
    SourceRow { key, json }
}

/// Returns the condition for the rows whose key follows the one in the parameters.
fn after_key(key: &[&Column]) -> String {
    let value = |at: usize| key[at].cast(&format!("${}::text", at + 1));
    if key.iter().all(|column| column.operators == "pg_catalog") {
        return format!("({}) > ({})", list(key.len(), ", ", |at| format!("c{at}")), list(key.len(), ", ", value));
    }
    // A comparison of rows takes the operators for all columns from one schema.
    let term = |at: usize, operator: &str| format!("c{at} OPERATOR({}.{operator}) {}", key[at].operators, value(at));
    let follows = |rest: String, at: usize| format!("{} AND ({} OR {rest})", term(at, ">="), term(at, ">"));
    (0..key.len()).rev().fold("false".into(), follows)
}

impl OriginalTable<'_> {
    fn scan_keys(&mut self, is_first: bool, visit: Visit<'_, SourceRow>) -> Result<bool> {
        let Self { database, relation, last_key, rows, .. } = self;
        let (key, limit) = (relation.key(), if is_first { FIRST_ROWS } else { *rows });
        let (condition, after) = if is_first { ("true".into(), &[][..]) } else { (after_key(&key), &last_key[..]) };
        let after = key.iter().zip(after).map(|(column, datum)| column.input(datum).map(String::from));
        let after = after.collect::<Option<Vec<_>>>().ok_or_else(|| ConnectorError::fatal("a key is not UTF-8"))?;
        let (select, order) = (relation.select(relation.columns.len()), list(key.len(), ", ", |at| format!("c{at}")));
        let statement = format!("SELECT * FROM ({select}) t WHERE {condition} ORDER BY {order} LIMIT {limit}");
        let (mut count, mut bytes) = (0, 0);
        stream(&mut database.sql, &statement, &after, &mut |fields| {
            let row = source_row(relation, fields);
            (count, bytes) = (count + 1, bytes + row.json.len());
            if count == limit {
                last_key.clone_from(&row.key);
            }
            visit(count - 1, row)
        })?;
        *rows = (STEP_BYTES / (bytes / limit).max(1)).clamp(1, STEP_ROWS);
        Ok(count == limit)
    }

    /// Reads the next pages. A row that is updated meanwhile may be missed or seen twice, which the next reading shows.
    fn scan_pages(&mut self, is_first: bool, visit: Visit<'_, SourceRow>) -> Result<bool> {
        let Self { database: Original { sql, .. }, relation, page, .. } = self;
        let sizes = texts(sql.query_with(PAGES, &[&relation.oid])?.pop().unwrap_or_default());
        let [pages, parts] = sizes.map(|number| number.parse::<u64>().unwrap_or(0));
        let fewest = if sql.server_version() < PAGE_RANGES_VERSION { pages / 8 + 1 } else { 1 };
        let start = if is_first { 0 } else { *page };
        *page = start + (STEP_PAGES / parts.max(1)).max(fewest);
        let select = relation.select(relation.columns.len());
        let statement = format!("{select} AND ctid >= '({start},0)' AND ctid < '({page},0)'");
        stream(sql, &statement, &[], &mut |fields| visit(0, source_row(relation, fields)))?;
        Ok(*page < pages)
    }
}

impl SourceTable for OriginalTable<'_> {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn refusal(&mut self) -> Result<Option<String>> {
        let Self { database, table, relation, .. } = self;
        if !database.has_started()? {
            return Ok(None);
        }
        if let Some(obstacle) = database.obstacle(table)? {
            return Ok(Some(obstacle.into()));
        }
        // The source keeps each table that it refuses out of its own publication.
        let Original { sql, publication, .. } = &mut **database;
        let is_omitted = !sql.query_with(OMITTING_PUBLICATION, &[publication, &relation.oid])?.is_empty();
        Ok(is_omitted.then(|| format!("it is not in the publication {publication}; see the source's status")))
    }

    fn omit(&mut self, columns: Vec<usize>) {
        omit(&mut self.relation, &columns);
        self.omitted = columns;
    }

    fn scan(&mut self, is_first: bool, visit: Visit<'_, SourceRow>) -> Result<bool> {
        if self.relation.key_len == 0 { self.scan_pages(is_first, visit) } else { self.scan_keys(is_first, visit) }
    }

    fn look_up(&mut self, keys: &[&[Datum]], visit: Visit<'_, SourceRow>) -> Result<()> {
        let Self { database, relation, .. } = self;
        relation.look_up(&mut database.sql, keys, &mut |index, fields| visit(index, source_row(relation, fields)))
    }

    fn has_changed(&mut self) -> Result<bool> {
        let Some((mut present, _)) = self.database.describe(&name_of(&self.table))? else { return Ok(true) };
        omit(&mut present, &self.omitted);
        Ok(present != self.relation)
    }
}
