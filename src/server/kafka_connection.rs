//! Serves one Kafka connection.
//!
//! The task handles requests one at a time and answers them in order. Only Produce requests overlap: once a request's
//! batches are appended, the task reads on while they wait in the [`ProducePipeline`] to become durable. Any other request
//! first waits until the pipeline is empty, so it sees the effects of all earlier ones.
//!
//! Nothing is read while the pipeline is full or a response is being written. A client that sends too fast or does not
//! read therefore blocks only itself: further requests wait in the kernel's socket buffer (backpressure).
//!
//! When the client's login is revoked, the connection closes without another response. A fetch is cancelled. Any other request that
//! is being handled runs to its end first, so that it leaves nothing half done.

#![allow(clippy::disallowed_types, reason = "the server owns the sockets")]

use std::future::pending;
use std::ops::ControlFlow::{Break, Continue};
use std::pin::pin;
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
use crate::kafka::group::classic::GroupError;
use crate::kafka::handlers::{FETCH, PRODUCE, UNAUTHENTICATED_APIS, memory_needed, produce, sasl};
use crate::net::stream::Stream;
use crate::net::task::{first, unless};
use crate::server::connection::{CloseReason, in_time, send, shutdown_signal};
use crate::server::listener_state::{ListenerState, count};
use crate::server::memory_pool::BUFFER_FREE;
use crate::server::produce_pipeline::{ProducePipeline, Responses};
use crate::wire::protocol::messages::groups::JoinGroupResponse;
use crate::wire::protocol::messages::header::{read_request, response_frame};
use crate::wire::protocol::messages::produce::ProduceRequest;
use crate::wire::protocol::messages::scram::AlterUserScramCredentialsRequest;
use crate::wire::protocol::messages::share_fetch::ShareFetchRequest;
use crate::wire::protocol::wire::Message;

/// Time for which an idle connection keeps its read buffer. The next request usually arrives sooner.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// Largest factor by which a reused read buffer may exceed the size that the request needs.
const KEPT_TIMES: usize = 16;
/// The rate in bytes per second at which a request must arrive while others wait for its memory.
const RATE_MIN: usize = 64 << 10;
/// The interval at which a slow connection checks whether others wait for its memory.
const CONTENTION_CHECK: Duration = Duration::from_secs(1);
/// Maximum request size before the client has authenticated.
const UNAUTHENTICATED_FRAME_MAX: usize = 64 << 10;
const LOGIN_FAILED: CloseReason =
    CloseReason::Denied("SASL authentication failed: wrong user name, password or mechanism");
const REVOKED: CloseReason = CloseReason::Denied("the user has been removed, or its password has changed");

/// Serves Kafka requests on one connection until it closes, fails or times out.
pub(super) async fn serve_kafka(
    stream: &mut Stream<'_>,
    peer: &Arc<ConnectionState>,
    listener: &ListenerState,
) -> Result<(), CloseReason> {
    listener.connections.lock().add(peer);
    let request_bytes = listener.settings.limits.request_bytes;
    let mut inbox = ReadBuffer {
        connection: Connection::new(if peer.is_known() {
            request_bytes
        } else {
            request_bytes.min(UNAUTHENTICATED_FRAME_MAX)
        }),
        peer,
        listener,
        shut: listener.is_shut.subscribe(),
        memory: None,
        is_new: true,
        login_by: (!peer.is_known()).then(|| Instant::now() + listener.limits.frame_timeout),
    };
    let mut pipeline = ProducePipeline::default();
    let served = async {
        while handle_next_request(stream, &mut inbox, &mut pipeline).await? {
            if inbox.login_by.is_some() && peer.is_known() {
                inbox.login_by = None;
                inbox.connection.allow(request_bytes);
            }
        }
        Ok(())
    };
    let served = served.await;
    if peer.is_revoked() {
        return Err(REVOKED);
    }
    // Whatever else ends the connection, the client learns the results of the requests that were appended before.
    let drained = drain(stream, &mut inbox, &mut pipeline).await;
    if let (Err(CloseReason::Refused(FrameError::Recordless { .. })), Ok(true)) = (&served, &drained) {
        // The connection ends for the first reason in any case.
        let _ = unless(shutdown_signal(&mut inbox.shut), refuse_join(stream, &inbox.connection, listener)).await;
    }
    served.and(drained.map(drop))
}

/// Answers the next request with an error if it is a JoinGroup, which is too large to read. Kafka does that with a group that is too
/// large to store, whereas a client would send the request again for ever after a mere disconnect.
async fn refuse_join(
    stream: &mut Stream<'_>,
    connection: &Connection,
    listener: &ListenerState,
) -> Result<(), CloseReason> {
    let Some((JoinGroupResponse::KEY, version, correlation_id)) = connection.next_header() else { return Ok(()) };
    if !JoinGroupResponse::VERSIONS.contains(&version) {
        return Ok(());
    }
    let unread = connection.announced().unwrap_or(0).saturating_sub(connection.pending());
    let (mut body, mut nowhere) = ((&mut *stream).take(unread as u64), tokio::io::sink());
    timeout(listener.limits.frame_timeout, tokio::io::copy(&mut body, &mut nowhere))
        .await
        .map_err(|_| CloseReason::Late)??;
    let refusal = JoinGroupResponse { error_code: GroupError::TooLarge.code(), ..Default::default() };
    send(stream, response_frame(correlation_id, &refusal, version), listener.limits.frame_timeout).await
}

