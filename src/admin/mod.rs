//! The administration of consumer groups and queues, and the computation of their lag.
//!
//! - `job_log` counts and scans the records of a partition. `position` says where a group stands in it.
//! - `queues` is the operator's view of work queues. `queue_groups` has what the other modules need of that.
//! - `group_lag` and `group_members`: the lag and the members of any group, whether it is a queue or not.

pub(crate) mod outage;
pub(crate) mod job_log;
pub(crate) mod position;
pub(crate) mod group_members;
#[cfg(feature = "queues")]
pub(crate) mod queues;
#[cfg(feature = "queues")]
pub(crate) mod queue_groups;
#[cfg(not(feature = "queues"))]
pub(crate) mod no_queues;
pub(crate) mod group_lag;
pub(crate) mod groups;
mod groups_async;

#[cfg(not(feature = "queues"))]
pub(crate) use no_queues as queue_groups;
