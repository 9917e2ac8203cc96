//! The read-only web UI, which shows a broker's status and the records in its topics. Requires the `dashboard` feature.
//!
//! The static files in `page/` are embedded and served unchanged. Their scripts poll the JSON endpoints under `/api/`.
//! - `origin_check` rejects cross-site requests, and `query` parses query strings.
//! - `sampler` collects alerts and caches metrics for all requests, and `history` keeps recent rates.
//! - `scan` reads one partition in either direction, and keeps the records that match a `search` as `record_json`.
//! - `topics`, `groups`, `browse`, `records`, `queues` and `overview` implement the endpoints.

#[cfg(feature = "network")]
mod cluster;
#[cfg(not(feature = "network"))]
mod no_cluster;
mod origin_check;
mod query;
mod history;
mod sampler;
mod topics;
mod groups;
mod record_json;
pub(crate) mod search;
mod scan;
mod browse;
mod records;
mod queues;
mod overview;

use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::broker::Broker;
use crate::broker::auth::caller::Caller;
use crate::common::error::{Error, Result};
use crate::dashboard::cluster::Cluster;
#[cfg(not(feature = "network"))]
use crate::dashboard::no_cluster as cluster;
use crate::dashboard::origin_check::OriginCheck;
use crate::dashboard::query::Query;
use crate::dashboard::queues::QueueCache;
use crate::dashboard::sampler::Sampler;
use crate::net::http::endpoints::HttpHandler;
use crate::net::http::{Request, Response};
use crate::server::{ListenerBuilder, MetricsListener};

/// The security headers of every response. They forbid caching, scripts from other origins, and embedding in other
/// pages, so that markup in names and records is never executed.
const HEADERS: &str = "Cache-Control: no-store\r\n\
    Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'\r\n\
    Cross-Origin-Opener-Policy: same-origin\r\n\
    Cross-Origin-Resource-Policy: same-origin\r\n\
    Referrer-Policy: no-referrer\r\n\
    X-Frame-Options: DENY\r\n";

