//! [`SqliteSource`], and how it shares the database with the application.

use std::path::PathBuf;
use std::time::Duration;

use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::source::Source;
use crate::connect::sql::cycle::note_origin;
use crate::connect::sqlite::capture::Capture;
use crate::connect::sqlite::checkpoint::Resume;
use crate::connect::sqlite::database::{Database, Failure, check_directory, database_name, is_missing};
use crate::connect::sqlite::installation::Installation;
use crate::connect::sqlite::message::Message;
use crate::connect::sqlite::outbox::{Outbox, Progress};
use crate::connect::sqlite::reader::Reader;
use crate::connect::sqlite::table::check_table_name;
use crate::platform::time::Deadline;

const SECOND_WRITER: &str = "the source writes to the database about every 10 seconds while it has changes, and after \
    a migration; the application needs a busy timeout, and a transaction that reads and then writes can fail at such a \
    moment unless it starts with BEGIN IMMEDIATE";
const GUARDED_COLUMN: &str = "the source's triggers block ALTER TABLE ... DROP COLUMN for the last column of a captured \
    table, for one with a custom collation or beyond the 500th, and, until the source has replaced the triggers after a migration, for the \
    former last column and the columns of a dropped unique index; drop the table's `headwater:` triggers in the same \
    transaction, or rebuild the table";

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
/// `id`, and do not update or delete the rows.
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
/// The source reads rows and snapshots without the write lock. It writes to delete what the log has: every 10 seconds, after
/// 50,000 rows or 64 MiB, and when it is asked to catch up or to stop. It also writes to replace its triggers, once a series
/// of migrations has paused for a second. A write takes about 20 ms and an fsync, and at most a third of the time.
///
/// The application's connections need a busy timeout. A transaction that starts with a plain `BEGIN`, reads and then writes
/// fails if a write of the source falls in between: about one in 1,000 that take 10 ms. `BEGIN IMMEDIATE` rules that out.
/// The source keeps the journal mode; WAL is the faster one.
///
/// The source fsyncs the WAL or the journal before it emits a row, so a power cut cannot take back a row that is in the log,
/// even with `synchronous = NORMAL`.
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
    /// Each table starts with a truncate and a snapshot, which runs in short steps among the application's writes. A sink
    /// loads it beside the old rows, and never shows a part of a transaction. A table is copied again when it is rebuilt, its
    /// definition changes or its triggers were dropped, without a truncate if it has only gained columns. A change of its
    /// unique indexes and a new `AFTER` trigger count as changes of its definition. Renaming a column copies nothing, and
    /// neither does renaming a table while the pipeline is stopped. A compacted topic takes only one table.
    /// All events go to partition 0, which keeps their order.
    ///
    /// Trouble with one table does not stop the others, and the status names it. That goes for a table that was dropped or
    /// has lost its key, and for one with an event that the topic refuses. The latter is set aside until a snapshot is
    /// requested or the pipeline restarts. With a dead-letter topic, it is incomplete until its next snapshot instead.
    ///
    /// A row that is written during the snapshot can have a snapshot event too, and an update can precede it. After a
    /// crash, snapshot events can be repeated.
    ///
    /// Triggers cannot see:
    /// - writes with `sqlite3_blob_write`, or by a connection that has turned triggers off;
    /// - a row that `OR REPLACE` deletes through an index that is dropped again before the source has seen it.
    ///
    /// Apart from that, a row that `OR REPLACE` deletes gets a delete event. To find it, the triggers compute the
    /// expressions of unique indexes before SQLite checks the constraints, so an error in one of them comes first. A table
    /// is refused if such an expression reads the row ID, or if a unique index has a column that is generated from the row
    /// ID or from a NOT NULL column with a default.
    ///
    /// An event must fit into a record of the topic, with its BLOBs in base64.
    ///
    /// The triggers let the application drop a column, which is NULL in the events until the source has replaced them. They
    /// block that for the table's last column, for one with a custom collation, and beyond the 500th. Until the source has
    /// replaced them after a migration, they also block it for the former last column and those of a dropped unique index.
    /// Drop the table's
    /// `headwater:…` triggers in the same transaction then, and the source creates new ones.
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
                (capture.installation.outbox(), Some(capture))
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
            let resume = match from {
                Some(checkpoint) => Resume::decode(checkpoint)?,
                None => Resume::at(register(&database, &outbox, capture.as_ref(), context.pipeline())?),
            };
            if capture.is_some() {
                note_origin(context, &database.provisional_origin(), &format!("sqlite:{}", database.origin()?));
            }
            source.reader = Some(Reader::new((database, outbox, capture), resume, from.is_some())?);
            Ok(())
        })
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.explained(|source| source.reader()?.poll(out, wait))
    }

    fn is_behind(&self) -> bool {
        self.reader.as_ref().is_some_and(Reader::is_behind)
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        self.explained(|source| {
            source.reader()?.durable = Resume::decode(durable)?;
            Ok(())
        })
    }

    fn close(&mut self) {
        self.reader.take().into_iter().for_each(Reader::close);
    }

    fn cautions(&self) -> Vec<String> {
        [SECOND_WRITER].into_iter().chain(self.tables.is_some().then_some(GUARDED_COLUMN)).map(String::from).collect()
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
            let database = Database::open(&source.path)?;
            database.run("BEGIN IMMEDIATE")?;
            Installation::new(pipeline).drop_all(&database)?;
            for outbox in Outbox::of_pipeline(&database, pipeline)? {
                // The next reader must not repeat what is in the log. If the checkpoint is not for these rows, they
                // stay.
                let deleted = last.map(|last| {
                    let (last, select) =
                        (Resume::decode(last)?.read, outbox.select(&Message::columns(&database, &outbox)?));
                    let state = outbox.check_unclaimed(&database, &select, last)?;
                    outbox.delete(&database, state.deleted, last, Deadline::never())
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
        Some(capture) => capture.installation.create_tables(database)?,
        None => {
            Message::create_table(database, outbox)?;
            Message::columns(database, outbox)?;
        }
    }
    let progress = outbox.register(database, pipeline)?;
    database.run("COMMIT")?;
    Ok(progress)
}
