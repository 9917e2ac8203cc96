//! Reads SQLite tables for a [`Verifier`](crate::connect::verify::Verifier), as its source or as its target.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rusqlite::types::{ToSql, ToSqlOutput, ValueRef};
use rusqlite::{Connection, OptionalExtension, params_from_iter};

use crate::common::sorted::CompactSort;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::identifier::Quoted;
use crate::connect::sql::naming::{Renames, Replaced};
use crate::connect::sql::row::Value;
use crate::connect::sql::store::Store;
use crate::connect::sqlite::database::{Database, Failure, database_name, is_missing, place_of};
use crate::connect::sqlite::sink::SqliteSink;
use crate::connect::sqlite::source::SqliteSource;
use crate::connect::sqlite::value::{Affinity, Cell, Kind, ROW_ID_NAMES, from_tagged, to_cell, write_json};
use crate::connect::verify::database::{
    Datum, Result, Shape, SourceDatabase, SourceRow, SourceTable, SourceTables, Table, TargetDatabase, TargetTable,
    TargetTables, Visit,
};

/// The most rows of one read transaction. With a rollback journal, the application's commits wait for it.
const STEP_ROWS: usize = 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of values that [`candidates`] returns.
const CANDIDATES: usize = 4;

impl From<&SqliteSource> for SourceTables {
    fn from(source: &SqliteSource) -> Self {
        let (path, tables) = (source.path.clone(), source.tables.clone());
        Self(Arc::new(move |pipeline| {
            let no_tables = || ConnectorError::fatal("the source reads an outbox, so it has no tables to compare");
            let tables = tables.clone().ok_or_else(no_tables)?;
            let database = Database::open(&path).map_err(|failure| failure.at(&path))?;
            let prefix = format!("headwater:{pipeline}:");
            Ok(Box::new(Original { database, tables, changes: format!("{prefix}changes"), prefix }))
        }))
    }
}

impl From<&SqliteSink> for TargetTables {
    fn from(sink: &SqliteSink) -> Self {
        let (path, renames, appends) = (sink.path.clone(), sink.renames.clone(), sink.append_to.is_some());
        let replaced = sink.replaced.clone();
        Self(Arc::new(move || match appends {
            true => Err(ConnectorError::fatal("the sink appends records, so it has no copies to compare")),
            false => Ok(Box::new(Replica {
                path: path.clone(),
                renames: renames.clone(),
                replaced: replaced.clone(),
                database: None,
            })),
        }))
    }
}

/// Runs `step`, and names the database in its error.
fn explained<T>(database: &Database, step: impl FnOnce() -> std::result::Result<T, Failure>) -> Result<T> {
    step().map_err(|failure| failure.at(&database.path))
}

impl ToSql for Datum {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Self::Null => ValueRef::Null,
            Self::Integer(integer) => ValueRef::Integer(*integer),
            Self::Real(bits) => ValueRef::Real(f64::from_bits(*bits)),
            Self::Text(text) => ValueRef::Text(text),
            Self::Blob(blob) => ValueRef::Blob(blob),
        }))
    }
}

fn from_stored(value: ValueRef<'_>) -> Datum {
    match value {
        ValueRef::Null => Datum::Null,
        ValueRef::Integer(integer) => Datum::Integer(integer),
        ValueRef::Real(real) => Datum::Real(real.to_bits()),
        ValueRef::Text(text) => Datum::Text(text.into()),
        ValueRef::Blob(blob) => Datum::Blob(blob.into()),
    }
}

fn from_cell(cell: Cell<'_>) -> Datum {
    match cell {
        Cell::Null => Datum::Null,
        Cell::Integer(integer) => Datum::Integer(integer),
        Cell::Real(real) => Datum::Real(real.to_bits()),
        Cell::Text(text) => Datum::Text(text.into()),
        Cell::Blob(blob) => Datum::Blob(blob.into()),
    }
}

