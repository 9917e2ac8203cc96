//! The set of followed files: keeps it in step with the file system, and reads the files in order.
//!
//! Each poll starts with a scan. Reading happens in rounds, which can span many polls. A round reads each file up to
//! the size that it had at the round's start, oldest file first. A rotated file is thus read before its successor, and
//! a busy file cannot starve the others.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::tail::checkpoint;
use crate::connect::tail::file::{self, FileKey, Interruption, Stat, at};
use crate::connect::tail::followed::{Expecting, Followed, Place};
use crate::connect::tail::names::{age_order, is_rotated, may_be_rotated, uncompressed};
use crate::connect::tail::options::{Options, TailStart};
use crate::connect::tail::patterns::Patterns;
use crate::connect::tail::reader::{self, Pause};
use crate::connect::tail::search::{self, Fate, Overlap, Sighting};
use crate::connect::tail::view::View;
use crate::platform::time::Deadline;

/// The number of files for which the pause between idle scans grows by one poll's wait.
const FILES_PER_WAIT: usize = 500;
/// The pause before a scan is repeated because files were changing.
const SETTLE: Duration = Duration::from_millis(20);
/// How often a scan is repeated before that counts as a failure.
const ATTEMPTS: u32 = 500;
/// How long a rotated file is still watched after its last write, when its successor is in use. Some processes of the
/// writer may not have reopened the file yet.
const LINGER: Duration = Duration::from_secs(300);
/// The assumed speed of the fsync between a copy and the truncation of its original, in bytes per second.
const SYNC_RATE: u64 = 5 << 20;

/// An open tail source.
pub(super) struct Follower {
    patterns: Patterns,
    files: Files,
    /// The checkpoint that the runtime has.
    reported: Option<Checkpoint>,
}

struct Files {
    options: Options,
    /// The files in the order in which they are read.
    list: Vec<Followed>,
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
}

impl Follower {
    pub(super) fn open(
        options: &Options,
        context: &Context,
        from: Option<&Checkpoint>,
    ) -> Result<Self, ConnectorError> {
        let patterns = Patterns::new(options)?;
        patterns.check_kinds()?;
        let (next_stream, list) = from.map(checkpoint::decode).transpose()?.unwrap_or_default();
        let (options, needs_commit) = (options.clone(), from.is_none());
        let mut files =
            Files { options, list, next_stream, needs_commit, missed: HashSet::new(), held: HashMap::new() };
        if from.is_none() && files.options.start == TailStart::End {
            settle(context, || files.start_at_end(&patterns))?;
        }
        Ok(Self { patterns, files, reported: from.cloned() })
    }

    pub(super) fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let unreadable = settle(&out.context().clone(), || self.scan_and_read(out))?;
        let checkpoint = self.files.checkpoint()?;
        if !self.files.is_in_round() {
            out.context().control.set_warning(unreadable.map(|error| error.to_string()));
        }
        if self.reported.as_ref() == Some(&checkpoint) {
            out.context().wait(wait.saturating_mul((1 + self.files.list.len() / FILES_PER_WAIT) as u32));
            return Ok(None);
        }
        self.reported = Some(checkpoint.clone());
        Ok(Some(checkpoint))
    }

    pub(super) fn is_behind(&self) -> bool {
        !self.files.held.is_empty() || self.files.list.iter().any(|file| file.has_lines_before(file.size))
    }

    /// Returns the error of a new file that cannot be read, if there is one.
    fn scan_and_read(&mut self, out: &mut Emitter<'_>) -> Result<Option<ConnectorError>, Interruption> {
        let mut view = View::new(&self.patterns);
        self.files.scan(&mut view)?;
        for file in &mut self.files.list {
            if file.place == Place::Gone {
                reader::finish(file, &self.files.options, out)?;
            }
        }
        self.files.list.retain(|file| file.place != Place::Gone);
        if std::mem::take(&mut self.files.needs_commit) {
            out.commit(self.files.checkpoint()?)?;
        }
        self.files.read(out)?;
        Ok(view.error)
    }
}

