//! A comparison's interface to the databases of a source and a sink.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;

use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::entry::Entry;
use crate::connect::sql::row::Value;

pub(crate) type Result<T> = std::result::Result<T, ConnectorError>;

/// A stored value. In a target's *canonical* form, two values are equal exactly if they are the same to the sink.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Datum {
    Null,
    #[cfg(feature = "sqlite")]
    Integer(i64),
    /// The bits of a float.
    #[cfg(feature = "sqlite")]
    Real(u64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

impl Datum {
    /// Returns the stand-in for a value that the sink cannot store. It equals no value that the target has.
    pub(crate) fn unstorable(value: &impl fmt::Debug) -> Self {
        Self::Blob(format!("\0unstorable\0{value:?}").into())
    }
}

impl fmt::Display for Datum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str("NULL"),
            #[cfg(feature = "sqlite")]
            Self::Integer(integer) => write!(f, "{integer}"),
            #[cfg(feature = "sqlite")]
            Self::Real(bits) => write!(f, "{:?}", f64::from_bits(*bits)),
            Self::Text(text) => f.write_str(&String::from_utf8_lossy(text)),
            Self::Blob(bytes) => f.write_str("\\x").and(bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}"))),
        }
    }
}

/// A table that a source captures. `Display` shows its name as in the source's `tables`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    /// The database, the schema and the table, as in change events.
    pub(crate) path: [String; 3],
    pub(crate) label: String,
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)
    }
}

/// The captured columns of a source table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shape {
    /// Each column's name and its type, as in `hw-columns`. Those of the key come first.
    pub(crate) columns: Vec<(String, String)>,
    pub(crate) key_len: usize,
    pub(crate) is_from_sqlite: bool,
    /// The generated columns that the server does not send. A copy has them only if it computes them itself.
    pub(crate) unsent: Vec<String>,
}

/// A row of a source table.
pub(crate) struct SourceRow {
    /// The values with which [`SourceTable::look_up`] finds the row.
    pub(crate) key: Vec<Datum>,
    /// A JSON array of the values, as change events have them.
    pub(crate) json: String,
}

/// Parses a JSON array.
pub(crate) fn parse_values(json: &str) -> Result<Vec<Value<'_>>> {
    let values = serde_json::from_str::<Vec<&RawValue>>(json);
    let values = values.and_then(|values| values.into_iter().map(Value::from_raw).collect());
    values.map_err(|error| ConnectorError::fatal(format!("cannot convert a row to JSON: {error}")))
}

/// A function that gets rows. In a lookup, the number is the index of the key that has found the row.
pub(crate) type Visit<'a, Row> = &'a mut dyn FnMut(usize, Row) -> Result<()>;

pub(crate) trait SourceDatabase: Send {
    /// Lists the tables that the source should capture.
    fn tables(&mut self) -> Result<Vec<Table>>;

    /// Returns a text that tells `table` from those of all other running servers and files.
    fn place(&mut self, table: &Table) -> Result<String>;

    /// Returns whether `name`, as a user writes it, means `table`.
    fn is_named(&self, table: &Table, name: &str) -> bool;

    /// Returns the topic of `table`, for a pipeline whose topic is `topic`.
    fn topic(&self, _table: &Table, topic: &str) -> String {
        topic.into()
    }

    /// Returns the table of this name, whether or not the source selects it, and whether it exists.
    fn find(&mut self, schema: &str, name: &str) -> Result<(Table, bool)>;

    /// Returns what in a table's definition makes the source leave it out, as a clause about the table.
    fn obstacle(&mut self, _table: &Table) -> Result<Option<&'static str>> {
        Ok(None)
    }

    /// Returns whether the source's pipeline has set up its capture in the database.
    fn has_started(&mut self) -> Result<bool>;

    fn open(&mut self, table: &Table) -> Result<Box<dyn SourceTable + '_>>;

    /// Blocks until every change that was committed before the call is durable in the log. It waits through `pause`, and
    /// returns that function's errors.
    fn wait_until_stored(&mut self, pause: &dyn Fn(Duration) -> Result<()>) -> Result<()>;
}

/// A table of the source. No transaction or lock outlasts a call.
pub(crate) trait SourceTable {
    fn shape(&self) -> &Shape;

    /// Returns why a pipeline that has started does not capture the table at present, as a clause about the table.
    fn refusal(&mut self) -> Result<Option<String>>;

