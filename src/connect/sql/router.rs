//! Takes each change event to its target table, and decides whether it can be applied there.
//!
//! Most events only go through a cached [`Route`]. The first event of a table, one with another header, and a `t` read the
//! table's [`Entry`] from the target, and write it back in the transaction of the rows. The caches do not survive a
//! rollback: a sink drops its router after any error other than a bad record.

use std::collections::HashMap;

use crate::common::config::Start;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, PartitionId, TopicId};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::dead_letter::{ERROR_HEADER, ORIGIN_HEADER};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::sql::columns::{COLUMNS_HEADER, Columns};
use crate::connect::sql::entry::{Entry, Gap, State};
use crate::connect::sql::event::{ChangeEvent, Op, parse_key};
use crate::connect::sql::identifier::Quoted;
use crate::connect::sql::naming::{Renames, SourceTable, second_origin, second_pipeline, shared_target};
use crate::connect::sql::repair::Repairs;
use crate::connect::sql::reshape::{adopt, alter, key_obstacle, needs_rebuild, obstacle, rebuild};
use crate::connect::sql::store::{Change, Problem, Refusal, Store};

/// A source table and its target.
struct Route<T> {
    source: SourceTable,
    table: T,
    entry: Entry,
    /// The last header, which the table may not have followed.
    header: Vec<u8>,
    /// The topic of the last event.
    topic: Option<TopicId>,
    /// Whether the last event was a dead letter.
    is_replay: bool,
    /// The handling of events like the last one. With `None`, the next one must find out.
    handling: Option<Handling>,
}

/// The handling of the inserts, updates and deletes of a table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handling {
    Apply,
    Skip,
    /// They are dead letters, and the table has had newer events.
    Replay {
        /// Whether the sink can request a snapshot of the table.
        can_repair: bool,
    },
}

/// Applies change events to a [`Store`].
pub(crate) struct Router<S: Store> {
    routes: Vec<Route<S::Table>>,
    indexes: HashMap<SourceTable, usize>,
    last_route: usize,
    /// The position after the last record.
    next: Option<(TopicId, PartitionId, Offset)>,
    registry: Registry,
}

/// The rows of `headwater_tables`, and what decides their changes.
struct Registry {
    context: Context,
    pipeline: String,
    renames: Renames,
    /// The rows by target, as they were last read or written.
    entries: SortedMap<String, Entry>,
    /// Whether an entry has changed since the problems were reported.
    has_changed: bool,
    /// The targets whose dead letters have been replayed in this session.
    replayed: SortedSet<String>,
    repairs: Repairs,
}

impl<S: Store> Router<S> {
    /// Reads what the target knows of its tables, and reports their problems. `stored` has the target's offsets.
    pub(crate) fn open(
        store: &mut S,
        context: &Context,
        renames: Renames,
        stored: &[SinkOffset],
    ) -> Result<Self, ConnectorError> {
        let (pipeline, (repairs, jumps)) = (context.pipeline().into(), Repairs::open(context, stored)?);
        let (entries, replayed) = Default::default();
        let mut registry =
            Registry { context: context.clone(), pipeline, renames, entries, has_changed: true, replayed, repairs };
        registry.reload(store)?;
        let gap = |Entry { columns, state, .. }: &Entry| match columns {
            _ if jumps.forward.contains(&state.topic_id) => Some(Gap::SkippedRecords),
            Some(columns) if columns.keyless && jumps.back.contains(&state.topic_id) => Some(Gap::Repeated),
            _ => None,
        };
        let own = registry.entries.values().filter(|it| it.state.pipeline == registry.pipeline);
        for (gap, mut entry) in Vec::from_iter(own.filter_map(|it| Some((gap(it)?, it.clone())))) {
            entry.state.open_gap(gap);
            registry.save(store, &mut entry)?;
        }
        // This starts the collection, and discards the dead letters of a transaction that was rolled back.
        context.rejects.take_rejected();
        registry.report();
        Ok(Self { routes: Vec::new(), indexes: HashMap::new(), last_route: 0, next: None, registry })
    }

