//! One connection to another node, from the first try to its end, and who waits for answers on it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{ReadHalf, split};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use crate::cluster::rpc::frame::{self, FRAME_BYTES_MAX, Frame, FrameReader, Kind, Parcel};
use crate::cluster::rpc::handshake::{Hello, Refusal, introduce};
use crate::cluster::rpc::security::PeerSecurity;
use crate::cluster::rpc::transport::{Net, Stream};
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;

/// How long it may take to reach a node and to be let in.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// Of requests that wait to be written; more wait with their callers.
const WAITING_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// A call that has no answer.
#[derive(Clone, Debug, thiserror::Error)]
#[error("no answer from {address}: {source}")]
pub(crate) struct CallError {
    /// Who was called.
    pub(crate) address: String,
    /// Whether the other side may have acted on the request.
    pub(crate) was_sent: bool,
    pub(crate) source: Failure,
}

/// Why there is no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0:?} were not enough")]
    Late(Duration),
    #[error(transparent)]
    Refused(Refusal),
    #[error("{0}")]
    Broken(Arc<io::Error>),
    #[error("what worked on the request panicked there")]
    Panicked,
    #[error("a request of {bytes} bytes is too long, {FRAME_BYTES_MAX} are allowed; send it in parts")]
    TooLong {
        /// The request's length.
        bytes: usize,
    },
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Broken(Arc::new(error))
    }
}

/// A connection, which may be in the making.
#[derive(Debug)]
pub(super) struct Link {
    address: String,
    outbox: UnboundedSender<Parcel>,
    /// For requests that wait to be written; closed when the connection has ended.
    room: Arc<Semaphore>,
    /// Nothing is taken or waited for while it is held.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the last request.
    last: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// Why the connection is none any more.
    end: Option<Failure>,
}

#[derive(Debug)]
struct Waiting {
    answer: oneshot::Sender<Result<Vec<u8>, CallError>>,
    was_sent: bool,
}

impl Link {
    /// One that somebody has yet to [`run`](Self::run), with what comes out of its outbox.
    pub(super) fn new(address: &str) -> (Arc<Self>, UnboundedReceiver<Parcel>) {
        let (outbox, parcels) = unbounded_channel();
        let room = Arc::new(Semaphore::new(WAITING_BYTES_MAX));
        (Arc::new(Self { address: address.into(), outbox, room, state: Mutex::default() }), parcels)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.room.is_closed()
    }

    /// Sends a request and waits for its answer. Who stops waiting has it cancelled.
    pub(super) async fn call(&self, request: Vec<u8>, patience: Duration) -> Result<Vec<u8>, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(self.error(false, Failure::TooLong { bytes: request.len() }));
        }
        let question = Question::new(self);
        match timeout(patience, question.ask(request)).await {
            Ok(answer) => answer,
            Err(_) => Err(self.error(question.withdraw(), Failure::Late(patience))),
        }
    }

    /// Connects, and carries requests and answers until the connection breaks.
    pub(super) async fn run(
        &self,
        net: Arc<dyn Net>,
        security: PeerSecurity,
        hello: Hello,
        outbox: UnboundedReceiver<Parcel>,
    ) {
        let Err(failure) = self.converse(&*net, &security, hello, outbox).await;
        self.room.close();
        let waiting = {
            let mut state = self.state.lock();
            state.end = Some(failure.clone());
            std::mem::take(&mut state.waiting)
        };
        for Waiting { answer, was_sent } in waiting.into_values() {
            // Who no longer waits has withdrawn.
            let _ = answer.send(Err(self.error(was_sent, failure.clone())));
        }
    }

    async fn converse(
        &self,
        net: &dyn Net,
        security: &PeerSecurity,
        hello: Hello,
        outbox: UnboundedReceiver<Parcel>,
    ) -> Result<Infallible, Failure> {
        let connecting = async {
            let stream = net.connect(&self.address).await?;
            let mut stream = security.connect(stream, &self.address).await?;
            introduce(&mut *stream, hello).await?.map_err(Failure::Refused)?;
            Ok::<_, Failure>(stream)
        };
        let late =
            || io::Error::new(io::ErrorKind::TimedOut, format!("it could not be reached within {CONNECT_MAX:?}"));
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
                Kind::Answer => Ok(body),
                Kind::Failed => Err(self.error(true, Failure::Panicked)),
                Kind::Request | Kind::Cancel => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "it asks where it was to answer"));
                }
            };
            // Of a request that was withdrawn nobody waits for the answer.
            if let Some(waiting) = self.state.lock().waiting.remove(&correlation) {
                let _ = waiting.answer.send(answer);
            }
        }
    }

    /// Whether a frame is still to be written. From here on the other side may have it.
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

/// Somebody who waits for an answer, or for the room to ask.
struct Question<'a> {
    link: &'a Link,
    correlation: u64,
}

impl<'a> Question<'a> {
    fn new(link: &'a Link) -> Self {
        let mut state = link.state.lock();
        state.last += 1;
        Self { link, correlation: state.last }
    }

    async fn ask(&self, request: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let Self { link, correlation } = *self;
        let frame = Frame { kind: Kind::Request, correlation, body: request };
        // It fails where the link has ended, as the state says.
        let room = Arc::clone(&link.room).acquire_many_owned(frame.cost()).await.ok();
        let (answer, answered) = oneshot::channel();
        {
            let mut state = link.state.lock();
            if let Some(failure) = &state.end {
                return Err(link.error(false, failure.clone()));
            }
            state.waiting.insert(correlation, Waiting { answer, was_sent: false });
        }
        // Where the link ends at this moment, whoever ends it answers.
        let _ = link.outbox.send((frame, room));
        answered.await.expect("whoever takes the other half out answers, and nobody else drops it")
    }

    /// Stops waiting; says whether the other side may have the request, and has it told.
    fn withdraw(&self) -> bool {
        let waiting = self.link.state.lock().waiting.remove(&self.correlation);
        let was_sent = waiting.is_some_and(|waiting| waiting.was_sent);
        if was_sent {
            let _ = self.link.outbox.send((Frame::bare(Kind::Cancel, self.correlation), None));
        }
        was_sent
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
