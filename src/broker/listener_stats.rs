//! The statistics that a Kafka listener gives to monitoring.

use std::net::SocketAddr;

use crate::broker::auth::principal::Principal;
use crate::common::metrics::ListenerMetrics;

/// Source of a Kafka listener's metrics and client list.
pub(crate) trait ListenerStats: Send + Sync {
    /// Returns the listener's metrics, or `None` if the listener is closed.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn read(&self) -> Option<ListenerMetrics>;
    /// Returns the connected clients, in no particular order.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    fn clients(&self) -> Vec<ClientSnapshot>;
}

/// A client that was connected to a listener when a [`ListenerSnapshot`](crate::ListenerSnapshot) was taken.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientSnapshot {
    /// The client ID of the client's latest request, or empty if it sent none. The client chooses it, and it is not
    /// verified.
    #[doc(alias = "client.id")]
    pub client_id: String,
    /// The authenticated principal, or `User:ANONYMOUS`.
    pub principal: Principal,
    /// The client's network address.
    pub addr: SocketAddr,
}
