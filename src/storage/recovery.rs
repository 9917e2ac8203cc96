//! Crash recovery of one partition: finds the end of the log, truncates a torn tail and reports corruption (format rule
//! F-17).
//!
//! The scan starts at the recovery point, so its cost does not depend on the length of the log. It reads with `read_at`
//! instead of the memory map, so that a bad sector causes an I/O error and not SIGBUS.
//!
//! - *Before the recovery point*, everything was fsynced. Invalid data there is corruption and is never truncated.
//! - *After the recovery point*, the first invalid frame starts the torn tail. The tail is durably
//!   [truncated](crate::storage::truncation) before any append or read. Otherwise a new frame could make an old one
//!   reachable again, or a later power failure could lose records that were already read.
//! - *Entries of the shared write-ahead log* that lie after the recovery point are written back before the scan. After a
//!   process crash that is skipped if the segments turn out to have all of them. An entry also proves that the records
//!   before it were durable, so invalid data there is corruption.
//! - *If the end of the log is lost*, and the corruption policy allows it, the log continues at an offset that cannot
//!   have been used. The gap is [recorded](crate::storage::losses).
//! - *An unchanged boot ID* suggests that only the process crashed, but does not prove it: a detached volume or a
//!   restored snapshot also loses the page cache. Recovery therefore runs the same scan, and assumes a power failure if
//!   it finds signs of a lost write. With an unchanged boot ID, an invalid frame that does not look like a lost write
//!   counts as corruption.
//!
//! The rules for invalid data are in [`verdict`](crate::storage::verdict), which readers of the files share.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::config::OnCorruption;
use crate::common::error::{Corruption, Error, Result, is_full};
use crate::common::sorted::CompactSort;
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::Fs;
use crate::storage::control_file::{Control, ControlFile, Owner, RecoveryPoint, ShutdownState};
use crate::storage::file_name::{CONTROL, FileName};
use crate::storage::losses::{self, Losses, LostTail};
use crate::storage::quarantine::Quarantine;
use crate::storage::scanner::{FrameScanner, has_bytes};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, HeaderError, VERSION_SUPPORTED};
use crate::storage::segment::writer::Tail;
use crate::storage::shared_log::reader::PartitionEntries;
use crate::storage::shared_log::redo::Redo;
use crate::storage::truncation::{QuarantinedTail, Truncation};
use crate::storage::verdict::Shutdown;
use crate::storage::view::{
    Absence, Found, FramePosition, LogTail, NO_FILES, OFFSETS_MAX, OpenSegment, Opened, PartitionDir, PartitionView,
    WalkEnd,
};

/// The partition directory and settings that recovery works with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecoveryContext<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) dir: &'a Path,
    pub(crate) owner: Owner,
    /// The partition's name, for errors and reports.
    pub(crate) partition: &'a TopicPartition,
    pub(crate) on_damage: OnCorruption,
    pub(crate) quarantine: &'a Quarantine,
    /// The free space, in bytes, that must remain on the file system after a file is copied to the quarantine
    /// directory.
    pub(crate) min_free: u64,
    /// Whether the partition is being created, so that an empty directory is expected.
    pub(crate) is_new: bool,
    /// What the shared write-ahead log has, and may have lost, of the partition.
    pub(crate) wal: &'a PartitionEntries,
}

/// Report of how a partition was last shut down and what recovery did when opening it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The partition that was recovered.
    pub partition: TopicPartition,
    /// How the partition was last shut down.
    pub ended: ShutdownKind,
    /// The log end offset after recovery: the offset after the last record.
    pub end_offset: Offset,
    /// The point at which the log was truncated, if it was: the first invalid frame in the part that was not known to
    /// be fsynced.
    pub torn: Option<TornTail>,
    /// Valid batches that followed the truncation point, and the files in which they were saved.
    pub quarantined: Vec<QuarantinedTail>,
    /// Corrupt ranges that were skipped, as the broker's [`OnCorruption`] policy allows.
    pub skipped: Vec<Corruption>,
    /// Corrupt ranges that were left in the log under [`OnCorruption::Refuse`]. A reader that reaches one gets an
    /// error. Recovery reads only the end of the log, so this list may be incomplete.
    pub corrupt: Vec<Corruption>,
    /// Files that were missing or unusable, and whose content was rebuilt from the segments.
    pub rebuilt: Vec<PathBuf>,
    /// Segments that are kept but not read; see [`Alert::SegmentsIgnored`](crate::Alert::SegmentsIgnored).
    pub ignored: Vec<PathBuf>,
}

