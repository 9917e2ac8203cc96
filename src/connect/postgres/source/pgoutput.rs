//! Decodes the messages of PostgreSQL's streaming replication and of version 1 of its `pgoutput` plugin.

use std::fmt;
use std::str::FromStr;

/// The milliseconds from 1970 to 2000, where PostgreSQL's time starts.
const EPOCH_MS: i64 = 946_684_800_000;

/// A log sequence number: a byte position in the WAL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Lsn(pub(super) u64);

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 as u32)
    }
}

impl FromStr for Lsn {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let half = |digits| u32::from_str_radix(digits, 16).map(u64::from).map_err(drop);
        let (high, low) = text.split_once('/').ok_or(())?;
        Ok(Self(half(high)? << 32 | half(low)?))
    }
}

/// A message of the server.
#[derive(Debug)]
pub(super) enum Message<'a> {
    /// The server has sent every transaction that commits before `end`.
    Keepalive {
        end: Lsn,
        wants_reply: bool,
    },
    Begin {
        commit: Lsn,
        time_ms: i64,
        xid: u32,
    },
    Commit {
        end: Lsn,
    },
    /// The columns of a table. It precedes the table's first change, and the first after each DDL statement.
    Relation {
        oid: u32,
        description: &'a [u8],
    },
    Change {
        lsn: Lsn,
        oid: u32,
        change: Change<'a>,
    },
    Truncate {
        lsn: Lsn,
        oids: &'a [[u8; 4]],
    },
    /// A message of `pg_logical_emit_message`.
    Logical {
        prefix: &'a [u8],
        content: &'a [u8],
    },
    /// The name of a type or of a replication origin.
    Other,
}

/// An insert, update or delete.
#[derive(Debug)]
pub(super) struct Change<'a> {
    /// Debezium's letter for it: `c`, `u` or `d`.
    pub(super) operation: u8,
    pub(super) old: Option<Tuple<'a>>,
    /// Whether the table has `REPLICA IDENTITY FULL`. Otherwise, `old` has nulls outside the key.
    pub(super) is_old_whole: bool,
    pub(super) new: Option<Tuple<'a>>,
}

/// The value of a column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cell<'a> {
    Null,
    /// A TOASTed value that an update did not touch. The WAL does not contain it.
    Unchanged,
    Text(&'a [u8]),
}

/// The cells of a row, which have been checked to be complete.
#[derive(Clone, Debug, Default)]
pub(super) struct Tuple<'a> {
    pub(super) columns: usize,
    cells: Reader<'a>,
}

impl<'a> Iterator for Tuple<'a> {
    type Item = Cell<'a>;

    #[inline]
    fn next(&mut self) -> Option<Cell<'a>> {
        self.cells.cell()
    }
}

impl Tuple<'_> {
    /// Returns a copy in `buffer` whose texts are those that `convert` appends.
    pub(super) fn convert<'b, E>(
        self,
        buffer: &'b mut Vec<u8>,
        mut convert: impl FnMut(&[u8], &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Tuple<'b>, E> {
        let columns = self.columns;
        buffer.clear();
        for cell in self {
            match cell {
                Cell::Null => buffer.push(b'n'),
                Cell::Unchanged => buffer.push(b'u'),
                Cell::Text(text) => {
                    buffer.extend(b"t\0\0\0\0");
                    let start = buffer.len();
                    convert(text, buffer)?;
                    let length = (buffer.len() - start) as u32;
                    buffer[start - 4..start].copy_from_slice(&length.to_be_bytes());
                }
            }
        }
        Ok(Tuple { columns, cells: Reader(buffer) })
    }
}

