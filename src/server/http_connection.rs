//! Serves one HTTP connection, for metrics and the web UI.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::broker::auth::caller::Caller;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::context::server_state::ServerState;
use crate::kafka::handlers::sasl;
use crate::net::http::endpoints::HttpHandler;
use crate::net::http::{self, Request, Response};
use crate::net::stream::Stream;
use crate::net::task::unless;
use crate::server::connection::{CloseReason, send, shutdown_signal};
use crate::server::listener_state::{ConnectionPermit, ListenerState, count};
use crate::server::memory_pool::BUFFER_FREE;
use crate::server::memory_pool::HTTP_RESPONSE_BYTES;
use crate::wire::protocol::wire::Pieces;

/// Response header that makes a browser prompt for a user name and password.
const ASK_LOGIN: &str = "WWW-Authenticate: Basic realm=\"Headwater\", charset=\"UTF-8\"\r\n";

/// Reads one HTTP request and writes the response.
pub(super) async fn serve_http(
    stream: &mut Stream<'_>,
    peer: &Arc<ConnectionState>,
    listener: &ListenerState,
    pages: &dyn HttpHandler,
) -> Result<(), CloseReason> {
    let mut come = Vec::new();
    let mut shut = listener.is_shut.subscribe();
    let late = Instant::now() + listener.limits.frame_timeout;
    let request = loop {
        match http::read(&come) {
            Ok(Some(request)) => break request,
            Ok(None) => {}
            Err(page) => return send_bytes(stream, page.to_bytes(None), listener).await,
        }
        match unless(shutdown_signal(&mut shut), unless(sleep_until(late), stream.read_buf(&mut come))).await {
            None | Some(Some(Ok(0))) => return Ok(()),
            Some(read) => read.ok_or(CloseReason::Late)??,
        };
    };
    count(&listener.counts.requests);
    let Some(served) = listener.server.upgrade() else { return Ok(()) };
    let bytes = match log_in(&served, peer, listener, &request).await {
        Some(caller) => {
            // Limit concurrent HTTP handlers, because Kafka requests need the same blocking threads.
            let _place = listener.http_permits.acquire().await;
            served.blocking(|| pages.handle(served.broker(), &caller, &request).to_bytes(Some(&request))).await
        }
        None => {
            count(&listener.counts.denied);
            let untrusted =
                Response::failure("401 Unauthorized", "authentication required; log in as a user of the broker\n");
            untrusted.with_headers(ASK_LOGIN).to_bytes(Some(&request))
        }
    };
    // Release the broker before writing, so that a slow client cannot keep the data directory locked.
    drop(served);
    // A response larger than the whole HTTP memory budget reserves all of it.
    let wanted = if bytes.len() > BUFFER_FREE { bytes.len().min(HTTP_RESPONSE_BYTES) >> 10 } else { 0 };
    let reserved = u32::try_from(wanted).ok().and_then(|kib| listener.memory.http.try_acquire_many(kib).ok());
    match &reserved {
        Some(_) => send_bytes(stream, bytes, listener).await,
        None => {
            drop(bytes);
            let busy = Response::failure(
                "503 Service Unavailable",
                "the memory for HTTP responses is in use; try again later\n",
            );
            send_bytes(stream, busy.to_bytes(Some(&request)), listener).await
        }
    }
}

/// Authenticates an HTTP request and returns its caller. If the listener requires a login, each request must carry
/// Basic credentials. Returns `None` if they are missing or wrong.
async fn log_in(
    served: &Arc<ServerState>,
    peer: &Arc<ConnectionState>,
    listener: &ListenerState,
    request: &Request,
) -> Option<Caller> {
    let session =
        || RequestContext::new(Arc::clone(served), Arc::clone(&listener.settings), Arc::clone(peer), "".into());
    if !peer.is_known() && !sasl::log_in_plainly(&session(), &request.plain_login()?).await {
        return None;
    }
    let session = session();
    // A node without a quorum may have missed the user's removal. Stale ACLs deny everything, but a custom authorizer does not.
    let is_in_doubt = session.is_auth_stale() && session.registry().context().guard.has_authorizer();
    (!is_in_doubt || session.sasl().is_none()).then(|| session.caller().clone())
}

/// Calls `sample` on the HTTP handler `pages` every `interval`, so that it can record a history of the broker's
/// metrics. Runs until the listener that issued the permit `place` shuts down.
pub(super) async fn sample_periodically(place: ConnectionPermit, pages: Arc<dyn HttpHandler>, interval: Duration) {
    let mut shut = place.listener.is_shut.subscribe();
    while let Some(served) = place.listener.server.upgrade() {
        served.blocking(|| pages.sample(served.broker())).await;
        drop(served);
        if unless(shutdown_signal(&mut shut), sleep(interval)).await.is_none() {
            return;
        }
    }
}

async fn send_bytes(stream: &mut Stream<'_>, bytes: Vec<u8>, listener: &ListenerState) -> Result<(), CloseReason> {
    let mut answer = Pieces::default();
    answer.push(Arc::new(bytes));
    send(stream, answer, listener.limits.idle_timeout).await
}
