//! The errors of connectors, classified by what the runtime does next.

use std::fmt::Display;
use std::time::Duration;

use crate::common::error::Error;

/// An error of a [`Source`](crate::connect::Source) or [`Sink`](crate::connect::Sink). Its text is shown to the
/// operator, so it should say what to do, and must not contain a password.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectorError {
    /// The cause may go away. The runtime closes the connector, backs off, and opens it again at its last commit.
    #[error("{reason}")]
    Retry {
        /// The shortest pause that the other system has asked for.
        after: Option<Duration>,
        /// What failed.
        reason: String,
    },
    /// A record was rejected, and the pipeline has no dead-letter topic. Connectors pass this on from `reject`.
    #[error("{0}")]
    BadRecord(String),
    /// The setup is wrong, and someone must correct it. The pipeline fails and raises an alert. It opens the connector
    /// again every few seconds, and continues once the cause has gone.
    #[error("{0}")]
    Fatal(String),
    /// Data is missing. The pipeline fails and raises an alert, and does not try again: a later attempt might no longer
    /// notice the gap.
    #[error("{0}")]
    Gap(String),
}

impl ConnectorError {
    /// Returns a [`Retry`](Self::Retry) with the runtime's own backoff.
    pub fn retry(reason: impl Display) -> Self {
        Self::Retry { after: None, reason: reason.to_string() }
    }

    /// Returns a [`Fatal`](Self::Fatal).
    pub fn fatal(reason: impl Display) -> Self {
        Self::Fatal(reason.to_string())
    }

    /// Returns a [`Gap`](Self::Gap).
    pub fn gap(reason: impl Display) -> Self {
        Self::Gap(reason.to_string())
    }
}

impl From<Error> for ConnectorError {
    fn from(error: Error) -> Self {
        // A pipeline that starts again takes the ownership anew, and looks its topics up again.
        let is_stale =
            matches!(error, Error::ProducerFenced { .. } | Error::Evicted { .. } | Error::TopicDeleted { .. });
        if error.is_retriable() || error.is_closed() || is_stale { Self::retry(error) } else { Self::fatal(error) }
    }
}
