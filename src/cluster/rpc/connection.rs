//! One outgoing RPC connection, from connect to close, and the calls in flight on it.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{ReadHalf, split};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use crate::cluster::rpc::frame::{self, FRAME_BYTES_MAX, Frame, FrameReader, Kind, QueuedFrame};
use crate::cluster::rpc::handshake::{HandshakeError, Hello, client_handshake};
use crate::cluster::rpc::security::PeerSecurity;
use crate::cluster::rpc::transport::{Net, RESOLVED_TO, Stream};
use crate::common::sorted::SortedMap;
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;

/// The timeout for connecting to a node and completing the handshake.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The traffic class of a request. Each class (lane) has its own connection to a node, so a large request cannot delay
/// a heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lane {
    /// Small, urgent requests such as heartbeats and votes.
    Control = 0,
    /// Requests or responses that may be large.
    Bulk = 1,
    /// Long polls, which the server holds until it has something to report.
    LongPoll = 2,
}

/// How long new calls use a connection to a node that advertises another address than the one that was dialled (RPC-5).
const ALIAS_TIME: Duration = Duration::from_secs(2);
/// The limit on request bytes queued for writing. Further callers wait (backpressure).
const WAITING_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// The error of an RPC that got no response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("no response from {address}: {source}")]
pub(crate) struct CallError {
    /// The address that was called.
    pub(crate) address: String,
    /// True if the server may have received and executed the request.
    pub(crate) was_sent: bool,
    pub(crate) source: Failure,
}

/// The reason why an RPC got no response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("timed out after {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Refused(HandshakeError),
    #[error("{0}")]
    Broken(Arc<io::Error>),
    #[error("the request handler panicked on the remote node")]
    Panicked,
    #[error("a request of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX}; split it")]
    TooLong {
        /// The request's length.
        bytes: usize,
    },
}

impl Failure {
    /// Returns whether the address was silent, as opposed to unknown or closed.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Timeout(_))
            || matches!(self, Self::Broken(error) if error.kind() == io::ErrorKind::TimedOut)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Broken(Arc::new(error))
    }
}

/// An outgoing connection to one node. It accepts calls while it is still connecting.
#[derive(Debug)]
pub(super) struct RpcConnection {
    address: String,
    outbox: UnboundedSender<QueuedFrame>,
    /// The byte budget for requests queued for writing. Closed when the connection ends.
    room: Arc<Semaphore>,
    /// The calls in flight. No code waits or takes another lock while holding this one.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The correlation ID of the latest request.
    last: u64,
    waiting: SortedMap<u64, Waiting>,
    /// The failure that closed the connection, if it is closed.
    end: Option<Failure>,
    /// Since when the peer is known to advertise another address.
    alias_since: Option<Instant>,
}

#[derive(Debug)]
struct Waiting {
    answer: oneshot::Sender<Result<Vec<u8>, CallError>>,
    was_sent: bool,
}

impl RpcConnection {
    /// Creates a connection that is not started yet. Pass the returned receiver to [`run`](Self::run).
    pub(super) fn new(address: &str) -> (Arc<Self>, UnboundedReceiver<QueuedFrame>) {
        let (outbox, batches) = unbounded_channel();
        let room = Arc::new(Semaphore::new(WAITING_BYTES_MAX));
        (Arc::new(Self { address: address.into(), outbox, room, state: Mutex::default() }), batches)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.room.is_closed()
    }

    /// Notes that the peer advertises another address than the one that was dialled.
    pub(super) fn mark_alias(&self) {
        self.state.lock().alias_since.get_or_insert_with(Instant::now);
    }

    /// Returns whether the address should be resolved again, because it may lead to the wrong node.
    pub(super) fn is_outdated(&self) -> bool {
        self.state.lock().alias_since.is_some_and(|since| since.elapsed() >= ALIAS_TIME)
    }

