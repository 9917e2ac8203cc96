//! The scan of one partition from its start to its end, which reports every record and every corrupt range.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::batch::outcomes::Outcomes;
use crate::batch::{BatchError, BatchView, Compression, compression};
use crate::clients::inspect::{Item, PartitionReport};
use crate::common::error::{Corruption, Error, Result};
use crate::storage::file_name::FileName;
use crate::storage::recovery::TornTail;
use crate::storage::scanner::has_bytes;
use crate::storage::shared_log::view::WalView;
use crate::storage::verdict::Shutdown;
use crate::storage::view::{
    Absence, Found, FramePosition, LogTail, OpenSegment, Opened, PartitionDir, PartitionView, SHORT_FILE, WalkEnd,
};

/// What a scan looks for.
pub(super) enum Wanted {
    AllRecords,
    /// The outcomes come from a second scan, which starts at the first transactional batch that this one finds.
    CommittedRecords(Option<Outcomes>),
    Outcomes(Outcomes),
}

/// The state of a scan through a partition's segment files.
pub(super) struct PartitionScan<'a> {
    dir: PartitionDir<'a>,
    wal: &'a Arc<WalView>,
    wanted: &'a mut Wanted,
    callback: &'a mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    /// Whether the callback has stopped the scan.
    is_stopped: bool,
    /// The partition's summary so far. Its `offsets.end` is the offset that the scan expects to read next.
    report: PartitionReport,
}

