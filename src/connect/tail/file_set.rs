//! The set of followed files: keeps it in step with the file system, and reads the files in order.
//!
//! Reading happens in rounds, which can span many polls and scans. A round reads each file up to the size that it had at
//! the round's start, oldest file first. A rotated file is thus read before its successor, and a busy file cannot starve
//! the others.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::broker::pipeline_status::FileLag;
use crate::common::sorted::CompactSort;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::dead_letter::stopping_error;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::tail::absent::Absent;
use crate::connect::tail::file::{self, Change, FileKey, Interruption, Stat, at};
use crate::connect::tail::followed::{Expecting, Followed, Place};
use crate::connect::tail::journal::Journal;
use crate::connect::tail::lines::Ending;
use crate::connect::tail::names::{is_rotated, name, sort_by_age, stems, uncompressed};
use crate::connect::tail::options::{Options, TailFormat};
use crate::connect::tail::patterns::Patterns;
use crate::connect::tail::reader::{self, Pause};
use crate::connect::tail::search::{self, Allowance, Fate, Overlap, Proof, Sighting};
use crate::connect::tail::unreadable::Unreadable;
use crate::connect::tail::view::View;
use crate::platform::time::{Deadline, Stopwatch};

/// How long a rotated file is still watched after its last write, when its successor is in use. Some processes of the
/// writer may not have reopened the file yet.
const LINGER: Duration = Duration::from_secs(300);
/// The assumed speed of the fsync between a copy and the truncation of its original, in bytes per second.
const SYNC_RATE: u64 = 5 << 20;
/// The default of `last_line_wait`, for the files to which that applies.
const LAST_LINE_WAIT: Duration = Duration::from_secs(30);
/// A writer with a buffer stops in the middle of a line, at a multiple of this size.
const WRITE_BUFFER_BYTES: u64 = 4096;
/// The most CSV files whose columns become durable in one commit.
const FORMATS_AHEAD: usize = 4096;
/// The most files with one stem in other directories that a new file is compared with, in case it is a copy of one.
const NAMESAKES_MAX: usize = 16;

pub(super) struct FileSet {
    options: Options,
    context: Context,
    /// The files by stream, which is the order in which they are read.
    list: Vec<Followed>,
    absent: Absent,
    journal: Journal,
    next_stream: u64,
    /// Whether a stream or a head is not durable yet. No record of it may be stored before it is, or else a crash could
    /// let other content take the same positions.
    needs_commit: bool,
    /// The streams whose files the previous scan has missed. A scan can miss a file that is being renamed, so only the
    /// second miss counts.
    missed: HashSet<u64>,
    /// The new files that may be copies of a file that is about to be truncated, or incomplete archives of one, with
    /// their size and the end of the wait.
    held: HashMap<FileKey, (u64, Deadline)>,
    unreadable: Unreadable,
    allowance: Allowance,
    /// The first error from reading a file in the present round.
    read_error: Option<ConnectorError>,
}

impl FileSet {
    pub(super) fn open(
        options: &Options,
        context: &Context,
        from: Option<&Checkpoint>,
    ) -> Result<Self, ConnectorError> {
        let ((journal, next_stream, files), mut absent) = (Journal::open(context, from)?, Absent::default());
        let (unreadable, files): (_, Vec<_>) = files.into_values().partition(|file| file.is_unreadable);
        let unreadable = Unreadable { files: unreadable, ..Unreadable::default() };
        let (list, gone): (_, Vec<_>) = files.into_iter().partition(|file| file.absent_since == 0);
        gone.into_iter().for_each(|file| absent.add(file));
        let (options, context, needs_commit, allowance) =
            (options.clone(), context.clone(), from.is_none(), Allowance::new());
        let (missed, held, read_error) = Default::default();
        Ok(Self {
            options,
            context,
            list,
            absent,
            journal,
            next_stream,
            needs_commit,
            missed,
            held,
            unreadable,
            allowance,
            read_error,
        })
    }

