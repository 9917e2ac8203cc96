//! A table that the sink writes to: its columns, and how it is created and widened.

use std::collections::{HashMap, HashSet};

use rusqlite::OptionalExtension;

use crate::connect::sql::columns::Columns;
use crate::connect::sql::identifier::{Quoted, check_name};
use crate::connect::sql::row::{Row, Value};
use crate::connect::sqlite::database::{COLUMNS_MAX, Database, Failure, is_reserved};
use crate::connect::sqlite::value::{Affinity, Cell, Kind, from_tagged, to_cell};

/// A column of the target.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) quoted: String,
    pub(super) affinity: Affinity,
    pub(super) kind: Kind,
    pub(super) is_generated: bool,
    is_key: bool,
}

/// Values with the columns that they are for.
pub(super) type Assignments<'a> = Vec<(&'a Column, Cell<'a>)>;

/// What the sink knows of a table, which may not exist yet. It is valid until a rollback or another connection's
/// commit.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) name: String,
    pub(super) quoted: String,
    /// The columns, by their names in lower case. SQLite ignores the case of ASCII letters.
    columns: HashMap<String, Column>,
    is_strict: bool,
    /// The source's description of the table, if one has arrived.
    pub(super) source: Option<Columns>,
}

impl Table {
    /// Returns a table whose definition has not been read.
    pub(super) fn new(name: &str) -> Self {
        let (columns, is_strict, source) = Default::default();
        Self { name: name.into(), quoted: Quoted(name).to_string(), columns, is_strict, source }
    }

    /// Reads the table's definition.
    pub(super) fn load(database: &Database, name: &str, source: Option<Columns>) -> Result<Self, Failure> {
        check_table_name(name).map_err(Failure::Record)?;
        let sql = "SELECT type, strict FROM pragma_table_list(?) WHERE schema = 'main'";
        let found: Option<(String, bool)> =
            database.connection.query_row(sql, [name], |row| row.try_into()).optional()?;
        if found.as_ref().is_some_and(|(kind, _)| kind == "view") {
            return Err(Failure::Setup(format!("{name:?} is a view; drop it, or write to a table of another name")));
        }
        let is_strict = found.is_some_and(|(_, is_strict)| is_strict);
        let mut columns = HashMap::new();
        let mut query =
            database.connection.prepare_cached("SELECT name, type, hidden > 1, pk > 0 FROM pragma_table_xinfo(?)")?;
        for row in query.query_map([name], |row| <(String, String, bool, bool)>::try_from(row))? {
            let (name, declared, is_generated, is_key) = row?;
            let (quoted, affinity) = (Quoted(&name).to_string(), Affinity::of(&declared, is_strict));
            columns.insert(
                name.to_ascii_lowercase(),
                Column { quoted, affinity, kind: Kind::Unknown, is_generated, is_key },
            );
        }
        for (name, kind) in source.iter().flat_map(|source| &source.columns) {
            columns.entry(name.to_ascii_lowercase()).and_modify(|column| column.kind = Kind::of(kind));
        }
        Ok(Self { columns, is_strict, source, ..Self::new(name) })
    }

    /// Takes strings for the BLOB columns of unknown type to be base64, as they are in Debezium's events.
    pub(super) fn expect_base64(&mut self) {
        let blobs = self.columns.values_mut().filter(|column| column.affinity == Affinity::Blob);
        blobs.filter(|column| column.kind == Kind::Unknown).for_each(|column| column.kind = Kind::Bytes);
    }

    pub(super) fn exists(&self) -> bool {
        !self.columns.is_empty()
    }

    pub(super) fn column(&self, name: &str) -> Option<&Column> {
        self.columns.get(name).or_else(|| self.columns.get(&name.to_ascii_lowercase()))
    }

    /// Returns whether each field of `row` has a column.
    pub(super) fn has_columns_for(&self, row: &Row<'_>) -> bool {
        row.fields.iter().all(|field| self.column(&field.name).is_some())
    }

    /// Creates the table, or adds the columns that it lacks for `source`, `key` and `row`. Load it again afterwards.
    pub(super) fn widen(&self, database: &Database, key: &[&str], row: &Row<'_>) -> Result<(), Failure> {
        let mut wanted: Vec<(&str, Affinity)> = Vec::new();
        if let Some(source) = &self.source {
            wanted.extend(source.columns.iter().enumerate().map(|(at, (name, kind))| {
                let declared = source.affinities.get(at).map(|declared| Affinity::of(declared, false));
                (name.as_str(), declared.unwrap_or(Kind::of(kind).affinity()))
            }));
        }
        // A column of unknown type gets none. It then keeps each value as it is, also if later ones have another type.
        let names = row.fields.iter().map(|field| &*field.name).chain(key.iter().copied());
        wanted.extend(names.map(|name| (name, Affinity::Any)));
        let mut seen = HashSet::new();
        wanted.retain(|(name, _)| seen.insert(*name));
        check_distinct(wanted.iter().map(|(name, _)| *name))?;
        wanted.retain(|(name, _)| self.column(name).is_none());
        if self.columns.len() + wanted.len() > COLUMNS_MAX {
            return Err(Failure::Record(format!(
                "the table {:?} would have more than {COLUMNS_MAX} columns",
                self.name
            )));
        }

        let mut definitions = Vec::new();
        for (name, affinity) in wanted {
            check_name("column", name).map_err(Failure::Record)?;
            let declared = match affinity {
                Affinity::Any | Affinity::Numeric if self.is_strict => "ANY",
                // An INTEGER key would become the row ID, and refuse the text that such a source column can hold.
                Affinity::Integer if key == [name] && self.declared_in_source(name) == Some("INT") => "INT",
                _ => affinity.declaration(),
            };
            definitions.push(format!("{} {declared}", Quoted(name)).trim_end().to_owned());
        }
        let execute = |sql: String| database.connection.execute_batch(&sql);
        if self.exists() {
            definitions.iter().try_for_each(|column| execute(format!("ALTER TABLE {} ADD {column}", self.quoted)))?;
        } else if !definitions.is_empty() {
            definitions.extend((!key.is_empty()).then(|| format!("PRIMARY KEY ({})", quoted_list(key))));
            execute(format!("CREATE TABLE {} ({})", self.quoted, definitions.join(", ")))?;
        }
        Ok(())
    }

