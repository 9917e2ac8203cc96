//! Faults at a Kafka port, written down by a test before they happen: see
//! [`docs::kafka`](crate::docs::kafka#as-a-test-double).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::resource::Operation;
use crate::common::error::{Error, Result};
use crate::common::types::PartitionId;
use crate::platform::sync::plain::Mutex;
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

use super::context::Session;
use super::leader_view::Strikes;
use super::resolve::topic_of;
use crate::kafka::context::server_state::Served;
use crate::kafka::handlers::error_response::{Concerned, Refuse};
use crate::kafka::handlers::{
    classic_group, consumer_group, fetch, framed, init_producer_id, list_offsets, metadata, not_coordinator,
    offset_commit, produce, topics, transactions,
};
use crate::kafka::protocol::messages::api_versions::ApiVersionsRequest;
use crate::kafka::protocol::messages::fetch::FetchRequest;
use crate::kafka::protocol::messages::group_offsets::{OffsetCommitRequest, OffsetFetchRequest};
use crate::kafka::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    SyncGroupRequest,
};
use crate::kafka::protocol::messages::header::{RequestHeader, read_request};
use crate::kafka::protocol::messages::metadata::MetadataRequest;
use crate::kafka::protocol::messages::offsets::ListOffsetsRequest;
use crate::kafka::protocol::messages::produce::ProduceRequest;
use crate::kafka::protocol::messages::producers::InitProducerIdRequest;
use crate::kafka::protocol::messages::topics::CreateTopicsRequest;
use crate::kafka::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, TxnOffsetCommitRequest,
};
use crate::kafka::protocol::wire::{Message, Pieces, Reader, WireError};

pub use crate::kafka::protocol::error_code::ErrorCode;

