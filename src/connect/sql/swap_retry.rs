//! When a sink tries again to replace the rows of a table that has refused them. An attempt can write the whole table.

use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::store::Store;
use crate::platform::time::Deadline;

/// The first and the longest pause, and its growth with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(4);
const PAUSE_MAX: Duration = Duration::from_secs(600);
const GROWTH: u32 = 5;
/// The least pause as a multiple of the time of an attempt, during which the other tables have waited.
const COST_FACTOR: u32 = 10;

struct Retry {
    pause: Duration,
    at: Deadline,
    /// The target's [version](Store::version), once it has been read.
    version: Option<String>,
}

/// The waiting swaps, by target.
#[derive(Default)]
pub(super) struct SwapRetries(SortedMap<String, Retry>);

impl SwapRetries {
    pub(super) fn is_due(&self, target: &str) -> bool {
        self.0.get(target).is_none_or(|retry| retry.at.left().is_none())
    }

    pub(super) fn failed(&mut self, target: &str, took: Duration) {
        let last = self.0.remove(target);
        let pause = last.as_ref().map_or(PAUSE_MIN, |last| (GROWTH * last.pause).min(PAUSE_MAX));
        let at = Deadline::after(pause.max(COST_FACTOR * took));
        self.0.insert(target.into(), Retry { pause, at, version: last.and_then(|last| last.version) });
    }

    /// Forgets a target, and shortens the pauses of the others, whose foreign keys may have needed its rows.
    pub(super) fn succeeded(&mut self, target: &str) {
        self.0.remove(target);
        self.0.values_mut().for_each(|retry| retry.at = retry.at.earlier(Deadline::after(PAUSE_MIN)));
    }

    /// Ends the pause of each target that someone has changed. Call it outside a transaction.
    pub(super) fn notice_changes(&mut self, store: &mut impl Store) -> Result<(), ConnectorError> {
        for (target, retry) in &mut self.0 {
            let version = store.version(target)?;
            if retry.version.replace(version.clone()).is_some_and(|known| known != version) {
                retry.at = Deadline::after(Duration::ZERO);
            }
        }
        Ok(())
    }
}
