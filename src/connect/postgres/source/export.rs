//! Gets a snapshot and its exact LSN from a temporary slot, while the stream goes on.
//!
//! The server first waits for the running transactions, which can take long, and tells the LSN only afterwards. The
//! stream must not have passed it by then. So it follows the end of the WAL with a short delay while the answer is out.

use std::time::Duration;

use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::slot::{self, Lifetime};
use crate::connect::postgres::source::snapshot::SnapshotReader;
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::{Deadline, Stopwatch};

/// How far the stream stays behind the end of the WAL, at least.
const DELAY: Duration = Duration::from_millis(250);

/// How long a snapshot keeps the stream waiting. Within these bounds it takes as long as its slot did, so that long
/// transactions do not reduce it to a trickle.
const READ_TIMES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

/// A temporary slot that the server is creating.
pub(super) struct Export {
    replication: Connection,
    name: String,
    /// An LSN that the slot's start is very unlikely to precede.
    pub(super) limit: Lsn,
    /// The next limit, and the time at which it takes effect.
    next: (Lsn, Deadline),
    timer: Stopwatch,
    is_standby: bool,
}

impl Export {
    pub(super) fn request(watch: &mut Watch) -> Result<Self, ConnectorError> {
        // A process that waits for a transaction does not notice that its client is gone, and keeps its slot.
        let prefix = format!(
            "headwater_snapshot_{:08x}_",
            crc32fast::hash(watch.options.slot(watch.context.pipeline()).as_bytes())
        );
        watch.sql.query_with(
            "SELECT pg_terminate_backend(pid) FROM pg_replication_slots JOIN pg_stat_activity ON pid = active_pid
             WHERE temporary AND starts_with(slot_name, $1) AND usename = session_user",
            &[&prefix],
        )?;
        slot::check_room(&mut watch.sql)?;
        let mut replication = watch.options.connect(Mode::Replication, Some(&watch.context))?;
        let row = single(replication.query("SELECT pg_backend_pid(), pg_is_in_recovery()")?);
        let (name, limit) = (format!("{prefix}{}", row.text(0)), slot::wal_end(&mut watch.sql)?);
        slot::request(&mut replication, &name, Lifetime::Session)?;
        let (next, timer) = ((limit, Deadline::after(DELAY)), Stopwatch::start());
        Ok(Self { replication, name, limit, next, timer, is_standby: row.flag(1) })
    }

    /// Waits up to `wait` for the slot, and returns its snapshot.
    pub(super) fn poll(&mut self, watch: &mut Watch, wait: Duration) -> Result<Option<SnapshotReader>, ConnectorError> {
        let waited = Duration::from_nanos(self.timer.elapsed_ns());
        if self.replication.has_reply(wait)? {
            let read_time = Some(waited.clamp(READ_TIMES.0, READ_TIMES.1));
            let reader = SnapshotReader::import(watch, &slot::await_start(&mut self.replication)?, read_time)?;
            // The server would drop it only some time after the connection has closed, and the next one needs its place.
            self.replication.query(&format!("DROP_REPLICATION_SLOT {}", self.name))?;
            return Ok(Some(reader));
        }
        if self.next.1.left().is_none() {
            (self.limit, self.next) = (self.next.0, (slot::wal_end(&mut watch.sql)?, Deadline::after(DELAY)));
        }
        if waited > slot::SLOW_CREATION {
            watch.context.control.set_problems("export", [slot::describe_wait(self.is_standby)]);
        }
        Ok(None)
    }
}
