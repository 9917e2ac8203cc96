//! The settings of a listener that affect requests.

use std::sync::Arc;
use std::time::Duration;

use crate::net::http::endpoints::Pages;
use crate::net::security::sasl::Sasl;

/// What a port was opened with, as far as requests are concerned.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortSettings {
    pub(crate) advertised: Option<(String, u16)>,
    pub(crate) sasl: Option<Sasl>,
    pub(crate) limits: Limits,
    /// What is served there to browsers and monitoring; `None` where Kafka's clients are.
    pub(crate) pages: Option<Arc<dyn Pages>>,
}

/// What a request may ask for at most.
#[derive(Clone, Debug)]
pub(crate) struct Limits {
    /// Bytes of a request, and so of a batch in it. Kafka's `socket.request.max.bytes`.
    pub(crate) request_bytes: usize,
    /// Bytes of records in one answer to a fetch, but for a first batch that is larger. Kafka's `fetch.max.bytes`.
    pub(crate) fetch_bytes: usize,
    /// Bytes that the compressed batches of one request may come to, together. What one may come to is bounded besides.
    pub(crate) unpacked_bytes: usize,
    /// The longest that a request may wait for news.
    pub(crate) wait: Duration,
    /// Whether a topic may be asked to have more replicas than the one that there is: it gets one.
    pub(crate) any_replication_factor: bool,
    /// Kafka's `group.initial.rebalance.delay.ms`.
    pub(crate) initial_rebalance_delay: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request_bytes: 100 << 20,
            fetch_bytes: 55 << 20,
            unpacked_bytes: 512 << 20,
            wait: Duration::from_secs(5 * 60),
            any_replication_factor: false,
            initial_rebalance_delay: Duration::ZERO,
        }
    }
}
