//! Outgoing TCP connections, for the Kafka client and the connectors. Every call blocks, and needs no async runtime.
//!
//! `socket` waits for the peer, `tcp` connects, and `config` and `tls` add TLS. `connection` has the reads and writes that end
//! when the caller stops. `x509` and `libpq` have PostgreSQL's rules for certificates.

#![expect(clippy::disallowed_types, reason = "these sockets go to other systems, which tests run for real")]
#![cfg_attr(
    not(all(feature = "cli", feature = "tls")),
    allow(dead_code, unused_imports, unreachable_pub, reason = "each feature uses another part")
)]

pub(crate) mod socket;
pub(crate) mod tcp;
pub(crate) mod config;
#[cfg(feature = "client-tls")]
pub(crate) mod tls;
#[cfg(all(feature = "client-tls", feature = "postgres"))]
pub(crate) mod x509;
#[cfg(all(feature = "client-tls", feature = "postgres"))]
pub(crate) mod libpq;
pub(crate) mod connection;
