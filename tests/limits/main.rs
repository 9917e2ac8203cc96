//! Every duration, size and count at zero and at its maximum, and what closed handles release.
//!
//! Each case runs in a process of its own. A panic on any thread or an abort then fails that case, and `/proc/self` shows
//! only its threads and files. `tests/tidy.rs` checks that every public setting has a row here.
#![cfg(target_os = "linux")]

mod process;
mod table;
mod workload;
mod broker;
mod clients;
mod network;
mod pipelines;
mod cli;
mod release;
