//! Reports the tables that do not equal their sources, and asks the sources on the same broker for snapshots of them.

use std::sync::Arc;

use crate::broker::pipeline_status::PipelineKind;
use crate::common::config::Start;
use crate::common::config::Visibility;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Offset, TopicName};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::control::{Control, SnapshotRequest};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pipeline::find_running;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::runtime::reader::{open_by_id, read_range};
use crate::connect::runtime::sink::SinkRecord;
use crate::connect::runtime::state::{PipelineStore, StoredPipeline};
use crate::connect::sql::entry::{Entry, Gap, Load, Ownership, REPLAYED, Skip, State};
use crate::connect::sql::naming::UNNAMED_PREFIX;
use crate::connect::sql::table_state::{SourceNotes, TableState, table_key};

const ALL_TABLES: &str = "*";

/// A source pipeline, and the table of which it should take a snapshot.
type Request = (String, String);

/// The state of a table in its source, and the names of its excluded columns.
type AtSource = (TableState, Vec<String>);

/// A topic of which the sink has left out records. They may have had tables of which no other event is left.
#[derive(Clone, PartialEq, serde::Serialize, serde::Deserialize)]
struct LateTopic {
    /// The end of each partition when the sink noticed that. Only a later snapshot can be the one of all tables.
    ends: Vec<Offset>,
    /// The sources that have accepted the request for that snapshot.
    asked: SortedSet<String>,
    /// Whether the topic is no problem of its own, so that only its tables report their gaps.
    #[serde(default)]
    is_settled: bool,
}

/// The IDs of the topics in which a sink does not continue at the target's offsets.
#[derive(Default)]
pub(super) struct Jumps {
    pub(super) forward: Vec<String>,
    pub(super) back: Vec<String>,
}

/// The problems of one sink pipeline, and its requests for snapshots.
pub(super) struct Repairs {
    context: Context,
    /// The late topics by name. They are the sink's [saved state](Context::save_state).
    late: SortedMap<String, LateTopic>,
    /// The requests that their sources have not accepted yet.
    sent: SortedMap<Request, Arc<Control>>,
}

impl Repairs {
    /// Loads the late topics, and adds those in which the sink is about to leave out records. `stored` has the target's
    /// offsets. Each call returns the same jumps until the target has the new offsets.
    pub(super) fn open(context: &Context, stored: &[SinkOffset]) -> Result<(Self, Jumps), ConnectorError> {
        let row = context.ownership.state();
        let mut late: SortedMap<String, LateTopic> = serde_json::from_slice(&row.sink.saved).unwrap_or_default();
        let mut repairs = Self { context: context.clone(), late: late.clone(), sent: SortedMap::new() };
        late.retain(|name, _| row.topics.contains_key(name));
        let stored: SortedMap<_, _> = stored.iter().map(|at| ((at.topic_id, at.partition), at.offset)).collect();
        let mut jumps = Jumps::default();
        for (name, &id) in &row.topics {
            let places = (id, 0)..=(id, u32::MAX);
            let (is_new, starts) = (stored.range(places.clone()).next().is_none(), row.sink.starts.range(places));
            let resets = starts.clone().filter(|(place, _)| row.sink.resets.contains(place));
            let mut resets = resets.map(|(place, start)| (stored.get(place).copied().unwrap_or(0), *start));
            jumps.back.extend(resets.clone().any(|(from, to)| to < from).then(|| id.to_string()));
            let is_reset = resets.any(|(from, to)| to > from);
            if !(is_reset || is_new && starts.clone().any(|(_, start)| *start > 0)) {
                continue;
            }
            jumps.forward.push(id.to_string());
            if is_reset || !late.contains_key(name) {
                let topic = open_by_id(context.ownership.broker(), name, id)?;
                let logs = (0..topic.partition_count()).map(|partition| topic.offsets(partition));
                let logs = logs.collect::<Result<Vec<_>, _>>()?;
                // A new sink that starts after records which still exist was told to leave them out.
                let is_chosen = |(place, start): (&(_, u32), &Offset)| {
                    logs.get(place.1 as usize).is_none_or(|log| *start > log.start)
                };
                let is_settled = !is_reset && starts.clone().all(is_chosen);
                let ends = logs.iter().map(|log| log.end).collect();
                late.insert(name.clone(), LateTopic { ends, asked: SortedSet::new(), is_settled });
            }
        }
        repairs.set_late(late)?;
        Ok((repairs, jumps))
    }

