//! Gets a snapshot and its exact LSN from a temporary slot, while the stream goes on.
//!
//! The server first waits for the running transactions, which can take long, and tells the LSN only afterwards. The
//! stream must not have passed it by then. So it follows the end of the WAL with a short delay while the answer is out.

use std::time::Duration;

use crate::connect::error::ConnectorError;
use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::{self, Lifetime};
use crate::connect::postgres::source::snapshot::SnapshotReader;
use crate::connect::postgres::source::watch::Watch;
use crate::platform::time::Deadline;

/// How far the stream stays behind the end of the WAL, at least.
const DELAY: Duration = Duration::from_millis(250);

/// A temporary slot that the server is creating.
pub(super) struct Export {
    replication: Connection,
    name: String,
    /// An LSN that the slot's start is very unlikely to precede.
    pub(super) limit: Lsn,
    /// The next limit, and the time at which it takes effect.
    next: (Lsn, Deadline),
    /// The time from which the status says what the slot waits for.
    slow_at: Deadline,
    is_standby: bool,
}

impl Export {
    pub(super) fn request(watch: &mut Watch) -> Result<Self, ConnectorError> {
        slot::check_room(&mut watch.sql)?;
        let mut replication = watch.options.connect(Mode::Replication, Some(&watch.context))?;
        let row = single(replication.query("SELECT pg_backend_pid(), pg_is_in_recovery()")?);
        let (name, limit) = (format!("headwater_snapshot_{}", row.text(0)), slot::wal_end(&mut watch.sql)?);
        slot::request(&mut replication, &name, Lifetime::Session)?;
        let (next, slow_at) = ((limit, Deadline::after(DELAY)), Deadline::after(slot::SLOW_CREATION));
        Ok(Self { replication, name, limit, next, slow_at, is_standby: row.flag(1) })
    }

    /// Waits up to `wait` for the slot, and returns its snapshot.
    pub(super) fn poll(&mut self, watch: &mut Watch, wait: Duration) -> Result<Option<SnapshotReader>, ConnectorError> {
        if self.replication.has_reply(wait)? {
            let reader = SnapshotReader::import(watch, &slot::await_start(&mut self.replication)?, false)?;
            // The server would drop it only some time after the connection has closed, and the next one needs its place.
            self.replication.query(&format!("DROP_REPLICATION_SLOT {}", self.name))?;
            return Ok(Some(reader));
        }
        if self.next.1.left().is_none() {
            (self.limit, self.next) = (self.next.0, (slot::wal_end(&mut watch.sql)?, Deadline::after(DELAY)));
        }
        if self.slow_at.left().is_none() {
            watch.context.control.set_problems("export", [slot::describe_wait(self.is_standby)]);
        }
        Ok(None)
    }
}
