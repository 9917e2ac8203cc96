//! Change capture: keeps each table's triggers in step with its definition, and puts its snapshots among its changes.

use std::collections::HashMap;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::cycle::LINEAGE_HEADER;
use crate::connect::sql::identifier::Quoted;
use crate::connect::sql::notice::Notice;
use crate::connect::sql::table_state::TableState;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::installation::{Installation, check_suspects};
use crate::connect::sqlite::layout::{EventWriter, Layout};
use crate::connect::sqlite::lineage::Lineages;
use crate::connect::sqlite::message::{Budget, Message};
use crate::connect::sqlite::migration::{Resend, Step};
use crate::connect::sqlite::outbox::START_AGAIN;
use crate::connect::sqlite::own_triggers::OwnTriggers;
use crate::connect::sqlite::snapshot::{Chunk, Copied};
use crate::connect::sqlite::syntax::tokenize;
use crate::connect::sqlite::table_states::{TableStates, qualified};
use crate::platform::time::Deadline;

/// The captured tables of a pipeline.
#[derive(Debug)]
pub(super) struct Capture {
    pub(super) installation: Installation,
    pipeline: String,
    /// The database's name in events.
    db: String,
    /// The database's ID in events.
    origin: String,
    tables: Vec<String>,
    /// The writer of each layout, and the name that its table has now.
    writers: HashMap<i64, (EventWriter, String)>,
    /// The layouts whose snapshots are [announced](Layout::is_announced).
    announced: SortedSet<i64>,
    /// The layouts that should have triggers.
    current: SortedMap<i64, Layout>,
    /// The query of each that [finds suspects](super::triggers::Statements::has_urgent_suspects) which cannot wait.
    suspect_queries: Vec<String>,
    /// Those of them that have a table `cursor`.
    with_cursor: SortedSet<i64>,
    /// The entries of `tables` that were captured once and are missing now.
    missing: Vec<String>,
    /// Those that can no longer be captured, each with the cause.
    refused: Vec<(String, String)>,
    /// Whether the last review has found that the triggers must change.
    pub(super) is_outdated: bool,
    /// The tables that were set aside in an earlier session. They get another try, since the user may have raised a limit.
    pub(super) retries: Vec<String>,
    pub(super) states: TableStates,
    pub(super) copied: Copied,
    copied_rows: u64,
}

impl Capture {
    pub(super) fn new(pipeline: &str, db: &str, tables: &[String]) -> Self {
        Self {
            installation: Installation::new(pipeline),
            pipeline: pipeline.into(),
            db: db.into(),
            origin: String::new(),
            tables: tables.to_vec(),
            writers: HashMap::new(),
            announced: SortedSet::new(),
            current: SortedMap::new(),
            suspect_queries: Vec::new(),
            with_cursor: SortedSet::new(),
            missing: Vec::new(),
            refused: Vec::new(),
            is_outdated: true,
            retries: Vec::new(),
            states: TableStates::default(),
            copied: Copied::default(),
            copied_rows: 0,
        }
    }

    /// Checks that each table can be captured.
    pub(super) fn check(&self, database: &Database) -> Result<(), Failure> {
        let triggers = OwnTriggers::read(database)?;
        self.tables.iter().try_for_each(|name| {
            Layout::read(database, name, &triggers)?.ok_or_else(|| Failure::Setup(no_table(name)))?.check_keys(database)
        })
    }

    /// Returns whether more than one table is captured.
    pub(super) fn has_several_tables(&self) -> bool {
        self.tables.windows(2).any(|pair| !pair[0].eq_ignore_ascii_case(&pair[1]))
    }

    /// Returns whether `request` asks for a snapshot of a captured table.
    pub(super) fn can_serve(&self, request: &str) -> bool {
        self.tables.iter().any(|table| is_request_for(request, table))
    }

    /// Prepares to read the changes that the database has.
    pub(super) fn open(&mut self, database: &Database, copied: Copied, states: TableStates) -> Result<(), Failure> {
        (self.origin, self.copied, self.states) = (database.origin()?, copied, states);
        self.load(database)?;
        let tables = self.current.values().map(|layout| &layout.table);
        self.retries = tables.filter(|table| self.states.is_set_aside(table)).cloned().collect();
        Ok(())
    }

