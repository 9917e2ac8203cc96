//! What the source remembers across restarts.

use crate::common::byte_reader::ByteReader;
use crate::connect::postgres::source::difference::Signature;
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::sql::table_state::SourceNotes;

const MAGIC: [u8; 2] = *b"pg";
/// Version 1 has no anchor, and only the identity of each table whose snapshot is complete.
const VERSION: u8 = 2;

/// The identity of a server's WAL. An LSN means nothing in another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ServerId {
    pub(super) system: u64,
    pub(super) timeline: u32,
}

/// The last transaction that the stream has delivered. A server that cannot deliver it again has another history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Anchor {
    /// The LSN of its commit, or the point at which the stream began if it has had no transaction.
    pub(super) lsn: Lsn,
    /// Its ID and the time of its commit.
    pub(super) transaction: Option<(u32, i64)>,
}

/// How far the log has a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The log has its content and its changes.
    Current,
    /// It waits for its first snapshot, and its changes are skipped.
    New,
    /// It waits for another snapshot, and its changes go on.
    Stale,
    /// It needs a snapshot, but the source takes none unless it is asked to.
    Differs,
    /// Its snapshot is taken in parts, and has got this far.
    Copying(Cursor),
}

/// The last row that a snapshot has read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Cursor {
    /// The OID of the table or partition. Those with lower OIDs are complete.
    pub(super) member: u32,
    /// The values of the key in the database's encoding, or none if no row of the member has been read.
    pub(super) key: Vec<Vec<u8>>,
}

/// A captured table. If an OID changes, the stream has missed changes of the table with this name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct StoredTable {
    /// A checksum of the name, which keeps the checkpoint small.
    pub(super) name: u32,
    /// It is zero if the table was captured, but cannot be at present.
    pub(super) oid: u32,
    pub(super) membership: u32,
    pub(super) signature: Option<Signature>,
    pub(super) phase: Phase,
    /// Whether its last snapshot is later than the anchor. A server can then have the anchor and lack those rows.
    pub(super) is_read_after_anchor: bool,
    /// The checksum of its first ancestor's name, and its own name, if it inherits from a captured table.
    pub(super) heir: Option<(u32, TableName)>,
}

/// The pipeline's right to its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SlotClaim {
    /// The slot did not exist, and the pipeline was about to create it.
    Requested = 0,
    Created = 1,
    /// The operator created the slot. The pipeline reads it, and never drops it.
    Borrowed = 2,
}

/// The content of a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    pub(super) server: ServerId,
    /// The log has every transaction that commits before this LSN. While the slot is only requested, it is the end of
    /// the WAL at the time of the request.
    pub(super) lsn: Lsn,
    pub(super) anchor: Anchor,
    pub(super) claim: SlotClaim,
    /// The OID of the publication.
    pub(super) publication: u32,
    pub(super) slot: String,
    /// Whether the first snapshot has begun, so that the changes must continue without a gap.
    pub(super) has_started: bool,
    /// The highest OID in the definitions of the tables.
    pub(super) newest_oid: u32,
    /// The LSN of the last snapshot that has read a table.
    pub(super) read_at: Lsn,
    pub(super) tables: Vec<StoredTable>,
    pub(super) notes: SourceNotes,
}

impl Progress {
    /// Returns whether the log has nothing but a part of the first snapshot.
    pub(super) fn is_in_first_snapshot(&self) -> bool {
        let is_waiting = |table: &StoredTable| table.oid != 0 && table.phase != Phase::Current;
        self.anchor == Anchor { lsn: self.lsn, transaction: None }
            && self.read_at == self.lsn
            && self.tables.iter().any(is_waiting)
    }

