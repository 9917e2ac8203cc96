//! The stored state of queues: its encoding in `state_record`, its rows in `stored_state`, its changelog in `state_store`,
//! and the copies of waiting jobs in `job_store`.

pub(crate) mod ranges;
pub(crate) mod paged_set;
pub(crate) mod endings;
pub(crate) mod dead_jobs;
pub(crate) mod job_ids;
pub(crate) mod offers;
pub(crate) mod parked;
pub(crate) mod failure;
pub(crate) mod state_record;
pub(crate) mod ack_file;
pub(crate) mod stored_state;
mod untracked;
mod used_up;
pub(crate) mod state_copy;
pub(crate) mod job_record;
pub(crate) mod job_store;
pub(crate) mod collection;
pub(crate) mod ack_log;
pub(crate) mod state_store;
pub(crate) mod worker_settings;
mod rewrite;
mod retirement;
