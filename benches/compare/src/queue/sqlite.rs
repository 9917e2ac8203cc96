//! Queue adapter for SQLite, through rusqlite. A job is a row, and an ack deletes the row.
//!
//! There is no index on the due time, because every take would have to update it, which measured slower. Acked rows are
//! deleted, so a take finds the next job near the start of the table, just after the rows that other workers hold.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rusqlite::{Connection, params};

use crate::harness::{Batch, Level, Result, Tally};
use crate::queue::harness::{Card, Peer, Queue};

pub(crate) struct Sqlite {
    pub(crate) unsynced: Unsynced,
}

/// The `synchronous` setting for writes that do not have to be durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unsynced {
    /// Fsyncs at WAL checkpoints. A power loss can lose the latest acks, but nothing else.
    Normal,
    /// Never fsyncs, so a power loss can corrupt the database. This variant has its own row, for unsynced acks only.
    Off,
}

const TABLE: &str = "CREATE TABLE IF NOT EXISTS jobs (
    id INTEGER PRIMARY KEY,
    due_ms INTEGER NOT NULL DEFAULT 0,
    deliveries INTEGER NOT NULL DEFAULT 0,
    lease INTEGER NOT NULL DEFAULT 0,
    record BLOB NOT NULL
)";
const SEND: &str = "INSERT INTO jobs (record) VALUES (?1)";
/// Takes several jobs in one statement. ?1 is the current time, ?2 the redelivery time, ?3 the lease ID and ?4 the
/// maximum number of jobs.
const TAKE: &str = "UPDATE jobs SET due_ms = ?2, deliveries = deliveries + 1, lease = ?3
    WHERE id IN (SELECT id FROM jobs WHERE due_ms <= ?1 ORDER BY id LIMIT ?4) RETURNING id, record";
const TAKE_ONE: &str = "UPDATE jobs SET due_ms = ?2, deliveries = deliveries + 1, lease = ?3
    WHERE id = (SELECT id FROM jobs WHERE due_ms <= ?1 ORDER BY id LIMIT 1) RETURNING id, record";
const ACK: &str = "DELETE FROM jobs WHERE id BETWEEN ?1 AND ?2 AND lease = ?3";
const ACK_ONE: &str = "DELETE FROM jobs WHERE id = ?1 AND lease = ?2";

const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);

impl Peer for Sqlite {
    type Queue = SqliteQueue;

    fn card(&self) -> Card {
        match self.unsynced {
            Unsynced::Normal => Card {
                name: "SQLite",
                package: "rusqlite",
                appended: "page cache: the WAL",
                synced: Some("fsync of the WAL per ack"),
                notes: &[
                    "WAL mode, prepared statements; a take is one `UPDATE … WHERE id = (SELECT … LIMIT 1) RETURNING` and \
                     an ack is one `DELETE`; a batch uses one of each for 100 rows",
                    "`synchronous` NORMAL for takes, which Headwater does not fsync either; NORMAL or FULL for acks",
                    "one connection behind a mutex, because SQLite serialises writers and would make them sleep",
                ],
            },
            Unsynced::Off => Card {
                name: "SQLite OFF",
                package: "rusqlite",
                appended: "page cache: the WAL",
                synced: None,
                notes: &[
                    "`synchronous` OFF: a power loss can corrupt the whole database, not only lose the latest acks",
                ],
            },
        }
    }

    fn open(&self, dir: &Path, level: Level) -> Result<SqliteQueue> {
        let connection = Connection::open(dir.join("jobs.sqlite"))?;
        let mode: String = connection.pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get(0))?;
        if mode != "wal" {
            return Err(format!("cannot enable WAL mode: SQLite chose {mode}").into());
        }
        let unsynced = match self.unsynced {
            Unsynced::Normal => "PRAGMA synchronous = NORMAL",
            Unsynced::Off => "PRAGMA synchronous = OFF",
        };
        connection.execute_batch(unsynced)?;
        connection.execute_batch(TABLE)?;
        // Start lease IDs at the current time, so that they differ from those of an earlier process.
        let lease = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos() as i64;
        Ok(SqliteQueue { table: Mutex::new(Table { connection, lease }), level, unsynced })
    }
}