    pub(super) fn encode(&self) -> Checkpoint {
        let mut bytes = Vec::with_capacity(64 + self.slot.len() + 28 * self.tables.len());
        bytes.extend(MAGIC);
        bytes.push(VERSION);
        bytes.extend(self.server.system.to_le_bytes());
        bytes.extend(self.server.timeline.to_le_bytes());
        bytes.extend(self.lsn.0.to_le_bytes());
        bytes.extend(self.publication.to_le_bytes());
        bytes.extend([self.claim as u8, self.slot.len() as u8]);
        bytes.extend(self.slot.as_bytes());
        // No transaction has the ID zero.
        let (xid, time_ms) = self.anchor.transaction.unwrap_or_default();
        bytes.extend(self.anchor.lsn.0.to_le_bytes());
        bytes.extend(xid.to_le_bytes());
        bytes.extend(time_ms.to_le_bytes());
        bytes.extend(self.newest_oid.to_le_bytes());
        bytes.extend(self.read_at.0.to_le_bytes());
        bytes.push(self.has_started.into());
        self.tables.iter().for_each(|table| table.write(&mut bytes));
        self.notes.join(bytes)
    }

    /// Decodes a checkpoint. An empty one is the same as none.
    pub(super) fn decode(checkpoint: Option<&Checkpoint>) -> Result<Option<Self>, ConnectorError> {
        let Some((notes, bytes)) = checkpoint.map(SourceNotes::split).filter(|(_, bytes)| !bytes.is_empty()) else {
            return Ok(None);
        };
        Self::read(ByteReader::new(bytes), notes).map(Some).ok_or_else(|| {
            ConnectorError::fatal(
                "the pipeline's checkpoint was written by another kind of source or by a newer version; \
                 upgrade Headwater, or give the pipeline another name",
            )
        })
    }

    fn read(mut reader: ByteReader<'_>, notes: SourceNotes) -> Option<Self> {
        let version = (reader.array()? == MAGIC).then_some(reader.u8()?).filter(|it| (1..=VERSION).contains(it))?;
        let server = ServerId { system: reader.u64()?, timeline: reader.u32()? };
        let (lsn, publication, [claim, length]) = (Lsn(reader.u64()?), reader.u32()?, reader.array()?);
        let claim = *[SlotClaim::Requested, SlotClaim::Created, SlotClaim::Borrowed].get(usize::from(claim))?;
        let (slot, mut tables) = (reader.text(length.into())?.into(), Vec::new());
        let (mut anchor, mut newest_oid, mut read_at, mut has_started) =
            (Anchor { lsn, transaction: None }, u32::MAX, Lsn(0), !reader.is_empty());
        if version > 1 {
            let (lsn, xid, time_ms) = (Lsn(reader.u64()?), reader.u32()?, reader.i64()?);
            anchor = Anchor { lsn, transaction: (xid != 0).then_some((xid, time_ms)) };
            (newest_oid, read_at, has_started) = (reader.u32()?, Lsn(reader.u64()?), reader.u8()? != 0);
        }
        while !reader.is_empty() {
            tables.push(StoredTable::read(&mut reader, version)?);
        }
        Some(Self { server, lsn, anchor, claim, publication, slot, has_started, newest_oid, read_at, tables, notes })
    }
}

/// The bits of a table's flags. Those below them are the phase.
const HAS_SIGNATURE: u8 = 0x10;
const IS_HEIR: u8 = 0x20;
const IS_READ_AFTER_ANCHOR: u8 = 0x40;

impl StoredTable {
    fn write(&self, bytes: &mut Vec<u8>) {
        let put = |bytes: &mut Vec<u8>, value: &[u8]| {
            bytes.extend((value.len() as u32).to_le_bytes());
            bytes.extend(value);
        };
        let phase = match self.phase {
            Phase::Current => 0,
            Phase::New => 1,
            Phase::Stale => 2,
            Phase::Differs => 3,
            Phase::Copying(_) => 4,
        };
        bytes.extend([self.name, self.oid, self.membership].map(u32::to_le_bytes).as_flattened());
        let flags = self.signature.map_or(0, |_| HAS_SIGNATURE) | self.heir.as_ref().map_or(0, |_| IS_HEIR);
        bytes.push(phase | flags | if self.is_read_after_anchor { IS_READ_AFTER_ANCHOR } else { 0 });
        if let Some(Signature { shape, files, column_versions, last_column }) = self.signature {
            bytes.extend([shape, files, column_versions].map(u32::to_le_bytes).as_flattened());
            bytes.extend(last_column.to_le_bytes());
        }
        if let Some((parent, name)) = &self.heir {
            bytes.extend(parent.to_le_bytes());
            put(bytes, name.schema.as_bytes());
            put(bytes, name.table.as_bytes());
        }
        if let Phase::Copying(Cursor { member, key }) = &self.phase {
            bytes.extend(member.to_le_bytes());
            bytes.push(key.len() as u8);
            key.iter().for_each(|value| put(bytes, value));
        }
    }

