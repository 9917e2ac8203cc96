//! What a crash left: where the log ends, what is cut, and when that is refused (F-17).
//!
//! The walk begins at the recovery point, so it does not depend on how long the log is. It reads with `read_at`, not
//! through the map: a bad sector is then an error, not a signal.
//!
//! - *Before the recovery point* everything was synced. What is invalid there is corruption, and is never cut.
//! - *Behind it*, the first invalid frame is the torn tail. It and everything behind it is
//!   [truncated](crate::storage::truncation), durably, before anything is appended or read: otherwise a later frame could
//!   make an old one reachable again, or a later power cut take back what was read.
//! - *The same boot id* suggests that only the process died, but does not prove it: a detached volume or a restored
//!   snapshot loses the page cache too. So the walk is the same, and signs of a lost write make it count as a power cut.
//!   Only an invalid frame that does not look like a lost write counts as corruption then.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::config::{OnDamage, SEGMENT_BYTES_MAX};
use crate::common::error::{Damage, Error, Result, is_full};
use crate::common::types::{Offset, TopicPartition};
use crate::platform::fs::{File, Fs};
use crate::storage::control_file::{Checkpoint, Control, Left, Owner, RecoveryPoint};
use crate::storage::file_name::{CONTROL, FileName};
use crate::storage::frame::HEAD_LEN;
use crate::storage::quarantine::Quarantine;
use crate::storage::scanner::{Window, has_bytes};
use crate::storage::segment::FIRST_FRAME;
use crate::storage::segment::header::{Header, NoHeader, VERSION_SUPPORTED};
use crate::storage::segment::writer::Tail;
use crate::storage::truncation::{QuarantinedTail, Truncation};

/// What recovery works on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) dir: &'a Path,
    pub(crate) owner: Owner,
    /// For errors and reports.
    pub(crate) partition: &'a TopicPartition,
    pub(crate) on_damage: OnDamage,
    pub(crate) quarantine: &'a Quarantine,
    /// Bytes that copies in the quarantine must leave free.
    pub(crate) min_free: u64,
    /// Nothing is expected to be there.
    pub(crate) is_new: bool,
}

/// How the last session of a partition ended, and what was done about it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecoveryReport {
    /// The partition.
    pub partition: TopicPartition,
    /// How the last session ended.
    pub ended: Ended,
    /// The offset behind the last record that is there.
    pub end_offset: Offset,
    /// Where the log was cut: at the first invalid frame among those that were not known to be synced.
    pub torn: Option<TornTail>,
    /// The valid batches that lay behind the cut, and the files in which they were saved.
    pub quarantined: Vec<QuarantinedTail>,
    /// Damage that was passed over, as the broker was told to.
    pub skipped: Vec<Damage>,
    /// Corruption that was left in the log under [`OnDamage::Refuse`]: a reader that reaches it gets an error. Recovery
    /// reads only the end of the log, so there may be more.
    pub corrupt: Vec<Damage>,
    /// Files that were missing or unusable, and whose content was rebuilt from the segments.
    pub rebuilt: Vec<PathBuf>,
}

/// How a session ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Ended {
    /// There was none before.
    New,
    /// Closed in order.
    Closed,
    /// The process ended without closing; the machine ran on.
    ProcessDied,
    /// The machine was restarted under it, or unsynced writes were lost in another way, as with a detached volume.
    MachineDied,
    /// A write or sync had failed; what was not known to be on the disk was read again from there.
    Fenced,
}

/// The torn end of a log, which was cut.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TornTail {
    /// The segment it was in.
    pub path: PathBuf,
    /// Where the cut was made, in bytes.
    pub position: u64,
    /// What was wrong with the first frame that was cut.
    pub reason: &'static str,
    /// Whole segments behind it that were removed.
    pub segments_removed: usize,
}