/// The way in which a partition was last shut down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ShutdownKind {
    /// The partition is new and has not been opened before.
    New,
    /// The partition was closed cleanly.
    Closed,
    /// The process exited or crashed without closing the partition, but the machine kept running.
    ProcessDied,
    /// The machine restarted while the partition was open, or unsynced writes were lost in another way, such as a
    /// detached volume.
    MachineDied,
    /// The partition had failed after a write or fsync error. Recovery bypassed the page cache and reread the unsynced
    /// part of the log from disk.
    #[doc(alias = "PartitionFailed")]
    Fenced,
}

/// An incompletely written end of a log that recovery truncated.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TornTail {
    /// The segment file that was truncated.
    pub path: PathBuf,
    /// The byte position of the truncation in that file.
    pub position: u64,
    /// The reason why the first truncated frame was invalid.
    pub reason: &'static str,
    /// The number of later segments that were removed entirely.
    pub segments_removed: usize,
}

/// The state of a partition after recovery, ready for reads and appends.
#[derive(Debug)]
pub(crate) struct Recovered {
    /// Base offsets of the segments, in order.
    pub(crate) bases: Vec<Offset>,
    /// The last segment, in which appends resume, or `None` if that segment is sealed.
    pub(crate) tail: Option<Tail>,
    pub(crate) log_start: Offset,
    pub(crate) end_offset: Offset,
    /// The position up to which the log is durable.
    pub(crate) durable: RecoveryPoint,
    /// The end of the log: the offset, segment and byte position at which the next batch will be written.
    pub(crate) end: RecoveryPoint,
    pub(crate) checkpoint: ControlFile,
    /// Whether this recovery has already durably marked the log as open in the control file.
    pub(crate) is_marked_open: bool,
    /// The sequence numbers of the existing preallocated segment files.
    pub(crate) preallocated: Vec<u64>,
    /// The offsets that this and earlier recoveries have skipped at the end of the log.
    pub(crate) losses: Losses,
    /// Whether the disk was too full to add this recovery's loss to the `losses` file.
    pub(crate) has_unrecorded_loss: bool,
    /// Whether lost writes explain everything that was truncated, so that nothing suggests the loss of a durable record.
    pub(crate) is_tail_unsynced: bool,
    pub(crate) report: RecoveryReport,
}