/// Returns the canonical form of a value. A numeric column converts between INTEGER and REAL where that is exact.
fn canonical(datum: Datum, affinity: Affinity) -> Datum {
    let converts = matches!(affinity, Affinity::Integer | Affinity::Real | Affinity::Numeric);
    match datum {
        Datum::Real(bits) if converts => {
            let real = f64::from_bits(bits);
            let is_whole = real.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&real);
            if is_whole { Datum::Integer(real as i64) } else { datum }
        }
        _ => datum,
    }
}

/// Returns the values that a source column may have if its copy has `datum`. Those that do not apply are NULL.
fn candidates(datum: &Datum) -> [Datum; CANDIDATES] {
    let text = match datum {
        Datum::Text(text) => str::from_utf8(text).ok().map(Cow::from),
        Datum::Integer(_) | Datum::Real(_) => Some(datum.to_string().into()),
        Datum::Null | Datum::Blob(_) => None,
    };
    let Some(text) = text else { return [datum.clone(), Datum::Null, Datum::Null, Datum::Null] };
    let number =
        text.parse().map(Datum::Integer).or_else(|_| text.parse().map(|real: f64| Datum::Real(real.to_bits())));
    let bytes = BASE64.decode(&*text).ok();
    let blob = from_tagged(&text).map(from_cell).or(bytes.clone().map(Datum::Blob));
    let all = [Some(Datum::Text(text.as_bytes().into())), number.ok(), blob, bytes.map(Datum::Text)];
    all.map(|candidate| candidate.unwrap_or(Datum::Null))
}

/// A table as the schema describes it.
#[derive(PartialEq, Eq, Debug)]
struct Definition {
    name: String,
    columns: Vec<(String, Affinity)>,
    /// The names of the primary key's columns, each with the collation of its index.
    key: Vec<(String, String)>,
    has_row_ids: bool,
}

impl Definition {
    fn read(database: &Database, name: &str) -> std::result::Result<Option<Self>, Failure> {
        let connection = &database.connection;
        let sql = "SELECT name, strict, NOT wr FROM pragma_table_list(?) WHERE schema = 'main' AND type <> 'view'";
        let found = connection.query_row(sql, [name], |row| <(String, bool, bool)>::try_from(row)).optional()?;
        let Some((name, is_strict, has_row_ids)) = found else { return Ok(None) };
        let pairs = |sql: &str| -> rusqlite::Result<Vec<(String, String)>> {
            connection.prepare_cached(sql)?.query_map([&name], |row| row.try_into())?.collect()
        };
        let columns = pairs("SELECT name, type FROM pragma_table_xinfo(?) WHERE hidden <> 1")?;
        let columns = columns.into_iter().map(|(name, declared)| (name, Affinity::of(&declared, is_strict))).collect();
        let mut key = pairs(
            "SELECT info.name, coll FROM pragma_index_list(?) AS list, pragma_index_xinfo(list.name) AS info
             WHERE origin = 'pk' AND key ORDER BY seqno",
        )?;
        if key.is_empty() {
            key = pairs("SELECT name, 'BINARY' FROM pragma_table_info(?) WHERE pk")?;
        }
        Ok(Some(Self { name, columns, key, has_row_ids }))
    }

    fn affinity(&self, column: &str) -> Option<Affinity> {
        self.columns.iter().find(|(name, _)| name.eq_ignore_ascii_case(column)).map(|(_, affinity)| *affinity)
    }

    /// Returns the expression for a column that can use the primary key's index.
    fn indexed(&self, column: &str) -> String {
        match self.key.iter().find(|(name, _)| name.eq_ignore_ascii_case(column)) {
            Some((_, collation)) => format!("t.{} COLLATE {}", Quoted(column), Quoted(collation)),
            None => format!("t.{}", Quoted(column)),
        }
    }

    fn row_id(&self) -> Option<String> {
        let is_free = |alias: &&str| self.has_row_ids && self.affinity(alias).is_none();
        ROW_ID_NAMES.into_iter().find(is_free).map(|alias| format!("t.{alias}"))
    }
}

