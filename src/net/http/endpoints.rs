//! The HTTP handler interface, and the monitoring endpoints `/metrics`, `/health`, `/live` and `/ready`.

use std::fmt;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::monitoring::NotReadyReason;
use crate::net::http::host_check::AllowedHosts;
use crate::net::http::{Request, Response};

/// Handles the requests of an HTTP listener, such as the monitoring endpoints or the dashboard.
pub(crate) trait HttpHandler: fmt::Debug + Send + Sync {
    /// Routes a request and builds its response. May block on disk I/O.
    fn handle(&self, broker: &Broker, caller: &Caller, request: &Request) -> Response;

    /// Returns how often the listener must call [`sample`](Self::sample), independently of requests. `None` disables
    /// sampling.
    fn interval(&self) -> Option<Duration> {
        None
    }

    /// Records the broker's current metrics, for handlers that keep a history.
    fn sample(&self, _broker: &Broker) {}
}

/// The HTTP handler for `/metrics`, `/health`, `/live` and `/ready`. It does no authentication.
#[derive(Debug)]
pub(crate) struct Monitoring {
    /// Allowed `Host` header values. Set for loopback listeners, to prevent DNS rebinding.
    pub(crate) allowed_hosts: Option<AllowedHosts>,
}

impl HttpHandler for Monitoring {
    fn handle(&self, broker: &Broker, _caller: &Caller, request: &Request) -> Response {
        if let Some(Err(rejection)) = self.allowed_hosts.as_ref().map(|names| names.check(request)) {
            return rejection;
        }
        match &*request.path {
            "/metrics" => match broker.snapshot() {
                Ok(snapshot) => Response::text("text/plain; version=0.0.4; charset=utf-8", snapshot.to_prometheus()),
                Err(error) => Response::failure(UNAVAILABLE, format!("{error}\n")),
            },
            // Responding at all proves that the process runs.
            "/health" => Response::text(PLAIN, "alive\n"),
            "/live" => live(broker),
            "/ready"
                if request.query == "ordered" && broker.cluster_observer().is_some_and(|node| node.lacks_peers()) =>
            {
                // An orchestrator that starts nodes one by one would never start the rest of the quorum.
                Response::text(PLAIN, "waiting for other nodes to start\n")
            }
            "/ready" => ready(broker),
            "/" => Response::text(PLAIN, "/metrics for Prometheus, /health, /live, /ready\n"),
            _ => Response::failure("404 Not Found", "not found; use /metrics, /health, /live or /ready\n"),
        }
    }
}

const PLAIN: &str = "text/plain; charset=utf-8";

const UNAVAILABLE: &str = "503 Service Unavailable";

/// Fails only if a restart helps. Waiting for a quorum, for disk space or for replicas does not count.
fn live(broker: &Broker) -> Response {
    let fenced = || broker.readiness_problems().ok()?.into_iter().find(|it| matches!(it, NotReadyReason::Fenced(_)));
    match broker.cluster_observer().and_then(|node| node.restart_reason()).or_else(|| Some(fenced()?.to_string())) {
        Some(reason) => Response::failure(UNAVAILABLE, format!("{reason}\n")),
        None => Response::text(PLAIN, "alive\n"),
    }
}

fn ready(broker: &Broker) -> Response {
    let reasons = match broker.readiness_problems() {
        Ok(reasons) => reasons.iter().map(|reason| format!("{reason}\n")).collect(),
        Err(error) => format!("{error}\n"),
    };
    if reasons.is_empty() { Response::text(PLAIN, "ready\n") } else { Response::failure(UNAVAILABLE, reasons) }
}
