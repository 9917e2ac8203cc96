//! Keeps a sink from deleting rows that it has not written.
//!
//! A sink empties only a table that it has created, found empty, or was told to replace. Dropping its pipeline ends that.

use crate::common::types::TopicId;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::entry::{Entry, Ownership, StoredEntry};
use crate::connect::sql::event::{ChangeEvent, Op};
use crate::connect::sql::naming::{SourceTable, rename_key};
use crate::connect::sql::registry::{Registry, Route};
use crate::connect::sql::store::{Problem, Store};
use crate::connect::sql::tally::Tally;

/// Compares the `id` of the table that exists now with the known one. A table that the sink has not seen is foreign.
pub(crate) fn note_table(Entry { state, .. }: &mut Entry, id: Option<String>) {
    state.note_table_id(id.as_deref());
    if state.table_id.is_none() {
        (state.record_key, state.former_columns) = Default::default();
        state.ownership = if id.is_some() { Ownership::Foreign } else { Ownership::Own };
        state.tally = id.is_none().then_some(Tally::ZERO);
        state.is_cyclic = false;
        state.table_id = id;
    }
}

/// Returns the message for a target with rows that the sink must not delete.
pub(crate) fn refusal(target: &str, source: &SourceTable, ownership: Ownership) -> String {
    let name = rename_key(source);
    match ownership {
        Ownership::Released => format!(
            "the sink does not copy {name}, because an application may have switched to the table {target}: it belonged \
             to a pipeline that was dropped, or others have written to the copy; to overwrite it, empty or \
             drop it"
        ),
        _ => format!(
            "the sink does not copy {name}, because the table {target} has rows that it has not written; empty that table, \
             choose another with `rename_tables`, or list {name:?} in `replace_tables` to let the sink delete them"
        ),
    }
}

/// Ends the right of `pipeline` to the tables that it has written from `topics`.
pub(crate) fn release(rows: Vec<StoredEntry>, pipeline: &str, topics: &[TopicId]) -> impl Iterator<Item = Release> {
    let is_own = move |Entry { state, .. }: &Entry| {
        state.pipeline == pipeline && topics.iter().any(|id| id.to_string() == state.topic_id)
    };
    rows.into_iter().map(Entry::parse).filter(is_own).map(|mut entry| {
        let loaded = entry.state.load.take().map(|load| load.source);
        entry.state.has_dropped_load |= loaded.is_some();
        entry.state.ownership = Ownership::Released;
        Release { columns: entry.encode(), target: entry.target, loaded }
    })
}

/// Returns the targets whose rows are from an earlier release, and name no pipeline. Dropping the last pipeline of a
/// database deletes those rows, which makes their tables foreign.
pub(crate) fn stateless(rows: Vec<StoredEntry>) -> impl Iterator<Item = String> {
    rows.into_iter().map(Entry::parse).filter(|entry| entry.state.topic_id.is_empty()).map(|entry| entry.target)
}

/// The change of a row of `headwater_tables` whose pipeline is dropped.
pub(crate) struct Release {
    pub(crate) target: String,
    pub(crate) columns: String,
    /// The source table, if its staging table has to be dropped.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite names it after the target"))]
    pub(crate) loaded: Option<SourceTable>,
}

impl Registry {
    /// Makes a table the sink's own if that is allowed. Returns whether it is.
    pub(super) fn take_over<S: Store>(
        &self,
        store: &mut S,
        route: &Route<S::Table>,
        Entry { target, state, .. }: &mut Entry,
    ) -> Result<bool, ConnectorError> {
        if state.ownership != Ownership::Own {
            let is_given = state.ownership == Ownership::Foreign && self.replaced.has(&route.source);
            let has_rows = store.has_rows(&route.table)?;
            if has_rows && !is_given {
                return Ok(false);
            }
            (state.ownership, state.table_id) = (Ownership::Own, store.identify(target)?);
            state.tally = (!has_rows).then_some(Tally::ZERO);
            state.is_cyclic = false;
            if let Some(skip) = &mut state.skip {
                (skip.reason, skip.refused_by) = ("it has missed its snapshot".into(), None);
                state.is_requested = false;
            }
        }
        Ok(true)
    }

    /// Returns whether an event may change its target. If not, it sets the table aside, or fails if no snapshot can follow.
    pub(super) fn may_write<S: Store>(
        &self,
        store: &mut S,
        route: &Route<S::Table>,
        entry: &mut Entry,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
    ) -> Result<bool, Problem> {
        if self.take_over(store, route, entry)? {
            return Ok(true);
        }
        let Entry { target, state, .. } = entry;
        // A sink that gets no snapshot is meant to continue a table that someone else has filled.
        let continues = !state.takes_snapshots || self.repairs.starts_late_by_choice(&state.topic);
        if continues && state.ownership == Ownership::Foreign && event.op != Op::Truncate {
            return Ok(true);
        }
        let reason = refusal(target, &route.source, state.ownership);
        if !state.takes_snapshots {
            return Err(self.stop_at(record, reason));
        }
        state.refuse_from(&record.position(), reason);
        Ok(false)
    }

    /// Lets the sink request a snapshot of each refused table that someone has changed or given to it since.
    pub(super) fn notice_remedies(&mut self, store: &mut impl Store) -> Result<(), ConnectorError> {
        let own = self.entries.values().filter(|it| it.state.pipeline == self.pipeline);
        let refused = own.filter(|it| it.state.skip.as_ref().is_some_and(|skip| skip.refused_by.is_some()));
        for mut entry in Vec::from_iter(refused.cloned()) {
            let version = format!("{} {:?}", store.version(&entry.target)?, self.replaced.0);
            let known = entry.state.skip.as_mut().and_then(|skip| skip.refused_by.replace(version.clone()));
            if known.as_ref() != Some(&version) {
                entry.state.is_requested &= known.is_none_or(|known| known.is_empty());
                self.save(store, &mut entry)?;
            }
        }
        Ok(())
    }
}
