//! Argument types and option groups that several commands share.

pub(crate) mod units;
pub(crate) mod position;
pub(crate) mod offset;
pub(crate) mod isolation;
pub(crate) mod topic;
pub(crate) mod storage;
pub(crate) mod recovery;
pub(crate) mod cluster_security;
pub(crate) mod node;
pub(crate) mod rewrite;
