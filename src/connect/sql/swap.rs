//! Replaces the rows of targets by those of their complete [loads](super::load).
//!
//! A parent can need the rows of its new child gone, while that child needs the parent's new rows. Tables that foreign keys connect
//! are then replaced together: rows are deleted from children first, and inserted into parents first.

use crate::connect::sql::additions::renew_tally;
use crate::connect::sql::entry::{Entry, Gap, Load};
use crate::connect::sql::load::discard;
use crate::connect::sql::ownership::{note_table, refusal};
use crate::connect::sql::registry::{Registry, Route, end_step};
use crate::connect::sql::reshape::{needs_rebuild, widen, widen_referenced};
use crate::connect::sql::store::{Problem, Store};
use crate::connect::sql::tally::Tally;

/// One table of a swap.
struct Member<'a, T> {
    route: &'a mut Route<T>,
    /// The entry as the swap leaves it.
    entry: Entry,
    load: Load,
    /// Whether the target keeps the rows that the load has too.
    is_merged: bool,
    /// Whether it still has rows that the load lacks, because other tables referred to them.
    has_extra_rows: bool,
}

/// Returns `start` and the tables that `keys` connect with it, parents first. Each key is a child and its parent.
pub(super) fn related(start: usize, keys: &[[usize; 2]]) -> Vec<usize> {
    let mut found = vec![start];
    while let Some(key) = keys.iter().find(|[child, parent]| found.contains(child) != found.contains(parent)) {
        found.push(if found.contains(&key[0]) { key[1] } else { key[0] });
    }
    let mut ordered = Vec::new();
    while !found.is_empty() {
        let has_no_parent =
            |table: &usize| !keys.iter().any(|[child, parent]| child == table && found.contains(parent));
        // In a cycle, any order is as good as another.
        let next = found.iter().position(has_no_parent).unwrap_or(0);
        ordered.push(found.remove(next));
    }
    ordered
}

impl Registry {
    /// Replaces the rows of all `routes` or of none, and drops the loads that cannot be completed. Parents come first.
    pub(super) fn end_loads<S: Store>(
        &mut self,
        store: &mut S,
        routes: Vec<&mut Route<S::Table>>,
    ) -> Result<(), Problem> {
        let mut members = Vec::new();
        for route in routes {
            self.check_load(store, route)?;
            let mut entry = route.entry.clone();
            if let Some(load) = entry.state.load.take_if(|load| load.is_complete) {
                members.push(Member { route, entry, load, is_merged: false, has_extra_rows: false });
            }
        }
        if members.is_empty() {
            return Ok(());
        }
        store.begin_step()?;
        let result = self.swap(store, &mut members);
        let cause = end_step(store, result)?;
        let is_alone = members.len() == 1;
        for Member { route, entry, .. } in members {
            if cause.is_some() {
                route.reload(store, &self.renames)?;
                // Each table of a joint attempt keeps the cause of its own.
                let loads = route.entry.state.load.iter_mut().filter(|_| is_alone);
                loads.for_each(|load| load.obstacle.clone_from(&cause));
            } else {
                route.entry = entry;
            }
            self.save(store, &mut route.entry)?;
        }
        Ok(())
    }

    /// Reads a route's entry and tables, and drops its load if that cannot be completed.
    fn check_load<S: Store>(&mut self, store: &mut S, route: &mut Route<S::Table>) -> Result<(), Problem> {
        let mut entry = Self::claim(store, &route.entry)?;
        store.reload(&mut route.table)?;
        store.reload(&mut route.staging.0)?;
        let mut ids = store.table_ids(&[&route.staging.1, &entry.target])?;
        note_table(&mut entry, ids.pop().flatten());
        if ids.pop().flatten().is_none() && entry.state.load.take().is_some() {
            entry.state.open_gap(Gap::SkippedRecords);
            entry.state.has_dropped_load = true;
        }
        if entry.state.has_broken_load() {
            // The target lacks what only the staging table has had, also if the sink is reset to the refused event.
            (entry.state.gap, entry.state.has_dropped_load) = (Some(Gap::SkippedRecords), true);
            discard(store, route, &mut entry.state)?;
        }
        self.save(store, &mut entry)?;
        route.entry = entry;
        route.handling = None;
        Ok(())
    }

    fn swap<S: Store>(&self, store: &mut S, members: &mut [Member<'_, S::Table>]) -> Result<(), Problem> {
        let is_alone = members.len() == 1;
        members.iter_mut().try_for_each(|member| self.prepare(store, member))?;
        for member in members.iter_mut().rev().filter(|member| member.entry.state.table_id.is_some()) {
            match delete_old_rows(store, member) {
                Err(Problem::BadRecord(_)) if member.is_merged && !is_alone => member.has_extra_rows = true,
                result => result?,
            }
        }
        members.iter_mut().try_for_each(|member| self.insert_new_rows(store, member))?;
        for Member { route, entry, load, has_extra_rows, .. } in members.iter_mut().rev() {
            if *has_extra_rows {
                store.delete_unstaged(&route.staging.0, &route.table, &load.columns.key)?;
            }
            store.drop_staging(&route.staging.0)?;
            route.staging = store.staging(&route.table);
            entry.state.gap.take_if(|gap| *gap == Gap::Dropped);
            renew_tally(store, &route.table, entry, Some(Tally::ZERO))?;
        }
        Ok(())
    }

    /// Checks that the sink may replace a table's rows, and widens its types while the rows that others refer to are still there.
    fn prepare<S: Store>(
        &self,
        store: &mut S,
        Member { route, entry, load, .. }: &mut Member<'_, S::Table>,
    ) -> Result<(), Problem> {
        if !self.take_over(store, route, entry)? {
            return Err(refusal(&entry.target, &route.source, entry.state.ownership).into());
        }
        let exists = entry.state.table_id.is_some();
        if exists && !store.exclude_writers(&route.table)? {
            return Err(String::from("another session has a lock on it, and may be adding rows").into());
        }
        if !entry.state.answer(load.request)
            && let Some(cause) = self.endangered(store, route, entry, &load.columns)?
        {
            return Err(cause.into());
        }
        widen_referenced(store, &mut route.table, entry, &load.columns).map(drop)
    }

    fn insert_new_rows<S: Store>(&self, store: &mut S, member: &mut Member<'_, S::Table>) -> Result<(), Problem> {
        let Member { route, entry, load, is_merged, .. } = member;
        let may_rename = entry.state.table_id.is_none() && !load.is_like_target;
        let is_renamed = may_rename && store.rename_table(&route.staging.0, &mut route.table)?;
        self.reshape(store, route, entry, load.columns.clone(), None)?;
        if is_renamed {
            return Ok(());
        }
        store.describe(&mut route.table, Some(&load.columns))?;
        store.copy_rows(&route.staging.0, &route.table, if *is_merged { &load.columns.key } else { &[] })
    }
}

fn delete_old_rows<S: Store>(store: &mut S, member: &mut Member<'_, S::Table>) -> Result<(), Problem> {
    let Member { route, entry, load, is_merged, .. } = member;
    // Rebuilding the sink's own table can drop any column, and so needs an empty table.
    let is_rebuilt = entry.state.is_created && needs_rebuild(entry, &load.columns);
    *is_merged = !is_rebuilt && store.needs_merge(&route.table, &load.columns.key)?;
    if !*is_merged {
        return store.delete_rows(&route.table, &[]);
    }
    widen(store, &mut route.table, entry, &load.columns)?;
    store.delete_unstaged(&route.staging.0, &route.table, &load.columns.key)
}
