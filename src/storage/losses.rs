//! The `losses` file, which lists the offset ranges that recovery has skipped at the end of a partition's log (format
//! rule F-63).
//!
//! If the end of a log is lost, recovery continues at a later offset, so that no acked offset is used again. The file
//! keeps the log end from moving back, and tells readers that the gap is a loss that the operator has accepted. It only
//! explains gaps: if the lost segments are restored, their records are read again.

use std::fmt::Write as _;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::common::error::{Corruption, Error, Result};
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::Fs;
use crate::platform::fs::replace::StagedFile;
use crate::storage::control_file::{Owner, RecoveryPoint};
use crate::storage::segment::FIRST_FRAME;

pub(crate) const FILE: &str = "losses";
const FILE_NEW: &str = "losses.new";
const MAGIC: &str = "headwater losses ";
const VERSION: u32 = 1; // F-18

/// The log start offset by which earlier releases recorded the loss of all the files of a partition.
const RELEASED_MARK: Offset = 1 << 30;

/// Evidence from outside a partition's directory that acked records may be missing at the end of its log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LostTail {
    /// An upper bound on the number of lost offsets.
    pub(crate) offsets_max: u64,
    /// The missing or corrupt file that had the records.
    pub(crate) path: PathBuf,
    pub(crate) reason: &'static str,
}

impl LostTail {
    /// Describes the offsets that may be lost, if the records that were found end at `end`.
    pub(crate) fn after(&self, partition: &TopicPartition, end: Offset) -> Corruption {
        let partition = partition.clone();
        let path = self.path.clone();
        let to = end.saturating_add(self.offsets_max);
        Corruption { partition, path, position: 0, from: end, to, reason: self.reason }
    }
}

/// The skipped offset ranges of one partition, in order. They neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Losses(Vec<Range<Offset>>);

impl Losses {
    /// Reads the file in the partition directory `dir`. A corrupt file counts as missing: readers then report the gaps as
    /// new corruption.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn read(fs: &dyn Fs, dir: &Path, owner: Owner) -> Result<Self> {
        let path = dir.join(FILE);
        let bytes = match fs.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(|e| Error::io("read", &path, e))?,
        };
        match checked_lines(&bytes) {
            Some((VERSION, lines)) => Ok(Self::decode(lines, owner).unwrap_or_default()),
            Some((found, _)) => Err(Error::UnsupportedVersion { path, found, supported: VERSION }),
            None => Ok(Self::default()),
        }
    }

    fn decode(mut lines: std::str::Lines<'_>, Owner { topic, partition }: Owner) -> Option<Self> {
        lines.next().filter(|line| *line == format!("{topic}-{partition}"))?;
        let mut losses = Self::default();
        for line in lines {
            // Offsets are signed on the wire.
            let offset = |text: &str| Offset::try_from(text.parse::<i64>().ok()?).ok();
            let (from, to) = line.split_once(' ')?;
            losses.add(offset(from)?..offset(to)?);
        }
        Some(losses)
    }

    /// Replaces the file in `dir` durably. Writes nothing if there are no losses.
    pub(crate) fn write(&self, fs: &dyn Fs, dir: &Path, Owner { topic, partition }: Owner) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let mut text = format!("{MAGIC}{VERSION}\n{topic}-{partition}\n");
        self.0.iter().for_each(|lost| _ = writeln!(text, "{} {}", lost.start, lost.end));
        let crc = crc32fast::hash(text.as_bytes());
        let _ = writeln!(text, "crc32 {crc:08x}");
        StagedFile::write(fs, dir, FILE_NEW, text.as_bytes())?.commit(&dir.join(FILE))
    }

    /// Adds a range, and merges it with those that it overlaps or touches.
    pub(crate) fn add(&mut self, mut lost: Range<Offset>) {
        if lost.is_empty() {
            return;
        }
        let Range { start, end } = lost;
        for other in self.0.extract_if(.., |other| other.start <= end && start <= other.end) {
            lost = lost.start.min(other.start)..lost.end.max(other.end);
        }
        self.0.insert(self.0.partition_point(|other| other.start < lost.start), lost);
    }

    /// Returns the end of the last range, or 0 if there is none.
    pub(crate) fn end(&self) -> Offset {
        self.0.last().map_or(0, |last| last.end)
    }

    pub(crate) fn last(&self) -> Option<Range<Offset>> {
        self.0.last().cloned()
    }

    /// Returns whether `offsets` is not empty, and all of it was skipped.
    pub(crate) fn covers(&self, offsets: Range<Offset>) -> bool {
        !offsets.is_empty() && self.0.iter().any(|lost| lost.start <= offsets.start && offsets.end <= lost.end)
    }

    /// Returns how many of `offsets` were skipped.
    pub(crate) fn count_within(&self, offsets: Range<Offset>) -> u64 {
        self.0.iter().map(|lost| lost.end.min(offsets.end).saturating_sub(lost.start.max(offsets.start))).sum()
    }

    /// Moves a recovery point that precedes the end of the last range to that end. The log is fsynced before a range is
    /// recorded, and the control file is written afterwards.
    pub(crate) fn advance(&self, point: RecoveryPoint) -> RecoveryPoint {
        let end = self.end();
        if end > point.offset { RecoveryPoint { offset: end, segment: end, position: FIRST_FRAME } } else { point }
    }

    /// Describes the start of `gap`, a range of unreadable offsets, if that is a recorded loss of the partition in `dir`.
    pub(crate) fn explain(&self, partition: &TopicPartition, dir: &Path, gap: Range<Offset>) -> Option<Corruption> {
        let lost = self.0.iter().find(|lost| lost.contains(&gap.start) && !gap.is_empty())?;
        let from = gap.start;
        let to = gap.end.min(lost.end);
        let reason = Corruption::RECORDED_LOSS;
        Some(Corruption { partition: partition.clone(), path: dir.join(FILE), position: 0, from, to, reason })
    }

    /// Returns whether `log_start` is the mark of an earlier release for a skipped loss of all files (F-17, step 1).
    pub(crate) fn is_released_mark(&self, log_start: Offset) -> bool {
        log_start == RELEASED_MARK && self.0.iter().all(|lost| lost.end != log_start)
    }
}

/// Verifies the checksum in the file's last line. Returns the version in its first line, and the lines in between.
fn checked_lines(bytes: &[u8]) -> Option<(u32, std::str::Lines<'_>)> {
    let (body, crc) = std::str::from_utf8(bytes).ok()?.strip_suffix('\n')?.rsplit_once("crc32 ")?;
    let mut lines = body.lines();
    let version = lines.next()?.strip_prefix(MAGIC)?.parse().ok()?;
    (u32::from_str_radix(crc, 16) == Ok(crc32fast::hash(body.as_bytes()))).then_some((version, lines))
}
