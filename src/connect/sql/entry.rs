//! A sink's state for a target table, in its row of `headwater_tables`.
//!
//! The row is committed together with the table's rows. Its `columns` is the last `hw-columns` header that the table has
//! followed, with one more field, `state`. A row without that field has the default state, which is a complete copy.

use serde::{Deserialize, Serialize};

use crate::common::types::{Offset, PartitionId};
use crate::connect::runtime::position::SinkOffset;
use crate::connect::sql::columns::Columns;
use crate::connect::sql::key_types::KeyTypes;
use crate::connect::sql::naming::SourceTable;
use crate::connect::sql::table_state::TableState;
use crate::connect::sql::tally::Tally;

/// The `target`, `source` and `columns` of a row of `headwater_tables`, with an empty string for NULL.
pub(crate) type StoredEntry = [String; 3];

/// A row of `headwater_tables`.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Entry {
    pub(crate) target: String,
    /// The source table, as [`Store::label`](crate::connect::sql::store::Store::label) writes it.
    pub(crate) source: String,
    pub(crate) columns: Option<Columns>,
    pub(crate) state: State,
    /// The row's `columns` when it was last read or written.
    pub(super) stored: String,
}

/// Where a table's rows come from, and whether they equal the source's.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    /// The sink pipeline that writes the table. It is empty if none does any more, and in a row that had no state.
    pub(crate) pipeline: String,
    pub(super) topic: String,
    /// The topic's ID. Another broker can have a topic and pipelines of the same names.
    pub(super) topic_id: String,
    /// The partition that should have all events of the table: that of its first one, or 0 once they have been spread.
    pub(super) partition: Option<PartitionId>,
    pub(crate) source_pipeline: String,
    /// The source's own name for the table, as its last snapshot or rename has given it, or else that of the events.
    pub(crate) source_table: String,
    /// Whether the source has given that name. A transform may have changed the name in the events.
    pub(super) is_named_by_source: bool,
    pub(super) origin: Option<String>,
    /// Whether the last header, followed or not, said that the source takes snapshots.
    pub(super) takes_snapshots: bool,
    /// Whether that header said that a snapshot will follow.
    pub(super) is_stale: bool,

    /// The table's [ID](crate::connect::sql::store::Store::table_ids), if it existed.
    pub(super) table_id: Option<String>,
    /// Whether the sink has created the table, and so may drop parts of it.
    pub(crate) is_created: bool,
    pub(crate) ownership: Ownership,
    /// Whether the sink has guessed the columns from values, because it had no header yet.
    pub(super) is_guessed: bool,
    /// The key of events without a header.
    pub(super) record_key: Vec<String>,
    /// The name and type of each column that the source no longer has, but the table does.
    pub(super) former_columns: Vec<(String, String)>,
    /// The targets that the table should inherit from.
    pub(crate) parents: Vec<String>,
    /// The text that identifies the last rename of the table that the sink has dealt with.
    pub(super) last_rename: Option<String>,
    /// Whether the source no longer has the table. Its next event clears this.
    pub(super) is_gone: bool,
    /// The snapshot that is being loaded beside the table, and gets its changes.
    pub(super) load: Option<Load>,
    /// The rows that the sink has written and not deleted, if they are known.
    pub(super) tally: Option<Tally>,
    /// The IDs of the last requests for which a snapshot has replaced the table's rows.
    pub(super) answered_requests: Vec<u32>,
    /// Whether the table is set aside because one of its own changes has come back.
    pub(super) is_cyclic: bool,
    /// The sink with which this one would form a cycle.
    pub(super) cycle_with: Option<String>,
    /// The table's state in a source on the same broker, if that has set it aside or lacks changes.
    pub(super) at_source: Option<TableState>,
    /// The present names of the columns that such a source excludes.
    pub(crate) excluded: Vec<String>,

    /// Whether the last `t` came after a replay of dead letters, and so began the snapshot that took their place.
    pub(super) follows_replay: bool,
    /// The position of the last `t` in the topic. That event clears the fields below.
    pub(super) truncated_at: Option<(PartitionId, Offset)>,
    pub(super) gap: Option<Gap>,
    pub(super) skip: Option<Skip>,
    /// Whether the sink has dropped a load. The rest of that snapshot must not get among the target's old rows.
    pub(super) has_dropped_load: bool,
    pub(super) key_types: KeyTypes,
    /// Whether the table has had events in several partitions.
    pub(super) is_spread: bool,
    /// The pipeline that has replayed dead letters of the table.
    pub(crate) replayed_by: Option<String>,
    /// Whether no further snapshot is to be requested.
    pub(super) is_requested: bool,
}

