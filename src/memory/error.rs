//! Errors from sending to and receiving from memory topics.

use std::fmt;

use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::ring::capacity::PushError;
use crate::ring::multicast::ReadError;

/// The reason why a memory topic rejected a value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendErrorKind {
    /// The topic is full, and the call could not wait or timed out.
    #[error("the ring buffer of {0} is full; retry after its consumers catch up, or increase its capacity")]
    Full(TopicName),
    /// The topic is closed.
    #[error("the ring buffer of {0} is closed and accepts no more values")]
    Closed(TopicName),
}

impl SendErrorKind {
    pub(super) fn new(rejection: PushError, topic: &TopicName) -> Self {
        match rejection {
            PushError::Full => Self::Full(topic.clone()),
            PushError::Closed => Self::Closed(topic.clone()),
        }
    }

    /// Returns whether the send failed because the topic was full.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full(_))
    }

    /// Returns whether the send failed because the topic is closed. All later sends will fail too.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed(_))
    }
}

impl From<SendErrorKind> for Error {
    fn from(refused: SendErrorKind) -> Self {
        match refused {
            SendErrorKind::Full(topic) => Self::TopicFull { topic: topic.as_str().into() },
            SendErrorKind::Closed(topic) => Self::TopicClosed { topic: topic.as_str().into() },
        }
    }
}

/// A failed send, with the unsent value and the reason.
///
/// `?` converts this into an [`Error`] and drops the value. Converting it into `Box<dyn Error + Send + Sync>` or a
/// similar type requires `T: Send + Sync`. For other values, such as boxed closures, write
/// `.map_err(headwater::Error::from)?`.
#[derive(Clone, PartialEq, Eq)]
pub struct SendError<T> {
    /// The value that was not sent.
    pub value: T,
    /// The reason why the value was rejected.
    pub refused: SendErrorKind,
}

impl<T> SendError<T> {
    /// Returns the value that was not sent.
    pub fn into_inner(self) -> T {
        self.value
    }

    /// Returns whether the send failed because the topic was full.
    pub fn is_full(&self) -> bool {
        self.refused.is_full()
    }

    /// Returns whether the send failed because the topic is closed. All later sends will fail too.
    pub fn is_closed(&self) -> bool {
        self.refused.is_closed()
    }
}

impl<T> fmt::Debug for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendError").field("refused", &self.refused).finish_non_exhaustive()
    }
}

impl<T> fmt::Display for SendError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.refused.fmt(f)
    }
}

impl<T> std::error::Error for SendError<T> {}

impl<T> From<SendError<T>> for Error {
    fn from(error: SendError<T>) -> Self {
        error.refused.into()
    }
}

/// A failed attempt to send a slice of values to a memory topic, with the number of values that were sent and
/// the reason. `?` converts it into an [`Error`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("sent only {sent} values of the slice: {refused}")]
pub struct SendSliceError {
    /// The number of values that were sent, which is also the index of the first unsent value.
    pub sent: usize,
    /// The reason why the remaining values were rejected.
    pub refused: SendErrorKind,
}

impl SendSliceError {
    pub(super) fn new(sent: usize, refused: SendErrorKind) -> Self {
        Self { sent, refused }
    }

    /// Returns whether the send stopped because the topic was full.
    pub fn is_full(&self) -> bool {
        self.refused.is_full()
    }

    /// Returns whether the send stopped because the topic is closed. All later sends will fail too.
    pub fn is_closed(&self) -> bool {
        self.refused.is_closed()
    }
}

impl From<SendSliceError> for Error {
    fn from(error: SendSliceError) -> Self {
        error.refused.into()
    }
}

/// A notice that a memory topic dropped values before the consumer's group read them. The next read continues after the
/// gap.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{missed} values were dropped before this group read them")]
pub struct Lagged {
    /// The exact number of missed values. Each missed value is reported once, to one member of the group.
    pub missed: u64,
}

impl From<Lagged> for Error {
    fn from(lagged: Lagged) -> Self {
        Self::Lagged { missed: lagged.missed }
    }
}

/// The reason why a consumer of a memory topic received no value.
///
/// The error does not name the topic, because it usually just ends a receive loop, and the consumer has the name. The
/// enum is exhaustive, so that such a loop can handle both cases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecvError {
    /// The group missed some values. This is not fatal: the next read continues after the gap.
    #[error(transparent)]
    Lagged(#[from] Lagged),
    /// The topic is closed, and the group has read all of its values, including those that other members had
    /// prefetched.
    #[error("the ring buffer is closed, and all of its values have been read")]
    Closed,
}

/// Converts a receive result into an iterator or stream item. `Closed` becomes `None`.
pub(super) fn item<T>(answer: Result<T, RecvError>) -> Option<Result<T, Lagged>> {
    match answer {
        Ok(value) => Some(Ok(value)),
        Err(RecvError::Lagged(lagged)) => Some(Err(lagged)),
        Err(RecvError::Closed) => None,
    }
}

impl RecvError {
    /// Returns whether the topic is closed and drained, so that no more values will arrive.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed)
    }
}

impl From<ReadError> for RecvError {
    #[inline]
    fn from(stop: ReadError) -> Self {
        match stop {
            ReadError::Lagged(missed) => Self::Lagged(Lagged { missed }),
            ReadError::Closed => Self::Closed,
        }
    }
}

impl From<RecvError> for Error {
    fn from(error: RecvError) -> Self {
        match error {
            RecvError::Lagged(lagged) => lagged.into(),
            RecvError::Closed => Self::Closed { what: "the ring buffer" },
        }
    }
}
