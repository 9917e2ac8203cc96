//! Removes the deleted records from a log's first segment, when the log starts inside it (format rule F-70).
//!
//! Bytes below a segment's published end never change, because readers borrow them. So the segment is rewritten without
//! those records, and replaces the old file with compaction's swap protocol.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::batch::BatchView;
use crate::batch::rewrite::without_records_before;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::log::compaction::CompactorState;
use crate::log::{Log, LogSpec, skipped};
use crate::storage::compaction::Output;
use crate::storage::file_name::FileName;
use crate::storage::segment::reader::FrameReader;
use crate::storage::segment::{FIRST_FRAME, FrameRead, Segment};

/// The least time between two rewrites on a replica. Replicas roll independently, so the leader's retention can leave the
/// log start inside a follower's segment every time.
const REPLICA_PAUSE: Duration = Duration::from_secs(600);

/// How far the deleted records of a log have been erased since it was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// The log start offset for which the first segment was last rewritten or checked.
    erased_to: Offset,
    /// The uptime before which nothing is erased.
    not_before: Duration,
}

/// The part of a log's files that lies before its log start offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeletedPrefix<'a>(pub(crate) &'a Arc<Log>);

impl DeletedPrefix<'_> {
    /// Returns whether the files may still hold deleted records that are to be erased now. Does no I/O.
    pub(crate) fn is_due(self) -> bool {
        let log = self.0;
        let start = self.0.start();
        let Progress { erased_to, not_before } = *log.compactor.erasure.lock();
        start > erased_to
            && log.segments.base_of(start - 1).is_some()
            && log.remote().is_none()
            && log.failure().is_none()
            && !log.compactor.is_abandoned()
            && log.spec.clock.uptime() >= not_before
    }

    /// Returns whether the log must roll first, because the last deleted record is in the active segment.
    pub(crate) fn needs_roll(self) -> bool {
        self.0.start().checked_sub(1).is_some_and(|last| self.0.is_in_active_segment(last))
    }

    /// Rewrites the first segment without its deleted records, and returns whether it has. The work is left for a later call
    /// if the segment is not sealed, the copy would exceed the disk limits, or a compaction or repair is running. A corrupt
    /// segment stays as it is.
    ///
    /// # Errors
    /// As [`Log::compact`].
    pub(crate) fn erase(self) -> Result<bool> {
        let log = self.0;
        let Some(mut memory) = log.compactor.memory.try_lock() else { return Ok(false) };
        if memory.is_paused || memory.failure.is_some() || !self.is_due() {
            return Ok(false);
        }
        let start = log.start();
        let offsets = log.segment_around(start - 1);
        if offsets.end == Offset::MAX || offsets.end <= start {
            return Ok(false);
        }
        if !is_checkpointed(log, offsets.end)? {
            return Ok(false);
        }
        let segment = match log.segments.open(log, start) {
            Ok(segment) => has_deleted(&segment, start)?.then_some(segment),
            Err(Error::Damaged(_)) => None,
            Err(error) => return Err(error),
        };
        // Retention may have moved on since the segment was looked up.
        let Some(segment) = segment.filter(|segment| segment.base_offset() == offsets.start) else {
            log.compactor.erasure.lock().erased_to = start;
            return Ok(false);
        };
        let [from, to] =
            [start, offsets.end].map(|offset| segment.position_before(&mut FrameReader::default(), offset));
        let needed = to.saturating_sub(from);
        if log.space_left() < needed + FIRST_FRAME {
            return Ok(false);
        }
        let replaced = self.replace(&mut memory, &segment, start..offsets.end, &|_| None);
        if !matches!(replaced, Ok(true)) {
            log.remove_output(offsets.start);
        }
        let is_replaced = replaced?;
        let pause = if log.is_replica() { REPLICA_PAUSE } else { Duration::ZERO };
        let not_before = log.spec.clock.uptime().saturating_add(pause);
        *log.compactor.erasure.lock() = Progress { erased_to: start, not_before };
        Ok(is_replaced)
    }

    /// Makes the next pass check the first segment again. A repair may have copied a batch with deleted records into it.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(super) fn recheck(self) {
        self.0.compactor.erasure.lock().erased_to = 0;
    }

    /// Replaces `segment` by a copy of its records in `offsets`, which end at the next segment. Returns `false` if it is corrupt,
    /// or has been deleted meanwhile.
    fn replace(
        self,
        memory: &mut CompactorState,
        segment: &Segment,
        offsets: Range<Offset>,
        edit: &Edit<'_>,
    ) -> Result<bool> {
        let Range { start, end: next_base } = offsets;
        let log = self.0;
        let base = segment.base_offset();
        let end = skipped::end_before_loss(log, segment, next_base)?.max(start);
        let LogSpec { fs, dir, owner, .. } = &log.spec;
        let failed = |error| log.space_error("write", &FileName::Cleaned(base).path(dir), error, segment.size());
        log.flush.persist_recovery_point(log)?;
        let mut output = log.with_names(|| Output::begin(&**fs, dir, base, *owner))?.map_err(failed)?;
        let mut reader = FrameReader::default();
        let mut position = segment.position_before(&mut reader, start);
        let mut next = start;
        let is_intact = loop {
            log.compactor.check()?;
            match reader.at(segment, position).map_err(|e| Error::io("read", segment.path(), e))? {
                FrameRead::Batch { batch, end: after } => {
                    let header = batch.header();
                    if header.base_offset > next && segment.compacted().is_none() {
                        break false;
                    }
                    if header.end_offset() > start {
                        output
                            .put(&edit(&batch).map_or_else(|| kept_part(&batch, start), Cow::Owned))
                            .map_err(failed)?;
                        next = header.end_offset();
                    }
                    position = after;
                }
                FrameRead::Hole(hole) if hole.resume_offset.is_some_and(|offset| offset <= start) => {
                    position = hole.resume;
                }
                FrameRead::Hole(hole) => break hole.resume_offset.is_none() && next == end && end < next_base,
                FrameRead::End => break segment.compacted().map_or(next, |it| it.end_offset.max(start)) == end,
            }
        };
        // In the new file, missing records would look like the work of compaction.
        if !is_intact {
            log.report_corruption(start);
            return Ok(false);
        }
        let clean_to = segment.compacted().filter(|it| !it.may_have_stubs).map_or(base, |it| it.clean_to);
        let rewritten = output.finish(log.file_cache(), end, clean_to, next_base).map_err(failed)?;
        // No producer snapshot is needed here: one was written before the log start offset moved.
        Ok(log.swap(memory, &[base], Arc::new(rewritten))?.is_some())
    }
}

