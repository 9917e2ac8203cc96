//! Decides when the source writes to the application's database.
//!
//! SQLite fails a transaction at once, whatever its busy timeout, if it has read and then wants to write after another
//! connection has written. Each write of the source can fail such a transaction. With one write per [`CLEANUP_INTERVAL`],
//! the chance is the transaction's duration divided by that interval.

use std::time::Duration;

use crate::platform::time::Deadline;

/// The time between two deletions of confirmed rows, unless they pile up.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// The rows, and about the bytes, that may pile up before the source deletes them out of turn.
const PILE_ROWS: i64 = 50_000;
const PILE_BYTES: usize = 64 << 20;
/// The time without a commit after which the application counts as idle, and without DDL after which a migration counts
/// as finished.
const QUIET: Duration = Duration::from_secs(1);
/// The longest time that new triggers wait for the end of a series of migrations.
const MIGRATION_WAIT_MAX: Duration = Duration::from_secs(10);
/// How many times as long as it has held the write lock the source then leaves it to the application.
const REST_FACTOR: u32 = 2;

/// What the source knows about the application's activity and its own writes.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The end of the application's turn to write.
    resting_until: Deadline,
    data_version: i64,
    idle_at: Deadline,
    /// The earliest and the latest time for the next regular cleanup.
    cleanup_from: Deadline,
    cleanup_by: Deadline,
    /// The size of the rows that were read since the last write.
    bytes: usize,
    /// Whether the last write has left confirmed rows behind.
    is_unfinished: bool,
    /// The last request to catch up that has had its cleanup.
    served_request: Option<u64>,
    migrated_at: Deadline,
    migration_limit: Deadline,
}

impl Schedule {
    pub(super) fn new() -> Self {
        let now = Deadline::after(Duration::ZERO);
        Self {
            resting_until: now,
            data_version: 0,
            idle_at: Deadline::after(QUIET),
            cleanup_from: now,
            cleanup_by: Deadline::never(),
            bytes: 0,
            is_unfinished: false,
            served_request: None,
            migrated_at: now,
            migration_limit: Deadline::never(),
        }
    }

    /// Notes `PRAGMA data_version`, which changes with each commit of another connection.
    pub(super) fn note_data_version(&mut self, version: i64) {
        if std::mem::replace(&mut self.data_version, version) != version {
            self.idle_at = Deadline::after(QUIET);
        }
    }

    /// Notes that another connection has changed the schema.
    pub(super) fn note_migration(&mut self) {
        self.migrated_at = Deadline::after(QUIET);
    }

    pub(super) fn note_read(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Notes a write that has held the lock for `held`. `is_unfinished` says that it has left confirmed rows behind.
    pub(super) fn note_write(&mut self, held: Duration, is_unfinished: bool) {
        self.resting_until = Deadline::after(held.saturating_mul(REST_FACTOR));
        (self.bytes, self.is_unfinished) = (0, is_unfinished);
        (self.cleanup_by, self.migration_limit) = (Deadline::never(), Deadline::never());
    }

    /// Returns the end of the application's turn to write.
    pub(super) fn resting_until(&self) -> Deadline {
        self.resting_until
    }

    /// Returns whether new triggers should wait. Migrations come in series, and a write could fail the next one.
    pub(super) fn waits_for_migrations(&mut self) -> bool {
        self.migration_limit = self.migration_limit.earlier(Deadline::after(MIGRATION_WAIT_MAX));
        self.migrated_at.earlier(self.migration_limit).left().is_some()
    }

    /// Returns whether the source should delete its `confirmed` rows and claim the `unclaimed` ones now. A `request` to
    /// catch up gets one cleanup, because `verify` takes the deletion as proof that the log has the rows.
    pub(super) fn starts_cleanup(&mut self, confirmed: i64, unclaimed: i64, request: Option<u64>) -> bool {
        let has_passed = |deadline: Deadline| deadline.left().is_none();
        if confirmed > 0 {
            self.cleanup_by = self.cleanup_by.earlier(Deadline::after(CLEANUP_INTERVAL));
        }
        let is_regular = has_passed(self.cleanup_by) || has_passed(self.cleanup_from) && has_passed(self.idle_at);
        let is_urgent = self.is_unfinished || self.bytes >= PILE_BYTES || request > self.served_request;
        let is_due = confirmed.max(unclaimed) >= PILE_ROWS || confirmed > 0 && (is_regular || is_urgent);
        let starts = is_due && has_passed(self.resting_until);
        if starts {
            self.cleanup_from = Deadline::after(CLEANUP_INTERVAL);
            self.served_request = self.served_request.max(request);
        }
        starts
    }
}