    /// Names the columns, by index, that the copy lacks. A source that can exclude columns reads them as NULL from now on,
    /// because one may be an excluded column under a new name.
    fn omit(&mut self, _columns: Vec<usize>) {}

    /// Reads the first or the next range of rows. Returns whether more may follow.
    fn scan(&mut self, is_first: bool, visit: Visit<'_, SourceRow>) -> Result<bool>;

    /// Reads the rows with these keys, which are the source's own or in a target's canonical form. It may also find rows
    /// with similar keys.
    fn look_up(&mut self, keys: &[&[Datum]], visit: Visit<'_, SourceRow>) -> Result<()>;

    /// Returns whether the table's definition has changed since it was opened.
    fn has_changed(&mut self) -> Result<bool>;
}

pub(crate) trait TargetDatabase: Send {
    /// Returns the name of the copy of `table`.
    fn name_of(&self, table: &Table) -> Result<String>;

    /// Returns the [place](SourceDatabase::place) of `target`, which need not exist.
    fn place(&mut self, target: &str) -> Result<String>;

    /// Returns what can keep the sink from replacing the rows of `target` in one commit.
    fn repair_obstacle(&mut self, _target: &str) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns `table` as the column `source` of `headwater_tables` has it.
    fn label(&self, table: &Table) -> String;

    /// Returns whether the sink's `replace_tables` names `table`.
    fn is_replaced(&self, table: &Table) -> bool;

    /// Returns the row of `headwater_tables` for `target`, or all rows.
    fn entries(&mut self, target: Option<&str>) -> Result<Vec<Entry>>;

    /// Returns the [ID](crate::connect::sql::store::Store::table_ids) of `target`, if it exists.
    fn table_id(&mut self, target: &str) -> Result<Option<String>>;

    /// Returns whether `target` may have rows.
    fn has_rows(&mut self, target: &str) -> Result<bool>;

    /// Returns the names of the columns of `target` that are not generated.
    fn columns(&mut self, target: &str) -> Result<Vec<String>>;

    /// Returns the name and the default of each column of `target` that has one, and is not generated.
    fn defaults(&mut self, target: &str) -> Result<Vec<[String; 2]>>;

    fn is_same_column(&self, one: &str, other: &str) -> bool {
        one == other
    }

    /// Opens the copy of `table`, if it exists.
    fn open(&mut self, table: &Table, shape: &Shape) -> Result<Option<Box<dyn TargetTable + '_>>>;
}

/// A table of the target. Its rows have the columns of the [`Shape`] in canonical form, and NULL for a missing column.
pub(crate) trait TargetTable {
    fn has_column(&self, index: usize) -> bool;

    /// Returns whether the source can find a row by the key that the target has for it. It cannot if the target's type
    /// has normalised the value, as in a copy of text to `uuid`.
    fn keeps_keys(&self) -> bool;

    /// Returns the rows that the sink would store for these rows of the source.
    fn expect(&mut self, rows: &[Vec<Value<'_>>]) -> Result<Vec<Vec<Datum>>>;

    /// Reads the first `width` columns of the first or the next rows, in any order. Returns whether more may follow.
    fn scan(&mut self, is_first: bool, width: usize, visit: Visit<'_, Vec<Datum>>) -> Result<bool>;

    /// Reads the rows with these keys. It may also find rows with similar keys.
    fn look_up(&mut self, keys: &[&[Datum]], visit: Visit<'_, Vec<Datum>>) -> Result<()>;

    /// Returns whether the table's definition has changed since it was opened.
    fn has_changed(&mut self) -> Result<bool>;
}

type ConnectSource = dyn Fn(&str) -> Result<Box<dyn SourceDatabase>> + Send + Sync;
type ConnectTarget = dyn Fn() -> Result<Box<dyn TargetDatabase>> + Send + Sync;

/// A copy of the settings of a PostgreSQL or SQLite source. Convert a reference to the source with `into`.
#[derive(Clone)]
pub struct SourceTables(pub(crate) Arc<ConnectSource>);

/// A copy of the settings of a PostgreSQL or SQLite sink. Convert a reference to the sink with `into`.
#[derive(Clone)]
pub struct TargetTables(pub(crate) Arc<ConnectTarget>);

impl fmt::Debug for SourceTables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SourceTables").finish_non_exhaustive()
    }
}

impl fmt::Debug for TargetTables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TargetTables").finish_non_exhaustive()
    }
}
