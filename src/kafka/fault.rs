//! Fault injection for testing Kafka clients against a listener. See [`docs::testing`](crate::docs::testing#rust).
//!
//! A [`Fault`] returns an error code, closes the connection, drops or delays a response, or simulates a leader change.
//! To simulate an outage, drop the listener, and later open a new one on the same address.
//! `tests/interop/rdkafka/tests/` has examples for the `rdkafka` crate.
//!
//! # Controlling time
//!
//! A manual clock ([`BrokerBuilder::clock`](crate::BrokerBuilder::clock)) controls these timers:
//!
//! - **Session and rebalance timeouts.** An expired member has been evicted when
//!   [`time::Clock::advance`](crate::time::Clock::advance) returns. Later heartbeats do not restore it.
//! - **Injected delays.** They end only when the clock advances.
//! - **The wait of a fetch.** It ends when either the manual clock or real time reaches the deadline, so a stopped
//!   clock does not block consumers.
//! - **Timestamps that the broker assigns, time-based retention, offset expiry, transaction timeouts.** They follow the
//!   clock. Deletion happens in [`Broker::housekeep`](crate::Broker::housekeep), or shortly afterwards in the
//!   background.
//!
//! The manual clock does not affect timestamps set by clients, the clients' own timers, or the listener's timeouts for
//! slow and idle connections.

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

use super::context::RequestContext;
use super::leader_view::FaultHits;
use super::resolve::topic_of;
use crate::kafka::context::server_state::ServerState;
use crate::kafka::handlers::error_response::{Refuse, TopicFilter};
use crate::kafka::handlers::{
    classic_group, consumer_group, fetch, framed, init_producer_id, list_offsets, metadata, not_coordinator,
    offset_commit, produce, topics, transactions,
};
use crate::wire::protocol::messages::api_versions::ApiVersionsRequest;
use crate::wire::protocol::messages::fetch::FetchRequest;
use crate::wire::protocol::messages::group_offsets::{OffsetCommitRequest, OffsetFetchRequest};
use crate::wire::protocol::messages::groups::{
    ConsumerGroupHeartbeatRequest, FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    SyncGroupRequest,
};
use crate::wire::protocol::messages::header::{RequestHeader, read_request};
use crate::wire::protocol::messages::metadata::MetadataRequest;
use crate::wire::protocol::messages::offsets::ListOffsetsRequest;
use crate::wire::protocol::messages::produce::ProduceRequest;
use crate::wire::protocol::messages::producers::InitProducerIdRequest;
use crate::wire::protocol::messages::topics::CreateTopicsRequest;
use crate::wire::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, TxnOffsetCommitRequest,
};
use crate::wire::protocol::wire::{Message, Pieces, Reader, WireError};

pub use crate::wire::protocol::error_code::ErrorCode;

/// A fault to inject between a Kafka client and a listener, with
/// [`Listener::inject_fault`](crate::Listener::inject_fault). The fault fires on the next matching request. It fires
/// once, unless [`times`](Self::times) or [`always`](Self::always) is set.
///
/// If several faults match a request, only the one that was injected first fires. Two matching faults therefore fail
/// two consecutive attempts. While a fault for [`Api::Fetch`] can fire, the listener ends and refuses fetch sessions, so
/// that every request names its topics.
///
/// ```
/// use headwater::fault::{Api, ErrorCode, Fault};
/// use std::time::Duration;
/// # fn main() -> headwater::Result<()> {
/// let broker = headwater::Broker::in_memory()?;
/// broker.topic("orders").create()?;
/// let listener = broker.listen("127.0.0.1:0")?;
///
/// listener.inject_fault(Fault::error(Api::Produce, ErrorCode::NOT_ENOUGH_REPLICAS).topic("orders").times(2))?;
/// listener.inject_fault(Fault::drop_response(Api::Produce))?; // third attempt: stored, but not acknowledged
/// listener.inject_fault(Fault::delay(Api::Fetch, Duration::from_millis(300)).client("billing"))?;
/// listener.inject_fault(Fault::leader_change("orders", 0))?;
/// assert_eq!(listener.faults()[0].left, Some(2)); // no request has arrived yet
///
/// // A fault that could never fire is rejected, so that a test cannot pass by accident.
/// assert!(listener.inject_fault(Fault::leader_change("no-such-topic", 0)).is_err());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "a fault does nothing until it is passed to `Listener::inject_fault`"]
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
    /// The broker handles the request normally. The injected fault only delays the response.
    Served,
    Refused(ErrorCode),
    Disconnected,
    AnswerLost,
}

