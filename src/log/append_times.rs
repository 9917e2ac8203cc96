//! Append times of the segments whose age cannot be derived from their record timestamps (format rule F-14).
//!
//! A record may have no timestamp (a negative one), or one far in the future, such as microseconds instead of
//! milliseconds. Judged by timestamp, the first kind would expire at once, and the second would block retention
//! forever. Retention therefore measures their age from the time of their append. It does so for all records of a topic
//! with `retention.from.append`. Other segments have no entry here, and most logs have no `append-times` file.
//!
//! Entries are keyed by offsets, not by files, so they stay valid when compaction or a repair rewrites segments. They
//! are saved by periodic maintenance and when the log closes. If a crash loses an entry, the time of the next broker
//! start is used instead. So such a segment is deleted late, not early.

use std::io;
use std::ops::Range;

use crate::batch::BatchView;
use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, Timestamp};
use crate::log::{Log, LogSpec};
use crate::platform::fs::replace::StagedFile;
use crate::platform::sync::plain::Mutex;
use crate::storage::segment::Segment;
use crate::storage::segment::file::SegmentFile;

const FILE: &str = "append-times";
const FILE_NEW: &str = "append-times.new";
const FIRST_LINE: &str = "headwater append-times 1\n";

/// How old a batch's largest timestamp must be before the batch is searched for records without a timestamp.
///
/// Newer batches skip the search to keep appends fast. A record without a timestamp in such a batch can expire early,
/// but by no more than this many milliseconds.
const RECENT_MS: i64 = 60_000;

/// The times at which the records of one segment were appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Entry {
    /// The offset after the last record that this entry covers. The segment's records before that offset were appended
    /// no later than the time `last`.
    end: Offset,
    /// The time of the segment's first append of a batch with a record timestamp that is missing or too far in the
    /// future.
    first: Timestamp,
    /// The time of the latest recorded append to the segment.
    last: Timestamp,
}

impl Entry {
    /// Merges the append times of this segment with those of a `later` segment.
    fn followed_by(self, later: Self) -> Self {
        Self { end: self.end.max(later.end), first: self.first, last: self.last.max(later.last) }
    }
}

/// Append times, keyed by the base offset that the segment had when they were recorded.
type Entries = SortedMap<Offset, Entry>;

/// The times at which a log's segments were appended to. Retention uses them if record timestamps are missing or too
/// far in the future.
#[derive(Debug, Default)]
pub(crate) struct AppendTimes {
    /// The current append times of each segment. The lock is never held during I/O.
    entries: Mutex<Entries>,
    /// The log end offset at open, and a time by which all records before that offset had been appended.
    inherited: Mutex<(Offset, Timestamp)>,
    /// The append times that were last saved to the `append-times` file. The lock is held while the file is written.
    saved: Mutex<Entries>,
}

impl AppendTimes {
    /// Loads the `append-times` file, and discards entries beyond `log_end`. An unreadable file is treated as missing.
    pub(crate) fn load(&self, spec: &LogSpec, log_end: Offset) {
        let Some(saved) = spec.fs.read(&spec.dir.join(FILE)).ok().and_then(|bytes| parse(&bytes)) else { return };
        // Offsets past a truncation are reused for new records, to which the old entries do not apply.
        *self.entries.lock() = up_to(&saved, log_end);
        *self.saved.lock() = saved;
    }

    /// Records that the records in `offsets` were appended no later than `time`. `offsets.start` must be the base
    /// offset of their segment.
    pub(crate) fn record(&self, offsets: Range<Offset>, time: Timestamp) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(offsets.start).or_insert(Entry { end: offsets.end, first: time, last: time });
        entry.end = entry.end.max(offsets.end);
        entry.last = entry.last.max(time);
    }

    /// Returns the time of the first recorded append to the segment at `base`.
    pub(crate) fn first(&self, base: Offset) -> Option<Timestamp> {
        self.entries.lock().get(&base).map(|entry| entry.first)
    }

    /// Returns the merged append times of the segments whose base offset was within `offsets`.
    fn within(&self, offsets: Range<Offset>) -> Option<Entry> {
        self.entries.lock().range(offsets).map(|(_, entry)| *entry).reduce(Entry::followed_by)
    }
}

/// Returns whether retention must measure a batch's age from its append time, `now`, because a record timestamp is
/// missing or too far in the future.
#[inline]
pub(crate) fn needs_append_time(spec: &LogSpec, batch: &[u8], max_timestamp: Timestamp, now: Timestamp) -> bool {
    // In a compressed batch, only the first timestamp is readable.
    let has_negative = |batch: BatchView<'_>| {
        batch.header().base_timestamp.0 < 0
            || batch.records().map_while(Result::ok).any(|record| record.timestamp.0 < 0)
    };
    !is_usable(spec, max_timestamp, now)
        || max_timestamp.0 < now.0.saturating_sub(RECENT_MS) && BatchView::parse(batch).is_ok_and(has_negative)
}

fn is_usable(spec: &LogSpec, timestamp: Timestamp, now: Timestamp) -> bool {
    (0..=now.0.saturating_add_unsigned(spec.settings.trusted_ahead_ms())).contains(&timestamp.0)
        && !spec.settings.ages_from_append()
}

