//! Checks that a server's WAL continues the one that the log was read from.
//!
//! Neither an LSN nor a timeline proves that. A server that is put back to a copy of its disk keeps its timeline and soon
//! passes the old LSN, and a promoted standby has a new timeline but may have lost nothing. So a stream starts at the last
//! transaction that the log has, and the server must deliver that one again: same LSN, same ID, same time.

use crate::connect::postgres::source::checkpoint::{Anchor, Progress, ServerId};
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::slot::START_OVER;
use crate::connect::runtime::error::ConnectorError;

/// Checks that the server is the one that `progress` refers to, or a physical copy of it.
pub(super) fn check_system(progress: &Progress, server: ServerId) -> Result<(), ConnectorError> {
    let (known, found) = (progress.server.system, server.system);
    if known == found {
        return Ok(());
    }
    Err(ConnectorError::fatal(format!(
        "cannot resume, because the server is another one (system identifier {found}, not {known}); correct the URL, or {START_OVER}"
    )))
}

/// The transactions of the log that the server has yet to deliver again.
#[derive(Debug)]
pub(super) struct History {
    anchor: Option<Anchor>,
    /// The commit LSN of a transaction that the log has at least in part, although the checkpoint does not cover it.
    uncovered: Option<Lsn>,
}

impl History {
    /// Returns what a stream must deliver from a slot that is at `confirmed`, on a server whose WAL ends at `end`.
    pub(super) fn expect(
        progress: &Progress,
        uncovered: Option<Lsn>,
        (server, end): (ServerId, Lsn),
        confirmed: Lsn,
        is_standby: bool,
    ) -> Result<Self, ConnectorError> {
        let (anchor, uncovered) = (progress.anchor, uncovered.filter(|lsn| *lsn >= progress.lsn));
        let last_commit = uncovered.or(anchor.transaction.map(|_| anchor.lsn));
        if last_commit.map_or(end < anchor.lsn, |commit| end <= commit) {
            return Err(match is_standby {
                true => ConnectorError::retry(format!("the standby has replayed its WAL only up to {end}")),
                false => diverged(last_commit.unwrap_or(anchor.lsn)),
            });
        }
        // The position of a slot was confirmed in this very history, so everything before it needs no proof.
        let unproven = Some(anchor).filter(|anchor| anchor.lsn >= confirmed);
        if anchor.transaction.is_none() && anchor.lsn > confirmed && server.timeline != progress.server.timeline {
            return Err(diverged(anchor.lsn));
        }
        Ok(Self { anchor: unproven.filter(|anchor| anchor.transaction.is_some()), uncovered })
    }

    /// Returns whether the server has delivered everything that the log has.
    pub(super) fn is_proven(&self) -> bool {
        self.anchor.is_none() && self.uncovered.is_none()
    }

    /// Notes that the server has delivered all transactions that commit before `lsn`.
    pub(super) fn reach(&self, lsn: Lsn) -> Result<(), ConnectorError> {
        let expected = self.anchor.map(|anchor| anchor.lsn).or(self.uncovered);
        expected.filter(|expected| *expected < lsn).map_or(Ok(()), |expected| Err(diverged(expected)))
    }

    /// Notes the begin of a transaction. Returns whether the checkpoint covers it.
    pub(super) fn begin(&mut self, transaction: Anchor) -> Result<bool, ConnectorError> {
        if let Some(anchor) = self.anchor.take() {
            return if anchor == transaction { Ok(true) } else { Err(diverged(anchor.lsn)) };
        }
        self.reach(transaction.lsn)?;
        self.uncovered.take_if(|lsn| *lsn == transaction.lsn);
        Ok(false)
    }
}

fn diverged(lsn: Lsn) -> ConnectorError {
    ConnectorError::gap(format!(
        "cannot resume, because the log has a transaction at {lsn} that the server does not have: it was restored from \
         a backup or a copy of its disk, or has lost transactions in a failover; {START_OVER}"
    ))
}