impl Fault {
    /// Creates a fault that rejects the request with `code`, without executing it.
    ///
    /// If the fault is limited to a [topic](Self::topic), the other topics in the request are handled normally. A
    /// producer with `acks=0` does not see the error, and its records are lost.
    pub fn error(api: Api, code: ErrorCode) -> Self {
        Self::new(Kind::Request(api, Effect::Refused(code)))
    }

    /// Creates a fault that executes the request immediately but delays the response by `late`. Later requests on the
    /// same connection wait for that response.
    ///
    /// The delay is measured on the broker's clock. With a manual clock, the response is held until the clock has been
    /// advanced far enough.
    pub fn delay(api: Api, late: Duration) -> Self {
        Self::new(Kind::Request(api, Effect::Served)).after(late)
    }

    /// Creates a fault that closes the connection without executing the request.
    pub fn disconnect(api: Api) -> Self {
        Self::new(Kind::Request(api, Effect::Disconnected))
    }

    /// Creates a fault that executes the request and then closes the connection instead of responding. The client
    /// cannot distinguish this from [`disconnect`](Self::disconnect) and retries, so a non-idempotent producer writes
    /// its records twice.
    pub fn drop_response(api: Api) -> Self {
        Self::new(Kind::Request(api, Effect::AnswerLost))
    }

    /// Creates a fault that simulates a leader change for a partition.
    ///
    /// Produce, Fetch and ListOffsets requests for the partition fail with `NOT_LEADER_OR_FOLLOWER` until the client
    /// has seen that error and refreshed its metadata. The new metadata names the same node and address, with a higher
    /// leader epoch. Each `client.id` goes through the change separately, including clients that connect later.
    ///
    /// The change applies to all listeners of the broker and is permanent:
    /// [`Listener::clear_faults`](crate::Listener::clear_faults) does not undo it. The clients determine how often the
    /// fault fires, so injecting it with [`times`](Self::times) or [`after`](Self::after) is an error.
    pub fn leader_change(topic: impl Into<String>, partition: PartitionId) -> Self {
        Self { topic: Some(topic.into()), times: None, ..Self::new(Kind::LeaderChange(partition)) }
    }

    /// Makes the fault fire on the next `times` matching requests. The default is 1.
    pub fn times(mut self, times: u64) -> Self {
        self.times = Some(times);
        self
    }

    /// Makes the fault fire on every matching request until the faults are [cleared](crate::Listener::clear_faults).
    pub fn always(mut self) -> Self {
        self.times = None;
        self
    }

    /// Limits the fault to requests that name this topic. The topic does not have to exist.
    pub fn topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = Some(topic.into());
        self
    }

    /// Limits the fault to clients with this `client.id`.
    pub fn client(mut self, client_id: impl Into<String>) -> Self {
        self.client = Some(client_id.into());
        self
    }

    /// Delays the fault's error response or disconnect by `late`, measured on the broker's clock as for
    /// [`delay`](Self::delay).
    pub fn after(mut self, late: Duration) -> Self {
        self.late = late;
        self
    }

    fn new(kind: Kind) -> Self {
        Self { kind, times: Some(1), topic: None, client: None, late: Duration::ZERO }
    }
}

