//! The replication slot, and the checks that the server still has every change after a checkpoint.
//!
//! PostgreSQL does not refuse a start position that a slot has passed. It starts at the slot's position instead, so only
//! these checks reveal a gap.

use crate::connect::error::ConnectorError;
use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::checkpoint::{Progress, ServerId, SlotClaim};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::row::{Fields, single};

/// The advice for a gap that cannot be closed.
pub(super) const START_OVER: &str = "to start over with a new snapshot, reset the pipeline (`headwater pipelines reset`, or `drop_pipeline` in Rust) and start it again";

/// The state of a slot on the server.
#[derive(Debug)]
pub(super) struct Slot {
    name: String,
    /// Whether it decodes the connection's database with `pgoutput`, and is permanent.
    is_suitable: bool,
    is_invalidated: bool,
    /// The server process that uses it.
    user: Option<u32>,
    /// It is zero while the slot is being created.
    pub(super) confirmed: Lsn,
    /// The size of the WAL that the server keeps for it.
    pub(super) retained_bytes: u64,
}

impl Slot {
    pub(super) fn read(sql: &mut Connection, name: &str) -> Result<Option<Self>, ConnectorError> {
        let query =
            "SELECT plugin = 'pgoutput' AND database = current_database() AND NOT temporary, wal_status = 'lost',
                         active_pid, confirmed_flush_lsn, pg_current_wal_lsn() - restart_lsn
                     FROM pg_replication_slots WHERE slot_name = $1";
        Ok(sql.query_with(query, &[name])?.pop().map(|row| Self {
            name: name.into(),
            is_suitable: row.flag(0),
            is_invalidated: row.flag(1),
            user: row.parse(2).ok(),
            confirmed: row.parse(3).unwrap_or_default(),
            retained_bytes: row.parse(4).unwrap_or_default(),
        }))
    }

    /// Reads the slot of a pipeline, and checks that it can deliver everything after `progress`. A slot that is behind
    /// can: the server saves a slot's position only now and then, so a crash takes it back.
    pub(super) fn read_intact(sql: &mut Connection, progress: &Progress) -> Result<Self, ConnectorError> {
        let Some(slot) = Self::read(sql, &progress.slot)? else {
            return Err(ConnectorError::fatal(format!(
                "the replication slot {} no longer exists, so the changes after {} are lost; {START_OVER}",
                progress.slot, progress.lsn
            )));
        };
        slot.check_usable()?;
        if slot.confirmed > progress.lsn {
            return Err(ConnectorError::fatal(format!(
                "the replication slot {} is at {}, but the log has only the changes before {}: the slot was advanced, \
                 created again or read by another program, or the log was restored from a backup; {START_OVER}",
                slot.name, slot.confirmed, progress.lsn
            )));
        }
        Ok(slot)
    }

    pub(super) fn check_usable(&self) -> Result<(), ConnectorError> {
        let problem = if !self.is_suitable {
            "belongs to another database or plugin; correct the URL, or choose another name with the `slot` option"
                .into()
        } else if self.is_invalidated {
            format!(
                "was invalidated, and the server has discarded its changes; raise max_slot_wal_keep_size, and {START_OVER}"
            )
        } else {
            return Ok(());
        };
        Err(ConnectorError::fatal(format!("the replication slot {} {problem}", self.name)))
    }

    /// Asks for a retry if the slot is in use. The server frees it when it notices that a connection is dead.
    pub(super) fn check_idle(&self) -> Result<(), ConnectorError> {
        let Some(process) = self.user else { return Ok(()) };
        Err(ConnectorError::retry(format!(
            "the replication slot {} is in use by the server process {process}; if this lasts, stop the program that reads it",
            self.name
        )))
    }

    /// Returns whether the pipeline with `progress` has created this slot.
    pub(super) fn was_created_by(&self, progress: &Progress) -> bool {
        self.is_suitable
            && match progress.claim {
                SlotClaim::Requested => self.confirmed == Lsn(0) || self.confirmed >= progress.lsn,
                SlotClaim::Created => true,
                SlotClaim::Borrowed => false,
            }
    }

