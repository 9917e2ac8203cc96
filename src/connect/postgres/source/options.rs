//! The settings of a source.

use std::time::Duration;

use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::source::names::{NAME_BYTES_MAX, Selector, TableName, default_slot, is_plain};
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;

/// Whether a [`PostgresSource`](crate::connect::postgres::PostgresSource) copies the rows that a table already has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Snapshot {
    /// Copy each table before its changes, also one that is added later. Copy it again after a migration that changes
    /// its content without sending rows.
    #[default]
    Initial,
    /// Capture only changes. A migration that changes a table's content raises a warning. A table is copied only on
    /// request, or if it is created while the pipeline exists.
    Never,
}

#[derive(Clone, Debug)]
pub(in crate::connect::postgres) struct Options {
    pub(in crate::connect::postgres) config: PostgresConfig,
    pub(super) tables: Vec<String>,
    pub(super) excluded_columns: Vec<String>,
    pub(super) holds_similar_tables: bool,
    pub(super) snapshot: Snapshot,
    pub(in crate::connect::postgres) topic_per_table: bool,
    pub(super) slot: Option<String>,
    pub(super) publication: Option<String>,
    pub(super) timeout: Duration,
    /// The start time of the server that every connection must reach, once one is [chosen](Self::choose_server).
    pub(super) server_start: Option<String>,
}

impl Options {
    pub(in crate::connect::postgres) fn validate(&self) -> Result<(), ConnectorError> {
        self.config.validate()?;
        self.selectors()?;
        self.exclusions()?;
        let is_valid = |name: &str| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains('\0');
        Err(ConnectorError::fatal(match (&self.slot, &self.publication) {
            _ if self.tables.is_empty() => "the source has no tables; list them in `tables`".into(),
            (Some(slot), _) if !is_valid(slot) || !slot.chars().all(is_plain) => format!(
                "{slot:?} is not the name of a slot; use 1 to {NAME_BYTES_MAX} lower-case letters, digits and underscores"
            ),
            (_, Some(name)) if !is_valid(name) => {
                format!("{name:?} is not the name of a publication; use 1 to {NAME_BYTES_MAX} bytes")
            }
            _ if !(Duration::from_secs(1)..=Duration::from_hours(24)).contains(&self.timeout) => {
                format!("the timeout is {:?}; use one from a second to a day", self.timeout)
            }
            _ => return Ok(()),
        }))
    }

    pub(in crate::connect::postgres) fn selectors(&self) -> Result<Vec<Selector>, ConnectorError> {
        self.tables.iter().map(|table| Selector::parse(table)).collect()
    }

    /// Returns the excluded columns, each with its table.
    pub(in crate::connect::postgres) fn exclusions(&self) -> Result<Vec<(TableName, String)>, ConnectorError> {
        self.excluded_columns.iter().map(|column| TableName::parse_column(column)).collect()
    }

    pub(in crate::connect::postgres) fn slot(&self, pipeline: &str) -> String {
        self.slot.clone().unwrap_or_else(|| default_slot(pipeline))
    }

    pub(in crate::connect::postgres) fn publication(&self, pipeline: &str) -> String {
        self.publication.clone().unwrap_or_else(|| self.slot(pipeline))
    }

    /// Connects to one of the URL's servers, if possible the one on which `slot` can be read. Also returns the options
    /// with which later connections reach that same server or fail. `is_expected` says that the slot should exist.
    pub(in crate::connect::postgres) fn choose_server(
        &self,
        slot: &str,
        is_expected: bool,
        context: Option<&Context>,
    ) -> Result<(Self, Connection), ConnectorError> {
        let query = "SELECT FROM pg_catalog.pg_replication_slots s WHERE slot_name = $1
                     AND NOT (pg_catalog.pg_is_in_recovery() AND pg_catalog.to_jsonb(s) @> '{\"synced\": true}')";
        let mut sql = Connection::open_preferring(&self.config, Mode::Sql, context, is_expected, &mut |sql| {
            sql.set_timeout(Some(self.timeout));
            Ok(!sql.query_with(query, &[slot])?.is_empty())
        })?;
        let server_start = Some(self.prepare(&mut sql)?);
        Ok((Self { config: sql.pin(&self.config), server_start, ..self.clone() }, sql))
    }

    /// Opens another connection to the chosen server.
    pub(super) fn connect(&self, mode: Mode, context: Option<&Context>) -> Result<Connection, ConnectorError> {
        let mut connection = Connection::open(&self.config, mode, context)?;
        // A proxy can lead one address to several servers.
        if Some(self.prepare(&mut connection)?) != self.server_start {
            return Err(ConnectorError::retry(format!(
                "PostgreSQL at {} has restarted, or that address leads to several servers; if this lasts, list them in the URL",
                self.config
            )));
        }
        Ok(connection)
    }

    /// Makes a connection's results independent of the settings of the role or the database. Returns the server's start time.
    fn prepare(&self, connection: &mut Connection) -> Result<String, ConnectorError> {
        connection.set_timeout(Some(self.timeout));
        // With `row_security` off, a policy that would hide rows raises an error.
        let rows = connection.query(&format!(
            "SET search_path = pg_catalog; SET row_security = off; SET jit = off; \
             SET default_transaction_isolation = 'read committed'; SET wal_sender_timeout = {}; \
             SELECT pg_postmaster_start_time()",
            self.timeout.as_millis()
        ))?;
        Ok(single(rows).text(0).into())
    }
}