    pub(super) fn checkpoint(&mut self, out: &mut Emitter<'_>) -> Result<Checkpoint, ConnectorError> {
        let files = self.list.iter_mut().chain(self.absent.files()).chain(&mut self.unreadable.files);
        self.journal.checkpoint(self.next_stream, files.collect(), out)
    }

    fn commit_if_needed(&mut self, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        if self.needs_commit {
            self.checkpoint(out).and_then(|checkpoint| out.commit(checkpoint))?;
        }
        self.needs_commit = false;
        Ok(())
    }

    pub(super) fn is_behind(&self) -> bool {
        let is_behind = |file: &Followed| {
            file.has_lines_before(file.size) || (file.holds_record || file.is_refused) && file.place != Place::Offline
        };
        !self.held.is_empty() || !self.unreadable.missed.is_empty() || self.list.iter().any(is_behind)
    }

    /// Shows the bytes that are not stored yet in the pipeline's status.
    pub(super) fn report_lag(&self) {
        const FILES_SHOWN: usize = 100;
        let mut behind = Vec::from_iter(self.list.iter().filter(|file| file.unread() > 0));
        let total = behind.iter().map(|file| file.unread()).sum();
        behind.compact_sort_by_key(|file| std::cmp::Reverse(file.unread()));
        let lag = |file: &&Followed| FileLag { path: file.path.display().to_string(), bytes: file.unread() };
        let files = behind.iter().take(FILES_SHOWN).map(lag).collect();
        self.context.control.update(|status| (status.lag_bytes, status.files_behind) = (Some(total), files));
    }

    pub(super) fn is_in_round(&self) -> bool {
        self.list.iter().any(|file| file.has_lines_before(file.goal))
    }

    /// Returns why the first file that is held up is.
    pub(super) fn problem(&self) -> Option<ConnectorError> {
        let reason = self.list.iter().filter(|file| file.is_refused).find_map(|file| file.rejection.as_deref());
        reason.map(stopping_error).or_else(|| self.read_error.clone())
    }

    /// Returns whether bad records hold up all files.
    pub(super) fn is_stuck(&self) -> bool {
        !self.list.is_empty() && self.list.iter().all(|file| file.is_refused && file.rejection.is_some())
    }

    /// Returns a file whose last line has been waiting for its end for long.
    pub(super) fn unfinished(&self) -> Option<&Path> {
        let is_waiting = |file: &&Followed| {
            let has_rest = file.searched > file.fingerprint.offset && file.expecting != Expecting::LineFeed;
            has_rest && file.place == Place::Matched && file.is_idle_for(LAST_LINE_WAIT)
        };
        self.list.iter().find(is_waiting).map(|file| &*file.path)
    }

    /// Skips the present lines of each file. One that cannot be read now is later read from its start.
    pub(super) fn start_at_end(&mut self, patterns: &Patterns) -> Result<(), Interruption> {
        self.list.clear();
        let mut view = View::new(patterns);
        self.scan(&mut view)?;
        self.list.iter_mut().try_for_each(|file| {
            match reader::skip_to_end(file, &self.options).map_err(at(&file.path)) {
                Err(Interruption::Unreadable(_)) => Ok(()),
                skipped => skipped,
            }
        })
    }

