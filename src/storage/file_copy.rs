//! Copies of files that leave their holes unwritten.

use std::io;
use std::ops::Range;

use crate::platform::fs::File;

const PIECE_LEN: u64 = 1 << 20;

/// Gives the empty file `to` the length of `from`, copies the bytes in `ranges`, and fsyncs it.
pub(super) fn copy_ranges(from: &dyn File, to: &dyn File, ranges: &[Range<u64>]) -> io::Result<()> {
    to.set_len(from.len()?)?;
    for range in ranges {
        let mut buffer = vec![0; PIECE_LEN.min(range.end - range.start) as usize];
        for at in range.clone().step_by(PIECE_LEN as usize) {
            let piece = &mut buffer[..PIECE_LEN.min(range.end - at) as usize];
            if from.read_at(piece, at)? < piece.len() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            to.write_at(piece, at)?;
        }
    }
    to.sync_data()
}
