//! The `Contender` trait: a type-erased implementation under test, which gets one row in each table that applies to it.
//!
//! The runner (`run.rs`) and the report (`report.rs`) use only this trait. The logs are in `peers`, and the channels and
//! rings in `memory_contenders`.

use std::path::Path;

use crate::cell::Cell;
use crate::figures::Figures;
use crate::harness::Result;
use crate::task::Task;

pub(crate) trait Contender {
    fn label(&self) -> Label;

    /// Returns whether the contender can run `task`, and the descriptive columns of its row.
    fn fit(&self, task: &Task) -> Fit;

    /// Runs one cell in this process, with its files in `dir`. The contender must fit the cell's task.
    fn run(&self, cell: &Cell, dir: &Path) -> Result<Figures>;

    /// Returns whether the contender handles this kind of cell (log or memory). Contender names are unique only
    /// within one kind.
    fn knows(&self, cell: &Cell) -> bool;
}

pub(crate) struct Label {
    /// The name in the tables and on the command line.
    pub(crate) name: &'static str,
    /// The package name in `Cargo.lock`, used to look up the version.
    pub(crate) package: &'static str,
    /// Caveats found in the contender's source code, printed below the tables.
    pub(crate) notes: &'static [&'static str],
}

impl Label {
    /// Returns whether the label belongs to one of Headwater's rows.
    pub(crate) fn is_own(&self) -> bool {
        self.package == "headwater"
    }
}

pub(crate) enum Fit {
    /// The contender has no row in the task's table.
    LeftOut,
    /// The contender gets a row without results, because it lacks the feature that the task needs.
    Excused { facts: Vec<&'static str>, why: &'static str },
    Fits {
        /// The contents of the descriptive columns, one for each entry of `Topic::facts`.
        facts: Vec<&'static str>,
        /// A footnote for the result, set if the contender uses a different call than the task specifies.
        remark: Option<&'static str>,
    },
}

impl Fit {
    pub(crate) fn is_run(&self) -> bool {
        matches!(self, Fit::Fits { .. })
    }
}