/// Something that goes wrong between a client and a port. It is written down with [`Port::script`](crate::Port::script)
/// and strikes the next request that it is for: once, unless it is told [otherwise](Self::times).
///
/// Of several faults for one request the first strikes, so two of them are two tries that go wrong one after the other.
///
/// ```
/// use headwater::fault::{Api, ErrorCode, Fault};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = headwater::Broker::in_memory()?;
/// broker.topic("orders").create()?;
/// let port = broker.listen("127.0.0.1:0")?;
///
/// port.script(Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS).topic("orders").times(2))?;
/// port.script(Fault::lose_answer(Api::Produce))?; // the third try: stored, but the client does not hear of it
/// port.script(Fault::delay(Api::Fetch, Duration::from_millis(300)).client("billing"))?;
/// port.script(Fault::leader_change("orders", 0))?;
/// assert_eq!(port.faults()[0].left, Some(2)); // nobody has asked yet
///
/// // What cannot strike is refused, or a test would pass for nothing.
/// assert!(port.script(Fault::leader_change("no-such-topic", 0)).is_err());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a fault does nothing until it is scripted"]
pub struct Fault {
    kind: Kind,
    times: Option<u64>,
    topic: Option<String>,
    client: Option<String>,
    late: Duration,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Kind {
    Request(Api, Effect),
    LeaderChange(PartitionId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Effect {
    /// Nothing but that it takes long.
    Served,
    Refused(ErrorCode),
    Disconnected,
    AnswerLost,
}

impl Fault {
    /// The request is refused with this error, and nothing else is done about it.
    ///
    /// In a request for several topics only the one that the fault is [for](Self::topic) is refused. A client that
    /// wants no acks does not hear of it, and its records are lost.
    pub fn error(api: Api, code: ErrorCode) -> Self {
        Self::new(Kind::Request(api, Effect::Refused(code)))
    }

    /// The answer comes so much later; the request is carried out at once. Later requests over the same connection wait
    /// behind it. The time is that of the broker's clock: one that is moved by hand holds the answer until it was
    /// moved.
    pub fn delay(api: Api, late: Duration) -> Self {
        Self::new(Kind::Request(api, Effect::Served)).after(late)
    }

    /// The connection is closed, and the request was never carried out.
    pub fn disconnect(api: Api) -> Self {
        Self::new(Kind::Request(api, Effect::Disconnected))
    }

    /// The request is carried out, and the connection closed instead of an answer. The client cannot tell this from
    /// [`disconnect`](Self::disconnect), and will try again: a producer that is not idempotent stores its records
    /// twice.
    pub fn lose_answer(api: Api) -> Self {
        Self::new(Kind::Request(api, Effect::AnswerLost))
    }

    /// Another node leads the partition from now on. Whoever produces, fetches or looks for offsets there is told
    /// `NOT_LEADER_OR_FOLLOWER` until it has then asked for metadata again, where it finds a leader in a later epoch:
    /// this node, under its old address. Clients are told apart by their `client.id`, and each of them is struck, also
    /// one that connects later.
    ///
    /// It is so at all ports of the broker, and stays so: [`Port::clear_faults`](crate::Port::clear_faults) does not
    /// take it back. How often it strikes is the clients' doing, so [`times`](Self::times) and [`after`](Self::after)
    /// are refused for it.
    pub fn leader_change(topic: impl Into<String>, partition: PartitionId) -> Self {
        Self { topic: Some(topic.into()), times: None, ..Self::new(Kind::LeaderChange(partition)) }
    }

    /// Strikes so many requests.
    pub fn times(mut self, times: u64) -> Self {
        self.times = Some(times);
        self
    }

    /// Strikes all requests until the faults are [cleared](crate::Port::clear_faults).
    pub fn always(mut self) -> Self {
        self.times = None;
        self
    }

    /// Strikes only requests that name this topic. It need not exist.
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Strikes only the client that calls itself so: Kafka's `client.id`.
    pub fn client(mut self, client_id: impl Into<String>) -> Self {
        self.client = Some(client_id.into());
        self
    }

    /// What the client notices comes so much later: the error, or the end of the connection. See
    /// [`delay`](Self::delay).
    pub fn after(mut self, late: Duration) -> Self {
        self.late = late;
        self
    }

    fn new(kind: Kind) -> Self {
        Self { kind, times: Some(1), topic: None, client: None, late: Duration::ZERO }
    }
}

/// A fault at a port, and what has become of it: see [`Port::faults`](crate::Port::faults).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Scripted {
    /// As it was written down.
    pub fault: Fault,
    /// Requests that it has struck.
    pub struck: u64,
    /// Requests that it has yet to strike; `None` if there is no end to it.
    pub left: Option<u64>,
}

/// The faults of one port.
#[derive(Debug)]
pub(crate) struct Script {
    /// Whether a request may be struck.
    is_active: AtomicBool,
    /// Guards only itself. The list of topics is looked into while it is held.
    lines: Mutex<Vec<Line>>,
    news: Arc<Notify>,
}

#[derive(Debug)]
struct Line {
    fault: Fault,
    struck: Arc<Strikes>,
}

impl Line {
    fn left(&self) -> Option<u64> {
        self.fault.times.map(|times| times.saturating_sub(self.struck.count()))
    }
}

impl Script {
    /// Nothing goes wrong.
    pub(crate) fn new() -> Self {
        Self { is_active: AtomicBool::new(false), lines: Mutex::default(), news: Arc::new(Notify::new()) }
    }

    /// Writes a fault down.
    ///
    /// # Errors
    /// If it could never strike.
    pub(crate) fn add(&self, served: &Served, fault: Fault) -> Result<()> {
        let struck = Strikes::new(&self.news);
        let refuse =
            |setting, value: String, limit: &str| Err(Error::InvalidConfig { setting, value, limit: limit.into() });
        match &fault.kind {
            Kind::LeaderChange(_) if served.nodes().is_some() => {
                let limit = "a cluster elects its leaders; end the broker that leads";
                return refuse("fault", format!("{fault:?}"), limit);
            }
            Kind::LeaderChange(partition) => {
                if fault.times.is_some() || !fault.late.is_zero() {
                    let limit =
                        "a leader change lasts until clients have asked for metadata: give neither times nor time";
                    return refuse("fault", format!("{fault:?}"), limit);
                }
                let topic = served.broker().topic(fault.topic.as_deref().unwrap_or_default()).open()?;
                topic.partition(*partition)?;
                let place = (topic.id(), *partition);
                served.leaders.change(place, fault.client.clone(), Arc::clone(&struck));
            }
            Kind::Request(_, Effect::Refused(ErrorCode::NONE)) => {
                return refuse(
                    "fault.error",
                    ErrorCode::NONE.to_string(),
                    "it is no error, and clients would believe it",
                );
            }
            Kind::Request(api, _) if fault.topic.is_some() && !api.names_topics() => {
                return refuse("fault.topic", format!("{api:?}"), "such a request is not for one topic");
            }
            Kind::Request(..) => {}
        }
        let mut lines = self.lines.lock();
        lines.push(Line { fault, struck });
        self.update(&lines);
        Ok(())
    }

    pub(crate) fn clear(&self) {
        let mut lines = self.lines.lock();
        lines.clear();
        self.update(&lines);
        self.news.notify_all();
    }

    pub(crate) fn list(&self) -> Vec<Scripted> {
        let lines = self.lines.lock();
        let scripted =
            |line: &Line| Scripted { fault: line.fault.clone(), struck: line.struck.count(), left: line.left() };
        lines.iter().map(scripted).collect()
    }

    /// Waits until all have struck as often as they are to, and those without an end once; false if it takes too long.
    pub(crate) fn wait_struck(&self, deadline: Deadline) -> bool {
        let is_done = |line: &Line| line.left().map_or(line.struck.count() > 0, |left| left == 0);
        self.news.wait(deadline, || self.lines.lock().iter().all(is_done).then_some(())).is_some()
    }

    fn update(&self, lines: &[Line]) {
        let is_open = |line: &Line| matches!(line.fault.kind, Kind::Request(..)) && line.left() != Some(0);
        // Relaxed: whom it concerns asks later, over a socket.
        self.is_active.store(lines.iter().any(is_open), Ordering::Relaxed);
    }

    /// The fault that strikes a request, if one does.
    fn strike<'a>(&self, api: Api, session: &Session, request: &impl Refuse<'a>) -> Option<Fault> {
        let lines = self.lines.lock();
        // A former leader does nothing, so there is no answer that could be lost.
        let is_misled = matches!(api, Api::Produce | Api::Fetch | Api::ListOffsets)
            && request.topics().into_iter().any(|(name, id)| {
                topic_of(session, Operation::Describe, name, id)
                    .is_ok_and(|topic| session.leaders().misleads(topic.id(), session.client_id()))
            });
        let strikes = |line: &&Line| {
            let fault = &line.fault;
            matches!(fault.kind, Kind::Request(at, _) if at == api)
                && line.left() != Some(0)
                && !(is_misled && matches!(fault.kind, Kind::Request(_, Effect::AnswerLost)))
                && fault.client.as_deref().is_none_or(|client| client == session.client_id())
                && request.is_concerned(&Concerned::new(session, fault.topic.as_deref()))
        };
        let line = lines.iter().find(strikes)?;
        line.struck.add();
        self.update(&lines);
        Some(line.fault.clone())
    }
}

/// Why there is no answer, and the connection is to be closed.
#[derive(Debug)]
pub(crate) enum Cut {
    Malformed(WireError),
    /// A test wants it.
    Scripted,
}

impl From<WireError> for Cut {
    fn from(error: WireError) -> Self {
        Self::Malformed(error)
    }
}

/// Answers a request as [`crate::kafka::handlers::answer`] does, unless a fault strikes it.
///
/// # Errors
/// The connection is to be closed.
pub(crate) async fn answer<'a>(
    script: &Script,
    session: &'a Session,
    header: &RequestHeader<'_>,
    body: &mut Reader<'a>,
) -> Result<Option<Pieces>, Cut> {
    if let Some(refused) = not_coordinator::refuse(session, header, body)? {
        return Ok(Some(refused));
    }
    // Relaxed: as in `update`.
    if !script.is_active.load(Ordering::Relaxed) {
        return Ok(crate::kafka::handlers::answer(session, header, body).await?);
    }
    Box::pin(answer_or_fail(script, session, header, body)).await
}

