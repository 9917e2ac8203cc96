//! Integration tests of the public API, with one module per feature. They run on real directories, in memory, or on a
//! simulated file system if they need to inject a fault.

mod support;

mod added_partitions;
mod agreement;
mod assignment;
mod async_syncs;
mod atomic_batch;
#[cfg(unix)]
mod backlog;
mod backup;
mod broker;
mod channel;
mod channel_calls;
mod channel_limits;
mod channel_memory_first;
mod channel_memory_model;
mod channel_memory_reports;
mod channel_memory_stops;
mod channel_overflow;
mod channel_order;
mod closing;
mod codec;
mod compaction;
mod consumer;
mod damage;
mod dropped_batch;
mod fault;
mod first_drafts;
mod footprint;
mod group;
mod group_admin;
mod high_watermark;
#[cfg(target_os = "linux")]
mod host;
#[cfg(unix)]
mod moved_files;
mod idempotence;
mod keyed;
mod losses;
mod memory;
mod memory_close;
mod memory_drop;
mod memory_group;
mod memory_model;
mod memory_support;
mod memory_task;
mod missing_files;
mod observe;
mod open_frames;
mod own_fs;
mod permission;
mod platforms;
mod producer;
mod queue;
mod recovery;
mod regression;
mod retention;
mod retention_time;
mod scale;
mod segment;
mod service;
mod skips;
mod streaming;
mod subscription;
mod ticket;
mod timers;
mod topic;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod volumes;
mod waiting;
