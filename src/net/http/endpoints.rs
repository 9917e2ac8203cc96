//! Pages at ports of their own: for monitoring, figures for Prometheus, and whether the broker lives and is ready.

use std::fmt;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::net::http::host_check::Names;
use crate::net::http::{Page, Request};

/// What a port answers that is for browsers and monitoring, and not for Kafka's clients.
pub(crate) trait Pages: fmt::Debug + Send + Sync {
    /// Finds the page that somebody asks for, and makes it. It may wait for the disk.
    fn page(&self, broker: &Broker, caller: &Caller, request: &Request) -> Page;

    /// How often they have to [look](Self::look), for as long as the port is open, whoever asks for a page.
    fn interval(&self) -> Option<Duration> {
        None
    }

    /// Notes how the broker stands at this moment.
    fn look(&self, _broker: &Broker) {}
}

/// The pages for monitoring. Whoever reaches them may see them.
#[derive(Debug)]
pub(crate) struct Monitoring {
    /// By which they are asked for, where only this machine reaches them: so no page elsewhere reads them.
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
            // Whoever answers lives.
            "/health" => Page::text(PLAIN, "alive\n"),
            "/ready" => ready(broker),
            "/" => Page::text(PLAIN, "/metrics for Prometheus, /health, /ready\n"),
            _ => Page::failure("404 Not Found", "there are /metrics, /health and /ready\n"),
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