/// A partition's directory, ready to be read and written.
#[derive(Debug)]
pub(crate) struct Recovered {
    /// Base offsets of the segments, in order.
    pub(crate) bases: Vec<Offset>,
    /// The last segment, unless it is sealed.
    pub(crate) tail: Option<Tail>,
    pub(crate) log_start: Offset,
    pub(crate) end_offset: Offset,
    /// Up to here everything is on the disk.
    pub(crate) durable: RecoveryPoint,
    /// Where the next frame goes.
    pub(crate) end: RecoveryPoint,
    pub(crate) checkpoint: Checkpoint,
    /// Whether this recovery has written, durably, that the log is open.
    pub(crate) is_marked_open: bool,
    /// Numbers of prepared files that are there.
    pub(crate) spares: Vec<u64>,
    pub(crate) report: RecoveryReport,
}

/// Opens a partition's directory and puts right what a crash left.
pub(crate) fn recover(site: Site<'_>) -> Result<Recovered> {
    let Site { fs, dir, .. } = site;
    let boot_id = fs.boot_id().map_err(|e| Error::io("read the boot id for", dir, e))?;
    let (mut checkpoint, control) = Checkpoint::open(fs, dir, site.owner)?;
    let mut listing = list(site)?;
    listing.finish_compaction(site)?;
    let Listing { mut bases, spares, has_snapshot, .. } = listing;
    let is_rebuilt = control.is_none() && !bases.is_empty();
    let ended = ended(control.as_ref(), bases.is_empty(), boot_id);
    let mut control = control.unwrap_or_else(|| rebuilt(&bases, boot_id));
    if is_before_start(&control, &bases) {
        // That the log begins there may be in the page cache only: then a power cut would have it begin in segments that
        // are gone.
        let is_noted = seeded_bug!("recovery_drops_before_noted")
            || unless_full(checkpoint.write(&control).and_then(|()| checkpoint.sync()))
                .map_err(|e| Error::io("write the control file of", dir, e))?;
        while is_before_start(&control, &bases) {
            let base = bases.remove(0);
            // Otherwise the file is left to the next open.
            if is_noted {
                remove_segment(site, base)?;
            }
        }
    }
    control.recovery_point = past_dropped(&control, &bases, ended);
    let mut walk = LogWalk::through(site, ended, &bases, control.recovery_point, is_rebuilt)?;
    if walk.ended == Ended::ProcessDied && walk.has_lost_writes()? {
        // No boot has the id 0. If this recovery is interrupted, the next one must not trust the page cache either.
        control.boot_id = 0;
        unless_full(checkpoint.write(&control)).map_err(|e| Error::io("write the control file of", dir, e))?;
        walk = LogWalk::through(site, Ended::MachineDied, &bases, control.recovery_point, is_rebuilt)?;
    }
    let LogWalk { ended, end, tail, keep, reason, skipped, corrupt, .. } = walk;
    let report = RecoveryReport {
        partition: site.partition.clone(),
        ended,
        end_offset: end.offset,
        torn: None,
        quarantined: Vec::new(),
        skipped,
        corrupt,
        rebuilt: is_rebuilt.then(|| dir.join(CONTROL)).into_iter().collect(),
    };
    let mut recovered = Recovered {
        bases,
        tail,
        log_start: if ended == Ended::New { end.offset } else { control.log_start },
        end_offset: end.offset,
        durable: control.recovery_point,
        end,
        checkpoint,
        is_marked_open: false,
        spares,
        report,
    };
    if recovered.checkpoint.has_producers && !has_snapshot {
        recovered.replace_snapshots(site)?;
    }
    recovered.checkpoint.has_producers |= has_snapshot;
    match ended {
        // Nothing, or a segment that was named and never written to.
        Ended::Closed if keep == recovered.bases.len() => {}
        Ended::Closed => recovered.truncate(site, keep, reason)?,
        // The page cache has it all, and the log settles it with its first sync: see `Flush::settle`.
        Ended::ProcessDied => {
            recovered.drop_used_spares(site)?;
            recovered.truncate(site, keep, reason)?;
            if let Some((tail, torn)) = recovered.tail.as_ref().zip(recovered.report.torn.as_ref()) {
                tail.file.sync_data().map_err(|e| Error::io("sync", &torn.path, e))?;
            }
        }
        Ended::New | Ended::MachineDied | Ended::Fenced => {
            if !seeded_bug!("spare_reused") {
                recovered.drop_spares(site)?;
            }
            recovered.truncate(site, keep, reason)?;
            recovered.settle(site, control, boot_id)?;
        }
    }
    Ok(recovered)
}

