//! The offsets that recovery has skipped in an open log (format rule F-63).

use std::ops::Range;
use std::sync::Arc;

use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;
use crate::storage::segment::reader::FrameReader;
use crate::storage::segment::{FrameRead, Segment};

/// Returns the offset at which the batches of the sealed `segment` end, if a skipped range reaches from there to
/// `next_base`, the base offset of the next segment. Otherwise returns `next_base`.
pub(super) fn end_before_loss(log: &Log, segment: &Segment, next_base: Offset) -> Result<Offset> {
    if !log.losses.covers(next_base.saturating_sub(1)..next_base) {
        return Ok(next_base);
    }
    let last_batch_end = || {
        let mut reader = FrameReader::default();
        let mut position = segment.position_before(&mut reader, next_base);
        let mut next = segment.base_offset();
        while let FrameRead::Batch { batch, end } = reader.at(segment, position)? {
            position = end;
            next = batch.header().end_offset();
        }
        std::io::Result::Ok(next)
    };
    let end = segment.compacted().map_or_else(last_batch_end, |compacted| Ok(compacted.end_offset));
    let end = end.map_err(|e| Error::io("read", segment.path(), e))?;
    Ok(if log.losses.covers(end..next_base) { end } else { next_base })
}

/// Returns the skipped offsets that the log starts with, or else the empty range at the log start offset.
pub(crate) fn at_start(log: &Arc<Log>) -> Range<Offset> {
    let start = log.start();
    if !log.losses.covers(start..start + 1) {
        return start..start;
    }
    // The lost segments may have been restored, so only a read can tell. The caller's own read reports any error.
    let mut cursor = Cursor::new(Arc::clone(log), start);
    let _ = cursor.next(start + 1);
    start..cursor.take_skipped().first().map_or(start, |loss| loss.to)
}

/// Returns the last skipped range that the log start offset has not passed.
#[allow(dead_code, reason = "only the conversion to a cluster needs this")]
pub(crate) fn last_in(log: &Log) -> Option<Range<Offset>> {
    log.losses.last().filter(|lost| lost.end > log.start())
}
