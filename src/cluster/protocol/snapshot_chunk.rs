//! Splits a Raft snapshot into chunks and reassembles it. With many producers, a snapshot exceeds the RPC frame size.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

const PIECE_BYTES: usize = 1 << 20;

/// One chunk of an encoded snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    /// The CRC-32 of the whole snapshot. It also identifies the transfer, because a former leader may still be sending
    /// chunks of a different snapshot.
    snapshot_crc: u32,
    at: usize,
    bytes: Bytes,
    is_last: bool,
}

/// Splits an encoded snapshot into chunks. Send each chunk only after the previous one was accepted.
pub(crate) fn chunks(whole: Bytes) -> impl Iterator<Item = SnapshotChunk> {
    let (of, len) = (crc32fast::hash(&whole), whole.len());
    (0..len).step_by(PIECE_BYTES).map(move |at| {
        let end = len.min(at + PIECE_BYTES);
        SnapshotChunk { snapshot_crc: of, at, bytes: whole.slice(at..end), is_last: end == len }
    })
}

/// The chunks received so far of one snapshot.
#[derive(Debug, Default)]
pub(crate) struct SnapshotAssembler {
    snapshot_crc: u32,
    bytes: Vec<u8>,
}

impl SnapshotAssembler {
    /// Adds a chunk. Returns the whole snapshot after the last chunk, and `None` before.
    ///
    /// # Errors
    /// The chunk is not the next one of the current snapshot. The sender has to restart the transfer.
    pub(crate) fn take(
        &mut self,
        SnapshotChunk { snapshot_crc: of, at, bytes, is_last }: SnapshotChunk,
    ) -> Result<Option<Vec<u8>>, &'static str> {
        if at == 0 {
            *self = Self { snapshot_crc: of, bytes: Vec::new() };
        }
        if (of, at) != (self.snapshot_crc, self.bytes.len()) {
            return Err("snapshot chunk is out of order; restart the transfer");
        }
        self.bytes.extend_from_slice(&bytes);
        Ok(is_last.then(|| std::mem::take(&mut self.bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_of_two_snapshots_are_not_mixed() {
        let [old, new] = [1, 2].map(|byte| vec![byte; 2 * PIECE_BYTES]);
        let (mut shipment, mut taken) = (SnapshotAssembler::default(), Vec::new());
        for (old, new) in chunks(old.into()).zip(chunks(new.clone().into())) {
            taken.extend([shipment.take(old).ok(), shipment.take(new).ok()]);
        }
        assert!(taken == [Some(None), Some(None), None, Some(Some(new))]);
    }
}
