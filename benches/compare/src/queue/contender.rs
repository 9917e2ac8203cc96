//! The list of work queue contenders, in table order.

use std::path::Path;

use crate::cell::{self, Figures};
use crate::contender::{Contender, Fit, Label};
use crate::harness::{Level, Result};
use crate::plan::Task;
use crate::queue::harness::Peer;
use crate::queue::headwater::Headwater;
use crate::queue::sqlite::{Sqlite, Unsynced};

pub(crate) fn all() -> Vec<Box<dyn Contender>> {
    vec![
        Box::new(AsQueue(Headwater)),
        Box::new(AsQueue(Sqlite { unsynced: Unsynced::Normal })),
        Box::new(AsQueue(Sqlite { unsynced: Unsynced::Off })),
    ]
}

/// Adapter from a queue `Peer` to the type-erased `Contender`.
struct AsQueue<P>(P);

impl<P: Peer> Contender for AsQueue<P> {
    fn label(&self) -> Label {
        let card = self.0.card();
        Label { name: card.name, package: card.package, notes: card.notes }
    }

    fn fit(&self, task: &Task) -> Fit {
        let Some(cell::Cell::Queue(cell)) = task.cells.first() else { return Fit::LeftOut };
        let card = self.0.card();
        let on_return = match cell.level {
            Level::Appended => Some(card.appended),
            Level::Synced => card.synced,
        };
        on_return.map_or(Fit::LeftOut, |on_return| Fit::Fits { facts: vec![on_return], remark: None })
    }

    fn run(&self, cell: &cell::Cell, dir: &Path) -> Result<Figures> {
        match cell {
            cell::Cell::Queue(cell) => cell.measure(&self.0, dir),
            _ => Err("a queue peer can only run queue workloads".into()),
        }
    }

    fn knows(&self, cell: &cell::Cell) -> bool {
        matches!(cell, cell::Cell::Queue(_))
    }
}
