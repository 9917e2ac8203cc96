//! A table that is read in the order of its row IDs, and emptied as the log confirms the rows.
//!
//! Its row in `headwater_sources` says how far it was *claimed* and how far it was deleted. Each write of the source claims
//! all rows, in a commit that it fsyncs. A database whose claim has reached the checkpoint therefore has the history that
//! the log has.
//!
//! The source seldom writes, so it also reads rows that it has not claimed. They stay in the table until the next claim, and
//! the checkpoint has their digest. A database in which they differ was restored from a backup, however many rows it has
//! received since.

use std::hash::Hasher;

use rusqlite::OptionalExtension;
use rusqlite::types::ValueRef;

use crate::connect::sql::identifier::Quoted;
use crate::connect::sqlite::database::{Database, Failure};
use crate::platform::time::Deadline;

/// The rows that one statement deletes or copies, between two looks at the clock.
pub(super) const STEP_ROWS: i64 = 256;

pub(super) const START_AGAIN: &str = "drop the pipeline and start it again, which reads what the database has now";

/// How far an outbox has been read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Progress {
    /// The random number that the pipeline gave to the outbox when it first started.
    pub(super) identity: i64,
    /// The ID of the last row.
    pub(super) id: i64,
    /// The number of rows up to it.
    pub(super) rows: i64,
    /// The sum of the [hashes](hash_row) of those among them that are not claimed, or 0 if all are.
    pub(super) digest: i64,
}

impl Progress {
    /// Returns the progress after the next row, whose `hash` is 0 if it is claimed.
    pub(super) fn after_row(self, id: i64, hash: i64) -> Self {
        Self { id, rows: self.rows + 1, digest: self.digest.wrapping_add(hash), ..self }
    }

    /// Returns the progress once the rows up to `claimed` are claimed.
    pub(super) fn after_claim(self, claimed: i64) -> Self {
        Self { digest: if claimed < self.id { self.digest } else { 0 }, ..self }
    }
}

/// Returns the hash of a row of [`Outbox::select`]. It is stored, so it must not change. A column that is NULL does not count.
pub(super) fn hash_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<i64> {
    let mut hasher = siphasher::sip::SipHasher13::new();
    for at in 0..row.as_ref().column_count() {
        let mut write = |kind: u64, bytes: &[u8]| {
            hasher.write(&(kind << 56 | (at as u64) << 32 | bytes.len() as u64).to_le_bytes());
            hasher.write(bytes);
        };
        match row.get_ref(at)? {
            ValueRef::Null => {}
            ValueRef::Integer(integer) => write(1, &integer.to_le_bytes()),
            ValueRef::Real(real) => write(2, &real.to_le_bytes()),
            ValueRef::Text(text) => write(3, text),
            ValueRef::Blob(blob) => write(4, blob),
        }
    }
    Ok(hasher.finish().cast_signed())
}

/// What the database says about an outbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct State {
    /// The highest ID in the table, or 0 if it is empty.
    pub(super) head: i64,
    pub(super) claimed: i64,
    pub(super) deleted: Progress,
}

/// An outbox table.
#[derive(Debug)]
pub(super) struct Outbox {
    pub(super) name: String,
    pub(super) quoted: String,
}

impl Outbox {
    pub(super) fn new(name: &str) -> Self {
        Self { name: name.into(), quoted: Quoted(name).to_string() }
    }

    /// Returns the query for `columns` of the rows after one ID and up to another.
    pub(super) fn select(&self, columns: &str) -> String {
        format!("SELECT {columns} FROM {} WHERE id > ? AND id <= ? ORDER BY id", self.quoted)
    }

    /// Returns the outboxes that `pipeline` has registered.
    pub(super) fn of_pipeline(database: &Database, pipeline: &str) -> rusqlite::Result<Vec<Self>> {
        if !database.has_table("headwater_sources")? {
            return Ok(Vec::new());
        }
        let mut query = database.connection.prepare("SELECT outbox FROM headwater_sources WHERE pipeline = ?")?;
        query.query_map([pipeline], |row| Ok(Self::new(&row.get::<_, String>(0)?)))?.collect()
    }

