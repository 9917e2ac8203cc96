//! Loads a snapshot beside its target, so that readers see the old rows or the new ones, and never a part.
//!
//! The snapshot's rows and the changes among them go to a staging table. The commit after its end also replaces the target's
//! rows. The target itself stays, with its views, grants and indexes. If it refuses, it keeps its old rows, the staging table
//! goes on following the changes, and the sink tries again.

use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::columns::{COLUMNS_HEADER, Columns};
use crate::connect::sql::entry::{Entry, Gap, Load, State};
use crate::connect::sql::event::{ChangeEvent, Op};
use crate::connect::sql::notice::Notice;
use crate::connect::sql::registry::{Registry, Route, step};
use crate::connect::sql::reshape::{alter, obstacle, rebuild, rename_columns};
use crate::connect::sql::store::{Problem, Staging, Store};
use crate::connect::sql::table_state::TableState;

impl Registry {
    /// Begins a load at a `t` that announces `snapshot`, or makes the load that is under way follow an event. Returns `false`
    /// if the event is for the target itself.
    pub(super) fn follow_load<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        (record, event): (&SinkRecord<'_>, &ChangeEvent<'_>),
        columns: Option<&Columns>,
        snapshot: Option<&Notice>,
    ) -> Result<bool, Problem> {
        let (is_truncation, state) = (event.op == Op::Truncate, &entry.state);
        let continues = |load: &Load| {
            state.skip.is_none() && snapshot.is_none() && columns.is_none_or(|new| new.has_shape_of(&load.columns))
        };
        if is_truncation && state.load.as_ref().is_some_and(|load| !continues(load)) {
            let is_repair = state.load.as_ref().is_some_and(|load| load.is_repair || load.obstacle.is_some());
            entry.state.gap = entry.state.gap.or(is_repair.then_some(Gap::SkippedRecords));
            discard(store, route, &mut entry.state)?;
        }
        match (entry.state.load.is_some(), snapshot.zip(columns).filter(|_| is_truncation)) {
            (false, None) if entry.state.has_dropped_load && !is_truncation => {
                entry.state.skip_from(&record.position(), "the sink has left out records of its snapshot".into());
                return Ok(true);
            }
            (false, None) => return Ok(false),
            (false, Some((notice, new))) => {
                if let Some(cause) = self.begin_load(store, route, entry, notice, new)? {
                    let reason =
                        format!("it keeps its old rows, because the sink cannot create a staging table: {cause}");
                    entry.state.refuse_from(&record.position(), reason);
                    return Ok(true);
                }
                if entry.state.load.is_none() {
                    return Ok(false);
                }
            }
            (true, _) if is_truncation => store.truncate(&route.staging.0, Some(&record.position()))?,
            (true, _) => {}
        }
        if is_truncation {
            self.restart(store, &route.source, entry, record, event)?;
        }
        if let Some(new) = columns.filter(|_| entry.state.skip.is_none())
            && let Some(cause) = self.follow_in_staging(store, route, entry, record, new)?
        {
            entry.state.skip_from(&record.position(), cause);
        }
        // The event that announces the end may have been skipped or compacted away.
        let is_change = snapshot.is_none() && event.heirs.is_none() && !event.is_snapshot_row;
        let is_later = is_change
            && columns.is_some_and(|it| !it.copying && !it.stale)
            && !entry.state.is_truncated_since(&record.position());
        entry.state.load.iter_mut().for_each(|load| load.is_complete |= is_later);
        Ok(true)
    }

    /// Gives the entry a load, unless the snapshot has to go to the target itself. That must not cost rows which the sink has
    /// copied: if such a table cannot have a staging table, this returns the cause.
    fn begin_load<S: Store>(
        &self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        notice: &Notice,
        new: &Columns,
    ) -> Result<Option<String>, Problem> {
        let exists = entry.state.table_id.is_some();
        // Only rows that arrive one by one can become dead letters of a user's triggers, and there are no old rows to keep.
        let is_first = exists && !entry.state.is_created && entry.columns.is_none();
        if is_first
            && (store.observes_order(&route.table) || !self.stops_at_bad_record() && !store.has_rows(&route.table)?)
        {
            return Ok(None);
        }
        let mut staging = Staging::Plain;
        let mut failure = None;
        // If the target's definition cannot become the new one, the staging table does without it.
        for may_be_like in [true, false].into_iter().skip(usize::from(!exists)) {
            let create = |store: &mut S, route: &mut Route<S::Table>, entry: &mut Entry| {
                store.drop_staging(&route.staging.0)?;
                route.staging = store.staging(&route.table);
                staging = store.create_staging(&route.table, &mut route.staging.0, new, may_be_like)?;
                match staging {
                    Staging::LikeTarget => rebuild(store, &mut route.staging.0, &mut entry.clone(), new),
                    Staging::Plain => Ok(()),
                }
            };
            failure = step(store, &self.renames, route, entry, create)?;
            if failure.is_none() {
                break;
            }
        }
        if let Some(cause) = failure {
            return Ok((exists && !is_first && store.has_rows(&route.table)?).then_some(cause));
        }
        self.widen_early(store, route, entry, new)?;
        entry.state.load = Some(Load {
            id: notice.begin.clone().unwrap_or_default(),
            request: notice.request_for(&self.pipeline),
            source: route.source.clone(),
            columns: new.clone(),
            is_like_target: staging == Staging::LikeTarget,
            is_repair: exists && entry.columns.is_some() && entry.state.table_state() != TableState::Current,
            is_complete: false,
            obstacle: None,
        });
        Ok(None)
    }

    /// Makes the staging table follow a header. Returns the reason if it cannot.
    fn follow_in_staging<S: Store>(
        &self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        record: &SinkRecord<'_>,
        new: &Columns,
    ) -> Result<Option<String>, Problem> {
        let Some(columns) = entry.state.load.as_ref().map(|load| load.columns.clone()) else { return Ok(None) };
        if !columns.has_shape_of(new) {
            let fill = record.header(COLUMNS_HEADER).map(Columns::parse_fill).transpose()?.unwrap_or_default();
            let (target, state) = (entry.target.clone(), State { is_created: true, ..State::default() });
            let mut staged = Entry { target, columns: Some(columns), state, ..Entry::default() };
            let change =
                |store: &mut S, Route { staging: (table, _), .. }: &mut Route<S::Table>, staged: &mut Entry| {
                    match rename_columns(store, table, staged, new)?.or_else(|| obstacle::<S>(table, staged, new)) {
                        Some(reason) => Err(reason.into()),
                        None => alter(store, table, staged, new, &fill),
                    }
                };
            if let Some(cause) = step(store, &self.renames, route, &mut staged, change)? {
                return Ok(Some(cause));
            }
        }
        entry.state.load.iter_mut().for_each(|load| load.columns.clone_from(new));
        Ok(None)
    }
}

/// Drops a table's load, if it has one.
pub(super) fn discard<S: Store>(
    store: &mut S,
    route: &mut Route<S::Table>,
    state: &mut State,
) -> Result<(), ConnectorError> {
    if state.load.take().is_some() {
        store.drop_staging(&route.staging.0)?;
        route.staging = store.staging(&route.table);
    }
    Ok(())
}
