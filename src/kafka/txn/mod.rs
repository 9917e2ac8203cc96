//! The transaction coordinator and its stored state.

pub(crate) mod metadata;
pub(crate) mod state_store;
pub(crate) mod coordinator;
mod requests;
pub(crate) mod admission;
pub(crate) mod admin;
pub(crate) mod timer;
