//! Reads an outbox in rounds, and makes the few writes that cannot be avoided.
//!
//! A round has the rows that one read transaction has seen, so it ends where a transaction of the application ends. With
//! capture, it also has the next rows of the snapshots, and is one source transaction.

use std::time::Duration;

use rusqlite::ErrorCode;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::sqlite::capture::Capture;
use crate::connect::sqlite::checkpoint::Resume;
use crate::connect::sqlite::database::{Database, Failure};
use crate::connect::sqlite::lineage::Lineages;
use crate::connect::sqlite::message::{Budget, Message};
use crate::connect::sqlite::older_events::OlderEvents;
use crate::connect::sqlite::outbox::{Outbox, Progress, State, hash_row};
use crate::connect::sqlite::schedule::Schedule;
use crate::connect::sqlite::snapshot::Chunk;
use crate::connect::sqlite::table_states::TableStates;
use crate::platform::time::{Deadline, Stopwatch};

/// The pause between two looks at an idle outbox.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that one write transaction spends on deleting rows, and on copying them.
const WRITE_SLICE: Duration = Duration::from_millis(10);

#[derive(Debug)]
struct Round {
    /// The ID of its last row.
    end: i64,
    chunks: Vec<Chunk>,
}

/// What a look at the database has found.
enum Next {
    Idle,
    Read(Round),
    /// Nothing can be read before a write.
    Write,
}

/// The state of an open source.
#[derive(Debug)]
pub(super) struct Reader {
    database: Database,
    outbox: Outbox,
    capture: Option<Capture>,
    /// The query for the rows in a range of IDs.
    select: String,
    state: State,
    read: Progress,
    pub(super) durable: Resume,
    round: Option<Round>,
    schedule: Schedule,
    older_events: OlderEvents,
    /// The version of the schema at the last look or write.
    schema_version: Option<i64>,
    /// Whether the pipeline's checkpoint has the outbox's identity.
    is_known: bool,
    /// Whether a round has ended in this session.
    has_read: bool,
    /// Whether the last look has found work.
    has_news: bool,
}

impl Reader {
    pub(super) fn new(
        (database, outbox, mut capture): (Database, Outbox, Option<Capture>),
        durable: Resume,
        is_known: bool,
    ) -> Result<Self, Failure> {
        let state = outbox.state(&database, durable.read)?;
        let select = outbox.select(&match &mut capture {
            Some(capture) => {
                let states = TableStates::new(durable.notes.clone());
                capture.open(&database, durable.copied.clone(), states).map(|()| "*".into())?
            }
            None => Message::columns(&database, &outbox)?,
        });
        Ok(Self {
            database,
            outbox,
            capture,
            select,
            state,
            read: durable.read.after_claim(state.claimed),
            durable,
            round: None,
            schedule: Schedule::new(),
            older_events: OlderEvents::default(),
            schema_version: None,
            is_known,
            has_read: false,
            has_news: true,
        })
    }

    pub(super) fn is_behind(&self) -> bool {
        self.has_news || self.round.is_some()
    }

    pub(super) fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, Failure> {
        if !std::mem::replace(&mut self.is_known, true) {
            out.commit(self.checkpoint())?;
        }
        if self.capture.as_ref().is_some_and(Capture::has_several_tables) && out.is_topic_compacted()? {
            return Err(Failure::Setup(format!(
                "the topic {:?} is compacted, so a row would replace one with the same key in another table; turn \
                 compaction off, or give each table its own pipeline and topic",
                out.topic()
            )));
        }
        if self.capture.is_some() {
            self.older_events.report(out.context(), out.topic());
        }
        let deadline = Deadline::after(wait);
        loop {
            self.database.check_same_file()?;
            // A sink on the same database may hold the write lock until the source transaction ends.
            if self.capture.is_none() || self.round.is_none() && self.has_read {
                self.clean_up(out.context())?;
            }
            if self.round.is_none() {
                self.round = self.next_round(out.context())?;
            }
            out.context().set_lag((self.state.head.max(self.read.id) - self.read.id).unsigned_abs());
            if let Some(round) = self.round.take() {
                return self.emit(out, round);
            }
            let pause = self.schedule.resting_until().earlier(deadline).left().unwrap_or(POLL_INTERVAL);
            if deadline.left().is_none() || !out.context().wait(pause.min(POLL_INTERVAL)) {
                return Ok(None);
            }
        }
    }

    /// Deletes the confirmed rows. What it leaves behind is deleted after the next start.
    pub(super) fn close(mut self) {
        if self.state.deleted.id < self.durable.read.id && self.database.connection.is_autocommit() {
            let _ = self.write(None);
        }
    }

