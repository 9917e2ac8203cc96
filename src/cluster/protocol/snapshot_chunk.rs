//! A checkpoint on its way to another node, in pieces: with many producers it is longer than a frame.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

const PIECE_BYTES: usize = 1 << 20;

/// A part of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Piece {
    /// The CRC-32 of the whole: an old leader may still be sending another.
    of: u32,
    at: usize,
    bytes: Bytes,
    is_last: bool,
}

/// Cuts one up. Each piece is to be sent when the one before was taken.
pub(crate) fn pieces(whole: Bytes) -> impl Iterator<Item = Piece> {
    let (of, len) = (crc32fast::hash(&whole), whole.len());
    (0..len).step_by(PIECE_BYTES).map(move |at| {
        let end = len.min(at + PIECE_BYTES);
        Piece { of, at, bytes: whole.slice(at..end), is_last: end == len }
    })
}

/// What has come of one so far.
#[derive(Debug, Default)]
pub(crate) struct Shipment {
    of: u32,
    bytes: Vec<u8>,
}

impl Shipment {
    /// Takes a piece; with the last, gives the whole.
    ///
    /// # Errors
    /// It is not the next: its sender has to begin anew.
    pub(crate) fn take(&mut self, Piece { of, at, bytes, is_last }: Piece) -> Result<Option<Vec<u8>>, &'static str> {
        if at == 0 {
            *self = Self { of, bytes: Vec::new() };
        }
        if (of, at) != (self.of, self.bytes.len()) {
            return Err("the pieces of the checkpoint before this one are not here");
        }
        self.bytes.extend_from_slice(&bytes);
        Ok(is_last.then(|| std::mem::take(&mut self.bytes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_two_checkpoints_are_not_mixed() {
        let [old, new] = [1, 2].map(|byte| vec![byte; 2 * PIECE_BYTES]);
        let (mut shipment, mut taken) = (Shipment::default(), Vec::new());
        for (old, new) in pieces(old.into()).zip(pieces(new.clone().into())) {
            taken.extend([shipment.take(old).ok(), shipment.take(new).ok()]);
        }
        assert!(taken == [Some(None), Some(None), None, Some(Some(new))]);
    }
}
