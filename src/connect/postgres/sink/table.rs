//! A target table, as the server's catalog describes it.

use std::collections::HashMap;
use std::fmt;

use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::{identifier, literal};
use crate::connect::postgres::sink::encoding::{Encoding, Scalar};
use crate::connect::postgres::sink::precision::Precision;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::row::Value;

/// The length at which PostgreSQL cuts a name off, so that two long names could become one.
const NAME_BYTES_MAX: usize = 63;

/// The comment that marks a column whose type is the sink's guess, and not a user's choice.
pub(super) const WIDENS_COMMENT: &str = "Headwater changes the type to numeric if a value needs it.";
/// The comment that marks the other guessed types of a table to which records are appended.
pub(super) const GUESSED_COMMENT: &str = "Headwater has chosen the type from the first value.";

/// Lists the columns of the table `$1`. `chain` leads from a column's type through domains and array elements.
const COLUMNS: &str = "\
    SELECT attname, attnum, format_type(atttypid, atttypmod), base.oid, leaf.oid, CASE WHEN leaf.is_element THEN leaf.typdelim END, \
        attgenerated <> '', attidentity, atthasdef OR attidentity <> '' OR own.typdefault IS NOT NULL, \
        col_description(attrelid, attnum), base.typmod \
    FROM pg_attribute JOIN pg_type own ON own.oid = atttypid, LATERAL ( \
        WITH RECURSIVE chain (oid, depth, is_element, typmod) AS (SELECT atttypid, 0, false, atttypmod UNION ALL \
            SELECT CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END, depth + 1, is_element OR typtype <> 'd', \
                greatest(typmod, typtypmod) \
            FROM chain JOIN pg_type USING (oid) WHERE typtype = 'd' OR typlen = -1 AND typelem <> 0) \
        SELECT (array_agg(oid ORDER BY depth DESC) FILTER (WHERE NOT is_element))[1] AS oid, \
            (array_agg(oid ORDER BY depth DESC))[1] AS leaf, bool_or(is_element) AS is_element, max(typmod) AS typmod \
            FROM chain) base, \
        LATERAL (SELECT oid, typdelim, base.is_element FROM pg_type WHERE oid = base.leaf) leaf \
    WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

/// The condition on `pg_class` for a table whose changes concern no other. Foreign keys are implemented by triggers.
const IS_ISOLATED: &str = "relkind = 'r' AND NOT (relhastriggers OR relhasrules OR relrowsecurity)";

/// Lists the unique indexes of the table `$1` that `ON CONFLICT` can use. A key `WITHOUT OVERLAPS` is not one.
const UNIQUE_KEYS: &str = "\
    SELECT indisprimary, array_to_string((indkey::int2[])[:indnkeyatts - 1], ' ') FROM pg_index WHERE indrelid = to_regclass($1) \
    AND indisunique AND NOT indisexclusion AND indimmediate AND indisvalid AND indpred IS NULL AND indexprs IS NULL";