    /// Reads all layouts.
    fn load(&mut self, database: &Database) -> Result<(), Failure> {
        (self.writers, self.announced, self.current, self.with_cursor, self.suspect_queries) = Default::default();
        let mut renames = SortedSet::new();
        for (id, layout, is_current) in self.installation.read(database)? {
            if let Some((former, _)) = layout.renames.table.as_ref().filter(|(_, it)| renames.insert(it.clone())) {
                let names = self.writers.values_mut().map(|(_, name)| name);
                names.filter(|name| *name == former).for_each(|name| name.clone_from(&layout.table));
            }
            let writer = EventWriter::new(&layout, &self.pipeline, &self.db, &self.origin);
            self.writers.insert(id, (writer, layout.table.clone()));
            self.announced.extend(layout.is_announced.then_some(id));
            if is_current {
                let statements = self.installation.statements(id, &layout);
                self.with_cursor.extend(database.has_table(&statements.name("cursor"))?.then_some(id));
                self.suspect_queries.push(statements.has_urgent_suspects());
                self.current.insert(id, layout);
            }
        }
        if self.copied.layout > 0 && !self.writers.contains_key(&self.copied.layout) {
            return Err(Failure::Setup(format!(
                "the database was restored from a backup that is older than the last snapshot; {START_AGAIN}"
            )));
        }
        self.states.has_news = true;
        Ok(())
    }

    /// Finds out whether the triggers [are outdated](Self::is_outdated), without writing.
    pub(super) fn review(&mut self, database: &Database) -> Result<(), Failure> {
        let steps = self.plan(database, &[])?;
        self.is_outdated = steps.len() != self.current.len() || !steps.iter().all(|step| matches!(step, Step::Keep(_)));
        Ok(())
    }

    /// Returns the step for each table that can be captured, and notes the others.
    fn plan(&mut self, database: &Database, requests: &[String]) -> Result<Vec<Step>, Failure> {
        self.load(database)?;
        let triggers = OwnTriggers::read(database)?;
        let (mut steps, mut seen, mut missing, mut refused) = (Vec::new(), SortedSet::new(), Vec::new(), Vec::new());
        for name in self.tables.iter().filter(|name| seen.insert(name.to_ascii_lowercase())) {
            let is_requested = requests.iter().chain(&self.retries).any(|request| is_request_for(request, name));
            // A table that has never been captured is a mistake in the options, and not the work of a migration.
            let is_known = || self.writers.values().any(|(writer, _)| writer.table.eq_ignore_ascii_case(name));
            match self.step(database, name, &triggers, is_requested) {
                Ok(Some(step)) => steps.push(step),
                Ok(None) if is_known() => missing.push(name.clone()),
                Ok(None) => return Err(Failure::Setup(no_table(name))),
                Err(Failure::Setup(cause)) if is_known() => refused.push((name.clone(), cause)),
                Err(failure) => return Err(failure),
            }
        }
        (self.missing, self.refused) = (missing, refused);
        Ok(steps)
    }

    /// Returns the step for the table `name`, or `None` if there is no such table.
    fn step(
        &self,
        database: &Database,
        name: &str,
        triggers: &OwnTriggers,
        is_requested: bool,
    ) -> Result<Option<Step>, Failure> {
        let Some(layout) = Layout::read(database, name, triggers)? else { return Ok(None) };
        let old = match self.current.iter().find(|(_, old)| old.table.eq_ignore_ascii_case(name)) {
            None => self.former_layout(database, name)?,
            old => old,
        };
        let step = match old.filter(|_| !is_requested) {
            Some((id, old)) => {
                let may_rename = *self.states.get(&old.table) == TableState::Current;
                Step::between(database, &self.installation.statements(*id, old), layout, triggers, may_rename)?
            }
            None => Step::snapshot(layout),
        };
        if let Step::Replace { layout, resend: Resend::TruncateAndRows, .. } = &step {
            layout.check_keys(database)?;
        }
        Ok(Some(step))
    }

    /// Returns the layout whose triggers have moved to the table `name`, and whose own table no longer exists.
    fn former_layout(&self, database: &Database, name: &str) -> rusqlite::Result<Option<(&i64, &Layout)>> {
        let sql = "SELECT name FROM sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE";
        let mut query = database.connection.prepare_cached(sql)?;
        let triggers = query.query_map([name], |row| row.get(0))?.collect::<rusqlite::Result<Vec<String>>>()?;
        let has_moved = |(id, old): &(&i64, &Layout)| {
            triggers.contains(&self.installation.statements(**id, old).name("after_delete"))
        };
        match self.current.iter().find(has_moved) {
            Some((_, old)) if database.has_table(&old.table)? => Ok(None),
            found => Ok(found),
        }
    }