/// Returns whether a write succeeded, and fails only if the reason is not a full disk. A full copy-on-write file system
/// refuses even to overwrite, and the log must be readable there.
fn unless_full(written: io::Result<()>) -> io::Result<bool> {
    written.map(|()| true).or_else(|error| if is_full(&error) { Ok(false) } else { Err(error) })
}

fn ended(control: Option<&Control>, is_empty: bool, boot_id: u128) -> Ended {
    match control {
        None if is_empty => Ended::New,
        None => Ended::MachineDied,
        Some(control) => match control.left {
            Left::Clean => Ended::Closed,
            Left::Fenced => Ended::Fenced,
            Left::Open if control.boot_id == boot_id => Ended::ProcessDied,
            Left::Open => Ended::MachineDied,
        },
    }
}

/// Without a control file: the segments say where the log begins, and the last one is walked from its start. Those
/// before it were complete when it was begun; what is not whole in them is found, and said, when it is read.
fn rebuilt(bases: &[Offset], boot_id: u128) -> Control {
    let last = bases.last().copied().unwrap_or(0);
    Control {
        log_start: bases.first().copied().unwrap_or(0),
        recovery_point: RecoveryPoint { offset: last, segment: last, position: FIRST_FRAME },
        boot_id,
        left: Left::Open,
    }
}

#[derive(Default)]
struct Listing {
    bases: Vec<Offset>,
    spares: Vec<u64>,
    /// What compaction was writing.
    cleaned: Vec<Offset>,
    /// What it had written, and not yet put in the place of what it covers.
    swaps: Vec<Offset>,
    /// Whether there is a snapshot of the producers.
    has_snapshot: bool,
}

fn list(site: Site<'_>) -> Result<Listing> {
    let names = site.fs.list(site.dir).map_err(|e| Error::io("list", site.dir, e))?;
    let mut listing = Listing::default();
    for name in names {
        match FileName::parse(&name) {
            Some(FileName::Segment(base)) => listing.bases.push(base),
            Some(FileName::Spare(number)) => listing.spares.push(number),
            Some(FileName::Cleaned(base)) => listing.cleaned.push(base),
            Some(FileName::Swap(base)) => listing.swaps.push(base),
            Some(FileName::Producers(_)) => listing.has_snapshot = true,
            Some(FileName::Index(_)) | None => {}
        }
    }
    listing.swaps.sort_unstable();
    listing.bases.sort_unstable();
    listing.spares.sort_unstable();
    Ok(listing)
}

impl Listing {
    /// Ends what compaction was at when it was interrupted: what is not whole is thrown away, what is whole is put in
    /// its place (F-22).
    fn finish_compaction(&mut self, site: Site<'_>) -> Result<()> {
        for base in self.cleaned.drain(..) {
            remove(site, FileName::Cleaned(base))?;
        }
        for base in std::mem::take(&mut self.swaps) {
            self.finish_swap(site, base)?;
        }
        Ok(())
    }