/// Opens a partition's directory and recovers it from a crash, if there was one.
pub(crate) fn recover(site: RecoveryContext<'_>) -> Result<Recovered> {
    let RecoveryContext { fs, dir, .. } = site;
    let boot_id = fs.boot_id().map_err(|e| Error::io("read the boot id for", dir, e))?;
    let (mut checkpoint, control) = ControlFile::open(fs, dir, site.owner)?;
    let mut listing = list(site)?;
    listing.finish_compaction(site)?;
    let Listing { mut bases, preallocated: spares, indexes, has_snapshot, has_losses, .. } = listing;
    let losses = if has_losses { Losses::read(fs, dir, site.owner)? } else { Losses::default() };
    let partition = PartitionDir { fs, path: dir, owner: site.owner, name: site.partition };
    let mut view = PartitionView::of(partition, control, losses, &bases, boot_id);
    let is_rebuilt = control.is_none() && !view.is_lost;
    let ended = match view.bounds.shutdown {
        Shutdown::Unknown if view.is_lost => ShutdownKind::New,
        Shutdown::Unknown | Shutdown::Reboot => ShutdownKind::MachineDied,
        Shutdown::Clean => ShutdownKind::Closed,
        Shutdown::SameBoot => ShutdownKind::ProcessDied,
        Shutdown::Failed => ShutdownKind::Fenced,
    };
    let log_start = view.bounds.log_start;
    let recovery_point = view.bounds.point;
    let mut control = control.unwrap_or(Control {
        log_start,
        recovery_point,
        boot_id,
        left: ShutdownState::Open,
        shared_log_run: None,
    });
    let restored = restored_segments(&view, dir, &bases)?;
    bases.retain(|base| restored.binary_search(base).is_err());
    let ignored = restored.into_iter().map(|base| FileName::Segment(base).path(dir)).collect();
    if is_before_start(&control, &bases) {
        // Make the log start offset durable first. It may be only in the page cache, and after a power failure the log
        // would then start in segments that were deleted.
        let is_noted = seeded_bug!("recovery_drops_before_noted")
            || unless_full(checkpoint.write(&control).and_then(|()| checkpoint.sync()))
                .map_err(|e| Error::io("write the control file of", dir, e))?;
        while is_before_start(&control, &bases) {
            let base = bases.remove(0);
            // If the start offset could not be persisted, leave the file for the next open to remove.
            if is_noted {
                remove_segment(site, base)?;
            }
        }
    }
    control.recovery_point = view.losses.advance(past_dropped(&control, &bases, ended));
    view.bounds.point = control.recovery_point;
    let is_replayed = ended != ShutdownKind::New && !seeded_bug!("wal_not_replayed");
    let redo = Redo::after(if is_replayed { &site.wal.entries } else { &[] }, control.recovery_point);
    // Entries after the recorded end of a closed log show that the control file is an outdated version.
    let ended = if ended == ShutdownKind::Closed && redo.end_offset() > 0 { ShutdownKind::MachineDied } else { ended };
    if ended != ShutdownKind::ProcessDied {
        redo.apply(fs, dir, &mut bases)?;
    }
    let acked_end = if seeded_bug!("wal_gap_reused") { 0 } else { redo.end_offset() };
    let mut scan = |ended, bases: &[Offset]| {
        // Until the entries are replayed, a gap before them is no sign of corruption.
        view.bounds.acked_end = if ended == ShutdownKind::ProcessDied { 0 } else { acked_end };
        view.set_segments(bases.iter().map(|base| (*base, FileName::Segment(*base).path(dir))).collect());
        LogScan::through(site, &view, ended)
    };
    let mut walk = scan(ended, &bases)?;
    if ended == ShutdownKind::ProcessDied && walk.is_corrupt_before(redo.end_offset()) {
        redo.apply(fs, dir, &mut bases)?;
        walk = scan(ended, &bases)?;
    }
    if walk.ended == ShutdownKind::ProcessDied
        && (walk.end.offset < redo.end_offset() || walk.has_lost_writes(&bases)?)
    {
        // No boot has the ID 0. If this recovery is interrupted, the next one must not trust the page cache either.
        control.boot_id = 0;
        unless_full(checkpoint.write(&control)).map_err(|e| Error::io("write the control file of", dir, e))?;
        redo.apply(fs, dir, &mut bases)?;
        walk = scan(ShutdownKind::MachineDied, &bases)?;
    }
    walk.check_end(site.wal.lost_tail(&control))?;
    let keep = walk.count_kept(&bases);
    let LogScan { ended, end, tail, stop, skipped, corrupt, lost_end, .. } = walk;
    let reason = stop.as_ref().map(|stop| stop.reason);
    let report = RecoveryReport {
        partition: site.partition.clone(),
        ended,
        end_offset: end.offset,
        torn: None,
        quarantined: Vec::new(),
        skipped,
        corrupt,
        rebuilt: is_rebuilt.then(|| dir.join(CONTROL)).into_iter().collect(),
        ignored,
    };
    let mut recovered = Recovered {
        bases,
        tail,
        log_start: control.log_start,
        end_offset: end.offset,
        durable: control.recovery_point,
        end,
        checkpoint,
        is_marked_open: false,
        preallocated: spares,
        losses: view.losses,
        has_unrecorded_loss: false,
        is_tail_unsynced: view.bounds.shutdown.has_lost_cache() && stop.is_none_or(|stop| stop.suspect.is_none()),
        report,
    };
    if ended != ShutdownKind::Closed && recovered.tail.is_some() && indexes.contains(&end.segment) {
        // An index is written only after its segment was sealed and fsynced, so no lost write explains a cut in it. The
        // segment is now active again.
        recovered.is_tail_unsynced = false;
        remove(site, FileName::Index(end.segment))?;
    }
    if recovered.checkpoint.has_producers && !has_snapshot {
        recovered.replace_snapshots(site)?;
    }
    recovered.checkpoint.has_producers |= has_snapshot;
    if let Some(lost) = lost_end {
        recovered.remove_preallocated(site)?;
        recovered.truncate(site, keep, reason)?;
        recovered.skip(site, lost, control)?;
        recovered.settle(site, control, boot_id)?;
        return Ok(recovered);
    }
    match ended {
        // After a clean shutdown there is nothing to truncate, except possibly a segment that was created but never
        // written.
        ShutdownKind::Closed if keep == recovered.bases.len() => {}
        ShutdownKind::Closed => recovered.truncate(site, keep, reason)?,
        // All data is still in the page cache. The log's first fsync makes it durable; see `Flush::settle`.
        ShutdownKind::ProcessDied => {
            recovered.remove_used_preallocated(site)?;
            recovered.truncate(site, keep, reason)?;
            if let Some((tail, torn)) = recovered.tail.as_ref().zip(recovered.report.torn.as_ref()) {
                tail.file.sync_data().map_err(|e| Error::io("sync", &torn.path, e))?;
            }
        }
        ShutdownKind::New | ShutdownKind::MachineDied | ShutdownKind::Fenced => {
            if !seeded_bug!("spare_reused") {
                recovered.remove_preallocated(site)?;
            }
            recovered.truncate(site, keep, reason)?;
            recovered.settle(site, control, boot_id)?;
        }
    }
    Ok(recovered)
}

/// Converts the result of a write: returns `true` if it succeeded and `false` if the disk is full, and passes on other
/// errors. A full copy-on-write file system rejects even overwrites, and the log must stay readable there.
fn unless_full(written: io::Result<()>) -> io::Result<bool> {
    written.map(|()| true).or_else(|error| if is_full(&error) { Ok(false) } else { Err(error) })
}