/// Whose rows a table has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ownership {
    /// The sink has created the table, found it empty, or was told to replace its rows.
    #[default]
    Own,
    /// The table had rows when the sink found it.
    Foreign,
    /// An application may have switched to the table, because its pipeline was dropped or has found new rows at a restart.
    Released,
}

/// A snapshot in a staging table. It replaces the target's rows in one transaction once it is complete.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Load {
    /// The text with which the source announces the snapshot's end.
    pub(super) id: String,
    pub(super) source: SourceTable,
    /// The header that the staging table follows.
    pub(super) columns: Columns,
    /// Whether the staging table has the target's definition, and not the one that the sink would create.
    pub(super) is_like_target: bool,
    /// Whether the target was known to be wrong when the snapshot began.
    pub(super) is_repair: bool,
    /// The ID of a user's request for the snapshot.
    pub(super) request: Option<u32>,
    pub(super) is_complete: bool,
    /// Why the last attempt to replace the target's rows has failed.
    pub(super) obstacle: Option<String>,
}

/// Why a table may lack rows or values, although its events are applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Gap {
    /// No `t` has arrived. That matters only if the source takes snapshots.
    NoSnapshot,
    /// Someone else has dropped the table.
    Dropped,
    /// A column has appeared while another has gone, and the source did not say what the old rows have in it.
    ReplacedColumn,
    /// The columns have changed before the source began to take a snapshot after such changes.
    EarlierMigration,
    /// The sink has left out records of the table's topic.
    SkippedRecords,
    /// Compaction has removed records before the sink read them. The last record of a key lacks the old key of an earlier
    /// update, unchanged values and the `fill` of new columns.
    Compacted,
    /// The table has no key, and a reset has made the sink apply its changes again.
    Repeated,
    /// Someone else has dropped one of the source's columns.
    DroppedColumn,
    /// A change has become a dead letter. The same row would fail in a snapshot, so the sink requests none.
    Rejected,
    /// The [`KeyTypes`] are mixed. This is never stored, and a snapshot would not help.
    MergedKeys,
    /// The table's events [are spread](State::is_spread). This is never stored, because earlier releases could not read it.
    Spread,
}

impl Gap {
    /// Returns what is wrong, as the predicate of a sentence about the table.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::NoSnapshot => "is incomplete, because the sink has not received its snapshot",
            Self::Dropped => "is incomplete, because it was dropped after the sink had written to it",
            Self::ReplacedColumn => "lacks the old rows' values in a column that the source has renamed or replaced",
            Self::EarlierMigration => {
                "may lack values, because its columns changed while the source did not watch them"
            }
            Self::SkippedRecords => "may lack changes, because the sink has left out records of its topic",
            Self::Compacted => "may lack changes, because its topic was compacted before the sink had read it",
            Self::Repeated => "may have rows twice, because it has no key and the sink was reset to an earlier offset",
            Self::DroppedColumn => "lacks the old rows' values in a column that was dropped in the target",
            Self::Rejected => "lacks changes that have become dead letters",
            Self::Spread => {
                "may lack changes, because its events are in several partitions, which have no common order"
            }
            Self::MergedKeys => {
                "may lack rows, because its key has values of several types, and 1 equals '1' in the copy"
            }
        }
    }
}

/// What is wrong with a table into which dead letters were replayed.
pub(super) const REPLAYED: &str =
    "may differ from its source, because replayed dead letters can be older than its rows";