    /// Gives each table the triggers for its present definition, and drops all others. A table also gets a snapshot if its
    /// old triggers may have missed something, or if one of the `requests` names it. Call it in a write transaction.
    pub(super) fn install(&mut self, database: &Database, requests: &[String]) -> Result<(), Failure> {
        let mut kept = SortedSet::new();
        for step in self.plan(database, requests)? {
            match step {
                Step::Keep(id) => _ = kept.insert(id),
                Step::Replace { layout, resend, suspects } => {
                    suspects.map_or(Ok(true), |suspects| check_suspects(database, &suspects, Deadline::never()))?;
                    self.installation.add(database, &layout, resend)?;
                }
            }
        }
        for (id, layout) in self.current.iter().filter(|(id, _)| !kept.contains(*id)) {
            self.installation.clear_column_names(database, *id, layout)?;
            self.installation.retire(database, *id)?;
        }
        (self.is_outdated, self.retries) = (false, Vec::new());
        self.load(database)
    }

    /// Drops the tables `cursor` of the snapshots that the log has `durably`. Call it in a write transaction.
    pub(super) fn drop_cursors(&mut self, database: &Database, durably: &Copied) -> rusqlite::Result<()> {
        for (id, layout) in self.current.iter().filter(|(id, _)| durably.has(**id)) {
            if self.with_cursor.remove(id) {
                let cursor = self.installation.statements(*id, layout).name("cursor");
                database.connection.execute_batch(&format!("DROP TABLE IF EXISTS {}", Quoted(&cursor)))?;
            }
        }
        Ok(())
    }

    /// Returns whether the suspects must be checked before more changes are read.
    pub(super) fn has_urgent_suspects(&self, database: &Database) -> rusqlite::Result<bool> {
        self.suspect_queries.iter().try_fold(false, |has_any, sql| Ok(has_any || database.integer(sql)? != 0))
    }

    /// Logs the deletes that the triggers have left to the source, until `deadline`. Call it in a write transaction.
    pub(super) fn check_suspects(&self, database: &Database, deadline: Deadline) -> rusqlite::Result<()> {
        self.current.iter().try_for_each(|(id, layout)| {
            check_suspects(database, &self.installation.statements(*id, layout).check_suspects(), deadline).map(drop)
        })
    }

    /// Returns the layouts whose snapshots have not ended.
    fn pending(&self) -> impl Iterator<Item = (i64, &Layout)> {
        self.with_cursor.iter().filter(|id| !self.copied.has(**id)).filter_map(|id| Some((*id, self.current.get(id)?)))
    }

    pub(super) fn is_copying(&self) -> bool {
        self.pending().next().is_some()
    }

    /// Returns whether sinks may be loading an announced snapshot of `layout`. One that was given up never ends, or a sink
    /// would show its part.
    fn is_loading(&self, layout: i64) -> bool {
        self.announced.contains(&layout)
            && !self.copied.has(layout)
            && (self.with_cursor.contains(&layout) || !self.current.contains_key(&layout))
    }

    /// Reads the next rows of the snapshots. See [`Chunk::read`] for `at`.
    pub(super) fn read_chunks(&self, database: &Database, at: (i64, i64)) -> Result<Vec<Chunk>, Failure> {
        let (mut chunks, mut budget) = (Vec::new(), Budget::default());
        for (id, layout) in self.pending() {
            let table = (&self.installation.statements(id, layout), &self.writer(id)?.0);
            chunks.push(Chunk::read(database, table, &self.copied, at, &mut budget)?);
            if budget.is_spent() {
                break;
            }
        }
        Ok(chunks)
    }

    /// Returns the progress of the snapshots, or `None` if they are complete.
    pub(super) fn snapshot(&self) -> Option<SnapshotProgress> {
        let (_, layout) = self.pending().next()?;
        Some(SnapshotProgress { table: layout.table.clone(), rows: self.copied_rows, estimated_rows: None })
    }

    fn writer(&self, layout: i64) -> Result<&(EventWriter, String), Failure> {
        self.writers.get(&layout).ok_or_else(|| {
            Failure::Setup(format!("{} lacks the layout of a change; drop the pipeline", self.installation.layouts()))
        })
    }

