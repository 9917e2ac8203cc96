//! The operator's view of work queues: their lag, their jobs and their workers.
//!
//! The figures come from a queue's stored state and its topics, so they are the same whether the queue is open, closed or
//! open on another node. Only the running jobs and the workers need the open queue.
//!
//! - `state`: finds a queue's stored state.
//! - `backlog`: the topics of a queue, and its unfinished jobs in each partition. `lag` reports their number and age.
//!   `duplicates` finds the unread records that are not jobs, because another job has their ID.
//! - `messages`: the operator's commands and their replies. `view` describes a queue, and lists its jobs in a `sample`.
//! - `peek` lists the jobs of a queue on a broker. `local` runs commands on a broker, and `directory` on the files of a data directory.

pub(crate) mod state;
mod duplicates;
pub(crate) mod backlog;
pub(crate) mod lag;
pub(crate) mod messages;
mod sample;
mod view;
mod peek;
mod pause;
#[cfg(feature = "listener")]
pub(crate) mod local;
#[cfg(feature = "cli")]
pub(crate) mod directory;