    fn finish_swap(&mut self, site: Site<'_>, base: Offset) -> Result<()> {
        let swap = FileName::Swap(base).path(site.dir);
        let header = || Header::read(&*site.fs.open_read(&swap)?, base, site.owner);
        let covers = match header().map_err(|e| Error::io("read", &swap, e))? {
            Err(NoHeader::Version(found)) => {
                return Err(Error::UnsupportedVersion { path: swap, found, supported: VERSION_SUPPORTED });
            }
            Ok(Header { compacted: Some(compacted), .. }) => Some(compacted.end_offset),
            // It was on the disk and is not what it was. What it was to replace is worth more, if it is still there;
            // and if not, readers are to be told.
            Ok(_) | Err(NoHeader::Damaged(_)) if self.bases.contains(&base) => None,
            Ok(_) | Err(NoHeader::Damaged(_)) => Some(base),
        };
        let Some(end) = covers else {
            // It may hold the only copy of segments that were removed already. Without room it stays where it is.
            let is_saved = site.quarantine.save_tail(site.fs, &swap, 0).is_ok();
            let kept = swap.with_extension(format!("swap.cut.{:x}", site.fs.random()));
            return match is_saved {
                true => remove(site, FileName::Swap(base)),
                false => site.fs.rename(&swap, &kept).map_err(|e| Error::io("rename", &swap, e)),
            };
        };
        // Its name may be in the page cache only: it must not be lost once the first of the others is.
        sync_dir(site)?;
        let covered = self.bases.partition_point(|other| *other <= base)..self.bases.partition_point(|b| *b < end);
        if !covered.is_empty() && !seeded_bug!("compaction_keeps_covered") {
            for covered in self.bases.drain(covered) {
                remove_segment(site, covered)?;
            }
            // As long as one of them may come back, the name that tells so has to stay.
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

/// Whether the first segment lies wholly before the log's start: its removal was interrupted, or taken back by a power
/// cut.
fn is_before_start(control: &Control, bases: &[Offset]) -> bool {
    match bases {
        [_, next, ..] if *next <= control.log_start => true,
        [first, ..] => is_point_dropped(control, bases) && *first < control.recovery_point.segment,
        [] => false,
    }
}

/// Whether the segment that the recovery point is in was let go of.
fn is_point_dropped(control: &Control, bases: &[Offset]) -> bool {
    let point = control.recovery_point;
    point.offset <= control.log_start && !bases.contains(&point.segment) && !seeded_bug!("recovery_point_dropped")
}

/// The recovery point, or where the log begins now if its segment was let go of: all of that was deleted, and what
/// follows was not synced. After a power cut even the name of what follows may be gone.
fn past_dropped(control: &Control, bases: &[Offset], ended: Ended) -> RecoveryPoint {
    if !is_point_dropped(control, bases) {
        return control.recovery_point;
    }
    let base = match bases.first() {
        Some(first) if *first <= control.log_start => *first,
        _ if !matches!(ended, Ended::Closed | Ended::New) => control.log_start,
        _ => return control.recovery_point,
    };
    RecoveryPoint { offset: base, segment: base, position: FIRST_FRAME }
}

fn remove_segment(site: Site<'_>, base: Offset) -> Result<()> {
    remove(site, FileName::Index(base))?;
    remove(site, FileName::Segment(base))
}

/// Removes a file that may be gone already.
fn remove(site: Site<'_>, name: FileName) -> Result<()> {
    let path = name.path(site.dir);
    match site.fs.remove(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", &path, error)),
        _ => Ok(()),
    }
}

fn sync_dir(site: Site<'_>) -> Result<()> {
    if seeded_bug!("no_directory_sync") {
        return Ok(());
    }
    site.fs.sync_dir(site.dir).map_err(|e| Error::io("sync", site.dir, e))
}

impl Recovered {
    /// Replaces the lost snapshots of the producers by an empty file, which takes no space. It is no valid snapshot, so
    /// the producers' state is rebuilt from the start of the log (F-20).
    fn replace_snapshots(&mut self, site: Site<'_>) -> Result<()> {
        let path = FileName::Producers(self.log_start).path(site.dir);
        site.fs.create(&path).map_err(|e| Error::io("create", &path, e))?;
        self.report.rebuilt.push(path);
        Ok(())
    }

    /// Removes the spares that have a header. See [`drop_spares`](Self::drop_spares): the boot id does not prove that no
    /// name was lost.
    fn drop_used_spares(&mut self, site: Site<'_>) -> Result<()> {
        for number in std::mem::take(&mut self.spares) {
            let path = FileName::Spare(number).path(site.dir);
            let is_used = || has_bytes(&*site.fs.open_read(&path)?, 0, FIRST_FRAME);
            if is_used().map_err(|e| Error::io("read", &path, e))? {
                remove(site, FileName::Spare(number))?;
                sync_dir(site)?;
            } else {
                self.spares.push(number);
            }
        }
        Ok(())
    }

    /// A spare may be a segment that lost its name to the power cut, with frames in it: were it used again, another
    /// power cut could keep the name that it gets and lose the header that makes those frames void.
    fn drop_spares(&mut self, site: Site<'_>) -> Result<()> {
        for number in self.spares.drain(..) {
            let path = FileName::Spare(number).path(site.dir);
            site.fs.remove(&path).map_err(|e| Error::io("remove", &path, e))?;
        }
        Ok(())
    }

    /// What was found is durable from now on, and noted as that, before the first of it is read.
    fn settle(&mut self, site: Site<'_>, before: Control, boot_id: u128) -> Result<()> {
        if let Err(error) = self.sync(site, before.recovery_point.segment) {
            // For the next open: it must not believe the page cache.
            let _ = self.checkpoint.write(&Control { left: Left::Fenced, ..before });
            return Err(error);
        }
        self.durable = self.end;
        let control = Control { log_start: self.log_start, recovery_point: self.durable, boot_id, left: Left::Open };
        let noted = self.checkpoint.write(&control).and_then(|()| self.checkpoint.sync());
        // An old control file will do until the first append, but a new partition must have one.
        let noted = if self.report.ended == Ended::New { noted.map(|()| true) } else { unless_full(noted) };
        self.is_marked_open = noted.map_err(|e| Error::io("write", site.dir.join(CONTROL), e))?;
        Ok(())
    }

    /// Syncs the segments from `from` on, and the names.
    fn sync(&self, site: Site<'_>, from: Offset) -> Result<()> {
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

    /// Cuts everything behind the last good frame: all but the first `keep` segments, and the rest of the last one. The
    /// caller syncs that one. If the bytes stayed, a power cut could bring them back behind frames that are appended now.
    fn truncate(&mut self, site: Site<'_>, keep: usize, reason: Option<&'static str>) -> Result<()> {
        let Site { fs, dir, owner, quarantine, min_free, .. } = site;
        let mut truncation = Truncation { fs, dir, owner, quarantine, min_free, saved: Vec::new() };
        let before = self.bases.len();
        // From the end, so that an interruption leaves no gap that looks like a log.
        self.bases.drain(keep..).rev().try_for_each(|base| truncation.remove_segment(base))?;
        let had_bytes = self.tail.as_mut().map_or(Ok(false), |tail| truncation.clear_tail(tail))?;
        // An empty segment cannot be sealed: the next one would have its name.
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
            Ended::Closed => !truncation.saved.is_empty(),
            _ => had_bytes || segments_removed > 0,
        };
        self.report.torn = is_loss.then(|| TornTail {
            path: FileName::Segment(self.end.segment).path(dir),
            position: self.end.position,
            reason: reason.unwrap_or("the segments behind it do not follow"),
            segments_removed,
        });
        self.report.quarantined = truncation.saved.into_iter().rev().collect();
        Ok(())
    }
}

/// The walk over the segments from the recovery point to the end of the log.
struct LogWalk<'a> {
    site: Site<'a>,
    ended: Ended,
    /// The control file says where the log ends.
    is_clean: bool,
    /// There was no usable control file, so nobody knows how much of the last segment was synced.
    is_rebuilt: bool,
    bases: &'a [Offset],
    end: RecoveryPoint,
    tail: Option<Tail>,
    /// How many of the segments belong to the log.
    keep: usize,
    /// What was wrong with the first frame that does not count.
    reason: Option<&'static str>,
    skipped: Vec<Damage>,
    corrupt: Vec<Damage>,
}

/// More offsets than any segment holds. Where the last segment cannot be read nobody knows how many it had; the log
/// then goes on behind all that there could have been, so that no offset is ever given twice.
pub(crate) const OFFSETS_MAX: u64 = SEGMENT_BYTES_MAX;

/// A segment's file and what its first page says.
type Opened = (Arc<dyn File>, Header);

/// Why the walk through one segment stopped.
enum Stop {
    /// The segment is sealed, or full.
    Sealed,
    /// No whole frame follows.
    Broken(&'static str),
}

impl<'a> LogWalk<'a> {
    /// Walks the log from `start` to its end. No file is changed.
    fn through(
        site: Site<'a>,
        ended: Ended,
        bases: &'a [Offset],
        start: RecoveryPoint,
        is_rebuilt: bool,
    ) -> Result<Self> {
        // What a failed sync left in the cache is not on the disk and never will be; after a restart of the machine it may
        // be an earlier recovery's. It costs a walk that reads from the disk; what waits to be written stays.
        if matches!(ended, Ended::Fenced | Ended::MachineDied) && !seeded_bug!("cache_believed") {
            for base in bases.iter().filter(|base| **base >= start.segment) {
                let path = FileName::Segment(*base).path(site.dir);
                let forget = || -> io::Result<()> { site.fs.open(&path)?.forget_cache() };
                forget().map_err(|e| Error::io("drop the cache of", &path, e))?;
            }
        }
        let mut walk = Self {
            site,
            ended,
            is_clean: ended == Ended::Closed,
            is_rebuilt,
            bases,
            end: start,
            tail: None,
            keep: bases.len(),
            reason: None,
            skipped: Vec::new(),
            corrupt: Vec::new(),
        };
        if ended == Ended::New && !site.is_new {
            walk.nothing()?;
        }
        walk.run().map(|()| walk)
    }

    /// Tells whether a segment or a valid batch lies behind the end. The death of a process alone leaves neither.
    fn has_lost_writes(&self) -> Result<bool> {
        if self.keep < self.bases.len() {
            return Ok(true);
        }
        let Some(Tail { header, file, position, .. }) = &self.tail else { return Ok(false) };
        let behind = Window::new(&**file, header).valid_offsets(*position);
        Ok(behind.map_err(|e| self.unreadable(header, e))?.is_some())
    }

    fn run(&mut self) -> Result<()> {
        let Some(mut at) = self.bases.iter().position(|base| *base == self.end.segment) else {
            return self.without_segment();
        };
        loop {
            let base = self.bases[at];
            let is_last = at + 1 == self.bases.len();
            if self.end.segment != base {
                self.end = RecoveryPoint { offset: self.end.offset, segment: base, position: FIRST_FRAME };
            }
            let (file, header) = match self.open(base)? {
                Ok(opened) => opened,
                Err(reason) => return self.without_header(at, reason),
            };
            if let Some(compacted) = header.compacted {
                // It was on the disk before it got its name: there is nothing to find, and never a tail to cut. What
                // is not whole in it is said when it is read.
                self.end.offset = self.end.offset.max(compacted.end_offset);
                self.end.position = header.bytes;
                if is_last {
                    return Ok(());
                }
                self.go_on_at(at + 1)?;
                at += 1;
                continue;
            }
            if self.ended == Ended::Closed {
                if is_last && self.take_closed(&file, header)? {
                    return Ok(());
                }
                // Then the control file is an old one that the disk has brought back.
                self.ended = Ended::MachineDied;
            }
            match self.segment(&*file, &header)? {
                Stop::Sealed if is_last => return Ok(()),
                Stop::Sealed if self.bases[at + 1] == self.end.offset => at += 1,
                Stop::Sealed => return self.stop_at(at, file, header, "the segments behind it do not follow"),
                Stop::Broken(reason) if self.is_corrupt(&*file, &header)? => match self.next_whole(&*file, &header)? {
                    // Not a tail: what was written after it is there.
                    Some((position, offset)) => {
                        self.leave_corrupt(offset, reason)?;
                        self.end.position = position;
                    }
                    None if is_last => return self.stop_at(at, file, header, reason),
                    None => {
                        self.leave_corrupt(self.bases[at + 1], reason)?;
                        at += 1;
                    }
                },
                Stop::Broken(reason) => return self.stop_at(at, file, header, reason),
            }
        }
    }

    /// The segment before this one is whole; where this one does not follow it something is missing.
    fn go_on_at(&mut self, at: usize) -> Result<()> {
        if self.bases[at] == self.end.offset {
            return Ok(());
        }
        self.damage(self.end.position, self.bases[at], "the segments do not follow each other")
    }

    /// The next whole batch behind a broken one: its place and first offset.
    fn next_whole(&self, file: &dyn File, header: &Header) -> Result<Option<(u64, Offset)>> {
        let next = Window::new(file, header).next_whole(self.end.position, self.end.offset);
        next.map_err(|e| self.unreadable(header, e))
    }

    fn unreadable(&self, header: &Header, error: io::Error) -> Error {
        Error::io("read", FileName::Segment(header.base_offset).path(self.site.dir), error)
    }

    /// Tells whether the invalid frame at the end of the walk is corrupt, and not the result of a lost write.
    fn is_corrupt(&self, file: &dyn File, header: &Header) -> Result<bool> {
        if self.ended != Ended::ProcessDied {
            return Ok(false);
        }
        let is_unwritten = Window::new(file, header).is_unwritten(self.end.position);
        Ok(!is_unwritten.map_err(|e| self.unreadable(header, e))?)
    }

    /// Goes on behind corrupt frames that reach up to `to`. The end of the log can still be found, so even
    /// [`OnDamage::Refuse`] lets the partition open: it stops the readers that come to them.
    fn leave_corrupt(&mut self, to: Offset, reason: &'static str) -> Result<()> {
        if to > self.end.offset {
            match self.damage(self.end.position, to, reason) {
                Err(Error::Damaged(damage)) => self.corrupt.push(Damage::clone(&damage)),
                skipped => skipped?,
            }
            self.end.offset = to;
        }
        Ok(())
    }

    fn open(&self, base: Offset) -> Result<Result<Opened, &'static str>> {
        let path = FileName::Segment(base).path(self.site.dir);
        let file = self.site.fs.open(&path).map_err(|e| Error::io("open", &path, e))?;
        let header = Header::read(&*file, base, self.site.owner).map_err(|e| Error::io("read", &path, e))?;
        let len = file.len().map_err(|e| Error::io("measure", &path, e))?;
        match header {
            Ok(header) if len < header.bytes => Ok(Err("the file is shorter than its header says")),
            Ok(header) => Ok(Ok((file, header))),
            Err(NoHeader::Damaged(reason)) => Ok(Err(reason)),
            Err(NoHeader::Version(found)) => {
                Err(Error::UnsupportedVersion { path, found, supported: VERSION_SUPPORTED })
            }
        }
    }

    /// A partition that was there before has neither a control file nor a segment.
    fn nothing(&mut self) -> Result<()> {
        self.damage(0, OFFSETS_MAX, "the partition's files are missing")?;
        self.end = RecoveryPoint { offset: OFFSETS_MAX, segment: OFFSETS_MAX, position: FIRST_FRAME };
        Ok(())
    }

    /// The recovery point lies in a segment that is not there: fine if it was never begun.
    fn without_segment(&mut self) -> Result<()> {
        let RecoveryPoint { offset, segment, position } = self.end;
        let next = self.bases.iter().copied().find(|base| *base > segment);
        if offset == segment && position == FIRST_FRAME && next.is_none() {
            return Ok(());
        }
        if position == FIRST_FRAME && offset == segment && self.ended != Ended::Closed {
            self.keep = self.bases.partition_point(|base| *base < segment);
            return Ok(());
        }
        let end = if self.is_clean { offset } else { segment + OFFSETS_MAX };
        self.damage_from(segment, 0, next.unwrap_or(end), "the file is missing")?;
        match next {
            Some(next) => {
                self.end = RecoveryPoint { offset: next, segment: next, position: FIRST_FRAME };
                self.run()
            }
            None => Ok(()),
        }
    }

    /// A segment that does not begin as one: after a power cut, one that was never synced.
    fn without_header(&mut self, at: usize, reason: &'static str) -> Result<()> {
        let base = self.bases[at];
        let was_durable = self.is_rebuilt || self.end.segment == base && self.end.position > FIRST_FRAME;
        let held_nothing = self.is_clean && at + 1 == self.bases.len() && self.end.offset == base;
        if held_nothing || !was_durable && self.ended != Ended::Closed {
            self.keep = at;
            self.reason = Some(reason);
            return Ok(());
        }
        let next = self.bases.get(at + 1).copied();
        // None of it can be read, also what was known to be on the disk.
        let end = if self.is_clean { self.end.offset } else { base + OFFSETS_MAX };
        self.damage_from(base, 0, next.unwrap_or(end), reason)?;
        match next {
            Some(next) => {
                self.end = RecoveryPoint { offset: next, segment: next, position: FIRST_FRAME };
                self.run()
            }
            None => Ok(()),
        }
    }

    /// Takes the recovery point for the end of the log, as after an orderly close. Returns false if a batch lies there.
    fn take_closed(&mut self, file: &Arc<dyn File>, header: Header) -> Result<bool> {
        let RecoveryPoint { offset, position, .. } = self.end;
        let is_full = position + HEAD_LEN > header.bytes;
        let frame = (!is_full).then(|| Window::new(&**file, &header).span(position)).transpose();
        match frame.map_err(|e| self.unreadable(&header, e))? {
            Some(Ok(Some(_))) => return Ok(false),
            // Old frames may lie behind a pad, so nothing is appended over one.
            Some(Ok(None)) => {}
            _ if position >= header.bytes => {}
            _ => {
                self.tail =
                    Some(Tail { header, file: Arc::clone(file), position, end_offset: offset, is_frozen: false })
            }
        }
        Ok(true)
    }

    fn stop_at(&mut self, at: usize, file: Arc<dyn File>, header: Header, reason: &'static str) -> Result<()> {
        let RecoveryPoint { offset, position, .. } = self.end;
        self.keep = at + 1;
        self.reason = Some(reason);
        if position + HEAD_LEN <= header.bytes {
            self.tail = Some(Tail { header, file, position, end_offset: offset, is_frozen: false });
        }
        Ok(())
    }

    /// Walks the frames of one segment from `self.end` on.
    fn segment(&mut self, file: &dyn File, header: &Header) -> Result<Stop> {
        let mut window = Window::new(file, header);
        loop {
            let position = self.end.position;
            if position + HEAD_LEN > header.bytes {
                return Ok(Stop::Sealed);
            }
            match window.span(position).map_err(|e| self.unreadable(header, e))? {
                Ok(None) => return Ok(Stop::Sealed),
                // F-13: offsets have no gaps.
                Ok(Some((span, _))) if span.base_offset != self.end.offset => {
                    return Ok(Stop::Broken("a batch does not follow the one before it"));
                }
                Ok(Some((span, end))) => {
                    self.end.offset = span.end_offset;
                    self.end.position = end;
                }
                Err(reason) => return Ok(Stop::Broken(reason)),
            }
        }
    }

    /// Meets damage as the broker was told to.
    fn damage(&mut self, position: u64, to: Offset, reason: &'static str) -> Result<()> {
        self.damage_from(self.end.offset, position, to, reason)
    }

    fn damage_from(&mut self, from: Offset, position: u64, to: Offset, reason: &'static str) -> Result<()> {
        let damage = Damage {
            partition: self.site.partition.clone(),
            path: FileName::Segment(self.end.segment).path(self.site.dir),
            position,
            from,
            to: to.max(self.end.offset),
            reason,
        };
        match self.site.on_damage {
            OnDamage::Refuse => Err(Error::Damaged(Arc::new(damage))),
            on_damage => {
                if on_damage == OnDamage::Quarantine {
                    self.site.quarantine.put_aside(self.site.fs, &damage.path);
                }
                self.end.offset = damage.to;
                self.skipped.push(damage);
                Ok(())
            }
        }
    }
}
