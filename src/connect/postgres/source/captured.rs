//! The state of one captured table: how far the log has it, and what its events must tell the sinks.

use std::time::Duration;

use crate::connect::postgres::source::bounds::Removal;
use crate::connect::postgres::source::checkpoint::{Cursor, Phase, Progress, StoredTable};
use crate::connect::postgres::source::difference::{Difference, Known, Signature};
use crate::connect::postgres::source::event::{Renames, Shape, ShapeColumn};
use crate::connect::postgres::source::options::Snapshot;
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::table::{Column, Fill, Table};
use crate::connect::sql::table_state::TableState;
use crate::platform::time::Deadline;

/// The first and the longest pause after a snapshot could not read a table.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

/// A table whose changes the source emits, or will emit after its first snapshot.
#[derive(Debug)]
pub(super) struct Captured {
    pub(super) table: Table,
    pub(super) signature: Signature,
    pub(super) phase: Phase,
    /// The checksum of the name.
    name: u32,
    /// The reason why it needs a snapshot, unless that is its first or was requested.
    reason: Option<String>,
    /// The columns that were added since its last snapshot in this session.
    added: Vec<Column>,
    /// The dropped columns that the stream may still send.
    pub(super) dropped: Vec<Column>,
    /// The renames since its last snapshot in this session.
    pub(super) renames: Renames,
    /// The partitions that have left it, of which no event has told yet.
    pub(super) removed: Vec<Removal>,
    /// Whether it is set aside or incomplete, because the log lacks one of its rows.
    pub(super) state: TableState,
    /// Whether no event has had the present columns yet.
    pub(super) owes_header: bool,
    /// Whether its next snapshot must not be taken in parts.
    pub(super) needs_one_piece: bool,
    pub(super) is_being_read: bool,
    /// The LSN of the last snapshot that has read it.
    pub(super) read_at: Lsn,
    /// The last attempt at a snapshot, if it has failed.
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    pause: Duration,
    retry_at: Deadline,
    /// The server's error, unless it only showed that DDL had come in between.
    error: Option<String>,
}

impl Captured {
    pub(super) fn new(table: Table, phase: Phase) -> Self {
        Self {
            signature: Signature::of(&table),
            name: table.name.checksum(),
            table,
            phase,
            reason: None,
            added: Vec::new(),
            dropped: Vec::new(),
            renames: Renames::default(),
            removed: Vec::new(),
            state: TableState::Current,
            owes_header: false,
            needs_one_piece: false,
            is_being_read: false,
            read_at: Lsn(0),
            failure: None,
        }
    }

    /// Returns the state at a checkpoint, as far as it can be recalled from the present definition `now`. `confirmed` is the
    /// slot's position.
    pub(super) fn restore(
        (progress, stored): (&Progress, &StoredTable),
        now: &Table,
        confirmed: Lsn,
        snapshot: Snapshot,
    ) -> Self {
        let earlier =
            stored.signature.map_or_else(|| Some(now.clone()), |signature| signature.recall(now, progress.newest_oid));
        let is_changed = earlier.is_none();
        let mut this = Self::new(earlier.unwrap_or_else(|| now.clone()), stored.phase.clone());
        this.signature = stored.signature.unwrap_or(this.signature);
        this.table.membership.oid = stored.membership;
        // A transform may have dropped every event that has told of them so far.
        this.renames.columns = progress
            .notes
            .renames
            .get(&stored.name)
            .filter(|_| snapshot == Snapshot::Initial)
            .cloned()
            .unwrap_or_default();
        // A table that is set aside gets another try, since the user may have raised a limit.
        if let state @ TableState::Incomplete(_) = progress.notes.get(stored.name) {
            this.state = state.clone();
        }
        if is_changed || this.phase == Phase::Differs {
            this.invalidate("its definition was changed", snapshot);
        }
        // A restore or a failover can take back a migration, and the same migration can then give other values under the
        // same OIDs. Only a later transaction or the slot's position shows that the server has the snapshot's history.
        this.read_at = if stored.is_read_after_anchor { progress.read_at } else { Lsn(0) };
        if this.read_at > confirmed.max(progress.anchor.lsn) {
            this.invalidate("the server may have lost the state that its last snapshot had", snapshot);
        }
        this
    }