/// An injected fault and how often it has fired. Returned by [`Listener::faults`](crate::Listener::faults).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct InjectedFault {
    /// The fault as it was injected.
    pub fault: Fault,
    /// Number of requests that the fault has fired on.
    pub struck: u64,
    /// Number of times that the fault will still fire, or `None` if there is no limit.
    pub left: Option<u64>,
}

/// The faults injected into one listener.
#[derive(Debug)]
pub(crate) struct FaultInjector {
    /// Whether any injected fault that targets a Kafka API can still fire. If not, requests do not lock the list of
    /// faults.
    is_active: AtomicBool,
    /// The injected faults, in order. Lock order: this lock first, then the topic registry's locks.
    lines: Mutex<Vec<FaultEntry>>,
    fired: Arc<Notify>,
}

#[derive(Debug)]
struct FaultEntry {
    fault: Fault,
    struck: Arc<FaultHits>,
}

impl FaultEntry {
    fn left(&self) -> Option<u64> {
        self.fault.times.map(|times| times.saturating_sub(self.struck.count()))
    }
}

impl FaultInjector {
    /// Creates an injector with no faults.
    pub(crate) fn new() -> Self {
        Self { is_active: AtomicBool::new(false), lines: Mutex::default(), fired: Arc::new(Notify::new()) }
    }

    /// Adds a fault.
    ///
    /// # Errors
    /// Fails if the fault could never fire.
    pub(crate) fn add(&self, served: &ServerState, fault: Fault) -> Result<()> {
        let struck = FaultHits::new(&self.fired);
        let refuse =
            |setting, value: String, limit: &str| Err(Error::InvalidConfig { setting, value, limit: limit.into() });
        match &fault.kind {
            Kind::LeaderChange(_) if served.nodes().is_some() => {
                let limit = "a cluster elects its leaders, so a change cannot be simulated; stop the leader instead";
                return refuse("fault", format!("{fault:?}"), limit);
            }
            Kind::LeaderChange(partition) => {
                if fault.times.is_some() || !fault.late.is_zero() {
                    let limit =
                        "a leader change lasts until clients refresh their metadata; do not set `times` or `after`";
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
                    "this code means success to clients; choose an error code",
                );
            }
            Kind::Request(api, _) if fault.topic.is_some() && !api.names_topics() => {
                return refuse("fault.topic", format!("{api:?}"), "this API has no per-topic errors; remove `topic`");
            }
            Kind::Request(..) => {}
        }
        let mut lines = self.lines.lock();
        lines.push(FaultEntry { fault, struck });
        self.update(&lines);
        Ok(())
    }

    /// Returns whether any injected fault that targets a Kafka API can still fire.
    pub(crate) fn is_active(&self) -> bool {
        // Relaxed: pairs with the store in `update`; the socket orders the two.
        self.is_active.load(Ordering::Relaxed)
    }

    pub(crate) fn clear(&self) {
        let mut lines = self.lines.lock();
        lines.clear();
        self.update(&lines);
        self.fired.notify_all();
    }

    pub(crate) fn list(&self) -> Vec<InjectedFault> {
        let lines = self.lines.lock();
        let scripted = |line: &FaultEntry| InjectedFault {
            fault: line.fault.clone(),
            struck: line.struck.count(),
            left: line.left(),
        };
        lines.iter().map(scripted).collect()
    }

    /// Waits until each fault with a count has fired that many times, and each fault set to `always` has fired at least
    /// once. Returns false if the deadline passes first.
    pub(crate) fn wait_struck(&self, deadline: Deadline) -> bool {
        let is_done = |line: &FaultEntry| line.left().map_or(line.struck.count() > 0, |left| left == 0);
        self.fired.wait(deadline, || self.lines.lock().iter().all(is_done).then_some(())).is_some()
    }

