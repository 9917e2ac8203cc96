//! The replication slot, and the checks that the server still has every change after a checkpoint.
//!
//! PostgreSQL does not refuse a start position that a slot has passed. It starts at the slot's position instead, so only
//! these checks reveal a gap.

use std::time::Duration;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::checkpoint::{Progress, ServerId, SlotClaim};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::runtime::error::ConnectorError;

/// The end of the WAL that a slot can deliver, on a primary or a standby.
pub(in crate::connect::postgres) const WAL_END: &str =
    "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END";

/// How long the creation of a slot may take before the status says what it waits for.
pub(super) const SLOW_CREATION: Duration = Duration::from_secs(20);

/// The advice for a gap that cannot be closed.
pub(super) const START_OVER: &str = "to start over with a new snapshot, reset the pipeline (`headwater pipelines reset`; in Rust, `drop_pipeline` and `start`)";

/// The state of a slot on the server.
#[derive(Debug)]
pub(super) struct Slot {
    name: String,
    /// Whether it decodes the connection's database with `pgoutput`, and is permanent.
    is_suitable: bool,
    pub(super) is_invalidated: bool,
    /// Whether the server is a standby that copies the slot from its primary.
    is_synchronised: bool,
    /// Whether the server could offer the slot to its standbys, but does not.
    pub(super) lacks_failover: bool,
    /// The server process that uses it.
    user: Option<u32>,
    /// It is zero while the slot is being created.
    pub(super) confirmed: Lsn,
    /// The size of the WAL that the server keeps for it.
    pub(super) retained_bytes: u64,
}