    fn checkpoint(&self) -> Checkpoint {
        match &self.capture {
            Some(capture) => Resume { read: self.read, copied: capture.copied.clone(), notes: capture.states.notes() },
            None => Resume::at(self.read),
        }
        .encode()
    }

    /// Deletes confirmed rows if it is time for that, and if the application does not hold the write lock for long.
    fn clean_up(&mut self, context: &Context) -> Result<(), Failure> {
        let State { head, claimed, deleted } = self.state;
        let (confirmed, request) = (self.durable.read.id - deleted.id, context.control.catch_up_request());
        if !self.schedule.starts_cleanup(confirmed, head - claimed, request) {
            return Ok(());
        }
        match self.write(None) {
            Err(failure) if self.is_locked_out(&failure) => self.schedule.note_write(Duration::from_secs(1), false),
            written => written?,
        }
        Ok(())
    }

    /// Returns whether a write has failed because it did not get the lock.
    fn is_locked_out(&self, failure: &Failure) -> bool {
        matches!(failure, Failure::Sqlite(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy))
            && self.database.connection.is_autocommit()
    }

    fn next_round(&mut self, context: &Context) -> Result<Option<Round>, Failure> {
        let requests = Vec::from_iter(context.control.snapshot_requests().into_iter().map(|request| request.table));
        let next = self.look(context.now().0, !requests.is_empty())?;
        self.has_news = !matches!(next, Next::Idle);
        match next {
            Next::Idle => return Ok(None),
            Next::Read(round) => return Ok(Some(round)),
            Next::Write => {}
        }
        let is_outdated = self.capture.as_ref().is_some_and(|capture| capture.is_outdated);
        if is_outdated && self.schedule.waits_for_migrations() || self.schedule.resting_until().left().is_some() {
            return Ok(None);
        }
        let readable = self.state.head;
        match self.write(Some(&requests)) {
            // A sink on the same database may be waiting for the end of a source transaction of the last session.
            Err(failure) if !self.has_read && self.read.id < readable && self.is_locked_out(&failure) => {
                self.database.sync_commits()?;
                return Ok(Some(Round { end: readable, chunks: Vec::new() }));
            }
            written => written?,
        }
        let unknown = requests.iter().filter(|it| !self.capture.as_ref().is_some_and(|capture| capture.can_serve(it)));
        context.control.answer_snapshot_requests(requests.len(), unknown.cloned());
        Ok(Some(match self.look(context.now().0, false)? {
            Next::Read(round) => round,
            // A busy application may always have done something that needs another write.
            Next::Idle | Next::Write => Round { end: self.state.claimed, chunks: Vec::new() },
        }))
    }

    /// Finds out what there is to do, without taking the write lock. `now` is the time in milliseconds.
    fn look(&mut self, now: i64, has_requests: bool) -> Result<Next, Failure> {
        let Self { database, outbox, capture, schedule, .. } = self;
        let snapshot = database.connection.unchecked_transaction()?;
        self.state = outbox.state(database, self.read)?;
        schedule.note_data_version(database.integer("PRAGMA data_version")?);
        // SQLite's backup API changes the schema's version too, when it restores a database that is in use.
        let schema_version = database.integer("PRAGMA schema_version")?;
        if self.schema_version != Some(schema_version) {
            outbox.check_unclaimed(database, &self.select, self.read)?;
            capture.as_mut().map_or(Ok(()), |capture| capture.review(database))?;
            if self.schema_version.replace(schema_version).is_some() {
                schedule.note_migration();
            }
        }

        let State { head, claimed, .. } = self.state;
        let mut round = Round { end: head.max(claimed).max(self.read.id), chunks: Vec::new() };
        let (has_rows, mut has_news) = (self.read.id < round.end, false);
        if has_requests {
            return Ok(Next::Write);
        }
        if let Some(capture) = capture {
            has_news = capture.states.has_news || capture.is_copying();
            if capture.is_outdated
                || !capture.retries.is_empty()
                || (has_rows || has_news) && capture.has_urgent_suspects(database)?
            {
                return Ok(Next::Write);
            }
            round.chunks = capture.read_chunks(database, (round.end, now))?;
        }
        drop(snapshot);
        if has_rows && claimed < round.end {
            database.sync_commits()?;
        }
        Ok(if has_rows || has_news { Next::Read(round) } else { Next::Idle })
    }