    /// Forgets the tables' definitions, because someone else may have changed them.
    pub(crate) fn forget_tables(&mut self) {
        self.routes.clear();
        self.indexes.clear();
    }

    /// Applies or skips the change event in `record`.
    pub(crate) fn write(&mut self, store: &mut S, record: &SinkRecord<'_>) -> Result<(), Problem> {
        let position = (record.topic_id(), record.partition(), record.offset());
        let follows_last = self.next.replace((position.0, position.1, position.2 + 1)) == Some(position);
        let Some(event) = ChangeEvent::parse(record)? else { return Ok(()) };
        let (mut header, mut is_replay) = (None, false);
        for found in record.headers() {
            header = if found.name == COLUMNS_HEADER { found.value } else { header };
            is_replay |= found.name == ERROR_HEADER;
        }
        if event.op != Op::Truncate {
            store.end_truncations()?;
        }
        let index = self.route(store, &event)?;
        let route = &self.routes[index];
        let is_like_last = (route.is_replay, route.topic) == (is_replay, Some(record.topic_id()))
            && header.is_none_or(|header| header == route.header);
        // Before a row creates its table, the sink looks again whether a user has done so.
        let is_known = |handling: &Handling| match event.op {
            Op::Insert | Op::Update => route.entry.state.table_id.is_some() || *handling == Handling::Skip,
            Op::Delete => true,
            Op::Truncate => false,
        };
        let handling = match route.handling.filter(|handling| is_like_last && is_known(handling)) {
            Some(handling) => handling,
            None => {
                self.skip_refused(store)?;
                let route = &mut self.routes[index];
                (route.is_replay, route.topic, route.handling) = (is_replay, Some(record.topic_id()), None);
                self.registry.examine(store, route, record, &event)?
            }
        };
        let route = &mut self.routes[index];
        // Only Headwater's own sources set an origin. Debezium's events stay complete under compaction.
        if !follows_last
            && event.op != Op::Truncate
            && route.entry.state.origin.is_some()
            && route.entry.state.gap().is_none()
            && self.registry.repairs.follows_compacted(record)?
        {
            self.registry.update(store, route, |state| state.open_gap(Gap::Compacted))?;
        }
        match handling {
            Handling::Apply if event.op != Op::Truncate => self.registry.apply(store, route, record, &event),
            Handling::Apply | Handling::Skip => Ok(()),
            Handling::Replay { can_repair } => self.registry.replay(store, route, record, &event, can_repair),
        }
    }

    /// Returns the index of the route for an event's table.
    #[inline]
    fn route(&mut self, store: &S, event: &ChangeEvent<'_>) -> Result<usize, String> {
        let source = [&*event.db, &*event.schema, &*event.table];
        if self.routes.get(self.last_route).is_none_or(|route| route.source != source) {
            let source = source.map(String::from);
            self.last_route = match self.indexes.get(&source) {
                Some(&index) => index,
                None => {
                    let renamed = self.registry.renames.get(&source);
                    let (table, target) = (store.table(&source, renamed)?, store.target_name(&source, renamed)?);
                    let entry = Entry { target, source: S::label(&source), ..Entry::default() };
                    self.indexes.insert(source.clone(), self.routes.len());
                    self.routes.push(Route {
                        source,
                        table,
                        entry,
                        header: Vec::new(),
                        topic: None,
                        is_replay: false,
                        handling: None,
                    });
                    self.routes.len() - 1
                }
            };
        }
        Ok(self.last_route)
    }

    /// Skips the events of the tables that have refused a stale change.
    fn skip_refused(&mut self, store: &mut S) -> Result<(), ConnectorError> {
        for Refusal { target, position, reason } in store.take_refusals()? {
            if let Some(route) = self.routes.iter_mut().find(|route| route.entry.target == target) {
                self.registry.skip(store, route, &position, reason)?;
            }
        }
        Ok(())
    }