/// The static files, as URL path, content type and contents.
const FILES: [(&str, &str, &str); 8] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
    ("/parts.js", SCRIPT, include_str!("page/parts.js")),
    ("/search.js", SCRIPT, include_str!("page/search.js")),
    ("/views.js", SCRIPT, include_str!("page/views.js")),
    ("/words.js", SCRIPT, include_str!("page/words.js")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

const SCRIPT: &str = "text/javascript; charset=utf-8";

impl Broker {
    /// Starts the web UI on `address`. The read-only page shows topics and their records, consumer groups and their
    /// lag, queues, rates, pipelines, alerts and the cluster, and refreshes itself. Requires the `dashboard` feature; see
    /// [`docs::operations`](crate::docs::operations).
    ///
    /// Because the page shows records, this method rejects non-loopback addresses. To serve other machines, configure
    /// TLS and authentication and call [`ListenerBuilder::dashboard`](crate::ListenerBuilder::dashboard).
    ///
    /// ```
    /// use headwater::Broker;
    /// # fn main() -> headwater::Result<()> {
    /// let broker = Broker::in_memory()?;
    /// let page = broker.dashboard("127.0.0.1:0")?; // serves until `page` is dropped
    /// println!("open http://{}/", page.addr());
    ///
    /// assert_eq!(broker.dashboard("0.0.0.0:0").unwrap_err().kind(), "invalid_config");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Permissions and limits
    ///
    /// ACLs apply, and an unauthenticated browser is `User:ANONYMOUS`. The UI needs `Describe` on the cluster, and
    /// shows only [what the ACLs let the user see](crate::docs::security#monitoring).
    /// Browsing records needs `Read` on the topic. A queue's page needs the permissions of `headwater queues describe`
    /// and `queues peek`, and shows the first 20 jobs in each state, which count against fetch quotas. The page loads
    /// no external resources. The listener samples the counters every 2 seconds, and opens the topics that it displays.
    ///
    /// # Browsing and searching
    ///
    /// The records view merges the partitions of a topic by timestamp, and pages in both directions from the newest
    /// records, an offset or a time. Each partition stays in offset order, so paging neither skips nor repeats a
    /// record, even if timestamps are equal or out of order. Records of open and aborted transactions are shown, as
    /// with `read_uncommitted`. One view has up to 1,024 partitions, and a wider topic is shown in ranges.
    ///
    /// A search finds records with an exact key, or with a UTF-8 text in the key, the value or a header, ignoring case.
    /// The stored bytes are searched, so JSON's `\u00fc` is not `ü`. *Hex* reads both terms as bytes, such as `00 ff`.
    /// A term has up to 1,024 bytes. There is no index: a search reads the topic, and counts against fetch quotas. It
    /// can be paused, and stops at 50 matches. *Older* or *Newer* continues it.
    ///
    /// The page calls `GET /api/browse`, which scripts can use too:
    ///
    /// ```text
    /// curl 'http://127.0.0.1:8080/api/browse?topic=orders&key=customer-7'
    /// ```
    ///
    /// | Parameter | Meaning |
    /// |---|---|
    /// | `topic`, `partition` | The topic, and a partition or a range such as `0-9`. The default is the first 1,024 |
    /// | `key`, `text`, `hex=1` | The search |
    /// | `limit` | The maximum number of records, from 1 to 200. The default is 50 |
    /// | `older_than`, `newer_than` | Continue from the cursor `from` or `to` of a response |
    /// | `from`, `before`, `time` | Start at or before this offset in each partition, or at this Unix time in ms |
    ///
    /// The response has `records`, oldest first and with the first 1 KiB of each field in base64, and the cursors
    /// `from` and `to`. `older`, `covered` and `newer` count the offsets before, in and after the page. `damage` lists
    /// corrupt ranges, and `unavailable` lists partitions that could not be read, whose records follow on a later page.
    ///
    /// A request reads at least one batch of each partition, and then about 12 MiB more, counted after decompression. A
    /// search also returns after about a second. A page can therefore be short or empty: continue until `older` or
    /// `newer` is 0.
    ///
    /// # Errors
    /// The same errors as [`listen`](Self::listen).
    pub fn dashboard(&self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.port().dashboard(address)
    }
}

impl ListenerBuilder {
    /// Starts the web UI on `address` with this builder's settings; see [`Broker::dashboard`].
    ///
    /// With [`sasl`](Self::sasl), the browser prompts for a user name and password (HTTP Basic authentication),
    /// whichever mechanisms are configured. The browser sends the password itself, so [`tls`](Self::tls) is required
    /// too. Each user sees only the resources that the ACLs allow them to `Describe` and `Read`.
    ///
    /// To prevent DNS rebinding, a listener without TLS accepts only requests whose `Host` header is an IP address,
    /// `localhost` or the [`advertised`](Self::advertised) host.
    ///
    /// # Errors
    /// The same errors as [`Broker::listen`].
    pub fn dashboard(mut self, address: impl ToSocketAddrs) -> Result<MetricsListener> {
        self.settings.sasl = self.settings.sasl.map(|sasl| sasl.and_plain());
        let pages = Dashboard {
            origin_check: OriginCheck::new(self.encryption.is_on(), self.settings.advertised.as_ref()),
            // A weak reference, so that the web UI does not keep the broker alive.
            cluster: Cluster::of(&self.broker),
            sampler: Sampler::new(&self.broker)?,
            queue_cache: QueueCache::default(),
        };
        self.serve_http(Arc::new(pages), address)
    }
}

/// The HTTP handler and state of one web UI listener.
#[derive(Debug)]
struct Dashboard {
    origin_check: OriginCheck,
    /// The cluster node that this broker runs as, or `None` for a standalone broker.
    cluster: Cluster,
    sampler: Sampler,
    queue_cache: QueueCache,
}

impl HttpHandler for Dashboard {
    fn handle(&self, broker: &Broker, caller: &Caller, request: &Request) -> Response {
        let page = self.origin_check.check(request).and_then(|()| {
            if let Some((_, kind, text)) = FILES.iter().find(|(path, ..)| *path == request.path) {
                return Ok(Response::text(kind, *text));
            }
            self.handle_api(&broker.for_caller(caller.clone()), request).map_err(|error| error_response(&error))
        });
        page.unwrap_or_else(|rejection| rejection).with_headers(HEADERS)
    }

    fn interval(&self) -> Option<Duration> {
        Some(history::STEP)
    }

    fn sample(&self, broker: &Broker) {
        self.sampler.sample(broker);
    }
}

impl Dashboard {
    /// Routes a request to the web UI's JSON endpoints under `/api/`. `broker` must act as the authenticated user, so
    /// that the user's ACLs apply.
    fn handle_api(&self, broker: &Broker, request: &Request) -> Result<Response> {
        let query = Query::new(&request.query);
        match &*request.path {
            "/api/overview" => self.overview(broker).map(|it| json(&it)),
            "/api/health" => overview::health(broker).map(|it| json(&it)),
            "/api/topics" => self.topics(broker, &query).map(|it| json(&it)),
            "/api/topic" => self.topic(broker, &query).map(|it| json(&it)),
            "/api/groups" => self.groups(broker, &query).map(|it| json(&it)),
            "/api/group" => self.group(broker, &query).map(|it| json(&it)),
            "/api/queues" => self.queues(broker, &query).map(|it| json(&it)),
            "/api/queue" => self.queue(broker, &query).map(|it| json(&it)),
            "/api/jobs" => self.jobs(broker, &query).map(|it| json(&it)),
            "/api/browse" => browse::browse(broker, &query).map(|it| json(&it)),
            "/api/records" => records::list(broker, &query).map(|it| json(&it)),
            "/api/record" => records::one(broker, &query).map(|it| json(&it)),
            "/api/value" => records::value(broker, &query),
            _ => Ok(Response::failure(NOT_FOUND, "no such page; the web UI is at /\n")),
        }
    }
}

fn json(answer: &impl Serialize) -> Response {
    Response::text(JSON, serde_json::to_string(answer).expect("API responses always serialize to JSON"))
}

const JSON: &str = "application/json";
const NOT_FOUND: &str = "404 Not Found";

/// Converts an error to a JSON response with a matching HTTP status.
fn error_response(error: &Error) -> Response {
    #[derive(Serialize)]
    struct ErrorBody {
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
    let rejection = ErrorBody { kind: error.kind(), error: error.to_string() };
    json(&rejection).with_status(status)
}