/// The event from which a table's events are skipped.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Skip {
    pub(super) reason: String,
    pub(super) topic: String,
    #[serde(default)]
    pub(super) topic_id: String,
    pub(super) partition: PartitionId,
    pub(super) offset: Offset,
    /// Set if a snapshot cannot help until someone changes the target. It has the target's
    /// [version](crate::connect::sql::store::Store::version), or is empty while that has not been read.
    #[serde(default)]
    pub(super) refused_by: Option<String>,
}

#[derive(Deserialize)]
struct WithState {
    state: State,
}

impl Entry {
    pub(crate) fn parse([target, source, stored]: StoredEntry) -> Self {
        let columns = Columns::parse(stored.as_bytes()).ok();
        let state = serde_json::from_str(&stored).map_or_else(|_| State::default(), |WithState { state }| state);
        Self { target, source, columns, state, stored }
    }

    /// Returns the value of the row's `columns`.
    pub(super) fn encode(&self) -> String {
        let mut object = serde_json::json!(self.columns);
        object["state"] = serde_json::json!(self.state);
        // Each commit rewrites the row for its tally, so it should be short. A missing field has its default.
        let default = serde_json::json!(State::default());
        if let Some(fields) = object["state"].as_object_mut() {
            fields.retain(|name, value| default[name] != *value);
        }
        object.to_string()
    }

    /// Returns the entry without what changes with every commit.
    pub(crate) fn without_tally(self) -> Self {
        Self { state: State { tally: None, ..self.state }, stored: String::new(), ..self }
    }

    /// Returns the names of the key columns, if they are known: those of the header, or else of the records' keys.
    pub(super) fn key(&self) -> Option<&[String]> {
        let record_key = Some(&*self.state.record_key).filter(|key| !key.is_empty());
        self.columns.as_ref().map(|columns| &*columns.key).or(record_key)
    }

    /// Returns the name and the last type of each column that came from the source.
    pub(crate) fn source_columns(&self) -> impl Iterator<Item = &(String, String)> + Clone {
        self.columns.iter().flat_map(|columns| &columns.columns).chain(&self.state.former_columns)
    }

    /// Changes the type of one of the [`source_columns`](Self::source_columns).
    pub(super) fn set_source_type(&mut self, name: &str, kind: &str) {
        let columns = self.columns.iter_mut().flat_map(|it| &mut it.columns).chain(&mut self.state.former_columns);
        for (_, known) in columns.filter(|(column, _)| column == name) {
            kind.clone_into(known);
        }
    }
}

impl State {
    /// Returns the table's gap, if it is one that a complete copy cannot have.
    pub(super) fn gap(&self) -> Option<Gap> {
        let stored = self.gap.filter(|gap| *gap != Gap::NoSnapshot || self.takes_snapshots);
        let spread = self.is_spread.then_some(Gap::Spread);
        spread.or(stored).or_else(|| self.key_types.are_mixed().then_some(Gap::MergedKeys))
    }

    /// Returns whether an event in `partition` has no order with the table's snapshots.
    pub(super) fn is_stray(&self, partition: PartitionId) -> bool {
        self.takes_snapshots && self.partition.is_some_and(|own| own != partition)
    }

    /// Skips the table's events from `at` on, unless it does so already.
    pub(super) fn skip_from(&mut self, at: &SinkOffset, reason: String) {
        if self.skip.is_none() {
            let (topic, topic_id) = (at.topic.to_string(), at.topic_id.to_string());
            let (partition, offset) = (at.partition, at.offset);
            self.skip = Some(Skip { reason, topic, topic_id, partition, offset, refused_by: None });
            self.is_requested = false;
        }
    }

    /// Skips the table's events, and requests no snapshot until its definition or its owner changes.
    pub(super) fn refuse_from(&mut self, at: &SinkOffset, reason: String) {
        self.skip = None;
        self.skip_from(at, reason);
        self.skip.iter_mut().for_each(|skip| skip.refused_by = Some(String::new()));
        self.is_requested = true;
    }

