//! A queue in another process: the interface of its connection, and the state behind its handles.

pub(crate) mod call;
mod takes;
pub(crate) mod handle;
