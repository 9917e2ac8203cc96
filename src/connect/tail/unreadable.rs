//! The files that could not be read when they were found. Neither rotation nor a restart makes the source forget them.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use crate::connect::runtime::error::ConnectorError;
use crate::connect::tail::file::{FileId, Interruption, Stat};
use crate::connect::tail::followed::Followed;
use crate::connect::tail::journal::Journal;
use crate::connect::tail::view::View;

/// The unreadable files that one scan has met.
#[derive(Default)]
pub(super) struct Unreadable {
    /// Their entries in the checkpoint.
    pub(super) files: Vec<Followed>,
    /// Those that the scan has missed.
    pub(super) missed: HashSet<FileId>,
}

impl Unreadable {
    fn add(&mut self, origin: &Path, path: &Path, id: FileId, size: u64) {
        self.files.push(Followed { size, is_unreadable: true, ..Followed::new(0, origin.into(), path.into(), id) });
    }

    /// Returns the result of reading `stat`, or remembers the file and shows its error.
    pub(super) fn note<T>(
        &mut self,
        origin: &Path,
        stat: &Stat,
        read: Result<T, Interruption>,
        error: &mut Option<ConnectorError>,
    ) -> Result<Option<T>, Interruption> {
        match read {
            Err(Interruption::Unreadable(cause)) => {
                error.get_or_insert(cause);
                self.add(origin, &stat.path, stat.id, stat.size);
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Looks for the files of the `earlier` scan that this one has not met. Returns those that have another name now, with
    /// their origins, and the paths of those that have lost their lines.
    pub(super) fn search(&mut self, earlier: &Self, view: &mut View<'_>) -> (Vec<(PathBuf, Stat)>, Vec<PathBuf>) {
        let (mut moved, mut gone, patterns) = (Vec::new(), Vec::new(), view.patterns);
        for &Followed { ref origin, ref path, id, size, .. } in
            earlier.files.iter().filter(|file| !patterns.is_excluded(&file.origin))
        {
            let is_listed =
                view.size_of(id).is_some() || path.parent().is_some_and(|it| view.add_directory(it).is_ok());
            if let Some(present_size) = view.size_of(id) {
                gone.extend((present_size < size).then(|| path.clone()));
                // If it is unclaimed at its origin, the patterns no longer match it.
                let now = view.with_id(id).pop().filter(|now| now.path != *origin && view.claim(now));
                moved.extend(now.map(|now| (origin.clone(), now)));
            } else if is_listed && earlier.missed.contains(&id) {
                gone.extend((size > 0).then(|| path.clone()));
            } else {
                // A scan can miss a file that is being renamed.
                self.add(origin, path, id, size);
                self.missed.extend(is_listed.then_some(id));
            }
        }
        (moved, gone)
    }

    /// Takes over the result of a scan. A file that has not moved keeps its entry in the checkpoint.
    pub(super) fn replace(&mut self, scanned: Self, journal: &mut Journal, next_stream: &mut u64) {
        let earlier = std::mem::replace(self, scanned).files.into_iter();
        let mut earlier = HashMap::<_, _>::from_iter(earlier.map(|file| ((file.id, file.path.clone()), file)));
        for file in &mut self.files {
            if let Some(known) = earlier.remove(&(file.id, file.path.clone())) {
                *file = Followed { size: file.size, ..known };
            } else {
                file.stream = *next_stream;
                *next_stream += 1;
            }
        }
        earlier.values().for_each(|file| journal.forget(file));
    }
}