#[derive(Default)]
struct Listing {
    bases: Vec<Offset>,
    preallocated: Vec<u64>,
    /// Base offsets of the index files.
    indexes: Vec<Offset>,
    /// Base offsets of compaction outputs that were still being written.
    cleaned: Vec<Offset>,
    /// Base offsets of finished compaction outputs that have not yet replaced their input segments.
    swaps: Vec<Offset>,
    /// Whether the directory contains a producer snapshot.
    has_snapshot: bool,
    has_losses: bool,
}

fn list(site: RecoveryContext<'_>) -> Result<Listing> {
    let names = site.fs.list(site.dir).map_err(|e| Error::io("list", site.dir, e))?;
    let mut listing = Listing::default();
    for name in names {
        match FileName::parse(&name) {
            Some(FileName::Segment(base)) => listing.bases.push(base),
            Some(FileName::Preallocated(number)) => listing.preallocated.push(number),
            Some(FileName::Cleaned(base)) => listing.cleaned.push(base),
            Some(FileName::Swap(base)) => listing.swaps.push(base),
            Some(FileName::Producers(_)) => listing.has_snapshot = true,
            Some(FileName::Index(base)) => listing.indexes.push(base),
            None => listing.has_losses |= name == losses::FILE,
        }
    }
    listing.swaps.compact_sort();
    listing.bases.compact_sort();
    listing.preallocated.compact_sort();
    Ok(listing)
}

impl Listing {
    /// Completes an interrupted compaction: deletes unfinished outputs and swaps in finished ones (format rule F-22).
    fn finish_compaction(&mut self, site: RecoveryContext<'_>) -> Result<()> {
        for base in self.cleaned.drain(..) {
            remove(site, FileName::Cleaned(base))?;
        }
        for base in std::mem::take(&mut self.swaps) {
            self.finish_swap(site, base)?;
        }
        Ok(())
    }

    fn finish_swap(&mut self, site: RecoveryContext<'_>, base: Offset) -> Result<()> {
        let swap = FileName::Swap(base).path(site.dir);
        let header = || Header::read(&*site.fs.open_read(&swap)?, base, site.owner);
        let covers = match header().map_err(|e| Error::io("read", &swap, e))? {
            Err(HeaderError::Version(found)) => {
                return Err(Error::UnsupportedVersion { path: swap, found, supported: VERSION_SUPPORTED });
            }
            Ok(Header { compacted: Some(compacted), .. }) => Some(compacted.end_offset),
            // The swap file was durable, so it is corrupt. Prefer the original segment if it still exists. Otherwise
            // install the corrupt file, so that readers report the corruption.
            Ok(_) | Err(HeaderError::Damaged(_)) if self.bases.contains(&base) => None,
            Ok(_) | Err(HeaderError::Damaged(_)) => Some(base),
        };
        let Some(end) = covers else {
            // The swap file may hold the only copy of segments that were already removed. If it cannot be copied to the
            // quarantine, keep it here under another name.
            let is_saved = site.quarantine.save_tail(site.fs, &swap, 0).is_ok();
            let kept = swap.with_extension(format!("swap.cut.{:x}", site.fs.random()));
            return match is_saved {
                true => remove(site, FileName::Swap(base)),
                false => site.fs.rename(&swap, &kept).map_err(|e| Error::io("rename", &swap, e)),
            };
        };
        // Make the swap file's directory entry durable before removing any segment that it replaces.
        sync_dir(site)?;
        let covered = self.bases.partition_point(|other| *other <= base)..self.bases.partition_point(|b| *b < end);
        if !covered.is_empty() && !seeded_bug!("compaction_keeps_covered") {
            for covered in self.bases.drain(covered) {
                remove_segment(site, covered)?;
            }
            // Make the removals durable before the rename. Only the `.swap` name shows that the segments are obsolete,
            // should they reappear after a power failure.
            sync_dir(site)?;
        }
        let place = FileName::Segment(base).path(site.dir);
        site.fs.rename(&swap, &place).map_err(|e| Error::io("rename", &swap, e))?;
        if let Err(at) = self.bases.binary_search(&base) {
            self.bases.insert(at, base);
        }
        Ok(())
    }
}

/// Returns those of the segments at `bases`, in the directory `dir`, that were restored after the log start offset had
/// passed their skipped loss. They are not read, but must not be removed, because they may be the only copy.
pub(crate) fn restored_segments(view: &PartitionView<'_>, dir: &Path, bases: &[Offset]) -> Result<Vec<Offset>> {
    let Some(control) = &view.control else { return Ok(Vec::new()) };
    let has_lost_batch = |base: Offset, next_base: Offset| -> Result<bool> {
        if view.losses.count_within(base..next_base) == 0 {
            return Ok(false);
        }
        let Opened::Segment(segment) = view.open_segment(base, FileName::Segment(base).path(dir))? else {
            return Ok(false);
        };
        let found = segment.scanner().has_batch(|offsets| view.losses.count_within(offsets) > 0);
        found.map_err(|e| segment.unreadable(e))
    };
    let mut restored = Vec::new();
    for at in (0..bases.len()).take_while(|at| is_before_start(control, &bases[*at..])) {
        let next_base = bases.get(at + 1).copied().unwrap_or(control.log_start);
        if view.losses.is_released_mark(control.log_start) || has_lost_batch(bases[at], next_base)? {
            restored.push(bases[at]);
        }
    }
    Ok(restored)
}

