//! The files that could not be read when they were found. Rotation must not make the source forget them.

use std::path::PathBuf;

use crate::connect::runtime::error::ConnectorError;
use crate::connect::tail::file::{Interruption, Stat};
use crate::connect::tail::view::View;

/// The unreadable files that one scan has met, each with whether that scan has missed it.
#[derive(Default)]
pub(super) struct Unreadable(Vec<(Stat, bool)>);

impl Unreadable {
    /// Returns the result of reading `stat`, or remembers the file and shows its error.
    pub(super) fn note<T>(
        &mut self,
        stat: &Stat,
        read: Result<T, Interruption>,
        error: &mut Option<ConnectorError>,
    ) -> Result<Option<T>, Interruption> {
        match read {
            Err(Interruption::Unreadable(cause)) => {
                error.get_or_insert(cause);
                self.0.push((stat.clone(), false));
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Looks for the files of the `earlier` scan that this one has not met. Returns those that have another name now, and the
    /// paths of those that have gone with their lines.
    pub(super) fn search(&mut self, earlier: &Self, view: &mut View<'_>) -> (Vec<Stat>, Vec<PathBuf>) {
        let (mut moved, mut gone) = (Vec::new(), Vec::new());
        for (stat, was_missed) in &earlier.0 {
            let is_listed = view.has_id(stat.id) || stat.path.parent().is_some_and(|it| view.add_directory(it).is_ok());
            if view.has_id(stat.id) {
                moved.extend(view.with_id(stat.id).pop().filter(|now| view.claim(now)));
            } else if is_listed && *was_missed {
                gone.extend((stat.size > 0).then(|| stat.path.clone()));
            } else {
                // A scan can miss a file that is being renamed.
                self.0.push((stat.clone(), is_listed));
            }
        }
        (moved, gone)
    }
}
