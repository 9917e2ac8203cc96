//! The search for the frame at which a scan of a segment starts.

use std::io;

use crate::clients::follower::cursor::files::PartitionFiles;
use crate::common::error::Result;
use crate::common::types::Offset;
use crate::storage::control_file::RecoveryPoint;
use crate::storage::index::Index;
use crate::storage::segment::{FIRST_FRAME, index_frame, read_index};
use crate::storage::view::OpenSegment;

impl OpenSegment {
    /// Returns the base offset of the batch at byte `position`, or `None` if there is no valid one.
    pub(super) fn offset_at(&self, position: u64) -> Result<Option<Offset>> {
        if !self.has_room_at(position) {
            return Ok(None);
        }
        let span = self.scanner().span(position).map_err(|e| self.unreadable(e))?;
        Ok(span.ok().flatten().map(|(span, _)| span.base_offset))
    }

    /// Returns the byte position at which a scan for `offset` can start, and the offset of the batch there.
    pub(super) fn start_for(
        &self,
        files: &PartitionFiles,
        point: RecoveryPoint,
        offset: Offset,
    ) -> Result<(u64, Offset)> {
        let first = (FIRST_FRAME, self.key.base_offset);
        if offset <= self.key.base_offset {
            return Ok(first);
        }
        let has_point = point.segment == self.key.base_offset && self.header.compacted.is_none();
        if has_point && offset >= point.offset {
            return Ok((point.position, point.offset));
        }
        // A reader that starts at the end of the log looks at the last batch, which should not cost a whole index.
        if has_point
            && offset + 1 == point.offset
            && point.position <= self.header.bytes
            && let Some(position) = self.scanner().frame_before(point.position).map_err(|e| self.unreadable(e))?
            && let Some(base) = self.offset_at(position)?.filter(|base| *base <= offset)
        {
            return Ok((position, base));
        }
        Ok(match self.with_index(files, point, offset, |index| index.before_offset(offset))? {
            Some(entry) if self.offset_at(entry.position)? == Some(entry.offset) => (entry.position, entry.offset),
            _ => first,
        })
    }

    /// Calls `ask` with the segment's index. Without an index file, the index is built from the fsynced frames, at least
    /// up to offset `needed`, and kept for the next call.
    pub(super) fn with_index<T>(
        &self,
        files: &PartitionFiles,
        point: RecoveryPoint,
        needed: Offset,
        ask: impl FnOnce(&Index) -> T,
    ) -> Result<T> {
        let kept = files.index.lock().take().filter(|(key, _)| *key == self.key).map(|(_, index)| index);
        let mut index = kept.or_else(|| read_index(&*files.data.fs, files.dir(), &self.header)).unwrap_or_default();
        self.extend(&mut index, self.synced(point), needed).map_err(|e| self.unreadable(e))?;
        let answer = ask(&index);
        *files.index.lock() = Some((self.key, index));
        Ok(answer)
    }

    fn extend(&self, index: &mut Index, synced: u64, needed: Offset) -> io::Result<()> {
        let mut scanner = self.scanner();
        let mut position = index.end().max(FIRST_FRAME);
        let mut offset = 0;
        while position < synced && self.has_room_at(position) && offset <= needed {
            match scanner.span(position)? {
                Ok(Some((span, end))) => {
                    index.add_frame(index_frame(position, end, span));
                    (position, offset) = (end, span.end_offset);
                }
                Ok(None) => break,
                Err(_) => position = scanner.next_valid_batch(position, offset)?.map_or(synced, |(resume, _)| resume),
            }
        }
        Ok(())
    }
}