/// Returns whether the first segment lies entirely before the log start offset. That happens when its deletion was
/// interrupted or was undone by a power failure.
fn is_before_start(control: &Control, bases: &[Offset]) -> bool {
    match bases {
        [_, next, ..] if *next <= control.log_start => true,
        [first, ..] => is_point_dropped(control, bases) && *first < control.recovery_point.segment,
        [] => false,
    }
}

/// Returns whether the segment that contains the recovery point (the last position known to be fsynced) has been
/// deleted. `bases` holds the base offsets of the existing segments.
fn is_point_dropped(control: &Control, bases: &[Offset]) -> bool {
    let point = control.recovery_point;
    point.offset <= control.log_start && !bases.contains(&point.segment) && !seeded_bug!("recovery_point_dropped")
}

/// Returns the recovery point, or the start of the log if the recovery point's segment has been deleted.
///
/// In that case all synced data was deleted, and the remainder was not synced. After a power failure even the directory
/// entry of the next segment may be missing.
fn past_dropped(control: &Control, bases: &[Offset], ended: ShutdownKind) -> RecoveryPoint {
    if !is_point_dropped(control, bases) {
        return control.recovery_point;
    }
    let base = match bases.first() {
        Some(first) if *first <= control.log_start => *first,
        _ if !matches!(ended, ShutdownKind::Closed | ShutdownKind::New) => control.log_start,
        _ => return control.recovery_point,
    };
    RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME }
}

fn remove_segment(site: RecoveryContext<'_>, base: Offset) -> Result<()> {
    remove(site, FileName::Index(base))?;
    remove(site, FileName::Segment(base))
}

/// Removes the file `name` from the partition's directory. A missing file is not an error.
fn remove(site: RecoveryContext<'_>, name: FileName) -> Result<()> {
    let path = name.path(site.dir);
    match site.fs.remove(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", &path, error)),
        _ => Ok(()),
    }
}

fn sync_dir(site: RecoveryContext<'_>) -> Result<()> {
    if seeded_bug!("no_directory_sync") {
        return Ok(());
    }
    site.fs.sync_dir(site.dir).map_err(|e| Error::io("sync", site.dir, e))
}

impl Recovered {
    /// Creates an empty file in place of the lost producer snapshots. The file needs no disk space and is not a valid
    /// snapshot, so it forces producer state to be rebuilt from the start of the log (format rule F-20).
    fn replace_snapshots(&mut self, site: RecoveryContext<'_>) -> Result<()> {
        let path = FileName::Producers(self.log_start).path(site.dir);
        site.fs.create(&path).map_err(|e| Error::io("create", &path, e))?;
        self.report.rebuilt.push(path);
        Ok(())
    }

    /// Removes the preallocated files that already have a segment header. Such a file may be a used segment whose
    /// rename was lost, even if the machine has not rebooted. [`remove_preallocated`](Self::remove_preallocated)
    /// explains why it must not be reused.
    fn remove_used_preallocated(&mut self, site: RecoveryContext<'_>) -> Result<()> {
        for number in std::mem::take(&mut self.preallocated) {
            let path = FileName::Preallocated(number).path(site.dir);
            let is_used = || has_bytes(&*site.fs.open_read(&path)?, 0, FIRST_FRAME);
            if is_used().map_err(|e| Error::io("read", &path, e))? {
                remove(site, FileName::Preallocated(number))?;
                sync_dir(site)?;
            } else {
                self.preallocated.push(number);
            }
        }
        Ok(())
    }

