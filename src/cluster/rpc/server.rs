//! The other end of the calls: takes connections from nodes, and has their requests answered.
//!
//! Each request is a task, so that a slow one holds up no other; it ends when its caller no longer waits. Who sends more
//! than may be worked on, or does not read what it asked for, is no longer read from, and so holds up itself.

use std::collections::BTreeMap;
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

use crate::cluster::rpc::frame::{self, FRAME_BYTES_MAX, Frame, FrameReader, Kind, Parcel};
use crate::cluster::rpc::handshake::{Hello, Refusal, receive_caller};
use crate::cluster::rpc::security::PeerSecurity;
use crate::cluster::rpc::transport::{Acceptor, BoxFuture, Stream};
use crate::net::task::{Panicked, caught, first};

/// For whoever connects to say who it is.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// How long accepting waits after it failed: mostly no descriptor is left, and the next try would fail as well.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// Of one connection's requests that are worked on, and answers that it has not read.
const FLIGHT_BYTES_MAX: usize = 4 * FRAME_BYTES_MAX;

/// What answers requests.
pub(crate) trait Service: Send + Sync + 'static {
    /// The answer to a request, of 8 MiB at most. Dropped where it stands when the caller no longer waits. A panic is the
    /// caller's to hear of, and nobody else's.
    ///
    /// A connection may have a thousand short requests worked on at once. Who gives long answers to such has to see to
    /// it that they are not all made at once: what is held back here are the requests behind them.
    fn call(self: Arc<Self>, from: Caller, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;

    /// Whether a caller is let in.
    fn admits(&self, hello: &Hello) -> Result<(), Refusal>;
}

/// Who calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) address: SocketAddr,
    /// What it says of itself. That it is a node at all, its certificate has proved where there is TLS.
    pub(crate) hello: Hello,
}

/// How many connections are taken; one more is closed at once. Visitors may have half of them: so many programs that use
/// a cluster do not keep its nodes from each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) connections: usize,
    /// From one address: a stranger who has only one cannot keep the nodes out.
    pub(crate) connections_per_address: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 1024, connections_per_address: 128 }
    }
}

/// Room for visitors: in all, and at their address.
type VisitorsRoom = [Arc<Semaphore>; 2];

