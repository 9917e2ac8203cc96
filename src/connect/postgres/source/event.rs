//! Encodes change events.
//!
//! Everything that depends only on the table is encoded once, in a [`Layout`]. The buffers are reused, and the key is
//! copied from the encoded row.

use std::ops::Range;

use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::source::bounds::{Bounds, Removal};
use crate::connect::postgres::source::charset::Charset;
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::pgoutput::{Cell, Change, Lsn, Tuple};
use crate::connect::postgres::source::row::{Fields, single, unexpected};
use crate::connect::postgres::source::table::Table;
use crate::connect::postgres::source::types::Types;
use crate::connect::postgres::source::value::ColumnType;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::{SourcePosition, TABLE_HEADER};
use crate::connect::sql::cycle::LINEAGE_HEADER;
use crate::connect::sql::json_string::{find_escape, write_string};
use crate::connect::sql::notice::{Condition, Notice};
use crate::connect::sql::table_state::TableState;

/// The header that lists a table's key and columns.
const COLUMNS_HEADER: &str = "hw-columns";

/// The encoded parts of one table's events, for one set of columns.
#[derive(Debug)]
pub(super) struct Layout {
    pub(super) table: TableName,
    /// The table's own topic, if it has one.
    topic: Option<String>,
    columns: Vec<Column>,
    /// The indexes of the key's columns.
    key: Vec<usize>,
    /// The fields of `source` from `db` up to the name of `txId`.
    source: Vec<u8>,
    header: Vec<u8>,
}

#[derive(Debug)]
struct Column {
    /// `"name":`
    prefix: Vec<u8>,
    kind: ColumnType,
    is_excluded: bool,
}

/// The columns and flags from which a [`Layout`] is built.
pub(super) struct Shape<'a> {
    pub(super) table: &'a TableName,
    /// The columns of the rows that the server sends.
    pub(super) columns: Vec<ShapeColumn<'a>>,
    /// The indexes of the key's columns.
    pub(super) key: Vec<usize>,
    pub(super) parents: &'a [(u32, TableName)],
    /// Whether a snapshot of the table is under way in parts.
    pub(super) is_copying: bool,
    /// Whether a new snapshot of the table will follow.
    pub(super) is_stale: bool,
    pub(super) renames: Renames,
}

/// The renames of a table that a sink may not have followed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Renames {
    /// A former and the present name of each column.
    pub(super) columns: Vec<(String, String)>,
    /// The table's former name, and the LSN at which the source noticed the rename.
    pub(super) table: Option<(TableName, Lsn)>,
}

pub(super) struct ShapeColumn<'a> {
    pub(super) name: &'a str,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
    pub(super) is_excluded: bool,
    pub(super) is_generated: bool,
    /// The value of the rows that are older than the column, if a sink may not know the column yet.
    pub(super) fill: Option<&'a str>,
}

/// When and where a change happened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) lsn: Lsn,
    /// The transaction's ID. A snapshot has none.
    pub(super) xid: Option<u32>,
    /// The time of the commit or of the snapshot.
    pub(super) time_ms: i64,
    /// The time at which the source read the change.
    pub(super) read_ms: i64,
}

/// The encoder of a pipeline's events. It holds one event at a time.
#[derive(Debug)]
pub(super) struct Encoder {
    types: Types,
    /// The prefix of the tables' topics, if each has its own.
    topic_prefix: Option<String>,
    /// The fields of `source` up to the name of `ts_ms`.
    source: Vec<u8>,
    /// The identity of the database.
    pub(super) database: String,
    takes_snapshots: bool,

    /// The database's encoding, unless it is UTF-8. Rows are then converted before they are encoded, and checked after.
    pub(super) charset: Option<Charset>,
    /// The time at which the source read the event, which saves the runtime a look at the clock.
    timestamp: Timestamp,
    /// The event's [lineage](crate::connect::sql::cycle). It is empty unless a sink has made the change.
    pub(super) lineage: String,
    key: Vec<u8>,
    value: Vec<u8>,
    /// The place in `value` of each column of the last row, with its name.
    spans: Vec<Range<usize>>,
    /// The names of the unchanged columns, each followed by a comma.
    unchanged: Vec<u8>,
    scratch: Vec<u8>,
}