/// Makes [`Api`], and the way to its handlers. A line is `Name key: Request => handler;`.
macro_rules! apis {
    ($($(#[$about:meta])* $api:ident $key:literal: $request:ty => $family:ident::$handler:ident;)*) => {
        /// What a client asks of a port, as far as it can be made to fail.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        #[non_exhaustive]
        pub enum Api {
            $($(#[$about])* $api,)*
        }

        impl Api {
            fn names_topics(self) -> bool {
                match self {
                    $(Self::$api => <$request as Refuse<'_>>::NAMES_TOPICS,)*
                }
            }
        }

        async fn answer_or_fail<'a>(
            script: &Script,
            session: &'a Session,
            header: &RequestHeader<'_>,
            body: &mut Reader<'a>,
        ) -> Result<Option<Pieces>, Cut> {
            match header.api_key {
                $($key if <$request as Message<'_>>::VERSIONS.contains(&header.api_version) => {
                    call(script, Api::$api, session, header, body, $family::$handler).await
                })*
                _ => Ok(crate::kafka::handlers::answer(session, header, body).await?),
            }
        }
    };
}

apis! {
    /// Records are stored.
    Produce 0: ProduceRequest<'_> => produce::produce;
    /// Records are read, or waited for.
    Fetch 1: FetchRequest<'_> => fetch::fetch;
    /// Offsets are looked up by time: where consumers begin that have committed nothing.
    ListOffsets 2: ListOffsetsRequest<'_> => list_offsets::list_offsets;
    /// Which topics there are, and who leads them.
    Metadata 3: MetadataRequest<'_> => metadata::metadata;
    /// A group says how far it is.
    OffsetCommit 8: OffsetCommitRequest<'_> => offset_commit::offset_commit;
    /// A group asks how far it is.
    OffsetFetch 9: OffsetFetchRequest<'_> => offset_commit::offset_fetch;
    /// Who looks after a group.
    FindCoordinator 10: FindCoordinatorRequest<'_> => classic_group::find_coordinator;
    /// A member joins its group.
    JoinGroup 11: JoinGroupRequest<'_> => classic_group::join_group;
    /// A member lives.
    Heartbeat 12: HeartbeatRequest<'_> => classic_group::heartbeat;
    /// A member leaves.
    LeaveGroup 13: LeaveGroupRequest<'_> => classic_group::leave_group;
    /// A member asks for its partitions.
    SyncGroup 14: SyncGroupRequest<'_> => classic_group::sync_group;
    /// The first question over each connection.
    ApiVersions 18: ApiVersionsRequest<'_> => metadata::api_versions;
    /// Topics are made.
    CreateTopics 19: CreateTopicsRequest<'_> => topics::create_topics;
    /// An idempotent producer begins.
    InitProducerId 22: InitProducerIdRequest<'_> => init_producer_id::init_producer_id;
    /// A transaction is about to write to partitions.
    AddPartitionsToTxn 24: AddPartitionsToTxnRequest<'_> => transactions::add_partitions_to_txn;
    /// A transaction is about to commit a group's offsets.
    AddOffsetsToTxn 25: AddOffsetsToTxnRequest<'_> => transactions::add_offsets_to_txn;
    /// A transaction is committed or aborted.
    EndTxn 26: EndTxnRequest<'_> => transactions::end_txn;
    /// A transaction commits a group's offsets.
    TxnOffsetCommit 28: TxnOffsetCommitRequest<'_> => transactions::txn_offset_commit;
    /// A member of the newer protocol (`group.protocol=consumer`) joins, lives or leaves.
    ConsumerGroupHeartbeat 68: ConsumerGroupHeartbeatRequest<'_> =>
        consumer_group::consumer_group_heartbeat;
}

async fn call<'a, Request, Response, Answer>(
    script: &Script,
    api: Api,
    session: &'a Session,
    header: &RequestHeader<'_>,
    body: &mut Reader<'a>,
    handler: impl FnOnce(&'a Session, Request, i16) -> Answer,
) -> Result<Option<Pieces>, Cut>
where
    Request: Refuse<'a, Response = Response>,
    Response: Message<'static>,
    Answer: Future<Output = Option<Response>>,
{
    let version = header.api_version;
    let mut request: Request = read_request(body, version)?;
    request.spell_out(session);
    // Before anybody can know that it has struck, and move the clock.
    let since = session.clock().uptime();
    let fault = script.strike(api, session, &request);
    let effect = match &fault {
        Some(Fault { kind: Kind::Request(_, effect), .. }) => *effect,
        _ => Effect::Served,
    };
    let response = match effect {
        Effect::Disconnected => None,
        Effect::Served | Effect::AnswerLost => handler(session, request, version).await,
        Effect::Refused(code) => {
            let wants_answer = request.wants_answer();
            let topic = fault.as_ref().and_then(|fault| fault.topic.as_deref());
            let refused = request.refuse(&Concerned::new(session, topic), code.0);
            if request.has_rest() {
                let served = handler(session, request, version).await;
                served.map(|mut served| {
                    Request::join(&mut served, refused);
                    served
                })
            } else {
                wants_answer.then_some(refused)
            }
        }
    };
    if let Some(fault) = fault.filter(|fault| !fault.late.is_zero()) {
        session.sleep_until(since.saturating_add(fault.late)).await;
    }
    match effect {
        Effect::Disconnected | Effect::AnswerLost => Err(Cut::Scripted),
        Effect::Served | Effect::Refused(_) => Ok(response.map(|response| framed(session, header, response))),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;
    use crate::broker::Broker;
    use crate::common::types::Timestamp;
    use crate::platform::time::Clock;

    #[test]
    fn a_delayed_answer_is_held_until_the_clock_was_moved_that_far() {
        let clock = Clock::manual(Timestamp(0));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
        let session = Session::for_test(&broker);
        let script = Script::new();
        script.add(session.served(), Fault::delay(Api::ApiVersions, Duration::from_secs(10))).unwrap();

        let header = RequestHeader { api_key: 18, ..RequestHeader::default() };
        let mut body = Reader::new(&[]);
        let mut answer = pin!(answer(&script, &session, &header, &mut body));
        let mut is_answered = || answer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!(!is_answered());
        clock.advance(Duration::from_secs(9));
        assert!(!is_answered());
        clock.advance(Duration::from_secs(1));
        assert!(is_answered());
    }
}
