//! Watches the catalog, and keeps track of how far the log has each table.
//!
//! The catalog shows the present, while the stream may be far behind. That is safe in both directions. A change that the
//! watch sees first makes the table due for a snapshot, which is taken at a later LSN. A change that the stream sees first
//! makes it read the catalog at once.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::common::sorted::{CompactSort, SortedMap};
use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::source::captured::Captured;
use crate::connect::postgres::source::catalog::{Catalog, Refusal};
use crate::connect::postgres::source::checkpoint::{Anchor, Phase, Progress, StoredTable};
use crate::connect::postgres::source::difference::compare;
use crate::connect::postgres::source::names::TableName;
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication::{self, PublicationChange};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::screen::{Screen, Verdict};
use crate::connect::postgres::source::table::{Member, Table};
use crate::connect::postgres::source::visibility::Visibility;
use crate::connect::postgres::source::{exclusion, slot};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::control::SnapshotRequest;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::table_state::{SourceNotes, TableState};
use crate::platform::time::{Deadline, Stopwatch};

/// The pause after a read of the catalog, as a multiple of its duration. It bounds the load on the server.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a change of the publication waits for a lock. After a second, the server cancels an autovacuum that has it.
const LOCK_TIMEOUT: &str = "1500ms";
/// The pause before a refused change of the publication is tried again.
const PUBLISH_PAUSE: Duration = Duration::from_secs(3);

/// The captured tables, and the connection for catalog queries.
pub(super) struct Watch {
    pub(super) options: Options,
    pub(super) context: Context,
    pub(super) sql: Connection,
    publication: u32,
    tables: SortedMap<u32, Captured>,
    /// The tables that have left the catalog, each with the LSN up to which the stream may still have their changes.
    leaving: HashMap<u32, (Captured, Lsn)>,
    /// What the checkpoints tell the sinks about tables, apart from the states of those in `tables`.
    notes: SourceNotes,
    pub(super) screen: Screen,
    /// A number that rises with each change of `tables`.
    generation: u64,
    /// The checksums of the names that were captured and are still selected, although they cannot be captured now.
    gone: HashSet<u32>,
    /// The tables that inherit from others, each with the checksum of its first ancestor's name.
    heirs: HashMap<TableName, u32>,
    /// The tables that no longer inherit from a captured one. A sink would still show their rows in the parent.
    pub(super) departed: Vec<TableName>,
    /// The highest OID in the definitions of `tables`.
    newest_oid: u32,
    /// The OIDs of the selected tables that did not appear by themselves, but were there when the options selected them.
    preexisting: HashSet<u32>,
    /// Whether the server has written every catalog row since the last read itself, and has not replayed it from WAL.
    is_firsthand: bool,
    publication_change: PublicationChange,
    /// The time of the next attempt to change the publication.
    publication_due: Deadline,
    /// The last read has seen every transaction that commits before this LSN, if `visibility` has it too.
    lsn: Lsn,
    visibility: Visibility,
    /// The last transaction for which a read has waited.
    awaited: Option<u32>,
    /// The server's snapshot at the last read. It stays the same until a transaction ends. That of a standby can
    /// stay the same for longer, so this also has the LSN of its replay.
    seen: String,
    due: Deadline,
}