/// Reads some columns of a table, in short transactions.
struct Reader<'a> {
    database: &'a Database,
    definition: Definition,
    /// The expression for each column.
    columns: Vec<String>,
    /// The expressions for the columns of the source's key.
    key: Vec<String>,
    /// The expressions by which a scan is ordered, and their values in its last row.
    order: Vec<String>,
    last: Vec<Datum>,
}

type VisitRow<'a> = &'a mut dyn FnMut(usize, &rusqlite::Row<'_>) -> std::result::Result<(), Failure>;

impl<'a> Reader<'a> {
    /// Prepares to read the columns of `shape`. A scan goes by `row_id`, or else by the primary key.
    fn new(database: &'a Database, definition: Definition, shape: &Shape, row_id: Option<String>) -> Result<Self> {
        let own_key = || definition.key.iter().map(|(name, _)| definition.indexed(name)).collect();
        let order: Vec<_> = row_id.map_or_else(own_key, |row_id| vec![row_id]);
        if order.is_empty() {
            return Err(ConnectorError::fatal(format!("the table {:?} has no key and no row IDs", definition.name)));
        }
        let select = |(name, _): &(String, String)| match definition.affinity(name) {
            Some(_) => definition.indexed(name),
            None => "NULL".into(),
        };
        let columns: Vec<_> = shape.columns.iter().map(select).collect();
        Ok(Self { database, key: columns[..shape.key_len].to_vec(), columns, definition, order, last: Vec::new() })
    }

    fn scan(&mut self, is_first: bool, width: usize, visit: VisitRow<'_>) -> Result<bool> {
        let Self { database, definition, columns, order, last, .. } = self;
        let after = if is_first { Vec::new() } else { std::mem::take(last) };
        let (list, marks) = (order.join(", "), vec!["?"; order.len()].join(", "));
        let condition = if is_first { "true".into() } else { format!("({list}) > ({marks})") };
        // A table can have as many columns as a result, so those of the order are selected only once.
        let mut selected = columns[..width].to_vec();
        selected.extend(order.iter().filter(|part| !columns[..width].contains(part)).cloned());
        let places: Vec<_> = order.iter().filter_map(|part| selected.iter().position(|it| it == part)).collect();
        let (selected, table) = (selected.join(", "), Quoted(&definition.name));
        let sql = format!("SELECT {selected} FROM {table} t WHERE {condition} ORDER BY {list} LIMIT {STEP_ROWS}");
        explained(database, || {
            let mut query = database.connection.prepare_cached(&sql)?;
            let (mut rows, mut count) = (query.query(params_from_iter(&after))?, 0);
            while let Some(row) = rows.next()? {
                visit(count, row)?;
                count += 1;
                if count == STEP_ROWS {
                    *last =
                        places.iter().map(|at| row.get_ref(*at).map(from_stored)).collect::<rusqlite::Result<_>>()?;
                }
            }
            if count == STEP_ROWS && last.contains(&Datum::Null) {
                return Err(Failure::Setup(format!("the key of {table} is NULL in a row; give each row a key")));
            }
            Ok(count == STEP_ROWS)
        })
    }

    /// Reads the rows in which each key column has one of the values that `values` returns for it.
    fn look_up<const N: usize>(
        &self,
        keys: &[&[Datum]],
        values: impl Fn(&Datum) -> [Datum; N],
        visit: VisitRow<'_>,
    ) -> Result<()> {
        let marks = ["?"; N].join(", ");
        let condition = Vec::from_iter(self.key.iter().map(|column| format!("{column} IN ({marks})"))).join(" AND ");
        let (columns, table) = (self.columns.join(", "), Quoted(&self.definition.name));
        explained(self.database, || {
            let connection = &self.database.connection;
            let mut query = connection.prepare_cached(&format!("SELECT {columns} FROM {table} t WHERE {condition}"))?;
            for (step, keys) in keys.chunks(STEP_ROWS).enumerate() {
                let _transaction = connection.unchecked_transaction()?;
                for (key, index) in keys.iter().zip(step * STEP_ROWS..) {
                    let mut rows = query.query(params_from_iter(key.iter().flat_map(&values)))?;
                    while let Some(row) = rows.next()? {
                        visit(index, row)?;
                    }
                }
            }
            Ok(())
        })
    }

    fn has_changed(&self) -> Result<bool> {
        let current = explained(self.database, || Definition::read(self.database, &self.definition.name))?;
        Ok(current.as_ref() != Some(&self.definition))
    }
}

/// The database of a source.
struct Original {
    database: Database,
    tables: Vec<String>,
    /// The table that the source's triggers fill. The source deletes each row when it is durable in the log.
    changes: String,
    /// The start of the names of the source's tables and triggers.
    prefix: String,
}

impl SourceDatabase for Original {
    fn place(&mut self, table: &Table) -> Result<String> {
        Ok(place_of(&self.database.path, &table.label))
    }

    fn tables(&mut self) -> Result<Vec<Table>> {
        let mut tables = Vec::new();
        for name in self.tables.clone() {
            let (table, _) = self.find("main", &name)?;
            if !tables.contains(&table) {
                tables.push(table);
            }
        }
        Ok(tables)
    }

    fn is_named(&self, table: &Table, name: &str) -> bool {
        [name, name.strip_prefix("main.").unwrap_or(name)].iter().any(|name| table.label.eq_ignore_ascii_case(name))
    }

    fn find(&mut self, schema: &str, name: &str) -> Result<(Table, bool)> {
        let database = &self.database;
        let found = explained(database, || Definition::read(database, name))?;
        let name = found.as_ref().map_or(name, |definition| &definition.name);
        let path = [&*database_name(&database.path), schema, name].map(String::from);
        Ok((Table { path, label: name.into() }, found.is_some()))
    }

    fn has_started(&mut self) -> Result<bool> {
        explained(&self.database, || Ok(self.database.has_table(&self.changes)?))
    }

    fn open(&mut self, table: &Table) -> Result<Box<dyn SourceTable + '_>> {
        let missing = || ConnectorError::fatal(format!("the source has no table {table}"));
        let definition = explained(&self.database, || Definition::read(&self.database, &table.label))?;
        let definition = definition.ok_or_else(missing)?;
        let mut columns =
            Vec::from_iter(definition.columns.iter().map(|(name, it)| (name.clone(), it.event_type().into())));
        columns.compact_sort_by_key(|(name, _)| {
            definition.key.iter().position(|(key, _)| key == name).unwrap_or(usize::MAX)
        });
        let shape = Shape { columns, key_len: definition.key.len(), is_from_sqlite: true, unsent: Vec::new() };
        // VACUUM can change row IDs, so a scan goes by the key.
        let row_id = definition.row_id().filter(|_| shape.key_len == 0);
        let kinds = shape.columns.iter().map(|(_, type_name)| Kind::of(type_name)).collect();
        let reader = Reader::new(&self.database, definition, &shape, row_id)?;
        Ok(Box::new(OriginalTable { original: self, reader, shape, kinds }))
    }

    fn wait_until_stored(&mut self, pause: &dyn Fn(Duration) -> Result<()>) -> Result<()> {
        let Self { database, changes, .. } = self;
        let id = |function: &str| {
            let sql = format!("SELECT {function}(id) FROM {}", Quoted(changes));
            explained(database, || Ok(database.connection.query_row(&sql, [], |row| row.get::<_, Option<i64>>(0))?))
        };
        let Some(last) = id("max")? else { return Ok(()) };
        while id("min")?.is_some_and(|first| first <= last) {
            pause(POLL_INTERVAL)?;
        }
        Ok(())
    }
}

