//! Reads the [lineage](crate::connect::sql::cycle) of changes whose sink could not write it as a message.
//!
//! Such a sink notes its last transaction for each table. Earlier changes of the table get that lineage too, even if someone else has
//! made them. That stops a cycle only a little sooner. Later changes have none, so they may go back to the sink's source after a switch.

use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::connect::postgres::connection::CopyRead;
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::identity::{LINEAGE_TABLE, MESSAGES_VERSION};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::visibility::Visibility;
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::error::ConnectorError;
use crate::platform::time::Deadline;

/// The longest lineage and the most tables that are read. Other users of the database can write lineages too.
pub(super) const LINEAGE_BYTES_MAX: usize = 1024;
const TABLES_MAX: usize = 65_536;
/// The time after which a read is repeated, although no transaction has called for that.
const READ_AGE_MAX: Duration = Duration::from_secs(10);
/// The distance from the server's next transaction ID within which the stream's IDs of 32 bits can be compared.
const XID_DISTANCE_MAX: u64 = 1 << 30;

/// What the database says about its sinks.
struct Survey {
    visibility: Visibility,
    next_xid: u64,
    /// Whether some role cannot write messages.
    lacks_messages: bool,
    has_sink: bool,
    /// The quoted names of the tables with lineages.
    tables: Vec<String>,
}

impl Survey {
    fn read(watch: &mut Watch) -> Result<Self, ConnectorError> {
        // From version 17 on, the function has a fourth argument.
        let row = single(watch.sql.query(&format!(
            "SELECT now, pg_snapshot_xmax(now),
                 has_function_privilege('public', coalesce(to_regprocedure('pg_logical_emit_message(bool, text, text)'),
                     to_regprocedure('pg_logical_emit_message(bool, text, text, bool)')), 'EXECUTE'),
                 EXISTS (SELECT FROM pg_class WHERE relname = 'headwater_tables'),
                 (SELECT json_agg(oid::regclass) FROM pg_class WHERE relname = '{LINEAGE_TABLE}' AND relkind = 'r' AND relpersistence <> 't')
             FROM pg_current_snapshot() now"
        ))?);
        Ok(Self {
            visibility: Visibility::from_text(row.text(0))?,
            next_xid: row.parse(1)?,
            lacks_messages: watch.sql.server_version() < MESSAGES_VERSION || !row.flag(2),
            has_sink: row.flag(3),
            tables: row.list(4),
        })
    }
}

/// The rows of the sinks' tables, as of the last read.
#[derive(Default)]
pub(super) struct NotedLineages {
    /// The last transaction and the lineage of each table.
    rows: SortedMap<u32, (u64, String)>,
    /// The transactions that the last read has seen. It is `None` if every sink writes messages.
    visibility: Option<Visibility>,
    expires: Option<Deadline>,
    /// The last transaction that was asked about.
    last_xid: Option<u32>,
    has_warned: bool,
}

impl NotedLineages {
    /// Returns the lineage of a change that the transaction `xid` has made to a table. `origin` is the database's identity.
    #[inline]
    pub(super) fn of(
        &mut self,
        oid: u32,
        xid: u32,
        origin: &str,
        watch: &mut Watch,
    ) -> Result<Option<&str>, ConnectorError> {
        if self.last_xid.replace(xid) != Some(xid) && !self.covers(xid) {
            self.read(xid, origin, watch)?;
        }
        let row = self.rows.get(&oid).filter(|(last, _)| xid.wrapping_sub(*last as u32).cast_signed() <= 0);
        Ok(row.map(|(_, lineage)| &**lineage))
    }

    fn covers(&self, xid: u32) -> bool {
        self.expires.and_then(Deadline::left).is_some() && self.visibility.as_ref().is_none_or(|seen| seen.sees(xid))
    }

    fn read(&mut self, xid: u32, origin: &str, watch: &mut Watch) -> Result<(), ConnectorError> {
        let mut survey = Survey::read(watch)?;
        if survey.lacks_messages && survey.has_sink && !survey.visibility.sees(xid) {
            Visibility::wait_for(&mut watch.sql, &watch.context, xid)?;
            survey = Survey::read(watch)?;
        }
        self.rows.clear();
        for table in &survey.tables {
            match self.read_table(table, origin, survey.next_xid, watch) {
                Err(error @ PostgresError::Server { .. }) => self.warn(table, &error, watch),
                result => result?,
            }
        }
        self.visibility = survey.lacks_messages.then_some(survey.visibility);
        self.expires = Some(Deadline::after(READ_AGE_MAX));
        Ok(())
    }

    fn read_table(&mut self, table: &str, own: &str, next_xid: u64, watch: &mut Watch) -> Result<(), PostgresError> {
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
                && last_xid.abs_diff(next_xid) < XID_DISTANCE_MAX
                && self.rows.get(&oid).map_or(self.rows.len() < TABLES_MAX, |(known, _)| *known < last_xid)
            {
                self.rows.insert(oid, (last_xid, lineage.into()));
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

fn parse_row(line: &[u8]) -> Option<(u32, &str, u64, &str)> {
    let mut fields = str::from_utf8(line).ok()?.trim_end().split('\t');
    let (oid, origin, last_xid) = (fields.next()?.parse().ok()?, fields.next()?, fields.next()?.parse().ok()?);
    Some((oid, origin, last_xid, fields.next().filter(|lineage| lineage.len() <= LINEAGE_BYTES_MAX)?))
}
