//! The statistics that a Kafka listener gives to monitoring.

use std::net::SocketAddr;

use crate::broker::auth::principal::Principal;
use crate::common::metrics::PortMetrics;

/// A port for Kafka's clients, as those see it who ask how it stands.
pub(crate) trait PortGauge: Send + Sync {
    /// `None` once it was closed.
    fn read(&self) -> Option<PortMetrics>;
    /// Who is connected, in no order.
    fn clients(&self) -> Vec<ClientSnapshot>;
}

/// A client that was connected to a port, in a [`PortSnapshot`](crate::PortSnapshot).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientSnapshot {
    /// What it called itself last; empty where it had not said. Anybody may say anything.
    #[doc(alias = "client.id")]
    pub client_id: String,
    /// Who it had proven to be, or `User:ANONYMOUS`.
    pub principal: Principal,
    /// Where it was.
    pub addr: SocketAddr,
}
