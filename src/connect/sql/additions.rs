//! Finds the rows and columns that someone else has added to a copy, so that the sink does not erase them by itself.
//!
//! A row does not show who wrote it, and a copy that needs a repair may well have rows that the source has deleted. So the sink keeps
//! an upper bound of the number of its own rows. It is exact while the copy is, because each insert then adds a row, and each
//! delete removes one. A table that has more rows has someone else's.

use std::time::Duration;

use crate::common::sorted::SortedSet;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::entry::{Entry, Ownership, State};
use crate::connect::sql::event::{ChangeEvent, Op};
use crate::connect::sql::registry::{Registry, Route};
use crate::connect::sql::reshape::needs_rebuild;
use crate::connect::sql::store::Store;
use crate::platform::time::{Deadline, Stopwatch};

/// The most tables whose rows are counted in one commit.
const COUNTS_PER_COMMIT: usize = 128;
/// How many answered requests a table remembers, because a reset delivers their snapshots again.
const ANSWERS_MAX: usize = 32;
/// The pause between two searches for a switch, as a multiple of the time that the last one took.
const SWITCH_PAUSE_FACTOR: u32 = 3;

/// The numbers of rows that the applied events of one table may have added, and have removed.
#[derive(Clone, Copy, Default)]
pub(super) struct RowChanges {
    added: u64,
    removed: u64,
}

impl RowChanges {
    #[inline]
    pub(super) fn count(&mut self, Entry { columns, state, .. }: &Entry, event: &ChangeEvent<'_>) {
        let is_copying = !state.has_all_rows && columns.as_ref().is_some_and(|columns| columns.copying);
        let may_lack_row = is_copying || state.gap().is_some() || state.is_transformed || state.added_rows.is_some();
        match event.op {
            Op::Delete => self.removed += u64::from(!may_lack_row),
            Op::Update => self.added += u64::from(may_lack_row),
            _ => self.added += u64::from(may_lack_row || !(event.is_snapshot_row && state.has_all_rows)),
        }
    }
}

/// The counts of whole tables that a sink has made since it was opened.
#[derive(Default)]
pub(super) struct Census {
    /// The targets that the next commit counts.
    pub(super) due: Vec<String>,
    /// The IDs of the topics in which the sink has been moved back, until it has a transaction in which to count their tables.
    pub(super) repeated: Vec<String>,
    refused: SortedSet<String>,
    next_switch_search: Option<Deadline>,
}

impl State {
    /// Returns whether the table's events bound the number of its rows.
    pub(super) fn is_countable(&self) -> bool {
        self.takes_snapshots && self.replayed_by.is_none() && self.is_own()
    }

    fn needs_count(&self) -> bool {
        let is_inexact = self.row_count.is_none() || self.added_rows.is_some();
        is_inexact && self.is_countable() && self.table_id.is_some() && self.load.is_none()
    }

    /// Notes that a snapshot answers a user's `request`. Returns whether there is one, and it is the first to do so.
    pub(super) fn answer(&mut self, request: Option<u32>) -> bool {
        let Some(id) = request.filter(|id| !self.answered_requests.contains(id)) else { return false };
        self.answered_requests.insert(0, id);
        self.answered_requests.truncate(ANSWERS_MAX);
        true
    }
}

/// Returns the number of a table's rows that the sink has certainly not written.
fn added_rows(store: &mut impl Store, Entry { target, state, .. }: &Entry) -> Result<u64, ConnectorError> {
    let Some(own) = state.row_count.filter(|_| state.is_countable()) else { return Ok(0) };
    Ok(store.count_rows(target)?.map_or(0, |all| all.saturating_sub(own)))
}

/// Returns a column that the header `new` adds to the sink's own table, although someone has added and filled one of that name.
/// In a table that a user has created, or if a known column is missing, the user has made the source's migration.
pub(super) fn overwritten_column<S: Store>(
    store: &mut S,
    table: &S::Table,
    Entry { columns, state, .. }: &Entry,
    new: &Columns,
) -> Result<Option<String>, ConnectorError> {
    let Some(old) =
        columns.as_ref().filter(|old| old.snapshot && new.snapshot && state.is_created && !state.is_guessed)
    else {
        return Ok(None);
    };
    let is_known =
        |name: &str| old.columns.iter().chain(&state.former_columns).any(|it| S::is_same_column(&it.0, name));
    let taken = Vec::from_iter(new.names_not_in(old).filter(|name| !is_known(name) && S::has_column(table, name)));
    if taken.is_empty() || !old.columns.iter().all(|(name, _)| S::has_column(table, name)) {
        return Ok(None);
    }
    store.added_column(table, &|name| taken.iter().any(|it| S::is_same_column(it, name)), false)
}

