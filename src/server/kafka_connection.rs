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

use crate::broker::auth::quota::Measure;
use crate::kafka::context::Session;
use crate::kafka::context::connection_state::Peer;
use crate::kafka::fault::{self, Cut};
use crate::kafka::framing::{Connection, Refusal};
use crate::kafka::handlers::{FETCH, FOR_STRANGERS, sasl};
use crate::net::stream::Stream;
use crate::net::task::unless;
use crate::server::accept::until_true;
use crate::server::connection::{End, in_time, send};
use crate::server::listener_state::{Door, count};

/// A buffer up to this size costs a connection nothing of what all have together.
pub(super) const BUFFER_FREE: usize = 64 << 10;
/// How long a buffer is kept for the next request, which mostly follows at once.
const BUFFER_KEPT: Duration = Duration::from_secs(1);
/// A buffer is kept that is at most so many times as large as it has to be.
const KEPT_TIMES: usize = 16;
/// The slowest that a long frame may come, in bytes a second.
const RATE_MIN: usize = 64 << 10;
/// The longest request of a client that has yet to log in.
const STRANGERS_FRAME: usize = 64 << 10;

/// Answers one client until it goes, is refused, or is too late.
pub(super) async fn converse(stream: &mut Stream<'_>, peer: &Arc<Peer>, door: &Door) -> Result<(), End> {
    door.inside.lock().add(peer);
    let request_bytes = door.settings.limits.request_bytes;
    let mut inbox = Inbox {
        connection: Connection::new(request_bytes.min(STRANGERS_FRAME)),
        peer,
        door,
        shut: door.is_shut.subscribe(),
        memory: None,
        is_new: true,
        login_by: Some(Instant::now() + door.caps.frame_timeout),
    };
    while !peer.is_known() {
        if !answer_next(stream, &mut inbox).await? {
            return Ok(());
        }
    }
    inbox.login_by = None;
    inbox.connection.allow(request_bytes);
    while answer_next(stream, &mut inbox).await? {}
    Ok(())
}

/// Waits for the next request and answers it; false if there will be none after it.
async fn answer_next(stream: &mut Stream<'_>, inbox: &mut Inbox<'_>) -> Result<bool, End> {
    let (door, peer, late) = (inbox.door, inbox.peer, inbox.login_by);
    if !in_time(late, inbox.receive(stream)).await? {
        return Ok(false);
    }
    // Without a broker nobody answers.
    let Some(served) = door.served.upgrade() else { return Ok(false) };
    count(&door.counts.requests);
    if peer.expects_token() {
        let Some(token) = inbox.connection.next_token()? else { return Ok(false) };
        let session = Session::new(served, Arc::clone(&door.settings), Arc::clone(peer), "".into());
        let answer = sasl::answer_token(&session, token).await.ok_or(End::Denied)?;
        drop(session);
        in_time(late, send(stream, answer, door.caps.idle_timeout)).await?;
        return Ok(true);
    }
    let Some(mut request) = inbox.connection.next_request()? else { return Ok(false) };
    peer.call(&request.client_id);
    let session = Session::new(served, Arc::clone(&door.settings), Arc::clone(peer), request.client_id);
    if !session.is_served() && !FOR_STRANGERS.contains(&request.header.api_key) {
        return Err(End::Denied);
    }
    if peer.is_known() && session.is_in_doubt() {
        // As if this node were gone: others know better. Who somebody is, and so whether doubts matter, the login says.
        return Ok(false);
    }
    // Whoever is not in yet has no quota of their own: all who log in would share one, and strangers could use it up.
    if peer.is_known() {
        session.charge(&mut session.meter(Measure::Requests, None), 1);
    }
    // Boxed: an answer under way is large, and most connections have none.
    let waits = request.header.api_key == FETCH;
    let answering = Box::pin(fault::answer(&door.script, &session, &request.header, &mut request.body));
    let Some(answer) = unless(gone(stream.socket(), waits), answering).await else { return Ok(false) };
    let (is_last, pause) = (session.is_last(), session.pause());
    // The client may read as slowly as it likes; it does not hold the broker's directory.
    drop(session);
    match answer {
        Ok(Some(answer)) => {
            let _memory = inbox.reserve_answer(answer.memory()).await?;
            in_time(late, send(stream, answer, door.caps.idle_timeout)).await?;
        }
        Ok(None) => {}
        Err(Cut::Malformed(error)) => return Err(Refusal::from(error).into()),
        Err(Cut::Scripted) => return Ok(false),
    }
    if is_last && !peer.is_known() {
        return Err(End::Denied);
    }
    if !is_last && !pause.is_zero() {
        // It was told, and nothing that it sends is read before.
        let quiet = unless(gone(stream.socket(), true), sleep(pause));
        let _ = unless(until_true(&mut inbox.shut), quiet).await;
    }
    Ok(!is_last)
}