pub(crate) struct SqliteQueue {
    table: Mutex<Table>,
    level: Level,
    /// The `PRAGMA` statement that switches fsync off again after a durable ack.
    unsynced: &'static str,
}

struct Table {
    connection: Connection,
    /// The last lease ID used. Each take gets a new one.
    lease: i64,
}

impl Queue for SqliteQueue {
    fn send(&self, jobs: Batch<'_>, level: Level) -> Result<()> {
        let mut table = self.table.lock();
        let transaction = table.connection.transaction()?;
        {
            let mut insert = transaction.prepare_cached(SEND)?;
            for record in jobs.records() {
                insert.execute([record])?;
            }
        }
        transaction.commit()?;
        if level == Level::Synced {
            // Checkpoint the WAL now, so that no worker pays for it. `RESTART` makes later writes reuse the file from
            // its start, which is cheaper than growing it.
            table.connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |_| Ok(()))?;
        }
        Ok(())
    }

    fn serve_one(&self, tally: &mut Tally) -> Result<usize> {
        let Some(taken) = self.table.lock().take(1, tally)? else { return Ok(0) };
        self.ack(&taken)
    }

    fn serve_batch(&self, max: usize, tally: &mut Tally) -> Result<usize> {
        let Some(taken) = self.table.lock().take(max, tally)? else { return Ok(0) };
        self.ack(&taken)
    }
}

/// The result of one take: its lease ID, the range of its row IDs and the number of jobs.
struct Taken {
    first: i64,
    last: i64,
    lease: i64,
    jobs: usize,
}

impl SqliteQueue {
    fn ack(&self, taken: &Taken) -> Result<usize> {
        let Taken { first, last, lease, jobs } = *taken;
        let table = self.table.lock();
        // Changing the pragma costs about a microsecond, and happens outside any transaction.
        if self.level == Level::Synced {
            table.connection.execute_batch("PRAGMA synchronous = FULL")?;
        }
        let acked = if jobs == 1 {
            table.connection.prepare_cached(ACK_ONE)?.execute([first, lease])?
        } else {
            table.connection.prepare_cached(ACK)?.execute([first, last, lease])?
        };
        if self.level == Level::Synced {
            table.connection.execute_batch(self.unsynced)?;
        }
        if acked != jobs {
            return Err(format!("{} of {jobs} jobs were redelivered before they were acked", jobs - acked).into());
        }
        Ok(acked)
    }
}

impl Table {
    fn take(&mut self, max: usize, tally: &mut Tally) -> Result<Option<Taken>> {
        self.lease += 1;
        let lease = self.lease;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let (now_ms, due_ms) = (now.as_millis() as i64, (now + VISIBILITY_TIMEOUT).as_millis() as i64);
        let mut take = self.connection.prepare_cached(if max == 1 { TAKE_ONE } else { TAKE })?;
        let mut rows = if max == 1 {
            take.query(params![now_ms, due_ms, lease])?
        } else {
            take.query(params![now_ms, due_ms, lease, max as i64])?
        };
        let mut taken: Option<Taken> = None;
        // Step to the end even for a single row, because only the last step reports whether the commit succeeded.
        while let Some(row) = rows.next()? {
            let id = row.get(0)?;
            tally.add(row.get_ref(1)?.as_blob()?);
            let taken = taken.get_or_insert(Taken { first: id, last: id, lease, jobs: 0 });
            // `RETURNING` does not guarantee any row order.
            (taken.first, taken.last) = (taken.first.min(id), taken.last.max(id));
            taken.jobs += 1;
        }
        Ok(taken)
    }
}
