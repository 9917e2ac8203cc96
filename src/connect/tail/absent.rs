//! The positions in files that have gone, in case they come back, as they do when a volume is mounted late.

use std::collections::HashMap;
use std::path::PathBuf;

use crate::common::sorted::{SortedMap, SortedSet};
use crate::connect::tail::file::{FileId, Stat};
use crate::connect::tail::followed::Followed;

/// How long an absent file is remembered, in seconds, and how many are.
const AGE_MAX: u64 = 7 * 86_400;
const COUNT_MAX: usize = 100_000;

#[derive(Default)]
pub(super) struct Absent {
    files: SortedMap<u64, Followed>,
    by_id: HashMap<FileId, u64>,
    /// The streams of the files that are the [latest](Followed::is_latest) at their origins.
    latest: HashMap<PathBuf, u64>,
    /// The origin of each file, the time at which it went, and its stream.
    by_origin: SortedSet<(PathBuf, u64, u64)>,
    by_age: SortedSet<(u64, u64)>,
}

impl Absent {
    pub(super) fn files(&mut self) -> impl Iterator<Item = &mut Followed> {
        self.files.values_mut()
    }

    pub(super) fn add(&mut self, mut file: Followed) {
        file.release();
        self.by_id.insert(file.id, file.stream);
        self.by_origin.insert((file.origin.clone(), file.absent_since, file.stream));
        self.latest.extend(file.is_latest.then(|| (file.origin.clone(), file.stream)));
        self.by_age.insert((file.absent_since, file.stream));
        self.files.insert(file.stream, file);
    }

    /// Removes the files that a new one may be, or may have followed: one with its identity, and the last one with its path.
    /// The generations that went with them come too.
    pub(super) fn take_for(&mut self, stat: &Stat) -> Vec<Followed> {
        let is_same = |stream: &u64| {
            // Without a time of creation, the inode alone could be that of a new file with the same header.
            let file = &self.files[stream];
            stat.id.created != 0 || file.fingerprint.is_distinctive() || file.modified == stat.modified
        };
        let streams = [self.by_id.get(&stat.id).copied().filter(is_same), self.latest.get(&stat.path).copied()];
        let with_generations = |stream: u64| {
            let key = |other| (self.files[&stream].origin.clone(), self.files[&stream].absent_since, other);
            self.by_origin.range(key(0)..=key(u64::MAX)).map(|(.., other)| *other)
        };
        let streams = Vec::from_iter(streams.into_iter().flatten().flat_map(with_generations));
        streams.into_iter().filter_map(|stream| self.remove(stream)).collect()
    }

    /// Removes a file that has been absent for too long at the time `now`, or is one too many.
    pub(super) fn pop_expired(&mut self, now: u64) -> Option<Followed> {
        let (_, stream) = self
            .by_age
            .first()
            .filter(|(since, _)| now.saturating_sub(*since) > AGE_MAX || self.files.len() > COUNT_MAX)?;
        self.remove(*stream)
    }

    fn remove(&mut self, stream: u64) -> Option<Followed> {
        let file = self.files.remove(&stream)?;
        if self.by_id.get(&file.id) == Some(&stream) {
            self.by_id.remove(&file.id);
        }
        if self.latest.get(&file.origin) == Some(&stream) {
            self.latest.remove(&file.origin);
        }
        self.by_origin.remove(&(file.origin.clone(), file.absent_since, stream));
        self.by_age.remove(&(file.absent_since, stream));
        Some(file)
    }
}