/// What a client has sent, and what is held for it.
struct Inbox<'a> {
    connection: Connection,
    peer: &'a Arc<Peer>,
    pub(super) door: &'a Door,
    shut: watch::Receiver<bool>,
    /// For a buffer beyond [`BUFFER_FREE`].
    pub(super) memory: Option<OwnedSemaphorePermit>,
    /// Nothing has come yet.
    is_new: bool,
    /// By when the client must have logged in, however lively it is; `None` once it is in.
    login_by: Option<Instant>,
}

impl Inbox<'_> {
    /// Waits for the next request; false if there will be none.
    async fn receive(&mut self, stream: &mut Stream<'_>) -> Result<bool, End> {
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
                // While nothing was read the client could not go on.
                begun = None;
            }
            let since = *begun.get_or_insert_with(Instant::now);
            let more = Duration::from_secs((self.connection.pending() / RATE_MIN) as u64);
            let late = since + self.door.caps.frame_timeout + more;
            let reading = stream.read_buf(self.connection.room());
            let read = unless(until_true(&mut self.shut), unless(sleep_until(late), reading)).await;
            match read {
                None | Some(Some(Ok(0))) => return Ok(false),
                Some(read) => read.ok_or(End::Late)??,
            };
        }
        Ok(true)
    }

    /// Waits for the first bytes of a request; false if there will be none. After a while without any, the connection
    /// holds no memory.
    async fn wait_idle(&mut self, stream: &mut Stream<'_>) -> Result<bool, End> {
        let caps = &self.door.caps;
        let patience = if self.is_new { caps.frame_timeout } else { caps.idle_timeout };
        let reading = timeout(BUFFER_KEPT.min(patience), stream.read_buf(self.connection.room()));
        match unless(until_true(&mut self.shut), reading).await {
            None => return Ok(false),
            Some(Ok(read)) => {
                self.is_new = false;
                return Ok(read? > 0);
            }
            Some(Err(_)) => {}
        }
        self.peer.rest();
        self.connection.shrink();
        self.memory = None;
        match unless(until_true(&mut self.shut), timeout(patience, stream.socket().readable())).await {
            None => Ok(false),
            Some(Ok(ready)) => Ok(ready.map(|()| true)?),
            // A client that was quiet for long is not at fault, one that never said anything is.
            Some(Err(_)) if self.is_new => Err(End::Late),
            Some(Err(_)) => Ok(false),
        }
    }

    /// What the frame that has begun needs of what all connections have together, in KiB.
    fn wanted(&self) -> usize {
        let frame = self.connection.announced().unwrap_or(0);
        if frame > BUFFER_FREE { frame >> 10 } else { 0 }
    }

    /// Whether the frame that has begun has all the room that it needs, and not far more.
    fn has_room(&self) -> bool {
        let (wanted, has) = (self.wanted(), self.memory.as_ref().map_or(0, OwnedSemaphorePermit::num_permits));
        // What a single long request needed is not kept for all the short ones after it.
        wanted <= has && has <= KEPT_TIMES * wanted.max(BUFFER_FREE >> 10)
    }

    /// Waits until there is room for the frame that has begun; false if the door is shut. Others may be before, and nothing
    /// is read meanwhile: what the client sends stays with the system, and then with the client.
    async fn reserve(&mut self) -> Result<bool, End> {
        // Who waits holds nothing: two that hold a part each would wait for ever.
        self.connection.shrink();
        self.memory = None;
        let wanted = self.wanted();
        if wanted == 0 {
            return Ok(true);
        }
        let reserving = self.door.memory.wait_for(u32::try_from(wanted).unwrap_or(u32::MAX));
        let Some(reserved) = unless(until_true(&mut self.shut), reserving).await else { return Ok(false) };
        self.memory = reserved?;
        Ok(true)
    }

    /// Has room for an answer of so many bytes until the client has read it.
    async fn reserve_answer(&mut self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, End> {
        if bytes <= BUFFER_FREE {
            return Ok(None);
        }
        let memory = &self.door.memory;
        let max = memory.longest;
        let wanted = u32::try_from(bytes >> 10).ok().filter(|_| bytes <= max);
        let wanted = wanted.ok_or(Refusal::Answer { bytes, max })?;
        if let Some(reserved) = memory.take(wanted) {
            return Ok(Some(reserved));
        }
        // As above.
        self.connection.shrink();
        self.memory = None;
        memory.wait_for(wanted).await
    }
}

/// Is ready when the client has gone, if anybody wants to know. Of one that has sent more already it is not known.
async fn gone(stream: &TcpStream, is_of_interest: bool) {
    if !is_of_interest || stream.peek(&mut [0]).await.is_ok_and(|sent| sent > 0) {
        pending().await
    }
}