    /// Deletes confirmed rows and claims all others. With the `requests` for snapshots, it also updates the triggers.
    fn write(&mut self, requests: Option<&[String]>) -> Result<(), Failure> {
        let Self { database, outbox, select, durable, .. } = self;
        database.check_same_file()?;
        // This can take a while, so it does not run under the write lock unless the database may have been restored since.
        let snapshot = database.connection.unchecked_transaction()?;
        outbox.check_unclaimed(database, select, self.read)?;
        let checked_version = database.integer("PRAGMA schema_version")?;
        drop(snapshot);

        database.run("BEGIN IMMEDIATE")?;
        let (held, schema_version) = (Stopwatch::start(), database.integer("PRAGMA schema_version")?);
        if schema_version != checked_version {
            outbox.check_unclaimed(database, select, self.read)?;
        }
        let mut state = outbox.state(database, self.read)?;
        state.deleted = outbox.delete(database, state.deleted, durable.read, Deadline::after(WRITE_SLICE))?;
        let mut is_reviewed = self.schema_version == Some(schema_version);
        if let Some(capture) = &mut self.capture {
            capture.drop_cursors(database, &durable.copied)?;
            let is_current = is_reviewed && !capture.is_outdated && capture.retries.is_empty();
            if let Some(requests) = requests.filter(|requests| !requests.is_empty() || !is_current) {
                capture.install(database, requests)?;
                is_reviewed = true;
            }
            if is_reviewed && !capture.is_outdated {
                capture.check_suspects(database, Deadline::after(WRITE_SLICE))?;
            }
        }
        state.claimed = outbox.claim(database)?;
        let schema_version = database.integer("PRAGMA schema_version")?;
        database.run("COMMIT")?;
        if is_reviewed {
            self.schema_version = Some(schema_version);
        }
        (self.state, self.read) = (state, self.read.after_claim(state.claimed));
        self.schedule.note_write(Duration::from_nanos(held.elapsed_ns()), state.deleted.id < durable.read.id);
        Ok(())
    }

    /// Emits the next rows of a round.
    fn emit(&mut self, out: &mut Emitter<'_>, mut round: Round) -> Result<Option<Checkpoint>, Failure> {
        let (messages, is_last) = self.fetch(round.end, out.context().now().0)?;
        let stream = self.read.identity.cast_unsigned();
        if self.capture.is_some() {
            out.begin_transaction();
        }
        for (message, hash) in messages {
            let next = self.read.after_row(message.id, hash);
            self.schedule.note_read(message.size());
            let Some(capture) = &mut self.capture else {
                if let Err(error) = message.emit(out, Some(stream)) {
                    // The log keeps the rows before a bad one. Only a checkpoint would show that they were then restored.
                    out.commit(self.checkpoint())?;
                    return Err(error.into());
                }
                self.read = next;
                continue;
            };
            let has_new_trouble = capture.emit_change(out, (message, stream), &mut round.chunks)?;
            self.read = next;
            if has_new_trouble {
                // If a restart read the row again under a higher limit, it would drop it as a repeat and note nothing.
                out.end_transaction()?;
                out.commit(self.checkpoint())?;
                out.begin_transaction();
            }
        }
        if !is_last {
            self.round = Some(round);
            return Ok(self.capture.is_none().then(|| self.checkpoint()));
        }
        if let Some(capture) = &mut self.capture {
            round.chunks.into_iter().try_for_each(|chunk| capture.emit_chunk(out, chunk))?;
            capture.report(out.context())?;
        }
        (self.read.id, self.has_read) = (self.read.id.max(round.end.min(self.state.claimed)), true);
        out.end_transaction()?;
        Ok(Some(self.checkpoint()))
    }

    /// Reads the next rows up to `end`, each with its hash if it is not claimed, and returns whether they are the last.
    fn fetch(&self, end: i64, now: i64) -> Result<(Vec<(Message, i64)>, bool), Failure> {
        let _snapshot = self.database.connection.unchecked_transaction()?;
        self.outbox.state(&self.database, self.read)?;
        let lineages = Lineages::read(&self.database, &self.outbox.name)?;
        let mut query = self.database.connection.prepare_cached(&self.select)?;
        let (mut rows, mut messages, mut budget) = (query.query([self.read.id, end])?, Vec::new(), Budget::default());
        while let Some(row) = rows.next()? {
            if budget.is_spent() {
                return Ok((messages, false));
            }
            let message = match &self.capture {
                Some(capture) => capture.message(row, now, &lineages)?,
                None => Message::read(row, &self.outbox)?,
            };
            let hash = if message.id > self.state.claimed { hash_row(row)? } else { 0 };
            messages.push((budget.spend(message), hash));
        }
        Ok((messages, true))
    }
}