    /// Brings the list up to date. If it fails, no file in it has changed.
    pub(super) fn scan(&mut self, view: &mut View<'_>) -> Result<(), Interruption> {
        let mut fates = self.find_fates(view)?;
        search::reclaim_archives(&self.list, &mut fates, view)?;
        let new = self.find_new(&fates, view)?;
        self.make_durable(&fates, &new);

        for (file, fate) in self.list.iter_mut().zip(fates) {
            if matches!(&fate, Fate::Found(now) | Fate::Copied(now) if file.loses_held_lines(now.stat.size)) {
                self.context.control.count_gap(file.held_loss());
            }
            if file.is_refused && file.absent_since == 0 && matches!(fate, Fate::Gone { loss: None, .. }) {
                self.context.control.warn([file.held_doubt()]);
            }
            let sighting = match fate {
                Fate::Found(sighting) => sighting,
                Fate::Copied(sighting) => {
                    file.handle = None;
                    sighting
                }
                Fate::Archived(sighting) => {
                    file.move_to_archive();
                    sighting
                }
                Fate::Offline => {
                    file.has_grown_unread |= view.size_of(file.id) > Some(file.size);
                    file.idle = if file.place == Place::Offline { file.idle } else { Stopwatch::start() };
                    (file.place, file.handle, file.head) = (Place::Offline, None, None);
                    continue;
                }
                Fate::Gone { loss, may_return, .. } => {
                    let control = &self.context.control;
                    let was_replaced_unseen =
                        may_return && file.head.is_none() && file.absent_since == 0 && !file.is_rotated();
                    match loss {
                        Some(loss) if self.options.skip_lost_data == Some(true) => control.passed_gap(loss),
                        Some(loss) => control.count_gap(format!("{loss}; the source continues with the other files")),
                        None if was_replaced_unseen && view.at(&file.origin).is_some() => control.warn([format!(
                            "{} was replaced while the source was not running, and lines after byte {} of its earlier file \
                             may be missing; {}",
                            file.origin.display(),
                            file.size,
                            search::unsupported_archive(file, view)
                                .unwrap_or("if it is rotated into another directory, add that to `paths`".into())
                        )]),
                        None => {}
                    }
                    (file.place, file.handle, file.head) = (Place::Gone { may_return }, None, None);
                    continue;
                }
            };
            let Sighting { stat, mut place, head, proof } = sighting;
            if place == Place::Unmatched && stat.path == file.origin {
                // At the first scan, the patterns have changed, unless a directory could not be listed.
                place = if view.error.is_some() || file.head.is_some() {
                    Place::Matched
                } else {
                    Place::Gone { may_return: true }
                };
            }
            // A file that has only got another name is still being written.
            let is_renamed = stat.path != file.path && place == Place::Matched && !file.may_be_rotated_to(&stat.path);
            if is_renamed && view.at(&stat.path).is_some() && !file.origin.exists() {
                file.set_origin(stat.path.clone());
            }
            if let Proof::Computed(hash) = proof {
                file.fingerprint.whole_hash = hash;
            }
            (file.is_unverified, file.absent_since, file.is_latest) = (proof == Proof::Deferred, 0, false);
            self.needs_commit |= file.update(stat, place, head);
        }
        for (file, _) in new {
            self.list.push(Followed { stream: self.next_stream, ..file });
            (self.next_stream, self.needs_commit) = (self.next_stream + 1, true);
        }
        self.keep_open();
        Ok(())
    }