    /// Removes all preallocated files.
    ///
    /// After a power failure, such a file may really be a segment that holds frames, because its rename was lost.
    /// Reusing it is unsafe: only a new header invalidates the old frames, and a second power failure could persist the
    /// rename but lose that header.
    fn remove_preallocated(&mut self, site: RecoveryContext<'_>) -> Result<()> {
        for number in self.preallocated.drain(..) {
            let path = FileName::Preallocated(number).path(site.dir);
            site.fs.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        Ok(())
    }

    /// Moves the end of the log past the `lost` offsets, and records them. `before` is the control file's state from before
    /// recovery.
    ///
    /// A full disk is no error. The open log then writes both files before its first append, and pins the damaged files
    /// of the shared log until the record is durable.
    fn skip(&mut self, site: RecoveryContext<'_>, lost: Range<Offset>, before: Control) -> Result<()> {
        if let Some(tail) = &self.tail {
            let path = FileName::Segment(tail.header.base_offset).path(site.dir);
            unless_full(Truncation::seal(tail)).map_err(|e| Error::io("seal", path, e))?;
        }
        // The record moves the recovery point, so the log must be durable first.
        self.sync_or_fail(site, before)?;
        self.losses.add(lost);
        let written = self.losses.write(site.fs, site.dir, site.owner);
        let is_recorded = unless_full(written).map_err(|e| Error::io("record the skipped offsets in", site.dir, e))?;
        self.has_unrecorded_loss = !is_recorded;
        self.tail = None;
        self.end = RecoveryPoint { offset: self.end_offset, segment: self.end_offset, position: FIRST_FRAME };
        Ok(())
    }

    /// Fsyncs the log from the recovery point in `before` on. After an error, marks the log as failed, so that the next open
    /// does not trust the page cache.
    fn sync_or_fail(&mut self, site: RecoveryContext<'_>, before: Control) -> Result<()> {
        let synced = self.sync(site, before.recovery_point.segment);
        synced.inspect_err(|_| _ = self.checkpoint.write(&Control { left: ShutdownState::Fenced, ..before }))
    }

    /// Fsyncs the recovered log and advances the recovery point in the control file, before any record is read.
    /// `before` is the control file's state from before recovery.
    fn settle(&mut self, site: RecoveryContext<'_>, before: Control, boot_id: u128) -> Result<()> {
        // Only Linux has a boot ID. Elsewhere, what looks like a reboot may be a crash that left the records in the page cache.
        if !(self.report.ended == ShutdownKind::MachineDied && seeded_bug!("macos_reboot_believed")) {
            self.sync_or_fail(site, before)?;
        }
        self.durable = self.end;
        let control = Control {
            log_start: self.log_start,
            recovery_point: self.durable,
            boot_id,
            left: ShutdownState::Open,
            shared_log_run: None,
        };
        let noted = self.checkpoint.write(&control).and_then(|()| self.checkpoint.sync());
        // An old control file will do until the first append, but a new partition must have one.
        let noted = if self.report.ended == ShutdownKind::New { noted.map(|()| true) } else { unless_full(noted) };
        self.is_marked_open = noted.map_err(|e| Error::io("write", site.dir.join(CONTROL), e))?;
        Ok(())
    }

    /// Fsyncs the segments with a base offset of at least `from`, and then the directory.
    fn sync(&self, site: RecoveryContext<'_>, from: Offset) -> Result<()> {
        for base in self.bases.iter().filter(|base| **base >= from) {
            let path = FileName::Segment(*base).path(site.dir);
            let sync = || match &self.tail {
                Some(tail) if tail.header.base_offset == *base => tail.file.sync_data(),
                _ => site.fs.open(&path)?.sync_data(),
            };
            sync().map_err(|e| Error::io("sync", &path, e))?;
        }
        sync_dir(site)
    }

    /// Truncates the log after the last valid frame: removes all but the first `keep` segments and clears the rest of
    /// the last one. The caller must fsync that segment. `reason` says why the next frame was invalid, for the recovery
    /// report.
    ///
    /// If the old bytes remained, a power failure could make them reappear after newly appended frames.
    fn truncate(&mut self, site: RecoveryContext<'_>, keep: usize, reason: Option<&'static str>) -> Result<()> {
        let RecoveryContext { fs, dir, owner, quarantine, min_free, .. } = site;
        let mut truncation =
            Truncation { fs, dir, owner, quarantine, min_free, saved: Vec::new(), has_removed_synced: false };
        let before = self.bases.len();
        // Remove the last segment first, so that an interruption leaves no gap in the log.
        self.bases.drain(keep..).rev().try_for_each(|base| truncation.remove_segment(base))?;
        let had_bytes = self.tail.as_mut().map_or(Ok(false), |tail| truncation.clear_tail(tail))?;
        // An empty segment cannot be sealed, because the next segment would have the same file name.
        if let Some(empty) = self.tail.take_if(|tail| tail.is_frozen && tail.end_offset == tail.header.base_offset) {
            truncation.saved.pop_if(|saved| saved.path == FileName::Segment(empty.end_offset).path(dir));
            truncation.remove_segment(empty.end_offset)?;
            self.bases.pop();
        }
        let segments_removed = before - self.bases.len();
        if segments_removed > 0 {
            sync_dir(site)?;
        }
        let is_loss = match self.report.ended {
            ShutdownKind::Closed => !truncation.saved.is_empty(),
            _ => had_bytes || segments_removed > 0,
        };
        self.report.torn = is_loss.then(|| TornTail {
            path: FileName::Segment(self.end.segment).path(dir),
            position: self.end.position,
            reason: reason.unwrap_or("the next segment does not start at the expected offset"),
            segments_removed,
        });
        self.is_tail_unsynced &= !truncation.has_removed_synced;
        self.report.quarantined = truncation.saved.into_iter().rev().collect();
        Ok(())
    }
}

/// Recovery's scan of a log, from the last position known to be fsynced (the recovery point) to the end.
struct LogScan<'a> {
    site: RecoveryContext<'a>,
    ended: ShutdownKind,
    end: RecoveryPoint,
    /// The last segment, if appends can resume in it.
    tail: Option<Tail>,
    /// The base offset of the last segment that stays in the log.
    last_kept: Option<Offset>,
    /// What the scan has found at the end of the log, unless that is a clean close or a loss.
    stop: Option<LogTail>,
    /// The offsets that were skipped at the end of the log.
    lost_end: Option<Range<Offset>>,
    skipped: Vec<Corruption>,
    corrupt: Vec<Corruption>,
}