    /// Writes what is pending. Call it before each commit.
    pub(crate) fn flush(&mut self, store: &mut S) -> Result<(), ConnectorError> {
        store.end_truncations()?;
        self.skip_refused(store)?;
        self.registry.note_rejected(store)
    }

    /// Reports the tables' problems. Call it after each commit.
    pub(crate) fn committed(&mut self) {
        self.registry.report();
        // From now on, another pipeline may write a table that has had dead letters, and a user may create a missing one.
        let unsure = self.routes.iter_mut().filter(|route| route.is_replay || route.entry.state.table_id.is_none());
        unsure.for_each(|route| route.handling = None);
    }

    /// Looks for what others have done to the target, and asks for the snapshots that it needs. Call it outside a
    /// transaction, when no record is left in the topics: one of them could be the start of such a snapshot.
    pub(crate) fn idle(&mut self, store: &mut S, start: Start) -> Result<(), ConnectorError> {
        let registry = &mut self.registry;
        registry.reload(store)?;
        let own: Vec<_> = registry.entries.values().filter(|it| it.state.pipeline == registry.pipeline).collect();
        registry.repairs.report_definitions(store.warnings(&own)?);
        let ids = store.table_ids(&own.iter().map(|entry| &*entry.target).collect::<Vec<_>>())?;
        let own = own.into_iter().cloned().zip(ids);
        let changed =
            Vec::from_iter(own.filter_map(|(mut it, id)| it.state.note_table_id(id.as_deref()).then_some(it)));
        changed.into_iter().try_for_each(|mut entry| registry.save(store, &mut entry))?;
        for target in registry.repairs.request(registry.entries.values(), start == Start::Earliest)? {
            let mut entry = registry.entries[&target].clone();
            entry.state.is_requested = true;
            registry.save(store, &mut entry)?;
        }
        registry.report();
        let is_current = |route: &Route<_>| registry.entries.get(&route.entry.target) == Some(&route.entry);
        if !self.routes.iter().all(is_current) {
            self.forget_tables();
        }
        Ok(())
    }
}

impl Registry {
    fn reload(&mut self, store: &mut impl Store) -> Result<(), ConnectorError> {
        let mut known = std::mem::take(&mut self.entries);
        for row in store.entries()? {
            let same = known.remove(&row[0]).filter(|entry| entry.source == row[1] && entry.stored == row[2]);
            self.has_changed |= same.is_none();
            self.entries.insert(row[0].clone(), same.unwrap_or_else(|| Entry::parse(row)));
        }
        self.has_changed |= !known.is_empty();
        Ok(())
    }

    fn report(&mut self) {
        if std::mem::take(&mut self.has_changed) {
            self.repairs.report(self.entries.values());
        }
    }

    /// Reads and locks the entry of a route's target. If there is none, it stores `new`.
    fn claim(store: &mut impl Store, new: &Entry) -> Result<Entry, ConnectorError> {
        Ok(Entry::parse(store.claim(&[new.target.clone(), new.source.clone(), new.encode()])?))
    }

    fn save(&mut self, store: &mut impl Store, entry: &mut Entry) -> Result<(), ConnectorError> {
        let encoded = entry.encode();
        if encoded != entry.stored {
            store.replace(&[entry.target.clone(), entry.source.clone(), encoded.clone()], &entry.stored)?;
            entry.stored = encoded;
        }
        self.entries.insert(entry.target.clone(), entry.clone());
        self.has_changed = true;
        Ok(())
    }