/// Returns the cause if a snapshot with the header `new` would erase what someone else has added to a copy.
pub(super) fn endangered<S: Store>(
    store: &mut S,
    table: &S::Table,
    entry: &Entry,
    new: &Columns,
) -> Result<Option<String>, ConnectorError> {
    if entry.state.table_id.is_none() || entry.columns.is_none() || entry.state.is_guessed {
        return Ok(None);
    }
    let is_added = |name: &str| !entry.source_columns().chain(&new.columns).any(|(it, _)| S::is_same_column(it, name));
    let added = store.added_column(table, &is_added, entry.state.is_created && needs_rebuild(entry, new))?;
    let what = match added.or(overwritten_column(store, table, entry, new)?) {
        Some(column) => format!("the column {column:?}"),
        None => match added_rows(store, entry)? {
            0 => return Ok(None),
            count => format!("at least {count} of its rows"),
        },
    };
    Ok(Some(format!(
        "that would erase {what}, which someone else has added; remove that, or request a snapshot yourself to let the sink erase it"
    )))
}

impl Registry {
    /// Adds the `changes` of a route to its stored count.
    pub(super) fn store_row_count<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        changes: RowChanges,
    ) -> Result<(), ConnectorError> {
        let Some(known) = self.entries.get(&route.entry.target) else { return Ok(()) };
        // A table that has refused a change has not applied the later ones.
        let removed = if known.state.skip.is_none() { changes.removed } else { 0 };
        if changes.added == removed {
            return Ok(());
        }
        let is_current = known.stored == route.entry.stored;
        let mut entry = known.clone();
        entry.state.row_count = entry.state.row_count.map(|count| (count + changes.added).saturating_sub(removed));
        // A count changes no problem.
        let has_changed = self.has_changed;
        self.save(store, &mut entry)?;
        self.has_changed = has_changed;
        if is_current {
            route.entry = entry;
        }
        Ok(())
    }

    /// Measures what others have added to the tables that `is_meant` selects. Call it before their counts stop being exact.
    pub(super) fn note_added_rows(
        &mut self,
        store: &mut impl Store,
        is_meant: impl Fn(&Entry) -> bool,
    ) -> Result<(), ConnectorError> {
        let own =
            self.entries.values().filter(|it| it.state.pipeline == self.pipeline && it.state.added_rows.is_none());
        for mut entry in Vec::from_iter(own.filter(|it| it.state.row_count.is_some() && is_meant(it)).cloned()) {
            entry.state.added_rows = Some(added_rows(store, &entry)?);
            self.save(store, &mut entry)?;
        }
        Ok(())
    }

    /// Has the next commit count the tables that have no count, such as those of an earlier release.
    pub(super) fn plan_counts(&self, census: &mut Census) {
        let uncounted = self.entries.values().filter(|it| it.state.pipeline == self.pipeline && it.state.needs_count());
        let targets = uncounted.map(|entry| &entry.target).filter(|target| !census.refused.contains(*target));
        census.due = targets.take(COUNTS_PER_COMMIT).cloned().collect();
    }

    pub(super) fn make_counts(&mut self, store: &mut impl Store, census: &mut Census) -> Result<(), ConnectorError> {
        for target in std::mem::take(&mut census.due) {
            let count = store.count_rows(&target)?;
            self.update_all(
                store,
                |it| it.target == target,
                |state| {
                    let added = state.added_rows.take().filter(|_| state.row_count.is_some()).unwrap_or(0);
                    state.row_count = count.map(|all| all.saturating_sub(added));
                },
            )?;
            census.refused.extend(count.is_none().then_some(target));
        }
        Ok(())
    }

    /// Releases all tables of the sink if one has someone else's rows, because an application has then switched to them.
    /// Returns whether it did.
    pub(super) fn release_if_switched(
        &mut self,
        store: &mut impl Store,
        census: &mut Census,
    ) -> Result<bool, ConnectorError> {
        if census.next_switch_search.is_some_and(|time| time.left().is_some()) {
            return Ok(false);
        }
        let stopwatch = Stopwatch::start();
        let pipeline = self.pipeline.clone();
        let is_own = |it: &Entry| it.state.pipeline == pipeline && it.state.is_own();
        let mut has_switched = store.has_new_foreign_rows()?;
        for entry in self.entries.values().filter(|it| is_own(it)) {
            has_switched = has_switched || added_rows(store, entry)? > 0;
        }
        census.next_switch_search =
            Some(Deadline::after(SWITCH_PAUSE_FACTOR * Duration::from_nanos(stopwatch.elapsed_ns())));
        if has_switched {
            self.update_all(store, is_own, |state| state.ownership = Ownership::Released)?;
        }
        Ok(has_switched)
    }
}
