//! What the source remembers across restarts.

use crate::common::byte_reader::ByteReader;
use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::postgres::source::pgoutput::Lsn;

const MAGIC: [u8; 3] = *b"pg\x01";

/// The identity of a server's WAL. An LSN means nothing in another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ServerId {
    pub(super) system: u64,
    pub(super) timeline: u32,
}

/// The identity of a captured table. If an OID changes, the stream has missed changes of the table with this name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TableId {
    /// A checksum of the name, which keeps the checkpoint small.
    pub(super) name: u32,
    pub(super) oid: u32,
    /// The OID of the catalog row that adds the table or its schema to the publication, or zero for `FOR ALL TABLES`.
    pub(super) membership: u32,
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
    pub(super) claim: SlotClaim,
    /// The OID of the publication.
    pub(super) publication: u32,
    pub(super) slot: String,
    /// The tables that need no snapshot.
    pub(super) tables: Vec<TableId>,
}

impl Progress {
    pub(super) fn encode(&self) -> Checkpoint {
        let mut bytes = Vec::with_capacity(32 + self.slot.len() + 12 * self.tables.len());
        bytes.extend(MAGIC);
        bytes.extend(self.server.system.to_le_bytes());
        bytes.extend(self.server.timeline.to_le_bytes());
        bytes.extend(self.lsn.0.to_le_bytes());
        bytes.extend(self.publication.to_le_bytes());
        bytes.extend([self.claim as u8, self.slot.len() as u8]);
        bytes.extend(self.slot.as_bytes());
        for table in &self.tables {
            bytes.extend([table.name, table.oid, table.membership].map(u32::to_le_bytes).as_flattened());
        }
        Checkpoint(bytes)
    }

    /// Decodes a checkpoint. An empty one is the same as none.
    pub(super) fn decode(checkpoint: Option<&Checkpoint>) -> Result<Option<Self>, ConnectorError> {
        let Some(Checkpoint(bytes)) = checkpoint.filter(|checkpoint| !checkpoint.0.is_empty()) else { return Ok(None) };
        Self::read(ByteReader::new(bytes)).map(Some).ok_or_else(|| {
            ConnectorError::fatal(
                "the pipeline's checkpoint was written by another kind of source or by a newer version; \
                 upgrade Headwater, or give the pipeline another name",
            )
        })
    }

    fn read(mut reader: ByteReader<'_>) -> Option<Self> {
        (reader.array()? == MAGIC).then_some(())?;
        let server = ServerId { system: reader.u64()?, timeline: reader.u32()? };
        let (lsn, publication, [claim, length]) = (Lsn(reader.u64()?), reader.u32()?, reader.array()?);
        let claim = *[SlotClaim::Requested, SlotClaim::Created, SlotClaim::Borrowed].get(usize::from(claim))?;
        let (slot, mut tables) = (reader.text(length.into())?.into(), Vec::new());
        while !reader.is_empty() {
            tables.push(TableId { name: reader.u32()?, oid: reader.u32()?, membership: reader.u32()? });
        }
        Some(Self { server, lsn, claim, publication, slot, tables })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let stored =
            b"pg\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\x01\x01s\x05\0\0\0\x06\0\0\0\x07\0\0\0";
        let progress = Progress {
            server: ServerId { system: 1, timeline: 2 },
            lsn: Lsn(3),
            publication: 4,
            claim: SlotClaim::Created,
            slot: "s".into(),
            tables: vec![TableId { name: 5, oid: 6, membership: 7 }],
        };
        assert_eq!(progress.encode().0, stored);
        assert_eq!(Progress::decode(Some(&Checkpoint(stored.into()))), Ok(Some(progress)));
        assert!(Progress::decode(Some(&Checkpoint(stored[..stored.len() - 1].into()))).is_err());
    }
}