    /// Converts a row of the table of changes. `now` is the time in milliseconds.
    pub(super) fn message(
        &self,
        change: &rusqlite::Row<'_>,
        now: i64,
        lineages: &Lineages,
    ) -> Result<Message, Failure> {
        let layout = change.get(1)?;
        let (writer, table) = self.writer(layout)?;
        let mut message = writer.message(change, now, self.is_loading(layout))?;
        message.headers.extend(lineages.of(table, message.id).map(|lineage| (LINEAGE_HEADER.into(), lineage.into())));
        Ok(message)
    }

    /// Emits a [`message`](Self::message), which precedes `chunks`. Returns whether that has put its table in trouble.
    pub(super) fn emit_change(
        &mut self,
        out: &mut Emitter<'_>,
        (message, stream): (Message, u64),
        chunks: &mut [Chunk],
    ) -> Result<bool, ConnectorError> {
        let ((writer, table), mut notice) = (&self.writers[&message.layout], None);
        if message.is_truncate {
            self.states.set(table, TableState::BeingCopied);
        }
        if message.is_truncate && self.is_loading(message.layout) {
            // The truncate of an empty table is also the end of its snapshot.
            let chunk = chunks.iter_mut().find(|chunk| chunk.copied.layout == message.layout);
            let end = chunk.and_then(|chunk| chunk.messages.pop_if(|last| last.is_truncate));
            let id = qualified(&writer.table);
            let id = format!("{}/{id}", out.context().pipeline());
            let name = [&*self.db, "main", &writer.table].map(String::from);
            notice = Some(Notice {
                end: end.map(|_| id.clone()),
                ..Notice::begin(id, name, out.context(), |request| is_request_for(request, &writer.table))
            });
        }
        self.states.emit(out, table, (message, notice), Some(stream))
    }

    /// Emits the events of a chunk. They have no positions, because a second reading would find other rows.
    pub(super) fn emit_chunk(&mut self, out: &mut Emitter<'_>, chunk: Chunk) -> Result<(), ConnectorError> {
        let Chunk { messages, mut copied } = chunk;
        let ((_, table), count) = (&self.writers[&copied.layout], messages.len());
        for (at, message) in messages.into_iter().enumerate() {
            self.copied_rows += u64::from(!message.is_truncate);
            let notice = (copied.key.is_none() && at + 1 == count)
                .then(|| Notice::end(format!("{}/{}", out.context().pipeline(), qualified(table))));
            self.states.emit(out, table, (message, notice), None)?;
        }
        copied.key.take_if(|_| self.states.is_set_aside(table));
        self.copied = copied;
        Ok(())
    }

    /// Notes the tables that have no triggers, and shows all problems in the status. Call it between two source transactions.
    pub(super) fn report(&mut self, context: &Context) -> Result<(), ConnectorError> {
        context.set_snapshot(self.snapshot());
        if self.is_outdated || !self.states.has_news {
            return Ok(());
        }
        self.states.recall(context, self.writers.values().map(|(writer, _)| &*writer.table))?;
        let captured = SortedSet::from_iter(self.current.values().map(|layout| &layout.table));
        for table in self.writers.values().map(|(writer, _)| &writer.table) {
            let state = match self.refused.iter().find(|(name, _)| name.eq_ignore_ascii_case(table)) {
                Some((_, cause)) => TableState::SetAside(cause.clone()),
                None if !captured.contains(&table) => TableState::Gone,
                None if *self.states.get(table) == TableState::Gone => TableState::Current,
                None => continue,
            };
            self.states.set(table, state);
        }
        let refused = self.refused.iter().map(|(name, cause)| format!("{name:?} is set aside: {cause}"));
        let problems = captured.iter().filter_map(|table| self.states.problem(table)).chain(refused);
        context.control.set_problems("tables", problems.chain(self.missing.iter().map(|name| no_table(name))));
        self.states.has_news = false;
        Ok(())
    }
}

/// Returns whether a request for a snapshot names `table`: as in `tables`, as in SQL, or with `*`.
fn is_request_for(request: &str, table: &str) -> bool {
    let tokens = tokenize(request);
    let name = match &tokens[..] {
        [schema, dot, name @ ..] if schema.names("main") && dot.is(".") => name,
        name => name,
    };
    request.eq_ignore_ascii_case(table) || matches!(name, [name] if name.is("*") || name.names(table))
}

fn no_table(name: &str) -> String {
    format!("there is no table {name:?} to capture; create it, or remove it from `tables`")
}