    /// Returns the state for a checkpoint whose anchor is at `anchor`.
    pub(super) fn stored(&self, anchor: Lsn, snapshot: Snapshot) -> StoredTable {
        // A checkpoint does not have the added and dropped columns, so a restart must copy the table instead. Without
        // snapshots, a new column could take the name of one that the sinks still have.
        let phase = match &self.phase {
            Phase::Current if self.is_waiting(snapshot) => Phase::Stale,
            Phase::Current if !self.dropped.is_empty() => Phase::Differs,
            phase => phase.clone(),
        };
        let (oid, membership, signature) = (self.table.oid, self.table.membership.oid, Some(self.signature));
        StoredTable {
            name: self.name,
            oid,
            membership,
            signature,
            phase,
            is_read_after_anchor: self.read_at > anchor,
            heir: None,
        }
    }

    pub(super) fn define(&mut self, table: Table) {
        (self.signature, self.name, self.table) = (Signature::of(&table), table.name.checksum(), table);
    }

    /// Returns whether the copies are right, as far as they go.
    pub(super) fn is_trusted(&self) -> bool {
        matches!(self.phase, Phase::Current | Phase::Copying(_))
    }

    /// Returns whether a snapshot has work to do for the table, now or after a pause.
    pub(super) fn is_waiting(&self, snapshot: Snapshot) -> bool {
        match self.phase {
            _ if matches!(self.state, TableState::SetAside(_)) => false,
            Phase::Current => (self.owes_header || !self.removed.is_empty()) && snapshot == Snapshot::Initial,
            Phase::Differs => false,
            Phase::New | Phase::Stale | Phase::Copying(_) => true,
        }
    }

    pub(super) fn is_due(&self, snapshot: Snapshot) -> bool {
        self.is_waiting(snapshot)
            && self.table.unreadable.is_none()
            && self.failure.as_ref().is_none_or(|failure| failure.retry_at.left().is_none())
    }

    /// Notes how the table differs from its last definition.
    pub(super) fn note(&mut self, difference: Difference, snapshot: Snapshot) {
        let Known { added, dropped, renamed, removed } = match difference {
            Difference::Content(reason) => return self.invalidate(&reason, snapshot),
            Difference::Known(known) => known,
        };
        let can_tell = snapshot == Snapshot::Initial && self.phase == Phase::Current;
        if !removed.is_empty() && !can_tell {
            return self.invalidate("a partition was dropped or detached", snapshot);
        }
        // The bounds name their columns.
        let renames_bounds = !(renamed.is_empty() || removed.is_empty() && self.removed.is_empty());
        self.removed.extend(removed);
        if added.is_empty() && dropped.is_empty() && renamed.is_empty() {
            return;
        }
        self.dropped.extend(dropped);
        // A sink may not have seen the earlier change yet, and tells columns apart only by their names.
        let earlier = self.dropped.iter().chain(&self.added).map(|column| &column.name);
        let earlier = Vec::from_iter(earlier.chain(self.renames.columns.iter().map(|(old, _)| old)));
        let mut new_names = added.iter().map(|column| &column.name).chain(renamed.iter().map(|(_, new)| new));
        let reuses_name = new_names.any(|new| earlier.contains(&new) || renamed.iter().any(|(old, _)| old == new));
        let cannot_rename = !renamed.is_empty() && (!can_tell || self.owes_header || renames_bounds);
        if reuses_name || cannot_rename || self.cannot_repeat(snapshot) || self.phase != Phase::Current {
            return self.invalidate("its columns were changed", snapshot);
        }
        for (old, new) in &renamed {
            let names = self.renames.columns.iter_mut().map(|(_, name)| name);
            let names = names.chain(self.added.iter_mut().map(|column| &mut column.name));
            names.filter(|name| *name == old).for_each(|name| name.clone_from(new));
        }
        self.renames.columns.extend(renamed);
        self.added.extend(added);
        self.owes_header = true;
    }

    /// Returns whether repeating a row, which tells the sinks of a change, would add a second row to their copies.
    pub(super) fn cannot_repeat(&self, snapshot: Snapshot) -> bool {
        self.table.key.columns.is_empty() && snapshot == Snapshot::Initial
    }

    /// Skips the table's changes until a snapshot is requested or the pipeline restarts, because the log refuses a row.
    pub(super) fn set_aside(&mut self, cause: String) {
        (self.phase, self.state) = (Phase::New, TableState::SetAside(cause));
    }

    /// Notes that the copies may differ from the table.
    pub(super) fn invalidate(&mut self, reason: &str, snapshot: Snapshot) {
        self.phase = match self.phase {
            Phase::New => return,
            Phase::Current | Phase::Differs if snapshot == Snapshot::Never => Phase::Differs,
            _ => Phase::Stale,
        };
        self.reason.get_or_insert_with(|| reason.into());
    }

