//! Serves one Kafka connection.
//!
//! The task reads a request, handles it and writes the response before it reads the next one. A client that sends too fast
//! or does not read therefore blocks only itself: further requests wait in the kernel's socket buffer (backpressure).

#![allow(clippy::disallowed_types, reason = "the server owns the sockets")]

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::broker::auth::quota::QuotaType;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ConnectionState;
use crate::kafka::fault::{self, Disconnect};
use crate::kafka::framing::{Connection, FrameError};
use crate::kafka::handlers::{FETCH, UNAUTHENTICATED_APIS, sasl};
use crate::net::stream::Stream;
use crate::net::task::unless;
use crate::server::connection::{CloseReason, in_time, send, shutdown_signal};
use crate::server::listener_state::{ListenerState, count};
use crate::server::memory_pool::BUFFER_FREE;

/// Time for which an idle connection keeps its read buffer. The next request usually arrives sooner.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// Largest factor by which a reused read buffer may exceed the size that the request needs.
const KEPT_TIMES: usize = 16;
/// Minimum rate at which a client must send a large request, in bytes per second. The request's read deadline is
/// extended by one second each time this many bytes arrive.
const RATE_MIN: usize = 64 << 10;
/// Maximum request size before the client has authenticated.
const UNAUTHENTICATED_FRAME_MAX: usize = 64 << 10;

/// Serves Kafka requests on one connection until it closes, fails or times out.
pub(super) async fn serve_kafka(
    stream: &mut Stream<'_>,
    peer: &Arc<ConnectionState>,
    listener: &ListenerState,
) -> Result<(), CloseReason> {
    listener.connections.lock().add(peer);
    let request_bytes = listener.settings.limits.request_bytes;
    let mut inbox = ReadBuffer {
        connection: Connection::new(request_bytes.min(UNAUTHENTICATED_FRAME_MAX)),
        peer,
        listener,
        shut: listener.is_shut.subscribe(),
        memory: None,
        is_new: true,
        login_by: Some(Instant::now() + listener.limits.frame_timeout),
    };
    while !peer.is_known() {
        if !handle_next_request(stream, &mut inbox).await? {
            return Ok(());
        }
    }
    inbox.login_by = None;
    inbox.connection.allow(request_bytes);
    while handle_next_request(stream, &mut inbox).await? {}
    Ok(())
}

/// Reads and handles one request. Returns `false` if the connection should close.
async fn handle_next_request(stream: &mut Stream<'_>, inbox: &mut ReadBuffer<'_>) -> Result<bool, CloseReason> {
    let (listener, peer, late) = (inbox.listener, inbox.peer, inbox.login_by);
    if !in_time(late, inbox.receive(stream)).await? {
        return Ok(false);
    }
    // The broker has closed.
    let Some(served) = listener.server.upgrade() else { return Ok(false) };
    count(&listener.counts.requests);
    if peer.expects_token() {
        let Some(token) = inbox.connection.next_token()? else { return Ok(false) };
        let session = RequestContext::new(served, Arc::clone(&listener.settings), Arc::clone(peer), "".into());
        let answer = sasl::answer_token(&session, token).await.ok_or(CloseReason::Denied)?;
        drop(session);
        in_time(late, send(stream, answer, listener.limits.idle_timeout)).await?;
        return Ok(true);
    }
    let Some(mut request) = inbox.connection.next_request()? else { return Ok(false) };
    peer.set_client_id(&request.client_id);
    let session = RequestContext::new(served, Arc::clone(&listener.settings), Arc::clone(peer), request.client_id);
    if !session.is_served() && !UNAUTHENTICATED_APIS.contains(&request.header.api_key) {
        return Err(CloseReason::Denied);
    }
    if peer.is_known() && session.is_auth_stale() {
        // This node's access settings are stale: disconnect, so the client tries another node. The check follows the
        // login because it depends on the principal.
        return Ok(false);
    }
    // Do not charge unauthenticated clients. They would all share one quota, which an attacker could exhaust to block
    // logins.
    if peer.is_known() {
        session.charge(&mut session.meter(QuotaType::Requests, None), 1);
    }
    // Boxed because the handler's future is large and most connections are idle.
    let waits = request.header.api_key == FETCH;
    let answering = Box::pin(fault::answer(&listener.faults, &session, &request.header, &mut request.body));
    let Some(answer) = unless(disconnected(stream.socket(), waits), answering).await else { return Ok(false) };
    let (is_last, pause) = (session.is_last(), session.pause());
    // Release the broker before writing, so that a slow client cannot keep the data directory locked.
    drop(session);
    match answer {
        Ok(Some(answer)) => {
            let _memory = inbox.reserve_response(answer.memory()).await?;
            in_time(late, send(stream, answer, listener.limits.idle_timeout)).await?;
        }
        Ok(None) => {}
        Err(Disconnect::Malformed(error)) => return Err(FrameError::from(error).into()),
        Err(Disconnect::Scripted) => return Ok(false),
    }
    if is_last && !peer.is_known() {
        return Err(CloseReason::Denied);
    }
    if !is_last && !pause.is_zero() {
        // The response carried the throttle time. Read nothing from the client until that time has passed.
        let quiet = unless(disconnected(stream.socket(), true), sleep(pause));
        let _ = unless(shutdown_signal(&mut inbox.shut), quiet).await;
    }
    Ok(!is_last)
}