    /// Notes that the event at `at` begins a snapshot or empties the table, which makes up for all earlier events.
    pub(super) fn restart_at(&mut self, at: &SinkOffset) {
        self.follows_replay = self.replayed_by.is_some();
        self.is_spread = false;
        self.at_source = None;
        (self.gap, self.skip, self.has_dropped_load, self.replayed_by, self.is_requested) = Default::default();
        (self.truncated_at, self.key_types) = (Some((at.partition, at.offset)), KeyTypes::default());
    }

    /// Returns the table's state, as far as its sink knows it.
    pub(crate) fn table_state(&self) -> TableState {
        let obstacle = self.load.as_ref().and_then(|load| load.obstacle.as_ref());
        let replay = self.replayed_by.as_ref().map(|_| REPLAYED);
        match (self.skip.as_ref().map(|skip| &skip.reason).or(obstacle), self.gap().map(Gap::describe).or(replay)) {
            _ if self.is_gone => TableState::Gone,
            (Some(cause), _) => TableState::SetAside(cause.clone()),
            (None, _) if self.ownership == Ownership::Released && self.table_id.is_some() => {
                TableState::SetAside("an application may have switched to it".into())
            }
            (None, _) if let Some(state) = &self.at_source => state.clone(),
            (None, Some(cause)) => TableState::Incomplete(format!("it {cause}")),
            (None, None) if self.load.is_some() => TableState::BeingCopied,
            (None, None) => TableState::Current,
        }
    }

    /// Returns whether the sink may change the table's definitions, and a snapshot may replace its rows.
    pub(crate) fn is_own(&self) -> bool {
        self.ownership == Ownership::Own
    }

    /// Returns whether the table's changes are skipped, or go to a staging table.
    #[cfg(feature = "postgres")]
    pub(crate) fn is_outdated(&self) -> bool {
        self.skip.is_some() || self.load.is_some()
    }

    /// Returns whether the table has a load that has missed records, or will.
    pub(super) fn has_broken_load(&self) -> bool {
        self.load.is_some()
            && (self.skip.is_some() || self.is_gone || self.is_spread || self.gap == Some(Gap::SkippedRecords))
    }

    /// Returns whether the sink has a table to apply changes to.
    pub(super) fn has_table(&self) -> bool {
        self.table_id.is_some() || self.load.is_some()
    }

    /// Records a gap, which no snapshot that was requested earlier is sure to close.
    pub(super) fn open_gap(&mut self, gap: Gap) {
        (self.gap, self.is_requested) = (Some(gap), false);
    }

    /// Returns whether the event at `at` precedes the table's last `t`.
    pub(super) fn is_truncated_since(&self, at: &SinkOffset) -> bool {
        let is_later = |(partition, offset)| partition == at.partition && offset > at.offset;
        self.topic_id == at.topic_id.to_string() && self.truncated_at.is_some_and(is_later)
    }

    /// Returns whether the `hw-origin` header of a dead letter names a position before the table's last `t`.
    pub(super) fn is_truncated_after(&self, origin: &[u8]) -> bool {
        let Some((partition, truncation)) = self.truncated_at else { return false };
        let prefix = format!("{}/{}/{partition}/", self.topic, self.topic_id);
        let offset = str::from_utf8(origin).ok().and_then(|origin| origin.strip_prefix(&prefix)?.parse().ok());
        offset.is_some_and(|offset: Offset| offset < truncation)
    }

    /// Compares the table's ID with the known one.
    pub(super) fn note_table_id(&mut self, id: Option<&str>) {
        let has_changed = self.table_id.as_deref().is_some_and(|known| id != Some(known));
        let is_dropped = self.table_id.as_deref().is_some_and(|known| {
            let is_same_database = |id: &str| id.split('/').next() == known.split('/').next();
            id.is_none_or(|id| id != known && is_same_database(id))
        });
        if is_dropped {
            self.tally = None;
            (self.table_id, self.is_created, self.gap, self.is_requested) = (None, false, Some(Gap::Dropped), false);
        } else if has_changed {
            self.table_id = id.map(String::from);
        }
    }
}
