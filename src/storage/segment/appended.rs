//! The state of a segment that each append changes.

use std::sync::Arc;

use crate::common::types::Offset;
use crate::storage::index::{self, Index};
use crate::storage::mmap::{Map, MapWriter};
use crate::storage::open_frame::OpenFrame;

/// The index of a segment, the map to which its appends are published, and the frame that is growing.
#[derive(Debug)]
pub(super) struct Appended {
    /// The index, or `None` until first use if the segment was opened without one.
    pub(super) index: Option<Index>,
    /// The current map and its writer, or `None` if the segment has no current map.
    pub(super) map: Option<(Arc<Map>, MapWriter)>,
    /// The last frame while it grows. It is in the current map, and is neither committed nor indexed.
    pub(super) open: Option<OpenFrame>,
}

impl Appended {
    /// Makes a finished frame readable.
    #[inline(always)]
    pub(super) fn add(&mut self, frame: index::Frame) {
        if let Some((_, map)) = &mut self.map {
            map.commit(frame.end);
        }
        if let Some(index) = &mut self.index {
            index.add_frame(frame);
        }
    }

    /// Finishes the open frame, and closes it if the caller `may_store`. Returns the offset and the byte position after it.
    #[inline(never)]
    pub(super) fn end_open_frame(&mut self, may_store: bool) -> Option<(Offset, u64)> {
        let open = self.open.take()?;
        if let Some((_, map)) = self.map.as_mut().filter(|_| may_store) {
            open.close(map);
        }
        let OpenFrame { place, batch, .. } = open;
        let end = open.end();
        let (base_offset, max_timestamp) = (batch.base_offset, batch.max_timestamp);
        self.add(index::Frame { position: place.position, end, base_offset, max_timestamp });
        Some((batch.end_offset(), end))
    }
}
