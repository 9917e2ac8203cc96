//! Features through the public API, one module a noun: on real directories, in memory, and on a simulated machine
//! where a fault is needed.

mod support;

mod assignment;
mod backup;
mod broker;
mod closing;
mod codec;
mod compaction;
mod consumer;
mod damage;
mod fault;
mod group;
mod group_admin;
#[cfg(target_os = "linux")]
mod host;
mod idempotence;
mod keyed;
mod memory;
mod memory_close;
mod memory_drop;
mod memory_group;
mod memory_model;
mod memory_queue;
mod memory_support;
mod memory_task;
mod missing_files;
mod observe;
mod permission;
mod producer;
mod queue;
mod recovery;
mod regression;
mod retention;
mod retention_time;
mod segment;
mod skips;
mod subscription;
mod ticket;
mod timers;
mod topic;
