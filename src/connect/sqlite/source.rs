//! [`SqliteSource`], and how it shares the database with the application.

use std::path::PathBuf;
use std::time::Duration;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::source::Source;
use crate::connect::sqlite::capture::Capture;
use crate::connect::sqlite::database::{Database, Failure, check_directory, database_name, is_missing};
use crate::connect::sqlite::message::Message;
use crate::connect::sqlite::outbox::{Outbox, Progress, State};
use crate::connect::sqlite::table::check_table_name;
use crate::platform::time::{Deadline, Stopwatch};

/// The pause between two looks at an idle outbox.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that one write transaction spends on deleting rows, and on copying them.
const WRITE_SLICE: Duration = Duration::from_millis(10);
/// How many times as long as it has held the write lock the source then leaves it to the application.
const REST_FACTOR: u64 = 2;
/// The most rows, and about the most bytes, of one read transaction.
const READ_ROWS: usize = 2048;
const READ_BYTES: usize = 1 << 20;

/// A source that reads an outbox table of a SQLite database, or captures the changes of its tables, exactly once.
///
/// The application inserts into the outbox in the same transaction as its other writes. The source deletes each row
/// once its record is durable in the log. It creates the table if it is missing:
///
/// ```sql
/// CREATE TABLE headwater_outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, topic TEXT, key, headers TEXT, value)
/// ```
///
/// Only `id` and `value` must exist. A NULL `topic` is the pipeline's topic, `headers` is a JSON object whose null
/// fields are left out, a number becomes its text, and a NULL `value` with a key is a tombstone. Let SQLite choose
/// `id`, and do not update the rows.
///
/// ```
/// use headwater::Broker;
/// use headwater::connect::sqlite::SqliteSource;
/// use std::time::Duration;
///
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("shop.sqlite");
/// let shop = rusqlite::Connection::open(&path)?;
/// let broker = Broker::in_memory()?;
/// let pipeline = broker.source("orders", SqliteSource::new(&path)).start()?;
/// pipeline.wait_until_caught_up(Duration::from_secs(60))?;
///
/// shop.execute("INSERT INTO headwater_outbox (key, value) VALUES ('order-1', 'paid')", [])?;
/// pipeline.wait_until_caught_up(Duration::from_secs(60))?;
/// assert_eq!(broker.topic("orders").open()?.offsets(0)?, 0..1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Sharing the database
/// The source is a second writer. It takes the write lock for about 20 ms and an fsync at a time, and for at most a
/// third of the time. The application's connections need a busy timeout, and `BEGIN IMMEDIATE` for a transaction that
/// reads before it writes. The source keeps the journal mode; WAL is the faster one.
///
/// The pipeline stops if the database is replaced or restored from a backup, or if a row ID is used again. It keeps its
/// marks in the table `headwater_sources`, and the database's ID for change events in `headwater_origin`. An outbox has one
/// reader.
/// If you copy the file to start a second database, delete the row of `headwater_origin` in the copy.
#[derive(Debug)]
pub struct SqliteSource {
    pub(super) path: PathBuf,
    outbox: Option<String>,
    pub(super) tables: Option<Vec<String>>,
    reader: Option<Reader>,
}

