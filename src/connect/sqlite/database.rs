//! A connection to a database file, and the meaning of its errors.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "SQLite uses real files and locks, which no test can simulate"
)]

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, OpenFlags};

use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::tally::Tally;
use crate::platform::fs::disk::sync_file;
use crate::platform::fs::{Disk, Fs};

/// The pause between two attempts to take a lock. SQLite's own grows to 100 ms, and then misses the short gaps between
/// the transactions of a busy application.
const BUSY_PAUSE: Duration = Duration::from_micros(500);
/// The attempts of one statement, which take about two seconds. The pipeline then backs off and retries.
const BUSY_ATTEMPTS: i32 = 4000;

/// The most columns of a table, which is SQLite's default limit.
pub(super) const COLUMNS_MAX: usize = 2000;

/// The reason why a step has failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The fault lies in the record.
    Record(String),
    /// The fault lies in the database, and may go away.
    Sqlite(rusqlite::Error),
    /// The operator must act.
    Setup(String),
    /// An error that is already classified.
    Connector(ConnectorError),
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<ConnectorError> for Failure {
    fn from(error: ConnectorError) -> Self {
        Self::Connector(error)
    }
}

impl Failure {
    /// Returns the error for the runtime, which names the database.
    pub(super) fn at(self, path: &Path) -> ConnectorError {
        let text = |cause: &dyn std::fmt::Display| format!("SQLite database {path:?}: {cause}");
        let error = match self {
            Self::Connector(error) => return error,
            Self::Record(cause) | Self::Setup(cause) => return ConnectorError::Fatal(text(&cause)),
            Self::Sqlite(error) => error,
        };
        let advise = |advice| text(&format_args!("{error}; {advice}"));
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked | ErrorCode::FileLockingProtocolFailed) => {
                ConnectorError::retry(advise("waiting for another connection to end its transaction"))
            }
            Some(ErrorCode::DiskFull | ErrorCode::SystemIoFailure | ErrorCode::OutOfMemory) => {
                ConnectorError::retry(advise("check the free space, the disk and the memory"))
            }
            Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied | ErrorCode::CannotOpen) => {
                ConnectorError::fatal(advise("check the path, and that the file and its directory are writable"))
            }
            Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
                ConnectorError::fatal(advise("check the path, and the file with `PRAGMA integrity_check`"))
            }
            _ => ConnectorError::Fatal(text(&error)),
        }
    }
}

/// An open database. Dropping it rolls its transaction back.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) connection: Connection,
    pub(super) path: PathBuf,
    file: Option<(u64, u64)>,
    wal: Option<(u64, u64)>,
    /// What a sink's open transaction has yet to store about each table that it has written.
    pub(super) tallies: HashMap<String, Tally>,
    pub(super) lineages: HashSet<(String, String)>,
}