/// Checks that PostgreSQL can store `name` unchanged. `kind` is `schema`, `table` or `column`.
pub(super) fn check_name(kind: &str, name: &str) -> Result<(), String> {
    crate::connect::sql::identifier::check_name(kind, name)?;
    if name.len() > NAME_BYTES_MAX {
        let start = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
        return Err(format!(
            "the name of the {kind} {start:?}… is longer than PostgreSQL's limit of {NAME_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

/// The name of a table with its schema. It is displayed quoted.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::connect::postgres) struct TableName {
    pub(super) schema: String,
    pub(super) table: String,
}

impl TableName {
    pub(super) fn new(schema: &str, table: &str) -> Result<Self, String> {
        check_name("schema", schema)?;
        check_name("table", table)?;
        if schema.starts_with("pg_") || schema == "information_schema" {
            return Err(format!("the schema {schema:?} belongs to PostgreSQL; set the sink's `schema`"));
        }
        Ok(Self { schema: schema.into(), table: table.into() })
    }

    /// Returns an SQL expression for the table's OID, which is NULL if there is no such table.
    pub(super) fn oid(&self) -> String {
        format!("to_regclass({})", literal(&self.to_string()))
    }

    /// Returns an SQL expression for the table's version: a text that describes its columns. A new column extends the
    /// text, and any other change of the columns changes it.
    pub(super) fn version(&self) -> String {
        let column =
            "concat_ws(' ', attrelid, attname, atttypid, atttypmod, attgenerated, attidentity, atthasdef, ';')";
        format!(
            "(SELECT ({IS_ISOLATED})::text || relhasrules || (SELECT string_agg({column}, '' ORDER BY attnum) FROM pg_attribute \
             WHERE attrelid = c.oid AND attnum >= -1) FROM pg_class c WHERE oid = {})",
            self.oid()
        )
    }

    /// Fails if someone else has altered or dropped the table. The next connection reads the catalog again.
    pub(super) fn check_version(&self, known: &str, current: &str) -> Result<(), ConnectorError> {
        match current.starts_with(known) {
            true => Ok(()),
            false => {
                Err(ConnectorError::retry(format!("the table {self} was altered or dropped while the sink used it")))
            }
        }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", identifier(&self.schema), identifier(&self.table))
    }
}

const BOOLEAN_OID: u32 = 16;
/// `bigint`, `smallint`, `integer`, `real`, `double precision` and `numeric`.
const NUMBER_OIDS: [u32; 6] = [20, 21, 23, 700, 701, 1700];

/// A column of a target table.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) name: String,
    /// The type with its modifiers, as SQL.
    pub(super) type_name: String,
    /// The type of a parameter for this column: its own type, or for a domain the base type.
    pub(super) type_oid: u32,
    /// The base type of the values, or of an array's elements.
    pub(super) scalar_oid: u32,
    pub(super) encoding: Encoding,
    precision: Option<Precision>,
    /// Whether the server computes the values, so that none can be written.
    pub(super) is_generated: bool,
    pub(super) is_identity: bool,
    /// Whether the column is `GENERATED ALWAYS AS IDENTITY`: a value can be inserted, but not updated.
    pub(super) is_fixed: bool,
    /// Whether leaving the column out of an insert differs from writing NULL.
    pub(super) has_default: bool,
    /// Whether the sink has guessed the type `bigint` from one value.
    pub(super) widens: bool,
    /// Whether records are appended, and the sink has guessed that the column holds numbers or booleans.
    is_guessed: bool,
}

impl Column {
    /// Returns whether the column should become `numeric` for `value`.
    #[inline]
    pub(super) fn is_too_narrow_for(&self, value: &Value<'_>) -> bool {
        self.widens && matches!(value, Value::Number(digits) if digits.parse::<i64>().is_err())
    }

    /// Refuses an appended text that the column would take for another value. A column that a user has typed may convert it, unless
    /// the record's source has found it to be of another type (`is_misfit`).
    #[inline]
    pub(super) fn check_text(&self, value: &Value<'_>, is_misfit: bool) -> Result<(), String> {
        if (self.is_guessed || is_misfit) && matches!(value, Value::Text(text) if self.misreads(text)) {
            return Err(format!(
                "the value of the column {:?} is a text that its type {} would change; change that type to text",
                self.name, self.type_name
            ));
        }
        Ok(())
    }

    /// Returns whether the column's type would take a text such as `02134`, `0x1F` or `of` for another value.
    fn misreads(&self, text: &str) -> bool {
        match self.type_oid {
            BOOLEAN_OID => return !text.eq_ignore_ascii_case("true") && !text.eq_ignore_ascii_case("false"),
            oid if NUMBER_OIDS.contains(&oid) => {}
            _ => return false,
        }
        let is_digits = |digits: &str| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        let unsigned = text.strip_prefix('-').unwrap_or(text);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, "0"));
        let is_plain = is_digits(whole) && is_digits(fraction) && (whole == "0" || !whole.starts_with('0'));
        // The server refuses a text without digits, or reads it as NaN or an infinity.
        !is_plain && text.bytes().any(|byte| byte.is_ascii_digit())
    }

    /// Appends a value and a tab.
    #[inline]
    pub(super) fn write(&self, value: &Value<'_>, out: &mut Vec<u8>) -> Result<(), String> {
        self.encoding.write(value, out).map_err(|cause| format!("the value of the column {:?} {cause}", self.name))
    }
}

/// A table, view or foreign table that the sink writes to. Columns are referred to by their index.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) name: TableName,
    /// The name for `UPDATE`, `DELETE` and `TRUNCATE`, which must spare the tables that inherit from this one.
    pub(super) only: String,
    /// The value of [`TableName::version`] before the columns were read.
    pub(super) version: String,
    /// The table's OID, if its changes neither depend on other tables nor affect them.
    pub(super) isolated_oid: Option<u32>,
    pub(super) is_view: bool,
    /// Whether the table or its partitions store the rows.
    pub(super) is_stored: bool,
    /// Whether the table has rules, which `COPY` ignores.
    pub(super) has_rules: bool,
    /// The decimal point of the server's `lc_monetary`.
    pub(super) decimal_point: char,
    pub(super) columns: Vec<Column>,
    pub(super) primary_key: Vec<usize>,
    pub(super) unique_keys: Vec<Vec<usize>>,
    indexes: HashMap<String, usize>,
}