impl SqliteSource {
    /// Returns a source that reads the outbox of the database at `path`. The file must exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), outbox: None, tables: None, reader: None }
    }

    /// Sets the name of the outbox table. Default: `headwater_outbox`.
    #[must_use]
    pub fn outbox(mut self, table: impl Into<String>) -> Self {
        self.outbox = Some(table.into());
        self
    }

    /// Captures the changes of these tables with triggers, instead of reading the application's outbox. The records are
    /// change events, which [`SqliteSink`](super::SqliteSink) applies with each value's type and bits intact. A table
    /// needs a primary key without NULLs. Dropping the pipeline drops the triggers; until then they fill the database.
    ///
    /// Each table starts with a truncate and a snapshot, which runs in short steps among the application's writes.
    /// Apart from that, a sink never shows a part of a transaction. A table is copied again when its definition changes
    /// or its triggers are lost, without a truncate if it has only gained columns. A compacted topic takes only one table.
    /// A change of its unique indexes and a new `AFTER` trigger count as changes of its definition.
    ///
    /// A row that is written during the snapshot can have a snapshot event too, and an update can precede it.
    ///
    /// Triggers cannot see:
    /// - writes with `sqlite3_blob_write`, or by a connection that has turned triggers off;
    /// - writes while they are dropped, if the application then creates the same triggers again;
    /// - a row that `OR REPLACE` deletes through an index that is dropped again before the source has seen it.
    ///
    /// Apart from that, a row that `OR REPLACE` deletes gets a delete event. To find it, the triggers compute the
    /// expressions of unique indexes before SQLite checks the constraints, so an error in one of them comes first. A table
    /// is refused if such an expression reads the row ID, or if a unique index has a column that is generated from the row
    /// ID or from a NOT NULL column with a default.
    ///
    /// An event must fit into a record of the topic, with its BLOBs in base64.
    ///
    /// SQLite refuses to drop a column that a trigger uses. Drop the table's `headwater:…` triggers in the same
    /// transaction, and the source creates new ones.
    #[must_use]
    pub fn tables<I: IntoIterator<Item: Into<String>>>(mut self, names: I) -> Self {
        self.tables = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// Opens the database and checks the options, without writing.
    fn connect(&self, pipeline: &str) -> Result<(Database, Outbox, Option<Capture>), Failure> {
        let db = database_name(&self.path);
        let (outbox, capture) = match (&self.outbox, self.tables.as_deref()) {
            (Some(_), Some(_)) => {
                return Err(Failure::Setup("use one pipeline for `outbox`, and another for `tables`".into()));
            }
            (None, Some([])) => return Err(Failure::Setup("`tables` is empty; name the tables to capture".into())),
            (None, Some(tables)) => {
                let capture = Capture::new(pipeline, &db, tables);
                (capture.outbox(), Some(capture))
            }
            (name, None) => {
                let name = name.as_deref().unwrap_or("headwater_outbox");
                check_table_name(name).map_err(Failure::Setup)?;
                (Outbox::new(name), None)
            }
        };
        let database = Database::open(&self.path)?;
        check_directory(&self.path)?;
        outbox.check_owner(&database, pipeline)?;
        Ok((database, outbox, capture))
    }

    /// Runs `step`, and names the database in its error.
    fn explained<T>(&mut self, step: impl FnOnce(&mut Self) -> Result<T, Failure>) -> Result<T, ConnectorError> {
        step(self).map_err(|failure| failure.at(&self.path))
    }

    fn reader(&mut self) -> Result<&mut Reader, ConnectorError> {
        self.reader.as_mut().ok_or_else(|| ConnectorError::fatal("the SQLite source is not open"))
    }
}

impl Source for SqliteSource {
    fn connector(&self) -> &'static str {
        "sqlite"
    }

    fn takes_snapshots(&self) -> bool {
        self.tables.is_some()
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.explained(|source| {
            let (database, outbox, capture) = source.connect(context.pipeline())?;
            let read = match from {
                Some(checkpoint) => Progress::decode(checkpoint)?,
                None => register(&database, &outbox, capture.as_ref(), context.pipeline())?,
            };
            source.reader = Some(Reader::new(database, outbox, capture, read, from.is_some())?);
            Ok(())
        })
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.explained(|source| source.reader()?.poll(out, wait))
    }

    fn is_behind(&self) -> bool {
        self.reader.as_ref().is_some_and(|reader| reader.has_news || reader.read.id < reader.state.claimed)
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        self.explained(|source| {
            source.reader()?.durable = Progress::decode(durable)?;
            Ok(())
        })
    }

    fn close(&mut self) {
        let Some(mut reader) = self.reader.take() else { return };
        if reader.state.deleted.id < reader.durable.id && reader.database.connection.is_autocommit() {
            // What this leaves behind is deleted after the next start.
            let _ = reader.write(false, &[]);
        }
    }

    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        self.explained(|source| match source.connect(pipeline)? {
            (database, _, Some(capture)) => capture.check(&database),
            (database, outbox, None) if database.has_table(&outbox.name)? => {
                Message::columns(&database, &outbox).map(drop)
            }
            _ => Ok(()),
        })
    }

    fn remove(&mut self, pipeline: &str, last: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.explained(|source| {
            if is_missing(&source.path) {
                return Ok(());
            }
            let (database, capture) = (Database::open(&source.path)?, Capture::new(pipeline, "", &[]));
            database.run("BEGIN IMMEDIATE")?;
            capture.drop_all(&database)?;
            for outbox in Outbox::of_pipeline(&database, pipeline)? {
                // The next reader must not repeat what is in the log. If the checkpoint is not for these rows, they
                // stay.
                let deleted = last.map(|last| {
                    let last = Progress::decode(last)?;
                    outbox.delete(&database, outbox.state(&database, last)?.deleted, last, Deadline::never())
                });
                if let Some(Err(failure @ Failure::Sqlite(_))) = deleted {
                    return Err(failure);
                }
                outbox.unregister(&database)?;
            }
            Ok(database.run("COMMIT")?)
        })
    }
}

