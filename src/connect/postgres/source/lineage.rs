//! Reads the [lineage](crate::connect::sql::cycle) of changes whose sink could not write it as a message.
//!
//! Such a sink notes its last transaction with each lineage in a table. While a database has one, the stream emits a transaction only
//! once queries see it, and so see its notes.

use std::collections::HashMap;
use std::time::Duration;

use crate::connect::postgres::connection::CopyRead;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::identity::{LINEAGE_LEASE, LINEAGE_TABLE};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::visibility::Visibility;
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::sql::cycle::LineageRanges;
use crate::platform::time::Deadline;

/// The longest lineage and the most rows that are read. Other users of the database can write lineages too.
pub(super) const LINEAGE_BYTES_MAX: usize = 1024;
const ROWS_MAX: usize = 65_536;
/// The distance from the server's next transaction ID within which the stream's IDs of 32 bits can be compared.
const XID_DISTANCE_MAX: u64 = 1 << 30;
/// How long the stream may wait for a transaction before the status says so.
const SLOW_COMMIT: Duration = Duration::from_secs(5);

/// The OID of a table, the last transaction that has changed it with a lineage, and that lineage.
type Note = (u32, i64, String);

/// The transactions for which the last read holds.
#[derive(Default)]
enum Coverage {
    #[default]
    Unread,
    /// The database has no table of lineages, and no sink writes to a new one before this time.
    Until(Deadline),
    Visible(Visibility),
    /// The next transaction is not visible yet. The status reports that from `report_at` on.
    Awaiting {
        xid: u32,
        report_at: Deadline,
    },
}

/// The rows of the sinks' tables, as of the last read.
#[derive(Default)]
pub(super) struct NotedLineages {
    tables: HashMap<u32, LineageRanges>,
    coverage: Coverage,
    /// The server's next transaction ID, with 64 bits.
    next_xid: i64,
    has_warned: bool,
}

impl NotedLineages {
    /// Reads the notes of the transaction `xid`, unless the last read has done so. Returns `false` if queries do not see them yet.
    /// `origin` is the database's identity.
    pub(super) fn cover(&mut self, xid: u32, origin: &str, watch: &mut Watch) -> Result<bool, ConnectorError> {
        match &self.coverage {
            Coverage::Until(lease) if lease.left().is_some() => Ok(true),
            Coverage::Visible(visibility) if visibility.sees(xid) => Ok(true),
            _ => self.read(xid, origin, watch),
        }
    }

    /// Returns the lineage of a change that the [covered](Self::cover) transaction `xid` has made to a table.
    #[inline]
    pub(super) fn of(&self, oid: u32, xid: u32) -> Option<&str> {
        let distance = xid.wrapping_sub(self.next_xid as u32).cast_signed();
        self.tables.get(&oid)?.of(self.next_xid.saturating_add(distance.into()))
    }

    /// Returns a message if the stream has waited for a transaction for a while.
    pub(super) fn problem(&self) -> Option<String> {
        let Coverage::Awaiting { xid, report_at } = self.coverage else { return None };
        report_at.left().is_none().then(|| {
            format!(
                "the source waits for the commit of the transaction {xid}, because {LINEAGE_TABLE} shows only then whether a sink \
                 has written it; check that the server's synchronous standby responds"
            )
        })
    }

    fn read(&mut self, xid: u32, origin: &str, watch: &mut Watch) -> Result<bool, ConnectorError> {
        let lease = Deadline::after(LINEAGE_LEASE);
        let row = single(watch.sql.query(&format!(
            "SELECT now, pg_snapshot_xmax(now),
                 (SELECT json_agg(oid::regclass) FROM pg_class WHERE relname = '{LINEAGE_TABLE}' AND relkind = 'r' AND relpersistence = 'p')
             FROM pg_current_snapshot() now"
        ))?);
        let visibility = Visibility::from_text(row.text(0))?;
        let names: Vec<String> = row.list(2);
        if !names.is_empty() && !visibility.sees(xid) {
            if !matches!(self.coverage, Coverage::Awaiting { .. }) {
                self.coverage = Coverage::Awaiting { xid, report_at: Deadline::after(SLOW_COMMIT) };
            }
            return Ok(false);
        }

        self.next_xid = row.parse(1)?;
        let mut notes = Vec::new();
        for name in &names {
            match self.read_table(name, origin, watch, &mut notes) {
                Err(error) if error.is_transient() => {
                    return Err(ConnectorError::retry(format!(
                        "cannot read {name}, which tells a sink's changes from others: {error}"
                    )));
                }
                Err(error @ PostgresError::Server { .. }) => self.warn(name, &error, watch),
                result => result?,
            }
        }
        let mut tables = HashMap::<u32, Vec<_>>::new();
        for (oid, last_xid, lineage) in notes {
            tables.entry(oid).or_default().push((last_xid, lineage));
        }
        self.tables = tables.into_iter().map(|(oid, notes)| (oid, LineageRanges::new(notes))).collect();
        self.coverage = if names.is_empty() { Coverage::Until(lease) } else { Coverage::Visible(visibility) };
        Ok(true)
    }

    fn read_table(
        &self,
        table: &str,
        own: &str,
        watch: &mut Watch,
        notes: &mut Vec<Note>,
    ) -> Result<(), PostgresError> {
        // Unlike a query, COPY runs no function of the table's owner. Both statements are one transaction, which ends the setting.
        watch.sql.start_copy(&format!(
            "SELECT set_config('lock_timeout', '1s', true); COPY {table} (target, origin, last_xid, lineage) TO STDOUT"
        ))?;
        loop {
            let line = match watch.sql.read_copy(watch.options.timeout)? {
                CopyRead::Data(line) => line,
                CopyRead::Done => return Ok(()),
                CopyRead::Timeout => {
                    return Err(ConnectorError::retry(format!("PostgreSQL has stopped sending {table}")).into());
                }
            };
            // A dump that is restored elsewhere has the OIDs and the transactions of another database.
            if let Some((oid, origin, last_xid, lineage)) = parse_row(line)
                && (origin.is_empty() || origin == own)
                && last_xid.abs_diff(self.next_xid) < XID_DISTANCE_MAX
                && notes.len() < ROWS_MAX
            {
                notes.push((oid, last_xid, lineage.into()));
            }
        }
    }

    fn warn(&mut self, table: &str, error: &PostgresError, watch: &Watch) {
        if !std::mem::replace(&mut self.has_warned, true) {
            watch.context.control.warn([format!(
                "cannot read {table}, which tells a sink's changes from others: {error}; until the source can, changes that are \
                 copied back to that sink's source can repeat for ever"
            )]);
        }
    }
}

fn parse_row(line: &[u8]) -> Option<(u32, &str, i64, &str)> {
    let mut fields = str::from_utf8(line).ok()?.trim_end().split('\t');
    let (oid, origin, last_xid) = (fields.next()?.parse().ok()?, fields.next()?, fields.next()?.parse().ok()?);
    Some((oid, origin, last_xid, fields.next().filter(|lineage| lineage.len() <= LINEAGE_BYTES_MAX)?))
}
