//! Errors of a PostgreSQL connection, and their classification by SQLSTATE.
//!
//! The codes are those of appendix A of PostgreSQL's manual.

use std::fmt;

use crate::connect::postgres::quote::identifier;
use crate::connect::runtime::error::ConnectorError;

/// The SQLSTATE of a wait for a lock that has taken too long.
pub(super) const LOCK_NOT_AVAILABLE: &str = "55P03";
pub(super) const DATATYPE_MISMATCH: &str = "42804";

/// The failure of a connection or of a statement.
#[derive(Debug)]
pub(super) enum PostgresError {
    /// An `ErrorResponse`. Unless it ends the session, the connection remains usable.
    Server { code: String, message: String, detail: Option<String>, routine: String, constraint: Option<String> },
    /// Any other failure. The connection must be dropped.
    Client(ConnectorError),
}

impl PostgresError {
    /// Parses the body of an `ErrorResponse`. Before authentication its text may be in any encoding.
    pub(super) fn from_response(body: &[u8]) -> Self {
        let field = |tag: u8| {
            let text = body.split(|&byte| byte == 0).find_map(|field| field.strip_prefix(&[tag]))?;
            Some(String::from_utf8_lossy(text).into_owned())
        };
        Self::Server {
            code: field(b'C').unwrap_or_default(),
            message: field(b'M').unwrap_or_default(),
            detail: field(b'D'),
            routine: field(b'R').unwrap_or_default(),
            constraint: field(b's')
                .zip(field(b'n'))
                .map(|(schema, name)| format!("{}.{}", identifier(&schema), identifier(&name))),
        }
    }

    /// Returns the error for bytes that do not follow the protocol.
    pub(super) fn protocol(what: impl fmt::Display) -> Self {
        ConnectorError::fatal(format!("the server sent {what}; check that the URL names a PostgreSQL server")).into()
    }

    /// Returns the SQLSTATE, or an empty string if the error is not the server's.
    pub(super) fn code(&self) -> &str {
        match self {
            Self::Server { code, .. } => code,
            Self::Client(_) => "",
        }
    }

    /// Returns the quoted name of the violated constraint, with its schema.
    pub(super) fn constraint(&self) -> Option<&str> {
        match self {
            Self::Server { constraint, .. } => constraint.as_deref(),
            Self::Client(_) => None,
        }
    }

    /// Returns the name of the server's function that raised the error. Some SQLSTATEs have several meanings.
    fn routine(&self) -> &str {
        match self {
            Self::Server { routine, .. } => routine,
            Self::Client(_) => "",
        }
    }

    /// Returns the class of the SQLSTATE: its first two characters.
    fn class(&self) -> &str {
        self.code().get(..2).unwrap_or_default()
    }

    /// Returns whether the same request may succeed later without a change to the setup.
    pub(super) fn is_transient(&self) -> bool {
        // The connection, a rolled back transaction, resources such as disk space, an operator's action, and I/O.
        matches!(self.class(), "08" | "40" | "53" | "57" | "58")
            // Read-only (as during a failover), idle or running for too long, an object in use, and a lock timeout.
            || matches!(self.code(), "25006" | "25P03" | "25P04" | "55006" | LOCK_NOT_AVAILABLE)
            // An internal error, which is also how poolers and hosted servers report an outage.
            || self.code() == "XX000"
            // The server waits for a vacuum, because its transaction IDs would wrap around.
            || matches!(self.routine(), "GetNewTransactionId" | "GetNewMultiXactId")
            || matches!(self, Self::Client(ConnectorError::Retry { .. }))
    }

    /// Returns whether a statement that writes one row has failed because of the row's values.
    pub(super) fn is_caused_by_row(&self) -> bool {
        // Invalid data, a constraint, and a view's check option.
        (matches!(self.class(), "22" | "23" | "44")
            // A row or index entry that is too large, a value that is nested too deeply, and a trigger's `RAISE`.
            || matches!(self.code(), "54000" | "54001" | "P0001"))
            // An exhausted sequence or a missing partition would refuse every row from now on.
            && self.code() != "2200H"
            && self.routine() != "ExecFindPartition"
            && !self.is_transient()
    }

    /// Returns whether a foreign key has refused a statement. From version 18 on, `RESTRICT` has a code of its own.
    pub(super) fn violates_foreign_key(&self) -> bool {
        matches!(self.code(), "23001" | "23503")
    }

    /// Describes the error without the values of a row. Use it for causes that are stored in `headwater_tables`,
    /// whose readers may not be allowed to see that row.
    pub(super) fn without_row(&self) -> String {
        /// The quotation marks of the server's languages.
        const QUOTES: [char; 7] = ['"', '«', '»', '„', '“', '”', '\''];
        match self {
            Self::Server { code, .. } if code == "P0001" => {
                format!("a trigger has raised an exception, which the server's log has (SQLSTATE {code})")
            }
            // The message about invalid data quotes the value, whereas that about a constraint quotes names.
            Self::Server { code, message, .. }
                if self.class() == "22" && self.is_caused_by_row() && message.contains(QUOTES) =>
            {
                let before = message.split(QUOTES).next().unwrap_or_default();
                let after = message.rsplit(QUOTES).next().unwrap_or_default();
                format!("{before}…{after} (SQLSTATE {code})")
            }
            Self::Server { code, message, .. } if self.is_caused_by_row() => format!("{message} (SQLSTATE {code})"),
            _ => self.to_string(),
        }
    }

    /// Returns what the operator can do about the error.
    fn advice(&self) -> Option<&'static str> {
        Some(match self.code() {
            "28P01" => "check the user and the password",
            "28000" => "check the user, the URL's sslmode and the server's pg_hba.conf",
            "3D000" => "create the database, or correct the URL",
            "42501" if self.routine().starts_with("set_config_option") => {
                "run GRANT SET ON PARAMETER session_replication_role TO the sink's user; `replica_role` and `schema_from` need it"
            }
            // A role may not replicate or connect, which its own message says.
            "42501" if self.routine() == "InitPostgres" => return None,
            "42501" => {
                "grant the privilege to the pipeline's user; a new schema needs CREATE on the database, and a new table CREATE on its schema"
            }
            "25006" => "the pipeline waits until the database accepts writes; check that the URL names the primary",
            "23514" if self.routine() == "ExecFindPartition" => "create that partition, or a default one",
            "53100" => "free disk space on the server",
            _ => return None,
        })
    }
}

impl fmt::Display for PostgresError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server { code, message, detail: None, .. } => write!(f, "{message} (SQLSTATE {code})"),
            Self::Server { code, message, detail: Some(detail), .. } => {
                write!(f, "{message} (SQLSTATE {code}: {detail})")
            }
            Self::Client(error) => error.fmt(f),
        }
    }
}

impl From<ConnectorError> for PostgresError {
    fn from(error: ConnectorError) -> Self {
        Self::Client(error)
    }
}

impl From<PostgresError> for ConnectorError {
    fn from(error: PostgresError) -> Self {
        if let PostgresError::Client(error) = error {
            return error;
        }
        let advice = error.advice().map(|advice| format!("; {advice}")).unwrap_or_default();
        let text = format!("PostgreSQL: {error}{advice}");
        if error.is_transient() { Self::retry(text) } else { Self::fatal(text) }
    }
}
