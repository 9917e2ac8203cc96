//! Read-ahead for a consumer that replays a backlog: a background thread maps the pages that the consumer reads next,
//! verifies their checksums, and unmaps the pages that the consumer has passed.
//!
//! That work is more than half of a replay's time. All of it is optional. A reader that gets there first verifies the frames
//! itself, and one that touches an unmapped page takes a page fault as usual. The thread stops at an invalid frame, and
//! leaves the report to the reader.
//!
//! A fast reader catches up with the thread. If both then worked on the same step, they would do everything twice, and contend
//! for the lock of its page table. So the thread leaves the reader's step and the next one to the reader, and goes on after
//! them. That divides the work by the speed of the two.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::log::following::PREFETCH_AHEAD;
use crate::platform::crc::accelerated;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::storage::frame::{ALIGN, FrameLocation, HEAD_LEN, Head, Kind, claims_batch};
use crate::storage::mmap::{Map, prefetch};
use crate::storage::open_frame;

/// The number of bytes that are mapped or unmapped at a time. It is a multiple of every page size, and what one page table
/// covers on x86-64.
const STEP: u64 = 2 << 20;
/// The distance from the start of the reader's step within which the thread begins no step, in bytes.
const READERS_SHARE: u64 = 2 * STEP;
/// The distance from the start of the reader's step up to which the thread works, in bytes.
const LEAD: u64 = 4 * STEP;
/// The time for which a reader relies on the thread's checks. A page that has left the page cache since then comes from the
/// disk again, and may be corrupt.
const VERIFIED_FOR: Duration = Duration::from_millis(200);

/// The read-ahead state of one cursor.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The map that the reader was in at the last call, and its byte position.
    map: Weak<Map>,
    position: u64,
    /// The byte position from which the reader may still use what it has read.
    held_from: u64,
    /// The start of the bytes that have not been unmapped, and the end of those that have been requested.
    window: Range<u64>,
    verification: Option<Arc<Verification>>,
    /// The verified frames that the reader was among at the last call.
    verified: Option<VerifiedFrames>,
}

/// Consecutive frames with valid checksums.
#[derive(Clone, Debug)]
struct VerifiedFrames {
    bytes: Range<u64>,
    expires: Deadline,
}

/// What a reader shares with the thread that verifies frames ahead of it.
#[derive(Debug)]
struct Verification {
    generation: u64,
    /// No other lock is taken while this one is held.
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The position of the reader's next frame.
    reader: u64,
    /// The frames that the thread has verified and the reader has not passed, in order.
    verified: VecDeque<VerifiedFrames>,
    /// The bytes from the first frame that the thread has not verified to the end of the last step that it has done.
    unfinished: Option<Range<u64>>,
    /// Whether the thread has met the end of the segment's data, or an invalid frame.
    has_stopped: bool,
}

/// Work for the read-ahead thread. It does not keep the segment mapped.
#[derive(Debug)]
pub(crate) struct ReadAheadJob {
    map: Weak<Map>,
    ahead: Range<u64>,
    behind: Range<u64>,
    backlog: Backlog,
}

/// The kind of bytes that a job prepares.
#[derive(Debug)]
enum Backlog {
    /// Committed bytes, which the thread also verifies.
    Committed(Weak<Verification>),
    /// Bytes after this frame that may reach past the end of the log. The reader verifies its own copies of them.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Unsynced(FrameLocation),
}

impl ReadAhead {
    /// Notes that the reader has finished with the bytes of `map` before `frame`, its next frame. Returns a job if the reader
    /// has advanced into another step and is far from the end, so a short read or a reader that keeps up causes none.
    pub(crate) fn advance(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.held_from = frame.position;
        self.advance_holding(map, frame)
    }

    /// Works like [`advance`](Self::advance) for a reader that still needs what it has read since that was last called.
    pub(crate) fn advance_holding(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        let step = self.move_to(map, frame.position)?;
        // A reader that takes much at a time will do so again, and leaves the thread time to prepare that.
        let lead = LEAD.max(READERS_SHARE + step - self.held_from / STEP * STEP);
        let (ahead, behind) = self.move_window(step, lead, map.committed())?;
        let verification = self.verification.get_or_insert_with(|| {
            let progress = Progress { reader: frame.position, ..Progress::default() };
            Arc::new(Verification { generation: frame.generation, progress: Mutex::new(progress) })
        });
        let backlog = Backlog::Committed(Arc::downgrade(verification));
        Some(ReadAheadJob { map: Arc::downgrade(map), ahead, behind, backlog })
    }