    /// Returns whether the sink has ever left out records of a topic.
    pub(super) fn has_skipped(&self, topic: &str) -> bool {
        self.late.contains_key(topic)
    }

    /// Returns whether a topic may have lost tables that the sink does not know yet.
    pub(super) fn is_late(&self, topic: &str) -> bool {
        self.late.get(topic).is_some_and(|topic| !topic.is_settled)
    }

    /// Returns whether the user has started the sink after the first records of a topic.
    pub(super) fn starts_late_by_choice(&self, topic: &str) -> bool {
        self.late.get(topic).is_some_and(|topic| topic.is_settled && topic.asked.is_empty())
    }

    /// Returns whether compaction has removed the record before this one.
    pub(super) fn follows_compacted(&self, record: &SinkRecord<'_>) -> Result<bool, ConnectorError> {
        let topic = open_by_id(self.context.ownership.broker(), record.topic().as_str(), record.topic_id())?;
        let (partition, offset) = (record.partition(), record.offset());
        let mut is_removed = topic.known_config().cleanup_policy.compacts() && offset > topic.offsets(partition)?.start;
        if is_removed {
            read_range(&topic, partition, offset - 1..offset, |_| is_removed = false)?;
        }
        Ok(is_removed)
    }

    /// Returns whether another partition of the topic has a record that is at least as new as this one.
    pub(super) fn is_overtaken(&self, record: &SinkRecord<'_>) -> Result<bool, ConnectorError> {
        let topic = open_by_id(self.context.ownership.broker(), record.topic().as_str(), record.topic_id())?;
        for partition in (0..topic.known_config().partitions).filter(|partition| *partition != record.partition()) {
            let end = topic.offsets(partition)?.end;
            if topic
                .partition(partition)?
                .log()
                .offset_of(Start::Timestamp(record.timestamp()), Visibility::APPENDED)?
                < end
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the broker has a source pipeline of this name, running or not.
    pub(super) fn has_source(&self, name: &str) -> Result<bool, ConnectorError> {
        Ok(self.sources()?.contains_key(name))
    }

    /// Notes that a topic has dead letters. It is not expected to have whole tables.
    pub(super) fn note_dead_letters(&mut self, topic: &str) -> Result<(), ConnectorError> {
        let mut late = self.late.clone();
        late.get_mut(topic).into_iter().for_each(|topic| topic.is_settled = true);
        self.set_late(late)
    }

    fn set_late(&mut self, late: SortedMap<String, LateTopic>) -> Result<(), ConnectorError> {
        if late != self.late {
            self.context.save_state(serde_json::json!(late).to_string().as_bytes())?;
            self.late = late;
        }
        Ok(())
    }

    /// Returns the broker's pipelines that capture changes, running or not.
    fn sources(&self) -> Result<SortedMap<String, StoredPipeline>, ConnectorError> {
        let mut rows = PipelineStore::of(self.context.ownership.broker())?.rows()?;
        rows.retain(|_, row| row.kind == PipelineKind::Source && matches!(&*row.connector, "postgres" | "sqlite"));
        Ok(rows)
    }

    /// Returns whether the sink can ask for a snapshot of a table.
    pub(super) fn can_repair(&self, state: &State) -> Result<bool, ConnectorError> {
        Ok(state.takes_snapshots && self.has_source(&state.source_pipeline)?)
    }

    /// Notes that a table's events are in several partitions. The sink requests a snapshot only from a source that writes the
    /// topic itself, because whatever forwards the events would spread that snapshot too.
    pub(super) fn note_spread(&self, state: &mut State) -> Result<(), ConnectorError> {
        let sources = self.sources()?;
        state.is_requested =
            !sources.get(&state.source_pipeline).is_some_and(|it| it.topics.contains_key(&state.topic));
        state.is_spread = true;
        state.partition = Some(0);
        Ok(())
    }

    /// Returns the state that the source of each of `entries` has noted, if it writes the table's topic on this broker.
    pub(super) fn source_states(&self, entries: &[&Entry]) -> Result<Vec<Option<AtSource>>, ConnectorError> {
        let notes = |row: StoredPipeline| row.source.after.checkpoint.map(|it| (SourceNotes::split(&it).0, row.topics));
        let notes =
            SortedMap::from_iter(self.sources()?.into_iter().filter_map(|(name, row)| Some((name, notes(row)?))));
        let state_of = |Entry { state, .. }: &&Entry| {
            let (notes, topics) = notes.get(&state.source_pipeline)?;
            topics.get(&state.topic)?;
            let key = table_key(&state.source_table);
            let columns = notes.exclusions.entries.values().flat_map(|trail| &trail.columns);
            let excluded = columns.filter(|column| column.table == key).map(|column| column.name.clone());
            Some((notes.get(key).clone(), excluded.collect()))
        };
        Ok(entries.iter().map(state_of).collect())
    }

    /// Notes that a snapshot of a table has begun, which answers the request for it.
    pub(super) fn snapshot_began(&mut self, state: &State) {
        self.sent.remove(&(state.source_pipeline.clone(), state.source_table.clone()));
    }

    /// Shows the problems of the pipeline's tables in its status.
    pub(super) fn report<'a>(&self, entries: impl Iterator<Item = &'a Entry> + Clone) {
        let pipeline = self.context.pipeline();
        let is_concerned = |state: &State| state.pipeline == pipeline || state.replayed_by.as_deref() == Some(pipeline);
        // An earlier pipeline of this name may have released tables of other topics.
        let topics = SortedSet::from_iter(self.context.ownership.state().topics.values().map(ToString::to_string));
        let released = |Entry { target, state, .. }: &Entry| {
            let is_released = state.ownership == Ownership::Released && state.table_id.is_some();
            (is_released && topics.contains(&state.topic_id)).then(|| {
                format!(
                    "the sink no longer writes to the table {target}, because an application may have switched to it; drop \
                     the sink, or empty or drop the table and request a new snapshot"
                )
            })
        };
        let entries = entries.filter(|it| is_concerned(&it.state));
        let awaits_rows = |it: &Entry| it.state.load.as_ref().map_or(it.state.is_stale, |load| !load.is_complete);
        let is_copying = entries.clone().filter(|it| !it.state.is_gone).any(awaits_rows);
        let (mut repairs, mut problems) = (Vec::new(), Vec::new());
        for entry in entries {
            match self.repair(entry, is_copying) {
                Some(repair) => repairs.push((entry.target.clone(), repair)),
                None => problems.extend(problem(entry, &self.refused_key(entry)).or_else(|| released(entry))),
            }
        }
        self.context.control.set_tables(repairs, problems);
    }

    /// Returns the message for a table that will equal its source again without anybody's help. `is_copying` says that some table's
    /// snapshot is under way or announced.
    fn repair(&self, entry @ Entry { target, state, .. }: &Entry, is_copying: bool) -> Option<String> {
        let source = &state.source_table;
        if state.is_gone || !state.is_own() || state.is_spread || state.cycle_with.is_some() || state.is_cyclic {
            return None;
        }
        match (&state.load, &state.skip) {
            (Some(Load { obstacle: Some(cause), .. }), _) => (is_copying && cause.contains("foreign key")).then(|| {
                format!("the table {target} keeps its old rows until the snapshots of its related tables have ended")
            }),
            (_, Some(Skip { reason, topic, partition, offset, refused_by: None, .. })) if state.is_stale => {
                Some(format!(
                    "the table {target} is out of date, because {reason}; the sink skips its changes from offset {offset} of \
                 {topic}-{partition} until the snapshot that the source is about to take"
                ))
            }
            // If the target refuses that snapshot too, the table has a problem.
            (_, Some(Skip { reason, topic, partition, offset, refused_by: None, .. })) if self.is_served(state) => {
                Some(format!(
                    "the table {target} is out of date: {reason}{}; it is set aside, so the sink skips its changes from offset \
                     {offset} of {topic}-{partition}, and requests a new snapshot of {source}",
                    self.refused_key(entry)
                ))
            }
            (Some(Load { is_repair: true, .. }), None) if state.gap().is_none() && state.replayed_by.is_none() => {
                Some(format!("the table {target} keeps its old rows until the snapshot of {source} has ended"))
            }
            _ => None,
        }
    }

    /// Returns whether a table's source runs on this broker, and knows the name under which the sink requests a snapshot.
    fn is_served(&self, state: &State) -> bool {
        state.takes_snapshots
            && state.is_named_by_source
            && find_running(self.context.ownership.broker(), &state.source_pipeline).is_some()
    }

    /// Returns the [key](crate::connect::runtime::dead_letter::Rejects::key_of) of the event that has set a table aside. It is not stored
    /// with the cause, because the readers of `headwater_tables` may not be allowed to see it.
    fn refused_key(&self, Entry { state, .. }: &Entry) -> String {
        let key = |Skip { topic, topic_id, partition, offset, .. }: &Skip| {
            let id = *self.context.ownership.state().topics.get(topic).filter(|id| id.to_string() == *topic_id)?;
            let topic = TopicName::new(topic).ok()?;
            Some(self.context.rejects.key_of(&SinkOffset {
                topic,
                topic_id: id,
                partition: *partition,
                offset: *offset,
            }))
        };
        state.skip.as_ref().and_then(key).unwrap_or_default()
    }

    /// Shows the problems of the target's definitions.
    pub(super) fn report_definitions(&self, problems: Vec<String>) {
        self.context.control.set_problems("definitions", problems);
    }

    /// Reports the late topics, and asks for the snapshots that are needed. Returns the targets whose requests have been
    /// accepted. `wants_all_rows` is whether the user has started the pipeline at the beginning of its topics.
    pub(super) fn request<'a>(
        &mut self,
        entries: impl Iterator<Item = &'a Entry> + Clone,
        wants_all_rows: bool,
    ) -> Result<Vec<String>, ConnectorError> {
        let pipeline = self.context.pipeline().to_owned();
        let unsettled = || self.late.iter().filter(|(_, topic)| !topic.is_settled);
        let sources = if wants_all_rows && unsettled().next().is_some() { self.sources()? } else { SortedMap::new() };
        let (mut late, mut for_topics, mut problems) = (self.late.clone(), Vec::new(), Vec::new());
        for (name, topic) in unsettled() {
            let tables = entries.clone().map(|entry| &entry.state);
            let tables: Vec<_> = tables.filter(|it| it.pipeline == pipeline && it.topic == *name).collect();
            if !tables.is_empty() && !tables.iter().any(|it| it.takes_snapshots) {
                // No snapshot will come, and the user answers each table's own problem.
                if tables.iter().any(|it| it.gap() == Some(Gap::SkippedRecords)) {
                    late.insert(name.clone(), LateTopic { is_settled: true, ..topic.clone() });
                }
                continue;
            }
            let writes_topic = |(source, row): &(&String, &StoredPipeline)| {
                row.topics.contains_key(name) || tables.iter().any(|it| it.source_pipeline == **source)
            };
            let unasked = sources.iter().filter(writes_topic).filter(|(source, _)| !topic.asked.contains(*source));
            let unasked = Vec::from_iter(unasked.map(|(source, _)| (name, (source.clone(), ALL_TABLES.to_owned()))));
            let is_later = |(partition, offset)| topic.ends.get(partition as usize).is_none_or(|end| offset >= *end);
            // The topic of a single table gets no snapshot if that table no longer exists.
            let has_begun = tables.iter().any(|it| it.truncated_at.is_some_and(is_later));
            if unasked.is_empty() && (has_begun || !topic.asked.is_empty() && tables.is_empty()) {
                late.insert(name.clone(), LateTopic { is_settled: true, ..topic.clone() });
                continue;
            }
            for_topics.extend(unasked.into_iter().map(|(name, request)| (name.clone(), request)));
            problems.push(format!(
                "records of the topic {name} were deleted or skipped before the sink had read them, so the copy may lack \
                 rows and whole tables; it needs a new snapshot of all tables"
            ));
        }

        let for_tables = entries.filter_map(|Entry { target, state, .. }| {
            let is_wrong = state.skip.is_some()
                || wants_all_rows && state.gap().is_some_and(|gap| !matches!(gap, Gap::Rejected | Gap::MergedKeys));
            let is_needed = state.pipeline == pipeline && is_wrong || state.replayed_by.as_ref() == Some(&pipeline);
            let is_all =
                for_topics.iter().any(|(topic, (source, _))| (topic, source) == (&state.topic, &state.source_pipeline));
            let table = if is_all { ALL_TABLES } else { &state.source_table };
            (is_needed && state.takes_snapshots && !state.is_stale && !state.is_requested && !state.is_gone)
                .then(|| (target, (state.source_pipeline.clone(), table.to_owned())))
        });
        let for_tables: Vec<_> = for_tables.collect();
        let accepted = self.send(for_topics.iter().map(|it| &it.1).chain(for_tables.iter().map(|it| &it.1)).collect());
        for (name, (source, _)) in for_topics.iter().filter(|(_, request)| accepted.contains(request)) {
            late.entry(name.clone()).and_modify(|topic| _ = topic.asked.insert(source.clone()));
        }
        self.set_late(late)?;
        self.context.control.set_problems("topics", problems);
        Ok(for_tables.iter().filter(|(_, request)| accepted.contains(request)).map(|it| it.0.clone()).collect())
    }

