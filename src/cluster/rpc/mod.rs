//! The links between the nodes of a cluster: requests and answers, whose bytes are others' business.
//!
//! [`Peers`] calls other nodes, [`serve`] answers them. A node has two connections to each other node that it calls, one
//! for each [`Lane`], so that a heartbeat never stands behind a megabyte. Nothing here knows what is talked about.
//!
//! **P-1** A call ends: with its answer, after its time, or when its connection breaks, which is noticed within
//! [`SILENCE_MAX`](frame::SILENCE_MAX) also where nobody says so.
//! **P-2** Where a call failed with `was_sent` false, the other side has not heard of it.
//! **P-3** What is held for others is bounded, and grows with what has come, never with what was announced.
//! **P-4** Time is the runtime's, and nothing is left to chance: with the same seed a simulated run is the same run.

pub(crate) mod transport;
mod security;
mod handshake;
mod frame;
mod connection;
mod client;
mod server;
#[cfg(test)]
pub(crate) mod turmoil;
#[cfg(test)]
mod tests;

pub(crate) use client::{Lane, Peers};
pub(crate) use connection::{CallError, Failure};
pub(crate) use handshake::{Hello, Refusal};
pub(crate) use security::PeerSecurity;
pub(crate) use server::{Caller, Limits, Service, serve};