    /// Works like [`advance`](Self::advance) for a reader with a backlog above the committed position of a
    /// [followed](Map::followed) map. Only the frames tell where that backlog ends.
    #[cfg(feature = "queues")]
    pub(crate) fn advance_unsynced(&mut self, map: &Arc<Map>, frame: FrameLocation) -> Option<ReadAheadJob> {
        self.held_from = frame.position;
        let step = self.move_to(map, frame.position)?;
        let (ahead, behind) = self.move_window(step, 2 * STEP, map.len())?;
        Some(ReadAheadJob { map: Arc::downgrade(map), ahead, behind, backlog: Backlog::Unsynced(frame) })
    }

    /// Returns the byte range of `map` in which the frames that the reader has still to read have valid checksums. It is empty,
    /// or starts at the position of the last advance.
    #[inline]
    pub(crate) fn verified(&self, map: &Arc<Map>) -> Range<u64> {
        let is_current = |it: &&VerifiedFrames| self.map.as_ptr() == Arc::as_ptr(map) && it.expires.left().is_some();
        self.verified.as_ref().filter(is_current).map_or(0..0, |it| self.position..it.bytes.end)
    }

    /// Notes the reader's position. Returns the start of its step if it has come there by reading in order.
    fn move_to(&mut self, map: &Arc<Map>, position: u64) -> Option<u64> {
        let step = position / STEP * STEP;
        let last = std::mem::replace(&mut self.position, position);
        let is_same_map = self.map.as_ptr() == Arc::as_ptr(map);
        if !is_same_map || position < last || step > last + 2 * STEP {
            let continues_replay = !is_same_map && step == 0 && !self.window.is_empty();
            *self =
                Self { map: Arc::downgrade(map), position, held_from: position, window: step..step, ..Self::default() };
            return continues_replay.then_some(step);
        }
        self.verified = self.verification.as_ref().and_then(|it| it.progress.lock().move_reader(position));
        (step > last).then_some(step)
    }

    /// Extends the window to `lead` bytes after `step`, but not beyond `end`. Returns the bytes to map and those to unmap, or
    /// `None` if the end is near.
    fn move_window(&mut self, step: u64, lead: u64, end: u64) -> Option<(Range<u64>, Range<u64>)> {
        if end <= step + STEP {
            return None;
        }
        let held_from = self.held_from / STEP * STEP;
        let ahead = self.window.end.max(step + STEP)..end.min(step + lead);
        let behind = self.window.start..held_from;
        self.window = held_from..ahead.end.max(ahead.start);
        Some((ahead, behind))
    }
}

impl Progress {
    /// Notes that the reader is at `position`, and returns the verified frames from there on.
    fn move_reader(&mut self, position: u64) -> Option<VerifiedFrames> {
        self.reader = position;
        while self.verified.pop_front_if(|frames| frames.bytes.end <= position).is_some() {}
        let mut frames = self.verified.front().filter(|frames| frames.bytes.start <= position)?.clone();
        // The later frames expire later.
        if let Some(next) = self.verified.get(1).filter(|next| next.bytes.start == frames.bytes.end) {
            frames.bytes.end = next.bytes.end;
        }
        Some(frames)
    }
}

impl ReadAheadJob {
    pub(crate) fn run(self) {
        let Some(map) = self.map.upgrade() else { return };
        let Range { mut start, end } = self.ahead;
        match self.backlog {
            Backlog::Committed(verification) => {
                while start < end
                    && let Some(verification) = verification.upgrade()
                {
                    let step_end = end.min(start / STEP * STEP + STEP);
                    verification.prepare(&map, start..step_end);
                    start = step_end;
                }
            }
            Backlog::Unsynced(frame) => {
                let end = written_end(&map, frame, end);
                if start < end {
                    map.populate_for_reading(start..end);
                }
            }
        }
        if !self.behind.is_empty() {
            map.release(self.behind);
        }
    }
}

impl Verification {
    /// Maps `step`, which is committed, and verifies the frames that end in it. Does nothing if the reader is about to.
    fn prepare(&self, map: &Map, step: Range<u64>) {
        let first_frame = {
            let progress = self.progress.lock();
            if progress.has_stopped || step.start < progress.reader / STEP * STEP + READERS_SHARE {
                return;
            }
            progress.unfinished.as_ref().filter(|it| it.end == step.start).map(|it| it.start)
        };
        let expires = Deadline::after(VERIFIED_FOR);
        // The thread must read only pages that it has mapped, or a bad sector that no reader reaches would raise SIGBUS.
        if !map.populate_for_reading(first_frame.unwrap_or(step.start)..step.end) {
            return;
        }
        let bytes = map.slice(0..step.end);
        let Some(start) = first_frame.or_else(|| self.find_frame(bytes, step.start)) else { return };
        let (end, stop) = accelerated(
            #[inline(always)]
            || {
                let mut position = start;
                loop {
                    match intact_end(FrameLocation { generation: self.generation, position }, bytes) {
                        Ok(end) => position = end,
                        Err(stop) => return (position, stop),
                    }
                }
            },
        );
        let mut progress = self.progress.lock();
        progress.verified.push_back(VerifiedFrames { bytes: start..end, expires });
        progress.unfinished = (stop != Stop::Open).then_some(end.min(step.end)..step.end);
        progress.has_stopped = stop == Stop::Invalid;
    }