impl Layout {
    /// Returns whether an update leaves the key as it was.
    pub(super) fn keeps_key(&self, old: &Tuple<'_>, new: &Tuple<'_>) -> bool {
        let mut pairs = old.clone().zip(new.clone()).enumerate();
        pairs.all(|(index, (old, new))| old == new || new == Cell::Unchanged || !self.key.contains(&index))
    }

    /// Returns the values of the key in a line of `COPY`'s text format.
    pub(super) fn key_in(&self, mut line: &[u8]) -> Vec<Vec<u8>> {
        let (mut values, mut unescaped) = (Vec::new(), Vec::new());
        while let Some(cell) = next_field(&mut line, &mut unescaped) {
            values.push(if let Cell::Text(text) = cell { text.to_vec() } else { Vec::new() });
        }
        self.key.iter().filter_map(|index| values.get(*index).cloned()).collect()
    }
}

impl Encoder {
    /// Creates the encoder for a database of the server with the identifier `system`.
    pub(super) fn new(
        sql: &mut Connection,
        system: u64,
        options: &Options,
        out: &Emitter<'_>,
    ) -> Result<Self, ConnectorError> {
        let database = single(sql.query("SELECT oid FROM pg_database WHERE datname = current_database()")?);
        let pipeline = json(out.context().pipeline());
        Ok(Self {
            types: Types::default(),
            topic_prefix: options.topic_per_table.then(|| out.topic().into()),
            source: format!(r#","source":{{"connector":"postgresql","name":{pipeline},"ts_ms":"#).into(),
            database: format!("postgresql:{system}:{}", database.parse::<u32>(0)?),
            takes_snapshots: options.snapshot == Snapshot::Initial,
            charset: Charset::of(sql)?,
            timestamp: Timestamp::default(),
            lineage: String::new(),
            key: Vec::new(),
            value: Vec::new(),
            spans: Vec::new(),
            unchanged: Vec::new(),
            scratch: Vec::new(),
        })
    }

    pub(super) fn layout(&mut self, sql: &mut Connection, shape: Shape<'_>) -> Result<Layout, ConnectorError> {
        let Shape { table, columns, key, parents, is_copying, is_stale, mut renames } = shape;
        renames.columns.retain(|(_, new)| columns.iter().any(|column| column.name == new));
        let (mut encoded, mut described, mut fills) = (Vec::new(), Vec::new(), Vec::new());
        for column in &columns {
            let (name, kind) = (json(column.name), self.types.get(sql, column.type_oid, column.type_modifier)?);
            described.extend((!column.is_excluded).then(|| format!("[{name},{}]", json(&kind.name))));
            if let Some(fill) = column.fill {
                let mut value = Vec::new();
                kind.write(&mut value, fill.as_bytes(), false, &mut self.scratch);
                fills.push(format!("{name}:{}", String::from_utf8_lossy(&value)));
            }
            encoded.push(Column { prefix: format!("{name}:").into(), kind, is_excluded: column.is_excluded });
        }
        let key_names: Vec<_> = key.iter().map(|&index| json(columns[index].name)).collect();
        let parents = name_list(parents.iter().map(|(_, name)| name));
        let mut header = format!(
            r#"{{"key":[{}],"columns":[{}],"origin":"{}""#,
            key_names.join(","),
            described.join(","),
            self.database
        );
        let generated =
            Vec::from_iter(columns.iter().filter(|it| it.is_generated && !it.is_excluded).map(|it| it.name));
        let former = renames.table.map(|(name, lsn)| [name.schema, name.table, lsn.to_string()]);
        let optional = [
            (self.takes_snapshots && renames.columns.is_empty(), r#","snapshot":true"#.into()),
            (!renames.columns.is_empty(), format!(r#","renamed":{}"#, serde_json::json!(renames.columns))),
            (former.is_some(), format!(r#","renamed_from":{}"#, serde_json::json!(former))),
            (former.is_some(), format!(r#","renamed_to":{}"#, serde_json::json!([&table.schema, &table.table]))),
            (!generated.is_empty(), format!(r#","generated":{}"#, serde_json::json!(generated))),
            (key.is_empty(), r#","keyless":true"#.into()),
            (is_copying, r#","copying":true"#.into()),
            (is_stale, r#","stale":true"#.into()),
            (!fills.is_empty(), format!(r#","fill":{{{}}}"#, fills.join(","))),
            (!parents.is_empty(), format!(r#","inherits":[{parents}]"#)),
        ];
        header.extend(optional.into_iter().filter_map(|(is_present, field): (_, String)| is_present.then_some(field)));
        header.push('}');
        let [database, schema, name] = [sql.database(), &table.schema, &table.table].map(json);
        Ok(Layout {
            table: table.clone(),
            topic: self.topic_prefix.as_deref().map(|prefix| table.topic(prefix)),
            columns: encoded,
            key,
            source: format!(r#","db":{database},"schema":{schema},"table":{name},"txId":"#).into(),
            header: header.into(),
        })
    }

    /// Returns the notice that tells the sinks of partitions that have left a table.
    pub(super) fn removal_notice(
        &mut self,
        sql: &mut Connection,
        table: &Table,
        removed: &[Removal],
    ) -> Result<Notice, ConnectorError> {
        let mut condition = |Bounds { column: name, from, to, values }: &Bounds| {
            let column = table.columns.iter().find(|column| column.name == *name);
            let column = column.ok_or_else(|| unexpected("a table without its partition key"))?;
            let kind = self.types.get(sql, column.type_oid, column.type_modifier)?;
            let mut encode = |text: &String| {
                let mut value = Vec::new();
                kind.write(&mut value, text.as_bytes(), false, &mut self.scratch);
                serde_json::from_slice(&value).map_err(|_| unexpected("an invalid bound of a partition"))
            };
            let (from, to) = (from.as_ref().map(&mut encode).transpose()?, to.as_ref().map(&mut encode).transpose()?);
            let values = values.iter().map(encode).collect::<Result<_, _>>()?;
            Ok::<_, ConnectorError>(Condition { column: name.clone(), from, to, values })
        };
        let removed =
            removed.iter().map(|it| it.bounds.iter().map(&mut condition).collect()).collect::<Result<_, _>>()?;
        let name = [sql.database(), &table.name.schema, &table.name.table].map(String::from);
        Ok(Notice { table: Some(name), removed, ..Notice::default() })
    }

    /// Encodes a truncation.
    pub(super) fn truncate(&mut self, layout: &Layout, origin: Origin) {
        self.start(br#"{"before":null,"after":null"#);
        self.key.extend_from_slice(b"{}");
        self.finish(layout, origin, b't');
    }

    /// Adds the tables that inherit from a table to the truncation that begins its snapshot.
    pub(super) fn add_heirs(&mut self, heirs: &[TableName]) {
        if !heirs.is_empty() {
            self.value.pop();
            self.value.extend_from_slice(format!(r#","heirs":[{}]}}"#, name_list(heirs.iter())).as_bytes());
        }
    }

    /// Returns the end of a snapshot's events, from `source` on, which all rows of a poll share.
    pub(super) fn snapshot_suffix(&mut self, layout: &Layout, origin: Origin) -> Vec<u8> {
        self.start(b"");
        self.finish(layout, origin, b'r');
        self.value.clone()
    }

    /// Encodes a snapshot's row, which is a line of `COPY`'s text format. `unescaped` is a buffer.
    pub(super) fn snapshot_row(
        &mut self,
        layout: &Layout,
        mut line: &[u8],
        suffix: &[u8],
        unescaped: &mut Vec<u8>,
    ) -> Result<(), ConnectorError> {
        self.start(br#"{"before":null,"after":{"#);
        for column in &layout.columns {
            // JSON escapes every byte that is special to `COPY`, so one search serves both for most fields.
            if let Some(end) = find_escape(line).filter(|&end| matches!(line[end], b'\t' | b'\n')) {
                self.write_cell(column, Cell::Text(&line[..end]), true);
                line = &line[end + 1..];
            } else {
                let cell = next_field(&mut line, unescaped).ok_or_else(|| unexpected("an incomplete row"))?;
                self.write_cell(column, cell, false);
            }
        }
        self.end_row(layout);
        self.value.extend_from_slice(suffix);
        Ok(())
    }

    /// Encodes an insert, update or delete.
    pub(super) fn change(&mut self, layout: &Layout, change: Change<'_>, origin: Origin) -> Result<(), ConnectorError> {
        let Change { operation, old, is_old_whole, new } = change;
        if [&old, &new].into_iter().flatten().any(|tuple| tuple.columns != layout.columns.len()) {
            return Err(unexpected(format_args!("a row that does not fit the columns of {}", layout.table)));
        }
        self.start(br#"{"before":"#);
        // The server also sends the old key if it is TOASTed, or if only a partition has REPLICA IDENTITY FULL.
        match old.clone().filter(|old| is_old_whole || new.as_ref().is_none_or(|new| !layout.keeps_key(old, new))) {
            Some(old) => {
                self.value.push(b'{');
                for (index, (column, cell)) in layout.columns.iter().zip(old).enumerate() {
                    let is_known = !column.is_excluded && (is_old_whole || layout.key.contains(&index));
                    self.write_cell(column, if is_known { cell } else { Cell::Unchanged }, false);
                }
                self.end_row(layout);
            }
            None => self.value.extend_from_slice(b"null"),
        }
        self.value.extend_from_slice(br#","after":"#);
        match new {
            Some(new) => {
                self.value.push(b'{');
                let mut old = old.unwrap_or_default();
                for (column, cell) in layout.columns.iter().zip(new) {
                    let cell = match (cell, old.next()) {
                        _ if column.is_excluded => Cell::Unchanged,
                        (Cell::Unchanged, Some(known @ Cell::Text(_))) => known,
                        _ => cell,
                    };
                    if cell == Cell::Unchanged && !column.is_excluded {
                        self.unchanged.extend_from_slice(&column.prefix[..column.prefix.len() - 1]);
                        self.unchanged.push(b',');
                    }
                    self.write_cell(column, cell, false);
                }
                self.end_row(layout);
            }
            None => self.value.extend_from_slice(b"null"),
        }
        self.finish(layout, origin, operation);
        Ok(())
    }

    /// Emits the event that was encoded last, with the value of its header `hw-table` if it has one. Returns the state of its
    /// table if the log has refused the event.
    #[inline]
    pub(super) fn emit(
        &self,
        out: &mut Emitter<'_>,
        layout: &Layout,
        position: Option<SourcePosition>,
        (with_columns, notice): (bool, Option<&[u8]>),
    ) -> Result<Option<TableState>, ConnectorError> {
        let mut record = Record::new(&self.value).key(&self.key).partition(0).timestamp(self.timestamp);
        if with_columns {
            record = record.header(COLUMNS_HEADER, &layout.header);
        }
        if !self.lineage.is_empty() {
            record = record.header(LINEAGE_HEADER, &self.lineage);
        }
        let emit = |out: &mut Emitter<'_>, record| match &layout.topic {
            _ if self.charset.is_some() && std::str::from_utf8(&self.value).is_err() => {
                out.reject(position, record, "it has text that cannot be converted to UTF-8")
            }
            Some(topic) => out.emit_to(topic, position, record),
            None => out.emit(position, record),
        };
        let rejected = out.rejected();
        let emitted = match notice {
            Some(notice) => {
                out.with_notice(layout.topic.as_deref(), notice, |out| emit(out, record.header(TABLE_HEADER, notice)))
            }
            None => emit(out, record),
        };
        let row = || format!("the row {:.200}", String::from_utf8_lossy(&self.key));
        match emitted {
            Ok(()) if out.rejected() == rejected => Ok(None),
            Ok(()) => Ok(Some(TableState::Incomplete(format!("{} has become a dead letter", row())))),
            Err(ConnectorError::BadRecord(reason)) if self.takes_snapshots => {
                Ok(Some(TableState::SetAside(format!("{}: {reason}", row()))))
            }
            // No snapshot would make up for the skipped changes.
            Err(ConnectorError::BadRecord(reason)) => {
                Err(ConnectorError::BadRecord(format!("{} of {}: {reason}", row(), layout.table)))
            }
            Err(error) => Err(error),
        }
    }

    fn start(&mut self, opening: &[u8]) {
        self.key.clear();
        self.lineage.clear();
        self.unchanged.clear();
        self.spans.clear();
        self.value.clear();
        self.value.extend_from_slice(opening);
    }

    /// Appends `"name":value,`, or nothing for an unchanged value.
    #[inline(always)]
    fn write_cell(&mut self, column: &Column, cell: Cell<'_>, is_plain: bool) {
        let start = self.value.len();
        if cell != Cell::Unchanged {
            self.value.extend_from_slice(&column.prefix);
            match cell {
                Cell::Text(text) => column.kind.write(&mut self.value, text, is_plain, &mut self.scratch),
                _ => self.value.extend_from_slice(b"null"),
            }
            self.value.push(b',');
        }
        self.spans.push(start..self.value.len());
    }

    /// Closes a row, and makes its key the record's key.
    #[inline]
    fn end_row(&mut self, layout: &Layout) {
        self.key.clear();
        self.key.push(b'{');
        for &index in &layout.key {
            self.key.extend_from_slice(&self.value[self.spans[index].clone()]);
        }
        self.spans.clear();
        for object in [&mut self.key, &mut self.value] {
            object.pop_if(|last| *last == b',');
            object.push(b'}');
        }
    }

    /// Appends the fields from `source` on.
    fn finish(&mut self, layout: &Layout, origin: Origin, operation: u8) {
        self.timestamp = Timestamp(origin.read_ms);
        let (out, mut digits) = (&mut self.value, itoa::Buffer::new());
        out.extend_from_slice(&self.source);
        out.extend_from_slice(digits.format(origin.time_ms).as_bytes());
        out.extend_from_slice(if origin.xid.is_some() { br#","snapshot":"false""# } else { br#","snapshot":"true""# });
        out.extend_from_slice(&layout.source);
        out.extend_from_slice(origin.xid.map_or("null", |xid| digits.format(xid)).as_bytes());
        out.extend_from_slice(br#","lsn":"#);
        out.extend_from_slice(digits.format(origin.lsn.0).as_bytes());
        out.extend_from_slice(br#"},"op":""#);
        out.push(operation);
        out.extend_from_slice(br#"","ts_ms":"#);
        out.extend_from_slice(digits.format(origin.read_ms).as_bytes());
        if let Some((_comma, names)) = self.unchanged.split_last() {
            out.extend_from_slice(br#","unchanged":["#);
            out.extend_from_slice(names);
            out.push(b']');
        }
        out.push(b'}');
    }
}

/// Takes the next field from a line of `COPY`'s text format. Returns `None` if the line has ended.
#[inline]
fn next_field<'a: 'b, 'b>(line: &mut &'a [u8], unescaped: &'b mut Vec<u8>) -> Option<Cell<'b>> {
    unescaped.clear();
    loop {
        let (plain, rest) = line.split_at(memchr::memchr3(b'\t', b'\n', b'\\', line)?);
        if rest[0] != b'\\' {
            *line = &rest[1..];
            if unescaped.is_empty() {
                return Some(Cell::Text(plain));
            }
            unescaped.extend_from_slice(plain);
            return Some(Cell::Text(unescaped));
        }
        let byte = match *rest.get(1)? {
            b'N' => {
                *line = rest.get(3..)?;
                return Some(Cell::Null);
            }
            b'b' => 8,
            b't' => b'\t',
            b'n' => b'\n',
            b'v' => 11,
            b'f' => 12,
            b'r' => b'\r',
            other => other,
        };
        unescaped.extend_from_slice(plain);
        unescaped.push(byte);
        *line = &rest[2..];
    }
}

/// Returns the elements of a JSON array that has the schema and name of each table.
fn name_list<'a>(tables: impl Iterator<Item = &'a TableName>) -> String {
    Vec::from_iter(tables.map(|it| format!("[{},{}]", json(&it.schema), json(&it.table)))).join(",")
}

fn json(text: &str) -> String {
    let mut encoded = Vec::new();
    write_string(&mut encoded, text.as_bytes());
    String::from_utf8_lossy(&encoded).into_owned()
}
