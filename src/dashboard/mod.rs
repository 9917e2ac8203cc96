//! The live page: how a broker stands and what lies in its topics, for a person with a browser. With the feature
//! `dashboard`.
//!
//! What a browser loads lies in `page/` and is served as it is; it asks for figures again and again, and gets JSON.
//! - `guard`: which browsers' requests are answered; `question`: what stands behind the question mark.
//! - `history`: rates over the last minutes; `watch`: that, alerts, and how everything stands, looked at once for all.
//! - `topics`, `groups`, `records`, `overview`: the answers.

mod origin_check;
mod query;
mod history;
mod sampler;
mod topics;
mod groups;
mod records;
mod overview;

use std::net::ToSocketAddrs;
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::cluster::ClusterStatus;
use crate::cluster::node::Node;
use crate::common::error::{Error, Result};
use crate::dashboard::origin_check::Guard;
use crate::dashboard::query::Question;
use crate::dashboard::sampler::Watch;
use crate::net::http::endpoints::Pages;
use crate::net::http::{Page, Request};
use crate::server::{MetricsPort, PortBuilder};

/// What every answer says to the browser: to keep nothing, to run nothing that was not served here, to lend it to no
/// other page. So names and records stay text, whatever they hold.
const HEADERS: &str = "Cache-Control: no-store\r\n\
    Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'\r\n\
    Cross-Origin-Opener-Policy: same-origin\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Frame-Options: DENY\r\n";

/// What a browser loads, by its path.
const FILES: [(&str, &str, &str); 7] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
    ("/parts.js", SCRIPT, include_str!("page/parts.js")),
    ("/views.js", SCRIPT, include_str!("page/views.js")),
    ("/words.js", SCRIPT, include_str!("page/words.js")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";

impl Broker {
    /// Opens a port for browsers: a page with topics and their records, groups and how far they are behind, rates,
    /// alerts, and the cluster. It is live, and changes nothing. With the feature `dashboard`; see
    /// [`docs::operations`](crate::docs::operations).
    ///
    /// It shows records, so it is refused on addresses that other machines can reach, unless it is
    /// [set up](PortBuilder::dashboard) with TLS and logins.
    ///
    /// ```
    /// use headwater::Broker;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let page = broker.dashboard("127.0.0.1:0")?; // it is open until this is dropped
    /// println!("open http://{}/", page.addr());
    ///
    /// assert_eq!(broker.dashboard("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`listen`](Self::listen).
    pub fn dashboard(&self, address: impl ToSocketAddrs) -> Result<MetricsPort> {
        self.port().dashboard(address)
    }
}

impl PortBuilder {
    /// Opens it for browsers instead: see [`Broker::dashboard`]. With [`sasl`](Self::sasl) the browser asks for name and
    /// password, whatever mechanisms that names, so it needs [`tls`](Self::tls) as well. Who comes sees what the broker's
    /// ACLs let them `Describe` and `Read`.
    ///
    /// A page elsewhere could have a name of its own lead to this port and read it with its visitor's browser. So without
    /// TLS only requests to an address, to `localhost` or to the [`advertised`](Self::advertised) host are answered.
    ///
    /// # Errors
    /// As [`Broker::listen`].
    pub fn dashboard(mut self, address: impl ToSocketAddrs) -> Result<MetricsPort> {
        self.settings.sasl = self.settings.sasl.map(|sasl| sasl.and_plain());
        let pages = Dashboard {
            guard: Guard::new(self.encryption.is_on(), self.settings.advertised.as_ref()),
            // It holds nothing of the broker.
            node: self.broker.cluster().ok().and_then(|cluster| cluster.downgrade()),
            watch: Watch::new(&self.broker)?,
        };
        self.serve_pages(Arc::new(pages), address)
    }
}

/// The page of one port, and what it remembers.
#[derive(Debug)]
struct Dashboard {
    guard: Guard,
    /// `None` where the broker is alone.
    node: Option<Weak<Node>>,
    watch: Watch,
}

impl Pages for Dashboard {
    fn page(&self, broker: &Broker, caller: &Caller, request: &Request) -> Page {
        let page = self.guard.check(request).and_then(|()| {
            if let Some((_, kind, text)) = FILES.iter().find(|(path, ..)| *path == request.path) {
                return Ok(Page::text(kind, *text));
            }
            self.answer(&broker.for_caller(caller.clone()), request).map_err(|error| refusal(&error))
        });
        page.unwrap_or_else(|refusal| refusal).with_headers(HEADERS)
    }

    fn interval(&self) -> Option<Duration> {
        Some(history::STEP)
    }

    fn look(&self, broker: &Broker) {
        self.watch.look(broker);
    }
}

impl Dashboard {
    /// Answers a question in the name of the broker's caller.
    fn answer(&self, broker: &Broker, request: &Request) -> Result<Page> {
        let question = Question::new(&request.query);
        match &*request.path {
            "/api/overview" => self.overview(broker).map(|it| json(&it)),
            "/api/topics" => self.topics(broker, &question).map(|it| json(&it)),
            "/api/topic" => self.topic(broker, &question).map(|it| json(&it)),
            "/api/groups" => self.groups(broker, &question).map(|it| json(&it)),
            "/api/group" => self.group(broker, &question).map(|it| json(&it)),
            "/api/records" => records::list(broker, &question).map(|it| json(&it)),
            "/api/record" => records::one(broker, &question).map(|it| json(&it)),
            "/api/value" => records::value(broker, &question),
            _ => Ok(Page::failure(NOT_FOUND, "there is no such page; / is the one for people\n")),
        }
    }

    /// The cluster as this node knows it; `None` where the broker is alone.
    fn cluster(&self) -> Option<ClusterStatus> {
        Some(ClusterStatus::of(&*self.node.as_ref()?.upgrade()?))
    }
}

fn json(answer: &impl Serialize) -> Page {
    Page::text(JSON, serde_json::to_string(answer).expect("plain data with text for keys"))
}

const JSON: &str = "application/json";
const NOT_FOUND: &str = "404 Not Found";

/// An error, for the page to show.
fn refusal(error: &Error) -> Page {
    #[derive(Serialize)]
    struct Refusal {
        kind: &'static str,
        error: String,
    }
    let status = match error {
        Error::Denied { .. } => "403 Forbidden",
        Error::UnknownTopic { .. }
        | Error::UnknownPartition { .. }
        | Error::UnknownGroup { .. }
        | Error::TopicDeleted { .. }
        | Error::OffsetOutOfRange { .. } => NOT_FOUND,
        Error::InvalidName(_) | Error::InvalidConfig { .. } => "400 Bad Request",
        Error::Throttled { .. } | Error::NoQuota { .. } => "429 Too Many Requests",
        Error::Closed { .. } => "503 Service Unavailable",
        _ => "500 Internal Server Error",
    };
    let refusal = Refusal { kind: error.kind(), error: error.to_string() };
    json(&refusal).with_status(status)
}