    /// Returns the position of the first intact frame of a segment's `bytes` from `from` on. As in the search after a corrupt
    /// frame, the checksum of a head covers its position and the generation, so no part of a record passes for one.
    fn find_frame(&self, bytes: &[u8], from: u64) -> Option<u64> {
        (from.next_multiple_of(ALIGN)..bytes.len() as u64).step_by(ALIGN as usize).find(|&position| {
            claims_batch(&bytes[position as usize..])
                && intact_end(FrameLocation { generation: self.generation, position }, bytes).is_ok()
        })
    }
}

/// The reason why a frame cannot be verified.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stop {
    /// It does not end within the bytes.
    Incomplete,
    /// It is open, so only a copy can be verified.
    Open,
    /// It is a pad, or corrupt.
    Invalid,
}

/// Returns the end of the frame at `place` in a segment's `bytes`, if it is a batch with valid checksums.
#[inline(always)]
fn intact_end(place: FrameLocation, bytes: &[u8]) -> Result<u64, Stop> {
    let Some((head, rest)) = bytes.get(place.position as usize..).and_then(<[u8]>::split_first_chunk) else {
        return Err(Stop::Incomplete);
    };
    for more in [0, 128] {
        prefetch(&head[0], PREFETCH_AHEAD + more);
    }
    // Passing the head through a `Result` would store it in pieces, and stall the load that follows.
    let Some(head @ Head { kind: Kind::Batch, .. }) = Head::read(place, *head) else {
        return Err(if open_frame::claimed_len(head).is_some() { Stop::Open } else { Stop::Invalid });
    };
    let Some(batch) = rest.get(..head.len as usize) else { return Err(Stop::Incomplete) };
    if head.has_checksums_of(place, batch) { Ok(head.end(place.position)) } else { Err(Stop::Invalid) }
}