impl<'a> PartitionScan<'a> {
    /// Scans the partition in `dir`, and calls `callback` for each record and each corrupt range.
    pub(super) fn run(
        dir: PartitionDir<'a>,
        wal: &'a Arc<WalView>,
        wanted: &'a mut Wanted,
        callback: &'a mut dyn FnMut(Item<'_>) -> ControlFlow<()>,
    ) -> Result<PartitionReport> {
        let mut view = PartitionView::open(dir)?.with_wal(wal);
        if view.bounds.shutdown.has_lost_cache() {
            // The page cache can hold records whose fsync has failed. Recovery reads the disk, so this scan must too.
            for (_, path) in view.segments()?.range(view.bounds.point.segment..) {
                // The scan reports a file that cannot be opened.
                let _ = dir.fs.open_read(path).and_then(|file| file.forget_cache());
            }
        }
        let partition = dir.name.clone();
        let offsets = view.bounds.log_start..view.bounds.log_start;
        let report = PartitionReport {
            partition,
            offsets,
            records: 0,
            uncommitted: 0,
            segments: 0,
            damaged: 0,
            torn: None,
            behind_torn: None,
            has_unknown_bounds: false,
        };
        let mut scan = Self { dir, wal, wanted, callback, is_stopped: false, report };
        while !scan.read_all(&view)? {
            let now = PartitionView::open(dir)?.with_wal(wal);
            let next = scan.report.offsets.end;
            if now.segments()? == view.segments()? && now.bounds.log_start <= next {
                return Err(Error::io("open", FileName::Segment(next).path(dir.path), io::ErrorKind::NotFound.into()));
            }
            scan.report.offsets.end = next.max(now.bounds.log_start);
            view = now;
        }
        view.lost_after(scan.report.offsets.end).into_iter().for_each(|lost| scan.report_damage(lost));
        scan.report.has_unknown_bounds = view.bounds.shutdown == Shutdown::Unknown && scan.report.offsets.end > 0;
        Ok(scan.report)
    }

    /// Reads to the end of the log. Returns `false` if a running broker has deleted or compacted a segment meanwhile.
    fn read_all(&mut self, view: &PartitionView<'_>) -> Result<bool> {
        let mut finished = None;
        while !self.is_stopped {
            let next = self.report.offsets.end;
            let listed = view.segments()?.range(..=next).next_back().filter(|(base, _)| Some(**base) > finished);
            finished = listed.map(|(base, _)| *base).or(finished);
            let invalid = match listed.map(|(base, path)| view.open_segment(*base, path.clone())).transpose()? {
                Some(Opened::Segment(segment)) if self.read_segment(view, &segment)? => continue,
                Some(Opened::Segment(_)) => break,
                Some(Opened::Missing) => return Ok(false),
                Some(Opened::Invalid(invalid)) => Some(invalid),
                None => None,
            };
            match view.explain_absence(next, invalid.as_ref())? {
                Absence::Deleted => return Ok(false),
                Absence::Corrupt(corruption) if corruption.to > next => self.report_corruption(corruption),
                Absence::Corrupt(_) => break,
                Absence::Tail(tail) => {
                    let mut removed = view.segments()?.range(listed.map_or(next + 1, |(base, _)| *base)..);
                    self.report.torn = removed.next().map(|(_, path)| {
                        let segments_removed = removed.count() + 1;
                        TornTail { path: path.clone(), position: 0, reason: tail.reason, segments_removed }
                    });
                    self.report_tail(tail);
                    break;
                }
            }
        }
        Ok(true)
    }

    /// Reads one segment, and returns whether the log may continue after it.
    fn read_segment(&mut self, view: &PartitionView<'_>, segment: &OpenSegment) -> Result<bool> {
        let base = segment.key.base_offset;
        let damaged_before = self.report.damaged;
        self.report.segments += 1;
        // Records before the log start offset are validated but not passed to the callback.
        let mut at = FramePosition::first(base);
        let end = view.walk(segment, &mut at, &mut |found| {
            match found {
                Found::Batch { batch, frame, .. } => self.read_batch(&batch, segment, frame.start)?,
                Found::Corrupt(corruption) => self.report_corruption(corruption),
            }
            Ok(!self.is_stopped)
        })?;
        self.report.offsets.end = self.report.offsets.end.max(at.offset);
        // Recovery refuses a truncated file that it has to scan, even if all its frames are intact (F-17).
        if segment.as_truncated().is_some()
            && base >= view.bounds.point.segment
            && self.report.damaged == damaged_before
        {
            let to = std::mem::replace(&mut self.report.offsets.end, base.max(self.report.offsets.start));
            self.report_in(segment, segment.header.bytes, to, SHORT_FILE);
        }
        let WalkEnd::Tail(tail) = end else { return Ok(true) };
        let FramePosition { position, .. } = at;
        let unreadable = |e| segment.unreadable(e);
        let segments_removed = view.segments()?.range(base + 1..).count();
        if segments_removed > 0 || has_bytes(&*segment.file, position, segment.header.bytes).map_err(unreadable)? {
            self.report.torn =
                Some(TornTail { path: segment.path.clone(), position, reason: tail.reason, segments_removed });
            self.report.behind_torn = segment.scanner().valid_offsets(position).map_err(unreadable)?;
        }
        self.report_tail(tail);
        Ok(false)
    }

    fn read_batch(&mut self, batch: &BatchView<'_>, segment: &OpenSegment, position: u64) -> Result<()> {
        let end = batch.header().end_offset();
        if self.wants_records_of(batch)? {
            self.read_records(batch, segment, position)?;
        }
        self.report.offsets.end = self.report.offsets.end.max(end);
        Ok(())
    }

    /// Notes the part that `batch` has in a transaction, and returns whether its records go to the callback.
    fn wants_records_of(&mut self, batch: &BatchView<'_>) -> Result<bool> {
        let header = batch.header();
        match self.wanted {
            Wanted::Outcomes(outcomes) => {
                if header.end_offset() > outcomes.next {
                    outcomes.add(batch);
                }
                Ok(false)
            }
            Wanted::CommittedRecords(known) if header.is_transactional_data() => {
                let outcomes = match known {
                    Some(outcomes) => outcomes,
                    None => known.insert(scan_outcomes(self.dir, self.wal)?),
                };
                let is_committed = outcomes.is_committed(batch);
                if !is_committed && header.end_offset() > self.report.offsets.end {
                    self.report.uncommitted += u64::from(header.records_count);
                }
                Ok(is_committed)
            }
            Wanted::AllRecords | Wanted::CommittedRecords(_) => Ok(true),
        }
    }

    fn read_records(&mut self, batch: &BatchView<'_>, segment: &OpenSegment, position: u64) -> Result<()> {
        let end = batch.header().end_offset();
        let inflated = match batch.header().compression() {
            Compression::None => None,
            _ => match compression::inflate(batch) {
                Ok(plain) => Some(plain),
                Err(error @ BatchError::Compressed(_)) => {
                    return Err(Error::Unsupported { what: format!("{}: {error}", segment.path.display()) });
                }
                Err(error) => {
                    self.report_in(segment, position, end, error.reason());
                    return Ok(());
                }
            },
        };
        let plain = inflated
            .as_deref()
            .map_or(*batch, |plain| BatchView::parse(plain).expect("decompression produces a valid batch"));
        for record in plain.records_from(self.report.offsets.end) {
            match record {
                _ if self.is_stopped => return Ok(()),
                Ok(record) => {
                    self.report.records += 1;
                    self.is_stopped = (self.callback)(Item::Record(record)).is_break();
                }
                Err(error) => {
                    self.report_in(segment, position, end, error.reason());
                    break;
                }
            }
        }
        Ok(())
    }

    /// Reports the offsets from the end of those scanned so far up to `to` as corrupt, at byte `position` of `segment`.
    fn report_in(&mut self, segment: &OpenSegment, position: u64, to: u64, reason: &'static str) {
        let partition = self.dir.name.clone();
        let path = segment.path.clone();
        self.report_corruption(Corruption { partition, path, position, from: 0, to, reason });
    }

    /// Reports the part of `corruption` that the scan has not passed yet.
    fn report_corruption(&mut self, corruption: Corruption) {
        let from = corruption.from.max(self.report.offsets.end);
        if from < corruption.to {
            self.report.offsets.end = corruption.to;
            self.report_damage(Corruption { from, ..corruption });
        }
    }

    /// Reports what may be lost at the end of the log.
    fn report_tail(&mut self, tail: LogTail) {
        tail.suspect.into_iter().for_each(|corruption| self.report_damage(corruption));
    }

    fn report_damage(&mut self, corruption: Corruption) {
        if let Wanted::Outcomes(outcomes) = self.wanted {
            outcomes.doubt_open(&Arc::new(corruption.clone()), true);
        }
        if !self.is_stopped {
            self.report.damaged += 1;
            self.is_stopped = (self.callback)(Item::Damage(corruption)).is_break();
        }
    }
}

/// Returns the outcomes of all transactions in the partition.
fn scan_outcomes(dir: PartitionDir<'_>, wal: &Arc<WalView>) -> Result<Outcomes> {
    let mut wanted = Wanted::Outcomes(Outcomes::new(0));
    PartitionScan::run(dir, wal, &mut wanted, &mut |_| ControlFlow::Continue(()))?;
    let Wanted::Outcomes(outcomes) = wanted else { unreachable!("a scan does not change what it looks for") };
    Ok(outcomes)
}
