//! The RPC server: accepts connections and passes their requests to a [`Service`].
//!
//! Each request runs in its own task, so a slow one does not block others, and is aborted when the client cancels it.
//! If a client has too many requests in flight or does not read its responses, the server stops reading from that
//! connection (backpressure).

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{ReadHalf, split};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::rpc::frame::{self, FRAME_BYTES_MAX, Frame, FrameReader, Kind, QueuedFrame};
use crate::cluster::rpc::handshake::{HandshakeError, Hello, server_handshake};
use crate::cluster::rpc::security::{PeerSecurity, tls_failure};
use crate::cluster::rpc::transport::{Acceptor, BoxFuture, Stream};
use crate::common::sorted::SortedMap;
use crate::net::task::{Panicked, caught, first};

/// The time that a new connection has to complete the TLS and RPC handshakes.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// The backoff after a failed accept. The usual cause is a lack of file descriptors, so an immediate retry would fail
/// too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// The per-connection limit on the bytes of requests being handled and responses not yet written.
const FLIGHT_BYTES_MAX: usize = 4 * FRAME_BYTES_MAX;

/// The handler of an RPC server's requests.
pub(crate) trait Service: Send + Sync + 'static {
    /// Handles a request and returns the response, which must not exceed 8 MiB. The future is dropped if the client
    /// cancels the call. A panic fails only this call.
    ///
    /// One connection may have about a thousand small requests in flight. The server's memory limit delays only
    /// requests that it has not started yet. A service with large responses must therefore limit how many of them it
    /// builds at once.
    fn call(self: Arc<Self>, from: Caller, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;

    /// Decides whether to accept a client's handshake.
    fn admits(&self, hello: &Hello) -> Result<(), HandshakeError>;

    /// Returns the address by which the handshake names this server, or an empty string.
    fn address(&self) -> &str {
        ""
    }

    /// Notes that a client of another cluster was rejected, although it has dialled that very address.
    fn claimed_by(&self, _hello: &Hello) {}

    /// Notes that the TLS handshake with a client has failed.
    fn tls_has_failed(&self, _cause: String) {}
}

/// The address and identity of the client that sent a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) address: SocketAddr,
    /// The identity that the client claims in its handshake. It is not verified: with TLS, the client proves only that
    /// a trusted CA has signed its certificate.
    pub(crate) hello: Hello,
}

/// The connection limits of the RPC server, which closes excess connections immediately.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) connections: usize,
    /// The limit per IP address, so that a single host cannot lock out the nodes.
    pub(crate) connections_per_address: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 1024, connections_per_address: 128 }
    }
}