/// Returns the position after the batches from `frame` on, or `limit` if they reach it.
///
/// The writer allocates a frame and the head after it before it writes, so this touches no hole of the file. Mapping a hole
/// would fill the page cache with zeros, and take space on a tmpfs.
fn written_end(map: &Map, mut frame: FrameLocation, limit: u64) -> u64 {
    while frame.position < limit
        && frame.position + HEAD_LEN <= map.len()
        && let Some(head) = Head::read(frame, map.load(frame.position)).filter(|head| head.kind == Kind::Batch)
    {
        frame.position = head.end(frame.position);
    }
    frame.position.min(limit)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::fs::checked::CheckedRegion;

    fn at(position: u64) -> FrameLocation {
        FrameLocation { generation: 7, position }
    }

    #[test]
    fn only_a_sequential_reader_with_a_backlog_causes_read_ahead() {
        let len = 7 * STEP + 8;
        let [map, other] = [(); 2].map(|()| Arc::new(Map::new(CheckedRegion::zeroed(len as usize), len)));
        let mut reader = ReadAhead::default();
        let mut advance = |map, position| reader.advance(map, at(position)).map(|job| (job.behind, job.ahead));
        assert_eq!(advance(&map, 4096), None, "the first read");
        assert_eq!(advance(&map, STEP - 8), None, "the same step");
        assert_eq!(advance(&map, STEP + 8), Some((0..STEP, 2 * STEP..5 * STEP)));
        assert_eq!(advance(&map, 8), None, "a seek back");
        assert_eq!(advance(&map, 4 * STEP), None, "a seek forward");
        assert_eq!(advance(&other, 5 * STEP), None, "another segment");
        assert_eq!(advance(&other, 6 * STEP), Some((5 * STEP..6 * STEP, 7 * STEP..len)));
        assert_eq!(advance(&other, 7 * STEP), None, "the end is near");
        assert_eq!(advance(&map, 4096), Some((0..0, STEP..4 * STEP)), "the next segment of a replay");
    }

    /// The length of the frames of [`frames`]. Each step ends inside one.
    const FRAME: u64 = 100_008;

    /// Returns a map of ten steps with frames, of which the one with the number `corrupt` has a wrong byte.
    fn frames(corrupt: Option<u64>) -> Arc<Map> {
        let map = Arc::new(Map::new(CheckedRegion::zeroed(10 * STEP as usize), 0));
        let mut writer = map.writer();
        let mut batch = vec![0; (FRAME - HEAD_LEN) as usize];
        crate::batch::header::reseal(&mut batch);
        for number in 0..10 * STEP / FRAME {
            batch[1000] = u8::from(Some(number) == corrupt);
            let place = at(number * FRAME);
            let head = Head::new(place, Kind::Batch, batch.len() as u32, &batch).encode(place);
            assert!(writer.store_frame(place.position, head, &batch));
        }
        writer.commit(10 * STEP / FRAME * FRAME);
        map
    }

    /// Reads all frames, and runs each job once the reader is `delay` frames further. Returns the numbers of the frames that
    /// the reader would not verify itself.
    fn trusted_frames(map: &Arc<Map>, delay: u64) -> Vec<u64> {
        let mut reader = ReadAhead::default();
        let mut jobs = VecDeque::new();
        let mut trusted = Vec::new();
        for number in 0..map.committed() / FRAME {
            jobs.extend(reader.advance(map, at(number * FRAME)).map(|job| (number + delay, job)));
            while let Some((_, job)) = jobs.pop_front_if(|(due, _)| *due <= number) {
                job.run();
            }
            trusted.extend(reader.verified(map).contains(&(number * FRAME)).then_some(number));
        }
        trusted
    }

    #[test]
    fn thread_leaves_the_next_step_to_the_reader_and_verifies_the_rest() {
        let map = frames(None);
        let from_step = |step: u64| Vec::from_iter((step * STEP).div_ceil(FRAME)..map.committed() / FRAME);
        // A slow machine can only make frames expire.
        for (delay, first_step) in [(0, 3), (STEP / FRAME + 2, 4)] {
            let (trusted, expected) = (trusted_frames(&map, delay), from_step(first_step));
            assert!(trusted.iter().all(|number| expected.contains(number)), "{trusted:?}");
            assert!(!trusted.is_empty());
        }
        assert_eq!(trusted_frames(&map, 3 * STEP / FRAME), [0; 0], "the thread is always too late");
    }

    #[test]
    fn corrupt_frame_is_never_trusted() {
        // In the thread's first step, across the end of that, and in a later one.
        for corrupt in [3 * STEP / FRAME + 1, 3 * STEP / FRAME + 2, 4 * STEP / FRAME, 6 * STEP / FRAME + 5] {
            let map = frames(Some(corrupt));
            for delay in [0, STEP / FRAME + 2] {
                assert!(!trusted_frames(&map, delay).contains(&corrupt), "frame {corrupt}, delay {delay}");
            }
        }
    }

    #[test]
    fn verified_frames_hold_only_for_a_sequential_reader_in_time() {
        let map = frames(None);
        let first = (3 * STEP).next_multiple_of(FRAME);
        let reader_among_verified = |expires| {
            let mut reader = ReadAhead::default();
            reader.advance(&map, at(0));
            reader.advance(&map, at(STEP.next_multiple_of(FRAME))).expect("a backlog").run();
            let verification = reader.verification.as_ref().expect("a job has run");
            verification.progress.lock().verified.iter_mut().for_each(|frames| frames.expires = expires);
            reader.advance(&map, at(first));
            reader
        };
        let mut reader = reader_among_verified(Deadline::never());
        assert_eq!(reader.verified(&map), first..5 * STEP / FRAME * FRAME);
        assert_eq!(reader.verified(&Arc::new(Map::new(CheckedRegion::zeroed(0), 0))), 0..0, "another map");
        reader.advance(&map, at(first - FRAME));
        assert_eq!(reader.verified(&map), 0..0, "the thread has skipped this frame");
        assert_eq!(reader_among_verified(Deadline::after(Duration::ZERO)).verified(&map), 0..0, "too long ago");
    }

    #[test]
    fn unsynced_backlog_ends_at_a_pad_or_at_the_first_unwritten_frame() {
        let map = Arc::new(Map::new(CheckedRegion::zeroed(4096), 0));
        let mut writer = map.writer();
        let mut write = |position, kind, len| {
            let head = Head::new(at(position), kind, len, &[0; 104]).encode(at(position));
            assert!(writer.store_frame(position, head, &[0; 104]));
        };
        write(0, Kind::Batch, 104);
        write(120, Kind::Batch, 104);
        assert_eq!(written_end(&map, at(0), 4096), 240);
        assert_eq!(written_end(&map, at(0), 128), 128, "the limit");
        write(240, Kind::Pad, 4096 - 256);
        assert_eq!(written_end(&map, at(0), 4096), 240, "a pad may cover a hole");
    }
}