impl Table {
    /// Reads a table's description. Returns `None` if the table does not exist. `json` is the encoding of JSON columns.
    pub(super) fn load(
        connection: &mut Connection,
        name: &TableName,
        json: Scalar,
    ) -> Result<Option<Self>, PostgresError> {
        let sql = format!(
            "SELECT relkind, {}, 1.5::money, CASE WHEN {IS_ISOLATED} THEN oid END, relhasrules, scale(0::money::numeric) \
             FROM pg_class WHERE oid = {}",
            name.version(),
            name.oid()
        );
        let Some([kind, version, amount, oid, has_rules, money_scale]) = connection.query(&sql)?.pop().map(texts)
        else {
            return Ok(None);
        };
        let decimal_point = amount.split_once('1').and_then(|(_, rest)| rest.chars().next()).unwrap_or('.');
        let only = if kind == "r" { format!("ONLY {name}") } else { name.to_string() };

        let (mut columns, mut numbers) = (Vec::new(), Vec::new());
        for row in connection.query_with(COLUMNS, &[&name.to_string()])? {
            let [name, number, type_name, oid, leaf, delimiter, generated, identity, default, comment, typmod] =
                texts(row);
            let scalar_oid = leaf.parse().unwrap_or(0);
            let precision = Precision::of(scalar_oid, typmod.parse().unwrap_or(-1), money_scale.parse().unwrap_or(2));
            let scalar = match leaf.as_str() {
                "17" => Scalar::Bytes,
                "114" | "3802" => json,
                "790" => Scalar::Money { decimal_point },
                _ => Scalar::Text,
            };
            numbers.push(number);
            columns.push(Column {
                widens: type_name == "bigint" && comment == WIDENS_COMMENT,
                is_guessed: json == Scalar::PlainJson
                    && matches!(&*type_name, "bigint" | "numeric" | "boolean")
                    && matches!(&*comment, WIDENS_COMMENT | GUESSED_COMMENT),
                name,
                type_name,
                type_oid: oid.parse().unwrap_or(0),
                scalar_oid,
                encoding: Encoding {
                    scalar,
                    delimiter: delimiter.chars().next(),
                    precision,
                    allows_noise: json == Scalar::PlainJson,
                },
                precision,
                is_generated: generated == "t",
                is_identity: !identity.is_empty(),
                is_fixed: identity == "a",
                // The defaults of a view or a foreign table are elsewhere.
                has_default: default == "t" || !matches!(kind.as_str(), "r" | "p"),
            });
        }

        let (mut primary_key, mut unique_keys) = (Vec::new(), Vec::new());
        for [is_primary, key] in connection.query_with(UNIQUE_KEYS, &[&name.to_string()])?.into_iter().map(texts) {
            let key: Vec<_> =
                key.split(' ').filter_map(|number| numbers.iter().position(|known| known == number)).collect();
            if is_primary == "t" {
                primary_key.clone_from(&key);
            }
            unique_keys.push(key);
        }
        let indexes = columns.iter().enumerate().map(|(index, column)| (column.name.clone(), index)).collect();
        Ok(Some(Self {
            name: name.clone(),
            only,
            version,
            isolated_oid: oid.parse().ok(),
            is_view: kind == "v",
            is_stored: matches!(kind.as_str(), "r" | "p"),
            has_rules: has_rules == "t",
            decimal_point,
            columns,
            primary_key,
            unique_keys,
            indexes,
        }))
    }

    /// Turns off the check of the precision for the columns that have the source's type, and turns it on for all others.
    pub(super) fn trust(&mut self, source: Option<&Columns>) {
        self.columns.iter_mut().for_each(|column| column.encoding.precision = column.precision);
        // Each database's `lc_monetary` decides how many digits `money` has.
        for (name, kind) in source.iter().flat_map(|source| &source.columns).filter(|it| !it.1.starts_with("money")) {
            if let Some(index) = self.find(name, 0).filter(|&index| self.columns[index].type_name == *kind) {
                self.columns[index].encoding.precision = None;
            }
        }
    }

    pub(super) fn column(&self, name: &str) -> Option<&Column> {
        Some(&self.columns[self.find(name, 0)?])
    }

    /// Returns whether a unique index has exactly the columns `key`.
    #[inline]
    pub(super) fn is_unique(&self, key: &[usize]) -> bool {
        self.unique_keys
            .iter()
            .any(|unique| unique.len() == key.len() && unique.iter().all(|index| key.contains(index)))
    }

    /// Returns the index of the column `name`. It is fastest if that is `guess`.
    #[inline]
    pub(super) fn find(&self, name: &str, guess: usize) -> Option<usize> {
        match self.columns.get(guess) {
            Some(column) if column.name == name => Some(guess),
            _ => self.indexes.get(name).copied(),
        }
    }
}