/// Prepares the database for a pipeline that starts for the first time.
fn register(
    database: &Database,
    outbox: &Outbox,
    capture: Option<&Capture>,
    pipeline: &str,
) -> Result<Progress, Failure> {
    capture.map_or(Ok(()), |capture| capture.check(database))?;
    database.run("BEGIN IMMEDIATE")?;
    outbox.check_owner(database, pipeline)?;
    match capture {
        Some(capture) => capture.create_tables(database)?,
        None => {
            Message::create_table(database, outbox)?;
            Message::columns(database, outbox)?;
        }
    }
    let progress = outbox.register(database, pipeline)?;
    database.run("COMMIT")?;
    Ok(progress)
}

/// The state of an open source.
#[derive(Debug)]
struct Reader {
    database: Database,
    outbox: Outbox,
    capture: Option<Capture>,
    /// The query for the rows in a range of IDs.
    select: String,
    state: State,
    read: Progress,
    durable: Progress,
    /// Whether the pipeline's checkpoint has the outbox's identity.
    is_known: bool,
    /// Whether there are rows to claim or to copy, or triggers to check.
    has_news: bool,
    /// The end of the application's turn to write.
    resting_until: Deadline,
}

impl Reader {
    fn new(
        database: Database,
        outbox: Outbox,
        mut capture: Option<Capture>,
        read: Progress,
        is_known: bool,
    ) -> Result<Self, Failure> {
        let state = outbox.state(&database, read)?;
        let columns = match &mut capture {
            Some(capture) => capture.open(&database).map(|()| "*".into())?,
            None => Message::columns(&database, &outbox)?,
        };
        let select = format!("SELECT {columns} FROM {} WHERE id > ? AND id <= ? ORDER BY id", outbox.quoted);
        let (durable, resting_until) = (read, Deadline::after(Duration::ZERO));
        Ok(Self { database, outbox, capture, select, state, read, durable, is_known, has_news: true, resting_until })
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, Failure> {
        if !std::mem::replace(&mut self.is_known, true) {
            out.commit(self.read.encode())?;
        }
        if self.capture.as_ref().is_some_and(Capture::has_several_tables) && out.is_topic_compacted()? {
            return Err(Failure::Setup(format!(
                "the topic {:?} is compacted, so a row would replace one with the same key in another table; turn \
                 compaction off, or give each table its own pipeline and topic",
                out.topic()
            )));
        }
        let deadline = Deadline::after(wait);
        loop {
            self.database.check_same_file()?;
            // A claim ends where a transaction of the application ends. It is read whole before the next is made.
            let is_between_claims = self.read.id == self.state.claimed;
            let mut requests = Vec::new();
            if is_between_claims {
                self.look()?;
                requests.extend(out.context().control.snapshot_requests().into_iter().map(|request| request.table));
                self.has_news |= !requests.is_empty();
            }
            let claims = is_between_claims && self.has_news;
            // A sink on the same database may hold the write lock until the source transaction ends.
            let deletes = self.state.deleted.id < self.durable.id && (is_between_claims || self.capture.is_none());
            if (claims || deletes) && self.resting_until.left().is_none() {
                self.write(claims, &requests)?;
                self.accept(out.context(), &requests);
                out.context().set_snapshot(self.capture.as_ref().and_then(Capture::snapshot));
            }
            out.context().set_lag((self.state.head.max(self.state.claimed) - self.read.id).unsigned_abs());
            if self.read.id < self.state.claimed {
                return self.emit(out);
            }
            let pause = self.resting_until.earlier(deadline).left().unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL);
            if deadline.left().is_none() || !out.context().wait(pause) {
                return Ok(None);
            }
        }
    }