struct OriginalTable<'a> {
    original: &'a Original,
    reader: Reader<'a>,
    shape: Shape,
    kinds: Vec<Kind>,
}

fn source_row(row: &rusqlite::Row<'_>, kinds: &[Kind], key_len: usize) -> rusqlite::Result<SourceRow> {
    let (mut key, mut json) = (Vec::with_capacity(key_len), String::new());
    for (at, kind) in kinds.iter().enumerate() {
        let value = row.get_ref(at)?;
        key.extend((at < key_len).then(|| from_stored(value)));
        json.push(if at == 0 { '[' } else { ',' });
        write_json(&mut json, value, *kind);
    }
    Ok(SourceRow { key, json: json + "]" })
}

impl SourceTable for OriginalTable<'_> {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn refusal(&mut self) -> Result<Option<String>> {
        let Original { database, changes, prefix, .. } = self.original;
        let sql =
            "SELECT 1 FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE AND instr(name, ?) = 1";
        explained(database, || {
            let has_triggers =
                database.connection.prepare_cached(sql)?.exists([&self.reader.definition.name, prefix])?;
            let is_left_out = !has_triggers && database.has_table(changes)?;
            Ok(is_left_out.then(|| "it lacks the source's triggers; see the source's status".into()))
        })
    }

    fn scan(&mut self, is_first: bool, visit: Visit<'_, SourceRow>) -> Result<bool> {
        let Self { reader, shape, kinds, .. } = self;
        reader.scan(is_first, kinds.len(), &mut |index, row| Ok(visit(index, source_row(row, kinds, shape.key_len)?)?))
    }

    fn look_up(&mut self, keys: &[&[Datum]], visit: Visit<'_, SourceRow>) -> Result<()> {
        let Self { reader, shape, kinds, .. } = self;
        reader.look_up(keys, candidates, &mut |index, row| Ok(visit(index, source_row(row, kinds, shape.key_len)?)?))
    }

    fn has_changed(&mut self) -> Result<bool> {
        self.reader.has_changed()
    }
}

