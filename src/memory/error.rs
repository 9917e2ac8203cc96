//! What a memory topic or queue refuses, and what a reader missed.

use std::fmt;

use crate::common::error::Error;
use crate::common::types::TopicName;
use crate::ring::multicast::{Refusal, Stop};

/// Why a memory topic or queue did not take a value.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// There is no room, and the policy or the deadline says not to wait.
    #[error(
        "the ring of {0} is full, and its oldest value is still to be read: reading on, or a larger capacity, lets senders go on"
    )]
    Full(TopicName),
    /// The topic or queue was closed.
    #[error("the ring of {0} is closed and takes no more values")]
    Closed(TopicName),
}

impl Refused {
    pub(super) fn new(refusal: Refusal, topic: &TopicName) -> Self {
        match refusal {
            Refusal::Full => Self::Full(topic.clone()),
            Refusal::Closed => Self::Closed(topic.clone()),
        }
    }

    /// There was no room.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full(_))
    }

    /// The topic was closed; nothing more will get in.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed(_))
    }
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Full(topic) => Self::TopicFull { topic: topic.as_str().into() },
            Refused::Closed(topic) => Self::TopicClosed { topic: topic.as_str().into() },
        }
    }
}

/// A value that was not sent, with the reason. `?` turns it into an [`Error`], and drops the value; into a boxed error
/// that is `Send + Sync`, or one of a crate that asks for that, it goes only where the value does: write
/// `.map_err(headwater::Error::from)?` for a queue of jobs.
#[derive(Clone, PartialEq, Eq)]
pub struct SendError<T> {
    /// The value.
    pub value: T,
    /// The reason.
    pub refused: Refused,
}

impl<T> SendError<T> {
    /// The value.
    pub fn into_inner(self) -> T {
        self.value
    }

    /// There was no room.
    pub fn is_full(&self) -> bool {
        self.refused.is_full()
    }

    /// The topic was closed; nothing more will get in.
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

/// Values of a slice that were not sent, with the reason. `?` turns it into an [`Error`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{sent} values of the slice were sent, the rest was not: {refused}")]
pub struct SendSliceError {
    /// How many were sent: the rest of the slice begins there.
    pub sent: usize,
    /// The reason.
    pub refused: Refused,
}

impl SendSliceError {
    pub(super) fn new(sent: usize, refused: Refused) -> Self {
        Self { sent, refused }
    }

    /// There was no room for the rest.
    pub fn is_full(&self) -> bool {
        self.refused.is_full()
    }

    /// The topic was closed; nothing more will get in.
    pub fn is_closed(&self) -> bool {
        self.refused.is_closed()
    }
}

impl From<SendSliceError> for Error {
    fn from(error: SendSliceError) -> Self {
        error.refused.into()
    }
}

/// So many values were dropped before this reader's group came to them. The next read goes on behind the gap.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{missed} values were dropped before this group read them")]
pub struct Lagged {
    /// How many, exactly. Each is told to one member of the group, once.
    pub missed: u64,
}

impl From<Lagged> for Error {
    fn from(lagged: Lagged) -> Self {
        Self::Lagged { missed: lagged.missed }
    }
}

/// Why there is no value. It does not name the topic: it is the end of a loop more often than a failure, and the
/// consumer that says it has the name. A loop is to know both, so there will not be a third.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecvError {
    /// The group missed some. It is no end: reading goes on behind the gap.
    #[error(transparent)]
    Lagged(#[from] Lagged),
    /// The topic or queue is closed, and this group has read all that was in it; no other member holds any of it.
    #[error("the ring is closed, and all of it was read")]
    Closed,
}

/// The answer of a reader, as an iterator or stream says it: the end is the end.
pub(super) fn item<T>(answer: Result<T, RecvError>) -> Option<Result<T, Lagged>> {
    match answer {
        Ok(value) => Some(Ok(value)),
        Err(RecvError::Lagged(lagged)) => Some(Err(lagged)),
        Err(RecvError::Closed) => None,
    }
}

impl RecvError {
    /// Nothing more will come.
    pub fn is_closed(&self) -> bool {
        matches!(self, Self::Closed)
    }
}

impl From<Stop> for RecvError {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Lagged(missed) => Self::Lagged(Lagged { missed }),
            Stop::Closed => Self::Closed,
        }
    }
}

impl From<RecvError> for Error {
    fn from(error: RecvError) -> Self {
        match error {
            RecvError::Lagged(lagged) => lagged.into(),
            RecvError::Closed => Self::Closed { what: "the ring that was read" },
        }
    }
}