    fn read(reader: &mut ByteReader<'_>, version: u8) -> Option<Self> {
        let (name, oid, membership) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let (flags, mut signature, mut heir) = (if version > 1 { reader.u8()? } else { 0 }, None, None);
        if flags & HAS_SIGNATURE != 0 {
            let (shape, files, column_versions) = (reader.u32()?, reader.u32()?, reader.u32()?);
            signature = Some(Signature { shape, files, column_versions, last_column: reader.i16()? });
        }
        if flags & IS_HEIR != 0 {
            let (parent, schema, table) = (reader.u32()?, reader.prefixed_text()?, reader.prefixed_text()?);
            heir = Some((parent, TableName { schema: schema.into(), table: table.into() }));
        }
        let phase = match flags & !(HAS_SIGNATURE | IS_HEIR | IS_READ_AFTER_ANCHOR) {
            0 => Phase::Current,
            1 => Phase::New,
            2 => Phase::Stale,
            3 => Phase::Differs,
            4 => {
                let (member, count) = (reader.u32()?, reader.u8()?);
                let values = (0..count).map(|_| reader.u32().and_then(|len| reader.bytes(len as usize)).map(Vec::from));
                Phase::Copying(Cursor { member, key: values.collect::<Option<_>>()? })
            }
            _ => return None,
        };
        Some(Self {
            name,
            oid,
            membership,
            signature,
            phase,
            is_read_after_anchor: flags & IS_READ_AFTER_ANCHOR != 0,
            heir,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress() -> Progress {
        Progress {
            server: ServerId { system: 1, timeline: 2 },
            lsn: Lsn(3),
            anchor: Anchor { lsn: Lsn(3), transaction: None },
            publication: 4,
            claim: SlotClaim::Created,
            slot: "s".into(),
            has_started: true,
            newest_oid: u32::MAX,
            read_at: Lsn(0),
            notes: SourceNotes::default(),
            tables: vec![StoredTable {
                name: 5,
                oid: 6,
                membership: 7,
                signature: None,
                phase: Phase::Current,
                is_read_after_anchor: false,
                heir: None,
            }],
        }
    }

    #[test]
    fn first_version_is_read() {
        let stored =
            b"pg\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\x01\x01s\x05\0\0\0\x06\0\0\0\x07\0\0\0";
        assert_eq!(Progress::decode(Some(&Checkpoint(stored.into()))), Ok(Some(progress())));
        assert!(Progress::decode(Some(&Checkpoint(stored[..stored.len() - 1].into()))).is_err());
    }

    #[test]
    fn stored_format_is_stable() {
        let stored = b"pg\x02\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\x01\x01s\
                       \x03\0\0\0\0\0\0\0\x08\0\0\0\x09\0\0\0\0\0\0\0\xff\xff\xff\xff\x10\0\0\0\0\0\0\0\x01\
                       \x05\0\0\0\x06\0\0\0\x07\0\0\0\x74\x0a\0\0\0\x0b\0\0\0\x0c\0\0\0\x0d\0\
                       \x0e\0\0\0\x01\0\0\0a\x01\0\0\0b\x0f\0\0\0\x01\x01\0\0\0k";
        let mut progress = progress();
        (progress.anchor.transaction, progress.read_at) = (Some((8, 9)), Lsn(16));
        progress.tables[0].is_read_after_anchor = true;
        progress.tables[0].signature = Some(Signature { shape: 10, files: 11, column_versions: 12, last_column: 13 });
        progress.tables[0].heir = Some((14, TableName::parse("a.b").unwrap()));
        progress.tables[0].phase = Phase::Copying(Cursor { member: 15, key: vec![b"k".into()] });
        assert_eq!(progress.encode().0, stored);
        assert_eq!(Progress::decode(Some(&Checkpoint(stored.into()))), Ok(Some(progress)));
        assert!(Progress::decode(Some(&Checkpoint(stored[..stored.len() - 1].into()))).is_err());
    }
}