    pub(super) fn request(&mut self) {
        self.phase = if self.phase == Phase::New { Phase::New } else { Phase::Stale };
        self.failure = None;
        if matches!(self.state, TableState::SetAside(_)) {
            self.state = TableState::Current;
        }
    }

    /// Notes that an event has had the present columns.
    pub(super) fn header_sent(&mut self) {
        (self.owes_header, self.dropped) = (false, Vec::new());
    }

    /// Notes that a snapshot has emitted the rows up to `cursor`, of the table as `table` defines it.
    pub(super) fn copied_to(&mut self, table: &Table, cursor: Cursor) {
        let reason = self.reason.take();
        *self = Self {
            reason,
            state: self.state.clone(),
            is_being_read: self.is_being_read,
            read_at: self.read_at,
            ..Self::new(table.clone(), Phase::Copying(cursor))
        };
    }

    /// Notes that a snapshot has emitted all rows, of the table as `table` defines it.
    pub(super) fn copied(&mut self, table: &Table) {
        *self = Self {
            state: self.state.clone(),
            is_being_read: self.is_being_read,
            read_at: self.read_at,
            ..Self::new(table.clone(), Phase::Current)
        };
    }

    /// Notes that a snapshot could not read the table.
    pub(super) fn failed(&mut self, error: Option<String>) {
        let pause = self.failure.as_ref().map_or(RETRY_PAUSES.0, |last| (last.pause * 2).min(RETRY_PAUSES.1));
        self.failure = Some(Failure { pause, retry_at: Deadline::after(pause), error });
    }

    /// Returns what the status says about the table, if a person is needed.
    pub(super) fn problem(&self) -> Option<String> {
        let (name, error) = (&self.table.name, self.failure.as_ref().and_then(|failure| failure.error.as_ref()));
        let is_exact = self.phase == Phase::Current && !self.owes_header;
        match (&self.phase, self.table.unreadable.as_ref().or(error), &self.reason) {
            _ if let TableState::SetAside(cause) = &self.state => Some(format!(
                "{name} is set aside, and its changes are skipped: {cause}; correct that, and then request a snapshot of it"
            )),
            (Phase::Current, ..) if let TableState::Incomplete(cause) = &self.state => Some(format!(
                "copies of {name} are incomplete, because {cause}; correct that, and then request a snapshot of it"
            )),
            (Phase::Differs, _, Some(reason)) => Some(format!(
                "copies of {name} may be wrong, because {reason}; request a snapshot of it, or start the pipeline once \
                 without the table to accept that"
            )),
            (_, Some(error), _) if !is_exact => Some(format!("the snapshot of {name} must wait: {error}")),
            _ => None,
        }
    }

    /// Returns what the status says about a table that gets a snapshot without a request.
    pub(super) fn repair(&self) -> Option<String> {
        self.reason.as_ref().map(|reason| format!("{} is being copied again, because {reason}", self.table.name))
    }

    /// Returns the value that the header gives for the old rows of a column.
    pub(super) fn fill(&self, name: &str, snapshot: Snapshot) -> Option<&str> {
        // Without snapshots, nothing tells the sinks of a column before the next change, which may follow a restart.
        let columns = if snapshot == Snapshot::Never { &self.table.columns } else { &self.added };
        match &columns.iter().rfind(|column| column.name == name)?.fill {
            Fill::Value(value) => Some(value),
            Fill::Null | Fill::Unknown => None,
        }
    }
}

/// Returns the shape of a snapshot's rows. `fill` gives the value of the old rows in a column.
pub(super) fn snapshot_shape<'a>(
    table: &'a Table,
    is_copying: bool,
    renames: Renames,
    fill: impl Fn(&str) -> Option<&'a str>,
) -> Shape<'a> {
    let columns = table.columns.iter().map(|Column { name, type_oid, type_modifier, is_generated, .. }| ShapeColumn {
        name,
        type_oid: *type_oid,
        type_modifier: *type_modifier,
        is_excluded: false,
        is_generated: *is_generated,
        fill: fill(name),
    });
    let key = table.key.columns.iter().filter_map(|key| table.columns.iter().position(|column| column.name == *key));
    Shape {
        table: &table.name,
        columns: columns.collect(),
        key: key.collect(),
        parents: &table.parents,
        is_copying,
        is_stale: false,
        renames,
    }
}
