//! The accept loop of a listener. It starts one task for each connection.

#![allow(clippy::disallowed_types, reason = "the server owns the sockets")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout_at};

use crate::kafka::context::connection_state::ConnectionState;
use crate::net::listening_socket::ListeningSocket;
use crate::net::security::auth_state::AuthState;
use crate::net::task::{caught, unless};
use crate::server::connection::{CloseReason, shutdown_signal};
use crate::server::http_connection::serve_http;
use crate::server::kafka_connection::serve_kafka;
use crate::server::listener_state::{ConnectionPermit, ListenerState, count};
use crate::server::tasks::ListenerTasks;

/// Pause after a failed `accept`. The usual cause is running out of file descriptors, so an immediate retry would fail
/// too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

/// A listening socket, and the permit that counts its accept loop as a running task. The socket is dropped before the
/// permit, so the address is free once `Listener::close` has waited for all tasks.
pub(super) struct Listening {
    pub(super) listener: Arc<ListeningSocket>,
    pub(super) permit: ConnectionPermit,
}

pub(super) async fn accept(listening: Listening, tasks: Arc<ListenerTasks>) {
    let Listening { listener, permit: place } = &listening;
    let door = &place.listener;
    let mut shut = door.is_shut.subscribe();
    while let Some(accepted) = unless(shutdown_signal(&mut shut), listener.accept()).await {
        let Ok((stream, address)) = accepted else {
            // Every `accept` fails at once on a socket that was stopped.
            match unless(shutdown_signal(&mut shut), sleep(ACCEPT_PAUSE)).await {
                Some(()) => continue,
                None => break,
            }
        };
        // Canonicalize, so that an IPv4 client has the same address on an IPv6 listener.
        let Some(theirs) = door.enter(Some(address.ip().to_canonical())) else {
            count(&door.counts.refused);
            event!(target: "headwater::network::transport", WARN, "connection rejected: connection limit reached", peer = address);
            continue;
        };
        count(&door.counts.accepted);
        let id = theirs.id;
        let task = tasks.spawn(async move {
            let mut stream = stream;
            let ended = caught(serve(&mut stream, address, &theirs.listener)).await.map_err(CloseReason::from);
            let counts = &theirs.listener.counts;
            match ended.flatten() {
                Err(CloseReason::Refused(rejection)) => {
                    count(&counts.malformed);
                    event!(target: "headwater::network::transport", WARN, "connection closed: invalid request", peer = address, reason = rejection);
                }
                Err(CloseReason::Late) => {
                    count(&counts.late);
                    event!(target: "headwater::network::transport", WARN, "connection closed: timed out", peer = address);
                }
                Err(CloseReason::Denied) => {
                    count(&counts.denied);
                    event!(target: "headwater::network::transport", WARN, "connection closed: not authenticated", peer = address);
                }
                Err(CloseReason::Panicked) => {
                    count(&counts.panics);
                    event!(target: "headwater::network::transport", ERROR, "connection closed: the handler panicked", peer = address);
                }
                Err(CloseReason::Broken(error)) => {
                    event!(target: "headwater::network::transport", DEBUG, "connection closed: I/O error", peer = address, reason = error)
                }
                Ok(()) => {}
            }
            // Release the permit before closing the socket, so a client that sees the close can reconnect at once.
            drop(theirs);
            drop(stream);
        });
        // The task may have finished already.
        if let Some(handle) = door.connections.lock().tasks.get_mut(&id) {
            *handle = task;
        }
    }
}

/// Performs the TLS handshake if configured, then serves the connection until it closes, fails or times out.
async fn serve(socket: &mut TcpStream, address: SocketAddr, listener: &ListenerState) -> Result<(), CloseReason> {
    socket.set_nodelay(true)?;
    let reached = socket.local_addr()?;
    let late = Instant::now() + listener.limits.frame_timeout;
    let mut shut = listener.is_shut.subscribe();
    let accepting = unless(shutdown_signal(&mut shut), timeout_at(late, listener.encryption.accept(socket)));
    let Some(accepted) = accepting.await else { return Ok(()) };
    let (mut stream, principal) = accepted.map_err(|_| CloseReason::Late)?.map_err(|_| CloseReason::Denied)?;
    // With SASL, the principal comes from the login and not from the client certificate.
    let standing = if listener.settings.sasl.is_some() { AuthState::default() } else { AuthState::known(principal) };
    let peer = Arc::new(ConnectionState::new(address, reached, standing));
    let served = match &listener.settings.pages {
        Some(pages) => Box::pin(serve_http(&mut stream, &peer, listener, &**pages)).await,
        None => serve_kafka(&mut stream, &peer, listener).await,
    };
    stream.send_close_notify().await;
    served
}