    /// Sends a request and waits for the response. Dropping the future or timing out cancels the request.
    pub(super) async fn call(&self, request: Vec<u8>, patience: Duration) -> Result<Vec<u8>, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(self.error(false, Failure::TooLong { bytes: request.len() }));
        }
        let question = PendingCall::new(self);
        match timeout(patience, question.ask(request)).await {
            Ok(answer) => answer,
            Err(_) => Err(self.error(question.cancel(), Failure::Timeout(patience))),
        }
    }

    /// Connects, then writes requests and reads responses until the connection fails.
    pub(super) async fn run(
        &self,
        net: Arc<dyn Net>,
        security: PeerSecurity,
        hello: Hello,
        outbox: UnboundedReceiver<QueuedFrame>,
    ) {
        let Err(failure) = self.drive(&*net, &security, hello, outbox).await;
        self.room.close();
        let waiting = {
            let mut state = self.state.lock();
            state.end = Some(failure.clone());
            std::mem::take(&mut state.waiting)
        };
        for Waiting { answer, was_sent } in waiting.into_values() {
            // The send fails only if the caller has stopped waiting.
            let _ = answer.send(Err(self.error(was_sent, failure.clone())));
        }
    }

    async fn drive(
        &self,
        net: &dyn Net,
        security: &PeerSecurity,
        hello: Hello,
        outbox: UnboundedReceiver<QueuedFrame>,
    ) -> Result<Infallible, Failure> {
        let connecting = async {
            let (name, socket) = self.address.split_once(RESOLVED_TO).unwrap_or((&self.address, &self.address));
            let mut stream = security.connect(net.connect(socket).await?, name).await?;
            let advertised = client_handshake(&mut *stream, hello, name).await?.map_err(Failure::Refused)?;
            if !advertised.is_empty() && advertised != name {
                self.mark_alias();
            }
            Ok::<_, Failure>(stream)
        };
        let late = || io::Error::new(io::ErrorKind::TimedOut, format!("could not connect within {CONNECT_MAX:?}"));
        let stream = timeout(CONNECT_MAX, connecting).await.map_err(|_| late())??;
        let (reading, writing) = split(stream);
        let reading = self.read(FrameReader::new(reading, security.integrity()));
        let writing = frame::write(writing, security.integrity(), outbox, |frame| self.is_wanted(frame));
        let Err(error) = first(reading, writing).await;
        Err(error.into())
    }

    async fn read(&self, mut frames: FrameReader<ReadHalf<Box<dyn Stream>>>) -> io::Result<Infallible> {
        loop {
            let Frame { kind, correlation, body } = frames.next().await?;
            let answer = match kind {
                Kind::Alive => continue,
                Kind::Response => Ok(body),
                Kind::Failed => Err(self.error(true, Failure::Panicked)),
                Kind::Request | Kind::Cancel => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "the server sent a client-only frame"));
                }
            };
            // Ignore the response to a cancelled request.
            if let Some(waiting) = self.state.lock().waiting.remove(&correlation) {
                let _ = waiting.answer.send(answer);
            }
        }
    }

    /// Returns whether a queued frame should still be written, which is false only for a request whose caller has
    /// cancelled it. Marks a request that will be written as sent.
    fn is_wanted(&self, frame: &Frame) -> bool {
        if frame.kind != Kind::Request {
            return true;
        }
        let mut state = self.state.lock();
        let waiting = state.waiting.get_mut(&frame.correlation);
        waiting.map(|waiting| waiting.was_sent = true).is_some()
    }

    fn error(&self, was_sent: bool, source: Failure) -> CallError {
        CallError { address: self.address.clone(), was_sent, source }
    }
}

/// A call that is waiting for queue capacity or for its response. Dropping it cancels the request.
struct PendingCall<'a> {
    link: &'a RpcConnection,
    correlation: u64,
}

impl<'a> PendingCall<'a> {
    fn new(link: &'a RpcConnection) -> Self {
        let mut state = link.state.lock();
        state.last += 1;
        Self { link, correlation: state.last }
    }

    async fn ask(&self, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let Self { link, correlation } = *self;
        let frame = Frame { kind: Kind::Request, correlation, body: request };
        // This fails only if the connection has closed, which the state check below reports.
        let room = Arc::clone(&link.room).acquire_many_owned(frame.cost()).await.ok();
        let (answer, answered) = oneshot::channel();
        {
            let mut state = link.state.lock();
            if let Some(failure) = &state.end {
                return Err(link.error(false, failure.clone()));
            }
            state.waiting.insert(correlation, Waiting { answer, was_sent: false });
        }
        // If the connection is closing right now, `run` completes this call with the error.
        let _ = link.outbox.send((frame, room));
        answered.await.expect("a pending call is completed before its sender is dropped")
    }

    /// Cancels the call, and notifies the server if the request was sent. Returns whether it was sent.
    fn cancel(&self) -> bool {
        let waiting = self.link.state.lock().waiting.remove(&self.correlation);
        let was_sent = waiting.is_some_and(|waiting| waiting.was_sent);
        if was_sent {
            let _ = self.link.outbox.send((Frame::bare(Kind::Cancel, self.correlation), None));
        }
        was_sent
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}