/// Accepts and serves connections until the future is dropped, which closes all of them.
pub(crate) async fn serve(
    mut acceptor: Box<dyn Acceptor>,
    service: Arc<dyn Service>,
    security: PeerSecurity,
    limits: Limits,
) {
    let mut connections = JoinSet::new();
    let mut by_address = SortedMap::new();
    loop {
        let accepted = acceptor.accept().await;
        while let Some(left) = connections.try_join_next() {
            let left = left.expect("connection tasks catch panics and are never aborted");
            match by_address.remove(&left) {
                None | Some(1) => {}
                Some(there) => _ = by_address.insert(left, there - 1),
            }
        }
        let Ok((stream, address)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // Map IPv4-mapped IPv6 addresses to IPv4, so that each host is counted once.
        let ip = address.ip().to_canonical();
        let there = by_address.get(&ip).copied().unwrap_or(0);
        if connections.len() >= limits.connections || there >= limits.connections_per_address {
            continue;
        }
        by_address.insert(ip, there + 1);
        let (service, security) = (Arc::clone(&service), security.clone());
        connections.spawn(async move {
            // The error can be ignored: the client has either closed the connection or sees the failure itself.
            let _ = caught(serve_connection(stream, address, service, &security)).await;
            ip
        });
    }
}

/// Performs the handshake on one connection, then serves its requests until it fails.
async fn serve_connection(
    stream: Box<dyn Stream>,
    address: SocketAddr,
    service: Arc<dyn Service>,
    security: &PeerSecurity,
) -> io::Result<Infallible> {
    let arriving = async {
        let note = |error: &io::Error| tls_failure(error).into_iter().for_each(|cause| service.tls_has_failed(cause));
        let mut stream = security.accept(stream).await.inspect_err(note)?;
        let admits = |hello: &Hello, dialled: &[u8]| {
            let verdict = service.admits(hello);
            if matches!(verdict, Err(HandshakeError::OtherCluster { .. })) && dialled == service.address().as_bytes() {
                service.claimed_by(hello);
            }
            verdict
        };
        let hello = server_handshake(&mut *stream, service.address(), admits).await?;
        Ok::<_, io::Error>((stream, hello))
    };
    let (stream, hello) = timeout(HANDSHAKE_MAX, arriving).await??;
    let (reading, writing) = split(stream);
    let (outbox, batches) = unbounded_channel();
    let room = Arc::new(Semaphore::new(FLIGHT_BYTES_MAX));
    let desk = RequestPool { service, caller: Caller { address, hello }, room, outbox };
    let reading = desk.read(FrameReader::new(reading, security.integrity()));
    first(reading, frame::write(writing, security.integrity(), batches, |_| true)).await
}

/// The shared state of the request tasks of one connection.
#[derive(Clone)]
struct RequestPool {
    service: Arc<dyn Service>,
    caller: Caller,
    /// The byte budget for requests being handled and for responses not yet written.
    room: Arc<Semaphore>,
    outbox: UnboundedSender<QueuedFrame>,
}

impl RequestPool {
    async fn read(&self, mut frames: FrameReader<ReadHalf<Box<dyn Stream>>>) -> io::Result<Infallible> {
        // Dropping this set with the connection aborts the requests in flight.
        let mut working = JoinSet::new();
        let mut by_correlation = SortedMap::new();
        loop {
            let frame = frames.next().await?;
            while let Some(done) = working.try_join_next() {
                // A cancelled task has already been removed from the map.
                done.ok().and_then(|correlation| by_correlation.remove(&correlation));
            }
            match frame.kind {
                Kind::Alive => {}
                Kind::Request => {
                    let correlation = frame.correlation;
                    let place = self.acquire_permit(&frame).await;
                    by_correlation.insert(correlation, working.spawn(self.clone().answer(frame, place)));
                }
                Kind::Cancel => {
                    if let Some(task) = by_correlation.remove(&frame.correlation) {
                        task.abort();
                    }
                }
                Kind::Response | Kind::Failed => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the client sent a server-only frame"));
                }
            }
        }
    }

    /// Handles one request and queues the response. Returns the correlation ID, so that the connection's read loop can
    /// remove the request from its table of running requests.
    async fn answer(self, request: Frame, place: OwnedSemaphorePermit) -> u64 {
        let correlation = request.correlation;
        let answering = async {
            let answer = Arc::clone(&self.service).call(self.caller, request.body).await;
            assert!(answer.len() <= FRAME_BYTES_MAX, "response of {} bytes exceeds {FRAME_BYTES_MAX}", answer.len());
            answer
        };
        let frame = match caught(answering).await {
            Ok(body) => Frame { kind: Kind::Response, correlation, body },
            Err(Panicked) => Frame::bare(Kind::Failed, correlation),
        };
        // Release the request's permit first: tasks that held one permit while waiting for another could deadlock.
        drop(place);
        let place = self.acquire_permit(&frame).await;
        // The send fails only if the connection has closed.
        let _ = self.outbox.send((frame, Some(place)));
        correlation
    }

    async fn acquire_permit(&self, frame: &Frame) -> OwnedSemaphorePermit {
        let room = Arc::clone(&self.room).acquire_many_owned(frame.cost()).await;
        room.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::handshake::client_handshake;
    use crate::platform::sync::{AtomicUsize, Ordering};
    use tokio::io::duplex;

    const ANSWER_BYTES: usize = 64 << 10;
    const REQUESTS: usize = 3000;

    /// A service that returns large responses and counts the requests.
    struct Generous(AtomicUsize);

    impl Service for Generous {
        fn call(self: Arc<Self>, _: Caller, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { vec![7; ANSWER_BYTES] })
        }

        fn admits(&self, _: &Hello) -> Result<(), HandshakeError> {
            Ok(())
        }
    }

    #[test]
    fn client_that_stops_reading_gets_backpressure() {
        let test = async {
            let service = Arc::new(Generous(AtomicUsize::new(0)));
            let (mut greedy, stream) = duplex(1 << 20);
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let serving = Arc::clone(&service);
            tokio::spawn(
                async move { serve_connection(Box::new(stream), address, serving, &PeerSecurity::Insecure).await },
            );
            client_handshake(&mut greedy, Hello { cluster: 0, node: 0 }, "").await.unwrap().unwrap();
            let (reading, writing) = split(greedy);
            let (outbox, batches) = unbounded_channel();
            for correlation in 0..REQUESTS as u64 {
                outbox.send((Frame::bare(Kind::Request, correlation), None)).unwrap();
            }
            let integrity = PeerSecurity::Insecure.integrity();
            tokio::spawn(frame::write(writing, integrity, batches, |_| true));
            // The paused clock advances only once all tasks are idle.
            sleep(Duration::from_secs(60)).await;
            let begun = service.0.load(Ordering::Relaxed);
            assert!(
                (100..REQUESTS / 2 + 100).contains(&begun),
                "{begun} requests were handled while no response was read"
            );

            let mut frames = FrameReader::new(reading, integrity);
            let mut answers = 0;
            while answers < REQUESTS {
                answers += usize::from(frames.next().await.unwrap().kind == Kind::Response);
            }
        };
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test);
    }
}