impl Watch {
    /// Compares the tables of a checkpoint with `catalog`. `confirmed` is the slot's position.
    pub(super) fn new(
        (options, context, sql): (Options, Context, Connection),
        (progress, confirmed): (&Progress, Lsn),
        catalog: Catalog,
    ) -> Result<Self, ConnectorError> {
        let stored = HashMap::<_, _>::from_iter(progress.tables.iter().map(|table| ((table.oid, table.name), table)));
        let restore = |table: &Table| {
            let stored = stored.get(&(table.oid, table.name.checksum()))?;
            Some((table.oid, Captured::restore((progress, stored), table, confirmed, options.snapshot)))
        };
        let heirs = progress.tables.iter().filter_map(|table| table.heir.clone());
        let preexisting = catalog
            .tables
            .iter()
            .chain(&catalog.unpublished)
            .filter(|table| table.is_listed || table.oid <= progress.newest_oid);
        let now = Deadline::after(Duration::ZERO);
        let mut watch = Self {
            leaving: HashMap::new(),
            preexisting: preexisting.map(|table| table.oid).collect(),
            is_firsthand: false,
            publication: progress.publication,
            tables: catalog.tables.iter().filter_map(restore).collect(),
            notes: progress.notes.clone(),
            screen: Screen::new(progress.notes.exclusions.clone()),
            generation: 0,
            gone: progress.tables.iter().map(|table| table.name).collect(),
            heirs: heirs.map(|(ancestor, name)| (name, ancestor)).collect(),
            departed: Vec::new(),
            newest_oid: progress.newest_oid,
            publication_change: PublicationChange::default(),
            publication_due: now,
            lsn: Lsn(0),
            visibility: Visibility::default(),
            awaited: None,
            seen: String::new(),
            due: now,
            options,
            context,
            sql,
        };
        watch.update(catalog)?;
        let names = HashSet::<u32>::from_iter(watch.tables().map(|captured| captured.table.name.checksum()));
        let is_lost =
            |table: &&StoredTable| table.oid != 0 && !names.contains(&table.name) && !watch.gone.contains(&table.name);
        let lost = Vec::from_iter(progress.tables.iter().filter(is_lost));
        lost.iter().for_each(|table| watch.notes.set(table.name, TableState::Gone));
        let lost = lost.len();
        watch.context.control.warn((lost > 0).then(|| format!("{lost} of the captured tables were dropped, renamed or taken out of `tables` while the pipeline was stopped; \
                 their changes since then are skipped, and their copies keep their rows")));
        Ok(watch)
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Captured> {
        self.tables.values()
    }

    pub(super) fn table_count(&self) -> usize {
        self.tables.len()
    }

    pub(super) fn get(&self, oid: u32) -> Option<&Captured> {
        self.tables.get(&oid)
    }

    /// Returns a table together with the connection.
    pub(super) fn with_sql(&mut self, oid: u32) -> Option<(&Captured, &mut Connection)> {
        Some((self.tables.get(&oid)?, &mut self.sql))
    }

    /// Returns a table whose changes are emitted, whether it has left the catalog, and the connection.
    pub(super) fn streamed(&mut self, oid: u32) -> Option<(&Captured, bool, &mut Connection)> {
        let present = self.tables.get(&oid).filter(|captured| captured.phase != Phase::New);
        Some((present.or(self.leaving.get(&oid).map(|(captured, _)| captured))?, present.is_none(), &mut self.sql))
    }

    /// Notes that the stream has emitted every transaction that commits before `lsn`.
    pub(super) fn reached(&mut self, lsn: Lsn) {
        self.generation += self.leaving.extract_if(|_, (_, until)| *until <= lsn).count() as u64;
        self.generation += u64::from(self.screen.reached(lsn));
    }

    /// Returns whether the last read has seen the transaction `commit`.
    pub(super) fn has_seen(&self, commit: Anchor) -> bool {
        self.lsn > commit.lsn && commit.transaction.is_some_and(|(xid, _)| self.visibility.sees(xid))
    }

    /// Judges the columns `names` of a change in the transaction `commit`. `is_seen` says that an earlier read has covered them.
    pub(super) fn judge(&self, oid: u32, names: &[&str], commit: Anchor, is_seen: bool) -> Vec<Verdict> {
        let present = self.tables.get(&oid).filter(|captured| captured.phase != Phase::New);
        // The definition of a table that has left is older than its last changes.
        let is_later = present.is_some() && (is_seen || self.has_seen(commit));
        let captured = present.or(self.leaving.get(&oid).map(|(captured, _)| captured));
        captured.map_or_else(Vec::new, |captured| self.screen.judge(&captured.table, names, commit.lsn, is_later))
    }

    /// Holds a table back if a change would send a column with an excluded name, which the catalog may no longer show.
    /// Returns whether it does so.
    pub(super) fn hold_back(&mut self, oid: u32, names: &[&str], verdicts: &[Verdict]) -> Result<bool, ConnectorError> {
        let Some((Captured { table, .. }, ..)) = self.streamed(oid).filter(|(it, ..)| !it.table.is_listed) else {
            return Ok(false);
        };
        let sent = names.iter().zip(verdicts).filter(|(_, verdict)| **verdict == Verdict::Sent);
        // A read of the catalog has accepted the names in the definition.
        let unknown = Vec::from_iter(sent.filter(|(name, _)| table.columns.iter().all(|it| it.name != **name)));
        let is_held = unknown.iter().any(|(name, _)| self.screen.hold_for(oid, name));
        if is_held {
            self.read()?;
            self.leaving.remove(&oid);
        }
        Ok(is_held)
    }

    /// Changes the state of a table. [`report`](Self::report) makes the status show it.
    pub(super) fn change(&mut self, oid: u32, change: impl FnOnce(&mut Captured)) {
        self.tables.get_mut(&oid).map(change);
        self.generation += 1;
    }

    /// Notes that the copies of a table may differ from it.
    pub(super) fn invalidate(&mut self, oid: u32, reason: &str) {
        let snapshot = self.options.snapshot;
        self.change(oid, |table| table.invalidate(reason, snapshot));
        self.report();
    }

    /// Notes the `state` of a table of which the log has refused an event, if it has.
    #[inline]
    pub(super) fn note_refusal(&mut self, oid: u32, state: Option<TableState>) {
        match state {
            Some(TableState::SetAside(cause)) => {
                // The copies of a table that has left are reported anyway.
                self.leaving.remove(&oid);
                self.change(oid, |table| table.set_aside(cause));
            }
            Some(state) if self.get(oid).is_some_and(|it| it.state == TableState::Current) => {
                self.change(oid, |table| table.state = state);
            }
            _ => return,
        }
        self.report();
    }

    /// Returns whether a table has yet to be published or to get a snapshot.
    pub(super) fn is_behind(&self) -> bool {
        !self.publication_change.to_add.is_empty() || self.tables().any(|table| table.is_waiting(self.options.snapshot))
    }

    /// Makes the next [`poll`](Self::poll) read the catalog.
    pub(super) fn expire(&mut self) {
        (self.seen, self.due) = (String::new(), Deadline::after(Duration::ZERO));
    }

    /// Reads the catalog if that is due, and brings the source's own publication in line with it.
    pub(super) fn poll(&mut self) -> Result<(), ConnectorError> {
        if self.due.left().is_none() {
            let seen = single(self.sql.query("SELECT concat(pg_current_snapshot(), pg_last_wal_replay_lsn())")?)
                .text(0)
                .to_owned();
            if seen != self.seen {
                self.read()?;
                self.seen = seen;
            }
        }
        if self.publication_change.is_empty() {
            self.context.control.set_problems("publication", []);
        } else if self.publication_due.left().is_none() {
            let name = self.options.publication(self.context.pipeline());
            let refused = publication::alter(&mut self.sql, &name, &self.publication_change, LOCK_TIMEOUT)?;
            self.publication_due = Deadline::after(refused.as_ref().map_or(Duration::ZERO, |_| PUBLISH_PAUSE));
            let problem = refused.map(|(statement, error)| format!("cannot run {statement:.300}: {error}"));
            self.context.control.set_problems("publication", problem);
            self.read()?;
        }
        Ok(())
    }

    /// Reads the catalog, unless the last read has seen the transaction `commit`. If queries do not see that in time, the
    /// caller finds a definition that does not fit, and the table gets a snapshot.
    pub(super) fn read_after(&mut self, commit: Anchor) -> Result<(), ConnectorError> {
        let xid = commit.transaction.map(|(xid, _)| xid).filter(|xid| self.awaited != Some(*xid));
        if let Some(xid) = xid.filter(|xid| !self.visibility.sees(*xid)) {
            self.awaited = Some(xid);
            Visibility::wait_for(&mut self.sql, &self.context, xid)?;
        } else if self.lsn > commit.lsn {
            return Ok(());
        }
        self.read()
    }

    fn read(&mut self) -> Result<(), ConnectorError> {
        let (timer, lsn) = (Stopwatch::start(), slot::wal_end(&mut self.sql)?);
        let visibility = Visibility::read(&mut self.sql)?;
        let catalog = Catalog::read(&mut self.sql, &self.options, self.context.pipeline(), &self.screen.notes)?;
        (self.lsn, self.visibility) = (lsn, visibility);
        self.update(catalog)?;
        let pause = Duration::from_nanos(timer.elapsed_ns()).saturating_mul(PAUSE_FACTOR).min(PAUSE_MAX);
        self.due = Deadline::after(pause);
        Ok(())
    }

    fn update(&mut self, mut catalog: Catalog) -> Result<(), ConnectorError> {
        if catalog.publication.as_ref().map(|publication| publication.oid) != Some(self.publication) {
            return Err(ConnectorError::retry("the publication was dropped"));
        }
        // A checkpoint does not tell the former columns of a table that has changed since.
        let is_known = |captured: &Captured| self.generation > 0 || captured.is_trusted();
        let captured = |oid| self.tables.get(&oid).map(|it| if is_known(it) { &it.table.columns[..] } else { &[] });
        self.context.control.warn(self.screen.update(&mut self.sql, &mut catalog, captured)?);
        self.publication_change = catalog.publication_change();
        let refused = catalog.refusals.iter().filter_map(|refusal| refusal.name.as_ref());
        let present = catalog.tables.iter().chain(&catalog.unpublished).map(|table| &table.name);
        let selected = HashSet::<u32>::from_iter(present.chain(refused).map(TableName::checksum));

        let mut earlier = std::mem::take(&mut self.tables);
        self.gone.extend(earlier.values().map(|captured| captured.table.name.checksum()));
        // Without snapshots, only waiting loses no change if the table comes back under its name.
        let is_awaited =
            |it: &&Refusal| it.is_missing && it.name.as_ref().is_some_and(|name| self.gone.contains(&name.checksum()));
        if let (Some(refusal), Snapshot::Never) = (catalog.refusals.iter().find(is_awaited), self.options.snapshot) {
            return Err(ConnectorError::retry(&refusal.reason));
        }
        // A snapshot works with the definition at its own LSN. That is compared with the present when it ends.
        self.tables.extend(earlier.extract_if(.., |_, captured| captured.is_being_read));
        let mut refusals = Vec::from_iter(catalog.refusals.into_iter().map(|refusal| refusal.reason));
        for table in catalog.tables {
            let (oid, name) = (table.oid, &table.name);
            if let Some(reason) = &table.disclosure {
                refusals.push(reason.clone());
            } else if !self.tables.contains_key(&oid) {
                let captured = match earlier.remove(&oid) {
                    Some(captured) if captured.table.name == *name => self.follow(captured, table)?,
                    Some(mut captured) if self.can_tell_rename(&captured, &table, &selected) => {
                        captured.renames.table = Some((captured.table.name.clone(), self.lsn));
                        let mut captured = self.follow(captured, table)?;
                        captured.owes_header = true;
                        captured
                    }
                    renamed => {
                        earlier.extend(renamed.map(|renamed| (oid, renamed)));
                        self.adopt(table)?
                    }
                };
                self.tables.insert(oid, captured);
            }
        }

        let names = HashSet::<u32>::from_iter(self.tables().map(|captured| captured.table.name.checksum()));
        // A table that cannot be captured at present is reported by its refusal.
        for name in self.gone.iter().filter(|name| !selected.contains(name)) {
            self.notes.set(*name, TableState::Gone);
        }
        names.iter().for_each(|name| self.notes.set(*name, TableState::Current));
        self.gone.retain(|name| selected.contains(name) && !names.contains(name));
        // A sink would rename the copy of the table that has the former name now.
        for captured in self.tables.values_mut() {
            let is_taken = |(former, _): &mut (TableName, _)| selected.contains(&former.checksum());
            if captured.renames.table.take_if(is_taken).is_some() && captured.owes_header {
                captured.invalidate("it was renamed", self.options.snapshot);
            }
        }
        // A table that has left its parent is still its child in the sinks until its snapshot begins.
        let settled = self.tables().filter(|it| it.is_trusted()).map(|it| it.table.name.checksum());
        let settled = HashSet::<u32>::from_iter(settled);
        let departed =
            self.heirs.extract_if(|name, _| settled.contains(&name.checksum()) || !selected.contains(&name.checksum()));
        let is_missed =
            |(name, ancestor): &(TableName, u32)| !selected.contains(&name.checksum()) && selected.contains(ancestor);
        self.departed.extend(departed.filter(is_missed).map(|(name, _)| name));
        for Captured { table, .. } in self.tables.values().filter(|captured| !captured.table.parents.is_empty()) {
            let parent = |table: &&Table| self.tables.get(&table.parents.first()?.0).map(|parent| &parent.table);
            // Definitions from different reads could form a cycle.
            let ancestor = std::iter::successors(Some(table), parent).take(self.tables.len()).last().unwrap_or(table);
            self.heirs.insert(table.name.clone(), ancestor.name.checksum());
        }
        self.newest_oid = self.tables().map(|captured| captured.table.newest_oid()).max().unwrap_or(0);
        self.generation += 1;

        self.is_firsthand = !catalog.is_standby;

        earlier.retain(|_, captured| captured.table.parents.is_empty() && captured.phase != Phase::New);
        let left =
            earlier.values().map(|captured| &captured.table.name).filter(|name| !selected.contains(&name.checksum()));
        self.context
            .control
            .warn(left.map(|name| format!("{name} was dropped, renamed or attached; its copies keep their rows")));
        let is_held = |oid: u32| exclusion::held(&self.screen.notes).any(|held| held == oid);
        let trusted = earlier.into_iter().filter(|(oid, captured)| captured.is_trusted() && !is_held(*oid));
        self.leaving.extend(trusted.map(|(oid, captured)| (oid, (captured, self.lsn))));
        self.context.control.set_problems("refused", refusals);
        self.report();
        Ok(())
    }

    /// Returns whether an event can tell the sinks that `captured` has become `table`. Otherwise that is a new table.
    fn can_tell_rename(&self, captured: &Captured, table: &Table, selected: &HashSet<u32>) -> bool {
        let Options { snapshot, topic_per_table, .. } = self.options;
        // A sink links tables by their names, and the events of two topics have no order.
        let is_alone = |table: &Table| table.parents.is_empty() && table.heirs.is_empty() && !topic_per_table;
        snapshot == Snapshot::Initial
            && (&captured.phase, captured.is_waiting(snapshot), captured.cannot_repeat(snapshot))
                == (&Phase::Current, false, false)
            && is_alone(&captured.table)
            && is_alone(table)
            && !selected.contains(&captured.table.name.checksum())
            && !self.gone.contains(&table.name.checksum())
    }

    /// Compares a table with its earlier definition.
    fn follow(&mut self, mut captured: Captured, table: Table) -> Result<Captured, ConnectorError> {
        if captured.table.membership.oid != table.membership.oid {
            self.check_gap(&table)?;
        }
        if captured.is_trusted() {
            let is_streamed = |member: &Member| match self.is_firsthand && member.is_born_partition {
                true => Ok(true),
                false => is_empty(&mut self.sql, member),
            };
            let difference =
                compare((&captured.table, captured.signature), &table, self.options.snapshot, is_streamed)?;
            captured.note(difference, self.options.snapshot);
        }
        captured.define(table);
        Ok(captured)
    }

    /// Begins to capture a table.
    fn adopt(&self, table: Table) -> Result<Captured, ConnectorError> {
        let is_replacement = self.gone.contains(&table.name.checksum());
        if is_replacement {
            self.check_gap(&table)?;
        }
        // The rows of a table that appears by itself are changes, although the stream may not have them.
        let has_appeared = is_replacement || !self.preexisting.contains(&table.oid);
        if has_appeared
            && !table.is_listed
            && !self.options.holds_similar_tables
            && !self.options.excluded_columns.is_empty()
            && !self.screen.follows(table.oid)
        {
            let name = &table.name;
            self.context.control.warn([format!(
                "the new table {name} is captured with all its columns; exclude any that has excluded values"
            )]);
        }
        let phase =
            if self.options.snapshot == Snapshot::Initial || has_appeared { Phase::New } else { Phase::Current };
        Ok(Captured::new(table, phase))
    }

    /// Fails if the source may not take the snapshot that closes a gap in a table's changes.
    fn check_gap(&self, table: &Table) -> Result<(), ConnectorError> {
        if self.options.snapshot == Snapshot::Initial || !table.is_listed {
            return Ok(());
        }
        Err(ConnectorError::gap(format!(
            "changes of {} are missing, because the table was replaced or was out of the publication; \
             set `snapshot` to initial, or start the pipeline once without the table to accept the gap",
            table.name
        )))
    }

    /// Makes the tables that `requests` name due for a snapshot. Returns the names that match no table.
    pub(super) fn request_snapshots(&mut self, requests: &[SnapshotRequest]) -> Vec<String> {
        let (mut unknown, takes_snapshots) = (Vec::new(), self.options.snapshot == Snapshot::Initial);
        for SnapshotRequest { table, .. } in requests.iter().filter(|it| takes_snapshots || !it.is_automatic) {
            let requested = self.tables().map(|it| &it.table).filter(|it| it.name.is_requested_as(table));
            let oids = Vec::from_iter(requested.map(|it| it.oid));
            unknown.extend(oids.is_empty().then(|| table.clone()));
            oids.into_iter().for_each(|oid| self.change(oid, Captured::request));
        }
        self.report();
        unknown
    }

    /// Shows in the status which tables the log does not have exactly.
    pub(super) fn report(&self) {
        let (mut repairs, mut problems) = (Vec::new(), Vec::new());
        for captured in self.tables() {
            match captured.problem() {
                Some(problem) => problems.push(problem),
                None => repairs.extend(captured.repair().map(|text| (captured.table.name.to_string(), text))),
            }
        }
        self.context.control.set_tables(repairs, problems);
    }

    /// Writes the state of the tables to `progress`. Before the first snapshot has begun, only the exclusions count.
    pub(super) fn store(&self, progress: &mut Progress) {
        if progress.has_started {
            self.store_tables(progress);
        }
        progress.notes.exclusions.clone_from(&self.screen.notes);
    }

    fn store_tables(&self, progress: &mut Progress) {
        let heirs =
            HashMap::<_, _>::from_iter(self.heirs.iter().map(|(name, ancestor)| (name.checksum(), (*ancestor, name))));
        let heir = |name: u32| heirs.get(&name).map(|(ancestor, name)| (*ancestor, (*name).clone()));
        // A restart copies a table whose rename no event has told of, and its old copy is then left over.
        let former = self.tables().filter(|it| it.owes_header).filter_map(|it| it.renames.table.as_ref());
        let mut gone = Vec::from_iter(self.gone.iter().copied().chain(former.map(|(name, _)| name.checksum())));
        gone.compact_sort();
        let gone = gone.into_iter().map(|name| StoredTable {
            name,
            oid: 0,
            membership: 0,
            signature: None,
            phase: Phase::New,
            is_read_after_anchor: false,
            heir: None,
        });
        let tables =
            self.tables().map(|captured| captured.stored(progress.anchor.lsn, self.options.snapshot)).chain(gone);
        progress.tables = tables.map(|table| StoredTable { heir: heir(table.name), ..table }).collect();
        progress.notes.clone_from(&self.notes);
        // The sinks are about to rename their copies.
        let renamed = self.tables().filter(|it| it.owes_header).filter_map(|it| it.renames.table.as_ref());
        renamed.for_each(|(former, _)| progress.notes.set(former.checksum(), TableState::Current));
        let renamed = self.tables().filter(|it| !it.renames.columns.is_empty());
        progress.notes.renames = renamed.map(|it| (it.table.name.checksum(), it.renames.columns.clone())).collect();
        let troubled = self.tables().filter(|captured| captured.state != TableState::Current);
        troubled.for_each(|captured| progress.notes.set(captured.table.name.checksum(), captured.state.clone()));
        progress.newest_oid = self.newest_oid;
        progress.read_at = self.tables().map(|captured| captured.read_at).max().unwrap_or_default();
    }
}

/// Returns whether a table or a partition is known to have no rows.
pub(super) fn is_empty(sql: &mut Connection, member: &Member) -> Result<bool, PostgresError> {
    // Both statements run in one transaction, which ends the setting.
    match sql.query(&format!(
        "SELECT set_config('lock_timeout', '200ms', true); SELECT pg_relation_size({}) = 0",
        member.oid
    )) {
        Err(PostgresError::Server { .. }) => Ok(false),
        rows => Ok(single(rows?).flag(0)),
    }
}
