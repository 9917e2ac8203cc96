//! What the SQL sinks share: records parsed into rows and change events, and the quoting of names.
//!
//! The parsers borrow from the record. Each returns the reason for a bad record as its error, ready for
//! [`Context::reject`](crate::connect::Context::reject).

pub(crate) mod identifier;
pub(crate) mod row;
pub(crate) mod columns;
pub(crate) mod event;
pub(crate) mod naming;
pub(crate) mod entry;
