//! Errors from sending to and receiving from a channel.

use std::fmt;

use crate::common::error::Error;

/// A failed send, with its value.
#[derive(Clone, thiserror::Error)]
pub enum SendError<T> {
    /// The channel is full, and the call could not wait or has timed out. The value was not sent.
    #[error("the channel is full; retry after its receivers catch up")]
    Full(T),
    /// The receivers of a memory channel are gone or have closed it, the broker is closed, or a [stop](super::ChannelBuilder::until) has ended
    /// the wait for room. The value was not sent.
    #[error("the channel is closed and accepts no more values")]
    Closed(T),
    /// A durable channel has rejected the value, for example because it is too large, or the disk budget is used up. The value was not sent.
    #[error("{1}")]
    Rejected(T, Box<Error>),
    /// A durable channel may or may not have stored the value, for example after a timeout or a failed fsync. Sending it again
    /// can deliver it twice.
    #[error("the value may or may not have been sent: {1}")]
    Unconfirmed(T, Box<Error>),
}

impl<T> SendError<T> {
    /// Returns the value.
    pub fn into_inner(self) -> T {
        match self {
            Self::Full(value) | Self::Closed(value) | Self::Rejected(value, _) | Self::Unconfirmed(value, _) => value,
        }
    }

    /// Replaces the value. `anyhow` needs an error that is `Sync`, so use `map(drop)` if the value is not.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> SendError<U> {
        match self {
            Self::Full(value) => SendError::Full(f(value)),
            Self::Closed(value) => SendError::Closed(f(value)),
            Self::Rejected(value, error) => SendError::Rejected(f(value), error),
            Self::Unconfirmed(value, error) => SendError::Unconfirmed(f(value), error),
        }
    }
}

impl<T> fmt::Debug for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full(_) => f.write_str("Full(..)"),
            Self::Closed(_) => f.write_str("Closed(..)"),
            Self::Rejected(_, error) => write!(f, "Rejected(.., {error:?})"),
            Self::Unconfirmed(_, error) => write!(f, "Unconfirmed(.., {error:?})"),
        }
    }
}

impl<T> From<SendError<T>> for Error {
    fn from(error: SendError<T>) -> Self {
        match error {
            SendError::Full(_) => Self::TopicFull { topic: "the channel".into() },
            SendError::Closed(_) => Self::Closed { what: "the channel" },
            SendError::Rejected(_, error) | SendError::Unconfirmed(_, error) => *error,
        }
    }
}

/// The reason why a receiver got no value.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RecvError {
    /// A memory channel is empty and its senders are gone or it was closed. Or a durable one was closed or
    /// [stopped](super::ChannelBuilder::until), or its broker closed.
    #[error("the channel is closed")]
    Closed,
    /// A durable channel cannot deliver the next value, which stays in the channel. Or it cannot decode that value, which is then
    /// kept as a dead one. Later calls can succeed.
    #[error(transparent)]
    Failed(Box<Error>),
}

impl From<RecvError> for Error {
    fn from(error: RecvError) -> Self {
        match error {
            RecvError::Closed => Self::Closed { what: "the channel" },
            RecvError::Failed(error) => *error,
        }
    }
}