impl Log {
    /// Returns the time from which retention measures a segment's age.
    ///
    /// This is normally the segment's largest record timestamp. If a record has no timestamp, or one far in the future,
    /// the time of the segment's last append is taken into account too.
    ///
    /// # Errors
    /// An I/O error if the segment has to be read, and the disk fails.
    pub(crate) fn retention_time(&self, segment: &Segment, now: Timestamp) -> Result<Timestamp> {
        let latest = segment.latest()?;
        Ok(self.retention_time_of(segment.file(), latest, now))
    }

    /// Returns the [`retention_time`](Self::retention_time) of a segment that need not be mapped. `latest` is its
    /// largest record timestamp.
    pub(crate) fn retention_time_of(&self, segment: &SegmentFile, latest: Timestamp, now: Timestamp) -> Timestamp {
        let times = self.segments.append_times();
        let offsets = segment.base_offset()..segment.end_offset();
        let entry = times.within(offsets.clone());
        let usable = Some(latest).filter(|latest| is_usable(&self.spec, *latest, now));
        let is_compacted = segment.header().compacted.is_some();
        let appended = match entry {
            // Compaction may have merged it with later segments that needed no entry.
            Some(entry) if entry.end >= offsets.end || is_compacted && usable.is_some() => entry.last,
            None if usable.is_some() => return latest,
            // It has no records.
            None if offsets.is_empty() || is_compacted && latest.0 == i64::MIN => return latest,
            _ => {
                let (inherited_end, started) = *times.inherited.lock();
                let bound = |offsets: &Range<Offset>| {
                    if offsets.end <= inherited_end { started } else { self.spec.clock.now() }
                };
                // Retention stops at this segment. If each got its time only in its turn, each would wait for a whole age.
                let later =
                    self.spec.settings.ages_from_append().then(|| self.segments.entries()).into_iter().flatten();
                let later = later.map(|it| it.base..it.end.min(self.end())).filter(|it| it.start > offsets.start);
                for offsets in later.filter(|it| !it.is_empty() && times.within(it.clone()).is_none()) {
                    times.record(offsets.clone(), bound(&offsets));
                }
                let bound = bound(&offsets);
                times.record(offsets, bound);
                entry.map_or(bound, |entry| entry.last.max(bound))
            }
        };
        usable.map_or(appended, |latest| latest.max(appended))
    }

    /// Returns whether an append time is recorded for the segment. If so, the segment may contain batches without a
    /// usable timestamp, such as transaction markers.
    pub(crate) fn has_append_time(&self, segment: &SegmentFile) -> bool {
        self.segments.append_times().within(segment.base_offset()..segment.end_offset()).is_some()
    }

    /// Records that all records present when the log was opened were appended before `started`, the broker's start
    /// time.
    pub(crate) fn inherit_before(&self, started: Timestamp) {
        *self.segments.append_times().inherited.lock() = (self.report.end_offset, started);
    }

    /// Writes the log's `append-times` file if its content has changed. After a failure the next call tries again.
    pub(crate) fn save_append_times(&self) {
        let times = self.segments.append_times();
        let mut saved = times.saved.lock();
        let first = self.segments.base_of(self.start()).unwrap_or(0);
        let bases = self.segments.bases();
        let durable = {
            let mut entries = times.entries.lock();
            // One entry for each segment: compaction merges segments, and never moves the log start.
            for (base, entry) in std::mem::take(&mut *entries).into_iter().filter(|(base, _)| *base >= first) {
                // From the last known base on, a segment may have been rolled since the list was taken.
                let next = bases.partition_point(|known| *known <= base);
                let base = if (1..bases.len()).contains(&next) { bases[next - 1] } else { base };
                entries.entry(base).and_modify(|earlier| *earlier = earlier.followed_by(entry)).or_insert(entry);
            }
            // Save only durable offsets, because a power loss reassigns the others to new records.
            up_to(&entries, self.flush.durable())
        };
        if *saved != durable && self.write_append_times(&durable).is_ok() {
            *saved = durable;
        }
    }

    fn write_append_times(&self, entries: &Entries) -> io::Result<()> {
        let LogSpec { fs, dir, .. } = &self.spec;
        let check_owned =
            || if self.segments.is_abandoned() { Err(io::Error::other("the log is closed")) } else { Ok(()) };
        check_owned()?;
        let staged = StagedFile::write(&**fs, dir, FILE_NEW, print(entries).as_bytes())?;
        check_owned()?;
        staged.commit(&dir.join(FILE))
    }
}

/// Returns a copy of the per-segment append times that covers only offsets below `end`.
fn up_to(entries: &Entries, end: Offset) -> Entries {
    entries.range(..end).map(|(base, entry)| (*base, Entry { end: entry.end.min(end), ..*entry })).collect()
}

fn print(entries: &Entries) -> String {
    let mut text = FIRST_LINE.to_string();
    for (base, Entry { end, first, last }) in entries {
        text += &format!("{base} {end} {} {}\n", first.0, last.0);
    }
    format!("{text}crc32 {:08x}\n", crc32fast::hash(text.as_bytes()))
}

fn parse(bytes: &[u8]) -> Option<Entries> {
    let (body, crc) = std::str::from_utf8(bytes).ok()?.rsplit_once("crc32 ")?;
    if crc != format!("{:08x}\n", crc32fast::hash(body.as_bytes())) {
        return None;
    }
    let entry = |line: &str| {
        let [base, end, first, last] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        let first = Timestamp(first.parse().ok()?);
        let last = Timestamp(last.parse().ok()?);
        Some((base.parse().ok()?, Entry { end: end.parse().ok()?, first, last }))
    };
    body.strip_prefix(FIRST_LINE)?.lines().map(entry).collect()
}