    /// Returns the error for a slot that has the pipeline's name, but is not the pipeline's.
    pub(super) fn foreign(&self) -> ConnectorError {
        ConnectorError::fatal(format!(
            "the replication slot {0} exists, but this pipeline has no record of creating it; choose another name with \
             the `slot` option, or, if nothing uses the slot, run SELECT pg_drop_replication_slot('{0}')",
            self.name
        ))
    }
}

/// Checks that the server can decode its WAL.
pub(super) fn check_server(sql: &mut Connection) -> Result<(), ConnectorError> {
    let row = single(sql.query("SELECT current_setting('wal_level'), pg_is_in_recovery()")?);
    Err(ConnectorError::fatal(match row.text(0) {
        _ if sql.server_version() < 13 => "change capture needs PostgreSQL 13 or later; upgrade the server".into(),
        _ if row.flag(1) => "the server is a standby; connect to the primary".into(),
        "logical" => return Ok(()),
        level => format!("wal_level is {level}; run ALTER SYSTEM SET wal_level = logical, and restart the server"),
    }))
}

/// Checks that the server has room for one more slot.
pub(super) fn check_room(sql: &mut Connection) -> Result<(), ConnectorError> {
    let query = "SELECT count(*) < current_setting('max_replication_slots')::int FROM pg_replication_slots";
    single(sql.query(query)?).flag(0).then_some(()).ok_or_else(|| {
        ConnectorError::fatal("the server has no free replication slot; drop one, or raise max_replication_slots")
    })
}

/// Returns the server's identity and the end of its flushed WAL.
pub(super) fn identify(replication: &mut Connection) -> Result<(ServerId, Lsn), ConnectorError> {
    let row = single(replication.query("IDENTIFY_SYSTEM")?);
    Ok((ServerId { system: row.parse(0)?, timeline: row.parse(1)? }, row.parse(2)?))
}

/// Checks that the server's WAL continues the one that `progress` refers to.
pub(super) fn check_history(progress: &Progress, server: ServerId, end: Lsn) -> Result<(), ConnectorError> {
    let known = progress.server;
    let problem = if server.system != known.system {
        format!("is another one (system identifier {}, not {}); correct the URL, or", server.system, known.system)
    } else if server.timeline != known.timeline {
        format!("is on timeline {}, not {}, after a failover or a recovery;", server.timeline, known.timeline)
    } else if end < progress.lsn {
        format!("has WAL up to {end}, but the log has changes up to {}: it was restored from a backup;", progress.lsn)
    } else {
        return Ok(());
    };
    Err(ConnectorError::fatal(format!("cannot resume, because the server {problem} {START_OVER}")))
}

/// The point at which a new slot starts.
#[derive(Debug)]
pub(super) struct SlotStart {
    pub(super) lsn: Lsn,
    /// The name of a snapshot that sees exactly the transactions that commit before `lsn`. It can be imported until the
    /// next command on the replication connection.
    pub(super) snapshot: String,
}

/// Creates a slot. The server first waits for all running transactions that have written, however long they take.
pub(super) fn create(replication: &mut Connection, name: &str, is_temporary: bool) -> Result<SlotStart, PostgresError> {
    let (name, lifetime) = (identifier(name), if is_temporary { "TEMPORARY" } else { "" });
    replication.set_timeout(None);
    let row = single(
        replication.query(&format!("CREATE_REPLICATION_SLOT {name} {lifetime} LOGICAL pgoutput EXPORT_SNAPSHOT"))?,
    );
    Ok(SlotStart { lsn: row.parse(1)?, snapshot: row.text(2).into() })
}

/// Drops a slot. It waits up to five seconds for a connection that has just been closed to release it.
pub(super) fn drop_slot(sql: &mut Connection, name: &str) -> Result<(), ConnectorError> {
    for attempts_left in (0..100).rev() {
        match Slot::read(sql, name)?.map(|slot| slot.check_idle()) {
            None => break,
            Some(Err(error)) if attempts_left == 0 => return Err(error),
            Some(Err(_)) => sql.query("SELECT pg_sleep(0.05)")?,
            Some(Ok(())) => sql.query_with("SELECT pg_drop_replication_slot($1)", &[name])?,
        };
    }
    Ok(())
}