    /// Finds out what has become of each file. One that cannot be read stays as it is.
    fn find_fates(&mut self, view: &mut View<'_>) -> Result<Vec<Fate>, Interruption> {
        let set_aside = |file: &Followed, view: &mut View<'_>, interruption| match interruption {
            Interruption::Unreadable(error) => {
                view.with_id(file.id).iter().for_each(|stat| _ = view.claim(stat));
                view.error.get_or_insert(error);
                Ok(())
            }
            other => Err(other),
        };
        self.allowance.refill();
        let (mut found, mut missed) = (Vec::new(), HashSet::new());
        for file in &self.list {
            // The scan that confirms a miss must look as closely as the first.
            let mut may_reread = || self.missed.contains(&file.stream) || self.allowance.take(file);
            let located = search::locate(file, view, &mut may_reread)
                .map(Some)
                .or_else(|it| set_aside(file, view, it).map(|()| None))?;
            let is_missed = located.as_ref().is_some_and(|located| match located {
                Some(now) => now.place == Place::Unlinked && file.place != Place::Unlinked,
                None => file.place != Place::Offline,
            });
            missed.extend(is_missed.then_some(file.stream));
            found.push(located);
        }
        let earlier = std::mem::replace(&mut self.missed, missed);
        let is_first_miss = |file: &&Followed| self.missed.contains(&file.stream) && !earlier.contains(&file.stream);
        if let Some(file) = self.list.iter().find(is_first_miss) {
            return Err(Interruption::Changed(file.path.clone()));
        }
        let returned = Vec::from_iter(view.unclaimed_matches().iter().flat_map(|stat| self.absent.take_for(stat)));
        if let Some(path) = returned.first().map(|file| file.path.clone()) {
            self.list.extend(returned.into_iter().map(|file| Followed { place: Place::Matched, ..file }));
            self.list.compact_sort_by_key(|file| file.stream);
            return Err(Interruption::Changed(path));
        }
        // A file with only a header would take the copy of any later generation, so the longest choose first.
        let mut found =
            Vec::from_iter(found.into_iter().enumerate().filter_map(|(index, found)| Some((index, found?))));
        found.compact_sort_by_key(|(index, _)| std::cmp::Reverse((self.list[*index].fingerprint.offset, *index)));
        let mut fates = Vec::from_iter(self.list.iter().map(|_| Fate::Offline));
        for (index, found) in found {
            let file = &self.list[index];
            match search::resolve(file, found, view) {
                Ok(Fate::Gone { may_return: true, loss: None, .. }) if self.awaits_return(file, view) => {}
                Ok(fate) => fates[index] = fate,
                Err(interruption) => set_aside(file, view, interruption)?,
            }
        }
        Ok(fates)
    }

    /// Returns whether a file that is missing gets time to come back and finish its half line.
    fn awaits_return(&self, file: &Followed, view: &View<'_>) -> bool {
        let has_waited = file.place == Place::Offline && file.is_idle_for(self.options.rotation_wait);
        !file.half_line.is_empty() && view.at(&file.origin).is_none() && !has_waited
    }

    /// Syncs the files whose new state is about to enter the checkpoint.
    fn make_durable(&self, fates: &[Fate], new: &[(Followed, Stat)]) {
        let changed = self.list.iter().zip(fates).filter_map(|(file, fate)| {
            let (Fate::Found(now) | Fate::Copied(now) | Fate::Archived(now)) = fate else { return None };
            let has_moved = (now.stat.id, &now.stat.path) != (file.id, &file.path);
            let is_changed = has_moved || (now.stat.size, now.stat.modified) != (file.size, file.modified);
            let handle = file.handle.as_ref().filter(|_| now.stat.id == file.id);
            is_changed.then_some(Change { stat: &now.stat, handle, has_moved })
        });
        let new = new.iter().map(|(_, stat)| Change { stat, handle: None, has_moved: true });
        let changes = Vec::from_iter(changed.chain(new));
        if !seeded_bug!("tail_checkpoint_outlives_file") {
            file::make_durable(&changes);
            if let Some(observe) = &self.options.sync_observer.0 {
                changes.iter().for_each(|change| observe(change.stat.id.inode, change.stat.size));
            }
        }
    }

    /// Returns the files to follow from now on, oldest first and still without a stream. Can fail if the only log has
    /// lost data. That is no final gap: the checkpoint keeps the evidence, and the pipeline continues if the file comes back.
    fn find_new(&mut self, fates: &[Fate], view: &mut View<'_>) -> Result<Vec<(Followed, Stat)>, Interruption> {
        let (mut new, has_new_files) = (Vec::new(), !view.unclaimed_matches().is_empty());
        let mut unreadable = Unreadable::default();
        for ((file, fate), successor) in self.list.iter().zip(fates).zip(self.successors()) {
            if let Fate::Gone { loss: Some(loss), .. } = fate
                && !(self.skips_loss(file, view) || file.is_refused || self.has_other_log(file, fates, view))
            {
                let message = format!("{loss}, or set `skip_lost_data` to continue without those lines");
                return Err(ConnectorError::fatal(message).into());
            }
            let sighting = match fate {
                Fate::Found(sighting) | Fate::Copied(sighting) | Fate::Archived(sighting) => Some(sighting),
                Fate::Gone { short_copy: Some(copy), .. } => {
                    new.push((rest_of_short_copy(file, copy)?, copy.stat.clone()));
                    Some(copy)
                }
                Fate::Gone { .. } => None,
                Fate::Offline => continue,
            };
            let is_unlinked = |now: &Sighting| now.place == Place::Unlinked && file.place != Place::Unlinked;
            let has_left = sighting.is_none_or(|now| now.stat.path != file.path || is_unlinked(now));
            // A rotated file need not move again when a successor is rotated before the source has seen it.
            let may_have_missed = file.is_rotated() && (file.head.is_none() || has_new_files);
            if successor.is_none() && (has_left || may_have_missed) {
                view.add_siblings(file)?;
                for stat in search::unseen_generations(file, sighting, view) {
                    if !unless_unreadable(search::is_pending_copy(&stat, &file.origin, view))? && view.claim(&stat) {
                        let generation = follow(file.origin.clone(), stat.clone(), view);
                        let generation = unreadable.note(&file.origin, &stat, generation, &mut view.error)?;
                        new.extend(generation.map(|it| (Followed { target: file.target.clone(), ..it }, stat)));
                    }
                }
            }
        }

        let (mut matched, mut by_stem) =
            (view.unclaimed_matches(), HashMap::<(Option<PathBuf>, String), Vec<usize>>::new());
        for (index, file) in self.list.iter().enumerate().filter(|_| !matched.is_empty()) {
            let stem = file.origin.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            [file.origin.parent(), None]
                .into_iter()
                .for_each(|parent| by_stem.entry((parent.map(PathBuf::from), stem.clone())).or_default().push(index));
        }
        let originals = |stat: &Stat| {
            let with = |parent: Option<&Path>, stem: &str| {
                by_stem.get(&(parent.map(PathBuf::from), stem.into())).map_or(&[][..], Vec::as_slice)
            };
            let nearest = |stem: &str| {
                Some(with(None, stem))
                    .filter(|all| all.len() <= NAMESAKES_MAX)
                    .unwrap_or(with(stat.path.parent(), stem))
            };
            Vec::from_iter(stems(&name(&stat.path)).flat_map(nearest).copied())
        };
        sort_by_age(&mut matched);
        let mut held = HashMap::new();
        for stat in matched {
            if !view.claim(&stat) {
                continue;
            }
            if unless_unreadable(self.may_be_copy(&stat, originals(&stat), fates, view))? {
                let wait = self.options.rotation_wait.saturating_add(Duration::from_secs(stat.size / SYNC_RATE));
                let hold = self.hold(stat.key, stat.size, wait);
                if hold.1.left().is_some() {
                    held.insert(stat.key, hold);
                    continue;
                }
            }
            let file = follow(stat.path.clone(), stat.clone(), view);
            new.extend(unreadable.note(&stat.path, &stat, file, &mut view.error)?.map(|file| (file, stat)));
        }
        let (moved, gone) = unreadable.search(&self.unreadable, view);
        for (origin, stat) in moved {
            // Its successors may have been read, so it counts as a log of its own.
            let file = follow(stat.path.clone(), stat.clone(), view);
            new.extend(unreadable.note(&origin, &stat, file, &mut view.error)?.map(|file| (file, stat)));
        }
        self.skip_known_archives(&mut new, fates, &mut held)?;
        self.held = held;
        self.unreadable.replace(unreadable, &mut self.journal, &mut self.next_stream);
        for path in gone {
            self.context.control.count_gap(format!("{} has gone or shrunk, and could never be read", path.display()));
        }
        Ok(new)
    }

    /// Returns whether to go on after a loss in `file`. Unless the user has asked for a stop, its successor does not wait.
    fn skips_loss(&self, file: &Followed, view: &View<'_>) -> bool {
        let rejects = &self.context.rejects;
        let wants_stop = !rejects.is_default() && rejects.policy().topic().is_none();
        self.options.skip_lost_data.unwrap_or(!wants_stop && view.at(&file.origin).is_some())
    }

    /// Returns whether a log is present that is no generation of `file`. If none is, their volume may only be away.
    fn has_other_log(&self, file: &Followed, fates: &[Fate], view: &View<'_>) -> bool {
        let is_other = |path: &Path| path != file.origin && !is_rotated(path, &file.origin, None);
        let is_present = |fate: &Fate| !matches!(fate, Fate::Gone { .. } | Fate::Offline);
        self.list.iter().zip(fates).any(|(other, fate)| is_present(fate) && is_other(&other.origin))
            || view.unclaimed_matches().iter().any(|it| is_other(&it.path))
    }

    /// Marks the new archives as read whose lines come from a followed file, and holds back those that may yet turn
    /// out to be such.
    fn skip_known_archives(
        &self,
        new: &mut Vec<(Followed, Stat)>,
        fates: &[Fate],
        held: &mut HashMap<FileKey, (u64, Deadline)>,
    ) -> Result<(), Interruption> {
        // An archive is empty at first.
        let is_archive =
            |file: &Followed| file.unpacked == Some(0) || (file.size < 8 && uncompressed(&file.path).is_some());
        if !new.iter().any(|(file, _)| is_archive(file)) {
            return Ok(());
        }
        let sight = |(file, stat): &(Followed, Stat)| Sighting {
            stat: stat.clone(),
            place: file.place,
            head: None,
            proof: Proof::Enough,
        };
        let sightings = Vec::from_iter(new.iter().map(sight));
        for index in (0..new.len()).rev() {
            if !is_archive(&new[index].0) {
                continue;
            }
            let known = self.list.iter().zip(fates).filter_map(|(file, fate)| match fate {
                Fate::Found(now) | Fate::Copied(now) => Some((file, now)),
                _ => None,
            });
            let plain = new.iter().map(|(file, _)| file).zip(&sightings).filter(|(file, _)| !is_archive(file));
            let overlap = search::overlap(&new[index].0, known.chain(plain))?;
            let (archive, key) = (&mut new[index].0, sightings[index].stat.key);
            match overlap {
                Overlap::None => {}
                Overlap::Whole(length) => {
                    (archive.unpacked, archive.expecting) = (Some(length), Expecting::Line);
                    archive.skip_to(archive.size).map_err(at(&archive.path))?;
                }
                Overlap::Unknown => {
                    // xz can be silent for a long time while it compresses.
                    let has_source = uncompressed(&archive.path).is_some_and(|source| source.exists());
                    let wait = self.options.rotation_wait.max(if has_source { LINGER } else { Duration::ZERO });
                    let hold = self.hold(key, archive.size, wait);
                    // No later scan would find an unmatched archive again, so only its source can replace it.
                    if hold.1.left().is_some() && (has_source || archive.place == Place::Matched) {
                        held.insert(key, hold);
                    }
                }
            }
        }
        new.retain(|(_, stat)| !held.contains_key(&stat.key));
        Ok(())
    }

    /// Returns the entry for [`held`](Self::held). The wait starts again whenever the file grows.
    fn hold(&self, key: FileKey, size: u64, wait: Duration) -> (u64, Deadline) {
        self.held.get(&key).copied().filter(|(held, _)| *held == size).unwrap_or((size, Deadline::after(wait)))
    }

    /// Returns whether `stat` has the name and the content of a copy that `copytruncate` is making of one of the `originals`.
    fn may_be_copy(
        &self,
        stat: &Stat,
        originals: Vec<usize>,
        fates: &[Fate],
        view: &mut View<'_>,
    ) -> Result<bool, Interruption> {
        let originals = originals.into_iter().map(|index| (&self.list[index], &fates[index]));
        for (file, fate) in originals.filter(|(file, _)| file.may_be_rotated_to(&stat.path)) {
            let is_original = matches!(fate, Fate::Found(found) if found.stat.path == file.origin);
            if is_original && file.with_file(|handle| file.verify(handle)).map_err(at(&file.path))?.is_none() {
                return Err(Interruption::Changed(file.path.clone()));
            }
            if (is_original || !file.is_rotated()) && search::is_pending_copy(stat, &file.origin, view)? {
                return Ok(true);
            }
        }
        // The original may be new too.
        search::is_pending_copy(stat, &stat.path.with_extension(""), view)
    }

    /// Stores what remains of the files that are gone, and reads the others until `out` is full.
    pub(super) fn read(&mut self, out: &mut Emitter<'_>) -> Result<(), Interruption> {
        for file in self.list.iter_mut().filter(|file| matches!(file.place, Place::Gone { .. })) {
            reader::finish(file, &self.options, out)?;
        }
        let successors = self.successors();
        let mut successors = self.drop_where(successors, |file, _| matches!(file.place, Place::Gone { .. }));
        self.commit_if_needed(out)?;
        if !self.is_in_round() {
            self.list.iter_mut().for_each(|file| file.goal = file.size);
            (successors, self.read_error) = (self.successors(), None);
        }
        for index in 0..self.list.len() {
            if out.is_full() {
                break;
            }
            match self.read_one(index, &successors, out) {
                Err(Interruption::Unreadable(error)) => {
                    let file = &mut self.list[index];
                    (file.goal, file.unpacker) = (file.fingerprint.offset, None);
                    self.read_error.get_or_insert(error);
                }
                outcome => outcome?,
            }
        }

        let (wait, matches_archives) =
            (self.options.rotation_wait, self.options.paths.iter().any(|it| uncompressed(it).is_some()));
        self.drop_where(successors, |file, successor| {
            let linger = match (file.place, successor) {
                (Place::Matched | Place::Offline, _) | (Place::Unmatched, Some(0)) => return false,
                // Until there is a successor, only this file shows which later generations were not read.
                (Place::Unmatched, None) if file.origins().any(|origin| is_rotated(&file.path, origin, None)) => {
                    return false;
                }
                // Its archive will match, and must not be taken for a new file.
                (Place::Unmatched, _) if matches_archives => return false,
                (Place::Unmatched, Some(_)) => wait.max(LINGER),
                _ => wait,
            };
            file.fingerprint.offset >= file.size && file.is_idle_for(linger)
        });
        Ok(())
    }

    fn read_one(
        &mut self,
        index: usize,
        successors: &[Option<u64>],
        out: &mut Emitter<'_>,
    ) -> Result<(), Interruption> {
        let Some(ending) = self.ending(index, successors) else { return Ok(()) };
        while reader::read(&mut self.list[index], ending, &self.options, out)? == Pause::NeedsCommit {
            // If the commit fails, the next poll repeats it before it reads.
            self.needs_commit = true;
            for later in (index + 1..self.list.len()).take(FORMATS_AHEAD) {
                let ending = self.ending(later, successors).filter(|_| self.list[later].unpacked.is_none());
                // The file's own turn reports an error.
                let _ = ending.map(|ending| reader::prepare(&mut self.list[later], ending, &self.options, out));
            }
            self.commit_if_needed(out)?;
        }
        Ok(())
    }

    /// Returns what follows the goal of a file, or `None` if it has nothing before that.
    fn ending(&self, index: usize, successors: &[Option<u64>]) -> Option<Ending> {
        let (file, options) = (&self.list[index], &self.options);
        if file.place == Place::Offline || file.is_refused || file.fingerprint.offset >= file.goal {
            return None;
        }
        // A log that is being written can pause in the middle of a line for any time.
        let is_delivered = options.format == TailFormat::Csv || !file.has_grown;
        let default_wait = LAST_LINE_WAIT * if file.size.is_multiple_of(WRITE_BUFFER_BYTES) { 120 } else { 1 };
        let is_finished = match file.is_rotated() {
            // Lines in the successor show that the writer has moved on.
            true => successors[index].is_some_and(|goal| goal > 0) || file.is_idle_for(options.rotation_wait),
            false => options
                .last_line_wait
                .or(is_delivered.then_some(default_wait))
                .is_some_and(|wait| file.is_idle_for(wait)),
        };
        Some(match file.goal == file.size {
            true if is_finished => Ending::FileEnd,
            true if file.is_idle_for(options.multiline_wait) => Ending::Pause,
            _ => Ending::Goal,
        })
    }

    /// Stops following the files that `is_over` selects, and remembers those that could come back. Returns the successors of
    /// the others.
    fn drop_where(
        &mut self,
        successors: Vec<Option<u64>>,
        is_over: impl Fn(&Followed, Option<u64>) -> bool,
    ) -> Vec<Option<u64>> {
        let now = (self.context.now().0 / 1000).max(1).cast_unsigned();
        let (mut successors, mut kept, mut latest) = (successors.into_iter(), Vec::new(), Vec::new());
        let dropped = self.list.extract_if(.., |file| {
            let successor = successors.next().flatten();
            let is_over = is_over(file, successor);
            if is_over {
                latest.push(successor.is_none())
            } else {
                kept.push(successor)
            }
            is_over
        });
        for (mut file, is_latest) in Vec::from_iter(dropped).into_iter().zip(latest) {
            if file.place == (Place::Gone { may_return: false }) || file.size == 0 && !is_latest {
                self.journal.forget(&file);
                continue;
            }
            file.is_latest = is_latest && file.absent_since == 0;
            file.absent_since = if file.absent_since == 0 { now } else { file.absent_since };
            self.absent.add(file);
        }
        while let Some(file) = self.absent.pop_expired(now) {
            self.journal.forget(&file);
        }
        kept
    }

    /// Returns for each file the greatest goal of the later files with its origin, if there are any.
    fn successors(&self) -> Vec<Option<u64>> {
        let mut goals = HashMap::<&Path, u64>::new();
        let mut successors = vec![None; self.list.len()];
        for (file, successor) in self.list.iter().zip(&mut successors).rev() {
            *successor = goals.get(&*file.origin).copied();
            goals.insert(&file.origin, successor.unwrap_or(0).max(file.goal));
        }
        successors
    }

    /// Keeps the most recently written files open, so that they can be finished if they are deleted.
    fn keep_open(&mut self) {
        // On Windows, an open file can keep the writer from rotating it, and a handle does not show which file it is.
        let limit = if cfg!(unix) { self.options.max_open_files } else { 0 };
        let mut files: Vec<_> = self
            .list
            .iter_mut()
            .filter(|file| !file.is_refused && !matches!(file.place, Place::Offline | Place::Gone { .. }))
            .collect();
        files.compact_sort_by_key(|file| (file.place != Place::Unlinked, std::cmp::Reverse(file.modified)));
        files.iter_mut().skip(limit).for_each(|file| file.handle = None);
        for file in files.into_iter().take(limit).filter(|file| file.handle.is_none()) {
            // If this fails, so does reading, which reports it.
            file.handle = file::open(&file.path, file.id).ok();
        }
    }
}

