//! The HTTP handler interface, and the monitoring endpoints `/metrics`, `/health` and `/ready`.

use std::fmt;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::net::http::host_check::Names;
use crate::net::http::{Page, Request};

/// Handles the requests of an HTTP listener, such as the monitoring endpoints or the dashboard.
pub(crate) trait Pages: fmt::Debug + Send + Sync {
    /// Routes a request and builds its response. May block on disk I/O.
    fn page(&self, broker: &Broker, caller: &Caller, request: &Request) -> Page;

    /// Returns how often the listener must call [`sample`](Self::sample), independently of requests. `None` disables
    /// sampling.
    fn interval(&self) -> Option<Duration> {
        None
    }

    /// Records the broker's current metrics, for handlers that keep a history.
    fn look(&self, _broker: &Broker) {}
}

/// The handler for the monitoring endpoints. It does no authentication.
#[derive(Debug)]
pub(crate) struct Monitoring {
    /// Allowed `Host` header values. Set for loopback listeners, to prevent DNS rebinding.
    pub(crate) names: Option<Names>,
}

impl Pages for Monitoring {
    fn page(&self, broker: &Broker, _caller: &Caller, request: &Request) -> Page {
        if let Some(Err(refusal)) = self.names.as_ref().map(|names| names.check(request)) {
            return refusal;
        }
        match &*request.path {
            "/metrics" => match broker.snapshot() {
                Ok(snapshot) => Page::text("text/plain; version=0.0.4; charset=utf-8", snapshot.to_prometheus()),
                Err(error) => Page::failure(UNAVAILABLE, format!("{error}\n")),
            },
            // Responding at all proves liveness.
            "/health" => Page::text(PLAIN, "alive\n"),
            "/ready" => ready(broker),
            "/" => Page::text(PLAIN, "/metrics for Prometheus, /health, /ready\n"),
            _ => Page::failure("404 Not Found", "not found; use /metrics, /health or /ready\n"),
        }
    }
}

const PLAIN: &str = "text/plain; charset=utf-8";

const UNAVAILABLE: &str = "503 Service Unavailable";

fn ready(broker: &Broker) -> Page {
    let reasons = match broker.unready() {
        Ok(reasons) => reasons.iter().map(|reason| format!("{reason}\n")).collect(),
        Err(error) => format!("{error}\n"),
    };
    if reasons.is_empty() { Page::text(PLAIN, "ready\n") } else { Page::failure(UNAVAILABLE, reasons) }
}
