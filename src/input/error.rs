//! The error of the input layer.

use std::fmt::Display;
use std::io;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The source failed to deliver its bytes.
    #[error(transparent)]
    Io(io::Error),
    /// The content is malformed, ambiguous or over a limit.
    #[error("{}{message}", line.map(|line| format!("line {line}: ")).unwrap_or_default())]
    Invalid {
        /// The line of the file or the row of the sheet, counted from 1. `None` if the fault has no single place.
        line: Option<u64>,
        /// The cause, and then the remedy.
        message: String,
    },
    /// An option is invalid, or names something that the file does not have.
    #[error("{0}")]
    Usage(String),
}

impl InputError {
    /// Returns the error for a fault in `line`, counted from 1.
    pub fn at(line: u64, message: impl Display) -> Self {
        Self::Invalid { line: Some(line), message: message.to_string() }
    }

    /// Returns the error for a fault that has no single place.
    pub fn invalid(message: impl Display) -> Self {
        Self::Invalid { line: None, message: message.to_string() }
    }

    /// Adds `line` to an error about content that has no place yet.
    #[must_use]
    pub(crate) fn or_at(self, line: u64) -> Self {
        match self {
            Self::Invalid { line: None, message } => Self::Invalid { line: Some(line), message },
            other => other,
        }
    }
}

/// Recovers an `InputError` that passed through a [`Read`](io::Read) adapter.
impl From<io::Error> for InputError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Io)
    }
}

/// Lets a [`Read`](io::Read) adapter fail with an `InputError`.
impl From<InputError> for io::Error {
    fn from(error: InputError) -> Self {
        match error {
            InputError::Io(error) => error,
            other => Self::new(io::ErrorKind::InvalidData, other),
        }
    }
}