/// Returns `false` for a file that cannot be read. Following it reports that.
fn unless_unreadable(answer: Result<bool, Interruption>) -> Result<bool, Interruption> {
    if matches!(answer, Err(Interruption::Unreadable(_))) { Ok(false) } else { answer }
}

fn follow(origin: PathBuf, stat: Stat, view: &mut View<'_>) -> Result<Followed, Interruption> {
    let (head, place) = (view.head(&stat)?, view.place(&stat));
    let mut file = Followed::new(0, origin, stat.path.clone(), stat.id);
    file.update(stat, place, Some(head));
    Ok(file)
}

/// Follows a copy from where its original was read, so that it is not taken for a new file.
fn rest_of_short_copy(original: &Followed, copy: &Sighting) -> Result<Followed, Interruption> {
    let mut file = Followed::new(0, original.origin.clone(), copy.stat.path.clone(), copy.stat.id);
    file.update(copy.stat.clone(), copy.place, copy.head.clone());
    file.target.clone_from(&original.target);
    let read = original.position() + original.unterminated.max(original.half_line.len() as u64);
    if file.unpacked.is_some() {
        file.unpacked = Some(read);
    } else {
        file.skip_to(copy.stat.size.min(read)).map_err(at(&file.path))?;
    }
    file.sample_len = original.sample_len;
    file.expecting = if file.position() == 0 { Expecting::FirstLine } else { original.expecting };
    Ok(file)
}