/// Answers whoever comes, until it is dropped; then all connections are closed.
pub(crate) async fn serve(
    mut acceptor: Box<dyn Acceptor>,
    service: Arc<dyn Service>,
    security: PeerSecurity,
    limits: Limits,
) {
    let mut connections = JoinSet::new();
    let mut by_address = BTreeMap::new();
    let half = |connections: usize| Arc::new(Semaphore::new(connections.div_ceil(2)));
    let for_visitors = half(limits.connections);
    loop {
        let accepted = acceptor.accept().await;
        while let Some(left) = connections.try_join_next() {
            let left = left.expect("its panics are caught, and nobody aborts it");
            match by_address.remove(&left) {
                None | Some((1, _)) => {}
                Some((there, room)) => drop(by_address.insert(left, (there - 1, room))),
            }
        }
        let Ok((stream, address)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        // An IPv4 node has one address, also where the acceptor speaks IPv6.
        let ip = address.ip().to_canonical();
        let known = by_address.get(&ip).cloned();
        let (there, room) = known.unwrap_or_else(|| (0, half(limits.connections_per_address)));
        if connections.len() >= limits.connections || there >= limits.connections_per_address {
            continue;
        }
        by_address.insert(ip, (there + 1, Arc::clone(&room)));
        let room = [Arc::clone(&for_visitors), room];
        let (service, security) = (Arc::clone(&service), security.clone());
        connections.spawn(async move {
            // The caller hears why it was closed, or has closed it.
            let _ = caught(converse(stream, address, service, &security, &room)).await;
            ip
        });
    }
}

/// Answers one caller.
async fn converse(
    stream: Box<dyn Stream>,
    address: SocketAddr,
    service: Arc<dyn Service>,
    security: &PeerSecurity,
    for_visitors: &VisitorsRoom,
) -> io::Result<Infallible> {
    let arriving = async {
        let mut stream = security.accept(stream).await?;
        let hello = receive_caller(&mut *stream, |hello| service.admits(hello)).await?;
        Ok::<_, io::Error>((stream, hello))
    };
    let (stream, hello) = timeout(HANDSHAKE_MAX, arriving).await??;
    let is_visitor = hello.node == Hello::VISITOR;
    let places = for_visitors.iter().filter(|_| is_visitor).map(|room| room.try_acquire());
    let _places = places.collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
    let (reading, writing) = split(stream);
    let (outbox, parcels) = unbounded_channel();
    let room = Arc::new(Semaphore::new(FLIGHT_BYTES_MAX));
    let desk = Desk { service, caller: Caller { address, hello }, room, outbox };
    let reading = desk.read(FrameReader::new(reading, security.integrity()));
    first(reading, frame::write(writing, security.integrity(), parcels, |_| true)).await
}

/// Where one caller's requests are worked on.
#[derive(Clone)]
struct Desk {
    service: Arc<dyn Service>,
    caller: Caller,
    /// For requests that are worked on, and for answers until they are written.
    room: Arc<Semaphore>,
    outbox: UnboundedSender<Parcel>,
}

impl Desk {
    async fn read(&self, mut frames: FrameReader<ReadHalf<Box<dyn Stream>>>) -> io::Result<Infallible> {
        // Dropped with the connection, and what is worked on with it.
        let mut working = JoinSet::new();
        let mut by_correlation = BTreeMap::new();
        loop {
            let frame = frames.next().await?;
            while let Some(done) = working.try_join_next() {
                // One that was cancelled is gone from there.
                done.ok().and_then(|correlation| by_correlation.remove(&correlation));
            }
            match frame.kind {
                Kind::Alive => {}
                Kind::Request => {
                    let correlation = frame.correlation;
                    let place = self.place(&frame).await;
                    by_correlation.insert(correlation, working.spawn(self.clone().answer(frame, place)));
                }
                Kind::Cancel => {
                    if let Some(task) = by_correlation.remove(&frame.correlation) {
                        task.abort();
                    }
                }
                Kind::Answer | Kind::Failed => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "it answers where it was to ask"));
                }
            }
        }
    }

    /// Returns the request's number, for whoever keeps the list.
    async fn answer(self, request: Frame, place: OwnedSemaphorePermit) -> u64 {
        let correlation = request.correlation;
        let answering = async {
            let answer = Arc::clone(&self.service).call(self.caller, request.body).await;
            assert!(answer.len() <= FRAME_BYTES_MAX, "an answer of {} bytes, {FRAME_BYTES_MAX} allowed", answer.len());
            answer
        };
        let frame = match caught(answering).await {
            Ok(body) => Frame { kind: Kind::Answer, correlation, body },
            Err(Panicked) => Frame::bare(Kind::Failed, correlation),
        };
        // Before the answer's: two that hold one and wait for another would wait for ever.
        drop(place);
        let place = self.place(&frame).await;
        // Nobody reads it where the connection has ended.
        let _ = self.outbox.send((frame, Some(place)));
        correlation
    }

    async fn place(&self, frame: &Frame) -> OwnedSemaphorePermit {
        let room = Arc::clone(&self.room).acquire_many_owned(frame.cost()).await;
        room.expect("nobody closes it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::handshake::introduce;
    use crate::platform::sync::{AtomicUsize, Ordering};
    use tokio::io::duplex;

    const ANSWER_BYTES: usize = 64 << 10;
    const REQUESTS: usize = 3000;

    /// Gives long answers, and counts them.
    struct Generous(AtomicUsize);

    impl Service for Generous {
        fn call(self: Arc<Self>, _: Caller, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { vec![7; ANSWER_BYTES] })
        }

        fn admits(&self, _: &Hello) -> Result<(), Refusal> {
            Ok(())
        }
    }

    #[test]
    fn who_does_not_read_is_not_read_from_until_it_does() {
        let test = async {
            let service = Arc::new(Generous(AtomicUsize::new(0)));
            let (mut greedy, stream) = duplex(1 << 20);
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let serving = Arc::clone(&service);
            let room = std::array::from_fn(|_| Arc::new(Semaphore::new(1)));
            tokio::spawn(
                async move { converse(Box::new(stream), address, serving, &PeerSecurity::Insecure, &room).await },
            );
            introduce(&mut greedy, Hello { cluster: 0, node: 0 }).await.unwrap().unwrap();
            let (reading, writing) = split(greedy);
            let (outbox, parcels) = unbounded_channel();
            for correlation in 0..REQUESTS as u64 {
                outbox.send((Frame::bare(Kind::Request, correlation), None)).unwrap();
            }
            let integrity = PeerSecurity::Insecure.integrity();
            tokio::spawn(frame::write(writing, integrity, parcels, |_| true));
            // The clock jumps when nothing is left to be done.
            sleep(Duration::from_secs(60)).await;
            let begun = service.0.load(Ordering::Relaxed);
            assert!((100..REQUESTS / 2 + 100).contains(&begun), "{begun} were answered for nobody");

            let mut frames = FrameReader::new(reading, integrity);
            let mut answers = 0;
            while answers < REQUESTS {
                answers += usize::from(frames.next().await.unwrap().kind == Kind::Answer);
            }
        };
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test);
    }
}