impl<'a> LogScan<'a> {
    /// Scans the log from the recovery point of `view` to its end, without modifying any segment.
    fn through(site: RecoveryContext<'a>, view: &PartitionView<'_>, ended: ShutdownKind) -> Result<Self> {
        let end = view.bounds.point;
        // Drop the page cache, because pages whose fsync failed look valid but will never reach the disk. After a
        // reboot, an earlier recovery attempt may have left such pages. The scan then reads from disk. Dirty pages are
        // not dropped.
        if matches!(ended, ShutdownKind::Fenced | ShutdownKind::MachineDied) && !seeded_bug!("cache_believed") {
            for (_, path) in view.segments()?.range(end.segment..) {
                let forget = || -> io::Result<()> { site.fs.open(path)?.forget_cache() };
                forget().map_err(|e| Error::io("drop the cache of", path, e))?;
            }
        }
        let last_kept = end.segment.checked_sub(1);
        let mut walk = Self {
            site,
            ended,
            end,
            tail: Default::default(),
            last_kept,
            stop: Default::default(),
            lost_end: Default::default(),
            skipped: Vec::new(),
            corrupt: Vec::new(),
        };
        match ended {
            ShutdownKind::New if site.is_new => {}
            ShutdownKind::New => {
                let partition = site.partition.clone();
                let path = site.dir.into();
                let to = end.offset.saturating_add(OFFSETS_MAX);
                let reason = NO_FILES;
                walk.lose_end(Corruption { partition, path, position: 0, from: 0, to, reason })?;
            }
            _ => walk.run(view)?,
        }
        Ok(walk)
    }

