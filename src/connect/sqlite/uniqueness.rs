//! The unique indexes of a captured table, through which `OR REPLACE` can delete a row without running a trigger.
//!
//! A BEFORE trigger must find the rows that have the same index entry as the new row. It sees the new row before SQLite
//! has chosen its row ID, and before a default has replaced NULL in a NOT NULL column. The trigger applies such a default
//! itself. A table is refused if an entry is computed from a value that the trigger cannot know.

use rusqlite::OptionalExtension;

use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::syntax::{Token, default_value, expression, reads, split_list, tokenize};
use crate::connect::sqlite::value::ROW_ID_NAMES;

/// A part of an index entry.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(super) enum Term {
    Column(String),
    Expression(String),
}

/// A unique index, or the row ID.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct UniqueIndex {
    /// Each term with its collation.
    pub(super) terms: Vec<(Term, String)>,
    /// The WHERE clause of a partial index.
    pub(super) condition: Option<String>,
}

impl UniqueIndex {
    pub(super) fn of_columns(columns: &[(String, String)]) -> Self {
        let terms = columns.iter().map(|(name, collation)| (Term::Column(name.clone()), collation.clone()));
        Self { terms: terms.collect(), condition: None }
    }

    pub(super) fn has_expression(&self) -> bool {
        self.terms.iter().any(|(term, _)| matches!(term, Term::Expression(_)))
    }

    /// Returns whether an expression of the index is computed from the column `name`. The condition is a part of that,
    /// because it can keep an expression from failing, as `json_valid` does.
    fn computes_from(&self, name: &str) -> bool {
        let expressions = self.terms.iter().filter_map(|(term, _)| match term {
            Term::Expression(sql) => Some(sql),
            Term::Column(_) => None,
        });
        self.has_expression() && expressions.chain(&self.condition).any(|sql| reads(&tokenize(sql), name))
    }

    fn reads(&self, name: &str) -> bool {
        let is_term = self.terms.iter().any(|(term, _)| matches!(term, Term::Column(column) if column == name));
        is_term || self.computes_from(name)
    }
}

/// A column on which the entry of a new row depends.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Input {
    pub(super) name: String,
    pub(super) collation: String,
    /// The expression that `OR REPLACE` stores in place of NULL.
    pub(super) default: Option<String>,
    /// Whether an expression of an index reads the column.
    pub(super) is_computed_from: bool,
}

/// The ways in which a new row can conflict with another.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Uniqueness {
    /// The indexes in which a row with another key can have the new row's entry.
    pub(super) indexes: Vec<UniqueIndex>,
    /// The columns that those indexes and the key read, also through a generated column.
    pub(super) inputs: Vec<Input>,
}

/// A column, as `table_xinfo` describes it.
struct Column {
    name: String,
    is_generated: bool,
    /// The default, if the column is NOT NULL.
    default: Option<String>,
}

impl Uniqueness {
    /// Reads the indexes of `table`. `is_row_id_key` says that its `key` is an INTEGER PRIMARY KEY.
    pub(super) fn read(
        database: &Database,
        table: &str,
        key: &[(String, String)],
        is_row_id_key: bool,
    ) -> Result<Self, Failure> {
        let connection = &database.connection;
        let sql = r#"SELECT name, hidden > 0, iif("notnull", dflt_value, NULL) FROM pragma_table_xinfo(?)"#;
        let column = |row: &rusqlite::Row<'_>| {
            let default = row.get::<_, Option<String>>(2)?.as_deref().map(default_value);
            Ok(Column { name: row.get(0)?, is_generated: row.get(1)?, default })
        };
        let columns = connection.prepare(sql)?.query_map([table], column)?.collect::<rusqlite::Result<Vec<_>>>()?;
        let is_free = |name: &&str| !columns.iter().any(|column| column.name.eq_ignore_ascii_case(name));
        let mut row_id_names: Vec<_> = ROW_ID_NAMES.into_iter().filter(is_free).collect();

        let key_index = UniqueIndex::of_columns(key);
        let mut indexes = read_indexes(database, table, &columns)?;
        let is_binary = key.iter().all(|(_, collation)| collation.eq_ignore_ascii_case("BINARY"));
        indexes.retain(|index| !(is_binary && *index == key_index));
        let has_row_id = connection.prepare("SELECT 1 FROM pragma_table_list(?) WHERE NOT wr")?.exists([table])?;
        match (is_row_id_key, row_id_names.first()) {
            (true, _) => row_id_names.extend(key.iter().map(|(name, _)| name.as_str())),
            (false, Some(&name)) if has_row_id => {
                indexes.push(UniqueIndex::of_columns(&[(name.into(), "BINARY".into())]))
            }
            _ => {}
        }

