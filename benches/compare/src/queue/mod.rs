//! Workload O: durable work queues, whose jobs are taken and acked individually.

mod harness;
mod work;
pub(crate) mod plan;
mod headwater;
mod sqlite;
mod contender;

pub(crate) use contender::all;
pub(crate) use work::Cell;