    fn run(&mut self, view: &PartitionView<'_>) -> Result<()> {
        // The offset at which the next segment must start.
        let mut base = self.end.segment;
        loop {
            let listed = view.segments()?.get(&base).filter(|_| Some(base) > self.last_kept);
            if listed.is_some() && self.end.segment != base {
                self.end = RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME };
            }
            let open = |path: &PathBuf| {
                let file = self.site.fs.open(path).map_err(|e| Error::io("open", path, e))?;
                view.check_segment(base, path.clone(), file)
            };
            let invalid = match listed.map(open).transpose()? {
                Some(Opened::Segment(segment)) if segment.as_truncated().is_none() => {
                    self.last_kept = Some(base);
                    if !self.scan_segment(view, segment)? {
                        return Ok(());
                    }
                    base = self.end.offset;
                    continue;
                }
                Some(Opened::Segment(segment)) => segment.as_truncated(),
                Some(Opened::Invalid(invalid)) => Some(invalid),
                Some(Opened::Missing) | None => None,
            };
            let lost = match view.explain_absence(base, invalid.as_ref())? {
                Absence::Corrupt(lost) => lost,
                Absence::Tail(stop) => {
                    self.stop = Some(stop);
                    return Ok(());
                }
                Absence::Deleted => unreachable!("only the broker that holds the lock deletes records"),
            };
            if view.base_after(lost.from)?.is_none() {
                self.last_kept = Some(Offset::MAX);
                let is_end_known = self.ended == ShutdownKind::Closed;
                let to = if is_end_known { lost.to } else { lost.to.max(base.saturating_add(OFFSETS_MAX)) };
                return self.lose_end(Corruption { to, ..lost });
            }
            base = lost.to;
            self.last_kept = Some(lost.to - 1);
            self.apply_policy(lost)?;
        }
    }

    /// Scans `segment` from the end found so far. Returns whether the log may continue in another segment.
    fn scan_segment(&mut self, view: &PartitionView<'_>, segment: OpenSegment) -> Result<bool> {
        let is_last = view.base_after(segment.key.base_offset)?.is_none();
        let mut at = FramePosition { position: self.end.position, offset: self.end.offset };
        if let Some(compacted) = segment.header.compacted {
            // A compacted segment was fsynced before it was renamed, so it has no torn tail and needs no scan. Readers
            // detect and report any corruption in it.
            self.end.offset = at.offset.max(compacted.end_offset);
            self.end.position = segment.size;
            return Ok(true);
        }
        if self.ended == ShutdownKind::Closed {
            let is_full = !segment.has_room_at(at.position);
            let next = (!is_full).then(|| segment.scanner().span(at.position)).transpose();
            match next.map_err(|e| segment.unreadable(e))? {
                // Old frames may follow a pad frame, so never append over one.
                None | Some(Ok(None)) if is_last => return Ok(false),
                Some(Err(_)) if is_last => {
                    self.resume_in(segment);
                    return Ok(false);
                }
                // Data follows the recorded end, so the control file is an outdated version.
                _ => self.ended = ShutdownKind::MachineDied,
            }
        }
        let mut corrupt = Vec::new();
        let end = view.walk(&segment, &mut at, &mut |found| {
            if let Found::Corrupt(corruption) = found {
                corrupt.push(corruption);
            }
            Ok(true)
        })?;
        self.end.offset = at.offset;
        self.end.position = at.position;
        let lost_end = corrupt.pop_if(|last| is_last && last.to == at.offset);
        for corruption in corrupt {
            // The end of the log is known, so the partition opens under every policy. Readers that reach the range may
            // then get an error.
            match self.apply_policy(corruption) {
                Err(Error::Damaged(damage)) => self.corrupt.push(Corruption::clone(&damage)),
                skipped => skipped?,
            }
        }
        match (lost_end, end) {
            (Some(lost), _) => self.lose_end(lost).map(|()| false),
            (None, WalkEnd::Tail(stop)) => {
                self.stop = Some(stop);
                self.resume_in(segment);
                Ok(false)
            }
            (None, _) => Ok(true),
        }
    }

    /// Makes appends resume at the end of the log, which is in this segment.
    fn resume_in(&mut self, OpenSegment { header, file, .. }: OpenSegment) {
        let RecoveryPoint { offset, position, .. } = self.end;
        self.tail = Some(Tail { header, file, position, end_offset: offset, is_frozen: false, is_clear: false });
    }

    /// Handles acked records that may be missing after the end of the finished scan.
    fn check_end(&mut self, lost_tail: Option<LostTail>) -> Result<()> {
        let is_cache_lost = matches!(self.ended, ShutdownKind::MachineDied | ShutdownKind::Fenced);
        // If the last segment is lost, the log has already skipped all the offsets that it can have had.
        let lost = lost_tail.filter(|_| is_cache_lost && self.lost_end.is_none());
        lost.map_or(Ok(()), |lost| self.lose_end(lost.after(self.site.partition, self.end.offset)))
    }

    /// Returns how many of the segments at `bases` stay in the log.
    fn count_kept(&self, bases: &[Offset]) -> usize {
        bases.partition_point(|base| Some(*base) <= self.last_kept)
    }

    /// Returns whether the scan has passed corrupt records below `offset`.
    fn is_corrupt_before(&self, offset: Offset) -> bool {
        self.skipped.iter().chain(&self.corrupt).any(|corruption| corruption.from < offset)
    }

    /// Returns whether one of the segments at `bases`, or a valid batch, follows the point at which the scan ended. That
    /// indicates lost writes, which a process crash alone cannot cause.
    fn has_lost_writes(&mut self, bases: &[Offset]) -> Result<bool> {
        if self.count_kept(bases) < bases.len() {
            return Ok(true);
        }
        let Some(Tail { header, file, position, is_clear, .. }) = &mut self.tail else { return Ok(false) };
        let path = FileName::Segment(header.base_offset).path(self.site.dir);
        let unreadable = |e| Error::io("read", &path, e);
        *is_clear = !has_bytes(&**file, *position, header.bytes).map_err(unreadable)?;
        Ok(!*is_clear && FrameScanner::new(&**file, header).valid_offsets(*position).map_err(unreadable)?.is_some())
    }

    /// Applies the corruption policy to offsets at the end of the log, and continues the log after them.
    fn lose_end(&mut self, lost: Corruption) -> Result<()> {
        self.lost_end = Some(lost.from..lost.to);
        self.end.offset = lost.to;
        self.apply_policy(lost)
    }

    /// Skips corrupt offsets or returns an error, as the broker's corruption policy says.
    fn apply_policy(&mut self, damage: Corruption) -> Result<()> {
        match self.site.on_damage {
            OnCorruption::Refuse => return Err(Error::Damaged(Arc::new(damage))),
            OnCorruption::Quarantine => self.site.quarantine.save_copy(self.site.fs, &damage.path),
            OnCorruption::Skip => {}
        }
        self.skipped.push(damage);
        Ok(())
    }
}