impl Slot {
    pub(super) fn read(sql: &mut Connection, name: &str) -> Result<Option<Self>, ConnectorError> {
        let failover = match sql.server_version() {
            17.. => ", synced AND pg_is_in_recovery(), NOT failover AND NOT pg_is_in_recovery()",
            _ => "",
        };
        let query = format!(
            "SELECT plugin = 'pgoutput' AND database = current_database() AND NOT temporary,
                 wal_status = 'lost' OR to_json(s) ->> 'invalidation_reason' IS NOT NULL,
                 active_pid, confirmed_flush_lsn, greatest({WAL_END} - restart_lsn, 0) {failover}
             FROM pg_replication_slots s WHERE slot_name = $1"
        );
        Ok(sql.query_with(&query, &[name])?.pop().map(|row| Self {
            name: name.into(),
            is_suitable: row.flag(0),
            is_invalidated: row.flag(1),
            is_synchronised: row.flag(5),
            lacks_failover: row.flag(6),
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
                "the replication slot {} no longer exists, so the changes after {} are lost; if the server has failed over, \
                 it did not synchronise the slot; {START_OVER}",
                progress.slot, progress.lsn
            )));
        };
        slot.check_usable()?;
        if slot.confirmed > progress.lsn {
            return Err(ConnectorError::gap(format!(
                "the replication slot {} is at {}, but the log has only the changes before {}: the slot was advanced, \
                 created again or read by another program, or the log was restored from a backup; {START_OVER}",
                slot.name, slot.confirmed, progress.lsn
            )));
        }
        Ok(slot)
    }

    pub(super) fn check_usable(&self) -> Result<(), ConnectorError> {
        if self.is_synchronised {
            return Err(ConnectorError::retry(format!(
                "the replication slot {} is a standby's copy; connect to the primary, or wait for the promotion",
                self.name
            )));
        }
        let problem = if !self.is_suitable {
            "belongs to another database or plugin; correct the URL, or choose another name with the `slot` option"
                .into()
        } else if self.is_invalidated {
            format!(
                "was invalidated, and the server has discarded its changes; raise max_slot_wal_keep_size, or on a standby \
                 turn hot_standby_feedback on, and {START_OVER}"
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

/// Checks that the server can decode its WAL. Returns whether it is a standby.
pub(super) fn check_server(sql: &mut Connection) -> Result<bool, ConnectorError> {
    let row = single(sql.query("SELECT coalesce(current_setting('effective_wal_level', true), current_setting('wal_level')), pg_is_in_recovery()")?);
    Err(ConnectorError::fatal(match row.text(0) {
        _ if sql.server_version() < 13 => "change capture needs PostgreSQL 13 or later; upgrade the server".into(),
        // The standby may be about to be promoted.
        _ if row.flag(1) && sql.server_version() < 16 => {
            return Err(ConnectorError::retry(
                "the server is a standby, which needs PostgreSQL 16 or later for change capture; connect to the primary",
            ));
        }
        "logical" => return Ok(row.flag(1)),
        // A primary raises the level by itself for its first logical slot.
        "replica" if sql.server_version() >= 19 && !row.flag(1) => return Ok(false),
        level => format!("wal_level is {level}; run ALTER SYSTEM SET wal_level = logical, and restart the server"),
    }))
}

/// Returns what puts capture from a standby at risk, or the standbys for which a primary holds the changes back.
pub(super) fn standby_problems(sql: &mut Connection, slot: &str) -> Result<Vec<String>, ConnectorError> {
    let row = single(sql.query(
        "SELECT NOT EXISTS (SELECT FROM pg_stat_wal_receiver), NOT current_setting('hot_standby_feedback')::bool,
             CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END
         WHERE pg_is_in_recovery()",
    )?);
    let problems = [
        "the server is a standby that is not connected to its primary, so changes may not arrive",
        "the server is a standby without hot_standby_feedback, so a vacuum on its primary can invalidate the slot",
        "the server is a standby whose replay is paused, so no changes arrive",
    ];
    let mut problems =
        Vec::from_iter((0..problems.len()).filter(|index| row.flag(*index)).map(|index| problems[index].into()));
    if sql.server_version() >= 17 {
        let awaited = sql.query_with(
            "SELECT name FROM unnest(string_to_array(lower(current_setting('synchronized_standby_slots')), ',')) AS item,
                 btrim(item, ' \"') AS name
             WHERE NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND failover)
                 AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = name AND active)",
            &[slot],
        )?;
        problems.extend(awaited.iter().map(|row| {
            format!(
                "the server holds all changes back until a standby connects to the slot {}; start that standby, or remove \
                 the slot from synchronized_standby_slots",
                row.text(0)
            )
        }));
    }
    Ok(problems)
}

/// Returns the end of the WAL that a slot can deliver.
pub(super) fn wal_end(sql: &mut Connection) -> Result<Lsn, ConnectorError> {
    single(sql.query(&format!("SELECT {WAL_END}"))?).parse(0)
}

/// Returns whether the server has room for one more slot.
pub(super) fn has_room(sql: &mut Connection) -> Result<bool, ConnectorError> {
    let query = "SELECT count(*) < current_setting('max_replication_slots')::int FROM pg_replication_slots";
    Ok(single(sql.query(query)?).flag(0))
}

pub(super) fn check_room(sql: &mut Connection) -> Result<(), ConnectorError> {
    has_room(sql)?.then_some(()).ok_or_else(|| {
        ConnectorError::fatal("the server has no free replication slot; drop one, or raise max_replication_slots")
    })
}

/// Returns the server's identity and the end of its flushed WAL.
pub(super) fn identify(replication: &mut Connection) -> Result<(ServerId, Lsn), ConnectorError> {
    let row = single(replication.query("IDENTIFY_SYSTEM")?);
    Ok((ServerId { system: row.parse(0)?, timeline: row.parse(1)? }, row.parse(2)?))
}

/// The point at which a new slot starts.
#[derive(Debug)]
pub(super) struct SlotStart {
    pub(super) lsn: Lsn,
    /// The name of a snapshot that sees exactly the transactions that commit before `lsn`. It can be imported until the
    /// next command on the replication connection.
    pub(super) snapshot: String,
}

/// The kind of a new slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lifetime {
    Session,
    Server,
    /// Standbys may synchronise the slot, which needs a primary of version 17 or later.
    Failover,
}

/// Asks for a new slot. The server first waits for all running transactions that have written, however long they take.
pub(super) fn request(replication: &mut Connection, name: &str, lifetime: Lifetime) -> Result<(), PostgresError> {
    let kind = match lifetime {
        Lifetime::Session => "TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT",
        Lifetime::Server => "LOGICAL pgoutput EXPORT_SNAPSHOT",
        Lifetime::Failover => "LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)",
    };
    replication.set_timeout(None);
    replication.send_query(&format!("CREATE_REPLICATION_SLOT {} {kind}", identifier(name)))
}

/// Blocks until the [requested](request) slot exists.
pub(super) fn await_start(replication: &mut Connection) -> Result<SlotStart, PostgresError> {
    let row = single(replication.read_rows()?);
    Ok(SlotStart { lsn: row.parse(1)?, snapshot: row.text(2).into() })
}

/// Returns what a new slot waits for.
pub(super) fn describe_wait(is_standby: bool) -> String {
    let advice = if is_standby { "; if the primary is idle, run SELECT pg_log_standby_snapshot() there" } else { "" };
    format!("a snapshot waits for the transactions that were running when it was requested{advice}")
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