    fn update(&self, lines: &[FaultEntry]) {
        let is_open = |line: &FaultEntry| matches!(line.fault.kind, Kind::Request(..)) && line.left() != Some(0);
        // Relaxed: the affected requests arrive later through a socket, which orders them after this store.
        self.is_active.store(lines.iter().any(is_open), Ordering::Relaxed);
    }

    /// Returns whether a fault for `api` can still fire.
    fn has_pending(&self, api: Api) -> bool {
        let is_for_it = |line: &FaultEntry| matches!(line.fault.kind, Kind::Request(at, _) if at == api);
        self.lines.lock().iter().any(|line| is_for_it(line) && line.left() != Some(0))
    }

    /// Returns the first injected fault that matches `request` and can still fire, if any, and increments the number of
    /// times that it has fired.
    fn strike<'a>(&self, api: Api, session: &RequestContext, request: &impl Refuse<'a>) -> Option<Fault> {
        let lines = self.lines.lock();
        // A former leader rejects the request without executing it, so `drop_response` must not fire.
        let is_misled = matches!(api, Api::Produce | Api::Fetch | Api::ListOffsets)
            && request.topics().into_iter().any(|(name, id)| {
                topic_of(session, Operation::Describe, name, id)
                    .is_ok_and(|topic| session.leaders().has_stale_view(topic.id(), session.client_id()))
            });
        let strikes = |line: &&FaultEntry| {
            let fault = &line.fault;
            matches!(fault.kind, Kind::Request(at, _) if at == api)
                && line.left() != Some(0)
                && !(is_misled && matches!(fault.kind, Kind::Request(_, Effect::AnswerLost)))
                && fault.client.as_deref().is_none_or(|client| client == session.client_id())
                && request.is_concerned(&TopicFilter::new(session, fault.topic.as_deref()))
        };
        let line = lines.iter().find(strikes)?;
        line.struck.add();
        self.update(&lines);
        Some(line.fault.clone())
    }
}

/// The reason for closing a connection without a response.
#[derive(Debug)]
pub(crate) enum Disconnect {
    Malformed(WireError),
    /// A fault that a test injected into the listener requires the disconnect.
    Scripted,
}

impl From<WireError> for Disconnect {
    fn from(error: WireError) -> Self {
        Self::Malformed(error)
    }
}

/// Handles a request with [`crate::kafka::handlers::answer`], unless an injected fault matches it.
///
/// # Errors
/// The request is malformed, or a fault cuts the connection. The caller must close the connection.
pub(crate) async fn answer<'a>(
    script: &FaultInjector,
    session: &'a RequestContext,
    header: &RequestHeader<'_>,
    body: &mut Reader<'a>,
) -> Result<Option<Pieces>, Disconnect> {
    not_coordinator::until_joined(session).await;
    if let Some(refused) = not_coordinator::refuse(session, header, body)? {
        return Ok(Some(refused));
    }
    if !script.is_active() {
        return Ok(crate::kafka::handlers::answer(session, header, body).await?);
    }
    Box::pin(answer_or_fail(script, session, header, body)).await
}