/// Returns another batch with the same offsets, or `None` to keep this one.
pub(crate) type Edit<'a> = dyn Fn(&BatchView<'_>) -> Option<Vec<u8>> + 'a;

/// Rewrites the sealed segment with `offset` of a log that has neither replicas nor producer state. Returns `false` in the cases in
/// which [`DeletedPrefix::erase`] does.
///
/// # Errors
/// As [`Log::compact`].
#[cfg(feature = "queues")]
pub(crate) fn edit_segment(log: &Arc<Log>, offset: Offset, edit: &Edit<'_>) -> Result<bool> {
    let Some(mut memory) = log.compactor.memory.try_lock() else { return Ok(false) };
    let offsets = log.segment_around(offset);
    if memory.is_paused || memory.failure.is_some() || !is_checkpointed(log, offsets.end)? {
        return Ok(false);
    }
    let segment = log.segments.open(log, offset)?;
    if log.space_left() < segment.position_before(&mut FrameReader::default(), offsets.end) + FIRST_FRAME {
        return Ok(false);
    }
    let replaced = DeletedPrefix(log).replace(&mut memory, &segment, offsets.clone(), edit);
    if !matches!(replaced, Ok(true)) {
        log.remove_output(offsets.start);
    }
    replaced
}

/// Returns whether the recovery point is past the segments before `end`. It is a byte position in a file, which a rewrite changes.
fn is_checkpointed(log: &Arc<Log>, end: Offset) -> Result<bool> {
    log.flush.checkpoint_past_sealed(log)?;
    Ok(log.flush.recovery_segment().is_some_and(|limit| limit >= end))
}

/// Returns whether `segment` has anything before `start` that a rewrite would remove.
fn has_deleted(segment: &Segment, start: Offset) -> Result<bool> {
    Ok(match FrameReader::default().at(segment, FIRST_FRAME).map_err(|e| Error::io("read", segment.path(), e))? {
        FrameRead::Batch { batch, .. } => {
            batch.header().end_offset() <= start || matches!(kept_part(&batch, start), Cow::Owned(_))
        }
        FrameRead::Hole(_) => true,
        FrameRead::End => false,
    })
}

/// Returns `batch` without its records before `start`. A batch that this build cannot decompress stays whole.
fn kept_part<'a>(batch: &BatchView<'a>, start: Offset) -> Cow<'a, [u8]> {
    without_records_before(batch, start).ok().flatten().map_or(Cow::Borrowed(batch.bytes()), Cow::Owned)
}
