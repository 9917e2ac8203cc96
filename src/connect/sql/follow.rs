//! Makes a target table follow the headers and the truncations of its source.

use crate::common::sorted::SortedSet;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::additions::{foreign_changes, overwritten_column, renew_tally};
use crate::connect::sql::columns::{COLUMNS_HEADER, Columns};
use crate::connect::sql::entry::Entry;
use crate::connect::sql::event::{ChangeEvent, Op};
use crate::connect::sql::naming::SourceTable;
use crate::connect::sql::registry::{Registry, Route, step};
use crate::connect::sql::reshape::{adopt, alter, needs_rebuild, obstacle, rebuild, rename_columns, widen_referenced};
use crate::connect::sql::row::Row;
use crate::connect::sql::store::{Problem, Store};
use crate::connect::sql::tally::Tally;

impl Registry {
    /// Applies a `t`, and makes the table follow a header. If it cannot, it skips the events until a snapshot, or fails.
    pub(super) fn follow<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
        columns: Option<Columns>,
    ) -> Result<(), Problem> {
        let (is_truncation, at) = (event.op == Op::Truncate, record.position());
        let (sets_aside, exists, state) = (self.may_set_aside(entry), entry.state.table_id.is_some(), &mut entry.state);
        if is_truncation {
            if exists {
                store.truncate(&route.table, sets_aside.then_some(&at))?;
            }
            self.restart(store, &route.source, entry, record, event)?;
            entry.state.tally = Some(Tally::ZERO);
        } else if !columns.as_ref().is_some_and(|columns| columns.stale) {
            // The operator has reset the sink to the event that could not be applied, or to an earlier one.
            state
                .skip
                .take_if(|it| it.topic_id == state.topic_id && it.partition == at.partition && at.offset <= it.offset);
        }
        let stored = || entry.columns.clone().filter(|_| !exists);
        let Some(new) = columns.or_else(stored).filter(|_| entry.state.skip.is_none()) else { return Ok(()) };
        let has_rows = exists && !is_truncation;
        let rename = |store: &mut S, route: &mut Route<S::Table>, entry: &mut Entry| {
            rename_columns(store, &mut route.table, entry, &new)?.map_or(Ok(()), |reason| Err(reason.into()))
        };
        let is_renamed =
            |(old, _): &(String, _)| entry.columns.as_ref().is_some_and(|known| known.type_of(old).is_some());
        let refused = match has_rows && new.renamed.iter().any(is_renamed) {
            true => step(store, &self.renames, route, entry, rename)?,
            false => None,
        };
        let obstacle = refused.or_else(|| obstacle::<S>(&route.table, entry, &new).filter(|_| has_rows));
        let obstacle = match obstacle {
            None if has_rows => overwritten_column(store, &route.table, entry, &new)?
                .map(|name| format!("the source has added the column {name:?}, which someone has filled in the copy")),
            obstacle => obstacle,
        };
        if let Some(reason) = obstacle {
            if !new.snapshot && !new.stale {
                return Err(self.cannot_follow(entry, record, &reason));
            }
            entry.state.skip_from(&at, reason);
            return self.widen_early(store, route, entry, &new);
        }
        let fill = record.header(COLUMNS_HEADER).map(Columns::parse_fill).transpose()?.unwrap_or_default();
        let fill = (!is_truncation).then_some(&fill);
        let is_same = entry.columns.as_ref().is_some_and(|old| old.has_shape_of(&new));
        // A table that cannot be created is set aside even if it is the first, because failing would block later tables.
        if !exists && new.snapshot && !route.is_replay && self.stops_at_bad_record() {
            return self.reshape(store, route, entry, new, fill).or_else(|problem| {
                let Problem::BadRecord(cause) = problem else { return Err(problem) };
                entry.state.refuse_from(&at, cause);
                Ok(())
            });
        }
        if !exists || is_same || !sets_aside {
            return self.reshape(store, route, entry, new, fill);
        }
        let reshape = |store: &mut S, route: &mut _, entry: &mut _| self.reshape(store, route, entry, new, fill);
        match step(store, &self.renames, route, entry, reshape)? {
            Some(cause) if is_truncation => entry.state.refuse_from(&at, cause),
            Some(cause) => entry.state.skip_from(&at, cause),
            None => {}
        }
        Ok(())
    }

    /// Calls [`widen_referenced`] for a table that keeps its old rows for now. If the target refuses, the swap reports that.
    pub(super) fn widen_early<S: Store>(
        &self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        new: &Columns,
    ) -> Result<(), Problem> {
        let widen = |store: &mut S, route: &mut Route<S::Table>, entry: &mut Entry| {
            // Without the new types in the entry, the next migration would take them for a user's choice.
            for (name, kind) in widen_referenced(store, &mut route.table, entry, new)? {
                entry.set_source_type(&name, &kind);
            }
            Ok(())
        };
        step(store, &self.renames, route, entry, widen).map(drop)
    }

    /// Notes a `t` in a table's entry.
    pub(super) fn restart<S: Store>(
        &mut self,
        store: &mut S,
        source: &SourceTable,
        entry: &mut Entry,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
    ) -> Result<(), ConnectorError> {
        entry.state.restart_at(&record.position());
        self.repairs.snapshot_began(&entry.state);
        event.heirs.as_ref().map_or(Ok(()), |heirs| self.release_children(store, source, entry, heirs))
    }

    /// Gives a table the definition of the header `new`, or creates it. `fill` is the header's field of that name, or `None`
    /// if the table has been emptied.
    pub(super) fn reshape<S: Store>(
        &self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        new: Columns,
        fill: Option<&Row<'_>>,
    ) -> Result<(), Problem> {
        let (exists, is_truncation) = (entry.state.table_id.is_some(), fill.is_none());
        let parents = new.inherits.iter().map(|(schema, table)| {
            let parent = [route.source[0].clone(), schema.clone(), table.clone()];
            store.target_name(&parent, self.renames.get(&parent))
        });
        let parents = parents.collect::<Result<Vec<_>, _>>()?;

        // A parent and its child learn of a change one after the other, and cannot differ while they are linked.
        let is_same =
            entry.columns.as_ref().is_some_and(|old| old.has_shape_of(&new)) && parents == entry.state.parents;
        let relinks = !exists || !is_same || is_truncation && needs_rebuild(entry, &new);
        if relinks {
            self.set_inheritance(store, entry, false)?;
        }
        let table = &mut route.table;
        let changes_identity =
            exists && !is_truncation && entry.columns.as_ref().is_none_or(|old| !old.identity().eq(new.identity()));
        let foreign = if changes_identity { foreign_changes(store, table, entry)? } else { None };
        let result = match (exists, fill) {
            (false, _) => store.extend(table, &new, &[]),
            (true, None) => rebuild(store, table, entry, &new),
            (true, Some(fill)) => alter(store, table, entry, &new, fill),
        };
        if result.is_ok() {
            adopt::<S>(table, entry, new);
            entry.state.parents = parents;
            if changes_identity {
                renew_tally(store, table, entry, foreign)?;
            }
            if !exists {
                (entry.state.is_created, entry.state.is_guessed) = (true, false);
            }
            if relinks {
                entry.state.table_id = store.identify(&entry.target)?;
            }
        }
        if relinks && !matches!(result, Err(Problem::Failed(_))) {
            self.set_inheritance(store, entry, true)?;
        }
        result
    }

    /// Returns the error for a change of a table whose source promises no snapshot. Skipping its events would lose them.
    pub(super) fn cannot_follow(&self, Entry { target, .. }: &Entry, record: &SinkRecord<'_>, reason: &str) -> Problem {
        let message = format!("{reason}; make the same change to the table {target}");
        self.stop_at(record, message)
    }

    /// Returns the error that stops the pipeline at a record. The earlier transactions are committed first, because they
    /// will not fit the target once a user has followed the message.
    pub(super) fn stop_at(&self, record: &SinkRecord<'_>, message: String) -> Problem {
        self.context.rejects.stop_at(&record.position(), message).into()
    }

    /// Ends the links of the children that are not among a table's `heirs`. They were dropped while the source could not
    /// say so, and the table would still show their rows. Events of different topics have no order.
    pub(super) fn release_children<S: Store>(
        &mut self,
        store: &mut S,
        [db, ..]: &SourceTable,
        Entry { target, state, .. }: &Entry,
        heirs: &[(String, String)],
    ) -> Result<(), ConnectorError> {
        let heirs = heirs.iter().map(|(schema, table)| S::label(&[db.clone(), schema.clone(), table.clone()]));
        let heirs = SortedSet::from_iter(heirs);
        let is_gone = |child: &Entry| {
            child.state.parents.contains(target)
                && child.state.topic_id == state.topic_id
                && !heirs.contains(&child.source)
        };
        self.entries
            .values()
            .filter(|it| is_gone(it))
            .try_for_each(|child| store.set_inheritance(child, target, false))?;
        self.update_all(store, is_gone, |state| state.parents.retain(|parent| parent != target))
    }

    /// Links a table to its parents and its children, or ends those links.
    pub(super) fn set_inheritance(
        &self,
        store: &mut impl Store,
        entry: &Entry,
        inherits: bool,
    ) -> Result<(), ConnectorError> {
        entry.state.parents.iter().try_for_each(|parent| store.set_inheritance(entry, parent, inherits))?;
        let mut children = self.entries.values().filter(|child| child.state.parents.contains(&entry.target));
        children.try_for_each(|child| store.set_inheritance(child, &entry.target, inherits))
    }
}