impl Database {
    /// Opens a database that exists, and leaves its journal mode as it is.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        if is_missing(path) {
            return Err(Failure::Setup("the file does not exist; check the path, or create the database".into()));
        }
        Self::connect(path, OpenFlags::empty())
    }

    /// Opens or creates a database, and puts it in WAL mode, so that readers and the writer do not block each other.
    pub(super) fn create(path: &Path) -> Result<Self, Failure> {
        let database = Self::connect(path, OpenFlags::SQLITE_OPEN_CREATE)?;
        database.connection.execute_batch("PRAGMA journal_mode = WAL; SELECT count(*) FROM sqlite_schema")?;
        Ok(Self { wal: database.wal_id(), ..database })
    }

    fn connect(path: &Path, flags: OpenFlags) -> Result<Self, Failure> {
        // SQLite gives a special meaning to the relative names "", ":memory:" and "file:…".
        let path = std::path::absolute(path).map_err(|error| Failure::Setup(error.to_string()))?;
        let flags = flags | OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut connection = Connection::open_with_flags(&path, flags)?;
        let file = file_id(&path);
        connection.busy_handler(Some(|attempts| {
            std::thread::sleep(BUSY_PAUSE);
            attempts < BUSY_ATTEMPTS
        }))?;
        connection.set_prepared_statement_cache_capacity(256);
        // EXTRA is FULL in WAL mode. With a rollback journal it also syncs the journal's deletion, which is the commit.
        connection.execute_batch(
            "PRAGMA synchronous = EXTRA; PRAGMA fullfsync = ON; PRAGMA foreign_keys = OFF;
             SELECT count(*) FROM sqlite_schema",
        )?;
        if connection.is_readonly("main")? {
            return Err(Failure::Setup("the database is read-only; make the file and its directory writable".into()));
        }
        Ok(Self { connection, path, file, wal: None, tallies: HashMap::new(), lineages: HashSet::new() })
    }

    /// Fails if the path no longer names the open file. SQLite would go on using a file that nobody else can see.
    pub(super) fn check_same_file(&self) -> Result<(), Failure> {
        if file_id(&self.path) == self.file {
            return Ok(());
        }
        Err(Failure::Setup(
            "the file was deleted or replaced while the pipeline was running; delete the old file's -wal and -shm \
             files if they are left"
                .into(),
        ))
    }

    /// Empties the WAL of a file that was replaced. SQLite leaves it beside the new file, and would apply it to that.
    pub(super) fn discard_orphaned_wal(&self) {
        if self.check_same_file().is_err() && self.wal.is_some() && self.wal == self.wal_id() {
            // The pipeline's error already tells the operator to delete the file.
            let _ = self.run("ROLLBACK");
            let _ = self.connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
        }
    }

    fn wal_id(&self) -> Option<(u64, u64)> {
        file_id(format!("{}-wal", self.connection.path()?).as_ref())
    }

    /// Makes the commits that this connection has seen durable, without a write. With `synchronous = NORMAL`, the application
    /// has not fsynced them.
    ///
    /// It must not open the database file itself, because closing that would release SQLite's POSIX locks. SQLite locks
    /// neither the WAL nor the journal.
    pub(super) fn sync_commits(&self) -> Result<(), Failure> {
        let sync = || {
            let path = self.path.canonicalize()?;
            let sync_beside = |suffix: &str| {
                let mut name = path.clone().into_os_string();
                name.push(suffix);
                match File::options().write(true).open(name) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
                    file => sync_file(&file?).map(|()| true),
                }
            };
            if sync_beside("-wal")? {
                return Ok(());
            }
            // Without a WAL, the commit is the deletion or the truncation of the journal.
            sync_beside("-journal")?;
            path.parent().map_or(Ok(()), |directory| Disk.sync_dir(directory))
        };
        sync().map_err(|error: io::Error| {
            let path = &self.path;
            ConnectorError::retry(format!(
                "SQLite database {path:?}: cannot fsync its journal: {error}; check the disk"
            ))
            .into()
        })
    }

    /// Runs a statement without parameters, and keeps it prepared.
    pub(super) fn run(&self, sql: &str) -> rusqlite::Result<()> {
        self.connection.prepare_cached(sql)?.execute([]).map(drop)
    }

    /// Returns the result of a query for one integer.
    pub(super) fn integer(&self, sql: &str) -> rusqlite::Result<i64> {
        self.connection.prepare_cached(sql)?.query_row([], |row| row.get(0))
    }

    /// Returns the random ID that stands for this database in change events, and stores one if there is none yet. It
    /// outlasts every pipeline, so that a sink recognises the database after a reset.
    pub(super) fn origin(&self) -> rusqlite::Result<String> {
        let read = || self.connection.query_row("SELECT id FROM headwater_origin", [], |row| row.get(0));
        read().or_else(|_| {
            self.connection.execute_batch(
                "BEGIN IMMEDIATE;
                 CREATE TABLE IF NOT EXISTS headwater_origin (id TEXT NOT NULL);
                 INSERT INTO headwater_origin SELECT lower(hex(randomblob(16)))
                 WHERE NOT EXISTS (SELECT 1 FROM headwater_origin);
                 COMMIT",
            )?;
            read()
        })
    }

    /// Returns what stands for the origin until a source has stored one.
    pub(super) fn provisional_origin(&self) -> String {
        format!("sqlite:{}", place_of(&self.path, ""))
    }

    /// Returns whether there is a table called `name`, in any letter case.
    pub(super) fn has_table(&self, name: &str) -> rusqlite::Result<bool> {
        self.connection.prepare_cached("SELECT 1 FROM pragma_table_list(?) WHERE schema = 'main'")?.exists([name])
    }
}

/// Returns the name that change events give to the database at `path`.
pub(super) fn database_name(path: &Path) -> Cow<'_, str> {
    path.file_stem().unwrap_or_default().to_string_lossy()
}

/// Returns a text that tells a table from those of all other files, whatever path leads to its own.
pub(super) fn place_of(path: &Path, table: &str) -> String {
    let file = file_id(path).map_or_else(|| path.display().to_string(), |id| format!("{id:?}"));
    format!("{file} {}", table.to_ascii_lowercase())
}

/// Returns whether it is certain that there is no file at `path`.
pub(super) fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

/// Checks that SQLite can create the database at `path`, or its journal beside it.
pub(super) fn check_directory(path: &Path) -> Result<(), Failure> {
    let path = std::path::absolute(path).map_err(|error| Failure::Setup(error.to_string()))?;
    let path = path.canonicalize().unwrap_or(path);
    let directory = path.parent().unwrap_or(&path);
    #[cfg(unix)]
    let is_writable = rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).is_ok();
    #[cfg(not(unix))]
    let is_writable = true;
    if directory.is_dir() && is_writable {
        return Ok(());
    }
    Err(Failure::Setup(format!("the directory {directory:?} does not exist or is not writable")))
}

/// Returns whether SQLite or a connector of this module uses the table name `name` for itself.
pub(super) fn is_reserved(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(&*name, "headwater_offsets" | "headwater_tables" | "headwater_sources" | "headwater_origin")
        || name.starts_with("sqlite_")
        || name.starts_with("headwater:")
}

/// Returns the device and inode of a file. It must not open the file: closing it would release SQLite's POSIX locks.
#[cfg(unix)]
fn file_id(path: &Path) -> Option<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    path.metadata().ok().map(|file| (file.dev(), file.ino()))
}

/// Returns nothing, because Windows does not let anyone delete or replace a file that SQLite has open.
#[cfg(not(unix))]
fn file_id(_: &Path) -> Option<(u64, u64)> {
    None
}