/// The read side of a connection: buffered request bytes and the memory reserved for them.
struct ReadBuffer<'a> {
    connection: Connection,
    peer: &'a Arc<ConnectionState>,
    pub(super) listener: &'a ListenerState,
    shut: watch::Receiver<bool>,
    /// The reservation from the broker's request memory budget, held while the read buffer is larger than
    /// [`BUFFER_FREE`].
    pub(super) memory: Option<OwnedSemaphorePermit>,
    /// Whether the client has sent no bytes yet.
    is_new: bool,
    /// Deadline for authentication, which activity does not extend. `None` once the client has authenticated.
    login_by: Option<Instant>,
}

impl ReadBuffer<'_> {
    /// Reads until a complete request is buffered. Returns `false` if the connection should close instead.
    async fn receive(&mut self, stream: &mut Stream<'_>) -> Result<bool, CloseReason> {
        if *self.shut.borrow() {
            return Ok(false);
        }
        let mut begun = None;
        while !self.connection.has_request()? {
            if self.connection.pending() == 0 {
                if !self.wait_idle(stream).await? {
                    return Ok(false);
                }
                continue;
            }
            if !self.has_room() {
                if !self.reserve().await? {
                    return Ok(false);
                }
                // Restart the frame timeout: the client could not send while the broker was waiting for memory.
                begun = None;
            }
            let since = *begun.get_or_insert_with(Instant::now);
            let more = Duration::from_secs((self.connection.pending() / RATE_MIN) as u64);
            let late = since + self.listener.limits.frame_timeout + more;
            let reading = stream.read_buf(self.connection.room());
            let read = unless(shutdown_signal(&mut self.shut), unless(sleep_until(late), reading)).await;
            match read {
                None | Some(Some(Ok(0))) => return Ok(false),
                Some(read) => read.ok_or(CloseReason::Late)??,
            };
        }
        Ok(true)
    }

    /// Waits for the first bytes of a request. Returns `false` if the connection should close. Releases the read buffer
    /// if the connection stays idle for [`BUFFER_KEPT`].
    async fn wait_idle(&mut self, stream: &mut Stream<'_>) -> Result<bool, CloseReason> {
        let caps = &self.listener.limits;
        let patience = if self.is_new { caps.frame_timeout } else { caps.idle_timeout };
        let reading = timeout(BUFFER_KEPT.min(patience), stream.read_buf(self.connection.room()));
        match unless(shutdown_signal(&mut self.shut), reading).await {
            None => return Ok(false),
            Some(Ok(read)) => {
                self.is_new = false;
                return Ok(read? > 0);
            }
            Some(Err(_)) => {}
        }
        self.peer.drop_cached();
        self.connection.shrink();
        self.memory = None;
        match unless(shutdown_signal(&mut self.shut), timeout(patience, stream.socket().readable())).await {
            None => Ok(false),
            Some(Ok(ready)) => Ok(ready.map(|()| true)?),
            // An idle timeout is a normal close, but a client that never sent anything counts as timed out.
            Some(Err(_)) if self.is_new => Err(CloseReason::Late),
            Some(Err(_)) => Ok(false),
        }
    }

    /// Returns how many KiB of the broker's request memory budget the partially read request needs. Small requests need
    /// none.
    fn wanted(&self) -> usize {
        let frame = self.connection.announced().unwrap_or(0);
        if frame > BUFFER_FREE { frame >> 10 } else { 0 }
    }

    /// Returns whether this connection's reservation from the request memory budget suits the partially read request:
    /// large enough, but not so oversized that it should be released.
    fn has_room(&self) -> bool {
        let (wanted, has) = (self.wanted(), self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits));
        // Do not keep one large request's buffer for the small requests that follow.
        wanted <= has && has <= KEPT_TIMES * wanted.max(BUFFER_FREE >> 10)
    }

    /// Reserves memory for the partially read request from the broker's request memory budget, waiting until enough is
    /// free. Returns `false` if the listener shuts down. The socket is not read during the wait, so TCP applies
    /// backpressure to the client.
    async fn reserve(&mut self) -> Result<bool, CloseReason> {
        // Release memory before waiting: two connections that each hold a part of the pool could deadlock.
        self.connection.shrink();
        self.memory = None;
        let wanted = self.wanted();
        if wanted == 0 {
            return Ok(true);
        }
        let reserving = self.listener.memory.wait_for(u32::try_from(wanted).unwrap_or(u32::MAX));
        let Some(reserved) = unless(shutdown_signal(&mut self.shut), reserving).await else { return Ok(false) };
        self.memory = reserved?;
        Ok(true)
    }

    /// Reserves memory for a response of `bytes` bytes from the broker's request memory budget. The caller holds the
    /// permit until the response is written. Returns `None` for a small response, which needs no reservation.
    async fn reserve_response(&mut self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, CloseReason> {
        if bytes <= BUFFER_FREE {
            return Ok(None);
        }
        let memory = &self.listener.memory;
        let max = memory.longest;
        let wanted = u32::try_from(bytes >> 10).ok().filter(|_| bytes <= max);
        let wanted = wanted.ok_or(FrameError::Answer { bytes, max })?;
        if let Some(reserved) = memory.take(wanted) {
            return Ok(Some(reserved));
        }
        // Release the read buffer before waiting: two connections that each hold a part of the pool could deadlock.
        self.connection.shrink();
        self.memory = None;
        memory.wait_for(wanted).await
    }
}

/// Completes when the client disconnects. Never completes if `is_of_interest` is false. Also never completes if the
/// client has sent more data, because a disconnect cannot be detected until that data is read.
async fn disconnected(stream: &TcpStream, is_of_interest: bool) {
    if !is_of_interest || stream.peek(&mut [0]).await.is_ok_and(|sent| sent > 0) {
        pending().await
    }
}
