//! Serves one HTTP connection, for metrics and the web UI.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::broker::auth::caller::Caller;
use crate::kafka::context::Session;
use crate::kafka::context::connection_state::Peer;
use crate::kafka::context::server_state::Served;
use crate::kafka::handlers::sasl;
use crate::kafka::protocol::wire::Pieces;
use crate::net::http::endpoints::Pages;
use crate::net::http::{self, Page, Request};
use crate::net::stream::Stream;
use crate::net::task::unless;
use crate::server::accept::until_true;
use crate::server::connection::{End, send};
use crate::server::kafka_connection::BUFFER_FREE;
use crate::server::listener_state::{Door, Place, count};
use crate::server::memory_pool::PAGES_BYTES;

/// What a browser answers with a window for name and password.
const ASK_LOGIN: &str = "WWW-Authenticate: Basic realm=\"Headwater\", charset=\"UTF-8\"\r\n";

/// Answers one request for a page.
pub(super) async fn serve_page(
    stream: &mut Stream<'_>,
    peer: &Arc<Peer>,
    door: &Door,
    pages: &dyn Pages,
) -> Result<(), End> {
    let mut come = Vec::new();
    let mut shut = door.is_shut.subscribe();
    let late = Instant::now() + door.caps.frame_timeout;
    let request = loop {
        match http::read(&come) {
            Ok(Some(request)) => break request,
            Ok(None) => {}
            Err(page) => return send_bytes(stream, page.to_bytes(None), door).await,
        }
        match unless(until_true(&mut shut), unless(sleep_until(late), stream.read_buf(&mut come))).await {
            None | Some(Some(Ok(0))) => return Ok(()),
            Some(read) => read.ok_or(End::Late)??,
        };
    };
    count(&door.counts.requests);
    let Some(served) = door.served.upgrade() else { return Ok(()) };
    let bytes = match log_in(&served, peer, door, &request).await {
        Some(caller) => {
            // Kafka's clients wait for the same places.
            let _place = door.making.acquire().await;
            served.blocking(|| pages.page(served.broker(), &caller, &request).to_bytes(Some(&request))).await
        }
        None => {
            count(&door.counts.denied);
            let stranger = Page::failure("401 Unauthorized", "this port is for users of the broker\n");
            stranger.with_headers(ASK_LOGIN).to_bytes(Some(&request))
        }
    };
    // The client may read as slowly as it likes; it does not hold the broker's directory.
    drop(served);
    // One that is longer than all have together has it alone.
    let wanted = if bytes.len() > BUFFER_FREE { bytes.len().min(PAGES_BYTES) >> 10 } else { 0 };
    let reserved = u32::try_from(wanted).ok().and_then(|kib| door.memory.pages.try_acquire_many(kib).ok());
    match &reserved {
        Some(_) => send_bytes(stream, bytes, door).await,
        None => {
            drop(bytes);
            let busy = Page::failure("503 Service Unavailable", "others read so many pages that there is no memory\n");
            send_bytes(stream, busy.to_bytes(Some(&request)), door).await
        }
    }
}

/// In whose name a page is asked for: somebody who has to log in says name and password with each request. `None` if
/// nobody has both.
async fn log_in(served: &Arc<Served>, peer: &Arc<Peer>, door: &Door, request: &Request) -> Option<Caller> {
    let session = || Session::new(Arc::clone(served), Arc::clone(&door.settings), Arc::clone(peer), "".into());
    if !peer.is_known() && !sasl::log_in_plainly(&session(), &request.plain_login()?).await {
        return None;
    }
    Some(session().caller().clone())
}

/// Has pages look at the broker now and then, until the door is shut.
pub(super) async fn look_on(place: Place, pages: Arc<dyn Pages>, interval: Duration) {
    let mut shut = place.door.is_shut.subscribe();
    while let Some(served) = place.door.served.upgrade() {
        served.blocking(|| pages.look(served.broker())).await;
        drop(served);
        if unless(until_true(&mut shut), sleep(interval)).await.is_none() {
            return;
        }
    }
}

async fn send_bytes(stream: &mut Stream<'_>, bytes: Vec<u8>, door: &Door) -> Result<(), End> {
    let mut answer = Pieces::default();
    answer.push(Arc::new(bytes));
    send(stream, answer, door.caps.idle_timeout).await
}
