//! Node-to-node RPC: multiplexed requests and responses with opaque payloads.
//!
//! [`RpcClient`] sends requests and [`serve`] handles them. A client opens one connection per [`Lane`] to each node, so
//! that a heartbeat never waits behind a large request. `transport` abstracts the sockets, `security` adds TLS,
//! `handshake` and `frame` define the wire format, and `connection` tracks the calls in flight.
//!
//! - **RPC-1** Every call ends: with a response, a timeout or a broken connection. A broken connection is detected
//!   within [`SILENCE_MAX`](frame::SILENCE_MAX), even if TCP reports nothing.
//! - **RPC-2** If a call fails with `was_sent` false, the server has not received the request.
//! - **RPC-3** The memory held for a peer is bounded, and grows with the bytes received, never with a declared length.
//! - **RPC-4** All timers use the runtime's clock and nothing is random, so a simulation with the same seed repeats
//!   exactly.
//! - **RPC-5** The handshake names the peer by its advertised address. If that is not the dialled one, a name may have
//!   been resolved too early, so new calls soon get a new connection.
//!
//! `relay` sends calls through a third node while the direct link is broken.

pub(crate) mod transport;
mod security;
mod handshake;
mod frame;
mod connection;
pub(crate) mod relay;
mod client;
mod server;
#[cfg(test)]
pub(crate) mod turmoil;
#[cfg(test)]
mod tests;

pub(crate) use client::RpcClient;
pub(crate) use connection::{CallError, Failure, Lane};
pub(crate) use handshake::{HandshakeError, Hello};
pub(crate) use security::PeerSecurity;
pub(crate) use server::{Caller, Limits, Service, serve};