        let refuse = |cause: String| {
            Err(Failure::Setup(format!(
                "cannot capture {table:?}: {cause}, so triggers cannot see which row `OR REPLACE` deletes; change that \
                 index, or remove the table from `tables`"
            )))
        };
        if let Some(name) = row_id_names.iter().find(|name| indexes.iter().any(|index| index.computes_from(name))) {
            return refuse(format!("a unique index has an expression that depends on the row ID {name:?}"));
        }
        let is_indexed =
            |column: &&Column| key_index.reads(&column.name) || indexes.iter().any(|index| index.reads(&column.name));
        let indexed: Vec<_> = columns.iter().filter(is_indexed).collect();
        let bases = base_columns(&definition(database, "table", table)?.unwrap_or_default(), &columns, &indexed);
        if let Some(Column { name, .. }) =
            bases.iter().find(|it| it.default.is_some() || row_id_names.contains(&&*it.name))
        {
            return refuse(format!(
                "a unique index has a column that is generated from {name:?}, which is the row ID or is NOT NULL with a default"
            ));
        }

        let mut inputs = Vec::new();
        for column in columns.iter().filter(|it| is_indexed(it) || bases.iter().any(|base| base.name == it.name)) {
            let (_, collation, ..) = connection.column_metadata(Some("main"), table, &*column.name)?;
            inputs.push(Input {
                name: column.name.clone(),
                collation: collation.map_or("BINARY".into(), |name| name.to_string_lossy().into()),
                default: column.default.clone(),
                is_computed_from: indexes.iter().any(|index| index.computes_from(&column.name)),
            });
        }
        Ok(Self { indexes, inputs })
    }
}

fn definition(database: &Database, kind: &str, name: &str) -> rusqlite::Result<Option<String>> {
    let mut query = database.connection.prepare_cached("SELECT sql FROM sqlite_schema WHERE type = ? AND name = ?")?;
    Ok(query.query_row([kind, name], |row| row.get(0)).optional()?.flatten())
}

fn read_indexes(database: &Database, table: &str, columns: &[Column]) -> rusqlite::Result<Vec<UniqueIndex>> {
    let connection = &database.connection;
    let is_column =
        |token: Token<'_>| columns.iter().map(|it| &*it.name).chain(ROW_ID_NAMES).any(|name| token.names(name));
    let read_index = |row: &rusqlite::Row<'_>| {
        let name: String = row.get(0)?;
        // The index of a constraint has no SQL, and no expression.
        let sql = definition(database, "index", &name)?.unwrap_or_default();
        let tokens = tokenize(&sql);
        let (items, rest) = split_list(&tokens);
        let mut query = connection.prepare("SELECT name, coll FROM pragma_index_xinfo(?) WHERE key ORDER BY seqno")?;
        let mut items = items.into_iter().map(|item| match item {
            [term @ .., order] if order.is("ASC") || order.is("DESC") => term,
            term => term,
        });
        let terms = query.query_map([&name], |row| {
            let computed = Term::Expression(expression(items.next().unwrap_or_default(), is_column));
            Ok((row.get::<_, Option<String>>(0)?.map_or(computed, Term::Column), row.get(1)?))
        })?;
        let terms = terms.collect::<rusqlite::Result<_>>()?;
        let condition = rest.split(|token| token.is(";")).next().and_then(|clause| clause.get(1..));
        Ok(UniqueIndex { terms, condition: condition.map(|tokens| expression(tokens, is_column)) })
    };
    let sql = r#"SELECT name FROM pragma_index_list(?) WHERE "unique" ORDER BY name"#;
    connection.prepare(sql)?.query_map([table], read_index)?.collect()
}

/// Returns the columns from which those among `indexed` are generated, at any depth. `sql` is the table's definition.
fn base_columns<'c>(sql: &str, columns: &'c [Column], indexed: &[&'c Column]) -> Vec<&'c Column> {
    let tokens = tokenize(sql);
    let (definitions, _) = split_list(&tokens);
    let (mut bases, mut open) = (Vec::<&Column>::new(), indexed.to_vec());
    while let Some(column) = open.pop() {
        let mut own = columns.iter().zip(&definitions).filter(|(it, _)| it.is_generated && it.name == column.name);
        let Some((_, definition)) = own.next() else { continue };
        let start = definition.windows(2).position(|pair| pair[0].is("AS") && pair[1].is("(")).unwrap_or(0);
        let formula = split_list(&definition[start..]).0.concat();
        for base in columns.iter().filter(|base| reads(&formula, &base.name)) {
            if bases.iter().all(|known| known.name != base.name) {
                bases.push(base);
                open.push(base);
            }
        }
    }
    bases
}