/// Waits until the next request has arrived, and meanwhile answers the requests in `pipeline` as they finish. Returns
/// `false` if the connection should close.
async fn receive_and_respond(
    stream: &mut Stream<'_>,
    inbox: &mut ReadBuffer<'_>,
    pipeline: &mut ProducePipeline,
) -> Result<bool, CloseReason> {
    while !pipeline.is_empty() {
        let responses = match pipeline.is_full() {
            true => pipeline.responses().await,
            false => {
                let finished = async { Continue(pipeline.responses().await) };
                // A client that waits for a response is not idle.
                match first(finished, async { Break(inbox.receive(stream, Duration::MAX).await) }).await {
                    Continue(responses) => responses,
                    Break(received) => return received,
                }
            }
        };
        if !respond(stream, inbox, pipeline, responses).await? {
            return Ok(false);
        }
    }
    let (late, idle_timeout) = (inbox.login_by, inbox.listener.limits.idle_timeout);
    in_time(late, inbox.receive(stream, idle_timeout)).await
}

/// Answers all requests in `pipeline`. Returns `false` if the connection should close.
async fn drain(
    stream: &mut Stream<'_>,
    inbox: &mut ReadBuffer<'_>,
    pipeline: &mut ProducePipeline,
) -> Result<bool, CloseReason> {
    while !pipeline.is_empty() {
        let responses = pipeline.responses().await;
        if !respond(stream, inbox, pipeline, responses).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Writes `responses`, which came from `pipeline`. Returns `false` if the connection should close. The pipeline is empty
/// in that case and after an error, because a client expects no response to be skipped.
async fn respond(
    stream: &mut Stream<'_>,
    inbox: &mut ReadBuffer<'_>,
    pipeline: &mut ProducePipeline,
    Responses { frames, reservation, is_last }: Responses,
) -> Result<bool, CloseReason> {
    let written = async {
        let _memory =
            if reservation.is_some() { reservation } else { inbox.reserve_response(frames.len(), None).await? };
        send(stream, frames.into(), inbox.listener.limits.idle_timeout).await
    };
    let written = written.await;
    if written.is_err() || is_last {
        *pipeline = ProducePipeline::default();
    }
    written.map(|()| !is_last)
}

/// Reads and handles one request. Returns `false` if the connection should close.
async fn handle_next_request(
    stream: &mut Stream<'_>,
    inbox: &mut ReadBuffer<'_>,
    pipeline: &mut ProducePipeline,
) -> Result<bool, CloseReason> {
    let (listener, peer, late) = (inbox.listener, inbox.peer, inbox.login_by);
    if !unless(peer.revoked(), pin!(receive_and_respond(stream, inbox, pipeline))).await.ok_or(REVOKED)?? {
        return Ok(false);
    }
    // An injected fault acts on a request from its start to its response.
    let is_pipelined = inbox.connection.next_api_key() == Some(PRODUCE) && !listener.faults.is_active();
    if !is_pipelined && !drain(stream, inbox, pipeline).await? {
        return Ok(false);
    }
    // The broker has closed.
    let Some(served) = listener.server.upgrade() else { return Ok(false) };
    count(&listener.counts.requests);
    if peer.expects_token() {
        let Some(token) = inbox.connection.next_token()? else { return Ok(false) };
        let session = RequestContext::new(served, Arc::clone(&listener.settings), Arc::clone(peer), "".into());
        let answer = sasl::answer_token(&session, token).await.ok_or(LOGIN_FAILED)?;
        drop(session);
        in_time(late, send(stream, answer, listener.limits.idle_timeout)).await?;
        return Ok(true);
    }
    let Some(mut request) = inbox.connection.next_request()? else { return Ok(false) };
    peer.set_client_id(&request.client_id);
    let session = RequestContext::new(served, Arc::clone(&listener.settings), Arc::clone(peer), request.client_id);
    if !session.is_served() && !UNAUTHENTICATED_APIS.contains(&request.header.api_key) {
        return Err(CloseReason::Denied("the client sent a request without a valid login; the listener requires SASL"));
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
    let needed = memory_needed(&request.header, &request.body).map_err(FrameError::from)?;
    let Some(work) = unless(shutdown_signal(&mut inbox.shut), listener.memory.wait_for_work(needed)).await else {
        return Ok(false);
    };
    let mut work = work?;
    // The handlers' futures are boxed because they are large and most connections are idle.
    let version = request.header.api_version;
    let answer = if is_pipelined && ProduceRequest::VERSIONS.contains(&version) {
        let produced = read_request(&mut request.body, version).map_err(FrameError::from)?;
        let appended = Box::pin(produce::append(&session, produced, version)).await;
        pipeline.push(&request.header, appended, work.take(), listener);
        Ok(None)
    } else {
        let api_key = request.header.api_key;
        let answering = Box::pin(fault::answer(&listener.faults, &session, &request.header, &mut request.body));
        let revoked = async {
            if matches!(api_key, FETCH | ShareFetchRequest::KEY) { peer.revoked().await } else { pending().await }
        };
        let left = first(disconnected(stream.socket(), api_key == FETCH), revoked);
        let ended = first(left, listener.memory.share_work(&mut work, &session));
        let Some(answer) = unless(ended, answering).await else { return Ok(false) };
        // A user that changes its own password learns the result.
        if peer.is_revoked() && api_key != AlterUserScramCredentialsRequest::KEY {
            return Err(REVOKED);
        }
        answer
    };
    let (is_last, pause) = (session.is_last(), session.pause());
    // Release the broker before writing, so that a slow client cannot keep the data directory locked.
    drop(session);
    match answer {
        Ok(Some(answer)) => {
            let _memory = inbox.reserve_response(answer.memory(), work).await?;
            let sending = in_time(late, send(stream, answer, listener.limits.idle_timeout));
            unless(peer.revoked(), sending).await.ok_or(REVOKED)??;
        }
        Ok(None) => drop(work),
        Err(Disconnect::Malformed(error)) => return Err(FrameError::from(error).into()),
        Err(Disconnect::Scripted) => return Ok(false),
    }
    if is_last && !peer.is_known() {
        return Err(LOGIN_FAILED);
    }
    if !is_last && !pause.is_zero() {
        if !drain(stream, inbox, pipeline).await? {
            return Ok(false);
        }
        // The response carried the throttle time. Read nothing from the client until that time has passed.
        let quiet = unless(first(disconnected(stream.socket(), true), peer.revoked()), sleep(pause));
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
    /// Reads until a complete request is buffered. Returns `false` if the connection should close instead, as it
    /// does if no request begins within `idle_timeout`. This is cancel safe, but the timeouts then start again.
    async fn receive(&mut self, stream: &mut Stream<'_>, idle_timeout: Duration) -> Result<bool, CloseReason> {
        if *self.shut.borrow() {
            return Ok(false);
        }
        let mut begun = None;
        while !self.connection.has_request()? {
            if self.connection.pending() == 0 {
                if !self.wait_idle(stream, idle_timeout).await? {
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
            let late =
                until_late(self.listener, since + self.listener.limits.frame_timeout + more, self.memory.is_some());
            let reading = stream.read_buf(self.connection.room());
            let read = unless(shutdown_signal(&mut self.shut), unless(late, reading)).await;
            match read {
                None | Some(Some(Ok(0))) => return Ok(false),
                Some(read) => read.ok_or(CloseReason::Late)??,
            };
        }
        Ok(true)
    }

    /// Waits for the first bytes of a request. Returns `false` if the connection should close. Releases the read buffer
    /// if the connection stays idle for [`BUFFER_KEPT`].
    async fn wait_idle(&mut self, stream: &mut Stream<'_>, idle_timeout: Duration) -> Result<bool, CloseReason> {
        let patience = if self.is_new { self.listener.limits.frame_timeout } else { idle_timeout };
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
    ///
    /// `work` is the reservation with which the response was built. It is kept if the budget has no room, because the
    /// response exists already, and the requests that hold the budget may be waiting for `work`.
    async fn reserve_response(
        &mut self,
        bytes: usize,
        work: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<OwnedSemaphorePermit>, CloseReason> {
        if bytes <= BUFFER_FREE {
            return Ok(None);
        }
        let memory = &self.listener.memory;
        let max = memory.longest;
        let wanted = u32::try_from(bytes >> 10).ok().filter(|_| bytes <= max);
        let wanted = wanted.ok_or(FrameError::Answer { bytes, max })?;
        let covers = |work: &OwnedSemaphorePermit| work.num_permits() >= bytes >> 10 || memory.is_all_work(work);
        if let Some(reserved) = memory.take(wanted).or(work.filter(covers)) {
            return Ok(Some(reserved));
        }
        // Release the read buffer before waiting: two connections that each hold a part of the pool could deadlock.
        self.connection.shrink();
        self.memory = None;
        memory.wait_with_response(wanted).await
    }
}

/// Completes when a client that sends nothing more has to be cut off. After the time `due`, that is once it has been silent for the
/// frame timeout, or `holds_memory` for which others wait.
async fn until_late(listener: &ListenerState, due: Instant, holds_memory: bool) {
    let silent_at = Instant::now() + listener.limits.frame_timeout;
    if Instant::now() < due {
        sleep_until(due).await;
    }
    while Instant::now() < silent_at && !(holds_memory && listener.memory.is_contended()) {
        sleep_until(silent_at.min(Instant::now() + CONTENTION_CHECK)).await;
    }
}

/// Completes when the client disconnects. Never completes if `is_of_interest` is false. Also never completes if the
/// client has sent more data, because a disconnect cannot be detected until that data is read.
async fn disconnected(stream: &TcpStream, is_of_interest: bool) {
    if !is_of_interest || stream.peek(&mut [0]).await.is_ok_and(|sent| sent > 0) {
        pending().await
    }
}