impl Files {
    fn checkpoint(&self) -> Result<Checkpoint, ConnectorError> {
        checkpoint::encode(self.next_stream, &self.list)
    }

    fn start_at_end(&mut self, patterns: &Patterns) -> Result<(), Interruption> {
        self.list.clear();
        let mut view = View::new(patterns);
        self.scan(&mut view)?;
        view.error.map_or(Ok(()), Err)?;
        self.list.iter_mut().try_for_each(|file| reader::skip_to_end(file, &self.options).map_err(at(&file.path)))
    }

    /// Brings the list up to date. If it fails, the list is unchanged.
    fn scan(&mut self, view: &mut View<'_>) -> Result<(), Interruption> {
        let found = self.list.iter().map(|file| search::locate(file, view)).collect::<Result<Vec<_>, _>>()?;
        let is_missed = |(file, found): (&Followed, &Option<Sighting>)| {
            let is_new = |place| place != file.place && place == Place::Unlinked;
            found.as_ref().map_or(file.place != Place::Offline, |found| is_new(found.place)).then_some(file.stream)
        };
        let missed = self.list.iter().zip(&found).filter_map(is_missed).collect();
        let earlier = std::mem::replace(&mut self.missed, missed);
        let is_first_miss = |file: &&Followed| self.missed.contains(&file.stream) && !earlier.contains(&file.stream);
        if let Some(file) = self.list.iter().find(is_first_miss) {
            return Err(Interruption::Changed(file.path.clone()));
        }
        let fates = self.list.iter().zip(found).map(|(file, found)| search::resolve(file, found, view));
        let mut fates = fates.collect::<Result<Vec<_>, _>>()?;
        search::reclaim_archives(&self.list, &mut fates, view)?;
        let new = self.find_new(&fates, view)?;

        for (file, fate) in self.list.iter_mut().zip(fates) {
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
                Fate::Offline | Fate::Gone { .. } => {
                    file.place = if matches!(fate, Fate::Offline) { Place::Offline } else { Place::Gone };
                    (file.handle, file.head) = (None, None);
                    continue;
                }
            };
            let Sighting { stat, mut place, head } = sighting;
            if place == Place::Unmatched && stat.path == file.origin {
                // At the first scan, the patterns have changed, unless a directory could not be listed.
                place = if view.error.is_some() || file.head.is_some() { Place::Matched } else { Place::Gone };
            }
            // A file that has only got another name is still being written.
            if stat.path != file.path && place == Place::Matched && !may_be_rotated(&stat.path, &file.origin) {
                file.origin = if file.origin.exists() { file.origin.clone() } else { stat.path.clone() };
            }
            self.needs_commit |= file.update(stat, place, head);
        }
        for file in new {
            self.list.push(Followed { stream: self.next_stream, ..file });
            (self.next_stream, self.needs_commit) = (self.next_stream + 1, true);
        }
        Ok(())
    }

    /// Returns the files to follow from now on, oldest first and still without a stream. Fails if data is lost.
    fn find_new(&mut self, fates: &[Fate], view: &mut View<'_>) -> Result<Vec<Followed>, Interruption> {
        let mut new = Vec::new();
        for ((file, fate), successor) in self.list.iter().zip(fates).zip(self.successors()) {
            if let Fate::Gone { loss: Some(loss), .. } = fate {
                if !self.options.skip_lost_data {
                    let message = format!("{loss}, or set `skip_lost_data` to continue without those lines");
                    return Err(ConnectorError::fatal(message).into());
                }
                event!(target: "headwater::connect", WARN, "skipping lost lines", reason = loss);
            }
            let sighting = match fate {
                Fate::Found(sighting) | Fate::Copied(sighting) | Fate::Archived(sighting) => Some(sighting),
                Fate::Gone { short_copy: Some(copy), .. } => {
                    new.push(rest_of_short_copy(file, copy)?);
                    Some(copy)
                }
                Fate::Gone { .. } | Fate::Offline => None,
            };
            let is_unlinked = |now: &Sighting| now.place == Place::Unlinked && file.place != Place::Unlinked;
            let has_left = sighting.is_none_or(|now| now.stat.path != file.path || is_unlinked(now));
            // A rotated file need not move again when its successor is rotated during a downtime.
            if successor.is_none() && (has_left || (file.is_rotated() && file.head.is_none())) {
                view.add_siblings(file)?;
                for stat in search::unseen_generations(file, sighting.map(|now| &now.stat), view) {
                    if !search::is_pending_copy(&stat, &file.origin, view)? && view.claim(&stat) {
                        new.push(follow(file.origin.clone(), stat, view)?);
                    }
                }
            }
        }

        let mut matched = view.unclaimed(|stat| view.place(stat) == Place::Matched);
        matched.sort_by_cached_key(|stat| (stat.modified, age_order(&stat.path)));
        let mut held = HashMap::new();
        for stat in matched {
            if !view.claim(&stat) {
                continue;
            }
            // A file that cannot be read is reported below.
            let may_be_copy = match self.may_be_copy(&stat, fates, view) {
                Err(Interruption::Failed(_)) => false,
                result => result?,
            };
            if may_be_copy {
                let wait = self.options.rotation_wait.saturating_add(Duration::from_secs(stat.size / SYNC_RATE));
                let hold = self.hold(stat.key, stat.size, wait);
                if hold.1.left().is_some() {
                    held.insert(stat.key, hold);
                    continue;
                }
            }
            match follow(stat.path.clone(), stat, view) {
                Ok(file) => new.push(file),
                Err(Interruption::Failed(error)) => view.error = view.error.take().or(Some(error)),
                Err(changed) => return Err(changed),
            }
        }
        self.skip_known_archives(&mut new, fates, &mut held)?;
        self.held = held;
        Ok(new)
    }

    /// Marks the new archives as read whose lines come from a followed file, and holds back those that may yet turn
    /// out to be such.
    fn skip_known_archives(
        &self,
        new: &mut Vec<Followed>,
        fates: &[Fate],
        held: &mut HashMap<FileKey, (u64, Deadline)>,
    ) -> Result<(), Interruption> {
        // An archive is empty at first.
        let is_archive =
            |file: &Followed| file.unpacked == Some(0) || (file.size < 8 && uncompressed(&file.path).is_some());
        if !new.iter().any(is_archive) {
            return Ok(());
        }
        let sight = |file: &Followed| {
            let stat = file.with_file(|handle| Stat::of_file(&file.path, handle)).map_err(at(&file.path))?;
            Ok(Sighting { stat, place: file.place, head: None })
        };
        let sightings = new.iter().map(sight).collect::<Result<Vec<_>, Interruption>>()?;
        for index in (0..new.len()).rev() {
            if !is_archive(&new[index]) {
                continue;
            }
            let known = self.list.iter().zip(fates).filter_map(|(file, fate)| match fate {
                Fate::Found(now) | Fate::Copied(now) => Some((file, now)),
                _ => None,
            });
            let plain = new.iter().zip(&sightings).filter(|(file, _)| !is_archive(file));
            let overlap = search::overlap(&new[index], known.chain(plain))?;
            let (archive, key) = (&mut new[index], sightings[index].stat.key);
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
        let mut keys = sightings.iter().map(|now| now.stat.key);
        new.retain(|_| keys.next().is_none_or(|key| !held.contains_key(&key)));
        Ok(())
    }

    /// Returns the entry for [`held`](Self::held). The wait starts again whenever the file grows.
    fn hold(&self, key: FileKey, size: u64, wait: Duration) -> (u64, Deadline) {
        self.held.get(&key).copied().filter(|(held, _)| *held == size).unwrap_or((size, Deadline::after(wait)))
    }

    /// Returns whether `stat` has the name and the content of a copy that `copytruncate` is making.
    fn may_be_copy(&self, stat: &Stat, fates: &[Fate], view: &mut View<'_>) -> Result<bool, Interruption> {
        for (file, fate) in self.list.iter().zip(fates).filter(|(file, _)| may_be_rotated(&stat.path, &file.origin)) {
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

    fn is_in_round(&self) -> bool {
        self.list.iter().any(|file| file.has_lines_before(file.goal))
    }

    fn read(&mut self, out: &mut Emitter<'_>) -> Result<(), Interruption> {
        if !self.is_in_round() {
            self.list.iter_mut().for_each(|file| file.goal = file.size);
        }
        self.keep_open();
        let wait = self.options.rotation_wait;
        let successors = self.successors();
        for (index, successor) in successors.iter().enumerate() {
            let file = &self.list[index];
            // Lines in the successor show that the writer has moved on.
            let is_finished = file.is_rotated()
                && file.goal == file.size
                && (successor.is_some_and(|goal| goal > 0) || file.is_idle_for(wait));
            if file.place == Place::Offline {
                continue;
            }
            while reader::read(&mut self.list[index], is_finished, &self.options, out)? == Pause::NeedsCommit {
                // If the commit fails, the next poll repeats it before it reads.
                self.needs_commit = true;
                out.commit(self.checkpoint()?)?;
                self.needs_commit = false;
            }
        }

        let matches_archives = self.options.paths.iter().any(|pattern| uncompressed(pattern).is_some());
        let mut successors = successors.into_iter();
        self.list.retain(|file| {
            let linger = match (file.place, successors.next().flatten()) {
                (Place::Matched | Place::Offline, _) | (Place::Unmatched, Some(0)) => return true,
                // Until there is a successor, only this file shows which later generations were not read.
                (Place::Unmatched, None) if is_rotated(&file.path, &file.origin, None) => return true,
                // Its archive will match, and must not be taken for a new file.
                (Place::Unmatched, _) if matches_archives => return true,
                (Place::Unmatched, Some(_)) => wait.max(LINGER),
                _ => wait,
            };
            file.fingerprint.offset < file.size || !file.is_idle_for(linger)
        });
        Ok(())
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
        let mut files: Vec<_> = self.list.iter_mut().filter(|file| file.place != Place::Offline).collect();
        files.sort_by_key(|file| (file.place != Place::Unlinked, std::cmp::Reverse(file.modified)));
        files.iter_mut().skip(limit).for_each(|file| file.handle = None);
        for file in files.into_iter().take(limit).filter(|file| file.handle.is_none()) {
            // If this fails, so does reading, which reports it.
            file.handle = file::open(&file.path, file.id).ok();
        }
    }
}

/// Repeats `step` while files change under it.
fn settle<T>(context: &Context, mut step: impl FnMut() -> Result<T, Interruption>) -> Result<T, ConnectorError> {
    let mut attempts = 0..ATTEMPTS;
    loop {
        match step() {
            Ok(result) => return Ok(result),
            Err(Interruption::Failed(error)) => return Err(error),
            Err(Interruption::Changed(_)) if attempts.next().is_some() && context.wait(SETTLE) => {}
            Err(Interruption::Changed(path)) => {
                let path = path.display();
                return Err(ConnectorError::retry(format!(
                    "{path} is replaced or shrinks whenever it is read; add it to `exclude` if it is not a log"
                )));
            }
        }
    }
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
    let read = original.position() + original.half_line.len() as u64;
    if file.unpacked.is_some() {
        file.unpacked = Some(read);
    } else {
        file.skip_to(copy.stat.size.min(read)).map_err(at(&file.path))?;
    }
    file.sample_len = original.sample_len;
    file.expecting = if file.position() == 0 { Expecting::FirstLine } else { original.expecting };
    Ok(file)
}