    /// Changes the state of a route that has been examined.
    fn update<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        change: impl FnOnce(&mut State),
    ) -> Result<(), ConnectorError> {
        route.entry = Self::claim(store, &route.entry)?;
        change(&mut route.entry.state);
        self.save(store, &mut route.entry)
    }

    /// Changes the state of the entries that `is_chosen` selects. Their routes see that when they are examined again.
    fn update_all(
        &mut self,
        store: &mut impl Store,
        is_chosen: impl Fn(&Entry) -> bool,
        change: impl Fn(&mut State),
    ) -> Result<(), ConnectorError> {
        for known in Vec::from_iter(self.entries.values().filter(|entry| is_chosen(entry)).cloned()) {
            let mut entry = Self::claim(store, &known)?;
            change(&mut entry.state);
            self.save(store, &mut entry)?;
        }
        Ok(())
    }

    /// Records a gap in each table that has lost a change to the dead-letter topic, in the sink or in a transform. For
    /// events without an origin, such as Debezium's, a dead letter only raises an alert.
    fn note_rejected<S: Store>(&mut self, store: &mut S) -> Result<(), ConnectorError> {
        let mut last = HashMap::new();
        for position in self.context.rejects.take_rejected() {
            let record = self.context.rejects.read(&position)?;
            if let Ok(event) = ChangeEvent::from_json(record.value.as_deref().unwrap_or_default()) {
                last.insert(S::label(&[event.db, event.schema, event.table].map(String::from)), position);
            }
        }
        if last.is_empty() {
            return Ok(());
        }
        let pipeline = self.pipeline.clone();
        let is_affected = |Entry { source, state, .. }: &Entry| {
            let is_rejected = last.get(source).is_some_and(|position| !state.is_truncated_since(position));
            is_rejected && state.pipeline == pipeline && state.origin.is_some() && state.gap().is_none()
        };
        self.update_all(store, is_affected, |state| state.gap = Some(Gap::Rejected))
    }

    /// Skips a table's events from `at` until its next `t`.
    fn skip<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        at: &SinkOffset,
        reason: String,
    ) -> Result<(), ConnectorError> {
        if route.handling.replace(Handling::Skip) == Some(Handling::Skip) {
            return Ok(());
        }
        self.update(store, route, |state| state.skip_from(at, reason))
    }

    /// Applies an insert, an update or a delete to a route that has been examined.
    #[inline]
    fn apply<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
    ) -> Result<(), Problem> {
        let exists = route.entry.state.table_id.is_some();
        if !exists && event.op == Op::Delete {
            return Ok(());
        }
        let mut has_key = true;
        if route.entry.columns.is_none() {
            let key = parse_key(record)?;
            let names = key.fields.iter().map(|field| &*field.name);
            has_key = !key.fields.is_empty();
            if has_key && !names.clone().eq(&route.entry.state.record_key) {
                let key: Vec<_> = names.map(String::from).collect();
                match key_obstacle::<S>(&route.table, &route.entry, &key).filter(|_| exists) {
                    Some(reason) if route.is_replay => return Err(reason.into()),
                    Some(reason) => return Err(self.cannot_follow(&route.entry, record, &reason)),
                    None => self.update(store, route, |state| state.record_key = key)?,
                }
            }
        }
        let Route { table, entry, .. } = route;
        let (source, key) = (entry.columns.as_ref(), entry.key().filter(|_| has_key).unwrap_or_default());
        let may_lack_row = source.is_some_and(|source| source.copying)
            || matches!(entry.state.gap(), Some(Gap::NoSnapshot | Gap::Dropped));
        let result = match store.apply(table, &Change { record, event, key, source, may_lack_row }) {
            Err(Problem::BadRecord(reason)) if source.is_some_and(|source| source.stale) => {
                return Ok(self.skip(store, route, &record.position(), reason)?);
            }
            failed @ Err(Problem::Failed(_)) => return failed,
            result => result,
        };
        if !exists {
            let id = store.identify(&route.entry.target)?;
            self.update(store, route, |state| {
                (state.is_created, state.is_guessed, state.table_id) = (id.is_some(), id.is_some(), id);
            })?;
        }
        result
    }

    /// Makes a route's table and entry follow an event, which it applies only if that is a `t`.
    fn examine<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
    ) -> Result<Handling, Problem> {
        let header = record.header(COLUMNS_HEADER);
        let columns = header.map(Columns::parse).transpose()?;
        let mut entry = self.find_entry(store, route, record, event, columns.as_ref())?;
        let exists = entry.state.table_id.is_some();
        if route.is_replay {
            self.repairs.note_dead_letters(record.topic().as_str())?;
        }
        let handling = if route.is_replay && exists && entry.state.topic != record.topic().as_str() {
            Handling::Replay { can_repair: self.repairs.can_repair(&entry.state)? }
        } else {
            self.notice_gaps(store, route, &mut entry, record, columns.as_ref())?;
            self.note_feed(&mut entry.state, record, event, columns.as_ref());
            self.follow(store, route, &mut entry, record, event, columns)?;
            if entry.state.skip.is_none() { Handling::Apply } else { Handling::Skip }
        };
        store.describe(&mut route.table, entry.columns.as_ref())?;
        self.save(store, &mut entry)?;
        (route.entry, route.header, route.handling) = (entry, header.unwrap_or_default().into(), Some(handling));
        Ok(handling)
    }

    /// Compares an entry with the event that is about to be applied, and records what the table may have missed.
    fn notice_gaps<S: Store>(
        &mut self,
        store: &mut S,
        route: &Route<S::Table>,
        Entry { target, source, columns: known, state, .. }: &mut Entry,
        record: &SinkRecord<'_>,
        columns: Option<&Columns>,
    ) -> Result<(), ConnectorError> {
        let (topic, pipeline) = (record.topic().as_str(), self.pipeline.clone());
        let (is_new, is_taken_over) = (known.is_none(), state.pipeline != pipeline);
        // The sink did not know that the table was in this topic when it left the records out.
        let was_unknown = is_taken_over && self.repairs.has_skipped(topic)
            || is_new && columns.is_some_and(|it| it.origin.is_some() && !it.snapshot) && self.repairs.is_late(topic);
        // Nothing shows that the sink has read the earlier topic to its end.
        let has_moved = state.origin.is_some() && state.topic_id != record.topic_id().to_string();
        if was_unknown || has_moved {
            state.open_gap(Gap::SkippedRecords);
        }
        let is_dropped = |(name, _): &(String, String)| {
            !S::has_column(&route.table, name) && columns.is_none_or(|columns| columns.type_of(name).is_some())
        };
        if state.table_id.is_some() && state.skip.is_none() && known.iter().flat_map(|it| &it.columns).any(is_dropped) {
            state.open_gap(Gap::DroppedColumn);
        }
        if !is_new && !is_taken_over {
            return Ok(());
        }
        // A target that the table had before a rename misses its changes from now on.
        let is_former = |it: &Entry| {
            it.source == *source && it.state.pipeline == pipeline && !it.target.eq_ignore_ascii_case(target)
        };
        self.update_all(store, is_former, |state| {
            state.pipeline.clear();
            state.open_gap(Gap::SkippedRecords);
        })
    }

    /// Returns the entry of a route's target, with the ID of the table that exists now. Fails if the table is not this
    /// source's to write. A claim ends when its table is dropped.
    fn find_entry<S: Store>(
        &self,
        store: &mut S,
        route: &mut Route<S::Table>,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
        columns: Option<&Columns>,
    ) -> Result<Entry, Problem> {
        let mut state = State { gap: Some(Gap::NoSnapshot), ..State::default() };
        self.note_feed(&mut state, record, event, None);
        let new =
            Entry { target: route.entry.target.clone(), source: S::label(&route.source), state, ..Entry::default() };
        let mut entry = Self::claim(store, &new)?;
        store.reload(&mut route.table)?;
        let id = store.table_ids(&[&entry.target])?.pop().flatten();

        let origin = columns.and_then(|columns| columns.origin.as_deref());
        let other_origin = entry.state.origin.clone().zip(origin).filter(|(owner, origin)| owner != origin);
        let has_moved = other_origin.is_some();
        if id.is_none() && (entry.source != new.source || has_moved) {
            entry = Entry { target: entry.target, stored: entry.stored, ..new.clone() };
        } else if entry.source != new.source {
            return Err(self.stop_at(record, shared_target(&entry.target, &entry.source, &route.source)));
        } else if let Some((owner, origin)) = other_origin {
            // The operator has reset the source pipeline on another server. Stale events can precede its snapshot.
            let is_same_feed =
                entry.state.source_pipeline == event.pipeline && entry.state.topic_id == new.state.topic_id;
            if !is_same_feed || event.op != Op::Truncate && !columns.is_some_and(|columns| columns.stale) {
                return Err(self.stop_at(record, second_origin(&entry.target, &owner, origin, &route.source)));
            }
            entry.state.skip_from(&record.position(), "the source has moved to another server".into());
        } else if entry.state.origin.is_some() && entry.state.source_pipeline != event.pipeline && !route.is_replay {
            // A pipeline that takes the place of a dropped one begins with a snapshot, unless it takes none.
            let owner = &entry.state.source_pipeline;
            if self.repairs.has_source(owner)?
                || event.op != Op::Truncate && columns.is_some_and(|it| it.snapshot && !it.stale)
            {
                return Err(self.stop_at(record, second_pipeline(&entry.target, owner, &event.pipeline, &route.source)));
            }
        }

        let is_stateless = entry.state.topic_id.is_empty();
        let is_new = entry.columns.is_none() && entry.state == new.state;
        entry.state.source_table = new.state.source_table;
        if is_new && route.is_replay && id.is_some() {
            // Another pipeline has written the table, and its row of `headwater_tables` was deleted.
            entry.state.topic.clear();
        }
        if is_new || has_moved {
            store.check_not_source(&route.table, event, origin, self.renames.get(&route.source).is_some())?;
        }
        if is_stateless && let Some(columns) = &entry.columns {
            entry.state.is_created = id.is_some() && store.is_as_created(&route.table, columns)?;
            entry.state.gap = id.is_none().then_some(Gap::Dropped);
        }
        entry.state.note_table_id(id.as_deref());
        if entry.state.table_id.is_none() {
            (entry.state.record_key, entry.state.former_columns) = Default::default();
            entry.state.table_id = if id.is_some() { store.identify(&entry.target)? } else { None };
        }
        Ok(entry)
    }

    /// Records where a table's events come from.
    fn note_feed(
        &self,
        state: &mut State,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
        columns: Option<&Columns>,
    ) {
        (state.pipeline, state.topic) = (self.pipeline.clone(), record.topic().to_string());
        let topic_id = record.topic_id().to_string();
        if state.topic_id != topic_id {
            (state.topic_id, state.truncated_at) = (topic_id, None);
        }
        state.source_pipeline = event.pipeline.to_string();
        state.source_table = match &*event.schema {
            "" => Quoted(&event.table).to_string(),
            schema => format!("{}.{}", Quoted(schema), Quoted(&event.table)),
        };
        if let Some(columns) = columns {
            (state.takes_snapshots, state.is_stale) = (columns.snapshot, columns.stale);
            state.origin = columns.origin.clone().or(state.origin.take());
        }
    }

    /// Handles a dead letter of a table that has had newer events. It could undo them, so the table is reported, and a
    /// snapshot takes the letter's place if one can be requested. The letter's header is old, and is ignored.
    ///
    /// The sink that has rejected a row may reject it in every snapshot, while this pipeline has a transform that repairs
    /// it. So a snapshot's row is still applied, unless the table has its key.
    fn replay<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
        can_repair: bool,
    ) -> Result<(), Problem> {
        let mut origins = record.headers().filter(|it| it.name == ORIGIN_HEADER).filter_map(|it| it.value);
        if origins.any(|origin| route.entry.state.is_truncated_after(origin)) {
            return Ok(());
        }
        let is_first = self.replayed.insert(route.entry.target.clone());
        if route.entry.state.replayed_by.as_ref() != Some(&self.pipeline) {
            let pipeline = self.pipeline.clone();
            self.update(store, route, |state| {
                state.gap.take_if(|gap| *gap == Gap::Rejected);
                if state.replayed_by.replace(pipeline).is_none() {
                    // If the snapshot's rows become dead letters too, a request for each replay would never end.
                    state.is_requested = !is_first || event.is_snapshot_row && state.follows_replay;
                }
            })?;
        }
        let key = route.entry.key().unwrap_or_default();
        let applies = route.entry.state.skip.is_none()
            && event.op != Op::Truncate
            && (!can_repair
                || event.is_snapshot_row && (key.is_empty() || !store.has_row(&route.table, key, &event.after)?));
        if applies { self.apply(store, route, record, event) } else { Ok(()) }
    }

    /// Applies a `t`, and makes the table follow a header. If it cannot, it skips the events until a snapshot, or fails.
    fn follow<S: Store>(
        &mut self,
        store: &mut S,
        route: &mut Route<S::Table>,
        entry: &mut Entry,
        record: &SinkRecord<'_>,
        event: &ChangeEvent<'_>,
        columns: Option<Columns>,
    ) -> Result<(), Problem> {
        let (is_truncation, at) = (event.op == Op::Truncate, record.position());
        let (exists, state) = (entry.state.table_id.is_some(), &mut entry.state);
        if is_truncation {
            if exists {
                store.truncate(&route.table)?;
            }
            state.follows_replay = state.replayed_by.is_some();
            (state.gap, state.skip, state.replayed_by, state.is_requested) = Default::default();
            state.truncated_at = Some((at.partition, at.offset));
            self.repairs.snapshot_began(state);
            if let Some(heirs) = &event.heirs {
                self.release_children(store, &route.source, entry, heirs)?;
            }
        } else if !columns.as_ref().is_some_and(|columns| columns.stale) {
            // The operator has reset the sink to the event that could not be applied, or to an earlier one.
            state
                .skip
                .take_if(|it| it.topic_id == state.topic_id && it.partition == at.partition && at.offset <= it.offset);
        }
        let stored = || entry.columns.clone().filter(|_| !exists);
        let Some(new) = columns.or_else(stored).filter(|_| entry.state.skip.is_none()) else { return Ok(()) };
        if exists
            && !is_truncation
            && let Some(reason) = obstacle::<S>(&route.table, entry, &new)
        {
            if !new.snapshot && !new.stale {
                return Err(self.cannot_follow(entry, record, &reason));
            }
            entry.state.skip_from(&at, reason);
            return Ok(());
        }
        let fill = record.header(COLUMNS_HEADER).map(Columns::parse_fill).transpose()?.unwrap_or_default();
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
        let result = match (exists, is_truncation) {
            (false, _) => store.extend(table, &new, &[]),
            (true, true) => rebuild(store, table, entry, &new),
            (true, false) => alter(store, table, entry, &new, &fill),
        };
        if result.is_ok() {
            adopt::<S>(table, entry, new);
            entry.state.parents = parents;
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
    fn cannot_follow(&self, Entry { target, .. }: &Entry, record: &SinkRecord<'_>, reason: &str) -> Problem {
        let message = format!("{reason}; make the same change to the table {target}");
        self.stop_at(record, message)
    }

    /// Returns the error that stops the pipeline at a record. The earlier transactions are committed first, because they
    /// will not fit the target once a user has followed the message.
    fn stop_at(&self, record: &SinkRecord<'_>, message: String) -> Problem {
        self.context.rejects.stop_at(&record.position(), message).into()
    }

    /// Ends the links of the children that are not among a table's `heirs`. They were dropped while the source could not
    /// say so, and the table would still show their rows. Events of different topics have no order.
    fn release_children<S: Store>(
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
    fn set_inheritance(&self, store: &mut impl Store, entry: &Entry, inherits: bool) -> Result<(), ConnectorError> {
        entry.state.parents.iter().try_for_each(|parent| store.set_inheritance(entry, parent, inherits))?;
        let mut children = self.entries.values().filter(|child| child.state.parents.contains(&entry.target));
        children.try_for_each(|child| store.set_inheritance(child, &entry.target, inherits))
    }
}
