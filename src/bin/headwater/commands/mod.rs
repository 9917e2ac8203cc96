//! One module for each command.

pub(crate) mod cluster;
pub(crate) mod produce;
pub(crate) mod delete_records;
pub(crate) mod topics;
pub(crate) mod consume;
pub(crate) mod groups;
mod queue_request;
mod job;
pub(crate) mod queues;
pub(crate) mod transactions;
pub(crate) mod acls;
pub(crate) mod users;
pub(crate) mod quotas;
pub(crate) mod pipelines;
pub(crate) mod serve;
pub(crate) mod dump_verify;
pub(crate) mod import;
pub(crate) mod export;
pub(crate) mod backup;
pub(crate) mod perf;
pub(crate) mod man;