/// Defines [`Api`], and the dispatcher that applies injected faults before it calls an API's handler. Each input line
/// is `Name api_key: RequestType => handler;`.
macro_rules! apis {
    ($($(#[$about:meta])* $api:ident $key:literal: $request:ty => $family:ident::$handler:ident;)*) => {
        /// A Kafka API into which a [`Fault`] can be injected.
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
            script: &FaultInjector,
            session: &'a RequestContext,
            header: &RequestHeader<'_>,
            body: &mut Reader<'a>,
        ) -> Result<Option<Pieces>, Disconnect> {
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
    /// Appends records to partitions.
    Produce 0: ProduceRequest<'_> => produce::produce;
    /// Reads records, or waits for new ones.
    Fetch 1: FetchRequest<'_> => fetch::fetch;
    /// Looks up offsets by timestamp. Consumers without a committed offset use this to find their start position.
    ListOffsets 2: ListOffsetsRequest<'_> => list_offsets::list_offsets;
    /// Lists topics and their partition leaders.
    Metadata 3: MetadataRequest<'_> => metadata::metadata;
    /// Commits a group's offsets.
    OffsetCommit 8: OffsetCommitRequest<'_> => offset_commit::offset_commit;
    /// Reads a group's committed offsets.
    OffsetFetch 9: OffsetFetchRequest<'_> => offset_commit::offset_fetch;
    /// Finds the coordinator of a group or a transactional ID.
    FindCoordinator 10: FindCoordinatorRequest<'_> => classic_group::find_coordinator;
    /// Joins a group (classic protocol).
    JoinGroup 11: JoinGroupRequest<'_> => classic_group::join_group;
    /// Keeps a group member's session alive (classic protocol).
    Heartbeat 12: HeartbeatRequest<'_> => classic_group::heartbeat;
    /// Leaves a group (classic protocol).
    LeaveGroup 13: LeaveGroupRequest<'_> => classic_group::leave_group;
    /// Gets a member's partition assignment (classic protocol).
    SyncGroup 14: SyncGroupRequest<'_> => classic_group::sync_group;
    /// Lists the supported API versions. Clients send this first on each connection.
    ApiVersions 18: ApiVersionsRequest<'_> => metadata::api_versions;
    /// Creates topics.
    CreateTopics 19: CreateTopicsRequest<'_> => topics::create_topics;
    /// Gets a producer ID and epoch for an idempotent or transactional producer.
    InitProducerId 22: InitProducerIdRequest<'_> => init_producer_id::init_producer_id;
    /// Adds partitions to a transaction before the producer writes to them.
    AddPartitionsToTxn 24: AddPartitionsToTxnRequest<'_> => transactions::add_partitions_to_txn;
    /// Adds a group to a transaction before the producer commits that group's offsets.
    AddOffsetsToTxn 25: AddOffsetsToTxnRequest<'_> => transactions::add_offsets_to_txn;
    /// Commits or aborts a transaction.
    EndTxn 26: EndTxnRequest<'_> => transactions::end_txn;
    /// Commits a group's offsets as part of a transaction.
    TxnOffsetCommit 28: TxnOffsetCommitRequest<'_> => transactions::txn_offset_commit;
    /// Joins, heartbeats in or leaves a group with the KIP-848 protocol (`group.protocol=consumer`).
    ConsumerGroupHeartbeat 68: ConsumerGroupHeartbeatRequest<'_> =>
        consumer_group::consumer_group_heartbeat;
}

async fn call<'a, Request, Response, Answer>(
    script: &FaultInjector,
    api: Api,
    session: &'a RequestContext,
    header: &RequestHeader<'_>,
    body: &mut Reader<'a>,
    handler: impl FnOnce(&'a RequestContext, Request, i16) -> Answer,
) -> Result<Option<Pieces>, Disconnect>
where
    Request: Refuse<'a, Response = Response>,
    Response: Message<'static>,
    Answer: Future<Output = Option<Response>>,
{
    let version = header.api_version;
    let mut request: Request = read_request(body, version)?;
    request.spell_out(session);
    let is_pending = script.has_pending(api);
    if is_pending && let Some(response) = request.leave_session() {
        return Ok(Some(framed(session, header, response)));
    }
    // Read the clock first: a test may advance it as soon as it sees that the fault has fired.
    let since = session.clock().uptime();
    let fault = is_pending.then(|| script.strike(api, session, &request)).flatten();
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
            let refused = request.refuse(&TopicFilter::new(session, topic), code.0);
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
        Effect::Disconnected | Effect::AnswerLost => Err(Disconnect::Scripted),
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
    fn delayed_response_waits_for_manual_clock() {
        let clock = Clock::manual(Timestamp(0));
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
        let session = RequestContext::for_test(&broker);
        let script = FaultInjector::new();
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