/// The database of a sink, which may not have created it yet.
struct Replica {
    path: PathBuf,
    renames: Renames,
    replaced: Replaced,
    database: Option<Database>,
}

impl Replica {
    /// Returns the database, if its file exists.
    fn database(&mut self) -> Result<Option<&mut Database>> {
        if self.database.is_none() && !is_missing(&self.path) {
            self.database = Some(Database::open(&self.path).map_err(|failure| failure.at(&self.path))?);
        }
        Ok(self.database.as_mut())
    }

    /// Runs a query about `table`. Returns the default if there is no such table.
    fn query<T: Default>(&mut self, table: &str, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T> {
        let Some(database) = self.database()? else { return Ok(T::default()) };
        explained(database, || Ok(if database.has_table(table)? { query(&database.connection)? } else { T::default() }))
    }
}

impl TargetDatabase for Replica {
    fn name_of(&self, table: &Table) -> Result<String> {
        Ok(self.renames.get(&table.path).unwrap_or(&table.path[2]).into())
    }

    fn place(&mut self, target: &str) -> Result<String> {
        Ok(place_of(&self.path, target))
    }

    fn label(&self, table: &Table) -> String {
        Database::label(&table.path)
    }

    fn is_replaced(&self, table: &Table) -> bool {
        self.replaced.has(&table.path)
    }

    fn entries(&mut self, target: Option<&str>) -> Result<Vec<Entry>> {
        let condition = if target.is_some() { "name = ?" } else { "true" };
        let sql =
            format!("SELECT name, source, coalesce(CAST(columns AS TEXT), '') FROM headwater_tables WHERE {condition}");
        let entry = |row: &rusqlite::Row<'_>| Ok(Entry::parse([row.get(0)?, row.get(1)?, row.get(2)?]));
        self.query("headwater_tables", |it| {
            it.prepare_cached(&sql)?.query_map(params_from_iter(target), entry)?.collect()
        })
    }

    fn table_id(&mut self, target: &str) -> Result<Option<String>> {
        self.database()?.map_or(Ok(None), |database| Ok(database.table_ids(&[target])?.pop().flatten()))
    }