    /// Reports that the database has durably recorded the snapshots that `requests` ask for.
    fn accept(&self, context: &Context, requests: &[String]) {
        let unknown = requests.iter().filter(|it| !self.capture.as_ref().is_some_and(|capture| capture.can_serve(it)));
        context.control.answer_snapshot_requests(requests.len(), unknown.cloned());
    }

    /// Finds out whether there is anything new, without taking the write lock.
    fn look(&mut self) -> Result<(), Failure> {
        self.state = self.outbox.state(&self.database, self.read)?;
        self.has_news = self.state.head > self.state.claimed;
        if let Some(capture) = &self.capture {
            self.has_news |= capture.has_work() || capture.is_stale(&self.database)?;
        }
        Ok(())
    }

    /// Deletes confirmed rows and, if it `claims`, updates the triggers, continues the snapshot and claims all rows.
    fn write(&mut self, claims: bool, snapshot_requests: &[String]) -> Result<(), Failure> {
        let Self { database, outbox, state, .. } = self;
        database.check_same_file()?;
        database.run("BEGIN IMMEDIATE")?;
        let held = Stopwatch::start();
        *state = outbox.state(database, self.read)?;
        state.deleted = outbox.delete(database, state.deleted, self.durable, Deadline::after(WRITE_SLICE))?;
        if claims {
            if let Some(capture) = &mut self.capture {
                if !snapshot_requests.is_empty() || capture.is_stale(database)? {
                    capture.install(database, snapshot_requests)?;
                }
                capture.check_suspects(database, Deadline::after(WRITE_SLICE))?;
                capture.copy(database, Deadline::after(WRITE_SLICE))?;
            }
            state.claimed = outbox.claim(database)?;
        }
        database.run("COMMIT")?;
        self.resting_until = Deadline::after(Duration::from_nanos(held.elapsed_ns().saturating_mul(REST_FACTOR)));
        Ok(())
    }

    /// Emits the next claimed rows. The changes of one claim are one source transaction.
    fn emit(&mut self, out: &mut Emitter<'_>) -> Result<Option<Checkpoint>, Failure> {
        let (messages, is_last) = self.fetch(out.context().now().0)?;
        let is_transaction = self.capture.is_some();
        if is_transaction {
            out.begin_transaction();
        }
        for message in &messages {
            if let Err(error) = message.emit(out, self.read.identity.cast_unsigned()) {
                if !is_transaction {
                    // The log keeps the rows before a bad one. Only a checkpoint would show that they were then
                    // restored.
                    out.commit(self.read.encode())?;
                }
                return Err(error.into());
            }
            (self.read.id, self.read.rows) = (message.id, self.read.rows + 1);
        }
        if is_last {
            self.read.id = self.state.claimed;
            out.end_transaction()?;
        }
        Ok((is_last || !is_transaction).then(|| self.read.encode()))
    }

    /// Reads the next claimed rows, and returns whether they are the last.
    fn fetch(&self, now: i64) -> Result<(Vec<Message>, bool), Failure> {
        let _snapshot = self.database.connection.unchecked_transaction()?;
        self.outbox.state(&self.database, self.read)?;
        let mut query = self.database.connection.prepare_cached(&self.select)?;
        let (mut rows, mut messages, mut bytes) = (query.query([self.read.id, self.state.claimed])?, Vec::new(), 0);
        while let Some(row) = rows.next()? {
            if messages.len() == READ_ROWS || bytes >= READ_BYTES {
                return Ok((messages, false));
            }
            let message = match &self.capture {
                Some(capture) => capture.message(row, now)?,
                None => Message::read(row, &self.outbox)?,
            };
            bytes += message.size();
            messages.push(message);
        }
        Ok((messages, true))
    }
}