    fn declared_in_source(&self, name: &str) -> Option<&str> {
        let source = self.source.as_ref()?;
        source.affinities.get(source.columns.iter().position(|(column, _)| column == name)?).map(String::as_str)
    }

    /// Returns whether the primary key has exactly the columns `key`.
    pub(super) fn has_key(&self, key: &[String]) -> bool {
        self.columns.values().filter(|column| column.is_key).count() == key.len()
            && key.iter().all(|name| self.column(name).is_some_and(|column| column.is_key))
    }

    /// Returns the names of the columns that are not generated, in lower case.
    pub(super) fn stored_names(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().filter(|(_, column)| !column.is_generated).map(|(name, _)| name.as_str())
    }

    /// Returns the number of columns.
    pub(super) fn width(&self) -> usize {
        self.columns.len()
    }

    /// Creates an index for `key` if the table has none, because each change would otherwise read the whole table.
    pub(super) fn index(&self, database: &Database, key: &[&str]) -> Result<(), Failure> {
        let mut leads_an_index = database.connection.prepare_cached(
            "SELECT 1 FROM pragma_table_info(?1) WHERE pk = 1 AND name = ?2 COLLATE NOCASE
             UNION ALL SELECT 1 FROM pragma_index_list(?1) AS list, pragma_index_info(list.name) AS info
             WHERE NOT list.partial AND info.seqno = 0 AND info.name = ?2 COLLATE NOCASE
             UNION ALL SELECT 1 FROM pragma_table_list(?1) WHERE type = 'virtual'",
        )?;
        for name in key {
            if leads_an_index.exists([&self.name, *name])? {
                return Ok(());
            }
        }
        if let Some(first) = key.first() {
            let index = format!("headwater_key:{}:{first}", self.name);
            let sql =
                format!("CREATE INDEX IF NOT EXISTS {} ON {} ({})", Quoted(&index), self.quoted, quoted_list(key));
            database.connection.execute_batch(&sql)?;
        }
        Ok(())
    }

    /// Converts `value` for the column `name`.
    pub(super) fn convert<'a>(&'a self, name: &str, value: &'a Value<'_>) -> Result<(&'a Column, Cell<'a>), Failure> {
        let bad = |cause| Failure::Record(format!("column {name:?} of the table {:?}: {cause}", self.name));
        let column = self.column(name).ok_or_else(|| bad("there is no such column"))?;
        let is_from_sqlite = self.source.as_ref().is_some_and(|source| !source.affinities.is_empty());
        let tagged = match value {
            Value::Json(json) if is_from_sqlite => from_tagged(json),
            _ => None,
        };
        Ok((column, tagged.map_or_else(|| to_cell(value, column.kind, column.affinity), Ok).map_err(bad)?))
    }

    /// Converts the fields of `row`, except those for generated columns.
    pub(super) fn assignments<'a>(&'a self, row: &'a Row<'_>) -> Result<Assignments<'a>, Failure> {
        if row.fields.iter().any(|field| field.name.bytes().any(|byte| byte.is_ascii_uppercase())) {
            check_distinct(row.fields.iter().map(|field| &*field.name))?;
        }
        let mut assignments = Vec::with_capacity(row.fields.len());
        for field in &row.fields {
            let (column, cell) = self.convert(&field.name, &field.value)?;
            assignments.extend((!column.is_generated).then_some((column, cell)));
        }
        Ok(assignments)
    }
}

/// Checks that a connector may write to a table called `name`.
pub(super) fn check_table_name(name: &str) -> Result<(), String> {
    if is_reserved(name) {
        return Err(format!(
            "the table name {name:?} is reserved; choose another, for a source table with `rename_table`"
        ));
    }
    check_name("table", name)
}

/// Checks that SQLite can tell the column names apart.
fn check_distinct<'a>(mut names: impl Iterator<Item = &'a str>) -> Result<(), Failure> {
    let mut seen = HashMap::new();
    match names.find_map(|name| Some((seen.insert(name.to_ascii_lowercase(), name)?, name))) {
        Some((one, other)) => Err(Failure::Record(format!(
            "the fields {one:?} and {other:?} differ only in case, which SQLite ignores; rename one of them"
        ))),
        None => Ok(()),
    }
}

fn quoted_list(names: &[&str]) -> String {
    names.iter().map(|name| Quoted(name).to_string()).collect::<Vec<_>>().join(", ")
}