    fn has_rows(&mut self, target: &str) -> Result<bool> {
        self.query(target, |it| it.prepare(&format!("SELECT 1 FROM {}", Quoted(target)))?.exists([]))
    }

    fn columns(&mut self, target: &str) -> Result<Vec<String>> {
        let sql = "SELECT name FROM pragma_table_info(?)";
        self.query(target, |it| it.prepare_cached(sql)?.query_map([target], |row| row.get(0))?.collect())
    }

    fn defaults(&mut self, target: &str) -> Result<Vec<[String; 2]>> {
        let sql = "SELECT name, dflt_value FROM pragma_table_info(?) WHERE dflt_value IS NOT NULL";
        self.query(target, |it| it.prepare(sql)?.query_map([target], |row| Ok([row.get(0)?, row.get(1)?]))?.collect())
    }

    fn is_same_column(&self, one: &str, other: &str) -> bool {
        one.eq_ignore_ascii_case(other)
    }

    fn open(&mut self, table: &Table, shape: &Shape) -> Result<Option<Box<dyn TargetTable + '_>>> {
        let name = self.name_of(table)?;
        let Some(database) = self.database()? else { return Ok(None) };
        let Some(definition) = explained(database, || Definition::read(database, &name))? else { return Ok(None) };
        let columns = shape.columns.iter().map(|(name, kind)| Some((Kind::of(kind), definition.affinity(name)?)));
        let (columns, row_id) = (columns.collect(), definition.row_id());
        let reader = Reader::new(database, definition, shape, row_id)?;
        Ok(Some(Box::new(ReplicaTable { reader, columns, is_from_sqlite: shape.is_from_sqlite })))
    }
}

struct ReplicaTable<'a> {
    reader: Reader<'a>,
    /// The kind of each source column, and the affinity of its copy if there is one.
    columns: Vec<Option<(Kind, Affinity)>>,
    is_from_sqlite: bool,
}

fn target_row(row: &rusqlite::Row<'_>, columns: &[Option<(Kind, Affinity)>]) -> rusqlite::Result<Vec<Datum>> {
    let affinities = columns.iter().map(|column| column.map_or(Affinity::Any, |(_, affinity)| affinity));
    affinities.enumerate().map(|(at, affinity)| Ok(canonical(from_stored(row.get_ref(at)?), affinity))).collect()
}

impl TargetTable for ReplicaTable<'_> {
    fn has_column(&self, index: usize) -> bool {
        self.columns[index].is_some()
    }

    fn keeps_keys(&self) -> bool {
        true
    }

    fn expect(&mut self, rows: &[Vec<Value<'_>>]) -> Result<Vec<Vec<Datum>>> {
        let convert = |(value, column): (&Value<'_>, &Option<(Kind, Affinity)>)| {
            let Some((kind, affinity)) = *column else { return Datum::Null };
            let tagged = match value {
                Value::Json(json) if self.is_from_sqlite => from_tagged(json),
                _ => None,
            };
            let cell = tagged.map_or_else(|| to_cell(value, kind, affinity), Ok);
            cell.map_or_else(|_| Datum::unstorable(value), |cell| canonical(from_cell(cell), affinity))
        };
        Ok(rows.iter().map(|row| row.iter().zip(&self.columns).map(convert).collect()).collect())
    }

    fn scan(&mut self, is_first: bool, width: usize, visit: Visit<'_, Vec<Datum>>) -> Result<bool> {
        self.reader.scan(is_first, width, &mut |index, row| Ok(visit(index, target_row(row, &self.columns[..width])?)?))
    }

    fn look_up(&mut self, keys: &[&[Datum]], visit: Visit<'_, Vec<Datum>>) -> Result<()> {
        let exact = |datum: &Datum| [datum.clone()];
        self.reader.look_up(keys, exact, &mut |index, row| Ok(visit(index, target_row(row, &self.columns)?)?))
    }

    fn has_changed(&mut self) -> Result<bool> {
        self.reader.has_changed()
    }
}
