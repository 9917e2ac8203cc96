//! The limit and the error that all bounded rings share.

/// The most values that a ring can hold.
pub(crate) const CAPACITY_MAX: usize = 1 << 30;

/// The reason why a ring rejected a value or a new writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PushError {
    Full,
    Closed,
}