/// The description of a relation.
#[derive(Debug)]
pub(super) struct Description<'a> {
    /// Whether the table has `REPLICA IDENTITY FULL`.
    pub(super) is_full: bool,
    /// The schema and the name, in the database's encoding.
    pub(super) name: [&'a [u8]; 2],
    /// The columns, each with its name in the database's encoding.
    pub(super) columns: Vec<(&'a [u8], RelationColumn)>,
}

/// A column in the description of a relation.
#[derive(Clone, Copy, Debug)]
pub(super) struct RelationColumn {
    /// Whether it belongs to the table's replica identity, and that is an index.
    pub(super) is_key: bool,
    pub(super) type_oid: u32,
    pub(super) type_modifier: i32,
}

/// Decodes the content of a `CopyData` message. Returns `None` if it is malformed.
pub(super) fn decode(data: &[u8]) -> Option<Message<'_>> {
    let mut reader = Reader(data);
    match reader.u8()? {
        b'k' => {
            let (end, _time) = (reader.lsn()?, reader.array::<8>()?);
            return Some(Message::Keepalive { end, wants_reply: reader.u8()? != 0 });
        }
        b'w' => {}
        _ => return None,
    }
    let (lsn, _end_and_time) = (reader.lsn()?, reader.array::<16>()?);
    Some(match reader.u8()? {
        b'B' => {
            let (commit, micros) = (reader.lsn()?, i64::from_be_bytes(reader.array()?));
            Message::Begin { commit, time_ms: micros.div_euclid(1000) + EPOCH_MS, xid: reader.u32()? }
        }
        b'C' => {
            let _flags_and_commit = reader.array::<9>()?;
            Message::Commit { end: reader.lsn()? }
        }
        b'R' => Message::Relation { oid: reader.u32()?, description: reader.0 },
        operation @ (b'I' | b'U' | b'D') => {
            let (oid, first) = (reader.u32()?, reader.u8()?);
            let (old, new) = match (operation, first, reader.tuple()?) {
                (b'I' | b'U', b'N', new) => (None, Some(new)),
                (b'U', b'K' | b'O', old) if reader.u8()? == b'N' => (Some(old), Some(reader.tuple()?)),
                (b'D', b'K' | b'O', old) => (Some(old), None),
                _ => return None,
            };
            let operation = if operation == b'I' { b'c' } else { operation.to_ascii_lowercase() };
            Message::Change { lsn, oid, change: Change { operation, old, is_old_whole: first == b'O', new } }
        }
        b'T' => {
            let (count, _options) = (reader.u32()?, reader.u8()?);
            Message::Truncate { lsn, oids: reader.0.as_chunks().0.get(..count as usize)? }
        }
        b'M' => {
            let _flags_and_lsn = reader.array::<9>()?;
            let (prefix, _length) = (reader.name()?, reader.u32()?);
            Message::Logical { prefix, content: reader.0 }
        }
        b'Y' | b'O' => Message::Other,
        _ => return None,
    })
}

/// Decodes the description in a [`Message::Relation`]. Returns `None` if it is malformed.
pub(super) fn decode_description(description: &[u8]) -> Option<Description<'_>> {
    let mut reader = Reader(description);
    let (name, is_full) = ([reader.name()?, reader.name()?], reader.u8()? == b'f');
    let columns = (0..u16::from_be_bytes(reader.array()?)).map(|_| {
        let (is_key, name) = (reader.u8()? & 1 == 1 && !is_full, reader.name()?);
        Some((name, RelationColumn { is_key, type_oid: reader.u32()?, type_modifier: reader.u32()?.cast_signed() }))
    });
    Some(Description { is_full, name, columns: columns.collect::<Option<_>>()? })
}

/// Encodes a standby status update, which says that the log has the WAL before `durable`. With `is_flush`, the update has
/// a flush position, which lets the server discard that WAL.
pub(super) fn encode_status(durable: Lsn, is_flush: bool, now_ms: i64, wants_reply: bool) -> Vec<u8> {
    let (lsn, time) = (durable.0.to_be_bytes(), now_ms.saturating_sub(EPOCH_MS).saturating_mul(1000).to_be_bytes());
    let flushed = if is_flush { lsn } else { [0; 8] };
    [&b"r"[..], &lsn, &flushed, &lsn, &time, &[wants_reply.into()]].concat()
}

/// The rest of a big-endian message.
#[derive(Clone, Debug, Default)]
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn lsn(&mut self) -> Option<Lsn> {
        self.array().map(u64::from_be_bytes).map(Lsn)
    }

    fn name(&mut self) -> Option<&'a [u8]> {
        let name = self.0.split_off(..memchr::memchr(0, self.0)?)?;
        self.u8()?;
        Some(name)
    }

    #[inline]
    fn cell(&mut self) -> Option<Cell<'a>> {
        match self.u8()? {
            b'n' => Some(Cell::Null),
            b'u' => Some(Cell::Unchanged),
            b't' => self.u32().and_then(|length| self.0.split_off(..length as usize)).map(Cell::Text),
            _ => None,
        }
    }

    fn tuple(&mut self) -> Option<Tuple<'a>> {
        let (columns, start) = (u16::from_be_bytes(self.array()?).into(), self.0);
        for _ in 0..columns {
            self.cell()?;
        }
        Some(Tuple { columns, cells: Reader(&start[..start.len() - self.0.len()]) })
    }
}