    /// Checks that no other pipeline reads the outbox, since each would delete rows that the other has not read.
    pub(super) fn check_owner(&self, database: &Database, pipeline: &str) -> Result<(), Failure> {
        if !database.has_table("headwater_sources")? {
            return Ok(());
        }
        let sql = "SELECT pipeline FROM headwater_sources WHERE outbox = ? AND pipeline <> ?";
        match database.connection.query_row(sql, [&self.name, pipeline], |row| row.get::<_, String>(0)).optional()? {
            None => Ok(()),
            Some(owner) => Err(Failure::Setup(format!(
                "the pipeline {owner} reads the table {:?}, which can have only one reader; drop that pipeline, or \
                 delete its row of headwater_sources if it no longer exists",
                self.name
            ))),
        }
    }

    /// Registers `pipeline` as the reader. The new identity stops an instance of it that another broker runs.
    pub(super) fn register(&self, database: &Database, pipeline: &str) -> rusqlite::Result<Progress> {
        database.run(
            "CREATE TABLE IF NOT EXISTS headwater_sources (
                outbox TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, pipeline TEXT NOT NULL, identity INTEGER NOT NULL,
                claimed_id INTEGER NOT NULL, deleted_id INTEGER NOT NULL, deleted_rows INTEGER NOT NULL)",
        )?;
        let sql = "INSERT OR REPLACE INTO headwater_sources VALUES (?, ?, random(), 0, 0, 0) RETURNING identity";
        let identity = database.connection.query_row(sql, [&self.name, pipeline], |row| row.get(0))?;
        Ok(Progress { identity, id: 0, rows: 0, digest: 0 })
    }

    pub(super) fn unregister(&self, database: &Database) -> rusqlite::Result<()> {
        database.connection.execute("DELETE FROM headwater_sources WHERE outbox = ?", [&self.name]).map(drop)
    }

    /// Returns the state, and checks that the outbox is the one that was read up to `read`.
    pub(super) fn state(&self, database: &Database, read: Progress) -> Result<State, Failure> {
        let stop = |cause: &str| Failure::Setup(format!("the table {:?} {cause}; {START_AGAIN}", self.name));
        let replaced = || {
            stop(
                "is not the one that the pipeline has read: the database or the table was replaced, the pipeline's \
                  options have changed, or another broker has started the pipeline",
            )
        };
        let sql = format!(
            "SELECT claimed_id, deleted_id, deleted_rows, (SELECT min(id) FROM {0}), (SELECT max(id) FROM {0}),
                (SELECT max(seq) FROM sqlite_sequence WHERE name = ?1 COLLATE NOCASE)
             FROM headwater_sources WHERE outbox = ?1 AND identity = ?2",
            self.quoted
        );
        let found = database
            .connection
            .prepare_cached(&sql)
            .and_then(|mut query| query.query_row((&self.name, read.identity), |row| row.try_into()).optional());
        if found.is_err() && !(database.has_table("headwater_sources")? && database.has_table(&self.name)?) {
            return Err(replaced());
        }
        let (claimed, id, rows, first, head, last_given): (i64, i64, i64, Option<i64>, Option<i64>, Option<i64>) =
            found?.ok_or_else(replaced)?;
        if claimed < read.id && (read.digest == 0 || head.unwrap_or(0) < read.id) {
            return Err(self.restored(read));
        }
        if id > read.id {
            return Err(stop(&format!(
                "has lost its rows up to {id}, but the log has only those up to {}: the broker was restored from \
                 a backup",
                read.id
            )));
        }
        if first.is_some_and(|first| first <= id) || last_given.unwrap_or(0) < claimed {
            return Err(self.reused());
        }
        Ok(State { head: head.unwrap_or(0), claimed, deleted: Progress { id, rows, ..read } })
    }

    /// Does what [`state`](Self::state) does, and also checks that the rows between the claim and `read` are still those that
    /// were read with the query `select`. Call it in a transaction.
    pub(super) fn check_unclaimed(&self, database: &Database, select: &str, read: Progress) -> Result<State, Failure> {
        let state = self.state(database, read)?;
        if read.id <= state.claimed {
            return Ok(state);
        }
        let mut query = database.connection.prepare_cached(select)?;
        let mut hashes = query.query_map([state.claimed, read.id], hash_row)?;
        if hashes.try_fold(0, |sum: i64, hash| hash.map(|hash| sum.wrapping_add(hash)))? == read.digest {
            return Ok(state);
        }
        let has_more = self.count_up_to(database, read.id)? > read.rows - state.deleted.rows;
        Err(if has_more { self.reused() } else { self.restored(read) })
    }

    fn count_up_to(&self, database: &Database, id: i64) -> rusqlite::Result<i64> {
        let sql = format!("SELECT count(*) FROM {} WHERE id <= ?", self.quoted);
        database.connection.prepare_cached(&sql)?.query_row([id], |row| row.get(0))
    }

    fn restored(&self, read: Progress) -> Failure {
        Failure::Setup(format!(
            "the table {:?} was restored from a backup, or its rows were changed: the pipeline has read it up to row {}, \
             but the database does not have those rows, and would give their IDs to others; {START_AGAIN}",
            self.name, read.id
        ))
    }

    fn reused(&self) -> Failure {
        Failure::Setup(format!(
            "the row IDs of the table {:?} no longer rise: a row was inserted with an ID of its own, or the table or \
             sqlite_sequence was reset; let SQLite choose the IDs, and {START_AGAIN}",
            self.name
        ))
    }

    /// Claims all rows, also those that have just been deleted, and returns the last ID.
    pub(super) fn claim(&self, database: &Database) -> rusqlite::Result<i64> {
        let sql = format!(
            "UPDATE headwater_sources SET claimed_id = max(claimed_id, deleted_id, (SELECT coalesce(max(id), 0) FROM {}))
             WHERE outbox = ? RETURNING claimed_id",
            self.quoted
        );
        let claimed: i64 = database.connection.prepare_cached(&sql)?.query_row([&self.name], |row| row.get(0))?;
        // A statement that ends with FAIL keeps its rows, but SQLite does not note their IDs, and would give them again.
        for sql in [
            "UPDATE sqlite_sequence SET seq = ?2 WHERE name = ?1 COLLATE NOCASE AND seq < ?2",
            "INSERT INTO sqlite_sequence SELECT name, ?2 FROM pragma_table_list(?1)
             WHERE ?2 > 0 AND NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = ?1 COLLATE NOCASE)",
        ] {
            database.connection.prepare_cached(sql)?.execute((&self.name, claimed))?;
        }
        Ok(claimed)
    }

    /// Deletes the rows after `deleted` up to `durable`, or as many as it can until `deadline`. Returns how far it got.
    pub(super) fn delete(
        &self,
        database: &Database,
        mut deleted: Progress,
        durable: Progress,
        deadline: Deadline,
    ) -> Result<Progress, Failure> {
        if deleted.id >= durable.id {
            return Ok(deleted);
        }
        let (connection, table, expected) = (&database.connection, &self.quoted, durable.rows - deleted.rows);
        // Where the IDs have a gap, a row may have been put into it after the source had passed.
        if durable.id - deleted.id != expected && self.count_up_to(database, durable.id)? > expected {
            return Err(self.reused());
        }
        let step = format!("SELECT id FROM {table} WHERE id < ? ORDER BY id LIMIT 1 OFFSET {STEP_ROWS}");
        loop {
            let end = connection.prepare_cached(&step)?.query_row([durable.id], |row| row.get(0)).optional()?;
            let id = end.unwrap_or(durable.id);
            let rows = connection.prepare_cached(&format!("DELETE FROM {table} WHERE id <= ?"))?.execute([id])?;
            deleted =
                if end.is_some() { Progress { id, rows: deleted.rows + rows as i64, ..deleted } } else { durable };
            if end.is_none() || deadline.left().is_none() {
                break;
            }
        }
        let sql = "UPDATE headwater_sources SET deleted_id = ?, deleted_rows = ? WHERE outbox = ?";
        connection.prepare_cached(sql)?.execute((deleted.id, deleted.rows, &self.name))?;
        Ok(deleted)
    }
}