    /// Sends each request whose source runs and does not have it. Returns those that have been accepted since the last call.
    fn send<'a>(&mut self, wanted: SortedSet<&'a Request>) -> SortedSet<&'a Request> {
        let (mut earlier, mut accepted) = (std::mem::take(&mut self.sent), SortedSet::new());
        for request @ (source, table) in wanted {
            let message = SnapshotRequest { table: table.clone(), is_automatic: true };
            if earlier.remove(request).is_some_and(|control| !control.snapshot_requests().contains(&message)) {
                accepted.insert(request);
            } else if let Some(control) = find_running(self.context.ownership.broker(), source) {
                if !control.snapshot_requests().contains(&message) {
                    control.request_snapshot(message);
                }
                self.sent.insert(request.clone(), control);
            }
        }
        accepted
    }
}

/// Returns the message for a table that does not equal its source. `key` is that of the event that it has refused.
fn problem(Entry { target, state, .. }: &Entry, key: &str) -> Option<String> {
    let source = &state.source_table;
    if state.is_gone {
        return state.table_id.as_ref().map(|_| {
            format!("the table {target} is left over, because the source no longer has or captures {source}; drop it, or rename it to keep its rows")
        });
    }
    if let Some(Load { obstacle: Some(cause), .. }) = &state.load {
        return Some(format!(
            "the table {target} is out of date, because the sink cannot replace its rows by the new snapshot: {cause}; the table \
             is set aside, and the sink keeps its changes and tries again"
        ));
    }
    if let Some(Skip { reason, topic, partition, offset, refused_by, .. }) = &state.skip {
        if target.contains(UNNAMED_PREFIX) {
            return Some(format!("the sink does not copy {source}: {reason}; then request a new snapshot of it"));
        }
        if state.ownership != Ownership::Own || state.cycle_with.is_some() || state.is_cyclic {
            return Some(reason.clone());
        }
        let remedy = match refused_by {
            Some(_) => "correct the row or the target, and then request one from the source",
            None => "request one from the source",
        };
        return Some(format!(
            "the table {target} is out of date: {reason}{key}; it is set aside, so the sink skips its changes from offset \
             {offset} of {topic}-{partition} until a new snapshot of {source}; {remedy}"
        ));
    }
    let cause = state.gap().map(Gap::describe).or(state.replayed_by.as_ref().map(|_| REPLAYED))?;
    let other_remedy = match state.gap() {
        _ if !state.takes_snapshots => {
            "; if the source sends none, make sure that the table is right, and delete its row from headwater_tables"
        }
        Some(Gap::Dropped) => "; if you do not want those rows, delete the table's row from headwater_tables",
        Some(Gap::Rejected) => ", once the target accepts those rows",
        Some(Gap::Spread) => ", once all its events go to partition 0",
        Some(Gap::MergedKeys) => ", once the source's keys have one type",
        None if state.follows_replay => "; first change the sink that rejected the rows, so that it accepts them",
        _ => "",
    };
    Some(format!("the table {target} {cause}; it needs a new snapshot of {source}{other_remedy}"))
}
